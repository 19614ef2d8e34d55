//! A transaction: reads a snapshot, buffers its writes, and commits all of them or none (`commit.rs`).
//!
//! Each key is optimistic unless [`Transaction::get_for_update`] has locked it. The commit fails if another transaction
//! has written an optimistic key since this one began. No other transaction can write a locked key.
//!
//! A serializable transaction also records what it reads (`read_set.rs`). If it writes or locks anything, its commit
//! fails unless those reads are still true (`validation.rs`). One that only reads needs no check: its snapshot has
//! exactly the transactions that have committed up to one instant.
//!
//! **Invariant.** A lock never weakens a transaction: it exempts its key from that check only if the transaction has
//! not read the key, or if the key is unchanged since the snapshot. Checked by
//! `a_lock_on_a_newer_version_of_what_was_read_is_a_conflict`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;
use futures_util::future::{AbortHandle, FutureExt, abortable, ready};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt};
use parking_lot::Mutex;
use skerry_proto::region::is_before_end;
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::batch::sorted_keys;
use crate::client::{Client, ClientExt as _, Isolation};
use crate::commit::{BufferEntry, Committer, LockOwner};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::locks::extract_locks;
use crate::pins::SnapshotPins;
use crate::planted::planted_bug;
use crate::read_set::{Digest, RangeRead, ReadSet};
use crate::scan::{self, PageSource, Pair, Scan, ScanCursor};
use crate::snapshot::{Purpose, Snapshot};
use crate::validation;
use crate::wire::key_error;

/// The keys that a transaction has written or locked, by [wire key](crate::keys).
type Buffer = BTreeMap<Bytes, BufferEntry>;

/// A transaction, which is [serializable](Isolation) by default. Dropping it rolls it back.
pub struct Transaction {
    owner: LockOwner,
    /// Open streams share it, and keep their version of it when the transaction writes.
    buffer: Arc<Buffer>,
    snapshot: Arc<Snapshot>,
    /// What the transaction and its streams have read from the snapshot.
    reads: Arc<Mutex<ReadSet>>,
    /// Whether an earlier attempt at the same work has failed.
    is_retry: bool,
    /// Stops the task that keeps the transaction's locks alive. It is set when the first key is locked.
    heartbeat: Option<AbortHandle>,
    /// Why a lock request failed. That lock may or may not be held, so the transaction can only roll back.
    failure: Option<Error>,
}

impl Client {
    /// Returns the value of a transactional key.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.put("apple", "red").await?;
    /// assert_eq!(client.get("apple").await?, Some(b"red".to_vec()));
    /// client.delete("apple").await?;
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.begin().await?.get(key).await
    }

    /// Sets the value of a transactional key, in a transaction of its own.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        self.transaction(async |txn| txn.put(key, value)).await
    }

    /// Deletes a transactional key, whether or not it exists, in a transaction of its own.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        self.transaction(async |txn| txn.delete(key)).await
    }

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
        // Pinned first, so that the pin is not above the snapshot.
        let client = self.with_pin(SnapshotPins::pin_latest);
        let started_at = self.runtime().now();
        let start_ts = self.timestamp().await?;
        Ok(Transaction::new(LockOwner::new(client, start_ts, started_at), Purpose::Transaction))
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
        let (output, _) = Transaction::run_with_timestamp(self, work).await?;
        Ok(output)
    }
}

impl Transaction {
    fn new(owner: LockOwner, purpose: Purpose) -> Transaction {
        let snapshot = Snapshot::new(owner.client.clone(), owner.start_ts, purpose);
        Transaction {
            owner,
            buffer: Arc::default(),
            snapshot: Arc::new(snapshot),
            reads: Arc::default(),
            heartbeat: None,
            failure: None,
            is_retry: false,
        }
    }

