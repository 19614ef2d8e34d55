//! Passes the conclusions of a [`LinkMonitor`] to the next scheduler leader.
//!
//! A bad network is itself a reason for the leader to move. Its successor needs several heartbeats to confirm the
//! fault, and must neither report a healthy cluster nor return leaders to the bad node meanwhile.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::matrix::REPORT_AGE_MAX;
use super::{Diagnosis, Eviction, LinkMonitor, NodeId, Suspicion};
use crate::state::moment::Moment;

/// Only this many of the worst nodes, and of the worst other links, are saved. A broken zone has thousands of links.
const SAVED_FAULTS_MAX: usize = 5;

/// The durable part of a monitor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFaults {
    diagnosis: Diagnosis,
    /// The evicted nodes, with their recovery periods.
    evictions: BTreeMap<NodeId, Duration>,
    /// The number of nodes whose reports have led to these conclusions.
    evaluated_nodes: usize,
}

impl SavedFaults {
    /// Returns the nodes that leaders should leave.
    pub fn evicted(&self) -> BTreeSet<NodeId> {
        self.evictions.keys().copied().collect()
    }
}

impl LinkMonitor {
    /// Returns the state to save, if its conclusions differ from `saved`. New measurements alone are not worth a write.
    pub fn unsaved_faults(&self, saved: &SavedFaults) -> Option<SavedFaults> {
        let bad_nodes = self.diagnosis.bad_nodes.iter().take(SAVED_FAULTS_MAX).cloned().collect();
        let mut other_links = self.diagnosis.other_links.clone();
        other_links.sort_by_key(|(_, fault)| Reverse(*fault));
        other_links.truncate(SAVED_FAULTS_MAX);

        let evictions =
            self.evicted.iter().map(|node| (*node, self.evictions[node].recovery_period));
        let current = SavedFaults {
            diagnosis: Diagnosis { bad_nodes, other_links },
            evictions: evictions.collect(),
            evaluated_nodes: self.evaluated_nodes,
        };
        // Compare the kinds of faults only. The round trips in a diagnosis change with every report.
        let has_changed = current.evictions != saved.evictions
            || current.diagnosis.faults() != saved.diagnosis.faults();
        has_changed.then_some(current)
    }

    /// Adopts the conclusions of the previous leader. Recovery periods start over.
    pub fn inherit(&mut self, saved: &SavedFaults, now: Moment) {
        self.diagnosis = saved.diagnosis.clone();
        self.suspicions.clear();
        // The previous leader has confirmed these faults, so they need no second confirmation period.
        for (ends, fault) in saved.diagnosis.faults() {
            self.suspicions
                .insert(ends, Suspicion { fault, since: now, last_seen: now, is_confirmed: true });
        }

        self.evictions.clear();
        for (&node, &recovery_period) in &saved.evictions {
            self.evictions.insert(node, Eviction { last_unhealthy_at: now, recovery_period });
        }
        self.evicted = saved.evicted();
        self.avoided = self.evicted.clone();

        // Without anything to preserve, there is no reason to wait for all reports.
        if !self.suspicions.is_empty() || !self.evicted.is_empty() {
            self.evaluated_nodes = saved.evaluated_nodes;
            self.inherited_at = Some(now);
        }
    }

    /// Whether inherited conclusions still stand, because some of the nodes that they rest on have yet to report.
    pub(super) fn awaits_reports(&self, now: Moment) -> bool {
        self.matrix.node_count() < self.evaluated_nodes
            && self.inherited_at.is_some_and(|at| now.since(at) < REPORT_AGE_MAX)
    }
}
