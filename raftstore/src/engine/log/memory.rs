//! An in-memory raft log for simulations, which tracks which batches were synced.
//!
//! [`MemoryLog::crash`] simulates power loss. It keeps the synced batches and a prefix of the rest, chosen by the
//! caller.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use protobuf::Message;
use raft::eraftpb::Entry;
use skerry_proto::raft_serverpb::RaftLocalState;

use super::pending_bounds::PendingBounds;
use super::{LogBounds, LogEngine, LogOperation, check_present};
use crate::Result;
use crate::engine::Durability;

/// A [`LogEngine`] that keeps everything in memory.
#[derive(Debug, Default)]
pub struct MemoryLog {
    content: Mutex<Content>,
}

/// The logs of all regions, by region id.
///
/// **Invariant.** `visible` is `durable` with all of `unsynced` applied.
#[derive(Debug, Default)]
struct Content {
    /// The state that readers see.
    visible: BTreeMap<u64, RegionLog>,
    /// The state that survives any crash.
    durable: BTreeMap<u64, RegionLog>,
    /// The batches since the last sync, oldest first.
    unsynced: Vec<Vec<LogOperation>>,
}

#[derive(Clone, Debug, Default)]
struct RegionLog {
    /// The entries by index, without gaps.
    entries: BTreeMap<u64, Entry>,
    state: Option<RaftLocalState>,
}

impl RegionLog {
    fn is_empty(&self) -> bool {
        self.state.is_none() && self.entries.is_empty()
    }

    fn bounds(&self) -> Option<LogBounds> {
        let (first, _) = self.entries.first_key_value()?;
        let (last, _) = self.entries.last_key_value()?;
        Some(LogBounds { first: *first, last: *last })
    }
}

impl MemoryLog {
    pub fn new() -> MemoryLog {
        MemoryLog::default()
    }

    /// Returns the number of batches written since the last sync.
    pub fn unsynced_batches(&self) -> usize {
        self.content.lock().unsynced.len()
    }

    /// Simulates power loss, keeping only the oldest `surviving` unsynced batches.
    pub fn crash(&self, surviving: usize) {
        let mut content = self.content.lock();
        let mut batches = std::mem::take(&mut content.unsynced);
        assert!(
            surviving <= batches.len(),
            "{surviving} of {} batches cannot survive",
            batches.len()
        );

        batches.truncate(surviving);
        for batch in &batches {
            apply(&mut content.durable, batch);
        }
        content.visible = content.durable.clone();
    }

    /// Calls `read` with the visible log of `region`, if there is one.
    fn with_region<T>(&self, region: u64, read: impl FnOnce(&RegionLog) -> T) -> Option<T> {
        self.content.lock().visible.get(&region).map(read)
    }
}

impl LogEngine for MemoryLog {
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64> {
        let mut content = self.content.lock();

        // Validate the whole batch before applying any of it.
        let current = |region| content.visible.get(&region).and_then(RegionLog::bounds);
        let mut pending_bounds = PendingBounds::new(&current);
        let mut bytes = 0;
        for operation in &batch {
            match operation {
                LogOperation::Append(region, entries) => {
                    pending_bounds.append(*region, entries);
                    bytes +=
                        entries.iter().map(|entry| u64::from(entry.compute_size())).sum::<u64>();
                }
                LogOperation::CompactTo(region, index) => {
                    pending_bounds.compact(*region, *index);
                }
                LogOperation::Clean(region) => pending_bounds.clean(*region),
                LogOperation::State(..) => bytes += size_of::<RaftLocalState>() as u64,
            }
        }

        apply(&mut content.visible, &batch);
        content.unsynced.push(batch);
        if durability == Durability::Synced {
            for batch in std::mem::take(&mut content.unsynced) {
                apply(&mut content.durable, &batch);
            }
        }
        Ok(bytes)
    }

    fn state(&self, region: u64) -> Result<Option<RaftLocalState>> {
        Ok(self.with_region(region, |log| log.state.clone()).flatten())
    }

    fn bounds(&self, region: u64) -> Result<Option<LogBounds>> {
        Ok(self.with_region(region, RegionLog::bounds).flatten())
    }

    fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>> {
        Ok(self.with_region(region, |log| log.entries.get(&index).cloned()).flatten())
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        if low >= high {
            return Ok(Vec::new());
        }

        let content = self.content.lock();
        let bounds = content.visible.get(&region).and_then(RegionLog::bounds);
        check_present(region, low, high, bounds)?;

        let mut entries = Vec::new();
        let mut bytes = 0;
        for (_, entry) in content.visible[&region].entries.range(low..high) {
            let is_first = bytes == 0;
            bytes += entry.compute_size() as usize;
            if bytes > bytes_max && !is_first {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn regions(&self) -> Result<Vec<u64>> {
        let content = self.content.lock();
        let regions = content.visible.iter().filter(|(_, log)| !log.is_empty());
        Ok(regions.map(|(id, _)| *id).collect())
    }

    fn purge(&self) -> Result<Vec<u64>> {
        Ok(Vec::new())
    }
}

/// Applies a validated batch.
fn apply(regions: &mut BTreeMap<u64, RegionLog>, batch: &[LogOperation]) {
    for operation in batch {
        match operation {
            LogOperation::Append(region, entries) => {
                let log = regions.entry(*region).or_default();
                if let Some(first) = entries.first()
                    && log.bounds().is_some_and(|bounds| first.index <= bounds.last)
                {
                    drop(log.entries.split_off(&first.index));
                }
                log.entries.extend(entries.iter().map(|entry| (entry.index, entry.clone())));
            }
            LogOperation::State(region, state) => {
                regions.entry(*region).or_default().state = Some(state.clone());
            }
            LogOperation::CompactTo(region, index) => {
                if let Some(log) = regions.get_mut(region) {
                    log.entries = log.entries.split_off(index);
                }
            }
            LogOperation::Clean(region) => {
                regions.remove(region);
            }
        }
    }
}
