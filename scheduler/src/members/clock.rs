//! Decides the cluster's time. Timestamps never go back, and expired keys do not return, so one clock that is a year
//! ahead must not count for a moment.
//!
//! 1. Every node ignores steps of its wall clock ([`ClusterClock`]). That leaves clocks that were wrong from the start.
//! 2. Members report their clocks in hello messages, and stores in heartbeats. Each *machine* has one vote.
//! 3. A scheduler that has just started issues no timestamp until its time is *settled*: two machines agree, or no
//!    further vote is to be expected. Without agreement it takes the earliest clock that is not behind the timestamps
//!    issued so far. If clocks are far apart then, the time is *disputed*: good for timestamps, but not for expiry.
//! 4. After an agreement the time changes only if more machines agree on another, and at least two.
//! 5. Stores take the time from the responses to their heartbeats, unless it is disputed.
//!
//! What it does not do: it sets no machine's clock. If all of them step together, the cluster follows only when most
//! of its processes have been restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use skerry_base::time::{CLOCK_TOLERANCE_MS, Clock, ClusterClock};
use skerry_proto::memberpb::HelloMessage;
use skerry_proto::nodepb::{NodeReport, ProcessStats};
use skerry_security::Dialer;

use crate::planted::planted;

/// How long the first vote waits for the others.
const VOTING_TIME: Duration = Duration::from_secs(2);
/// A node that has not reported for this long has no vote.
const VOTE_LIFE: Duration = Duration::from_secs(60);
/// The saved limit of timestamps may be this far ahead of a right clock, as it is after a recovery.
const LIMIT_LEAD_MS: u64 = 70_000;

/// Clocks that are further apart dispute the time, and a larger correction is a jump.
const DISPUTE_MS: u64 = 30_000;

/// A scheduler's clock. See the module docs.
pub struct MajorityClock {
    clock: ClusterClock,
    address: String,
    process: u64,
    /// Unset in the simulator, whose messages must not depend on the real machine.
    process_stats: OnceLock<fn() -> ProcessStats>,
    /// By the address of the node.
    votes: Mutex<BTreeMap<String, Vote>>,
    first_vote_at: OnceLock<Duration>,
    is_settled: AtomicBool,
    is_agreed: AtomicBool,
    /// When the settled time last jumped forward.
    jumped_at: Mutex<Option<Duration>>,
}

struct Vote {
    report: NodeReport,
    at: Duration,
    /// The offsets of its last two reports. A delay makes one too low, so the higher counts.
    offsets: [i64; 2],
}

/// Returns what a node of this process has to report.
pub fn node_report(
    process: u64,
    clock: &ClusterClock,
    dialer: &Dialer,
    stats: Option<ProcessStats>,
) -> NodeReport {
    let validity = dialer.validity().unwrap_or_default();
    let (wall_ms, steady_ms, tls_error) =
        (clock.machine_ms(), clock.steady_ms(), dialer.reload_error().unwrap_or_default());
    NodeReport {
        process,
        wall_ms,
        steady_ms,
        cluster_ms: clock.wall_ms(),
        certificate_expiry_s: validity.own.expiry_s,
        certificate_lifetime_s: validity.own.lifetime_s,
        authority_expiry_s: validity.authority.expiry_s,
        authority_lifetime_s: validity.authority.lifetime_s,
        refused_by: dialer.recent_refusals(),
        tls_error,
        stats,
    }
}

impl MajorityClock {
    /// For the scheduler at `address`.
    pub fn new(machine: Arc<dyn Clock>, address: &str, process: u64) -> Arc<MajorityClock> {
        Arc::new(MajorityClock {
            clock: ClusterClock::new(machine),
            address: address.to_string(),
            process,
            process_stats: OnceLock::new(),
            votes: Mutex::default(),
            first_vote_at: OnceLock::new(),
            is_settled: false.into(),
            is_agreed: false.into(),
            jumped_at: Mutex::default(),
        })
    }

    /// Adds the statistics of this process to its own reports.
    pub fn reporting(self: Arc<Self>, stats: fn() -> ProcessStats) -> Arc<MajorityClock> {
        self.process_stats.get_or_init(|| stats);
        self
    }

    pub fn own_report(&self, dialer: &Dialer) -> NodeReport {
        node_report(
            self.process,
            &self.clock,
            dialer,
            self.process_stats.get().map(|stats| stats()),
        )
    }

