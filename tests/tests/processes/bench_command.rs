//! `skerry bench` from the user's side: figures that add up, clear errors, nothing left behind.

use std::net::TcpStream;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use skerry_tests::process::{Launcher, Process, ProcessOutput, TestEnv};
use skerry_tests::wait;

/// A small benchmark with these arguments.
fn bench(words: &[&str]) -> Launcher {
    let launch = Launcher::new("bench").flag("--keys", "500").flag("--clients", "8").arg("--json");
    words.iter().fold(launch, |launch, &word| launch.arg(word))
}

fn results(output: &ProcessOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:#?}"))
}

/// Returns the address of the scheduler that the benchmark started.
fn own_scheduler(process: &Process) -> String {
    let log = process.stderr();
    let behind =
        log.split("starting a playground, scheduler ").nth(1).expect("the log names the scheduler");
    behind.lines().next().expect("a line").to_string()
}

/// The first result, as a number.
fn number(results: &Value, name: &str) -> f64 {
    let found = &results["results"][0][name];
    found.as_f64().unwrap_or_else(|| panic!("{name} is no number: {results}"))
}

#[test]
fn batches_are_counted_and_the_started_servers_are_measured() {
    let output = bench(&["put", "get", "--separate"])
        .args("--api batch --batch-size 16 --value-size 1000 --operations 300 --duration 45")
        .run_to_end();
    output.assert_success();

    let results = results(&output);
    for result in results["results"].as_array().expect("a list") {
        assert_eq!(result["operations"], 300, "{result}");
        assert_eq!(result["failed"], 0, "{result}");
    }
    let keys_per_request = number(&results, "keys_per_second") / number(&results, "per_second");
    assert!((keys_per_request - 16.0).abs() < 0.001, "{results}");
    assert!(number(&results, "servers_cpu_us_per_operation") > 0.0, "{results}");

    // Each of three replicas logs the data, with little overhead.
    let logged = number(&results, "raft_log_bytes_per_user_byte");
    assert!((2.5..3.5).contains(&logged), "{results}");
}

mod slow {
    use super::*;

    #[test]
    fn every_workload_runs_against_a_cluster_and_its_figures_add_up() {
        let env = TestEnv::new();
        let cluster = env.replicated_playground().start();
        let scheduler = cluster.addresses().scheduler.to_string();

        let workloads = [
            "put",
            "get",
            "scan",
            "mixed",
            "ycsb-a",
            "ycsb-b",
            "ycsb-c",
            "ycsb-d",
            "ycsb-e",
            "ycsb-f",
            "txn-one-region",
            "txn-two-regions",
            "four-puts",
            "bank",
        ];

        let output = bench(&workloads)
            .flag("--scheduler-addr", scheduler)
            .flag("--operations", "200")
            .flag("--scan-length", "10")
            .flag("--regions", "3")
            .flag("--duration", "45")
            .run_to_end();
        output.assert_success();

        let results = results(&output);
        assert_eq!(results["complete"], true);
        let results = results["results"].as_array().expect("a list").clone();
        let names: Vec<&str> =
            results.iter().filter_map(|result| result["workload"].as_str()).collect();
        assert_eq!(names, workloads);

        for result in &results {
            assert_eq!(
                (&result["operations"], &result["failed"]),
                (&200.into(), &0.into()),
                "{result}"
            );
            let number = |name: &str| result[name].as_f64().expect("a number");
            assert!((number("per_second") * number("seconds") - 200.0).abs() < 1.0, "{result}");
            assert!(number("p50_ms") > 0.0 && number("p50_ms") <= number("p99_ms"), "{result}");
            assert!(number("p99_ms") <= number("max_ms"), "{result}");
        }

        cluster.stop().assert_success();
    }

