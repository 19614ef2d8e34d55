//! Shows where a key is stored, and its versions and lock, for the command line and the web UI.

use std::collections::BTreeMap;

use skerry_proto::kvrpcpb::{MvccGetByKeyRequest, MvccInfo, MvccLimit, Op};
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Ts};

use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::keys::KeyCodec;
use crate::raw::check_raw_error;
use crate::transaction::{Transaction, check_not_future};

/// Where a key is stored, or would be.
#[derive(Clone, Debug)]
pub struct KeyLocation {
    /// The region that contains the key.
    pub region: Region,
    /// The store that last reported to the scheduler as the region's leader.
    pub leader: Option<StoreId>,
}

/// The lock and the newest versions of a transactional key.
#[derive(Clone, Debug)]
pub struct KeyHistory {
    /// The lock of an unfinished transaction.
    pub lock: Option<KeyLock>,
    /// The versions that garbage collection has not removed, newest first.
    pub versions: Vec<KeyVersion>,
    /// Whether older versions were omitted.
    pub has_more: bool,
}

/// What a finished transaction did to a key.
#[derive(Clone, Debug)]
pub struct KeyVersion {
    /// For display: `put`, `delete`, `lock` or `rollback`.
    pub kind: &'static str,
    /// When the transaction began.
    pub start_ts: Ts,
    /// When it committed. For a rollback, this equals `start_ts`.
    pub commit_ts: Ts,
    /// The value of a put.
    pub value: Option<Vec<u8>>,
}

/// A transaction's lock on a key.
#[derive(Clone, Debug)]
pub struct KeyLock {
    /// For display: `put`, `delete`, `lock` or `pessimistic`.
    pub kind: &'static str,
    /// When the transaction began.
    pub start_ts: Ts,
    /// The user key whose lock decides the outcome of the transaction.
    pub primary: Vec<u8>,
    /// How long after `start_ts` the lock expires. Heartbeats extend only the lock on the primary key.
    pub ttl_ms: u64,
}

/// Inspects keys. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait InspectExt {
    /// Asks the scheduler for the region of a user key. This works even if the region is unavailable.
    async fn locate_key(&self, codec: KeyCodec, key: &[u8]) -> Result<KeyLocation>;

    /// Returns the newest versions and the lock of a transactional key. It neither waits for the lock nor resolves it.
    async fn key_history(&self, key: &[u8], limit: MvccLimit) -> Result<KeyHistory>;

    /// Begins a read-only transaction that sees the commits up to and including `ts`.
    async fn snapshot_at(&self, ts: Ts) -> Result<Transaction>;
}

impl InspectExt for Client {
    async fn locate_key(&self, codec: KeyCodec, key: &[u8]) -> Result<KeyLocation> {
        let boundary = codec.to_boundary(&codec.to_wire(key)).into_owned();
        let lookup =
            self.run_with_timeout(self.options.timeout, self.transport().region(&boundary));
        let (region, leader) = lookup.await.map_err(Error::unknown_to_busy)?;

        let leader = leader.filter(|peer| peer.store_id != 0).map(|peer| peer.store());
        Ok(KeyLocation { region, leader })
    }

    async fn key_history(&self, key: &[u8], limit: MvccLimit) -> Result<KeyHistory> {
        let codec = self.txn_codec();
        let request =
            MvccGetByKeyRequest { context: None, key: codec.to_wire(key), limit: Some(limit) };
        let response = self.call_for_key(codec, &request.key, &request).await?;
        check_raw_error(response.error)?;
        Ok(history_from_wire(response.info.unwrap_or_default(), codec))
    }

    async fn snapshot_at(&self, ts: Ts) -> Result<Transaction> {
        check_not_future(ts, self.timestamp().await?)?;
        Ok(Transaction::stale(self.clone(), ts))
    }
}

fn history_from_wire(info: MvccInfo, codec: KeyCodec) -> KeyHistory {
    // A long value is stored apart from its commit record, under the start timestamp.
    let long_values: BTreeMap<_, _> =
        info.values.into_iter().map(|entry| (entry.start_ts, entry.value)).collect();

    let mut versions = Vec::new();
    for write in info.writes {
        let value = long_values.get(&write.start_ts).unwrap_or(&write.short_value);
        versions.push(KeyVersion {
            kind: operation_name(write.r#type()),
            start_ts: write.start_ts.into(),
            commit_ts: write.commit_ts.into(),
            value: (write.r#type() == Op::Put).then(|| value.to_vec()),
        });
    }

    let lock = info.lock.map(|lock| KeyLock {
        kind: operation_name(lock.r#type()),
        start_ts: lock.start_ts.into(),
        primary: codec.to_user(&lock.primary),
        ttl_ms: lock.ttl,
    });
    KeyHistory { lock, versions, has_more: info.has_more }
}

fn operation_name(operation: Op) -> &'static str {
    match operation {
        Op::Put | Op::Insert => "put",
        Op::Del => "delete",
        Op::Rollback => "rollback",
        Op::Lock | Op::SharedLock | Op::CheckNotExists | Op::CheckUnchanged => "lock",
        Op::PessimisticLock | Op::SharedPessimisticLock => "pessimistic",
    }
}
