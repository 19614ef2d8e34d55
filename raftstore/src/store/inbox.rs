//! An actor's message queue.
//!
//! Senders push under a short lock. The owning actor takes messages in batches, so a busy actor pays for one lock and
//! one wake-up per batch rather than per message.
//!
//! | methods | used for | when the queue is full |
//! | --- | --- | --- |
//! | [`Inbox::push`] and variants | results between actors | accepted anyway: there is only one per request |
//! | [`Inbox::offer`] and variants | external messages | handed back: raft retransmits, clients wait |
//!
//! Not every message is worth a wake-up: see [`Urgency`].
//!
//! Several threads may run one actor, one after the other. The thread whose turn it is has the queue's
//! [`ActorGuard`], and meanwhile no other thread is woken.
//!
//! A queue is full at a message count or a byte count, whichever is reached first. Only offered messages count towards
//! the bytes, and only while queued. A message larger than the byte limit still fits into an empty queue.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::run_queue::RunQueue;

/// The message queue of one actor, which is called its owner.
#[derive(Debug)]
pub(super) struct Inbox<T> {
    state: Mutex<State<T>>,
    /// Wakes an owner that has a thread of its own.
    wakeup: Condvar,
    /// For an owner that shares its threads: their queue, and the owner's index.
    run_queue: Option<(Arc<RunQueue>, usize)>,
    capacity: Capacity,
}

/// The limits at which a queue refuses external messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    /// Counts all messages, including those between actors.
    pub(super) messages: usize,
    /// Counts offered messages only.
    pub(super) bytes: usize,
}

impl Capacity {
    /// Unlimited, for queues that receive no external messages.
    pub(super) const INTERNAL: Capacity = Capacity { messages: usize::MAX, bytes: usize::MAX };

    /// Returns the limits for messages that may use the reserve, which is a further eighth.
    fn with_reserve(self) -> Capacity {
        Capacity {
            messages: self.messages.saturating_add(self.messages.div_ceil(8)),
            bytes: self.bytes.saturating_add(self.bytes.div_ceil(8)),
        }
    }
}

/// Whether a message must wake the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Always wakes the owner.
    Urgent,
    /// Wakes the owner only if no expected message will.
    Deferrable,
    /// Stays in the queue until another message wakes the owner. Deferrable while the owner [wants
    /// deferred results](Inbox::set_wants_deferred_results).
    DeferredResult,
}

/// The right to run a queue's actor. Dropping it wakes another thread if there is work.
pub(super) struct ActorGuard<'a, T>(&'a Inbox<T>);

impl<T> ActorGuard<'_, T> {
    /// Takes up to `count` messages without waiting.
    pub(super) fn take(&self, count: usize) -> Vec<T> {
        self.0.take_now(count)
    }

    /// Whether the actor has reason for another round.
    pub(super) fn is_due(&self) -> bool {
        self.0.state.lock().is_due()
    }
}

impl<T> Drop for ActorGuard<'_, T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.owner = OwnerState::Idle;
        self.0.wake(state);
    }
}

/// Whether a queue's actor is waiting, about to run, or running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerState {
    /// The actor waits to be woken.
    Idle,
    /// The actor has been woken, or has not started yet.
    Awake,
    /// A thread has the [`ActorGuard`].
    Held,
}

#[derive(Debug)]
struct State<T> {
    /// Each message with its offered size in bytes.
    messages: VecDeque<(T, usize)>,
    /// The total size of the queued messages.
    bytes: usize,
    is_closed: bool,
    owner: OwnerState,
    /// Whether anything but deferred results was added since the queue was last empty.
    has_waking_messages: bool,
    /// Whether deferred results alone are a reason to wake the owner.
    wants_deferred_results: bool,
    /// The number of results that were promised by [`Inbox::expect`] and have not arrived yet.
    expected: usize,
}

impl<T> State<T> {
    /// Whether the owner has reason to take the messages.
    fn is_due(&self) -> bool {
        !self.messages.is_empty() && (self.has_waking_messages || self.wants_deferred_results)
    }

    /// Adds an external message, or hands it back if the queue is full or closed.
    fn try_push(&mut self, message: T, bytes: usize, capacity: Capacity) -> Result<(), T> {
        let exceeds_bytes = self.bytes > 0 && self.bytes.saturating_add(bytes) > capacity.bytes;
        let is_full = self.messages.len() >= capacity.messages || exceeds_bytes;
        if self.is_closed || is_full {
            return Err(message);
        }

        self.messages.push_back((message, bytes));
        self.bytes += bytes;
        self.has_waking_messages = true;
        Ok(())
    }

