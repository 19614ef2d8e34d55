//! Transaction scripts (`scripts/`), run command by command as the executor would. They use an in-memory engine and one
//! region, whose keys are below `x`.
//!
//! Timestamps are written as a number, or as milliseconds and a number (`1000.5`); a mutation as `"put a 1"`.

use std::error::Error as StdError;
use std::fmt::Write as _;

use bytes::Bytes;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::{Assertion, AssertionLevel};
use skerry_proto::metapb;
use skerry_proto::types::Term;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{Durability, Engine};

use self::language::Command;
use super::*;
use crate::mvcc::tests::drawing::{draw, number, show_lock, show_locks, text};
use crate::mvcc::{Isolation, ReadRules, Version};
use crate::txn::commands::check_secondary_locks::{CheckSecondaryLocks, SecondaryLocksStatus};
use crate::txn::commands::check_txn_status::{CheckTxnStatus, TxnStatus};
use crate::txn::commands::commit::Commit;
use crate::txn::commands::delete_range::DeleteRange;
use crate::txn::commands::delete_range::step::DeletionPlanner;
use crate::txn::commands::gc::GcRegion;
use crate::txn::commands::get::{BatchGet, Get};
use crate::txn::commands::heartbeat::TxnHeartBeat;
use crate::txn::commands::mvcc_info;
use crate::txn::commands::pessimistic_lock::{LockMode, PessimisticLock, PessimisticLockResult};
use crate::txn::commands::pessimistic_rollback::{PessimisticRollback, PessimisticRollbackRegion};
use crate::txn::commands::pipelined::BufferBatchGet;
use crate::txn::commands::prewrite::{CommitMode, Mutation, MutationOp, Prewrite, PrewriteResult};
use crate::txn::commands::resolve_lock::{ResolveLockLite, ResolveRegion};
use crate::txn::commands::rollback::{Cleanup, Rollback};
use crate::txn::commands::scan::Scan;
use crate::txn::commands::scan_lock::ScanLock;

mod bank;
mod flow;
mod garbage;
mod language;
mod limits;
mod memory;
mod requests;

/// A store with one region, as an executor sees it.
struct World {
    engine: MemoryEngine,
    concurrency: Arc<ConcurrencyManager>,
    region: Arc<metapb::Region>,
    /// A write in flight: its locks are in memory, but it is not in the engine yet.
    under_way: Option<(WriteBatch, Option<MemoryLockGuard>)>,
}

impl World {
    fn new() -> World {
        let region = metapb::Region {
            id: 4,
            end_key: encode_bytes(b"x").into(),
            ..metapb::Region::default()
        };
        World {
            engine: MemoryEngine::new(),
            concurrency: ConcurrencyManager::new(),
            region: Arc::new(region),
            under_way: None,
        }
    }

    fn view(&self) -> RegionView {
        let view = self.engine.view();
        let region = self.region.clone();
        RegionView {
            data: view,
            region,
            term: Term::new(6),
            reads: Arc::default(),
            pessimistic_locks: None,
        }
    }

    fn read<C: ReadCommand>(&self, mut command: C) -> Result<C::Output> {
        command.prepare(&self.concurrency)?;
        command.run(&self.view())
    }

    /// Computes a command's effect without applying it.
    fn decide<C: WriteCommand>(&self, command: &C) -> Result<WriteEffect<C::Output>> {
        command.prepare(&self.concurrency);
        command.run(&self.view(), &self.concurrency)
    }

    fn apply(&self, batch: WriteBatch) {
        self.engine.write(batch, Durability::Buffered).expect("in memory");
    }

    fn delete_range(&mut self, command: &DeleteRange) -> Result<()> {
        let view = self.view();
        if let Some(range) = command.range(&view)? {
            let planner =
                DeletionPlanner { view: &*view.data, gc_safe_point: Ts::ZERO, bytes_max: 1 << 20 };
            self.apply(planner.plan_step(&Key::from_user_key(&command.start), range)?.batch);
        }
        Ok(())
    }

    fn write<C: WriteCommand>(&self, command: &C) -> Result<(C::Output, Vec<ReleasedLock>)> {
        let effect = self.decide(command)?;
        self.apply(effect.batch);
        Ok((effect.output, effect.released_locks))
    }

