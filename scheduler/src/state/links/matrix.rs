//! The latest measurements of all links, and which of them look bad.
//!
//! Delay and loss are compared with the rest of the cluster. So neither a cluster whose nodes are all far apart, nor
//! one whose machines are all overloaded, has a bad link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::time::MonotonicTime;
use skerry_proto::nodepb::LinkStats;
use skerry_proto::raft_serverpb::CheckState;

use crate::state::moment::Moment;

/// An older report is dropped.
pub(super) const REPORT_AGE_MAX: Duration = Duration::from_secs(15);
/// A direction is broken if nothing has arrived for this long, although the sender was running.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A measurement is bad if it exceeds this multiple of the cluster's typical value by one of the margins below.
const TOLERANCE_FACTOR: u32 = 3;
const DELAY_MARGIN: Duration = Duration::from_millis(25);
/// The margin for nodes that are expected to be far apart. It allows for different continents.
const DISTANT_DELAY_MARGIN: Duration = Duration::from_millis(300);
const LATE_PERCENT_MARGIN: u32 = 4;

/// A store id, or the member id of a scheduler.
pub type NodeId = u64;

/// What is wrong with a link, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LinkFault {
    Lossy,
    Slow,
    /// The messages of the node `unheard` do not arrive, but those to it do.
    OneWay {
        unheard: NodeId,
    },
    Broken,
}

impl LinkFault {
    /// Whether the link is useless for replication.
    pub fn is_outage(self) -> bool {
        matches!(self, LinkFault::OneWay { .. } | LinkFault::Broken)
    }

    /// The name in findings, metrics and the web UI.
    pub fn name(self) -> &'static str {
        match self {
            LinkFault::Lossy => "lossy",
            LinkFault::Slow => "slow",
            LinkFault::OneWay { .. } => "one-way",
            LinkFault::Broken => "broken",
        }
    }
}

/// The combined measurements of both ends of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The lower id comes first.
    pub ends: [NodeId; 2],
    /// The shortest recent round trip, if any was measured.
    pub round_trip: Option<Duration>,
    /// The share of round trips that took as long as a retransmission does.
    pub late_percent: u32,
    /// For each end, whether its messages fail to reach the other.
    is_unheard: [bool; 2],
    /// When the older of the two reports arrived.
    #[serde(skip)]
    pub(super) reported_at: MonotonicTime,
}

#[derive(Clone, Debug)]
struct Report {
    /// Sorted by peer.
    links: Arc<[LinkStats]>,
    at: MonotonicTime,
}

impl Report {
    fn link_to(&self, peer: NodeId) -> Option<&LinkStats> {
        let index = self.links.binary_search_by_key(&peer, |stats| stats.peer).ok()?;
        Some(&self.links[index])
    }

    /// Whether `stats` of this report show a silence during which the peer was running, as its own report proves.
    fn misses(&self, stats: &LinkStats, peer: &Report) -> bool {
        let since_peer_report = self.at.saturating_sub(peer.at);
        Duration::from_millis(stats.silent_ms.into()) >= SILENCE_MAX + since_peer_report
    }
}

/// Whether the peer fails the checks of the reporting node, but not those of most others.
fn is_link_failing(stats: &LinkStats) -> bool {
    stats.check_failure.is_some() && stats.check_state() < CheckState::Failing
}

/// A node that fails the [checks](skerry_raftstore::shared::store_check) of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailedCheck {
    /// What one of the peers has met. `None` if they all see it pass again.
    pub reason: Option<String>,
    /// Whether the node is giving up its leaders.
    pub is_evicted: bool,
}

/// The latest report of each node. Clones share the reports.
#[derive(Clone, Debug, Default)]
pub struct LinkMatrix {
    reports: BTreeMap<NodeId, Report>,
}

impl LinkMatrix {
    pub(super) fn record(&mut self, node: NodeId, mut links: Vec<LinkStats>, now: Moment) {
        // `Report::link_to` searches by peer, and another process cannot be trusted to send a sorted list.
        links.sort_by_key(|stats| stats.peer);
        links.dedup_by_key(|stats| stats.peer);
        self.reports.insert(node, Report { links: links.into(), at: now.monotonic });
    }

    /// Returns the number of nodes that have reported.
    pub(super) fn node_count(&self) -> usize {
        self.reports.len()
    }

    /// Keeps only the recent reports of working nodes.
    pub(super) fn retain(&mut self, is_working: impl Fn(NodeId) -> bool, now: Moment) {
        self.reports.retain(|node, report| {
            now.monotonic <= report.at + REPORT_AGE_MAX && is_working(*node)
        });
    }

