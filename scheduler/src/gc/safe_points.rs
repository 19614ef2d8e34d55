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
    /// The keyspace's txn safe point, which restricts transactions ([`SafePoints::txn`]).
    pub txn: u64,
    /// The keyspace's gc safe point, below which versions may be gone ([`SafePoints::gc`]).
    pub gc: u64,
}

/// Identifies a barrier. Service safe points of the legacy API are barriers too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BarrierName {
    /// Whether the barrier was set for all keyspaces at once. Such barriers are listed separately, but otherwise
    /// behave like cluster barriers.
    pub is_global: bool,
    /// A cluster barrier also holds back every keyspace.
    pub scope: GcScope,
    pub name: String,
}

impl BarrierName {
    /// Names a barrier of the whole cluster.
    pub fn new(name: &str) -> BarrierName {
        BarrierName::scoped(None, name)
    }

    /// Names a barrier of a keyspace, or of the cluster if `scope` is `None`.
    pub fn scoped(scope: GcScope, name: &str) -> BarrierName {
        BarrierName { is_global: false, scope, name: name.to_string() }
    }

    /// Names a barrier for all keyspaces at once.
    pub fn global(name: &str) -> BarrierName {
        BarrierName { is_global: true, ..BarrierName::new(name) }
    }

    /// Whether this names the cluster's internal [`GC_WORKER_SERVICE`] barrier.
    pub fn is_gc_worker(&self) -> bool {
        self.name == GC_WORKER_SERVICE && !self.is_global && self.scope.is_none()
    }
}

/// Formats as `backup` for the cluster, and as `keyspace-7:backup` for a keyspace.
impl fmt::Display for BarrierName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scope {
            Some(keyspace) => write!(formatter, "keyspace-{keyspace}:{}", self.name),
            None => formatter.write_str(&self.name),
        }
    }
}

/// Keeps the txn safe point from passing a timestamp at which a client still needs to read.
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
        if ttl_seconds == i64::MAX {
            return Barrier { ts, expires_ms: None };
        }

        // A negative TTL expires at once, and one that overflows never expires.
        let ttl_ms = u64::try_from(ttl_seconds).unwrap_or(0).checked_mul(1_000);
        Barrier { ts, expires_ms: ttl_ms.map(|ttl_ms| wall_ms.saturating_add(ttl_ms)) }
    }

    /// Whether the barrier has not expired.
    pub fn is_active(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires| wall_ms < expires)
    }

    /// The remaining lifetime, rounded down so that clients do not rely on the barrier for too long.
    pub fn seconds_left(&self, wall_ms: u64) -> i64 {
        let Some(expires_ms) = self.expires_ms else { return i64::MAX };
        let seconds = expires_ms.saturating_sub(wall_ms) / 1_000;
        i64::try_from(seconds).unwrap_or(i64::MAX)
    }
}

/// The safe points and barriers of the cluster and its keyspaces.
///
/// **Invariant.** The gc safe point is never above the txn safe point, and neither decreases.
/// Checked by `raising_the_gc_safe_point_raises_the_txn_safe_point`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    txn: u64,
    gc: u64,
    barriers: BTreeMap<BarrierName, Barrier>,
    /// The latest target of a client that drives garbage collection, stored as the barrier [`GC_WORKER_SERVICE`].
    client_target: Option<Barrier>,
    keyspaces: BTreeMap<u32, KeyspaceSafePoints>,
}

impl SafePoints {
    /// Returns the safe points and barriers that apply to `scope`. A keyspace's safe points are never below the
    /// cluster's.
    pub fn for_scope(&self, scope: GcScope) -> SafePoints {
        let Some(keyspace) = scope else { return self.clone() };
        let KeyspaceSafePoints { txn, gc } = self.for_keyspace(keyspace);

        let applies = |name: &BarrierName| {
            name.scope.is_none() || (name.scope == scope && name.name != GC_WORKER_SERVICE)
        };
        let barriers = self.barriers.iter().filter(|(name, _)| applies(name));
        let barriers = barriers.map(|(name, barrier)| (name.clone(), *barrier)).collect();
        SafePoints { txn, gc, barriers, ..SafePoints::default() }
    }

