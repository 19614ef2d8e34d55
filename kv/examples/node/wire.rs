//! The transport of the `node` example: length-prefixed frames over TCP.
//!
//! 1. Each remote node has a bounded queue, and a thread that writes the queue to one connection.
//! 2. A message that cannot be queued or written is dropped and the peer reported unreachable; raft retries.
//! 3. A snapshot gets its own thread and connection: the message, its files in chunks, then an end frame, which is
//!    acknowledged. The outcome is always reported to raft, which waits for it.
//! 4. A put forwarded to the leader gets its own connection, with one frame each way.
//!
//! **Invariant.** Raft receives a snapshot message only after all its files have arrived.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use prost::Message as _;
use skerry_base::time::spawn;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::PeerId;
use skerry_raftstore::message::external::Transport;
use skerry_raftstore::message::reply::ReplyTracker;
use skerry_raftstore::snapshot::{self, Activity, SnapshotReader, SnapshotWriter};
use skerry_raftstore::store::threads::{StoreHandle, WeakStoreHandle};

use super::{Attempt, Forwarded, REGION, Response, Result};

/// Messages that may be queued for one node.
const QUEUE_CAPACITY: usize = 1_024;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for writing a frame, or for reading one that is expected.
const FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a frame's header: one byte for its kind and four for its length.
const HEADER_BYTES: usize = 5;
/// Longer frames are rejected.
const FRAME_BYTES_MAX: u32 = 32 << 20;

/// The frame type. On the wire: this byte, a four-byte length, then the content.
#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(u8)]
pub(super) enum FrameKind {
    /// A raft message.
    Raft = 1,
    /// A raft snapshot message; its files follow.
    Snapshot = 2,
    /// A chunk of the snapshot's files.
    Chunk = 3,
    /// Ends the files or, as a response, acknowledges them.
    End = 4,
    /// A [`Forwarded`] request.
    Request = 5,
    /// The [`Response`] to a forwarded request.
    Response = 6,
}

const FRAME_KINDS: [FrameKind; 6] = [
    FrameKind::Raft,
    FrameKind::Snapshot,
    FrameKind::Chunk,
    FrameKind::End,
    FrameKind::Request,
    FrameKind::Response,
];

pub(super) fn write_frame(stream: &mut TcpStream, kind: FrameKind, content: &[u8]) -> Result<()> {
    let length = u32::try_from(content.len())?;
    let mut frame = Vec::with_capacity(HEADER_BYTES + content.len());
    frame.push(kind as u8);
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(content);
    Ok(stream.write_all(&frame)?)
}

pub(super) fn read_frame(stream: &mut TcpStream) -> Result<(FrameKind, Vec<u8>)> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let kind = FRAME_KINDS
        .into_iter()
        .find(|kind| *kind as u8 == header[0])
        .ok_or("unknown frame kind")?;
    let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]);
    if length > FRAME_BYTES_MAX {
        return Err(format!("a frame of {length} bytes is too long").into());
    }

    let mut content = vec![0; usize::try_from(length)?];
    stream.read_exact(&mut content)?;
    Ok((kind, content))
}

/// A handle to the store, set once it runs. The handle is weak, because the store owns the [`Wire`].
pub(super) type StoreSlot = Arc<OnceLock<WeakStoreHandle>>;

/// Returns the store, unless it has not started yet or is gone.
pub(super) fn store_in(slot: &StoreSlot) -> Option<StoreHandle> {
    slot.get().and_then(WeakStoreHandle::upgrade)
}

/// A node's connections to the other nodes, and a handle to its own store.
pub(super) struct Wire {
    /// This node's id.
    pub(super) id: u64,
    /// The address of every node, by id.
    pub(super) addresses: BTreeMap<u64, String>,
    /// The outgoing messages for each other node, by id.
    queues: BTreeMap<u64, Sender<RaftMessage>>,
    pub(super) slot: StoreSlot,
    pub(super) replies: Arc<ReplyTracker>,
    /// Set to make the accept thread exit at its next connection.
    pub(super) stopping: AtomicBool,
    pub(super) snapshots_received: AtomicU64,
}

impl Wire {
    /// Creates the transport of node `id`, and starts a sender thread for each other node.
    pub(super) fn open(id: u64, addresses: &BTreeMap<u64, String>) -> Arc<Wire> {
        let slot = StoreSlot::default();
        let mut queues = BTreeMap::new();
        for (&node_id, address) in addresses {
            if node_id == id {
                continue;
            }
            let (queue, messages) = bounded(QUEUE_CAPACITY);
            let address = address.clone();
            let slot = slot.clone();
            // The thread ends when the wire is dropped.
            spawn(&format!("sender-{node_id}"), move || run_sender(&address, &messages, &slot));
            queues.insert(node_id, queue);
        }

        Arc::new(Wire {
            id,
            addresses: addresses.clone(),
            queues,
            slot,
            replies: ReplyTracker::new(),
            stopping: AtomicBool::new(false),
            snapshots_received: AtomicU64::new(0),
        })
    }

    /// Opens a new connection to node `id`.
    pub(super) fn connect(&self, id: u64) -> Result<TcpStream> {
        connect(self.addresses.get(&id).ok_or("unknown node")?)
    }

