//! Everything that this crate needs from the store it runs in. A server and the simulator each provide it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::runtime::{Runtime, timeout_at};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::engine::{WriteBatch, cache_only};
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result};

/// One for each store.
pub struct Host {
    /// Clients see it as the member's id.
    pub store_id: StoreId,
    pub config: Config,
    pub replicas: Arc<dyn Replicas>,
    pub cluster: Arc<dyn Cluster>,
    pub runtime: Arc<dyn HostRuntime>,
    /// The highest revision and compaction that other stores have acknowledged through this one. Empty at first.
    pub acknowledged: Mutex<BTreeMap<TenantId, (i64, i64)>>,
}

/// Limits and times. Few are settings, but tests make them small.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub request_bytes_max: usize,
    /// The same for a restore or an import, whose keys may have been written under another limit.
    pub load_bytes_max: usize,
    /// A batch takes no further change once it has this size.
    pub batch_bytes: usize,
    pub election_timeout: Duration,
    /// How long a request is retried, or waited for.
    pub request_timeout: Duration,
    /// A lease with at least this TTL keeps its deadline when the leader changes. Others start anew.
    pub long_lease_ttl_min: Duration,
    /// The most time that such a lease gains then. With `None` it starts anew too.
    pub lease_checkpoint_interval: Option<Duration>,
    /// How long compacted rows stay, so that watches which keep up are not canceled.
    pub removal_delay: Duration,
    /// Of one tenant.
    pub leases_max: usize,
    /// For the leases of all tenants that this store leads.
    pub leases_bytes: usize,
    /// For the events that watchers have yet to get and for the index of old events, of all tenants together.
    pub watch_cache_bytes: usize,
    /// For the values that were read last, of all tenants together.
    pub value_cache_bytes: usize,
    /// The largest encoded response.
    pub response_bytes_max: usize,
    /// For the pairs of one large response that are being sorted. More pairs take several passes over their range.
    pub sort_bytes: usize,
    /// The rows that a long read visits before it gives up its thread.
    pub slice_rows: usize,
}

/// The longest time after which the tenant's clock is saved while something waits for it.
pub(crate) const CLOCK_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The longest time for reading, and again for sending a response. Its view keeps the engine from freeing disk space.
pub const READ_TIME_MAX: Duration = Duration::from_secs(3_600);

/// A batch that is nearly full takes one more key, which is in up to four rows.
pub fn request_bytes_max_for_entry(entry_bytes_max: usize) -> usize {
    entry_bytes_max / 16 * 3
}

impl Config {
    /// Returns etcd's limits, unless raft's entries are too small for them.
    pub fn new(entry_bytes_max: usize, election_timeout: Duration) -> Config {
        Config {
            request_bytes_max: request_bytes_max_for_entry(entry_bytes_max).min(1536 << 10),
            load_bytes_max: request_bytes_max_for_entry(entry_bytes_max),
            batch_bytes: (entry_bytes_max / 8).min(1 << 20),
            election_timeout,
            request_timeout: Duration::from_secs(5) + 2 * election_timeout,
            long_lease_ttl_min: Duration::from_secs(60),
            lease_checkpoint_interval: Some(CLOCK_INTERVAL_MAX),
            removal_delay: election_timeout,
            leases_max: 250_000,
            leases_bytes: 8 * entry_bytes_max,
            watch_cache_bytes: 8 * entry_bytes_max,
            value_cache_bytes: 8 * entry_bytes_max,
            response_bytes_max: i32::MAX as usize,
            sort_bytes: 2 * entry_bytes_max,
            slice_rows: 4_096,
        }
    }

    /// The most memory of a Range that is built although it could be streamed, and of a forwarded response.
    pub(crate) fn buffered_range_bytes_max(&self) -> usize {
        2 * self.batch_bytes
    }

    /// The same for a transaction or a write. It is lower, because their built pairs stay while the rest is streamed.
    pub(crate) fn buffered_txn_bytes_max(&self) -> usize {
        self.batch_bytes / 4
    }

    /// The size of a piece of a streamed response, unless one pair is larger. A client that does not read holds one.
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

/// What a replica believes of its raft group.
#[derive(Clone, Copy, Debug, Default)]
pub struct RaftStatus {
    pub leader: Option<StoreId>,
    pub term: Term,
    pub applied_index: u64,
}

/// This store's replicas of the regions that are exactly a tenant's.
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
    /// Whether a promoted standby has taken this cluster's place, so that clients may only read.
    fn is_replaced(&self) -> bool;

    /// The scheduler's record, if this store has heard of it.
    fn tenant(&self, tenant: TenantId) -> Option<Arc<Tenant>>;

    /// Makes one attempt to have [`crate::Etcd::execute_locally`] run on the store that leads the tenant. Fails with
    /// [`Error::REFUSED`] if the request was certainly not sent, and with [`Error::TIMEOUT`] if the response is lost.
    fn forward(
        &self,
        tenant: TenantId,
        request: Request,
        allowance: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>>;
}

/// A tenant's blocking work waits only for that of the same lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Ranges. Clients may ask for any number, and each may take seconds.
    Scans,
    /// The sequencer, new events and single rows. As in etcd, no read holds up writes or leases.
    Urgent,
    /// Old events, for watchers that are behind. However many resume at once, no Range waits for them.
    CatchUp,
}

/// A [`Runtime`] whose tasks end when the store stops, with random numbers and threads for blocking reads.
pub trait HostRuntime: Runtime {
    fn random(&self) -> u64;

    /// Runs `work` on a thread that may wait for the disk, in the tenant's fair turn. Drops it if the store stops.
    fn spawn_blocking(&self, tenant: TenantId, lane: Lane, work: Box<dyn FnOnce() + Send>);
}

/// Returns whether a response may take this many bytes of memory in all. It is called while the response grows, on any
/// thread, and must not block. After `false` the request fails with [`Error::RESPONSE_TOO_LARGE`].
pub type MemoryAllowance = Arc<dyn Fn(usize) -> bool + Send + Sync>;

impl Host {
    /// [`Host::read_in_lane`] for [`Lane::Urgent`].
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
        deadline: Duration,
        future: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        timeout_at(&*self.runtime, deadline, future)
    }

    /// When a request that begins now must have read its rows. That is early enough for its client to learn why not.
    pub(crate) fn read_deadline(&self) -> (Arc<dyn HostRuntime>, Duration) {
        (self.runtime.clone(), self.runtime.now() + self.config.request_timeout * 7 / 8)
    }

    /// Whether this store's replica believes that it leads.
    pub fn is_leader(&self, tenant: TenantId) -> bool {
        self.replicas.status(tenant).is_some_and(|status| status.leader == Some(self.store_id))
    }

    pub fn header(&self, tenant: TenantId, revision: i64, term: Term) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.tenant(tenant).map_or(0, |record| record.cluster_id),
            member_id: self.store_id.get(),
            revision,
            raft_term: term.get(),
        }
    }
}
