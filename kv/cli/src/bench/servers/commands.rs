//! The command lines of Skerry's servers: a playground, or a scheduler and one process per store. All listen on
//! loopback.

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

/// Returns one command per process to start.
pub(super) fn server_commands(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    match spec.system {
        System::Skerry => {
            let path = directory.join(CONFIG_FILE);
            std::fs::write(&path, &spec.settings)
                .map_err(|error| Error(format!("{} cannot be written: {error}", path.display())))?;
            if spec.is_separate {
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

fn to_args<const COUNT: usize>(words: [&str; COUNT]) -> Vec<OsString> {
    words.map(OsString::from).to_vec()
}

fn skerry_binary(spec: &ServerSpec) -> Result<OsString> {
    let path = spec.program.clone().map_or_else(std::env::current_exe, Ok);
    let path = path.map_err(|error| Error(format!("cannot locate this executable: {error}")));
    Ok(path?.into_os_string())
}

fn with_paths(mut words: Vec<OsString>, directory: &Path, data: &str) -> Vec<OsString> {
    words.extend(["--config".into(), directory.join(CONFIG_FILE).into_os_string()]);
    words.extend(["--data-dir".into(), directory.join(data).into_os_string()]);
    words.extend(security::scratch_cert_flags(directory));
    words
}

fn playground_command(spec: &ServerSpec, directory: &Path) -> Result<ServerCommand> {
    let stores = spec.stores;
    let first = free_ports(PORTS, 1 + 2 * stores, |_| false)?;
    let scheduler = loopback_address(first);
    let store = loopback_address(first + 1);
    let status = loopback_address(first + 1 + stores);
    let mut words = to_args(["playground", "--scheduler-addr", &scheduler]);
    words.extend(["--store-addr", &store, "--status-addr", &status].map(OsString::from));
    words.extend(["--stores".into(), stores.to_string().into()]);
    Ok(ServerCommand {
        name: "playground".to_string(),
        program: skerry_binary(spec)?,
        args: with_paths(words, directory, "data"),
        address: scheduler,
        ready_line: Some(READY_LINE),
        status_addresses: (0..stores)
            .map(|number| loopback_address(first + 1 + stores + number))
            .collect(),
    })
}

fn separate_commands(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    let first = free_ports(PORTS, 1 + 2 * spec.stores, |_| false)?;
    let scheduler = loopback_address(first);
    let words = to_args(["scheduler", "--addr", &scheduler]);
    let mut calls = vec![ServerCommand {
        name: SCHEDULER.to_string(),
        program: skerry_binary(spec)?,
        args: with_paths(words, directory, SCHEDULER),
        address: scheduler.clone(),
        ready_line: Some(READY_LINE),
        status_addresses: Vec::new(),
    }];
    for number in 1..=spec.stores {
        let port = first + number;
        calls.push(store_command(spec, number, &scheduler, port, port + spec.stores, directory)?);
    }
    Ok(calls)
}

/// Returns the command for a Skerry store.
pub(super) fn store_command(
    spec: &ServerSpec,
    number: u16,
    scheduler: &str,
    port: u16,
    status: u16,
    directory: &Path,
) -> Result<ServerCommand> {
    let address = loopback_address(port);
    let status = loopback_address(status);
    let name = format!("store-{number}");
    let mut words = to_args(["server", "--addr", &address, "--status-addr", &status]);
    words.extend(["--scheduler-addr", scheduler].map(OsString::from));
    Ok(ServerCommand {
        args: with_paths(words, directory, &name),
        name,
        program: skerry_binary(spec)?,
        address,
        ready_line: Some(READY_LINE),
        status_addresses: vec![status],
    })
}

/// Describes the servers to start.
#[derive(Clone, Debug)]
pub struct ServerSpec {
    pub system: System,
    /// Number of stores, or of members of another system.
    pub stores: u16,
    /// One process per server, as in production; otherwise a playground.
    pub is_separate: bool,
    pub has_tls: bool,
    /// The build of Skerry to start, if not this one.
    pub program: Option<PathBuf>,
    /// Skerry's configuration, as TOML.
    pub settings: String,
    /// Where the scratch directory is made.
    pub scratch: PathBuf,
}
