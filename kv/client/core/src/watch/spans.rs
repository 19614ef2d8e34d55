//! The range of a watch, divided into *spans*. Each has a position in a raft log, and the latest read state of its
//! region. Once the position reaches that of the read state, the span is resolved up to its timestamp.
//!
//! A span is *settled* if it has read everything and its region follows its store. It is not looked at again until the
//! store names the region, so idle regions cost nothing here either.
//!
//! **Invariant.** The spans cover the range without a gap, whatever the regions do, but for etcd's tenants. Only a
//! region's own read state resolves them. Checked by `the_frontier_waits_for_the_other_half_of_a_split`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::etcd::RESERVED_RANGE;
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::{Cursor, Position, RegionState, RegionsResponse};

use crate::planted::planted;

#[derive(Default)]
pub(super) struct Spans {
    /// By start.
    all: BTreeMap<Bytes, Span>,
    unsettled: BTreeSet<Bytes>,
    pub(super) stores: BTreeMap<StoreId, StoreState>,
}

#[derive(Clone, Default)]
pub(super) struct Span {
    pub(super) end: Bytes,
    /// `None` if it must be scanned.
    pub(super) position: Option<Position>,
    /// Its scan has delivered the versions of the first key up to here.
    pub(super) resume_ts: u64,
    /// All changes up to this timestamp were received, and lie in the log up to this position.
    pub(super) resolved: (Ts, Position),
    /// The oldest read state that is not reached yet. A watch that always lags would never reach the newest.
    pub(super) pending: Option<(Ts, Position)>,
    pub(super) leader: Option<(StoreId, Arc<RegionState>)>,
    /// Whether its log or its data is being read.
    pub(super) is_reading: bool,
    pub(super) locks_checked_ts: Ts,
    /// Set until a new leader is known to have the log up to `position`. A rollback may have removed those entries.
    pub(super) has_new_leader: bool,
}

/// The sum of one store's responses.
#[derive(Default)]
pub(super) struct StoreState {
    pub(super) session: u64,
    pub(super) sequence: u64,
    pub(super) ts: Ts,
    destructions: u64,
    pub(super) regions: BTreeMap<u64, Arc<RegionState>>,
    /// The number of spans that follow it.
    settled_spans: usize,
}

impl Span {
    /// Whether it has no leader that advances.
    pub(super) fn is_leaderless(&self) -> bool {
        self.leader.as_ref().is_none_or(|(_, state)| state.ts_max.is_some())
    }

    /// Forgets what was read.
    pub(super) fn rewind(&mut self) {
        (self.position, self.resume_ts, self.resolved.0, self.pending) = (None, 0, Ts::ZERO, None);
    }

    /// Adopts what its position has reached. Returns whether it can settle.
    fn update_resolved(&mut self, store_ts: Ts) -> bool {
        let Some(((_, state), position)) = self.leader.as_ref().zip(self.position.as_mut()) else {
            return false;
        };
        let end = state.position.unwrap_or_default();
        // A read often runs ahead of the read state, so only the store can tell whether the position is beyond its log.
        if self.has_new_leader && *position > end {
            return false;
        }
        self.has_new_leader = false;

        if (position.region_id, position.version) == (end.region_id, end.version)
            && position.index >= state.written_index
        {
            *position = end.max(*position);
        }
        let limit = state.ts_max.into_iter().chain(state.lock_ts).min();
        let newest = (store_ts.min(limit.map_or(Ts::MAX, Ts::from)), end);
        for (ts, at) in self.pending.take().into_iter().chain([newest]) {
            if at > *position {
                self.pending.get_or_insert((ts, at));
            } else if ts > self.resolved.0 {
                self.resolved = (ts, at.max(self.resolved.1));
            }
        }
        limit.is_none() && end <= *position
    }
}

impl Spans {
    pub(super) fn new(range: KeyBounds<'_>) -> Spans {
        let sides =
            [KeyBounds::new(b"", RESERVED_RANGE.start), KeyBounds::new(RESERVED_RANGE.end, b"")];
        let parts = sides.iter().filter_map(|side| Some(Cursor::new(side.clamp(&range)?, None)));
        let all: BTreeMap<_, _> =
            parts.map(|it| (it.start, Span { end: it.end, ..Span::default() })).collect();
        Spans { unsettled: all.keys().cloned().collect(), all, stores: BTreeMap::new() }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Span)> {
        self.all.iter()
    }

    pub(super) fn unsettled(&self) -> impl Iterator<Item = (&Bytes, &Span)> {
        self.unsettled.iter().map(|start| (start, &self.all[start]))
    }

    pub(super) fn get_mut(&mut self, start: &[u8]) -> Option<&mut Span> {
        self.all.get_mut(start)
    }

    /// Changes exactly the keys of `range`.
    pub(super) fn update(&mut self, range: KeyBounds<'_>, mut change: impl FnMut(&mut Span)) {
        if range.is_empty() {
            return;
        }
        self.split_at(range.start);
        self.split_at(range.end);
        let later =
            self.all.range::<[u8], _>((Included(range.start), Unbounded)).map(|(start, _)| start);
        let starts: Vec<_> =
            later.take_while(|it| is_before_end(it, range.end)).cloned().into_iter().collect();
        for start in starts.iter() {
            change(self.unsettle(start));
        }
        for at in starts.iter().map(|start| &start[..]).chain([range.end]) {
            self.merge_at(at);
        }
    }

