//! Small clusters on memory engines, stepped in a fixed order. Read these tests first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use skerry_base::time::ManualClock;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, CompactLogRequest, SplitRequest,
    TransferLeaderRequest, admin_request,
};
use skerry_proto::types::{PeerId, RegionId};

use super::*;
use crate::config::RawBoundaries;
use crate::engine::keys::data_key;
use crate::engine::log::memory::MemoryLog;
use crate::engine::memory::MemoryEngine;
use crate::engine::{ColumnFamily, WriteBatch};
use crate::message::counts::peek_message_type;
use crate::message::reply::{Outcome, Refusal, ReplyTracker};
use crate::message::{
    AdminResult, ApplyMessage, BackgroundTask, CommandKind, Consistency, RegionView,
    RequestContext, WriteReceipt,
};
use crate::region::policy::tests::POLICIES;
use crate::snapshot::{Activity, ActivityGuard, SnapshotId};

mod abandoned;
mod born;
mod caught_up;
mod checks;
mod crashes;
mod deferred_results;
mod entries;
mod flow;
mod full_disks;
mod guarded_reads;
mod hang;
mod kept_logs;
mod lagging;
mod liveness;
mod log;
mod memory;
mod messages;
mod nested_groups;
mod offers;
mod overload;
mod pace;
mod policies;
mod replaced;
mod replicas;
mod sleep;
mod snapshots;
mod split_check;
mod stalled;
mod steady;
mod stepped;
mod stored;
mod strangers;
mod threads;
mod voters;

/// The election timeout, which is also the longest time between two ticks of a steady replica.
const ELECTION_TICKS: usize = 10;
const RAW: ColumnFamily = ColumnFamily::Raw;

/// A store and the state that survives its restarts.
struct Machine {
    store: Store,
    engine: Arc<MemoryEngine>,
    log: Arc<MemoryLog>,
    directory: tempfile::TempDir,
    is_cut_off: bool,
}

/// Stores 1 to n of one cluster.
struct Cluster {
    machines: BTreeMap<u64, Machine>,
    clock: ManualClock,
    replies: Arc<ReplyTracker>,
    /// The most recently sent messages, delivered or not.
    sent_messages: VecDeque<RaftMessage>,
    /// A region whose messages do not arrive.
    muted: Option<u64>,
    /// A (region, destination store) whose messages are dropped.
    muted_to: Option<(u64, u64)>,
    /// A (sending store, receiving store) between which all messages are dropped, in that direction only.
    broken_link: Option<(u64, u64)>,
    /// A store whose appends are dropped.
    appends_lost_from: Option<u64>,
    /// A (store, actor) that never runs.
    hanging: Option<(u64, usize)>,
    /// How many more snapshot transfers to refuse.
    refusals: usize,
    /// Whether snapshots neither arrive nor fail, as if they were queued.
    holds_snapshots: bool,
    /// A store and the total number of turns its actors have left.
    turns_left: Option<(u64, usize)>,
    /// The most bytes that one store sent before any reply could arrive.
    longest_burst: usize,
}

/// How many sent messages are kept for inspection.
const SENT_MESSAGES_MAX: usize = 512;

fn config() -> RaftConfig {
    RaftConfig {
        log_gc_threshold: 5,
        stale_peer_ticks: 40,
        // Many tests count on ticks after a request.
        hibernate_after_ticks: 10,
        snapshot_generating_max: 1,
        snapshot_applying_max: 1,
        snapshot_collect_ticks: 20,
        snapshot_keep_ticks: 60,
        // Regions are split at plain letters here.
        raw_boundaries: RawBoundaries::Allow,
        ..RaftConfig::default()
    }
}

fn peer(id: u64, store_id: u64) -> metapb::Peer {
    metapb::Peer { id, store_id, ..metapb::Peer::default() }
}

impl Cluster {
    /// A cluster whose first region lies on the first `replicas` of `stores`.
    fn new(stores: u64, replicas: u64) -> Cluster {
        let region = metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: (1..=replicas).map(|store| peer(10 + store, store)).collect(),
            ..metapb::Region::default()
        };

