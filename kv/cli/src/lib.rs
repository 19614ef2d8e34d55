//! The command line. Its commands, flags and messages are a contract: scripts depend on them.
//!
//! * A failure is one line on stderr that begins with `skerry:`, with exit code 1. Clap reports usage errors, with exit
//!   code 2.
//! * Stdout is for programs: a line that begins with `Ready:`, or the requested output. Logs go to stderr.
//! * SIGINT and SIGTERM stop a process cleanly; a second signal ends it at once.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{Args, Parser, Subcommand, ValueEnum};
use skerry_base::time::{Clock, SystemClock, cores};
use skerry_kv::config::address::{is_address, listed};
use skerry_kv::config::load::{self, Loaded};
use skerry_kv::config::{Config, StorageConfig};
use skerry_kv::logging::{self, LogLevel, Logging};
use skerry_kv::metrics;
use skerry_kv::node::limits;
use slog::Logger;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::error::{Error, Result};

mod backup;
mod bench;
mod cert;
mod cluster;
mod config;
mod ctl;
mod demo;
mod error;
mod guarded;
mod heal;
mod http;
mod manual;
mod monitoring;
mod node;
pub mod peers;
mod playground;
mod progress;
mod ready_file;
mod recover;
mod scheduler;
mod security;
mod server;
mod text;

/// Up to this many cores, each gets a request thread. Beyond, raft and the engines need half of them.
const FEW_CORES: usize = 4;

/// How long shutdown waits for leftover tasks, which no longer hold any resources.
const RUNTIME_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The version, with the commit if the build set one (`packaging/dist` does).
static VERSION: LazyLock<String> = LazyLock::new(|| match option_env!("SKERRY_GIT_HASH") {
    Some(commit) => format!("{} ({commit})", env!("CARGO_PKG_VERSION")),
    None => env!("CARGO_PKG_VERSION").to_string(),
});

/// Commands of `skerry ctl raw`.
const PAIR_VERBS: [&str; 6] = ["get", "put", "set", "delete", "del", "scan"];

/// Signals within this time count as one: `timeout` sends two, and Ctrl-C can be pressed twice by accident.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(400);

/// The environment variable that supplies the default for `--scheduler-addr`.
const SCHEDULER_VARIABLE: &str = "SKERRY_SCHEDULER_ADDR";

/// A replicated, transactional key-value store that speaks TiKV's protocol.
#[derive(Debug, Parser)]
#[command(name = "skerry", version = VERSION.as_str(), max_term_width = 100)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster in this process: a scheduler and its stores
    Playground(playground::Arguments),
    /// Run a store and a scheduler: the same command on each of three machines is a cluster
    Node(node::Arguments),
    /// Run one store
    Server(server::Arguments),
    /// Run the scheduler (placement driver)
    Scheduler(scheduler::Arguments),
    /// Check or explain configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Create and revoke certificates for TLS
    Cert(cert::Arguments),
    /// Inspect and change a running cluster
    Ctl(ctl::Arguments),
    /// Print a Grafana dashboard and alert rules for Prometheus, or explain an alert
    #[command(subcommand)]
    Monitoring(monitoring::Command),
    /// Benchmark a running cluster, or one started for the purpose
    Bench(bench::Arguments),
    /// Watch a cluster split, balance itself or survive the death of a store
    Demo(demo::Arguments),
    /// Print a script that completes commands in a shell
    Completions(manual::Completions),
    /// Print the manual page, or write the pages of all commands
    Man(manual::Manual),
    /// Run a program that ends when the process that started it ends
    #[command(hide = true)]
    Guarded(guarded::Arguments),
}

/// Flags shared by all server commands.
#[derive(Debug, Args)]
struct Common {
    /// Read settings from this TOML file; flags override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The lowest level that is logged
    #[arg(long, value_enum, value_name = "LEVEL")]
    log_level: Option<LevelFlag>,
    #[command(flatten)]
    security: security::ServerFlags,
}