    /// Returns the safe points of each of `keyspaces`, with only its own barriers. [`SafePoints::for_scope`] would
    /// copy the cluster's barriers for each keyspace, which can take gigabytes.
    pub fn by_keyspace(&self, keyspaces: impl Iterator<Item = u32>) -> BTreeMap<u32, SafePoints> {
        let mut by_keyspace = BTreeMap::new();
        for id in keyspaces {
            let KeyspaceSafePoints { txn, gc } = self.for_keyspace(id);
            by_keyspace.insert(id, SafePoints { txn, gc, ..SafePoints::default() });
        }

        for (name, barrier) in &self.barriers {
            if name.name == GC_WORKER_SERVICE {
                continue;
            }
            if let Some(safe_points) = name.scope.and_then(|id| by_keyspace.get_mut(&id)) {
                safe_points.barriers.insert(name.clone(), *barrier);
            }
        }
        by_keyspace
    }

    /// The safe points of a keyspace.
    pub fn for_keyspace(&self, keyspace: u32) -> KeyspaceSafePoints {
        let stored = self.keyspaces.get(&keyspace).copied().unwrap_or_default();
        KeyspaceSafePoints { txn: stored.txn.max(self.txn), gc: stored.gc.max(self.gc) }
    }

    /// Applies a keyspace's persisted safe points.
    pub fn install_keyspace(&mut self, keyspace: u32, points: KeyspaceSafePoints) {
        let old = self.keyspaces.insert(keyspace, points).unwrap_or_default();
        assert!(
            points.txn >= old.txn && points.gc >= old.gc,
            "safe points decreased from {old:?} to {points:?}"
        );
    }

    /// The txn safe point. No transaction that began at or below it may read or lock. It is 0 until first raised.
    pub fn txn(&self) -> u64 {
        self.txn
    }

    /// The gc safe point. Versions that are invisible at or above it may be gone. It is 0 until first raised.
    pub fn gc(&self) -> u64 {
        self.gc
    }

    /// The active barriers.
    pub fn barriers(&self, wall_ms: u64) -> impl Iterator<Item = (&BarrierName, &Barrier)> {
        self.barriers.iter().filter(move |(_, barrier)| barrier.is_active(wall_ms))
    }

    /// Expired barriers that are still on disk.
    pub fn expired_barriers(&self, wall_ms: u64) -> impl Iterator<Item = BarrierName> {
        let client_target =
            self.client_target.iter().map(|barrier| (BarrierName::new(GC_WORKER_SERVICE), barrier));
        let barriers = self.barriers.iter().map(|(name, barrier)| (name.clone(), barrier));
        barriers
            .chain(client_target)
            .filter(move |(_, barrier)| !barrier.is_active(wall_ms))
            .map(|(name, _)| name)
    }

    /// The latest target of a client that drives collection, unless it has expired.
    pub fn client_target_ts(&self, wall_ms: u64) -> Option<u64> {
        self.client_target
            .filter(|client_target| client_target.is_active(wall_ms))
            .map(|client_target| client_target.ts)
    }

    /// Looks up an active barrier.
    pub fn barrier(&self, name: &BarrierName, wall_ms: u64) -> Option<Barrier> {
        self.barriers.get(name).copied().filter(|barrier| barrier.is_active(wall_ms))
    }

    /// The active barrier with the lowest timestamp.
    pub fn lowest_barrier(&self, wall_ms: u64) -> Option<(&BarrierName, Barrier)> {
        let lowest = self.barriers(wall_ms).min_by_key(|(_, barrier)| barrier.ts);
        lowest.map(|(name, barrier)| (name, *barrier))
    }

