//! `skerry playground`: a whole cluster in one process, for development, tests and trying Skerry out.
//!
//! 1. The [`plan`] sets the number of stores and their addresses. All ports are bound, then the schedulers and the
//!    stores open their data concurrently ([`skerry_server::node::multi_store`]). The stores then start as usual, and
//!    talk to the schedulers and each other over loopback.
//! 2. `Ready:` is printed when every region has its replicas and a leader ([`ready`]), with commands that
//!    can be pasted ([`banner`]).
//! 3. The web UI and the shell can now stop, start, isolate and add [`stores`], and run a [`sample_load`], through the
//!    [`controls`] on the schedulers' ports.
//! 4. A signal stops the stores first, then the schedulers, even during startup.

use std::path::{Path, PathBuf};

use skerry_net::authority::CertDirectory;
use skerry_server::config::address::local_dial_address;
use skerry_server::node::engines::StoreEngines;
use skerry_server::node::multi_store::{self, StartOptions, StoreSpec};
use skerry_server::node::{Connectivity, PortFlags, bind_scheduler, data_dir, member};
use slog::Logger;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use self::controls::QueuedAction;
use self::plan::{Arguments, Plan};
use self::stores::Stores;
use crate::error::{Error, Result};
use crate::process::{StopSignals, print_stdout, serve};
use crate::security::{self, check_ports};
use crate::serve::ready_file::ReadyFile;
use crate::serve::scheduler::{SchedulerTasks, StopMode};

mod banner;
pub(crate) mod controls;
pub(crate) mod plan;
mod ready;
mod sample_load;
mod stores;

/// Builds the end of the error for a port that is in use. That error ends with the flag that selects another port, so
/// the playground passes the flag followed by its own advice wherever a flag name is expected.
macro_rules! port_hint {
    ($flag:literal) => {
        concat!(
            $flag,
            ". For a second playground beside the first: --any-port --data-dir ./data2, or --any-port --ephemeral"
        )
    };
}

const SCHEDULER_PORT_HINT: &str = port_hint!("--scheduler-addr");
const STORE_PORT_HINT: &str = port_hint!("--store-addr");
const STATUS_PORT_HINT: &str = port_hint!("--status-addr");

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let temporary = arguments.ephemeral.then(|| TempDir::with_prefix("skerry-")).transpose();
    let temporary = temporary
        .map_err(|error| Error(format!("cannot create a temporary directory: {error}")))?;

    let mut plan = Plan::from_arguments(&arguments, temporary.as_ref().map(TempDir::path))?;
    let data = match &temporary {
        Some(directory) => directory.path().to_path_buf(),
        None => PathBuf::from(&plan.first_store().storage.data_dir),
    };
    let certs = if arguments.tls {
        Some(plan.use_own_certificates(&data)?)
    } else {
        arguments.common.security.cert_directory()
    };

    let files = PlaygroundFiles {
        data_dir: data,
        config_file: arguments.common.config,
        certs,
        is_ephemeral: arguments.ephemeral,
        ready_file: ReadyFile::new(arguments.ready_file)?,
    };
    serve(&plan.first_store().clone(), async |logger| run_cluster(plan, &files, logger).await)
}

/// The playground's files on disk.
struct PlaygroundFiles {
    data_dir: PathBuf,
    config_file: Option<PathBuf>,
    certs: Option<CertDirectory>,
    /// Whether the data is removed at the end.
    is_ephemeral: bool,
    ready_file: ReadyFile,
}

