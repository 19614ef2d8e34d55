//! Runs test programs side by side, and counts their tests. `tests/run` says which programs belong to which tier.
//!
//! 1. cargo's JSON messages on stdin name the programs. Each lists its tests, which the filters narrow down.
//! 2. A test that starts processes mostly *waits*, and is a job of its own. Any other program *computes*, and is one
//!    job with a thread for each core. So is a check, which `.ci/check` runs.
//! 3. The two kinds have their own workers, so they overlap. Computing jobs run at a lower priority, and the jobs that
//!    took longest last time start first.
//! 4. A failure prints its job's output at once. The last line has the totals.
//!
//! With `LIST` set, it prints the tests and runs none, for `tests/mutants`.
//!
//! **Invariant.** Each selected test is counted once: as passed, failed or skipped. One without a verdict has failed.
//!
//! What it does not do: it never repeats a test that has failed. cargo-nextest does all of this and more, but
//! `make test` installs nothing.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use clap::Parser;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use skerry_base::time::cores;
use skerry_tests::wait::Stopwatch;
use skerry_tests::{SKIPPED, text_from_environment};

/// The programs whose tests start processes.
const WAITING: [&str; 8] =
    ["everything", "drills", "chaos", "placement", "soak", "fuzz", "processes", "smoke"];
/// How many of their tests run at once, for each core.
const WAITING_PER_CORE: usize = 2;

#[derive(Parser)]
#[command(args_override_self = true)]
struct Arguments {
    /// Run only the tests whose full name, PROGRAM::TEST, contains one of these
    filters: Vec<String>,
    /// The same, for a part of a tier; the filters narrow it further
    #[arg(long)]
    only: Vec<String>,
    /// Leave out the tests whose full name contains this
    #[arg(long)]
    skip: Vec<String>,
    /// Also run `.ci/check NAME`
    #[arg(long, value_name = "NAME")]
    check: Vec<String>,
    /// Also run the tests marked `#[ignore]`
    #[arg(long)]
    include_ignored: bool,
    /// Print the output of tests that pass, too
    #[arg(long)]
    nocapture: bool,
    /// How many tests with processes run at once
    #[arg(long, default_value_t = WAITING_PER_CORE * cores())]
    waiting: usize,
    /// End a job that takes longer
    #[arg(long, default_value_t = 40)]
    minutes: u64,
    /// A line to print before the totals
    #[arg(long)]
    hint: Option<String>,
}

struct Job {
    name: String,
    program: PathBuf,
    folder: PathBuf,
    /// The tests of `program` to run, or the name of a check.
    words: Vec<String>,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Waiting,
    Computing,
    Check,
}

#[derive(Debug, Default, PartialEq)]
struct Totals {
    passed: usize,
    failed: Vec<String>,
    /// With their reasons.
    skipped: Vec<String>,
}

impl Arguments {
    fn selects(&self, name: &str) -> bool {
        let is_in = |words: &[String]| words.iter().any(|word| name.contains(word));
        let is_wanted = |words: &[String]| words.is_empty() || is_in(words);
        is_wanted(&self.only) && is_wanted(&self.filters) && !is_in(&self.skip)
    }

    /// Returns the jobs of a test program.
    fn jobs(&self, name: &str, program: &Path, folder: &Path) -> Vec<Job> {
        let ignored = if self.include_ignored { Vec::new() } else { list(program, &["--ignored"]) };
        let mut tests = list(program, &[]);
        tests.retain(|test| !ignored.contains(test) && self.selects(&format!("{name}::{test}")));
        let job = |name, words, kind| Job {
            name,
            program: program.into(),
            folder: folder.into(),
            words,
            kind,
        };
        let single = |test| job(format!("{name}::{test}"), vec![test], Kind::Waiting);
        if WAITING.contains(&name) || tests.is_empty() {
            return tests.into_iter().map(single).collect();
        }
        vec![job(name.to_string(), tests, Kind::Computing)]
    }
}

fn list(program: &Path, flags: &[&str]) -> Vec<String> {
    let listed =
        Command::new(program).arg("--list").args(flags).output().expect("it was just built");
    assert!(listed.status.success(), "{} cannot list its tests: {listed:?}", program.display());
    let text = String::from_utf8_lossy(&listed.stdout);
    text.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect()
}

/// Waits for a process, and ends it after `time`. macOS has no `timeout` command.
fn wait_at_most(mut child: Child, time: Duration) -> std::io::Result<ExitStatus> {
    let (pid, (sender, ended)) = (Pid::from_child(&child), sync_channel(1));
    skerry_base::time::spawn("job", move || sender.send(child.wait()));
    ended.recv_timeout(time).unwrap_or_else(|_| {
        // It may have ended just now.
        let _ = kill_process(pid, Signal::TERM);
        ended.recv().expect("the thread sends before it ends")
    })
}

