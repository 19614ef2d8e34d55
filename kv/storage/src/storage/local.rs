//! A [`Storage`] without raft for tests of the upper layers. A test may hold writes back and release them by hand.

use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::engine::{Durability, Engine, KeyRange, Operation};
use skerry_raftstore::region::size::FlowCounter;

use super::*;

/// The term of every region.
pub(super) const TERM: Term = Term::new(5);
/// The largest batch that is accepted, like the size limit of a raft entry.
const ENTRY_BYTES_MAX: usize = 8 << 20;
/// The limits of the write permits.
const WRITES_IN_FLIGHT_MAX: usize = 4_096;
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// Returns the regions of an empty cluster of API V1: 2 and 4, with peers 3 and 5.
pub fn two_regions(store_id: StoreId) -> Vec<metapb::Region> {
    let boundary = ApiVersion::V1.initial_split_keys().remove(0);
    let region = |id, start_key, end_key| metapb::Region {
        id,
        start_key,
        end_key,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: id + 1, store_id: store_id.get(), ..Default::default() }],
    };
    vec![region(2, Bytes::new(), boundary.clone()), region(4, boundary, Bytes::new())]
}

/// Serves a fixed set of regions directly from an engine.
pub struct LocalStorage {
    engine: Arc<dyn Engine>,
    regions: Vec<Arc<metapb::Region>>,
    permits: Arc<Permits>,
    pub disk_space: Arc<DiskSpace>,
    write_count: Arc<AtomicU64>,
    reads: Arc<FlowCounter>,
    /// Passes writes to the [`ManualWriter`]; `None` if they are performed immediately.
    queue: Option<Sender<PendingWrite>>,
}

type PendingWrite = Box<dyn FnOnce() + Send>;

/// Holds the writes of a [`LocalStorage`] back until the test performs or drops them.
pub struct ManualWriter(Receiver<PendingWrite>);

impl ManualWriter {
    /// Performs all waiting writes. Returns whether there were any.
    pub fn flush(&mut self) -> bool {
        let writes: Vec<PendingWrite> = self.0.try_iter().collect();
        let has_writes = !writes.is_empty();
        for write in writes {
            write();
        }
        has_writes
    }

    /// Drops all waiting writes, and refuses later ones.
    pub fn crash(self) {
        while self.0.try_recv().is_ok() {}
    }
}

impl LocalStorage {
    /// Creates a storage that writes at once. Each region has one peer, all on the same store.
    pub fn new(engine: Arc<dyn Engine>, regions: Vec<metapb::Region>) -> LocalStorage {
        let disk_space = DiskSpace::new(regions[0].peers[0].store());
        let regions = regions.into_iter().map(Arc::new).collect();
        LocalStorage {
            engine,
            regions,
            permits: Permits::new(WRITES_IN_FLIGHT_MAX, BYTES_IN_FLIGHT_MAX),
            disk_space,
            write_count: Arc::default(),
            reads: Arc::default(),
            queue: None,
        }
    }

    /// Creates a storage in which up to `writes_max` writes wait for the returned writer.
    pub fn with_manual_writer(
        engine: Arc<dyn Engine>,
        regions: Vec<metapb::Region>,
        writes_max: usize,
    ) -> (Arc<LocalStorage>, ManualWriter) {
        let (queue, writes) = crossbeam_channel::bounded(writes_max);
        let storage = LocalStorage {
            permits: Permits::for_writes(writes_max, BYTES_IN_FLIGHT_MAX),
            queue: Some(queue),
            ..LocalStorage::new(engine, regions)
        };
        (Arc::new(storage), ManualWriter(writes))
    }

    /// The number of writes so far.
    pub fn write_count(&self) -> u64 {
        self.write_count.load(Ordering::Relaxed)
    }

    /// Returns the request's region, after checking `context` in the same order as a real store.
    fn region(&self, context: &RequestContext) -> Result<&Arc<metapb::Region>> {
        check_store(context, self.regions[0].peers[0].store())?;
        let region = self.regions.iter().find(|region| region.region_id() == context.region_id);
        let region = region.ok_or(Refusal::RegionNotFound(context.region_id))?;

        let requested = context.peer_id;
        let actual = region.peers[0].peer_id();
        if requested != actual {
            Err(Refusal::PeerMismatch { requested, actual }.into())
        } else if context.epoch.version != region.epoch().version {
            Err(Refusal::EpochNotMatch(vec![region.clone()]).into())
        } else if context.term.is_some_and(|term| term != TERM) {
            Err(Refusal::StaleCommand.into())
        } else {
            Ok(region)
        }
    }

    fn check_write(&self, context: &RequestContext, batch: &WriteBatch) -> Result<()> {
        let region = self.region(context)?;
        self.disk_space.admit(DiskUsage::Exhausted, || Some(region.clone()))?;

        for operation in batch.operations() {
            match operation {
                Operation::Put(_, key, _) | Operation::Delete(_, key) => check_key(region, key)?,
                Operation::DeleteRange(_, range) => {
                    let space = DataSpace::from_key(&range.start).expect("user data has a space");
                    let KeyRange { start, end } = space.range(&region.start_key, &region.end_key);
                    let is_inside =
                        range.start >= start && !range.end.is_empty() && range.end <= end;
                    assert!(is_inside, "the caller must clamp a range");
                }
            }
        }

        let bytes = batch.byte_size();
        if bytes > ENTRY_BYTES_MAX {
            return Err(Error::Refused(Refusal::EntryTooLarge {
                region_id: context.region_id,
                bytes,
                bytes_max: ENTRY_BYTES_MAX,
            }));
        }
        Ok(())
    }
}

impl Storage for LocalStorage {
    fn permits(&self) -> &Arc<Permits> {
        &self.permits
    }

    fn check_disk_space(&self, context: &RequestContext) -> Result<()> {
        Ok(self.disk_space.admit(DiskUsage::Full, || self.region(context).ok().cloned())?)
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let view = self.engine.view();
        let reads = self.reads.clone();
        StorageFuture::ready(self.region(context).cloned().map(|region| RegionView {
            data: view,
            region,
            term: TERM,
            reads,
            pessimistic_locks: None,
        }))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        permit.mark_submitted();
        if let Err(error) = self.check_write(context, &batch) {
            return StorageFuture::ready(Err(error));
        }

        let (sender, future) = StorageFuture::channel();
        let engine = self.engine.clone();
        let write_count = self.write_count.clone();
        let write: PendingWrite = Box::new(move || {
            engine.write(batch, Durability::Synced).expect("the test engine accepts writes");
            write_count.fetch_add(1, Ordering::Relaxed);
            drop(permit);
            let _ = sender.send(Ok(()));
        });

        let Some(queue) = &self.queue else {
            write();
            return future;
        };
        match queue.try_send(write) {
            Ok(()) => future,
            Err(_) => StorageFuture::ready(Err(Error::Stopping)),
        }
    }

    fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        let view = |region| RegionView {
            data: self.engine.view(),
            region,
            term: TERM,
            reads: self.reads.clone(),
            pessimistic_locks: None,
        };
        self.regions()
            .into_iter()
            .map(|region| UnconfirmedView { view: view(region), is_behind: false })
            .collect()
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        self.regions.clone()
    }
}
