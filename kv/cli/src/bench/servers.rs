//! Server processes that live for one benchmark: Skerry (one process or several), etcd or Redis. Their command lines
//! are in [`commands`].
//!
//! 1. [`Servers::start`] makes a scratch directory and starts every process through [`super::guarded`], so that none
//!    outlives this one. Their output goes to files in that directory.
//! 2. [`Servers::ready`] waits until clients can be served.
//! 3. A scenario may [`Servers::kill`] and [`Servers::restart`] one of them.
//! 4. Dropping [`Servers`] kills the processes and removes the directory.
//!
//! **Invariant.** Processes are started by the main thread (see [`super::guarded`]). Checked by
//! `servers_end_even_if_it_is_killed` and `a_killed_store_is_found_to_be_replaced_in_every_region`.

use std::ffi::OsString;
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_kv::scheduler_client::SchedulerClient;
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::System;
use super::resource_usage::ResourceUsage;
use crate::error::{Error, Result};
use crate::security::{self, dialer};
use crate::{guarded, peers};

mod commands;

/// Polling interval while waiting for readiness.
const PAUSE: Duration = Duration::from_millis(20);
/// How long servers may take until they serve.
const START_TIME_MAX: Duration = Duration::from_secs(60);
/// The range searched for free ports: below the ephemeral ports.
const FIRST_PORT: u16 = 21_000;
const LAST_PORT: u16 = 32_000;
/// High enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

/// Describes the servers to start.
#[derive(Clone, Debug)]
pub(super) struct ServerSpec {
    pub(super) system: System,
    /// Number of stores or etcd members.
    pub(super) stores: u16,
    /// One process per server, as in production; otherwise a playground.
    pub(super) is_separate: bool,
    pub(super) has_tls: bool,
    /// The build of Skerry to start, if not this one.
    pub(super) program: Option<PathBuf>,
    /// Skerry's configuration, as TOML.
    pub(super) settings: String,
    /// Where the scratch directory is made.
    pub(super) scratch: PathBuf,
}

/// A server's command line and addresses.
#[derive(Clone, Debug)]
struct ServerCommand {
    name: String,
    program: OsString,
    words: Vec<OsString>,
    /// Where clients are served.
    address: String,
    /// Text that the server prints when ready. `None` for etcd and Redis, which are probed instead.
    ready_line: Option<&'static str>,
    /// Status addresses of the Skerry stores in this process.
    statuses: Vec<String>,
}

/// One server process.
struct Server {
    call: ServerCommand,
    child: Option<Child>,
}

pub(super) struct Servers {
    spec: ServerSpec,
    /// Declared before `directory`, so the processes end first.
    servers: Vec<Server>,
    directory: TempDir,
}

impl Servers {
    /// Starts all servers without waiting for them to be ready.
    pub(super) fn start(spec: &ServerSpec) -> Result<Servers> {
        let made = tempfile::Builder::new().prefix("skerry-bench-").tempdir_in(&spec.scratch);
        let directory = made.map_err(|error| {
            let place = spec.scratch.display();
            Error(format!("cannot create a scratch directory in {place}: {error}"))
        })?;
        if spec.has_tls {
            security::secure_scratch(directory.path())?;
        }
        let calls = commands::calls(spec, directory.path())?;
        let mut servers = Servers { spec: spec.clone(), servers: Vec::new(), directory };
        for call in calls {
            let child = spawned(&call, servers.directory.path())?;
            servers.servers.push(Server { call, child: Some(child) });
        }
        Ok(servers)
    }

    /// The addresses that clients connect to first: the scheduler's, or those of all members.
    pub(super) fn addresses(&self) -> Vec<String> {
        let all = self.servers.iter().map(|server| server.call.address.clone());
        match self.spec.system {
            System::Skerry => all.take(1).collect(),
            System::Etcd | System::Redis => all.collect(),
        }
    }

    /// The names of the servers that hold data, in start order.
    pub(super) fn stores(&self) -> Vec<String> {
        let names = self.servers.iter().map(|server| server.call.name.clone());
        names.filter(|name| name != commands::SCHEDULER).collect()
    }

    /// Where the server of this name serves clients.
    pub(super) fn address(&self, name: &str) -> Result<String> {
        Ok(self.servers[self.place(name)?].call.address.clone())
    }

    /// The total resource usage of the running servers.
    pub(super) fn resource_usage(&self) -> ResourceUsage {
        let running = self.servers.iter().filter_map(|server| server.child.as_ref());
        ResourceUsage::of(&running.map(Child::id).collect::<Vec<_>>())
    }

    pub(super) fn resource_usage_of(&self, name: &str) -> Result<ResourceUsage> {
        let child = self.servers[self.place(name)?].child.as_ref();
        Ok(ResourceUsage::of(&child.map(Child::id).into_iter().collect::<Vec<_>>()))
    }

