//! A simulated application: the shipped client (`kv/client`), and a history of what its transactions read and wrote.
//!
//! Besides isolation, the run checks what each commit returned: after `Ok` the transaction must be committed,
//! and after any error but `Unknown` it must not be.
//!
//! The client may die at any `await`: its future is dropped, and requests in flight still arrive.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use skerry_backup::Repository;
use skerry_base::random::Rng;
use skerry_client::{Error, ErrorKind, Isolation, Options, Result, Scan, Transaction};
use skerry_client_core::ClientExt as _;
use skerry_proto::kvrpcpb::BatchRollbackRequest;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::BackupStatus;
use tokio_stream::StreamExt;

use super::commit_steps::CommitProgress;
use super::deletions::DeletionModel;
use super::dialect::Dialect;
use super::mailbox::{Effect, Rpc, Slot};
use super::raw_pairs::RawWrite;
use super::server::{Message, request_context};
use super::transport::ClientLink;
use crate::checker::isolation::{self, Read, Write};
use crate::invariants::{CLIENT_RESULTS_VALID, COMMIT_IS_VISIBLE, InvariantViolation};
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
    /// For each start timestamp, the keys that the transaction has written only by deleting a range around them.
    pub(super) keys_in_deleted_ranges: RefCell<BTreeMap<Ts, BTreeSet<Bytes>>>,
    /// Whether faults are aimed at the [steps of commits](super::commit_steps).
    pub(super) interrupts_commits: bool,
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
    pub(super) inner: Transaction,
    pub(super) link: Rc<ClientLink>,
    /// The index of this transaction in [`SharedState::history`].
    history_index: usize,
    /// The buffered writes. `None` deletes the key.
    pub(super) writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Those of `writes` that only a range deletion implies. The client deletes such a key only if it exists.
    pub(super) keys_in_deleted_ranges: BTreeSet<Bytes>,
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
        self.link.commit.replace(CommitProgress::default());

        let mut history = shared.history.borrow_mut();
        history.push(isolation::Transaction {
            client: self.number,
            began,
            ended: u64::MAX,
            start_ts,
            is_serializable: options.isolation == Isolation::Serializable,
            ..Default::default()
        });
        hooks::transaction(&history[history.len() - 1], None);
        Ok(Txn {
            inner,
            link: self.link.clone(),
            history_index: history.len() - 1,
            writes: BTreeMap::new(),
            keys_in_deleted_ranges: BTreeSet::new(),
            is_pessimistic: false,
        })
    }

    /// Commits `txn` if `work_result` is a success and there are writes, and otherwise rolls it back.
    pub(super) async fn finish(&mut self, txn: Txn, work_result: Result<()>) -> Result<()> {
        let should_commit = work_result.is_ok() && !txn.writes.is_empty();
        self.end(txn, should_commit, work_result).await
    }

    /// Like [`App::finish`], but also commits a transaction that has only read or locked.
    pub(super) async fn commit(&mut self, txn: Txn, work_result: Result<()>) -> Result<()> {
        self.end(txn, work_result.is_ok(), work_result).await
    }

    /// Commits or rolls back `txn`, and records the outcome for the final checks.
    async fn end(&mut self, txn: Txn, should_commit: bool, work_result: Result<()>) -> Result<()> {
        let link = &self.link;
        let start_ts = txn.start_ts();
        let history_index = txn.history_index;
        let written_keys: Vec<Bytes> = txn.writes.keys().cloned().collect();

        let result = if should_commit {
            txn.commit().await.map(Some)
        } else {
            txn.inner.rollback().await;
            work_result.map(|()| None)
        };

        if hooks::is_recording() {
            let outcome = match &result {
                Ok(_) => "succeeds".to_string(),
                Err(error) => format!("fails: {error}"),
            };
            hooks::transaction(&link.shared.history.borrow()[history_index], Some(&outcome));
        }
        match &result {
            Ok(Some(returned_ts)) => link.record_commit(history_index, *returned_ts),
            Ok(None) => {}
            Err(Error::Unknown(_)) => link.count("txn: of unknown outcome"),
            Err(error) if error.kind() == ErrorKind::ReadConflict => {
                link.count("txn: read conflict")
            }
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
            // A commit that had nothing to write returns its snapshot, and leaves no record.
            let has_record = matches!(result, Ok(Some(returned_ts)) if returned_ts != start_ts);
            link.shared.reported_outcomes.borrow_mut().insert(start_ts, has_record);
            self.progress.finished_txns.update(|count| count + 1);
        }
        self.progress.current_start_ts.set(Ts::ZERO);
        result.map(drop)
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

    /// Fails the run because the client got an invalid result.
    pub(super) fn report_violation(&self, details: String) {
        self.report_broken(CLIENT_RESULTS_VALID, details);
    }

    /// Fails the run. Only the first violation is kept.
    pub(super) fn report_broken(&self, invariant: &'static str, details: String) {
        let violation = InvariantViolation { invariant, details };
        self.shared.violation.borrow_mut().get_or_insert(violation);
    }

    /// Records that a commit has succeeded, and checks that a transaction which began now would see it.
    fn record_commit(&self, history_index: usize, returned_ts: Ts) {
        let mut history = self.shared.history.borrow_mut();
        self.count("txn: committed");
        let transaction = &mut history[history_index];
        transaction.ended = self.shared.logical_time.get();
        transaction.returned_ts = Some(returned_ts);
        let start_ts = transaction.start_ts;

        let writers_at_same_ts = history
            .iter()
            .filter(|other| other.returned_ts == Some(returned_ts) && other.start_ts < returned_ts);
        if start_ts < returned_ts && writers_at_same_ts.count() > 1 {
            self.count("txn: commit timestamp shared");
        }

        let newest_ts = self.shared.newest_ts.get();
        if self.dialect.borrow().keeps_timestamps && returned_ts > newest_ts.next() {
            let details =
                format!("{start_ts} commits at {returned_ts}, but the scheduler is at {newest_ts}");
            self.report_broken(COMMIT_IS_VISIBLE, details);
        }
    }
}

