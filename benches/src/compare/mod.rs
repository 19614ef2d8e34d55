//! `make bench WHAT=compare`: compares Skerry with etcd, in one run on this machine.
//!
//! 1. A busy machine is refused ([`machine`]), because its results would be unreliable.
//! 2. Each round runs every job of the [`plan`] once on fresh servers, alternating between the systems. The bare disk
//!    and plain RocksDB are measured before and after ([`references`]). If those differ too much, the round is not
//!    counted.
//! 3. Then come the sweeps for the charts, and the scenarios, which run their own trials. The transfers are last. They
//!    audit their balances, so a failure of theirs fails the run.
//! 4. The [`results`] are saved after each step. The file name ends in `.partial` until the run completes, so it never
//!    replaces a complete run. Only complete runs feed the page ([`crate::page`]).
//!
//! All load comes from `skerry-benches` subprocesses. An interrupt is forwarded to the running one, which stops its
//! servers. Only that job is lost: the round still takes its final references, and the results so far are kept. If this
//! process is killed, the subprocess dies with it (`skerry-benches guarded`).

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use skerry_base::time::{Clock, SystemClock};
use skerry_tests::wait::sleep_for;

use self::plan::Job;
use self::references::References;
use self::results::{Results, Round, Sample, Scenario, Sweep};

pub mod machine;
pub mod plan;
pub mod references;
pub mod results;

/// Errors are messages for the user.
pub type Result<T> = std::result::Result<T, String>;

/// Polling interval while waiting for a subprocess.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long an interrupted subprocess may take to stop its servers before it is killed, along with them.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
pub struct Options {
    /// The binary `skerry`.
    pub skerry: PathBuf,
    /// The binary `skerry-benches`, which generates the load for all systems.
    pub driver: PathBuf,
    /// An earlier build of `skerry` to compare with.
    pub before: Option<PathBuf>,
    /// Where servers and references keep their data.
    pub scratch: PathBuf,
    /// Where results go.
    pub results: PathBuf,
    /// How often each job is run.
    pub rounds: usize,
    /// The number of regions, for jobs that do not have their own.
    pub regions: u64,
    /// The duration of each workload.
    pub seconds: u32,
    /// Measures even on a busy machine, and marks the results.
    pub is_forced: bool,
    /// Only jobs and scenarios whose name contains one of these; all, if there are none.
    pub only: Vec<String>,
    /// Set when the user interrupts the run.
    pub is_interrupted: Arc<AtomicBool>,
}

impl Options {
    fn wants(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|part| name.contains(part.as_str()))
    }

    fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.is_interrupted() { Err("interrupted".to_string()) } else { Ok(()) }
    }

    /// The path for incomplete results.
    fn partial(&self) -> PathBuf {
        let mut path = self.results.clone().into_os_string();
        path.push(".partial");
        path.into()
    }
}

/// Runs the comparison, saves the results and returns them.
pub fn run(options: &Options) -> Result<Results> {
    let clock = SystemClock;
    let began = clock.monotonic();
    let mut results = Results::begin(machine::describe(&options.skerry)?);

    let samples_max = if options.is_forced { 1 } else { machine::SAMPLES_MAX };
    if let Err(reason) = machine::wait_until_quiet(&options.scratch, samples_max) {
        if !options.is_forced {
            return Err(format!("{reason}; --force measures anyway and marks the results"));
        }
        results.doubts.push(reason);
    }

    let result = steps(options, &mut results);
    results.minutes = ((clock.monotonic() - began).as_secs_f64() / 6.0).round() / 10.0;
    results.is_complete = result.is_ok();

    let partial = options.partial();
    results.save(&partial)?;
    result.map_err(|reason| format!("{reason}; partial results are in {}", partial.display()))?;
    std::fs::rename(&partial, &options.results)
        .map_err(|error| format!("{}: {error}", options.results.display()))?;

    Ok(results)
}

/// Runs the rounds, sweeps and scenarios, up to the first error.
fn steps(options: &Options, results: &mut Results) -> Result<()> {
    let mut absent: Vec<_> =
        options.before.is_none().then(|| plan::BEFORE.to_string()).into_iter().collect();
    if plan::jobs().iter().any(|job| options.wants(job.name)) {
        for number in 1..=options.rounds {
            print_progress(&format!("round {number} of {}", options.rounds));
            round(options, results, &mut absent)?;
            results.save(&options.partial())?;
        }
        check_steady(results, options)?;
    }
    sweeps(options, results, &absent)?;
    results.save(&options.partial())?;
    scenarios(options, results, &absent)?;
    transfers(options, results)
}

