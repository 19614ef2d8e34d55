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
//! # Keys that are only read
//!
//! A serializable transaction can commit in one phase if the request also has the keys that it has only read
//! ([`MutationOp::CheckUnchanged`]). They are checked under their latches, and `max_ts` is raised to just below the
//! commit timestamp. So whoever writes such a key next commits at that timestamp or later, and is ordered after this
//! transaction. `max_ts` is not raised to the commit timestamp itself, which the scheduler may not have issued yet: the
//! next commit would then be invisible to a transaction that begins after it.
//!
//! A pipelined transaction's flush is a two-phase prewrite that may replace its own locks ([`super::pipelined`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::{Assertion, AssertionLevel};
use skerry_proto::types::Ts;

use self::checks::KeyCheck;
use crate::account;
use crate::mvcc::{Key, Lock, LockKind, Mvcc, TxnKeyState, WriteRecord};
use crate::planted::planted_bug;
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::{ConcurrencyManager, MemoryLockGuard};
use crate::txn::{WriteCommand, WriteContext};

mod checks;

/// The first phase of a commit, for a transaction's keys in one region.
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
    /// Writes nothing. Fails if another transaction has changed the key since this one began, or is about to.
    CheckUnchanged,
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

    /// Whether this stands for a read of a serializable transaction.
    fn is_read(&self) -> bool {
        self.op == MutationOp::CheckUnchanged
    }
}