    /// Removes and returns up to `count` of the oldest messages.
    fn take_batch(&mut self, count: usize) -> Vec<T> {
        let count = count.min(self.messages.len());
        let mut batch = Vec::with_capacity(count);
        for (message, bytes) in self.messages.drain(..count) {
            self.bytes -= bytes;
            batch.push(message);
        }

        if self.messages.is_empty() {
            assert_eq!(self.bytes, 0, "an empty queue must have no bytes charged");
            self.has_waking_messages = false;
        }
        batch
    }
}

impl<T> Inbox<T> {
    pub(super) fn new(capacity: Capacity) -> Inbox<T> {
        let state = State {
            messages: VecDeque::new(),
            bytes: 0,
            is_closed: false,
            owner: OwnerState::Awake,
            has_waking_messages: false,
            wants_deferred_results: false,
            expected: 0,
        };
        Inbox { state: Mutex::new(state), wakeup: Condvar::new(), run_queue: None, capacity }
    }

    /// Creates the inboxes of `count` workers that share their threads, and the queue on which those threads wait.
    pub(super) fn pool(count: usize, capacity: Capacity) -> (Vec<Inbox<T>>, Arc<RunQueue>) {
        let run_queue = Arc::new(RunQueue::new(count));
        let inboxes = (0..count)
            .map(|index| Inbox {
                run_queue: Some((run_queue.clone(), index)),
                ..Inbox::new(capacity)
            })
            .collect();
        (inboxes, run_queue)
    }

    /// Adds messages even if the queue is full.
    pub(super) fn push(&self, messages: impl IntoIterator<Item = T>) {
        let mut state = self.state.lock();
        state.messages.extend(messages.into_iter().map(|message| (message, 0)));
        state.has_waking_messages = true;
        self.wake(state);
    }

    /// Adds a message even if the queue is full. `urgency` decides whether the owner is woken.
    pub(super) fn push_with_urgency(&self, message: T, urgency: Urgency) {
        let mut state = self.state.lock();
        state.messages.push_back((message, 0));
        state.has_waking_messages |= urgency != Urgency::DeferredResult;
        self.wake_for(state, urgency);
    }

    /// Sets whether deferred results wake the owner. Called during the owner's turn.
    pub(super) fn set_wants_deferred_results(&self, wants: bool) {
        self.state.lock().wants_deferred_results = wants;
    }

    /// Promises that `count` more results will arrive through [`Inbox::push_expected`].
    pub(super) fn expect(&self, count: usize) {
        self.state.lock().expected += count;
    }

    /// Adds a deferred result that carries `count` of the expected results. Any [`Urgency::Deferrable`] messages that
    /// were waiting for it wake the owner now.
    pub(super) fn push_expected(&self, message: T, count: usize) {
        let mut state = self.state.lock();
        state.expected =
            state.expected.checked_sub(count).expect("no more results arrive than were expected");
        state.messages.push_back((message, 0));
        self.wake(state);
    }

    /// Adds a message of `bytes` if there is capacity, or hands it back.
    pub(super) fn offer(&self, message: T, bytes: usize, urgency: Urgency) -> Result<(), T> {
        let mut state = self.state.lock();
        state.try_push(message, bytes, self.capacity)?;
        self.wake_for(state, urgency);
        Ok(())
    }

    /// Adds the (message, size) pairs that fit and wakes the owner once. Returns how many were refused.
    /// `may_use_reserve` selects the messages for which a full queue still has some room.
    pub(super) fn offer_all(
        &self,
        messages: Vec<(T, usize)>,
        may_use_reserve: impl Fn(&T) -> bool,
    ) -> usize {
        let mut state = self.state.lock();
        let mut refused_count = 0;
        for (message, bytes) in messages {
            let Err(message) = state.try_push(message, bytes, self.capacity) else { continue };
            if !may_use_reserve(&message)
                || state.try_push(message, bytes, self.capacity.with_reserve()).is_err()
            {
                refused_count += 1;
            }
        }

        self.wake(state);
        refused_count
    }

    /// Wakes the owner for a new message, unless that message can wait for an expected result. The caller's push and
    /// this check share one lock, so the expected result cannot arrive between them.
    fn wake_for(&self, state: MutexGuard<'_, State<T>>, urgency: Urgency) {
        if urgency == Urgency::Urgent || state.expected == 0 {
            self.wake(state);
        }
    }

    /// Wakes the owner if it waits and has work.
    fn wake(&self, mut state: MutexGuard<'_, State<T>>) {
        if state.owner == OwnerState::Idle && state.is_due() {
            state.owner = OwnerState::Awake;
            drop(state);
            match &self.run_queue {
                Some((run_queue, index)) => run_queue.push(*index),
                None => {
                    self.wakeup.notify_one();
                }
            }
        }
    }