        let clock = ManualClock::default();
        let machine = |store_id: u64| {
            let engine = Arc::new(MemoryEngine::new());
            let log = Arc::new(MemoryLog::new());
            if store_id <= replicas {
                let written = bootstrap::bootstrap(engine.as_ref(), log.as_ref(), &region);
                written.expect("bootstrap");
            }
            let directory = tempfile::tempdir().expect("a directory");
            let store = open(store_id, &engine, &log, &directory, &clock);
            (store_id, Machine { store, engine, log, directory, is_cut_off: false })
        };
        let machines = (1..=stores).map(machine).collect();

        let clock = clock.clone();
        let replies = ReplyTracker::new();
        Cluster {
            machines,
            clock,
            replies,
            sent_messages: VecDeque::new(),
            muted: None,
            muted_to: None,
            broken_link: None,
            appends_lost_from: None,
            hanging: None,
            refusals: 0,
            holds_snapshots: false,
            turns_left: None,
            longest_burst: 0,
        }
    }

    /// Like [`Cluster::new`], but runs for four seconds to elect a leader.
    fn with_leader(stores: u64, replicas: u64) -> Cluster {
        let mut cluster = Cluster::new(stores, replicas);
        cluster.run(40);
        cluster
    }

    /// Runs all actors until idle and then ticks, `ticks` times.
    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.settle();
            self.clock.advance_ms(100);
            for machine in self.machines.values_mut() {
                machine.store.tick();
            }
        }
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            let mut sent = Vec::new();
            let mut idle = true;
            for (store, machine) in &mut self.machines {
                for actor in 0..machine.store.actor_count() {
                    let hangs = self.hanging == Some((*store, actor));
                    while !hangs
                        && machine.store.has_work(actor)
                        && may_turn(&mut self.turns_left, *store)
                    {
                        machine.store.run_actor(actor).expect("nothing fails");
                        replaced::assert_promises_are_kept(machine);
                        idle = false;
                    }
                }
                let out = machine.store.take_sent();
                let burst = out.iter().map(|message| message.message.len()).sum();
                self.longest_burst = self.longest_burst.max(burst);
                sent.extend(out.into_iter().filter(|_| !machine.is_cut_off));
            }

            idle &= sent.is_empty();
            for message in sent {
                self.deliver(message);
            }
            if idle {
                return;
            }
        }
    }

    fn deliver(&mut self, message: RaftMessage) {
        let to = message.to_peer.expect("a receiver").store_id;
        let from = message.from_peer.expect("a sender").store_id;
        self.sent_messages.truncate(SENT_MESSAGES_MAX - 1);
        self.sent_messages.push_front(message.clone());

        let region_id = message.region_id;
        let muted_to = self.muted_to;
        if self.muted == Some(region_id) || muted_to == Some((region_id, to)) {
            return;
        }
        let is_append =
            peek_message_type(&message.message) == Some(raft::eraftpb::MessageType::MsgAppend);
        if self.broken_link == Some((from, to))
            || (is_append && self.appends_lost_from == Some(from))
        {
            return;
        }
        if self.machines.get(&to).is_none_or(|machine| machine.is_cut_off) {
            return;
        }

        if let Some(sender) = self.machines.get(&from) {
            let usage = sender.store.handle().disk_space().local_usage();
            self.machines[&to].store.handle().disk_space().on_report(StoreId::new(from), usage);
        }

        if self.holds_snapshots && crate::snapshot::is_snapshot(&message) {
            return;
        }

        let directory = |store: u64| self.machines[&store].directory.path();
        let is_refused = self.refusals > 0 && crate::snapshot::from_message(&message).is_some();
        let carried = if is_refused {
            Some(false)
        } else {
            crate::snapshot::from_message(&message).map(|(id, data)| {
                crate::snapshot::copy(directory(from), directory(to), id, &data).is_ok()
            })
        };
        if let Some(arrived) = carried {
            let region_id = message.region_id;
            let to_peer = message.to_peer.expect("a receiver").id;
            let sender = self.machines.get_mut(&from).expect("it has sent");
            sender.store.handle().report_snapshot_sent(
                RegionId::new(region_id),
                PeerId::new(to_peer),
                arrived,
            );
        }
        if is_refused {
            self.refusals -= 1;
            return;
        }

        self.machines.get_mut(&to).expect("looked at above").store.receive(message);
    }

    fn restart(&mut self, store_id: u64) {
        let machine = self.machines.remove(&store_id).expect("it is there");
        let Machine { store, engine, log, directory, is_cut_off } = machine;
        self.replies.disarm();
        drop(store);
        self.replies = ReplyTracker::new();
        let engine = Arc::new(engine.crash(0));
        log.crash(0);
        let store = open(store_id, &engine, &log, &directory, &self.clock);
        self.machines.insert(store_id, Machine { store, engine, log, directory, is_cut_off });
    }

    /// Restarts a store with a different configuration.
    fn reopen(&mut self, store_id: u64, config: RaftConfig) {
        self.restart(store_id);
        let machine = self.machines.remove(&store_id).expect("it is there");
        let Machine { store, engine, log, directory, is_cut_off } = machine;
        drop(store);
        let store = open_with(config, store_id, &engine, &log, &directory, &self.clock);
        self.machines.insert(store_id, Machine { store, engine, log, directory, is_cut_off });
    }

    fn machine(&mut self, store: u64) -> &mut Machine {
        self.machines.get_mut(&store).expect("it is there")
    }

    /// The replica of a region that leads in the newest term, and its store.
    fn leader(&self, region_id: u64) -> (u64, PeerStatus) {
        let all = self.machines.iter().flat_map(|(store, machine)| {
            machine.store.peer_statuses().into_iter().map(move |status| (*store, status))
        });
        let of_region = all.filter(|(_, status)| status.region.id == region_id && status.is_leader);
        of_region.max_by_key(|(_, status)| status.term).expect("the region has a leader")
    }

    fn context(&self, region_id: u64) -> RequestContext {
        let (_, leader) = self.leader(region_id);
        RequestContext {
            region_id: RegionId::new(region_id),
            epoch: leader.region.epoch(),
            ..RequestContext::default()
        }
    }

    fn send(&mut self, store: u64, context: RequestContext, kind: CommandKind) {
        let machine = self.machine(store);
        machine.store.send_command(Command { context, kind });
    }

    fn put(&mut self, region_id: u64, key: &str, value: &str) -> Outcome<WriteReceipt> {
        self.put_in(region_id, RAW, key.as_bytes(), value)
    }

    fn put_in(
        &mut self,
        region_id: u64,
        family: ColumnFamily,
        key: &[u8],
        value: &str,
    ) -> Outcome<WriteReceipt> {
        let context = self.context(region_id);
        let store = self.leader(region_id).0;
        let mut batch = WriteBatch::new();
        batch.put(family, data_key(key), value.to_string());
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Write { batch, reply });
        self.wait(&answers)
    }

    fn get(&mut self, store: u64, region_id: u64, key: &str, from: Consistency) -> Option<String> {
        let context = self.context(region_id);
        let (reply, answers) = self.reply::<RegionView>();
        self.send(store, context, CommandKind::Read { consistency: from, reply });
        match self.wait(&answers) {
            Outcome::Done(view) => {
                let value = view.data.get(RAW, &data_key(key.as_bytes())).expect("get");
                value.map(|value| String::from_utf8(value.to_vec()).expect("text"))
            }
            other => panic!("{other:?}"),
        }
    }

    fn admin(&mut self, region_id: u64, request: admin_request::Command) -> Outcome<AdminResult> {
        let context = self.context(region_id);
        let store = self.leader(region_id).0;
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Admin { request, reply });
        self.wait(&answers)
    }

    fn change(&mut self, region_id: u64, changes: &[(ConfChangeType, metapb::Peer)]) {
        let change = |(kind, peer): &(ConfChangeType, metapb::Peer)| ChangePeerRequest {
            change_type: (*kind).into(),
            peer: Some(*peer),
        };
        let request = ChangePeerV2Request { changes: changes.iter().map(change).collect() };
        let outcome = self.admin(region_id, admin_request::Command::ChangePeerV2(request));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    }

    /// Transfers leadership to the replica that [`Cluster::new`] created on store `transferee`.
    fn hand_over(&mut self, region_id: u64, transferee: u64) {
        let request = TransferLeaderRequest {
            peer: Some(peer(10 + transferee, transferee)),
            ..TransferLeaderRequest::default()
        };
        done(self.admin(region_id, admin_request::Command::TransferLeader(request)));
        self.run(10);
        assert_eq!(self.leader(region_id).0, transferee);
    }

    /// Truncates nearly all applied entries from a region's log.
    fn cut_log(&mut self, region_id: u64) {
        let applied = self.leader(region_id).1.applied;
        let cut = CompactLogRequest { compact_index: applied - 1, compact_term: 0 };
        done(self.admin(region_id, admin_request::Command::CompactLog(cut)));
        self.run(2);
    }

    /// Writes twenty pairs into region 1.
    fn put_twenty(&mut self, prefix: &str) {
        for number in 0..20 {
            done(self.put(1, &format!("{prefix}{number}"), "v"));
        }
    }

    fn reply<T: Send + 'static>(&self) -> (crate::message::reply::Reply<T>, Receiver<Outcome<T>>) {
        let (sender, receiver) = sync_channel(1);
        // A test may have stopped listening before its cluster ends.
        let reply = self.replies.reply(move |outcome| drop(sender.send(outcome)));
        (reply, receiver)
    }

    fn wait<T>(&mut self, answers: &Receiver<Outcome<T>>) -> Outcome<T> {
        for _ in 0..200 {
            self.run(1);
            if let Ok(outcome) = answers.try_recv() {
                return outcome;
            }
        }
        panic!("no answer in twenty seconds");
    }

    fn value_on(&self, store: u64, key: &str) -> Option<String> {
        let value = self.machines[&store].engine.get(RAW, &data_key(key.as_bytes())).expect("get");
        value.map(|value| String::from_utf8(value.to_vec()).expect("text"))
    }

    /// The names of a store's snapshot files, without extensions.
    fn snapshots(&self, store: u64) -> Vec<String> {
        let stored =
            self.machines[&store].store.handle().snapshots().stored().expect("a directory");
        stored.iter().map(|(id, side)| format!("{side:?} {id}")).collect()
    }

    /// Uses up the limit for `activity` with another region's snapshot.
    fn occupy(&self, store: u64, activity: Activity) -> ActivityGuard {
        let id = SnapshotId { region_id: 99, term: 6, index: 6 };
        self.machines[&store]
            .store
            .handle()
            .snapshots()
            .register(id, activity)
            .expect("there is space")
    }

    fn replicas(&self, store: u64) -> Vec<String> {
        let all = self.machines[&store].store.peer_statuses();
        all.iter().map(|status| format!("{:#} {}", status.region, status.region.bounds())).collect()
    }

    fn split(&mut self, region_id: u64, key: &'static str, new: u64) {
        self.split_at(region_id, vec![key.into()], new);
    }

    /// Splits a region at these keys. The new left-hand regions get ids starting at `new`.
    fn split_at(&mut self, region_id: u64, keys: Vec<bytes::Bytes>, new: u64) {
        let peers = self.leader(region_id).1.region.peers.len() as u64;
        let split = |(split_key, new_region_id)| SplitRequest {
            split_key,
            new_region_id,
            new_peer_ids: (1..=peers).map(|peer| new_region_id * 10 + peer).collect(),
        };
        let requests = keys.into_iter().zip(new..).map(split).collect();
        let request = BatchSplitRequest { requests, right_derive: true };
        let outcome = self.admin(region_id, admin_request::Command::Splits(request));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
        self.run(10);
    }
}

