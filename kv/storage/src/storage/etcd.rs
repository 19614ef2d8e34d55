//! Gives [`skerry_etcd`] access to this store's replicas of etcd tenants. Used by both servers and the simulator.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use skerry_etcd::host::{Consistency, RaftStatus, Replicas};
use skerry_etcd::reader::TenantReader;
use skerry_etcd::{Error as EtcdError, Result, TenantId};
use skerry_proto::etcd::{KEY_PREFIX, KEY_SUFFIX};
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
pub use skerry_raftstore::region::policy::RangeId;
use skerry_raftstore::region::policy::{RegionPolicies, RegionPolicy, ReservedRanges};
pub use skerry_raftstore::shared::published::Observer;

use super::{RegionView, ReplicatedStorage, RequestContext, Storage};
use crate::error::{Error, Refusal};

/// Reserves a range for each tenant. Its [`RangeId`] has the same number as the [`TenantId`].
pub const REGION_POLICIES: RegionPolicies = RegionPolicies {
    reserved: Some(&ReservedRanges {
        prefix: KEY_PREFIX,
        suffix: KEY_SUFFIX,
        policy: TENANT_POLICY,
    }),
};

const TENANT_POLICY: RegionPolicy = RegionPolicy {
    // One raft log orders all revisions of a tenant.
    never_splits: true,
    merges_only_when_deleted: true,
    // Every voter serves reads and etcd's watches, from the tenant's own rows.
    broadcasts_commits: true,
    publishes_replicas: true,
    refuses_reads_when_lagging: true,
    skips_change_feed: true,
    // A tenant may have gigabytes.
    is_sized_by_engine: true,
    scales_log_limits: true,
    has_large_snapshots: true,
    installs_snapshots_in_background: true,
};

/// Implements [`Replicas`] over the regions of a [`ReplicatedStorage`]. Each tenant is one region.
pub struct EtcdReplicas {
    storage: Arc<ReplicatedStorage>,
}

impl EtcdReplicas {
    /// Creates the adapter, and allows the store to merge away the regions of deleted tenants.
    pub fn new(storage: Arc<ReplicatedStorage>) -> Arc<EtcdReplicas> {
        storage.store.published().allow_merges(|view, range| {
            TenantReader::new(view, TenantId(range.0)).is_ok_and(|reader| reader.state.is_deleted)
        });
        Arc::new(EtcdReplicas { storage })
    }

    /// Sets the store's one observer, and notifies it of the replicas that are here already.
    pub fn set_observer(&self, observer: Weak<dyn Observer>) {
        self.storage.store.published().observe(observer);
    }

    /// The tenants that have a voter here, in ascending order.
    pub fn tenants(&self) -> Vec<TenantId> {
        self.storage.store.published().ids().into_iter().map(|range| TenantId(range.0)).collect()
    }

    /// Returns the tenant's region, if this store has a voter of it.
    pub fn region(&self, tenant: TenantId) -> Option<Arc<Region>> {
        self.storage.store.published().get(RangeId(tenant.0)).map(|(replica, _)| replica.region)
    }

    /// Returns a function that reports whether the tenant has lost its leader and begun a new term since this call.
    pub fn failover_check(&self, tenant: TenantId) -> impl Fn() -> bool {
        let read_leadership = move || {
            let (replica, _) = self.storage.store.published().get(RangeId(tenant.0))?;
            Some((replica.leaders_lost, replica.term))
        };

        let initial = read_leadership();
        move || match (initial, read_leadership()) {
            (Some((lost_before, term_before)), Some((lost, term))) => {
                lost > lost_before && term > term_before
            }
            _ => false,
        }
    }

    fn context(&self, region: &Region) -> RequestContext {
        RequestContext { store_id: self.storage.store_id, ..RequestContext::for_region(region) }
    }
}

impl Replicas for EtcdReplicas {
    fn status(&self, tenant: TenantId) -> Option<RaftStatus> {
        let (replica, applied_index) = self.storage.store.published().get(RangeId(tenant.0))?;
        Some(RaftStatus {
            leader: replica.leader,
            term: replica.term,
            applied_index,
            transferred_term: replica.transferred_term,
        })
    }

    fn view(
        &self,
        tenant: TenantId,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<RegionView>> {
        Box::pin(async move {
            let store = &self.storage.store;
            if consistency == Consistency::Serializable {
                return store.published_view(RangeId(tenant.0)).ok_or(EtcdError::REFUSED);
            }

            let (replica, _) =
                store.published().get(RangeId(tenant.0)).ok_or(EtcdError::REFUSED)?;
            // Without a leader the read would wait for seconds, although this replica may just have been removed.
            let is_leader = replica.leader.ok_or(EtcdError::REFUSED)? == self.storage.store_id;
            let replica_read = consistency == Consistency::Linearizable && !is_leader;
            let context = RequestContext { replica_read, ..self.context(&replica.region) };
            let view = self.storage.async_snapshot(&context).await.or(Err(EtcdError::REFUSED))?;

            // Counting a read keeps the region from hibernating.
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
        // Other errors are ignored here: the write itself will be refused too, and retried at the next leader.
        !matches!(self.storage.check_disk_space(&self.context(region)), Err(Error::DiskFull { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_of_a_tenant_is_the_reserved_range_with_its_number() {
        for number in [1, 255, 256, u32::MAX - 1] {
            let region = Region {
                start_key: TenantId(number).start_key().to_vec().into(),
                end_key: TenantId(number).end_key().to_vec().into(),
                ..Region::default()
            };
            assert_eq!(REGION_POLICIES.range_of(&region), Some(RangeId(number)));
        }
    }
}
