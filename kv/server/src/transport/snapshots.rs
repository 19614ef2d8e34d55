//! Sends and receives raft snapshots: the `Snapshot` RPC.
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
//! `a_sender_that_goes_in_the_middle_leaves_nothing_and_the_next_one_begins_anew`.
//!
//! What it does not do: it does not interpret snapshots (see `raftstore/src/snapshot`), and it never retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_client::grpc::describe_status;
use skerry_proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::snapshot::{self, Activity, SnapshotReader, SnapshotWriter};
use skerry_raftstore::store::SnapshotPrecheck;
use skerry_raftstore::store::threads::StoreHandle;
use slog::{Logger, info, warn};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::transport::TransportState;

/// Chunks that may wait between disk and network, on either side.
const QUEUED_CHUNKS_MAX: usize = 2;

/// A transfer fails after this long without progress. The response to the last chunk waits for all files to sync.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const STALLED: &str = "the snapshot has stalled for a minute";

/// Sends the snapshot in `message`, and reports the result to raft.
pub(super) async fn send(shared: Arc<TransportState>, message: RaftMessage) {
    let Some(store) = shared.store() else { return };
    let (region_id, to) = (RegionId::new(message.region_id), message.to_peer.unwrap_or_default());
    let report = |arrived| store.report_snapshot_sent(region_id, PeerId::new(to.id), arrived);
    send_and_report(&shared, &store, message, report).await;
}

/// Sends the snapshot, and always calls `report` with whether it arrived.
pub(super) async fn send_and_report(
    shared: &TransportState,
    store: &StoreHandle,
    message: RaftMessage,
    report: impl FnOnce(bool),
) {
    let (region_id, to) = (message.region_id, message.to_peer.unwrap_or_default());
    let sent = try_send(shared, store, message).await;
    match &sent {
        Ok(()) => info!(shared.logger, "a snapshot has arrived";
            "region" => region_id, "store" => to.store_id),
        Err(reason) => {
            // The address may now belong to another store.
            shared.resolver.invalidate(to.store());
            warn!(shared.logger, "a snapshot was not sent; raft will try again";
                "region" => region_id, "store" => to.store_id, "reason" => reason);
        }
    }
    report(sent.is_ok());
}

async fn try_send(
    shared: &TransportState,
    store: &StoreHandle,
    message: RaftMessage,
) -> Result<(), String> {
    let (id, _) = snapshot::from_message(&message).ok_or("the message lists no files")?;
    let manager = store.snapshots();
    let registration = manager.register(id, Activity::Sending).map_err(|busy| busy.to_string())?;
    let outgoing = {
        let directory = manager.directory().to_path_buf();
        let opened = spawn_blocking(move || SnapshotReader::open(&directory, id)).await;
        opened.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?
    };
    let mut client = shared.connect(message.to_peer.unwrap_or_default().store()).await?;
    let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let first = SnapshotChunk { message: Some(message), data: Bytes::new() };
    let moved = Arc::new(AtomicU64::new(0));
    let reading = spawn_blocking({
        let (store, moved) = (store.clone(), Arc::clone(&moved));
        move || read_chunks(outgoing, first, &store, &chunks, &moved)
    });
    let answer = tokio::select! {
        answer = client.snapshot(shared.request(ReceiverStream::new(stream))) => answer,
        () = wait_for_stall(&moved) => Err(Status::deadline_exceeded(STALLED)),
    };
    let read = reading.await.map_err(|error| error.to_string())?;
    drop(registration);
    // Report a read error first: it explains why the stream ended early.
    read?;
    answer.map(|_| ()).map_err(|status| describe_status(&status))
}

/// Resolves when `moved` has not changed for [`STALL_TIMEOUT`].
async fn wait_for_stall(moved: &AtomicU64) {
    let mut seen = LastProgress::default();
    while seen.has_advanced(moved.load(Ordering::Relaxed)) {
        tokio::time::sleep(STALL_TIMEOUT).await;
    }
}

/// A transfer's progress at the last check.
#[derive(Default)]
struct LastProgress(Option<u64>);

impl LastProgress {
    fn has_advanced(&mut self, to: u64) -> bool {
        self.0.replace(to) != Some(to)
    }
}

