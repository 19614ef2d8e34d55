//! The encoding shared by locks and records: a fixed header, then tagged fields.
//!
//! ```text
//! format  1 byte, now 1
//! kind    1 byte, a letter
//! ...     the fixed fields of the kind of record
//! tag     1 byte, a letter; then its bytes. Repeated, ascending, until the end
//! ```
//!
//! Numbers are 8 bytes, big-endian. Byte strings have a 4-byte length prefix. An unknown format or tag is an error: a
//! newer version wrote it, and ignoring it could undo a transaction.

#![deny(clippy::indexing_slicing, reason = "the input comes from disk and may be corrupted")]

use bytes::{BufMut, Bytes};
use skerry_proto::types::Ts;
use skerry_raftstore::CorruptionKind;

use crate::error::Result;

/// First byte of every lock and record.
pub(super) const FORMAT_VERSION: u8 = 1;

/// Decodes the fields of a lock or record in order.
pub(super) struct FieldDecoder<'a> {
    /// Names the input in errors, for example "a lock".
    subject: &'static str,
    remaining: &'a [u8],
}

impl<'a> FieldDecoder<'a> {
    /// Checks the format byte and starts decoding. `subject` names the input in errors.
    pub(super) fn new(subject: &'static str, bytes: &'a [u8]) -> Result<FieldDecoder<'a>> {
        let mut fields = FieldDecoder { subject, remaining: bytes };
        match fields.read_u8()? {
            FORMAT_VERSION => Ok(fields),
            version => Err(fields.corrupted(&format!("unknown format version {version}"))),
        }
    }

    /// Whether all input is consumed.
    pub(super) fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    pub(super) fn read_u8(&mut self) -> Result<u8> {
        let (first, rest) = self.remaining.split_first().ok_or_else(|| self.truncated())?;
        self.remaining = rest;
        Ok(*first)
    }

    pub(super) fn read_u64(&mut self) -> Result<u64> {
        let (first, rest) =
            self.remaining.split_first_chunk::<8>().ok_or_else(|| self.truncated())?;
        self.remaining = rest;
        Ok(u64::from_be_bytes(*first))
    }

    pub(super) fn read_ts(&mut self) -> Result<Ts> {
        self.read_u64().map(Ts::from)
    }

    /// Reads a length-prefixed byte string.
    pub(super) fn read_bytes(&mut self) -> Result<&'a [u8]> {
        let (length, rest) =
            self.remaining.split_first_chunk::<4>().ok_or_else(|| self.truncated())?;
        let length = u32::from_be_bytes(*length) as usize;

        let (bytes, rest) = rest.split_at_checked(length).ok_or_else(|| self.truncated())?;
        self.remaining = rest;
        Ok(bytes)
    }

    /// Like [`FieldDecoder::read_bytes`], but returns a copy.
    pub(super) fn read_owned_bytes(&mut self) -> Result<Bytes> {
        self.read_bytes().map(Bytes::copy_from_slice)
    }

    /// Returns the error for an unknown `tag`. `category` is "kind" or "field".
    pub(super) fn unknown_tag_error(&self, category: &str, tag: u8) -> crate::Error {
        self.corrupted(&format!("unknown {category} '{}'", tag.escape_ascii()))
    }

    fn truncated(&self) -> crate::Error {
        self.corrupted("unexpected end of data")
    }

    fn corrupted(&self, reason: &str) -> crate::Error {
        skerry_raftstore::Error::corrupted(CorruptionKind::Record, self.subject, reason).into()
    }
}

/// Appends a length-prefixed byte string.
pub(super) fn put_bytes(target: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("requests are far smaller than 4 GiB");
    target.put_u32(length);
    target.extend_from_slice(bytes);
}
