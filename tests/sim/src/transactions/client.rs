//! A simulated application: the shipped client (`kv/client`), and a history of what its transactions read and wrote.
//!
//! Besides snapshot isolation, the run checks what each commit returned: after `Ok` the transaction must be committed,
//! and after any error but `Unknown` it must not be.
//!
//! The client may die at any `await`: its future is dropped, and requests in flight still arrive.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use skerry_backup::Repository;
use skerry_base::random::Rng;
use skerry_client::{Error, Options, Result, Scan, Transaction};
use skerry_client_core::ClientExt as _;
use skerry_proto::kvrpcpb::BatchRollbackRequest;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::BackupStatus;
use tokio_stream::StreamExt;

use super::deletions::DeletionModel;
use super::dialect::Dialect;
use super::mailbox::{Effect, Rpc, Slot};
use super::raw_pairs::RawWrite;
use super::server::{Message, request_context};
use super::transport::ClientLink;
use crate::checker::isolation::{self, Read, Write};
use crate::invariants::{CLIENT_RESULTS_VALID, InvariantViolation};
use crate::timeline::hooks;
use crate::trace::Moment;

/// State shared by all clients of a run.
#[derive(Default)]
pub(super) struct SharedState {
    /// The reads and writes of all transactions so far.
    pub(super) history: RefCell<Vec<isolation::Transaction>>,
    /// Transactions whose clients died while running them.
    pub(super) abandoned_txns: RefCell<BTreeSet<Ts>>,
    /// The history's logical clock.
    pub(super) logical_time: Cell<u64>,
    /// The simulated time.
    pub(super) time: Cell<Moment>,
    /// For each start timestamp, whether the client reported a commit. Unknown outcomes are left out.
    pub(super) reported_outcomes: RefCell<BTreeMap<Ts, bool>>,
    /// Transactions that have asked for a one-phase commit.
    pub(super) one_phase_txns: RefCell<BTreeSet<Ts>>,
    /// Whether faults are injected. Range deletions count as faults, because they make a backup start over.
    pub(super) is_fault_phase: Cell<bool>,
    /// Whether clients begin new transactions.
    pub(super) has_active_clients: Cell<bool>,
    /// The GC safe point. Versions below it may have been collected.
    pub(super) safe_point: Cell<Ts>,
    /// The highest safe point that the GC driver has requested.
    pub(super) requested_safe_point: Cell<Ts>,
    /// The last timestamp that the scheduler has issued.
    pub(super) newest_ts: Cell<Ts>,
    /// The backups so far. They outlive the client that makes them.
    pub(super) repository: OnceCell<Repository>,
    /// The outcome of the last attempt at a backup, and the corruption that the newest backup had then.
    pub(super) last_backup: RefCell<Option<(BackupStatus, Option<String>)>>,
    pub(super) backup_log: RefCell<super::backup_log::BackupLogModel>,
    pub(super) deletions: RefCell<DeletionModel>,
    pub(super) raw_writes: RefCell<Vec<RawWrite>>,
    pub(super) watches: RefCell<super::watches::WatchModel>,
    /// The first violation that a client has seen.
    pub(super) violation: RefCell<Option<InvariantViolation>>,
}

/// The state of a client that survives its restarts.
#[derive(Default)]
pub(super) struct ClientProgress {
    /// The start timestamp of the running transaction; 0 between transactions.
    pub(super) current_start_ts: Cell<Ts>,
    /// The number of transactions with a known outcome.
    pub(super) finished_txns: Cell<u64>,
    /// How often the final client has read all keys.
    pub(super) final_reads: Cell<u64>,
    /// A counter that makes values unique.
    pub(super) value_counter: Cell<u64>,
}

/// One incarnation of a client application, from its start until it crashes.
pub(super) struct App {
    pub(super) number: usize,
    pub(super) rng: Rng,
    pub(super) client: skerry_client::Client,
    pub(super) link: Rc<ClientLink>,
    pub(super) progress: Rc<ClientProgress>,
}

