//! Collects the events of one response for `stream`, from the cache or from the log, and decides where it ends.
//!
//! A batch holds an eighth of `batch_bytes`, or one event. A response may need more, because it has
//! whole revisions. Unless the watcher accepts fragments, the batch then only measures the remaining events, and
//! further batches read them again as the client consumes the response. So neither a huge revision nor a stalled client
//! needs much memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use super::REVISION_REGRESSED;
use super::cache::EventCache;
use super::log_index::LogIndex;
use super::old_events::EventId;
use super::output::{StreamMemory, field_len};
use super::segment::Match;
use super::spec::WatchSpec;
use crate::Result;
use crate::host::Config;
use crate::reader::{Change, TenantReader};
use crate::rows::{LogPosition, stop_if};

/// etcd sends a short backlog as one response, however large its values are, and the tests of its client expect that.
/// So a response takes further revisions until it has this many events, or this many times `batch_bytes`.
const BACKLOG_EVENTS: usize = 12;
/// The maximum size of a response's events. No gRPC library accepts a message of 2 GiB, and the header needs a margin.
pub(super) const RESPONSE_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { (2 << 30) - 1024 };
/// After this many cached events of other watchers in a row, the index finds the next event sooner.
const CACHE_MISSES_MAX: usize = if cfg!(test) { 16 } else { 512 };
/// The memory that is charged for each event in addition to its encoding.
const EVENT_BYTES: usize = 64;
/// The memory that is charged for the other fields of a response, so that the reservation covers the encoded part.
const HEADER_BYTES: usize = 64;
/// This much memory needs no reservation, because a store already charges more than that for each call.
pub(super) const UNACCOUNTED_BYTES_MAX: usize = 4 << 10;

/// Why a batch takes no more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchEnd {
    /// The batch holds, or has measured, all the watcher's events up to `revision`.
    Complete,
    /// More events up to `revision` follow.
    Fragment,
    /// The response would exceed [`RESPONSE_BYTES_MAX`].
    TooLarge,
    /// Compaction has removed rows that the watcher needs. The value is the compacted revision.
    Compacted(i64),
}

/// The next thing that the stream must do for a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchStep {
    /// Wait until the index has the segment at the start of `rows`, and call [`EventBatch::search`].
    Search,
    /// Call [`EventBatch::fill_from_log`] on a blocking thread.
    Read,
    /// Call [`EventBatch::reserve`] for this many bytes, which the first event needs.
    Reserve(usize),
    /// Turn the batch into a response.
    Finish(BatchEnd),
}

/// The events of a response that were measured, but are not held.
#[derive(Clone, Copy)]
pub(super) struct Remainder {
    pub(super) start: LogPosition,
    /// The encoded length of these events.
    pub(super) bytes: usize,
}

/// The events of one watcher that are collected for one response, fragment or part.
pub(super) struct EventBatch {
    spec: Arc<WatchSpec>,
    /// The part of the log that has not been examined yet.
    pub(super) rows: Range<LogPosition>,
    /// The last revision that the batch may include.
    pub(super) revision: i64,
    /// The encoded events that the batch holds.
    pub(super) events: Vec<Bytes>,
    pub(super) remainder: Option<Remainder>,
    /// Whether the batch continues a response. Then `revision` is fixed, and the batch may end at any event.
    pub(super) is_continuation: bool,
    /// The watcher's unread events before `searched_to`, according to the index.
    matches: Vec<Match>,
    searched_to: LogPosition,
    /// All events that this turn has read from the log, for other watchers and for the next batch.
    pub(super) newly_read: Vec<(EventId, Bytes)>,
    /// The revision of the last event.
    newest_revision: i64,
    /// The number of events, including those of `remainder`.
    count: usize,
    /// The encoded length of the events, including those of `remainder`.
    encoded_bytes: usize,
    batch_bytes: usize,
    memory: Arc<dyn StreamMemory>,
    reserved_bytes: usize,
}

impl EventBatch {
    pub(super) fn new(
        spec: Arc<WatchSpec>,
        rows: Range<LogPosition>,
        revision: i64,
        config: &Config,
        memory: Arc<dyn StreamMemory>,
    ) -> EventBatch {
        EventBatch {
            spec,
            searched_to: rows.start,
            rows,
            revision,
            events: Vec::new(),
            remainder: None,
            is_continuation: false,
            matches: Vec::new(),
            newly_read: Vec::new(),
            newest_revision: 0,
            count: 0,
            encoded_bytes: 0,
            batch_bytes: config.batch_bytes,
            memory,
            reserved_bytes: UNACCOUNTED_BYTES_MAX,
        }
    }

