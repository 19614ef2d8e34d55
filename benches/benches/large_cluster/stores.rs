//! Synthetic stores. They hold no data, but send heartbeats and execute the scheduler's instructions at once. Unlike
//! real stores, they report all their regions to a new leader as fast as it reads them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock, splitmix64};
use skerry_proto::codec::encode_bytes;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{self, Peer, Region, RegionEpoch, StoreLabel};
use skerry_proto::nodepb::{LinkStats, NodeReport, StoreReport};
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{
    GetMembersRequest, RegionHeartbeatRequest, RegionHeartbeatResponse, RequestHeader,
    StoreHeartbeatRequest, StoreStats,
};
use skerry_proto::types::ClusterId;
use skerry_raftstore::engine::format;
use skerry_scheduler::persist::Change;
use skerry_scheduler::schedule::operator::Step;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

const CLUSTER_ID: u64 = 7;
const ZONES: u64 = 3;
/// Region n has this id plus n. The ids of peers are higher still.
const FIRST_REGION_ID: u64 = 1 << 32;

const STORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// An idle region reports once in this many store heartbeats, or every five minutes.
const HEARTBEATS_PER_REPORT: usize = 100;
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The capacity of a store's queue of reports. Overflow is dropped, and the scheduler repeats its instruction.
const QUEUED_REPORTS_MAX: usize = 4_096;

pub(crate) fn header() -> Option<RequestHeader> {
    Some(RequestHeader { cluster_id: CLUSTER_ID, ..RequestHeader::default() })
}

/// Returns the start key of region `number`, which must not be the first.
pub(crate) fn key(number: u64) -> Bytes {
    encode_bytes(format!("table/row/{number:012}").as_bytes()).into()
}

fn zone(store_id: u64) -> u64 {
    (store_id - 1) % ZONES
}

struct SyntheticRegion {
    region: Region,
    leader: Peer,
    term: u64,
    size_mib: u64,
}

/// Counts the replicas that the scheduler has added.
#[derive(Clone, Copy, Default)]
pub(crate) struct Moves {
    pub(crate) total: u32,
    pub(crate) empty: u32,
    pub(crate) cross_zone: u32,
}

/// Stores in three zones, and their regions.
pub(crate) struct SyntheticStores {
    regions: Mutex<Vec<SyntheticRegion>>,
    /// For each store, the numbers of the regions that it leads at first.
    initial_leaders: Vec<Vec<usize>>,
    /// For each store, the ids of the regions that it leads now.
    led_regions: Mutex<Vec<BTreeSet<u64>>>,
    /// For each connected store, the queue of the regions that it is to report.
    queues: Mutex<Vec<Option<mpsc::Sender<usize>>>>,
    pub(crate) moves: Mutex<Moves>,
}

impl SyntheticStores {
    /// Creates regions with one replica in each zone. For a region's number, `shape` returns its size in MiB, and over
    /// how many of the stores such regions are spread evenly.
    pub(crate) fn new(
        store_count: u64,
        region_count: u64,
        shape: impl Fn(u64) -> (u64, u64),
    ) -> Arc<SyntheticStores> {
        let boundary = |number: u64| {
            if number.is_multiple_of(region_count) { Bytes::new() } else { key(number) }
        };
        let mut regions = Vec::new();
        let mut initial_leaders = vec![Vec::new(); store_count as usize];
        let mut led_regions = vec![BTreeSet::new(); store_count as usize];
        for number in 0..region_count {
            let (size_mib, used_stores) = shape(number);
            let stores_per_zone = used_stores / ZONES;

            // Each round gives every store one replica, and combines the stores differently.
            let round = number / stores_per_zone;
            let peer = |zone: u64| {
                let shift = splitmix64(round * ZONES + zone) % stores_per_zone;
                let store_id = 1 + zone + ZONES * ((number + shift) % stores_per_zone);
                Peer { id: (2 + zone) * FIRST_REGION_ID + number, store_id, ..Peer::default() }
            };
            let region = Region {
                id: FIRST_REGION_ID + number,
                start_key: boundary(number),
                end_key: boundary(number + 1),
                region_epoch: Some(RegionEpoch { conf_ver: 9, version: 9 }),
                peers: (0..ZONES).map(peer).collect(),
            };

            let leader = peer(round % ZONES);
            initial_leaders[leader.store_id as usize - 1].push(regions.len());
            led_regions[leader.store_id as usize - 1].insert(region.id);
            regions.push(SyntheticRegion { region, leader, term: 9, size_mib });
        }

        Arc::new(SyntheticStores {
            regions: Mutex::new(regions),
            initial_leaders,
            led_regions: Mutex::new(led_regions),
            queues: Mutex::new(vec![None; store_count as usize]),
            moves: Mutex::default(),
        })
    }

