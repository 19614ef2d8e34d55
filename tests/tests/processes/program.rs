//! The binary from the user's side: its output, its error messages, and how it stops.
//!
//! Every refusal is one line that begins with `skerry: ` and names what to change, with exit code 1; scripts
//! depend on both. Nothing that is refused has touched a data directory.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use skerry_proto::kvrpcpb::{Context, GetRequest};
use skerry_tests::client::{self, ApiVersion, RawClient};
use skerry_tests::process::{Addresses, Launcher, TestEnv, ctl, free_port};
use skerry_tests::{report_skipped, wait};

async fn connect(scheduler: SocketAddr) -> RawClient {
    RawClient::connect_when_ready(scheduler).await
}

#[test]
fn the_ready_line_is_followed_by_three_commands_that_work_when_pasted() {
    let env = TestEnv::new();
    let mut process = env.playground().start();
    let addresses = process.addresses();

    for address in [addresses.scheduler, addresses.store, addresses.status] {
        let line = process.ready_line();
        assert!(line.contains(&address.to_string()), "no {address} in {line:?}");
    }

    let commands: Vec<String> = (0..3).map(|_| process.next_line()).collect();
    for command in &commands {
        assert!(command.starts_with("  "), "a command to paste is indented: {command:?}");
    }

    let has_curl = Command::new("curl").arg("--version").output().is_ok();
    let mut printed = Vec::new();
    for command in &commands {
        if command.contains("curl ") && !has_curl {
            report_skipped(command, "curl is not installed");
            continue;
        }

        // From an empty directory: a pasted command may not depend on where it is pasted.
        let result = Command::new("sh").args(["-c", command]).current_dir(env.path("")).output();
        let result = result.expect("every system has sh");
        assert!(result.status.success(), "{command}: {result:?}");
        printed.push(String::from_utf8_lossy(&result.stdout).into_owned());
    }

    assert!(
        printed[1..].iter().all(|output| output.contains("world")),
        "put and get are a pair: {printed:?}"
    );

    process.stop().assert_success();
}

fn changes_in_transactions(scheduler: SocketAddr) {
    ctl(scheduler, "txn get cherry").assert_failed(&["not found"]);
    ctl(scheduler, "txn put a 1 b -2 c 3").assert_success();
    ctl(scheduler, "txn put a 9 b").assert_failed(&["no VALUE"]);
    assert_eq!(ctl(scheduler, "txn get a").stdout, "1");
    assert_eq!(ctl(scheduler, "txn get c x b").stdout, "c\t3\nb\t-2");
    ctl(scheduler, "txn delete b x").assert_success();
    assert_eq!(ctl(scheduler, "txn scan --reverse").stdout, "c\t3\na\t1");
}

fn changes_on_condition_and_in_bulk(scheduler: SocketAddr, file: &Path) {
    ctl(scheduler, "raw cas lock mine").assert_success();
    ctl(scheduler, "raw cas lock yours").assert_failed(&["not set", "mine"]);
    ctl(scheduler, "raw cas lock yours --old mine").assert_success();
    ctl(scheduler, "raw cas nothing x --old y").assert_failed(&["not set", "does not exist"]);
    assert_eq!(ctl(scheduler, "raw get lock").stdout, "yours");
    ctl(scheduler, "raw cas lock ours --old yours --ttl 1000").assert_success();
    ctl(scheduler, "raw cas lock theirs --old ours").assert_success();
    assert_ne!(ctl(scheduler, "raw ttl lock").stdout, "0");
    ctl(scheduler, "raw cas lock ours --old theirs --ttl 0").assert_success();
    assert_eq!(ctl(scheduler, "raw ttl lock").stdout, "0");

    let lines: String =
        (0..3_000).map(|number| format!("load{number:04}\t{number}\\x00\n")).collect();
    std::fs::write(file, &lines).expect("a file");
    let loaded = ctl(scheduler, &format!("raw load --escaped {}", file.display()));
    assert_eq!(loaded.stdout, "3000 keys", "{loaded:?}");
    let scan = |words: &str| ctl(scheduler, &format!("raw scan load --prefix --escaped {words}"));
    assert_eq!(scan("--limit 0").stdout, lines.trim_end());
    let down = scan("--limit 0 --reverse").stdout;
    assert!(down.lines().eq(lines.lines().rev()), "{down}");
    assert_eq!(scan("--limit 300").stdout.lines().count(), 300);
    let some = ctl(scheduler, "raw scan load --prefix");
    assert!(some.stdout.lines().count() == 20 && some.stderr.contains("--limit 0"), "{some:?}");
    assert_eq!(ctl(scheduler, "raw get load0007 --bytes").stdout, "7\0");
}

