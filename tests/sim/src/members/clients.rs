//! The clients of a simulated scheduler group, and the checks of the responses that they get.
//!
//! Timestamps, ids, a setting and a GC barrier all serve as counters. A request that advances a counter must get a
//! unique value that is greater than every value returned before the request began. A read must not return less than
//! any of those values.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skerry_base::random::Rng;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{self, Peer, Region};
use skerry_proto::pdpb::RegionHeartbeatRequest;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::types::{ClusterId, Ts};
use skerry_raftstore::message::effects::RegionReport;
use skerry_scheduler::cluster::{Cluster, Decision};
use skerry_scheduler::gc::{Barrier, BarrierName};
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::group::EPOCH;
use skerry_scheduler::persist::Change;
use skerry_scheduler::state::moment::Moment as Reading;

use super::machine_name;
use crate::clocks::check_time;
use crate::invariants::{
    BALANCE_AFTER_REPORTS, InvariantViolation, LEADER_INSTRUCTS, STATE_KEPT, UNIQUE_IDS,
    VOTES_HAVE_DATA, ensure,
};
use crate::timeline::{Category, hooks};
use crate::trace::{Moment, Trace};

/// The name of the GC barrier that clients advance.
const BARRIER: &str = "backup";

/// A value in the scheduler's state that must never decrease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Timestamp,
    Id,
    Setting,
    Barrier,
    /// The GC safe point. Clients try to raise it far beyond the barrier, which must hold it back.
    SafePoint,
}

/// Checks responses against all earlier ones. All machines share it, so it also holds the run's time and trace.
pub(super) struct GroupChecker {
    pub(super) now: Arc<AtomicU64>,
    pub(super) trace: RefCell<Trace>,
    /// When the last timestamp was returned.
    pub(super) served_at: Cell<Moment>,
    /// The highest value returned for each counter.
    highest: RefCell<BTreeMap<Counter, u64>>,
    /// Every value returned to a request that advanced a counter.
    allocated: RefCell<BTreeSet<(Counter, u64)>>,
    /// Every member id assigned so far.
    members: RefCell<BTreeSet<u64>>,
    /// The member that most recently opened a leader state, or 0 if none has.
    leader: Cell<u64>,
    /// The highest term in which a leader state was opened.
    term: Cell<u64>,
    violation: RefCell<Option<InvariantViolation>>,
}

/// Returns the only region of the cluster that the group schedules.
fn region() -> Region {
    let peers = vec![Peer { id: 3, store_id: 1, ..Peer::default() }];
    Region { id: 2, region_epoch: Some(EPOCH), peers, ..Region::default() }
}

/// Returns the stored state of the single scheduler that later becomes the group.
pub(super) fn initial_rows() -> Vec<Change> {
    vec![
        Change::ClusterId(ClusterId::new(7)),
        Change::Cluster(metapb::Cluster { id: 7, max_peer_count: 1 }),
        Change::Store(metapb::Store { id: 1, ..Default::default() }),
        Change::Region(region()),
        Change::Barrier(BarrierName::new(BARRIER), Barrier { ts: 1, expires_ms: None }),
    ]
}

/// Begins a random request now. It is served when the returned future is polled.
pub(super) fn request(
    leader_state: Arc<LeaderState>,
    checker: Rc<GroupChecker>,
    rng: &mut Rng,
) -> impl Future<Output = ()> + use<> {
    let others = [Counter::Id, Counter::Setting, Counter::Barrier, Counter::SafePoint];
    let counter =
        if rng.percent(70) { Counter::Timestamp } else { others[rng.index(others.len())] };
    let is_read = matches!(counter, Counter::Setting | Counter::Barrier) && rng.percent(50);

    // Read the floor now: responses to concurrent requests may arrive in any order.
    let floor = checker.highest.borrow().get(&counter).copied().unwrap_or(0);

    async move {
        let Ok(value) = serve(&leader_state, counter, is_read).await else { return };

        let is_valid = if is_read || counter == Counter::SafePoint {
            value >= floor
        } else {
            value > floor && checker.allocated.borrow_mut().insert((counter, value))
        };
        checker.check(is_valid, STATE_KEPT, || format!("{counter:?} {value} after {floor}"));
        checker.record_value(counter, value);

        if counter == Counter::SafePoint {
            let barrier = read(&leader_state.cluster(), Counter::Barrier);
            checker.check(value <= barrier, STATE_KEPT, || {
                "the safe point has passed the barrier".to_string()
            });
        } else if counter == Counter::Timestamp {
            let wall_ms = leader_state.now().wall_ms;
            checker.record_result(check_time(Ts::from(value), wall_ms, checker.time()));
            checker.served_at.set(checker.time());
            checker.trace.borrow_mut().count("timestamp");
        }
    }
}

