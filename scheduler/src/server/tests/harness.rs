//! A scheduler on a free port, over a memory engine that can lose its power.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::ManualClock;
use skerry_proto::keyspacepb::keyspace_client::KeyspaceClient;
use skerry_proto::metapb::{Peer, Region, RegionEpoch, Store};
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::*;
use skerry_raftstore::engine::memory::MemoryEngine;
use slog::{Discard, Logger, o};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::config::SchedulerConfig;
use crate::leader_state::LeaderState;
use crate::server::{Gateway, Scheduler, advertised_address};

/// The timeout that keeps tests from hanging.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A running scheduler.
pub(super) struct Served {
    pub(super) address: SocketAddr,
    pub(super) cluster_id: u64,
    pub(super) engine: Arc<MemoryEngine>,
    pub(super) clock: ManualClock,
    pub(super) leader_state: Arc<LeaderState>,
    pub(super) gateway: Arc<Gateway>,
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
}

impl Served {
    /// A new cluster, with the clock stopped in 2023.
    pub(super) async fn start() -> Served {
        Served::open(Arc::new(MemoryEngine::new()), ManualClock::at(1_700_000_000_000)).await
    }

    /// Starts a scheduler on an existing engine.
    pub(super) async fn open(engine: Arc<MemoryEngine>, clock: ManualClock) -> Served {
        // Short, so that a test sees a keep-alive message without waiting for a minute.
        let config = SchedulerConfig { keepalive_interval_ms: 50, ..SchedulerConfig::default() };
        Served::with(config, engine, clock).await
    }

    /// Starts a scheduler on an existing engine, with the given settings.
    pub(super) async fn with(
        config: SchedulerConfig,
        engine: Arc<MemoryEngine>,
        clock: ManualClock,
    ) -> Served {
        let logger = Logger::root(Discard, o!());
        let scheduler =
            Scheduler::open(config, Arc::clone(&engine) as Arc<_>, Arc::new(clock.clone()), logger)
                .expect("open");
        let cluster_id = scheduler.cluster_id().get();
        let leader_state = Arc::clone(&scheduler.leader_state);

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let (stop, stopped) = oneshot::channel();
        let gateway = Gateway::new(
            leader_state.config.clone(),
            advertised_address(&leader_state.config, &listener).expect("bound"),
            Default::default(),
        );

        let incoming = skerry_net::Security::default().accept(listener);
        let served = tokio::spawn(scheduler.serve_through(gateway.clone(), incoming, async {
            let _ = stopped.await;
        }));
        Served { address, cluster_id, engine, clock, leader_state, gateway, stop, served }
    }

    /// Stops the scheduler cleanly and returns its result.
    pub(super) async fn stop(self) {
        self.stop.send(()).expect("it runs");
        with_timeout(self.served).await.expect("serving does not panic");
    }

    /// Restarts the scheduler after a simulated power loss.
    pub(super) async fn lose_power(self) -> Served {
        let engine = Arc::new(self.engine.crash(0));
        let clock = self.clock.clone();
        self.stop().await;
        Served::open(engine, clock).await
    }

    /// Stops it and starts another one with other settings.
    pub(super) async fn restart_with(self, config: SchedulerConfig) -> Served {
        let engine = Arc::clone(&self.engine);
        let clock = self.clock.clone();
        self.stop().await;
        Served::with(config, engine, clock).await
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// A client on a connection of its own.
    pub(super) async fn client(&self) -> PdClient {
        PdClient::connect(self.url()).await.expect("connect")
    }

    pub(super) async fn keyspace_client(&self) -> KeyspaceClient {
        KeyspaceClient::connect(self.url()).await.expect("connect")
    }

    /// A valid request header.
    pub(super) fn header(&self) -> Option<RequestHeader> {
        Some(RequestHeader { cluster_id: self.cluster_id, ..RequestHeader::default() })
    }

    /// Bootstraps with store 1, region 2 and peer 3.
    pub(super) async fn bootstrap(&self) {
        let request = BootstrapRequest {
            header: self.header(),
            store: Some(store(1)),
            region: Some(region(2, 1, "", "")),
        };
        let response =
            self.client().await.bootstrap(request).await.expect("bootstrap").into_inner();
        assert_eq!(response.header.expect("always").error, None);
    }

    /// Lets time pass while the scheduler runs. It would take one long step of the clock for a pause of its own,
    /// which is not silence of the stores, and only from its next tick on.
    pub(super) fn run_for_seconds(&self, seconds: u64) {
        for _ in 0..seconds {
            self.clock.advance_ms(1_000);
            self.leader_state.cluster().placement.detect_pause(self.leader_state.now());
        }
    }

    /// Sends a store heartbeat.
    pub(super) async fn store_beat(&self, id: u64) {
        let stats = StoreStats { store_id: id, ..StoreStats::default() };
        let request = StoreHeartbeatRequest { header: self.header(), stats: Some(stats) };
        let response = self.client().await.store_heartbeat(request).await.expect("StoreHeartbeat");
        assert_eq!(response.into_inner().header.expect("always").error, None);
    }

    /// The region that contains `key`, with its leader.
    pub(super) async fn region(&self, key: &str) -> GetRegionResponse {
        let region_key = key.to_string().into();
        let request = GetRegionRequest { header: self.header(), region_key };
        self.client().await.get_region(request).await.expect("GetRegion").into_inner()
    }

    /// A stream of timestamps: requests go in, answers come out.
    pub(super) async fn timestamps(&self) -> (mpsc::Sender<TsoRequest>, Streaming<TsoResponse>) {
        let (sender, receiver) = mpsc::channel(1_000);
        let mut client = self.client().await;
        let responses = with_timeout(client.tso(ReceiverStream::new(receiver))).await;
        (sender, responses.expect("the stream opens").into_inner())
    }

    /// A stream of region heartbeats, as a store opens it.
    pub(super) async fn heartbeats(
        &self,
    ) -> (mpsc::Sender<RegionHeartbeatRequest>, Streaming<RegionHeartbeatResponse>) {
        let (sender, receiver) = mpsc::channel(1_000);
        let mut client = self.client().await;
        let responses = with_timeout(client.region_heartbeat(ReceiverStream::new(receiver))).await;
        (sender, responses.expect("the stream opens").into_inner())
    }

    /// A heartbeat of `region`, led by its first peer.
    pub(super) fn report(&self, region: Region) -> RegionHeartbeatRequest {
        RegionHeartbeatRequest {
            header: self.header(),
            leader: region.peers.first().copied(),
            region: Some(region),
            term: 6,
            approximate_size: 1,
            ..RegionHeartbeatRequest::default()
        }
    }
}

/// Fails the test instead of hanging it.
pub(super) async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("the test timed out")
}

pub(super) fn store(id: u64) -> Store {
    Store {
        id,
        address: format!("127.0.0.1:{}", 20_000 + id),
        version: "8.5.5".to_string(),
        start_timestamp: 1_699_999_000,
        ..Store::default()
    }
}

/// A region with one peer, numbered one higher, on store 1.
pub(super) fn region(id: u64, version: u64, start: &str, end: &str) -> Region {
    Region {
        id,
        start_key: start.to_string().into(),
        end_key: end.to_string().into(),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
        peers: vec![Peer { id: id + 1, store_id: 1, ..Peer::default() }],
    }
}