    /// Returns the nodes that fail their checks, as their peers report them. Such a node may not reach the scheduler.
    pub(super) fn failed_checks(&self) -> BTreeMap<NodeId, FailedCheck> {
        let mut failed: BTreeMap<NodeId, FailedCheck> = BTreeMap::new();
        for stats in self.reports.values().flat_map(|report| report.links.iter()) {
            // A node that is silent has stopped announcing its state, and may have died since.
            let state =
                if stats.silent_ms == 0 { stats.check_state() } else { CheckState::Passing };
            let has_no_report = !self.reports.contains_key(&stats.peer);
            if state >= CheckState::Failing || (stats.check_failure.is_some() && has_no_report) {
                let check = failed.entry(stats.peer).or_default();
                check.is_evicted |= state == CheckState::Evicted;
                check.reason = check.reason.take().or_else(|| stats.check_failure.clone());
            }
        }
        failed
    }

    /// Returns why one end of a link fails the checks of the other, if it does.
    pub fn check_failure(&self, [one, other]: [NodeId; 2]) -> Option<&str> {
        let failure = |node, peer| self.reports.get(&node)?.link_to(peer)?.check_failure.as_deref();
        failure(one, other).or_else(|| failure(other, one))
    }

    /// Returns the links that both ends report. A node sends nothing to one that it does not know to be its peer.
    pub fn links(&self) -> Vec<Link> {
        let mut links = Vec::new();
        for (&node, report) in &self.reports {
            // Visit each link once, from its lower end.
            for forward in report.links.iter().filter(|stats| stats.peer > node) {
                let Some(peer) = self.reports.get(&forward.peer) else { continue };
                let Some(back) = peer.link_to(node) else { continue };

                let round_trip_us =
                    forward.round_trip_us.into_iter().chain(back.round_trip_us).min();
                links.push(Link {
                    ends: [node, forward.peer],
                    round_trip: round_trip_us.map(|micros| Duration::from_micros(micros.into())),
                    late_percent: forward.late_percent.midpoint(back.late_percent).min(100),
                    is_unheard: [
                        peer.misses(back, report) || is_link_failing(forward),
                        report.misses(forward, peer) || is_link_failing(back),
                    ],
                    reported_at: report.at.min(peer.at),
                });
            }
        }
        links
    }
}

/// The typical delay and loss in a cluster, with which each link is compared.
pub(super) struct Baseline {
    round_trip: Duration,
    late_percent: u32,
    /// The number of links of each node that has any.
    pub(super) link_counts: BTreeMap<NodeId, usize>,
}

impl Baseline {
    pub(super) fn new(links: &[Link]) -> Baseline {
        let mut by_node: BTreeMap<NodeId, Vec<&Link>> = BTreeMap::new();
        for link in links {
            for node in link.ends {
                by_node.entry(node).or_default().push(link);
            }
        }

        Baseline {
            round_trip: typical(&by_node, |link| link.round_trip).unwrap_or_default(),
            late_percent: typical(&by_node, |link| Some(link.late_percent)).unwrap_or_default(),
            link_counts: by_node.iter().map(|(node, links)| (*node, links.len())).collect(),
        }
    }

    /// Returns the worst fault that `link` shows.
    pub(super) fn classify(&self, link: &Link, is_distant: impl Fn() -> bool) -> Option<LinkFault> {
        match link.is_unheard {
            [true, true] => return Some(LinkFault::Broken),
            [true, false] => return Some(LinkFault::OneWay { unheard: link.ends[0] }),
            [false, true] => return Some(LinkFault::OneWay { unheard: link.ends[1] }),
            [false, false] => {}
        }

        let excess = link.round_trip?.saturating_sub(TOLERANCE_FACTOR * self.round_trip);
        if excess > DISTANT_DELAY_MARGIN || (excess > DELAY_MARGIN && !is_distant()) {
            return Some(LinkFault::Slow);
        }
        let late_percent_max = TOLERANCE_FACTOR * self.late_percent + LATE_PERCENT_MARGIN;
        (link.late_percent > late_percent_max).then_some(LinkFault::Lossy)
    }
}

/// Returns the median, over all nodes, of the 40th percentile of each node's links. With three zones, up to a third of
/// a node's links stay in its zone, and up to half lead to a bad zone. That percentile lies between the two.
fn typical<T: Copy + Ord>(
    by_node: &BTreeMap<NodeId, Vec<&Link>>,
    value: impl Fn(&Link) -> Option<T>,
) -> Option<T> {
    let mut per_node = Vec::new();
    for links in by_node.values() {
        per_node.extend(percentile(links.iter().copied().filter_map(&value).collect(), 40));
    }
    percentile(per_node, 50)
}

/// Returns the value that `percent` of `values` precede. `percent` must be below 100.
pub fn percentile<T: Copy + Ord>(mut values: Vec<T>, percent: usize) -> Option<T> {
    if values.is_empty() {
        return None;
    }
    let index = values.len() * percent / 100;
    Some(*values.select_nth_unstable(index).1)
}
