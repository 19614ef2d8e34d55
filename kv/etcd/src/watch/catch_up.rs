//! The one scan of a tenant's log that serves all its watchers that are behind.
//!
//! 1. A stream looks for a watcher's events in the [`LogIndex`]. If that lacks the position, the stream requests it.
//! 2. The tenant's task ([`run`]) reads one [`Segment`] at a time, and wakes the streams whose positions it covers.
//! 3. Each stream reads only the rows that are its events, and only when its client takes them. Other watchers
//!    of the same keys then find them among the [`OldEventCache`].
//!
//! Segments stay for a while, so watchers share the scan even if they arrive one after another. If the index outgrows
//! its memory, late watchers need a scan of their own. The lowest position is served first, so they catch up with the
//! others, and share the rest.
//!
//! **Invariant.** While the index fits, a row is read once, and at most once more for each watcher that gets it.
//! Checked by `resuming_watchers_share_one_scan`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use super::group::{StreamId, WatcherGroup};
use super::old_events::{EventId, OldEventCache};
use super::segment::Segment;
use super::{NO_REPLICA, REVISION_REGRESSED, sleep_before_retry};
use crate::host::{Config, Consistency, Host, Lane};
use crate::reader::TenantReader;
use crate::rows::LogPosition;
use crate::{Error, Result, TenantId};

/// The index is dropped once it has not grown for this long. Clients reconnect within less.
const RETENTION: Duration = Duration::from_secs(60);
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
struct Scan {
    positions: Range<LogPosition>,
    bytes_max: usize,
    generation: u64,
}

enum ScanResult {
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
    fn next_scan(&mut self, log_end: LogPosition) -> Option<Scan> {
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
    fn complete_scan(&mut self, scanned: ScanResult) -> Vec<StreamId> {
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

/// Serves the requests of a group's index, until that is closed. It has no timer while the index is empty.
pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<WatcherGroup>>,
    mut notices: mpsc::Receiver<()>,
) {
    while notices.next().await.is_some() {
        loop {
            serve_requests(&host, tenant, &group).await;
            let expiry = host.runtime.now() + RETENTION;
            if host.timeout_at(expiry, notices.next()).await.flatten().is_none() {
                break;
            }
        }
        group.lock().log_index.clear();
    }
}

async fn serve_requests(host: &Host, tenant: TenantId, group: &Mutex<WatcherGroup>) {
    let next_scan = || {
        let mut group = group.lock();
        let log_end = group.next_position;
        group.log_index.next_scan(log_end)
    };
    while let Some(scan) = next_scan() {
        let generation = scan.generation;
        match read(host, tenant, scan).await {
            Ok(scanned) => {
                let mut group = group.lock();
                if group.log_index.generation == generation {
                    let streams = group.log_index.complete_scan(scanned);
                    let wakers = group.take_wakers(streams);
                    drop(group);
                    wakers.into_iter().for_each(Waker::wake);
                }
            }
            Err(error) if error == Error::REFUSED => sleep_before_retry(host).await,
            Err(error) => group.lock().fail(&error),
        }
    }
}

async fn read(host: &Host, tenant: TenantId, scan: Scan) -> Result<ScanResult> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;
    let view = host.replicas.view(tenant, Consistency::Serializable).await?;
    let reading = host.read_blocking(tenant, Lane::CatchUp, move || {
        let reader = TenantReader::new(view.view, tenant)?;
        reader.check_open(None)?;
        let state = &reader.state;
        if scan.positions.is_empty()
            || scan.positions.end > LogPosition::revision_start(state.revision + 1)
        {
            return Err(REVISION_REGRESSED);
        }
        if scan.positions.start.revision < state.removing {
            return Ok(ScanResult::Removed { before: state.removing, compacted: state.compacted });
        }
        Segment::read(&reader, scan.positions, scan.bytes_max).map(ScanResult::Segment)
    });
    reading.await
}
