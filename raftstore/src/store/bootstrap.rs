//! The first region of a cluster, written before the store is opened.
//!
//! Several stores may try to bootstrap the cluster, and the scheduler picks one. Bootstrap therefore has two phases,
//! and recovers from a crash between any two steps by repeating them:
//!
//! 1. [`prepare`] writes an ordinary region plus a marker, then the region's log. After a crash between the two writes,
//!    [`prepared`] finds the marker and writes the log.
//! 2. The store asks the scheduler to bootstrap the cluster with this region.
//! 3. If the scheduler chose it, [`confirm`] removes the marker. Otherwise [`clear_prepared`] removes the region.
//!
//! **Invariant.** A store is not opened while the marker exists, so a region that may be withdrawn has never served a
//! request. Checked by `only_the_first_region_that_bootstrapped_the_cluster_is_kept`.

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftApplyState;

use crate::engine::log::{LogEngine, LogOperation};
use crate::engine::{ColumnFamily, Durability, Engine, WriteBatch, keys};
use crate::region::state::{INITIAL_INDEX, initial_hard_state, local_state, put_new_region};
use crate::{Error, Result};

const RAFT: ColumnFamily = ColumnFamily::Raft;
const PREPARED_MARKER: Bytes = Bytes::from_static(keys::PREPARED_FIRST_REGION);

/// Writes `region` as initialised and empty, without the marker. Each of its stores must do the same.
pub fn bootstrap(engine: &dyn Engine, log: &dyn LogEngine, region: &metapb::Region) -> Result<()> {
    write(engine, log, region, WriteBatch::new())
}

/// Writes this store's candidate for the first region, with the marker.
pub fn prepare(engine: &dyn Engine, log: &dyn LogEngine, region: &metapb::Region) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(RAFT, PREPARED_MARKER, region.encode_to_vec());
    write(engine, log, region, batch)
}

/// Writes a new region together with `batch`.
pub(super) fn write(
    engine: &dyn Engine,
    log: &dyn LogEngine,
    region: &metapb::Region,
    mut batch: WriteBatch,
) -> Result<()> {
    // The region is empty, so 0 is an upper bound of its commit timestamps.
    let empty = RaftApplyState { newest_commit: Some(0), ..RaftApplyState::default() };
    put_new_region(&mut batch, region, &empty);

    // Write the data engine first, since a restart looks there. A log on its own would never be found or removed.
    engine.write(batch, Durability::Synced)?;
    init_log(log, region.id)
}

/// Durably writes the initial raft state of a new region.
fn init_log(log: &dyn LogEngine, region_id: u64) -> Result<()> {
    let state = initial_hard_state(&raft::eraftpb::HardState::default());

    // Clear anything left by an attempt that crashed.
    let operations = vec![
        LogOperation::Clean(region_id),
        LogOperation::State(region_id, local_state(&state, INITIAL_INDEX)),
    ];
    log.write(operations, Durability::Synced)?;
    Ok(())
}

/// Returns the region that was prepared but not yet confirmed or withdrawn, and writes its log if there is none.
pub fn prepared(engine: &dyn Engine, log: &dyn LogEngine) -> Result<Option<metapb::Region>> {
    let Some(stored) = engine.get(RAFT, &PREPARED_MARKER)? else { return Ok(None) };
    let region = metapb::Region::decode(stored)
        .map_err(|error| Error::corrupted_record("the prepared first region", error))?;

    if log.state(region.id)?.is_none() {
        init_log(log, region.id)?;
    }
    Ok(Some(region))
}

/// Removes the marker once the cluster has been bootstrapped with the prepared region.
pub fn confirm(engine: &dyn Engine) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.delete(RAFT, PREPARED_MARKER);
    engine.write(batch, Durability::Synced)
}

/// Removes the prepared region because the cluster was bootstrapped with another. The marker is removed last.
pub fn clear_prepared(engine: &dyn Engine, log: &dyn LogEngine, region_id: u64) -> Result<()> {
    log.write(vec![LogOperation::Clean(region_id)], Durability::Synced)?;

    let mut batch = WriteBatch::new();
    batch.delete(RAFT, keys::region_state(region_id));
    batch.delete(RAFT, keys::apply_state(region_id));
    batch.delete(RAFT, PREPARED_MARKER);
    engine.write(batch, Durability::Synced)
}

#[cfg(test)]
mod tests {
    //! Bootstrapping a cluster on a machine that may crash at any write.

    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use raft::eraftpb::Entry;
    use skerry_proto::raft_serverpb::RaftLocalState;

    use super::*;
    use crate::engine::log::LogBounds;
    use crate::engine::log::memory::MemoryLog;
    use crate::engine::memory::MemoryEngine;
    use crate::engine::{KeyRange, TableWriter, View};

    /// Both engines, which fail together after a set number of writes.
    struct Machine {
        engine: MemoryEngine,
        log: MemoryLog,
        writes_left: AtomicUsize,
    }

    impl Machine {
        fn new() -> Machine {
            let writes_left = usize::MAX.into();
            Machine { engine: MemoryEngine::new(), log: MemoryLog::new(), writes_left }
        }

