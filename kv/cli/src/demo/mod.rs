//! `skerry demo`: four short live demos of a cluster managing itself.
//!
//! * *split*: clients write, and one region becomes many;
//! * *balance*: a store joins, another dies, and replicas are rebalanced;
//! * *failover*: the store with the most leaders is killed while clients write, and no acknowledged write is lost;
//! * *watch*: the leader of an etcd tenant is killed, and no watcher misses an event.
//!
//! Each starts its own cluster of processes in a scratch directory, shows it as the scheduler reports it
//! ([`cluster_view`], [`frame`]), prints a summary and cleans up. Output is full-screen on a terminal and plain text
//! otherwise ([`screen`]). The [`runner`] runs the steps in [`split`], [`balance`], [`failover`] and [`watch`].

use clap::{Args, ValueEnum};

use self::runner::{DemoRunner, StopReason};
use self::screen::Screen;
use crate::bench::servers::commands::ServerSpec;
use crate::bench::target::System;
use crate::error::{Error, Result};
use crate::process::print_stdout;

mod balance;
mod clients;
mod cluster_view;
mod failover;
mod frame;
mod runner;
mod scheduler_failover;
pub(crate) mod screen;
mod split;
mod watch;

/// Configuration of every demo: frequent heartbeats keep the display current.
const COMMON_CONFIG: &str = "
[log]
level = 'warn'

[server]
store-heartbeat-interval = '200ms'
";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The demo to run
    #[arg(value_enum)]
    demo: Scenario,
    /// Initial number of stores
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(3..=8))]
    stores: u16,
    /// For failover: run three schedulers, and kill their leader instead of a store
    #[arg(long)]
    scheduler: bool,
    /// Random seed; decides what clients write, and which store is killed if there is a choice
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run the cluster with mutual TLS
    #[arg(long)]
    tls: bool,
    /// Print plain text, even on a terminal
    #[arg(long)]
    plain: bool,
    /// Print the final state as JSON; progress goes to stderr
    #[arg(long)]
    json: bool,
    /// Keep the cluster at the end, until q or an interrupt
    #[arg(long)]
    hold: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Scenario {
    /// One region splits into many under load
    Split,
    /// A store joins, another dies, and replicas are rebalanced
    Balance,
    /// A store is killed while clients write: the gap is measured, nothing is lost
    Failover,
    /// The leader of an etcd tenant is killed while clients watch it: no event is missed
    Watch,
}

impl Scenario {
    /// The server settings that the demo adds to [`COMMON_CONFIG`].
    fn config(self) -> &'static str {
        match self {
            Scenario::Split => split::CONFIG,
            Scenario::Balance => balance::CONFIG,
            Scenario::Failover | Scenario::Watch => failover::CONFIG,
        }
    }
}

/// Runs `skerry demo`.
pub(super) fn run(arguments: Arguments) -> Result<()> {
    let runtime = crate::process::build_runtime(crate::process::AUTO_THREADS)?;
    let result = runtime.block_on(run_scenario(&arguments));

    // By now the terminal is restored and the cluster stopped.
    match result {
        Ok(output) => print_stdout(&output),
        Err(StopReason::Quit) => {
            print_stdout("quit early; the cluster is stopped and its data removed\n")
        }
        Err(StopReason::Failed(error)) => return Err(error),
    }
    Ok(())
}

/// Runs the demo. Returns the text to print at the end.
async fn run_scenario(arguments: &Arguments) -> Result<String, StopReason> {
    let Arguments { demo, stores, seed, scheduler, tls, .. } = *arguments;
    if scheduler && !matches!(demo, Scenario::Failover) {
        return Err(Error("--scheduler applies only to the failover demo".to_string()).into());
    }

    let spec = ServerSpec {
        system: System::Skerry,
        schedulers: if scheduler { scheduler_failover::SCHEDULERS } else { 1 },
        stores,
        has_separate_processes: true,
        has_tls: tls,
        program: None,
        settings: [COMMON_CONFIG, demo.config()].concat(),
        scratch: std::env::temp_dir(),
    };
    let title = demo.to_possible_value().expect("no scenario is hidden");
    let screen = Screen::open(arguments.plain, arguments.json)?;
    let mut runner = DemoRunner::start(title.get_name(), seed, &spec, screen)?;

    let summary = match demo {
        Scenario::Split => split::run(&mut runner, stores).await?,
        Scenario::Balance => balance::run(&mut runner, stores).await?,
        Scenario::Failover if scheduler => scheduler_failover::run(&mut runner, stores).await?,
        Scenario::Failover => failover::run(&mut runner, stores).await?,
        Scenario::Watch => watch::run(&mut runner, stores).await?,
    };

    let output =
        if arguments.json { format!("{}\n", runner.json()) } else { format!("{summary}\n") };
    if !arguments.hold {
        return Ok(output);
    }

    // In plain mode, print the summary now. In full-screen mode it must wait until the terminal is restored.
    let is_printed = runner.print_summary(&output);
    runner.set_caption("finished; the cluster runs until you quit");
    match runner.run_until_quit().await {
        StopReason::Failed(error) => Err(StopReason::Failed(error)),
        StopReason::Quit => Ok(if is_printed { String::new() } else { output }),
    }
}
