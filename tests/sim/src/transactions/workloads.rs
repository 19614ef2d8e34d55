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
use skerry_client::{CommitMode, Error, Options, Result};

use super::client::{App, Txn};
use super::dialect::Dialect;
use crate::clients::KEYS;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The initial balance of every account.
pub(super) const BALANCE: u64 = 100;

/// Entries of the index.
const ENTRIES: u64 = 2;

/// The number of *strings*: keys reserved for knots and shared locks.
const STRINGS: u64 = 3;

/// The percentage of transactions that read at a future timestamp.
const PROPHETS: u64 = 1;

/// The percentage of transactions that run exactly as the client ships, without a dialect.
const NATIVE: u64 = 25;

/// The percentage of its transactions before which the client that makes backups makes one.
const BACKUPS: u64 = 30;
/// The same for a second client that records the log.
const SECOND_RECORDER: u64 = 10;

/// The lock wait timeout of knots. Long enough that only deadlock detection breaks a cycle within a second.
const LONG_WAIT_MS: (u64, u64) = (2_000, 3_900);

/// The size at which a list starts over. Long values are stored apart from short ones.
const LIST_BYTES_MAX: usize = 330;

/// From here on every second seed uses the empty key. The lower ones that are kept must stay as they were found.
const EMPTY_KEY_SEEDS_FROM: u64 = 2_000_000;

/// The keys and the workload mix of one run.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    pub(super) accounts: Vec<Bytes>,
    pub(super) lists: Vec<Bytes>,
    entries: Vec<Bytes>,
    strings: Vec<Bytes>,
    /// The percentage of transactions that are knots.
    knotted: u64,
    /// The percentage of transactions that write an index entry.
    indexed: u64,
    /// The longest pause between two transactions.
    pause_max: Moment,
    /// The percentage of pessimistic transactions.
    pessimistic: u64,
    /// Whether the run uses pipelining, shared locks and stale reads.
    pub(super) is_modern: bool,
}

impl Profile {
    pub(super) fn of_seed(seed: u64) -> Profile {
        let mut rng = Rng::for_purpose(seed, "errands");
        let accounts = rng.between(3, 6);
        let lists = rng.between(2, 8);
        let all = accounts + lists + ENTRIES + STRINGS;
        let step = KEYS / all;
        let mut keys: Vec<Bytes> =
            (0..all).map(|number| crate::clients::key(number * step)).collect();
        if seed >= EMPTY_KEY_SEEDS_FROM && seed.is_multiple_of(2) {
            keys[0] = Bytes::new();
        }
        rng.shuffle(&mut keys);
        let mut lists = keys.split_off(accounts as usize);
        let strings = lists.split_off(lists.len() - STRINGS as usize);
        let entries = lists.split_off(lists.len() - ENTRIES as usize);
        Profile {
            accounts: keys,
            lists,
            entries,
            strings,
            is_modern: seed.is_multiple_of(3),
            knotted: rng.pick(&[3, 10, 30]).expect("there are several"),
            indexed: rng.pick(&[5, 20, 50]).expect("there are several"),
            pause_max: rng.pick(&[5, 40, 120]).expect("there are several") * MILLISECOND,
            pessimistic: rng.pick(&[20, 50, 80]).expect("there are several"),
        }
    }

