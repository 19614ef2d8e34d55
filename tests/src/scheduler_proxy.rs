//! A proxy for the scheduler that lets a test decide which stores hold replicas.
//!
//! It forwards everything between the stores and a real scheduler, with one exception: after
//! [`SchedulerProxy::place_replicas`], leaders get only the proxy's instructions. From each region heartbeat it derives
//! the next step: add a learner, promote it, transfer leadership, or remove a replica. Instructions are counted, so
//! that a test can check that each kind was sent.
//!
//! What it does not do: it keeps no state per region. An instruction that was lost or rejected is sent again with the
//! next heartbeat, if it is still needed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::pd_server::{Pd, PdServer};
use skerry_proto::pdpb::{self, ChangePeer, RegionHeartbeatRequest, RegionHeartbeatResponse};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::client;
use crate::process::free_port;

/// Messages that may wait on a stream of heartbeats.
const QUEUED_MESSAGES_MAX: usize = 1_024;

/// The number of instructions sent, by kind.
type InstructionCounts = Arc<Mutex<BTreeMap<&'static str, usize>>>;

/// A running proxy. Dropping it closes its port.
pub struct SchedulerProxy {
    /// A separate runtime, because a test blocks its own threads while processes start.
    runtime: Option<Runtime>,
    address: SocketAddr,
    target_stores: watch::Sender<Option<BTreeSet<u64>>>,
    instruction_counts: InstructionCounts,
}

impl SchedulerProxy {
    /// Starts a proxy for the scheduler at `upstream`.
    pub fn start(upstream: SocketAddr) -> SchedulerProxy {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a thread can be started");

        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let listener = std::net::TcpListener::bind(address).expect("a free port");
        listener.set_nonblocking(true).expect("a socket can be switched");

        let target_stores = watch::Sender::new(None);
        let instruction_counts = InstructionCounts::default();
        let orders_given = instruction_counts.clone();
        let places = target_stores.subscribe();

        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("it listens");
            let upstream = client::scheduler(upstream);
            let service = PdServer::new(Service {
                upstream,
                target_stores: places,
                instruction_counts: orders_given,
            });
            let incoming = TcpIncoming::from(listener);
            // It ends with the runtime.
            let _ = Server::builder().add_service(service).serve_with_incoming(incoming).await;
        });

        SchedulerProxy { runtime: Some(runtime), address, target_stores, instruction_counts }
    }

    /// Returns the address that stores must use as their scheduler's.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// From now on every region is to have its replicas on exactly these stores.
    pub fn place_replicas(&self, stores: impl IntoIterator<Item = u64>) {
        self.target_stores.send_replace(Some(stores.into_iter().collect()));
    }

    /// Returns how often each kind of instruction was sent.
    pub fn instruction_counts(&self) -> BTreeMap<&'static str, usize> {
        self.instruction_counts.lock().clone()
    }
}

impl Drop for SchedulerProxy {
    fn drop(&mut self) {
        // Do not wait for the shutdown, because this may run inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone)]
struct Service {
    upstream: PdClient,
    target_stores: watch::Receiver<Option<BTreeSet<u64>>>,
    instruction_counts: InstructionCounts,
}

type Reply<T> = Result<Response<T>, Status>;

/// Implements the service: forwards the listed calls unchanged, and intercepts region heartbeats.
macro_rules! service {
    ($($call:ident: $request:ident -> $response:ident,)*) => {
        #[tonic::async_trait]
        impl Pd for Service {
            $(async fn $call(
                &self,
                request: Request<pdpb::$request>,
            ) -> Reply<pdpb::$response> {
                self.upstream.clone().$call(request.into_inner()).await
            })*

            async fn region_heartbeat(
                &self,
                request: Request<Streaming<RegionHeartbeatRequest>>,
            ) -> Reply<BoxStream<RegionHeartbeatResponse>> {
                Ok(self.open(request.into_inner()))
            }
        }
    };
}

service! {
    get_members: GetMembersRequest -> GetMembersResponse,
    alloc_id: AllocIdRequest -> AllocIdResponse,
    bootstrap: BootstrapRequest -> BootstrapResponse,
    is_bootstrapped: IsBootstrappedRequest -> IsBootstrappedResponse,
    put_store: PutStoreRequest -> PutStoreResponse,
    store_heartbeat: StoreHeartbeatRequest -> StoreHeartbeatResponse,
    get_store: GetStoreRequest -> GetStoreResponse,
    get_all_stores: GetAllStoresRequest -> GetAllStoresResponse,
    get_region: GetRegionRequest -> GetRegionResponse,
    get_region_by_id: GetRegionByIdRequest -> GetRegionResponse,
    scan_regions: ScanRegionsRequest -> ScanRegionsResponse,
    ask_batch_split: AskBatchSplitRequest -> AskBatchSplitResponse,
    report_batch_split: ReportBatchSplitRequest -> ReportBatchSplitResponse,
}

impl Service {
    /// Starts serving the heartbeat stream of one store.
    fn open(
        &self,
        incoming: Streaming<RegionHeartbeatRequest>,
    ) -> Response<BoxStream<RegionHeartbeatResponse>> {
        let (answers, outgoing) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            // An end on either side ends both: the store opens another stream.
            let _ = service.relay_heartbeats(incoming, answers).await;
        });
        Response::new(Box::pin(ReceiverStream::new(outgoing)))
    }

