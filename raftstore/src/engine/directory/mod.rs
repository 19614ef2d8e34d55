//! Creates, locks and identifies a data directory, which holds all of a process's persistent state.
//!
//! ```text
//! LOCK                   held by the process that has the directory open
//! skerry-manifest.toml   what the directory is (see `manifest`)
//! data/                  the data engine
//! raft/raft-engine/      the raft log, in the engine that the manifest names;
//! raft/rocksdb/          a scheduler has none
//! */skerry-owner         in data/ and raft/: the store they belong to, with a copy (see `owner`)
//! ```
//!
//! Opening takes these steps, and writes no state until the directory's owner is known:
//!
//! 1. create any missing directories and take the lock; release the [reserve file](ReserveFile) if the disk is full;
//! 2. read the manifest, or write one if the directory is new;
//! 3. refuse a directory with the wrong format, kind or cluster, with missing data, or with another store's
//!    subdirectory.
//!
//! The log engine is chosen when the directory is created, and never changes.
//!
//! **Invariant.** Once a directory has an identity, a missing engine is an error: a store that lost its votes and
//! acknowledged writes must not rejoin under its old id. Checked by
//! `engines_without_a_manifest_and_a_manifest_without_engines_are_refused` and
//! `a_used_store_never_starts_without_its_log`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::disk::{DiskStats, ReserveFile};
use super::files;
use super::log::LogEngine;
use super::log::raft_engine::RaftEngineLog;
use super::log::rocks::RocksLog;
use crate::config::{RaftEngineConfig, RocksConfig};
use crate::engine::format;
use crate::{Error, Result};
pub use manifest::Manifest;
pub use owner::{DirectoryOwner, owner_of};

mod manifest;
mod owner;

/// Name of the manifest.
pub const MANIFEST: &str = "skerry-manifest.toml";
/// Name of the lock file. It is never removed, since two processes could then lock different files of this name.
pub const LOCK: &str = "LOCK";

/// What kind of process a directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DirectoryKind {
    /// The placement driver.
    Scheduler,
    Store,
}

/// Whether the directory's data is replicated through raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicationMode {
    /// Writes go directly to the data engine: a single scheduler.
    Standalone,
    /// Writes go through a raft log first.
    Replicated,
}

/// The engine that holds the raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogEngineKind {
    /// There is no log.
    None,
    RaftEngine,
    /// A dedicated RocksDB instance.
    Rocksdb,
}

impl LogEngineKind {
    /// The engine that the configuration selects.
    pub fn from_config(config: &RaftEngineConfig) -> LogEngineKind {
        if config.enable { LogEngineKind::RaftEngine } else { LogEngineKind::Rocksdb }
    }

    /// Returns the name of the engine's directory below `raft/`.
    fn directory_name(self) -> &'static str {
        match self {
            LogEngineKind::None => unreachable!("a directory without a log has no log directory"),
            LogEngineKind::RaftEngine => "raft-engine",
            LogEngineKind::Rocksdb => "rocksdb",
        }
    }
}

/// How a process intends to use a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryPurpose {
    pub kind: DirectoryKind,
    pub mode: ReplicationMode,
    /// The log engine for a new directory. An existing one keeps its own.
    pub log: LogEngineKind,
}

impl DirectoryPurpose {
    /// An unreplicated scheduler.
    pub const SCHEDULER: DirectoryPurpose = DirectoryPurpose {
        kind: DirectoryKind::Scheduler,
        mode: ReplicationMode::Standalone,
        log: LogEngineKind::None,
    };

    /// A store that replicates, with the log engine that `config` names.
    pub fn replicated_store(config: &RaftEngineConfig) -> DirectoryPurpose {
        DirectoryPurpose {
            kind: DirectoryKind::Store,
            mode: ReplicationMode::Replicated,
            log: LogEngineKind::from_config(config),
        }
    }
}