impl MutationOp {
    /// The kind of lock that the operation writes, or `None` if it writes nothing.
    fn lock_kind(&self) -> Option<LockKind> {
        match self {
            MutationOp::Put(_) | MutationOp::Insert(_) => Some(LockKind::Put),
            MutationOp::Delete => Some(LockKind::Delete),
            MutationOp::Lock | MutationOp::SharedLock | MutationOp::LockIfAbsent => {
                Some(LockKind::Lock)
            }
            MutationOp::CheckNotExists | MutationOp::CheckUnchanged => None,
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

    fn keys(&self) -> Vec<Key> {
        planted_bug!(CheckedReadsNotLatched, {
            let writes = self.mutations.iter().filter(|mutation| !mutation.is_read());
            return writes.map(|mutation| mutation.key.clone()).collect();
        });
        self.mutations.iter().map(|mutation| mutation.key.clone()).collect()
    }

    fn read_only_keys(&self) -> BTreeSet<&Key> {
        planted_bug!(CheckedReadsNotLatched, return BTreeSet::new());
        let reads = self.mutations.iter().filter(|mutation| mutation.is_read());
        let mut keys: BTreeSet<&Key> = reads.map(|mutation| &mutation.key).collect();
        // A request may name a key twice.
        for mutation in self.mutations.iter().filter(|mutation| !mutation.is_read()) {
            keys.remove(&mutation.key);
        }
        keys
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

    /// What the checks have read must stay true: a read until the commit, and an existence check until the start.
    fn required_max_ts(&self) -> Ts {
        if self.mutations.iter().any(Mutation::is_read) {
            planted_bug!(CheckedReadsNotProtected, return Ts::ZERO);
            planted_bug!(CheckedReadsRaiseTooFar, return self.min_commit_ts);
            return self.min_commit_ts.max(self.start_ts.next()).previous();
        }

        let checks_existence = self.mutations.iter().any(|mutation| mutation.op.must_not_exist());
        if checks_existence { self.start_ts } else { Ts::ZERO }
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, context: &mut WriteContext<'_>) -> Result<Self::Output> {
        let last_mutations: BTreeMap<&Key, &Mutation> =
            self.mutations.iter().map(|mutation| (&mutation.key, mutation)).collect();

        // Reads come last, because only a written key shows that a duplicate request has already committed.
        let mut mutations: Vec<&Mutation> = last_mutations.into_values().collect();
        let is_late = |mutation: &&Mutation| mutation.is_read();
        planted_bug!(CheckedReadsHideCommit, let is_late = |mutation: &&Mutation| !mutation.is_read());
        mutations.sort_by_key(is_late);

        let mut checked = Vec::with_capacity(mutations.len());
        let mut lock_errors = Vec::new();
        let mut assertion_error = None;
        for mutation in mutations {
            match self.check(mvcc, mutation) {
                Ok(key_check) => checked.push((mutation, key_check)),
                // Report a failed assertion last: it suggests inconsistent data, but another error may be its real
                // cause.
                Err(error @ Error::AssertionFailed(_)) => {
                    assertion_error = assertion_error.or(Some(error))
                }
                // This may be a duplicate request, and the conflict may have arisen after the transaction committed.
                Err(
                    error @ (Error::Locked { .. }
                    | Error::WriteConflict(_)
                    | Error::PessimisticLockNotFound { .. }),
                ) => {
                    let state = mvcc.recorded_state(&mutation.key, self.start_ts)?;
                    if let TxnKeyState::Committed(commit_ts) = state {
                        return Ok(self.already_done_result(commit_ts));
                    }
                    account::charge(mutation.key.as_bytes().len() + error.charge_memory()?)?;
                    match error {
                        // Collect all blocking locks, so that the client can resolve them together.
                        Error::Locked { .. } => lock_errors.push(error),
                        _ => return Err(error),
                    }
                }
                Err(error) => return Err(error),
            }
        }

        if !lock_errors.is_empty() {
            return Ok(PrewriteResult::Locked(lock_errors));
        }
        if let Some(assertion_error) = assertion_error {
            return Err(assertion_error);
        }
        self.finish(mvcc, checked, context)
    }
}

impl Prewrite {
    /// The keys that the request would lock.
    pub fn written_keys(&self) -> impl Iterator<Item = &Key> {
        let writes = self.mutations.iter().filter(|mutation| mutation.op.lock_kind().is_some());
        writes.map(|mutation| &mutation.key)
    }

    /// Whether the transaction is optimistic and not pipelined, so that its client can simply run it again.
    pub fn takes_turns(&self) -> bool {
        !self.is_pessimistic() && self.generation() == 0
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
        let is_async = matches!(self.commit_mode, CommitMode::Async(_));
        let is_one_phase = self.commit_mode == CommitMode::OnePhase;
        PrewriteResult::Done {
            min_commit_ts: if is_async { commit_ts } else { Ts::ZERO },
            one_phase_commit_ts: if is_one_phase { commit_ts } else { Ts::ZERO },
        }
    }

    /// Creates the locks, once all keys have passed the checks.
    fn finish(
        &self,
        mvcc: &mut Mvcc<'_>,
        checked: Vec<(&Mutation, KeyCheck)>,
        context: &mut WriteContext<'_>,
    ) -> Result<PrewriteResult> {
        let mut existing_min_commit_ts = Ts::ZERO;
        // Async and one-phase commit are possible only if every key allows them.
        let mut use_shortcut = self.needs_synced_max_ts();
        let mut locks = Vec::with_capacity(checked.len());
        for (mutation, key_check) in checked {
            match key_check {
                KeyCheck::NoWrite => {}
                KeyCheck::AlreadyPrewritten(lock) => {
                    // Left by an earlier attempt, which may have fallen back to two-phase commit.
                    use_shortcut &=
                        lock.use_async_commit && self.commit_mode != CommitMode::OnePhase;
                    existing_min_commit_ts = existing_min_commit_ts.max(lock.min_commit_ts);
                }
                KeyCheck::Lockable { own_lock, is_newest_seen } => {
                    // Two holders could choose the same commit timestamp, and their records would collide.
                    use_shortcut &= mutation.op != MutationOp::SharedLock;
                    locks.push(self.build_lock(mutation, own_lock, is_newest_seen));
                }
            }
        }

        if !use_shortcut {
            return Self::write_two_phase_locks(mvcc, locks);
        }
        if locks.is_empty() {
            // No new lock is written, so do not choose a new timestamp. A resolver that reads the existing locks must
            // derive the same commit timestamp as the client.
            let at_least = self.start_ts.next().max(self.min_commit_ts);
            let min_commit_ts =
                if existing_min_commit_ts == Ts::ZERO { at_least } else { existing_min_commit_ts };
            return Ok(self.already_done_result(min_commit_ts));
        }

        let Some(memory_locks) = self.publish(&locks, context.concurrency) else {
            return Self::write_two_phase_locks(mvcc, locks);
        };
        let min_commit_ts = memory_locks.min_commit_ts();
        context.memory_locks = Some(memory_locks);
        if self.commit_mode == CommitMode::OnePhase {
            return self.commit_one_phase(mvcc, locks, min_commit_ts);
        }

        for PendingLock { key, lock, value, .. } in locks {
            let lock = Lock { min_commit_ts, ..self.with_async_commit(&key, lock)? };
            mvcc.lock(&key, lock, value)?;
        }

        let min_commit_ts = min_commit_ts.max(existing_min_commit_ts);
        Ok(PrewriteResult::Done { min_commit_ts, one_phase_commit_ts: Ts::ZERO })
    }

    /// Builds the lock for a free key. `previous_lock` is the transaction's own lock that it replaces.
    fn build_lock(
        &self,
        mutation: &Mutation,
        previous_lock: Option<Lock>,
        is_newest_seen: bool,
    ) -> PendingLock {
        let kind = mutation.op.lock_kind().expect("a lockable mutation has a lock kind");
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

        PendingLock {
            key: mutation.key.clone(),
            lock,
            value: mutation.op.value().cloned(),
            previous_lock,
            is_newest_seen,
        }
    }

    /// Returns a lock that only identifies the transaction.
    pub fn base_lock(&self, kind: LockKind) -> Lock {
        Lock::new(kind, self.primary.clone(), self.start_ts, self.ttl_ms)
    }

    /// Marks `lock` as part of an async commit. The primary key's lock also gets the list of secondary keys.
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

    /// Writes ordinary locks, for which the client must fetch a commit timestamp.
    fn write_two_phase_locks(
        mvcc: &mut Mvcc<'_>,
        locks: Vec<PendingLock>,
    ) -> Result<PrewriteResult> {
        for PendingLock { key, lock, value, .. } in locks {
            mvcc.lock(&key, lock, value)?;
        }

        Ok(PrewriteResult::Done { min_commit_ts: Ts::ZERO, one_phase_commit_ts: Ts::ZERO })
    }

    /// Writes commit records instead of locks, at the timestamp that was chosen when the locks were published.
    fn commit_one_phase(
        &self,
        mvcc: &mut Mvcc<'_>,
        locks: Vec<PendingLock>,
        commit_ts: Ts,
    ) -> Result<PrewriteResult> {
        let start_ts = self.start_ts;
        assert!(commit_ts > start_ts, "the commit timestamp must be above the start timestamp");

        for PendingLock { key, lock, value, previous_lock, is_newest_seen } in locks {
            let short_value =
                value.and_then(|value| mvcc.changes.inline_or_put_value(&key, start_ts, value));
            let mut record = WriteRecord::new(lock.record_kind(), start_ts, short_value);
            // If the transaction has seen the newest record, `commit_ts` is above all records and overlaps no rollback.
            record.overlapped_rollback =
                !is_newest_seen && mvcc.overlaps_rollback(&key, commit_ts)?;
            mvcc.changes.put_record(&key, commit_ts, &record);
            if previous_lock.is_some() {
                mvcc.changes.delete_committed_lock(&key, &lock, commit_ts);
            }
        }

        Ok(PrewriteResult::Done { min_commit_ts: Ts::ZERO, one_phase_commit_ts: commit_ts })
    }
}

/// A lock to be written, with its value still separate.
struct PendingLock {
    key: Key,
    lock: Lock,
    value: Option<Bytes>,
    /// The transaction's own lock that it replaces.
    previous_lock: Option<Lock>,
    /// Whether the checks proved that no record is newer than the transaction has seen.
    is_newest_seen: bool,
}
