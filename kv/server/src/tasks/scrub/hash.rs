//! Hashes a replica piece by piece, and judges whether it differs from the others. [`crate::tasks::scrub`] drives this.
//!
//! Replicas are never read at the same moment, and nothing is written to the log to make them. So a difference counts
//! only if it *stands still*: round after round the own hash is the same, the others all have one other hash, and the
//! applied indexes show that each replica has caught up with the others' previous reads. A piece that changes meanwhile
//! proves nothing, and is compared in the next pass.
//!
//! `UnsafeDestroyRange` reaches each store by itself, so replicas may differ for a good reason. A store that has
//! executed one leaves its range out of comparisons for a day, which gives the client time to reach the others.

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

/// For how many rounds a difference must stand still. A key that is set and deleted in turns could fake a few.
pub(crate) const CONFIRMATION_ROUNDS: usize = 8;

/// The most that a digest reads. The piece of a healthy replica is much smaller, so a cut one just fails to match.
const DIGEST_BYTES_MAX: u64 = 64 << 20;

/// A hashed piece of a replica.
pub(crate) struct HashedChunk {
    /// Has the applied index 0 if it must not be compared.
    pub digest: DigestResponse,
    /// Where it ends: where the request does, unless it has become too large or met a destroyed range before.
    pub end: Bytes,
    pub bytes: u64,
}

/// The requests that together cover all data of a region.
pub(crate) fn digest_requests(region: &Arc<Region>, expiry_min: u64) -> Vec<DigestRequest> {
    let request = |family: ColumnFamily, space: DataSpace| {
        let (start, end) = space.range(&region.start_key, &region.end_key);
        let region_id = region.id;
        let version = region.epoch().version;
        let family = family.name().to_string();
        DigestRequest { receiver: None, region_id, version, family, start, end, expiry_min }
    };
    let spaces = |family| match family {
        ColumnFamily::Raw if TenantId::from_region(region).is_some() => &DataSpace::ALL[..],
        ColumnFamily::Raw => &DataSpace::RAW,
        _ => &[DataSpace::Main],
    };
    ColumnFamily::DATA
        .into_iter()
        .flat_map(|it| spaces(it).iter().map(move |space| request(it, *space)))
        .collect()
}

/// Hashes exactly the requested range. Returns `None` if this store has no such replica. Blocks on the disk.
pub(crate) fn digest(
    replicas: &dyn StoredReplicas,
    request: &DigestRequest,
) -> Result<Option<DigestResponse>> {
    let Some(mut piece) = hash_chunk(replicas, request, DIGEST_BYTES_MAX)? else { return Ok(None) };
    if piece.end != request.end && piece.bytes < DIGEST_BYTES_MAX {
        // A part of the range was destroyed here.
        piece.digest.applied_index = 0;
    }
    Ok(Some(piece.digest))
}

