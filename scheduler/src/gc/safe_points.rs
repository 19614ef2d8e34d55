//! The two safe points, and the barriers by which clients that need older data hold them back.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The service name used by clients that drive collection.
///
/// A barrier with this name is internal: clients neither set nor see it. It records the latest client target, which
/// automatic collection does not pass. A keyspace's target acts as a barrier for the cluster.
pub(crate) const GC_WORKER_SERVICE: &str = "gc_worker";

/// A keyspace id, or `None` for the whole cluster.
pub type GcScope = Option<u32>;

/// The safe points to which clients have raised a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceSafePoints {
    /// See [`SafePoints::txn`].
    pub txn: u64,
    /// See [`SafePoints::gc`].
    pub gc: u64,
}

/// Identifies a barrier. Service safe points of the legacy API are barriers too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BarrierName {
    /// Set for all keyspaces at once. Such barriers are listed separately but behave the same.
    pub is_global: bool,
    /// A cluster barrier also holds back every keyspace.
    pub scope: GcScope,
    pub name: String,
}

impl BarrierName {
    /// A barrier of the cluster.
    pub fn new(name: &str) -> BarrierName {
        BarrierName::scoped(None, name)
    }

    /// A barrier of a scope.
    pub fn scoped(scope: GcScope, name: &str) -> BarrierName {
        BarrierName { is_global: false, scope, name: name.to_string() }
    }

    /// A barrier for all keyspaces at once.
    pub fn global(name: &str) -> BarrierName {
        BarrierName { is_global: true, ..BarrierName::new(name) }
    }

    /// Whether it is the cluster's [`GC_WORKER_SERVICE`].
    pub fn is_gc_worker(&self) -> bool {
        self.name == GC_WORKER_SERVICE && !self.is_global && self.scope.is_none()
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
    /// The expiry in Unix milliseconds; `None` for never.
    pub expires_ms: Option<u64>,
}

impl Barrier {
    /// A barrier that expires after `ttl_seconds`; `i64::MAX` means never.
    pub fn with_ttl(ts: u64, ttl_seconds: i64, wall_ms: u64) -> Barrier {
        let lasting = u64::try_from(ttl_seconds).unwrap_or(0).checked_mul(1_000);
        let expires_ms =
            lasting.filter(|_| ttl_seconds != i64::MAX).map(|ms| wall_ms.saturating_add(ms));
        Barrier { ts, expires_ms }
    }

    /// Whether the barrier has not expired.
    pub fn is_active(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires| wall_ms < expires)
    }

    /// The remaining lifetime, rounded down so that clients do not rely on the barrier for too long.
    pub fn seconds_left(&self, wall_ms: u64) -> i64 {
        let left = |expires: u64| expires.saturating_sub(wall_ms) / 1_000;
        self.expires_ms.map_or(i64::MAX, |expires| i64::try_from(left(expires)).unwrap_or(i64::MAX))
    }
}

/// Safe points and barriers. **Invariant.** The gc safe point is never above the txn safe point, and neither falls.
/// Checked by `raising_one_mark_takes_the_other_along`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    txn: u64,
    gc: u64,
    barriers: BTreeMap<BarrierName, Barrier>,
    /// The barrier called [`GC_WORKER_SERVICE`].
    client_target: Option<Barrier>,
    keyspaces: BTreeMap<u32, KeyspaceSafePoints>,
}

impl SafePoints {
    /// The view from `scope`. A keyspace's safe points are never below the cluster's.
    pub fn for_scope(&self, scope: GcScope) -> SafePoints {
        let Some(keyspace) = scope else { return self.clone() };
        let KeyspaceSafePoints { txn, gc } = self.for_keyspace(keyspace);
        let holds = |name: &BarrierName| {
            name.scope.is_none() || (name.scope == scope && name.name != GC_WORKER_SERVICE)
        };
        let barriers = self.barriers.iter().filter(|(name, _)| holds(name));
        let barriers = barriers.map(|(name, barrier)| (name.clone(), *barrier)).collect();
        SafePoints { txn, gc, barriers, ..SafePoints::default() }
    }

