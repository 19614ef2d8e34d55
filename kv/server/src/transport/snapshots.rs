//! Sends and receives raft snapshots. A snapshot waits for its turn (`snapshot_queue`), and then gets a raft connection
//! of its own (`snapshot_sender`).
//!
//! The first chunk of a stream carries the raft message, which lists the files; the others carry their bytes. The
//! receiver
//!
//! 1. checks whether its replica needs the snapshot. A replica that has already applied that far gets the message at
//!    once and responds to its leader; one that knows a newer leader rejects it;
//! 2. registers the transfer, or rejects it if too many are in progress;
//! 3. writes the files, verifies their sizes and checksums, and syncs them;
//! 4. only then hands the message to raft, and responds.
//!
//! The sender always reports the result to raft, which would otherwise wait forever. Raft retries a failed transfer
//! after its own pause. Both sides fail a stalled transfer; otherwise a hung disk on one side would occupy a transfer
//! slot on the other for as long as the connection lives.
//!
//! **Invariant.** Raft receives a snapshot that it needs only after all its files are durable. Checked by
//! `a_sender_that_pauses_in_the_middle_is_waited_for` and
//! `a_sender_that_disconnects_midway_leaves_no_files_and_the_next_transfer_starts_over`.
//!
//! This module does not interpret snapshots (see `raftstore/src/snapshot`), and it never retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::raft_serverpb::{RaftMessage, SnapshotChunk};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::snapshot::{self, Activity, SnapshotReader, SnapshotWriter};
use skerry_raftstore::store::SnapshotPrecheck;
use skerry_raftstore::store::threads::StoreHandle;
use slog::{Logger, info, warn};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::connection::{self, ConnectionError};
use super::framing::Upgrade;
use super::snapshot_queue::Destination;
use super::{TransportState, snapshot_sender};

/// Chunks that may wait between disk and network, on either side.
const QUEUED_CHUNKS_MAX: usize = 2;

/// A transfer fails after this long without progress. The response to the last chunk waits for all files to sync.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const STALLED: &str = "the snapshot has stalled for a minute";