    /// Runs a region-wide command to completion. Returns the number of steps.
    fn walk<S: RegionCommand>(&self, mut steps: S) -> Result<usize> {
        let mut count = 0;
        while let Some(command) = steps.next_command(&self.view())? {
            self.write(&command)?;
            count += 1;
        }
        Ok(count)
    }
}

fn key(user: &str) -> Key {
    Key::from_user_key(user.as_bytes())
}

fn keys(users: &[String]) -> Vec<Key> {
    users.iter().map(|user| key(user)).collect()
}

/// Parses a script's timestamp.
fn ts(text: &str) -> Ts {
    let number = |text: &str| text.parse::<u64>().expect("a timestamp is a number or two");
    match text.split_once('.') {
        _ if text.is_empty() => Ts::ZERO,
        _ if text == "max" => Ts::MAX,
        Some((milliseconds, counter)) => Ts::compose(number(milliseconds), number(counter)),
        None => Ts::from(number(text)),
    }
}

/// Parses a script's mutation: operation, key, and value or assertion.
fn mutation(text: &str, check: &str, expected: &str) -> Mutation {
    let mut words = text.split(' ');
    let mut word = || words.next().unwrap_or_default();
    let what = word();
    let user = word();
    let rest = word();
    let value = Bytes::copy_from_slice(rest.as_bytes());
    let change = match what {
        "put" => MutationOp::Put(value),
        "insert" => MutationOp::Insert(value),
        "delete" => MutationOp::Delete,
        "lock" => MutationOp::Lock,
        "share" => MutationOp::SharedLock,
        "check" => MutationOp::CheckNotExists,
        "read" => MutationOp::CheckUnchanged,
        other => panic!("no mutation is called {other}"),
    };
    let assertion = match words.next() {
        None => Assertion::None,
        Some("exists") => Assertion::Exist,
        Some(_) => Assertion::NotExist,
    };
    let pessimistic_action = match check {
        "" => PessimisticAction::SkipPessimisticCheck,
        "lock" => PessimisticAction::DoPessimisticCheck,
        _ => PessimisticAction::DoConstraintCheck,
    };
    let expected_for_update_ts = (!expected.is_empty()).then(|| ts(expected));
    Mutation {
        assertion,
        pessimistic_action,
        expected_for_update_ts,
        ..Mutation::new(key(user), change)
    }
}

/// A command's output or error.
type ScriptResult = std::result::Result<String, Error>;

impl World {
    fn run_write<C: WriteCommand>(
        &self,
        command: &C,
        show: impl Fn(C::Output) -> String,
    ) -> ScriptResult {
        let (answer, released) = self.write(command)?;
        let mut output = show(answer);
        for ReleasedLock { key, commit_ts } in released {
            let how = if commit_ts == Ts::ZERO { "unlocked" } else { "committed" };
            write!(output, "; {key:?} {how}").expect("writing to a string cannot fail");
        }
        Ok(output)
    }

