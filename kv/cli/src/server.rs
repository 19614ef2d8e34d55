//! `skerry server`: one store in a process of its own.

use std::path::PathBuf;

use clap::Args;
use skerry_server::config::address::{host_of, is_address, plain, port_of};
use skerry_server::node::data_dir::Process;
use skerry_server::node::{Listeners, PortFlags};
use skerry_storage::storage::ApiVersion;

use crate::error::Result;
use crate::etcd_port::{EtcdFlags, in_ready_line};
use crate::flags::{
    Common, LabelFlag, SCHEDULER_VARIABLE, checked, locate_data, set, wanted_version,
};
use crate::lifecycle::{Lifecycle, LifecycleFlags};
use crate::process::{StopSignals, say, serve};
use crate::ready_file::{ReadyFile, ReadyInfo};
use crate::security::{self, check_ports, scheme};

/// The default offset from a store's port to its status port.
const STATUS_PORT_ABOVE: u16 = 20;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Where to serve clients; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// The address given to clients, if it differs from --addr
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// Where to serve /metrics, /status and /config; default: 20 ports above --addr
    #[arg(long, value_name = "HOST:PORT")]
    status_addr: Option<String>,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// The schedulers, separated by commas
    #[arg(long, env = SCHEDULER_VARIABLE, value_name = "HOST:PORT,...")]
    scheduler_addr: Option<String>,
    #[command(flatten)]
    labels: LabelFlag,
    /// Keep data here, in place of `storage.data-dir`; default `./data`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// 1 or 2; fixed when the store is made
    #[arg(long, value_name = "VERSION")]
    api_version: Option<u32>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    #[command(flatten)]
    lifecycle: LifecycleFlags,
}

pub(super) fn run(arguments: Arguments) -> Result<()> {
    let mut loaded = arguments.common.load()?;
    crate::flags::fit(&mut loaded);
    let wanted = wanted_version(&mut loaded, arguments.api_version);
    let mut config = loaded.config;
    set(&mut config.server.addr, arguments.addr);
    if !loaded.given.contains("server.status-addr") {
        set(&mut config.server.status_addr, status_beside(&config.server.addr));
    }
    set(&mut config.server.advertise_addr, arguments.advertise_addr);
    set(&mut config.server.status_addr, arguments.status_addr);
    set(&mut config.server.scheduler_addr, arguments.scheduler_addr);
    arguments.etcd.apply(&mut config.server);
    arguments.labels.apply(&mut config.server)?;
    let mut config = checked(config)?;
    let ready_file = ReadyFile::at(arguments.ready_file)?;
    let wanted = wanted.and_then(ApiVersion::from_number);
    serve(&config.clone(), async |logger| {
        let mut signals = StopSignals::catch()?;
        let data_dir =
            locate_data(arguments.data_dir.as_deref(), &config.storage, Process::Store, &logger);
        let directory = data_dir.path().to_path_buf();
        let flags = PortFlags { store: "--addr", status: "--status-addr" };
        let security = security::open(
            &config,
            arguments.common.config.as_deref(),
            &[config.server.advertised()],
            &logger,
        )?;
        let ports = Listeners::bind(&mut config, flags, &security).await?;
        check_ports(ports.all(), &directory, &config, &logger)?;
        let lifecycle = Lifecycle::begin(arguments.lifecycle, None, &logger).await?;

        let schedulers = config.server.schedulers();
        tokio::select! {
            biased;
            checked = data_dir.check_store(&schedulers, security.dialer(), &logger) => checked?,
            () = signals.next() => return Ok(()),
        }

        let start =
            lifecycle.start_store(&mut config, wanted, &directory, (ports, flags), &mut signals);
        let Some(node) = start.await? else { return Ok(()) };
        let (address, status) = (config.server.advertised(), config.server.advertised_status());
        ready_file.write(&ReadyInfo {
            scheduler: config.server.scheduler_addr.clone(),
            stores: vec![address.to_string()],
            status: vec![status.clone()],
            etcd: Vec::from_iter(config.server.advertised_etcd()),
            data: directory,
        })?;
        let (id, scheme, etcd) = (node.store_id(), scheme(&config), in_ready_line(&config));
        say(&format!("Ready: store {id} at {address}, status {scheme}://{status}{etcd}\n"));
        lifecycle.serve(node, &config, &mut signals).await
    })
}

/// Derives the default status address from the store's. The pages are open only to networks that reach the data
/// itself, and under the same TLS. Returns `None` if the port would be out of range.
pub(super) fn status_beside(address: &str) -> Option<String> {
    let address = Some(plain(address)).filter(|address| is_address(address))?;
    let port = match port_of(&address) {
        // The OS picks both ports.
        0 => 0,
        port => port.checked_add(STATUS_PORT_ABOVE)?,
    };
    Some(format!("{}:{port}", host_of(&address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_port_follows_that_of_the_store() {
        assert_eq!(status_beside("10.0.0.1:20161").as_deref(), Some("10.0.0.1:20181"));
        assert_eq!(status_beside("[::]:0").as_deref(), Some("[::]:0"));
        assert_eq!(status_beside("127.0.0.1:65530"), None);
        let default = skerry_server::config::ServerConfig::default();
        assert_eq!(status_beside(&default.addr), Some(default.status_addr));
    }
}
