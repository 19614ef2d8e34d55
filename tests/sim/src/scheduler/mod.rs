//! The simulated scheduler: the production [`Cluster`], which tracks reported regions and allocates ids, and an
//! *operator* that keeps moving replicas at random.
//!
//! The operator picks one region, as last reported, and takes one step: leave a joint configuration, promote a learner,
//! bring the voters to three, move a replica, swap two at once, split the region, or transfer its leadership. Its
//! information is deliberately stale, so steps may be refused. Once everything has healed it stops, and the scheduler's
//! rule checker repairs the rest: in response to reports, as in production, and occasionally unprompted.
//!
//! In scheduler-driven runs the scheduler places replicas from the start (`placement`), and the operator only splits
//! regions. In some of them a store leaves and another joins (`store_replacement`). In all runs, stores send heartbeats
//! (`startup`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::mergepb;
use skerry_proto::metapb::{self, Peer, PeerRole, Region};
use skerry_proto::pdpb::{ChangePeer, PeerStats, RegionHeartbeatRequest, SplitId, StoreStats};
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, SplitRequest, TransferLeaderRequest,
};
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, PeerId, RegionId, StoreId, Ts};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{Durability, format};
use skerry_raftstore::message::effects::{AskSplit, OrphanedPeer, RegionReport};
use skerry_raftstore::region::check_merge;
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::cluster::{Cluster, Decision, Instruction};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::persist::{Change, Storage};
use skerry_scheduler::recovery::majority::has_live_majority;
use skerry_scheduler::schedule::operator::StepCommand;
use skerry_scheduler::state::moment::Moment as Reading;
use skerry_scheduler::state::region_tree::RegionRecord;
use skerry_scheduler::state::stores::StoreRecord;
use skerry_scheduler::tso::{Allocation, Oracle};

use super::Settings;
use super::clients::{KEYS, split_key_before};
use super::invariants::scheduler::SchedulerInvariants;
use super::trace::Moment;

mod corruption;
mod deposed;
mod gc;
mod placement;
mod startup;
mod store_replacement;
mod zones;

pub(super) use self::corruption::CorruptedStore;
use self::startup::Startup;
use self::store_replacement::StoreReplacement;

/// The number of replicas that a region should have.
const REPLICAS: usize = 3;

/// Splitting stops at this many regions.
const REGIONS_MAX: usize = 10;

/// How many regions beyond [`REGIONS_MAX`] targeted faults may create.
const EXTRA_REGIONS_MAX: usize = 3;

/// The percentage of steps that are merges, in runs that have them.
const MERGE_PERCENT: u64 = 35;

/// An admin command that the operator or the scheduler sends to a region's leader.
#[derive(Clone, Debug)]
pub struct Step {
    /// The region as the scheduler knows it.
    pub region: Region,
    pub leader: Peer,
    pub command: Command,
}

impl Step {
    /// Returns the optional workload that a step of the random operator belongs to. A move that has begun must be
    /// completed, so only its first step is optional.
    pub(super) fn workload(&self) -> Option<&'static str> {
        match self.command {
            Command::Splits(_) => Some("workload: split"),
            Command::TransferLeader(_) => Some("workload: leader transfer"),
            Command::ChangePeerV2(_) if has_three_voters(&self.region) => {
                Some("workload: replica move")
            }
            _ => None,
        }
    }
}

/// The production scheduler's state, with a simulated disk and clock, and the random operator.
pub struct Scheduler {
    cluster: Cluster,
    rng: Rng,
    stores: Vec<StoreId>,
    /// Whether the scheduler places replicas throughout the run, and not only after the faults have ended.
    controls_placement: bool,
    /// Whether the operator merges regions.
    merges: bool,
    /// The minimum size reported for a region, in bytes. Store limits hardly apply to empty regions.
    region_size_min: u64,
    /// The scheduler's disk.
    engine: Arc<MemoryEngine>,
    oracle: Oracle,
    startup: Startup,
    /// How far the oracle's clock is ahead of the cluster's time, which would ignore such jumps.
    skew_ms: u64,
    /// When the scheduler's current outage ends.
    down_until: Moment,
    /// The state of a former leader that still believes that it leads, and the time at which it stops.
    deposed: Option<(Cluster, Moment)>,
    /// The store that leaves, and the one that joins.
    replacement: Option<StoreReplacement>,
    pub(super) invariants: SchedulerInvariants,
}

