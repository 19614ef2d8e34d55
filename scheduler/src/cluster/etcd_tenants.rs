//! Creates, changes and deletes the tenants of etcd's API.
//!
//! 1. A new tenant is a record. A [checker](crate::schedule::checkers::etcd) splits its region off.
//! 2. Each store asks for the changed records, and reports on the tenants that it leads. The leader keeps a copy of the
//!    record in the tenant's rows.
//! 3. A deletion marks the record. When the leader reports that the rows are gone, the record goes too.
//! 4. A scheduler that was rebuilt, or started from an old copy, lacks records. It takes them from the reports. It
//!    cannot know of its lack, so every new leader state first accounts for all regions in the range of tenants.
//!
//! **Invariant.** Neither the id nor the name of a forgotten tenant is given away, and its region is not merged.
//! Checked by `a_scheduler_without_its_records_finds_them_before_it_creates_a_tenant`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skerry_proto::etcd::{QUOTA_BYTES_DEFAULT, QUOTA_BYTES_MAX, TenantId, check_name};
use skerry_proto::etcdpb::{Cursor, Report, SyncResponse, Tenant};
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;

use super::{Cluster, Decision, invalid};
use crate::persist::Change;
use crate::schedule::checkers::{self, CheckResult};
use crate::state::etcd_tenants::EtcdTenants;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::{Error, Result};

/// Every store keeps all records, and gets them in one response.
pub const TENANTS_MAX: usize = 10_000;

pub(super) const TENANT_SPLIT_REFUSAL: &str =
    "the range of etcd's tenants is split only to create one";

/// etcd's default and minimum.
const PROGRESS_MS_DEFAULT: u64 = 600_000;
const PROGRESS_MS_MIN: u64 = 100;
/// Ten years. Stores add these times to their clocks.
const TIME_MS_MAX: u64 = 3_650 * 24 * 3_600_000;

/// The fields of a record that an operator chooses. A missing one stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdSettings {
    pub quota_bytes: Option<u64>,
    /// Setting either retention clears the other.
    pub retention_ms: Option<u64>,
    pub retention_revisions: Option<u64>,
    pub progress_notify_interval_ms: Option<u64>,
    /// The id that the certificates of a restored tenant name, if that is not its own. A restore sets it. As one of
    /// these settings, it reaches later backups and standbys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_id: Option<u32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewEtcdTenant {
    pub name: String,
    /// Taken if neither it nor a higher id was ever used. A restored tenant then keeps its certificates.
    pub preferred_id: u32,
    pub needs_load: bool,
    #[serde(flatten)]
    pub settings: EtcdSettings,
}

impl EtcdSettings {
    fn apply(self, mut tenant: Tenant) -> Result<Decision<Tenant>> {
        tenant.quota_bytes = self.quota_bytes.unwrap_or(tenant.quota_bytes);
        tenant.certificate_id = self.certificate_id.unwrap_or(tenant.certificate_id);
        if self.retention_ms.or(self.retention_revisions).is_some() {
            tenant.retention_ms = self.retention_ms.unwrap_or(0);
            tenant.retention_revisions = self.retention_revisions.unwrap_or(0);
        }
        let progress_ms =
            self.progress_notify_interval_ms.unwrap_or(tenant.progress_notify_interval_ms);
        tenant.progress_notify_interval_ms = progress_ms;
        Err(invalid(match () {
            () if !(1..=QUOTA_BYTES_MAX).contains(&tenant.quota_bytes) => {
                "a quota must be above 0, and at most 32 GiB"
            }
            () if tenant.retention_ms > 0 && tenant.retention_revisions > 0 => {
                "the retention is a time or a number of revisions, not both"
            }
            () if tenant.retention_ms.max(tenant.retention_revisions) > TIME_MS_MAX => {
                "the retention is too long; 0 turns automatic compaction off"
            }
            () if !(PROGRESS_MS_MIN..=TIME_MS_MAX).contains(&progress_ms) => {
                "the interval of progress notifications must be from 100 ms to ten years"
            }
            () => return Ok(save_tenant(tenant)),
        }))
    }
}