    /// Returns the safe points and the own barriers of each of `keyspaces`. [`SafePoints::for_scope`] would copy the cluster's
    /// barriers for each of them, which can take gigabytes.
    pub fn by_keyspace(&self, keyspaces: impl Iterator<Item = u32>) -> BTreeMap<u32, SafePoints> {
        let mut all = BTreeMap::new();
        for id in keyspaces {
            let KeyspaceSafePoints { txn, gc } = self.for_keyspace(id);
            all.insert(id, SafePoints { txn, gc, ..SafePoints::default() });
        }
        for (name, barrier) in
            self.barriers.iter().filter(|(name, _)| name.name != GC_WORKER_SERVICE)
        {
            if let Some(marks) = name.scope.and_then(|id| all.get_mut(&id)) {
                marks.barriers.insert(name.clone(), *barrier);
            }
        }
        all
    }

    /// The safe points of a keyspace.
    pub fn for_keyspace(&self, keyspace: u32) -> KeyspaceSafePoints {
        let own = self.keyspaces.get(&keyspace).copied().unwrap_or_default();
        KeyspaceSafePoints { txn: own.txn.max(self.txn), gc: own.gc.max(self.gc) }
    }

    /// Applies a keyspace's persisted safe points.
    pub fn install_keyspace(&mut self, keyspace: u32, points: KeyspaceSafePoints) {
        let old = self.keyspaces.insert(keyspace, points).unwrap_or_default();
        assert!(points.txn >= old.txn && points.gc >= old.gc, "{old:?} go back to {points:?}");
    }

    /// The txn safe point. No transaction that began at or below it may read or lock.
    pub fn txn(&self) -> u64 {
        self.txn
    }

    /// The gc safe point. Versions that are invisible at or above it may be gone.
    pub fn gc(&self) -> u64 {
        self.gc
    }

    /// The active barriers.
    pub fn barriers(&self, wall_ms: u64) -> impl Iterator<Item = (&BarrierName, &Barrier)> {
        self.barriers.iter().filter(move |(_, barrier)| barrier.is_active(wall_ms))
    }

    /// Expired barriers that are still on disk.
    pub fn expired_barriers(&self, wall_ms: u64) -> impl Iterator<Item = BarrierName> {
        let driven =
            self.client_target.iter().map(|barrier| (BarrierName::new(GC_WORKER_SERVICE), barrier));
        let all = self.barriers.iter().map(|(name, barrier)| (name.clone(), barrier));
        all.chain(driven).filter(move |(_, it)| !it.is_active(wall_ms)).map(|(name, _)| name)
    }

    /// The latest target of a client that drives collection, unless it has expired.
    pub fn client_target_ts(&self, wall_ms: u64) -> Option<u64> {
        self.client_target.filter(|driven| driven.is_active(wall_ms)).map(|driven| driven.ts)
    }

    /// Looks up an active barrier.
    pub fn barrier(&self, name: &BarrierName, wall_ms: u64) -> Option<Barrier> {
        self.barriers.get(name).copied().filter(|barrier| barrier.is_active(wall_ms))
    }

    /// The lowest barrier.
    pub fn lowest_barrier(&self, wall_ms: u64) -> Option<(&BarrierName, Barrier)> {
        let lowest = self.barriers(wall_ms).min_by_key(|(_, barrier)| barrier.ts);
        lowest.map(|(name, barrier)| (name, *barrier))
    }

    /// Returns how far the txn safe point may rise towards `wanted`, and the blocking barrier, if any.
    pub fn clamp_to_barriers(&self, wanted: u64, wall_ms: u64) -> (u64, Option<&BarrierName>) {
        match self.lowest_barrier(wall_ms) {
            Some((name, barrier)) if barrier.ts < wanted => (barrier.ts.max(self.txn), Some(name)),
            _ => (wanted.max(self.txn), None),
        }
    }

