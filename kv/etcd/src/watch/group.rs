//! The watchers of one tenant on one store, and the part of the log that each has yet to get. `follow` extends these
//! parts, and `stream` consumes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::task::Waker;

use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_raftstore::engine::KeyRange;

use super::cache::{Cache, Encoded};
use super::catch_up::LogIndex;
use super::index::Index;
use crate::Error;
use crate::rows::Position;

pub(super) type StreamId = u64;
/// With the id that the client sees.
pub(super) type WatcherId = (StreamId, i64);

/// What a watcher has asked for.
pub(super) struct Wanted {
    pub(super) range: KeyRange,
    pub(super) start: Position,
    pub(super) puts: bool,
    pub(super) deletes: bool,
    pub(super) prev_kv: bool,
    /// The compacted revision when the watcher was created.
    pub(super) compacted: i64,
    pub(super) fragments: bool,
    pub(super) progress: bool,
    /// Progress below this revision would make the client resume too early.
    pub(super) progress_min: i64,
}

impl Wanted {
    pub(super) fn matches(&self, key: &[u8], is_delete: bool) -> bool {
        self.passes_filters(is_delete) && self.range.contains(key)
    }

    pub(super) fn passes_filters(&self, is_delete: bool) -> bool {
        if is_delete { self.deletes } else { self.puts }
    }
}

pub(super) struct Watcher {
    pub(super) wanted: Arc<Wanted>,
    /// Covers each of its events before [`Group::next`] that it has not got.
    pub(super) unsent: Option<Range<Position>>,
    /// It has had no event in this interval of progress notifications.
    pub(super) is_quiet: bool,
}

/// The part of a stream that `follow` uses too.
#[derive(Default)]
pub(super) struct Shared {
    pub(super) waker: Option<Waker>,
    pub(super) error: Option<Error>,
    /// How many of its watchers have something unsent.
    pub(super) unsynced: usize,
}

pub(super) struct Group {
    /// The first row of the log that was not dispatched. It never goes back while there are watchers.
    pub(super) next: Position,
    /// Without a revision.
    pub(super) header: ResponseHeader,
    /// Empty while all watchers are synced.
    pub(super) cache: Cache,
    /// Finds the events that the cache lacks.
    pub(super) log_index: LogIndex,
    /// The streams to wake when `next` has moved.
    pub(super) waiting: BTreeSet<StreamId>,
    streams: BTreeMap<StreamId, Shared>,
    watchers: BTreeMap<WatcherId, Watcher>,
    index: Index<WatcherId>,
    /// The watchers with something unsent: the stream, the first unsent revision, and the id.
    unsynced: BTreeSet<(StreamId, i64, i64)>,
    watchers_with_prev_kv: usize,
    last_stream: StreamId,
}

impl Group {
    pub(super) fn new(cache: Cache, log_index: LogIndex) -> Group {
        Group {
            next: Position::default(),
            header: ResponseHeader::default(),
            cache,
            log_index,
            waiting: BTreeSet::new(),
            streams: BTreeMap::new(),
            watchers: BTreeMap::new(),
            index: Index::EMPTY,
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
        self.next.revision - 1
    }

    pub(super) fn needs_prev_kv(&self) -> bool {
        self.watchers_with_prev_kv > 0
    }

    pub(super) fn add_stream(&mut self) -> StreamId {
        self.last_stream += 1;
        self.streams.insert(self.last_stream, Shared::default());
        self.last_stream
    }

    pub(super) fn stream(&mut self, stream: StreamId) -> &mut Shared {
        self.streams.get_mut(&stream).expect("a stream is removed only when it is dropped")
    }

    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        let ids: Vec<_> = self.watchers_from((stream, i64::MIN)).map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| drop(self.remove((stream, id))));
        self.streams.remove(&stream);
        self.waiting.remove(&stream);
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
    pub(super) fn add(&mut self, id: WatcherId, wanted: Wanted, revision: i64, random: u64) {
        if self.watchers.is_empty() {
            // Without watchers, `follow` has not checked that the replica's log still has what was indexed.
            if revision < self.revision() {
                self.log_index.clear();
            }
            self.next = Position::first_of(revision + 1);
        }
        self.watchers_with_prev_kv += usize::from(wanted.prev_kv);
        self.index.insert(wanted.range.clone(), id, random);
        self.watchers.insert(id, Watcher { wanted: wanted.into(), unsent: None, is_quiet: true });
        self.extend(id, Position::default()..self.next);
    }

    pub(super) fn remove(&mut self, id: WatcherId) -> Option<Arc<Wanted>> {
        self.consume(id, self.next, false);
        let Watcher { wanted, .. } = self.watchers.remove(&id)?;
        self.watchers_with_prev_kv -= usize::from(wanted.prev_kv);
        self.index.remove(&wanted.range, id);
        if self.stream(id.0).unsynced == 0 {
            self.log_index.cancel_request(id.0);
        }
        Some(wanted)
    }

    /// Takes in the next event. Returns the number of its watchers.
    pub(super) fn dispatch(&mut self, event: Encoded) -> usize {
        let (mut ids, position) = (Vec::new(), event.position);
        self.index.find(&event.key, &mut |id| ids.push(id));
        for id in &ids {
            self.extend(*id, position..position.successor());
        }
        if !self.unsynced.is_empty() {
            self.cache.push(event);
        }
        ids.len()
    }

    /// Passes over rows that compaction has removed. Any watcher may have had an event among them.
    pub(super) fn skip_to(&mut self, position: Position) {
        self.cache.clear();
        for id in Vec::from_iter(self.watchers.keys().copied()) {
            self.extend(id, self.next..position);
        }
    }

    /// Records that all rows before `next` are dispatched. Returns the wakers, to be used without the lock.
    pub(super) fn advance(&mut self, next: Position) -> Vec<Waker> {
        self.next = next;
        let waiting = std::mem::take(&mut self.waiting);
        self.take_wakers(waiting)
    }

    pub(super) fn take_wakers(
        &mut self,
        streams: impl IntoIterator<Item = StreamId>,
    ) -> Vec<Waker> {
        streams.into_iter().filter_map(|stream| self.stream(stream).waker.take()).collect()
    }

    fn extend(&mut self, id: WatcherId, rows: Range<Position>) {
        let watcher = self.watchers.get_mut(&id).expect("the index has only watchers");
        let start = rows.start.max(watcher.wanted.start);
        if let Some(unsent) = &mut watcher.unsent {
            unsent.end = rows.end;
        } else if start < rows.end {
            watcher.unsent = Some(start..rows.end);
            self.unsynced.insert((id.0, start.revision, id.1));
            self.stream(id.0).unsynced += 1;
            self.waiting.insert(id.0);
        }
    }

    /// Records that a watcher has got all its events before `next`.
    pub(super) fn consume(&mut self, id: WatcherId, next: Position, had_events: bool) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some(unsent) = watcher.unsent.take() else { return };
        watcher.is_quiet &= !had_events;
        self.unsynced.remove(&(id.0, unsent.start.revision, id.1));
        if next < unsent.end {
            watcher.unsent = Some(next..unsent.end);
            self.unsynced.insert((id.0, next.revision, id.1));
        } else {
            self.stream(id.0).unsynced -= 1;
        }
        if self.unsynced.is_empty() {
            self.cache.clear();
        }
    }
}
