//! Reads the keys of a lease for `large_response`, if they are too many for a buffered response. One scan measures
//! them, and a second scan of the same view encodes them.

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, key_len};

use crate::error::Result;
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, STOP, VisitResult};

/// The number of the field `keys`, which is the last of `LeaseTimeToLiveResponse`.
const KEYS_TAG: u32 = 5;

/// A scan over the keys of one lease that can pause.
pub(crate) struct LeaseKeys {
    lease: i64,
    /// Where the scan in progress resumes. Empty between scans.
    next_key: Bytes,
}

impl LeaseKeys {
    pub(crate) fn new(lease: i64) -> LeaseKeys {
        LeaseKeys { lease, next_key: Bytes::new() }
    }

    /// Passes the encoded size of each key of one [slice](crate::scan) to `add`. Returns whether the scan has ended.
    pub(crate) fn measure(
        &mut self,
        reader: &TenantReader,
        mut add: impl FnMut(usize),
    ) -> Result<bool> {
        self.advance(reader, |key| {
            add(encoded_bytes(key));
            CONTINUE
        })
    }

    /// Appends the keys of one slice, as far as they fit into the capacity of `out`. Returns whether none is left.
    pub(crate) fn encode(&mut self, reader: &TenantReader, out: &mut Vec<u8>) -> Result<bool> {
        self.advance(reader, |key| {
            if out.len() + encoded_bytes(key) > out.capacity() && !out.is_empty() {
                return STOP;
            }
            encode_key(KEYS_TAG, WireType::LengthDelimited, out);
            encode_varint(key.len() as u64, out);
            out.extend_from_slice(key);
            CONTINUE
        })
    }

    /// Visits keys until the slice is used up, but at least one. If `visit` stops, the next call visits that key again.
    fn advance(
        &mut self,
        reader: &TenantReader,
        mut visit: impl FnMut(&[u8]) -> VisitResult,
    ) -> Result<bool> {
        let mut has_visited = false;
        let mut paused_at = None;
        reader.scan_lease_keys(self.lease, &self.next_key, |key| {
            if (has_visited && reader.rows.is_slice_exhausted()) || visit(key)?.is_break() {
                paused_at = Some(Bytes::copy_from_slice(key));
                return STOP;
            }
            has_visited = true;
            CONTINUE
        })?;

        let has_ended = paused_at.is_none();
        self.next_key = paused_at.unwrap_or_default();
        Ok(has_ended)
    }
}

/// Returns the size of a key as a field of the response.
fn encoded_bytes(key: &[u8]) -> usize {
    key_len(KEYS_TAG) + prost::length_delimiter_len(key.len()) + key.len()
}
