//! Watches: the changes of a range, in order, resumable. `docs/internals/watch.md` has the whole design.
//!
//! A watch is a set of cursors in raft logs. While its consumer waits for an event, it:
//!
//! 1. polls every store that has a replica of the range for the *read states* of its leaders: the end of each log, and
//!    the timestamp up to which that log is complete. So the watch learns about writes, splits, merges and new leaders
//!    in the same way, and needs the scheduler only to find a first store;
//! 2. reads the log of each [span](spans) that is behind its read state, or scans it if the log is gone;
//! 3. resolves or pushes the locks that have held a span back for a second;
//! 4. delivers, [in order](sorter), the commits up to the *frontier*: the lowest resolved timestamp of all spans;
//! 5. checks its [history] with the scheduler, and restarts from a snapshot if the cluster's history differs.
//!
//! **Invariant.** A checkpoint follows exactly the commits at or below it. Each commit lies in the engine snapshot of a
//! scan, or in the log after that snapshot's position. A read state names a log index that includes the commit.
//! Checked by `watch_seeds_hold`.
//!
//! Not supported: reading ahead while the consumer is busy; the previous values of changed keys.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use prost::Message as _;
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::log_response::Batch;
use skerry_proto::watchpb::{
    Cursor, PageRequest, PageResponse, RegionState, RegionsResponse, Token,
};

use self::barrier::WatchBarrier;
pub use self::event::{Change, Event, Start, WatchOptions, WatchOptionsExt};
use self::history::{TimelinePoint, TimelineTracker};
use self::requests::{InFlightRequests, Reply, RequestSlot};
use self::sorter::EventSorter;
use self::spans::{ResolvedPoint, Span, Spans};
use self::stall::StallDetector;
use self::subject::WatchSubject;
use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::pins::SnapshotPin;
use crate::planted::planted_bug;

mod barrier;
mod event;
mod history;
mod requests;
mod sorter;
mod spans;
mod stall;
mod subject;
#[cfg(test)]
mod tests;
mod window;

/// A lock is resolved once it has held a span back for this long, and then at the same interval.
const LOCK_RESOLVE_DELAY_MS: u64 = 900;
/// A backup's watch delays range deletions once they have kept it from a checkpoint for this long.
const DELETION_TIMEOUT_MS: u64 = 15_000;
/// Stores are not requested to advance their resolved timestamp for a change that lies further in the future than this.
const AHEAD_MS_MAX: u64 = 2_000;
/// The size limit for the cursors in one log request.
const READS_BYTES_MAX: usize = 64 << 10;
/// The memory of a span and of its region's read state, with short keys.
const SPAN_BYTES: usize = 400;
/// The number of unsettled spans from which responses are handled in batches.
const BATCHED_SPANS_MIN: usize = 1_024;

/// The callback of [`WatchExt::set_memory_callback`].
type ReserveMemory = Box<dyn FnMut(usize, usize) -> Result<()> + Send + Sync>;

/// A log read or a scan that awaits its response.
#[derive(Default)]
struct ReadInFlight {
    ranges: Vec<Cursor>,
    /// Cleared when spans are rewound, because the response would move them forward again.
    is_wanted: bool,
}

/// An open watch; see [`Client::watch`].
pub struct Watch {
    subject: Arc<WatchSubject>,
    spans: Spans,
    sorter: EventSorter,
    history: TimelineTracker,
    requests: InFlightRequests,
    reads_in_flight: BTreeMap<RequestSlot, ReadInFlight>,
    /// The start of the span whose region was last looked up at the scheduler.
    last_lookup: Option<Bytes>,
    /// The id of the watched cluster, or 0 until it is known.
    cluster_id: u64,
    /// A timestamp from when the watch was opened, or last restarted from a snapshot.
    opened_at: Ts,
    /// The timestamp from which a transactional watch can resume after the last event, if there is one.
    resume_ts: Option<Ts>,
    scanned_pages: u64,
    /// The error that ended the watch. It is returned once all queued events are consumed.
    failure: Option<Error>,
    barrier: Option<WatchBarrier>,
    /// Protects the changes that are not delivered yet from early garbage collection.
    pin: Option<SnapshotPin>,
    reserve: ReserveMemory,
    stall: StallDetector,
}

impl fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Watch").field("start_ts", &self.start_ts()).finish_non_exhaustive()
    }
}

