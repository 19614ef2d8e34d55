//! A client's stream of watches. It creates, resumes and cancels watchers, asks for progress, and sometimes stops
//! reading for seconds.
//!
//! One rule covers order, gaps, repeats, whole revisions and progress: a response has exactly the watcher's events
//! after the previous response, up to the revision in its header.

use futures_util::StreamExt as _;
use prost::Message as _;
use skerry_etcd::watch::UnlimitedMemory;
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

/// Of one stream.
const WATCHERS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Watcher {
    request: WatchCreateRequest,
    /// The first revision that it has not got, once it is created.
    next_revision: Option<i64>,
    /// The events of a response that is not complete.
    fragments: Vec<Event>,
    is_canceled: bool,
    /// Compaction has overtaken its cancel request, whose response is all that it still gets.
    is_compacted: bool,
}

impl Watcher {
    /// Returns the events that it has yet to get.
    fn expected_events(&self, revisions: &[Revision]) -> Vec<Event> {
        let request = &self.request;
        let mut events = Vec::new();
        for pair in revisions.windows(2).skip(self.next_revision.unwrap_or(1) as usize - 1) {
            for kv in pair[1]
                .changes
                .iter()
                .filter(|kv| range_contains(&request.key, &request.range_end, &kv.key))
            {
                let (kind, filter) = match kv.version {
                    0 => (EventType::Delete, FilterType::Nodelete),
                    _ => (EventType::Put, FilterType::Noput),
                };
                let prev_kv = pair[0]
                    .keys
                    .get(&kv.key)
                    .filter(|_| request.prev_kv && kv.version != 1)
                    .cloned();
                if !request.filters.contains(&filter.into()) {
                    events.push(Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv });
                }
            }
        }
        events
    }

    pub(super) fn is_caught_up(&self, revisions: &[Revision]) -> bool {
        self.next_revision.is_some() && self.expected_events(revisions).is_empty()
    }

    /// Returns the name of the event, or `None` if the response is wrong. `revisions` end at its header.
    fn receive(
        &mut self,
        response: &WatchResponse,
        revisions: &[Revision],
        compacted: i64,
    ) -> Option<&'static str> {
        let after = revisions.len() as i64;
        let Some(next) = self.next_revision else {
            self.next_revision = Some(if self.request.start_revision == 0 {
                after
            } else {
                self.request.start_revision
            });
            return (response.created && !response.canceled).then_some("etcd: watch created");
        };
        if self.is_compacted {
            let is_cancel = response.canceled && response.compact_revision == 0;
            return is_cancel.then_some("etcd: watch canceled");
        } else if response.compact_revision > 0 {
            self.is_compacted = true;
            return (next + 1..=compacted)
                .contains(&response.compact_revision)
                .then_some("etcd: watch compacted");
        } else if response.canceled {
            return self.is_canceled.then_some("etcd: watch canceled");
        }
        let decode =
            |event: &bytes::Bytes| Event::decode(event.clone()).expect("a store has encoded it");
        self.fragments.extend(response.events.iter().map(decode));
        if response.fragment {
            return self.request.fragment.then_some("etcd: fragment");
        }
        let mut expected = self.expected_events(revisions);
        // Compaction takes what the events of its own revision have replaced.
        for (expected, got) in expected.iter_mut().zip(&self.fragments) {
            let revision = got.kv.as_ref()?.mod_revision;
            expected.prev_kv.take_if(|_| got.prev_kv.is_none() && revision <= compacted);
        }
        (next <= after && expected == self.fragments).then(|| {
            (self.next_revision, self.fragments) = (Some(after), Vec::new());
            match response.watch_id {
                -1 => "etcd: progress on request",
                _ if expected.is_empty() => "etcd: progress",
                _ => "etcd: events",
            }
        })
    }
}

impl History {
    fn receive(&mut self, node: usize, response: &WatchResponse) -> Result<(), InvariantViolation> {
        let id = response.watch_id;
        let compacted = self.last_applied().state.compacted;
        let revisions =
            self.revisions.get(..=response.header.unwrap_or_default().revision as usize);
        let is_known = revisions.is_some() && (id == -1 || self.watchers.contains_key(&(node, id)));
        ensure(is_known, WATCH_IS_COMPLETE, || {
            format!("no such watcher or revision: {response:?}")
        })?;
        for ((_, own), watcher) in self.watchers.range_mut((node, 0)..(node + 1, 0)) {
            if *own == id || id == -1 && watcher.next_revision.is_some() && !watcher.is_compacted {
                let revisions = revisions.unwrap_or_default();
                let event = watcher.receive(response, revisions, compacted);
                ensure(event.is_some(), WATCH_IS_COMPLETE, || {
                    format!(
                        "{watcher:?}\ngets {response:?},\nnot {:?}",
                        watcher.expected_events(revisions)
                    )
                })?;
                self.trace_events.extend(event);
            }
        }
        let awaits_cancel =
            |watcher: &Watcher| watcher.is_canceled && response.compact_revision > 0;
        if response.canceled && !self.watchers.get(&(node, id)).is_some_and(awaits_cancel) {
            self.watchers.remove(&(node, id));
        }
        Ok(())
    }
}

impl Client {
    /// The last stream stays open to the end of the run.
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

    async fn run_stream(&mut self) -> Result<(), InvariantViolation> {
        let (sender, requests) = mpsc::channel(WATCHERS_MAX);
        let mut responses = self.service.watches.open(
            self.tenant,
            std::sync::Arc::new(UnlimitedMemory),
            ReceiverStream::new(requests).boxed(),
        );
        for id in 1.. {
            let is_busy = self.shared.has_active_clients.get();
            match self.rng.below(200) {
                _ if !is_busy => {}
                0 => break,
                1 => self.sleep_up_to(3 * SECOND).await,
                2..12 => self.sleep_up_to(200 * MILLISECOND).await,
                12..70 if sender.capacity() > 0 => {
                    let request = WatchRequest { request_union: Some(self.watch_request(id)) };
                    self.trace(|| format!("sends {request:?}"));
                    sender.try_send(Ok(request)).expect("there is room");
                }
                _ => {}
            }
            // In the end no timer polls the stream, which would hide a lost wake-up.
            let patience = if is_busy { 200 * MILLISECOND } else { 3_600 * SECOND };
            let Some(result) = self.with_timeout(patience, responses.next()).await else {
                continue;
            };
            self.trace(|| format!("gets {result:?}"));
            match result {
                Some(Ok(response)) => self.history().receive(self.node, &response)?,
                // After any other end, etcd's clients would not resume.
                Some(Err(error)) if error.code == tonic::Code::Unavailable as i32 => break,
                end => {
                    return Err(InvariantViolation {
                        invariant: WATCH_IS_COMPLETE,
                        details: format!("it ends with {end:?}"),
                    });
                }
            }
        }
        Ok(())
    }

    fn watch_request(&mut self, watch_id: i64) -> RequestUnion {
        let mut request = self.generate(|draw| draw.watch());
        let watchers = &mut self.shared.history(self.tenant).watchers;
        let mut own: Vec<_> =
            watchers.range_mut((self.node, 0)..(self.node + 1, 0)).into_iter().collect();
        if !own.is_empty() && self.rng.percent(40) {
            return RequestUnion::ProgressRequest(WatchProgressRequest {});
        }
        if let Some(((_, watch_id), watcher)) = own.get_mut(self.rng.index(WATCHERS_MAX)) {
            watcher.is_canceled = true;
            return RequestUnion::CancelRequest(WatchCancelRequest { watch_id: *watch_id });
        }
        // Resumes a watcher of any store, whose replica may be ahead of this one.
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
