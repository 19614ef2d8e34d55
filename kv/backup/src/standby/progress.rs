//! The progress of a standby. The scheduler stores it, with all that a promotion needs if the location is lost.
//!
//! The standby's *writer* is the one command that may change it. A standby advances in *steps*: batches of changes that
//! it stores in a write-ahead *journal* before applying them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{BackupPoint, LogStatus, OnlineSettings, StandbyRecord};

use super::journal::Journal;
use crate::error::{Error, Result};
use crate::etcd::{first_revision, parse_settings};
use crate::history::Origin;
use crate::isolation::TenantFailures;
use crate::log::{LogPosition, SegmentHeader, TenantRevision};
use crate::manifest::{ClusterMetadata, Manifest};
use crate::range::{KeySelection, Keyspace, keyspace_from_id};
use crate::restore::grants::SourceRights;
use crate::restore::prepare::plan_keyspace_ids;
use crate::text::join_truncated;

/// The most keyspace ids without a keyspace that are tracked. A client that invents ids must not inflate the record.
const UNNAMED_IDS_MAX: usize = 1_000;

/// What a standby is doing, and so what a new writer must do first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// The stores refuse other clients. These may have written until a moment ago, so the cluster may not be empty.
    Claimed,
    /// The first backup is being written.
    Restoring,
    /// The data is a consistent state of the other cluster.
    AtCheckpoint,
    /// A step is being applied or, without a journal, must be read again.
    Replaying,
    /// A restart is being applied or, without a journal, must be read again. A standby that has lost data also enters
    /// this stage.
    Erasing,
    /// A promotion has passed the point of no return.
    Opening,
}

/// The state from which a command resumes. It is stored as JSON in the [`StandbyRecord`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StandbyProgress {
    pub(super) stage: Stage,
    /// The key file that the `--follow` command was given. A promotion uses it by default.
    pub(super) key_file: Option<PathBuf>,
    /// The state after the last finished step.
    #[serde(flatten)]
    pub(super) reached: AppliedState,
    /// The step that is being applied.
    pub(super) pending: Option<PendingStep>,
    /// `None` before the first backup is written, and after a loss of data.
    pub(super) marker: Option<Marker>,
    /// Whether a promotion has closed the location.
    #[serde(default)]
    pub(super) has_closed_location: bool,
}

/// Detects that the standby's own cluster was rolled back or recovered, and so may have lost applied changes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Marker {
    /// Identifies a key beside the journals that must still exist.
    pub(super) id: u64,
    /// The cluster's last recorded range deletion. A standby serves no client, so only a recovery records a later one.
    pub(super) last_range_deletion_ts: u64,
}

/// A step whose changes are all in a journal, and the state after it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PendingStep {
    pub(super) journal: Journal,
    pub(super) reached: AppliedState,
    pub(super) log: LogStatus,
}

/// Describes the state of the other cluster that the standby has copied.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct AppliedState {
    /// The backup that the standby began with.
    pub(super) backup: BackupPoint,
    /// The timestamp by which the initial backup had read its last tenant, or 0 if the record lacks it.
    #[serde(default)]
    pub(super) backup_end_ts: u64,
    pub(super) position: LogPosition,
    /// The origin of the last applied backup or segment. A record may lack it until its next step.
    pub(super) origin: Option<Origin>,
    /// How far the other cluster's timestamps were ahead of its clock.
    pub(super) clock_lead_ms: u64,
    /// The highest revision of any tenant, if version 0.2.0 has begun this standby.
    pub(super) revision: i64,
    /// The revisions of the few tenants that are ahead of the clock, from which a promotion derives all others.
    #[serde(default)]
    pub(super) high_revisions: BTreeMap<String, i64>,
    /// The tenants that lack changes because of a failure. They receive no more, and are not opened, until reloaded.
    #[serde(default)]
    pub(super) failed_tenants: TenantFailures,
    /// The tenants of which the log has only the names. They must not be opened empty.
    pub(super) unread: Vec<String>,
    /// The tenants that are newer in the backup than in the log so far, by name.
    #[serde(default)]
    pub(super) tenants_ahead: BTreeMap<String, TenantRevision>,
    /// The ids of the keyspaces in the other cluster, by name.
    #[serde(default)]
    pub(super) keyspaces: BTreeMap<String, u32>,
    /// The keyspace ids that were written to while no keyspace had them. Stores accept any id that a client sends.
    #[serde(default)]
    pub(super) unnamed_ids: BTreeSet<u32>,
    /// The other cluster's quotas and online settings, for the promotion.
    #[serde(default)]
    pub(super) settings: OnlineSettings,
}