fn open(
    store_id: u64,
    engine: &Arc<MemoryEngine>,
    log: &Arc<MemoryLog>,
    directory: &tempfile::TempDir,
    clock: &ManualClock,
) -> Store {
    open_with(config(), store_id, engine, log, directory, clock)
}

/// Opens a store with the defaults of the online settings, and changes them once its replicas exist. So each test
/// of such a setting also shows that a change takes effect.
fn open_with(
    config: RaftConfig,
    store_id: u64,
    engine: &Arc<MemoryEngine>,
    log: &Arc<MemoryLog>,
    directory: &tempfile::TempDir,
    clock: &ManualClock,
) -> Store {
    let parts = StoreOptions {
        store_id: StoreId::new(store_id),
        engine: engine.clone(),
        log: log.clone(),
        snapshots: directory.path().to_path_buf(),
        clock: Arc::new(clock.clone()),
        config: config.with_online(&RaftConfig::default()),
        policies: POLICIES,
        seed: store_id,
        logger: Logger::root(slog::Discard, slog::o!()),
    };
    let store = Store::open(parts).expect("the store opens");
    store.handle().reconfigure(&config);
    store
}

/// Counts a turn of a store, if it may take one.
fn may_turn(turns_left: &mut Option<(u64, usize)>, store: u64) -> bool {
    let Some((_, left)) = turns_left.as_mut().filter(|(limited, _)| *limited == store) else {
        return true;
    };
    let may_turn = *left > 0;
    *left = left.saturating_sub(1);
    may_turn
}

