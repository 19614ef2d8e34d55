//! The requests that change nothing. They skip the sequencer: one view gives both the data and the header's revision.
//!
//! A [`ReadTask`] runs in slices (see `scan`), so it may visit any number of keys.

use std::sync::Arc;

use prost::Message as _;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdpb::{AuthCommand, Credentials};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::{
    AlarmType, HashKvResponse, RangeRequest, StatusResponse, TxnRequest,
};
use skerry_proto::types::Term;
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::message::RegionView;

use crate::auth::{self, Action};
use crate::compare::CompareEvaluator;
use crate::error::{Error, Result, require};
use crate::host::{Consistency, Host};
use crate::large_response::{Outcome, ResponseMemory};
use crate::listing::{CountCache, Listing, ListingProgress};
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, OVERHEAD_BYTES, TenantState};
use crate::scan::{OwnWrites, Scan};
use crate::txn::Evaluation;
use crate::value_cache::{ReplicaKey, ValueCache};

/// The etcd release whose API is implemented. Kubernetes enables features according to this version.
pub const VERSION: &str = "3.7.0";

/// Returns the view that `request` needs. [`Consistency::Leader`] stands for the sequencer.
pub(crate) fn required_consistency(request: &Request) -> Consistency {
    match request {
        Request::Range(range) if range.serializable => Consistency::Serializable,
        Request::Range(_) => Consistency::Linearizable,
        Request::Txn(txn) => txn_consistency(txn),
        Request::Status(_) | Request::HashKv(_) => Consistency::Serializable,
        Request::Defragment(_) => Consistency::Linearizable,
        Request::Auth(AuthCommand { action: Some(Action::CheckUser(_)) }) => {
            Consistency::Serializable
        }
        Request::Auth(command) if auth::is_query(command) => Consistency::Linearizable,
        _ => Consistency::Leader,
    }
}