impl Client {
    /// Opens a watch. Fails with [`Error::TooOld`] if garbage collection has passed its start.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let mut watch = client.watch(WatchOptions::prefix("user/")).await?;
    /// println!("{:?}", watch.next().await?);
    /// # Ok(()) }
    /// ```
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch> {
        // Raw keys have no old versions.
        let pins = self.transport().snapshot_pins().filter(|_| !options.is_raw());
        let pin = pins.map(|pins| pins.pin_at(Ts::ZERO));
        let subject = Arc::new(WatchSubject::new(options, self.keyspace()));
        let now = self.timestamp().await?;
        // A backup checks the history itself, by the `HistoryStamp`s in its files.
        let history = if subject.options.is_bulk {
            TimelineTracker::disabled()
        } else {
            TimelineTracker::default()
        };

        let mut watch = Watch {
            spans: Spans::new(subject.range.bounds()),
            sorter: EventSorter::new(subject.clone(), now),
            history,
            requests: InFlightRequests::new(self.clone(), subject.clone()),
            subject,
            reads_in_flight: BTreeMap::new(),
            last_lookup: None,
            cluster_id: 0,
            opened_at: now,
            resume_ts: None,
            scanned_pages: 0,
            failure: None,
            barrier: None,
            pin,
            reserve: Box::new(|_, _| Ok(())),
            stall: StallDetector::default(),
        };

        // Boxed, so that the caller's future needs no space for it.
        Box::pin(watch.open(self)).await?;
        Ok(watch)
    }
}

impl Watch {
    /// Waits for the next event. It retries for up to [`WatchOptions::stall_timeout`]. Dropping the future loses
    /// nothing. After an error the watch is over; open another from the last [`Watch::token`].
    pub async fn next(&mut self) -> Result<Event> {
        if let Some(barrier) = &mut self.barrier {
            barrier.report();
        }

        loop {
            if let Some(pin) = &self.pin {
                pin.move_to(self.sorter.delivered_ts);
            }
            if let Some((event, resume_ts)) = self.sorter.events.pop_front() {
                self.resume_ts = resume_ts;
                if let (Some(barrier), Event::Checkpoint(ts)) = (&mut self.barrier, &event) {
                    barrier.checkpoint = Some(*ts);
                }
                return Ok(event);
            }

            if let Some(error) = &self.failure {
                return Err(error.clone());
            }

            self.requests.release_responses();
            // A step visits all unsettled spans. If there are many, the responses that have arrived share one step.
            if self.spans.unsettled().len() < BATCHED_SPANS_MIN || !self.requests.has_result() {
                self.step();
            }
            if self.sorter.events.is_empty() {
                let started_at = self.requests.client.runtime().now();
                let result = self.receive().await;
                self.failure = result
                    .and_then(|()| self.reserve_memory())
                    .and_then(|()| self.check_progress(started_at))
                    .err();
            }
        }
    }

    /// Accounts for a wait that began at `started_at`, and fails if the watch has [stalled](stall).
    fn check_progress(&mut self, started_at: Duration) -> Result<()> {
        let options = &self.subject.options;
        let waited = self.requests.client.runtime().now().saturating_sub(started_at);
        if !self.stall.record_wait(waited, options.stall_timeout) {
            return Ok(());
        }

        // Raw changes need only their leaders, and keep arriving while timestamps stand still.
        if options.is_raw() && !self.spans.unsettled().any(|(_, span)| span.is_leaderless()) {
            self.stall = StallDetector::default();
            return Ok(());
        }

        // Nothing is delivered beyond the point up to which the scheduler has confirmed the history.
        let limit = if self.history.is_confirmed() { Ts::MAX } else { self.history.point.ts };
        let confirmed_ts =
            self.spans.iter().map(|(_, span)| self.confirmed_ts(span)).fold(limit, Ts::min);
        self.stall.check(confirmed_ts)
    }

    /// Reserves the memory that the watch holds. Drops buffered commits until that succeeds or none are left.
    fn reserve_memory(&mut self) -> Result<()> {
        loop {
            let result = (self.reserve)(self.sorter.bytes, SPAN_BYTES * self.spans.iter().len());
            if result.is_ok() || !self.sorter.shrink() {
                return result;
            }
        }
    }