    /// Returns how far the txn safe point may rise towards `target`, and the blocking barrier, if any.
    pub fn clamp_to_barriers(&self, target: u64, wall_ms: u64) -> (u64, Option<&BarrierName>) {
        match self.lowest_barrier(wall_ms) {
            Some((name, barrier)) if barrier.ts < target => (barrier.ts.max(self.txn), Some(name)),
            _ => (target.max(self.txn), None),
        }
    }

    /// Applies a persisted gc safe point, raising the txn safe point to match.
    pub fn install_gc(&mut self, gc: u64) {
        assert!(gc >= self.gc, "the gc safe point decreased from {} to {gc}", self.gc);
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
            self.barriers.insert(name, barrier);
        }
    }

    pub fn remove_barrier(&mut self, name: &BarrierName) {
        if name.is_gc_worker() {
            self.client_target = None;
        } else {
            self.barriers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_unexpired_barrier_holds_the_safe_point() {
        let mut safe_points = SafePoints::default();
        assert_eq!(safe_points.clamp_to_barriers(90, 0), (90, None));

        safe_points.install_barrier(BarrierName::new("backup"), Barrier::with_ttl(50, 10, 1_000));
        safe_points
            .install_barrier(BarrierName::new("feed"), Barrier::with_ttl(70, i64::MAX, 1_000));
        let backup = BarrierName::new("backup");
        let feed = BarrierName::new("feed");

        assert_eq!(safe_points.clamp_to_barriers(90, 10_999), (50, Some(&backup)));
        assert_eq!(safe_points.clamp_to_barriers(40, 10_999), (40, None));
        assert_eq!(
            safe_points.clamp_to_barriers(90, 11_000),
            (70, Some(&feed)),
            "the lower one has expired"
        );
        assert_eq!(safe_points.expired_barriers(11_000).collect::<Vec<_>>(), [backup]);

        safe_points.install_txn(80);
        assert_eq!(
            safe_points.clamp_to_barriers(90, 11_000),
            (80, Some(&feed)),
            "a safe point never decreases"
        );

        safe_points.remove_barrier(&feed);
        assert_eq!(safe_points.clamp_to_barriers(90, 11_000), (90, None));
    }

    #[test]
    fn the_gc_target_of_a_client_is_not_a_barrier() {
        let mut safe_points = SafePoints::default();
        let driver = BarrierName::new(GC_WORKER_SERVICE);
        safe_points.install_barrier(driver.clone(), Barrier::with_ttl(50, 10, 1_000));

        assert_eq!(
            (safe_points.barriers(1_000).count(), safe_points.clamp_to_barriers(90, 1_000)),
            (0, (90, None))
        );
        assert_eq!(
            (safe_points.client_target_ts(10_999), safe_points.client_target_ts(11_000)),
            (Some(50), None)
        );
        assert_eq!(safe_points.expired_barriers(11_000).next().as_ref(), Some(&driver));

        safe_points.remove_barrier(&driver);
        assert_eq!(safe_points.expired_barriers(11_000).count(), 0);
    }

    #[test]
    fn the_time_left_of_a_barrier_is_reported_in_whole_seconds() {
        assert_eq!(Barrier::with_ttl(1, 10, 1_000).seconds_left(1_001), 9);
        assert_eq!(Barrier::with_ttl(1, 10, 1_000).seconds_left(90_000), 0);
        assert_eq!(Barrier::with_ttl(1, i64::MAX, 1_000).seconds_left(90_000), i64::MAX);
        assert!(!Barrier::with_ttl(1, 0, 1_000).is_active(1_000));
    }

    #[test]
    fn raising_the_gc_safe_point_raises_the_txn_safe_point() {
        let mut safe_points = SafePoints::default();
        safe_points.install_gc(7);
        assert_eq!((safe_points.gc(), safe_points.txn()), (7, 7));
        safe_points.install_txn(5);
        assert_eq!(safe_points.txn(), 7);
    }
}
