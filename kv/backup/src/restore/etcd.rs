//! Restores etcd tenants. Each is loaded into a newly created tenant.
//!
//! A *tenant* is one virtual etcd cluster. *Loading* a tenant means filling it in bulk before it is opened to clients.
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.
//!
//! A tenant that cannot be loaded stays closed, and does not stop the others. A restore of only one tenant checks its
//! files first, so that it can fail without having written anything.
//!
//! An existing tenant that has ever been written to is deleted only if the operator requests its replacement, and only
//! after the backup has been loaded under a temporary name. Until then it serves its clients.

use std::collections::BTreeMap;

use skerry_proto::etcd::AuthVersion;
use skerry_proto::etcdpb::Load;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::pdpb::StoreStats;
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use super::request::{Destination, RestoreReport, TenantSelection};
use super::source::with_log_advice;
use crate::cluster::Admin;
use crate::error::{Error, Result};
use crate::etcd::{
    ATTEMPTS_MAX, attribute, create_tenant, finish_tenant_load, is_unused_default, live_tenants,
    load_parts, load_tenant, parse_parts, parse_settings, read_part, wait_for_deletions,
};
use crate::isolation::TenantFailures;
use crate::log::{
    REPLAY_MEMORY_BYTES, Replay, ReplayWrite, SegmentHeader, TenantChange, TenantFilter,
    TenantRevision,
};
use crate::manifest::{EtcdTenant, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::repository::Repository;
use crate::text::format_ts;

/// How long a restore waits for a deleted tenant to release its name.
const DELETION_WAIT_SECONDS: u32 = 300;

/// The tenants to restore.
#[derive(Default)]
pub(super) struct EtcdRestore {
    /// The number of the backup from which the tenants are read.
    backup: u64,
    /// The cluster that made the backup.
    cluster_id: u64,
    /// The selected tenants, with their new names and with the revisions that they reach after the log is replayed.
    tenants: Vec<EtcdTenant>,
    /// Whether the one selected tenant is restored under another name.
    is_renamed: bool,
    /// Whether an existing tenant of the same name may be deleted.
    may_replace: bool,
    /// The tenant that is replaced.
    replaced: Option<EtcdTenantInfo>,
    /// The part of the log to replay after the backup, with the filter in its initial state.
    log: Option<(Replay, TenantFilter)>,
    /// The ids of the tenants that an interrupted restore has left in the cluster.
    unfinished_ids: Vec<u32>,
    /// The version of each tenant's users and roles after the restore, by its id in the backup.
    auth_versions: BTreeMap<u32, AuthVersion>,
    /// The revision from which the log may lack changes of the selected tenant's users and roles.
    auth_incomplete_from: Option<i64>,
    /// A message for each selected tenant whose last changes the backup or the log lacks.
    pub(super) unread: Vec<String>,
}

impl EtcdRestore {
    /// Determines the tenants to restore, and their revisions. Without a `selection`, all tenants are restored.
    pub(super) async fn select(
        moment: &Moment<'_>,
        replay: Option<Replay>,
        selection: Option<&TenantSelection>,
    ) -> Result<EtcdRestore> {
        let repository = moment.repository;

        // A backup has no history of its tenants. For a moment between two backups, use the earlier one, because the
        // later one may contain the mistake that is to be undone.
        let mut earlier = None;
        if moment.ts < moment.manifest.ts {
            earlier = repository.newest_intact_manifest(moment.manifest.number - 1).await?;
        }
        let manifest = earlier.as_ref().unwrap_or(moment.manifest);
        manifest.origin().check_same_history(&moment.manifest.origin())?;

        let backup = manifest.number;
        let unread = (manifest.unread_tenants.0.keys())
            .filter(|name| selection.is_none_or(|selection| selection.name == **name))
            .map(|name| format!("the last changes of the etcd tenant {name}, which backup {backup} could not read"))
            .collect();
        let mut restore = EtcdRestore {
            backup,
            cluster_id: manifest.cluster_id,
            tenants: manifest.etcd_tenants.clone(),
            unread,
            ..EtcdRestore::default()
        };

        for tenant in &manifest.etcd_tenants {
            restore.auth_versions.insert(tenant.id, AuthVersion::from_stamp(tenant.auth_stamp));
        }

        if let Some(replay) = replay.filter(|replay| replay.etcd_last > replay.from.last) {
            let result = restore.add_log(repository, manifest, replay, selection).await;
            with_log_advice(repository, result).await?;
        }

        let Some(TenantSelection { name, new_name, revision, replace }) = selection else {
            return Ok(restore);
        };

        restore.may_replace = *replace;
        restore.tenants.retain(|tenant| tenant.name == *name);
        let Some(tenant) = restore.tenants.first_mut() else {
            let source = replay.map_or(format!("backup {backup}"), |_| "that moment".into());
            return Err(Error::Refused(format!("{source} has no etcd tenant {name}")));
        };

        if let Some(revision) = revision.filter(|revision| *revision != tenant.revision) {
            return Err(Error::Refused(format!(
                "the log lacks revision {revision} of {name}; the nearest before it is {}",
                tenant.revision
            )));
        }

        if let Some(new_name) = new_name {
            tenant.name = new_name.clone();
            restore.is_renamed = true;
        }
        Ok(restore)
    }

    /// Reads the log without writing, to learn which tenants exist at its end.
    async fn add_log(
        &mut self,
        repository: &Repository,
        backup: &Manifest,
        replay: Replay,
        selection: Option<&TenantSelection>,
    ) -> Result<()> {
        let replay = replay.from.replay_of_tenants_to(replay.etcd_last);
        let header = repository.segment_header(replay.last).await?;
        for (ts, name) in header.lagging_tenants() {
            if selection
                .is_none_or(|selection| selection.name == name && selection.revision.is_none())
            {
                let is_in_backup = !backup.unread_tenants.contains(name);
                let time = format_ts(if is_in_backup { ts.max(backup.ts) } else { ts });
                self.unread.push(format!(
                    "any changes of the etcd tenant {name} after {time}, which the log had not copied"
                ));
            }
        }

        let in_log = &header.tenants;
        if in_log.is_empty() && self.tenants.is_empty() {
            return Ok(());
        }

        let mut filter =
            TenantFilter::new(&self.tenants, selection.and_then(|selection| selection.revision));
        self.log = Some((replay, filter.clone()));
        let auth_versions = &mut self.auth_versions;
        let check = async |write| {
            if let ReplayWrite::Tenant(entry) = write
                && selection.is_none_or(|selection| selection.name == entry.name)
                && let Some(entry) = filter.admit(entry)
                && let Some(change) = entry.change
                && selection.is_some()
            {
                check_change(repository, change, auth_versions.entry(entry.id).or_default())
                    .await?;
            }
            Ok(())
        };
        replay.run(repository, REPLAY_MEMORY_BYTES, &ProgressMeter::silent(), check).await?;

        // The filter cannot see whether the users and roles in an export that it has dropped were any different.
        if selection.is_some_and(|selection| !self.has_latest_auth(&header, &selection.name)) {
            self.auth_incomplete_from = filter.auth_incomplete_from;
        }

        // The log has no deletion for a tenant that lived only between two of its listings.
        let backup_end_ts = backup.origin().ts;
        filter.tenants.retain(|_, tenant| !header.is_tenant_deleted(tenant.id, backup_end_ts));

        let mut in_backup: BTreeMap<u32, EtcdTenant> =
            self.tenants.drain(..).map(|tenant| (tenant.id, tenant)).collect();
        for (name, TenantRevision { id, revision }) in filter.tenants {
            let backed_up = in_backup.remove(&id).unwrap_or_default();
            let settings =
                in_log.get(&id).map_or(backed_up.settings, |tenant| tenant.settings.clone());
            self.tenants.push(EtcdTenant { id, name, revision, settings, ..backed_up });
        }
        self.tenants.sort_by_key(|tenant| tenant.id);
        Ok(())
    }

    /// Whether the tenant `name` is restored with the users and roles that it has at the end of a segment.
    fn has_latest_auth(&self, header: &SegmentHeader, name: &str) -> bool {
        header.tenants.iter().any(|(id, tenant)| {
            let restored = self.auth_versions.get(id).copied().unwrap_or_default();
            tenant.name == name && restored == AuthVersion::from_stamp(tenant.auth_stamp)
        })
    }

    /// Checks that the tenants' names are free, or may be freed. Returns a message for each tenant that it skips.
    pub(super) async fn check_names(
        &mut self,
        cluster: &dyn Admin,
        destination: &Destination,
        failures: &mut TenantFailures,
    ) -> Result<Vec<String>> {
        let mut skipped = Vec::new();
        if self.tenants.is_empty() {
            return Ok(skipped);
        }

        let stores = cluster.stores().await?;
        for existing in live_tenants(cluster).await? {
            let name = &existing.name;
            if self.has_tenant(name) && self.may_replace {
                self.check_replacement(name, cluster.id(), &stores)?;
                self.check_keeps_auth(&existing)?;
                self.replaced = Some(existing);
                continue;
            }
            if !self.has_tenant(name) {
                continue;
            }

            let query = async || {
                Ok((
                    is_unused_default(cluster, &existing).await?,
                    cluster.is_tenant_loading(existing.id).await?,
                ))
            };
            let state = attribute(cluster, ATTEMPTS_MAX, query).await;
            let Some((is_unused, is_loading)) = failures.isolate(name, state)? else {
                self.tenants.retain(|tenant| tenant.name != *name);
                continue;
            };

            if is_unused {
                continue;
            }
            if is_loading {
                if !destination.resume && !destination.restart {
                    return Err(Error::Refused(format!(
                        "an earlier restore or import of the etcd tenant {name} has not ended; add --restart"
                    )));
                }
                self.unfinished_ids.push(existing.id);
            } else if destination.resume || destination.overwrite {
                self.tenants.retain(|tenant| tenant.name != *name);
                skipped.push(format!("the etcd tenant {name}, which exists already"));
            } else {
                return Err(Error::Refused(format!(
                    "the etcd tenant {name} exists already; with --etcd-tenant, add --into-etcd-tenant for another \
                     name, or --replace to roll it back"
                )));
            }
        }
        Ok(skipped)
    }

    /// Refuses to replace a tenant from another cluster's backup, which may be a mistake, or while a disk is full.
    fn check_replacement(&self, name: &str, cluster_id: u64, stores: &[StoreStats]) -> Result<()> {
        if self.cluster_id != cluster_id {
            return Err(Error::Refused(format!(
                "this backup is of another cluster, so it does not replace the etcd tenant {name}; restore it under \
                 another name, or delete that tenant first"
            )));
        }

        if stores.iter().any(|store| store.disk_usage() >= DiskUsage::Full) {
            return Err(Error::Refused(format!(
                "the etcd tenant {name} is not replaced while a store has a full disk, because its backup might not \
                 fit; free some space first"
            )));
        }
        Ok(())
    }

    /// Refuses a replacement that would turn authentication off. The scheduler checks this again when it switches over.
    fn check_keeps_auth(&self, existing: &EtcdTenantInfo) -> Result<()> {
        let has_auth = AuthVersion::from_stamp(existing.auth_stamp.unwrap_or(0)).is_enabled();
        let backup_has_auth = self.tenants.iter().all(|tenant| {
            self.auth_versions.get(&tenant.id).is_some_and(|version| version.is_enabled())
        });

        if has_auth && !backup_has_auth {
            return Err(Error::Refused(format!(
                "the etcd tenant {} has authentication enabled, but its backup does not. Nothing was written; restore \
                 a later backup, restore under another name, or disable authentication first",
                existing.name
            )));
        }
        Ok(())
    }

    /// Whether the restore replaces an existing tenant.
    pub(super) fn is_replacement(&self) -> bool {
        self.replaced.is_some()
    }

    /// Verifies the data files of the backup.
    pub(super) async fn check_files(
        &self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        meter.begin_stage("checking etcd tenants", self.part_count());
        for tenant in &self.tenants {
            for part in &tenant.parts {
                read_part(repository, part).await.map_err(|error| match error {
                    Error::Corrupted { .. } => Error::Refused(format!(
                        "cannot restore the etcd tenant {}, because {error}. Nothing was written; --backup chooses \
                         another backup",
                        tenant.name
                    )),
                    other => other,
                })?;
                meter.add_bytes(part.file.bytes);
                meter.step();
            }
        }
        Ok(())
    }

    /// Creates the tenants, loads the backup and the log into them, and opens them to clients.
    pub(super) async fn run(
        &self,
        cluster: &dyn Admin,
        repository: &Repository,
        report: &mut RestoreReport,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        if self.tenants.is_empty() {
            return Ok(());
        }
        let Some(replaced) = &self.replaced else {
            self.free_names(cluster).await?;
            return self.load(cluster, repository, report, meter).await;
        };

        // An interrupted attempt may have loaded another backup, so its load is not continued.
        delete_replacement(cluster, replaced).await?;
        wait_for_deletions(cluster, DELETION_WAIT_SECONDS, |name| name == staging_name(replaced))
            .await?;

        let result = self.load(cluster, repository, report, meter).await;
        if result.is_err() || !report.failed_tenants.is_empty() {
            // This only frees disk space. If it fails too, the next attempt repeats it.
            let _ = delete_replacement(cluster, replaced).await;
        }
        result
    }

    /// Does the work of [`EtcdRestore::run`] once the names are free.
    async fn load(
        &self,
        cluster: &dyn Admin,
        repository: &Repository,
        report: &mut RestoreReport,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        meter.begin_stage("writing etcd tenants", self.part_count());
        let mut new_ids = BTreeMap::new();
        for tenant in &self.tenants {
            let created = self.create(cluster, tenant, report).await;
            let Some(id) = report.failed_tenants.isolate(&tenant.name, created)? else {
                // The name is taken all the same. Otherwise a client of the tenant `default` would create an empty one.
                let name = tenant.name.clone();
                let empty = NewEtcdTenant { name, needs_load: true, ..NewEtcdTenant::default() };
                if self.replaced.is_none() {
                    let _ = cluster.create_tenant(empty).await;
                }
                continue;
            };
            new_ids.insert(tenant.id, id);

            let mut result = load_parts(cluster, repository, id, &tenant.parts, meter).await;
            // Without a log the tenant is complete. Open it now, so that a resumed restore need not write it again.
            if result.is_ok() && self.log.is_none() {
                result = self.finish_load(cluster, tenant, id, report).await;
            }
            report.failed_tenants.isolate(&tenant.name, result)?;
        }

        let Some((replay, mut filter)) = self.log.clone() else { return Ok(()) };
        meter.begin_stage("replaying etcd tenants", replay.segment_count());
        let failures = &mut report.failed_tenants;
        replay_tenants(cluster, repository, replay, &mut filter, &new_ids, failures, meter).await?;

        for tenant in &self.tenants {
            if !report.failed_tenants.contains(&tenant.name) {
                let result = self.finish_load(cluster, tenant, new_ids[&tenant.id], report).await;
                report.failed_tenants.isolate(&tenant.name, result)?;
            }
        }
        Ok(())
    }

    /// Creates the tenant into which `tenant` is loaded, and returns its id.
    async fn create(
        &self,
        cluster: &dyn Admin,
        tenant: &EtcdTenant,
        report: &mut RestoreReport,
    ) -> Result<u32> {
        let request = self.new_tenant(cluster, tenant)?;
        let preferred_id = request.preferred_id;
        let inherits_certificates =
            request.settings.certificate_id.is_some() || self.replaced.is_some();

        let id = create_tenant(cluster, request).await?.id;
        if id != preferred_id && !inherits_certificates {
            report.renumbered_tenants.push(tenant.name.clone());
        }
        Ok(id)
    }

    /// Returns the request that creates a tenant of the backup, and decides which certificates will open it.
    fn new_tenant(&self, cluster: &dyn Admin, tenant: &EtcdTenant) -> Result<NewEtcdTenant> {
        if let Some(replaced) = &self.replaced {
            // The load needs only the quota. The scheduler moves the other settings when it switches over.
            return Ok(NewEtcdTenant {
                name: staging_name(replaced),
                needs_load: true,
                replaces: Some(replaced.id),
                settings: EtcdSettings {
                    quota_bytes: replaced.settings.quota_bytes,
                    ..EtcdSettings::default()
                },
                ..NewEtcdTenant::default()
            });
        }

        let mut settings = parse_settings(&tenant.settings)?;
        if self.is_renamed {
            // A copy does not get the clients of the original.
            settings.trusted_ca = None;
            settings.allowed_names = None;
            settings.certificate_id = None;
        } else if self.cluster_id == cluster.id() {
            // In another cluster, an unrelated tenant may once have had this name and id.
            settings.certificate_id.get_or_insert(tenant.id);
        }

        // An id of 0 leaves the choice to the scheduler.
        let preferred_id = if self.is_renamed { 0 } else { tenant.id };
        Ok(NewEtcdTenant {
            name: tenant.name.clone(),
            preferred_id,
            settings,
            needs_load: true,
            replaces: None,
        })
    }

    /// Deletes the tenants whose names are needed: unfinished ones, and an unused default tenant.
    ///
    /// Their state is checked again, because verifying the backup may have taken hours. An unfinished tenant may come
    /// from another backup, so its load is not continued.
    async fn free_names(&self, cluster: &dyn Admin) -> Result<()> {
        for existing in
            live_tenants(cluster).await?.iter().filter(|existing| self.has_tenant(&existing.name))
        {
            let is_unfinished = self.unfinished_ids.contains(&existing.id)
                && cluster.is_tenant_loading(existing.id).await?;
            if is_unfinished || is_unused_default(cluster, existing).await? {
                cluster.delete_tenant(&existing.name).await?;
            }
        }

        wait_for_deletions(cluster, DELETION_WAIT_SECONDS, |name| self.has_tenant(name)).await
    }

    /// Opens the new tenant `id`, into which `tenant` was loaded, and adds it to the report.
    async fn finish_load(
        &self,
        cluster: &dyn Admin,
        tenant: &EtcdTenant,
        id: u32,
        report: &mut RestoreReport,
    ) -> Result<()> {
        finish_tenant_load(cluster, id, tenant.revision).await?;
        report.pairs +=
            if self.log.is_some() { cluster.count_tenant_keys(id).await? } else { tenant.keys };

        if let Some(replaced) = &self.replaced {
            cluster.replace_tenant(&replaced.name, id).await?;
        }

        let and_log = if self.log.is_some() { " and the log" } else { "" };
        report.notes.push(format!(
            "The etcd tenant {} is as of backup {}{and_log}, revision {}.",
            tenant.name, self.backup, tenant.revision
        ));
        if let Some(revision) = self.auth_incomplete_from {
            report.notes.push(format!(
                "Its users or roles changed at about that time. Changes from revision {revision} on may be missing, \
                 so check them, and whether authentication is enabled."
            ));
        }
        Ok(())
    }

    fn has_tenant(&self, name: &str) -> bool {
        self.tenants.iter().any(|tenant| tenant.name == name)
    }

    fn part_count(&self) -> usize {
        self.tenants.iter().map(|tenant| tenant.parts.len()).sum()
    }
}

/// Returns the name under which the replacement of a tenant is loaded.
fn staging_name(replaced: &EtcdTenantInfo) -> String {
    format!("restoring-{}", replaced.id)
}

/// Deletes the tenant that was to replace `replaced`, unless it has done so.
async fn delete_replacement(cluster: &dyn Admin, replaced: &EtcdTenantInfo) -> Result<()> {
    for tenant in cluster.etcd_tenants().await? {
        if tenant.replaces == Some(replaced.id) && tenant.state != EtcdTenantState::Deleting {
            // The scheduler may have lost the record of the switch. Only a response of the old tenant itself proves
            // that its clients' data is still there, and not in the replacement.
            cluster.is_tenant_loading(replaced.id).await.map_err(|error| {
                error.with_advice(format!(
                    "The tenant {} may have taken its place, so it is kept",
                    tenant.name
                ))
            })?;
            cluster.delete_tenant(&tenant.name).await?;
        }
    }
    Ok(())
}

/// Applies a part of the log to the tenants that have not failed. `new_ids` maps their ids in the log to those of the
/// closed tenants that receive the changes.
pub(crate) async fn replay_tenants(
    cluster: &dyn Admin,
    repository: &Repository,
    replay: Replay,
    filter: &mut TenantFilter,
    new_ids: &BTreeMap<u32, u32>,
    failures: &mut TenantFailures,
    meter: &ProgressMeter<'_>,
) -> Result<()> {
    let write = async |write| {
        if let ReplayWrite::Tenant(entry) = write
            && let Some(entry) = filter.admit(entry)
            && let Some((id, change)) = new_ids.get(&entry.id).zip(entry.change)
            && !failures.contains(&entry.name)
        {
            failures.isolate(&entry.name, load_change(cluster, repository, *id, change).await)?;
        }
        Ok(())
    };
    replay.run(repository, REPLAY_MEMORY_BYTES, meter, write).await.map(drop)
}

/// Verifies the files of a change, so that damage is found before anything is written. Updates `auth` to the version
/// that [`load_change`] will leave.
async fn check_change(
    repository: &Repository,
    change: TenantChange,
    auth: &mut AuthVersion,
) -> Result<()> {
    match change {
        TenantChange::Revisions(Load { auth: Some(store), .. }) => {
            *auth = AuthVersion::of(&store).max(*auth);
        }
        TenantChange::Export(json) => {
            *auth = AuthVersion::default();
            for part in parse_parts(&json)? {
                if let Some(store) = read_part(repository, &part).await?.auth {
                    *auth = AuthVersion::of(&store);
                }
            }
        }
        TenantChange::Pages(json) => {
            for part in parse_parts(&json)? {
                read_part(repository, &part).await?;
            }
        }
        TenantChange::Revisions(_) | TenantChange::Deleted(()) => {}
    }
    Ok(())
}

/// Applies a change of the log to a tenant that is not yet open.
async fn load_change(
    cluster: &dyn Admin,
    repository: &Repository,
    tenant_id: u32,
    change: TenantChange,
) -> Result<()> {
    match change {
        TenantChange::Revisions(load) if !load.changes.is_empty() || load.auth.is_some() => {
            load_tenant(cluster, tenant_id, load).await
        }
        TenantChange::Export(ref json) | TenantChange::Pages(ref json) => {
            if matches!(change, TenantChange::Export(_)) {
                load_tenant(cluster, tenant_id, Load { clear: true, ..Load::default() }).await?;
            }
            let parts = parse_parts(json)?;
            load_parts(cluster, repository, tenant_id, &parts, &ProgressMeter::silent()).await
        }
        TenantChange::Revisions(_) | TenantChange::Deleted(()) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_users_are_not_reported_as_missing() {
        let mut restore = EtcdRestore::default();
        let mut header = SegmentHeader::default();
        header.tenants.entry(1).or_default().name = "bank".into();
        header.tenants.entry(2).or_default().name = "shop".into();
        assert!(restore.has_latest_auth(&header, "shop"), "it has never had users");

        let stamp = 6 << 32;
        header.tenants.entry(2).or_default().auth_stamp = stamp;
        assert!(!restore.has_latest_auth(&header, "shop"));

        restore.auth_versions.insert(2, AuthVersion::from_stamp(stamp));
        assert!(restore.has_latest_auth(&header, "shop"));
    }

    #[test]
    fn a_tenant_is_replaced_only_from_its_own_cluster_and_with_disk_space() {
        let restore = EtcdRestore { cluster_id: 7, ..EtcdRestore::default() };
        let store =
            |usage: DiskUsage| StoreStats { disk_usage: usage.into(), ..StoreStats::default() };

        assert!(restore.check_replacement("shop", 7, &[store(DiskUsage::Short)]).is_ok());
        assert!(restore.check_replacement("shop", 8, &[store(DiskUsage::Enough)]).is_err());
        assert!(restore.check_replacement("shop", 7, &[store(DiskUsage::Full)]).is_err());
    }
}