    /// Returns the events as a stream, which ends after an error. It has no tokens, but a watch of transactional keys
    /// also resumes [after](Start::After) a checkpoint, without a check of the history.
    pub fn into_stream(self) -> BoxStream<'static, Result<Event>> {
        Box::pin(stream::try_unfold(self, |mut watch| async move {
            Ok(Some((watch.next().await?, watch)))
        }))
    }

    /// Returns the token with which [`Start::Token`] resumes after the last event. There is one after every checkpoint,
    /// and after most other events. On another cluster, or after a rollback, it leads to a reload.
    pub fn token(&self) -> Option<String> {
        let point = self.history.point;
        if !self.subject.options.is_raw() {
            return self.resume_ts.map(|ts| TimelinePoint { ts, ..point }.to_token());
        }

        Some(URL_SAFE_NO_PAD.encode(self.raw_token()?.encode_to_vec()))
    }

    /// Returns the timestamp of the watch's snapshot, or the timestamp after which its commits begin.
    pub fn start_ts(&self) -> Ts {
        self.sorter.start_ts
    }

    /// Returns how many pages of stored data the watch has read instead of the log.
    pub fn scanned_pages(&self) -> u64 {
        self.scanned_pages
    }

    /// Validates the options, moves to the start of the watch, and checks that the cluster can serve it from there.
    async fn open(&mut self, client: &Client) -> Result<()> {
        let subject = self.subject.clone();
        let backoff = Backoff::new(client);
        let invalid = |reason: &str| Error::Invalid(reason.into());
        let is_raw = subject.options.is_raw();
        if self.spans.iter().next().is_none() {
            return Err(invalid("the range to watch has no keys"));
        }
        if is_raw && subject.options.name.is_some() {
            return Err(invalid("a raw watch cannot be named: raw keys have no old versions"));
        }

        let start_ts = match &subject.options.from {
            Start::Snapshot if is_raw => self.opened_at,
            Start::Now | Start::Snapshot => self.seek_to_end(client, &backoff).await?,
            Start::After(_) if is_raw => {
                return Err(invalid(
                    "raw keys have no timestamps: watch them from now, a snapshot or a token",
                ));
            }
            Start::After(ts) => *ts,
            Start::Token(text) => self
                .seek_to_token(text)
                .ok_or_else(|| invalid("invalid resume token for this key range"))?,
        };

        self.sorter = EventSorter::new(subject.clone(), start_ts);
        if subject.options.from == Start::Snapshot && !is_raw {
            self.sorter.plan_reload(start_ts, subject.range.bounds());
        } else {
            self.resume_ts = Some(start_ts);
        }

        // Check the history before the timestamp. A token from another history has a meaningless timestamp, which the
        // check replaces.
        self.history.observe(self.opened_at);
        while !self.history.is_confirmed() {
            self.check_history();
            self.receive().await?;
        }
        let start_ts = self.sorter.start_ts;
        if start_ts > self.opened_at {
            let now = self.opened_at;
            return Err(Error::Invalid(
                format!("a watch cannot begin at {start_ts}: the cluster is only at {now}").into(),
            ));
        }

        // Query the range deletions now, so that opening fails if the start is too old or the keys are forbidden.
        // No span is resolved yet, so the frontier is 0.
        self.sorter.begin_verifying(Ts::ZERO);
        self.requests.list_deletions(start_ts);
        while !self.requests.is_free(RequestSlot::Deletions) {
            self.receive().await?;
        }
        if let Some(name) = subject.options.name.clone() {
            self.barrier = Some(WatchBarrier::register(client, name, start_ts).await?);
        }
        Ok(())
    }

    /// Moves the spans to the ends of their logs, and returns the start timestamp. The positions are fetched before the
    /// timestamp, so that no region needs a scan.
    async fn seek_to_end(&mut self, client: &Client, backoff: &Backoff<'_>) -> Result<Ts> {
        while self.spans.iter().any(|(_, span)| self.confirmed_ts(span) < self.opened_at) {
            self.poll_stores();
            let receive = async { Ok(self.receive().await) };
            let Ok(result) = client.run_with_timeout(backoff.time_left(), receive).await else {
                return Err(Error::Busy("a region of the range to watch is unavailable".into()));
            };
            result?;
        }

        self.opened_at = client.timestamp().await?;
        let now = self.opened_at.get();
        let is_raw = self.subject.options.is_raw();
        self.spans.update(KeyBounds::ALL, |span| {
            span.position = match &span.leader {
                Some((_, state)) if is_raw || state.newest_commit <= Some(now) => state.position,
                // The end of this log may be past a commit above the start, so the span must be scanned.
                _ => None,
            };
        });
        Ok(self.opened_at)
    }

    /// Restores the state that a token holds, and returns its timestamp. Returns `None` if the token is invalid.
    fn seek_to_token(&mut self, text: &str) -> Option<Ts> {
        if !self.subject.options.is_raw() {
            self.history.point = TimelinePoint::from_token(text)?;
            return Some(self.history.point.ts);
        }

        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let token = Token::decode(&bytes[..]).ok()?;
        let is_sorted = token.cursors.is_sorted_by(|one, next| one.start < next.start);
        if token.subject? != self.subject.wire || !is_sorted {
            return None;
        }

        self.spans.seek(&token.cursors);
        self.cluster_id = token.cluster_id;
        self.history.point =
            TimelinePoint { timeline: token.timeline, ts: token.timeline_ts.into() };
        Some(token.ts.into())
    }

    /// Sends the watch's timeline point to the scheduler, if a check is due.
    fn check_history(&mut self) {
        if let Some(point) = self.history.begin_check() {
            self.requests.check_timeline(point, self.history.newest_ts);
        }
    }

    /// Discards all state from a history that the cluster does not have, and continues with a snapshot at `now`.
    fn restart_from_snapshot(&mut self, current: CheckTimelineResponse, now: Ts) {
        self.requests.cancel_all();
        self.requests.client.region_cache().clear();
        self.reads_in_flight.clear();
        self.stall = StallDetector::default();
        self.cluster_id = 0;
        self.opened_at = now;
        self.resume_ts = None;

        self.history = TimelineTracker::default();
        self.history.finish_check(current);
        self.history.observe(now);

        // Raw spans are reloaded because they have no position.
        self.spans = Spans::new(self.subject.range.bounds());
        self.sorter = EventSorter::new(self.subject.clone(), now);
        if !self.subject.options.is_raw() {
            self.sorter.plan_reload(now, self.subject.range.bounds());
        }

        // This history may lack the barrier, which the snapshot needs.
        if let Some(barrier) = &mut self.barrier {
            barrier.checkpoint = Some(now);
        }
    }

    /// Returns the timestamp at which the span's leader was last confirmed, or 0 if it has no known leader.
    fn confirmed_ts(&self, span: &Span) -> Ts {
        let Some((store, state)) = &span.leader else { return Ts::ZERO };
        let ts = self.spans.stores.get(store).map_or(Ts::ZERO, |store| store.ts);
        ts.min(state.ts_max.map_or(Ts::MAX, Ts::from))
    }

    /// Turns the resolved changes into events, and starts the requests that are due.
    fn step(&mut self) {
        let frontier = self.spans.frontier();
        if self.history.is_confirmed() {
            for range in self.sorter.advance(frontier) {
                self.spans.update(range.bounds(), Span::rewind);
                for read in self.reads_in_flight.values_mut() {
                    read.is_wanted = false;
                }
            }
        }

        self.check_history();
        if std::mem::take(&mut self.sorter.has_reread) && self.subject.options.is_bulk {
            self.delay_deletions_if_stalled();
        }

        self.read_spans();
        if self.sorter.needs_verification() {
            self.sorter.begin_verifying(self.spans.frontier());
            self.requests.list_deletions(self.sorter.delivered_ts);
        }

        if let Some(Cursor { start, end, .. }) = self.sorter.reload.clone() {
            let ts = self.sorter.delivered_ts.get();
            self.requests.read_page(
                RequestSlot::Reload,
                PageRequest { start, end, ts, ..Default::default() },
            );
        }

        self.poll_stores();
    }

    /// Makes the stores delay range deletions if a checkpoint is overdue. Otherwise each reload of a range could run
    /// into the next deletion, and no checkpoint would ever follow.
    fn delay_deletions_if_stalled(&mut self) {
        let due_ms = self.sorter.checkpoint.max(self.opened_at).physical_ms() + DELETION_TIMEOUT_MS;
        if self.spans.stores.values().any(|store| store.ts.physical_ms() > due_ms) {
            self.requests.delay_deletions(self.spans.stores.keys().copied().collect());
        }
    }

    /// Polls every known store for its read states, and looks for the stores of spans that have no leader.
    fn poll_stores(&mut self) {
        let newest_ts =
            self.spans.stores.values().map(|store| store.ts).fold(self.opened_at, Ts::max);
        let limit = newest_ts.get().saturating_add(Ts::compose(AHEAD_MS_MAX, 0).get());
        let pending_ts =
            self.sorter.newest_pending_ts(limit.into()).unwrap_or_default().max(self.opened_at);
        for (id, store) in &self.spans.stores {
            // A store that leads no part of the range holds back no pending change.
            let target_ts = if store.regions.is_empty() { self.opened_at } else { pending_ts };
            self.requests.poll_regions(*id, &self.spans, target_ts, self.sorter.delivered_ts);
        }

        if self.requests.is_free(RequestSlot::Lookup)
            && let Some(start) = self.next_leaderless_span()
        {
            let is_first = self.last_lookup.is_none();
            self.last_lookup = Some(start.clone());
            self.requests.look_up_region(start, is_first);
        }
    }

    /// Returns the start of the next span to look up. Leaderless spans take turns, since a span may stay leaderless for
    /// a long time.
    fn next_leaderless_span(&self) -> Option<Bytes> {
        let mut first = None;
        for (start, _) in self.spans.unsettled().filter(|(_, span)| span.is_leaderless()) {
            if Some(start) > self.last_lookup.as_ref() {
                return Some(start.clone());
            }
            first = first.or(Some(start));
        }
        first.cloned()
    }

    /// Starts the lock resolutions, log reads and scans that the unsettled spans need.
    fn read_spans(&mut self) {
        let unsettled: Vec<_> = self
            .spans
            .unsettled()
            .map(|(start, span)| (start.clone(), self.confirmed_ts(span)))
            .collect();

        let mut log_reads: BTreeMap<StoreId, Vec<(Ts, Read)>> = BTreeMap::new();
        for (start, confirmed_ts) in unsettled {
            let span = self.spans.get_mut(&start).expect("an unsettled span exists");
            let Some((store, state)) = span.leader.clone() else { continue };
            let cursor = Cursor { start, end: span.end.clone(), position: span.position };
            let log_end = state.position.unwrap_or_default();

            let locks_slot = if self.subject.options.is_bulk {
                RequestSlot::RegionLocks(log_end.region_id)
            } else {
                RequestSlot::Locks(store)
            };
            if has_overdue_lock(span, &state, confirmed_ts) && self.requests.is_free(locks_slot) {
                span.locks_checked_ts = confirmed_ts;
                self.requests.resolve_locks(locks_slot, cursor.clone(), confirmed_ts);
            }
            if span.is_reading {
                continue;
            }

            // The span needs only the changes above this timestamp.
            let after_ts =
                span.resolved.ts.max(self.sorter.delivered_ts).max(self.sorter.skipped_ts);
            if let Some(position) = span.position {
                // A deposed leader may lack the entries of a token, so only a confirmed leader checks the position.
                let needs_check =
                    span.has_new_leader && !span.is_leaderless() && confirmed_ts >= self.opened_at;
                let needs_log = position < log_end || (position > log_end && needs_check);
                if needs_log && self.requests.is_free(RequestSlot::Log(store)) {
                    let read = Read { cursor: Some(cursor), region_id: log_end.region_id };
                    log_reads.entry(store).or_default().push((after_ts, read));
                }
                continue;
            }

            // A span without a position must be scanned, unless its region has no newer commit.
            let is_unchanged = !self.subject.options.is_raw()
                && state.newest_commit.is_some_and(|ts| ts <= after_ts.get())
                && log_end >= span.resolved.position;
            if is_unchanged {
                span.position = Some(log_end);
                span.resume_ts = 0;
                // The skipped part of the log may contain a range deletion.
                self.sorter.mark_unverified(None);
            } else if state.ts_max.is_none() && self.requests.is_free(RequestSlot::Scan(store)) {
                let ts = self.sorter.buffered_ts_max.get();
                planted_bug!(ScanEndsAtReadState, let ts = ts.min(confirmed_ts.get()));
                let request = PageRequest {
                    start: cursor.start.clone(),
                    end: cursor.end.clone(),
                    after_ts: Some(after_ts.get()),
                    ts,
                    resume_ts: span.resume_ts,
                    ..Default::default()
                };
                self.requests.read_page(RequestSlot::Scan(store), request);
                self.mark_reading(RequestSlot::Scan(store), vec![cursor]);
            }
        }

        for (store, reads) in log_reads {
            self.read_logs(store, reads);
        }
    }

    /// Sends a store as many of `reads` as fit into one request. Each comes with the timestamp that its span has
    /// reached.
    fn read_logs(&mut self, store: StoreId, mut reads: Vec<(Ts, Read)>) {
        // A response may end early, so the spans that hold the frontier back go first.
        reads.sort_by_key(|(resolved, _)| *resolved);
        let mut bytes = 0;
        let fits = |read: &Read| {
            let before = bytes;
            bytes += read.encoded_len();
            before < READS_BYTES_MAX
        };
        let reads: Vec<_> = reads.into_iter().map(|(_, read)| read).take_while(fits).collect();

        let ranges = reads.iter().filter_map(|read| read.cursor.clone()).collect();
        self.mark_reading(RequestSlot::Log(store), ranges);
        self.requests.read_log(store, reads, self.sorter.delivered_ts);
    }

    /// Records that the request in `slot` reads these spans, so that no second request reads them meanwhile.
    fn mark_reading(&mut self, slot: RequestSlot, ranges: Vec<Cursor>) {
        for cursor in &ranges {
            self.spans.get_mut(&cursor.start).expect("a span starts here").is_reading = true;
        }
        self.reads_in_flight.insert(slot, ReadInFlight { ranges, is_wanted: true });
    }

    /// Waits for one response and applies it. Fails at the client's deadline, and on errors that a retry cannot fix.
    async fn receive(&mut self) -> Result<()> {
        let client = &self.requests.client;
        let time_left = client.deadline.saturating_sub(client.runtime().now());
        let (slot, reply) = if client.deadline == Duration::MAX {
            self.requests.next().await?
        } else {
            client
                .clone()
                .run_with_timeout(time_left, self.requests.next())
                .await
                .map_err(Error::unknown_to_busy)?
        };

        let ReadInFlight { ranges, is_wanted } =
            self.reads_in_flight.remove(&slot).unwrap_or_default();
        match (slot, reply) {
            (_, Ok(Reply::Regions(store, since, reads, response))) => {
                self.receive_regions(store, since, &reads, response)?;
            }
            (_, Ok(Reply::Timeline(current))) => self.history.finish_check(current),
            (_, Ok(Reply::NoTimelines)) => self.history = TimelineTracker::disabled(),
            (_, Ok(Reply::Diverged(current, now))) => self.restart_from_snapshot(current, now),
            (RequestSlot::Reload, Ok(Reply::Page(page))) => {
                self.scanned_pages += 1;
                self.sorter.on_reload_page(page.cursor.unwrap_or_default(), page.changes);
            }
            (_, Ok(Reply::Log(_) | Reply::Page(_))) if !is_wanted => {}
            (_, Ok(Reply::Log(response))) => self.receive_log(response.batches),
            (_, Ok(Reply::Page(page))) => self.receive_page(page),
            (_, Ok(Reply::Resolved(cursor, ts))) => {
                self.spans.update(cursor.bounds(), |span| {
                    span.pending = cursor.position.map(|position| ResolvedPoint { ts, position });
                });
            }
            (_, Ok(Reply::Deletions(response))) => self.sorter.end_verifying(Some(response))?,
            (_, Ok(Reply::Region(region))) => {
                for peer in region.peers {
                    self.spans.stores.entry(peer.store()).or_default();
                }
            }
            (_, Ok(Reply::DelayEnded)) => {}
            // Another client's lock must not end this watch, whatever is wrong with it.
            (RequestSlot::Locks(_) | RequestSlot::RegionLocks(_), Err(_)) => {}
            (_, Err(error)) if !error.clone().unknown_to_busy().is_retryable() => {
                return Err(error);
            }
            (RequestSlot::Changes(store) | RequestSlot::Round(store), Err(_)) => {
                self.spans.on_store_failure(store)
            }
            (RequestSlot::Deletions, Err(_)) => self.sorter.end_verifying(None)?,
            (RequestSlot::Timeline, Err(_)) => self.history.retry_check(),
            (_, Err(_)) => {}
        }

        for range in &ranges {
            self.spans.update(range.bounds(), |span| span.is_reading = false);
        }
        Ok(())
    }

    /// Applies a store's read states, and the changes that came with them. The request carried the sequence number
    /// `since`, and `reads`.
    fn receive_regions(
        &mut self,
        store: StoreId,
        since: u64,
        reads: &[Read],
        mut response: RegionsResponse,
    ) -> Result<()> {
        if self.cluster_id != 0 && self.cluster_id != response.cluster_id {
            return Err(Error::Invalid(
                "the watch began in another cluster: begin again with a snapshot".into(),
            ));
        }
        self.cluster_id = response.cluster_id;

        let ts = Ts::from(response.ts);
        let batches = std::mem::take(&mut response.batches);
        let may_have_lost_data = self.spans.receive(store, since, response);
        if may_have_lost_data {
            self.sorter.mark_unverified(None);
            self.history.invalidate();
        }
        self.history.observe(ts);

        for (read, batch) in reads.iter().zip(batches) {
            if !may_have_lost_data && self.spans.needs_read(store, read) {
                self.receive_log([batch]);
            }
        }
        Ok(())
    }

    /// Passes the changes of a log read to the sorter, and moves the spans past them.
    fn receive_log(&mut self, batches: impl IntoIterator<Item = Batch>) {
        for batch in batches {
            for change in batch.changes {
                self.sorter.add(change);
            }
            for cursor in &batch.cursors {
                self.move_to(cursor);
            }
        }
    }

    /// Sets the position of the spans in the cursor's range.
    fn move_to(&mut self, cursor: &Cursor) {
        self.spans.update(cursor.bounds(), |span| {
            span.position = cursor.position;
            span.resume_ts = 0;
            span.has_new_leader = false;
        });
    }

    /// Applies a page of a scan. Its range continues in the log, from the position at which the page was read.
    fn receive_page(&mut self, PageResponse { changes, cursor, resume_ts, .. }: PageResponse) {
        let mut cursor = cursor.unwrap_or_default();
        self.scanned_pages += 1;
        self.move_to(&cursor);
        if self.subject.options.is_raw() {
            self.sorter.push_reload(Ts::ZERO, cursor.bounds(), changes);
            return;
        }

        for change in changes {
            self.sorter.add(change);
        }

        // The page may end among the versions of the next span's first key. That span then counts as scanned too.
        if resume_ts != 0
            && let Some(next_span) = self.spans.get_mut(&cursor.end)
        {
            next_span.resume_ts = resume_ts;
            cursor.end = next_span.end.clone();
        }
        self.sorter.mark_unverified(Some(cursor));
    }
}

