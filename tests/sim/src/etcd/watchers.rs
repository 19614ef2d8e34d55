//! A client's watch stream. The client creates, resumes and cancels watchers, requests progress notifications, and
//! sometimes stops reading for seconds.
//!
//! One rule covers order, gaps, repeats, whole revisions and progress: a response has exactly the watcher's events
//! after the previous response, up to the revision in its header.

use std::ops::Range;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use prost::Message as _;
use skerry_etcd::auth::TRUSTED;
use skerry_etcd::watch::StreamMemory;
use skerry_proto::etcdserverpb::event::EventType;
use skerry_proto::etcdserverpb::watch_create_request::FilterType;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::clients::Client;
use super::history::History;
use super::model::{Revision, range_contains};
use crate::invariants::{InvariantViolation, WATCH_IS_COMPLETE, ensure};
use crate::trace::{MILLISECOND, SECOND};

/// The maximum number of watchers on one stream.
const WATCHERS_MAX: usize = 4;
/// The watch id of the response to a progress request, which applies to all watchers of the stream.
const ALL_WATCHERS: i64 = -1;

/// The client's state of one watcher.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    request: WatchCreateRequest,
    /// The first revision that the watcher has not received. `None` until the store confirms its creation.
    next_revision: Option<i64>,
    /// The events received so far of a fragmented response.
    fragments: Vec<Event>,
    /// Whether the client has sent a cancel request.
    is_canceled: bool,
    /// Whether a compaction has ended the watcher. It may then only receive the response to a pending cancel request.
    is_compacted: bool,
}

impl Watcher {
    /// Returns the events in `revisions` that the watcher has not received yet.
    fn expected_events(&self, revisions: &[Revision]) -> Vec<Event> {
        let request = &self.request;
        let mut events = Vec::new();
        for revision in self.next_revision.unwrap_or(1) as usize..revisions.len() {
            let previous_keys = &revisions[revision - 1].keys;
            for kv in &revisions[revision].changes {
                let (kind, filter) = match kv.version {
                    0 => (EventType::Delete, FilterType::Nodelete),
                    _ => (EventType::Put, FilterType::Noput),
                };
                let is_watched = range_contains(&request.key, &request.range_end, &kv.key);
                if !is_watched || request.filters.contains(&filter.into()) {
                    continue;
                }

                // A put of version 1 creates its key, so it has no previous value.
                let has_prev_kv = request.prev_kv && kv.version != 1;
                let prev_kv = if has_prev_kv { previous_keys.get(&kv.key).cloned() } else { None };
                events.push(Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv });
            }
        }
        events
    }

    pub(super) fn is_caught_up(&self, revisions: &[Revision]) -> bool {
        self.next_revision.is_some() && self.expected_events(revisions).is_empty()
    }

    /// Checks a response and advances the watcher. Returns the name of the event to count in the trace, or `None` if
    /// the response is wrong. `revisions` must end at the revision in the response's header.
    fn receive(
        &mut self,
        response: &WatchResponse,
        revisions: &[Revision],
        compacted: i64,
    ) -> Option<&'static str> {
        let after_header = revisions.len() as i64;

        // The first response must confirm the creation.
        let Some(next_revision) = self.next_revision else {
            self.next_revision = match self.request.start_revision {
                0 => Some(after_header),
                start_revision => Some(start_revision),
            };
            return (response.created && !response.canceled).then_some("etcd: watch created");
        };

        // A watcher may only end on request, or because a revision that it still needs was compacted.
        if self.is_compacted {
            let is_cancel = response.canceled && response.compact_revision == 0;
            return is_cancel.then_some("etcd: watch canceled");
        }
        if response.compact_revision > 0 {
            self.is_compacted = true;
            let is_justified = (next_revision + 1..=compacted).contains(&response.compact_revision);
            return is_justified.then_some("etcd: watch compacted");
        }
        if response.canceled {
            return self.is_canceled.then_some("etcd: watch canceled");
        }

        for encoded in &response.events {
            self.fragments.push(Event::decode(encoded.clone()).expect("stores send valid events"));
        }
        if response.fragment {
            return self.request.fragment.then_some("etcd: fragment");
        }

        // A compaction removes the values that the events of its own revision replaced, so `prev_kv` may be missing.
        let mut expected_events = self.expected_events(revisions);
        for (expected, received) in expected_events.iter_mut().zip(&self.fragments) {
            let revision = received.kv.as_ref()?.mod_revision;
            if received.prev_kv.is_none() && revision <= compacted {
                expected.prev_kv = None;
            }
        }
        if next_revision > after_header || expected_events != self.fragments {
            return None;
        }

        self.next_revision = Some(after_header);
        self.fragments.clear();
        Some(match response.watch_id {
            ALL_WATCHERS => "etcd: progress on request",
            _ if expected_events.is_empty() => "etcd: progress",
            _ => "etcd: events",
        })
    }
}

/// Returns the range of keys in `History::watchers` that belong to the store with index `node`.
fn watcher_keys(node: usize) -> Range<(usize, i64)> {
    (node, 0)..(node + 1, 0)
}

