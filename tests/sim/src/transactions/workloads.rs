//! The workloads of transactional clients: a bank, growing lists, and keys that depend on each other.
//!
//! | workload | reads | writes |
//! | --- | --- | --- |
//! | transfer | two accounts | both, so that their total stays |
//! | audit | all accounts, one of them twice | nothing: the total must be what it was at the beginning |
//! | scan | all keys, in either direction | nothing |
//! | append | one or two lists | their values with one entry more |
//! | blind write | nothing, but a pessimistic one locks the first | overwrites one to three lists |
//! | skew | two lists | one of them; now and then it holds the other by a lock |
//! | removal | a list | removes it |
//! | drain | all keys, after a removal and at a snapshot from before it | removes all lists |
//! | index | the first list | that list, and an index entry that it neither reads nor locks |
//! | prophecy | a list, at a future timestamp | nothing; the read must not push commits into the future |
//! | share | a list, and a string under a shared lock | the list |
//! | knot | some strings, locked one by one with pauses and long timeouts, to provoke deadlocks | the same |
//!
//! Every value has a unique part, so a read identifies the write it saw. Keys start with different letters, so that
//! regions are split between them.

use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_base::time::splitmix64;
use skerry_client::{CommitMode, Error, ErrorKind, Options, Result};

use super::client::{App, Txn};
use super::dialect::Dialect;
use crate::clients::KEYS;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The initial balance of every account.
pub(super) const INITIAL_BALANCE: u64 = 100;

/// Entries of the index.
const INDEX_ENTRIES: u64 = 2;

/// The number of *strings*: keys reserved for knots and shared locks.
const LOCK_KEYS: u64 = 3;

/// The percentage of transactions that read at a future timestamp.
const FUTURE_READ_PERCENT: u64 = 1;

/// The percentage of transactions that run exactly as the client ships, without a dialect.
const NO_DIALECT_PERCENT: u64 = 25;

/// The percentage of its transactions before which the client that makes backups makes one.
const BACKUP_PERCENT: u64 = 30;
/// The same for a second client that records the log.
const SECOND_RECORDER_PERCENT: u64 = 10;

/// The lock wait timeout of knots. Long enough that only deadlock detection breaks a cycle within a second.
const LONG_WAIT_MS: (u64, u64) = (2_000, 3_900);

/// The size at which a list starts over. Long values are stored apart from short ones.
const LIST_BYTES_MAX: usize = 330;

/// From here on every second seed uses the empty key. The lower ones that are kept must stay as they were found.
const EMPTY_KEY_SEEDS_FROM: u64 = 2_000_000;

/// The keys and the workload mix of one run.
#[derive(Clone, Debug)]
pub(super) struct WorkloadProfile {
    pub(super) accounts: Vec<Bytes>,
    pub(super) lists: Vec<Bytes>,
    index_entries: Vec<Bytes>,
    lock_keys: Vec<Bytes>,
    /// The percentage of transactions that are knots.
    deadlock_percent: u64,
    /// The percentage of transactions that write an index entry.
    index_percent: u64,
    /// The longest pause between two transactions.
    pause_max: Moment,
    /// The percentage of pessimistic transactions.
    pessimistic_percent: u64,
    /// Whether the run uses pipelining, shared locks and stale reads.
    pub(super) has_extended_features: bool,
}

impl WorkloadProfile {
    pub(super) fn from_seed(seed: u64) -> WorkloadProfile {
        let mut rng = Rng::for_purpose(seed, "errands");
        let accounts = rng.between(3, 6);
        let lists = rng.between(2, 8);
        let all = accounts + lists + INDEX_ENTRIES + LOCK_KEYS;
        let step = KEYS / all;
        let mut keys: Vec<Bytes> =
            (0..all).map(|number| crate::clients::key(number * step)).collect();
        if seed >= EMPTY_KEY_SEEDS_FROM && seed.is_multiple_of(2) {
            keys[0] = Bytes::new();
        }
        rng.shuffle(&mut keys);
        let mut lists = keys.split_off(accounts as usize);
        let lock_keys = lists.split_off(lists.len() - LOCK_KEYS as usize);
        let index_entries = lists.split_off(lists.len() - INDEX_ENTRIES as usize);
        WorkloadProfile {
            accounts: keys,
            lists,
            index_entries,
            lock_keys,
            has_extended_features: seed.is_multiple_of(3),
            deadlock_percent: rng.choose(&[3, 10, 30]).expect("there are several"),
            index_percent: rng.choose(&[5, 20, 50]).expect("there are several"),
            pause_max: rng.choose(&[5, 40, 120]).expect("there are several") * MILLISECOND,
            pessimistic_percent: rng.choose(&[20, 50, 80]).expect("there are several"),
        }
    }

