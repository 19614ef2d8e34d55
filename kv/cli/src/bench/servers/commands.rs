//! The command lines of each system's servers. All listen on loopback and sync writes before acknowledging them.
//!
//! | system | processes | durability |
//! | --- | --- | --- |
//! | Skerry, playground | one | always |
//! | Skerry, separate | a scheduler, and one per store | always |
//! | etcd | one per member | always (no `--unsafe-no-fsync`) |
//! | Redis | one, without replicas | `appendfsync always` |

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::bench::target::System;
use crate::bench::workload::BATCH_SIZE_MAX;
use crate::error::{Error, Result};
use crate::security;
use crate::supervisor::free_ports;

/// The range searched for free ports: below the ephemeral ports.
pub(super) const PORTS: Range<u16> = 21_000..32_000;
/// The scheduler's name in the list of servers.
pub(super) const SCHEDULER: &str = "scheduler";
/// The configuration file of Skerry servers.
const SETTINGS: &str = "settings.toml";
/// Printed by Skerry servers when they are ready.
const READY_LINE: &str = "Ready:";

/// Returns one command per process to start.
pub(super) fn calls(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    match spec.system {
        System::Skerry => {
            let path = directory.join(SETTINGS);
            std::fs::write(&path, &spec.settings)
                .map_err(|error| Error(format!("{} cannot be written: {error}", path.display())))?;
            match spec.is_separate {
                true => separate(spec, directory),
                false => Ok(vec![playground(spec, directory)?]),
            }
        }
        System::Etcd => etcd(spec, directory),
        System::Redis => Ok(vec![redis(directory)?]),
    }
}

