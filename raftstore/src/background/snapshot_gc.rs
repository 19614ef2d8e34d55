//! Removes snapshot files that are no longer needed.
//!
//! * Files in use are kept; the snapshot manager tracks them.
//! * Received files are kept while their snapshot is accepted but not installed, and for a while after they arrive,
//!   since their raft message may still be queued.
//! * Built files are kept for a while after they were last requested, if the region is still here: raft offers them to
//!   a follower, and again if the transfer fails.
//! * Neither kind is kept for a while if the region has a newer snapshot of that kind.
//!
//! Received files are removed as soon as they are installed, and built ones as soon as no follower waits for them. All
//! others are checked periodically, and none survive a restart ([`crate::store::recover`]).
//!
//! Removing files too early only costs a transfer: the sender reports that they are missing, and the receiver checks
//! for them before it accepts ([`snapshot::SnapManager::contains`](crate::snapshot::SnapManager::has)).

use std::collections::BTreeMap;

use skerry_proto::types::RegionId;
use slog::{info, warn};

use crate::shared::store_context::StoreContext;
use crate::snapshot::{Side, SnapshotId};

/// Tracks the age of snapshot files, and periodically removes unneeded ones.
#[derive(Debug, Default)]
pub(super) struct SnapshotSweeper {
    /// Ticks of the store so far.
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

    /// Advances by `ticks` and sweeps if due. Files that cannot be removed only cost space, and are retried next time.
    pub(super) fn tick(&mut self, environment: &StoreContext, ticks: u64) {
        self.ticks += ticks;
        // The next sweep reports an error.
        let _ = environment.snapshots.gc_leftovers();
        if self.ticks - self.swept_at < environment.config.snapshot_collect_ticks {
            return;
        }
        self.swept_at = self.ticks;
        match self.sweep(environment) {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => info!(environment.logger, "removed unneeded snapshots";
                "snapshots" => ?removed),
            Err(error) => warn!(environment.logger, "could not remove unneeded snapshots";
                "error" => %error),
        }
    }

    fn sweep(&mut self, environment: &StoreContext) -> crate::Result<Vec<(SnapshotId, Side)>> {
        let stored = environment.snapshots.stored()?;
        self.last_used_at.retain(|snapshot, _| stored.contains(snapshot));
        for snapshot in stored {
            self.last_used_at.entry(snapshot).or_insert(self.ticks);
        }
        environment.snapshots.gc(&|id, side| self.is_needed(environment, id, side))
    }

    fn is_needed(&self, environment: &StoreContext, id: &SnapshotId, side: Side) -> bool {
        // Files that appeared after the listing are new.
        let since = self.last_used_at.get(&(*id, side)).copied().unwrap_or(self.ticks);
        let mut later =
            self.last_used_at.keys().filter(|(it, _)| it.region_id == id.region_id && it > id);
        let is_new = self.ticks - since < environment.config.snapshot_keep_ticks
            && later.all(|(_, other)| *other != side);
        let region_id = RegionId::new(id.region_id);
        let meta = environment.meta.lock();
        match side {
            Side::Sender => is_new && meta.peer(region_id).is_some(),
            Side::Receiver => is_new || meta.has_accepted_snapshot(region_id),
        }
    }
}

/// Removes the files of one snapshot now, unless they are in use.
pub(super) fn discard_snapshot(environment: &StoreContext, id: SnapshotId, side: Side) {
    remove(environment, |other, other_side| (*other, other_side) == (id, side));
}

/// Removes the snapshots that were built of a region up to `index`, unless they are in use.
pub(super) fn remove_built(environment: &StoreContext, region_id: RegionId, index: u64) {
    remove(environment, |id, side| {
        side == Side::Sender && id.region_id == region_id.get() && id.index <= index
    });
}

fn remove(environment: &StoreContext, is_unneeded: impl Fn(&SnapshotId, Side) -> bool) {
    if let Err(error) = environment.snapshots.gc(&|id, side| !is_unneeded(id, side)) {
        warn!(environment.logger, "could not remove an unneeded snapshot"; "error" => %error);
    }
}