    pub(super) fn keys(&self) -> Vec<Bytes> {
        let all = self.accounts.iter().chain(&self.lists).chain(&self.index_entries);
        all.chain(&self.lock_keys).cloned().collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    OpenAccounts,
    Transfer,
    Audit,
    Scan,
    Append,
    BlindWrite,
    WriteSkew,
    Removal,
    Drain,
    Index,
    FutureRead,
    Deadlock,
    SharedLock,
}

/// Returns the random number generator for one life of a client.
pub(super) fn client_rng(seed: u64, number: usize, life: u64) -> Rng {
    Rng::for_purpose(splitmix64(seed ^ life << 32) ^ number as u64, "transactions")
}

/// A client's main loop: runs one transaction after another while the run is busy.
pub(super) async fn run_client(
    mut app: App,
    profile: WorkloadProfile,
    has_backups: bool,
    has_hostile: bool,
) {
    let mut repeats_knot = false;
    loop {
        app.link.outbox.sleep(app.rng.between(MILLISECOND, profile.pause_max)).await;
        if has_backups && app.link.shared.has_active_clients.get() {
            let has_log = app.link.shared.backup_log.borrow().is_enabled;
            match app.number {
                0 if app.rng.percent(BACKUP_PERCENT) => {
                    super::backups::back_up(&mut app, &profile).await
                }
                1 if app.link.shared.is_fault_phase.get() => {
                    super::deletions::write_and_delete(&mut app).await;
                    super::deletions::delete_during_transaction(&mut app).await;
                }
                2 | 3
                    if has_log && (app.number == 2 || app.rng.percent(SECOND_RECORDER_PERCENT)) =>
                {
                    super::backup_log::record_for_a_while(&mut app, &profile).await
                }
                2.. => super::raw_pairs::write(&mut app).await,
                _ => {}
            }
        }
        if !app.link.shared.has_active_clients.get() {
            continue;
        }
        let workload =
            if repeats_knot { Workload::Deadlock } else { choose_workload(&mut app.rng, &profile) };
        let Ok(mut txn) = begin(&mut app, &profile, workload).await else { continue };
        if has_hostile {
            super::hostile::maybe_read_key(&mut app, &txn).await;
        }
        let work = run_workload(&mut app, &profile, workload, &mut txn).await;
        let result = app.finish(txn, work).await;
        // Retry a refused knot, such as a deadlock victim.
        repeats_knot = workload == Workload::Deadlock
            && matches!(result, Err(Error::Conflict(_) | Error::TooOld(_)));
    }
}

/// The last client: resolves all leftover locks by locking each key itself, and then reads everything.
pub(super) async fn run_final_client(mut app: App, profile: WorkloadProfile) {
    for key in profile.keys() {
        while !try_transaction(&mut app, async |txn| txn.lock(&key).await.map(drop)).await {}
    }
    while !try_transaction(&mut app, async |txn| txn.scan(&profile.keys(), false).await).await {}
    app.progress.final_reads.update(|count| count + 1);
}

/// Runs a transaction without a dialect. Returns whether it succeeded.
async fn try_transaction(app: &mut App, work: impl AsyncFnOnce(&mut Txn) -> Result<()>) -> bool {
    let Ok(mut txn) = app.begin(Options::default(), Dialect::default()).await else { return false };
    let work = work(&mut txn).await;
    app.finish(txn, work).await.is_ok()
}

fn choose_workload(rng: &mut Rng, profile: &WorkloadProfile) -> Workload {
    match rng.below(100) {
        _ if rng.percent(profile.deadlock_percent) => Workload::Deadlock,
        _ if profile.has_extended_features && rng.percent(25) => Workload::SharedLock,
        _ if rng.percent(profile.index_percent) => Workload::Index,
        _ if rng.percent(FUTURE_READ_PERCENT) => Workload::FutureRead,
        // Some client has to open the bank; trying again does no harm.
        0..5 => Workload::OpenAccounts,
        5..35 => Workload::Transfer,
        35..46 => Workload::Audit,
        46..50 => Workload::Scan,
        50..65 => Workload::Append,
        65..85 => Workload::BlindWrite,
        85..95 => Workload::WriteSkew,
        95..98 => Workload::Removal,
        _ => Workload::Drain,
    }
}

/// Begins a transaction with random options and a random dialect.
async fn begin(app: &mut App, profile: &WorkloadProfile, workload: Workload) -> Result<Txn> {
    let rng = &mut app.rng;
    let is_pessimistic = matches!(workload, Workload::Deadlock | Workload::SharedLock)
        || rng.percent(profile.pessimistic_percent);
    let modes = [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async];
    let mut options = Options::default()
        .with_commit(rng.choose(&modes).expect("there are several"))
        .with_timeout(Duration::from_secs(5));
    let mut dialect = Dialect::default();
    if !rng.percent(NO_DIALECT_PERCENT) {
        dialect = Dialect::random(rng);
        // Without a new timestamp before the prewrite, only the stores keep a commit above earlier reads.
        options.causal_consistency = true;
        dialect.is_pipelined = profile.has_extended_features && !is_pessimistic && rng.percent(50);
    }
    if dialect.is_pipelined {
        options.commit = CommitMode::TwoPhase;
    }
    if workload == Workload::Deadlock {
        dialect.wait_ms = Some(rng.between(LONG_WAIT_MS.0, LONG_WAIT_MS.1));
    } else if rng.percent(30) {
        // Short timeouts make the client give up while its requests are still on their way.
        options.timeout = Duration::from_millis(rng.choose(&[150, 800]).expect("there are two"));
        options.attempt_timeout = Duration::from_millis(rng.between(100, 1_500));
    }
    let mut txn = app.begin(options, dialect).await?;
    txn.is_pessimistic = is_pessimistic;
    let start_ts = txn.start_ts();
    let mode = options.commit;
    app.link.trace(format!("{start_ts} begins: {workload:?}, {is_pessimistic}, {mode:?}"));
    Ok(txn)
}

async fn run_workload(
    app: &mut App,
    profile: &WorkloadProfile,
    workload: Workload,
    txn: &mut Txn,
) -> Result<()> {
    match workload {
        Workload::Audit => return audit(app, profile, txn).await,
        Workload::Scan => return txn.scan(&profile.keys(), app.rng.percent(50)).await,
        Workload::Drain => return drain(app, profile, txn).await,
        Workload::FutureRead => return read_in_future(app, profile, txn).await,
        Workload::OpenAccounts => open_accounts(app, profile, txn).await?,
        Workload::Transfer => transfer(app, profile, txn).await?,
        Workload::Append => append(app, profile, txn).await?,
        Workload::BlindWrite => {
            let keys = app.pick_keys(&profile.lists, 3);
            if txn.is_pessimistic {
                // The others are written without a lock, as entries of an index are.
                txn.lock(&keys[0]).await?;
            }
            for key in keys.iter() {
                txn.put(key, app.unique_value(""));
            }
        }
        Workload::WriteSkew => write_skew(app, profile, txn).await?,
        Workload::Removal => {
            let keys = app.pick_keys(&profile.lists, 1);
            if app.read_for_write(txn, &keys).await?[0].is_some() {
                txn.delete(&keys[0]);
            }
        }
        Workload::Index => write_with_index(app, profile, txn).await?,
        Workload::Deadlock => provoke_deadlock(app, profile, txn).await?,
        Workload::SharedLock => write_with_shared_lock(app, profile, txn).await?,
    }
    if app.rng.percent(10) {
        // Now and then long enough for a heartbeat.
        let span_max = if app.rng.percent(20) { 2 * SECOND } else { SECOND / 2 };
        app.sleep_up_to(span_max).await;
    }
    if app.rng.percent(40) {
        app.begin_statement().await;
    }
    Ok(())
}

async fn open_accounts(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    if app.read_for_write(txn, &profile.accounts).await?.iter().all(Option::is_none) {
        for key in profile.accounts.iter() {
            txn.put(key, app.encode_balance(INITIAL_BALANCE));
        }
    }
    Ok(())
}

async fn transfer(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, 2);
    let found = app.read_for_write(txn, &keys).await?;
    let [Some(from), Some(to)] = &found[..] else { return Ok(()) };
    let from = decode_balance(from);
    let to = decode_balance(to);
    let moved = app.rng.below(20).min(from);
    txn.put(&keys[0], app.encode_balance(from - moved));
    txn.put(&keys[1], app.encode_balance(to + moved));
    Ok(())
}