#[test]
fn ctl_shows_the_cluster_to_people_and_to_scripts() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let addresses = process.addresses();
    let stores = ctl(addresses.scheduler, "store list");
    stores.assert_success();
    assert!(stores.stdout.contains(&addresses.store.to_string()), "{stores:?}");
    assert_eq!(ctl(addresses.scheduler, "store").stdout, stores.stdout);
    let listed = ctl(addresses.scheduler, "store list --json");
    assert!(listed.stdout.contains("slow_score"), "{listed:?}");
    let unreachable = SocketAddr::from(([127, 0, 0, 1], 1));
    ctl(unreachable, "raw get a").assert_failed(&["is a cluster running?"]);

    for words in ["--json store list", "--json region list"] {
        let shown = ctl(addresses.scheduler, words);
        shown.assert_success();
        let value: serde_json::Value = serde_json::from_str(&shown.stdout).expect("it is JSON");
        assert!(!value.is_null(), "{shown:?}");
    }
    let earlier = ctl(addresses.scheduler, "tso");
    earlier.assert_success();
    assert_ne!(earlier.stdout, ctl(addresses.scheduler, "tso").stdout, "no two are the same");
    process.stop().assert_success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_never_go_back_over_kills_of_the_scheduler() {
    let env = TestEnv::new();
    let launch = env.scheduler();
    let mut newest = 0;
    for _ in 0..5 {
        let process = launch.start();
        let timestamps = timestamps(process.addresses().scheduler, 64).await;
        for timestamp in timestamps {
            assert!(timestamp > newest, "{timestamp} after {newest}");
            newest = timestamp;
        }
        process.kill();
    }
}

/// Fetches `count` batches of seven timestamps and returns the largest of each.
async fn timestamps(address: SocketAddr, count: u32) -> Vec<i64> {
    use skerry_proto::pdpb::{RequestHeader, TsoRequest};

    let mut scheduler = client::scheduler(address);
    let cluster_id = client::cluster_id(&mut scheduler).await.expect("the scheduler has an id");
    let header = RequestHeader { cluster_id, ..RequestHeader::default() };

    let request = TsoRequest { header: Some(header), count: 7 };
    let requests = tokio_stream::iter(vec![request; count as usize]);
    let mut responses = scheduler.tso(requests).await.expect("a stream").into_inner();

    let mut timestamps = Vec::new();
    while let Some(answer) = responses.message().await.expect("a response") {
        let timestamp = answer.timestamp.expect("an answer carries a timestamp");
        assert_eq!(answer.count, 7);
        timestamps.push((timestamp.physical << 18) + timestamp.logical);
    }

    assert_eq!(timestamps.len(), count as usize, "one answer for each request");
    timestamps
}

mod slow {
    use super::*;

    #[test]
    fn a_port_offset_moves_all_ports_together() {
        let _env = TestEnv::new();

        // Other listeners hold the three ports that the flags name.
        let first = skerry_tests::process::free_ports(6);
        let offset = 3;
        let at = |step| SocketAddr::from(([127, 0, 0, 1], first + step));
        let base = Addresses { scheduler: at(0), store: at(1), status: at(2) };
        let moved = |address: SocketAddr| SocketAddr::new(address.ip(), address.port() + offset);
        let addresses = Addresses {
            scheduler: moved(base.scheduler),
            store: moved(base.store),
            status: moved(base.status),
        };

        let strangers = [base.scheduler, base.store, base.status].map(TcpListener::bind);
        assert!(strangers.iter().all(Result::is_ok), "free ports can be taken");

        let process = Launcher::new("playground")
            .flag("--stores", "1")
            .flag("--scheduler-addr", base.scheduler.to_string())
            .flag("--store-addr", base.store.to_string())
            .flag("--status-addr", base.status.to_string())
            .flag("--port-offset", offset.to_string())
            .arg("--ephemeral")
            .with_addresses(addresses)
            .start();

        let put = ctl(addresses.scheduler, "raw put moved together");
        put.assert_success();
        assert_eq!(client::http(addresses.status, "GET", "/status").0, 200);

        process.stop().assert_success();
    }

