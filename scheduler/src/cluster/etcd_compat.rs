//! Serves the etcd keys of TiKV's clients, including the special keys in which client libraries look for the txn safe
//! points of the cluster and of each keyspace. Writing such a key requests garbage collection up to its value.
//!
//! Only the keys below [`TIKV_PREFIXES`] are served. The scheduler listens on etcd's default port, so ordinary etcd
//! clients connect to it by mistake, and no backup would contain their keys.

use skerry_proto::codec::next_prefix;
use skerry_proto::etcdserverpb::request_op::Request;
use skerry_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};

use super::{Cluster, Decision};
use crate::cluster::etcd_keys::EtcdKeys;
use crate::gc::GcScope;
use crate::persist::Change;
use crate::state::moment::Moment;
use crate::{Error, Result};

/// The prefixes under which TiKV's clients and tools keep their keys.
const TIKV_PREFIXES: [&str; 5] = [
    // The safe point of client-go, and the keys of TiDB, BR, Lightning and TiCDC.
    "/tidb/",
    // The per-keyspace variants of the `/tidb/` keys.
    "/keyspaces/tidb/",
    // TiKV-CDC.
    "/tikv/cdc",
    // The addresses of TiDB's components.
    "/topology/",
    // The host mapping of the Java client.
    "/client/url-mapping/",
];

/// The key that `etcdctl endpoint health` reads.
const HEALTH_KEY: &[u8] = b"health";

/// The key that holds the cluster's txn safe point, as a decimal timestamp.
const SAFE_POINT_KEY: &str = "/tidb/store/gcworker/saved_safe_point";
/// A keyspace's safe point key consists of this prefix, the keyspace id and [`SAFE_POINT_KEY`].
const KEYSPACES_PREFIX: &str = "/keyspaces/tidb/";

impl Cluster {
    /// Returns the current revision of the scheduler's etcd keys.
    pub fn etcd_revision(&self) -> i64 {
        self.etcd_keys.revision()
    }

    /// Serves etcd's `Range` call.
    pub fn etcd_range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        check_read(&request.key, &request.range_end)?;

        // Build only the requested safe point key: every client polls its own, and there can be thousands of keyspaces.
        let is_single_key = request.range_end.is_empty();
        let requested_scope = parse_safe_point_key(&request.key);
        self.etcd_view(|scope| !is_single_key || requested_scope == Some(scope)).range(request)
    }

    /// Serves etcd's `Txn` call. A write to a safe point key advances that safe point.
    pub fn etcd_txn(&self, request: &TxnRequest, now: Moment) -> Result<Decision<TxnResponse>> {
        check_txn(request)?;

        let (response, writes) = self.etcd_view(|_| true).txn(request)?;
        let mut changes = Vec::with_capacity(writes.len());
        let mut has_advanced = false;
        for change in writes {
            // A safe point key has no row. It mirrors a txn safe point, so a write must respect the barriers.
            if let Change::EtcdKey(pair) = &change
                && let Some(scope) = parse_safe_point_key(&pair.key)
            {
                let target =
                    std::str::from_utf8(&pair.value).ok().and_then(|text| text.parse().ok());
                let target = target.ok_or_else(|| {
                    Error::Malformed("a safe point is a timestamp as decimal text".to_string())
                })?;

                // Each advance starts from the same state, so a second one could move a safe point back.
                if has_advanced {
                    return Err(Error::Malformed("write one safe point at a time".to_string()));
                }
                has_advanced = true;
                changes.extend(self.advance_txn_safe_point(scope, target, now)?.changes);
            } else {
                changes.push(change);
            }
        }
        Ok(Decision { response, changes })
    }

    /// Returns a copy of the keys as clients see them, with the safe point keys that `includes_scope` selects.
    fn etcd_view(&self, includes_scope: impl Fn(GcScope) -> bool) -> EtcdKeys {
        let mut keys = self.etcd_keys.clone();

        let safe_points = &self.safe_points;
        let keyspaces =
            self.placement.has_keyspaces().then(|| self.keyspaces.live_ids()).into_iter().flatten();
        for scope in keyspaces.map(Some).chain([None]).filter(|scope| includes_scope(*scope)) {
            let safe_point = scope.map_or(safe_points.txn(), |id| safe_points.for_keyspace(id).txn);
            if safe_point > 0 {
                keys.overlay(safe_point_key(scope).into(), safe_point.to_string().into());
            }
        }
        keys
    }
}

/// Fails unless all operations are allowed. Checks both branches, so that the comparisons do not affect the result.
fn check_txn(request: &TxnRequest) -> Result<()> {
    for compare in &request.compare {
        check_read(&compare.key, &compare.range_end)?;
    }

    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(read)) => check_read(&read.key, &read.range_end)?,
            Some(Request::RequestPut(put)) => check_served(&put.key, &[])?,
            Some(Request::RequestDeleteRange(delete)) => {
                check_served(&delete.key, &delete.range_end)?
            }
            // `EtcdKeys` never runs a nested transaction.
            Some(Request::RequestTxn(_)) | None => {}
        }
    }
    Ok(())
}

/// Like [`check_served`], but also allows a health probe.
fn check_read(key: &[u8], end: &[u8]) -> Result<()> {
    if key == HEALTH_KEY && end.is_empty() { Ok(()) } else { check_served(key, end) }
}

/// Fails unless all keys of a range have one of the [`TIKV_PREFIXES`]. As in etcd, an empty `end` selects only `key`,
/// and a zero byte selects all keys from `key` on.
fn check_served(key: &[u8], end: &[u8]) -> Result<()> {
    let is_within =
        |prefix: &[u8]| key.starts_with(prefix) && end != [0] && *end <= *next_prefix(prefix);
    if TIKV_PREFIXES.iter().any(|prefix| is_within(prefix.as_bytes())) {
        return Ok(());
    }

    // The server appends the address of the real etcd port.
    Err(Error::Malformed("only the keys of TiKV's clients and tools are served here".to_string()))
}

fn safe_point_key(scope: GcScope) -> String {
    scope.map(|id| format!("{KEYSPACES_PREFIX}{id}")).unwrap_or_default() + SAFE_POINT_KEY
}

/// Returns the scope whose safe point `key` holds, or `None` for any other key. The inverse of [`safe_point_key`].
fn parse_safe_point_key(key: &[u8]) -> Option<GcScope> {
    let prefix = std::str::from_utf8(key).ok()?.strip_suffix(SAFE_POINT_KEY)?;
    let scope = prefix.strip_prefix(KEYSPACES_PREFIX).and_then(|id| id.parse().ok());
    // The round trip rejects other prefixes, and ids that are not in canonical form.
    (safe_point_key(scope).as_bytes() == key).then_some(scope)
}
