//! A minimal stand-in for the etcd embedded in PD, where clients keep a few keys: Range, Put, DeleteRange and Txn.
//!
//! Every transaction that changes something creates a *revision*; a pair records the revisions of its creation and last
//! write. Only the newest version is kept, in memory and on disk. The number and size of pairs are limited.
//!
//! Not supported: watches, leases, and reads of older revisions.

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

/// The newest version of each key, and the current revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdKeys {
    revision: i64,
    pairs: BTreeMap<Bytes, KeyValue>,
    /// The number of pairs added by [`EtcdKeys::overlay`]. They do not count towards [`KEYS_MAX`].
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

    /// Adds a pair whose value is stored elsewhere, such as a safe point, so that requests can see it.
    pub(crate) fn overlay(&mut self, key: Bytes, value: Bytes) {
        self.overlay_count += 1;
        let pair = KeyValue {
            key,
            value,
            create_revision: 1,
            mod_revision: self.revision(),
            version: 1,
            ..KeyValue::default()
        };
        self.pairs.insert(pair.key.clone(), pair);
    }

    /// Reads a range with etcd's options for filtering, sorting and limiting.
    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        if request.revision > 0 && request.revision != self.revision() {
            let text = "etcdserver: mvcc: only the newest revision is kept here";
            return Err(Error::Malformed(text.to_string()));
        }

        // A maximum of 0 means that there is no upper bound.
        let is_within =
            |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
        let matches_filters = |pair: &&KeyValue| {
            is_within(pair.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && is_within(
                    pair.create_revision,
                    request.min_create_revision,
                    request.max_create_revision,
                )
        };
        let mut kvs: Vec<KeyValue> = self
            .pairs_in_range(&request.key, &request.range_end)
            .filter(matches_filters)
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
        let count = i64::try_from(count).expect("the number of keys is limited");
        Ok(RangeResponse { header: None, kvs, more, count })
    }

    /// Evaluates the comparisons and runs the matching branch. Returns the response and the changes to persist.
    pub(crate) fn txn(&self, request: &TxnRequest) -> Result<(TxnResponse, Vec<Change>)> {
        let succeeded = request.compare.iter().all(|compare| self.evaluate_compare(compare));
        let operations = if succeeded { &request.success } else { &request.failure };

        // Later operations must see the earlier ones, but nothing may change before it is durable.
        let mut txn = PendingTxn { keys: self.clone(), changes: Vec::new() };
        let next_revision = self.revision() + 1;
        let mut responses = Vec::new();
        for operation in operations {
            let response = txn.run(operation.request.as_ref(), next_revision)?;
            responses.push(ResponseOp { response });
        }

        let mut changes = txn.changes;
        if !changes.is_empty() {
            changes.push(Change::EtcdRevision(next_revision));
        }
        Ok((TxnResponse { header: None, succeeded, responses }, changes))
    }

    /// Returns the pairs from `key` to `end`. As in etcd, an empty `end` selects only `key`, and a zero byte selects
    /// all keys from `key` on.
    fn pairs_in_range<'a>(
        &'a self,
        key: &Bytes,
        end: &'a Bytes,
    ) -> impl Iterator<Item = &'a KeyValue> {
        let start = key.clone();
        let pairs = self.pairs.range(key.clone()..).map(|(_, pair)| pair);
        pairs.take_while(move |pair| match &end[..] {
            [] => pair.key == start,
            [0] => true,
            _ => pair.key < *end,
        })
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
    /// Runs one operation of the transaction, whose writes get `revision`.
    fn run(&mut self, operation: Option<&Request>, revision: i64) -> Result<Option<Response>> {
        Ok(Some(match operation {
            Some(Request::RequestRange(range)) => Response::ResponseRange(self.keys.range(range)?),
            Some(Request::RequestPut(put)) => Response::ResponsePut(self.put(put, revision)?),
            Some(Request::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(self.delete(delete))
            }
            Some(Request::RequestTxn(_)) => {
                let text = "nested transactions are not supported";
                return Err(Error::Malformed(text.to_string()));
            }
            None => return Ok(None),
        }))
    }

    fn put(&mut self, put: &PutRequest, revision: i64) -> Result<PutResponse> {
        let reject = |text: &str| Err(Error::Malformed(format!("etcdserver: {text}")));
        let previous = self.keys.pairs.get(&put.key).cloned();
        if put.key.is_empty() {
            return reject("key is not provided");
        }
        if put.lease != 0 {
            return reject("requested lease not found: there are no leases here");
        }
        if put.ignore_value && previous.is_none() {
            return reject("key not found");
        }
        let is_full =
            previous.is_none() && self.keys.pairs.len() >= KEYS_MAX + self.keys.overlay_count;
        if is_full || put.key.len() + put.value.len() > PAIR_BYTES_MAX {
            return reject("only small metadata fits here: 1,000 keys, with 64 KiB each");
        }

        let base = previous.clone().unwrap_or_default();
        let pair = KeyValue {
            key: put.key.clone(),
            value: if put.ignore_value { base.value } else { put.value.clone() },
            create_revision: if previous.is_some() { base.create_revision } else { revision },
            mod_revision: revision,
            version: base.version + 1,
            lease: 0,
        };
        self.keys.install(pair.clone());
        self.changes.push(Change::EtcdKey(pair));
        Ok(PutResponse { header: None, prev_kv: previous.filter(|_| put.prev_kv) })
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let pairs: Vec<KeyValue> =
            self.keys.pairs_in_range(&delete.key, &delete.range_end).cloned().collect();
        for pair in &pairs {
            self.keys.remove(&pair.key);
            self.changes.push(Change::EtcdKeyRemoved(pair.key.clone()));
        }

        let deleted = i64::try_from(pairs.len()).expect("the number of keys is limited");
        let prev_kvs = if delete.prev_kv { pairs } else { Vec::new() };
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

/// Whether `pair` satisfies the comparison. A missing operand counts as zero or empty.
fn matches_compare(compare: &Compare, pair: &KeyValue) -> bool {
    let target = compare.target_union.as_ref();
    let number = target.and_then(integer_target).unwrap_or_default();
    let ordering = match compare.target() {
        CompareTarget::Version => pair.version.cmp(&number),
        CompareTarget::Create => pair.create_revision.cmp(&number),
        CompareTarget::Mod => pair.mod_revision.cmp(&number),
        CompareTarget::Lease => pair.lease.cmp(&number),
        CompareTarget::Value => match target {
            Some(TargetUnion::Value(value)) => pair.value.cmp(value),
            _ => pair.value.cmp(&Bytes::new()),
        },
    };

    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
    }
}

