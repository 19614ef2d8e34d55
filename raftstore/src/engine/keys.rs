//! The layout of the data engine's keys, and the functions that encode and decode them.
//!
//! | name | bytes | value | family |
//! | --- | --- | --- | --- |
//! | data key | `z`, unprefixed key | depends on the family | `default`, `lock`, `write`, `raw` |
//! | raw key in `lock` or `write` | `x` or `y`, unprefixed key | a raw value | `raw` |
//! | row of a reserved range | `w`, start of its region, row | defined by the layer above | `raw` |
//! | region state | `01 01`, region id (8 bytes) | `raft_serverpb.RegionLocalState` | `raft` |
//! | apply state | `01 02`, region id | `raft_serverpb.RaftApplyState` | `raft` |
//! | raft state of an accepted snapshot | `01 03`, region id | `raft_serverpb.RaftLocalState` | `raft` |
//! | incarnation of the store | `01 04` | its count of starts, its longest support in ms (8 bytes each) | `raft` |
//! | prepared first region | `01 05` | `metapb.Region`; kept until the cluster is bootstrapped | `raft` |
//! | address of another store | `01 06`, store id | its last known `HOST:PORT` | `raft` |
//! | time of the last `UnsafeDestroyRange` | `01 07` | seconds since 1970 (8 bytes) | `raft` |
//! | recently destroyed ranges | `01 08` | their bounds and times | `raft` |
//!
//! The *unprefixed key* is the form that is compared with region boundaries: the user's key, encoded or not
//! depending on the API version. Region ids are big-endian, so a scan returns regions in id order.
//!
//! Raw clients of API version 1 may name a column family. Their `lock` (`x`) and `write` (`y`) are separate prefixes in
//! family `raw`, never the real families of those names, which belong to transactions ([`DataSpace`]).
//!
//! A [reserved range](crate::region::policy) is a region that the layer above keeps for its own pairs, called *rows*.
//! Each etcd tenant has one. The record of a standby's promotion has the same prefix, but lies in an ordinary region.
//!
//! **Invariant.** The first byte distinguishes local keys (`01`) from data (`w` to `z`), and local keys sort first. No
//! other module builds these keys, and a key on disk never changes its meaning. Checked by
//! `the_stored_format_of_keys_never_changes` and `a_data_range_holds_exactly_the_keys_of_its_range`.

use bytes::Bytes;

use super::{ColumnFamily, KeyRange};

/// A namespace of user data, identified by a key's first byte. The main one spans from `z` up to `{`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataSpace {
    /// All data except for the cases below.
    #[default]
    Main,
    /// Raw pairs for which the client named column family `lock`.
    RawLock,
    /// Raw pairs for which the client named column family `write`.
    RawWrite,
    /// The rows of reserved ranges, and the record of a promotion. No client of TiKV's API can name them.
    Reserved,
}

impl DataSpace {
    /// All spaces. Together they cover a region's data in family `raw`.
    pub const ALL: [DataSpace; 4] =
        [DataSpace::Main, DataSpace::RawLock, DataSpace::RawWrite, DataSpace::Reserved];
    /// The spaces of the raw API, whose values end with an expiry time.
    pub const RAW: [DataSpace; 3] = [DataSpace::Main, DataSpace::RawLock, DataSpace::RawWrite];

    /// Returns the first byte of all keys in this space.
    pub const fn prefix(self) -> u8 {
        match self {
            DataSpace::Main => b'z',
            DataSpace::RawLock => b'x',
            DataSpace::RawWrite => b'y',
            DataSpace::Reserved => b'w',
        }
    }

    /// Returns the space of a data key, or `None` if it is not a data key.
    pub fn from_key(data_key: &[u8]) -> Option<DataSpace> {
        let first = *data_key.first()?;
        DataSpace::ALL.into_iter().find(|space| space.prefix() == first)
    }

    /// Whether `data_key` belongs to this space.
    pub fn contains(self, data_key: &[u8]) -> bool {
        data_key.first() == Some(&self.prefix())
    }

    /// Returns the data key for `key` in this space.
    pub fn key(self, key: &[u8]) -> Bytes {
        [&[self.prefix()][..], key].concat().into()
    }

    /// Converts a half-open range to data keys. An empty `end` means the end of this space, not of the family.
    pub fn range(self, start: &[u8], end: &[u8]) -> KeyRange {
        let end = if end.is_empty() {
            Bytes::copy_from_slice(&[self.prefix() + 1])
        } else {
            self.key(end)
        };
        KeyRange { start: self.key(start), end }
    }
}

/// The first byte of all local keys, which hold the store's own metadata.
const LOCAL_PREFIX: u8 = 0x01;