    /// Passes the rows of a scheduler that knows this cluster to `write`, in batches.
    pub(crate) fn write_rows(&self, write: impl Fn(&[Change])) {
        write(&[
            Change::ClusterId(ClusterId::new(CLUSTER_ID)),
            Change::Cluster(metapb::Cluster { id: CLUSTER_ID, max_peer_count: 3 }),
            Change::Format(format::NEWEST),
            Change::IdBound((2 + ZONES) * FIRST_REGION_ID),
        ]);

        let label =
            |key: &str, value: u64| StoreLabel { key: key.to_string(), value: value.to_string() };
        for id in 1..=self.initial_leaders.len() as u64 {
            write(&[Change::Store(metapb::Store {
                id,
                address: format!("127.1.{}.{}:20160", id / 250, 1 + id % 250),
                version: "8.5.5".to_string(),
                newest_format: format::NEWEST,
                labels: vec![label("zone", zone(id)), label("host", id)],
                ..metapb::Store::default()
            })]);
        }

        for chunk in self.regions.lock().chunks(10_000) {
            let mut rows = Vec::new();
            for SyntheticRegion { region, .. } in chunk {
                rows.push(Change::RegionStart(region.start_key.clone(), Some(region.region_id())));
                rows.push(Change::Region(region.clone()));
            }
            write(&rows);
        }
    }

    /// Runs the stores until the returned tasks are dropped.
    pub(crate) fn start(self: &Arc<Self>, schedulers: &[SocketAddr]) -> JoinSet<()> {
        // On a shared runtime, the measured requests would queue behind the encoding of reports.
        static RUNTIME: LazyLock<Runtime> =
            LazyLock::new(|| Runtime::new().expect("threads can be started"));
        let _entered = RUNTIME.enter();

        let mut tasks = JoinSet::new();
        for index in 0..self.initial_leaders.len() {
            let stores = Arc::clone(self);
            let schedulers = schedulers.to_vec();
            tasks.spawn(async move {
                for address in schedulers.into_iter().cycle() {
                    stores.run_session(index, address).await;
                    sleep(RECONNECT_DELAY).await;
                }
            });
        }
        tasks
    }

    /// Connects a store to the scheduler at `address`. Returns at the first error, or if that scheduler does not lead.
    async fn run_session(self: &Arc<Self>, index: usize, address: SocketAddr) -> Option<()> {
        let url = format!("http://{address}");
        let mut client = PdClient::connect(url.clone()).await.ok()?;
        let members = client.get_members(GetMembersRequest::default()).await.ok()?.into_inner();
        if !members.leader?.client_urls.contains(&url) {
            return None;
        }

        let store_id = index as u64 + 1;
        let (sender, receiver) = mpsc::channel(QUEUED_REPORTS_MAX);
        self.queues.lock()[index] = Some(sender);
        let led = &self.initial_leaders[index];
        let stores = Arc::clone(self);
        let reports = tokio_stream::iter(led.clone())
            .chain(ReceiverStream::new(receiver))
            .filter_map(move |number| stores.report(number, store_id));

        // The stream opens only once the regions are loaded. Like a real store, send store heartbeats meanwhile.
        let mut stream_client = client.clone();
        let opening = stream_client.region_heartbeat(reports).map_ok(tonic::Response::into_inner);
        let mut instructions = pin!(opening.try_flatten_stream());

        let mut ticks = interval(STORE_HEARTBEAT_INTERVAL);
        let mut idle_regions = led.iter().cycle();
        loop {
            tokio::select! {
                instruction = instructions.next() => self.execute(&instruction?.ok()?),
                _ = ticks.tick() => {
                    let stats = Some(self.store_stats(store_id));
                    client.store_heartbeat(StoreHeartbeatRequest { header: header(), stats }).await.ok()?;
                    for number in idle_regions.by_ref().take(led.len() / HEARTBEATS_PER_REPORT) {
                        self.queue_report(*number, store_id);
                    }
                }
            }
        }
    }

