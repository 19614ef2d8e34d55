//! Finds bad network links and nodes in what nodes measure of each other, and decides which nodes should not lead.
//! The nodes are either all stores or all schedulers.
//!
//! 1. A [`LinkMatrix`] holds each node's latest report, and finds the links that look bad in it.
//! 2. Such a link is *suspected*. It is *confirmed* when later reports of both ends still show it, so a dead node never
//!    has a bad link.
//! 3. A node with mostly bad links is a *bad node*, and explains those links ([`Diagnosis`]).
//! 4. Leaders are *evicted* from bad nodes, from both ends of the other bad links, and from nodes that give them up
//!    after a [`FailedCheck`]. They return after a recovery period, which doubles each time that a node is evicted
//!    again.
//!
//! **Invariant.** Leaders avoid at most two nodes, or fewer than half if that is more, and never all.
//! Checked by `random_faults_never_evict_too_many_nodes`.

mod matrix;
mod saved;
mod summary;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_proto::nodepb::LinkStats;

pub use self::matrix::{FailedCheck, Link, LinkFault, LinkMatrix, NodeId, percentile};
pub use self::saved::SavedFaults;
pub use self::summary::summarise_link;
use crate::state::moment::Moment;

/// Stores that differ in this label are expected to be far apart.
pub const GEOGRAPHIC_LABEL: &str = "region";

/// The shortest time between two updates, each of which visits all links.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Among up to this many nodes, an update is cheap enough to follow the first report of each.
const PROMPT_UPDATE_NODES_MAX: usize = 100;
/// How long a link must look bad. Nodes report at different times, so a change of the whole network looks uneven for
/// one heartbeat interval.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(3);
/// How long a lossy link must look good before it is cleared. Loss is random, so some reports miss it.
const LOSS_CLEARING_PERIOD: Duration = Duration::from_secs(10);
/// How long a node that was bad still explains its bad links.
const BLAME_PERIOD: Duration = Duration::from_secs(15);

/// How long a node's network must be good before it leads again: after its first eviction, and at most.
const RECOVERY_PERIOD_MIN: Duration = Duration::from_secs(30);
const RECOVERY_PERIOD_MAX: Duration = Duration::from_secs(960);
/// The shortest wait after a failed check. A disk that fails only some reads passes while it has no clients.
const CHECK_RECOVERY_PERIOD_MIN: Duration = Duration::from_secs(300);
/// An eviction this long after the previous one gets the shortest recovery period again.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(3_600);

/// If a node has more links than this, one that is only slow or lossy is not worth moving all its leaders.
const FEW_LINKS: usize = 4;

/// What is wrong with the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The nodes with mostly bad links, each with those links. The worst node comes first.
    pub bad_nodes: Vec<(NodeId, Vec<(Link, LinkFault)>)>,
    /// The bad links between other nodes.
    pub other_links: Vec<(Link, LinkFault)>,
}

impl Diagnosis {
    /// Blames as few nodes as possible for `faults`. `link_counts` has the number of all links of each node.
    fn new(faults: &[(Link, LinkFault)], link_counts: &BTreeMap<NodeId, usize>) -> Diagnosis {
        let mut by_node: BTreeMap<NodeId, Vec<(Link, LinkFault)>> = BTreeMap::new();
        for &(link, fault) in faults {
            for node in link.ends {
                by_node.entry(node).or_default().push((link, fault));
            }
        }
        let mut candidates: Vec<_> = by_node.into_iter().collect();
        // The node with the largest share of bad links goes first, and so explains the links that it shares.
        candidates.sort_by_key(|(node, bad)| Reverse(100 * bad.len() / link_counts[node]));

        // A link to a node that is already blamed says nothing about its other end.
        let is_unexplained = |link: &Link, blamed: &BTreeSet<NodeId>| {
            !link.ends.iter().any(|end| blamed.contains(end))
        };
        let mut blamed = BTreeSet::new();
        let mut bad_nodes = Vec::new();
        for (node, bad) in candidates {
            let good = link_counts[&node] - bad.len();
            let unexplained = bad.iter().filter(|(link, _)| is_unexplained(link, &blamed)).count();
            // A single link does not show which of its ends is at fault.
            if unexplained > good.max(1) {
                blamed.insert(node);
                bad_nodes.push((node, bad));
            }
        }

        let others = faults.iter().filter(|(link, _)| is_unexplained(link, &blamed));
        Diagnosis { bad_nodes, other_links: others.copied().collect() }
    }