impl Job {
    /// Returns whether the job succeeded, and its output.
    fn run(&self, arguments: &Arguments) -> std::io::Result<(bool, String)> {
        // Not a pipe, which a process that a test has left behind would keep open.
        let mut file = tempfile::tempfile()?;
        let mut command = Command::new("nice");
        command.args(["-n", if self.kind == Kind::Waiting { "0" } else { "10" }]);
        command.arg(&self.program).args(&self.words).current_dir(&self.folder);
        if self.kind != Kind::Check {
            command.args(["--exact", "--include-ignored"]);
            command.args(arguments.nocapture.then_some("--show-output"));
            command.env("CARGO_MANIFEST_DIR", &self.folder);
        }
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        let time = Duration::from_secs(60 * arguments.minutes);
        let (status, mut output) = (wait_at_most(command.spawn()?, time)?, Vec::new());
        file.rewind().and_then(|()| file.read_to_end(&mut output))?;
        Ok((status.success(), format!("{}{status}\n", String::from_utf8_lossy(&output))))
    }

    /// Prints a line for each test: its full name, program, folder and own name, separated by tabs.
    fn print_tests(&self) {
        let (program, folder) = (self.program.display(), self.folder.display());
        let prefix = self.name.split("::").next().unwrap_or_default();
        for test in self.words.iter().filter(|_| self.kind != Kind::Check) {
            println!("{prefix}::{test}\t{program}\t{folder}\t{test}");
        }
    }

    fn totals(&self, has_succeeded: bool, output: &str) -> Totals {
        let mut totals = Totals::default();
        let mut reasons: Vec<&str> =
            output.lines().filter_map(|it| it.strip_prefix(SKIPPED)).collect();
        reasons.dedup();
        let count = self.words.len();
        let has_all = self.kind == Kind::Check || output.contains(&format!("ok. {count} passed;"));
        if has_succeeded && has_all {
            if !reasons.is_empty() {
                totals.skipped.push(format!("{}: {}", self.name, reasons.join("; ")));
            }
        } else if self.kind == Kind::Computing {
            let output = output.replace(" - should panic ...", " ...");
            let has_passed = |test: &&String| output.contains(&format!("\ntest {test} ... ok\n"));
            let failed = self.words.iter().filter(|test| !has_passed(test));
            totals.failed.extend(failed.map(|test| format!("{}::{test}", self.name)));
        }
        // Also a program that fails after its last test.
        if !(has_succeeded && has_all) && totals.failed.is_empty() {
            totals.failed.push(self.name.clone());
        }
        totals.passed = count - totals.failed.len() - totals.skipped.len();
        totals
    }
}

/// Reads cargo's messages, and returns the jobs of the test programs among them and of the checks.
fn all_jobs(arguments: &Arguments) -> Vec<Job> {
    let mut jobs = Vec::new();
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let message: Value = serde_json::from_str(&line).unwrap_or_default();
        let texts = [&message["target"]["name"], &message["executable"], &message["manifest_path"]];
        if let [Some(name), Some(program), Some(manifest)] = texts.map(Value::as_str)
            && message["profile"]["test"] == true
        {
            let folder = Path::new(manifest).parent().expect("a manifest lies in a folder");
            jobs.extend(arguments.jobs(name, program.as_ref(), folder));
        }
    }
    let check = |name: &String| Job {
        name: format!("check::{name}"),
        program: ".ci/check".into(),
        folder: ".".into(),
        words: vec![name.clone()],
        kind: Kind::Check,
    };
    jobs.extend(arguments.check.iter().map(check).filter(|job| arguments.selects(&job.name)));
    jobs
}

