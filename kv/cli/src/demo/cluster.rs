//! The cluster of a demo: schedulers and stores under a [`Supervisor`]. Each is a process of this same program, so that
//! a demo can kill it with SIGKILL. No process or file outlives the demo. Checked by
//! `q_leaves_the_terminal_as_it_was_and_nothing_behind`.

use std::ffi::OsString;
use std::ops::Range;

use crate::error::{Error, Result};
use crate::security;
use crate::supervisor::{Supervisor, free_ports};

/// The default number of replicas per region.
pub(super) const REPLICAS: usize = 3;
/// The range searched for free ports: below the ephemeral ports, so a killed store can bind its port again.
const PORTS: Range<u16> = 10_000..20_000;
const CONFIG_FILE: &str = "skerry.toml";

/// The processes of a demo. Dropping this kills them and removes their data.
pub(super) struct DemoCluster {
    /// The addresses of the schedulers.
    schedulers: Vec<String>,
    /// The address of each store's etcd API.
    etcd_addresses: Vec<String>,
    servers: Vec<Server>,
    /// The ports assigned so far. They may look free, because their servers may not be listening.
    ports: Vec<u16>,
    supervisor: Supervisor,
}

/// One process, running or not.
struct Server {
    name: String,
    address: String,
    args: Vec<OsString>,
}

impl DemoCluster {
    /// Starts the processes, without waiting for them to be ready.
    pub(super) fn start(
        schedulers: usize,
        stores: u16,
        config: &str,
        has_tls: bool,
    ) -> Result<DemoCluster> {
        let supervisor = Supervisor::new(&std::env::temp_dir(), "skerry-demo-", has_tls)?;
        std::fs::write(supervisor.directory().join(CONFIG_FILE), config).map_err(start_error)?;
        let mut cluster = DemoCluster {
            schedulers: Vec::new(),
            etcd_addresses: Vec::new(),
            servers: Vec::new(),
            ports: Vec::new(),
            supervisor,
        };

        // Each scheduler is given the addresses of all, so assign them before starting any.
        cluster.schedulers =
            (0..schedulers).map(|_| cluster.free_address()).collect::<Result<_>>()?;
        let members = cluster.schedulers.join(",");
        for (address, number) in cluster.schedulers().iter().zip(1..) {
            let args = ["scheduler", "--addr", address, "--join", &members];
            cluster.add(format!("scheduler-{number}"), address, &args)?;
        }

        for _ in 0..stores {
            cluster.add_store()?;
        }
        Ok(cluster)
    }

    /// Starts another store and returns its address.
    pub(super) fn add_store(&mut self) -> Result<String> {
        let address = self.free_address()?;
        let status = self.free_address()?;
        let etcd = self.free_address()?;
        let schedulers = self.schedulers.join(",");
        let args = [
            "server",
            "--addr",
            &address,
            "--status-addr",
            &status,
            "--scheduler-addr",
            &schedulers,
            "--etcd-addr",
            &etcd,
        ];

        let number = self.servers.len() - self.schedulers.len() + 1;
        self.add(format!("store-{number}"), &address, &args)?;
        self.etcd_addresses.push(etcd);
        Ok(address)
    }

    /// Registers and starts a server. The flags that all servers share are appended to `args`.
    fn add(&mut self, name: String, address: &str, args: &[&str]) -> Result<()> {
        let scratch = self.supervisor.directory();
        let mut args: Vec<_> =
            args.iter().chain(&["--log-level", "warn"]).map(OsString::from).collect();
        args.extend(["--config".into(), scratch.join(CONFIG_FILE).into_os_string()]);
        args.extend(["--data-dir".into(), scratch.join(&name).into_os_string()]);
        args.extend(security::scratch_cert_flags(scratch));

        self.servers.push(Server { name, address: address.to_string(), args });
        self.start_server(address)
    }

    /// Kills the process at `address` with SIGKILL.
    pub(super) fn kill(&mut self, address: &str) {
        for server in self.servers.iter().filter(|server| server.address == address) {
            self.supervisor.kill(&server.name);
        }
    }

    /// Starts the process at `address`, on its data if it has run before.
    pub(super) fn start_server(&mut self, address: &str) -> Result<()> {
        let program = std::env::current_exe().map_err(start_error)?;
        for server in self.servers.iter().filter(|server| server.address == address) {
            self.supervisor.start(&server.name, program.as_os_str(), &server.args)?;
        }
        Ok(())
    }

    /// The address of the first scheduler.
    pub(super) fn scheduler(&self) -> &str {
        &self.schedulers[0]
    }

    pub(super) fn schedulers(&self) -> Vec<String> {
        self.schedulers.clone()
    }

    pub(super) fn etcd_addresses(&self) -> &[String] {
        &self.etcd_addresses
    }

    /// Fails if a process has exited unexpectedly.
    pub(super) fn check_running(&mut self) -> Result<()> {
        self.servers.iter().try_for_each(|server| self.supervisor.check_running(&server.name))
    }

    /// Assigns an unused port, and returns its loopback address.
    fn free_address(&mut self) -> Result<String> {
        let port = free_ports(PORTS, 1, |port| self.ports.contains(&port))?;
        self.ports.push(port);
        Ok(format!("127.0.0.1:{port}"))
    }
}

fn start_error(error: std::io::Error) -> Error {
    Error(format!("cannot start the demo cluster: {error}"))
}
