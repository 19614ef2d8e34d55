//! Tracks snapshot activities, limits their concurrency, and removes unneeded files.
//!
//! 1. Before building, sending, receiving or installing a snapshot, the caller registers ([`SnapManager::register`])
//!    and holds the [`ActivityGuard`] until done. If the limit is reached or the region is already in that activity,
//!    the caller gets [`Busy`] and retries later.
//! 2. [`SnapManager::gc`] removes the files of every snapshot that is neither registered nor needed by the caller:
//!    unfinished, unsent, already installed, or left by an earlier process.
//!
//! **Invariant.** Files of a registered snapshot are not collected, and a snapshot that is being collected cannot be
//! registered. Between two activities, such as *receiving* and *applying*, only the caller knows that the files are
//! needed. Checked by `a_snapshot_that_is_worked_on_survives_a_collection_in_every_activity` and
//! `no_activity_begins_on_a_snapshot_that_is_being_removed`.
//!
//! The manager starts nothing, waits for nothing and opens no snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Side, SnapshotId, disk, format};
use crate::Result;
use crate::engine::files;

/// How many tables of a snapshot one collection removes. Freeing many gigabytes takes a file system seconds.
const REMOVED_TABLES_MAX: usize = 16;

/// What a region is doing with a snapshot, as shown in `/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Activity {
    /// Being built from a view.
    Generating,
    /// Being sent to another store.
    Sending,
    /// Being received from another store.
    Receiving,
    /// Being loaded into the data engine.
    Applying,
}

impl Activity {
    /// All activities, in the order in which a snapshot goes through them.
    pub const ALL: [Activity; 4] =
        [Activity::Generating, Activity::Sending, Activity::Receiving, Activity::Applying];

    pub const fn name(self) -> &'static str {
        match self {
            Activity::Generating => "generating",
            Activity::Sending => "sending",
            Activity::Receiving => "receiving",
            Activity::Applying => "applying",
        }
    }

    /// Which side's files the activity uses.
    pub const fn side(self) -> Side {
        match self {
            Activity::Generating | Activity::Sending => Side::Sender,
            Activity::Receiving | Activity::Applying => Side::Receiver,
        }
    }
}

impl std::fmt::Display for Activity {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.name())
    }
}

/// How many snapshots of a store may be in each activity at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActivityLimits {
    /// Each build holds a view, which pins the space of everything deleted since.
    pub generating: usize,
    /// Each outgoing transfer takes bandwidth from raft messages.
    pub sending: usize,
    /// Each incoming transfer uses disk space before the snapshot is known to be accepted.
    pub receiving: usize,
    /// Each installation causes compactions.
    pub applying: usize,
}

impl ActivityLimits {
    pub const fn for_activity(&self, activity: Activity) -> usize {
        match activity {
            Activity::Generating => self.generating,
            Activity::Sending => self.sending,
            Activity::Receiving => self.receiving,
            Activity::Applying => self.applying,
        }
    }
}

/// Why an activity cannot begin now. The caller tries again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Busy {
    /// The activity's concurrency limit is reached.
    #[error("{0} snapshots are already {1}")]
    Limit(usize, Activity),
    /// The region has a conflicting activity, on this snapshot or another.
    #[error("snapshot {0} of the region is {1}")]
    Region(SnapshotId, Activity),
    /// The snapshot's files are being removed.
    #[error("snapshot {0} is being collected")]
    Collecting(SnapshotId),
}

/// Manages a store's snapshot directory and the activities that use it. All threads share one manager.
#[derive(Debug)]
pub struct SnapManager {
    directory: PathBuf,
    limits: ActivityLimits,
    /// No I/O or callback runs under this lock.
    registry: Mutex<Registry>,
}

/// The activities and collections in progress.
#[derive(Debug, Default)]
struct Registry {
    /// The registered activities by ticket. Tickets are increasing numbers, so the oldest activity comes first.
    active: BTreeMap<u64, (SnapshotId, Activity)>,
    last_ticket: u64,
    /// Tickets that do not count against the limits.
    exempt: BTreeSet<u64>,
    /// Snapshots that a collection has removed only in part.
    leftovers: BTreeSet<(SnapshotId, Side)>,
    /// Snapshots that cannot be registered until their files are removed.
    collecting: BTreeSet<(SnapshotId, Side)>,
}

