//! Invariants of deadlock detection, checked against a global view of the lock waits on all stores.
//!
//! 1. Every 100 ms [`DeadlockInvariants::check_waits`] gets all waits with their current lock holders, and tracks how long each has been
//!    unchanged. A cycle whose waits are all `CYCLE_AGE_MAX` old should have been broken: every wait is reported
//!    twice a second, and the last report closes the cycle.
//! 2. A cycle that the detector reports must consist of waits that existed ([`DeadlockInvariants::check_reported_cycle`]).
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
use skerry_storage::txn::lock_waits::LockWaitEdge;

use super::{CYCLES_BREAK, InvariantViolation, NO_FALSE_DEADLOCK, ensure};
use crate::trace::{Moment, SECOND};

/// How long a cycle may last.
const CYCLE_AGE_MAX: Moment = SECOND;

/// How long ago a wait in a reported cycle may have ended. In the worst case its end was never reported, its last
/// report arrived two seconds late, and the detector's clock is slow.
const REPORTED_WAIT_AGE_MAX: Moment = EDGE_TTL.as_micros() as Moment * 21 / 20 + 2 * SECOND;

/// The detector's store number, that store's life, and the term in which it leads.
pub type DetectorId = (usize, u64, u64);

/// A region that a store leads, and the term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm(pub u64, pub u64);

/// A lock wait in progress.
#[derive(Clone, Debug)]
pub struct ActiveWait {
    /// The store, its life, and the number of the wait there.
    pub id: (usize, u64, u64),
    /// The transaction that waits.
    pub waiter: Ts,
    pub key: Key,
    /// The transaction that holds the lock.
    pub holder: Ts,
    /// `None` if the store does not lead the key's region.
    pub leader_term: Option<LeaderTerm>,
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

#[derive(Default)]
pub struct DeadlockInvariants {
    detector: Tracked<Option<DetectorId>>,
    /// By store number: the store's life and the number of its connection to the detector.
    connections: Vec<Tracked<Option<(u64, u64)>>>,
    waits: BTreeMap<(usize, u64, u64), TrackedWait>,
    /// When each edge (waiter, key, holder) was last seen.
    seen: BTreeMap<(Ts, Bytes, Ts), Moment>,
}

impl DeadlockInvariants {
    /// Checks that no cycle among the current waits is too old. `conns` has each store's life and the number of its
    /// connection to the detector, if store and connection are healthy.
    pub fn check_waits(
        &mut self,
        now: Moment,
        host: Option<DetectorId>,
        conns: Vec<Option<(u64, u64)>>,
        standing: Vec<ActiveWait>,
    ) -> Result<(), InvariantViolation> {
        self.detector.update(host, now);
        self.connections.resize(conns.len(), Tracked::default());
        for (known, conn) in self.connections.iter_mut().zip(conns) {
            known.update(conn, now);
        }
        let waits: BTreeSet<_> = standing.iter().map(|standing| standing.id).collect();
        self.waits.retain(|id, _| waits.contains(id));
        for ActiveWait { id, holder, leader_term, .. } in &standing {
            let holder = Tracked { value: *holder, since: now };
            let fresh = TrackedWait { holder, leader_term: *leader_term };
            let known = self.waits.entry(*id).or_insert(fresh);
            known.holder.update(holder.value, now);
            known.leader_term = known.leader_term.filter(|before| Some(*before) == *leader_term);
        }
        self.seen.retain(|_, seen| now - *seen <= REPORTED_WAIT_AGE_MAX);
        let long = |standing: &&ActiveWait| {
            self.counted_since(standing).is_some_and(|since| now - since >= CYCLE_AGE_MAX)
        };
        let long: Vec<&ActiveWait> = standing.iter().filter(long).collect();
        let cycle = find_cycle(&long);
        ensure(cycle.is_none(), CYCLES_BREAK, || {
            let cycle = cycle.into_iter().flatten();
            let edges = cycle.map(|ActiveWait { id, waiter, key, holder, .. }| {
                format!("{waiter} waits for {holder} at {key:?}, store {}", id.0 + 1)
            });
            edges.collect::<Vec<_>>().join("; ")
        })
    }

    /// Returns since when a wait counts, or `None` if it does not.
    fn counted_since(&self, standing: &ActiveWait) -> Option<Moment> {
        let conn = &self.connections[standing.id.0];
        let known = &self.waits[&standing.id];
        let counts =
            self.detector.value.is_some() && conn.value.is_some() && known.leader_term.is_some();
        counts.then(|| self.detector.since.max(conn.since).max(known.holder.since))
    }

    /// Records that these waits exist now.
    pub fn record_edges(&mut self, edges: &[LockWaitEdge], now: Moment) {
        for edge in edges {
            let key = edge.key.user_key().expect("clients form their keys themselves");
            self.seen.insert((edge.waiter, key, edge.holder), now);
        }
    }

