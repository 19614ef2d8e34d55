//! Removes snapshot files that are no longer needed.
//!
//! * Files in use are kept; the snapshot manager tracks them.
//! * Received files are kept while their snapshot is accepted but not installed, and for a while after they arrive,
//!   since their raft message may still be queued.
//! * Built files are kept for a while after they were last requested, if the region is still here: raft offers them to
//!   a follower, and again if the transfer fails.
//! * Either retention period ends early if the region has a newer snapshot of the same kind.
//!
//! Received files are removed as soon as they are installed, and built ones as soon as no follower waits for them. All
//! others are checked periodically, and none survive a restart ([`crate::store::recover`]).
//!
//! Removing files too early only costs a transfer: the sender reports that they are missing, and the receiver checks
//! for them before it accepts the snapshot ([`crate::snapshot::SnapManager::contains`]).

use std::collections::BTreeMap;

use skerry_proto::types::RegionId;
use slog::{info, warn};

use crate::shared::store_context::StoreContext;
use crate::snapshot::{Side, SnapshotId};

/// Tracks the age of snapshot files, and periodically removes unneeded ones.
#[derive(Debug, Default)]
pub(super) struct SnapshotSweeper {
    /// The current time, in store ticks.
    ticks: u64,
    /// The tick of the last sweep.
    swept_at: u64,
    /// The tick when each snapshot's files were first seen or last requested.
    last_used_at: BTreeMap<(SnapshotId, Side), u64>,
}

impl SnapshotSweeper {
    /// Restarts the retention period of a snapshot that was just requested.
    pub(super) fn record_request(&mut self, id: SnapshotId) {
        self.last_used_at.insert((id, Side::Sender), self.ticks);
    }

    /// Counts a background tick and sweeps if due. Files that cannot be removed only cost space until the next sweep.
    pub(super) fn tick(&mut self, context: &StoreContext) {
        self.ticks += super::TICK_INTERVAL;

        // An error can be ignored here, because the next sweep tries the same files and logs it.
        let _ = context.snapshots.gc_leftovers();

        if self.ticks - self.swept_at < context.config.snapshot_collect_ticks {
            return;
        }
        self.swept_at = self.ticks;

        match self.sweep(context) {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => info!(context.logger, "removed unneeded snapshots";
                "snapshots" => ?removed),
            Err(error) => warn!(context.logger, "could not remove unneeded snapshots";
                "error" => %error),
        }
    }

    /// Starts the retention period of new files, then removes and returns the snapshots that are no longer needed.
    fn sweep(&mut self, context: &StoreContext) -> crate::Result<Vec<(SnapshotId, Side)>> {
        let stored = context.snapshots.stored()?;
        self.last_used_at.retain(|snapshot, _| stored.contains(snapshot));
        for snapshot in stored {
            self.last_used_at.entry(snapshot).or_insert(self.ticks);
        }

        context.snapshots.gc(&|id, side| self.is_needed(context, id, side))
    }

    /// Whether a snapshot's files must be kept although no activity is using them.
    fn is_needed(&self, context: &StoreContext, id: &SnapshotId, side: Side) -> bool {
        // Files that appeared after the listing are new.
        let last_used_at = self.last_used_at.get(&(*id, side)).copied().unwrap_or(self.ticks);
        let is_recent = self.ticks - last_used_at < context.config.snapshot_keep_ticks;
        let is_retained = is_recent && !self.is_superseded(id, side);

        let region_id = RegionId::new(id.region_id);
        let meta = context.meta.lock();
        match side {
            Side::Sender => is_retained && meta.peer(region_id).is_some(),
            Side::Receiver => is_retained || meta.has_accepted_snapshot(region_id),
        }
    }

    /// Whether the region has a newer snapshot on the same side.
    fn is_superseded(&self, id: &SnapshotId, side: Side) -> bool {
        self.last_used_at.keys().any(|(other, other_side)| {
            other.region_id == id.region_id && other > id && *other_side == side
        })
    }
}

/// Removes the files of one snapshot now, unless they are in use.
pub(super) fn discard_snapshot(context: &StoreContext, id: SnapshotId, side: Side) {
    remove(context, |other, other_side| (*other, other_side) == (id, side));
}

/// Removes the region's locally built snapshots up to log index `index`, unless they are in use.
pub(super) fn remove_built(context: &StoreContext, region_id: RegionId, index: u64) {
    remove(context, |id, side| {
        side == Side::Sender && id.region_id == region_id.get() && id.index <= index
    });
}

/// Removes the unused snapshots that match `is_unneeded`. A failure is only logged, because a later sweep retries.
fn remove(context: &StoreContext, is_unneeded: impl Fn(&SnapshotId, Side) -> bool) {
    if let Err(error) = context.snapshots.gc(&|id, side| !is_unneeded(id, side)) {
        warn!(context.logger, "could not remove an unneeded snapshot"; "error" => %error);
    }
}
