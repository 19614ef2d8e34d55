//! A minimal executor for concurrent scripts. It polls all tasks in turn, then advances the world by one step of
//! virtual time; there are no wakers.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::{Lab, unwrap_or_report};
use crate::trace::{MILLISECOND, Moment};

/// The time between two polls.
const STEP: Moment = MILLISECOND;

type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

/// The spawned tasks that have not finished, in the order in which they were spawned.
#[derive(Clone, Default)]
pub(super) struct Tasks(Rc<RefCell<Vec<BoxedTask>>>);

/// The join handle of a spawned task.
pub struct Task<T>(Rc<RefCell<Option<T>>>);

impl Lab {
    /// Runs another script concurrently with the caller.
    pub fn spawn<T: 'static>(&self, script: impl Future<Output = T> + 'static) -> Task<T> {
        let outcome = Rc::new(RefCell::new(None));
        let slot = outcome.clone();
        let task = async move {
            let value = script.await;
            *slot.borrow_mut() = Some(value);
        };
        self.tasks.0.borrow_mut().push(Box::pin(task));
        Task(outcome)
    }

    /// Waits until a task has finished, and returns its output.
    pub async fn join<T>(&self, task: Task<T>) -> T {
        loop {
            let outcome = task.0.borrow_mut().take();
            match outcome {
                Some(value) => return value,
                None => step().await,
            }
        }
    }

    /// Waits until all tasks have finished, and returns their outputs in the same order.
    pub async fn join_all<T>(&self, tasks: Vec<Task<T>>) -> Vec<T> {
        let mut outcomes = Vec::new();
        for task in tasks {
            outcomes.push(self.join(task).await);
        }
        outcomes
    }

    /// Sleeps for a `duration` of simulated time.
    pub async fn sleep(&self, duration: Moment) {
        let deadline = self.now() + duration;
        while self.now() < deadline {
            step().await;
        }
    }

    /// Waits until `condition` holds. Panics with its `description` if that takes longer than `timeout`.
    pub async fn wait_until(
        &self,
        description: &str,
        timeout: Moment,
        mut condition: impl FnMut(&Lab) -> bool,
    ) {
        let deadline = self.now() + timeout;
        while !condition(self) {
            assert!(
                self.now() < deadline,
                "timed out after {} ms waiting until {description}\n{}",
                timeout / MILLISECOND,
                self.describe_cluster()
            );
            step().await;
        }
    }

    /// Runs the world and all tasks until the script has finished.
    pub(super) fn block_on<T>(&self, script: impl Future<Output = T>) -> T {
        let mut script = pin!(script);
        let mut context = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(value) = script.as_mut().poll(&mut context) {
                return value;
            }

            // The list must not stay borrowed while its tasks are polled, because a task may spawn another.
            let Tasks(tasks) = &self.tasks;
            let mut running = tasks.take();
            running.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
            running.extend(tasks.take());
            *tasks.borrow_mut() = running;

            unwrap_or_report(self.world.borrow_mut().run_for(STEP));
        }
    }
}

/// Yields for one step.
async fn step() {
    let mut has_waited = false;
    poll_fn(|_| {
        if has_waited {
            return Poll::Ready(());
        }
        has_waited = true;
        Poll::Pending
    })
    .await;
}
