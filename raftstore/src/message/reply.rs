//! Exactly one reply for every request.
//!
//! The caller passes a [`Reply`], which calls back once with an [`Outcome`]: *done*, *refused* (certainly not done), or
//! *unknown*. A reply that is dropped without an outcome, by mistake or at shutdown, reports *unknown* and is counted;
//! the simulator checks that the count is 0 after every step. Dropping never panics, because a panic during unwinding
//! would hide the original one.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use skerry_proto::metapb;
use skerry_proto::types::{PeerId, RegionId, StoreId};

use crate::region::InvalidChange;

/// How a request ended.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The request took effect.
    Done(T),
    /// The request did not take effect and never will.
    Refused(Refusal),
    /// The request may have taken effect, or may still do so. A blind retry could apply it twice.
    Unknown(&'static str),
}

/// Why a request was certainly not done. Each variant says what the caller should do next.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// Send the request to the leader, if one is known.
    #[error("region {} is led by another replica", .region_id.get())]
    NotLeader { region_id: RegionId, leader: Option<metapb::Peer> },
    /// Look up where the region is.
    #[error("region {} is not on this store", .0.get())]
    RegionNotFound(RegionId),
    /// Look up the region again: its range or replicas have changed.
    #[error("the region version does not match the request")]
    EpochNotMatch(Vec<Arc<metapb::Region>>),
    /// Look up which region holds the key.
    #[error("a key is not in region {}", .region.id)]
    KeyNotInRegion {
        /// The key, without the data prefix.
        key: Bytes,
        /// The region that the request named.
        region: Arc<metapb::Region>,
    },
    /// Look up the replica's new id.
    #[error("the request is for peer {}, the peer on this store is {}", .requested.get(), .actual.get())]
    PeerMismatch { requested: PeerId, actual: PeerId },
    /// Look up the store's address.
    #[error("the request is for store {}, this is store {}", .requested.get(), .actual.get())]
    StoreMismatch { requested: StoreId, actual: StoreId },
    /// Retry: leadership has changed since the request was computed or proposed.
    #[error("the request's term is stale")]
    StaleCommand,
    /// Retry later.
    #[error("not now: {0}")]
    Busy(&'static str),
    /// Retry later: every majority includes a store that is silent or has no space to catch up. The lists hold store
    /// ids.
    #[error("too few replicas have the disk space to catch up")]
    DiskFull { full: Vec<u64>, silent: Vec<u64> },
    /// Send a smaller request.
    #[error(
        "a write of {bytes} bytes is over the limit of {bytes_max} bytes (setting storage.entry-size-max)"
    )]
    EntryTooLarge { region_id: RegionId, bytes: usize, bytes_max: usize },
    /// The admin command is invalid in the region's current state.
    #[error("{0}")]
    Admin(String),
}

impl From<InvalidChange> for Refusal {
    fn from(error: InvalidChange) -> Refusal {
        Refusal::Admin(error.to_string())
    }
}

/// Creates replies, and counts those that were dropped without an outcome.
#[derive(Debug, Default)]
pub struct ReplyTracker {
    dropped: AtomicU64,
    disarmed: AtomicBool,
}

impl ReplyTracker {
    pub fn new() -> Arc<ReplyTracker> {
        Arc::new(ReplyTracker::default())
    }

    /// Creates a reply that calls `respond` with the outcome.
    pub fn reply<T>(
        self: &Arc<Self>,
        respond: impl FnOnce(Outcome<T>) + Send + 'static,
    ) -> Reply<T> {
        Reply { respond: Some(Box::new(respond)), tracker: self.clone() }
    }

    /// Returns how many replies were dropped without an outcome.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Simulates a crash: from now on, dropped replies neither call back nor count.
    pub fn disarm(&self) {
        self.disarmed.store(true, Ordering::Relaxed);
    }
}

/// A one-shot callback for the outcome of a request.
pub struct Reply<T> {
    /// `None` once called.
    respond: Option<Box<dyn FnOnce(Outcome<T>) + Send>>,
    tracker: Arc<ReplyTracker>,
}

impl<T> Reply<T> {
    /// Passes the outcome to the caller's callback, on this thread.
    pub fn respond(mut self, outcome: Outcome<T>) {
        let respond = self.respond.take().expect("a reply is used only once");
        respond(outcome);
    }

    /// Reports that the request took effect.
    pub fn done(self, value: T) {
        self.respond(Outcome::Done(value));
    }

    /// Reports that the request did not take effect and never will.
    pub fn refuse(self, refusal: Refusal) {
        self.respond(Outcome::Refused(refusal));
    }

    /// Reports that the request may or may not have taken effect.
    pub fn unknown(self, reason: &'static str) {
        self.respond(Outcome::Unknown(reason));
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        let Some(respond) = self.respond.take() else { return };
        if !self.tracker.disarmed.load(Ordering::Relaxed) {
            self.tracker.dropped.fetch_add(1, Ordering::Relaxed);
            respond(Outcome::Unknown("the request was dropped without a response"));
        }
    }
}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Reply")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use super::*;

    fn pair(replies: &Arc<ReplyTracker>) -> (Reply<u32>, Receiver<Outcome<u32>>) {
        let (sender, receiver) = sync_channel(2);
        (replies.reply(move |outcome| sender.send(outcome).expect("the receiver lives")), receiver)
    }

    #[test]
    fn a_reply_calls_back_once() {
        let replies = ReplyTracker::new();
        let (reply, answers) = pair(&replies);
        reply.done(7);
        assert!(matches!(answers.recv(), Ok(Outcome::Done(7))));
        assert!(answers.recv().is_err(), "a second answer");
        assert_eq!(replies.dropped(), 0);
    }

    #[test]
    fn a_dropped_reply_reports_an_unknown_outcome_and_is_counted() {
        let replies = ReplyTracker::new();
        let (reply, answers) = pair(&replies);
        drop(reply);
        assert!(matches!(answers.recv(), Ok(Outcome::Unknown(_))));
        assert_eq!(replies.dropped(), 1);
    }

    #[test]
    fn after_a_simulated_crash_no_callback_runs() {
        let replies = ReplyTracker::new();
        let (reply, answers) = pair(&replies);
        replies.disarm();
        drop(reply);
        assert!(answers.recv().is_err());
        assert_eq!(replies.dropped(), 0);
    }
}
