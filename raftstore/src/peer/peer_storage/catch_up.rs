//! Limits the old entries that raft reads from disk for lagging followers. Each batch holds *credit* from the worker's
//! byte budget, and [`crate::peer::catch_up`] releases it. Raft reads through a shared reference, hence the cells.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;

use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use crate::message::credits::{Credit, Credits};

/// The most deferred reads to remember. Raft retries any others after the next heartbeat.
const DEFERRED_MAX: usize = 16;

/// One replica's reads for its followers.
pub(crate) struct CatchUpReads {
    credits: Arc<Credits>,
    /// Batches that were read but not yet sent: the last index and the credit of each.
    unsent: RefCell<Vec<(u64, Credit)>>,
    /// Reads that were deferred for lack of credit.
    deferred: RefCell<Vec<GetEntriesContext>>,
}

impl CatchUpReads {
    pub(super) fn new(credits: Arc<Credits>) -> CatchUpReads {
        CatchUpReads { credits, unsent: RefCell::default(), deferred: RefCell::default() }
    }

    /// Returns whether there is credit for a read. If not, the read is remembered for later.
    pub(super) fn admit(&self, context: GetEntriesContext) -> bool {
        let has_credit = self.credits.may_catch_up();
        let mut deferred = self.deferred.borrow_mut();
        if !has_credit && deferred.len() < DEFERRED_MAX {
            deferred.push(context);
        }
        has_credit
    }

    /// Charges credit for entries that were just read, and holds it until they are sent.
    pub(super) fn charge(&self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.unsent.borrow_mut().push((last.index, self.credits.for_catch_up(entries)));
        }
    }

    /// Takes the credit that was charged when these entries were read for a follower.
    pub(crate) fn take_credit(&mut self, entries: RangeInclusive<u64>) -> Option<Credit> {
        let unsent = self.unsent.get_mut();
        let position = unsent.iter().position(|(last_index, _)| entries.contains(last_index))?;
        let (_, credit) = unsent.swap_remove(position);
        Some(credit)
    }

    /// Releases the credit of entries that were read but will not be sent.
    pub(crate) fn release_unsent(&mut self) {
        self.unsent.get_mut().clear();
    }

    /// Takes the reads that were deferred for lack of credit.
    pub(crate) fn take_deferred(&mut self) -> Vec<GetEntriesContext> {
        std::mem::take(self.deferred.get_mut())
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.borrow().is_empty()
    }
}
