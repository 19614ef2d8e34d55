//! File operations on snapshots. Every write, rename and removal goes through here, so that tests can simulate a power
//! loss before any of them.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;

use super::InsufficientSpace;
use crate::engine::disk::DiskStats;
use crate::engine::files::{self, temporary_path};
use crate::{Error, Result};

/// How much is read at once to check a file.
const READ_BYTES: usize = 256 << 10;

/// The space that a store keeps free suffices for a smaller snapshot.
const CHECKED_BYTES_MIN: u64 = 256 << 20;

/// Fails unless the disk has space for a large snapshot, of which `written` bytes are there, and as much again: for
/// the log that grows meanwhile, and for the compactions of the receiver.
pub(crate) fn check_space(
    directory: &Path,
    bytes: u64,
    written: u64,
) -> std::result::Result<(), InsufficientSpace> {
    if bytes < CHECKED_BYTES_MIN {
        return Ok(());
    }
    let needed = bytes.saturating_add(bytes.saturating_sub(written));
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

/// The fault injection hook, called before each step. A no-op in production.
#[cfg(not(test))]
pub(super) fn step(_: FileOperation, _: &Path) -> Result<()> {
    Ok(())
}

#[cfg(test)]
pub(super) use self::power::step;

/// Renames a written and synced file from its [`temporary_path`] name to `path`.
pub(super) fn rename_to_final(path: &Path) -> Result<()> {
    step(FileOperation::Rename, path)?;
    fs::rename(temporary_path(path), path).map_err(|error| io_error(path, error))
}

/// Makes all names in `directory` durable.
pub(super) fn sync_directory(directory: &Path) -> Result<()> {
    step(FileOperation::SyncDirectory, directory)?;
    files::sync_directory(directory).map_err(|error| io_error(directory, error))
}

/// Creates the temporary file for `path`.
pub(super) fn create_temporary(path: &Path) -> Result<File> {
    step(FileOperation::Write, path)?;
    File::create(temporary_path(path)).map_err(|error| io_error(path, error))
}

/// Appends to `file`, the temporary file for `path`.
pub(super) fn append(path: &Path, file: &mut File, bytes: &[u8]) -> Result<()> {
    step(FileOperation::Write, path)?;
    file.write_all(bytes).map_err(|error| io_error(path, error))
}

/// Makes the content of `file` durable.
pub(super) fn sync(path: &Path, file: &File) -> Result<()> {
    step(FileOperation::Sync, path)?;
    file.sync_all().map_err(|error| io_error(path, error))
}

/// Removes a file, if it is there.
pub(super) fn remove(path: &Path) -> Result<()> {
    step(FileOperation::Remove, path)?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(path, error)),
        _ => Ok(()),
    }
}

/// Size and CRC-32 of a whole file.
pub(super) fn size_and_checksum(path: &Path) -> Result<(u64, u32)> {
    let mut file = File::open(path).map_err(|error| io_error(path, error))?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut size = 0;
    loop {
        let count = file.read(&mut buffer).map_err(|error| io_error(path, error))?;
        if count == 0 {
            return Ok((size, hasher.finalize()));
        }
        hasher.update(&buffer[..count]);
        size += count as u64;
    }
}

/// Converts an I/O error. A missing file counts as corruption, since the caller expected it to exist.
pub(super) fn io_error(path: &Path, error: std::io::Error) -> Error {
    if error.kind() == ErrorKind::NotFound {
        return Error::corrupted_file(path, "it is missing");
    }
    Error::engine("a snapshot file", path, error)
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
        /// Steps until power fails; `None` for never.
        static STEPS_LEFT: Cell<Option<u64>> = const { Cell::new(None) };
        /// Files with unsynced writes.
        static UNSYNCED: RefCell<BTreeSet<PathBuf>> = const { RefCell::new(BTreeSet::new()) };
        /// Files whose rename is not durable yet.
        static UNNAMED: RefCell<BTreeSet<PathBuf>> = const { RefCell::new(BTreeSet::new()) };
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
        for path in UNSYNCED.take() {
            for name in [path.clone(), temporary_path(&path)] {
                let length = fs::metadata(&name).map_or(0, |metadata| metadata.len());
                let file = File::options().write(true).open(&name);
                file.map_or(Ok(()), |file| file.set_len(length / 2)).expect("it can be cut");
            }
        }
        for path in UNNAMED.take() {
            // It may be gone by now.
            let _ = fs::rename(&path, temporary_path(&path));
        }
    }

    pub(crate) fn step(what: FileOperation, path: &Path) -> Result<()> {
        match STEPS_LEFT.get() {
            None => {}
            Some(0) => {
                return Err(Error::Engine {
                    operation: "a step without power",
                    reason: path.display().to_string(),
                });
            }
            Some(left) => STEPS_LEFT.set(Some(left - 1)),
        }
        note(what, path);
        Ok(())
    }

    fn note(what: FileOperation, path: &Path) {
        let mut unsynced = UNSYNCED.take();
        let mut unnamed = UNNAMED.take();
        let _ = match what {
            FileOperation::Write => unsynced.insert(path.to_path_buf()),
            FileOperation::Sync => unsynced.remove(path),
            FileOperation::Rename => unnamed.insert(path.to_path_buf()),
            FileOperation::Remove => unnamed.remove(path),
            FileOperation::SyncDirectory => {
                unnamed.retain(|file| file.parent() != Some(path));
                true
            }
        };
        UNSYNCED.set(unsynced);
        UNNAMED.set(unnamed);
    }
}