impl StandbyProgress {
    pub(super) fn from_record(standby: &StandbyRecord) -> Result<StandbyProgress> {
        // Without saved progress, the data may be in the middle of a step, so only a restart makes it consistent.
        if !standby.has_progress() {
            return Ok(StandbyProgress {
                stage: Stage::Erasing,
                key_file: None,
                reached: AppliedState::default(),
                pending: None,
                marker: None,
                has_closed_location: false,
            });
        }

        StandbyProgress::deserialize(&standby.progress)
            .map_err(|error| Error::corrupted("the scheduler's record of the standby", error))
    }

    /// Whether the data is a state of the other cluster, or can be made one without the location.
    pub(super) fn is_complete(&self) -> bool {
        self.pending.is_some() || matches!(self.stage, Stage::AtCheckpoint | Stage::Opening)
    }
}

impl AppliedState {
    /// Returns the state of a backup, which the log continues at `position`.
    pub(super) fn from_backup(manifest: &Manifest, position: LogPosition) -> AppliedState {
        let tenants = &manifest.etcd_tenants;
        let mut state = AppliedState {
            backup: BackupPoint { number: manifest.number, ts: manifest.ts },
            backup_end_ts: manifest.origin().ts,
            position,
            failed_tenants: manifest.unread_tenants.clone(),
            tenants_ahead: TenantRevision::by_name(tenants),
            ..AppliedState::default()
        };
        state.update_metadata(manifest.origin(), &manifest.cluster);
        for tenant in tenants {
            state.record_revision(&tenant.name, tenant.revision);
        }
        state
    }

    /// Advances to the end of the segment `header`.
    pub(super) fn advance(&mut self, position: LogPosition, header: &SegmentHeader) -> Result<()> {
        assert!(position.ts >= self.position.ts, "a step would move the standby back in time");
        self.position = position;
        self.update_metadata(header.origin(), &header.cluster);

        // A tenant of the backup that the log has not listed yet is still ahead of the log.
        self.tenants_ahead.retain(|_, ahead| {
            header.tenants.get(&ahead.id).is_none_or(|tenant| tenant.revision < ahead.revision)
        });
        for tenant in header.tenants.values() {
            self.record_revision(&tenant.name, tenant.revision);
            self.failed_tenants.isolate(&tenant.name, parse_settings(&tenant.settings))?;
        }

        let unread = header.tenants.values().filter(|tenant| {
            tenant.revision == 0 && !self.tenants_ahead.contains_key(&tenant.name)
        });
        self.unread = unread.map(|tenant| tenant.name.clone()).collect();
        Ok(())
    }

    /// Returns the tenants that a promotion must not open.
    pub(super) fn closed_tenants(&self) -> TenantFailures {
        let unread =
            self.unread.iter().map(|name| (name.clone(), "it was not yet copied".to_string()));
        TenantFailures(unread.chain(self.failed_tenants.0.clone()).collect())
    }

    /// Records that a tenant has reached `revision`, if the clock alone would not open it at a higher one.
    pub(super) fn record_revision(&mut self, name: &str, revision: i64) {
        if revision >= first_revision(0, Ts::from(self.position.ts).physical_ms()) {
            let highest = self.high_revisions.entry(name.to_string()).or_default();
            *highest = revision.max(*highest);
        }
    }

    /// Takes the keyspace ids that are about to be written to, and records those that belong to no keyspace.
    pub(super) fn record_written_keyspaces(&mut self, keyspaces: impl Iterator<Item = Keyspace>) {
        let named: BTreeSet<u32> = self.keyspaces.values().copied().collect();
        for id in keyspaces.flatten().map(|id| id.get()) {
            if !named.contains(&id) && self.unnamed_ids.len() < UNNAMED_IDS_MAX {
                self.unnamed_ids.insert(id);
            }
        }
    }

