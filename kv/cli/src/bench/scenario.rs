//! `skerry bench scenario`: measures, from outside the cluster, how an event affects clients.
//!
//! 1. Servers are started as separate processes, and the keys are split into regions.
//! 2. The event happens while clients write, or just before.
//! 3. Each figure is printed, as a table row or JSON.
//!
//! | scenario | what happens | module |
//! | --- | --- | --- |
//! | `failover` | the store with the most leaders is killed | [`dead_store`] |
//! | `leader-eviction` | all leaders are evicted from a store | [`moves`] |
//! | `split` | a region under write load is split repeatedly | [`moves`] |
//! | `cut` | a region under write load is split into many at once | [`moves`] |
//! | `restart` | a store is killed and restarted | [`restart`] |
//! | `fill` | two empty stores join one that has data | [`fill`] |
//! | `fill-unlimited` | the same, without the snapshot rate limit | [`fill`] |
//! | `idle` | nothing | [`quiet`] |
//! | `timestamps` | many clients request timestamps | [`quiet`] |
//! | `data` | the amount of data grows | [`growth`] |
//! | `lists` | lists of keys grow, and are emptied | [`growth`] |
//! | `histories` | one key gets more and more versions | [`growth`] |
//!
//! An interrupt ends the scenario and prints the figures so far.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::super::{StopSignals, say};
use super::servers::{ServerSpec, Servers};
use super::target::{ClientOptions, System, Target};
use super::{RunParams, read, regions, start};
use crate::cluster::Api;
use crate::error::{Error, Result};
use crate::peers;
use crate::text::table;

mod clients;
mod dead_store;
mod fill;
mod growth;
mod moves;
mod quiet;
mod restart;

/// How long an operation is retried: longer than any event may take.
const PATIENCE: Duration = Duration::from_secs(60);

const KEY_BYTES: usize = 21;

/// Timeout of one etcd attempt.
const ATTEMPT: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The scenario to run
    #[arg(value_enum)]
    name: Name,
    /// The system to measure; etcd supports only `failover`, Redis no scenario
    #[arg(long, value_enum, default_value = "skerry", hide = peers::installed().is_err())]
    target: System,
    /// Split the keys into this many regions
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    regions: u64,
    /// Number of stores; the default depends on the scenario
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    stores: Option<u16>,
    /// How many times the event happens
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    trials: u32,
    /// Clients, each with one operation at a time
    #[arg(long, default_value_t = 16, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    clients: u16,
    /// How long to observe before and after the event
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Amount of data for `fill` and `data`, in MiB
    #[arg(long, default_value_t = 256, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    data: u64,
    /// The longest list or history, for `lists` and `histories`
    #[arg(long, default_value_t = 10_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    length: u64,
    /// The configuration of the servers
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Start the servers with mutual TLS
    #[arg(long)]
    tls: bool,
    /// Where the servers keep their data
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Start the servers from another build of skerry, to compare it with this one
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Name {
    /// A store is killed: how long until every region takes writes again
    Failover,
    /// Leaders are evicted from a store: the worst latency, and how many operations fail
    LeaderEviction,
    /// A region is split under write load: the worst latency, and how many operations fail
    Split,
    /// One region is split into as many as --regions says: how long until all of them serve
    Cut,
    /// A store is killed and restarted: how long until it serves
    Restart,
    /// Two empty stores join one: how fast they get the data
    Fill,
    /// Like fill, without the snapshot rate limit
    FillUnlimited,
    /// Nothing happens: the resources that an idle cluster uses
    Idle,
    /// Timestamp throughput with many clients
    Timestamps,
    /// The data grows up to --data: what gets, scans and puts cost at each step
    Data,
    /// Lists grow up to --length keys: what it costs to read them
    Lists,
    /// A key gets up to --length versions: what it costs to read and write it
    Histories,
}

/// One number, with its unit.
#[derive(Clone, Debug)]
struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
}

/// A scenario's results so far.
#[derive(Clone, Debug, Default)]
struct Report {
    figures: Vec<Figure>,
    /// Throughput over time: (seconds since the event, operations per second).
    rates: Vec<(f64, f64)>,
}

impl Report {
    fn add(&mut self, what: impl Into<String>, value: f64, unit: &'static str) {
        self.figures.push(Figure { what: what.into(), value, unit });
    }

    /// Adds the median and the maximum of several trials.
    fn add_trials(&mut self, what: &str, mut values: Vec<f64>, unit: &'static str) {
        values.sort_by(f64::total_cmp);
        let (Some(middle), Some(most)) = (values.get(values.len() / 2), values.last()) else {
            return;
        };
        self.add(format!("{what}, median of {}", values.len()), *middle, unit);
        self.add(format!("{what}, most"), *most, unit);
    }
}

impl Name {
    fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
    }

    fn stores(self) -> u16 {
        match self {
            Name::Restart | Name::Timestamps => 1,
            Name::Fill | Name::FillUnlimited => 1,
            Name::Data | Name::Lists | Name::Histories => 1,
            Name::Failover | Name::LeaderEviction | Name::Idle => 3,
            Name::Split | Name::Cut => 3,
        }
    }

    /// The default server configuration.
    fn settings(self) -> &'static str {
        match self {
            Name::FillUnlimited => "[raftstore]\nsnapshot-bytes-per-second = \"0B\"\n",
            _ => "",
        }
    }
}

/// The servers and the client that a scenario runs with.
struct Scene<'a> {
    arguments: &'a Arguments,
    servers: Servers,
    target: Arc<Target>,
}

