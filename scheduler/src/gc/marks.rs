//! The two safe points, and the barriers that whoever needs older data has put before them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The name under which clients that drive collection speak of it as of a service.
///
/// A barrier of this name is no barrier to clients, who neither put it up nor see it: it stands where the last of them
/// has wanted collection to go, and the cluster goes no further by itself. That of a keyspace is a barrier to
/// the cluster.
pub const DRIVER: &str = "gc_worker";

/// What a call is about: the keyspace of this number, or the cluster.
pub type Scope = Option<u32>;

/// The safe points to which clients have raised a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Points {
    /// See [`Marks::txn`].
    pub txn: u64,
    /// See [`Marks::gc`].
    pub gc: u64,
}

/// Who has put up a barrier. Services of the older calls and barriers of the newer ones are the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BarrierName {
    /// For all keyspaces at once: listed apart, and otherwise the same.
    pub is_global: bool,
    /// A barrier of the cluster holds every keyspace, too.
    pub scope: Scope,
    /// As its owner calls it.
    pub name: String,
}

impl BarrierName {
    /// A barrier of the cluster.
    pub fn of(name: &str) -> BarrierName {
        BarrierName::within(None, name)
    }

    /// A barrier of a scope.
    pub fn within(scope: Scope, name: &str) -> BarrierName {
        BarrierName { is_global: false, scope, name: name.to_string() }
    }

    /// A barrier for all keyspaces at once.
    pub fn global(name: &str) -> BarrierName {
        BarrierName { is_global: true, ..BarrierName::of(name) }
    }

    /// Whether it is the cluster's [`DRIVER`].
    pub fn is_driver(&self) -> bool {
        self.name == DRIVER && !self.is_global && self.scope.is_none()
    }
}

/// `backup`, or `keyspace-7:backup`.
impl fmt::Display for BarrierName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scope {
            Some(keyspace) => write!(formatter, "keyspace-{keyspace}:{}", self.name),
            None => formatter.write_str(&self.name),
        }
    }
}

/// Everything from `ts` on is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    /// The oldest timestamp that is needed.
    pub ts: u64,
    /// When it falls by itself, in milliseconds since 1970; nothing: never.
    pub expires_ms: Option<u64>,
}

impl Barrier {
    /// One that stands for so many seconds; the largest number is for ever.
    pub fn standing(ts: u64, ttl_seconds: i64, wall_ms: u64) -> Barrier {
        let lasting = u64::try_from(ttl_seconds).unwrap_or(0).checked_mul(1_000);
        let expires_ms =
            lasting.filter(|_| ttl_seconds != i64::MAX).map(|ms| wall_ms.saturating_add(ms));
        Barrier { ts, expires_ms }
    }

    /// Whether it still stands.
    pub fn stands(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires| wall_ms < expires)
    }

    /// What is left of its time, in seconds as the wire has them: whole ones, so that nobody relies on it for too long.
    pub fn seconds_left(&self, wall_ms: u64) -> i64 {
        let left = |expires: u64| expires.saturating_sub(wall_ms) / 1_000;
        self.expires_ms.map_or(i64::MAX, |expires| i64::try_from(left(expires)).unwrap_or(i64::MAX))
    }
}

/// See the head of this file. **Invariant.** The gc safe point is never above the txn safe point, and neither falls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    txn: u64,
    gc: u64,
    barriers: BTreeMap<BarrierName, Barrier>,
    /// The barrier called [`DRIVER`].
    driven: Option<Barrier>,
    keyspaces: BTreeMap<u32, Points>,
}

impl Marks {
    /// The marks as the clients of a scope see them. Those of a keyspace are never below those of the cluster.
    pub fn of(&self, scope: Scope) -> Marks {
        let Some(keyspace) = scope else { return self.clone() };
        let Points { txn, gc } = self.points(keyspace);
        let holds = |name: &BarrierName| {
            name.scope.is_none() || (name.scope == scope && name.name != DRIVER)
        };
        let barriers = self.barriers.iter().filter(|(name, _)| holds(name));
        let barriers = barriers.map(|(name, barrier)| (name.clone(), *barrier)).collect();
        Marks { txn, gc, barriers, ..Marks::default() }
    }

    /// The safe points of a keyspace.
    pub fn points(&self, keyspace: u32) -> Points {
        let own = self.keyspaces.get(&keyspace).copied().unwrap_or_default();
        Points { txn: own.txn.max(self.txn), gc: own.gc.max(self.gc) }
    }

    /// Reports that the safe points of a keyspace are durable.
    pub fn install_points(&mut self, keyspace: u32, points: Points) {
        self.keyspaces.insert(keyspace, points);
    }

    /// No transaction that began at or below it may read or lock.
    pub fn txn(&self) -> u64 {
        self.txn
    }

    /// Versions that no read at or above it sees may be gone.
    pub fn gc(&self) -> u64 {
        self.gc
    }

    /// Barriers that stand.
    pub fn barriers(&self, wall_ms: u64) -> impl Iterator<Item = (&BarrierName, &Barrier)> {
        self.barriers.iter().filter(move |(_, barrier)| barrier.stands(wall_ms))
    }

