//! Builds histories by hand, for the tests of the checkers of transactions. An empty value stands for a missing key.

use bytes::Bytes;
use skerry_proto::types::Ts;

use super::isolation::{Read, Transaction, Write};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A serializable transaction whose real times equal its timestamps. A `commit` of 0 means that it did not commit.
pub(super) fn transaction(start: u64, commit: u64) -> Transaction {
    Transaction {
        began: start,
        ended: commit.max(start),
        start_ts: Ts::from(start),
        commit_ts: (commit != 0).then_some(Ts::from(commit)),
        is_serializable: true,
        ..Transaction::default()
    }
}

/// A transaction that commits the key's initial value at timestamp 2.
pub(super) fn beginning(key: &str, value: &str) -> Transaction {
    transaction(1, 2).writes(key, value)
}

impl Transaction {
    pub(super) fn reads(mut self, key: &str, found: &str) -> Transaction {
        let found = (!found.is_empty()).then(|| bytes(found));
        self.reads.push(Read {
            key: bytes(key),
            read_ts: self.start_ts,
            found,
            is_key_only: false,
        });
        self
    }

    /// Adds what a keys-only scan has shown of a key.
    pub(super) fn lists(mut self, key: &str, exists: bool) -> Transaction {
        let found = exists.then(Bytes::new);
        self.reads.push(Read { key: bytes(key), read_ts: self.start_ts, found, is_key_only: true });
        self
    }

    pub(super) fn writes(mut self, key: &str, value: &str) -> Transaction {
        let value = (!value.is_empty()).then(|| bytes(value));
        self.writes.push(Write { key: bytes(key), value, held_since: self.start_ts });
        self
    }
}
