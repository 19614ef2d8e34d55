//! Identifies a data directory without opening or changing it. A process uses this to search for its data.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use super::{DirectoryKind, LOCK, MANIFEST, Manifest, owner_of};

/// The owner of a used directory. A field is `None` if the files that record it are missing or unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryInfo {
    pub kind: Option<DirectoryKind>,
    pub cluster_id: Option<u64>,
}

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
    if let Some((cluster_id, _)) = owner_of(path) {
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
