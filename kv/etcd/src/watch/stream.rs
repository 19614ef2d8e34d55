//! One client's stream: its requests, and the choice of its next response. It runs only while it is polled.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Fuse};
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::{
    RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};

use super::access::denied_watchers;
use super::batch::{BatchEnd, BatchStep, EventBatch, RESPONSE_BYTES_MAX, UNACCOUNTED_BYTES_MAX};
use super::group::{Sent, WatcherGroup};
use super::output::{ResponsePart, StreamMemory, field_len};
use super::spec::{StreamId, WatchSpec, watch_spec};
use super::{NO_REPLICA, PART_COMPACTED, Watches, sleep_before_retry, yield_now};
use crate::host::{Consistency, Host, Lane};
use crate::planted::planted_bug;
use crate::reader::TenantReader;
use crate::rows::{LogPosition, TenantState};
use crate::{Credentials, Error, Request, Result, TenantId, auth};

/// The watch id of a response that concerns no watcher, or all watchers of the stream.
const NO_ID: i64 = -1;
/// The maximum number of a tenant's watchers on one store. It bounds the time for dispatching one event.
pub(super) const WATCHERS_MAX: usize = if cfg!(test) { 300 } else { 1 << 18 };
/// A user may have this many watchers even if other users have reached that number, unless they have twice as many.
const USER_WATCHERS_MIN: usize = WATCHERS_MAX / 16;
/// The memory of a watcher, besides its keys.
const WATCHER_BYTES: usize = 640;
/// The maximum memory of all watchers of one stream.
const WATCHERS_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// A stream remembers this many watchers that the store has canceled. Many clients never cancel those themselves.
const CANCELED_IDS_MAX: usize = 1024;
/// As in etcd, each revision has a response of its own until a stream is this many responses behind.
const LAG_RESPONSES_MAX: i64 = 128;
/// The stream lets other tasks run after this many steps without a response.
const STEPS_PER_YIELD: usize = 256;
/// One in this many polls looks for a request first, so that a busy stream cannot starve its requests.
const REQUEST_POLL_INTERVAL: u8 = 16;
/// The interval of progress notifications for a tenant that sets none.
const PROGRESS_INTERVAL_DEFAULT_MS: u64 = 600_000;
const PROGRESS_INTERVAL_MIN_MS: u64 = 100;

/// Why a watcher is not created. The message is sent as `cancel_reason`, where clients expect etcd's wording.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum CreateError {
    #[error("etcdserver: mvcc: required revision has been compacted")]
    NegativeRevision,

    #[error("mvcc: watcher range is empty")]
    EmptyRange,

    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,

    #[error("skerry: this etcd tenant has too many watchers on this store")]
    TooManyWatchers,

    #[error("skerry: no memory for one more watcher: this client has used up its share")]
    OutOfMemory,

    #[error("rpc error: code = InvalidArgument desc = etcdserver: user name is empty")]
    UserEmpty,

    #[error("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token")]
    InvalidToken,

    #[error("rpc error: code = PermissionDenied desc = etcdserver: permission denied")]
    PermissionDenied,
}

/// The server side of one Watch call, which may carry many watchers.
pub(super) struct WatchStream {
    watches: Arc<Watches>,
    tenant: TenantId,
    credentials: Credentials,
    /// The stream ends if its caller may no longer make this request. Without one, the caller must remain a user.
    required: Option<Box<Request>>,
    group: Arc<Mutex<WatcherGroup>>,
    id: StreamId,
    memory: Arc<dyn StreamMemory>,
    requests: Fuse<BoxStream<'static, Result<WatchRequest>>>,
    /// The next id to try for a watcher whose client has not chosen one.
    next_watch_id: i64,
    /// The revision of the last `created` response. It is kept because a group without watchers does not
    /// know the revision.
    created_revision: i64,
    /// The memory of this stream's watchers.
    watchers_bytes: usize,
    /// The ids of watchers that the store has canceled. As in etcd, the client's own cancel request gets a response
    /// too.
    canceled_ids: VecDeque<i64>,
    /// The ids of watchers that have lost their permission, and whose client has not been told yet.
    denied_ids: Vec<i64>,
    /// Work that comes before all other: the cancellation of a watcher that was created at a compacted revision.
    pending_work: Option<Box<Work>>,
    unfinished: Option<PartialResponse>,
    /// The revision that the response to a progress request will report. Later events wait until all
    /// watchers have reached it.
    progress_revision: Option<i64>,
    /// The timer for progress notifications. It starts with the first watcher that requests them.
    progress_timer: Option<BoxFuture<'static, ()>>,
    /// The watch id at which the current round of progress notifications continues.
    next_notify_id: Option<i64>,
    /// Counts polls, to give priority to requests, old events and new events in turn.
    poll_count: u8,
}

