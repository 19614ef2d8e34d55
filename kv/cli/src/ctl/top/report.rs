//! The text of `skerry ctl top`, from the scheduler's `/page/overview` and `/page/activity`. Empty sections are left
//! out, so that a healthy cluster fits on a small screen.

use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Text};
use serde_json::Value;

use crate::ctl::{shown, table, titled};

/// The most rows of operators, hot keys and slow requests.
const ROWS_MAX: usize = 5;
/// Characters of a line of history.
const HISTORY_WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

type Lines = Vec<Line<'static>>;

pub(super) fn report(json: &Value) -> Text<'static> {
    let (overview, activity) = (&json["overview"], &json["activity"]);
    let now_ms = number(&overview["now_ms"]);
    let sections = [
        findings(overview),
        stores(overview),
        rates(activity, now_ms),
        operators(&overview["operators"], now_ms),
        hot_keys(activity),
        slow_requests(activity, now_ms),
        summary(overview, now_ms),
    ];
    let sections: Vec<Lines> = sections.into_iter().filter(|lines| !lines.is_empty()).collect();
    sections.join(&Line::default()).into()
}

fn findings(overview: &Value) -> Lines {
    let mut lines = Lines::new();
    for finding in list(&overview["findings"]) {
        let colour = if finding["level"] == "fault" { Color::Red } else { Color::Yellow };
        lines.push(shown(&finding["title"]).fg(colour).bold().into());
        lines.push(format!("  {}", shown(&finding["advice"])).into());
        if let command @ Value::Object(_) = &finding["command"] {
            let (purpose, words) = (shown(&command["purpose"]), shown(&command["words"]));
            lines.push(format!("  {purpose}: skerry ctl {words}").into());
        }
    }
    if lines.is_empty() {
        lines.push("All is well".green().bold().into());
    }
    lines
}

fn stores(overview: &Value) -> Lines {
    let row = |store: &Value| {
        let state = match (shown(&store["state"]), store["silent_seconds"].as_u64()) {
            (state, None) => state,
            (state, Some(seconds)) => format!("{state}, not responding for {seconds} s"),
        };
        let counts = ["replicas", "leaders"].map(|name| shown(&store[name]));
        let sizes = ["read_bytes", "written_bytes", "available"].map(|name| size(&store[name]));
        [&[shown(&store["id"]), shown(&store["address"]), state][..], &counts, &sizes].concat()
    };
    let heading =
        ["store", "address", "state", "replicas", "leaders", "read/s", "written/s", "free"];
    tabulated(&heading, list(&overview["stores"]).iter().map(row))
}

fn rates(activity: &Value, now_ms: f64) -> Lines {
    let samples = list(&activity["samples"]);
    // The newest sample is up to two steps old. An older one means that the reports have stopped.
    let is_recent = |sample: &&Value| {
        now_ms - number(&sample["at_ms"]) < 3_000.0 * number(&activity["step_seconds"])
    };
    let Some(latest) = samples.last().filter(is_recent) else { return Lines::new() };
    let row = |(kind, bytes): (&str, &str)| {
        let count = format!("{kind}s");
        let counts: Vec<f64> = samples.iter().map(|sample| number(&sample[&count])).collect();
        let [median, p99] = ["p50", "p99"].map(|it| millis(&latest[format!("{kind}_{it}_us")]));
        let rate = format!("{:.0}", number(&latest[&count]));
        vec![count, rate, size(&latest[bytes]), median, p99, history(&counts)]
    };
    let rows = [("read", "read_bytes"), ("write", "written_bytes")].map(row);
    tabulated(&["requests", "per second", "bytes/s", "median", "p99", "history"], rows.into_iter())
}

fn operators(operators: &Value, now_ms: f64) -> Lines {
    let row = |operator: &Value| {
        let state = match operator["ending"].as_str() {
            Some(ending) => format!("{ending}, {}", ago(&operator["ended_ms"], now_ms)),
            None => format!("{} of {} steps", operator["done"], list(&operator["steps"]).len()),
        };
        vec![
            shown(&operator["desc"]),
            shown(&operator["region_id"]),
            state,
            shown(&operator["why"]),
        ]
    };
    let all = list(&operators["running"]).iter().chain(list(&operators["ended"]));
    tabulated(&["operator", "region", "state", "because"], all.take(ROWS_MAX).map(row))
}

