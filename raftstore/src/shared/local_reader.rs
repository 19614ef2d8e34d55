//! Reads on the caller's thread: a leader whose lease is valid serves them without a hop to its worker.
//!
//! The registry maps a region to its [`ReadDelegate`], which is immutable except for its lease and indexes. A new
//! region, term, role or table of pessimistic locks replaces the delegate and invalidates the old one. A read:
//!
//! 1. gets the delegate,
//! 2. loads the applied index,
//! 3. takes the view,
//! 4. reads the clock,
//! 5. checks validity, region and epoch, term and lease, and that the index from step 2 has reached the *read floor*:
//!    the highest index from which a follower may be serving reads.
//!
//! **Invariant.** This order is safe even if the thread is paused between any two steps. A view is served only if the
//! lease was valid after it was taken, so no other leader had written yet. Entries applied after the view was taken are
//! not in it, so they must not count towards the floor: a follower may already have shown them to a client. Checked by
//! `a_leader_whose_lease_has_ended_serves_nothing_that_another_may_have_overwritten` and
//! `entries_applied_after_a_view_was_taken_do_not_count_for_its_read`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime};
use skerry_proto::metapb;
use skerry_proto::types::{PeerId, RegionId, Term};

use crate::Result as EngineResult;
use crate::engine::{ColumnFamily, Engine, View, keys};
use crate::lease::Lease;
use crate::message::reply::Refusal;
use crate::message::{RegionView, RequestContext};
use crate::planted::planted_bug;
use crate::region::pessimistic_locks::PessimisticLocks;
use crate::region::size::FlowCounter;
use crate::region_map::BuildIdHasher;
use crate::shared::changes::ChangeLog;
use crate::shared::liveness::StoreLiveness;

/// The leader state that a reader thread needs.
#[derive(Debug)]
pub struct ReadDelegate {
    pub region: Arc<metapb::Region>,
    pub peer: metapb::Peer,
    pub term: u64,
    pub pessimistic_locks: Option<Arc<PessimisticLocks>>,
    /// Cleared permanently before the replica changes.
    valid: AtomicBool,
    /// The end of the lease when it was last computed, in nanoseconds on the store's clock; 0 for none.
    lease: AtomicU64,
    /// What the lease is computed from. It is computed under this lock, so that no reader can undo a revocation.
    promises: Mutex<Option<(Lease, Arc<StoreLiveness>)>>,
    /// The leader's applied index.
    applied: AtomicU64,
    /// The highest index that a follower may be serving reads from. The leader must apply it before it serves any.
    read_floor: AtomicU64,
    /// Counts the region's read traffic.
    reads: Arc<FlowCounter>,
}

impl ReadDelegate {
    /// A delegate without a lease, whose reads are counted in `reads`.
    pub fn new(
        region: Arc<metapb::Region>,
        peer: metapb::Peer,
        term: u64,
        reads: Arc<FlowCounter>,
    ) -> ReadDelegate {
        ReadDelegate {
            reads,
            region,
            peer,
            term,
            pessimistic_locks: None,
            valid: AtomicBool::new(true),
            lease: AtomicU64::new(0),
            promises: Mutex::new(None),
            applied: AtomicU64::new(0),
            read_floor: AtomicU64::new(0),
        }
    }

    /// Permanently stops reads through this delegate.
    pub fn invalidate(&self) {
        self.valid.store(false, Ordering::SeqCst);
    }

    /// Replaces the promises on which the lease rests.
    pub(crate) fn set_promises(&self, lease: Lease, liveness: Arc<StoreLiveness>) {
        let mut promises = self.promises.lock();
        *promises = Some((lease, liveness));
        self.set_lease(Duration::ZERO);
    }

    /// Sets the time until which reads are served without another look at the promises.
    pub fn set_lease(&self, until: MonotonicTime) {
        self.lease.store(u64::try_from(until.as_nanos()).unwrap_or(u64::MAX), Ordering::SeqCst);
    }

