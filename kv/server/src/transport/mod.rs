//! Raft messages and snapshots between stores. This file sends the messages and `receiver` receives them, in the format
//! of `framing`. `snapshots` and `check` do both for snapshots and store checks. `resolver` finds a store's address.
//!
//! For each store and [`TrafficClass`] there is a `queue`, and a task that keeps a `connection` open. An actor enqueues
//! all of a round's messages at once, and on a fast link they leave as one batch. On a slow one,
//! [`skerry_raftstore::transport`] decides what leaves when. A full queue drops the excess, counts it
//! ([`RaftTransport::dropped_messages`]) and reports it: raft resends what matters, and sends less to unreachable
//! peers.
//!
//! Every batch carries this store's disk space state (see [`skerry_raftstore::shared::disk_space`]).
//!
//! Snapshots use their own connection (see `snapshots`), so that they do not delay other messages.
//!
//! **Invariant.** A region's messages on one connection arrive in order or not at all. Messages from a broken
//! connection may interleave with messages from the next, which raft tolerates. Checked by
//! `messages_arrive_in_their_order_with_the_name_of_their_sender_and_the_space_on_its_disk`.
//!
//! The transport never retries, and does not know whether a message was processed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use skerry_net::Dialer;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::message::counts::MessageCounts;
use skerry_raftstore::message::external::{CheckRequest, Transport};
use skerry_raftstore::snapshot::is_snapshot;
use skerry_raftstore::store::threads::{StoreHandle, WeakStoreHandle};
use skerry_raftstore::transport::TrafficClass;
use skerry_storage::storage::DiskSpace;
use slog::Logger;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use self::check::CheckError;
use self::connection::ConnectionTask;
use self::queue::SendQueue;
use self::resolver::AddressResolver;
use self::snapshot_queue::SnapshotQueue;

pub(crate) mod check;
mod connection;
pub mod framing;
mod queue;
pub(crate) mod receiver;
pub(crate) mod resolver;
mod snapshot_queue;
mod snapshot_sender;
mod snapshots;

/// The sending side of the raft transport.
pub struct RaftTransport {
    shared: Arc<TransportState>,
    connections: Mutex<BTreeMap<StoreId, StoreConnection>>,
    runtime: Handle,
    sent_messages: MessageCounts,
}

/// The send queues for one store, and the [`ConnectionTask`]s that serve them.
struct StoreConnection {
    queues: Arc<StoreQueues>,
    /// Dropping the set aborts the tasks.
    _tasks: JoinSet<()>,
}

struct StoreQueues {
    control: SendQueue,
    data: SendQueue,
    /// Whether the link loses large packets, and so is not used at all (see `connection`).
    is_blocked: AtomicBool,
}

impl StoreQueues {
    fn of(&self, class: TrafficClass) -> &SendQueue {
        match class {
            TrafficClass::Control => &self.control,
            TrafficClass::Data => &self.data,
        }
    }
}

/// State shared by connections, snapshot transfers and the receiver.
pub(super) struct TransportState {
    cluster_id: u64,
    store_id: StoreId,
    /// This store's id and address, as in the handshake of a connection: `8 HOST:PORT`.
    sender: String,
    pub(super) resolver: Arc<AddressResolver>,
    dialer: Dialer,
    /// The disk space of this store and the others.
    disk_space: Arc<DiskSpace>,
    snapshot_queue: SnapshotQueue,
    /// Set when the store runs. Weak, because the store holds its transport.
    store: OnceLock<WeakStoreHandle>,
    /// Called for each replica that a message did not reach.
    unreachable: OnceLock<UnreachableCallback>,
    /// The number of messages that were dropped before they were written to a connection.
    dropped_messages: AtomicU64,
    /// Whether this store or the others are shutting down, so that broken connections are expected.
    is_shutting_down: AtomicBool,
    pub(super) logger: Logger,
}

type UnreachableCallback = Box<dyn Fn(RegionId, PeerId) + Send + Sync>;

impl RaftTransport {
    /// Creates a transport whose tasks run on the current runtime. `address` is this store's own address.
    pub fn new(
        cluster_id: u64,
        store_id: StoreId,
        address: &str,
        resolver: Arc<AddressResolver>,
        dialer: Dialer,
        disk_space: Arc<DiskSpace>,
        logger: Logger,
    ) -> Arc<RaftTransport> {
        let shared = TransportState {
            cluster_id,
            store_id,
            sender: format!("{} {address}", store_id.get()),
            resolver,
            dialer,
            disk_space,
            snapshot_queue: SnapshotQueue::default(),
            store: OnceLock::new(),
            unreachable: OnceLock::new(),
            dropped_messages: AtomicU64::new(0),
            is_shutting_down: AtomicBool::new(false),
            logger,
        };
        Arc::new(RaftTransport {
            shared: Arc::new(shared),
            connections: Mutex::default(),
            runtime: Handle::current(),
            sent_messages: MessageCounts::default(),
        })
    }

