//! The requests of a watch. Each runs as a background task, because a response that a busy consumer left unread would
//! time out, and hold up the others on its connection. Dropping [`InFlightRequests`] cancels the tasks.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, FutureExt as _, select};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::etcd::RESERVED_RANGE;
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::kvrpcpb::{ApiVersion, Context};
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::*;

use super::history::TimelinePoint;
use super::sorter::CHANGE_BYTES;
use super::spans::Spans;
use super::subject::WatchSubject;
use super::window::{BorrowMemory, ResponseWindow};
use crate::backup::BackupExt as _;
use crate::call::RegionTarget;
use crate::client::{Client, ClientExt as _, Options};
use crate::error::{Error, Result};
use crate::locks::check_key_error;
use crate::planted::planted_bug;
use crate::range_locks::OnBlocking;

/// The pause after a failure, and between two lookups.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The pause after a read that has not advanced, because its leader has just moved.
const STALLED_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The longest that a store waits for a change.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The pause between two polls of a store by a backup's watch.
const BULK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For how long a backup's watch delays range deletions, to reach a checkpoint.
const DELETION_DELAY: Duration = Duration::from_secs(10);

/// The purpose of a request. At most one request per slot is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestSlot {
    /// A long poll for changed [read states](super). It is never cancelled, so a `Round` may run at the same time.
    Changes(StoreId),
    /// A poll that makes the store try to advance its resolved timestamp at once.
    Round(StoreId),
    /// A read of raft logs.
    Log(StoreId),
    /// A scan of a [span](super::spans) that has no log position.
    Scan(StoreId),
    /// The resolution of old locks.
    Locks(StoreId),
    /// The resolution of old locks for a backup, by region id. It waits for transactions, and the waits of several
    /// regions must not add up.
    RegionLocks(u64),
    /// A page of the range that is being reloaded.
    Reload,
    /// A query for the recorded range deletions.
    Deletions,
    /// A check of the cluster's history.
    Timeline,
    /// A period in which the stores delay range deletions.
    DelayDeletions,
    /// A region lookup at the scheduler.
    Lookup,
}

/// The result of a successful request.
pub(super) enum Reply {
    /// The read states of a store, with the sequence number and the log reads that the request carried.
    Regions(StoreId, u64, Vec<Read>, RegionsResponse),
    Log(LogResponse),
    Page(PageResponse),
    /// Old locks were resolved: the log up to the cursor's position has all commits of its range up to the timestamp.
    Resolved(Cursor, Ts),
    Deletions(DeletionsResponse),
    Timeline(CheckTimelineResponse),
    /// The scheduler keeps no timelines, as PD does not.
    NoTimelines,
    /// The cluster's history differs from that of the watch. The timestamp is a new one from the cluster.
    Diverged(CheckTimelineResponse, Ts),
    Region(Region),
    DelayEnded,
}

impl Reply {
    /// Estimates the memory of the changes in this reply.
    fn change_bytes(&self) -> usize {
        let size = |change: &Change| CHANGE_BYTES + change.key.len() + change.value.len();
        match self {
            Reply::Log(log) => log.batches.iter().flat_map(|batch| &batch.changes).map(size).sum(),
            Reply::Page(page) => page.changes.iter().map(size).sum(),
            _ => 0,
        }
    }
}

/// The slot and the result of a finished request.
type Finished = (RequestSlot, Result<Reply>);

/// Starts the requests of one watch, and collects their results.
pub(super) struct InFlightRequests {
    pub(super) client: Client,
    subject: Arc<WatchSubject>,
    /// The slots whose results have not been collected yet.
    slots: BTreeSet<RequestSlot>,
    running: FuturesUnordered<oneshot::Receiver<Finished>>,
    /// The result that [`InFlightRequests::has_result`] has taken from `running`.
    peeked: Option<std::result::Result<Finished, oneshot::Canceled>>,
    /// Set if the watch may borrow memory to exceed its response limit.
    window: Option<ResponseWindow<RequestSlot>>,
}

impl InFlightRequests {
    pub(super) fn new(client: Client, subject: Arc<WatchSubject>) -> InFlightRequests {
        InFlightRequests {
            client,
            subject,
            slots: BTreeSet::new(),
            running: FuturesUnordered::new(),
            peeked: None,
            window: None,
        }
    }

    pub(super) fn allow_large_responses(&mut self, borrow: BorrowMemory) {
        self.window = Some(ResponseWindow::new(self.response_bytes() as usize, borrow));
    }

    /// Returns the memory that was borrowed for responses. Call this once their events are consumed.
    pub(super) fn release_responses(&mut self) {
        if let Some(window) = &mut self.window {
            window.release_finished();
        }
    }

