//! The cache of connections to other servers, for clients, stores and tools.
//!
//! * **Isolation.** Callers share a connection only if they use the same key. The key names the server, and also
//!   whatever must not share a flow control window, such as an etcd tenant.
//! * **Address refresh.** A connection is replaced when its server has moved. Calls in progress finish on the old one.
//!
//! The pool does no I/O and never retries. Its callers create lazy channels, which reconnect by themselves.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::Dialer;
use crate::dial::DialerExt as _;

/// How long to wait for a lookup when there is an old address to fall back on.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections by isolation key. `C` is a channel, or something that is built on channels.
///
/// The default pool keeps each connection until it is replaced or removed.
pub struct ConnectionPool<K, C = Channel> {
    entries: RwLock<BTreeMap<K, Entry<C>>>,
    /// The most streams per connection. Set by [`ConnectionPool::for_streams`].
    streams_max: Option<usize>,
    /// If set, connections are replaced when this dialer's certificates change.
    dialer: Option<Dialer>,
}

enum Entry<C> {
    /// Stays open while it is idle.
    Persistent(Arc<Pooled<C>>),
    /// Closes with its last stream.
    Transient(Weak<Pooled<C>>),
}

/// A connection of a [`ConnectionPool`].
pub struct Pooled<C = Channel> {
    connection: C,
    address: String,
    /// The generation of the certificates with which the connection was created, or 0 if the pool does not follow
    /// certificates.
    generation: u64,
    is_address_stale: AtomicBool,
}

impl<C> Pooled<C> {
    pub fn connection(&self) -> &C {
        &self.connection
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Makes the next [`ConnectionPool::resolve`] check whether the server has moved.
    pub fn invalidate_address(&self) {
        self.is_address_stale.store(true, Ordering::Relaxed);
    }
}

impl<K, C> Default for ConnectionPool<K, C> {
    fn default() -> Self {
        ConnectionPool { entries: RwLock::default(), streams_max: None, dialer: None }
    }
}

impl<K: Ord + Clone, C> ConnectionPool<K, C> {
    /// Returns a pool for long-lived streams, each of which must hold its [`Pooled`] until it ends. A connection
    /// carries at most `streams_max` streams, and closes with the last one.
    pub fn for_streams(streams_max: usize) -> Self {
        ConnectionPool { streams_max: Some(streams_max), ..Self::default() }
    }

    /// Returns a pool that replaces its connections when the certificates of `dialer` change. So its owner is not cut
    /// off when the servers stop trusting the old ones.
    pub fn following_certificates(dialer: Dialer) -> Self {
        ConnectionPool { dialer: Some(dialer), ..Self::default() }
    }

    /// Returns the connection of `key` to `address`. If there is no usable one, `connect` creates it from the address.
    /// The pool is locked meanwhile, so concurrent callers get the same connection.
    pub fn get_or_connect<Q, E>(
        &self,
        key: &Q,
        address: &str,
        connect: impl FnOnce(&str) -> Result<C, E>,
    ) -> Result<Arc<Pooled<C>>, E>
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        let mut entries = self.entries.write();
        let generation = self.generation();
        if let Some(pooled) = entries.get(key).and_then(|entry| self.acquire(entry))
            && pooled.address == address
            && pooled.generation == generation
        {
            return Ok(pooled);
        }

        let pooled = Arc::new(Pooled {
            connection: connect(address)?,
            address: address.to_string(),
            generation,
            is_address_stale: AtomicBool::new(false),
        });
        let entry = if self.streams_max.is_some() {
            entries.retain(|_, entry| entry.is_open());
            Entry::Transient(Arc::downgrade(&pooled))
        } else {
            Entry::Persistent(Arc::clone(&pooled))
        };
        entries.insert(key.to_owned(), entry);
        Ok(pooled)
    }

