//! The files of one stopped store are corrupted, while two others stay healthy. Self-healing is disabled here;
//! `healing.rs` tests it.
//!
//! Corruption must be detected, reported with the file name and not served, unless it looks like the torn log tail that
//! a crash may leave. No client gets a wrong answer: acknowledged data is read through the other two stores throughout,
//! and through the corrupted one if it serves.

use std::path::{Path, PathBuf};

use skerry_tests::cluster::Cluster;
use skerry_tests::corruption::{
    Corruption, copy_directory, corrupt, files_with_extension, largest_file, swap_paths,
};
use skerry_tests::process::ProcessOutput;
use skerry_tests::wait::until;
use skerry_tests::workload::Ledger;

/// Pairs that are written, each of a kilobyte.
const PAIRS: usize = 200;

/// The store that is corrupted.
const VICTIM: usize = 2;

/// Small files of the log, so that there are several.
const RAFT_ENGINE: &str = "[raft-engine]\npurge-threshold = \"1MiB\"\n";
const ROCKSDB: &str = "[raft-engine]\nenable = false\n";

/// A cluster and its acknowledged writes.
struct Scenario {
    cluster: Cluster,
    ledger: Ledger,
}

/// What became of a corrupted store.
enum StartOutcome {
    /// It exited with an error.
    Refused(ProcessOutput),
    /// It has everything.
    Serves,
}

impl Scenario {
    fn begin(config: &str) -> Scenario {
        let config = format!("{config}[storage]\nheal-corruption = false\n");
        let cluster = Cluster::builder().separate_processes(1, 3).config(&config).start();
        let ledger = Ledger::default();
        ledger.write(cluster.address(), 0..PAIRS, 1_000);
        Scenario { cluster, ledger }
    }

    fn assert_kept(&self) {
        self.ledger.assert_no_lost_writes(self.cluster.address());
    }

    /// Starts the victim and waits until it has exited or has served all data correctly.
    fn start_victim(&self) -> StartOutcome {
        if let Err(output) = self.cluster.store(VICTIM).try_start() {
            return StartOutcome::Refused(output);
        }
        until("the corrupted store serves or gives up", || {
            if self.ledger.verify_at_store(&self.cluster, VICTIM).is_some() {
                return Some(StartOutcome::Serves);
            }
            self.cluster.store(VICTIM).take_exit().map(StartOutcome::Refused)
        })
    }

    fn directory(&self) -> PathBuf {
        self.cluster.store(VICTIM).directory()
    }

    /// Puts the directory of the victim back as it was.
    fn put_back(&self, copy: &Path) {
        std::fs::remove_dir_all(self.directory()).expect("a stopped store's directory");
        copy_directory(copy, &self.directory());
    }

    /// Checks that the repaired victim and the other stores serve all data.
    fn end(self) {
        self.cluster.store(VICTIM).start();
        until("the repaired store has everything", || {
            self.ledger.verify_at_store(&self.cluster, VICTIM)
        });
        self.assert_kept();
        self.cluster.stop();
    }
}

fn raft_engine_files(directory: &Path) -> Vec<PathBuf> {
    files_with_extension(&directory.join("raft/raft-engine"), "raftlog")
}

fn newest(mut files: Vec<PathBuf>) -> PathBuf {
    files.pop().expect("a log has a file")
}

#[test]
fn a_raft_log_corrupted_at_rest_is_refused_by_the_name_of_its_file() {
    let scenario = Scenario::begin(RAFT_ENGINE);
    scenario.cluster.store(VICTIM).stop();

    let log = raft_engine_files(&scenario.directory());
    assert!(log.len() > 2, "the log lies in one file only: {log:?}");
    let last = newest(log.clone());

    for (path, kind) in [
        (&last, Corruption::BitInTheMiddle),
        (&last, Corruption::BitAtTheEnd),
        (&last, Corruption::Truncated),
        (&last, Corruption::Removed),
        (&log[log.len() / 2], Corruption::Removed),
        (&log[0], Corruption::Removed),
    ] {
        println!("{kind:?} of {}", path.display());
        let corrupted = corrupt(path, kind);
        let StartOutcome::Refused(output) = scenario.start_victim() else {
            panic!("{kind:?} is served")
        };
        if path == &log[0] {
            // The store cannot know the name of a missing file.
            output.assert_refused(&["[corruption=raft-log "])
        } else {
            output.assert_refused(&["[corruption=file ", &corrupted.name()])
        }
        corrupted.undo();
    }

    scenario.assert_kept();
    scenario.end();
}

mod slow {
    use super::*;

    #[test]
    fn tables_corrupted_at_rest_are_found_when_they_are_read() {
        for (config, part) in [(RAFT_ENGINE, "data"), (ROCKSDB, "raft/rocksdb")] {
            let scenario = Scenario::begin(config);
            scenario.cluster.store(VICTIM).stop();
            let directory = scenario.directory().join(part);
            let table = largest_file(&directory, "sst");

            for kind in [Corruption::BitInTheMiddle, Corruption::Truncated, Corruption::Removed] {
                println!("{kind:?} of {}", table.display());
                let corrupted = corrupt(&table, kind);
                match scenario.start_victim() {
                    StartOutcome::Refused(output) => {
                        output.assert_failed(&["[corruption=table ", &corrupted.name()]);
                        scenario.assert_kept();
                    }
                    // Corruption in entries that are never read again is harmless.
                    StartOutcome::Serves => {
                        assert_eq!((part, kind), ("raft/rocksdb", Corruption::BitInTheMiddle))
                    }
                }

                scenario.cluster.store(VICTIM).kill();
                corrupted.undo();
            }

            scenario.end();
        }
    }

