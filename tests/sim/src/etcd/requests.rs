//! Generates the random requests of `clients` and `watchers`. The requests are valid, and are based on the tenant's
//! true state, so that about half of all compares hold, and revisions often lie at the edges of the history.

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_etcd::Request;
use skerry_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::*;

use super::history::History;

/// All keys that clients use, in ascending order. Some are prefixes or direct successors of others.
const KEYS: [&[u8]; 12] =
    [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"c", b"d", b"e", b"f", b"\xff", b"\xff\xff"];
/// Clients stop granting leases at this count. With more leases, each would be renewed too rarely.
const LEASES_MAX: usize = 4;
/// The TTL from which the simulated servers treat a lease as a long one.
pub(super) const LONG_TTL_SECONDS: i64 = 3;
/// How many levels of transactions may be nested inside a transaction.
const TXN_NESTING_MAX: u32 = 2;

/// Returns the TTL of the lease with this id. Leases with even ids are long ones.
pub(super) fn lease_ttl_seconds(lease: i64) -> i64 {
    LONG_TTL_SECONDS - lease.rem_euclid(2)
}

/// Generates random requests for one tenant.
pub(super) struct RequestGenerator<'a> {
    pub(super) rng: &'a mut Rng,
    pub(super) history: &'a History,
}

impl RequestGenerator<'_> {
    /// Returns a request of any kind. If the drawn kind does not suit the tenant's state, returns a put.
    pub(super) fn request(&mut self) -> Request {
        let id = self.lease();
        let key = self.key();
        let has_retention =
            self.history.record.retention_ms + self.history.record.retention_revisions > 0;

        match self.rng.below(100) {
            0..20 => {
                Request::Range(RangeRequest { serializable: self.rng.percent(20), ..self.range() })
            }
            20..27 => Request::DeleteRange(self.delete(&KEYS)),
            27..52 => {
                // etcd refuses to put a key twice, or to put and delete it.
                let (to_put, to_delete) = KEYS.split_at(self.rng.index(KEYS.len()));
                let mut to_put = to_put.to_vec();
                self.rng.shuffle(&mut to_put);
                Request::Txn(self.txn(&mut to_put, to_delete, TXN_NESTING_MAX))
            }
            52..55 if !has_retention || self.rng.percent(10) => {
                Request::Compact(CompactionRequest {
                    revision: self.revision(),
                    physical: self.rng.percent(10),
                })
            }
            55..61 if self.history.last_applied().leases.len() < LEASES_MAX => {
                // Ids are reused as soon as possible, and some are negative. Zero means "no lease".
                let id = (-2..i64::MAX)
                    .find(|id| *id != 0 && self.history.is_lease_id_free(*id))
                    .expect("only a few lease ids are in use");
                Request::LeaseGrant(LeaseGrantRequest { id, ttl: lease_ttl_seconds(id) })
            }
            61 if id != 0 => Request::LeaseRevoke(LeaseRevokeRequest { id }),
            62..72 if id != 0 => Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }),
            72..77 if id != 0 => {
                Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id, keys: true })
            }
            77..80 => Request::LeaseLeases(LeaseLeasesRequest {}),
            _ => Request::Put(self.put(key)),
        }
    }

    /// Returns a range request without sorting or revision filters, which RangeStream supports too.
    pub(super) fn plain_range(&mut self) -> RangeRequest {
        let (key, range_end) = self.key_range(&KEYS);
        RangeRequest {
            key,
            range_end,
            limit: self.sometimes(30, |this| this.rng.between(1, 5) as i64),
            revision: self.sometimes(30, RequestGenerator::revision),
            keys_only: self.rng.percent(10),
            count_only: self.rng.percent(10),
            ..RangeRequest::default()
        }
    }

    /// Returns a request to create a watcher. The caller sets its id.
    pub(super) fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.key_range(&KEYS);
        WatchCreateRequest {
            key,
            range_end,
            start_revision: self.sometimes(70, RequestGenerator::revision),
            progress_notify: self.rng.percent(50),
            filters: self.sometimes(20, |this| vec![this.rng.below(2) as i32]),
            prev_kv: self.rng.percent(50),
            fragment: self.rng.percent(30),
            watch_id: 0,
        }
    }

    /// Returns a range request that may also sort, and filter by revision.
    fn range(&mut self) -> RangeRequest {
        let sort_order = self.sometimes(40, |this| this.rng.between(1, 2) as i32);
        RangeRequest {
            sort_order,
            sort_target: if sort_order == 0 { 0 } else { self.rng.below(5) as i32 },
            min_mod_revision: self.sometimes(8, |this| this.pair().mod_revision),
            max_mod_revision: self.sometimes(8, |this| this.pair().mod_revision),
            min_create_revision: self.sometimes(8, |this| this.pair().create_revision),
            max_create_revision: self.sometimes(8, |this| this.pair().create_revision),
            ..self.plain_range()
        }
    }

    fn put(&mut self, key: Bytes) -> PutRequest {
        let ignore_value = self.rng.percent(5);
        let ignore_lease = self.rng.percent(5);
        let value =
            if ignore_value { String::new() } else { format!("{:x}", self.rng.next_u64() >> 24) };
        let lease = if ignore_lease { 0 } else { self.sometimes(50, RequestGenerator::lease) };
        PutRequest {
            key,
            value: value.into(),
            lease,
            prev_kv: self.rng.percent(50),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self, keys: &[&'static [u8]]) -> DeleteRangeRequest {
        let (key, range_end) = self.key_range(keys);
        // etcd's check for duplicate keys overlooks a put inside an unbounded delete, so such a delete may start at
        // any key. A key can then change twice in one revision.
        let key = if range_end[..] == [0] { self.key() } else { key };
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.percent(50) }
    }

    /// Returns a transaction with up to `depth` levels of nested ones. Each put consumes a key of `to_put`.
    fn txn(
        &mut self,
        to_put: &mut Vec<&'static [u8]>,
        to_delete: &[&'static [u8]],
        depth: u32,
    ) -> TxnRequest {
        TxnRequest {
            compare: (0..self.rng.below(3)).map(|_| self.compare()).collect(),
            success: self.txn_branch(5, to_put, to_delete, depth),
            failure: self.txn_branch(2, to_put, to_delete, depth),
        }
    }

    /// Returns up to `count_max` operations for one branch of a transaction.
    fn txn_branch(
        &mut self,
        count_max: u64,
        to_put: &mut Vec<&'static [u8]>,
        to_delete: &[&'static [u8]],
        depth: u32,
    ) -> Vec<RequestOp> {
        let mut ops = Vec::new();
        for _ in 0..self.rng.between(0, count_max) {
            let op = match self.rng.below(10) {
                0 => Op::RequestDeleteRange(self.delete(to_delete)),
                1 if depth > 0 => Op::RequestTxn(self.txn(to_put, to_delete, depth - 1)),
                2..7 if !to_put.is_empty() => Op::RequestPut(self.put(to_put.remove(0).into())),
                _ => Op::RequestRange(self.range()),
            };
            ops.push(RequestOp { request: Some(op) });
        }
        ops
    }

    /// Returns a compare whose operand is taken from a current key. Half of them test that same key for equality.
    fn compare(&mut self) -> Compare {
        let kv = self.pair();
        let (target, operand) = match self.rng.below(5) {
            0 => (CompareTarget::Version, TargetUnion::Version(kv.version)),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(kv.create_revision)),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(kv.mod_revision)),
            3 => (CompareTarget::Value, TargetUnion::Value(kv.value)),
            _ => (CompareTarget::Lease, TargetUnion::Lease(kv.lease)),
        };

        let ((key, range_end), result) = if self.rng.percent(50) {
            ((kv.key, Bytes::new()), CompareResult::Equal as i32)
        } else {
            (self.key_range(&KEYS), self.rng.below(4) as i32)
        };
        Compare { result, target: target.into(), key, target_union: Some(operand), range_end }
    }

    fn key(&mut self) -> Bytes {
        KEYS[self.rng.index(KEYS.len())].into()
    }

    /// Returns the current state of a random key. If the key does not exist, all other fields are zero.
    fn pair(&mut self) -> KeyValue {
        let key = self.key();
        match self.history.newest().keys.get(&key) {
            Some(kv) => kv.clone(),
            None => KeyValue { key, ..KeyValue::default() },
        }
    }

    /// Returns the `key` and `range_end` of an unbounded range, a bounded range or a single key.
    fn key_range(&mut self, keys: &[&'static [u8]]) -> (Bytes, Bytes) {
        let one = self.rng.index(keys.len());
        let other = self.rng.index(keys.len());
        let (start, end): (usize, &'static [u8]) = match self.rng.below(4) {
            0 => (one.min(other), b"\0"),
            1 | 2 if one != other => (one.min(other), keys[one.max(other)]),
            _ => (one, b""),
        };
        (keys[start].into(), end.into())
    }

    /// Returns a revision, most often at or just beyond one end of the uncompacted history.
    fn revision(&mut self) -> i64 {
        let state = &self.history.last_applied().state;
        let oldest = state.compacted.max(1);
        let newest = state.revision;
        match self.rng.below(10) {
            0 => (oldest - 1).max(1),
            1..4 => oldest,
            4 | 5 => newest,
            6 => newest + self.rng.between(1, 3) as i64,
            _ => self.rng.between(oldest as u64, newest as u64) as i64,
        }
    }

    /// Returns the id of a random existing lease, or 0 if there is none.
    fn lease(&mut self) -> i64 {
        let leases: Vec<i64> = self.history.last_applied().leases.iter().copied().collect();
        self.rng.choose(&leases).unwrap_or(0)
    }

    /// Calls `draw` with a probability of `percent` in 100, and otherwise returns the default value.
    fn sometimes<T: Default>(&mut self, percent: u64, draw: impl FnOnce(&mut Self) -> T) -> T {
        if self.rng.percent(percent) { draw(self) } else { T::default() }
    }
}