    pub(super) fn cancel_all(&mut self) {
        self.running.clear();
        self.peeked = None;
        for slot in std::mem::take(&mut self.slots) {
            if let Some(window) = &mut self.window {
                window.finish_read(slot, 0);
            }
        }
    }

    pub(super) fn is_free(&self, slot: RequestSlot) -> bool {
        !self.slots.contains(&slot)
    }

    /// Whether [`InFlightRequests::next`] would return at once.
    pub(super) fn has_result(&mut self) -> bool {
        if self.peeked.is_none() {
            self.peeked = self.running.next().now_or_never().flatten();
        }
        self.peeked.is_some()
    }

    /// Waits for any request to finish, and frees its slot. At least one request must be in flight.
    pub(super) async fn next(&mut self) -> Result<(RequestSlot, Result<Reply>)> {
        let result = match self.peeked.take() {
            Some(result) => result,
            None => self.running.next().await.expect("a watch always has a request in flight"),
        };
        let (slot, reply) =
            result.map_err(|_| Error::Open("the client's runtime has stopped".into()))?;
        self.slots.remove(&slot);
        if let Some(window) = &mut self.window {
            window.finish_read(slot, reply.as_ref().map_or(0, Reply::change_bytes));
        }
        Ok((slot, reply))
    }

    /// Runs `work` as a background task in `slot`. Does nothing if the slot is taken.
    fn start<F>(&mut self, slot: RequestSlot, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Reply>> + Send + 'static,
    {
        if !self.slots.insert(slot) {
            return;
        }

        let (mut sender, receiver) = oneshot::channel();
        let client = self.client.clone();
        let work = Box::pin(work(client.clone()));
        self.running.push(receiver);

        self.client.runtime().spawn(Box::pin(async move {
            let Either::Left((reply, _)) = select(work, pin!(sender.cancellation())).await else {
                return;
            };
            // The slot stays taken during this pause, which limits the rate of retries.
            if reply.is_err() {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            let _ = sender.send((slot, reply));
        }));
    }

    /// Returns the context and the subject that every watch request carries.
    fn header(&self) -> (Option<Context>, Option<skerry_proto::watchpb::Subject>) {
        let api_version = self.client.keyspace().map_or(ApiVersion::V1, |_| ApiVersion::V2).into();
        (Some(Context { api_version, ..Context::default() }), Some(self.subject.wire.clone()))
    }

    /// Returns the size limit for a response: the client's own limit if it has one, or a quarter of the buffer.
    fn response_bytes(&self) -> u64 {
        match self.client.response_bytes_max {
            0 => self.subject.options.buffer_bytes_max as u64 / 4,
            bytes => bytes.into(),
        }
    }

    /// Returns the size limit for the read that is about to start in `slot`.
    fn begin_read(&mut self, slot: RequestSlot) -> u64 {
        match &mut self.window {
            Some(window) => window.begin_read(slot) as u64,
            None => self.response_bytes(),
        }
    }

    /// Polls a store for its read states. If the store is below `target_ts`, it tries to advance at once. Otherwise the
    /// poll waits for a change. Either may bring changes from the log; the values of commits up to `after` are not
    /// needed.
    pub(super) fn poll_regions(&mut self, id: StoreId, spans: &Spans, target_ts: Ts, after: Ts) {
        let store = &spans.stores[&id];
        // A `wanted_ts` of 0 makes the store wait for a change.
        let (slot, wanted_ts, pause) = if store.ts < target_ts {
            (RequestSlot::Round(id), target_ts, None)
        } else if self.subject.options.is_bulk {
            (RequestSlot::Changes(id), store.ts.next(), Some(BULK_POLL_INTERVAL))
        } else {
            (RequestSlot::Changes(id), Ts::ZERO, None)
        };
        if !self.is_free(slot) {
            return;
        }

        let reads = if self.subject.options.is_bulk { Vec::new() } else { spans.next_reads(id) };
        let (context, subject) = self.header();
        let request = RegionsRequest {
            context,
            subject,
            session: store.session,
            sequence: store.sequence,
            wanted_ts: wanted_ts.get(),
            reads: reads.clone(),
            after_ts: after.get(),
        };

        self.start(slot, move |client| async move {
            if let Some(pause) = pause {
                client.runtime().sleep(pause).await;
            }

            let attempt_timeout = client.options.attempt_timeout.saturating_add(WAIT_MAX);
            let client = client.with_options(Options { attempt_timeout, ..client.options });
            let since = request.sequence;
            let mut response = client.call_store(id, request).await?;
            check_key_error(response.error.take())?;
            Ok(Reply::Regions(id, since, reads, response))
        });
    }

    /// Reads the logs of one or more spans at a store. The values of commits up to `after` are not needed.
    pub(super) fn read_log(&mut self, store: StoreId, reads: Vec<Read>, after: Ts) {
        let (context, subject) = self.header();
        let bytes_max = self.begin_read(RequestSlot::Log(store));
        let first_cursor = reads[0].cursor.clone();
        let request = LogRequest { context, subject, reads, after_ts: after.get(), bytes_max };

        self.start(RequestSlot::Log(store), move |client| async move {
            let mut response = client.call_store(store, request).await?;
            let is_stalled = response.batches.first().is_none_or(|batch| {
                batch.cursors.is_empty() || batch.cursors == first_cursor.as_slice()
            });
            if is_stalled {
                client.runtime().sleep(STALLED_RETRY_DELAY).await;
            }
            check_key_error(response.error.take())?;
            Ok(Reply::Log(response))
        });
    }

    /// Reads a page of stored data, for a scan or a reload.
    pub(super) fn read_page(&mut self, slot: RequestSlot, request: PageRequest) {
        let (context, subject) = self.header();
        let bytes_max = self.begin_read(slot);
        let request = PageRequest { context, subject, bytes_max, ..request };

        self.start(slot, move |client| async move {
            // Skip the regions of etcd's tenants. They hold no watched keys, and need not wake from hibernation.
            let reserved = KeyBounds::new(&request.start, &request.end).clamp(&RESERVED_RANGE);
            if let Some(skipped) = reserved.filter(|bounds| bounds.start == request.start) {
                return Ok(Reply::Page(PageResponse {
                    cursor: Some(Cursor::new(skipped, None)),
                    ..Default::default()
                }));
            }

            let mut response =
                client.call(RegionTarget::At(&request.start), |_| request.clone()).await?.response;
            check_key_error(response.error.take())?;
            Ok(Reply::Page(response))
        });
    }

    /// Treats the locks in a range as a read at `ts` would: ends dead transactions, and pushes live ones above it.
    /// Only a backup's watch aborts the transactions that cannot be pushed.
    pub(super) fn resolve_locks(
        &mut self,
        slot: RequestSlot,
        Cursor { start, end, .. }: Cursor,
        ts: Ts,
    ) {
        planted_bug!(OldLocksNotPushed, return);
        let (context, subject) = self.header();
        let request = LocksRequest { context, subject, start, end, ts: ts.get(), is_paged: true };
        let on_blocking = if self.subject.options.is_bulk {
            OnBlocking::WaitAndAbort
        } else {
            OnBlocking::StayBelow
        };

        self.start(slot, move |client| async move {
            let (cursor, ts) = client.resolve_region_locks(request, on_blocking).await?;
            Ok(Reply::Resolved(cursor, ts))
        });
    }

    /// Fetches the GC safe point and the range deletions above `after`. A store relays the query to the scheduler.
    pub(super) fn list_deletions(&mut self, after: Ts) {
        let (context, subject) = self.header();
        let start = self.subject.range.start.clone();
        let request = DeletionsRequest { context, subject, after_ts: after.get() };
        self.start(RequestSlot::Deletions, move |client| async move {
            let mut response =
                client.call(RegionTarget::At(&start), |_| request.clone()).await?.response;
            check_key_error(response.error.take())?;
            Ok(Reply::Deletions(response))
        });
    }

    /// Checks `point` with the scheduler. The watch can continue only with a limit above `newest`.
    pub(super) fn check_timeline(&mut self, point: TimelinePoint, newest: Ts) {
        self.start(RequestSlot::Timeline, move |client| async move {
            let response = client.transport().check_timeline(point.timeline, point.ts).await?;
            let Some(response) = response else { return Ok(Reply::NoTimelines) };
            if response.has_diverged {
                return Ok(Reply::Diverged(response, client.timestamp().await?));
            }

            // A scheduler that was started from an old copy of its data lags behind the stores until a store has
            // reported to it.
            if response.ts_limit <= newest.get() {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            Ok(Reply::Timeline(response))
        });
    }

    /// Makes `stores` delay all range deletions for [`DELETION_DELAY`].
    pub(super) fn delay_deletions(&mut self, stores: BTreeSet<StoreId>) {
        self.start(RequestSlot::DelayDeletions, move |client| async move {
            let id = client.timestamp().await?.get();
            client.broadcast_cut_step(&stores, id, Step::DelayDeletions).await;
            client.runtime().sleep(DELETION_DELAY).await;
            client.broadcast_cut_step(&stores, id, Step::Release).await;
            Ok(Reply::DelayEnded)
        });
    }

    /// Looks up the region at `boundary`. Every lookup but the first of a watch pauses beforehand.
    pub(super) fn look_up_region(&mut self, boundary: Bytes, is_first: bool) {
        self.start(RequestSlot::Lookup, move |client| async move {
            if !is_first {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            client.look_up_region(&boundary).await.map(Reply::Region)
        });
    }
}
