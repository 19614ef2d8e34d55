//! The three forms of a key: as the application writes it, as requests carry it, and as region boundaries are written.
//!
//! | | user key | wire key | boundary |
//! | --- | --- | --- | --- |
//! | API V1, raw | `k` | `k` | `k` |
//! | API V1, transactional | `k` | `k` | `encode(k)` |
//! | API V2 | `k` | `r` or `x`, keyspace id, `k` | `encode(wire key)` |
//!
//! All three sort in the same order. As the end of a range, an empty key means *no end*.

use std::borrow::Cow;

use bytes::Bytes;
use skerry_proto::codec::{self, KeyMode, encode_bytes, keyspace_prefix};
use skerry_proto::types::KeyspaceId;

/// Converts raw or transactional keys between their forms.
#[derive(Clone, Copy, Debug)]
pub struct KeyCodec {
    /// The mode byte and keyspace id with which wire keys begin under API V2.
    prefix: Option<[u8; 4]>,
    /// Whether boundaries are encoded wire keys, and not the wire keys themselves.
    is_encoded: bool,
}

impl KeyCodec {
    /// Returns the codec for a keyspace, or with `None` for a cluster of API V1.
    pub fn new(mode: KeyMode, keyspace: Option<KeyspaceId>) -> KeyCodec {
        let prefix = keyspace.map(|keyspace| keyspace_prefix(mode, keyspace));
        KeyCodec { prefix, is_encoded: prefix.is_some() || mode == KeyMode::Transactional }
    }

    fn prefix(&self) -> &[u8] {
        self.prefix.as_ref().map_or(&[], |prefix| prefix)
    }

    /// Converts a user key to a wire key.
    pub fn to_wire(&self, user: &[u8]) -> Bytes {
        [self.prefix(), user].concat().into()
    }

    /// Converts the end of a range. A range without an end stops at the end of the keyspace.
    pub fn to_wire_end(&self, user: &[u8]) -> Bytes {
        match self.prefix {
            Some(prefix) if user.is_empty() => {
                let next_prefix = u32::from_be_bytes(prefix) + 1;
                next_prefix.to_be_bytes().to_vec().into()
            }
            _ => self.to_wire(user),
        }
    }

    /// Converts a wire key to the key of the application.
    pub fn to_user(&self, wire: &[u8]) -> Vec<u8> {
        wire.strip_prefix(self.prefix()).unwrap_or(wire).to_vec()
    }

    /// Converts a wire key to a boundary.
    pub fn to_boundary<'a>(&self, wire: &'a [u8]) -> Cow<'a, [u8]> {
        if self.is_encoded { encode_bytes(wire).into() } else { wire.into() }
    }

    /// Returns the smallest wire key at or after a boundary. The boundary need not be an encoded key: with API V1,
    /// regions also split at raw keys.
    pub fn first_key_from(&self, boundary: &[u8]) -> Bytes {
        if self.is_encoded {
            codec::first_key_from(boundary).into()
        } else {
            Bytes::copy_from_slice(boundary)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    #[test]
    fn a_keyspace_ends_at_the_whole_prefix_of_the_next() {
        let codec = KeyCodec::new(KeyMode::Raw, KeyspaceId::try_from(255).ok());
        assert_eq!(codec.to_wire_end(b""), b"r\0\x01\0"[..]);
    }

    proptest! {
        #[test]
        fn the_first_key_from_a_boundary_divides_keys_as_the_boundary_does(
            key in vec(select(&[0u8, 1, 0xFF][..]), 0..20),
            prefix_length in 0..30usize,
            tail in vec(select(&[0u8, 1, 0xF8, 0xFF][..]), 0..3),
        ) {
            let encoded = encode_bytes(&key);
            let boundary = [&encoded[..prefix_length.min(encoded.len())], &tail[..]].concat();
            let first = KeyCodec::new(KeyMode::Transactional, None).first_key_from(&boundary);
            for length in 0..=key.len() {
                let key = &key[..length];
                prop_assert_eq!(key >= &first[..], encode_bytes(key) >= boundary);
            }
        }
    }
}
