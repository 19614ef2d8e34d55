//! One transaction from start to finish: Percolator's client half, with async commit, one-phase commit and pessimistic
//! locks.
//!
//! 1. [`Txn::begin`]. Optimistic transactions [`read`](Client::read) at their start timestamp and write at the end;
//!    pessimistic ones [`lock`](Client::lock) first, and read the newest version of the locked keys.
//! 2. [`Client::commit`] prewrites all keys, commits the primary key (unless the commit is async or one-phase), then
//!    commits the rest. The outcome enters the history as soon as it is certain.
//! 3. A transaction that cannot commit is rolled back.
//!
//! The client may die between any two steps: its future is dropped at an `await`, and requests in flight still arrive.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_kv::mvcc::{Key, ReadRules};
use skerry_kv::txn::Error;
use skerry_kv::txn::commit::Commit;
use skerry_kv::txn::error::WaitsFor;
use skerry_kv::txn::get::Get;
use skerry_kv::txn::heartbeat::HeartBeat;
use skerry_kv::txn::pessimistic_lock::{LockMode, PessimisticLock};
use skerry_kv::txn::pessimistic_rollback::PessimisticRollback;
use skerry_kv::txn::prewrite::{Change, CommitMode, Mutation, Prewrite, Prewritten};
use skerry_kv::txn::rollback::Rollback;
use skerry_proto::kvrpcpb::AssertionLevel;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::types::Ts;

use super::client::{Client, Outcome};
use super::server::Observation;
use crate::checker::isolation::{Read, Transaction, Write};
use crate::sim::trace::{MILLISECOND, Moment};

/// The default range of lock wait timeouts.
const PATIENCE: (Moment, Moment) = (100 * MILLISECOND, 900 * MILLISECOND);

/// How often a step is tried before its client gives it up.
const TRIES: usize = 25;

/// How a client means to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    TwoPhases,
    /// Committed as soon as all keys are prewritten.
    Async,
    /// With one request if all keys are in one region; otherwise async.
    OnePhase,
    /// In two flushes and a commit. The first flush has drafts, which no other transaction may ever see.
    Pipelined,
}

/// Why a transaction stops early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// It has nothing to do.
    Idle,
    /// It cannot be committed.
    Refused,
    /// Its outcome is unknown, usually because a step ran out of retries.
    Unknown,
}

/// A transaction that is under way.
pub(super) struct Txn {
    /// Its index in the history.
    place: usize,
    pub(super) start_ts: Ts,
    pub(super) is_pessimistic: bool,
    style: Style,
    /// The generation of its last flush.
    generation: u64,
    ttl_ms: u64,
    /// How long a request waits for a lock, at least and at most.
    pub(super) patience: (Moment, Moment),
    /// The timestamp at which it takes pessimistic locks.
    for_update_ts: Ts,
    /// Its pessimistic locks, with the `for_update_ts` of each.
    locked: BTreeMap<Key, Ts>,
    /// Whether prewrite checks each lock's `for_update_ts`. A duplicate of a forced lock request may arrive after the
    /// lock was lost, and lock the key again over versions that the client has not seen.
    is_exact: bool,
    /// The first key that was locked or written.
    primary: Option<Key>,
    changes: BTreeMap<Key, Change>,
    /// Transactions that are known to be rolled back, or committed above the start.
    resolved: BTreeSet<Ts>,
    /// Those that are known to be committed at or below the start.
    committed: BTreeSet<Ts>,
    min_commit_ts: Ts,
    /// Above this it is committed in two phases only; 0 for no bound.
    max_commit_ts: Ts,
}

impl Txn {
    pub(super) async fn begin(client: &mut Client, is_pessimistic: bool, style: Style) -> Txn {
        let began = client.shared.now.get();
        let start_ts = client.outbox.stamp().await;
        client.current.set(start_ts);
        let max_commit_ts = match client.chance.percent(20) {
            true => Ts::compose(start_ts.physical_ms() + client.chance.below(80), 0),
            false => Ts::ZERO,
        };
        let mut history = client.shared.history.borrow_mut();
        history.push(Transaction {
            client: client.number,
            began,
            ended: u64::MAX,
            start_ts,
            reads: Vec::new(),
            writes: Vec::new(),
            commit_ts: None,
        });
        Txn {
            place: history.len() - 1,
            start_ts,
            is_pessimistic,
            style,
            generation: 0,
            ttl_ms: client.chance.pick(&[30, 200, 1_000, 2_500]).expect("there are several"),
            patience: PATIENCE,
            for_update_ts: start_ts,
            locked: BTreeMap::new(),
            is_exact: style != Style::TwoPhases,
            primary: None,
            changes: BTreeMap::new(),
            resolved: BTreeSet::new(),
            committed: BTreeSet::new(),
            min_commit_ts: Ts::ZERO,
            max_commit_ts,
        }
    }

