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
    /// The range's in-memory locks, collected before the view is taken.
    memory_locks: Vec<(Key, Arc<Lock>)>,
}

/// The state of a scan between two slices.
#[derive(Default)]
struct ScanProgress {
    /// The last key of the previous slice; `None` before the first slice and after the final one.
    last_key: Option<Key>,
    /// The number of values and locks found so far, including those that sampling has left out.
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
        let requested = encode_range(&self.start, &self.end);
        if !self.reverse {
            check_range_start(view, &self.start)?;
        }

        let not_in_region = || {
            crate::Error::Refused(Refusal::KeyNotInRegion {
                // Strip the prefix of data keys.
                key: requested.start.slice(1..),
                region: view.region.clone(),
            })
        };
        Ok(range_in_region(view, &self.start, &self.end).ok_or_else(not_in_region)?)
    }

    /// Scans one slice into `pairs`, and advances `progress`. Returns whether the scan is complete.
    ///
    /// In-memory locks are checked only at the end, when it is known which keys the scan has covered.
    fn scan_slice(
        &self,
        view: &RegionView,
        progress: &mut ScanProgress,
        pairs: &mut PairsResult,
    ) -> Result<bool> {
        if encode_range(&self.start, &self.end).is_empty() {
            return Ok(true);
        }

        let range = self.clamp(view)?;
        let keys_max = if progress.last_key.is_none() { FIRST_SLICE_PAIRS } else { SLICE_PAIRS };
        let remaining = match progress.last_key.take() {
            None => range.clone(),
            Some(last_key) if self.reverse => {
                KeyRange { end: last_key.to_bytes(), ..range.clone() }
            }
            Some(last_key) => KeyRange { start: last_key.versions_end(), ..range.clone() },
        };
        if remaining.is_empty() {
            self.check_scanned_memory_locks(&range, None)?;
            return Ok(true);
        }

        let mut scanner =
            Scanner::new(&*view.data, &remaining, self.rules.clone(), self.reverse, self.key_only);
        let sample_step = self.sample_step.max(1);
        let mut scanned_keys = 0;
        while pairs.entries.len() < self.limit && progress.last_key.is_none() {
            let items_needed = (self.limit - pairs.entries.len()).saturating_mul(sample_step);
            let Some((key, item)) = scanner.step(items_needed)? else {
                self.check_scanned_memory_locks(&range, None)?;
                break;
            };

            let is_sampled = progress.items.is_multiple_of(sample_step);
            progress.items += usize::from(item.is_some());
            match item {
                Some(ScanItem::Value(key, version)) if is_sampled => {
                    pairs.push(key, Ok(version))?
                }
                Some(ScanItem::Locked(locked, lock)) => {
                    pairs.push(locked, Err(Error::locked(&key, &lock)))?
                }
                _ => {}
            }

            scanned_keys += 1;
            if pairs.entries.len() == self.limit {
                self.check_scanned_memory_locks(&range, Some(&key))?;
            } else if scanned_keys == keys_max
                || scanner.statistics().processed_bytes >= SLICE_BYTES as u64
            {
                progress.last_key = Some(key);
            }
        }

        scanner.statistics().record_read_flow(&view.reads);
        Ok(progress.last_key.is_none())
    }

    /// Fails if an in-memory lock blocks a key between the scan's start and `last_key` (`None` for the whole range).
    fn check_scanned_memory_locks(&self, range: &KeyRange, last_key: Option<&Key>) -> Result<()> {
        for (key, lock) in &self.memory_locks {
            let is_reached = match last_key {
                Some(last_key) if self.reverse => key >= last_key,
                Some(last_key) => key <= last_key,
                None => true,
            };
            let was_scanned = range.contains(key.as_bytes()) && is_reached;
            if was_scanned && self.rules.check_lock(key, lock)? != LockCheck::Ignore {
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
        let mut progress = ScanProgress::default();
        let mut pairs = PairsResult::new(self.response_bytes_max);
        while !self.scan_slice(view, &mut progress, &mut pairs)? {}
        Ok(pairs)
    }

    fn into_sliced(self, view: RegionView) -> impl FnMut() -> Result<Option<PairsResult>> + Send {
        let mut progress = ScanProgress::default();
        let mut pairs = PairsResult::new(self.response_bytes_max);
        move || {
            let is_complete = self.scan_slice(&view, &mut progress, &mut pairs)?;
            if is_complete { Ok(Some(pairs.take())) } else { Ok(None) }
        }
    }
}
