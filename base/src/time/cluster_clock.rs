//! The cluster's time on one node. It determines when keys expire, and the physical part of timestamps.
//!
//! The cluster's time advances with the monotonic clock, and follows the machine's wall clock only while the two agree.
//! So a jump of the wall clock has no effect, even before any other node has learned about the jump. A wall clock that
//! was wrong from the start is outvoted (`scheduler/src/members/clock.rs`), and the result is [set](ClusterClock::set)
//! here.
//!
//! Times are kept as *offsets*: Unix milliseconds minus the monotonic clock's reading.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use super::{Clock, MonotonicTime};

/// Clocks that differ by no more than this agree. The difference may be a network delay.
pub const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// Corrections up to this size are not stored, so that readers on all cores can keep sharing the cache line.
const JITTER_MS: u64 = 50;

/// The offset of a clock that has not been set. It is so low that the time saturates at 0.
const UNKNOWN: i64 = i64::MIN;

/// A [`Clock`] whose wall time is the cluster's time.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// The offset of the cluster's time.
    cluster_offset: AtomicI64,
    /// The offset of the machine's clock at the start, or when it last agreed with the cluster.
    steady_offset: AtomicI64,
}

impl ClusterClock {
    /// Creates a clock that starts at the machine's time.
    pub fn new(machine: Arc<dyn Clock>) -> ClusterClock {
        let clock = ClusterClock::new_unset(machine);
        clock.set(clock.steady_ms());
        clock
    }

    /// Creates a clock whose wall time is 0 until it is set.
    pub fn new_unset(machine: Arc<dyn Clock>) -> ClusterClock {
        let clock =
            ClusterClock { machine, cluster_offset: UNKNOWN.into(), steady_offset: 0.into() };
        clock.steady_offset.store(clock.offset_of(clock.machine_ms()), Relaxed);
        clock
    }

    /// Sets the cluster's time, in Unix milliseconds.
    pub fn set(&self, now_ms: u64) {
        self.cluster_offset.store(self.offset_of(now_ms), Relaxed);
    }

    /// Reads the machine's wall clock, without any correction.
    pub fn machine_ms(&self) -> u64 {
        self.machine.wall_ms()
    }

    /// Reads the machine's wall clock, without the jumps that have led away from the cluster's time.
    pub fn steady_ms(&self) -> u64 {
        // Reading the time updates `steady_offset` if the machine agrees with the cluster.
        self.wall_ms();
        self.at_offset(self.steady_offset.load(Relaxed))
    }

    /// Returns the offset of a clock that shows `wall_ms` now.
    pub fn offset_of(&self, wall_ms: u64) -> i64 {
        i64::try_from(wall_ms).unwrap_or(i64::MAX) - self.monotonic().as_millis() as i64
    }

    /// Returns the current time of a clock with this offset.
    pub fn at_offset(&self, offset: i64) -> u64 {
        (self.monotonic().as_millis() as u64).saturating_add_signed(offset)
    }
}

impl Clock for ClusterClock {
    fn monotonic(&self) -> MonotonicTime {
        self.machine.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        let cluster_offset = self.cluster_offset.load(Relaxed);
        let machine_ms = self.machine_ms();
        let machine_offset = self.offset_of(machine_ms);
        if machine_offset.abs_diff(cluster_offset) > CLOCK_TOLERANCE_MS {
            return self.at_offset(cluster_offset);
        }

        // Follow small corrections, or they would add up to a jump.
        let offsets = [cluster_offset, self.steady_offset.load(Relaxed)];
        if offsets.iter().any(|offset| offset.abs_diff(machine_offset) > JITTER_MS) {
            // If another thread has set the time meanwhile, its value stays.
            let _ = self.cluster_offset.compare_exchange(
                cluster_offset,
                machine_offset,
                Relaxed,
                Relaxed,
            );
            self.steady_offset.store(machine_offset, Relaxed);
        }
        machine_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::ManualClock;

    #[test]
    fn clock_steps_are_ignored_and_small_corrections_are_followed() {
        let machine = ManualClock::at(100_000);
        let clock = ClusterClock::new(Arc::new(machine.clone()));
        for (wall_ms, expected) in
            [(900_000, 100_000), (0, 100_010), (101_500, 101_500), (103_000, 103_000)]
        {
            machine.set_wall_ms(wall_ms);
            assert_eq!((clock.wall_ms(), clock.steady_ms()), (expected, expected));
            machine.advance_ms(10);
        }
    }

    #[test]
    fn a_clock_that_was_wrong_from_the_start_counts_again_once_it_is_right() {
        let machine = ManualClock::at(900_000);
        let clock = ClusterClock::new_unset(Arc::new(machine.clone()));
        assert_eq!(clock.wall_ms(), 0);
        clock.set(100_000);
        assert_eq!((clock.wall_ms(), clock.steady_ms()), (100_000, 900_000));
        machine.set_wall_ms(100_000);
        assert_eq!(clock.steady_ms(), 100_000);
    }
}
