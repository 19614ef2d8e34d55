//! [`Storage`] over one engine, without raft: `--standalone`. It is a permanent alternative to the replicated storage,
//! and all layers above the trait are tested on it.
//!
//! # Writes
//!
//! 1. The caller's thread checks the request against its region and enqueues it with its permit. The queue has one slot
//!    per permit, so this cannot fail.
//! 2. One writer thread merges the queued requests, up to a size limit, into **one** batch in arrival order.
//! 3. It writes and **syncs** the batch, then responds to all its requests. New requests queue up meanwhile: the slower
//!    the disk, the more of them share a sync, and a lone request is not delayed.
//! 4. If the engine fails, all accepted requests get an *unknown* outcome and the process exits. The disk's contents
//!    are unknown after a failed sync, so nothing is retried.
//!
//! # Reads
//!
//! A write is visible in the engine before it is acknowledged. So a read on the caller's thread sees every write
//! acknowledged before it began, without a lease or a thread hop.
//!
//! **Invariant.** Every accepted request gets a response: [`LocalStorage::stop`] closes the queue, and the writer
//! drains it before exiting.
//!
//! What it does not do: regions never change, so there are no splits, no log and no leader. The term is always that of
//! a freshly bootstrapped region.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::thread::JoinHandle;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use skerry_proto::metapb;
use skerry_proto::types::{RegionId, StoreId, Term};
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, Operation, WriteBatch};
use skerry_raftstore::extent::FlowTally;
use skerry_raftstore::stored::{StoredReplica, StoredReplicas};
use skerry_raftstore::{keys, time};

use super::permits::{Permit, Permits};
use super::reply::{Answer, Replies, Reply};
use super::room::{Room, Weight};
use super::{RegionView, RequestContext, Storage, check_key};
use crate::error::{Error, Result};

/// The term of every standalone region: that of a bootstrapped region before any election.
pub const STANDALONE_TERM: Term = Term::new(5);

/// Write limits of a [`LocalStorage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalLimits {
    /// Accepted writes that have not finished. Further writes wait for a permit.
    pub pending_commands_max: usize,
    /// Total key and value bytes of those writes.
    pub pending_bytes_max: usize,
    /// Bytes after which no further request is merged into an engine write. Larger values save
    /// syncs only when single requests are large; the sync, not the copying, should be the longer
    /// part of a write.
    pub merged_bytes_max: usize,
    /// The size limit of one request. Equals the raft entry limit, so that a request that works on a standalone store
    /// also works on a replicated one.
    pub entry_bytes_max: usize,
}

impl Default for LocalLimits {
    fn default() -> LocalLimits {
        LocalLimits {
            pending_commands_max: 4_096,
            pending_bytes_max: 64 << 20,
            merged_bytes_max: 4 << 20,
            entry_bytes_max: 8 << 20,
        }
    }
}

/// Cumulative write counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounts {
    /// Requests that were written.
    pub commands: u64,
    /// Engine writes, each with one sync, into which they were merged.
    pub engine_writes: u64,
}

#[derive(Debug, Default)]
struct Counters {
    commands: AtomicU64,
    engine_writes: AtomicU64,
}

/// The storage of a standalone store.
pub struct LocalStorage {
    engine: Arc<dyn Engine>,
    store_id: StoreId,
    /// Fixed for the life of the store.
    regions: BTreeMap<RegionId, Arc<metapb::Region>>,
    limits: LocalLimits,
    permits: Arc<Permits>,
    room: Arc<Room>,
    replies: Arc<Replies>,
    counters: Arc<Counters>,
    /// Never read: a standalone store has nothing to balance.
    reads: Arc<FlowTally>,
    /// Taken by `stop`, which closes the queue. Read-locked only while enqueuing.
    queue: RwLock<Option<Sender<Pending>>>,
    /// Taken out by `stop`.
    writer: Mutex<Option<JoinHandle<()>>>,
}

/// An accepted write. Dropping it responds *unknown* and releases its permit.
struct Pending {
    batch: WriteBatch,
    reply: Reply<()>,
    permit: Permit,
}

impl LocalStorage {
    /// Starts the writer thread over `engine` for the store's `regions`.
    pub fn start(
        engine: Arc<dyn Engine>,
        store_id: StoreId,
        regions: Vec<metapb::Region>,
        limits: LocalLimits,
    ) -> Arc<LocalStorage> {
        let (storage, mut writer) = LocalStorage::by_hand(engine, store_id, regions, limits);
        let thread = time::spawn("local-writer", move || {
            loop {
                match writer.round() {
                    Ok(true) => {}
                    Ok(false) => return,
                    Err(error) => time::fatal(&error.to_string()),
                }
            }
        });
        *storage.writer.lock().unwrap_or_else(PoisonError::into_inner) = Some(thread);
        storage
    }

