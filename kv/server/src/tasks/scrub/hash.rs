//! Hashes a replica in chunks, and decides whether it differs from the others. [`crate::tasks::scrub`] drives this.
//!
//! Replicas are never read at the same moment, and nothing is written to the raft log to synchronize the reads. So a
//! difference counts only if it is *stable*: in every round the local hash is the same, the other replicas agree on a
//! different hash, and the applied indexes show that each replica has caught up with the previous round's reads. A
//! chunk that changes in the meantime proves nothing, and is compared in the next pass.
//!
//! `UnsafeDestroyRange` reaches each store separately, so replicas may differ for a good reason. A store that has
//! executed one leaves its range out of comparisons for a day, which gives the client time to reach the other stores.

use std::sync::Arc;

use bytes::Bytes;
use skerry_base::time::{SystemClock, now_seconds};
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Region;
use skerry_proto::repairpb::{DigestRequest, DigestResponse};
use skerry_proto::types::RegionId;
use skerry_raftstore::Result;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::store::stored::StoredReplicas;
use skerry_storage::raw::value::expiry_of;
use skerry_storage::storage::destroyed_ranges::recently_destroyed;

/// The number of rounds for which a difference must be stable. A key that is alternately set and deleted could look
/// like a stable difference for a few rounds.
pub(crate) const CONFIRMATION_ROUNDS: usize = 8;

/// The most bytes that a digest reads. A healthy replica's chunk is much smaller, so a truncated digest simply fails to
/// match.
const DIGEST_BYTES_MAX: u64 = 64 << 20;

/// A hashed key range of a replica.
pub(crate) struct HashedChunk {
    /// The hash and the applied index. An applied index of 0 means that the hash must not be compared.
    pub digest: DigestResponse,
    /// The chunk's end key. It is the request's end, unless the size limit or a bound of a destroyed range came first.
    pub end: Bytes,
    /// The size of the keys and values that were read.
    pub bytes: u64,
}

/// Returns the requests that together cover all data of a region. Raw pairs that expire before `expiry_min` are left
/// out of the hashes.
pub(crate) fn digest_requests(region: &Arc<Region>, expiry_min: u64) -> Vec<DigestRequest> {
    let mut requests = Vec::new();
    for family in ColumnFamily::DATA {
        let spaces: &[DataSpace] = match family {
            ColumnFamily::Raw if TenantId::from_region(region).is_some() => &DataSpace::ALL,
            ColumnFamily::Raw => &DataSpace::RAW,
            _ => &[DataSpace::Main],
        };

        for space in spaces {
            let KeyRange { start, end } = space.range(&region.start_key, &region.end_key);
            requests.push(DigestRequest {
                receiver: None,
                region_id: region.id,
                version: region.epoch().version,
                family: family.name().to_string(),
                start,
                end,
                expiry_min,
            });
        }
    }
    requests
}

/// Hashes exactly the requested range. Returns `None` if this store has no such replica. Blocks on the disk.
pub(crate) fn digest(
    replicas: &dyn StoredReplicas,
    request: &DigestRequest,
) -> Result<Option<DigestResponse>> {
    let Some(mut chunk) = hash_chunk(replicas, request, DIGEST_BYTES_MAX)? else { return Ok(None) };
    if chunk.end != request.end && chunk.bytes < DIGEST_BYTES_MAX {
        // The chunk ended early below the size limit, so this store has destroyed a part of the range.
        chunk.digest.applied_index = 0;
    }
    Ok(Some(chunk.digest))
}