    /// Buffers a change until commit.
    pub(super) fn change(&mut self, key: Key, change: Change) {
        self.primary.get_or_insert_with(|| key.clone());
        self.changes.insert(key, change);
    }

    pub(super) fn resolve(&mut self, start_ts: Ts, commit_ts: Ts) {
        let is_seen = commit_ts != Ts::ZERO && commit_ts <= self.start_ts;
        let known = if is_seen { &mut self.committed } else { &mut self.resolved };
        known.insert(start_ts);
    }

    fn primary(&self) -> &Key {
        self.primary.as_ref().expect("something is locked or written")
    }

    fn primary_user(&self) -> Bytes {
        user(self.primary())
    }

    /// The prewrite of some of its keys.
    fn prewrite(&self, keys: &[Key], way: CommitMode) -> Prewrite {
        let mutation = |key: &Key| {
            let locked_at = self.locked.get(key).copied();
            let pessimistic = match locked_at {
                Some(_) => PessimisticAction::DoPessimisticCheck,
                None => PessimisticAction::SkipPessimisticCheck,
            };
            let expected_for_update_ts = locked_at.filter(|_| self.is_exact);
            let change = match &self.changes[key] {
                Change::Put(_) | Change::Delete if self.generation == 1 => {
                    Change::Put(format!("0 draft {:300}", "").into())
                }
                change => change.clone(),
            };
            Mutation { pessimistic, expected_for_update_ts, ..Mutation::new(key.clone(), change) }
        };
        let for_update_ts = if self.is_pessimistic { self.for_update_ts } else { Ts::ZERO };
        Prewrite {
            mutations: keys.iter().map(mutation).collect(),
            primary: self.primary_user(),
            start_ts: self.start_ts,
            ttl_ms: self.ttl_ms,
            txn_size: self.changes.len() as u64,
            for_update_ts,
            // A non-zero value lets readers push the commit timestamp.
            min_commit_ts: self.start_ts.max(self.for_update_ts).next(),
            max_commit_ts: self.max_commit_ts,
            assertion_level: AssertionLevel::Off,
            way,
        }
    }

    fn secondaries(&self) -> Vec<Bytes> {
        self.changes.keys().filter(|key| *key != self.primary()).map(user).collect()
    }
}

/// Returns the unencoded user key.
pub(super) fn user(key: &Key) -> Bytes {
    key.user_key().expect("clients form their keys themselves")
}

impl Client {
    fn note(&self, txn: &Txn, note: impl FnOnce(&mut Transaction, u64)) {
        note(&mut self.shared.history.borrow_mut()[txn.place], self.shared.now.get());
    }

    /// Reads a key at the start of the transaction.
    pub(super) async fn read(&mut self, txn: &mut Txn, key: &Key) -> Result<Option<Bytes>, Stop> {
        for _ in 0..TRIES {
            let rules = ReadRules {
                resolved: txn.resolved.clone(),
                committed: txn.committed.clone(),
                ..ReadRules::at(txn.start_ts)
            };
            let came = self
                .one(key, |outbox, to| {
                    let (context, get) =
                        (to.context(), Get { key: key.clone(), rules: rules.clone() });
                    outbox.send("get", to, move |server| {
                        let (store, side, get) = (server.store(), server.side(), get.clone());
                        Box::pin(async move {
                            let gotten = store.read(&context, get.clone()).await?;
                            if get.rules.committed.is_empty() {
                                let at = gotten.version.as_ref().map(|version| version.commit_ts);
                                let told = Observation::Read(get.key.clone(), get.rules.ts, at);
                                side.borrow_mut().told.push(told);
                            }
                            Ok(gotten)
                        })
                    })
                })
                .await;
            match came {
                Outcome::Answer(gotten) => {
                    let found = gotten.version.map(|version| version.value);
                    let read = Read { key: user(key), at: txn.start_ts, found: found.clone() };
                    self.note(txn, |noted, _| noted.reads.push(read));
                    return Ok(found);
                }
                Outcome::Error(Error::Locked { lock, .. }) => {
                    self.handle_lock(txn, key, &lock, txn.start_ts).await;
                }
                Outcome::Error(Error::TooOld { .. }) => {
                    self.count("txn: too old to read");
                    return Err(Stop::Refused);
                }
                Outcome::Error(error) => {
                    self.is_wrong(format!("a read of {key:?} fails: {error}"));
                    return Err(Stop::Unknown);
                }
                Outcome::Nothing => self.back_off().await,
            }
        }
        Err(Stop::Unknown)
    }

