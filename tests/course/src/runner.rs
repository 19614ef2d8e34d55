//! Compiles labs, and runs each in a process of its own, so that a crash or an endless loop fails only that lab.
//!
//! The sources of the clone or of a copy are mirrored to `target/labs/source` and compiled there. All copies therefore
//! share one incremental build, and a new one compiles only the crates that its changes affect.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Error, Result};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, iter, thread};

use crate::catalog::Lab;
use crate::sources::Sources;

/// After this time per seed, a lab is assumed to be in an endless loop.
const TIMEOUT: Duration = Duration::from_secs(180);
/// How much of a failure's message is printed. Its log has the rest.
const MESSAGE_LINES_MAX: usize = 25;
/// What can follow the message of a panic. A simulated lab panics a second time while its timeline is recorded.
const MESSAGE_ENDS: [&str; 4] = ["\nnote: run with", "\nthread '", "\ntimeline: ", "\nfailures:"];

/// A lab that has failed.
pub(crate) struct Failure {
    lab: Lab,
    /// Its name with its module, such as `store_2b::test_basic_2b`.
    test: String,
    log: PathBuf,
    output: String,
}

impl Failure {
    /// Returns the location and message of the first panic, or else the last line of output.
    fn message(&self) -> &str {
        let Some((_, panic)) = self.output.split_once("panicked at ") else {
            return self.output.lines().last().unwrap_or_default();
        };
        let end = MESSAGE_ENDS.iter().filter_map(|end| panic.find(end)).min();
        panic[..end.unwrap_or(panic.len())].trim_end()
    }

    /// Returns one line about the cause.
    fn summary(&self) -> &str {
        self.message().lines().take(2).last().unwrap_or_default()
    }

    /// Prints what was expected, and how to see the run.
    pub(crate) fn explain(&self) {
        let Lab { course_name, name, .. } = self.lab;
        println!("\n{course_name} failed:");
        for line in self.message().lines().take(MESSAGE_LINES_MAX) {
            println!("    {line:.500}");
        }
        if self.message().contains("`left == right`") {
            println!("    (left is the actual value, right the expected one)");
        }

        let module = self.test.split("::").next().unwrap_or_default();
        println!("test:     {name} in tests/labs/{module}.rs");
        println!("output:   {}", self.log.display());
        for line in self.output.lines().filter(|line| line.starts_with("timeline: ")) {
            println!("{line}");
        }
        println!("rerun:    make lab P={course_name}");
        if module.starts_with("store_") {
            println!("trace:    make lab P={course_name} LAB_TRACE=1");
        }
    }
}

/// Has exclusive use of the directory in which labs are built.
pub(crate) struct Runner {
    target: PathBuf,
    _lock: File,
}

impl Runner {
    /// Waits until no other run uses the directory.
    pub(crate) fn open() -> Result<Runner> {
        let target = std::path::absolute(variable("CARGO_TARGET_DIR").unwrap_or("target".into()))?;
        fs::create_dir_all(target.join("labs/logs"))?;
        let lock = File::create(target.join("labs/lock"))?;
        if lock.try_lock().is_err() {
            println!("Waiting for another run of labs to finish");
            lock.lock()?;
        }
        Ok(Runner { target, _lock: lock })
    }

    /// Runs labs on all cores, and prints each result as it arrives. Returns the failures, sorted by name.
    pub(crate) fn run(
        &self,
        sources: &Sources,
        labs: &[Lab],
        cargo_flags: &[&str],
    ) -> Result<Vec<Failure>> {
        let binary = self.compile(sources, labs, cargo_flags)?;
        let listing = Command::new(&binary).arg("--list").stderr(Stdio::inherit()).output()?;
        let listing = String::from_utf8_lossy(&listing.stdout);

        let next = AtomicUsize::new(0);
        let work = || -> Result<Vec<Failure>> {
            let mut failures = Vec::new();
            while let Some(lab) = labs.get(next.fetch_add(1, Ordering::Relaxed)) {
                failures.extend(self.run_lab(&binary, *lab, find_test(&listing, lab)?)?);
            }
            Ok(failures)
        };

        let cores = thread::available_parallelism()?.get();
        thread::scope(|scope| {
            let workers: Vec<_> = iter::repeat_with(|| scope.spawn(work)).take(cores).collect();
            let mut failures = Vec::new();
            for worker in workers {
                failures.extend(worker.join().expect("a worker does not panic")?);
            }
            failures.sort_by_key(|failure| failure.lab.name);
            Ok(failures)
        })
    }

