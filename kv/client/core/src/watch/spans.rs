//! The range of a watch, divided into *spans*. Each has a position in a raft log, and the latest *read state*
//! ([`RegionState`]) of its region. Once the span reaches the read state's log position, it is resolved up to the read
//! state's timestamp.
//!
//! A span is *settled* if it has read the whole log and its region is resolved up to the timestamp of its store. It is
//! not looked at again until the store reports a change of the region, so idle regions cost nothing.
//!
//! **Invariant.** The spans cover the range without a gap, whatever the regions do, except for the keys of etcd
//! tenants. Only a region's own read state resolves them.
//! Checked by `the_frontier_waits_for_the_other_half_of_a_split`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::etcd::RESERVED_RANGE;
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::{Cursor, Position, RegionState, RegionsResponse};

use crate::planted::planted_bug;

/// A watch with more spans sends no cursors with its polls, because idle regions would no longer be free.
const POLLED_SPANS_MAX: usize = 16;

/// All spans of a watch, and the stores that report on them.
#[derive(Default)]
pub(super) struct Spans {
    /// The spans, by their start boundary.
    all: BTreeMap<Bytes, Span>,
    /// The start boundaries of the spans that are not settled.
    unsettled: BTreeSet<Bytes>,
    pub(super) stores: BTreeMap<StoreId, StoreState>,
}

/// A timestamp with a log position. The log up to the position contains all changes up to the timestamp.
#[derive(Clone, Copy, Default)]
pub(super) struct ResolvedPoint {
    pub(super) ts: Ts,
    pub(super) position: Position,
}

/// A part of the watched range whose keys have the same leader and the same log position.
#[derive(Clone, Default)]
pub(super) struct Span {
    pub(super) end: Bytes,
    /// How far the log was read, or `None` if the span must be scanned.
    pub(super) position: Option<Position>,
    /// If not 0, a scan has already returned the versions of the span's first key up to this timestamp.
    pub(super) resume_ts: u64,
    /// The point up to which all changes of the span were received.
    pub(super) resolved: ResolvedPoint,
    /// The oldest read state that is not reached yet. A watch that always lags would never reach the newest.
    pub(super) pending: Option<ResolvedPoint>,
    /// The store that leads the span's region, and the latest read state from that store.
    pub(super) leader: Option<(StoreId, Arc<RegionState>)>,
    /// Whether a log read or a scan of the span is in flight.
    pub(super) is_reading: bool,
    /// The timestamp of the last attempt to resolve the span's locks, or 0 before the first.
    pub(super) locks_checked_ts: Ts,
    /// Set until a new leader is known to have the log up to `position`. A rollback may have removed those entries.
    pub(super) has_new_leader: bool,
}

/// The state of one store, accumulated from its incremental responses.
#[derive(Default)]
pub(super) struct StoreState {
    /// Identifies a run of the store. It changes when the store restarts. It is 0 before the first response, and after
    /// a failed poll.
    pub(super) session: u64,
    /// The sequence number of the last response that was applied.
    pub(super) sequence: u64,
    /// The timestamp up to which the store's regions are resolved, unless their read states set a lower limit.
    pub(super) ts: Ts,
    /// How many times the store has served `UnsafeDestroyRange`.
    destructions: u64,
    /// The read states of the regions that the store leads, by region id.
    pub(super) regions: BTreeMap<u64, Arc<RegionState>>,
    /// The number of settled spans that the store leads.
    settled_spans: usize,
}

impl Span {
    /// Whether the span has no known leader, or only one whose resolved timestamp no longer advances.
    pub(super) fn is_leaderless(&self) -> bool {
        self.leader.as_ref().is_none_or(|(_, state)| state.ts_max.is_some())
    }

    /// Returns the read that continues the span at `store`, unless it has another leader or needs another request.
    fn next_read(&self, start: &Bytes, store: StoreId) -> Option<Read> {
        let (leader, state) = self.leader.as_ref()?;
        if *leader != store || self.position.is_none() || self.is_reading || self.has_new_leader {
            return None;
        }

        let cursor =
            Cursor { start: start.clone(), end: self.end.clone(), position: self.position };
        Some(Read { cursor: Some(cursor), region_id: state.position?.region_id })
    }

