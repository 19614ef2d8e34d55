//! The write-ahead journal of a standby: the changes of one step, stored in the standby itself before any is applied.
//!
//! A standby advances in *steps*: batches of changes that it stores in a write-ahead *journal* before applying them.
//!
//! It is a stream of compressed frames, cut into chunks that are raw keys of the default keyspace. So it is replicated
//! like the data that it protects. No client sees these keys: a standby serves none, and a promotion deletes them.
//!
//! Each finished step also leaves a *marker* key. If the marker is gone, the stores or the scheduler were rolled back.
//! A promotion deletes all markers before it admits clients, so any marker shows that the data is still only a copy.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use skerry_client::{Client, Scan};
use skerry_client_core::ColumnFamilyExt as _;
use skerry_proto::codec::encode_bytes;

use crate::cluster::Admin;
use crate::error::{Error, Result};
use crate::range::KeySelection;
use crate::repository::decompress;

/// The size of a chunk, unless the entry size limit of a store requires smaller ones.
const CHUNK_BYTES_MAX: u64 = 512 << 10;
/// The number of chunks that are written or read at once.
const CHUNK_CONCURRENCY: usize = 8;
/// A journal with more chunks is deleted as a range. A range deletion for every step would slow the stores' reads.
const CHUNKS_DELETED_BY_KEY_MAX: u64 = 1_000;

/// Identifies a stored journal. The key of each chunk consists of `version`, `nonce` and the chunk's index.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Journal {
    /// The version of the standby's record when the journal was begun. It keeps a delayed deletion of older journals
    /// from deleting this one.
    version: u64,
    /// A random number that keeps a delayed write of an earlier attempt from overwriting a chunk.
    nonce: u64,
    /// The number of chunks.
    chunks: u64,
}

/// Access to the key range in which a standby keeps its journals and markers.
pub(super) struct JournalStore {
    client: Client,
    cluster_id: u64,
}

impl JournalStore {
    pub(super) fn new(cluster: &dyn Admin) -> JournalStore {
        let options = cluster.client().options().with_repeat_raw_writes(true);
        JournalStore { client: cluster.client().with_options(options), cluster_id: cluster.id() }
    }

    /// Returns the parts of a range of raw keys that lie before and after all journals.
    pub(super) fn exclude_journal_range(&self, keys: &KeySelection) -> Vec<KeySelection> {
        let start = self.key([0; 3]);
        let end = self.key([u64::MAX; 3]);
        let ends_after = |key: &Vec<u8>| keys.end.is_empty() || keys.end > *key;

        let mut parts = Vec::new();
        if keys.start < start {
            let end = if ends_after(&start) { start } else { keys.end.clone() };
            parts.push(KeySelection { end, ..keys.clone() });
        }
        if ends_after(&end) {
            parts.push(KeySelection { start: end.max(keys.start.clone()), ..keys.clone() });
        }
        parts
    }

    pub(super) async fn delete(&self, journal: Journal) -> Result<()> {
        if journal.chunks > CHUNKS_DELETED_BY_KEY_MAX {
            return self.delete_before(journal.version + 1).await;
        }

        let keys = (0..journal.chunks).map(|chunk| self.chunk_key(journal, chunk));
        Ok(self.client.raw().delete_many(keys).await?)
    }

    /// Deletes all journals, complete or not, that were begun before this version of the standby's record.
    pub(super) async fn delete_before(&self, version: u64) -> Result<()> {
        let range = Scan::range(self.key([0; 3]), self.key([version, 0, 0]));

        // Range deletions slow down reads, so none is issued for an empty range.
        if self.client.has_keys_in("", &range.start, &range.end).await? {
            self.client.delete_range_in("", &range).await?;
        }
        Ok(())
    }

    pub(super) async fn put_marker(&self, id: u64) -> Result<()> {
        Ok(self.client.raw().put(self.marker_key(id), "finished").await?)
    }

    pub(super) async fn has_marker(&self, id: u64) -> Result<bool> {
        Ok(self.client.raw().get(self.marker_key(id)).await?.is_some())
    }

    pub(super) async fn has_any_marker(&self) -> Result<bool> {
        Ok(self.client.has_keys_in("", &self.marker_key(0), &self.key([u64::MAX, 0, 0])).await?)
    }

    /// Returns the key of the promotion's record, in its own column family.
    pub(super) fn promotion_key(&self) -> Vec<u8> {
        self.marker_key(0)
    }

    pub(super) async fn delete_marker(&self, id: u64) -> Result<()> {
        Ok(self.client.raw().delete_many([self.marker_key(id)]).await?)
    }

    /// Returns the key of a marker. Markers sort after all journals, so only a promotion's range deletion covers them.
    fn marker_key(&self, id: u64) -> Vec<u8> {
        self.key([u64::MAX - 1, id, 0])
    }

    fn chunk_key(&self, journal: Journal, chunk: u64) -> Vec<u8> {
        self.key([journal.version, journal.nonce, chunk])
    }

