//! Validates transactional keys for the cluster's API version.
//!
//! V1 accepts any key, the empty one too. V2 requires a prefix of `x` and a 3-byte keyspace id. Range bounds are
//! not checked: they are clamped to the region, and the transactional column families hold no other keys.

use skerry_proto::codec::KeyMode;
use skerry_proto::redaction::Redacted;

use super::error::Result;
use crate::mvcc::Key;
use crate::storage::ApiVersion;

/// The length of the mode and keyspace id that precede every key in API V2.
const PREFIX_BYTES: usize = 4;

/// Validates and encodes user keys.
#[derive(Clone, Copy, Debug)]
pub struct TxnKeyCodec {
    /// Fixed at bootstrap.
    pub version: ApiVersion,
    /// The longest key accepted, as sent by the client.
    pub key_bytes_max: usize,
}

impl TxnKeyCodec {
    /// Validates and encodes one user key.
    pub fn encode_key(&self, user_key: &[u8]) -> Result<Key> {
        self.check_size(user_key)?;

        let prefix = &user_key[..user_key.len().min(PREFIX_BYTES)];
        let has_prefix = prefix.len() == PREFIX_BYTES && prefix[0] == KeyMode::Transactional.byte();
        if self.version == ApiVersion::V2 && !has_prefix {
            let start = format!("\"{}\"", Redacted(prefix));
            return Err(
                crate::Error::InvalidKeyMode { kind: "transactional", mode: 'x', start }.into()
            );
        }

        Ok(Key::from_user_key(user_key))
    }

    /// Validates and encodes several user keys. Fails at the first invalid one.
    pub fn encode_keys<'a>(
        &self,
        user_keys: impl IntoIterator<Item = &'a bytes::Bytes>,
    ) -> Result<Vec<Key>> {
        user_keys.into_iter().map(|user_key| self.encode_key(user_key)).collect()
    }

    /// Rejects the bounds of a range if one is too long.
    pub fn check_bounds(&self, start: &[u8], end: &[u8]) -> Result<()> {
        // Allow one extra zero byte, which forms the bound just after a key.
        for bound in [start, end] {
            self.check_size(bound.strip_suffix(&[0]).unwrap_or(bound))?;
        }
        Ok(())
    }

    /// Rejects a key, or a bound that will be stored, if it is too long.
    pub fn check_size(&self, user_key: &[u8]) -> crate::Result<()> {
        let bytes = user_key.len();
        let bytes_max = self.key_bytes_max;
        if bytes > bytes_max {
            return Err(crate::Error::KeyTooLong { bytes, bytes_max });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_api_version_accepts_its_own_keys_and_refuses_others_with_a_message() {
        let of = |version| TxnKeyCodec { version, key_bytes_max: 8 };
        let one = of(ApiVersion::V1);
        let two = of(ApiVersion::V2);
        assert_eq!(one.encode_key(b"r").unwrap(), Key::from_user_key(b"r"));
        assert_eq!(two.encode_key(b"x\0\0\x01k").unwrap(), Key::from_user_key(b"x\0\0\x01k"));
        let refused =
            |keys: TxnKeyCodec, user: &[u8]| keys.encode_key(user).unwrap_err().to_string();
        assert!(one.encode_key(b"").is_ok() && two.encode_key(b"x\0\0\x01").is_ok());
        assert!(refused(two, b"x\0\0").contains("three bytes"));
        assert!(refused(two, b"r\0\0\x01k").contains("starts with 'x'"));
        assert!(refused(one, b"123456789").contains("over the limit"));
    }
}
