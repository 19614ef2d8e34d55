//! Commits a transaction.
//!
//! 1. **Prewrite**: lock all keys and store their values, in all regions in parallel.
//! 2. **Commit the primary key** at a new timestamp. Before that, [validate](crate::validation) the reads as of that
//!    timestamp, if the transaction is serializable and has read anything that it does not write.
//! 3. **Commit the other keys.** If this fails, the next reader of such a key finishes it ([`crate::locks`]).
//!
//! | protocol | the transaction is committed when |
//! | --- | --- |
//! | two phases | step 2 is durable |
//! | async commit | all locks of step 1 are durable |
//! | one phase | the only request of step 1 is durable, which leaves no locks |
//!
//! With [`CommitMode::Async`], a small transaction returns at that point, and finishes in the [`crate::background`].
//!
//! Async commit leaves no room for a validation: a resolver would commit the locks of a crashed client without it. A
//! one-phase commit is possible if the store can check the reads instead, because they are single keys of its region.
//!
//! **Invariant.** The client rolls back only a transaction that certainly has not committed. If the response to a
//! deciding request was lost and no retry settles it, the client returns [`Error::Unknown`] and leaves the locks alone.
//! Checked by `a_transaction_is_rolled_back_only_if_it_cannot_have_committed`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, FutureExt, select};
use skerry_base::time::MonotonicTime;
use skerry_proto::kvrpcpb::PessimisticLockWakeUpMode;
use skerry_proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use skerry_proto::kvrpcpb::*;
use skerry_proto::txn_status::{TxnStatus, is_pessimistic};
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::batch::BatchItem;
use crate::client::{Client, ClientExt as _, CommitMode};
use crate::error::{Error, ErrorKind, Result};
use crate::locks::{check_key_error, extract_locks, lock_details};
use crate::message::REQUEST_SOURCE;
use crate::planted::planted_bug;
use crate::read_set::ReadSet;
use crate::snapshot::{Purpose, Snapshot};
use crate::validation::validate;

/// How long locks outlive the last heartbeat of their client.
const LOCK_TTL: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the background tries to commit the remaining keys. The caller's deadline does not apply there.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits for async commit, whose primary lock lists all other keys, and for the keys that a background task holds.
const ASYNC_KEYS_MAX: usize = 256;
const ASYNC_KEY_BYTES_MAX: usize = 16 << 10;

/// What a transaction has done to one key.
#[derive(Clone, Default)]
pub(crate) struct BufferEntry {
    /// The value that the transaction sees.
    pub(crate) value: Option<Bytes>,
    /// Whether the transaction has put or deleted the key.
    pub(crate) is_written: bool,
    /// Whether the transaction has requested a pessimistic lock on the key.
    pub(crate) is_locked: bool,
    /// The committed value that the lock has returned.
    pub(crate) locked_value: Option<Bytes>,
    /// The timestamp as of which the lock was granted, or 0 if the key is not locked.
    pub(crate) for_update_ts: Ts,
}

impl BufferEntry {
    /// Whether the transaction has only read the key. Such an entry exists only for a one-phase prewrite.
    fn is_only_read(&self) -> bool {
        !self.is_written && !self.is_locked
    }
}

/// A [wire key](crate::keys) with its entry from the transaction's buffer.
type BufferedChange = (Bytes, BufferEntry);

impl BatchItem for BufferedChange {
    fn key(&self) -> &Bytes {
        let (key, _) = self;
        key
    }

    fn value_bytes(&self) -> usize {
        let (_, entry) = self;
        match &entry.value {
            Some(value) if entry.is_written => value.len(),
            _ => 0,
        }
    }
}

/// What all locks of one transaction have in common.
#[derive(Clone)]
pub(crate) struct LockOwner {
    pub(crate) client: Client,
    pub(crate) start_ts: Ts,
    /// The first key that was locked, or else the smallest one.
    pub(crate) primary: Bytes,
    /// The timestamp of the latest pessimistic lock; 0 without one.
    pub(crate) for_update_ts: Ts,
    /// The time on the runtime's clock just before `start_ts` was requested.
    started_at: MonotonicTime,
}

