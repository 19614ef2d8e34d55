//! A minimal stand-in for the etcd embedded in PD, where clients keep a few keys: Range, Put, DeleteRange and Txn.
//!
//! Every transaction that changes something creates a *revision*; a pair records the revisions of its creation and last
//! write. Only the newest version is kept, in memory and on disk. The number and size of pairs are limited.
//!
//! What it does not do: watches, leases, or reads of older revisions.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request;
use skerry_proto::etcdserverpb::response_op::Response;
use skerry_proto::etcdserverpb::*;

use crate::persist::Change;
use crate::{Error, Result};

const KEYS_MAX: usize = 1_000;
const PAIR_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdKeys {
    revision: i64,
    pairs: BTreeMap<Bytes, KeyValue>,
    /// How many of them are stored elsewhere, and so take none of the clients' space.
    overlay_count: usize,
}

impl EtcdKeys {
    /// The latest revision. An empty etcd is at revision 1.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.max(1)
    }

    /// Applies a persisted put.
    pub(crate) fn install(&mut self, pair: KeyValue) {
        self.revision = self.revision.max(pair.mod_revision);
        self.pairs.insert(pair.key.clone(), pair);
    }

    /// Applies a persisted delete.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.pairs.remove(key);
    }

    /// Applies a persisted revision. It is stored separately because deletes leave no pair to carry it.
    pub(crate) fn install_revision(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.pairs.keys().map(|key| &key[..])
    }

    /// Returns a copy without the pairs below `prefix`.
    pub(crate) fn without_prefix(&self, prefix: &str) -> EtcdKeys {
        let mut copy = self.clone();
        copy.pairs.retain(|key, _| !key.starts_with(prefix.as_bytes()));
        copy
    }

    /// Overlays a pair that is stored elsewhere.
    pub(crate) fn overlay(&mut self, key: Bytes, value: Bytes) {
        self.overlay_count += 1;
        let create_revision = 1;
        let mod_revision = self.revision();
        let pair = KeyValue {
            key,
            value,
            create_revision,
            mod_revision,
            version: 1,
            ..KeyValue::default()
        };
        self.pairs.insert(pair.key.clone(), pair);
    }

    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        if request.revision > 0 && request.revision != self.revision() {
            let text = "etcdserver: mvcc: only the newest revision is kept here";
            return Err(Error::Malformed(text.to_string()));
        }
        let bounds = [
            (request.min_mod_revision, request.max_mod_revision),
            (request.min_create_revision, request.max_create_revision),
        ];
        let is_asked = |pair: &&KeyValue| {
            let revisions = [pair.mod_revision, pair.create_revision];
            let mut each = bounds.iter().zip(revisions);
            each.all(|((min, max), it)| it >= *min && (*max == 0 || it <= *max))
        };
        let mut kvs: Vec<KeyValue> = self
            .pairs_in_range(&request.key, &request.range_end)
            .filter(is_asked)
            .cloned()
            .collect();
        match request.sort_order() {
            // For any target but the key, the default order is ascending.
            SortOrder::None if request.sort_target() == SortTarget::Key => {}
            SortOrder::None | SortOrder::Ascend => {
                kvs.sort_by(|one, other| compare_by_target(request.sort_target(), one, other));
            }
            SortOrder::Descend => {
                kvs.sort_by(|one, other| compare_by_target(request.sort_target(), other, one));
            }
        }
        let count = kvs.len();
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        kvs.truncate(if request.count_only { 0 } else { limit.unwrap_or(count) });
        if request.keys_only {
            for pair in kvs.iter_mut() {
                pair.value = Bytes::new();
            }
        }
        let more = !request.count_only && kvs.len() < count;
        let count = i64::try_from(count).expect("there are few");
        Ok(RangeResponse { header: None, kvs, more, count })
    }

    /// Evaluates the comparisons and runs the matching branch. Returns the response and the changes to persist.
    pub(crate) fn txn(&self, request: &TxnRequest) -> Result<(TxnResponse, Vec<Change>)> {
        let succeeded = request.compare.iter().all(|it| self.evaluate_compare(it));
        let operations = if succeeded { &request.success } else { &request.failure };
        // Later operations must see the earlier ones, but nothing may change before it is durable.
        let mut draft = PendingTxn { keys: self.clone(), changes: Vec::new() };
        let next = self.revision() + 1;
        let responses: Result<Vec<ResponseOp>> = operations
            .iter()
            .map(|it| Ok(ResponseOp { response: draft.run(it.request.as_ref(), next)? }))
            .collect();
        let responses = responses?;
        let mut changes = draft.changes;
        if !changes.is_empty() {
            changes.push(Change::EtcdRevision(next));
        }
        Ok((TxnResponse { header: None, succeeded, responses }, changes))
    }

    fn pairs_in_range<'a>(
        &'a self,
        key: &Bytes,
        end: &'a Bytes,
    ) -> impl Iterator<Item = &'a KeyValue> {
        let is_one = end.is_empty();
        let first = key.clone();
        let from = self.pairs.range(key.clone()..).map(|(_, pair)| pair);
        from.take_while(
            move |pair| if is_one { pair.key == first } else { end[..] == [0] || pair.key < *end },
        )
    }

    /// Whether a comparison holds for all pairs of its range.
    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let mut pairs = self.pairs_in_range(&compare.key, &compare.range_end).peekable();
        if pairs.peek().is_none() {
            // A missing key has no value, and zero in all other fields.
            return compare.target() != CompareTarget::Value
                && matches_compare(compare, &KeyValue::default());
        }
        pairs.all(|pair| matches_compare(compare, pair))
    }
}