// The second byte of a local key is its kind.
const KIND_REGION_STATE: u8 = 0x01;
const KIND_APPLY_STATE: u8 = 0x02;
const KIND_SNAPSHOT_RAFT_STATE: u8 = 0x03;
const KIND_STORE_INCARNATION: u8 = 0x04;
const KIND_PREPARED_FIRST_REGION: u8 = 0x05;
const KIND_STORE_ADDRESS: u8 = 0x06;
const KIND_RANGE_DESTROYED_AT: u8 = 0x07;
const KIND_DESTROYED_RANGES: u8 = 0x08;

/// The key of the number of times that the store has started.
pub const STORE_INCARNATION: &[u8] = &[LOCAL_PREFIX, KIND_STORE_INCARNATION];

/// The key of the first region, with which this store has offered to bootstrap the cluster.
pub const PREPARED_FIRST_REGION: &[u8] = &[LOCAL_PREFIX, KIND_PREPARED_FIRST_REGION];

/// The key of the time at which this store last ran `UnsafeDestroyRange`, which bypasses raft.
pub const RANGE_DESTROYED_AT: &[u8] = &[LOCAL_PREFIX, KIND_RANGE_DESTROYED_AT];

/// The key of the list of ranges that `UnsafeDestroyRange` has recently deleted on this store.
pub const DESTROYED_RANGES: &[u8] = &[LOCAL_PREFIX, KIND_DESTROYED_RANGES];

/// Returns the data key for `key` in the main space.
pub fn data_key(key: &[u8]) -> Bytes {
    DataSpace::Main.key(key)
}

/// Strips the prefix from a data key. Returns `None` if it is not a data key.
pub fn region_key(data_key: &[u8]) -> Option<&[u8]> {
    DataSpace::from_key(data_key).map(|_| &data_key[1..])
}

/// Converts a half-open range to data keys in the main space. An empty `end` means the end of that space.
pub fn data_range(start: &[u8], end: &[u8]) -> KeyRange {
    DataSpace::Main.range(start, end)
}

/// Converts a half-open range to data keys in every space, for every family of user data.
pub fn all_data_ranges(start: &[u8], end: &[u8]) -> impl Iterator<Item = (ColumnFamily, KeyRange)> {
    ColumnFamily::DATA
        .into_iter()
        .flat_map(move |family| DataSpace::ALL.map(|space| (family, space.range(start, end))))
}

/// The key of a region's `RegionLocalState`.
pub fn region_state(region_id: u64) -> Bytes {
    encode_id_key(KIND_REGION_STATE, region_id)
}

/// The key of a region's `RaftApplyState`.
pub fn apply_state(region_id: u64) -> Bytes {
    encode_id_key(KIND_APPLY_STATE, region_id)
}

/// The key of an accepted snapshot's raft state, kept until the snapshot is installed.
pub fn snapshot_raft_state(region_id: u64) -> Bytes {
    encode_id_key(KIND_SNAPSHOT_RAFT_STATE, region_id)
}

/// The key of another store's last known address.
pub fn store_address(store_id: u64) -> Bytes {
    encode_id_key(KIND_STORE_ADDRESS, store_id)
}

/// Builds the local key of the given kind for a region or store id.
fn encode_id_key(kind: u8, id: u64) -> Bytes {
    [&[LOCAL_PREFIX, kind][..], &id.to_be_bytes()].concat().into()
}

/// Returns the store id in an address key, or `None` for any other key.
pub fn decode_store_address_key(key: &[u8]) -> Option<u64> {
    let id = key.strip_prefix(&[LOCAL_PREFIX, KIND_STORE_ADDRESS])?;
    Some(u64::from_be_bytes(id.try_into().ok()?))
}

/// The half-open range of all region-state keys.
pub fn region_state_range() -> KeyRange {
    range_of_kind(KIND_REGION_STATE)
}

/// The half-open range of all address keys.
pub fn store_address_range() -> KeyRange {
    range_of_kind(KIND_STORE_ADDRESS)
}

