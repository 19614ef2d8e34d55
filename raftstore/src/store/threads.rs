//! Runs a store on threads. The raft workers share one pool and the apply workers another (`run_queue`). Every other
//! actor has its own thread, and one more generates ticks.
//!
//! Each thread waits for messages, runs their actors, and dispatches the effects to other actors, the network and the
//! scheduler. Nothing else in this crate starts a thread.
//!
//! Waking a thread costs more than a small round. So a raft thread that has nothing else to do runs an *inline turn*:
//! it takes the turn of the idle log writer or apply workers to which it has just given work. An inline turn may hang
//! on the disk, so the pool has one thread more than there are raft workers.
//!
//! Stopping closes the queues, joins the threads and replies to all pending requests. Those not yet proposed are
//! refused; the outcome of the rest is unknown.
//!
//! **Invariants.**
//!
//! 1. An actor's error terminates the process. Errors below raft cannot be repaired in place, and a restart recovers
//!    everything that was acknowledged.
//! 2. Only the thread that has the `ActorGuard` of an actor's queue runs that actor and dispatches its effects.
//! 3. At most one thread is in an inline turn.
//!
//! Checked by `an_actor_that_fails_ends_the_process`,
//! `two_threads_of_one_actor_take_turns_and_an_inline_turn_leaves_no_message_behind` and
//! `a_raft_worker_goes_on_while_one_of_its_threads_hangs_in_an_inline_turn`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender};
use parking_lot::Mutex;
use skerry_base::time::{fatal, spawn};

pub use super::handle::{StoreHandle, WeakStoreHandle};
use super::inbox::{ActorGuard, Inbox};
use super::raft_worker::RaftWorker;
use super::round::{Batches, Round};
use super::router::Router;
use super::run_queue::Searcher;
use super::store_worker::StoreWorker;
use super::watchdog::Watchdog;
use super::{Store, log_writer};
use crate::apply::ApplyWorker;
use crate::background::{BackgroundWorker, build_snapshot};
use crate::corruption;
use crate::message::effects::Effects;
use crate::message::external::{ReportSink, Transport};
use crate::message::{ApplyMessage, LogTask, WorkerMessage};

/// Owns a store's threads, and is used to stop them.
pub struct RunningStore {
    actors: Arc<Actors>,
    stop_ticking: Sender<()>,
    threads: Vec<JoinHandle<()>>,
}

/// The actors that more than one thread may run. Their locks are never contended, because only the thread with the
/// [`ActorGuard`] takes them.
struct Actors {
    router: Arc<Router>,
    workers: Vec<Mutex<RaftWorker>>,
    /// Held by the thread that is in an inline turn.
    inline_permit: Mutex<()>,
    appliers: Vec<Mutex<ApplyWorker>>,
}

