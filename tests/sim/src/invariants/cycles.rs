//! Invariants of deadlock detection, checked against a global view of the lock waits on all stores.
//!
//! 1. Every 100 ms [`DeadlockInvariants::check_waits`] gets all waits with their current lock holders, and tracks how
//!    long each has been unchanged. A cycle whose waits are all `CYCLE_AGE_MAX` old should have been broken: every wait
//!    is reported twice a second, and the last report closes the cycle.
//! 2. A cycle that the detector reports must consist of waits that existed
//!    ([`DeadlockInvariants::check_reported_cycle`]).
//!
//! # Which waits count
//!
//! A wait's age is measured from the latest of these events. It counts only while all three conditions hold, because
//! the design promises nothing otherwise:
//!
//! * The wait began, or the lock passed to its current holder. The wait is then reported again.
//! * Its store is working and got a connection to the detector that does not lag by seconds: the detector knows only
//!   the waits that reach it. A broken connection is reopened after 200 ms.
//! * The detector became the only store that leads the region of the empty key, and is not paused: a new detector knows
//!   no waits, and two detectors each know only some.
//!
//! A wait does not count unless its store has led the key's region in one term throughout. Otherwise locks have come
//! and gone elsewhere, and the store does not know the holder. Such a wait times out, as it would without a detector.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_proto::deadlock::{DeadlockResponse, WaitForEntry};
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;
use skerry_storage::txn::deadlock::EDGE_TTL;
use skerry_storage::txn::error::WaitEdge;

use super::{CYCLES_BREAK, InvariantViolation, NO_FALSE_DEADLOCK, ensure};
use crate::trace::{Moment, SECOND};

/// How long a cycle may last.
const CYCLE_AGE_MAX: Moment = SECOND;

/// How long ago a wait in a reported cycle may have ended. In the worst case its end was never reported, its last
/// report arrived two seconds late, and the detector's clock is slow.
const REPORTED_WAIT_AGE_MAX: Moment = EDGE_TTL.as_micros() as Moment * 21 / 20 + 2 * SECOND;

/// The detector's store number, that store's incarnation, and the term in which it leads.
pub type DetectorId = (usize, u64, u64);

/// A store's number, its incarnation, and the number of a wait on that store.
pub type WaitId = (usize, u64, u64);

/// A store's incarnation, and the number of its connection to the detector.
pub type ConnectionId = (u64, u64);

/// The id of a region that a store leads, and the term in which it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm(pub u64, pub u64);

/// A lock wait in progress.
#[derive(Clone, Debug)]
pub struct ActiveWait {
    pub id: WaitId,
    /// The transaction that waits.
    pub waiter: Ts,
    pub key: Key,
    /// The transaction that holds the lock.
    pub holder: Ts,
    /// `None` if the store does not lead the key's region.
    pub leader_term: Option<LeaderTerm>,
}

impl ActiveWait {
    fn store_number(&self) -> usize {
        let (store_number, ..) = self.id;
        store_number
    }
}

/// A value and the time of its last change.
#[derive(Clone, Copy, Debug, Default)]
struct Tracked<T> {
    value: T,
    since: Moment,
}

impl<T: PartialEq> Tracked<T> {
    fn update(&mut self, value: T, now: Moment) {
        if self.value != value {
            *self = Tracked { value, since: now };
        }
    }
}

/// The tracked state of a wait.
struct TrackedWait {
    holder: Tracked<Ts>,
    /// The term in which the wait began; `None` if the store has not led in that term throughout.
    leader_term: Option<LeaderTerm>,
}

/// Tracks the lock waits of all stores, and how long the detector has had to learn of each.
#[derive(Default)]
pub struct DeadlockInvariants {
    detector: Tracked<Option<DetectorId>>,
    /// Each store's connection to the detector, by store number.
    connections: Vec<Tracked<Option<ConnectionId>>>,
    waits: BTreeMap<WaitId, TrackedWait>,
    /// When each edge (waiter, key, holder) was last seen.
    seen: BTreeMap<(Ts, Bytes, Ts), Moment>,
}

