//! The workloads of transactional clients: a bank, growing lists, and keys that depend on each other.
//!
//! | workload | reads | writes |
//! | --- | --- | --- |
//! | transfer | two accounts | both, keeping their total |
//! | audit | all accounts, one of them twice | nothing; the total must equal the initial total |
//! | scan | all keys, in either direction | nothing |
//! | append | one or two lists | the same lists, each with one more entry |
//! | blind write | nothing, but a pessimistic one locks its first key | one to three lists |
//! | write skew | two lists | one of them; sometimes it also locks the other |
//! | removal | a list | deletes that list |
//! | drain | all keys, both after its deletions and at an earlier snapshot | deletes all lists |
//! | index | the first list | that list, and an index entry that it neither reads nor locks |
//! | future read | a list, at a future timestamp | nothing; the read must not push commits into the future |
//! | shared lock | a list, and a lock key under a shared lock | the list |
//! | deadlock | some lock keys, locked one by one with pauses and long timeouts | the same keys |
//!
//! Every value has a unique part, so a read identifies the write it saw. Keys start with different letters, so that
//! regions are split between them.
//!
//! These workloads run with snapshot isolation, like the clients whose dialects they use. In a run with
//! [`serializable`] transactions, they compete with those for the lists.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_base::time::splitmix64;
use skerry_client::{CommitMode, Error, ErrorKind, Isolation, Options, Result};

use super::client::{App, Txn};
use super::dialect::Dialect;
use super::transport::ClientLink;
use super::{backup_log, backups, deletions, hostile, raw_pairs, serializable};
use crate::Settings;
use crate::clients::KEYS;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The initial balance of every account.
pub(super) const INITIAL_BALANCE: u64 = 100;

/// The number of keys that serve as index entries.
const INDEX_ENTRIES: u64 = 2;

/// The number of *lock keys*, which are reserved for the deadlock and shared lock workloads.
const LOCK_KEYS: u64 = 3;

/// The percentage of transactions that read at a future timestamp.
const FUTURE_READ_PERCENT: u64 = 1;

/// The percentage of transactions that run exactly as the client ships, without a dialect.
const NO_DIALECT_PERCENT: u64 = 25;

/// The chance that the backup client makes a backup before a transaction.
const BACKUP_PERCENT: u64 = 30;

/// The chance that a second client records the backup log before a transaction.
const SECOND_RECORDER_PERCENT: u64 = 10;

/// The bounds of the lock wait timeout in the deadlock workload. It is so long that only deadlock detection can break
/// a cycle within a second.
const DEADLOCK_WAIT_MS_MIN: u64 = 2_000;
const DEADLOCK_WAIT_MS_MAX: u64 = 3_900;

/// The size at which a list starts over. Long values are stored apart from short ones.
const LIST_BYTES_MAX: usize = 330;

/// The keys and the workload mix of one run.
#[derive(Clone, Debug)]
pub(super) struct WorkloadProfile {
    pub(super) accounts: Vec<Bytes>,
    pub(super) lists: Vec<Bytes>,
    index_entries: Vec<Bytes>,
    lock_keys: Vec<Bytes>,
    /// The percentage of transactions that try to provoke a deadlock.
    deadlock_percent: u64,
    /// The percentage of transactions that write an index entry.
    index_percent: u64,
    /// The longest pause between two transactions.
    pause_max: Moment,
    /// The percentage of pessimistic transactions.
    pessimistic_percent: u64,
    /// Whether the run uses pipelining, shared locks and stale reads.
    pub(super) has_extended_features: bool,
    /// The mix of serializable transactions, in a run that has them.
    serializable: Option<serializable::Mix>,
    /// The counters of the workloads and modes that the run does without.
    disabled: BTreeSet<&'static str>,
}