    #[test]
    fn a_running_cluster_of_one_store_is_split_without_waiting_for_more_replicas() {
        let environment = TestEnv::new();
        let cluster = environment.playground().start();
        bench(&["put", "--regions", "4", "--operations", "100"])
            .flag("--scheduler-addr", cluster.addresses().scheduler.to_string())
            .run_to_end()
            .assert_success();
        cluster.stop().assert_success();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_benchmark_removes_its_own_keys_and_no_others() {
        let env = TestEnv::new();
        let cluster = env.replicated_playground().start();
        let scheduler = cluster.addresses().scheduler.to_string();
        let client = tikv_client::RawClient::new(vec![scheduler.clone()]).await.expect("a client");

        for key in ["bench", "benchmarks", "benchabc"] {
            client.put(key.to_string(), "a user's").await.expect("a put");
        }

        let run = |words: &[&str]| {
            let launch = bench(words).flag("--scheduler-addr", scheduler.clone());
            let launch = launch.flag("--operations", "300").flag("--regions", "4");
            async move {
                tokio::task::spawn_blocking(move || launch.run_to_end()).await.expect("it ends")
            }
        };
        let keys = async || {
            let all = "a".to_string().."z".to_string();
            client.scan_keys(all, 10_000).await.expect("they are read").len()
        };

        run(&["put", "get", "--keep"]).await.assert_success();
        assert_eq!(keys().await, 503);

        run(&["get", "--no-load"]).await.assert_success();
        assert_eq!(keys().await, 503);

        let output = run(&["put", "txn-two-regions", "bank"]).await;
        output.assert_success();
        assert!(output.stderr.contains("removed the"), "{output:?}");
        assert_eq!(keys().await, 3, "those of users are left");

        let client = tikv_client::TransactionClient::new(vec![scheduler.clone()]).await;
        let mut reader = client.expect("a client").begin_optimistic().await.expect("a transaction");
        let all = "a".to_string().."z".to_string();
        let left = reader.scan_keys(all, 10_000).await.expect("they are read").count();
        assert_eq!(left, 0);
        reader.rollback().await.expect("it has written nothing");

        cluster.stop().assert_success();
    }

    #[test]
    fn a_stall_counts_in_the_latency_of_all_operations_due_during_it() {
        let env = TestEnv::new();
        let cluster = env.replicated_playground().start();

        let process = bench(&["put"])
            .flag("--scheduler-addr", cluster.addresses().scheduler.to_string())
            .flag("--clients", "4")
            .flag("--rate", "200")
            .flag("--operations", "800")
            .flag("--duration", "45")
            .start_until_logged("ops/s");

        cluster.signal(Signal::STOP);
        wait::sleep_for(Duration::from_millis(1_500));
        cluster.signal(Signal::CONT);

        let output = process.wait_for_exit();
        output.assert_success();
        let results = results(&output);
        // About 300 of 800 requests were late. Measured from when they were actually sent, only four would be.
        assert_eq!(number(&results, "operations"), 800.0, "{results}");
        assert!(number(&results, "p99_ms") > 700.0, "{results}");
        assert!(number(&results, "per_second") < 220.0, "the rate is a limit: {results}");

        cluster.stop().assert_success();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_bank_workload_detects_a_wrong_total() {
        let env = TestEnv::new();
        let cluster = env.replicated_playground().start();
        let scheduler = cluster.addresses().scheduler.to_string();

        let process = bench(&["bank"])
            .flag("--scheduler-addr", scheduler.clone())
            .flag("--accounts", "12")
            .flag("--duration", "600")
            .start_until_logged("ops/s");
        let client = tikv_client::TransactionClient::new(vec![scheduler]).await.expect("a client");

        // Give the first account far more than the total. This may conflict with the benchmark's clients.
        let account = format!("bench{:016x}", (0.5 / 12.0 * u64::MAX as f64) as u64);
        wait::until_async("the account is robbed", async || {
            let mut txn = client.begin_pessimistic().await.expect("a transaction");
            let locked = txn.get_for_update(account.clone()).await;
            if locked.is_err() || txn.put(account.clone(), "50000").await.is_err() {
                txn.rollback().await.expect("it is given up");
                return None;
            }
            txn.commit().await.ok()
        })
        .await;

        let output =
            tokio::task::spawn_blocking(move || process.wait_for_exit()).await.expect("it ends");
        output.assert_failed(&["bank: the 12 accounts hold", "and not 12000"]);
        assert!(results(&output)["results"][0]["bank"]["broken"].is_string(), "{output:#?}");

        cluster.stop().assert_success();
    }

    #[test]
    fn an_interrupt_keeps_what_was_measured_and_leaves_nothing_running() {
        let process = bench(&["put"]).flag("--duration", "600").start_until_logged("ops/s");
        let scheduler = own_scheduler(&process);
        let output = process.stop();
        output.assert_failed(&["interrupted", "partial"]);
        let results = results(&output);
        assert_eq!(results["complete"], false);
        assert!(results["results"][0]["operations"].as_u64().expect("a number") > 0, "{results}");
        assert!(TcpStream::connect(&scheduler).is_err(), "the playground listens still");
    }

    #[test]
    fn a_killed_benchmark_leaves_no_server_running() {
        // Files that it cannot clean up are removed with the test's directory.
        let env = TestEnv::new();
        let launch = bench(&["put", "--separate"]).flag("--scratch", env.path(""));
        let process = launch.flag("--duration", "600").start_until_logged("ops/s");
        let heard = process.stderr();
        let behind = heard.split("scheduler ").nth(1).expect("it has said where");
        let scheduler = behind.lines().next().expect("a line").to_string();
        assert!(TcpStream::connect(&scheduler).is_ok(), "the scheduler listens");
        process.kill();
        wait::until("the scheduler has ended", || {
            TcpStream::connect(&scheduler).is_err().then_some(())
        });
    }

    #[test]
    fn impossible_runs_are_refused_with_the_reason() {
        let _env = TestEnv::new();
        for (arguments, reason) in [
            ("put --scheduler-addr 127.0.0.1:1", "127.0.0.1:1"),
            ("bank --accounts 1", "--accounts must be at least 2"),
            ("put --keys 500 --batch-size 501", "--keys is only 500"),
            ("put --batch-size 100 --value-size 100000", "the limit is 1024"),
            ("scan --batch-size 2", "scan does not support batches"),
            ("get --keys 1000000000 --value-size 4000000", "MiB free"),
            ("txn-two-regions", "all keys lie in one region"),
        ] {
            Launcher::new("bench").args(arguments).run_to_end().assert_refused(&[reason]);
        }
    }

    #[test]
    fn a_benchmark_without_a_leader_fails_instead_of_reporting_a_rate() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let mut stores: Vec<Process> =
            ["one", "two", "three"].map(|name| env.named_server(address, name).start()).into();

        let first = bench(&["put"]).flag("--scheduler-addr", address.to_string());
        let first = first.flag("--operations", "10");

        // Three replicas are made before two of them are lost.
        wait::until("the region has three replicas", || {
            let (_, body) = skerry_tests::client::http(address, "GET", "/pd/api/v1/regions");
            let regions: Value = serde_json::from_str(&body).expect("JSON");
            let regions = regions["regions"].as_array().expect("a list").clone();
            let is_replicated =
                |region: &Value| region["peers"].as_array().map(Vec::len) == Some(3);
            (!regions.is_empty() && regions.iter().all(is_replicated)).then_some(())
        });
        first.run_to_end().assert_success();

        for store in stores.drain(1..) {
            store.kill();
        }
        for keys in ["1", "4"] {
            let hasty = first.clone().flag("--batch-size", keys).flag("--timeout", "1");
            let ended = hasty.flag("--duration", "1").run_to_end();
            ended.assert_failed(&["no put operation succeeded"]);
            assert_eq!(number(&results(&ended), "operations"), 0.0);
        }
        // An interrupt does not wait for the clients to time out.
        let patient = first.flag("--timeout", "600").flag("--duration", "600");
        let patient = patient.flag("--operations", "1000000").start_until_logged("0 ops/s");
        patient.stop().assert_failed(&["interrupted", "partial"]);
    }

    #[test]
    fn a_server_that_dies_ends_the_run_with_a_table_of_partial_results() {
        let _env = TestEnv::new();
        let process = Launcher::new("bench")
            .args("put get --no-load --duration 600")
            .start_until_logged("ops/s");

        // The playground is the benchmark's only child.
        let children = format!("/proc/{0}/task/{0}/children", process.id());
        let child = std::fs::read_to_string(children).expect("the kernel lists children");
        let playground = child.trim().parse().ok().and_then(Pid::from_raw).expect("one process id");
        kill_process(playground, Signal::KILL).expect("it runs");

        let output = process.wait_for_exit();
        output.assert_failed(&["playground ended with", "the results are partial"]);
        let has_row = |workload: &str| output.stdout.lines().any(|row| row.starts_with(workload));
        assert!(has_row("put"), "{output:#?}");
        assert!(!has_row("get"), "the next workload must not start: {output:#?}");
    }
}