    pub(super) fn status_addresses(&self) -> Vec<String> {
        self.servers.iter().flat_map(|server| server.call.statuses.clone()).collect()
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Fails if a server has exited unexpectedly.
    pub(super) fn expect_running(&mut self) -> Result<()> {
        self.first_unready().map(drop)
    }

    /// Waits until all servers are ready and every region has its replicas and a leader.
    pub(super) async fn ready(&mut self) -> Result<()> {
        let clock = SystemClock;
        let began = clock.monotonic();
        loop {
            let missing = match self.first_unready()? {
                None => self.probe().await,
                Some(name) => Some(format!("{name} is not ready")),
            };
            let Some(missing) = missing else { return Ok(()) };
            if clock.monotonic() - began > START_TIME_MAX {
                let seconds = START_TIME_MAX.as_secs();
                return Err(Error(format!("after {seconds} s {missing}")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Kills a server with SIGKILL.
    pub(super) fn kill(&mut self, name: &str) -> Result<()> {
        let place = self.place(name)?;
        self.servers[place].kill();
        Ok(())
    }

    /// Restarts a killed server on its data, without waiting for it to be ready.
    pub(super) fn restart(&mut self, name: &str) -> Result<()> {
        let place = self.place(name)?;
        let child = spawned(&self.servers[place].call, self.directory.path())?;
        self.servers[place].child = Some(child);
        Ok(())
    }

    /// Starts another Skerry store and returns its name.
    pub(super) fn add_store(&mut self) -> Result<String> {
        let scheduler = self.address(commands::SCHEDULER)?;
        let number = self.stores().len() as u16 + 1;
        let ports = free_ports(2, |port| self.holds(port))?;
        let call = commands::store(
            &self.spec,
            number,
            &scheduler,
            ports,
            ports + 1,
            self.directory.path(),
        )?;
        let child = spawned(&call, self.directory.path())?;
        let name = call.name.clone();
        self.servers.push(Server { call, child: Some(child) });
        Ok(name)
    }

    /// Whether `port` is assigned to a server, which may not be listening yet.
    fn holds(&self, port: u16) -> bool {
        let end = format!(":{port}");
        self.servers.iter().any(|server| {
            let statuses = server.call.statuses.iter();
            statuses.chain([&server.call.address]).any(|address| address.ends_with(&end))
        })
    }

    fn place(&self, name: &str) -> Result<usize> {
        let place = self.servers.iter().position(|server| server.call.name == name);
        place.ok_or_else(|| Error(format!("no server {name} was started")))
    }

    /// Returns the first server that has not printed its ready line. Fails if a server has exited.
    fn first_unready(&mut self) -> Result<Option<String>> {
        let directory = self.directory.path();
        for server in &mut self.servers {
            let Some(child) = &mut server.child else { continue };
            if let Ok(Some(status)) = child.try_wait() {
                let stderr = read_output(directory, &server.call.name, "stderr");
                let last = stderr.lines().last().unwrap_or("it said nothing");
                let reason = format!("{} ended with {status}: {last}", server.call.name);
                return Err(Error(reason));
            }
            let name = &server.call.name;
            let is_silent =
                |ready_line: &str| !read_output(directory, name, "stdout").contains(ready_line);
            if server.call.ready_line.is_some_and(is_silent) {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    }

    /// Checks whether clients can be served. Returns the reason if not.
    async fn probe(&self) -> Option<String> {
        match self.spec.system {
            System::Skerry => {
                let replicas = usize::from(self.spec.stores.min(3));
                check_replicated(&self.addresses(), replicas)
                    .await
                    .err()
                    .map(|error| error.to_string())
            }
            System::Etcd => {
                let leader = async { peers::installed()?.etcd_leader(&self.addresses()).await };
                leader.await.err().map(|error| error.to_string())
            }
            System::Redis => {
                let address = self.addresses().remove(0);
                let refused = TcpStream::connect(&address).await.err();
                refused.map(|error| format!("redis does not listen at {address}: {error}"))
            }
        }
    }
}

impl Server {
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.servers.iter_mut().for_each(Server::kill);
    }
}

/// Checks that every region has a leader and `replicas` caught-up replicas.
pub(super) async fn check_replicated(scheduler: &[String], replicas: usize) -> Result<()> {
    let scheduler = SchedulerClient::connect_with(scheduler, dialer()).await?;
    let regions = scheduler.regions(b"", REGIONS_MAX).await?;
    let is_led = |it: &&skerry_proto::pdpb::Region| it.leader.is_some_and(|peer| peer.id != 0);
    let has_all = |it: &&skerry_proto::pdpb::Region| {
        let peers = it.region.as_ref().map_or(0, |region| region.peers.len());
        peers >= replicas && it.pending_peers.is_empty()
    };
    let (all, led) = (regions.len(), regions.iter().filter(is_led).count());
    let whole = regions.iter().filter(has_all).count();
    match all > 0 && led == all && whole == all {
        true => Ok(()),
        false => Err(Error(format!(
            "of {all} regions, {led} have a leader and {whole} have all {replicas} replicas"
        ))),
    }
}

/// Returns a server's output so far.
fn read_output(directory: &Path, name: &str, stream: &str) -> String {
    std::fs::read_to_string(directory.join(format!("{name}.{stream}"))).unwrap_or_default()
}

fn spawned(call: &ServerCommand, directory: &Path) -> Result<Child> {
    let name = &call.name;
    let failed = |error| Error(format!("{name} cannot be started: {error}"));
    let file = |stream: &str| File::create(directory.join(format!("{name}.{stream}")));
    let mut command = guarded::command(&call.program).map_err(failed)?;
    command.args(&call.words).stdin(Stdio::null());
    command.stdout(file("stdout").map_err(failed)?).stderr(file("stderr").map_err(failed)?);
    // A separate process group keeps Ctrl-C from the servers: they must run until measuring ends.
    command.process_group(0).spawn().map_err(failed)
}

/// Returns the first of `count` consecutive ports that are neither bound nor assigned.
fn free_ports(count: u16, is_taken: impl Fn(u16) -> bool) -> Result<u16> {
    let is_free = |port| !is_taken(port) && TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Concurrent benchmarks start searching at different ports.
    let begin = FIRST_PORT + (std::process::id() % 500) as u16 * 20;
    let runs = (begin..LAST_PORT).chain(FIRST_PORT..begin).step_by(usize::from(count));
    let mut free = runs.filter(|first| (0..count).all(|port| is_free(first + port)));
    free.next().ok_or_else(|| Error(format!("cannot find {count} consecutive free ports")))
}
