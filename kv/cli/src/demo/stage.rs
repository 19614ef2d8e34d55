//! The cluster of a demo: a scheduler and stores, each a process of its own, with their data in one scratch directory.
//!
//! Separate processes let a demo kill a store with SIGKILL. They run this same binary, each in its own process group,
//! so Ctrl-C reaches only the demo, which then stops them. Their logs go to the scratch directory; the last line is
//! shown if a process dies unexpectedly.
//!
//! **Invariant.** Dropping [`DemoCluster`] kills every process and removes the directory. Checked by
//! `q_leaves_the_terminal_as_it_was_and_nothing_behind`.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::error::{Error, Result};
use crate::security;

/// The range searched for free ports: below the ephemeral ports, so a killed store can bind its port again.
const FIRST_PORT: u16 = 10_000;
const LAST_PORT: u16 = 20_000;

pub(super) struct DemoCluster {
    schedulers: Vec<Process>,
    stores: Vec<Process>,
    next_port: u16,
    /// Removed last.
    scratch: TempDir,
}

/// One process, running or not.
struct Process {
    name: String,
    address: String,
    arguments: Vec<String>,
    child: Option<Child>,
}

impl DemoCluster {
    /// Starts the processes, without waiting for them to be ready.
    pub(super) fn start(
        schedulers: usize,
        stores: u16,
        config: &str,
        has_tls: bool,
    ) -> Result<DemoCluster> {
        let scratch = tempfile::Builder::new().prefix("skerry-demo-").tempdir().map_err(failed)?;
        std::fs::write(scratch.path().join("skerry.toml"), config).map_err(failed)?;
        if has_tls {
            security::secure_scratch(scratch.path())?;
        }
        // Concurrent demos start searching at different ports.
        let spread = (std::process::id() % 500) as u16 * 16;
        let mut stage = DemoCluster {
            schedulers: Vec::new(),
            stores: Vec::new(),
            next_port: FIRST_PORT + spread,
            scratch,
        };
        let addresses =
            (0..schedulers).map(|_| stage.free_address()).collect::<Result<Vec<_>>>()?;
        for (address, number) in addresses.iter().zip(1..) {
            let mut scheduler = Process::new(&format!("scheduler-{number}"), address.clone());
            scheduler.arguments = ["scheduler", "--addr", address, "--join", &addresses.join(",")]
                .map(String::from)
                .to_vec();
            scheduler.start(stage.scratch.path())?;
            stage.schedulers.push(scheduler);
        }
        for _ in 0..stores {
            stage.add_store()?;
        }
        Ok(stage)
    }

    /// Starts another store and returns its address.
    pub(super) fn add_store(&mut self) -> Result<String> {
        let (address, status) = (self.free_address()?, self.free_address()?);
        let mut store = Process::new(&format!("store-{}", self.stores.len() + 1), address.clone());
        let scheduler = &self.schedulers().join(",");
        let words =
            ["server", "--addr", &address, "--status-addr", &status, "--scheduler-addr", scheduler];
        store.arguments = words.map(String::from).to_vec();
        store.start(self.scratch.path())?;
        self.stores.push(store);
        Ok(address)
    }

    /// Kills the process at `address` with SIGKILL.
    pub(super) fn kill(&mut self, address: &str) {
        self.stores
            .iter_mut()
            .chain(&mut self.schedulers)
            .filter(|it| it.address == address)
            .for_each(Process::end);
    }

    /// Restarts a killed process on its data.
    pub(super) fn revive(&mut self, address: &str) -> Result<()> {
        let scratch = self.scratch.path();
        let mut killed =
            self.stores.iter_mut().chain(&mut self.schedulers).filter(|it| it.address == address);
        killed.try_for_each(|store| store.start(scratch))
    }

    /// Where the first scheduler listens.
    pub(super) fn scheduler(&self) -> &str {
        &self.schedulers[0].address
    }

    pub(super) fn schedulers(&self) -> Vec<String> {
        self.schedulers.iter().map(|process| process.address.clone()).collect()
    }

    /// Fails if a process has exited unexpectedly.
    pub(super) fn check(&mut self) -> Result<()> {
        let scratch = self.scratch.path();
        for actor in self.stores.iter_mut().chain(&mut self.schedulers) {
            let Some(child) = &mut actor.child else { continue };
            let Some(status) = child.try_wait().map_err(failed)? else { continue };
            let log = std::fs::read_to_string(scratch.join(format!("{}.log", actor.name)));
            let log = log.unwrap_or_default();
            let last = log.lines().last().unwrap_or("it printed nothing");
            let name = &actor.name;
            return Err(Error(format!("{name} of the demo ended ({status}): {last}")));
        }
        Ok(())
    }

    fn free_address(&mut self) -> Result<String> {
        while self.next_port < LAST_PORT {
            let port = self.next_port;
            self.next_port += 1;
            if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                return Ok(format!("127.0.0.1:{port}"));
            }
        }
        Err(Error("no free port is left for a demo".to_string()))
    }
}

impl Drop for DemoCluster {
    fn drop(&mut self) {
        // The data is discarded, so a clean shutdown is not needed.
        self.stores.iter_mut().chain(&mut self.schedulers).for_each(Process::end);
    }
}

impl Process {
    fn new(name: &str, address: String) -> Process {
        Process { name: name.to_string(), address, arguments: Vec::new(), child: None }
    }

    fn start(&mut self, scratch: &Path) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(scratch.join(format!("{}.log", self.name)))
            .map_err(failed)?;
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(&self.arguments).args(["--log-level", "warn"]);
        command.arg("--config").arg(scratch.join("skerry.toml"));
        command.arg("--data-dir").arg(scratch.join(&self.name));
        command.args(security::scratch_flags(scratch));
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(command.spawn().map_err(failed)?);
        Ok(())
    }

    fn end(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn failed(error: std::io::Error) -> Error {
    Error(format!("the cluster of the demo cannot be started: {error}"))
}
