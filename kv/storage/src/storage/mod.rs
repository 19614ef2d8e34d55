//! The [`Storage`] trait: the interface between the request APIs (raw and transactional) and the regions that hold the
//! data. Method names follow TiKV's RaftKV, whose snapshots are called *views* here.
//!
//! [`replicated`] implements it over raft groups. Tests use others, which let them choose when each step happens.
//!
//! # The path of a request
//!
//! 1. The server waits for a [`Permit`] from [`Storage::permits`]. It returns `ServerIsBusy` only when the request's
//!    deadline passes.
//! 2. A write that adds data is rejected while no majority of its region has disk space ([`DiskSpace`]), or its
//!    quota scope is over its quota ([`quotas`]).
//! 3. The request carries the client's information about the region ([`RequestContext`]). The storage checks store,
//!    region, peer, epoch and term, in that order, and then that every key is in the region. Each error is specific, so
//!    that the client knows what to look up again.
//! 4. Reads are served from a view or, for single keys, without one. Writes are acknowledged only when **durable**.
//!
//! # The contract
//!
//! 1. **Reads are linearizable**: they see every write that was acknowledged before they began.
//! 2. **A batch is atomic** and belongs to one region. If any key is outside the region, nothing is written.
//! 3. **Exactly one result** for every call: *done* (`Ok`), *unknown* ([`crate::Error::Unknown`]) or *certainly not
//!    done* (any other error).
//! 4. **Dropping a [`StorageFuture`]** does not cancel an accepted write. Its [`Permit`], and the latches that the
//!    permit holds, stay taken until the write finishes.
//! 5. **A write computed from a view** carries the view's term in its context, and is rejected if leadership has
//!    changed since.
//! 6. Only single keys and range starts are checked against the region. **Range ends are clamped**
//!    ([`clamp_to_region`]), because clients send the end of their whole range to every region it covers.
//!
//! **Invariant.** Keys and [`KeyRange`]s here are *data keys*: they have the data prefix, as in the engine. Region
//! boundaries and [`KeyBounds`] do not. Checked by `ranges_are_clamped_to_a_region_and_keys_are_checked`.
//!
//! A storage knows nothing about API versions, expiry or timestamps, and never retries.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, WriteBatch};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_raftstore::shared::local_reader::UnconfirmedView;

use crate::error::{Error, Refusal, Result};

mod api_version;
pub mod destroyed_ranges;
pub mod etcd;
pub(crate) mod export_page;
pub mod fair_queue;
pub mod future;
pub mod incremental;
pub mod latches;
pub mod local;
pub mod permits;
pub mod quotas;
pub mod read_pool;
pub mod replica_lag;
pub mod replicated;
pub mod stages;
#[cfg(test)]
pub(crate) mod tests;

pub use skerry_raftstore::message::{RegionView, RequestContext};

pub use api_version::ApiVersion;
pub use future::StorageFuture;
pub use latches::{Latch, Latches};
pub use permits::{Permit, Permits};
pub use quotas::Quotas;
pub use read_pool::ReadPool;
pub use replicated::ReplicatedStorage;
pub use skerry_raftstore::shared::disk_space::DiskSpace;
pub use stages::SubmitFlag;

/// Reads and writes the regions of a store, under the contract in the module docs. Shared by all threads; no call
/// blocks on anything but the engine's own reads.
pub trait Storage: Send + Sync {
    /// Every write must first acquire one of these permits.
    fn permits(&self) -> &Arc<Permits>;

    /// Returns the newest value of one key immediately, without the cost of a view. Returns `None` if that is not
    /// possible, in which case the caller must take a view.
    fn try_get(
        &self,
        _context: &RequestContext,
        _family: ColumnFamily,
        _key: &[u8],
    ) -> Option<Result<Option<Bytes>>> {
        None
    }

    /// Fails if no majority of the region has disk space. Call it before a write that adds data, which only the
    /// caller can know. Writes that free space skip it.
    fn check_disk_space(&self, _context: &RequestContext) -> Result<()> {
        Ok(())
    }

    /// Returns a consistent view of the region at a moment after the call began.
    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView>;

    /// Returns a view for a transactional read at `ts`. This replica serves it if the context allows that and the
    /// storage can guarantee that the view misses no commit at or below `ts`. Otherwise only the leader can.
    fn async_snapshot_at(&self, context: &RequestContext, _ts: Ts) -> StorageFuture<RegionView> {
        self.async_snapshot(&RequestContext { replica_read: false, ..*context })
    }

    /// Writes `batch`, and holds `permit` until the write is durable and acknowledged. Implementations call
    /// [`Permit::mark_submitted`] first; before that, the write has certainly not happened.
    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()>;

    /// Returns the regions on this store, sorted by start key.
    fn regions(&self) -> Vec<Arc<metapb::Region>>;

    /// Returns the in-memory pessimistic locks of a region that this store believes it leads, without waking it.
    fn pessimistic_locks(&self, _region_id: RegionId) -> Option<Arc<PessimisticLocks>> {
        None
    }

    /// Returns views of the regions that this store believes it leads, for a backup.
    fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        Vec::new()
    }

    /// Returns the log of recently written keys, for backups. The default is an empty log, which tracks no region.
    fn change_log(&self) -> Arc<ChangeLog> {
        Arc::default()
    }
}

/// Refuses a request that was meant for another store.
pub fn check_store(context: &RequestContext, actual: StoreId) -> Result<()> {
    if context.store_id != actual {
        return Err(Refusal::StoreMismatch { requested: context.store_id, actual }.into());
    }
    Ok(())
}

/// Refuses a data key outside `region`.
pub fn check_key(region: &Arc<metapb::Region>, key: &[u8]) -> Result<()> {
    let key = keys::region_key(key).expect("user data has the data prefix");
    if region.contains_key(key) {
        return Ok(());
    }
    Err(Error::Refused(Refusal::KeyNotInRegion {
        key: Bytes::copy_from_slice(key),
        region: region.clone(),
    }))
}

/// Refuses a value or a lock at a data key in the range of etcd's tenants. Their regions never split, and garbage
/// collection skips them. A rollback is allowed there, or a lock that names such a primary key would stay forever.
pub fn check_not_reserved(key: &[u8]) -> Result<()> {
    if keys::region_key(key).is_some_and(skerry_proto::etcd::is_reserved) {
        let reason = "this key is in the range that is reserved for etcd tenants";
        return Err(Refusal::Admin(reason.into()).into());
    }
    Ok(())
}

/// Reads a data key of the view's region, and counts the read.
pub(crate) fn read_key(
    view: &RegionView,
    family: ColumnFamily,
    key: &[u8],
) -> Result<Option<Bytes>> {
    check_key(&view.region, key)?;
    let value = view.data.get(family, key)?;
    view.reads.record(1, (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64);
    Ok(value)
}

/// The part of `bounds` that lies in `region`, as data keys of `space`; `None` if there is no such part.
pub fn clamp_to_region(
    region: &metapb::Region,
    space: DataSpace,
    bounds: &KeyBounds<'_>,
) -> Option<KeyRange> {
    let inside = region.bounds().clamp(bounds)?;
    Some(space.range(inside.start, inside.end))
}
