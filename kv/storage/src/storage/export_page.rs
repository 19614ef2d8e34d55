//! One page of a backup's read, as [`crate::raw::export`] and [`crate::txn::commands::export`] fill it.

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_proto::backuppb::{ExportResponse, Record, Sum};

/// A page ends once this many bytes were read for it, so that it occupies a thread for only milliseconds.
const READ_BYTES_MAX: u64 = 1 << 20;
/// Charged for each engine entry besides its bytes, so that a page of tiny entries is short too.
const ENTRY_BYTES: u64 = 32;

/// An export response under construction.
#[derive(Default)]
pub(crate) struct ExportPage {
    pub(crate) records: Vec<Record>,
    /// The checksum of all live pairs in the page's range, including those that are not in `records`.
    pub(crate) sum: Sum,
    /// For a transactional export, the checksum of the range as of the earlier backup.
    pub(crate) sum_since: Sum,
    read_bytes: u64,
}

impl ExportPage {
    /// Counts an engine entry of `bytes` towards the page's limit.
    pub(crate) fn count_read(&mut self, bytes: usize) {
        self.read_bytes += ENTRY_BYTES + bytes as u64;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.read_bytes >= READ_BYTES_MAX
    }

    /// Finishes the page. `next` is the boundary at which the next page starts.
    pub(crate) fn into_response(self, next: Bytes) -> ExportResponse {
        ExportResponse {
            records: self.records,
            sum: Some(self.sum),
            sum_since: Some(self.sum_since),
            read_bytes: self.read_bytes,
            next,
            ..Default::default()
        }
    }
}

/// Returns the checksum of a single pair. Backups store checksums, so a change here makes the next backup a full one.
pub(crate) fn pair_checksum(key: &[u8], content: &[u8]) -> Sum {
    let mut digest = crc64fast::Digest::new();
    digest.write(&(key.len() as u64).to_le_bytes());
    digest.write(key);
    digest.write(content);

    // A CRC is linear: without the mixing, two keys could exchange their values unnoticed.
    Sum { pairs: 1, hash: splitmix64(digest.sum64()) }
}
