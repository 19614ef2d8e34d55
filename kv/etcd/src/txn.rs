//! Evaluates Range, Put, DeleteRange and Txn: computes the response, and the [`Step`]s that `writer` turns into rows.
//!
//! All compares, nested ones too, see the tenant as it was before the request. Its operations see its earlier writes.
//! A deleted range is noted as a range, so memory grows only with the request and its response.
//!
//! **Invariant.** Evaluation changes nothing, so a request that fails halfway has no effect. Checked by
//! `scripts_give_what_they_gave`.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse,
    RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use skerry_raftstore::engine::KeyRange;

use crate::error::{Error, Result, require};
use crate::host::Allowance;
use crate::reader::{Entry, Reader, key_range};
use crate::rows::{CONTINUE, Position, Step, Version, Visit, stop_if};
use crate::validate::RangeSet;

/// The memory of a pair in a response, besides its key and its value.
const PAIR_BYTES: usize = 256;

/// One request during its evaluation.
pub(crate) struct Evaluation<'a> {
    pub(crate) reader: &'a Reader,
    allowance: &'a Allowance,
    response_bytes: Cell<usize>,
    /// Its own writes so far. A put is newer than any deleted range around it.
    puts: BTreeMap<Bytes, Entry>,
    deleted: RangeSet,
    pub(crate) steps: Vec<Step>,
    /// What the steps add to the tenant's size.
    pub(crate) quota_bytes: u64,
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(reader: &'a Reader, allowance: &'a Allowance) -> Evaluation<'a> {
        let (response_bytes, puts, deleted, steps) = Default::default();
        Evaluation { reader, allowance, response_bytes, puts, deleted, steps, quota_bytes: 0 }
    }

    pub(crate) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && self.compare(compare)?;
        }
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for op in branch.iter().flat_map(|op| &op.request) {
            let response = match op {
                Op::RequestRange(range) => {
                    // As in etcd, only here does a negative revision count as an old one.
                    require(
                        range.revision == 0 || range.revision >= self.reader.state.compacted,
                        Error::COMPACTED,
                    )?;
                    OpResponse::ResponseRange(self.range(range, None)?)
                }
                Op::RequestPut(put) => OpResponse::ResponsePut(self.put(put)?),
                Op::RequestDeleteRange(delete) => {
                    OpResponse::ResponseDeleteRange(self.delete_range(delete)?)
                }
                Op::RequestTxn(txn) => OpResponse::ResponseTxn(self.txn(txn)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    /// A compare must hold for every key in its range. Without any, it sees zeros, but no value.
    fn compare(&self, compare: &Compare) -> Result<bool> {
        let (range, mut holds) = (key_range(&compare.key, &compare.range_end), None);
        self.reader.entries(&range, self.reader.state.revision, |_, entry| {
            stop_if(!*holds.insert(self.compare_one(compare, &entry)?))
        })?;
        match holds {
            Some(holds) => Ok(holds),
            None if compare.target() == CompareTarget::Value => Ok(false),
            None => self.compare_one(compare, &Entry::default()),
        }
    }

    fn compare_one(&self, compare: &Compare, entry: &Entry) -> Result<bool> {
        // An operand of another kind than the target counts as zero.
        let (mut given, version) = (KeyValue::default(), &entry.version);
        match compare.target_union.clone() {
            Some(TargetUnion::Version(version)) => given.version = version,
            Some(TargetUnion::CreateRevision(revision)) => given.create_revision = revision,
            Some(TargetUnion::ModRevision(revision)) => given.mod_revision = revision,
            Some(TargetUnion::Value(value)) => given.value = value,
            Some(TargetUnion::Lease(lease)) => given.lease = lease,
            None => {}
        }
        let order = match compare.target() {
            CompareTarget::Version => version.number.cmp(&given.version),
            CompareTarget::Create => version.create_revision.cmp(&given.create_revision),
            CompareTarget::Mod => version.position.revision.cmp(&given.mod_revision),
            CompareTarget::Value => self.reader.value(entry)?.cmp(&given.value),
            CompareTarget::Lease => version.lease.cmp(&given.lease),
        };
        Ok(match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        })
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        let PutRequest { key, lease, ignore_value, ignore_lease, .. } = request;
        require(*lease == 0 || self.reader.lease(*lease)?.is_some(), Error::LEASE_NOT_FOUND)?;
        // Validation allows no earlier put of the key.
        let head =
            self.reader.head(key)?.filter(|head| head.is_put() && !self.deleted.contains(key));
        require(head.is_some() || !(*ignore_value || *ignore_lease), Error::KEY_NOT_FOUND)?;
        let needed = head.filter(|_| request.prev_kv || *ignore_value);
        let old = needed
            .map(|version| self.key_value(key, &Entry { version, value: None }))
            .transpose()?;
        let value = old.as_ref().filter(|_| *ignore_value).map_or(&request.value, |old| &old.value);

        let version =
            Version::put(head, Position::first_of(self.reader.state.revision + 1), request);
        self.quota_bytes += version.quota_bytes(key);
        self.puts.insert(key.clone(), Entry { version, value: Some(value.clone()) });
        self.steps.push(Step::Put(request.clone()));
        Ok(PutResponse { header: self.header(), prev_kv: old.filter(|_| request.prev_kv) })
    }

    pub(crate) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse> {
        let range = key_range(&request.key, &request.range_end);
        let (mut deleted, mut prev_kvs) = (0, Vec::new());
        self.entries(&range, 0, |key, entry| {
            deleted += 1;
            if request.prev_kv {
                prev_kvs.push(self.key_value(key, &entry)?);
            }
            CONTINUE
        })?;
        // Deleting nothing takes no revision.
        if deleted > 0 {
            for key in Vec::from_iter(self.puts_in(&range).map(|(key, _)| key.clone())) {
                self.puts.remove(&key);
            }
            self.deleted.insert(range);
            self.steps.push(Step::Delete(request.clone()));
        }
        Ok(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
    }

    /// The count is that of the whole range, whatever the limit. With a `known_count`, the scan ends at the limit.
    pub(crate) fn range(
        &self,
        request: &RangeRequest,
        known_count: Option<i64>,
    ) -> Result<RangeResponse> {
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let (is_sorted, by_value) =
            (needs_sorting(request), request.sort_target() == SortTarget::Value);
        let (mut found, mut count, mut matching) = (Vec::new(), 0, 0);
        self.entries(
            &key_range(&request.key, &request.range_end),
            request.revision,
            |key, entry| {
                count += 1;
                if request.count_only || !passes_filters(request, &entry.version) {
                    return CONTINUE;
                }
                matching += 1;
                if matching > limit && !is_sorted {
                    return stop_if(known_count.is_some());
                }
                // Otherwise values are read last, for the pairs that remain.
                let value = by_value.then(|| self.reader.value(&entry)).transpose()?;
                let pair = (Bytes::copy_from_slice(key), Entry { value, ..entry });
                self.reserve(memory_of(&pair))?;
                found.push(pair);
                if found.len() / 2 > limit {
                    self.keep_first(request, &mut found, limit);
                }
                CONTINUE
            },
        )?;
        if is_sorted {
            self.keep_first(request, &mut found, limit);
        }
        if !request.keys_only && !by_value {
            self.reserve(found.iter().map(|(_, entry)| entry.version.value_bytes as usize).sum())?;
        }
        let mut kvs = Vec::with_capacity(found.len());
        for (key, entry) in found {
            let is_own = entry.version.position.revision > self.reader.state.revision;
            let value = match request.keys_only {
                true => Bytes::new(),
                false => {
                    self.reader.value(self.puts.get(&key).filter(|_| is_own).unwrap_or(&entry))?
                }
            };
            // etcd serves these from its index, which has no leases.
            let lease = if request.keys_only && !by_value { 0 } else { entry.version.lease };
            kvs.push(KeyValue { lease, ..entry.version.key_value(key, value) });
        }
        Ok(RangeResponse {
            header: self.header(),
            kvs,
            more: matching > limit,
            count: known_count.unwrap_or(count),
        })
    }

    /// Sorts `found`, and drops all beyond `limit`. Pairs that tie stay in the order of their keys.
    fn keep_first(&self, request: &RangeRequest, found: &mut Vec<Pair>, limit: usize) {
        found.sort_by(|one, other| match request.sort_order() {
            SortOrder::Descend => order_by(request.sort_target(), other, one),
            SortOrder::None | SortOrder::Ascend => order_by(request.sort_target(), one, other),
        });
        let freed: usize = found.drain(limit.min(found.len())..).map(|pair| memory_of(&pair)).sum();
        self.response_bytes.set(self.response_bytes.get() - freed);
    }

    /// Visits the keys of `range` at a request's `revision`. Without one, that includes this request's writes.
    fn entries(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(&[u8], Entry) -> Visit,
    ) -> Result<()> {
        if revision > 0 || self.steps.is_empty() {
            return self.reader.entries(range, self.reader.resolve(revision)?, visit);
        }
        // Only a plain Range stops early, and that has no writes.
        let mut visit = |key: &[u8], entry| {
            self.reader.rows.count_read(0).and_then(|()| visit(key, entry).map(drop))
        };
        let mut puts = self.puts_in(range).peekable();
        self.reader.entries(range, self.reader.state.revision, |key, entry| {
            while let Some((key, entry)) = puts.next_if(|(put, _)| &put[..] <= key) {
                visit(key, entry.clone())?;
            }
            if !self.puts.contains_key(key) && !self.deleted.contains(key) {
                visit(key, entry)?;
            }
            CONTINUE
        })?;
        puts.try_for_each(|(key, entry)| visit(key, entry.clone()))
    }

    fn puts_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.puts.range(range.start.clone()..).take_while(|(key, _)| range.contains(key))
    }

    fn key_value(&self, key: &[u8], entry: &Entry) -> Result<KeyValue> {
        self.reserve(PAIR_BYTES + key.len() + entry.version.value_bytes as usize)?;
        self.reader.key_value(key, entry)
    }

    /// Fails unless the response may grow by `bytes`.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<()> {
        self.response_bytes.set(self.response_bytes.get() + bytes);
        require((self.allowance)(self.response_bytes.get()), Error::RESPONSE_TOO_LARGE)
    }

    /// Inside a transaction, a header has only the revision: the next one, from the first change on.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = self.reader.state.revision + i64::from(!self.steps.is_empty());
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}

type Pair = (Bytes, Entry);

fn memory_of((key, entry): &Pair) -> usize {
    PAIR_BYTES + key.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

fn order_by(target: SortTarget, (key, one): &Pair, (other_key, other): &Pair) -> Ordering {
    match target {
        SortTarget::Key => key.cmp(other_key),
        SortTarget::Version => one.version.number.cmp(&other.version.number),
        SortTarget::Create => one.version.create_revision.cmp(&other.version.create_revision),
        SortTarget::Mod => one.version.position.revision.cmp(&other.version.position.revision),
        SortTarget::Value => one.value.cmp(&other.value),
    }
}

pub(crate) fn needs_sorting(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend
}

pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ] != [0; 4]
}

fn passes_filters(request: &RangeRequest, version: &Version) -> bool {
    let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
    within(version.position.revision, request.min_mod_revision, request.max_mod_revision)
        && within(version.create_revision, request.min_create_revision, request.max_create_revision)
}
