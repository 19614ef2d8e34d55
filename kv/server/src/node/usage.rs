//! Measures how many bytes each keyspace and each limited client has on this store, for [`Quotas`].
//!
//! The sizes of regions would not do, because limited clients share regions. So a quota scope's ranges are measured as
//! a whole, by sampling if they are large. Followers count too, and the result is divided by the number of replicas:
//! the sum over all stores then stays the same while leaders move.
//!
//! A quota scope is measured again only if one of its regions has applied something, and then so seldom that all
//! measurements take at most a tenth of one thread. A tenth more or less in its table files cuts that wait short.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use skerry_base::key_scope::KeyScopes;
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::codec::{
    KeyMode, decode_bytes, encode_bytes, keyspace_of, keyspace_prefix, next_prefix,
};
use skerry_proto::metapb::Region;
use skerry_proto::nodepb::{Share, Usage};
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_raftstore::Result;
use skerry_raftstore::background::live_bytes;
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange};
use skerry_storage::storage::{ApiVersion, Quotas, Storage};
use slog::{Logger, warn};
use tokio::task::{block_in_place, yield_now};

/// The least time between two looks at all quota scopes.
const INTERVAL: Duration = Duration::from_secs(1);
/// How many times as long as its work the meter rests. It rests longer for a quota scope without a quota.
const IDLE_FACTOR: u32 = 20;
const IDLE_FACTOR_WITHOUT_QUOTA: u32 = 100;
/// Compactions drop expired pairs without any write.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// A quota scope's data keys. They do not overlap.
type Ranges = Vec<(ColumnFamily, KeyRange)>;

pub(super) struct UsageMeter {
    engine: Arc<dyn Engine>,
    version: ApiVersion,
    scopes: KeyScopes,
    measurements: BTreeMap<QuotaScope, Measurement>,
}

struct Measurement {
    share: Share,
    table_bytes: u64,
    /// A hash of the apply states of the quota scope's regions, and whether it differed at the last look.
    apply_state_hash: u64,
    is_changing: bool,
    measured_at: Duration,
    duration: Duration,
}

