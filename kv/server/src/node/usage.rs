//! Measures how many bytes each keyspace and each limited client has on this store, for [`Quotas`]. A *limited client*
//! may use only certain key ranges ([`KeyScopes`]). Each keyspace and each limited client is a [`QuotaScope`].
//!
//! Region sizes are too coarse, because limited clients share regions. So a quota scope's ranges are measured as
//! a whole, by sampling if they are large. Followers count too, and the result is divided by the number of replicas:
//! the sum over all stores then stays the same while leaders move.
//!
//! A quota scope is measured again only if one of its regions has applied an entry or a snapshot. [`IDLE_FACTOR`]
//! limits the CPU time of these measurements. A quota scope is measured at once if the size of its table files has
//! changed by more than a tenth.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use skerry_base::key_scope::KeyScopes;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_proto::codec::{
    KeyMode, decode_bytes, encode_bytes, keyspace_of, keyspace_prefix, next_prefix,
};
use skerry_proto::metapb::Region;
use skerry_proto::nodepb::{Share, Usage};
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::RegionId;
use skerry_raftstore::Result;
use skerry_raftstore::background::live_bytes;
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange};
use skerry_storage::storage::{ApiVersion, Quotas, Storage};
use slog::{Logger, warn};
use tokio::task::{block_in_place, yield_now};

/// The minimum time between two passes over all quota scopes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time between two passes.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The meter stays idle for this many times as long as it has worked. The factor applies separately to the measurements
/// and to the rest of each pass, so each takes about 5 % of one thread.
const IDLE_FACTOR: u32 = 20;
/// Replaces [`IDLE_FACTOR`] for a quota scope that has no quota.
const IDLE_FACTOR_WITHOUT_QUOTA: u32 = 100;
/// Even an unchanged quota scope is measured this often, because compactions drop expired keys without any write.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// The ranges of data keys that belong to a quota scope. They do not overlap.
type Ranges = Vec<(ColumnFamily, KeyRange)>;

/// Returns the applied index of a local replica from memory. A snapshot counts only once its data is installed.
type AppliedIndex = Box<dyn Fn(RegionId) -> Option<u64> + Send + Sync>;

/// The background task that measures the quota scopes on a store.
pub(super) struct UsageMeter {
    engine: Arc<dyn Engine>,
    version: ApiVersion,
    /// The key ranges to which clients are limited.
    key_scopes: KeyScopes,
    applied_index: AppliedIndex,
    measurements: BTreeMap<QuotaScope, Measurement>,
}

/// The latest measurement of a quota scope.
struct Measurement {
    /// This store's part of the quota scope's bytes.
    share: Share,
    /// The size of the quota scope's data in table files.
    table_bytes: u64,
    /// The result of [`hash_apply_states`] at the time of the measurement.
    apply_state_hash: u64,
    /// Whether the quota scope may have changed since this measurement. This is assumed until a later pass finds the
    /// same hash.
    is_changing: bool,
    /// When the measurement began, on the monotonic clock.
    measured_at: MonotonicTime,
    /// How long the measurement took.
    duration: Duration,
}

/// The cost of measuring each changing quota scope once.
#[derive(Clone, Copy, Default)]
struct MeasurementCost {
    scope_count: u32,
    duration: Duration,
}

impl Measurement {
    /// Returns how long after this measurement the next one is due.
    fn interval(&self, idle_factor: u32, cost: MeasurementCost) -> Duration {
        if !self.is_changing {
            return MEASUREMENT_AGE_MAX;
        }

        // Estimate a pass in two ways: as if every quota scope cost as much as this one, and from the actual costs.
        // With the lower estimate, a small quota scope does not wait for large ones, and a large one does not wait for
        // many that cost nothing.
        let extrapolated_duration = cost.scope_count * self.duration;
        let pass_duration = extrapolated_duration.min(cost.duration).max(self.duration);
        MEASUREMENT_AGE_MAX.min(idle_factor * pass_duration)
    }
}

