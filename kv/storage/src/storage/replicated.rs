//! [`Storage`] over replicated regions: converts requests to raftstore commands, and their outcomes to results.
//!
//! # Reads
//!
//! 1. A leader with a valid lease serves reads entirely on the caller's thread: point reads directly from the engine,
//!    others from a view.
//! 2. Otherwise the read goes to the region's worker, which uses its lease or confirms leadership with the other
//!    replicas, and responds from its own thread.
//! 3. A `replica_read` goes to the local replica's worker, which asks the leader for a read index. A transactional read
//!    includes its timestamp, so that the leader can ensure that the read misses no commit below it.
//!
//! # Writes
//!
//! The region's worker proposes a write, and responds once it is applied here, which is after a majority has synced it.
//! The permit is released just before the response.
//!
//! **Invariant.** Each outcome of raftstore keeps its meaning: *done*, *refused* (certainly not done) or *unknown*,
//! which alone becomes [`Error::Unknown`]. Checked by `done_refused_and_unknown_stay_what_they_are`.
//!
//! What it does not do: it never retries; clients follow redirects themselves.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb::{self, DiskUsage};
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::reply::{Outcome, ReplyTracker};
use skerry_raftstore::message::{Command, CommandKind, Consistency};
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_raftstore::shared::local_reader::{LocalReader, UnconfirmedView};
use skerry_raftstore::store::threads::StoreHandle;

use super::permits::{Permit, Permits};
use super::{DiskSpace, RegionView, RequestContext, Storage, StorageFuture, check_store};
use crate::error::{Error, Refusal, Result};
use crate::txn::commands::delete_range::step::is_deletion_step;

/// The storage of a replicated store.
pub struct ReplicatedStorage {
    pub(super) store_id: StoreId,
    pub(super) store: StoreHandle,
    reader: LocalReader,
    permits: Arc<Permits>,
    disk_space: Arc<DiskSpace>,
    replies: Arc<ReplyTracker>,
}

impl ReplicatedStorage {
    /// Creates a storage over a store, whether threads or a simulator drive it.
    pub fn new(
        store_id: StoreId,
        store: StoreHandle,
        permits: Arc<Permits>,
        disk_space: Arc<DiskSpace>,
    ) -> Arc<ReplicatedStorage> {
        let (reader, replies) = (store.reader(), ReplyTracker::new());
        Arc::new(ReplicatedStorage { store_id, store, reader, permits, disk_space, replies })
    }

    /// How many answers were dropped; 0 in a healthy store.
    pub fn dropped_replies(&self) -> u64 {
        self.replies.dropped()
    }

    /// Requests a view from the region's worker.
    fn request_view(
        &self,
        context: RequestContext,
        consistency: Consistency,
    ) -> StorageFuture<RegionView> {
        let (reply, answer) = StorageFuture::channel();
        let reply = self.replies.reply(move |outcome| {
            let _ = reply.send(outcome_to_result(outcome));
        });
        self.store
            .send_command(Command { context, kind: CommandKind::Read { consistency, reply } });
        answer
    }
}

impl Storage for ReplicatedStorage {
    fn permits(&self) -> &Arc<Permits> {
        &self.permits
    }

    fn check_disk_space(&self, context: &RequestContext) -> Result<()> {
        check_store(context, self.store_id)?;
        Ok(self.disk_space.admit(DiskUsage::Full, || self.reader.region(context.region_id))?)
    }

    fn try_get(
        &self,
        context: &RequestContext,
        family: ColumnFamily,
        key: &[u8],
    ) -> Option<Result<Option<Bytes>>> {
        if context.replica_read || context.store_id != self.store_id {
            return None;
        }
        Some(
            self.reader
                .get(context, family, key)?
                .map_err(Error::from)
                .and_then(|value| Ok(value?)),
        )
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        if let Err(error) = check_store(context, self.store_id) {
            return StorageFuture::ready(Err(error));
        }
        if !context.replica_read
            && let Some(read) = self.reader.read(context)
        {
            return StorageFuture::ready(read.map_err(Error::from));
        }
        self.request_view(*context, consistency(context))
    }

    fn async_snapshot_at(&self, context: &RequestContext, ts: Ts) -> StorageFuture<RegionView> {
        // A read of the latest version (`Ts::MAX`) needs the leader.
        if !context.replica_read || ts == Ts::MAX {
            return self.async_snapshot(&RequestContext { replica_read: false, ..*context });
        }
        if let Err(error) = check_store(context, self.store_id) {
            return StorageFuture::ready(Err(error));
        }
        if let Some(read) = self.reader.read(context) {
            return StorageFuture::ready(read.map_err(Error::from));
        }
        self.request_view(*context, Consistency::ReplicaAt(ts.get()))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        assert!(permit.belongs_to(&self.permits), "the permit belongs to another storage");
        permit.mark_submitted();
        let region = || self.reader.region(context.region_id);
        let admit = || {
            if is_deletion_step(&batch) {
                self.disk_space.admit_range_deletion(batch.byte_size(), region())
            } else {
                self.disk_space.admit(DiskUsage::Exhausted, region)
            }
        };
        let admitted = check_store(context, self.store_id).and_then(|()| Ok(admit()?));
        if let Err(error) = admitted {
            return StorageFuture::ready(Err(error));
        }
        let (context, (reply, answer)) = (*context, StorageFuture::channel());
        let reply = self.replies.reply(move |outcome| {
            let result = outcome_to_result(outcome).map(|written| permit.mark_written(written));
            // Release the permit's guards first, so that the client cannot run into its own in-memory locks.
            drop(permit);
            let _ = reply.send(result);
        });
        self.store.send_command(Command { context, kind: CommandKind::Write { batch, reply } });
        answer
    }

    fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        self.reader.unconfirmed_views()
    }

    fn change_log(&self) -> Arc<ChangeLog> {
        self.reader.changes().clone()
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let mut regions = self.store.regions();
        regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
        regions
    }
}

impl std::fmt::Debug for ReplicatedStorage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "replicated storage of {}", self.store_id)
    }
}

fn consistency(context: &RequestContext) -> Consistency {
    match context.replica_read {
        true => Consistency::Replica,
        false => Consistency::Leader,
    }
}

/// Converts a raftstore outcome to this crate's result.
pub fn outcome_to_result<T>(outcome: Outcome<T>) -> Result<T> {
    match outcome {
        Outcome::Done(value) => Ok(value),
        Outcome::Refused(Refusal::DiskFull { full, silent }) => {
            Err(Error::DiskFull { stores: full, unresponsive: silent })
        }
        Outcome::Refused(refusal) => Err(Error::from(refusal)),
        Outcome::Unknown(reason) => Err(Error::Unknown(reason.to_string())),
    }
}

#[cfg(test)]
mod tests;
