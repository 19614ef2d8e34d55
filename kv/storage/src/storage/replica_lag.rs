//! Finds the replicas of a restarted store that have not caught up, for its readiness probe.
//!
//! The scheduler knows only what a replica's log lacks, and from leaders of release 0.2.0 only whether it needs a
//! snapshot. A replica read is exact: it succeeds once the replica has applied all that its leader had committed when
//! the read began.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use skerry_proto::types::StoreId;
use skerry_raftstore::message::RequestContext;

use super::Storage;

/// The most replica reads at once. Each one wakes its region from hibernation.
const CONCURRENT_READS_MAX: usize = 64;

/// Returns the subset of `region_ids` whose replica on this store is still behind, or cannot reach a leader.
pub async fn find_lagging_regions(
    storage: &dyn Storage,
    store_id: StoreId,
    region_ids: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let mut replicas = storage.regions();
    replicas.retain(|region| region_ids.contains(&region.id));

    let mut lagging = BTreeSet::new();
    for batch in replicas.chunks(CONCURRENT_READS_MAX) {
        let reads = batch.iter().map(async |region| {
            let context = RequestContext {
                store_id,
                replica_read: true,
                ..RequestContext::for_region(region)
            };
            storage.async_snapshot(&context).await.is_err().then_some(region.id)
        });
        lagging.extend(join_all(reads).await.into_iter().flatten());
    }
    lagging
}