impl WorkloadProfile {
    pub(super) fn new(settings: &Settings) -> WorkloadProfile {
        let mut rng = Rng::for_purpose(settings.seed, "errands");
        let account_count = rng.between(3, 6);
        let list_count = rng.between(2, 8);
        let key_count = account_count + list_count + INDEX_ENTRIES + LOCK_KEYS;
        let step = KEYS / key_count;
        let mut keys: Vec<Bytes> = if settings.serializable {
            // The lists are replaced below. No other key may lie between them, because their ranges get deleted.
            (KEYS - key_count..KEYS).map(crate::clients::key).collect()
        } else {
            (0..key_count).map(|number| crate::clients::key(number * step)).collect()
        };
        if settings.empty_key {
            keys[0] = Bytes::new();
        }

        rng.shuffle(&mut keys);
        let mut lists = keys.split_off(account_count as usize);
        let lock_keys = lists.split_off(lists.len() - LOCK_KEYS as usize);
        let index_entries = lists.split_off(lists.len() - INDEX_ENTRIES as usize);
        let serializable = settings.serializable.then(|| serializable::Mix::draw(settings.seed));
        if let Some(mix) = &serializable {
            lists = mix.keys.clone();
        }

        WorkloadProfile {
            accounts: keys,
            lists,
            index_entries,
            lock_keys,
            serializable,
            has_extended_features: settings.extended_transactions,
            disabled: settings.disabled.clone(),
            deadlock_percent: rng.choose(&[3, 10, 30]).expect("the list is not empty"),
            index_percent: rng.choose(&[5, 20, 50]).expect("the list is not empty"),
            pause_max: rng.choose(&[5, 40, 120]).expect("the list is not empty") * MILLISECOND,
            pessimistic_percent: rng.choose(&[20, 50, 80]).expect("the list is not empty"),
        }
    }

    /// Returns whether a workload or mode is enabled in this run, and if so counts one occurrence.
    pub(super) fn count_if_enabled(&self, link: &ClientLink, name: &'static str) -> bool {
        let is_enabled = !self.disabled.contains(name);
        if is_enabled {
            link.count(name);
        }
        is_enabled
    }

    /// Returns all keys that the workloads use.
    pub(super) fn keys(&self) -> Vec<Bytes> {
        let keys = self.accounts.iter().chain(&self.lists).chain(&self.index_entries);
        keys.chain(&self.lock_keys).cloned().collect()
    }
}

/// A kind of transaction. The table at the top of this file describes them.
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

impl Workload {
    /// Returns the name of the workload's counter.
    fn name(self) -> &'static str {
        match self {
            Workload::OpenAccounts => "workload: open accounts",
            Workload::Transfer => "workload: transfer",
            Workload::Audit => "workload: audit",
            Workload::Scan => "workload: scan",
            Workload::Append => "workload: append",
            Workload::BlindWrite => "workload: blind write",
            Workload::WriteSkew => "workload: write skew",
            Workload::Removal => "workload: removal",
            Workload::Drain => "workload: drain",
            Workload::Index => "workload: index",
            Workload::FutureRead => "workload: future read",
            Workload::Deadlock => "workload: deadlock",
            Workload::SharedLock => "workload: shared lock",
        }
    }
}

/// Returns the random number generator for one incarnation of a client.
pub(super) fn client_rng(seed: u64, number: usize, incarnation: u64) -> Rng {
    Rng::for_purpose(splitmix64(seed ^ incarnation << 32) ^ number as u64, "transactions")
}

