//! `skerry playground`: a whole cluster in one process, for development, tests and trying Skerry out.
//!
//! 1. The [`plan`] sets the number of stores and their addresses. All ports are bound, then the scheduler and the
//!    stores open their data concurrently ([`skerry_server::node::multi_store`]). The stores then start as usual, and talk
//!    to the scheduler and each other over loopback.
//! 2. `Ready:` is printed when every region has its replicas and a leader ([`ready`]), with commands that
//!    can be pasted ([`banner`]).
//! 3. A signal stops the stores first, then the scheduler, even during startup.

use std::path::{Path, PathBuf};

use skerry_net::Security;
use skerry_net::authority::CertDirectory;
use skerry_server::config::address::local_dial_address;
use skerry_server::node::engines::StoreEngines;
use skerry_server::node::multi_store::{self, StartOptions, StoreSpec};
use skerry_server::node::{
    Connectivity, Listeners, Node, PortFlags, bind_scheduler, data_dir, member,
};
use slog::Logger;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use self::plan::Arguments;
use crate::error::{Error, Result};
use crate::process::{StopSignals, print_stdout, serve};
use crate::ready_file::{ReadyFile, ReadyInfo};
use crate::scheduler::SchedulerTasks;
use crate::security::{self, check_ports};

mod banner;
pub(crate) mod plan;
mod ready;

use plan::Plan;

/// The hint shown when the port of this flag is in use.
macro_rules! instead_of {
    ($flag:literal) => {
        concat!(
            $flag,
            ". For a second playground beside the first: --any-port --data-dir ./data2, or --any-port --ephemeral"
        )
    };
}

const SCHEDULER_PORT_HINT: &str = instead_of!("--scheduler-addr");
const STORE_PORT_HINT: &str = instead_of!("--store-addr");
const STATUS_PORT_HINT: &str = instead_of!("--status-addr");

pub(super) fn run(arguments: Arguments) -> Result<()> {
    let temporary = if arguments.ephemeral {
        Some(
            tempfile::Builder::new()
                .prefix("skerry-")
                .tempdir()
                .map_err(|error| Error(format!("cannot create a temporary directory: {error}")))?,
        )
    } else {
        None
    };
    let mut plan =
        Plan::from_arguments(&arguments, temporary.as_ref().map(|directory| directory.path()))?;
    let data = match &temporary {
        Some(directory) => directory.path().to_path_buf(),
        None => PathBuf::from(&plan.first_store().storage.data_dir),
    };
    let certs = if arguments.tls {
        Some(plan.use_own_certificates(&data)?)
    } else {
        arguments.common.security.cert_directory()
    };
    let ready_file = ReadyFile::new(arguments.ready_file)?;
    let place = PlaygroundFiles {
        data,
        config_file: arguments.common.config,
        certs,
        is_ephemeral: arguments.ephemeral,
        ready_file,
    };
    serve(&plan.first_store().clone(), async |logger| run_cluster(plan, &place, logger).await)
}

/// The playground's files on disk.
struct PlaygroundFiles {
    data: PathBuf,
    config_file: Option<PathBuf>,
    certs: Option<CertDirectory>,
    /// Whether the data is removed at the end.
    is_ephemeral: bool,
    ready_file: ReadyFile,
}

async fn run_cluster(mut plan: Plan, place: &PlaygroundFiles, logger: Logger) -> Result<()> {
    let mut signals = StopSignals::install()?;
    signals.temporary_directory = place.is_ephemeral.then(|| place.data.clone());
    if !place.is_ephemeral {
        data_dir::check_single_process_cluster(&place.data, &logger)?;
    }
    let security = security::open(
        plan.first_store(),
        place.config_file.as_deref(),
        &[plan.first_store().server.advertised()],
        &logger,
    )?;
    let (ports, members) = bind(&mut plan, &place.data, &security, &logger).await?;
    let opening = spawn_blocking({
        let configs = plan.schedulers.clone();
        let data = place.data.clone();
        let logger = logger.clone();
        let http_budget = plan.first_store().http_budget();
        let open = move |(config, number)| {
            member::OpenedScheduler::open(
                &config,
                http_budget,
                &data.join(plan::scheduler_directory(number)),
                &security,
                logger.clone(),
            )
        };
        move || configs.into_iter().zip(1..).map(open).collect::<skerry_server::Result<Vec<_>>>()
    });
    let members = multi_store::open(members).await;
    // If both fail, the cause is the same, so one error is enough.
    let opened = opening
        .await
        .map_err(|error| Error(format!("the scheduler failed to open: {error}")))??;
    let members = members?;
    let schedulers = SchedulerTasks::start(opened.into_iter().zip(ports));
    let mut nodes = Vec::new();
    let played = serve_until_signal(&plan, members, place, &logger, &mut signals, &mut nodes).await;
    let stopping = async {
        multi_store::stop(nodes).await?;
        schedulers.stop(false).await;
        Ok(())
    };
    let stopped = signals.or_force_exit(stopping).await;
    if !place.is_ephemeral && played.is_ok() && stopped.is_ok() {
        print_stdout(&format!("Stopped. The data stays in {}\n", place.data.display()));
    }
    played.and(stopped)
}

