//! Tracks the replicas that lag far behind this store's leaders, and estimates when they will catch up.
//!
//! Leaders record the lag periodically ([`crate::peer`], module `log_gc`); `/status`, `/metrics` and `ctl health` show
//! it. Small lags are not recorded, since every replica has one under load.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::types::{PeerId, RegionId, StoreId};

/// The lag in bytes at which a replica counts as far behind.
pub(crate) const LAG_BYTES_MIN: u64 = 4 << 20;

/// How far behind a replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub store_id: StoreId,
    /// The size of the missing entries, or of the region if the replica needs a snapshot.
    pub bytes: u64,
    /// Whether the entries it needs are already truncated.
    pub needs_snapshot: bool,
    /// How fast the lag shrank between the last two checks. 0 if it did not shrink, or was checked only once.
    pub bytes_per_second: u64,
}

impl Lag {
    /// The estimated time to catch up, or `None` if the lag is not shrinking.
    pub fn catch_up_time(&self) -> Option<Duration> {
        if self.bytes_per_second == 0 {
            return None;
        }
        Some(Duration::from_secs(self.bytes.div_ceil(self.bytes_per_second)))
    }
}

/// The replicas of one region that are far behind.
pub(crate) type Lags = BTreeMap<PeerId, Lag>;

/// Each region's latest lags, and when they were measured.
#[derive(Debug, Default)]
pub struct LagTracker(Mutex<BTreeMap<RegionId, (Lags, MonotonicTime)>>);

impl LagTracker {
    /// Replaces a region's lags by those at `now`, and computes their catch-up rates.
    pub(crate) fn record(&self, region_id: RegionId, mut lags: Lags, now: MonotonicTime) {
        let mut regions = self.0.lock();
        let (previous_lags, measured_at) = regions.remove(&region_id).unwrap_or_default();
        let elapsed_ms = u64::try_from((now - measured_at).as_millis()).unwrap_or(u64::MAX).max(1);

        for (peer_id, lag) in &mut lags {
            // The size of missing entries cannot be compared with the size of a snapshot.
            let caught_up_bytes = match previous_lags.get(peer_id) {
                Some(previous) if previous.needs_snapshot == lag.needs_snapshot => {
                    previous.bytes.saturating_sub(lag.bytes)
                }
                _ => 0,
            };
            lag.bytes_per_second = caught_up_bytes.saturating_mul(1_000) / elapsed_ms;
        }

        if !lags.is_empty() {
            regions.insert(region_id, (lags, now));
        }
    }

    /// Forgets a region that is no longer measured: this store does not lead it, or it hibernates with all members.
    pub(crate) fn remove(&self, region_id: RegionId) {
        self.0.lock().remove(&region_id);
    }

    /// Returns all replicas that are far behind, ordered by region and peer.
    pub fn list(&self) -> Vec<(RegionId, PeerId, Lag)> {
        let regions = self.0.lock();
        let rows = regions.iter().flat_map(|(region_id, (lags, _))| {
            lags.iter().map(|(peer_id, lag)| (*region_id, *peer_id, *lag))
        });
        rows.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_up_time_is_estimated_from_two_samples() {
        let behind = LagTracker::default();
        let region_id = RegionId::new(1);
        let lag = |bytes| {
            let store_id = StoreId::new(2);
            let lag = Lag { store_id, bytes, needs_snapshot: false, bytes_per_second: 0 };
            Lags::from([(PeerId::new(12), lag)])
        };
        let remaining = || behind.list()[0].2.catch_up_time();

        behind.record(region_id, lag(100 << 20), Duration::from_secs(10));
        assert_eq!(remaining(), None, "one sample gives no rate");

        behind.record(region_id, lag(70 << 20), Duration::from_secs(13));
        assert_eq!(remaining(), Some(Duration::from_secs(7)));

        behind.record(region_id, lag(90 << 20), Duration::from_secs(16));
        assert_eq!(remaining(), None, "it falls back");

        behind.record(region_id, Lags::new(), Duration::from_secs(19));
        assert_eq!(behind.list(), []);
    }

    #[test]
    fn lag_is_listed_only_for_regions_that_this_store_leads() {
        let behind = LagTracker::default();
        let lag = Lag {
            store_id: StoreId::new(2),
            bytes: LAG_BYTES_MIN,
            needs_snapshot: true,
            bytes_per_second: 0,
        };
        for region in [1, 2] {
            behind.record(RegionId::new(region), [(PeerId::new(12), lag)].into(), Duration::ZERO);
        }

        behind.remove(RegionId::new(1));
        let regions: Vec<u64> = behind.list().iter().map(|(region, ..)| region.get()).collect();
        assert_eq!(regions, [2]);
    }
}