fn hot_keys(activity: &Value) -> Lines {
    let row = |hot: &Value| {
        let [reads, writes] = ["reads", "writes"].map(|name| format!("{:.0}", number(&hot[name])));
        vec![key(hot), shown(&hot["region"]), shown(&hot["store"]), reads, writes]
    };
    let rows = list(&activity["hot_keys"]).iter().take(ROWS_MAX).map(row);
    tabulated(&["hot key", "region", "store", "reads/s", "writes/s"], rows)
}

fn slow_requests(activity: &Value, now_ms: f64) -> Lines {
    let row = |slow: &Value| {
        let stages = ["queue", "latch", "lock", "log", "apply"].into_iter();
        let longest = stages.max_by_key(|stage| slow[format!("{stage}_us")].as_u64());
        vec![
            shown(&slow["method"]),
            ago(&slow["at_ms"], now_ms),
            millis(&slow["total_us"]),
            longest.unwrap_or_default().to_string(),
            shown(&slow["region"]),
            key(slow),
        ]
    };
    let rows = list(&activity["slow"]).iter().take(ROWS_MAX).map(row);
    tabulated(&["slow request", "when", "took", "longest in", "region", "key"], rows)
}

fn summary(overview: &Value, now_ms: f64) -> Lines {
    let member =
        |member: &Value| format!("{} ({})", shown(&member["name"]), shown(&member["role"]));
    let members: Vec<String> = list(&overview["members"]).iter().map(member).collect();
    let (regions, operators) = (&overview["region_count"], &overview["operators"]["count"]);
    let mut lines = vec![
        format!("regions: {regions}, of which {operators} are being changed"),
        format!("schedulers: {}", members.join(", ")),
    ];
    if let collection @ Value::Object(_) = &overview["collection"] {
        let (phase, last) =
            (shown(&collection["phase"]), ago(&collection["last_round_ms"], now_ms));
        let held = collection["held_back_by"].as_str().map(|it| format!("; held back: {it}"));
        lines.push(format!("collection: {phase}; last round: {last}{}", held.unwrap_or_default()));
    }
    lines.into_iter().map(Line::from).collect()
}

/// Returns a table with a bold heading, or nothing if there are no rows.
fn tabulated(heading: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Lines {
    let rows: Vec<_> = [titled(heading)].into_iter().chain(rows).collect();
    if rows.len() == 1 {
        return Lines::new();
    }
    let mut lines: Lines = table(&rows).lines().map(|line| line.to_string().into()).collect();
    lines[0] = lines[0].clone().bold();
    lines
}

/// Draws values as bars, each for the highest of its share of them.
fn history(values: &[f64]) -> String {
    let highest = |values: &[f64]| values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let top = highest(values);
    let bar = |part: &[f64]| BARS[(highest(part) / top * 7.0) as usize];
    let parts = values.chunks(values.len().div_ceil(HISTORY_WIDTH).max(1));
    parts.map(|part| if top > f64::MIN_POSITIVE { bar(part) } else { BARS[0] }).collect()
}

fn key(row: &Value) -> String {
    row["key"].as_str().unwrap_or("(hidden)").to_string()
}

fn size(bytes: &Value) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let power = ((number(bytes).max(1.0).log2() / 10.0) as usize).min(units.len() - 1);
    let scaled = number(bytes) / (1_u64 << (10 * power)) as f64;
    format!("{scaled:.*} {}", usize::from(power > 0 && scaled < 10.0), units[power])
}

fn millis(micros: &Value) -> String {
    micros.as_f64().map_or("-".to_string(), |micros| format!("{:.1} ms", micros / 1_000.0))
}

fn ago(then_ms: &Value, now_ms: f64) -> String {
    let seconds = then_ms.as_f64().map(|then_ms| (now_ms - then_ms).max(0.0) / 1_000.0);
    seconds.map_or("none yet".to_string(), |seconds| format!("{seconds:.0} s ago"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_history_fits_a_column_and_keeps_its_peak() {
        let mut hour = [0.0; 360];
        assert_eq!(history(&hour), "▁".repeat(HISTORY_WIDTH));
        hour[359] = 9.0;
        assert_eq!(history(&hour), "▁".repeat(HISTORY_WIDTH - 1) + "█");
        assert_eq!(history(&[1.0, 4.0, 8.0]), "▁▄█");
    }

    #[test]
    fn sizes_are_short() {
        let sizes = [0_u64, 1_000, 1_536, 20 << 30, 1 << 52].map(|bytes| size(&bytes.into()));
        assert_eq!(sizes, ["0 B", "1000 B", "1.5 KiB", "20 GiB", "4096 TiB"]);
    }
}