/// Binds every port and records the actual addresses in `plan`.
async fn bind(
    plan: &mut Plan,
    data: &Path,
    security: &Security,
    logger: &Logger,
) -> Result<(Vec<tokio::net::TcpListener>, Vec<StoreSpec>)> {
    let mut ports = Vec::new();
    for config in &mut plan.schedulers {
        ports.push(bind_scheduler(config, SCHEDULER_PORT_HINT).await?);
    }
    if ports.len() > 1 {
        let all: Vec<String> =
            plan.schedulers.iter().map(|config| config.advertised_address().to_string()).collect();
        for config in plan.schedulers.iter_mut() {
            config.join = all.clone();
        }
    }
    let config = &plan.schedulers[0];
    let mut members = Vec::new();
    for (number, store) in (1..).zip(&mut plan.stores) {
        store.scheduler = config.clone();
        store.server.scheduler_addr = local_dial_address(&config.addr);
        let flags = PortFlags { store: STORE_PORT_HINT, status: STATUS_PORT_HINT };
        let listeners = Listeners::bind(store, flags, security).await?;
        members.push(StoreSpec {
            directory: data.join(plan::store_directory(number)),
            connectivity: Connectivity::Network(listeners),
            logger: logger.new(slog::o!("at" => store.server.addr.clone())),
            config: store.clone(),
        });
    }
    let of_stores = members.iter().flat_map(|member| match &member.connectivity {
        Connectivity::Network(ports) => ports.all().collect(),
        Connectivity::InProcess(_) => Vec::new(),
    });
    let directory = data.join(plan::scheduler_directory(1));
    check_ports(ports.iter().chain(of_stores), &directory, plan.first_store(), logger)?;
    Ok((ports, members))
}

/// Starts the stores, announces readiness, and returns on a signal at any point. Started stores are left in `nodes`.
async fn serve_until_signal(
    plan: &Plan,
    members: Vec<(StoreSpec, StoreEngines)>,
    place: &PlaygroundFiles,
    logger: &Logger,
    signals: &mut StopSignals,
    nodes: &mut Vec<Node>,
) -> Result<()> {
    let (halt, cancelled) = watch::channel(false);
    let manner = StartOptions { api_version: plan.api_version, cancelled };
    signals.halt_on_signal(&halt, multi_store::start(members, &manner, nodes)).await?;
    for node in nodes.iter() {
        node.enable_backup_jobs(skerry_admin::worker::start);
    }
    if *manner.cancelled.borrow() {
        return Ok(());
    }
    tokio::select! {
        ready = ready::wait_until_ready(plan, nodes, &place.data, logger) => ready?,
        () = signals.next() => return Ok(()),
    }
    let servers = || plan.stores.iter().map(|store| &store.server);
    place.ready_file.write(&ReadyInfo {
        scheduler: plan.first_store().scheduler.advertised_address().to_string(),
        stores: servers().map(|server| server.advertised().to_string()).collect(),
        status: servers().map(|server| server.advertised_status()).collect(),
        etcd: servers().filter_map(|server| server.advertised_etcd()).collect(),
        data: place.data.clone(),
    })?;
    print_stdout(&banner::format_banner(
        &plan.stores,
        &place.data,
        place.is_ephemeral,
        place.certs.as_ref(),
    ));
    signals.next().await;
    Ok(())
}