        /// Cuts power after `writes` writes or after `work`, then restarts. Returns whether `work` was interrupted.
        fn dies_after(&mut self, writes: usize, work: impl FnOnce(&Machine) -> Result<()>) -> bool {
            self.writes_left.store(writes, Ordering::Relaxed);
            let died = work(self).is_err();
            self.writes_left.store(usize::MAX, Ordering::Relaxed);
            self.lose_power();
            died
        }

        /// Discards unsynced writes.
        fn lose_power(&mut self) {
            self.engine = self.engine.crash(0);
            self.log.crash(0);
        }

        fn count(&self) -> Result<()> {
            let one_less = |left: usize| left.checked_sub(1);
            match self.writes_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less) {
                Ok(_) => Ok(()),
                Err(_) => {
                    let reason = "the machine dies".to_string();
                    Err(Error::Engine { operation: "write", reason })
                }
            }
        }

        fn prepare(&self, region: &metapb::Region) -> Result<()> {
            prepare(self, self, region)
        }

        fn prepared(&self) -> Option<metapb::Region> {
            prepared(self, self).expect("it reads")
        }

        fn has_region(&self, id: u64) -> bool {
            let stored = |key: Bytes| self.engine.get(RAFT, &key).expect("it reads").is_some();
            let region = stored(keys::region_state(id));
            let applied = stored(keys::apply_state(id));
            assert_eq!(region, applied, "one does not make sense without the other");
            region
        }

        fn logs(&self) -> Vec<u64> {
            self.log.regions().expect("it reads")
        }
    }

    impl Engine for Machine {
        fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
            self.engine.get(family, key)
        }

        fn view(&self) -> Arc<dyn View> {
            self.engine.view()
        }

        fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
            self.count()?;
            self.engine.write(batch, durability)
        }

        fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
            self.engine.destroy_range(family, range)
        }

        fn table_writer(&self, family: ColumnFamily, path: &Path) -> Result<Box<dyn TableWriter>> {
            self.engine.table_writer(family, path)
        }

        fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> Result<()> {
            self.engine.ingest(family, tables)
        }

        fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
            self.engine.table_size(family, range)
        }

        fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
            self.engine.memtable_size(family, range)
        }
    }

    impl LogEngine for Machine {
        fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64> {
            self.count()?;
            self.log.write(batch, durability)
        }

        fn state(&self, region: u64) -> Result<Option<RaftLocalState>> {
            self.log.state(region)
        }

        fn bounds(&self, region: u64) -> Result<Option<LogBounds>> {
            self.log.bounds(region)
        }

        fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>> {
            self.log.entry(region, index)
        }

        fn entries(
            &self,
            region: u64,
            low: u64,
            high: u64,
            bytes_max: usize,
        ) -> Result<Vec<Entry>> {
            self.log.entries(region, low, high, bytes_max)
        }

        fn regions(&self) -> Result<Vec<u64>> {
            self.log.regions()
        }

        fn purge(&self) -> Result<Vec<u64>> {
            self.log.purge()
        }
    }

    fn region(id: u64) -> metapb::Region {
        metapb::Region {
            id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![metapb::Peer { id: id + 1, store_id: 1, ..metapb::Peer::default() }],
            ..metapb::Region::default()
        }
    }

    #[test]
    fn a_prepared_bootstrap_is_found_until_it_is_confirmed() {
        let mut machine = Machine::new();
        assert_eq!(machine.prepared(), None);
        machine.prepare(&region(7)).expect("it writes");
        assert_eq!(machine.prepared(), Some(region(7)));
        confirm(&machine).expect("it writes");
        machine.lose_power();
        assert_eq!(machine.prepared(), None);
        assert!(machine.has_region(7));
    }

    /// A restart that finds nothing asks for new ids, so a log under the old id would leak.
    #[test]
    fn a_crash_at_any_write_of_a_prepared_bootstrap_is_recovered_by_the_next_start() {
        let mut boundaries = 0;
        loop {
            let mut machine = Machine::new();
            let died = machine.dies_after(boundaries, |machine| machine.prepare(&region(7)));

            let founded = match machine.prepared() {
                Some(found) => found,
                None => {
                    machine.prepare(&region(11)).expect("it writes");
                    region(11)
                }
            };
            confirm(&machine).expect("it writes");
            assert!(machine.has_region(founded.id));
            assert_eq!(machine.logs(), [founded.id], "after {boundaries} writes");

            if !died {
                break;
            }
            boundaries += 1;
        }

        assert_eq!(boundaries, 2, "the data engine, then the log");
    }

    #[test]
    fn a_crash_while_clearing_a_prepared_bootstrap_is_repaired_by_clearing_again() {
        let mut boundaries = 0;
        loop {
            let mut machine = Machine::new();
            machine.prepare(&region(7)).expect("it writes");
            let died =
                machine.dies_after(boundaries, |machine| clear_prepared(machine, machine, 7));

            if let Some(found) = machine.prepared() {
                clear_prepared(&machine, &machine, found.id).expect("it writes");
            }

            assert_eq!((machine.prepared(), machine.has_region(7)), (None, false));
            assert_eq!(machine.logs(), [0; 0], "after {boundaries} writes");

            if !died {
                break;
            }
            boundaries += 1;
        }

        assert_eq!(boundaries, 2, "the log, then the data engine");
    }
}