/// Hashes the first chunk of the requested range. The chunk has at most about `bytes_max`, and lies entirely inside or
/// entirely outside the recently destroyed ranges. Returns `None` if this store has no such replica.
pub(crate) fn hash_chunk(
    replicas: &dyn StoredReplicas,
    request: &DigestRequest,
    bytes_max: u64,
) -> Result<Option<HashedChunk>> {
    let family = ColumnFamily::DATA.into_iter().find(|family| family.name() == request.family);
    let replica = replicas.replica(RegionId::new(request.region_id))?;
    let replica = replica.filter(|replica| replica.view.region.epoch().version == request.version);
    let Some((family, replica)) = family.zip(replica) else { return Ok(None) };

    // End the chunk at the first bound of a destroyed range.
    let mut range = KeyRange { start: request.start.clone(), end: request.end.clone() };
    let destroyed = recently_destroyed(&*replica.view.data, now_seconds(&SystemClock))?;
    let mut is_destroyed = false;
    for bounds in destroyed.iter().filter_map(|range| range.bounds_in(family)) {
        is_destroyed |= bounds.contains(&range.start);
        for bound in [bounds.start, bounds.end] {
            if range.start != bound && range.contains(bound) {
                range.end = Bytes::copy_from_slice(bound);
            }
        }
    }

    let mut cursor = replica.view.data.uncached_cursor(family, &range)?;
    let mut hash = crc64fast::Digest::new();
    let mut bytes = 0;
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid && bytes < bytes_max {
        let key = cursor.key();
        let value = cursor.value();

        // Other stores may already have dropped a pair that is about to expire. The reserved data space holds the data
        // of etcd tenants, which has no expiry.
        let expires_soon = family == ColumnFamily::Raw
            && !DataSpace::Reserved.contains(key)
            && expiry_of(value).is_some_and(|expiry| expiry < request.expiry_min);
        if !expires_soon {
            for part in [key, value] {
                hash.write(&(part.len() as u64).to_le_bytes());
                hash.write(part);
            }
        }

        bytes += (key.len() + value.len()) as u64;
        is_valid = cursor.next()?;
    }

    let end = if is_valid { Bytes::copy_from_slice(cursor.key()) } else { range.end };
    let applied_index = if is_destroyed { 0 } else { replica.applied_index };
    Ok(Some(HashedChunk {
        digest: DigestResponse { applied_index, hash: hash.sum64() },
        end,
        bytes,
    }))
}

/// Whether the local replica [`differs`] from the others, while those agree. That takes at least two others: of two
/// replicas that differ, either may be wrong.
pub(crate) fn is_outvoted(rounds: &[Vec<DigestResponse>]) -> bool {
    let Some([_local, other, rest @ ..]) = rounds.first().map(Vec::as_slice) else { return false };
    let others_agree = !rest.is_empty() && rest.iter().all(|digest| digest.hash == other.hash);
    others_agree && differs(rounds)
}

/// Whether the local replica differs from the next one for a reason other than lag. Each round has one digest per
/// replica, beginning with the local one.
pub(crate) fn differs(rounds: &[Vec<DigestResponse>]) -> bool {
    let Some([local, other, ..]) = rounds.first().map(Vec::as_slice) else { return false };
    local.hash != other.hash && rounds.windows(2).all(|pair| is_stable(&pair[0], &pair[1]))
}

