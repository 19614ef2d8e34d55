//! The client and its options. Its operations are in `raw.rs` and `transaction.rs`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures_channel::oneshot;
use parking_lot::{Mutex, RwLock};
use skerry_base::runtime::Runtime;
use skerry_base::time::MonotonicTime;
use skerry_proto::codec::KeyMode;
use skerry_proto::types::{KeyspaceId, Ts};

use crate::keys::KeyCodec;
use crate::pins::{SnapshotPin, SnapshotPins};
use crate::regions::RegionCache;
use crate::stores::StoreStates;
use crate::transport::Transport;

/// Each [background](crate::background) task holds a clone. Nothing is sent: the receiver wakes when all are dropped.
pub(crate) type BackgroundPermit = Arc<oneshot::Sender<()>>;

/// An async client of one cluster. Clones are cheap, and share connections, routes and the stores' states.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) options: Options,
    /// When all operations begin to fail, on the runtime's clock. `Duration::MAX` means no deadline.
    pub(crate) deadline: MonotonicTime,
    /// Whether all keys of a region go into one request, regardless of their number and size.
    pub(crate) has_unlimited_batches: bool,
    /// The size limit for responses with values, or 0 to use the limit of the stores.
    pub(crate) response_bytes_max: u32,
    /// A standby cluster, which follows the backups of another, serves only one client: its *writer*. This is the id of
    /// that writer, or 0 for an ordinary client.
    pub(crate) standby_writer: u64,
    /// Whether even requests that overwrite data are forwarded. Only for ranges that are being destroyed.
    pub(crate) forwards_overwrites: bool,
    /// Whether a store that is down is reached through another one.
    pub(crate) has_forwarding: bool,
    pub(crate) report_progress: Option<ProgressCallback>,
    /// Set in the clone that a transaction uses, so that its streams and its commit hold the pin too.
    _pin: Option<SnapshotPin>,
    keyspace: Option<KeyspaceId>,
}

impl fmt::Debug for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Client")
            .field("keyspace", &self.keyspace)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// How far one step of an operation on many keys has come, such as the prewrite of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchProgress {
    /// The gRPC method of the step's requests.
    pub method: &'static str,
    /// The number of keys that stores have responded for.
    pub done: usize,
    /// The number of keys in the step.
    pub total: usize,
}

type ProgressCallback = Arc<dyn Fn(BatchProgress) + Send + Sync>;

/// The state that all clones of a client share.
pub(crate) struct Shared {
    pub(crate) transport: Arc<dyn Transport>,
    runtime: Arc<dyn Runtime>,
    /// The number of retries of requests and transactions so far.
    pub(crate) retries: AtomicU64,
    /// Counts replica reads, so that replicas take turns.
    pub(crate) replica_reads: AtomicUsize,
    /// A backup has resolved all locks in the cluster that could commit at or below this timestamp.
    pub(crate) locks_resolved_ts: AtomicU64,
    pub(crate) stores: RwLock<StoreStates>,
    /// The timestamp from which stale reads derive theirs, and the time just before it was requested.
    pub(crate) recent_ts: Mutex<Option<(Ts, MonotonicTime)>>,
    /// `None` once the client is closed.
    pub(crate) background: Mutex<Option<(BackgroundPermit, oneshot::Receiver<()>)>>,
    regions: RegionCache,
}

/// How a client behaves. The defaults are the safe choices.
///
/// ```
/// # use skerry_client_core::{Isolation, Options};
/// let options = Options::default().with_isolation(Isolation::Snapshot).with_replica_reads(true);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// How long one step is retried: a request to a region, a wait for a lock, or a transaction that keeps losing
    /// conflicts. An operation on many keys may take longer, as long as it makes progress. Default: 20 seconds. To
    /// limit a whole operation, use [`Client::with_deadline`].
    pub timeout: Duration,
    /// How long to wait for a response before sending a repeatable request again. Default: 5 seconds.
    pub attempt_timeout: Duration,
    /// Repeat a raw put or delete whose response was lost, instead of returning [`Unknown`](crate::Error::Unknown).
    /// It may then take effect twice, and overwrite a write in between. Default: no.
    pub repeat_raw_writes: bool,
    /// Order raw puts and deletes with compare-and-swap, at the cost of a latch per key. Default: yes.
    pub atomic_raw_writes: bool,
    /// Spread raw gets over all replicas. They stay linearizable. Default: no.
    pub replica_reads: bool,
    /// Send gets and scans, raw or transactional, to the replica with the shortest round trip. They stay consistent,
    /// because a follower first checks with its leader. So this saves traffic between zones, but no time; for that, see
    /// [`Client::begin_stale`]. It overrides [`Options::replica_reads`]. Default: no.
    pub nearest_reads: bool,
    /// The isolation level of transactions. Default: [`Isolation::Serializable`].
    pub isolation: Isolation,
    /// The shortcuts that commits may take. Default: [`CommitMode::Async`].
    pub commit: CommitMode,
    /// Save one timestamp per one-phase or async commit. Snapshots stay consistent, but one may then include a
    /// transaction that committed after it began. Default: no.
    pub causal_consistency: bool,
}

