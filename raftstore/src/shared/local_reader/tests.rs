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
fn what_is_applied_after_a_view_was_taken_does_not_make_it_newer() {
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
    assert!(!delegate.can_serve(now, applied), "the view lacks what the follower may have shown");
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

    fn table_writer(&self, family: ColumnFamily, at: &Path) -> EngineResult<Box<dyn TableWriter>> {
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

    fn checkpoint(&self, path: &Path) -> EngineResult<()> {
        self.engine.checkpoint(path)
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
        let (registry, clock) = (Arc::new(ReadDelegates::default()), ManualClock::default());
        registry.set(delegate());
        let (of_store, time) = (registry.clone(), clock.clone());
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
fn a_read_for_the_region_as_it_was_or_for_another_replica_is_refused() {
    let (registry, engine) = (Arc::new(ReadDelegates::default()), Arc::new(MemoryEngine::new()));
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
        reader.read(&RequestContext { epoch: epoch(2), ..context() }).expect("a lease").is_err()
    );
}
