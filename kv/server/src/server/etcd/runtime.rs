//! The [`HostRuntime`] of a server: tokio, and the store's read pool.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::runtime::Runtime;
use skerry_base::time::entropy;
use skerry_etcd::TenantId;
use skerry_etcd::host::{HostRuntime, Lane};
use skerry_net::TokioRuntime;
use skerry_net::admission::ResourceGroup;
use skerry_storage::storage::ReadPool;
use tokio::task::JoinSet;

/// One read may keep a thread for seconds, so a tenant gets only a few of the pool's 32 or more.
const THREADS_PER_LANE: usize = 4;

type LaneKey = (TenantId, Lane);

/// The work in one lane of one tenant.
#[derive(Default)]
struct LaneQueue {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
}

pub(super) struct EtcdRuntime {
    tokio: TokioRuntime,
    /// `None` once the store stops.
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

    pub(super) async fn stop(&self) {
        let running = self.tasks.lock().take();
        running.unwrap_or_default().shutdown().await;
    }
}

impl Runtime for EtcdRuntime {
    fn now(&self) -> Duration {
        self.tokio.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.tokio.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(running) = &mut *self.tasks.lock() {
            while running.try_join_next().is_some() {}
            running.spawn_on(task, self.tokio.handle());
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
        let mut all = self.lanes.lock();
        let own = all.entry((tenant, lane)).or_default();
        own.waiting.push_back(work);
        if own.threads < THREADS_PER_LANE {
            own.threads += 1;
            let all = self.lanes.clone();
            self.read_pool
                .spawn(ResourceGroup::Etcd(tenant.0), move || run_next(&all, (tenant, lane)));
        }
    }
}

/// Returns `false`, and gives up the thread, if the lane has no more work.
fn run_next(all: &Mutex<BTreeMap<LaneKey, LaneQueue>>, key: LaneKey) -> bool {
    let mut all = all.lock();
    let own = all.get_mut(&key).expect("it counts this thread");
    let Some(work) = own.waiting.pop_front() else {
        own.threads -= 1;
        if own.threads == 0 {
            all.remove(&key);
        }
        return false;
    };
    drop(all);
    work();
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn scans_that_do_not_end_leave_threads_for_writes_and_for_other_tenants() {
        let tasks = EtcdRuntime::new(ReadPool::start(1, 1));
        let (release, stuck) = crossbeam_channel::bounded::<()>(0);
        let (done, finished) = crossbeam_channel::bounded(200);
        for _ in 0..100 {
            let stuck = stuck.clone();
            let done = done.clone();
            tasks.spawn_blocking(
                TenantId(1),
                Lane::Scans,
                Box::new(move || done.send(stuck.recv()).unwrap()),
            );
        }
        for (tenant, lane) in [(2, Lane::Scans), (1, Lane::Urgent)] {
            let done = done.clone();
            tasks.spawn_blocking(
                TenantId(tenant),
                lane,
                Box::new(move || done.send(Ok(())).unwrap()),
            );
            assert_eq!(finished.recv_timeout(Duration::from_secs(60)), Ok(Ok(())));
        }
        assert_eq!(tasks.lanes.lock()[&(TenantId(1), Lane::Scans)].threads, THREADS_PER_LANE);
        drop(release);
        tasks.read_pool.stop();
        assert_eq!((finished.len(), tasks.lanes.lock().len()), (100, 0));
    }
}
