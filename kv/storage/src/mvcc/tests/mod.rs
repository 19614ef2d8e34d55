//! Histories drawn as a grid of keys and times, and what reads see of them (`scripts/`).
//!
//! A cell `put 5 v` in column 7 is a record committed at 7 by the transaction that began at 5.

use std::error::Error as StdError;
use std::fmt::Write as _;
use std::sync::Arc;

use skerry_raftstore::engine::keys::data_range;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{ColumnFamily, Cursor, Durability, Engine, KeyRange, View};

use super::*;
use crate::error::Result;

pub(crate) mod drawing;
mod example;
mod model;
mod rules;
mod skipping;

use drawing::{cell, draw, show_lock, text};

/// The range of data keys between two user keys; an empty `to` is no bound.
fn range_of(from: &str, to: &str) -> KeyRange {
    let encode = |user: &str| match user {
        "" => Vec::new(),
        user => skerry_proto::codec::encode_bytes(user.as_bytes()),
    };
    data_range(&encode(from), &encode(to))
}

#[derive(goldenscript::Command)]
enum Command {
    /// A committed put of `key=value`; `long` pads the value beyond what a record holds.
    Put {
        start: u64,
        commit: u64,
        #[arg(key, optional)]
        long: bool,
        #[arg(key, many)]
        pairs: Vec<(String, String)>,
    },
    /// A committed delete.
    Delete { key: String, start: u64, commit: u64 },
    /// A committed record that changed nothing.
    Hold { key: String, start: u64, commit: u64 },
    /// A rollback.
    Rollback {
        key: String,
        start: u64,
        #[arg(key, optional)]
        protected: bool,
    },
    /// A lock for `put`, `delete`, `lock` or `pessimistic`.
    Lock {
        kind: String,
        key: String,
        start: u64,
        #[arg(key, optional)]
        value: String,
        #[arg(key, optional)]
        primary: String,
        #[arg(key, optional)]
        min_commit: u64,
        #[arg(key, optional)]
        asynchronous: bool,
    },
    /// Puts of values `1`, `2`... to one key, committed at 10, 20...
    History { key: String, versions: u64 },
    /// Draws all records and locks.
    Draw,
    /// Reads keys.
    Get {
        keys: Vec<String>,
        #[arg(key)]
        at: Option<u64>,
        #[arg(key, optional)]
        committed_only: bool,
        #[arg(key)]
        resolved: Option<u64>,
        #[arg(key)]
        committed: Option<u64>,
        #[arg(key, optional)]
        cost: bool,
    },
    /// Walks a range, written `from..to`.
    Scan {
        range: String,
        #[arg(key)]
        at: Option<u64>,
        #[arg(key, optional)]
        reverse: bool,
        #[arg(key, optional)]
        key_only: bool,
        #[arg(key)]
        limit: Option<usize>,
        #[arg(key)]
        committed: Option<u64>,
        #[arg(key, optional)]
        cost: bool,
    },
    /// Looks up a transaction's record on a key.
    Record { key: String, start: u64 },
}

#[derive(Default)]
struct Runner {
    engine: MemoryEngine,
}

impl Runner {
    fn write(&self, changes: Changes) {
        self.engine.write(changes.into_batch(), Durability::Buffered).expect("in memory");
    }

    fn record(&self, key: &str, commit: u64, kind: RecordKind, start: u64, value: Option<Bytes>) {
        let key = Key::from_user_key(key.as_bytes());
        let mut changes = Changes::new();
        let short =
            value.and_then(|value| changes.inline_or_put_value(&key, Ts::from(start), value));
        changes.put_record(&key, Ts::from(commit), &WriteRecord::new(kind, Ts::from(start), short));
        self.write(changes);
    }

    fn lock(&self, kind: &str, key: &str, start: u64, value: &str, primary: &str) -> (Key, Lock) {
        let kind = match kind {
            "put" => LockKind::Put,
            "delete" => LockKind::Delete,
            "lock" => LockKind::Lock,
            "pessimistic" => LockKind::Pessimistic,
            other => panic!("no lock is of kind {other}"),
        };
        let primary = if primary.is_empty() { key } else { primary };
        let primary = Bytes::copy_from_slice(primary.as_bytes());
        let mut lock = Lock::new(kind, primary, Ts::from(start), 3_000);
        lock.short_value =
            (kind == LockKind::Put).then(|| Bytes::copy_from_slice(value.as_bytes()));
        (Key::from_user_key(key.as_bytes()), lock)
    }

