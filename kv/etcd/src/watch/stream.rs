//! One client's stream: its requests, and the choice of its next response. It runs only while it is polled.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Fuse};
use futures_util::{FutureExt as _, StreamExt as _};
use skerry_proto::etcdserverpb::watch_create_request::FilterType;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};

use super::batch::{Batch, End, FREE_BYTES, REVISION_BATCHES};
use super::group::{Group, StreamId, Wanted};
use super::{Allowances, NO_REPLICA, Watches, pause};
use crate::host::{Allowance, Consistency, Lane, lock};
use crate::planted::planted;
use crate::reader::{Reader, key_range};
use crate::rows::{Position, State};
use crate::{Error, Result, TenantId};

/// The id in a response for no watcher, or for all.
const NO_ID: i64 = -1;
/// Of a tenant on one store. It bounds the time for dispatching one event.
pub(super) const WATCHERS_MAX: usize = if cfg!(test) { 300 } else { 1 << 18 };
/// The memory of a watcher, besides its keys.
const WATCHER_BYTES: usize = 640;
/// Of all watchers of a stream. The allowance is no such limit: a store's budget grants one reservation of any size.
const WATCHERS_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// As in etcd, each revision has a response of its own until a stream is this many responses behind.
const BEHIND_MAX: i64 = 128;
/// From then on, a response covers up to this many.
const REVISIONS_MAX: i64 = 1024;
const PROGRESS_INTERVAL_DEFAULT_MS: u64 = 600_000;
const PROGRESS_INTERVAL_MIN_MS: u64 = 100;

pub(super) struct Stream {
    watches: Arc<Watches>,
    tenant: TenantId,
    group: Arc<Mutex<Group>>,
    id: StreamId,
    allowances: Allowances,
    requests: Fuse<BoxStream<'static, Result<WatchRequest>>>,
    next_watch_id: i64,
    watchers_bytes: usize,
    allowance: Allowance,
    /// Comes before all other work.
    due: Option<Box<Work>>,
    /// The watcher and the revision of a response in fragments. Clients take nothing else until its end.
    fragmented: Option<(i64, i64)>,
    /// The revision that will answer a progress request. Later events wait, so that all watchers meet there.
    progress: Option<i64>,
    /// Runs once a watcher has asked for progress notifications.
    timer: Option<BoxFuture<'static, ()>>,
    /// After the timer, the next watcher to notify.
    notifying: Option<i64>,
    /// Requests, old events and new events come first in turn.
    turn: u8,
}

enum Work {
    Request(Option<RequestUnion>),
    Read(i64, Box<Batch>),
    Respond(WatchResponse),
    Pause,
    Nothing,
}