    fn run(&mut self, command: &Command) -> ScriptResult {
        match command {
            Command::Prewrite { .. } => self.run_prewrite(command),
            Command::Land => {
                let (batch, published) = self.under_way.take().expect("a write is under way");
                self.apply(batch);
                drop(published);
                Ok(String::new())
            }
            Command::Lose => {
                self.under_way = None;
                Ok(String::new())
            }
            Command::Commit { start, commit, keys: users } => {
                let command =
                    Commit { keys: keys(users), start_ts: ts(start), commit_ts: ts(commit) };
                self.run_write(&command, |at| format!("at {}", number(at)))
            }
            Command::Rollback { start, keys: users } => {
                let command = Rollback { keys: keys(users), start_ts: ts(start) };
                self.run_write(&command, |()| "done".to_string())
            }
            Command::Cleanup { start, key: user, now } => {
                let command = Cleanup { key: key(user), start_ts: ts(start), current_ts: ts(now) };
                self.run_write(&command, |()| "done".to_string())
            }
            Command::Secondaries { start, keys: users } => {
                let command = CheckSecondaryLocks { keys: keys(users), start_ts: ts(start) };
                self.run_write(&command, |response| match response {
                    SecondaryLocksStatus::Locked(locks) => {
                        let locks =
                            locks.iter().map(|(key, lock)| format!("{key:?} {}", show_lock(lock)));
                        format!("all locked: {}", locks.collect::<Vec<_>>().join(", "))
                    }
                    SecondaryLocksStatus::Committed(at) => format!("committed at {}", number(at)),
                    SecondaryLocksStatus::RolledBack => "rolled back".to_string(),
                })
            }
            Command::ResolveAll { start, commit } => {
                let count = self.walk(ResolveRegion::new([(ts(start), ts(commit))].into()))?;
                Ok(format!("{count} commands"))
            }
            Command::Resolve { start, keys: users, commit } => {
                let start_ts = ts(start);
                let commit_ts = ts(commit);
                let command = ResolveLockLite { keys: keys(users), start_ts, commit_ts };
                self.run_write(&command, |()| "done".to_string())
            }
            Command::HeartBeat { start, key: user, ttl, min } => {
                let start_ts = ts(start);
                let min_commit_ts = ts(min);
                let command =
                    TxnHeartBeat { primary: key(user), start_ts, ttl_ms: *ttl, min_commit_ts };
                self.run_write(&command, |ttl| format!("lives {ttl} ms"))
            }
            Command::UnlockAll { start, update } => {
                let region = PessimisticRollbackRegion::new(ts(start), ts(update));
                Ok(format!("{} commands", self.walk(region)?))
            }
            Command::Unlock { start, update, keys: users } => {
                let start_ts = ts(start);
                let for_update_ts = ts(update);
                let command = PessimisticRollback { keys: keys(users), start_ts, for_update_ts };
                self.run_write(&command, |()| "done".to_string())
            }
            other => self.run_more(other),
        }
    }

    fn run_more(&mut self, command: &Command) -> ScriptResult {
        match command {
            Command::Status { .. } => self.run_status(command),
            Command::Lock { .. } => self.run_lock(command),
            Command::Get { .. } | Command::Scan { .. } | Command::ScanLock { .. } => {
                self.run_read(command)
            }
            Command::Flushed { start, keys: users } => {
                let command = BufferBatchGet {
                    keys: keys(users),
                    start_ts: ts(start),
                    response_bytes_max: 1_000,
                };
                let line = |(key, value): (Key, Option<Bytes>)| {
                    format!(
                        "{key:?} {}\n",
                        value.map_or("deleted".to_string(), |value| text(&value))
                    )
                };
                Ok(self.read(command)?.into_iter().map(line).collect())
            }
            Command::Gc(safe_point) => {
                let mut steps = GcRegion::new(ts(safe_point));
                let mut records = 0;
                while let Some(mut command) = steps.next_command(&self.view())? {
                    loop {
                        let (collected, _) = self.write(&command)?;
                        records += collected.records;
                        if collected.resume_at.is_none() {
                            break;
                        }
                        command.resume_at = collected.resume_at;
                    }
                }
                Ok(format!("{records} records"))
            }
            Command::DeleteRange(range) => {
                let (start, end) = ends(range);
                self.delete_range(&DeleteRange { start, end })?;
                Ok(String::new())
            }
            Command::History(user) => {
                let info = mvcc_info::by_key(&self.view(), &key(user))?;
                let lock = if info.lock.is_some() { "a lock" } else { "no lock" };
                let writes = info.writes.len();
                let values = info.values.len();
                Ok(format!("{lock}, {writes} records, {values} long values"))
            }
            Command::HistoryOf(start) => {
                let found = mvcc_info::by_start_ts(&self.view(), ts(start))?;
                Ok(found.map_or("nothing".to_string(), |(key, _)| format!("{key:?}")))
            }
            Command::MaxTs => Ok(number(self.concurrency.max_ts())),
            Command::Draw => Ok(draw(&self.engine)),
            _ => unreachable!("all others are handled above"),
        }
    }