/// A client's main loop: runs one transaction after another while clients are active.
pub(super) async fn run_client(
    mut app: App,
    profile: WorkloadProfile,
    has_backups: bool,
    has_hostile: bool,
) {
    let mut retries_deadlock = false;
    loop {
        app.link.outbox.sleep(app.rng.between(MILLISECOND, profile.pause_max)).await;
        if has_backups && app.link.shared.has_active_clients.get() {
            run_backup_role(&mut app, &profile).await;
        }
        if !app.link.shared.has_active_clients.get() {
            // Keep the client, whose last transaction may still be finishing in the background.
            return std::future::pending().await;
        }

        if let Some(mix) = &profile.serializable
            && app.rng.percent(mix.program_percent)
        {
            serializable::run_program(&mut app, &profile, mix).await;
            continue;
        }

        let workload = if retries_deadlock {
            Workload::Deadlock
        } else {
            choose_enabled_workload(&mut app, &profile)
        };
        let Ok(mut txn) = begin(&mut app, &profile, workload).await else { continue };
        if has_hostile {
            hostile::maybe_read_key(&mut app, &txn).await;
        }
        let work_result = run_workload(&mut app, &profile, workload, &mut txn).await;
        let result = app.finish(txn, work_result).await;

        // An application retries a transaction that was refused, for example as a deadlock victim.
        retries_deadlock = workload == Workload::Deadlock
            && matches!(result, Err(Error::Conflict(_) | Error::TooOld(_)));
    }
}

/// Does a client's extra work in a run with backups. Client 0 makes backups, client 1 deletes ranges, clients 2 and 3
/// may record the backup log, and all others write raw keys.
async fn run_backup_role(app: &mut App, profile: &WorkloadProfile) {
    let has_log = app.link.shared.backup_log.borrow().is_enabled;
    match app.number {
        0 if app.rng.percent(BACKUP_PERCENT) => backups::back_up(app, profile).await,
        1 if app.link.shared.is_fault_phase.get() => {
            deletions::write_and_delete(app).await;
            deletions::delete_during_transaction(app).await;
        }
        2 if has_log => backup_log::record_for_a_while(app, profile).await,
        3 if has_log && app.rng.percent(SECOND_RECORDER_PERCENT) => {
            backup_log::record_for_a_while(app, profile).await;
        }
        2.. => raw_pairs::write(app).await,
        _ => {}
    }
}

/// Runs the final client, which resolves all leftover locks by locking each key itself, and then reads all keys.
/// In a run with serializable transactions, it first commits one that writes inside a range which it has scanned.
pub(super) async fn run_final_client(mut app: App, profile: WorkloadProfile) {
    if profile.serializable.is_some() && app.progress.final_reads.get() == 0 {
        while serializable::write_inside_scan(&mut app, &profile).await.is_err() {}
    }

    for key in profile.keys() {
        while !try_transaction(&mut app, async |txn| txn.lock(&key).await.map(drop)).await {}
    }
    while !try_transaction(&mut app, async |txn| txn.scan(&profile.keys(), false).await).await {}
    app.progress.final_reads.update(|count| count + 1);
}

/// Runs a transaction without a dialect. Returns whether it succeeded.
async fn try_transaction(app: &mut App, work: impl AsyncFnOnce(&mut Txn) -> Result<()>) -> bool {
    let Ok(mut txn) = app.begin(Options::default(), Dialect::default()).await else { return false };
    let work_result = work(&mut txn).await;
    app.finish(txn, work_result).await.is_ok()
}

/// Picks a random workload that is enabled. `OpenAccounts` always is.
fn choose_enabled_workload(app: &mut App, profile: &WorkloadProfile) -> Workload {
    loop {
        let workload = choose_workload(&mut app.rng, profile);
        if profile.count_if_enabled(&app.link, workload.name()) {
            return workload;
        }
    }
}

/// Picks a random workload. Those with a percentage of their own take precedence over the fixed mix.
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

/// Picks a random commit mode that is enabled. Two-phase commit always is.
pub(super) fn choose_commit_mode(
    rng: &mut Rng,
    profile: &WorkloadProfile,
    link: &ClientLink,
) -> CommitMode {
    let is_enabled = |name| profile.count_if_enabled(link, name);
    let modes = [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async];
    match rng.choose(&modes).expect("the list is not empty") {
        CommitMode::OnePhase if is_enabled("workload: one-phase commit") => CommitMode::OnePhase,
        CommitMode::Async if is_enabled("workload: async commit") => CommitMode::Async,
        _ => CommitMode::TwoPhase,
    }
}

