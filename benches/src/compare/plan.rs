//! The loads and scenarios to run (`docs/benchmarks.md`).
//!
//! Skerry always runs as separate processes, like etcd: three stores and a scheduler against three etcd members.
//! Keys have at least 21 bytes. They are spread evenly over the run's number of regions, unless a job has its own.

/// One invocation of `skerry-benches load` or `skerry-benches scenario`.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The job's name in the results.
    pub name: &'static str,
    /// The system under test.
    pub system: &'static str,
    /// The arguments to that subcommand.
    pub words: &'static [&'static str],
    /// Overrides the run's number of regions.
    fixed_regions: Option<u64>,
}

impl Job {
    const fn with_regions(self, count: u64) -> Job {
        Job { fixed_regions: Some(count), ..self }
    }

    /// Returns the number of regions that the job runs on, or `None` for etcd.
    pub fn regions(&self, default: u64) -> Option<u64> {
        (self.system != "etcd").then_some(self.fixed_regions.unwrap_or(default))
    }
}

const fn job(name: &'static str, system: &'static str, words: &'static [&'static str]) -> Job {
    Job { name, system, words, fixed_regions: None }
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

pub const LARGE_ONE_REGION: &str = "puts of 1 KiB, 500 clients, one region";
pub const READS_ONE_REGION: &str = "reads, 64 clients, one region";
pub const BATCH_ONE_REGION: &str = "puts in batches, one region";
pub const BATCH_10000: &str = "puts in batches, 10000 regions";

pub const TWO_KEYS: &str = "puts of two keys of one region, 64 clients";

const LARGE_PUTS: &[&str] =
    &["put", "--separate", "--clients=500", "--key-size=256", "--value-size=1024"];
const LARGE_STREAMED: &[&str] =
    &["put", "--separate", "--api=batch", "--clients=500", "--key-size=256", "--value-size=1024"];
const BATCH_PUTS: &[&str] = &["put", "--separate", "--api=batch", "--clients=256"];
const GETS_AND_SCANS: &[&str] = &["get", "scan", "--separate", "--keys=20000"];

/// The jobs of each round, in order. The two sides of a comparison run back to back.
pub fn jobs() -> &'static [Job] {
    const JOBS: &[Job] = &[
        job(LARGE, BEFORE, LARGE_PUTS),
        job(LARGE, "skerry", LARGE_PUTS),
        job(LARGE, "etcd", &["put", "--clients=500", "--key-size=256", "--value-size=1024"]),
        job(LARGE_ONE_REGION, "skerry", LARGE_PUTS).with_regions(1),
        job(LARGE_STREAMS, "skerry", LARGE_STREAMED),
        job(LARGE_STREAMS, BEFORE, LARGE_STREAMED),
        job(ALONE, BEFORE, &["put", "get", "--separate", "--clients", "1", "--keys", "10000"]),
        job(ALONE, "skerry", &["put", "get", "--separate", "--clients", "1", "--keys", "10000"]),
        job(ALONE, "etcd", &["put", "get", "--clients", "1", "--keys", "10000"]),
        job(READS, "skerry", GETS_AND_SCANS),
        job(READS, "etcd", &["get", "scan", "--keys", "20000"]),
        job(READS_ONE_REGION, "skerry", GETS_AND_SCANS).with_regions(1),
        job(ANY_REPLICA, "skerry", &["get", "--separate", "--keys", "20000", "--replica-read"]),
        job(BATCH, "skerry", BATCH_PUTS),
        job(BATCH, BEFORE, BATCH_PUTS),
        job(BATCH_ONE_REGION, "skerry", BATCH_PUTS).with_regions(1),
        job(BATCH_10000, "skerry", BATCH_PUTS).with_regions(10_000),
        job(
            UNREPLICATED,
            "skerry",
            &["put", "--separate", "--stores", "1", "--api", "batch", "--clients", "256"],
        ),
        job(
            BATCH_READS,
            "skerry",
            &["get", "--separate", "--api=batch", "--clients=256", "--keys=20000"],
        ),
        job(
            TRANSACTIONS,
            "skerry",
            &["txn-one-region", "txn-two-regions", "four-puts", "--separate"],
        ),
        job(TWO_KEYS, "skerry", &["put", "--separate", "--batch-size", "2"]).with_regions(1),
        job(TWO_KEYS, "skerry", &["txn-one-region", "--separate"]).with_regions(1),
    ];
    JOBS
}

/// A name, a job, the flag that changes from point to point, and its values.
pub type SweepPlan = (&'static str, Job, &'static str, &'static [u64]);

/// The parameter sweeps for the charts.
pub fn sweeps() -> [SweepPlan; 4] {
    const CLIENTS: &[u64] = &[1, 4, 16, 64, 256];
    const RATES: &[u64] = &[500, 1_000, 2_000, 3_000, 4_000, 8_000];
    [
        ("clients", job("puts", "skerry", &["put", "--separate"]), "--clients", CLIENTS),
        ("clients", job("puts", "etcd", &["put"]), "--clients", CLIENTS),
        ("rate", job("puts at a rate", "skerry", &["put", "--separate"]), "--rate", RATES),
        ("rate", job("puts at a rate", "etcd", &["put"]), "--rate", RATES),
    ]
}

/// Each scenario runs once, because it has its own trials.
pub fn scenarios() -> [Job; 16] {
    [
        job("failover", "skerry", &["failover", "--trials", "5", "--seconds", "2"]),
        job("failover", "etcd", &["failover", "--trials", "5", "--seconds", "2"]),
        job("failover, one region", "skerry", &["failover", "--seconds", "2"]).with_regions(1),
        job("failover, 10000 regions", "skerry", &["failover", "--trials", "2", "--seconds", "2"])
            .with_regions(10_000),
        job("elections", "skerry", &["elections", "--trials", "3"]),
        job("leader-eviction", "skerry", &["leader-eviction"]).with_regions(16),
        job("split", "skerry", &["split"]).with_regions(1),
        job("cut", "skerry", &["cut"]).with_regions(200),
        job("restart", "skerry", &["restart"]),
        job("restart, 10000 regions", "skerry", &["restart"]).with_regions(10_000),
        job("fill", "skerry", &["fill"]).with_regions(1),
        job("fill, unlimited", "skerry", &["fill-unlimited"]).with_regions(1),
        job("timestamps", "skerry", &["timestamps", "--clients", "2000"]).with_regions(1),
        job("idle, one region", "skerry", &["idle", "--seconds", "5"]).with_regions(1),
        job("idle", "skerry", &["idle", "--seconds", "5"]),
        job("idle, 10000 regions", "skerry", &["idle", "--seconds", "5"]).with_regions(10_000),
    ]
}

/// The runs of the scenario `transfers`. Each alternates between Skerry and etcd by itself.
pub fn transfers() -> [Job; 4] {
    const USUAL: &[&str] = &["--only=Go, put", "--only=Go, uniform", "--only=Go, hot, optimistic"];
    const OTHERS: &[&str] = &["--only=Go, skewed", "--only=Go, hot, pessimistic", "--only=Rust"];
    [
        job("Go client, transfers and puts", "skerry", USUAL),
        job("Go client, one region", "skerry", &["--only=Go, put", "--only=Go, uniform"])
            .with_regions(1),
        job("Go client, 10000 regions", "skerry", &["--only=Go, put"]).with_regions(10_000),
        job("more transfers: skewed, and with our client", "skerry", OTHERS),
    ]
}
