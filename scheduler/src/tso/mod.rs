//! The timestamp oracle. Its timestamps increase strictly across restarts and clock jumps, without a disk write for
//! each one.
//!
//! A timestamp ([`Ts`]) has a physical part (Unix milliseconds) and a logical part (a counter below 2^18). This file is
//! the pure half: [`Oracle`] decides, and its caller does the writes.
//!
//! # How
//!
//! 1. The disk holds one number, the **limit**. No physical part at or above it was ever handed out.
//! 2. Before the oracle uses time at or above the limit, it asks for a new one a *window* ahead
//!    ([`Allocation::NeedsWindow`]); the caller saves it and reports [`Oracle::on_limit_saved`]. In between,
//!    allocation is arithmetic under a mutex.
//! 3. While timestamps are being used the limit is renewed early ([`Oracle::next_limit`]), so that
//!    requests do not wait for the disk. An idle oracle writes nothing.
//! 4. After a restart the oracle starts at the saved limit, above every earlier timestamp. It then asks for a nearer
//!    limit, so that a crash-looping process does not gain a window on the clock with each restart.
//! 5. The physical part follows the wall clock. Where the wall clock is behind it (after a restart, or
//!    when the clock was set back) it advances at half the speed of the monotonic clock: time in the
//!    cluster never stands still, so that locks still expire, and the wall clock catches up.
//! 6. When the logical parts of a millisecond are used up, the next millisecond is taken early, but never
//!    more than a window ahead of the wall clock ([`Allocation::NeedsTime`]). The larger a request, the fewer
//!    milliseconds it may *borrow* like this. So a client that takes timestamps in bulk leaves room for smaller
//!    requests, and cannot make locks expire much before their time.
//!
//! **Invariant.** Every timestamp is above all that were handed out before it, by this oracle or by one that was
//! restored from the same limit. Checked by `timestamps_only_ascend`.
//!
//! **Invariant.** A physical part leads the wall clock by more than a window only if a restart, a clock set back or a
//! restore ([`Oracle::raise_above`]) has put it there. Checked by `timestamps_only_ascend`.
//!
//! The caller also reads the clock and handles the clients.

use skerry_base::time::MonotonicTime;
use skerry_proto::types::Ts;

use crate::planted::planted_bug;
use crate::state::moment::Moment;

/// The largest counter, and so the most timestamps one request can get. Counter 0 is never handed out:
/// it is left to clients that make a timestamp out of a time.
pub const LOGICAL_MAX: u32 = (Ts::LOGICAL_COUNT - 1) as u32;

/// The milliseconds that the largest requests may borrow. Each halving of the count allows as many more.
const BORROW_STEP_MS: u64 = 10;

/// While timestamps are in use, the limit is renewed this many times per window, so that no request waits for it.
pub(crate) const RENEWALS_PER_WINDOW: u64 = 3;

/// The result of a request for timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocation {
    /// The largest of the consecutive timestamps that now belong to the caller.
    Granted(Ts),
    /// Nothing was allocated: a higher limit must be saved first.
    NeedsWindow,
    /// Nothing was allocated: the current millisecond is used up and the next one is too far ahead. The caller should
    /// retry when the clock has caught up a little.
    NeedsTime,
}

/// The source of timestamps. Lives under a mutex that is held for the length of one call.
#[derive(Debug)]
pub struct Oracle {
    /// How far ahead of the wall clock the limit is saved, in milliseconds.
    window_ms: u64,
    /// Physical part of the newest timestamp. Below `limit_ms` whenever a timestamp is handed out.
    physical_ms: u64,
    /// Logical part of the newest timestamp; 0 if this millisecond is unused.
    logical: u32,
    /// The monotonic reading at which `physical_ms` last moved.
    moved_at: MonotonicTime,
    /// Milliseconds that were taken early, and that the clock has not made up for yet.
    borrowed_ms: u64,
    /// The saved limit, exclusive. Only grows.
    limit_ms: u64,
    /// Whether a timestamp was handed out since the limit was last saved.
    is_used: bool,
}

impl Oracle {
    /// Creates an oracle that continues from the saved `limit_ms`, which is 0 in a new cluster. It hands out no
    /// timestamp until a new limit is saved.
    pub fn restore(limit_ms: u64, window_ms: u64, now: Moment) -> Oracle {
        assert!(window_ms > 0, "without a window every timestamp would need a disk write");
        planted_bug!(WindowForgotten, let limit_ms = 0);

        // The previous oracle may have used any millisecond below the limit.
        let physical_ms = limit_ms;
        planted_bug!(LimitOfOldTerm, let physical_ms = limit_ms.saturating_sub(window_ms));
        Oracle {
            window_ms,
            physical_ms,
            logical: 0,
            moved_at: now.monotonic,
            borrowed_ms: 0,
            limit_ms,
            is_used: false,
        }
    }

