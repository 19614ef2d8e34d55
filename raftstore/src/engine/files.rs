//! Crash-safe file and directory operations, for files that the store writes outside its engines.
//!
//! A file name is durable only once its *directory* is synced. Syncing the file itself does not guarantee that the file
//! still exists after a power loss.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use crate::{Error, Result};

/// The size of the read buffer for computing a file's checksum.
const READ_BYTES: usize = 256 << 10;

/// The length and CRC-32 of a file.
pub(crate) struct FileDigest {
    pub(crate) size: u64,
    pub(crate) checksum: u32,
}

/// Reads a whole file, and returns its length and CRC-32.
pub(crate) fn digest(path: &Path) -> io::Result<FileDigest> {
    let mut file = File::open(path)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut size = 0;

    loop {
        let count = file.read(&mut buffer)?;
        if count == 0 {
            return Ok(FileDigest { size, checksum: hasher.finalize() });
        }
        hasher.update(&buffer[..count]);
        size += count as u64;
    }
}

/// Makes the names in `directory` durable: files created, renamed and removed there before this call.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Durably creates `directory` and any missing parents. Succeeds if it exists.
pub(crate) fn create_directory(directory: &Path) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();

    fs::create_dir_all(directory)?;
    for created in missing {
        sync_directory(parent(created))?;
    }
    Ok(())
}

/// Returns the directory that contains `path`, which is `.` for a bare file name.
fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the temporary path that [`replace_file`] writes to, before it renames the file to `path`.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("tmp")
}

/// Atomically and durably replaces the contents of `path`. A crash leaves the old or the new contents, and possibly an
/// unfinished file.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(path);
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);

    fs::rename(&temporary, path)?;
    sync_directory(parent(path))
}

/// Atomically and durably creates the directory `path`. `fill` populates a staging directory, and must sync the files
/// it writes.
pub(crate) fn create_directory_atomically(
    path: &Path,
    fill: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let io_error = |error| Error::directory(path, error);
    let staging = path.with_extension("new");

    // An interrupted earlier attempt may have left a staging directory.
    remove_directory(&staging).map_err(io_error)?;
    create_directory(&staging).map_err(io_error)?;

    fill(&staging)?;
    sync_directory(&staging).map_err(io_error)?;

    fs::rename(&staging, path).map_err(io_error)?;
    sync_directory(parent(path)).map_err(io_error)
}

/// Durably cuts a file to `length` bytes.
pub(crate) fn truncate(path: &Path, length: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(length)?;
    file.sync_all()
}

/// Removes a file, if it exists. The removal is not durable until the directory is synced.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Durably removes a file. Succeeds if it does not exist.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_directory(parent(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Durably removes a directory and its contents. Succeeds if it does not exist.
pub(crate) fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Ok(()) => sync_directory(parent(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_has_the_new_content_and_leaves_nothing_beside_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("note");
        replace_file(&path, b"first, and longer").expect("write");
        replace_file(&path, b"second").expect("replace");
        assert_eq!(fs::read(&path).expect("read"), b"second");
        assert_eq!(fs::read_dir(directory.path()).expect("list").count(), 1);
    }

    #[test]
    fn directories_are_created_with_their_parents_and_creation_is_idempotent() {
        let directory = tempfile::tempdir().expect("a directory");
        let deep = directory.path().join("a/b/c");
        create_directory(&deep).expect("create");
        create_directory(&deep).expect("again");
        assert!(deep.is_dir());
        remove_directory(&directory.path().join("a")).expect("remove");
        remove_directory(&directory.path().join("a")).expect("again");
        assert!(!deep.exists());
    }
}
