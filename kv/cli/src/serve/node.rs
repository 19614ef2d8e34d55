//! `skerry node`: a store and a scheduler in one process. The same command line works on every machine, at the first
//! start, after a restart, and after the loss of the disk.
//!
//! The process finds itself in `--join`: its address is the first one there that it can listen on. So the same line
//! also works three times on one machine, if the list names three ports.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use skerry_raftstore::engine::directory::release_reserve_if_full;
use skerry_scheduler::config::SchedulerConfig;
use skerry_server::config::Config;
use skerry_server::config::address::{host_of, local_dial_address, port_of};
use skerry_server::config::load::LoadedConfig;
use skerry_server::node::data_dir::{ProcessKind, SCHEDULER_DIR, STORE_DIR};
use skerry_server::node::{Listeners, PortFlags, bind_scheduler, member};
use skerry_server::server::listen;
use skerry_storage::storage::ApiVersion;
use tokio::net::TcpListener;
use tokio::task::block_in_place;

use crate::error::{Error, Result};
use crate::flags::{
    CommonFlags, LabelFlag, apply_flag, locate_data, parse_schedulers, requested_api_version,
    size_for_machine, validate_config,
};
use crate::process::{StopSignals, print_stdout, serve};
use crate::security::{self, check_ports, scheme};
use crate::serve::etcd_port::{EtcdFlags, etcdctl_example, ready_line_suffix};
use crate::serve::lifecycle::{Lifecycle, LifecycleFlags};
use crate::serve::ready_file::ReadyFile;
use crate::serve::scheduler::{SchedulerTasks, StopMode};
use crate::serve::server::default_status_address;

const PORT_FLAGS: PortFlags = PortFlags { store: "--store-addr", status: "--status-addr" };

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: CommonFlags,
    /// The scheduler addresses of all nodes, this one included; the default port is 2379. Or set `scheduler.join`
    #[arg(long, value_name = "HOST:PORT,...")]
    join: Option<String>,
    /// Where the scheduler listens; default: this machine's address in --join
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// The scheduler's address for others, if it differs from --addr
    #[arg(long, value_name = "HOST:PORT", requires = "addr")]
    advertise_addr: Option<String>,
    /// Where the store serves clients; default: the same host, port 20160
    #[arg(long, value_name = "HOST:PORT")]
    store_addr: Option<String>,
    /// Where the store serves /metrics, /status and /config; default: 20 ports above the store
    #[arg(long, value_name = "HOST:PORT")]
    status_addr: Option<String>,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// The scheduler's name in the member list; default: the host
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    labels: LabelFlag,
    /// The data directory, instead of `storage.data-dir`; default `./data`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// 1 or 2; fixed when the cluster is created
    #[arg(long, value_name = "VERSION")]
    api_version: Option<u32>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    #[command(flatten)]
    lifecycle: LifecycleFlags,
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let mut loaded = arguments.common.load()?;
    size_for_machine(&mut loaded);
    let api_version =
        requested_api_version(&mut loaded, arguments.api_version).and_then(ApiVersion::from_number);
    let ready_file = ReadyFile::new(arguments.ready_file.clone())?;

    serve(&loaded.config.clone(), async |logger| {
        let mut signals = StopSignals::install()?;
        let (mut config, listener) = bind(&arguments, loaded).await?;
        let process = ProcessKind::Node { port: port_of(&config.scheduler.addr) };
        let data_dir =
            locate_data(arguments.data_dir.as_deref(), &config.storage, process, &logger);
        data_dir.check_not_taken()?;
        data_dir.check_start(&config.scheduler.join, config.scheduler.advertised_address())?;
        let data = data_dir.path();
        // The scheduler opens first, and has no reserve of its own.
        let directory = data.join(STORE_DIR);
        if directory.exists() {
            release_reserve_if_full(&directory)?;
        }

        let security = security::open(
            &config,
            arguments.common.config.as_deref(),
            &[config.scheduler.advertised_address(), config.server.advertised()],
            &logger,
        )?;
        // The ports are bound here only for the check, which must run before the data directory is created.
        let ports = Listeners::bind(&mut config.clone(), PORT_FLAGS, &security).await?;
        check_ports(
            [&listener].into_iter().chain(ports.all()),
            &data.join(SCHEDULER_DIR),
            &config,
            &logger,
        )?;
        drop(ports);

        let scheduler_address = Some(config.scheduler.advertised_address());
        let lifecycle = Lifecycle::start(arguments.lifecycle, scheduler_address, &logger).await?;
        let opened = block_in_place(|| {
            member::OpenedScheduler::open(
                &config.scheduler,
                config.http_budget(),
                &data.join(SCHEDULER_DIR),
                &security,
                logger.clone(),
            )
        })?;
        let scheduler_tasks =
            SchedulerTasks::start([(opened.with_old_data_check(&data_dir), listener)]);

        let run_store = async {
            let listeners = Listeners::bind(&mut config, PORT_FLAGS, &security).await?;
            let start = lifecycle.start_store(
                &mut config,
                api_version,
                &directory,
                listeners,
                PORT_FLAGS,
                &mut signals,
            );
            let Some(node) = start.await? else { return Ok(()) };
            let scheduler = config.scheduler.advertised_address();
            ready_file.write(scheduler, std::slice::from_ref(&config), data)?;
            print_stdout(&ready_line(&config, node.store_id(), &arguments.common));
            lifecycle.serve(node, &config, &security.dialer(), &mut signals).await
        };
        let result = run_store.await;

        // The scheduler stops last, even if the store has failed, because the store needs it until then.
        signals.or_force_exit(scheduler_tasks.stop(StopMode::TransferLeadership)).await;
        result
    })
}

