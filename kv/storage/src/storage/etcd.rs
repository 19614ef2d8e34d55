//! The replicas of etcd's tenants, as [`skerry_etcd`] needs them. Servers and the simulator both use this.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use skerry_etcd::host::{Consistency, RaftStatus, Replicas};
use skerry_etcd::reader::TenantReader;
use skerry_etcd::{Error as EtcdError, Result, TenantId};
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
pub use skerry_raftstore::shared::published::Observer;

use super::{RegionView, ReplicatedStorage, RequestContext, Storage};
use crate::error::{Error, Refusal};

pub struct EtcdReplicas {
    storage: Arc<ReplicatedStorage>,
}

impl EtcdReplicas {
    pub fn new(storage: Arc<ReplicatedStorage>) -> Arc<EtcdReplicas> {
        storage.store.tenants().allow_merges(|view, tenant| {
            TenantReader::new(view, tenant).is_ok_and(|reader| reader.state.is_deleted)
        });
        Arc::new(EtcdReplicas { storage })
    }

    /// Sets the store's one observer, and notifies it of the replicas that are here already.
    pub fn set_observer(&self, observer: Weak<dyn Observer>) {
        self.storage.store.tenants().observe(observer);
    }

    /// The tenants that have a voter here, in ascending order.
    pub fn tenants(&self) -> Vec<TenantId> {
        self.storage.store.tenants().ids()
    }

    pub fn region(&self, tenant: TenantId) -> Option<Arc<Region>> {
        self.storage.store.tenants().get(tenant).map(|(replica, _)| replica.region)
    }

    /// Returns a check for whether, from now on, the tenant's leader has been lost and another term begun.
    pub fn failover_check(&self, tenant: TenantId) -> impl Fn() -> bool {
        let read = move || {
            self.storage.store.tenants().get(tenant).map(|(it, _)| (it.leaders_lost, it.term))
        };
        let before = read();
        move || before.zip(read()).is_some_and(|(before, now)| now.0 > before.0 && now.1 > before.1)
    }

    fn context(&self, region: &Region) -> RequestContext {
        RequestContext { store_id: self.storage.store_id, ..RequestContext::for_region(region) }
    }
}

impl Replicas for EtcdReplicas {
    fn status(&self, tenant: TenantId) -> Option<RaftStatus> {
        let (replica, applied_index) = self.storage.store.tenants().get(tenant)?;
        Some(RaftStatus { leader: replica.leader, term: replica.term, applied_index })
    }

    fn view(
        &self,
        tenant: TenantId,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<RegionView>> {
        Box::pin(async move {
            let store = &self.storage.store;
            if consistency == Consistency::Serializable {
                return store.tenant_view(tenant).ok_or(EtcdError::REFUSED);
            }
            let (replica, _) = store.tenants().get(tenant).ok_or(EtcdError::REFUSED)?;
            // Without a leader the read would wait for seconds, although this replica may just have been removed.
            let leads = replica.leader.ok_or(EtcdError::REFUSED)? == self.storage.store_id;
            let replica_read = consistency == Consistency::Linearizable && !leads;
            let context = RequestContext { replica_read, ..self.context(&replica.region) };
            let view = self.storage.async_snapshot(&context).await.or(Err(EtcdError::REFUSED))?;
            // Keeps the region awake.
            view.reads.record(1, 0);
            Ok(view)
        })
    }

    fn write(
        &self,
        region: &Region,
        term: Option<Term>,
        batch: WriteBatch,
    ) -> BoxFuture<'_, Result<()>> {
        let context = RequestContext { term, ..self.context(region) };
        Box::pin(async move {
            let permit = self.storage.permits().acquire(batch.byte_size()).await;
            self.storage.async_write(&context, batch, permit).await.map_err(|error| match error {
                Error::Unknown(_) => EtcdError::TIMEOUT,
                Error::DiskFull { .. } => EtcdError::NO_SPACE,
                Error::Refused(Refusal::EntryTooLarge { .. }) => EtcdError::REQUEST_TOO_LARGE,
                _ => EtcdError::REFUSED,
            })
        })
    }

    fn has_space(&self, region: &Region) -> bool {
        // After any other refusal the write itself is refused too, and is repeated at the next leader.
        !matches!(self.storage.check_disk_space(&self.context(region)), Err(Error::DiskFull { .. }))
    }
}
