//! The cluster's deadlock detector: finds cycles in the wait-for graph of all stores.
//!
//! The *detector* runs on the store that leads the region of the empty key. Stores report every wait to it
//! ([`super::deadlock_reporter`]):
//!
//! 1. A wait is an edge from a transaction at a key to the key's holder. An edge that would close a cycle is not added.
//!    The cycle is sent back instead, and the waiting request fails with it.
//! 2. Waits are reported repeatedly while they last. An edge not refreshed for [`EDGE_TTL`] expires: its store has
//!    died, or reports to another detector.
//! 3. When a lock changes hands, the edges of the remaining waiters change. That can close a cycle too, so a changed
//!    edge is checked like a new one. An unchanged edge is not checked again.
//!
//! As on each store, a cycle counts only if the same [limited clients](skerry_base::key_scope) may use all its keys
//! ([`super::lock_waits`]).
//!
//! A new detector starts empty. The repeated reports rebuild the graph, and the last edge to arrive closes the cycle.
//!
//! The detector has no clock and no streams, sends no requests, and does not know whether it is the active
//! detector.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::key_scope::KeyScopes;
use skerry_base::time::MonotonicTime;
use skerry_proto::deadlock::{
    DeadlockRequest, DeadlockRequestType, DeadlockResponse, WaitForEntry,
};
use skerry_proto::types::Ts;

pub use super::error::WaitEdge;
use super::error::key_hash;
use super::lock_waits::shortest_path;
use crate::planted::planted_bug;

/// An edge expires if it is not reported again within this time.
pub const EDGE_TTL: Duration = Duration::from_secs(3);

/// Edges beyond this number are ignored, and their waits end by timeout. However, each limited client's key scope is
/// guaranteed an equal share of this number, as are the keys outside all scopes.
const EDGES_MAX: usize = 20_000;

/// The wait-for graph.
#[derive(Debug, Default)]
pub struct Detector {
    /// The edges by waiting transaction and user key. A transaction may wait for many keys.
    edges: BTreeMap<(Ts, Bytes), ReportedEdge>,
    scopes: KeyScopes,
}

/// An edge as a store last reported it.
#[derive(Debug)]
struct ReportedEdge {
    edge: WaitEdge,
    /// The limited clients that may use the key.
    clients: Vec<usize>,
    /// The time of the latest report.
    reported_at: MonotonicTime,
}

impl Detector {
    /// Creates an empty graph for a cluster whose limited clients have these `scopes`.
    pub fn new(scopes: KeyScopes) -> Detector {
        Detector { edges: BTreeMap::new(), scopes }
    }

    /// Handles a store's request. Returns a response only if a wait closes a cycle.
    pub fn handle_request(
        &mut self,
        request: DeadlockRequest,
        now: MonotonicTime,
    ) -> Option<DeadlockResponse> {
        let kind = request.tp();
        let entry = request.entry?;
        let waiter = Ts::from(entry.txn);

        match kind {
            DeadlockRequestType::CleanUpWaitFor => self.clean_up_wait(waiter, &entry.key),
            DeadlockRequestType::CleanUp => self.clean_up(waiter),
            DeadlockRequestType::Detect => {
                let return_path = self.detect(WaitEdge::from_wire(&entry), now)?;
                return Some(deadlock_response(entry, &return_path));
            }
        }
        None
    }

    /// Adds an edge. If it would close a cycle, returns the path from its holder back to its waiter instead.
    pub fn detect(&mut self, edge: WaitEdge, now: MonotonicTime) -> Option<Vec<WaitEdge>> {
        let edge_id = (edge.waiter, edge.key.clone());
        planted_bug!(DetectorEdgeForgotten,
            let edge = self.live_edge(&edge_id, now).map_or(edge, |reported| reported.edge.clone()));
        let is_known = self
            .live_edge(&edge_id, now)
            .is_some_and(|reported| reported.edge.holder == edge.holder);
        let clients = self.scopes.clients_for_key(&edge.key);

        if !is_known {
            // A former holder of the key does not matter any more.
            self.edges.remove(&edge_id);
            if let Some(return_path) = self.find_path(edge.holder, edge.waiter, &clients, now) {
                return Some(return_path);
            }

            if self.edges.len() >= EDGES_MAX {
                self.remove_expired(now);
            }
            let guaranteed_edges = EDGES_MAX / (1 + self.scopes.count());
            let scope_edges = self.edges.values().filter(|reported| reported.clients == clients);
            if self.edges.len() >= EDGES_MAX && scope_edges.count() >= guaranteed_edges {
                return None;
            }
        }

        self.edges.insert(edge_id, ReportedEdge { edge, clients, reported_at: now });
        None
    }

    /// Removes the transaction's edge at `key`.
    fn clean_up_wait(&mut self, waiter: Ts, key: &Bytes) {
        self.edges.remove(&(waiter, key.clone()));
    }

