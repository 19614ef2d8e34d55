//! The text of `skerry ctl top`, from the scheduler's `/page/overview` and `/page/activity`. Empty sections are left
//! out, so that a healthy cluster fits on a small screen.

use std::time::Duration;

use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Text};
use skerry_base::size::format_size;
use skerry_scheduler::api::responses::{FinishedOperatorInfo, OperatorInfo};
use skerry_scheduler::api::web_ui::responses::{
    ActivityResponse, HotKeyRow, MachineRow, MemberRow, OperatorsSection, Overview, SlowRequestRow,
    StoreRow,
};
use skerry_scheduler::health::{FindingLevel, SuggestedCommand};
use skerry_scheduler::state::activity::Sample;

use crate::ctl::output::text_row;
use crate::output::text::table;

/// The most rows of operators, hot keys and slow requests.
const ROWS_MAX: usize = 5;
/// Characters of a line of history.
const HISTORY_WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

type Lines = Vec<Line<'static>>;

pub(super) fn report(overview: &Overview, activity: &ActivityResponse) -> Text<'static> {
    let now_ms = overview.now_ms;
    let sections = [
        findings(overview),
        stores(overview),
        machines(overview),
        rates(activity, now_ms),
        operators(&overview.operators, now_ms),
        hot_keys(activity),
        slow_requests(activity, now_ms),
        summary(overview, now_ms),
    ];
    let sections: Vec<Lines> = sections.into_iter().filter(|lines| !lines.is_empty()).collect();
    sections.join(&Line::default()).into()
}

fn findings(overview: &Overview) -> Lines {
    let mut lines = Lines::new();
    for finding in &overview.findings {
        let colour = if finding.level == FindingLevel::Fault { Color::Red } else { Color::Yellow };
        lines.push(finding.title.clone().fg(colour).bold().into());
        lines.push(format!("  {}", finding.advice).into());
        if let Some(SuggestedCommand { purpose, words }) = &finding.command {
            lines.push(format!("  {purpose}: skerry ctl {words}").into());
        }
    }
    if lines.is_empty() {
        lines.push("All is well".green().bold().into());
    }
    lines
}

fn stores(overview: &Overview) -> Lines {
    let row = |store: &StoreRow| {
        let state = match (store.state.clone(), store.silent_seconds) {
            (state, None) => state,
            (state, Some(seconds)) => format!("{state} for {seconds} s"),
        };
        let counts = [store.replicas, store.leaders].map(|count| count.to_string());
        let sizes = [store.read_bytes, store.written_bytes, store.available].map(format_size);
        [&[store.id.to_string(), store.address.clone(), state][..], &counts, &sizes].concat()
    };
    let heading =
        ["store", "address", "state", "replicas", "leaders", "read/s", "written/s", "free"];
    table_lines(&heading, overview.stores.iter().map(row))
}

fn machines(overview: &Overview) -> Lines {
    let row = |machine: &MachineRow| {
        let usage = machine.usage.as_ref()?;
        Some(vec![
            machine.host.clone(),
            usage.version.clone(),
            humantime::format_duration(Duration::from_secs(usage.uptime_seconds)).to_string(),
            format!("{:.2} of {}", usage.used_cores, usage.cores),
            format_size(usage.resident_bytes),
            machine.runs.join(", "),
        ])
    };
    let heading = ["machine", "version", "uptime", "cores", "memory", "runs"];
    table_lines(&heading, overview.machines.iter().filter_map(row))
}

fn rates(activity: &ActivityResponse, now_ms: u64) -> Lines {
    let samples = &activity.samples;
    // The newest sample is up to two steps old. An older one means that the reports have stopped.
    let is_recent =
        |sample: &&Sample| now_ms.saturating_sub(sample.at_ms) < 3_000 * activity.step_seconds;
    let Some(latest) = samples.last().filter(is_recent) else { return Lines::new() };
    let row = |kind: &str, count: fn(&Sample) -> f64, bytes: f64, median, p99| {
        let counts: Vec<f64> = samples.iter().map(count).collect();
        let rate = format!("{:.0}", count(latest));
        vec![
            kind.into(),
            rate,
            format_size(bytes as u64),
            format_millis(median),
            format_millis(p99),
            sparkline(&counts),
        ]
    };
    let rows = [
        row("reads", |it| it.reads, latest.read_bytes, latest.read_p50_us, latest.read_p99_us),
        row(
            "writes",
            |it| it.writes,
            latest.written_bytes,
            latest.write_p50_us,
            latest.write_p99_us,
        ),
    ];
    table_lines(
        &["requests", "per second", "bytes/s", "median", "p99", "history"],
        rows.into_iter(),
    )
}

