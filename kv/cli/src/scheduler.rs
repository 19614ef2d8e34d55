//! `skerry scheduler`: the placement driver in a process of its own; a playground starts it beside a store.

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::FutureExt;
use skerry_admin::service::BackupService;
use skerry_base::time::fatal;
use skerry_server::node::data_dir::Process;
use skerry_server::node::member::{self, Opened};
use skerry_server::node::scheduler::bind;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use crate::error::Result;
use crate::flags::{Common, checked, locate_data, set};
use crate::process::{StopSignals, say, serve};
use crate::ready_file::{ReadyFile, ReadyInfo};
use crate::recover;
use crate::security::{self, check_ports};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: Common,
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
    crate::flags::fit(&mut loaded);
    let mut config = loaded.config;
    set(&mut config.scheduler.addr, arguments.addr);
    set(&mut config.scheduler.advertise_addr, arguments.advertise_addr);
    set(
        &mut config.scheduler.join,
        arguments.join.as_deref().map(crate::flags::schedulers).transpose()?,
    );
    set(&mut config.scheduler.name, arguments.name);
    let mut config = checked(config)?;
    let ready_file = ReadyFile::at(arguments.ready_file)?;
    serve(&config.clone(), async |logger| {
        let data_dir = locate_data(
            arguments.data_dir.as_deref(),
            &config.storage,
            Process::Scheduler,
            &logger,
        );
        let directory = data_dir.path().to_path_buf();
        if arguments.lost_majority {
            return block_in_place(|| go_on_alone(&directory, arguments.yes));
        }

        let mut signals = StopSignals::catch()?;
        let listener = bind(&mut config.scheduler, "--addr").await?;
        let security = security::open(
            &config,
            arguments.common.config.as_deref(),
            &[config.scheduler.advertised()],
            &logger,
        )?;
        check_ports([&listener], &directory, &config, &logger)?;
        if arguments.recover.is_empty() {
            data_dir.check_start(&config.scheduler.join, config.scheduler.advertised())?;
        } else {
            let lost = arguments.lost.iter().copied().collect();
            let witnesses = recover::ask(&arguments.recover).await?;
            member::recover::from_stores(&witnesses, &lost, &config.scheduler, &directory)?;
        }
        let opened =
            Opened::open(&config.scheduler, config.http_budget(), &directory, &security, logger)?
                .guarding(&data_dir);
        let reserve = opened.keep_reserve(&config.storage);
        let scheduler = config.scheduler.advertised().to_string();
        let ready = format!("Ready: scheduler {scheduler}\n");
        ready_file.write(&ReadyInfo { scheduler, data: directory, ..ReadyInfo::default() })?;
        say(&ready);
        let served = serve_with_backups(opened, listener, signals.next().map(|()| true)).await;
        reserve.abort();
        Ok(served?)
    })
}

/// Serves until `stop` resolves, and makes the cluster's scheduled backups while this scheduler leads.
async fn serve_with_backups(
    opened: Opened,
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

fn go_on_alone(directory: &Path, is_confirmed: bool) -> Result<()> {
    let (plan, applied) = member::recover::from_survivor(directory, is_confirmed)?;
    let next = match is_confirmed {
        true => {
            "Done. Start this scheduler as usual. Remove the scheduler data of the others before they join again."
        }
        false => {
            "Nothing was changed. Make sure that the other members are stopped for good, then repeat with --yes."
        }
    };
    say(&format!(
        "This member has applied the group's log up to index {applied}; of several survivors, use the highest.\n  \
         It becomes the only scheduler, without {}.\n  \
         Timestamps go on at {} ms since 1970, and ids above {}.\n  \
         Settings, barriers and keyspaces that it has not received are lost.\n{next}\n",
        plan.dropped.join(" and "),
        plan.limit_ms,
        plan.id_bound,
    ));
    Ok(())
}

/// Schedulers that run beside stores, each on its own task.
pub(super) struct Beside {
    /// Tells them to stop, and whether to hand over first.
    stop: watch::Sender<Option<bool>>,
    tasks: JoinSet<()>,
}

impl Beside {
    /// A scheduler that fails ends the process.
    pub(super) fn start(schedulers: impl IntoIterator<Item = (Opened, TcpListener)>) -> Beside {
        let (stop, mut tasks) = (watch::Sender::new(None), JoinSet::new());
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
        Beside { stop, tasks }
    }

    pub(super) async fn stop(self, hands_over: bool) {
        self.stop.send_replace(Some(hands_over));
        self.tasks.join_all().await;
    }
}
