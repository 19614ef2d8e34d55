//! Lock resolution: a client that hits another transaction's lock checks its status at the primary key, and resolves
//! the lock if the transaction has finished.
//!
//! 1. CheckTxnStatus at the primary key. If there is no trace of the transaction and the lock has expired, this rolls
//!    the transaction back.
//! 2. An async commit whose client is gone is decided by its other keys: CheckSecondaryLocks. If one of them fell back
//!    to two phases, the primary key decides after all.
//! 3. A finished transaction is resolved at that key or in the whole region. The client waits for a live one, unless it
//!    is a reader that has pushed the commit timestamp above its own.

use skerry_kv::mvcc::{Key, Lock};
use skerry_kv::txn::check_secondary_locks::{CheckSecondaryLocks, SecondaryLocks};
use skerry_kv::txn::check_txn_status::{CheckTxnStatus, TxnStatus};
use skerry_kv::txn::pessimistic_rollback::PessimisticRollback;
use skerry_kv::txn::resolve_lock::{Ends, ResolveLite, ResolveRegion};
use skerry_kv::txn::{Error, scan_lock::ScanLock};
use skerry_proto::kvrpcpb::Action;
use skerry_proto::types::Ts;

use super::client::{Client, Outcome};
use super::percolator::Txn;
use super::server::Observation;
use crate::sim::trace::MILLISECOND;

/// What became of a transaction.
enum Fate {
    /// It was committed.
    Committed(Ts),
    /// It was rolled back, either entirely or just the pessimistic lock in question.
    RolledBack,
    /// It is still running. True if it can no longer commit below the caller's timestamp.
    Alive(bool),
}

impl Client {
    /// Handles a lock on `key` that blocks `txn`: resolves it, bypasses it, or waits a little. The owner's commit is
    /// pushed above `caller`, unless that is 0.
    pub(super) async fn handle_lock(&mut self, txn: &mut Txn, key: &Key, lock: &Lock, caller: Ts) {
        match self.fate_of(lock, caller).await {
            Some(Fate::Committed(commit_ts)) => {
                txn.resolve(lock.start_ts, commit_ts);
                // A reader that knows the outcome can proceed without resolving the lock.
                if self.chance.percent(80) {
                    self.resolve_lock(key, lock, commit_ts).await;
                }
            }
            Some(Fate::RolledBack) => {
                if !lock.is_pessimistic() {
                    txn.resolve(lock.start_ts, Ts::ZERO);
                }
                self.resolve_lock(key, lock, Ts::ZERO).await;
            }
            Some(Fate::Alive(true)) => {
                self.count("txn: reader pushed a lock");
                txn.resolve(lock.start_ts, Ts::ZERO);
            }
            Some(Fate::Alive(false)) | None => {
                let span = self.chance.between(10 * MILLISECOND, 150 * MILLISECOND);
                self.outbox.pause(span).await;
            }
        }
    }

    /// Returns the status of a lock's owner, or `None` if it could not be determined.
    async fn fate_of(&mut self, lock: &Lock, caller: Ts) -> Option<Fate> {
        let current_ts = self.outbox.stamp().await;
        let mut check = CheckTxnStatus {
            primary: Key::of(&lock.primary),
            start_ts: lock.start_ts,
            caller_start_ts: caller,
            current_ts,
            rollback_if_not_exist: lock.is_expired(current_ts),
            force_sync_commit: false,
            resolving_pessimistic_lock: lock.is_pessimistic(),
            verify_is_primary: true,
        };
        let primary = match self.status(&check).await? {
            TxnStatus::Committed(commit_ts) => return Some(Fate::Committed(commit_ts)),
            TxnStatus::RolledBack(_) => return Some(Fate::RolledBack),
            TxnStatus::Alive { lock, .. }
                if lock.use_async_commit && lock.is_expired(current_ts) =>
            {
                lock
            }
            TxnStatus::Alive { is_pushed, .. } => {
                // A caller without a timestamp pushes nothing.
                return Some(Fate::Alive(is_pushed && caller != Ts::ZERO));
            }
        };
        if let Some(fate) = self.fate_by_secondaries(&primary).await? {
            return Some(fate);
        }
        check.force_sync_commit = true;
        match self.status(&check).await? {
            TxnStatus::Committed(commit_ts) => Some(Fate::Committed(commit_ts)),
            TxnStatus::RolledBack(_) => Some(Fate::RolledBack),
            TxnStatus::Alive { .. } => Some(Fate::Alive(false)),
        }
    }

    async fn status(&mut self, check: &CheckTxnStatus) -> Option<TxnStatus> {
        let came = self
            .one(&check.primary, |outbox, to| {
                let (context, check) = (to.context(), check.clone());
                outbox.send("check_txn_status", to, move |server| {
                    let (store, side, check) = (server.store(), server.side(), check.clone());
                    Box::pin(async move {
                        let permit = store.permits().acquire(super::WRITE_BYTES).await;
                        let status = store.write(&context, &check, permit).await?;
                        let end =
                            end_of(&status).map(|end| Observation::Ended(check.start_ts, end));
                        side.borrow_mut().told.extend(end);
                        Ok(status)
                    })
                })
            })
            .await;
        match came {
            Outcome::Answer(status) => Some(status),
            // Its lock may still be on its way, or it has another primary key by now.
            Outcome::Error(Error::TxnNotFound { .. } | Error::PrimaryMismatch { .. }) => None,
            Outcome::Error(error) => {
                self.is_wrong(format!("the status of {} is {error}", check.start_ts));
                None
            }
            Outcome::Nothing => None,
        }
    }