/// Begins a transaction with random options and a random dialect.
async fn begin(app: &mut App, profile: &WorkloadProfile, workload: Workload) -> Result<Txn> {
    let is_enabled = |name| profile.count_if_enabled(&app.link, name);
    let rng = &mut app.rng;
    let is_pessimistic = matches!(workload, Workload::Deadlock | Workload::SharedLock)
        || (rng.percent(profile.pessimistic_percent)
            && is_enabled("workload: pessimistic locking"));
    let mut options = Options::default()
        .with_isolation(Isolation::Snapshot)
        .with_commit(choose_commit_mode(rng, profile, &app.link))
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
        dialect.wait_ms = Some(rng.between(DEADLOCK_WAIT_MS_MIN, DEADLOCK_WAIT_MS_MAX));
    } else if rng.percent(30) {
        // Short timeouts make the client give up while its requests are still on their way.
        options.timeout =
            Duration::from_millis(rng.choose(&[150, 800]).expect("the list is not empty"));
        options.attempt_timeout = Duration::from_millis(rng.between(100, 1_500));
    }

    let mut txn = app.begin(options, dialect).await?;
    txn.is_pessimistic = is_pessimistic;
    let start_ts = txn.start_ts();
    let mode = options.commit;
    app.link.trace(|| {
        format!("{start_ts} begins: {workload:?}, {mode:?}, pessimistic: {is_pessimistic}")
    });
    Ok(txn)
}

/// Runs the reads of a workload and buffers its writes. The caller commits.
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
                // The other keys are written without a lock, like index entries.
                txn.lock(&keys[0]).await?;
            }
            for key in &keys {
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
        // Some pauses are long enough for the client to send a transaction heartbeat.
        let pause_max = if app.rng.percent(20) { 2 * SECOND } else { SECOND / 2 };
        app.sleep_up_to(pause_max).await;
    }
    if app.rng.percent(40) {
        app.begin_statement().await;
    }
    Ok(())
}

/// Gives every account its initial balance, unless the accounts exist already.
async fn open_accounts(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    if app.read_for_write(txn, &profile.accounts).await?.iter().all(Option::is_none) {
        for key in &profile.accounts {
            txn.put(key, app.encode_balance(INITIAL_BALANCE));
        }
    }
    Ok(())
}

/// Moves a random amount between two accounts.
async fn transfer(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, 2);
    if profile.has_extended_features && txn.is_pessimistic && app.rng.percent(30) {
        lock_after_reading(app, txn, &keys[0]).await?;
    }

    let balances = app.read_for_write(txn, &keys).await?;
    let [Some(from), Some(to)] = &balances[..] else { return Ok(()) };
    let from = decode_balance(from);
    let to = decode_balance(to);

    let amount = app.rng.below(20).min(from);
    txn.put(&keys[0], app.encode_balance(from - amount));
    txn.put(&keys[1], app.encode_balance(to + amount));
    Ok(())
}

/// Reads a key and then locks it. The lock may fail, but must not succeed with another value.
async fn lock_after_reading(app: &mut App, txn: &mut Txn, key: &Bytes) -> Result<()> {
    let read = txn.get(key).await?;
    app.sleep_up_to(SECOND / 10).await;
    let locked = txn.lock(key).await?;

    if locked != read {
        let start_ts = txn.start_ts();
        app.link.report_violation(format!("{start_ts} read {read:?}, and then locked {locked:?}"));
    }
    Ok(())
}

