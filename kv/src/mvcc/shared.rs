//! Shared locks: several pessimistic transactions hold one key, and none may write it until all have ended.
//!
//! A key still has a single entry in the `lock` family: the [`Lock`] of one holder, with the others in
//! [`Lock::shared_with`]. A command moves its own transaction to the front ([`Lock::held_by`]), treats the result like
//! any lock, and writes it back with the other holders included.
//!
//! **Invariants.** No holder changes data, so reads ignore a shared lock. A transaction holds it at most once. The
//! locks in `shared_with` have no `shared_with` of their own.

use skerry_proto::types::Ts;

use super::Lock;

/// The most transactions that may share a key; further ones wait. Every change rewrites all holders' locks.
pub const HOLDERS_MAX: usize = 256;

impl Lock {
    /// Combines `holders` into one shared lock, with the first in front. Returns `None` if there are none.
    pub fn shared_by(holders: Vec<Lock>) -> Option<Lock> {
        let mut holders = holders.into_iter();
        let first = holders.next()?;
        Some(Lock { shared_with: Some(holders.collect()), ..first })
    }

    /// Whether other transactions may hold the key too.
    pub fn is_shared(&self) -> bool {
        self.shared_with.is_some()
    }

    /// Returns all holders except the one in front.
    pub fn other_holders(&self) -> &[Lock] {
        self.shared_with.as_deref().unwrap_or_default()
    }

    /// Returns the start timestamps of all holders.
    pub fn holders(&self) -> impl Iterator<Item = Ts> {
        [self].into_iter().chain(self.other_holders()).map(|holder| holder.start_ts)
    }

    /// Splits into one lock per holder, oldest first. An exclusive lock has one holder.
    pub fn into_holders(mut self) -> Vec<Lock> {
        let mut holders = self.shared_with.take().unwrap_or_default();
        holders.push(self);
        holders.sort_by_key(|holder| holder.start_ts);
        holders
    }

    /// Moves transaction `start_ts` to the front if it is a holder, and otherwise the oldest holder.
    pub fn with_holder_first(self, start_ts: Ts) -> Lock {
        if !self.is_shared() {
            return self;
        }
        let mut holders = self.into_holders();
        holders.sort_by_key(|holder| holder.start_ts != start_ts);
        Lock::shared_by(holders).expect("a lock has a holder")
    }

    /// Moves transaction `start_ts` to the front. Returns `None` if it is not a holder.
    pub fn held_by(self, start_ts: Ts) -> Option<Lock> {
        Some(self.with_holder_first(start_ts)).filter(|lock| lock.start_ts == start_ts)
    }
}