    /// Creates a read-only transaction at a timestamp in the past.
    pub(crate) fn stale(client: Client, start_ts: Ts) -> Transaction {
        let client = client.with_pin(|pins| pins.pin_at(start_ts));
        let now = client.runtime().now();
        Transaction::new(LockOwner::new(client, start_ts, now), Purpose::Stale)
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
        self.read(sorted_keys(self.owner.client.txn_codec(), keys)).await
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

    /// Reads a range of the snapshot page by page, with the writes that the transaction has made before this call. It
    /// may go on writing meanwhile.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// let mut pairs = txn.stream(Scan::prefix("user/"));
    /// while let Some((key, value)) = pairs.try_next().await? {
    ///     if value.is_empty() {
    ///         txn.delete(key)?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn stream(&self, range: impl Into<Scan>) -> BoxStream<'static, Result<Pair>> {
        if let Err(error) = self.check_usable() {
            return stream::once(ready(Err(error))).boxed();
        }

        let requested = Arc::new(range.into());
        let source = TransactionScan {
            requested: requested.clone(),
            buffer: self.buffer.clone(),
            snapshot: self.snapshot.clone(),
            reads: self.reads.clone(),
        };
        scan::stream(source, self.owner.client.txn_codec(), &requested)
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

    /// Deletes all keys of a Rust range or a [`Scan`], and returns their number. It reads those keys, so the time and
    /// memory that it takes grow with their number.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(mut txn: Transaction) -> Result<()> {
    /// txn.delete_range(Scan::prefix("cart/7/")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_range(&mut self, range: impl Into<Scan>) -> Result<usize> {
        self.check_writable()?;

        // Read all keys first, so that a failure deletes none.
        let pairs: Vec<Pair> = self.stream(range.into().with_keys_only(true)).try_collect().await?;
        for (key, _) in &pairs {
            self.delete(key)?;
        }
        Ok(pairs.len())
    }

