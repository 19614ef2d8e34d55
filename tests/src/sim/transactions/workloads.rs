//! The workloads of transactional clients: a bank, growing lists, and keys that depend on each other.
//!
//! | workload | reads | writes |
//! | --- | --- | --- |
//! | transfer | two accounts | both, so that their total stays |
//! | audit | all accounts, one of them twice | nothing: the total must be what it was at the beginning |
//! | append | one or two lists | their values with one entry more |
//! | blind write | nothing, but a pessimistic one locks the first | overwrites one to three lists |
//! | skew | two lists | one of them; now and then it holds the other by a lock |
//! | removal | a list | removes it |
//! | index | the first list | that list, and an index entry that it neither reads nor locks |
//! | prophecy | a list, at a future timestamp | nothing; the read must not push commits into the future |
//! | share | a list, and a string under a shared lock | the list |
//! | knot | some strings, locked one by one with pauses and long timeouts, to provoke deadlocks | the same |
//!
//! Every value has a unique part, so a read identifies the write it saw. Keys start with different letters, so that
//! regions are split between them.

use bytes::Bytes;
use skerry_kv::mvcc::{Key, ReadRules};
use skerry_kv::txn::Error;
use skerry_kv::txn::get::Get;
use skerry_kv::txn::pessimistic_lock::LockMode;
use skerry_kv::txn::prewrite::Change;
use skerry_proto::types::Ts;
use skerry_raftstore::time::splitmix64;

use super::client::{Client, Outcome};
use super::percolator::{Stop, Style, Txn};
use crate::sim::chance::Chance;
use crate::sim::clients::KEYS;
use crate::sim::trace::{MILLISECOND, Moment, SECOND};

/// The initial balance of every account.
pub(super) const BALANCE: u64 = 100;

/// Entries of the index.
const ENTRIES: u64 = 2;

/// The number of *strings*: keys reserved for knots and shared locks.
const STRINGS: u64 = 3;

/// The percentage of transactions that read at a future timestamp.
const PROPHETS: u64 = 1;

/// The lock wait timeout of knots. Long enough that only deadlock detection breaks a cycle within a second.
const LONG_PATIENCE: (Moment, Moment) = (2 * SECOND, 4 * SECOND);

/// The size at which a list starts over. Long values are stored apart from short ones.
const LIST_BYTES_MAX: usize = 330;

/// The keys and the workload mix of one run.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    pub(super) accounts: Vec<Key>,
    pub(super) lists: Vec<Key>,
    entries: Vec<Key>,
    strings: Vec<Key>,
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
        let mut chance = Chance::new(seed, "errands");
        let accounts = chance.between(3, 6);
        let lists = chance.between(2, 8);
        let all = accounts + lists + ENTRIES + STRINGS;
        let step = KEYS / all;
        let mut keys: Vec<Key> =
            (0..all).map(|number| Key::of(&crate::sim::clients::key(number * step))).collect();
        chance.shuffle(&mut keys);
        let mut lists = keys.split_off(accounts as usize);
        let strings = lists.split_off(lists.len() - STRINGS as usize);
        let entries = lists.split_off(lists.len() - ENTRIES as usize);
        Profile {
            accounts: keys,
            lists,
            entries,
            strings,
            is_modern: seed.is_multiple_of(3),
            knotted: chance.pick(&[2, 5, 12]).expect("there are several"),
            indexed: chance.pick(&[5, 20, 50]).expect("there are several"),
            pause_max: chance.pick(&[5, 40, 120]).expect("there are several") * MILLISECOND,
            pessimistic: chance.pick(&[20, 50, 80]).expect("there are several"),
        }
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        let all = self.accounts.iter().chain(&self.lists).chain(&self.entries);
        all.chain(&self.strings).cloned().collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Open,
    Transfer,
    Audit,
    Append,
    BlindWrite,
    Skew,
    Removal,
    Index,
    Prophecy,
    Knot,
    Share,
}

/// Returns the random number generator for one life of a client.
pub(super) fn chance_of(seed: u64, number: usize, life: u64) -> Chance {
    Chance::new(splitmix64(seed ^ life << 32) ^ number as u64, "transactions")
}