impl Scheduler {
    /// Returns a scheduler and the first region, which has replicas on the first `replicas` stores. The scheduler is
    /// bootstrapped with only the first replica; the others appear to have been added since.
    pub fn new(settings: &Settings, replicas: usize) -> (Scheduler, Region) {
        let &Settings { stores, seed, scheduler_driven: controls_placement, merges, .. } = settings;
        let config = placement::config(controls_placement, merges);
        let start_time = Reading::default();
        let mut scheduler = Scheduler {
            cluster: Cluster::restore(ClusterId::new(1), &config, Vec::new(), start_time),
            rng: Rng::for_purpose(seed, "operator"),
            stores: Vec::new(),
            controls_placement,
            merges,
            region_size_min: 0,
            engine: Arc::new(MemoryEngine::new()),
            oracle: Oracle::restore(0, config.tso_window_ms, start_time),
            startup: Startup::new(seed),
            skew_ms: 0,
            down_until: 0,
            replacement: None,
            deposed: None,
            invariants: SchedulerInvariants::default(),
        };

        let ids: Vec<u64> = scheduler.allocate_ids(stores + 1 + replicas).collect();
        let store_ids = &ids[..stores];
        let region_id = ids[stores];
        let peer_ids = &ids[stores + 1..];

        let region = Region {
            id: region_id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![voter(peer_ids[0], store_ids[0])],
            ..Region::default()
        };
        let first_store = store_record(store_ids[0]);
        scheduler.decide(|cluster| {
            cluster.bootstrap(Some(first_store), Some(region.clone()), start_time)
        });
        for id in &store_ids[1..] {
            scheduler.decide(|cluster| cluster.put_store(Some(store_record(*id)), start_time));
        }

        let region = Region {
            region_epoch: Some(metapb::RegionEpoch { conf_ver: replicas as u64, version: 1 }),
            peers: peer_ids.iter().zip(&ids).map(|(id, store_id)| voter(*id, *store_id)).collect(),
            ..region
        };
        scheduler.stores = store_ids.iter().copied().map(StoreId::new).collect();
        (scheduler, region)
    }

    /// Returns the ids of the stores, in the order in which they registered.
    pub fn stores(&self) -> &[StoreId] {
        &self.stores
    }

    /// Passes a leader's region report to the scheduler, and to a deposed one. Stale reports are rejected silently.
    pub fn on_region_report(&mut self, report: RegionReport, now: Moment) {
        let peer = |id: PeerId| report.region.peer_by_id(id).copied();
        // A tick is a tenth of a second.
        let stats =
            |(id, ticks): &(PeerId, u64)| PeerStats { peer: peer(*id), down_seconds: ticks / 10 };
        let size_bytes = report.size.map_or(0, |size| size.region_size.bytes.max(1));
        let request = RegionHeartbeatRequest {
            leader: Some(report.leader),
            term: report.term,
            pending_peers: report.pending.iter().filter_map(|id| peer(*id)).collect(),
            down_peers: report.down.iter().map(stats).collect(),
            approximate_size: size_bytes.max(self.region_size_min),
            is_size_bound: report.size.is_some_and(|size| size.is_upper_bound),
            region: Some(report.region.clone()),
            ..RegionHeartbeatRequest::default()
        };

        if let Some((deposed, _)) = &mut self.deposed {
            let _ = deposed.placement.region_heartbeat(request.clone(), clock_reading(now));
        }
        let _ = self.cluster.placement.region_heartbeat(request, clock_reading(now));
        if self.controls_placement {
            self.invariants.check_region_heartbeat(&self.cluster, &report.region);
        }
    }

    /// Returns a timestamp if the scheduler is up and can issue one immediately.
    pub(super) fn timestamp(&mut self, now: Moment) -> Option<Ts> {
        if self.is_unavailable(now) {
            return None;
        }
        self.allocate_timestamps(1, now)
    }