    fn run_prewrite(&mut self, command: &Command) -> ScriptResult {
        let Command::Prewrite {
            start,
            mutations,
            primary,
            ttl,
            update,
            min,
            max,
            secondaries,
            one_phase,
            flush,
            check,
            expected,
            strict,
            slow,
        } = command
        else {
            unreachable!("the caller has matched the command");
        };

        let mutations: Vec<Mutation> =
            mutations.iter().map(|text| mutation(text, check, expected)).collect();
        let first = mutations.first().map(|first| first.key.user_key()).transpose()?;
        let commit_mode = match secondaries {
            _ if *one_phase => CommitMode::OnePhase,
            _ if *flush > 0 => CommitMode::Pipelined { generation: *flush },
            None => CommitMode::TwoPhase,
            Some(users) => CommitMode::Async(
                users
                    .split_whitespace()
                    .map(|user| Bytes::copy_from_slice(user.as_bytes()))
                    .collect(),
            ),
        };

        let command = Prewrite {
            mutations,
            primary: primary.clone().map(Bytes::from).or(first).unwrap_or_default(),
            start_ts: ts(start),
            ttl_ms: ttl.unwrap_or(3_000),
            txn_size: 1,
            for_update_ts: ts(update),
            min_commit_ts: ts(min),
            max_commit_ts: ts(max),
            assertion_level: if *strict { AssertionLevel::Strict } else { AssertionLevel::Fast },
            commit_mode,
        };

        let effect = self.decide(&command)?;
        let output = show_prewritten(&effect.output);
        if *slow {
            self.under_way = Some((effect.batch, effect.memory_locks));
        } else {
            self.apply(effect.batch);
        }
        Ok(output)
    }

    fn run_status(&mut self, command: &Command) -> ScriptResult {
        let Command::Status {
            start,
            key: user,
            caller,
            now,
            roll_back,
            force,
            pessimistic,
            verify,
            optimistic,
        } = command
        else {
            unreachable!("the caller has matched the command");
        };

        let command = CheckTxnStatus {
            primary: key(user),
            start_ts: ts(start),
            caller_start_ts: ts(caller),
            current_ts: ts(now),
            rollback_if_not_exist: *roll_back,
            force_sync_commit: *force,
            resolving_pessimistic_lock: *pessimistic,
            verify_is_primary: *verify,
            is_optimistic: *optimistic,
        };

        self.run_write(&command, |response| match response {
            TxnStatus::Committed(at) => format!("committed at {}", number(at)),
            TxnStatus::RolledBack(action) => format!("rolled back ({action:?})"),
            TxnStatus::Alive { lock, is_pushed } => {
                let pushed = if is_pushed { "pushed" } else { "not pushed" };
                format!("alive for {} ms, {pushed}: {}", lock.ttl_ms, show_lock(&lock))
            }
        })
    }

    fn run_lock(&mut self, command: &Command) -> ScriptResult {
        let Command::Lock {
            start,
            update,
            keys: users,
            primary,
            ttl,
            values,
            existence,
            if_exists,
            absent,
            shared,
            force,
        } = command
        else {
            unreachable!("the caller has matched the command");
        };

        let primary = primary.as_ref().or(users.first()).cloned().unwrap_or_default();
        let command = PessimisticLock {
            keys: users.iter().map(|user| (key(user), *absent)).collect(),
            primary: primary.into(),
            start_ts: ts(start),
            ttl_ms: ttl.unwrap_or(3_000),
            for_update_ts: ts(update),
            min_commit_ts: Ts::ZERO,
            return_values: *values,
            check_existence: *existence,
            lock_only_if_exists: *if_exists,
            force: *force,
            no_wait: false,
            mode: if *shared { LockMode::SHARED } else { LockMode::Exclusive },
        };

        self.run_write(&command, |response| match response {
            PessimisticLockResult::Wait { key, locks } => {
                format!("waits for {key:?}: {}", show_locks(&locks))
            }
            PessimisticLockResult::Done(results) => {
                let mut output = "locked".to_string();
                for result in results {
                    match (result.exists, result.value) {
                        (Some(true), Some(value)) => output += &format!(" \"{}\"", text(&value)),
                        (Some(exists), _) => output += if exists { " exists" } else { " absent" },
                        (None, _) => {}
                    }
                    if result.locked_with_conflict_ts != Ts::ZERO {
                        output += &format!(" over {}", number(result.locked_with_conflict_ts));
                    }
                }
                output
            }
        })
    }

