//! Sends raft messages to other stores over gRPC.
//!
//! There is one connection per store, with a queue, a task and a `BatchRaft` stream:
//!
//! 1. A raft worker enqueues all of a round's messages for a store at once, without blocking, so the task wakes up to
//!    the whole round. A full queue drops the excess, counts it ([`RaftTransport::unsent`]) and reports it: raft
//!    resends what matters, and sends less to unreachable peers.
//! 2. The task writes the queued messages to the stream as one batch. A slower stream gets larger batches.
//! 3. A broken stream is reopened with backoff; meanwhile messages are dropped and reported. The address is marked
//!    stale, because the store may have moved (see [`super::resolver`]).
//!
//! Every batch carries this store's disk space state (see [`crate::storage::room`]).
//!
//! Snapshots use their own connection (see `super::snapshots`), so that they do not delay other messages.
//!
//! **Invariant.** Messages on one stream arrive in order or not at all. Messages from a broken stream may interleave
//! with those of the next, which raft tolerates.
//!
//! What it does not do: it never retries, and does not know whether a message was processed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use skerry_client::grpc::describe;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::outside::Transport;
use skerry_raftstore::snapshot::is_snapshot;
use skerry_raftstore::store::threads::{StoreHandle, WeakStoreHandle};
use skerry_security::Dialer;
use slog::{Logger, info, warn};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::resolver::Resolver;
use super::snapshots;
use crate::storage::Room;

/// The header with the cluster id of a stream between stores.
pub const CLUSTER_HEADER: &str = "skerry-cluster-id";
/// The header with the sender's store id and address: `8 HOST:PORT`.
pub const SENDER_HEADER: &str = "skerry-sender";

/// Messages queued per connection.
const QUEUE_MESSAGES_MAX: usize = 16_384;
/// Bytes queued per connection. An empty queue still accepts one larger message.
const QUEUE_BYTES_MAX: usize = 64 << 20;
const BATCH_MESSAGES_MAX: usize = 1_024;
/// A batch exceeds this only if it holds a single message.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Raft worker rounds dequeued at a time.
const ROUNDS_TAKEN_MAX: usize = 16;
/// Batches buffered for the stream. Further messages stay in the bounded queue.
const BATCHES_WAITING_MAX: usize = 2;
/// How long a store may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The keep-alive interval and timeout.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The initial reconnect backoff. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The sending side of the raft transport.
pub struct RaftTransport {
    shared: Arc<Shared>,
    /// The mutex guards only the map; the queues are bounded and never block.
    connections: Mutex<BTreeMap<StoreId, Connection>>,
    runtime: Handle,
}

/// State shared by connections and snapshot transfers.
pub(super) struct Shared {
    cluster_id: u64,
    /// This store's value for [`SENDER_HEADER`].
    sender: MetadataValue<Ascii>,
    pub(super) resolver: Arc<Resolver>,
    dialer: Dialer,
    /// This store's disk space.
    room: Arc<Room>,
    /// Set when the store runs. Weak, because the store holds its transport.
    store: OnceLock<WeakStoreHandle>,
    /// Called for each replica that a message did not reach.
    unreachable: OnceLock<Unreachable>,
    /// Messages that were dropped.
    unsent: AtomicU64,
    /// Whether this store or the others are shutting down, so that broken connections are expected.
    is_ending: AtomicBool,
    pub(super) logger: Logger,
}

type Unreachable = Box<dyn Fn(RegionId, PeerId) + Send + Sync>;

/// The sending end of the queue to one store.
#[derive(Clone)]
struct Connection {
    /// One item per raft worker round. Bounded by `load`.
    rounds: mpsc::Sender<Vec<RaftMessage>>,
    load: Arc<Load>,
}

/// The size of a connection's queue.
#[derive(Default)]
struct Load {
    messages: AtomicUsize,
    bytes: AtomicUsize,
}

impl RaftTransport {
    /// Creates a transport whose tasks run on the current runtime. `address` is this store's own address.
    pub fn new(
        cluster_id: u64,
        (store_id, address): (StoreId, &str),
        resolver: Arc<Resolver>,
        dialer: Dialer,
        room: Arc<Room>,
        logger: Logger,
    ) -> Arc<RaftTransport> {
        let sender = format!("{} {address}", store_id.get());
        let shared = Shared {
            cluster_id,
            sender: sender.parse().expect("the configuration's check lets only addresses pass"),
            resolver,
            dialer,
            room,
            store: OnceLock::new(),
            unreachable: OnceLock::new(),
            unsent: AtomicU64::new(0),
            is_ending: AtomicBool::new(false),
            logger,
        };
        Arc::new(RaftTransport {
            shared: Arc::new(shared),
            connections: Mutex::default(),
            runtime: Handle::current(),
        })
    }

    /// How many messages were dropped because a queue was full or a store unreachable. Excludes messages lost after
    /// they were written to a stream.
    pub fn unsent(&self) -> u64 {
        self.shared.unsent.load(Ordering::Relaxed)
    }

