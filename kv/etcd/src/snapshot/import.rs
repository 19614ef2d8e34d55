//! Turns a snapshot file into the [`Load`] requests that fill a new tenant.
//!
//! The history is streamed, and only leases, users and roles are kept in memory. Each request passes the checks that a
//! store will apply to it, so reading a file once without sending anything shows whether it is valid.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::mem::take;

use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use skerry_proto::etcdpb::{AuthStore, HistoryEntry, Lease, Load};
use skerry_proto::etcdserverpb::KeyValue;

use super::bolt::{Cursor, Database, Record};
use super::error::{Result, SnapshotError};
use super::{
    AUTH_BUCKET, AUTH_ENABLED_KEY, AUTH_REVISION_KEY, FINISHED_COMPACTION_KEY, KEY_BUCKET,
    LEASE_BUCKET, META_BUCKET, ROLES_BUCKET, SCHEDULED_COMPACTION_KEY, TOMBSTONE, USERS_BUCKET,
    decode_position,
};
use crate::auth::fits_in_memory;
use crate::error::Error;
use crate::rows::LogPosition;
use crate::validate::{IMPORTED_REVISION_MAX, TTL_S_MAX, check_import};

/// A request takes no further change once it has this size, so that it usually fits into one raft entry.
const LOAD_BYTES: usize = 768 << 10;
/// Roughly what the rows of a change take besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 160;
/// The size of any database is a multiple of this, which shows whether a checksum follows it.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BUFFER_BYTES: u64 = 1 << 20;

/// etcd has written this key since 3.6.
const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";
const STORAGE_VERSIONS: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];

/// Checks the SHA-256 at the end of a snapshot file. Calls `on_read` with the size of each MiB, or less, that it reads.
pub fn verify_checksum(mut file: impl Read + Seek, mut on_read: impl FnMut(u64)) -> Result<()> {
    // This gives a better error for a file that is incomplete, or of another kind.
    Database::open(&mut file)?;

    let file_bytes = file.seek(SeekFrom::End(0))?;
    if file_bytes % SECTOR_BYTES != SHA256_OUTPUT_LEN as u64 {
        return Err(SnapshotError::NoChecksum);
    }

    file.rewind()?;
    let mut checksum = Context::new(&SHA256);
    let mut buffer = Vec::new();
    let mut remaining_bytes = file_bytes - SHA256_OUTPUT_LEN as u64;
    while remaining_bytes > 0 {
        let length = remaining_bytes.min(CHECKSUM_BUFFER_BYTES);
        buffer.resize(length as usize, 0);
        file.read_exact(&mut buffer)?;
        checksum.update(&buffer);
        remaining_bytes -= length;
        on_read(length);
    }

    let mut expected = [0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut expected)?;
    if checksum.finish().as_ref() == expected { Ok(()) } else { Err(SnapshotError::WrongChecksum) }
}

/// What a snapshot file contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSummary {
    pub revision: i64,
    /// The revision at which the history begins, or 0 if it was never compacted.
    pub compacted: i64,
    pub leases: usize,
    pub users: usize,
    pub roles: usize,
    pub is_auth_enabled: bool,
}

/// Reads a snapshot file, or the database of a stopped etcd. It does not look at the checksum.
pub struct SnapshotReader<F> {
    database: Database<F>,
    history: Cursor,
    last_position: Option<LogPosition>,
    auth: Option<AuthStore>,
    leases: BTreeMap<i64, Lease>,
    /// The keys whose latest version so far has a lease that no longer exists. Normally their deletes follow.
    orphaned_keys: BTreeMap<Bytes, i64>,
    summary: SnapshotSummary,
}

impl<F: Read + Seek> SnapshotReader<F> {
    pub fn open(file: F) -> Result<SnapshotReader<F>> {
        let mut database = Database::open(file)?;
        let history = database.bucket(KEY_BUCKET)?;
        let compacted = read_meta(&mut database)?;
        let auth = read_auth(&mut database)?;
        if !fits_in_memory(&auth) {
            return Err(SnapshotError::TooManyUsers);
        }

        let mut leases = BTreeMap::new();
        for mut lease in read_messages::<Lease>(&mut database, LEASE_BUCKET)? {
            // Only a lease with a checkpoint has a remaining TTL.
            if lease.remaining_s <= 0 {
                lease.remaining_s = lease.ttl_s;
            }
            leases.insert(lease.id, lease);
        }

        let summary = SnapshotSummary {
            revision: compacted.max(1),
            compacted,
            leases: leases.len(),
            users: auth.users.len(),
            roles: auth.roles.len(),
            is_auth_enabled: auth.is_enabled,
        };
        let has_auth = auth.is_enabled || summary.users + summary.roles > 0;
        let auth = has_auth.then_some(auth);
        Ok(SnapshotReader {
            database,
            history,
            last_position: None,
            auth,
            leases,
            orphaned_keys: BTreeMap::new(),
            summary,
        })
    }

    /// Describes the file. The revisions are final once [`SnapshotReader::next_load`] has returned `None`.
    pub fn summary(&self) -> SnapshotSummary {
        self.summary
    }

