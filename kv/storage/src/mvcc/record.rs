//! Encodes [`WriteRecord`]s, the entries of the `write` family. After format and kind (see [`super::fields`]):
//!
//! | part | bytes | when |
//! | --- | --- | --- |
//! | start timestamp | 8 | always |
//! | `o` a rollback of the transaction that began at this record's timestamp | | it was rolled back |
//! | `p` protected | | a rollback that must stay |
//! | `v` short value | string | a put with a short value |

use bytes::{BufMut as _, Bytes};
use skerry_proto::types::Ts;

use super::fields::{self, FieldDecoder};
use super::{RecordKind, WriteRecord};
use crate::error::Result;

/// The most bytes that an encoded record takes in addition to its short value.
const OVERHEAD_BYTES_MAX: usize = 17;

impl RecordKind {
    const fn to_tag(self) -> u8 {
        match self {
            RecordKind::Put => b'P',
            RecordKind::Delete => b'D',
            RecordKind::Lock => b'L',
            RecordKind::Rollback => b'R',
        }
    }

    fn from_tag(tag: u8) -> Option<RecordKind> {
        let kinds = [RecordKind::Put, RecordKind::Delete, RecordKind::Lock, RecordKind::Rollback];
        kinds.into_iter().find(|kind| kind.to_tag() == tag)
    }
}

impl WriteRecord {
    pub fn encode(&self) -> Bytes {
        let value_bytes = self.short_value.as_ref().map_or(0, Bytes::len);
        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES_MAX + value_bytes);
        bytes.extend_from_slice(&[fields::FORMAT_VERSION, self.kind.to_tag()]);
        bytes.put_u64(self.start_ts.get());

        if self.overlapped_rollback {
            bytes.push(b'o');
        }
        if self.protected {
            bytes.push(b'p');
        }
        if let Some(value) = &self.short_value {
            bytes.push(b'v');
            fields::put_bytes(&mut bytes, value);
        }

        bytes.into()
    }
}

/// A [`WriteRecord`] borrowed from the engine's memory. Scans inspect many records and copy few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    pub kind: RecordKind,
    pub start_ts: Ts,
    pub short_value: Option<&'a [u8]>,
    pub overlapped_rollback: bool,
    pub protected: bool,
}

impl<'a> RecordRef<'a> {
    pub fn decode(bytes: &'a [u8]) -> Result<RecordRef<'a>> {
        let mut fields = FieldDecoder::new("a commit record", bytes)?;
        let tag = fields.read_u8()?;
        let kind =
            RecordKind::from_tag(tag).ok_or_else(|| fields.unknown_tag_error("kind", tag))?;
        let start_ts = fields.read_ts()?;

        let mut record = RecordRef {
            kind,
            start_ts,
            short_value: None,
            overlapped_rollback: false,
            protected: false,
        };
        while !fields.is_empty() {
            match fields.read_u8()? {
                b'o' => record.overlapped_rollback = true,
                b'p' => record.protected = true,
                b'v' => record.short_value = Some(fields.read_bytes()?),
                other => return Err(fields.unknown_tag_error("field", other)),
            }
        }
        Ok(record)
    }

    pub fn to_owned(self) -> WriteRecord {
        WriteRecord {
            kind: self.kind,
            start_ts: self.start_ts,
            short_value: self.short_value.map(Bytes::copy_from_slice),
            overlapped_rollback: self.overlapped_rollback,
            protected: self.protected,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn any_write() -> impl Strategy<Value = WriteRecord> {
        let kind = prop_oneof![
            Just(RecordKind::Put),
            Just(RecordKind::Delete),
            Just(RecordKind::Lock),
            Just(RecordKind::Rollback)
        ];
        let value = prop::option::of(vec(any::<u8>(), 0..255).prop_map(Bytes::from));
        (kind, any::<u64>(), value, any::<bool>(), any::<bool>()).prop_map(
            |(kind, start_ts, short_value, overlapped_rollback, protected)| WriteRecord {
                overlapped_rollback,
                protected,
                ..WriteRecord::new(kind, Ts::from(start_ts), short_value)
            },
        )
    }

    proptest! {
        #[test]
        fn a_record_survives_a_round_trip(write in any_write()) {
            let bytes = write.encode();
            prop_assert_eq!(RecordRef::decode(&bytes).unwrap().to_owned(), write);
        }

        #[test]
        fn decoding_garbage_as_a_record_never_panics(garbage in vec(any::<u8>(), 0..80)) {
            let _ = RecordRef::decode(&garbage);
        }
    }

    #[test]
    fn a_record_written_by_a_newer_version_is_refused() {
        let mut bytes = WriteRecord::rollback(Ts::from(5), true).encode().to_vec();
        bytes.push(b'z');
        assert!(RecordRef::decode(&bytes).unwrap_err().to_string().contains("[corruption=record]"));
        assert!(RecordRef::decode(b"").unwrap_err().to_string().contains("[corruption=record]"));
    }
}
