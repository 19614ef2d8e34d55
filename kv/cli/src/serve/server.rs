//! `skerry server`: one store in a process of its own.

use std::path::PathBuf;

use clap::Args;
use skerry_server::config::address::{host_of, is_address, normalize_address, port_of};
use skerry_server::node::data_dir::ProcessKind;
use skerry_server::node::{Listeners, PortFlags};
use skerry_storage::storage::ApiVersion;

use crate::error::Result;
use crate::flags::{
    CommonFlags, LabelFlag, SCHEDULER_VARIABLE, apply_flag, locate_data, requested_api_version,
    size_for_machine, validate_config,
};
use crate::process::{StopSignals, print_stdout, serve};
use crate::security::{self, check_ports, scheme};
use crate::serve::etcd_port::{EtcdFlags, ready_line_suffix};
use crate::serve::lifecycle::{Lifecycle, LifecycleFlags};
use crate::serve::ready_file::ReadyFile;

/// The default offset from a store's port to its status port.
const STATUS_PORT_OFFSET: u16 = 20;

const PORT_FLAGS: PortFlags = PortFlags { store: "--addr", status: "--status-addr" };

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: CommonFlags,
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
    /// The data directory, instead of `storage.data-dir`; default `./data`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// 1 or 2; fixed when the store is created
    #[arg(long, value_name = "VERSION")]
    api_version: Option<u32>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    #[command(flatten)]
    lifecycle: LifecycleFlags,
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let mut loaded = arguments.common.load()?;
    size_for_machine(&mut loaded);
    let api_version =
        requested_api_version(&mut loaded, arguments.api_version).and_then(ApiVersion::from_number);

    let mut config = loaded.config;
    apply_flag(&mut config.server.addr, arguments.addr);
    if !loaded.explicit_keys.contains("server.status-addr") {
        apply_flag(&mut config.server.status_addr, default_status_address(&config.server.addr));
    }
    apply_flag(&mut config.server.advertise_addr, arguments.advertise_addr);
    apply_flag(&mut config.server.status_addr, arguments.status_addr);
    apply_flag(&mut config.server.scheduler_addr, arguments.scheduler_addr);
    arguments.etcd.apply(&mut config.server);
    arguments.labels.apply(&mut config.server)?;
    let mut config = validate_config(config)?;
    let ready_file = ReadyFile::new(arguments.ready_file)?;

    serve(&config.clone(), async |logger| {
        let mut signals = StopSignals::install()?;
        let data_dir = locate_data(
            arguments.data_dir.as_deref(),
            &config.storage,
            ProcessKind::Store,
            &logger,
        );
        let directory = data_dir.path().to_path_buf();

        let security = security::open(
            &config,
            arguments.common.config.as_deref(),
            &[config.server.advertised()],
            &logger,
        )?;
        let listeners = Listeners::bind(&mut config, PORT_FLAGS, &security).await?;
        check_ports(listeners.all(), &directory, &config, &logger)?;
        let lifecycle = Lifecycle::start(arguments.lifecycle, None, &logger).await?;

        let schedulers = config.server.schedulers();
        tokio::select! {
            biased;
            checked = data_dir.check_store(&schedulers, security.dialer(), &logger) => checked?,
            () = signals.next() => return Ok(()),
        }

        let start = lifecycle.start_store(
            &mut config,
            api_version,
            &directory,
            listeners,
            PORT_FLAGS,
            &mut signals,
        );
        let Some(node) = start.await? else { return Ok(()) };

        let address = config.server.advertised();
        let status = config.server.advertised_status();
        ready_file.write(
            &config.server.scheduler_addr,
            std::slice::from_ref(&config),
            &directory,
        )?;

        let id = node.store_id();
        let scheme = scheme(&config);
        let etcd = ready_line_suffix(&config);
        print_stdout(&format!(
            "Ready: store {id} at {address}, status {scheme}://{status}{etcd}\n"
        ));

        lifecycle.serve(node, &config, &security.dialer(), &mut signals).await
    })
}

/// Derives the default status address from the store's `address`. It has the same host, so the status pages are exposed
/// only where the data is, and under the same TLS. Returns `None` if the address or the resulting port is invalid.
pub(super) fn default_status_address(address: &str) -> Option<String> {
    let address = normalize_address(address);
    if !is_address(&address) {
        return None;
    }

    let port = match port_of(&address) {
        // The OS picks both ports.
        0 => 0,
        port => port.checked_add(STATUS_PORT_OFFSET)?,
    };
    Some(format!("{}:{port}", host_of(&address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_port_follows_that_of_the_store() {
        assert_eq!(default_status_address("10.0.0.1:20161").as_deref(), Some("10.0.0.1:20181"));
        assert_eq!(default_status_address("[::]:0").as_deref(), Some("[::]:0"));
        assert_eq!(default_status_address("127.0.0.1:65530"), None);
        let default = skerry_server::config::ServerConfig::default();
        assert_eq!(default_status_address(&default.addr), Some(default.status_addr));
    }
}
