//! The watchers of one tenant on one store, and the part of the log that each has yet to get. `dispatch` extends these
//! parts, and `stream` consumes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::task::Waker;

use skerry_proto::etcdserverpb::ResponseHeader;

use super::cache::{EncodedEvent, EventCache};
use super::interval_tree::IntervalTree;
use super::log_index::LogIndex;
use super::spec::{StreamId, WatchSpec, WatcherId};
use crate::Error;
use crate::rows::LogPosition;

pub(super) struct Watcher {
    pub(super) spec: Arc<WatchSpec>,
    /// Covers each of its events before [`WatcherGroup::next_position`] that it has not got.
    pub(super) unsent: Option<Range<LogPosition>>,
    /// It has had no event in this interval of progress notifications.
    pub(super) is_idle: bool,
}

/// The part of a stream that `dispatch` uses too.
#[derive(Default)]
pub(super) struct StreamState {
    pub(super) waker: Option<Waker>,
    pub(super) error: Option<Error>,
    /// How many of its watchers have something unsent.
    pub(super) unsynced_count: usize,
}

pub(super) struct WatcherGroup {
    /// The first row of the log that was not dispatched. It never goes back while there are watchers.
    pub(super) next_position: LogPosition,
    /// Without a revision.
    pub(super) header: ResponseHeader,
    /// Empty while all watchers are synced.
    pub(super) cache: EventCache,
    /// Finds the events that the cache lacks.
    pub(super) log_index: LogIndex,
    /// The streams to wake when `next_position` has moved.
    pub(super) waiting_streams: BTreeSet<StreamId>,
    streams: BTreeMap<StreamId, StreamState>,
    watchers: BTreeMap<WatcherId, Watcher>,
    index: IntervalTree<WatcherId>,
    /// The watchers with something unsent: the stream, the first unsent revision, and the id.
    unsynced: BTreeSet<(StreamId, i64, i64)>,
    watchers_with_prev_kv: usize,
    last_stream: StreamId,
}

impl WatcherGroup {
    pub(super) fn new(cache: EventCache, log_index: LogIndex) -> WatcherGroup {
        WatcherGroup {
            next_position: LogPosition::default(),
            header: ResponseHeader::default(),
            cache,
            log_index,
            waiting_streams: BTreeSet::new(),
            streams: BTreeMap::new(),
            watchers: BTreeMap::new(),
            index: IntervalTree::EMPTY,
            unsynced: BTreeSet::new(),
            watchers_with_prev_kv: 0,
            last_stream: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns the newest revision that is wholly dispatched.
    pub(super) fn revision(&self) -> i64 {
        self.next_position.revision - 1
    }

    pub(super) fn needs_prev_kv(&self) -> bool {
        self.watchers_with_prev_kv > 0
    }

    pub(super) fn add_stream(&mut self) -> StreamId {
        self.last_stream += 1;
        self.streams.insert(self.last_stream, StreamState::default());
        self.last_stream
    }

    pub(super) fn stream(&mut self, stream: StreamId) -> &mut StreamState {
        self.streams.get_mut(&stream).expect("a stream is removed only when it is dropped")
    }

    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        let ids: Vec<_> = self.watchers_from((stream, i64::MIN)).map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| drop(self.remove((stream, id))));
        self.streams.remove(&stream);
        self.waiting_streams.remove(&stream);
    }

