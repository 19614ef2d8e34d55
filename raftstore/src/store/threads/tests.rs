//! Inspects a store's queues with no threads consuming them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::mpsc::sync_channel;

use crossbeam_channel::bounded;
use skerry_base::config::ByteSize;
use skerry_base::time::{ManualClock, stderr_of_fatal_test};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use slog::Logger;

use super::super::router::MESSAGES_WAITING_MAX;
use super::*;
use crate::config::RaftConfig;
use crate::engine::log::memory::MemoryLog;
use crate::engine::memory::MemoryEngine;
use crate::engine::{KeyRange, WriteBatch};
use crate::message::credits::Credit;
use crate::message::effects::{AskSplit, OrphanedPeer, RegionReport};
use crate::message::reply::{Outcome, Refusal, ReplyTracker};
use crate::message::{
    ApplyMessage, ApplyResult, ApplyTask, BackgroundTask, Command, CommandKind, LogTask,
    PeerSerial, Persisted, Proposal, RequestContext, StoreMessage, Waiters, WorkerMessage,
    WriteReceipt,
};
use crate::region::size::RegionSize;
use crate::store::StoreOptions;
use crate::{Error, apply, background};

/// The number of raft workers, and of apply workers.
const WORKERS: usize = 2;
/// The byte limit of a queue.
const CAPACITY: ByteSize = ByteSize::kib(64);

