//! Decides the cluster's time. Timestamps never go back, and expired keys do not return, so one clock that is a year
//! ahead must never be trusted, even briefly.
//!
//! 1. Every node ignores steps of its wall clock ([`ClusterClock`]). That leaves clocks that were wrong from the start.
//! 2. Members report their clocks in hello messages, and stores in heartbeats. Each *machine* has one vote.
//! 3. A scheduler that begins to lead issues no timestamp until its time is *settled*. It takes the time that running
//!    nodes have carried forward, or else the one on which two machines agree, or else the earliest clock.
//! 4. A clock is ignored if it is behind the *saved time*, which the cluster has reached before. If most clocks are
//!    behind it, or if clocks are far apart without a majority, there is a [`ClockConflict`]: the time is good for
//!    timestamps, but not for expiry.
//! 5. Otherwise the time is *established*, and stores take it from the responses to their heartbeats.
//! 6. From then on a majority of at least two machines can correct it by seconds. A larger change needs a clock that
//!    has been right since its process started, or an operator ([`MajorityClock::confirm`]).
//!
//! **Invariant.** Only an operator moves the time of the stores far behind the saved time.
//! Checked by `clocks_behind_the_saved_time_are_disputed_until_they_are_set_or_confirmed`.
//!
//! The scheduler never sets a machine's clock. If no node has kept running, it cannot tell a majority of clocks
//! that are ahead from a long downtime.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, MonotonicTime};
use skerry_net::Dialer;
use skerry_proto::memberpb::HelloMessage;
use skerry_proto::nodepb::{NodeReport, ProcessStats};

use crate::cluster::saved_time::{CLOCK_CONFLICT_MS, ClockConflict, is_behind};
use crate::planted::planted_bug;

/// How long to wait for the remaining votes after the first one has arrived.
const VOTING_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that has not reported for this long has no vote.
const VOTE_TTL: Duration = Duration::from_secs(60);
/// How long a time that looks wrong waits for a running node to contradict it. Longer than a heartbeat interval.
const OBJECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// A time that is more than this ahead of the saved time looks wrong.
const USUAL_DOWNTIME_MS: u64 = 300_000;

/// A scheduler's clock, which shows the cluster's time as decided by the clocks of all machines.
pub struct MajorityClock {
    clock: ClusterClock,
    /// The advertised address of this scheduler.
    address: String,
    /// Identifies this run of the process.
    process: u64,
    /// Unset in the simulator, whose messages must not depend on the real machine.
    process_stats: OnceLock<fn() -> ProcessStats>,
    state: Mutex<State>,
    /// Changes only under the lock of `state`, which requests for timestamps need not take.
    is_settled: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The latest vote of each node, by its address.
    votes: BTreeMap<String, Vote>,
    first_vote_at: Option<MonotonicTime>,
    /// When this scheduler, as the leader, first tried to settle the time.
    settling_since: Option<MonotonicTime>,
    /// The saved time, in Unix milliseconds. It is 0 until this scheduler has led.
    saved_ms: u64,
    conflict: Option<ClockConflict>,
    is_established: bool,
    /// When the settled time last jumped forward.
    jumped_at: Option<MonotonicTime>,
}

/// The latest report of a node's clock.
struct Vote {
    report: NodeReport,
    /// When the report arrived, on the monotonic clock.
    received_at: MonotonicTime,
    /// The offset of the node's clock in this report; see [`ClusterClock::offset_of`].
    latest_offset: i64,
    /// The higher offset of the node's last two reports. A delayed report has too low an offset.
    best_offset: i64,
    /// Whether the clock has agreed with the cluster's time since its process started.
    was_accurate: bool,
}

/// The time that a clock on some machine shows.
struct Reading<'a> {
    /// In Unix milliseconds.
    time_ms: u64,
    machine: Machine<'a>,
}

fn agree(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) <= CLOCK_TOLERANCE_MS
}

fn are_far_apart(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) > CLOCK_CONFLICT_MS
}

/// Whether a node's clock has no ignored step, and shows the cluster's time if the node knows that.
fn is_consistent(report: &NodeReport) -> bool {
    agree(report.steady_ms, report.wall_ms)
        && (report.cluster_ms == 0 || agree(report.steady_ms, report.cluster_ms))
}

