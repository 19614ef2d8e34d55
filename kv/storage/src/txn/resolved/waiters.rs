//! Watch requests that wait for a round of resolved timestamps.
//!
//! A request is woken when its own keys were written, so watching an idle key in a busy region costs little. This is
//! only an optimization: correctness does not depend on when a request is woken.

use std::task::{Context, Poll, Waker};

use futures_channel::oneshot;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::engine::{KeyRange, Operation};
use skerry_raftstore::shared::replica_table::{Operations, space_of};

/// A wait also ends once the resolved timestamp has advanced by this much. The periodic round, once a second, ensures
/// that.
const CHECKPOINT_INTERVAL_MS: u64 = 800;

/// The waiting watch requests of a store.
#[derive(Default)]
pub(super) struct Waiters {
    waiting: Vec<Waiter>,
    /// Whether a request needs a new round even if no region has changed.
    has_urgent: bool,
    /// The entries applied between the previous round and the latest one; `None` if they are unknown.
    entries: Option<Vec<Operations>>,
    /// The task that runs the rounds.
    waker: Option<Waker>,
}

struct Waiter {
    space: Space,
    range: KeyRange,
    /// Any round that reaches this time ends the wait.
    until_ms: u64,
    /// Dropping it ends the wait.
    sender: oneshot::Sender<()>,
}

impl Waiters {
    /// Registers a request that has seen `range` resolved up to `ts`. The returned channel closes when the wait ends.
    /// An urgent request waits only for the next round.
    pub(super) fn add(
        &mut self,
        space: Space,
        range: KeyBounds<'_>,
        ts: Ts,
        is_urgent: bool,
    ) -> oneshot::Receiver<()> {
        // Rounds remove the requests that have timed out, but rounds may have stopped. So clean up before growing.
        if self.waiting.len() == self.waiting.capacity() {
            self.waiting.retain(|waiter| !waiter.sender.is_canceled());
        }

        let (sender, receiver) = oneshot::channel();
        let until_ms = if is_urgent { 0 } else { ts.physical_ms() + CHECKPOINT_INTERVAL_MS };
        self.waiting.push(Waiter { space, range: range.into(), until_ms, sender });
        self.has_urgent |= is_urgent;

        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        receiver
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Polls for a waiting request. The result says whether any request is urgent.
    pub(super) fn poll_demand(&mut self, context: &Context<'_>) -> Poll<bool> {
        self.waker = Some(context.waker().clone());
        if self.waiting.is_empty() { Poll::Pending } else { Poll::Ready(self.has_urgent) }
    }

    /// Records the entries applied since the previous round, and returns their number if they are known.
    pub(super) fn set_entries(&mut self, entries: Option<Vec<Operations>>) -> Option<usize> {
        self.entries = entries;
        self.entries.as_ref().map(Vec::len)
    }

    /// Wakes the requests that a finished round at `ts` affects. `advanced` has the ranges that may have advanced
    /// without being written.
    pub(super) fn wake(&mut self, ts: Ts, advanced: &[KeyRange]) {
        self.has_urgent = false;
        let Some(entries) = self.entries.take() else {
            // Any key may have been written.
            self.waiting.clear();
            return;
        };

        let mut changed_ranges: Vec<_> =
            advanced.iter().map(|range| KeyBounds::new(&range.start, &range.end)).collect();
        let mut written_keys = Vec::new();
        for operation in entries.iter().flat_map(|entry| entry.iter()) {
            match operation {
                Operation::Put(_, key, _) | Operation::Delete(_, key) => {
                    written_keys.extend(space_of(operation).zip(region_key(key)))
                }
                Operation::DeleteRange(..) => changed_ranges = vec![KeyBounds::ALL],
            }
        }
        written_keys.sort_unstable();

        self.waiting.retain(|Waiter { space, range, until_ms, sender }| {
            if ts.physical_ms() >= *until_ms || sender.is_canceled() {
                return false;
            }

            // The keys are sorted, so only the first one at or after the range's start needs to be checked.
            let range = KeyBounds::new(&range.start, &range.end);
            let first = written_keys.partition_point(|key| *key < (*space, range.start));
            let was_written = written_keys
                .get(first)
                .is_some_and(|(key_space, key)| key_space == space && range.contains(key));
            !was_written && !changed_ranges.iter().any(|changed| changed.overlaps(&range))
        });
    }
}
