//! The kinds of simulator runs, with one test for each. `tests/sim/src/lib.rs` describes a run and its checks.
//!
//! `make test` runs one seed of each kind. `make verify` runs three, and the seeds that once failed. `make test-all`
//! runs each kind's `seed_count`, and `make nightly` runs many seeds that never ran before.
//!
//! `make sim SEEDS=500 KIND=governed` runs that many of one kind, from `FIRST_SEED` or 1 on, and
//! `make sim SEED=7 KIND=governed` replays one with its trace.

use std::collections::BTreeSet;

use skerry_base::time::splitmix64;
use skerry_quick_tests as _;
use skerry_sim::swarm::{self, Overrides, Selection};
use skerry_sim::trace::SECOND;
use skerry_sim::{Settings, Summary, long_faults};

use self::kind::SeedKind;

mod bad_links;
mod classic_bugs;
mod commits;
mod garbage;
mod hot_keys;
mod kind;
mod lease_model;
mod message_counts;
mod pessimistic_locks;
mod planted;
mod presets;
mod thin_links;
mod timed;
mod timeline;
mod watches;

/// Whether a run with single keys was short, or had few faults or acknowledged operations.
fn did_too_little(operations_min: usize, summary: &Summary) -> bool {
    summary.simulated_time < 60 * SECOND
        || summary.linearizability.done < operations_min
        || summary.faults < 5
}

/// Whether a seed has messages from a later release, in the kinds that have any.
fn has_unknown_messages(seed: u64) -> bool {
    seed % 7 == 3
}

/// Returns the base settings of all kinds whose clients run transactions.
fn transactional(seed: u64) -> Settings {
    Settings {
        transactions: true,
        unknown_messages: has_unknown_messages(seed),
        fault_duration: 45 * SECOND,
        ..Settings::from_seed(seed)
    }
}

const RAFT: SeedKind = SeedKind {
    name: "raft",
    settings: |seed| Settings {
        unknown_messages: has_unknown_messages(seed),
        ..Settings::from_seed(seed)
    },
    seed_count: 50,
    // A leader whose disk hung kept handing over to a replica that it had removed.
    regression_seeds: &[374],
    has_low_coverage: |summary| did_too_little(1_000, summary),
    required_events: &[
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
        "exit after a disk failure",
        "fault: clock jump",
        "fault: congestion",
        "snapshot torn by a loss of power",
        "message of a newer version",
        "fault: hanging disk",
        "hanging disk: leader handover checked",
        "fault: paused followers",
        "fault: rival candidate",
        "fault: send-only leader",
        "fault: delayed responses",
        "fault: partitioned voter swap",
        "split after adding a peer",
        "corrupted snapshot refused",
        "snapshot without space",
        "split requested by a store",
        "healthy verdict checked",
    ],
};

/// Replicas converge, and every history is linearizable, under all faults.
#[test]
fn raft_seeds_hold() {
    RAFT.run_and_check(&[]);
}

const LEASE: SeedKind = SeedKind {
    name: "lease",
    settings: |seed| Settings {
        leases: true,
        unknown_messages: has_unknown_messages(seed),
        merges: seed.is_multiple_of(2),
        stores: 3 + (seed % 3) as usize,
        clients: 3,
        fault_duration: 25 * SECOND,
        ..Settings::from_seed(seed)
    },
    seed_count: 100,
    regression_seeds: &[],
    has_low_coverage: |summary| summary.linearizability.done < 20 || summary.faults < 5,
    required_events: &[
        "fault: lost liveness",
        "fault: late liveness",
        "fault: lost region messages",
        "fault: late region messages",
        "fault: returning leader",
        "fault: late support",
        "fault: hung worker",
        "fault: disrupted change",
        "fault: disrupted transfer",
        "fault: rival candidate",
        "outage: killed",
        "outage: partitioned",
        "outage: liveness lost",
        "outage: region messages lost",
        "outage: messages of one region lost",
        "outage: worker hangs",
        "outage: disk hangs",
        "read at a former leader",
        "lease read",
        "operator: leave joint",
        "split",
        "merge",
        "destroy",
    ],
};

/// No former leader of a mostly idle region keeps its lease, and regions recover from faults without any request.
#[test]
fn lease_seeds_hold() {
    LEASE.run_and_check(&[]);
}

