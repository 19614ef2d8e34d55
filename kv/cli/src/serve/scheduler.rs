//! `skerry scheduler`: the placement driver in a process of its own. [`SchedulerTasks`] runs schedulers inside
//! `skerry node` and `skerry playground`.

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::FutureExt;
use skerry_admin::recover;
use skerry_admin::service::{BackupService, probe_location};
use skerry_base::time::fatal;
use skerry_server::node::bind_scheduler;
use skerry_server::node::data_dir::ProcessKind;
use skerry_server::node::member::{self, OpenedScheduler};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use crate::error::Result;
use crate::flags::{
    CommonFlags, apply_flag, locate_data, parse_schedulers, size_for_machine, validate_config,
};
use crate::process::{StopSignals, print_stdout, serve};
use crate::security::{self, check_ports};
use crate::serve::ready_file::ReadyFile;
use crate::serve::restart::restart_when_out_of_space;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: CommonFlags,
    /// Where to listen for both gRPC and HTTP; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// The address given to clients and stores, if it differs from --addr
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// The data directory, instead of `storage.data-dir`; default `./data`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The schedulers to join or to form a new cluster with; may include this one
    #[arg(long, value_name = "HOST:PORT,...")]
    join: Option<String>,
    /// The scheduler's name in the member list; default: the host
    #[arg(long)]
    name: Option<String>,
    /// Show the plan for continuing with only this member after a majority is permanently lost, then exit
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

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let mut loaded = arguments.common.load()?;
    size_for_machine(&mut loaded);
    let mut config = loaded.config;
    apply_flag(&mut config.scheduler.addr, arguments.addr);
    apply_flag(&mut config.scheduler.advertise_addr, arguments.advertise_addr);
    let join = arguments.join.as_deref().map(parse_schedulers).transpose()?;
    apply_flag(&mut config.scheduler.join, join);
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
            // A command with `--recover` cannot be repeated.
            restart_when_out_of_space(&logger);
        } else {
            let lost = arguments.lost.iter().copied().collect();
            let reports = recover::query_stores(&arguments.recover, &security.dialer()).await?;
            member::recover::from_stores(&reports, &lost, &config.scheduler, &directory)?;
        }

        let opened = OpenedScheduler::open(
            &config.scheduler,
            config.http_budget(),
            &directory,
            &security,
            logger,
        )?
        .with_old_data_check(&data_dir);
        let disk_monitor = opened.spawn_disk_monitor(&config.storage);

        let scheduler = config.scheduler.advertised_address();
        ready_file.write(scheduler, &[], &directory)?;
        print_stdout(&format!("Ready: scheduler {scheduler}\n"));

        let transfers_leadership = true;
        let stop = signals.next().map(move |()| transfers_leadership);
        let result = serve_with_backups(opened, listener, stop).await;
        disk_monitor.abort();
        Ok(result?)
    })
}

/// Serves until `stop` resolves, and runs the scheduled backups while this scheduler is the leader. The output of
/// `stop` says whether to transfer leadership first.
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
    opened.set_probe_location(probe_location);
    let backups = backups.run(opened.leader_state());
    tokio::select! {
        result = opened.serve(listener, Box::pin(stop)) => result,
        never = backups => match never {},
    }
}

/// Prints the plan of `--lost-majority`, and carries it out if `is_confirmed`.
fn recover_lost_majority(directory: &Path, is_confirmed: bool) -> Result<()> {
    let member::recover::SurvivorRecovery { plan, applied_index: applied } =
        member::recover::from_survivor(directory, is_confirmed)?;
    let next_step = if is_confirmed {
        "Done. Start this scheduler as usual. Move the scheduler data of the others aside before they join again."
    } else {
        "The plan was not carried out. This member has only applied its committed log entries, as at any start.\n\
         Make sure that the other members are stopped for good, then repeat with --yes."
    };

    print_stdout(&format!(
        "This member has applied the group's log up to index {applied}; of several survivors, use the highest.\n  \
         It becomes the only scheduler, without {}.\n  \
         Timestamps continue at {} ms since 1970, and ids above {}.\n  \
         Settings, barriers and keyspaces that it has not received are lost.\n{next_step}\n",
        plan.dropped_members.join(" and "),
        plan.limit_ms,
        plan.id_bound,
    ));
    Ok(())
}

/// What a leading scheduler does when it is stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StopMode {
    /// Hands over to another member first, for a group that keeps running.
    TransferLeadership,
    /// Stops without a handover, for a group that stops as a whole.
    Immediate,
}

/// Schedulers that run beside stores, each on its own task.
pub(super) struct SchedulerTasks {
    /// Becomes `Some` to stop the schedulers.
    stop: watch::Sender<Option<StopMode>>,
    tasks: JoinSet<()>,
}

impl SchedulerTasks {
    /// Starts each scheduler on its listener. If one fails, the process exits.
    pub(super) fn start(
        schedulers: impl IntoIterator<Item = (OpenedScheduler, TcpListener)>,
    ) -> SchedulerTasks {
        let stop = watch::Sender::new(None);
        let mut tasks = JoinSet::new();
        for (opened, listener) in schedulers {
            let mut stop = stop.subscribe();
            let stop = async move {
                stop.wait_for(Option::is_some)
                    .await
                    .is_ok_and(|request| *request == Some(StopMode::TransferLeadership))
            };
            tasks.spawn(
                serve_with_backups(opened, listener, stop)
                    .map(|result| result.unwrap_or_else(|error| fatal(&error.to_string()))),
            );
        }
        SchedulerTasks { stop, tasks }
    }

    /// Stops the schedulers, and waits for their tasks to end.
    pub(super) async fn stop(self, mode: StopMode) {
        self.stop.send_replace(Some(mode));
        self.tasks.join_all().await;
    }
}
