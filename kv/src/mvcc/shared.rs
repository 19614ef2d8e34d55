//! Shared locks: several pessimistic transactions hold one key, and none may write it until all have ended.
//!
//! A key still has one entry in the family `lock`. It is the [`Lock`] of one holder, with those of the others in
//! [`Lock::shared_with`]. A command turns it so that its own transaction is in front ([`Lock::held_by`]), treats it as
//! any lock, and writes it back with the others still in it.
//!
//! **Invariants.** No holder changes data, so readers pass a shared lock. A transaction holds it at most once. The
//! locks in `shared_with` have no `shared_with` of their own.

use skerry_proto::types::Ts;

use super::Lock;

/// Transactions that may share a key; further ones wait. Each change rewrites the locks of all.
pub const HOLDERS_MAX: usize = 256;

impl Lock {
    /// The shared lock of these holders, the first in front; nothing if there are none.
    pub fn shared_by(holders: Vec<Lock>) -> Option<Lock> {
        let mut holders = holders.into_iter();
        let first = holders.next()?;
        Some(Lock { shared_with: Some(holders.collect()), ..first })
    }

    /// Whether other transactions may hold the key too.
    pub fn is_shared(&self) -> bool {
        self.shared_with.is_some()
    }

    /// The holders but the one in front.
    pub fn other_holders(&self) -> &[Lock] {
        self.shared_with.as_deref().unwrap_or_default()
    }

    /// The lock of each holder by itself, the oldest first. An exclusive lock has one holder.
    pub fn into_holders(mut self) -> Vec<Lock> {
        let mut holders = self.shared_with.take().unwrap_or_default();
        holders.push(self);
        holders.sort_by_key(|holder| holder.start_ts);
        holders
    }

    /// The same lock with this transaction in front, if it is a holder; otherwise with the oldest holder.
    pub fn turned_to(self, start_ts: Ts) -> Lock {
        if !self.is_shared() {
            return self;
        }
        let mut holders = self.into_holders();
        holders.sort_by_key(|holder| holder.start_ts != start_ts);
        Lock::shared_by(holders).expect("a lock has a holder")
    }

    /// The same lock with this transaction in front; nothing if it is no holder.
    pub fn held_by(self, start_ts: Ts) -> Option<Lock> {
        Some(self.turned_to(start_ts)).filter(|lock| lock.start_ts == start_ts)
    }
}