    /// Returns the standby's keyspace id for each id of the other cluster. As in a restore, keys without a keyspace
    /// keep their id if it is still free.
    pub(super) fn keyspace_id_map(&self, local: &ClusterMetadata) -> BTreeMap<u32, u32> {
        let last_taken = local.keyspaces.values().copied().max().unwrap_or(0);
        let unnamed = self.unnamed_ids.range(last_taken + 1..);
        let mut local_ids: BTreeMap<u32, u32> = unnamed.map(|id| (*id, *id)).collect();

        for (name, id) in &self.keyspaces {
            if let Some(local_id) = local.keyspaces.get(name) {
                local_ids.insert(*id, *local_id);
            }
        }
        local_ids
    }

    /// Checks that no limited client of the standby, which `local` describes, gains access to keys by a promotion.
    pub(super) fn check_grants(&self, mut local: ClusterMetadata) -> Result<()> {
        local.keyspaces = plan_keyspace_ids(&local.keyspaces, &self.keyspaces);
        let mut keyspaces = Vec::new();
        for (id, local_id) in self.keyspace_id_map(&local) {
            keyspaces.push((keyspace_from_id(Some(id)), keyspace_from_id(Some(local_id))));
        }
        if local.keyspaces.is_empty() {
            keyspaces.push((None, None));
        }

        let grants = self.settings.grants.iter().collect();
        let rights = SourceRights { grants, keyspace_ids: &self.keyspaces };
        rights.check_copy(&local, &keyspaces, &KeySelection::default())
    }

    /// Returns a note for the operator if the standby lacks keys that had no keyspace.
    pub(super) fn unnamed_ids_warning(&self, local: &ClusterMetadata) -> Option<String> {
        let local_ids = self.keyspace_id_map(local);
        let displaced = self.unnamed_ids.iter().filter(|id| local_ids.get(id) != Some(id));
        let mut missing: Vec<String> = displaced.map(u32::to_string).collect();
        if self.unnamed_ids.len() == UNNAMED_IDS_MAX {
            missing.push(format!("any beyond the first {UNNAMED_IDS_MAX}"));
        }

        if missing.is_empty() {
            return None;
        }
        Some(format!(
            "Clients wrote to keyspace ids that the other cluster had not created. Such keys are missing here for \
             these ids: {}.",
            join_truncated(missing)
        ))
    }

    /// Adopts the origin and the cluster metadata of a backup or a segment.
    pub(super) fn update_metadata(&mut self, origin: Origin, metadata: &ClusterMetadata) {
        self.origin = Some(Origin { name: "the data of this standby".to_string(), ..origin });
        self.clock_lead_ms = metadata.clock_lead_ms;
        self.settings = metadata.online_settings.clone();

        // A keyspace that is no longer listed stays: a scheduler from an old copy forgets some for a while.
        self.keyspaces.retain(|_, id| !metadata.keyspaces.values().any(|listed| listed == id));
        self.keyspaces.extend(metadata.keyspaces.clone());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::manifest::EtcdTenant;

    #[test]
    fn a_high_revision_of_one_tenant_does_not_raise_the_others() {
        let tenant = |name: &str, revision| EtcdTenant {
            name: name.into(),
            revision,
            ..EtcdTenant::default()
        };
        let etcd_tenants = vec![tenant("guest", 1 << 62), tenant("shop", 9)];
        let manifest = Manifest { etcd_tenants, ..Manifest::default() };

        let state = AppliedState::from_backup(&manifest, LogPosition::default());
        assert_eq!(
            (state.revision, json!(state.high_revisions)),
            (0, json!({ "guest": 1_i64 << 62 }))
        );
    }

    #[test]
    fn the_backup_and_the_revisions_of_tenants_are_stored_as_arrays() {
        let tenant =
            EtcdTenant { id: 3, name: "shop".into(), revision: 9, ..EtcdTenant::default() };
        let manifest =
            Manifest { number: 7, ts: 80, etcd_tenants: vec![tenant], ..Manifest::default() };
        let stored = json!(StandbyProgress {
            stage: Stage::Restoring,
            key_file: None,
            reached: AppliedState::from_backup(&manifest, LogPosition::default()),
            pending: None,
            marker: None,
            has_closed_location: false,
        });

        assert_eq!(stored["backup"], json!([7, 80]));
        assert_eq!(stored["tenants_ahead"], json!({ "shop": [3, 9] }));
        assert_eq!(json!(StandbyProgress::deserialize(&stored).unwrap()), stored);
    }
}