/// A response with fragments or parts still to be sent. Clients accept no other response until it is complete.
#[derive(Clone, Copy)]
struct PartialResponse {
    watch_id: i64,
    revision: i64,
    /// The encoded length of its further parts. `None` for fragments, each of which is a message of its own.
    remaining_bytes: Option<usize>,
}

/// The next step of a stream.
enum Work {
    /// Handle a request of the client.
    Request(Option<RequestUnion>),
    /// Take the next step of a batch for the watcher with this id.
    Continue(i64, Box<EventBatch>, BatchStep),
    /// Check the watchers against changed users and roles.
    Authorize,
    /// Hand this part to the transport.
    Respond(ResponsePart),
    /// Look for new work, or wait for it.
    Idle,
}

impl WatchStream {
    pub(super) fn new(
        watches: Arc<Watches>,
        tenant: TenantId,
        credentials: Credentials,
        memory: Arc<dyn StreamMemory>,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> WatchStream {
        let user = auth::claimed_user(&credentials.token, &credentials.common_name);
        let (group, id) = watches.register_stream(tenant, user);
        WatchStream {
            watches,
            tenant,
            credentials,
            required: None,
            group,
            id,
            requests: requests.fuse(),
            next_watch_id: 0,
            created_revision: 0,
            watchers_bytes: 0,
            canceled_ids: VecDeque::new(),
            denied_ids: Vec::new(),
            pending_work: None,
            memory,
            unfinished: None,
            progress_revision: None,
            progress_timer: None,
            next_notify_id: None,
            poll_count: 0,
        }
    }

    /// Makes the stream end unless its caller may make `request`, now and after each change of users or roles.
    pub(super) fn require(&mut self, request: Request) {
        self.required = Some(Box::new(request));
        self.group.lock().stream(self.id).needs_authorization = true;
    }

    /// Runs the stream until it has the next response, or the next part of one.
    pub(super) async fn next(&mut self) -> Result<ResponsePart> {
        let mut work = self.pending_work.take().map_or(Work::Idle, |work| *work);
        loop {
            for _ in 0..STEPS_PER_YIELD {
                // The futures are boxed, so that an idle stream needs no memory for them.
                work = match work {
                    Work::Idle => {
                        // Release the reservation of the previous batch.
                        self.memory.try_reserve_events(0);
                        poll_fn(|task| self.poll_work(task)).await?
                    }
                    Work::Respond(part) => return Ok(part),
                    Work::Authorize => self.authorize_again().boxed().await?,
                    Work::Request(request) => self.handle(request).boxed().await?,
                    Work::Continue(id, batch, step) => {
                        self.advance(id, batch, step).boxed().await?
                    }
                };
            }
            yield_now().await;
        }
    }

    /// Polls the progress timer, the watchers and the client's requests for work.
    fn poll_work(&mut self, task: &mut Context<'_>) -> Poll<Result<Work>> {
        if let Some(id) = self.denied_ids.pop() {
            return Poll::Ready(Ok(Work::Respond(denied_response(&self.group.lock(), id).into())));
        }

        self.poll_count = self.poll_count.wrapping_add(1);
        while self.progress_timer.as_mut().is_some_and(|timer| timer.poll_unpin(task).is_ready()) {
            self.next_notify_id.get_or_insert(i64::MIN);
            self.start_progress_timer();
        }

        let is_requests_turn =
            self.poll_count.is_multiple_of(REQUEST_POLL_INTERVAL) && self.unfinished.is_none();
        if is_requests_turn && let Poll::Ready(work) = self.poll_request(task) {
            return Poll::Ready(work);
        }

        let group = self.group.clone();
        let mut group = group.lock();
        if let Some(error) = group.stream(self.id).error.take() {
            return Poll::Ready(Err(error));
        }
        if let Some(work) = self.next_work(&mut group) {
            return Poll::Ready(work);
        }

        // The waker is registered under the same lock as the search for work, so no wake-up is lost.
        let shared = group.stream(self.id);
        shared.waker = Some(task.waker().clone());
        if shared.unsynced_count > 0 || self.progress_revision.is_some() {
            group.waiting_streams.insert(self.id);
        }
        drop(group);
        self.poll_request(task)
    }

    /// Polls for the client's next request. The end of the requests does not end the stream.
    fn poll_request(&mut self, task: &mut Context<'_>) -> Poll<Result<Work>> {
        match self.requests.poll_next_unpin(task)? {
            Poll::Ready(Some(request)) => Poll::Ready(Ok(Work::Request(request.request_union))),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Returns the work for the next events or progress, if any are due.
    fn next_work(&mut self, group: &mut WatcherGroup) -> Option<Result<Work>> {
        if let Some(PartialResponse { watch_id, revision, .. }) = self.unfinished {
            return self.collect(group, watch_id, revision);
        }

        // An unfinished response may go first, because its last revision was fixed before the stream was marked.
        if std::mem::take(&mut group.stream(self.id).needs_authorization) {
            return Some(Ok(Work::Authorize));
        }

        let revision = group.revision().min(self.progress_revision.unwrap_or(i64::MAX));
        if let Some(id) = self.next_to_notify(group, revision) {
            return Some(Ok(Work::Respond(new_response(group, id, revision).into())));
        }

        let oldest = group.first_unsynced(self.id, 0..=revision);
        planted_bug!(ProgressOvertakesEvents if self.progress_revision == Some(revision), let oldest = None);
        if oldest.is_some() {
            // A watcher far in the past must not hold up the others, neither with its events nor while it awaits a
            // scan.
            let cache_start = group.cache.start();
            let cached = cache_start
                .and_then(|start| group.first_unsynced(self.id, start.revision..=revision));
            let order = if self.poll_count % 2 == 1 { [cached, oldest] } else { [oldest, cached] };
            return order.into_iter().flatten().find_map(|id| self.collect(group, id, revision));
        }

        // All watchers have been sent their events up to `revision`, so it may be reported as progress.
        if self.progress_revision != Some(revision) {
            return None;
        }
        self.progress_revision = None;

        // As in etcd, there is no response if the stream has no watcher, or one that starts in the future.
        let watchers = group.watchers_from((self.id, i64::MIN));
        Some(Ok(match watchers.map(|(_, watcher)| watcher.spec.progress_revision_min).max() {
            Some(revision_min) if revision_min <= revision => {
                Work::Respond(new_response(group, NO_ID, revision).into())
            }
            _ => Work::Idle,
        }))
    }

    /// Returns the next watcher that is due a periodic progress notification. Starts a new interval for each watcher
    /// that it visits.
    fn next_to_notify(&mut self, group: &mut WatcherGroup, revision: i64) -> Option<i64> {
        let first_id = self.next_notify_id.take()?;
        for (id, watcher) in group.watchers_from((self.id, first_id)) {
            let was_idle = std::mem::replace(&mut watcher.is_idle, true);
            let is_synced =
                watcher.unsent.is_none() && watcher.spec.progress_revision_min <= revision;
            if watcher.spec.progress_notify && was_idle && is_synced {
                self.next_notify_id = id.checked_add(1);
                return Some(id);
            }
        }
        None
    }

    fn start_progress_timer(&mut self) {
        let host = &self.watches.host;
        let interval_ms = match host.cluster.tenant(self.tenant) {
            Some(record) if record.progress_notify_interval_ms > 0 => {
                record.progress_notify_interval_ms.clamp(PROGRESS_INTERVAL_MIN_MS, u32::MAX.into())
            }
            _ => PROGRESS_INTERVAL_DEFAULT_MS,
        };

        // Jitter spreads out the notifications of streams that were opened together. As in etcd, it is up to a tenth.
        let jitter_ms = host.runtime.random() % (interval_ms / 10);
        self.progress_timer =
            Some(host.runtime.sleep(Duration::from_millis(interval_ms + jitter_ms)));
    }

    /// Begins a response with events of an unsynced watcher, up to `revision` at most. Returns `None` if the watcher
    /// waits for a scan, and the stream is free for other work.
    fn collect(
        &mut self,
        group: &mut WatcherGroup,
        id: i64,
        revision: i64,
    ) -> Option<Result<Work>> {
        let unsynced_count = group.stream(self.id).unsynced_count as i64;
        let watcher = group.watcher((self.id, id)).expect("only this stream removes its watchers");
        let rows = watcher.unsent.clone().expect("only this stream consumes its unsent rows");

        // A stream that keeps up gets one response for each revision. One that lags gets several revisions at once.
        let first_revision = rows.start.revision;
        let lag_responses = unsynced_count * (revision - first_revision).min(LAG_RESPONSES_MAX);
        let keeps_up = lag_responses < LAG_RESPONSES_MAX
            && group.cache.start().is_some_and(|start| start <= rows.start)
            && self.unfinished.is_none();
        let revision = if keeps_up { first_revision } else { revision };

        let start = rows.start;
        let config = &self.watches.host.config;
        let mut batch =
            EventBatch::new(watcher.spec.clone(), rows, revision, config, self.memory.clone());
        batch.is_continuation = self.unfinished.is_some();

        match batch.search(&group.cache, &group.log_index) {
            BatchStep::Finish(end) => Some(self.finish(group, id, batch, end)),
            BatchStep::Search if batch.events.is_empty() && !batch.is_continuation => {
                if batch.rows.start == start {
                    group.log_index.request(self.id, start);
                    return None;
                }

                // Request no scan yet, because it may evict segments that the stream's other watchers can still use.
                group.mark_sent((self.id, id), batch.rows.start, Sent::Nothing);
                Some(Ok(Work::Idle))
            }
            step => Some(Ok(Work::Continue(id, Box::new(batch), step))),
        }
    }

    /// Takes one step of a batch that could not be finished at once.
    async fn advance(
        &mut self,
        id: i64,
        mut batch: Box<EventBatch>,
        step: BatchStep,
    ) -> Result<Work> {
        match step {
            BatchStep::Finish(end) => {
                planted_bug!(WatcherRejoinsLate if end == BatchEnd::Complete, let batch = {
                    let mut batch = batch;
                    batch.rows.start = LogPosition::revision_start(batch.revision + 2);
                    batch
                });
                self.finish(&mut self.group.clone().lock(), id, *batch, end)
            }
            BatchStep::Read => self.read(id, batch).await,
            BatchStep::Reserve(bytes) => {
                batch.reserve(bytes).await;
                Ok(Work::Continue(id, batch, BatchStep::Search))
            }
            BatchStep::Search => {
                let step = poll_fn(|task| self.poll_search(&mut batch, task)).await?;
                Ok(Work::Continue(id, batch, step))
            }
        }
    }

    /// Waits until the index has the next rows of a batch.
    fn poll_search(
        &mut self,
        batch: &mut EventBatch,
        task: &Context<'_>,
    ) -> Poll<Result<BatchStep>> {
        let mut group = self.group.lock();
        if let Some(error) = group.stream(self.id).error.take() {
            return Poll::Ready(Err(error));
        }

        let step = batch.search(&group.cache, &group.log_index);
        if step != BatchStep::Search {
            return Poll::Ready(Ok(step));
        }

        group.log_index.request(self.id, batch.rows.start);
        group.stream(self.id).waker = Some(task.waker().clone());
        Poll::Pending
    }

    /// Continues a batch from the log, for one turn on a blocking thread.
    async fn read(&mut self, id: i64, mut batch: Box<EventBatch>) -> Result<Work> {
        let host = &self.watches.host;
        let tenant = self.tenant;
        let group = self.group.clone();
        let generation = group.lock().log_index.generation;
        let view = match host.replicas.view(tenant, Consistency::Serializable).await {
            Err(error) if error == Error::REFUSED => {
                // A snapshot may take minutes, so the batch gives up its memory and starts over.
                sleep_before_retry(host).await;
                return Ok(Work::Idle);
            }
            view => view?,
        };

        let reading = host.read_blocking(tenant, Lane::CatchUp, move || {
            // Another watcher may have read the same events while this one has waited for a thread.
            let cached_step = batch.fill_from_old_events(&group.lock().log_index);
            if let Some(step) = cached_step {
                return Ok(Work::Continue(id, batch, step));
            }

            let reader = TenantReader::new(view.data, tenant)?;
            reader.check_open(None)?;
            let step = batch.fill_from_log(&reader)?;
            group.lock().log_index.cache_events(std::mem::take(&mut batch.newly_read), generation);
            Ok(Work::Continue(id, batch, step))
        });
        reading.await
    }

    /// Turns a finished batch into a response and marks its events as sent, or cancels the watcher.
    fn finish(
        &mut self,
        group: &mut WatcherGroup,
        id: i64,
        batch: EventBatch,
        end: BatchEnd,
    ) -> Result<Work> {
        assert_eq!(
            batch.is_continuation,
            self.unfinished.is_some(),
            "an unfinished response must be continued before any other"
        );
        if let Some(PartialResponse { remaining_bytes: Some(announced_bytes), .. }) =
            self.unfinished.take()
        {
            return self.finish_later_part(group, id, batch, end, announced_bytes);
        }

        let cancellation = match end {
            BatchEnd::Complete | BatchEnd::Fragment => None,
            BatchEnd::Compacted(revision) => Some(compacted_response(group, id, revision)),
            BatchEnd::TooLarge => Some(too_large_response(group, id, batch.rows.start.revision)),
        };
        if let Some(response) = cancellation {
            self.remove(group, id);
            self.record_canceled(id);
            return Ok(Work::Respond(response.into()));
        }

        let EventBatch { rows, revision, events, remainder, .. } = batch;
        let first_unsent = remainder.map_or(rows.start, |remainder| remainder.start);
        let sent = if events.is_empty() { Sent::Nothing } else { Sent::Events };
        group.mark_sent((self.id, id), first_unsent, sent);
        if events.is_empty() {
            return Ok(Work::Idle);
        }

        let fragment = end == BatchEnd::Fragment;
        assert!(!fragment || remainder.is_none(), "a fragment must not be split into parts");
        let remaining_bytes = remainder.map(|remainder| remainder.bytes);
        if fragment || remainder.is_some() {
            self.unfinished = Some(PartialResponse { watch_id: id, revision, remaining_bytes });
        }

        let response = WatchResponse { events, fragment, ..new_response(group, id, revision) };
        Ok(Work::Respond(ResponsePart { response, remaining_bytes: remaining_bytes.unwrap_or(0) }))
    }

    /// Builds the next part of a response of which `announced_bytes` have not been sent yet.
    fn finish_later_part(
        &mut self,
        group: &mut WatcherGroup,
        id: i64,
        EventBatch { rows, revision, events, .. }: EventBatch,
        end: BatchEnd,
        announced_bytes: usize,
    ) -> Result<Work> {
        // Compaction may have removed events, or their `prev_kv`, since they were measured. The message cannot be
        // completed then, and the client must drop it.
        let remaining_bytes = announced_bytes.checked_sub(events.iter().map(field_len).sum());
        match (end, remaining_bytes) {
            (BatchEnd::Complete, Some(0)) => {}
            (BatchEnd::Fragment, Some(1..)) => {
                self.unfinished = Some(PartialResponse { watch_id: id, revision, remaining_bytes });
            }
            _ => return Err(PART_COMPACTED),
        }

        group.mark_sent((self.id, id), rows.start, Sent::Events);
        let response = WatchResponse { events, ..WatchResponse::default() };
        Ok(Work::Respond(ResponsePart { response, remaining_bytes: remaining_bytes.unwrap_or(0) }))
    }

    /// Handles a request to create a watcher, to cancel one, or to report progress.
    async fn handle(&mut self, request: Option<RequestUnion>) -> Result<Work> {
        assert!(self.unfinished.is_none(), "a request must not interrupt an unfinished response");

        let group = self.group.clone();
        Ok(match request {
            Some(RequestUnion::CreateRequest(request)) => {
                let (state, denial) = self.authorize(equivalent_read(&request)).await?;
                self.created_revision = state.revision;
                let created = self.create(&mut group.lock(), &request, &state, denial);

                // The dispatch task reads no events while there are no watchers, so it may have missed a write.
                self.watches.notify(self.tenant);
                Work::Respond(ResponsePart::from(WatchResponse {
                    created: true,
                    canceled: created.is_err(),
                    cancel_reason: created.err().map(|error| error.to_string()).unwrap_or_default(),
                    ..new_response(&group.lock(), created.unwrap_or(NO_ID), state.revision)
                }))
            }
            Some(RequestUnion::CancelRequest(request)) => {
                let mut group = group.lock();
                let revision = group.revision().max(self.created_revision);
                let response = new_response(&group, request.watch_id, revision);
                let was_canceled = self.canceled_ids.contains(&request.watch_id);
                self.canceled_ids.retain(|id| *id != request.watch_id);
                if self.remove(&mut group, request.watch_id) || was_canceled {
                    Work::Respond(WatchResponse { canceled: true, ..response }.into())
                } else {
                    Work::Idle
                }
            }
            Some(RequestUnion::ProgressRequest(_)) if self.watchers_bytes > 0 => {
                let revision =
                    self.read_recent(Lane::Urgent, |_, reader| Ok(reader.state.revision)).await?;
                self.progress_revision = Some(revision.max(group.lock().revision()));
                Work::Idle
            }
            Some(RequestUnion::ProgressRequest(_)) | None => Work::Idle,
        })
    }

    /// Returns a recent state. If the caller may not make `read` in that state, also returns the reason.
    async fn authorize(&mut self, read: Request) -> Result<(TenantState, Option<CreateError>)> {
        let credentials = self.credentials.clone();
        let reading = self.read_recent(Lane::Urgent, move |host, reader| {
            let denial = match auth::authorize(host, &reader, &credentials, &read) {
                Ok(()) => None,
                Err(error) if error == Error::USER_EMPTY => Some(CreateError::UserEmpty),
                Err(error) if error == Error::INVALID_TOKEN => Some(CreateError::InvalidToken),
                Err(error) if error == Error::PERMISSION_DENIED => {
                    Some(CreateError::PermissionDenied)
                }
                Err(error) => return Err(error),
            };
            Ok((reader.state, denial))
        });
        reading.await
    }

    /// Cancels the watchers that have lost their permission, or ends the stream.
    async fn authorize_again(&mut self) -> Result<Work> {
        let group = self.group.clone();
        let credentials = self.credentials.clone();
        let required = self.required.clone().unwrap_or_else(|| auth::check_user().into());
        let watchers: Vec<_> = group
            .lock()
            .watchers_from((self.id, i64::MIN))
            .map(|(id, watcher)| (id, watcher.spec.clone()))
            .collect();

        // This view is at least as new as the one in which `dispatch` has found the change.
        let reading = self.read_recent(Lane::CatchUp, move |host, reader| {
            denied_watchers(host, &reader, &credentials, &required, &watchers)
        });
        for id in reading.await? {
            self.remove(&mut group.lock(), id);
            self.record_canceled(id);
            self.denied_ids.push(id);
        }
        Ok(Work::Idle)
    }

    /// Runs `read` on a view that includes every write which this store has acknowledged.
    async fn read_recent<T: Send + 'static>(
        &mut self,
        lane: Lane,
        read: impl Fn(&Host, TenantReader) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let host = &self.watches.host;
        let tenant = self.tenant;
        let view = loop {
            host.replicas.status(tenant).ok_or(NO_REPLICA)?;
            match host.recent_view(tenant).await {
                Err(error) if error == Error::REFUSED => sleep_before_retry(host).await,
                view => break view?,
            }
        };

        // Each response replaces the revision 0 with its own.
        let header = host.header(tenant, 0, view.term);
        let record = host.cluster.tenant(tenant);
        self.group.lock().header = header;

        let read_host = host.clone();
        let reading = host.read_in_lane(tenant, lane, move || {
            let mut reader = TenantReader::new(view.data.clone(), tenant)?;
            reader.check_open(record.as_deref())?;
            reader.rows.deadline = Some(read_host.read_deadline());
            read(&read_host, reader)
        });
        reading.await
    }

    /// Creates a watcher, and returns its id.
    fn create(
        &mut self,
        group: &mut WatcherGroup,
        request: &WatchCreateRequest,
        state: &TenantState,
        denial: Option<CreateError>,
    ) -> std::result::Result<i64, CreateError> {
        let spec = watch_spec(request, state);
        let mut id = request.watch_id;
        let bytes = self.watchers_bytes + watcher_bytes(&spec);
        if request.start_revision < 0 {
            return Err(CreateError::NegativeRevision);
        } else if let Some(denial) = denial {
            return Err(denial);
        } else if spec.range.is_empty() {
            return Err(CreateError::EmptyRange);
        } else if id != 0 && group.watcher((self.id, id)).is_some() {
            return Err(CreateError::DuplicateId);
        }

        let is_small_user = group.len_of_user(self.id) < USER_WATCHERS_MIN;
        let watchers_max = if is_small_user { 2 * WATCHERS_MAX } else { WATCHERS_MAX };
        if group.len() >= watchers_max {
            return Err(CreateError::TooManyWatchers);
        }

        let has_memory = bytes <= WATCHERS_BYTES_MAX
            && (bytes <= UNACCOUNTED_BYTES_MAX || self.memory.try_reserve_watchers(bytes));
        if !has_memory {
            return Err(CreateError::OutOfMemory);
        }

        // The id 0 leaves the choice to the server, which skips the ids that the client has chosen.
        if id == 0 {
            id = self.next_watch_id;
            while group.watcher((self.id, id)).is_some() {
                id += 1;
            }
            self.next_watch_id = id + 1;
        }

        // A watch from a compacted revision is first reported as created, and canceled by the next response.
        if spec.start.revision < state.compacted {
            let response = compacted_response(group, id, state.compacted);
            self.pending_work = Some(Box::new(Work::Respond(response.into())));
            self.record_canceled(id);
            return Ok(id);
        }

        if spec.progress_notify && self.progress_timer.is_none() {
            self.start_progress_timer();
        }

        // A pending progress response also covers the new watcher, so it must not report an older revision.
        self.progress_revision =
            self.progress_revision.map(|revision| revision.max(state.revision));
        self.watchers_bytes = bytes;
        group.add((self.id, id), spec, state, self.watches.host.runtime.random());
        Ok(id)
    }

    /// Remembers that the store has canceled a watcher, in case the client cancels it too.
    fn record_canceled(&mut self, id: i64) {
        if self.canceled_ids.len() == CANCELED_IDS_MAX {
            self.canceled_ids.pop_front();
        }
        self.canceled_ids.push_back(id);
    }

    /// Removes a watcher and releases its memory. Returns whether it existed.
    fn remove(&mut self, group: &mut WatcherGroup, id: i64) -> bool {
        let Some(spec) = group.remove((self.id, id)) else { return false };
        self.watchers_bytes -= watcher_bytes(&spec);
        // Release the watcher's part of the reservation.
        self.memory.try_reserve_watchers(self.watchers_bytes);
        true
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.group.lock().remove_stream(self.id);
        self.watches.unregister_stream(self.tenant);
    }
}

/// Returns the read that needs the same permission as a watch.
fn equivalent_read(request: &WatchCreateRequest) -> Request {
    let key = if request.key.is_empty() { "\0".into() } else { request.key.clone() };
    Request::Range(RangeRequest { key, range_end: request.range_end.clone(), ..Default::default() })
}

fn watcher_bytes(spec: &WatchSpec) -> usize {
    WATCHER_BYTES + spec.range.start.len() + spec.range.end.len()
}

fn new_response(group: &WatcherGroup, watch_id: i64, revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..group.header });
    WatchResponse { header, watch_id, ..WatchResponse::default() }
}

/// Cancels a watcher whose events are compacted. As in etcd, the header has no revision.
fn compacted_response(group: &WatcherGroup, id: i64, compact_revision: i64) -> WatchResponse {
    WatchResponse { canceled: true, compact_revision, ..new_response(group, id, 0) }
}

/// Cancels a watcher that has lost its permission. The header has no revision, because the watcher may lack events.
fn denied_response(group: &WatcherGroup, id: i64) -> WatchResponse {
    let cancel_reason = CreateError::PermissionDenied.to_string();
    WatchResponse { canceled: true, cancel_reason, ..new_response(group, id, 0) }
}

/// Cancels a watcher whose response would be too large. The header has no revision, because the watcher may lack events
/// from before `revision`.
fn too_large_response(group: &WatcherGroup, id: i64, revision: i64) -> WatchResponse {
    let cancel_reason = format!(
        "skerry: the events of revision {revision} take over {RESPONSE_BYTES_MAX} bytes: watch with `fragment`"
    );
    WatchResponse { canceled: true, cancel_reason, ..new_response(group, id, 0) }
}
