//! Creates, changes and deletes etcd tenants. A *tenant* is one virtual etcd cluster, whose data is one region.
//!
//! 1. Creating a tenant saves a *tenant record*, which has its name, id and settings. A
//!    [checker](crate::schedule::checkers::etcd) then splits its region off.
//! 2. Each store polls for changed records, and reports on the tenants that it leads. The leader keeps a copy of the
//!    record with the tenant's data.
//! 3. Deleting a tenant marks its record. The record is removed when the leader reports that the data is gone.
//! 4. A scheduler that was rebuilt, or started from an old copy, recovers missing records from the reports. It cannot
//!    know that records are missing, so every new leader first accounts for all regions in the tenants' key range.
//!
//! **Invariant.** Neither the id nor the name of a forgotten tenant is reused, and its region is not merged.
//! Checked by `a_scheduler_without_its_records_finds_them_before_it_creates_a_tenant`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use skerry_net::etcd_clients::is_valid_allowed_name;
use skerry_net::tenant_ca::TenantCa;
use skerry_proto::etcd::{
    ALLOW_ISSUED, QUOTA_BYTES_DEFAULT, QUOTA_BYTES_MAX, TXN_OPS_DEFAULT, TenantId, check_name,
};
use skerry_proto::etcdpb::{AllowedNames, Cursor, Report, SyncResponse, Tenant, Usage};
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;

use super::placement::Placement;
use super::{Cluster, Decision, invalid};
use crate::persist::Change;
use crate::state::region_tree::RegionTree;
use crate::{Error, Result};

/// The most tenants in a cluster. Every store keeps all records, and receives them in one response.
pub const TENANTS_MAX: usize = 10_000;

/// The number of changes that are remembered. A store that has missed more gets all records again.
const RECENT_CHANGES_MAX: usize = 1_024;

/// The error for creating the default tenant during a restore.
pub(crate) const RESTORE_IN_PROGRESS: &str =
    "a backup is being restored; try again when that has ended";

/// The default interval of watch progress notifications, as in etcd.
const PROGRESS_MS_DEFAULT: u64 = 600_000;
/// The shortest interval of watch progress notifications, as in etcd.
const PROGRESS_MS_MIN: u64 = 100;
/// The longest retention or interval: ten years. A limit is needed because stores add these times to their clocks.
const TIME_MS_MAX: u64 = 3_650 * 24 * 3_600_000;
/// The highest limit on the operations of a transaction. Hardly more fit into a request.
const TXN_OPS_MAX: u32 = 100_000;
/// The most bytes in a tenant's allowed names, which every store keeps.
const ALLOWED_NAMES_BYTES_MAX: usize = 2 << 10;

/// The tenant settings that an operator chooses. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdSettings {
    pub quota_bytes: Option<u64>,
    /// Setting either retention clears the other. If both are 0, automatic compaction is off.
    pub retention_ms: Option<u64>,
    pub retention_revisions: Option<u64>,
    pub progress_notify_interval_ms: Option<u64>,
    /// The tenant id in the certificates of a restored tenant, if it differs from the tenant's own. A restore sets it.
    /// It is a setting so that later backups and standbys carry it too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_id: Option<u32>,
    /// The authorities whose certificates give access to this tenant, in PEM format. An empty text removes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<String>,
    /// The certificates of the cluster's authorities that the tenant admits. A new tenant admits those that are issued
    /// for it, unless it has its own authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_names: Option<Vec<String>>,
    /// Whether TLS clients need a certificate. If not, a password is enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_cert_auth: Option<bool>,
    /// The most operations in a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_txn_ops: Option<u32>,
}

/// A request to create a tenant.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewEtcdTenant {
    pub name: String,
    /// The id to use, if neither it nor a higher id was ever used. A restored tenant then keeps its certificates. 0
    /// means no preference.
    pub preferred_id: u32,
    /// Whether a restore or an import must load data into the tenant before it serves clients.
    pub needs_load: bool,
    /// The id of the tenant that this one is to [replace](Cluster::replace_etcd_tenant) once it is loaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u32>,
    #[serde(flatten)]
    pub settings: EtcdSettings,
}

impl EtcdSettings {
    /// Checks that a tenant can be created with these settings.
    pub fn check(self) -> Result<()> {
        let request = NewEtcdTenant { settings: self, ..NewEtcdTenant::default() };
        EtcdTenants::default().create(request, 0).map(drop)
    }