/// Counts the machines that agree with a time. The nodes of one machine share its clock, right or wrong.
fn count_agreeing(readings: &[Reading<'_>], time_ms: u64) -> usize {
    count_machines(readings.iter().filter(|reading| agree(reading.time_ms, time_ms)))
}

fn count_machines<'a>(readings: impl Iterator<Item = &'a Reading<'a>>) -> usize {
    let machines: BTreeSet<_> = readings.map(|reading| &reading.machine).collect();
    machines.len()
}

/// Returns the time that most machines agree with. In a tie, the earliest time wins.
fn most_agreed_time(readings: &[Reading<'_>]) -> Option<u64> {
    let times = readings.iter().map(|reading| reading.time_ms);
    times.min_by_key(|time_ms| (Reverse(count_agreeing(readings, *time_ms)), *time_ms))
}

/// Builds the report of a store or scheduler in this process: its clocks, the state of its certificates, and `stats`.
pub fn node_report(
    process: u64,
    clock: &ClusterClock,
    dialer: &Dialer,
    stats: Option<ProcessStats>,
) -> NodeReport {
    let validity = dialer.validity().unwrap_or_default();
    NodeReport {
        process,
        wall_ms: clock.machine_ms(),
        steady_ms: clock.steady_ms(),
        cluster_ms: clock.wall_ms(),
        certificate_expiry_s: validity.own.expiry_s,
        certificate_lifetime_s: validity.own.lifetime_s,
        authority_expiry_s: validity.authority.expiry_s,
        authority_lifetime_s: validity.authority.lifetime_s,
        refused_by: dialer.recent_refusals(),
        tls_error: dialer.reload_error().unwrap_or_default(),
        limited_client_warning: dialer.limited_client_warning().unwrap_or_default(),
        stats,
    }
}

impl MajorityClock {
    /// Creates the clock of the scheduler at `address`, on top of its machine's clock.
    pub fn new(machine: Arc<dyn Clock>, address: &str, process: u64) -> Arc<MajorityClock> {
        Arc::new(MajorityClock {
            clock: ClusterClock::new(machine),
            address: address.to_string(),
            process,
            process_stats: OnceLock::new(),
            state: Mutex::default(),
            is_settled: AtomicBool::new(false),
        })
    }

    /// Adds the statistics of this process to its own reports.
    pub fn with_process_stats(self: Arc<Self>, stats: fn() -> ProcessStats) -> Arc<MajorityClock> {
        self.process_stats.get_or_init(|| stats);
        self
    }

    /// Returns this scheduler's report. Its `cluster_ms` is 0 until the cluster's time is established.
    pub fn own_report(&self, dialer: &Dialer) -> NodeReport {
        let stats = self.process_stats.get().map(|stats| stats());
        let mut report = node_report(self.process, &self.clock, dialer, stats);
        if !self.is_established() {
            report.cluster_ms = 0;
        }
        report
    }

    /// Returns the last report of the node at `address`, with its wall clock and uptime carried forward to now.
    pub fn report_of(&self, address: &str) -> Option<NodeReport> {
        let state = self.state.lock();
        let vote = state.votes.get(address)?;
        let mut report = NodeReport {
            steady_ms: self.extrapolate(vote, vote.report.steady_ms),
            wall_ms: self.extrapolate(vote, vote.report.wall_ms),
            ..vote.report.clone()
        };
        if let Some(stats) = &mut report.stats {
            let age = self.monotonic().saturating_sub(vote.received_at);
            stats.uptime_ms = stats.uptime_ms.saturating_add(age.as_millis() as u64);
        }
        Some(report)
    }

    /// Whether the nodes at two addresses are known to run on one machine.
    pub fn is_same_machine(&self, one: &str, other: &str) -> bool {
        let process = |address: &str| {
            if address == self.address {
                return Some(self.process);
            }
            self.report_of(address).map(|report| report.process)
        };
        match host(one) {
            Some(name) => host(other) == Some(name),
            None => process(one).is_some() && process(one) == process(other),
        }
    }

    /// Records the vote in another member's hello message.
    pub fn on_hello(&self, hello: &HelloMessage) {
        let Some(report) = hello.node.clone() else { return };

        // An operator may have confirmed another time since this member last led.
        if hello.leads
            && report.cluster_ms > 0
            && are_far_apart(report.cluster_ms, self.clock.wall_ms())
        {
            self.unsettle(&mut self.state.lock());
        }
        self.on_report(&hello.address, report);
    }

    /// Records a node's vote, and corrects the time if more machines agree with that node than with the current time.
    pub fn on_report(&self, address: &str, report: NodeReport) {
        let mut state = self.state.lock();
        let now = self.monotonic();
        let current_ms = self.clock.wall_ms();

        // A restarted node may have had its clock set, so the reports of its previous process are ignored.
        let earlier = state.votes.get(address).filter(|vote| vote.report.process == report.process);
        let latest_offset = self.clock.offset_of(report.steady_ms);
        // Nor is the earlier offset comparable if the node has since accepted a step of its clock.
        let comparable =
            earlier.filter(|vote| is_consistent(&vote.report) || !is_consistent(&report));
        let best_offset =
            comparable.map_or(latest_offset, |vote| vote.latest_offset.max(latest_offset));
        let was_accurate = earlier.is_some_and(|vote| vote.was_accurate)
            || (report.cluster_ms > 0 && agree(report.steady_ms, report.cluster_ms))
            || (state.is_established && agree(report.steady_ms, current_ms));

        let vote = Vote { report, received_at: now, latest_offset, best_offset, was_accurate };
        state.votes.insert(address.to_string(), vote);
        state.votes.retain(|_, vote| now.saturating_sub(vote.received_at) < VOTE_TTL);
        state.first_vote_at.get_or_insert(now);

        // If a clock that was right is far off, this scheduler's machine may have been frozen. Any other clock that is
        // far off was wrong from the start.
        let reported_ms = self.clock.at_offset(best_offset);
        let is_wrong =
            state.is_established && !was_accurate && are_far_apart(reported_ms, current_ms);
        if is_wrong || is_behind(reported_ms, state.saved_ms) {
            return;
        }

        // A tie changes nothing, and one machine alone never moves the time.
        let clocks = self.clocks(&state);
        if count_agreeing(&clocks, reported_ms) > count_agreeing(&clocks, current_ms).max(1) {
            self.set(&mut state, reported_ms);
        }
    }

    /// Checks the time of an earlier term against the saved time, when this scheduler begins to lead.
    pub fn on_become_leader(&self, saved_ms: u64) {
        let mut state = self.state.lock();
        state.saved_ms = saved_ms;
        if !state.is_established || is_behind(self.clock.wall_ms(), saved_ms) {
            self.unsettle(&mut state);
        }
    }

    /// Chooses the cluster's time from the votes so far, unless more votes are worth waiting for. The leader calls this
    /// repeatedly until the time is established. `voters` are the addresses of all nodes that may vote.
    pub fn settle(&self, voters: &[&str], saved_ms: u64) {
        let mut state = self.state.lock();
        state.saved_ms = saved_ms;
        state.settling_since.get_or_insert(self.monotonic());
        if state.is_established {
            return;
        }

        let clocks = self.clocks(&state);
        let agreed_ms =
            most_agreed_time(&clocks).filter(|time_ms| count_agreeing(&clocks, *time_ms) > 1);
        let running_ms = self.time_of_running_nodes(&state);
        if !self.is_settled() && self.should_wait_for_votes(&state, voters, agreed_ms, running_ms) {
            return;
        }

        // Prefer the earliest clock: time can be moved forward later, but timestamps cannot be taken back.
        let times = || clocks.iter().map(|reading| reading.time_ms);
        let is_possible = |time_ms: &u64| !is_behind(*time_ms, saved_ms);
        let voted_ms = agreed_ms.or_else(|| times().filter(is_possible).min()).filter(is_possible);
        let fallback_ms =
            if self.is_settled() { self.clock.wall_ms().max(saved_ms) } else { saved_ms };

        let (now_ms, conflict) = match (running_ms, voted_ms) {
            // Running nodes know the cluster's time. Clocks that agree may correct it only slightly.
            (Some(running_ms), _) => {
                let corrected_ms = agreed_ms
                    .filter(|time_ms| is_possible(time_ms) && !are_far_apart(*time_ms, running_ms));
                (corrected_ms.unwrap_or(running_ms), None)
            }
            // One clock is behind, so nothing vouches for the other, which may be far ahead.
            (None, Some(voted_ms))
                if agreed_ms.is_none()
                    && voted_ms > saved_ms + USUAL_DOWNTIME_MS
                    && !times().all(|time_ms| is_possible(&time_ms)) =>
            {
                (fallback_ms, Some(ClockConflict::NoMajority))
            }
            (None, Some(voted_ms)) => {
                let is_tie =
                    agreed_ms.is_none() && times().any(|time_ms| are_far_apart(time_ms, voted_ms));
                (voted_ms, is_tie.then_some(ClockConflict::NoMajority))
            }
            // A remaining clock may as well be far ahead, so timestamps go on from the saved time.
            (None, None) => (fallback_ms, Some(ClockConflict::BehindSavedTime { saved_ms })),
        };

        self.set(&mut state, now_ms);
        state.conflict = conflict;
        // A new scheduler that has heard from no other node must not bind the cluster to its own clock.
        state.is_established = conflict.is_none() && !state.votes.is_empty();
        self.is_settled.store(true, Ordering::SeqCst);
    }

    /// Whether a node that has not voted yet is worth waiting for.
    fn should_wait_for_votes(
        &self,
        state: &State,
        voters: &[&str],
        agreed_ms: Option<u64>,
        running_ms: Option<u64>,
    ) -> bool {
        let mut missing_voters = voters
            .iter()
            .filter(|address| **address != self.address && !state.votes.contains_key(**address));
        let has_passed = |since: Option<MonotonicTime>, duration| {
            since.is_some_and(|at| self.monotonic() >= at + duration)
        };

        let Some(agreed_ms) = agreed_ms else {
            // This machine may be the first to boot after a power cut, and the one with the flat battery.
            let clocks = self.clocks(state);
            let is_alone = clocks.iter().all(|reading| reading.machine == clocks[0].machine);
            let has_timed_out = has_passed(state.first_vote_at, VOTING_TIMEOUT);
            return missing_voters
                .any(|address| !has_timed_out || is_alone && host(address) != host(&self.address));
        };

        let looks_wrong = match running_ms {
            Some(running_ms) => are_far_apart(agreed_ms, running_ms),
            None => {
                state.saved_ms > 0 && agreed_ms.saturating_sub(state.saved_ms) > USUAL_DOWNTIME_MS
            }
        };
        looks_wrong
            && missing_voters.next().is_some()
            && !has_passed(state.settling_since, OBJECTION_TIMEOUT)
    }

    /// Establishes the time that the wall clocks of most machines show, however far off it is, and returns it. Returns
    /// `None` if there is no such time.
    pub fn confirm(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let clocks = self.readings(&state, |wall_ms, _| wall_ms);
        let machines = count_machines(clocks.iter());
        let now_ms = most_agreed_time(&clocks)
            .filter(|time_ms| 2 * count_agreeing(&clocks, *time_ms) > machines)?;

        self.set(&mut state, now_ms);
        state.saved_ms = now_ms;
        state.conflict = None;
        state.is_established = true;
        Some(now_ms)
    }

    /// Whether the time is good for timestamps.
    pub fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::SeqCst)
    }

    /// Whether the time is good for expiry, and may be saved.
    pub fn is_established(&self) -> bool {
        self.state.lock().is_established
    }

    /// Returns the conflict among the clocks that keeps the time from being established, if any.
    pub fn conflict(&self) -> Option<ClockConflict> {
        self.state.lock().conflict
    }

    /// Whether the time has lately jumped forward, so that recent timestamps look older than they are.
    pub fn has_jumped_within(&self, duration: Duration) -> bool {
        self.state.lock().jumped_at.is_some_and(|at| self.monotonic() - at < duration)
    }

    /// Sets the cluster's time, and records a large jump forward.
    fn set(&self, state: &mut State, now_ms: u64) {
        if self.is_settled() && now_ms > self.clock.wall_ms() + CLOCK_CONFLICT_MS {
            state.jumped_at = Some(self.monotonic());
        }
        self.clock.set(now_ms);
    }

    /// Stops timestamps until the time has been settled again.
    fn unsettle(&self, state: &mut State) {
        state.is_established = false;
        state.settling_since = None;
        self.is_settled.store(false, Ordering::SeqCst);
    }

    /// Returns the cluster's time as other nodes have carried it forward, if any has.
    fn time_of_running_nodes(&self, state: &State) -> Option<u64> {
        let readings: Vec<_> = state
            .votes
            .iter()
            .filter(|(_, vote)| vote.report.cluster_ms > 0)
            .map(|(address, vote)| Reading {
                time_ms: self.extrapolate(vote, vote.report.cluster_ms),
                machine: Machine::new(address, vote.report.process),
            })
            .filter(|reading| !is_behind(reading.time_ms, state.saved_ms))
            .collect();
        most_agreed_time(&readings)
    }

    /// Returns the vote of each node, this node first.
    fn clocks<'a>(&'a self, state: &'a State) -> Vec<Reading<'a>> {
        let current_ms = self.clock.wall_ms();
        self.readings(state, |wall_ms, steady_ms| {
            // A step counts if it sets a clock right, so that this needs no restart.
            let is_set_right = if state.is_established {
                agree(wall_ms, current_ms)
            } else {
                is_behind(steady_ms, state.saved_ms)
            };
            if is_set_right { wall_ms } else { steady_ms }
        })
    }

    /// Returns a reading of each node, this node first. `choose` picks between the node's wall clock and its steady
    /// clock, which ignores steps.
    fn readings<'a>(
        &'a self,
        state: &'a State,
        choose: impl Fn(u64, u64) -> u64,
    ) -> Vec<Reading<'a>> {
        let mut readings = vec![Reading {
            time_ms: choose(self.clock.machine_ms(), self.clock.steady_ms()),
            machine: Machine::new(&self.address, self.process),
        }];
        for (address, vote) in &state.votes {
            let wall_ms = self.extrapolate(vote, vote.report.wall_ms);
            let steady_ms = self.extrapolate(vote, vote.report.steady_ms);
            readings.push(Reading {
                time_ms: choose(wall_ms, steady_ms),
                machine: Machine::new(address, vote.report.process),
            });
        }
        readings
    }

    /// Carries `reported_ms`, a time from the report of `vote`, forward to now.
    fn extrapolate(&self, vote: &Vote, reported_ms: u64) -> u64 {
        let steady_ms = self.clock.at_offset(vote.best_offset);
        steady_ms.saturating_add(reported_ms).saturating_sub(vote.report.steady_ms)
    }
}

