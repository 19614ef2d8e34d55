//! Server processes that live for one benchmark or demo: Skerry (one process or several), or a system that it is
//! compared with. Their command lines are in [`commands`].
//!
//! 1. [`Servers::start`] starts every process.
//! 2. [`Servers::wait_until_ready`] waits until clients can be served.
//! 3. A scenario or a demo may [`Servers::kill`] and [`Servers::restart`] one of them.
//! 4. Dropping [`Servers`] kills the processes and removes the directory.
//!
//! **Invariant.** Processes are started by the main thread (see [`crate::supervisor`]). Checked by
//! `a_killed_benchmark_leaves_no_server_running` and `the_failover_scenario_sees_every_region_recover`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_proto::pdpb;
use tempfile::TempDir;

use self::commands::ServerSpec;
use super::resource_usage::ResourceUsage;
use super::target::{ServerCommand, System};
use crate::error::{Error, Result};
use crate::http::connect_scheduler;
use crate::process::StopSignals;
use crate::security::create_scratch_certs;
use crate::supervisor::{Process, free_ports};

pub mod commands;

/// The default number of replicas per region. A cluster with fewer stores has one replica on each.
pub(crate) const REPLICAS: usize = 3;
/// Polling interval while waiting for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long servers may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A scan limit that is high enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

/// The server processes of one benchmark or demo.
pub struct Servers {
    spec: ServerSpec,
    /// All servers in start order, including killed ones. For Skerry, the first ones run the schedulers.
    servers: Vec<ServerCommand>,
    /// The processes by name. Declared before `directory`, so that they are killed before it is removed.
    running: BTreeMap<String, Process>,
    directory: TempDir,
}

impl Servers {
    /// Starts all servers without waiting for them to be ready.
    pub fn start(spec: &ServerSpec) -> Result<Servers> {
        let parent = spec.scratch.display();
        let directory =
            TempDir::with_prefix_in("skerry-servers-", &spec.scratch).map_err(|error| {
                Error(format!("cannot create a scratch directory in {parent}: {error}"))
            })?;
        if spec.has_tls {
            create_scratch_certs(directory.path())?;
        }

        let commands = commands::server_commands(spec, directory.path())?;
        let mut servers = Servers {
            spec: spec.clone(),
            servers: Vec::new(),
            running: BTreeMap::new(),
            directory,
        };
        for command in commands {
            servers.add(command)?;
        }
        Ok(servers)
    }

    fn add(&mut self, command: ServerCommand) -> Result<()> {
        let name = command.name.clone();
        self.servers.push(command);
        self.restart(&name)
    }

    /// The addresses that clients connect to first: those of the schedulers, or of all members.
    pub fn addresses(&self) -> Vec<String> {
        let addresses = self.servers.iter().map(|server| server.address.clone());
        match self.spec.system {
            System::Skerry => addresses.take(self.spec.schedulers.into()).collect(),
            System::Other(_) => addresses.collect(),
        }
    }

    /// The names of the servers that hold data, in start order.
    pub fn stores(&self) -> Vec<String> {
        let names = self.servers.iter().map(|server| server.name.clone());
        names.filter(|name| !name.starts_with(commands::SCHEDULER)).collect()
    }

    /// Returns the client address of the server `name`.
    pub fn address(&self, name: &str) -> Result<String> {
        Ok(self.command(name)?.address.clone())
    }

    /// Returns the name of the server with this client address.
    pub fn name_at(&self, address: &str) -> Result<String> {
        let server = self.servers.iter().find(|server| server.address == address);
        let name = server.map(|server| server.name.clone());
        name.ok_or_else(|| Error(format!("no server was started at {address}")))
    }

    /// The addresses at which the stores serve etcd's API, if each has its own process.
    pub(crate) fn etcd_addresses(&self) -> Vec<String> {
        self.servers.iter().filter_map(|server| server.etcd_address.clone()).collect()
    }

    /// The total resource usage of the running servers.
    pub fn resource_usage(&self) -> ResourceUsage {
        ResourceUsage::from_pids(self.running.values().map(Process::id))
    }

    /// Returns the resource usage of the server `name`, which is zero if it is not running.
    pub fn resource_usage_of(&self, name: &str) -> Result<ResourceUsage> {
        self.check_exists(name)?;
        Ok(ResourceUsage::from_pids(self.running.get(name).map(Process::id)))
    }

    /// The status addresses of the Skerry stores that have not been killed.
    pub fn status_addresses(&self) -> Vec<String> {
        let running = self.servers.iter().filter(|server| self.running.contains_key(&server.name));
        running.flat_map(|server| server.status_addresses.clone()).collect()
    }

    /// The temporary directory that holds the servers' data.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Fails if a server has exited unexpectedly.
    pub fn check_running(&mut self) -> Result<()> {
        self.running.values_mut().try_for_each(Process::check_running)
    }

