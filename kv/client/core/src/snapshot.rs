//! Reads keys and pages as of one timestamp, and deals with the locks that block such a read.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _, Isolation};
use crate::error::{Error, Result};
use crate::keys::KeyCodec;
use crate::locks::{extract_locks, lock_details};
use crate::message::REQUEST_SOURCE;
use crate::planted::planted_bug;
use crate::scan::{PageSource, Pair, Scan, ScanCursor};

/// Why a snapshot is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// For a transaction that may write.
    Transaction,
    /// For a transaction in the past, which any replica serves once its resolved timestamp has passed.
    Stale,
    /// For the [validation](crate::validation) of the transaction with this start timestamp, which holds locks.
    Validation(Ts),
}

/// The committed data as of one timestamp.
pub(crate) struct Snapshot {
    pub(crate) client: Client,
    pub(crate) ts: Ts,
    pub(crate) purpose: Purpose,
    /// Transactions that cannot commit at or below `ts`, so that reads ignore their locks.
    ignored_txns: Mutex<Vec<u64>>,
    /// How many gets and pages were served, and when the last one was.
    pub(crate) served: Mutex<(usize, MonotonicTime)>,
}

impl Snapshot {
    pub(crate) fn new(client: Client, ts: Ts, purpose: Purpose) -> Snapshot {
        Snapshot { client, ts, purpose, ignored_txns: Mutex::default(), served: Mutex::default() }
    }

    /// Whether a commit may repeat the reads of this snapshot. Otherwise they need no digests.
    pub(crate) fn may_be_validated(&self) -> bool {
        self.purpose != Purpose::Stale && self.client.options.isolation == Isolation::Serializable
    }

    /// Tells the stores to ignore the locks of this transaction from now on.
    pub(crate) fn ignore_locks_of(&self, start_ts: Ts) {
        self.ignored_txns.lock().push(start_ts.get());
    }