    /// Returns the scheduler's own next step for a region. Unless the run is scheduler-driven, all stores are first
    /// marked alive, because this is then called only after everything has healed.
    pub fn scheduled_step(&mut self, region: RegionId, now: Moment) -> Option<Step> {
        if !self.controls_placement {
            for store in &self.stores {
                let stats = StoreStats { store_id: store.get(), ..StoreStats::default() };
                self.cluster
                    .store_heartbeat(stats, clock_reading(now))
                    .expect("all stores have registered");
            }
        }
        self.next_instruction(region, now)
    }

    /// Gets the scheduler's next instruction for a region's leader, checks it, and converts it to a step.
    fn next_instruction(&mut self, region: RegionId, now: Moment) -> Option<Step> {
        let record =
            self.cluster.placement.region_by_id(region).expect("the cluster is bootstrapped")?;
        let store = record.leader?.store();
        let instruction =
            self.decide(|cluster| cluster.placement.next_step(region, store, clock_reading(now)));
        if self.controls_placement {
            self.invariants.check_new_operators(&self.cluster);
        }

        let instruction = instruction?;
        if self.controls_placement {
            self.invariants.check_instruction(&record, &instruction);
        }
        step_from_instruction(&record, instruction)
    }

    /// Returns the region that contains `key`, and its leader if one has reported.
    pub fn look_up(&self, key: &[u8]) -> Option<(Region, Option<Peer>)> {
        let record =
            self.cluster.placement.region_by_key(key).expect("the cluster is bootstrapped")?;
        Some((record.region.clone(), record.leader))
    }

    /// Returns all regions in key order.
    pub fn regions(&self) -> Vec<Arc<RegionRecord>> {
        self.cluster
            .placement
            .scan(KeyBounds::ALL, usize::MAX >> 1)
            .expect("the cluster is bootstrapped")
    }

    /// Returns the operator's next step if it is active, and otherwise the scheduler's for a region that needs repair.
    pub fn next_step(&mut self, is_operator_active: bool, now: Moment) -> Option<Step> {
        if self.controls_placement {
            return if is_operator_active { self.maybe_split() } else { None };
        }

        let mut regions = self.regions();
        if !is_operator_active {
            regions.retain(|record| !has_three_voters(&record.region));
            let record = self.rng.choose(&regions)?;
            return self.scheduled_step(record.id(), now);
        }

        if self.merges
            && self.rng.percent(MERGE_PERCENT)
            && let Some(step) = self.random_merge(&regions)
        {
            return Some(step);
        }
        let record = self.rng.choose(&regions)?;
        self.step_for(record.region.clone(), record.leader?, regions.len() < REGIONS_MAX)
    }

    /// Returns the operator's next step for one region.
    pub(super) fn step_for(
        &mut self,
        region: Region,
        leader: Peer,
        may_split: bool,
    ) -> Option<Step> {
        let command = self.next_peer_change(&region, leader).map(Command::ChangePeerV2);
        let command = match (command, self.rng.below(100)) {
            (Some(command), _) => command,
            (None, 0..30) if may_split => self.split(&region)?,
            (None, 30..65) if may_split && self.merges => self.split(&region)?,
            (None, 30..70) => self.transfer(&region, leader)?,
            (None, _) => Command::ChangePeerV2(self.move_replica(&region, leader)?),
        };
        Some(Step { region, leader, command })
    }

    /// Picks two adjacent regions on the same stores, and returns a step that merges one into the other.
    fn random_merge(&mut self, regions: &[Arc<RegionRecord>]) -> Option<Step> {
        let both_ways =
            regions.windows(2).flat_map(|pair| [(&pair[0], &pair[1]), (&pair[1], &pair[0])]);
        let pairs = both_ways
            .filter(|(source, target)| check_merge(&source.region, &target.region).is_ok());
        let (source, target) = self.rng.choose(&pairs.collect::<Vec<_>>())?;
        Some(Step {
            region: source.region.clone(),
            leader: source.leader?,
            command: freeze_command(target.region.clone()),
        })
    }