/// Whether no hash has changed between two rounds, although every replica has applied all entries that any replica had
/// applied in the earlier round.
fn is_stable(earlier: &[DigestResponse], later: &[DigestResponse]) -> bool {
    let earlier_hashes = earlier.iter().map(|digest| digest.hash);
    let later_hashes = later.iter().map(|digest| digest.hash);
    let earlier_index_max = earlier.iter().map(|digest| digest.applied_index).max();
    let later_index_min = later.iter().map(|digest| digest.applied_index).min();
    earlier_hashes.eq(later_hashes) && later_index_min >= earlier_index_max
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::Peer;
    use skerry_raftstore::engine::{Durability, WriteBatch};
    use skerry_raftstore::store::Store;
    use skerry_raftstore::store::bootstrap::bootstrap;
    use skerry_storage::raw::value::StoredValue;
    use skerry_storage::storage::destroyed_ranges::record_destroyed_ranges;

    use super::*;

    #[test]
    fn a_row_of_an_etcd_tenant_counts_even_if_it_looks_expired() {
        let directory = tempfile::tempdir().unwrap();
        let tenant = TenantId(1);
        let parts = crate::fixtures::store_parts(directory.path());

        let [start_key, end_key] =
            [tenant.start_key(), tenant.end_key()].map(|key| key.to_vec().into());
        let peers = vec![Peer { id: 3, store_id: parts.store_id.get(), ..Peer::default() }];
        let region = Arc::new(Region { id: 2, start_key, end_key, peers, ..Region::default() });
        bootstrap(&*parts.engine, &*parts.log, &region).unwrap();

        let mut batch = WriteBatch::new();
        let expired = StoredValue::new("v".into(), 1, 1).encode();
        for space in DataSpace::ALL {
            batch.put(ColumnFamily::Raw, space.key(&region.start_key), expired.clone());
        }
        parts.engine.write(batch, Durability::Buffered).unwrap();

        let stored = Store::open(parts).unwrap().handle().stored_replicas();
        let mut counted = digest_requests(&region, 100);
        counted.retain(|request| {
            hash_chunk(&*stored, request, u64::MAX).unwrap().unwrap().digest.hash != 0
        });

        assert!(matches!(&counted[..], [only] if DataSpace::Reserved.contains(&only.start)));
    }

    #[test]
    fn only_a_destroyed_range_is_left_out_of_comparisons() {
        let directory = tempfile::tempdir().unwrap();
        let parts = crate::fixtures::store_parts(directory.path());
        let peers = vec![Peer { id: 3, store_id: parts.store_id.get(), ..Peer::default() }];
        let region = Arc::new(Region { id: 2, peers, ..Region::default() });
        bootstrap(&*parts.engine, &*parts.log, &region).unwrap();
        let destroyed = [KeyRange::new("zb", "zd")];
        record_destroyed_ranges(&*parts.engine, &destroyed, now_seconds(&SystemClock)).unwrap();
        let stored = Store::open(parts).unwrap().handle().stored_replicas();

        let mut left_out = Vec::new();
        for mut request in digest_requests(&region, 0) {
            // Another store, which has destroyed nothing yet, may request a wider chunk.
            let overlaps = request.family == "raw" && request.start == "z";
            assert_eq!(digest(&*stored, &request).unwrap().unwrap().applied_index == 0, overlaps);

            while request.start != request.end {
                let chunk = hash_chunk(&*stored, &request, u64::MAX).unwrap().unwrap();
                if chunk.digest.applied_index == 0 {
                    left_out.push(KeyRange::new(request.start, chunk.end.clone()));
                }
                request.start = chunk.end;
            }
        }
        assert_eq!(left_out, destroyed);
    }

    /// Each replica is given as its applied index and its hash.
    fn is_outvoted_in(rounds: &[&[(u64, u64)]]) -> bool {
        let digest = |&(applied_index, hash): &(u64, u64)| DigestResponse { applied_index, hash };
        is_outvoted(
            &rounds.iter().map(|round| round.iter().map(digest).collect()).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn only_a_stable_difference_from_two_other_replicas_counts() {
        let first: &[_] = &[(10, 1), (11, 2), (12, 2)];
        assert!(
            is_outvoted_in(&[first, &[(12, 1), (15, 2), (14, 2)]]),
            "writes to other chunks do not matter"
        );
        assert!(!is_outvoted_in(&[first, &[(11, 1), (15, 2), (14, 2)]]), "this replica only lags");
        assert!(!is_outvoted_in(&[first, &[(12, 1), (11, 2), (14, 2)]]), "another one lags");
        assert!(
            !is_outvoted_in(&[first, &[(12, 3), (15, 2), (14, 2)]]),
            "the chunk is being written"
        );
        assert!(!is_outvoted_in(&[&[(10, 1), (10, 2), (10, 3)]]), "the others disagree");
        assert!(!is_outvoted_in(&[&[(10, 1), (10, 2)]]), "either may be wrong");
        assert!(!is_outvoted_in(&[&[(10, 1), (10, 1), (10, 1)]]));
    }
}