/// A client's main loop: runs one transaction after another while the run is busy.
pub(super) async fn live(mut client: Client, profile: Profile) {
    let mut again = None;
    loop {
        let pause = client.chance.between(MILLISECOND, profile.pause_max);
        client.outbox.pause(pause).await;
        if !client.shared.is_busy.get() {
            continue;
        }
        let errand = match client.chance.below(100) {
            _ if again.is_some() || client.chance.percent(profile.knotted) => Workload::Knot,
            _ if profile.is_modern && client.chance.percent(25) => Workload::Share,
            _ if client.chance.percent(profile.indexed) => Workload::Index,
            _ if client.chance.percent(PROPHETS) => Workload::Prophecy,
            // Some client has to open the bank; trying again does no harm.
            0..5 => Workload::Open,
            5..35 => Workload::Transfer,
            35..50 => Workload::Audit,
            50..65 => Workload::Append,
            65..85 => Workload::BlindWrite,
            85..95 => Workload::Skew,
            _ => Workload::Removal,
        };
        let is_pessimistic = matches!(errand, Workload::Knot | Workload::Share)
            || client.chance.percent(profile.pessimistic);
        let style = match client.chance.below(3) {
            _ if profile.is_modern && !is_pessimistic && client.chance.percent(50) => {
                Style::Pipelined
            }
            0 => Style::TwoPhases,
            1 => Style::Async,
            _ => Style::OnePhase,
        };
        let mut txn = Txn::begin(&mut client, is_pessimistic, style).await;
        let told = format!("{} begins: {errand:?}, {is_pessimistic}, {style:?}", txn.start_ts);
        client.tell(told);
        let outcome = run(&mut client, &profile, errand, &mut txn).await;
        // Retry a refused knot, such as a deadlock victim.
        again = Some(errand)
            .filter(|errand| *errand == Workload::Knot && outcome == Err(Stop::Refused));
        let told = format!("{} ends: {outcome:?}", txn.start_ts);
        client.tell(told);
        match outcome {
            Ok(()) => client.ended.set(client.ended.get() + 1),
            Err(Stop::Idle) => {
                client.ended.set(client.ended.get() + 1);
                client.roll_back(&txn).await;
            }
            Err(Stop::Refused) => {
                client.count("txn: refused");
                client.ended.set(client.ended.get() + 1);
                client.roll_back(&txn).await;
            }
            Err(Stop::Unknown) => {
                // Do not roll back: it may be committed, by this client or by one that resolves its locks.
                client.count("txn: of unknown outcome");
            }
        }
        client.current.set(Ts::ZERO);
    }
}

/// The last client: resolves all leftover locks and reads everything.
pub(super) async fn close(mut client: Client, profile: Profile) {
    let keys = profile.keys();
    let mut txn = Txn::begin(&mut client, false, Style::TwoPhases).await;
    while client.sweep(&mut txn, &keys).await > 0 {
        client.outbox.pause(SECOND / 2).await;
    }
    let mut last = Txn::begin(&mut client, false, Style::TwoPhases).await;
    for key in &keys {
        while client.read(&mut last, key).await.is_err() {}
    }
    client.ended.set(client.ended.get() + 1);
}

async fn run(
    client: &mut Client,
    profile: &Profile,
    errand: Workload,
    txn: &mut Txn,
) -> Result<(), Stop> {
    match errand {
        Workload::Audit => return audit(client, profile, txn).await,
        Workload::Prophecy => return prophesy(client, profile, txn).await,
        Workload::Open => open(client, profile, txn).await?,
        Workload::Transfer => transfer(client, profile, txn).await?,
        Workload::Append => append(client, profile, txn).await?,
        Workload::BlindWrite => {
            let keys = client.some(&profile.lists, 3);
            if txn.is_pessimistic {
                // The others are written without a lock, as entries of an index are.
                client.lock(txn, &keys[..1]).await?;
            }
            for key in keys {
                let value = client.value("");
                txn.change(key, Change::Put(value.into()));
            }
        }
        Workload::Skew => skew(client, profile, txn).await?,
        Workload::Removal => {
            let key = client.some(&profile.lists, 1).remove(0);
            if client.see(txn, std::slice::from_ref(&key)).await?[0].is_none() {
                return Err(Stop::Idle);
            }
            txn.change(key, Change::Delete);
        }
        Workload::Index => index(client, profile, txn).await?,
        Workload::Knot => knot(client, profile, txn).await?,
        Workload::Share => share(client, profile, txn).await?,
    }
    if txn.is_pessimistic && client.chance.percent(10) {
        client.heart_beat(txn).await;
    }
    if client.chance.percent(10) {
        let span = client.chance.below(SECOND / 2);
        client.outbox.pause(span).await;
    }
    if txn.is_pessimistic && client.chance.percent(40) {
        client.begin_statement(txn).await;
    }
    client.commit(txn).await
}

