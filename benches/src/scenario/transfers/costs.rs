//! Turns what clients and servers have counted in the windows of a load into its figures.

use std::time::Duration;

use serde::Deserialize;
use skerry_cli::error::{Error, Result};

use crate::compare::results::LoadCosts;

/// What one client has done in a window. At its end, the client finishes its attempt and begins no other.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tally {
    /// One for each commit, including its retries.
    #[serde(default)]
    pub(super) latencies_us: Vec<u64>,
    /// The commits before the end of the window. Only these count for the rate, which a slow last attempt would lower.
    pub(super) in_time: u64,
    pub(super) retries: u64,
    pub(super) failed: u64,
}

/// Counts of all stores together.
#[derive(Clone, Copy, Debug)]
pub(super) struct RaftCounts {
    pub(super) entries: u64,
    pub(super) messages: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Window {
    pub(super) length: Duration,
    /// One for each client.
    pub(super) tallies: Vec<Tally>,
    /// The CPU time of all servers.
    pub(super) cpu_seconds: f64,
    /// `None` for etcd.
    pub(super) raft: Option<RaftCounts>,
}

impl RaftCounts {
    pub(super) fn since(self, before: RaftCounts) -> RaftCounts {
        RaftCounts {
            entries: self.entries - before.entries,
            messages: self.messages - before.messages,
        }
    }
}

impl Window {
    /// Returns the CPU time for each commit, if there was one.
    fn cpu_per_commit(&self) -> Option<f64> {
        let commits: usize = self.tallies.iter().map(|tally| tally.latencies_us.len()).sum();
        (commits > 0).then(|| self.cpu_seconds / commits as f64)
    }
}

/// Sums up the windows of a load. `etcd` has the windows of the same trials, or none.
pub(super) fn summarize(
    name: String,
    regions: Option<u64>,
    windows: &[Window],
    etcd: &[Window],
) -> Result<LoadCosts> {
    let tallies = || windows.iter().flat_map(|window| &window.tallies);
    let mut latencies: Vec<u64> = tallies().flat_map(|tally| tally.latencies_us.clone()).collect();
    latencies.sort_unstable();
    if latencies.is_empty() {
        return Err(Error(format!("{name}: nothing was committed")));
    }
    let commits = latencies.len() as f64;
    let quantile_ms =
        |percent: usize| latencies[(latencies.len() - 1) * percent / 100] as f64 / 1e3;

    // A count that stands still is broken, and would pass for the best of all results.
    let cpu_seconds: f64 = windows.iter().map(|window| window.cpu_seconds).sum();
    let raft_total = |count: fn(RaftCounts) -> u64| -> Option<u64> {
        windows.iter().map(|window| window.raft.map(count)).sum()
    };
    let entries = raft_total(|raft| raft.entries);
    if cpu_seconds == 0.0 || entries == Some(0) {
        return Err(Error(format!("{name}: commits were counted, but no CPU time or no entry")));
    }

    let clients = windows[0].tallies.len();
    let commits_of = |client: usize| -> usize {
        windows.iter().map(|window| window.tallies[client].latencies_us.len()).sum()
    };
    let fewest_commits = (0..clients).map(commits_of).min().unwrap_or(0);

    let cpu_ratio =
        |(ours, etcd): (&Window, &Window)| Some(ours.cpu_per_commit()? / etcd.cpu_per_commit()?);
    let etcd_rate = (!etcd.is_empty()).then(|| rate(etcd)).filter(|rate| *rate > 0.0);
    Ok(LoadCosts {
        name,
        regions,
        clients,
        servers_cpu_us: cpu_seconds * 1e6 / commits,
        cpu_over_etcd: windows.iter().zip(etcd).filter_map(cpu_ratio).collect(),
        per_second: rate(windows),
        rate_over_etcd: etcd_rate.map(|etcd_rate| rate(windows) / etcd_rate),
        p50_ms: quantile_ms(50),
        p99_ms: quantile_ms(99),
        retries: tallies().map(|tally| tally.retries).sum::<u64>() as f64 / commits,
        raft_entries: entries.map(|count| count as f64 / commits),
        raft_messages: raft_total(|raft| raft.messages).map(|count| count as f64 / commits),
        least_share: (fewest_commits * clients) as f64 / commits,
        failed: tallies().map(|tally| tally.failed).sum(),
    })
}

/// Returns the commits per second.
fn rate(windows: &[Window]) -> f64 {
    let tallies = windows.iter().flat_map(|window| &window.tallies);
    let commits: u64 = tallies.map(|tally| tally.in_time).sum();
    let length: Duration = windows.iter().map(|window| window.length).sum();
    commits as f64 / length.as_secs_f64()
}