impl Cluster {
    pub fn etcd_tenants(&self) -> &EtcdTenants {
        &self.etcd_tenants
    }

    pub fn etcd_tenant(&self, name: &str) -> Result<&Tenant> {
        check_name(name).map_err(invalid)?;
        self.etcd_tenants.by_name(name).ok_or_else(|| Error::UnknownEtcdTenant(name.to_string()))
    }

    pub fn etcd_tenant_in(&self, region: &Region) -> Option<&Tenant> {
        self.etcd_tenants.get(TenantId::from_region(region)?)
    }

    /// Returns the tenant's region, once it is split off.
    pub fn etcd_region(&self, id: TenantId) -> Option<&Arc<RegionRecord>> {
        let record = self.regions.by_key(&id.start_key())?;
        (TenantId::from_region(&record.region) == Some(id)).then_some(record)
    }

    pub fn create_etcd_tenant(
        &mut self,
        new: NewEtcdTenant,
        random: u64,
    ) -> Result<Decision<Tenant>> {
        let NewEtcdTenant { name, preferred_id, needs_load, settings } = new;
        self.meta()?;
        check_name(&name).map_err(invalid)?;
        self.check_not_replaced()?;
        // Not even its writer may give a standby a tenant that serves.
        if !needs_load {
            self.check_standby_writer(0)?;
        }
        if let Some(known) = self.etcd_tenants.by_name(&name) {
            let state = if known.is_deleted { "is still being deleted" } else { "exists already" };
            return Err(invalid(format!("the etcd tenant {name} {state}")));
        }
        if self.etcd_tenants.iter().len() >= TENANTS_MAX {
            return Err(invalid(format!("a cluster has at most {TENANTS_MAX} etcd tenants")));
        }
        if !self.knows_all_etcd_tenants() {
            return Err(Error::EtcdTenantsUnknown);
        }
        let id = self.etcd_tenants.id_max.saturating_add(1).max(preferred_id);
        if id == TenantId::END.0 {
            return Err(invalid("all ids of etcd tenants are used"));
        }
        let mut decision = settings.apply(Tenant {
            id,
            name,
            // Never 0, and positive even for clients that read it as signed.
            cluster_id: (random >> 1).max(1),
            quota_bytes: QUOTA_BYTES_DEFAULT,
            progress_notify_interval_ms: PROGRESS_MS_DEFAULT,
            needs_load,
            ..Tenant::default()
        })?;
        decision.changes.push(Change::EtcdTenantIdMax(id));
        Ok(decision)
    }

    /// Starts the split of a new tenant without waiting for a heartbeat. Returns whether its region exists.
    pub fn split_for_etcd_tenant(&mut self, id: TenantId, now: Moment) -> bool {
        let record = self.regions.by_key(&id.start_key()).filter(|it| it.leader.is_some());
        if let Some(record) = record.cloned()
            && let CheckResult::Schedule(plan) = checkers::etcd::check(&self.view(now), &record)
        {
            self.operators.start(plan, std::iter::empty(), &record, now);
        }
        self.etcd_region(id).is_some()
    }

    pub fn change_etcd_tenant(&self, name: &str, to: EtcdSettings) -> Result<Decision<Tenant>> {
        to.apply(self.etcd_tenant(name)?.clone())
    }

    pub fn delete_etcd_tenant(&self, name: &str) -> Result<Decision<Tenant>> {
        self.check_not_replaced()?;
        Ok(save_tenant(Tenant { is_deleted: true, ..self.etcd_tenant(name)?.clone() }))
    }

