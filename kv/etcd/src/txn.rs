//! Evaluates Range, Put, DeleteRange and Txn: computes the response, and the [`WriteStep`]s that `writer`
//! turns into rows.
//!
//! All compares, nested ones too, see the tenant as it was before the request. Its operations see its earlier writes.
//! A deleted range is noted as a range, so memory grows only with the request and its response.
//! A [listing](crate::listing) that is too large or too long is *deferred*: `large_response` reads it later, from the
//! same view.
//!
//! **Invariant.** Evaluation changes nothing, so a request that fails halfway has no effect. Checked by
//! `requests_match_the_golden_scripts`.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};

use crate::compare::CompareEvaluator;
use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::large_response::{LargeResponse, Outcome, ResponseMemory};
use crate::listing::{Listing, ListingProgress, PAIR_BYTES};
use crate::reader::{Entry, TenantReader, key_range};
use crate::rows::{CONTINUE, KeyVersion, LogPosition, STOP, WriteStep};
use crate::scan::OwnWrites;

/// One request during its evaluation.
pub(crate) struct Evaluation<'a> {
    host: &'a Arc<Host>,
    pub(crate) reader: &'a TenantReader,
    memory: &'a ResponseMemory,
    /// The memory of the buffered part of the response so far.
    response_bytes: Cell<usize>,
    own_writes: OwnWrites,
    /// The rows that listings may still read before they are deferred.
    rows_left: usize,
    /// The number of Ranges, Puts and DeleteRanges that have been evaluated.
    operation_count: usize,
    /// The deferred listings, each with the number of its operation.
    deferred: Vec<(usize, Listing)>,
    /// The memory of the deferred listings.
    deferred_bytes: usize,
    has_deferred_lease_keys: bool,
    /// The changes to write if the whole request succeeds.
    pub(crate) steps: Vec<WriteStep>,
    /// The bytes that the steps add to the tenant's size.
    pub(crate) quota_bytes: u64,
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(
        host: &'a Arc<Host>,
        reader: &'a TenantReader,
        memory: &'a ResponseMemory,
    ) -> Evaluation<'a> {
        Evaluation {
            host,
            reader,
            memory,
            response_bytes: Cell::new(0),
            own_writes: OwnWrites::default(),
            rows_left: if memory.streamed.is_some() { host.config.slice_rows } else { usize::MAX },
            operation_count: 0,
            deferred: Vec::new(),
            deferred_bytes: 0,
            has_deferred_lease_keys: false,
            steps: Vec::new(),
            quota_bytes: 0,
        }
    }

    /// Evaluates the compares of a transaction, and then the branch that they select.
    pub(crate) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        // Compares decide what is written, so they cannot be deferred.
        self.reader.rows.begin_slice(usize::MAX);
        let succeeded = CompareEvaluator::default().advance(self.reader, &request.compare)?;
        self.branch(request, succeeded.expect("an unlimited slice never pauses"))
    }

    /// Evaluates the operations that the result of the compares selects.
    pub(crate) fn branch(&mut self, request: &TxnRequest, succeeded: bool) -> Result<TxnResponse> {
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for op in branch.iter().flat_map(|op| &op.request) {
            let response = match op {
                Op::RequestRange(range) => {
                    // As in etcd, a negative revision counts as compacted only inside a transaction.
                    require(
                        range.revision == 0 || range.revision >= self.reader.state.compacted,
                        Error::COMPACTED,
                    )?;
                    let range_response = self.list(range.clone())?.unwrap_or_default();
                    OpResponse::ResponseRange(RangeResponse {
                        header: self.header(),
                        ..range_response
                    })
                }
                Op::RequestPut(put) => OpResponse::ResponsePut(self.put(put)?),
                Op::RequestDeleteRange(delete) => {
                    OpResponse::ResponseDeleteRange(self.delete_range(delete)?)
                }
                Op::RequestTxn(txn) => OpResponse::ResponseTxn(self.txn(txn)?),
            };
            if !matches!(op, Op::RequestTxn(_)) {
                self.operation_count += 1;
            }
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        let PutRequest { key, lease, ignore_value, ignore_lease, .. } = request;
        require(*lease == 0 || self.reader.lease(*lease)?.is_some(), Error::LEASE_NOT_FOUND)?;

        // Validation rules out an earlier put of the key in this request, so only its deletes can hide the head.
        let head = self
            .reader
            .head(key)?
            .filter(|head| head.is_put() && !self.own_writes.deleted.contains(key));
        require(head.is_some() || !(*ignore_value || *ignore_lease), Error::KEY_NOT_FOUND)?;

        let mut prev_kv = None;
        if request.prev_kv {
            let range_response =
                self.list(RangeRequest { key: key.clone(), ..Default::default() })?;
            prev_kv = range_response.and_then(|mut range_response| range_response.kvs.pop());
        }

        let value = match head {
            Some(version) if *ignore_value => {
                self.reserve(PAIR_BYTES + key.len() + version.value_bytes as usize)?;
                self.reader.value(&Entry { version, value: None })?
            }
            _ => request.value.clone(),
        };

        let position = LogPosition::revision_start(self.reader.state.revision + 1);
        let version = KeyVersion::put(head, position, request);
        self.quota_bytes += version.quota_bytes(key);
        self.own_writes.puts.insert(key.clone(), Entry { version, value: Some(value) });
        self.steps.push(WriteStep::Put(request.clone()));
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    pub(crate) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse> {
        let range_response = self.list(RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            count_only: !request.prev_kv,
            ..Default::default()
        })?;

        // Deleting nothing takes no revision. So even a deferred listing is read up to its first key.
        let has_keys = match &range_response {
            Some(range_response) => range_response.count > 0,
            None => {
                let (_, listing) = self.deferred.last_mut().expect("the listing was just deferred");
                let mut is_counted = false;
                while !is_counted && listing.summary().count == 0 {
                    self.reader.rows.begin_slice(self.host.config.slice_rows);
                    is_counted = listing.count(self.reader)?;
                }
                listing.summary().count > 0
            }
        };
        if has_keys {
            self.own_writes.delete(key_range(&request.key, &request.range_end));
            self.steps.push(WriteStep::Delete(request.clone()));
        }

        let RangeResponse { count, kvs, .. } = range_response.unwrap_or_default();
        Ok(DeleteRangeResponse { header: self.header(), deleted: count, prev_kvs: kvs })
    }

    /// Returns the response to `request` without a header, or `None` if its listing is deferred.
    fn list(&mut self, request: RangeRequest) -> Result<Option<RangeResponse>> {
        let rows = &self.reader.rows;
        let mut listing = Listing::new(self.reader, request, &self.own_writes)?;

        // A small response is not deferred for lack of memory: it is cheaper to wait before anything is written.
        let lacks_memory = Cell::new(false);
        let fits = |listing_bytes| {
            let bytes = self.response_bytes.get() + listing_bytes;
            if self.memory.streamed.is_some() && bytes > self.host.config.buffered_txn_bytes_max() {
                return false;
            }
            lacks_memory.set(!(self.memory.buffered)(bytes));
            !lacks_memory.get()
        };

        let rows_before = rows.read_count.get();
        rows.begin_slice(self.rows_left);
        let progress = listing.build(self.reader, &fits)?;
        self.rows_left = self.rows_left.saturating_sub(rows.read_count.get() - rows_before);
        require(!lacks_memory.get(), Error::RESPONSE_TOO_LARGE)?;

        match progress {
            ListingProgress::Built(response, bytes) => {
                self.response_bytes.set(self.response_bytes.get() + bytes);
                Ok(Some(response))
            }
            ListingProgress::Paused | ListingProgress::TooLarge => {
                self.defer(listing)?;
                Ok(None)
            }
        }
    }

    /// Returns the keys of a lease, or none if they are too many and are left to `large_response`.
    pub(crate) fn lease_keys(&mut self, lease: i64) -> Result<Vec<Bytes>> {
        let mut keys = Vec::new();
        let mut is_large = false;
        self.reader.scan_lease_keys(lease, &[], |key| {
            let bytes = size_of::<Bytes>() + key.len();
            is_large = self.memory.streamed.is_some()
                && self.response_bytes.get() + bytes > self.host.config.buffered_txn_bytes_max();
            if is_large {
                return STOP;
            }
            self.reserve(bytes)?;
            keys.push(Bytes::copy_from_slice(key));
            CONTINUE
        })?;

        self.has_deferred_lease_keys = is_large;
        Ok(if is_large { Vec::new() } else { keys })
    }

    /// Leaves the listing of the current operation to `large_response`.
    pub(crate) fn defer(&mut self, mut listing: Listing) -> Result<()> {
        self.deferred_bytes += listing.defer();
        self.deferred.push((self.operation_count, listing));
        self.reserve_streamed()
    }

    /// Joins `response` and the deferred listings. Call it before the steps are written.
    pub(crate) fn outcome(&mut self, response: Response) -> Result<Outcome> {
        if self.deferred.is_empty() && !self.has_deferred_lease_keys {
            return Ok(Outcome::Buffered(response));
        }

        self.reserve_streamed()?;
        Ok(Outcome::Large(Box::new(LargeResponse {
            host: self.host.clone(),
            tenant: self.reader.rows.tenant,
            reader: self.reader.fork(),
            skeleton: response,
            listings: std::mem::take(&mut self.deferred),
            has_written: !self.steps.is_empty(),
        })))
    }

    /// Reserves the memory that a [`LargeResponse`] would hold, including the rows of earlier requests in the batch.
    fn reserve_streamed(&self) -> Result<()> {
        let allowance = self.memory.streamed.as_ref().ok_or(Error::RESPONSE_TOO_LARGE)?;
        let skeleton_bytes =
            self.response_bytes.get() + self.operation_count * size_of::<ResponseOp>();
        let bytes = skeleton_bytes + self.deferred_bytes + self.reader.rows.written_bytes;
        require(allowance(bytes), Error::TOO_MANY_REQUESTS)
    }

    /// Fails unless the response may grow by `bytes`.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<()> {
        self.response_bytes.set(self.response_bytes.get() + bytes);
        require((self.memory.buffered)(self.response_bytes.get()), Error::RESPONSE_TOO_LARGE)
    }

    /// Returns the header of an operation inside a transaction. It has only the revision, which is the next revision
    /// once the transaction has changed a key.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = self.reader.state.revision + i64::from(!self.steps.is_empty());
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}