    pub(super) fn keys(&self) -> Vec<Bytes> {
        let all = self.accounts.iter().chain(&self.lists).chain(&self.entries);
        all.chain(&self.strings).cloned().collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Open,
    Transfer,
    Audit,
    Scan,
    Append,
    BlindWrite,
    Skew,
    Removal,
    Drain,
    Index,
    Prophecy,
    Knot,
    Share,
}

/// Returns the random number generator for one life of a client.
pub(super) fn rng_of(seed: u64, number: usize, life: u64) -> Rng {
    Rng::for_purpose(splitmix64(seed ^ life << 32) ^ number as u64, "transactions")
}

/// A client's main loop: runs one transaction after another while the run is busy.
pub(super) async fn live(mut app: App, profile: Profile, has_backups: bool, has_hostile: bool) {
    let mut repeats_knot = false;
    loop {
        app.link.outbox.pause(app.rng.between(MILLISECOND, profile.pause_max)).await;
        if has_backups && app.link.shared.is_busy.get() {
            let has_log = app.link.shared.log.borrow().is_on;
            match app.number {
                0 if app.rng.percent(BACKUPS) => super::backups::back_up(&mut app, &profile).await,
                1 if app.link.shared.is_dangerous.get() => {
                    super::deletions::write_and_delete(&mut app).await;
                    super::deletions::delete_under_transaction(&mut app).await;
                }
                2 | 3 if has_log && (app.number == 2 || app.rng.percent(SECOND_RECORDER)) => {
                    super::backup_log::record_for_a_while(&mut app, &profile).await
                }
                2.. => super::raw_pairs::write(&mut app).await,
                _ => {}
            }
        }
        if !app.link.shared.is_busy.get() {
            continue;
        }
        let workload = if repeats_knot { Workload::Knot } else { choose(&mut app.rng, &profile) };
        let Ok(mut txn) = begin(&mut app, &profile, workload).await else { continue };
        if has_hostile {
            super::hostile::visit(&mut app, &txn).await;
        }
        let work = run(&mut app, &profile, workload, &mut txn).await;
        let result = app.end(txn, work).await;
        // Retry a refused knot, such as a deadlock victim.
        repeats_knot = workload == Workload::Knot
            && matches!(result, Err(Error::Conflict(_) | Error::TooOld(_)));
    }
}

/// The last client: resolves all leftover locks by locking each key itself, and then reads everything.
pub(super) async fn close(mut app: App, profile: Profile) {
    for key in profile.keys() {
        while !attempt(&mut app, async |txn| txn.lock(&key).await.map(drop)).await {}
    }
    while !attempt(&mut app, async |txn| txn.scan(&profile.keys(), false).await).await {}
    app.progress.closings.update(|count| count + 1);
}

/// Runs a transaction without a dialect. Returns whether it succeeded.
async fn attempt(app: &mut App, work: impl AsyncFnOnce(&mut Txn) -> Result<()>) -> bool {
    let Ok(mut txn) = app.begin(Options::default(), Dialect::default()).await else { return false };
    let work = work(&mut txn).await;
    app.end(txn, work).await.is_ok()
}

fn choose(rng: &mut Rng, profile: &Profile) -> Workload {
    match rng.below(100) {
        _ if rng.percent(profile.knotted) => Workload::Knot,
        _ if profile.is_modern && rng.percent(25) => Workload::Share,
        _ if rng.percent(profile.indexed) => Workload::Index,
        _ if rng.percent(PROPHETS) => Workload::Prophecy,
        // Some client has to open the bank; trying again does no harm.
        0..5 => Workload::Open,
        5..35 => Workload::Transfer,
        35..46 => Workload::Audit,
        46..50 => Workload::Scan,
        50..65 => Workload::Append,
        65..85 => Workload::BlindWrite,
        85..95 => Workload::Skew,
        95..98 => Workload::Removal,
        _ => Workload::Drain,
    }
}

/// Begins a transaction with random options and a random dialect.
async fn begin(app: &mut App, profile: &Profile, workload: Workload) -> Result<Txn> {
    let rng = &mut app.rng;
    let is_pessimistic =
        matches!(workload, Workload::Knot | Workload::Share) || rng.percent(profile.pessimistic);
    let modes = [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async];
    let mut options = Options {
        commit: rng.pick(&modes).expect("there are several"),
        timeout: Duration::from_secs(5),
        ..Options::default()
    };
    let mut dialect = Dialect::default();
    if !rng.percent(NATIVE) {
        dialect = Dialect::random(rng);
        // Without a new timestamp before the prewrite, only the stores keep a commit above earlier reads.
        options.causal_consistency = true;
        dialect.flushes = profile.is_modern && !is_pessimistic && rng.percent(50);
    }
    if dialect.flushes {
        options.commit = CommitMode::TwoPhase;
    }
    if workload == Workload::Knot {
        dialect.wait_ms = Some(rng.between(LONG_WAIT_MS.0, LONG_WAIT_MS.1));
    } else if rng.percent(30) {
        // Short timeouts make the client give up while its requests are still on their way.
        options.timeout = Duration::from_millis(rng.pick(&[150, 800]).expect("there are two"));
        options.attempt_timeout = Duration::from_millis(rng.between(100, 1_500));
    }
    let mut txn = app.begin(options, dialect).await?;
    txn.is_pessimistic = is_pessimistic;
    let (start_ts, mode) = (txn.start_ts(), options.commit);
    app.link.trace(format!("{start_ts} begins: {workload:?}, {is_pessimistic}, {mode:?}"));
    Ok(txn)
}

async fn run(app: &mut App, profile: &Profile, workload: Workload, txn: &mut Txn) -> Result<()> {
    match workload {
        Workload::Audit => return audit(app, profile, txn).await,
        Workload::Scan => return txn.scan(&profile.keys(), app.rng.percent(50)).await,
        Workload::Drain => return drain(app, profile, txn).await,
        Workload::Prophecy => return prophesy(app, profile, txn).await,
        Workload::Open => open(app, profile, txn).await?,
        Workload::Transfer => transfer(app, profile, txn).await?,
        Workload::Append => append(app, profile, txn).await?,
        Workload::BlindWrite => {
            let keys = app.some(&profile.lists, 3);
            if txn.is_pessimistic {
                // The others are written without a lock, as entries of an index are.
                txn.lock(&keys[0]).await?;
            }
            keys.iter().for_each(|key| txn.put(key, app.value("")));
        }
        Workload::Skew => skew(app, profile, txn).await?,
        Workload::Removal => {
            let keys = app.some(&profile.lists, 1);
            if app.see(txn, &keys).await?[0].is_some() {
                txn.delete(&keys[0]);
            }
        }
        Workload::Index => index(app, profile, txn).await?,
        Workload::Knot => knot(app, profile, txn).await?,
        Workload::Share => share(app, profile, txn).await?,
    }
    if app.rng.percent(10) {
        // Now and then long enough for a heartbeat.
        let span_max = if app.rng.percent(20) { 2 * SECOND } else { SECOND / 2 };
        app.pause(span_max).await;
    }
    if app.rng.percent(40) {
        app.begin_statement().await;
    }
    Ok(())
}

async fn open(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    if app.see(txn, &profile.accounts).await?.iter().all(Option::is_none) {
        profile.accounts.iter().for_each(|key| txn.put(key, app.balance(BALANCE)));
    }
    Ok(())
}

async fn transfer(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, 2);
    let found = app.see(txn, &keys).await?;
    let [Some(from), Some(to)] = &found[..] else { return Ok(()) };
    let (from, to) = (amount(from), amount(to));
    let moved = app.rng.below(20).min(from);
    txn.put(&keys[0], app.balance(from - moved));
    txn.put(&keys[1], app.balance(to + moved));
    Ok(())
}