    /// The messages that this store has sent, including those that were dropped afterwards.
    pub fn sent_messages(&self) -> &MessageCounts {
        &self.sent_messages
    }

    /// How many messages were dropped because a queue was full or a store unreachable. Excludes messages lost after
    /// they were written to a connection.
    pub fn dropped_messages(&self) -> u64 {
        self.shared.dropped_messages.load(Ordering::Relaxed)
    }

    /// Stops warning about broken connections, because this store or the others are shutting down.
    pub fn expect_shutdown(&self) {
        self.shared.is_shutting_down.store(true, Ordering::Relaxed);
    }

    /// Whether [`RaftTransport::expect_shutdown`] was called.
    pub fn expects_shutdown(&self) -> bool {
        self.shared.is_shutting_down.load(Ordering::Relaxed)
    }

    /// Sets the store that is notified of undelivered messages.
    pub fn attach_store(&self, store: &StoreHandle) {
        let weak_store = store.downgrade();
        let is_first = self.shared.store.set(weak_store.clone()).is_ok();
        assert!(is_first, "a transport serves one store");

        self.shared.set_unreachable_callback(Box::new(move |region_id, to_peer| {
            if let Some(store) = weak_store.upgrade() {
                store.report_unreachable(region_id, to_peer);
            }
        }));
    }

    /// Returns the queues for a store. The first call for a store spawns its connection tasks.
    fn queues(&self, store_id: StoreId) -> Arc<StoreQueues> {
        let mut connections = self.connections.lock();
        let connection = connections.entry(store_id).or_insert_with(|| {
            let queues = Arc::new(StoreQueues {
                control: SendQueue::new(self.shared.disk_space.clone()),
                data: SendQueue::new(self.shared.disk_space.clone()),
                is_blocked: AtomicBool::new(false),
            });
            let mut tasks = JoinSet::new();
            for class in [TrafficClass::Control, TrafficClass::Data] {
                let task =
                    ConnectionTask::new(self.shared.clone(), store_id, class, queues.clone());
                tasks.spawn_on(task.run(), &self.runtime);
            }
            StoreConnection { queues, _tasks: tasks }
        });
        connection.queues.clone()
    }
}

impl Transport for RaftTransport {
    fn send(&self, messages: Vec<RaftMessage>) {
        self.sent_messages.record(&messages);

        // Control messages sort first, so they do not wait while data is being encoded.
        let mut batches: BTreeMap<(TrafficClass, StoreId), Vec<RaftMessage>> = BTreeMap::new();
        for message in messages {
            if is_snapshot(&message) {
                self.runtime.spawn(snapshots::send(self.shared.clone(), message));
                continue;
            }
            let store_id = message.to_peer.unwrap_or_default().store();
            batches.entry((TrafficClass::of(&message), store_id)).or_default().push(message);
        }

        let mut lost = Vec::new();
        for ((class, store_id), messages) in batches {
            let queues = self.queues(store_id);
            if queues.is_blocked.load(Ordering::Relaxed) {
                lost.extend(messages);
            } else {
                lost.extend(queues.of(class).enqueue(messages));
            }
        }
        self.shared.report_lost(&lost);
    }

    fn check_store(&self, request: CheckRequest) {
        let shared = self.shared.clone();
        self.runtime.spawn(async move {
            let failure = check::call(&shared, request).await.err();
            shared.report_check(request, failure.as_ref());
        });
    }
}

impl TransportState {
    /// Returns the local store, or `None` if it is not running.
    pub(super) fn store(&self) -> Option<StoreHandle> {
        self.store.get()?.upgrade()
    }

    fn set_unreachable_callback(&self, unreachable: UnreachableCallback) {
        assert!(self.unreachable.set(unreachable).is_ok(), "the callback is set only once");
    }

    fn report_check(&self, request: CheckRequest, failure: Option<&CheckError>) {
        if let Some(store) = self.store() {
            store.report_check(request, failure.map(CheckError::to_string).as_deref());
        }
    }

    /// Counts dropped messages, and reports each unreachable replica to the store once.
    fn report_lost(&self, messages: &[RaftMessage]) {
        self.dropped_messages.fetch_add(messages.len() as u64, Ordering::Relaxed);

        let Some(unreachable) = self.unreachable.get() else { return };
        let receivers: BTreeSet<(u64, u64)> = messages
            .iter()
            .map(|message| (message.region_id, message.to_peer.map_or(0, |peer| peer.id)))
            .collect();
        for (region_id, peer_id) in receivers {
            unreachable(RegionId::new(region_id), PeerId::new(peer_id));
        }
    }
}

#[cfg(test)]
mod tests;
