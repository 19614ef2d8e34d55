//! The clients of a simulated group, and the checks of what they are told.
//!
//! Timestamps, ids, a setting and a barrier all serve as counters. A request that takes the next value must get one
//! that is new, and above all that were returned before it began. A read must return at least those.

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

use crate::clocks::check_time;
use crate::invariants::{
    BALANCE_AFTER_REPORTS, InvariantViolation, LEADER_INSTRUCTS, STATE_KEPT, UNIQUE_IDS,
    VOTES_HAVE_DATA, ensure,
};
use crate::trace::{Moment, Trace};

const BARRIER: &str = "backup";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Timestamp,
    Id,
    Setting,
    Barrier,
    /// Clients try to raise it far, and the barrier must stop it.
    SafePoint,
}

/// Everything that has been answered, shared by the whole run.
pub(super) struct GroupChecker {
    pub(super) now: Arc<AtomicU64>,
    pub(super) trace: RefCell<Trace>,
    /// When the last timestamp was returned.
    pub(super) served_at: Cell<Moment>,
    highest: RefCell<BTreeMap<Counter, u64>>,
    taken: RefCell<BTreeSet<(Counter, u64)>>,
    /// All member ids so far, and the member whose leader state was opened last.
    members: RefCell<BTreeSet<u64>>,
    leader: Cell<u64>,
    /// The highest term in which a leader state was opened.
    term: Cell<u64>,
    violation: RefCell<Option<InvariantViolation>>,
}

fn region() -> Region {
    let peers = vec![Peer { id: 3, store_id: 1, ..Peer::default() }];
    Region { id: 2, region_epoch: Some(EPOCH), peers, ..Region::default() }
}

/// The rows of the single scheduler that becomes the group.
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
    ledger: Rc<GroupChecker>,
    rng: &mut Rng,
) -> impl Future<Output = ()> + use<> {
    let others = [Counter::Id, Counter::Setting, Counter::Barrier, Counter::SafePoint];
    let counter =
        if rng.percent(70) { Counter::Timestamp } else { others[rng.index(others.len())] };
    let is_read = matches!(counter, Counter::Setting | Counter::Barrier) && rng.percent(50);
    let floor = ledger.highest.borrow().get(&counter).copied().unwrap_or(0);
    async move {
        let Ok(value) = serve(&leader_state, counter, is_read).await else { return };
        let may_repeat = is_read || counter == Counter::SafePoint;
        let is_new =
            may_repeat || value > floor && ledger.taken.borrow_mut().insert((counter, value));
        ledger.check(value >= floor && is_new, STATE_KEPT, || {
            format!("{counter:?} {value} after {floor}")
        });
        ledger
            .highest
            .borrow_mut()
            .entry(counter)
            .and_modify(|it| *it = value.max(*it))
            .or_insert(value);
        ledger.trace.borrow_mut().hash_event(ledger.time(), counter as u64, value);
        if counter == Counter::SafePoint {
            ledger.check(
                value <= read(&leader_state.cluster(), Counter::Barrier),
                STATE_KEPT,
                || "the safe point has passed the barrier".to_string(),
            );
        } else if counter == Counter::Timestamp {
            ledger.record_result(check_time(
                Ts::from(value),
                leader_state.now().wall_ms,
                ledger.time(),
            ));
            ledger.served_at.set(ledger.time());
            ledger.trace.borrow_mut().count("timestamp");
        }
    }
}

/// Begins to respond to a region's heartbeat now, as a heartbeat stream does.
pub(super) fn instruct(
    leader_state: Arc<LeaderState>,
    ledger: Rc<GroupChecker>,
) -> impl Future<Output = ()> + use<> {
    let own = term_of(&leader_state);
    let newest = ledger.term.get();
    async move {
        let region = region();
        if leader_state.next_step(region.region_id(), region.peers[0].store()).await.is_ok() {
            ledger.check(own >= newest, LEADER_INSTRUCTS, || {
                format!("the leader of term {own} does, after one of term {newest}")
            });
            ledger.trace.borrow_mut().count("instruction");
        }
    }
}

