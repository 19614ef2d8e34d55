//! Unit test fixtures: a fake scheduler, a store without regions, and manually advanced time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skerry_base::config::ByteSize;
use skerry_base::time::{Clock, ManualClock, SystemClock};
use skerry_proto::gcpb::gc_server::{Gc, GcServer};
use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::metapb::{self, Peer, Region};
use skerry_proto::pdpb::pd_server::{Pd, PdServer};
use skerry_proto::pdpb::*;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::log::memory::MemoryLog;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::message::effects::{AskSplit, RegionReport};
use skerry_raftstore::message::external::{self, Transport};
use skerry_raftstore::store::threads::RunningStore;
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_storage::storage::etcd::REGION_POLICIES;
use slog::{Discard, Logger, o};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::scheduler_client::SchedulerClient;

/// The cluster id of all fixtures.
pub(crate) const CLUSTER_ID: u64 = 7;

/// The timeout of [`wait_until`]. Conditions normally hold within milliseconds, but the machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A logger that discards everything.
pub(crate) fn discard_logger() -> Logger {
    Logger::root(Discard, o!())
}

/// Polls until the condition holds, with a timeout in real time.
pub(crate) async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = SystemClock.monotonic() + WAIT_TIMEOUT;
    while !condition() {
        assert!(SystemClock.monotonic() < deadline, "timed out waiting until {description}");
        tokio::task::yield_now().await;
    }
}

/// Binds a free local port. Returns the listener and its address.
pub(crate) async fn bind_free_port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    (listener, address)
}

/// Pauses tokio's clock. Only the test advances it, even while tasks wait on sockets.
pub(crate) struct PausedTime {
    _auto_advance_guard: crossbeam_channel::Sender<Infallible>,
}

impl PausedTime {
    pub(crate) fn new() -> PausedTime {
        let (sender, receiver) = crossbeam_channel::bounded::<Infallible>(0);
        tokio::time::pause();
        // Tokio does not auto-advance its clock while a blocking task runs.
        tokio::task::spawn_blocking(move || receiver.recv());
        PausedTime { _auto_advance_guard: sender }
    }