/// Whether a lock has held `span` back for [`LOCK_RESOLVE_DELAY_MS`] at `now`, without an attempt to resolve it.
fn has_overdue_lock(span: &Span, state: &RegionState, now: Ts) -> bool {
    let Some(lock_ts) = state.lock_ts else { return false };
    let blocked_since = span.resolved.ts.max(span.locks_checked_ts).max(lock_ts.into());
    blocked_since.physical_ms() + LOCK_RESOLVE_DELAY_MS <= now.physical_ms()
}

/// Further methods of a [`Watch`]. Only for Skerry's own crates.
pub trait WatchExt {
    /// Returns the [`Watch::token`] of a raw watch before it is encoded. It has a cursor for each region.
    fn raw_token(&self) -> Option<Token>;

    /// Sets a callback that runs after each response, with the bytes that the watch holds for changes and for regions.
    /// If it fails, the watch tries to hold less memory, and ends if it cannot.
    fn set_memory_callback(
        &mut self,
        reserve: impl FnMut(usize, usize) -> Result<()> + Send + Sync + 'static,
    );

    /// Lets a watch with a backlog exceed the client's response limit. `borrow` is called with the total of bytes that
    /// such responses need, and returns whether they are granted.
    fn allow_large_responses(&mut self, borrow: impl FnMut(usize) -> bool + Send + Sync + 'static);
}

impl WatchExt for Watch {
    fn raw_token(&self) -> Option<Token> {
        // A raw token holds the log positions, which are already past the events that are still queued.
        if !self.sorter.events.is_empty() {
            return None;
        }

        Some(Token {
            cluster_id: self.cluster_id,
            subject: Some(self.subject.wire.clone()),
            ts: self.sorter.delivered_ts.get(),
            cursors: self.spans.cursors(),
            timeline: self.history.point.timeline,
            timeline_ts: self.history.point.ts.get(),
        })
    }

    fn set_memory_callback(
        &mut self,
        reserve: impl FnMut(usize, usize) -> Result<()> + Send + Sync + 'static,
    ) {
        self.reserve = Box::new(reserve);
    }

    fn allow_large_responses(&mut self, borrow: impl FnMut(usize) -> bool + Send + Sync + 'static) {
        self.requests.allow_large_responses(Box::new(borrow));
    }
}
