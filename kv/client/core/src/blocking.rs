//! The blocking client, which waits for the async one, and the background thread that runs its tasks.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt};
use skerry_proto::types::Ts;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::client::Options;
use crate::error::{Error, Result};
use crate::raw::Swapped;
use crate::scan::{Pair, Scan};
use crate::watch::{Event, WatchOptions};

/// Returns the runtime of the background thread, starting it on first use.
pub fn runtime() -> &'static Handle {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("skerry-client")
            .enable_all()
            .build()
            .expect("failed to start the client's background thread")
    });
    RUNTIME.handle()
}

/// Waits for a future on this thread. Unlike tokio's `block_on`, it does not panic inside another runtime.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let _entered = runtime().enter();
    // Inside a tokio task, a future that has used up the task's budget would never be polled again.
    pollster::block_on(tokio::task::unconstrained(future))
}

/// Defines methods that wait for the async methods of the same name.
macro_rules! blocking {
    ($($(#[$doc:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        $(#[$doc])*
        pub fn $name(&self, $($argument: $type),*) -> Result<$output> {
            block_on(self.0.$name($($argument),*))
        }
    )*};
}

/// A blocking client of one cluster. It can be shared between threads, and clones are cheap. Dropping the last one
/// [closes](Client::close) it.
#[derive(Clone, Debug)]
pub struct Client(crate::Client, Arc<CloseOnDrop>);

#[derive(Debug)]
struct CloseOnDrop(crate::Client);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        block_on(self.0.close());
    }
}

impl From<crate::Client> for Client {
    fn from(client: crate::Client) -> Client {
        Client(client.clone(), Arc::new(CloseOnDrop(client)))
    }
}

impl Client {
    /// Connects to the cluster of these schedulers: `HOST:PORT`, or several separated by commas. The default port is
    /// 2379.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example() -> Result<()> {
    /// let client = Client::connect("db1,db2,db3:2380")?;
    /// # Ok(()) }
    /// ```
    pub fn connect(schedulers: &str) -> Result<Client> {
        block_on(crate::Client::connect(schedulers)).map(Client::from)
    }

    /// Like [`Client::connect`], with TLS if `dialer` has certificates.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example() -> Result<()> {
    /// let dialer = Dialer::with_files("ca.crt", "client.crt", "client.key")?;
    /// let client = Client::connect_with("db1", dialer)?;
    /// # Ok(()) }
    /// ```
    pub fn connect_with(schedulers: &str, dialer: crate::Dialer) -> Result<Client> {
        block_on(crate::Client::connect_with(schedulers, dialer)).map(Client::from)
    }

    /// See [`crate::Client::close`]. Call it if the client is never dropped, as in a `static`.
    pub fn close(&self) {
        block_on(self.0.close());
    }

    /// Returns the async client that this one wraps.
    pub fn as_async(&self) -> &crate::Client {
        &self.0
    }

    /// Returns a clone with other options.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// let nearby = client.with_options(Options::default().with_nearest_reads(true));
    /// # Ok(()) }
    /// ```
    pub fn with_options(&self, options: Options) -> Client {
        Client(self.0.with_options(options), self.1.clone())
    }

    /// Returns a clone whose operations and transactions all fail once `time` has passed from now.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// let with_deadline = client.with_deadline(std::time::Duration::from_secs(1));
    /// let color = with_deadline.raw().get("apple")?;
    /// # Ok(()) }
    /// ```
    pub fn with_deadline(&self, time: Duration) -> Client {
        Client(self.0.with_deadline(time), self.1.clone())
    }

    blocking! {
        /// Returns the value of a transactional key.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.put("apple", "red")?;
        /// assert_eq!(client.get("apple")?, Some(b"red".to_vec()));
        /// client.delete("apple")?;
        /// # Ok(()) }
        /// ```
        fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>>;

        /// Sets the value of a transactional key, in a transaction of its own.
        fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> ();

        /// Deletes a transactional key, whether or not it exists, in a transaction of its own.
        fn delete(key: impl AsRef<[u8]>) -> ();

        /// Returns a timestamp above all that the cluster has issued before.
        fn timestamp() -> Ts;

        /// Stops keeping old versions for the watch of this name, if there is one. Drop that watch first.
        fn remove_watch(name: &str) -> ();
    }