    /// Removes all edges of a waiting transaction.
    fn clean_up(&mut self, waiter: Ts) {
        self.edges.retain(|(start_ts, _), _| *start_ts != waiter);
    }

    pub fn clear(&mut self) {
        self.edges.clear();
    }

    /// Removes expired edges.
    fn remove_expired(&mut self, now: MonotonicTime) {
        self.edges.retain(|_, reported| is_live(reported, now));
    }

    /// Returns all live edges, with their wait times as of `now`.
    pub fn entries(&self, now: MonotonicTime) -> Vec<WaitForEntry> {
        let live = self.edges.values().filter(|reported| is_live(reported, now));
        live.map(|reported| edge_with_wait_time(reported, now).to_wire()).collect()
    }

    fn live_edge(&self, edge_id: &(Ts, Bytes), now: MonotonicTime) -> Option<&ReportedEdge> {
        self.edges.get(edge_id).filter(|reported| is_live(reported, now))
    }

    /// Returns the shortest path from one transaction to another, over keys of these `clients`.
    fn find_path(
        &self,
        from: Ts,
        to: Ts,
        clients: &[usize],
        now: MonotonicTime,
    ) -> Option<Vec<WaitEdge>> {
        let waits_of = |waiter: Ts| {
            self.edges
                .range((waiter, Bytes::new())..)
                .take_while(move |((start_ts, _), _)| *start_ts == waiter)
                .map(|(_, reported)| (reported.edge.holder, reported))
                .filter(move |(_, reported)| reported.clients == clients && is_live(reported, now))
        };

        let path = shortest_path(from, to, waits_of)?;
        Some(path.into_iter().map(|reported| edge_with_wait_time(reported, now)).collect())
    }
}

impl WaitEdge {
    pub(super) fn from_wire(entry: &WaitForEntry) -> WaitEdge {
        WaitEdge {
            waiter: Ts::from(entry.txn),
            holder: Ts::from(entry.wait_for_txn),
            key: entry.key.clone(),
            tag: entry.resource_group_tag.clone(),
            waited_ms: entry.wait_time,
        }
    }
}

/// Builds the response for an edge that closes a cycle. `return_path` is the rest of the cycle.
fn deadlock_response(closing_edge: WaitForEntry, return_path: &[WaitEdge]) -> DeadlockResponse {
    let last_key =
        return_path.last().map_or_else(|| closing_edge.key.clone(), |edge| edge.key.clone());
    DeadlockResponse {
        entry: Some(closing_edge),
        deadlock_key_hash: key_hash(&last_key),
        deadlock_key: last_key,
        wait_chain: return_path.iter().map(WaitEdge::to_wire).collect(),
    }
}

fn is_live(reported: &ReportedEdge, now: MonotonicTime) -> bool {
    now.saturating_sub(reported.reported_at) < EDGE_TTL
}