/// Runs a store until it is idle or fails.
fn turn_all(store: &mut Store) -> crate::Result<()> {
    while let Some(actor) = (0..store.actor_count()).find(|actor| store.has_work(*actor)) {
        store.run_actor(actor)?;
    }
    Ok(())
}

fn done<T: std::fmt::Debug>(outcome: Outcome<T>) -> T {
    match outcome {
        Outcome::Done(value) => value,
        other => panic!("{other:?}"),
    }
}

/// Returns the reason of an outcome that must be a refusal.
#[track_caller]
fn refused<T: std::fmt::Debug>(outcome: Outcome<T>) -> Refusal {
    match outcome {
        Outcome::Refused(refusal) => refusal,
        other => panic!("expected a refusal: {other:?}"),
    }
}

#[test]
fn a_single_store_leads_writes_and_reads_at_once() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(1);
    done(cluster.put(1, "a", "1"));
    assert_eq!(cluster.get(1, 1, "a", Consistency::Leader).as_deref(), Some("1"));
}

#[test]
fn three_stores_elect_replicate_and_read_from_each() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    for store in 1..=3 {
        assert_eq!(cluster.get(store, 1, "a", Consistency::Replica).as_deref(), Some("1"));
    }
    cluster.run(5);
    assert!((1..=3).all(|store| cluster.value_on(store, "a").as_deref() == Some("1")));
}