    /// Decides an async commit whose primary is still locked. Returns `Some(None)` if a key fell back to two phases.
    async fn fate_by_secondaries(&mut self, primary: &Lock) -> Option<Option<Fate>> {
        let start_ts = primary.start_ts;
        let mut left: Vec<Key> = primary.secondaries.iter().map(|user| Key::of(user)).collect();
        let mut commit_ts = primary.min_commit_ts;
        for _ in 0..5 {
            let came = self
                .round(&left, |outbox, to, keys| {
                    let (context, check) = (to.context(), CheckSecondaryLocks { keys, start_ts });
                    outbox.send("check_secondary_locks", to, move |server| {
                        let (store, side, check) = (server.store(), server.side(), check.clone());
                        Box::pin(async move {
                            let permit = store.permits().acquire(super::WRITE_BYTES).await;
                            let locks = store.write(&context, &check, permit).await?;
                            let end =
                                end_by_keys(&locks).map(|end| Observation::Ended(start_ts, end));
                            side.borrow_mut().told.extend(end);
                            Ok(locks)
                        })
                    })
                })
                .await;
            left.clear();
            for (keys, came) in came {
                match came {
                    Outcome::Answer(SecondaryLocks::Committed(commit_ts)) => {
                        return Some(Some(Fate::Committed(commit_ts)));
                    }
                    Outcome::Answer(SecondaryLocks::RolledBack) => {
                        return Some(Some(Fate::RolledBack));
                    }
                    Outcome::Answer(SecondaryLocks::Locked(locks)) => {
                        if locks.iter().any(|(_, lock)| !lock.use_async_commit) {
                            return Some(None);
                        }
                        let all = locks.iter().map(|(_, lock)| lock.min_commit_ts);
                        commit_ts = all.fold(commit_ts, Ts::max);
                    }
                    Outcome::Error(error) => {
                        self.is_wrong(format!("secondaries of {start_ts} say {error}"));
                        return None;
                    }
                    Outcome::Nothing => left.extend(keys),
                }
            }
            if left.is_empty() {
                self.count("txn: async commit found complete");
                return Some(Some(Fate::Committed(commit_ts)));
            }
            self.back_off().await;
        }
        None
    }

    /// Resolves a finished transaction's lock on a key, or all its locks in the region.
    async fn resolve_lock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) {
        let (start_ts, keys) = (lock.start_ts, vec![key.clone()]);
        let came = if lock.is_pessimistic() {
            let for_update_ts = lock.for_update_ts;
            let command = PessimisticRollback { keys, start_ts, for_update_ts };
            self.one(key, |outbox, to| outbox.write(to, command.clone())).await
        } else if self.chance.percent(25) {
            let ends = Ends::from([(start_ts, commit_ts)]);
            self.one(key, |outbox, to| {
                let (context, ends) = (to.context(), ends.clone());
                outbox.send("resolve_region", to, move |server| {
                    let (store, ends) = (server.store(), ends.clone());
                    Box::pin(async move { store.walk(&context, ResolveRegion::new(ends)).await })
                })
            })
            .await
        } else {
            let command = ResolveLite { keys, start_ts, commit_ts };
            self.one(key, |outbox, to| outbox.write(to, command.clone())).await
        };
        match came {
            Outcome::Answer(()) if self.shared.dead.borrow().contains(&start_ts) => {
                self.count("txn: lock of a dead client resolved");
                if lock.use_async_commit {
                    self.count("txn: async commit of a dead client resolved");
                }
            }
            Outcome::Answer(()) | Outcome::Nothing => {}
            Outcome::Error(_) if self.may_be_forgotten(start_ts) => {}
            Outcome::Error(error) => {
                self.is_wrong(format!("{start_ts} ended at {commit_ts}, {key:?} says {error}"));
            }
        }
    }

    /// Resolves all locks after the other clients have stopped. Returns the number of locks found plus failed scans.
    pub(super) async fn sweep(&mut self, txn: &mut Txn, keys: &[Key]) -> usize {
        let mut met = 0;
        let (groups, _) = self.groups::<()>(keys).await;
        for (_, keys) in groups {
            let came = self
                .round(&keys[..1], |outbox, to, _| {
                    let all = ScanLock::new(Ts::MAX, Default::default(), Default::default(), 0);
                    outbox.read("scan_lock", to, all)
                })
                .await;
            for (_, came) in came {
                let Outcome::Answer(locks) = came else {
                    met += 1;
                    continue;
                };
                for (key, lock) in locks {
                    met += 1;
                    self.handle_lock(txn, &key, &lock, Ts::ZERO).await;
                }
            }
        }
        met
    }
}

/// Returns the commit timestamp, 0 for a rollback, or `None` if the transaction is undecided.
pub(super) fn end_of(status: &TxnStatus) -> Option<Ts> {
    match status {
        TxnStatus::Committed(commit_ts) => Some(*commit_ts),
        TxnStatus::RolledBack(
            Action::NoAction | Action::TtlExpireRollback | Action::LockNotExistRollback,
        ) => Some(Ts::ZERO),
        TxnStatus::RolledBack(_) | TxnStatus::Alive { .. } => None,
    }
}

/// The same, from the secondary keys.
pub(super) fn end_by_keys(locks: &SecondaryLocks) -> Option<Ts> {
    match locks {
        SecondaryLocks::Committed(commit_ts) => Some(*commit_ts),
        SecondaryLocks::RolledBack => Some(Ts::ZERO),
        SecondaryLocks::Locked(_) => None,
    }
}