/// The directory's owner. Each field is set once, when it becomes known, and never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryIdentity {
    /// Known once the cluster is bootstrapped.
    pub cluster_id: Option<u64>,
    /// Known once the scheduler has assigned it.
    pub store_id: Option<u64>,
    /// 1 or 2, fixed when the cluster is bootstrapped.
    pub api_version: Option<u32>,
}

/// An open data directory. The lock is held until this is dropped, which must be after its engines.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    /// The manifest as it is on disk; changed only by replacing the file first.
    manifest: Mutex<Manifest>,
    _lock: File,
}

impl DataDirectory {
    /// Opens `path` for `purpose`, creating it if nothing is there.
    pub fn open(path: &Path, purpose: DirectoryPurpose) -> Result<DataDirectory> {
        create(path)?;
        let lock = lock(path)?;
        release_reserve_if_full(path)?;

        let manifest_path = path.join(MANIFEST);
        let manifest = match fs::read(&manifest_path) {
            Ok(bytes) => Manifest::decode(&bytes, &manifest_path)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => init_manifest(path, purpose)?,
            Err(error) => return Err(io_error(&manifest_path, error)),
        };

        check_purpose(path, &manifest, purpose)?;
        prepare_data(path, &manifest)?;
        owner::check(path, &manifest.identity)?;
        Ok(DataDirectory { path: path.to_path_buf(), manifest: Mutex::new(manifest), _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The data engine's directory, which always exists.
    pub fn data_path(&self) -> PathBuf {
        self.path.join("data")
    }

    pub fn manifest(&self) -> Manifest {
        self.manifest.lock().clone()
    }

    /// Checks `identity` against the recorded one and records any new fields. On a mismatch, the error names the
    /// directory's real owner. Call this only after opening the data engine: from then on, the directory cannot be
    /// opened without the engine's files.
    pub fn ensure_identity(&self, identity: DirectoryIdentity) -> Result<()> {
        let mut manifest = self.manifest();
        let recorded = manifest.identity;
        let merged = DirectoryIdentity {
            cluster_id: self.reconcile(recorded.cluster_id, identity.cluster_id, |recorded, requested| {
                format!(
                    "it belongs to cluster {recorded}, the scheduler says {requested}; start the scheduler of \
                     that cluster, or choose another --data-dir"
                )
            })?,
            store_id: self.reconcile(recorded.store_id, identity.store_id, |recorded, requested| {
                format!("it belongs to store {recorded}, not to store {requested}; choose another --data-dir")
            })?,
            api_version: self.reconcile(recorded.api_version, identity.api_version, |recorded, requested| {
                format!(
                    "it was bootstrapped with API version {recorded} and that cannot change to {requested}; \
                     start with --api-version {recorded}, or choose another --data-dir"
                )
            })?,
        };

        if merged == recorded {
            return Ok(());
        }

        // The owner files come first, so that they exist once the manifest has an identity.
        owner::write(&self.path, &merged)?;
        manifest.identity = merged;
        self.replace_manifest(manifest)
    }

    /// Records that the directory may hold `format` from now on, so that older programs refuse it. Never lowers it.
    pub fn raise_format(&self, format: u32) -> Result<()> {
        let manifest = self.manifest();
        if format <= manifest.format || format > format::NEWEST {
            return Ok(());
        }
        self.replace_manifest(Manifest { format, ..manifest })
    }

    /// Deletes all data of a store whose replicas were removed from their regions. It joins as a new store at its next
    /// start. Until the last step the directory is refused as corrupted, and still names its owner.
    pub fn wipe(path: &Path, purpose: DirectoryPurpose) -> Result<()> {
        let _lock = lock(path)?;

        // Removing `CURRENT` first makes `open` refuse a directory that is only partly wiped.
        files::remove_file(&path.join("data/CURRENT")).map_err(|error| io_error(path, error))?;
        for name in ["raft", "snapshots"] {
            files::remove_directory(&path.join(name)).map_err(|error| io_error(path, error))?;
        }

        // The new manifest has no identity, so the next `open` discards the rest of `data/`.
        write_first_manifest(path, purpose)?;
        Ok(())
    }

    /// Opens the raft log in the engine that the manifest names, whichever one `raft_engine` selects. Only for
    /// replicated stores.
    pub fn open_log(
        &self,
        raft_engine: &RaftEngineConfig,
        rocks: &RocksConfig,
    ) -> Result<Arc<dyn LogEngine>> {
        let kind = self.manifest().log;
        self.check_log_exists(kind)?;

        // Release 0.2.0 could move a log to the other engine. If that was interrupted, the engine that the manifest
        // names has the whole log, and the other one has a copy that is not needed.
        let unused = self.log_path(match kind {
            LogEngineKind::RaftEngine => LogEngineKind::Rocksdb,
            _ => LogEngineKind::RaftEngine,
        });
        files::remove_directory(&unused).map_err(|error| io_error(&unused, error))?;

        let disk = DiskStats::for_path(&self.path).map_err(|error| io_error(&self.path, error))?;
        let raft_engine = &raft_engine.clone().scaled_for_disk(disk.capacity);
        let rocks = &rocks.clone().scaled_for_disk(disk.capacity);
        self.open_log_engine(kind, raft_engine, rocks)
    }

    /// A store that has joined a cluster must have a log. Without it, the store could vote twice in one term.
    fn check_log_exists(&self, kind: LogEngineKind) -> Result<()> {
        let path = self.log_path(kind);
        let is_empty = match fs::read_dir(&path) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(io_error(&path, error)),
        };
        let is_new_store = self.manifest().identity == DirectoryIdentity::default();
        if is_new_store || !is_empty {
            return Ok(());
        }

        Err(Error::corrupted_file(
            &path,
            format!(
                "the raft log is missing although {MANIFEST} says that the directory was used; restore it \
                 from a copy, or let the cluster replace this store with a new one"
            ),
        ))
    }

    /// Opens the log in the engine `kind`, creating it if needed.
    fn open_log_engine(
        &self,
        kind: LogEngineKind,
        raft_engine: &RaftEngineConfig,
        rocks: &RocksConfig,
    ) -> Result<Arc<dyn LogEngine>> {
        let parent = self.path.join("raft");
        files::create_directory(&parent).map_err(|error| io_error(&parent, error))?;

        let path = self.log_path(kind);
        Ok(match kind {
            LogEngineKind::RaftEngine => Arc::new(RaftEngineLog::open(&path, raft_engine)?),
            LogEngineKind::Rocksdb => Arc::new(RocksLog::open(&path, rocks)?),
            LogEngineKind::None => unreachable!("only directories of replicated stores have a log"),
        })
    }

    /// Adds an empty raft log to the directory of a single scheduler. Replacing the manifest is the commit point: after
    /// a crash before it, the next call starts over.
    pub fn add_log(&self, raft_engine: &RaftEngineConfig, rocks: &RocksConfig) -> Result<()> {
        let manifest = self.manifest();
        let log = LogEngineKind::from_config(raft_engine);
        assert_eq!(manifest.log, LogEngineKind::None, "an existing log must not be replaced");

        let leftover = self.path.join("raft");
        files::remove_directory(&leftover).map_err(|error| io_error(&leftover, error))?;
        // Opening the log creates its files. It is closed again at once.
        self.open_log_engine(log, raft_engine, rocks)?;
        owner::write(&self.path, &manifest.identity)?;

        self.replace_manifest(Manifest { mode: ReplicationMode::Replicated, log, ..manifest })
    }

    /// Returns the directory of the raft log in the engine `kind`.
    fn log_path(&self, kind: LogEngineKind) -> PathBuf {
        self.path.join("raft").join(kind.directory_name())
    }

    /// Durably replaces the manifest file, and then the copy in memory.
    fn replace_manifest(&self, manifest: Manifest) -> Result<()> {
        write_manifest(&self.path, &manifest)?;
        *self.manifest.lock() = manifest;
        Ok(())
    }

    /// Merges a recorded and a requested value, failing if they conflict.
    fn reconcile<T: Copy + PartialEq>(
        &self,
        recorded: Option<T>,
        requested: Option<T>,
        describe_conflict: impl FnOnce(T, T) -> String,
    ) -> Result<Option<T>> {
        match (recorded, requested) {
            (Some(recorded), Some(requested)) if recorded != requested => {
                Err(mismatch(&self.path, describe_conflict(recorded, requested)))
            }
            (recorded, requested) => Ok(recorded.or(requested)),
        }
    }
}

/// Creates the directory and checks that it is writable.
fn create(path: &Path) -> Result<()> {
    files::create_directory(path).map_err(|error| io_error(path, error))?;
    // Reading one entry checks that the directory can be listed.
    let first_entry = fs::read_dir(path).and_then(|mut entries| entries.next().transpose());
    first_entry.map_err(|error| io_error(path, error))?;

    let probe_path = files::temporary_path(&path.join(MANIFEST));
    let probe = || File::create(&probe_path).and_then(|_| fs::remove_file(&probe_path));
    let result = match probe() {
        // Safe without the lock: another process running here only loses its reserve, which it recreates.
        Err(error) if is_full(&error) => ReserveFile::new(path).release().and_then(|()| probe()),
        result => result,
    };
    result.map_err(|error| io_error(path, error))
}

/// Releases the reserve if it exceeds the free space, because engines write while opening.
pub fn release_reserve_if_full(path: &Path) -> Result<()> {
    let reserve = ReserveFile::new(path);
    let disk = DiskStats::for_path(path).map_err(|error| io_error(path, error))?;
    if disk.free < reserve.size() {
        reserve.release().map_err(|error| io_error(path, error))?;
    }
    Ok(())
}

/// Takes the lock. The operating system releases it however the process exits.
fn lock(path: &Path) -> Result<File> {
    let lock_path = path.join(LOCK);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock_path)
        .map_err(|error| io_error(&lock_path, error))?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::DirectoryLocked(path.to_path_buf())),
        Err(TryLockError::Error(error)) => Err(io_error(&lock_path, error)),
    }
}

