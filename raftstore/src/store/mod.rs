//! The actors of one store, driven by threads ([`threads`]) or step by step, as in the simulator.
//!
//! Each actor has a queue (`router`). In one *turn*, [`Store::run_actor`] runs one actor on a bounded batch and
//! dispatches its effects to other actors' queues, other stores and the scheduler. Nothing happens between turns, and
//! turns are deterministic: two runs with the same turns are identical.
//!
//! | actor | how many | queue |
//! | --- | --- | --- |
//! | raft worker | `workers` | commands, messages, ticks, results |
//! | log writer | 1 | log tasks |
//! | apply worker | `workers` | committed entries |
//! | store worker | 1 | messages for unknown regions |
//! | background | 1 | slow work |
//! | snapshot builder | 1 | snapshots to build |

use std::path::PathBuf;
use std::sync::Arc;

use crossbeam_channel::{Sender, bounded};
use skerry_base::time::Clock;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::StoreId;
use slog::{Drain as _, Level, LevelFilter, Logger};

use self::handle::StoreHandle;
use self::inbox::Wakeable;
use self::outbox::Outbox;
use self::raft_worker::RaftWorker;
use self::recover::StartRecord;
use self::router::Router;
pub use self::snapshot_precheck::SnapshotPrecheck;
use self::store_worker::StoreWorker;
use crate::apply::ApplyWorker;
use crate::background::{BackgroundWorker, build_snapshot};
use crate::config::RaftConfig;
use crate::engine::Engine;
use crate::engine::log::LogEngine;
use crate::message::credits::Credits;
use crate::message::effects::{AskSplit, Effects, OrphanedPeer, RegionReport};
use crate::message::external::CheckRequest;
use crate::message::{Command, WorkerMessage};
use crate::peer::PeerStatus;
use crate::region::policy::RegionPolicies;
use crate::shared::disk_health::DiskHealth;
use crate::shared::disk_space::DiskSpace;
use crate::shared::liveness::StoreLiveness;
use crate::shared::store_check::StoreChecks;
use crate::shared::store_context::StoreContext;
use crate::{Result, snapshot};

pub mod bootstrap;
mod deferred_results;
mod handle;
mod inbox;
mod log_budget;
mod log_writer;
mod outbox;
mod peer_table;
mod raft_worker;
pub(crate) mod recover;
pub mod repair;
mod report_queue;
mod round;
mod router;
mod run_queue;
mod snapshot_precheck;
mod store_worker;
pub mod stored;
#[cfg(test)]
mod tests;
pub mod threads;
mod wake_queue;
mod watchdog;

/// The most cores that default worker counts are based on. A store that has its machine to itself gets more workers
/// through its configuration.
const DEFAULT_CORES_MAX: usize = 4;
/// The actors that exist once: the log writer, the store worker, the background worker and the snapshot builder.
const SINGLETON_ACTORS: usize = 4;

/// The arguments of [`Store::open`].
pub struct StoreOptions {
    pub store_id: StoreId,
    /// Holds user data and region states.
    pub engine: Arc<dyn Engine>,
    /// Holds raft entries and raft states.
    pub log: Arc<dyn LogEngine>,
    /// The snapshot directory; created if missing.
    pub snapshots: PathBuf,
    pub clock: Arc<dyn Clock>,
    pub config: RaftConfig,
    /// Which regions differ from ordinary ones. Must be the same on all stores of a cluster.
    pub policies: RegionPolicies,
    /// The only source of randomness.
    pub seed: u64,
    pub logger: Logger,
}

/// A store's actors. Drive them with [`Store::run_actor`], or give them threads with [`Store::run`].
pub struct Store {
    handle: StoreHandle,
    outbox: Arc<Outbox>,
    workers: Vec<RaftWorker>,
    appliers: Vec<ApplyWorker>,
    store_worker: StoreWorker,
    background: BackgroundWorker,
    /// Dropped to stop the tick thread, if threads are started.
    stop_ticking: Sender<()>,
    /// How many liveness heartbeats had arrived at the last call of [`Store::take_changed_statuses`].
    heartbeats_seen: u64,
}