    /// Locks keys pessimistically. Returns their newest values, in the order of the keys.
    pub(super) async fn lock(
        &mut self,
        txn: &mut Txn,
        keys: &[Key],
    ) -> Result<Vec<Option<Bytes>>, Stop> {
        self.lock_as(txn, keys, LockMode::Exclusive).await
    }

    /// The same in either mode.
    pub(super) async fn lock_as(
        &mut self,
        txn: &mut Txn,
        keys: &[Key],
        mode: LockMode,
    ) -> Result<Vec<Option<Bytes>>, Stop> {
        txn.primary.get_or_insert_with(|| keys[0].clone());
        let force = keys.len() == 1 && self.chance.percent(30);
        txn.is_exact |= force;
        let mut found: BTreeMap<Key, Option<Bytes>> = BTreeMap::new();
        for _ in 0..TRIES {
            let left: Vec<Key> =
                keys.iter().filter(|key| !found.contains_key(*key)).cloned().collect();
            if left.is_empty() {
                return Ok(keys.iter().map(|key| found[key].clone()).collect());
            }
            let at = txn.for_update_ts;
            let patience = self.chance.between(txn.patience.0, txn.patience.1);
            let command = |keys: Vec<Key>| PessimisticLock {
                keys: keys.into_iter().map(|key| (key, false)).collect(),
                primary: txn.primary_user(),
                start_ts: txn.start_ts,
                ttl_ms: txn.ttl_ms,
                for_update_ts: at,
                min_commit_ts: at.next(),
                return_values: true,
                check_existence: false,
                lock_only_if_exists: false,
                force,
                no_wait: false,
                mode: mode.clone(),
            };
            let came =
                self.round(&left, |outbox, to, keys| outbox.lock(to, command(keys), patience));
            for (keys, came) in came.await {
                match came {
                    Outcome::Answer(results) => {
                        for (key, result) in keys.into_iter().zip(results) {
                            let at = at.max(result.locked_with_conflict_ts);
                            let value = result.value.filter(|_| result.exists == Some(true));
                            let read = Read { key: user(&key), at, found: value.clone() };
                            self.note(txn, |noted, _| noted.reads.push(read));
                            txn.locked.insert(key.clone(), at);
                            txn.for_update_ts = txn.for_update_ts.max(at);
                            found.insert(key, value);
                        }
                    }
                    Outcome::Error(Error::Locked { key, lock }) => {
                        if !lock.other_holders().is_empty() {
                            self.count("txn: met a lock of several holders");
                        }
                        self.handle_lock(txn, &Key::of(&key), &lock, Ts::ZERO).await;
                    }
                    Outcome::Error(Error::WriteConflict(_)) => {
                        txn.for_update_ts = self.outbox.stamp().await;
                    }
                    Outcome::Error(Error::Deadlock(circle)) => {
                        self.count("txn: deadlock");
                        self.check_cycle(txn, &keys, &circle);
                        return Err(Stop::Refused);
                    }
                    Outcome::Error(_) => return Err(Stop::Refused),
                    Outcome::Nothing => self.back_off().await,
                }
            }
        }
        Err(Stop::Unknown)
    }

    /// Checks that the cycle in a deadlock error is closed and starts with this request.
    fn check_cycle(&self, txn: &Txn, keys: &[Key], circle: &[WaitsFor]) {
        let next = circle.iter().cycle().skip(1);
        let is_closed = circle.iter().zip(next).all(|(edge, next)| edge.holder == next.waiter);
        let waiters: BTreeSet<Ts> = circle.iter().map(|edge| edge.waiter).collect();
        let is_own = circle
            .first()
            .is_some_and(|edge| edge.waiter == txn.start_ts && keys.contains(&Key::of(&edge.key)));
        if circle.len() < 2 || waiters.len() != circle.len() || !is_closed || !is_own {
            self.is_wrong(format!("{} at {keys:?} is told of {circle:?}", txn.start_ts));
        }
    }

    /// Begins a statement, which sees everything committed so far.
    pub(super) async fn begin_statement(&mut self, txn: &mut Txn) {
        txn.for_update_ts = self.outbox.stamp().await;
    }

