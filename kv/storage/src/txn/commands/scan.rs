//! Scan: a transaction's range read, forward or in reverse.
//!
//! A locked key is returned as a pair with an error, and the scan continues. A blocking in-memory lock within the
//! scanned part fails the whole scan, because its value is not in any view yet.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;

use super::get::Pairs;
use crate::error::Refusal;
use crate::mvcc::{Found, Key, Lock, LockCheck, ReadRules, Scanner};
use crate::storage::RegionView;
use crate::storage::read_pool::{FIRST_SLICE_PAIRS, SLICE_BYTES, SLICE_PAIRS};
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::Concurrency;
use crate::txn::{ReadCommand, check_start, range_in, range_of};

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
    pub reply_bytes_max: usize,
    pub reverse: bool,
    pub key_only: bool,
    /// Returns every n-th pair, starting with the first. 0 and 1 return all.
    pub sample_step: usize,
    pub rules: ReadRules,
    in_memory: Vec<(Key, Arc<Lock>)>,
}

/// How far a scan has come.
#[derive(Default)]
struct Position {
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
            reply_bytes_max: usize::MAX,
            reverse: false,
            key_only: false,
            sample_step: 0,
            rules,
            in_memory: Vec::new(),
        }
    }

    /// Clamps the range to the region. A forward scan must start in the region, because clients route it by its start.
    /// A reverse scan only has to overlap the region.
    fn clamp(&self, view: &RegionView) -> Result<KeyRange> {
        let whole = range_of(&self.start, &self.end);
        if !self.reverse {
            check_start(view, &self.start)?;
        }
        let outside = || {
            crate::Error::Refused(Refusal::KeyNotInRegion {
                key: whole.start.slice(1..),
                region: view.region.clone(),
            })
        };
        Ok(range_in(view, &self.start, &self.end).ok_or_else(outside)?)
    }

    /// Scans on from `position` for a while. Returns whether the scan is complete.
    fn slice(&self, view: &RegionView, position: &mut Position, pairs: &mut Pairs) -> Result<bool> {
        if range_of(&self.start, &self.end).is_empty() {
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
            return self.check_memory(&range, None).map(|()| true);
        }
        let mut walk =
            Scanner::new(&*view.view, &rest, self.rules.clone(), self.reverse, self.key_only);
        let mut keys = 0;
        while pairs.found.len() < self.limit && position.last.is_none() {
            let Some((key, item)) = walk
                .step((self.limit - pairs.found.len()).saturating_mul(self.sample_step.max(1)))?
            else {
                self.check_memory(&range, None)?;
                break;
            };
            let is_sampled = position.items.is_multiple_of(self.sample_step.max(1));
            position.items += usize::from(item.is_some());
            match item {
                Some(Found::Value(key, version)) if is_sampled => pairs.push(key, Ok(version))?,
                Some(Found::Locked(locked, lock)) => {
                    pairs.push(locked, Err(Error::locked(&key, &lock)))?
                }
                _ => {}
            }
            keys += 1;
            if pairs.found.len() == self.limit {
                self.check_memory(&range, Some(&key))?;
            } else if keys == keys_max || walk.statistics().processed_bytes >= SLICE_BYTES as u64 {
                position.last = Some(key);
            }
        }
        pairs.count(walk.statistics(), view);
        Ok(position.last.is_none())
    }

    /// Fails if an in-memory lock blocks a key between the scan's start and `last` (`None` for the whole range).
    fn check_memory(&self, range: &KeyRange, last: Option<&Key>) -> Result<()> {
        for (key, lock) in &self.in_memory {
            let is_reached = match last {
                Some(last) if self.reverse => key >= last,
                Some(last) => key <= last,
                None => true,
            };
            let is_inside = range.contains(key.as_bytes()) && is_reached;
            if is_inside && self.rules.check_lock(key, lock)? != LockCheck::Pass {
                return Err(Error::locked(key, lock));
            }
        }
        Ok(())
    }
}

impl ReadCommand for Scan {
    type Answer = Pairs;

    fn reads_at(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn scans(&self) -> Option<KeyRange> {
        Some(range_of(&self.start, &self.end))
    }

    fn raises_to(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &Concurrency) -> Result<()> {
        self.in_memory = concurrency.locks_in(&range_of(&self.start, &self.end));
        Ok(())
    }

    fn replica_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<Pairs> {
        let (mut position, mut pairs) = (Position::default(), Pairs::new(self.reply_bytes_max));
        while !self.slice(view, &mut position, &mut pairs)? {}
        Ok(pairs)
    }

    fn in_slices(self, view: RegionView) -> impl FnMut() -> Result<Option<Pairs>> + Send {
        let (mut position, mut pairs) = (Position::default(), Pairs::new(self.reply_bytes_max));
        move || Ok(self.slice(&view, &mut position, &mut pairs)?.then(|| pairs.take()))
    }
}