/// Checks that the total of all accounts has not changed since the bank opened.
async fn audit(app: &mut App, profile: &WorkloadProfile, txn: &Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, usize::MAX);
    let mut found = Vec::new();
    for key in &keys {
        found.extend(txn.get(key).await?);
    }
    let open = found.len();
    let total = found.iter().map(|value| decode_balance(value)).sum::<u64>();
    if (open, total) != (0, 0) && (open, total) != (keys.len(), INITIAL_BALANCE * keys.len() as u64)
    {
        let start_ts = txn.start_ts();
        app.link
            .report_violation(format!("at {start_ts} {open} accounts of {keys:?} have {total}"));
    }
    if app.rng.percent(40) {
        app.sleep_up_to(3 * SECOND).await;
        txn.get(&keys[0]).await?;
        app.link.count("txn: snapshot read again later");
    }
    Ok(())
}

/// Empties the lists as a queue's consumer would. Its scans teach the stores to skip them, which `old` must not do.
async fn drain(app: &mut App, profile: &WorkloadProfile, old: &Txn) -> Result<()> {
    let keys = profile.keys();
    let reverse = app.rng.percent(50);
    let remove = async |txn: &mut Txn| {
        for key in profile.lists.iter() {
            txn.delete(key);
        }
        Ok(())
    };
    if try_transaction(app, remove).await {
        for _ in 0..2 {
            try_transaction(app, async |txn| txn.scan(&keys, reverse).await).await;
        }
    }
    old.scan(&keys, app.rng.percent(50)).await
}