fn range_of_kind(kind: u8) -> KeyRange {
    KeyRange::new(vec![LOCAL_PREFIX, kind], vec![LOCAL_PREFIX, kind + 1])
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use proptest::prelude::*;

    use super::*;

    /// Script commands. Each prints bytes in hexadecimal.
    #[derive(goldenscript::Command)]
    enum Command {
        /// data_key KEY
        DataKey(String),
        /// data_range START END
        DataRange(String, String),
        /// region_state ID
        RegionState(u64),
        /// region_states
        RegionStates,
        /// store_address ID
        StoreAddress(u64),
        /// store_addresses
        StoreAddresses,
        /// apply_state ID
        ApplyState(u64),
        /// snapshot_raft_state ID
        SnapshotRaftState(u64),
        /// store_incarnation
        StoreIncarnation,
        /// prepared_first_region
        PreparedFirstRegion,
        /// range_destroyed_at
        RangeDestroyedAt,
        /// destroyed_ranges
        DestroyedRanges,
        /// raw_lock_range START END
        RawLockRange(String, String),
        /// raw_write_range START END
        RawWriteRange(String, String),
        /// reserved_range START END
        ReservedRange(String, String),
    }

    struct Runner;

    impl goldenscript::Runner for Runner {
        type Command = Command;

        fn run(
            &mut self,
            command: &Command,
            _: &goldenscript::Context,
        ) -> Result<String, Box<dyn Error>> {
            let range =
                |KeyRange { start, end }| format!("{}\n{}", hexadecimal(&start), hexadecimal(&end));
            Ok(match command {
                Command::DataKey(key) => hexadecimal(&data_key(key.as_bytes())),
                Command::DataRange(start, end) => {
                    range(data_range(start.as_bytes(), end.as_bytes()))
                }
                Command::RegionState(id) => hexadecimal(&region_state(*id)),
                Command::RegionStates => range(region_state_range()),
                Command::StoreAddress(id) => hexadecimal(&store_address(*id)),
                Command::StoreAddresses => range(store_address_range()),
                Command::ApplyState(id) => hexadecimal(&apply_state(*id)),
                Command::SnapshotRaftState(id) => hexadecimal(&snapshot_raft_state(*id)),
                Command::StoreIncarnation => hexadecimal(&Bytes::from_static(STORE_INCARNATION)),
                Command::PreparedFirstRegion => {
                    hexadecimal(&Bytes::from_static(PREPARED_FIRST_REGION))
                }
                Command::RangeDestroyedAt => hexadecimal(&Bytes::from_static(RANGE_DESTROYED_AT)),
                Command::DestroyedRanges => hexadecimal(&Bytes::from_static(DESTROYED_RANGES)),
                Command::RawLockRange(start, end) => {
                    range(DataSpace::RawLock.range(start.as_bytes(), end.as_bytes()))
                }
                Command::RawWriteRange(start, end) => {
                    range(DataSpace::RawWrite.range(start.as_bytes(), end.as_bytes()))
                }
                Command::ReservedRange(start, end) => {
                    range(DataSpace::Reserved.range(start.as_bytes(), end.as_bytes()))
                }
            })
        }
    }

    fn hexadecimal(bytes: &Bytes) -> String {
        let pairs: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        pairs.join(" ")
    }

    #[test]
    fn the_stored_format_of_keys_never_changes() -> std::io::Result<()> {
        goldenscript::run(&mut Runner, "src/engine/scripts/keys")
    }

    #[test]
    fn keys_of_another_kind_are_not_parsed() {
        assert_eq!(region_key(&region_state(1)), None);
        assert_eq!(region_key(b""), None);
        assert_eq!(decode_store_address_key(&data_key(b"12345678")), None);
        assert_eq!(decode_store_address_key(&store_address(1)[..9]), None);
        assert_eq!(decode_store_address_key(&region_state(1)), None);
        assert_eq!(decode_store_address_key(&store_address(1)), Some(1));
    }

    proptest! {
        #[test]
        fn data_keys_survive_a_round_trip_and_preserve_order(a: Vec<u8>, b: Vec<u8>) {
            let data = data_key(&a);
            prop_assert_eq!(region_key(&data), Some(&a[..]));
            prop_assert_eq!(data.cmp(&data_key(&b)), a.cmp(&b));
        }

        #[test]
        fn a_data_range_holds_exactly_the_keys_of_its_range(
            start: Vec<u8>, end: Vec<u8>, key: Vec<u8>,
        ) {
            let KeyRange { start: start_key, end: end_key } = data_range(&start, &end);
            let inside = key >= start && (end.is_empty() || key < end);
            let data = data_key(&key);
            prop_assert_eq!(data >= start_key && data < end_key, inside);
            let local = region_state(u64::MAX);
            prop_assert!(!(local >= start_key && local < end_key));
        }

        #[test]
        fn region_states_scan_in_the_order_of_ids(a: u64, b: u64) {
            prop_assert_eq!(region_state(a).cmp(&region_state(b)), a.cmp(&b));
            let KeyRange { start: start_key, end: end_key } = region_state_range();
            prop_assert!(region_state(a) >= start_key && region_state(a) < end_key);
            prop_assert!(end_key < data_key(b""), "local keys come before data");
        }
    }
}