    /// Commits all writes, atomically and durably. Returns the commit timestamp: the snapshots from then on have the
    /// writes. For a transaction that has only read, that is the timestamp of its snapshot.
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
    pub async fn commit(mut self) -> Result<Ts> {
        if let Some(error) = self.failure.take() {
            self.rollback().await;
            return Err(error);
        }

        // The snapshot of a transaction that has only read is consistent without a check.
        if self.buffer.is_empty() {
            return Ok(self.start_ts());
        }

        let reads = match self.owner.client.options.isolation {
            Isolation::Serializable => mem::take(&mut *self.reads.lock()),
            Isolation::Snapshot => ReadSet::default(),
        };
        if let Err(error) = reads.check_complete() {
            self.rollback().await;
            return Err(error);
        }

        let committer = Committer::new(self.owner.clone(), self.take_buffer(), reads);
        self.owner.client.run_to_completion(committer.run().boxed()).await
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

    /// Ends one run of [`Client::transaction`]. Returns its timestamp, or `None` if the work should run again.
    pub(crate) async fn finish_attempt<'a>(
        self,
        client: &'a Client,
        has_succeeded: bool,
        backoff: &mut Option<Backoff<'a>>,
    ) -> Result<Option<Ts>> {
        // The work's own error type is opaque, so a failed lock is recognized by `failure`, which `commit` returns.
        if !has_succeeded && self.failure.is_none() {
            let start_ts = self.start_ts();
            self.rollback().await;
            return Ok(Some(start_ts));
        }

        let owner = self.owner.clone();
        match self.commit().await {
            Ok(commit_ts) => Ok(Some(commit_ts)),
            Err(error) if error.is_retryable() => {
                // Readers of a key do not defeat each other, so they queue only if its writers keep defeating them.
                if error.kind() == ErrorKind::ReadConflict && backoff.is_some() {
                    owner.wait_for_turn(&error).await;
                }

                // The timeout counts from the first failure, however long the work takes.
                let backoff = backoff.get_or_insert_with(|| Backoff::new(client));
                // After a long pause, the turn would be over.
                let has_turn =
                    matches!(error.kind(), ErrorKind::WriteConflict | ErrorKind::ReadConflict);
                if has_turn && error.key().is_some() {
                    backoff.reset_delay();
                }
                backoff.delay(error).await?;
                Ok(None)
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
        if self.snapshot.purpose == Purpose::Stale {
            return Err(Error::Invalid("a stale transaction is read-only".into()));
        }
        self.check_usable()
    }

    /// Buffers a put, or a delete if `value` is `None`.
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()> {
        self.check_writable()?;
        let key = self.owner.client.txn_codec().to_wire(key);
        let entry = Arc::make_mut(&mut self.buffer).entry(key).or_default();
        entry.value = value;
        entry.is_written = true;
        Ok(())
    }

    /// Reads sorted wire keys from the buffer, or else from the snapshot.
    async fn read(&self, keys: Vec<Bytes>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        self.check_usable()?;

        let (buffered_keys, keys): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| self.buffer.contains_key(key));
        let mut values = self.snapshot.get_many(keys.clone()).await?;

        let mut reads = self.reads.lock();
        for key in keys {
            let value = values.get(&key).filter(|_| self.snapshot.may_be_validated());
            let digest = Digest::of_key(&key, value);
            reads.add_key(key, digest);
        }

        for key in buffered_keys {
            if let Some(value) = &self.buffer[&key].value {
                values.insert(key, value.clone());
            }
        }
        let codec = self.owner.client.txn_codec();
        Ok(values.into_iter().map(|(key, value)| (codec.to_user(&key), value.into())).collect())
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
        let entry = Arc::make_mut(&mut self.buffer)
            .entry(key.clone())
            .or_insert(BufferEntry { is_locked: true, ..BufferEntry::default() });

        // An open stream may still return the key as of the snapshot.
        let has_open_stream = Arc::strong_count(&self.snapshot) > 1;
        planted_bug!(LockIgnoresOpenStream, let has_open_stream = false);
        let was_read = has_open_stream || self.reads.lock().contains(key, client.txn_codec());
        planted_bug!(LockIgnoresReads, let was_read = false);

        // The store reports the versions above this timestamp, and raises its `max_ts` to it. So it is never the commit
        // timestamp that an earlier lock has reported. The scheduler may not have issued that one yet, and the next
        // one-phase commit would then be invisible to a transaction that begins after it.
        let mut for_update_ts = self.owner.start_ts;
        let mut backoff = Backoff::new(&client);
        loop {
            // Wait for half of the timeout, so that the response, which names the lock's holder, arrives in time.
            let wait = backoff.attempt_timeout() / 2;
            let request = self.owner.lock_request(key, for_update_ts, wait);

            let mut response = client.call_for_key(client.txn_codec(), key, &request).await?;
            match response.errors.pop() {
                None => {
                    let Some(result) = response.results.pop() else {
                        return Err(Error::Invalid("the store does not support fair locks".into()));
                    };
                    entry.locked_value = result.existence.then_some(result.value);
                    entry.value = entry.locked_value.clone();
                    entry.for_update_ts = for_update_ts.max(result.locked_with_conflict_ts.into());
                    self.owner.for_update_ts = self.owner.for_update_ts.max(entry.for_update_ts);

                    if was_read && entry.for_update_ts > self.owner.start_ts {
                        return Err(Error::key_changed(client.txn_codec().to_user(key)));
                    }
                    return Ok(());
                }
                Some(error) if error.conflict.is_some() => {
                    // The key has a newer version. No pause: the lock is free right now.
                    if was_read || backoff.time_left().is_zero() {
                        return Err(key_error(error, client.txn_codec()));
                    }
                    for_update_ts = client.timestamp().await?;
                }
                Some(error) => {
                    let locks = extract_locks([error], client.txn_codec())?;
                    client.resolve_or_back_off(&locks, Ts::ZERO, &mut backoff).await?;
                }
            }
        }
    }

    fn take_buffer(&mut self) -> Buffer {
        Arc::unwrap_or_clone(mem::take(&mut self.buffer))
    }

    /// Empties the buffer. Returns a future that releases its locks.
    fn release_locks(&mut self) -> impl Future<Output = ()> + use<> {
        let client = self.owner.cleanup_client();
        let locked = self.take_buffer().into_iter().filter(|(_, entry)| entry.is_locked);
        let keys: Vec<Bytes> = locked.map(|(key, _)| key).collect();

        let start_ts = self.owner.start_ts.get();
        async move {
            // A lock whose response was lost may have any `for_update_ts`. After a failure, the locks expire.
            let _ = client.pessimistic_rollback(&keys, start_ts, Ts::MAX.get()).await;
        }
    }
}

/// Runs the transactions of the HTTP API. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait TransactionExt {
    /// Like [`Client::transaction_with_error`], but also returns the commit timestamp.
    async fn run_with_timestamp<T, E: From<Error>>(
        client: &Client,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<(T, Ts), E>;

    /// Takes over the reads that someone has made from an earlier snapshot, as if this transaction had made them. Fails
    /// with a conflict unless they return the same data from this transaction's snapshot. Call it first.
    ///
    /// The earlier timestamp is only read at. It could not be a start timestamp, which must be unique.
    async fn continue_from(
        &mut self,
        snapshot: Ts,
        keys: &[Vec<u8>],
        ranges: &[Scan],
    ) -> Result<()>;
}

impl TransactionExt for Transaction {
    async fn run_with_timestamp<T, E: From<Error>>(
        client: &Client,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<(T, Ts), E> {
        let mut backoff = None;
        loop {
            let mut txn = client.begin().await?;
            txn.is_retry = backoff.is_some();
            // An `AsyncFnMut` would need no clone. But its future borrows the closure, and the compiler cannot prove
            // that future `Send` if the closure captures a reference.
            let attempt = work.clone();
            let result = attempt(&mut txn).await;
            if let Some(ts) = txn.finish_attempt(client, result.is_ok(), &mut backoff).await? {
                return Ok((result?, ts));
            }
        }
    }

    async fn continue_from(
        &mut self,
        snapshot: Ts,
        keys: &[Vec<u8>],
        ranges: &[Scan],
    ) -> Result<()> {
        check_not_future(snapshot, self.start_ts())?;
        let client = &self.owner.client;
        let keys = sorted_keys(client.txn_codec(), keys);

        planted_bug!(EarlierReadsNotCompared, let snapshot = self.start_ts());
        let earlier = Snapshot::new(client.clone(), snapshot, Purpose::Transaction);
        let earlier_reads = validation::record(&keys, ranges, &earlier).await?;
        if let Err(error) = validation::validate(&earlier_reads, &self.snapshot).await {
            // The caller repeats its reads next, and needs a turn for that, unless a failed commit has waited for one.
            if error.kind() == ErrorKind::ReadConflict && !self.is_retry {
                self.owner.wait_for_turn(&error).await;
            }
            return Err(error);
        }

        planted_bug!(EarlierReadsNotKept, return Ok(()));
        let mut reads = self.reads.lock();
        for (key, digest) in earlier_reads.keys {
            reads.add_key(key, digest);
        }
        for range in earlier_reads.ranges {
            reads.add_range(range);
        }
        Ok(())
    }
}

/// Fails if `ts` is above `now`. Transactions can still commit below such a timestamp, so it identifies no snapshot.
pub(crate) fn check_not_future(ts: Ts, now: Ts) -> Result<()> {
    if ts > now {
        let message = format!("the timestamp {ts} is in the future");
        return Err(Error::Invalid(ErrorDetails::new(ErrorKind::FutureTimestamp, message)));
    }
    Ok(())
}

/// One scan of a transaction.
struct TransactionScan {
    requested: Arc<Scan>,
    /// The transaction's writes when the scan began.
    buffer: Arc<Buffer>,
    snapshot: Arc<Snapshot>,
    reads: Arc<Mutex<ReadSet>>,
}

impl TransactionScan {
    /// Replaces the pairs of a page with values from the buffer, in the whole range that the page covers, since they
    /// may add keys. `value_of` returns `None` to leave the key of an entry as it is.
    fn overlay(
        &self,
        covered: &Scan,
        pairs: Vec<Pair>,
        value_of: fn(&BufferEntry) -> Option<&Option<Bytes>>,
    ) -> Vec<Pair> {
        let codec = self.snapshot.client.txn_codec();
        let end = codec.to_wire_end(&covered.end);
        let from_start = self.buffer.range(codec.to_wire(&covered.start)..);
        let entries = from_start.take_while(|(key, _)| is_before_end(key, &end));
        let mut changes =
            entries.filter_map(|(key, entry)| Some((key, value_of(entry)?))).peekable();
        if changes.peek().is_none() {
            return pairs;
        }

        let mut pairs: BTreeMap<_, _> = pairs.into_iter().collect();
        for (key, value) in changes {
            match value {
                Some(_) if covered.keys_only => pairs.insert(codec.to_user(key), Vec::new()),
                Some(value) => pairs.insert(codec.to_user(key), value.to_vec()),
                None => pairs.remove(&codec.to_user(key)),
            };
        }

        if self.requested.reverse {
            pairs.into_iter().rev().collect()
        } else {
            pairs.into_iter().collect()
        }
    }
}

impl PageSource for TransactionScan {
    async fn next_page(&self, cursor: &mut ScanCursor) -> Result<Vec<Pair>> {
        let (covered, pairs) = self.snapshot.read_page(cursor).await?;

        // A lock may have returned a newer version than the snapshot has. That is the one which a validation finds.
        let committed =
            self.overlay(&covered, pairs, |entry| entry.is_locked.then_some(&entry.locked_value));
        let mut digest = Digest::default();
        if self.snapshot.may_be_validated() {
            for (key, value) in &committed {
                digest.add(key, value);
            }
        }

        let pairs =
            self.overlay(&covered, committed, |entry| entry.is_written.then_some(&entry.value));
        let requested = self.requested.clone();
        self.reads.lock().add_range(RangeRead { covered, requested, digest });
        Ok(pairs)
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
            self.owner.client.spawn_cleanup(release.boxed());
        }
    }
}