/// Reads at a future timestamp. If a store allowed it, later commits would fall below that read, or be invisible.
async fn read_in_future(app: &mut App, profile: &WorkloadProfile, txn: &Txn) -> Result<()> {
    app.link.dialect.borrow_mut().reads_ahead_ms = app.rng.between(60_000, 600_000);
    match txn.get_unrecorded(&app.pick_keys(&profile.lists, 1)[0]).await {
        Err(error) if error.kind() == ErrorKind::FutureTimestamp => {
            app.link.count("txn: read at a future timestamp refused");
            Ok(())
        }
        result => result,
    }
}

async fn append(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let keys = app.pick_keys(&profile.lists, 2);
    let found = app.read_for_write(txn, &keys).await?;
    for (key, before) in keys.iter().zip(found) {
        let before = before.filter(|before| before.len() < LIST_BYTES_MAX).unwrap_or_default();
        txn.put(key, app.unique_value(std::str::from_utf8(&before).expect("clients write text")));
    }
    // A statement may write keys that it has not locked.
    if txn.is_pessimistic && app.rng.percent(40) {
        txn.put(&app.pick_keys(&profile.lists, 1)[0], app.unique_value(""));
    }
    Ok(())
}

async fn write_skew(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let keys = app.shuffled(&profile.lists, 2);
    for key in &keys {
        txn.get(key).await?;
    }
    if app.rng.percent(50) {
        txn.lock_on_commit(&keys[1]);
    }
    txn.put(&keys[0], app.unique_value(""));
    Ok(())
}