impl Scene<'_> {
    fn watched(&self) -> Duration {
        Duration::from_secs(self.arguments.seconds.into())
    }

    /// Returns the parameters of one quiet client, over `mib` of pairs.
    fn params(&self, mib: u64, value_size: usize) -> RunParams {
        RunParams {
            clients: 1,
            batch_size: 1,
            keys: (mib << 20) / (KEY_BYTES + value_size) as u64,
            key_size: KEY_BYTES,
            value_size,
            distribution: None,
            reads: 0,
            scan_length: 0,
            warm_up: Duration::ZERO,
            time: self.watched(),
            operations: None,
            rate: None,
            seed: 1,
            is_quiet: true,
        }
    }

    /// Connects a new client, with an up-to-date view of the servers.
    async fn connect(&self) -> Result<Arc<Target>> {
        connect(self.arguments, &self.servers).await
    }
}

pub(super) async fn run(arguments: Arguments) -> Result<()> {
    if arguments.target != System::Skerry
        && (arguments.target, arguments.name) != (System::Etcd, Name::Failover)
    {
        let (name, target) = (arguments.name.name(), arguments.target.name());
        return Err(Error(format!("{name} is not measured on {target}")));
    }
    if arguments.target != System::Skerry {
        peers::installed()?;
    }
    if arguments.tls && arguments.target != System::Skerry {
        return Err(Error("--tls applies only to Skerry".to_string()));
    }
    if arguments.name == Name::Cut && arguments.regions < 2 {
        let reason = "cut: --regions says into how many, 2 or more";
        return Err(Error(reason.to_string()));
    }
    let mut signals = StopSignals::catch()?;
    let stores = arguments.stores.unwrap_or(arguments.name.stores());
    let spec = ServerSpec {
        has_tls: arguments.tls,
        program: arguments.program.clone(),
        system: arguments.target,
        stores,
        is_separate: true,
        settings: match &arguments.config {
            Some(path) => read(path)?,
            None => arguments.name.settings().to_string(),
        },
        scratch: arguments.scratch.clone().unwrap_or_else(std::env::temp_dir),
    };
    let servers = start(&spec, &mut signals).await?;
    let mut report = Report::default();
    let ended = tokio::select! {
        ended = play(&arguments, servers, stores, &mut report) => ended,
        () = signals.next() => {
            Err(Error("interrupted; the results are partial".to_string()))
        }
    };
    print_results(&arguments, stores, &report, ended.is_ok());
    ended
}

async fn play(
    arguments: &Arguments,
    servers: Servers,
    stores: u16,
    report: &mut Report,
) -> Result<()> {
    let mut target = connect(arguments, &servers).await?;
    // The `cut` scenario measures this split, so it does it itself.
    if arguments.regions > 1 && arguments.name != Name::Cut {
        let replicas = usize::from(stores.min(3));
        let (addresses, regions) = (servers.addresses(), arguments.regions);
        regions::cut(&addresses, target.own()?, regions, replicas).await?;
        target = connect(arguments, &servers).await?;
    }
    let mut scene = Scene { arguments, servers, target };
    match arguments.name {
        Name::Failover => dead_store::play(&mut scene, report).await,
        Name::LeaderEviction => moves::evict(&mut scene, report).await,
        Name::Split => moves::split(&mut scene, report).await,
        Name::Cut => moves::cut(&mut scene, report).await,
        Name::Restart => restart::play(&mut scene, report).await,
        Name::Fill | Name::FillUnlimited => fill::play(&mut scene, report).await,
        Name::Idle => quiet::idle(&mut scene, report).await,
        Name::Timestamps => quiet::timestamps(&mut scene, report).await,
        Name::Data => growth::data(&mut scene, report).await,
        Name::Lists => growth::lists(&mut scene, report).await,
        Name::Histories => growth::histories(&mut scene, report).await,
    }
}

async fn connect(arguments: &Arguments, servers: &Servers) -> Result<Arc<Target>> {
    let options = ClientOptions {
        api: Api::Unary,
        connections: 4,
        clients: arguments.clients.into(),
        patience: PATIENCE,
        replica_read: false,
        attempt: ATTEMPT,
    };
    let target = Target::connect(arguments.target, &servers.addresses(), options).await?;
    Ok(Arc::new(target))
}

fn print_results(arguments: &Arguments, stores: u16, report: &Report, is_complete: bool) {
    let name = arguments.name.name();
    if arguments.json {
        let figures = report.figures.iter().map(
            |figure| json!({ "what": figure.what, "value": figure.value, "unit": figure.unit }),
        );
        let all = json!({
            "complete": is_complete, "scenario": name,
            "target": arguments.target.name(), "regions": arguments.regions, "stores": stores,
            "figures": figures.collect::<Vec<Value>>(), "rates": report.rates,
        });
        return say(&format!("{all}\n"));
    }
    let heading = ["scenario", "regions", "what", "figure"].map(String::from).to_vec();
    let rows = report.figures.iter().map(|figure| {
        let value = format!("{} {}", rounded(figure.value), figure.unit);
        let regions = arguments.regions.to_string();
        vec![name.clone(), regions, figure.what.clone(), value]
    });
    say(&table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>()));
}

/// Rounds to about three digits, or to an integer if the value is large.
fn rounded(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_several_trials_the_middle_and_the_largest_are_told() {
        let mut report = Report::default();
        report.add_trials("time", vec![3.0, 1.0, 2.0], "s");
        report.add_trials("nothing", vec![], "s");
        let figures = report.figures.iter().map(|it| (it.what.as_str(), it.value));
        assert_eq!(figures.collect::<Vec<_>>(), [("time, median of 3", 2.0), ("time, most", 3.0)]);
    }

    #[test]
    fn figures_are_rounded_to_what_can_be_known() {
        let values = [1_234.56, 12.34, 1.234, 0.012_34].map(rounded);
        assert_eq!(values, ["1235", "12.3", "1.23", "0.012"]);
    }
}