    /// Returns the storage and its writer without starting a thread. The caller drives the writer.
    pub fn by_hand(
        engine: Arc<dyn Engine>,
        store_id: StoreId,
        regions: Vec<metapb::Region>,
        limits: LocalLimits,
    ) -> (Arc<LocalStorage>, Writer) {
        let permits = Permits::new(limits.pending_commands_max, limits.pending_bytes_max);
        let (sender, receiver) = crossbeam_channel::bounded(permits.commands_max());
        let counters = Arc::new(Counters::default());
        let writer = Writer {
            engine: engine.clone(),
            queue: receiver,
            merged_bytes_max: limits.merged_bytes_max,
            counters: counters.clone(),
        };
        let regions = regions.into_iter().map(|region| (region.region_id(), Arc::new(region)));
        let storage = LocalStorage {
            engine,
            store_id,
            regions: regions.collect(),
            limits,
            permits,
            room: Room::new(store_id),
            replies: Replies::new(),
            counters,
            reads: Arc::default(),
            queue: RwLock::new(Some(sender)),
            writer: Mutex::new(None),
        };
        (Arc::new(storage), writer)
    }

    /// Rejects new writes, finishes accepted ones and joins the writer thread. Reads keep working.
    pub fn stop(&self) {
        self.queue.write().unwrap_or_else(PoisonError::into_inner).take();
        let thread = self.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // A panic in the thread would already have terminated the process.
            let _ = thread.join();
        }
    }

    /// The disk space state, which the disk monitor updates.
    pub fn room(&self) -> &Arc<Room> {
        &self.room
    }

    /// Writes and syncs so far.
    pub fn counts(&self) -> WriteCounts {
        WriteCounts {
            commands: self.counters.commands.load(Ordering::Relaxed),
            engine_writes: self.counters.engine_writes.load(Ordering::Relaxed),
        }
    }

    /// How many replies were dropped without an answer; 0 in a healthy store.
    pub fn unanswered(&self) -> u64 {
        self.replies.unanswered()
    }

    /// Returns the request's region if `context` is up to date. The order of the checks matters: a client that reaches
    /// the wrong store learns nothing about regions.
    fn region(&self, context: &RequestContext) -> Result<&Arc<metapb::Region>> {
        if context.store_id != self.store_id {
            let (requested, actual) = (context.store_id.get(), self.store_id.get());
            return Err(Error::StoreNotMatch { requested, actual });
        }
        let region = self
            .regions
            .get(&context.region_id)
            .ok_or(Error::RegionNotFound(context.region_id.get()))?;
        let (requested, actual) =
            (context.peer_id.get(), region.peer_on_store(self.store_id).map_or(0, |peer| peer.id));
        if requested != actual {
            return Err(Error::PeerNotMatch { requested, actual });
        }
        // Only the version matters: membership changes do not move keys.
        if context.epoch.version != region.epoch().version {
            return Err(Error::EpochNotMatch { current: vec![region.clone()] });
        }
        if context.term.is_some_and(|term| term != STANDALONE_TERM) {
            return Err(Error::StaleCommand);
        }
        Ok(region)
    }

    /// Validates the whole batch before any key is written.
    fn check_write(&self, context: &RequestContext, batch: &WriteBatch) -> Result<()> {
        let region = self.region(context)?;
        for operation in batch.operations() {
            match operation {
                Operation::Put(_, key, _) | Operation::Delete(_, key) => check_key(region, key)?,
                Operation::DeleteRange(_, range) => {
                    let space = keys::DataSpace::of(&range.start).expect("user data has a space");
                    let (start, end) = space.range(&region.start_key, &region.end_key);
                    let inside = range.start >= start && !range.end.is_empty() && range.end <= end;
                    assert!(inside, "whoever deletes a range clamps it first");
                }
            }
        }
        let (bytes, bytes_max) = (batch.byte_size(), self.limits.entry_bytes_max);
        if bytes > bytes_max {
            let region_id = region.id;
            return Err(Error::EntryTooLarge { region_id, bytes, bytes_max });
        }
        Ok(())
    }
}

