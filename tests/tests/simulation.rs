//! Seeds of the simulator: many of them in a row, or one with its story.
//!
//! `make sim SEEDS=500` runs that many, from 1 on; `SEED=7 make sim` replays one. Without either, as in `make
//! test`, fifty run. As many again, or fifteen, are governed by the scheduler (`GOVERNED=1 SEED=7 make sim`
//! replays one), and as many again, or sixty, have transactional clients (`TRANSACTIONS=1 SEED=7 make sim`).
//! `tests/src/sim/mod.rs` describes a run and its checks.
//!
//! `FIRST_SEED=251` skips earlier seeds: to continue after a failure, or to divide seeds between cores.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use skerry_kv::txn::planted::Planted as TxnPlanted;
use skerry_raftstore::planted::Planted;
use skerry_raftstore::time::{Clock, SystemClock};
use skerry_scheduler::planted::Planted as BugAbove;
use skerry_tests::sim::trace::SECOND;
use skerry_tests::sim::{self, Settings, Summary, lasting};
use skerry_tests::{number_from_environment, text_from_environment};

/// The default number of seeds.
const SEEDS: u64 = 50;

/// Operations that must be acknowledged in each.
const OPERATIONS: usize = 1_000;

/// Events that must occur across the seeds.
const EVENTS: [&str; 42] = [
    "split",
    "conf change",
    "snapshot install",
    "truncation",
    "restart",
    "destroy",
    "follower read",
    "lease read",
    "lease expiry",
    "election",
    "sleep",
    "waking",
    "power loss at start",
    "operator: leave joint",
    "fault: power loss",
    "fault: power loss at a write",
    "fault: blackout",
    "fault: kill",
    "fault: pause",
    "fault: partition",
    "fault: bad network",
    "fault: clock drift",
    "fault: slow disk",
    "fault: full disk",
    "fault: stall",
    "fault: failing disk",
    "ended by its disk",
    "fault: clock leap",
    "fault: congestion",
    "snapshot torn by a loss of power",
    "message of a newer version",
    "fault: hanging disk",
    "hanging disk seen through",
    "fault: doze",
    "fault: rival",
    "fault: deaf leader",
    "fault: echo",
    "fault: schism",
    "newcomer's region cut",
    "damaged snapshot refused",
    "snapshot without room",
    "split asked for by a store",
];

fn first_seed() -> u64 {
    number_from_environment("FIRST_SEED").unwrap_or(1)
}

/// Runs a seed. On any failure, prints how to replay it.
fn run(settings: Settings) -> Summary {
    let seed = settings.seed;
    let kind = match settings {
        Settings { leader_locks: true, .. } => "LEADER_LOCKS=1 ",
        Settings { recovers: true, .. } => "RECOVERS=1 ",
        Settings { merges: true, .. } => "MERGES=1 ",
        Settings { governed: true, .. } => "GOVERNED=1 ",
        Settings { backups: true, .. } => "BACKUPS=1 ",
        Settings { transactions: true, .. } => "TRANSACTIONS=1 ",
        Settings { members: true, .. } => "MEMBERS=1 ",
        Settings { lasting: true, .. } => "LASTING=1 ",
        _ => "",
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| sim::run(settings)));
    let failure = match outcome {
        Ok(Ok(summary)) => return summary,
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => format!("seed {seed}: a store panicked; see above"),
    };
    panic!("{failure}\nto replay it with its story: {kind}SEED={seed} make sim");
}

/// Checks that a run did enough to be meaningful.
fn check_enough(summary: &Summary, operations: usize) {
    let Summary { seed, simulated, faults, checked, .. } = summary;
    assert!(*simulated >= 60 * SECOND, "seed {seed} took {simulated} microseconds");
    assert!(checked.done >= operations, "seed {seed} acknowledged {} operations", checked.done);
    assert!(*faults >= 5, "seed {seed} had {faults} faults");
}