    /// Returns the last report of the node at `address`, with its wall clock and uptime carried forward to now.
    pub fn report_of(&self, address: &str) -> Option<NodeReport> {
        let votes = self.votes();
        let Vote { report, offsets: [last, before], at } = votes.get(address)?;
        let steady_ms = self.clock.at_offset(*last.max(before));
        let wall_ms = steady_ms.saturating_add(report.wall_ms).saturating_sub(report.steady_ms);
        let mut report = NodeReport { wall_ms, steady_ms, ..report.clone() };
        if let Some(ProcessStats { uptime_ms, .. }) = &mut report.stats {
            *uptime_ms =
                uptime_ms.saturating_add(self.monotonic().saturating_sub(*at).as_millis() as u64);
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

    pub fn on_hello(&self, hello: &HelloMessage) {
        let &HelloMessage { process, wall_ms, .. } = hello;
        let of_older_release =
            || NodeReport { process, wall_ms, steady_ms: wall_ms, ..Default::default() };
        self.on_report(&hello.address, hello.node.clone().unwrap_or_else(of_older_release));
    }

    /// Steps 2 and 4.
    pub fn on_report(&self, address: &str, report: NodeReport) {
        let (mut votes, at, offset) =
            (self.votes(), self.monotonic(), self.clock.offset_of(report.steady_ms));
        // A restarted node may have had its clock set, so the offset of its previous process does not count.
        let earlier = votes.get(address).filter(|vote| vote.report.process == report.process);
        let offsets = [offset, earlier.map_or(offset, |vote| vote.offsets[0])];
        votes.insert(address.to_string(), Vote { report, at, offsets });
        votes.retain(|_, vote| at.saturating_sub(vote.at) < VOTE_LIFE);
        self.first_vote_at.get_or_init(|| at);

        let clocks = self.clocks(&votes);
        let support = |wall_ms: u64| {
            let agreeing =
                clocks.iter().filter(|(it, _)| it.abs_diff(wall_ms) <= CLOCK_TOLERANCE_MS);
            // Count machines, not nodes: the nodes of one machine share its clock, right or wrong.
            BTreeSet::from_iter(agreeing.map(|(_, machine)| machine)).len()
        };
        let reported = self.clock.at_offset(offsets[0].max(offsets[1]));
        let (for_reported, for_current) = (support(reported), support(self.clock.wall_ms()));
        // A tie changes nothing, and one machine alone never moves the time.
        if for_reported > for_current.max(1) {
            self.set(reported);
        }
        self.is_agreed.fetch_or(for_reported.max(for_current) > 1, Ordering::SeqCst);
    }

    /// Step 3, repeated until there is agreement. `expected` are the addresses of all nodes that may vote.
    pub fn settle(&self, expected: &[&str], timestamp_limit_ms: u64) {
        let votes = self.votes();
        let clocks = self.clocks(&votes);
        let mut silent =
            expected.iter().filter(|it| **it != self.address && !votes.contains_key(**it));
        // This machine may be the first to boot after a power cut, and the one with the flat battery.
        let is_alone = clocks.iter().all(|(_, machine)| *machine == clocks[0].1);
        let is_over =
            self.first_vote_at.get().is_some_and(|at| self.monotonic() >= *at + VOTING_TIME);
        let is_open = !self.is_settled()
            && silent.any(|it| !is_over || is_alone && host(it) != host(&self.address));
        if is_open || self.is_agreed.load(Ordering::SeqCst) {
            return;
        }
        // Prefer the earliest clock: time can be moved forward later, but timestamps cannot be taken back.
        let possible = clocks
            .iter()
            .map(|(wall_ms, _)| *wall_ms)
            .filter(|it| it + LIMIT_LEAD_MS >= timestamp_limit_ms);
        self.set(possible.min().unwrap_or(clocks[0].0));
        self.is_settled.store(true, Ordering::SeqCst);
    }

    pub fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::SeqCst) || self.is_agreed.load(Ordering::SeqCst)
    }

    pub fn is_disputed(&self) -> bool {
        let is_far =
            |(wall_ms, _): &(u64, Machine<'_>)| wall_ms.abs_diff(self.clock.wall_ms()) > DISPUTE_MS;
        !self.is_agreed.load(Ordering::SeqCst) && self.clocks(&self.votes()).iter().any(is_far)
    }

    /// Whether the time has lately jumped forward, so that recent timestamps look older than they are.
    pub fn has_jumped_within(&self, time: Duration) -> bool {
        self.jumped_at
            .lock()
            .expect("no holder panics")
            .is_some_and(|at| self.monotonic() - at < time)
    }

    fn set(&self, now_ms: u64) {
        if self.is_settled() && now_ms > self.clock.wall_ms() + DISPUTE_MS {
            *self.jumped_at.lock().expect("no holder panics") = Some(self.monotonic());
        }
        self.clock.set(now_ms);
    }

    /// Returns each node's time with its machine, this node first.
    fn clocks<'a>(&'a self, votes: &'a BTreeMap<String, Vote>) -> Vec<(u64, Machine<'a>)> {
        let machine = |address: &'a str, process| {
            host(address).map_or(Machine::Process(process), Machine::Host)
        };
        let others = votes.iter().map(|(address, Vote { report, offsets: [last, before], .. })| {
            (self.clock.at_offset(*last.max(before)), machine(address, report.process))
        });
        [(self.clock.steady_ms(), machine(&self.address, self.process))]
            .into_iter()
            .chain(others)
            .collect()
    }

    fn votes(&self) -> MutexGuard<'_, BTreeMap<String, Vote>> {
        self.votes.lock().expect("no holder panics")
    }
}

/// On loopback, processes stand in for machines.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Machine<'a> {
    Host(&'a str),
    Process(u64),
}

/// Returns the host of an address, unless it is loopback.
fn host(address: &str) -> Option<&str> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    (!is_loopback).then_some(host)
}

impl Clock for MajorityClock {
    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        planted!(WallClockBelieved, return self.clock.machine_ms());
        self.clock.wall_ms()
    }
}