impl History {
    /// Checks a response on the stream of store `node` against each watcher that it applies to.
    fn receive(&mut self, node: usize, response: &WatchResponse) -> Result<(), InvariantViolation> {
        let id = response.watch_id;
        let compacted = self.last_applied().state.compacted;
        let revisions =
            self.revisions.get(..=response.header.unwrap_or_default().revision as usize);
        let is_known =
            revisions.is_some() && (id == ALL_WATCHERS || self.watchers.contains_key(&(node, id)));
        ensure(is_known, WATCH_IS_COMPLETE, || {
            format!("no such watcher or revision: {response:?}")
        })?;

        let revisions = revisions.unwrap_or_default();
        for ((_, watch_id), watcher) in self.watchers.range_mut(watcher_keys(node)) {
            let is_active = watcher.next_revision.is_some() && !watcher.is_compacted;
            if *watch_id == id || (id == ALL_WATCHERS && is_active) {
                let event = watcher.receive(response, revisions, compacted);
                ensure(event.is_some(), WATCH_IS_COMPLETE, || {
                    let expected = watcher.expected_events(revisions);
                    format!("{watcher:?}\nreceived {response:?}\nexpected {expected:?}")
                })?;
                self.trace_events.extend(event);
            }
        }

        // If a compaction has overtaken a cancel request, the watcher stays until that request has its response too.
        let awaits_cancel =
            |watcher: &Watcher| watcher.is_canceled && response.compact_revision > 0;
        if response.canceled && !self.watchers.get(&(node, id)).is_some_and(awaits_cancel) {
            self.watchers.remove(&(node, id));
        }
        Ok(())
    }
}

impl Client {
    /// Runs one watch stream after another. The last one stays open until the end of the run.
    pub(super) async fn watch(mut self) -> Result<(), InvariantViolation> {
        loop {
            self.history().watchers.retain(|(node, _), _| *node != self.node);
            self.sleep_up_to(SECOND / 2).await;
            if !self.shared.has_active_clients.get() {
                return Ok(());
            }
            self.run_stream().await?;
        }
    }

    /// Opens a stream and checks its responses, until the client closes it at random or it becomes unavailable.
    async fn run_stream(&mut self) -> Result<(), InvariantViolation> {
        let (sender, requests) = mpsc::channel(WATCHERS_MAX);
        let mut responses = self.service.watches.open(
            self.tenant,
            &TRUSTED,
            Arc::new(UnlimitedMemory),
            ReceiverStream::new(requests).boxed(),
        );

        for watch_id in 1.. {
            let is_active = self.shared.has_active_clients.get();
            match self.rng.below(200) {
                _ if !is_active => {}
                0 => break,
                1 => self.sleep_up_to(3 * SECOND).await,
                2..12 => self.sleep_up_to(200 * MILLISECOND).await,
                12..70 if sender.capacity() > 0 => {
                    let request =
                        WatchRequest { request_union: Some(self.watch_request(watch_id)) };
                    self.trace(|| format!("sends {request:?}"));
                    sender.try_send(Ok(request)).expect("the channel has capacity");
                }
                _ => {}
            }

            // Once the clients have stopped, no timer may poll the stream, because that would hide a lost wake-up.
            let timeout = if is_active { 200 * MILLISECOND } else { 3_600 * SECOND };
            let Some(result) = self.with_timeout(timeout, responses.next()).await else {
                continue;
            };
            self.trace(|| format!("receives {result:?}"));
            match result {
                Some(Ok(response)) => self.history().receive(self.node, &response)?,
                // This is the only error after which etcd's clients resume their watches.
                Some(Err(error)) if error.code == tonic::Code::Unavailable as i32 => break,
                end => {
                    return Err(InvariantViolation {
                        invariant: WATCH_IS_COMPLETE,
                        details: format!("the watch stream ended with {end:?}"),
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns a random progress, cancel or create request, and records it in the history. A new watcher gets
    /// `watch_id`.
    fn watch_request(&mut self, watch_id: i64) -> RequestUnion {
        let mut request = self.generate(|generator| generator.watch());
        let watchers = &mut self.shared.history(self.tenant).watchers;
        let mut local_watchers: Vec<_> = watchers.range_mut(watcher_keys(self.node)).collect();
        if !local_watchers.is_empty() && self.rng.percent(40) {
            return RequestUnion::ProgressRequest(WatchProgressRequest {});
        }

        // The more watchers the stream has, the likelier a cancellation is. At `WATCHERS_MAX` it is certain.
        if let Some(((_, watch_id), watcher)) = local_watchers.get_mut(self.rng.index(WATCHERS_MAX))
        {
            watcher.is_canceled = true;
            return RequestUnion::CancelRequest(WatchCancelRequest { watch_id: *watch_id });
        }

        // Sometimes resume a watcher of any store. That store's replica may be ahead of the local one.
        if let Some(other) = self.rng.choose(&watchers.values().collect::<Vec<_>>())
            && self.rng.percent(30)
        {
            request = WatchCreateRequest {
                start_revision: other.next_revision.unwrap_or(0),
                ..other.request.clone()
            };
        }

        request.watch_id = watch_id;
        watchers.insert(
            (self.node, watch_id),
            Watcher { request: request.clone(), ..Watcher::default() },
        );
        RequestUnion::CreateRequest(request)
    }
}

/// Memory without a limit, for watch streams.
struct UnlimitedMemory;

impl StreamMemory for UnlimitedMemory {
    fn try_reserve_watchers(&self, _: usize) -> bool {
        true
    }

    fn try_reserve_events(&self, _: usize) -> bool {
        true
    }

    fn reserve_events(&self, _: usize) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn is_under_pressure(&self) -> bool {
        false
    }
}
