//! What every scenario works with: its arguments, its servers and clients, and the report that it fills in.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use skerry_cli::bench::regions;
use skerry_cli::bench::resource_usage::counter_total;
use skerry_cli::bench::servers::Servers;
use skerry_cli::bench::servers::commands::ServerSpec;
use skerry_cli::bench::target::{ClientOptions, System, Target};
use skerry_cli::bench::workload::RunParams;
use skerry_cli::error::{Error, Result};
use skerry_cli::load_client::RpcMode;

use crate::compare::results::LoadCosts;
use crate::etcd;

/// How long an operation is retried: longer than any event may take.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const KEY_BYTES: usize = 21;
/// Rounds are due every second and run at full speed. Caches are small, so that what a round scans comes from files.
const GC_SETTINGS: &str = "\
    [scheduler]\ngc-life-time = '1s'\ngc-interval = '1s'\n\
    [gc]\npoll-interval = '200ms'\nio-bytes-per-second = '0B'\n\
    [rocksdb]\nwrite-buffer-size = '4MiB'\nblock-cache-size = '8MiB'\n";

#[derive(Debug, Args)]
pub struct Arguments {
    /// The scenario to run
    #[arg(value_enum)]
    pub(super) name: Name,
    /// Measure etcd instead of Skerry; only for `failover`
    #[arg(long, conflicts_with_all = ["tls", "regions", "config", "program"])]
    pub(super) etcd: bool,
    /// Also measure etcd, and report Skerry's CPU time relative to it; only for `requests` and `transfers`
    #[arg(long, conflicts_with = "tls")]
    pub(super) compare_etcd: bool,
    /// Split the keys into this many regions
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(super) regions: u64,
    /// Number of stores; the default depends on the scenario
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(super) stores: Option<u16>,
    /// How many times the event happens
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(super) trials: u32,
    /// Clients, each with one operation at a time
    #[arg(long, default_value_t = 16, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(super) clients: u16,
    /// How long to observe before and after the event, or in each window of `transfers`
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) seconds: u32,
    /// Requests per second in the paced workloads of `requests` and `tenants`
    #[arg(long, default_value_t = 1_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) rate: u64,
    /// Number of etcd tenants, for `tenants`
    #[arg(long, default_value_t = 1_000, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(super) tenants: u16,
    /// Number of accounts, for `transfers`; at least two in each region
    #[arg(long, default_value_t = 50_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(2..=1_000_000))]
    pub(super) accounts: u64,
    /// Only the loads of `transfers` whose name contains one of these words
    #[arg(long, value_name = "WORD")]
    pub(super) only: Vec<String>,
    /// Amount of data for `fill`, `data`, `gc` and `overwrite`, in MiB
    #[arg(long, default_value_t = 256, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub(super) data: u64,
    /// The longest list or history, for `lists` and `histories`
    #[arg(long, default_value_t = 10_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(super) length: u64,
    /// The configuration of the servers
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Start the servers with mutual TLS
    #[arg(long)]
    pub(super) tls: bool,
    /// Where the servers keep their data
    #[arg(long, value_name = "DIR")]
    pub(super) scratch: Option<PathBuf>,
    /// The build of skerry to measure; default: the one beside this program
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

impl Arguments {
    pub(super) fn system(&self) -> System {
        if self.etcd { etcd::FOR_FAILOVER } else { System::Skerry }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Name {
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
    /// Raft messages and CPU time per get, put and idle second, with all stores up and with one dead
    Requests,
    /// CPU time per put with the thread pools of 64 cores, relative to the default pools
    Pools,
    /// A store is killed under a few puts: how long until all regions have leaders
    Elections,
    /// Transfers between accounts, and puts: CPU time, raft entries and messages for each commit
    Transfers,
    /// Many etcd tenants write at a fixed total rate: their latency
    Tenants,
    /// One key is overwritten with values of 4 MiB: bytes read per byte written, with and without split checks
    Overwrite,
    /// The data grows up to --data: what gets, scans and puts cost at each step; then a restart after a kill
    Data,
    /// A few keys of --data change: what a round of garbage collection then reads
    Gc,
    /// Lists grow up to --length keys: what it costs to read them
    Lists,
    /// A key gets up to --length versions: what it costs to read and write it
    Histories,
}

impl Name {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
    }

    pub(super) fn stores(self) -> u16 {
        match self {
            Name::Restart | Name::Timestamps => 1,
            Name::Fill | Name::FillUnlimited => 1,
            Name::Data | Name::Gc | Name::Lists | Name::Histories | Name::Overwrite => 1,
            Name::Failover | Name::Elections | Name::LeaderEviction | Name::Idle => 3,
            Name::Transfers => 3,
            Name::Split | Name::Cut | Name::Requests | Name::Pools | Name::Tenants => 3,
        }
    }

    /// How clients send their requests. With one call each, gRPC would dominate the cost of a request.
    fn rpc_mode(self, system: System) -> RpcMode {
        match (self, system) {
            (Name::Requests | Name::Pools | Name::Elections | Name::Transfers, System::Skerry) => {
                RpcMode::Batch
            }
            _ => RpcMode::Unary,
        }
    }

    /// The default server configuration.
    pub(super) fn settings(self) -> &'static str {
        match self {
            Name::FillUnlimited => "[raftstore]\nsnapshot-bytes-per-second = \"0B\"\n",
            Name::Gc => GC_SETTINGS,
            _ => "",
        }
    }
}