/// Writes a new directory's manifest. Refuses a directory that holds engines, since it has lost its manifest.
fn init_manifest(path: &Path, purpose: DirectoryPurpose) -> Result<Manifest> {
    if let Some(name) = ["data", "raft"].into_iter().find(|name| path.join(name).exists()) {
        let reason = format!(
            "it holds {name}/ but no {MANIFEST}; put that file back from a copy, or choose another --data-dir"
        );
        return Err(mismatch(path, reason));
    }
    write_first_manifest(path, purpose)
}

/// Writes and returns a manifest that has no identity and no data format yet.
fn write_first_manifest(path: &Path, purpose: DirectoryPurpose) -> Result<Manifest> {
    let DirectoryPurpose { kind, mode, log } = purpose;
    let manifest = Manifest {
        format: format::UNMARKED,
        kind,
        mode,
        log,
        identity: DirectoryIdentity::default(),
    };
    write_manifest(path, &manifest)?;
    Ok(manifest)
}

fn write_manifest(directory: &Path, manifest: &Manifest) -> Result<()> {
    let file = directory.join(MANIFEST);
    files::replace_file(&file, &manifest.encode()).map_err(|error| io_error(&file, error))
}

/// Refuses a directory that belongs to another kind of process, or lacks the raft log that `purpose` needs.
fn check_purpose(path: &Path, manifest: &Manifest, purpose: DirectoryPurpose) -> Result<()> {
    let name = |kind| match kind {
        DirectoryKind::Scheduler => "a scheduler",
        DirectoryKind::Store => "a store",
    };
    if manifest.kind != purpose.kind {
        let actual = name(manifest.kind);
        let expected = name(purpose.kind);
        return Err(mismatch(
            path,
            format!("it belongs to {actual}, not to {expected}; choose another --data-dir"),
        ));
    }

    if purpose.log != LogEngineKind::None && manifest.log == LogEngineKind::None {
        return Err(mismatch(path, "it has no raft log; choose another --data-dir".to_string()));
    }
    Ok(())
}

