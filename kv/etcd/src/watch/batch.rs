//! Collects the events of one response for `stream`, from the cache or from the log, and decides where it ends.
//!
//! A batch holds an eighth of `batch_bytes`, or one event. A response may need more, because it has whole revisions.
//! Unless the watcher takes fragments, the batch then only measures the rest, and further batches read that again as
//! the client takes it. So neither a huge revision nor a client that does not read needs much memory.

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

/// A batch holds this fraction of `batch_bytes`.
const BUFFER_DIVISOR: usize = 8;
/// etcd sends a short backlog as one response, however large its values are, and the tests of its client expect that.
/// So a response takes further revisions until it has this many events, or this many times `batch_bytes`.
const BACKLOG_EVENTS: usize = 12;
/// No gRPC library takes a message of 2 GiB. The margin is for the header.
pub(super) const RESPONSE_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { (2 << 30) - 1024 };
/// One turn on a blocking thread reads this many times `batch_bytes`.
const READ_BATCHES: usize = 4;
/// After this many cached events of other watchers in a row, the index finds the next event sooner.
const CACHE_MISSES_MAX: usize = if cfg!(test) { 16 } else { 512 };
/// Counted for each event besides its bytes.
const EVENT_BYTES: usize = 64;
/// Counted for the other fields of a response, so that the reservation covers the encoded part.
const HEADER_BYTES: usize = 64;
/// This much needs no reservation: a store counts more for each call.
pub(super) const UNACCOUNTED_BYTES_MAX: usize = 4 << 10;

/// Why a batch takes no more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchEnd {
    /// It holds, or has measured, the watcher's events up to `revision`.
    Complete,
    /// More events up to `revision` follow.
    Fragment,
    TooLarge,
    Compacted(i64),
}

/// What a batch needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchStep {
    /// The segment at the start of `rows`, and then [`EventBatch::search`].
    Search,
    /// [`EventBatch::fill_from_log`].
    Read,
    /// [`EventBatch::reserve`], for its first event.
    Reserve(usize),
    Finish(BatchEnd),
}

/// The events of a response that were measured, but are not held.
#[derive(Clone, Copy)]
pub(super) struct Remainder {
    pub(super) start: LogPosition,
    /// Their encoded length.
    pub(super) bytes: usize,
}

pub(super) struct EventBatch {
    spec: Arc<WatchSpec>,
    /// What is left to look at.
    pub(super) rows: Range<LogPosition>,
    /// The last that it may include.
    pub(super) revision: i64,
    pub(super) events: Vec<Bytes>,
    pub(super) remainder: Option<Remainder>,
    /// Set if it continues a response. Then `revision` is fixed, and the batch may end at any event.
    pub(super) is_continuation: bool,
    /// The watcher's unread events before `searched_to`, according to the index.
    matches: Vec<Match>,
    searched_to: LogPosition,
    /// All events that this turn has read from the log, for other watchers and for the next batch.
    pub(super) newly_read: Vec<(EventId, Bytes)>,
    /// The revision of the last event.
    newest_revision: i64,
    /// The number and the encoded length of all events, including the rest.
    count: usize,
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

    /// Goes on as far as it can without the disk.
    pub(super) fn search(&mut self, cache: &EventCache, index: &LogIndex) -> BatchStep {
        self.fill_from_cache(cache).unwrap_or_else(|| self.search_index(index))
    }

    /// Returns `None` if the rest must come from the log.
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