    /// Returns the change that turns `current` into these settings. A listing omits some settings while they have
    /// their defaults, so those must be reset explicitly.
    pub fn as_change_from(&self, current: &EtcdSettings) -> EtcdSettings {
        let mut change = self.clone();
        if current.trusted_ca.is_some() {
            change.trusted_ca.get_or_insert_default();
        }
        if current.client_cert_auth.is_some() {
            change.client_cert_auth.get_or_insert(true);
        }
        if current.max_txn_ops.is_some() {
            change.max_txn_ops.get_or_insert(TXN_OPS_DEFAULT);
        }
        change
    }

    /// Applies these settings to `tenant`, validates the result and saves it.
    fn apply(self, mut tenant: Tenant) -> Result<Decision<Tenant>> {
        if let Some(pem) = self.trusted_ca {
            if !pem.is_empty() {
                TenantCa::parse(&pem).map_err(invalid)?;
            }
            tenant.trusted_ca = pem;
        }
        if let Some(entries) = self.allowed_names {
            check_allowed_names(&entries)?;
            tenant.allowed_names = Some(AllowedNames { entries });
        }
        if let Some(is_required) = self.client_cert_auth {
            tenant.is_client_cert_optional = !is_required;
        }
        if let Some(limit) = self.max_txn_ops {
            if !(1..=TXN_OPS_MAX).contains(&limit) {
                return Err(invalid(format!("max-txn-ops must be from 1 to {TXN_OPS_MAX}")));
            }
            tenant.txn_ops_max = limit;
        }

        tenant.quota_bytes = self.quota_bytes.unwrap_or(tenant.quota_bytes);
        tenant.certificate_id = self.certificate_id.unwrap_or(tenant.certificate_id);
        if self.retention_ms.or(self.retention_revisions).is_some() {
            tenant.retention_ms = self.retention_ms.unwrap_or(0);
            tenant.retention_revisions = self.retention_revisions.unwrap_or(0);
        }
        let progress_ms =
            self.progress_notify_interval_ms.unwrap_or(tenant.progress_notify_interval_ms);
        tenant.progress_notify_interval_ms = progress_ms;

        if !(1..=QUOTA_BYTES_MAX).contains(&tenant.quota_bytes) {
            return Err(invalid("a quota must be above 0, and at most 32 GiB"));
        }
        if tenant.retention_ms > 0 && tenant.retention_revisions > 0 {
            return Err(invalid("the retention is a time or a number of revisions, not both"));
        }
        if tenant.retention_ms.max(tenant.retention_revisions) > TIME_MS_MAX {
            return Err(invalid("the retention is too long; 0 turns automatic compaction off"));
        }
        if !(PROGRESS_MS_MIN..=TIME_MS_MAX).contains(&progress_ms) {
            return Err(invalid(
                "the interval of progress notifications must be from 100 ms to ten years",
            ));
        }
        Ok(save_tenant(tenant))
    }
}

fn check_allowed_names(entries: &[String]) -> Result<()> {
    if let Some(entry) = entries.iter().find(|entry| !is_valid_allowed_name(entry)) {
        return Err(invalid(format!(
            "{entry:?} is not a name, a pattern such as spiffe://example.com/shop/*, @issued or @common-name"
        )));
    }
    if entries.concat().len() > ALLOWED_NAMES_BYTES_MAX {
        return Err(invalid(format!(
            "the allowed names exceed {ALLOWED_NAMES_BYTES_MAX} bytes; use a pattern"
        )));
    }
    Ok(())
}

/// All etcd tenants, with the recent changes that stores need to keep their copies current.
#[derive(Debug, Default)]
pub struct EtcdTenants {
    records: BTreeMap<TenantId, Tenant>,
    /// An index of `records` by tenant name.
    ids: BTreeMap<String, TenantId>,
    /// The highest tenant id that was ever assigned.
    id_max: u32,
    /// The number of changes since this scheduler became the leader.
    sequence: u64,
    /// The tenant of each recent change, newest first.
    changed: VecDeque<TenantId>,
    /// The latest report from each tenant's leader.
    usage: BTreeMap<TenantId, Usage>,
    /// Whether it is certain that no region holds a tenant without a record.
    is_complete: bool,
    /// The ids whose regions are known to hold no tenant. Needed only until `is_complete` is set.
    vacant: BTreeSet<TenantId>,
}