/// Each region has one replica, which leads for ever and has no log.
impl StoredReplicas for LocalStorage {
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.regions()
    }

    fn leads(&self, _: RegionId) -> bool {
        true
    }

    fn replica(&self, region_id: RegionId) -> skerry_raftstore::Result<Option<StoredReplica>> {
        Ok(self.regions.get(&region_id).map(|region| {
            let (view, region, reads) = (self.engine.view(), region.clone(), self.reads.clone());
            let view = RegionView { view, region, term: STANDALONE_TERM, reads };
            StoredReplica { view, applied_index: 0, leads: true }
        }))
    }
}

impl Storage for LocalStorage {
    fn permits(&self) -> &Arc<Permits> {
        &self.permits
    }

    fn admit_data(&self, context: &RequestContext) -> Result<()> {
        self.room.admit(Weight::Adds, || self.region(context).ok().cloned())
    }

    fn async_get(
        &self,
        context: &RequestContext,
        family: ColumnFamily,
        key: &[u8],
    ) -> Answer<Option<Bytes>> {
        let checked = self.region(context).and_then(|region| check_key(region, key));
        Answer::ready(checked.and_then(|()| Ok(self.engine.get(family, key)?)))
    }

    fn async_snapshot(&self, context: &RequestContext) -> Answer<RegionView> {
        Answer::ready(self.region(context).map(|region| RegionView {
            view: self.engine.view(),
            region: region.clone(),
            term: STANDALONE_TERM,
            reads: self.reads.clone(),
        }))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> Answer<()> {
        assert!(permit.is_of(&self.permits), "a permit of another storage is no room here");
        permit.mark_submitted();
        let region = || self.regions.get(&context.region_id).cloned();
        let admitted = self.room.admit(Weight::Frees, region);
        if let Err(error) = admitted.and_then(|()| self.check_write(context, &batch)) {
            return Answer::ready(Err(error));
        }
        let queue = self.queue.read().unwrap_or_else(PoisonError::into_inner);
        let Some(queue) = queue.as_ref() else {
            return Answer::ready(Err(Error::Stopping));
        };
        let (reply, answer) = self.replies.pair();
        // A closed queue drops the request, which responds *unknown*.
        if let Err(refused) = queue.try_send(Pending { batch, reply, permit }) {
            assert!(refused.is_disconnected(), "there are as many places as permits");
        }
        answer
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let mut regions: Vec<_> = self.regions.values().cloned().collect();
        regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
        regions
    }
}

/// The actor behind [`LocalStorage`]: the only one that writes to the engine.
pub struct Writer {
    engine: Arc<dyn Engine>,
    queue: Receiver<Pending>,
    merged_bytes_max: usize,
    counters: Arc<Counters>,
}

impl Writer {
    /// Waits for a request, then writes it together with the other queued requests. Returns `false` once the storage is
    /// stopped and drained. On error, all pending requests get *unknown*, and the process must exit.
    pub fn round(&mut self) -> skerry_raftstore::Result<bool> {
        match self.queue.recv() {
            Ok(first) => self.write_with_all_others(first).map(|()| true),
            Err(_closed) => Ok(false),
        }
    }

    /// Like [`Writer::round`], but also returns `false` if the queue is empty.
    pub fn try_round(&mut self) -> skerry_raftstore::Result<bool> {
        match self.queue.try_recv() {
            Ok(first) => self.write_with_all_others(first).map(|()| true),
            Err(_empty_or_closed) => Ok(false),
        }
    }

    fn write_with_all_others(&mut self, first: Pending) -> skerry_raftstore::Result<()> {
        let mut merged = first.batch;
        let mut waiting = vec![(first.reply, first.permit)];
        while merged.byte_size() < self.merged_bytes_max {
            let Ok(next) = self.queue.try_recv() else { break };
            merged.append(next.batch);
            waiting.push((next.reply, next.permit));
        }
        let written = self.engine.write(merged, Durability::Synced);
        match &written {
            Ok(()) => {
                self.counters.commands.fetch_add(waiting.len() as u64, Ordering::Relaxed);
                self.counters.engine_writes.fetch_add(1, Ordering::Relaxed);
            }
            // Nothing more will be written, so fail the queued requests too.
            Err(_) => waiting.extend(self.queue.try_iter().map(|next| (next.reply, next.permit))),
        }
        for (reply, permit) in waiting {
            // Release the permit's guards first, so that the client cannot run into its own in-memory locks.
            drop(permit);
            reply.answer(written.as_ref().copied().map_err(|error| {
                Error::Unknown(format!("the store failed while writing: {error}"))
            }));
        }
        written
    }
}

#[cfg(test)]
pub(crate) mod tests;