/// Returns the view that a transaction needs. It skips the sequencer only if all its operations are Ranges.
fn txn_consistency(txn: &TxnRequest) -> Consistency {
    // A transaction that has only compares must not see stale data.
    let mut is_serializable = !txn.success.is_empty() || !txn.failure.is_empty();
    for op in txn.success.iter().chain(&txn.failure) {
        let Some(Op::RequestRange(range)) = &op.request else { return Consistency::Leader };
        is_serializable &= range.serializable;
    }

    if is_serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

/// Whether `request` may change keys, leases or the history. Any kind of request that is not listed counts as a write.
pub fn is_write(request: &Request) -> bool {
    match request {
        Request::Range(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::Alarm(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::HashKv(_) => false,
        Request::Txn(txn) => has_write(txn),
        Request::Auth(command) => !auth::is_query(command),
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

/// The state of a read-only request between two of its slices.
pub(crate) struct ReadTask {
    host: Arc<Host>,
    counts: Arc<CountCache>,
    reader: TenantReader,
    term: Term,
    request: Arc<Request>,
    memory: ResponseMemory,
    /// The progress of a Range.
    listing: Option<Listing>,
    /// The progress of the compares of a Txn.
    comparison: CompareEvaluator,
    /// The progress of a HashKV, with the hash so far.
    hashing: Option<(Scan, u32)>,
}

impl ReadTask {
    pub(crate) fn new(
        host: &Arc<Host>,
        counts: &Arc<CountCache>,
        values: &Arc<ValueCache>,
        tenant: TenantId,
        view: &RegionView,
        request: &Arc<Request>,
        memory: &ResponseMemory,
    ) -> Result<ReadTask> {
        let mut reader = TenantReader::new(view.data.clone(), tenant)?;
        reader.check_open(host.cluster.tenant(tenant).as_deref())?;

        // HashKV bypasses the value cache, because it must reflect the data on disk.
        if !matches!(**request, Request::HashKv(_)) {
            let peer_id = view.region.peer_on_store(host.store_id).map_or(0, |peer| peer.id);
            let replica = ReplicaKey { tenant, peer_id, term: view.term.get() };
            reader.cache = Some((values.clone(), replica));
        }

        // A transaction that cannot defer its listings reads them all in one slice.
        if matches!(**request, Request::Txn(_)) && memory.streamed.is_none() {
            reader.rows.deadline = Some(host.read_deadline());
        }

        Ok(ReadTask {
            host: host.clone(),
            counts: counts.clone(),
            reader,
            term: view.term,
            request: request.clone(),
            memory: memory.clone(),
            listing: None,
            comparison: CompareEvaluator::default(),
            hashing: None,
        })
    }

    /// Fails unless the caller may make this request. The check is not sliced, so it has a deadline.
    pub(crate) fn authorize(&mut self, credentials: &Credentials) -> Result<()> {
        let check_deadline = self.reader.state.is_auth_enabled.then(|| self.host.read_deadline());
        let read_deadline = std::mem::replace(&mut self.reader.rows.deadline, check_deadline);
        let result = auth::authorize(&self.host, &self.reader, credentials, &self.request);
        self.reader.rows.deadline = read_deadline;
        result
    }

    /// Runs the next slice. Returns `None` if another must follow.
    pub(crate) fn advance(&mut self) -> Result<Option<Outcome>> {
        let tenant = self.reader.rows.tenant;
        self.reader.rows.begin_slice(self.host.config.slice_rows);

        let mut outcome = match &*self.request.clone() {
            Request::Range(range) => self.range(range)?,
            Request::Txn(txn) => self.txn(txn)?,
            Request::HashKv(request) => {
                self.hash(request.revision)?.map(|hash| Outcome::Buffered(Response::HashKv(hash)))
            }
            Request::Status(_) => {
                let status = status(&self.host, tenant, &self.reader.state);
                Some(Outcome::Buffered(Response::Status(status)))
            }
            Request::Defragment(_) => {
                let state = &self.reader.state;
                require(state.removed >= state.compacted, Error::COMPACTING)?;
                Some(Outcome::Buffered(Response::Defragment(Default::default())))
            }
            Request::Auth(command) => {
                let reply = auth::query(&self.host, &self.reader, command)?;
                require((self.memory.buffered)(reply.encoded_len()), Error::RESPONSE_TOO_LARGE)?;
                Some(Outcome::Buffered(Response::Auth(reply)))
            }
            _ => unreachable!("all other requests go to the sequencer"),
        };

        if let Some(outcome) = &mut outcome {
            *outcome.header_mut() =
                Some(self.host.header(tenant, self.reader.state.revision, self.term));
        }
        Ok(outcome)
    }

    /// Runs one slice of a Range. A listing that does not fit into memory becomes a large response.
    fn range(&mut self, request: &RangeRequest) -> Result<Option<Outcome>> {
        let ReadTask { host, reader, memory, .. } = self;
        let mut listing = match self.listing.take() {
            Some(listing) => listing,
            None => {
                let mut listing = Listing::new(reader, request.clone(), &OwnWrites::default())?;
                listing.use_count_cache(&self.counts, reader.rows.tenant);
                listing
            }
        };

        let bytes_max = if memory.streamed.is_some() {
            host.config.buffered_range_bytes_max()
        } else {
            usize::MAX
        };
        match listing.build(reader, &|bytes| bytes <= bytes_max && (memory.buffered)(bytes))? {
            ListingProgress::Built(response, _) => {
                Ok(Some(Outcome::Buffered(Response::Range(response))))
            }
            ListingProgress::Paused => {
                self.listing = Some(listing);
                Ok(None)
            }
            ListingProgress::TooLarge => {
                let mut evaluation = Evaluation::new(host, reader, memory);
                evaluation.defer(listing)?;
                evaluation.outcome(Response::Range(Default::default())).map(Some)
            }
        }
    }

    /// Runs one slice of a transaction's compares. Once they are decided, evaluates the selected branch.
    fn txn(&mut self, request: &TxnRequest) -> Result<Option<Outcome>> {
        let Some(succeeded) = self.comparison.advance(&self.reader, &request.compare)? else {
            return Ok(None);
        };

        let mut evaluation = Evaluation::new(&self.host, &self.reader, &self.memory);
        let response = evaluation.branch(request, succeeded)?;
        evaluation.outcome(Response::Txn(response)).map(Some)
    }

    /// Runs one slice of a HashKV. The hash covers the keys at one revision, so it is equal on all replicas, but
    /// differs from the hash that etcd computes.
    fn hash(&mut self, revision: i64) -> Result<Option<HashKvResponse>> {
        let reader = &self.reader;
        let hash_revision = reader.resolve_revision(revision)?;
        let (scan, hash) = self.hashing.get_or_insert_with(|| {
            let scan = Scan::new(KeyRange::default(), hash_revision);
            (scan, crc32c::crc32c(&hash_revision.to_be_bytes()))
        });

        scan.advance(reader, &OwnWrites::default(), |key, candidate| {
            if let Some(entry) = candidate.entry()? {
                let encoded = reader.key_value(key, &entry)?.encode_length_delimited_to_vec();
                *hash = crc32c::crc32c_append(*hash, &encoded);
            }
            CONTINUE
        })?;

        // For the revision of a compaction, etcd repeats the response that it would have given just before.
        let TenantState { compacted, compacted_before, .. } = reader.state;
        let compact_revision = if revision == compacted { compacted_before } else { compacted };
        let response =
            HashKvResponse { header: None, hash: *hash, compact_revision, hash_revision };
        Ok(scan.is_done().then_some(response))
    }
}

fn status(host: &Host, tenant: TenantId, state: &TenantState) -> StatusResponse {
    let raft = host.replicas.status(tenant).unwrap_or_default();
    let mut errors = Vec::new();
    if raft.leader.is_none() {
        errors.push(Error::NO_LEADER.to_string());
    }
    for member in &state.alarms {
        let alarm = AlarmType::as_str_name(&member.alarm());
        errors.push(format!("memberID:{} alarm:{alarm}", member.member_id));
    }

    // The size must not be 0, because etcdctl divides by it.
    let bytes = state.bytes.max(OVERHEAD_BYTES) as i64;
    StatusResponse {
        version: VERSION.into(),
        storage_version: VERSION.into(),
        db_size: bytes,
        db_size_in_use: bytes,
        db_size_quota: host.cluster.tenant(tenant).map_or(0, |record| record.quota_bytes as i64),
        leader: raft.leader.map_or(0, |leader| leader.get()),
        raft_term: raft.term.get(),
        raft_index: raft.applied_index,
        raft_applied_index: raft.applied_index,
        errors,
        downgrade_info: Some(Default::default()),
        ..StatusResponse::default()
    }
}
