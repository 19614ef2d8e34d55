//! `skerry playground`: a whole cluster in one process, for development, tests and trying Skerry out.
//!
//! 1. The [`plan`] sets the number of stores and their addresses. All ports are bound, then the scheduler and the
//!    stores open their data concurrently ([`skerry_server::node::together`]). The stores then start as usual, and talk
//!    to the scheduler and each other over loopback.
//! 2. `Ready:` is printed when every region has its replicas and a leader ([`ready`]), with commands that
//!    can be pasted ([`invitation`]).
//! 3. A signal stops the stores first, then the scheduler, even during startup.

use std::path::{Path, PathBuf};

use skerry_security::Security;
use skerry_security::authority::Folder;
use skerry_server::config::address::from_here;
use skerry_server::node::opened::Opened;
use skerry_server::node::together::{self, Member, StartOptions};
use skerry_server::node::{Link, Listeners, Node, PortFlags, data_dir, member, scheduler};
use slog::Logger;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use self::plan::Arguments;
use crate::error::{Error, Result};
use crate::process::{StopSignals, say, serve};
use crate::ready_file::{ReadyFile, ReadyInfo};
use crate::scheduler::Beside;
use crate::security::{self, check_ports};

mod invitation;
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

const SCHEDULER_PORT: &str = instead_of!("--scheduler-addr");
const STORE_PORT: &str = instead_of!("--store-addr");
const STATUS_PORT: &str = instead_of!("--status-addr");

pub(super) fn run(arguments: Arguments) -> Result<()> {
    let temporary = match arguments.ephemeral {
        true => Some(
            tempfile::Builder::new()
                .prefix("skerry-")
                .tempdir()
                .map_err(|error| Error(format!("cannot create a temporary directory: {error}")))?,
        ),
        false => None,
    };
    let mut plan = Plan::of(&arguments, temporary.as_ref().map(|directory| directory.path()))?;
    let data = match &temporary {
        Some(directory) => directory.path().to_path_buf(),
        None => PathBuf::from(&plan.first().storage.data_dir),
    };
    let certs = match arguments.tls {
        true => Some(plan.use_own_certificates(&data)?),
        false => arguments.common.security.folder(),
    };
    let ready_file = ReadyFile::at(arguments.ready_file)?;
    let place = Place {
        data,
        config_file: arguments.common.config,
        certs,
        is_ephemeral: arguments.ephemeral,
        ready_file,
    };
    serve(&plan.first().clone(), async |logger| play(plan, &place, logger).await)
}

/// The playground's files on disk.
struct Place {
    data: PathBuf,
    config_file: Option<PathBuf>,
    certs: Option<Folder>,
    /// Whether the data is removed at the end.
    is_ephemeral: bool,
    ready_file: ReadyFile,
}

async fn play(mut plan: Plan, place: &Place, logger: Logger) -> Result<()> {
    let mut signals = StopSignals::catch()?;
    signals.temporary = place.is_ephemeral.then(|| place.data.clone());
    if !place.is_ephemeral {
        data_dir::check_whole_cluster(&place.data, &logger)?;
    }
    let security = security::open(
        plan.first(),
        place.config_file.as_deref(),
        &[plan.first().server.advertised()],
        &logger,
    )?;
    let (ports, members) = bind(&mut plan, &place.data, &security, &logger).await?;
    let opening = spawn_blocking({
        let (configs, data, logger) = (plan.schedulers.clone(), place.data.clone(), logger.clone());
        let http_budget = plan.first().http_budget();
        let open = move |(config, number)| {
            member::Opened::open(
                &config,
                http_budget,
                &data.join(plan::scheduler_directory(number)),
                &security,
                logger.clone(),
            )
        };
        move || configs.into_iter().zip(1..).map(open).collect::<skerry_server::Result<Vec<_>>>()
    });
    let members = together::open(members).await;
    // If both fail, the cause is the same, so one error is enough.
    let opened = opening
        .await
        .map_err(|error| Error(format!("the scheduler failed to open: {error}")))??;
    let members = members?;
    let schedulers = Beside::start(opened.into_iter().zip(ports));
    let mut nodes = Vec::new();
    let played =
        until_asked_to_stop(&plan, members, place, &logger, &mut signals, &mut nodes).await;
    let stopping = async {
        together::stop(nodes).await?;
        schedulers.stop(false).await;
        Ok(())
    };
    let stopped = signals.or_force_exit(stopping).await;
    if !place.is_ephemeral && played.is_ok() && stopped.is_ok() {
        say(&format!("Stopped. The data stays in {}\n", place.data.display()));
    }
    played.and(stopped)
}

