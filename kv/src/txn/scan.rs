//! Scan: a transaction's range read, forward or in reverse.
//!
//! A locked key is returned as a pair with an error, and the scan continues. A blocking in-memory lock within the
//! scanned part fails the whole scan, because its value is not in any view yet.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;

use super::error::{Error, Result};
use super::timestamps::concurrency::Concurrency;
use super::{ReadCommand, range_in, range_of};
use crate::error::Refusal;
use crate::mvcc::{
    ForwardScan, Found, Key, Lock, LockCheck, ReadRules, ReverseScan, Statistics, Version,
};
use crate::storage::{RegionView, check_key};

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

/// The result of a [`Scan`].
#[derive(Debug)]
pub struct Scanned {
    /// Each key with its value or blocking lock, in scan order.
    pub found: Vec<(Key, Result<Version>)>,
    pub statistics: Statistics,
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
            check_key(&view.region, &whole.start)?;
        }
        let outside = || {
            crate::Error::Refused(Refusal::KeyNotInRegion {
                key: whole.start.slice(1..),
                region: view.region.clone(),
            })
        };
        Ok(range_in(view, &self.start, &self.end).ok_or_else(outside)?)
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
    type Answer = Scanned;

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

    fn run(&self, view: &RegionView) -> Result<Scanned> {
        let nothing = Scanned { found: Vec::new(), statistics: Statistics::default() };
        if range_of(&self.start, &self.end).is_empty() {
            return Ok(nothing);
        }
        let range = self.clamp(view)?;
        let mut walk = Walk::new(self, view, &range)?;
        let (mut found, mut bytes, mut number) = (Vec::new(), 0, 0);
        while found.len() < self.limit {
            let Some(next) = walk.find_next()? else {
                self.check_memory(&range, None)?;
                walk.statistics().note(&view.reads);
                return Ok(Scanned { found, statistics: walk.statistics() });
            };
            let sampled = self.sample_step < 2 || number % self.sample_step == 0;
            number += 1;
            let (key, answer) = match next {
                Found::Value(key, version) => (key, Ok(version)),
                Found::Locked(key, lock) => {
                    let error = Error::locked(&key, &lock);
                    (key, Err(error))
                }
            };
            if !sampled && answer.is_ok() {
                continue;
            }
            bytes +=
                key.as_bytes().len() + answer.as_ref().map_or(0, |version| version.value.len());
            if bytes > self.reply_bytes_max {
                let bytes_max = self.reply_bytes_max;
                return Err(crate::Error::ReplyTooLarge { bytes_max }.into());
            }
            found.push((key, answer));
        }
        if let Some((last, _)) = found.last() {
            self.check_memory(&range, Some(last))?;
        }
        walk.statistics().note(&view.reads);
        Ok(Scanned { found, statistics: walk.statistics() })
    }
}

/// A walk in the direction of the request.
enum Walk<'view> {
    Forward(ForwardScan<'view>),
    Reverse(ReverseScan<'view>),
}

impl<'view> Walk<'view> {
    fn new(scan: &Scan, view: &'view RegionView, range: &KeyRange) -> Result<Walk<'view>> {
        let (view, rules) = (&*view.view, scan.rules.clone());
        Ok(match scan.reverse {
            false => Walk::Forward(ForwardScan::new(view, range, rules, scan.key_only)?),
            true => Walk::Reverse(ReverseScan::new(view, range, rules, scan.key_only)?),
        })
    }

    fn find_next(&mut self) -> Result<Option<Found>> {
        Ok(match self {
            Walk::Forward(walk) => walk.find_next()?,
            Walk::Reverse(walk) => walk.find_next()?,
        })
    }

    fn statistics(&self) -> Statistics {
        match self {
            Walk::Forward(walk) => walk.statistics(),
            Walk::Reverse(walk) => walk.statistics(),
        }
    }
}
