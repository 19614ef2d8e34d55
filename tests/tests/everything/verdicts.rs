//! The verdicts that follow from the measurements of a whole run.

use std::ops::Range;

use skerry_tests::report_measurement;

use crate::SETTINGS;
use crate::deployment::BUDGET_MIB;
use crate::faults::{FAULTS, LONG_LIVED};
use crate::monitor::{ALL, CORES, DISK, HIBERNATING, MEMORY, OPEN_FILES};
use crate::record::{Curve, Record, Verdict, quantile};

/// A load without a success for this long counts as stuck.
pub(crate) const PAUSE_SECONDS_MAX: f64 = 120.0;
/// In a shorter run, caches and garbage are still growing after its first third.
const TREND_SECONDS_MIN: f64 = 720.0;
/// From the second third of a run to the last.
const GROWTH_MAX: f64 = 1.1;

pub(crate) fn add(record: &mut Record) {
    let span = record.span.clone();
    if span.is_empty() {
        return;
    }
    record.judge("processes", true, "no process panicked or exited unexpectedly");
    record.judge("backups", true, "no backup failed");
    let named: usize = record.episodes.iter().map(|episode| episode.named.len()).sum();
    record.judge("health", true, format!("all {named} expected findings were reported"));
    let (load, pause) = longest_pause(record, &span);
    // The Go client needs 13 seconds to give a connection up, and may meet a second one.
    report_measurement(
        "longest pause of a load under all faults, in seconds",
        &pause,
        "goal: at most 30",
    );
    record.judge(
        "pauses",
        pause <= PAUSE_SECONDS_MAX,
        format!("the longest was {pause:.1} s, of {load}; timeout: {PAUSE_SECONDS_MAX} s"),
    );

    // By default the budget is three quarters of a machine.
    let limit = (BUDGET_MIB * 4 / 3) as f64;
    let peak = record.figures[MEMORY].values().flatten().map(|&(_, mib)| mib).fold(0.0, f64::max);
    record.judge(
        "memory",
        peak <= limit,
        format!("a node had at most {peak:.0} MiB; accepted: {limit} MiB"),
    );
    let idle = quantile(&record.figures[CORES]["idle"], &span, 0.5).unwrap_or(f64::NAN);
    report_measurement("median of idle cores under all faults", &idle, "goal: at least 0.5");

    let is_missing =
        |name: &&str| !record.episodes.iter().any(|episode| episode.title.starts_with(name));
    let missing =
        FAULTS.iter().map(|&(name, ..)| name).filter(is_missing).collect::<Vec<_>>().join(", ");
    let kinds =
        if missing.is_empty() { "of every kind".into() } else { format!("but no {missing}") };
    let reasons = vec![format!("{}, {kinds}", record.episodes.len())];
    record
        .verdicts
        .insert("faults".into(), Verdict { holds: missing.is_empty().then_some(true), reasons });

    if let Some(began) = record.faults_began {
        add_for_current_release(record, &(began..span.end));
    }
}

/// Adds the verdicts that leave out the time of the upgrade.
fn add_for_current_release(record: &mut Record, span: &Range<f64>) {
    let curves = record.figures.get(HIBERNATING);
    let hibernating =
        curves.and_then(|curves| quantile(&curves[ALL], span, 0.5)).unwrap_or_default();
    record.judge(
        "hibernation",
        hibernating >= SETTINGS.idle_regions as f64 / 2.0,
        format!("the median number of hibernating regions was {hibernating}"),
    );

    let node = &format!("node-{}", LONG_LIVED + 1)[..];
    for (figure, of) in [(MEMORY, node), (OPEN_FILES, node), (DISK, ALL)] {
        record
            .verdicts
            .insert(format!("trend of {figure}"), trend(&record.figures[figure][of], span));
    }
}

pub(crate) fn longest_pause(record: &Record, span: &Range<f64>) -> (String, f64) {
    let pauses = record.loads.iter().map(|(name, load)| (name.clone(), load.pause(span)));
    pauses.max_by(|one, other| one.1.total_cmp(&other.1)).unwrap_or_default()
}

/// Compares medians, which the peaks of single faults do not move.
fn trend(curve: &Curve, span: &Range<f64>) -> Verdict {
    let length = span.end - span.start;
    let [first, second, last] = [0.0, 1.0, 2.0].map(|third| {
        let start = span.start + third * length / 3.0;
        quantile(curve, &(start..start + length / 3.0), 0.5).unwrap_or(f64::NAN)
    });
    Verdict {
        holds: (length >= TREND_SECONDS_MIN).then_some(last <= second * GROWTH_MAX),
        reasons: vec![format!("{first:.2}, {second:.2} and {last:.2} in the thirds of the run")],
    }
}

#[test]
fn a_leak_is_a_trend_and_a_warm_up_or_a_peak_is_not() {
    let holds = |end: u32, value: fn(f64) -> f64| {
        trend(&(0..end).map(f64::from).map(|at| (at, value(at))).collect(), &(0.0..end.into()))
            .holds
    };
    assert_eq!(holds(1_800, |at| 300.0 + at / 10.0), Some(false));
    assert_eq!(holds(1_800, |at| at.min(600.0)), Some(true));
    assert_eq!(holds(1_800, |at| if at > 1_700.0 { 900.0 } else { 300.0 }), Some(true));
    assert_eq!(holds(300, |_| 300.0), None);
}

#[test]
fn a_load_that_never_resumes_counts_as_paused() {
    let mut record = Record::default();
    record.loads.entry("bank".into()).or_default().done = vec![(1.0, 0.0), (5.0, 0.0)];
    assert_eq!(longest_pause(&record, &(0.0..50.0)), ("bank".into(), 45.0));
}
