//! Tests the names and formats in which users may specify settings and addresses.

mod online;

use std::net::SocketAddr;

use skerry_tests::process::{Addresses, Launcher, Process, ProcessOutput, TestEnv, ctl};

/// Runs `skerry ctl`, which must succeed, and returns its output.
#[track_caller]
fn ctl_ok(address: SocketAddr, words: &str) -> String {
    let output = ctl(address, words);
    output.assert_success();
    output.stdout
}

fn config(words: &[&str]) -> ProcessOutput {
    words.iter().fold(Launcher::new("config"), |launch, &word| launch.arg(word)).run_to_end()
}

/// Runs `skerry` with `SKERRY_SCHEDULER_ADDR`.
fn in_environment(addresses: &str, words: &[&str]) -> ProcessOutput {
    let launch =
        words[1..].iter().fold(Launcher::new(words[0]), |launcher, &word| launcher.arg(word));
    launch.environment([("SKERRY_SCHEDULER_ADDR", addresses)]).run_to_end()
}

#[test]
fn all_errors_of_a_configuration_file_are_reported_at_once() {
    let env = TestEnv::new();
    let text = "[raftstore]\nregion-size-max = \"10MiB\"\ntick = 5\n[server]\naddr = 7\n";
    let file = env.write_file("wrong.toml", text);
    let checked = config(&["check", &file.display().to_string()]);
    checked.assert_refused(&["wrong.toml", "3 problems"]);
    let lines: Vec<&str> = checked.stdout.lines().collect();
    assert_eq!(lines.len(), 3, "{checked:?}");
    for (line, words) in lines.iter().zip(["split-size", "raftstore.tick", "server.addr"]) {
        assert!(line.contains("wrong.toml:") && line.contains(words), "no {words} in {line}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_changed_setting_overrides_the_file_until_it_is_unset() {
        let env = TestEnv::new();
        let file = env.write_file("skerry.toml", "[scheduler]\nmax-store-down-time = \"10m\"\n");
        let launch = env.playground().flag("--config", &file);
        let process = launch.start();
        let address = process.addresses().scheduler;
        let get = |key: &str| ctl_ok(address, &format!("config get {key}"));
        assert_eq!(get("max-store-down-time"), "10m0s");
        ctl_ok(address, "config set max-store-down-time 90s");
        ctl_ok(address, "config set high-space-ratio 0.7");
        assert_eq!(get("max-store-down-time"), "1m30s");
        assert_eq!(get("high-space-ratio"), "0.7");
        process.stop().assert_success();

        let process = launch.start();
        let log = process.stderr();
        let line = log.lines().find(|line| line.contains("wins over the configuration file"));
        let line = line.unwrap_or_else(|| panic!("no word about the file in {log}"));
        for word in ["max-store-down-time", "1m30s", "10m0s", "config unset"] {
            assert!(line.contains(word), "no {word} in {line}");
        }
        assert!(!log.contains("high-space-ratio"), "the file says nothing about it: {log}");
        let shown = ctl_ok(address, "config show");
        assert!(
            shown.lines().any(|line| line.contains("1m30s") && line.ends_with("10m0s")),
            "{shown}"
        );
        let back = ctl_ok(address, "config unset max-store-down-time");
        assert_eq!(back, "max-store-down-time is 10m0s again, as the configuration says");
        process.stop().assert_success();

        let process = launch.start();
        assert_eq!(get("max-store-down-time"), "10m0s");
        assert!(!process.stderr().contains("wins over"), "{}", process.stderr());
        ctl_ok(address, "config set hot-region-delay 2m");
        assert_eq!(get("hot-region-delay"), "2m0s");
        ctl(address, "config get gc-life-time").assert_refused(&["configuration file"]);
        ctl(address, "config set store-limits 7").assert_refused(&["store-limit?"]);
        process.stop().assert_success();
    }

    #[test]
    fn the_scheduler_is_found_by_every_form_of_its_address_also_in_the_environment() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;

        // One form of address in a store's flags, another in its file.
        let file = format!("[server]\nscheduler-addr = \"http://{address}/\"\n");
        let file = env.write_file("store.toml", &file);
        let ports = Addresses::free();
        let store = Launcher::new("server")
            .flag("--config", file)
            .flag("--addr", format!("http://{}/", ports.store))
            .flag("--status-addr", ports.status.to_string())
            .flag("--data-dir", env.path("store"))
            .start();

        let unreachable = "127.0.0.1:1";
        for form in [
            format!("{address}"),
            format!("http://{address}"),
            format!("http://{address}/"),
            format!("{unreachable}, http://{address}/"),
        ] {
            in_environment(&form, &["ctl", "raw", "put", "k", "v"]).assert_success();
            in_environment(&form, &["ctl", "store", "list"]).assert_success();
            let flag = ["ctl", "--scheduler-addr", &form, "raw", "get", "k"];
            assert_eq!(in_environment(unreachable, &flag).stdout, "v", "a flag wins: {form}");
            let bench = ["bench", "put", "--operations", "10", "--clients", "1"];
            let output = in_environment(&form, &bench);
            output.assert_success();
            assert!(output.stderr.contains("SKERRY_SCHEDULER_ADDR"), "{output:?}");
        }

        let wrong = in_environment("localhost:", &["ctl", "raw", "get", "k"]);
        wrong.assert_refused(&["localhost", "HOST:PORT"]);

        store.stop().assert_success();
        scheduler.stop().assert_success();
    }

    #[test]
    fn common_abbreviations_of_commands_work() {
        let env = TestEnv::new();
        let process: Process = env.playground().start();
        let address = process.addresses().scheduler;
        for (key, value) in [("a", "0"), ("user:1", "one"), ("user:2", "two"), ("user;", "other")] {
            ctl_ok(address, &format!("raw set {key} {value}"));
        }
        let expected = "user:1\tone\nuser:2\ttwo";
        assert_eq!(ctl_ok(address, "raw scan --prefix user:"), expected);
        assert_eq!(ctl_ok(address, "raw scan user: --prefix"), expected);
        ctl_ok(address, "raw del a");
        ctl(address, "raw get a").assert_refused(&["not found"]);

        assert_eq!(ctl_ok(address, "status"), ctl_ok(address, "health"));
        let all = ctl_ok(address, "region list");
        assert_eq!(ctl_ok(address, "region"), all);
        let id =
            all.lines().nth(1).and_then(|line| line.split(' ').next()).expect("a first region");
        let one = ctl_ok(address, &format!("region {id}"));
        assert_eq!(one.lines().count(), 2, "a heading and the region: {one}");
        ctl(address, "region 987654").assert_refused(&["987654", "region list"]);

        let store = process.addresses().store.to_string();
        ctl_ok(address, &format!("store label {store} zone=a"));
        assert!(ctl_ok(address, "store list").contains("zone=a"));
        ctl(address, "store label nowhere:1 zone=a").assert_refused(&["nowhere:1", &store]);
        process.stop().assert_success();
    }

    #[test]
    fn a_removed_setting_is_ignored_with_a_warning() {
        const WARNING: &str = "rocksdb.block-size was removed and has no effect";
        let env = TestEnv::new();
        let file = env.write_file("old.toml", "[rocksdb]\nblock-size = \"4KiB\"\n");

        let checked = config(&["check", &file.display().to_string()]);
        assert!(checked.status.success() && checked.stderr.contains(WARNING), "{checked:?}");

        let process = env.playground().flag("--config", &file).start();
        skerry_tests::wait::until("the playground warns", || process.stderr().find(WARNING));

        let changed = ctl(process.addresses().scheduler, "config set block-size 4KiB");
        assert!(changed.status.success() && changed.stderr.contains(WARNING), "{changed:?}");
    }

    #[test]
    fn a_key_is_explained_with_or_without_its_section() {
        let explained = config(&["explain", "max-store-down-time"]);
        explained.assert_success();
        assert!(
            explained.stdout.starts_with("scheduler.max-store-down-time = \"10m\"\n"),
            "{explained:?}"
        );
        assert!(explained.stdout.contains("config set max-store-down-time"), "{explained:?}");
        assert_eq!(config(&["explain", "scheduler.max-store-down-time"]).stdout, explained.stdout);
        assert!(config(&["explain", "gc"]).stdout.contains("gc.io-bytes-per-second"));
        assert!(config(&["explain"]).stdout.contains("server.addr"));
        config(&["explain", "server.adr"]).assert_refused(&["server.addr"]);
    }
}
