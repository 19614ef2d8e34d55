//! ResolveLock: commits or rolls back leftover locks, once their transaction's outcome is known from its primary key.
//!
//! Clients either name the keys (*lite*), or have the whole region searched for the locks of some transactions. The
//! search ([`ResolveRegion`]) runs without latches and yields [`ResolveLocks`] commands for a few keys each. Each
//! command rechecks its keys under their latches, and skips locks that were resolved meanwhile.
//!
//! Where the store has looked the outcomes up itself ([`crate::txn::resolver`]), it uses [`ResolveCheckedLocks`]. A
//! store that serves network clients does that for every search.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;

use crate::mvcc::{Key, Lock, Mvcc, RecordKind, RollbackRetention};
use crate::planted::planted_bug;
use crate::storage::RegionView;
use crate::txn::error::{Error, Result};
use crate::txn::in_memory_locks::scan_locks_until;
use crate::txn::{RegionCommand, WriteCommand, WriteContext, range_in_region};

/// The most locks that one command resolves, to keep its latches few and its write small.
pub(crate) const COMMAND_LOCKS_MAX: usize = 256;

/// Permit size for one step of a region-wide command: roughly the size of its keys and records.
pub(crate) const STEP_BYTES: usize = 64 << 10;
/// The most locks that a search examines with one view.
const SEARCH_LOCKS_MAX: usize = 4_096;
/// The most bytes of primary and secondary keys in the locks that a search examines with one view. The command reads
/// each lock a few times, and is charged for the memory each time.
const SEARCH_BYTES_MAX: usize = 4 << 20;

/// Maps each transaction's start timestamp to its commit timestamp, or to 0 if it was rolled back.
pub type TxnOutcomes = BTreeMap<Ts, Ts>;

/// Resolves those locks on `keys` that belong to the transactions in `outcomes`.
#[derive(Clone, Debug)]
pub struct ResolveLocks {
    pub keys: Vec<Key>,
    pub outcomes: TxnOutcomes,
}

impl WriteCommand for ResolveLocks {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn highest_commit_ts(&self) -> Ts {
        self.outcomes.values().copied().fold(Ts::ZERO, Ts::max)
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        let unique_keys: BTreeSet<_> = self.keys.iter().collect();
        for key in unique_keys {
            for Lock { start_ts, .. } in mvcc.reader.locks(key)? {
                if let Some(commit_ts) = self.outcomes.get(&start_ts) {
                    commit_or_roll_back(mvcc, key, start_ts, *commit_ts)?;
                }
            }
        }
        Ok(())
    }
}

/// Commits transaction `start_ts` at `key`, or rolls it back if `commit_ts` is 0.
fn commit_or_roll_back(mvcc: &mut Mvcc<'_>, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<()> {
    if commit_ts != Ts::ZERO {
        return mvcc.commit(key, start_ts, commit_ts);
    }

    let result = mvcc.roll_back(key, start_ts, RollbackRetention::Replaceable);
    // A key should never have both a lock and a commit of the same transaction. If it does, the commit wins, but the
    // lock must be removed, or it would block readers and garbage collection forever.
    if let Err(Error::Committed { .. }) = result
        && let Some(lock) = mvcc.reader.txn_lock(key, start_ts)?
    {
        mvcc.changes.delete_lock(key, &lock);
        return Ok(());
    }
    result
}

/// Resolves one transaction at the keys that the client names. Unlike a search, it knows that the transaction meant to
/// write these keys, so a missing lock matters: a rollback leaves a record, and a commit fails.
#[derive(Clone, Debug)]
pub struct ResolveLockLite {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    /// The commit timestamp, or 0 to roll back.
    pub commit_ts: Ts,
}

impl WriteCommand for ResolveLockLite {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    /// A rollback writes its record at `start_ts`.
    fn highest_ts(&self) -> Ts {
        if self.commit_ts == Ts::ZERO { self.start_ts } else { Ts::ZERO }
    }

    fn highest_commit_ts(&self) -> Ts {
        self.commit_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        for key in &self.keys {
            commit_or_roll_back(mvcc, key, self.start_ts, self.commit_ts)?;
        }
        Ok(())
    }
}

/// Resolves locks whose outcomes were each checked at their own primary key. Succeeds whatever state the keys are in.
#[derive(Clone, Debug)]
pub struct ResolveCheckedLocks {
    /// Each lock with its commit timestamp, or 0 to roll it back.
    pub locks: Vec<(Key, Lock, Ts)>,
}