/// A transaction that records itself in the history.
pub(super) struct Txn {
    inner: Transaction,
    link: Rc<ClientLink>,
    /// The index of this transaction in [`SharedState::history`].
    history_index: usize,
    /// The buffered writes. `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Whether it locks the keys that it reads in order to write them.
    pub(super) is_pessimistic: bool,
}

impl App {
    /// Begins a transaction in the given dialect, and adds it to the history.
    pub(super) async fn begin(&mut self, options: Options, dialect: Dialect) -> Result<Txn> {
        let shared = &self.link.shared;
        let began = shared.logical_time.get();
        let inner = self.client.with_options(options).begin().await?;
        let start_ts = inner.start_ts();
        self.progress.current_start_ts.set(start_ts);
        self.link.dialect.replace(Dialect { start_ts, ..dialect });

        let mut history = shared.history.borrow_mut();
        history.push(isolation::Transaction {
            client: self.number,
            began,
            ended: u64::MAX,
            start_ts,
            reads: Vec::new(),
            writes: Vec::new(),
            commit_ts: None,
        });
        hooks::transaction(&history[history.len() - 1], None);
        Ok(Txn {
            inner,
            link: self.link.clone(),
            history_index: history.len() - 1,
            writes: BTreeMap::new(),
            is_pessimistic: false,
        })
    }

    /// Commits `txn` if `work_result` is a success and there are writes, and otherwise rolls it back. Records the
    /// outcome for the final checks.
    pub(super) async fn finish(&mut self, txn: Txn, work_result: Result<()>) -> Result<()> {
        let link = &self.link;
        let start_ts = txn.start_ts();
        let history_index = txn.history_index;
        let should_commit = work_result.is_ok() && !txn.writes.is_empty();
        let written_keys: Vec<Bytes> = txn.writes.keys().cloned().collect();

        let result = if should_commit {
            txn.commit().await.map(drop)
        } else {
            txn.inner.rollback().await;
            work_result
        };

        if hooks::is_recording() {
            let outcome = match &result {
                Ok(()) => "succeeds".to_string(),
                Err(error) => format!("fails: {error}"),
            };
            hooks::transaction(&link.shared.history.borrow()[history_index], Some(&outcome));
        }
        match &result {
            Ok(()) if should_commit => {
                link.shared.history.borrow_mut()[history_index].ended =
                    link.shared.logical_time.get();
                link.count("txn: committed");
            }
            Ok(()) => {}
            Err(Error::Unknown(_)) => link.count("txn: of unknown outcome"),
            Err(Error::Conflict(_)) => link.count("txn: conflict"),
            Err(Error::Busy(_)) => link.count("txn: busy"),
            Err(Error::TooOld(_)) if should_commit => link.count("txn: too old to lock"),
            Err(Error::TooOld(_)) => link.count("txn: too old to read"),
            Err(error) => link.report_violation(format!("transaction {start_ts} failed: {error}")),
        }

        if matches!(result, Err(Error::Conflict(_))) && link.dialect.borrow().rolls_back_all {
            for key in written_keys {
                self.roll_back(start_ts, key);
            }
        }
        if !matches!(result, Err(Error::Unknown(_))) {
            link.shared
                .reported_outcomes
                .borrow_mut()
                .insert(start_ts, should_commit && result.is_ok());
            self.progress.finished_txns.update(|count| count + 1);
        }
        self.progress.current_start_ts.set(Ts::ZERO);
        result
    }

    /// Sends a rollback of one key along the cached route, and does not wait for the response.
    fn roll_back(&self, start_ts: Ts, key: Bytes) {
        let boundary = self.client.txn_codec().to_boundary(&key);
        let Some(route) = self.client.region_cache().find(&boundary) else { return };

        let request = BatchRollbackRequest {
            context: Some(request_context(&route.region, route.peer)),
            keys: vec![key],
            start_version: start_ts.get(),
        };
        let rpc = Rpc { message: Message::Plain(request.into()), response: Slot::new() };
        self.link.outbox.push(Effect::Send(rpc));
    }