impl DeadlockInvariants {
    /// Checks that no cycle among the current waits is too old. `connections` is indexed by store number, and holds
    /// `None` where the store or its connection is unhealthy.
    pub fn check_waits(
        &mut self,
        now: Moment,
        detector: Option<DetectorId>,
        connections: Vec<Option<ConnectionId>>,
        active_waits: Vec<ActiveWait>,
    ) -> Result<(), InvariantViolation> {
        self.detector.update(detector, now);
        self.connections.resize(connections.len(), Tracked::default());
        for (tracked, connection) in self.connections.iter_mut().zip(connections) {
            tracked.update(connection, now);
        }
        self.track_waits(&active_waits, now);
        self.seen.retain(|_, seen_at| now - *seen_at <= REPORTED_WAIT_AGE_MAX);

        let is_overdue = |wait: &&ActiveWait| {
            self.counted_since(wait).is_some_and(|since| now - since >= CYCLE_AGE_MAX)
        };
        let overdue_waits: Vec<&ActiveWait> = active_waits.iter().filter(is_overdue).collect();
        let Some(cycle) = find_cycle(&overdue_waits) else { return Ok(()) };

        let mut edges = Vec::new();
        for wait in cycle {
            let ActiveWait { waiter, key, holder, .. } = wait;
            let store = wait.store_number() + 1;
            edges.push(format!("{waiter} waits for {holder} at {key:?}, store {store}"));
        }
        Err(InvariantViolation { invariant: CYCLES_BREAK, details: edges.join("; ") })
    }

    /// Forgets the waits that have ended, and records the holder and the leader term of the others.
    fn track_waits(&mut self, active_waits: &[ActiveWait], now: Moment) {
        let active_ids: BTreeSet<_> = active_waits.iter().map(|wait| wait.id).collect();
        self.waits.retain(|id, _| active_ids.contains(id));

        for wait in active_waits {
            let tracked = self.waits.entry(wait.id).or_insert(TrackedWait {
                holder: Tracked { value: wait.holder, since: now },
                leader_term: wait.leader_term,
            });
            tracked.holder.update(wait.holder, now);
            if tracked.leader_term != wait.leader_term {
                tracked.leader_term = None;
            }
        }
    }

    /// Returns the time from which a wait's age is measured, or `None` if the detector need not know of the wait.
    fn counted_since(&self, wait: &ActiveWait) -> Option<Moment> {
        let connection = &self.connections[wait.store_number()];
        let tracked = &self.waits[&wait.id];
        if self.detector.value.is_none()
            || connection.value.is_none()
            || tracked.leader_term.is_none()
        {
            return None;
        }
        Some(self.detector.since.max(connection.since).max(tracked.holder.since))
    }

    /// Records that these waits exist now.
    pub fn record_edges(&mut self, edges: &[WaitEdge], now: Moment) {
        for edge in edges {
            self.seen.insert((edge.waiter, edge.key.clone(), edge.holder), now);
        }
    }

    /// Checks that a cycle that the detector reports is closed, and that each of its waits existed recently.
    pub fn check_reported_cycle(
        &self,
        response: &DeadlockResponse,
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let edges: Vec<&WaitForEntry> = response.entry.iter().chain(&response.wait_chain).collect();
        let next = edges.iter().cycle().skip(1);
        let is_closed = edges.iter().zip(next).all(|(edge, next)| edge.wait_for_txn == next.txn);

        let existed_recently = |edge: &&WaitForEntry| {
            let waiter = Ts::from(edge.txn);
            let holder = Ts::from(edge.wait_for_txn);
            let seen_at = self.seen.get(&(waiter, edge.key.clone(), holder));
            seen_at.is_some_and(|seen_at| now - seen_at <= REPORTED_WAIT_AGE_MAX)
        };

        let is_real = edges.len() >= 2 && is_closed && edges.iter().all(existed_recently);
        ensure(is_real, NO_FALSE_DEADLOCK, || format!("{response:?}"))
    }
}

