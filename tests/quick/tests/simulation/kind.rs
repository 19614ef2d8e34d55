//! Runs the seeds of one kind on all cores, and checks that together they cover the required events.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use skerry_base::time::cores;
use skerry_sim::timeline::{self, Filter};
use skerry_sim::trace::SECOND;
use skerry_sim::{Settings, Summary};
use skerry_tests::{number_from_environment, text_from_environment};

/// The seeds of each kind in `make test`.
const QUICK_SEEDS: u64 = 1;
/// The seeds of each kind in `make verify`, besides those that once failed.
const VERIFY_SEEDS: u64 = 3;
/// `make nightly` runs this many times [`SeedKind::seed_count`] seeds.
const NIGHTLY_MULTIPLIER: u64 = 15;

/// A family of simulator runs, with the coverage that it must reach.
pub(crate) struct SeedKind {
    /// The name that selects this kind in `make sim KIND=...`.
    pub(crate) name: &'static str,
    /// Returns the settings for a seed.
    pub(crate) settings: fn(u64) -> Settings,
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

impl SeedKind {
    /// Runs the seeds that the environment selects. If there are at least `seed_count`, each event in `minimums` must
    /// occur at least the given number of times.
    pub(crate) fn run_and_check(&self, minimums: &[(&str, u64)]) {
        if let Some(seed) = number_from_environment("SEED") {
            let filter = Filter::from_environment().unwrap_or_default();
            let timeline =
                timeline::record(Some(filter), || skerry_sim::run((self.settings)(seed)));
            if let Some(summary) = &timeline.summary {
                println!("{summary:#?}");
            }
            timeline.save(&format!("{}-{seed}", self.name));
            if let Some(failure) = timeline.failure {
                panic!("seed {seed}: {failure}");
            }
            return;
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
        let summaries = self.run_all(first..first + count);

        // In the quick tier, `a_seed_is_a_run` alone checks that runs are deterministic.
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
        let seconds: u64 = summaries.values().map(|summary| summary.simulated_time / SECOND).sum();
        let last = (first + count).saturating_sub(1);
        let name = self.name;
        println!("{count} {name} seeds passed ({first} to {last}) in {seconds} simulated seconds");

        let low_coverage: Vec<u64> = summaries
            .values()
            .filter(|summary| (self.has_low_coverage)(summary))
            .map(|summary| summary.seed)
            .collect();
        assert!(
            low_coverage.len() as u64 <= count / 100,
            "too many seeds have low coverage: {low_coverage:?}"
        );
        if count >= self.seed_count {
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
    fn run_all(&self, seeds: impl Iterator<Item = u64> + Send) -> BTreeMap<u64, Summary> {
        let seeds = Mutex::new(seeds);
        let outcomes = Mutex::new(BTreeMap::new());

        // A closure, so that the lock is released before the body of the `while let` runs.
        let next_seed = || seeds.lock().next();
        let work = || {
            while let Some(seed) = next_seed() {
                let outcome = run((self.settings)(seed));
                outcomes.lock().insert(seed, outcome);
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..cores() {
                scope.spawn(work);
            }
        });

        let mut summaries = BTreeMap::new();
        let mut failures = String::new();
        for (seed, outcome) in outcomes.into_inner() {
            match outcome {
                Ok(summary) => {
                    summaries.insert(seed, summary);
                }
                Err(failure) => {
                    failures += &format!(
                        "\n{failure}\nto replay it: make sim KIND={} SEED={seed}",
                        self.name
                    );
                }
            }
        }
        assert!(failures.is_empty(), "{failures}");
        summaries
    }
}