async fn open(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let found = client.see(txn, &profile.accounts).await?;
    if found.iter().any(Option::is_some) {
        return Err(Stop::Idle);
    }
    for key in &profile.accounts {
        let value = client.balance(BALANCE);
        txn.change(key.clone(), Change::Put(value));
    }
    Ok(())
}

async fn transfer(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let keys = {
        let mut keys = profile.accounts.clone();
        client.chance.shuffle(&mut keys);
        keys.truncate(2);
        keys
    };
    let found = client.see(txn, &keys).await?;
    let [Some(from), Some(to)] = &found[..] else { return Err(Stop::Idle) };
    let (from, to) = (amount(from), amount(to));
    let moved = client.chance.below(20).min(from);
    for (key, amount) in keys.into_iter().zip([from - moved, to + moved]) {
        let value = client.balance(amount);
        txn.change(key, Change::Put(value));
    }
    Ok(())
}

/// Checks that the total of all accounts has not changed since the bank opened.
async fn audit(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let mut keys = profile.accounts.clone();
    client.chance.shuffle(&mut keys);
    let mut found = Vec::new();
    for key in &keys {
        found.push(client.read(txn, key).await?);
    }
    let open = found.iter().flatten().count();
    let total: u64 = found.iter().flatten().map(|value| amount(value)).sum();
    if (open, total) != (0, 0) && (open, total) != (keys.len(), BALANCE * keys.len() as u64) {
        let start_ts = txn.start_ts;
        client.is_wrong(format!("at {start_ts} {open} accounts of {keys:?} have {total}"));
    }
    if client.chance.percent(40) {
        let span = client.chance.below(3 * SECOND);
        client.outbox.pause(span).await;
        client.read(txn, &keys[0]).await?;
        client.count("txn: snapshot read again later");
    }
    Ok(())
}

/// Reads at a future timestamp. If a store allowed it, commits above it would be invisible, which the history shows.
async fn prophesy(client: &mut Client, profile: &Profile, txn: &Txn) -> Result<(), Stop> {
    let key = client.some(&profile.lists, 1).remove(0);
    let ahead_ms = client.chance.between(60_000, 600_000);
    let at = Ts::compose(txn.start_ts.physical_ms() + ahead_ms, 0);
    let came = client.one(&key, |outbox, to| {
        let (context, get) = (to.context(), Get { key: key.clone(), rules: ReadRules::at(at) });
        outbox.send("get", to, move |server| {
            let (store, get) = (server.store(), get.clone());
            Box::pin(async move { store.read(&context, get).await })
        })
    });
    if let Outcome::Error(Error::NotGiven { .. }) = came.await {
        client.count("txn: read at a timestamp that nobody was given refused");
    }
    Err(Stop::Idle)
}

async fn append(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let keys = client.some(&profile.lists, 2);
    let found = client.see(txn, &keys).await?;
    for (key, before) in keys.into_iter().zip(found) {
        let before = before.filter(|before| before.len() < LIST_BYTES_MAX).unwrap_or_default();
        let before = String::from_utf8(before.to_vec()).expect("clients write text");
        let value = client.value(&before);
        txn.change(key, Change::Put(value.into()));
    }
    // A statement may write keys that it has not locked.
    if txn.is_pessimistic && client.chance.percent(40) {
        let key = client.some(&profile.lists, 1).remove(0);
        let value = client.value("");
        txn.change(key, Change::Put(value.into()));
    }
    Ok(())
}