impl UsageMeter {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        version: ApiVersion,
        key_scopes: KeyScopes,
        applied_index: AppliedIndex,
    ) -> UsageMeter {
        UsageMeter { engine, version, key_scopes, applied_index, measurements: BTreeMap::new() }
    }

    /// Measures the quota scopes that are due, and publishes their usage to `quotas`. Runs until the future is dropped.
    pub(super) async fn run(
        mut self,
        storage: Arc<dyn Storage>,
        quotas: Arc<Quotas>,
        logger: Logger,
    ) {
        // With API version 1 there is nothing to measure until the first limited client is configured.
        while self.version == ApiVersion::V1 && self.key_scopes.count() == 0 {
            tokio::time::sleep(INTERVAL).await;
        }

        loop {
            let started_at = SystemClock.monotonic();
            let regions = storage.regions();
            let quota_scopes = self.quota_scopes(&regions);
            self.measurements.retain(|scope, _| quota_scopes.contains_key(scope));

            let cost = self.measurement_cost();
            let mut measuring_time = Duration::ZERO;
            for (scope, ranges) in &quota_scopes {
                let idle_factor =
                    if quotas.has_quota(scope) { IDLE_FACTOR } else { IDLE_FACTOR_WITHOUT_QUOTA };
                let result = block_in_place(|| {
                    self.update(scope, ranges, &regions, idle_factor, cost, &SystemClock)
                });
                match result {
                    Ok(duration) => measuring_time += duration,
                    Err(error) => {
                        warn!(logger, "cannot measure a quota scope"; "scope" => %scope, "reason" => %error);
                    }
                }
                // Let a stopping store abort this task.
                yield_now().await;
            }

            let shares = self
                .measurements
                .iter()
                .map(|(scope, measurement)| (scope.to_string(), measurement.share.clone()));
            quotas.set_usage(Usage { tenants: shares.collect() });

            // Measurements have their own intervals, so only the rest of the pass is throttled here.
            let overhead = SystemClock.monotonic() - started_at - measuring_time;
            // If the process was suspended during the pass, that time counts as overhead. Without the upper limit, the
            // meter would then sleep for a multiple of the suspension.
            tokio::time::sleep((IDLE_FACTOR * overhead).clamp(INTERVAL, INTERVAL_MAX)).await;
        }
    }

    /// Sums up the latest measurements of the quota scopes that are changing.
    fn measurement_cost(&self) -> MeasurementCost {
        let mut cost = MeasurementCost::default();
        for measurement in self.measurements.values() {
            if measurement.is_changing {
                cost.scope_count += 1;
                cost.duration += measurement.duration;
            }
        }
        cost
    }

    /// Returns the ranges of all limited clients, and of the keyspaces in which one of `regions` starts.
    fn quota_scopes(&self, regions: &[Arc<Region>]) -> BTreeMap<QuotaScope, Ranges> {
        let mut quota_scopes = BTreeMap::new();
        for (name, scope) in self.key_scopes.current() {
            let bounds: Vec<_> =
                scope.ranges().iter().map(|(start, end)| KeyBounds::new(start, end)).collect();
            quota_scopes.insert(QuotaScope::Client(name), self.data_ranges(&bounds));
        }
        if self.version != ApiVersion::V2 {
            return quota_scopes;
        }

        let keyspace_ids: BTreeSet<_> = regions
            .iter()
            .filter_map(|region| {
                let (start_key, _) = decode_bytes(&region.start_key).ok()?;
                keyspace_of(&start_key)
            })
            .collect();
        for id in keyspace_ids {
            let raw_prefix = keyspace_prefix(KeyMode::Raw, id);
            let txn_prefix = keyspace_prefix(KeyMode::Transactional, id);
            let ranges = self.data_ranges(&[
                KeyBounds::new(&raw_prefix, &next_prefix(&raw_prefix)),
                KeyBounds::new(&txn_prefix, &next_prefix(&txn_prefix)),
            ]);
            quota_scopes.insert(QuotaScope::Keyspace(id.get()), ranges);
        }
        quota_scopes
    }

    /// Converts ranges of user keys to the ranges of data keys that they cover in each column family.
    fn data_ranges(&self, user_ranges: &[KeyBounds<'_>]) -> Ranges {
        let mut ranges = Ranges::new();
        for family in ColumnFamily::DATA {
            // Only the raw keys of API version 1 are stored unencoded, and in more than one data space.
            let is_plain = family == ColumnFamily::Raw && self.version == ApiVersion::V1;
            let encode = |key: &[u8]| {
                if is_plain || key.is_empty() { key.to_vec() } else { encode_bytes(key) }
            };
            let spaces: &[DataSpace] = if is_plain { &DataSpace::RAW } else { &[DataSpace::Main] };
            for space in spaces {
                for bounds in user_ranges {
                    let range = space.range(&encode(bounds.start), &encode(bounds.end));
                    ranges.push((family, range));
                }
            }
        }

        // Merge overlapping ranges, so that no key is counted twice.
        ranges.sort_by_key(|(family, range)| (*family, range.start.clone()));
        ranges.dedup_by(|(family, next), (last_family, last)| {
            let overlaps = family == last_family && next.start <= last.end;
            if overlaps && next.end > last.end {
                last.end = next.end.clone();
            }
            overlaps
        });
        ranges
    }

    /// Measures a quota scope if a measurement is due. Returns how long the measurement took, or zero if none was due.
    /// `regions` are in the order of their keys.
    fn update(
        &mut self,
        scope: &QuotaScope,
        ranges: &Ranges,
        regions: &[Arc<Region>],
        idle_factor: u32,
        cost: MeasurementCost,
        clock: &dyn Clock,
    ) -> Result<Duration> {
        let engine = &*self.engine;
        let apply_state_hash = hash_apply_states(engine, &self.applied_index, ranges, regions)?;
        let mut table_bytes: u64 = 0;
        for (family, range) in ranges {
            table_bytes += engine.table_size(*family, range)?;
        }

        let measured_at = clock.monotonic();
        if let Some(last) = self.measurements.get_mut(scope) {
            last.is_changing = last.apply_state_hash != apply_state_hash;
            let is_recent = measured_at < last.measured_at + last.interval(idle_factor, cost);
            let has_similar_size = table_bytes.abs_diff(last.table_bytes) <= last.table_bytes / 10;
            if is_recent && has_similar_size {
                return Ok(Duration::ZERO);
            }
        }

        let mut share = Share::default();
        for (family, range) in ranges {
            let bytes = live_bytes(engine, *family, range)?;
            add_usage(&mut share, bytes, overlapping_regions(regions, range));
        }

        let duration = clock.monotonic() - measured_at;
        self.measurements.insert(
            scope.clone(),
            Measurement {
                share,
                table_bytes,
                apply_state_hash,
                is_changing: true,
                measured_at,
                duration,
            },
        );
        Ok(duration)
    }
}