/// Returns a cycle among the waits, if there is one. Runs a depth-first search from each wait back to its waiter.
fn find_cycle<'a>(waits: &[&'a ActiveWait]) -> Option<Vec<&'a ActiveWait>> {
    waits.iter().find_map(|first| {
        let mut reached = BTreeSet::from([first.holder]);
        let mut paths: Vec<Vec<&'a ActiveWait>> = vec![vec![*first]];
        while let Some(path) = paths.pop() {
            let last_holder = path.last().expect("a path is never empty").holder;
            if last_holder == first.waiter {
                return Some(path);
            }
            for next in waits.iter().filter(|next| next.waiter == last_holder) {
                if next.holder == first.waiter || reached.insert(next.holder) {
                    paths.push(path.iter().copied().chain([*next]).collect());
                }
            }
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::MILLISECOND;

    const DETECTOR: Option<DetectorId> = Some((0, 1, 6));
    const LEADER_TERM: LeaderTerm = LeaderTerm(2, 6);

    fn wait(store: usize, waiter: u64, holder: u64) -> ActiveWait {
        ActiveWait {
            id: (store, 1, waiter),
            waiter: Ts::from(waiter),
            key: Key::from_user_key(&[b'a' + holder as u8]),
            holder: Ts::from(holder),
            leader_term: Some(LEADER_TERM),
        }
    }

    /// 1 waits for 2 waits for 3 waits for 1, on two stores.
    fn cycle() -> Vec<ActiveWait> {
        vec![wait(0, 1, 2), wait(1, 2, 3), wait(1, 3, 1), wait(0, 4, 1)]
    }

    fn connections() -> Vec<Option<(u64, u64)>> {
        vec![Some((1, 1)), Some((1, 3))]
    }

    /// Checks every tenth of a second, and returns the tenth in which a cycle was first too old.
    fn first_violation(
        mut at: impl FnMut(Moment) -> (Option<DetectorId>, Vec<Option<(u64, u64)>>, Vec<ActiveWait>),
    ) -> Option<u64> {
        let mut cycles = DeadlockInvariants::default();
        (1..40).find(|tenth| {
            let now = tenth * 100 * MILLISECOND;
            let (detector, connections, waits) = at(*tenth);
            cycles.check_waits(now, detector, connections, waits).is_err()
        })
    }

    #[test]
    fn a_cycle_that_lasts_for_a_second_is_found() {
        assert_eq!(first_violation(|_| (DETECTOR, connections(), cycle())), Some(11));
        assert_eq!(
            first_violation(|_| (DETECTOR, connections(), cycle().split_off(1))),
            None,
            "it is open"
        );
    }

    #[test]
    fn time_begins_again_with_every_change_that_the_detector_has_to_hear_of() {
        let detector = |tenth| if tenth < 8 { DETECTOR } else { Some((1, 1, 7)) };
        assert_eq!(first_violation(|tenth| (detector(tenth), connections(), cycle())), Some(18));
        let connections_at =
            |tenth| if tenth < 6 { connections() } else { vec![Some((1, 1)), Some((1, 4))] };
        assert_eq!(first_violation(|tenth| (DETECTOR, connections_at(tenth), cycle())), Some(16));
        let waits_at = |tenth| match tenth {
            0..9 => vec![wait(0, 1, 9), wait(1, 2, 3), wait(1, 3, 1)],
            _ => cycle(),
        };
        assert_eq!(first_violation(|tenth| (DETECTOR, connections(), waits_at(tenth))), Some(19));
    }

    #[test]
    fn nothing_is_promised_without_a_detector_or_a_connection_or_where_another_store_has_led() {
        assert_eq!(first_violation(|_| (None, connections(), cycle())), None);
        assert_eq!(first_violation(|_| (DETECTOR, vec![Some((1, 1)), None], cycle())), None);
        let elsewhere = |tenth| {
            let mut cycle = cycle();
            cycle[1].leader_term = if tenth == 3 { None } else { Some(LEADER_TERM) };
            cycle
        };
        assert_eq!(first_violation(|tenth| (DETECTOR, connections(), elsewhere(tenth))), None);
    }

    #[test]
    fn a_named_cycle_must_be_closed_and_have_been_there() {
        let entry = |txn, wait_for_txn, key: &'static str| WaitForEntry {
            txn,
            wait_for_txn,
            key: key.into(),
            ..WaitForEntry::default()
        };
        let edge = |waiter: u64, holder: u64, key: &str| WaitEdge {
            waiter: Ts::from(waiter),
            holder: Ts::from(holder),
            key: Bytes::copy_from_slice(key.as_bytes()),
            tag: Bytes::new(),
            waited_ms: 0,
        };
        let mut cycles = DeadlockInvariants::default();
        cycles.record_edges(&[edge(1, 2, "b"), edge(2, 1, "a"), edge(3, 1, "a")], SECOND);
        let response = |refused, chain: &[WaitForEntry]| DeadlockResponse {
            entry: Some(refused),
            wait_chain: chain.to_vec(),
            ..DeadlockResponse::default()
        };
        let closed = response(entry(2, 1, "a"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&closed, 2 * SECOND).is_ok());
        assert!(cycles.check_reported_cycle(&closed, 9 * SECOND).is_err(), "that was long ago");
        let open = response(entry(3, 1, "a"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&open, SECOND).is_err());
        let made_up = response(entry(2, 1, "c"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&made_up, SECOND).is_err());
    }
}
