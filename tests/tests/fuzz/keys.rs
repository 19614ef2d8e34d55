//! The keys that the fuzzer may access and the neighbouring keys that it may not, encoded as in requests.

use skerry_proto::codec::{KeyMode, encode_bytes};
use skerry_proto::kvrpcpb::ApiVersion;

/// Is in every foreign value and in some foreign keys, but in no generated request.
pub(crate) const SECRET: &str = "SECRET";
pub(crate) const KEYSPACE: u8 = 7;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    Range,
    Keyspace,
}

impl Keys {
    pub(crate) fn api_version(self) -> ApiVersion {
        match self {
            Keys::Range => ApiVersion::V1,
            Keys::Keyspace => ApiVersion::V2,
        }
    }

    /// Returns the own keys as `security.limited-clients` names them.
    pub(crate) fn limit(self) -> String {
        match self {
            Keys::Range => "start = 'm', end = 'n', split = true".to_string(),
            Keys::Keyspace => format!("keyspace = {KEYSPACE}, split = true"),
        }
    }

    /// Returns the prefixes of the keys below the own ones, of those, and of the keys above.
    pub(crate) fn prefixes(self, mode: KeyMode) -> [Vec<u8>; 3] {
        let first = if mode == KeyMode::Raw { b'r' } else { b'x' };
        match self {
            Keys::Range => [b"l", b"m", b"n"].map(Vec::from),
            Keys::Keyspace => {
                [KEYSPACE - 1, KEYSPACE, KEYSPACE + 1].map(|id| vec![first, 0, 0, id])
            }
        }
    }

    /// Returns the prefix of one wave's keys. Locks that never expire would soon block a fixed set of keys.
    pub(crate) fn of_wave(self, mode: KeyMode, wave: u64) -> Vec<u8> {
        [&self.prefixes(mode)[1], format!("{wave:03}").as_bytes()].concat()
    }

    /// Returns the foreign keys that requests name.
    pub(crate) fn targets(self, mode: KeyMode) -> Vec<Vec<u8>> {
        self.foreign_with(mode, &[b"", b"\0", b"\xff"])
    }

    /// Returns all foreign keys that have data.
    pub(crate) fn foreign(self, mode: KeyMode) -> Vec<Vec<u8>> {
        [self.targets(mode), self.foreign_with(mode, &[SECRET.as_bytes()])].concat()
    }

    fn foreign_with(self, mode: KeyMode, endings: &[&[u8]]) -> Vec<Vec<u8>> {
        let [below, _, above] = self.prefixes(mode);
        endings
            .iter()
            .flat_map(|ending| [[&below, *ending].concat(), [&above, *ending].concat()])
            .collect()
    }

    /// Returns a key in the form of the bounds of regions.
    pub(crate) fn boundary(self, mode: KeyMode, key: &[u8]) -> Vec<u8> {
        match (self, mode) {
            (Keys::Range, KeyMode::Raw) => key.to_vec(),
            _ => encode_bytes(key),
        }
    }
}