impl Store {
    /// Opens a store: recovers from any crash and starts the replicas found on disk.
    pub fn open(options: StoreOptions) -> Result<Store> {
        options.config.validate()?;
        let config = options.config.for_cores(skerry_base::time::cores().min(DEFAULT_CORES_MAX));

        let start = StartRecord::next(options.engine.as_ref(), config.election_ms())?;
        let incarnation = start.incarnation;
        let now = options.clock.monotonic();
        let support = start.earlier_support();
        let liveness = StoreLiveness::new(options.store_id, incarnation, &config, now, support);
        let snapshots = snapshot::SnapManager::open(&options.snapshots, snapshot_limits(&config))?;
        let rate = config.snapshot_bytes_per_second.bytes();
        let snapshot_rates = snapshot::RateLimits::new(&options.clock, rate);
        let warnings = LevelFilter::new(options.logger.clone(), Level::Warning);

        let store_context = StoreContext {
            store_id: options.store_id,
            incarnation,
            seed: options.seed,
            credits: Arc::new(Credits::new(&config)),
            liveness: Arc::new(liveness),
            checks: Arc::new(StoreChecks::new(options.store_id)),
            disk_health: Arc::new(DiskHealth::new(config.workers)),
            disk_space: DiskSpace::with_config(options.store_id, &config, options.clock.clone()),
            lag_tracker: Arc::default(),
            config: Arc::new(config),
            engine: options.engine,
            log: options.log,
            meta: Arc::default(),
            read_delegates: Arc::default(),
            replicas: Arc::default(),
            policies: options.policies,
            published: Arc::default(),
            snapshots,
            snapshot_rates: Arc::new(snapshot_rates),
            clock: options.clock,
            logger: options.logger,
            raft_logger: Logger::root(warnings.ignore_res(), slog::o!()),
            counters: Arc::default(),
            follower_reads: Arc::default(),
            pessimistic_lock_bytes: Arc::default(),
            read_guard: Arc::default(),
        };

        let recovered_peers = recover::recover(&store_context)?;

        let worker_count = store_context.config.workers;
        let (stop_ticking, stopping) = bounded(1);
        let outbox = Arc::new(Outbox::default());
        let router = Arc::new(Router::new(&store_context, stopping, outbox.clone()));
        let store = Store {
            workers: (0..worker_count)
                .map(|index| RaftWorker::new(&store_context, index, start))
                .collect(),
            appliers: router.appliers.iter().map(|_| ApplyWorker::new(&store_context)).collect(),
            store_worker: StoreWorker::new(&store_context),
            background: BackgroundWorker::new(&store_context),
            handle: StoreHandle { router },
            outbox,
            stop_ticking,
            heartbeats_seen: 0,
        };

        // Each replica starts when its raft worker runs.
        let workers =
            recovered_peers.into_iter().map(|peer| WorkerMessage::Create(Box::new(peer))).collect();
        store.handle.router.dispatch(Effects { workers, ..Effects::default() });
        Ok(store)
    }

    /// Makes the store's threads raise the process-wide alarm when they detect corruption ([`crate::corruption`]).
    pub fn with_corruption_alarm(self) -> Store {
        self.handle.router.raises_alarm.store(true, std::sync::atomic::Ordering::Relaxed);
        self
    }

    /// The number of actors. They are indexed in the order of the table in the module documentation.
    pub fn actor_count(&self) -> usize {
        self.workers.len() + self.appliers.len() + SINGLETON_ACTORS
    }

    /// Whether an actor is awake and has queued messages.
    pub fn has_work(&self, actor: usize) -> bool {
        self.inbox_of(self.actor_at(actor)).has_work()
    }

    fn inbox_of(&self, actor: Actor) -> &dyn Wakeable {
        let router = &self.handle.router;
        match actor {
            Actor::Worker(index) => &router.workers[index],
            Actor::LogWriter => &router.log,
            Actor::Applier(index) => &router.appliers[index],
            Actor::Store => &router.store,
            Actor::Background => &router.background,
            Actor::Builder => &router.snapshot_builds,
        }
    }

    /// Runs an actor on one batch. An error is fatal to the store.
    pub fn run_actor(&mut self, actor: usize) -> Result<()> {
        let actor = self.actor_at(actor);
        let router = &self.handle.router;
        let batch_size = router.store_context.config.batch_messages_max;

        let mut effects = Effects::default();
        match actor {
            Actor::Worker(index) => {
                let inbox = &router.workers[index];
                let messages = inbox.take_now(batch_size);
                router.clear_worker_tick(index, &messages);

                let worker = &mut self.workers[index];
                worker.handle_batch(messages, &mut effects)?;
                inbox.set_wants_deferred_results(worker.awaits_results());
            }
            Actor::LogWriter => {
                let tasks = router.log.take_now(usize::MAX);
                log_writer::handle_batch(&router.store_context, tasks, &mut effects)?;
            }
            Actor::Applier(index) => {
                let tasks = router.appliers[index].take_now(batch_size);
                self.appliers[index].handle_batch(tasks, &mut effects)?;
            }
            Actor::Store => {
                self.store_worker.handle_batch(router.store.take_now(usize::MAX), &mut effects)?;
            }
            Actor::Background => {
                // Time stands still during a turn, so run slow tasks one at a time.
                let tasks = router.background.take_now(1);
                router.clear_background_tick(&tasks);
                self.background.handle_batch(tasks, &mut effects)?;
            }
            Actor::Builder => {
                for task in router.snapshot_builds.take_now(1) {
                    // Without a thread of its own, the builder does not pause for the rate limit.
                    build_snapshot(&router.store_context, task, &mut |_| {}, &mut effects);
                }
            }
        }

        router.dispatch(effects);
        self.inbox_of(actor).park_if_idle();
        Ok(())
    }