    #[test]
    fn an_ephemeral_playground_leaves_nothing_behind() {
        let env = TestEnv::new();
        let ports = Addresses::free();
        let process = Launcher::new("playground")
            .flag("--stores", "1")
            .flag("--scheduler-addr", ports.scheduler.to_string())
            .flag("--store-addr", ports.store.to_string())
            .flag("--status-addr", ports.status.to_string())
            .arg("--ephemeral")
            .environment([("TMPDIR", env.path(""))])
            .with_addresses(ports)
            .start();

        ctl(ports.scheduler, "raw put here today").assert_success();
        process.stop().assert_success();

        let left = std::fs::read_dir(env.path("")).expect("the env is a directory").count();
        assert_eq!(left, 0, "files were left in the temporary directory");
    }

    #[test]
    fn a_second_process_on_the_same_directory_is_refused_and_the_first_goes_on() {
        let env = TestEnv::new();
        let process = env.playground().start();
        ctl(process.addresses().scheduler, "raw put mine first").assert_success();

        let second = env.playground().run_to_end();
        second.assert_refused(&["in use by another process", "--data-dir"]);

        let got = ctl(process.addresses().scheduler, "raw get mine");
        assert_eq!(got.stdout, "first");
        process.stop().assert_success();
    }

    #[test]
    fn a_port_in_use_is_named_with_its_flag() {
        let env = TestEnv::new();
        for flag in ["--scheduler-addr", "--store-addr", "--status-addr"] {
            let taken =
                TcpListener::bind(("127.0.0.1", free_port())).expect("a free port can be taken");
            let address = taken.local_addr().expect("a bound socket has an address").to_string();
            let launch = env.playground().flag(flag, &address);
            launch.run_to_end().assert_refused(&[flag, &address]);
            drop(taken);
            // After a port conflict, a second try on the same directory works.
            launch.start().stop().assert_success();
        }
    }

    #[test]
    fn an_unknown_setting_is_refused_by_its_name_before_anything_is_made() {
        let env = TestEnv::new();
        let file = env.write_file("wrong.toml", "[raft-store]\nelection-tickz = 10\n");
        let output = env.playground().flag("--config", &file).run_to_end();
        output.assert_refused(&["wrong.toml"]);
        let line = output.error_messages().join("");
        assert!(line.contains("raft-store") || line.contains("election-tickz"), "{line}");
        assert!(!env.path("data").exists(), "a refused start made a directory");

        let checked = Launcher::new("config").arg("check").arg(&file).run_to_end();
        assert_eq!(checked.status.code(), Some(1), "{checked:?}");
    }

