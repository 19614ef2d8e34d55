//! `make bench WHAT=compare` with one small job: complete and partial results are kept, and nothing is left running.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use skerry_tests::process::{TestEnv, binary_named};
use skerry_tests::wait;

/// How long even a busy machine takes for a round of one job.
const RUN_TIME_MAX: Duration = Duration::from_secs(180);

/// A running comparison. Dropping it kills the process and its children.
struct Run {
    child: Child,
    directory: PathBuf,
}

/// How a run ended.
#[derive(Debug)]
struct RunOutput {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Run {
    /// The jobs whose name contains `only`, with one short round, on a machine that may be busy.
    fn start(env: &TestEnv, only: &str) -> Run {
        std::fs::create_dir(env.path("scratch")).expect("a directory");
        Run::call(env, |command| {
            command.args(["--force", "--rounds", "1", "--seconds", "1", "--only", only]);
            command.arg("--results").arg(env.path("compare-test.json"));
            command.arg("--scratch").arg(env.path("scratch"));
        })
    }

    fn call(env: &TestEnv, with: impl Fn(&mut Command)) -> Run {
        let directory = env.path("");
        let file = |name: &str| File::create(directory.join(name)).expect("a file");
        let mut command = Command::new(super::DRIVER);
        with(command.args(["compare", "--regions", "8"]));
        // It is run in the root of a checkout.
        command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the root"));
        command.stdin(Stdio::null()).stdout(file("stdout")).stderr(file("stderr"));
        Run { child: command.spawn().expect("it can be executed"), directory }
    }

    fn read_output(&self, stream: &str) -> String {
        std::fs::read_to_string(self.directory.join(stream)).expect("it was made above")
    }

    /// Waits until its stderr contains `words`.
    fn until(mut self, words: &str) -> Run {
        wait::until("the driver logs the expected text", || {
            let stderr = self.read_output("stderr");
            let is_over = self.child.try_wait().expect("a child can be asked").is_some();
            assert!(!is_over || stderr.contains(words), "the driver exited; stderr: {stderr}");
            stderr.contains(words).then_some(())
        });
        self
    }

    /// Sends SIGINT to this process only, as a script would.
    fn interrupt(&self) {
        let id = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(id.expect("a positive number"), Signal::INT).expect("it runs");
    }

    fn end(mut self) -> RunOutput {
        let status = wait::poll(RUN_TIME_MAX, || self.child.try_wait().expect("it can be asked"));
        let status =
            status.unwrap_or_else(|| panic!("it does not end: {}", self.read_output("stderr")));
        RunOutput {
            code: status.code(),
            stdout: self.read_output("stdout"),
            stderr: self.read_output("stderr"),
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // Most have ended by themselves; then there is nothing to kill.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn read(path: &Path) -> Value {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    serde_json::from_str(&text).expect("JSON")
}

/// Systems and workloads that were measured.
fn measured(results: &Value) -> Vec<(&str, &str)> {
    let all = results["measurements"].as_array().expect("a list").iter();
    let named = all.map(|entry| (entry["system"].as_str(), entry["workload"].as_str()));
    named.map(|(system, workload)| (system.expect("one"), workload.expect("one"))).collect()
}

/// Command lines of processes that use this test's scratch directory.
fn left_running(env: &TestEnv) -> Vec<String> {
    let scratch = env.path("scratch");
    let place = scratch.to_str().expect("text").as_bytes();
    let processes = std::fs::read_dir("/proc").expect("there are processes").flatten();
    let lines = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let here = lines.filter(|line| line.windows(place.len()).any(|part| part == place));
    here.map(|line| String::from_utf8_lossy(&line).replace('\0', " ")).collect()
}

#[test]
fn a_complete_run_measures_both_builds_and_saves_the_results() {
    let env = TestEnv::new();
    // It notes that it was started, and then is this build.
    let skerry = binary_named("skerry");
    let note = env.path("started");
    let script =
        format!("#!/bin/sh\necho $1 >>'{}'\nexec '{}' \"$@\"\n", note.display(), skerry.display());
    let before = env.write_file("before", &script);
    std::fs::set_permissions(&before, Permissions::from_mode(0o755)).expect("the path is writable");

    let run = Run::call(&env, |command| {
        command.args([
            "--force",
            "--rounds",
            "1",
            "--seconds",
            "1",
            "--only",
            "streams of batches",
        ]);
        command.arg("--results").arg(env.path("compare-test.json")).arg("--before").arg(&before);
    });
    let output = run.end();

    assert_eq!(output.code, Some(0), "{output:#?}");
    assert!(output.stdout.contains("streams of batches | skerry | 8 | put |"), "{output:#?}");
    assert!(!env.path("compare-test.json.partial").exists());

    let found = read(&env.path("compare-test.json"));
    assert_eq!(found["is_complete"], true);
    assert_eq!(measured(&found), [("skerry", "put"), ("before", "put")], "{output:#?}");
    let started = std::fs::read_to_string(note).expect("it was started");
    assert_eq!(started.lines().count(), 4, "a scheduler and three stores: {started}");
}

#[test]
fn an_interrupt_saves_partial_results_and_stops_all_processes() {
    let env = TestEnv::new();

    let run = Run::start(&env, "in batches, 256 in flight");

    // The first job is done, the second has begun.
    let run = run.until("gets in batches, 256 in flight on skerry");
    run.interrupt();
    let output = run.end();

    assert_eq!(output.code, Some(1), "{output:#?}");
    let last = output.stderr.lines().last().expect("it says something");
    let partial = env.path("compare-test.json.partial");
    assert!(
        last.starts_with("skerry-benches: interrupted; partial results are in "),
        "{output:#?}"
    );
    assert!(last.ends_with(partial.to_str().expect("text")), "{last}");

    let found = read(&partial);
    assert_eq!(found["is_complete"], false);
    assert_eq!(measured(&found), [("skerry", "put")], "the first job, and not half of the second");
    assert_eq!(found["failures"], Value::Array(Vec::new()), "an interrupt is no failure");
    assert_eq!(found["rounds"].as_array().map(Vec::len), Some(1), "its references are there");
    assert!(!env.path("compare-test.json").exists(), "it is not whole");

    assert_eq!(left_running(&env), [""; 0]);
    let left = std::fs::read_dir(env.path("scratch")).expect("it is there").count();
    assert_eq!(left, 0, "data is left in the scratch directory");
}

#[test]
fn a_scratch_directory_on_tmpfs_is_refused() {
    let memory = Path::new("/dev/shm");
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    if !mounts.lines().any(|line| line.contains(" /dev/shm tmpfs ")) {
        return skerry_tests::report_skipped("a disk in memory", "/dev/shm is no tmpfs");
    }

    let env = TestEnv::new();

    let output = Run::call(&env, |command| {
        command.args(["--only", "one client"]).arg("--scratch").arg(memory);
        command.arg("--results").arg(env.path("compare-test.json"));
    })
    .end();

    assert_eq!(output.code, Some(1), "{output:#?}");
    assert!(output.stderr.contains("is in memory, not on a disk; --force"), "{output:#?}");
    assert!(!env.path("compare-test.json").exists(), "nothing was measured");
}