    /// Forgets the span's progress, so that it is scanned again.
    pub(super) fn rewind(&mut self) {
        self.position = None;
        self.resume_ts = 0;
        self.resolved.ts = Ts::ZERO;
        self.pending = None;
    }

    /// Advances `resolved` to the newest read state that the span's position has reached. Returns whether the span can
    /// settle.
    fn update_resolved(&mut self, store_ts: Ts) -> bool {
        let (Some((_, state)), Some(position)) = (&self.leader, &mut self.position) else {
            return false;
        };
        let log_end = state.position.unwrap_or_default();

        // A read often runs ahead of the read state, so only the store can tell whether the position is beyond its log.
        if self.has_new_leader && *position > log_end {
            return false;
        }
        self.has_new_leader = false;

        // No entry after `written_index` changes the watched keys, so those entries need not be read.
        let is_same_region =
            position.region_id == log_end.region_id && position.version == log_end.version;
        if is_same_region && position.index >= state.written_index {
            *position = log_end.max(*position);
        }

        // A lock or an unconfirmed leader keeps the region below the timestamp of its store.
        let ts_limit = state.ts_max.into_iter().chain(state.lock_ts).min();
        let newest = ResolvedPoint {
            ts: store_ts.min(ts_limit.map_or(Ts::MAX, Ts::from)),
            position: log_end,
        };
        for point in self.pending.take().into_iter().chain([newest]) {
            if point.position > *position {
                self.pending.get_or_insert(point);
            } else if point.ts > self.resolved.ts {
                self.resolved.ts = point.ts;
                self.resolved.position = point.position.max(self.resolved.position);
            }
        }

        ts_limit.is_none() && log_end <= *position
    }
}

impl Spans {
    /// Covers `range` with unread spans, leaving out the range that is reserved for etcd's tenants.
    pub(super) fn new(range: KeyBounds<'_>) -> Spans {
        let sides =
            [KeyBounds::new(b"", RESERVED_RANGE.start), KeyBounds::new(RESERVED_RANGE.end, b"")];
        let parts = sides.iter().filter_map(|side| Some(Cursor::new(side.clamp(&range)?, None)));
        let all: BTreeMap<_, _> =
            parts.map(|part| (part.start, Span { end: part.end, ..Span::default() })).collect();
        Spans { unsettled: all.keys().cloned().collect(), all, stores: BTreeMap::new() }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Span)> {
        self.all.iter()
    }

    pub(super) fn unsettled(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Span)> {
        self.unsettled.iter().map(|start| (start, &self.all[start]))
    }

    pub(super) fn get_mut(&mut self, start: &[u8]) -> Option<&mut Span> {
        self.all.get_mut(start)
    }

    /// Returns the log reads to send along with a poll of `store`.
    pub(super) fn next_reads(&self, store: StoreId) -> Vec<Read> {
        if self.all.len() > POLLED_SPANS_MAX {
            return Vec::new();
        }
        self.iter().filter_map(|(start, span)| span.next_read(start, store)).collect()
    }

    /// Whether the watch would send exactly this read to `store` now. A poll does not reserve its spans, so they may
    /// have moved on since, and their changes would be delivered twice.
    pub(super) fn needs_read(&self, store: StoreId, read: &Read) -> bool {
        let Some(cursor) = &read.cursor else { return false };
        let Some(span) = self.all.get(&cursor.start) else { return false };
        let is_behind =
            span.leader.as_ref().is_some_and(|(_, state)| span.position < state.position);
        is_behind && span.next_read(&cursor.start, store).as_ref() == Some(read)
    }

    /// Returns the position of each span, for a resume token. The cursors have no ends.
    pub(super) fn cursors(&self) -> Vec<Cursor> {
        self.iter()
            .map(|(start, span)| Cursor {
                start: start.clone(),
                end: Bytes::new(),
                position: span.position,
            })
            .collect()
    }

