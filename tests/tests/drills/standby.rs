//! JuiceFS works on a cluster with a continuous backup. The whole cluster is killed, and its standby promoted.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use skerry_tests::process::{Launcher, TestEnv, ctl};
use skerry_tests::report_measurement;
use skerry_tests::wait::{Stopwatch, sleep_for, until};

use crate::is_full_size;

/// Each batch is one `juicefs sync` of this many files into a new directory. That needs no mount, and so no root.
const FILES: usize = 10;

fn juicefs(env: &TestEnv, at: SocketAddr, words: &str) -> Command {
    let mut command = Command::new("juicefs");
    let url = format!("tikv://{at}/drill");
    command.arg("--no-agent").args(words.replace("URL", &url).split(' '));
    command.env("VOLUME", url).current_dir(env.path(""));
    command
}

/// Returns its log.
#[track_caller]
fn succeed(mut command: Command) -> String {
    let output = command.output().expect("JuiceFS starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

fn content(file: usize) -> String {
    file.to_string().repeat(1_000 * (file + 1))
}

fn is_complete(batch: &Path) -> bool {
    let read = |file: usize| std::fs::read_to_string(batch.join(file.to_string()));
    (0..FILES).all(|file| read(file).is_ok_and(|found| found == content(file)))
}

/// Copies batches until `is_over`. Returns when each has ended, and the process of a further one.
fn work(
    env: &TestEnv,
    at: SocketAddr,
    clock: &Stopwatch,
    mut is_over: impl FnMut() -> bool,
) -> (Vec<Duration>, Child) {
    std::fs::create_dir(env.path("files")).expect("it is new");
    for file in 0..FILES {
        env.write_file(&format!("files/{file}"), &content(file));
    }

    let copy = |batch: usize| juicefs(env, at, &format!("sync files/ jfs://VOLUME/{batch}/"));
    let mut ended = Vec::new();
    while ended.is_empty() || !is_over() {
        sleep_for(Duration::from_millis(if is_full_size() { 0 } else { 500 }));
        succeed(copy(ended.len()));
        ended.push(clock.elapsed());
    }

    let last = copy(ended.len()).stderr(Stdio::null()).spawn().expect("JuiceFS starts");
    (ended, last)
}

mod slow {
    use super::*;

    #[test]
    fn juicefs_continues_on_the_standby_of_a_killed_cluster() {
        if Command::new("juicefs").arg("version").output().is_err() {
            return skerry_tests::report_skipped(
                "JuiceFS on a standby",
                "juicefs is not installed",
            );
        }
        let env = TestEnv::new();
        let start = |name| env.replicated_playground().flag("--data-dir", env.path(name)).start();
        let [source, standby] = ["source", "standby"].map(start);
        let [from, to] = [&source, &standby].map(|cluster| cluster.addresses().scheduler);
        let [directory, objects] =
            ["backups", "objects"].map(|name| env.path(name).display().to_string());
        succeed(juicefs(&env, from, &format!("format --bucket {objects} URL drill")));
        ctl(from, &format!("backup every 1m {directory} --log")).assert_success();
        until("a backup is made", || {
            ctl(from, "backup status").stdout.contains("taken").then_some(())
        });
        let words = format!("--scheduler-addr {to} backup restore {directory} --follow");
        let follower = words
            .split(' ')
            .fold(Launcher::new("ctl"), Launcher::arg)
            .start_until_logged("standby");

        let json = |at, words| -> serde_json::Value {
            serde_json::from_str(&ctl(at, words).stdout).expect("it prints JSON")
        };
        let clock = Stopwatch::start();
        let mut first_ts = None;
        let length = Duration::from_secs(if is_full_size() { 150 } else { 5 });
        let (ended, mut last) = work(&env, from, &clock, || {
            // On a slow machine too, the standby has at least the first batch.
            let ts = *first_ts.get_or_insert_with(|| json(from, "--json tso")["ts"].as_u64());
            assert!(
                clock.elapsed() < length + skerry_tests::wait::WAIT_TIMEOUT,
                "the standby stands"
            );
            clock.elapsed() > length
                && json(to, "--json backup status")["standby"]["ts"].as_u64() > ts
        });
        // So that the kill comes amid that batch.
        sleep_for(Duration::from_millis(80));
        source.kill();
        let killed = clock.elapsed();
        last.kill().and_then(|()| last.wait()).unwrap();

        ctl(to, "backup promote").assert_success();
        report_measurement(
            "time to promote a standby",
            &(clock.elapsed() - killed),
            "goal: at most 20 s",
        );
        follower.wait_for_exit().assert_success();
        for words in ["fsck URL", "fsck URL --path / --recursive"] {
            let log = succeed(juicefs(&env, to, words));
            assert!(!log.contains("<ERROR>"), "{log}");
        }
        succeed(juicefs(&env, to, "sync files/ jfs://VOLUME/later/"));
        succeed(juicefs(&env, to, "sync jfs://VOLUME/ found/"));
        let found = |batch: usize| env.path(&format!("found/{batch}"));
        let kept = (0..ended.len()).take_while(|batch| is_complete(&found(*batch))).count();
        assert!(kept > 0 && is_complete(&env.path("found/later")));
        assert!(
            (kept + 1..=ended.len()).all(|batch| !found(batch).exists()),
            "batch {kept} is lost"
        );
        println!("drill: the standby has {kept} of {} batches of {FILES} files", ended.len());
        report_measurement(
            "span of writes that a promoted standby lacks",
            &(killed - ended[kept - 1]),
            "goal: at most 10 s",
        );
    }
}
