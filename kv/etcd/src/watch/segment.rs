//! The keys of consecutive rows of a tenant's log. `catch_up` reads a segment once, and any number of watchers then
//! find their events in it by a binary search.

use std::ops::Range;

use bytes::Bytes;

use super::spec::WatchSpec;
use crate::Result;
use crate::planted::planted_bug;
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, LogKey, LogPosition, STOP};

/// The memory of a key besides its bytes.
const KEY_BYTES: usize = size_of::<Bytes>() + 16;
/// The memory of a segment besides its keys and rows.
const SEGMENT_BYTES: usize = 256;
/// One search returns at most this many rows, because it runs under the lock of the group.
const MATCHES_MAX: usize = 256;

/// A row that is an event of a watcher.
pub(super) struct Match {
    pub(super) position: LogPosition,
    /// Whether the previous row of the log matches too, so that one scan can read both.
    pub(super) follows_match: bool,
}

/// An index of the keys in a contiguous part of the log.
pub(super) struct Segment {
    /// The segment has every row of the log within these positions.
    pub(super) positions: Range<LogPosition>,
    /// The memory that the segment takes.
    pub(super) bytes: usize,
    /// The keys of the rows, sorted and without duplicates.
    keys: Vec<Bytes>,
    /// The rows in the order of the log.
    rows: Vec<Row>,
}

struct Row {
    position: LogPosition,
    /// An index into [`Segment::keys`].
    key: u32,
    is_delete: bool,
}

impl Segment {
    /// Reads the log within `positions`, or as much of their beginning as takes about `bytes_max` of memory.
    pub(super) fn read(
        reader: &TenantReader,
        mut positions: Range<LogPosition>,
        bytes_max: usize,
    ) -> Result<Segment> {
        let mut rows = Vec::new();
        let mut row_keys = Vec::new();
        let mut bytes = 0;
        let mut value_bytes = 0;
        reader.scan_log(positions.start, reader.state.revision, |LogKey { version, key }| {
            let position = version.position;
            if position >= positions.end {
                return STOP;
            }
            // Values are not kept, but their limit bounds the time for which the scan occupies a blocking thread.
            if bytes > bytes_max || value_bytes > 16 * bytes_max {
                planted_bug!(SegmentEndsLate, let position = position.successor());
                positions.end = position;
                return STOP;
            }

            bytes += size_of::<Row>() + KEY_BYTES + key.len();
            value_bytes += version.value_bytes as usize;
            row_keys.push((key, rows.len()));
            rows.push(Row { position, key: 0, is_delete: !version.is_put() });
            CONTINUE
        })?;

        // A key that has changed many times is kept once.
        row_keys.sort_unstable_by(|(key, _), (other_key, _)| key.cmp(other_key));
        let mut keys: Vec<Bytes> = Vec::new();
        for (key, row) in row_keys {
            if keys.last() == Some(&key) {
                bytes -= KEY_BYTES + key.len();
            } else {
                keys.push(key);
            }
            rows[row].key = keys.len() as u32 - 1;
        }

        keys.shrink_to_fit();
        rows.shrink_to_fit();
        Ok(Segment { positions, bytes: SEGMENT_BYTES + bytes, keys, rows })
    }

    /// Returns the first events of a watcher within `positions`, and the position at which to continue the search.
    pub(super) fn search(
        &self,
        spec: &WatchSpec,
        positions: Range<LogPosition>,
    ) -> (Vec<Match>, LogPosition) {
        let end = positions.end.min(self.positions.end);

        // The keys are sorted, so the watched ones form a range of indexes, and rows need no key comparison.
        let first_key = self.keys.partition_point(|key| *key < spec.range.start);
        let key_count = self.keys[first_key..].partition_point(|key| spec.range.contains(key));
        if key_count == 0 {
            return (Vec::new(), end);
        }

        let keys = first_key as u32..(first_key + key_count) as u32;
        let row_at = |position| self.rows.partition_point(|row| row.position < position);
        let mut matches = Vec::new();
        let mut follows_match = false;
        for row in &self.rows[row_at(positions.start)..row_at(end)] {
            if !keys.contains(&row.key) || !spec.passes_filters(row.is_delete) {
                follows_match = false;
                continue;
            }
            if matches.len() == MATCHES_MAX {
                return (matches, row.position);
            }
            matches.push(Match { position: row.position, follows_match });
            follows_match = true;
        }
        (matches, end)
    }
}