/// Returns the edge with its wait time as of `now`.
fn edge_with_wait_time(reported: &ReportedEdge, now: MonotonicTime) -> WaitEdge {
    let since_report_ms = now.saturating_sub(reported.reported_at).as_millis();
    let since_report_ms = u64::try_from(since_report_ms).unwrap_or(u64::MAX);
    // Saturate: the reported time comes from another store and could be anything.
    let waited_ms = reported.edge.waited_ms.saturating_add(since_report_ms);
    WaitEdge { waited_ms, ..reported.edge.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edge(waiter: u64, holder: u64, key: &'static str) -> WaitEdge {
        let waiter = Ts::from(waiter);
        let holder = Ts::from(holder);
        WaitEdge { waiter, holder, key: key.into(), tag: Bytes::new(), waited_ms: 5 }
    }

    fn at(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    fn chain(found: Option<Vec<WaitEdge>>) -> Vec<(u64, u64)> {
        let edges = found.unwrap_or_default();
        edges.iter().map(|edge| (edge.waiter.get(), edge.holder.get())).collect()
    }

    #[test]
    fn an_edge_that_closes_a_cycle_is_refused_with_the_wait_chain() {
        let mut detector = Detector::default();

        assert_eq!(detector.detect(edge(1, 2, "b"), at(0)), None);
        assert_eq!(detector.detect(edge(1, 9, "other"), at(0)), None);
        assert_eq!(detector.detect(edge(2, 3, "c"), at(0)), None);

        let found = detector.detect(edge(3, 1, "a"), at(10));
        assert_eq!(found.as_ref().map(|edges| edges[0].waited_ms), Some(15));
        assert_eq!(chain(found), [(1, 2), (2, 3)]);

        // The rejected edge was not added, because its request does not wait.
        assert_eq!(detector.entries(at(10)).len(), 3);
        assert_eq!(
            chain(detector.detect(edge(3, 1, "a"), at(10))),
            [(1, 2), (2, 3)],
            "asked again"
        );

        detector.clean_up_wait(Ts::from(2), &Bytes::from("c"));
        assert_eq!(detector.detect(edge(3, 1, "a"), at(10)), None);

        detector.clean_up(Ts::from(1));
        assert_eq!(detector.entries(at(10)).len(), 1);
    }

    #[test]
    fn the_detector_responds_only_when_it_finds_a_cycle() {
        let mut detector = Detector::default();
        let mut ask = |tp: DeadlockRequestType, edge: WaitEdge| {
            let entry = Some(edge.to_wire());
            detector.handle_request(DeadlockRequest { tp: tp.into(), entry }, at(0))
        };

        assert_eq!(ask(DeadlockRequestType::Detect, edge(1, 2, "b")), None);

        let refused = edge(2, 1, "a");
        let answer = ask(DeadlockRequestType::Detect, refused.clone()).expect("a cycle of two");
        assert_eq!(answer.entry, Some(refused.to_wire()));
        assert_eq!(answer.wait_chain, [edge(1, 2, "b").to_wire()]);
        assert_eq!(
            (&answer.deadlock_key[..], answer.deadlock_key_hash),
            (&b"b"[..], key_hash(b"b"))
        );

        assert_eq!(ask(DeadlockRequestType::CleanUpWaitFor, edge(1, 0, "b")), None);
        assert_eq!(ask(DeadlockRequestType::Detect, refused), None, "1 does not wait any more");

        assert_eq!(ask(DeadlockRequestType::CleanUp, edge(2, 0, "")), None);
        assert_eq!(
            detector.handle_request(DeadlockRequest::default(), at(0)),
            None,
            "it says nothing"
        );
        assert!(detector.entries(at(0)).is_empty());
    }

    #[test]
    fn an_edge_that_is_not_reported_again_expires() {
        let mut detector = Detector::default();
        detector.detect(edge(1, 2, "b"), at(0));
        detector.detect(edge(2, 3, "c"), at(0));
        detector.detect(edge(2, 3, "c"), at(2_000));
        assert_eq!(detector.detect(edge(3, 1, "a"), at(3_000)), None, "1 waits no longer");
        detector.remove_expired(at(3_000));
        assert_eq!(detector.edges.len(), 2);
        // The expired edge is reported again, and closes the cycle.
        assert_eq!(chain(detector.detect(edge(1, 2, "b"), at(3_100))), [(2, 3), (3, 1)]);
    }

    /// Dead stores have left enough edges to fill the detector.
    #[test]
    fn a_full_detector_drops_expired_edges_and_finds_cycles_again() {
        let mut detector = Detector::default();
        let mut count = 0;
        while detector.edges.len() == count {
            count += 1;
            assert!(count < 1_000_000, "it would take all memory");
            let waiter = Ts::from(1_000 + count as u64);
            detector.detect(WaitEdge { waiter, ..edge(0, 5, "k") }, at(0));
        }
        detector.detect(edge(1, 2, "b"), at(3_000));
        assert_eq!(chain(detector.detect(edge(2, 1, "a"), at(3_000))), [(1, 2)]);
    }

    #[test]
    fn waits_at_the_keys_of_a_limited_client_neither_close_nor_hide_the_cycles_of_others() {
        let scope = skerry_base::key_scope::KeyScope::new(vec![(b"x".to_vec(), Vec::new())]);
        let mut detector = Detector::new(KeyScopes::new([("shop".to_string(), scope)]));
        detector.detect(edge(1, 2, "a"), at(0));
        assert_eq!(detector.detect(edge(2, 1, "x"), at(0)), None, "it would see the key a");
        assert_eq!(detector.detect(edge(1, 2, "b"), at(0)), None, "the way back is forged");
        assert_eq!(chain(detector.detect(edge(1, 2, "y"), at(0))), [(2, 1)], "its own cycle");
        for waiter in 0..EDGES_MAX as u64 {
            detector.detect(edge(1_000 + waiter, 5, "x"), at(0));
        }
        assert_eq!(detector.edges.len(), EDGES_MAX);
        detector.detect(edge(3, 4, "c"), at(0));
        assert_eq!(chain(detector.detect(edge(4, 3, "d"), at(0))), [(3, 4)]);
    }

    #[test]
    fn a_lock_that_changes_hands_may_close_a_cycle() {
        let mut detector = Detector::default();
        detector.detect(edge(1, 5, "k"), at(0));
        detector.detect(edge(2, 1, "a"), at(0));
        assert_eq!(detector.detect(edge(1, 5, "k"), at(100)), None);
        assert_eq!(chain(detector.detect(edge(1, 2, "k"), at(200))), [(2, 1)]);
    }

    #[test]
    fn a_transaction_that_waits_for_itself_elsewhere_is_none_of_its_own_waits() {
        let mut detector = Detector::default();
        detector.detect(edge(1, 2, "x"), at(0));
        assert_eq!(detector.detect(edge(1, 2, "y"), at(0)), None);
        assert_eq!(chain(detector.detect(edge(2, 1, "z"), at(0))), [(1, 2)]);
    }
}