/// Checks or creates `data/`. A directory with an identity has been used, so its data engine must have a `CURRENT`
/// file. Without an identity nothing was ever acknowledged, so leftovers of an interrupted first start are discarded.
fn prepare_data(path: &Path, manifest: &Manifest) -> Result<()> {
    let data = path.join("data");
    if data.join("CURRENT").try_exists().map_err(|error| io_error(&data, error))? {
        return Ok(());
    }

    if manifest.identity == DirectoryIdentity::default() {
        files::remove_directory(&data).map_err(|error| io_error(&data, error))?;
        return files::create_directory(&data).map_err(|error| io_error(&data, error));
    }

    let current = data.join("CURRENT");
    Err(Error::corrupted_file(
        &data,
        format!(
            "{} is missing although {MANIFEST} says that the directory was used; restore it from a copy, \
             or choose another --data-dir",
            current.display()
        ),
    ))
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Converts an I/O error, distinguishing a full disk from an unusable directory.
fn io_error(path: &Path, error: io::Error) -> Error {
    if is_full(&error) {
        Error::DiskFull { path: path.to_path_buf(), reason: error.to_string() }
    } else {
        Error::directory(path, error)
    }
}

fn mismatch(path: &Path, reason: String) -> Error {
    Error::DirectoryMismatch { path: path.to_path_buf(), reason }
}

/// The owner of a used directory. A field is `None` if the files that record it are missing or unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryInfo {
    pub kind: Option<DirectoryKind>,
    pub cluster_id: Option<u64>,
}

