//! Prewrite: locks a transaction's keys and stores its values. The transaction is then ready to commit. With one of the
//! two *shortcuts*, async commit and one-phase commit, it is already committed.
//!
//! # Steps
//!
//! 1. Check every key for other transactions' locks and for write conflicts (`checks`).
//! 2. A delayed duplicate that finds its own commit record gets the same result as the original.
//! 3. If all keys are free, create the locks in one of three modes:
//!
//! | | locks | commit timestamp |
//! | --- | --- | --- |
//! | two phases | written | fetched by the client afterwards |
//! | async commit | written; the primary's names all others | chosen here: the largest `min_commit_ts` of all locks |
//! | one phase | only in memory, records are written at once | chosen here |
//!
//! 4. For the shortcuts the locks are published in memory first, which chooses the timestamp
//!    ([`crate::txn::timestamps::concurrency`]).
//!
//! A shortcut silently falls back to two-phase commit if its timestamp would exceed `max_commit_ts`, if a lock is
//! shared, or if an earlier attempt left two-phase locks. A request writes all its keys or none.
//!
//! A pipelined transaction's flush is a two-phase prewrite that may replace its own locks ([`super::pipelined`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::{Assertion, AssertionLevel};
use skerry_proto::types::Ts;

use self::checks::KeyCheck;
use crate::mvcc::{Key, Lock, LockKind, Mvcc, MvccReader, TxnKeyState, WriteRecord};
use crate::storage::{RegionView, account};
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::{ConcurrencyManager, MemoryLockGuard};
use crate::txn::{WriteCommand, WriteEffect};

mod checks;

#[derive(Clone, Debug)]
pub struct Prewrite {
    /// If a key appears twice, the last mutation wins.
    pub mutations: Vec<Mutation>,
    /// The user key whose lock decides for the whole transaction.
    pub primary: Bytes,
    pub start_ts: Ts,
    /// The locks' TTL, counted from the physical part of `start_ts`.
    pub ttl_ms: u64,
    /// The number of keys in the whole transaction, according to its client.
    pub txn_size: u64,
    /// The newest version that a pessimistic transaction has seen; 0 for an optimistic one.
    pub for_update_ts: Ts,
    /// Lower bound of the commit timestamp; 0 for none.
    pub min_commit_ts: Ts,
    /// Fall back to two-phase commit if the commit timestamp would exceed this; 0 for no bound.
    pub max_commit_ts: Ts,
    /// How thoroughly assertions are checked.
    pub assertion_level: AssertionLevel,
    /// The requested commit mode.
    pub commit_mode: CommitMode,
}

/// How a transaction wants to commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitMode {
    TwoPhase,
    /// Committed as soon as all locks are written. Holds the secondary user keys, to be stored in the primary lock.
    Async(Vec<Bytes>),
    /// Committed by this request, which contains all keys.
    OnePhase,
    /// Two-phase commit, with the prewrite spread over many flushes.
    Pipelined {
        /// Counts the flushes, from 1.
        generation: u64,
    },
}

/// The change to one key, and the checks it needs.
#[derive(Clone, Debug)]
pub struct Mutation {
    pub key: Key,
    pub op: MutationOp,
    /// The client's assertion that the key does or does not exist.
    pub assertion: Assertion,
    /// The check to run, in a pessimistic transaction.
    pub pessimistic_action: PessimisticAction,
    /// The pessimistic lock must have been taken with exactly this timestamp.
    pub expected_for_update_ts: Option<Ts>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MutationOp {
    /// Sets a value.
    Put(Bytes),
    /// Sets a value. Fails if the key exists.
    Insert(Bytes),
    /// Removes the key.
    Delete,
    /// Changes nothing: keeps others from writing until the commit.
    Lock,
    /// Like `Lock`, but shared with other transactions. The key must have been locked in advance.
    SharedLock,
    /// Writes nothing. Fails if the key exists.
    CheckNotExists,
    /// Like `Lock`. Fails if the key exists.
    LockIfAbsent,
}

/// The result of a [`Prewrite`]. If both timestamps are 0, the client must commit in two phases.
#[derive(Debug)]
pub enum PrewriteResult {
    /// All keys are locked, or the transaction is committed.
    Done {
        /// For async commit, the lowest commit timestamp that these keys allow. Otherwise 0.
        min_commit_ts: Ts,
        /// For one-phase commit, the commit timestamp. Otherwise 0.
        one_phase_commit_ts: Ts,
    },
    /// Blocked by other transactions, with one [`Error::Locked`] per lock. Nothing was written.
    Locked(Vec<Error>),
}

impl Mutation {
    /// Creates an optimistic mutation without an assertion.
    pub fn new(key: Key, op: MutationOp) -> Mutation {
        Mutation {
            key,
            op,
            assertion: Assertion::None,
            pessimistic_action: PessimisticAction::SkipPessimisticCheck,
            expected_for_update_ts: None,
        }
    }
}

impl MutationOp {
    fn lock_kind(&self) -> Option<LockKind> {
        match self {
            MutationOp::Put(_) | MutationOp::Insert(_) => Some(LockKind::Put),
            MutationOp::Delete => Some(LockKind::Delete),
            MutationOp::Lock | MutationOp::SharedLock | MutationOp::LockIfAbsent => {
                Some(LockKind::Lock)
            }
            MutationOp::CheckNotExists => None,
        }
    }