    /// Like [`ConnectionPool::get_or_connect`], but calls `lookup` if the address is unknown or was
    /// invalidated. If the lookup fails or hangs, an old address stays in use.
    pub async fn resolve<E, F>(
        &self,
        key: K,
        lookup: impl FnOnce() -> F,
        connect: impl FnOnce(&str) -> Result<C, E>,
    ) -> Result<Arc<Pooled<C>>, E>
    where
        F: Future<Output = Result<String, E>>,
    {
        // Lookups are boxed, so that the futures of all requests need no space for this rare step.
        let address = match self.get(&key) {
            None => Box::pin(lookup()).await?,
            Some(pooled) if pooled.generation != self.generation() => pooled.address.clone(),
            Some(pooled) => {
                // Clearing the flag first leaves the lookup to one caller. The others use the old address meanwhile.
                if !pooled.is_address_stale.swap(false, Ordering::Relaxed) {
                    return Ok(pooled);
                }
                match Box::pin(timeout(REFRESH_TIMEOUT, lookup())).await {
                    Ok(Ok(address)) => address,
                    Ok(Err(_)) | Err(_) => return Ok(pooled),
                }
            }
        };
        self.get_or_connect(&key, &address, connect)
    }

    /// Forgets the connection and the address of `key`.
    pub fn remove(&self, key: &K) {
        self.entries.write().remove(key);
    }

    /// Forgets the connections for whose keys `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&K) -> bool) {
        self.entries.write().retain(|key, _| keep(key));
    }

    /// Returns the connection of `key`, if there is one.
    pub fn get(&self, key: &K) -> Option<Arc<Pooled<C>>> {
        self.acquire(self.entries.read().get(key)?)
    }

    /// Returns the connection of an entry, unless it is closed or has no space for another stream.
    fn acquire(&self, entry: &Entry<C>) -> Option<Arc<Pooled<C>>> {
        match entry {
            Entry::Persistent(pooled) => Some(Arc::clone(pooled)),
            Entry::Transient(weak) => {
                // Counting after the upgrade keeps concurrent callers within the limit.
                let pooled = weak.upgrade()?;
                let streams = Arc::strong_count(&pooled);
                self.streams_max.is_none_or(|limit| streams <= limit).then_some(pooled)
            }
        }
    }

    fn generation(&self) -> u64 {
        self.dialer.as_ref().map_or(0, Dialer::generation)
    }
}

impl<C> Entry<C> {
    fn is_open(&self) -> bool {
        match self {
            Entry::Persistent(_) => true,
            Entry::Transient(weak) => weak.strong_count() > 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn connect(address: &str) -> Result<String, ()> {
        Ok(address.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn an_invalidated_address_stays_in_use_until_a_lookup_finds_another() {
        let pool = ConnectionPool::<u32, String>::default();
        let resolve = |address: Option<&str>| {
            let address = address.map(str::to_string).ok_or(());
            pool.resolve(1, move || ready(address), connect)
        };
        assert!(resolve(None).await.is_err());
        let first = resolve(Some("old")).await.unwrap();
        assert!(Arc::ptr_eq(&first, &resolve(Some("new")).await.unwrap()));

        for address in [None, Some("old")] {
            first.invalidate_address();
            assert!(Arc::ptr_eq(&first, &resolve(address).await.unwrap()));
        }
        first.invalidate_address();
        assert!(Arc::ptr_eq(&first, &pool.resolve(1, pending, connect).await.unwrap()));

        first.invalidate_address();
        assert_eq!(resolve(Some("new")).await.unwrap().connection(), "new");
        pool.remove(&1);
        assert!(resolve(None).await.is_err());
    }

    #[test]
    fn a_connection_has_a_limited_number_of_streams_of_one_key_and_closes_with_the_last() {
        let pool = ConnectionPool::<u32, String>::for_streams(2);
        let open = |key: u32| pool.get_or_connect(&key, "server", connect).unwrap();
        let streams = [1, 1, 1, 2].map(open);
        assert_eq!(streams.each_ref().map(Arc::strong_count), [2, 2, 1, 1]);

        drop(streams);
        open(3);
        assert_eq!(pool.entries.read().len(), 1);
    }
}