/// Fails if the manifest in `path` has a format that this program does not read. Other problems are left to
/// [`DataDirectory::open`].
pub fn check_format(path: &Path) -> Result<()> {
    let manifest_path = path.join(MANIFEST);
    let Ok(bytes) = fs::read(&manifest_path) else { return Ok(()) };
    match Manifest::decode(&bytes, &manifest_path) {
        Err(error @ Error::DirectoryMismatch { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Identifies a data directory without opening or changing it. A process uses this to search for its data.
///
/// Returns `None` unless `path` is a data directory that has been part of a cluster, or the remains of one.
pub fn inspect(path: &Path) -> Option<DirectoryInfo> {
    let manifest_path = path.join(MANIFEST);
    let manifest = fs::read(&manifest_path)
        .ok()
        .and_then(|bytes| Manifest::decode(&bytes, &manifest_path).ok());
    if let Some(Manifest { kind, identity, .. }) = manifest {
        // Without a cluster id, the first start has not finished, and nothing was acknowledged.
        let cluster_id = identity.cluster_id?;
        return Some(DirectoryInfo { kind: Some(kind), cluster_id: Some(cluster_id) });
    }

    // The manifest is missing or unreadable, but a store also records its cluster in the owner files.
    if let Some(DirectoryOwner { cluster_id, .. }) = owner_of(path) {
        return Some(DirectoryInfo {
            kind: Some(DirectoryKind::Store),
            cluster_id: Some(cluster_id),
        });
    }

    let has_engine = path.join(LOCK).exists() && path.join("data/CURRENT").exists();
    (manifest_path.exists() || has_engine).then_some(DirectoryInfo { kind: None, cluster_id: None })
}

/// Whether a process has the directory open. This check briefly takes the lock, so it must not be used to poll.
pub fn is_locked(path: &Path) -> bool {
    let lock = File::open(path.join(LOCK));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests;