    /// Returns a store's heartbeat. Like a real one, it lists the store's leaders and its links to the other zones.
    fn store_stats(&self, store_id: u64) -> StoreStats {
        let peers =
            (1..=self.initial_leaders.len() as u64).filter(|peer| zone(*peer) != zone(store_id));
        let wall_ms = SystemClock.wall_ms();

        let report = StoreReport {
            node: Some(NodeReport {
                process: store_id,
                wall_ms,
                steady_ms: wall_ms,
                ..NodeReport::default()
            }),
            led_regions: self.led_regions.lock()[store_id as usize - 1].iter().copied().collect(),
            links: peers
                .map(|peer| LinkStats { peer, round_trip_us: Some(1_000), ..LinkStats::default() })
                .collect(),
            ..StoreReport::default()
        };
        StoreStats { store_id, report: Some(report), ..StoreStats::default() }
    }

    fn queue_report(&self, number: usize, store_id: u64) {
        if let Some(queue) = &self.queues.lock()[store_id as usize - 1] {
            let _ = queue.try_send(number);
        }
    }

    /// Returns the heartbeat of a region, if the store still leads it.
    fn report(&self, number: usize, store_id: u64) -> Option<RegionHeartbeatRequest> {
        let regions = self.regions.lock();
        let state = &regions[number];
        (state.leader.store_id == store_id).then(|| RegionHeartbeatRequest {
            header: header(),
            region: Some(state.region.clone()),
            leader: state.region.peer_by_id(state.leader.peer_id()).copied(),
            term: state.term,
            approximate_size: (state.size_mib << 20).max(1),
            ..RegionHeartbeatRequest::default()
        })
    }

    /// Executes an instruction, unless it is stale, and reports the result.
    fn execute(&self, instruction: &RegionHeartbeatResponse) {
        let Some(step) = to_step(instruction) else { return };
        let number = (instruction.region_id - FIRST_REGION_ID) as usize;
        let mut regions = self.regions.lock();
        let state = &mut regions[number];
        let is_for_leader = instruction.target_peer.is_some_and(|peer| peer.id == state.leader.id);
        if !is_for_leader || instruction.region_epoch != state.region.region_epoch {
            return;
        }

        if let Step::AddLearner(learner) = &step {
            let mut moves = self.moves.lock();
            moves.total += 1;
            moves.empty += u32::from(state.size_mib == 0);
            moves.cross_zone += u32::from(zone(learner.store_id) != zone(state.leader.store_id));
        }

        if let Step::TransferLeader(transferee) = step {
            let mut led_regions = self.led_regions.lock();
            led_regions[state.leader.store_id as usize - 1].remove(&state.region.id);
            led_regions[transferee.store_id as usize - 1].insert(state.region.id);
            state.leader = transferee;
            state.term += 1;
        } else {
            state.region.peers = step.apply_to(&state.region.peers);
            state.region.region_epoch.get_or_insert_default().conf_ver += 1;
        }
        self.queue_report(number, state.leader.store_id);
    }
}

/// Decodes an instruction that changes the leader or the peers.
fn to_step(instruction: &RegionHeartbeatResponse) -> Option<Step> {
    if let Some(transfer) = &instruction.transfer_leader {
        return transfer.peer.map(Step::TransferLeader);
    }

    if let Some(change) = &instruction.change_peer {
        return change.peer.map(|peer| match change.change_type() {
            ConfChangeType::AddLearnerNode => Step::AddLearner(peer),
            ConfChangeType::AddNode => Step::PromoteLearner(peer),
            ConfChangeType::RemoveNode => Step::RemovePeer(peer),
        });
    }

    match &instruction.change_peer_v2.as_ref()?.changes[..] {
        [promote, demote] => {
            Some(Step::EnterJoint { promote: promote.peer?, demote: demote.peer? })
        }
        _ => Some(Step::LeaveJoint),
    }
}