    /// Moves the spans to the sorted `cursors` of a resume token. Each applies up to the start of the next.
    pub(super) fn seek(&mut self, cursors: &[Cursor]) {
        for (index, cursor) in cursors.iter().enumerate() {
            let end = cursors.get(index + 1).map(|next| &next.start[..]).unwrap_or_default();
            self.update(KeyBounds::new(&cursor.start, end), |span| span.position = cursor.position);
        }
    }

    /// Applies `change` to exactly the keys of `range`. Splits spans at its bounds first, and merges equal neighbours
    /// afterwards.
    pub(super) fn update(&mut self, range: KeyBounds<'_>, mut change: impl FnMut(&mut Span)) {
        if range.is_empty() {
            return;
        }

        self.split_at(range.start);
        self.split_at(range.end);

        let starts: Vec<_> = self
            .all
            .range::<[u8], _>((Included(range.start), Unbounded))
            .map(|(start, _)| start)
            .take_while(|start| is_before_end(start, range.end))
            .cloned()
            .collect();
        for start in &starts {
            change(self.unsettle(start));
        }

        for boundary in starts.iter().map(|start| &start[..]).chain([range.end]) {
            self.merge_at(boundary);
        }
    }

    /// Returns the last span that starts before `key`.
    fn before(&self, key: &[u8]) -> Option<(&Bytes, &Span)> {
        self.all.range::<[u8], _>((Unbounded, Excluded(key))).next_back()
    }

    /// Splits the span that contains `key`, unless it starts there.
    fn split_at(&mut self, key: &[u8]) {
        let Some((start, span)) = self.before(key) else { return };
        if !is_before_end(key, &span.end) {
            return;
        }

        let left = self.unsettle(&start.clone());
        let key = Bytes::copy_from_slice(key);
        let right = Span { resume_ts: 0, ..left.clone() };
        left.end = key.clone();
        self.unsettled.insert(key.clone());
        self.all.insert(key, right);
    }

    /// Merges the two spans that meet at `key`, if they have the same position and leader, and neither is being read.
    fn merge_at(&mut self, key: &[u8]) {
        let Some((start, left)) = self.before(key) else { return };
        let Some(right) = self.all.get(key) else { return };
        let are_alike = left.position.is_some()
            && left.position == right.position
            && left.leader == right.leader;
        if !are_alike || left.end != key || left.is_reading || right.is_reading {
            return;
        }

        let start = start.clone();
        let key = left.end.clone();
        let right = self.unsettle(&key).clone();
        self.all.remove(&key);
        self.unsettled.remove(&key);

        // The merged span may claim only what holds for both halves.
        let merged = self.unsettle(&start);
        merged.end = right.end;
        merged.pending = None;
        merged.resolved.ts = right.resolved.ts.min(merged.resolved.ts);
        merged.resolved.position = right.resolved.position.max(merged.resolved.position);
    }

    /// Marks the span at `start` as unsettled, and returns it for modification.
    fn unsettle(&mut self, start: &Bytes) -> &mut Span {
        let span = self.all.get_mut(start).expect("a span starts here");
        if self.unsettled.insert(start.clone()) {
            let store = span.leader.as_ref().and_then(|(store, _)| self.stores.get_mut(store));
            let store = store.expect("a settled span follows a store");
            store.settled_spans -= 1;
            // While the span was settled, only the timestamp of its store advanced.
            span.update_resolved(store.ts);
        }
        span
    }