impl Stream {
    pub(super) fn new(
        watches: Arc<Watches>,
        tenant: TenantId,
        allowances: Allowances,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> Stream {
        let (group, id) = watches.join(tenant);
        Stream {
            watches,
            tenant,
            group,
            id,
            requests: requests.fuse(),
            next_watch_id: 0,
            watchers_bytes: 0,
            allowance: allowances(),
            due: None,
            allowances,
            fragmented: None,
            progress: None,
            timer: None,
            notifying: None,
            turn: 0,
        }
    }

    pub(super) async fn next(&mut self) -> Result<WatchResponse> {
        let mut work = self.due.take().map_or(Work::Nothing, |work| *work);
        loop {
            // Boxed, so that an idle stream needs no space for these steps.
            work = match work {
                Work::Nothing => poll_fn(|task| self.poll_work(task)).await?,
                Work::Respond(response) => return Ok(response),
                Work::Request(request) => self.handle(request).boxed().await?,
                Work::Read(id, batch) => self.read(id, batch).boxed().await?,
                Work::Pause => pause(&self.watches.host).map(|()| Work::Nothing).await,
            };
        }
    }

    fn poll_work(&mut self, task: &mut Context<'_>) -> Poll<Result<Work>> {
        self.turn = self.turn.wrapping_add(1);
        while self.timer.as_mut().is_some_and(|timer| timer.poll_unpin(task).is_ready()) {
            self.notifying.get_or_insert(i64::MIN);
            self.start_timer();
        }
        let is_requests_turn = self.turn.is_multiple_of(16) && self.fragmented.is_none();
        if is_requests_turn && let Poll::Ready(work) = self.poll_request(task) {
            return Poll::Ready(work);
        }
        let group = self.group.clone();
        let mut group = lock(&group);
        if let Some(error) = group.stream(self.id).error.take() {
            return Poll::Ready(Err(error));
        }
        if let Some(work) = self.choose(&mut group) {
            return Poll::Ready(Ok(work));
        }
        let shared = group.stream(self.id);
        shared.waker = Some(task.waker().clone());
        if shared.unsynced > 0 || self.progress.is_some() {
            group.waiting.insert(self.id);
        }
        drop(group);
        self.poll_request(task)
    }

    fn poll_request(&mut self, task: &mut Context<'_>) -> Poll<Result<Work>> {
        match self.requests.poll_next_unpin(task)? {
            Poll::Ready(Some(request)) => Poll::Ready(Ok(Work::Request(request.request_union))),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Returns the work for the next events or progress, if any are due.
    fn choose(&mut self, group: &mut Group) -> Option<Work> {
        if let Some((id, revision)) = self.fragmented {
            return Some(self.collect(group, id, revision));
        }
        let revision = group.revision().min(self.progress.unwrap_or(i64::MAX));
        if let Some(id) = self.next_to_notify(group, revision) {
            return Some(Work::Respond(response(group, id, revision)));
        }
        // A watcher far in the past must not hold up the others.
        let cached = group.cache.start().filter(|_| self.turn % 2 == 1);
        let unsynced = cached
            .and_then(|start| group.first_unsynced(self.id, start.revision..=revision))
            .or_else(|| group.first_unsynced(self.id, 0..=revision));
        planted!(ProgressOvertakesEvents if self.progress == Some(revision), let unsynced = None);
        if let Some(id) = unsynced {
            return Some(self.collect(group, id, revision));
        }
        self.progress.take_if(|progress| *progress == revision)?;
        // As in etcd, there is no answer without a watcher, or while one starts in the future.
        let watchers = group.watchers_from((self.id, i64::MIN));
        Some(match watchers.map(|(_, watcher)| watcher.wanted.progress_min).max() {
            Some(least) if least <= revision => Work::Respond(response(group, NO_ID, revision)),
            _ => Work::Nothing,
        })
    }

    fn next_to_notify(&mut self, group: &mut Group, revision: i64) -> Option<i64> {
        let mut watchers = group.watchers_from((self.id, self.notifying.take()?));
        let id = watchers.find_map(|(id, watcher)| {
            let was_quiet = std::mem::replace(&mut watcher.is_quiet, true);
            let is_synced = watcher.unsent.is_none() && watcher.wanted.progress_min <= revision;
            (watcher.wanted.progress && was_quiet && is_synced).then_some(id)
        })?;
        self.notifying = id.checked_add(1);
        Some(id)
    }

    fn start_timer(&mut self) {
        let host = &self.watches.host;
        let interval_ms = match host.cluster.tenant(self.tenant) {
            Some(record) if record.progress_notify_interval_ms > 0 => {
                record.progress_notify_interval_ms.clamp(PROGRESS_INTERVAL_MIN_MS, u32::MAX.into())
            }
            _ => PROGRESS_INTERVAL_DEFAULT_MS,
        };
        // Spreads out the streams that were opened together.
        let jitter_ms = host.runtime.random() % (interval_ms / 10);
        self.timer = Some(host.runtime.sleep(Duration::from_millis(interval_ms + jitter_ms)));
    }

    /// Begins a response with events of an unsynced watcher, up to `revision` at most.
    fn collect(&mut self, group: &mut Group, id: i64, revision: i64) -> Work {
        let unsynced = group.stream(self.id).unsynced as i64;
        let watcher = group.watcher((self.id, id)).expect("only this stream removes it");
        let rows = watcher.unsent.clone().expect("only this stream consumes them");
        let first = rows.start.revision;
        let keeps_up = unsynced * (revision - first).min(BEHIND_MAX) < BEHIND_MAX
            && group.cache.start().is_some_and(|start| start <= rows.start)
            && self.fragmented.is_none();
        let revision = if keeps_up { first } else { revision.min(first + REVISIONS_MAX - 1) };
        let config = &self.watches.host.config;
        let mut batch =
            Batch::new(watcher.wanted.clone(), rows, revision, config, &self.allowances);
        match batch.fill_from_cache(&group.cache) {
            Some(end) => self.finish(group, id, batch, end),
            None => Work::Read(id, Box::new(batch)),
        }
    }

    /// Continues a batch from the log, for one turn on a blocking thread.
    async fn read(&mut self, id: i64, mut batch: Box<Batch>) -> Result<Work> {
        let (host, tenant) = (&self.watches.host, self.tenant);
        let view = match host.replicas.view(tenant, Consistency::Serializable).await {
            Err(error) if error == Error::REFUSED => return Ok(Work::Pause),
            view => view?,
        };
        let reading = host.read_blocking(tenant, Lane::Scans, move || {
            let reader = Reader::new(view.view, tenant)?;
            reader.check_open(None)?;
            Ok((batch.fill_from_log(&reader)?, batch))
        });
        let (end, batch) = reading.await?;
        let Some(end) = end else { return Ok(Work::Read(id, batch)) };
        planted!(WatcherRejoinsLate if end == End::Whole, let batch = {
            let mut batch = batch;
            batch.rows.start = Position::first_of(batch.revision + 2);
            batch
        });
        Ok(self.finish(&mut lock(&self.group.clone()), id, *batch, end))
    }

    fn finish(&mut self, group: &mut Group, id: i64, batch: Batch, end: End) -> Work {
        let mut response = response(group, id, batch.revision);
        match end {
            End::NoMemory => return Work::Pause,
            End::Whole | End::Fragment => {
                group.consume((self.id, id), batch.rows.start, !batch.events.is_empty());
                (response.events, response.fragment) = (batch.events, end == End::Fragment);
            }
            End::Compacted(revision) => response = compacted(group, id, revision),
            End::TooLarge => {
                let (revision, config) = (batch.rows.start.revision, &self.watches.host.config);
                response = self::response(group, id, revision - 1);
                response.canceled = true;
                response.cancel_reason = format!(
                    "skerry: the events of revision {revision} take over {} bytes: watch with `fragment`",
                    REVISION_BATCHES * config.batch_bytes
                );
            }
        }
        self.fragmented = response.fragment.then_some((id, batch.revision));
        if response.canceled {
            self.remove(group, id);
        } else if response.events.is_empty() {
            return Work::Nothing;
        }
        Work::Respond(response)
    }

    async fn handle(&mut self, request: Option<RequestUnion>) -> Result<Work> {
        let group = self.group.clone();
        Ok(match request {
            Some(RequestUnion::CreateRequest(request)) => {
                let state = self.recent_state().await?;
                let created = self.create(&mut lock(&group), &request, &state);
                // The group's task ignores notices while there are no watchers.
                self.watches.notify(self.tenant);
                Work::Respond(WatchResponse {
                    created: true,
                    canceled: created.is_err(),
                    cancel_reason: created.err().unwrap_or_default().into(),
                    ..response(&lock(&group), created.unwrap_or(NO_ID), state.revision)
                })
            }
            Some(RequestUnion::CancelRequest(request)) => {
                let mut group = lock(&group);
                let response = response(&group, request.watch_id, group.revision());
                match self.remove(&mut group, request.watch_id) {
                    true => Work::Respond(WatchResponse { canceled: true, ..response }),
                    false => Work::Nothing,
                }
            }
            Some(RequestUnion::ProgressRequest(_)) if self.watchers_bytes > 0 => {
                let state = self.recent_state().await?;
                self.progress = Some(state.revision.max(lock(&group).revision()));
                Work::Nothing
            }
            Some(RequestUnion::ProgressRequest(_)) | None => Work::Nothing,
        })
    }

    /// Returns a state that includes every write which this store has acknowledged.
    async fn recent_state(&mut self) -> Result<State> {
        let (host, tenant) = (&self.watches.host, self.tenant);
        let view = loop {
            host.replicas.status(tenant).ok_or(NO_REPLICA)?;
            match host.recent_view(tenant).await {
                Err(error) if error == Error::REFUSED => pause(host).await,
                view => break view?,
            }
        };
        let (header, record) = (host.header(tenant, 0, view.term), host.cluster.tenant(tenant));
        lock(&self.group).header = header;
        let reading = host.read(tenant, move || {
            let reader = Reader::new(view.view.clone(), tenant)?;
            reader.check_open(record.as_deref())?;
            Ok(reader.state.clone())
        });
        reading.await
    }

    /// Returns the id of the new watcher, or why there is none.
    fn create(
        &mut self,
        group: &mut Group,
        request: &WatchCreateRequest,
        state: &State,
    ) -> std::result::Result<i64, &'static str> {
        let (wanted, mut id) = (wanted(request, state), request.watch_id);
        let bytes = self.watchers_bytes + memory_of(&wanted);
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        } else if wanted.range.is_empty() {
            return Err("mvcc: watcher range is empty");
        } else if id != 0 && group.watcher((self.id, id)).is_some() {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        } else if group.len() >= WATCHERS_MAX {
            return Err("skerry: this etcd tenant has too many watchers on this store");
        } else if bytes > WATCHERS_BYTES_MAX || bytes > FREE_BYTES && !(self.allowance)(bytes) {
            return Err(
                "skerry: no memory for one more watcher: this client has used up its share",
            );
        }
        if id == 0 {
            id = self.next_watch_id;
            while group.watcher((self.id, id)).is_some() {
                id += 1;
            }
            self.next_watch_id = id + 1;
        }
        if wanted.start.revision < state.compacted {
            self.due = Some(Box::new(Work::Respond(compacted(group, id, state.compacted))));
            return Ok(id);
        }
        if wanted.progress && self.timer.is_none() {
            self.start_timer();
        }
        self.progress = self.progress.map(|revision| revision.max(state.revision));
        self.watchers_bytes = bytes;
        group.add((self.id, id), wanted, state.revision, self.watches.host.runtime.random());
        Ok(id)
    }

    /// Returns whether there was such a watcher.
    fn remove(&mut self, group: &mut Group, id: i64) -> bool {
        let Some(wanted) = group.remove((self.id, id)) else { return false };
        self.watchers_bytes -= memory_of(&wanted);
        (self.allowance)(self.watchers_bytes);
        true
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        lock(&self.group).remove_stream(self.id);
        self.watches.leave(self.tenant);
    }
}

fn wanted(request: &WatchCreateRequest, state: &State) -> Wanted {
    let &State { revision, compacted, .. } = state;
    // Copies, because a slice would keep the connection's buffer.
    let key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
    let lacks = |filter: FilterType| !request.filters.contains(&filter.into());
    let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
    Wanted {
        range: key_range(&key, &Bytes::copy_from_slice(&request.range_end)),
        start: Position::first_of(start),
        puts: lacks(FilterType::Noput),
        deletes: lacks(FilterType::Nodelete),
        prev_kv: request.prev_kv,
        compacted,
        fragments: request.fragment,
        progress: request.progress_notify,
        progress_min: request.start_revision.max(revision),
    }
}

fn memory_of(wanted: &Wanted) -> usize {
    WATCHER_BYTES + wanted.range.start.len() + wanted.range.end.len()
}

fn response(group: &Group, watch_id: i64, revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..group.header });
    WatchResponse { header, watch_id, ..WatchResponse::default() }
}

/// Its header has no revision, as in etcd.
fn compacted(group: &Group, id: i64, compact_revision: i64) -> WatchResponse {
    WatchResponse { canceled: true, compact_revision, ..response(group, id, 0) }
}
