//! The loads and scenarios to run (`docs/benchmarks.md`).
//!
//! Skerry always runs as separate processes, like etcd: three stores and a scheduler against three etcd members.
//! Keys have at least 21 bytes.

/// One invocation of `skerry-benches load` or `skerry-benches scenario`.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The job's name in the results.
    pub name: &'static str,
    /// The system under test.
    pub system: &'static str,
    /// The arguments to that subcommand.
    pub words: &'static [&'static str],
}

const fn job(name: &'static str, system: &'static str, words: &'static [&'static str]) -> Job {
    Job { name, system, words }
}

/// The system that stands for another build of Skerry (`--before`). It gets the client of the build under test.
pub const BEFORE: &str = "before";

/// The load of etcd's own benchmark (`etcdctl check perf`).
pub const LARGE: &str = "puts of 1 KiB, 500 clients";
/// The load of [`LARGE`] over batch streams, the default of TiKV's client libraries. etcd has no equivalent.
pub const LARGE_STREAMS: &str = "puts of 1 KiB, 500 clients, streams of batches";
pub const ALONE: &str = "one client";
pub const READS: &str = "reads, 64 clients";
pub const ANY_REPLICA: &str = "gets at any replica, 64 clients";
pub const BATCH: &str = "puts in batches, 256 in flight";
pub const UNREPLICATED: &str = "puts of one replica, 256 in flight";
pub const BATCH_READS: &str = "gets in batches, 256 in flight";
pub const TRANSACTIONS: &str = "transactions, 64 clients";

pub const BATCH_64: &str = "puts in batches, 64 regions";
pub const BATCH_1000: &str = "puts in batches, 1000 regions";
pub const BATCH_10000: &str = "puts in batches, 10000 regions";

pub const TWO_KEYS: &str = "puts of two keys of one region, 64 clients";

const LARGE_PUTS: &[&str] =
    &["put", "--separate", "--clients=500", "--key-size=256", "--value-size=1024"];
const LARGE_STREAMED: &[&str] =
    &["put", "--separate", "--api=batch", "--clients=500", "--key-size=256", "--value-size=1024"];
const OVER_1000: &[&str] = &["put", "--separate", "--api=batch", "--clients=256", "--regions=1000"];

/// The jobs of each round, in order. The two sides of a comparison run back to back.
pub fn jobs() -> &'static [Job] {
    const JOBS: &[Job] = &[
        job(LARGE, BEFORE, LARGE_PUTS),
        job(LARGE, "skerry", LARGE_PUTS),
        job(LARGE, "etcd", &["put", "--clients=500", "--key-size=256", "--value-size=1024"]),
        job(LARGE_STREAMS, "skerry", LARGE_STREAMED),
        job(LARGE_STREAMS, BEFORE, LARGE_STREAMED),
        job(ALONE, BEFORE, &["put", "get", "--separate", "--clients", "1", "--keys", "10000"]),
        job(ALONE, "skerry", &["put", "get", "--separate", "--clients", "1", "--keys", "10000"]),
        job(ALONE, "etcd", &["put", "get", "--clients", "1", "--keys", "10000"]),
        job(READS, "skerry", &["get", "scan", "--separate", "--keys", "20000"]),
        job(READS, "etcd", &["get", "scan", "--keys", "20000"]),
        job(ANY_REPLICA, "skerry", &["get", "--separate", "--keys", "20000", "--replica-read"]),
        job(BATCH, "skerry", &["put", "--separate", "--api", "batch", "--clients", "256"]),
        job(
            UNREPLICATED,
            "skerry",
            &["put", "--separate", "--stores", "1", "--api", "batch", "--clients", "256"],
        ),
        job(BATCH_READS, "skerry", &["get", "--separate", "--api", "batch", "--clients", "256"]),
        job(
            TRANSACTIONS,
            "skerry",
            &["txn-two-regions", "four-puts", "--separate", "--regions", "4"],
        ),
        job(TWO_KEYS, "skerry", &["put", "--separate", "--batch-size", "2"]),
        job(TWO_KEYS, "skerry", &["txn-one-region", "--separate"]),
        job(
            BATCH_64,
            "skerry",
            &["put", "--separate", "--api", "batch", "--clients", "256", "--regions", "64"],
        ),
        job(BATCH_1000, "skerry", OVER_1000),
        job(BATCH_1000, BEFORE, OVER_1000),
        job(
            BATCH_10000,
            "skerry",
            &["put", "--separate", "--api", "batch", "--clients", "256", "--regions", "10000"],
        ),
    ];
    JOBS
}

/// A name, a job, the flag that changes from point to point, and its values.
pub type SweepPlan = (&'static str, Job, &'static str, &'static [u64]);

/// The parameter sweeps for the charts.
pub fn sweeps() -> [SweepPlan; 4] {
    const CLIENTS: &[u64] = &[1, 4, 16, 64, 256];
    const RATES: &[u64] = &[500, 1_000, 2_000, 4_000, 8_000, 12_000, 16_000];
    [
        ("clients", job("puts", "skerry", &["put", "--separate"]), "--clients", CLIENTS),
        ("clients", job("puts", "etcd", &["put"]), "--clients", CLIENTS),
        ("rate", job("puts at a rate", "skerry", &["put", "--separate"]), "--rate", RATES),
        ("rate", job("puts at a rate", "etcd", &["put"]), "--rate", RATES),
    ]
}

/// Each scenario runs once, because it has its own trials.
pub fn scenarios() -> [Job; 15] {
    [
        job("failover", "skerry", &["failover", "--trials", "5", "--seconds", "2"]),
        job("failover", "etcd", &["failover", "--trials", "5", "--seconds", "2"]),
        job(
            "failover, 1000 regions",
            "skerry",
            &["failover", "--regions", "1000", "--seconds", "2"],
        ),
        job(
            "failover, 10000 regions",
            "skerry",
            &["failover", "--regions", "10000", "--trials", "2", "--seconds", "2"],
        ),
        job("leader-eviction", "skerry", &["leader-eviction", "--regions", "16"]),
        job("split", "skerry", &["split"]),
        job("cut", "skerry", &["cut", "--regions", "200"]),
        job("restart, 1000 regions", "skerry", &["restart", "--regions", "1000"]),
        job("restart, 10000 regions", "skerry", &["restart", "--regions", "10000"]),
        job("fill", "skerry", &["fill"]),
        job("fill, unlimited", "skerry", &["fill-unlimited"]),
        job("timestamps", "skerry", &["timestamps", "--clients", "2000"]),
        job("idle", "skerry", &["idle", "--seconds", "5"]),
        job("idle, 1000 regions", "skerry", &["idle", "--seconds", "5", "--regions", "1000"]),
        job("idle, 10000 regions", "skerry", &["idle", "--seconds", "5", "--regions", "10000"]),
    ]
}
