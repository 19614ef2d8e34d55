//! Region policies: the ways in which a region may differ from an ordinary one, and which regions do.
//!
//! A layer above may *reserve* a series of numbered ranges, each of which is meant to be exactly one region. That layer
//! passes their layout and their [`RegionPolicy`] when it opens the store. For example, each etcd tenant has a reserved
//! range. The pairs that the layer stores there are *reserved rows*.
//!
//! A policy is not stored. It follows from a region's bounds, so all stores of a cluster need the same
//! [`RegionPolicies`].

use skerry_proto::metapb::Region;

/// How a store treats a region. An ordinary region has none of these properties, which is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionPolicy {
    /// The store never looks for split keys, however large the region grows.
    pub never_splits: bool,
    /// The region takes part in a merge only after the layer above has marked its range as deleted.
    pub merges_only_when_deleted: bool,
    /// The leader notifies its followers of each commit at once, instead of with the next append or heartbeat.
    pub broadcasts_commits: bool,
    /// Every voter exposes its applied data to the layer above, without contacting the leader. To stay linearizable,
    /// the leader serves no read that lacks a committed entry.
    pub publishes_replicas: bool,
    /// A follower that lags far refuses reads, so that the caller can forward them to the leader.
    pub refuses_reads_when_lagging: bool,
    /// The region has no resolved timestamp, and its log is not kept for watches.
    pub skips_change_feed: bool,
    /// The region's size is the space that its reserved rows take in the engine, so measuring it needs no scan.
    pub is_sized_by_engine: bool,
    /// The limits of the log grow with the region, as the cost of a snapshot does.
    pub scales_log_limits: bool,
    /// A snapshot may be gigabytes large. Its build is aborted if it is no longer needed or would fill the disk, and
    /// the leader keeps its log while the receiver catches up.
    pub has_large_snapshots: bool,
    /// Installing a snapshot may take minutes. A starting store does not wait for it, and the replica drops the
    /// responses that accumulate meanwhile.
    pub installs_snapshots_in_background: bool,
}

/// The number of a reserved range, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeId(pub u32);

/// A series of adjacent ranges. Each starts at the key that consists of `prefix`, its [`RangeId`] in four big-endian
/// bytes, and `suffix`. It ends where the next one starts.
#[derive(Clone, Copy, Debug)]
pub struct ReservedRanges {
    pub prefix: &'static [u8],
    pub suffix: &'static [u8],
    /// The policy of a region whose bounds are exactly those of one range.
    pub policy: RegionPolicy,
}

impl ReservedRanges {
    /// Returns the range whose start key is exactly `key`.
    fn range_starting_at(&self, key: &[u8]) -> Option<RangeId> {
        // The length rules out most keys without reading them, which would be a cache miss for every idle region.
        if key.len() != self.prefix.len() + size_of::<u32>() + self.suffix.len() {
            return None;
        }

        let number = key.strip_prefix(self.prefix)?.strip_suffix(self.suffix)?;
        let number = u32::from_be_bytes(number.try_into().ok()?);
        (number > 0).then_some(RangeId(number))
    }
}

/// Maps regions to their policies. By default all regions are ordinary.
///
/// This is data and not a trait, because a replica asks for its policy several times in every round.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegionPolicies {
    pub reserved: Option<&'static ReservedRanges>,
}

impl RegionPolicies {
    /// Returns the reserved ranges' policy if `region` is exactly one of them, and otherwise the default policy.
    pub fn for_region(self, region: &Region) -> RegionPolicy {
        match self.reserved {
            Some(reserved) if self.range_of(region).is_some() => reserved.policy,
            _ => RegionPolicy::default(),
        }
    }

    /// Returns the reserved range whose bounds are exactly those of `region`.
    pub fn range_of(self, region: &Region) -> Option<RangeId> {
        let reserved = self.reserved?;
        let range = reserved.range_starting_at(&region.start_key)?;
        let next = reserved.range_starting_at(&region.end_key)?;
        (range.0 == next.0 - 1).then_some(range)
    }

    /// Returns the range under which the replicas of `region` are published, if its policy publishes them.
    pub(crate) fn published_range(self, region: &Region) -> Option<RangeId> {
        if self.reserved?.policy.publishes_replicas { self.range_of(region) } else { None }
    }

    /// Whether `key` lies among the reserved ranges, where a store never chooses a split key by itself.
    pub(crate) fn is_reserved(self, key: &[u8]) -> bool {
        self.reserved.is_some_and(|reserved| key.starts_with(reserved.prefix))
    }

    /// Whether a split at `key` leaves all reserved ranges whole.
    pub(crate) fn allows_split_at(self, key: &[u8]) -> bool {
        !self.is_reserved(key)
            || self.reserved.is_some_and(|reserved| reserved.range_starting_at(key).is_some())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Ranges with every property. Their bounds are encoded keys, above those of all other tests.
    const RANGES: ReservedRanges = ReservedRanges {
        prefix: b"\xff\xff\xff\xff\xff\xff\xff\xff\xffrsv",
        suffix: b"\x00\xfe",
        policy: RegionPolicy {
            never_splits: true,
            merges_only_when_deleted: true,
            broadcasts_commits: true,
            publishes_replicas: true,
            refuses_reads_when_lagging: true,
            skips_change_feed: true,
            is_sized_by_engine: true,
            scales_log_limits: true,
            has_large_snapshots: true,
            installs_snapshots_in_background: true,
        },
    };
    pub(crate) const POLICIES: RegionPolicies = RegionPolicies { reserved: Some(&RANGES) };

    pub(crate) fn range_start(range: RangeId) -> Vec<u8> {
        [RANGES.prefix, &range.0.to_be_bytes()[..], RANGES.suffix].concat()
    }

    #[test]
    fn only_a_region_that_is_exactly_one_range_has_its_policy() {
        let region = |start, end| Region {
            start_key: range_start(RangeId(start)).into(),
            end_key: range_start(RangeId(end)).into(),
            ..Region::default()
        };
        assert_eq!(POLICIES.range_of(&region(7, 8)), Some(RangeId(7)));
        assert_eq!(POLICIES.for_region(&region(7, 8)), RANGES.policy);

        let ordinary = RegionPolicy::default();
        assert_eq!(POLICIES.for_region(&region(7, 9)), ordinary);
        assert_eq!(POLICIES.for_region(&Region::default()), ordinary);
        assert_eq!(RegionPolicies::default().for_region(&region(7, 8)), ordinary);
    }

    #[test]
    fn reserved_keys_are_split_only_where_a_range_starts() {
        let start = range_start(RangeId(7));
        let inside = [&start[..], b"k"].concat();
        assert!(POLICIES.allows_split_at(b"ordinary"));
        assert!(POLICIES.allows_split_at(&start));
        assert!(!POLICIES.allows_split_at(&inside));
        assert!(!POLICIES.allows_split_at(&range_start(RangeId(0))));
        assert!(RegionPolicies::default().allows_split_at(&inside));
    }
}
