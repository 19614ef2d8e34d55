//! Reads on the caller's thread: they see all data from before they began, whatever happens to the leader meanwhile.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shuttle::sync::atomic::{AtomicU64, Ordering};
use shuttle::thread;
use skerry_proto::metapb;
use skerry_proto::types::RegionId;

use crate::in_any_order;
use crate::raftstore::Result;
use crate::raftstore::engine::keys::data_key;
use crate::raftstore::engine::{
    ColumnFamily, Cursor, Durability, Engine, KeyRange, TableWriter, View, WriteBatch,
};
use crate::raftstore::message::RequestContext;
use crate::raftstore::shared::local_reader::{LocalReader, ReadDelegate, ReadDelegates};
use crate::time::ManualClock;

const REGION: RegionId = RegionId::new(1);
/// How long the lease is.
const LEASE_MS: u64 = 10;

/// A store that leads a region with one key.
struct Leader {
    registry: Arc<ReadDelegates>,
    delegate: Arc<ReadDelegate>,
    engine: Arc<OneValueEngine>,
    clock: ManualClock,
    reader: LocalReader,
}

impl Leader {
    /// `value` was written at the index of that number.
    fn with(value: u64) -> Leader {
        let registry = Arc::new(ReadDelegates::default());
        let engine = Arc::new(OneValueEngine::default());
        engine.0.store(value, Ordering::SeqCst);
        let clock = ManualClock::default();
        let delegate = delegate();
        delegate.set_applied(value);
        delegate.set_lease(Duration::from_millis(LEASE_MS));
        registry.set(delegate.clone());
        let reader = LocalReader::new(registry.clone(), engine.clone(), Arc::new(clock.clone()));
        Leader { registry, delegate, engine, clock, reader }
    }

    /// Reads the value, with or without a view. Returns `None` if the read is not served here.
    fn read(&self, with_view: bool) -> Option<u64> {
        let context = RequestContext { region_id: REGION, ..RequestContext::default() };
        let family = ColumnFamily::Raw;
        let key = data_key(b"k");
        let value = if with_view {
            self.reader.read(&context)?.expect("it leads").data.get(family, &key)
        } else {
            self.reader.get(&context, family, &key)?.expect("it leads")
        };
        let value = value.expect("it is in memory").expect("it is always there");
        Some(u64::from_be_bytes(value[..].try_into().expect("eight bytes")))
    }
}

fn delegate() -> Arc<ReadDelegate> {
    let region = Arc::new(metapb::Region { id: REGION.get(), ..metapb::Region::default() });
    Arc::new(ReadDelegate::new(region, metapb::Peer::default(), 6, Arc::default()))
}

#[test]
fn a_leader_whose_lease_has_ended_serves_nothing_that_another_may_have_overwritten() {
    in_any_order(|| {
        let leader = Leader::with(7);
        let elsewhere = AtomicU64::new(7);

        thread::scope(|scope| {
            scope.spawn(|| {
                leader.clock.advance_ms(LEASE_MS);
                elsewhere.store(8, Ordering::SeqCst);
            });

            for with_view in [true, false] {
                let leader = &leader;
                let elsewhere = &elsewhere;
                scope.spawn(move || {
                    let acknowledged = elsewhere.load(Ordering::SeqCst);
                    let read = leader.read(with_view);
                    assert!(read.is_none_or(|value| value >= acknowledged), "{read:?}");
                });
            }
        });
    });
}

#[test]
fn a_lease_read_is_never_older_than_an_earlier_follower_read() {
    in_any_order(|| {
        let leader = Leader::with(7);
        let elsewhere = AtomicU64::new(7);

        thread::scope(|scope| {
            scope.spawn(|| {
                leader.delegate.raise_read_floor(8);
                elsewhere.store(8, Ordering::SeqCst);
            });
            scope.spawn(|| {
                leader.engine.0.store(8, Ordering::SeqCst);
                leader.delegate.set_applied(8);
            });

            for with_view in [true, false] {
                let leader = &leader;
                let elsewhere = &elsewhere;
                scope.spawn(move || {
                    let seen = elsewhere.load(Ordering::SeqCst);
                    let read = leader.read(with_view);
                    assert!(read.is_none_or(|value| value >= seen), "{read:?}");
                });
            }
        });

        assert_eq!(leader.read(true), Some(8), "the leader has caught up");
    });
}

/// After `change` all or part of the range belongs to another replica, and this one's copy may be destroyed.
fn nothing_is_served_after(change: fn(&ReadDelegates)) {
    in_any_order(move || {
        let leader = Leader::with(7);

        thread::scope(|scope| {
            scope.spawn(|| {
                change(&leader.registry);
                leader.engine.0.store(0, Ordering::SeqCst);
            });

            for with_view in [true, false] {
                let leader = &leader;
                scope.spawn(move || {
                    let read = leader.read(with_view);
                    assert!([None, Some(7)].contains(&read), "{read:?} is what was left of it");
                });
            }
        });
    });
}

#[test]
fn a_destroyed_replica_serves_no_local_read() {
    nothing_is_served_after(|registry| registry.remove(REGION));
}

#[test]
fn a_split_region_serves_no_local_read_of_its_old_range() {
    nothing_is_served_after(|registry| registry.invalidate(REGION));
}

#[test]
fn a_replaced_read_delegate_serves_nothing() {
    nothing_is_served_after(|registry| registry.set(delegate()));
}

/// An engine with one value, each access to which is a scheduling point. It supports only reads.
#[derive(Default)]
struct OneValueEngine(AtomicU64);

const UNUSED: &str = "reads do not ask for this";

impl Engine for OneValueEngine {
    fn get(&self, _: ColumnFamily, _: &[u8]) -> Result<Option<Bytes>> {
        let value = self.0.load(Ordering::SeqCst);
        Ok(Some(Bytes::copy_from_slice(&value.to_be_bytes())))
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(OneValueView(self.0.load(Ordering::SeqCst)))
    }

    fn write(&self, _: WriteBatch, _: Durability) -> Result<()> {
        unreachable!("{UNUSED}")
    }

    fn destroy_range(&self, _: ColumnFamily, _: &KeyRange) -> Result<()> {
        unreachable!("{UNUSED}")
    }

    fn table_writer(&self, _: ColumnFamily, _: &Path) -> Result<Box<dyn TableWriter>> {
        unreachable!("{UNUSED}")
    }

    fn ingest(&self, _: ColumnFamily, _: &[PathBuf]) -> Result<()> {
        unreachable!("{UNUSED}")
    }

    fn table_size(&self, _: ColumnFamily, _: &KeyRange) -> Result<u64> {
        unreachable!("{UNUSED}")
    }

    fn memtable_size(&self, _: ColumnFamily, _: &KeyRange) -> Result<u64> {
        unreachable!("{UNUSED}")
    }
}

/// A view of that engine.
struct OneValueView(u64);

impl View for OneValueView {
    fn get(&self, _: ColumnFamily, _: &[u8]) -> Result<Option<Bytes>> {
        Ok(Some(Bytes::copy_from_slice(&self.0.to_be_bytes())))
    }

    fn cursor(&self, _: ColumnFamily, _: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        unreachable!("{UNUSED}")
    }
}
