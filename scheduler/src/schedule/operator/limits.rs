//! Token buckets that limit how many replicas are added to, and removed from, each store per minute.
//!
//! A replica of typical size costs one token, a smaller one less, and an empty one a tenth ([`CHARGED_MIB_MIN`] of
//! [`FULL_COST_MIB`]): a move has overhead beyond its bytes, and competes with clients. A bucket holds the tokens of
//! [`BURST_MS`], so that an idle store can start quickly.

use std::collections::BTreeMap;

use skerry_proto::types::StoreId;

use crate::state::moment::Moment;

/// The size at which a replica costs a whole token.
const FULL_COST_MIB: u64 = 20;

/// Smaller replicas are charged as this size.
const CHARGED_MIB_MIN: u64 = 2;

/// Fixed-point units per token.
const UNITS_PER_TOKEN: u64 = 1_000;

const MS_PER_MINUTE: u64 = 60_000;

/// The time in which an empty bucket fills.
const BURST_MS: u64 = 30_000;

/// Whether a limit applies to adding or to removing replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreLimitKind {
    Add,
    Remove,
}

impl StoreLimitKind {
    pub(crate) fn verb(self) -> &'static str {
        if self == StoreLimitKind::Add { "adding" } else { "removing" }
    }
}

/// The content of a token bucket when it was last charged.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    units: u64,
    updated_at: Moment,
}

/// The token buckets of all stores. A missing bucket counts as full.
#[derive(Debug, Default)]
pub struct StoreLimits {
    buckets: BTreeMap<(StoreId, StoreLimitKind), Bucket>,
}

impl StoreLimits {
    /// Whether a replica of this size may be added or removed now, at `rate` per minute.
    pub fn allows(
        &self,
        store: StoreId,
        kind: StoreLimitKind,
        size_mib: u64,
        rate: u32,
        now: Moment,
    ) -> bool {
        self.available_units(store, kind, rate, now) >= cost(size_mib).min(capacity(rate))
    }

    /// Charges for a replica. The bucket never goes below zero.
    pub fn take(
        &mut self,
        store: StoreId,
        kind: StoreLimitKind,
        size_mib: u64,
        rate: u32,
        now: Moment,
    ) {
        let units = self.available_units(store, kind, rate, now).saturating_sub(cost(size_mib));
        self.buckets.insert((store, kind), Bucket { units, updated_at: now });
    }

    /// The current content of a bucket, including the refill since it was last charged.
    fn available_units(&self, store: StoreId, kind: StoreLimitKind, rate: u32, now: Moment) -> u64 {
        let Some(bucket) = self.buckets.get(&(store, kind)) else { return capacity(rate) };
        let elapsed_ms =
            u64::try_from(now.since(bucket.updated_at).as_millis()).unwrap_or(u64::MAX);
        let refill = elapsed_ms.saturating_mul(u64::from(rate) * UNITS_PER_TOKEN) / MS_PER_MINUTE;
        bucket.units.saturating_add(refill).min(capacity(rate))
    }
}

/// The units charged for a replica of this size.
fn cost(size_mib: u64) -> u64 {
    UNITS_PER_TOKEN * size_mib.clamp(CHARGED_MIB_MIN, FULL_COST_MIB) / FULL_COST_MIB
}

/// The units in a full bucket: the tokens of [`BURST_MS`], but at least one token.
fn capacity(rate: u32) -> u64 {
    (u64::from(rate) * UNITS_PER_TOKEN * BURST_MS / MS_PER_MINUTE).max(UNITS_PER_TOKEN)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const STORE: StoreId = StoreId::new(4);

    fn at(seconds: u64) -> Moment {
        Moment { monotonic: Duration::from_secs(seconds), wall_ms: 0 }
    }

    /// Adds replicas until the limit is reached, and returns their number.
    fn add_until_limit(limits: &mut StoreLimits, size_mib: u64, now: Moment) -> usize {
        let mut count = 0;
        while limits.allows(STORE, StoreLimitKind::Add, size_mib, 10, now) {
            limits.take(STORE, StoreLimitKind::Add, size_mib, 10, now);
            count += 1;
        }
        count
    }

    #[test]
    fn a_store_takes_as_many_replicas_as_its_rate_allows() {
        let mut limits = StoreLimits::default();
        assert_eq!(add_until_limit(&mut limits, 96, at(0)), 5, "half a minute's worth at once");
        assert_eq!(add_until_limit(&mut limits, 96, at(5)), 0);
        assert_eq!(add_until_limit(&mut limits, 96, at(6)), 1);
        assert_eq!(add_until_limit(&mut limits, 96, at(18)), 2);
        assert_eq!(add_until_limit(&mut limits, 96, at(500)), 5, "the refill is capped");
        assert!(
            limits.allows(STORE, StoreLimitKind::Remove, 96, 10, at(500)),
            "removals have their own bucket"
        );
        assert!(limits.allows(StoreId::new(5), StoreLimitKind::Add, 96, 10, at(500)));
    }

    #[test]
    fn small_replicas_cost_little() {
        let mut limits = StoreLimits::default();
        assert_eq!(add_until_limit(&mut limits, 1, at(0)), 50);
        assert_eq!(add_until_limit(&mut limits, 10, at(60)), 10);
    }
}