    /// Stops warning about broken connections, because this store or the others are shutting down.
    pub fn expect_shutdown(&self) {
        self.shared.is_ending.store(true, Ordering::Relaxed);
    }

    /// Whether [`RaftTransport::expect_shutdown`] was called.
    pub fn expects_shutdown(&self) -> bool {
        self.shared.is_ending.load(Ordering::Relaxed)
    }

    /// Sets the store that is notified of undelivered messages.
    pub fn serve(&self, store: &StoreHandle) {
        let store = store.downgrade();
        let told = store.clone();
        let is_first = self.shared.store.set(store).is_ok();
        assert!(is_first, "a transport serves one store");
        self.shared.tell(Box::new(move |region_id, to_peer| {
            if let Some(store) = told.upgrade() {
                store.unreachable(region_id, to_peer);
            }
        }));
    }

    fn connection(&self, store_id: StoreId) -> Connection {
        let mut connections =
            self.connections.lock().expect("nothing panics while it holds this lock");
        let open = || {
            let (connection, task) = Connection::to(store_id, self.shared.clone());
            self.runtime.spawn(task.run());
            connection
        };
        connections.entry(store_id).or_insert_with(open).clone()
    }
}

impl Transport for RaftTransport {
    fn send(&self, messages: Vec<RaftMessage>) {
        let mut of_stores: BTreeMap<StoreId, Vec<RaftMessage>> = BTreeMap::new();
        for message in messages {
            if is_snapshot(&message) {
                self.runtime.spawn(snapshots::send(self.shared.clone(), message));
                continue;
            }
            of_stores.entry(message.to_peer.unwrap_or_default().store()).or_default().push(message);
        }
        let offered = of_stores
            .into_iter()
            .map(|(store_id, of_store)| self.connection(store_id).offer(of_store));
        let lost: Vec<RaftMessage> = offered.flatten().collect();
        self.shared.report_lost(&lost);
    }
}

impl Connection {
    /// Returns an empty queue and the task that will drain it.
    fn to(store_id: StoreId, shared: Arc<Shared>) -> (Connection, ConnectionTask) {
        // A round has at least one message, so `load` reaches its limit before this channel does.
        let (rounds, waiting) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let load = Arc::new(Load::default());
        let (pause, has_stopped) = (PAUSE_MIN, false);
        let task =
            ConnectionTask { shared, store_id, waiting, load: load.clone(), pause, has_stopped };
        (Connection { rounds, load }, task)
    }

    /// Enqueues the messages that fit, and returns the rest.
    fn offer(&self, messages: Vec<RaftMessage>) -> Vec<RaftMessage> {
        let (fit, mut lost): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(|message| self.load.try_add(message));
        if !fit.is_empty()
            && let Err(refused) = self.rounds.try_send(fit)
        {
            let refused = refused.into_inner();
            self.load.subtract(&refused);
            lost.extend(refused);
        }
        lost
    }
}

impl Load {
    /// Counts a message if it fits. Returns whether it did.
    fn try_add(&self, message: &RaftMessage) -> bool {
        let messages = self.messages.fetch_add(1, Ordering::Relaxed);
        let bytes = self.bytes.fetch_add(message.message.len(), Ordering::Relaxed);
        let has_room = messages < QUEUE_MESSAGES_MAX && bytes <= QUEUE_BYTES_MAX;
        if !has_room {
            self.subtract(std::slice::from_ref(message));
        }
        has_room
    }

