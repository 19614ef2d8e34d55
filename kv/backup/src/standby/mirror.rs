//! Writes the data of a standby: its keyspaces, keys and tenants. Every method may be interrupted and repeated.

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
use crate::etcd::{live_tenants, load_parts, parse_settings};
use crate::log::{ReplayWrite, SegmentEntry, TenantChange, TenantEntry};
use crate::manifest::{ClusterMetadata, KeyspaceSettings, Manifest, spaces};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::range::{KeySelection, keyspace_from_id};
use crate::repository::Repository;
use crate::restore::RestoreTracker;
use crate::restore::pieces::{PieceRestore, Targets, apply_write};
use crate::restore::prepare::{change_keyspace_state, check_size_limits, restore_keyspace};
use crate::target::Target;

static ALL_KEYS: KeySelection = KeySelection {
    start: Vec::new(),
    end: Vec::new(),
    old_prefix: Vec::new(),
    new_prefix: Vec::new(),
};

/// The first frame of a journal. Each further one is an [`SegmentEntry`], in which all changes of tenants are loads.
#[derive(Serialize, Deserialize)]
pub(super) struct StepHeader {
    /// For a restart: all data is erased first, and only the tenants of these names keep their ids and certificates.
    pub(super) erases_all_but: Option<Vec<String>>,
    /// New names of the standby's keyspaces, by their own ids. Renames by name would not be safe to repeat.
    pub(super) renamed: BTreeMap<u32, String>,
    pub(super) keyspaces: BTreeMap<String, KeyspaceSettings>,
    pub(super) tenants: BTreeMap<String, EtcdSettings>,
}

/// Returns a name for a keyspace of the standby that is in the way. Keyspaces cannot be deleted.
pub(super) fn unused_name(id: u32) -> String {
    format!("unused-{id}")
}

pub(super) struct Mirror<'a> {
    cluster: &'a dyn Admin,
    /// The standby's keyspaces, and its tenants by name. Their ids may differ from those of the originals.
    metadata: ClusterMetadata,
    tenants: BTreeMap<String, EtcdTenantInfo>,
}

impl<'a> Mirror<'a> {
    pub(super) async fn open(cluster: &'a dyn Admin) -> Result<Mirror<'a>> {
        let listed = live_tenants(cluster).await?;
        let tenants = listed.into_iter().map(|tenant| (tenant.name.clone(), tenant)).collect();
        Ok(Mirror { cluster, metadata: cluster.metadata().await?, tenants })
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
        let run = RestoreTracker::for_standby(cluster, repository.location()).await?;
        let workers = cluster.workers(repository).await?;
        let moment = Moment::new(repository, manifest, manifest.ts)?;
        let mut pieces = PieceRestore::new(&moment, None, &ALL_KEYS);

        let mut checked = pieces.check(run.checkpoint(), &workers, meter).await?;
        if let Some((_, error)) = checked.corrupted.pop() {
            return Err(error);
        }
        check_size_limits(cluster, &checked.contents).await?;

        let ClusterMetadata { keyspaces, keyspace_settings, .. } = &manifest.cluster;
        self.update_keyspaces(keyspace_settings, keyspaces).await?;

        // A record of version 0.1.0 lists no keyspaces.
        reached.keyspaces.clone_from(keyspaces);
        reached.record_written_keyspaces(checked.contents.into_keys());
        let targets = self.targets(&reached.keyspace_id_map(&self.metadata));
        run.track(pieces.run(&targets, &run, run.checkpoint(), &workers, meter)).await?;

        meter.begin_stage("writing etcd tenants", 0);
        for tenant in &manifest.etcd_tenants {
            let id = self.ensure_tenant(&tenant.name, tenant.id).await?;
            self.configure_tenant(&tenant.name, parse_settings(&tenant.settings)?).await?;
            load_parts(cluster, repository, id, &tenant.parts, meter).await?;
        }
        run.finish().await
    }

    /// Applies the journal of a step. This needs only the standby itself.
    pub(super) async fn apply(
        &mut self,
        before: &AppliedState,
        step: &PendingStep,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let mut journal = JournalReader::new(self.cluster, step.journal);
        let header = journal.next_frame().await?.unwrap_or_default();
        let header: StepHeader = serde_json::from_slice(&header).map_err(corruption_error)?;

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
                self.change_tenant(*tenant).await?;
            } else if let Some(erased) = entry.erased {
                self.delete_range(&targets, space, KeyBounds::new(&erased.start, &erased.end))
                    .await?;
            } else {
                apply_write(ReplayWrite::Records(space, entry.records), &targets, meter).await?;
            }
        }

