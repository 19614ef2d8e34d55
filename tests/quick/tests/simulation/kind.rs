//! Runs the seeds of one kind on all cores, and checks that together they have tried enough.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use skerry_base::time::cores;
use skerry_sim::trace::SECOND;
use skerry_sim::{Settings, Summary};
use skerry_tests::{number_from_environment, text_from_environment};

/// The seeds of each kind in `make test`.
const QUICK_SEEDS: u64 = 1;
/// The seeds of each kind in `make verify`, besides those that once failed.
const VERIFY_SEEDS: u64 = 3;
/// `make nightly` runs this many times the usual number of seeds.
const NIGHTLY_MULTIPLIER: u64 = 15;

pub(crate) struct SeedKind {
    /// As in `KIND=`.
    pub(crate) name: &'static str,
    pub(crate) settings: fn(u64) -> Settings,
    /// How many seeds `make test-all` runs.
    pub(crate) seed_count: u64,
    /// Seeds that once failed. They run in `make verify`, and whenever the usual number does.
    pub(crate) regression_seeds: &'static [u64],
    /// Whether a run did too little to mean anything. One in a hundred may be that unlucky.
    pub(crate) has_low_coverage: fn(&Summary) -> bool,
    /// What must happen across the usual number of seeds.
    pub(crate) required_events: &'static [&'static str],
}

/// Runs a seed. Returns what it found, be it by a check of the simulator or by an assertion of a store.
pub(crate) fn run(settings: Settings) -> Result<Summary, String> {
    match catch_unwind(AssertUnwindSafe(|| skerry_sim::run(settings))) {
        Ok(outcome) => outcome.map_err(|failure| failure.to_string()),
        Err(panic) => {
            Err(panic.downcast_ref::<String>().cloned().unwrap_or("a store panicked".into()))
        }
    }
}

impl SeedKind {
    /// Runs the seeds that the environment asks for. Across the usual number, each event of `minimums` must happen at
    /// least that often.
    pub(crate) fn run_and_check(&self, minimums: &[(&str, u64)]) {
        if let Some(seed) = number_from_environment("SEED") {
            let told = run(Settings { prints_trace: true, ..(self.settings)(seed) });
            return println!("{:#?}", told.unwrap_or_else(|failure| panic!("{failure}")));
        }
        let first = number_from_environment("FIRST_SEED").unwrap_or(1);
        let tier = text_from_environment("TIER");
        let default = match tier.as_deref() {
            None | Some("test") => QUICK_SEEDS,
            Some("verify") => VERIFY_SEEDS,
            Some("nightly") => NIGHTLY_MULTIPLIER * self.seed_count,
            Some(_) => self.seed_count,
        };
        let count = number_from_environment("SEEDS").unwrap_or(default);
        let summaries = self.run_all(first..first + count);
        // In the quick tier, `a_seed_is_a_run` alone checks that runs are deterministic.
        if count > QUICK_SEEDS {
            let again = self.run_all([first].into_iter()).remove(&first).expect("it has run");
            assert_eq!(
                (again.trace_hash, &again.counts),
                (summaries[&first].trace_hash, &summaries[&first].counts)
            );
        }

        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for (name, count) in summaries.values().flat_map(|summary| &summary.counts) {
            *counts.entry(name).or_default() += count;
        }
        for (name, count) in counts.iter() {
            println!("{count:9} {name}");
        }
        let seconds: u64 = summaries.values().map(|summary| summary.simulated_time / SECOND).sum();
        println!(
            "{count} {} seeds from {first} on hold, in {seconds} simulated seconds",
            self.name
        );
        let thin = summaries.values().filter(|summary| (self.has_low_coverage)(summary));
        let thin: Vec<u64> = thin.map(|summary| summary.seed).collect();
        assert!(thin.len() as u64 <= count / 100, "these seeds did too little: {thin:?}");
        if count >= self.seed_count {
            let wanted =
                self.required_events.iter().map(|name| (*name, 1)).chain(minimums.iter().copied());
            let is_rare = |(name, minimum): &(&str, u64)| counts.get(name).unwrap_or(&0) < minimum;
            let rare: Vec<_> = wanted.filter(is_rare).collect();
            assert!(rare.is_empty(), "in {count} seeds, these happened less often: {rare:?}");
        }
        if count >= self.seed_count || tier.as_deref() == Some("verify") {
            self.run_all(
                self.regression_seeds.iter().copied().filter(|seed| !summaries.contains_key(seed)),
            );
        }
    }

    /// Runs seeds on all cores. Panics with every one that fails, and how to replay it.
    fn run_all(&self, seeds: impl Iterator<Item = u64> + Send) -> BTreeMap<u64, Summary> {
        let seeds = Mutex::new(seeds);
        let outcomes = Mutex::new(BTreeMap::new());
        let next = || seeds.lock().next();
        let work = || {
            while let Some(seed) = next() {
                let outcome = run((self.settings)(seed));
                outcomes.lock().insert(seed, outcome);
            }
        };
        std::thread::scope(|scope| (0..cores()).for_each(|_| drop(scope.spawn(work))));
        let mut summaries = BTreeMap::new();
        let mut failures = String::new();
        for (seed, outcome) in outcomes.into_inner() {
            match outcome {
                Ok(summary) => drop(summaries.insert(seed, summary)),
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
