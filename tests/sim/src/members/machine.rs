//! One machine of a simulated group: the counterpart of `kv/server/src/node/member/`, without threads or sockets.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use skerry_base::random::Rng;
use skerry_base::time::Clock;
use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::Durability;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::clock::MajorityClock;
use skerry_scheduler::members::discovery::KnownSchedulers;
use skerry_scheduler::members::group::LastReport;
use skerry_scheduler::members::{SchedulerGroup, identity};
use skerry_scheduler::persist::Storage;

use super::clients::{GroupChecker, initial_rows};
use crate::clocks::WallClock;
use crate::invariants::{InvariantViolation, ensure_store_alive};
use crate::node::Node;
use crate::trace::{MILLISECOND, Moment};

/// How far each machine's wall clock is ahead of the previous machine's. This is too little for a clock to be outvoted,
/// but a new leader's clock may be behind the last timestamp.
const CLOCK_OFFSET_MS: u64 = 450;

/// The percentage of steps in which an actor that has work gets to run.
const ACTOR_RUN_PERCENT: u64 = 80;

pub(super) enum MachineState {
    /// Powered off until the given time.
    Down { until: Moment },
    /// Running with an empty disk, and looking for a cluster to bootstrap or join.
    Empty,
    /// Running as a single scheduler, without raft.
    Single,
    /// Running as a member of the group.
    Member(SchedulerGroup, LastReport),
}

/// The slot through which the leader responds to a machine's request to join.
#[derive(Default)]
pub(super) struct JoinResponse {
    /// Whether the process that sent the request is still running and has not joined yet.
    pub(super) is_open: Cell<bool>,
    /// The identity that the leader has assigned.
    pub(super) identity: Cell<Option<MemberIdentity>>,
}

/// Holds the machine's leader state while it believes that it leads.
type LeaderStateSlot = Rc<RefCell<Option<Arc<LeaderState>>>>;

/// A scheduler process, with its disk and its clocks.
pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) state: MachineState,
    pub(super) known: KnownSchedulers,
    pub(super) join_response: Rc<JoinResponse>,
    pub(super) wall_clock: Arc<WallClock>,
    /// The machine's tasks are not polled before this time, although raft keeps running.
    pub(super) tasks_stalled_until: Moment,
    clock: Arc<MajorityClock>,
    /// A random id of the running process, which changes at each start.
    process: u64,
    leader_state: LeaderStateSlot,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    next_tick: Moment,
    checker: Rc<GroupChecker>,
}

impl Machine {
    pub(super) fn new(number: usize, starts_at: Moment, checker: Rc<GroupChecker>) -> Machine {
        let ahead_ms = number as u64 * CLOCK_OFFSET_MS;
        let wall_clock = Arc::new(WallClock::new(checker.now.clone(), ahead_ms));
        Machine {
            node: Node::new(number, StoreId::default()),
            state: MachineState::Down { until: starts_at },
            known: KnownSchedulers::default(),
            join_response: Rc::default(),
            clock: MajorityClock::new(wall_clock.clone(), &number.to_string(), 0),
            wall_clock,
            tasks_stalled_until: 0,
            process: 0,
            leader_state: LeaderStateSlot::default(),
            tasks: Vec::new(),
            next_tick: 0,
            checker,
        }
    }

