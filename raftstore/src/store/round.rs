//! The work that a thread takes at a time: one batch from each of as many workers as make a round worthwhile.

use super::inbox::{ActorGuard, Inbox};
use super::run_queue::Searcher;
use crate::message::{ApplyMessage, CommandKind, WorkerMessage};

/// A round with this many small messages takes no further workers. Its wake-up and its system calls then cost little
/// beside the messages, and a longer round would delay work that another core could do.
const FULL_ROUND_COST: usize = 64;
/// Copying this many bytes is counted like handling one small message.
const BYTES_PER_COST: usize = 4 << 10;
/// A tick visits all awake replicas, which may be none or thousands. This cost spreads a busy store's ticks over
/// several threads, without waking one for each worker of an idle store.
const TICK_COST: usize = FULL_ROUND_COST / 4;

/// A message whose processing time can be estimated.
pub(super) trait Cost {
    /// Returns the estimate, in units of one small message.
    fn cost(&self) -> usize;
}

impl Cost for WorkerMessage {
    fn cost(&self) -> usize {
        match self {
            WorkerMessage::Raft(message) => cost_of_bytes(message.message.len()),
            WorkerMessage::Command(command) => match &command.kind {
                CommandKind::Write { batch, .. } => cost_of_bytes(batch.byte_size()),
                _ => 1,
            },
            WorkerMessage::Persisted(results) => results.len(),
            WorkerMessage::Applied(results) => results.len(),
            WorkerMessage::Tick => TICK_COST,
            _ => 1,
        }
    }
}

impl Cost for ApplyMessage {
    fn cost(&self) -> usize {
        match self {
            ApplyMessage::Apply(task) => {
                task.entries.iter().map(|entry| cost_of_bytes(entry.data.len())).sum()
            }
            // This waits for the disk.
            ApplyMessage::SyncDataThenLog { .. } => FULL_ROUND_COST,
            _ => 1,
        }
    }
}

fn cost_of_bytes(bytes: usize) -> usize {
    1 + bytes / BYTES_PER_COST
}

/// The index of each worker in a round, and its messages.
pub(super) type Batches<T> = Vec<(usize, Vec<T>)>;

/// The workers that one thread runs together.
pub(super) struct Round<'a, T> {
    pub(super) batches: Batches<T>,
    /// Must be held until the round's effects are dispatched, or those of a worker's next round could overtake them.
    pub(super) guards: Vec<ActorGuard<'a, T>>,
}

impl<'a, T: Cost> Round<'a, T> {
    /// Takes queued workers, with up to `batch_size` messages each, and leaves the rest to another thread. The round is
    /// empty if other threads were faster.
    pub(super) fn take(searcher: Searcher<'_>, inboxes: &'a [Inbox<T>], batch_size: usize) -> Self {
        let mut round = Round { batches: Vec::new(), guards: Vec::new() };
        let mut cost = 0;
        while cost < FULL_ROUND_COST
            && let Some(index) = searcher.pop()
        {
            // Another thread may be running the worker, or may already have taken its messages.
            let Some(guard) = inboxes[index].acquire_if_due() else { continue };
            let messages = guard.take(batch_size);
            cost += messages.iter().map(T::cost).sum::<usize>();
            round.batches.push((index, messages));
            round.guards.push(guard);
        }
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::inbox::Capacity;

    impl Cost for usize {
        fn cost(&self) -> usize {
            *self
        }
    }

    #[test]
    fn a_round_takes_workers_until_it_is_full_and_never_one_that_is_running() {
        let (inboxes, queue) = Inbox::<usize>::pool(4, Capacity::INTERNAL);
        let take = || Round::take(queue.search(), &inboxes, 9);
        inboxes[0].push([1, 2]);
        inboxes[2].push([FULL_ROUND_COST]);
        inboxes[3].push([3]);

        let first = take();
        assert_eq!(first.batches, [(0, vec![1, 2]), (2, vec![FULL_ROUND_COST])]);

        inboxes[0].push([4]);
        inboxes[1].push([5]);
        assert_eq!(take().batches, [(3, vec![3]), (1, vec![5])]);

        drop(first);
        assert_eq!(take().batches, [(0, vec![4])]);
    }
}
