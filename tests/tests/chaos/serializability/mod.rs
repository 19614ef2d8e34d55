//! Transactions are strictly serializable while nodes fail and regions split and merge.
//!
//! One generator draws random transactions on twelve keys ([`steps`]). Skerry's clients in Rust, Python and JavaScript
//! run them at once, beside TiKV's Go client ([`clients`]). Porcupine then searches for a serial order that explains
//! every read and respects real time ([`history`]). As a control, it must reject the history as soon as the clients of
//! one language use snapshot isolation.
//!
//! A run waits for events, not for time: it continues until each fault, each kind of commit, and enough splits and
//! merges have happened, and fails if one of them does not.

mod clients;
mod history;
mod regions;
mod steps;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::random::Rng;
use skerry_client::Options;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{install_lock, target_directory};
use skerry_tests::wait::{Stopwatch, sleep_for, until, until_within};
use skerry_tests::{go, report_skipped};

use self::clients::{Client, Language, Programs};
use self::history::{History, Verdict};
use self::regions::{Change, Regions};
use self::steps::{BOUNDARIES, Generator, Step};
use crate::{Fault, chaos_seconds, chaos_seed, with_fault};

const FAULTS: [Fault; 4] =
    [Fault::LeaderKilled, Fault::LeaderCutOff, Fault::LeaderKilled, Fault::LeaderFrozen];
/// The commits of each kind that must happen before the first fault, and after each fault.
const COMMITS_PER_KIND: usize = 10;
/// The commits of any kind that must happen while a fault lasts.
const COMMITS_PER_FAULT: usize = 30;
/// A run has at least this many splits, and as many merges.
const CHANGES_MIN: usize = 5;
/// A slow client loses many conflicts, so this is longer than other timeouts.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest pause between two transactions of a client. It limits the history of a fast machine.
const PAUSE_MS_MAX: u64 = 40;

/// Builds a program of `tests/clients/go`. If Go is missing, reports the test as skipped and returns `None`.
fn build_go_program(name: &str) -> Option<PathBuf> {
    let _alone = install_lock(&format!("go-{name}"));
    let program = target_directory().join(format!("go-{name}"));
    match go::build(&Path::new(".").join(name), &program) {
        Ok(()) => Some(program),
        Err(reason) if reason == go::NOT_INSTALLED => {
            report_skipped("Porcupine", &reason);
            None
        }
        Err(errors) => panic!("{errors}"),
    }
}

/// The state that the threads of one run share.
struct Run<'a> {
    cluster: &'a Cluster,
    regions: Regions<'a>,
    seed: u64,
    history: History,
    /// The number of commits of each [kind](Client::commit_kinds).
    commits: Mutex<BTreeMap<String, usize>>,
    changes: Mutex<Vec<Change>>,
    is_stopping: AtomicBool,
}

/// Stops the threads of a run when it is dropped, so that a panic does not wait for them forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs all clients on a new cluster, and splits and merges its regions, until `scenario` returns.
fn record_history(
    programs: &Programs,
    seed: u64,
    weakened: Option<Language>,
    scenario: impl FnOnce(&Run),
) -> History {
    let cluster = Cluster::builder().proxies().start();
    let regions = Regions::create(&cluster);
    let clients = Client::start_all(&cluster, programs, weakened);
    let commits = clients.iter().flat_map(Client::commit_kinds).map(|kind| (kind, 0));
    let run = Run {
        cluster: &cluster,
        regions,
        seed,
        history: History::new(),
        commits: Mutex::new(commits.collect()),
        changes: Mutex::default(),
        is_stopping: AtomicBool::new(false),
    };

    thread::scope(|scope| {
        let run = &run;
        let _stop = StopOnDrop(&run.is_stopping);
        for (number, client) in clients.into_iter().enumerate() {
            scope.spawn(move || run.drive_client(number, client));
        }
        scope.spawn(|| run.split_and_merge());
        scenario(run);
    });

    run.read_all_keys();
    cluster.assert_alive();
    let splits = run.count(Change::Split);
    let merges = run.count(Change::Merge);
    println!("seed {seed}: {splits} splits, {merges} merges, commits: {:?}", run.commits.lock());
    run.history
}