    fn run_read(&mut self, command: &Command) -> ScriptResult {
        let at = |at: &Option<String>| ReadRules::at(at.as_deref().map_or(Ts::MAX, ts));
        match command {
            Command::Get { keys: users, at: when, committed_only } => {
                let isolation =
                    if *committed_only { Isolation::ReadCommitted } else { Isolation::Snapshot };
                let rules = ReadRules { isolation, ..at(when) };
                if let [user] = &users[..] {
                    let found = self.read(Get { key: key(user), rules })?;
                    return Ok(found.map_or("nothing".to_string(), |found| show(&found)));
                }
                let keys = keys(users);
                let response_bytes_max = 1_000;
                Ok(show_all(self.read(BatchGet { keys, rules, response_bytes_max })?.entries))
            }
            Command::Scan { range, at: when, limit, reverse, sample } => {
                let (start, end) = ends(range);
                let mut scan = Scan::new(start, end, limit.unwrap_or(100), at(when));
                scan.reverse = *reverse;
                scan.sample_step = *sample;
                scan.response_bytes_max = 1_000;
                Ok(show_all(self.read(scan)?.entries))
            }
            Command::ScanLock { range, max, limit } => {
                let (start, end) = ends(range);
                let locks = self.read(ScanLock::new(ts(max), start, end, *limit))?;
                let lines =
                    locks.iter().map(|(key, lock)| format!("{key:?} {}\n", show_lock(lock)));
                Ok(lines.collect())
            }
            _ => unreachable!("the caller has matched the command"),
        }
    }
}

fn show_prewritten(answer: &PrewriteResult) -> String {
    match answer {
        PrewriteResult::Locked(errors) => {
            errors.iter().map(|error| format!("error: {error}")).collect::<Vec<_>>().join("\n")
        }
        PrewriteResult::Done { one_phase_commit_ts: at, .. } if *at != Ts::ZERO => {
            format!("committed at {}", number(*at))
        }
        PrewriteResult::Done { min_commit_ts: at, .. } if *at != Ts::ZERO => {
            format!("locked, commits at or above {}", number(*at))
        }
        PrewriteResult::Done { .. } => "locked".to_string(),
    }
}

fn ends(range: &str) -> (Bytes, Bytes) {
    let (from, to) = range.split_once("..").expect("a range is written from..to");
    (Bytes::copy_from_slice(from.as_bytes()), Bytes::copy_from_slice(to.as_bytes()))
}

fn show(version: &Version) -> String {
    format!("\"{}\" of {}", text(&version.value), number(version.commit_ts))
}

fn show_all(found: Vec<(Key, Result<Version>)>) -> String {
    if found.is_empty() {
        return "nothing".to_string();
    }
    let line = |(key, answer): &(Key, Result<Version>)| match answer {
        Ok(version) => format!("{key:?} {}\n", show(version)),
        Err(error) => format!("{key:?} error: {error}\n"),
    };
    found.iter().map(line).collect()
}

impl goldenscript::Runner for World {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> std::result::Result<String, Box<dyn StdError>> {
        Ok(match World::run(self, command) {
            Ok(output) => output,
            Err(error) => {
                let aside = match error.to_wire() {
                    Ok(wire) => shape(&wire),
                    Err(_) => "not about a key".to_string(),
                };
                format!("{aside}: {error}")
            }
        })
    }
}

/// Which fields of an error clients see.
fn shape(wire: &skerry_proto::kvrpcpb::KeyError) -> String {
    let mut fields = Vec::new();
    let mut set = |name, is_set: bool| fields.extend(is_set.then_some(name));
    set("locked", wire.locked.is_some());
    set("conflict", wire.conflict.is_some());
    set("already_exist", wire.already_exist.is_some());
    set("commit_ts_expired", wire.commit_ts_expired.is_some());
    set("txn_not_found", wire.txn_not_found.is_some());
    set("txn_lock_not_found", wire.txn_lock_not_found.is_some());
    set("assertion_failed", wire.assertion_failed.is_some());
    set("primary_mismatch", wire.primary_mismatch.is_some());
    set("retryable", !wire.retryable.is_empty());
    set("abort", !wire.abort.is_empty());
    fields.join(" + ")
}

#[test]
fn transactions_match_the_golden_scripts() {
    for script in std::fs::read_dir("src/txn/scripts").expect("there are scripts") {
        let path = script.expect("a directory lists its files").path();
        if let Err(error) = goldenscript::run(&mut World::new(), &path) {
            panic!("{}: {error}", path.display());
        }
    }
}