/// Begins to respond to a region's heartbeat, as a heartbeat stream does. This must fail if a newer leader exists.
pub(super) fn instruct(
    leader_state: Arc<LeaderState>,
    checker: Rc<GroupChecker>,
) -> impl Future<Output = ()> + use<> {
    let term = term_of(&leader_state);
    let newest_term = checker.term.get();

    async move {
        let region = region();
        if leader_state.next_step(region.region_id(), region.peers[0].store()).await.is_ok() {
            checker.check(term >= newest_term, LEADER_INSTRUCTS, || {
                format!("the leader of term {term} responded after term {newest_term} began")
            });
            checker.trace.borrow_mut().count("instruction");
        }
    }
}

fn term_of(leader_state: &LeaderState) -> u64 {
    let (_, term) = leader_state.group().expect("the leader is a group member");
    term.get()
}

/// Serves a request as the gateway does.
async fn serve(
    leader_state: &Arc<LeaderState>,
    counter: Counter,
    is_read: bool,
) -> skerry_scheduler::Result<u64> {
    if counter == Counter::Timestamp {
        return Ok(leader_state.allocate_timestamps(&[1]).await?[0].get());
    }

    leader_state.confirm_leadership().await?;
    if is_read {
        return Ok(read(&leader_state.cluster(), counter));
    }
    leader_state.decide(|cluster, now| advance(cluster, counter, now)).await
}

/// Returns the value of the setting for [`Counter::Setting`], and the barrier's timestamp for any other counter.
fn read(cluster: &Cluster, counter: Counter) -> u64 {
    if counter == Counter::Setting {
        return cluster.placement.schedule_settings().current().store_limit.into();
    }
    let safe_points = cluster.safe_points().expect("the initial rows exist");
    safe_points.barrier(&BarrierName::new(BARRIER), 0).expect("the barrier exists").ts
}

/// Decides to advance a counter. The response is its new value.
fn advance(
    cluster: &mut Cluster,
    counter: Counter,
    now: Reading,
) -> skerry_scheduler::Result<Decision<u64>> {
    let next = read(cluster, counter) + 1;
    let changes = match counter {
        Counter::Setting => {
            let settings = [("store-limit".to_string(), next.into())].into_iter().collect();
            cluster.placement.change_settings(&settings)?.changes
        }
        Counter::Barrier => {
            cluster.update_service_safe_point(None, BARRIER, i64::MAX, next, now)?.changes
        }
        Counter::SafePoint => return cluster.raise_safe_point(None, 1_000_000, now),
        Counter::Id | Counter::Timestamp => return cluster.placement.allocate_ids(1),
    };
    Ok(Decision { response: next, changes })
}

impl GroupChecker {
    pub(super) fn new() -> Rc<GroupChecker> {
        Rc::new(GroupChecker {
            now: Arc::default(),
            trace: RefCell::default(),
            served_at: Cell::new(0),
            highest: RefCell::default(),
            allocated: RefCell::default(),
            members: RefCell::new([1].into()),
            leader: Cell::new(0),
            term: Cell::new(0),
            violation: RefCell::default(),
        })
    }

