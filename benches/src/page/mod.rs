//! Generates the tables and charts of `docs/results/compare.md` from the newest results.
//!
//! The page is hand-written, except for sections between `<!-- made: NAME -->` and `<!-- end -->`. `write`
//! regenerates those and the charts. A test checks that the committed files are up to date.

use std::path::Path;

use self::pictures::Picture;
use crate::compare::results::{LoadCosts, Measurement, Results, Sample, Spread};
use crate::compare::{Result, newest};

pub mod pictures;

/// Relative to the repository root.
pub const PAGE: &str = "docs/results/compare.md";
/// The directory of results and charts.
const RESULTS: &str = "docs/results";

/// A rate counts as CPU-bound if at least this share of all cores is busy.
const BUSY_FROM: f64 = 0.75;
/// The client counts as the bottleneck if it uses at least this share of the CPU time.
const CLIENT_FROM: f64 = 1.0 / 3.0;

/// The placeholder used until a run is recorded.
const NOTHING: &str = "No run is recorded yet: `make bench WHAT=compare` makes one.\n";

/// Returns each generated file as (path from the root, contents).
pub fn generate(root: &Path) -> Result<Vec<(String, String)>> {
    let page = std::fs::read_to_string(root.join(PAGE));
    let page = page.map_err(|error| format!("{PAGE}: {error}"))?;
    let results = newest(&root.join(RESULTS))?;
    let pictures = results.as_ref().map(pictures::all).transpose()?.unwrap_or_default();
    let sections = sections(results.as_ref(), &pictures);
    let mut files = vec![(PAGE.to_string(), filled(&page, &sections)?)];
    for picture in pictures {
        files.push((format!("{RESULTS}/{}.svg", picture.name), picture.svg));
    }
    Ok(files)
}

