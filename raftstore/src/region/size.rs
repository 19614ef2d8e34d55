//! Amounts of data, in bytes and keys: region sizes and traffic.

use std::ops::{Add, AddAssign, Div};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::config::RaftConfig;
use crate::engine::ColumnFamily;

/// A region's estimated size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SizeEstimate {
    pub region_size: DataAmount,
    /// Whether this is a measurement plus all later writes. Writes only add, so the real size is at most this, apart
    /// from the sampling error of the measurement.
    pub is_upper_bound: bool,
    /// Whether the estimate covers the whole region. After a restart or a snapshot, it counts only the later writes. A
    /// size can be known without being an upper bound: a split assumes equal shares for its parts.
    pub is_known: bool,
}

impl SizeEstimate {
    /// Returns the estimate for a region that was just measured.
    pub fn measured(region_size: DataAmount) -> SizeEstimate {
        SizeEstimate { region_size, is_upper_bound: true, is_known: true }
    }
}

/// An amount of data. For a region it is an estimate: writes are added as they happen, and split checks correct it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataAmount {
    /// Bytes of keys and values.
    pub bytes: u64,
    pub keys: u64,
    /// How many of the keys are commit records.
    pub commit_records: u64,
}

impl DataAmount {
    /// The size of one put or delete. Both add to the amount written. A delete subtracts nothing, because the size of
    /// the deleted pair, if any, is unknown.
    pub fn from_pair(family: ColumnFamily, bytes: u64) -> DataAmount {
        DataAmount { bytes, keys: 1, commit_records: u64::from(family == ColumnFamily::Write) }
    }

    /// Whether a region of this size should be split. Only commit records count towards the key limit: locks are
    /// transient, and raw pairs are split by size alone.
    pub fn needs_split(self, config: &RaftConfig) -> bool {
        self.bytes > config.region_size_max.bytes() || self.commit_records > config.region_keys_max
    }

    /// Scales the size to `bytes`, keeping the mean pair size.
    pub fn with_bytes(self, bytes: u64) -> DataAmount {
        let scaled = |count| scale(count, bytes, self.bytes);
        DataAmount { bytes, keys: scaled(self.keys), commit_records: scaled(self.commit_records) }
    }
}

/// Returns `count * part / whole` without overflow. A `whole` of 0 is treated as 1.
pub fn scale(count: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(count) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// A traffic counter that any thread adds to and the reporter drains. It uses two relaxed additions, so bytes and keys
/// may be slightly out of step; correctness does not depend on them.
#[derive(Debug, Default)]
pub struct FlowCounter {
    keys: AtomicU64,
    bytes: AtomicU64,
}

impl FlowCounter {
    /// Counts `keys` pairs with a total size of `bytes`.
    pub fn record(&self, keys: u64, bytes: u64) {
        self.keys.fetch_add(keys, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The keys counted since the last `take`.
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// Returns the counts and resets them.
    pub fn take(&self) -> DataAmount {
        let bytes = self.bytes.swap(0, Ordering::Relaxed);
        let keys = self.keys.swap(0, Ordering::Relaxed);
        DataAmount { bytes, keys, commit_records: 0 }
    }
}

impl AddAssign for DataAmount {
    fn add_assign(&mut self, other: DataAmount) {
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.commit_records += other.commit_records;
    }
}

impl Add for DataAmount {
    type Output = DataAmount;

    fn add(mut self, other: DataAmount) -> DataAmount {
        self += other;
        self
    }
}

impl Div<u64> for DataAmount {
    type Output = DataAmount;

    fn div(self, parts: u64) -> DataAmount {
        let DataAmount { bytes, keys, commit_records } = self;
        DataAmount {
            bytes: bytes / parts,
            keys: keys / parts,
            commit_records: commit_records / parts,
        }
    }
}
