//! Runs the seeds of one kind on all cores, and checks that together they cover the required events.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use skerry_base::metrics::process::cpu_seconds;
use skerry_base::time::cores;
use skerry_sim::timeline::{self, Filter};
use skerry_sim::trace::{Moment, SECOND};
use skerry_sim::{Settings, Summary};
use skerry_tests::{number_from_environment, text_from_environment};

use crate::{SWARM, swarm_selection};

/// The seeds of each kind in `make test`.
const QUICK_SEEDS: u64 = 1;
/// The seeds of each kind in `make verify`, besides those that once failed.
const VERIFY_SEEDS: u64 = 3;
/// `make nightly` runs this many times [`SeedKind::seed_count`] seeds.
const NIGHTLY_MULTIPLIER: u64 = 15;

/// Returns the settings for a seed.
pub(crate) type SettingsForSeed = fn(u64) -> Settings;

/// A family of simulator runs, with the coverage that it must reach.
#[derive(Clone, Copy)]
pub(crate) struct SeedKind {
    /// The name that selects this kind in `make sim KIND=...`.
    pub(crate) name: &'static str,
    pub(crate) settings: SettingsForSeed,
    /// How many seeds `make test-all` runs.
    pub(crate) seed_count: u64,
    /// Seeds that once failed. They run in `make verify`, and whenever at least `seed_count` seeds run.
    pub(crate) regression_seeds: &'static [u64],
    /// Whether a run did too little to be meaningful. This is tolerated for one seed in a hundred.
    pub(crate) has_low_coverage: fn(&Summary) -> bool,
    /// The events that must each occur at least once in `seed_count` seeds.
    pub(crate) required_events: &'static [&'static str],
}

/// Runs a seed. Returns the failure message if a check of the simulator fails or a store panics.
pub(crate) fn run(settings: Settings) -> Result<Summary, String> {
    match catch_unwind(AssertUnwindSafe(|| skerry_sim::run(settings))) {
        Ok(outcome) => outcome.map_err(|failure| failure.to_string()),
        Err(panic) => {
            Err(panic.downcast_ref::<String>().cloned().unwrap_or("a store panicked".into()))
        }
    }
}

/// Saves the timeline of a run with a planted bug, if `PLANTED` has selected a single bug.
pub(crate) fn show_planted_bug(settings: Settings) {
    if let Some(name) = text_from_environment("PLANTED") {
        timeline::record(Filter::from_environment(), || skerry_sim::run(settings)).save(&name);
    }
}

/// Runs `work` once on each core.
pub(crate) fn on_all_cores(work: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(&work);
        }
    });
}

/// Measures the simulator's speed by the CPU time of the process, so no other test may run in it meanwhile.
pub(crate) struct Speedometer {
    cpu_seconds_before: f64,
}

impl Speedometer {
    pub(crate) fn start() -> Speedometer {
        Speedometer { cpu_seconds_before: cpu_seconds(None) }
    }

    /// Describes how much was simulated since the start and, if the system reports CPU times, how fast.
    pub(crate) fn report(&self, simulated_time: Moment) -> String {
        let seconds = simulated_time / SECOND;
        let used = cpu_seconds(None) - self.cpu_seconds_before;
        if used > 0.0 {
            format!("{seconds} simulated seconds, {:.0} per CPU second", seconds as f64 / used)
        } else {
            format!("{seconds} simulated seconds")
        }
    }
}

impl SeedKind {
    /// Runs a seed. The message of a failure ends with the command that replays it.
    pub(crate) fn run_seed(&self, seed: u64) -> Result<Summary, String> {
        run((self.settings)(seed)).map_err(|failure| {
            format!(
                "{failure}\n{}to replay it: {}",
                self.describe_seed(seed),
                self.replay_command(seed)
            )
        })
    }

    /// Returns the lines that list a seed's options, if this kind draws them.
    fn describe_seed(&self, seed: u64) -> String {
        if self.name == SWARM.name { format!("{}\n", swarm_selection(seed)) } else { String::new() }
    }

    pub(crate) fn replay_command(&self, seed: u64) -> String {
        format!("make sim KIND={} SEED={seed}{}", self.name, self.overrides())
    }

    /// Returns the variables that override what seeds draw, as arguments for make.
    fn overrides(&self) -> String {
        let variables = ["WITH", "WITHOUT"].into_iter().filter(|_| self.name == SWARM.name);
        variables
            .filter_map(|name| Some(format!(" {name}=\"{}\"", text_from_environment(name)?)))
            .collect()
    }

