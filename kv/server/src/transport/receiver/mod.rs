//! Receives raft messages and snapshots from other stores.
//!
//! Both arrive on raft connections (`connections`). Each connection names its sender's store id and address, so the
//! sender can be reached while the scheduler is down.
//!
//! A connection from another cluster is rejected. A message for another store closes its connection and is counted. All
//! other messages go to the region's worker, which validates them before raft sees them. An overloaded store drops
//! messages, and a store without disk space rejects snapshots; raft retries both. A stopping store closes the
//! connections, or its shutdown would wait for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_proto::types::StoreId;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_raftstore::transport::TooManyFragments;
use slog::warn;
use tokio::sync::watch;

pub(crate) use self::connections::divert_raft_connections;
use super::check::{Responder, ResponseError, ServingThreads};
use super::framing::{FrameError, PREFACE};
use super::snapshots::SnapshotRefusal;
use super::{RaftTransport, TransportState};
use crate::config::address::is_address;

mod connections;

/// Why this store refuses or ends an incoming connection. The message is sent to the other store.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error("a raft connection begins with {PREFACE:?}")]
    Handshake,

    #[error("raft messages must name their cluster")]
    MissingCluster,

    #[error("this store belongs to cluster {local}, not {remote}")]
    WrongCluster { local: u64, remote: u64 },

    #[error("this is {local}")]
    WrongStore { local: StoreId },

    #[error("the connection is idle or closed")]
    Idle,

    #[error(transparent)]
    Frame(#[from] FrameError),

    #[error(transparent)]
    Fragments(#[from] TooManyFragments),

    #[error(transparent)]
    Snapshot(#[from] SnapshotRefusal),

    #[error(transparent)]
    Check(#[from] ResponseError),

    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The receiving side of the raft transport. Cheap to clone.
#[derive(Clone)]
pub struct RaftReceiver {
    shared: Arc<TransportState>,
    store: StoreHandle,
    responder: Responder,
    /// Becomes true when this store shuts down and needs no more messages.
    stopping: watch::Receiver<bool>,
    /// The number of received messages that were addressed to another store.
    misdirected: Arc<AtomicU64>,
}

impl RaftReceiver {
    /// Accepts messages for the running store that sends through `transport`, until `stopping` is true.
    pub fn new(
        transport: &RaftTransport,
        store: StoreHandle,
        stopping: watch::Receiver<bool>,
    ) -> RaftReceiver {
        RaftReceiver {
            shared: transport.shared.clone(),
            store,
            responder: Responder::default(),
            stopping,
            misdirected: Arc::default(),
        }
    }

    /// Makes the checks of this node cover `threads`.
    pub(crate) fn set_serving_threads(&mut self, threads: ServingThreads) {
        self.responder.threads = threads;
    }

    /// How many messages were for another store.
    pub fn misdirected(&self) -> u64 {
        self.misdirected.load(Ordering::Relaxed)
    }

    /// Hands a batch to the store. Fails if the sender has a stale address, which it then resolves again.
    fn deliver(&self, batch: BatchRaftMessage) -> Result<(), ReceiveError> {
        let local = self.shared.store_id;
        let is_misdirected =
            |message: &&RaftMessage| message.to_peer.unwrap_or_default().store() != local;
        let misdirected = batch.msgs.iter().filter(is_misdirected).count();
        if misdirected > 0 {
            self.misdirected.fetch_add(misdirected as u64, Ordering::Relaxed);
            return Err(ReceiveError::WrongStore { local });
        }

        // All messages of a batch come from one store, so the first identifies whose disk usage this is.
        if let Some(sender) = batch.msgs.first().and_then(|message| message.from_peer) {
            self.shared.disk_space.on_report(sender.store(), batch.disk_usage());
        }
        self.store.receive(batch.msgs);
        Ok(())
    }

    /// Checks the cluster id that a connection names, and learns the address of its `sender`.
    fn admit(&self, cluster_id: Option<&str>, sender: Option<&str>) -> Result<(), ReceiveError> {
        let cluster_id = cluster_id.and_then(|text| text.parse::<u64>().ok());
        let local = self.shared.cluster_id;
        if cluster_id != Some(local) {
            let error = match cluster_id {
                Some(remote) => ReceiveError::WrongCluster { local, remote },
                None => ReceiveError::MissingCluster,
            };
            warn!(self.shared.logger, "refused a stream of raft messages"; "reason" => %error);
            return Err(error);
        }

        if let Some((store_id, address)) = sender.and_then(|sender| sender.split_once(' '))
            && let Ok(store_id) = store_id.parse()
            && is_address(address)
        {
            self.shared.resolver.set_address(StoreId::new(store_id), address);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