impl SnapManager {
    /// Opens `directory`, creating it if needed. Files left by an earlier process stay until collected.
    pub fn open(directory: &Path, limits: ActivityLimits) -> Result<Arc<SnapManager>> {
        files::create_directory(directory)
            .map_err(|error| crate::Error::directory(directory, error))?;
        let directory = directory.to_path_buf();
        Ok(Arc::new(SnapManager { directory, limits, registry: Mutex::default() }))
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Registers an activity until the returned guard is dropped. A region runs each activity at most once at a time,
    /// except sending, which may have several receivers. A snapshot cannot be received while it is being installed.
    pub fn register(
        self: &Arc<SnapManager>,
        id: SnapshotId,
        activity: Activity,
    ) -> Result<ActivityGuard, Busy> {
        let mut registry = self.registry.lock();
        if registry.collecting.contains(&(id, activity.side())) {
            return Err(Busy::Collecting(id));
        }
        registry.check_conflicts(id, activity)?;

        let count = registry.count_against_limit(activity);
        if count >= self.limits.for_activity(activity) {
            return Err(Busy::Limit(count, activity));
        }

        registry.last_ticket += 1;
        let ticket = registry.last_ticket;
        registry.active.insert(ticket, (id, activity));
        Ok(ActivityGuard { manager: self.clone(), ticket })
    }

    /// Returns how many snapshots are in `activity`, including those that are exempt from its limit.
    pub fn count(&self, activity: Activity) -> usize {
        self.registry.lock().active.values().filter(|(_, active)| *active == activity).count()
    }

    /// Returns the registered activities, sorted by region.
    pub fn list(&self) -> Vec<(SnapshotId, Activity)> {
        let mut list: Vec<_> = self.registry.lock().active.values().copied().collect();
        list.sort();
        list
    }

    /// Returns all snapshots that have files on disk, finished or not.
    pub fn stored(&self) -> Result<BTreeSet<(SnapshotId, Side)>> {
        Ok(format::list_files(&self.directory)?.into_values().collect())
    }

    /// Whether a snapshot is complete and safe from collection. The caller must first ensure that the `needed` callback
    /// of [`SnapManager::gc`] returns true for it.
    pub fn contains(&self, id: SnapshotId, side: Side) -> bool {
        // Order matters: a collection that already called `needed` removes the list before it unmarks.
        !self.registry.lock().collecting.contains(&(id, side))
            && format::meta_path(&self.directory, side, id).exists()
    }

    /// The total size of all snapshot files, finished or not.
    pub fn total_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for name in format::list_files(&self.directory)?.into_keys() {
            let path = self.directory.join(name);
            match std::fs::metadata(&path) {
                Ok(metadata) => total += metadata.len(),
                // Renamed or removed since it was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(disk::io_error(&path, error)),
            }
        }
        Ok(total)
    }

    /// Removes and returns the snapshots that are neither registered nor `needed`. Other files are left alone. `needed`
    /// may be called twice for a snapshot, and may take the caller's locks.
    pub fn gc(
        &self,
        needed: &dyn Fn(&SnapshotId, Side) -> bool,
    ) -> Result<Vec<(SnapshotId, Side)>> {
        let mut candidates = self.stored()?;
        candidates.retain(|(id, side)| !needed(id, *side));
        let marked = self.mark_for_gc(candidates);

        let mut removed = Vec::new();
        for (id, side) in &marked.snapshots {
            // Check again: a snapshot may have become needed before marking blocked new registrations.
            if needed(id, *side) {
                continue;
            }

            if !format::remove_up_to(&self.directory, *side, *id, REMOVED_TABLES_MAX)? {
                self.registry.lock().leftovers.insert((*id, *side));
            }
            removed.push((*id, *side));
        }

        if !removed.is_empty() {
            disk::sync_directory(&self.directory)?;
        }
        Ok(removed)
    }

    /// Removes more tables of the large snapshots that [`SnapManager::gc`] has begun to remove.
    pub(crate) fn gc_leftovers(&self) -> Result<()> {
        let leftovers = std::mem::take(&mut self.registry.lock().leftovers);
        if leftovers.is_empty() {
            return Ok(());
        }

        // A leftover that has a file list again has been rebuilt or received since, and must be kept.
        let needed = |id: &SnapshotId, side| {
            !leftovers.contains(&(*id, side))
                || format::meta_path(&self.directory, side, *id).exists()
        };
        self.gc(&needed)?;
        Ok(())
    }

    /// Marks the unregistered candidates, which blocks their registration.
    fn mark_for_gc(&self, mut candidates: BTreeSet<(SnapshotId, Side)>) -> GcGuard<'_> {
        let mut registry = self.registry.lock();
        for (id, activity) in registry.active.values() {
            candidates.remove(&(*id, activity.side()));
        }

        // Skip those that another thread is collecting.
        candidates.retain(|candidate| !registry.collecting.contains(candidate));
        registry.collecting.extend(&candidates);
        GcGuard { manager: self, snapshots: candidates }
    }
}

impl Registry {
    /// Fails if an activity in progress conflicts with starting `activity` on snapshot `id`.
    fn check_conflicts(&self, id: SnapshotId, activity: Activity) -> Result<(), Busy> {
        for &(other_id, other_activity) in self.active.values() {
            let is_duplicate = other_id.region_id == id.region_id
                && other_activity == activity
                && activity != Activity::Sending;
            let disturbs_installation = other_id == id
                && other_activity == Activity::Applying
                && activity == Activity::Receiving;
            if is_duplicate || disturbs_installation {
                return Err(Busy::Region(other_id, other_activity));
            }
        }
        Ok(())
    }

    /// Returns how many snapshots are in `activity` and not exempt from its limit.
    fn count_against_limit(&self, activity: Activity) -> usize {
        self.active
            .iter()
            .filter(|(ticket, (_, active))| *active == activity && !self.exempt.contains(*ticket))
            .count()
    }
}

/// Marks snapshots as being collected. They cannot be registered until the guard is dropped.
struct GcGuard<'a> {
    manager: &'a SnapManager,
    snapshots: BTreeSet<(SnapshotId, Side)>,
}

impl Drop for GcGuard<'_> {
    fn drop(&mut self) {
        let mut registry = self.manager.registry.lock();
        registry.collecting.retain(|marked| !self.snapshots.contains(marked));
    }
}

/// A guard for an activity in progress. Dropping it ends the activity.
#[derive(Debug)]
pub struct ActivityGuard {
    manager: Arc<SnapManager>,
    ticket: u64,
}

impl ActivityGuard {
    /// Stops counting this activity against its limit, so that a long activity does not block others.
    pub fn exempt_from_limit(&self) {
        self.manager.registry.lock().exempt.insert(self.ticket);
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        let mut registry = self.manager.registry.lock();
        registry.active.remove(&self.ticket);
        registry.exempt.remove(&self.ticket);
    }
}