/// Checks that the total of all accounts has not changed since the bank opened.
async fn audit(app: &mut App, profile: &Profile, txn: &Txn) -> Result<()> {
    let keys = app.shuffled(&profile.accounts, usize::MAX);
    let mut found = Vec::new();
    for key in &keys {
        found.extend(txn.get(key).await?);
    }
    let (open, total) = (found.len(), found.iter().map(|value| amount(value)).sum::<u64>());
    if (open, total) != (0, 0) && (open, total) != (keys.len(), BALANCE * keys.len() as u64) {
        let start_ts = txn.start_ts();
        app.link
            .report_violation(format!("at {start_ts} {open} accounts of {keys:?} have {total}"));
    }
    if app.rng.percent(40) {
        app.pause(3 * SECOND).await;
        txn.get(&keys[0]).await?;
        app.link.count("txn: snapshot read again later");
    }
    Ok(())
}

/// Empties the lists as a queue's consumer would. Its scans teach the stores to skip them, which `old` must not do.
async fn drain(app: &mut App, profile: &Profile, old: &Txn) -> Result<()> {
    let (keys, reverse) = (profile.keys(), app.rng.percent(50));
    let remove = async |txn: &mut Txn| {
        profile.lists.iter().for_each(|key| txn.delete(key));
        Ok(())
    };
    if attempt(app, remove).await {
        for _ in 0..2 {
            attempt(app, async |txn| txn.scan(&keys, reverse).await).await;
        }
    }
    old.scan(&keys, app.rng.percent(50)).await
}