/// Writes the generated files.
pub fn write(root: &Path) -> Result<()> {
    for (path, text) in generate(root)? {
        std::fs::write(root.join(&path), text).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

/// Summarises a run for the terminal.
pub fn summary(results: &Results) -> String {
    [run(results), figures(results), transfers(results), events(results)].join("\n")
}

type Sections = Vec<(&'static str, String)>;

fn sections(results: Option<&Results>, pictures: &[Picture]) -> Sections {
    let section = |make: fn(&Results) -> String| results.map_or_else(|| NOTHING.to_string(), make);
    let shown =
        pictures.iter().map(|picture| format!("![{}]({}.svg)\n", picture.title, picture.name));
    let shown = shown.collect::<Vec<_>>().join("\n");
    vec![
        ("run", section(run)),
        ("figures", section(figures)),
        ("transfers", section(transfers)),
        ("events", section(events)),
        ("references", section(references)),
        ("pictures", if shown.is_empty() { NOTHING.to_string() } else { shown }),
    ]
}

/// Returns `page` with its generated sections replaced.
fn filled(page: &str, sections: &Sections) -> Result<String> {
    let mut text = String::new();
    let mut rest = page;
    let mut used = 0;

    while let Some((before, behind)) = rest.split_once("<!-- made: ") {
        let (name, behind) = behind.split_once(" -->\n").ok_or("a mark is not closed")?;
        let (_, behind) = behind.split_once("<!-- end -->").ok_or("a section does not end")?;
        let section = sections.iter().find(|(known, _)| *known == name);
        let (_, section) =
            section.ok_or_else(|| format!("there is no generated section {name}"))?;
        text += &format!("{before}<!-- made: {name} -->\n{section}<!-- end -->");
        (rest, used) = (behind, used + 1);
    }

    if used == sections.len() {
        Ok(text + rest)
    } else {
        Err(format!("the page has {used} of {} sections", sections.len()))
    }
}

/// One line of a table.
fn line(cells: &[String]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

fn table(heading: &[&str], rows: Vec<Vec<String>>) -> String {
    let heading: Vec<String> = heading.iter().map(ToString::to_string).collect();
    let dashes = vec!["---".to_string(); heading.len()];
    [heading, dashes].iter().chain(&rows).map(|cells| line(cells)).collect()
}

/// Rounds to about three digits, or to an integer if the value is large.
fn rounded(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_string(),
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

fn spread(found: Option<Spread>) -> String {
    match found {
        None => "-".to_string(),
        Some(Spread { median, least, most }) if least == most => rounded(median),
        Some(Spread { median, least, most }) => {
            format!("{} ({} to {})", rounded(median), rounded(least), rounded(most))
        }
    }
}

/// Describes the run: date, machine, versions and caveats.
fn run(results: &Results) -> String {
    let machine = &results.machine;
    let steady = results.rounds.iter().filter(|round| round.is_steady()).count();
    let programs = machine.programs.iter().map(|(name, version)| format!("{name}: {version}"));
    let mut text = format!(
        "{}, commit {}, {} cores ({}), {} MiB of memory, Linux {}; {}. {} of {} rounds count. It took {} \
         minutes.\n",
        machine.day,
        machine.commit,
        machine.cores,
        machine.processor,
        machine.memory,
        machine.kernel,
        programs.collect::<Vec<_>>().join("; "),
        steady,
        results.rounds.len(),
        results.minutes,
    );

    if !results.is_complete {
        text += "\n**It was interrupted: this is what there was by then.**\n";
    }
    for doubt in &results.doubts {
        text += &format!("\n**Taken on a busy machine, and not to be believed: {doubt}.**\n");
    }
    for failure in &results.failures {
        text += &format!("\nNot measured: {failure}.\n");
    }

    text
}

/// Renders the table of all measurements.
fn figures(results: &Results) -> String {
    let heading = [
        "job",
        "system",
        "regions",
        "workload",
        "servers us",
        "client us",
        "a second",
        "limited by",
        "p50 ms",
        "p99 ms",
        "failed",
        "disk B/B",
        "memory MiB",
    ];

    let row = |found: &Measurement| {
        let of = |of: fn(&Sample) -> Option<f64>| spread(found.spread(of));
        let median = |of: fn(&Sample) -> Option<f64>| {
            found.spread(of).map_or("-".to_string(), |found| rounded(found.median))
        };
        let failed: u64 = found.samples.iter().map(|entry| entry.sample.failed).sum();
        let regions = found.samples.first().and_then(|entry| entry.sample.regions);
        vec![
            found.job.clone(),
            found.system.clone(),
            regions.map_or("-".to_string(), |count| count.to_string()),
            found.workload.clone(),
            of(|sample| Some(sample.servers_cpu_us_per_operation)),
            median(|sample| Some(sample.client_cpu_us_per_operation)),
            of(|sample| Some(sample.per_second)),
            limit(found, results.machine.cores).unwrap_or("-").to_string(),
            of(|sample| Some(sample.p50_ms)),
            of(|sample| Some(sample.p99_ms)),
            failed.to_string(),
            median(|sample| sample.disk_bytes_per_user_byte),
            median(|sample| Some((sample.servers.resident_bytes >> 20) as f64)),
        ]
    };

    table(&heading, results.measurements.iter().map(row).collect())
}

/// Says what limits a rate. The client shares the cores with the servers, so its cost lowers their rate.
fn limit(found: &Measurement, cores: usize) -> Option<&'static str> {
    let busy = |us: fn(&Sample) -> f64| {
        Some(found.spread(|sample| Some(us(sample) * sample.per_second / 1e6))?.median)
    };
    let client = busy(|sample| sample.client_cpu_us_per_operation)?;
    let all = client + busy(|sample| sample.servers_cpu_us_per_operation)?;
    Some(match () {
        () if all < BUSY_FROM * cores as f64 => "waiting",
        () if client >= CLIENT_FROM * all => "**client**",
        () => "servers",
    })
}

fn transfers(results: &Results) -> String {
    let mut loads = results.scenarios.iter().flat_map(|scenario| &scenario.loads).peekable();
    if loads.peek().is_none() {
        return "This run has no transfers.\n".to_string();
    }
    loads_table(loads)
}

/// Renders the loads of the scenario `transfers`.
pub(crate) fn loads_table<'a>(loads: impl Iterator<Item = &'a LoadCosts>) -> String {
    let heading = [
        "load",
        "regions",
        "clients",
        "servers us",
        "over etcd's",
        "a second",
        "over etcd's",
        "p50 ms",
        "p99 ms",
        "retries",
        "entries",
        "messages",
        "least share",
        "failed",
    ];

    let optional = |value: Option<f64>| value.map_or("-".to_string(), rounded);
    let row = |load: &LoadCosts| {
        vec![
            load.name.clone(),
            load.regions.map_or("-".to_string(), |count| count.to_string()),
            load.clients.to_string(),
            rounded(load.servers_cpu_us),
            spread(Spread::of(load.cpu_over_etcd.clone())),
            rounded(load.per_second),
            optional(load.rate_over_etcd),
            rounded(load.p50_ms),
            rounded(load.p99_ms),
            rounded(load.retries),
            optional(load.raft_entries),
            optional(load.raft_messages),
            rounded(load.least_share),
            load.failed.to_string(),
        ]
    };

    table(&heading, loads.map(row).collect())
}

fn events(results: &Results) -> String {
    let rows = results.scenarios.iter().flat_map(|scenario| {
        scenario.figures.iter().map(|figure| {
            vec![
                scenario.scenario.clone(),
                scenario.target.clone(),
                scenario.stores.to_string(),
                scenario.regions.to_string(),
                figure.what.clone(),
                format!("{} {}", rounded(figure.value), figure.unit).trim_end().to_string(),
            ]
        })
    });

    let heading = ["scenario", "system", "stores", "regions", "what", "figure"];
    table(&heading, rows.collect())
}

fn references(results: &Results) -> String {
    let rows = results.rounds.iter().zip(1..).flat_map(|(round, number)| {
        [("before", round.before), ("after", round.after)].map(|(when, found)| {
            vec![
                number.to_string(),
                when.to_string(),
                rounded(found.fdatasync_us),
                rounded(found.rocks_puts),
                rounded(found.rocks_gets),
                rounded(found.rocks_scanned),
                if round.is_steady() { "yes" } else { "no" }.to_string(),
            ]
        })
    });

    let heading = [
        "round",
        "",
        "fdatasync us",
        "RocksDB, 64 threads, synced puts/s",
        "one thread, gets/s",
        "one thread, scanned pairs/s",
        "counts",
    ];
    table(&heading, rows.collect())
}

#[cfg(test)]
mod tests;
