//! Monitors the disk of a store or scheduler so that it never fills up completely. A process that cannot write must
//! exit, and could not restart.
//!
//! | free space | action |
//! | --- | --- |
//! | below 1.5 times `storage.disk-free-min` | *short*: log a warning |
//! | below `storage.disk-free-min` | *full*: give up leaders, store no new data ([`DiskSpace`]), reclaim deleted data |
//! | below half the reserve | release the reserve |
//! | almost none | *exhausted*: store no client writes until space is freed |
//!
//! 1. The disk is checked ten times a second if it could fill up soon, otherwise once a second.
//! 2. The reserve ([`ReserveFile`]) is created, or recreated, when there is plenty of space.
//! 3. A released reserve still counts as used: its space is for deletes and compactions, not for new data.
//! 4. In every state, ranges with much deleted or expired data are compacted ([`RocksEngine::compact_garbage`]).
//! 5. A scheduler writes very little, but other processes can fill its disk. It keeps a reserve and logs warnings.
//!
//! **Invariant.** A state is left only when free space exceeds its threshold by an eighth, so states do not flap.
//! Checked by `a_disk_that_fills_up_and_is_emptied_goes_through_all_states`.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::metapb::DiskUsage;
use skerry_raftstore::engine::disk::{DiskStats, ReserveFile};
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::shared::disk_space::{AppendLimits, SnapshotSpace};
use skerry_storage::storage::DiskSpace;
use slog::{Logger, error, info, warn};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::{Config, StorageConfig};

/// The check interval for a disk that could fill up soon.
const FAST_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The check interval for a disk with plenty of space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Checks to skip after a reclaim step that found nothing.
const IDLE_CHECKS: u32 = 5;
/// Reclaim steps per log purge while the disk is full: about a second.
const STEPS_PER_PURGE: u32 = 10;
/// After an idle period, garbage compaction may use its share of this much time in one burst.
const COMPACTION_BURST: Duration = Duration::from_secs(120);
/// Garbage compaction earns an extra second for freeing this many bytes, up to half of a thread's time.
const FREED_BYTES_PER_EXTRA_SECOND: f64 = (40 << 20) as f64;
/// The largest reserve that a scheduler needs.
const SCHEDULER_RESERVE_BYTES_MAX: u64 = 64 << 20;

/// Disk space limits, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DiskLimits {
    /// Space that writes adding data must leave free; 0 disables the limit.
    free_min: u64,
    /// The size of the reserve; 0 for none.
    reserve: u64,
}

impl DiskLimits {
    pub(super) fn for_store(config: &StorageConfig) -> DiskLimits {
        DiskLimits {
            free_min: config.disk_free_min.bytes(),
            reserve: config.disk_reserve_size.bytes(),
        }
    }

    pub(super) fn for_scheduler(config: &StorageConfig) -> DiskLimits {
        let limits = DiskLimits::for_store(config);
        DiskLimits { reserve: limits.reserve.min(SCHEDULER_RESERVE_BYTES_MAX), ..limits }
    }

    /// Caps the limits, so that they leave most of a small disk of size `capacity` for data.
    fn cap_to_disk(self, capacity: u64) -> DiskLimits {
        DiskLimits {
            free_min: self.free_min.min(capacity / 5),
            reserve: self.reserve.min(capacity / 10),
        }
    }

    /// The threshold of [`DiskUsage::Short`].
    fn short_threshold(self) -> u64 {
        self.free_min + self.free_min / 2
    }

    /// The threshold of [`DiskUsage::Exhausted`]: the store itself needs the remaining space. The second term
    /// covers a store without a reserve.
    fn exhausted_threshold(self) -> u64 {
        (self.reserve / 4).max(self.free_min / 16)
    }

    /// Returns how many of the `free` bytes replicas may take to catch up. They stop well before the disk is exhausted,
    /// which would also stop the deletes that free space.
    fn catch_up_bytes_max(self, free: u64) -> u64 {
        if self.free_min == 0 {
            u64::MAX
        } else {
            free.saturating_sub(2 * self.exhausted_threshold())
        }
    }

    /// Returns the space for received snapshots. The reserve is released before the `free` bytes run out, so it counts
    /// towards the space that they must leave.
    fn snapshot_space(self, free: u64, reserve_size: u64) -> SnapshotSpace {
        if self.free_min == 0 {
            return SnapshotSpace::UNLIMITED;
        }

        let total = free + reserve_size;
        let free_bytes = self.catch_up_bytes_max(total).min(free.saturating_sub(self.free_min / 8));
        let compaction_bytes = (total - free_bytes).saturating_sub(self.exhausted_threshold());
        SnapshotSpace { free_bytes, compaction_bytes }
    }