/// The turn of an idle actor, taken by a raft worker's thread.
enum InlineTurn<'a> {
    Log(ActorGuard<'a, LogTask>),
    Apply(Round<'a, ApplyMessage>),
}

impl Store {
    /// Starts the store's threads. Panics if a clone of [`Store::handle`] exists; use [`RunningStore::handle`] instead.
    pub fn run(
        self,
        transport: Arc<dyn Transport>,
        scheduler: Arc<dyn ReportSink>,
    ) -> RunningStore {
        let Store { handle, stop_ticking, workers, appliers, store_worker, background, .. } = self;
        let router = Arc::into_inner(handle.router)
            .expect("the store's handle must not be cloned before the store runs");
        let actors = Arc::new(Actors {
            router: Arc::new(Router { transport, scheduler, ..router }),
            inline_permit: Mutex::default(),
            workers: workers.into_iter().map(Mutex::new).collect(),
            appliers: appliers.into_iter().map(Mutex::new).collect(),
        });

        let mut threads = vec![
            actors.spawn("log-writer", Actors::run_log_writer),
            actors.spawn("store-worker", |actors| actors.router.run_store_worker(store_worker)),
            actors.spawn("background", |actors| actors.router.run_background(background)),
            actors.spawn("snapshot-build", |actors| actors.router.run_builder()),
            actors.spawn("store-tick", |actors| actors.router.run_ticker()),
        ];
        // One more than there are workers, to replace the thread that is in an inline turn.
        for index in 0..=actors.workers.len() {
            threads.push(actors.spawn(&format!("raft-{index}"), Actors::run_raft_workers));
        }
        for index in 0..actors.appliers.len() {
            threads.push(actors.spawn(&format!("apply-{index}"), Actors::run_apply_workers));
        }

        RunningStore { actors, stop_ticking, threads }
    }
}

impl Actors {
    fn spawn(
        self: &Arc<Self>,
        name: &str,
        run: impl FnOnce(&Actors) + Send + 'static,
    ) -> JoinHandle<()> {
        let actors = self.clone();
        spawn(name, move || run(&actors))
    }

    fn run_log_writer(&self) {
        self.router.serve(&self.router.log, usize::MAX, |tasks| self.write_log(tasks));
    }

    /// The main loop of each apply thread. Returns when the queue is closed.
    fn run_apply_workers(&self) {
        let router = &self.router;
        let batch_size = router.store_context.config.batch_messages_max;
        let mut searcher = router.apply_run_queue.search();
        while let Some(woken) = searcher.wait() {
            let Round { batches, guards } = Round::take(woken, &router.appliers, batch_size);
            router.dispatch(self.apply(batches));

            // In this order, so that a worker with more messages wakes no other thread.
            searcher = router.apply_run_queue.search();
            drop(guards);
        }
    }

    fn write_log(&self, tasks: Vec<LogTask>) -> Effects {
        self.router.run_turn(|effects| {
            log_writer::handle_batch(&self.router.store_context, tasks, effects)
        })
    }

    /// Runs a round of apply workers, which share one write to the data engine.
    fn apply(&self, batches: Batches<ApplyMessage>) -> Effects {
        self.router.run_turn(|effects| {
            let mut appliers = Vec::with_capacity(batches.len());
            for (index, messages) in batches {
                let mut applier = self.appliers[index].lock();
                applier.stage(messages, effects)?;
                appliers.push(applier);
            }
            ApplyWorker::flush_together(&mut appliers, effects)
        })
    }

    /// Runs a round of raft workers, whose messages to each store share one write to its socket.
    fn run_raft_round(&self, batches: Batches<WorkerMessage>) -> Effects {
        self.router.run_turn(|effects| {
            for (index, messages) in batches {
                self.router.clear_worker_tick(index, &messages);
                let mut worker = self.workers[index].lock();
                worker.handle_batch(messages, effects)?;
                self.router.workers[index].set_wants_deferred_results(worker.awaits_results());
            }
            Ok(())
        })
    }

    /// The main loop of each raft thread. Returns when the queue is closed.
    fn run_raft_workers(&self) {
        let router = &self.router;
        let batch_size = router.store_context.config.batch_messages_max;
        let mut searcher = router.raft_run_queue.search();
        while let Some(woken) = searcher.wait() {
            let Round { batches, guards } = Round::take(woken, &router.workers, batch_size);
            let effects = self.run_raft_round(batches);

            // An inline turn is allowed only if no messages are due, and no other thread is in one.
            let is_due = guards.iter().any(ActorGuard::is_due);
            let permit = if is_due { None } else { self.inline_permit.try_lock() };
            let inline_turn = if permit.is_some() {
                self.dispatch_for_inline_turn(effects)
            } else {
                router.dispatch(effects);
                None
            };

            if let Some(inline_turn) = inline_turn {
                // The turn may hang on the disk, so let other threads run the workers meanwhile.
                drop(guards);
                searcher = self.run_inline(inline_turn);
            } else {
                // In this order, so that a worker with more messages wakes no other thread.
                searcher = router.raft_run_queue.search();
                drop(guards);
            }
        }
    }

    /// Dispatches `effects`, and returns the turn of the idle actors that they have work for. The log comes first: a
    /// commit waits for it.
    fn dispatch_for_inline_turn(&self, effects: Effects) -> Option<InlineTurn<'_>> {
        let router = &self.router;

        // Reserve the turn before its work arrives, or another thread would be woken for it.
        let has_log_tasks = !effects.log.is_empty();
        let log_guard = if has_log_tasks { router.log.try_acquire() } else { None };
        let should_apply = !has_log_tasks && !effects.apply.is_empty();
        let searcher = should_apply.then(|| router.apply_run_queue.search());
        router.dispatch(effects);

        let Some(searcher) = searcher else { return log_guard.map(InlineTurn::Log) };
        let batch_size = router.store_context.config.batch_messages_max;
        let round = Round::take(searcher, &router.appliers, batch_size);
        if round.batches.is_empty() { None } else { Some(InlineTurn::Apply(round)) }
    }

    /// Runs an inline turn, and returns the thread to the pool of the raft workers.
    fn run_inline(&self, mut inline_turn: InlineTurn<'_>) -> Searcher<'_> {
        let effects = match inline_turn {
            InlineTurn::Log(ref guard) => self.write_log(guard.take(usize::MAX)),
            InlineTurn::Apply(ref mut round) => self.apply(std::mem::take(&mut round.batches)),
        };

        // Return before the results arrive, so that they wake no other thread.
        let searcher = self.router.raft_run_queue.search();
        self.router.dispatch(effects);
        searcher
    }
}

impl Router {
    /// Runs an actor's rounds until its queue is closed.
    fn serve<T>(
        &self,
        inbox: &Inbox<T>,
        batch_size: usize,
        mut round: impl FnMut(Vec<T>) -> Effects,
    ) {
        let mut guard = None;
        while let Some(messages) = inbox.take(&mut guard, batch_size) {
            self.dispatch(round(messages));
        }
    }

    /// Runs one turn of an actor and returns its effects. Terminates the process if the turn fails.
    fn run_turn(&self, turn: impl FnOnce(&mut Effects) -> crate::Result<()>) -> Effects {
        let mut effects = Effects::default();
        corruption::set_thread_raises_alarm(self.raises_alarm.load(Ordering::Relaxed));
        if let Err(error) = turn(&mut effects) {
            self.record_corruption(&error);
            corruption::exit_on_error(&error);
        }
        effects
    }

    fn run_store_worker(&self, mut store_worker: StoreWorker) {
        self.serve(&self.store, usize::MAX, |messages| {
            self.run_turn(|effects| store_worker.handle_batch(messages, effects))
        });
    }

    /// Runs the only actor that may sleep during a round, to rate-limit building a snapshot. Stopping the store
    /// interrupts the sleep.
    fn run_builder(&self) {
        let mut pause = |wait| {
            // Nothing is ever received: this sleeps until the timeout, or until the store stops.
            let _ = self.stopping.recv_timeout(wait);
        };

        self.serve(&self.snapshot_builds, 1, |tasks| {
            self.run_turn(|effects| {
                for task in tasks {
                    build_snapshot(&self.store_context, task, &mut pause, effects);
                }
                Ok(())
            })
        });
    }

    fn run_background(&self, mut background: BackgroundWorker) {
        self.serve(&self.background, usize::MAX, |tasks| {
            self.clear_background_tick(&tasks);
            self.run_turn(|effects| background.handle_batch(tasks, effects))
        });
    }

    /// Ticks the watchdog and the actors until the store stops.
    fn run_ticker(&self) {
        let config = &self.store_context.config;
        let interval = Duration::from_millis(config.tick_ms);
        let mut watchdog = Watchdog::new(config.hang_ticks_max, config.workers);

        while self.stopping.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            let ticks_waiting = self.ticks_waiting.iter().map(|flag| flag.load(Ordering::Relaxed));
            if let Some(reason) = watchdog.tick(ticks_waiting, &self.store_context.disk_health) {
                fatal(reason);
            }
            self.tick();
        }
    }
}