    /// Collects as many events as possible without reading the disk.
    pub(super) fn search(&mut self, cache: &EventCache, index: &LogIndex) -> BatchStep {
        self.fill_from_cache(cache).unwrap_or_else(|| self.search_index(index))
    }

    /// Takes events from the cache of new events. Returns `None` if the rest must come from the log.
    fn fill_from_cache(&mut self, cache: &EventCache) -> Option<BatchStep> {
        let end = self.rows.end;
        let mut misses = 0;
        for event in cache.since(self.rows.start)?.take_while(|event| event.position < end) {
            if !self.spec.matches(&event.key, event.is_delete) {
                misses += 1;
                if misses > CACHE_MISSES_MAX {
                    return None;
                }
                continue;
            }

            self.rows.start = event.position;
            if event.position.revision > self.revision {
                return Some(BatchStep::Finish(BatchEnd::Complete));
            }
            if let Some(step) = self.push(event.event(self.has_prev_kv())?) {
                return Some(step);
            }
            self.rows.start = event.position.successor();
            misses = 0;
        }

        self.rows.start = end;
        Some(BatchStep::Finish(BatchEnd::Complete))
    }

    /// Uses the index to skip the rows that do not match the watcher, and takes the events that other
    /// watchers have read.
    fn search_index(&mut self, index: &LogIndex) -> BatchStep {
        let end = self.rows.end.min(LogPosition::revision_start(self.revision + 1));
        while self.rows.start < end {
            let Some(segment) = index.segment_at(self.rows.start) else {
                // The client gets whole revisions now, and need not wait for the scan.
                if self.count > 0 && self.may_end_here() {
                    return self.end_here();
                }
                if self.rows.start.revision < index.removed_before {
                    return BatchStep::Finish(BatchEnd::Compacted(index.compacted));
                }
                return BatchStep::Search;
            };

            (self.matches, self.searched_to) = segment.search(&self.spec, self.rows.start..end);
            match self.fill_from_old_events(index) {
                Some(BatchStep::Search) => {}
                Some(step) => return step,
                None => return BatchStep::Read,
            }
        }
        BatchStep::Finish(BatchEnd::Complete)
    }

    /// Takes the matches that other watchers have read. Returns `None` if the next one must come from the log.
    pub(super) fn fill_from_old_events(&mut self, index: &LogIndex) -> Option<BatchStep> {
        let mut matches = std::mem::take(&mut self.matches);
        for (offset, row) in matches.iter().enumerate() {
            self.rows.start = row.position;
            let Some(event) = index.event(self.event_id()) else {
                self.matches = matches.split_off(offset);
                return None;
            };
            if let Some(step) = self.push(event) {
                return Some(step);
            }
        }

        self.rows.start = self.searched_to;
        Some(BatchStep::Search)
    }

    /// Reads the events that [`EventBatch::search`] has found, for one turn on a blocking thread.
    pub(super) fn fill_from_log(&mut self, reader: &TenantReader) -> Result<BatchStep> {
        if reader.state.revision < self.revision {
            return Err(REVISION_REGRESSED);
        }
        if self.rows.start.revision < reader.state.removing {
            return Ok(BatchStep::Finish(BatchEnd::Compacted(reader.state.compacted)));
        }

        // One turn reads at most four batches, and then gives up the thread.
        let bytes_max = self.encoded_bytes + 4 * self.batch_bytes;

        // Adjacent rows are read with one scan. For a single row, a point lookup is cheaper.
        for run in std::mem::take(&mut self.matches).chunk_by(|_, next| next.follows_match) {
            let first = run[0].position;
            let last = run[run.len() - 1].position;
            let mut next_step = None;
            if first == last {
                next_step = self.push_change(reader, &reader.change_at(first)?, bytes_max)?;
            } else {
                reader.scan_changes(first, |change| {
                    next_step = self.push_change(reader, &change, bytes_max)?;
                    stop_if(next_step.is_some() || change.position >= last)
                })?;
            }
            if let Some(step) = next_step {
                return Ok(step);
            }
        }

        self.rows.start = self.searched_to;
        Ok(BatchStep::Search)
    }

