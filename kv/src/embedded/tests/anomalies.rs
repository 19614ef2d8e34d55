//! The anomalies of weak isolation levels, each provoked by one interleaving of transactions on bank accounts.
//!
//! The names are those of Adya's thesis and of Bailis et al., and the selection is that of Kleppmann's Hermitage.
//! Serializable transactions prevent all of them. Two controls show that each scenario can detect its anomaly: snapshot
//! isolation admits the kinds of write skew, and without transactions all of them occur.

use self::Account::{Ann, Bob, Cat, Dan};
use super::*;

/// Runs an interleaving, and returns whether the anomaly has occurred.
type Scenario = fn(&Bank) -> bool;

const PREVENTED_BY_SNAPSHOT_ISOLATION: [(&str, Scenario); 11] = [
    ("G0", write_cycle),
    ("G1a", aborted_read),
    ("G1b", intermediate_read),
    ("G1c", circular_information_flow),
    ("OTV", observed_transaction_vanishes),
    ("PMP", predicate_many_preceders),
    ("PMP with a write predicate", predicate_many_preceders_in_a_write),
    ("P4", lost_update),
    ("G-single", read_skew),
    ("G-single with predicates", read_skew_between_predicates),
    ("G-single with a write predicate", read_skew_in_a_write),
];

const ADMITTED_BY_SNAPSHOT_ISOLATION: [(&str, Scenario); 4] = [
    ("G2-item", write_skew),
    ("G2-item on missing keys", write_skew_on_missing_keys),
    ("G2", write_skew_on_a_predicate),
    ("G2 with two anti-dependencies", read_only_anomaly),
];

#[test]
fn serializable_transactions_prevent_every_anomaly() {
    for commit in [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async] {
        let options = Options::default().with_commit(commit);
        assert_anomalies(Some(options), &[]);
    }
}

#[test]
fn snapshot_isolation_admits_only_write_skew() {
    let options = Options::default().with_isolation(Isolation::Snapshot);
    assert_anomalies(Some(options), &ADMITTED_BY_SNAPSHOT_ISOLATION);
}

#[test]
fn every_anomaly_occurs_without_transactions() {
    assert_anomalies(None, &all_anomalies());
}

fn all_anomalies() -> Vec<(&'static str, Scenario)> {
    PREVENTED_BY_SNAPSHOT_ISOLATION.into_iter().chain(ADMITTED_BY_SNAPSHOT_ISOLATION).collect()
}

/// Runs all scenarios within one region and across two, and checks that exactly the expected anomalies occur.
fn assert_anomalies(options: Option<Options>, expected: &[(&str, Scenario)]) {
    let expected: Vec<&str> = expected.iter().map(|(name, _)| *name).collect();
    let directory = temp_directory();
    let db = open(&directory);

    for layout in [Layout::OneRegion, Layout::TwoRegions] {
        let bank = Bank { db: &db, options, layout };
        let mut occurred = Vec::new();
        for (name, scenario) in all_anomalies() {
            bank.reset();
            if scenario(&bank) {
                occurred.push(name);
            }
        }
        assert_eq!(occurred, expected, "in {layout:?} with {options:?}");
    }
}

// ---- The scenarios. Each begins with 100 in Ann's account and 200 in Bob's. -------------------------

/// Each of two transactions overwrites one of the other's writes.
fn write_cycle(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    first.put(Ann, 1);
    second.put(Ann, 2);
    second.put(Bob, 2);
    first.put(Bob, 1);
    first.commit();
    second.try_commit();

    bank.balance(Ann) != bank.balance(Bob)
}

/// A transaction reads a write that is rolled back.
fn aborted_read(bank: &Bank) -> bool {
    let [mut writer, reader] = bank.sessions();
    writer.put(Ann, 1);
    let before = reader.get(Ann);
    writer.rollback();
    let after = reader.get(Ann);
    reader.commit();

    [before, after, bank.balance(Ann)].contains(&Some(1))
}

/// A transaction reads a value that its writer replaces before it commits.
fn intermediate_read(bank: &Bank) -> bool {
    let [mut writer, reader] = bank.sessions();
    writer.put(Ann, 1);
    let before = reader.get(Ann);
    writer.put(Ann, 2);
    writer.commit();
    let after = reader.get(Ann);
    reader.commit();

    [before, after, bank.balance(Ann)].contains(&Some(1))
}

/// Each of two transactions reads the other's write.
fn circular_information_flow(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    first.put(Ann, 1);
    second.put(Bob, 2);
    let seen = [second.get(Ann), first.get(Bob)];
    first.commit();
    second.try_commit();

    seen == [Some(1), Some(2)]
}