#[test]
fn seeds_hold() {
    if let Some(seed) = number_from_environment("SEED") {
        let governed = number_from_environment("GOVERNED").is_some();
        let transactions = number_from_environment("TRANSACTIONS").is_some();
        let settings = match number_from_environment("LASTING") {
            Some(_) => long(seed),
            None if number_from_environment("LEADER_LOCKS").is_some() => with_leader_locks(seed),
            None if number_from_environment("MERGES").is_some() => merging(seed),
            None if number_from_environment("RECOVERS").is_some() => recovering(seed),
            None if number_from_environment("BACKUPS").is_some() => with_backups(seed),
            None if number_from_environment("MEMBERS").is_some() => members(seed),
            None if transactions => transactional(seed),
            None => Settings::of_seed(seed),
        };
        let summary =
            run(Settings { tells: true, governed: governed || settings.governed, ..settings });
        return println!("{summary:#?}");
    }
    let seeds = number_from_environment("SEEDS").unwrap_or(SEEDS);
    let clock = SystemClock;
    let started = clock.monotonic();
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut simulated, mut steps, mut done, mut unknown) = (0, 0, 0, 0);
    for seed in first_seed()..=seeds {
        let summary = run(Settings::of_seed(seed));
        check_enough(&summary, OPERATIONS);
        simulated += summary.simulated / SECOND;
        steps += summary.steps;
        done += summary.checked.done;
        unknown += summary.checked.unknown;
        for (name, count) in summary.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    let seconds = (clock.monotonic() - started).as_secs_f64();
    println!("{seeds} seeds, {simulated} simulated seconds, {steps} events in {seconds:.1} s");
    println!("{:.0} simulated seconds per second", simulated as f64 / seconds);
    println!("{done} operations done, {unknown} of unknown outcome");
    check_events(&counts, &EVENTS, seeds, SEEDS);
    // A leader whose disk hung kept handing over to a replica that it had removed.
    run(Settings::of_seed(374));
}

/// The default number of governed seeds.
const GOVERNED_SEEDS: u64 = 15;

/// Operations that must be acknowledged in each: stores are away for longer than in others.
const GOVERNED_OPERATIONS: usize = 300;

/// Events that must occur across the governed seeds.
const GOVERNED_EVENTS: [&str; 12] = [
    "step by a deposed scheduler",
    "fault: scheduler crash",
    "fault: store loss",
    "step by the rule",
    "step by the scheduler, unasked",
    "operator: transfer",
    "operator: leave joint",
    "operator: change of several peers",
    "split",
    "store leaves",
    "store joins",
    "store buried",
];

