//! `skerry-owner`: a one-line file in `data/` and `raft/` that names the store they belong to.
//!
//! The manifest identifies a whole directory, but cannot reveal a subdirectory copied from another store, which holds
//! replicas of the same regions. The store would then serve the other's data, or vote a second time in its name.
//!
//! Owner files are written before the manifest gets its identity. A missing one is replaced at the next start.
//!
//! One flipped bit can turn a store's id into another's, so there is a copy beside each file: in another store's
//! subdirectory both files differ, while corruption changes only one.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{DirectoryIdentity, files, io_error, mismatch};
use crate::Result;

const OWNER_FILE: &str = "skerry-owner";
const OWNER_COPY_FILE: &str = "skerry-owner-copy";

/// The subdirectories that could be mixed up between stores.
const SUBDIRECTORIES: [&str; 2] = ["data", "raft"];

/// The store that an owner file names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryOwner {
    pub cluster_id: u64,
    pub store_id: u64,
}

/// Writes the owner file and its copy into each subdirectory that exists.
pub(super) fn write(directory: &Path, identity: &DirectoryIdentity) -> Result<()> {
    let Some(line) = owner_line(identity) else { return Ok(()) };

    for subdirectory in existing_subdirectories(directory) {
        for file in owner_files(&subdirectory) {
            files::replace_file(&file, line.as_bytes()).map_err(|error| io_error(&file, error))?;
        }
    }
    Ok(())
}

/// Refuses another store's subdirectories, and replaces owner files that are missing or corrupted.
pub(super) fn check(directory: &Path, identity: &DirectoryIdentity) -> Result<()> {
    let Some(line) = owner_line(identity) else { return Ok(()) };

    let mut needs_repair = false;
    for subdirectory in existing_subdirectories(directory) {
        let paths = owner_files(&subdirectory);
        let contents = [read(&paths[0])?, read(&paths[1])?];
        let is_correct = |bytes: &Option<Vec<u8>>| bytes.as_deref() == Some(line.as_bytes());
        let has_correct_copy = contents.iter().any(is_correct);

        for (file, bytes) in paths.iter().zip(&contents) {
            if is_correct(bytes) {
                continue;
            }

            // A missing or corrupted file is rewritten below, unless another file turns out to be foreign.
            needs_repair = true;
            let Some(bytes) = bytes else { continue };
            if is_corrupted(bytes, &line, has_correct_copy) {
                continue;
            }

            let reason = format!(
                "{} says {:?} but the manifest says {:?}: it comes from another directory; restore this store's own \
                 files, or choose another --data-dir",
                file.display(),
                String::from_utf8_lossy(bytes).trim_end(),
                line.trim_end()
            );
            return Err(mismatch(directory, reason));
        }
    }

    if needs_repair {
        write(directory, identity)?;
    }
    Ok(())
}

fn existing_subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> {
    SUBDIRECTORIES.map(|name| directory.join(name)).into_iter().filter(|path| path.exists())
}

/// Returns the paths of a subdirectory's owner file and its copy.
fn owner_files(subdirectory: &Path) -> [PathBuf; 2] {
    [subdirectory.join(OWNER_FILE), subdirectory.join(OWNER_COPY_FILE)]
}

/// Whether `actual` is a corrupted form of the `expected` line, as opposed to another store's file. `has_correct_copy`
/// says that the other owner file in the same subdirectory is correct.
fn is_corrupted(actual: &[u8], expected: &str, has_correct_copy: bool) -> bool {
    let differences = actual.iter().zip(expected.as_bytes()).filter(|(a, b)| a != b).count();
    let differs_in_one_byte = actual.len() == expected.len() && differences == 1;

    // A well-formed line may really be another store's, so it takes both signs to count as corruption.
    if parse(actual).is_some() {
        differs_in_one_byte && has_correct_copy
    } else {
        differs_in_one_byte || has_correct_copy
    }
}

/// Returns the contents of a file, or `None` if it does not exist.
fn read(file: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(file, error)),
    }
}

/// Returns the cluster id and store id that the subdirectories agree on. Works even if the manifest is corrupted.
pub fn owner_of(directory: &Path) -> Option<DirectoryOwner> {
    let mut owners = SUBDIRECTORIES.iter().filter_map(|name| {
        let line = fs::read(directory.join(name).join(OWNER_FILE)).ok()?;
        parse(&line)
    });

    let first = owners.next()?;
    owners.all(|other| other == first).then_some(first)
}

/// Returns the cluster id and store id in an owner file, or `None` if the file is malformed.
fn parse(line: &[u8]) -> Option<DirectoryOwner> {
    let ids = std::str::from_utf8(line).ok()?.strip_prefix("store ")?.strip_suffix('\n')?;
    let (store, cluster) = ids.split_once(" of cluster ")?;
    Some(DirectoryOwner { cluster_id: cluster.parse().ok()?, store_id: store.parse().ok()? })
}

/// Returns the contents of the owner file for `identity`, or `None` until the store has an id.
fn owner_line(identity: &DirectoryIdentity) -> Option<String> {
    let (cluster, store) = identity.cluster_id.zip(identity.store_id)?;
    Some(format!("store {store} of cluster {cluster}\n"))
}
