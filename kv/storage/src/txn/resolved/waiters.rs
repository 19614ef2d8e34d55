//! The requests of watches that wait for a round. One ends when its own keys were written, so that the watch of a quiet
//! key in a busy region costs little. Correctness does not depend on this file.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_channel::oneshot;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::engine::{KeyRange, Operation};
use skerry_raftstore::shared::replica_table::{Operations, space_of};

/// A wait also ends once the timestamp has risen so far, which the round of each second achieves.
const CHECKPOINT_INTERVAL_MS: u64 = 800;

#[derive(Default)]
pub(super) struct Waiters {
    all: Vec<Waiter>,
    has_urgent: bool,
    /// The entries of the latest round; `None` if they are unknown.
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
    pub(super) fn add(
        &mut self,
        space: Space,
        range: KeyBounds<'_>,
        ts: Ts,
        is_urgent: bool,
    ) -> oneshot::Receiver<()> {
        // There may be no rounds to remove those that have timed out.
        if self.all.len() == self.all.capacity() {
            self.all.retain(|waiter| !waiter.sender.is_canceled());
        }
        let (sender, receiver) = oneshot::channel();
        let until_ms = if is_urgent { 0 } else { ts.physical_ms() + CHECKPOINT_INTERVAL_MS };
        self.all.push(Waiter { space, range: range.into(), until_ms, sender });
        self.has_urgent |= is_urgent;
        self.waker.take().into_iter().for_each(Waker::wake);
        receiver
    }

    /// Is ready if a request waits, with whether one needs a round in any case.
    pub(super) fn poll_demand(&mut self, context: &Context<'_>) -> Poll<bool> {
        self.waker = Some(context.waker().clone());
        if self.all.is_empty() { Poll::Pending } else { Poll::Ready(self.has_urgent) }
    }

    /// Returns their number.
    pub(super) fn set_entries(&mut self, entries: Option<Vec<Operations>>) -> Option<usize> {
        self.entries = entries;
        self.entries.as_ref().map(Vec::len)
    }

    pub(super) fn wake(&mut self, ts: Ts, advanced: &[(Bytes, Bytes)]) {
        self.has_urgent = false;
        let Some(entries) = self.entries.take() else { return self.all.clear() };
        let mut ranges: Vec<_> =
            advanced.iter().map(|(start, end)| KeyBounds::new(start, end)).collect();
        let mut keys = Vec::new();
        for operation in entries.iter().flat_map(|entry| entry.iter()) {
            match operation {
                Operation::Put(_, key, _) | Operation::Delete(_, key) => {
                    keys.extend(space_of(operation).zip(region_key(key)))
                }
                Operation::DeleteRange(..) => ranges = vec![KeyBounds::ALL],
            }
        }
        keys.sort_unstable();
        self.all.retain(|Waiter { space, range, until_ms, sender }| {
            let range = KeyBounds::new(&range.start, &range.end);
            let next = keys.get(keys.partition_point(|key| *key < (*space, range.start)));
            ts.physical_ms() < *until_ms
                && !sender.is_canceled()
                && !next.is_some_and(|(of, key)| of == space && range.contains(key))
                && !ranges.iter().any(|other| other.overlaps(&range))
        });
    }
}