    /// Advances time in small steps, letting due tasks run after each.
    pub(crate) async fn advance(&self, time: Duration) {
        let step = (time / 40).max(Duration::from_millis(50));
        let mut remaining = time;
        while !remaining.is_zero() {
            tokio::time::advance(step.min(remaining)).await;
            remaining = remaining.saturating_sub(step);
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// A no-op stand-in for the rest of the cluster.
pub(crate) struct NoopCluster;

impl Transport for NoopCluster {
    fn send(&self, _: Vec<RaftMessage>) {}
}

impl external::ReportSink for NoopCluster {
    fn report(&self, _: Vec<RegionReport>) {}
    fn request_splits(&self, _: Vec<AskSplit>) {}
}

/// Returns the options of an in-memory store with a stopped clock, which keeps its snapshots in `directory`.
pub(crate) fn store_parts(directory: &Path) -> StoreOptions {
    StoreOptions {
        store_id: StoreId::new(1),
        engine: Arc::new(MemoryEngine::new()),
        log: Arc::new(MemoryLog::new()),
        snapshots: directory.to_path_buf(),
        clock: Arc::new(ManualClock::default()),
        config: RaftConfig::default(),
        policies: REGION_POLICIES,
        seed: 1,
        logger: discard_logger(),
    }
}

/// Starts a store without regions, with the given snapshot rate limit.
pub(crate) fn empty_store(directory: &Path, snapshot_rate: u64) -> RunningStore {
    let snapshot_bytes_per_second = ByteSize(snapshot_rate);
    let config = RaftConfig { snapshot_bytes_per_second, ..RaftConfig::default() };
    let store = Store::open(StoreOptions { config, ..store_parts(directory) });
    store.expect("an empty store opens").run(Arc::new(NoopCluster), Arc::new(NoopCluster))
}

/// The fake scheduler's state and call log.
#[derive(Default)]
pub(crate) struct FakeSchedulerState {
    pub(crate) stores: BTreeMap<u64, metapb::Store>,
    /// The regions, each with its leader.
    pub(crate) regions: Vec<(Region, Peer)>,
    /// The last allocated id.
    pub(crate) last_id: u64,
    pub(crate) is_bootstrapped: bool,
    /// The leader that `get_members` reports, if another scheduler leads.
    pub(crate) leader: Option<Member>,
    /// Calls fail as unavailable.
    pub(crate) is_unavailable: bool,
    /// Bootstrap succeeds, but its response is lost.
    pub(crate) drops_bootstrap_response: bool,
    /// The response to GC reports, and its delay.
    pub(crate) gc_response: ReportResponse,
    pub(crate) gc_response_delay: Duration,
    /// The calls received, in order.
    pub(crate) calls: Vec<&'static str>,
    /// The region heartbeats received.
    pub(crate) heartbeats: Vec<RegionHeartbeatRequest>,
}

/// A scheduler that the test controls. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct FakeScheduler(Arc<Mutex<FakeSchedulerState>>);

type Reply<T> = Result<Response<T>, Status>;

impl FakeScheduler {
    /// The state, for the test to inspect and change.
    pub(crate) fn state(&self) -> MutexGuard<'_, FakeSchedulerState> {
        self.0.lock()
    }

    /// Serves on a new port and returns the address.
    pub(crate) async fn serve(&self) -> String {
        let (listener, address) = bind_free_port().await;
        let service = Server::builder()
            .add_service(PdServer::new(self.clone()))
            .add_service(GcServer::new(self.clone()));
        tokio::spawn(service.serve_with_incoming(TcpIncoming::from(listener)));
        address
    }

    /// Serves on a new port, and returns a client for it.
    pub(crate) async fn client(&self) -> Arc<SchedulerClient> {
        new_scheduler_client(&[self.serve().await])
    }

    /// How often `call` was received.
    pub(crate) fn call_count(&self, call: &str) -> usize {
        self.state().calls.iter().filter(|name| **name == call).count()
    }

    /// Logs a call. Returns the locked state and the response header, or fails if the scheduler is unavailable.
    fn record_call(
        &self,
        call: &'static str,
    ) -> Result<(MutexGuard<'_, FakeSchedulerState>, Header), Status> {
        let mut state = self.state();
        state.calls.push(call);
        if state.is_unavailable {
            Err(Status::unavailable("the fake scheduler is unavailable"))
        } else {
            Ok((state, Some(ResponseHeader { cluster_id: CLUSTER_ID, error: None })))
        }
    }
}

type Header = Option<ResponseHeader>;

/// A client of the schedulers at these addresses.
pub(crate) fn new_scheduler_client(addresses: &[String]) -> Arc<SchedulerClient> {
    let client = SchedulerClient::with_dialer(addresses, Default::default())
        .expect("the addresses are valid");
    client.expect_cluster(CLUSTER_ID);
    Arc::new(client)
}

/// A client whose scheduler is unreachable.
pub(crate) fn unreachable_scheduler() -> Arc<SchedulerClient> {
    new_scheduler_client(&["127.0.0.1:1".to_string()])
}

#[tonic::async_trait]
impl Pd for FakeScheduler {
    async fn get_members(&self, _: Request<GetMembersRequest>) -> Reply<GetMembersResponse> {
        let (state, header) = self.record_call("get_members")?;
        let leader = state.leader.clone();
        Ok(Response::new(GetMembersResponse { header, leader, ..Default::default() }))
    }

    async fn alloc_id(&self, request: Request<AllocIdRequest>) -> Reply<AllocIdResponse> {
        let (mut state, header) = self.record_call("alloc_id")?;
        let count = request.get_ref().count;
        state.last_id += u64::from(count);
        Ok(Response::new(AllocIdResponse { header, id: state.last_id, count }))
    }

    async fn is_bootstrapped(
        &self,
        _: Request<IsBootstrappedRequest>,
    ) -> Reply<IsBootstrappedResponse> {
        let (state, header) = self.record_call("is_bootstrapped")?;
        Ok(Response::new(IsBootstrappedResponse { header, bootstrapped: state.is_bootstrapped }))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Reply<BootstrapResponse> {
        let (mut state, mut header) = self.record_call("bootstrap")?;
        let BootstrapRequest { region, store, .. } = request.into_inner();
        if std::mem::replace(&mut state.is_bootstrapped, true) {
            let kind = ErrorType::AlreadyBootstrapped.into();
            let error = Some(Error { r#type: kind, ..Default::default() });
            header = Some(ResponseHeader { cluster_id: CLUSTER_ID, error });
        } else {
            let region = region.expect("the request has a region");
            let leader = region.peers[0];
            state.regions.push((region, leader));
            state.stores.extend(store.map(|store| (store.id, store)));
        }

        if std::mem::take(&mut state.drops_bootstrap_response) {
            Err(Status::unavailable("the response was lost"))
        } else {
            Ok(Response::new(BootstrapResponse { header }))
        }
    }

    async fn put_store(&self, request: Request<PutStoreRequest>) -> Reply<PutStoreResponse> {
        let (mut state, header) = self.record_call("put_store")?;
        let store = request.into_inner().store.expect("the request has a store");
        state.stores.insert(store.id, store);
        Ok(Response::new(PutStoreResponse { header, ..Default::default() }))
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Reply<GetStoreResponse> {
        let (state, header) = self.record_call("get_store")?;
        let store = state.stores.get(&request.get_ref().store_id).cloned();
        Ok(Response::new(GetStoreResponse { header, store, ..Default::default() }))
    }

    async fn get_all_stores(&self, _: Request<GetAllStoresRequest>) -> Reply<GetAllStoresResponse> {
        let (state, header) = self.record_call("get_all_stores")?;
        let stores = state.stores.values().cloned().collect();
        Ok(Response::new(GetAllStoresResponse { header, stores }))
    }

    async fn store_heartbeat(
        &self,
        _: Request<StoreHeartbeatRequest>,
    ) -> Reply<StoreHeartbeatResponse> {
        let (_state, header) = self.record_call("store_heartbeat")?;
        Ok(Response::new(StoreHeartbeatResponse { header, ..Default::default() }))
    }

    async fn region_heartbeat(
        &self,
        request: Request<Streaming<RegionHeartbeatRequest>>,
    ) -> Reply<BoxStream<RegionHeartbeatResponse>> {
        drop(self.record_call("region_heartbeat")?);

        let scheduler = self.clone();
        let mut heartbeats = request.into_inner();
        let (responses, outgoing) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Ok(Some(heartbeat)) = heartbeats.message().await {
                scheduler.state().heartbeats.push(heartbeat);
            }
            // The response stream stays open as long as the request stream.
            drop(responses);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn get_region(&self, request: Request<GetRegionRequest>) -> Reply<GetRegionResponse> {
        let (state, header) = self.record_call("get_region")?;
        let key = request.into_inner().region_key;
        let entry = state.regions.iter().find(|(region, _)| region.contains_key(&key)).cloned();
        let (region, leader) = entry.unzip();
        Ok(Response::new(GetRegionResponse { header, region, leader, ..Default::default() }))
    }

    async fn get_region_by_id(
        &self,
        request: Request<GetRegionByIdRequest>,
    ) -> Reply<GetRegionResponse> {
        let (state, header) = self.record_call("get_region_by_id")?;
        let id = request.get_ref().region_id;
        let (region, leader) =
            state.regions.iter().find(|(region, _)| region.id == id).cloned().unzip();
        Ok(Response::new(GetRegionResponse { header, region, leader, ..Default::default() }))
    }

    async fn scan_regions(&self, _: Request<ScanRegionsRequest>) -> Reply<ScanRegionsResponse> {
        let (state, header) = self.record_call("scan_regions")?;
        let to_entry =
            |(region, _)| skerry_proto::pdpb::Region { region: Some(region), ..Default::default() };
        let regions = state.regions.iter().cloned().map(to_entry).collect();
        Ok(Response::new(ScanRegionsResponse { header, regions, ..Default::default() }))
    }

    async fn ask_batch_split(
        &self,
        request: Request<AskBatchSplitRequest>,
    ) -> Reply<AskBatchSplitResponse> {
        let (mut state, header) = self.record_call("ask_batch_split")?;
        let AskBatchSplitRequest { region, split_count, .. } = request.into_inner();
        let peers = region.map_or(0, |region| region.peers.len() as u64);
        let ids = (0..split_count).map(|_| {
            let new_region_id = state.last_id + 1;
            state.last_id = new_region_id + peers;
            SplitId { new_region_id, new_peer_ids: (new_region_id + 1..=state.last_id).collect() }
        });
        Ok(Response::new(AskBatchSplitResponse { header, ids: ids.collect() }))
    }

    async fn report_batch_split(
        &self,
        _: Request<ReportBatchSplitRequest>,
    ) -> Reply<ReportBatchSplitResponse> {
        let (_state, header) = self.record_call("report_batch_split")?;
        Ok(Response::new(ReportBatchSplitResponse { header }))
    }
}

#[tonic::async_trait]
impl Gc for FakeScheduler {
    async fn report(&self, _: Request<ReportRequest>) -> Reply<ReportResponse> {
        let (response, delay) = {
            let (state, header) = self.record_call("report")?;
            (ReportResponse { header, ..state.gc_response.clone() }, state.gc_response_delay)
        };

        let deadline = SystemClock.monotonic() + delay;
        wait_until("the response delay has passed", || SystemClock.monotonic() >= deadline).await;
        Ok(Response::new(response))
    }
}