    fn before(&self, key: &[u8]) -> Option<(&Bytes, &Span)> {
        self.all.range::<[u8], _>((Unbounded, Excluded(key))).next_back()
    }

    fn split_at(&mut self, key: &[u8]) {
        let Some((start, _)) = self.before(key).filter(|(_, it)| is_before_end(key, &it.end))
        else {
            return;
        };
        let left = self.unsettle(&start.clone());
        let key = Bytes::copy_from_slice(key);
        let right = Span { resume_ts: 0, ..left.clone() };
        left.end = key.clone();
        self.unsettled.insert(key.clone());
        self.all.insert(key, right);
    }

    fn merge_at(&mut self, key: &[u8]) {
        let Some(((start, left), right)) = self.before(key).zip(self.all.get(key)) else { return };
        let are_alike = left.position.is_some()
            && left.position == right.position
            && left.leader == right.leader;
        if are_alike && left.end == key && !left.is_reading && !right.is_reading {
            let start = start.clone();
            let key = left.end.clone();
            let Span { end, resolved: (ts, at), .. } = self.unsettle(&key).clone();
            self.all.remove(&key);
            self.unsettled.remove(&key);
            let left = self.unsettle(&start);
            (left.end, left.pending) = (end, None);
            left.resolved = (ts.min(left.resolved.0), at.max(left.resolved.1));
        }
    }

    fn unsettle(&mut self, start: &Bytes) -> &mut Span {
        let span = self.all.get_mut(start).expect("a span starts here");
        if self.unsettled.insert(start.clone()) {
            let store = span.leader.as_ref().and_then(|(store, _)| self.stores.get_mut(store));
            let store = store.expect("a settled span follows a store");
            store.settled_spans -= 1;
            span.update_resolved(store.ts);
        }
        span
    }

    /// Returns the timestamp up to which all spans are resolved.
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
            planted!(FrontierIgnoresGap if lowest < Ts::MAX && span.is_leaderless(), return true);
            lowest = lowest.min(span.resolved.0);
            true
        });
        self.stores
            .values()
            .filter(|store| store.settled_spans > 0)
            .map(|store| store.ts)
            .fold(lowest, Ts::min)
    }

    /// Takes in a response to a request for the changes after `since`. Returns whether the store may have restarted
    /// or destroyed a range meanwhile.
    pub(super) fn receive(&mut self, id: StoreId, since: u64, response: RegionsResponse) -> bool {
        let RegionsResponse { session, sequence, destructions, is_complete, mut removed, .. } =
            response;
        let store = self.stores.entry(id).or_default();
        // Two requests may be under way, and either may fail.
        let fits = if store.session == session {
            store.sequence <= sequence && (is_complete || since <= store.sequence)
        } else {
            is_complete
        };
        if !fits {
            return false;
        }
        let has_destroyed = (store.session, store.destructions) != (session, destructions);
        (store.session, store.sequence, store.destructions) = (session, sequence, destructions);
        removed.extend(store.regions.keys().take_while(|_| is_complete));
        for region_id in removed {
            self.remove_region(id, region_id);
        }
        for state in response.regions.into_iter().map(Arc::new) {
            for other in &state.stores {
                self.stores.entry(StoreId::new(*other)).or_default();
            }
            let rank = |it: &RegionState| (it.position.unwrap_or_default().version, it.term);
            self.update(KeyBounds::new(&state.start, &state.end), |span| {
                if span.leader.as_ref().is_none_or(|(_, known)| rank(known) <= rank(&state)) {
                    span.has_new_leader |=
                        span.leader.as_ref().is_none_or(|(_, known)| known.term != state.term);
                    span.leader = Some((id, state.clone()));
                }
            });
            self.stores
                .entry(id)
                .or_default()
                .regions
                .insert(state.position.unwrap_or_default().region_id, state);
        }
        // Last, because it holds only for the regions as they are now.
        self.stores.entry(id).or_default().ts = response.ts.into();
        has_destroyed
    }

    /// Keeps a region at the timestamp that its store has now.
    fn remove_region(&mut self, id: StoreId, region_id: u64) {
        let store = self.stores.entry(id).or_default();
        let Some(state) = store.regions.remove(&region_id) else { return };
        let ts_max = Some(state.ts_max.unwrap_or(u64::MAX).min(store.ts.get()));
        let last = Arc::new(RegionState { ts_max, ..RegionState::clone(&state) });
        self.update(KeyBounds::new(&state.start, &state.end), |span| {
            if span.leader.as_ref().is_some_and(|(store, known)| *store == id && *known == state) {
                span.leader = Some((id, last.clone()));
            }
        });
    }

    /// Forgets what a store has said, and the store itself once it has no replica of the range.
    pub(super) fn on_store_failure(&mut self, id: StoreId) {
        self.receive(id, 0, RegionsResponse { is_complete: true, ..Default::default() });
        let mut states = self.all.values().filter_map(|span| span.leader.as_ref());
        if !states.any(|(_, state)| state.stores.contains(&id.get())) {
            self.stores.remove(&id);
        }
    }
}