impl LockOwner {
    /// Returns an owner that has no locks yet.
    pub(crate) fn new(client: Client, start_ts: Ts, started_at: MonotonicTime) -> LockOwner {
        LockOwner { client, start_ts, primary: Bytes::new(), for_update_ts: Ts::ZERO, started_at }
    }

    /// Returns the TTL for a lock that is written now. Stores count it from `start_ts`, so it includes the age of the
    /// transaction.
    fn ttl_ms(&self) -> u64 {
        let age = self.client.runtime().now().saturating_sub(self.started_at);
        (age + LOCK_TTL).as_millis() as u64
    }

    /// Returns a client for removing locks. It has no deadline, and tries for as long as the locks would live anyway.
    pub(crate) fn cleanup_client(&self) -> Client {
        let mut client = self.client.with_deadline(Duration::MAX);
        client.options.timeout = client.options.timeout.min(LOCK_TTL);
        client
    }

    /// Extends the life of the primary lock until this future is dropped.
    pub(crate) async fn keep_alive(self) -> Infallible {
        let mut latency = Duration::ZERO;
        loop {
            self.client.runtime().sleep(HEARTBEAT_INTERVAL).await;

            // The lock must outlive this heartbeat and the next, which may both wait behind a large prewrite.
            let margin = 2 * latency.min(LOCK_TTL);
            let request = TxnHeartBeatRequest {
                primary_lock: self.primary.clone(),
                start_version: self.start_ts.get(),
                advise_lock_ttl: self.ttl_ms() + margin.as_millis() as u64,
                ..Default::default()
            };

            // Failures are ignored: the lock may not be there yet, and if it is gone, the commit finds out.
            let codec = self.client.txn_codec();
            let sent_at = self.client.runtime().now();
            let _ = Box::pin(self.client.call_for_key(codec, &self.primary, &request)).await;
            latency = self.client.runtime().now().saturating_sub(sent_at);
        }
    }

    /// Waits until the transaction that has failed with `conflict` may run again. The store of the key lets its clients
    /// take turns. Failures are ignored, because the wait only saves work.
    pub(crate) async fn wait_for_turn(&self, conflict: &Error) {
        let Some(key) = conflict.key() else { return };

        // The wait may be long, but the store ends it in time. Otherwise the store would seem to have failed.
        let mut client = self.client.clone();
        client.options.attempt_timeout = client.options.timeout;
        let time_left_ms = Backoff::new(&client).time_left().as_millis();
        let max_execution_duration_ms = time_left_ms.clamp(1, u32::MAX.into()) as u64;

        let codec = client.txn_codec();
        let request = PrewriteRequest {
            context: Some(Context { max_execution_duration_ms, ..own_context() }),
            primary_lock: codec.to_wire(key),
            start_version: self.start_ts.get(),
            ..Default::default()
        };
        let _ = Box::pin(client.call_for_key(codec, &request.primary_lock, &request)).await;
    }

    /// Builds the request for a pessimistic lock on `key`. The store waits at most `wait` for the current holder, and
    /// reports any version above `for_update_ts`.
    pub(crate) fn lock_request(
        &self,
        key: &Bytes,
        for_update_ts: Ts,
        wait: Duration,
    ) -> PessimisticLockRequest {
        let op = Op::PessimisticLock.into();
        PessimisticLockRequest {
            mutations: vec![Mutation { op, key: key.clone(), ..Default::default() }],
            primary_lock: self.primary.clone(),
            start_version: self.start_ts.get(),
            for_update_ts: for_update_ts.get(),
            // No `min_commit_ts`, because only the prewrite knows whether readers may push the commit.
            lock_ttl: self.ttl_ms(),
            wait_timeout: wait.min(HEARTBEAT_INTERVAL).as_millis().max(1) as i64,
            return_values: true,
            // A fair lock: the request keeps its turn even if the key was written while it waited.
            wake_up_mode: PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
            ..Default::default()
        }
    }

    /// Commits the remaining keys of a committed transaction. Failures are ignored, because readers resolve leftover
    /// locks.
    async fn commit_remaining<T: BatchItem>(self, rest: Vec<T>, commit_ts: Ts) {
        let build = |batch: &[T]| self.commit_request(batch, commit_ts);
        let _ = self.client.call_batches(self.client.txn_codec(), &rest, build).await;
    }