    /// Returns the operations on raw keys. These keys are separate from those that transactions read and write.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// client.raw().put("apple", "red")?;
    /// assert_eq!(client.begin()?.get("apple")?, None);
    /// # Ok(()) }
    /// ```
    pub fn raw(&self) -> RawKeys<'_> {
        RawKeys(self.0.raw())
    }

    /// Opens a watch. Fails with [`Error::TooOld`] if garbage collection has passed its start.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// for event in client.watch(WatchOptions::prefix("user/"))? {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Result<Watch> {
        Ok(Watch { inner: block_on(self.0.watch(options))?, has_failed: false })
    }

    /// Begins a transaction.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// let mut txn = client.begin()?;
    /// txn.put("apple", "red")?;
    /// txn.commit()?;
    /// # Ok(()) }
    /// ```
    pub fn begin(&self) -> Result<Transaction> {
        block_on(self.0.begin()).map(Transaction)
    }

    /// Begins a read-only transaction on a consistent snapshot from `staleness` ago, which the nearest replicas serve.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// let snapshot = client.begin_stale(std::time::Duration::from_secs(5))?;
    /// let color = snapshot.get("apple")?;
    /// # Ok(()) }
    /// ```
    pub fn begin_stale(&self, staleness: Duration) -> Result<Transaction> {
        block_on(self.0.begin_stale(staleness)).map(Transaction)
    }

    /// Runs `work` in a transaction and commits it. After a conflict or deadlock, runs it again in a new one, so `work`
    /// should have no other side effects. If `work` fails, nothing is written.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// client.transaction(|txn| {
    ///     let motto = txn.get("draft")?.unwrap_or_default();
    ///     txn.put("motto", &motto)?;
    ///     txn.delete("draft")?;
    ///     Ok(())
    /// })?;
    /// # Ok(()) }
    /// ```
    pub fn transaction<T>(&self, work: impl FnMut(&mut Transaction) -> Result<T>) -> Result<T> {
        self.transaction_with_error(work)
    }

    /// Like [`Client::transaction`], for a closure that returns the application's own error type.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// let name: Result<String, Box<dyn std::error::Error>> = client.transaction_with_error(|txn| {
    ///     let name = txn.get("user/1")?.ok_or("no such user")?;
    ///     txn.delete("user/1")?;
    ///     Ok(String::from_utf8(name)?)
    /// });
    /// # Ok(()) }
    /// ```
    pub fn transaction_with_error<T, E: From<Error>>(
        &self,
        mut work: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut backoff = None;
        loop {
            let mut txn = self.begin()?;
            let result = work(&mut txn);
            if block_on(txn.0.finish_attempt(&self.0, result.is_ok(), &mut backoff))?.is_some() {
                return result;
            }
        }
    }
}

/// The raw keys of a cluster; see [`Client::raw`].
#[derive(Clone, Copy, Debug)]
pub struct RawKeys<'a>(crate::RawKeys<'a>);

impl<'a> RawKeys<'a> {
    blocking! {
        /// Returns the value of a raw key.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// if let Some(color) = client.raw().get("apple")? {
        ///     println!("{}", color.escape_ascii());
        /// }
        /// # Ok(()) }
        /// ```
        fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>>;

        /// Returns the values of those raw keys that exist.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let colors = client.raw().get_many(["apple", "pear"])?;
        /// let has_pear = colors.contains_key("pear".as_bytes());
        /// # Ok(()) }
        /// ```
        fn get_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> BTreeMap<Vec<u8>, Vec<u8>>;

        /// Sets the value of a raw key. The key does not expire, even if it had a TTL; [`RawKeys::update`] keeps the
        /// TTL.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().put("apple", "red")?;
        /// # Ok(()) }
        /// ```
        fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> ();

        /// Sets the value of a raw key that expires after `ttl_seconds`. A TTL of 0 means no expiry.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().put_with_ttl("session", "alice", 3_600)?;
        /// # Ok(()) }
        /// ```
        fn put_with_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl_seconds: u64) -> ();

        /// Sets many raw keys. Not atomic: after an error, some of them may be set.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().put_many([("apple", "red"), ("pear", "green")])?;
        /// # Ok(()) }
        /// ```
        fn put_many(pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>) -> ();