fn at(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn words<const COUNT: usize>(words: [&str; COUNT]) -> Vec<OsString> {
    words.map(OsString::from).to_vec()
}

fn skerry(spec: &ServerSpec) -> Result<OsString> {
    let path = spec.program.clone().map_or_else(std::env::current_exe, Ok);
    let path = path.map_err(|error| Error(format!("cannot locate this executable: {error}")));
    Ok(path?.into_os_string())
}

fn with_paths(mut words: Vec<OsString>, directory: &Path, data: &str) -> Vec<OsString> {
    words.extend(["--config".into(), directory.join(SETTINGS).into_os_string()]);
    words.extend(["--data-dir".into(), directory.join(data).into_os_string()]);
    words.extend(security::scratch_flags(directory));
    words
}

fn playground(spec: &ServerSpec, directory: &Path) -> Result<ServerCommand> {
    let stores = spec.stores;
    let first = free_ports(PORTS, 1 + 2 * stores, |_| false)?;
    let (scheduler, store, status) = (at(first), at(first + 1), at(first + 1 + stores));
    let mut words = words(["playground", "--scheduler-addr", &scheduler]);
    words.extend(["--store-addr", &store, "--status-addr", &status].map(OsString::from));
    words.extend(["--stores".into(), stores.to_string().into()]);
    Ok(ServerCommand {
        name: "playground".to_string(),
        program: skerry(spec)?,
        words: with_paths(words, directory, "data"),
        address: scheduler,
        ready_line: Some(READY_LINE),
        statuses: (0..stores).map(|number| at(first + 1 + stores + number)).collect(),
    })
}

fn separate(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    let first = free_ports(PORTS, 1 + 2 * spec.stores, |_| false)?;
    let scheduler = at(first);
    let words = words(["scheduler", "--addr", &scheduler]);
    let mut calls = vec![ServerCommand {
        name: SCHEDULER.to_string(),
        program: skerry(spec)?,
        words: with_paths(words, directory, SCHEDULER),
        address: scheduler.clone(),
        ready_line: Some(READY_LINE),
        statuses: Vec::new(),
    }];
    for number in 1..=spec.stores {
        let port = first + number;
        calls.push(store(spec, number, &scheduler, port, port + spec.stores, directory)?);
    }
    Ok(calls)
}

/// Returns the command for a Skerry store.
pub(super) fn store(
    spec: &ServerSpec,
    number: u16,
    scheduler: &str,
    port: u16,
    status: u16,
    directory: &Path,
) -> Result<ServerCommand> {
    let (address, status) = (at(port), at(status));
    let name = format!("store-{number}");
    let mut words = words(["server", "--addr", &address, "--status-addr", &status]);
    words.extend(["--scheduler-addr", scheduler].map(OsString::from));
    Ok(ServerCommand {
        words: with_paths(words, directory, &name),
        name,
        program: skerry(spec)?,
        address,
        ready_line: Some(READY_LINE),
        statuses: vec![status],
    })
}

fn etcd(spec: &ServerSpec, directory: &Path) -> Result<Vec<ServerCommand>> {
    installed("etcd", "etcd-server")?;
    let first = free_ports(PORTS, 2 * spec.stores, |_| false)?;
    let name = |number: u16| format!("member-{number}");
    let peer = |number: u16| format!("http://{}", at(first + spec.stores + number));
    let members = (0..spec.stores).map(|number| format!("{}={}", name(number), peer(number)));
    let members = members.collect::<Vec<_>>().join(",");
    let call = |number: u16| {
        let address = at(first + number);
        let (client, peer) = (format!("http://{address}"), peer(number));
        let mut words = words(["--name", &name(number), "--initial-cluster", &members]);
        words.extend(["--listen-client-urls", &client].map(OsString::from));
        words.extend(["--advertise-client-urls", &client].map(OsString::from));
        words.extend(["--listen-peer-urls", &peer].map(OsString::from));
        words.extend(["--initial-advertise-peer-urls", &peer].map(OsString::from));
        // With the default quota, etcd is full after two gigabytes.
        words.extend(["--quota-backend-bytes", "8589934592"].map(OsString::from));
        // Allow transactions as large as our batches; the default is 128.
        words.extend(["--max-txn-ops".into(), BATCH_SIZE_MAX.to_string().into()]);
        words.extend(["--logger", "zap", "--log-level", "error"].map(OsString::from));
        words.extend(["--data-dir".into(), directory.join(name(number)).into_os_string()]);
        let (program, name) = ("etcd".into(), name(number));
        ServerCommand { name, program, words, address, ready_line: None, statuses: Vec::new() }
    };
    Ok((0..spec.stores).map(call).collect())
}

fn redis(directory: &Path) -> Result<ServerCommand> {
    installed("redis-server", "redis-server")?;
    let port = free_ports(PORTS, 1, |_| false)?;
    let mut words = words(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    words.extend(["--appendonly", "yes", "--appendfsync", "always"].map(OsString::from));
    words.extend(["--dir".into(), directory.as_os_str().to_os_string()]);
    Ok(ServerCommand {
        name: "redis".to_string(),
        program: "redis-server".into(),
        words,
        address: at(port),
        ready_line: None,
        statuses: Vec::new(),
    })
}

/// Fails, naming the package to install, if `program` cannot be run.
fn installed(program: &str, package: &str) -> Result<()> {
    let mut command = Command::new(program);
    let found = command.arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    found.map(drop).map_err(|error| {
        Error(format!(
            "`{program}` cannot be run ({error}): install it, on Debian and Ubuntu with \
             `apt-get install {package}`"
        ))
    })
}

/// Describes the servers to start.
#[derive(Clone, Debug)]
pub(crate) struct ServerSpec {
    pub(crate) system: System,
    /// Number of stores or etcd members.
    pub(crate) stores: u16,
    /// One process per server, as in production; otherwise a playground.
    pub(crate) is_separate: bool,
    pub(crate) has_tls: bool,
    /// The build of Skerry to start, if not this one.
    pub(crate) program: Option<PathBuf>,
    /// Skerry's configuration, as TOML.
    pub(crate) settings: String,
    /// Where the scratch directory is made.
    pub(crate) scratch: PathBuf,
}

/// A server's command line and addresses.
#[derive(Clone, Debug)]
pub(super) struct ServerCommand {
    pub(super) name: String,
    pub(super) program: OsString,
    pub(super) words: Vec<OsString>,
    /// Where clients are served.
    pub(super) address: String,
    /// Text that the server prints when ready. `None` for etcd and Redis, which are probed instead.
    pub(super) ready_line: Option<&'static str>,
    /// Status addresses of the Skerry stores in this process.
    pub(super) statuses: Vec<String>,
}