    /// Extends the TTL of the primary lock.
    pub(super) async fn heart_beat(&mut self, txn: &mut Txn) {
        let (primary, start_ts) = (txn.primary().clone(), txn.start_ts);
        txn.ttl_ms += 500;
        let ttl_ms = txn.ttl_ms;
        let beat =
            HeartBeat { primary: primary.clone(), start_ts, ttl_ms, min_commit_ts: Ts::ZERO };
        if let Outcome::Answer(_) =
            self.one(&primary, |outbox, to| outbox.write(to, beat.clone())).await
        {
            self.count("txn: heart beat");
        }
    }

    /// Writes all changes. The transaction is committed if this returns `Ok`.
    pub(super) async fn commit(&mut self, txn: &mut Txn) -> Result<(), Stop> {
        let writes = txn.changes.iter().filter_map(|(key, change)| {
            let value = match change {
                Change::Put(value) | Change::Insert(value) => Some(value.clone()),
                Change::Delete => None,
                Change::Lock | Change::SharedLock | Change::CheckNotExists => return None,
            };
            let unlocked = if txn.is_pessimistic { txn.for_update_ts } else { txn.start_ts };
            let since = txn.locked.get(key).copied().unwrap_or(unlocked);
            Some(Write { key: user(key), value, since })
        });
        let writes: Vec<Write> = writes.collect();
        self.note(txn, |noted, _| noted.writes = writes);
        self.is_committing = true;
        let outcome = self.commit_in_phases(txn).await;
        self.is_committing = false;
        outcome
    }

    async fn commit_in_phases(&mut self, txn: &mut Txn) -> Result<(), Stop> {
        let keys: Vec<Key> = txn.changes.keys().cloned().collect();
        if txn.style == Style::Pipelined {
            txn.generation = 1;
            self.prewrite_all(txn, &keys).await?;
            txn.generation = 2;
            self.count("txn: flushed again");
        }
        if let Some(commit_ts) = self.prewrite_all(txn, &keys).await? {
            self.count("txn: committed in one phase");
            self.is_committed(txn, commit_ts);
            return Ok(());
        }
        if txn.min_commit_ts != Ts::ZERO {
            self.count("txn: committed asynchronously");
            self.is_committed(txn, txn.min_commit_ts);
            self.commit_rest(txn, &keys, txn.min_commit_ts).await;
            return Ok(());
        }
        if txn.style == Style::Pipelined && self.chance.percent(30) {
            // Replay the first flush at the worst moment. Random duplication hardly ever hits it.
            txn.generation = 1;
            self.prewrite_all(txn, &keys).await?;
        }
        let commit_ts = self.commit_primary(txn).await?;
        self.count("txn: committed in two phases");
        self.is_committed(txn, commit_ts);
        let rest: Vec<Key> = keys.into_iter().filter(|key| key != txn.primary()).collect();
        self.commit_rest(txn, &rest, commit_ts).await;
        Ok(())
    }

    fn is_committed(&self, txn: &Txn, commit_ts: Ts) {
        self.tell(format!("{} is committed at {commit_ts}", txn.start_ts));
        self.note(txn, |noted, now| {
            noted.commit_ts = Some(commit_ts);
            noted.ended = now;
        });
    }

    /// Prewrites all keys. Returns the commit timestamp of a one-phase commit. Otherwise `txn.min_commit_ts` is the
    /// timestamp of the async commit, or 0 if two phases are needed.
    async fn prewrite_all(&mut self, txn: &mut Txn, keys: &[Key]) -> Result<Option<Ts>, Stop> {
        let mut left = keys.to_vec();
        let mut is_async = matches!(txn.style, Style::Async | Style::OnePhase);
        let (mut may_be_one, mut was_one) = (txn.style == Style::OnePhase, false);
        for _ in 0..TRIES {
            // Routes may change before the request is sent, so `way` also checks that it has all keys.
            may_be_one &= self.groups::<()>(&left).await.0.len() == 1;
            if was_one && !may_be_one {
                // The request that may have committed it cannot be repeated.
                return Err(Stop::Unknown);
            }
            let way = |sent: &[Key]| match (may_be_one && sent.len() == keys.len(), is_async) {
                _ if txn.generation > 0 => CommitMode::Pipelined { generation: txn.generation },
                (true, _) => CommitMode::OnePhase,
                (false, true) => CommitMode::Async(txn.secondaries()),
                (false, false) => CommitMode::TwoPhases,
            };
            was_one |= may_be_one;
            let came = self
                .round(&left, |outbox, to, keys| outbox.write(to, txn.prewrite(&keys, way(&keys))));
            let came = came.await;
            for (sent, came) in came {
                match came {
                    Outcome::Answer(Prewritten::Done { one_phase_commit_ts, .. })
                        if one_phase_commit_ts != Ts::ZERO =>
                    {
                        return Ok(Some(one_phase_commit_ts));
                    }
                    Outcome::Answer(Prewritten::Done { min_commit_ts, .. }) => {
                        if is_async && min_commit_ts == Ts::ZERO {
                            self.count("txn: async commit given up");
                            is_async = false;
                        }
                        txn.min_commit_ts = txn.min_commit_ts.max(min_commit_ts);
                        left.retain(|key| !sent.contains(key));
                    }
                    Outcome::Answer(Prewritten::Locked(errors)) => {
                        for error in errors {
                            let Error::Locked { key, lock } = error else {
                                panic!("a lock in the way is none: {error}")
                            };
                            self.handle_lock(txn, &Key::of(&key), &lock, txn.start_ts).await;
                        }
                    }
                    // An earlier attempt may have locked or committed, long ago.
                    Outcome::Error(Error::TooOld { .. }) => {
                        self.count("txn: too old to lock");
                        return Err(Stop::Unknown);
                    }
                    Outcome::Error(_) => return Err(Stop::Refused),
                    Outcome::Nothing => self.back_off().await,
                }
            }
            if left.is_empty() {
                if !is_async {
                    txn.min_commit_ts = Ts::ZERO;
                }
                return Ok(None);
            }
        }
        Err(Stop::Unknown)
    }