    /// Ends all streams.
    pub(super) fn fail(&mut self, error: &Error) {
        // The next replica may have another log.
        self.log_index.clear();
        for (id, stream) in &mut self.streams {
            self.log_index.cancel_request(*id);
            stream.error.get_or_insert_with(|| error.clone());
            stream.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn watcher(&self, id: WatcherId) -> Option<&Watcher> {
        self.watchers.get(&id)
    }

    /// Returns the watchers of one stream.
    pub(super) fn watchers_from(
        &mut self,
        first: WatcherId,
    ) -> impl Iterator<Item = (i64, &mut Watcher)> {
        self.watchers.range_mut(first..=(first.0, i64::MAX)).map(|(id, watcher)| (id.1, watcher))
    }

    /// Returns the stream's watcher whose first unsent revision is the lowest within `revisions`.
    pub(super) fn first_unsynced(
        &self,
        stream: StreamId,
        revisions: RangeInclusive<i64>,
    ) -> Option<i64> {
        let first = self.unsynced.range((stream, *revisions.start(), i64::MIN)..).next()?;
        (first.0 == stream && revisions.contains(&first.1)).then_some(first.2)
    }

    /// Adds a watcher. The replica has reached `revision`.
    pub(super) fn add(&mut self, id: WatcherId, wanted: WatchSpec, revision: i64, random: u64) {
        if self.watchers.is_empty() {
            // Without watchers, `dispatch` has not checked that the replica's log still has what was indexed.
            if revision < self.revision() {
                self.log_index.clear();
            }
            self.next_position = LogPosition::revision_start(revision + 1);
        }
        self.watchers_with_prev_kv += usize::from(wanted.prev_kv);
        self.index.insert(wanted.range.clone(), id, random);
        self.watchers.insert(id, Watcher { spec: wanted.into(), unsent: None, is_idle: true });
        self.extend_unsent(id, LogPosition::default()..self.next_position);
    }

    pub(super) fn remove(&mut self, id: WatcherId) -> Option<Arc<WatchSpec>> {
        self.mark_sent(id, self.next_position, false);
        let Watcher { spec, .. } = self.watchers.remove(&id)?;
        self.watchers_with_prev_kv -= usize::from(spec.prev_kv);
        self.index.remove(&spec.range, id);
        if self.stream(id.0).unsynced_count == 0 {
            self.log_index.cancel_request(id.0);
        }
        Some(spec)
    }

    /// Takes in the next event. Returns the number of its watchers.
    pub(super) fn dispatch(&mut self, event: EncodedEvent) -> usize {
        let mut ids = Vec::new();
        let position = event.position;
        self.index.find(&event.key, &mut |id| ids.push(id));
        for id in &ids {
            self.extend_unsent(*id, position..position.successor());
        }
        if !self.unsynced.is_empty() {
            self.cache.push(event);
        }
        ids.len()
    }

    /// Passes over rows that compaction has removed. Any watcher may have had an event among them.
    pub(super) fn skip_to(&mut self, position: LogPosition) {
        self.cache.clear();
        for id in self.watchers.keys().copied().collect::<Vec<_>>() {
            self.extend_unsent(id, self.next_position..position);
        }
    }

    /// Records that all rows before `next_position` are dispatched. Returns the wakers, to be used without the lock.
    pub(super) fn advance(&mut self, next: LogPosition) -> Vec<Waker> {
        self.next_position = next;
        let waiting = std::mem::take(&mut self.waiting_streams);
        self.take_wakers(waiting)
    }

    pub(super) fn take_wakers(
        &mut self,
        streams: impl IntoIterator<Item = StreamId>,
    ) -> Vec<Waker> {
        streams.into_iter().filter_map(|stream| self.stream(stream).waker.take()).collect()
    }

    fn extend_unsent(&mut self, id: WatcherId, rows: Range<LogPosition>) {
        let watcher = self.watchers.get_mut(&id).expect("the index has only watchers");
        let start = rows.start.max(watcher.spec.start);
        if let Some(unsent) = &mut watcher.unsent {
            unsent.end = rows.end;
        } else if start < rows.end {
            watcher.unsent = Some(start..rows.end);
            self.unsynced.insert((id.0, start.revision, id.1));
            self.stream(id.0).unsynced_count += 1;
            self.waiting_streams.insert(id.0);
        }
    }

    /// Records that a watcher has got all its events before `next_position`.
    pub(super) fn mark_sent(&mut self, id: WatcherId, next: LogPosition, had_events: bool) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some(unsent) = watcher.unsent.take() else { return };
        watcher.is_idle &= !had_events;
        self.unsynced.remove(&(id.0, unsent.start.revision, id.1));
        if next < unsent.end {
            watcher.unsent = Some(next..unsent.end);
            self.unsynced.insert((id.0, next.revision, id.1));
        } else {
            self.stream(id.0).unsynced_count -= 1;
        }
        if self.unsynced.is_empty() {
            self.cache.clear();
        }
    }
}
