//! The store's external dependencies, as traits: the network, the scheduler and the transaction layer. The binary uses
//! gRPC; tests and embedders supply their own.
//!
//! **Invariant.** No call blocks, because actors make them between messages. A message that cannot be sent is dropped
//! and reported to the store, so that raft backs off. Checked by
//! `a_receiver_that_does_not_read_blocks_no_sender_and_later_gets_what_was_kept_in_order` and
//! `a_full_queue_drops_exactly_what_does_not_fit_and_reports_each_replica_to_raft_once`.

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::StoreId;

use crate::message::effects::{AskSplit, OrphanedPeer, RegionReport};

/// A check that this store must make of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckRequest {
    pub store_id: StoreId,
    /// Identifies the request. It is 0 for a check that the other store has not asked for.
    pub number: u64,
    /// How many bytes to send, and to get back.
    pub bytes: u32,
}

/// Delivers messages to other stores.
pub trait Transport: Send + Sync {
    /// Sends messages, in order within each region and class. A snapshot's files are sent with its message.
    fn send(&self, messages: Vec<RaftMessage>);

    /// Starts a [check](crate::shared::store_check) of another store, whose result goes to
    /// [`StoreHandle::report_check`](crate::store::threads::StoreHandle::report_check). By default no check is made, so
    /// no store fails one.
    fn check_store(&self, _request: CheckRequest) {}
}

/// Sends reports and requests to the scheduler.
pub trait ReportSink: Send + Sync {
    /// Sends region heartbeats.
    fn report(&self, reports: Vec<RegionReport>);

    /// Requests ids for splits. Each split comes back as a command.
    fn request_splits(&self, requests: Vec<AskSplit>);

    /// Looks up whether orphaned replicas are still members of their regions
    /// ([`OrphanedPeer::tombstone_if_removed`]). The default does nothing, so the replicas are kept.
    fn validate_peers(&self, _orphaned: Vec<OrphanedPeer>) {}
}

/// Tracks the timestamps at which this store's transactions may still commit.
pub trait ReadGuard: Send + Sync {
    /// Called on a leader's store before a follower reads at `timestamp`. Ensures that no write in the region that is
    /// not yet in the log commits at or below it. Returns false if such a write is already in flight; retry after more
    /// is applied.
    fn prepare(&self, region: &metapb::Region, timestamp: u64) -> bool;
}