/// Runs all jobs, and notes how many milliseconds each took.
fn run_all(arguments: &Arguments, mut jobs: Vec<Job>, times: &mut BTreeMap<String, u64>) -> Totals {
    // Workers take from the end. Without a time, the large tests of the first programs come first.
    let place = |job: &Job| WAITING.iter().rev().position(|name| job.name.starts_with(name));
    jobs.sort_by_key(|job| (times.get(&job.name).copied().unwrap_or(u64::MAX), place(job)));
    let (waiting, computing) = jobs.into_iter().partition(|job| job.kind == Kind::Waiting);
    let queues: [Mutex<Vec<Job>>; 2] = [waiting, computing].map(Mutex::new);
    let results = Mutex::new((Totals::default(), times));
    let work = |queue: &Mutex<Vec<Job>>| {
        let next = || queue.lock().expect("no holder panics").pop();
        while let Some(job) = next() {
            let watch = Stopwatch::start();
            let (has_succeeded, output) = job.run(arguments).expect("nice is installed");
            let (took, own) = (watch.elapsed(), job.totals(has_succeeded, &output));
            let (totals, times) = &mut *results.lock().expect("no holder panics");
            if arguments.nocapture || !own.failed.is_empty() {
                print!("{output}");
            }
            let verdict = match (own.failed.is_empty(), own.skipped.is_empty()) {
                (false, _) => "FAILED",
                (_, false) => "skipped",
                _ => "ok",
            };
            let count = if job.words.len() > 1 {
                format!(", {} tests", job.words.len())
            } else {
                String::new()
            };
            println!("{verdict:7} {:6.1} s  {}{count}", took.as_secs_f64(), job.name);
            times.insert(job.name, took.as_millis() as u64);
            totals.passed += own.passed;
            totals.failed.extend(own.failed);
            totals.skipped.extend(own.skipped);
        }
    };
    std::thread::scope(|scope| {
        for (queue, workers) in queues.iter().zip([arguments.waiting, cores()]) {
            (0..workers).for_each(|_| drop(scope.spawn(|| work(queue))));
        }
    });
    results.into_inner().expect("no holder panics").0
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let jobs = all_jobs(&arguments);
    if text_from_environment("LIST").is_some() {
        jobs.iter().for_each(Job::print_tests);
        return ExitCode::SUCCESS;
    }
    let is_empty = jobs.is_empty();
    let file =
        std::env::current_exe().expect("it knows its path").with_file_name("test-times.json");
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let mut times = serde_json::from_str(&text).unwrap_or_default();
    let Totals { passed, failed, skipped } = run_all(&arguments, jobs, &mut times);
    // The times only order the next run.
    let _ = std::fs::write(&file, serde_json::json!(times).to_string());

    println!();
    skipped.iter().for_each(|line| println!("skipped: {line}"));
    failed.iter().for_each(|name| println!("FAILED: {name}"));
    let is_ci = text_from_environment("CI").is_some_and(|value| value != "false" && value != "0");
    let is_skip_fatal = is_ci && !skipped.is_empty();
    if is_skip_fatal {
        println!("With CI set, nothing may be skipped.");
    }
    if is_empty {
        println!("No test of this tier has such a name.");
    }
    arguments.hint.iter().for_each(|hint| println!("{hint}"));
    println!("{passed} passed, {} failed, {} skipped", failed.len(), skipped.len());
    ExitCode::from(u8::from(is_empty || is_skip_fatal || !failed.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(
        kind: Kind,
        tests: &[&str],
        has_succeeded: bool,
        output: &str,
    ) -> (usize, String, String) {
        let words = tests.iter().map(ToString::to_string).collect();
        let job = Job { name: "p".into(), program: "".into(), folder: "".into(), words, kind };
        let Totals { passed, failed, skipped } = job.totals(has_succeeded, output);
        (passed, failed.join(" "), skipped.join(" "))
    }

    #[test]
    fn each_test_is_counted_once_and_none_passes_without_a_verdict() {
        let failed = |passed, names: &str| (passed, names.to_string(), String::new());
        let program =
            |has_succeeded, output| totals(Kind::Computing, &["a", "b"], has_succeeded, output);
        let both = "\ntest a ... ok\ntest b ... ok\ntest result: ok. 2 passed; 0 failed";
        assert_eq!(program(true, both), failed(2, ""));
        assert_eq!(program(false, both), failed(1, "p"), "it crashed at its end");
        assert_eq!(
            program(false, "\ntest a - should panic ... ok\ntest b ... FAILED\n"),
            failed(1, "p::b")
        );
        assert_eq!(program(true, "\ntest b ... ok\n"), failed(1, "p::a"), "a test called exit(0)");
        assert_eq!(
            totals(Kind::Waiting, &["a"], true, "test result: ok. 0 passed;"),
            failed(0, "p")
        );
        assert_eq!(totals(Kind::Check, &["a"], true, ""), failed(1, ""));
        assert_eq!(totals(Kind::Check, &["a"], false, ""), failed(0, "p"));
    }

    #[test]
    fn a_job_that_hangs_is_ended() {
        let succeeds = |seconds, time| {
            let child = Command::new("sleep").arg(seconds).spawn().unwrap();
            wait_at_most(child, time).unwrap().success()
        };
        assert!(succeeds("0", skerry_tests::wait::PATIENCE));
        assert!(!succeeds("600", Duration::ZERO));
    }

    #[test]
    fn filters_narrow_a_part() {
        let arguments =
            Arguments::parse_from("runner --only drills:: --skip full disks".split(' '));
        let names = ["drills::disks", "drills::nodes", "drills::full_disks", "processes::disks"];
        assert_eq!(names.map(|name| arguments.selects(name)), [true, false, false, false]);
    }

    #[test]
    fn a_test_that_could_not_run_is_named_with_its_reason() {
        let output = format!("\n{SKIPPED}Go: it is missing\ntest result: ok. 1 passed;");
        let skipped = (0, String::new(), "p: Go: it is missing".to_string());
        assert_eq!(totals(Kind::Waiting, &["a"], true, &output), skipped);
        assert_eq!(totals(Kind::Waiting, &["a"], false, &output), (0, "p".into(), String::new()));
    }
}