    fn get(&self, keys: &[String], rules: &ReadRules, cost: bool) -> Result<String> {
        let view = self.engine.view();
        let keys: Vec<Key> = keys.iter().map(|key| Key::from_user_key(key.as_bytes())).collect();
        let mut mvcc = Mvcc::new(MvccReader::new(&*view));
        let mut output = String::new();
        for key in &keys {
            let response = match mvcc.get_with_rules(key, rules) {
                Ok(Some(version)) => show_version(&version),
                Ok(None) => "nothing".to_string(),
                Err(Error::Locked { lock, .. }) => format!("locked: {}", show_lock(&lock)),
                Err(error) => panic!("{error}"),
            };
            writeln!(output, "{key:?} {response}").expect("writing to a string cannot fail");
        }
        if cost {
            output += &show_cost(mvcc.reader.statistics());
        }
        Ok(output)
    }
}

fn show_version(version: &Version) -> String {
    format!("\"{}\" of {}", text(&version.value), version.commit_ts.get())
}

fn show_cost(cost: Statistics) -> String {
    let Statistics { seeks, steps, processed_versions, processed_bytes } = cost;
    format!(
        "({seeks} seeks, {steps} steps; {processed_versions} versions, {processed_bytes} bytes)\n"
    )
}

fn rules(at: Option<u64>) -> ReadRules {
    ReadRules::at(at.map_or(Ts::MAX, Ts::from))
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> std::result::Result<String, Box<dyn StdError>> {
        match command {
            Command::Put { start, commit, long, pairs } => {
                for (key, value) in pairs {
                    let times = if *long { SHORT_VALUE_BYTES_MAX + 1 } else { 1 };
                    let value = Some(value.repeat(times).into());
                    self.record(key, *commit, RecordKind::Put, *start, value);
                }
            }
            Command::Delete { key, start, commit } => {
                self.record(key, *commit, RecordKind::Delete, *start, None);
            }
            Command::Hold { key, start, commit } => {
                self.record(key, *commit, RecordKind::Lock, *start, None);
            }
            Command::Rollback { key, start, protected } => {
                let key = Key::from_user_key(key.as_bytes());
                let start = Ts::from(*start);
                let mut changes = Changes::new();
                let view = self.engine.view();
                let write = match MvccReader::new(&*view).record_at(&key, start)? {
                    Some(write) => WriteRecord { overlapped_rollback: true, ..write },
                    None => WriteRecord::rollback(start, *protected),
                };
                changes.put_record(&key, start, &write);
                self.write(changes);
            }
            Command::Lock { kind, key, start, value, primary, min_commit, asynchronous } => {
                let (key, lock) = self.lock(kind, key, *start, value, primary);
                let use_async_commit = *asynchronous;
                let min_commit_ts = Ts::from(*min_commit);
                let mut changes = Changes::new();
                changes.put_lock(&key, &Lock { use_async_commit, min_commit_ts, ..lock });
                self.write(changes);
            }
            Command::History { key, versions } => {
                for version in 1..=*versions {
                    let value = Some(version.to_string().into());
                    self.record(key, version * 10, RecordKind::Put, version * 10 - 5, value);
                }
            }
            other => return self.ask(other),
        }
        Ok(String::new())
    }
}

impl Runner {
    fn ask(&self, command: &Command) -> std::result::Result<String, Box<dyn StdError>> {
        Ok(match command {
            Command::Draw => draw(&self.engine),
            Command::Get { keys, at, committed_only, resolved, committed, cost } => {
                let isolation =
                    if *committed_only { Isolation::ReadCommitted } else { Isolation::Snapshot };
                let rules = ReadRules {
                    isolation,
                    resolved_locks: resolved.map(Ts::from).into_iter().collect(),
                    committed_locks: committed.map(Ts::from).into_iter().collect(),
                    ..rules(*at)
                };
                self.get(keys, &rules, *cost)?
            }
            Command::Scan { range, at, reverse, key_only, limit, committed, cost } => {
                let (from, to) = range.split_once("..").ok_or("a range is from..to")?;
                let rules = ReadRules {
                    committed_locks: committed.map(Ts::from).into_iter().collect(),
                    ..rules(*at)
                };
                let view = self.engine.view();
                let range = range_of(from, to);
                let (found, statistics) =
                    scan(&*view, &range, rules, *reverse, *key_only, limit.unwrap_or(usize::MAX))?;
                let mut output = String::new();
                for found in &found {
                    match found {
                        ScanItem::Value(key, version) => {
                            writeln!(output, "{key:?} {}", show_version(version))?;
                        }
                        ScanItem::Locked(key, lock) => {
                            writeln!(output, "{key:?} locked: {}", show_lock(lock))?;
                        }
                    }
                }
                if *cost {
                    output += &show_cost(statistics);
                }
                output
            }
            Command::Record { key, start } => {
                let view = self.engine.view();
                let key = Key::from_user_key(key.as_bytes());
                let reader = MvccReader::new(&*view);
                let start_ts = Ts::from(*start);
                match Mvcc::new(MvccReader::new(&*view)).recorded_state(&key, start_ts).unwrap() {
                    TxnKeyState::Committed(commit_ts) => {
                        let kind = reader.record_at(&key, commit_ts)?.expect("it was found").kind;
                        format!("committed at {} ({kind:?})", commit_ts.get())
                    }
                    TxnKeyState::RolledBack => "rolled back".to_string(),
                    _ => match reader.record_at(&key, start_ts)? {
                        Some(write) => format!("nothing; at that time stands: {}", cell(&write)),
                        None => "nothing".to_string(),
                    },
                }
            }
            _ => unreachable!("all that write were handled by the caller"),
        })
    }
}