    /// Acquires the right to run an actor that was taken from its run queue. Without work, the actor becomes idle.
    pub(super) fn acquire_if_due(&self) -> Option<ActorGuard<'_, T>> {
        let mut state = self.state.lock();
        if state.owner == OwnerState::Held {
            return None;
        }
        if !state.is_due() {
            state.owner = OwnerState::Idle;
            return None;
        }

        state.owner = OwnerState::Held;
        Some(ActorGuard(self))
    }

    /// Acquires the right to run the actor, if it is idle.
    pub(super) fn try_acquire(&self) -> Option<ActorGuard<'_, T>> {
        let mut state = self.state.lock();
        if state.owner != OwnerState::Idle {
            return None;
        }

        state.owner = OwnerState::Held;
        Some(ActorGuard(self))
    }

    /// Waits for messages, takes up to `count` of them, and stores the right to run the actor in `guard`. A caller
    /// that already has the guard gives it up only while it waits. Returns `None` once the queue is closed.
    pub(super) fn take<'a>(
        &'a self,
        guard: &mut Option<ActorGuard<'a, T>>,
        count: usize,
    ) -> Option<Vec<T>> {
        let mut state = self.state.lock();
        if let Some(previous_guard) = guard.take() {
            // Dropping the guard would wake another thread for work that this one is about to take.
            std::mem::forget(previous_guard);
            state.owner = OwnerState::Awake;
        }

        while !state.is_closed {
            // While another thread runs the actor, leave the messages and the owner's state to that thread.
            if state.owner != OwnerState::Held {
                if state.is_due() {
                    state.owner = OwnerState::Held;
                    *guard = Some(ActorGuard(self));
                    return Some(state.take_batch(count));
                }
                state.owner = OwnerState::Idle;
            }
            self.wakeup.wait(&mut state);
        }
        None
    }

    /// Takes up to `count` messages without blocking, for an owner without a thread.
    pub(super) fn take_now(&self, count: usize) -> Vec<T> {
        self.state.lock().take_batch(count)
    }

    /// Inspects the queued messages.
    #[cfg(test)]
    pub(super) fn inspect<R>(&self, visit: impl FnOnce(&mut dyn Iterator<Item = &T>) -> R) -> R {
        let state = self.state.lock();
        visit(&mut state.messages.iter().map(|(message, _)| message))
    }

    /// Closes the queue and wakes the owner.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wakeup.notify_all();
    }

    /// Takes the remaining messages after the owner has stopped.
    pub(super) fn drain(&self) -> Vec<T> {
        self.take_now(usize::MAX)
    }
}

/// Models sleeping and waking for an owner without a thread. The same pushes wake it as would wake a thread.
pub(super) trait Wakeable {
    /// Called after a round. If nothing is due, the owner sleeps until it is woken.
    fn park_if_idle(&self);

    /// Whether the owner is awake and has queued messages.
    fn has_work(&self) -> bool;
}

impl<T> Wakeable for Inbox<T> {
    fn park_if_idle(&self) {
        let mut state = self.state.lock();
        state.owner = if state.is_due() { OwnerState::Awake } else { OwnerState::Idle };
    }