/// Reads at a future timestamp. If a store allowed it, later commits would fall below that read, or be invisible.
async fn prophesy(app: &mut App, profile: &Profile, txn: &Txn) -> Result<()> {
    app.link.dialect.borrow_mut().reads_ahead_ms = app.rng.between(60_000, 600_000);
    match txn.get_unrecorded(&app.some(&profile.lists, 1)[0]).await {
        Err(Error::Invalid(reason)) if reason.contains("has not issued") => {
            app.link.count("txn: read at a future timestamp refused");
            Ok(())
        }
        result => result,
    }
}

async fn append(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let keys = app.some(&profile.lists, 2);
    let found = app.see(txn, &keys).await?;
    for (key, before) in keys.iter().zip(found) {
        let before = before.filter(|before| before.len() < LIST_BYTES_MAX).unwrap_or_default();
        txn.put(key, app.value(std::str::from_utf8(&before).expect("clients write text")));
    }
    // A statement may write keys that it has not locked.
    if txn.is_pessimistic && app.rng.percent(40) {
        txn.put(&app.some(&profile.lists, 1)[0], app.value(""));
    }
    Ok(())
}

async fn skew(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let keys = app.shuffled(&profile.lists, 2);
    for key in &keys {
        txn.get(key).await?;
    }
    if app.rng.percent(50) {
        txn.hold(&keys[1]);
    }
    txn.put(&keys[0], app.value(""));
    Ok(())
}

/// Writes a contended row and an index entry for it. The entry is written as of now, without a lock of its own.
async fn index(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let row = &profile.lists[..1];
    app.see(txn, row).await?;
    if app.rng.percent(50) {
        app.pause(SECOND / 2).await;
    }
    app.begin_statement().await;
    txn.put(&row[0], app.value(""));
    txn.put(&app.some(&profile.entries, 1)[0], app.value(""));
    Ok(())
}

/// Slowly locks keys of several regions in random order, so that clients deadlock.
async fn knot(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let count = app.rng.between(2, STRINGS) as usize;
    for key in app.shuffled(&profile.strings, count) {
        txn.lock(&key).await?;
        app.pause(300 * MILLISECOND).await;
        txn.put(&key, app.value(""));
    }
    Ok(())
}

/// Writes a list while holding a shared lock on a string, as a foreign key check does.
async fn share(app: &mut App, profile: &Profile, txn: &mut Txn) -> Result<()> {
    let (row, parent) = (app.some(&profile.lists, 1).remove(0), &profile.strings[0]);
    app.link.dialect.borrow_mut().shared = Some(parent.clone());
    txn.lock(&row).await?;
    txn.lock(parent).await?;
    app.pause(200 * MILLISECOND).await;
    txn.put(&row, app.value(""));
    Ok(())
}

impl App {
    /// Returns one to `most` of the keys.
    fn some(&mut self, keys: &[Bytes], most: u64) -> Vec<Bytes> {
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
    async fn see(&mut self, txn: &mut Txn, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        if txn.is_pessimistic && self.rng.percent(30) {
            self.link.dialect.borrow_mut().also_lock = keys[1..].to_vec();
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
            let now = self.link.outbox.stamp().await;
            self.link.dialect.borrow_mut().for_update_ts = now;
        }
    }

    /// Returns a unique value: `before` plus a new entry.
    fn value(&mut self, before: &str) -> Bytes {
        format!("{before}{}", self.mark()).into()
    }

    /// Encodes a balance as a unique value. Some are long.
    fn balance(&mut self, amount: u64) -> Bytes {
        let width = if self.rng.percent(10) { 300 } else { 0 };
        format!("{amount} {:width$}", self.mark()).into()
    }

    fn mark(&self) -> String {
        self.progress.values.update(|count| count + 1);
        format!("c{}-{} ", self.number, self.progress.values.get())
    }
}

/// Decodes a balance.
pub(super) fn amount(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("clients write text");
    let digits = text.split(' ').next().expect("there is a first part");
    digits.parse().expect("it is a number")
}