/// Returns a hash that changes when a region in `ranges` applies an entry or a snapshot, or any range is destroyed.
fn hash_apply_states(
    engine: &dyn Engine,
    applied_index: &AppliedIndex,
    ranges: &Ranges,
    regions: &[Arc<Region>],
) -> Result<u64> {
    let region_ids: BTreeSet<u64> = ranges
        .iter()
        .flat_map(|(_, range)| overlapping_regions(regions, range))
        .map(|region| region.id)
        .collect();

    let mut hasher = DefaultHasher::new();
    for id in region_ids {
        (id, applied_index(RegionId::new(id))).hash(&mut hasher);
    }
    engine.get(ColumnFamily::Raft, keys::RANGE_DESTROYED_AT)?.hash(&mut hasher);
    Ok(hasher.finish())
}

/// Adds this store's part of `bytes` to `share`, as if they were spread evenly over `regions`. If there is no region,
/// the data is about to be removed and does not count.
fn add_usage(share: &mut Share, bytes: u64, regions: &[Arc<Region>]) {
    if bytes == 0 {
        return;
    }

    for region in regions {
        let replicas = region.peers.len().max(1) as u64;
        let replica_bytes = bytes / regions.len() as u64 / replicas;
        share.bytes += replica_bytes;

        // If a store does not report, the other replicas account for its part in equal shares. `in_place_of` holds the
        // bytes that the scheduler then adds, by the id of the missing store. The entry for this store is never used,
        // because it arrives with this store's report.
        if replicas > 1 {
            for peer in &region.peers {
                *share.in_place_of.entry(peer.store_id).or_default() +=
                    replica_bytes / (replicas - 1);
            }
        }
    }
}