/// Identifies a machine by its host. On loopback, each process counts as a machine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Machine<'a> {
    Host(&'a str),
    Process(u64),
}

impl Machine<'_> {
    fn new(address: &str, process: u64) -> Machine<'_> {
        host(address).map_or(Machine::Process(process), Machine::Host)
    }
}

/// Returns the host of an address, unless it is loopback.
fn host(address: &str) -> Option<&str> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    (!is_loopback).then_some(host)
}

impl Clock for MajorityClock {
    fn monotonic(&self) -> MonotonicTime {
        self.clock.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        planted_bug!(WallClockBelieved, return self.clock.machine_ms());
        self.clock.wall_ms()
    }
}

#[cfg(test)]
mod tests {
    //! Cases in which most clocks are wrong. `members/tests.rs` has the cases with one wrong clock.

    use skerry_base::time::ManualClock;

    use super::*;

    const YEAR: u64 = 365 * 86_400_000;
    const SAVED: u64 = 50 * YEAR;
    const RIGHT: u64 = SAVED + 60_000;
    const BEHIND: u64 = RIGHT - YEAR;
    const AHEAD: u64 = RIGHT + YEAR;

    const DISPUTED: Option<ClockConflict> =
        Some(ClockConflict::BehindSavedTime { saved_ms: SAVED });