    /// Whether the machine is neither down nor paused.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.state, MachineState::Down { .. })
            && self.node.paused_until <= self.checker.time()
    }

    pub(super) fn group(&self) -> Option<&SchedulerGroup> {
        if let MachineState::Member(group, _) = &self.state { Some(group) } else { None }
    }

    /// Returns the group's raft region, as this machine's replica knows it.
    pub(super) fn region(&self) -> Option<Arc<Region>> {
        self.node.store.as_ref()?.handle().regions().pop()
    }

    pub(super) fn leader_state(&self) -> Option<Arc<LeaderState>> {
        self.leader_state.borrow().clone()
    }

    /// Adds a task, which is polled at each step until it finishes or the machine loses power.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Returns the machine's discovery message. Its address is its number.
    pub(super) fn hello(&self) -> HelloMessage {
        let member_id = self.group().map_or(0, |group| group.member_id);
        let identity = match self.state {
            MachineState::Empty => None,
            _ => Some(MemberIdentity { member_id, ..MemberIdentity::default() }),
        };

        HelloMessage {
            process: self.process,
            address: self.node.number.to_string(),
            identity,
            known: self.known.direct_addresses(),
            leads: matches!(self.state, MachineState::Single) || self.leader_state().is_some(),
            wall_ms: self.wall_clock.wall_ms(),
            node: Some(self.clock.own_report(&Default::default())),
            ..HelloMessage::default()
        }
    }

    pub(super) fn on_hello(&mut self, hello: &HelloMessage) {
        self.known.learn(hello);
        if hello.identity.is_some() && self.group().is_some() {
            self.clock.on_hello(hello);
        }
    }

    /// Creates the cluster, with this machine as its single scheduler.
    pub(super) fn bootstrap(&mut self) {
        Storage::new(self.node.disk().engine())
            .write(&initial_rows(), Durability::Synced)
            .expect("the disk works");
        self.state = MachineState::Single;
    }

    /// Converts a single scheduler into a group of one, and restarts it. The power often fails at one of the
    /// conversion's three writes.
    pub(super) fn become_group(&mut self, rng: &mut Rng) {
        let disk = self.node.disk();
        disk.fail_after_writes(rng.between(1, 5));
        if identity::become_group(&*disk.engine(), &*disk.log(), &self.hello()).is_err() {
            self.checker.record_event("fault: power loss in the conversion", self.node.number);
        }
        self.lose_power(self.checker.time(), rng);
    }

    pub(super) fn lose_power(&mut self, until: Moment, rng: &mut Rng) {
        self.join_response.is_open.set(false);
        self.tasks.clear();
        self.leader_state = LeaderStateSlot::default();
        self.join_response = Rc::default();

        // Stopping completes the pending writes, and so breaks a reference cycle: they hold their leader state, which
        // holds the store.
        if let Some(store) = self.node.store.take() {
            store.stop();
        }

        self.state = MachineState::Down { until };
        self.node.lose_power(rng);
    }

    /// Runs for one step, and returns the raft messages to send.
    pub(super) fn step(
        &mut self,
        config: &RaftConfig,
        rng: &mut Rng,
    ) -> Result<Vec<RaftMessage>, InvariantViolation> {
        let now = self.checker.time();
        match (&self.state, self.join_response.identity.take()) {
            (MachineState::Down { until }, _) if *until <= now => self.start(config, rng),
            (MachineState::Empty, Some(identity)) => {
                self.checker.on_member_joined(identity.member_id)?;
                identity::save(&*self.node.disk().engine(), identity).expect("the disk works");
                self.start(config, rng);
            }
            _ => {}
        }

        if !self.node.is_active(now) {
            // Only strict timestamps promise to survive a clock that stops with its machine.
            if !config.lease_reads {
                self.node.skip_clock(now);
            }
            return Ok(Vec::new());
        }

        self.node.advance_clock(now);
        if self.tasks_stalled_until <= now {
            self.tasks.retain_mut(|task| {
                task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
            });
        }

        let result = self.run_actors(config, rng);
        ensure_store_alive(&self.node, result)?;

        let (Some(store), MachineState::Member(_, last_report)) =
            (&mut self.node.store, &self.state)
        else {
            unreachable!("only a member has a running store")
        };
        if let Some(report) = store.take_reports().pop() {
            *last_report.lock() = Some(report);
        }
        Ok(store.take_sent())
    }

    /// Ticks the store if a tick is due, and gives most actors that have work one turn.
    fn run_actors(&mut self, config: &RaftConfig, rng: &mut Rng) -> skerry_raftstore::Result<()> {
        let now = self.checker.time();
        let tick_length = self.node.tick_length(config.tick_ms);
        let store = self.node.store.as_mut().expect("the store is running");
        if self.next_tick <= now {
            self.next_tick = now + tick_length;
            store.tick();
        }

        for actor in 0..store.actor_count() {
            let is_ready = store.has_work(actor) && self.node.stalled_until[actor] <= now;
            if is_ready && rng.percent(ACTOR_RUN_PERCENT) {
                store.run_actor(actor)?;
            }
        }
        Ok(())
    }

    /// Starts a new process. The disk's contents decide whether it is empty, a single scheduler or a member.
    fn start(&mut self, config: &RaftConfig, rng: &mut Rng) {
        self.process = rng.next_u64();
        self.clock = MajorityClock::new(self.wall_clock.clone(), &self.node.number.to_string(), 0);
        if self.wall_clock.is_wrong() {
            self.checker.record_event("clock: wrong from the start", self.node.number);
        }
        self.known = KnownSchedulers::new(["0", "1", "2"].map(String::from));

        let engine = self.node.disk().engine();
        let identity = identity::read(&*engine).expect("in-memory reads succeed");
        self.join_response.is_open.set(identity.is_none());
        let Some(MemberIdentity { member_id, .. }) = identity else {
            let is_empty = Storage::new(engine).load().expect("the rows are valid").is_empty();
            self.state = if is_empty { MachineState::Empty } else { MachineState::Single };
            return;
        };

        self.node.id = StoreId::new(member_id);
        let has_started = self.node.start(config, rng.next_u64(), self.checker.time(), rng);
        assert!(has_started, "the store of member {member_id} failed to start");

        let store = self.node.store.as_ref().expect("the store has started");
        let last_report = LastReport::default();
        let group = SchedulerGroup::new(member_id, store.handle().clone(), last_report.clone());
        self.spawn(run_leader_loop(
            group.clone(),
            self.clock.clone(),
            self.leader_state.clone(),
            self.checker.clone(),
        ));
        self.state = MachineState::Member(group, last_report);
    }
}

/// Opens a leader state whenever raft allows it, and does its periodic work.
async fn run_leader_loop(
    group: SchedulerGroup,
    clock: Arc<MajorityClock>,
    slot: LeaderStateSlot,
    checker: Rc<GroupChecker>,
) {
    let config = SchedulerConfig { id_batch: 5, ..SchedulerConfig::default() };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let sleep = |duration: Moment| {
        let checker = &checker;
        let end = checker.time() + duration;
        poll_fn(move |_| if checker.time() >= end { Poll::Ready(()) } else { Poll::Pending })
    };

    loop {
        sleep(4 * MILLISECOND).await;
        let Ok(leader_state) = LeaderState::open(&group, &config, &clock, &logger).await else {
            continue;
        };
        checker.on_leader_state_opened(&leader_state);
        slot.replace(Some(leader_state.clone()));

        loop {
            sleep(100 * MILLISECOND).await;
            if leader_state.has_ended() {
                break;
            }

            // Failures are expected under faults. The next round tries again.
            let _ = leader_state.renew_limit().await;
            let _ = leader_state.save_regions().await;
            if let Some((report, step)) = leader_state.next_group_step(|_| false) {
                checker.check_member_step(&report, &step);
                let _ = group.propose_admin(&report, step).await;
            }
        }

        slot.replace(None);
        leader_state.close().await;
    }
}