    /// Runs one seed with its trace, and saves its timeline.
    pub(crate) fn replay(&self, seed: u64) {
        let filter = Filter::from_environment().unwrap_or_default();
        let timeline = timeline::record(Some(filter), || skerry_sim::run((self.settings)(seed)));
        if let Some(summary) = &timeline.summary {
            println!("{summary:#?}");
        }
        print!("{}", self.describe_seed(seed));
        timeline.save(&format!("{}-{seed}", self.name));
        if let Some(failure) = timeline.failure {
            panic!("seed {seed}: {failure}");
        }
    }

    /// Runs the seeds that the environment selects. If there are at least `seed_count`, each event in `minimums` must
    /// occur at least the given number of times.
    pub(crate) fn run_and_check(&self, minimums: &[(&str, u64)]) {
        if let Some(seed) = number_from_environment("SEED") {
            return self.replay(seed);
        }

        let first = number_from_environment("FIRST_SEED").unwrap_or(1);
        let tier = text_from_environment("TIER");
        let default_count = match tier.as_deref() {
            None | Some("test") => QUICK_SEEDS,
            Some("verify") => VERIFY_SEEDS,
            Some("nightly") => NIGHTLY_MULTIPLIER * self.seed_count,
            Some(_) => self.seed_count,
        };
        let count = number_from_environment("SEEDS").unwrap_or(default_count);
        let speedometer = Speedometer::start();
        let summaries = self.run_all(first..first + count);
        let speed =
            speedometer.report(summaries.values().map(|summary| summary.simulated_time).sum());

        // In the quick tier, `a_seed_determines_its_run` alone checks that runs are deterministic.
        if count > QUICK_SEEDS {
            let replay = &self.run_all(std::iter::once(first))[&first];
            let original = &summaries[&first];
            assert_eq!(replay.counts, original.counts, "seed {first} is not deterministic");
            assert_eq!(replay.trace_hash, original.trace_hash, "seed {first} is not deterministic");
        }

        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for (name, count) in summaries.values().flat_map(|summary| &summary.counts) {
            *counts.entry(name).or_default() += count;
        }
        for (name, count) in &counts {
            println!("{count:9} {name}");
        }
        let last = (first + count).saturating_sub(1);
        let name = self.name;
        println!("{count} {name} seeds passed ({first} to {last}): {speed}");

        let low_coverage: Vec<u64> = summaries
            .values()
            .filter(|summary| (self.has_low_coverage)(summary))
            .map(|summary| summary.seed)
            .collect();
        assert!(
            low_coverage.len() as u64 <= count / 100,
            "too many seeds have low coverage: {low_coverage:?}"
        );
        if count >= self.seed_count && self.overrides().is_empty() {
            let required =
                self.required_events.iter().map(|name| (*name, 1)).chain(minimums.iter().copied());
            let is_rare = |(name, minimum): &(&str, u64)| counts.get(name).unwrap_or(&0) < minimum;
            let rare: Vec<_> = required.filter(is_rare).collect();
            assert!(rare.is_empty(), "events below their minimum count in {count} seeds: {rare:?}");
        }

        if count >= self.seed_count || tier.as_deref() == Some("verify") {
            self.run_all(
                self.regression_seeds.iter().copied().filter(|seed| !summaries.contains_key(seed)),
            );
        }
    }

    /// Runs seeds on all cores. If any fail, panics with all failures and the commands that replay them.
    pub(crate) fn run_all(
        &self,
        seeds: impl Iterator<Item = u64> + Send,
    ) -> BTreeMap<u64, Summary> {
        let seeds = Mutex::new(seeds);
        let outcomes = Mutex::new(BTreeMap::new());

        // A closure, so that the lock is released before the body of the `while let` runs.
        let next_seed = || seeds.lock().next();
        on_all_cores(|| {
            while let Some(seed) = next_seed() {
                let outcome = self.run_seed(seed);
                outcomes.lock().insert(seed, outcome);
            }
        });

        let mut summaries = BTreeMap::new();
        let mut failures = String::new();
        for (seed, outcome) in outcomes.into_inner() {
            match outcome {
                Ok(summary) => {
                    summaries.insert(seed, summary);
                }
                Err(failure) => failures += &format!("\n{failure}"),
            }
        }
        assert!(failures.is_empty(), "{failures}");
        summaries
    }
}
