//! Opens a data directory's raft log, migrating it between engines if `raft-engine.enable` has changed.
//!
//! A crash between any two steps of a migration leaves one complete log:
//!
//! 1. remove leftovers of an interrupted migration, which the manifest does not name;
//! 2. copy every region's state and entries in bounded batches, and sync;
//! 3. read both logs and check that they match;
//! 4. replace the manifest, which is the commit point;
//! 5. remove the old log, now or at the next start.
//!
//! **Invariant.** A bad copy is not reported as corruption, which would make healing wipe a store whose log is intact.
//! Checked by `a_copy_of_the_log_that_differs_is_not_corruption` and `an_unreadable_copy_of_the_log_is_not_corruption`.
//!
//! Raft and the data engine are not involved, because both log engines store the same entries and states.

use std::path::Path;
use std::sync::Arc;

use super::{DataDirectory, DirectoryIdentity, LogEngineKind, MANIFEST, files, io_error};
use crate::config::{RaftEngineConfig, RocksConfig};
use crate::engine::Durability;
use crate::engine::log::raft_engine::RaftEngineLog;
use crate::engine::log::rocks::RocksLog;
use crate::engine::log::{LogEngine, LogOperation};
use crate::{Error, Result};

/// Bytes of entries copied per batch. Bounds memory use.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Opens a raft log in either engine.
pub(super) struct LogOpener<'a> {
    pub(super) raft_engine: &'a RaftEngineConfig,
    pub(super) rocks: &'a RocksConfig,
}

impl LogOpener<'_> {
    /// Opens the log of the given kind in `directory`, creating it if needed.
    pub(super) fn open(
        &self,
        directory: &DataDirectory,
        kind: LogEngineKind,
    ) -> Result<Arc<dyn LogEngine>> {
        let path = directory.log_path(kind);
        let parent = directory.path().join("raft");
        files::create_directory(&parent).map_err(|error| io_error(&parent, error))?;

        Ok(match kind {
            LogEngineKind::RaftEngine => Arc::new(RaftEngineLog::open(&path, self.raft_engine)?),
            LogEngineKind::Rocksdb => Arc::new(RocksLog::open(&path, self.rocks)?),
            LogEngineKind::None => unreachable!("only directories of replicated stores have a log"),
        })
    }
}

/// The points between the steps of a migration. Tests crash at each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MigrationStage {
    /// One batch of entries is in the new log.
    BatchWritten,
    /// The new log is complete and synced.
    Copied,
    /// The new log was compared with the old one.
    Verified,
    /// The manifest names the new log.
    Switched,
    /// The old log is gone.
    Removed,
}

/// A callback for each [`MigrationStage`]. An error aborts the migration at that stage.
pub(super) type StageHook<'a> = &'a mut dyn FnMut(MigrationStage) -> Result<()>;

/// Opens the log in the configured engine, after migrating it there if necessary.
pub(super) fn open(
    directory: &DataDirectory,
    opener: &LogOpener<'_>,
    on_stage: StageHook<'_>,
) -> Result<Arc<dyn LogEngine>> {
    let current = directory.manifest().log;
    let configured = LogEngineKind::from_config(opener.raft_engine);
    let unused = match current {
        LogEngineKind::RaftEngine => LogEngineKind::Rocksdb,
        LogEngineKind::Rocksdb => LogEngineKind::RaftEngine,
        LogEngineKind::None => {
            panic!("{} belongs to a store without a log", directory.path().display())
        }
    };

    // A log that the manifest does not name is an unfinished copy, or the original of a finished migration. That
    // holds only if the named log exists: with an outdated manifest, the other one is the only log.
    check_log_exists(directory, current)?;
    remove(&directory.log_path(unused))?;

    if configured != current {
        migrate_log(directory, opener, configured, on_stage)?;
    }
    opener.open(directory, configured)
}

fn remove(path: &Path) -> Result<()> {
    files::remove_directory(path).map_err(|error| io_error(path, error))
}