/// Writes a contended row and an index entry for it. The entry is written as of now, without a lock of its own.
async fn write_with_index(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let row = &profile.lists[..1];
    app.read_for_write(txn, row).await?;
    if app.rng.percent(50) {
        app.sleep_up_to(SECOND / 2).await;
    }
    app.begin_statement().await;
    txn.put(&row[0], app.unique_value(""));
    txn.put(&app.pick_keys(&profile.index_entries, 1)[0], app.unique_value(""));
    Ok(())
}

/// Slowly locks keys of several regions in random order, so that clients deadlock.
async fn provoke_deadlock(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let count = app.rng.between(2, LOCK_KEYS) as usize;
    for key in app.shuffled(&profile.lock_keys, count) {
        txn.lock(&key).await?;
        app.sleep_up_to(300 * MILLISECOND).await;
        txn.put(&key, app.unique_value(""));
    }
    Ok(())
}

/// Writes a list while holding a shared lock on a string, as a foreign key check does.
async fn write_with_shared_lock(
    app: &mut App,
    profile: &WorkloadProfile,
    txn: &mut Txn,
) -> Result<()> {
    let row = app.pick_keys(&profile.lists, 1).remove(0);
    let parent = &profile.lock_keys[0];
    app.link.dialect.borrow_mut().shared_lock_key = Some(parent.clone());
    txn.lock(&row).await?;
    txn.lock(parent).await?;
    app.sleep_up_to(200 * MILLISECOND).await;
    txn.put(&row, app.unique_value(""));
    Ok(())
}

impl App {
    /// Returns one to `most` of the keys.
    fn pick_keys(&mut self, keys: &[Bytes], most: u64) -> Vec<Bytes> {
        let count = self.rng.between(1, most) as usize;
        self.shuffled(keys, count)
    }

    /// Returns up to `count` of the keys, in random order.
    fn shuffled(&mut self, keys: &[Bytes], count: usize) -> Vec<Bytes> {
        let mut keys = keys.to_vec();
        self.rng.shuffle(&mut keys);
        keys.truncate(count);
        keys
    }

    /// Returns the values of keys that are about to be written. An optimistic transaction reads them; a pessimistic one
    /// locks them, sometimes all in its first request.
    async fn read_for_write(
        &mut self,
        txn: &mut Txn,
        keys: &[Bytes],
    ) -> Result<Vec<Option<Bytes>>> {
        if txn.is_pessimistic && self.rng.percent(30) {
            self.link.dialect.borrow_mut().extra_lock_keys = keys[1..].to_vec();
        }
        let mut found = Vec::new();
        for key in keys {
            found.push(if txn.is_pessimistic {
                txn.lock(key).await?
            } else {
                txn.get(key).await?
            });
        }
        Ok(found)
    }

    /// In a dialect that has statements, begins one. It sees everything that is committed so far.
    async fn begin_statement(&mut self) {
        let has_statements = {
            let dialect = self.link.dialect.borrow();
            dialect.skips_constraints && !dialect.locked_at.is_empty()
        };
        if has_statements {
            let now = self.link.outbox.timestamp().await;
            self.link.dialect.borrow_mut().for_update_ts = now;
        }
    }

    /// Returns a unique value: `before` plus a new entry.
    fn unique_value(&mut self, before: &str) -> Bytes {
        format!("{before}{}", self.unique_tag()).into()
    }

    /// Encodes a balance as a unique value. Some are long.
    fn encode_balance(&mut self, amount: u64) -> Bytes {
        let width = if self.rng.percent(10) { 300 } else { 0 };
        format!("{amount} {:width$}", self.unique_tag()).into()
    }

    fn unique_tag(&self) -> String {
        self.progress.value_counter.update(|count| count + 1);
        format!("c{}-{} ", self.number, self.progress.value_counter.get())
    }
}

/// Decodes a balance.
pub(super) fn decode_balance(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("clients write text");
    let digits = text.split(' ').next().expect("there is a first part");
    digits.parse().expect("it is a number")
}