    /// Applies a persisted gc safe point, raising the txn safe point to match.
    pub fn install_gc(&mut self, gc: u64) {
        assert!(gc >= self.gc, "the gc safe point goes back from {} to {gc}", self.gc);
        self.gc = gc;
        self.txn = self.txn.max(gc);
    }

    /// Applies a persisted txn safe point.
    pub fn install_txn(&mut self, txn: u64) {
        // Rows load in any order, and the gc safe point's row may be higher.
        self.txn = self.txn.max(txn);
    }

    /// Applies a persisted barrier.
    pub fn install_barrier(&mut self, name: BarrierName, barrier: Barrier) {
        if name.is_gc_worker() {
            self.client_target = Some(barrier);
        } else {
            drop(self.barriers.insert(name, barrier))
        }
    }

    pub fn remove_barrier(&mut self, name: &BarrierName) {
        if name.is_gc_worker() {
            self.client_target = None;
        } else {
            drop(self.barriers.remove(name))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_barrier_that_stands_holds_the_safe_point() {
        let mut marks = SafePoints::default();
        assert_eq!(marks.clamp_to_barriers(90, 0), (90, None));
        marks.install_barrier(BarrierName::new("backup"), Barrier::with_ttl(50, 10, 1_000));
        marks.install_barrier(BarrierName::new("feed"), Barrier::with_ttl(70, i64::MAX, 1_000));
        let backup = BarrierName::new("backup");
        let feed = BarrierName::new("feed");
        assert_eq!(marks.clamp_to_barriers(90, 10_999), (50, Some(&backup)));
        assert_eq!(marks.clamp_to_barriers(40, 10_999), (40, None));
        assert_eq!(
            marks.clamp_to_barriers(90, 11_000),
            (70, Some(&feed)),
            "the lower one has expired"
        );
        assert_eq!(marks.expired_barriers(11_000).collect::<Vec<_>>(), [backup]);
        marks.install_txn(80);
        assert_eq!(marks.clamp_to_barriers(90, 11_000), (80, Some(&feed)), "a mark does not fall");
        marks.remove_barrier(&feed);
        assert_eq!(marks.clamp_to_barriers(90, 11_000), (90, None));
    }

    #[test]
    fn where_clients_want_collection_to_go_is_no_barrier() {
        let mut marks = SafePoints::default();
        let driver = BarrierName::new(GC_WORKER_SERVICE);
        marks.install_barrier(driver.clone(), Barrier::with_ttl(50, 10, 1_000));
        assert_eq!(
            (marks.barriers(1_000).count(), marks.clamp_to_barriers(90, 1_000)),
            (0, (90, None))
        );
        assert_eq!(
            (marks.client_target_ts(10_999), marks.client_target_ts(11_000)),
            (Some(50), None)
        );
        assert_eq!(marks.expired_barriers(11_000).next().as_ref(), Some(&driver));
        marks.remove_barrier(&driver);
        assert_eq!(marks.expired_barriers(11_000).count(), 0);
    }

    #[test]
    fn time_left_is_told_in_whole_seconds() {
        assert_eq!(Barrier::with_ttl(1, 10, 1_000).seconds_left(1_001), 9);
        assert_eq!(Barrier::with_ttl(1, 10, 1_000).seconds_left(90_000), 0);
        assert_eq!(Barrier::with_ttl(1, i64::MAX, 1_000).seconds_left(90_000), i64::MAX);
        assert!(!Barrier::with_ttl(1, 0, 1_000).is_active(1_000));
    }

    #[test]
    fn raising_one_mark_takes_the_other_along() {
        let mut marks = SafePoints::default();
        marks.install_gc(7);
        assert_eq!((marks.gc(), marks.txn()), (7, 7));
        marks.install_txn(5);
        assert_eq!(marks.txn(), 7);
    }
}
