//! Linearizable views at a follower, for `store`. As in etcd, a tenant has one request for a read index in flight, and
//! the reads that arrive meanwhile share the next.
//!
//! **Invariant.** No read gets a view that was asked for before it arrived. Checked by
//! `reads_at_a_follower_share_the_next_read_index`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result};
use crate::host::{Consistency, Host};

type Waiters = Vec<oneshot::Sender<Result<RegionView>>>;

/// A tenant has an entry for as long as its task runs.
#[derive(Clone, Default)]
pub(crate) struct ReadIndexBatcher(Arc<Mutex<BTreeMap<TenantId, Waiters>>>);

impl ReadIndexBatcher {
    pub(crate) async fn view(&self, host: &Arc<Host>, tenant: TenantId) -> Result<RegionView> {
        let (sender, view) = oneshot::channel();
        {
            let mut all = self.0.lock();
            let waiting = all.entry(tenant).or_insert_with(|| {
                host.runtime.spawn(Box::pin(self.clone().run(host.clone(), tenant)));
                Vec::new()
            });
            // The port bounds only the reads whose clients still wait.
            if waiting.len() == waiting.capacity() {
                waiting.retain(|it| !it.is_canceled());
            }
            waiting.push(sender);
        }
        view.await.unwrap_or(Err(Error::REFUSED))
    }

    async fn run(self, host: Arc<Host>, tenant: TenantId) {
        while let Some(waiting) = self.take_waiters(tenant) {
            let view = host.replicas.view(tenant, Consistency::Linearizable).await;
            waiting.into_iter().for_each(|it| drop(it.send(view.clone())));
        }
    }

    fn take_waiters(&self, tenant: TenantId) -> Option<Waiters> {
        let mut all = self.0.lock();
        let waiting = all.remove(&tenant).filter(|it| !it.is_empty())?;
        all.insert(tenant, Vec::new());
        Some(waiting)
    }
}
