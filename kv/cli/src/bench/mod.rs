//! `skerry bench`: measures a cluster through its client protocol.
//!
//! 1. Without `--scheduler-addr`, servers are started for the run and stopped afterwards: a playground, or separate
//!    processes with `--separate` ([`servers`]).
//! 2. Keys are loaded if a workload reads, and accounts are opened for the `bank` workload.
//! 3. Each workload runs with closed-loop clients or at a fixed rate ([`mod@run`]). At a fixed rate, latency counts
//!    from when an operation was due, not when it was sent: otherwise a stall would hide the operations queued behind
//!    it.
//! 4. Progress goes to stderr every second. The results are printed as a table or as JSON.
//! 5. Keys written to an existing cluster are removed ([`dataset`]), unless they are kept for a later run.
//!
//! The scenarios and the comparison with etcd in `benches/` are built from the public parts of this module.
//!
//! The run ends early on an interrupt or if one of its servers exits; the results so far are printed and marked as
//! partial. If this process is killed, the kernel kills the servers ([`crate::supervisor`]).
//!
//! Results are not interpreted. Rates from a shared machine mean little alone; `make bench WHAT=compare`
//! adds other systems and baselines from the same run (`docs/benchmarks.md`).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use serde_json::json;

use self::bank::Bank;
use self::dataset::load;
use self::keys::{Distribution, key_at};
use self::run::WorkloadRun;
use self::servers::commands::ServerSpec;
use self::servers::{Servers, interrupted_error, read_file, start};
use self::stats::Outcome;
use self::target::{ClientOptions, System, Target};
use self::workload::{BATCH_SIZE_MAX, REQUEST_BYTES_MAX, RunParams, Workload};
use crate::duration_flags::{parse_positive_seconds, parse_seconds};
use crate::error::{Error, Result};
use crate::flags::{SCHEDULER_VARIABLE, parse_schedulers};
use crate::load_client::RpcMode;
use crate::output::text::table;
use crate::process::{StopSignals, print_stdout};
use crate::security;
use crate::tls_flags::TlsFiles;

mod bank;
pub mod dataset;
pub mod keys;
pub mod regions;
pub mod resource_usage;
pub mod run;
pub mod servers;
pub mod stats;
pub mod target;
pub mod workload;

/// Default number of stores.
const DEFAULT_STORES: u16 = 3;
/// The number of keys sampled to find out whether the key space spans several regions.
const SAMPLE_KEYS: u32 = 64;

#[derive(Debug, Args)]
pub struct LoadArguments {
    /// Workloads to run, in order
    #[arg(value_enum, default_values = ["put", "get", "scan"])]
    workloads: Vec<Workload>,
    /// The system to measure. It is Skerry unless `benches/` overrides it.
    #[arg(skip)]
    pub target: System,
    /// The schedulers of a running cluster, separated by commas; default: SKERRY_SCHEDULER_ADDR, unless other flags ask
    /// to start servers. With neither, servers are started
    #[arg(long, value_name = "HOST:PORT,...", conflicts_with_all = ["separate", "stores", "scratch", "program"])]
    scheduler_addr: Option<String>,
    /// Configuration file for the servers that are started
    #[arg(long, value_name = "FILE", conflicts_with = "scheduler_addr")]
    config: Option<PathBuf>,
    /// Use TLS with this directory of certificates, for a running cluster; default: SKERRY_CERTS
    #[arg(long, value_name = "DIR", conflicts_with = "tls")]
    certs: Option<PathBuf>,
    #[command(flatten)]
    tls_files: TlsFiles,
    /// Start the servers with mutual TLS
    #[arg(long, conflicts_with = "scheduler_addr")]
    tls: bool,
    /// Run each store and the scheduler in its own process
    #[arg(long)]
    separate: bool,
    /// Stores to start; default: 3
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    stores: Option<u16>,
    /// Split the keys into this many regions first
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    regions: Option<u64>,
    /// Data directory for the servers that are started
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Start the servers from another build of skerry, to compare it with this one
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// How requests are sent
    #[arg(long, value_enum, default_value = "unary")]
    api: RpcMode,
    /// Clients, each with one operation at a time
    #[arg(long, default_value_t = 64, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    clients: u16,
    /// Keys per request, which still counts as one operation; for put, get, mixed, ycsb-a, -b, -c, -d and -f
    #[arg(long, default_value_t = 1, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..=BATCH_SIZE_MAX))]
    batch_size: u64,
    /// Connections to each store, shared by all clients
    #[arg(long, default_value_t = 4, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..))]
    connections: u8,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Key size, at least 21
    #[arg(long, default_value_t = 21, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(21..=4_096))]
    key_size: u16,
    /// Value size
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=4 << 20))]
    value_size: u32,
    /// Spread gets over all replicas; they stay linearizable by asking the leader for a read index
    #[arg(long)]
    replica_read: bool,
    /// Key distribution; default: the workload's own, or uniform
    #[arg(long, value_enum)]
    distribution: Option<Distribution>,
    /// Percentage of reads in `mixed`
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// Number of accounts in `bank`
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(..=10_000))]
    accounts: u64,
    /// Keys per scan
    #[arg(long, default_value_t = 100, value_name = "COUNT")]
    scan_length: u32,
    /// How long each workload runs
    #[arg(long = "duration")]
    #[arg(default_value = "10s", value_name = "TIME", value_parser = parse_positive_seconds)]
    seconds: u32,
    /// How long clients work before they are measured
    #[arg(long, default_value = "0s", value_name = "TIME", value_parser = parse_seconds::<u32>)]
    warm_up: u32,
    /// End a workload early after this many operations (requests, regardless of --batch-size)
    #[arg(long, value_name = "COUNT")]
    operations: Option<u64>,
    /// Operations per second across all clients; default: unlimited
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// How long an operation is retried before it counts as failed
    #[arg(long = "timeout")]
    #[arg(default_value = "10s", value_name = "TIME", value_parser = parse_positive_seconds)]
    timeout_seconds: u32,
    /// Do not load keys; use those of an earlier run
    #[arg(long)]
    no_load: bool,
    /// Leave the written keys in a running cluster, for a later run with --no-load or a concurrent one
    #[arg(long, requires = "scheduler_addr")]
    keep: bool,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
}