    #[test]
    fn the_default_configuration_passes_its_own_check() {
        let env = TestEnv::new();
        let default = Launcher::new("config").arg("default").run_to_end();
        default.assert_success();
        let file = env.write_file("default.toml", &default.stdout);
        let checked = Launcher::new("config").arg("check").arg(&file).run_to_end();
        checked.assert_success();
        assert_eq!(checked.stdout, format!("{}: ok", file.display()));
        let process = env.playground().flag("--config", &file).start();
        process.stop().assert_success();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_of_another_cluster_is_refused_and_keeps_its_data() {
        let env = TestEnv::new();
        let own = env.scheduler().start();
        let launch = env.server(own.addresses().scheduler);
        let store = launch.start();
        connect(own.addresses().scheduler).await.put("home", "sweet").await.expect("a put");
        store.stop().assert_success();

        let foreign = env.scheduler().flag("--data-dir", env.path("foreign")).start();
        let lost =
            launch.clone().flag("--scheduler-addr", foreign.addresses().scheduler.to_string());
        lost.run_to_end().assert_refused(&["cluster"]);

        let store = launch.start();
        let value = connect(own.addresses().scheduler).await.get("home").await.expect("a get");
        assert_eq!(value.as_deref(), Some(&b"sweet"[..]));
        store.stop().assert_success();
    }

    #[test]
    fn the_api_version_is_fixed_when_the_cluster_is_bootstrapped() {
        let env = TestEnv::new();
        env.playground().flag("--api-version", "2").start().stop().assert_success();
        let other = env.playground().flag("--api-version", "1").run_to_end();
        other.assert_refused(&["api", "version"]);
        // Without the flag, the stored API version is used.
        env.playground().start().stop().assert_success();
    }

    #[test]
    fn a_directory_that_cannot_be_used_is_named() {
        let env = TestEnv::new();
        let file = env.write_file("not-a-directory", "in the way");
        let output = env.playground().flag("--data-dir", &file).run_to_end();
        output.assert_refused(&["not-a-directory"]);
        assert_eq!(std::fs::read(&file).expect("the file is still there"), b"in the way");

        // Not even root can create directories here.
        let output = env.playground().flag("--data-dir", "/proc/skerry").run_to_end();
        output.assert_refused(&["/proc/skerry"]);
    }

    #[test]
    fn a_directory_with_foreign_files_is_refused_and_unchanged() {
        let env = TestEnv::new();
        let launch = env.playground();
        launch.start().stop().assert_success();
        // A scheduler refuses a store's directory.
        let store = env.path("data").join("store-1");
        env.scheduler().flag("--data-dir", &store).run_to_end().assert_refused(&["scheduler"]);

        // A format from the future.
        let manifest = store.join("skerry-manifest.toml");
        let text = std::fs::read_to_string(&manifest).expect("a store has a manifest");
        std::fs::write(&manifest, "format-version = 99\n").expect("a manifest can be replaced");
        launch.run_to_end().assert_refused(&["99"]);

        std::fs::write(&manifest, text).expect("a manifest can be replaced");
        launch.start().stop().assert_success();
    }

    #[test]
    fn wrong_usage_exits_with_code_2() {
        let _env = TestEnv::new();
        for launch in [Launcher::new("playgruond"), Launcher::new("server").arg("--port")] {
            let output = launch.run_to_end();
            assert_eq!(output.status.code(), Some(2), "{output:?}");
            assert!(output.stderr.contains("Usage"), "{output:?}");
        }
    }

    #[test]
    fn ctl_reads_and_writes_what_a_user_types() {
        let env = TestEnv::new();
        for version in ["1", "2"] {
            let data = env.path(version);
            let launch = env.playground().flag("--api-version", version).flag("--data-dir", data);
            let process = launch.start();
            let scheduler = process.addresses().scheduler;
            for (key, value) in [("apple", "red"), ("banana", "yellow"), ("cherry", "dark")] {
                ctl(scheduler, &format!("raw put {key} {value}")).assert_success();
            }
            assert_eq!(ctl(scheduler, "raw get banana").stdout, "yellow");
            ctl(scheduler, "raw get durian").assert_failed(&["not found"]);

            // Over all regions, in both directions.
            let all = ["apple\tred", "banana\tyellow", "cherry\tdark"];
            let scan = ctl(scheduler, "raw scan");
            scan.assert_success();
            assert_eq!(scan.stdout.lines().collect::<Vec<_>>(), all);
            let scan = ctl(scheduler, "raw scan --reverse");
            scan.assert_success();
            assert_eq!(scan.stdout.lines().rev().collect::<Vec<_>>(), all);
            let scan = ctl(scheduler, "raw scan --limit 2").stdout;
            assert!(scan.contains("apple") && scan.contains("banana"), "{scan}");
            assert!(!scan.contains("cherry"), "{scan}");
            let scan = ctl(scheduler, "raw scan --reverse --limit 1").stdout;
            assert!(scan.contains("cherry") && !scan.contains("apple"), "{scan}");
            let scan = ctl(scheduler, "raw scan apple --end cherry").stdout;
            assert!(scan.contains("banana") && !scan.contains("cherry"), "{scan}");

            let several = ctl(scheduler, "raw get cherry durian apple").stdout;
            assert_eq!(several, "cherry\tdark\napple\tred");
            ctl(scheduler, "raw get durian fig").assert_failed(&["not found"]);

            ctl(scheduler, "raw delete banana").assert_success();
            ctl(scheduler, "raw get banana").assert_failed(&["not found"]);

            // The file is taken literally, including the backslash and the newline.
            let file = env.path("value");
            std::fs::write(&file, "\\x41\n").expect("a file");
            let put = format!("raw put filed --ttl 1000 --file {}", file.display());
            ctl(scheduler, &put).assert_success();
            assert_eq!(ctl(scheduler, "raw get filed --escaped").stdout, "\\\\x41\\x0a");
            let left: u64 = ctl(scheduler, "raw ttl filed").stdout.parse().expect("a number");
            assert!((900..=1_000).contains(&left), "{left}");
            assert_eq!(ctl(scheduler, "raw ttl cherry").stdout, "0");
            ctl(scheduler, "raw ttl banana").assert_failed(&["not found"]);
            ctl(scheduler, "raw delete filed nothing").assert_success();
            ctl(scheduler, "raw get filed").assert_failed(&["not found"]);
            ctl(scheduler, "raw delete --prefix a b").assert_failed(&["one KEY"]);

            for key in ["app", "ap", "aq", "appl\\xff\\xff"] {
                ctl(scheduler, &format!("raw put --escaped {key} v")).assert_success();
            }
            let deleted = ctl(scheduler, "raw delete --prefix app");
            deleted.assert_success();
            assert!(deleted.stdout.ends_with("begin with app: 3"), "{deleted:?}");
            let left = ctl(scheduler, "raw scan").stdout;
            assert_eq!(left.lines().collect::<Vec<_>>(), ["ap\tv", "aq\tv", "cherry\tdark"]);
            ctl(scheduler, "raw delete --prefix ").assert_failed(&["every key"]);
            let regions = ctl(scheduler, "region list").stdout;
            assert!(regions.contains("A new cluster has"), "{regions}");
            changes_on_condition_and_in_bulk(scheduler, &env.path("pairs"));
            changes_in_transactions(scheduler);
            process.stop().assert_success();
        }
    }

    #[test]
    fn ctl_without_a_cluster_names_the_address_it_tried() {
        let _env = TestEnv::new();
        let unreachable = SocketAddr::from(([127, 0, 0, 1], free_port()));
        ctl(unreachable, "store list").assert_failed(&[&unreachable.to_string()]);
    }

    #[test]
    fn ctl_at_a_store_port_reports_that_it_is_a_store() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let addresses = process.addresses();
        for words in ["region list", "raw scan"] {
            let output = ctl(addresses.store, words);
            output.assert_failed(&["the server there is a store, not a scheduler"]);
        }
        ctl(addresses.store, "store list").assert_failed(&["no scheduler"]);
        ctl(addresses.status, "store list").assert_failed(&["try /metrics"]);
        process.stop().assert_success();
    }