/// A transaction's uncommitted state.
struct PendingTxn {
    keys: EtcdKeys,
    changes: Vec<Change>,
}

impl PendingTxn {
    fn run(&mut self, operation: Option<&Request>, revision: i64) -> Result<Option<Response>> {
        Ok(Some(match operation {
            Some(Request::RequestRange(range)) => Response::ResponseRange(self.keys.range(range)?),
            Some(Request::RequestPut(put)) => Response::ResponsePut(self.put(put, revision)?),
            Some(Request::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(self.delete(delete))
            }
            Some(Request::RequestTxn(_)) => {
                let text = "a transaction inside a transaction is not served";
                return Err(Error::Malformed(text.to_string()));
            }
            None => return Ok(None),
        }))
    }

    fn put(&mut self, put: &PutRequest, revision: i64) -> Result<PutResponse> {
        let refuse = |text: &str| Err(Error::Malformed(format!("etcdserver: {text}")));
        let before = self.keys.pairs.get(&put.key).cloned();
        if put.key.is_empty() {
            return refuse("key is not provided");
        }
        if put.lease != 0 {
            return refuse("requested lease not found: there are no leases here");
        }
        if put.ignore_value && before.is_none() {
            return refuse("key not found");
        }
        let is_full =
            before.is_none() && self.keys.pairs.len() >= KEYS_MAX + self.keys.overlay_count;
        if is_full || put.key.len() + put.value.len() > PAIR_BYTES_MAX {
            return refuse("only small metadata fits here: 1,000 keys, with 64 KiB each");
        }
        let kept = before.clone().unwrap_or_default();
        let pair = KeyValue {
            key: put.key.clone(),
            value: if put.ignore_value { kept.value } else { put.value.clone() },
            create_revision: if before.is_some() { kept.create_revision } else { revision },
            mod_revision: revision,
            version: kept.version + 1,
            lease: 0,
        };
        self.keys.install(pair.clone());
        self.changes.push(Change::EtcdKey(pair));
        Ok(PutResponse { header: None, prev_kv: before.filter(|_| put.prev_kv) })
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let gone: Vec<KeyValue> =
            self.keys.pairs_in_range(&delete.key, &delete.range_end).cloned().collect();
        for pair in &gone {
            self.keys.remove(&pair.key);
            self.changes.push(Change::EtcdKeyRemoved(pair.key.clone()));
        }
        let deleted = i64::try_from(gone.len()).expect("there are few");
        let prev_kvs = if delete.prev_kv { gone } else { Vec::new() };
        DeleteRangeResponse { header: None, deleted, prev_kvs }
    }
}

