//! Limits the old entries that raft reads from disk for lagging followers. Each batch holds *credit* from the worker's
//! byte budget, and `catch_up.rs` releases it. Raft reads through a shared reference, hence the cells.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;

use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use crate::message::credits::{Credit, Credits};

/// The most deferred reads to remember. Raft retries any others after the next heartbeat.
const WANTED_MAX: usize = 16;

/// One replica's reads for its followers.
pub(crate) struct CatchUpReads {
    credits: Arc<Credits>,
    /// Batches that were read but not yet sent: the last index and the credit of each.
    read: RefCell<Vec<(u64, Credit)>>,
    /// Reads that were deferred for lack of credit.
    wanted: RefCell<Vec<GetEntriesContext>>,
}

impl CatchUpReads {
    pub(super) fn new(credits: Arc<Credits>) -> CatchUpReads {
        CatchUpReads { credits, read: RefCell::default(), wanted: RefCell::default() }
    }

    /// Returns whether there is credit for a read. If not, the read is remembered for later.
    pub(super) fn admit(&self, context: GetEntriesContext) -> bool {
        let (has_credit, mut wanted) = (self.credits.may_catch_up(), self.wanted.borrow_mut());
        if !has_credit && wanted.len() < WANTED_MAX {
            wanted.push(context);
        }
        has_credit
    }

    pub(super) fn charge(&self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.read.borrow_mut().push((last.index, self.credits.for_catch_up(entries)));
        }
    }

    /// Takes the credit that was charged when these entries were read for a follower.
    pub(crate) fn take_read(&mut self, entries: RangeInclusive<u64>) -> Option<Credit> {
        let read = self.read.get_mut();
        let found = read.iter().position(|(last, _)| entries.contains(last))?;
        Some(read.swap_remove(found).1)
    }

    /// Releases the credit of entries that were read but will not be sent.
    pub(crate) fn forget_read(&mut self) {
        self.read.get_mut().clear();
    }

    /// Takes the reads that were deferred for lack of credit.
    pub(crate) fn take_wanted(&mut self) -> Vec<GetEntriesContext> {
        std::mem::take(self.wanted.get_mut())
    }

    pub(crate) fn has_wanted(&self) -> bool {
        !self.wanted.borrow().is_empty()
    }
}