fn term_of(leader_state: &LeaderState) -> u64 {
    leader_state.group().expect("it is a member").1.get()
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

fn read(cluster: &Cluster, counter: Counter) -> u64 {
    if counter == Counter::Setting {
        return cluster.schedule_settings().current().store_limit.into();
    }
    let marks = cluster.safe_points().expect("the first rows are kept");
    marks.barrier(&BarrierName::new(BARRIER), 0).expect("the barrier is kept").ts
}

fn advance(
    cluster: &mut Cluster,
    counter: Counter,
    now: Reading,
) -> skerry_scheduler::Result<Decision<u64>> {
    let next = read(cluster, counter) + 1;
    let changes = match counter {
        Counter::Setting => {
            cluster
                .change_settings(&[("store-limit".to_string(), next.into())].into_iter().collect())?
                .changes
        }
        Counter::Barrier => {
            cluster.update_service_safe_point(None, BARRIER, i64::MAX, next, now)?.changes
        }
        Counter::SafePoint => return cluster.raise_safe_point(None, 1_000_000, now),
        Counter::Id | Counter::Timestamp => return cluster.allocate_ids(1),
    };
    Ok(Decision { response: next, changes })
}

impl GroupChecker {
    pub(super) fn new(tells: bool) -> Rc<GroupChecker> {
        let (now, served_at, highest, taken, leader, term, violation) = Default::default();
        let trace = RefCell::new(Trace::new(tells));
        let members = RefCell::new([1].into());
        Rc::new(GroupChecker {
            now,
            trace,
            served_at,
            highest,
            taken,
            members,
            leader,
            term,
            violation,
        })
    }

    pub(super) fn time(&self) -> Moment {
        self.now.load(Ordering::Relaxed)
    }

    pub(super) fn set_time(&self, now: Moment) {
        self.now.store(now, Ordering::Relaxed);
    }

    pub(super) fn record_event(&self, name: &'static str, subject: impl std::fmt::Display) {
        self.trace.borrow_mut().count(name);
        self.trace.borrow().log(self.time(), subject, || name.to_string());
    }

    /// Takes the first violation, if any.
    pub(super) fn take_violation(&self) -> Result<(), InvariantViolation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn on_member_joined(&self, member: u64) -> Result<(), InvariantViolation> {
        self.record_event("member joins", format_args!("m{member}"));
        ensure(self.members.borrow_mut().insert(member), UNIQUE_IDS, || format!("member {member}"))
    }

    /// Checks a new leader state, and lets the store report to it.
    pub(super) fn on_leader_state_opened(&self, leader_state: &LeaderState) {
        let member = leader_state.group().expect("it is a member").0.member_id;
        self.term.set(self.term.get().max(term_of(leader_state)));
        let is_failover = ![0, member].contains(&self.leader.replace(member));
        self.record_event(
            if is_failover { "failover" } else { "same leader again" },
            format_args!("m{member}"),
        );
        let mut cluster = leader_state.cluster();
        let record = cluster.region_by_key(b"").ok().flatten().expect("the first rows are kept");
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
        cluster.region_heartbeat(report, leader_state.now()).expect("the store is registered");
    }

    /// Checks a step of the member list before raftstore, which would also refuse an early vote.
    pub(super) fn check_member_step(&self, report: &RegionReport, step: &Command) {
        let Command::ChangePeerV2(request) = step else {
            return self.record_event("transfer by the member list", &report.region);
        };
        self.record_event("change of members", &report.region);
        for peer in request
            .changes
            .iter()
            .filter(|change| change.change_type() == ConfChangeType::AddNode)
            .flat_map(|change| change.peer)
        {
            self.check(!report.pending.contains(&peer.peer_id()), VOTES_HAVE_DATA, || {
                peer.to_string()
            });
        }
    }

    fn check(&self, condition: bool, invariant: &'static str, what: impl FnOnce() -> String) {
        self.record_result(ensure(condition, invariant, what));
    }

    fn record_result(&self, outcome: Result<(), InvariantViolation>) {
        if let Err(broken) = outcome {
            self.violation.borrow_mut().get_or_insert(broken);
        }
    }
}