    /// Returns the next request, or `None` at the end. The caller then opens the tenant at the summary's revisions.
    pub fn next_load(&mut self) -> Result<Option<Load>> {
        if let Some(auth) = self.auth.take() {
            return checked(Load { auth: Some(auth), ..Load::default() }, AUTH_BUCKET);
        }

        let mut history = Vec::new();
        let mut bytes = 0;
        while bytes < LOAD_BYTES
            && let Some(record) = self.database.next_record(&mut self.history)?
        {
            if let Some(entry) = self.read_change(&record)? {
                bytes += CHANGE_OVERHEAD_BYTES + record.value.len();
                history.push(entry);
            }
        }
        if !history.is_empty() {
            return checked(Load { history, ..Load::default() }, KEY_BUCKET);
        }

        // etcd keeps a key forever if its lease is missing. Here a key's lease must exist, so it gets the longest TTL.
        for id in take(&mut self.orphaned_keys).into_values() {
            self.leases.insert(id, Lease { id, ttl_s: TTL_S_MAX, remaining_s: TTL_S_MAX });
        }

        // Leases come last, because only the end of the history shows which ones must be added.
        let leases: Vec<_> = take(&mut self.leases).into_values().collect();
        if leases.is_empty() {
            return Ok(None);
        }
        checked(Load { leases, ..Load::default() }, LEASE_BUCKET)
    }

    /// Decodes a record of the history. Returns `None` for one that only raises the revision.
    fn read_change(&mut self, record: &Record) -> Result<Option<HistoryEntry>> {
        let invalid = || SnapshotError::InvalidRecord(KEY_BUCKET);
        let (position, suffix) = decode_position(&record.key).ok_or_else(invalid)?;
        let revision = position.revision;
        if !(1..IMPORTED_REVISION_MAX).contains(&revision) {
            return Err(invalid());
        }

        // `etcdutl snapshot restore --bump-revision` skips revisions with an empty record. Watches rely on a history
        // without gaps, so it begins after the last one.
        let is_bump = record.value.is_empty();
        if is_bump || revision > self.summary.revision + 1 {
            self.summary.compacted = self.summary.compacted.max(revision);
        }
        self.summary.revision = self.summary.revision.max(revision);
        if is_bump {
            return Ok(None);
        }

        let stored = KeyValue::decode(&record.value[..]).map_err(|_| invalid())?;
        let kv = match suffix {
            [] if stored.mod_revision == revision && stored.version > 0 => stored,
            [TOMBSTONE] => {
                KeyValue { key: stored.key, mod_revision: revision, ..KeyValue::default() }
            }
            _ => return Err(invalid()),
        };

        // The keys of a put and a delete at one position differ, so their order does not rule that out.
        if self.last_position.replace(position) == Some(position) {
            return Err(invalid());
        }

        if kv.lease == 0 || self.leases.contains_key(&kv.lease) {
            self.orphaned_keys.remove(&kv.key);
        } else {
            self.orphaned_keys.insert(kv.key.clone(), kv.lease);
        }
        Ok(Some(HistoryEntry { kv: Some(kv), ordinal: position.ordinal }))
    }
}

/// Returns `load`, which was read from `bucket`, unless it may not be imported.
fn checked(load: Load, bucket: &'static str) -> Result<Option<Load>> {
    match check_import(&load) {
        Ok(()) => Ok(Some(load)),
        Err(error) if error == Error::IMPORT_OUT_OF_RANGE => Err(SnapshotError::Refused(error)),
        Err(_) => Err(SnapshotError::InvalidRecord(bucket)),
    }
}

/// Checks the storage version, and returns the compacted revision, or 0 if there is none.
fn read_meta(database: &mut Database<impl Read + Seek>) -> Result<i64> {
    let mut compacted = 0;
    let mut cursor = database.bucket(META_BUCKET)?;
    while let Some(Record { key, value }) = database.next_record(&mut cursor)? {
        match &key[..] {
            // A compaction that has only begun may already have removed records.
            FINISHED_COMPACTION_KEY | SCHEDULED_COMPACTION_KEY => {
                let revision = decode_position(&value).map(|(position, _)| position.revision);
                let revision = revision.filter(|revision| *revision < IMPORTED_REVISION_MAX);
                compacted =
                    revision.ok_or(SnapshotError::InvalidRecord(META_BUCKET))?.max(compacted);
            }
            STORAGE_VERSION_KEY => check_storage_version(&value)?,
            _ => {}
        }
    }
    Ok(compacted)
}

fn check_storage_version(version: &[u8]) -> Result<()> {
    if STORAGE_VERSIONS.iter().any(|known| version.starts_with(known.as_bytes())) {
        return Ok(());
    }
    Err(SnapshotError::UnsupportedVersion(version.escape_ascii().to_string()))
}

fn read_auth(database: &mut Database<impl Read + Seek>) -> Result<AuthStore> {
    let mut is_enabled = false;
    let mut revision = 1;
    let mut cursor = database.bucket(AUTH_BUCKET)?;
    while let Some(Record { key, value }) = database.next_record(&mut cursor)? {
        let invalid = SnapshotError::InvalidRecord(AUTH_BUCKET);
        match (&key[..], &value[..]) {
            (AUTH_ENABLED_KEY, [flag @ (0 | 1)]) => is_enabled = *flag == 1,
            (AUTH_REVISION_KEY, bytes) => {
                revision = u64::from_be_bytes(bytes.try_into().or(Err(invalid))?);
            }
            // Ignoring a damaged record could turn authentication off.
            _ => return Err(invalid),
        }
    }

    let users = read_messages(database, USERS_BUCKET)?;
    let roles = read_messages(database, ROLES_BUCKET)?;
    Ok(AuthStore { is_enabled, revision, users, roles, key_revision: 0 })
}

/// Decodes all values of a bucket.
fn read_messages<M: Message + Default>(
    database: &mut Database<impl Read + Seek>,
    bucket: &'static str,
) -> Result<Vec<M>> {
    let mut messages = Vec::new();
    let mut cursor = database.bucket(bucket)?;
    while let Some(record) = database.next_record(&mut cursor)? {
        let message = M::decode(&record.value[..]);
        messages.push(message.map_err(|_| SnapshotError::InvalidRecord(bucket))?);
    }
    Ok(messages)
}
