//! A transaction: reads a snapshot, buffers its writes, and commits all of them or none (`commit.rs`).
//!
//! Each key is optimistic unless [`Transaction::get_for_update`] has locked it. The commit fails if another transaction
//! has written an optimistic key since this one began. No other transaction can write a locked key.
//!
//! **Invariant.** A lock never weakens a transaction: it exempts its key from that check only if the transaction has
//! not read the key, or if the key is unchanged since the snapshot. Checked by
//! `a_lock_on_a_newer_version_of_what_was_read_is_a_conflict`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, FutureExt, abortable};
use futures_util::stream::{BoxStream, TryStreamExt};
use parking_lot::Mutex;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::batch::sorted_keys;
use crate::cancellation::run_to_completion;
use crate::client::{Client, ClientExt as _};
use crate::commit::{BufferEntry, Committer, LockOwner};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::keys::KeyCodec;
use crate::locks::extract_locks;
use crate::message::REQUEST_SOURCE;
use crate::planted::planted_bug;
use crate::read_set::ReadSet;
use crate::scan::{self, PageSource, Pair, Scan, ScanCursor};
use crate::wire::key_error;

/// A transaction with snapshot isolation. Dropping it rolls it back.
pub struct Transaction {
    owner: LockOwner,
    /// The keys that the transaction has written, locked or [watched](TransactionExt::get_and_watch), by
    /// [wire key](crate::keys).
    buffer: BTreeMap<Bytes, BufferEntry>,
    /// What the transaction has read from its snapshot.
    reads: Mutex<ReadSet>,
    /// Transactions that can commit only above this snapshot, so that reads ignore their locks.
    pushed_txns: Mutex<Vec<u64>>,
    /// Stops the task that keeps the transaction's locks alive. It is set when the first key is locked.
    heartbeat: Option<AbortHandle>,
    /// Why a lock request failed. That lock may or may not be held, so the transaction can only roll back.
    failure: Option<Error>,
    /// Whether the transaction reads the past, as one from [`Client::begin_stale`] does.
    is_stale: bool,
}

impl Client {
    /// Begins a transaction.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let mut txn = client.begin().await?;
    /// txn.put("apple", "red")?;
    /// txn.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin(&self) -> Result<Transaction> {
        let started_at = self.runtime().now();
        let start_ts = self.timestamp().await?;
        Ok(Transaction::new(LockOwner::new(self.clone(), start_ts, started_at)))
    }

    /// Begins a read-only transaction on a consistent snapshot from `staleness` ago, which the nearest replicas serve.
    ///
    /// A replica needs no other node for this if its resolved timestamp has passed the snapshot, which usually takes
    /// a few seconds. Otherwise it checks with its leader. The scheduler is asked once per `staleness`.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let snapshot = client.begin_stale(std::time::Duration::from_secs(5)).await?;
    /// let color = snapshot.get("apple").await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin_stale(&self, staleness: Duration) -> Result<Transaction> {
        let now = self.runtime().now();
        let cached = *self.shared.recent_ts.lock();
        let (recent_ts, age) = match cached {
            Some((ts, requested_at)) if requested_at <= now && now - requested_at < staleness => {
                (ts, now - requested_at)
            }
            _ => {
                let ts = self.timestamp().await?;
                *self.shared.recent_ts.lock() = Some((ts, now));
                (ts, Duration::ZERO)
            }
        };

        // Counting back from an issued timestamp keeps the snapshot out of the future, whatever the clocks do.
        let rewind_ms = u64::try_from((staleness - age).as_millis()).unwrap_or(u64::MAX);
        let physical_ms = recent_ts.physical_ms().saturating_sub(rewind_ms);
        let start_ts = Ts::compose(physical_ms, recent_ts.logical());

        let client = self.with_options(self.options.with_nearest_reads(true));
        Ok(Transaction::stale(client, start_ts))
    }

    /// Runs `work` in a transaction and commits it. After a conflict or deadlock, runs it again in a new one, so `work`
    /// should have no other side effects. If `work` fails, nothing is written.
    ///
    /// Each attempt runs its own clone of `work`. The closure may borrow or own what it captures, also in a spawned
    /// task, but cannot borrow it mutably: return results instead.
    ///
    /// Dropping this future rolls the transaction back, unless its [commit](Transaction::commit) has started.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.transaction(async |txn| {
    ///     let motto = txn.get("draft").await?.unwrap_or_default();
    ///     txn.put("motto", &motto)?;
    ///     txn.delete("draft")?;
    ///     Ok(())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn transaction<T>(
        &self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T> + Clone,
    ) -> Result<T> {
        self.transaction_with_error(work).await
    }

    /// Like [`Client::transaction`], for a closure that returns the application's own error type.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let name: Result<String, Box<dyn std::error::Error>> = client.transaction_with_error(async |txn| {
    ///     let name = txn.get("user/1").await?.ok_or("no such user")?;
    ///     txn.delete("user/1")?;
    ///     Ok(String::from_utf8(name)?)
    /// }).await;
    /// # Ok(()) }
    /// ```
    pub async fn transaction_with_error<T, E: From<Error>>(
        &self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        let mut backoff = None;
        loop {
            let mut txn = self.begin().await?;
            // An `AsyncFnMut` would need no clone. But its future borrows the closure, and the compiler cannot prove
            // that future `Send` if the closure captures a reference.
            let attempt = work.clone();
            let result = attempt(&mut txn).await;
            if txn.finish_attempt(self, result.is_ok(), &mut backoff).await? {
                return result;
            }
        }
    }
}

