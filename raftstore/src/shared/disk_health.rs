//! Disk health: whether the store's disk still completes writes, and how quickly.
//!
//! A hung disk returns nothing, not even an error. A leader on it keeps sending heartbeats, so no election happens, and
//! writes to its regions wait indefinitely. A disk that takes half a second per sync delays every write that long, even
//! if two followers stored it much sooner.
//!
//! 1. On every tick, each raft worker checks whether the log writer and the apply workers have completed any of its
//!    outstanding tasks ([`crate::message::credits`]). After `hang-timeout` without progress, the disk *hangs*.
//! 2. The log writer times its syncs, and stores exchange the mean in their heartbeats ([`crate::store`]). A disk is
//!    *slow* if another store's is much faster.
//! 3. Leaders on a hung or slow disk transfer leadership to a healthy store (`peer/leader_transfer.rs`).
//! 4. After `hang-exit-timeout` the process exits without touching the disk ([`crate::store::threads`]). A restart
//!    may help, and the supervisor sees the failure.
//!
//! Hangs are measured in ticks rather than time, so a suspended machine is not mistaken for a hung disk.
//!
//! The mean does not reveal a single slow sync.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::message::credits::{Credits, StageProgress};
use crate::planted::planted_bug;

/// Ticks without a sync after which the mean is halved, because it is out of date.
const STALE_TICKS: u64 = 100;
/// A mean below this is never slow, however fast other disks are.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(100);

/// The disk's health, shared by all actors of a store.
#[derive(Debug, Default)]
pub struct DiskHealth {
    /// Ticks without progress, as seen by each raft worker.
    stalled_ticks: Vec<AtomicU64>,
    /// The mean time of a sync, in microseconds; 0 before the first sync.
    sync_us: AtomicU64,
    /// Ticks since the last sync.
    ticks_since_sync: AtomicU64,
}

impl DiskHealth {
    pub fn new(workers: usize) -> DiskHealth {
        let stalled_ticks = (0..workers).map(|_| AtomicU64::new(0)).collect();
        DiskHealth { stalled_ticks, ..DiskHealth::default() }
    }

    /// Returns for how many ticks the disk has had work and completed none.
    pub fn stalled_ticks(&self) -> u64 {
        self.stalled_ticks.iter().map(|ticks| ticks.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// The moving average of the sync time.
    pub fn sync_latency(&self) -> Duration {
        Duration::from_micros(self.sync_us.load(Ordering::Relaxed))
    }

    /// Adds the duration of a sync to the moving average, with a weight of an eighth. Only the log writer calls this.
    pub(crate) fn record_sync(&self, latency: Duration) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX / 8);
        let old_mean = self.sync_us.load(Ordering::Relaxed);
        let new_mean = (old_mean * 7 + latency_us) / 8;

        self.sync_us.store(new_mean, Ordering::Relaxed);
        self.ticks_since_sync.store(0, Ordering::Relaxed);
    }

    /// Decays a stale mean. Only one raft worker calls this.
    fn tick(&self) {
        if self.ticks_since_sync.fetch_add(1, Ordering::Relaxed) + 1 == STALE_TICKS {
            self.ticks_since_sync.store(0, Ordering::Relaxed);
            let _ = self
                .sync_us
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |mean| Some(mean / 2));
        }
    }
}

/// Whether a mean sync time of `latency` is slow: over four times another disk's. A hung disk's counts as infinite.
pub(crate) fn is_slow(latency: Duration, other_latency: Duration) -> bool {
    latency >= SLOW_SYNC_MIN && other_latency < latency / 4
}

/// Tracks whether one raft worker's log and apply tasks make progress.
#[derive(Debug, Default)]
pub(crate) struct ProgressMonitor {
    /// Tasks completed by the log writer and by the apply workers, as of the last tick.
    completed: [u64; 2],
    /// Consecutive ticks with work but no progress, for the log writer and for the apply workers.
    stalled_ticks: [u64; 2],
}

impl ProgressMonitor {
    /// Checks for progress, and publishes the result in `disk`.
    pub(crate) fn tick(&mut self, worker: usize, credits: &Credits, disk: &DiskHealth) {
        planted_bug!(HangOverlooked, return);

        for (stage, StageProgress { has_work, completed }) in
            credits.progress().into_iter().enumerate()
        {
            if has_work && completed == self.completed[stage] {
                self.stalled_ticks[stage] += 1;
            } else {
                self.stalled_ticks[stage] = 0;
            }
            self.completed[stage] = completed;
        }

        let longest = self.stalled_ticks.into_iter().max().unwrap_or(0);
        disk.stalled_ticks[worker].store(longest, Ordering::Relaxed);

        if worker == 0 {
            disk.tick();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RaftConfig;

    #[test]
    fn a_disk_is_stalled_only_during_ticks_with_pending_work_and_no_progress() {
        let credits = Credits::new(&RaftConfig::default());
        let disk = DiskHealth::new(2);
        let mut watch = ProgressMonitor::default();
        let mut ticks = |credits: &Credits| {
            watch.tick(1, credits, &disk);
            disk.stalled_ticks()
        };

        assert_eq!([ticks(&credits), ticks(&credits)], [0, 0], "there is nothing to do");

        let entry = [raft::eraftpb::Entry::default()];
        let first = credits.for_log(&entry);
        let second = credits.for_log(&entry);
        assert_eq!([ticks(&credits), ticks(&credits)], [1, 2]);

        drop(first);
        assert_eq!([ticks(&credits), ticks(&credits)], [0, 1], "it moves, and stops again");

        let applying = credits.for_apply(&entry);
        drop(second);
        assert_eq!([ticks(&credits), ticks(&credits)], [1, 2], "the other disk hangs");

        drop(applying);
        assert_eq!(ticks(&credits), 0);
    }

    #[test]
    fn a_disk_is_slow_after_some_slow_syncs_and_only_beside_a_faster_one() {
        let credits = Credits::new(&RaftConfig::default());
        let disk = DiskHealth::new(1);
        let [fast, slow] = [2, 500].map(Duration::from_millis);

        for _ in 0..100 {
            disk.record_sync(fast);
        }
        disk.record_sync(slow);
        assert!(
            !is_slow(disk.sync_latency(), fast),
            "one is an accident: {:?}",
            disk.sync_latency()
        );

        for _ in 0..3 {
            disk.record_sync(slow);
        }
        assert!(is_slow(disk.sync_latency(), fast), "{:?}", disk.sync_latency());
        assert!(!is_slow(disk.sync_latency(), slow), "the other disk is no faster");
        assert!(!is_slow(fast, Duration::ZERO), "it is fast enough, whatever others have");
        assert!(!is_slow(slow, slow / 2), "that is no reason to move");

        let mut watch = ProgressMonitor::default();
        // Half a minute at the default tick length.
        for _ in 0..300 {
            watch.tick(0, &credits, &disk);
        }
        assert!(
            !is_slow(disk.sync_latency(), fast),
            "it is tried again: {:?}",
            disk.sync_latency()
        );
    }
}