    /// Allocates `count` consecutive timestamps within one millisecond. `count` must be from 1 to [`LOGICAL_MAX`].
    pub fn allocate(&mut self, count: u32, now: Moment) -> Allocation {
        assert!((1..=LOGICAL_MAX).contains(&count), "invalid timestamp count {count}");
        self.follow_clock(now);

        // A response names only the largest timestamp, so a run cannot span two milliseconds.
        if self.logical + count > LOGICAL_MAX {
            // Small requests may borrow more, so that they are still served when large ones have to wait.
            let borrowed_ms_max = BORROW_STEP_MS * u64::from(1 + (LOGICAL_MAX / count).ilog2());
            let is_too_far_ahead =
                self.physical_ms + 1 > now.wall_ms.saturating_add(self.window_ms);
            if self.borrowed_ms >= borrowed_ms_max || is_too_far_ahead {
                return Allocation::NeedsTime;
            }
            self.borrowed_ms += 1;
            self.move_to(self.physical_ms + 1, now);
        }

        // A restart begins at the saved limit, and would issue a timestamp at or above it again.
        let has_reached_limit = self.physical_ms >= self.limit_ms;
        planted_bug!(BeyondWindow, let has_reached_limit = false);
        if has_reached_limit {
            return Allocation::NeedsWindow;
        }

        self.logical += count;
        self.is_used = true;
        Allocation::Granted(Ts::compose(self.physical_ms, u64::from(self.logical)))
    }

    /// The limit to save now, if any: either the old one is reached, or timestamps are in use and a renewal is due
    /// (`RENEWALS_PER_WINDOW`).
    pub fn next_limit(&mut self, now: Moment) -> Option<u64> {
        let has_reached_limit = self.physical_ms >= self.limit_ms;
        if !has_reached_limit && !self.is_used {
            return None;
        }

        let limit_from_clock_ms = now.wall_ms.saturating_add(self.window_ms);
        // An oracle that leads the clock saves only a quarter of a window ahead of itself, because each restart jumps
        // to the limit, and so adds to the lead.
        let limit_from_oracle_ms = self.physical_ms.saturating_add(self.window_ms / 4);
        let new_limit_ms = limit_from_clock_ms.max(limit_from_oracle_ms);

        let headroom_ms = new_limit_ms - self.physical_ms.max(now.wall_ms);
        let is_due = self.limit_ms < new_limit_ms - headroom_ms / RENEWALS_PER_WINDOW;
        (has_reached_limit || is_due).then_some(new_limit_ms)
    }

    /// Makes all further timestamps higher than `ts`.
    pub fn raise_above(&mut self, ts: Ts, now: Moment) {
        if ts.physical_ms() >= self.physical_ms {
            self.move_to(ts.physical_ms() + 1, now);
        }
    }

    /// Reports that `limit_ms` is durable.
    pub fn on_limit_saved(&mut self, limit_ms: u64) {
        assert!(limit_ms >= self.limit_ms, "limit goes back from {} to {limit_ms}", self.limit_ms);
        self.limit_ms = limit_ms;
        self.is_used = false;
    }

    /// The saved limit, or 0 if none was ever saved.
    pub fn limit_ms(&self) -> u64 {
        self.limit_ms
    }

    /// Advances the physical part to the wall clock. If the clock is behind, advances by half of the elapsed time
    /// instead, so that locks still expire while the clock catches up.
    fn follow_clock(&mut self, now: Moment) {
        if now.wall_ms > self.physical_ms {
            self.borrowed_ms = 0;
            self.move_to(now.wall_ms, now);
            return;
        }

        // The wall clock may have been set back during a long idle period. Count at most one window of elapsed time, or
        // the lead over the clock would grow.
        let elapsed_ms = now.monotonic.saturating_sub(self.moved_at).as_millis() as u64;
        let advance_ms = elapsed_ms.min(self.window_ms) / 2;
        if advance_ms > 0 && now.wall_ms < self.physical_ms {
            // The clock has gained the other half.
            self.borrowed_ms = self.borrowed_ms.saturating_sub(advance_ms);
            self.move_to(self.physical_ms + advance_ms, now);
        }
    }

    /// Begins the unused millisecond `physical_ms`.
    fn move_to(&mut self, physical_ms: u64, now: Moment) {
        assert!(physical_ms > self.physical_ms, "time goes back to {physical_ms}");
        self.physical_ms = physical_ms;
        self.logical = 0;
        self.moved_at = now.monotonic;
    }
}

#[cfg(test)]
mod tests;
