//! Restricts the etcd keys that the scheduler serves. It listens on etcd's default port, so ordinary etcd clients
//! connect to it by mistake, and no backup would contain their keys.
//!
//! | keys | read | delete | write |
//! | --- | --- | --- | --- |
//! | the keys of TiKV's clients and tools ([`TIKV_PREFIXES`]) | yes | yes | yes |
//! | *foreign* keys: any others that version 0.1.0 has accepted | yes | yes | no |
//! | the key of `etcdctl endpoint health` | yes | no | no |
//! | below [`RECORD_PREFIX`] | a few, by their exact key (`etcd_compat.rs`) | no | no |

use skerry_proto::codec::next_prefix;
use skerry_proto::etcdserverpb::TxnRequest;
use skerry_proto::etcdserverpb::request_op::Request;

use super::Cluster;
use crate::persist::RECORD_PREFIX;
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

/// A key range in the form that etcd's requests use.
#[derive(Clone, Copy)]
struct EtcdRange<'a> {
    key: &'a [u8],
    /// Empty for a single key, and a zero byte for no end.
    end: &'a [u8],
}

impl EtcdRange<'_> {
    fn contains(self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Whether some key of the range starts with `prefix`.
    fn overlaps(self, prefix: &str) -> bool {
        self.key.starts_with(prefix.as_bytes()) || self.contains(prefix.as_bytes())
    }

    /// Whether all keys of the range start with `prefix`.
    fn is_within(self, prefix: &str) -> bool {
        let prefix_end = next_prefix(prefix.as_bytes());
        self.key.starts_with(prefix.as_bytes()) && !self.contains(&prefix_end)
    }

    fn belongs_to_tikv(self) -> bool {
        TIKV_PREFIXES.iter().any(|prefix| self.is_within(prefix))
    }

    /// Whether the range touches neither the scheduler's records nor the keys of TiKV's clients.
    fn is_foreign(self) -> bool {
        !self.overlaps(RECORD_PREFIX) && !TIKV_PREFIXES.iter().any(|prefix| self.overlaps(prefix))
    }
}

impl Cluster {
    /// Returns the keys that ordinary etcd clients stored here under version 0.1.0.
    pub(crate) fn foreign_etcd_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.etcd_keys.keys().filter(|&key| EtcdRange { key, end: &[] }.is_foreign())
    }

    /// Fails unless clients may read the range from `key` to `end`.
    pub(super) fn check_etcd_read(&self, key: &[u8], end: &[u8]) -> Result<()> {
        let range = EtcdRange { key, end };
        let is_probe = key == HEALTH_KEY && end.is_empty();
        require(is_probe || range.belongs_to_tikv() || self.has_foreign_key(range))
    }

    /// Fails unless all operations are allowed. Checks both branches, so that the comparisons do not affect the result.
    pub(super) fn check_etcd_txn(&self, request: &TxnRequest) -> Result<()> {
        for compare in &request.compare {
            self.check_etcd_read(&compare.key, &compare.range_end)?;
        }

        for operation in request.success.iter().chain(&request.failure) {
            match &operation.request {
                Some(Request::RequestRange(read)) => {
                    self.check_etcd_read(&read.key, &read.range_end)?
                }
                Some(Request::RequestPut(put)) => {
                    require(EtcdRange { key: &put.key, end: &[] }.belongs_to_tikv())?;
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let range = EtcdRange { key: &delete.key, end: &delete.range_end };
                    let is_cleanup = range.is_foreign() && self.has_foreign_key(range);
                    require(range.belongs_to_tikv() || is_cleanup)?;
                }
                // `EtcdKeys` never runs a nested transaction.
                Some(Request::RequestTxn(_)) | None => {}
            }
        }
        Ok(())
    }

    fn has_foreign_key(&self, range: EtcdRange<'_>) -> bool {
        self.foreign_etcd_keys().any(|key| range.contains(key))
    }
}

/// Rejects a request that is not allowed. The server appends the address of the real etcd port to the error.
fn require(is_allowed: bool) -> Result<()> {
    if is_allowed {
        return Ok(());
    }
    Err(Error::Malformed("only the keys of TiKV's clients and tools are served here".to_string()))
}