    /// Passes over the rows that are no events of the watcher, and takes the events that other watchers have read.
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
                step => return step.unwrap_or(BatchStep::Read),
            }
        }
        BatchStep::Finish(BatchEnd::Complete)
    }

    /// Takes the matches that other watchers have read. Returns `None` if the next one must come from the log.
    pub(super) fn fill_from_old_events(&mut self, index: &LogIndex) -> Option<BatchStep> {
        let mut matches = std::mem::take(&mut self.matches);
        for (number, found) in matches.iter().enumerate() {
            self.rows.start = found.position;
            let Some(event) = index.event(self.event_id()) else {
                self.matches = matches.split_off(number);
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

        let bytes_max = self.encoded_bytes + READ_BATCHES * self.batch_bytes;
        for run in std::mem::take(&mut self.matches).chunk_by(|_, next| next.follows_match) {
            let first = run[0].position;
            let last = run[run.len() - 1].position;
            let mut early = None;
            if first == last {
                early = self.push_change(reader, &reader.change_at(first)?, bytes_max)?;
            } else {
                reader.scan_changes(first, |change| {
                    early = self.push_change(reader, &change, bytes_max)?;
                    stop_if(early.is_some() || change.position >= last)
                })?;
            }
            if let Some(step) = early {
                return Ok(step);
            }
        }
        self.rows.start = self.searched_to;
        Ok(BatchStep::Search)
    }

    /// Like [`EventBatch::push`]. It also ends the turn once the response has `bytes_max`.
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

    /// Whether the event at the start of `rows` gets one. In etcd, those of the compacted revision have lost it, and
    /// Kubernetes relies on that to end a watch from before the compaction.
    fn has_prev_kv(&self) -> bool {
        self.spec.prev_kv && self.rows.start.revision > self.spec.compacted
    }

    /// Holds or measures the event at the start of `rows`. Returns a step if it has done neither.
    fn push(&mut self, event: Bytes) -> Option<BatchStep> {
        let length = field_len(&event);
        let memory_bytes =
            HEADER_BYTES + self.encoded_bytes + length + EVENT_BYTES * (self.count + 1);
        if self.remainder.is_none() && self.try_reserve(memory_bytes) {
            self.events.push(event);
        } else if self.events.is_empty() {
            return Some(BatchStep::Reserve(memory_bytes));
        } else if self.is_continuation {
            return Some(BatchStep::Finish(BatchEnd::Fragment));
        } else if self.may_end_here() && !self.is_short_backlog() {
            return Some(self.end_here());
        } else if self.spec.allows_fragments {
            // The client joins the fragments in memory, so they must not go on for the whole log.
            let further = if self.is_short_backlog() { BACKLOG_EVENTS - self.count } else { 0 };
            self.revision = self.revision.min(self.rows.start.revision + further as i64);
            return Some(BatchStep::Finish(BatchEnd::Fragment));
        } else if self.encoded_bytes + length > RESPONSE_BYTES_MAX {
            return Some(BatchStep::Finish(BatchEnd::TooLarge));
        } else {
            self.remainder.get_or_insert(Remainder { start: self.rows.start, bytes: 0 }).bytes +=
                length;
        }

        self.newest_revision = self.rows.start.revision;
        self.count += 1;
        self.encoded_bytes += length;
        None
    }

    fn is_short_backlog(&self) -> bool {
        self.count < BACKLOG_EVENTS
            && self.encoded_bytes < BACKLOG_EVENTS * self.batch_bytes
            && !self.memory.is_under_pressure()
    }

    /// Whether the response has only whole revisions if it ends before the start of `rows`.
    fn may_end_here(&self) -> bool {
        !self.is_continuation && self.rows.start.revision > self.newest_revision
    }

    fn end_here(&mut self) -> BatchStep {
        self.revision = self.rows.start.revision - 1;
        BatchStep::Finish(BatchEnd::Complete)
    }

    /// Returns whether the batch may hold `bytes` in all.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        let is_first = self.events.is_empty();
        let held_bytes_max = self.batch_bytes / BUFFER_DIVISOR;
        if !is_first && bytes > held_bytes_max {
            return false;
        }
        if bytes <= self.reserved_bytes {
            return true;
        }
        if !is_first && self.memory.is_under_pressure() {
            return false;
        }

        // In steps, because all of a store's watches share the budget's lock.
        let wanted = if is_first { bytes } else { (2 * bytes).min(held_bytes_max) };
        let is_reserved = self.memory.try_reserve_events(wanted);
        if is_reserved {
            self.reserved_bytes = wanted;
        }
        is_reserved
    }

    /// Waits for the memory that [`BatchStep::Reserve`] names.
    pub(super) async fn reserve(&mut self, bytes: usize) {
        self.memory.reserve_events(bytes).await;
        self.reserved_bytes = bytes;
    }
}
