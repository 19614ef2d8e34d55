//! The command lines of the servers of a benchmark or a demo. Skerry runs on loopback, as a playground or with one
//! process per scheduler and store. A system that Skerry is compared with supplies its own command lines.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::bench::target::{ServerCommand, System};
use crate::error::{Error, Result};
use crate::security;
use crate::supervisor::free_ports;

/// The range searched for free ports: below the ephemeral ports, so a killed server can bind its port again.
pub const PORTS: Range<u16> = 21_000..32_000;
/// The start of a scheduler's name in the list of servers.
pub(super) const SCHEDULER: &str = "scheduler";
/// The ports of a store in a process of its own: for clients, for its status, and for etcd's API.
pub(super) const STORE_PORTS: u16 = 3;
/// The configuration file of Skerry servers.
const CONFIG_FILE: &str = "settings.toml";
/// Printed by Skerry servers when they are ready.
const READY_LINE: &str = "Ready:";

/// Describes the servers to start.
#[derive(Clone, Debug)]
pub struct ServerSpec {
    pub system: System,
    /// Number of Skerry's schedulers. More than one needs separate processes.
    pub schedulers: u16,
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

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Returns the command that runs Skerry with `args`. The configuration file, the data directory `data_name` and any
/// certificates are inside `directory`.
fn skerry_command(
    spec: &ServerSpec,
    args: &[&str],
    directory: &Path,
    data_name: &str,
) -> Result<ServerCommand> {
    let program = match &spec.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()
            .map_err(|error| Error(format!("cannot locate this executable: {error}")))?,
    };

    let mut args: Vec<_> = args.iter().map(OsString::from).collect();
    args.extend(["--config".into(), directory.join(CONFIG_FILE).into_os_string()]);
    args.extend(["--data-dir".into(), directory.join(data_name).into_os_string()]);
    args.extend(security::scratch_cert_flags(directory));
    Ok(ServerCommand {
        name: data_name.to_string(),
        program: program.into(),
        args,
        ready_line: Some(READY_LINE),
        ..ServerCommand::default()
    })
}

/// Returns the command for one process that runs the scheduler and all stores.
fn playground_command(spec: &ServerSpec, directory: &Path) -> Result<ServerCommand> {
    let stores = spec.stores;
    // The scheduler's port is followed by the stores' client ports, and then by their status ports.
    let first_port = free_ports(PORTS, 1 + 2 * stores, |_| false)?;
    let first_status_port = first_port + 1 + stores;
    let scheduler = loopback_address(first_port);
    let store = loopback_address(first_port + 1);
    let status = loopback_address(first_status_port);

    let count = stores.to_string();
    let mut args = vec!["playground", "--scheduler-addr", &scheduler];
    args.extend(["--store-addr", &store, "--status-addr", &status, "--stores", &count]);
    let command = skerry_command(spec, &args, directory, "data")?;

    let status_addresses =
        (first_status_port..first_status_port + stores).map(loopback_address).collect();
    Ok(ServerCommand {
        name: "playground".to_string(),
        address: scheduler,
        status_addresses,
        ..command
    })
}

/// Returns one command per scheduler, followed by one per store.
fn separate_commands(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    let first_port = free_ports(PORTS, spec.schedulers + STORE_PORTS * spec.stores, |_| false)?;
    let first_store_port = first_port + spec.schedulers;
    let schedulers: Vec<String> = (first_port..first_store_port).map(loopback_address).collect();
    let members = schedulers.join(",");

    let mut commands = Vec::new();
    for (address, number) in schedulers.into_iter().zip(1..) {
        let name = format!("{SCHEDULER}-{number}");
        let mut args = vec!["scheduler", "--addr", &address];
        if spec.schedulers > 1 {
            args.extend(["--join", &members]);
        }
        let command = skerry_command(spec, &args, directory, &name)?;
        commands.push(ServerCommand { address, ..command });
    }

    for index in 0..spec.stores {
        let port = first_store_port + STORE_PORTS * index;
        commands.push(store_command(spec, index + 1, &members, port, directory)?);
    }
    Ok(commands)
}

/// Returns the command for a Skerry store, which uses [`STORE_PORTS`] ports from `first_port` on.
pub(super) fn store_command(
    spec: &ServerSpec,
    number: u16,
    schedulers: &str,
    first_port: u16,
    directory: &Path,
) -> Result<ServerCommand> {
    let address = loopback_address(first_port);
    let status = loopback_address(first_port + 1);
    let etcd = loopback_address(first_port + 2);
    let mut args = vec!["server", "--addr", &address, "--status-addr", &status];
    args.extend(["--etcd-addr", &etcd, "--scheduler-addr", schedulers]);
    let command = skerry_command(spec, &args, directory, &format!("store-{number}"))?;
    Ok(ServerCommand {
        address,
        status_addresses: vec![status],
        etcd_address: Some(etcd),
        ..command
    })
}