impl RunningStore {
    pub fn handle(&self) -> StoreHandle {
        StoreHandle { router: self.actors.router.clone() }
    }

    /// Stops the threads and replies to all pending requests.
    pub fn stop(self) {
        let RunningStore { actors, stop_ticking, threads } = self;
        drop(stop_ticking);
        actors.router.close();
        for thread in threads {
            thread.join().expect("a panic ends the process");
        }

        // No thread can complete a request any more, so reply to those that remain.
        for worker in &actors.workers {
            worker.lock().stop();
        }
        for applier in &actors.appliers {
            applier.lock().stop();
        }
        actors.router.refuse_all();
    }
}

#[cfg(test)]
mod tests {
    //! Inspects a store's queues with no threads consuming them.

    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::mpsc::sync_channel;

    use crossbeam_channel::bounded;
    use parking_lot::Mutex;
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
    use crate::region::size::DataAmount;
    use crate::store::StoreOptions;
    use crate::{Error, apply, background};

    /// The number of raft workers, and of apply workers.
    const WORKERS: usize = 2;
    /// The byte limit of a queue.
    const CAPACITY: ByteSize = ByteSize::kib(64);

    /// A fake network and scheduler that records its calls.
    #[derive(Default)]
    struct CallRecorder(Mutex<Vec<&'static str>>);

    impl CallRecorder {
        fn note(&self, what: &'static str) {
            self.0.lock().push(what);
        }
    }

    impl Transport for CallRecorder {
        fn send(&self, _: Vec<RaftMessage>) {
            self.note("messages");
        }
    }

    impl ReportSink for CallRecorder {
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
    fn router(recorder: &Arc<CallRecorder>) -> Arc<Router> {
        let directory = tempfile::tempdir().expect("a directory");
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
            snapshots: directory.path().to_path_buf(),
            clock: Arc::new(ManualClock::default()),
            config,
            policies: Default::default(),
            seed: 1,
            logger: Logger::root(slog::Discard, slog::o!()),
        };

        let store = Store::open(parts).expect("the store opens");
        let store_context = &store.handle().router.store_context;
        Arc::new(Router::new(store_context, crossbeam_channel::never(), recorder.clone()))
    }

    /// For each raft worker a region that it owns.
    fn regions(router: &Router) -> [RegionId; WORKERS] {
        std::array::from_fn(|worker| {
            let mut all = (1..).map(RegionId::new);
            all.find(|region_id| router.store_context.worker_of(*region_id) == worker)
                .expect("some")
        })
    }

    /// A burst of ticks would cause needless elections. No ticks at all would stall the store.
    #[test]
    fn ticks_are_coalesced_only_while_one_is_queued() {
        let router = router(&Arc::default());
        let tick = || {
            for _ in 0..2 * background::TICK_INTERVAL {
                router.tick();
            }
        };
        let take = |index: usize| {
            let messages = router.workers[index].take_now(1);
            router.clear_worker_tick(index, &messages);
            messages
        };

        router.workers[0].push([WorkerMessage::Report { include_hibernating: false }]);
        tick();
        assert_eq!(take(0).len(), 1, "the report");

        tick();
        let tasks = router.background.drain();
        router.clear_background_tick(&tasks);
        assert_eq!(tasks.len(), 1);

        for number in 0..WORKERS {
            let taken = take(number);
            assert!(matches!(taken[..], [WorkerMessage::Tick]), "{taken:?}");
            assert_eq!(router.workers[number].drain().len(), 0, "there was one tick");
        }

        tick();
        let left: Vec<usize> = router.workers.iter().map(|queue| queue.drain().len()).collect();
        assert_eq!((left, router.background.drain().len()), (vec![1; WORKERS], 1));
    }

    #[test]
    fn effects_are_dispatched_to_every_recipient() {
        let recorder = Arc::default();
        let router = router(&recorder);
        let regions = regions(&router);
        let peer = metapb::Peer::default();
        let serial = PeerSerial(1);

        let report = RegionReport {
            region: metapb::Region::default(),
            leader: peer,
            term: 6,
            pending: Vec::new(),
            down: Vec::new(),
            size: Default::default(),
            written: DataAmount::default(),
            read: DataAmount::default(),
            interval: Duration::ZERO..Duration::ZERO,
        };
        let applied = |region_id: &RegionId| ApplyResult {
            region_id: *region_id,
            serial,
            ..ApplyResult::default()
        };
        let wake = |region_id: &RegionId| WorkerMessage::Wake { region_id: *region_id };
        let snapshot =
            |region_id: &RegionId| ApplyMessage::Snapshot { region_id: *region_id, serial };

        router.dispatch(Effects {
            send: vec![RaftMessage::default()],
            reports: vec![report],
            split_requests: vec![AskSplit { region: Arc::default(), peer, keys: Vec::new() }],
            orphaned: vec![OrphanedPeer { region_id: regions[0], peer }],
            store: vec![StoreMessage::Unpark(regions[0])],
            background: vec![BackgroundTask::CleanRange { range: KeyRange::default() }],
            workers: regions.iter().map(wake).collect(),
            applied: regions.iter().map(applied).collect(),
            apply: regions.iter().map(snapshot).collect(),
            ..Effects::default()
        });

        let sent = std::mem::take(&mut *recorder.0.lock());
        assert_eq!(sent, ["messages", "reports", "splits", "members"]);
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
                assert_eq!(router.store_context.apply_worker_of(apply::region_of(&task)), number);
                snapshots += 1;
            }
        }
        assert_eq!(snapshots, regions.len());
    }

    /// If a worker expected more results than arrive, deferred writes would stay in its queue.
    #[test]
    fn each_log_task_expects_exactly_one_persisted_result() {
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
        let stderr = stderr_of_fatal_test("store::threads::tests::fails_to_write");
        assert!(stderr.contains("skerry: fatal: a write failed: the disk is gone"), "{stderr}");
    }

    #[test]
    fn incoming_raft_messages_are_limited_and_the_excess_is_counted() {
        let router = router(&Arc::default());
        let handle = StoreHandle { router: router.clone() };
        let [region_id, _] = regions(&router);
        let content = vec![0; 1_000].into();
        let message =
            RaftMessage { region_id: region_id.get(), message: content, ..RaftMessage::default() };
        let dropped = || router.store_context.counters.messages_dropped.load(Ordering::Relaxed);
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
    fn handle_calls_reach_the_worker_that_owns_the_region_or_all_workers() {
        let router = router(&Arc::default());
        let handle = StoreHandle { router: router.clone() };
        let regions = regions(&router);
        let to = PeerId::new(7);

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
            to_peer: Some(metapb::Peer { store_id: 1, ..metapb::Peer::default() }),
            extra_msg: Some(liveness),
            ..RaftMessage::default()
        }]);

        for (queue, region) in router.workers.iter().zip(regions) {
            let messages = queue.drain();
            let [
                WorkerMessage::SnapshotSent { region_id: sent, to_peer, delivered: false },
                WorkerMessage::Unreachable { region_id: lost, .. },
                WorkerMessage::Report { include_hibernating: true },
            ] = &messages[..]
            else {
                panic!("{messages:?}")
            };
            assert_eq!((*sent, *lost, *to_peer), (region, region, to));
        }
        assert_eq!(router.store_context.liveness.status(StoreId::new(2)).incarnation, 3);

        handle.split_in_half(Arc::default());
        let asked = router.background.drain();
        assert!(
            matches!(
                asked[..],
                [BackgroundTask::CheckSplit { kind: crate::message::SplitCheckKind::Halve, .. }]
            ),
            "{asked:?}"
        );
    }

    #[test]
    fn a_stopping_store_replies_to_commands_that_are_still_queued() {
        let router = router(&Arc::default());
        let [region_id, _] = regions(&router);
        let replies = ReplyTracker::new();
        let (sender, answers) = sync_channel::<(&str, Outcome<WriteReceipt>)>(3);
        let reply = |name: &'static str| {
            let sender = sender.clone();
            replies.reply(move |outcome| sender.send((name, outcome)).expect("there is capacity"))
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

        let actors = Arc::new(Actors {
            router,
            workers: Vec::new(),
            inline_permit: Mutex::default(),
            appliers: Vec::new(),
        });
        RunningStore { actors, stop_ticking: bounded(1).0, threads: Vec::new() }.stop();
        let (name, outcome) = answers.try_recv().expect("it is answered");
        assert!(matches!((name, outcome), ("waiting", Outcome::Refused(Refusal::Busy(_)))));
        let (name, outcome) = answers.try_recv().expect("it is answered");
        assert!(matches!((name, outcome), ("proposed", Outcome::Unknown(_))));
        assert_eq!(replies.dropped(), 0);
    }
}
