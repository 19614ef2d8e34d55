//! Everything that this crate needs from the store it runs in. A server and the simulator each provide it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::runtime::{Runtime, timeout_at};
use skerry_base::time::MonotonicTime;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdpb::{Credentials, Tenant};
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::engine::{WriteBatch, cache_only};
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result};
use crate::policy::PolicyCache;

/// The services of one store, shared by all tenants.
pub struct Host {
    /// Clients see this as the etcd member id.
    pub store_id: StoreId,
    pub config: Config,
    pub replicas: Arc<dyn Replicas>,
    pub cluster: Arc<dyn Cluster>,
    pub runtime: Arc<dyn HostRuntime>,
    /// For each tenant, the highest revision and the highest compacted revision that this store has passed on to
    /// clients in forwarded responses. Initially empty.
    pub acknowledged: Mutex<BTreeMap<TenantId, AcknowledgedRevisions>>,
    /// The users and roles of recently used tenants. Initially empty.
    pub policies: PolicyCache,
}

/// The state that a replica must have reached for its clients to read their own writes.
#[derive(Clone, Copy, Debug)]
pub struct AcknowledgedRevisions {
    pub(crate) revision: i64,
    /// The compacted revision, or -1 if no compaction was acknowledged.
    pub(crate) compacted: i64,
}

/// Limits and timeouts. Few of them are user settings, but tests lower them.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The maximum encoded size of a client's request.
    pub request_bytes_max: usize,
    /// The maximum size of a request of a restore or an import, whose keys may have been written under another limit.
    pub load_bytes_max: usize,
    /// A batch takes no further change once it has this size.
    pub batch_bytes: usize,
    pub election_timeout: Duration,
    /// How long a request is retried, or waited for.
    pub request_timeout: Duration,
    /// A *long* lease, which has at least this TTL, keeps its deadline when the leader fails. Shorter leases get
    /// their whole TTL again.
    pub long_lease_ttl_min: Duration,
    /// The most time that a long lease gains when the leader changes. With `None`, long leases restart like short ones.
    pub lease_checkpoint_interval: Option<Duration>,
    /// How long compacted rows stay, so that watches which keep up are not canceled.
    pub removal_delay: Duration,
    /// The maximum number of leases of one tenant.
    pub leases_max: usize,
    /// The memory for the leases of all tenants that this store leads.
    pub leases_bytes: usize,
    /// The memory for unsent watch events and for the index of old events, shared by all tenants.
    pub watch_cache_bytes: usize,
    /// The memory for recently read values, shared by all tenants.
    pub value_cache_bytes: usize,
    /// The largest encoded response.
    pub response_bytes_max: usize,
    /// The memory for sorting the pairs of one large response. If they need more, the range is read in several passes.
    pub sort_bytes: usize,
    /// The rows that a long read visits before it gives up its thread.
    pub slice_rows: usize,
}

/// The longest interval between two saves of the [tenant's clock](crate::rows::TenantState::clock_ms), while leases or
/// retention depend on that clock.
pub(crate) const CLOCK_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The time limit for reading a response, and separately for sending it. The response holds a view, which keeps the
/// engine from freeing disk space.
pub const READ_TIME_MAX: Duration = Duration::from_secs(3_600);

/// Returns the largest request size that raft entries of this size allow. An entry must hold a nearly full batch and
/// one more key, which appears in up to four rows.
pub fn request_bytes_max_for_entry(entry_bytes_max: usize) -> usize {
    // Four copies of the key and a full batch then take 14 sixteenths of the entry, which leaves a margin.
    entry_bytes_max / 16 * 3
}

