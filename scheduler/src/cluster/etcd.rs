//! The clients' etcd keys, plus the special key where client libraries look for the txn safe point. Writing that key
//! requests collection up to its value.

use bytes::Bytes;
use skerry_proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse, TxnRequest, TxnResponse};

use super::{Cluster, Decision};
use crate::cluster::etcd_keys::EtcdKeys;
use crate::persist::Change;
use crate::state::moment::Moment;
use crate::{Error, Result};

/// Its value is a timestamp as decimal text.
const SAVED_SAFE_POINT: &[u8] = b"/tidb/store/gcworker/saved_safe_point";

impl Cluster {
    /// The revision of these keys.
    pub fn etcd_revision(&self) -> i64 {
        self.etcd_keys.revision()
    }

    /// Reads a range.
    pub fn etcd_range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.etcd_view().range(request)
    }

    /// Returns the value of one key.
    pub fn etcd_value(&self, key: &'static str) -> Option<Bytes> {
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        Some(self.etcd_keys.range(&request).ok()?.kvs.pop()?.value)
    }

    /// Writes a key of the scheduler's own, which the limits for clients do not apply to.
    pub(super) fn etcd_put_json(&self, key: String, value: &impl serde::Serialize) -> Decision<()> {
        let revision = self.etcd_revision() + 1;
        let pair = KeyValue {
            key: key.into(),
            value: serde_json::to_vec(value).expect("it is text and numbers").into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        Decision {
            answer: (),
            changes: vec![Change::EtcdKey(pair), Change::EtcdRevision(revision)],
        }
    }

    /// Compares and writes.
    pub fn etcd_txn(&self, request: &TxnRequest, now: Moment) -> Result<Decision<TxnResponse>> {
        let (answer, written) = self.etcd_view().txn(request)?;
        let mut changes = Vec::with_capacity(written.len());
        for change in written {
            match change {
                // This key has no row. It shows the txn safe point, so a write must respect the barriers.
                Change::EtcdKey(pair) if pair.key == SAVED_SAFE_POINT => {
                    let target =
                        std::str::from_utf8(&pair.value).ok().and_then(|it| it.parse().ok());
                    let target = target.ok_or_else(|| {
                        Error::Malformed("a safe point is a timestamp as decimal text".to_string())
                    })?;
                    changes.extend(self.advance_txn_safe_point(None, target, now)?.changes);
                }
                other => changes.push(other),
            }
        }
        Ok(Decision { answer, changes })
    }

    fn etcd_view(&self) -> EtcdKeys {
        let mut keys = self.etcd_keys.clone();
        let safe_point = self.collection.marks.txn();
        if safe_point > 0 {
            keys.show(SAVED_SAFE_POINT, Bytes::from(safe_point.to_string()));
        }
        keys
    }
}
