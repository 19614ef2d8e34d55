//! Linearizable views at a follower. As in etcd, a tenant has one read index request in flight, and the reads that
//! arrive meanwhile share the next one. If a request is slow, as with a distant leader, the next one does not wait for
//! it, so a read takes one round trip and not two.
//!
//! **Invariant.** No read gets a view that was requested before the read arrived. Checked by
//! `reads_at_a_follower_share_the_next_read_index`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result};
use crate::host::{Consistency, Host};

/// The longest that a request delays the next one.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(5);

type Waiters = Vec<oneshot::Sender<Result<RegionView>>>;

/// Batches the read index requests of each tenant on a store.
#[derive(Clone, Default)]
pub(crate) struct ReadIndexBatcher {
    /// The reads that wait for the next request. A tenant has an entry for as long as its task runs.
    waiters: Arc<Mutex<BTreeMap<TenantId, Waiters>>>,
}

impl ReadIndexBatcher {
    /// Returns a linearizable view. Starts the tenant's task if it is not running.
    pub(crate) async fn view(&self, host: &Arc<Host>, tenant: TenantId) -> Result<RegionView> {
        let (sender, view) = oneshot::channel();
        {
            let mut tenants = self.waiters.lock();
            let waiters = tenants.entry(tenant).or_insert_with(|| {
                host.runtime.spawn(Box::pin(self.clone().run(host.clone(), tenant)));
                Vec::new()
            });

            // Admission control bounds only the reads whose clients still wait, so drop the others before
            // the list grows.
            if waiters.len() == waiters.capacity() {
                waiters.retain(|waiter| !waiter.is_canceled());
            }
            waiters.push(sender);
        }
        view.await.unwrap_or(Err(Error::REFUSED))
    }

    /// Requests one view after another, until no read is waiting.
    async fn run(self, host: Arc<Host>, tenant: TenantId) {
        while let Some(waiters) = self.take_waiters(tenant) {
            let started_at = host.runtime.now();
            let mut request = Box::pin(serve_waiters(host.clone(), tenant, waiters));
            if host.timeout_at(started_at + BATCH_DELAY_MAX, &mut request).await.is_some() {
                continue;
            }

            // The deadline bounds the number of requests in flight. By then, their reads have timed out.
            let deadline = started_at + host.config.request_timeout;
            let task_host = host.clone();
            host.runtime.spawn(Box::pin(async move {
                task_host.timeout_at(deadline, request).await;
            }));
        }
    }

    /// Takes the waiting reads. If there are none, removes the tenant's entry, so that the next read starts a new task.
    fn take_waiters(&self, tenant: TenantId) -> Option<Waiters> {
        let mut tenants = self.waiters.lock();
        let waiters = tenants.remove(&tenant).filter(|waiters| !waiters.is_empty())?;
        tenants.insert(tenant, Vec::new());
        Some(waiters)
    }
}

/// Requests one view, and passes it to all `waiters`.
async fn serve_waiters(host: Arc<Host>, tenant: TenantId, waiters: Waiters) {
    let view = host.replicas.view(tenant, Consistency::Linearizable).await;
    for waiter in waiters {
        let _ = waiter.send(view.clone());
    }
}
