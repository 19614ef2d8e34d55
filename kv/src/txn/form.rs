//! Validates transactional keys for the cluster's API version.
//!
//! V1 accepts any non-empty key. V2 requires `x`, a 3-byte keyspace id, and at least one more byte. Range bounds are
//! not checked: they are clamped to the region, and the transactional column families hold no other keys.

use skerry_proto::codec::KeyMode;
use skerry_proto::redaction::Redacted;

use super::error::{Error, Result};
use crate::mvcc::Key;
use crate::storage::ApiVersion;

/// Bytes of mode and keyspace before an application's key of API V2.
const PREFIX_BYTES: usize = 4;

/// Validates and encodes user keys.
#[derive(Clone, Copy, Debug)]
pub struct TxnKeys {
    /// Fixed at bootstrap.
    pub version: ApiVersion,
    /// The longest key accepted, as sent by the client.
    pub key_bytes_max: usize,
}

impl TxnKeys {
    /// Validates and encodes one user key.
    pub fn key(&self, user: &[u8]) -> Result<Key> {
        self.check_size(user)?;
        let prefix_bytes = match self.version {
            ApiVersion::V1 => 0,
            ApiVersion::V2 => {
                self.check_mode(user)?;
                PREFIX_BYTES
            }
        };
        if user.len() <= prefix_bytes {
            return Err(crate::Error::EmptyKey.into());
        }
        Ok(Key::of(user))
    }

    /// As [`TxnKeys::key`], for many.
    pub fn keys<'a>(&self, users: impl IntoIterator<Item = &'a bytes::Bytes>) -> Result<Vec<Key>> {
        users.into_iter().map(|user| self.key(user)).collect()
    }

    /// Rejects a key, or a bound that will be stored, if it is too long.
    pub fn check_size(&self, user: &[u8]) -> crate::Result<()> {
        let (bytes, bytes_max) = (user.len(), self.key_bytes_max);
        if bytes > bytes_max {
            return Err(crate::Error::KeyTooLong { bytes, bytes_max });
        }
        Ok(())
    }

    fn check_mode(&self, user: &[u8]) -> Result<()> {
        if user.is_empty() || user.first() == Some(&KeyMode::Transactional.byte()) {
            return Ok(());
        }
        let start = Redacted(&user[..user.len().min(PREFIX_BYTES)]);
        let text = format!(
            "a transactional key of API V2 starts with 'x' and three bytes of keyspace id; this one starts with \
             \"{start}\""
        );
        Err(Error::Invalid(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_takes_its_keys_and_refuses_others_in_words() {
        let of = |version| TxnKeys { version, key_bytes_max: 8 };
        let (one, two) = (of(ApiVersion::V1), of(ApiVersion::V2));
        assert_eq!(one.key(b"r").unwrap(), Key::of(b"r"));
        assert_eq!(two.key(b"x\0\0\x01k").unwrap(), Key::of(b"x\0\0\x01k"));
        let refused = |keys: TxnKeys, user: &[u8]| keys.key(user).unwrap_err().to_string();
        assert!(refused(one, b"").contains("empty"));
        assert!(refused(two, b"x\0\0\x01").contains("empty"));
        assert!(refused(two, b"r\0\0\x01k").contains("starts with 'x'"));
        assert!(refused(one, b"123456789").contains("over the limit"));
    }
}