impl Transaction {
    fn new(owner: LockOwner) -> Transaction {
        Transaction {
            owner,
            buffer: BTreeMap::new(),
            reads: Mutex::default(),
            pushed_txns: Mutex::default(),
            heartbeat: None,
            failure: None,
            is_stale: false,
        }
    }

    /// Creates a read-only transaction at a timestamp in the past.
    pub(crate) fn stale(client: Client, start_ts: Ts) -> Transaction {
        let now = client.runtime().now();
        let mut txn = Transaction::new(LockOwner::new(client, start_ts, now));
        txn.is_stale = true;
        txn
    }

    /// Returns the timestamp of the snapshot.
    pub fn start_ts(&self) -> Ts {
        self.owner.start_ts
    }

    /// Returns the value of a key.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// if let Some(color) = txn.get("apple").await? {
    ///     println!("{}", color.escape_ascii());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        Ok(self.get_many([key]).await?.into_values().next())
    }

    /// Returns the values of those keys that exist.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// let colors = txn.get_many(["apple", "pear"]).await?;
    /// let has_pear = colors.contains_key("pear".as_bytes());
    /// # Ok(()) }
    /// ```
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let client = &self.owner.client;
        self.read(client, sorted_keys(client.txn_codec(), keys)).await
    }

    /// Locks a key until the transaction ends, waiting for its present holder. Returns its *latest* value, which later
    /// reads of this transaction also see. A key that the transaction has already written stays optimistic.
    ///
    /// If the transaction has already read the key, or scanned a range that includes it, then that read must still be
    /// valid. So this fails with [`Error::Conflict`] if another transaction has written or locked the key, and has
    /// committed since this one began. To avoid that, lock the key before you read it.
    ///
    /// If this fails or its future is dropped, the transaction can only roll back.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// if txn.get_for_update("seat/7").await?.is_none() {
    ///     txn.put("seat/7", "alice")?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        let key = self.owner.client.txn_codec().to_wire(key.as_ref());
        self.check_writable()?;

        if !self.buffer.contains_key(&key) {
            // Set in advance, in case the caller drops this future.
            self.failure = Some(Error::Busy("a lock request was cancelled".into()));
            let result = self.lock(&key).await;
            self.failure = result.clone().err();
            result?;
        }
        Ok(self.buffer[&key].value.clone().map(Vec::from))
    }

    /// Returns at most `limit` pairs of a Rust range or a [`Scan`].
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// let first_ten = txn.scan("a".."n", 10).await?;
    /// let last = txn.scan(Scan::prefix("log/").with_reverse(true), 1).await?;
    /// # Ok(()) }
    /// ```
    pub async fn scan(&self, range: impl Into<Scan>, limit: usize) -> Result<Vec<Pair>> {
        let scan = range.into().at_most(limit);
        self.stream(scan).try_collect().await
    }

    /// Reads a range of the snapshot page by page, with the transaction's own writes.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// let mut pairs = txn.stream(Scan::prefix("user/"));
    /// while let Some((key, value)) = pairs.try_next().await? {
    ///     println!("{}: {} bytes", key.escape_ascii(), value.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn stream(&self, range: impl Into<Scan>) -> BoxStream<'_, Result<Pair>> {
        scan::stream(self, self.owner.client.txn_codec(), &range.into())
    }

    /// Sets the value of a key.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "red")?;
    /// # Ok(()) }
    /// ```
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.write(key.as_ref(), Some(Bytes::copy_from_slice(value.as_ref())))
    }

    /// Sets the values of many keys.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put_many([("apple", "red"), ("pear", "green")])?;
    /// # Ok(()) }
    /// ```
    pub fn put_many(
        &mut self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<()> {
        for (key, value) in pairs {
            self.put(key, value)?;
        }
        Ok(())
    }

    /// Deletes a key, whether or not it exists.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.delete("apple")?;
    /// # Ok(()) }
    /// ```
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.write(key.as_ref(), None)
    }

    /// Commits all writes, atomically and durably.
    ///
    /// If this future is dropped midway, the commit continues in the background, and its outcome is unknown.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "red")?;
    /// txn.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn commit(mut self) -> Result<()> {
        if let Some(error) = self.failure.take() {
            self.rollback().await;
            return Err(error);
        }

        // The snapshot of a transaction that has only read is consistent without a check.
        if !self.buffer.values().any(|entry| entry.is_written || entry.is_locked) {
            return Ok(());
        }

        let committer = Committer::new(self.owner.clone(), std::mem::take(&mut self.buffer));
        run_to_completion(self.owner.client.runtime(), committer.run().boxed()).await
    }

    /// Discards all writes and releases all locks. A lock that cannot be reached expires after a few seconds.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "blue")?;
    /// txn.rollback().await;
    /// # Ok(()) }
    /// ```
    pub async fn rollback(mut self) {
        let client = self.owner.client.clone();
        let release = self.release_locks();
        client.run_cleanup(release.boxed()).await;
    }

    /// Ends one run of [`Client::transaction`]. Returns `false` if the work should run again.
    pub(crate) async fn finish_attempt<'a>(
        self,
        client: &'a Client,
        has_succeeded: bool,
        backoff: &mut Option<Backoff<'a>>,
    ) -> Result<bool> {
        // The work's own error type is opaque, so a failed lock is recognized by `failure`, which `commit` returns.
        if !has_succeeded && self.failure.is_none() {
            self.rollback().await;
            return Ok(true);
        }

        match self.commit().await {
            Ok(()) => Ok(true),
            Err(error) if error.is_retryable() => {
                // The timeout counts from the first failure, however long the work takes.
                let backoff = backoff.get_or_insert_with(|| Backoff::new(client));
                backoff.delay(error).await?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if an earlier lock request has failed.
    fn check_usable(&self) -> Result<()> {
        match &self.failure {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Fails unless the transaction may write and lock. A stale one may not, because its timestamp is not unique.
    fn check_writable(&self) -> Result<()> {
        if self.is_stale {
            return Err(Error::Invalid("a stale transaction is read-only".into()));
        }
        self.check_usable()
    }

    /// Returns the context of a read, which lists the transactions whose locks the store may ignore.
    fn read_context(&self) -> Option<Context> {
        Some(Context {
            resolved_locks: self.pushed_txns.lock().clone(),
            request_source: REQUEST_SOURCE.into(),
            replica_read: self.owner.client.options.nearest_reads && !self.is_stale,
            stale_read: self.is_stale,
            ..Default::default()
        })
    }

    /// Resolves or waits for the locks that blocked a read, so that the read can be retried.
    async fn resolve_read_locks(
        &self,
        locks: &[LockInfo],
        backoff: &mut Backoff<'_>,
    ) -> Result<()> {
        let pushed = self.owner.client.resolve_or_back_off(locks, self.start_ts(), backoff).await?;
        self.pushed_txns.lock().extend(pushed);
        Ok(())
    }

    /// Buffers a put, or a delete if `value` is `None`.
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()> {
        self.check_writable()?;
        let entry = self.buffer.entry(self.owner.client.txn_codec().to_wire(key)).or_default();
        entry.value = value;
        entry.is_written = true;
        Ok(())
    }

    /// Reads sorted wire keys from the buffer, or else from the snapshot. Retries the batches that locks block.
    async fn read(&self, client: &Client, keys: Vec<Bytes>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        self.check_usable()?;
        let codec = client.txn_codec();

        let (buffered_keys, mut keys): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| self.buffer.contains_key(key));
        self.reads.lock().add_keys(&keys);
        let mut values = BTreeMap::new();
        for key in &buffered_keys {
            self.overlay(&mut values, key);
        }

        let mut backoff = Backoff::new(client);
        loop {
            let build = |keys: &[Bytes]| BatchGetRequest {
                context: self.read_context(),
                keys: keys.to_vec(),
                version: self.start_ts().get(),
                ..Default::default()
            };

            let mut blocked = Vec::new();
            let mut locks = Vec::new();
            for (batch, reply) in client.call_batches(codec, &keys, build).await? {
                let BatchGetResponse { mut pairs, error, .. } = reply.response;
                let batch_locks = take_locks(error, &mut pairs, client.txn_codec())?;
                if batch_locks.is_empty() {
                    values.extend(pairs.into_iter().map(|pair| self.user_pair(pair)))
                } else {
                    blocked.extend_from_slice(batch)
                }
                locks.extend(batch_locks);
            }

            if locks.is_empty() {
                return Ok(values);
            }

            self.resolve_read_locks(&locks, &mut backoff).await?;
            keys = blocked;
            keys.sort();
        }
    }

    fn user_pair(&self, pair: KvPair) -> Pair {
        (self.owner.client.txn_codec().to_user(&pair.key), pair.value.into())
    }

    /// Applies the buffered entry of `key` to pairs from the snapshot.
    fn overlay(&self, pairs: &mut BTreeMap<Vec<u8>, Vec<u8>>, key: &Bytes) {
        let user_key = self.owner.client.txn_codec().to_user(key);
        match &self.buffer[key].value {
            Some(value) => pairs.insert(user_key, value.to_vec()),
            None => pairs.remove(&user_key),
        };
    }

    /// Acquires a pessimistic lock on a wire key, and buffers the key's latest value.
    async fn lock(&mut self, key: &Bytes) -> Result<()> {
        let client = self.owner.client.clone();
        // The first locked key becomes the primary key, whose lock the heartbeats keep alive.
        if self.heartbeat.is_none() {
            self.owner.primary = key.clone();
            self.owner.for_update_ts = self.owner.start_ts;
            let (task, handle) = abortable(self.owner.clone().keep_alive());
            client.runtime().spawn(task.map(drop).boxed());
            self.heartbeat = Some(handle);
        }

        // Buffered first, so that a rollback also releases a lock whose response was lost.
        let entry = self
            .buffer
            .entry(key.clone())
            .or_insert(BufferEntry { is_locked: true, ..BufferEntry::default() });

        let was_read = self.reads.get_mut().contains(key);
        planted_bug!(LockIgnoresReads, let was_read = false);
        let mut backoff = Backoff::new(&client);
        loop {
            // The store reports only versions above the request's timestamp. Earlier locks may have raised the
            // transaction's, so a key that was read is locked as of the snapshot.
            let for_update_ts =
                if was_read { self.owner.start_ts } else { self.owner.for_update_ts };
            // Wait for half of the timeout, so that the response, which names the lock's holder, arrives in time.
            let wait = backoff.attempt_timeout() / 2;
            let request = self.owner.lock_request(key, for_update_ts, wait);

            let mut response = client.call_for_key(client.txn_codec(), key, &request).await?;
            match response.errors.pop() {
                None => {
                    let Some(result) = response.results.pop() else {
                        return Err(Error::Invalid("the store does not support fair locks".into()));
                    };
                    entry.value = result.existence.then_some(result.value);
                    entry.for_update_ts = for_update_ts.max(result.locked_with_conflict_ts.into());
                    self.owner.for_update_ts = self.owner.for_update_ts.max(entry.for_update_ts);

                    if was_read && entry.for_update_ts > self.owner.start_ts {
                        return Err(outdated_read_error(client.txn_codec().to_user(key)));
                    }
                    return Ok(());
                }
                Some(error) if error.conflict.is_some() => {
                    // The key has a newer version. No pause: the lock is free right now.
                    if was_read || backoff.time_left().is_zero() {
                        return Err(key_error(error, client.txn_codec()));
                    }
                    self.owner.for_update_ts = client.timestamp().await?;
                }
                Some(error) => {
                    let locks = extract_locks([error], client.txn_codec())?;
                    client.resolve_or_back_off(&locks, Ts::ZERO, &mut backoff).await?;
                }
            }
        }
    }

    /// Empties the buffer. Returns a future that releases its locks.
    fn release_locks(&mut self) -> impl Future<Output = ()> + use<> {
        let client = self.owner.cleanup_client();
        let locked =
            std::mem::take(&mut self.buffer).into_iter().filter(|(_, entry)| entry.is_locked);
        let keys: Vec<Bytes> = locked.map(|(key, _)| key).collect();

        let start_ts = self.owner.start_ts.get();
        async move {
            // A lock whose response was lost may have any `for_update_ts`. After a failure, the locks expire.
            let _ = client.pessimistic_rollback(&keys, start_ts, Ts::MAX.get()).await;
        }
    }
}

/// The reads of conditional transactions over HTTP. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait TransactionExt {
    /// Like [`Transaction::get`], but the commit fails if another transaction has written the key since this one began,
    /// even if this one writes only other keys.
    async fn get_and_watch(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Reads and watches all `keys` in one round trip, so that later reads of them need no request. Their regions share
    /// `bytes_max` equally. If a response exceeds its share, this fails without any effect.
    async fn watch_many(&mut self, keys: &[Vec<u8>], bytes_max: usize) -> Result<()>;
}

impl TransactionExt for Transaction {
    async fn get_and_watch(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.get(key).await?;
        let wire_key = self.owner.client.txn_codec().to_wire(key);
        // The commit prewrites every buffered key, and so checks this one for conflicts too.
        self.buffer.entry(wire_key).or_insert_with(|| BufferEntry {
            value: value.clone().map(Bytes::from),
            ..BufferEntry::default()
        });
        Ok(value)
    }

    async fn watch_many(&mut self, keys: &[Vec<u8>], bytes_max: usize) -> Result<()> {
        let codec = self.owner.client.txn_codec();
        let keys = sorted_keys(codec, keys);
        let requests = self.owner.client.split_into_batches(codec, &keys).await?.len();
        let share = (bytes_max / requests.max(1)).clamp(1, u32::MAX as usize);
        let client = self.owner.client.with_response_limit(share as u32);

        let mut values = self.read(&client, keys.clone()).await?;
        for key in keys {
            let value = values.remove(&codec.to_user(&key)).map(Bytes::from);
            self.buffer.entry(key).or_insert(BufferEntry { value, ..BufferEntry::default() });
        }
        Ok(())
    }
}

impl PageSource for Transaction {
    async fn next_page(&self, cursor: &mut ScanCursor) -> Result<Vec<Pair>> {
        self.check_usable()?;
        let client = &self.owner.client;
        let (start_key, end_key) = cursor.request_keys();
        let mut request = ScanRequest {
            start_key,
            end_key,
            limit: cursor.page_size as u32,
            reverse: cursor.reverse,
            key_only: cursor.keys_only,
            version: self.start_ts().get(),
            ..Default::default()
        };

        let mut backoff = Backoff::new(client);
        let (region, pairs) = loop {
            request.context = self.read_context();
            let reply = client.call(cursor.target(), |_| request.clone()).await?;
            let ScanResponse { mut pairs, error, .. } = reply.response;
            let locks = take_locks(error, &mut pairs, client.txn_codec())?;
            if locks.is_empty() {
                break (reply.region, pairs);
            }
            self.resolve_read_locks(&locks, &mut backoff).await?;
        };

        // Apply the transaction's own writes in the whole range of the page, since they may add keys to it.
        let page_range = cursor.advance(&region, &pairs);
        self.reads.lock().add_range(page_range.clone());
        let mut pairs = pairs.into_iter().map(|pair| self.user_pair(pair)).collect();
        for (key, _) in self.buffer.range(page_range) {
            self.overlay(&mut pairs, key);
        }

        if cursor.keys_only {
            for value in pairs.values_mut() {
                value.clear();
            }
        }
        Ok(if cursor.reverse {
            pairs.into_iter().rev().collect()
        } else {
            pairs.into_iter().collect()
        })
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Transaction")
            .field("start_ts", &self.start_ts())
            .field("buffered_keys", &self.buffer.len())
            .finish_non_exhaustive()
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        // A transaction without a heartbeat has never requested a pessimistic lock.
        let Some(heartbeat) = self.heartbeat.take() else { return };
        heartbeat.abort();
        if !self.buffer.is_empty() {
            let release = self.release_locks();
            self.owner.client.runtime().spawn(release.boxed());
        }
    }
}

fn outdated_read_error(user_key: Vec<u8>) -> Error {
    let message = "write conflict: this transaction has read the key that it locks, and another one has committed \
                   that key since; run the transaction again";
    Error::Conflict(ErrorDetails::new(ErrorKind::WriteConflict, message).with_key(user_key))
}

/// Returns the locks that blocked a read. The response names them either for the whole request or pair by pair.
fn take_locks(
    error: Option<KeyError>,
    pairs: &mut [KvPair],
    codec: KeyCodec,
) -> Result<Vec<LockInfo>> {
    match error {
        Some(error) => extract_locks([error], codec),
        None => extract_locks(pairs.iter_mut().filter_map(|pair| Some(*pair.error.take()?)), codec),
    }
}
