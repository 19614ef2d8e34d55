//! Serves the etcd keys of TiKV's clients, including the special keys in which client libraries look for the txn safe
//! points of the cluster and of each keyspace. Writing such a key requests garbage collection up to its value.
//! `etcd_access.rs` defines which keys are served.

use serde_json::{Value, json};
use skerry_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};

use super::{Cluster, Decision};
use crate::cluster::etcd_keys::EtcdKeys;
use crate::gc::GcScope;
use crate::persist::{Change, RECORD_PREFIX};
use crate::state::moment::Moment;
use crate::{Error, Result};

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
        if request.range_end.is_empty() && request.key.starts_with(RECORD_PREFIX.as_bytes()) {
            let mut keys = self.etcd_keys.clone();
            let record = self.record_for_old_ctl(&request.key);
            if let Some(value) = record.as_ref().filter(|value| !value.is_null()) {
                keys.overlay(request.key.clone(), value.to_string().into());
            }
            // Version 0.1.0 has also accepted the keys of clients below this prefix.
            if record.is_some() || keys.keys().any(|key| key == &request.key[..]) {
                return keys.range(request);
            }
        }
        self.check_etcd_read(&request.key, &request.range_end)?;

        // Build only the requested safe point key: every client polls its own, and there can be thousands of keyspaces.
        let is_single_key = request.range_end.is_empty();
        let requested_scope = parse_safe_point_key(&request.key);
        self.etcd_view(|scope| !is_single_key || requested_scope == Some(scope)).range(request)
    }

    /// Serves etcd's `Txn` call. A write to a safe point key advances that safe point.
    pub fn etcd_txn(&self, request: &TxnRequest, now: Moment) -> Result<Decision<TxnResponse>> {
        self.check_etcd_txn(request)?;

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

    /// Returns the record with this key, if `skerry ctl` of version 0.1.0 reads it. Null means that it is not set.
    fn record_for_old_ctl(&self, key: &[u8]) -> Option<Value> {
        let records = &self.records;
        let value = match str::from_utf8(key).ok()?.strip_prefix(RECORD_PREFIX)? {
            "backup/schedule" => json!(records.backup_schedule),
            "backup/status" => json!(records.backup_status),
            "backup/log" => json!(records.backup_log),
            "backup/standby" => json!(records.standby),
            name => json!(records.restores.get(name.strip_prefix("restore/")?)),
        };
        Some(value)
    }

    /// Returns a copy of the keys as clients see them, with the safe point keys that `includes_scope` selects.
    fn etcd_view(&self, includes_scope: impl Fn(GcScope) -> bool) -> EtcdKeys {
        // Records of a newer release are loaded as ordinary pairs, and must be hidden from clients.
        let mut keys = self.etcd_keys.without_prefix(RECORD_PREFIX);

        let safe_points = &self.gc.safe_points;
        let keyspaces =
            self.has_keyspaces().then(|| self.keyspaces.live_ids()).into_iter().flatten();
        for scope in keyspaces.map(Some).chain([None]).filter(|scope| includes_scope(*scope)) {
            let safe_point = scope.map_or(safe_points.txn(), |id| safe_points.for_keyspace(id).txn);
            if safe_point > 0 {
                keys.overlay(safe_point_key(scope).into(), safe_point.to_string().into());
            }
        }
        keys
    }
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
