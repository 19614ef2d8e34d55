//! The watchers of one tenant on one store, each with the range of the log that it has not been sent yet. `dispatch`
//! extends these ranges, and `stream` consumes them.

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
use crate::rows::{LogPosition, TenantState, UserId};

pub(super) struct Watcher {
    pub(super) spec: Arc<WatchSpec>,
    /// A range of the log that covers all the watcher's unsent events before [`WatcherGroup::next_position`]. The
    /// watcher is *synced* if this is `None`.
    pub(super) unsent: Option<Range<LogPosition>>,
    /// Whether the watcher has had no event in the current interval of progress notifications.
    pub(super) is_idle: bool,
}

/// A watcher that is not synced. Those of one stream are ordered by their first unsent `revision`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UnsyncedWatcher {
    stream: StreamId,
    revision: i64,
    watch_id: i64,
}

/// What a watcher was sent for a range of the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Events,
    Nothing,
}

/// The state that a stream shares with the tenant's tasks.
#[derive(Default)]
pub(super) struct StreamState {
    pub(super) waker: Option<Waker>,
    /// The error with which the stream ends when it is polled next.
    pub(super) error: Option<Error>,
    /// The number of the stream's watchers that are not synced.
    pub(super) unsynced_count: usize,
    /// Whether the users or roles have changed since the stream's watchers were checked.
    pub(super) needs_authorization: bool,
    /// The user that the stream's credentials name. A stream with forged ones gets no watcher.
    user: UserId,
}

