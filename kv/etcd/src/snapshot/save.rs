//! Turns a view of a tenant into a snapshot file, chunk by chunk.
//!
//! The file must begin with its size and the place of its root, which are known only at its end. So the view is encoded
//! twice: the first pass discards all but the meta pages, and the second produces the rest. Neither needs a temporary
//! file, or memory that grows with the tenant.

use std::mem::take;

use bytes::Bytes;
use prost::Message as _;
use ring::digest::{Context, SHA256};
use skerry_proto::etcdserverpb::KeyValue;
use skerry_raftstore::engine::KeyRange;

use super::bolt::DatabaseWriter;
use super::{
    AUTH_BUCKET, AUTH_ENABLED_KEY, AUTH_REVISION_KEY, FINISHED_COMPACTION_KEY, KEY_BUCKET,
    LEASE_BUCKET, META_BUCKET, ROLES_BUCKET, SCHEDULED_COMPACTION_KEY, TOMBSTONE, USERS_BUCKET,
    encode_position,
};
use crate::error::Result;
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, LeaseRow, LogPosition, LogRow, STOP};

/// A chunk takes no further row once it has this size.
const CHUNK_BYTES: usize = 256 << 10;
/// The buckets about an etcd cluster's members. A restore expects them, and fills them.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

/// A snapshot file in the making.
pub struct SnapshotWriter {
    reader: TenantReader,
    pass: Pass,
    /// `None` during the first pass.
    remaining_bytes: Option<u64>,
    /// `None` once the checksum has been returned.
    checksum: Option<Context>,
}

impl SnapshotWriter {
    pub fn new(reader: TenantReader) -> SnapshotWriter {
        let checksum = Some(Context::new(&SHA256));
        SnapshotWriter { reader, pass: Pass::new(), remaining_bytes: None, checksum }
    }

    /// Returns the most memory that a writer needs if no key with its value exceeds `pair_bytes_max`. Such a pair can
    /// be in memory as a row, as a record, in the unfinished leaf, and in the chunk.
    pub fn memory_bytes(pair_bytes_max: usize) -> usize {
        2 * CHUNK_BYTES + 4 * pair_bytes_max
    }

    /// Returns how many bytes follow the last chunk. As in etcd, the checksum does not count.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes.unwrap_or_default()
    }

    /// Reads a bounded number of rows, and returns the next bytes of the file, or `None` at its end. The chunks of the
    /// first pass are empty, and the last chunk is the checksum. This may wait for the disk.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        let (chunk, remaining_bytes) = match self.remaining_bytes {
            None => {
                // The first pass keeps no pages. Its only results are the meta pages and the size.
                self.pass.database.output.clear();
                let Some(meta_pages) = self.pass.advance(&self.reader)? else {
                    return Ok(Some(Bytes::new()));
                };
                let database_bytes = self.pass.database.database_bytes();
                self.pass = Pass::new();
                (meta_pages, database_bytes)
            }
            Some(0) => {
                let digest = self.checksum.take().map(Context::finish);
                return Ok(digest.map(|digest| Bytes::copy_from_slice(digest.as_ref())));
            }
            Some(remaining_bytes) => {
                let is_last = self.pass.advance(&self.reader)?.is_some();
                let chunk = take(&mut self.pass.database.output);
                let length = chunk.len() as u64;
                // The meta pages are sent already, so the file is valid only if the second pass ends at the same size.
                if length > remaining_bytes || is_last != (length == remaining_bytes) {
                    return Err(self.reader.rows.corrupted("two reads of a view differ".into()));
                }
                (chunk, remaining_bytes)
            }
        };

        self.remaining_bytes = Some(remaining_bytes - chunk.len() as u64);
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&chunk);
        }
        Ok(Some(chunk.into()))
    }
}

/// One encoding of the whole view.
struct Pass {
    database: DatabaseWriter,
    /// Where the log continues, or `None` at its end.
    next_position: Option<LogPosition>,
    /// The key of the next lease row, or `None` after the last.
    next_lease: Option<Bytes>,
}