        for (name, settings) in header.tenants {
            self.configure_tenant(&name, settings).await?;
        }
        Ok(())
    }

    pub(super) async fn erase_all(
        &mut self,
        kept_tenants: &[String],
        unnamed_ids: &BTreeSet<u32>,
    ) -> Result<()> {
        for (name, tenant) in std::mem::take(&mut self.tenants) {
            if kept_tenants.contains(&name) {
                self.cluster
                    .load_tenant(tenant.id, Load { clear: true, ..Load::default() })
                    .await?;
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

    async fn rename_keyspace(&mut self, id: u32, new_name: &str) -> Result<()> {
        let old_name =
            self.metadata.keyspaces.iter().find(|(_, own_id)| **own_id == id).map(|(name, _)| name);
        let Some(old_name) = old_name.filter(|old_name| *old_name != new_name) else {
            return Ok(());
        };

        // If the original still has the keyspace that holds the name, it gets its own new one in this step too.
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

    /// Makes the keyspaces equal to those of the original. New ones are created in the order of their `ids`.
    async fn update_keyspaces(
        &mut self,
        wanted: &BTreeMap<String, KeyspaceSettings>,
        ids: &BTreeMap<String, u32>,
    ) -> Result<()> {
        let mut changed: Vec<_> = wanted.iter().collect();
        changed.retain(|(name, wanted)| self.metadata.keyspace_settings.get(*name) != Some(wanted));
        changed.sort_by_key(|(name, _)| ids.get(*name));

        for (name, wanted) in &changed {
            self.update_keyspace(name, wanted).await?;
        }
        if !changed.is_empty() {
            self.metadata = self.cluster.keyspaces().await?;
        }
        Ok(())
    }

    async fn update_keyspace(&self, name: &str, wanted: &KeyspaceSettings) -> Result<()> {
        let Some(found) = self.metadata.keyspace_settings.get(name) else {
            return restore_keyspace(self.cluster, name, wanted, None, true).await.map(drop);
        };

        // An archived keyspace cannot come back. The backup may be newer than the first segments after it.
        if found.is_archived() && wanted.state != KeyspaceSettings::STATES[3] {
            return Ok(());
        }
        if found.config != wanted.config && !found.is_archived() {
            let keys = found.config.keys().chain(wanted.config.keys());
            let config = keys.map(|key| (key.clone(), wanted.config.get(key).cloned())).collect();
            self.cluster.change_keyspace(name, KeyspaceChange::Configure(config)).await?;
        }
        change_keyspace_state(self.cluster, name, &found.state, &wanted.state).await
    }

    /// Returns a target for each of the original's keyspaces, given the standby's id for each.
    fn targets(&self, own_ids: &BTreeMap<u32, u32>) -> Targets<'static> {
        let target = |keyspace| {
            Target::new(
                &self.cluster.client().in_keyspace(keyspace),
                &ALL_KEYS,
                wall_clock(self.cluster),
            )
        };
        if self.metadata.keyspaces.is_empty() {
            return Targets::from([(None, target(None))]);
        }

        let mut targets = Targets::new();
        for (id, own_id) in own_ids {
            targets.insert(keyspace_from_id(Some(*id)), target(keyspace_from_id(Some(*own_id))));
        }
        targets
    }

    /// Returns the id of a tenant, which is created if need be.
    async fn ensure_tenant(&mut self, name: &str, preferred_id: u32) -> Result<u32> {
        if !self.tenants.contains_key(name) {
            let settings = EtcdSettings::default();
            let new =
                NewEtcdTenant { name: name.to_string(), preferred_id, needs_load: true, settings };
            self.tenants.insert(name.to_string(), self.cluster.create_tenant(new).await?);
        }
        Ok(self.tenants[name].id)
    }

    async fn change_tenant(
        &mut self,
        TenantEntry { id, name, previous, change, .. }: TenantEntry,
    ) -> Result<()> {
        if let Some(TenantChange::Deleted(())) = change {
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
            self.cluster.load_tenant(id, load).await?;
        }
        Ok(())
    }

    async fn configure_tenant(&self, name: &str, wanted: EtcdSettings) -> Result<()> {
        if self.tenants.get(name).is_some_and(|own| own.settings != wanted) {
            self.cluster.configure_tenant(name, wanted).await?;
        }
        Ok(())
    }
}