/// What a transaction may assume about the others that run at the same time. With either level, it reads one snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// The transaction behaves as if it ran alone, at one instant before its commit returns. If it writes, its commit
    /// fails when another transaction has changed any key or range that it has read.
    Serializable,
    /// The commit fails only when another transaction has written a key that this one writes, as in TiKV. Two
    /// transactions can then each change what the other has read, which is called write skew.
    Snapshot,
}

/// The shortcuts that a commit may take. A transaction that does not qualify commits in two phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitMode {
    /// Always commit in two phases.
    TwoPhase,
    /// Commit with a single request if all keys fit into one. A serializable transaction must have scanned no range.
    OnePhase,
    /// Commit with a single request if possible. Otherwise, with at most 256 keys, remove the locks in the background
    /// (see [`Client::close`]). The commit then waits for one replicated write, or for two if it has reads to validate.
    Async,
}

impl Options {
    /// Sets [`Options::timeout`].
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Options {
        Options { timeout, ..self }
    }

    /// Sets [`Options::attempt_timeout`].
    #[must_use]
    pub fn with_attempt_timeout(self, attempt_timeout: Duration) -> Options {
        Options { attempt_timeout, ..self }
    }

    /// Sets [`Options::repeat_raw_writes`].
    #[must_use]
    pub fn with_repeat_raw_writes(self, repeat_raw_writes: bool) -> Options {
        Options { repeat_raw_writes, ..self }
    }

    /// Sets [`Options::atomic_raw_writes`].
    #[must_use]
    pub fn with_atomic_raw_writes(self, atomic_raw_writes: bool) -> Options {
        Options { atomic_raw_writes, ..self }
    }

    /// Sets [`Options::replica_reads`].
    #[must_use]
    pub fn with_replica_reads(self, replica_reads: bool) -> Options {
        Options { replica_reads, ..self }
    }

    /// Sets [`Options::nearest_reads`].
    #[must_use]
    pub fn with_nearest_reads(self, nearest_reads: bool) -> Options {
        Options { nearest_reads, ..self }
    }

    /// Sets [`Options::isolation`].
    #[must_use]
    pub fn with_isolation(self, isolation: Isolation) -> Options {
        Options { isolation, ..self }
    }

    /// Sets [`Options::commit`].
    #[must_use]
    pub fn with_commit(self, commit: CommitMode) -> Options {
        Options { commit, ..self }
    }

    /// Sets [`Options::causal_consistency`].
    #[must_use]
    pub fn with_causal_consistency(self, causal_consistency: bool) -> Options {
        Options { causal_consistency, ..self }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            timeout: Duration::from_secs(20),
            attempt_timeout: Duration::from_secs(5),
            repeat_raw_writes: false,
            atomic_raw_writes: true,
            replica_reads: false,
            nearest_reads: false,
            isolation: Isolation::Serializable,
            commit: CommitMode::Async,
            causal_consistency: false,
        }
    }
}

impl Client {
    /// Returns a clone with other options.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let nearby = client.with_options(Options::default().with_nearest_reads(true));
    /// # Ok(()) }
    /// ```
    pub fn with_options(&self, options: Options) -> Client {
        Client { options, ..self.clone() }
    }

    /// Returns a clone whose operations and transactions all fail once `time` has passed from now.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let with_deadline = client.with_deadline(std::time::Duration::from_secs(1));
    /// let color = with_deadline.raw().get("apple").await?;
    /// # Ok(()) }
    /// ```
    pub fn with_deadline(&self, time: Duration) -> Client {
        Client { deadline: self.runtime().now().saturating_add(time), ..self.clone() }
    }

    /// Returns a clone that works in another keyspace, or with `None` in a cluster of API V1.
    pub fn in_keyspace(&self, keyspace: Option<KeyspaceId>) -> Client {
        Client { keyspace, ..self.clone() }
    }