impl Txn {
    pub(super) fn start_ts(&self) -> Ts {
        self.inner.start_ts()
    }

    /// Reads a key.
    pub(super) async fn get(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let value = self.inner.get(key).await?;
        Ok(self.record_value(key, value))
    }

    /// Reads several keys at once.
    pub(super) async fn get_many(&self, keys: &[Bytes]) -> Result<()> {
        let values = self.inner.get_many(keys).await?;
        for key in keys {
            self.record_value(key, values.get(&key[..]).cloned());
        }
        Ok(())
    }

    /// Reads a key, and keeps the result out of the history.
    pub(super) async fn get_unrecorded(&self, key: &Bytes) -> Result<()> {
        self.inner.get(key).await?;
        Ok(())
    }

    /// Locks a key, and returns its newest value.
    pub(super) async fn lock(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let value = self.inner.get_for_update(key).await?;
        Ok(self.record_value(key, value))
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
            let found = pairs.remove(&key[..]).map(Bytes::from);
            let read_ts = self.start_ts();
            self.record(Read { key: key.clone(), read_ts, found, is_key_only: false });
        }
        Ok(())
    }

    pub(super) fn put(&mut self, key: &Bytes, value: Bytes) {
        self.inner.put(key, value.clone()).expect("the key is not empty");
        self.writes.insert(key.clone(), Some(value));
        self.keys_in_deleted_ranges.remove(key);
    }

    pub(super) fn delete(&mut self, key: &Bytes) {
        self.inner.delete(key).expect("the key is not empty");
        self.writes.insert(key.clone(), None);
        self.keys_in_deleted_ranges.remove(key);
    }

    /// Makes the commit fail if another transaction has written `key`, without changing it.
    pub(super) fn lock_on_commit(&mut self, key: &Bytes) {
        // The dialect turns this deletion into a mutation that only locks the key.
        self.inner.delete(key).expect("the key is not empty");
        self.link.dialect.borrow_mut().lock_only_key = Some(key.clone());
    }

    /// Returns the reads that are in the history so far.
    pub(super) fn reads(&self) -> Vec<Read> {
        self.link.shared.history.borrow()[self.history_index].reads.clone()
    }

    /// Records the value that a read of one key has returned, and passes it on.
    fn record_value(&self, key: &Bytes, value: Option<Vec<u8>>) -> Option<Bytes> {
        let found = value.map(Bytes::from);
        let locked_at = self.link.dialect.borrow().locked_at.get(key).copied();
        let read_ts = locked_at.unwrap_or(self.start_ts());
        self.record(Read { key: key.clone(), read_ts, found: found.clone(), is_key_only: false });
        found
    }

    /// Adds a read to the history.
    pub(super) fn record(&self, read: Read) {
        self.record_over(&self.writes, read);
    }

    /// Adds a read to the history, unless its key is among the own `writes` that it must show instead.
    pub(super) fn record_over(&self, writes: &BTreeMap<Bytes, Option<Bytes>>, read: Read) {
        if let Some(written) = writes.get(&read.key) {
            if !read.matches(written.as_ref()) {
                self.link.report_violation(format!("{read}, after it wrote {written:?}"));
            }
            return;
        }

        // A lock may show a newer version than the snapshot, but no transaction may see both.
        let mut history = self.link.shared.history.borrow_mut();
        let reads = &mut history[self.history_index].reads;
        let contradicts = |other: &&Read| {
            other.key == read.key
                && !other.matches(read.found.as_ref())
                && !read.matches(other.found.as_ref())
        };
        if self.link.dialect.borrow().keeps_timestamps
            && let Some(other) = reads.iter().find(contradicts)
        {
            self.link.report_violation(format!("one transaction read {other}, and {read}"));
        }
        reads.push(read);
    }

    /// Commits the transaction. Its writes go into the history first, because the client may crash while committing.
    async fn commit(self) -> Result<Ts> {
        let write = |(key, value)| Write {
            held_since: self.link.dialect.borrow().unchanged_since(&key),
            key,
            value,
        };
        let writes = self.writes.into_iter().map(write).collect();
        self.link.shared.history.borrow_mut()[self.history_index].writes = writes;

        let start_ts = self.inner.start_ts();
        let shared = &self.link.shared;
        shared.keys_in_deleted_ranges.borrow_mut().insert(start_ts, self.keys_in_deleted_ranges);
        self.inner.commit().await
    }
}
