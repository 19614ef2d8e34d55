//! A reference model of etcd's key-value requests, kept as simple as possible: each revision is a full copy of all
//! keys. It follows etcd, and shares no code with `skerry_etcd`. [`super::history`] compares responses with it.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_etcd::{Error, Request, Response};
use skerry_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::*;

/// All keys of a tenant at one revision.
#[derive(Clone, Default)]
pub(super) struct Revision {
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    /// The changes since the previous revision. A delete has version 0.
    pub(super) changes: Vec<KeyValue>,
}

impl Revision {
    /// Applies a put or a delete, and returns the pair that it replaces.
    pub(super) fn apply(&mut self, kv: KeyValue) -> Option<KeyValue> {
        self.changes.push(kv.clone());
        match kv.version {
            0 => self.keys.remove(&kv.key),
            _ => self.keys.insert(kv.key.clone(), kv),
        }
    }

    /// Returns the next revision, still without changes.
    pub(super) fn next(&self) -> Revision {
        Revision { keys: self.keys.clone(), changes: Vec::new() }
    }

    fn select(&self, start: &[u8], end: &[u8]) -> Vec<KeyValue> {
        self.keys.values().filter(|kv| range_contains(start, end, &kv.key)).cloned().collect()
    }

    pub(super) fn keys_with_lease(&self, lease: i64) -> Vec<Bytes> {
        self.keys.values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect()
    }

    /// Returns whether `compare` holds for every key in its range.
    fn satisfies(&self, compare: &Compare) -> bool {
        let target = compare.target_union.as_ref().expect("clients always set a target");
        let holds = |kv: &KeyValue| {
            let ordering = match target {
                TargetUnion::Version(operand) => kv.version.cmp(operand),
                TargetUnion::CreateRevision(operand) => kv.create_revision.cmp(operand),
                TargetUnion::ModRevision(operand) => kv.mod_revision.cmp(operand),
                TargetUnion::Value(operand) => kv.value.cmp(operand),
                TargetUnion::Lease(operand) => kv.lease.cmp(operand),
            };
            match compare.result() {
                CompareResult::Equal => ordering.is_eq(),
                CompareResult::NotEqual => ordering.is_ne(),
                CompareResult::Greater => ordering.is_gt(),
                CompareResult::Less => ordering.is_lt(),
            }
        };

        match &self.select(&compare.key, &compare.range_end)[..] {
            // A missing key compares as all zeros, but fails every comparison of values.
            [] => !matches!(target, TargetUnion::Value(_)) && holds(&KeyValue::default()),
            kvs => kvs.iter().all(holds),
        }
    }
}

/// Returns whether `key` is in a range in etcd's notation: an empty `end` selects only `start`, and an `end` of one
/// zero byte means that there is no upper bound.
pub(super) fn range_contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => start <= key && key < end,
    }
}

/// A condition for a request's success. Lease grants and compactions create no revision, so the model does not see
/// them, and its caller checks these conditions.
#[derive(Debug)]
pub(super) enum Precondition {
    /// The lease with this id exists.
    LeaseExists(i64),
    /// This revision is not compacted.
    NotCompacted(i64),
    /// The request fails with this error, regardless of leases and compactions.
    Impossible(Error),
}

/// The result of a request, provided that its preconditions hold. Headers contain only a revision.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) response: Response,
    pub(super) changes: Vec<KeyValue>,
    pub(super) preconditions: Vec<Precondition>,
}

/// Evaluates a request after the last of `past`, which is indexed by revision. Returns `None` for a request that does
/// not depend on revisions.
pub(super) fn evaluate(past: &[Revision], request: &Request) -> Option<Outcome> {
    let before = past.last()?;
    let revision = past.len() as i64 - 1;
    let mut evaluation =
        Evaluation { past, before, revision, after: before.next(), preconditions: Vec::new() };

    let response = match request {
        Request::Range(range) => Response::Range(evaluation.range(range)),
        Request::Put(put) => Response::Put(evaluation.put(put)),
        Request::DeleteRange(delete) => Response::DeleteRange(evaluation.delete_range(delete)),
        Request::Txn(txn) => {
            let response = evaluation.txn(txn);
            Response::Txn(TxnResponse { header: evaluation.header(), ..response })
        }
        Request::LeaseRevoke(revoke) => {
            evaluation.preconditions.push(Precondition::LeaseExists(revoke.id));
            for key in before.keys_with_lease(revoke.id) {
                evaluation.delete(key);
            }
            Response::LeaseRevoke(LeaseRevokeResponse { header: evaluation.header() })
        }
        Request::Compact(compact) => {
            evaluation.require_revision(compact.revision);
            // Compacting to the same revision twice is an error too.
            evaluation.preconditions.push(Precondition::NotCompacted(compact.revision - 1));
            Response::Compact(CompactionResponse { header: evaluation.header() })
        }
        _ => return None,
    };

    Some(Outcome {
        response,
        changes: evaluation.after.changes,
        preconditions: evaluation.preconditions,
    })
}