    fn commit_request(&self, batch: &[impl BatchItem], commit_ts: Ts) -> CommitRequest {
        CommitRequest {
            keys: keys(batch),
            start_version: self.start_ts.get(),
            commit_version: commit_ts.get(),
            ..Default::default()
        }
    }
}

/// One commit in progress.
pub(crate) struct Committer {
    owner: LockOwner,
    /// The changes to commit, sorted by key. There is at least one.
    changes: Vec<BufferedChange>,
    /// The reads that must still be true at the commit timestamp, except those of the keys in `changes`.
    reads: ReadSet,
    is_one_phase: bool,
    is_async: bool,
    may_finish_in_background: bool,
    /// The response to a request that could have committed the transaction was lost.
    may_have_committed: bool,
    /// Keys at which every prewrite was refused.
    refused_keys: BTreeSet<Bytes>,
}

/// What is left to do once the transaction is committed.
enum CommitProgress {
    /// Nothing is left, because the transaction committed in one phase, at this timestamp.
    Complete(Ts),
    /// The locks of these changes still have to be committed at this timestamp.
    Remaining(Vec<BufferedChange>, Ts),
}

impl Committer {
    /// `buffer` must not be empty. The commit validates `reads`.
    pub(crate) fn new(
        mut owner: LockOwner,
        buffer: BTreeMap<Bytes, BufferEntry>,
        mut reads: ReadSet,
    ) -> Committer {
        let first_key = buffer.keys().next().expect("a commit has at least one key");
        if owner.for_update_ts == Ts::ZERO {
            owner.primary = first_key.clone();
        }

        // The prewrite or the lock of such a key rules out any newer version, and keeps it so until the commit.
        reads.keys.retain(|key, _| !buffer.contains_key(key));

        let has_reads = !reads.is_empty();
        planted_bug!(AsyncCommitSkipsValidation, let has_reads = false);
        let may_finish_in_background = owner.client.options.commit == CommitMode::Async
            && buffer.len() <= ASYNC_KEYS_MAX
            && buffer.keys().map(Bytes::len).sum::<usize>() <= ASYNC_KEY_BYTES_MAX;
        Committer {
            owner,
            changes: buffer.into_iter().collect(),
            reads,
            is_one_phase: false,
            is_async: may_finish_in_background && !has_reads,
            may_finish_in_background,
            may_have_committed: false,
            refused_keys: BTreeSet::new(),
        }
    }

    /// Commits the transaction, and returns its timestamp. After a failure, rolls it back unless it may have committed.
    pub(crate) async fn run(mut self) -> Result<Ts> {
        // A large transaction takes longer than its locks would live without heartbeats.
        let heartbeat = self.owner.clone().keep_alive();
        let outcome = {
            let Either::Left((outcome, _)) =
                select(pin!(self.run_to_commit_point()), pin!(heartbeat)).await;
            outcome
        };

        match outcome {
            Ok(CommitProgress::Complete(commit_ts)) => Ok(commit_ts),
            Ok(CommitProgress::Remaining(rest, commit_ts)) => {
                if self.may_finish_in_background
                    && let Some(permit) = self.owner.client.background_permit()
                {
                    let client = self.owner.client.with_deadline(BACKGROUND_TIMEOUT);
                    let owner = LockOwner { client: client.clone(), ..self.owner };
                    let task = owner.commit_remaining(keys(&rest), commit_ts);
                    client.runtime().spawn(task.map(|()| drop(permit)).boxed());
                } else {
                    self.owner.commit_remaining(rest, commit_ts).await;
                }
                Ok(commit_ts)
            }
            Err(error) if self.may_have_committed => Err(error.into_unknown()),
            Err(error) => {
                let error = self.with_read_conflict(error.unknown_to_busy());
                let owner = self.owner.clone();
                owner.client.run_cleanup(self.roll_back().boxed()).await;
                if error.kind() == ErrorKind::WriteConflict {
                    owner.wait_for_turn(&error).await;
                }
                Err(error)
            }
        }
    }

    /// Renames the conflict that a store reports for a key which the transaction has only read.
    fn with_read_conflict(&self, error: Error) -> Error {
        let codec = self.owner.client.txn_codec();
        match (error.kind(), error.key()) {
            (ErrorKind::WriteConflict, Some(key))
                if self.reads.keys.contains_key(&codec.to_wire(key)) =>
            {
                Error::key_changed(key.to_vec())
            }
            _ => error,
        }
    }