const GOVERNED: SeedKind = SeedKind {
    name: "governed",
    settings: |seed| Settings { scheduler_driven: true, ..(RAFT.settings)(seed) },
    seed_count: 15,
    // A removed, uninitialised replica whose only known peer was removed too: it must ask the scheduler.
    regression_seeds: &[17_987_424_590_177],
    // The threshold is lower because stores are down for longer than in other kinds.
    has_low_coverage: |summary| did_too_little(300, summary),
    required_events: &[
        "step by a deposed scheduler",
        "fault: scheduler crash",
        "fault: store loss",
        "step in response to a region report",
        "step by the scheduler, unasked",
        "operator: transfer",
        "operator: leave joint",
        "operator: change of several peers",
        "split",
        "store leaves",
        "store joins",
        "store buried",
        "fault: old copy of the scheduler",
        "clock: far ahead",
        "clock: far behind",
        "clock: wrong from the start",
        "healthy verdict checked",
        "fault tolerance checked",
    ],
};

/// The scheduler decides where replicas are, while it, stores and the network fail.
#[test]
fn governed_seeds_hold() {
    GOVERNED.run_and_check(&[]);
}

const TRANSACTIONAL: SeedKind = SeedKind {
    name: "transactional",
    settings: transactional,
    seed_count: 60,
    // 439: a snapshot arrived for a replica that a split had just replaced.
    // 49,153: a reported lock wait ended before the checker saw it.
    // 2,000,000 and 2,000,002 use the empty key.
    // 17,986,606,300,146: a lock changed hands twice before the checker saw the wait that was reported in between.
    regression_seeds: &[49_153, 439, 2_000_000, 2_000_002, 17_986_606_300_146, 10_300_829],
    has_low_coverage: |summary| summary.isolation.committed < 25 || summary.faults < 10,
    required_events: &[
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
        "txn: locks written out",
        "txn: leader with locks in memory replaced",
        "txn: deadlock",
        "txn: deadlock over stores",
        "txn: deadlock over stores, of three or more",
        "txn: connection to the detector broke",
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
        "fault: leader with the lowest max_ts",
        "txn: prewrite straggles",
        "txn: safe point raised",
        "txn: collection asked about a transaction",
        "txn: too old to read",
        "txn: too old to lock",
        "clock: far ahead",
        "clock: far behind",
        "clock: wrong from the start",
        "healthy verdict checked",
        "split",
    ],
};

/// Transactions over several regions keep snapshot isolation while stores, scheduler, network and clients fail.
#[test]
fn transactional_seeds_hold() {
    TRANSACTIONAL.run_and_check(&[]);
}

/// Returns the faults that keep clients waiting, and the splits that separate adjacent keys. Without them, many more
/// commits overlap, above all those in one phase.
fn slow_faults() -> BTreeSet<&'static str> {
    let cluster_faults = swarm::optional_events().filter(|name| name.starts_with("fault: "));
    let others = ["txn: prewrite straggles", "txn: request late", "split requested by a store"];
    cluster_faults.chain(others).collect()
}

const SERIALIZABLE: SeedKind = SeedKind {
    name: "serializable",
    settings: |seed| Settings {
        serializable: true,
        hostile: seed % 4 == 1,
        merges: seed.is_multiple_of(2),
        stores: 4,
        fault_duration: 20 * SECOND,
        disabled: if splitmix64(seed).is_multiple_of(2) { slow_faults() } else { BTreeSet::new() },
        ..transactional(seed)
    },
    seed_count: 40,
    regression_seeds: &[],
    has_low_coverage: |summary| summary.isolation.committed < 10,
    required_events: &[
        "txn: reads validated",
        "txn: reads validated again after a push",
        "txn: validation met a lock",
        "txn: validation that readers cannot push",
        "txn: read conflict",
        "txn: reads checked in one phase",
        "txn: one-phase check refused",
        "txn: one-phase response lost",
        "txn: region split under a one-phase commit",
        "txn: commit timestamp shared",
        "txn: of unknown outcome",
        "txn: client stalled",
        "txn: client died before a prewrite",
        "txn: client died after a prewrite",
        "txn: client died during validation",
        "txn: client died before committing the primary key",
        "txn: lock of a dead client resolved",
        "txn: stream abandoned",
        "txn: write during a stream",
        "txn: range deleted",
        "txn: continued from an earlier snapshot",
        "txn: earlier snapshot outdated",
        "hostile: lock forged",
        "merge",
    ],
};