/// Returns the `Ready:` line, followed by an example for etcd's API.
fn ready_line(config: &Config, store_id: u64, flags: &CommonFlags) -> String {
    let scheduler = config.scheduler.advertised_address();
    let store = config.server.advertised();
    let status = config.server.advertised_status();
    format!(
        "Ready: scheduler {scheduler}, store {store_id} at {store}, status {}://{status}{}\n{}",
        scheme(config),
        ready_line_suffix(config),
        etcdctl_example(config, flags.security.cert_directory().as_ref()),
    )
}

/// Binds the scheduler's port, and derives the other addresses from it.
async fn bind(
    arguments: &Arguments,
    LoadedConfig { mut config, explicit_keys, .. }: LoadedConfig,
) -> Result<(Config, TcpListener)> {
    let Config { scheduler, server, security, .. } = &mut config;
    apply_flag(&mut scheduler.join, arguments.join.as_deref().map(parse_schedulers).transpose()?);
    if scheduler.join.is_empty() {
        let advice = "list the hosts of all nodes, this one included, in --join or in the file's scheduler.join";
        return Err(Error(format!("this node is not configured: {advice}")));
    }

    arguments.labels.apply(server)?;
    apply_flag(&mut scheduler.name, arguments.name.clone());
    apply_flag(&mut scheduler.addr, arguments.addr.clone());
    apply_flag(&mut scheduler.advertise_addr, arguments.advertise_addr.clone());
    let listener = if arguments.addr.is_some() || explicit_keys.contains("scheduler.addr") {
        bind_scheduler(scheduler, "--addr").await?
    } else {
        bind_own_join_address(scheduler).await?
    };

    let own_address = scheduler.advertised_address();
    let host = host_of(own_address);
    if !explicit_keys.contains("server.addr") {
        // The stores of nodes on one host take consecutive ports, in the order of their schedulers' ports.
        let rank = scheduler
            .join
            .iter()
            .filter(|other| host_of(other) == host && port_of(other) < port_of(own_address))
            .count();
        let port = usize::from(port_of(&server.addr)) + rank;
        server.addr = format!("{}:{port}", host_of(&scheduler.addr));
    }
    apply_flag(&mut server.addr, arguments.store_addr.clone());
    if !explicit_keys.contains("server.advertise-addr")
        && host_of(&server.addr) == host_of(&scheduler.addr)
    {
        server.advertise_addr = format!("{host}:{}", port_of(&server.addr));
    }

    if !explicit_keys.contains("server.status-addr") {
        apply_flag(&mut server.status_addr, default_status_address(&server.addr));
    }
    apply_flag(&mut server.status_addr, arguments.status_addr.clone());
    arguments.etcd.apply(server);

    server.scheduler_addr = match security.tls_mode() {
        None => local_dial_address(&scheduler.addr),
        // A certificate that `skerry cert` has not issued may not be valid for the loopback address.
        Some(_) => own_address.to_string(),
    };
    Ok((validate_config(config)?, listener))
}

/// Binds the first address in `join` that belongs to this machine and is free, and makes it the scheduler's address.
async fn bind_own_join_address(scheduler: &mut SchedulerConfig) -> Result<TcpListener> {
    let mut reasons = Vec::new();
    let mut are_all_remote = true;
    for entry in &scheduler.join {
        match TcpListener::bind(entry).await {
            Ok(mut listener) => {
                scheduler.addr = entry.clone();
                scheduler.advertise_addr = entry.clone();
                // Debian resolves a machine's own name to a loopback address, which other machines cannot reach.
                if is_host_name(entry)
                    && listener.local_addr().is_ok_and(|address| address.ip().is_loopback())
                {
                    drop(listener);
                    scheduler.addr = format!("0.0.0.0:{}", port_of(entry));
                    listener = listen(&mut scheduler.addr, "--addr").await?;
                }
                return Ok(listener);
            }
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
                reasons.push(format!("{entry} is another machine"));
            }
            Err(error) => {
                are_all_remote = false;
                reasons.push(format!("{entry}: {error}"));
            }
        }
    }

    if are_all_remote {
        return Err(Error(format!(
            "every entry of --join belongs to another machine. To add only a store, run `skerry server` with \
             --scheduler-addr {}. To add a scheduler too, add this machine to the list. Behind NAT, set --addr and \
             --advertise-addr",
            scheduler.join.join(",")
        )));
    }
    Err(Error(format!("this node cannot listen on any entry of --join: {}", reasons.join("; "))))
}

/// Whether the host of `address` is a name other than `localhost`.
fn is_host_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err() && host_of(address) != "localhost"
}