    /// Subtracts messages that have left the queue.
    fn subtract(&self, messages: &[RaftMessage]) {
        let bytes = messages.iter().map(|message| message.message.len()).sum();
        self.messages.fetch_sub(messages.len(), Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Shared {
    /// The store that sends, while it runs.
    pub(super) fn store(&self) -> Option<StoreHandle> {
        self.store.get()?.upgrade()
    }

    fn tell(&self, unreachable: Unreachable) {
        assert!(self.unreachable.set(unreachable).is_ok(), "one store is told");
    }

    /// Counts dropped messages, and reports each unreachable replica to the store once.
    fn report_lost(&self, messages: &[RaftMessage]) {
        self.unsent.fetch_add(messages.len() as u64, Ordering::Relaxed);
        let receiver =
            |message: &RaftMessage| (message.region_id, message.to_peer.map_or(0, |peer| peer.id));
        let Some(unreachable) = self.unreachable.get() else { return };
        let receivers: BTreeSet<(u64, u64)> = messages.iter().map(receiver).collect();
        for (region_id, peer_id) in receivers {
            unreachable(RegionId::new(region_id), PeerId::new(peer_id));
        }
    }

    pub(super) async fn connect(
        &self,
        store_id: StoreId,
    ) -> std::result::Result<TikvClient<Channel>, String> {
        let address = self.resolver.address(store_id).await.map_err(|error| error.to_string())?;
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint
            .map_err(|error| format!("{address} is not a valid address: {error}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        match self.dialer.channel(&endpoint).await {
            Ok(channel) => Ok(TikvClient::new(channel)),
            Err(error) => {
                self.resolver.doubt(store_id);
                Err(format!("{address}: {}", describe(&Status::from_error(error.into()))))
            }
        }
    }

    /// A request that names the cluster and this store.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(CLUSTER_HEADER, self.cluster_id.into());
        request.metadata_mut().insert(SENDER_HEADER, self.sender.clone());
        request
    }
}

/// Drains one connection's queue into its stream.
struct ConnectionTask {
    shared: Arc<Shared>,
    store_id: StoreId,
    waiting: mpsc::Receiver<Vec<RaftMessage>>,
    load: Arc<Load>,
    /// The backoff before the next attempt.
    pause: Duration,
    /// The last stream closed because one of the two stores is stopping, so failures to reconnect are expected.
    has_stopped: bool,
}

impl ConnectionTask {
    /// Runs until the transport is gone.
    async fn run(mut self) {
        while let Some(first) = self.take().await {
            let broken = match self.shared.connect(self.store_id).await {
                Ok(client) => {
                    let broken = self.stream(client, first).await;
                    // The address may now belong to another store.
                    self.shared.resolver.doubt(self.store_id);
                    broken
                }
                Err(reason) => {
                    self.shared.report_lost(&first);
                    reason
                }
            };
            self.tell(&broken);
            self.drop_for_a_while().await;
        }
    }

    /// Logs why the connection is down.
    fn tell(&self, reason: &str) {
        let (logger, store) = (&self.shared.logger, self.store_id.get());
        let next_try_ms = u64::try_from(self.pause.as_millis()).expect("at most a second");
        if self.has_stopped || self.shared.is_ending.load(Ordering::Relaxed) {
            info!(logger, "no connection to a store after a stop"; "store" => store, "reason" => reason);
        } else {
            warn!(logger, "no connection to a store"; "store" => store, "reason" => reason,
                "next_try_ms" => next_try_ms);
        }
    }

    /// Waits for queued messages. Returns `None` when the transport is dropped.
    async fn take(&mut self) -> Option<Vec<RaftMessage>> {
        let mut rounds = Vec::new();
        let count = self.waiting.recv_many(&mut rounds, ROUNDS_TAKEN_MAX).await;
        let messages: Vec<RaftMessage> = rounds.into_iter().flatten().collect();
        self.load.subtract(&messages);
        (count > 0).then_some(messages)
    }

    /// Sends until the stream breaks or the transport is dropped. Returns the reason.
    async fn stream(&mut self, mut client: TikvClient<Channel>, first: Vec<RaftMessage>) -> String {
        info!(self.shared.logger, "a connection to a store is open"; "store" => self.store_id.get());
        self.has_stopped = false;
        let (batches, outgoing) = mpsc::channel(BATCHES_WAITING_MAX);
        let request = self.shared.request(ReceiverStream::new(outgoing));
        let mut call = std::pin::pin!(client.batch_raft(request));
        let mut waiting = VecDeque::from(first);
        loop {
            tokio::select! {
                biased;
                ended = &mut call => {
                    self.shared.report_lost(waiting.make_contiguous());
                    self.has_stopped = ended.is_ok();
                    return match ended {
                        Ok(_) => "the other store is stopping".to_string(),
                        Err(status) => describe(&status),
                    };
                }
                room = batches.reserve(), if !waiting.is_empty() => {
                    // If the stream is closed, the call ends, and the branch above handles it.
                    if let Ok(room) = room {
                        let disk_room = self.shared.room.own().into();
                        room.send(BatchRaftMessage { disk_room, ..batch_of(&mut waiting) });
                    }
                }
                taken = self.take(), if waiting.is_empty() => {
                    let Some(taken) = taken else {
                        self.has_stopped = true;
                        return "this store stops".to_string();
                    };
                    waiting = taken.into();
                    // The stream accepted the previous messages, so reset the backoff.
                    self.pause = PAUSE_MIN;
                }
            }
        }
    }

    /// Drops messages until the backoff expires or the transport is dropped.
    async fn drop_for_a_while(&mut self) {
        let mut due = std::pin::pin!(tokio::time::sleep(self.pause));
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        loop {
            tokio::select! {
                biased;
                () = &mut due => return,
                taken = self.take() => match taken {
                    Some(lost) => self.shared.report_lost(&lost),
                    None => return,
                },
            }
        }
    }
}

/// Takes as many messages as fit in a batch, at least one.
fn batch_of(waiting: &mut VecDeque<RaftMessage>) -> BatchRaftMessage {
    let (mut count, mut bytes) = (0, 0);
    while count < BATCH_MESSAGES_MAX
        && let Some(next) = waiting.get(count)
        && (count == 0 || bytes + next.message.len() <= BATCH_BYTES_MAX)
    {
        count += 1;
        bytes += next.message.len();
    }
    BatchRaftMessage { msgs: waiting.drain(..count).collect(), ..Default::default() }
}

#[cfg(test)]
mod tests;