/// Checks that the total of all accounts has not changed since the bank opened.
async fn audit(app: &mut App, profile: &WorkloadProfile, txn: &Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, usize::MAX);
    let mut balances = Vec::new();
    for key in &keys {
        balances.extend(txn.get(key).await?);
    }

    let count = balances.len();
    let total: u64 = balances.iter().map(|value| decode_balance(value)).sum();
    let is_balanced = count == keys.len() && total == INITIAL_BALANCE * keys.len() as u64;
    // No account exists before the bank has opened.
    if count > 0 && !is_balanced {
        let start_ts = txn.start_ts();
        app.link.report_violation(format!(
            "at {start_ts}, {count} of the accounts {keys:?} exist, with a total of {total}"
        ));
    }

    if app.rng.percent(40) {
        app.sleep_up_to(3 * SECOND).await;
        txn.get(&keys[0]).await?;
        app.link.count("txn: snapshot read again later");
    }
    Ok(())
}

/// Deletes the lists in a new transaction, as a queue's consumer would. Later scans teach the stores to skip the
/// emptied ranges, but `older_txn` must still see the lists.
async fn drain(app: &mut App, profile: &WorkloadProfile, older_txn: &Txn) -> Result<()> {
    let keys = profile.keys();
    let reverse = app.rng.percent(50);
    let delete_lists = async |txn: &mut Txn| {
        for key in &profile.lists {
            txn.delete(key);
        }
        Ok(())
    };
    if try_transaction(app, delete_lists).await {
        for _ in 0..2 {
            try_transaction(app, async |txn| txn.scan(&keys, reverse).await).await;
        }
    }
    older_txn.scan(&keys, app.rng.percent(50)).await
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

/// Appends an entry to one or two lists.
async fn append(app: &mut App, profile: &WorkloadProfile, txn: &mut Txn) -> Result<()> {
    let keys = app.pick_keys(&profile.lists, 2);
    let lists = app.read_for_write(txn, &keys).await?;
    for (key, list) in keys.iter().zip(lists) {
        let list = list.filter(|list| list.len() < LIST_BYTES_MAX).unwrap_or_default();
        txn.put(key, app.unique_value(std::str::from_utf8(&list).expect("clients write text")));
    }

    // A statement may write keys that it has not locked.
    if txn.is_pessimistic && app.rng.percent(40) {
        txn.put(&app.pick_keys(&profile.lists, 1)[0], app.unique_value(""));
    }
    Ok(())
}

/// Reads two lists and writes only the first, which snapshot isolation allows even if the second has changed.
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

/// Writes a contended row and an index entry for it. The entry is written in a new statement, without a lock.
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

/// Writes a list while holding a shared lock on another key, as a foreign key check does.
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
    /// Returns between one and `count_max` of the keys, in random order.
    pub(super) fn pick_keys(&mut self, keys: &[Bytes], count_max: u64) -> Vec<Bytes> {
        let count = self.rng.between(1, count_max) as usize;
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

        let mut values = Vec::new();
        for key in keys {
            let value =
                if txn.is_pessimistic { txn.lock(key).await? } else { txn.get(key).await? };
            values.push(value);
        }
        Ok(values)
    }

    /// Begins a new statement if the dialect has statements. The statement sees everything committed so far.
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

    /// Returns `prefix` followed by a unique tag.
    pub(super) fn unique_value(&mut self, prefix: &str) -> Bytes {
        format!("{prefix}{}", self.unique_tag()).into()
    }

    /// Encodes a balance as a unique value. Some values are padded, so that they are stored apart from their records.
    fn encode_balance(&mut self, amount: u64) -> Bytes {
        let width = if self.rng.percent(10) { 300 } else { 0 };
        format!("{amount} {:width$}", self.unique_tag()).into()
    }

    /// Returns a text that no other write of this run uses.
    fn unique_tag(&self) -> String {
        self.progress.value_counter.update(|count| count + 1);
        format!("c{}-{} ", self.number, self.progress.value_counter.get())
    }
}

/// Decodes a balance.
pub(super) fn decode_balance(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("clients write text");
    let digits = text.split(' ').next().expect("split yields at least one part");
    digits.parse().expect("a balance begins with a number")
}
