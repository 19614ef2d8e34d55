//! The command lines of a benchmark's servers. Skerry runs on loopback, as a playground or as a scheduler and one
//! process per store. A system that Skerry is compared with supplies its own command lines.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::bench::target::{ServerCommand, System};
use crate::error::{Error, Result};
use crate::security;
use crate::supervisor::free_ports;

/// The range searched for free ports: below the ephemeral ports.
pub const PORTS: Range<u16> = 21_000..32_000;
/// The scheduler's name in the list of servers.
pub(super) const SCHEDULER: &str = "scheduler";
/// The configuration file of Skerry servers.
const CONFIG_FILE: &str = "settings.toml";
/// Printed by Skerry servers when they are ready.
const READY_LINE: &str = "Ready:";

/// Describes the servers to start.
#[derive(Clone, Debug)]
pub struct ServerSpec {
    pub system: System,
    /// Number of stores, or of members of another system.
    pub stores: u16,
    /// Whether each server has its own process, as in production. Otherwise all run in one playground.
    pub has_separate_processes: bool,
    pub has_tls: bool,
    /// The build of Skerry to start, if not this one.
    pub program: Option<PathBuf>,
    /// Skerry's configuration, as TOML.
    pub settings: String,
    /// The parent of the temporary directory that holds the servers' data.
    pub scratch: PathBuf,
}

/// Returns one command per process to start. For Skerry, also writes the configuration file into `directory`.
pub(super) fn server_commands(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    match spec.system {
        System::Skerry => {
            let path = directory.join(CONFIG_FILE);
            std::fs::write(&path, &spec.settings)
                .map_err(|error| Error(format!("cannot write {}: {error}", path.display())))?;
            if spec.has_separate_processes {
                separate_commands(spec, directory)
            } else {
                Ok(vec![playground_command(spec, directory)?])
            }
        }
        System::Other(other) => other.commands(spec.stores, directory),
    }
}

/// Returns the first of a new cluster's consecutive free ports: the scheduler's port, then the stores' client ports,
/// then their status ports.
fn find_cluster_ports(store_count: u16) -> Result<u16> {
    let is_already_assigned = |_port: u16| false;
    free_ports(PORTS, 1 + 2 * store_count, is_already_assigned)
}

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn to_args<const COUNT: usize>(args: [&str; COUNT]) -> Vec<OsString> {
    args.map(OsString::from).to_vec()
}

/// Returns the executable to start: the one that `spec` names, or else this one.
fn skerry_binary(spec: &ServerSpec) -> Result<OsString> {
    let path = match &spec.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()
            .map_err(|error| Error(format!("cannot locate this executable: {error}")))?,
    };
    Ok(path.into_os_string())
}

/// Appends the flags for the configuration file, the data directory and any certificates, all inside `directory`.
fn with_paths(mut args: Vec<OsString>, directory: &Path, data_name: &str) -> Vec<OsString> {
    args.extend(["--config".into(), directory.join(CONFIG_FILE).into_os_string()]);
    args.extend(["--data-dir".into(), directory.join(data_name).into_os_string()]);
    args.extend(security::scratch_cert_flags(directory));
    args
}

/// Returns the command for one process that runs the scheduler and all stores.
fn playground_command(spec: &ServerSpec, directory: &Path) -> Result<ServerCommand> {
    let stores = spec.stores;
    let first_port = find_cluster_ports(stores)?;
    let first_status_port = first_port + 1 + stores;
    let scheduler = loopback_address(first_port);
    let store = loopback_address(first_port + 1);
    let status = loopback_address(first_status_port);

    let mut args = to_args(["playground", "--scheduler-addr", &scheduler]);
    args.extend(["--store-addr", &store, "--status-addr", &status].map(OsString::from));
    args.extend(["--stores".into(), stores.to_string().into()]);
    Ok(ServerCommand {
        name: "playground".to_string(),
        program: skerry_binary(spec)?,
        args: with_paths(args, directory, "data"),
        address: scheduler,
        ready_line: Some(READY_LINE),
        status_addresses: (0..stores)
            .map(|number| loopback_address(first_status_port + number))
            .collect(),
    })
}

/// Returns the scheduler's command, followed by one command per store.
fn separate_commands(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    let first_port = find_cluster_ports(spec.stores)?;
    let scheduler = loopback_address(first_port);

    let args = to_args(["scheduler", "--addr", &scheduler]);
    let mut commands = vec![ServerCommand {
        name: SCHEDULER.to_string(),
        program: skerry_binary(spec)?,
        args: with_paths(args, directory, SCHEDULER),
        address: scheduler.clone(),
        ready_line: Some(READY_LINE),
        status_addresses: Vec::new(),
    }];

    for number in 1..=spec.stores {
        let port = first_port + number;
        commands.push(store_command(
            spec,
            number,
            &scheduler,
            port,
            port + spec.stores,
            directory,
        )?);
    }
    Ok(commands)
}

/// Returns the command for a Skerry store.
pub(super) fn store_command(
    spec: &ServerSpec,
    number: u16,
    scheduler: &str,
    port: u16,
    status_port: u16,
    directory: &Path,
) -> Result<ServerCommand> {
    let address = loopback_address(port);
    let status = loopback_address(status_port);
    let name = format!("store-{number}");

    let mut args = to_args(["server", "--addr", &address, "--status-addr", &status]);
    args.extend(["--scheduler-addr", scheduler].map(OsString::from));
    Ok(ServerCommand {
        args: with_paths(args, directory, &name),
        name,
        program: skerry_binary(spec)?,
        address,
        ready_line: Some(READY_LINE),
        status_addresses: vec![status],
    })
}