        /// Returns the seconds until a raw key expires: 0 if it never does, `None` if it does not exist.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let seconds_left = client.raw().ttl("session")?;
        /// # Ok(()) }
        /// ```
        fn ttl(key: impl AsRef<[u8]>) -> Option<u64>;

        /// Sets the value of a raw key if it exists, and keeps its expiry. Returns whether it existed.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let existed = client.raw().update("session", "bob")?;
        /// # Ok(()) }
        /// ```
        fn update(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> bool;

        /// Like [`RawKeys::delete`], but returns whether the key existed, which costs another round trip.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let existed = client.raw().remove("session")?;
        /// # Ok(()) }
        /// ```
        fn remove(key: impl AsRef<[u8]>) -> bool;

        /// Deletes a raw key, whether or not it exists.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().delete("apple")?;
        /// # Ok(()) }
        /// ```
        fn delete(key: impl AsRef<[u8]>) -> ();

        /// Deletes raw keys, whether or not they exist. Not atomic: after an error, some of them may be gone.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().delete_many(["apple", "pear"])?;
        /// # Ok(()) }
        /// ```
        fn delete_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> ();

        /// Deletes a range of raw keys, one region after the other. Returns the number of regions. A [`Scan`] with a
        /// limit is refused.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// client.raw().delete_range("log/2024".."log/2026")?;
        /// client.raw().delete_range(Scan::prefix("cache/"))?;
        /// # Ok(()) }
        /// ```
        fn delete_range(range: impl Into<Scan>) -> usize;

        /// Replaces the value of a raw key if it is `old`. `None` stands for a key that does not exist. The new value
        /// expires after `ttl_seconds`. A TTL of 0 means no expiry.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let swapped = client.raw().compare_and_swap("owner", None, Some(b"alice"), 60)?;
        /// let is_owner = swapped == Swapped::Yes;
        /// # Ok(()) }
        /// ```
        fn compare_and_swap(key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>, ttl_seconds: u64) -> Swapped;

        /// Like [`RawKeys::compare_and_swap`], but the key expires when it would have without the swap.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let swapped = client.raw().compare_and_swap_keeping_ttl("owner", Some(b"alice"), Some(b"bob"))?;
        /// # Ok(()) }
        /// ```
        fn compare_and_swap_keeping_ttl(key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Swapped;

        /// Returns at most `limit` raw pairs of a Rust range or a [`Scan`].
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Client, *};
        /// # fn example(client: Client) -> Result<()> {
        /// let first_ten = client.raw().scan("a".."n", 10)?;
        /// let last = client.raw().scan(Scan::prefix("log/").with_reverse(true), 1)?;
        /// # Ok(()) }
        /// ```
        fn scan(range: impl Into<Scan>, limit: usize) -> Vec<Pair>;
    }

    /// Reads a range page by page. The result is not a snapshot: it may or may not include concurrent writes.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Client, *};
    /// # fn example(client: Client) -> Result<()> {
    /// for pair in client.raw().iter(Scan::prefix("user/")) {
    ///     let (key, value) = pair?;
    ///     println!("{}: {} bytes", key.escape_ascii(), value.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn iter(&self, range: impl Into<Scan>) -> Pairs<'a> {
        Pairs(self.0.stream(range))
    }
}

/// A blocking [`crate::Transaction`]. Dropping it rolls it back.
#[derive(Debug)]
pub struct Transaction(crate::Transaction);

impl Transaction {
    blocking! {
        /// Returns the value of a key.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Transaction, *};
        /// # fn example(mut txn: Transaction) -> Result<()> {
        /// if let Some(color) = txn.get("apple")? {
        ///     println!("{}", color.escape_ascii());
        /// }
        /// # Ok(()) }
        /// ```
        fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>>;

        /// Returns the values of those keys that exist.
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Transaction, *};
        /// # fn example(mut txn: Transaction) -> Result<()> {
        /// let colors = txn.get_many(["apple", "pear"])?;
        /// let has_pear = colors.contains_key("pear".as_bytes());
        /// # Ok(()) }
        /// ```
        fn get_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> BTreeMap<Vec<u8>, Vec<u8>>;