/// Reads the files into the stream, counting sent chunks in `moved`. Returns `Ok` early if the stream closes.
fn read_chunks(
    mut outgoing: SnapshotReader,
    first: SnapshotChunk,
    store: &StoreHandle,
    chunks: &mpsc::Sender<SnapshotChunk>,
    moved: &AtomicU64,
) -> Result<(), String> {
    let rates = store.snapshot_rates();
    let is_low_priority = first.message.as_ref().is_some_and(|it| it.is_low_priority);
    let mut next = Some(first);
    while let Some(chunk) = next {
        if chunks.blocking_send(chunk).is_err() {
            return Ok(());
        }
        moved.fetch_add(1, Ordering::Relaxed);
        let data = outgoing.next_chunk().map_err(|error| error.to_string())?;
        let size = data.as_ref().map_or(0, Bytes::len);
        if !store.sleep_unless_stopped(rates.take_for_transfer(
            &rates.sending,
            size as u64,
            is_low_priority,
        )) {
            return Err("the store stops".to_string());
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
    mut stream: Streaming<SnapshotChunk>,
) -> Result<Response<Done>, Status> {
    let first = stream.message().await?.unwrap_or_default();
    let invalid = |reason| Err(Status::invalid_argument(reason));
    let Some(message) = first.message else {
        return invalid("the first chunk of a snapshot must carry the message");
    };
    if message.to_peer.unwrap_or_default().store() != store_id {
        return invalid("the snapshot is for another store");
    }
    let Some((id, data)) = snapshot::from_message(&message) else {
        return invalid("the message carries no snapshot");
    };
    let offer = store.precheck_snapshot(&message);
    match offer.map_err(|error| Status::internal(error.to_string()))? {
        SnapshotPrecheck::Needed => {}
        SnapshotPrecheck::AlreadyApplied => {
            store.receive([message]);
            return Ok(Response::new(Done {}));
        }
        SnapshotPrecheck::StaleTerm => {
            return Err(Status::failed_precondition("the replica knows a newer leader"));
        }
    }
    check_space(store, data.file_size)?;
    let manager = store.snapshots();
    let registration = manager.register(id, Activity::Receiving);
    let registration = registration.map_err(|busy| Status::resource_exhausted(busy.to_string()))?;
    let (chunks, arriving) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let writing = spawn_blocking({
        let (directory, store) = (manager.directory().to_path_buf(), store.clone());
        move || {
            let incoming = SnapshotWriter::begin(&directory, id, &data)?;
            write_chunks(incoming, &store, arriving, message.is_low_priority)?;
            // The writer holds the registration: the sender may disconnect at any time, and another may connect.
            Ok::<_, skerry_raftstore::Error>(registration)
        }
    });
    let overdue = || Status::deadline_exceeded(STALLED);
    while let Some(chunk) =
        timeout(STALL_TIMEOUT, stream.message()).await.map_err(|_| overdue())??
    {
        // Other snapshots, or another program, may have taken the space since. The writer removes the partial files.
        check_space(store, chunk.data.len() as u64)?;
        if chunks.send(chunk.data).await.is_err() {
            // The writer has exited; its result is handled below.
            break;
        }
    }
    drop(chunks);
    match writing.await.map_err(|error| Status::internal(error.to_string()))? {
        Ok(registration) => {
            store.receive([message]);
            drop(registration);
            Ok(Response::new(Done {}))
        }
        Err(error) => {
            warn!(logger, "a snapshot was refused"; "snapshot" => %id, "reason" => %error);
            Err(Status::failed_precondition(error.to_string()))
        }
    }
}

/// Fails if the disk cannot take `bytes` more of a snapshot.
fn check_space(store: &StoreHandle, bytes: u64) -> Result<(), Status> {
    if bytes > store.disk_space().snapshot_bytes_max() {
        return Err(Status::resource_exhausted("there is no space for the snapshot"));
    }
    Ok(())
}

fn write_chunks(
    mut incoming: SnapshotWriter,
    store: &StoreHandle,
    mut arriving: mpsc::Receiver<Bytes>,
    is_low_priority: bool,
) -> skerry_raftstore::Result<()> {
    let rates = store.snapshot_rates();
    while !incoming.is_complete()
        && let Some(bytes) = arriving.blocking_recv()
    {
        if !store.sleep_unless_stopped(rates.take_for_transfer(
            &rates.receiving,
            bytes.len() as u64,
            is_low_priority,
        )) {
            // The incomplete files are removed.
            break;
        }
        incoming.write(&bytes)?;
    }
    incoming.finish()
}

#[cfg(test)]
mod tests;
