//! `skerry ctl`: inspects and changes a running cluster, as a client.
//!
//! With API version 2, commands work in one keyspace, adding and stripping its key prefix. Keys and values are
//! exact bytes, unless the user asks for escapes ([`notation`]). With `--json` every command prints one JSON
//! value; `watch` prints one for each event.
//!
//! Pairs, regions and timestamps are requested over gRPC, as client libraries do. Admin commands ([`store`],
//! [`operator`], [`balancer`], [`gc`]) use the JSON API on the same port ([`super::http`]).

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skerry_base::hex::to_hex;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::codec::encode_bytes;
use skerry_proto::pdpb;
use skerry_server::scheduler_client::SchedulerClient;
use skerry_storage::storage::ApiVersion;

use self::connection::REGIONS_MAX;
use self::globals::Globals;
use self::notation::Notation;
use self::output::{CommandOutput, text_row};
use crate::error::{Error, Result};
use crate::flags::{DEFAULT_SCHEDULER, SCHEDULER_VARIABLE, parse_schedulers};
use crate::http::{HttpClient, connect_scheduler, http_client};
use crate::output::text::{escape, table};
use crate::security::{self, CERTS_VARIABLE};
use crate::tls_flags::TlsFiles;

mod backup;
mod balancer;
mod clock;
mod confirm;
mod connection;
mod data;
mod diagnose;
mod etcd;
mod events;
mod gc;
mod globals;
mod health;
mod import_export;
mod keyspace;
mod lag;
mod lock_waits;
mod locks;
mod members;
mod notation;
mod operator;
mod output;
mod probe;
mod progress_display;
mod quota;
mod ready;
mod recover;
mod region_keys;
mod rule;
mod selection;
mod settings;
pub(crate) mod shell;
mod store;
mod store_name;
mod top;
mod upgrade;
mod watches;
mod web_ui;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The schedulers, separated by commas
    #[arg(long, alias = "endpoints", global = true, env = SCHEDULER_VARIABLE)]
    #[arg(help_heading = "Global options")]
    #[arg(default_value = DEFAULT_SCHEDULER, value_name = "HOST:PORT,...")]
    scheduler_addr: String,
    /// Use TLS with the certificates in this directory: ca.crt, and the first .crt and .key pair found among admin,
    /// client, metrics and tls
    #[arg(long, global = true, env = CERTS_VARIABLE, value_name = "DIR", help_heading = "TLS")]
    certs: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long, global = true, help_heading = "Global options")]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Data(data::Command),
    /// List and remove named watches, for which old versions are kept
    Watches {
        /// Default: list
        #[command(subcommand)]
        command: Option<watches::Command>,
    },
    /// List and manage stores
    Store {
        /// Default: list
        #[command(subcommand)]
        command: Option<store::Command>,
    },
    /// Show regions
    Region(RegionArguments),
    /// List, add and cancel operators, the changes in progress on regions
    #[command(subcommand)]
    Operator(operator::Command),
    /// List, set and delete placement rules
    #[command(subcommand)]
    Rule(rule::Command),
    /// List and manage the scheduler's members and balancers
    #[command(subcommand)]
    Scheduler(balancer::Command),
    /// Show and change settings while the cluster runs
    Config(settings::Arguments),
    /// Inspect and control garbage collection of old transaction versions
    #[command(subcommand)]
    Gc(gc::Command),
    /// Create, list, rename and enable keyspaces
    #[command(subcommand)]
    Keyspace(keyspace::Command),
    /// Show and set the storage quotas of keyspaces and limited clients
    #[command(subcommand)]
    Quota(quota::Command),
    /// Create and manage etcd tenants, and read and write their keys
    #[command(subcommand)]
    Etcd(Box<etcd::Command>),
    /// Back up and restore the cluster's keys
    #[command(subcommand)]
    Backup(backup::Command),
    /// Copy keys into this cluster, from a running TiKV or Skerry cluster, or from a file
    Import(Box<import_export::ImportArguments>),
    /// Export keys to a file that other programs can read; by default both raw and transactional keys
    Export(Box<import_export::ExportArguments>),
    /// Show and finish an upgrade to a newer release
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Rebuild the regions that have permanently lost their majority, from the surviving replicas
    Recover(recover::Arguments),
    /// Report whether the cluster is healthy, also in the exit code
    #[command(visible_alias = "status")]
    Health(health::Arguments),
    /// Write an archive for a bug report, without keys, values or secrets
    Diagnose(diagnose::Arguments),
    /// Show and disarm the alarms, which are raised when something was lost
    #[command(subcommand)]
    Alarm(health::AlarmCommand),
    /// Correct the cluster's time
    #[command(subcommand)]
    Clock(clock::Command),
    /// Report whether the cluster serves clients, or wait until it does
    Ready(ready::Arguments),
    /// Monitor problems, stores, load and operators in the terminal, as in the web UI
    Top(top::Arguments),
    /// Serve the web UI to a browser on this machine, which then needs no certificate
    Page(web_ui::Arguments),
    /// List cluster events: starts, failures, scheduler leader changes and changed settings
    Events,
    /// Print a timestamp of the cluster
    Tso,
}

