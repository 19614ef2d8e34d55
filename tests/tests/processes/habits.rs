//! Commands that users of etcd or Redis type out of habit either work or suggest the right one.

use skerry_tests::process::{Launcher, TestEnv, binary, ctl};
use skerry_tests::wait::until;

#[test]
fn commands_of_other_databases_work_or_get_a_hint() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let address = process.addresses().scheduler;

    for put in ["ha 1 --ttl 1h30m", "hb 2", "i 3"] {
        ctl(address, &format!("raw put {put}")).assert_success();
    }
    assert_eq!(ctl(address, "raw get --prefix h").stdout, "ha\t1\nhb\t2");
    assert_eq!(ctl(address, "raw scan hb i").stdout, "hb\t2");
    assert!(ctl(address, "raw scan h*").stderr.contains("--prefix"));

    let left: u64 = ctl(address, "raw ttl ha").stdout.parse().expect("a number");
    assert!((5_000..=5_400).contains(&left), "{left}");
    assert!(ctl(address, "raw ttl hb").stderr.contains("never expires"));

    assert!(ctl(address, "raw put k v --ttl soon").stderr.contains("such as 10m"));
    assert!(ctl(address, "raw expire hb 5").stderr.contains("put --ttl"));
    assert!(ctl(address, "member list").stderr.contains("scheduler members"));

    ctl(address, "txn put t 1 --ttl 1m").assert_failed(&["only raw keys can expire"]);

    ctl(address, "txn put alice 70").assert_success();
    for (words, hint) in [("raw get alice", "use `txn get`"), ("txn get i", "use `raw get`")] {
        until(hint, || ctl(address, words).stderr.contains(hint).then_some(()));
    }
    assert_eq!(ctl(address, "raw get t").error_messages(), ["skerry: not found"]);

    let as_etcdctl = Launcher::new("ctl").flag("--endpoints", address.to_string()).arg("tso");
    as_etcdctl.run_to_end().assert_success();

    process.stop().assert_success();
}

#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    let (_, closed) = std::io::pipe().expect("a pipe");
    let mut health = std::process::Command::new(binary());
    health.args(["ctl", "--scheduler-addr", "127.0.0.1:1", "health"]).stderr(closed);
    assert_eq!(health.status().expect("it runs").code(), Some(1));
}

#[test]
#[cfg(target_os = "linux")]
fn output_to_a_full_disk_is_an_error() {
    let full = std::fs::File::create("/dev/full").expect("Linux has this device");
    let mut command = std::process::Command::new(binary());
    let output = command.args(["config", "default"]).stdout(full).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn an_operator_ignores_none_of_its_arguments() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let regions = || ctl(process.addresses().scheduler, "region list").stdout;

    let id = regions()
        .lines()
        .nth(1)
        .and_then(|row| row.split(' ').next())
        .expect("a region")
        .to_string();
    let add = |name, rest| {
        ctl(process.addresses().scheduler, &format!("operator add {name} {id} {rest}"))
    };

    add("transfer-region", "1 1 1").assert_failed(&["store 1 is named twice"]);
    add("split-region", "--policy scan --key mango").assert_failed(&["usekey"]);

    add("split-region", "--key mango").assert_success();
    until("it is split there", || regions().contains("mango").then_some(()));
}