/// A reader sees one write of a transaction, and then a value that the same transaction has overwritten.
fn observed_transaction_vanishes(bank: &Bank) -> bool {
    let [mut first] = bank.sessions();
    first.put(Ann, 1);
    first.put(Bob, 1);
    first.commit();

    let [mut second, reader] = bank.sessions();
    second.put(Ann, 2);
    let mut seen = vec![reader.get(Ann), reader.get(Bob)];
    second.put(Bob, 2);
    second.commit();
    seen.extend([reader.get(Ann), reader.get(Bob)]);
    reader.commit();

    !seen.is_sorted()
}

/// The same query returns a new account the second time.
fn predicate_many_preceders(bank: &Bank) -> bool {
    let [reader, mut writer] = bank.sessions();
    let before = reader.select(|balance| balance > 250);
    writer.put(Cat, 300);
    writer.commit();
    let after = reader.select(|balance| balance > 250);
    reader.commit();

    before != after
}

/// One transaction adds 100 to every account, while another closes those that hold 200.
fn predicate_many_preceders_in_a_write(bank: &Bank) -> bool {
    let [mut payer, mut closer] = bank.sessions();
    let to_close = closer.select(|balance| balance == 200);
    for (account, balance) in payer.select(|_| true) {
        payer.put(account, balance + 100);
    }
    payer.commit();
    for (account, _) in to_close {
        closer.delete(account);
    }
    closer.try_commit();

    // The payer has seen Bob's account, so the closer comes second, and would have to close Ann's instead.
    bank.balance(Bob).is_none()
}

/// Two deposits commit, but one overwrites the other.
fn lost_update(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    let first_balance = first.get(Ann).unwrap();
    let second_balance = second.get(Ann).unwrap();
    first.put(Ann, first_balance + 10);
    second.put(Ann, second_balance + 10);
    first.commit();

    second.try_commit() && bank.balance(Ann) != Some(120)
}

/// An audit reads one account before a transfer, and the other after it.
fn read_skew(bank: &Bank) -> bool {
    let [auditor] = bank.sessions();
    let ann = auditor.get(Ann).unwrap();
    bank.transfer(Bob, Ann, 30);
    let bob = auditor.get(Bob).unwrap();
    auditor.commit();

    ann + bob != 300
}

/// The same, for an audit that finds the accounts by their balances.
fn read_skew_between_predicates(bank: &Bank) -> bool {
    let [auditor] = bank.sessions();
    let mut accounts = auditor.select(|balance| balance < 150);
    bank.transfer(Bob, Ann, 30);
    accounts.extend(auditor.select(|balance| balance >= 150));
    auditor.commit();

    accounts.iter().map(|(_, balance)| balance).sum::<i32>() != 300
}

/// A transaction reads an account before a transfer, and deletes one that the transfer has written.
fn read_skew_in_a_write(bank: &Bank) -> bool {
    let [mut closer] = bank.sessions();
    let ann = closer.get(Ann);
    bank.transfer(Bob, Ann, 30);
    for (account, _) in closer.select(|balance| balance >= 150) {
        closer.delete(account);
    }
    closer.try_commit();

    ann == Some(100) && bank.balance(Bob).is_none()
}

/// Ann and Bob each withdraw 250 from their own account, after checking that both together cover it.
fn write_skew(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    assert_eq!([first.get(Ann), first.get(Bob)], [Some(100), Some(200)]);
    assert_eq!([second.get(Ann), second.get(Bob)], [Some(100), Some(200)]);
    first.put(Ann, 100 - 250);
    second.put(Bob, 200 - 250);
    first.commit();
    second.try_commit();

    bank.balance(Ann).unwrap() + bank.balance(Bob).unwrap() < 0
}

/// Cat and Dan each open an account, after checking that the other has none.
fn write_skew_on_missing_keys(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    assert_eq!([first.get(Dan), second.get(Cat)], [None, None]);
    first.put(Cat, 1);
    second.put(Dan, 2);
    first.commit();
    second.try_commit();

    bank.balance(Cat).is_some() && bank.balance(Dan).is_some()
}

/// Cat and Dan each open a large account, after checking that there is no large one.
fn write_skew_on_a_predicate(bank: &Bank) -> bool {
    let [mut first, mut second] = bank.sessions();
    assert_eq!(first.select(|balance| balance > 250), []);
    assert_eq!(second.select(|balance| balance > 250), []);
    first.put(Cat, 300);
    second.put(Dan, 400);
    first.commit();
    second.try_commit();

    bank.balance(Cat).is_some() && bank.balance(Dan).is_some()
}

/// A withdrawal misses a deposit, so it comes first. But an audit sees the deposit without the withdrawal.
fn read_only_anomaly(bank: &Bank) -> bool {
    let [mut withdrawal, mut deposit] = bank.sessions();
    assert_eq!(withdrawal.select(|_| true), [(Ann, 100), (Bob, 200)]);
    deposit.put(Bob, deposit.get(Bob).unwrap() + 50);
    deposit.commit();

    let [auditor] = bank.sessions();
    assert_eq!(auditor.select(|_| true), [(Ann, 100), (Bob, 250)]);
    auditor.commit();

    withdrawal.put(Ann, 0);
    withdrawal.try_commit();
    bank.balance(Ann) == Some(0)
}

