//! `skerry config`: validates configuration files, and prints the keys with their meanings and defaults.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use skerry_net::{Security, TlsMode};
use skerry_server::config::address::{is_loopback, port_of};
use skerry_server::config::load::LoadedConfig;
use skerry_server::config::{Config, load, reference};
use skerry_server::node::data_dir::{ProcessKind, check_formats};
use slog::{Discard, Logger, o};

use crate::cert::bare_host;
use crate::error::{Error, Result};
use crate::flags::{SecurityFlags, locate_data, print_warnings};
use crate::process::print_stdout;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Validate FILE, its certificates and its data directory as a start on this machine would; print every problem
    Check {
        /// The TOML file
        file: PathBuf,
        #[command(flatten)]
        flags: SecurityFlags,
    },
    /// Explain keys, and whether they can be changed while the cluster runs
    Explain {
        /// A key, with or without its section, or a whole section; default: all
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Print every key with its default and its meaning, as markdown
    Reference,
    /// Print a TOML file with every key at its default
    Default,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Check { file, flags } => {
            let name = file.display();
            let problems = check(&file, &flags)?;
            for problem in &problems {
                print_stdout(&format!("{problem}\n"));
            }

            if !problems.is_empty() {
                let count = problems.len();
                let noun = if count == 1 { "problem" } else { "problems" };
                return Err(Error(format!("{name} cannot be used: {count} {noun}")));
            }
            print_stdout(&format!("{name}: ok\n"));
        }
        Command::Explain { keys } => print_stdout(&reference::explain_keys(&keys)?),
        Command::Reference => print_stdout(&reference::markdown()),
        Command::Default => print_stdout(&reference::default_toml()),
    }
    Ok(())
}

/// Returns the problems for which a server with this file and these flags would not start.
fn check(file: &Path, flags: &SecurityFlags) -> Result<Vec<String>> {
    let problems_with_lines = load::check(file)?;
    let Ok(mut loaded) = load::read(Some(file)) else { return Ok(problems_with_lines) };
    print_warnings(&loaded);

    // Flags can supply paths that the file lacks. If they change nothing, prefer the messages with line numbers.
    let problems_without_flags = loaded.config.problems();
    flags.apply(&mut loaded.config.security)?;
    let mut problems = loaded.config.problems();
    if problems == problems_without_flags && !problems_with_lines.is_empty() {
        return Ok(problems_with_lines);
    }

    if problems.is_empty() {
        let logger = Logger::root(Discard, o!());
        problems.extend(certificate_problem(&loaded, &logger));
        problems.extend(directory_problem(&loaded, &logger));
    }
    Ok(problems.iter().map(|problem| format!("{}: {problem}", file.display())).collect())
}

/// Returns the advertised addresses that the file sets.
fn configured_addresses(LoadedConfig { config, explicit_keys, .. }: &LoadedConfig) -> Vec<&str> {
    let mut addresses = Vec::new();
    if explicit_keys.contains("server.addr") || explicit_keys.contains("server.advertise-addr") {
        addresses.push(config.server.advertised());
    }
    if explicit_keys.contains("scheduler.addr")
        || explicit_keys.contains("scheduler.advertise-addr")
    {
        addresses.push(config.scheduler.advertised_address());
    }
    addresses
}

/// Returns the entries of `scheduler.join` that could be this node's address: those of this machine, or all of them if
/// the file is checked on another machine. Returns none if the file sets the scheduler's address.
fn own_join_entries(LoadedConfig { config, explicit_keys, .. }: &LoadedConfig) -> Vec<&String> {
    if explicit_keys.contains("scheduler.addr") {
        return Vec::new();
    }

    let join = &config.scheduler.join;
    let local: Vec<_> =
        join.iter().filter(|entry| TcpListener::bind((bare_host(entry), 0)).is_ok()).collect();
    // A machine that runs only a store is not in the list.
    if local.is_empty() && !explicit_keys.contains("server.scheduler-addr") {
        join.iter().collect()
    } else {
        local
    }
}

/// Returns the reason why the certificates cannot be loaded or do not match the advertised addresses, if any.
fn certificate_problem(loaded: &LoadedConfig, logger: &Logger) -> Option<String> {
    let problem_with = |join_entry: Option<&str>| {
        let addresses = configured_addresses(loaded).into_iter().chain(join_entry);
        let hosts: Vec<_> = addresses.map(bare_host).collect();
        Security::open(&loaded.config.security, &hosts, logger.clone()).err()
    };

    // A node uses only one entry, so there is a problem only if the certificate matches none.
    let entries = own_join_entries(loaded);
    if entries.iter().any(|entry| problem_with(Some(entry.as_str())).is_none()) {
        return None;
    }
    problem_with(entries.first().map(|entry| entry.as_str())).map(|error| error.to_string())
}

/// Returns the reason why a server would refuse its data directory, if any. Checks only a directory that the file
/// names, because a flag usually replaces the default.
fn directory_problem(loaded: &LoadedConfig, logger: &Logger) -> Option<String> {
    if !loaded.explicit_keys.contains("storage.data-dir") {
        return None;
    }

    let Config { storage, scheduler, security, .. } = &loaded.config;
    let root = Path::new(&storage.data_dir);
    if let Some(file) = root.ancestors().find(|path| path.is_file()) {
        return Some(format!("storage.data-dir: {} is not a directory", file.display()));
    }
    if let Err(error) = check_formats(root) {
        return Some(error.to_string());
    }

    let entries = own_join_entries(loaded);
    let is_scheduler = locate_data(None, storage, ProcessKind::Scheduler, logger).has_cluster();
    if !is_scheduler && let Some(own_address) = entries.first() {
        let node =
            locate_data(None, storage, ProcessKind::Node { port: port_of(own_address) }, logger);
        if let Err(error) = node.check_start(&scheduler.join, own_address) {
            return Some(error.to_string());
        }
    }

    // As in `security::check_ports`, only a new directory is refused for lack of TLS.
    let is_new = !std::fs::read_dir(root).is_ok_and(|mut children| children.next().is_some());
    if !is_new || security.insecure || security.tls_mode() == Some(TlsMode::Require) {
        return None;
    }

    let mut listening = entries.into_iter().chain([&loaded.config.server.addr, &scheduler.addr]);
    let exposed = listening.find(|address| !is_loopback(&bare_host(address)))?;
    Some(format!(
        "{exposed} would be open to the network without TLS; set the paths in [security], or pass the same --certs or \
         --insecure as to the server"
    ))
}