    /// Returns the `free` bytes without those that came from releasing the reserve, which now has `reserve_size`.
    fn spare_bytes(self, free: u64, reserve_size: u64) -> u64 {
        let released = self.reserve.saturating_sub(reserve_size);
        free.saturating_sub(released)
    }

    /// Returns how many of the `free` bytes of a full disk raft entries may take. Replicas with a backlog get no
    /// part of a released reserve.
    fn append_limits(self, free: u64, reserve_size: u64) -> AppendLimits {
        let threshold = self.exhausted_threshold();
        // Replicas that have caught up may go below the threshold, so that their deletes continue.
        let caught_up_free_min = threshold / 2;
        AppendLimits {
            general: self.catch_up_bytes_max(self.spare_bytes(free, reserve_size)),
            caught_up: free.saturating_sub(caught_up_free_min).min(threshold),
        }
    }

    /// Returns the new state, given the `free` bytes, the current size of the reserve and the previous state.
    fn classify(self, free: u64, reserve_size: u64, previous: DiskUsage) -> DiskUsage {
        if self.free_min == 0 {
            return DiskUsage::Enough;
        }

        let spare = self.spare_bytes(free, reserve_size);
        let states = [
            (DiskUsage::Exhausted, free, self.exhausted_threshold()),
            (DiskUsage::Full, spare, self.free_min),
            (DiskUsage::Short, spare, self.short_threshold()),
        ];
        for (state, available, threshold) in states {
            // Leaving a state takes more space than entering it, so that states do not flap.
            let margin = if previous >= state { threshold / 8 } else { 0 };
            if available < threshold + margin {
                return state;
            }
        }
        DiskUsage::Enough
    }
}

/// Reclaims space from the engines of a store.
pub(super) struct SpaceReclaimer {
    pub(super) engine: Arc<RocksEngine>,
    pub(super) log: Arc<dyn LogEngine>,
    pub(super) space: Arc<DiskSpace>,
    pub(super) logger: Logger,
}

impl SpaceReclaimer {
    /// Compacts garbage until `stop`. A running step holds the engine, so it is finished first.
    async fn compact(&self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let mut throttle = CompactionThrottle { debt: Duration::ZERO, delay: CHECK_INTERVAL };
        while tokio::time::timeout(throttle.delay, &mut stop).await.is_err() {
            let engine = Arc::clone(&self.engine);
            let started_at = SystemClock.monotonic();
            let is_full = self.space.local_usage() >= DiskUsage::Full;
            let step = move || {
                // Run both before checking for errors, so that a persistent failure of one does not block the other.
                let tables = engine.compact_garbage();
                let blobs = engine.gc_blobs(is_full);
                tables.and_then(|tables| Ok(tables + blobs?))
            };
            let Ok(result) = spawn_blocking(step).await else { return };
            let freed = result.unwrap_or_else(|error| {
                warn!(self.logger, "garbage compaction failed"; "reason" => %error);
                0
            });

            let duration = SystemClock.monotonic().saturating_sub(started_at);
            throttle.after_step(duration, freed, is_full);
        }
    }

    /// Runs one blocking reclaim step. Returns whether there may be more to reclaim. Only some steps purge the log:
    /// after too many fruitless purges, the log engine rewrites the entries that pin its files.
    fn reclaim(&self, step: u32) -> bool {
        let purge_result =
            if step.is_multiple_of(STEPS_PER_PURGE) { self.log.purge() } else { Ok(Vec::new()) };
        // Only warn: a broken engine also fails its writes, which terminates the process.
        match purge_result.and_then(|_| self.engine.reclaim()) {
            Ok(has_more) => has_more,
            Err(error) => {
                warn!(self.logger, "no disk space could be freed"; "reason" => %error);
                false
            }
        }
    }
}

/// Limits garbage compaction to its share of a thread's time.
struct CompactionThrottle {
    /// The idle time that is still owed for past steps.
    debt: Duration,
    /// The time between the last step and the next.
    delay: Duration,
}

