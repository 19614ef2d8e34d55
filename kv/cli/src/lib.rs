//! The command line. Its commands, flags and messages are a contract: scripts depend on them.
//!
//! * A failure is one line on stderr that begins with `skerry:`, with exit code 1. Clap reports usage errors, with exit
//!   code 2.
//! * Stdout is for programs: a line that begins with `Ready:`, or the requested output. Logs go to stderr.
//! * SIGINT and SIGTERM stop a process cleanly; a second signal ends it at once.
//!
//! The public modules are for the benchmarks in `benches/`. They are not a stable API. An application uses only
//! [`process::install_hooks`].
//!
//! Each module uses only the modules in earlier rows:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | the error of a command |
//! | `output` | keys, values, tables and progress bars for a terminal |
//! | `logging`, `passwords`, `profiling` | a server's log; the hashes of etcd's passwords; CPU profiles |
//! | `process` | the runtime, the standard output and the signals of this process |
//! | `duration_flags` | parsers for flags that take a duration |
//! | `tls_flags` | `--cacert`, `--cert` and `--key` |
//! | `flags` | the flags that several commands share |
//! | `help` | the examples in the help pages |
//! | `cert` | `skerry cert` |
//! | `security` | the TLS of this process |
//! | `http` | the clients of the schedulers and of the stores' status pages |
//! | `load_client` | the client as benchmarks and demos use it |
//! | `supervisor` | the server processes of benchmarks and demos |
//! | `serve` | `skerry server`, `skerry scheduler`, `skerry node` and `skerry playground` |
//! | `config` | `skerry config` |
//! | `monitoring` | `skerry monitoring` |
//! | `manual` | `skerry man` and `skerry completions` |
//! | `bench` | `skerry bench` |
//! | `demo` | `skerry demo` |
//! | `ctl` | `skerry ctl` and `skerry shell` |
//!
//! Throughout this crate, `eprintln!` is the macro defined below, which ignores write errors.

use std::process::ExitCode;
use std::sync::LazyLock;

use clap::error::{ContextKind, ContextValue};
use clap::{FromArgMatches as _, Parser, Subcommand};
use skerry_server::metrics;

use crate::error::Result;
use crate::serve::{node, playground, scheduler, server};

/// Replaces the standard `eprintln!`, which panics when stderr is a closed pipe.
macro_rules! eprintln {
    ($($argument:tt)*) => {{
        let line = format!($($argument)*) + "\n";
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

pub mod bench;
mod cert;
mod config;
mod ctl;
mod demo;
mod duration_flags;
pub mod error;
mod flags;
mod help;
pub mod http;
pub mod load_client;
mod logging;
mod manual;
mod monitoring;
pub mod output;
mod passwords;
pub mod process;
mod profiling;
pub mod security;
mod serve;
pub mod supervisor;
mod tls_flags;

/// The version, with the commit if the build set one (`packaging/dist` does).
static VERSION: LazyLock<String> = LazyLock::new(|| match option_env!("SKERRY_GIT_HASH") {
    Some(commit) => format!("{} ({commit})", env!("CARGO_PKG_VERSION")),
    None => env!("CARGO_PKG_VERSION").to_string(),
});

/// The words for which a usage error suggests `skerry ctl raw`.
const RAW_SUBCOMMANDS: [&str; 6] = ["get", "put", "set", "delete", "del", "scan"];

/// A replicated, transactional key-value store that speaks TiKV's protocol and etcd's API.
#[derive(Debug, Parser)]
#[command(name = "skerry", version = VERSION.as_str(), max_term_width = 100)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster in this process: a scheduler and its stores
    Playground(playground::plan::Arguments),
    /// Run a store and a scheduler: run the same command on three machines to form a cluster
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
    Ctl(tls_flags::WithTlsFiles<ctl::Arguments>),
    /// Read and write keys and run transactions, interactively or from a script on standard input
    Shell(tls_flags::WithTlsFiles<ctl::shell::Arguments>),
    /// Print a Grafana dashboard and alert rules for Prometheus, or explain an alert
    #[command(subcommand)]
    Monitoring(monitoring::Command),
    /// Benchmark a running cluster, or one started for the purpose
    Bench(bench::LoadArguments),
    /// Watch a cluster split, balance itself or survive the death of a store
    Demo(demo::Arguments),
    /// Print a script that completes commands in a shell
    Completions(manual::Completions),
    /// Print the manual page, or write the pages of all commands
    Man(manual::Manual),
    /// Run a program that ends when the process that started it ends
    #[command(hide = true)]
    Guarded(supervisor::Arguments),
}

/// Returns all commands with their flags, help and examples.
pub fn clap_command() -> clap::Command {
    help::with_examples(<CommandLine as clap::CommandFactory>::command())
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    // The start time is initialized on first use, so read it before doing anything else.
    metrics::process_started_at();
    let parsed = clap_command()
        .try_get_matches()
        .and_then(|matches| CommandLine::from_arg_matches(&matches));
    let line = parsed.unwrap_or_else(|error| with_suggestion(error).exit());
    match run(line.command).and_then(|()| process::check_stdout()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skerry: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Adds a suggestion to a usage error if the subcommand is one from etcd or Redis.
fn with_suggestion(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let suggestion = match word.as_str() {
        "member" | "members" => "ctl scheduler members".to_string(),
        "expire" | "setex" => "ctl raw put --ttl".to_string(),
        verb if RAW_SUBCOMMANDS.contains(&verb) => format!("ctl raw {verb}"),
        _ => return error,
    };
    error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![suggestion]));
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
        Command::Ctl(tls_flags::WithTlsFiles { arguments, files }) => {
            ctl::run(arguments, &files).map_err(security::with_tls_refusal)
        }
        Command::Shell(tls_flags::WithTlsFiles { arguments, files }) => {
            ctl::shell::run(arguments, &files).map_err(security::with_tls_refusal)
        }
        Command::Monitoring(command) => monitoring::run(command),
        Command::Bench(arguments) => bench::run(arguments).map_err(security::with_tls_refusal),
        Command::Demo(arguments) => demo::run(arguments),
        Command::Completions(arguments) => manual::completions(arguments, clap_command()),
        Command::Man(arguments) => manual::manual(arguments, clap_command()),
        Command::Guarded(arguments) => supervisor::run(arguments),
    }
}

#[cfg(test)]
mod tests;
