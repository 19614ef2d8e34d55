//! The observations of all threads of the drill. Times are in seconds since the drill started.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skerry_base::time::{SystemClock, now_seconds, spawn};
use skerry_tests::wait::{Stopwatch, sleep_for};

use crate::SETTINGS;

/// Of a bad verdict.
const REASONS_MAX: usize = 8;

/// Times and values.
pub(crate) type Curve = Vec<(f64, f64)>;

#[derive(Default)]
pub(crate) struct Record {
    /// The time of the upgrade and the faults.
    pub(crate) span: Range<f64>,
    pub(crate) faults_began: Option<f64>,
    /// The phases so far. The last is the current one.
    pub(crate) phases: Vec<&'static str>,
    pub(crate) loads: BTreeMap<String, Operations>,
    /// By figure, and then by what was measured.
    pub(crate) figures: BTreeMap<&'static str, BTreeMap<String, Curve>>,
    /// Each title that `health` has had, and when.
    pub(crate) findings: BTreeMap<String, Vec<f64>>,
    pub(crate) episodes: Vec<Episode>,
    pub(crate) verdicts: BTreeMap<String, Verdict>,
    /// The tables in which the drill has flipped a bit: the names of the node and of the file.
    pub(crate) flipped: Vec<(String, String)>,
    pub(crate) are_faults_over: bool,
    pub(crate) are_loads_over: bool,
}

#[derive(Default)]
pub(crate) struct Operations {
    /// When the first was sent. Some loads begin only after the upgrade.
    pub(crate) began: f64,
    /// When each has ended, and its milliseconds.
    pub(crate) done: Curve,
    pub(crate) failed: Vec<f64>,
}

/// One fault, up to its repair.
#[derive(Clone)]
pub(crate) struct Episode {
    pub(crate) title: String,
    pub(crate) span: Range<f64>,
    /// What `health` has reported, and when.
    pub(crate) named: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Verdict {
    /// `None` if this run cannot show it.
    pub(crate) holds: Option<bool>,
    pub(crate) reasons: Vec<String>,
}

impl Verdict {
    pub(crate) fn word(&self) -> &'static str {
        self.holds.map_or("unjudged", |holds| if holds { "good" } else { "BAD" })
    }
}

impl Operations {
    /// Returns the longest time in `span` without a success.
    pub(crate) fn pause(&self, span: &Range<f64>) -> f64 {
        let ends = self.done.iter().map(|&(time, _)| time).filter(|at| span.contains(at));
        let ends = ends.chain([span.end]);
        ends.fold((span.start.max(self.began), 0.0), |(last, most), at| {
            (at, f64::max(most, at - last))
        })
        .1
    }
}

impl Record {
    /// A bad verdict stays bad.
    pub(crate) fn judge(&mut self, name: &str, holds: bool, reason: impl Into<String>) {
        let verdict = self.verdicts.entry(name.into()).or_default();
        let reason = reason.into();
        if verdict.holds != Some(false) {
            *verdict = Verdict { holds: Some(holds), reasons: Vec::new() };
        } else if holds || verdict.reasons.len() == REASONS_MAX || verdict.reasons.contains(&reason)
        {
            return;
        }
        if !holds {
            progress(format!("BAD: {name}: {reason}"));
        }
        verdict.reasons.push(reason);
    }

    pub(crate) fn phase(&self) -> &'static str {
        self.phases.last().expect("the drill has begun")
    }

    pub(crate) fn is_good(&self) -> bool {
        self.verdicts.values().all(|verdict| verdict.holds != Some(false))
    }

    pub(crate) fn count(&mut self, load: &str, is_done: bool, seconds: f64) {
        let operations = self
            .loads
            .entry(load.into())
            .or_insert_with(|| Operations { began: now() - seconds, ..Operations::default() });
        if is_done {
            operations.done.push((now(), seconds * 1e3))
        } else {
            operations.failed.push(now())
        }
    }

    pub(crate) fn measure(&mut self, figure: &'static str, of: &str, value: f64) {
        self.figures.entry(figure).or_default().entry(of.into()).or_default().push((now(), value));
    }
}

pub(crate) fn record() -> MutexGuard<'static, Record> {
    static RECORD: LazyLock<Mutex<Record>> = LazyLock::new(Mutex::default);
    RECORD.lock()
}

pub(crate) fn begin_phase(name: &'static str) {
    progress(format!("phase: {name}"));
    record().phases.push(name);
}

/// Prints a line, and adds it to `drill.log`. It has the time of day in UTC, like the logs of the nodes.
pub(crate) fn progress(text: impl Display) {
    let seconds = now_seconds(&SystemClock);
    let time = format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    let line = format!("{time} {:5.0} s  {text}\n", now());
    print!("{line}");
    append_to_log("drill", &line);
}

pub(crate) fn append_to_log(name: &str, text: &str) {
    let path = SETTINGS.directory.join(format!("{name}.log"));
    let file = File::options().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).expect("the directory is writable");
}

pub(crate) fn now() -> f64 {
    static CLOCK: LazyLock<Stopwatch> = LazyLock::new(Stopwatch::start);
    CLOCK.elapsed().as_secs_f64()
}

pub(crate) fn sleep(seconds: f64) {
    sleep_for(Duration::from_secs_f64(seconds.max(0.0)));
}

/// Polls for at most `seconds`, and seldom: many probes start a process.
pub(crate) fn within(seconds: f64, mut holds: impl FnMut() -> bool) -> bool {
    let began = now();
    while !holds() {
        if now() - began > seconds {
            return false;
        }
        sleep(f64::min(0.1 + (now() - began) / 4.0, 1.0));
    }
    true
}

/// Turns a panic into a bad verdict, so that there is a report.
pub(crate) fn attempt<T>(verdict: &str, step: impl FnOnce() -> T) -> Option<T> {
    let outcome = catch_unwind(AssertUnwindSafe(step));
    if let Err(panic) = &outcome {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref().copied()).unwrap_or("a panic");
        record().judge(verdict, false, format!("{text:.600}"));
    }
    outcome.ok()
}

pub(crate) fn background<T: Send + 'static>(
    verdict: &'static str,
    step: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<Option<T>> {
    spawn(verdict, move || attempt(verdict, step))
}

/// Returns a quantile of the values in `span`, if there are any.
pub(crate) fn quantile(curve: &Curve, span: &Range<f64>, part: f64) -> Option<f64> {
    let mut values: Vec<_> = during(curve, span).iter().map(|&(_, value)| value).collect();
    values.sort_by(f64::total_cmp);
    Some(values[(values.len().checked_sub(1)? as f64 * part).round() as usize])
}

pub(crate) fn during<'a>(curve: &'a Curve, span: &Range<f64>) -> &'a [(f64, f64)] {
    let index_of = |time| curve.partition_point(|&(point_time, _)| point_time < time);
    &curve[index_of(span.start)..index_of(span.end)]
}
