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

pub(super) enum MachineState {
    Down { until: Moment },
    Empty,
    Single,
    Member(SchedulerGroup, LastReport),
}

/// The response to a request to join.
#[derive(Default)]
pub(super) struct JoinResponse {
    pub(super) is_open: Cell<bool>,
    pub(super) identity: Cell<Option<MemberIdentity>>,
}

type LeaderStateSlot = Rc<RefCell<Option<Arc<LeaderState>>>>;

pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) state: MachineState,
    pub(super) known: KnownSchedulers,
    pub(super) join_response: Rc<JoinResponse>,
    pub(super) wall_clock: Arc<WallClock>,
    /// Until when the leader state's tasks do not run, although raft does.
    pub(super) tasks_stalled_until: Moment,
    clock: Arc<MajorityClock>,
    process: u64,
    leader_state: LeaderStateSlot,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    next_tick: Moment,
    checker: Rc<GroupChecker>,
}

impl Machine {
    pub(super) fn new(number: usize, starts: Moment, checker: Rc<GroupChecker>) -> Machine {
        // Too close to be outvoted, but a successor's clock may be behind the last timestamp.
        let wall_clock = Arc::new(WallClock::new(checker.now.clone(), number as u64 * 450));
        let (known, join_response, leader_state, tasks) = Default::default();
        let node = Node::new(number, StoreId::default());
        let state = MachineState::Down { until: starts };
        Machine {
            node,
            state,
            known,
            join_response,
            clock: MajorityClock::new(wall_clock.clone(), &number.to_string(), 0),
            wall_clock,
            tasks_stalled_until: 0,
            process: 0,
            leader_state,
            tasks,
            next_tick: 0,
            checker,
        }
    }

    pub(super) fn is_active(&self) -> bool {
        !matches!(self.state, MachineState::Down { .. })
            && self.node.paused_until <= self.checker.time()
    }

    pub(super) fn group(&self) -> Option<&SchedulerGroup> {
        if let MachineState::Member(group, _) = &self.state { Some(group) } else { None }
    }

    pub(super) fn region(&self) -> Option<Arc<Region>> {
        self.node.store.as_ref()?.handle().regions().pop()
    }

    pub(super) fn leader_state(&self) -> Option<Arc<LeaderState>> {
        self.leader_state.borrow().clone()
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    pub(super) fn hello(&self) -> HelloMessage {
        let member_id = self.group().map_or(0, |group| group.member_id);
        HelloMessage {
            process: self.process,
            address: self.node.number.to_string(),
            identity: (!matches!(self.state, MachineState::Empty))
                .then(|| MemberIdentity { member_id, ..MemberIdentity::default() }),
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

    pub(super) fn bootstrap(&mut self) {
        Storage::new(self.node.disk().engine())
            .write(&initial_rows(), Durability::Synced)
            .expect("the disk works");
        self.state = MachineState::Single;
    }

    /// Converts a single scheduler, and often loses power at one of the three writes.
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
        (self.tasks, self.leader_state, self.join_response) = Default::default();
        // Stopping answers the pending writes. They hold their leader state, which holds the store.
        for store in self.node.store.take() {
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
        let turned = self.run_actors(config, rng);
        ensure_store_alive(&self.node, turned)?;
        let (Some(store), MachineState::Member(_, last)) = (&mut self.node.store, &self.state)
        else {
            unreachable!("it is awake")
        };
        if let Some(report) = store.take_reports().pop() {
            *last.lock() = Some(report);
        }
        Ok(store.take_sent())
    }

    fn run_actors(&mut self, config: &RaftConfig, rng: &mut Rng) -> skerry_raftstore::Result<()> {
        let now = self.checker.time();
        let tick = self.node.tick_length(config.tick_ms);
        let store = self.node.store.as_mut().expect("it is awake");
        if self.next_tick <= now {
            self.next_tick = now + tick;
            store.tick();
        }
        for actor in 0..store.actor_count() {
            if store.has_work(actor) && self.node.stalled_until[actor] <= now && rng.percent(80) {
                store.run_actor(actor)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, config: &RaftConfig, rng: &mut Rng) {
        (self.process, self.clock) = (
            rng.next_u64(),
            MajorityClock::new(self.wall_clock.clone(), &self.node.number.to_string(), 0),
        );
        if self.wall_clock.is_wrong() {
            self.checker.record_event("clock: wrong from the start", self.node.number);
        }
        self.known = KnownSchedulers::new(["0", "1", "2"].map(String::from));
        let engine = self.node.disk().engine();
        let identity = identity::read(&*engine).expect("memory is read");
        self.join_response.is_open.set(identity.is_none());
        let Some(MemberIdentity { member_id, .. }) = identity else {
            let is_empty = Storage::new(engine).load().expect("the rows are whole").is_empty();
            self.state = if is_empty { MachineState::Empty } else { MachineState::Single };
            return;
        };
        self.node.id = StoreId::new(member_id);
        assert!(self.node.start(config, rng.next_u64(), self.checker.time(), rng));
        let store = self.node.store.as_ref().expect("it has started");
        let last = LastReport::default();
        let group = SchedulerGroup::new(member_id, store.handle().clone(), last.clone());
        self.spawn(run_leader_loop(
            group.clone(),
            self.clock.clone(),
            self.leader_state.clone(),
            self.checker.clone(),
        ));
        self.state = MachineState::Member(group, last);
    }
}

/// Opens a leader state whenever raft allows it, and does its periodic work.
async fn run_leader_loop(
    group: SchedulerGroup,
    clock: Arc<MajorityClock>,
    slot: LeaderStateSlot,
    ledger: Rc<GroupChecker>,
) {
    let config = SchedulerConfig { id_batch: 5, ..SchedulerConfig::default() };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let pause = |time: Moment| {
        let (ledger, end) = (&ledger, ledger.time() + time);
        poll_fn(move |_| if ledger.time() >= end { Poll::Ready(()) } else { Poll::Pending })
    };
    loop {
        pause(4 * MILLISECOND).await;
        let Ok(leader_state) = LeaderState::open(&group, &config, &clock, &logger).await else {
            continue;
        };
        ledger.on_leader_state_opened(&leader_state);
        slot.replace(Some(leader_state.clone()));
        loop {
            pause(100 * MILLISECOND).await;
            if leader_state.has_ended() {
                break;
            }
            let _ = (leader_state.renew_limit().await, leader_state.save_regions().await);
            if let Some((report, step)) = leader_state.next_group_step(|_| false) {
                ledger.check_member_step(&report, &step);
                let _ = group.propose_admin(&report, step).await;
            }
        }
        slot.replace(None);
        leader_state.close().await;
    }
}