    /// Runs the steps up to the point at which the transaction is committed.
    async fn run_to_commit_point(&mut self) -> Result<CommitProgress> {
        let one_phase_entries = self.one_phase_entries().await?;
        self.is_one_phase = one_phase_entries.is_some();
        let entries = one_phase_entries.unwrap_or_else(|| self.changes.clone());
        let has_checks = entries.len() > self.changes.len();

        let min_commit_ts = self.min_commit_ts(has_checks).await?;
        let responses = match self.prewrite(entries, min_commit_ts).await {
            // A store of 0.2.0 cannot check reads, and refuses the whole request. Any other refusal recurs.
            Err(Error::Invalid(_)) if has_checks && !self.may_have_committed => {
                self.is_one_phase = false;
                Box::pin(self.prewrite(self.changes.clone(), min_commit_ts)).await?
            }
            responses => responses?,
        };

        // This timestamp is 0 unless the store has committed in one phase.
        if let Some(response) = responses.iter().find(|response| response.one_pc_commit_ts != 0) {
            return Ok(CommitProgress::Complete(response.one_pc_commit_ts.into()));
        }
        if self.is_one_phase && self.may_have_committed {
            if let Some(commit_ts) = Box::pin(self.lost_commit_ts()).await? {
                return Ok(CommitProgress::Complete(commit_ts));
            }
            // The lost request can no longer commit, because all keys have locks. Those of an async commit still can.
            self.may_have_committed = self.is_async;
        }

        // A store declines async commit by returning a `min_commit_ts` of 0.
        self.is_async &= responses.iter().all(|response| response.min_commit_ts != 0);
        if self.is_async {
            let commit_ts =
                responses.iter().map(|response| response.min_commit_ts).fold(0, u64::max);
            return Ok(CommitProgress::Remaining(
                std::mem::take(&mut self.changes),
                commit_ts.into(),
            ));
        }

        self.commit_primary().await
    }

    /// Returns the changes and the keys that were only read, in order, if one request can commit them.
    async fn one_phase_entries(&self) -> Result<Option<Vec<BufferedChange>>> {
        let client = &self.owner.client;
        let reads = &self.reads;
        planted_bug!(OnePhaseSkipsValidation, let reads = &ReadSet::default());
        let can_check_reads = reads.ranges.is_empty() && reads.is_quick_to_repeat();
        if client.options.commit == CommitMode::TwoPhase || !can_check_reads {
            return Ok(None);
        }

        let mut entries = self.changes.clone();
        for (key, digest) in &reads.keys {
            // The store needs to know only whether there was a value.
            let value = (digest.pairs() > 0).then(Bytes::new);
            entries.push((key.clone(), BufferEntry { value, ..BufferEntry::default() }));
        }
        entries.sort_by(|one, other| one.key().cmp(other.key()));

        let batch_count = client.split_into_batches(client.txn_codec(), &entries).await?.len();
        Ok((batch_count == 1).then_some(entries))
    }

    /// Returns the lower bound of the commit timestamp for the prewrite. With 0, readers cannot push the commit.
    async fn min_commit_ts(&self, has_checks: bool) -> Result<Ts> {
        // Each push costs another validation, so readers could starve a long one. They wait for it instead. Other
        // transactions can be pushed, so that readers need not wait for a client that has crashed.
        if !self.reads.is_quick_to_repeat() {
            return Ok(Ts::ZERO);
        }

        // With one-phase or async commit, the stores choose the commit timestamp. It must be above the snapshots that
        // exist by now. Causal consistency does without that, if the start timestamp is a sufficient bound: a store
        // that checks reads needs a current one, and the version that a lock has seen may be ahead of the scheduler.
        let LockOwner { client, start_ts, for_update_ts, .. } = &self.owner;
        let saves_timestamp =
            client.options.causal_consistency && !has_checks && for_update_ts <= start_ts;
        let floor_ts = if self.commits_on_prewrite() && !saves_timestamp {
            client.timestamp().await?
        } else {
            *start_ts.max(for_update_ts)
        };
        Ok(floor_ts.next())
    }