/// Why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the message lists no files")]
    NoFiles,

    #[error(transparent)]
    Busy(#[from] snapshot::Busy),

    #[error(transparent)]
    Read(#[from] skerry_raftstore::Error),

    #[error(transparent)]
    ReaderTask(#[from] tokio::task::JoinError),

    #[error(transparent)]
    Connection(#[from] ConnectionError),

    #[error("{}", STALLED)]
    Stalled,

    #[error("the store is stopping")]
    Stopping,
}

/// Why a snapshot was refused. The message is sent to the other store.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotRefusal {
    #[error("the first chunk must carry a message with a snapshot")]
    NoSnapshot,

    #[error("the snapshot is for another store")]
    WrongStore,

    #[error("the replica knows a newer leader")]
    StaleTerm,

    #[error("there is no space for the snapshot")]
    NoSpace,

    #[error("{}", STALLED)]
    Stalled,

    #[error(transparent)]
    Busy(#[from] snapshot::Busy),

    #[error(transparent)]
    Store(#[from] skerry_raftstore::Error),

    #[error(transparent)]
    WriterTask(#[from] tokio::task::JoinError),
}

/// Sends the snapshot in `message`, and reports the result to raft.
pub(super) async fn send(shared: Arc<TransportState>, message: RaftMessage) {
    let Some(store) = shared.store() else { return };
    let region_id = RegionId::new(message.region_id);
    let to_peer = message.to_peer.unwrap_or_default();
    let report = |arrived| store.report_snapshot_sent(region_id, PeerId::new(to_peer.id), arrived);
    send_and_report(&shared, &store, message, report).await;
}

/// Sends the snapshot, and always calls `report` with whether it arrived.
pub(super) async fn send_and_report(
    shared: &TransportState,
    store: &StoreHandle,
    message: RaftMessage,
    report: impl FnOnce(bool),
) {
    let region_id = message.region_id;
    let to_peer = message.to_peer.unwrap_or_default();

    let result = try_send(shared, store, message).await;
    match &result {
        Ok(()) => info!(shared.logger, "a snapshot has arrived";
            "region" => region_id, "store" => to_peer.store_id),
        Err(reason) => {
            // The address may now belong to another store.
            shared.resolver.invalidate(to_peer.store());
            warn!(shared.logger, "a snapshot was not sent; raft will try again";
                "region" => region_id, "store" => to_peer.store_id, "reason" => %reason);
        }
    }
    report(result.is_ok());
}

/// Streams the snapshot to its receiver, and waits until the receiver has stored it.
async fn try_send(
    shared: &TransportState,
    store: &StoreHandle,
    message: RaftMessage,
) -> Result<(), SendError> {
    let (id, data) = snapshot::from_message(&message).ok_or(SendError::NoFiles)?;
    let manager = store.snapshots();
    let to_store = message.to_peer.unwrap_or_default().store();
    let destination = Destination { store_id: to_store, is_low_priority: message.is_low_priority };
    let turn =
        shared.snapshot_queue.wait_for_turn(destination, &manager, id, data.file_size).await?;
    let reader = {
        let directory = manager.directory().to_path_buf();
        spawn_blocking(move || SnapshotReader::open(&directory, id)).await??
    };

    // Reading files and waiting for the rate limit both block, so another thread feeds the stream.
    let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let first = SnapshotChunk { message: Some(message), data: Bytes::new() };
    let chunks_sent = Arc::new(AtomicU64::new(0));
    let reader_task = spawn_blocking({
        let store = store.clone();
        let chunks_sent = Arc::clone(&chunks_sent);
        move || read_chunks(reader, first, &store, &chunks, &chunks_sent)
    });
    let transfer = async {
        let (connection, _) = connection::open(shared, to_store, Some(Upgrade::Snapshot)).await?;
        snapshot_sender::send(connection, stream, &chunks_sent).await
    };
    let response = tokio::select! {
        response = transfer => response.map_err(SendError::from),
        () = wait_for_stall(&chunks_sent) => Err(SendError::Stalled),
    };

    // Keep the transfer registered until the reader has finished with the files.
    let read_result = reader_task.await?;
    drop(turn);

    // Report a read error first: it explains why the stream ended early.
    read_result?;
    response
}

/// Resolves when `chunks_sent` has not changed for [`STALL_TIMEOUT`].
async fn wait_for_stall(chunks_sent: &AtomicU64) {
    loop {
        let sent_before = chunks_sent.load(Ordering::Relaxed);
        tokio::time::sleep(STALL_TIMEOUT).await;
        if chunks_sent.load(Ordering::Relaxed) == sent_before {
            return;
        }
    }
}

/// Reads the files into the stream, within the rate limit. Returns `Ok` early if the stream closes.
fn read_chunks(
    mut reader: SnapshotReader,
    first: SnapshotChunk,
    store: &StoreHandle,
    chunks: &mpsc::Sender<SnapshotChunk>,
    chunks_sent: &AtomicU64,
) -> Result<(), SendError> {
    let rates = store.snapshot_rates();
    let is_low_priority = first.message.as_ref().is_some_and(|message| message.is_low_priority);

    let mut next = Some(first);
    while let Some(chunk) = next {
        if chunks.blocking_send(chunk).is_err() {
            return Ok(());
        }
        chunks_sent.fetch_add(1, Ordering::Relaxed);

        let data = reader.next_chunk()?;
        let size = data.as_ref().map_or(0, Bytes::len);
        let delay = rates.take_for_transfer(&rates.sending, size as u64, is_low_priority);
        if !store.sleep_unless_stopped(delay) {
            return Err(SendError::Stopping);
        }
        next = data.map(|data| SnapshotChunk { message: None, data });
    }
    Ok(())
}

/// Receives a snapshot for this store.
pub(super) async fn receive(
    store_id: StoreId,
    store: &StoreHandle,
    logger: &Logger,
    mut chunks: mpsc::Receiver<SnapshotChunk>,
) -> Result<(), SnapshotRefusal> {
    let first = next_chunk(&mut chunks).await?;
    let message = first.and_then(|chunk| chunk.message).ok_or(SnapshotRefusal::NoSnapshot)?;
    if message.to_peer.unwrap_or_default().store() != store_id {
        return Err(SnapshotRefusal::WrongStore);
    }
    let (id, data) = snapshot::from_message(&message).ok_or(SnapshotRefusal::NoSnapshot)?;

    // Skip the transfer if the replica would not use the files.
    match store.precheck_snapshot(&message)? {
        SnapshotPrecheck::Needed => {}
        SnapshotPrecheck::AlreadyApplied => {
            store.receive([message]);
            return Ok(());
        }
        SnapshotPrecheck::StaleTerm => return Err(SnapshotRefusal::StaleTerm),
    }

    // The leader has also compared the space for compactions, unless its quorum cannot wait for that.
    check_space(data.file_size, store.disk_space().snapshot_space().free_bytes)?;
    let manager = store.snapshots();
    let registration = manager.register(id, Activity::Receiving)?;

    let (chunk_sender, chunk_receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let writer_task = spawn_blocking({
        let directory = manager.directory().to_path_buf();
        let store = store.clone();
        move || {
            let writer = SnapshotWriter::begin(&directory, id, &data)?;
            write_chunks(writer, &store, chunk_receiver, message.is_low_priority)?;
            // The writer owns the registration, because it outlives this call if the sender disconnects. Another
            // sender must not start on the same files until the writer has finished.
            Ok::<_, skerry_raftstore::Error>(registration)
        }
    });

    while let Some(chunk) = next_chunk(&mut chunks).await? {
        // Other snapshots, or another program, may have taken the space since. The writer removes the partial files.
        check_space(chunk.data.len() as u64, store.disk_space().snapshot_space().free_bytes)?;
        if chunk_sender.send(chunk.data).await.is_err() {
            // The writer has exited; its result is handled below.
            break;
        }
    }

    // Closing the channel lets the writer finish. Raft gets the message only once the files are durable.
    drop(chunk_sender);
    let registration = writer_task.await?.inspect_err(|error| {
        warn!(logger, "a snapshot was refused"; "snapshot" => %id, "reason" => %error);
    })?;
    store.receive([message]);
    drop(registration);
    Ok(())
}

/// Waits for the next chunk. Returns `None` after the last one.
async fn next_chunk(
    chunks: &mut mpsc::Receiver<SnapshotChunk>,
) -> Result<Option<SnapshotChunk>, SnapshotRefusal> {
    timeout(STALL_TIMEOUT, chunks.recv()).await.map_err(|_| SnapshotRefusal::Stalled)
}

/// Fails if the disk cannot take `bytes` more of a snapshot.
fn check_space(bytes: u64, bytes_max: u64) -> Result<(), SnapshotRefusal> {
    if bytes > bytes_max {
        return Err(SnapshotRefusal::NoSpace);
    }
    Ok(())
}

/// Writes incoming chunks to the files, within the rate limit. Fails unless the whole snapshot has arrived intact.
fn write_chunks(
    mut writer: SnapshotWriter,
    store: &StoreHandle,
    mut chunk_receiver: mpsc::Receiver<Bytes>,
    is_low_priority: bool,
) -> skerry_raftstore::Result<()> {
    let rates = store.snapshot_rates();
    while !writer.is_complete()
        && let Some(bytes) = chunk_receiver.blocking_recv()
    {
        let delay = rates.take_for_transfer(&rates.receiving, bytes.len() as u64, is_low_priority);
        if !store.sleep_unless_stopped(delay) {
            // The store is stopping. `finish` fails, and the incomplete files are removed.
            break;
        }
        writer.write(&bytes)?;
    }
    writer.finish()
}

#[cfg(test)]
mod tests {
    //! Tests snapshot transfers: which rate limits they are charged to, and what an interrupted one leaves behind. The
    //! stores are real and run on threads; the network is a channel that the test controls.

    use std::path::Path;
    use std::thread::JoinHandle;

    use prost::Message as _;
    use protobuf::Message as _;
    use skerry_base::time::spawn;
    use skerry_proto::metapb;
    use skerry_proto::raft_serverpb::RaftSnapshotData;
    use skerry_raftstore::engine::keys::data_key;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, WriteBatch};
    use skerry_raftstore::shared::disk_space::SnapshotSpace;
    use skerry_raftstore::snapshot::SnapshotId;
    use skerry_raftstore::store::threads::RunningStore;
    use tempfile::TempDir;

    use super::*;
    use crate::fixtures::{PausedTime, discard_logger, empty_store, wait_until};

    const ID: SnapshotId = SnapshotId { region_id: 7, term: 6, index: 120 };
    /// Bytes per second: one byte per microsecond.
    const RATE: u64 = 1_000_000;
    /// Bytes that pass without waiting at that rate.
    const BURST: u64 = RATE / 10;

    /// Builds a snapshot of about 20 KiB. At startup, a store removes snapshots of regions that it does not have.
    fn build(directory: &Path) -> RaftSnapshotData {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        for number in 0..20 {
            batch.put(ColumnFamily::Raw, data_key(&[number]), vec![number; 1_000]);
        }
        engine.write(batch, Durability::Synced).expect("memory does not fail");
        let region = metapb::Region {
            id: ID.region_id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![metapb::Peer { id: 71, store_id: 1, ..Default::default() }],
            ..Default::default()
        };
        let built = snapshot::build(directory, ID, &*engine.view(), &region, &engine, &mut |_| {});
        built.expect("it is built")
    }

    fn temp_directory() -> TempDir {
        tempfile::tempdir().expect("a temporary directory can be made")
    }

    fn first() -> SnapshotChunk {
        SnapshotChunk { message: Some(RaftMessage::default()), data: Bytes::new() }
    }

    /// The whole stream, in pieces of 1,000 bytes.
    fn pieces(directory: &Path) -> Vec<Bytes> {
        let mut outgoing = SnapshotReader::open(directory, ID).expect("it was built");
        let mut pieces = Vec::new();
        while let Some(chunk) = outgoing.next_chunk().expect("it is whole") {
            pieces.extend(chunk.chunks(1_000).map(Bytes::copy_from_slice));
        }
        pieces
    }

    /// The sending end of the network, and the receiver's thread.
    type Receiving = (mpsc::Sender<Bytes>, JoinHandle<skerry_raftstore::Result<()>>);

    /// Starts a receiver for the bytes that the test sends.
    fn receiving(directory: &Path, store: &RunningStore, data: &RaftSnapshotData) -> Receiving {
        let incoming = SnapshotWriter::begin(directory, ID, data).expect("it is acceptable");
        let (bytes, arriving) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let handle = store.handle();
        (bytes, spawn("receives", move || write_chunks(incoming, &handle, arriving, false)))
    }

    fn send(bytes: &mpsc::Sender<Bytes>, pieces: &[Bytes]) {
        for piece in pieces {
            bytes.blocking_send(piece.clone()).expect("it is taken");
        }
    }

    /// Whether the snapshot may be handed to raft: its file list is written last.
    fn is_complete(directory: &Path) -> bool {
        names(directory).iter().any(|name| name.starts_with("rev_") && name.ends_with(".meta"))
    }

    /// Lists the files in a receiver's directory.
    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).expect("a directory");
        let name = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        entries.map(|entry| name(entry.expect("an entry"))).collect()
    }

    /// Regression test: building, sending and receiving shared one limit, so a receiving store could not send.
    #[test]
    fn sending_and_receiving_are_charged_to_separate_rate_limits() {
        let from = temp_directory();
        let to = temp_directory();
        let sender = empty_store(from.path(), RATE);
        let receiver = empty_store(to.path(), RATE);
        let data = build(from.path());
        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        let (chunks, mut stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let outgoing = SnapshotReader::open(from.path(), ID).expect("built");
        let handle = sender.handle();
        let reading = spawn("sends", move || {
            let moved = AtomicU64::new(0);
            read_chunks(outgoing, first(), &handle, &chunks, &moved)
                .map(|()| moved.load(Ordering::Relaxed))
        });
        let mut size = 0;
        while let Some(chunk) = stream.blocking_recv() {
            size += chunk.data.len() as u64;
            send(&bytes, &[chunk.data]);
        }
        drop(bytes);
        let moved = reading.join().expect("no panic").expect("it is sent");
        assert!(moved >= 2, "the stall check sees progress");
        writing.join().expect("no panic").expect("it is received");
        assert!(is_complete(to.path()) && (20_000..BURST).contains(&size));

        // Taking the burst now has to wait for the bytes charged earlier.
        let owed = |store: &RunningStore| {
            let rates = store.handle().snapshot_rates();
            [&rates.building, &rates.sending, &rates.receiving]
                .map(|limit| rates.take(limit, BURST))
        };
        let nothing = Duration::ZERO;
        let all = Duration::from_micros(size);
        assert_eq!(owed(&sender), [nothing, all, nothing]);
        assert_eq!(owed(&receiver), [nothing, nothing, all]);
        sender.stop();
        receiver.stop();
    }

    #[test]
    fn a_sender_that_pauses_in_the_middle_is_waited_for() {
        let from = temp_directory();
        let to = temp_directory();
        let data = build(from.path());
        let receiver = empty_store(to.path(), 0);
        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        let pieces = pieces(from.path());
        let (one_half, other_half) = pieces.split_at(pieces.len() / 2);

        send(&bytes, one_half);
        assert!(!is_complete(to.path()) && !writing.is_finished(), "half a snapshot is none");

        send(&bytes, other_half);
        drop(bytes);
        writing.join().expect("no panic").expect("nothing was lost by it");
        assert!(is_complete(to.path()));

        receiver.stop();
    }

    #[test]
    fn a_sender_that_disconnects_midway_leaves_no_files_and_the_next_transfer_starts_over() {
        let from = temp_directory();
        let to = temp_directory();
        let data = build(from.path());
        let receiver = empty_store(to.path(), 0);
        let pieces = pieces(from.path());

        for gone_after in [0, 1, pieces.len() / 2, pieces.len() - 1] {
            let (bytes, writing) = receiving(to.path(), &receiver, &data);
            send(&bytes, &pieces[..gone_after]);
            drop(bytes);

            let refused = writing.join().expect("no panic").expect_err("it is not whole");
            assert!(refused.to_string().contains("the stream ended"), "{refused}");
            assert_eq!(names(to.path()), Vec::<String>::new(), "after {gone_after} pieces");
        }

        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        send(&bytes, &pieces);
        drop(bytes);
        writing.join().expect("no panic").expect("it is whole");
        assert!(is_complete(to.path()));

        receiver.stop();
    }

    /// The store stops while the receiver faces hours of waiting for its rate limit.
    #[test]
    fn a_receiver_that_stops_midway_refuses_the_snapshot_and_starts_over_after_a_restart() {
        let from = temp_directory();
        let to = temp_directory();
        let data = build(from.path());
        let pieces = pieces(from.path());
        let receiver = empty_store(to.path(), 1);
        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        send(&bytes, &pieces[..1]);
        receiver.stop();
        let refused = writing.join().expect("no panic").expect_err("it is not whole");
        assert!(refused.to_string().contains("the stream ended"), "{refused}");
        assert!(bytes.is_closed(), "the sender is notified");
        assert_eq!(names(to.path()), Vec::<String>::new());

        let receiver = empty_store(to.path(), 0);
        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        send(&bytes, &pieces);
        drop(bytes);
        writing.join().expect("no panic").expect("it is whole");
        assert!(is_complete(to.path()));
        receiver.stop();
    }

    /// Raft sends the replica nothing else until it gets this result.
    #[test]
    fn a_sender_that_stops_midway_reports_a_failure() {
        let from = temp_directory();
        let sender = empty_store(from.path(), 1);
        build(from.path());
        let outgoing = SnapshotReader::open(from.path(), ID).expect("built");
        let handle = sender.handle();
        let (chunks, mut stream) = mpsc::channel(QUEUED_CHUNKS_MAX);

        let reading = spawn("sends", move || {
            read_chunks(outgoing, first(), &handle, &chunks, &AtomicU64::new(0))
        });
        assert!(stream.blocking_recv().expect("it has begun").message.is_some());

        sender.stop();
        assert!(matches!(reading.join().expect("no panic"), Err(SendError::Stopping)));
        assert!(stream.blocking_recv().is_none(), "nothing more comes");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_receiver_is_abandoned_within_minutes_and_a_slow_one_is_not() {
        let moved = AtomicU64::new(3);
        timeout(Duration::from_secs(150), wait_for_stall(&moved))
            .await
            .expect("the stall is detected in time");

        let moves = async {
            for _ in 0..100 {
                tokio::time::sleep(Duration::from_secs(50)).await;
                moved.fetch_add(1, Ordering::Relaxed);
            }
        };
        tokio::select! {
            () = wait_for_stall(&moved) => panic!("it moves all the time"),
            () = moves => {}
        }
    }

    /// A running [`receive`]: the sending end of its chunks, and its task.
    type Transfer =
        (mpsc::Sender<SnapshotChunk>, tokio::task::JoinHandle<Result<(), SnapshotRefusal>>);

    /// Starts to receive the snapshot with these files, and sends its first chunk.
    fn begin_transfer(store: &RunningStore, data: &RaftSnapshotData) -> Transfer {
        let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let first = SnapshotChunk { message: Some(offered(data)), data: Bytes::new() };
        chunks.try_send(first).expect("there is space for one");

        let handle = store.handle();
        let task =
            async move { receive(StoreId::new(1), &handle, &discard_logger(), stream).await };
        (chunks, tokio::spawn(task))
    }

    /// The message that brings the snapshot with these files.
    fn offered(data: &RaftSnapshotData) -> RaftMessage {
        let mut message = raft::eraftpb::Message::default();
        message.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
        let snapshot = message.mut_snapshot();
        snapshot.data = data.encode_to_vec().into();
        snapshot.mut_metadata().term = ID.term;
        snapshot.mut_metadata().index = ID.index;
        RaftMessage {
            region_id: ID.region_id,
            to_peer: Some(metapb::Peer { id: 71, store_id: 1, ..Default::default() }),
            message: message.write_to_bytes().expect("a message has a form").into(),
            ..Default::default()
        }
    }

    /// Transfer slots are few, and a connection can live forever.
    #[tokio::test]
    async fn a_sender_that_falls_silent_loses_its_place() {
        let from = temp_directory();
        let to = temp_directory();
        let data = build(from.path());
        let receiver = empty_store(to.path(), 0);

        let (chunks, answer) = begin_transfer(&receiver, &data);
        let manager = receiver.handle().snapshots();
        wait_until("it has a place", || manager.count(Activity::Receiving) == 1).await;
        let time = PausedTime::new();
        time.advance(Duration::from_secs(30)).await;
        assert_eq!(manager.count(Activity::Receiving), 1, "it may be slow");
        time.advance(Duration::from_secs(120)).await;
        wait_until("it has none", || manager.count(Activity::Receiving) == 0).await;
        let refused = answer.await.expect("no panic").expect_err("it was not sent");
        assert!(matches!(refused, SnapshotRefusal::Stalled), "{refused}");
        drop(chunks);
        receiver.stop();
    }

    #[tokio::test]
    async fn a_snapshot_is_refused_if_it_does_not_fit_and_aborted_if_space_runs_out() {
        let from = temp_directory();
        let to = temp_directory();
        let data = build(from.path());
        let receiver = empty_store(to.path(), 0);
        let space = receiver.handle().disk_space().clone();

        let size = data.file_size;
        space.set_snapshot_space(SnapshotSpace { free_bytes: size - 1, compaction_bytes: size });
        let (_chunks, answer) = begin_transfer(&receiver, &data);
        let refused = answer.await.expect("no panic").expect_err("it does not fit");
        assert!(matches!(refused, SnapshotRefusal::NoSpace), "{refused}");

        space.set_snapshot_space(SnapshotSpace { free_bytes: size, compaction_bytes: 0 });
        let (chunks, answer) = begin_transfer(&receiver, &data);
        let manager = receiver.handle().snapshots();
        wait_until("it has begun", || manager.count(Activity::Receiving) == 1).await;

        space.set_snapshot_space(SnapshotSpace { free_bytes: 0, compaction_bytes: size });
        let piece = SnapshotChunk { message: None, data: pieces(from.path()).remove(0) };
        chunks.send(piece).await.expect("it is open");
        drop(chunks);
        let aborted = answer.await.expect("no panic").expect_err("the space is gone");
        assert!(matches!(aborted, SnapshotRefusal::NoSpace), "{aborted}");
        wait_until("its files are gone", || names(to.path()).is_empty()).await;
        receiver.stop();
    }
}