impl Config {
    /// Returns etcd's limits, unless raft's entries are too small for them.
    pub fn new(entry_bytes_max: usize, election_timeout: Duration) -> Config {
        let memory_bytes = 8 * entry_bytes_max;
        Config {
            request_bytes_max: request_bytes_max_for_entry(entry_bytes_max).min(1536 << 10),
            load_bytes_max: request_bytes_max_for_entry(entry_bytes_max),
            // The rest of the entry is for the batch's last request.
            batch_bytes: (entry_bytes_max / 8).min(1 << 20),
            election_timeout,
            request_timeout: Duration::from_secs(5) + 2 * election_timeout,
            long_lease_ttl_min: Duration::from_secs(60),
            lease_checkpoint_interval: Some(CLOCK_INTERVAL_MAX),
            removal_delay: election_timeout,
            leases_max: 250_000,
            leases_bytes: memory_bytes,
            watch_cache_bytes: memory_bytes,
            value_cache_bytes: memory_bytes,
            response_bytes_max: i32::MAX as usize,
            sort_bytes: 2 * entry_bytes_max,
            slice_rows: 4_096,
        }
    }

    /// The size above which a Range response is streamed instead of buffered. It also limits forwarded responses.
    pub(crate) fn buffered_range_bytes_max(&self) -> usize {
        2 * self.batch_bytes
    }

    /// The size above which the response of a transaction or a write is streamed. It is lower than for a Range, because
    /// the buffered pairs stay in memory while the rest is streamed.
    pub(crate) fn buffered_txn_bytes_max(&self) -> usize {
        self.batch_bytes / 4
    }

    /// The size of a chunk of a streamed response, unless one pair is larger. A stalled client holds one
    /// chunk in memory.
    pub(crate) fn chunk_bytes(&self) -> usize {
        self.batch_bytes / 3
    }

    pub(crate) fn is_long_lease(&self, ttl_s: u64) -> bool {
        Duration::from_secs(ttl_s) >= self.long_lease_ttl_min
    }
}

/// How recent a view must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Linearizable, and this replica leads in the view's term.
    Leader,
    /// Has every write that was acknowledged before the call. A follower asks its leader for a read index.
    Linearizable,
    /// Whatever this replica has applied. It needs no leader, and does not wake the region.
    Serializable,
}

/// The state of a raft group as one replica knows it, which may be out of date.
#[derive(Clone, Copy, Debug, Default)]
pub struct RaftStatus {
    pub leader: Option<StoreId>,
    pub term: Term,
    pub applied_index: u64,
    /// The last term in which this replica has begun a planned transfer of its leadership, unless that failed.
    pub transferred_term: Option<Term>,
}

/// This store's replicas of the regions that each hold exactly one tenant.
pub trait Replicas: Send + Sync {
    /// Returns `None` if there is no replica here. Reads no engine, and does not wake the region.
    fn status(&self, tenant: TenantId) -> Option<RaftStatus>;

    /// Fails with [`Error::REFUSED`] if this store cannot give such a view now.
    fn view(&self, tenant: TenantId, consistency: Consistency)
    -> BoxFuture<'_, Result<RegionView>>;

    /// Writes `batch` if this replica leads, and in `term` if one is given. Returns once it is applied here, or with
    /// [`Error::TIMEOUT`] if leadership is lost and the outcome unknown. It has no deadline of its own.
    fn write(
        &self,
        region: &Region,
        term: Option<Term>,
        batch: WriteBatch,
    ) -> BoxFuture<'_, Result<()>>;

    /// Whether the disks of the region take writes that add data.
    fn has_space(&self, region: &Region) -> bool;
}

/// The scheduler and the other stores.
pub trait Cluster: Send + Sync {
    /// Whether a promoted standby has replaced this cluster, so that clients may only read.
    fn is_replaced(&self) -> bool;

    /// Returns the scheduler's record of the tenant, if this store has received it.
    fn tenant(&self, tenant: TenantId) -> Option<Arc<Tenant>>;

    /// Makes one attempt to have [`crate::Etcd::execute_locally`] run on the store that leads the tenant. Fails with
    /// [`Error::REFUSED`] if the request was certainly not sent, and with [`Error::TIMEOUT`] if the response is lost.
    fn forward(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>>;
}

/// A queue for blocking work. A tenant's work waits only for other work in the same lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Range requests. Clients may send any number of them, and each may take seconds.
    Scans,
    /// The sequencer, new events and single rows. As in etcd, no read holds up writes or leases.
    Urgent,
    /// Old events, for watchers that are behind. However many resume at once, no Range waits for them.
    CatchUp,
    /// Password hashes, each of which takes tens of milliseconds of CPU time.
    Passwords,
}