/// The scheduler decides where replicas are, while it, stores and the network fail.
#[test]
fn governed_seeds_hold() {
    if number_from_environment("SEED").is_some() {
        return;
    }
    let seeds = number_from_environment("SEEDS").unwrap_or(GOVERNED_SEEDS);
    let governed = |seed| Settings { governed: true, ..Settings::of_seed(seed) };
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first_seed()..=seeds {
        let summary = run(governed(seed));
        check_enough(&summary, GOVERNED_OPERATIONS);
        for (name, count) in summary.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    check_events(&counts, &GOVERNED_EVENTS, seeds, GOVERNED_SEEDS);
    let (first, second) = (run(governed(1)), run(governed(1)));
    assert_eq!((first.trace, first.counts), (second.trace, second.counts));
}

/// The default number of seeds with transactions.
const TRANSACTIONAL_SEEDS: u64 = 60;

/// Seeds that found a bug, and always run. 439: a snapshot for a replica that a split had just replaced.
const KEPT_SEEDS: [u64; 1] = [439];

/// The minimum commits and faults per seed. Most commit over a hundred; one in a few hundred is unlucky with all of its
/// leaders.
const COMMITS: usize = 25;
const TRANSACTIONAL_FAULTS: u64 = 10;

/// Events that must occur across the seeds with transactions.
const TRANSACTIONAL_EVENTS: [&str; 50] = [
    "txn: flushed again",
    "txn: met a lock of several holders",
    "txn: stale read at a follower",
    "txn: committed",
    "txn: of unknown outcome",
    "txn: conflict",
    "txn: busy",
    "kv_scan",
    "kv_batch_rollback",
    "kv_pessimistic_rollback",
    "kv_txn_heart_beat",
    "txn: lock forced over a newer version",
    "txn: several keys locked at once",
    "txn: read names a committed lock",
    "txn: lock without time to live checked",
    "txn: request outlives its connection",
    "txn: prewritten for two phases",
    "txn: prewritten for async commit",
    "txn: committed in one phase",
    "txn: async commit given up",
    "txn: async commit found locked",
    "txn: async commit found rolled back",
    "txn: async commit of a dead client checked",
    "txn: lock of a dead client resolved",
    "txn: commit below what was promised",
    "txn: commit refused, rolled back",
    "txn: waited for a lock",
    "txn: deadlock",
    "txn: deadlock over stores",
    "txn: deadlock over stores, of three or more",
    "txn: line to the detector broke",
    "txn: redirected by a former detector",
    "txn: reader pushed a lock",
    "txn: region error, asked again",
    "txn: leader changed in mid-commit",
    "txn: leader changed before a write",
    "txn: region split in mid-transaction",
    "txn: snapshot read again later",
    "txn: read at a future timestamp refused",
    "txn: fresh timestamp for a store",
    "txn: client died",
    "fault: scheduler crash",
    "fault: executor hangs",
    "fault: ignorant heir",
    "txn: prewrite straggles",
    "txn: safe point raised",
    "txn: collection asked about a transaction",
    "txn: too old to read",
    "txn: too old to lock",
    "split",
];

/// The settings that `TRANSACTIONS=1 make sim` uses.
fn transactional(seed: u64) -> Settings {
    Settings { transactions: true, dangerous: 45 * SECOND, ..Settings::of_seed(seed) }
}

/// Clients commit over several regions while stores, scheduler, network and they themselves fail.
#[test]
fn transactional_seeds_hold() {
    if number_from_environment("SEED").is_some() {
        return;
    }
    let seeds = number_from_environment("SEEDS").unwrap_or(TRANSACTIONAL_SEEDS);
    let clock = SystemClock;
    let started = clock.monotonic();
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut simulated, mut committed, mut reads) = (0, 0, 0);
    for seed in (first_seed()..=seeds).chain(KEPT_SEEDS.into_iter().filter(|kept| *kept > seeds)) {
        let summary = run(transactional(seed));
        let Summary { isolated, faults, .. } = &summary;
        assert!(isolated.committed >= COMMITS, "seed {seed} committed {}", isolated.committed);
        assert!(*faults >= TRANSACTIONAL_FAULTS, "seed {seed} had {faults} faults");
        simulated += summary.simulated / SECOND;
        committed += isolated.committed;
        reads += isolated.reads;
        for (name, count) in summary.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    let seconds = (clock.monotonic() - started).as_secs_f64();
    println!("{seeds} seeds with transactions, {simulated} simulated seconds in {seconds:.1} s");
    println!("{committed} transactions committed, {reads} reads");
    check_events(&counts, &TRANSACTIONAL_EVENTS, seeds, TRANSACTIONAL_SEEDS);
    let (first, second) = (run(transactional(1)), run(transactional(1)));
    assert_eq!((first.trace, first.counts), (second.trace, second.counts));
}

/// The default number of seeds with locks in leaders' memory, and the events that must occur across them.
const LEADER_LOCK_SEEDS: u64 = 20;
const LEADER_LOCK_EVENTS: [&str; 4] = [
    "txn: waited for a leader lock",
    "txn: leader locks handed over",
    "txn: region split in mid-transaction",
    "merge",
];

/// The run that `LEADER_LOCKS=1 make sim` makes of a seed: one in four has merges.
fn with_leader_locks(seed: u64) -> Settings {
    Settings { leader_locks: true, merges: seed % 4 == 3, ..transactional(seed) }
}

/// Transactions stay isolated although their locks vanish with leaders, and return with them.
#[test]
fn leader_lock_seeds_hold() {
    seeds_of(with_leader_locks, LEADER_LOCK_SEEDS, &LEADER_LOCK_EVENTS);
    // A lock was dropped at the safe point, and its waiter went on reporting the old holder.
    run(with_leader_locks(61));
}

/// The default number of seeds with backups, and the events that must occur across them.
const BACKUP_SEEDS: u64 = 20;
const BACKUP_EVENTS: [&str; 7] = [
    "backup: incremental",
    "backup: full again",
    "backup: resumed",
    "backup: piece retired",
    "backup: layer added",
    "backup: expired",
    "backup: moment restored",
];

/// The run that `BACKUPS=1 make sim` makes of a seed.
fn with_backups(seed: u64) -> Settings {
    Settings { backups: true, ..transactional(seed) }
}

/// Backups under the same faults hold exactly what was committed, at every moment that they claim to hold.
#[test]
fn backup_seeds_hold() {
    let counts = seeds_of(with_backups, BACKUP_SEEDS, &BACKUP_EVENTS);
    assert!(counts.is_none_or(|counts| counts["backup: moment restored"] >= 100));
}

/// The default number of seeds with merges, and the events that must occur across them.
const MERGE_SEEDS: u64 = 32;
const MERGE_EVENTS: [&str; 8] = [
    "merge",
    "merge by snapshot",
    "thaw",
    "frozen replica told of its end",
    "upgrade: store goes back",
    "upgrade: finished",
    "damaged replica given up",
    "txn: stale read at a follower",
];

/// The run that `MERGES=1 make sim` makes of a seed: one in four is governed, and one in four has transactions.
fn merging(seed: u64) -> Settings {
    match seed % 4 {
        0 => Settings { merges: true, governed: true, ..Settings::of_seed(seed) },
        1 => Settings { merges: true, ..transactional(seed) },
        _ => Settings { merges: true, ..Settings::of_seed(seed) },
    }
}

/// Regions are merged under all faults, with stores that fail just when they have said that they are ready.
#[test]
fn merge_seeds_hold() {
    seeds_of(merging, MERGE_SEEDS, &MERGE_EVENTS);
    // Two false alarms: a hang that a restart had ended, and a replica that was absorbed right after a restart.
    run(merging(64));
    run(merging(427));
}

/// The default number of seeds that lose a majority, and the events that must occur across them.
const RECOVERY_SEEDS: u64 = 60;
const RECOVERY_EVENTS: [&str; 5] = [
    "recovery: replica becomes a region",
    "recovery: replica dropped",
    "recovery: empty region",
    "recovery: uncommitted entries kept",
    "recovery: interrupted",
];

/// The run that `RECOVERS=1 make sim` makes of a seed. The loss comes at any moment of splits, merges and moves.
fn recovering(seed: u64) -> Settings {
    let dangerous = 8 * SECOND + skerry_raftstore::time::splitmix64(seed) % (17 * SECOND);
    Settings { recovers: true, merges: true, stores: 6, dangerous, ..Settings::of_seed(seed) }
}

/// After the recovery every key is served again, with the newest data that was left, in one history.
#[test]
fn recovery_seeds_hold() {
    seeds_of(recovering, RECOVERY_SEEDS, &RECOVERY_EVENTS);
}

/// Runs `usual` seeds of one kind, or as many as `SEEDS` says, and checks that a seed is a run. Returns the counts.
fn seeds_of(
    kind: fn(u64) -> Settings,
    usual: u64,
    events: &[&str],
) -> Option<BTreeMap<&'static str, u64>> {
    if number_from_environment("SEED").is_some() {
        return None;
    }
    let seeds = number_from_environment("SEEDS").unwrap_or(usual);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (name, count) in (first_seed()..=seeds).flat_map(|seed| run(kind(seed)).counts) {
        *counts.entry(name).or_default() += count;
    }
    check_events(&counts, events, seeds, usual);
    assert_eq!(run(kind(1)).trace, run(kind(1)).trace);
    (seeds + 1 >= first_seed() + usual).then_some(counts)
}