    /// Waits until all servers are ready and every region has its replicas and a leader.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        let clock = SystemClock;
        let started_at = clock.monotonic();
        loop {
            let readiness = match self.first_unready()? {
                None => self.probe().await,
                Some(name) => Err(Error(format!("{name} is not ready"))),
            };
            let Err(problem) = readiness else { return Ok(()) };

            if clock.monotonic() - started_at > START_TIMEOUT {
                let seconds = START_TIMEOUT.as_secs();
                return Err(Error(format!("timed out after {seconds} s: {problem}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        self.check_exists(name)?;
        self.running.remove(name);
        Ok(())
    }

    /// Restarts a killed server on its data, without waiting for it to be ready.
    pub fn restart(&mut self, name: &str) -> Result<()> {
        let command = self.command(name)?;
        let process = Process::start(name, &command.program, &command.args, self.directory())?;
        self.running.insert(name.to_string(), process);
        Ok(())
    }

    /// Starts another Skerry store and returns its name.
    pub fn add_store(&mut self) -> Result<String> {
        let schedulers = self.addresses().join(",");
        let number = self.stores().len() as u16 + 1;
        let port = free_ports(commands::PORTS, commands::STORE_PORTS, |port| self.uses_port(port))?;
        let command =
            commands::store_command(&self.spec, number, &schedulers, port, self.directory())?;

        let name = command.name.clone();
        self.add(command)?;
        Ok(name)
    }

    /// Whether `port` is assigned to a server, which may not be listening yet.
    fn uses_port(&self, port: u16) -> bool {
        let suffix = format!(":{port}");
        self.servers.iter().any(|server| {
            let others = server.status_addresses.iter().chain(&server.etcd_address);
            others.chain([&server.address]).any(|address| address.ends_with(&suffix))
        })
    }

    fn check_exists(&self, name: &str) -> Result<()> {
        self.command(name).map(drop)
    }

    fn command(&self, name: &str) -> Result<&ServerCommand> {
        let command = self.servers.iter().find(|server| server.name == name);
        command.ok_or_else(|| Error(format!("no server {name} was started")))
    }

    /// Returns the first server that has not printed its ready line. Fails if a server has exited.
    fn first_unready(&mut self) -> Result<Option<String>> {
        self.check_running()?;

        for ServerCommand { name, ready_line, .. } in &self.servers {
            if let Some(process) = self.running.get(name)
                && ready_line.is_some_and(|line| !process.has_printed(line))
            {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    }

    /// Fails with the reason if clients cannot be served yet.
    async fn probe(&self) -> Result<()> {
        match self.spec.system {
            System::Skerry => {
                let replicas = usize::from(self.spec.stores).min(REPLICAS);
                check_replicated(&self.addresses(), replicas).await
            }
            System::Other(other) => {
                other.leader(&self.addresses()).await?;
                Ok(())
            }
        }
    }
}

/// Checks that every region has a leader and `replicas` caught-up replicas.
pub async fn check_replicated(schedulers: &[String], replicas: usize) -> Result<()> {
    let scheduler = connect_scheduler(schedulers).await?;
    let regions = scheduler.scan_regions(b"", REGIONS_MAX).await?;

    let has_leader = |info: &&pdpb::Region| info.leader.is_some_and(|peer| peer.id != 0);
    let is_replicated = |info: &&pdpb::Region| {
        let peers = info.region.as_ref().map_or(0, |region| region.peers.len());
        peers >= replicas && info.pending_peers.is_empty()
    };

    let total = regions.len();
    let with_leader = regions.iter().filter(has_leader).count();
    let replicated = regions.iter().filter(is_replicated).count();
    if total > 0 && with_leader == total && replicated == total {
        Ok(())
    } else {
        Err(Error(format!(
            "of {total} regions, {with_leader} have a leader and {replicated} have all {replicas} replicas"
        )))
    }
}

/// Reads a text file. The error names its path.
pub fn read_file(path: &Path) -> Result<String> {
    std::fs::read_to_string(path)
        .map_err(|error| Error(format!("cannot read {}: {error}", path.display())))
}

/// Starts the servers and waits until they are ready.
pub async fn start(spec: &ServerSpec, signals: &mut StopSignals) -> Result<Servers> {
    let mut servers = Servers::start(spec)?;
    let addresses = servers.addresses().join(",");
    match spec.system {
        System::Skerry if spec.has_separate_processes => {
            eprintln!("starting {} stores, scheduler {addresses}", spec.stores);
        }
        System::Skerry => eprintln!("starting a playground, scheduler {addresses}"),
        System::Other(other) => eprintln!("starting {}, {addresses}", other.name()),
    }

    tokio::select! {
        ready = servers.wait_until_ready() => ready?,
        () = signals.next() => return Err(interrupted_error()),
    }
    Ok(servers)
}

pub(super) fn interrupted_error() -> Error {
    Error("interrupted before the benchmark started".to_string())
}
