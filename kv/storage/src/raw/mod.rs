//! The raw API: key-value pairs without transactions. Each key is linearizable and each request is atomic. Only
//! compare-and-swap can make a write depend on an earlier read.
//!
//! # How a request is served
//!
//! 1. `RawStore::check_request` rejects the wrong API version and unknown column families.
//! 2. [`key`] validates every key and turns it into a data key. The storage then checks region, epoch and leadership
//!    ([`crate::storage`]).
//! 3. **Reads** ([`get`], [`scan`], [`checksum`]) decode values ([`value`]) and skip those that had expired
//!    when the read began. Short reads of cached blocks run on the caller's thread, and all others on the
//!    [read pool](crate::storage::read_pool).
//! 4. **Writes** ([`put`], [`delete_range`], [`compare_and_swap`]) become one batch, atomic within the region, and
//!    return once it is durable. Each needs a permit from [`RawStore::permits`].
//! 5. **Backups** hold writes for a moment to take a [`cut`], and then [`export`] it.
//!
//! # Ordering of writes
//!
//! Plain writes do not wait for each other: two puts to one key both succeed, and the last one wins. A
//! compare-and-swap, and any write with `for_cas`, holds its keys' latches ([`crate::storage::latches`]) until the
//! write completes. An application that swaps a key must therefore always write it with `for_cas`; client libraries
//! have an option for that. `DeleteRange` takes no latches: it is atomic, but not ordered with a compare-and-swap in
//! flight.
//!
//! # Expiry
//!
//! A pair disappears for all readers in the second it expires. Its space is reclaimed later, when the data engine
//! compacts and consults [`value::expiry_of`]. Removal thus needs no write and no latch, and cannot hit a newer value
//! of the same key.
//!
//! # Oversized responses
//!
//! A scan is returned in full or rejected, never truncated. Clients treat a short response as the end of the region,
//! and would silently miss data. The limit protects the store, and is far above the 4 MiB that some clients accept. As
//! with TiKV, a client that scans large values should request fewer at a time.
//!
//! **Invariant.** An expired pair is absent for get, scan, checksum, TTL and compare-and-swap alike. Checked by
//! `the_raw_api_is_a_map_with_expiry`.
//!
//! Not supported: the coprocessor. Failed requests are not retried here.

use std::sync::Arc;

use skerry_base::time::Clock;
use skerry_proto::STANDBY_FAMILY;
use skerry_raftstore::engine::keys::DataSpace;

use crate::error::Result;
use crate::storage::{ApiVersion, Latches, Permits, ReadPool, RequestContext, Storage};

pub(crate) mod checksum;
pub(crate) mod compare_and_swap;
pub mod cut;
pub(crate) mod delete_range;
pub(crate) mod export;
pub(crate) mod get;
pub(crate) mod key;
pub mod put;
mod range_scanner;
pub(crate) mod scan;
pub mod value;

pub use checksum::Checksum;
pub use compare_and_swap::{CompareAndSwap, Swap, SwapResult};
use cut::Cuts;
use key::RawKeyCodec;
pub use put::{Put, WriteOrdering};
pub use scan::Scan;

/// The most keys to read on the caller's thread. More would delay that thread's other requests.
pub const INLINE_KEYS_MAX: usize = 64;

/// Limits for raw requests, and the size of the read pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawLimits {
    /// The longest key, including any mode and keyspace prefix.
    pub key_bytes_max: usize,
    /// The largest response, which is built in memory. A request that exceeds it fails.
    pub response_bytes_max: usize,
    /// Threads for scans, checksums and large batches.
    pub read_threads: usize,
    /// The most reads in the pool at once; further ones wait.
    pub pending_reads_max: usize,
}

impl Default for RawLimits {
    fn default() -> RawLimits {
        RawLimits {
            key_bytes_max: 8 << 10,
            response_bytes_max: 64 << 20,
            read_threads: 2,
            pending_reads_max: 1_024,
        }
    }
}

/// Serves raw requests over a [`Storage`].
pub struct RawStore {
    storage: Arc<dyn Storage>,
    codec: RawKeyCodec,
    clock: Arc<dyn Clock>,
    limits: RawLimits,
    latches: Arc<Latches>,
    read_pool: Arc<ReadPool>,
    cuts: Cuts,
}

impl RawStore {
    /// Creates the store and its read pool. The owner must call [`RawStore::stop`].
    pub fn new(
        storage: Arc<dyn Storage>,
        version: ApiVersion,
        clock: Arc<dyn Clock>,
        limits: RawLimits,
    ) -> RawStore {
        RawStore {
            storage,
            codec: RawKeyCodec {
                version,
                key_bytes_max: limits.key_bytes_max,
                space: DataSpace::default(),
            },
            clock,
            limits,
            latches: Latches::new(),
            read_pool: ReadPool::start(limits.read_threads, limits.pending_reads_max),
            cuts: Cuts::default(),
        }
    }

    /// The permits that limit writes in flight. Each write needs one for the size of its keys and values.
    pub fn permits(&self) -> &Arc<Permits> {
        self.storage.permits()
    }

    /// The read pool, which other components may share. Stopped by [`RawStore::stop`].
    pub fn read_pool(&self) -> &Arc<ReadPool> {
        &self.read_pool
    }

    /// The version that requests must have.
    pub fn api_version(&self) -> ApiVersion {
        self.codec.version
    }

    /// Finishes the accepted large reads and stops the read pool. The storage's owner stops the storage afterwards.
    pub fn stop(&self) {
        self.read_pool.stop();
        self.cuts.release_all();
    }

    /// Checks the API version and column family, and returns the encoder for the request's keys.
    fn check_request(&self, context: &RequestContext, family: &str) -> Result<RawKeyCodec> {
        self.codec.version.check(context.api_version)?;
        if family == STANDBY_FAMILY && context.is_standby_writer {
            return Ok(RawKeyCodec { space: DataSpace::Reserved, ..self.codec });
        }
        self.codec.with_column_family(family)
    }

    /// Returns the cluster's time in seconds, against which expiry is measured; 0 if the store does not know it yet.
    pub fn now_seconds(&self) -> u64 {
        skerry_base::time::now_seconds(&*self.clock)
    }
}

#[cfg(test)]
mod tests;