        /// Returns at most `limit` pairs of a Rust range or a [`Scan`].
        ///
        /// ```no_run
        /// # use skerry_client_core::{blocking::Transaction, *};
        /// # fn example(mut txn: Transaction) -> Result<()> {
        /// let first_ten = txn.scan("a".."n", 10)?;
        /// let last = txn.scan(Scan::prefix("log/").with_reverse(true), 1)?;
        /// # Ok(()) }
        /// ```
        fn scan(range: impl Into<Scan>, limit: usize) -> Vec<Pair>;
    }

    /// Returns the timestamp of the snapshot.
    pub fn start_ts(&self) -> Ts {
        self.0.start_ts()
    }

    /// Locks a key until the transaction ends, waiting for its present holder. Returns its *latest* value, which later
    /// reads of this transaction also see. A key that the transaction has already written stays optimistic.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// if txn.get_for_update("seat/7")?.is_none() {
    ///     txn.put("seat/7", "alice")?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        block_on(self.0.get_for_update(key))
    }

    /// Reads a range of the snapshot page by page, with the writes that the transaction has made before this call. It
    /// may go on writing meanwhile.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// for pair in txn.iter(Scan::prefix("user/")) {
    ///     let (key, value) = pair?;
    ///     if value.is_empty() {
    ///         txn.delete(key)?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn iter(&self, range: impl Into<Scan>) -> Pairs<'static> {
        Pairs(self.0.stream(range))
    }

    /// Sets the value of a key.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "red")?;
    /// # Ok(()) }
    /// ```
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.0.put(key, value)
    }

    /// Sets the values of many keys.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put_many([("apple", "red"), ("pear", "green")])?;
    /// # Ok(()) }
    /// ```
    pub fn put_many(
        &mut self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<()> {
        self.0.put_many(pairs)
    }

    /// Deletes a key, whether or not it exists.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.delete("apple")?;
    /// # Ok(()) }
    /// ```
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.0.delete(key)
    }

    /// Deletes all keys of a Rust range or a [`Scan`], and returns their number. It reads those keys, so the time and
    /// memory that it takes grow with their number.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.delete_range(Scan::prefix("cart/7/"))?;
    /// # Ok(()) }
    /// ```
    pub fn delete_range(&mut self, range: impl Into<Scan>) -> Result<usize> {
        block_on(self.0.delete_range(range))
    }

    /// Commits all writes, atomically and durably, and returns the commit timestamp.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "red")?;
    /// txn.commit()?;
    /// # Ok(()) }
    /// ```
    pub fn commit(self) -> Result<Ts> {
        block_on(self.0.commit())
    }

    /// Discards all writes and releases all locks. A lock that cannot be reached expires after a few seconds.
    ///
    /// ```no_run
    /// # use skerry_client_core::{blocking::Transaction, *};
    /// # fn example(mut txn: Transaction) -> Result<()> {
    /// txn.put("apple", "blue")?;
    /// txn.rollback();
    /// # Ok(()) }
    /// ```
    pub fn rollback(self) {
        block_on(self.0.rollback());
    }
}

/// A blocking [`crate::Watch`]: an iterator that ends only after an error.
#[derive(Debug)]
pub struct Watch {
    inner: crate::Watch,
    /// Whether the iterator has returned an error, after which it ends.
    has_failed: bool,
}

impl Watch {
    /// Returns the next event, or `None` if none arrives within `timeout`. A timeout loses no event.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        match block_on(async { tokio::time::timeout(timeout, self.inner.next()).await }) {
            Ok(event) => event.map(Some),
            Err(_elapsed) => Ok(None),
        }
    }

    /// See [`crate::Watch::token`].
    pub fn token(&self) -> Option<String> {
        self.inner.token()
    }
}

impl Iterator for Watch {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Result<Event>> {
        if self.has_failed {
            return None;
        }

        let event = block_on(self.inner.next());
        self.has_failed = event.is_err();
        Some(event)
    }
}

/// The pairs of a range. The iterator blocks whenever it needs the next page.
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Pairs<'a>(BoxStream<'a, Result<Pair>>);

impl Iterator for Pairs<'_> {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Result<Pair>> {
        block_on(self.0.next())
    }
}