/// The default number of seeds with a group of schedulers, and the events that must occur across them.
const MEMBER_SEEDS: u64 = 200;
const MEMBER_EVENTS: [&str; 10] = [
    "failover",
    "same leader again",
    "last leader known",
    "transfer by the roster",
    "operator: remove the leader",
    "fault: wipe",
    "fault: pause",
    "fault: blackout",
    "fault: clock leap",
    "fault: power loss in the conversion",
];

/// The run that `MEMBERS=1 make sim` makes of a seed.
fn members(seed: u64) -> Settings {
    Settings { members: true, ..Settings::of_seed(seed) }
}

/// No timestamp or id is issued twice or out of order, and no setting or barrier is lost, over thousands of failovers.
#[test]
fn member_seeds_hold() {
    let counts = seeds_of(members, MEMBER_SEEDS, &MEMBER_EVENTS);
    assert!(counts.is_none_or(|counts| counts["failover"] >= 2_000));
}

/// Prints the counts. If at least `enough` seeds have run, requires each of `events` among them.
fn check_events(counts: &BTreeMap<&str, u64>, events: &[&str], seeds: u64, enough: u64) {
    counts.iter().for_each(|(name, count)| println!("{count:9} {name}"));
    let missing: Vec<_> = events.iter().filter(|name| !counts.contains_key(*name)).collect();
    let is_enough = seeds + 1 >= first_seed() + enough;
    assert!(!is_enough || missing.is_empty(), "in {seeds} seeds never happened: {missing:?}");
}

