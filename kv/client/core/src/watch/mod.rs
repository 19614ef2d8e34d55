//! Watches: the changes of a range, in order, resumable. `docs/internals/watch.md` has the whole design.
//!
//! A watch is a set of cursors in raft logs. While its consumer waits for an event, it:
//!
//! 1. asks every store that has a replica of the range for the read states of its leaders. So it learns of writes,
//!    splits, merges and new leaders in the same way, and needs the scheduler only to find a first store;
//! 2. reads the log of each [span](spans) that is behind its read state, or scans it if the log is gone;
//! 3. resolves or pushes the locks that have held a span back for a second;
//! 4. delivers, in [order], the commits up to the *frontier*: the lowest resolved timestamp of all spans;
//! 5. has the scheduler confirm its [history], and begins again with a snapshot if the cluster has another.
//!
//! **Invariant.** A checkpoint follows exactly the commits at or below it. Each lies in the view of a scan or in the
//! log after that view's position, and a read state names an index that includes it. Checked by `watch_seeds_hold`.
//!
//! What it does not do: it reads nothing ahead for a consumer that is busy, and returns no previous values.

use std::collections::BTreeMap;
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
use skerry_proto::watchpb::{Cursor, PageRequest, PageResponse, RegionsResponse, Token};

use self::barrier::WatchBarrier;
pub use self::event::{Change, Event, Start, WatchOptions, WatchOptionsExt};
use self::history::{TimelinePoint, TimelineTracker};
use self::requests::{InFlightRequests, Reply, RequestSlot};
use self::sorter::EventSorter;
use self::spans::{Span, Spans};
use self::subject::WatchSubject;
use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::planted::planted;

mod barrier;
mod event;
mod history;
mod requests;
mod sorter;
mod spans;
mod subject;
#[cfg(test)]
mod tests;

/// A lock is resolved once it has held a span back for so long, and then at the same interval.
const LOCK_RESOLVE_DELAY_MS: u64 = 900;
/// A backup's watch delays range deletions once they have kept it from a checkpoint for so long.
const DELETION_TIMEOUT_MS: u64 = 15_000;
/// No round is asked for a change that lies further in the future.
const AHEAD_MS_MAX: u64 = 2_000;
/// The cursors of one request.
const READS_BYTES_MAX: usize = 64 << 10;
/// The memory of a span and of its region's read state, with short keys.
const SPAN_BYTES: usize = 400;

type ReserveMemory = Box<dyn FnMut(usize, usize) -> Result<()> + Send + Sync>;

/// An open watch; see [`Client::watch`].
pub struct Watch {
    subject: Arc<WatchSubject>,
    spans: Spans,
    sorter: EventSorter,
    history: TimelineTracker,
    requests: InFlightRequests,
    /// The ranges that are being read, and whether the result is still wanted.
    reads_in_flight: BTreeMap<RequestSlot, (Vec<Cursor>, bool)>,
    last_lookup: Option<Bytes>,
    /// 0 until it is known.
    cluster_id: u64,
    opened_at: Ts,
    /// Where a watch of transactional keys would go on.
    resume_ts: Option<Ts>,
    scanned_pages: u64,
    failure: Option<Error>,
    barrier: Option<WatchBarrier>,
    reserve: ReserveMemory,
}

impl Client {
    /// Opens a watch. Fails with [`Error::TooOld`] if garbage collection has passed its start.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch> {
        let subject = Arc::new(WatchSubject::new(options, self.keyspace()));
        let now = self.timestamp().await?;
        // A backup checks the history by its stamps, and version 0.1.0 may read its tokens.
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
            reserve: Box::new(|_, _| Ok(())),
        };
        // Boxed, so that the caller's future needs no space for it.
        Box::pin(watch.open(self)).await?;
        Ok(watch)
    }
}