/// Returns the regions that have some of the data keys in `range`. `regions` must be sorted by key.
fn overlapping_regions<'a>(regions: &'a [Arc<Region>], range: &KeyRange) -> &'a [Arc<Region>] {
    let start = keys::region_key(&range.start).unwrap_or_default();
    let end = keys::region_key(&range.end).unwrap_or_default();

    let first = regions.partition_point(|region| !is_before_end(start, &region.end_key));
    let count = regions[first..].partition_point(|region| is_before_end(&region.start_key, end));
    &regions[first..first + count]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use parking_lot::Mutex;
    use skerry_base::time::ManualClock;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::engine::{Durability, WriteBatch};

    use super::*;

    /// Writes a key and a value whose sizes add up to `bytes`.
    fn put(meter: &UsageMeter, family: ColumnFamily, key: Bytes, bytes: usize) {
        let mut batch = WriteBatch::new();
        batch.put(family, key.clone(), vec![0; bytes - key.len()]);
        meter.engine.write(batch, Durability::Buffered).unwrap();
    }

    /// Returns the usage of the keys from `b` to `e`. They are in region 1, which has two replicas.
    fn usage(meter: &mut UsageMeter, clock: &ManualClock) -> u64 {
        let regions = [(1, "", "m", 2), (2, "m", "", 5)].map(|(id, start, end, replicas)| {
            let peers = (0..replicas)
                .map(|store_id| skerry_proto::metapb::Peer { store_id, ..Default::default() })
                .collect();
            Arc::new(Region {
                id,
                start_key: start.into(),
                end_key: end.into(),
                peers,
                ..Region::default()
            })
        });
        let ranges = meter.data_ranges(&[KeyBounds::new(b"c", b"e"), KeyBounds::new(b"b", b"d")]);

        // Pretend that a hundred empty quota scopes are changing too.
        let cost = MeasurementCost { scope_count: 101, ..meter.measurement_cost() };
        meter
            .update(&QuotaScope::Keyspace(1), &ranges, &regions, IDLE_FACTOR, cost, clock)
            .unwrap();

        let last = meter.measurements.get_mut(&QuotaScope::Keyspace(1)).unwrap();
        last.duration = Duration::from_secs(1);
        assert_eq!(last.share.in_place_of[&1], last.share.bytes);
        last.share.bytes
    }

    #[test]
    fn each_pair_in_the_scope_counts_once_and_is_measured_only_when_due() {
        let indexes = Arc::new(Mutex::new([0_u64; 2]));
        let meter_indexes = indexes.clone();
        let meter = &mut UsageMeter::new(
            Arc::new(MemoryEngine::new()),
            ApiVersion::V1,
            KeyScopes::default(),
            Box::new(move |id: RegionId| Some(meter_indexes.lock()[id.get() as usize - 1])),
        );
        let clock = ManualClock::at(0);

        for key in [b"a", b"b", b"c", b"d", b"e"] {
            for space in DataSpace::RAW {
                put(meter, ColumnFamily::Raw, space.key(key), 1_000);
            }
            put(meter, ColumnFamily::Lock, keys::data_key(&encode_bytes(key)), 1_000);
        }

        // The keys `b`, `c` and `d` have four pairs of 1,000 bytes each, which two replicas share.
        assert_eq!(usage(meter, &clock), 6_000);

        for (bytes, applied, is_destroyed, seconds, expected, why) in [
            (100, [1, 0], false, 19, 6_000, "the idle time has not passed"),
            (200, [2, 0], false, 1, 6_100, "the idle time has passed"),
            (300, [2, 1], false, 3_599, 6_100, "its region is unchanged"),
            (400, [2, 2], false, 1, 6_200, "an hour has passed"),
            (500, [9, 2], false, 20, 6_250, "a snapshot"),
            (600, [9, 2], true, 20, 6_300, "a destroyed range"),
            (4_000, [9, 3], false, 0, 8_000, "its tables have grown"),
        ] {
            put(meter, ColumnFamily::Raw, keys::data_key(b"bb"), bytes);
            *indexes.lock() = applied;
            if is_destroyed {
                put(meter, ColumnFamily::Raft, keys::RANGE_DESTROYED_AT.into(), bytes);
            }
            clock.advance_ms(1_000 * seconds);

            assert_eq!(usage(meter, &clock), expected, "{why}");
        }
    }
}
