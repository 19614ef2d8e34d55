//! The API version of a cluster, and the boundaries at which it splits its first region.
//!
//! With API V1 there are two regions, split at a key of eight 0xFF bytes, so nearly every key is in the first. With API
//! V2 the DEFAULT keyspace (id 0) has a region of its own for raw data and one for transactions, with three more around
//! them:
//!
//! ```text
//! ""  ── prefix(r, 0) ── prefix(r, 1) ── prefix(x, 0) ── prefix(x, 1) ── ""
//!  before     raw data      between       transactions      after
//! ```
//!
//! `prefix(mode, id)` is the memcomparable encoding of the mode's letter and the three bytes of a keyspace id.
//!
//! The boundaries at `prefix(r, 1)` and, with V1, at [`codec::V1_LAST_SPLIT_KEY`] make sure that raw scans end. A
//! scanning client moves from region to region until a boundary reaches the end of its range. If the raw data ended in
//! an unbounded region, the client would restart at the empty key, and return pairs twice or never stop. A V1 scan
//! *without* an end has no such boundary, and its behaviour is up to the client.

use std::fmt;

use bytes::Bytes;
use skerry_proto::codec::{self, KeyMode};
use skerry_proto::kvrpcpb;
use skerry_proto::types::KeyspaceId;

use crate::error::{Error, Result};

/// How keys are formed on the wire and in the engine. Fixed when the cluster is bootstrapped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ApiVersion {
    /// Raw keys are arbitrary bytes, stored unchanged.
    #[default]
    V1,
    /// Keys carry a mode and a keyspace, and are stored in memcomparable form.
    V2,
}

impl ApiVersion {
    /// Parses the number used by `--api-version`.
    pub fn from_number(number: u32) -> Option<ApiVersion> {
        match number {
            1 => Some(ApiVersion::V1),
            2 => Some(ApiVersion::V2),
            _ => None,
        }
    }

    /// The number used by `--api-version`.
    pub fn number(self) -> u32 {
        match self {
            ApiVersion::V1 => 1,
            ApiVersion::V2 => 2,
        }
    }

    /// Rejects a request with a different API version. V1 and V1TTL are equivalent, since every value can have a TTL.
    pub fn check(self, api_version: i32) -> Result<()> {
        use kvrpcpb::ApiVersion as Wire;

        let (request_version, request_description) = match Wire::try_from(api_version) {
            Ok(Wire::V1) => (Some(ApiVersion::V1), "API V1"),
            Ok(Wire::V1ttl) => (Some(ApiVersion::V1), "API V1TTL"),
            Ok(Wire::V2) => (Some(ApiVersion::V2), "API V2"),
            Err(_unknown) => (None, "of an unknown API version"),
        };
        if request_version == Some(self) {
            return Ok(());
        }

        // The message reads "the request is {request}, ...: use {client}".
        Err(Error::ApiVersionNotMatch {
            request: request_description,
            cluster: self.number(),
            client: self.client_hint(),
        })
    }

    /// Describes the right kind of client, for error messages.
    pub fn client_hint(self) -> &'static str {
        match self {
            ApiVersion::V1 => "a client without a keyspace",
            ApiVersion::V2 => "a client with a keyspace (for example \"DEFAULT\")",
        }
    }

    /// Returns the boundaries that every cluster has, in ascending order.
    pub fn initial_split_keys(self) -> Vec<Bytes> {
        match self {
            ApiVersion::V1 => vec![codec::encode_bytes(&codec::V1_LAST_SPLIT_KEY).into()],
            ApiVersion::V2 => {
                let (raw_start, raw_end) =
                    codec::keyspace_bounds(KeyMode::Raw, KeyspaceId::DEFAULT);
                let (txn_start, txn_end) =
                    codec::keyspace_bounds(KeyMode::Transactional, KeyspaceId::DEFAULT);
                [raw_start, raw_end, txn_start, txn_end].into_iter().map(Bytes::from).collect()
            }
        }
    }

    /// How many regions an empty cluster has.
    pub fn initial_region_count(self) -> usize {
        self.initial_split_keys().len() + 1
    }
}

/// Converts to the value of the `api_version` field in requests.
impl From<ApiVersion> for i32 {
    fn from(version: ApiVersion) -> i32 {
        match version {
            ApiVersion::V1 => kvrpcpb::ApiVersion::V1.into(),
            ApiVersion::V2 => kvrpcpb::ApiVersion::V2.into(),
        }
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "API V{}", self.number())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region_of(version: ApiVersion, key: &[u8]) -> usize {
        version.initial_split_keys().partition_point(|boundary| &boundary[..] <= key)
    }

    #[test]
    fn raw_data_and_transactions_have_a_region_each_in_version_2() {
        assert!(ApiVersion::V2.initial_split_keys().is_sorted());
        assert_eq!(region_of(ApiVersion::V2, &codec::encode_bytes(b"r\0\0\0user key")), 1);
        assert_eq!(region_of(ApiVersion::V2, &codec::encode_bytes(b"x\0\0\0user key")), 3);
    }

    #[test]
    fn version_1_has_a_boundary_above_every_key_in_use_that_all_clients_can_decode() {
        assert_eq!(region_of(ApiVersion::V1, &[0xFF; 7]), 0);
        let boundaries = ApiVersion::V1.initial_split_keys();
        let (decoded, rest) = codec::decode_bytes(&boundaries[0]).expect("a whole boundary");
        assert_eq!((&decoded[..], rest), (&codec::V1_LAST_SPLIT_KEY[..], &b""[..]));
    }
}
