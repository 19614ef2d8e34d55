//! The requests of a watch. Each runs as a task of the transport: one that a busy consumer left unread would time out,
//! and hold up the others on its connection. Dropping [`InFlightRequests`] ends them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::etcd::RESERVED_RANGE;
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::kvrpcpb::{ApiVersion, Context, KeyError};
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::*;

use super::history::TimelinePoint;
use super::spans::StoreState;
use super::subject::WatchSubject;
use crate::backup::BackupExt as _;
use crate::call::RegionTarget;
use crate::client::{Client, ClientExt as _, Options};
use crate::error::{Error, Result};
use crate::planted::planted;
use crate::range_locks::OnBlocking;

/// The pause after a failure, and between two lookups.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The pause after a read that has not advanced, because its leader has just moved.
const STALLED_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The longest that a store waits for a change.
const WAIT_MAX: Duration = Duration::from_secs(2);
const BULK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For how long a backup's watch delays range deletions, to reach a checkpoint.
const DELETION_DELAY: Duration = Duration::from_secs(10);

/// What a request is for. There is at most one of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestSlot {
    /// Waits for a change. It is never cancelled, so a round is asked for beside it.
    Changes(StoreId),
    Round(StoreId),
    Log(StoreId),
    Scan(StoreId),
    Locks(StoreId),
    /// By region id. A backup's watch waits for transactions, and the waits of several regions must not add up.
    RegionLocks(u64),
    Reload,
    Deletions,
    Timeline,
    DelayDeletions,
    Lookup,
}

pub(super) enum Reply {
    /// With the sequence of the request.
    Regions(StoreId, u64, RegionsResponse),
    Log(LogResponse),
    Page(PageResponse),
    /// A read state that has passed old locks.
    Resolved(Cursor, Ts),
    Deletions(DeletionsResponse),
    Timeline(Option<CheckTimelineResponse>),
    /// The cluster has another history than the watch. With a new timestamp of that history.
    Diverged(CheckTimelineResponse, Ts),
    Region(Region),
    DelayEnded,
}

pub(super) struct InFlightRequests {
    pub(super) client: Client,
    subject: Arc<WatchSubject>,
    slots: BTreeSet<RequestSlot>,
    running: FuturesUnordered<oneshot::Receiver<(RequestSlot, Result<Reply>)>>,
}

impl InFlightRequests {
    pub(super) fn new(client: Client, subject: Arc<WatchSubject>) -> InFlightRequests {
        InFlightRequests {
            client,
            subject,
            slots: BTreeSet::new(),
            running: FuturesUnordered::new(),
        }
    }

    pub(super) fn is_free(&self, slot: RequestSlot) -> bool {
        !self.slots.contains(&slot)
    }

    pub(super) async fn next(&mut self) -> Result<(RequestSlot, Result<Reply>)> {
        let ended =
            self.running.next().await.expect("a watch always asks a store or the scheduler");
        let (slot, reply) =
            ended.map_err(|_| Error::Open("the client's runtime has stopped".into()))?;
        self.slots.remove(&slot);
        Ok((slot, reply))
    }