impl LoadArguments {
    fn params(&self) -> RunParams {
        RunParams {
            clients: self.clients.into(),
            batch_size: self.batch_size as usize,
            keys: self.keys,
            key_size: self.key_size.into(),
            value_size: self.value_size as usize,
            distribution: self.distribution,
            read_percent: self.reads.into(),
            scan_length: self.scan_length,
            warm_up: Duration::from_secs(self.warm_up.into()),
            duration: Duration::from_secs(self.seconds.into()),
            operations: self.operations,
            rate: self.rate,
            seed: self.seed,
            is_quiet: false,
        }
    }

    fn stores(&self) -> u16 {
        self.stores.unwrap_or(DEFAULT_STORES)
    }

    /// Takes the scheduler addresses from the environment, unless the flags name a cluster or ask to start one.
    fn with_env_defaults(mut self) -> LoadArguments {
        let starts_servers = self.separate
            || self.stores.is_some()
            || self.tls
            || self.scratch.is_some()
            || self.config.is_some()
            || self.program.is_some();
        if self.scheduler_addr.is_some() || starts_servers {
            return self;
        }

        self.scheduler_addr = crate::flags::schedulers_from_env();
        if let Some(addresses) = &self.scheduler_addr {
            eprintln!("measuring the cluster of {addresses}, named by {SCHEDULER_VARIABLE}");
        }
        self
    }

    fn server_spec(&self) -> Result<ServerSpec> {
        let settings = match &self.config {
            Some(path) => read_file(path)?,
            None => String::new(),
        };
        Ok(ServerSpec {
            system: self.target,
            schedulers: 1,
            stores: self.stores(),
            has_separate_processes: self.separate,
            has_tls: self.tls,
            program: self.program.clone(),
            settings,
            scratch: self.scratch.clone().unwrap_or_else(std::env::temp_dir),
        })
    }

    fn client_options(&self) -> ClientOptions {
        ClientOptions {
            api: self.api,
            connections: self.connections.into(),
            timeout: Duration::from_secs(self.timeout_seconds.into()),
            replica_read: self.replica_read,
        }
    }

    /// Rejects a batch size that the workload, the key count or the request size limit does not allow.
    fn check_batches(&self) -> Result<()> {
        let size = self.batch_size;
        let keys = self.keys;
        if size == 1 {
            return Ok(());
        }

        let reject = |reason: String| Err(Error(format!("--batch-size {size}: {reason}")));
        if let Some(workload) = self.workloads.iter().find(|workload| !workload.supports_batches())
        {
            let supported = "put, get, mixed, ycsb-a, ycsb-b, ycsb-c, ycsb-d and ycsb-f";
            return reject(format!("{} does not support batches; {supported} do", workload.name()));
        }
        if size > keys {
            return reject(format!("a batch needs distinct keys, and --keys is only {keys}"));
        }

        let bytes = size * self.params().pair_bytes();
        if bytes > REQUEST_BYTES_MAX {
            return reject(format!(
                "a batch of this size is {} KiB, and the limit is {} KiB",
                bytes >> 10,
                REQUEST_BYTES_MAX >> 10
            ));
        }
        Ok(())
    }