/// The default number of seeds with a lasting fault.
const LASTING_SEEDS: u64 = 12;

/// Events that must occur across them, and operations that must be acknowledged in each.
const LASTING_EVENTS: [&str; 5] = [
    "lasting: store away",
    "lasting: disk hangs",
    "lasting: line broken",
    "lasting: scheduler away",
    "snapshot install",
];
const LASTING_OPERATIONS: usize = 1_000;

/// The settings that `LASTING=1 make sim` uses.
fn long(seed: u64) -> Settings {
    Settings { lasting: true, dangerous: lasting::dangerous(seed), ..Settings::of_seed(seed) }
}

/// During one long fault, unaffected requests are served and nothing grows without bound.
#[test]
fn lasting_seeds_hold() {
    if number_from_environment("SEED").is_some() {
        return;
    }
    let seeds = number_from_environment("SEEDS").unwrap_or(LASTING_SEEDS);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first_seed()..=seeds {
        let summary = run(long(seed));
        let done = summary.checked.done;
        assert!(done >= LASTING_OPERATIONS, "seed {seed} acknowledged {done} operations");
        println!("lasting seed {seed}: {done} operations");
        for (name, count) in summary.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    check_events(&counts, &LASTING_EVENTS, seeds, LASTING_SEEDS);
}

/// The default number of seeds within which a planted bug must be found (`make planted SEEDS=200`).
const SEEDS_FOR_A_BUG: u64 = 200;

/// A bug that can be planted.
#[derive(Clone, Copy)]
enum Bug {
    /// In a store: raft seeds find it.
    Store(Planted),
    /// In a store: seeds with a lasting fault find it.
    StoreForLong(Planted),
    /// In a store: seeds with merges find it.
    Merge(Planted),
    /// In the plan for a lost majority: seeds that lose one find it.
    Recovery(BugAbove),
    /// In the scheduler: governed seeds find it.
    Scheduler(BugAbove),
    /// In a group of schedulers: seeds with members find it.
    Members(BugAbove),
    /// In an executor of transactions: seeds with transactions find it.
    Executor(TxnPlanted),
}

impl Bug {
    fn all() -> Vec<Bug> {
        let needs_long = |bug: &Planted| matches!(bug, Planted::LogKept | Planted::CacheKept);
        let of_stores = Planted::ALL.into_iter().filter(|bug| !needs_long(bug)).map(Bug::Store);
        let for_long = [Planted::LogKept, Planted::CacheKept, Planted::HangOverlooked];
        let of_schedulers = BugAbove::ALL.into_iter().map(Bug::Scheduler);
        of_stores
            .chain(for_long.into_iter().map(Bug::StoreForLong))
            .chain(Planted::OF_MERGES.map(Bug::Merge))
            .chain([Bug::Recovery(BugAbove::OldestReplicaChosen)])
            .chain(of_schedulers)
            .chain(BugAbove::OF_MEMBERS.map(Bug::Members))
            .chain(TxnPlanted::ALL.into_iter().map(Bug::Executor))
            .collect()
    }

    fn name(self) -> String {
        match self {
            Bug::Store(bug) | Bug::StoreForLong(bug) | Bug::Merge(bug) => format!("{bug:?}"),
            Bug::Scheduler(bug) | Bug::Members(bug) | Bug::Recovery(bug) => format!("{bug:?}"),
            Bug::Executor(bug) => format!("{bug:?}"),
        }
    }

    fn settings(self, seed: u64) -> Settings {
        let plain = Settings::of_seed(seed);
        match self {
            Bug::StoreForLong(bug) => Settings { planted: Some(bug), ..long(seed) },
            Bug::Store(bug) => Settings { planted: Some(bug), ..plain },
            Bug::Merge(bug) => Settings { merges: true, planted: Some(bug), ..plain },
            Bug::Recovery(bug) => Settings { planted_above: Some(bug), ..recovering(seed) },
            Bug::Scheduler(bug) => {
                let merges = bug == BugAbove::FormatIgnored;
                Settings { governed: true, merges, planted_above: Some(bug), ..plain }
            }
            Bug::Members(bug) => Settings { planted_above: Some(bug), ..members(seed) },
            Bug::Executor(bug @ TxnPlanted::ExportIgnoresLocks) => {
                Settings { planted_txn: Some(bug), ..with_backups(seed) }
            }
            Bug::Executor(bug @ TxnPlanted::LeaderLockOutlivesTerm) => {
                Settings { planted_txn: Some(bug), ..with_leader_locks(seed) }
            }
            Bug::Executor(bug) => {
                let merges = bug == TxnPlanted::ResolvedAcrossMerge;
                Settings { merges, planted_txn: Some(bug), ..transactional(seed) }
            }
        }
    }
}

/// Returns the first seed that finds a planted bug, and the failure.
fn first_seed_that_finds(bug: Bug, seeds: impl Iterator<Item = u64>) -> Option<(u64, String)> {
    for seed in seeds {
        let settings = bug.settings(seed);
        match catch_unwind(AssertUnwindSafe(|| sim::run(settings))) {
            Ok(Ok(_)) => {}
            Ok(Err(failure)) => return Some((seed, failure.what)),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().cloned();
                return Some((seed, text.unwrap_or_else(|| "a store panicked".to_string())));
            }
        }
    }
    None
}

