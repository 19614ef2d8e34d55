//! The `tikvpb.Tikv` gRPC service. `routes` names the handler of each call, and the handlers take the same three steps:
//!
//! 1. `Call::open` applies the call's [row](skerry_net::calls), and takes region, version and deadline out of the
//!    request.
//! 2. The call runs on [`RawStore`] or [`TxnStore`]; writes first wait for their permit.
//! 3. `finish` turns the result into a reply: a value, a `region_error`, an `error` text, or a gRPC status if the
//!    outcome is unknown.
//!
//! Raw calls are in `raw`, transactional calls in `txn`, region and store calls in `store`, backup calls in `backup`,
//! and watch calls in `watch`. `BatchCommands` streams are handled by `batch`, which calls the same handlers.
//!
//! This module only translates: the semantics are in [`skerry_storage::raw`] and [`skerry_storage::txn`].

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use skerry_net::Peer;
use skerry_proto::metapb::Region;
use skerry_storage::raw::RawStore;
use skerry_storage::txn::TxnStore;
use tonic::{Response, Status};

use crate::transport::receiver::RaftReceiver;

mod backup;
pub(super) mod batch;
mod call;
mod commands;
mod destroy_range;
mod isolation;
mod lock_wait_history;
mod raw;
mod routes;
mod scope;
mod store;
mod txn;
mod txn_wire;
mod watch;

pub use backup::BackupWorker;
use lock_wait_history::LockWaitHistory;
pub use store::StoreContext;

/// Serves client calls. Cheap to clone.
#[derive(Clone)]
pub struct KvService {
    handlers: Arc<Handlers>,
    /// The client of the `BatchCommands` stream that this clone serves, if the client has a certificate.
    caller: Option<Peer>,
}

/// The state that the handlers of all calls share.
struct Handlers {
    store: StoreContext,
    raw: Arc<RawStore>,
    txn: Arc<TxnStore>,
    lock_wait_history: Arc<LockWaitHistory>,
    /// The sequence number of the last health feedback.
    feedback_seq_no: AtomicU64,
    /// Runs backup jobs, if they are enabled.
    backup_worker: OnceLock<BackupWorker>,
    /// Reaches the leaders of this store's regions. Not set in a store without ports.
    client: OnceLock<skerry_client::Client>,
    /// Serializes the splits that clients request.
    split_lock: Arc<tokio::sync::Mutex<()>>,
}

impl KvService {
    /// Serves raw calls from `raw`, transactional calls from `txn`, and the rest from `store`.
    pub fn new(raw: Arc<RawStore>, txn: Arc<TxnStore>, store: StoreContext) -> KvService {
        let handlers = Handlers {
            store,
            raw,
            txn,
            lock_wait_history: Arc::default(),
            feedback_seq_no: AtomicU64::new(0),
            backup_worker: OnceLock::new(),
            client: OnceLock::new(),
            split_lock: Arc::default(),
        };
        KvService { handlers: Arc::new(handlers), caller: None }
    }

    /// Returns the regions that have a replica on this store.
    pub(crate) fn regions(&self) -> Vec<Arc<Region>> {
        self.handlers.store.storage.regions()
    }

    /// Returns the safe point below which this store refuses reads.
    pub fn safe_point(&self) -> skerry_proto::types::Ts {
        self.handlers.txn.safe_points().enforced()
    }

    /// Returns a clone that serves a `BatchCommands` stream of `peer`.
    pub(super) fn for_peer(&self, peer: &Peer) -> KvService {
        KvService { caller: peer.has_certificate().then(|| peer.clone()), ..self.clone() }
    }

    /// Returns the size limit of a response.
    pub(super) fn reply_bytes_max(&self) -> usize {
        self.handlers.txn.response_bytes_max()
    }

    /// Returns the receiver of raft messages and snapshots, or `None` in a store without a network.
    pub(super) fn raft_receiver(&self) -> Option<RaftReceiver> {
        self.handlers.store.receiver.clone()
    }
}

/// The result of a unary gRPC handler.
type Reply<T> = Result<Response<T>, Status>;

#[cfg(test)]
mod tests;