/// A store that has joined a cluster must have a log. Without it, the store could vote twice in one term.
fn check_log_exists(directory: &DataDirectory, kind: LogEngineKind) -> Result<()> {
    let path = directory.log_path(kind);
    let is_empty = match std::fs::read_dir(&path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
        Err(error) => return Err(io_error(&path, error)),
    };
    let is_new_store = directory.manifest().identity == DirectoryIdentity::default();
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

/// Moves the log from the engine that the manifest names to the `configured` one.
fn migrate_log(
    directory: &DataDirectory,
    opener: &LogOpener<'_>,
    configured: LogEngineKind,
    on_stage: StageHook<'_>,
) -> Result<()> {
    let mut manifest = directory.manifest();
    let old_path = directory.log_path(manifest.log);
    let old = opener.open(directory, manifest.log)?;
    let new = opener.open(directory, configured).map_err(copy_error)?;

    for region in old.regions()? {
        copy_region(&*old, &*new, region, on_stage)?;
    }
    new.write(Vec::new(), Durability::Synced).map_err(copy_error)?;
    on_stage(MigrationStage::Copied)?;

    verify(&*old, &*new)?;
    on_stage(MigrationStage::Verified)?;

    // Replacing the manifest is the commit point. Until then, a restart uses the old log and discards the new one.
    drop(new);
    drop(old);
    manifest.log = configured;
    directory.replace_manifest(manifest)?;
    on_stage(MigrationStage::Switched)?;

    remove(&old_path)?;
    on_stage(MigrationStage::Removed)
}

/// Copies one region's state and entries, without syncing.
fn copy_region(
    old: &dyn LogEngine,
    new: &dyn LogEngine,
    region: u64,
    on_stage: StageHook<'_>,
) -> Result<()> {
    if let Some(state) = old.state(region)? {
        let batch = vec![LogOperation::State(region, state)];
        new.write(batch, Durability::Buffered).map_err(copy_error)?;
        on_stage(MigrationStage::BatchWritten)?;
    }

    let Some(bounds) = old.bounds(region)? else { return Ok(()) };
    let mut next = bounds.first;
    while next <= bounds.last {
        let entries = old.entries(region, next, bounds.last + 1, BATCH_BYTES_MAX)?;
        next += entries.len() as u64;
        let batch = vec![LogOperation::Append(region, entries)];
        new.write(batch, Durability::Buffered).map_err(copy_error)?;
        on_stage(MigrationStage::BatchWritten)?;
    }
    Ok(())
}

/// Compares both logs in full, and fails if they differ.
pub(super) fn verify(old: &dyn LogEngine, new: &dyn LogEngine) -> Result<()> {
    let differs = |what: String| migration_error(&format!("the copy differs in {what}"));

    let regions = old.regions()?;
    if new.regions().map_err(copy_error)? != regions {
        return Err(differs("its regions".to_string()));
    }

    for region in regions {
        let bounds = old.bounds(region)?;
        let new_bounds = new.bounds(region).map_err(copy_error)?;
        let new_state = new.state(region).map_err(copy_error)?;
        if new_bounds != bounds || new_state != old.state(region)? {
            return Err(differs(format!("the bounds or the state of region {region}")));
        }

        let Some(bounds) = bounds else { continue };
        let mut next = bounds.first;
        while next <= bounds.last {
            let expected = old.entries(region, next, bounds.last + 1, BATCH_BYTES_MAX)?;
            let actual = new
                .entries(region, next, next + expected.len() as u64, usize::MAX)
                .map_err(copy_error)?;
            if actual != expected {
                return Err(differs(format!("an entry of region {region} at or after {next}")));
            }
            next += expected.len() as u64;
        }
    }
    Ok(())
}

/// Converts an error of the new log. Corruption there only fails the migration, because the original is unaffected.
fn copy_error(error: Error) -> Error {
    match error {
        Error::Corrupted(corruption) => {
            migration_error(&format!("in the copy, {}", corruption.message))
        }
        error => error,
    }
}

fn migration_error(problem: &str) -> Error {
    Error::Engine {
        operation: "migrating the raft log",
        reason: format!("{problem}; the original log is unchanged, start again to retry"),
    }
}
