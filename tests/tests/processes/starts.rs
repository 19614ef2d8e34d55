//! Starting and stopping clusters as users' test suites do: on free ports, many times, several at once.
//!
//! A dozen starts are in `make test-all`; `SKERRY_STARTS=100` makes it a hundred. With `--nocapture` the test says how
//! long it took until a cluster was ready, and until its first write was answered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_tests::client::{ApiVersion, RawClient};
use skerry_tests::number_from_environment;
use skerry_tests::process::{Launcher, Process, TestEnv};
use skerry_tests::wait::Stopwatch;

/// The default number of playgrounds.
const STARTS: u64 = 12;
/// How many run at once.
const SIDE_BY_SIDE: u64 = 4;

/// Parses a ready file.
fn read_ready_file(file: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(file).expect("a process that is ready has written it");
    let pair = |line: &str| line.split_once('=').map(|(name, value)| (name.into(), value.into()));
    text.lines().map(|line| pair(line).expect("name=value")).collect()
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is no address"))
}

/// Puts a pair through the cluster that a ready file describes, and reads it back.
async fn use_once(ready: &BTreeMap<String, String>, key: &str) {
    let client = RawClient::connect(address(&ready["scheduler"]), ApiVersion::V1).await;
    let client = client.expect("a ready cluster is found");
    client.put(key, "here").await.expect("a put");
    assert_eq!(client.get(key).await.expect("a get").as_deref(), Some(&b"here"[..]));
}

/// Starts and stops one playground. Returns the times until it was ready and until its first write succeeded.
fn start_and_stop(env: &TestEnv, name: &str) -> (Duration, Duration) {
    let file = env.path(name);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    let watch = Stopwatch::start();
    let process = Launcher::new("playground")
        .arg("--ephemeral")
        .arg("--any-port")
        .flag("--ready-file", &file)
        .environment([("TMPDIR", env.path("temporary"))])
        .start();
    let ready = watch.elapsed();
    runtime.block_on(use_once(&read_ready_file(&file), name));
    let written = watch.elapsed();

    let output = process.stop();
    output.assert_success();
    assert_eq!(output.stderr, "", "a clean start and stop must log nothing");
    assert!(!file.exists(), "a clean end removes {}", file.display());

    (ready, written)
}

/// A store and a scheduler on any ports, as processes of their own.
fn any_port(env: &TestEnv, verb: &str, name: &str) -> Launcher {
    Launcher::new(verb)
        .flag("--addr", "127.0.0.1:0")
        .flag("--data-dir", env.path(name))
        .flag("--ready-file", env.path(&format!("{name}.ready")))
}

/// Regression: a playground of five that was restarted without `--stores` started three, and was never ready.
#[test]
fn a_playground_restarts_with_all_its_stores_on_other_ports() {
    let env = TestEnv::new();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let file = env.path("ready");
    let launch = Launcher::new("playground")
        .arg("--any-port")
        .flag("--ready-file", &file)
        .flag("--data-dir", env.path("data"));

    for again in [launch.clone().flag("--stores", "4"), launch.clone()] {
        let process = again.start();
        let ready = read_ready_file(&file);
        assert_eq!(ready["stores"].split(',').count(), 4, "{ready:?}");
        runtime.block_on(use_once(&ready, "stay"));

        let output = process.stop();
        output.assert_success();
        assert!(output.stdout.contains("data of 4 stores is kept in"), "{output:?}");
    }

    launch.flag("--stores", "3").run_to_end().assert_refused(&["4 stores", "--stores 3"]);
}

mod slow {
    use super::*;

    #[test]
    fn concurrent_playgrounds_start_serve_and_clean_up() {
        let starts = number_from_environment("SKERRY_STARTS").unwrap_or(STARTS);
        let env = TestEnv::new();
        std::fs::create_dir(env.path("temporary")).expect("a directory");

        let times = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for first in 0..SIDE_BY_SIDE {
                let env = &env;
                let times = &times;
                scope.spawn(move || {
                    for number in (first..starts).step_by(SIDE_BY_SIDE as usize) {
                        let lived = start_and_stop(env, &format!("ready-{number}"));
                        times.lock().push(lived);
                    }
                });
            }
        });

        let left = std::fs::read_dir(env.path("temporary")).expect("it is there");
        let left: Vec<_> = left.map(|entry| entry.expect("it can be read").file_name()).collect();
        assert!(left.is_empty(), "files are left: {left:?}");

        let mut times = times.into_inner();
        assert_eq!(times.len() as u64, starts);
        times.sort();
        let (ready, written) = times[times.len() / 2];
        let slowest = times.iter().map(|(_, written)| written).max().expect("one at least");

        println!(
            "{starts} starts, {SIDE_BY_SIDE} at once: half of them ready after {ready:?}, a write answered after \
         {written:?}, the slowest after {slowest:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_that_comes_back_on_another_port_is_found_there() {
        let env = TestEnv::new();
        let scheduler = any_port(&env, "scheduler", "scheduler").start();
        let found = read_ready_file(&env.path("scheduler.ready"))["scheduler"].clone();
        assert_eq!(scheduler.ready_line(), format!("Ready: scheduler {found}"));

        let store = any_port(&env, "server", "store")
            .flag("--status-addr", "127.0.0.1:0")
            .flag("--scheduler-addr", &found);
        let mut store_addresses = Vec::new();

        for round in ["first", "second"] {
            let process: Process = store.start();
            let ready = read_ready_file(&env.path("store.ready"));
            assert!(process.ready_line().contains(&ready["stores"]), "{}", process.ready_line());
            assert_ne!(address(&ready["status"]).port(), 0);
            assert_eq!((&ready["scheduler"], &ready["pid"]), (&found, &process.id().to_string()));

            // Through the scheduler, which must know where it is now.
            RawClient::connect_when_ready(address(&found)).await;
            use_once(&ready, round).await;
            store_addresses.push(ready["stores"].clone());
            process.stop().assert_success();
        }

        assert!(
            store_addresses.iter().all(|store_address| address(store_address).port() != 0),
            "{store_addresses:?}"
        );
        scheduler.stop().assert_success();
    }

    /// The error that a second `make run` gets while the first is running.
    #[test]
    fn a_second_playground_on_the_same_ports_gets_advice() {
        let env = TestEnv::new();
        let first = env.playground();
        let process = first.start();
        first.run_to_end().assert_refused(&["address in use", "--any-port --data-dir ./data2"]);
        let same_data = Launcher::new("playground").flag("--stores", "1").arg("--any-port");
        let same_data = same_data.flag("--data-dir", env.path("data"));
        same_data.run_to_end().assert_refused(&["in use by another process", "--data-dir"]);
        process.stop().assert_success();
    }
}
