//! Collects the events of one response for `stream`, from the cache or from the log, and decides where it ends.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use super::cache::Cache;
use super::group::Wanted;
use super::{Allowances, WENT_BACK};
use crate::Result;
use crate::host::{Allowance, Config};
use crate::reader::Reader;
use crate::rows::Position;

/// Sizes in `batch_bytes`, which is also that of a fragment. A response takes no further revision beyond the first
/// size. A single revision beyond the second needs fragments.
const RESPONSE_BATCHES: usize = 16;
pub(super) const REVISION_BATCHES: usize = 64;
/// One turn on a blocking thread reads this much.
const READ_BATCHES: usize = 4;
/// Counted for each event besides its bytes.
const EVENT_BYTES: usize = 64;
/// This much needs no allowance: a store counts more for each call.
pub(super) const FREE_BYTES: usize = 4 << 10;

/// Why a batch takes no more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It has the watcher's events up to `revision`.
    Whole,
    /// More events up to `revision` follow.
    Fragment,
    /// The allowance does not cover the least that could be sent.
    NoMemory,
    TooLarge,
    Compacted(i64),
}

pub(super) struct Batch {
    wanted: Arc<Wanted>,
    /// What is left to look at.
    pub(super) rows: Range<Position>,
    /// The last that it may include.
    pub(super) revision: i64,
    pub(super) events: Vec<Bytes>,
    /// The first event of the newest revision in `events`, and its place there.
    newest: (Position, usize),
    bytes: usize,
    batch_bytes: usize,
    allowances: Allowances,
    allowance: Option<Allowance>,
    allowed_bytes: usize,
}

impl Batch {
    pub(super) fn new(
        wanted: Arc<Wanted>,
        rows: Range<Position>,
        revision: i64,
        config: &Config,
        allowances: &Allowances,
    ) -> Batch {
        Batch {
            wanted,
            newest: (rows.start, 0),
            rows,
            revision,
            events: Vec::new(),
            bytes: 0,
            batch_bytes: config.batch_bytes,
            allowances: allowances.clone(),
            allowance: None,
            allowed_bytes: FREE_BYTES,
        }
    }

    /// Returns `None` if the rest must come from the log.
    pub(super) fn fill_from_cache(&mut self, cache: &Cache) -> Option<End> {
        let end = self.rows.end;
        for event in cache.since(self.rows.start)?.take_while(|event| event.position < end) {
            if self.wanted.matches(&event.key, event.is_delete) {
                self.rows.start = event.position;
                if event.position.revision > self.revision {
                    return Some(End::Whole);
                }
                if let Some(end) = self.push(event.event(self.has_prev_kv())?) {
                    return Some(end);
                }
            }
        }
        self.rows.start = end;
        Some(End::Whole)
    }

    /// Returns `None` if it needs another turn.
    pub(super) fn fill_from_log(&mut self, reader: &Reader) -> Result<Option<End>> {
        if reader.state.revision < self.revision {
            return Err(WENT_BACK);
        }
        if self.rows.start.revision < reader.state.removing {
            return Ok(Some(End::Compacted(reader.state.compacted)));
        }
        let end = self.rows.end.min(Position::first_of(self.revision + 1));
        let (mut read_bytes, mut early) = (0, None);
        reader.changes(self.rows.start, |change| {
            self.rows.start = change.position;
            if change.position >= end {
                return Ok(ControlFlow::Break(()));
            } else if read_bytes >= READ_BATCHES * self.batch_bytes {
                early = Some(None);
            } else if self.wanted.matches(&change.kv.key, change.is_delete()) {
                let event = reader.event(&change, self.has_prev_kv())?;
                early = self.push(event.encode_to_vec().into()).map(Some);
            }
            read_bytes += EVENT_BYTES + change.kv.encoded_len();
            Ok(if early.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(early.unwrap_or_else(|| {
            self.rows.start = Position::first_of(self.revision + 1);
            Some(End::Whole)
        }))
    }

    /// Whether the event at the start of `rows` gets one. In etcd, those of the compacted revision have lost it, and
    /// Kubernetes relies on that to end a watch from before the compaction.
    fn has_prev_kv(&self) -> bool {
        self.wanted.prev_kv && self.rows.start.revision > self.wanted.compacted
    }

    /// Adds the event at the start of `rows`, or ends the batch.
    fn push(&mut self, event: Bytes) -> Option<End> {
        if self.rows.start.revision > self.newest.0.revision {
            self.newest = (self.rows.start, self.events.len());
        }
        let (batches_max, end) = if self.wanted.fragments && !self.events.is_empty() {
            (1, End::Fragment)
        } else if self.newest.1 > 0 {
            (RESPONSE_BATCHES, End::Whole)
        } else {
            (REVISION_BATCHES, End::TooLarge)
        };
        self.bytes += EVENT_BYTES + event.len();
        let fits = self.bytes <= batches_max * self.batch_bytes;
        if fits && self.is_allowed() {
            self.events.push(event);
            return None;
        }
        if end == End::Whole {
            self.events.truncate(self.newest.1);
            (self.rows.start, self.revision) = (self.newest.0, self.newest.0.revision - 1);
        }
        Some(if end == End::TooLarge && fits { End::NoMemory } else { end })
    }

    fn is_allowed(&mut self) -> bool {
        if self.bytes <= self.allowed_bytes {
            return true;
        }
        // In steps, because all of a store's calls share the budget's lock.
        self.allowed_bytes = self.bytes + self.bytes / 4;
        self.allowance.get_or_insert_with(&*self.allowances)(self.allowed_bytes)
    }
}
