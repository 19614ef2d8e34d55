//! All goals, by number. `docs/benchmarks.md` says what limits each, under "Limits and next steps".

use super::Bounds::{Aim, Both, Floor};
use super::{Goal, Source, little, much};
use crate::compare::plan;

/// The label of a scenario's worst client latency.
const STALL: &str = "longest operation, most";
const KEY_STALL: &str = "longest operation of a key around a cut";
const CUT_STALL: &str = "longest operation around a cut, most";
const FAILED: &str = "failed operations";
/// The label of the failover time.
pub(super) const BACK: &str = "until every region takes writes, median";
const BACK_MOST: &str = "until every region takes writes, most";
const ROCKS: &str = "x RocksDB synced by 64 threads";
const LESS: &str = "x less than etcd";
const OF_BEFORE: &str = "x the build before";

pub(super) const GOALS: &[Goal] = &[
    much(
        "P1",
        "servers' time for a put of 1 KiB, 500 clients",
        LESS,
        Both(5.0, 6.0),
        Source::Cheaper(plan::LARGE, "put", (plan::LARGE, "etcd")),
    ),
    much(
        "P1",
        "the same through streams of batches",
        LESS,
        Both(8.0, 10.0),
        Source::Cheaper(plan::LARGE_STREAMS, "put", (plan::LARGE, "etcd")),
    ),
    little(
        "P1",
        "servers' time for such a put",
        OF_BEFORE,
        Both(0.74, 0.53),
        Source::CostOfBefore(plan::LARGE),
    ),
    little(
        "P1",
        "the same through streams of batches",
        OF_BEFORE,
        Both(0.72, 0.52),
        Source::CostOfBefore(plan::LARGE_STREAMS),
    ),
    much(
        "P2",
        "puts in batches, 256 in flight",
        ROCKS,
        Both(0.35, 0.6),
        Source::RocksPuts(plan::BATCH),
    ),
    much("P3", "puts of one replica", ROCKS, Both(0.8, 1.0), Source::RocksPuts(plan::UNREPLICATED)),
    much(
        "P3",
        "puts of one replica, beside Redis",
        "x Redis",
        Floor(0.6),
        Source::Peer(plan::UNREPLICATED, "put", "redis"),
    ),
    little(
        "P4",
        "one client, p50 of a put",
        "x etcd",
        Both(1.0, 1.0),
        Source::PeerTime(plan::ALONE, "put", "etcd"),
    ),
    little(
        "P4",
        "one client, p50 of a put, beside a sync",
        "x fdatasync",
        Both(4.6, 3.5),
        Source::Sync(plan::ALONE),
    ),
    little(
        "P5",
        "p99 of puts at half of our own peak",
        "x etcd at the same rate",
        Both(1.0, 0.5),
        Source::AtHalfPeak("etcd"),
    ),
    much(
        "P6",
        "servers' time for a linearizable get, 64 clients",
        LESS,
        Both(3.0, 4.0),
        Source::Cheaper(plan::READS, "get", (plan::READS, "etcd")),
    ),
    much(
        "P7",
        "gets in batches, 256 in flight",
        "x RocksDB, one thread",
        Both(0.25, 0.45),
        Source::RocksGets(plan::BATCH_READS),
    ),
    much(
        "P8",
        "linearizable gets at any replica, 64 clients",
        "x etcd",
        Both(1.0, 2.0),
        Source::PeerElsewhere(plan::ANY_REPLICA, "get", (plan::READS, "etcd")),
    ),
    much(
        "P9",
        "scans of 100 pairs",
        "x etcd",
        Floor(3.0),
        Source::Peer(plan::READS, "scan", "etcd"),
    ),
    much(
        "P9",
        "pairs of these scans",
        "x RocksDB's iterator",
        Aim(0.4),
        Source::RocksScanned(plan::READS),
    ),
    much(
        "P10",
        "transactions of two regions",
        "x four raw puts in their order",
        Both(0.7, 0.8),
        Source::OwnPuts(plan::TRANSACTIONS, "txn-two-regions", "four-puts"),
    ),
    much(
        "P11",
        "transactions of one region",
        "x a raw put of two keys",
        Both(0.7, 0.85),
        Source::OwnPuts(plan::TWO_KEYS, "txn-one-region", "put"),
    ),
    little(
        "P12",
        "servers' time for a put over 1,000 regions",
        OF_BEFORE,
        Both(0.7, 0.52),
        Source::CostOfBefore(plan::BATCH_1000),
    ),
    little(
        "P13",
        "10,000 idle regions of three replicas",
        "% of a core",
        Both(1.8, 1.0),
        Source::Event("idle", 10_000, "processor"),
    ),
    little("P15", "memory of an idle replica", "KiB", Both(20.0, 8.0), Source::IdleReplica),
    little("P16", "a killed store, one region", "x etcd", Both(3.0, 1.5), Source::Failover(1)),
    little(
        "P16",
        "a killed store, all of 1,000 regions",
        "x etcd",
        Both(3.0, 1.5),
        Source::Failover(1_000),
    ),
    little(
        "P16",
        "a killed store, all of 1,000 regions: the longest",
        "s",
        Floor(6.0),
        Source::Event("failover", 1_000, BACK_MOST),
    ),
    little(
        "P17",
        "a killed store while 10,000 regions hibernate: the longest",
        "s",
        Both(8.0, 3.0),
        Source::Event("failover", 10_000, BACK_MOST),
    ),
    little(
        "P18",
        "leaders leave a store: longest operation",
        "ms",
        Both(500.0, 100.0),
        Source::Event("leader-eviction", 16, STALL),
    ),
    little(
        "P18",
        "leaders leave a store: failed operations",
        "",
        Floor(0.0),
        Source::Event("leader-eviction", 16, FAILED),
    ),
    little(
        "P19",
        "a split: longest operation of a key, p99 of keys",
        "ms",
        Both(200.0, 50.0),
        Source::Event("split", 1, KEY_STALL),
    ),
    little(
        "P19",
        "a split: longest operation of all",
        "ms",
        Both(200.0, 50.0),
        Source::Event("split", 1, CUT_STALL),
    ),
    little("P19", "a split: failed operations", "", Floor(0.0), Source::Event("split", 1, FAILED)),
    little(
        "P20",
        "one region that all write to becomes 200",
        "s",
        Both(60.0, 15.0),
        Source::Event("cut", 200, "until one region is"),
    ),
    much(
        "P21",
        "snapshots into two empty stores",
        "MiB/s",
        Both(400.0, 600.0),
        Source::Event("fill-unlimited", 1, "between the first byte"),
    ),
    much(
        "P22",
        "two empty stores are filled",
        "MiB/s",
        Both(50.0, 100.0),
        Source::Event("fill", 1, "into two empty stores"),
    ),
    little(
        "P23",
        "a restart with 1,000 regions",
        "s",
        Both(1.0, 0.5),
        Source::Event("restart", 1_000, "until 1000 regions"),
    ),
    little(
        "P23",
        "a restart with 10,000 regions",
        "s",
        Both(5.0, 2.5),
        Source::Event("restart", 10_000, "until 1000 regions"),
    ),
    little(
        "P24",
        "raft log of a replica",
        "B a user's byte",
        Both(1.25, 1.1),
        Source::RaftLog(plan::LARGE),
    ),
    much(
        "P27",
        "timestamps",
        "/s",
        Both(200_000.0, 1_000_000.0),
        Source::Event("timestamps", 1, "timestamps"),
    ),
];