impl CompactionThrottle {
    /// Computes the delay before the next step, after one that took `duration` and freed `freed` bytes.
    fn after_step(&mut self, duration: Duration, freed: u64, is_full: bool) {
        let credit = Duration::from_secs_f64(freed as f64 / FREED_BYTES_PER_EXTRA_SECOND);
        // Finding and compacting garbage may use a twentieth of one thread's time.
        self.debt = (self.debt + duration * 20).saturating_sub(self.delay + credit * 20);
        if is_full {
            // Clients wait for the space, and the first steps may free none.
            self.debt = Duration::ZERO;
        }
        self.delay = self.debt.saturating_sub(COMPACTION_BURST).max(duration).max(CHECK_INTERVAL);
    }
}

/// Schedules reclaim steps while the disk is full.
#[derive(Default)]
struct ReclaimSchedule {
    /// Steps taken so far.
    steps: u32,
    /// Disk checks left until the next step.
    checks_to_skip: u32,
}

impl ReclaimSchedule {
    /// Records a finished step. If it found nothing, pauses: clients must first delete more.
    fn on_step_finished(&mut self, has_more: bool) {
        self.checks_to_skip = if has_more { 0 } else { IDLE_CHECKS + 1 };
    }

    /// Called after each disk check. Returns the number of the step to run now, if any.
    fn next_step(&mut self, may_reclaim: bool) -> Option<u32> {
        self.checks_to_skip = self.checks_to_skip.saturating_sub(1);
        if !may_reclaim || self.checks_to_skip > 0 {
            return None;
        }

        let step = self.steps;
        self.steps = step.wrapping_add(1);
        Some(step)
    }
}

/// Tracks the state of a disk and manages its reserve.
pub(super) struct DiskMonitor {
    directory: PathBuf,
    reserve: ReserveFile,
    state: DiskUsage,
    /// The space for received snapshots, as of the last check.
    snapshot_space: SnapshotSpace,
    /// The size of the largest snapshot that may be built.
    build_bytes_max: u64,
    /// The space that raft entries may take on a full disk. `None` before the first successful check.
    append_limits: Option<AppendLimits>,
    logger: Logger,
}

impl DiskMonitor {
    /// Creates a monitor for the disk that holds `directory`.
    pub(super) fn new(directory: &Path, logger: Logger) -> DiskMonitor {
        DiskMonitor {
            directory: directory.to_path_buf(),
            reserve: ReserveFile::new(directory),
            state: DiskUsage::Enough,
            snapshot_space: SnapshotSpace::UNLIMITED,
            build_bytes_max: u64::MAX,
            append_limits: None,
            logger,
        }
    }

    /// Monitors a store's disk until `stop`, publishing the state to the reclaimer's [`DiskSpace`].
    pub(super) async fn run_store(
        self,
        config: watch::Receiver<Config>,
        reclaimer: SpaceReclaimer,
        stop: impl Future<Output = ()>,
    ) {
        let reclaimer = Arc::new(reclaimer);
        let stop = stop.shared();
        tokio::join!(reclaimer.compact(stop.clone()), self.monitor(config, &reclaimer, stop));
    }

    /// Checks the disk periodically until `stop`, and reclaims space while it is full.
    async fn monitor(
        mut self,
        config: watch::Receiver<Config>,
        reclaimer: &Arc<SpaceReclaimer>,
        stop: impl Future<Output = ()>,
    ) {
        let mut stop = pin!(stop);
        let mut step: Option<JoinHandle<bool>> = None;
        let mut schedule = ReclaimSchedule::default();
        loop {
            // The limits can be changed online.
            let limits = DiskLimits::for_store(&config.borrow().storage);
            let interval = self.check(limits).await;
            reclaimer.space.set_append_limits(self.append_limits);
            reclaimer.space.set_local_usage(self.state);
            reclaimer.space.set_snapshot_space(self.snapshot_space);
            reclaimer.space.set_build_bytes_max(self.build_bytes_max);

            // Reclaim steps run on another thread, one at a time, so that a slow step does not delay the checks.
            if let Some(finished_step) = step.take_if(|step| step.is_finished()) {
                schedule.on_step_finished(finished_step.await.unwrap_or(false));
            }
            let may_reclaim = self.state >= DiskUsage::Full && step.is_none();
            if let Some(number) = schedule.next_step(may_reclaim) {
                let reclaimer = Arc::clone(reclaimer);
                step = Some(spawn_blocking(move || reclaimer.reclaim(number)));
            }

            tokio::select! {
                () = &mut stop => break,
                () = tokio::time::sleep(interval) => {}
            }
        }

        // A running step holds the engines, and must finish before they close.
        if let Some(step) = step {
            let _ = step.await;
        }
    }