    /// A store fetches the scheduler's time by itself, before any client request.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_serves_issued_timestamps_without_its_scheduler() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let store = env.server(address).start();
        let client = connect(address).await;

        // Unprompted, the store asks for the time and for the safe point, without which it serves no transaction.
        wait::until("the store has asked", || {
            let (_, metrics) = client::http(store.addresses().status, "GET", "/metrics");
            let has_asked = |kind: &str| {
                let count =
                    format!("skerry_scheduler_requests_total{{kind=\"{kind}\",result=\"ok\"}}");
                metrics.lines().any(|line| line.starts_with(&count))
            };
            (has_asked("tso") && has_asked("gc_report")).then_some(())
        });

        let given = timestamps(address, 1).await[0].unsigned_abs();
        scheduler.kill();

        let context =
            client.context().map(|context| Context { max_execution_duration_ms: 5_000, ..context });
        let get = GetRequest { context, key: "k".into(), version: given, ..GetRequest::default() };
        let got = client.store().kv_get(get).await.expect("a response").into_inner();
        assert!(got.not_found && got.region_error.is_none() && got.error.is_none(), "{got:?}");

        store.stop().assert_success();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_goes_on_while_its_scheduler_restarts() {
        let env = TestEnv::new();
        let scheduler_launch = env.scheduler();
        let scheduler = scheduler_launch.start();
        let address = scheduler.addresses().scheduler;
        let store = env.server(address).start();

        let client = connect(address).await;
        client.put("before", "1").await.expect("a put");

        scheduler.kill();
        client.put("without", "2").await.expect("a store needs no scheduler to write");

        let scheduler = scheduler_launch.start();
        // The store's heartbeat finds the new process by itself: then its region has a leader again.
        let client = wait::until_async("the scheduler knows the region again", async || {
            RawClient::connect(address, ApiVersion::V1).await.ok()
        })
        .await;
        let found = client.batch_get(["before", "without"]).await.expect("a get");
        assert_eq!(found.len(), 2);

        store.stop().assert_success();
        scheduler.stop().assert_success();
    }

