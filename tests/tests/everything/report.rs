//! Renders the report as a self-contained HTML page. All charts share one time axis, and show faults as shaded bands.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::record::{Curve, Record, during, quantile};
use crate::verdicts::longest_pause;
use crate::{SETTINGS, Settings};

const STYLE: &str = "body { font: 15px/1.4 system-ui; max-width: 1060px; margin: 2em auto; padding: 0 1em }
    table { border-collapse: collapse; width: 100% } th { text-align: left } h3 { margin: 1em 0 0 }
    td, th { padding: 3px 12px 3px 0; border-bottom: 1px solid #ddd; vertical-align: top; min-width: 6em }
    .good { color: #17753a } .BAD { color: #c01818 } .unjudged { color: #666 } small { margin-left: 1em }
    text { font-size: 11px; fill: #555 } rect { fill: #0000000e } path { fill: none; stroke-width: 1.3 }";
const COLOURS: [&str; 12] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#b8860b", "#56b4e9", "#7b3294", "#222", "#888",
    "#8c510a", "#e7298a", "#66a61e",
];
/// The size of a chart's area, in pixels.
const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 140.0;
/// The points of a load's curve.
const POINTS: u32 = 200;

pub(crate) fn page(record: &Record) -> String {
    let Settings { seed, data_mib, .. } = &*SETTINGS;
    let span = &record.span;
    let word = if record.is_good() { "good" } else { "BAD" };

    let verdicts = record.verdicts.iter().map(|(name, verdict)| {
        [name.clone(), format!("<b class={0}>{0}</b>", verdict.word()), lines(&verdict.reasons)]
    });

    let faults = record.episodes.iter().zip(1..).map(|(episode, number)| {
        let (load, pause) = longest_pause(record, &episode.span);
        let times = format!("{}–{}", clock(episode.span.start), clock(episode.span.end));
        [
            number.to_string(),
            times,
            episode.title.clone(),
            lines(&episode.named),
            format!("{pause:.1} s, {load}"),
        ]
    });

    let loads = record.loads.iter().map(|(name, load)| {
        let [p50, p99, most] = [0.5, 0.99, 1.0]
            .map(|part| format!("{:.1}", quantile(&load.done, span, part).unwrap_or(f64::NAN)));
        let failed = load.failed.iter().filter(|at| span.contains(at)).count();
        [
            name.clone(),
            during(&load.done, span).len().to_string(),
            failed.to_string(),
            p50,
            p99,
            most,
            format!("{:.1}", load.pause(span)),
        ]
    });

    let rates = of_loads(record, |done, step| {
        Some(during(done, step).len() as f64 / (step.end - step.start))
    });
    let latencies = |part| of_loads(record, |done, step| quantile(done, step, part));

    [
        format!("<!doctype html><html lang=en><meta charset=utf-8><title>Everything at once</title><style>{STYLE}</style>"),
        format!("<h1>Everything at once: <span class={word}>{word}</span></h1>"),
        format!("<p>Seed {seed}, {data_mib} MiB of live data, {} faults in {} minutes.", record.episodes.len(), clock(span.end - span.start)),
        table("Verdicts", ["check", "verdict", "reason"], verdicts),
        "<h2>Over time</h2><p>A grey band is a fault up to its repair, with its number in the table below.".into(),
        chart(record, "operations a second", &rates, false),
        chart(record, "median latency, ms", &latencies(0.5), true),
        chart(record, "p99 latency, ms", &latencies(0.99), true),
        record.figures.iter().map(|(figure, curves)| chart(record, figure, curves, false)).collect(),
        table("Faults", ["", "time", "fault", "health findings", "longest pause"], faults),
        table("Loads", ["load", "done", "failed or refused", "p50, ms", "p99, ms", "slowest, ms", "longest pause, s"], loads),
        "<p>Conflicts count as refused. The latency of the mirror is the age of its events.".into(),
    ].join("\n")
}

fn clock(seconds: f64) -> String {
    format!("{}:{:02}", seconds as u64 / 60, seconds as u64 % 60)
}

fn lines(texts: &[String]) -> String {
    texts.join("\n").replace('&', "&amp;").replace('<', "&lt;").replace('\n', "<br>")
}

fn table<const N: usize>(
    title: &str,
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = rows.map(|cells| format!("<tr><td>{}\n", cells.join("<td>"))).collect();
    format!("<h2>{title}</h2><table><tr><th>{}\n{}</table>", head.join("<th>"), rows.concat())
}

fn of_loads(
    record: &Record,
    figure: impl Fn(&Curve, &Range<f64>) -> Option<f64>,
) -> BTreeMap<String, Curve> {
    let Range { start, end } = record.span;
    let step = f64::max((end - start) / f64::from(POINTS), 3.0);
    let starts = (0..POINTS).map(|index| start + f64::from(index) * step);

    let curve = |done| {
        starts
            .clone()
            .filter_map(|at| Some((at + step / 2.0, figure(done, &(at..at + step))?)))
            .collect()
    };
    record.loads.iter().map(|(name, load)| (name.clone(), curve(&load.done))).collect()
}

fn chart(
    record: &Record,
    title: &str,
    curves: &BTreeMap<String, Curve>,
    is_logarithmic: bool,
) -> String {
    let span = &record.span;
    let scaled = |value: f64| if is_logarithmic { value.max(1.0).log10() } else { value };
    let most = curves
        .values()
        .flat_map(|curve| during(curve, span))
        .map(|&(_, value)| scaled(value))
        .fold(1.0, f64::max);
    let mut round_steps =
        (0..9).flat_map(|power| [0.5, 1.0, 2.0].map(|factor| factor * 10_f64.powi(power)));
    let step =
        round_steps.find(|step| step * 5.0 >= most).filter(|_| !is_logarithmic).unwrap_or(1.0);
    let steps = (most / step).ceil();

    let x = |time: f64| (WIDTH * (time - span.start) / (span.end - span.start)).round();
    let y = |scaled: f64| (HEIGHT * (1.0 - scaled / (steps * step))).round();

    let mut legend = String::new();
    let mut svg = String::new();

    for (episode, number) in record.episodes.iter().zip(1..) {
        let left = x(episode.span.start);
        let width = x(episode.span.end) - x(episode.span.start);
        svg += &format!(
            "<rect x={left} width={width} height={HEIGHT}><title>{}</title></rect><text x={left} y=-4>{number}</text>",
            episode.title
        );
    }

    for value in (0..=steps as u32).map(|index| f64::from(index) * step) {
        let y = y(value);
        let label = if is_logarithmic { 10_f64.powi(value as i32) } else { value };
        svg += &format!(
            "<path d='M0 {y}h{WIDTH}' stroke='#e4e4e4'/><text x=-6 y={y} dy=4 text-anchor=end>{label}</text>"
        );
    }

    let minutes = (span.start / 60.0).ceil() as usize..(span.end / 60.0).ceil() as usize;
    for time in minutes.clone().step_by(minutes.len() / 16 + 1).map(|minute| minute as f64 * 60.0) {
        svg += &format!(
            "<text x={} y={HEIGHT} dy=15 text-anchor=middle>{}</text>",
            x(time),
            clock(time)
        );
    }

    for ((name, curve), colour) in curves.iter().zip(COLOURS.iter().cycle()) {
        legend += &format!("<small style='color: {colour}'>{name}</small>");
        // A node that is away leaves a gap.
        for piece in during(curve, span)
            .chunk_by(|one, next| next.0 - one.0 < 7.0 || x(next.0) - x(one.0) < 8.0)
        {
            let points: Vec<_> = piece
                .iter()
                .map(|&(time, value)| format!("{} {}", x(time), y(scaled(value))))
                .collect();
            svg += &format!("<path d='M{}' stroke='{colour}'/>", points.join(" "));
        }
    }

    format!(
        "<h3>{title}{legend}</h3><svg viewBox='-48 -18 {} {}'>{svg}</svg>\n",
        WIDTH + 64.0,
        HEIGHT + 38.0
    )
}
