//! Writes the data of a standby: its keyspaces, keys and tenants. Every method may be interrupted and repeated.
//!
//! A standby advances in *steps*: batches of changes that it stores in a write-ahead *journal* before applying them.
//! *Loading* a tenant means filling it in bulk before it is opened to clients.
//!
//! The *original* is the cluster that the standby follows. A *local* id is the standby's id for one of its keyspaces.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::Space;
use skerry_proto::etcdpb::Load;
use skerry_proto::region::KeyBounds;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use super::journal::{JournalReader, JournalStore, corruption_error};
use super::progress::{AppliedState, PendingStep};
use crate::cluster::{Admin, KeyspaceChange, wall_clock};
use crate::error::Result;
use crate::etcd::{create_tenant, live_tenants, load_parts, load_tenant, parse_settings};
use crate::isolation::{TenantFailures, attribute_refusal};
use crate::log::{Replay, ReplayWrite, SegmentEntry, TenantChange, TenantEntry, TenantFilter};
use crate::manifest::{ClusterMetadata, EtcdTenant, KeyspaceSettings, Manifest, spaces};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::range::{KeySelection, keyspace_from_id};
use crate::repository::Repository;
use crate::restore::RestoreTracker;
use crate::restore::etcd::replay_tenants;
use crate::restore::pieces::{PieceRestore, Targets, apply_write};
use crate::restore::prepare::{
    change_keyspace_state, check_size_limits, plan_keyspace_ids, restore_keyspace,
};
use crate::target::Target;

static ALL_KEYS: KeySelection = KeySelection {
    start: Vec::new(),
    end: Vec::new(),
    old_prefix: Vec::new(),
    new_prefix: Vec::new(),
};

/// The first frame of a journal. Each further frame is a [`SegmentEntry`], with tenant exports expanded into loads.
#[derive(Serialize, Deserialize)]
pub(super) struct StepHeader {
    /// For a restart: all data is erased first, and only the tenants of these names keep their ids and certificates.
    pub(super) erases_all_but: Option<Vec<String>>,
    /// The new names of the standby's keyspaces, by local id. Renames by name would not be safe to repeat.
    pub(super) renamed: BTreeMap<u32, String>,
    /// The settings of each keyspace after the step, by name.
    pub(super) keyspaces: BTreeMap<String, KeyspaceSettings>,
    /// The settings of each tenant after the step, by name.
    pub(super) tenants: BTreeMap<String, EtcdSettings>,
}

/// Returns a replacement name for a keyspace whose name is needed for another. Keyspaces cannot be deleted.
pub(super) fn unused_name(id: u32) -> String {
    format!("unused-{id}")
}

/// Applies the original's data to the standby, and translates the ids of keyspaces and tenants, which may differ.
pub(super) struct Mirror<'a> {
    cluster: &'a dyn Admin,
    /// The standby's keyspaces.
    metadata: ClusterMetadata,
    /// The standby's tenants, by name.
    tenants: BTreeMap<String, EtcdTenantInfo>,
    /// The tenants that this mirror has failed to write.
    pub(super) failures: TenantFailures,
}

