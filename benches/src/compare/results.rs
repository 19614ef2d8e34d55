//! The format of `docs/results/compare-*.json`, the only input of the generated page.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Result;
use super::machine::Machine;
use super::references::References;

/// The largest relative difference between the references before and after a round.
pub const STEADY_MAX: f64 = 0.25;

/// All results of one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Results {
    pub machine: Machine,
    /// The duration of the run.
    pub minutes: f64,
    pub is_complete: bool,
    /// Reasons why these figures are unreliable.
    pub doubts: Vec<String>,
    /// What could not be measured, and why.
    pub failures: Vec<String>,
    /// References of each round.
    pub rounds: Vec<Round>,
    /// Throughput and latency.
    pub measurements: Vec<Measurement>,
    /// Data for the charts.
    pub sweeps: Vec<Sweep>,
    pub scenarios: Vec<Scenario>,
}

/// The references around a round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Round {
    pub before: References,
    pub after: References,
}

/// A workload of a job, over all rounds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    pub job: String,
    pub system: String,
    pub workload: String,
    /// One per round.
    pub samples: Vec<Counted>,
}

/// A sample, and whether its round counts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Counted {
    /// Counted from 0.
    pub round: usize,
    /// Whether the references of its round agree.
    pub is_counted: bool,
    pub sample: Sample,
}

/// The part of `skerry bench`'s output for one workload that is kept.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    pub workload: String,
    /// The number of regions that held the keys. `None` for etcd, and in results that did not record it.
    pub regions: Option<u64>,
    /// Successful operations per second.
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    /// Operations that failed.
    pub failed: u64,
    pub client_cpu_us_per_operation: f64,
    /// Summed over all servers.
    pub servers_cpu_us_per_operation: f64,
    pub servers: Servers,
    /// Disk bytes written by all servers, per byte of keys and values.
    pub disk_bytes_per_user_byte: Option<f64>,
    /// Raft log bytes of all replicas, per byte of keys and values.
    pub raft_log_bytes_per_user_byte: Option<f64>,
}

/// The resource usage of the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Servers {
    /// Memory at the end.
    pub resident_bytes: u64,
}

/// A workload at several settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sweep {
    /// The parameter that varies.
    pub name: String,
    pub system: String,
    /// Each parameter value with its result.
    pub points: Vec<(f64, Sample)>,
}

/// The output of `skerry-benches scenario`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Scenario {
    pub scenario: String,
    /// The system under test.
    pub target: String,
    pub regions: u64,
    pub stores: u64,
    pub figures: Vec<Figure>,
    /// Throughput over time: (seconds since the event, operations per second).
    pub rates: Vec<(f64, f64)>,
    /// Only the scenario `transfers` has any.
    #[serde(default)]
    pub loads: Vec<LoadCosts>,
}

/// What one load of the scenario `transfers` has cost, over all its windows. A put counts as a commit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadCosts {
    pub name: String,
    /// `None` for etcd.
    pub regions: Option<u64>,
    pub clients: usize,
    /// The CPU time of all servers for each commit.
    pub servers_cpu_us: f64,
    /// That time over etcd's, for each pair of windows in which both have committed.
    pub cpu_over_etcd: Vec<f64>,
    pub per_second: f64,
    pub rate_over_etcd: Option<f64>,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// For each commit, like the two counts of raft.
    pub retries: f64,
    pub raft_entries: Option<f64>,
    pub raft_messages: Option<f64>,
    /// The commits of the least served client, over those of the average client.
    pub least_share: f64,
    /// Attempts that ended with another error than a conflict.
    pub failed: u64,
}

/// A labelled number with its unit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    pub what: String,
    pub value: f64,
    pub unit: String,
}

/// The median, minimum and maximum of some values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// For an even count, the upper of the two middle values.
    pub median: f64,
    pub least: f64,
    pub most: f64,
}

impl Sample {
    /// Labels the sample with the `planned` number of regions. Fails if the client knew fewer at the end of the
    /// workload, because they were never created or have been merged.
    pub(super) fn confirm_regions(self, planned: Option<u64>) -> Result<Sample> {
        let actual = self.regions.unwrap_or(0);
        match planned {
            Some(count) if actual < count => {
                Err(format!("{} ended with {actual} regions instead of {count}", self.workload))
            }
            _ => Ok(Sample { regions: planned, ..self }),
        }
    }
}

