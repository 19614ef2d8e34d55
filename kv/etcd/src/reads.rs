//! The requests that change nothing. They skip the sequencer: one view gives both the data and the header's revision.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use prost::Message as _;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::{
    AlarmType, HashKvResponse, RangeRequest, RangeResponse, StatusResponse, TxnRequest,
};
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result, require};
use crate::host::{Allowance, Consistency, Host, lock};
use crate::reader::{Reader, key_after};
use crate::rows::{CONTINUE, OVERHEAD_BYTES, State};
use crate::txn::{Evaluation, has_filters, needs_sorting};
use crate::values::ValueCache;

/// The release of etcd whose API this is. Kubernetes turns features on by it.
pub const VERSION: &str = "3.7.0";
/// The listings whose counts a store remembers, and the most bytes of their two keys.
const COUNTS_MAX: usize = 1_024;
const COUNT_KEY_BYTES_MAX: usize = 2 << 10;

/// Returns the view that `request` needs. [`Consistency::Leader`] stands for the sequencer.
pub(crate) fn consistency(request: &Request) -> Consistency {
    let of = |is_serializable| {
        if is_serializable { Consistency::Serializable } else { Consistency::Linearizable }
    };
    match request {
        Request::Range(range) => of(range.serializable),
        Request::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure).peekable();
            // Compares alone must not see the past.
            let has_ops = ops.peek().is_some();
            let is_serializable = ops.try_fold(has_ops, |all, op| match &op.request {
                Some(Op::RequestRange(range)) => Some(all && range.serializable),
                _ => None,
            });
            is_serializable.map_or(Consistency::Leader, of)
        }
        Request::Status(_) | Request::HashKv(_) => Consistency::Serializable,
        Request::Defragment(_) => Consistency::Linearizable,
        _ => Consistency::Leader,
    }
}

/// Whether `request` may change keys, leases or the history. A new kind of request does, until it is listed here.
pub(crate) fn is_write(request: &Request) -> bool {
    match request {
        Request::Range(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::Alarm(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::HashKv(_) => false,
        Request::Txn(txn) => has_write(txn),
        _ => true,
    }
}

fn has_write(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestRange(_)) => false,
        Some(Op::RequestTxn(nested)) => has_write(nested),
        _ => true,
    })
}

/// The number of keys after the last page of recent listings. Each page tells that count, so without this memory a
/// listing would take quadratic time.
#[derive(Default)]
pub(crate) struct Counts(Mutex<VecDeque<(Listing, i64)>>);

/// A tenant, a revision, and the `key` and `range_end` of the next page.
type Listing = (TenantId, i64, Vec<u8>, Vec<u8>);

impl Counts {
    fn range(
        &self,
        tenant: TenantId,
        evaluation: &Evaluation,
        request: &RangeRequest,
    ) -> Result<RangeResponse> {
        if request.limit <= 0
            || request.range_end.is_empty()
            || needs_sorting(request)
            || has_filters(request)
        {
            return evaluation.range(request, None);
        }
        let revision = evaluation.reader.resolve(request.revision)?;
        let mut listing = (tenant, revision, request.key.to_vec(), request.range_end.to_vec());
        let known = lock(&self.0).iter().find(|it| it.0 == listing).map(|(_, count)| *count);
        let response = evaluation.range(request, known)?;
        if let Some(last) = response.kvs.last()
            && response.more
            && last.key.len() + request.range_end.len() <= COUNT_KEY_BYTES_MAX
        {
            let mut counts = lock(&self.0);
            counts.retain(|it| it.0 != listing);
            counts.truncate(COUNTS_MAX - 1);
            listing.2 = key_after(&last.key).into();
            counts.push_front((listing, response.count - request.limit));
        }
        Ok(response)
    }
}

pub(crate) fn serve(
    host: &Host,
    counts: &Counts,
    values: &Arc<ValueCache>,
    tenant: TenantId,
    view: &RegionView,
    request: &Request,
    allowance: &Allowance,
) -> Result<Response> {
    let (mut reader, record) =
        (Reader::new(view.view.clone(), tenant)?, host.cluster.tenant(tenant));
    reader.check_open(record.as_deref())?;
    reader.rows.deadline = Some(host.read_deadline());
    // A hash is to show what is on the disk.
    if !matches!(request, Request::HashKv(_)) {
        let peer_id = view.region.peer_on_store(host.store_id).map_or(0, |peer| peer.id);
        reader.cache = Some((values.clone(), (tenant, peer_id, view.term.get())));
    }
    let (state, mut evaluation) = (&reader.state, Evaluation::new(&reader, allowance));
    let mut response = match request {
        Request::Range(range) => Response::Range(counts.range(tenant, &evaluation, range)?),
        Request::Txn(txn) => Response::Txn(evaluation.txn(txn)?),
        Request::Status(_) => Response::Status(StatusResponse {
            db_size_quota: record.map_or(0, |record| record.quota_bytes as i64),
            ..status(host, tenant, state)
        }),
        Request::HashKv(request) => Response::HashKv(hash(&reader, request.revision)?),
        Request::Defragment(_) => {
            require(state.removed >= state.compacted, Error::COMPACTING)?;
            Response::Defragment(Default::default())
        }
        _ => unreachable!("it goes to the sequencer"),
    };
    *response.header_mut() = Some(host.header(tenant, state.revision, view.term));
    Ok(response)
}

fn status(host: &Host, tenant: TenantId, state: &State) -> StatusResponse {
    let raft = host.replicas.status(tenant).unwrap_or_default();
    let alarms = state.alarms.iter().map(|it| {
        format!("memberID:{} alarm:{}", it.member_id, AlarmType::as_str_name(&it.alarm()))
    });
    // Never 0: etcdctl divides by it.
    let bytes = state.bytes.max(OVERHEAD_BYTES) as i64;
    StatusResponse {
        version: VERSION.into(),
        storage_version: VERSION.into(),
        db_size: bytes,
        db_size_in_use: bytes,
        leader: raft.leader.map_or(0, |leader| leader.get()),
        raft_term: raft.term.get(),
        raft_index: raft.applied_index,
        raft_applied_index: raft.applied_index,
        errors: raft
            .leader
            .is_none()
            .then(|| Error::NO_LEADER.to_string())
            .into_iter()
            .chain(alarms)
            .collect(),
        downgrade_info: Some(Default::default()),
        ..StatusResponse::default()
    }
}

/// Covers the keys at one revision. So it is the same on all replicas, but is not etcd's number.
fn hash(reader: &Reader, revision: i64) -> Result<HashKvResponse> {
    let hash_revision = reader.resolve(revision)?;
    let mut hash = crc32c::crc32c(&hash_revision.to_be_bytes());
    reader.keys(&KeyRange::default(), hash_revision, |kv| {
        hash = crc32c::crc32c_append(hash, &kv.encode_length_delimited_to_vec());
        CONTINUE
    })?;
    // For the revision of a compaction, etcd repeats the response that it would have given just before.
    let State { compacted, compacted_before, .. } = reader.state;
    let compact_revision = if revision == compacted { compacted_before } else { compacted };
    Ok(HashKvResponse { header: None, hash, compact_revision, hash_revision })
}
