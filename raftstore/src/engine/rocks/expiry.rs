//! A compaction filter that drops expired pairs of family `raw`.
//!
//! Readers hide expired pairs themselves; the filter only reclaims the space. Rows of [reserved
//! ranges](crate::region::policy) have no expiry.
//!
//! * It removes a pair only if it expired before the current second, so never one that a reader with the same clock
//!   would still return. The clock is read once per compaction.
//! * It cannot resurrect an older value: RocksDB turns a removed pair into a tombstone, which hides older files' values
//!   until it has been compacted with the last of them.
//! * Like all compaction filters it ignores views, so an expired pair may vanish from one.

use std::ffi::CStr;
use std::sync::Arc;

use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use skerry_base::time::Clock;

use crate::engine::keys::DataSpace;

/// The clock and the decoder that determine whether a stored value of family `raw` has expired.
#[derive(Clone)]
pub struct RawExpiry {
    /// The source of wall-clock time.
    pub clock: Arc<dyn Clock>,
    /// Returns a stored value's expiry in Unix seconds. `None` if it never expires or is malformed, which is left to
    /// readers to report.
    pub expiry_seconds: fn(&[u8]) -> Option<u64>,
}

/// Creates one filter per compaction.
impl CompactionFilterFactory for RawExpiry {
    type Filter = ExpiryFilter;

    fn create(&mut self, _: CompactionFilterContext) -> ExpiryFilter {
        let now_seconds = self.clock.wall_ms() / 1000;
        ExpiryFilter { now_seconds, expiry_seconds: self.expiry_seconds }
    }

    fn name(&self) -> &CStr {
        c"skerry.raw-expiry"
    }
}

/// The filter of one compaction.
pub struct ExpiryFilter {
    /// The time at which the compaction started, in Unix seconds.
    now_seconds: u64,
    expiry_seconds: fn(&[u8]) -> Option<u64>,
}

impl CompactionFilter for ExpiryFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if DataSpace::Reserved.contains(key) {
            return CompactionDecision::Keep;
        }

        match (self.expiry_seconds)(value) {
            Some(expiry) if expiry < self.now_seconds => CompactionDecision::Remove,
            _ => CompactionDecision::Keep,
        }
    }

    fn name(&self) -> &CStr {
        c"skerry.raw-expiry"
    }
}