    pub(super) fn time(&self) -> Moment {
        self.now.load(Ordering::Relaxed)
    }

    pub(super) fn set_time(&self, now: Moment) {
        self.now.store(now, Ordering::Relaxed);
        hooks::set_time(now);
    }

    /// Records a value that was returned to a client.
    fn record_value(&self, counter: Counter, value: u64) {
        let mut highest_values = self.highest.borrow_mut();
        let highest = highest_values.entry(counter).or_default();
        *highest = value.max(*highest);
        self.trace.borrow_mut().hash_event(self.time(), counter as u64, value);
        hooks::instant(self.time(), Category::Client, "clients", || {
            format!("{counter:?} is {value}")
        });
    }

    /// Counts an event of a machine and logs it in the trace.
    pub(super) fn record_event(&self, name: &'static str, machine: usize) {
        self.trace.borrow_mut().count(name);
        self.trace.borrow().log(self.time(), machine_name(machine), || name.to_string());
    }

    /// Counts an event of the whole group, and logs it with its details.
    fn record_group_event(&self, name: &'static str, details: impl std::fmt::Display) {
        self.trace.borrow_mut().count(name);
        self.trace.borrow().log(self.time(), "group", || format!("{name}: {details}"));
    }

    /// Takes the first violation, if any.
    pub(super) fn take_violation(&self) -> Result<(), InvariantViolation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Checks that a new member's id was never assigned before.
    pub(super) fn on_member_joined(&self, member: u64) -> Result<(), InvariantViolation> {
        self.record_group_event("member joins", format_args!("member {member}"));
        ensure(self.members.borrow_mut().insert(member), UNIQUE_IDS, || format!("member {member}"))
    }

    /// Checks that a new leader state does not count the region as reported, and then sends it a region heartbeat.
    pub(super) fn on_leader_state_opened(&self, leader_state: &LeaderState) {
        let (group, term) = leader_state.group().expect("the leader is a group member");
        let member = group.member_id;
        self.term.set(self.term.get().max(term.get()));

        let previous_leader = self.leader.replace(member);
        let is_failover = previous_leader != 0 && previous_leader != member;
        let event = if is_failover { "failover" } else { "same leader again" };
        self.record_group_event(event, format_args!("member {member}"));

        let mut cluster = leader_state.cluster();
        let record =
            cluster.placement.region_by_key(b"").ok().flatten().expect("the initial rows exist");
        self.check(record.leader.is_none(), BALANCE_AFTER_REPORTS, || {
            "a region counts as reported".to_string()
        });
        if record.likely_leader().is_some() {
            self.trace.borrow_mut().count("last leader known");
        }

        let report = RegionHeartbeatRequest {
            leader: Some(region().peers[0]),
            region: Some(region()),
            ..Default::default()
        };
        cluster
            .placement
            .region_heartbeat(report, leader_state.now())
            .expect("the store is registered");
    }

    /// Checks that a membership change promotes no member that is still catching up. This runs before the change is
    /// proposed, because raftstore would reject it and so hide the mistake.
    pub(super) fn check_member_step(&self, report: &RegionReport, step: &Command) {
        let Command::ChangePeerV2(request) = step else {
            return self.record_group_event("transfer by the member list", &report.region);
        };

        self.record_group_event("change of members", &report.region);
        let promotions =
            request.changes.iter().filter(|change| change.change_type() == ConfChangeType::AddNode);
        for peer in promotions.filter_map(|change| change.peer) {
            self.check(!report.pending.contains(&peer.peer_id()), VOTES_HAVE_DATA, || {
                peer.to_string()
            });
        }
    }

    fn check(&self, condition: bool, invariant: &'static str, evidence: impl FnOnce() -> String) {
        self.record_result(ensure(condition, invariant, evidence));
    }

    fn record_result(&self, outcome: Result<(), InvariantViolation>) {
        if let Err(violation) = outcome {
            self.violation.borrow_mut().get_or_insert(violation);
        }
    }
}