/// Starts the schedulers and the stores, serves until a signal, and stops them.
async fn run_cluster(mut plan: Plan, files: &PlaygroundFiles, logger: Logger) -> Result<()> {
    let mut signals = StopSignals::install()?;
    signals.temporary_directory = files.is_ephemeral.then(|| files.data_dir.clone());
    if !files.is_ephemeral {
        data_dir::check_single_process_cluster(&files.data_dir, &logger)?;
    }

    let security = security::open(
        plan.first_store(),
        files.config_file.as_deref(),
        &[plan.first_store().server.advertised()],
        &logger,
    )?;
    let mut stores = Stores::new(plan.first_store().clone(), &files.data_dir, &security, &logger);
    let (scheduler_listeners, store_specs) =
        bind(&mut plan, &files.data_dir, &stores, &logger).await?;

    // The schedulers open their data while the stores open theirs, to shorten the startup.
    let opening_schedulers = spawn_blocking({
        let configs = plan.schedulers.clone();
        let data = files.data_dir.clone();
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
    let opened_stores = multi_store::open(store_specs).await;
    // If both fail, only the schedulers' error is reported.
    let opened_schedulers = opening_schedulers
        .await
        .map_err(|error| Error(format!("the scheduler failed to open: {error}")))??;
    let opened_stores = opened_stores?;

    let (handlers, actions) = controls::handlers(stores.subscribe());
    let opened_schedulers =
        opened_schedulers.into_iter().map(|opened| opened.with_playground(handlers.clone()));
    let schedulers = SchedulerTasks::start(opened_schedulers.zip(scheduler_listeners));
    let serve_result = serve_until_signal(
        &plan,
        opened_stores,
        files,
        &logger,
        &mut signals,
        &mut stores,
        actions,
    )
    .await;

    // The stores that have started are stopped cleanly even if the startup has failed.
    let stopping = async {
        stores.stop().await?;
        schedulers.stop(StopMode::Immediate).await;
        Ok(())
    };
    let stop_result = signals.or_force_exit(stopping).await;

    if !files.is_ephemeral && serve_result.is_ok() && stop_result.is_ok() {
        print_stdout(&format!("Stopped. The data stays in {}\n", files.data_dir.display()));
    }
    serve_result.and(stop_result)
}

/// Binds every port, and records the actual addresses in `plan`. Returns the schedulers' listeners, and the stores.
async fn bind(
    plan: &mut Plan,
    data: &Path,
    stores: &Stores,
    logger: &Logger,
) -> Result<(Vec<TcpListener>, Vec<StoreSpec>)> {
    let mut scheduler_listeners = Vec::new();
    for config in &mut plan.schedulers {
        scheduler_listeners.push(bind_scheduler(config, SCHEDULER_PORT_HINT).await?);
    }
    if scheduler_listeners.len() > 1 {
        let addresses: Vec<String> =
            plan.schedulers.iter().map(|config| config.advertised_address().to_string()).collect();
        for config in &mut plan.schedulers {
            config.join = addresses.clone();
        }
    }

    let first_scheduler = &plan.schedulers[0];
    let mut specs = Vec::new();
    for (index, store) in plan.stores.iter_mut().enumerate() {
        store.scheduler = first_scheduler.clone();
        store.server.scheduler_addr = local_dial_address(&first_scheduler.addr);
        let flags = PortFlags { store: STORE_PORT_HINT, status: STATUS_PORT_HINT };
        specs.push(stores.bind(index, store, flags).await?);
    }

    let store_listeners = specs.iter().flat_map(|store| match &store.connectivity {
        Connectivity::Network(listeners) => listeners.all().collect(),
        Connectivity::InProcess(_) => Vec::new(),
    });
    // Refuse to expose a new cluster without TLS. The first scheduler's directory shows whether the cluster is new.
    let directory = data.join(plan::scheduler_directory(1));
    check_ports(
        scheduler_listeners.iter().chain(store_listeners),
        &directory,
        plan.first_store(),
        logger,
    )?;
    Ok((scheduler_listeners, specs))
}

/// Starts the stores, announces readiness, and carries out `actions`. Returns on a signal at any point.
async fn serve_until_signal(
    plan: &Plan,
    opened_stores: Vec<(StoreSpec, StoreEngines)>,
    files: &PlaygroundFiles,
    logger: &Logger,
    signals: &mut StopSignals,
    stores: &mut Stores,
    mut actions: mpsc::Receiver<QueuedAction>,
) -> Result<()> {
    let (cancel, cancelled) = watch::channel(false);
    let options = StartOptions { api_version: plan.api_version, cancelled };
    signals.halt_on_signal(&cancel, stores.start(opened_stores, &options)).await?;

    if *options.cancelled.borrow() {
        return Ok(());
    }
    tokio::select! {
        ready = ready::wait_until_ready(plan, &stores.nodes, &files.data_dir, logger) => ready?,
        () = signals.next() => return Ok(()),
    }

    let scheduler = plan.first_store().scheduler.advertised_address();
    files.ready_file.write(scheduler, &plan.stores, &files.data_dir)?;
    print_stdout(&banner::format_banner(
        &plan.stores,
        &files.data_dir,
        files.is_ephemeral,
        files.certs.as_ref(),
    ));

    while !*options.cancelled.borrow() {
        let (action, reply) = tokio::select! {
            Some(queued) = actions.recv() => queued,
            () = signals.next() => break,
        };
        let result = signals.halt_on_signal(&cancel, stores.apply(action, &options)).await;
        // The caller may have disconnected.
        let _ = reply.send(result);
    }
    Ok(())
}
