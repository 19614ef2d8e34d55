//! A scan over a range of keys that can pause and resume, for `listing`, `compare` and `reads`.
//!
//! A read of millions of keys runs as many *slices*, each of a bounded number of rows. Between two slices it holds no
//! thread, so other reads get their turn, and a read whose client has gone ends there.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_raftstore::engine::KeyRange;

use crate::error::Result;
use crate::planted::planted_bug;
use crate::range_set::RangeSet;
use crate::reader::{Entry, TenantReader};
use crate::rows::{CONTINUE, KeyVersion, STOP, VisitResult};

/// The memory of one write in [`OwnWrites`]. Its key and value belong to the request.
const WRITE_BYTES: usize = 384;

/// The earlier writes of a transaction, which its later operations see.
#[derive(Default)]
pub(crate) struct OwnWrites {
    /// Every entry has its value, and is newer than any deleted range that contains its key.
    pub(crate) puts: BTreeMap<Bytes, Entry>,
    pub(crate) deleted: RangeSet,
}

impl OwnWrites {
    pub(crate) fn delete(&mut self, range: KeyRange) {
        let overwritten_keys: Vec<_> = self.puts_in(&range).map(|(key, _)| key.clone()).collect();
        for key in overwritten_keys {
            self.puts.remove(&key);
        }
        self.deleted.insert(range);
    }

    /// Returns a copy of the writes that affect `range`.
    pub(crate) fn within(&self, range: &KeyRange) -> OwnWrites {
        OwnWrites {
            puts: self.puts_in(range).map(|(key, entry)| (key.clone(), entry.clone())).collect(),
            deleted: self.deleted.overlapping(range),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        WRITE_BYTES * (self.puts.len() + self.deleted.len())
    }

    fn puts_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.puts.range(range.start.clone()..).take_while(|(key, _)| range.contains(key))
    }
}

/// A key that a scan has found. It need not exist at the scan's revision.
pub(crate) enum Candidate<'a> {
    /// A stored key that the transaction has not written.
    Stored { reader: &'a TenantReader, head: KeyVersion, revision: i64 },
    /// The transaction has put the key.
    OwnPut(&'a Entry),
    /// The transaction has deleted the stored key.
    OwnDelete,
}

impl Candidate<'_> {
    /// Whether the key exists at the scan's revision. At a past revision this is much cheaper than
    /// [`Candidate::entry`].
    pub(crate) fn exists(&self) -> Result<bool> {
        match *self {
            Candidate::Stored { reader, head, revision } => reader.exists_at(head, revision),
            Candidate::OwnPut(_) => Ok(true),
            Candidate::OwnDelete => Ok(false),
        }
    }

    /// Returns the key's put at the scan's revision, if the key exists then.
    pub(crate) fn entry(&self) -> Result<Option<Entry>> {
        match *self {
            Candidate::Stored { reader, head, revision } => reader.entry_at(head, revision),
            Candidate::OwnPut(entry) => Ok(Some(entry.clone())),
            Candidate::OwnDelete => Ok(None),
        }
    }
}

/// The position of a scan. All its slices must read the same view.
pub(crate) struct Scan {
    /// The keys that were not visited yet. `None` at the end.
    remaining: Option<KeyRange>,
    revision: i64,
}

impl Scan {
    pub(crate) fn new(range: KeyRange, revision: i64) -> Scan {
        Scan { remaining: Some(range), revision }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.remaining.is_none()
    }

    /// Skips the remaining keys.
    pub(crate) fn finish(&mut self) {
        self.remaining = None;
    }

    /// Visits keys in order until the reader's slice is used up, but at least one. If `visit` stops the scan, the next
    /// call visits that key again.
    pub(crate) fn advance(
        &mut self,
        reader: &TenantReader,
        own_writes: &OwnWrites,
        mut visit: impl FnMut(&[u8], Candidate) -> VisitResult,
    ) -> Result<()> {
        let Some(range) = self.remaining.take() else { return Ok(()) };
        let revision = self.revision;
        planted_bug!(StateRowIgnored if revision == reader.state.revision, let revision = revision + 1);

        let mut has_visited = false;
        let mut visit_or_pause = |key: &[u8], candidate: Candidate| {
            let must_pause = has_visited && reader.rows.is_slice_exhausted();
            if must_pause || visit(key, candidate)?.is_break() {
                self.remaining = Some(KeyRange::new(key.to_vec(), range.end.clone()));
                return STOP;
            }
            has_visited = true;
            CONTINUE
        };

        // The transaction's puts are merged into the stored keys, so that each key is visited once.
        let mut puts = own_writes.puts_in(&range).peekable();
        let mut is_paused = false;
        reader.scan_heads(&range, revision, |key, head| {
            while let Some((put_key, entry)) = puts.next_if(|(put_key, _)| &put_key[..] < key) {
                reader.rows.count_read(0)?;
                is_paused = visit_or_pause(put_key, Candidate::OwnPut(entry))?.is_break();
                if is_paused {
                    return STOP;
                }
            }

            let candidate = match puts.next_if(|(put_key, _)| &put_key[..] == key) {
                Some((_, entry)) => Candidate::OwnPut(entry),
                None if own_writes.deleted.contains(key) => Candidate::OwnDelete,
                None => Candidate::Stored { reader, head, revision },
            };
            let flow = visit_or_pause(key, candidate)?;
            is_paused = flow.is_break();
            Ok(flow)
        })?;

        // The remaining puts come after the last stored key.
        while !is_paused && let Some((key, entry)) = puts.next() {
            reader.rows.count_read(0)?;
            is_paused = visit_or_pause(key, Candidate::OwnPut(entry))?.is_break();
        }
        Ok(())
    }
}