    /// Returns every bad link once, by its ends.
    pub fn faults(&self) -> BTreeMap<[NodeId; 2], LinkFault> {
        let all = self.bad_nodes.iter().flat_map(|(_, links)| links).chain(&self.other_links);
        all.map(|(link, fault)| (link.ends, *fault)).collect()
    }

    /// Returns at most `limit` nodes that should not lead.
    fn nodes_to_evict(
        &self,
        link_counts: &BTreeMap<NodeId, usize>,
        limit: usize,
    ) -> BTreeSet<NodeId> {
        let bad_nodes: BTreeSet<NodeId> =
            self.bad_nodes.iter().map(|(node, _)| *node).take(limit).collect();

        let mut with_ends = bad_nodes.clone();
        for (link, fault) in &self.other_links {
            let is_affected = |end: &NodeId| fault.is_outage() || link_counts[end] <= FEW_LINKS;
            with_ends.extend(link.ends.into_iter().filter(is_affected));
        }
        // Evicting only some of the ends would move their leaders to others that are no better.
        if with_ends.len() <= limit { with_ends } else { bad_nodes }
    }
}

/// A link that looks bad.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    fault: LinkFault,
    since: Moment,
    last_seen: Moment,
    is_confirmed: bool,
}

/// A node's current or latest eviction.
#[derive(Clone, Copy, Debug)]
struct Eviction {
    last_unhealthy_at: Moment,
    recovery_period: Duration,
}

impl Eviction {
    fn is_over(&self, now: Moment) -> bool {
        now.since(self.last_unhealthy_at) >= self.recovery_period
    }
}

/// Follows the links among a set of nodes over time. A group saves its conclusions as [`SavedFaults`].
#[derive(Clone, Debug, Default)]
pub struct LinkMonitor {
    matrix: LinkMatrix,
    updated_at: Moment,
    /// The number of nodes whose reports the latest update has used.
    evaluated_nodes: usize,
    /// When the conclusions of a previous leader were adopted, if there were any.
    inherited_at: Option<Moment>,
    suspicions: BTreeMap<[NodeId; 2], Suspicion>,
    diagnosis: Diagnosis,
    failed_checks: BTreeMap<NodeId, FailedCheck>,
    /// The nodes that were recently bad, and when last.
    blamed_at: BTreeMap<NodeId, Moment>,
    evictions: BTreeMap<NodeId, Eviction>,
    evicted: BTreeSet<NodeId>,
    avoided: BTreeSet<NodeId>,
}

impl LinkMonitor {
    pub fn record(&mut self, node: NodeId, links: Vec<LinkStats>, now: Moment) {
        self.matrix.record(node, links, now);
    }

    pub fn matrix(&self) -> &LinkMatrix {
        &self.matrix
    }

    /// Returns the confirmed faults.
    pub fn diagnosis(&self) -> &Diagnosis {
        &self.diagnosis
    }

    /// Returns the nodes that fail the checks of their peers.
    pub fn failed_checks(&self) -> &BTreeMap<NodeId, FailedCheck> {
        &self.failed_checks
    }

    /// Returns the nodes that leaders should leave.
    pub fn evicted(&self) -> &BTreeSet<NodeId> {
        &self.evicted
    }

    /// Returns the nodes that should get no new leaders: the evicted and the suspected ones.
    pub fn avoided(&self) -> &BTreeSet<NodeId> {
        &self.avoided
    }

