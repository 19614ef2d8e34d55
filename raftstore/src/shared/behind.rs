//! Tracks the replicas that lag far behind this store's leaders, and estimates when they will catch up.
//!
//! Leaders record the lag periodically ([`crate::peer`], module `log_gc`); `/status`, `/metrics` and `ctl health` show
//! it. Small lags are not recorded, since every replica has one under load.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use skerry_proto::types::{PeerId, RegionId, StoreId};

/// The lag in bytes at which a replica counts as far behind.
pub(crate) const FAR: u64 = 4 << 20;

/// How far behind a replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub store_id: StoreId,
    /// The size of the missing entries, or of the region if the replica needs a snapshot.
    pub bytes: u64,
    /// Whether the entries it needs are already truncated.
    pub needs_snapshot: bool,
    /// How fast the lag shrank between the last two checks.
    pub bytes_per_second: u64,
}

impl Lag {
    /// The estimated time to catch up, or `None` if the lag is not shrinking.
    pub fn remaining(&self) -> Option<Duration> {
        (self.bytes_per_second > 0)
            .then(|| Duration::from_secs(self.bytes.div_ceil(self.bytes_per_second)))
    }
}

/// Each lagging replica's latest lag, and when it was measured.
#[derive(Debug, Default)]
pub struct LagTracker(Mutex<BTreeMap<(RegionId, PeerId), (Lag, Duration)>>);

impl LagTracker {
    /// Records a replica's lag at `now`, and computes its catch-up rate. `None` means it is not far behind.
    pub(crate) fn note(&self, replica: (RegionId, PeerId), lag: Option<Lag>, now: Duration) {
        let mut all = self.0.lock().expect("no holder panics");
        let Some(lag) = lag else {
            all.remove(&replica);
            return;
        };
        let before =
            all.get(&replica).filter(|(before, _)| before.needs_snapshot == lag.needs_snapshot);
        let bytes_per_second = before.map_or(0, |(before, seen_at)| {
            let passed_ms = u64::try_from((now - *seen_at).as_millis()).unwrap_or(u64::MAX).max(1);
            before.bytes.saturating_sub(lag.bytes).saturating_mul(1_000) / passed_ms
        });
        all.insert(replica, (Lag { bytes_per_second, ..lag }, now));
    }

    /// Forgets a region that this store no longer leads.
    pub(crate) fn forget(&self, region_id: RegionId) {
        let mut all = self.0.lock().expect("no holder panics");
        all.retain(|(region, _), _| *region != region_id);
    }

    pub fn list(&self) -> Vec<(RegionId, PeerId, Lag)> {
        let all = self.0.lock().expect("no holder panics");
        all.iter().map(|((region_id, peer_id), (lag, _))| (*region_id, *peer_id, *lag)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_looks_tell_how_long_it_will_take() {
        let behind = LagTracker::default();
        let replica = (RegionId::new(1), PeerId::new(12));
        let lag = |bytes| {
            let store_id = StoreId::new(2);
            Some(Lag { store_id, bytes, needs_snapshot: false, bytes_per_second: 0 })
        };
        let remaining = || behind.list()[0].2.remaining();
        behind.note(replica, lag(100 << 20), Duration::from_secs(10));
        assert_eq!(remaining(), None, "one sample gives no rate");
        behind.note(replica, lag(70 << 20), Duration::from_secs(13));
        assert_eq!(remaining(), Some(Duration::from_secs(7)));
        behind.note(replica, lag(90 << 20), Duration::from_secs(16));
        assert_eq!(remaining(), None, "it falls back");
        behind.note(replica, None, Duration::from_secs(19));
        assert_eq!(behind.list(), []);
    }

    #[test]
    fn only_regions_that_are_led_from_here_are_told_of() {
        let behind = LagTracker::default();
        let lag = Lag {
            store_id: StoreId::new(2),
            bytes: FAR,
            needs_snapshot: true,
            bytes_per_second: 0,
        };
        for region in [1, 2] {
            behind.note((RegionId::new(region), PeerId::new(12)), Some(lag), Duration::ZERO);
        }
        behind.forget(RegionId::new(1));
        let regions: Vec<u64> = behind.list().iter().map(|(region, ..)| region.get()).collect();
        assert_eq!(regions, [2]);
    }
}
