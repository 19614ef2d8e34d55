//! `skerry-owner`: a one-line file in `data/` and `raft/` that names the store they belong to.
//!
//! The manifest identifies a whole directory, but cannot reveal a subdirectory copied from another store, which holds
//! replicas of the same regions. The store would then serve the other's data, or vote a second time in its name.
//!
//! Owner files are written before the manifest gets its identity. A subdirectory without one is therefore as old as the
//! directory, and gets the file when next opened.
//!
//! One flipped bit can turn a store's id into another's. A checksum would make the file unreadable for the version
//! before, so there is a copy beside it instead: a foreign subdirectory brings both files, and corruption hits only
//! one.
//!
//! What it does not do: the version before writes no copy. If its files are copied *over* this store's, and the two ids
//! differ in one digit, that is taken for corruption too.

use std::fs;
use std::io;
use std::path::Path;

use super::{DirectoryIdentity, files, io_error, mismatch};
use crate::Result;

const OWNER_FILE: &str = "skerry-owner";
const OWNER_COPY_FILE: &str = "skerry-owner-copy";

/// The subdirectories that could be mixed up between stores.
const SUBDIRECTORIES: [&str; 2] = ["data", "raft"];

/// Writes the owner file and its copy into each subdirectory that exists.
pub(super) fn write(directory: &Path, identity: &DirectoryIdentity) -> Result<()> {
    let Some(line) = owner_line(identity) else { return Ok(()) };
    for part in SUBDIRECTORIES.map(|part| directory.join(part)).iter().filter(|part| part.exists())
    {
        for file in [OWNER_FILE, OWNER_COPY_FILE].map(|name| part.join(name)) {
            files::replace_file(&file, line.as_bytes()).map_err(|error| io_error(&file, error))?;
        }
    }
    Ok(())
}

/// Refuses another store's subdirectories, and replaces owner files that are missing or corrupted.
pub(super) fn check(directory: &Path, identity: &DirectoryIdentity) -> Result<()> {
    let Some(line) = owner_line(identity) else { return Ok(()) };
    let mut is_whole = true;
    for part in SUBDIRECTORIES.map(|part| directory.join(part)).iter().filter(|part| part.exists())
    {
        let files = [OWNER_FILE, OWNER_COPY_FILE].map(|name| part.join(name));
        let found = [read(&files[0])?, read(&files[1])?];
        let is_right = |bytes: &Option<Vec<u8>>| bytes.as_deref() == Some(line.as_bytes());
        let has_witness = found.iter().any(is_right);
        for (file, bytes) in files.iter().zip(&found).filter(|(_, bytes)| !is_right(bytes)) {
            is_whole = false;
            let Some(bytes) = bytes.as_ref().filter(|it| !is_corrupted(it, &line, has_witness))
            else {
                continue;
            };
            let reason = format!(
                "{} says {:?} and the manifest {:?}: it was put here from another directory; put back what belongs \
                 here, or choose another --data-dir",
                file.display(),
                String::from_utf8_lossy(bytes).trim_end(),
                line.trim_end()
            );
            return Err(mismatch(directory, reason));
        }
    }
    if is_whole { Ok(()) } else { write(directory, identity) }
}

/// Whether `found` is a corrupted form of `owner_line`. `has_witness` says that the other file beside it is right.
fn is_corrupted(found: &[u8], line: &str, has_witness: bool) -> bool {
    let differences = found.iter().zip(line.as_bytes()).filter(|(a, b)| a != b).count();
    let is_close = found.len() == line.len() && differences == 1;
    match parse(found) {
        Some(_) => is_close && has_witness,
        None => is_close || has_witness,
    }
}

fn read(file: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(file, error)),
    }
}

/// Returns the cluster id and store id that the subdirectories agree on. Works even if the manifest is corrupted.
pub fn owner_of(directory: &Path) -> Option<(u64, u64)> {
    let read = |part: &&str| parse(&fs::read(directory.join(part).join(OWNER_FILE)).ok()?);
    let mut named = SUBDIRECTORIES.iter().filter_map(read);
    named.next().filter(|first| named.all(|other| other == *first))
}

fn parse(line: &[u8]) -> Option<(u64, u64)> {
    let ids = std::str::from_utf8(line).ok()?.strip_prefix("store ")?.strip_suffix('\n')?;
    let (store, cluster) = ids.split_once(" of cluster ")?;
    cluster.parse().ok().zip(store.parse().ok())
}

/// The file's contents, or `None` until the store has an id.
fn owner_line(identity: &DirectoryIdentity) -> Option<String> {
    let (cluster, store) = identity.cluster_id.zip(identity.store_id)?;
    Some(format!("store {store} of cluster {cluster}\n"))
}