    /// Takes a store's reports. Returns the ids of those that it must repeat.
    pub fn report_etcd_tenants(
        &mut self,
        store: StoreId,
        reports: Vec<Report>,
    ) -> Decision<Vec<u32>> {
        let mut repeated = Vec::new();
        let mut changes = Vec::new();
        let mut names = BTreeSet::new();
        for Report { tenant_id, record, usage } in reports {
            let id = TenantId(tenant_id);
            let usage = usage.unwrap_or_default();
            let record = record.filter(|it| it.id == tenant_id && !usage.is_deleted);
            // A deposed leader may still have the rows of a deleted tenant.
            let leads = self.etcd_region(id).is_some_and(|it| it.has_leader_on(store));
            // Each record is judged by the installed ones, so two of one name must take turns.
            if !leads || record.as_ref().is_some_and(|it| !names.insert(it.name.clone())) {
                repeated.push(tenant_id);
                continue;
            }
            if record.is_none() && !self.etcd_tenants.is_complete {
                self.etcd_tenants.vacant.insert(id);
            }
            match (self.etcd_tenants.get(id), record) {
                (Some(_), _) if usage.is_deleted => changes.push(Change::EtcdTenantRemoved(id)),
                (Some(_), _) => drop(self.etcd_tenants.usage.insert(id, usage)),
                (None, Some(record)) => changes.extend(self.recover_etcd_tenant(record)),
                (None, None) => {}
            }
        }
        Decision { response: repeated, changes }
    }

    fn recover_etcd_tenant(&self, found: Tenant) -> Vec<Change> {
        let Some(known) = self.etcd_tenants.by_name(&found.name).cloned() else {
            return vec![Change::EtcdTenant(found)];
        };
        // The name was given again, so the older tenant was deleted. But no data is removed on a mere inference.
        let (older, newer) = if known.id < found.id { (known, found) } else { (found, known) };
        let older = Tenant { name: format!("recovered-{}", older.id), ..older };
        vec![Change::EtcdTenant(older), Change::EtcdTenant(newer)]
    }

    /// Step 4. Once true, it stays true.
    pub fn knows_all_etcd_tenants(&mut self) -> bool {
        let tenants = &mut self.etcd_tenants;
        let mut key = &TenantId(1).start_key()[..];
        while !tenants.is_complete {
            let Some(record) = self.regions.by_key(key) else { return false };
            let is_accounted_for = match TenantId::from_region(&record.region) {
                Some(id) => tenants.get(id).is_some() || tenants.vacant.contains(&id),
                // A region that is known only from the disk may have been split since.
                None => record.leader.is_some(),
            };
            if !is_accounted_for {
                return false;
            }
            let unused = TenantId::first_from(&record.region.start_key);
            tenants.id_max = tenants.id_max.max(unused.0 - 1);
            tenants.is_complete = record.region.contains_key(&TenantId::END.start_key());
            key = &record.region.end_key;
        }
        true
    }

    /// Returns the records that a store at `cursor` lacks.
    pub fn etcd_tenants_since(&mut self, cursor: Option<Cursor>) -> SyncResponse {
        let is_complete = self.knows_all_etcd_tenants();
        let all = &self.etcd_tenants;
        let incarnation = self.watermark().incarnation;
        let cursor = cursor.filter(|it| it.incarnation == incarnation);
        let changed = cursor.and_then(|it| all.changed_since(it.sequence));
        let mut response = SyncResponse {
            cursor: Some(Cursor { incarnation, sequence: all.sequence() }),
            has_all: changed.is_none(),
            is_complete,
            ..SyncResponse::default()
        };
        for id in changed.unwrap_or_else(|| all.ids_from(TenantId(0)).collect()) {
            match all.get(id) {
                Some(record) => response.tenants.push(record.clone()),
                None => response.gone.push(id.0),
            }
        }
        response
    }
}

fn save_tenant(tenant: Tenant) -> Decision<Tenant> {
    Decision { response: tenant.clone(), changes: vec![Change::EtcdTenant(tenant)] }
}
