//! The [`Runtime`] of a server: tokio, and the store's read pool.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_base::time::{Clock as _, SystemClock, entropy};
use skerry_etcd::TenantId;
use skerry_etcd::host::Runtime;
use skerry_security::admission::Tenant;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::locked;
use crate::storage::ReadPool;

/// One read may keep a thread for seconds, so a tenant gets only a few of the pool's 32 or more.
const THREADS_PER_TENANT: usize = 4;

/// The blocking work of one tenant.
#[derive(Default)]
struct Blocking {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
}

pub(super) struct Tasks {
    /// Raft's threads spawn tasks too.
    handle: Handle,
    /// `None` once the store stops.
    running: Mutex<Option<JoinSet<()>>>,
    reads: Arc<ReadPool>,
    blocking: Arc<Mutex<BTreeMap<TenantId, Blocking>>>,
}

impl Tasks {
    pub(super) fn new(reads: Arc<ReadPool>) -> Tasks {
        Tasks {
            handle: Handle::current(),
            running: Mutex::new(Some(JoinSet::new())),
            reads,
            blocking: Arc::default(),
        }
    }

    pub(super) async fn stop(&self) {
        let running = locked(&self.running).take();
        running.unwrap_or_default().shutdown().await;
    }
}

impl Runtime for Tasks {
    fn now(&self) -> Duration {
        SystemClock.monotonic()
    }

    fn random(&self) -> u64 {
        entropy()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let _entered = self.handle.enter();
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(running) = &mut *locked(&self.running) {
            while running.try_join_next().is_some() {}
            running.spawn_on(task, &self.handle);
        }
    }

    fn spawn_blocking(&self, tenant: TenantId, work: Box<dyn FnOnce() + Send>) {
        if locked(&self.running).is_none() {
            return;
        }
        let mut all = locked(&self.blocking);
        let own = all.entry(tenant).or_default();
        own.waiting.push_back(work);
        if own.threads < THREADS_PER_TENANT {
            own.threads += 1;
            let all = self.blocking.clone();
            self.reads.spawn(Tenant::Etcd(tenant.0), move || run_next(&all, tenant));
        }
    }
}

/// Returns `false`, and gives up the thread, if the tenant has no more work.
fn run_next(all: &Mutex<BTreeMap<TenantId, Blocking>>, tenant: TenantId) -> bool {
    let mut all = locked(all);
    let own = all.get_mut(&tenant).expect("it counts this thread");
    let Some(work) = own.waiting.pop_front() else {
        own.threads -= 1;
        if own.threads == 0 {
            all.remove(&tenant);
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
    async fn a_tenant_whose_reads_do_not_end_leaves_threads_for_others() {
        let tasks = Tasks::new(ReadPool::start(1, 1));
        let (release, stuck) = crossbeam_channel::bounded::<()>(0);
        let (done, finished) = crossbeam_channel::bounded(200);
        for _ in 0..100 {
            let (stuck, done) = (stuck.clone(), done.clone());
            tasks.spawn_blocking(TenantId(1), Box::new(move || done.send(stuck.recv()).unwrap()));
        }
        tasks.spawn_blocking(TenantId(2), Box::new(move || done.send(Ok(())).unwrap()));
        assert_eq!(finished.recv_timeout(Duration::from_secs(60)), Ok(Ok(())));
        assert_eq!(locked(&tasks.blocking)[&TenantId(1)].threads, THREADS_PER_TENANT);
        drop(release);
        tasks.reads.stop();
        assert_eq!((finished.len(), locked(&tasks.blocking).len()), (100, 0));
    }
}
