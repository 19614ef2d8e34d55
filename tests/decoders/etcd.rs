//! A fuzzer for etcd's snapshot files.

use std::io::Cursor;

use skerry_etcd::snapshot::{SnapshotReader, verify_checksum};

/// A file that etcd 3.4 has saved, with a branch page, a compaction, deletes, a lease, a user and a role.
pub(crate) const SAMPLE_SNAPSHOT: &[u8] = include_bytes!("../../kv/etcd/src/snapshot/etcd-3.4.db");

/// Reads the file even if its checksum is wrong, as `--skip-hash-check` does.
pub(crate) fn snapshot(input: &[u8]) -> Option<()> {
    let verified = verify_checksum(Cursor::new(input), |_| {});
    let mut reader = SnapshotReader::open(Cursor::new(input)).ok()?;
    while reader.next_load().ok()?.is_some() {}
    verified.ok()
}