#[derive(Debug, Args)]
struct RegionArguments {
    /// Region id; default: all
    id: Option<u64>,
    #[command(subcommand)]
    command: Option<RegionCommand>,
}

#[derive(Debug, Subcommand)]
enum RegionCommand {
    /// List all regions; --json shows long keys in full
    List,
    /// Show the region that holds a key, and the key as PD's API and pd-ctl need it
    Key {
        /// The key, as an application writes it
        key: String,
        /// Treat KEY as a raw key; default: a transactional key
        #[arg(long)]
        raw: bool,
        /// The keyspace, with API version 2; default: DEFAULT
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
        #[command(flatten)]
        notation: Notation,
    },
}

pub(super) fn run(arguments: Arguments, tls_files: &TlsFiles) -> Result<()> {
    let Arguments { scheduler_addr, certs, json: is_json, command } = arguments;
    let schedulers = parse_schedulers(&scheduler_addr)?;
    security::set_dialer(tls_files.dialer(certs.as_deref())?);
    let runtime = crate::process::build_runtime(1)?;
    let globals = &Globals { http: http_client(schedulers.clone()), schedulers, certs, is_json };
    let http = &globals.http;

    // `health` prints its report even if it exits with an error.
    let mut exit_result = Ok(());
    let output = runtime.block_on(async {
        match command {
            Command::Store { command } => store::run(command, globals).await,
            Command::Operator(command) => operator::run(command, globals).await,
            Command::Rule(command) => rule::run(command, globals).await,
            Command::Scheduler(command) => balancer::run(command, http).await,
            Command::Config(arguments) => settings::run(arguments, http).await,
            Command::Gc(command) => gc::run(command, http).await,
            Command::Keyspace(command) => keyspace::run(command, http).await,
            Command::Quota(command) => quota::run(command, http).await,
            Command::Etcd(command) => etcd::run(*command, globals).await,
            Command::Backup(command) => backup::run(command, globals).await,
            Command::Import(arguments) => import_export::import(*arguments, globals).await,
            Command::Export(arguments) => import_export::export(*arguments, globals).await,
            Command::Upgrade(command) => upgrade::run(command, http).await,
            Command::Recover(arguments) => recover::run(arguments, globals).await,
            Command::Ready(arguments) => ready::run(arguments, &globals.schedulers).await,
            Command::Top(arguments) => top::run(arguments, globals).await,
            Command::Page(arguments) => web_ui::run(arguments, globals, tls_files).await,
            Command::Events => events::run(http).await,
            Command::Diagnose(arguments) => diagnose::run(arguments, globals).await,
            Command::Clock(command) => clock::run(command, http).await,
            Command::Alarm(command) => health::run_alarm(command, http).await,
            Command::Health(arguments) => {
                let (mut output, health_result) = health::run(arguments, http).await?;
                exit_result = health_result;
                locks::add_to_health(&mut output, &globals.schedulers).await;
                Ok(output)
            }
            Command::Data(command) => data::run(command, globals).await,
            Command::Watches { command } => watches::run(command, globals).await,
            Command::Region(arguments) => run_region(arguments, globals).await,
            Command::Tso => timestamp(&connect_scheduler(&globals.schedulers).await?).await,
        }
    })?;

    output.print(is_json);
    exit_result
}