    /// Returns the timestamp at which a one-phase prewrite has committed whose response was lost. If the region has
    /// split since, the retries were ordinary prewrites, whose responses do not say.
    async fn lost_commit_ts(&self) -> Result<Option<Ts>> {
        planted_bug!(LostCommitOverlooked, return Ok(None));
        let LockOwner { client, primary, start_ts, .. } = &self.owner;
        let request = CheckTxnStatusRequest {
            primary_key: primary.clone(),
            lock_ts: start_ts.get(),
            ..Default::default()
        };
        let response = client.call_for_key(client.txn_codec(), primary, &request).await?;
        check_key_error(response.error)?;
        Ok((response.commit_version != 0).then(|| response.commit_version.into()))
    }

    /// Whether a successful prewrite alone commits the transaction.
    fn commits_on_prewrite(&self) -> bool {
        self.is_one_phase || self.is_async
    }

    /// Locks all keys and stores their values, retrying the batches that other locks block. Returns the successful
    /// response for each batch.
    async fn prewrite(
        &mut self,
        mut pending: Vec<BufferedChange>,
        min_commit_ts: Ts,
    ) -> Result<Vec<PrewriteResponse>> {
        let client = self.owner.client.clone();
        let entry_count = pending.len();
        let mut responses = Vec::new();
        let mut backoff = Backoff::new(&client);
        let mut has_lost_attempt = false;
        loop {
            // The region may have split since `is_one_phase` was decided.
            let build = |batch: &[BufferedChange]| {
                let is_one_phase = self.is_one_phase && batch.len() == entry_count;
                self.prewrite_request(batch, is_one_phase, min_commit_ts)
            };
            let replies = client.call_batches(client.txn_codec(), &pending, build).await;

            // Record this before any error is returned, because it decides whether and where to roll back.
            has_lost_attempt |= match &replies {
                Ok(replies) => replies.iter().any(|(_, reply)| reply.has_lost_attempt),
                Err(error) => matches!(error, Error::Unknown(_)),
            };
            self.may_have_committed = has_lost_attempt && self.commits_on_prewrite();

            self.refused_keys.clear();
            let mut blocked = Vec::new();
            let mut errors = Vec::new();
            // Clients that conflict on the same keys should all report the first, and so join the same queue.
            let mut replies = replies?;
            replies.sort_by_key(|(batch, _)| batch[0].key());
            for (batch, reply) in replies {
                if reply.response.errors.is_empty() {
                    responses.push(reply.response);
                } else {
                    blocked.extend_from_slice(batch);
                    errors.extend(reply.response.errors);
                }
            }
            if errors.is_empty() {
                return Ok(responses);
            }

            if !has_lost_attempt {
                self.refused_keys.extend(keys(&blocked));
            }
            // A write conflict is permanent: a lost attempt has failed on it too, or will.
            self.may_have_committed &= errors.iter().all(|error| error.conflict.is_none());

            let mut locks = match extract_locks(errors, client.txn_codec()) {
                Err(error) if self.may_have_committed && error.kind() == ErrorKind::Aborted => {
                    self.may_have_committed = !Box::pin(self.rule_out_commit(&blocked)).await;
                    return Err(error);
                }
                locks => locks?,
            };
            // Stores hide the time to live from a pessimistic prewrite. Taken as 0, it would kill a live transaction.
            for lock in &mut locks {
                lock.lock_ttl = lock.lock_ttl.max(LOCK_TTL.as_millis() as u64);
            }
            if blocked.len() < pending.len() {
                backoff.record_progress();
            }
            self.wait_or_give_up(&locks, &mut backoff).await?;

            pending = blocked;
            pending.sort_by(|one, other| one.key().cmp(other.key()));
        }
    }