impl EtcdTenants {
    pub fn get(&self, id: TenantId) -> Option<&Tenant> {
        self.records.get(&id)
    }

    pub fn by_name(&self, name: &str) -> Option<&Tenant> {
        self.get(*self.ids.get(name)?)
    }

    /// Returns the tenant's usage, or `None` until its leader has reported.
    pub fn usage(&self, tenant: &Tenant) -> Option<Usage> {
        self.usage.get(&TenantId(tenant.id)).copied()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Tenant> {
        self.records.values()
    }

    /// Adds or replaces a durable record. `None` removes the tenant.
    pub(super) fn install(&mut self, id: TenantId, record: Option<Tenant>) {
        if let Some(old) = self.records.remove(&id) {
            self.ids.remove(&old.name);
        }

        if let Some(record) = record {
            self.ids.insert(record.name.clone(), id);
            self.records.insert(id, record);
        } else {
            self.usage.remove(&id);
        }

        self.sequence += 1;
        self.changed.push_front(id);
        self.changed.truncate(RECENT_CHANGES_MAX);
    }

    /// Returns the tenants that have changed after `sequence`, or `None` if not all of those changes are remembered.
    fn changed_since(&self, sequence: u64) -> Option<BTreeSet<TenantId>> {
        let count = usize::try_from(self.sequence.checked_sub(sequence)?).ok()?;
        if count > self.changed.len() {
            return None;
        }
        Some(self.changed.iter().take(count).copied().collect())
    }

    pub(super) fn install_id_max(&mut self, id_max: u32) {
        self.id_max = id_max;
    }

    /// Like [`EtcdTenants::by_name`], but fails if there is no such tenant.
    pub fn require(&self, name: &str) -> Result<&Tenant> {
        check_name(name).map_err(invalid)?;
        self.by_name(name).ok_or_else(|| Error::UnknownEtcdTenant(name.to_string()))
    }

    /// Returns the tenant that `region` belongs to, if any.
    pub fn in_region(&self, region: &Region) -> Option<&Tenant> {
        self.get(TenantId::from_region(region)?)
    }

    pub fn change(&self, name: &str, settings: EtcdSettings) -> Result<Decision<Tenant>> {
        settings.apply(self.require(name)?.clone())
    }

    /// Whether the tenant's leader has reported that it serves clients.
    pub fn is_loaded(&self, id: TenantId) -> bool {
        self.usage.get(&id).is_some_and(|usage| !usage.is_loading)
    }

    /// Fails if the name is in use, or there are too many tenants.
    fn check_room_for(&self, name: &str) -> Result<()> {
        if let Some(existing) = self.by_name(name) {
            let state =
                if existing.is_deleted { "is still being deleted" } else { "exists already" };
            return Err(invalid(format!("the etcd tenant {name} {state}")));
        }
        if self.iter().len() >= TENANTS_MAX {
            return Err(invalid(format!("a cluster has at most {TENANTS_MAX} etcd tenants")));
        }
        Ok(())
    }

    /// Gives a new tenant its id and record.
    fn create(&self, request: NewEtcdTenant, random: u64) -> Result<Decision<Tenant>> {
        let NewEtcdTenant { name, preferred_id, needs_load, replaces, settings } = request;
        let id = self.id_max.saturating_add(1).max(preferred_id);
        if id == TenantId::END.0 {
            return Err(invalid("all ids of etcd tenants are used"));
        }

        let has_own_ca = settings.trusted_ca.as_ref().is_some_and(|pem| !pem.is_empty());
        let entries = if has_own_ca { Vec::new() } else { vec![ALLOW_ISSUED.to_string()] };
        let mut decision = settings.apply(Tenant {
            id,
            name,
            // Never 0, and positive even for clients that read it as signed.
            cluster_id: (random >> 1).max(1),
            quota_bytes: QUOTA_BYTES_DEFAULT,
            progress_notify_interval_ms: PROGRESS_MS_DEFAULT,
            needs_load,
            replaces: replaces.unwrap_or(0),
            allowed_names: Some(AllowedNames { entries }),
            ..Tenant::default()
        })?;
        decision.changes.push(Change::EtcdTenantIdMax(id));
        Ok(decision)
    }

    fn replace(&self, name: &str, replacement: TenantId) -> Result<Decision<Tenant>> {
        let old = self.require(name)?;
        if old.id == replacement.0 {
            return Ok(Decision::unchanged(old.clone()));
        }

        let new = self
            .get(replacement)
            .filter(|new| new.replaces == old.id && !new.is_deleted && !old.is_deleted);
        let Some(new) = new else {
            return Err(invalid(format!(
                "{replacement} was not created to replace {name}, or one of them was deleted"
            )));
        };
        if !self.is_loaded(replacement) {
            return Err(invalid(format!(
                "the replacement of the etcd tenant {name} is not loaded yet"
            )));
        }

        // Clients keep their certificates, and would all get access to every key without anybody noticing.
        let usage = &self.usage;
        let has_auth = |id: u32| usage.get(&TenantId(id)).map(|usage| usage.is_auth_enabled);
        let backup_lacks_auth = has_auth(new.id) == Some(false);
        if backup_lacks_auth && has_auth(old.id).is_none() {
            return Err(invalid(format!(
                "the etcd tenant {name} has not reported whether it has authentication enabled; try again when it has \
                 a leader, or restore under another name"
            )));
        }
        if backup_lacks_auth && has_auth(old.id) == Some(true) {
            return Err(invalid(format!(
                "the etcd tenant {name} has authentication enabled, but its backup does not; restore a later backup, \
                 restore under another name, or disable authentication first"
            )));
        }

        // A rollback undoes writes, and not what the operator has configured since.
        let new = Tenant {
            id: new.id,
            cluster_id: new.cluster_id,
            needs_load: new.needs_load,
            certificate_id: old.id_in_certificates(),
            ..old.clone()
        };
        // No other tenant can have a name with a dot. The old tenant comes first, so that it releases its name.
        let old = Tenant { name: format!("replaced.{}", old.id), is_deleted: true, ..old.clone() };
        Ok(Decision {
            response: new.clone(),
            changes: vec![Change::EtcdTenant(old), Change::EtcdTenant(new)],
        })
    }

    fn record_reports(
        &mut self,
        placement: &Placement,
        store: StoreId,
        reports: Vec<Report>,
    ) -> Decision<Vec<u32>> {
        let mut retry_ids = Vec::new();
        let mut changes = Vec::new();
        let mut seen_names = BTreeSet::new();
        for Report { tenant_id, record, usage } in reports {
            let id = TenantId(tenant_id);
            let mut usage = usage.unwrap_or_default();
            let record = record.filter(|record| record.id == tenant_id && !usage.is_deleted);

            // A deposed leader may still have the data of a deleted tenant.
            let is_leader =
                placement.etcd_region(id).is_some_and(|region| region.has_leader_on(store));
            // Records are compared only with installed ones, so a second record with the same name must wait.
            if !is_leader
                || record.as_ref().is_some_and(|tenant| !seen_names.insert(tenant.name.clone()))
            {
                retry_ids.push(tenant_id);
                continue;
            }

            if record.is_none() && !self.is_complete {
                self.vacant.insert(id);
            }
            match (self.get(id), record) {
                (Some(_), _) if usage.is_deleted => changes.push(Change::EtcdTenantRemoved(id)),
                // A store that lacks the record cannot know that the tenant is still loading.
                (Some(tenant), None) if tenant.replaces != 0 => {
                    usage.is_loading = true;
                    self.usage.insert(id, usage);
                }
                (Some(_), _) => {
                    self.usage.insert(id, usage);
                }
                (None, Some(record)) => changes.extend(self.recover(record)),
                (None, None) => {}
            }
        }
        Decision { response: retry_ids, changes }
    }

    /// Returns the changes that restore a forgotten tenant from the record that its leader has reported.
    fn recover(&self, recovered: Tenant) -> Vec<Change> {
        let Some(existing) = self.by_name(&recovered.name).cloned() else {
            return vec![Change::EtcdTenant(recovered)];
        };

        // The name was reused, so the older tenant must have been deleted. That is only an inference, so the tenant is
        // renamed and keeps its data.
        let (older, newer) =
            if existing.id < recovered.id { (existing, recovered) } else { (recovered, existing) };
        let older = Tenant { name: format!("recovered-{}", older.id), ..older };
        vec![Change::EtcdTenant(older), Change::EtcdTenant(newer)]
    }

    /// Returns whether every region in the tenants' key range is accounted for. Also raises the highest used id to
    /// cover the regions that it visits.
    fn account_for(&mut self, regions: &RegionTree) -> bool {
        let mut key = &TenantId(1).start_key()[..];
        while !self.is_complete {
            let Some(record) = regions.by_key(key) else { return false };
            let is_accounted_for = match TenantId::from_region(&record.region) {
                Some(id) => self.get(id).is_some() || self.vacant.contains(&id),
                // A region that is known only from the disk may have been split since.
                None => record.leader.is_some(),
            };
            if !is_accounted_for {
                return false;
            }

            let first_unused = TenantId::first_from(&record.region.start_key);
            self.id_max = self.id_max.max(first_unused.0 - 1);
            self.is_complete = record.region.contains_key(&TenantId::END.start_key());
            key = &record.region.end_key;
        }
        true
    }

    /// Returns the records that a store at `cursor` lacks. `incarnation` identifies this leader.
    fn since(&self, cursor: Option<Cursor>, incarnation: u64) -> SyncResponse {
        // A cursor from another leader refers to a different sequence, so that store gets all records.
        let cursor = cursor.filter(|cursor| cursor.incarnation == incarnation);
        let changed = cursor.and_then(|cursor| self.changed_since(cursor.sequence));

        let mut response = SyncResponse {
            cursor: Some(Cursor { incarnation, sequence: self.sequence }),
            has_all: changed.is_none(),
            is_complete: self.is_complete,
            ..SyncResponse::default()
        };
        for id in changed.unwrap_or_else(|| self.records.keys().copied().collect()) {
            match self.get(id) {
                Some(record) => response.tenants.push(record.clone()),
                None => response.gone.push(id.0),
            }
        }
        response
    }
}

impl Cluster {
    pub fn etcd_tenants(&self) -> &EtcdTenants {
        &self.etcd_tenants
    }