async fn run_region(arguments: RegionArguments, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    let scheduler = &connect_scheduler(&globals.schedulers).await?;

    let Some(RegionCommand::Key { key, raw, keyspace, notation }) = arguments.command else {
        return list_regions(scheduler, http, arguments.id).await;
    };

    let codec = region_keys::codec_for_keyspace(scheduler, keyspace.as_deref(), raw).await?;
    let key = notation.parse(key);
    let info = scheduler.region(&region_keys::boundary(codec, &key)).await?;
    let region = info.region.ok_or_else(|| Error("no region is known for this key".to_string()))?;

    let mut output = list_regions(scheduler, http, Some(region.id)).await?;
    let encoded = to_hex(&encode_bytes(&codec.to_wire(&key)));
    output.text += &format!("Encoded for PD's API and pd-ctl: {encoded}\n");
    output.json[0]["encoded_key"] = encoded.into();
    Ok(output)
}

/// Lists all regions, or only the one with `region_id`. Long keys are truncated in the table, but not in the JSON.
async fn list_regions(
    scheduler: &SchedulerClient,
    http: &HttpClient,
    region_id: Option<u64>,
) -> Result<CommandOutput> {
    let mut regions = scheduler.scan_regions(b"", REGIONS_MAX).await?;
    if let Some(id) = region_id {
        regions.retain(|info| info.region.as_ref().is_some_and(|region| region.id == id));
        if regions.is_empty() {
            let reason = format!("there is no region {id}; `skerry ctl region list` lists all");
            return Err(Error(reason));
        }
    }

    let tenants = etcd::names_by_region(&regions, http).await;
    let truncating_formatter = region_keys::formatter(scheduler).await?;
    let full_formatter = KeyFormatter { escape, ..truncating_formatter };

    let mut rows = vec![text_row(&["id", "start", "end", "epoch", "leader", "stores"])];
    let mut entries = Vec::new();
    for info in &regions {
        let Some(region) = &info.region else { continue };
        let epoch = region.epoch();
        let tenant = tenants.get(&region.id);
        // The JSON reports store 0 for a region without a leader.
        let leader = info.leader.map_or(0, |leader| leader.store_id);
        let stores: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        let [start, end] = match tenant {
            Some(name) => [format!("(etcd {name})"), String::new()],
            None => {
                region_keys::format_range(&truncating_formatter, &region.start_key, &region.end_key)
            }
        };

        rows.push(vec![
            region.id.to_string(),
            start,
            end,
            format!("{}.{}", epoch.conf_ver, epoch.version),
            if leader == 0 { "none".to_string() } else { format!("store {leader}") },
            stores.iter().map(u64::to_string).collect::<Vec<_>>().join(","),
        ]);
        entries.push(json!({
            "id": region.id,
            "start_key": full_formatter.boundary(&region.start_key),
            "end_key": full_formatter.boundary(&region.end_key),
            "start_key_hex": to_hex(&region.start_key),
            "end_key_hex": to_hex(&region.end_key),
            "conf_ver": epoch.conf_ver,
            "version": epoch.version,
            "leader_store": leader,
            "stores": stores,
            "etcd_tenant": tenant,
        }));
    }

    Ok(CommandOutput {
        text: table(&rows) + &initial_regions_note(&regions),
        json: Value::from(entries),
    })
}

/// Explains why a new cluster has several regions. Returns an empty string once the boundaries have changed.
fn initial_regions_note(regions: &[pdpb::Region]) -> String {
    let later_regions = regions.iter().skip(1).filter_map(|info| info.region.as_ref());
    let split_keys: Vec<_> = later_regions.map(|region| region.start_key.clone()).collect();
    let api_version = [ApiVersion::V1, ApiVersion::V2]
        .into_iter()
        .find(|version| version.initial_split_keys() == split_keys);

    let reason = match api_version {
        Some(ApiVersion::V1) => "the last region lies above all keys in use",
        Some(ApiVersion::V2) => {
            "raw keys and transactions have a region each, between three others"
        }
        None => return String::new(),
    };
    format!(
        "A new cluster has {} regions: {reason}, so that scans of clients find an end.\n",
        split_keys.len() + 1
    )
}

async fn timestamp(scheduler: &SchedulerClient) -> Result<CommandOutput> {
    let timestamp = scheduler.timestamp().await?;
    let ts = timestamp.get();
    let physical = timestamp.physical_ms();
    let logical = timestamp.logical();
    Ok(CommandOutput {
        text: format!("{ts}\nphysical {physical} ms, logical {logical}\n"),
        json: json!({ "ts": ts, "physical_ms": physical, "logical": logical }),
    })
}
