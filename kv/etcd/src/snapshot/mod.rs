//! etcd's snapshot files, which `etcdctl snapshot save` writes and `etcdutl snapshot restore` reads.
//!
//! A file is a bbolt database followed by its SHA-256. These buckets hold a tenant's data:
//!
//! | bucket | key | value |
//! | --- | --- | --- |
//! | `key` | revision, `_`, ordinal, and `t` for a delete | a `KeyValue`, like a row of the tenant's log |
//! | `lease` | id | id, TTL and remaining TTL, encoded like a `Lease` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | the compactions that have begun and ended |
//! | `auth` | `authEnabled`, `authRevision` | one byte; a big-endian number |
//! | `authUsers`, `authRoles` | name | a `User`; a `Role` |
//!
//! etcd does not store its current revision. It is that of the last change, or of the last compaction if that is later.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | why a file cannot be read |
//! | `bolt` | reads and writes bbolt's pages |
//! | `save` | from a view of a tenant to a file |
//! | `import` | from a file to the requests that load a tenant |
//!
//! **Invariant.** A tenant that is saved and imported has the same keys at every revision, and the same events. Checked
//! by `a_tenant_loaded_from_a_snapshot_has_the_same_history_at_every_stage_of_a_compaction`.

mod bolt;
mod error;
mod import;
mod save;
#[cfg(test)]
pub(crate) mod tests;

pub use self::error::SnapshotError;
pub use self::import::{SnapshotReader, SnapshotSummary, verify_checksum};
pub use self::save::SnapshotWriter;
use crate::rows::LogPosition;

const KEY_BUCKET: &str = "key";
const LEASE_BUCKET: &str = "lease";
const META_BUCKET: &str = "meta";
const AUTH_BUCKET: &str = "auth";
const USERS_BUCKET: &str = "authUsers";
const ROLES_BUCKET: &str = "authRoles";

const FINISHED_COMPACTION_KEY: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION_KEY: &[u8] = b"scheduledCompactRev";
const AUTH_ENABLED_KEY: &[u8] = b"authEnabled";
const AUTH_REVISION_KEY: &[u8] = b"authRevision";

/// Follows the position in the key of a delete.
const TOMBSTONE: u8 = b't';

fn encode_position(position: LogPosition) -> Vec<u8> {
    [&position.revision.to_be_bytes()[..], b"_", &position.ordinal.to_be_bytes()].concat()
}

/// Returns the position at the start of `bytes`, and the bytes after it.
fn decode_position(bytes: &[u8]) -> Option<(LogPosition, &[u8])> {
    let (revision, rest) = bytes.split_first_chunk()?;
    let (ordinal, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let revision = i64::from_be_bytes(*revision);
    Some((LogPosition { revision, ordinal: u64::from_be_bytes(*ordinal) }, rest))
}