    /// Returns the values of those sorted [wire keys](crate::keys) that exist. Retries the batches that locks block.
    pub(crate) async fn get_many(&self, mut keys: Vec<Bytes>) -> Result<BTreeMap<Bytes, Bytes>> {
        // The responses are in memory together, so they share the client's response limit.
        let mut client = Cow::Borrowed(&self.client);
        if client.response_bytes_max != 0 && keys.len() > 1 {
            let batches = client.split_into_batches(client.txn_codec(), &keys).await?;
            let share = client.response_bytes_max.div_ceil(batches.len() as u32);
            client = Cow::Owned(client.with_response_limit(share));
        }

        let mut values = BTreeMap::new();
        let mut backoff = Backoff::new(&client);
        loop {
            let build = |keys: &[Bytes]| self.get_request(keys, self.context());

            let mut blocked = Vec::new();
            let mut locks = Vec::new();
            for (batch, reply) in client.call_batches(client.txn_codec(), &keys, build).await? {
                let BatchGetResponse { mut pairs, error, .. } = reply.response;
                let batch_locks = take_locks(error, &mut pairs, client.txn_codec())?;
                if batch_locks.is_empty() {
                    values.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)))
                } else {
                    blocked.extend_from_slice(batch)
                }
                locks.extend(batch_locks);
            }

            if locks.is_empty() {
                self.record_service();
                return Ok(values);
            }

            if blocked.len() < keys.len() {
                backoff.record_progress();
            }
            self.resolve_locks(&locks, &mut backoff).await?;
            keys = blocked;
            keys.sort();
        }
    }

    /// Reads the next page and advances the cursor. Returns the range that the page covers, and its pairs in the order
    /// of the scan.
    pub(crate) async fn read_page(&self, cursor: &mut ScanCursor) -> Result<(Scan, Vec<Pair>)> {
        let client = &self.client;
        let codec = client.txn_codec();
        let (start_key, end_key) = cursor.request_keys();
        let mut request = ScanRequest {
            start_key,
            end_key,
            limit: cursor.page_size as u32,
            reverse: cursor.reverse,
            key_only: cursor.keys_only,
            version: self.ts.get(),
            ..Default::default()
        };

        let mut backoff = Backoff::new(client);
        let (region, pairs, own_locks) = loop {
            request.context = Some(self.context());
            let reply = client.call(cursor.target(), |_| request.clone()).await?;
            let ScanResponse { mut pairs, error, .. } = reply.response;

            // An error of the whole request leaves no pairs to go on with, whoever holds the lock.
            let is_complete = error.is_none();
            let (own_locks, locks): (Vec<_>, Vec<_>) = take_locks(error, &mut pairs, codec)?
                .into_iter()
                .partition(|lock| is_complete && self.is_own_lock(lock));
            if locks.is_empty() {
                break (reply.region, pairs, own_locks);
            }
            self.resolve_locks(&locks, &mut backoff).await?;
        };

        // The cursor moves only after the last step that can fail, so that a page can be tried again.
        let own_values = self.read_below(own_locks).await?;
        self.record_service();
        let covered = cursor.advance(&region, &pairs);
        let covered = cursor.to_scan(covered);

        let user_pair = |pair: KvPair| {
            let value = match own_values.get(&pair.key) {
                None => pair.value,
                Some(Some(_)) if cursor.keys_only => Bytes::new(),
                Some(value) => value.clone()?,
            };
            Some((codec.to_user(&pair.key), value.into()))
        };
        Ok((covered, pairs.into_iter().filter_map(user_pair).collect()))
    }

    fn record_service(&self) {
        let (count, served_at) = &mut *self.served.lock();
        *count += 1;
        *served_at = self.client.runtime().now();
    }

    fn is_own_lock(&self, lock: &LockInfo) -> bool {
        self.purpose == Purpose::Validation(lock.lock_version.into())
    }

    /// Returns the committed values of the keys that the validated transaction has locked. Nobody else can have a lock
    /// on them, so this read may ignore all locks.
    async fn read_below(&self, locks: Vec<LockInfo>) -> Result<BTreeMap<Bytes, Option<Bytes>>> {
        let mut values: BTreeMap<_, _> = locks.into_iter().map(|lock| (lock.key, None)).collect();
        let keys: Vec<Bytes> = values.keys().cloned().collect();
        if keys.is_empty() {
            return Ok(values);
        }

        let codec = self.client.txn_codec();
        let context = Context { isolation_level: IsolationLevel::Rc.into(), ..self.context() };
        let build = |keys: &[Bytes]| self.get_request(keys, context.clone());
        for (_, reply) in Box::pin(self.client.call_batches(codec, &keys, build)).await? {
            let BatchGetResponse { mut pairs, error, .. } = reply.response;
            if let Some(lock) = take_locks(error, &mut pairs, codec)?.first() {
                return Err(Error::Busy(lock_details(lock, codec)));
            }
            values.extend(pairs.into_iter().map(|pair| (pair.key, Some(pair.value))));
        }
        Ok(values)
    }

    fn get_request(&self, keys: &[Bytes], context: Context) -> BatchGetRequest {
        BatchGetRequest {
            context: Some(context),
            keys: keys.to_vec(),
            version: self.ts.get(),
            ..Default::default()
        }
    }

    /// Returns the context of a read, which lists the transactions whose locks the store may ignore.
    fn context(&self) -> Context {
        let is_stale = self.purpose == Purpose::Stale;
        Context {
            resolved_locks: self.ignored_txns.lock().clone(),
            request_source: REQUEST_SOURCE.into(),
            replica_read: self.client.options.nearest_reads && !is_stale,
            stale_read: is_stale,
            ..Default::default()
        }
    }

    /// Resolves or waits for the locks that blocked a read, so that the read can be retried.
    async fn resolve_locks(&self, locks: &[LockInfo], backoff: &mut Backoff<'_>) -> Result<()> {
        // A transaction that validates holds locks. Like a prewrite, it waits only for older transactions, which rules
        // out cycles. Nor can two transactions then push each other's commit for ever.
        if let Purpose::Validation(start_ts) = self.purpose {
            let younger = locks.iter().find(|lock| lock.lock_version > start_ts.get());
            planted_bug!(ValidationWaitsForYounger, let younger = younger.filter(|_| false));
            if let Some(younger) = younger {
                return Err(Error::Conflict(lock_details(younger, self.client.txn_codec())));
            }

            planted_bug!(ValidationIgnoresLocks, {
                self.ignored_txns.lock().extend(locks.iter().map(|lock| lock.lock_version));
                return Ok(());
            });
            planted_bug!(ValidationPushesTooLittle, {
                let pushed = self.client.resolve_or_back_off(locks, start_ts, backoff).await?;
                self.ignored_txns.lock().extend(pushed);
                return Ok(());
            });
        }

        let pushed = self.client.resolve_or_back_off(locks, self.ts, backoff).await?;
        self.ignored_txns.lock().extend(pushed);
        Ok(())
    }
}

impl PageSource for &Snapshot {
    async fn next_page(&self, cursor: &mut ScanCursor) -> Result<Vec<Pair>> {
        let (_, pairs) = self.read_page(cursor).await?;
        Ok(pairs)
    }
}

/// Returns the locks that blocked a read. The response names them either for the whole request or pair by pair. Such a
/// pair stays in its place, with the key of the lock.
fn take_locks(
    error: Option<KeyError>,
    pairs: &mut [KvPair],
    codec: KeyCodec,
) -> Result<Vec<LockInfo>> {
    let take_error = |pair: &mut KvPair| {
        let error = *pair.error.take()?;
        if let Some(lock) = &error.locked {
            pair.key = lock.key.clone();
        }
        Some(error)
    };
    match error {
        Some(error) => extract_locks([error], codec),
        None => extract_locks(pairs.iter_mut().filter_map(take_error), codec),
    }
}