impl WriteCommand for ResolveCheckedLocks {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.locks.iter().map(|(key, ..)| key.clone()).collect()
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        for (key, checked_lock, commit_ts) in &self.locks {
            // A later statement may have locked the key again, and the check says nothing about that lock.
            let is_same = |lock: &Lock| {
                lock.primary == checked_lock.primary
                    && lock.is_pessimistic() == checked_lock.is_pessimistic()
                    && lock.for_update_ts == checked_lock.for_update_ts
            };
            match mvcc.reader.txn_lock(key, checked_lock.start_ts)?.filter(is_same) {
                None => {}
                Some(lock) if lock.is_pessimistic() => mvcc.changes.delete_lock(key, &lock),
                Some(lock) => {
                    let commit_ts = valid_commit_ts(mvcc, key, &lock, *commit_ts)?;
                    commit_or_roll_back(mvcc, key, lock.start_ts, commit_ts)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns `commit_ts`, unless a faulty client has committed its primary key at a timestamp that `lock` cannot have.
/// Such a lock must still be resolved: it commits at its `min_commit_ts` at the earliest, and is rolled back (the
/// result is 0) if another commit already has that timestamp.
fn valid_commit_ts(mvcc: &Mvcc<'_>, key: &Key, lock: &Lock, commit_ts: Ts) -> Result<Ts> {
    planted_bug!(FaultyLockStays, return Ok(commit_ts));
    if commit_ts == Ts::ZERO {
        return Ok(Ts::ZERO);
    }

    let commit_ts = commit_ts.max(lock.min_commit_ts);
    let record = mvcc.reader.record_at(key, commit_ts)?;
    let is_taken = record.is_some_and(|record| record.kind != RecordKind::Rollback);
    Ok(if is_taken { Ts::ZERO } else { commit_ts })
}

/// Searches a region for locks of some transactions.
#[derive(Clone, Debug)]
pub struct ResolveRegion {
    outcomes: TxnOutcomes,
    search: LockSearch,
}

impl ResolveRegion {
    pub fn new(outcomes: TxnOutcomes) -> ResolveRegion {
        ResolveRegion { outcomes, search: LockSearch::default() }
    }
}

impl RegionCommand for ResolveRegion {
    type Command = ResolveLocks;

    fn next_command(&mut self, view: &RegionView) -> Result<Option<ResolveLocks>> {
        let outcomes = &self.outcomes;
        let keys = self.search.next_keys(view, |lock| outcomes.contains_key(&lock.start_ts))?;
        Ok(keys.map(|keys| ResolveLocks { keys, outcomes: self.outcomes.clone() }))
    }
}

/// Walks the locks of a region, a bounded number at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockSearch {
    /// The user keys to search. By default, those of the whole region.
    keys: KeyRange,
    /// The last key examined; `None` at the start.
    last_key: Option<Key>,
    is_done: bool,
}

impl LockSearch {
    /// Searches only this range of user keys.
    pub(crate) fn in_range(keys: KeyRange) -> LockSearch {
        LockSearch { keys, ..LockSearch::default() }
    }

    /// Returns the next keys whose locks match `filter`, or `None` at the end. An empty list does not mean the end.
    pub(crate) fn next_keys(
        &mut self,
        view: &RegionView,
        filter: impl Fn(&Lock) -> bool,
    ) -> Result<Option<Vec<Key>>> {
        if self.is_done {
            return Ok(None);
        }
        let Some(mut range) = range_in_region(view, &self.keys.start, &self.keys.end) else {
            return Ok(None);
        };
        if let Some(last_key) = &self.last_key {
            // Resume just after that key.
            range.start = [last_key.as_bytes(), &[0]].concat().into();
        }
        if range.is_empty() {
            self.is_done = true;
            return Ok(None);
        }

        let mut keys = Vec::new();
        let mut selected_locks = 0;
        let mut scanned_keys = 0;
        let mut scanned_bytes = 0;
        let is_at_limit = scan_locks_until(view, &range, |key, entry| {
            let key = Key::from_encoded(key);
            self.last_key = Some(key.clone());
            let holders = Lock::decode_all(entry)?;
            if holders.iter().any(&filter) {
                selected_locks += holders.len();
                keys.push(key);
            }

            scanned_keys += 1;
            scanned_bytes += holders.iter().map(Lock::key_bytes).sum::<usize>();
            Ok(selected_locks >= COMMAND_LOCKS_MAX
                || scanned_keys >= SEARCH_LOCKS_MAX
                || scanned_bytes >= SEARCH_BYTES_MAX)
        })?;

        self.is_done = !is_at_limit;
        Ok((is_at_limit || !keys.is_empty()).then_some(keys))
    }
}