    /// Monitors a scheduler's disk forever.
    pub(super) async fn run_scheduler(mut self, limits: DiskLimits) {
        loop {
            let interval = self.check(limits).await;
            tokio::time::sleep(interval).await;
        }
    }

    /// Checks the disk once, and creates or releases the reserve. Returns the time until the next check.
    async fn check(&mut self, limits: DiskLimits) -> Duration {
        // If the disk cannot be queried, the failure will surface elsewhere.
        let Ok(DiskStats { capacity, free }) = DiskStats::for_path(&self.directory) else {
            return CHECK_INTERVAL;
        };

        let limits = limits.cap_to_disk(capacity);
        let reserve_size = self.reserve.size();
        self.set_state(limits.classify(free, reserve_size, self.state), free);
        self.snapshot_space = limits.snapshot_space(free, reserve_size);
        let append_limits = limits.append_limits(free, reserve_size);
        self.append_limits = Some(append_limits);
        // Replicas must be able to leave a nearly exhausted disk, so a build may borrow the space for deletes.
        self.build_bytes_max =
            limits.catch_up_bytes_max(free).saturating_add(append_limits.caught_up);

        // The reserve is released before the disk has run out, and is otherwise kept at its configured size.
        let target_size = if free < reserve_size / 2 { 0 } else { limits.reserve };
        // Creating the reserve must not make the disk look nearly full to the scheduler.
        let has_space = free >= 2 * limits.free_min.max(limits.reserve) + limits.reserve;
        if reserve_size != target_size && (target_size == 0 || has_space) {
            self.resize_reserve(target_size).await;
        }

        let may_fill_soon = free < 4 * limits.free_min.max(limits.reserve);
        if may_fill_soon { FAST_CHECK_INTERVAL } else { CHECK_INTERVAL }
    }

    /// Creates a reserve of `bytes`, or releases it if `bytes` is 0.
    async fn resize_reserve(&self, bytes: u64) {
        let reserve = self.reserve.clone();
        let change = move || if bytes == 0 { reserve.release() } else { reserve.create(bytes) };
        let mebibytes = bytes >> 20;
        match spawn_blocking(change).await {
            Ok(Ok(())) if bytes == 0 => {
                warn!(self.logger, "released the reserved disk space");
            }
            Ok(Ok(())) => info!(self.logger, "reserved {} MiB of disk space", mebibytes),
            Ok(Err(error)) => {
                warn!(self.logger, "cannot change the reserved disk space"; "reason" => %error);
            }
            // The runtime is shutting down.
            Err(_) => {}
        }
    }

