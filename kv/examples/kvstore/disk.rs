//! Raft's durable state: a file of records, and an in-memory copy that raft reads.
//!
//! The first record is the newest snapshot; the rest are entries and hard states (term and vote). Each snapshot
//! replaces the file atomically. So a crash can tear only the last record, which was never acknowledged.
//!
//! What it does not do: checksum records, as a real log must. A record is a line of JSON.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::storage::MemStorage;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use serde::{Deserialize, Serialize};

use super::{MEMBERS, Result};

/// Entries kept in memory below the snapshot index, for members that lag only a little.
const KEPT_ENTRIES: u64 = 5;

/// One member's raft log, hard state and snapshot.
pub(super) struct Disk {
    path: PathBuf,
    file: File,
    /// The in-memory copy of the entries and the hard state.
    memory: MemStorage,
    /// The newest snapshot; its index is 0 if there is none.
    snapshot: Snapshot,
}

/// A line of the file, holding one of raft's protobuf messages.
#[derive(Serialize, Deserialize)]
enum Record {
    Snapshot(Vec<u8>),
    Entry(Vec<u8>),
    State(Vec<u8>),
}

impl Disk {
    /// Recovers the state in `directory`, or creates an empty one.
    pub(super) fn open(directory: &Path) -> Result<Disk> {
        fs::create_dir_all(directory)?;
        let path = directory.join("log");
        let memory = MemStorage::new_with_conf_state((MEMBERS.to_vec(), vec![]));
        let snapshot = if path.exists() {
            replay(&fs::read(&path)?, &memory)
                .map_err(|error| format!("the log {} is corrupted: {error}", path.display()))?
        } else {
            Snapshot::default()
        };

        // Rewriting the file removes a torn last record, so that new records do not follow it.
        let file = rewrite_file(&path, &snapshot, &memory)?;
        Ok(Disk { path, file, memory, snapshot })
    }

    pub(super) fn latest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Appends and syncs entries, which may overwrite earlier ones, and the term, vote and commit index.
    pub(super) fn append(&mut self, entries: &[Entry], state: Option<&HardState>) -> Result<()> {
        let mut lines = Vec::new();
        for entry in entries {
            encode_record(&mut lines, &Record::Entry(entry.write_to_bytes()?))?;
        }
        self.memory.wl().append(entries)?;
        if let Some(state) = state {
            encode_record(&mut lines, &Record::State(state.write_to_bytes()?))?;
            self.memory.wl().set_hardstate(state.clone());
        }

        if !lines.is_empty() {
            self.file.write_all(&lines)?;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Advances the commit index in memory. It reaches the disk with a later write; if it is lost, raft learns it
    /// again.
    pub(super) fn commit(&mut self, index: u64) {
        self.memory.wl().mut_hard_state().commit = index;
    }

    /// Replaces the log with a snapshot from the leader.
    pub(super) fn install(&mut self, snapshot: &Snapshot, state: Option<&HardState>) -> Result<()> {
        self.memory.wl().apply_snapshot(snapshot.clone())?;
        if let Some(state) = state {
            self.memory.wl().set_hardstate(state.clone());
        }
        self.replace_snapshot(snapshot.clone())
    }

    /// Saves `map` as the snapshot at `index`, and truncates the log.
    pub(super) fn save(&mut self, index: u64, map: Vec<u8>) -> Result<()> {
        let mut snapshot = Snapshot { data: map.into(), ..Snapshot::default() };
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = self.memory.term(index)?;
        snapshot.mut_metadata().mut_conf_state().voters = MEMBERS.to_vec();

        self.memory.wl().compact(index.saturating_sub(KEPT_ENTRIES))?;
        self.replace_snapshot(snapshot)
    }

    fn replace_snapshot(&mut self, snapshot: Snapshot) -> Result<()> {
        self.file = rewrite_file(&self.path, &snapshot, &self.memory)?;
        self.snapshot = snapshot;
        Ok(())
    }
}

/// Writes a new file with the snapshot and the entries after it. A crash leaves either the old file or the new one.
fn rewrite_file(path: &Path, snapshot: &Snapshot, memory: &MemStorage) -> Result<File> {
    let mut lines = Vec::new();
    encode_record(&mut lines, &Record::Snapshot(snapshot.write_to_bytes()?))?;
    let first_index = snapshot.get_metadata().index + 1;
    let end_index = memory.last_index()? + 1;
    let entries = if first_index < end_index {
        memory.entries(first_index, end_index, None, GetEntriesContext::empty(false))?
    } else {
        Vec::new()
    };
    for entry in entries {
        encode_record(&mut lines, &Record::Entry(entry.write_to_bytes()?))?;
    }
    encode_record(&mut lines, &Record::State(memory.rl().hard_state().write_to_bytes()?))?;

    // Sync the contents before the rename exposes them, then sync the directory to make the rename durable.
    let temporary_path = path.with_extension("tmp");
    let mut file = File::create(&temporary_path)?;
    file.write_all(&lines)?;
    file.sync_all()?;
    fs::rename(&temporary_path, path)?;
    File::open(path.parent().ok_or("the log has no parent directory")?)?.sync_all()?;
    Ok(file)
}

/// Appends `record` to `lines` as one line of JSON.
fn encode_record(lines: &mut Vec<u8>, record: &Record) -> Result<()> {
    serde_json::to_writer(&mut *lines, record)?;
    lines.push(b'\n');
    Ok(())
}

/// Loads the file into `memory`, skipping a torn last line. Returns the snapshot.
fn replay(file: &[u8], memory: &MemStorage) -> Result<Snapshot> {
    let mut snapshot = None;
    let lines = file.split_inclusive(|byte| *byte == b'\n');
    for line in lines.filter(|line| line.ends_with(b"\n")) {
        match serde_json::from_slice(line)? {
            Record::Snapshot(bytes) => {
                let newest = snapshot.insert(Snapshot::parse_from_bytes(&bytes)?);
                if newest.get_metadata().index > 0 {
                    memory.wl().apply_snapshot(newest.clone())?;
                }
            }
            Record::Entry(bytes) => memory.wl().append(&[Entry::parse_from_bytes(&bytes)?])?,
            Record::State(bytes) => memory.wl().set_hardstate(HardState::parse_from_bytes(&bytes)?),
        }
    }
    snapshot.ok_or("the snapshot record is missing".into())
}

/// Delegates to `MemStorage`, except for the snapshot, whose data `MemStorage` does not keep.
impl Storage for Disk {
    fn initial_state(&self) -> raft::Result<RaftState> {
        self.memory.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.memory.entries(low, high, bytes_max, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.memory.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.memory.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.memory.last_index()
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.snapshot.get_metadata().index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}
