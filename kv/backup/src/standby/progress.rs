//! How far a standby has come. It is kept in the scheduler, with all that a promotion needs if the location is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skerry_scheduler::state::backup::{LogStatus, OnlineSettings, StandbyRecord};

use super::journal::Journal;
use crate::error::{Error, Result};
use crate::history::Origin;
use crate::log::{LogPosition, SegmentHeader};
use crate::manifest::{ClusterMetadata, Manifest};
use crate::range::Keyspace;
use crate::text::join_truncated;

/// Keeps a client that makes up keyspace ids from inflating the scheduler's record.
const UNNAMED_IDS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// The stores refuse other clients, which may have written until a moment ago.
    Claimed,
    /// The first backup is being written.
    Restoring,
    /// The data is a state of the other cluster.
    AtCheckpoint,
    /// A step is being applied. Version 0.1.0 keeps no journal of it, so the step is then read again.
    Replaying,
    /// Likewise for a restart. A standby that has lost data of its own restarts too.
    Erasing,
    /// A promotion has passed the point of no return.
    Opening,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StandbyProgress {
    pub(super) stage: Stage,
    pub(super) key_file: Option<PathBuf>,
    #[serde(flatten)]
    pub(super) reached: AppliedState,
    /// The step that is being applied.
    pub(super) pending: Option<PendingStep>,
    /// Missing until a step is finished, and after a loss of data.
    pub(super) marker: Option<Marker>,
    /// Whether a promotion has closed the location.
    #[serde(default)]
    pub(super) has_closed_location: bool,
}

/// What the standby's own cluster must still have, or it has lost a part of what was applied.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Marker {
    /// Of a key beside the journals.
    pub(super) id: u64,
    /// A standby serves no client, so only a recovery records a later one.
    pub(super) last_range_deletion_ts: u64,
}

/// A step whose changes are all in a journal, and the state after it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PendingStep {
    pub(super) journal: Journal,
    pub(super) reached: AppliedState,
    pub(super) log: LogStatus,
}

/// A state of the other cluster.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct AppliedState {
    /// The number and the timestamp of the backup that the standby began with.
    pub(super) backup: (u64, u64),
    /// When that backup had read its last tenant.
    #[serde(default)]
    pub(super) backup_end_ts: u64,
    pub(super) position: LogPosition,
    /// Of the last backup or segment. Version 0.1.0 records none.
    pub(super) origin: Option<Origin>,
    pub(super) clock_lead_ms: u64,
    /// The highest revision of any tenant.
    pub(super) revision: i64,
    /// The tenants of which the log has only the names. They must not be opened empty.
    pub(super) unread: Vec<String>,
    /// The ids and revisions of the tenants that are newer in the backup than in the log so far, by name.
    #[serde(default)]
    pub(super) tenants_ahead: BTreeMap<String, (u32, i64)>,
    /// The ids of the keyspaces in the other cluster, by name.
    #[serde(default)]
    pub(super) keyspaces: BTreeMap<String, u32>,
    /// The ids that got keys while they had no keyspace. Stores accept any id that a client makes up.
    #[serde(default)]
    pub(super) unnamed_ids: BTreeSet<u32>,
    #[serde(default)]
    pub(super) settings: OnlineSettings,
}

impl StandbyProgress {
    pub(super) fn from_record(standby: &StandbyRecord) -> Result<StandbyProgress> {
        // Without a record the data may be in the middle of a step, so only a restart makes it whole.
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

        StandbyProgress::deserialize(&standby.progress).map_err(|error| Error::Corrupted {
            file: "the scheduler's record of the standby".to_string(),
            reason: error.to_string(),
        })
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
        let mut reached = AppliedState {
            backup: (manifest.number, manifest.ts),
            backup_end_ts: manifest.origin().ts,
            position,
            revision: tenants.iter().map(|tenant| tenant.revision).fold(1, i64::max),
            tenants_ahead: tenants
                .iter()
                .map(|tenant| (tenant.name.clone(), (tenant.id, tenant.revision)))
                .collect(),
            ..AppliedState::default()
        };
        reached.update_metadata(manifest.origin(), &manifest.cluster);
        reached
    }

    /// Advances to the end of the segment `head`.
    pub(super) fn advance(&mut self, position: LogPosition, head: &SegmentHeader) {
        assert!(position.ts >= self.position.ts, "a step goes back in time");
        self.position = position;
        self.update_metadata(head.origin(), &head.cluster);

        // The log may not have heard yet of a tenant that the backup has.
        self.tenants_ahead.retain(|_, (id, revision)| {
            head.tenants.get(id).is_none_or(|tenant| tenant.revision < *revision)
        });
        self.revision =
            head.tenants.values().map(|tenant| tenant.revision).fold(self.revision, i64::max);
        let unread = head.tenants.values().filter(|tenant| {
            tenant.revision == 0 && !self.tenants_ahead.contains_key(&tenant.name)
        });
        self.unread = unread.map(|tenant| tenant.name.clone()).collect();
    }

    /// Notes the keyspaces to which keys are about to be written.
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
    pub(super) fn keyspace_id_map(&self, own: &ClusterMetadata) -> BTreeMap<u32, u32> {
        let last_taken = own.keyspaces.values().copied().max().unwrap_or(0);
        let unnamed = self.unnamed_ids.range(last_taken + 1..);
        let mut own_ids: BTreeMap<u32, u32> = unnamed.map(|id| (*id, *id)).collect();

        for (name, id) in &self.keyspaces {
            own_ids.extend(own.keyspaces.get(name).map(|own_id| (*id, *own_id)));
        }
        own_ids
    }

    /// Returns a note for the operator if the standby lacks keys that had no keyspace.
    pub(super) fn unnamed_ids_warning(&self, own: &ClusterMetadata) -> Option<String> {
        let own_ids = self.keyspace_id_map(own);
        let displaced = self.unnamed_ids.iter().filter(|id| own_ids.get(id) != Some(id));
        let mut missing: Vec<String> = displaced.map(u32::to_string).collect();
        if self.unnamed_ids.len() == UNNAMED_IDS_MAX {
            missing.push(format!("any beyond the first {UNNAMED_IDS_MAX}"));
        }

        (!missing.is_empty()).then(|| {
            format!(
                "Clients wrote to keyspace ids that the other cluster had not created. Such keys are missing here \
                 for these ids: {}.",
                join_truncated(missing)
            )
        })
    }

    fn update_metadata(&mut self, origin: Origin, about: &ClusterMetadata) {
        self.origin = Some(Origin { name: "the data of this standby".to_string(), ..origin });
        self.clock_lead_ms = about.clock_lead_ms;
        self.settings = about.online_settings.clone();

        // A keyspace that is no longer listed stays: a scheduler from an old copy forgets some for a while.
        self.keyspaces.retain(|_, id| !about.keyspaces.values().any(|listed| listed == id));
        self.keyspaces.extend(about.keyspaces.clone());
    }
}