#[test]
fn a_follower_refuses_and_names_the_leader() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let follower = leader % 3 + 1;
    let (reply, answers) = cluster.reply::<WriteReceipt>();
    let context = cluster.context(1);
    cluster.send(follower, context, CommandKind::Write { batch: WriteBatch::new(), reply });
    let Outcome::Refused(Refusal::NotLeader { leader, .. }) = cluster.wait(&answers) else {
        panic!("a follower took a write");
    };
    assert_eq!(leader, Some(status.peer));
}

#[test]
fn acknowledged_writes_survive_the_power_loss_of_all_stores() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.put_twenty("k");
    for store in 1..=3 {
        cluster.restart(store);
    }
    cluster.run(60);
    let store = cluster.leader(1).0;
    for number in 0..20 {
        let value = cluster.get(store, 1, &format!("k{number}"), Consistency::Leader);
        assert_eq!(value.as_deref(), Some("v"), "k{number}");
    }
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_and_follows_when_it_is_back() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (old, _) = cluster.leader(1);
    cluster.machine(old).is_cut_off = true;
    cluster.run(60);
    let (new, _) = cluster.leader(1);
    assert_ne!(old, new);
    done(cluster.put(1, "a", "1"));
    cluster.machine(old).is_cut_off = false;
    cluster.run(20);
    assert_eq!(cluster.value_on(old, "a").as_deref(), Some("1"));
}

#[test]
fn a_region_is_split_and_both_parts_serve() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    done(cluster.put(1, "x", "2"));

    cluster.split(1, "m", 2);
    let parts = ["r1 c1v2 {p11@s1 p12@s2 p13@s3} [m, ∞)", "r2 c1v2 {p21@s1 p22@s2 p23@s3} [, m)"];
    for store in 1..=3 {
        assert_eq!(cluster.replicas(store), parts);
    }

    done(cluster.put(2, "b", "3"));
    done(cluster.put(1, "y", "4"));

    let outside = cluster.put(2, "y", "5");
    assert!(matches!(outside, Outcome::Refused(Refusal::KeyNotInRegion { .. })), "{outside:?}");

    for store in 1..=3 {
        cluster.restart(store);
    }
    cluster.run(60);

    for store in 1..=3 {
        assert_eq!(cluster.replicas(store), parts);
    }
    let store = cluster.leader(2).0;
    assert_eq!(cluster.get(store, 2, "a", Consistency::Leader).as_deref(), Some("1"));
}

