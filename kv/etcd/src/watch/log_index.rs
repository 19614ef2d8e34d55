//! The in-memory index of a tenant's log, in which watchers that are behind find their events. Streams request the
//! segments that it lacks, and the task in `catch_up` reads them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_channel::mpsc;

use super::old_events::{EventId, OldEventCache};
use super::segment::Segment;
use super::spec::StreamId;
use crate::host::Config;
use crate::rows::LogPosition;

/// One in this many scans is for the oldest request, so that new watchers cannot starve those ahead of them.
const OLDEST_REQUEST_INTERVAL: u64 = 4;

/// The segments of one tenant's log that are in memory, and the requests for others.
pub(super) struct LogIndex {
    /// By their first positions. They do not overlap.
    segments: BTreeMap<LogPosition, Segment>,
    /// The keys of `segments`, the oldest first.
    eviction_order: VecDeque<LogPosition>,
    bytes: usize,
    /// Shared with the indexes and caches of all tenants.
    store_bytes: Arc<AtomicUsize>,
    config: Config,
    events: OldEventCache,
    /// Compaction has removed the rows before this revision, so they cannot be indexed.
    pub(super) removed_before: i64,
    /// The tenant's compacted revision when `removed_before` was read.
    pub(super) compacted: i64,
    requests: BTreeMap<StreamId, ScanRequest>,
    scan_count: u64,
    /// Rises when the index is cleared, which voids the reads in progress.
    pub(super) generation: u64,
    /// Wakes the task. Full means that it has a notice already.
    wake_sender: mpsc::Sender<()>,
}

struct ScanRequest {
    position: LogPosition,
    /// The `scan_count` when it was made.
    since: u64,
}

/// The part of the log that the task reads next.
pub(super) struct Scan {
    pub(super) positions: Range<LogPosition>,
    pub(super) bytes_max: usize,
    pub(super) generation: u64,
}

pub(super) enum ScanResult {
    Segment(Segment),
    Removed { before: i64, compacted: i64 },
}

impl LogIndex {
    pub(super) fn new(
        config: Config,
        store_bytes: Arc<AtomicUsize>,
        wake_sender: mpsc::Sender<()>,
    ) -> LogIndex {
        LogIndex {
            segments: BTreeMap::new(),
            eviction_order: VecDeque::new(),
            bytes: 0,
            events: OldEventCache::new(store_bytes.clone(), config.watch_cache_bytes),
            store_bytes,
            config,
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

    /// Keeps events that a watcher has read for the others.
    pub(super) fn cache_events(&mut self, events: Vec<(EventId, Bytes)>, generation: u64) {
        // Without a segment, no timer would remove them.
        if generation == self.generation && !self.segments.is_empty() {
            for (id, event) in events {
                self.events.insert(id, event);
            }
        }
    }

    /// Asks for the missing segment at `position`, unless the stream has a request already. The stream is woken when
    /// its request is served.
    pub(super) fn request(&mut self, stream: StreamId, position: LogPosition) {
        self.requests.entry(stream).or_insert(ScanRequest { position, since: self.scan_count });
        let _full = self.wake_sender.try_send(());
    }

    pub(super) fn cancel_request(&mut self, stream: StreamId) {
        self.requests.remove(&stream);
    }

    /// Forgets all that was read. The requests stay.
    pub(super) fn clear(&mut self) {
        while self.evict_oldest() {}
        self.events.clear();
        self.removed_before = 0;
        self.generation += 1;
    }

    /// Ends the task.
    pub(super) fn close(&mut self) {
        self.wake_sender.close_channel();
    }

    /// Chooses a request. No watcher needs rows from `log_end` on.
    pub(super) fn next_scan(&mut self, log_end: LogPosition) -> Option<Scan> {
        let requests = self.requests.values();
        let request = if self.scan_count.is_multiple_of(OLDEST_REQUEST_INTERVAL) {
            requests.min_by_key(|request| (request.since, request.position))?
        } else {
            requests.min_by_key(|request| request.position)?
        };
        self.scan_count += 1;

        let start = request.position;
        let end = self.segments.range(start..).next().map_or(log_end, |(next, _)| *next);
        // A tenant keeps its newest segment in any case, so segments shrink when many tenants catch up at once.
        let batch_bytes = self.config.batch_bytes;
        let bytes_max = (self.free_bytes() / 4).clamp(batch_bytes / 16, batch_bytes);
        Some(Scan { positions: start..end, bytes_max, generation: self.generation })
    }

    /// Takes in the result of a scan. Returns the streams whose requests it serves.
    pub(super) fn complete_scan(&mut self, scanned: ScanResult) -> Vec<StreamId> {
        let served = match scanned {
            ScanResult::Removed { before, compacted } => {
                self.removed_before = before;
                self.compacted = compacted;
                LogPosition::default()..LogPosition::revision_start(before)
            }
            ScanResult::Segment(segment) => {
                // A tenant holds no more than it leaves free.
                while self.bytes + 2 * segment.bytes > self.free_bytes() && self.evict_oldest() {}
                let positions = segment.positions.clone();
                self.bytes += segment.bytes;
                self.store_bytes.fetch_add(segment.bytes, Ordering::Relaxed);
                self.eviction_order.push_back(positions.start);
                self.segments.insert(positions.start, segment);
                positions
            }
        };

        let mut streams = Vec::new();
        self.requests.retain(|stream, request| {
            let is_served = served.contains(&request.position);
            streams.extend(is_served.then_some(*stream));
            !is_served
        });
        streams
    }

    fn free_bytes(&self) -> usize {
        self.config.watch_cache_bytes.saturating_sub(self.store_bytes.load(Ordering::Relaxed))
    }

    /// Returns `false` if there is no segment.
    fn evict_oldest(&mut self) -> bool {
        let Some(start) = self.eviction_order.pop_front() else { return false };
        let segment = self.segments.remove(&start).expect("both have the same segments");
        self.bytes -= segment.bytes;
        self.store_bytes.fetch_sub(segment.bytes, Ordering::Relaxed);
        true
    }
}