impl<'a> Mirror<'a> {
    pub(super) async fn open(cluster: &'a dyn Admin) -> Result<Mirror<'a>> {
        let tenants = live_tenants(cluster).await?;
        let tenants = tenants.into_iter().map(|tenant| (tenant.name.clone(), tenant)).collect();
        let metadata = cluster.metadata().await?;
        Ok(Mirror { cluster, metadata, tenants, failures: TenantFailures::default() })
    }

    /// Writes the first backup. The standby has nothing to lose yet, so this needs no journal.
    pub(super) async fn restore(
        &mut self,
        repository: &Repository,
        manifest: &Manifest,
        reached: &mut AppliedState,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let cluster = self.cluster;
        let tracker = RestoreTracker::for_standby(cluster, repository.location()).await?;
        let workers = cluster.workers(repository).await?;
        let moment = Moment::new(repository, manifest, manifest.ts)?;
        let mut pieces = PieceRestore::new(&moment, None, &ALL_KEYS);

        let mut report = pieces.check(tracker.checkpoint(), &workers, meter).await?;
        if let Some((_, error)) = report.corrupted.pop() {
            return Err(error);
        }
        check_size_limits(cluster, &report.contents).await?;

        let ClusterMetadata { keyspaces, keyspace_settings, .. } = &manifest.cluster;
        self.update_keyspaces(keyspace_settings, keyspaces).await?;

        // The saved record of a resumed restore may list no keyspaces.
        reached.keyspaces.clone_from(keyspaces);
        reached.record_written_keyspaces(report.contents.into_keys());
        let targets = self.targets(&reached.keyspace_id_map(&self.metadata));
        tracker.track(pieces.run(&targets, &tracker, &workers, meter)).await?;

        meter.begin_stage("writing etcd tenants", 0);
        for tenant in &manifest.etcd_tenants {
            let result = self.replace_tenant(repository, tenant, meter).await;
            reached.failed_tenants.isolate(&tenant.name, result)?;
        }
        tracker.finish().await
    }

    /// Gives a tenant the settings and the contents of `tenant`. Returns the standby's id for it.
    async fn replace_tenant(
        &mut self,
        repository: &Repository,
        tenant: &EtcdTenant,
        meter: &ProgressMeter<'_>,
    ) -> Result<u32> {
        let id = self.ensure_tenant(&tenant.name, tenant.id).await?;
        self.configure_tenant(&tenant.name, parse_settings(&tenant.settings)?).await?;
        load_tenant(self.cluster, id, Load { clear: true, ..Load::default() }).await?;
        load_parts(self.cluster, repository, id, &tenant.parts, meter).await?;
        Ok(id)
    }

    /// Loads the failed tenants again, from the newest backup and the log up to the standby's position, and updates
    /// `reached`. This needs no journal, because they count as failed until that state is saved.
    pub(super) async fn reload_failed_tenants(
        &mut self,
        repository: &Repository,
        reached: &mut AppliedState,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let header = repository.segment_header(reached.position.last).await?;
        let Some(manifest) = repository.newest_intact_manifest(u64::MAX).await? else {
            return Ok(());
        };
        manifest.origin().check_same_history(&header.origin())?;
        if header.closed_ts != reached.position.closed_ts {
            return Err(repository.missing_segment_error(header.number));
        }

        let mut copies = Vec::new();
        let mut local_ids = BTreeMap::new();
        for (id, tenant) in &header.tenants {
            if !reached.failed_tenants.contains(&tenant.name)
                || manifest.unread_tenants.contains(&tenant.name)
            {
                continue;
            }

            // A tenant that is newer than the backup has all its changes in the log.
            let in_backup = manifest.etcd_tenants.iter().find(|copy| copy.id == *id);
            let copy = EtcdTenant {
                id: *id,
                name: tenant.name.clone(),
                settings: tenant.settings.clone(),
                ..in_backup.cloned().unwrap_or_default()
            };
            let result = self.replace_tenant(repository, &copy, meter).await;
            if let Some(local_id) = self.failures.isolate(&tenant.name, result)? {
                local_ids.insert(*id, local_id);
                copies.push(copy);
            }
        }

        let mut filter = TenantFilter::new(&copies, None);
        if !copies.is_empty()
            && let Some(replay) = Replay::from_backup(repository, &manifest, None).await?
        {
            let replay = replay.from.replay_of_tenants_to(header.number);
            let failures = &mut self.failures;
            replay_tenants(
                self.cluster,
                repository,
                replay,
                &mut filter,
                &local_ids,
                failures,
                meter,
            )
            .await?;
        }

        // The next step continues from the revision in the header. A copy is ahead of it if the backup is newer, and
        // falls short of it if the log does not continue the backup.
        for EtcdTenant { id, name, .. } in copies {
            let logged_revision = header.tenants[&id].revision;
            let Some(copied) = filter.tenants.remove(&name) else { continue };
            if copied.id != id || copied.revision < logged_revision || self.failures.contains(&name)
            {
                continue;
            }

            reached.failed_tenants.0.remove(&name);
            reached.record_revision(&name, copied.revision);
            reached.tenants_ahead.insert(name, copied);
        }
        reached.failed_tenants.0.append(&mut self.failures.0);
        Ok(())
    }

    /// Applies the journal of `step` to the state `before`. This does not access the location.
    pub(super) async fn apply(
        &mut self,
        before: &AppliedState,
        step: &PendingStep,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let mut journal = JournalReader::new(self.cluster, step.journal);
        let header = journal.next_frame().await?.unwrap_or_default();
        let header: StepHeader = serde_json::from_slice(&header).map_err(corruption_error)?;

        // The keyspaces must have their final names before any key is written, because ids are translated by name.
        if let Some(kept_tenants) = &header.erases_all_but {
            let unnamed_ids = &before.unnamed_ids | &step.reached.unnamed_ids;
            self.erase_all(kept_tenants, &unnamed_ids).await?;
        }
        for (id, name) in &header.renamed {
            self.rename_keyspace(*id, name).await?;
        }
        self.update_keyspaces(&header.keyspaces, &step.reached.keyspaces).await?;

        let targets = self.targets(&step.reached.keyspace_id_map(&self.metadata));
        while let Some(frame) = journal.next_frame().await? {
            let entry = SegmentEntry::decode(frame).map_err(corruption_error)?;
            let space = entry.space();
            if let Some(tenant) = entry.tenant {
                // A failed tenant is still created and deleted, but takes no further load.
                let name = tenant.name.clone();
                let has_failed =
                    self.failures.contains(&name) || step.reached.failed_tenants.contains(&name);
                if !has_failed || !matches!(tenant.change, Some(TenantChange::Revisions(_))) {
                    let result = self.change_tenant(*tenant).await;
                    self.failures.isolate(&name, result)?;
                }
            } else if let Some(range) = entry.erased {
                self.delete_range(&targets, space, KeyBounds::new(&range.start, &range.end))
                    .await?;
            } else {
                apply_write(ReplayWrite::Records(space, entry.records), &targets, meter).await?;
            }
        }

        // Tenants are configured last, because the entries may have created them.
        for (name, settings) in header.tenants {
            if !step.reached.failed_tenants.contains(&name) {
                let result = self.configure_tenant(&name, settings).await;
                self.failures.isolate(&name, result)?;
            }
        }
        Ok(())
    }

    /// Deletes all keys except for the journals. Empties the tenants in `kept_tenants`, and deletes the others.
    pub(super) async fn erase_all(
        &mut self,
        kept_tenants: &[String],
        unnamed_ids: &BTreeSet<u32>,
    ) -> Result<()> {
        for (name, tenant) in std::mem::take(&mut self.tenants) {
            if kept_tenants.contains(&name) {
                let clear = Load { clear: true, ..Load::default() };
                self.failures.isolate(&name, load_tenant(self.cluster, tenant.id, clear).await)?;
                self.tenants.insert(name, tenant);
            } else {
                self.cluster.delete_tenant(&name).await?;
            }
        }

        let ids = self.metadata.keyspaces.values().chain(unnamed_ids);
        let targets = self.targets(&ids.map(|id| (*id, *id)).collect());
        for space in spaces(!self.metadata.keyspaces.is_empty()) {
            self.delete_range(&targets, *space, KeyBounds::ALL).await?;
        }
        Ok(())
    }

    /// Deletes a range of the original's keys, but not the journal.
    async fn delete_range(
        &self,
        targets: &Targets<'_>,
        space: Space,
        range: KeyBounds<'_>,
    ) -> Result<()> {
        for (keyspace, target) in targets {
            let Some(keys) = ALL_KEYS.intersect(space, *keyspace, range) else { continue };
            let has_journal =
                space == Space::Raw && target.client.keyspace() == self.cluster.client().keyspace();
            let parts = if has_journal {
                JournalStore::new(self.cluster).exclude_journal_range(&keys)
            } else {
                vec![keys]
            };
            for part in parts {
                target.delete_range(space, &part).await?;
            }
        }
        Ok(())
    }

    /// Renames the keyspace with the local id `id`, unless an earlier attempt has done so.
    async fn rename_keyspace(&mut self, id: u32, new_name: &str) -> Result<()> {
        let old_name = self
            .metadata
            .keyspaces
            .iter()
            .find(|(_, local_id)| **local_id == id)
            .map(|(name, _)| name);
        let Some(old_name) = old_name.filter(|old_name| *old_name != new_name) else {
            return Ok(());
        };

        // Free the name first. If the original still has the keyspace that holds it, this step renames that one too.
        if let Some(holder) = self.metadata.keyspaces.get(new_name) {
            self.cluster
                .change_keyspace(new_name, KeyspaceChange::Rename(unused_name(*holder)))
                .await?;
        }
        self.cluster
            .change_keyspace(old_name, KeyspaceChange::Rename(new_name.to_string()))
            .await?;
        self.metadata = self.cluster.keyspaces().await?;
        Ok(())
    }

    /// Makes the keyspaces equal to those of the original. New ones keep their `ids` where possible.
    async fn update_keyspaces(
        &mut self,
        desired: &BTreeMap<String, KeyspaceSettings>,
        ids: &BTreeMap<String, u32>,
    ) -> Result<()> {
        let mut changed: Vec<_> = desired.iter().collect();
        changed
            .retain(|(name, desired)| self.metadata.keyspace_settings.get(*name) != Some(desired));
        let planned_ids = plan_keyspace_ids(&self.metadata.keyspaces, ids);
        changed.sort_by_key(|(name, _)| planned_ids.get(*name));

        for (name, desired) in &changed {
            self.update_keyspace(name, desired).await?;
        }
        if !changed.is_empty() {
            self.metadata = self.cluster.keyspaces().await?;
        }
        Ok(())
    }

    /// Creates a keyspace, or changes its configuration and state to `desired`.
    async fn update_keyspace(&self, name: &str, desired: &KeyspaceSettings) -> Result<()> {
        let Some(current) = self.metadata.keyspace_settings.get(name) else {
            let is_successor = true;
            restore_keyspace(self.cluster, name, desired, None, is_successor).await?;
            return Ok(());
        };

        // An archived keyspace can only move on to the final state. An earlier state may still be requested, because
        // the backup may be newer than the first segments after it.
        let [.., final_state] = KeyspaceSettings::STATES;
        if current.is_archived() && desired.state != final_state {
            return Ok(());
        }

        if current.config != desired.config && !current.is_archived() {
            let keys = current.config.keys().chain(desired.config.keys());
            let config = keys.map(|key| (key.clone(), desired.config.get(key).cloned())).collect();
            self.cluster.change_keyspace(name, KeyspaceChange::Configure(config)).await?;
        }
        change_keyspace_state(self.cluster, name, &current.state, &desired.state).await
    }

    /// Returns a target for each of the original's keyspaces, given the standby's id for each.
    fn targets(&self, local_ids: &BTreeMap<u32, u32>) -> Targets<'static> {
        let target = |keyspace| {
            let client = self.cluster.client().in_keyspace(keyspace);
            Target::new(&client, &ALL_KEYS, wall_clock(self.cluster))
        };
        if self.metadata.keyspaces.is_empty() {
            return Targets::from([(None, target(None))]);
        }

        let mut targets = Targets::new();
        for (id, local_id) in local_ids {
            targets.insert(keyspace_from_id(Some(*id)), target(keyspace_from_id(Some(*local_id))));
        }
        targets
    }