    /// Returns a tombstone message for a replica that hears from no peer, if it was removed from its region or other
    /// regions have taken over its range. Only regions with a live majority count as evidence.
    pub(super) fn tombstone_for_orphan(
        &self,
        orphan: &OrphanedPeer,
        local_region: &Region,
    ) -> Option<RaftMessage> {
        // The simulated clock readings have no wall time, so use the monotonic time of each heartbeat.
        let store_metadata = |record: &StoreRecord| metapb::Store {
            last_heartbeat: record
                .heartbeat
                .as_ref()
                .map_or(0, |heartbeat| heartbeat.at.monotonic.as_nanos() as i64),
            ..record.store.clone()
        };
        let stores: Vec<_> =
            self.cluster.placement.stores().into_iter().flatten().map(store_metadata).collect();
        let has_majority = |region: &Region| has_live_majority(region, &stores);

        if let Some(record) = self
            .cluster
            .placement
            .region_by_id(orphan.region_id)
            .expect("the cluster is bootstrapped")
        {
            return orphan
                .tombstone_if_removed(&record.region)
                .filter(|_| has_majority(&record.region));
        }

        let overlapping = self
            .cluster
            .placement
            .scan(local_region.bounds(), usize::MAX >> 1)
            .expect("the cluster is bootstrapped");
        let overlapping: Vec<Region> =
            overlapping.iter().map(|record| record.region.clone()).filter(has_majority).collect();
        orphan
            .tombstone_if_superseded(local_region, &overlapping)
            .filter(|_| !local_region.peers.is_empty())
    }

    /// Stops counting a store as alive.
    pub(super) fn forget_store(&mut self, store: StoreId) {
        self.stores.retain(|id| *id != store);
    }

    pub(super) fn declare_lost(&mut self, store: StoreId, now: Moment) {
        self.decide(|cluster| cluster.placement.declare_lost(store, clock_reading(now)));
    }

    pub(super) fn check_owner(&mut self, check: &OwnerCheck) -> OwnerVerdict {
        self.decide(|cluster| cluster.check_owner(check))
    }

    /// Allocates `count` consecutive ids.
    pub(super) fn allocate_ids(&mut self, count: usize) -> std::ops::RangeInclusive<u64> {
        let last = self.decide(|cluster| cluster.placement.allocate_ids(count as u64));
        last + 1 - count as u64..=last
    }

    /// Returns the change that finishes a membership change in progress, or brings the region closer to three voters.
    /// The operator prefers it to any other step.
    fn next_peer_change(&mut self, region: &Region, leader: Peer) -> Option<ChangePeerV2Request> {
        let is_joint =
            |peer: &Peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
        if region.peers.iter().any(is_joint) {
            // An empty change leaves the joint configuration.
            return Some(ChangePeerV2Request::default());
        }

        let learners: Vec<Peer> =
            region.peers.iter().filter(|peer| peer.is_learner()).copied().collect();
        let voters: Vec<Peer> =
            region.peers.iter().filter(|peer| !peer.is_learner()).copied().collect();
        if let Some(learner) = self.rng.choose(&learners) {
            return Some(match self.rng.below(100) {
                // Swap one voter for another: the old and new majorities need not overlap.
                0..35 if voters.len() >= REPLICAS => {
                    let leaving = self.pick_except(&voters, leader)?;
                    peer_changes(vec![
                        change(ConfChangeType::AddNode, learner),
                        change(ConfChangeType::AddLearnerNode, leaving),
                    ])
                }
                35..45 => single_peer_change(ConfChangeType::RemoveNode, learner),
                _ => single_peer_change(ConfChangeType::AddNode, learner),
            });
        }

        if voters.len() > REPLICAS {
            let leaving = self.pick_except(&voters, leader)?;
            return Some(single_peer_change(ConfChangeType::RemoveNode, leaving));
        }
        if voters.len() < REPLICAS { self.add_learner(region) } else { None }
    }