    /// Sends a snapshot in the background and reports the outcome to raft, which waits for it.
    fn send_snapshot(&self, message: RaftMessage) {
        let Some(store) = store_in(&self.slot) else { return };
        let peer = message.to_peer.unwrap_or_default();
        let Some(address) = self.addresses.get(&peer.store_id).cloned() else { return };
        spawn("snapshot", move || {
            let is_delivered = send_snapshot(&store, &address, &message).is_ok();
            store.report_snapshot_sent(REGION, PeerId::new(peer.id), is_delivered);
        });
    }
}

impl Transport for Wire {
    fn send(&self, messages: Vec<RaftMessage>) {
        for message in messages {
            if snapshot::is_snapshot(&message) {
                self.send_snapshot(message);
                continue;
            }

            let peer = message.to_peer.unwrap_or_default();
            let queue = self.queues.get(&peer.store_id);
            let is_queued = queue.is_some_and(|queue| queue.try_send(message).is_ok());
            if !is_queued && let Some(store) = store_in(&self.slot) {
                store.report_unreachable(REGION, PeerId::new(peer.id));
            }
        }
    }
}

fn connect(address: &str) -> Result<TcpStream> {
    let address = address.to_socket_addrs()?.next().ok_or("the address does not resolve")?;
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(FRAME_TIMEOUT))?;
    Ok(stream)
}

/// Sends the messages queued for one node. Reopens a broken connection for the next message.
fn run_sender(address: &str, messages: &Receiver<RaftMessage>, slot: &StoreSlot) {
    let mut stream = None;
    for message in messages {
        stream = stream.or_else(|| connect(address).ok());
        let is_written = stream.as_mut().is_some_and(|stream| {
            write_frame(stream, FrameKind::Raft, &message.encode_to_vec()).is_ok()
        });
        if !is_written {
            stream = None;
            if let Some(store) = store_in(slot) {
                store.report_unreachable(REGION, message.to_peer.unwrap_or_default().peer_id());
            }
        }
    }
}

/// Sends a snapshot message and its files on a new connection, and waits for the acknowledgement.
fn send_snapshot(store: &StoreHandle, address: &str, message: &RaftMessage) -> Result<()> {
    let (id, _) = snapshot::from_message(message).ok_or("invalid snapshot message")?;
    let manager = store.snapshots();
    let _sending = manager.register(id, Activity::Sending).map_err(|busy| busy.to_string())?;
    let mut reader = SnapshotReader::open(manager.directory(), id)?;

    let mut stream = connect(address)?;
    stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
    write_frame(&mut stream, FrameKind::Snapshot, &message.encode_to_vec())?;
    while let Some(chunk) = reader.next_chunk()? {
        write_frame(&mut stream, FrameKind::Chunk, &chunk)?;
    }
    write_frame(&mut stream, FrameKind::End, &[])?;

    match read_frame(&mut stream)? {
        (FrameKind::End, _) => Ok(()),
        (kind, _) => Err(format!("unexpected {kind:?} frame in response to a snapshot").into()),
    }
}

/// Receives the files that follow a snapshot message, then passes the message to raft and acknowledges it.
fn receive_snapshot(stream: &mut TcpStream, wire: &Wire, message: RaftMessage) -> Result<()> {
    let store = store_in(&wire.slot).ok_or("the node is stopping")?;
    stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
    let (id, data) = snapshot::from_message(&message).ok_or("invalid snapshot message")?;
    let manager = store.snapshots();
    let _receiving = manager.register(id, Activity::Receiving).map_err(|busy| busy.to_string())?;

    let mut writer = SnapshotWriter::begin(manager.directory(), id, &data)?;
    loop {
        match read_frame(stream)? {
            (FrameKind::Chunk, bytes) => writer.write(&bytes)?,
            (FrameKind::End, _) => break,
            (kind, _) => return Err(format!("unexpected {kind:?} frame in a snapshot").into()),
        }
    }
    writer.finish()?;

    store.receive([message]);
    wire.snapshots_received.fetch_add(1, Ordering::Relaxed);
    write_frame(stream, FrameKind::End, &[])
}

/// Accepts connections until the node stops.
pub(super) fn accept(listener: &TcpListener, wire: &Arc<Wire>) {
    for stream in listener.incoming() {
        if wire.stopping.load(Ordering::Relaxed) {
            return;
        }
        let Ok(mut stream) = stream else { continue };
        let wire = wire.clone();
        // A failed connection is closed; the sender reconnects.
        spawn("connection", move || while serve(&mut stream, &wire).is_ok() {});
    }
}

/// Handles one frame.
fn serve(stream: &mut TcpStream, wire: &Wire) -> Result<()> {
    let (kind, content) = read_frame(stream)?;
    match kind {
        FrameKind::Raft => {
            let store = store_in(&wire.slot).ok_or("the node is stopping")?;
            store.receive([RaftMessage::decode(&content[..])?]);
            Ok(())
        }
        FrameKind::Snapshot => receive_snapshot(stream, wire, RaftMessage::decode(&content[..])?),
        FrameKind::Request => {
            let Forwarded { request, left_ms } = serde_json::from_slice(&content)?;
            let response = match wire.attempt(&request, Duration::from_millis(left_ms)) {
                Attempt::Finished(response) => response,
                // Do not forward again: the originating node retries.
                Attempt::Redirect(id) => Response::NotDone(format!("the leader is node {id}")),
                Attempt::Retry(reason) => Response::NotDone(reason),
            };
            write_frame(stream, FrameKind::Response, &serde_json::to_vec(&response)?)
        }
        FrameKind::Chunk | FrameKind::End | FrameKind::Response => {
            Err(format!("unexpected {kind:?} frame").into())
        }
    }
}