fn compare_by_target(target: SortTarget, one: &KeyValue, other: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => one.key.cmp(&other.key),
        SortTarget::Version => one.version.cmp(&other.version),
        SortTarget::Create => one.create_revision.cmp(&other.create_revision),
        SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
        SortTarget::Value => one.value.cmp(&other.value),
    }
}

fn matches_compare(compare: &Compare, pair: &KeyValue) -> bool {
    let wanted = compare.target_union.as_ref();
    let number = |it: i64, wanted: Option<i64>| it.cmp(&wanted.unwrap_or_default());
    let found = match compare.target() {
        CompareTarget::Version => number(pair.version, wanted.and_then(integer_target)),
        CompareTarget::Create => number(pair.create_revision, wanted.and_then(integer_target)),
        CompareTarget::Mod => number(pair.mod_revision, wanted.and_then(integer_target)),
        CompareTarget::Lease => number(pair.lease, wanted.and_then(integer_target)),
        CompareTarget::Value => match wanted {
            Some(TargetUnion::Value(value)) => pair.value.cmp(value),
            _ => pair.value.cmp(&Bytes::new()),
        },
    };
    match compare.result() {
        CompareResult::Equal => found.is_eq(),
        CompareResult::NotEqual => found.is_ne(),
        CompareResult::Greater => found.is_gt(),
        CompareResult::Less => found.is_lt(),
    }
}