/// Runs every job once, measuring the references before and after.
fn round(options: &Options, results: &mut Results, absent: &mut Vec<String>) -> Result<()> {
    let before = References::take(&options.scratch)?;

    let mut samples = Vec::new();
    for job in plan::jobs().iter().filter(|job| options.wants(job.name)) {
        if options.is_interrupted() {
            break;
        }
        if absent.iter().any(|system| system == job.system) {
            continue;
        }
        match load(options, job, &[]) {
            Ok(found) => samples.extend(found.into_iter().map(|sample| (job, sample))),
            // An interrupt is not a failure of the job.
            Err(_) if options.is_interrupted() => {}
            Err(reason) => note_failure(results, absent, job, &reason),
        }
    }

    let after = References::take(&options.scratch)?;
    let round = Round { before, after };
    let is_counted = round.is_steady();
    if !is_counted {
        print_progress(&format!("this round does not count: {}", round.difference()));
    }

    for (job, sample) in samples {
        results.add(job.name, job.system, sample, is_counted);
    }
    results.rounds.push(round);
    options.check_interrupt()
}

/// Records a failed job. A system that is not installed is skipped from now on; other jobs run again next round.
fn note_failure(results: &mut Results, absent: &mut Vec<String>, job: &Job, reason: &str) {
    print_progress(&format!("{} on {}: {reason}", job.name, job.system));
    let line = format!("{} on {}: {reason}", job.name, job.system);
    if !results.failures.contains(&line) {
        results.failures.push(line);
    }
    if reason.contains("apt-get install") {
        absent.push(job.system.to_string());
    }
}

/// Fails unless most rounds were steady. With `--force`, marks the results instead.
fn check_steady(results: &mut Results, options: &Options) -> Result<()> {
    let steady = results.rounds.iter().filter(|round| round.is_steady()).count();
    if 2 * steady > results.rounds.len() {
        return Ok(());
    }

    let reason = format!(
        "in {} of {} rounds the references before and after differ by more than {:.0}%",
        results.rounds.len() - steady,
        results.rounds.len(),
        100.0 * results::STEADY_MAX
    );
    if !options.is_forced {
        return Err(format!("{reason}: the machine is not quiet, there is nothing to report"));
    }

    results.doubts.push(reason);
    // With so few steady rounds, count the others too.
    for measurement in &mut results.measurements {
        measurement.count_all();
    }
    Ok(())
}

fn sweeps(options: &Options, results: &mut Results, absent: &[String]) -> Result<()> {
    for (name, job, flag, values) in plan::sweeps() {
        if !options.wants(name) || absent.iter().any(|system| system == job.system) {
            continue;
        }

        let mut points = Vec::new();
        for value in values {
            if options.is_interrupted() {
                break;
            }
            let text = value.to_string();
            match load(options, &job, &[flag, &text]) {
                Ok(mut found) if !found.is_empty() => points.push((*value as f64, found.remove(0))),
                Ok(_) => {}
                Err(_) if options.is_interrupted() => {}
                Err(reason) => {
                    let failure = format!("{name} at {value} on {}: {reason}", job.system);
                    print_progress(&failure);
                    results.failures.push(failure);
                }
            }
        }

        let system = job.system.to_string();
        results.sweeps.push(Sweep { name: name.to_string(), system, points });
        options.check_interrupt()?;
    }

    Ok(())
}

fn scenarios(options: &Options, results: &mut Results, absent: &[String]) -> Result<()> {
    for job in plan::scenarios() {
        if !options.wants(job.name) || absent.iter().any(|system| system == job.system) {
            continue;
        }
        options.check_interrupt()?;

        match scenario(options, &job, &[]) {
            Ok(scenario) => results.scenarios.push(scenario),
            Err(_) if options.is_interrupted() => {}
            Err(reason) => {
                print_progress(&format!("{} on {}: {reason}", job.name, job.system));
                results.failures.push(format!("{} on {}: {reason}", job.name, job.system));
            }
        }
        results.save(&options.partial())?;
    }

    options.check_interrupt()
}

/// Runs the transfers, with one window of each load for each round of the run. Stops at the first failure.
fn transfers(options: &Options, results: &mut Results) -> Result<()> {
    let trials = format!("--trials={}", options.rounds);
    let seconds = format!("--seconds={}", options.seconds);
    let words = ["transfers", "--compare-etcd", "--clients=256", &trials, &seconds];

    for job in plan::transfers().iter().filter(|job| options.wants(job.name)) {
        let found = scenario(options, job, &words);
        options.check_interrupt()?;
        results.scenarios.push(found.map_err(|reason| format!("{}: {reason}", job.name))?);
        results.save(&options.partial())?;
    }
    Ok(())
}