/// The reads of serializable transactions are true when they commit, whatever other clients do, and whatever fails.
#[test]
fn serializable_seeds_hold() {
    SERIALIZABLE
        .run_and_check(&[("txn: reads validated", 500), ("txn: reads checked in one phase", 100)]);
}

const BACKUP: SeedKind = SeedKind {
    name: "backup",
    settings: |seed| Settings { backups: true, ..transactional(seed) },
    seed_count: 20,
    regression_seeds: &[],
    has_low_coverage: |_| false,
    required_events: &[
        "backup: incremental",
        "backup: full again",
        "backup: resumed",
        "backup: piece retired",
        "backup: layer added",
        "backup: raw layer added",
        "backup: expired",
        "backup: moment restored",
        "backup: range deleted",
        "backup: commit across a deleted range",
        "backup: moment with a gap",
        "backup: lost file replaced",
        "log: moment restored",
        "log: standby checked",
        "log: range erased",
        "log: raw reload",
        "log: deposed",
        "log: begun anew",
        "healthy verdict checked",
    ],
};

/// Backups that are made under faults restore exactly the committed data, at every point in time that they cover.
#[test]
fn backup_seeds_hold() {
    BACKUP.run_and_check(&[("backup: moment restored", 100)]);
}

const DISASTER: SeedKind = SeedKind {
    name: "disaster",
    settings: |seed| Settings {
        disaster: true,
        fault_duration: 90 * SECOND,
        ..Settings::from_seed(seed)
    },
    seed_count: 100,
    regression_seeds: &[
        60,         // A standby deleted an etcd tenant that had taken the name of another.
        160,        // The reported recovery point expired while inspections hung.
        303,        // After a 404, `--at` restored a later moment.
        539,        // An overwritten export of an etcd tenant in the log went unnoticed.
        1_019,      // After a crash, a standby took its own marker for the key of a client.
        2_066, // After a 404, a replaced primary took writes until its next regular inspection.
        2_853, // A restore resumed over a segment that was lost and written anew, and ended short of its timestamp.
        9_265, // The checker compared a restore while a transaction was still open.
        980_154, // A scheduler that was rolled back to the first restore repeated it over a promoted cluster.
        980_254, // A restore preferred an earlier backup, although the newest was made to repair its log.
        8_600_162, // Another cluster replaced a lost `owner` file after a 404, which locked out both clusters.
        17_990_308, // A file of the log was overwritten before its segment was written, and no inspection read it.
    ],
    has_low_coverage: |summary| {
        !summary.counts.contains_key("restore: recovery point") || summary.faults < 10
    },
    required_events: &[
        "fault: clone at another path",
        "fault: clone at the same path",
        "fault: clone starts first",
        "fault: conditional writes ignored",
        "fault: follower crashes",
        "fault: location fails",
        "fault: location hangs",
        "fault: location responds 404",
        "fault: location responds 404 for a moment",
        "fault: object lost",
        "fault: object overwritten",
        "fault: promoted scheduler rebuilt as a standby",
        "fault: promotion crashes",
        "fault: promotion without a record",
        "fault: response to a put lost",
        "fault: response to an admin call lost",
        "fault: restart",
        "fault: restart of the standby",
        "fault: restore crashes",
        "fault: rollback",
        "fault: rollback of a promoted scheduler",
        "fault: rollback of a promoted store",
        "fault: rollback of the standby's scheduler",
        "fault: rollback of the standby's store",
        "fault: second cluster in the location",
        "fault: two scheduler leaders overlap",
        "owner: backup expired",
        "owner: diverged",
        "owner: location inherited by a copy",
        "owner: moved",
        "owner: new location",
        "promotion: detached",
        "promotion: forced",
        "promotion: location lost too",
        "promotion: primary lost",
        "restore: recovery point",
        "restore: resumed",
        "restore: uninterrupted",
        "standby: caught up",
        "standby: caught up by a forced restart",
        "standby: caught up by a restart",
        "standby: follower deposed",
        "standby: promoted within a restart",
        "standby: promoted within a step",
        "standby: promoted without the location",
        "standby: restart meets damage",
        "workload: range deleted",
    ],
};

