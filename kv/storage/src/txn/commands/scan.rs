//! Scan: a transaction's range read, forward or in reverse.
//!
//! A locked key is returned as a pair with an error, and the scan continues. A blocking in-memory lock within the
//! scanned part fails the whole scan, because its value is not in any view yet.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;

use super::get::PairsResult;
use crate::error::Refusal;
use crate::mvcc::{Key, Lock, LockCheck, ReadRules, ScanItem, Scanner};
use crate::storage::RegionView;
use crate::storage::read_pool::{FIRST_SLICE_PAIRS, SLICE_BYTES, SLICE_PAIRS};
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::ConcurrencyManager;
use crate::txn::{ReadCommand, check_range_start, encode_range, range_in_region};

/// Reads a range.
#[derive(Clone, Debug)]
pub struct Scan {
    /// The inclusive lower bound, as a user key.
    pub start: Bytes,
    /// The exclusive upper bound. If empty or beyond the region, the region's end.
    pub end: Bytes,
    /// The most pairs to return.
    pub limit: usize,
    /// The request fails if its reply, which is built in memory, exceeds this size.
    pub response_bytes_max: usize,
    pub reverse: bool,
    pub key_only: bool,
    /// Returns every n-th pair, starting with the first. 0 and 1 return all.
    pub sample_step: usize,
    pub rules: ReadRules,
    memory_locks: Vec<(Key, Arc<Lock>)>,
}

/// How far a scan has come.
#[derive(Default)]
struct ScanProgress {
    /// The key at which the previous slice has stopped.
    last: Option<Key>,
    /// The items so far, including those that sampling has left out.
    items: usize,
}

impl Scan {
    /// Creates a forward scan of `start..end`.
    pub fn new(start: Bytes, end: Bytes, limit: usize, rules: ReadRules) -> Scan {
        Scan {
            start,
            end,
            limit,
            response_bytes_max: usize::MAX,
            reverse: false,
            key_only: false,
            sample_step: 0,
            rules,
            memory_locks: Vec::new(),
        }
    }

    /// Clamps the range to the region. A forward scan must start in the region, because clients route it by its start.
    /// A reverse scan only has to overlap the region.
    fn clamp(&self, view: &RegionView) -> Result<KeyRange> {
        let whole = encode_range(&self.start, &self.end);
        if !self.reverse {
            check_range_start(view, &self.start)?;
        }
        let outside = || {
            crate::Error::Refused(Refusal::KeyNotInRegion {
                key: whole.start.slice(1..),
                region: view.region.clone(),
            })
        };
        Ok(range_in_region(view, &self.start, &self.end).ok_or_else(outside)?)
    }

    /// Scans on from `position` for a while. Returns whether the scan is complete.
    fn scan_slice(
        &self,
        view: &RegionView,
        position: &mut ScanProgress,
        pairs: &mut PairsResult,
    ) -> Result<bool> {
        if encode_range(&self.start, &self.end).is_empty() {
            return Ok(true);
        }
        let range = self.clamp(view)?;
        let keys_max = if position.last.is_none() { FIRST_SLICE_PAIRS } else { SLICE_PAIRS };
        let rest = match position.last.take() {
            None => range.clone(),
            Some(last) if self.reverse => KeyRange { end: last.to_bytes(), ..range.clone() },
            Some(last) => KeyRange { start: last.versions_end(), ..range.clone() },
        };
        if rest.is_empty() {
            return self.check_scanned_memory_locks(&range, None).map(|()| true);
        }
        let mut walk =
            Scanner::new(&*view.view, &rest, self.rules.clone(), self.reverse, self.key_only);
        let mut keys = 0;
        while pairs.entries.len() < self.limit && position.last.is_none() {
            let Some((key, item)) = walk
                .step((self.limit - pairs.entries.len()).saturating_mul(self.sample_step.max(1)))?
            else {
                self.check_scanned_memory_locks(&range, None)?;
                break;
            };
            let is_sampled = position.items.is_multiple_of(self.sample_step.max(1));
            position.items += usize::from(item.is_some());
            match item {
                Some(ScanItem::Value(key, version)) if is_sampled => {
                    pairs.push(key, Ok(version))?
                }
                Some(ScanItem::Locked(locked, lock)) => {
                    pairs.push(locked, Err(Error::locked(&key, &lock)))?
                }
                _ => {}
            }
            keys += 1;
            if pairs.entries.len() == self.limit {
                self.check_scanned_memory_locks(&range, Some(&key))?;
            } else if keys == keys_max || walk.statistics().processed_bytes >= SLICE_BYTES as u64 {
                position.last = Some(key);
            }
        }
        pairs.add_statistics(walk.statistics(), view);
        Ok(position.last.is_none())
    }

    /// Fails if an in-memory lock blocks a key between the scan's start and `last` (`None` for the whole range).
    fn check_scanned_memory_locks(&self, range: &KeyRange, last: Option<&Key>) -> Result<()> {
        for (key, lock) in &self.memory_locks {
            let is_reached = match last {
                Some(last) if self.reverse => key >= last,
                Some(last) => key <= last,
                None => true,
            };
            let is_inside = range.contains(key.as_bytes()) && is_reached;
            if is_inside && self.rules.check_lock(key, lock)? != LockCheck::Ignore {
                return Err(Error::locked(key, lock));
            }
        }
        Ok(())
    }
}

impl ReadCommand for Scan {
    type Output = PairsResult;

    fn read_ts(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn scan_range(&self) -> Option<KeyRange> {
        Some(encode_range(&self.start, &self.end))
    }

    fn required_max_ts(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        self.memory_locks = concurrency.locks_in(&encode_range(&self.start, &self.end));
        Ok(())
    }

    fn replica_read_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<PairsResult> {
        let mut position = ScanProgress::default();
        let mut pairs = PairsResult::new(self.response_bytes_max);
        while !self.scan_slice(view, &mut position, &mut pairs)? {}
        Ok(pairs)
    }

    fn into_sliced(self, view: RegionView) -> impl FnMut() -> Result<Option<PairsResult>> + Send {
        let mut position = ScanProgress::default();
        let mut pairs = PairsResult::new(self.response_bytes_max);
        move || Ok(self.scan_slice(&view, &mut position, &mut pairs)?.then(|| pairs.take()))
    }
}