    /// Commits the primary key, and with it the transaction.
    async fn commit_primary(&mut self, txn: &Txn) -> Result<Ts, Stop> {
        let primary = txn.primary().clone();
        let mut commit_ts = self.outbox.stamp().await;
        for _ in 0..TRIES {
            let (keys, start_ts) = (vec![primary.clone()], txn.start_ts);
            let command = Commit { keys, start_ts, commit_ts };
            match self.one(&primary, |outbox, to| outbox.write(to, command.clone())).await {
                Outcome::Answer(_) => return Ok(commit_ts),
                Outcome::Error(Error::CommitTsExpired { .. }) => {
                    self.count("txn: commit below what was promised");
                    commit_ts = self.outbox.stamp().await;
                }
                Outcome::Error(_) if self.may_be_forgotten(txn.start_ts) => {
                    return Err(Stop::Unknown);
                }
                Outcome::Error(Error::TxnLockNotFound { .. }) => {
                    self.count("txn: commit refused, rolled back");
                    return Err(Stop::Refused);
                }
                Outcome::Error(error) => {
                    self.is_wrong(format!(
                        "the commit of {} at {commit_ts} fails: {error}",
                        txn.start_ts
                    ));
                    return Err(Stop::Unknown);
                }
                Outcome::Nothing => self.back_off().await,
            }
        }
        Err(Stop::Unknown)
    }

    /// Commits the remaining keys of a committed transaction. Tries once: any client that hits the locks resolves them.
    async fn commit_rest(&mut self, txn: &Txn, keys: &[Key], commit_ts: Ts) {
        let start_ts = txn.start_ts;
        let came = self
            .round(keys, |outbox, to, keys| outbox.write(to, Commit { keys, start_ts, commit_ts }));
        for (keys, came) in came.await {
            if let Outcome::Error(error) = came
                && !self.may_be_forgotten(start_ts)
            {
                self.is_wrong(format!("{start_ts} is committed at {commit_ts}, {keys:?}: {error}"));
            }
        }
    }

    pub(super) async fn roll_back(&mut self, txn: &Txn) {
        let start_ts = txn.start_ts;
        let mut keys: BTreeSet<Key> = txn.locked.keys().chain(&txn.primary).cloned().collect();
        if txn.changes.is_empty() {
            let for_update_ts = txn.locked.values().copied().fold(txn.for_update_ts, Ts::max);
            let keys: Vec<Key> = keys.into_iter().collect();
            self.round(&keys, |outbox, to, keys| {
                outbox.write(to, PessimisticRollback { keys, start_ts, for_update_ts })
            })
            .await;
            return;
        }
        keys.extend(txn.changes.keys().cloned());
        let mut left: Vec<Key> = keys.into_iter().collect();
        for _ in 0..3 {
            let came =
                self.round(&left, |outbox, to, keys| outbox.write(to, Rollback { keys, start_ts }));
            left = came.await.into_iter().filter(is_open).flat_map(|(keys, _)| keys).collect();
            if left.is_empty() {
                self.count("txn: rolled back by its client");
                return;
            }
        }
    }
}

fn is_open<T>((_, came): &(Vec<Key>, Outcome<T>)) -> bool {
    matches!(came, Outcome::Nothing)
}
