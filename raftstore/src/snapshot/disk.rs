//! File operations on snapshots. Every write, rename and removal goes through here, so that tests can simulate a power
//! loss before any of them.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

use super::InsufficientSpace;
use crate::engine::disk::DiskStats;
use crate::engine::files::{self, FileDigest, temporary_path};
use crate::{Error, Result};

/// A snapshot below this size needs no space check, because it fits in the space that a store keeps free.
const CHECKED_BYTES_MIN: u64 = 256 << 20;

/// Returns the size of the largest snapshot that fits in `free_bytes` and passes [`check_space`].
pub(crate) fn large_bytes_max(free_bytes: u64) -> u64 {
    if free_bytes == u64::MAX {
        return free_bytes;
    }
    (free_bytes / 2).max(free_bytes.min(CHECKED_BYTES_MIN - 1))
}

/// Checks that a leader's disk has space for the unbuilt rest of a large snapshot, plus its total size once more. The
/// extra space is for the raft log, which is not truncated until the snapshot is installed.
pub(crate) fn check_space(
    directory: &Path,
    total_bytes: u64,
    written_bytes: u64,
) -> Result<(), InsufficientSpace> {
    if total_bytes < CHECKED_BYTES_MIN {
        return Ok(());
    }

    let remaining_bytes = total_bytes.saturating_sub(written_bytes);
    let needed = total_bytes.saturating_add(remaining_bytes);
    match DiskStats::for_path(directory) {
        Ok(DiskStats { free, .. }) if free < needed => {
            Err(InsufficientSpace { needed_mib: needed >> 20, free_mib: free >> 20 })
        }
        _ => Ok(()),
    }
}

/// An operation on a file or directory. An unfinished file is identified by its final name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileOperation {
    Write,
    Sync,
    Rename,
    Remove,
    SyncDirectory,
}

/// The fault injection hook, which is called before each file operation. It does nothing in production.
#[cfg(not(test))]
pub(super) fn fault_point(_: FileOperation, _: &Path) -> Result<()> {
    Ok(())
}

#[cfg(test)]
pub(super) use self::power::fault_point;

/// Renames a written and synced file from its [`temporary_path`] name to `path`.
pub(super) fn rename_to_final(path: &Path) -> Result<()> {
    fault_point(FileOperation::Rename, path)?;
    fs::rename(temporary_path(path), path).map_err(|error| io_error(path, error))
}

/// Makes all names in `directory` durable.
pub(super) fn sync_directory(directory: &Path) -> Result<()> {
    fault_point(FileOperation::SyncDirectory, directory)?;
    files::sync_directory(directory).map_err(|error| io_error(directory, error))
}

/// Creates the temporary file for `path`.
pub(super) fn create_temporary(path: &Path) -> Result<File> {
    fault_point(FileOperation::Write, path)?;
    File::create(temporary_path(path)).map_err(|error| io_error(path, error))
}

/// Appends to `file`, the temporary file for `path`.
pub(super) fn append(path: &Path, file: &mut File, bytes: &[u8]) -> Result<()> {
    fault_point(FileOperation::Write, path)?;
    file.write_all(bytes).map_err(|error| io_error(path, error))
}

/// Makes the content of `file` durable.
pub(super) fn sync(path: &Path, file: &File) -> Result<()> {
    fault_point(FileOperation::Sync, path)?;
    file.sync_all().map_err(|error| io_error(path, error))
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    fault_point(FileOperation::Remove, path)?;
    files::remove_if_exists(path).map_err(|error| io_error(path, error))
}

/// Reads a whole file, and returns its size and CRC-32.
pub(super) fn size_and_checksum(path: &Path) -> Result<FileDigest> {
    files::digest(path).map_err(|error| io_error(path, error))
}

/// Converts an I/O error. A missing file counts as corruption, since the caller expected it to exist.
pub(super) fn io_error(path: &Path, error: std::io::Error) -> Error {
    if error.kind() == ErrorKind::NotFound {
        return Error::corrupted_file(path, "it is missing");
    }
    Error::engine("accessing a snapshot file", path, error)
}

/// Simulated power loss for tests. The state is per thread.
#[cfg(test)]
pub(super) mod power {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeSet;
    use std::fs::{self, File};
    use std::path::{Path, PathBuf};

    use super::{FileOperation, temporary_path};
    use crate::{Error, Result};

    thread_local! {
        /// The number of file operations until power fails, or `None` if it never does.
        static STEPS_LEFT: Cell<Option<u64>> = const { Cell::new(None) };
        /// Files with unsynced writes.
        static UNSYNCED_WRITES: RefCell<BTreeSet<PathBuf>> = const { RefCell::new(BTreeSet::new()) };
        /// Files whose rename is not durable yet.
        static UNSYNCED_RENAMES: RefCell<BTreeSet<PathBuf>> = const { RefCell::new(BTreeSet::new()) };
    }

    /// Cuts power after `steps` more steps.
    pub(crate) fn fail_after(steps: u64) {
        STEPS_LEFT.set(Some(steps));
    }

    /// Restores power.
    pub(crate) fn restore() {
        STEPS_LEFT.set(None);
    }

    /// Truncates each unsynced file to half its length, and undoes unsynced renames.
    pub(crate) fn lose_unsynced() {
        for path in UNSYNCED_WRITES.take() {
            for name in [path.clone(), temporary_path(&path)] {
                let length = fs::metadata(&name).map_or(0, |metadata| metadata.len());
                if let Ok(file) = File::options().write(true).open(&name) {
                    file.set_len(length / 2).expect("the file can be truncated");
                }
            }
        }

        for path in UNSYNCED_RENAMES.take() {
            // The file may have been removed since it was renamed.
            let _ = fs::rename(&path, temporary_path(&path));
        }
    }

    /// Fails if power is cut, and otherwise records the operation.
    pub(crate) fn fault_point(operation: FileOperation, path: &Path) -> Result<()> {
        match STEPS_LEFT.get() {
            None => {}
            Some(0) => {
                return Err(Error::Engine {
                    operation: "a step without power",
                    reason: path.display().to_string(),
                });
            }
            Some(steps) => STEPS_LEFT.set(Some(steps - 1)),
        }
        record(operation, path);
        Ok(())
    }

    /// Tracks which writes and renames a power loss would undo.
    fn record(operation: FileOperation, path: &Path) {
        match operation {
            FileOperation::Write => {
                UNSYNCED_WRITES.with_borrow_mut(|paths| paths.insert(path.to_path_buf()));
            }
            FileOperation::Sync => {
                UNSYNCED_WRITES.with_borrow_mut(|paths| paths.remove(path));
            }
            FileOperation::Rename => {
                UNSYNCED_RENAMES.with_borrow_mut(|paths| paths.insert(path.to_path_buf()));
            }
            FileOperation::Remove => {
                UNSYNCED_RENAMES.with_borrow_mut(|paths| paths.remove(path));
            }
            FileOperation::SyncDirectory => {
                UNSYNCED_RENAMES
                    .with_borrow_mut(|paths| paths.retain(|file| file.parent() != Some(path)));
            }
        }
    }
}