    /// Tries to make sure that a lost attempt never prewrites `refused`, and returns whether that is now certain.
    ///
    /// A failing leader often loses both a response and the pessimistic locks. That the retry has found a lock missing
    /// proves nothing, because a delayed request may take it again. The rollback record of this check does.
    async fn rule_out_commit(&self, refused: &[BufferedChange]) -> bool {
        let LockOwner { client, start_ts, .. } = &self.owner;
        let mut locked = refused.to_vec();
        locked.retain(|(_, entry)| entry.is_locked);
        locked.sort_by(|one, other| one.key().cmp(other.key()));

        let build = |batch: &[BufferedChange]| CheckSecondaryLocksRequest {
            keys: keys(batch),
            start_version: start_ts.get(),
            ..Default::default()
        };
        let replies = client.call_batches(client.txn_codec(), &locked, build).await;
        let mut responses = replies.iter().flatten().map(|(_, reply)| &reply.response);
        responses.any(|status| {
            status.error.is_none() && status.locks.is_empty() && status.commit_ts == 0
        })
    }

    /// Waits until a prewrite that `locks` have blocked can be retried, or fails with a conflict.
    ///
    /// The deadlock detector does not see prewrites that wait. To rule out cycles, a prewrite waits only for the
    /// prewrites of older transactions, which in turn wait only for older ones.
    async fn wait_or_give_up(&self, locks: &[LockInfo], backoff: &mut Backoff<'_>) -> Result<()> {
        let client = &self.owner.client;
        if let Some(younger) =
            locks.iter().find(|lock| lock.lock_version > self.owner.start_ts.get())
        {
            return Err(Error::Conflict(lock_details(younger, client.txn_codec())));
        }

        if !locks.iter().any(is_pessimistic) {
            client.resolve_or_back_off(locks, Ts::ZERO, backoff).await?;
            return Ok(());
        }

        let resolutions = Box::pin(client.resolve_locks(locks, Ts::ZERO)).await?;
        match resolutions
            .iter()
            .find(|resolution| !matches!(resolution.status, TxnStatus::Ended(_)))
        {
            Some(alive) => Err(Error::Conflict(alive.details(client.txn_codec()))),
            None => {
                backoff.delay(Error::Conflict(lock_details(&locks[0], client.txn_codec()))).await
            }
        }
    }

    fn prewrite_request(
        &self,
        batch: &[BufferedChange],
        is_one_phase: bool,
        min_commit_ts: Ts,
    ) -> PrewriteRequest {
        // Only a request that commits can check reads. Otherwise they are validated later.
        let batch: Vec<&BufferedChange> =
            batch.iter().filter(|(_, entry)| is_one_phase || !entry.is_only_read()).collect();

        let LockOwner { start_ts, for_update_ts, primary, .. } = &self.owner;
        let mut request = PrewriteRequest {
            context: Some(own_context()),
            mutations: batch.iter().copied().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version: start_ts.get(),
            for_update_ts: for_update_ts.get(),
            min_commit_ts: min_commit_ts.get(),
            lock_ttl: self.owner.ttl_ms(),
            txn_size: self.changes.len() as u64,
            try_one_pc: is_one_phase,
            assertion_level: AssertionLevel::Strict.into(),
            use_async_commit: self.is_async,
            ..Default::default()
        };

        if self.is_async && batch.iter().any(|(key, _)| key == primary) {
            request.secondaries = keys(&self.changes);
            request.secondaries.retain(|key| key != primary);
        }

        if *for_update_ts != Ts::ZERO {
            // The constraint check looks for conflicts since `start_ts`, as in an optimistic transaction.
            let action = |(_, entry): &BufferedChange| {
                if entry.is_locked {
                    PessimisticAction::DoPessimisticCheck as i32
                } else {
                    PessimisticAction::DoConstraintCheck as i32
                }
            };
            request.pessimistic_actions = batch.iter().copied().map(action).collect();

            // A delayed request may take a lost lock again, over versions that this transaction has not seen.
            for (index, (_, entry)) in (0..).zip(batch) {
                if !entry.is_locked {
                    continue;
                }
                request.for_update_ts_constraints.push(ForUpdateTsConstraint {
                    index,
                    expected_for_update_ts: entry.for_update_ts.get(),
                });
            }
        }
        request
    }