    /// Returns a random first step of a replica move. [`Self::next_peer_change`] completes the move later.
    fn move_replica(&mut self, region: &Region, leader: Peer) -> Option<ChangePeerV2Request> {
        match self.rng.below(10) {
            0..7 => self.add_learner(region),
            7..9 => {
                // Demote a voter and add a learner in one joint change.
                let leaving = self.pick_except(&region.peers, leader)?;
                let arriving = self.add_learner(region)?.changes;
                let demoted = change(ConfChangeType::AddLearnerNode, leaving);
                Some(peer_changes([arriving, vec![demoted]].concat()))
            }
            _ => Some(single_peer_change(
                ConfChangeType::RemoveNode,
                self.pick_except(&region.peers, leader)?,
            )),
        }
    }

    /// Returns a change that adds a learner on a random store that has no replica of the region.
    fn add_learner(&mut self, region: &Region) -> Option<ChangePeerV2Request> {
        let candidates: Vec<StoreId> = self
            .stores
            .iter()
            .copied()
            .filter(|store| region.peer_on_store(*store).is_none())
            .collect();
        let store = self.rng.choose(&candidates)?;
        Some(single_peer_change(ConfChangeType::AddLearnerNode, self.new_learner(store)))
    }

    /// Allocates a learner for a store that has no replica of the region.
    pub(super) fn new_learner(&mut self, store: StoreId) -> Peer {
        let id = self.decide(|cluster| cluster.placement.allocate_ids(1));
        Peer { id, store_id: store.get(), role: PeerRole::Learner.into() }
    }

    /// Returns a command that splits a region at one or two random keys.
    fn split(&mut self, region: &Region) -> Option<Command> {
        let is_inside = |key: &Bytes| *key > region.start_key && region.contains_key(key);
        let mut split_keys: Vec<Bytes> =
            (0..KEYS).map(split_key_before).filter(is_inside).collect();
        self.rng.shuffle(&mut split_keys);
        split_keys.truncate(self.rng.between(1, 2) as usize);
        split_keys.sort();
        self.split_at(region, split_keys)
    }

    /// Returns a step that splits a region, unless there are far too many regions.
    pub fn force_split(&mut self, region: &Region, leader: Peer) -> Option<Step> {
        if self.regions().len() >= REGIONS_MAX + EXTRA_REGIONS_MAX {
            return None;
        }
        let command = self.split(region)?;
        Some(Step { region: region.clone(), leader, command })
    }

    /// Grants a store's request to split a region that has grown.
    pub fn allow_split(&mut self, request: &AskSplit) -> Option<Step> {
        if self.regions().len() >= REGIONS_MAX {
            return None;
        }
        let command = self.split_at(&request.region, request.keys.clone())?;
        Some(Step { region: Region::clone(&request.region), leader: request.peer, command })
    }

    /// Returns the command that splits a region at `split_keys`, with new ids, or `None` if the scheduler refuses.
    pub(super) fn split_at(&mut self, region: &Region, split_keys: Vec<Bytes>) -> Option<Command> {
        let count = u32::try_from(split_keys.len()).expect("the count is small");
        if count == 0 || !self.startup.is_time_settled {
            return None;
        }

        let decision = self.cluster.placement.ask_split(Some(region.clone()), count);
        let Decision { response, changes } = decision.ok()?;
        self.install(changes);
        if self.controls_placement {
            self.invariants.check_split_ids(region, &response);
        }

        let request = |(split_key, ids): (Bytes, SplitId)| SplitRequest {
            split_key,
            new_region_id: ids.new_region_id,
            new_peer_ids: ids.new_peer_ids,
        };
        let requests = split_keys.into_iter().zip(response).map(request).collect();
        Some(Command::Splits(BatchSplitRequest { requests, right_derive: self.rng.percent(50) }))
    }

    /// Returns a split command that the scheduler has not validated, so that the store alone decides on it.
    pub(super) fn split_unchecked(&mut self, region: &Region, split_keys: Vec<Bytes>) -> Command {
        let request = |split_key| SplitRequest {
            split_key,
            new_region_id: *self.allocate_ids(1).end(),
            new_peer_ids: self.allocate_ids(region.peers.len()).collect(),
        };
        Command::Splits(BatchSplitRequest {
            requests: split_keys.into_iter().map(request).collect(),
            right_derive: false,
        })
    }