/// All streams and watchers of one tenant on this store.
pub(super) struct WatcherGroup {
    /// The first row of the log that was not dispatched. It never goes back while there are watchers.
    pub(super) next_position: LogPosition,
    /// The template for response headers, without a revision.
    pub(super) header: ResponseHeader,
    /// The newest events. The cache is empty while all watchers are synced.
    pub(super) cache: EventCache,
    /// Finds the events that the cache lacks.
    pub(super) log_index: LogIndex,
    /// The streams to wake when `next_position` has moved.
    pub(super) waiting_streams: BTreeSet<StreamId>,
    /// Identifies the users and roles of the last view that the group was told of.
    auth_stamp: Option<u64>,
    streams: BTreeMap<StreamId, StreamState>,
    watchers: BTreeMap<WatcherId, Watcher>,
    /// The watchers by their key ranges.
    index: IntervalTree<WatcherId>,
    unsynced: BTreeSet<UnsyncedWatcher>,
    watchers_with_prev_kv: usize,
    /// The number of watchers of each user that has any.
    watchers_by_user: BTreeMap<UserId, usize>,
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
            auth_stamp: None,
            streams: BTreeMap::new(),
            watchers: BTreeMap::new(),
            index: IntervalTree::EMPTY,
            unsynced: BTreeSet::new(),
            watchers_with_prev_kv: 0,
            watchers_by_user: BTreeMap::new(),
            last_stream: 0,
        }
    }

    /// Returns the number of watchers.
    pub(super) fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns the number of watchers that the user of `stream` has on all its streams.
    pub(super) fn len_of_user(&mut self, stream: StreamId) -> usize {
        let user = self.stream(stream).user;
        self.watchers_by_user.get(&user).copied().unwrap_or(0)
    }

    /// Returns the newest revision that is wholly dispatched.
    pub(super) fn revision(&self) -> i64 {
        self.next_position.revision - 1
    }

    pub(super) fn needs_prev_kv(&self) -> bool {
        self.watchers_with_prev_kv > 0
    }

    pub(super) fn add_stream(&mut self, user: UserId) -> StreamId {
        self.last_stream += 1;
        self.streams.insert(self.last_stream, StreamState { user, ..StreamState::default() });
        self.last_stream
    }

    pub(super) fn stream(&mut self, stream: StreamId) -> &mut StreamState {
        self.streams.get_mut(&stream).expect("a stream is removed only when it is dropped")
    }

    /// Removes a stream and all its watchers.
    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        let ids: Vec<_> = self.watchers_from((stream, i64::MIN)).map(|(id, _)| id).collect();
        for id in ids {
            self.remove((stream, id));
        }
        self.streams.remove(&stream);
        self.waiting_streams.remove(&stream);
    }

    /// Ends all streams with `error`.
    pub(super) fn fail(&mut self, error: &Error) {
        // A replica that replaces this one may have a different log.
        self.log_index.clear();
        for (id, stream) in &mut self.streams {
            self.log_index.cancel_request(*id);
            stream.error.get_or_insert_with(|| error.clone());
            if let Some(waker) = stream.waker.take() {
                waker.wake();
            }
        }
    }

    /// Has all streams check their watchers if the users or roles have changed. The stamp of a view must be set
    /// before `next_position` moves to a position of that view.
    pub(super) fn set_auth_stamp(&mut self, auth_stamp: u64) {
        if self.auth_stamp.replace(auth_stamp).is_none_or(|former| former == auth_stamp) {
            return;
        }
        for stream in self.streams.values_mut() {
            stream.needs_authorization = true;
            if let Some(waker) = stream.waker.take() {
                waker.wake();
            }
        }
    }

    pub(super) fn watcher(&self, id: WatcherId) -> Option<&Watcher> {
        self.watchers.get(&id)
    }

    /// Returns the watchers of one stream with their watch ids, in order, from `first` on.
    pub(super) fn watchers_from(
        &mut self,
        first: WatcherId,
    ) -> impl Iterator<Item = (i64, &mut Watcher)> {
        let (stream, _) = first;
        self.watchers.range_mut(first..=(stream, i64::MAX)).map(|(&(_, id), watcher)| (id, watcher))
    }

    /// Returns the stream's watcher whose first unsent revision is the lowest within `revisions`.
    pub(super) fn first_unsynced(
        &self,
        stream: StreamId,
        revisions: RangeInclusive<i64>,
    ) -> Option<i64> {
        let start = UnsyncedWatcher { stream, revision: *revisions.start(), watch_id: i64::MIN };
        let first = self.unsynced.range(start..).next()?;
        (first.stream == stream && revisions.contains(&first.revision)).then_some(first.watch_id)
    }

    /// Adds a watcher that was authorized in `state`. A random `priority` balances the interval tree.
    pub(super) fn add(
        &mut self,
        id: WatcherId,
        spec: WatchSpec,
        state: &TenantState,
        priority: u64,
    ) {
        assert!(!self.watchers.contains_key(&id), "watch ids must be unique within a stream");

        if self.watchers.is_empty() {
            // Without watchers, `dispatch` has not checked that the replica's log still has what was indexed.
            if state.revision < self.revision() {
                self.log_index.clear();
            }
            self.set_auth_stamp(state.auth_stamp);
            self.next_position = LogPosition::revision_start(state.revision + 1);
        }

        // The group may have passed a change of users or roles since `state` was read.
        let (stream, _) = id;
        if self.auth_stamp != Some(state.auth_stamp) {
            self.stream(stream).needs_authorization = true;
        }

        let user = self.stream(stream).user;
        *self.watchers_by_user.entry(user).or_default() += 1;
        self.watchers_with_prev_kv += usize::from(spec.prev_kv);
        self.index.insert(spec.range.clone(), id, priority);
        self.watchers.insert(id, Watcher { spec: spec.into(), unsent: None, is_idle: true });

        // A watcher that starts in the past may have events among the rows that were already dispatched.
        self.extend_unsent(id, LogPosition::default()..self.next_position);
    }

    /// Removes a watcher. Returns its specification if it existed.
    pub(super) fn remove(&mut self, id: WatcherId) -> Option<Arc<WatchSpec>> {
        self.mark_sent(id, self.next_position, Sent::Nothing);
        let Watcher { spec, .. } = self.watchers.remove(&id)?;
        self.watchers_with_prev_kv -= usize::from(spec.prev_kv);
        self.index.remove(&spec.range, id);

        let (stream, _) = id;
        let user = self.stream(stream).user;
        match self.len_of_user(stream) {
            1 => self.watchers_by_user.remove(&user),
            count => self.watchers_by_user.insert(user, count - 1),
        };

        if self.stream(stream).unsynced_count == 0 {
            self.log_index.cancel_request(stream);
        }
        Some(spec)
    }

    /// Marks the next event of the log as unsent for the watchers of its key. Returns the number of those watchers.
    pub(super) fn dispatch(&mut self, event: EncodedEvent) -> usize {
        let mut ids = Vec::new();
        let position = event.position;
        assert!(position >= self.next_position, "an event must be dispatched only once");

        self.index.find(&event.key, &mut |id| ids.push(id));
        for id in &ids {
            self.extend_unsent(*id, position..position.successor());
        }

        if !self.unsynced.is_empty() {
            self.cache.push(event);
        }
        ids.len()
    }

    /// Skips rows that compaction has removed. Any watcher may have had an event among them, so they count
    /// as unsent for all.
    pub(super) fn skip_to(&mut self, position: LogPosition) {
        self.cache.clear();
        for id in self.watchers.keys().copied().collect::<Vec<_>>() {
            self.extend_unsent(id, self.next_position..position);
        }
    }

    /// Records that all rows before `next` are dispatched. Returns the wakers to call after releasing the lock.
    pub(super) fn advance(&mut self, next: LogPosition) -> Vec<Waker> {
        assert!(next >= self.next_position, "the dispatch position must not move backwards");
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

    /// Adds `rows` to a watcher's unsent range, as far as they are not before the start of the watch.
    fn extend_unsent(&mut self, id: WatcherId, rows: Range<LogPosition>) {
        let (stream, watch_id) = id;
        let watcher = self.watchers.get_mut(&id).expect("the index lists only existing watchers");
        let start = rows.start.max(watcher.spec.start);

        if let Some(unsent) = &mut watcher.unsent {
            unsent.end = rows.end;
        } else if start < rows.end {
            watcher.unsent = Some(start..rows.end);
            self.unsynced.insert(UnsyncedWatcher { stream, revision: start.revision, watch_id });
            self.stream(stream).unsynced_count += 1;
            self.waiting_streams.insert(stream);
        }
    }

    /// Records that a watcher has been sent all its events before `next`.
    pub(super) fn mark_sent(&mut self, id: WatcherId, next: LogPosition, sent: Sent) {
        let (stream, watch_id) = id;
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some(unsent) = watcher.unsent.take() else { return };
        assert!(next >= unsent.start, "a watcher must not return to events that it was sent");
        watcher.is_idle &= sent == Sent::Nothing;

        let listed = UnsyncedWatcher { stream, revision: unsent.start.revision, watch_id };
        let was_listed = self.unsynced.remove(&listed);
        assert!(was_listed, "a watcher with unsent events must be listed as unsynced");
        if next < unsent.end {
            watcher.unsent = Some(next..unsent.end);
            self.unsynced.insert(UnsyncedWatcher { stream, revision: next.revision, watch_id });
        } else {
            self.stream(stream).unsynced_count -= 1;
        }

        if self.unsynced.is_empty() {
            self.cache.clear();
        }
    }
}