/// Returns the first `limit` items of a scan, and its cost.
fn scan(
    view: &dyn skerry_raftstore::engine::View,
    range: &KeyRange,
    rules: ReadRules,
    reverse: bool,
    key_only: bool,
    limit: usize,
) -> Result<(Vec<ScanItem>, Statistics)> {
    let mut found = Vec::new();
    let mut scan = Scanner::new(view, range, rules, reverse, key_only);
    while found.len() < limit
        && let Some(next) = scan.next_item(limit - found.len())?
    {
        found.push(next);
    }
    Ok((found, scan.statistics()))
}

/// An engine's view whose filters leave out as much as they may.
struct Filtered(Arc<dyn View>);

impl View for Filtered {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> skerry_raftstore::Result<Option<Bytes>> {
        self.0.get(family, key)
    }

    fn cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> skerry_raftstore::Result<Box<dyn Cursor + '_>> {
        self.0.cursor(family, range)
    }

    fn version_cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> skerry_raftstore::Result<Box<dyn Cursor + '_>> {
        let (key, _) = key::split_version(&range.start).expect("it begins with a version");
        let end = Key::from_encoded(key).versions_end();
        self.0.cursor(family, &KeyRange { start: range.start.clone(), end })
    }
}

#[test]
fn a_reader_of_several_keys_sees_the_versions_of_all() {
    let runner = Runner::default();
    for key in ["a", "b", "c"] {
        runner.record(key, 10, RecordKind::Put, 5, Some(Bytes::from_static(b"v")));
    }

    let view = Filtered(runner.engine.view());
    let keys = ["c", "a", "b"].map(|key| Key::from_user_key(key.as_bytes()));

    for read_together in [&keys[..], &keys[1..2]] {
        let mut mvcc = Mvcc::new(MvccReader::new(&view));
        for key in read_together {
            let found = mvcc.get(key, Ts::from(20)).expect("memory can be read");
            assert!(found.is_some(), "{key:?} of {read_together:?}");
        }
    }
}

#[test]
fn a_reader_that_knows_of_a_commit_sees_a_long_value_through_its_lock() {
    let runner = Runner::default();
    let key = Key::from_user_key(b"k");
    let start_ts = Ts::from(5);

    let mut changes = Changes::new();
    let value = Bytes::from(vec![7; SHORT_VALUE_BYTES_MAX + 1]);
    let short_value = changes.inline_or_put_value(&key, start_ts, value.clone());
    let lock = Lock::new(LockKind::Put, Bytes::from_static(b"elsewhere"), start_ts, 0);
    changes.put_lock(&key, &Lock { short_value, ..lock });
    runner.write(changes);

    let rules = ReadRules { committed_locks: [start_ts].into(), ..ReadRules::at(Ts::from(20)) };
    let view = runner.engine.view();
    let version = Version { value, commit_ts: Ts::ZERO };
    let read = Mvcc::new(MvccReader::new(&*view))
        .get_with_rules(&key, &rules)
        .expect("memory can be read");
    assert_eq!(read, Some(version.clone()));

    for reverse in [false, true] {
        let (found, _) = scan(&*view, &range_of("", ""), rules.clone(), reverse, false, 9)
            .expect("memory can be read");
        assert_eq!(found, [ScanItem::Value(key.clone(), version.clone())]);
    }
}

#[test]
fn histories_match_the_golden_scripts() {
    for script in std::fs::read_dir("src/mvcc/scripts").expect("there are scripts") {
        let path = script.expect("a directory lists its files").path();
        goldenscript::run(&mut Runner::default(), &path).expect("the script is as recorded");
    }
}