    /// Evaluates the links among the working nodes, unless that was just done. `are_distant` tells whether two nodes
    /// are expected to be far apart.
    pub fn update(
        &mut self,
        is_working: impl Fn(NodeId) -> bool,
        are_distant: impl Fn([NodeId; 2]) -> bool,
        now: Moment,
    ) {
        // A new scheduler leader gets all reports at once. It must evaluate them before its balancers move leaders to a
        // node whose fault is not confirmed yet.
        let nodes = self.matrix.node_count();
        let has_new_node = nodes > self.evaluated_nodes && nodes <= PROMPT_UPDATE_NODES_MAX;
        if !has_new_node && now.since(self.updated_at) < UPDATE_INTERVAL {
            return;
        }
        self.updated_at = now;

        self.matrix.retain(is_working, now);
        self.failed_checks = self.matrix.failed_checks();
        if self.awaits_reports(now) {
            return;
        }

        self.evaluated_nodes = self.matrix.node_count();
        let links = self.matrix.links();
        let baseline = matrix::Baseline::new(&links);

        let previous = std::mem::take(&mut self.suspicions);
        let mut suspected = Vec::new();
        let mut confirmed = Vec::new();
        for link in links {
            let fault = baseline.classify(&link, || are_distant(link.ends));
            let Some(suspicion) = update_suspicion(previous.get(&link.ends), &link, fault, now)
            else {
                continue;
            };
            self.suspicions.insert(link.ends, suspicion);
            suspected.push((link, suspicion.fault));
            if suspicion.is_confirmed {
                confirmed.push((link, suspicion.fault));
            }
        }

        let counts = &baseline.link_counts;
        let limit = eviction_limit(counts.len());
        let mut suspected = Diagnosis::new(&suspected, counts);
        self.diagnosis = Diagnosis::new(&confirmed, counts);

        // The links of a bad node are confirmed one by one, and recover one by one. Neither the first nor the last of
        // them must be held against its other end.
        self.blamed_at.retain(|_, at| now.since(*at) < BLAME_PERIOD);
        self.blamed_at.extend(suspected.bad_nodes.iter().map(|(node, _)| (*node, now)));
        for links in [&mut suspected.other_links, &mut self.diagnosis.other_links] {
            links.retain(|(link, _)| !link.ends.iter().any(|end| self.blamed_at.contains_key(end)));
        }

        // While a widespread fault is only partly confirmed, it looks as if evicting a few nodes would help.
        let suspects = suspected.nodes_to_evict(counts, limit);
        let unhealthy = &self.diagnosis.nodes_to_evict(counts, limit) & &suspects;
        // Leaders must not be moved to a node that refuses them, so those nodes come first.
        let refusing =
            self.failed_checks.iter().filter(|(_, check)| check.is_evicted).map(|(node, _)| *node);
        let unhealthy = extend_to_limit(BTreeSet::new(), refusing.chain(unhealthy), limit);
        self.update_evictions(unhealthy, limit, now);
        self.avoided = extend_to_limit(self.evicted.clone(), suspects, limit);
        assert!(self.avoided.len() <= limit, "leaders avoid too many nodes: {:?}", self.avoided);
    }

    /// Evicts the `unhealthy` nodes, and as many of the recovering ones as `limit` allows.
    fn update_evictions(&mut self, unhealthy: BTreeSet<NodeId>, limit: usize, now: Moment) {
        // An eviction that is over is remembered, so that a node whose network flaps stays away longer each time.
        self.evictions
            .retain(|_, eviction| now.since(eviction.last_unhealthy_at) < BACKOFF_RESET_PERIOD);
        for node in &unhealthy {
            let mut recovery_period = match self.evictions.get(node) {
                None => RECOVERY_PERIOD_MIN,
                Some(last) if last.is_over(now) => {
                    RECOVERY_PERIOD_MAX.min(2 * last.recovery_period)
                }
                Some(current) => current.recovery_period,
            };
            if self.failed_checks.get(node).is_some_and(|check| check.is_evicted) {
                recovery_period = recovery_period.max(CHECK_RECOVERY_PERIOD_MIN);
            }
            self.evictions.insert(*node, Eviction { last_unhealthy_at: now, recovery_period });
        }

        let recovering = self.evictions.iter().filter(|(_, eviction)| !eviction.is_over(now));
        self.evicted = extend_to_limit(unhealthy, recovering.map(|(node, _)| *node), limit);
    }
}

/// Returns the next state of a link, given the `fault` that it shows now.
fn update_suspicion(
    previous: Option<&Suspicion>,
    link: &Link,
    fault: Option<LinkFault>,
    now: Moment,
) -> Option<Suspicion> {
    let Some(fault) = fault else {
        // A good report clears every fault at once except loss, which some reports miss.
        return previous.copied().filter(|suspicion| {
            suspicion.fault == LinkFault::Lossy
                && now.since(suspicion.last_seen) < LOSS_CLEARING_PERIOD
        });
    };

    // Confirmation goes by the time of the reports, not by `now`, so that a dead node's last report confirms nothing.
    let since = previous.map_or(now, |suspicion| suspicion.since);
    let is_confirmed = previous.is_some_and(|suspicion| suspicion.is_confirmed)
        || link.reported_at >= since.monotonic + CONFIRMATION_PERIOD;
    Some(Suspicion { fault, since, last_seen: now, is_confirmed })
}

/// Returns how many nodes may be without leaders. Even among three, both ends of one link may be, because only the
/// third reaches all replicas.
fn eviction_limit(nodes: usize) -> usize {
    if nodes < 3 { 0 } else { ((nodes - 1) / 2).max(2) }
}

/// Adds `more` to `nodes` until there are `limit`.
fn extend_to_limit(
    mut nodes: BTreeSet<NodeId>,
    more: impl IntoIterator<Item = NodeId>,
    limit: usize,
) -> BTreeSet<NodeId> {
    for node in more {
        if nodes.len() < limit {
            nodes.insert(node);
        }
    }
    nodes
}