    /// Forwards one store's heartbeats and responds to them.
    async fn relay_heartbeats(
        self,
        mut incoming: Streaming<RegionHeartbeatRequest>,
        answers: mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
    ) -> Option<()> {
        let (to_real, handed_on) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let stream = ReceiverStream::new(handed_on);
        let mut from_real = self.upstream.clone().region_heartbeat(stream).await.ok()?.into_inner();

        loop {
            let wanted = self.target_stores.borrow().clone();
            tokio::select! {
                beat = incoming.message() => {
                    let beat = beat.ok()??;
                    if let Some(wanted) = &wanted
                        && let Some(order) = self.next_instruction(&beat, wanted).await
                    {
                        answers.send(Ok(order)).await.ok()?;
                    }
                    to_real.send(beat).await.ok()?;
                }
                response = from_real.message() => {
                    let response = response.ok()??;
                    if wanted.is_none() {
                        answers.send(Ok(response)).await.ok()?;
                    }
                }
            }
        }
    }

    /// Returns the next step that moves a region to the target stores.
    async fn next_instruction(
        &self,
        beat: &RegionHeartbeatRequest,
        wanted: &BTreeSet<u64>,
    ) -> Option<RegionHeartbeatResponse> {
        let region = beat.region.as_ref()?;
        let leader = beat.leader?;

        let mut order = RegionHeartbeatResponse {
            region_id: region.id,
            region_epoch: region.region_epoch,
            target_peer: Some(leader),
            ..RegionHeartbeatResponse::default()
        };
        let on = |store: u64| region.peers.iter().find(|peer| peer.store_id == store);
        let change = |kind: ConfChangeType, peer: Peer| {
            Some(ChangePeer { peer: Some(peer), change_type: kind.into() })
        };

        let name = if let Some(missing) = wanted.iter().find(|store| on(**store).is_none()) {
            let learner = self.new_learner(beat, *missing).await?;
            order.change_peer = change(ConfChangeType::AddLearnerNode, learner);
            "add"
        } else if let Some(learner) = region.peers.iter().find(|peer| is_learner(peer)) {
            // A learner that is still catching up is promoted later.
            let is_ready = !beat.pending_peers.iter().any(|pending| pending.id == learner.id);
            let voter = Peer { role: PeerRole::Voter.into(), ..*learner };
            order.change_peer = change(ConfChangeType::AddNode, voter).filter(|_| is_ready);
            order.change_peer.as_ref()?;
            "promote"
        } else {
            self.remove_extra_replica(region, leader, wanted, &mut order)?
        };

        *self.instruction_counts.lock().entry(name).or_default() += 1;
        Some(order)
    }

    /// Removes an unwanted replica, or first transfers its leadership.
    fn remove_extra_replica(
        &self,
        region: &Region,
        leader: Peer,
        wanted: &BTreeSet<u64>,
        order: &mut RegionHeartbeatResponse,
    ) -> Option<&'static str> {
        let (stay, go): (Vec<Peer>, Vec<Peer>) =
            region.peers.iter().partition(|peer| wanted.contains(&peer.store_id));
        let leaving = go.first()?;

        if *leaving == leader {
            let peer = stay.first().copied();
            order.transfer_leader = Some(pdpb::TransferLeader { peer, ..Default::default() });
            return Some("transfer");
        }

        let kind = ConfChangeType::RemoveNode.into();
        order.change_peer = Some(ChangePeer { peer: Some(*leaving), change_type: kind });
        Some("remove")
    }

    async fn new_learner(&self, beat: &RegionHeartbeatRequest, store_id: u64) -> Option<Peer> {
        let request = pdpb::AllocIdRequest { header: beat.header.clone(), count: 1 };
        let id = self.upstream.clone().alloc_id(request).await.ok()?.into_inner().id;
        Some(Peer { id, store_id, role: PeerRole::Learner.into() })
    }
}

fn is_learner(peer: &Peer) -> bool {
    peer.role() == PeerRole::Learner
}
