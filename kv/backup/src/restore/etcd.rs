//! The part of a restore for etcd's tenants. Each becomes a new tenant. One that was ever written is deleted only
//! if the operator asks to replace it, and only after the backup has been verified.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_proto::etcdpb::Load;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::pdpb::StoreStats;
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;

use super::request::{Destination, RestoreReport, TenantSelection};
use super::source::with_log_advice;
use crate::cluster::{Admin, sleep};
use crate::error::{Error, Result};
use crate::etcd::{
    finish_tenant_load, is_unused_default, live_tenants, load_parts, parse_parts, parse_settings,
    read_part,
};
use crate::log::{REPLAY_MEMORY_BYTES, Replay, ReplayWrite, TenantChange, TenantFilter};
use crate::manifest::{EtcdTenant, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::repository::Repository;

/// How long a restore waits for a deleted tenant to release its name.
const DELETION_WAIT_SECONDS: u32 = 300;

/// The tenants to restore.
#[derive(Default)]
pub(super) struct EtcdRestore {
    backup: u64,
    /// The cluster that made the backup.
    cluster_id: u64,
    /// With their new names, and with their revisions after the log.
    tenants: Vec<EtcdTenant>,
    is_renamed: bool,
    may_replace: bool,
    /// Version 0.1.0 accepts only certificates with a tenant's own id.
    has_old_stores: bool,
    /// The tenant that is replaced.
    replaced: Option<EtcdTenantInfo>,
    log: Option<(Replay, TenantFilter)>,
    /// The ids of the tenants that an interrupted restore has left in the cluster.
    unfinished_ids: Vec<u32>,
    /// Describes what the backup could not read.
    pub(super) unread: Vec<String>,
}

impl EtcdRestore {
    pub(super) async fn select(
        moment: &Moment<'_>,
        replay: Option<Replay>,
        selection: Option<&TenantSelection>,
    ) -> Result<EtcdRestore> {
        let repository = moment.repository;

        // Only the log has tenants between backups, and the later backup may have the mistake that is to be undone.
        let mut earlier = None;
        if moment.ts < moment.manifest.ts {
            earlier = repository.newest_intact_manifest(moment.manifest.number - 1).await?;
        }
        let manifest = earlier.as_ref().unwrap_or(moment.manifest);
        manifest.origin().check_same_history(&moment.manifest.origin())?;

        let backup = manifest.number;
        let unread = (manifest.unread_tenants.keys())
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
        if let Some(replay) = replay.filter(|replay| replay.etcd_last > replay.from.last) {
            with_log_advice(
                repository,
                restore.add_log(repository, manifest, replay, selection).await,
            )
            .await?;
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
        if let Some(wanted) = revision.filter(|wanted| *wanted != tenant.revision) {
            return Err(Error::Refused(format!(
                "the log lacks revision {wanted} of {name}; the nearest before it is {}",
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
        let replay = Replay { ts: replay.from.ts, last: replay.etcd_last, raw_last: 0, ..replay };
        let head = repository.segment_header(replay.last).await?;
        let listed = &head.tenants;
        if listed.is_empty() && self.tenants.is_empty() {
            return Ok(());
        }

        let mut filter =
            TenantFilter::new(&self.tenants, selection.and_then(|selection| selection.revision));
        self.log = Some((replay, filter.clone()));
        let check = async |write| {
            if let ReplayWrite::Tenant(entry) = write
                && selection.is_none_or(|selection| selection.name == entry.name)
                && let Some(TenantChange::Export(json)) =
                    filter.admit(entry).and_then(|entry| entry.change)
            {
                for part in parse_parts(&json)? {
                    read_part(repository, &part).await?;
                }
            }
            Ok(())
        };
        replay.run(repository, REPLAY_MEMORY_BYTES, &ProgressMeter::silent(), check).await?;

        // The log has no deletion for a tenant that lived only between two of its listings.
        let backup_end_ts = backup.origin().ts;
        filter.tenants.retain(|_, (id, _)| !head.is_tenant_deleted(*id, backup_end_ts));

        let mut in_backup: BTreeMap<u32, EtcdTenant> =
            self.tenants.drain(..).map(|tenant| (tenant.id, tenant)).collect();
        for (name, (id, revision)) in filter.tenants {
            let old = in_backup.remove(&id).unwrap_or_default();
            let settings = listed.get(&id).map_or(old.settings, |tenant| tenant.settings.clone());
            self.tenants.push(EtcdTenant { id, name, revision, settings, ..old });
        }
        self.tenants.sort_by_key(|tenant| tenant.id);
        Ok(())
    }

    /// Checks that the names are free. Returns what it has left out.
    pub(super) async fn check_names(
        &mut self,
        cluster: &dyn Admin,
        destination: &Destination,
    ) -> Result<Vec<String>> {
        let mut left_out = Vec::new();
        if self.tenants.is_empty() {
            return Ok(left_out);
        }

        // That version reports its split size, but not the largest size of a region.
        let stores = cluster.stores().await?;
        self.has_old_stores =
            stores.iter().any(|store| store.split_size > 0 && store.region_size_max == 0);

        for found in live_tenants(cluster).await? {
            let name = &found.name;
            if self.has_tenant(name) && self.may_replace {
                self.check_replacement(name, cluster.id(), &stores)?;
                self.replaced = Some(found);
                continue;
            }
            if !self.has_tenant(name) || is_unused_default(cluster, &found).await? {
                continue;
            }
            if cluster.is_tenant_loading(found.id).await? {
                if !destination.resume && !destination.restart {
                    return Err(Error::Refused(format!(
                        "an earlier restore or import of the etcd tenant {name} has not ended; add --restart"
                    )));
                }
                self.unfinished_ids.push(found.id);
            } else if destination.resume || destination.overwrite {
                self.tenants.retain(|tenant| tenant.name != *name);
                left_out.push(format!("the etcd tenant {name}, which exists already"));
            } else {
                return Err(Error::Refused(format!(
                    "the etcd tenant {name} exists already; with --etcd-tenant, add --into-etcd-tenant for another \
                     name, or --replace to roll it back"
                )));
            }
        }
        Ok(left_out)
    }

    /// Refuses to delete a tenant for a backup that may not be meant, or that could not be written.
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

    /// Leaves out the tenants with a corrupted file, and returns the reasons.
    pub(super) async fn check_files(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<Vec<String>> {
        meter.begin_stage("checking etcd tenants", self.part_count());
        let mut corrupted = Vec::new();
        'tenants: for tenant in std::mem::take(&mut self.tenants) {
            for part in &tenant.parts {
                match read_part(repository, part).await {
                    Ok(_) => meter.add_bytes(part.file.bytes),
                    Err(error @ Error::Corrupted { .. }) => {
                        corrupted.push(format!("the etcd tenant {}, because {error}", tenant.name));
                        continue 'tenants;
                    }
                    Err(error) => return Err(error),
                }
                meter.step();
            }
            self.tenants.push(tenant);
        }
        Ok(corrupted)
    }

    pub(super) async fn run(
        &self,
        cluster: &dyn Admin,
        repository: &Repository,
        restored: &mut RestoreReport,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        if self.tenants.is_empty() {
            return Ok(());
        }
        self.free_names(cluster).await?;

        meter.begin_stage("writing etcd tenants", self.part_count());
        let mut new_ids = BTreeMap::new();
        for tenant in &self.tenants {
            let new = self.new_tenant(cluster, tenant)?;
            let preferred_id = new.preferred_id;
            let inherits_certificates = new.settings.certificate_id.is_some();
            let id = cluster.create_tenant(new).await?.id;
            load_parts(cluster, repository, id, &tenant.parts, meter).await?;

            new_ids.insert(tenant.id, id);
            if id != preferred_id && !inherits_certificates {
                restored.renumbered_tenants.push(tenant.name.clone());
            }
            // At once, so that a restore which resumes need not write it again.
            if self.log.is_none() {
                self.finish_load(cluster, tenant, id, restored).await?;
            }
        }

        let Some((replay, mut filter)) = self.log.clone() else { return Ok(()) };
        let write = async |write| {
            if let ReplayWrite::Tenant(entry) = write
                && let Some(entry) = filter.admit(entry)
                && let Some((id, change)) = new_ids.get(&entry.id).zip(entry.change)
            {
                load_change(cluster, repository, *id, change).await?;
            }
            Ok(())
        };
        meter.begin_stage("replaying etcd tenants", replay.segment_count());
        replay.run(repository, REPLAY_MEMORY_BYTES, meter, write).await?;

        for tenant in &self.tenants {
            self.finish_load(cluster, tenant, new_ids[&tenant.id], restored).await?;
        }
        Ok(())
    }

    /// Returns the request that creates a tenant of the backup, and decides which certificates will open it.
    fn new_tenant(&self, cluster: &dyn Admin, tenant: &EtcdTenant) -> Result<NewEtcdTenant> {
        // A rollback undoes writes, and not what the operator has configured since.
        let mut settings = match &self.replaced {
            Some(replaced) => replaced.settings,
            None => parse_settings(&tenant.settings)?,
        };

        if self.has_old_stores {
            settings.certificate_id = None;
        } else if let Some(replaced) = &self.replaced {
            settings.certificate_id = Some(replaced.certificate_id());
        } else if self.is_renamed {
            settings.certificate_id = None;
        } else if self.cluster_id == cluster.id() {
            // In another cluster, an unrelated tenant may once have had this name and id.
            settings.certificate_id.get_or_insert(tenant.id);
        }

        let preferred_id = if self.is_renamed { 0 } else { tenant.id };
        Ok(NewEtcdTenant { name: tenant.name.clone(), preferred_id, settings, needs_load: true })
    }

    /// Deletes the replaced tenant, and those that hold a name and no data of a client. Each is asked again, because
    /// reading the backup may have taken hours. An unfinished one may be of another backup, so it is not continued.
    async fn free_names(&self, cluster: &dyn Admin) -> Result<()> {
        for found in
            live_tenants(cluster).await?.iter().filter(|found| self.has_tenant(&found.name))
        {
            let is_unfinished = self.unfinished_ids.contains(&found.id)
                && cluster.is_tenant_loading(found.id).await?;
            let is_replaced =
                self.replaced.as_ref().is_some_and(|replaced| replaced.id == found.id);
            if is_replaced || is_unfinished || is_unused_default(cluster, found).await? {
                cluster.delete_tenant(&found.name).await?;
            }
        }

        // A name is free only once the data is gone. After the wait, the scheduler's refusal says so.
        for _ in 0..DELETION_WAIT_SECONDS {
            let tenants = cluster.etcd_tenants().await?;
            if !tenants.iter().any(|found| {
                found.state == EtcdTenantState::Deleting && self.has_tenant(&found.name)
            }) {
                break;
            }
            sleep(cluster, Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn finish_load(
        &self,
        cluster: &dyn Admin,
        tenant: &EtcdTenant,
        id: u32,
        restored: &mut RestoreReport,
    ) -> Result<()> {
        finish_tenant_load(cluster, id, tenant.revision).await?;
        restored.pairs +=
            if self.log.is_some() { cluster.count_tenant_keys(id).await? } else { tenant.keys };

        let and_log = if self.log.is_some() { " and the log" } else { "" };
        restored.notes.push(format!(
            "The etcd tenant {} is as of backup {}{and_log}, revision {}.",
            tenant.name, self.backup, tenant.revision
        ));
        Ok(())
    }

    fn has_tenant(&self, name: &str) -> bool {
        self.tenants.iter().any(|tenant| tenant.name == name)
    }

    fn part_count(&self) -> usize {
        self.tenants.iter().map(|tenant| tenant.parts.len()).sum()
    }
}

/// Applies a change of the log to a tenant that is not yet open.
async fn load_change(
    cluster: &dyn Admin,
    repository: &Repository,
    tenant_id: u32,
    change: TenantChange,
) -> Result<()> {
    match change {
        TenantChange::Revisions(load) if !load.changes.is_empty() => {
            cluster.load_tenant(tenant_id, load).await
        }
        TenantChange::Export(json) => {
            cluster.load_tenant(tenant_id, Load { clear: true, ..Load::default() }).await?;
            load_parts(
                cluster,
                repository,
                tenant_id,
                &parse_parts(&json)?,
                &ProgressMeter::silent(),
            )
            .await
        }
        TenantChange::Revisions(_) | TenantChange::Deleted(()) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