    /// Rejects options that the target does not support, before anything is started.
    fn check(&self) -> Result<()> {
        if let System::Other(other) = self.target {
            let name = other.name();
            let has_skerry_flags = self.scheduler_addr.is_some()
                || self.regions.is_some()
                || self.separate
                || self.replica_read;
            if has_skerry_flags {
                let flags = "--scheduler-addr, --regions, --separate and --replica-read";
                return Err(Error(format!("{flags} apply to Skerry, not to {name}")));
            }
            if self.tls {
                return Err(Error(format!("--tls applies to Skerry, not to {name}")));
            }
            if let Some(workload) =
                self.workloads.iter().find(|workload| workload.is_transactional())
            {
                return Err(Error(format!("{} is not measured on {name}", workload.name())));
            }
        }

        self.check_batches()?;
        if self.workloads.contains(&Workload::Bank) {
            Bank::check_account_count(self.accounts)?;
        }
        if self.scheduler_addr.is_none() {
            check_disk_space(&self.server_spec()?, &self.params(), &self.workloads)?;
        }
        Ok(())
    }
}

/// Rejects a data set that would fill the disk: each store holds all keys, some twice during compaction.
fn check_disk_space(spec: &ServerSpec, params: &RunParams, workloads: &[Workload]) -> Result<()> {
    let directory = spec.scratch.display();
    let disk = rustix::fs::statvfs(&spec.scratch)
        .map_err(|error| Error(format!("cannot store data in {directory}: {error}")))?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    // A store needs room for two copies, because compaction writes new files before it deletes old ones.
    let needed_bytes =
        params.pair_bytes().saturating_mul(params.keys).saturating_mul(2 * u64::from(spec.stores));

    let needs_preload = workloads.iter().any(|workload| workload.needs_preload());
    if needs_preload && needed_bytes > free_bytes {
        return Err(Error(format!(
            "{} keys take about {} MiB on {} stores; {directory} has {} MiB free",
            params.keys,
            needed_bytes >> 20,
            spec.stores,
            free_bytes >> 20,
        )));
    }
    Ok(())
}

/// Runs `skerry bench`.
pub(super) fn run(arguments: LoadArguments) -> Result<()> {
    crate::process::build_runtime(crate::process::AUTO_THREADS)?
        .block_on(run_load(&arguments.with_env_defaults()))
}

/// Runs the workloads and prints their results.
pub async fn run_load(arguments: &LoadArguments) -> Result<()> {
    arguments.check()?;
    let mut signals = StopSignals::install()?;

    let mut servers = match &arguments.scheduler_addr {
        Some(_) => {
            let certs = arguments.certs.clone().or_else(security::certs_from_env);
            security::set_dialer(arguments.tls_files.dialer(certs.as_deref())?);
            None
        }
        None if arguments.certs.is_some() || !arguments.tls_files.is_empty() => {
            let message = "--certs is for a running cluster, as are --cacert, --cert and --key; \
                           --tls starts one with TLS";
            return Err(Error(message.to_string()));
        }
        None => Some(start(&arguments.server_spec()?, &mut signals).await?),
    };

    let Measurement { outcomes, completion } =
        measure(arguments, servers.as_mut(), signals).await?;
    drop(servers);
    print_results(arguments, &outcomes, completion.is_ok());

    // A failed audit means that the store is broken, so it takes precedence over other errors.
    for bank in outcomes.iter().filter_map(|outcome| outcome.bank.as_ref()) {
        bank.check()?;
    }
    completion?;
    if let Some(outcome) = outcomes.iter().find(|outcome| outcome.window.count() == 0) {
        let reason = outcome.window.failures().first().map_or("", |(reason, _)| reason);
        return Err(Error(format!("no {} operation succeeded: {reason}", outcome.workload)));
    }
    Ok(())
}

/// Prints the results on stdout, and audit summaries and failures on stderr.
fn print_results(arguments: &LoadArguments, outcomes: &[Outcome], is_complete: bool) {
    if arguments.json {
        let results: Vec<_> = outcomes.iter().map(Outcome::json).collect();
        let target = arguments.target.name();
        let report = json!({ "complete": is_complete, "target": target, "results": results });
        print_stdout(&format!("{report}\n"));
    } else {
        let performance = outcomes.iter().map(Outcome::performance_columns).collect();
        let resources = outcomes.iter().map(Outcome::resource_columns).collect();
        print_stdout(&format!("{}\n{}", format_columns(performance), format_columns(resources)));
        eprintln!(
            "repeated: retries; us/op: microseconds of CPU time per operation; \
             disk B/B: bytes written to disk per byte of keys and values"
        );
    }

    for outcome in outcomes {
        if let Some(bank) = &outcome.bank {
            eprintln!("{}", bank.summary());
        }
        for (reason, count) in outcome.window.failures() {
            eprintln!("{}: {count} failed: {reason}", outcome.workload);
        }
    }
}