    /// Settles the spans that have caught up, and returns the timestamp up to which all spans are resolved.
    pub(super) fn frontier(&mut self) -> Ts {
        let mut lowest = Ts::MAX;
        self.unsettled.retain(|start| {
            let span = self.all.get_mut(start).expect("a span starts here");
            if let Some(store) =
                span.leader.as_ref().and_then(|(store, _)| self.stores.get_mut(store))
                && span.update_resolved(store.ts)
            {
                store.settled_spans += 1;
                return false;
            }
            planted_bug!(FrontierIgnoresGap if lowest < Ts::MAX && span.is_leaderless(), return true);
            lowest = lowest.min(span.resolved.ts);
            true
        });

        // Settled spans are resolved up to the timestamp of their store.
        self.stores
            .values()
            .filter(|store| store.settled_spans > 0)
            .map(|store| store.ts)
            .fold(lowest, Ts::min)
    }

    /// Applies a store's response to a poll for the changes after sequence number `since`. Returns whether the store
    /// may have restarted or destroyed a range meanwhile.
    pub(super) fn receive(&mut self, id: StoreId, since: u64, response: RegionsResponse) -> bool {
        let RegionsResponse { session, sequence, destructions, is_complete, mut removed, .. } =
            response;
        let store = self.stores.entry(id).or_default();

        // Two polls may be in flight, and either may fail. Ignore a response that is outdated, or that builds on one
        // that never arrived.
        let is_applicable = if store.session == session {
            store.sequence <= sequence && (is_complete || since <= store.sequence)
        } else {
            is_complete
        };
        if !is_applicable {
            return false;
        }

        let may_have_lost_data = store.session != session || store.destructions != destructions;
        store.session = session;
        store.sequence = sequence;
        store.destructions = destructions;

        // A complete response replaces all regions that the store has reported before.
        if is_complete {
            removed.extend(store.regions.keys());
        }
        for region_id in removed {
            self.remove_region(id, region_id);
        }

        for state in response.regions {
            self.insert_region(id, Arc::new(state));
        }

        // Set the timestamp last, because it holds only for the regions as they are now.
        self.stores.entry(id).or_default().ts = response.ts.into();
        may_have_lost_data
    }

    /// Records that store `id` leads a region, and passes the read state to the region's spans.
    fn insert_region(&mut self, id: StoreId, state: Arc<RegionState>) {
        // Any replica may become the next leader, so all their stores are polled.
        for store_id in &state.stores {
            self.stores.entry(StoreId::new(*store_id)).or_default();
        }

        // A report with an older region version or term must not replace a newer one.
        let recency =
            |state: &RegionState| (state.position.unwrap_or_default().version, state.term);
        self.update(KeyBounds::new(&state.start, &state.end), |span| {
            if span.leader.as_ref().is_none_or(|(_, known)| recency(known) <= recency(&state)) {
                span.has_new_leader |=
                    span.leader.as_ref().is_none_or(|(_, known)| known.term != state.term);
                span.leader = Some((id, state.clone()));
            }
        });

        let region_id = state.position.unwrap_or_default().region_id;
        self.stores.entry(id).or_default().regions.insert(region_id, state);
    }

    /// Records that store `id` no longer reports a region. Its spans stay at the store's current timestamp until a new
    /// read state arrives.
    fn remove_region(&mut self, id: StoreId, region_id: u64) {
        let store = self.stores.entry(id).or_default();
        let Some(state) = store.regions.remove(&region_id) else { return };

        let ts_max = Some(state.ts_max.unwrap_or(u64::MAX).min(store.ts.get()));
        let frozen_state = Arc::new(RegionState { ts_max, ..RegionState::clone(&state) });
        self.update(KeyBounds::new(&state.start, &state.end), |span| {
            if span.leader.as_ref().is_some_and(|(store, known)| *store == id && *known == state) {
                span.leader = Some((id, frozen_state.clone()));
            }
        });
    }

    /// Forgets the read states of a store after a failed poll, and the store itself if it has no replica of the range.
    pub(super) fn on_store_failure(&mut self, id: StoreId) {
        // An empty, complete response removes all regions of the store.
        self.receive(id, 0, RegionsResponse { is_complete: true, ..Default::default() });

        let mut states = self.all.values().filter_map(|span| span.leader.as_ref());
        if !states.any(|(_, state)| state.stores.contains(&id.get())) {
            self.stores.remove(&id);
        }
    }
}
