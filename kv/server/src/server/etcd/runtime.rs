//! The server's implementation of [`HostRuntime`]. Tasks run on tokio, and blocking work on the store's read pool.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::runtime::Runtime;
use skerry_base::time::{MonotonicTime, entropy};
use skerry_etcd::TenantId;
use skerry_etcd::host::{HostRuntime, Lane};
use skerry_net::TokioRuntime;
use skerry_net::admission::ResourceGroup;
use skerry_storage::storage::ReadPool;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

/// One read may occupy a thread for seconds, so each [`Lane`] (a tenant's queue for one kind of work) gets only a few
/// of the pool's 32 or more threads.
const THREADS_PER_LANE: usize = 4;

type LaneKey = (TenantId, Lane);

/// The queued blocking work in one lane of one tenant.
#[derive(Default)]
struct LaneQueue {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    /// The number of read pool jobs that are draining this queue.
    threads: usize,
}

/// Runs the tasks and blocking reads of all tenants on a store.
pub(super) struct EtcdRuntime {
    tokio: TokioRuntime,
    /// The spawned tasks, or `None` once the runtime has stopped.
    tasks: Mutex<Option<JoinSet<()>>>,
    read_pool: Arc<ReadPool>,
    lanes: Arc<Mutex<BTreeMap<LaneKey, LaneQueue>>>,
}

impl EtcdRuntime {
    pub(super) fn new(read_pool: Arc<ReadPool>) -> EtcdRuntime {
        EtcdRuntime {
            tokio: TokioRuntime::current(),
            tasks: Mutex::new(Some(JoinSet::new())),
            read_pool,
            lanes: Arc::default(),
        }
    }

    /// Runs `produce` in a task, and returns the items that it sends and its result. The task ends when the items are
    /// dropped. It owns the response's view, so its timeouts release the view even if the items are never polled again.
    pub(super) fn spawn_producer<T, F>(
        &self,
        produce: impl FnOnce(mpsc::Sender<T>) -> F + Send + 'static,
    ) -> (ReceiverStream<T>, oneshot::Receiver<F::Output>)
    where
        T: Send + 'static,
        F: Future<Output: Send + 'static> + Send,
    {
        let (sender, items) = mpsc::channel(1);
        let (result_sender, result) = oneshot::channel();
        self.spawn(Box::pin(async move {
            tokio::select! {
                result = produce(sender.clone()) => {
                    let _ = result_sender.send(result);
                }
                () = sender.closed() => {}
            }
        }));
        (ReceiverStream::new(items), result)
    }

    /// Aborts all tasks and waits for them to end. Work that is spawned afterwards is dropped.
    pub(super) async fn stop(&self) {
        let tasks = self.tasks.lock().take();
        tasks.unwrap_or_default().shutdown().await;
    }
}

impl Runtime for EtcdRuntime {
    fn now(&self) -> MonotonicTime {
        self.tokio.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.tokio.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            // A `JoinSet` keeps finished tasks until they are joined.
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, self.tokio.handle());
        }
    }
}

impl HostRuntime for EtcdRuntime {
    fn random(&self) -> u64 {
        entropy()
    }

    fn spawn_blocking(&self, tenant: TenantId, lane: Lane, work: Box<dyn FnOnce() + Send>) {
        if self.tasks.lock().is_none() {
            return;
        }

        let mut lanes = self.lanes.lock();
        let queue = lanes.entry((tenant, lane)).or_default();
        queue.waiting.push_back(work);

        if queue.threads < THREADS_PER_LANE {
            queue.threads += 1;
            let lanes = self.lanes.clone();
            self.read_pool
                .spawn(ResourceGroup::Etcd(tenant.0), move || run_next(&lanes, (tenant, lane)));
        }
    }
}

/// Runs the next work item of a lane. If there is none, releases the thread and returns `false`.
fn run_next(lanes: &Mutex<BTreeMap<LaneKey, LaneQueue>>, key: LaneKey) -> bool {
    let mut lanes = lanes.lock();
    let queue = lanes.get_mut(&key).expect("a lane exists while it has a thread");
    let Some(work) = queue.waiting.pop_front() else {
        queue.threads -= 1;
        if queue.threads == 0 {
            lanes.remove(&key);
        }
        return false;
    };

    // The work may take seconds, so it must not hold the lock.
    drop(lanes);
    work();
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn scans_that_do_not_end_leave_threads_for_writes_and_for_other_tenants() {
        let runtime = EtcdRuntime::new(ReadPool::start(1, 1));
        let (release, stuck) = crossbeam_channel::bounded::<()>(0);
        let (done, finished) = crossbeam_channel::bounded(200);

        // Block every scan thread of tenant 1, and queue more scans behind them.
        for _ in 0..100 {
            let stuck = stuck.clone();
            let done = done.clone();
            runtime.spawn_blocking(
                TenantId(1),
                Lane::Scans,
                Box::new(move || done.send(stuck.recv()).unwrap()),
            );
        }

        for (tenant, lane) in [(2, Lane::Scans), (1, Lane::Urgent)] {
            let done = done.clone();
            runtime.spawn_blocking(
                TenantId(tenant),
                lane,
                Box::new(move || done.send(Ok(())).unwrap()),
            );
            assert_eq!(finished.recv_timeout(Duration::from_secs(60)), Ok(Ok(())));
        }
        assert_eq!(runtime.lanes.lock()[&(TenantId(1), Lane::Scans)].threads, THREADS_PER_LANE);

        drop(release);
        runtime.read_pool.stop();
        assert_eq!((finished.len(), runtime.lanes.lock().len()), (100, 0));
    }
}
