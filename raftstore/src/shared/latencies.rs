//! Histograms of the three steps of a write: syncing the log, committing and applying. The actors record them, and
//! `/metrics` shows them.

use prometheus::{Histogram, HistogramOpts};

/// The upper bounds of the buckets, in seconds: from a read in memory to a stuck disk. Neighbours differ by a factor
/// of at most two, which bounds the error of a percentile.
pub const BUCKETS: [f64; 24] = [
    0.000_01, 0.000_02, 0.000_035, 0.000_06, 0.000_1, 0.000_2, 0.000_35, 0.000_6, 0.001, 0.002,
    0.003_5, 0.006, 0.01, 0.02, 0.035, 0.06, 0.1, 0.2, 0.35, 0.6, 1.0, 2.0, 4.0, 8.0,
];

/// The write latency histograms of one store.
#[derive(Debug)]
pub struct Latencies {
    pub log_sync: Histogram,
    pub commit: Histogram,
    pub apply: Histogram,
}

impl Default for Latencies {
    fn default() -> Latencies {
        let histogram = |name, help| {
            let options = HistogramOpts::new(name, help).buckets(BUCKETS.to_vec());
            Histogram::with_opts(options).expect("names and buckets are valid constants")
        };
        Latencies {
            log_sync: histogram(
                "skerry_raft_log_sync_seconds",
                "Time to write and sync one batch of the raft log.",
            ),
            commit: histogram(
                "skerry_raft_commit_seconds",
                "Time from proposing an entry until a majority has synced it.",
            ),
            apply: histogram(
                "skerry_raft_apply_seconds",
                "Time from learning that entries are committed until they are applied.",
            ),
        }
    }
}