/// Formats rows of (column name, cell) as a table. All rows have the same columns.
fn format_columns(rows: Vec<Vec<(&str, String)>>) -> String {
    let mut lines: Vec<Vec<String>> = Vec::new();
    if let Some(first_row) = rows.first() {
        lines.push(first_row.iter().map(|&(name, _)| name.to_string()).collect());
    }
    for row in rows {
        lines.push(row.into_iter().map(|(_, cell)| cell).collect());
    }
    table(&lines)
}

/// The results of all workloads that were started.
struct Measurement {
    outcomes: Vec<Outcome>,
    /// An error if the run ended early, so that the outcomes are partial.
    completion: Result<()>,
}

/// Loads the data set, runs all workloads, and removes the written keys from an existing cluster.
async fn measure(
    arguments: &LoadArguments,
    mut servers: Option<&mut Servers>,
    mut signals: StopSignals,
) -> Result<Measurement> {
    let addresses = match (&servers, &arguments.scheduler_addr) {
        (Some(servers), _) => servers.addresses(),
        (None, address_list) => parse_schedulers(address_list.as_deref().unwrap_or_default())?,
    };
    let target = tokio::select! {
        target = prepare_target(arguments, &addresses) => target?,
        () = signals.next() => return Err(interrupted_error()),
    };

    // From here on a signal only sets a flag, so that the results so far can still be printed.
    let interrupted = Arc::new(AtomicBool::new(false));
    let interrupt_flag = interrupted.clone();
    tokio::spawn(async move {
        signals.next().await;
        interrupt_flag.store(true, Ordering::Relaxed);
    });

    let params = arguments.params();
    if !arguments.no_load && arguments.workloads.iter().any(|workload| workload.needs_preload()) {
        let first_key_number = 0;
        load(&params, first_key_number, &target, &interrupted).await?;
    }

    let mut outcomes = Vec::new();
    for &workload in &arguments.workloads {
        if interrupted.load(Ordering::Relaxed) {
            break;
        }

        let bank = if workload == Workload::Bank {
            Some(Bank::open(target.as_skerry()?, arguments.accounts, !arguments.no_load).await?)
        } else {
            None
        };
        let run = WorkloadRun::new(workload, &params, &target, bank, &interrupted);
        outcomes.push(run.measure(servers.as_deref_mut()).await);

        if let Some(Err(error)) = servers.as_deref_mut().map(Servers::check_running) {
            let reason = format!("{error}; the results are partial");
            return Ok(Measurement { outcomes, completion: Err(Error(reason)) });
        }
    }

    let completion = if interrupted.load(Ordering::Relaxed) {
        Err(Error("interrupted; the results are partial".to_string()))
    } else {
        Ok(())
    };
    if arguments.scheduler_addr.is_some() && !arguments.keep && !arguments.no_load {
        dataset::remove(target.as_skerry()?, &interrupted).await;
    }
    if let Target::Skerry(client) = &*target {
        client.close().await;
    }
    Ok(Measurement { outcomes, completion })
}

/// Connects to the target, splits it if requested, and checks that it can run the workloads.
async fn prepare_target(arguments: &LoadArguments, addresses: &[String]) -> Result<Arc<Target>> {
    let connect = || Target::connect(arguments.target, addresses, arguments.client_options());
    let mut target = connect().await?;
    if let Some(regions) = arguments.regions {
        let cluster = target.as_skerry()?;
        let replicas = regions::fewest_replicas(addresses).await?;
        regions::pre_split(addresses, cluster, regions, replicas).await?;
        // In a cluster that has other clients, leaders may never stop moving.
        if arguments.scheduler_addr.is_none() {
            regions::wait_for_leader_balance(addresses, regions).await?;
        }
        // The first client's region cache predates the splits.
        target = connect().await?;
    }

    let is_transactional = arguments.workloads.iter().any(|workload| workload.is_transactional());
    if is_transactional && target.as_skerry()?.keyspace().is_some() {
        let reason = "transactions are measured on clusters of API version 1";
        return Err(Error(reason.to_string()));
    }

    if arguments.workloads.iter().any(|workload| workload.spans_regions()) {
        let cluster = target.as_skerry()?;
        let keys: Vec<_> = (0..SAMPLE_KEYS)
            .map(|index| key_at(f64::from(index) / f64::from(SAMPLE_KEYS)))
            .collect();
        if keys.iter().all(|key| cluster.is_same_region(key, &keys[0])) {
            let reason = "all keys lie in one region: --regions 2 or more splits them first";
            return Err(Error(reason.to_string()));
        }
    }
    Ok(Arc::new(target))
}
