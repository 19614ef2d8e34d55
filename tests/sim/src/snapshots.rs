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

/// The percentage of transfers during the dangerous phase in which the receiver loses power.
const POWER_LOSS_PERCENT: u64 = 2;

/// How a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferResult {
    /// The receiver took it.
    Arrived,
    /// The sender no longer has it, or the receiver rejects it.
    Failed,
    /// The receiver noticed the corruption.
    Refused,
    /// The receiver took it in spite of the corruption.
    AcceptedCorrupted,
    /// The receiver has lost power.
    PowerLost,
}

/// Transfers the files of the snapshot that `message` announces.
pub(super) fn transfer_snapshot(
    from: &Disk,
    to: &Disk,
    message: &RaftMessage,
    is_dangerous: bool,
    rng: &mut Rng,
) -> TransferResult {
    let (id, data) = from_message(message).expect("only snapshots are carried");
    if is_dangerous
        && rng.percent(POWER_LOSS_PERCENT)
        && transfer_partially(from, to, message, rng).is_ok()
    {
        return TransferResult::PowerLost;
    }
    let is_corrupted = rng.percent(CORRUPTION_PERCENT);
    let outcome = SnapshotWriter::begin(to.snapshot_directory(), id, &data).and_then(|incoming| {
        let outgoing = SnapshotReader::open(from.snapshot_directory(), id)?;
        stream(outgoing, incoming, to.is_full(), is_corrupted.then_some(rng))
    });
    match (outcome, is_corrupted) {
        (Ok(true), _) => TransferResult::AcceptedCorrupted,
        (Ok(false), _) => TransferResult::Arrived,
        (Err(_), true) => TransferResult::Refused,
        (Err(_), false) => TransferResult::Failed,
    }
}

/// Transfers some of the bytes and leaves the partial files behind, which `SnapshotWriter` normally removes when dropped.
fn transfer_partially(from: &Disk, to: &Disk, message: &RaftMessage, rng: &mut Rng) -> Result<()> {
    // `SnapshotUnchecked` applies only to transfers that can complete.
    let _suspended = plant(&SWITCH, None);
    let (id, data) = from_message(message).expect("only snapshots are carried");
    let mut incoming = SnapshotWriter::begin(to.snapshot_directory(), id, &data)?;
    let mut outgoing = SnapshotReader::open(from.snapshot_directory(), id)?;
    for _ in 0..rng.between(1, 3) {
        let Some(chunk) = outgoing.next_chunk()? else { break };
        incoming.write(&chunk[..rng.index(chunk.len() + 1)])?;
    }
    let remains = to.unfinished_files().into_iter().map(|path| (std::fs::read(&path), path));
    let remains: Vec<_> = remains.collect();
    drop(incoming);
    for (bytes, path) in remains {
        std::fs::write(path, bytes.expect("it was there")).expect("there is space");
    }
    Ok(())
}

/// Transfers the bytes. Returns whether any were corrupted.
fn stream(
    mut outgoing: SnapshotReader,
    mut incoming: SnapshotWriter,
    is_full: bool,
    mut corruption: Option<&mut Rng>,
) -> Result<bool> {
    let mut is_corrupted = false;
    while let Some(chunk) = outgoing.next_chunk()? {
        let mut bytes = chunk.to_vec();
        if let Some(rng) = &mut corruption
            && !is_corrupted
            && rng.percent(30)
        {
            is_corrupted = true;
            corrupt_chunk(&mut bytes, rng);
        }
        if is_full && !incoming.is_complete() {
            let reason = "no space left on device".to_string();
            return Err(Error::Engine { operation: "a received table", reason });
        }
        incoming.write(&bytes)?;
    }
    incoming.finish()?;
    Ok(is_corrupted)
}

/// Corrupts a chunk. A chunk is usually a whole table in the memory engine's format, which ends with a checksum.
fn corrupt_chunk(bytes: &mut Vec<u8>, rng: &mut Rng) {
    match rng.below(3) {
        0 => bytes.truncate(rng.index(bytes.len())),
        1 => flip_bit(bytes, rng),
        // Corruption that predates the engine's checksum: only the snapshot's own checksum can detect it.
        _ => {
            let end = bytes.len().saturating_sub(4).max(1);
            flip_bit(&mut bytes[..end], rng);
            let checksum = crc32fast::hash(&bytes[..end]).to_be_bytes();
            let length = checksum.len().min(bytes.len() - end);
            bytes[end..end + length].copy_from_slice(&checksum[..length]);
        }
    }
}

fn flip_bit(bytes: &mut [u8], rng: &mut Rng) {
    let place = rng.index(bytes.len());
    bytes[place] ^= 1 << rng.below(8);
}
