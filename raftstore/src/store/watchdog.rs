//! Terminates the process when the store stops making progress.
//!
//! The watchdog runs on the tick thread and never waits for the disk or a worker. It fires after `hang-exit-timeout`
//! in which the disk completed nothing ([`crate::shared::disk_health`]) or a raft worker consumed no tick (the worker
//! may itself be blocked on the disk, unable to report it). A restart is then the best option: the other stores elected
//! new leaders long ago.

use crate::shared::disk_health::DiskHealth;

/// Detects that the disk or a raft worker has been stalled for too long.
#[derive(Debug)]
pub(super) struct Watchdog {
    /// The length of a stall, in ticks, that terminates the process. 0 disables the watchdog.
    ticks_max: u64,
    /// For each raft worker, how many ticks its pending tick has been queued.
    stalled_ticks: Vec<u64>,
}

impl Watchdog {
    pub(super) fn new(ticks_max: u64, workers: usize) -> Watchdog {
        Watchdog { ticks_max, stalled_ticks: vec![0; workers] }
    }

    /// Advances time. `ticks_waiting` says for each worker whether its previous tick is still queued. Returns the
    /// reason to terminate, if any.
    pub(super) fn tick(
        &mut self,
        ticks_waiting: impl Iterator<Item = bool>,
        disk: &DiskHealth,
    ) -> Option<&'static str> {
        for (stalled_ticks, is_waiting) in self.stalled_ticks.iter_mut().zip(ticks_waiting) {
            *stalled_ticks = if is_waiting { *stalled_ticks + 1 } else { 0 };
        }

        if self.ticks_max == 0 {
            return None;
        }
        if disk.stalled_ticks() >= self.ticks_max {
            return Some(
                "the disk has made no progress for too long (raftstore.hang-exit-timeout)",
            );
        }
        if self.stalled_ticks.iter().any(|ticks| *ticks >= self.ticks_max) {
            return Some(
                "a raft worker is stuck, perhaps on the disk (raftstore.hang-exit-timeout)",
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RaftConfig;
    use crate::message::credits::Credits;
    use crate::shared::disk_health::ProgressMonitor;

    #[test]
    fn a_worker_that_takes_no_tick_for_too_long_ends_the_process_and_a_slow_one_does_not() {
        let disk = DiskHealth::new(2);
        let mut watchdog = Watchdog::new(3, 2);
        let mut tick = |waits: [bool; 2]| watchdog.tick(waits.into_iter(), &disk).is_some();
        assert!(![tick([true, false]), tick([true, true]), tick([false, true])].contains(&true));
        assert!(tick([false, true]), "the other one has taken none of three");
        let mut unlimited = Watchdog::new(0, 1);
        assert!((0..9).all(|_| unlimited.tick([true].into_iter(), &disk).is_none()));
    }

    #[test]
    fn a_disk_that_finishes_nothing_for_too_long_ends_the_process_though_workers_take_their_ticks()
    {
        let credits = Credits::new(&RaftConfig::default());
        let disk = DiskHealth::new(1);
        let mut watchdog = Watchdog::new(3, 1);
        let mut watch = ProgressMonitor::default();
        let _waits_for_the_log = credits.for_log(&[raft::eraftpb::Entry::default()]);
        let ends = [(); 3].map(|()| {
            watch.tick(0, &credits, &disk);
            watchdog.tick([false].into_iter(), &disk).is_some()
        });
        assert_eq!(ends, [false, false, true]);
    }
}