/// Checks that the simulator finds each bug of a kind, or the one that `PLANTED` names.
fn find_all(is_of_kind: impl Fn(Bug) -> bool) {
    let seeds = number_from_environment("PLANTED_SEEDS").unwrap_or(SEEDS_FOR_A_BUG);
    let named = text_from_environment("PLANTED");
    let is_wanted = |bug: &Bug| named.as_ref().is_none_or(|name| bug.name() == *name);
    let bugs: Vec<Bug> = Bug::all().into_iter().filter(is_wanted).collect();
    assert!(!bugs.is_empty(), "there is no such bug: {named:?}");
    let mut missed = Vec::new();
    for bug in bugs.into_iter().filter(|bug| is_of_kind(*bug)) {
        match first_seed_that_finds(bug, 1..=seeds) {
            Some((seed, what)) => println!("{}: seed {seed}: {what}", bug.name()),
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "not found in {seeds} seeds: {missed:?}");
}

#[test]
fn bugs_planted_in_stores_are_found() {
    find_all(|bug| matches!(bug, Bug::Store(_) | Bug::StoreForLong(_)));
}

#[test]
fn bugs_planted_in_merges_and_recoveries_are_found() {
    find_all(|bug| matches!(bug, Bug::Merge(_) | Bug::Recovery(_)));
}

#[test]
fn bugs_planted_in_the_scheduler_are_found() {
    find_all(|bug| matches!(bug, Bug::Scheduler(_)));
}

#[test]
fn bugs_planted_in_members_are_found() {
    find_all(|bug| matches!(bug, Bug::Members(_)));
}

#[test]
fn bugs_planted_in_executors_are_found() {
    find_all(|bug| matches!(bug, Bug::Executor(_)));
}

#[test]
fn a_seed_is_a_run() {
    if number_from_environment("SEED").is_some() {
        return;
    }
    let short = |seed| Settings { dangerous: 20 * SECOND, ..Settings::of_seed(seed) };
    let mut traces = Vec::new();
    for seed in 1_001..1_006 {
        let (first, second) = (run(short(seed)), run(short(seed)));
        assert_eq!(first.trace, second.trace, "seed {seed} is not the same twice");
        assert_eq!((first.steps, first.counts), (second.steps, second.counts));
        traces.push(first.trace);
    }
    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len(), 5, "different seeds are the same run");
}