    /// Returns the end of the lease. If the known end has passed, liveness heartbeats have usually extended it since.
    fn lease_at(&self, now: MonotonicTime) -> MonotonicTime {
        let known = Duration::from_nanos(self.lease.load(Ordering::SeqCst));
        if now < known {
            return known;
        }

        let promises = self.promises.lock();
        let Some((lease, liveness)) = &*promises else { return known };
        let until =
            liveness.lease_expiry(lease, &self.region, self.peer.peer_id()).unwrap_or_default();
        self.set_lease(until);
        until
    }

    /// Raises the applied index. A lower `index` is ignored, because the apply worker of a published replica calls
    /// this ahead of the raft worker.
    pub fn set_applied(&self, index: u64) {
        self.applied.fetch_max(index, Ordering::SeqCst);
    }

    /// Records that a follower may serve reads at `index`. Lease reads stop until the leader has applied it too.
    pub fn raise_read_floor(&self, index: u64) {
        self.read_floor.fetch_max(index, Ordering::SeqCst);
    }

    /// Returns the read floor, which the next delegate of the same leader must inherit.
    pub fn read_floor(&self) -> u64 {
        self.read_floor.load(Ordering::SeqCst)
    }

    /// The applied index. Load it before taking a view, so that the view includes at least that index.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::SeqCst)
    }

    /// Whether a view may be served, given that it was taken before `now` and includes index `applied`.
    pub fn can_serve(&self, now: MonotonicTime, applied: u64) -> bool {
        let lease = self.lease_at(now);
        let read_floor = self.read_floor.load(Ordering::SeqCst);
        planted_bug!(StaleLease if !lease.is_zero(), let lease = lease.saturating_add(Duration::from_secs(10)));
        planted_bug!(ReadFloorIgnored, let read_floor = 0);

        self.valid.load(Ordering::SeqCst) && now < lease && applied >= read_floor
    }

    /// Combines a view of the engine with this leader's region and term.
    fn region_view(&self, view: Arc<dyn View>) -> RegionView {
        RegionView {
            data: view,
            region: self.region.clone(),
            term: Term::new(self.term),
            reads: self.reads.clone(),
            pessimistic_locks: self.pessimistic_locks.clone(),
        }
    }
}

/// Delegates of all regions that are led from this store.
#[derive(Debug, Default)]
pub struct ReadDelegates {
    delegates: DashMap<RegionId, Arc<ReadDelegate>, BuildIdHasher>,
    /// The recently written keys of all replicas on this store, including followers.
    pub(crate) changes: Arc<ChangeLog>,
}

impl ReadDelegates {
    pub fn get(&self, region_id: RegionId) -> Option<Arc<ReadDelegate>> {
        self.delegates.get(&region_id).map(|delegate| delegate.clone())
    }

    /// The number of regions that are led from this store.
    pub fn count(&self) -> usize {
        self.delegates.len()
    }

    /// The ids of the regions that are led from this store, in ascending order.
    pub fn region_ids(&self) -> Vec<RegionId> {
        let mut ids: Vec<RegionId> = self.delegates.iter().map(|entry| *entry.key()).collect();
        ids.sort_unstable();
        ids
    }

    /// Installs a delegate, and invalidates the previous one.
    pub fn set(&self, delegate: Arc<ReadDelegate>) {
        if let Some(former) = self.delegates.insert(delegate.region.region_id(), delegate) {
            former.invalidate();
        }
    }

    /// Removes and invalidates the region's delegate, if any.
    pub fn remove(&self, region_id: RegionId) {
        if let Some((_, former)) = self.delegates.remove(&region_id) {
            former.invalidate();
        }
    }

    /// Stops a region's lease reads before its range changes.
    pub fn invalidate(&self, region_id: RegionId) {
        if let Some(delegate) = self.get(region_id) {
            delegate.invalidate();
        }
    }
}

/// A view of a region that this store believes it leads. If no other leader had been elected, it has all acknowledged
/// writes.
pub struct UnconfirmedView {
    pub view: RegionView,
    /// Whether a follower may have served a write that the view lacks.
    pub is_behind: bool,
}