    /// Does nothing if the slot is taken.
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
            if reply.is_err() {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            let _ = sender.send((slot, reply));
        }));
    }

    fn header(&self) -> (Option<Context>, Option<skerry_proto::watchpb::Subject>) {
        let api_version = self.client.keyspace().map_or(ApiVersion::V1, |_| ApiVersion::V2).into();
        (Some(Context { api_version, ..Context::default() }), Some(self.subject.wire.clone()))
    }

    fn response_bytes(&self) -> u64 {
        match self.client.response_bytes_max {
            0 => self.subject.options.buffer_bytes_max as u64 / 4,
            bytes => bytes.into(),
        }
    }

    /// Asks for a round if the store is below `wanted`, and otherwise waits for a change.
    pub(super) fn poll_regions(&mut self, id: StoreId, store: &StoreState, wanted: Ts) {
        let (slot, wanted, pause) = match store.ts < wanted {
            true => (RequestSlot::Round(id), wanted, None),
            false if self.subject.options.is_bulk => {
                (RequestSlot::Changes(id), store.ts.next(), Some(BULK_POLL_INTERVAL))
            }
            false => (RequestSlot::Changes(id), Ts::ZERO, None),
        };
        let (context, subject) = self.header();
        let StoreState { session, sequence, .. } = store;
        let request = RegionsRequest {
            context,
            subject,
            session: *session,
            sequence: *sequence,
            wanted_ts: wanted.get(),
        };
        self.start(slot, move |client| async move {
            if let Some(pause) = pause {
                client.runtime().sleep(pause).await;
            }
            let attempt_timeout = client.options.attempt_timeout.saturating_add(WAIT_MAX);
            let client = client.with_options(Options { attempt_timeout, ..client.options });
            let since = request.sequence;
            let mut response = client.call_store(id, request).await?;
            take_error(&mut response.error).map(|()| Reply::Regions(id, since, response))
        });
    }

    pub(super) fn read_log(&mut self, store: StoreId, reads: Vec<Read>, after: Ts) {
        let (context, subject) = self.header();
        let bytes_max = self.response_bytes();
        let first = reads[0].cursor.clone();
        let request = LogRequest { context, subject, reads, after_ts: after.get(), bytes_max };
        self.start(RequestSlot::Log(store), move |client| async move {
            let mut response = client.call_store(store, request).await?;
            if response
                .batches
                .first()
                .is_none_or(|it| it.cursors.is_empty() || it.cursors == first.as_slice())
            {
                client.runtime().sleep(STALLED_RETRY_DELAY).await;
            }
            take_error(&mut response.error).map(|()| Reply::Log(response))
        });
    }

    pub(super) fn read_page(&mut self, slot: RequestSlot, request: PageRequest) {
        let (context, subject) = self.header();
        let bytes_max = self.response_bytes();
        let request = PageRequest { context, subject, bytes_max, ..request };
        self.start(slot, move |client| async move {
            // The regions of etcd's tenants have no such keys, and need not wake.
            let reserved = KeyBounds::new(&request.start, &request.end).clamp(&RESERVED_RANGE);
            if let Some(skipped) = reserved.filter(|it| it.start == request.start) {
                return Ok(Reply::Page(PageResponse {
                    cursor: Some(Cursor::new(skipped, None)),
                    ..Default::default()
                }));
            }
            let mut response =
                client.call(RegionTarget::At(&request.start), |_| request.clone()).await?.response;
            take_error(&mut response.error).map(|()| Reply::Page(response))
        });
    }

    /// Treats the locks in a range as a read at `ts` would: ends dead transactions, and pushes live ones above it.
    /// Only a backup's watch aborts those that cannot be pushed.
    pub(super) fn resolve_locks(
        &mut self,
        slot: RequestSlot,
        Cursor { start, end, .. }: Cursor,
        ts: Ts,
    ) {
        planted!(OldLocksNotPushed, return);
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

    pub(super) fn list_deletions(&mut self, after: Ts) {
        let (context, subject) = self.header();
        let start = self.subject.range.start.clone();
        let request = DeletionsRequest { context, subject, after_ts: after.get() };
        self.start(RequestSlot::Deletions, move |client| async move {
            let mut response =
                client.call(RegionTarget::At(&start), |_| request.clone()).await?.response;
            take_error(&mut response.error).map(|()| Reply::Deletions(response))
        });
    }

    /// Has the scheduler check `point`. The watch needs a limit above `newest` to go on.
    pub(super) fn check_timeline(&mut self, point: TimelinePoint, newest: Ts) {
        self.start(RequestSlot::Timeline, move |client| async move {
            let response = client.transport().check_timeline(point.timeline, point.ts).await?;
            let Some(response) = response else { return Ok(Reply::Timeline(None)) };
            if response.has_diverged {
                return Ok(Reply::Diverged(response, client.timestamp().await?));
            }

            // A scheduler from an old copy lags behind the stores until one has reported to it.
            if response.ts_limit <= newest.get() {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            Ok(Reply::Timeline(Some(response)))
        });
    }

    pub(super) fn delay_deletions(&mut self, stores: BTreeSet<StoreId>) {
        self.start(RequestSlot::DelayDeletions, move |client| async move {
            let id = client.timestamp().await?.get();
            client.broadcast_cut_step(&stores, id, Step::DelayDeletions).await;
            client.runtime().sleep(DELETION_DELAY).await;
            client.broadcast_cut_step(&stores, id, Step::Release).await;
            Ok(Reply::DelayEnded)
        });
    }

    pub(super) fn look_up_region(&mut self, boundary: Bytes, is_first: bool) {
        self.start(RequestSlot::Lookup, move |client| async move {
            if !is_first {
                client.runtime().sleep(RETRY_DELAY).await;
            }
            client.look_up_region(&boundary).await.map(Reply::Region)
        });
    }
}

fn take_error(error: &mut Option<KeyError>) -> Result<()> {
    error.take().map_or(Ok(()), |error| Err(error.into()))
}