/// The values of `--log-level`. Separate from [`LogLevel`], so that the library does not depend on clap.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelFlag {
    /// Needs an operator's attention.
    Error,
    /// Unexpected, but the process carried on.
    Warn,
    /// Changes of state.
    Info,
    /// Individual messages.
    Debug,
}

impl From<LevelFlag> for LogLevel {
    fn from(flag: LevelFlag) -> LogLevel {
        match flag {
            LevelFlag::Error => LogLevel::Error,
            LevelFlag::Warn => LogLevel::Warn,
            LevelFlag::Info => LogLevel::Info,
            LevelFlag::Debug => LogLevel::Debug,
        }
    }
}

/// Returns all commands with their flags and help, for tests that check the documentation.
pub fn grammar() -> clap::Command {
    <CommandLine as clap::CommandFactory>::command()
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    metrics::started();
    let line = CommandLine::try_parse().unwrap_or_else(|error| with_advice(error).exit());
    match run(line.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skerry: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Adds a suggestion to a usage error if the subcommand is one from etcd or Redis.
fn with_advice(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let meant = match word.as_str() {
        "member" => "ctl store list".to_string(),
        "expire" | "setex" => "ctl raw put --ttl".to_string(),
        verb if PAIR_VERBS.contains(&verb) => format!("ctl raw {verb}"),
        _ => return error,
    };
    error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![meant]));
    error
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Playground(arguments) => playground::run(arguments),
        Command::Node(arguments) => node::run(arguments),
        Command::Server(arguments) => server::run(arguments),
        Command::Scheduler(arguments) => scheduler::run(arguments),
        Command::Config(command) => config::run(command),
        Command::Cert(arguments) => cert::run(arguments),
        Command::Ctl(arguments) => ctl::run(arguments),
        Command::Monitoring(command) => monitoring::run(command),
        Command::Bench(arguments) => bench::run(arguments),
        Command::Demo(arguments) => demo::run(arguments),
        Command::Completions(arguments) => manual::completions(arguments),
        Command::Man(arguments) => manual::manual(arguments),
        Command::Guarded(arguments) => guarded::run(arguments),
    }
}

impl Common {
    /// Loads the configuration, and records which keys were set explicitly.
    fn load(&self) -> Result<Loaded> {
        let mut loaded = load::read(self.config.as_deref())?;
        if let Some(level) = self.log_level {
            loaded.config.log.level = level.into();
            loaded.given.insert("log.level".to_string());
        }
        self.security.apply(&mut loaded.config.security);
        Ok(loaded)
    }
}

/// Sizes a store for this machine.
fn fit(loaded: &mut Loaded) {
    loaded.fit(limits::memory(), cores());
}

/// Returns the API version set by `flag` or in the file, or `None` if neither sets it.
fn wanted_version(loaded: &mut Loaded, flag: Option<u32>) -> Option<u32> {
    if flag.is_some() {
        loaded.given.insert("storage.api-version".to_string());
    }
    set(&mut loaded.config.storage.api_version, flag);
    let asked = loaded.given.contains("storage.api-version");
    asked.then_some(loaded.config.storage.api_version)
}

/// Validates the configuration, reporting all problems at once.
fn checked(config: Config) -> Result<Config> {
    let config = config.with_plain_addresses();
    let problems = config.problems();
    if problems.is_empty() { Ok(config) } else { Err(Error(problems.join("; "))) }
}

/// Prints to stdout. Ignores errors, such as a closed pipe.
fn say(text: &str) {
    let mut output = std::io::stdout().lock();
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

/// Parses a list of scheduler addresses. A host without a port gets the default port.
fn schedulers(addresses: &str) -> Result<Vec<String>> {
    let mut schedulers = listed(addresses);
    for host in schedulers.iter_mut().filter(|it| !it.is_empty() && !it.contains(':')) {
        host.push_str(ctl::SCHEDULER_PORT);
    }
    match schedulers.iter().find(|it| !is_address(it)) {
        None => Ok(schedulers),
        Some(wrong) => {
            let reason = format!("{wrong:?} is not a scheduler address; write HOST:PORT");
            Err(Error(reason))
        }
    }
}

/// Reads [`SCHEDULER_VARIABLE`], for a command whose other flags decide whether it applies.
#[allow(clippy::disallowed_methods)] // The variable is a flag that need not be typed.
fn schedulers_in_environment() -> Option<String> {
    std::env::var(SCHEDULER_VARIABLE).ok().filter(|addresses| !addresses.is_empty())
}

/// Overrides a setting if the flag was given.
fn set<T>(setting: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *setting = value;
    }
}