/// Serves reads on whatever thread calls it.
#[derive(Clone)]
pub struct LocalReader {
    registry: Arc<ReadDelegates>,
    engine: Arc<dyn Engine>,
    clock: Arc<dyn Clock>,
}

impl LocalReader {
    pub fn new(
        registry: Arc<ReadDelegates>,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
    ) -> LocalReader {
        LocalReader { registry, engine, clock }
    }

    pub fn changes(&self) -> &Arc<ChangeLog> {
        &self.registry.changes
    }

    /// Returns a view of every region that this store leads, all of the same moment and ordered by region id. It needs
    /// no lease and wakes no replica.
    pub fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        // Load the applied indexes first, so that the view includes at least those entries.
        let mut leaders = Vec::new();
        for entry in self.registry.delegates.iter() {
            let is_behind = entry.applied() < entry.read_floor();
            leaders.push((entry.value().clone(), is_behind));
        }
        leaders.sort_by_key(|(delegate, _)| delegate.region.id);

        let view = self.engine.view();
        leaders
            .into_iter()
            .map(|(delegate, is_behind)| UnconfirmedView {
                view: delegate.region_view(view.clone()),
                is_behind,
            })
            .collect()
    }

    /// Returns a region's metadata if this store leads it. The result may already be out of date.
    pub fn region(&self, region_id: RegionId) -> Option<Arc<metapb::Region>> {
        self.registry.get(region_id).map(|delegate| delegate.region.clone())
    }

    /// Returns the in-memory pessimistic locks of a region that this store leads. It needs no lease.
    pub fn pessimistic_locks(&self, region_id: RegionId) -> Option<Arc<PessimisticLocks>> {
        self.registry.get(region_id)?.pessimistic_locks.clone()
    }

    /// Whether this store leads the region in `term`, and no other can have been elected.
    pub fn has_lease(&self, region_id: RegionId, term: Term) -> bool {
        let Some(delegate) = self.registry.get(region_id) else { return false };
        delegate.term == term.get()
            && delegate.can_serve(self.clock.monotonic(), delegate.applied())
    }

    /// Returns a view if this store leads the region with a valid lease. On `None`, send the read to the raft worker.
    pub fn read(&self, context: &RequestContext) -> Option<Result<RegionView, Refusal>> {
        let delegate = self.registry.get(context.region_id)?;

        // The order matters: applied index, view, clock. See the module's invariant.
        let applied = delegate.applied();
        let view: Arc<dyn View> = self.engine.view();
        if !delegate.can_serve(self.clock.monotonic(), applied) {
            return None;
        }

        Some(check_context(&delegate, context).map(|()| delegate.region_view(view)))
    }

    /// Returns the latest value of one data key without the cost of a view, if the lease is still valid *after* the
    /// read. On `None`, send the read to the raft worker.
    pub fn get(
        &self,
        context: &RequestContext,
        family: ColumnFamily,
        data_key: &[u8],
    ) -> Option<Result<EngineResult<Option<Bytes>>, Refusal>> {
        let delegate = self.registry.get(context.region_id)?;
        let request_check = check_context(&delegate, context)
            .and_then(|()| check_key_in_region(&delegate, data_key));
        if let Err(refusal) = request_check {
            // A delegate that cannot serve reads may be out of date, so the raft worker decides instead.
            if !delegate.can_serve(self.clock.monotonic(), delegate.applied()) {
                return None;
            }
            return Some(Err(refusal));
        }

        let applied = delegate.applied();
        let value = self.engine.get(family, data_key);
        if !delegate.can_serve(self.clock.monotonic(), applied) {
            return None;
        }

        let value_bytes = match &value {
            Ok(Some(value)) => value.len(),
            _ => 0,
        };
        delegate.reads.record(1, (data_key.len() + value_bytes) as u64);
        Some(Ok(value))
    }
}