/// Like [`digest`], for the first piece of the range. That has about `bytes_max` at most, and lies either inside or
/// outside the recently destroyed ranges.
pub(crate) fn hash_chunk(
    replicas: &dyn StoredReplicas,
    request: &DigestRequest,
    bytes_max: u64,
) -> Result<Option<HashedChunk>> {
    let family = ColumnFamily::DATA.into_iter().find(|family| family.name() == request.family);
    let replica = replicas.replica(RegionId::new(request.region_id))?;
    let replica = replica.filter(|it| it.view.region.epoch().version == request.version);
    let Some((family, replica)) = family.zip(replica) else { return Ok(None) };

    let mut range = KeyRange { start: request.start.clone(), end: request.end.clone() };
    let destroyed = recently_destroyed(&*replica.view.view, now_seconds(&SystemClock))?;
    let mut is_destroyed = false;
    for bounds in destroyed.iter().filter_map(|range| range.bounds_in(family)) {
        is_destroyed |= bounds.contains(&range.start);
        for bound in [bounds.start, bounds.end] {
            if range.start != bound && range.contains(bound) {
                range.end = Bytes::copy_from_slice(bound);
            }
        }
    }

    let mut cursor = replica.view.view.uncached_cursor(family, &range)?;
    let mut hash = crc64fast::Digest::new();
    let mut bytes = 0;
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid && bytes < bytes_max {
        let key = cursor.key();
        let value = cursor.value();
        let expires = family == ColumnFamily::Raw
            && !DataSpace::Reserved.contains(key)
            && expiry_of(value).is_some_and(|at| at < request.expiry_min);
        for part in [key, value].into_iter().filter(|_| !expires) {
            hash.write(&(part.len() as u64).to_le_bytes());
            hash.write(part);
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

/// Whether the first replica of each round is the odd one out, as the module documentation describes it. Needs at least
/// two others: of two replicas that differ, either may be wrong.
pub(crate) fn is_outvoted(rounds: &[Vec<DigestResponse>]) -> bool {
    differs(rounds)
        && rounds[0].len() > 2
        && rounds[0][2..].iter().all(|it| it.hash == rounds[0][1].hash)
}

/// Whether the first replica of each round differs from the second for another reason than lag.
pub(crate) fn differs(rounds: &[Vec<DigestResponse>]) -> bool {
    let Some([own, other, ..]) = rounds.first().map(Vec::as_slice) else { return false };
    let stands_still = |round: &Vec<DigestResponse>| {
        round.iter().map(|it| it.hash).eq(rounds[0].iter().map(|it| it.hash))
    };
    let has_caught_up = |pair: &[Vec<DigestResponse>]| {
        let [before, after] =
            [&pair[0], &pair[1]].map(|round| round.iter().map(|it| it.applied_index));
        after.min() >= before.max()
    };
    own.hash != other.hash
        && rounds.iter().all(stands_still)
        && rounds.windows(2).all(has_caught_up)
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
        let home = tempfile::tempdir().unwrap();
        let tenant = TenantId(1);
        let parts = crate::fixtures::store_parts(home.path());
        let [start_key, end_key] =
            [tenant.start_key(), tenant.end_key()].map(|it| it.to_vec().into());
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
        counted.retain(|it| hash_chunk(&*stored, it, u64::MAX).unwrap().unwrap().digest.hash != 0);
        assert!(matches!(&counted[..], [only] if DataSpace::Reserved.contains(&only.start)));
    }

    #[test]
    fn only_a_destroyed_range_is_left_out_of_comparisons() {
        let home = tempfile::tempdir().unwrap();
        let parts = crate::fixtures::store_parts(home.path());
        let peers = vec![Peer { id: 3, store_id: parts.store_id.get(), ..Peer::default() }];
        let region = Arc::new(Region { id: 2, peers, ..Region::default() });
        bootstrap(&*parts.engine, &*parts.log, &region).unwrap();
        let destroyed = [KeyRange::new("zb", "zd")];
        record_destroyed_ranges(&*parts.engine, &destroyed, now_seconds(&SystemClock)).unwrap();
        let stored = Store::open(parts).unwrap().handle().stored_replicas();

        let mut left_out = Vec::new();
        for mut request in digest_requests(&region, 0) {
            // Another store, which has destroyed nothing yet, may ask for a wider piece.
            let overlaps = request.family == "raw" && request.start == "z";
            assert_eq!(digest(&*stored, &request).unwrap().unwrap().applied_index == 0, overlaps);

            while request.start != request.end {
                let piece = hash_chunk(&*stored, &request, u64::MAX).unwrap().unwrap();
                if piece.digest.applied_index == 0 {
                    left_out.push(KeyRange::new(request.start, piece.end.clone()));
                }
                request.start = piece.end;
            }
        }
        assert_eq!(left_out, destroyed);
    }

    /// Each replica is given as its applied index and its hash.
    fn is_odd(rounds: &[&[(u64, u64)]]) -> bool {
        let digest = |&(applied_index, hash): &(u64, u64)| DigestResponse { applied_index, hash };
        is_outvoted(
            &rounds.iter().map(|round| round.iter().map(digest).collect()).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn only_a_difference_that_stands_still_against_two_others_counts() {
        let first: &[_] = &[(10, 1), (11, 2), (12, 2)];
        assert!(
            is_odd(&[first, &[(12, 1), (15, 2), (14, 2)]]),
            "writes to other pieces do not matter"
        );
        assert!(!is_odd(&[first, &[(11, 1), (15, 2), (14, 2)]]), "this replica only lags");
        assert!(!is_odd(&[first, &[(12, 1), (11, 2), (14, 2)]]), "another one lags");
        assert!(!is_odd(&[first, &[(12, 3), (15, 2), (14, 2)]]), "the piece is being written");
        assert!(!is_odd(&[&[(10, 1), (10, 2), (10, 3)]]), "the others disagree");
        assert!(!is_odd(&[&[(10, 1), (10, 2)]]), "either may be wrong");
        assert!(!is_odd(&[&[(10, 1), (10, 1), (10, 1)]]));
    }
}