#[test]
fn a_new_member_catches_up_by_snapshot_and_an_old_one_leaves_nothing_behind() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.put_twenty("k");

    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(30);
    assert_eq!(cluster.value_on(4, "k7").as_deref(), Some("v"));

    cluster.change(1, &[(ConfChangeType::AddNode, peer(14, 4))]);
    let leader = cluster.leader(1).0;
    let leaving = leader % 3 + 1;
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + leaving, leaving))]);
    cluster.run(60);

    assert_eq!(cluster.replicas(leaving), Vec::<String>::new());
    assert_eq!(cluster.value_on(leaving, "k7"), None);

    done(cluster.put(1, "after", "v"));
    // Followers learn of the commit with the next heartbeat.
    cluster.run(3);
    assert_eq!(cluster.value_on(4, "after").as_deref(), Some("v"));
}

#[test]
fn a_replica_that_has_caught_up_is_reported_at_once() {
    let mut cluster = Cluster::new(2, 1);
    cluster.run(3);
    let reports = |cluster: &mut Cluster| cluster.machine(1).store.take_reports();
    reports(&mut cluster);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(12, 2))]);
    cluster.run(10);
    let pending: Vec<_> = reports(&mut cluster).into_iter().map(|report| report.pending).collect();
    let expected = [vec![PeerId::new(12)], vec![]];
    assert_eq!(pending[..2], expected, "a minute before the next report is due");
}

#[test]
fn two_members_are_swapped_through_the_joint_configuration() {
    let mut cluster = Cluster::with_leader(4, 3);
    done(cluster.put(1, "a", "1"));
    let leaving = cluster.leader(1).0 % 3 + 1;

    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(30);

    let swap = [
        (ConfChangeType::AddNode, peer(14, 4)),
        (ConfChangeType::AddLearnerNode, peer(10 + leaving, leaving)),
    ];
    cluster.change(1, &swap);
    cluster.change(1, &[]);

    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + leaving, leaving))]);
    cluster.run(60);

    let (_, leader) = cluster.leader(1);
    assert!(leader.region.peers.iter().all(|peer| peer.role() == PeerRole::Voter));
    assert_eq!(cluster.replicas(leaving), Vec::<String>::new());
}

#[test]
fn leadership_is_handed_over() {
    let mut cluster = Cluster::with_leader(3, 3);
    let transferee = cluster.leader(1).0 % 3 + 1;
    cluster.hand_over(1, transferee);
    done(cluster.put(1, "a", "1"));
}

/// Regression: only a write made such a follower eligible for a transfer again, and an idle region has none.
#[test]
fn an_idle_region_is_handed_to_a_follower_that_could_not_be_reached_for_a_while() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let transferee = leader % 3 + 1;
    let store = &mut cluster.machine(leader).store;
    store.handle().report_unreachable(RegionId::new(1), PeerId::new(10 + transferee));
    cluster.run(5);
    cluster.hand_over(1, transferee);
}

#[test]
fn a_follower_that_missed_two_splits_and_a_log_truncation_gets_a_snapshot() {
    let mut cluster = Cluster::with_leader(3, 3);
    let away = cluster.leader(1).0 % 3 + 1;
    cluster.machine(away).is_cut_off = true;

    for number in 0..20 {
        done(cluster.put(1, &format!("k{number:02}"), "v"));
    }
    cluster.split(1, "k05", 2);
    cluster.split(1, "k10", 3);
    done(cluster.put(1, "last", "v"));
    cluster.cut_log(1);

    cluster.machine(away).is_cut_off = false;
    cluster.run(80);

    let leader = cluster.leader(1).0;
    assert_eq!(cluster.replicas(away), cluster.replicas(leader));
    for key in ["k00", "k07", "k19", "last"] {
        assert_eq!(cluster.value_on(away, key).as_deref(), Some("v"), "{key}");
    }
}