impl Run<'_> {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn drive_client(&self, number: usize, mut client: Client) {
        let _stop = StopOnDrop(&self.is_stopping);
        let name = client.name.clone();
        let mut generator = Generator::new(self.seed, number, client.repertoire);
        let mut pauses = Rng::for_purpose(self.seed, &name);

        while !self.is_stopping() {
            let steps = generator.transaction();
            let response = self.history.record(&name, &steps, || client.run(&steps));
            if let Some(kind) = client.commit_kind(&steps, &response) {
                *self.commits.lock().get_mut(&kind).expect("the kind is known") += 1;
            }
            sleep_for(Duration::from_millis(pauses.below(PAUSE_MS_MAX)));
        }
    }

    fn split_and_merge(&self) {
        let mut rng = Rng::for_purpose(self.seed, "regions");
        while !self.is_stopping() {
            let boundary = BOUNDARIES[rng.index(BOUNDARIES.len())];
            if let Some(change) = self.regions.split_or_merge(boundary, rng.percent(50)) {
                self.changes.lock().push(change);
            }
            sleep_for(Duration::from_millis(rng.below(1_000)));
        }
    }

    /// Ends the history with a read of everything, which shows whether the last writes were lost.
    fn read_all_keys(&self) {
        let mut client = Client::rust(self.cluster, "final reader", Options::default());
        let steps = [Step::scan_all()];
        until("all keys are read", || {
            let response = self.history.record("final reader", &steps, || client.run(&steps));
            (response["outcome"] == "committed").then_some(())
        });
    }

    /// Injects a fault at the leader of `key`. It lasts until other nodes lead, and clients have committed.
    fn inject(&self, fault: Fault, key: char, store_ids: &[u64]) {
        let store_id = until("the key has a leader", || self.regions.leader(key));
        let node = store_ids.iter().position(|id| *id == store_id).expect("a node leads");
        println!("{fault:?} at node {node}");

        with_fault(self.cluster, node, fault, 0, || {
            self.wait_until("the leaders are replaced", || self.regions.are_led_without(store_id));
            let total = || self.commits.lock().values().sum::<usize>();
            let goal = total() + COMMITS_PER_FAULT;
            self.wait_until("clients commit during the fault", || total() >= goal);
        });
        self.cluster.assert_alive();
    }

    /// Waits until `count` more commits of each kind have happened.
    fn wait_for_commits(&self, count: usize) {
        let before = self.commits.lock().clone();
        for (kind, earlier) in before {
            let has_committed = || self.commits.lock()[&kind] >= earlier + count;
            self.wait_until(&format!("{kind} commits"), has_committed);
        }
    }

    fn count(&self, change: Change) -> usize {
        self.changes.lock().iter().filter(|other| **other == change).count()
    }

    fn wait_until(&self, what: &str, condition: impl Fn() -> bool) {
        until_within(PROGRESS_TIMEOUT, what, || {
            assert!(!self.is_stopping(), "a client has panicked");
            condition().then_some(())
        });
    }
}

mod slow {
    use super::*;

    fn inject_all_faults(run: &Run) {
        let store_ids = [0, 1, 2].map(|node| run.cluster.store_id(node));
        run.wait_for_commits(COMMITS_PER_KIND);

        for (fault, key) in FAULTS.into_iter().zip(BOUNDARIES.into_iter().cycle()) {
            run.inject(fault, key, &store_ids);
            run.wait_for_commits(COMMITS_PER_KIND);
        }

        run.wait_until("regions split", || run.count(Change::Split) >= CHANGES_MIN);
        run.wait_until("regions merge", || run.count(Change::Merge) >= CHANGES_MIN);
    }

    #[test]
    fn transactions_of_all_clients_are_strictly_serializable_under_faults() {
        let Some(programs) = Programs::install() else { return };

        // The checker's memory grows with the square of a history, so a long test consists of many runs.
        let watch = Stopwatch::start();
        for seed in chaos_seed().. {
            let history = record_history(&programs, seed, None, inject_all_faults);
            assert_eq!(
                history.check(&programs.checker, "serializable"),
                Verdict::StrictlySerializable
            );
            if watch.elapsed().as_secs() >= chaos_seconds() {
                break;
            }
        }
    }

    #[test]
    fn the_same_transactions_are_rejected_under_snapshot_isolation() {
        let Some(programs) = Programs::install() else { return };

        for language in [Language::Rust, Language::Python, Language::JavaScript] {
            // An anomaly needs an unlucky interleaving, so a short run may have none. Each is twice as long.
            let is_rejected = (0..6).any(|attempt| {
                let scenario = |run: &Run| run.wait_for_commits(COMMITS_PER_KIND << attempt);
                let history = record_history(&programs, chaos_seed(), Some(language), scenario);
                history.check(&programs.checker, "snapshot-isolation") == Verdict::Illegal
            });
            assert!(is_rejected, "no anomaly was found with snapshot isolation in {language:?}");
        }
    }
}