impl UsageMeter {
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        version: ApiVersion,
        scopes: KeyScopes,
    ) -> UsageMeter {
        UsageMeter { engine, version, scopes, measurements: BTreeMap::new() }
    }

    /// Runs until the future is dropped.
    pub(super) async fn run(
        mut self,
        storage: Arc<dyn Storage>,
        quotas: Arc<Quotas>,
        logger: Logger,
    ) {
        // With API version 1 there is nothing to measure until the first limited client is configured.
        while self.version == ApiVersion::V1 && self.scopes.count() == 0 {
            tokio::time::sleep(INTERVAL).await;
        }
        loop {
            let began = SystemClock.monotonic();
            let regions = storage.regions();
            let scopes = self.quota_scopes(&regions);
            self.measurements.retain(|scope, _| scopes.contains_key(scope));
            let load = self.measurement_cost();
            let mut measuring = Duration::ZERO;
            for (scope, ranges) in &scopes {
                let rest =
                    if quotas.has_quota(scope) { IDLE_FACTOR } else { IDLE_FACTOR_WITHOUT_QUOTA };
                match block_in_place(|| {
                    self.update(scope, ranges, &regions, rest, load, &SystemClock)
                }) {
                    Ok(took) => measuring += took,
                    Err(error) => {
                        warn!(logger, "a quota scope could not be measured"; "scope" => %scope, "reason" => %error)
                    }
                }
                // The store may be stopping.
                yield_now().await;
            }
            let shares = self
                .measurements
                .iter()
                .map(|(scope, last)| (scope.to_string(), last.share.clone()));
            quotas.set_usage(Usage { tenants: shares.collect() });
            let looking = SystemClock.monotonic() - began - measuring;
            // The upper limit is for a process that was suspended.
            tokio::time::sleep((IDLE_FACTOR * looking).clamp(INTERVAL, 10 * INTERVAL)).await;
        }
    }

    /// Returns the number of quota scopes that change, and how long it takes to measure them all.
    fn measurement_cost(&self) -> (u32, Duration) {
        let changing = self.measurements.values().filter(|it| it.is_changing);
        (changing.clone().count() as u32, changing.map(|it| it.duration).sum())
    }

    /// Returns all limited clients, and the keyspaces that have one of `regions`.
    fn quota_scopes(&self, regions: &[Arc<Region>]) -> BTreeMap<QuotaScope, Ranges> {
        let clients = self.scopes.current().into_iter().map(|(name, scope)| {
            let bounds: Vec<_> =
                scope.ranges().iter().map(|(start, end)| KeyBounds::new(start, end)).collect();
            (QuotaScope::Client(name), self.data_ranges(&bounds))
        });
        let regions = regions.iter().filter(|_| self.version == ApiVersion::V2);
        let ids =
            regions.filter_map(|region| keyspace_of(&decode_bytes(&region.start_key).ok()?.0));
        let keyspaces = ids.into_iter().collect::<BTreeSet<_>>().into_iter().map(|id| {
            let starts =
                [KeyMode::Raw, KeyMode::Transactional].map(|mode| keyspace_prefix(mode, id));
            let ends = starts.map(|start| next_prefix(&start));
            (
                QuotaScope::Keyspace(id.get()),
                self.data_ranges(&[0, 1].map(|it| KeyBounds::new(&starts[it], &ends[it]))),
            )
        });
        clients.chain(keyspaces).collect()
    }

    /// Converts ranges of user keys.
    fn data_ranges(&self, bounds: &[KeyBounds<'_>]) -> Ranges {
        let mut ranges = Ranges::new();
        for family in ColumnFamily::DATA {
            let is_plain = family == ColumnFamily::Raw && self.version == ApiVersion::V1;
            let form = |key: &[u8]| {
                if is_plain || key.is_empty() { key.to_vec() } else { encode_bytes(key) }
            };
            for space in
                DataSpace::RAW.into_iter().filter(|space| is_plain || *space == DataSpace::Main)
            {
                let all = bounds.iter().map(|it| space.range(&form(it.start), &form(it.end)));
                ranges.extend(all.map(|(start, end)| (family, KeyRange { start, end })));
            }
        }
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

    /// Measures a quota scope if that is due, and returns how long it took. `regions` are in the order of their keys.
    fn update(
        &mut self,
        scope: &QuotaScope,
        ranges: &Ranges,
        regions: &[Arc<Region>],
        rest: u32,
        (changing, all): (u32, Duration),
        clock: &dyn Clock,
    ) -> Result<Duration> {
        let engine = &*self.engine;
        let mut hasher = DefaultHasher::new();
        let own = ranges.iter().flat_map(|(_, range)| overlapping_regions(regions, range));
        for id in own.map(|region| region.id).into_iter().collect::<BTreeSet<_>>() {
            // A snapshot sets the apply state before its data is there, and the region's state afterwards.
            for key in [keys::apply_state(id), keys::region_state(id)] {
                engine.get(ColumnFamily::Raft, &key)?.hash(&mut hasher);
            }
        }
        engine.get(ColumnFamily::Raft, keys::RANGE_DESTROYED_AT)?.hash(&mut hasher);
        let tables = ranges.iter().map(|(family, range)| engine.table_size(*family, range));
        let apply_state_hash = hasher.finish();
        let table_bytes = tables.sum::<Result<u64>>()?;
        let measured_at = clock.monotonic();
        if let Some(last) = self.measurements.get_mut(scope) {
            last.is_changing = last.apply_state_hash != apply_state_hash;
            // A small quota scope does not wait for large ones, nor a large one for many that cost nothing.
            let round = (changing * last.duration).min(all).max(last.duration);
            let wait = if last.is_changing {
                MEASUREMENT_AGE_MAX.min(rest * round)
            } else {
                MEASUREMENT_AGE_MAX
            };
            if measured_at < last.measured_at + wait
                && table_bytes.abs_diff(last.table_bytes) <= last.table_bytes / 10
            {
                return Ok(Duration::ZERO);
            }
        }
        let mut share = Share::default();
        for (family, range) in ranges {
            add_usage(
                &mut share,
                live_bytes(engine, *family, range)?,
                overlapping_regions(regions, range),
            );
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

/// Adds `bytes`, as if they were spread evenly over `regions`. Without any, they are about to be removed.
fn add_usage(share: &mut Share, bytes: u64, regions: &[Arc<Region>]) {
    for region in regions.iter().filter(|_| bytes > 0) {
        let replicas = region.peers.len().max(1) as u64;
        let own = bytes / regions.len() as u64 / replicas;
        share.bytes += own;
        for peer in region.peers.iter().filter(|_| replicas > 1) {
            *share.in_place_of.entry(peer.store_id).or_default() += own / (replicas - 1);
        }
    }
}

/// Returns the regions that have some of the data keys in `range`.
fn overlapping_regions<'a>(regions: &'a [Arc<Region>], range: &KeyRange) -> &'a [Arc<Region>] {
    let [start, end] =
        [&range.start, &range.end].map(|key| keys::region_key(key).unwrap_or_default());
    let from = &regions[regions.partition_point(|region| !is_before_end(start, &region.end_key))..];
    &from[..from.partition_point(|region| is_before_end(&region.start_key, end))]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use skerry_base::time::ManualClock;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::engine::{Durability, WriteBatch};

    use super::*;

    /// Writes a pair of `bytes`.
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
        // Beside a hundred empty quota scopes.
        meter
            .update(
                &QuotaScope::Keyspace(1),
                &ranges,
                &regions,
                IDLE_FACTOR,
                (101, meter.measurement_cost().1),
                clock,
            )
            .unwrap();
        let last = meter.measurements.get_mut(&QuotaScope::Keyspace(1)).unwrap();
        last.duration = Duration::from_secs(1);
        assert_eq!(last.share.in_place_of[&1], last.share.bytes);
        last.share.bytes
    }

    #[test]
    fn each_own_pair_counts_once_and_is_measured_only_when_due() {
        let meter = &mut UsageMeter::new(
            Arc::new(MemoryEngine::new()),
            ApiVersion::V1,
            KeyScopes::default(),
        );
        let clock = ManualClock::at(0);
        for key in [b"a", b"b", b"c", b"d", b"e"] {
            for space in DataSpace::RAW {
                put(meter, ColumnFamily::Raw, space.key(key), 1_000);
            }
            put(meter, ColumnFamily::Lock, keys::data_key(&encode_bytes(key)), 1_000);
        }
        assert_eq!(usage(meter, &clock), 6_000);
        for (bytes, written, seconds, expected, why) in [
            (100, keys::apply_state(1), 19, 6_000, "it rests"),
            (200, keys::apply_state(1), 1, 6_100, "it has rested"),
            (300, keys::apply_state(2), 3_599, 6_100, "its region is unchanged"),
            (400, keys::apply_state(2), 1, 6_200, "an hour has passed"),
            (500, keys::region_state(1), 20, 6_250, "a snapshot"),
            (600, keys::RANGE_DESTROYED_AT.into(), 20, 6_300, "a destroyed range"),
            (4_000, keys::apply_state(2), 0, 8_000, "its tables have grown"),
        ] {
            put(meter, ColumnFamily::Raw, keys::data_key(b"bb"), bytes);
            put(meter, ColumnFamily::Raft, written, bytes);
            clock.advance_ms(1_000 * seconds);
            assert_eq!(usage(meter, &clock), expected, "{why}");
        }
    }
}