/// Restores and standbys hold a state of one history, whatever happens to the clusters, commands and locations.
#[test]
fn disaster_seeds_hold() {
    DISASTER.run_and_check(&[
        ("restore: recovery point", 200),
        ("standby: promoted without the location", 500),
    ]);
}

const WATCH: SeedKind = SeedKind {
    name: "watch",
    settings: |seed| Settings {
        watches: true,
        merges: !seed.is_multiple_of(5),
        clients: 11,
        fault_duration: 30 * SECOND,
        ..transactional(seed)
    },
    seed_count: 12,
    regression_seeds: &[],
    has_low_coverage: |summary| {
        summary.counts.get("watch: checkpoint").is_none_or(|count| *count < 50)
    },
    required_events: &[
        "watch: from now",
        "watch: from a snapshot",
        "watch: from a timestamp",
        "watch: from a raw token",
        "watch: from a checkpoint's token",
        "watch: from a commit's token",
        "watch: too old",
        "watch: page of a snapshot",
        "watch: commit in bulk",
        "watch: range deletion",
        "watch: reload",
        "watch: raw range deletion",
        "watch: raw reload",
        "watch: raw checkpoint",
        "watch: mirror compared with a read",
        "watch: lock abandoned",
        "watch: log gone",
        "watch: log ends within an entry",
        "watch: log leads to another",
        "watch: log divides",
        "watch: commit written again",
        "watch: long value",
        "watch: page ends within a key",
        "watch: scan with a full buffer",
        "watch: old lock",
        "split",
        "merge",
        "snapshot install",
    ],
};

/// Watches deliver exactly the changes in their ranges, under faults and across restarts of their consumers.
#[test]
fn watch_seeds_hold() {
    WATCH.run_and_check(&[("watch: commit", 1_000), ("watch: raw changes", 500)]);
}

const ETCD: SeedKind = SeedKind {
    name: "etcd",
    settings: |seed| Settings {
        etcd: true,
        unknown_messages: has_unknown_messages(seed),
        merges: true,
        clients: 1,
        fault_duration: 30 * SECOND,
        ..Settings::from_seed(seed)
    },
    seed_count: 8,
    regression_seeds: &[],
    has_low_coverage: |summary| {
        summary.counts.get("etcd: revision").is_none_or(|count| *count < 100)
    },
    required_events: &[
        "etcd: forwarded",
        "etcd: forwarded without a replica",
        "etcd: write of unknown outcome was done",
        "etcd: range in chunks",
        "etcd: permission used",
        "etcd: permission denied",
        "etcd: response in pieces",
        "etcd: no space",
        "etcd: compacted automatically",
        "etcd: lease expired",
        "etcd: keys ended with their lease",
        "etcd: events",
        "etcd: fragment",
        "etcd: progress",
        "etcd: progress on request",
        "etcd: watch compacted",
        "etcd: watch canceled",
        "etcd: leader moves while its task hangs",
        "etcd: leader moves under a long lease",
        "etcd: split tried",
        "etcd: range destroyed around tenants",
        "fault: tenant's leader stalls",
        "power loss",
        "snapshot install",
        "merge",
    ],
};

/// Each etcd tenant's responses and events match those of a single etcd, on every store and under all faults.
#[test]
fn etcd_seeds_hold() {
    ETCD.run_and_check(&[]);
}

const RECOVERY: SeedKind = SeedKind {
    name: "recovery",
    settings: |seed| {
        // Vary the time of the loss, so that it hits every stage of splits, merges and moves.
        let fault_duration = 8 * SECOND + splitmix64(seed) % (17 * SECOND);
        Settings {
            majority_loss: true,
            merges: true,
            stores: 6,
            fault_duration,
            ..Settings::from_seed(seed)
        }
    },
    seed_count: 60,
    // 1,227,436: the last replica of some keys was destroyed, because the scheduler knew a newer region on lost stores.
    // 8,600,842: a false alarm, because a pause ended early but the store's next tick stayed postponed.
    regression_seeds: &[1_227_436, 8_600_842],
    has_low_coverage: |_| false,
    required_events: &[
        "recovery: replica becomes a region",
        "recovery: replica dropped",
        "recovery: empty region",
        "recovery: uncommitted entries kept",
        "recovery: interrupted",
        "healthy verdict checked",
        "frozen replica notified of its removal",
    ],
};