    /// Encodes a change and passes it to [`EventBatch::push`]. Ends the turn instead if the response has
    /// reached `bytes_max`.
    fn push_change(
        &mut self,
        reader: &TenantReader,
        change: &Change,
        bytes_max: usize,
    ) -> Result<Option<BatchStep>> {
        self.rows.start = change.position;
        if self.encoded_bytes >= bytes_max {
            return Ok(Some(BatchStep::Search));
        }

        let id = self.event_id();
        let event = Bytes::from(reader.event(change, id.has_prev_kv)?.encode_to_vec());
        self.newly_read.push((id, event.clone()));
        Ok(self.push(event))
    }

    /// Identifies the event at the start of `rows`.
    fn event_id(&self) -> EventId {
        EventId { position: self.rows.start, has_prev_kv: self.has_prev_kv() }
    }

    /// Whether the event at the start of `rows` gets a `prev_kv`. In etcd, the events of the compacted revision have
    /// none, and Kubernetes relies on that to end a watch from before the compaction.
    fn has_prev_kv(&self) -> bool {
        self.spec.prev_kv && self.rows.start.revision > self.spec.compacted
    }

    /// Holds or measures the event at the start of `rows`. Returns a step if it has done neither.
    fn push(&mut self, event: Bytes) -> Option<BatchStep> {
        assert!(self.rows.start >= self.spec.start, "an event precedes the start of its watch");

        let length = field_len(&event);
        let memory_bytes =
            HEADER_BYTES + self.encoded_bytes + length + EVENT_BYTES * (self.count + 1);

        if self.remainder.is_none() && self.try_reserve(memory_bytes) {
            self.events.push(event);
        } else if self.events.is_empty() {
            // Without its first event the batch would make no progress, so it waits for memory.
            return Some(BatchStep::Reserve(memory_bytes));
        } else if self.is_continuation {
            return Some(BatchStep::Finish(BatchEnd::Fragment));
        } else if self.may_end_here() && !self.is_short_backlog() {
            return Some(self.end_here());
        } else if self.spec.allows_fragments {
            // The client joins the fragments in memory, so they must not go on for the whole log.
            let extra_revisions =
                if self.is_short_backlog() { BACKLOG_EVENTS - self.count } else { 0 };
            self.revision = self.revision.min(self.rows.start.revision + extra_revisions as i64);
            return Some(BatchStep::Finish(BatchEnd::Fragment));
        } else if self.encoded_bytes + length > RESPONSE_BYTES_MAX {
            return Some(BatchStep::Finish(BatchEnd::TooLarge));
        } else {
            // The event must be in this message, whose length is sent first. A later batch reads it again.
            let remainder =
                self.remainder.get_or_insert(Remainder { start: self.rows.start, bytes: 0 });
            remainder.bytes += length;
        }

        self.newest_revision = self.rows.start.revision;
        self.count += 1;
        self.encoded_bytes += length;
        None
    }

    /// Whether the response is small enough to take further revisions. See [`BACKLOG_EVENTS`].
    fn is_short_backlog(&self) -> bool {
        self.count < BACKLOG_EVENTS
            && self.encoded_bytes < BACKLOG_EVENTS * self.batch_bytes
            && !self.memory.is_under_pressure()
    }

    /// Whether the response has only whole revisions if it ends before the start of `rows`.
    fn may_end_here(&self) -> bool {
        !self.is_continuation && self.rows.start.revision > self.newest_revision
    }

    /// Ends the response before the revision at the start of `rows`.
    fn end_here(&mut self) -> BatchStep {
        assert!(self.may_end_here(), "a response must not end within a revision");
        self.revision = self.rows.start.revision - 1;
        BatchStep::Finish(BatchEnd::Complete)
    }

    /// Returns whether the batch may hold `bytes` in all.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        let is_first = self.events.is_empty();
        let held_bytes_max = self.batch_bytes / 8;
        if !is_first && bytes > held_bytes_max {
            return false;
        }
        if bytes <= self.reserved_bytes {
            return true;
        }
        if !is_first && self.memory.is_under_pressure() {
            return false;
        }

        // The reservation doubles, because all watches of a store share the lock of the memory budget.
        let target_bytes = if is_first { bytes } else { (2 * bytes).min(held_bytes_max) };
        let is_reserved = self.memory.try_reserve_events(target_bytes);
        if is_reserved {
            self.reserved_bytes = target_bytes;
        }
        is_reserved
    }

    /// Waits for the memory that [`BatchStep::Reserve`] names.
    pub(super) async fn reserve(&mut self, bytes: usize) {
        self.memory.reserve_events(bytes).await;
        self.reserved_bytes = bytes;
    }
}