/// One number, with its unit.
#[derive(Clone, Debug)]
pub(super) struct Figure {
    pub(super) what: String,
    pub(super) value: f64,
    pub(super) unit: &'static str,
}

/// A scenario's results so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Report {
    pub(super) figures: Vec<Figure>,
    /// Throughput over time: (seconds since the event, operations per second).
    pub(super) rates: Vec<(f64, f64)>,
    pub(super) loads: Vec<LoadCosts>,
}

impl Report {
    pub(super) fn add(&mut self, what: impl Into<String>, value: f64, unit: &'static str) {
        self.figures.push(Figure { what: what.into(), value, unit });
    }

    /// Adds `value` relative to `baseline`, unless the baseline was too small to measure.
    pub(super) fn add_ratio(&mut self, what: &str, value: f64, baseline: f64) {
        if baseline > 0.0 {
            self.add(what, value / baseline, "times");
        }
    }

    /// Adds the median and the maximum of several trials.
    pub(super) fn add_trials(&mut self, what: &str, mut values: Vec<f64>, unit: &'static str) {
        values.sort_by(f64::total_cmp);
        let (Some(middle), Some(most)) = (values.get(values.len() / 2), values.last()) else {
            return;
        };
        self.add(format!("{what}, median of {}", values.len()), *middle, unit);
        self.add(format!("{what}, most"), *most, unit);
    }
}

/// The servers and the client that a scenario runs with.
pub(super) struct Scene<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) spec: ServerSpec,
    pub(super) servers: Servers,
    pub(super) target: Arc<Target>,
}

impl<'a> Scene<'a> {
    /// Connects to servers that are ready, and splits Skerry's keys into the requested number of regions.
    pub(super) async fn new(
        arguments: &'a Arguments,
        spec: ServerSpec,
        servers: Servers,
    ) -> Result<Scene<'a>> {
        let mut target = connect(arguments, spec.system, &servers).await?;

        // The `cut` scenario measures this split, so it does it itself.
        let is_skerry = matches!(spec.system, System::Skerry);
        if is_skerry && arguments.regions > 1 && arguments.name != Name::Cut {
            let replicas = usize::from(spec.stores.min(3));
            let addresses = servers.addresses();
            regions::pre_split(&addresses, target.as_skerry()?, arguments.regions, replicas)
                .await?;
            regions::wait_for_leader_balance(&addresses, arguments.regions).await?;
            target = connect(arguments, spec.system, &servers).await?;
        }
        Ok(Scene { arguments, spec, servers, target })
    }

    /// Starts a second cluster of the same size, to compare this one with.
    pub(super) async fn start_another(&self, system: System, settings: &str) -> Result<Scene<'a>> {
        let spec = ServerSpec { system, settings: settings.to_string(), ..self.spec.clone() };
        let mut servers = Servers::start(&spec)?;
        servers.wait_until_ready().await?;
        Scene::new(self.arguments, spec, servers).await
    }

    /// Sums a metric over the running stores. Fails unless each of them reports it.
    pub(super) async fn metric(&self, name: &str) -> Result<u64> {
        let total = counter_total(&self.servers.status_addresses(), name).await;
        total.ok_or_else(|| Error(format!("a store does not report {name}")))
    }

    pub(super) fn watched(&self) -> Duration {
        Duration::from_secs(self.arguments.seconds.into())
    }

    /// Returns the parameters of one quiet client, over `mib` of pairs.
    pub(super) fn params(&self, mib: u64, value_size: usize) -> RunParams {
        RunParams {
            clients: 1,
            batch_size: 1,
            keys: (mib << 20) / (KEY_BYTES + value_size) as u64,
            key_size: KEY_BYTES,
            value_size,
            distribution: None,
            read_percent: 0,
            scan_length: 0,
            warm_up: Duration::ZERO,
            duration: self.watched(),
            operations: None,
            rate: None,
            seed: 1,
            is_quiet: true,
        }
    }

    /// Connects a new client, with an up-to-date view of the servers.
    pub(super) async fn connect(&self) -> Result<Arc<Target>> {
        connect(self.arguments, self.spec.system, &self.servers).await
    }
}

async fn connect(arguments: &Arguments, system: System, servers: &Servers) -> Result<Arc<Target>> {
    let options = ClientOptions {
        api: arguments.name.rpc_mode(system),
        connections: 4,
        timeout: OPERATION_TIMEOUT,
        replica_read: false,
    };
    let target = Target::connect(system, &servers.addresses(), options).await?;
    Ok(Arc::new(target))
}
