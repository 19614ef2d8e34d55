//! The text of `skerry ctl top`, from the scheduler's `/page/overview` and `/page/activity`. Empty sections are left
//! out, so that a healthy cluster fits on a small screen.

use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Text};
use skerry_base::size::format_size;
use skerry_scheduler::api::responses::OperatorInfo;
use skerry_scheduler::api::web_ui::responses::{
    ActivityResponse, HotKeyRow, MachineRow, OperatorsSection, Overview, SlowRequestRow, StoreRow,
};
use skerry_scheduler::health::{FindingLevel, SuggestedCommand};
use skerry_scheduler::state::activity::Sample;

use crate::ctl::output::text_row;
use crate::output::text::{format_seconds, table};

/// The age, in sampling intervals, at which the newest sample shows that reports have stopped. Up to two is normal.
const STALE_SAMPLE_STEPS: u64 = 3;

/// The row limit of the tables of operators, hot keys and slow requests.
const ROWS_MAX: usize = 5;
/// The maximum width of a sparkline, in characters.
const HISTORY_WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

type Lines = Vec<Line<'static>>;

/// Builds the whole report, with a blank line between sections.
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
        let state = match store.silent_seconds {
            Some(seconds) => format!("{} for {seconds} s", store.state),
            None => store.state.clone(),
        };
        vec![
            store.id.to_string(),
            store.address.clone(),
            state,
            store.replicas.to_string(),
            store.leaders.to_string(),
            format_size(store.read_bytes),
            format_size(store.written_bytes),
            format_size(store.available),
        ]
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
            format_seconds(usage.uptime_seconds),
            format!("{:.2} of {}", usage.used_cores, usage.cores),
            format_size(usage.resident_bytes),
            machine.runs.join(", "),
        ])
    };

    let heading = ["machine", "version", "uptime", "cores", "memory", "runs"];
    table_lines(&heading, overview.machines.iter().filter_map(row))
}

/// Returns the throughput and latency of reads and writes, or nothing if there is no recent sample.
fn rates(activity: &ActivityResponse, now_ms: u64) -> Lines {
    let samples = &activity.samples;
    let Some(latest) = samples.last() else { return Lines::new() };

    let step_ms = activity.step_seconds * 1_000;
    if now_ms.saturating_sub(latest.at_ms) >= STALE_SAMPLE_STEPS * step_ms {
        return Lines::new();
    }

    let row = |kind: &str, rate_of: fn(&Sample) -> f64, bytes: f64, median, p99| {
        let history: Vec<f64> = samples.iter().map(rate_of).collect();
        let rate = format!("{:.0}", rate_of(latest));
        vec![
            kind.into(),
            rate,
            format_size(bytes as u64),
            format_millis(median),
            format_millis(p99),
            sparkline(&history),
        ]
    };

    let rows = [
        row(
            "reads",
            |sample| sample.reads,
            latest.read_bytes,
            latest.read_p50_us,
            latest.read_p99_us,
        ),
        row(
            "writes",
            |sample| sample.writes,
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

/// Lists the running operators, followed by recently finished ones.
fn operators(operators: &OperatorsSection, now_ms: u64) -> Lines {
    let row = |operator: &OperatorInfo, state: String| {
        vec![operator.desc.clone(), operator.region_id.to_string(), state, operator.why.clone()]
    };
    let running_rows = operators.running.iter().map(|operator| {
        row(operator, format!("{} of {} steps", operator.done, operator.steps.len()))
    });
    let finished_rows = operators.ended.iter().map(|finished| {
        let age = format_age(finished.ended_ms, now_ms);
        row(&finished.operator, format!("{}, {age}", finished.ending))
    });

    let rows = running_rows.chain(finished_rows).take(ROWS_MAX);
    table_lines(&["operator", "region", "state", "reason"], rows)
}

fn hot_keys(activity: &ActivityResponse) -> Lines {
    let row = |hot_key: &HotKeyRow| {
        vec![
            format_key(hot_key.key.as_deref()),
            hot_key.region.to_string(),
            hot_key.store.to_string(),
            format!("{:.0}", hot_key.reads),
            format!("{:.0}", hot_key.writes),
        ]
    };

    let rows = activity.hot_keys.iter().take(ROWS_MAX).map(row);
    table_lines(&["hot key", "region", "store", "reads/s", "writes/s"], rows)
}

fn slow_requests(activity: &ActivityResponse, now_ms: u64) -> Lines {
    let row = |request: &SlowRequestRow| {
        let stages = ["queue", "latch", "lock", "log", "apply"].into_iter();
        let times =
            [request.queue_us, request.latch_us, request.lock_us, request.log_us, request.apply_us];
        let longest_stage = stages.zip(times).max_by_key(|(_, time)| *time).map(|(stage, _)| stage);
        vec![
            request.method.clone(),
            format_age(request.at_ms, now_ms),
            format_millis(Some(request.total_us)),
            longest_stage.unwrap_or_default().to_string(),
            request.region.to_string(),
            format_key(request.key.as_deref()),
        ]
    };

    let rows = activity.slow.iter().take(ROWS_MAX).map(row);
    table_lines(&["slow request", "when", "took", "longest in", "region", "key"], rows)
}

/// Returns the closing lines, about regions, schedulers and garbage collection.
fn summary(overview: &Overview, now_ms: u64) -> Lines {
    let members: Vec<String> = overview
        .members
        .iter()
        .map(|member| format!("{} ({})", member.name, member.role))
        .collect();
    let regions = &overview.region_count;
    let operators = &overview.operators.count;
    let mut lines = vec![
        format!("regions: {regions}, of which {operators} are being changed"),
        format!("schedulers: {}", members.join(", ")),
    ];

    if let Some(collection) = &overview.collection {
        let phase = &collection.phase;
        let last_round =
            collection.last_round_ms.map_or("none yet".to_string(), |ms| format_age(ms, now_ms));
        let held_back =
            collection.held_back_by.as_ref().map(|reason| format!("; held back: {reason}"));
        lines.push(format!(
            "collection: {phase}; last round: {last_round}{}",
            held_back.unwrap_or_default()
        ));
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

/// Draws values as at most [`HISTORY_WIDTH`] bars. Each bar shows the maximum of the values that it covers, relative to
/// the overall peak.
fn sparkline(values: &[f64]) -> String {
    let highest = |values: &[f64]| values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let peak = highest(values);
    let values_per_bar = values.len().div_ceil(HISTORY_WIDTH).max(1);
    let top_level = (BARS.len() - 1) as f64;

    let mut line = String::new();
    for chunk in values.chunks(values_per_bar) {
        let fraction = if peak > f64::MIN_POSITIVE { highest(chunk) / peak } else { 0.0 };
        line.push(BARS[(fraction * top_level) as usize]);
    }
    line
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
