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

use super::{Answer, Attempt, Forwarded, REGION, Result};

/// Messages that may be queued for one node.
const QUEUE_CAPACITY: usize = 1_024;
/// The timeouts for connecting and, below, for writing a frame or reading an expected one.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer frames are rejected.
const FRAME_BYTES_MAX: u32 = 32 << 20;

/// The frame type. On the wire: this byte, a four-byte length, then the content.
#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(u8)]
pub(super) enum Kind {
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
    /// Its [`Answer`].
    Answer = 6,
}

const KINDS: [Kind; 6] =
    [Kind::Raft, Kind::Snapshot, Kind::Chunk, Kind::End, Kind::Request, Kind::Answer];

pub(super) fn write_frame(stream: &mut TcpStream, kind: Kind, content: &[u8]) -> Result<()> {
    let length = u32::try_from(content.len())?;
    let mut frame = Vec::with_capacity(5 + content.len());
    frame.push(kind as u8);
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(content);
    Ok(stream.write_all(&frame)?)
}

pub(super) fn read_frame(stream: &mut TcpStream) -> Result<(Kind, Vec<u8>)> {
    let mut head = [0; 5];
    stream.read_exact(&mut head)?;
    let kind = KINDS.into_iter().find(|kind| *kind as u8 == head[0]).ok_or("not a frame")?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
    if length > FRAME_BYTES_MAX {
        return Err(format!("a frame of {length} bytes").into());
    }
    let mut content = vec![0; usize::try_from(length)?];
    stream.read_exact(&mut content)?;
    Ok((kind, content))
}

/// The store, once it runs. Weak, because the store holds the wire.
pub(super) type Slot = Arc<OnceLock<WeakStoreHandle>>;

pub(super) fn store_in(slot: &Slot) -> Option<StoreHandle> {
    slot.get().and_then(WeakStoreHandle::upgrade)
}

/// A node's connections to the other nodes, and a handle to its own store.
pub(super) struct Wire {
    pub(super) id: u64,
    pub(super) addresses: BTreeMap<u64, String>,
    queues: BTreeMap<u64, Sender<RaftMessage>>,
    pub(super) slot: Slot,
    pub(super) replies: Arc<ReplyTracker>,
    pub(super) stopping: AtomicBool,
    pub(super) snapshots_received: AtomicU64,
}

impl Wire {
    pub(super) fn open(id: u64, addresses: &BTreeMap<u64, String>) -> Arc<Wire> {
        let slot = Slot::default();
        let queue = |(&to, address): (&u64, &String)| {
            let (queue, messages) = bounded(QUEUE_CAPACITY);
            let address = address.clone();
            let slot = slot.clone();
            // The thread ends when the wire is dropped.
            spawn(&format!("line-{to}"), move || run_sender(&address, &messages, &slot));
            (to, queue)
        };
        let queues = addresses.iter().filter(|(other, _)| **other != id).map(queue).collect();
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

    pub(super) fn connect(&self, id: u64) -> Result<TcpStream> {
        connect(self.addresses.get(&id).ok_or("an unknown node")?)
    }

    /// Sends a snapshot in the background and reports the outcome to raft, which waits for it.
    fn send_snapshot(&self, message: RaftMessage) {
        let Some(store) = store_in(&self.slot) else { return };
        let to = message.to_peer.unwrap_or_default();
        let Some(address) = self.addresses.get(&to.store_id).cloned() else { return };
        spawn("snapshot", move || {
            let arrived = send_snapshot(&store, &address, &message).is_ok();
            store.report_snapshot_sent(REGION, PeerId::new(to.id), arrived);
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
            let to = message.to_peer.unwrap_or_default();
            let queue = self.queues.get(&to.store_id);
            if queue.is_none_or(|queue| queue.try_send(message).is_err())
                && let Some(store) = store_in(&self.slot)
            {
                store.report_unreachable(REGION, PeerId::new(to.id));
            }
        }
    }
}

fn connect(address: &str) -> Result<TcpStream> {
    let address = address.to_socket_addrs()?.next().ok_or("an address without a host")?;
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(FRAME_TIMEOUT))?;
    Ok(stream)
}

/// Sends the messages queued for one node. Reopens a broken connection for the next message.
fn run_sender(address: &str, messages: &Receiver<RaftMessage>, slot: &Slot) {
    let mut stream = None;
    for message in messages {
        stream = stream.or_else(|| connect(address).ok());
        let written =
            stream.as_mut().map(|to| write_frame(to, Kind::Raft, &message.encode_to_vec()));
        if !matches!(written, Some(Ok(()))) {
            stream = None;
            if let Some(store) = store_in(slot) {
                store.report_unreachable(REGION, message.to_peer.unwrap_or_default().peer_id());
            }
        }
    }
}

fn send_snapshot(store: &StoreHandle, address: &str, message: &RaftMessage) -> Result<()> {
    let (id, _) = snapshot::from_message(message).ok_or("it lists no files")?;
    let manager = store.snapshots();
    let _sending = manager.register(id, Activity::Sending).map_err(|busy| busy.to_string())?;
    let mut outgoing = SnapshotReader::open(manager.directory(), id)?;
    let mut stream = connect(address)?;
    stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
    write_frame(&mut stream, Kind::Snapshot, &message.encode_to_vec())?;
    while let Some(chunk) = outgoing.next_chunk()? {
        write_frame(&mut stream, Kind::Chunk, &chunk)?;
    }
    write_frame(&mut stream, Kind::End, &[])?;
    match read_frame(&mut stream)? {
        (Kind::End, _) => Ok(()),
        (kind, _) => Err(format!("{kind:?} is no answer to a snapshot").into()),
    }
}

fn receive_snapshot(stream: &mut TcpStream, wire: &Wire, message: RaftMessage) -> Result<()> {
    let store = store_in(&wire.slot).ok_or("the node stops")?;
    stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
    let (id, data) = snapshot::from_message(&message).ok_or("it lists no files")?;
    let manager = store.snapshots();
    let _receiving = manager.register(id, Activity::Receiving).map_err(|busy| busy.to_string())?;
    let mut incoming = SnapshotWriter::begin(manager.directory(), id, &data)?;
    loop {
        match read_frame(stream)? {
            (Kind::Chunk, bytes) => incoming.write(&bytes)?,
            (Kind::End, _) => break,
            (kind, _) => return Err(format!("{kind:?} is no part of a snapshot").into()),
        }
    }
    incoming.finish()?;
    store.receive([message]);
    wire.snapshots_received.fetch_add(1, Ordering::Relaxed);
    write_frame(stream, Kind::End, &[])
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
        Kind::Raft => {
            let store = store_in(&wire.slot).ok_or("the node stops")?;
            store.receive([RaftMessage::decode(&content[..])?]);
            Ok(())
        }
        Kind::Snapshot => receive_snapshot(stream, wire, RaftMessage::decode(&content[..])?),
        Kind::Request => {
            let Forwarded { request, left_ms } = serde_json::from_slice(&content)?;
            let answer = match wire.attempt(&request, Duration::from_millis(left_ms)) {
                Attempt::Answered(answer) => answer,
                // Do not forward again: the originating node retries.
                Attempt::AskLeader(id) => Answer::NotDone(format!("node {id} leads")),
                Attempt::Again(reason) => Answer::NotDone(reason),
            };
            write_frame(stream, Kind::Answer, &serde_json::to_vec(&answer)?)
        }
        Kind::Chunk | Kind::End | Kind::Answer => Err("out of turn".into()),
    }
}
