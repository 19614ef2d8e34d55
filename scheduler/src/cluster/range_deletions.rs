//! Gives range deletions a timestamp, and remembers them for as long as old versions can be read.
//!
//! `DeleteRange` and `UnsafeDestroyRange` remove keys with all their versions, so they change what a read of the *past*
//! finds. A backup or an export must learn of that:
//!
//! 1. A store blocks the writes and scans of the range, and has the deletion recorded here under a new timestamp.
//! 2. It deletes the keys, and unblocks the range. A scan above that timestamp thus never sees the range half deleted.
//! 3. A reader that has scanned a range at some timestamp then queries the deletions above it. If there are none, it
//!    has seen the keys as they were at that timestamp.
//!
//! The records are kept here and not in regions, because `UnsafeDestroyRange` bypasses raft, and because they then need
//! not follow splits, merges and snapshots.
//!
//! **Invariant.** Every deletion is covered by a listed one with at least its range and its timestamp. Records that are
//! dropped or lost are replaced by a wider one, so a reader may fail needlessly, but never misses a deletion.
//! Checked by `range_deletions_that_are_dropped_stay_covered`.
//!
//! **Invariant.** A record never grows across the bounds of a *limited client*, which may use only some key ranges. So
//! a flood of deletions by one client does not make another client's keys count as deleted.
//! Checked by `a_flood_of_range_deletions_widens_no_record_of_another_client`.
//!
//! The scheduler does not know whether a recorded deletion took place.

use std::collections::BTreeMap;

use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::{KeyBounds, compare_ends, is_before_end};

use super::{Cluster, Decision, invalid, limits};
use crate::Result;
use crate::persist::Change;
use crate::planted::planted_bug;

/// When the total [`weight`] of all records exceeds this, old records are merged.
const WEIGHT_MAX: usize = 10_000;

/// Returns how much a record counts towards [`WEIGHT_MAX`]. Each KiB of its keys counts as another record, so that
/// one limit bounds both the number of records and their memory.
fn weight(record: &RangeDeletion) -> usize {
    1 + (record.start_key.len() + record.end_key.len()) / 1_024
}

/// Merges the first records of `group`, which is ordered by timestamp, until that saves a weight of `excess`.
fn merge_oldest(group: &[&RangeDeletion], excess: usize) -> Vec<Change> {
    let Some((first, rest)) = group.split_first() else { return Vec::new() };

    let mut changes = Vec::new();
    let mut merged = (*first).clone();
    let mut weight_before = weight(first);
    for next in rest {
        // With the later timestamp and the union of the ranges, one record covers both.
        changes.push(Change::RangeDeletionRemoved(merged.ts));
        let start = merged.bounds().start.min(next.bounds().start);
        let end = std::cmp::max_by(&merged.end_key, &next.end_key, |a, b| compare_ends(a, b));
        merged = RangeDeletion::new(KeyBounds::new(start, end), next.ts);

        weight_before += weight(next);
        if weight_before >= weight(&merged) + excess {
            break;
        }
    }
    changes.push(Change::RangeDeletion(merged));
    changes
}

/// Groups records by the `bounds` between which they start and end. Returns the heaviest group that has records to
/// merge, in the given order.
fn heaviest_group<'a>(
    records: impl Iterator<Item = &'a RangeDeletion>,
    bounds: &[Vec<u8>],
) -> Vec<&'a RangeDeletion> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in records {
        let first = bounds.partition_point(|bound| bound[..] <= record.start_key[..]);
        let last = bounds.partition_point(|bound| is_before_end(bound, &record.end_key));
        groups.entry((first, last)).or_default().push(record);
    }

    let mergeable = groups.into_values().filter(|group| group.len() > 1);
    mergeable
        .max_by_key(|group| group.iter().copied().map(weight).sum::<usize>())
        .unwrap_or_default()
}

impl Cluster {
    /// Records a deletion that a store is about to perform. Its timestamp must be newly allocated. `bounds` are the
    /// boundaries of the limited clients' key ranges, encoded and sorted.
    pub fn record_range_deletion(
        &self,
        deletion: RangeDeletion,
        bounds: &[Vec<u8>],
    ) -> Result<Decision<()>> {
        if deletion.bounds().is_empty() {
            return Err(invalid("a range deletion without keys"));
        }
        limits::RANGE_DELETION_BYTES.check(deletion.start_key.len() + deletion.end_key.len())?;
        planted_bug!(RangeDeletionForgotten, return Ok(Decision::unchanged(())));

        // Readers assume a deletion of all keys at the safe point, which covers these records.
        let expired = self.range_deletions.range(..=self.gc_safe_point()?);
        let mut changes: Vec<_> =
            expired.map(|(ts, _)| Change::RangeDeletionRemoved(*ts)).collect();

        let unexpired = self.range_deletions.values().skip(changes.len());
        let total_weight = unexpired.clone().map(weight).sum::<usize>() + weight(&deletion);
        if total_weight > WEIGHT_MAX {
            changes.extend(merge_oldest(
                &heaviest_group(unexpired, bounds),
                total_weight - WEIGHT_MAX,
            ));
        }

        // Copy the keys, because they may be slices that keep a whole request in memory.
        changes.push(Change::RangeDeletion(RangeDeletion::new(deletion.bounds(), deletion.ts)));
        Ok(Decision { response: (), changes })
    }

    /// Returns the parts of `range` that may have been deleted after `ts`.
    pub fn range_deletions(&self, range: KeyBounds<'_>, ts: u64) -> Result<Vec<RangeDeletion>> {
        // Records up to the safe point may have been dropped, so a deletion of all keys stands in for them.
        let expired = RangeDeletion::new(KeyBounds::ALL, self.gc_safe_point()?);
        let recorded = self.range_deletions.range(ts..).map(|(_, deletion)| deletion);
        let later = [&expired].into_iter().chain(recorded).filter(|deletion| deletion.ts > ts);
        Ok(later
            .filter_map(|deletion| {
                Some(RangeDeletion::new(deletion.bounds().clamp(&range)?, deletion.ts))
            })
            .collect())
    }
}
