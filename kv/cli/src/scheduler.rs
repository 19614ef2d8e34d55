//! `skerry scheduler`: the placement driver in a process of its own; a playground starts it beside a store.

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::FutureExt;
use skerry_admin::recover;
use skerry_admin::service::BackupService;
use skerry_base::time::fatal;
use skerry_server::node::bind_scheduler;
use skerry_server::node::data_dir::ProcessKind;
use skerry_server::node::member::{self, OpenedScheduler};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use crate::error::Result;
use crate::flags::{CommonFlags, apply_flag, locate_data, validate_config};
use crate::process::{StopSignals, print_stdout, serve};
use crate::ready_file::{ReadyFile, ReadyInfo};
use crate::security::{self, check_ports};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: CommonFlags,
    /// Where to listen for both gRPC and HTTP; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// The address given to clients and stores, if it differs from --addr
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// Keep data here, in place of `storage.data-dir`; default `./data`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Other schedulers, to join or to found a cluster with; may include this one
    #[arg(long, value_name = "HOST:PORT,...")]
    join: Option<String>,
    /// The name in lists of members; default: the host
    #[arg(long)]
    name: Option<String>,
    /// Show how this member would go on alone after most of its group is lost for good, then exit
    #[arg(long, conflicts_with = "recover")]
    lost_majority: bool,
    /// Carry out the plan of --lost-majority
    #[arg(long, requires = "lost_majority")]
    yes: bool,
    /// Rebuild lost scheduler data from the stores; list the status addresses of all of them
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    recover: Vec<String>,
    /// Stores that will not come back, by id; only with --recover
    #[arg(long, value_name = "ID,...", value_delimiter = ',', requires = "recover")]
    lost: Vec<u64>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
}

pub(super) fn run(arguments: Arguments) -> Result<()> {
    let mut loaded = arguments.common.load()?;
    crate::flags::size_for_machine(&mut loaded);
    let mut config = loaded.config;
    apply_flag(&mut config.scheduler.addr, arguments.addr);
    apply_flag(&mut config.scheduler.advertise_addr, arguments.advertise_addr);
    apply_flag(
        &mut config.scheduler.join,
        arguments.join.as_deref().map(crate::flags::parse_schedulers).transpose()?,
    );
    apply_flag(&mut config.scheduler.name, arguments.name);
    let mut config = validate_config(config)?;
    let ready_file = ReadyFile::new(arguments.ready_file)?;
    serve(&config.clone(), async |logger| {
        let data_dir = locate_data(
            arguments.data_dir.as_deref(),
            &config.storage,
            ProcessKind::Scheduler,
            &logger,
        );
        let directory = data_dir.path().to_path_buf();
        if arguments.lost_majority {
            return block_in_place(|| recover_lost_majority(&directory, arguments.yes));
        }

        let mut signals = StopSignals::install()?;
        let listener = bind_scheduler(&mut config.scheduler, "--addr").await?;
        let security = security::open(
            &config,
            arguments.common.config.as_deref(),
            &[config.scheduler.advertised_address()],
            &logger,
        )?;
        check_ports([&listener], &directory, &config, &logger)?;
        if arguments.recover.is_empty() {
            data_dir.check_start(&config.scheduler.join, config.scheduler.advertised_address())?;
        } else {
            let lost = arguments.lost.iter().copied().collect();
            let witnesses = recover::query_stores(&arguments.recover, &security.dialer()).await?;
            member::recover::from_stores(&witnesses, &lost, &config.scheduler, &directory)?;
        }
        let opened = OpenedScheduler::open(
            &config.scheduler,
            config.http_budget(),
            &directory,
            &security,
            logger,
        )?
        .with_old_data_check(&data_dir);
        let reserve = opened.spawn_disk_monitor(&config.storage);
        let scheduler = config.scheduler.advertised_address().to_string();
        let ready = format!("Ready: scheduler {scheduler}\n");
        ready_file.write(&ReadyInfo { scheduler, data: directory, ..ReadyInfo::default() })?;
        print_stdout(&ready);
        let served = serve_with_backups(opened, listener, signals.next().map(|()| true)).await;
        reserve.abort();
        Ok(served?)
    })
}

/// Serves until `stop` resolves, and makes the cluster's scheduled backups while this scheduler leads.
async fn serve_with_backups(
    opened: OpenedScheduler,
    listener: TcpListener,
    stop: impl Future<Output = bool> + Send,
) -> skerry_server::Result<()> {
    let backups = BackupService {
        address: opened.address(),
        dialer: security::dialer(),
        logger: opened.logger(),
    };
    let backups = backups.run(opened.leader_state());
    tokio::select! {
        served = opened.serve(listener, Box::pin(stop)) => served,
        never = backups => match never {},
    }
}

fn recover_lost_majority(directory: &Path, is_confirmed: bool) -> Result<()> {
    let (plan, applied) = member::recover::from_survivor(directory, is_confirmed)?;
    let next = if is_confirmed {
        "Done. Start this scheduler as usual. Remove the scheduler data of the others before they join again."
    } else {
        "Nothing was changed. Make sure that the other members are stopped for good, then repeat with --yes."
    };
    print_stdout(&format!(
        "This member has applied the group's log up to index {applied}; of several survivors, use the highest.\n  \
         It becomes the only scheduler, without {}.\n  \
         Timestamps go on at {} ms since 1970, and ids above {}.\n  \
         Settings, barriers and keyspaces that it has not received are lost.\n{next}\n",
        plan.dropped_members.join(" and "),
        plan.limit_ms,
        plan.id_bound,
    ));
    Ok(())
}

/// Schedulers that run beside stores, each on its own task.
pub(super) struct SchedulerTasks {
    /// Tells them to stop, and whether to hand over first.
    stop: watch::Sender<Option<bool>>,
    tasks: JoinSet<()>,
}

impl SchedulerTasks {
    /// A scheduler that fails ends the process.
    pub(super) fn start(
        schedulers: impl IntoIterator<Item = (OpenedScheduler, TcpListener)>,
    ) -> SchedulerTasks {
        let stop = watch::Sender::new(None);
        let mut tasks = JoinSet::new();
        for (opened, listener) in schedulers {
            let mut stop = stop.subscribe();
            let stop = async move {
                stop.wait_for(Option::is_some).await.is_ok_and(|it| *it == Some(true))
            };
            tasks.spawn(
                serve_with_backups(opened, listener, stop)
                    .map(|served| served.unwrap_or_else(|error| fatal(&error.to_string()))),
            );
        }
        SchedulerTasks { stop, tasks }
    }

    pub(super) async fn stop(self, hands_over: bool) {
        self.stop.send_replace(Some(hands_over));
        self.tasks.join_all().await;
    }
}