/// Binds every port and records the actual addresses in `plan`.
async fn bind(
    plan: &mut Plan,
    data: &Path,
    security: &Security,
    logger: &Logger,
) -> Result<(Vec<tokio::net::TcpListener>, Vec<Member>)> {
    let mut ports = Vec::new();
    for config in &mut plan.schedulers {
        ports.push(scheduler::bind(config, SCHEDULER_PORT).await?);
    }
    if ports.len() > 1 {
        let all: Vec<String> =
            plan.schedulers.iter().map(|config| config.advertised().to_string()).collect();
        plan.schedulers.iter_mut().for_each(|config| config.join = all.clone());
    }
    let config = &plan.schedulers[0];
    let mut members = Vec::new();
    for (number, store) in (1..).zip(&mut plan.stores) {
        store.scheduler = config.clone();
        store.server.scheduler_addr = from_here(&config.addr);
        let flags = PortFlags { store: STORE_PORT, status: STATUS_PORT };
        let listeners = Listeners::bind(store, flags, security).await?;
        members.push(Member {
            directory: data.join(plan::directory_name(number)),
            link: Link::Ports(listeners),
            logger: logger.new(slog::o!("at" => store.server.addr.clone())),
            config: store.clone(),
        });
    }
    let of_stores = members.iter().flat_map(|member| match &member.link {
        Link::Ports(ports) => ports.all().collect(),
        Link::InProcess(_) => Vec::new(),
    });
    let directory = data.join(plan::scheduler_directory(1));
    check_ports(ports.iter().chain(of_stores), &directory, plan.first(), logger)?;
    Ok((ports, members))
}

/// Starts the stores, announces readiness, and returns on a signal at any point. Started stores are left in `nodes`.
async fn until_asked_to_stop(
    plan: &Plan,
    members: Vec<(Member, Opened)>,
    place: &Place,
    logger: &Logger,
    signals: &mut StopSignals,
    nodes: &mut Vec<Node>,
) -> Result<()> {
    let (halt, halted) = watch::channel(false);
    let manner = StartOptions { wanted: plan.wanted, halted };
    signals.halting(&halt, together::start(members, &manner, nodes)).await?;
    nodes.iter().for_each(|node| node.run_backup_jobs(skerry_admin::worker::start));
    if *manner.halted.borrow() {
        return Ok(());
    }
    tokio::select! {
        ready = ready::until_ready(plan, nodes, &place.data, logger) => ready?,
        () = signals.next() => return Ok(()),
    }
    let servers = || plan.stores.iter().map(|store| &store.server);
    place.ready_file.write(&ReadyInfo {
        scheduler: plan.first().scheduler.advertised().to_string(),
        stores: servers().map(|server| server.advertised().to_string()).collect(),
        status: servers().map(|server| server.advertised_status()).collect(),
        etcd: servers().filter_map(|server| server.advertised_etcd()).collect(),
        data: place.data.clone(),
    })?;
    say(&invitation::invitation(
        &plan.stores,
        &place.data,
        place.is_ephemeral,
        place.certs.as_ref(),
    ));
    signals.next().await;
    Ok(())
}