impl Spread {
    /// Returns `None` if `values` is empty.
    pub fn of(mut values: Vec<f64>) -> Option<Spread> {
        values.sort_by(f64::total_cmp);
        let least = *values.first()?;
        let most = *values.last()?;
        Some(Spread { median: values[values.len() / 2], least, most })
    }
}

impl Round {
    /// The largest relative change among the disk and CPU references, which are the most sensitive to other load.
    fn relative_change(&self) -> f64 {
        let relative_change = |one: f64, other: f64| one.max(other) / one.min(other) - 1.0;
        relative_change(self.before.fdatasync_us, self.after.fdatasync_us)
            .max(relative_change(self.before.rocks_puts, self.after.rocks_puts))
            .max(relative_change(self.before.rocks_gets, self.after.rocks_gets))
    }

    /// Whether the round's measurements are reliable.
    pub fn is_steady(&self) -> bool {
        self.relative_change() <= STEADY_MAX
    }

    /// Describes the change in the references.
    pub fn difference(&self) -> String {
        format!("its references before and after are {:.0}% apart", 100.0 * self.relative_change())
    }
}

impl Measurement {
    /// Returns the spread of one metric over the counted rounds.
    pub fn spread(&self, of: impl Fn(&Sample) -> Option<f64>) -> Option<Spread> {
        let counted = self.samples.iter().filter(|entry| entry.is_counted);
        Spread::of(counted.filter_map(|entry| of(&entry.sample)).collect())
    }

    /// Counts all rounds, steady or not.
    pub(super) fn count_all(&mut self) {
        for entry in &mut self.samples {
            entry.is_counted = true;
        }
    }
}

impl Results {
    pub fn begin(machine: Machine) -> Results {
        Results { machine, ..Results::default() }
    }

    /// Adds a job's sample to the current round.
    pub fn add(&mut self, job: &str, system: &str, sample: Sample, is_counted: bool) {
        let workload = sample.workload.clone();
        let same = |measurement: &&mut Measurement| {
            measurement.job == job
                && measurement.system == system
                && measurement.workload == workload
        };
        let counted = Counted { round: self.rounds.len(), is_counted, sample };

        match self.measurements.iter_mut().find(same) {
            Some(measurement) => measurement.samples.push(counted),
            None => self.measurements.push(Measurement {
                job: job.to_string(),
                system: system.to_string(),
                workload: workload.clone(),
                samples: vec![counted],
            }),
        }
    }

    pub fn load(path: &Path) -> Result<Results> {
        let text = std::fs::read_to_string(path);
        let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
        serde_json::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        let failed = |error| format!("{}: {error}", path.display());
        let new = path.with_extension("new");
        std::fs::write(&new, text + "\n").map_err(failed)?;
        std::fs::rename(&new, path).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn references(fdatasync_us: f64) -> References {
        References { fdatasync_us, rocks_puts: 100.0, rocks_gets: 100.0, rocks_scanned: 1.0 }
    }

    #[test]
    fn a_round_counts_if_its_reference_measurements_agree() {
        let round = |after| Round { before: references(100.0), after: references(after) };
        assert!(round(120.0).is_steady() && round(81.0).is_steady());
        assert!(!round(130.0).is_steady() && !round(75.0).is_steady());
    }

    #[test]
    fn statistics_include_only_counted_rounds() {
        let mut results = Results::default();
        for (rate, is_counted) in [(10.0, true), (1.0, false), (30.0, true), (20.0, true)] {
            let sample = Sample { per_second: rate, ..Sample::default() };
            results.add("job", "skerry", sample, is_counted);
        }
        let [measurement] = &results.measurements[..] else { panic!("{results:?}") };
        let spread = measurement.spread(|sample| Some(sample.per_second));
        assert_eq!(spread, Some(Spread { median: 20.0, least: 10.0, most: 30.0 }));
        assert_eq!(measurement.spread(|_| None), None);
    }

    #[test]
    fn a_sample_with_too_few_regions_is_rejected() {
        let sample = |regions| Sample { regions, ..Sample::default() };
        assert!(sample(Some(999)).confirm_regions(Some(1_000)).is_err());
        assert!(sample(Some(1_000)).confirm_regions(Some(1_000)).is_ok());
        assert_eq!(sample(Some(1)).confirm_regions(None), Ok(sample(None)));
    }

    #[test]
    fn saved_results_are_read_back_unchanged() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("compare-2026-11-21.json");
        let mut results = Results::default();
        results.add("job", "etcd", Sample { p99_ms: 1.25, ..Sample::default() }, true);
        results.save(&path).expect("written");
        assert_eq!(Results::load(&path), Ok(results));
    }
}
