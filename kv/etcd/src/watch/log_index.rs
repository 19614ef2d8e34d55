//! The in-memory index of a tenant's log, in which watchers that are behind find their events. Streams request the
//! segments that it lacks, and the task in `catch_up` reads them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use futures_channel::mpsc;

use super::old_events::{EventId, OldEventCache};
use super::segment::Segment;
use super::share::CacheShare;
use super::spec::StreamId;
use crate::rows::LogPosition;

/// One in this many scans is for the oldest request, so that new watchers cannot starve those ahead of them.
const OLDEST_REQUEST_INTERVAL: u64 = 4;

/// The segments of one tenant's log that are in memory, and the requests for others.
pub(super) struct LogIndex {
    /// The segments by their first positions. They do not overlap.
    segments: BTreeMap<LogPosition, Segment>,
    /// The keys of `segments`, the oldest first.
    eviction_order: VecDeque<LogPosition>,
    /// The memory of `segments`.
    share: CacheShare,
    batch_bytes: usize,
    events: OldEventCache,
    /// Compaction has removed the rows before this revision, so they cannot be indexed.
    pub(super) removed_before: i64,
    /// The tenant's compacted revision when `removed_before` was read.
    pub(super) compacted: i64,
    requests: BTreeMap<StreamId, ScanRequest>,
    /// The number of scans that have been started.
    scan_count: u64,
    /// Incremented when the index is cleared, so that the results of reads in progress are discarded.
    pub(super) generation: u64,
    /// Wakes the catch-up task. If the channel is full, a wake-up is already pending.
    wake_sender: mpsc::Sender<()>,
}

/// A stream's request for the segment that contains `position`.
struct ScanRequest {
    position: LogPosition,
    /// The value of [`LogIndex::scan_count`] when the request was made.
    created_at: u64,
}

/// The part of the log that the catch-up task reads next.
pub(super) struct Scan {
    pub(super) positions: Range<LogPosition>,
    pub(super) bytes_max: usize,
    pub(super) generation: u64,
}

pub(super) enum ScanResult {
    /// The segment that starts at the requested position.
    Segment(Segment),
    /// Compaction has removed the rows before the revision `before`, including the requested one.
    Removed { before: i64, compacted: i64 },
}

impl LogIndex {
    pub(super) fn new(
        new_share: impl Fn() -> CacheShare,
        batch_bytes: usize,
        wake_sender: mpsc::Sender<()>,
    ) -> LogIndex {
        LogIndex {
            segments: BTreeMap::new(),
            eviction_order: VecDeque::new(),
            events: OldEventCache::new(new_share()),
            share: new_share(),
            batch_bytes,
            removed_before: 0,
            compacted: 0,
            requests: BTreeMap::new(),
            scan_count: 0,
            generation: 0,
            wake_sender,
        }
    }

    pub(super) fn segment_at(&self, position: LogPosition) -> Option<&Segment> {
        let (_, segment) = self.segments.range(..=position).next_back()?;
        segment.positions.contains(&position).then_some(segment)
    }

    pub(super) fn event(&self, id: EventId) -> Option<Bytes> {
        self.events.get(id)
    }

    /// Caches the events that one watcher has read, for other watchers. `generation` is from before they were read.
    pub(super) fn cache_events(&mut self, events: Vec<(EventId, Bytes)>, generation: u64) {
        // The expiry timer runs only after a scan, so without a segment nothing would remove the events.
        if generation == self.generation && !self.segments.is_empty() {
            for (id, event) in events {
                self.events.insert(id, event);
            }
        }
    }

    /// Requests the missing segment at `position`, unless the stream has a request already. The stream is woken when
    /// its request is served.
    pub(super) fn request(&mut self, stream: StreamId, position: LogPosition) {
        self.requests
            .entry(stream)
            .or_insert(ScanRequest { position, created_at: self.scan_count });
        let _ = self.wake_sender.try_send(());
    }

    pub(super) fn cancel_request(&mut self, stream: StreamId) {
        self.requests.remove(&stream);
    }

    /// Drops all segments and cached events, but keeps the requests.
    pub(super) fn clear(&mut self) {
        while self.evict_oldest() {}
        self.events.clear();
        self.removed_before = 0;
        self.generation += 1;
    }

    /// Ends the catch-up task.
    pub(super) fn close(&mut self) {
        self.wake_sender.close_channel();
    }

    /// Chooses the request to serve next, and returns its scan. No watcher needs rows from `log_end` on.
    pub(super) fn next_scan(&mut self, log_end: LogPosition) -> Option<Scan> {
        let requests = self.requests.values();
        let request = if self.scan_count.is_multiple_of(OLDEST_REQUEST_INTERVAL) {
            requests.min_by_key(|request| (request.created_at, request.position))?
        } else {
            requests.min_by_key(|request| request.position)?
        };
        self.scan_count += 1;

        // The scan stops at the next segment, so that segments never overlap.
        let start = request.position;
        let end = self.segments.range(start..).next().map_or(log_end, |(next, _)| *next);

        // A tenant keeps its newest segment in any case, so segments shrink when many tenants catch up at once.
        // Most of the free memory is left to other tenants. The lower bound lets scans make progress without any.
        let bytes_max =
            (self.share.free_bytes() / 4).clamp(self.batch_bytes / 16, self.batch_bytes);
        Some(Scan { positions: start..end, bytes_max, generation: self.generation })
    }

    /// Records the result of a scan. Returns the streams whose requests it serves.
    pub(super) fn complete_scan(&mut self, result: ScanResult) -> Vec<StreamId> {
        let served = match result {
            ScanResult::Removed { before, compacted } => {
                self.removed_before = before;
                self.compacted = compacted;
                LogPosition::default()..LogPosition::revision_start(before)
            }
            ScanResult::Segment(segment) => {
                // Evict until the tenant, with the new segment, holds no more memory than it leaves free.
                while self.share.bytes + 2 * segment.bytes > self.share.free_bytes()
                    && self.evict_oldest()
                {}

                let positions = segment.positions.clone();
                self.share.add(segment.bytes);
                self.eviction_order.push_back(positions.start);
                let replaced = self.segments.insert(positions.start, segment);
                assert!(replaced.is_none(), "segments must not overlap");
                positions
            }
        };

        let requests =
            self.requests.extract_if(.., |_, request| served.contains(&request.position));
        requests.map(|(stream, _)| stream).collect()
    }

    /// Evicts the oldest segment. Returns `false` if there is none.
    fn evict_oldest(&mut self) -> bool {
        let Some(start) = self.eviction_order.pop_front() else { return false };
        let segment =
            self.segments.remove(&start).expect("the eviction order lists only existing segments");
        self.share.release(segment.bytes);
        true
    }
}