fn check_key_in_region(delegate: &ReadDelegate, data_key: &[u8]) -> Result<(), Refusal> {
    let key = keys::region_key(data_key).expect("user data has a data prefix");
    if delegate.region.contains_key(key) {
        Ok(())
    } else {
        Err(Refusal::KeyNotInRegion {
            key: Bytes::copy_from_slice(key),
            region: delegate.region.clone(),
        })
    }
}

/// Checks that a request is meant for this replica, at its current region version and term.
fn check_context(delegate: &ReadDelegate, context: &RequestContext) -> Result<(), Refusal> {
    let requested = context.peer_id;
    let actual = delegate.peer.peer_id();
    if requested != PeerId::default() && requested != actual {
        return Err(Refusal::PeerMismatch { requested, actual });
    }

    if context.epoch.version != delegate.region.epoch().version {
        return Err(Refusal::EpochNotMatch(vec![delegate.region.clone()]));
    }

    match context.term {
        Some(term) if term.get() != delegate.term => Err(Refusal::StaleCommand),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    //! Tests lease reads on the caller's thread, including when that thread is paused mid-read.

    use std::path::{Path, PathBuf};

    use skerry_base::time::ManualClock;

    use super::*;
    use crate::engine::keys::data_key;
    use crate::engine::memory::MemoryEngine;
    use crate::engine::{Durability, KeyRange, TableWriter, WriteBatch};

    const REGION: RegionId = RegionId::new(1);
    const FAMILY: ColumnFamily = ColumnFamily::Raw;

    #[test]
    fn entries_applied_after_a_view_was_taken_do_not_count_for_its_read() {
        let region = Arc::new(metapb::Region { id: 1, ..metapb::Region::default() });
        let delegate = ReadDelegate::new(region, metapb::Peer::default(), 6, Arc::default());
        let now = Duration::from_secs(1);
        delegate.set_lease(2 * now);
        delegate.set_applied(7);

        // A follower is given read index 8, which is committed but not applied here.
        delegate.raise_read_floor(8);
        let applied = delegate.applied();
        // The view would be taken here; then 8 is applied, before the check.
        delegate.set_applied(8);

        assert!(
            !delegate.can_serve(now, applied),
            "the view lacks what the follower may have shown"
        );
        assert!(delegate.can_serve(now, delegate.applied()));

        delegate.invalidate();
        assert!(!delegate.can_serve(now, delegate.applied()));
    }

    /// A region up to `m`, led from here in term 6 with a one-second lease.
    fn delegate() -> Arc<ReadDelegate> {
        let region = metapb::Region {
            id: REGION.get(),
            end_key: "m".into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 3 }),
            ..metapb::Region::default()
        };
        let peer = metapb::Peer { id: 11, store_id: 1, ..metapb::Peer::default() };
        let delegate = ReadDelegate::new(Arc::new(region), peer, 6, Arc::default());
        delegate.set_lease(Duration::from_secs(1));
        delegate.set_applied(7);
        Arc::new(delegate)
    }

    fn context() -> RequestContext {
        let epoch = metapb::RegionEpoch { conf_ver: 1, version: 3 };
        RequestContext { region_id: REGION, epoch, ..RequestContext::default() }
    }

    /// An engine whose readers are descheduled right after they read.
    struct Interrupted {
        engine: MemoryEngine,
        meanwhile: Box<dyn Fn() + Send + Sync>,
    }

    impl Engine for Interrupted {
        fn get(&self, family: ColumnFamily, key: &[u8]) -> EngineResult<Option<Bytes>> {
            let value = self.engine.get(family, key);
            (self.meanwhile)();
            value
        }

        fn view(&self) -> Arc<dyn View> {
            let view = self.engine.view();
            (self.meanwhile)();
            view
        }

        fn write(&self, batch: WriteBatch, durability: Durability) -> EngineResult<()> {
            self.engine.write(batch, durability)
        }

        fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<()> {
            self.engine.destroy_range(family, range)
        }

        fn table_writer(
            &self,
            family: ColumnFamily,
            at: &Path,
        ) -> EngineResult<Box<dyn TableWriter>> {
            self.engine.table_writer(family, at)
        }

        fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> EngineResult<()> {
            self.engine.ingest(family, tables)
        }

        fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<u64> {
            self.engine.table_size(family, range)
        }

        fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<u64> {
            self.engine.memtable_size(family, range)
        }
    }

    /// An event between the read and the lease check.
    type Meanwhile = fn(&ReadDelegates, &ManualClock);

    /// Returns whether a value and a view are still served if `meanwhile` happens during the read.
    fn is_served(meanwhile: Meanwhile) -> [bool; 2] {
        let read: [fn(&LocalReader) -> bool; 2] = [
            |reader| reader.get(&context(), FAMILY, &data_key(b"k")).is_some(),
            |reader| reader.read(&context()).is_some(),
        ];
        read.map(|read| {
            let registry = Arc::new(ReadDelegates::default());
            let clock = ManualClock::default();
            registry.set(delegate());
            let of_store = registry.clone();
            let time = clock.clone();
            let meanwhile = Box::new(move || meanwhile(&of_store, &time));
            let engine = Arc::new(Interrupted { engine: MemoryEngine::new(), meanwhile });
            read(&LocalReader::new(registry, engine, Arc::new(clock)))
        })
    }

    /// Another leader may have acknowledged writes meanwhile, which the read would miss.
    #[test]
    fn a_thread_that_sleeps_after_it_has_read_serves_nothing_that_may_be_old() {
        assert_eq!(is_served(|_, _| {}), [true; 2]);
        assert_eq!(is_served(|_, clock| clock.advance_ms(999)), [true; 2]);

        let changes: [(&str, Meanwhile); 5] = [
            ("the lease ends", |_, clock| clock.advance_ms(1_000)),
            ("the replica leads no more", |registry, _| registry.remove(REGION)),
            ("it leads again, in another term", |registry, _| registry.set(delegate())),
            ("the range is about to change", |registry, _| registry.invalidate(REGION)),
            ("a follower shows what was applied since", |registry, _| {
                let delegate = registry.get(REGION).expect("it leads");
                delegate.raise_read_floor(8);
                delegate.set_applied(8);
            }),
        ];

        for (what, change) in changes {
            assert_eq!(is_served(change), [false; 2], "{what}");
        }
    }

    #[test]
    fn a_read_with_a_stale_epoch_term_or_peer_is_refused() {
        let registry = Arc::new(ReadDelegates::default());
        let engine = Arc::new(MemoryEngine::new());
        registry.set(delegate());
        let reader = LocalReader::new(registry, engine, Arc::new(ManualClock::default()));
        let refusal = |context: RequestContext, key: &[u8]| {
            let read = reader.get(&context, FAMILY, &data_key(key)).expect("it has a lease");
            read.err()
        };

        assert_eq!(refusal(context(), b"k"), None);
        assert!(matches!(refusal(context(), b"m"), Some(Refusal::KeyNotInRegion { .. })));

        let epoch = |version| metapb::RegionEpoch { conf_ver: 1, version };
        for version in [2, 4] {
            let other = refusal(RequestContext { epoch: epoch(version), ..context() }, b"k");
            assert!(matches!(other, Some(Refusal::EpochNotMatch(_))), "{other:?}");
        }

        let in_term = |term| RequestContext { term: Some(Term::new(term)), ..context() };
        assert_eq!(
            [5, 6].map(|term| refusal(in_term(term), b"k")),
            [Some(Refusal::StaleCommand), None]
        );

        let of_peer = |peer| RequestContext { peer_id: PeerId::new(peer), ..context() };
        assert!(matches!(refusal(of_peer(12), b"k"), Some(Refusal::PeerMismatch { .. })));
        assert_eq!(refusal(of_peer(11), b"k"), None);

        assert!(
            reader
                .read(&RequestContext { epoch: epoch(2), ..context() })
                .expect("a lease")
                .is_err()
        );
    }
}
