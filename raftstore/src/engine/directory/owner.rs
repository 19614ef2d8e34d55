//! `skerry-owner`: a one-line file in `data/` and `raft/` that names the store they belong to.
//!
//! The manifest identifies a whole directory, but cannot reveal a subdirectory copied from another store, which holds
//! replicas of the same regions. The store would then serve the other's data, or vote a second time in its name.
//!
//! Owner files are written before the manifest gets its identity. A subdirectory without one is therefore as old as the
//! directory, and gets the file when next opened.

use std::fs;
use std::io;
use std::path::Path;

use super::{Identity, failed, files, mismatch};
use crate::Result;

const OWNER: &str = "skerry-owner";

/// The subdirectories that could be mixed up between stores.
const PARTS: [&str; 2] = ["data", "raft"];

/// Writes the owner file into each subdirectory that exists.
pub(super) fn write(directory: &Path, identity: &Identity) -> Result<()> {
    let Some(line) = line(identity) else { return Ok(()) };
    for part in PARTS.map(|part| directory.join(part)).iter().filter(|part| part.exists()) {
        let file = part.join(OWNER);
        files::replace_file(&file, line.as_bytes()).map_err(|error| failed(&file, error))?;
    }
    Ok(())
}

/// Refuses another store's subdirectories, and adds missing owner files.
pub(super) fn check(directory: &Path, identity: &Identity) -> Result<()> {
    let Some(line) = line(identity) else { return Ok(()) };
    let mut is_missing = false;
    for part in PARTS.map(|part| directory.join(part)).iter().filter(|part| part.exists()) {
        let file = part.join(OWNER);
        match fs::read(&file) {
            Ok(found) if found == line.as_bytes() => {}
            Ok(found) if is_garbled(&found, &line) => is_missing = true,
            Ok(found) => {
                let found = String::from_utf8_lossy(&found);
                let (found, line) = (found.trim_end(), line.trim_end());
                let reason = format!(
                    "{} says {found:?} and the manifest {line:?}: it was put here from another directory; put \
                     back what belongs here, or choose another --data-dir",
                    file.display()
                );
                return Err(mismatch(directory, reason));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => is_missing = true,
            Err(error) => return Err(failed(&file, error)),
        }
    }
    if is_missing { write(directory, identity) } else { Ok(()) }
}

/// Whether `found` is `line` with one damaged byte, and names no other store of the cluster.
fn is_garbled(found: &[u8], line: &str) -> bool {
    let differences = found.iter().zip(line.bytes()).filter(|(found, wanted)| **found != *wanted);
    let store_in = |bytes: &[u8]| parse(bytes).map(|(_, store)| store);
    let is_own = store_in(found).is_none_or(|store| Some(store) == store_in(line.as_bytes()));
    found.len() == line.len() && differences.count() == 1 && is_own
}

/// Returns the cluster id and store id that the subdirectories agree on. Works even if the manifest is damaged.
pub fn owner_of(directory: &Path) -> Option<(u64, u64)> {
    let read = |part: &&str| parse(&fs::read(directory.join(part).join(OWNER)).ok()?);
    let mut named = PARTS.iter().filter_map(read);
    named.next().filter(|first| named.all(|other| other == *first))
}

fn parse(line: &[u8]) -> Option<(u64, u64)> {
    let ids = std::str::from_utf8(line).ok()?.strip_prefix("store ")?.strip_suffix('\n')?;
    let (store, cluster) = ids.split_once(" of cluster ")?;
    cluster.parse().ok().zip(store.parse().ok())
}

/// The file's contents, or `None` until the store has an id.
fn line(identity: &Identity) -> Option<String> {
    let (cluster, store) = identity.cluster_id.zip(identity.store_id)?;
    Some(format!("store {store} of cluster {cluster}\n"))
}