    /// Returns the actor with this index. See [`Store::actor_count`] for the order.
    fn actor_at(&self, actor: usize) -> Actor {
        let workers = self.workers.len();
        let appliers = self.appliers.len();
        match actor {
            _ if actor < workers => Actor::Worker(actor),
            _ if actor == workers => Actor::LogWriter,
            _ if actor <= workers + appliers => Actor::Applier(actor - workers - 1),
            _ if actor == workers + appliers + 1 => Actor::Store,
            _ if actor == workers + appliers + 2 => Actor::Background,
            _ => Actor::Builder,
        }
    }

    /// Queues a tick.
    pub fn tick(&mut self) {
        self.handle.router.tick();
    }

    /// The handle for commands, messages and reads. It wakes actors by the same rules as with threads.
    pub fn handle(&self) -> &StoreHandle {
        &self.handle
    }

    #[cfg(test)]
    fn store_context(&self) -> &StoreContext {
        &self.handle.router.store_context
    }

    /// Delivers a message from another store. A snapshot's files must have arrived already.
    pub fn receive(&mut self, message: RaftMessage) {
        self.handle.receive([message]);
    }

    /// Submits a command from a client or the scheduler.
    pub fn send_command(&mut self, command: Command) {
        self.handle.send_command(command);
    }

    /// Takes the commands that wait for a raft worker, so that a test can respond in its place.
    pub fn take_commands(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for worker in &self.handle.router.workers {
            for message in worker.drain() {
                match message {
                    WorkerMessage::Command(command) => commands.push(*command),
                    other => worker.push([other]),
                }
            }
        }
        commands
    }

    /// Takes the buffered messages for other stores.
    pub fn take_sent(&mut self) -> Vec<RaftMessage> {
        std::mem::take(&mut self.outbox.lock().sent)
    }

    /// Takes the buffered checks that this store must make of others.
    pub fn take_check_requests(&mut self) -> Vec<CheckRequest> {
        std::mem::take(&mut self.outbox.lock().check_requests)
    }

    /// Takes the buffered region heartbeats for the scheduler.
    pub fn take_reports(&mut self) -> Vec<RegionReport> {
        std::mem::take(&mut self.outbox.lock().reports)
    }

    /// Takes the buffered split requests for the scheduler.
    pub fn take_split_requests(&mut self) -> Vec<AskSplit> {
        std::mem::take(&mut self.outbox.lock().split_requests)
    }

    /// Takes the buffered reports of replicas that have lost contact with all their peers.
    pub fn take_orphaned(&mut self) -> Vec<OrphanedPeer> {
        std::mem::take(&mut self.outbox.lock().orphaned)
    }

    /// Returns each replica's status in region order, for invariant checks, status pages and tests.
    pub fn peer_statuses(&self) -> Vec<PeerStatus> {
        let mut statuses: Vec<PeerStatus> =
            self.workers.iter().flat_map(RaftWorker::peer_statuses).collect();
        statuses.sort_by_key(|status| status.region.id);
        statuses
    }

    /// Like [`Store::peer_statuses`], but leaves out the replicas that cannot have changed since the last call.
    pub fn take_changed_statuses(&mut self) -> Vec<PeerStatus> {
        let heartbeats = self.handle.router.store_context.liveness.heartbeats_received();
        let has_new_support =
            std::mem::replace(&mut self.heartbeats_seen, heartbeats) != heartbeats;

        let mut statuses = Vec::new();
        for worker in &mut self.workers {
            worker.take_changed_statuses(has_new_support, &mut statuses);
        }
        statuses.sort_unstable_by_key(|status| status.region.id);
        statuses
    }

    /// The number of replicas, including uninitialised ones.
    pub fn peer_count(&self) -> usize {
        self.workers.iter().map(RaftWorker::peer_count).sum()
    }

    /// Stops the store, replying to pending requests and refusing queued ones.
    pub fn stop(mut self) {
        for worker in &mut self.workers {
            worker.stop();
        }
        for applier in &mut self.appliers {
            applier.stop();
        }
        self.handle.router.refuse_all();
    }
}

/// Identifies one of a store's actors. Raft workers and apply workers carry their index.
#[derive(Clone, Copy)]
enum Actor {
    Worker(usize),
    LogWriter,
    Applier(usize),
    Store,
    Background,
    Builder,
}

fn snapshot_limits(config: &RaftConfig) -> snapshot::ActivityLimits {
    snapshot::ActivityLimits {
        generating: config.snapshot_generating_max,
        sending: config.snapshot_sending_max,
        receiving: config.snapshot_receiving_max,
        applying: config.snapshot_applying_max,
    }
}