// ---- The bank ---------------------------------------------------------------------------------------

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Account {
    Ann,
    Bob,
    Cat,
    Dan,
}

const ACCOUNTS: [Account; 4] = [Ann, Bob, Cat, Dan];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    OneRegion,
    /// Bob's and Dan's accounts are in the second region.
    TwoRegions,
}

struct Bank<'a> {
    db: &'a Db,
    /// The options of a session's transaction. With `None`, each of its calls commits by itself.
    options: Option<Options>,
    layout: Layout,
}

impl Bank<'_> {
    fn key(&self, account: Account) -> Vec<u8> {
        let is_in_second_region = self.layout == Layout::TwoRegions && matches!(account, Bob | Dan);
        let prefix: &[u8] = if is_in_second_region { &[0xFF; 12] } else { b"account/" };
        [prefix, &[account as u8]].concat()
    }

    fn all_accounts(&self) -> Scan {
        match self.layout {
            Layout::OneRegion => Scan::prefix("account/"),
            Layout::TwoRegions => Scan::default(),
        }
    }

    fn reset(&self) {
        let reset = self.db.transaction(|txn| {
            for (key, _) in txn.scan(.., 100)? {
                txn.delete(key)?;
            }
            txn.put(self.key(Ann), "100")?;
            txn.put(self.key(Bob), "200")
        });
        reset.unwrap();
    }

    /// Begins transactions, from the oldest to the youngest.
    fn sessions<const COUNT: usize>(&self) -> [Session<'_>; COUNT] {
        let begin = |options| self.db.with_options(options).begin().unwrap();
        std::array::from_fn(|_| Session { bank: self, txn: self.options.map(begin) })
    }

    /// Returns the latest committed balance.
    fn balance(&self, account: Account) -> Option<i32> {
        Session { bank: self, txn: None }.get(account)
    }

    fn transfer(&self, from: Account, to: Account, amount: i32) {
        let [mut session] = self.sessions();
        session.put(from, session.get(from).unwrap() - amount);
        session.put(to, session.get(to).unwrap() + amount);
        session.commit();
    }
}

/// One transaction, or a series of calls without one.
struct Session<'a> {
    bank: &'a Bank<'a>,
    txn: Option<Transaction>,
}

impl Session<'_> {
    fn get(&self, account: Account) -> Option<i32> {
        self.read(|txn| txn.get(self.bank.key(account))).as_deref().map(parse_balance)
    }

    /// Scans all accounts, and returns those whose balance matches.
    fn select(&self, matches: impl Fn(i32) -> bool) -> Vec<(Account, i32)> {
        let pairs = self.read(|txn| txn.scan(self.bank.all_accounts(), 100));
        let account = |key: &[u8]| ACCOUNTS[usize::from(*key.last().unwrap())];
        let accounts = pairs.iter().map(|(key, value)| (account(key), parse_balance(value)));
        accounts.filter(|(_, balance)| matches(*balance)).collect()
    }

    fn put(&mut self, account: Account, balance: i32) {
        let key = self.bank.key(account);
        self.write(|txn| txn.put(&key, balance.to_string()));
    }

    fn delete(&mut self, account: Account) {
        let key = self.bank.key(account);
        self.write(|txn| txn.delete(&key));
    }

    /// Commits a transaction that has no reason to fail: it is the first to commit, or has only read.
    #[track_caller]
    fn commit(self) {
        assert!(self.try_commit(), "a needless conflict");
    }

    /// Returns whether the transaction has committed. It may fail only with a conflict.
    fn try_commit(self) -> bool {
        match self.txn.map(Transaction::commit) {
            None | Some(Ok(_)) => true,
            Some(Err(Error::Conflict(_))) => false,
            Some(Err(error)) => panic!("{error}"),
        }
    }

    fn rollback(self) {
        if let Some(txn) = self.txn {
            txn.rollback();
        }
    }

    fn read<T>(&self, call: impl FnOnce(&Transaction) -> Result<T>) -> T {
        match &self.txn {
            Some(txn) => call(txn).unwrap(),
            None => call(&self.bank.db.begin().unwrap()).unwrap(),
        }
    }

    fn write(&mut self, mut call: impl FnMut(&mut Transaction) -> Result<()>) {
        match &mut self.txn {
            Some(txn) => call(txn).unwrap(),
            None => self.bank.db.transaction(call).unwrap(),
        }
    }
}

fn parse_balance(value: &[u8]) -> i32 {
    str::from_utf8(value).unwrap().parse().unwrap()
}
