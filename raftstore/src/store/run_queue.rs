//! The workers of one kind that have messages, and the threads that wait to run them.
//!
//! A batch from the network or the log writer concerns many workers. With a thread for each, it would cause a wake-up,
//! and then a write to a socket or the disk, for every few messages. So workers share their threads. One thread is
//! woken, and takes workers until it has enough for a round. If any are left, it wakes the next thread before it
//! starts. The number of busy threads therefore follows the load, and not the number of workers.
//!
//! **Invariant.** A queued worker never waits for the end of another's round while a thread sleeps. Checked by
//! `a_worker_is_not_left_queued_behind_a_round_that_hangs` and
//! `two_threads_of_one_actor_take_turns_and_an_inline_turn_leaves_no_message_behind`.

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Hands the workers that have messages to a pool of threads.
#[derive(Debug)]
pub(super) struct RunQueue {
    state: Mutex<State>,
    wakeup: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The indexes of the workers that wait for a thread, oldest first.
    workers: VecDeque<usize>,
    /// How many [`Searcher`]s exist.
    searchers: usize,
    /// How many calls of [`RunQueue::wake_once`] are running.
    senders: usize,
    /// Whether a thread was notified, and none has looked at the queue since.
    is_waking: bool,
    is_closed: bool,
}

/// Held by a thread that is about to take workers from the queue, so that no other is woken for them. The thread must
/// not block meanwhile. Dropping this wakes another thread if workers are left.
pub(super) struct Searcher<'a>(&'a RunQueue);

impl Searcher<'_> {
    /// Takes the worker that has waited the longest.
    pub(super) fn pop(&self) -> Option<usize> {
        self.0.state.lock().workers.pop_front()
    }

    /// Sleeps until a worker is queued. Returns `None` once the queue is closed.
    pub(super) fn wait(self) -> Option<Self> {
        let queue = self.0;
        let mut state = queue.state.lock();
        state.is_waking = false;
        while state.workers.is_empty() && !state.is_closed {
            // A sleeping thread must not count as a searcher, or `wake` would never notify it.
            state.searchers -= 1;
            queue.wakeup.wait(&mut state);
            state.searchers += 1;
            state.is_waking = false;
        }

        let is_open = !state.is_closed;
        drop(state);
        is_open.then_some(self)
    }
}

impl Drop for Searcher<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.searchers -= 1;
        self.0.wake(state);
    }
}

impl RunQueue {
    /// Creates a queue that holds all workers, because they get messages before the threads start.
    pub(super) fn new(worker_count: usize) -> RunQueue {
        let state = State { workers: (0..worker_count).collect(), ..State::default() };
        RunQueue { state: Mutex::new(state), wakeup: Condvar::new() }
    }

    /// Queues a worker that has messages.
    pub(super) fn push(&self, worker: usize) {
        let mut state = self.state.lock();
        // Nothing empties the queue of a store that runs without threads.
        if !state.workers.contains(&worker) {
            state.workers.push_back(worker);
        }
        if state.senders == 0 {
            self.wake(state);
        }
    }

    /// Runs `send`, which gives messages to several workers, and wakes a thread only afterwards. Otherwise that thread
    /// could start its round with just the first of them.
    pub(super) fn wake_once(&self, send: impl FnOnce()) {
        self.state.lock().senders += 1;
        send();

        // Do not wait for other senders: on a busy store there may always be one.
        let mut state = self.state.lock();
        state.senders -= 1;
        self.wake(state);
    }

    /// Announces that this thread is about to take workers.
    pub(super) fn search(&self) -> Searcher<'_> {
        self.state.lock().searchers += 1;
        Searcher(self)
    }

    /// Makes the threads exit.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wakeup.notify_all();
    }

    /// Wakes a thread if a worker is queued and no thread is on its way.
    fn wake(&self, mut state: MutexGuard<'_, State>) {
        if !state.workers.is_empty() && state.searchers == 0 && !state.is_waking {
            state.is_waking = true;
            drop(state);
            self.wakeup.notify_one();
        }
    }
}
