//! Paces the hibernating replicas that must wake when [store liveness](crate::shared::liveness) changes, or when a
//! full disk has space again.
//!
//! A store's failure or return concerns thousands of replicas. If all woke at once, client requests would stall, and
//! elections would time out behind each other. So only a limited number of elections and of catch-ups are unfinished at
//! a time, and the rate follows what the stores can do. A request or a message wakes its replica without waiting here.

use std::collections::{BTreeSet, VecDeque};

use skerry_proto::types::RegionId;

use super::peer_table::PeerTable;
use crate::peer::{Peer, WakeReason};
use crate::shared::store_context::StoreContext;

/// How many elections a worker may have unfinished.
pub(super) const ELECTIONS_MAX: usize = 256;
/// How many of a worker's leaders may be waiting for a member that they have contacted.
const CATCH_UPS_MAX: usize = 192;
/// How many of those leaders wake per tick.
pub(super) const WAKES_PER_TICK: usize = 64;
/// The same, while the worker, the disk or the catch-up of other members is at its limit.
const WAKES_PER_BUSY_TICK: usize = 8;
/// After this many election timeouts, a replica that has not finished makes way for the next.
const TURN_TIMEOUTS: u64 = 2;

/// The replicas that wake for one reason.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<RegionId>,
    running: Vec<Turn>,
}

/// A woken replica that has not finished.
struct Turn {
    region_id: RegionId,
    ticks_left: u64,
}

impl Queue {
    /// Counts a tick, and returns how many replicas are still unfinished.
    fn tick(&mut self, peers: &PeerTable) -> usize {
        self.running.retain_mut(|Turn { region_id, ticks_left }| {
            *ticks_left -= 1;
            *ticks_left > 0 && peers.get(region_id).is_some_and(Peer::is_restoring_contact)
        });
        self.running.len()
    }

    /// Wakes up to `count` replicas that still have to wake, and gives each a turn of `ticks`.
    fn start(&mut self, peers: &mut PeerTable, count: usize, ticks: u64) -> Vec<RegionId> {
        let mut started = Vec::new();
        while started.len() < count {
            let Some(region_id) = self.waiting.pop_front() else { break };
            let Some(peer) = peers.get_mut(&region_id) else { continue };
            // While it was queued, a message may have woken the replica, or the store may have returned.
            if peer.is_hibernating() && peer.on_liveness_change().is_some() {
                peer.wake_in_turn();
                self.running.push(Turn { region_id, ticks_left: ticks });
                started.push(region_id);
            }
        }
        started
    }
}

/// One raft worker's replicas that wait for their turn to wake.
#[derive(Default)]
pub(super) struct WakeQueue {
    /// The version of store liveness and disk states that all hibernating replicas have seen.
    version: Option<u64>,
    /// The store's tick count at the worker's last tick.
    store_ticks: u64,
    elections: Queue,
    catch_ups: Queue,
}

impl WakeQueue {
    /// Makes the next tick look for replicas that must wake.
    pub(super) fn request_scan(&mut self) {
        self.version = None;
    }

    /// Wakes the replicas whose turn has come, and returns their regions for the worker to visit.
    pub(super) fn tick(
        &mut self,
        peers: &mut PeerTable,
        store_context: &StoreContext,
    ) -> Vec<RegionId> {
        let StoreContext { liveness, disk_space, credits, config, .. } = store_context;

        // The version is read first, so that a change during the scan causes another.
        let version = liveness.version() + disk_space.recoveries();
        if self.version.replace(version) != Some(version) {
            self.scan(peers);
        }

        let store_ticks = liveness.ticks();
        let has_missed_ticks = store_ticks > self.store_ticks + 1;
        self.store_ticks = store_ticks;

        let is_busy = has_missed_ticks || !credits.has_capacity() || !credits.may_catch_up();
        let wakes_max = if is_busy { WAKES_PER_BUSY_TICK } else { WAKES_PER_TICK };

        let running_elections = self.elections.tick(peers);
        let running_catch_ups = self.catch_ups.tick(peers);
        if self.elections.waiting.is_empty() && self.catch_ups.waiting.is_empty() {
            return Vec::new();
        }

        // Over a long distance, the same rate needs more replicas at a time.
        let scale = 1 + liveness.distance_ticks();
        let elections = (ELECTIONS_MAX * scale).saturating_sub(running_elections);
        let catch_ups = (CATCH_UPS_MAX * scale).saturating_sub(running_catch_ups).min(wakes_max);

        let turn_ticks = TURN_TIMEOUTS * config.election_ticks as u64;
        let mut due = self.elections.start(peers, elections, turn_ticks);
        due.extend(self.catch_ups.start(peers, catch_ups, turn_ticks));
        due
    }

    /// Queues the hibernating replicas that must wake.
    fn scan(&mut self, peers: &mut PeerTable) {
        // Leaders keep their places, or a store that keeps changing would starve those at the end.
        let catch_ups = &mut self.catch_ups.waiting;
        let queued: BTreeSet<RegionId> = catch_ups.iter().copied().collect();
        let mut elections = Vec::new();
        for peer in peers.values_mut().filter(|peer| peer.is_hibernating()) {
            let region_id = peer.region_id();
            match peer.on_liveness_change() {
                Some(WakeReason::Election) => elections.push((peer.election_rank(), region_id)),
                Some(WakeReason::CatchUp) if queued.contains(&region_id) => {}
                // Clients use the followers of such a region directly.
                Some(WakeReason::CatchUp) if peer.policy().publishes_replicas => {
                    catch_ups.push_front(region_id)
                }
                Some(WakeReason::CatchUp) => catch_ups.push_back(region_id),
                None => {}
            }
        }

        elections.sort_unstable();
        self.elections.waiting = elections.into_iter().map(|(_, region_id)| region_id).collect();
    }
}

/// Limits the candidates that stay awake while their quorums are unreachable. Otherwise they would all campaign at once
/// when the other stores return. That return changes store liveness, and so queues the postponed replicas again.
pub(super) fn postpone_elections_without_quorum(peers: &mut PeerTable) {
    let candidates = peers.awake_regions_where(Peer::is_campaigning_without_quorum);
    for region_id in candidates.iter().skip(ELECTIONS_MAX) {
        peers.get_mut(region_id).expect("an awake replica is in the table").postpone_election();
    }
}