fn integer_target(wanted: &TargetUnion) -> Option<i64> {
    match wanted {
        TargetUnion::Version(it)
        | TargetUnion::CreateRevision(it)
        | TargetUnion::ModRevision(it)
        | TargetUnion::Lease(it) => Some(*it),
        TargetUnion::Value(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> RequestOp {
        let key = key.into();
        let value = value.into();
        let put = PutRequest { key, value, prev_kv: true, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn delete(key: &'static str, end: &'static str) -> RequestOp {
        let delete = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
        RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    /// Runs a transaction and installs its changes.
    fn run(keys: &mut EtcdKeys, request: TxnRequest) -> TxnResponse {
        let (answer, changes) = keys.txn(&request).expect("it is well formed");
        for change in changes {
            match change {
                Change::EtcdKey(pair) => keys.install(pair),
                Change::EtcdKeyRemoved(key) => keys.remove(&key),
                Change::EtcdRevision(revision) => keys.install_revision(revision),
                other => panic!("{other:?} is nothing of etcd's"),
            }
        }
        answer
    }

    fn done(keys: &mut EtcdKeys, success: Vec<RequestOp>) -> TxnResponse {
        run(keys, TxnRequest { success, ..TxnRequest::default() })
    }

    fn found(keys: &EtcdKeys, request: RangeRequest) -> (Vec<String>, bool, i64) {
        let answer = keys.range(&request).expect("it is well formed");
        let pair = |pair: &KeyValue| {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
            format!("{}={}", text(&pair.key), text(&pair.value))
        };
        (answer.kvs.iter().map(pair).collect(), answer.more, answer.count)
    }

    fn from(key: &'static str, end: &'static str) -> RangeRequest {
        RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
    }

    #[test]
    fn ranges_are_bounded_sorted_and_counted_as_with_etcd() {
        let mut keys = EtcdKeys::default();
        assert_eq!((keys.revision(), found(&keys, from("a", "")).2), (1, 0));
        for (key, value) in [("a/1", "z"), ("a/2", "y"), ("b", "x")] {
            done(&mut keys, vec![put(key, value)]);
        }
        assert_eq!(keys.revision(), 4);
        let all = ["a/1=z", "a/2=y", "b=x"].map(String::from).to_vec();
        assert_eq!(found(&keys, from("\0", "\0")), (all.clone(), false, 3));
        assert_eq!(found(&keys, from("a/", "a0")), (all[..2].to_vec(), false, 2));
        assert_eq!(found(&keys, from("a/2", "")), (all[1..2].to_vec(), false, 1));
        let two = RangeRequest { limit: 2, ..from("a", "\0") };
        assert_eq!(found(&keys, two), (all[..2].to_vec(), true, 3));
        let mut down = from("a", "\0");
        down.set_sort_order(SortOrder::Descend);
        assert_eq!(found(&keys, down.clone()).0, ["b=x", "a/2=y", "a/1=z"]);
        down.set_sort_target(SortTarget::Value);
        assert_eq!(found(&keys, down).0, all);
        let counted = RangeRequest { count_only: true, ..from("a", "\0") };
        assert_eq!(found(&keys, counted), (vec![], false, 3));
        let names = RangeRequest { keys_only: true, ..from("b", "") };
        assert_eq!(found(&keys, names).0, ["b="]);
        let newer = RangeRequest { min_mod_revision: 3, ..from("a", "\0") };
        assert_eq!(found(&keys, newer).0, all[1..]);
        assert!(keys.range(&RangeRequest { revision: 2, ..from("a", "") }).is_err());
    }

    #[test]
    fn a_transaction_does_one_thing_or_the_other_in_one_revision() {
        let mut keys = EtcdKeys::default();
        let is_new = Compare { key: "lock".into(), ..Compare::default() };
        let mut mine = Compare { key: "lock".into(), ..Compare::default() };
        mine.set_target(CompareTarget::Value);
        mine.target_union = Some(TargetUnion::Value("mine".into()));
        assert!(
            !run(&mut keys, TxnRequest { compare: vec![mine.clone()], ..Default::default() })
                .succeeded
        );
        let take = TxnRequest {
            compare: vec![is_new],
            success: vec![put("lock", "mine"), put("since", "now")],
            failure: vec![put("refused", "yes")],
        };
        assert!(run(&mut keys, take.clone()).succeeded, "a key that is not there has version 0");
        assert!(!run(&mut keys, take).succeeded);
        assert!(run(&mut keys, TxnRequest { compare: vec![mine], ..Default::default() }).succeeded);
        let pairs = keys.range(&from("a", "\0")).expect("all").kvs;
        let revisions: Vec<_> = pairs.iter().map(|pair| pair.mod_revision).collect();
        assert_eq!(revisions, [2, 3, 2]);

        let again = done(&mut keys, vec![put("lock", "yours")]);
        let Some(Response::ResponsePut(answer)) = &again.responses[0].response else { panic!() };
        assert_eq!(answer.prev_kv.as_ref().map(|pair| &pair.value[..]), Some(&b"mine"[..]));
        let pair = &keys.range(&from("lock", "")).expect("it").kvs[0];
        assert_eq!((pair.version, pair.create_revision, pair.mod_revision), (2, 2, 4));
        done(&mut keys, vec![delete("a", "\0")]);
        assert_eq!((keys.revision(), keys.pairs.len()), (5, 0), "revisions do not fall");
    }

    #[test]
    fn it_is_a_place_for_notes() {
        let mut keys = EtcdKeys::default();
        let refused = |keys: &EtcdKeys, put: PutRequest| {
            let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
            keys.txn(&TxnRequest { success, ..TxnRequest::default() }).is_err()
        };
        let of = |value: Vec<u8>, lease| PutRequest {
            key: "k".into(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        };
        assert!(refused(&keys, of(vec![0; PAIR_BYTES_MAX], 0)));
        assert!(refused(&keys, of(vec![], 7)), "the lease would never expire");
        assert!(refused(&keys, PutRequest::default()), "a key is not empty");
        let mut crowded = keys.clone();
        for number in 0..KEYS_MAX {
            crowded.overlay(number.to_string().into(), Bytes::new());
        }
        assert!(!refused(&crowded, of(vec![], 0)), "safe points take no space");
        for number in 0..KEYS_MAX {
            let pair = KeyValue { key: number.to_string().into(), ..KeyValue::default() };
            keys.install(pair);
        }
        assert!(refused(&keys, of(vec![], 0)));
    }
}
