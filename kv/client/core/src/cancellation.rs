//! Finishes a commit or a rollback whose caller has stopped waiting. Abandoned midway, it would leave locks that block
//! other transactions until they expire.

use futures_util::future::{BoxFuture, FutureExt};
use skerry_base::runtime::Runtime;

/// Runs `task` in place, which is cheaper than spawning it. If this future is dropped midway, the rest of the task runs
/// in the background.
pub(crate) async fn run_to_completion<T: 'static>(
    runtime: &dyn Runtime,
    task: BoxFuture<'static, T>,
) -> T {
    let mut guard = SpawnOnDrop { runtime, unfinished: None };
    let output = guard.unfinished.insert(task).await;
    guard.disarm();
    output
}

struct SpawnOnDrop<'a, T: 'static> {
    runtime: &'a dyn Runtime,
    unfinished: Option<BoxFuture<'static, T>>,
}

impl<T> SpawnOnDrop<'_, T> {
    fn disarm(&mut self) {
        self.unfinished = None;
    }
}

impl<T> Drop for SpawnOnDrop<'_, T> {
    fn drop(&mut self) {
        // A panic may come from the task itself, which then must not be polled again.
        if let Some(task) = self.unfinished.take()
            && !std::thread::panicking()
        {
            self.runtime.spawn(task.map(drop).boxed());
        }
    }
}