    #[test]
    fn the_status_port_shows_the_state_and_every_setting() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let status = process.addresses().status;
        for path in ["/status", "/config"] {
            let (code, body) = client::http(status, "GET", path);
            assert_eq!(code, 200, "{path}: {body}");
        }
        let (code, metrics) = client::http(status, "GET", "/metrics");
        assert_eq!(code, 200);
        assert!(metrics.lines().any(|line| line.starts_with("# TYPE ")), "{metrics}");
        assert_eq!(client::http(status, "GET", "/no/such/page").0, 404);
        process.stop().assert_success();
    }

    #[test]
    fn the_scheduler_answers_http_on_the_port_that_speaks_grpc() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let scheduler = process.addresses().scheduler;

        for page in ["regions", "stores", "members", "health", "version", "cluster"] {
            let (code, body) = client::http(scheduler, "GET", &format!("/pd/api/v1/{page}"));
            assert_eq!(code, 200, "{page}: {body}");
            serde_json::from_str::<serde_json::Value>(&body).expect("every page is JSON");
        }

        let (_, regions) = client::http(scheduler, "GET", "/pd/api/v1/regions");
        let regions: serde_json::Value = serde_json::from_str(&regions).expect("a page is JSON");
        assert_eq!(regions["count"], 2, "{regions}");

        // Programs wait for this code before they use the scheduler.
        assert_eq!(client::http(scheduler, "HEAD", "/pd/api/v1/regions").0, 405);
        assert_eq!(client::http(scheduler, "GET", "/pd/api/v1/nothing").0, 404);

        process.stop().assert_success();
    }

    #[test]
    fn a_playground_keeps_its_data_across_a_restart() {
        let env = TestEnv::new();
        let launch = env.playground();
        let process = launch.start();

        ctl(process.addresses().scheduler, "raw put stay here").assert_success();
        assert!(process.ready_line().contains(&*env.path("data").to_string_lossy()));
        process.stop().assert_success();

        for part in ["scheduler", "store-1"] {
            let manifest = Path::new("data").join(part).join("skerry-manifest.toml");
            let manifest = env.path(&manifest.to_string_lossy());
            assert!(manifest.exists(), "{} is missing", manifest.display());
        }

        let process = launch.start();
        let got = ctl(process.addresses().scheduler, "raw get stay");
        assert_eq!(got.stdout, "here");
        process.stop().assert_success();
    }

    /// Regression: stores that had already started were dropped as in a crash.
    #[test]
    fn a_signal_while_a_playground_starts_stops_what_runs_already() {
        let env = TestEnv::new();
        let launch = env.replicated_playground().flag("--log-level", "info");
        let process = launch.start_until_logged("store serves");
        let output = process.stop();
        output.assert_success();
        let count = |words: &str| output.stderr.matches(words).count();
        let served = count("store serves");
        let stopped = count("store has stopped");
        assert!(
            served >= 1 && stopped >= served,
            "{served} served, {stopped} stopped: {output:#?}"
        );

        let process = launch.start();
        let scheduler = process.addresses().scheduler;
        ctl(scheduler, "raw put after all").assert_success();
        process.stop().assert_success();
    }

    #[test]
    fn a_signal_while_a_store_waits_for_its_scheduler_stops_it_cleanly() {
        let env = TestEnv::new();
        let scheduler = env.scheduler();
        let store = env.named_server(scheduler.addresses().scheduler, "store-1");
        let process = store.clone().flag("--log-level", "info").start_until_logged("open files");
        let output = process.stop();
        output.assert_success();
        assert!(output.stderr.contains("store has stopped before it was started"), "{output:#?}");

        let scheduler = scheduler.start();
        store.start().stop().assert_success();
        scheduler.stop().assert_success();
    }
}
