//! Finishes the commits and rollbacks that no caller waits for. Abandoned midway, they would leave locks that block
//! other transactions until they expire. Each holds a permit, and closing the client waits for all permits.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use skerry_base::runtime::timeout;

use crate::client::{BackgroundPermit, Client, ClientExt as _};

/// With this many tasks, further commits finish before they return.
pub(crate) const BACKGROUND_TASKS_MAX: usize = 256;
/// By then the locks have expired, and no longer block anyone.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Waits up to three seconds for the commits and rollbacks that this client and its clones are finishing in the
    /// background. Call it before the program ends: no commit is lost otherwise, but its keys may stay locked for that
    /// long. Only the first call waits. The client remains usable, and its commits then finish before they return.
    pub async fn close(&self) {
        let Some((permit, all_finished)) = self.shared.background.lock().take() else { return };
        drop(permit);
        timeout(self.runtime(), CLOSE_TIMEOUT, all_finished).await;
    }

    /// Returns a permit for one background task, unless there are too many or the client is closed.
    pub(crate) fn background_permit(&self) -> Option<BackgroundPermit> {
        let background = self.shared.background.lock();
        let (permit, _) = background.as_ref()?;
        (Arc::strong_count(permit) <= BACKGROUND_TASKS_MAX).then(|| permit.clone())
    }

    /// Runs a task in the background, even without a permit, because its caller cannot wait.
    pub(crate) fn spawn_cleanup<T: 'static>(&self, task: BoxFuture<'static, T>) {
        let permit = self.background_permit();
        self.runtime().spawn(task.map(|_| drop(permit)).boxed());
    }

    /// Runs a task that removes locks. It is awaited, so that a retry does not run into those locks, unless the client
    /// has a deadline: then it runs in the background.
    pub(crate) async fn run_cleanup(&self, task: BoxFuture<'static, ()>) {
        if self.deadline == Duration::MAX {
            self.run_to_completion(task).await
        } else {
            self.spawn_cleanup(task)
        }
    }

    /// Runs `task` in place, which is cheaper than spawning it. If this future is dropped midway, the rest of the task
    /// runs in the background.
    pub(crate) async fn run_to_completion<T: 'static>(&self, task: BoxFuture<'static, T>) -> T {
        let mut guard = SpawnOnDrop { client: self, unfinished: None };
        let output = guard.unfinished.insert(task).await;
        guard.unfinished = None;
        output
    }
}

struct SpawnOnDrop<'a, T: 'static> {
    client: &'a Client,
    unfinished: Option<BoxFuture<'static, T>>,
}

impl<T> Drop for SpawnOnDrop<'_, T> {
    fn drop(&mut self) {
        // A panic may come from the task itself, which then must not be polled again.
        if let Some(task) = self.unfinished.take()
            && !std::thread::panicking()
        {
            self.client.spawn_cleanup(task);
        }
    }
}