fn operators(operators: &OperatorsSection, now_ms: u64) -> Lines {
    let row = |(it, state): (&OperatorInfo, String)| {
        vec![it.desc.clone(), it.region_id.to_string(), state, it.why.clone()]
    };
    let running =
        operators.running.iter().map(|it| (it, format!("{} of {} steps", it.done, it.steps.len())));
    let ending =
        |it: &FinishedOperatorInfo| format!("{}, {}", it.ending, format_age(it.ended_ms, now_ms));
    let all = running.chain(operators.ended.iter().map(|it| (&it.operator, ending(it))));
    table_lines(&["operator", "region", "state", "because"], all.take(ROWS_MAX).map(row))
}

fn hot_keys(activity: &ActivityResponse) -> Lines {
    let row = |hot: &HotKeyRow| {
        let [reads, writes] = [hot.reads, hot.writes].map(|rate| format!("{rate:.0}"));
        vec![
            format_key(hot.key.as_deref()),
            hot.region.to_string(),
            hot.store.to_string(),
            reads,
            writes,
        ]
    };
    let rows = activity.hot_keys.iter().take(ROWS_MAX).map(row);
    table_lines(&["hot key", "region", "store", "reads/s", "writes/s"], rows)
}

fn slow_requests(activity: &ActivityResponse, now_ms: u64) -> Lines {
    let row = |slow: &SlowRequestRow| {
        let stages = ["queue", "latch", "lock", "log", "apply"].into_iter();
        let times = [slow.queue_us, slow.latch_us, slow.lock_us, slow.log_us, slow.apply_us];
        let longest = stages.zip(times).max_by_key(|(_, time)| *time).map(|(stage, _)| stage);
        vec![
            slow.method.clone(),
            format_age(slow.at_ms, now_ms),
            format_millis(Some(slow.total_us)),
            longest.unwrap_or_default().to_string(),
            slow.region.to_string(),
            format_key(slow.key.as_deref()),
        ]
    };
    let rows = activity.slow.iter().take(ROWS_MAX).map(row);
    table_lines(&["slow request", "when", "took", "longest in", "region", "key"], rows)
}

fn summary(overview: &Overview, now_ms: u64) -> Lines {
    let member = |member: &MemberRow| format!("{} ({})", member.name, member.role);
    let members: Vec<String> = overview.members.iter().map(member).collect();
    let regions = &overview.region_count;
    let operators = &overview.operators.count;
    let mut lines = vec![
        format!("regions: {regions}, of which {operators} are being changed"),
        format!("schedulers: {}", members.join(", ")),
    ];
    if let Some(collection) = &overview.collection {
        let phase = &collection.phase;
        let last =
            collection.last_round_ms.map_or("none yet".to_string(), |it| format_age(it, now_ms));
        let held = collection.held_back_by.as_ref().map(|it| format!("; held back: {it}"));
        lines.push(format!("collection: {phase}; last round: {last}{}", held.unwrap_or_default()));
    }
    lines.into_iter().map(Line::from).collect()
}

/// Returns a table with a bold heading, or nothing if there are no rows.
fn table_lines(heading: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Lines {
    let rows: Vec<_> = [text_row(heading)].into_iter().chain(rows).collect();
    if rows.len() == 1 {
        return Lines::new();
    }
    let mut lines: Lines = table(&rows).lines().map(|line| line.to_string().into()).collect();
    lines[0] = lines[0].clone().bold();
    lines
}

/// Draws values as bars, each for the highest of its share of them.
fn sparkline(values: &[f64]) -> String {
    let highest = |values: &[f64]| values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let top = highest(values);
    let bar = |part: &[f64]| BARS[(highest(part) / top * 7.0) as usize];
    let parts = values.chunks(values.len().div_ceil(HISTORY_WIDTH).max(1));
    parts.map(|part| if top > f64::MIN_POSITIVE { bar(part) } else { BARS[0] }).collect()
}

fn format_key(key: Option<&str>) -> String {
    key.unwrap_or("(hidden)").to_string()
}

fn format_millis(micros: Option<u64>) -> String {
    micros.map_or("-".to_string(), |micros| format!("{:.1} ms", micros as f64 / 1_000.0))
}

fn format_age(then_ms: u64, now_ms: u64) -> String {
    format!("{:.0} s ago", now_ms.saturating_sub(then_ms) as f64 / 1_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_history_fits_a_column_and_keeps_its_peak() {
        let mut hour = [0.0; 360];
        assert_eq!(sparkline(&hour), "▁".repeat(HISTORY_WIDTH));
        hour[359] = 9.0;
        assert_eq!(sparkline(&hour), "▁".repeat(HISTORY_WIDTH - 1) + "█");
        assert_eq!(sparkline(&[1.0, 4.0, 8.0]), "▁▄█");
    }
}