    /// Makes a decision as the server does: persists its changes, then installs them.
    fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Cluster) -> skerry_scheduler::Result<Decision<T>>,
    ) -> T {
        let Decision { response, changes } =
            decide(&mut self.cluster).expect("the request is valid");
        self.install(changes);
        response
    }

    /// Syncs changes to disk, and then applies them to the in-memory state.
    fn install(&mut self, changes: Vec<Change>) {
        self.storage().write(&changes, Durability::Synced).expect("in-memory writes succeed");
        self.cluster.install(changes, Reading::default());
    }

    fn storage(&self) -> Storage {
        Storage::new(Arc::clone(&self.engine) as Arc<_>)
    }

    /// Returns a command that transfers leadership to a random other peer.
    fn transfer(&mut self, region: &Region, leader: Peer) -> Option<Command> {
        let target = self.pick_except(&region.peers, leader)?;
        Some(Command::TransferLeader(TransferLeaderRequest {
            peer: Some(target),
            peers: Vec::new(),
        }))
    }

    fn pick_except(&mut self, peers: &[Peer], excluded: Peer) -> Option<Peer> {
        let others: Vec<Peer> =
            peers.iter().filter(|peer| peer.id != excluded.id).copied().collect();
        self.rng.choose(&others)
    }
}

/// Converts a scheduler instruction to the admin command that the leader proposes for it.
fn step_from_instruction(record: &RegionRecord, instruction: Instruction) -> Option<Step> {
    let Instruction { leader, command, .. } = instruction;
    let to_request = |change: ChangePeer| ChangePeerRequest {
        change_type: change.change_type,
        peer: change.peer,
    };
    let command = match command {
        StepCommand::ChangePeer(change) => {
            Command::ChangePeerV2(peer_changes(vec![to_request(change)]))
        }
        StepCommand::ChangePeerV2(changes) => {
            Command::ChangePeerV2(peer_changes(changes.into_iter().map(to_request).collect()))
        }
        StepCommand::TransferLeader(target) => {
            Command::TransferLeader(TransferLeaderRequest { peer: Some(target), peers: vec![] })
        }
        StepCommand::Merge(target) => freeze_command(target),
        // No run asks the scheduler to order a split.
        StepCommand::Split { .. } => return None,
    };
    Some(Step { region: record.region.clone(), leader, command })
}

/// Returns the command that starts a merge into `target` by freezing the source region.
pub(crate) fn freeze_command(target: Region) -> Command {
    Command::Merge(mergepb::Step::new(mergepb::step::Kind::Freeze, target))
}

/// Converts simulated time to a scheduler clock reading.
fn clock_reading(now: Moment) -> Reading {
    Reading { monotonic: Duration::from_micros(now), wall_ms: 0 }
}

/// The record that a store registers with.
fn store_record(id: u64) -> metapb::Store {
    metapb::Store {
        id,
        address: format!("store-{id}"),
        version: "8.5.0".to_string(),
        newest_format: format::NEWEST,
        ..metapb::Store::default()
    }
}

/// Whether the region has three voters and no other peers.
fn has_three_voters(region: &Region) -> bool {
    region.peers.len() == REPLICAS && region.peers.iter().all(|peer| peer.role() == PeerRole::Voter)
}

/// Returns a change of `peer`, with its role set to match `kind`.
fn change(kind: ConfChangeType, peer: Peer) -> ChangePeerRequest {
    let role = match kind {
        ConfChangeType::AddLearnerNode => PeerRole::Learner,
        _ => PeerRole::Voter,
    };
    let peer = Peer { role: role.into(), ..peer };
    ChangePeerRequest { change_type: kind as i32, peer: Some(peer) }
}

fn voter(id: u64, store_id: u64) -> Peer {
    Peer { id, store_id, role: PeerRole::Voter.into() }
}

/// Returns a request that changes one peer.
pub(crate) fn single_peer_change(kind: ConfChangeType, peer: Peer) -> ChangePeerV2Request {
    peer_changes(vec![change(kind, peer)])
}

fn peer_changes(changes: Vec<ChangePeerRequest>) -> ChangePeerV2Request {
    ChangePeerV2Request { changes }
}