    /// Checks a cycle that the detector reports.
    pub fn check_reported_cycle(
        &self,
        answer: &DeadlockResponse,
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let edges: Vec<&WaitForEntry> = answer.entry.iter().chain(&answer.wait_chain).collect();
        let next = edges.iter().cycle().skip(1);
        let is_closed = edges.iter().zip(next).all(|(edge, next)| edge.wait_for_txn == next.txn);
        let was_there = |edge: &&WaitForEntry| {
            let waiter = Ts::from(edge.txn);
            let holder = Ts::from(edge.wait_for_txn);
            let seen = self.seen.get(&(waiter, edge.key.clone(), holder));
            seen.is_some_and(|seen| now - seen <= REPORTED_WAIT_AGE_MAX)
        };
        let is_true = edges.len() >= 2 && is_closed && edges.iter().all(was_there);
        ensure(is_true, NO_FALSE_DEADLOCK, || format!("{answer:?}"))
    }
}

/// Returns a cycle among the waits, if there is one.
fn find_cycle<'a>(waits: &[&'a ActiveWait]) -> Option<Vec<&'a ActiveWait>> {
    waits.iter().find_map(|first| {
        let mut reached = BTreeSet::from([first.holder]);
        let mut ways: Vec<Vec<&'a ActiveWait>> = vec![vec![*first]];
        while let Some(way) = ways.pop() {
            let end = way.last().expect("a way has a first step").holder;
            if end == first.waiter {
                return Some(way);
            }
            for next in waits.iter().filter(|next| next.waiter == end) {
                if next.holder == first.waiter || reached.insert(next.holder) {
                    ways.push(way.iter().copied().chain([*next]).collect());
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

    const HOST: Option<DetectorId> = Some((0, 1, 6));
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

    fn conns() -> Vec<Option<(u64, u64)>> {
        vec![Some((1, 1)), Some((1, 3))]
    }

    /// Checks every tenth of a second, and returns the tenth in which a cycle was first too old.
    fn found(
        mut at: impl FnMut(Moment) -> (Option<DetectorId>, Vec<Option<(u64, u64)>>, Vec<ActiveWait>),
    ) -> Option<u64> {
        let mut cycles = DeadlockInvariants::default();
        (1..40).find(|tenth| {
            let now = tenth * 100 * MILLISECOND;
            let (host, conns, standing) = at(*tenth);
            cycles.check_waits(now, host, conns, standing).is_err()
        })
    }

    #[test]
    fn a_cycle_that_lasts_for_a_second_is_found() {
        assert_eq!(found(|_| (HOST, conns(), cycle())), Some(11));
        assert_eq!(found(|_| (HOST, conns(), cycle().split_off(1))), None, "it is open");
    }

    #[test]
    fn time_begins_anew_with_every_change_that_the_detector_has_to_hear_of() {
        let host = |tenth| if tenth < 8 { HOST } else { Some((1, 1, 7)) };
        assert_eq!(found(|tenth| (host(tenth), conns(), cycle())), Some(18));
        let conn = |tenth| if tenth < 6 { conns() } else { vec![Some((1, 1)), Some((1, 4))] };
        assert_eq!(found(|tenth| (HOST, conn(tenth), cycle())), Some(16));
        let held = |tenth| match tenth {
            0..9 => vec![wait(0, 1, 9), wait(1, 2, 3), wait(1, 3, 1)],
            _ => cycle(),
        };
        assert_eq!(found(|tenth| (HOST, conns(), held(tenth))), Some(19));
    }

    #[test]
    fn nothing_is_promised_without_a_detector_or_a_connection_or_where_another_store_has_led() {
        assert_eq!(found(|_| (None, conns(), cycle())), None);
        assert_eq!(found(|_| (HOST, vec![Some((1, 1)), None], cycle())), None);
        let elsewhere = |tenth| {
            let mut cycle = cycle();
            cycle[1].leader_term = if tenth == 3 { None } else { Some(LEADER_TERM) };
            cycle
        };
        assert_eq!(found(|tenth| (HOST, conns(), elsewhere(tenth))), None);
    }

    #[test]
    fn a_named_cycle_must_be_closed_and_have_been_there() {
        let entry = |txn, wait_for_txn, key: &'static str| WaitForEntry {
            txn,
            wait_for_txn,
            key: key.into(),
            ..WaitForEntry::default()
        };
        let edge = |waiter: u64, holder: u64, key: &str| LockWaitEdge {
            waiter: Ts::from(waiter),
            holder: Ts::from(holder),
            key: Key::from_user_key(key.as_bytes()),
            tag: Bytes::new(),
            waited_ms: 0,
        };
        let mut cycles = DeadlockInvariants::default();
        cycles.record_edges(&[edge(1, 2, "b"), edge(2, 1, "a"), edge(3, 1, "a")], SECOND);
        let named = |refused, back: &[WaitForEntry]| DeadlockResponse {
            entry: Some(refused),
            wait_chain: back.to_vec(),
            ..DeadlockResponse::default()
        };
        let whole = named(entry(2, 1, "a"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&whole, 2 * SECOND).is_ok());
        assert!(cycles.check_reported_cycle(&whole, 9 * SECOND).is_err(), "that was long ago");
        let open = named(entry(3, 1, "a"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&open, SECOND).is_err());
        let made_up = named(entry(2, 1, "c"), &[entry(1, 2, "b")]);
        assert!(cycles.check_reported_cycle(&made_up, SECOND).is_err());
    }
}