/// A fake network and scheduler that records its calls.
#[derive(Default)]
struct Outside(Mutex<Vec<&'static str>>);

impl Outside {
    fn note(&self, what: &'static str) {
        self.0.lock().expect("no holder panics").push(what);
    }
}

impl Transport for Outside {
    fn send(&self, _: Vec<RaftMessage>) {
        self.note("messages");
    }
}

impl ReportSink for Outside {
    fn report(&self, _: Vec<RegionReport>) {
        self.note("reports");
    }

    fn request_splits(&self, _: Vec<AskSplit>) {
        self.note("splits");
    }

    fn validate_peers(&self, _: Vec<OrphanedPeer>) {
        self.note("members");
    }
}

/// The queues of a store without regions and without threads. A raft worker would take one message at a time.
fn router(outside: &Arc<Outside>) -> Arc<Router> {
    let home = tempfile::tempdir().expect("a directory");
    let config = RaftConfig {
        workers: WORKERS,
        apply_workers: WORKERS,
        batch_messages_max: 1,
        message_size_max: ByteSize::kib(1),
        messages_waiting_size_max: CAPACITY,
        ..RaftConfig::default()
    };
    let parts = StoreOptions {
        store_id: StoreId::new(1),
        engine: Arc::new(MemoryEngine::new()),
        log: Arc::new(MemoryLog::new()),
        snapshots: home.path().to_path_buf(),
        clock: Arc::new(ManualClock::default()),
        config,
        seed: 1,
        logger: Logger::root(slog::Discard, slog::o!()),
    };
    let store = Store::open(parts).expect("the store opens");
    let environment = &store.handle().router.environment;
    Arc::new(Router::new(environment, crossbeam_channel::never(), outside.clone()))
}

/// For each raft worker a region that it owns.
fn regions(router: &Router) -> [RegionId; WORKERS] {
    std::array::from_fn(|worker| {
        let mut all = (1..).map(RegionId::new);
        all.find(|region_id| router.environment.worker_of(*region_id) == worker).expect("some")
    })
}

/// A burst of ticks would let followers vote during the leader's lease. No ticks at all would stall the store.
#[test]
fn a_tick_that_waits_swallows_the_next_one_and_one_that_was_taken_does_not() {
    let router = router(&Arc::default());
    let tick = || (0..2 * background::TICK_INTERVAL).for_each(|_| router.tick());
    router.workers[0].push([WorkerMessage::Report { include_hibernating: false }]);
    tick();
    assert_eq!(router.take_for_worker(0, &mut None).expect("it is open").len(), 1, "the report");
    tick();
    let tasks = router.background.drain();
    router.clear_background_tick(&tasks);
    assert_eq!(tasks.len(), 1);
    for number in 0..WORKERS {
        let taken = router.take_for_worker(number, &mut None).expect("it is open");
        assert!(matches!(taken[..], [WorkerMessage::Tick]), "{taken:?}");
        assert_eq!(router.workers[number].drain().len(), 0, "there was one tick");
    }
    tick();
    let left: Vec<usize> = router.workers.iter().map(|queue| queue.drain().len()).collect();
    assert_eq!((left, router.background.drain().len()), (vec![1; WORKERS], 1));
}

#[test]
fn what_an_actor_wants_reaches_all_that_shall_do_it() {
    let outside = Arc::default();
    let router = router(&outside);
    let (regions, peer, serial) = (regions(&router), metapb::Peer::default(), PeerSerial(1));
    let report = RegionReport {
        region: metapb::Region::default(),
        leader: peer,
        term: 6,
        pending: Vec::new(),
        down: Vec::new(),
        size: Default::default(),
        written: RegionSize::default(),
        read: RegionSize::default(),
        interval: Duration::ZERO..Duration::ZERO,
    };
    let applied = |region_id: &RegionId| ApplyResult::empty(*region_id, serial);
    let rouse = |region_id: &RegionId| WorkerMessage::Wake { region_id: *region_id };
    let snapshot = |region_id: &RegionId| ApplyMessage::Snapshot { region_id: *region_id, serial };
    router.dispatch(Effects {
        send: vec![RaftMessage::default()],
        reports: vec![report],
        split_requests: vec![AskSplit { region: Arc::default(), peer, keys: Vec::new() }],
        orphaned: vec![OrphanedPeer { region_id: regions[0], peer }],
        store: vec![StoreMessage::Unpark(regions[0])],
        background: vec![BackgroundTask::CleanRange { range: KeyRange::default() }],
        workers: regions.iter().map(rouse).collect(),
        applied: regions.iter().map(applied).collect(),
        apply: regions.iter().map(snapshot).collect(),
        ..Effects::default()
    });
    let told = std::mem::take(&mut *outside.0.lock().expect("no holder panics"));
    assert_eq!(told, ["messages", "reports", "splits", "members"]);
    assert_eq!((router.store.drain().len(), router.background.drain().len()), (1, 1));
    for (queue, region) in router.workers.iter().zip(regions) {
        let waiting = queue.drain();
        let [WorkerMessage::Applied(applied), WorkerMessage::Wake { region_id }] = &waiting[..]
        else {
            panic!("{waiting:?}")
        };
        assert_eq!((applied.len(), applied[0].region_id, *region_id), (1, region, region));
    }
    let mut snapshots = 0;
    for (number, queue) in router.appliers.iter().enumerate() {
        for task in queue.drain() {
            assert_eq!(router.environment.apply_worker_of(apply::region_of(&task)), number);
            snapshots += 1;
        }
    }
    assert_eq!(snapshots, regions.len());
}

/// If a worker expected more results than arrive, deferred writes would stay in its queue.
#[test]
fn every_task_of_the_log_is_expected_back_once() {
    let router = router(&Arc::default());
    let regions = regions(&router);
    let task = |region_id: &RegionId| LogTask::new(*region_id, PeerSerial(1), 1, Vec::new());
    let log = regions.iter().chain(&regions).map(task).collect();
    router.dispatch(Effects { log, ..Effects::default() });
    assert_eq!(router.log.drain().len(), 4);
    let report = |region_id: &RegionId| Persisted {
        region_id: *region_id,
        serial: PeerSerial(1),
        number: 1,
    };
    let report = |regions: &[RegionId]| Effects {
        persisted: regions.iter().map(report).collect(),
        ..Effects::default()
    };
    router.dispatch(report(&regions));
    router.dispatch(report(&regions));
    for region in regions {
        let again = AssertUnwindSafe(|| router.dispatch(report(&[region])));
        catch_unwind(again).expect_err("nothing is expected any more");
    }
}

#[test]
#[ignore = "ends its process: the next test runs it in one of its own"]
fn fails_to_write() {
    let reason = "the disk is gone".to_string();
    let failed = |_: &mut Effects| Err(Error::Engine { operation: "a write", reason });
    router(&Arc::default()).run_turn(failed);
}

/// Later work would depend on a write that never happened.
#[test]
fn an_actor_that_fails_ends_the_process() {
    let said = stderr_of_fatal_test("store::threads::tests::fails_to_write");
    assert!(said.contains("skerry: fatal: a write failed: the disk is gone"), "{said}");
}

#[test]
fn what_others_send_finds_limited_capacity_and_the_rest_is_counted() {
    let router = router(&Arc::default());
    let handle = StoreHandle { router: router.clone() };
    let [region_id, _] = regions(&router);
    let content = vec![0; 1_000].into();
    let message =
        RaftMessage { region_id: region_id.get(), message: content, ..RaftMessage::default() };
    let dropped = || router.environment.counters.messages_dropped.load(Ordering::Relaxed);
    let most = CAPACITY.as_usize() / 1_000;
    handle.receive(vec![message.clone(); 100]);
    let waiting = router.workers[0].drain().len();
    assert!((most / 2..=most).contains(&waiting), "{waiting} of 100");
    assert_eq!(dropped(), 100 - waiting as u64);

    // Likewise for messages to unknown regions. Internal messages are always accepted.
    let unknown = (0..100).map(|_| StoreMessage::UnknownRegion(Box::new(message.clone())));
    let store = unknown.chain([StoreMessage::Unpark(region_id)]).collect();
    router.dispatch(Effects { store, ..Effects::default() });
    let mut left = router.store.drain();
    assert!(matches!(left.pop(), Some(StoreMessage::Unpark(_))));
    assert_eq!((left.len(), dropped()), (waiting, 2 * (100 - waiting as u64)));
}

#[test]
fn what_is_told_from_outside_reaches_the_worker_that_owns_the_region_or_all() {
    let router = router(&Arc::default());
    let handle = StoreHandle { router: router.clone() };
    let (regions, to) = (regions(&router), PeerId::new(7));
    for region_id in regions {
        handle.report_snapshot_sent(region_id, to, false);
        handle.report_unreachable(region_id, to);
    }
    handle.report_regions(true);
    let liveness = ExtraMessage {
        r#type: ExtraMessageType::MsgStoreAlive.into(),
        incarnation: 3,
        ..ExtraMessage::default()
    };
    let from_peer = Some(metapb::Peer { store_id: 2, ..metapb::Peer::default() });
    handle.receive([RaftMessage {
        from_peer,
        extra_msg: Some(liveness),
        ..RaftMessage::default()
    }]);
    for (queue, region) in router.workers.iter().zip(regions) {
        let told = queue.drain();
        let [
            WorkerMessage::SnapshotSent { region_id: sent, to_peer, delivered: false },
            WorkerMessage::Unreachable { region_id: lost, .. },
            WorkerMessage::Report { include_hibernating: true },
            WorkerMessage::StoreLiveness { store_id, liveness },
        ] = &told[..]
        else {
            panic!("{told:?}")
        };
        assert_eq!((*sent, *lost, *to_peer), (region, region, to));
        assert_eq!((store_id.get(), liveness.incarnation), (2, 3));
    }
    handle.split_in_half(Arc::default());
    let asked = router.background.drain();
    assert!(matches!(asked[..], [BackgroundTask::CheckSplit { halve: true, .. }]), "{asked:?}");
}

#[test]
fn a_store_that_stops_answers_what_still_waits_for_its_actors() {
    let router = router(&Arc::default());
    let [region_id, _] = regions(&router);
    let replies = ReplyTracker::new();
    let (told, answers) = sync_channel::<(&str, Outcome<WriteReceipt>)>(3);
    let reply = |name: &'static str| {
        let told = told.clone();
        replies.reply(move |outcome| told.send((name, outcome)).expect("there is capacity"))
    };
    let write = |name| Command {
        context: RequestContext { region_id, ..RequestContext::default() },
        kind: CommandKind::Write { batch: WriteBatch::new(), reply: reply(name) },
    };
    let proposal = Proposal {
        index: 6,
        term: 6,
        proposed_at: Duration::ZERO,
        waiters: Waiters::Write(vec![reply("proposed")]),
    };
    let task = ApplyTask {
        committed_at: Duration::ZERO,
        region_id,
        serial: PeerSerial(1),
        entries: Vec::new(),
        commit_index: 0,
        commit_term: 0,
        proposals: vec![proposal],
        credit: Credit::default(),
    };
    router.appliers[0].push([ApplyMessage::Apply(Box::new(task))]);
    let handle = StoreHandle { router: router.clone() };
    handle.send_command(write("waiting"));
    router.workers[0].push((0..MESSAGES_WAITING_MAX).map(|_| WorkerMessage::Tick));
    handle.send_command(write("too late"));
    let (name, outcome) = answers.try_recv().expect("a full queue refuses at once");
    assert!(matches!((name, outcome), ("too late", Outcome::Refused(Refusal::Busy(_)))));

    let (workers, inline_turns, appliers) = Default::default();
    let actors = Arc::new(Actors { router, workers, inline_turns, appliers });
    RunningStore { actors, stop_ticking: bounded(1).0, threads: Vec::new() }.stop();
    let (name, outcome) = answers.try_recv().expect("it is answered");
    assert!(matches!((name, outcome), ("waiting", Outcome::Refused(Refusal::Busy(_)))));
    let (name, outcome) = answers.try_recv().expect("it is answered");
    assert!(matches!((name, outcome), ("proposed", Outcome::Unknown(_))));
    assert_eq!(replies.dropped(), 0);
}
