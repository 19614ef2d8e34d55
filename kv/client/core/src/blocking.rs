//! The blocking client, which waits for the async one, and the background thread that runs its tasks.

use std::collections::BTreeMap;
use std::sync::LazyLock;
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
    ($async:ident: $(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        #[doc = concat!("See [`crate::", stringify!($async), "::", stringify!($name), "`].")]
        pub fn $name(&self, $($argument: $type),*) -> Result<$output> {
            block_on(self.0.$name($($argument),*))
        }
    )*};
}

/// A blocking client of one cluster. It can be shared between threads, and clones are cheap.
#[derive(Clone)]
pub struct Client(crate::Client);

impl From<crate::Client> for Client {
    fn from(client: crate::Client) -> Client {
        Client(client)
    }
}

impl Client {
    /// See [`crate::Client::connect`].
    pub fn connect(schedulers: &str) -> Result<Client> {
        block_on(crate::Client::connect(schedulers)).map(Client)
    }

    /// See [`crate::Client::connect_with`].
    pub fn connect_with(schedulers: &str, dialer: crate::Dialer) -> Result<Client> {
        block_on(crate::Client::connect_with(schedulers, dialer)).map(Client)
    }

    /// Returns the async client that this one wraps.
    pub fn as_async(&self) -> &crate::Client {
        &self.0
    }

    /// See [`crate::Client::with_options`].
    pub fn with_options(&self, options: Options) -> Client {
        Client(self.0.with_options(options))
    }

    /// See [`crate::Client::with_deadline`].
    pub fn with_deadline(&self, time: Duration) -> Client {
        Client(self.0.with_deadline(time))
    }

    blocking! { Client:
        fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>>;
        fn get_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> BTreeMap<Vec<u8>, Vec<u8>>;
        fn put(key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> ();
        fn put_with_ttl(key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>, ttl_seconds: u64) -> ();
        fn put_many(pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl Into<Vec<u8>>)>) -> ();
        fn ttl(key: impl AsRef<[u8]>) -> Option<u64>;
        fn update(key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> bool;
        fn remove(key: impl AsRef<[u8]>) -> bool;
        fn delete_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> ();
        fn delete_range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> usize;
        fn compare_and_swap(key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>, ttl_seconds: u64) -> Swapped;
        fn compare_and_swap_keeping_ttl(key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Swapped;
        fn scan(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>, limit: usize) -> Vec<Pair>;
        fn timestamp() -> Ts;
        fn remove_watch(name: &str) -> ();
    }

    /// See [`crate::Client::stream`].
    pub fn iter(&self, scan: &Scan) -> impl Iterator<Item = Result<Pair>> + use<'_> {
        iterate(self.0.stream(scan))
    }

    /// See [`crate::Client::watch`].
    pub fn watch(&self, options: WatchOptions) -> Result<Watch> {
        Ok(Watch { inner: block_on(self.0.watch(options))?, has_failed: false })
    }

    /// Begins a transaction.
    pub fn begin(&self) -> Result<Transaction> {
        block_on(self.0.begin()).map(Transaction)
    }

    /// See [`crate::Client::begin_stale`].
    pub fn begin_stale(&self, staleness: Duration) -> Result<Transaction> {
        block_on(self.0.begin_stale(staleness)).map(Transaction)
    }

    /// See [`crate::Client::transaction`].
    pub fn transaction<T, E: From<Error>>(
        &self,
        mut work: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut backoff = None;
        loop {
            let mut txn = self.begin()?;
            let result = work(&mut txn);
            if block_on(txn.0.finish_attempt(&self.0, result.is_ok(), &mut backoff))? {
                return result;
            }
        }
    }
}

/// A blocking [`crate::Transaction`]. Dropping it rolls it back.
pub struct Transaction(crate::Transaction);

impl Transaction {
    blocking! { Transaction:
        fn get(key: impl AsRef<[u8]>) -> Option<Vec<u8>>;
        fn get_many(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> BTreeMap<Vec<u8>, Vec<u8>>;
        fn scan(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>, limit: usize) -> Vec<Pair>;
    }

    /// Returns the timestamp of the snapshot.
    pub fn start_ts(&self) -> Ts {
        self.0.start_ts()
    }

    /// See [`crate::Transaction::get_for_update`].
    pub fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        block_on(self.0.get_for_update(key))
    }

    /// See [`crate::Transaction::stream`].
    pub fn iter(&self, scan: &Scan) -> impl Iterator<Item = Result<Pair>> + use<'_> {
        iterate(self.0.stream(scan))
    }

    /// Sets the value of a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<()> {
        self.0.put(key, value)
    }

    /// Sets the values of many keys.
    pub fn put_many(
        &mut self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl Into<Vec<u8>>)>,
    ) -> Result<()> {
        self.0.put_many(pairs)
    }

    /// Deletes a key, whether or not it exists.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.0.delete(key)
    }

    /// Commits all writes, atomically and durably.
    pub fn commit(self) -> Result<()> {
        block_on(self.0.commit())
    }

    /// See [`crate::Transaction::rollback`].
    pub fn rollback(self) {
        block_on(self.0.rollback());
    }
}

/// A blocking [`crate::Watch`]: an iterator that ends only after an error.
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

/// Turns a stream into an iterator that blocks until each pair is available.
fn iterate(mut pairs: BoxStream<'_, Result<Pair>>) -> impl Iterator<Item = Result<Pair>> {
    std::iter::from_fn(move || block_on(pairs.next()))
}
