//! The store as a library: two threads put, get, update and remove at random. The database is then reopened and
//! compared with an in-memory model.
//!
//! 1. Each thread has its own keys and a model of them ([`work`]), so it can check the result of every call.
//! 2. Meanwhile both move money between shared accounts in transactions ([`transfer`]). The total never changes,
//!    however they interleave.
//! 3. The directory cannot be opened twice. After the database is closed, it reopens with all its data.
//!
//! Run it: `cargo run --example embedded`, with the path of a YAML file as an optional argument to configure the
//! database (`docs/use/embedded.md`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread;

use skerry_base::time::splitmix64;
use skerry_kv::embedded::{Db, Error, Transaction};

/// Calls per thread.
const CALLS: u64 = 2_000;
/// Keys per thread: few, so that each is created and removed many times.
const KEYS: u64 = 50;
/// A thread makes one transfer for every this many calls.
const CALLS_PER_TRANSFER: u64 = 20;
/// Accounts that both threads share.
const ACCOUNTS: u64 = 5;
/// The initial balance of each account.
const INITIAL_BALANCE: u64 = 100;

/// The pairs that a thread expects in the database.
type Model = BTreeMap<String, String>;

fn main() -> Result<(), Error> {
    let config_path = std::env::args_os().nth(1).map(PathBuf::from);
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let open = || open(config_path.as_deref(), directory.path());

    let db = open()?;
    println!("opened: {} keys found", db.raw().scan(.., 1_000)?.len());
    db.transaction(|txn| {
        (0..ACCOUNTS)
            .try_for_each(|account| txn.put(account_key(account), INITIAL_BALANCE.to_string()))
    })?;

    if config_path.is_none() {
        let error = open().map(|_| ()).expect_err("the directory is already in use");
        println!("a second one is refused: {error}");
    }

    let models = thread::scope(|scope| {
        let threads = [1, 2].map(|thread| {
            let db = &db;
            scope.spawn(move || work(db, thread))
        });
        threads.map(|thread| thread.join().expect("a worker thread panicked"))
    });
    db.close()?;
    println!("closed after {CALLS} calls by each thread");

    let db = open()?;
    for (thread, model) in (1..).zip(models) {
        assert_eq!(pairs_of(&db, thread)?, model?, "thread {thread}");
    }
    let sum = db.transaction(total_balance)?;
    assert_eq!(sum, ACCOUNTS * INITIAL_BALANCE, "the total balance has changed");
    println!("opened again: all keys are as they were, and the sum of all accounts is {sum}");
    db.close()?;
    println!("embedded: every step was checked");
    Ok(())
}

/// Opens the database that the file `config` describes, or else a default one in `directory`.
fn open(config: Option<&Path>, directory: &Path) -> Result<Db, Error> {
    match config {
        Some(file) => Db::from_config(file),
        None => Db::open(directory.join("db")),
    }
}

/// Makes random calls on the thread's own keys, checking each against the model. Returns the model.
fn work(db: &Db, thread: u64) -> Result<Model, Error> {
    // Start from the pairs that an earlier run left.
    let mut model = pairs_of(db, thread)?;
    let mut random = splitmix64(thread);
    for call in 0..CALLS {
        // One random number chooses the key, the operation and the accounts.
        random = splitmix64(random);
        let key = format!("{thread}/{}", random % KEYS);
        let value = format!("{call}");

        match (random >> 32) % 4 {
            0 => {
                db.raw().put(&key, &value)?;
                model.insert(key, value);
            }
            1 => {
                assert_eq!(db.raw().get(&key)?.map(into_string), model.get(&key).cloned(), "{key}")
            }
            2 => assert_eq!(db.raw().remove(&key)?, model.remove(&key).is_some(), "{key}"),
            _ => {
                // Updating a missing key does not create it.
                let exists = model.contains_key(&key);
                assert_eq!(db.raw().update(&key, &value)?, exists, "{key}");
                if exists {
                    model.insert(key, value);
                }
            }
        }

        if call % CALLS_PER_TRANSFER == 0 {
            let from = (random >> 40) % ACCOUNTS;
            let to = (random >> 50) % ACCOUNTS;
            db.transaction(|txn| transfer(txn, from, to))?;
        }
    }
    Ok(model)
}

/// Moves one coin, if there is one. `Db::transaction` reruns this after a conflict with the other thread.
fn transfer(txn: &mut Transaction, from: u64, to: u64) -> Result<(), Error> {
    let from_balance = balance(txn, from)?;
    if from_balance == 0 || from == to {
        return Ok(());
    }

    let to_balance = balance(txn, to)?;
    txn.put(account_key(from), (from_balance - 1).to_string())?;
    txn.put(account_key(to), (to_balance + 1).to_string())
}

fn balance(txn: &mut Transaction, account: u64) -> Result<u64, Error> {
    let value = txn.get(account_key(account))?.expect("accounts are never closed");
    Ok(into_string(value).parse().expect("balances are numbers"))
}

fn total_balance(txn: &mut Transaction) -> Result<u64, Error> {
    // `0` is the character after `/`, so this range is exactly the prefix.
    let accounts = txn.scan("account/".."account0", 100)?;
    Ok(accounts
        .into_iter()
        .map(|(_, value)| into_string(value).parse::<u64>().expect("balances are numbers"))
        .sum())
}

/// Reads a thread's pairs from the database.
fn pairs_of(db: &Db, thread: u64) -> Result<Model, Error> {
    let pairs = db.raw().scan(format!("{thread}/")..format!("{thread}0"), 1_000)?;
    Ok(pairs.into_iter().map(|(key, value)| (into_string(key), into_string(value))).collect())
}

fn account_key(account: u64) -> String {
    format!("account/{account}")
}

fn into_string(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("this example stores text")
}