impl Pass {
    fn new() -> Pass {
        Pass {
            database: DatabaseWriter::default(),
            next_position: Some(LogPosition::revision_start(0)),
            next_lease: Some(Bytes::new()),
        }
    }

    /// Adds about one chunk to the database's output. Returns the meta pages if that was the last.
    fn advance(&mut self, reader: &TenantReader) -> Result<Option<Vec<u8>>> {
        if let Some(from) = self.next_position.take() {
            self.write_log(reader, from)?;
            return Ok(None);
        }
        if let Some(start) = self.next_lease.take() {
            self.write_leases(reader, start)?;
            return Ok(None);
        }

        self.write_compactions(reader);
        self.write_auth(reader)?;
        for name in EMPTY_BUCKETS {
            self.database.finish_bucket(name);
        }
        Ok(Some(self.database.finish()))
    }

    fn write_log(&mut self, reader: &TenantReader, from: LogPosition) -> Result<()> {
        reader.scan_log(from, reader.state.revision, |row| {
            let LogRow { version, key, value, .. } = row;
            let mut record_key = encode_position(version.position);
            let kv = if version.is_put() {
                version.key_value(key, value)
            } else {
                record_key.push(TOMBSTONE);
                KeyValue { key, ..KeyValue::default() }
            };
            self.database.put(record_key, kv.encode_to_vec());

            if self.database.output.len() < CHUNK_BYTES {
                return CONTINUE;
            }
            self.next_position = Some(version.position.successor());
            STOP
        })?;

        if self.next_position.is_none() {
            self.database.finish_bucket(KEY_BUCKET);
        }
        Ok(())
    }

    fn write_leases(&mut self, reader: &TenantReader, start: Bytes) -> Result<()> {
        reader.rows.scan(&KeyRange { start, end: Bytes::new() }, 0, |key, row: LeaseRow| {
            if self.database.output.len() >= CHUNK_BYTES {
                self.next_lease = Some(Bytes::copy_from_slice(key));
                return STOP;
            }

            // To etcd, a remaining TTL of 0 means the whole TTL.
            let mut lease = row.to_lease(reader.state.clock_ms);
            lease.remaining_s =
                if lease.remaining_s < lease.ttl_s { lease.remaining_s.max(1) } else { 0 };
            self.database.put(key.to_vec(), lease.encode_to_vec());
            CONTINUE
        })?;

        if self.next_lease.is_none() {
            self.database.finish_bucket(LEASE_BUCKET);
        }
        Ok(())
    }

    /// The log may still have compacted rows. etcd then sees an unfinished compaction, and completes it at startup.
    ///
    /// The bucket gets no storage version, because etcd refuses one that is newer than its own.
    fn write_compactions(&mut self, reader: &TenantReader) {
        let compactions = [
            (FINISHED_COMPACTION_KEY, reader.state.removed),
            (SCHEDULED_COMPACTION_KEY, reader.state.compacted),
        ];
        for (key, revision) in compactions {
            if revision > 0 {
                let position = LogPosition::revision_start(revision);
                self.database.put(key.to_vec(), encode_position(position));
            }
        }
        self.database.finish_bucket(META_BUCKET);
    }

    fn write_auth(&mut self, reader: &TenantReader) -> Result<()> {
        let auth = reader.auth_store()?.unwrap_or_default();
        let database = &mut self.database;
        database.put(AUTH_ENABLED_KEY.to_vec(), vec![u8::from(auth.is_enabled)]);
        database.put(AUTH_REVISION_KEY.to_vec(), auth.revision.max(1).to_be_bytes().to_vec());
        database.finish_bucket(AUTH_BUCKET);

        // Users and roles are stored in the order of their names.
        for user in auth.users {
            database.put(user.name.as_bytes().to_vec(), user.encode_to_vec());
        }
        database.finish_bucket(USERS_BUCKET);

        for role in auth.roles {
            database.put(role.name.as_bytes().to_vec(), role.encode_to_vec());
        }
        database.finish_bucket(ROLES_BUCKET);
        Ok(())
    }
}