    /// Returns the options in force.
    pub fn options(&self) -> Options {
        self.options
    }

    /// Returns the keyspace, if the cluster has API V2.
    pub fn keyspace(&self) -> Option<KeyspaceId> {
        self.keyspace
    }

    /// Returns how many times this client and its clones have retried a request or a transaction.
    pub fn retries(&self) -> u64 {
        self.shared.retries.load(Ordering::Relaxed)
    }

    /// Returns a clone that holds the result of `pin`, if the transport tracks snapshots.
    pub(crate) fn with_pin(&self, pin: impl FnOnce(&SnapshotPins) -> SnapshotPin) -> Client {
        Client { _pin: self.transport().snapshot_pins().map(pin), ..self.clone() }
    }
}

/// Constructs and inspects a [`Client`]. Only for Skerry's own crates.
pub trait ClientExt {
    /// Creates a client over any transport. A cluster of API V2 needs a keyspace; one of API V1 has none.
    fn new(transport: Arc<dyn Transport>, keyspace: Option<KeyspaceId>) -> Self;

    /// Returns a clone for which a store refuses a get, a page of a scan or a swap that reads more than `bytes`. The
    /// regions of one transactional get share it equally. With 0, the stores' own limit applies.
    fn with_response_limit(&self, bytes: u32) -> Client;

    /// Returns a clone that only the standby cluster with this writer id serves. With 0, only a cluster that is not a
    /// standby serves it.
    fn with_standby_writer(&self, standby_writer: u64) -> Client;

    /// Returns a clone that forwards requests through another store when it cannot reach their target.
    fn with_forwarding(&self) -> Client;

    /// Returns a clone that calls `report` whenever a store has responded to a batch of keys.
    fn with_progress(&self, report: impl Fn(BatchProgress) + Send + Sync + 'static) -> Client;

    /// Returns the codec for raw keys.
    fn raw_codec(&self) -> KeyCodec;

    /// Returns the codec for transactional keys.
    fn txn_codec(&self) -> KeyCodec;

    /// Returns the region cache, to inspect it or to fill it in advance.
    fn region_cache(&self) -> &RegionCache;

    /// Returns the runtime that provides the clock and timers of this client.
    fn runtime(&self) -> &dyn Runtime;

    /// Returns the transport, for requests without retries.
    fn transport(&self) -> &dyn Transport;
}

impl ClientExt for Client {
    fn new(transport: Arc<dyn Transport>, keyspace: Option<KeyspaceId>) -> Self {
        let (permit, all_finished) = oneshot::channel();
        let shared = Arc::new(Shared {
            runtime: Arc::clone(&transport).runtime(),
            transport,
            regions: RegionCache::default(),
            retries: AtomicU64::new(0),
            replica_reads: AtomicUsize::new(0),
            locks_resolved_ts: AtomicU64::new(0),
            stores: RwLock::default(),
            recent_ts: Mutex::default(),
            background: Mutex::new(Some((Arc::new(permit), all_finished))),
        });
        Client {
            shared,
            options: Options::default(),
            deadline: MonotonicTime::MAX,
            has_unlimited_batches: false,
            response_bytes_max: 0,
            standby_writer: 0,
            forwards_overwrites: false,
            has_forwarding: false,
            report_progress: None,
            _pin: None,
            keyspace,
        }
    }

    fn with_response_limit(&self, bytes: u32) -> Client {
        Client { response_bytes_max: bytes, ..self.clone() }
    }

    fn with_standby_writer(&self, standby_writer: u64) -> Client {
        Client { standby_writer, ..self.clone() }
    }

    fn with_forwarding(&self) -> Client {
        Client { has_forwarding: true, ..self.clone() }
    }

    fn with_progress(&self, report: impl Fn(BatchProgress) + Send + Sync + 'static) -> Client {
        Client { report_progress: Some(Arc::new(report)), ..self.clone() }
    }

    fn raw_codec(&self) -> KeyCodec {
        KeyCodec::new(KeyMode::Raw, self.keyspace())
    }

    fn txn_codec(&self) -> KeyCodec {
        KeyCodec::new(KeyMode::Transactional, self.keyspace())
    }

    fn region_cache(&self) -> &RegionCache {
        &self.shared.regions
    }

    fn runtime(&self) -> &dyn Runtime {
        &*self.shared.runtime
    }

    fn transport(&self) -> &dyn Transport {
        &*self.shared.transport
    }
}