    fn must_not_exist(&self) -> bool {
        matches!(
            self,
            MutationOp::Insert(_) | MutationOp::CheckNotExists | MutationOp::LockIfAbsent
        )
    }

    fn value(&self) -> Option<&Bytes> {
        match self {
            MutationOp::Put(value) | MutationOp::Insert(value) => Some(value),
            _ => None,
        }
    }
}

impl WriteCommand for Prewrite {
    type Output = PrewriteResult;

    fn name(&self) -> &'static str {
        "prewrite"
    }

    fn keys(&self) -> Vec<Key> {
        self.mutations.iter().map(|mutation| mutation.key.clone()).collect()
    }

    fn locking_start_ts(&self) -> Option<Ts> {
        Some(self.start_ts)
    }

    fn adds_data(&self) -> bool {
        self.mutations.iter().any(|mutation| mutation.op.value().is_some())
    }

    fn needs_synced_max_ts(&self) -> bool {
        matches!(self.commit_mode, CommitMode::Async(_) | CommitMode::OnePhase)
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts.max(self.for_update_ts).max(self.min_commit_ts)
    }

    /// An existence check is a read, and its result must stay true.
    fn required_max_ts(&self) -> Ts {
        let reads = self.mutations.iter().any(|mutation| mutation.op.must_not_exist());
        if reads { self.start_ts } else { Ts::ZERO }
    }