/// Runs a scenario. The arguments `first` come before those of the job.
fn scenario(options: &Options, job: &Job, first: &[&str]) -> Result<Scenario> {
    let found = run_bench(options, job, &[&["scenario"], first, job.words].concat())?;
    serde_json::from_value(found).map_err(|error| error.to_string())
}

/// Runs the workloads of a job.
fn load(options: &Options, job: &Job, more: &[&str]) -> Result<Vec<Sample>> {
    let seconds = options.seconds.to_string();
    let words = [&["load"], job.words, more, &["--warm-up", "1", "--duration", &seconds]].concat();
    let mut found = run_bench(options, job, &words)?;
    let samples: Vec<Sample> =
        serde_json::from_value(found["results"].take()).map_err(|error| error.to_string())?;

    let regions = job.regions(options.regions);
    samples.into_iter().map(|sample| sample.confirm_regions(regions)).collect()
}

/// Runs a subcommand of the driver and returns its JSON output.
fn run_bench(options: &Options, job: &Job, words: &[&str]) -> Result<Value> {
    print_progress(&format!("{} on {}", job.name, job.system));
    let failed = |error: std::io::Error| format!("{}: {error}", options.driver.display());

    // Use files: pipes could fill up, since they are not read until the child exits.
    let file = || tempfile::tempfile_in(&options.scratch).map_err(failed);
    let mut stdout = file()?;
    let mut stderr = file()?;

    let system_flags = match &options.before {
        Some(program) if job.system == plan::BEFORE => {
            vec!["--program".as_ref(), program.as_os_str()]
        }
        _ if job.system == "etcd" => vec!["--etcd".as_ref()],
        _ => vec!["--program".as_ref(), options.skerry.as_os_str()],
    };
    let mut child = Command::new(&options.driver)
        .arg("guarded")
        .arg(std::process::id().to_string())
        .arg("--")
        .arg(&options.driver)
        .args(words)
        .args(system_flags)
        .args(job.regions(options.regions).map(|count| format!("--regions={count}")))
        .args(["--json", "--scratch"])
        .arg(&options.scratch)
        .stdin(Stdio::null())
        .stdout(stdout.try_clone().map_err(failed)?)
        .stderr(stderr.try_clone().map_err(failed)?)
        .spawn()
        .map_err(failed)?;

    let status = wait_for_exit(&mut child, options).map_err(failed)?;
    if !status.success() {
        let log = read_output(&mut stderr).map_err(failed)?;
        let error = log.lines().rev().find_map(|line| line.strip_prefix("skerry-benches: "));
        let last = log.lines().last().unwrap_or("no output");
        return Err(error.unwrap_or(last).to_string());
    }

    let found = read_output(&mut stdout).map_err(failed)?;
    serde_json::from_str(&found).map_err(|error| format!("its output: {error}"))
}

fn read_output(file: &mut File) -> std::io::Result<String> {
    let mut text = String::new();
    file.rewind()?;
    file.read_to_string(&mut text)?;
    Ok(text)
}

/// Waits for the child to exit. Forwards an interrupt, because a signal sent to our pid does not reach the child.
fn wait_for_exit(child: &mut Child, options: &Options) -> std::io::Result<ExitStatus> {
    let clock = SystemClock;
    let mut asked = None;

    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }

        match asked {
            None if options.is_interrupted() => {
                let id = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
                kill_process(id.expect("a child has a positive number"), Signal::INT)?;
                asked = Some(clock.monotonic());
            }
            Some(asked) if clock.monotonic() - asked > STOP_TIME_MAX => child.kill()?,
            _ => {}
        }
        sleep_for(POLL_INTERVAL);
    }
}

/// Prints progress.
fn print_progress(line: &str) {
    eprintln!("compare: {line}");
}

/// The newest results in a directory, if there are any.
pub fn newest(directory: &Path) -> Result<Option<Results>> {
    let listed = std::fs::read_dir(directory)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let paths = listed.filter_map(|entry| Some(entry.ok()?.path()));
    let is_one = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.starts_with("compare-") && name.ends_with(".json")
    };
    // The names contain dates, so the greatest is the newest.
    paths.filter(is_one).max().map(|path| Results::load(&path)).transpose()
}