    /// Returns the file with the output of a lab's last run.
    pub(crate) fn log(&self, lab: &Lab) -> PathBuf {
        self.target.join(format!("labs/logs/{}.log", lab.name))
    }

    /// Compiles what these labs need, and returns the test binary.
    fn compile(&self, sources: &Sources, labs: &[Lab], cargo_flags: &[&str]) -> Result<PathBuf> {
        let mirror = self.target.join("labs/source");
        sources.write(&mirror)?;

        // Cargo runs in the clone. In the mirror it would add up the flags of both, and compile all dependencies again.
        let features: BTreeSet<&str> = labs.iter().filter_map(Lab::feature).collect();
        let output = Command::new("cargo")
            .args(["test", "--locked", "--no-run", "--test=project"])
            .args(features.iter().map(|feature| format!("--features={feature}")))
            .args([
                "--config=tests/course/profile.toml",
                "--message-format=json-render-diagnostics",
            ])
            .args(cargo_flags)
            .arg("--manifest-path")
            .arg(mirror.join("tests/course/project/Cargo.toml"))
            .arg("--target-dir")
            .arg(&self.target)
            .stderr(Stdio::inherit())
            .output()?;

        let messages = String::from_utf8_lossy(&output.stdout);
        let executable = messages.rsplit_once(r#""executable":""#);
        match executable.and_then(|(_, rest)| rest.split_once('"')) {
            Some((path, _)) if output.status.success() => Ok(path.into()),
            _ => Err(Error::other("The code does not compile, so no lab was run.")),
        }
    }

    /// Runs one lab, and prints its result.
    fn run_lab(&self, binary: &Path, lab: Lab, test: &str) -> Result<Option<Failure>> {
        let log = self.log(&lab);
        let output = run_test(binary, test, &log)?;
        if variable("LAB_TRACE").is_some() {
            println!("{output}");
        }

        // The exit status would also count an ignored test, or a call of `exit(0)`, as a pass.
        if output.contains("test result: ok. 1 passed") {
            println!("PASS  {}", lab.course_name);
            return Ok(None);
        }
        let failure = Failure { lab, test: test.to_string(), log, output };
        println!("FAIL  {:<40} {:.100}", lab.course_name, failure.summary());
        Ok(Some(failure))
    }
}

/// Finds the full name of a lab in a binary's list of tests.
fn find_test<'a>(listing: &'a str, lab: &Lab) -> Result<&'a str> {
    let mut tests = listing.lines().filter_map(|line| line.strip_suffix(": test"));
    tests
        .find(|test| test.rsplit("::").next() == Some(lab.name))
        .ok_or_else(|| Error::other(format!("{} is missing from tests/labs", lab.name)))
}

/// Runs a test until it ends or times out. Returns its output, which is also left in `log`.
fn run_test(binary: &Path, test: &str, log: &Path) -> Result<String> {
    let seeds: u32 = variable("LAB_SEEDS").and_then(|seeds| seeds.parse().ok()).unwrap_or(1);
    let deadline = Instant::now() + TIMEOUT * seeds;
    let file = File::create(log)?;
    let mut child = Command::new(binary)
        .args([test, "--exact", "--nocapture", "--quiet"])
        .stdout(file.try_clone()?)
        .stderr(file)
        .spawn()?;

    let mut timeout_note = "";
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            timeout_note = "\ntimed out: look for an endless loop or a deadlock";
        }
        thread::sleep(Duration::from_millis(10));
    }

    // The compiler names the files of the labs by their path from the manifest.
    let output = String::from_utf8_lossy(&fs::read(log)?).replace("course/project/../../", "");
    Ok(output + timeout_note)
}

/// Returns an environment variable, unless it is unset or empty.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::select_labs;

    #[test]
    fn a_repeated_panic_is_explained_once() -> Result<()> {
        let panic = "\nthread 'lab' panicked at ready.rs:1:1:\nno leader\n";
        let failure = Failure {
            lab: select_labs("2b")?[0],
            test: String::new(),
            log: PathBuf::new(),
            output: format!("{panic}{panic}timeline: lab.html\n\nfailures:\n"),
        };
        assert_eq!(failure.message(), "ready.rs:1:1:\nno leader");
        assert_eq!(failure.summary(), "no leader");
        Ok(())
    }
}
