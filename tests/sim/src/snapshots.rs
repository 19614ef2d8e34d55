//! Snapshot transfers between stores. A byte may be corrupted or the tail may be missing, and the receiver has to
//! notice. It may also lose power midway and find a torn file after the restart.

use skerry_base::planted::plant;
use skerry_base::random::Rng;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::planted::SWITCH;
use skerry_raftstore::snapshot::{SnapshotReader, SnapshotWriter, from_message};
use skerry_raftstore::{Error, Result};

use super::disk::Disk;

/// The percentage of transfers that may be corrupted.
const CORRUPTION_PERCENT: u64 = 4;

/// The percentage of transfers during the fault phase in which the receiver loses power.
const POWER_LOSS_PERCENT: u64 = 2;

/// How a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferResult {
    /// The receiver accepted the intact snapshot.
    Arrived,
    /// The sender no longer has the snapshot, or the receiver could not store it.
    Failed,
    /// The receiver noticed the corruption.
    Refused,
    /// The receiver accepted the snapshot in spite of the corruption.
    AcceptedCorrupted,
    /// The receiver has lost power.
    PowerLost,
}

/// Transfers the files of the snapshot that `message` announces.
pub(super) fn transfer_snapshot(
    from: &Disk,
    to: &Disk,
    message: &RaftMessage,
    may_lose_power: bool,
    rng: &mut Rng,
) -> TransferResult {
    let (id, data) = from_message(message).expect("the message is a snapshot");
    if may_lose_power
        && rng.percent(POWER_LOSS_PERCENT)
        && transfer_partially(from, to, message, rng).is_ok()
    {
        return TransferResult::PowerLost;
    }

    let may_corrupt = rng.percent(CORRUPTION_PERCENT);
    let outcome = SnapshotWriter::begin(to.snapshot_directory(), id, &data).and_then(|writer| {
        let reader = SnapshotReader::open(from.snapshot_directory(), id)?;
        stream(reader, writer, to.is_full(), may_corrupt.then_some(rng))
    });
    match outcome {
        Ok(was_corrupted) if was_corrupted => TransferResult::AcceptedCorrupted,
        Ok(_) => TransferResult::Arrived,
        Err(_) if may_corrupt => TransferResult::Refused,
        Err(_) => TransferResult::Failed,
    }
}

/// Transfers some of the bytes and leaves the partial files behind, as a power loss would.
fn transfer_partially(from: &Disk, to: &Disk, message: &RaftMessage, rng: &mut Rng) -> Result<()> {
    // The planted bug `SnapshotUnchecked` applies only to transfers that can complete.
    let _suspended = plant(&SWITCH, None);

    let (id, data) = from_message(message).expect("the message is a snapshot");
    let mut writer = SnapshotWriter::begin(to.snapshot_directory(), id, &data)?;
    let mut reader = SnapshotReader::open(from.snapshot_directory(), id)?;
    for _ in 0..rng.between(1, 3) {
        let Some(chunk) = reader.next_chunk()? else { break };
        writer.write(&chunk[..rng.index(chunk.len() + 1)])?;
    }

    // Dropping the writer removes its partial files, so save them first and put them back afterwards.
    let mut partial_files = Vec::new();
    for path in to.unfinished_files() {
        let bytes = std::fs::read(&path).expect("the file exists");
        partial_files.push((path, bytes));
    }
    drop(writer);
    for (path, bytes) in partial_files {
        std::fs::write(path, bytes).expect("failed to restore a partial file");
    }
    Ok(())
}

/// Copies all chunks. If `corruption_rng` is given, one of them may be corrupted. Returns whether that happened.
fn stream(
    mut reader: SnapshotReader,
    mut writer: SnapshotWriter,
    is_full: bool,
    mut corruption_rng: Option<&mut Rng>,
) -> Result<bool> {
    let mut is_corrupted = false;
    while let Some(chunk) = reader.next_chunk()? {
        let mut bytes = chunk.to_vec();
        if let Some(rng) = &mut corruption_rng
            && !is_corrupted
            && rng.percent(30)
        {
            is_corrupted = true;
            corrupt_chunk(&mut bytes, rng);
        }

        if is_full && !writer.is_complete() {
            let reason = "no space left on device".to_string();
            return Err(Error::Engine { operation: "a received table", reason });
        }
        writer.write(&bytes)?;
    }

    writer.finish()?;
    Ok(is_corrupted)
}

/// Corrupts a chunk. A chunk is usually a whole table in the memory engine's format, which ends with a checksum.
fn corrupt_chunk(bytes: &mut Vec<u8>, rng: &mut Rng) {
    match rng.below(3) {
        0 => bytes.truncate(rng.index(bytes.len())),
        1 => flip_bit(bytes, rng),
        // Corruption that predates the engine's checksum: only the snapshot's own checksum can detect it.
        _ => {
            let payload_end = bytes.len().saturating_sub(4).max(1);
            flip_bit(&mut bytes[..payload_end], rng);
            let checksum = crc32fast::hash(&bytes[..payload_end]).to_be_bytes();
            let length = checksum.len().min(bytes.len() - payload_end);
            bytes[payload_end..payload_end + length].copy_from_slice(&checksum[..length]);
        }
    }
}

fn flip_bit(bytes: &mut [u8], rng: &mut Rng) {
    let index = rng.index(bytes.len());
    bytes[index] ^= 1 << rng.below(8);
}