    /// Records the state of the disk, and logs it if it has changed.
    fn set_state(&mut self, state: DiskUsage, free: u64) {
        if self.state == state {
            return;
        }
        self.state = state;

        let logger = &self.logger;
        let free_mib = free >> 20;
        match state {
            DiskUsage::Enough => info!(logger, "the disk has space again"; "free_MiB" => free_mib),
            DiskUsage::Short => warn!(logger, "disk space is short"; "free_MiB" => free_mib),
            DiskUsage::Full => {
                warn!(logger, "the disk is nearly full: a store gives up its leaders and takes no new data";
                    "free_MiB" => free_mib);
            }
            DiskUsage::Exhausted => {
                error!(logger, "the disk is full: a store takes no writes";
                    "free_MiB" => free_mib);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_long_compaction_is_followed_by_a_rest_unless_it_frees_much_or_the_disk_is_full() {
        let seconds = |freed, is_full| {
            let mut throttle = CompactionThrottle { debt: Duration::ZERO, delay: CHECK_INTERVAL };
            throttle.after_step(Duration::from_secs(10), freed, is_full);
            throttle.delay.as_secs()
        };
        assert_eq!([seconds(0, false), seconds(1 << 30, false), seconds(0, true)], [79, 10, 10]);
    }

    #[test]
    fn large_disks_reserve_the_configured_space_and_small_ones_a_fraction() {
        let limits = DiskLimits::for_store(&StorageConfig::default());
        assert_eq!(limits.cap_to_disk(1_000 * GIB), DiskLimits { free_min: 5 * GIB, reserve: GIB });
        assert_eq!(limits.cap_to_disk(GIB), DiskLimits { free_min: GIB / 5, reserve: GIB / 10 });
    }

    #[test]
    fn a_backlog_gets_neither_the_last_space_nor_a_released_reserve() {
        let limits = DiskLimits { free_min: 800, reserve: 160 };
        assert_eq!(limits.append_limits(700, 160), AppendLimits { general: 600, caught_up: 50 });
        assert_eq!(limits.append_limits(239, 0), AppendLimits { general: 0, caught_up: 50 });
        assert_eq!(limits.append_limits(25, 0), AppendLimits { general: 0, caught_up: 0 });
    }

    #[test]
    fn a_snapshot_that_fits_once_leaves_space_for_deletes_and_for_its_compaction() {
        let limits = DiskLimits { free_min: 20, reserve: 100 };
        let bytes_max = |free, reserve| limits.snapshot_space(free, reserve).bytes_max(80);
        assert_eq!(bytes_max(110, 100), 105);
        assert_eq!(bytes_max(110, 0), 42, "the reserve is gone, and the table must be rewritten");
        assert_eq!(bytes_max(50, 0), 0);

        // With the defaults, any ordinary region needs only its own size, and the space for deletes.
        let space = DiskLimits::for_store(&StorageConfig::default()).snapshot_space(GIB, GIB);
        assert_eq!(space.bytes_max(u64::MAX), GIB - 5 * GIB / 8);
    }

    #[test]
    fn a_disk_that_fills_up_and_is_emptied_goes_through_all_states() {
        let limits = DiskLimits { free_min: 800, reserve: 160 };
        let mut state = DiskUsage::Enough;
        let mut seen = Vec::new();

        // The reserve is released at 79 and restored at the end.
        let checks = [
            (1_200, 160),
            (1_199, 160),
            (800, 160),
            (799, 160),
            (850, 160),
            (79, 160),
            (239, 0),
            (49, 0),
            (55, 0),
            (60, 0),
            (1_059, 0),
            (1_060, 0),
            (1_509, 0),
            (1_510, 0),
            (1_350, 160),
        ];

        for (free, reserve_size) in checks {
            state = limits.classify(free, reserve_size, state);
            seen.push(state);
        }

        use DiskUsage::{Enough, Exhausted, Full, Short};
        let expected = [
            Enough, Short, Short, Full, Full, Full, Full, Exhausted, Exhausted, Full, Full, Short,
            Short, Enough, Enough,
        ];
        assert_eq!(seen, expected);
    }

    #[test]
    fn a_full_disk_is_cleared_again_after_a_rest_if_nothing_was_found() {
        let mut schedule = ReclaimSchedule::default();
        assert_eq!((schedule.next_step(false), schedule.next_step(true)), (None, Some(0)));
        schedule.on_step_finished(true);
        assert_eq!(schedule.next_step(true), Some(1));
        schedule.on_step_finished(false);
        let rested = (0..2 * IDLE_CHECKS).position(|_| schedule.next_step(true).is_some());
        assert_eq!(rested, Some(IDLE_CHECKS as usize));
    }

    #[test]
    fn reclaim_step_numbers_wrap_around() {
        let mut schedule = ReclaimSchedule { steps: u32::MAX, checks_to_skip: 0 };
        assert_eq!(schedule.next_step(true), Some(u32::MAX));
        assert_eq!(schedule.next_step(true), Some(0));
    }

    #[test]
    fn without_a_free_space_limit_no_write_is_refused() {
        let limits = DiskLimits { free_min: 0, reserve: 160 };
        assert_eq!(limits.classify(0, 0, DiskUsage::Enough), DiskUsage::Enough);
    }

    /// Without a reserve, a store on a full disk can neither delete nor start.
    #[tokio::test]
    async fn a_reserve_is_made_where_there_is_space_and_given_back_when_the_disk_is_nearly_full() {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let limits = DiskLimits { free_min: 1 << 20, reserve: 1 << 20 };
        let logger = Logger::root(slog::Discard, slog::o!());
        let mut monitor = DiskMonitor::new(directory.path(), logger);

        monitor.check(limits).await;
        assert_eq!((monitor.reserve.size(), monitor.state), (1 << 20, DiskUsage::Enough));

        // A huge sparse reserve file makes the free space look small.
        let free = DiskStats::for_path(directory.path()).expect("a disk").free;
        let reserve = std::fs::File::create(directory.path().join("reserve")).expect("a file");
        reserve.set_len(3 * free).expect("a sparse file takes no space");
        monitor.check(limits).await;
        assert_eq!(monitor.reserve.size(), 0);

        monitor.check(limits).await;
        assert_eq!(monitor.reserve.size(), 1 << 20, "there is space again");
    }
}