    /// Creates a tenant's record. `random` determines the cluster id that the tenant's clients see.
    pub fn create_etcd_tenant(
        &mut self,
        request: NewEtcdTenant,
        random: u64,
    ) -> Result<Decision<Tenant>> {
        self.check_bootstrapped()?;
        check_name(&request.name).map_err(invalid)?;
        self.backups.check_not_replaced()?;
        // A standby must not get a tenant that serves clients at once, not even from its writer.
        if !request.needs_load {
            self.backups.check_not_standby()?;
        }
        self.etcd_tenants.check_room_for(&request.name)?;

        // A forgotten tenant could still own this name or the next id.
        if !self.knows_all_etcd_tenants() {
            return Err(Error::EtcdTenantsUnknown);
        }
        self.etcd_tenants.create(request, random)
    }

    pub fn delete_etcd_tenant(&self, name: &str) -> Result<Decision<Tenant>> {
        self.backups.check_not_replaced()?;
        Ok(save_tenant(Tenant { is_deleted: true, ..self.etcd_tenants.require(name)?.clone() }))
    }

    /// Deletes the tenant `name`, and gives its name, settings and certificates to the tenant that was loaded to
    /// replace it. Both changes are one write, so the name always leads to complete data. Safe to repeat.
    pub fn replace_etcd_tenant(
        &self,
        name: &str,
        replacement: TenantId,
    ) -> Result<Decision<Tenant>> {
        self.backups.check_not_replaced()?;
        self.backups.check_not_standby()?;
        self.etcd_tenants.replace(name, replacement)
    }

    /// Processes a store's reports on the tenants that it leads. Returns the ids that it must report again.
    pub fn report_etcd_tenants(
        &mut self,
        store: StoreId,
        reports: Vec<Report>,
    ) -> Decision<Vec<u32>> {
        self.etcd_tenants.record_reports(&self.placement, store, reports)
    }

    /// Whether it is certain that no tenant is forgotten. Once true, it stays true.
    pub fn knows_all_etcd_tenants(&mut self) -> bool {
        let is_complete = self.etcd_tenants.account_for(self.placement.region_tree());
        self.placement.etcd_tenants_mut().is_complete = is_complete;
        is_complete
    }

    /// Returns the records that a store at `cursor` lacks.
    pub fn etcd_tenants_since(&mut self, cursor: Option<Cursor>) -> SyncResponse {
        // The response says whether the records are complete, so find that out first.
        self.knows_all_etcd_tenants();
        self.etcd_tenants.since(cursor, self.watermark().incarnation)
    }
}

fn save_tenant(tenant: Tenant) -> Decision<Tenant> {
    Decision { response: tenant.clone(), changes: vec![Change::EtcdTenant(tenant)] }
}