async fn skew(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let keys = {
        let mut keys = profile.lists.clone();
        client.chance.shuffle(&mut keys);
        keys.truncate(2);
        keys
    };
    let mut found = Vec::new();
    for key in &keys {
        found.push(client.read(txn, key).await?);
    }
    let value = client.value("");
    if client.chance.percent(50) && !txn.is_pessimistic {
        txn.change(keys[1].clone(), Change::Lock);
    }
    txn.change(keys[0].clone(), Change::Put(value.into()));
    Ok(())
}

/// Writes a contended row and an index entry for it. The entry is written as of now, without a lock of its own.
async fn index(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let row = profile.lists[..1].to_vec();
    client.see(txn, &row).await?;
    if client.chance.percent(50) {
        let span = client.chance.below(SECOND / 2);
        client.outbox.pause(span).await;
    }
    if txn.is_pessimistic {
        client.begin_statement(txn).await;
    }
    for key in row.into_iter().chain(client.some(&profile.entries, 1)) {
        let value = client.value("");
        txn.change(key, Change::Put(value.into()));
    }
    Ok(())
}

/// Slowly locks keys of several regions in random order, so that clients deadlock.
async fn knot(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let mut keys = profile.strings.clone();
    client.chance.shuffle(&mut keys);
    keys.truncate(client.chance.between(2, STRINGS) as usize);
    txn.patience = LONG_PATIENCE;
    for key in keys {
        client.lock(txn, std::slice::from_ref(&key)).await?;
        let span = client.chance.below(300 * MILLISECOND);
        client.outbox.pause(span).await;
        let value = client.value("");
        txn.change(key, Change::Put(value.into()));
    }
    Ok(())
}

/// Writes a list while holding a shared lock on a string, as a foreign key check does.
async fn share(client: &mut Client, profile: &Profile, txn: &mut Txn) -> Result<(), Stop> {
    let row = client.some(&profile.lists, 1);
    client.lock(txn, &row).await?;
    client.lock_as(txn, &profile.strings[..1], LockMode::SHARED).await?;
    let span = client.chance.below(200 * MILLISECOND);
    client.outbox.pause(span).await;
    txn.change(row[0].clone(), Change::Put(client.value("").into()));
    txn.change(profile.strings[0].clone(), Change::SharedLock);
    Ok(())
}

impl Client {
    /// One to `most` of the keys.
    pub(super) fn some(&mut self, keys: &[Key], most: u64) -> Vec<Key> {
        let mut keys = keys.to_vec();
        self.chance.shuffle(&mut keys);
        keys.truncate(self.chance.between(1, most) as usize);
        keys
    }

    /// Returns the values of keys that are about to be written. An optimistic transaction reads them; a pessimistic one
    /// locks them, one by one or all at once.
    async fn see(&mut self, txn: &mut Txn, keys: &[Key]) -> Result<Vec<Option<Bytes>>, Stop> {
        if txn.is_pessimistic && self.chance.percent(30) {
            return self.lock(txn, keys).await;
        }
        let mut found = Vec::new();
        for key in keys {
            found.push(match txn.is_pessimistic {
                true => self.lock(txn, std::slice::from_ref(key)).await?.remove(0),
                false => self.read(txn, key).await?,
            });
        }
        Ok(found)
    }

    /// Returns a unique value: `before` plus a new entry.
    pub(super) fn value(&mut self, before: &str) -> String {
        self.values.set(self.values.get() + 1);
        format!("{before}c{}-{} ", self.number, self.values.get())
    }

    /// Encodes a balance as a unique value. Some are long.
    pub(super) fn balance(&mut self, amount: u64) -> Bytes {
        let width = if self.chance.percent(10) { 300 } else { 0 };
        let mark = self.value("");
        format!("{amount} {mark:width$}").into()
    }
}

/// Decodes a balance.
pub(super) fn amount(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("clients write text");
    let digits = text.split(' ').next().expect("there is a first part");
    digits.parse().expect("it is a number")
}