    fn process(
        &self,
        view: &RegionView,
        concurrency: &Arc<ConcurrencyManager>,
    ) -> Result<WriteEffect<PrewriteResult>> {
        let last: BTreeMap<&Key, &Mutation> =
            self.mutations.iter().map(|mutation| (&mutation.key, mutation)).collect();
        let mut mvcc = Mvcc::new(MvccReader::new(&*view.view));
        let mut checked = Vec::with_capacity(last.len());
        let mut in_the_way = Vec::new();
        let mut failed = None;
        for mutation in last.into_values() {
            match self.check(&mut mvcc, mutation) {
                Ok(found) => checked.push((mutation, found)),
                // Report this last: it alarms people, and another error may be its real cause.
                Err(error @ Error::AssertionFailed(_)) => failed = failed.or(Some(error)),
                // This may be a duplicate request, and the conflict may have arisen after the transaction committed.
                Err(
                    error @ (Error::Locked { .. }
                    | Error::WriteConflict(_)
                    | Error::PessimisticLockNotFound { .. }),
                ) => {
                    let record = mvcc.recorded_state(&mutation.key, self.start_ts)?;
                    if let TxnKeyState::Committed(commit_ts) = record {
                        return Ok(WriteEffect::output(self.already_done_result(commit_ts)));
                    }
                    account::charge(mutation.key.as_bytes().len() + error.charge_memory()?)?;
                    match error {
                        Error::Locked { .. } => in_the_way.push(error),
                        _ => return Err(error),
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if !in_the_way.is_empty() {
            return Ok(WriteEffect::output(PrewriteResult::Locked(in_the_way)));
        }
        if let Some(failed) = failed {
            return Err(failed);
        }
        self.finish(mvcc, checked, concurrency)
    }
}

impl Prewrite {
    /// Whether the request has the primary key, and nothing shows that its transaction has locks elsewhere.
    pub fn is_likely_whole_txn(&self) -> bool {
        let keys = self.mutations.len();
        let primary = Key::from_user_key(&self.primary);
        let has_all = match &self.commit_mode {
            CommitMode::Async(secondaries) => secondaries.len() < keys,
            CommitMode::Pipelined { .. } => false,
            _ => self.txn_size <= keys as u64,
        };
        has_all && !self.is_pessimistic() && self.mutations.iter().any(|it| it.key == primary)
    }

    /// Whether the transaction locks keys before it writes them.
    fn is_pessimistic(&self) -> bool {
        self.for_update_ts != Ts::ZERO
    }

    /// Returns the flush's generation, or 0 if this is not a flush.
    fn generation(&self) -> u64 {
        match self.commit_mode {
            CommitMode::Pipelined { generation } => generation,
            _ => 0,
        }
    }

    /// Returns the result for a request whose work is already done, at `commit_ts`.
    fn already_done_result(&self, commit_ts: Ts) -> PrewriteResult {
        let when = |asked| if asked { commit_ts } else { Ts::ZERO };
        PrewriteResult::Done {
            min_commit_ts: when(matches!(self.commit_mode, CommitMode::Async(_))),
            one_phase_commit_ts: when(self.commit_mode == CommitMode::OnePhase),
        }
    }

    /// Creates the locks, once all keys have passed the checks.
    fn finish(
        &self,
        mut mvcc: Mvcc<'_>,
        checked: Vec<(&Mutation, KeyCheck)>,
        concurrency: &Arc<ConcurrencyManager>,
    ) -> Result<WriteEffect<PrewriteResult>> {
        let mut own_min_commit_ts = Ts::ZERO;
        let mut shortcut = self.needs_synced_max_ts();
        let mut locks = Vec::with_capacity(checked.len());
        for (mutation, found) in checked {
            match found {
                KeyCheck::NoWrite => {}
                KeyCheck::AlreadyPrewritten(lock) => {
                    // Left by an earlier attempt, which may have fallen back to two-phase commit.
                    shortcut &= lock.use_async_commit && self.commit_mode != CommitMode::OnePhase;
                    own_min_commit_ts = own_min_commit_ts.max(lock.min_commit_ts);
                }
                KeyCheck::Lockable { own_lock, is_newest_seen } => {
                    // Two holders could choose the same commit timestamp, and their records would collide.
                    shortcut &= mutation.op != MutationOp::SharedLock;
                    locks.push(self.build_lock(mutation, own_lock, is_newest_seen));
                }
            }
        }
        if shortcut && locks.is_empty() {
            // No new lock is written, so do not choose a new timestamp. A resolver that reads the existing locks must
            // derive the same commit timestamp as the client.
            let at_least = self.start_ts.next().max(self.min_commit_ts);
            let min_commit_ts =
                if own_min_commit_ts == Ts::ZERO { at_least } else { own_min_commit_ts };
            return Ok(WriteEffect::output(self.already_done_result(min_commit_ts)));
        }
        let published = shortcut.then(|| self.publish(&locks, concurrency)).flatten();
        let Some(published) = published else { return Self::write_two_phase_locks(mvcc, locks) };
        let min_commit_ts = published.min_commit_ts();
        if self.commit_mode == CommitMode::OnePhase {
            return self.commit_one_phase(mvcc, locks, published);
        }
        for PendingLock { key, lock, value, .. } in locks {
            let lock = Lock { min_commit_ts, ..self.with_async_commit(&key, lock)? };
            mvcc.lock(&key, lock, value)?;
        }
        let min_commit_ts = min_commit_ts.max(own_min_commit_ts);
        let answer = PrewriteResult::Done { min_commit_ts, one_phase_commit_ts: Ts::ZERO };
        Ok(WriteEffect { memory_locks: Some(published), ..WriteEffect::from_mvcc(mvcc, answer)? })
    }

    /// Builds the lock for a free key. `previous_lock` is the transaction's own lock that it replaces.
    fn build_lock(
        &self,
        mutation: &Mutation,
        previous_lock: Option<Lock>,
        is_newest_seen: bool,
    ) -> PendingLock {
        let kind = mutation.op.lock_kind().expect("what writes nothing is never free");
        let mut lock = Lock {
            txn_size: self.txn_size,
            for_update_ts: self.for_update_ts,
            min_commit_ts: self.min_commit_ts,
            generation: self.generation(),
            ..self.base_lock(kind)
        };
        if let Some(previous_lock) = &previous_lock {
            // A heartbeat may have extended the TTL, and a reader may have pushed `min_commit_ts`.
            lock.ttl_ms = lock.ttl_ms.max(previous_lock.ttl_ms);
            lock.min_commit_ts = lock.min_commit_ts.max(previous_lock.min_commit_ts);
            lock.is_shared = previous_lock.is_shared && mutation.op == MutationOp::SharedLock;
        }
        let key = mutation.key.clone();
        let value = mutation.op.value().cloned();
        PendingLock { key, lock, value, previous_lock, is_newest_seen }
    }

    /// Returns a lock that only identifies the transaction.
    fn base_lock(&self, kind: LockKind) -> Lock {
        Lock::new(kind, self.primary.clone(), self.start_ts, self.ttl_ms)
    }

    fn with_async_commit(&self, key: &Key, lock: Lock) -> Result<Lock> {
        let secondaries = match &self.commit_mode {
            CommitMode::Async(secondaries) if key.user_key()? == self.primary => {
                secondaries.clone()
            }
            _ => Vec::new(),
        };
        Ok(Lock { use_async_commit: true, secondaries, ..lock })
    }

    /// Makes the locks visible to readers. Returns `None` if the prewrite must fall back to two-phase commit.
    fn publish(
        &self,
        locks: &[PendingLock],
        concurrency: &Arc<ConcurrencyManager>,
    ) -> Option<MemoryLockGuard> {
        let at_least = self.start_ts.max(self.for_update_ts).next().max(self.min_commit_ts);
        let one_phase = self.commit_mode == CommitMode::OnePhase;
        let in_memory = locks.iter().map(|PendingLock { key, lock, .. }| {
            (key.clone(), Lock { one_phase, use_async_commit: !one_phase, ..lock.clone() })
        });
        concurrency.publish(in_memory.collect(), at_least, self.max_commit_ts)
    }

    fn write_two_phase_locks(
        mut mvcc: Mvcc<'_>,
        locks: Vec<PendingLock>,
    ) -> Result<WriteEffect<PrewriteResult>> {
        for PendingLock { key, lock, value, .. } in locks {
            mvcc.lock(&key, lock, value)?;
        }
        let min_commit_ts = Ts::ZERO;
        let one_phase_commit_ts = Ts::ZERO;
        WriteEffect::from_mvcc(mvcc, PrewriteResult::Done { min_commit_ts, one_phase_commit_ts })
    }

    fn commit_one_phase(
        &self,
        mut mvcc: Mvcc<'_>,
        locks: Vec<PendingLock>,
        published: MemoryLockGuard,
    ) -> Result<WriteEffect<PrewriteResult>> {
        let start_ts = self.start_ts;
        let commit_ts = published.min_commit_ts();
        assert!(commit_ts > start_ts, "a commit is not after its start");
        for PendingLock { key, lock, value, previous_lock, is_newest_seen } in locks {
            let short =
                value.and_then(|value| mvcc.changes.inline_or_put_value(&key, start_ts, value));
            let mut record = WriteRecord::new(lock.record_kind(), start_ts, short);
            // If the newest record was seen, `commit_ts` is above all of them, which saves looking for one there.
            record.overlapped_rollback =
                !is_newest_seen && mvcc.overlaps_rollback(&key, commit_ts)?;
            mvcc.changes.put_record(&key, commit_ts, &record);
            if previous_lock.is_some() {
                mvcc.changes.delete_committed_lock(&key, &lock, commit_ts);
            }
        }
        let answer =
            PrewriteResult::Done { min_commit_ts: Ts::ZERO, one_phase_commit_ts: commit_ts };
        Ok(WriteEffect { memory_locks: Some(published), ..WriteEffect::from_mvcc(mvcc, answer)? })
    }
}

/// A lock to be written, with its value still separate.
struct PendingLock {
    key: Key,
    lock: Lock,
    value: Option<Bytes>,
    /// The transaction's own lock that it replaces.
    previous_lock: Option<Lock>,
    /// See [`KeyCheck::Lockable`].
    is_newest_seen: bool,
}