/// A request in the course of being evaluated.
struct Evaluation<'a> {
    /// All revisions up to and including `before`, indexed by revision.
    past: &'a [Revision],
    /// The keys before the request.
    before: &'a Revision,
    /// The revision number of `before`.
    revision: i64,
    /// The keys with the request's changes so far.
    after: Revision,
    preconditions: Vec<Precondition>,
}

impl Evaluation<'_> {
    /// Returns a header with the current revision, which advances at the request's first change.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = self.revision + i64::from(!self.after.changes.is_empty());
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }

    /// Adds the precondition that `revision` is neither in the future nor compacted.
    fn require_revision(&mut self, revision: i64) {
        self.preconditions.push(if revision > self.revision {
            Precondition::Impossible(Error::FUTURE_REVISION)
        } else {
            Precondition::NotCompacted(revision)
        });
    }

    fn range(&mut self, request: &RangeRequest) -> RangeResponse {
        let source = match request.revision {
            0 => &self.after,
            revision => {
                self.require_revision(revision);
                &self.past[revision.min(self.revision) as usize]
            }
        };
        let mut kvs = source.select(&request.key, &request.range_end);

        // As in etcd, the count ignores the revision filters and the limit.
        let count = kvs.len() as i64;
        let within = |revision, min, max| min <= revision && (max == 0 || revision <= max);
        kvs.retain(|kv| {
            let created = kv.create_revision;
            !request.count_only
                && within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && within(created, request.min_create_revision, request.max_create_revision)
        });

        kvs.sort_by(|a, b| match request.sort_order() {
            SortOrder::Descend => compare_by(request.sort_target(), b, a),
            _ => compare_by(request.sort_target(), a, b),
        });
        let more = (1..kvs.len() as i64).contains(&request.limit);
        if more {
            kvs.truncate(request.limit as usize);
        }

        if request.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
                if request.sort_target() != SortTarget::Value {
                    kv.lease = 0;
                }
            }
        }
        RangeResponse { header: self.header(), kvs, more, count }
    }

    fn put(&mut self, request: &PutRequest) -> PutResponse {
        if request.lease != 0 {
            self.preconditions.push(Precondition::LeaseExists(request.lease));
        }
        let old = self.after.keys.get(&request.key).cloned();
        if (request.ignore_value || request.ignore_lease) && old.is_none() {
            self.preconditions.push(Precondition::Impossible(Error::KEY_NOT_FOUND));
        }

        let revision = self.revision + 1;
        let old = old.unwrap_or(KeyValue { create_revision: revision, ..KeyValue::default() });
        let prev_kv = self.after.apply(KeyValue {
            key: request.key.clone(),
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
            value: if request.ignore_value { old.value } else { request.value.clone() },
            lease: if request.ignore_lease { old.lease } else { request.lease },
        });
        PutResponse { header: self.header(), prev_kv: prev_kv.filter(|_| request.prev_kv) }
    }

    fn delete(&mut self, key: Bytes) {
        self.after.apply(KeyValue { key, mod_revision: self.revision + 1, ..KeyValue::default() });
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let kvs = self.after.select(&request.key, &request.range_end);
        for kv in &kvs {
            self.delete(kv.key.clone());
        }

        let deleted = kvs.len() as i64;
        let prev_kvs = if request.prev_kv { kvs } else { Vec::new() };
        DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }

    /// Evaluates a transaction. Even nested compares see the keys as they were before the request.
    fn txn(&mut self, request: &TxnRequest) -> TxnResponse {
        let succeeded = request.compare.iter().all(|compare| self.before.satisfies(compare));
        let branch = if succeeded { &request.success } else { &request.failure };
        let responses = branch.iter().flat_map(|op| &op.request).map(|op| match op {
            Op::RequestRange(range) => OpResponse::ResponseRange(self.range(range)),
            Op::RequestPut(put) => OpResponse::ResponsePut(self.put(put)),
            Op::RequestDeleteRange(delete) => {
                OpResponse::ResponseDeleteRange(self.delete_range(delete))
            }
            Op::RequestTxn(txn) => OpResponse::ResponseTxn(self.txn(txn)),
        });
        let responses = responses.map(|response| ResponseOp { response: Some(response) }).collect();
        TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses }
    }
}

fn compare_by(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