impl Watch {
    /// Waits for the next event. It outlasts any outage, up to the client's deadline. Dropping the future loses
    /// nothing. After an error the watch is over; open another from the last [`Watch::token`].
    pub async fn next(&mut self) -> Result<Event> {
        self.barrier.iter_mut().for_each(WatchBarrier::report);
        loop {
            if let Some((event, resume)) = self.sorter.events.pop_front() {
                self.resume_ts = resume;
                if let (Some(named), Event::Checkpoint(ts)) = (&mut self.barrier, &event) {
                    named.checkpoint = Some(*ts);
                }
                return Ok(event);
            }
            self.failure.clone().map_or(Ok(()), Err)?;
            self.step();
            if self.sorter.events.is_empty() {
                let received = self.receive().await;
                self.failure = received.and_then(|()| self.reserve_memory()).err();
            }
        }
    }

    /// Reserves the memory that the watch holds. Gives up waiting commits for as long as that fails.
    fn reserve_memory(&mut self) -> Result<()> {
        loop {
            let reserved = (self.reserve)(self.sorter.bytes, SPAN_BYTES * self.spans.iter().len());
            if reserved.is_ok() || !self.sorter.shrink() {
                return reserved;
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

    /// Returns the text from which [`Start::Token`] goes on after the last event. There is one after every checkpoint,
    /// and after most other events. On another cluster, or after a rollback, it leads to a reload.
    pub fn token(&self) -> Option<String> {
        let point = self.history.point;
        if !self.subject.options.is_raw() {
            return self.resume_ts.map(|ts| TimelinePoint { ts, ..point }.to_token());
        }
        self.sorter.events.is_empty().then(|| {
            let cursor = |(start, span): (&Bytes, &Span)| {
                Cursor::new(KeyBounds::new(start, b""), span.position)
            };
            let subject = Some(self.subject.wire.clone());
            let cursors = self.spans.iter().map(cursor).collect();
            let token = Token {
                cluster_id: self.cluster_id,
                subject,
                ts: self.sorter.delivered_ts.get(),
                cursors,
                timeline: point.timeline,
                timeline_ts: point.ts.get(),
            };
            URL_SAFE_NO_PAD.encode(token.encode_to_vec())
        })
    }

    /// Returns the timestamp of its snapshot, or after which its commits begin.
    pub fn start_ts(&self) -> Ts {
        self.sorter.start_ts
    }

    /// Returns how many pages of stored data it has read in place of the log.
    pub fn scanned_pages(&self) -> u64 {
        self.scanned_pages
    }

    async fn open(&mut self, client: &Client) -> Result<()> {
        let subject = self.subject.clone();
        let backoff = Backoff::new(client);
        let invalid = |reason: &str| Error::Invalid(reason.into());
        let is_raw = subject.options.is_raw();
        let start_ts = match &subject.options.from {
            _ if self.spans.iter().next().is_none() => {
                return Err(invalid("the range to watch has no keys"));
            }
            _ if is_raw && subject.options.name.is_some() => {
                return Err(invalid("a name keeps old versions, and raw keys have none"));
            }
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
                .ok_or_else(|| invalid("this is no token of a watch of these keys"))?,
        };

        self.sorter = EventSorter::new(subject.clone(), start_ts);
        if subject.options.from == Start::Snapshot && !is_raw {
            self.sorter.plan_reload(start_ts, subject.range.bounds())
        } else {
            self.resume_ts = Some(start_ts);
        }

        // First the history: the timestamp of a token from another one means nothing here, and is replaced.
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

        // This call, and not a later one, fails if the start is too old or the keys are forbidden.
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

    /// Takes the positions first and the timestamp afterwards, so that no region needs a scan.
    async fn seek_to_end(&mut self, client: &Client, backoff: &Backoff<'_>) -> Result<Ts> {
        while self.spans.iter().any(|(_, span)| self.confirmed_ts(span) < self.opened_at) {
            self.poll_stores();
            let late = || Error::Busy("a region of the range to watch is unavailable".into());
            client
                .run_with_timeout(backoff.time_left(), async { Ok(self.receive().await) })
                .await
                .map_err(|_| late())??;
        }
        self.opened_at = client.timestamp().await?;
        let now = self.opened_at.get();
        let is_raw = self.subject.options.is_raw();
        self.spans.update(KeyBounds::ALL, |span| {
            let leader = span
                .leader
                .as_ref()
                .filter(|(_, state)| is_raw || state.newest_commit <= Some(now));
            span.position = leader.and_then(|(_, state)| state.position);
        });
        Ok(self.opened_at)
    }

    fn seek_to_token(&mut self, text: &str) -> Option<Ts> {
        if !self.subject.options.is_raw() {
            self.history.point = TimelinePoint::from_token(text)?;
            return Some(self.history.point.ts);
        }
        let token = Token::decode(&URL_SAFE_NO_PAD.decode(text).ok()?[..]).ok()?;
        if token.subject? != self.subject.wire
            || !token.cursors.is_sorted_by(|a, b| a.start < b.start)
        {
            return None;
        }
        for cursor in token.cursors {
            self.spans
                .update(KeyBounds::new(&cursor.start, b""), |span| span.position = cursor.position);
        }
        self.cluster_id = token.cluster_id;
        self.history.point =
            TimelinePoint { timeline: token.timeline, ts: token.timeline_ts.into() };
        Some(token.ts.into())
    }

    /// Step 5.
    fn check_history(&mut self) {
        if let Some(point) = self.history.begin_check() {
            self.requests.check_timeline(point, self.history.newest_ts);
        }
    }

    /// Drops all that was learned from another history, and goes on with a snapshot at `now`.
    fn restart_from_snapshot(&mut self, current: CheckTimelineResponse, now: Ts) {
        self.requests = InFlightRequests::new(self.requests.client.clone(), self.subject.clone());
        self.requests.client.region_cache().clear();
        self.reads_in_flight.clear();
        self.cluster_id = 0;
        self.opened_at = now;
        self.resume_ts = None;

        self.history = TimelineTracker::default();
        self.history.finish_check(Some(current));
        self.history.observe(now);

        // Raw spans are reloaded because they have no position.
        self.spans = Spans::new(self.subject.range.bounds());
        self.sorter = EventSorter::new(self.subject.clone(), now);
        if !self.subject.options.is_raw() {
            self.sorter.plan_reload(now, self.subject.range.bounds());
        }

        // This history may lack the barrier, which the snapshot needs.
        if let Some(named) = &mut self.barrier {
            named.checkpoint = Some(now);
        }
    }

    /// Returns the timestamp at which the span's leader was last confirmed.
    fn confirmed_ts(&self, span: &Span) -> Ts {
        let Some((store, state)) = &span.leader else { return Ts::ZERO };
        let ts = self.spans.stores.get(store).map_or(Ts::ZERO, |store| store.ts);
        ts.min(state.ts_max.map_or(Ts::MAX, Ts::from))
    }

    /// Delivers what is resolved, and starts the requests that are due.
    fn step(&mut self) {
        let frontier = self.spans.frontier();
        if self.history.is_confirmed() {
            for range in self.sorter.advance(frontier) {
                self.spans.update(range.bounds(), Span::rewind);
                for (_, is_wanted) in self.reads_in_flight.values_mut() {
                    *is_wanted = false;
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

    /// There is no checkpoint for as long as each reload of a range meets its next deletion.
    fn delay_deletions_if_stalled(&mut self) {
        let due_ms = self.sorter.checkpoint.max(self.opened_at).physical_ms() + DELETION_TIMEOUT_MS;
        if self.spans.stores.values().any(|store| store.ts.physical_ms() > due_ms) {
            self.requests.delay_deletions(self.spans.stores.keys().copied().collect());
        }
    }

    /// Step 1.
    fn poll_stores(&mut self) {
        let newest = self.spans.stores.values().map(|store| store.ts).fold(self.opened_at, Ts::max);
        let limit = newest.get().saturating_add(Ts::compose(AHEAD_MS_MAX, 0).get());
        let wanted =
            self.sorter.newest_pending_ts(limit.into()).unwrap_or_default().max(self.opened_at);
        for (id, store) in &self.spans.stores {
            self.requests.poll_regions(
                *id,
                store,
                if store.regions.is_empty() { self.opened_at } else { wanted },
            );
        }
        if self.requests.is_free(RequestSlot::Lookup) {
            // The spans without a leader take turns, since one may have none for long.
            let lost = || {
                self.spans
                    .unsettled()
                    .filter(|(_, span)| span.is_leaderless())
                    .map(|(start, _)| start)
            };
            let next = lost()
                .find(|start| Some(*start) > self.last_lookup.as_ref())
                .or_else(|| lost().next());
            if let Some(start) = next.cloned() {
                self.requests
                    .look_up_region(start.clone(), self.last_lookup.replace(start).is_none());
            }
        }
    }

    /// Steps 2 and 3.
    fn read_spans(&mut self) {
        let mut behind: BTreeMap<StoreId, Vec<(Ts, Read)>> = BTreeMap::new();
        let unsettled =
            self.spans.unsettled().map(|(start, span)| (start.clone(), self.confirmed_ts(span)));
        for (start, confirmed) in unsettled.into_iter().collect::<Vec<_>>() {
            let span = self.spans.get_mut(&start).expect("it was just listed");
            let Some((store, state)) = span.leader.clone() else { continue };
            let cursor = Cursor { start, end: span.end.clone(), position: span.position };
            let end = state.position.unwrap_or_default();
            let after = span.resolved.0.max(self.sorter.delivered_ts).max(self.sorter.skipped_ts);
            let is_old =
                |ts: Ts| ts.physical_ms() + LOCK_RESOLVE_DELAY_MS <= confirmed.physical_ms();
            let locks_slot = if self.subject.options.is_bulk {
                RequestSlot::RegionLocks(end.region_id)
            } else {
                RequestSlot::Locks(store)
            };
            if state
                .lock_ts
                .is_some_and(|ts| is_old(span.resolved.0.max(span.locks_checked_ts).max(ts.into())))
                && self.requests.is_free(locks_slot)
            {
                span.locks_checked_ts = confirmed;
                self.requests.resolve_locks(locks_slot, cursor.clone(), confirmed);
            }
            let is_unchanged = !self.subject.options.is_raw()
                && state.newest_commit.is_some_and(|ts| ts <= after.get())
                && end >= span.resolved.1;
            // A deposed leader may lack the entries of a token, so only a confirmed one is asked for them.
            let needs_check =
                span.has_new_leader && !span.is_leaderless() && confirmed >= self.opened_at;
            let needs_log = span
                .position
                .is_some_and(|position| position < end || position > end && needs_check);
            match span.position {
                _ if span.is_reading => {}
                Some(_) if needs_log && self.requests.is_free(RequestSlot::Log(store)) => {
                    behind
                        .entry(store)
                        .or_default()
                        .push((after, Read { cursor: Some(cursor), region_id: end.region_id }));
                }
                None if is_unchanged => {
                    (span.position, span.resume_ts) = (Some(end), 0);
                    self.sorter.mark_unverified(None);
                }
                None if state.ts_max.is_none()
                    && self.requests.is_free(RequestSlot::Scan(store)) =>
                {
                    let Cursor { start, end, .. } = cursor.clone();
                    let resume_ts = span.resume_ts;
                    let after_ts = Some(after.get());
                    let ts = self.sorter.buffered_ts_max.get();
                    planted!(ScanEndsAtReadState, let ts = ts.min(confirmed.get()));
                    self.requests.read_page(
                        RequestSlot::Scan(store),
                        PageRequest { start, end, after_ts, ts, resume_ts, ..Default::default() },
                    );
                    self.mark_reading(RequestSlot::Scan(store), vec![cursor]);
                }
                _ => {}
            }
        }
        for (store, reads) in behind {
            self.read_logs(store, reads);
        }
    }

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
        self.mark_reading(
            RequestSlot::Log(store),
            reads.iter().filter_map(|it| it.cursor.clone()).collect(),
        );
        self.requests.read_log(store, reads, self.sorter.delivered_ts);
    }

    fn mark_reading(&mut self, slot: RequestSlot, spans: Vec<Cursor>) {
        for cursor in &spans {
            self.spans.get_mut(&cursor.start).expect("a span starts here").is_reading = true;
        }
        self.reads_in_flight.insert(slot, (spans, true));
    }

    /// Waits for one response, and takes it in.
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
        let (ranges, is_wanted) = self.reads_in_flight.remove(&slot).unwrap_or_default();
        match (slot, reply) {
            (_, Ok(Reply::Regions(store, since, response))) => {
                self.receive_regions(store, since, response)?;
            }
            (_, Ok(Reply::Timeline(current))) => self.history.finish_check(current),
            (_, Ok(Reply::Diverged(current, now))) => self.restart_from_snapshot(current, now),
            (RequestSlot::Reload, Ok(Reply::Page(page))) => {
                self.scanned_pages += 1;
                self.sorter.on_reload_page(page.cursor.unwrap_or_default(), page.changes);
            }
            (_, Ok(Reply::Log(_) | Reply::Page(_))) if !is_wanted => {}
            (_, Ok(Reply::Log(response))) => {
                for batch in response.batches {
                    for change in batch.changes {
                        self.sorter.add(change);
                    }
                    for cursor in batch.cursors.iter() {
                        self.move_to(cursor);
                    }
                }
            }
            (_, Ok(Reply::Page(page))) => self.receive_page(page),
            (_, Ok(Reply::Resolved(cursor, ts))) => {
                self.spans.update(cursor.bounds(), |span| {
                    span.pending = cursor.position.map(|at| (ts, at))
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
        for range in ranges.iter() {
            self.spans.update(range.bounds(), |span| span.is_reading = false);
        }
        Ok(())
    }

    fn receive_regions(
        &mut self,
        store: StoreId,
        since: u64,
        response: RegionsResponse,
    ) -> Result<()> {
        if self.cluster_id != 0 && self.cluster_id != response.cluster_id {
            return Err(Error::Invalid(
                "the watch began in another cluster: begin again with a snapshot".into(),
            ));
        }
        self.cluster_id = response.cluster_id;

        let ts = Ts::from(response.ts);
        if self.spans.receive(store, since, response) {
            self.sorter.mark_unverified(None);
            self.history.invalidate();
        }
        self.history.observe(ts);
        Ok(())
    }

    fn move_to(&mut self, cursor: &Cursor) {
        self.spans.update(cursor.bounds(), |span| {
            span.position = cursor.position;
            span.resume_ts = 0;
            span.has_new_leader = false;
        });
    }

    fn receive_page(&mut self, PageResponse { changes, cursor, resume_ts, .. }: PageResponse) {
        let mut cursor = cursor.unwrap_or_default();
        self.scanned_pages += 1;
        self.move_to(&cursor);
        if self.subject.options.is_raw() {
            return self.sorter.push_reload(Ts::ZERO, cursor.bounds(), changes);
        }
        for change in changes {
            self.sorter.add(change);
        }
        if let Some(rest) = self.spans.get_mut(&cursor.end).filter(|_| resume_ts != 0) {
            (rest.resume_ts, cursor.end) = (resume_ts, rest.end.clone());
        }
        self.sorter.mark_unverified(Some(cursor));
    }
}

/// Accounts for the memory of a [`Watch`]. Only for Skerry's own crates.
pub trait WatchExt {
    /// Has `reserve` called after each response, with the bytes that the watch holds for changes and for regions.
    /// After an error the watch tries to hold less, and ends if it cannot.
    fn set_memory_callback(
        &mut self,
        reserve: impl FnMut(usize, usize) -> Result<()> + Send + Sync + 'static,
    );
}

impl WatchExt for Watch {
    fn set_memory_callback(
        &mut self,
        reserve: impl FnMut(usize, usize) -> Result<()> + Send + Sync + 'static,
    ) {
        self.reserve = Box::new(reserve);
    }
}