    /// After a crash the store cannot know where its log ended. It may treat a missing tail as torn or refuse to start,
    /// but must not give a wrong answer.
    #[test]
    fn a_raft_log_corrupted_after_a_crash_is_refused_unless_only_its_tail_is_torn() {
        for (config, log, ending) in
            [(RAFT_ENGINE, "raft/raft-engine", "raftlog"), (ROCKSDB, "raft/rocksdb", "log")]
        {
            for kind in [Corruption::Truncated, Corruption::BitAtTheEnd, Corruption::BitInTheMiddle]
            {
                let scenario = Scenario::begin(config);
                scenario.cluster.store(VICTIM).kill();

                let path = newest(files_with_extension(&scenario.directory().join(log), ending));
                let corrupted = corrupt(&path, kind);

                match scenario.start_victim() {
                    StartOutcome::Refused(output) => {
                        println!("{kind:?} of {}: {:?}", corrupted.name(), output.error_messages());
                        assert!(output.stderr.contains("[corruption="), "{output:#?}");
                        if output.stderr.contains("[corruption=lost-entries") {
                            assert!(scenario.directory().join("DAMAGED").exists(), "{output:#?}");
                        }
                    }
                    StartOutcome::Serves => println!("{kind:?} of {}: serves", corrupted.name()),
                }

                scenario.assert_kept();
            }
        }
    }

    /// A directory carries its store's identity, and the scheduler and the other stores know where that store belongs.
    #[test]
    fn the_directory_of_another_store_is_refused() {
        let scenario = Scenario::begin(RAFT_ENGINE);
        let other = scenario.cluster.store(0).directory();
        scenario.cluster.store(VICTIM).stop();
        scenario.cluster.store(0).stop();
        let own = scenario.cluster.env().path("own");
        let copy = scenario.cluster.env().path("copy-of-another");
        copy_directory(&scenario.directory(), &own);
        copy_directory(&other, &copy);

        println!("two stores have each other's directories");
        swap_paths(&other, &scenario.directory());
        for number in [0, VICTIM] {
            let output = scenario
                .cluster
                .store(number)
                .try_start()
                .expect_err("an exchanged directory is refused");
            output.assert_refused(&["has address", "exchanged", "put it back"]);
        }
        swap_paths(&other, &scenario.directory());
        for part in ["data", "raft"] {
            println!("two stores have each other's {part}");
            swap_paths(&other.join(part), &scenario.directory().join(part));
            for number in [0, VICTIM] {
                let output = scenario
                    .cluster
                    .store(number)
                    .try_start()
                    .expect_err("an exchanged part is refused");
                output.assert_refused(&["skerry-owner", "restore", part]);
            }
            swap_paths(&other.join(part), &scenario.directory().join(part));
        }

        println!("a store has a copy of another's directory");
        scenario.cluster.store(0).start();
        scenario.put_back(&copy);
        let output = scenario.cluster.store(VICTIM).try_start().expect_err("a copy is refused");
        output.assert_refused(&["is running at", "is a copy", "--data-dir"]);
        println!("a new store starts with the copied directory");
        let scheduler = scenario.cluster.address();
        let newcomer = scenario.cluster.env().named_server(scheduler, "copy-of-another");
        newcomer.run_to_end().assert_refused(&["is running at", "is a copy", "--data-dir"]);

        println!("a store has the directory of another cluster");
        let env = scenario.cluster.env();
        let launch = env.scheduler().flag("--data-dir", env.path("other-scheduler"));
        let strangers = launch.start();
        let member = env.named_server(launch.addresses().scheduler, "stranger");
        member.start().stop().assert_success();
        strangers.stop().assert_success();
        scenario.put_back(&env.path("stranger"));
        let output =
            scenario.cluster.store(VICTIM).try_start().expect_err("another cluster's is refused");
        output.assert_refused(&["belongs to cluster", "--data-dir"]);

        scenario.put_back(&own);
        scenario.end();
    }

    /// The store's own files do not reveal these kinds of corruption, so only the marker keeps it from voting and
    /// serving.
    #[test]
    fn a_marker_of_unsafe_corruption_stops_a_store_that_may_not_heal() {
        let scenario = Scenario::begin(RAFT_ENGINE);
        scenario.cluster.store(VICTIM).stop();
        let marker = scenario.directory().join("DAMAGED");
        let record = |kind: &str| {
            let corruption = serde_json::json!({ "kind": kind, "region_id": 2, "message": "text" });
            std::fs::write(&marker, format!("corrupted\t{corruption}"))
                .expect("the marker is written");
        };

        for kind in ["lost-entries", "outvoted", "diverged", "unknown"] {
            record(kind);
            let output =
                scenario.cluster.store(VICTIM).try_start().expect_err("the start is refused");
            output.assert_refused(&[&format!("[corruption={kind}"), "DAMAGED"]);
            assert!(marker.exists(), "the marker of {kind} was removed");
        }

        // A corrupted raft log would be detected again, so its marker does not prevent a start.
        record("raft-log");
        scenario.end();
    }
}