    /// Sleeps for a random time below `duration_max`.
    pub(super) async fn sleep_up_to(&mut self, duration_max: Moment) {
        self.link.outbox.sleep(self.rng.below(duration_max)).await;
    }
}

impl ClientLink {
    /// Counts an event in the run's summary.
    pub(super) fn count(&self, event: &'static str) {
        self.outbox.push(Effect::Count(event));
    }

    /// Adds a line to the run's trace. `line` is only called if the run is recorded.
    pub(super) fn trace(&self, line: impl FnOnce() -> String) {
        if hooks::is_recording() {
            self.outbox.push(Effect::Trace(line()));
        }
    }

    /// Fails the run. Only the first violation is kept.
    pub(super) fn report_violation(&self, details: String) {
        let violation = InvariantViolation { invariant: CLIENT_RESULTS_VALID, details };
        self.shared.violation.borrow_mut().get_or_insert(violation);
    }
}

impl Txn {
    pub(super) fn start_ts(&self) -> Ts {
        self.inner.start_ts()
    }

    /// Reads a key at the transaction's start timestamp.
    pub(super) async fn get(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let value = self.inner.get(key).await?;
        Ok(self.record_read(key, self.start_ts(), value))
    }

    /// Reads a key, and keeps the result out of the history.
    pub(super) async fn get_unrecorded(&self, key: &Bytes) -> Result<()> {
        self.inner.get(key).await?;
        Ok(())
    }

    /// Locks a key, and returns its newest value.
    pub(super) async fn lock(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let value = self.inner.get_for_update(key).await?;
        let locked_at = self.link.dialect.borrow().locked_at[key];
        Ok(self.record_read(key, locked_at, value))
    }

    /// Scans the whole key space, and records a read of each of `keys`, including those that are absent.
    pub(super) async fn scan(&self, keys: &[Bytes], reverse: bool) -> Result<()> {
        let stream = self.inner.stream(Scan::default().with_reverse(reverse));
        let pairs = stream.collect::<Result<Vec<_>>>().await?;
        let is_ordered = pairs.is_sorted_by(
            |(key, _), (next_key, _)| if reverse { key > next_key } else { key < next_key },
        );
        if !is_ordered {
            self.link.report_violation(format!("a scan is out of order: {pairs:?}"));
        }

        let mut pairs: BTreeMap<_, _> = pairs.into_iter().collect();
        for key in keys {
            self.record_read(key, self.start_ts(), pairs.remove(&key[..]));
        }
        Ok(())
    }

    pub(super) fn put(&mut self, key: &Bytes, value: Bytes) {
        self.inner.put(key, value.clone()).expect("the key is not empty");
        self.writes.insert(key.clone(), Some(value));
    }

    pub(super) fn delete(&mut self, key: &Bytes) {
        self.inner.delete(key).expect("the key is not empty");
        self.writes.insert(key.clone(), None);
    }

    /// Makes the commit fail if another transaction has written `key`, without changing it.
    pub(super) fn lock_on_commit(&mut self, key: &Bytes) {
        // The dialect turns this deletion into a mutation that only locks the key.
        self.inner.delete(key).expect("the key is not empty");
        self.link.dialect.borrow_mut().lock_only_key = Some(key.clone());
    }

    /// Adds a read to the history, and returns its value.
    fn record_read(&self, key: &Bytes, read_ts: Ts, value: Option<Vec<u8>>) -> Option<Bytes> {
        let value = value.map(Bytes::from);
        let read = Read { key: key.clone(), read_ts, found: value.clone() };
        self.link.shared.history.borrow_mut()[self.history_index].reads.push(read);
        value
    }

    /// Commits the transaction. Its writes go into the history first, because the client may crash while committing.
    async fn commit(self) -> Result<()> {
        let write = |(key, value)| Write {
            held_since: self.link.dialect.borrow().unchanged_since(&key),
            key,
            value,
        };
        let writes = self.writes.into_iter().map(write).collect();
        self.link.shared.history.borrow_mut()[self.history_index].writes = writes;
        self.inner.commit().await.map(drop)
    }
}