/// After the loss of a majority, every key is served again, linearizably and with the newest surviving data.
#[test]
fn recovery_seeds_hold() {
    RECOVERY.run_and_check(&[]);
}

const MEMBER: SeedKind = SeedKind {
    name: "member",
    settings: |seed| Settings { members: true, ..Settings::from_seed(seed) },
    seed_count: 200,
    regression_seeds: &[],
    has_low_coverage: |_| false,
    required_events: &[
        "failover",
        "same leader again",
        "last leader known",
        "instruction",
        "transfer by the member list",
        "operator: remove the leader",
        "fault: wipe",
        "fault: pause",
        "fault: blackout",
        "fault: clock jump",
        "fault: power loss in the conversion",
        "clock: far ahead",
        "clock: far behind",
        "clock: wrong from the start",
    ],
};

/// No timestamp or id is issued twice or out of order, and no setting or barrier is lost, over thousands of failovers.
#[test]
fn member_seeds_hold() {
    MEMBER.run_and_check(&[("failover", 2_000)]);
}

const LASTING: SeedKind = SeedKind {
    name: "lasting",
    settings: |seed| Settings {
        long_fault: true,
        fault_duration: long_faults::fault_duration(seed),
        ..Settings::from_seed(seed)
    },
    seed_count: 12,
    // False alarms: a store went down while a region had two voters; a faulty store had only a removed replica.
    regression_seeds: &[1_227_160, 37],
    has_low_coverage: |summary| summary.linearizability.done < 1_000,
    required_events: &[
        "lasting: store down",
        "lasting: disk hangs",
        "lasting: reads hang",
        "lasting: connection broken",
        "lasting: scheduler down",
        "lasting: full partition",
        "healthy verdict checked",
        "snapshot install",
    ],
};

/// During one long fault, unaffected requests are served and nothing grows without bound.
#[test]
fn lasting_seeds_hold() {
    LASTING.run_and_check(&[]);
}

const SWARM: SeedKind = SeedKind {
    name: "swarm",
    settings: |seed| swarm_selection(seed).settings(),
    seed_count: 150,
    regression_seeds: &[
        8_602_959, // A query of an etcd lease failed together with a write that full disks refused.
        8_603_542, // Without hibernation, a replica that had missed its removal stayed forever.
    ],
    has_low_coverage: |_| false,
    required_events: &[
        "store leaves",
        "store buried",
        "zones: placement rule",
        "zones: lost during a drain",
        "hostile: lock forged",
        "hostile: commit forged",
        "hostile: key read by another client",
        "txn: committed",
        "txn: deadlock",
        "txn: reader pushed a lock",
        "txn: safe point raised",
        "merge",
        "merge by snapshot",
        "thaw",
        "corrupted replica given up",
        "healthy verdict checked",
        "txn: stale read at a follower",
        "write refused for full disks",
        "snapshot install",
    ],
};

fn swarm_selection(seed: u64) -> Selection {
    Selection::draw(seed, &Overrides::from_environment())
}

/// All checks hold under any combination of features, raft settings, faults and workloads.
#[test]
fn swarm_seeds_hold() {
    let minimums: Vec<_> = swarm::optional_events().map(|name| (name, 1)).collect();
    SWARM.run_and_check(&minimums);
}

/// The same seed always produces the same run, and different seeds produce different runs.
#[test]
fn a_seed_determines_its_run() {
    let run = |seed| {
        let short = Settings { fault_duration: 20 * SECOND, ..Settings::from_seed(seed) };
        skerry_sim::run(short).unwrap_or_else(|failure| panic!("{failure}"))
    };

    let mut hashes = Vec::new();
    for seed in 1_001..1_006 {
        let first = run(seed);
        let second = run(seed);
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed} is not deterministic");
        assert_eq!((first.steps, first.counts), (second.steps, second.counts));
        hashes.push(first.trace_hash);
    }

    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 5, "different seeds produced the same run");
}