    /// Builds a key in the journal range. Keys sort by `numbers`.
    ///
    /// The standby's cluster id sets the key apart from all keys of the other cluster. It is encoded like a
    /// transactional key, so that all clients can decode the boundary if a region is split at it.
    fn key(&self, numbers: [u64; 3]) -> Vec<u8> {
        let mut key = b"\0standby".to_vec();
        key.put_u64(self.cluster_id);
        for number in numbers {
            key.put_u64(number);
        }
        encode_bytes(&key)
    }
}

/// Writes a new journal, frame by frame.
pub(super) struct JournalWriter {
    store: JournalStore,
    journal: Journal,
    chunk_bytes: usize,
    /// The frames that are not stored yet. Each is compressed, and prefixed with its length.
    buffer: BytesMut,
}

impl JournalWriter {
    /// Begins a journal. `version` is the current version of the standby's record.
    pub(super) async fn begin(cluster: &dyn Admin, version: u64) -> Result<JournalWriter> {
        // Half of a raft entry is left for its other contents. A store that has not reported yet has a limit of 0.
        let limits = cluster.stores().await?.into_iter().map(|store| store.entry_size_max / 2);
        let chunk_bytes = limits.filter(|limit| *limit > 0).fold(CHUNK_BYTES_MAX, u64::min);
        Ok(JournalWriter {
            store: JournalStore::new(cluster),
            journal: Journal { version, nonce: cluster.random(), chunks: 0 },
            chunk_bytes: chunk_bytes as usize,
            buffer: BytesMut::new(),
        })
    }

    pub(super) async fn append(&mut self, frame: &[u8]) -> Result<()> {
        let compressed = lz4_flex::block::compress_prepend_size(frame);
        self.buffer.put_u64(compressed.len() as u64);
        self.buffer.put_slice(&compressed);

        if self.buffer.len() >= CHUNK_CONCURRENCY * self.chunk_bytes {
            self.flush().await?;
        }
        Ok(())
    }

    /// Stores the remaining frames. The journal may be committed once this has succeeded.
    pub(super) async fn finish(mut self) -> Result<Journal> {
        self.flush().await?;
        assert!(self.journal.chunks > 0, "a journal must contain at least the header of its step");
        Ok(self.journal)
    }

    async fn flush(&mut self) -> Result<()> {
        let buffer = self.buffer.split();
        let numbered = (self.journal.chunks..).zip(buffer.chunks(self.chunk_bytes));
        let puts = numbered.map(|(number, chunk)| {
            self.store.client.raw().put(self.store.chunk_key(self.journal, number), chunk)
        });
        stream::iter(puts).buffer_unordered(CHUNK_CONCURRENCY).try_collect::<()>().await?;

        self.journal.chunks += buffer.len().div_ceil(self.chunk_bytes) as u64;
        Ok(())
    }
}

/// Reads the frames of a stored journal in order.
pub(super) struct JournalReader {
    store: JournalStore,
    journal: Journal,
    next_chunk: u64,
    /// The bytes that have been fetched but not yet returned.
    buffer: BytesMut,
}

impl JournalReader {
    pub(super) fn new(cluster: &dyn Admin, journal: Journal) -> JournalReader {
        JournalReader {
            store: JournalStore::new(cluster),
            journal,
            next_chunk: 0,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next frame, decompressed, or `None` at the end of the journal.
    pub(super) async fn next_frame(&mut self) -> Result<Option<Bytes>> {
        if self.buffer.is_empty() && self.next_chunk == self.journal.chunks {
            return Ok(None);
        }

        let length = self.take(size_of::<u64>()).await?.get_u64();
        let compressed = self.take(length as usize).await?;
        Ok(Some(decompress(&compressed).map_err(corruption_error)?.into()))
    }

    /// Returns the next `bytes` bytes of the journal, and fetches chunks as needed.
    async fn take(&mut self, bytes: usize) -> Result<BytesMut> {
        while self.buffer.len() < bytes {
            let end = self.journal.chunks.min(self.next_chunk + CHUNK_CONCURRENCY as u64);
            let numbers = self.next_chunk..end;
            if numbers.is_empty() {
                return Err(corruption_error("it ends within a frame"));
            }
            self.next_chunk = numbers.end;

            let gets = numbers.map(|number| {
                self.store.client.raw().get(self.store.chunk_key(self.journal, number))
            });
            let chunks: Vec<_> =
                stream::iter(gets).buffered(CHUNK_CONCURRENCY).try_collect().await?;
            for chunk in chunks {
                let chunk = chunk.ok_or_else(|| corruption_error("a chunk is missing"))?;
                self.buffer.put_slice(&chunk);
            }
        }
        Ok(self.buffer.split_to(bytes))
    }
}

pub(super) fn corruption_error(reason: impl ToString) -> Error {
    Error::corrupted("the journal of the standby", reason)
}