    /// Returns the standby's id for a tenant. Creates the tenant, closed to clients, if it does not exist.
    async fn ensure_tenant(&mut self, name: &str, preferred_id: u32) -> Result<u32> {
        if !self.tenants.contains_key(name) {
            let request = NewEtcdTenant {
                name: name.to_string(),
                preferred_id,
                needs_load: true,
                ..NewEtcdTenant::default()
            };
            self.tenants.insert(name.to_string(), create_tenant(self.cluster, request).await?);
        }
        Ok(self.tenants[name].id)
    }

    /// Applies a journal entry that creates, loads or deletes a tenant.
    async fn change_tenant(&mut self, entry: TenantEntry) -> Result<()> {
        let TenantEntry { id, name, previous, change, .. } = entry;
        if let Some(TenantChange::Deleted(())) = change {
            self.failures.0.remove(&name);
            if self.tenants.remove(&name).is_some() {
                self.cluster.delete_tenant(&name).await?;
            }
            return Ok(());
        }

        // These are the last changes of a tenant that was deleted before the backup could read it.
        if previous > 0 && !self.tenants.contains_key(&name) {
            return Ok(());
        }

        let id = self.ensure_tenant(&name, id).await?;
        if let Some(TenantChange::Revisions(load)) = change {
            load_tenant(self.cluster, id, load).await?;
        }
        Ok(())
    }

    async fn configure_tenant(&self, name: &str, desired: EtcdSettings) -> Result<()> {
        if let Some(tenant) = self.tenants.get(name)
            && tenant.settings != desired
        {
            let change = desired.as_change_from(&tenant.settings);
            self.cluster.configure_tenant(name, change).await.map_err(attribute_refusal)?;
        }
        Ok(())
    }
}