    fn leader(wall_ms: u64) -> (ManualClock, Arc<MajorityClock>) {
        let machine = ManualClock::at(wall_ms);
        let clock = MajorityClock::new(Arc::new(machine.clone()), "a:1", 1);
        clock.on_become_leader(SAVED);
        (machine, clock)
    }

    /// The report of a process that has started with this clock.
    fn started(wall_ms: u64) -> NodeReport {
        NodeReport { process: wall_ms, wall_ms, steady_ms: wall_ms, ..NodeReport::default() }
    }

    /// The report of a process that has started with this clock, and has since learned the right time.
    fn running(wall_ms: u64) -> NodeReport {
        NodeReport { cluster_ms: RIGHT, ..started(wall_ms) }
    }

    fn receive(clock: &MajorityClock, address: &str, report: NodeReport) {
        clock.on_report(address, report);
        clock.settle(&["b:1", "c:1"], SAVED);
    }

    fn receive_from_both(clock: &MajorityClock, report: NodeReport) {
        receive(clock, "b:1", report.clone());
        receive(clock, "c:1", report);
    }

    #[test]
    fn clocks_behind_the_saved_time_are_disputed_until_they_are_set_or_confirmed() {
        for third in [BEHIND, RIGHT, AHEAD] {
            for is_confirmed in [false, true] {
                let (machine, clock) = leader(BEHIND);
                receive(&clock, "b:1", started(BEHIND));
                receive(&clock, "c:1", started(third));
                assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, DISPUTED));
                assert_eq!(clock.own_report(&Dialer::default()).cluster_ms, 0);

                if is_confirmed {
                    assert_eq!(clock.confirm(), Some(BEHIND));
                } else {
                    machine.set_wall_ms(RIGHT);
                    receive(&clock, "b:1", NodeReport { wall_ms: RIGHT, ..started(BEHIND) });
                }
                let expected = if is_confirmed { BEHIND } else { RIGHT };
                assert_eq!((clock.wall_ms(), clock.conflict()), (expected, None));
            }
        }
    }

    #[test]
    fn a_clock_that_is_ahead_does_not_win_because_the_other_is_behind() {
        let (machine, clock) = leader(AHEAD);
        receive(&clock, "b:1", started(BEHIND));
        machine.advance_ms(5_000);
        clock.settle(&["b:1", "c:1"], SAVED);
        assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, Some(ClockConflict::NoMajority)));
    }

    #[test]
    fn a_single_machine_that_starts_behind_is_disputed() {
        let (_, clock) = leader(BEHIND);
        clock.on_report("a:2", started(BEHIND));
        clock.settle(&["a:2"], SAVED);
        assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, DISPUTED));
    }

    #[test]
    fn a_node_that_has_kept_running_outweighs_a_restarted_majority() {
        for wrong in [BEHIND, AHEAD] {
            for third in [RIGHT, wrong] {
                let (_, clock) = leader(wrong);
                receive(&clock, "b:1", started(wrong));
                assert!(!clock.is_established());

                receive(&clock, "c:1", running(third));
                receive(&clock, "b:1", running(wrong));
                assert_eq!((clock.wall_ms(), clock.is_established()), (RIGHT, true));
            }
        }
    }

    #[test]
    fn an_established_time_outlasts_the_restart_of_a_majority() {
        for wrong in [BEHIND, AHEAD] {
            let (_, clock) = leader(RIGHT);
            receive_from_both(&clock, running(RIGHT));
            receive_from_both(&clock, started(wrong));
            receive_from_both(&clock, running(wrong));
            assert_eq!(clock.wall_ms(), RIGHT);

            // The last reports from before the clocks were set are not mistaken for less delayed ones.
            receive_from_both(&clock, NodeReport { process: wrong, ..running(RIGHT) });
            assert_eq!(clock.wall_ms(), RIGHT);
        }
    }

    #[test]
    fn a_long_downtime_needs_neither_all_nodes_nor_an_operator() {
        let (machine, clock) = leader(AHEAD);
        receive(&clock, "b:1", started(AHEAD));
        assert!(!clock.is_settled());

        machine.advance_ms(5_000);
        clock.settle(&["b:1", "c:1"], SAVED);
        assert_eq!((clock.wall_ms(), clock.is_established()), (AHEAD + 5_000, true));
    }

    #[test]
    fn a_leader_whose_machine_was_frozen_is_corrected() {
        let (_, clock) = leader(RIGHT);
        receive_from_both(&clock, running(RIGHT));
        receive_from_both(&clock, NodeReport { process: RIGHT, ..running(RIGHT + 600_000) });
        assert_eq!(clock.wall_ms(), RIGHT + 600_000);
    }

    #[test]
    fn a_step_of_most_clocks_can_be_confirmed_without_a_restart() {
        for stepped in [BEHIND, AHEAD] {
            let (machine, clock) = leader(RIGHT);
            machine.set_wall_ms(stepped);
            receive(&clock, "b:1", running(RIGHT));
            assert_eq!(clock.confirm(), None, "one against one");

            let report = NodeReport { wall_ms: stepped, ..running(RIGHT) };
            receive_from_both(&clock, report.clone());
            assert_eq!((clock.wall_ms(), clock.confirm()), (RIGHT, Some(stepped)));

            receive_from_both(&clock, report);
            receive_from_both(
                &clock,
                NodeReport { process: RIGHT, cluster_ms: stepped, ..started(stepped) },
            );
            assert_eq!(clock.wall_ms(), stepped);
        }
    }

    #[test]
    fn a_former_leader_takes_over_the_time_that_was_confirmed_meanwhile() {
        let (_, clock) = leader(RIGHT);
        receive(&clock, "b:1", running(RIGHT));

        let node = Some(NodeReport { cluster_ms: BEHIND, ..started(BEHIND) });
        clock.on_hello(&HelloMessage {
            address: "b:1".into(),
            leads: true,
            node,
            ..HelloMessage::default()
        });
        clock.on_become_leader(BEHIND);
        clock.settle(&["b:1"], BEHIND);
        assert_eq!(clock.wall_ms(), BEHIND);
    }
}
