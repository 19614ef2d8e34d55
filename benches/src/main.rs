//! `skerry-benches`: the benchmarks of whole clusters that are not part of `skerry`. `benches/run` starts it.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, Parser, Subcommand};
use skerry_base::time::spawn;
use skerry_benches::compare::{self, Options, Result, machine};
use skerry_benches::{etcd, page, scenario};
use skerry_cli::bench::{LoadArguments, run_load};
use skerry_cli::error::Error;
use skerry_cli::process::build_runtime;
use skerry_cli::supervisor;
use tokio::signal::unix::{SignalKind, signal};

/// The same allocator as in `skerry`, so that the load generator costs the same.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures events in a cluster, and compares Skerry with etcd.
#[derive(Debug, Parser)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare Skerry with etcd, then write docs/results/compare.md
    Compare(CompareArguments),
    /// Write docs/results/compare.md from the newest results
    Page,
    /// Run the load generator of `skerry bench`, against Skerry or etcd
    Load {
        /// Start and measure etcd instead of Skerry
        #[arg(long)]
        etcd: bool,
        #[command(flatten)]
        arguments: Box<LoadArguments>,
    },
    /// Measure an event: a dead store, a split, a restart...
    #[command(arg_required_else_help = true)]
    Scenario(scenario::Arguments),
    /// Run a program that ends when the process that started it ends
    #[command(hide = true)]
    Guarded(supervisor::Arguments),
}

#[derive(Debug, Args)]
struct CompareArguments {
    /// The build of skerry to measure; default: the one beside this program
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// An earlier build of skerry, to measure beside it
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
    /// How often every job is run
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    rounds: usize,
    /// Spread Skerry's keys over this many regions, except in jobs that have their own number
    #[arg(long, default_value_t = 1_000, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(2..=100_000))]
    regions: u64,
    /// Seconds of each workload
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Measure even on a busy machine; the results are marked
    #[arg(long)]
    force: bool,
    /// Only jobs and scenarios whose name contains one of these words; the page is not written then
    #[arg(long, value_name = "WORD")]
    only: Vec<String>,
    /// Where the results go; default `docs/results/compare-DAY.json`
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Where servers keep their data; it must be on a disk
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(CommandLine::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("skerry-benches: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> std::result::Result<(), Error> {
    // Servers run from `skerry`, which cargo builds into the same directory.
    let skerry = std::env::current_exe()?.with_file_name("skerry");

    match command {
        Command::Compare(arguments) => measure(arguments, skerry).map_err(Error),
        Command::Page => root().and_then(|root| page::write(&root)).map_err(Error),
        Command::Load { etcd, mut arguments } => {
            if etcd {
                arguments.target = etcd::FOR_LOAD;
            }
            arguments.program.get_or_insert(skerry);
            build_runtime(0)?.block_on(run_load(&arguments))
        }
        Command::Scenario(mut arguments) => {
            arguments.program.get_or_insert(skerry);
            build_runtime(0)?.block_on(scenario::run(arguments))
        }
        Command::Guarded(arguments) => supervisor::run(arguments),
    }
}

/// Returns the current checkout. The compile-time path is unreliable, because checkouts share build directories.
fn root() -> Result<PathBuf> {
    let here = std::env::current_dir().map_err(|error| error.to_string())?;
    if here.join(page::PAGE).is_file() {
        Ok(here)
    } else {
        Err(format!("run it in the root of a checkout: there is no {} here", page::PAGE))
    }
}

fn measure(arguments: CompareArguments, default_program: PathBuf) -> Result<()> {
    let driver = std::env::current_exe().map_err(|error| error.to_string())?;

    let skerry = arguments.program.unwrap_or(default_program);
    let day = machine::describe(&skerry)?.day;
    let root = root()?;
    let usual = root.join("docs/results").join(format!("compare-{day}.json"));

    let is_usual = arguments.results.is_none() && arguments.only.is_empty();
    if arguments.results.is_none() && !arguments.only.is_empty() {
        return Err(
            "--only gives partial results: choose a file for them with --results".to_string()
        );
    }

    let options = Options {
        skerry,
        driver,
        before: arguments.before,
        scratch: arguments.scratch.unwrap_or_else(std::env::temp_dir),
        results: arguments.results.unwrap_or(usual),
        rounds: arguments.rounds,
        regions: arguments.regions,
        seconds: arguments.seconds,
        is_forced: arguments.force,
        only: arguments.only,
        is_interrupted: interrupts()?,
    };

    let results = compare::run(&options)?;
    println!("{}", page::summary(&results));
    println!("results: {}", options.results.display());
    if is_usual { page::write(&root) } else { Ok(()) }
}

/// Returns a flag that is set by the first SIGINT or SIGTERM. A second signal ends the process and its children at
/// once.
fn interrupts() -> Result<Arc<AtomicBool>> {
    let failed = |error: std::io::Error| format!("cannot install signal handlers: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;

    // Install the handlers now, not whenever the thread gets to run.
    let caught = runtime.block_on(async {
        Ok((signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?))
    });
    let (mut interrupt, mut terminate) = caught.map_err(failed)?;

    let flag = Arc::new(AtomicBool::new(false));
    let raised = flag.clone();

    spawn("interrupts", move || {
        runtime.block_on(async {
            for is_second in [false, true] {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                raised.store(true, Ordering::Relaxed);
                if is_second {
                    eprintln!("skerry-benches: interrupted again, exiting immediately");
                    std::process::exit(1);
                }
                eprintln!("skerry-benches: interrupted, stopping what was started");
            }
        });
    });

    Ok(flag)
}