/// Returns a process's default data directory, below the shared `storage.data-dir`.
fn data_directory(storage: &StorageConfig, name: &str) -> PathBuf {
    Path::new(&storage.data_dir).join(name)
}

/// Runs `serving` on a new runtime with logging; returns when it has stopped.
fn serve<F>(config: &Config, serving: impl FnOnce(Logger) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    limits::use_small_pages();
    let logging: Logging = logging::start(&config.log);
    let runtime = runtime(config.server.worker_threads)?;
    let served = runtime.block_on(serving(logging.logger.clone()));
    // Any remaining tasks belong to dropped connections.
    runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
    served
}

fn runtime(threads: u32) -> Result<Runtime> {
    let threads = match threads {
        0 => cores().min(FEW_CORES).max(cores() / 2),
        threads => threads as usize,
    };
    let built = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("skerry-edge")
        .enable_all()
        .build();
    built.map_err(|error| Error(format!("the runtime cannot be started: {error}")))
}

/// Handles SIGINT and SIGTERM from the start of the process.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    /// A directory to remove even on a forced exit.
    temporary: Option<PathBuf>,
}

impl StopSignals {
    fn catch() -> Result<StopSignals> {
        let failed = |error| Error(format!("signals cannot be caught: {error}"));
        let interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let terminate = signal(SignalKind::terminate()).map_err(failed)?;
        Ok(StopSignals { interrupt, terminate, temporary: None })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Runs `starting`. On a signal, sets `halt` and waits for `starting` to return.
    async fn halting<T>(
        &mut self,
        halt: &watch::Sender<bool>,
        starting: impl Future<Output = T>,
    ) -> T {
        let mut starting = std::pin::pin!(starting);
        tokio::select! {
            started = &mut starting => return started,
            () = self.next() => halt.send_replace(true),
        };
        self.or_force_exit(starting).await
    }

    /// Runs `stopping`, but exits the process at once on a second signal.
    async fn or_force_exit<T>(&mut self, stopping: impl Future<Output = T>) -> T {
        tokio::select! {
            stopped = stopping => stopped,
            () = self.second_signal() => {
                eprintln!("skerry: second signal, exiting immediately");
                if let Some(temporary) = &self.temporary {
                    // Try twice, because other threads may still be creating files.
                    let _ = std::fs::remove_dir_all(temporary).or_else(|_| std::fs::remove_dir_all(temporary));
                }
                std::process::exit(1)
            }
        }
    }

    async fn second_signal(&mut self) {
        let begun = SystemClock.monotonic();
        loop {
            self.next().await;
            if SystemClock.monotonic().saturating_sub(begun) > SIGNAL_DEBOUNCE {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn a_scheduler_without_a_port_has_the_usual_one() {
        let addresses = schedulers("localhost, http://a:1/").expect("both are addresses");
        assert_eq!(addresses, ["localhost:2379", "a:1"]);
        assert!(schedulers("localhost:").is_err() && schedulers("").is_err());
    }

    #[test]
    fn a_pair_is_put_where_people_look_for_it_or_they_are_sent_there() {
        for words in ["skerry put a b", "skerry ctl put a b", "skerry ctl get a"] {
            let wrong = CommandLine::try_parse_from(words.split(' ')).expect_err("no such command");
            let message = with_advice(wrong).to_string();
            assert!(message.contains("'ctl raw "), "{message}");
        }
        let negative = ["skerry", "ctl", "raw", "put", "balance", "-5"];
        assert!(CommandLine::try_parse_from(negative).is_ok());
    }
}