    fn has_work(&self) -> bool {
        let state = self.state.lock();
        state.owner != OwnerState::Idle && state.is_due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(inbox: &Inbox<i32>, message: i32, bytes: usize) -> Result<(), i32> {
        inbox.offer(message, bytes, Urgency::Urgent)
    }

    #[test]
    fn messages_come_in_order_in_bounded_batches() {
        let inbox = Inbox::new(Capacity { messages: 2, ..Capacity::INTERNAL });
        inbox.push([1, 2, 3]);
        assert_eq!(offer(&inbox, 4, 0), Err(4), "there is no capacity");
        assert_eq!(inbox.take(&mut None, 2), Some(vec![1, 2]));
        assert_eq!(offer(&inbox, 4, 0), Ok(()));
        assert_eq!(inbox.take(&mut None, 9), Some(vec![3, 4]));
        inbox.push([5]);
        inbox.close();
        assert_eq!((inbox.take(&mut None, 9), offer(&inbox, 6, 0)), (None, Err(6)));
        assert_eq!(inbox.drain(), [5]);
    }

    #[test]
    fn offered_messages_beyond_the_capacity_are_refused() {
        let inbox = Inbox::new(Capacity { messages: 3, bytes: 10 });
        assert_eq!(
            inbox.offer_all(vec![(1, 6), (2, 6), (3, 4)], |_| false),
            1,
            "the second is too long"
        );
        assert_eq!(inbox.offer_all(vec![(4, 0), (5, 0)], |_| false), 1, "there are three");
        assert_eq!(inbox.take(&mut None, 9), Some(vec![1, 3, 4]));
    }

    #[test]
    fn a_full_queue_has_a_bounded_reserve_for_selected_messages() {
        for capacity in [Capacity { messages: 1, bytes: 100 }, Capacity { messages: 100, bytes: 8 }]
        {
            let inbox = Inbox::new(capacity);
            let messages = vec![("append", 8), ("append", 1), ("vote", 1), ("vote", 1)];
            assert_eq!(inbox.offer_all(messages, |message| *message == "vote"), 2);
            assert_eq!(inbox.take_now(9), ["append", "vote"]);
        }
    }

    #[test]
    fn long_messages_take_more_capacity_than_short_ones_and_release_it_when_taken() {
        let inbox = Inbox::new(Capacity { bytes: 10, ..Capacity::INTERNAL });
        assert_eq!(offer(&inbox, 1, 11), Ok(()), "it would never get through");
        assert_eq!(offer(&inbox, 2, 1), Err(2));
        assert_eq!(inbox.take(&mut None, 1), Some(vec![1]));
        assert_eq!(
            (offer(&inbox, 3, 4), offer(&inbox, 4, 6), offer(&inbox, 5, 1)),
            (Ok(()), Ok(()), Err(5))
        );
        inbox.push([6]);
        assert_eq!(inbox.take(&mut None, 1), Some(vec![3]));
        assert_eq!((offer(&inbox, 7, 5), offer(&inbox, 8, 4)), (Err(7), Ok(())));
        assert_eq!(inbox.take(&mut None, 9), Some(vec![4, 6, 8]));
    }

    #[test]
    fn deferrable_messages_are_taken_together_with_an_expected_one() {
        let inbox = Arc::new(Inbox::new(Capacity::INTERNAL));
        inbox.expect(2);
        let owner = inbox.clone();
        let (taken, batches) = crossbeam_channel::bounded(2);
        let thread = skerry_base::time::spawn("inbox-owner", move || {
            while let Some(batch) = owner.take(&mut None, 9) {
                taken.send(batch).expect("the receiver is alive");
            }
        });
        while inbox.state.lock().owner != OwnerState::Idle {
            std::thread::yield_now();
        }

        inbox.offer(1, 0, Urgency::Deferrable).expect("there is capacity");
        inbox.offer(2, 0, Urgency::Deferrable).expect("there is capacity");
        assert_eq!(inbox.state.lock().owner, OwnerState::Idle, "the owner was not woken");

        inbox.push_expected(3, 2);
        assert_eq!(batches.recv(), Ok(vec![1, 2, 3]));

        inbox.offer(4, 0, Urgency::Deferrable).expect("there is capacity");
        assert_eq!(batches.recv(), Ok(vec![4]), "nothing is expected any more");

        inbox.close();
        thread.join().expect("it ends");
    }

    #[test]
    fn no_message_stays_in_the_inbox_while_its_owner_sleeps() {
        let inbox = Arc::new(Inbox::new(Capacity::INTERNAL));
        let owner = inbox.clone();
        let thread = skerry_base::time::spawn("inbox-owner", move || {
            let mut seen = 0;
            while seen < 4_000 {
                seen += owner.take(&mut None, 7).expect("it is not closed").len();
            }
        });

        let senders: Vec<_> = (0..4)
            .map(|_| {
                let inbox = inbox.clone();
                skerry_base::time::spawn("inbox-sender", move || {
                    for number in 0..1_000 {
                        inbox.push([number]);
                    }
                })
            })
            .collect();

        for sender in senders {
            sender.join().expect("it ends");
        }
        thread.join().expect("it has seen all");
    }

    #[test]
    fn a_result_wakes_the_owner_only_if_it_wants_deferred_results() {
        let inbox = Inbox::new(Capacity::INTERNAL);
        inbox.park_if_idle();

        inbox.expect(1);
        inbox.push_expected(1, 1);
        inbox.push_with_urgency(2, Urgency::DeferredResult);
        assert!(!inbox.has_work());

        inbox.push([3]);
        assert!(inbox.has_work());
        assert_eq!(inbox.take_now(9), [1, 2, 3]);

        inbox.set_wants_deferred_results(true);
        inbox.park_if_idle();
        inbox.push_with_urgency(4, Urgency::DeferredResult);
        assert!(inbox.has_work());
    }

    #[test]
    fn a_message_that_arrives_during_a_hold_wakes_the_owner_when_the_hold_ends() {
        let inbox = Inbox::new(Capacity::INTERNAL);
        inbox.park_if_idle();
        let hold = inbox.try_acquire().expect("it is idle");
        inbox.push([1]);
        assert!(inbox.try_acquire().is_none());
        assert_eq!(inbox.state.lock().owner, OwnerState::Held);
        drop(hold);
        assert_eq!(inbox.state.lock().owner, OwnerState::Awake);
        assert!(inbox.try_acquire().is_none(), "its own thread is on the way");
    }
}