    /// Commits the primary key, and with it the transaction. The keys that follow it in its region are committed in the
    /// same request.
    async fn commit_primary(&mut self) -> Result<CommitProgress> {
        let client = self.owner.client.clone();
        let primary_index = self.changes.partition_point(|(key, _)| *key < self.owner.primary);
        let backoff = Backoff::new(&client);
        let mut was_pushed = false;
        loop {
            let commit_ts = client.timestamp().await?;
            self.validate_reads(commit_ts, was_pushed).await?;
            planted_bug!(CommitTsAfterValidation, let commit_ts = client.timestamp().await?);

            let build = |batch: &[BufferedChange]| self.owner.commit_request(batch, commit_ts);
            let result = client
                .call_first_batch(client.txn_codec(), &self.changes[primary_index..], &build)
                .await;
            self.may_have_committed |= matches!(result, Err(Error::Unknown(_)));

            let (batch, reply) = result?;
            match reply.response.error {
                None => {
                    let rest = [
                        &self.changes[..primary_index],
                        &self.changes[primary_index + batch.len()..],
                    ]
                    .concat();
                    return Ok(CommitProgress::Remaining(rest, commit_ts));
                }
                Some(error) if error.commit_ts_expired.is_none() => {
                    self.may_have_committed |= reply.has_lost_attempt;
                    return Err(error.into());
                }
                // A reader has pushed the commit above this timestamp, so a lost attempt cannot succeed either.
                Some(_) if !backoff.time_left().is_zero() => was_pushed = true,
                Some(_) => return Err(Error::Busy("readers keep delaying the commit".into())),
            }
        }
    }

    /// Fails with a conflict unless the reads are still true at `commit_ts`. All keys must be prewritten.
    async fn validate_reads(&self, commit_ts: Ts, was_pushed: bool) -> Result<()> {
        planted_bug!(FallbackSkipsValidation if self.is_one_phase, return Ok(()));
        planted_bug!(PushedCommitNotRevalidated if was_pushed, return Ok(()));
        if self.reads.is_empty() {
            return Ok(());
        }

        // A new snapshot, because the transactions that earlier reads have pushed may still commit below `commit_ts`.
        let LockOwner { client, start_ts, .. } = &self.owner;
        planted_bug!(ValidationBeforeCommitTs, let commit_ts = start_ts.next().min(commit_ts));
        let snapshot = Snapshot::new(client.clone(), commit_ts, Purpose::Validation(*start_ts));

        // The transaction may have written inside a range that it has scanned. It is fastest if the stores ignore those
        // locks. But a store with limited clients does not take our word for it, and pushes the commit to make it true.
        // So if that has perhaps happened, or cannot be done, the snapshot reads those keys separately.
        planted_bug!(ValidationPushesItself, let was_pushed = false);
        if !was_pushed && self.reads.is_quick_to_repeat() {
            snapshot.ignore_locks_of(*start_ts);
        }
        validate(&self.reads, &snapshot).await
    }

    /// Removes the transaction's locks. Locks that cannot be reached expire later.
    async fn roll_back(mut self) {
        // A rollback leaves a record that older transactions conflict with, so keys without a lock are left alone.
        self.changes.retain(|(key, entry)| entry.is_locked || !self.refused_keys.contains(key));

        let client = self.owner.cleanup_client();
        let start_version = self.owner.start_ts.get();
        let build = |batch: &[BufferedChange]| BatchRollbackRequest {
            context: Some(own_context()),
            keys: keys(batch),
            start_version,
        };
        let _ = client.call_batches(client.txn_codec(), &self.changes, build).await;
    }
}

/// Identifies this client. A store delays the conflicts of other clients, and verifies their rollbacks at the primary
/// key, which may be unreachable.
fn own_context() -> Context {
    Context { request_source: REQUEST_SOURCE.into(), ..Default::default() }
}

fn keys(items: &[impl BatchItem]) -> Vec<Bytes> {
    items.iter().map(|item| item.key().clone()).collect()
}

fn mutation((key, entry): &BufferedChange) -> Mutation {
    if entry.is_only_read() {
        let assertion = if entry.value.is_some() { Assertion::Exist } else { Assertion::None };
        let op = Op::CheckUnchanged.into();
        return Mutation {
            op,
            key: key.clone(),
            assertion: assertion.into(),
            ..Default::default()
        };
    }

    let (op, value) = match &entry.value {
        _ if !entry.is_written => (Op::Lock, Bytes::new()),
        Some(value) => (Op::Put, value.clone()),
        None => (Op::Del, Bytes::new()),
    };
    Mutation { op: op.into(), key: key.clone(), value, ..Default::default() }
}
