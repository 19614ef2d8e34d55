//! Gives range deletions a timestamp, and remembers them for as long as old versions can be read.
//!
//! `DeleteRange` and `UnsafeDestroyRange` remove keys with all their versions, so they change what a read of the *past*
//! finds. A backup or an export must learn of that:
//!
//! 1. A store holds back the writes and scans of the range, and has the deletion recorded here under a new timestamp.
//! 2. It deletes, and lets them go on. So a scan above that timestamp never sees the range half deleted.
//! 3. A reader that has scanned a range at some timestamp then asks for the deletions above it. If there are none, it
//!    has seen the keys as they were.
//!
//! The records are kept here and not in regions, because `UnsafeDestroyRange` bypasses raft, and because they then need
//! not follow splits, merges and snapshots.
//!
//! **Invariant.** Every deletion is covered by a listed one with at least its range and its timestamp. Records that are
//! dropped or lost are replaced by a wider one, so a reader may refuse needlessly, but never errs.
//! Checked by `range_deletions_that_are_dropped_stay_covered`.
//!
//! **Invariant.** A record never grows across the bound of a limited client. So a flood of deletions by one client
//! makes no other's keys count as deleted. Checked by `a_flood_of_range_deletions_widens_no_record_of_another_client`.
//!
//! What it does not do: it does not know whether a recorded deletion took place.

use std::collections::BTreeMap;

use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::{KeyBounds, compare_ends, is_before_end};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::format;

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::persist::Change;
use crate::planted::planted;

/// Beyond this many records, two become one.
const RECORDS_MAX: usize = 10_000;

/// Stands for all deletions below a timestamp limit, when their records may be lost.
pub(crate) fn unknown_before(limit_ms: u64) -> Change {
    Change::RangeDeletion(RangeDeletion::new(KeyBounds::ALL, Ts::compose(limit_ms, 0).get()))
}

/// Groups records by the `bounds` between which they start and end. Returns the largest group, in the given order.
fn largest_group<'a>(
    records: impl Iterator<Item = &'a RangeDeletion>,
    bounds: &[Vec<u8>],
) -> Vec<&'a RangeDeletion> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in records {
        let first = bounds.partition_point(|bound| bound[..] <= record.start_key[..]);
        let last = bounds.partition_point(|bound| is_before_end(bound, &record.end_key));
        groups.entry((first, last)).or_default().push(record);
    }
    groups.into_values().max_by_key(Vec::len).unwrap_or_default()
}

impl Cluster {
    /// Step 1. The deletion's timestamp must be new. `bounds` are those of the limited clients, encoded and in order.
    pub fn record_range_deletion(
        &mut self,
        deletion: RangeDeletion,
        bounds: &[Vec<u8>],
    ) -> Result<Decision<()>> {
        if deletion.bounds().is_empty() {
            return Err(invalid("a range deletion without keys"));
        }
        planted!(RangeDeletionForgotten, return Ok(Decision { answer: (), changes: vec![] }));
        // Readers assume a deletion of all keys at the safe point, which covers these records.
        let expired = self.range_deletions.range(..=self.safe_point()?);
        let mut changes = Vec::from_iter(expired.map(|(ts, _)| Change::RangeDeletionGone(*ts)));
        let kept = self.range_deletions.values().skip(changes.len());
        if kept.len() >= RECORDS_MAX
            && let [first, second, ..] = largest_group(kept, bounds)[..]
        {
            let start = first.bounds().start.min(second.bounds().start);
            let end = std::cmp::max_by(&first.end_key, &second.end_key, |a, b| compare_ends(a, b));
            // With the later timestamp and the union of the ranges, one record covers both.
            let both = RangeDeletion::new(KeyBounds::new(start, end), second.ts);
            changes.extend([Change::RangeDeletionGone(first.ts), Change::RangeDeletion(both)]);
        }
        changes.push(Change::RangeDeletion(deletion));
        Ok(Decision { answer: (), changes: self.history_rows(changes) })
    }

    /// Step 3. Returns the parts of `range` that may have been deleted after `ts`.
    pub fn range_deletions(&self, range: KeyBounds<'_>, ts: u64) -> Result<Vec<RangeDeletion>> {
        let expired = RangeDeletion::new(KeyBounds::ALL, self.safe_point()?);
        let recorded = self.range_deletions.range(ts..).map(|(_, deletion)| deletion);
        let later = [&expired].into_iter().chain(recorded).filter(|deletion| deletion.ts > ts);
        Ok(later
            .filter_map(|it| Some(RangeDeletion::new(it.bounds().clamp(&range)?, it.ts)))
            .collect())
    }

    /// Returns `changes` if the cluster's format has rows for them. Otherwise keeps them in memory only.
    pub(crate) fn history_rows(&mut self, changes: Vec<Change>) -> Vec<Change> {
        if self.format >= format::HISTORY {
            return changes;
        }
        self.install(changes, self.awake);
        Vec::new()
    }
}