fn integer_target(target: &TargetUnion) -> Option<i64> {
    match target {
        TargetUnion::Version(number)
        | TargetUnion::CreateRevision(number)
        | TargetUnion::ModRevision(number)
        | TargetUnion::Lease(number) => Some(*number),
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
        let (response, changes) = keys.txn(&request).expect("it is well formed");
        for change in changes {
            match change {
                Change::EtcdKey(pair) => keys.install(pair),
                Change::EtcdKeyRemoved(key) => keys.remove(&key),
                Change::EtcdRevision(revision) => keys.install_revision(revision),
                other => panic!("{other:?} is not a change of etcd keys"),
            }
        }
        response
    }

    fn commit(keys: &mut EtcdKeys, success: Vec<RequestOp>) -> TxnResponse {
        run(keys, TxnRequest { success, ..TxnRequest::default() })
    }

    fn read(keys: &EtcdKeys, request: RangeRequest) -> (Vec<String>, bool, i64) {
        let response = keys.range(&request).expect("it is well formed");
        let pair = |pair: &KeyValue| {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
            format!("{}={}", text(&pair.key), text(&pair.value))
        };
        (response.kvs.iter().map(pair).collect(), response.more, response.count)
    }

    fn from(key: &'static str, end: &'static str) -> RangeRequest {
        RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
    }

    #[test]
    fn ranges_are_bounded_sorted_and_counted_as_with_etcd() {
        let mut keys = EtcdKeys::default();
        assert_eq!((keys.revision(), read(&keys, from("a", "")).2), (1, 0));

        for (key, value) in [("a/1", "z"), ("a/2", "y"), ("b", "x")] {
            commit(&mut keys, vec![put(key, value)]);
        }
        assert_eq!(keys.revision(), 4);

        let all = ["a/1=z", "a/2=y", "b=x"].map(String::from).to_vec();
        assert_eq!(read(&keys, from("\0", "\0")), (all.clone(), false, 3));
        assert_eq!(read(&keys, from("a/", "a0")), (all[..2].to_vec(), false, 2));
        assert_eq!(read(&keys, from("a/2", "")), (all[1..2].to_vec(), false, 1));

        let two = RangeRequest { limit: 2, ..from("a", "\0") };
        assert_eq!(read(&keys, two), (all[..2].to_vec(), true, 3));

        let mut down = from("a", "\0");
        down.set_sort_order(SortOrder::Descend);
        assert_eq!(read(&keys, down.clone()).0, ["b=x", "a/2=y", "a/1=z"]);
        down.set_sort_target(SortTarget::Value);
        assert_eq!(read(&keys, down).0, all);

        let counted = RangeRequest { count_only: true, ..from("a", "\0") };
        assert_eq!(read(&keys, counted), (vec![], false, 3));
        let names = RangeRequest { keys_only: true, ..from("b", "") };
        assert_eq!(read(&keys, names).0, ["b="]);

        let newer = RangeRequest { min_mod_revision: 3, ..from("a", "\0") };
        assert_eq!(read(&keys, newer).0, all[1..]);

        assert!(keys.range(&RangeRequest { revision: 2, ..from("a", "") }).is_err());
    }

    #[test]
    fn a_transaction_runs_one_of_its_branches_in_one_revision() {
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

        let again = commit(&mut keys, vec![put("lock", "yours")]);
        let Some(Response::ResponsePut(response)) = &again.responses[0].response else { panic!() };
        assert_eq!(response.prev_kv.as_ref().map(|pair| &pair.value[..]), Some(&b"mine"[..]));
        let pair = &keys.range(&from("lock", "")).expect("it").kvs[0];
        assert_eq!((pair.version, pair.create_revision, pair.mod_revision), (2, 2, 4));
        commit(&mut keys, vec![delete("a", "\0")]);
        assert_eq!((keys.revision(), keys.pairs.len()), (5, 0), "revisions do not fall");
    }

    #[test]
    fn etcd_keys_are_limited_in_size_and_number_and_take_no_lease() {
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