/// A [`Runtime`] whose tasks end when the store stops, with random numbers and threads for blocking reads.
pub trait HostRuntime: Runtime {
    fn random(&self) -> u64;

    /// Runs `work` on a thread that may wait for the disk, scheduled fairly among tenants. Drops `work` if
    /// the store stops.
    fn spawn_blocking(&self, tenant: TenantId, lane: Lane, work: Box<dyn FnOnce() + Send>);
}

/// Returns whether a response may take this many bytes of memory in all. It is called while the response grows, on any
/// thread, and must not block. After `false` the request fails with [`Error::RESPONSE_TOO_LARGE`].
pub type MemoryAllowance = Arc<dyn Fn(usize) -> bool + Send + Sync>;

impl Host {
    /// Runs `read` with [`Host::read_in_lane`], in [`Lane::Urgent`].
    pub fn read<T: Send + 'static>(
        &self,
        tenant: TenantId,
        read: impl Fn() -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T>> {
        self.read_in_lane(tenant, Lane::Urgent, read)
    }

    /// Runs `read` on this thread if it needs only a few cached rows. Otherwise runs it again where it may block.
    pub async fn read_in_lane<T: Send + 'static>(
        &self,
        tenant: TenantId,
        lane: Lane,
        read: impl Fn() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        match cache_only::run(&read) {
            Some(result) => result,
            None => self.read_blocking(tenant, lane, read).await,
        }
    }

    /// Runs `read` on a blocking thread, unless the caller has gone by the time that a thread is free.
    pub async fn read_blocking<T: Send + 'static>(
        &self,
        tenant: TenantId,
        lane: Lane,
        read: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let work = move || {
            if !sender.is_canceled() {
                let _ = sender.send(read());
            }
        };

        self.runtime.spawn_blocking(tenant, lane, Box::new(work));
        receiver.await.unwrap_or(Err(Error::REFUSED))
    }

    /// Repeats `slice` in [`Lane::Scans`] until it returns a result. Other reads get their turn in between.
    pub(crate) async fn read_in_slices<S: Send + 'static, T: Send + 'static>(
        &self,
        tenant: TenantId,
        mut state: S,
        mut slice: impl FnMut(&mut S) -> Result<Option<T>> + Send + 'static,
    ) -> Result<(S, T)> {
        loop {
            let run = move || Ok((slice(&mut state)?, state, slice));
            let result;
            (result, state, slice) = self.read_blocking(tenant, Lane::Scans, run).await?;
            if let Some(result) = result {
                return Ok((state, result));
            }
        }
    }

    /// Returns `None` if `deadline` comes first. A future that is ready at once costs no timer.
    pub fn timeout_at<T>(
        &self,
        deadline: MonotonicTime,
        future: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        timeout_at(&*self.runtime, deadline, future)
    }

    /// Returns the clock, and the time by which a request that begins now must have read its rows. That is before the
    /// request times out, so that the client learns the reason for a failure.
    pub(crate) fn read_deadline(&self) -> (Arc<dyn HostRuntime>, MonotonicTime) {
        // The last eighth of the timeout is left for the error to reach the client.
        (self.runtime.clone(), self.runtime.now() + self.config.request_timeout * 7 / 8)
    }

    /// Whether this store's replica believes that it leads.
    pub fn is_leader(&self, tenant: TenantId) -> bool {
        self.replicas.status(tenant).is_some_and(|status| status.leader == Some(self.store_id))
    }

    /// Returns a response header that names this store as the member.
    pub fn header(&self, tenant: TenantId, revision: i64, term: Term) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.tenant(tenant).map_or(0, |record| record.cluster_id),
            member_id: self.store_id.get(),
            revision,
            raft_term: term.get(),
        }
    }
}