    /// Those that have fallen by themselves and are still on disk.
    pub fn fallen(&self, wall_ms: u64) -> impl Iterator<Item = BarrierName> {
        let driven = self.driven.iter().map(|barrier| (BarrierName::of(DRIVER), barrier));
        let all = self.barriers.iter().map(|(name, barrier)| (name.clone(), barrier));
        all.chain(driven).filter(move |(_, it)| !it.stands(wall_ms)).map(|(name, _)| name)
    }

    /// Up to where clients that drive collection have wanted it to go.
    pub fn driven_to(&self, wall_ms: u64) -> Option<u64> {
        self.driven.filter(|driven| driven.stands(wall_ms)).map(|driven| driven.ts)
    }

    /// The barrier of that name, if it stands.
    pub fn barrier(&self, name: &BarrierName, wall_ms: u64) -> Option<Barrier> {
        self.barriers.get(name).copied().filter(|barrier| barrier.stands(wall_ms))
    }

    /// The lowest barrier.
    pub fn lowest(&self, wall_ms: u64) -> Option<(&BarrierName, Barrier)> {
        let lowest = self.barriers(wall_ms).min_by_key(|(_, barrier)| barrier.ts);
        lowest.map(|(name, barrier)| (name, *barrier))
    }

    /// How far the txn safe point may rise towards `wanted`, and which barrier holds it if that is not all the way.
    pub fn reach(&self, wanted: u64, wall_ms: u64) -> (u64, Option<&BarrierName>) {
        match self.lowest(wall_ms) {
            Some((name, barrier)) if barrier.ts < wanted => (barrier.ts.max(self.txn), Some(name)),
            _ => (wanted.max(self.txn), None),
        }
    }

    /// Reports that the gc safe point is durable at `gc`, and the other at least there.
    pub fn install_gc(&mut self, gc: u64) {
        assert!(gc >= self.gc, "the gc safe point goes back from {} to {gc}", self.gc);
        self.gc = gc;
        self.txn = self.txn.max(gc);
    }

    /// Reports that the txn safe point is durable at `txn`.
    pub fn install_txn(&mut self, txn: u64) {
        // Rows are read in any order, and the row of the other mark may be above.
        self.txn = self.txn.max(txn);
    }

    /// Reports that a barrier is durable.
    pub fn install_barrier(&mut self, name: BarrierName, barrier: Barrier) {
        match name.is_driver() {
            true => self.driven = Some(barrier),
            false => drop(self.barriers.insert(name, barrier)),
        }
    }

    /// Reports that a barrier is gone.
    pub fn remove_barrier(&mut self, name: &BarrierName) {
        match name.is_driver() {
            true => self.driven = None,
            false => drop(self.barriers.remove(name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_barrier_that_stands_holds_the_safe_point() {
        let mut marks = Marks::default();
        assert_eq!(marks.reach(90, 0), (90, None));
        marks.install_barrier(BarrierName::of("backup"), Barrier::standing(50, 10, 1_000));
        marks.install_barrier(BarrierName::of("feed"), Barrier::standing(70, i64::MAX, 1_000));
        let (backup, feed) = (BarrierName::of("backup"), BarrierName::of("feed"));
        assert_eq!(marks.reach(90, 10_999), (50, Some(&backup)));
        assert_eq!(marks.reach(40, 10_999), (40, None));
        assert_eq!(marks.reach(90, 11_000), (70, Some(&feed)), "the lower one has expired");
        assert_eq!(marks.fallen(11_000).collect::<Vec<_>>(), [backup]);
        marks.install_txn(80);
        assert_eq!(marks.reach(90, 11_000), (80, Some(&feed)), "a mark does not fall");
        marks.remove_barrier(&feed);
        assert_eq!(marks.reach(90, 11_000), (90, None));
    }

    #[test]
    fn where_clients_want_collection_to_go_is_no_barrier() {
        let (mut marks, driver) = (Marks::default(), BarrierName::of(DRIVER));
        marks.install_barrier(driver.clone(), Barrier::standing(50, 10, 1_000));
        assert_eq!((marks.barriers(1_000).count(), marks.reach(90, 1_000)), (0, (90, None)));
        assert_eq!((marks.driven_to(10_999), marks.driven_to(11_000)), (Some(50), None));
        assert_eq!(marks.fallen(11_000).next().as_ref(), Some(&driver));
        marks.remove_barrier(&driver);
        assert_eq!(marks.fallen(11_000).count(), 0);
    }

    #[test]
    fn time_left_is_told_in_whole_seconds() {
        assert_eq!(Barrier::standing(1, 10, 1_000).seconds_left(1_001), 9);
        assert_eq!(Barrier::standing(1, 10, 1_000).seconds_left(90_000), 0);
        assert_eq!(Barrier::standing(1, i64::MAX, 1_000).seconds_left(90_000), i64::MAX);
        assert!(!Barrier::standing(1, 0, 1_000).stands(1_000));
    }

    #[test]
    fn raising_one_mark_takes_the_other_along() {
        let mut marks = Marks::default();
        marks.install_gc(7);
        assert_eq!((marks.gc(), marks.txn()), (7, 7));
        marks.install_txn(5);
        assert_eq!(marks.txn(), 7);
    }
}
