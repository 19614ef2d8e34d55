//! What a playground starts: how many stores, on which ports, with which settings.
//!
//! * Store 2 listens one port above store 1, and so on; `--port-offset` shifts all ports. With port 0, each store picks
//!   a free port.
//! * An existing data directory keeps its store count unless more stores are requested. Fewer are refused, because all
//!   of them hold replicas.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use clap::Args;
use skerry_base::config::ByteSize;
use skerry_net::authority::{CertDirectory, NODE};
use skerry_scheduler::config::SchedulerConfig;
use skerry_server::config::Config;
use skerry_server::config::address::{host_of, is_address, is_loopback, port_of};
use skerry_server::logging::LogLevel;
use skerry_storage::storage::ApiVersion;

use crate::cert;
use crate::error::{Error, Result};
use crate::flags::{
    CommonFlags, apply_flag, requested_api_version, size_for_machine, validate_config,
};
use crate::serve::etcd_port::EtcdFlags;

/// Default number of stores in a new playground.
const DEFAULT_STORES: u16 = 3;
pub(super) const STORES_MAX: u16 = 9;

/// The configurations of a playground's schedulers and stores. It has at least one of each.
pub(super) struct Plan {
    pub(super) schedulers: Vec<SchedulerConfig>,
    pub(super) stores: Vec<Config>,
    /// The API version that a flag or the file requests, if any.
    pub(super) api_version: Option<ApiVersion>,
}

impl Plan {
    /// Derives the plan from the flags and the existing data. `data` overrides the configured data directory.
    pub(super) fn from_arguments(arguments: &Arguments, data: Option<&Path>) -> Result<Plan> {
        let (config, api_version) = load_config(arguments)?;
        let data = data.unwrap_or(Path::new(&config.storage.data_dir));

        let scheduler_count =
            resolve_count("schedulers", arguments.schedulers, data, scheduler_directory)?
                .unwrap_or(1);
        let store_count = resolve_count("stores", arguments.stores, data, store_directory)?
            .unwrap_or(DEFAULT_STORES);

        let schedulers =
            (0..scheduler_count).map(|index| Ok(shift_ports(config.clone(), index)?.scheduler));
        let stores = (0..store_count).map(|index| store_config(&config, index));
        Ok(Plan {
            schedulers: schedulers.collect::<Result<_>>()?,
            stores: stores.collect::<Result<Vec<Config>>>()?,
            api_version,
        })
    }

    /// Issues certificates for the advertised hosts, under an authority that stays with the data, and uses them.
    pub(super) fn use_own_certificates(&mut self, data: &Path) -> Result<CertDirectory> {
        let Config { server, scheduler, .. } = self.first_store();
        let hosts =
            [server.advertised(), scheduler.advertised_address(), &server.advertised_status()];
        let certs = cert::create(&data.join("certs"), &hosts, cert::DEFAULT_VALIDITY_DAYS)?;

        for store in &mut self.stores {
            store.security.use_cert_directory(&certs, NODE.file_stem);
        }
        Ok(certs)
    }

    /// The configuration of the first store and the scheduler.
    pub(super) fn first_store(&self) -> &Config {
        &self.stores[0]
    }
}

/// The name of a store's directory; numbers begin with 1.
pub(super) fn store_directory(number: usize) -> String {
    format!("store-{number}")
}

/// The name of a scheduler's directory; numbers begin with 1.
pub(super) fn scheduler_directory(number: usize) -> String {
    if number == 1 { "scheduler".to_string() } else { format!("scheduler-{number}") }
}

/// Returns the number of stores or schedulers to start, if a flag or the data directory decides it.
fn resolve_count(
    kind: &str,
    requested: Option<u16>,
    data: &Path,
    directory_name: fn(usize) -> String,
) -> Result<Option<u16>> {
    let existing = (1..=STORES_MAX)
        .rev()
        .find(|number| data.join(directory_name(usize::from(*number))).exists());

    match requested.zip(existing) {
        Some((requested, existing)) if requested < existing => Err(Error(format!(
            "{data} has the data of {existing} {kind}, and --{kind} {requested} would leave some out: omit the flag, \
             or choose another --data-dir",
            data = data.display(),
        ))),
        _ => Ok(requested.or(existing)),
    }
}

/// Derives a store's configuration from the first store's.
pub(super) fn store_config(first: &Config, index: u16) -> Result<Config> {
    Ok(Config { scheduler: first.scheduler.clone(), ..shift_ports(first.clone(), index)? })
}

/// Returns the first store's configuration, and the requested API version, if any. Flags override the file, which
/// overrides the playground's defaults.
fn load_config(arguments: &Arguments) -> Result<(Config, Option<ApiVersion>)> {
    let mut loaded = arguments.common.load()?;
    if loaded.config.storage.memory_usage_limit.bytes() > 0 {
        size_for_machine(&mut loaded);
    }
    let api_version = requested_api_version(&mut loaded, arguments.api_version);

    let mut config = loaded.config;
    if !loaded.explicit_keys.contains("log.level") {
        // Keep the user's terminal quiet.
        config.log.level = LogLevel::Warn;
    }
    if !loaded.explicit_keys.contains("storage.disk-reserve-size") {
        // Otherwise every store would reserve space on the user's one disk.
        config.storage.disk_reserve_size = ByteSize(0);
    }
    if !loaded.explicit_keys.contains("storage.disk-free-min") {
        // Laptops and CI runners often have only a few GiB free, and a playground has little to compact.
        config.storage.disk_free_min = ByteSize::mib(512);
    }

    let addresses = [
        ("scheduler.addr", &mut config.scheduler.addr, &arguments.scheduler_addr),
        ("server.addr", &mut config.server.addr, &arguments.store_addr),
        ("server.status-addr", &mut config.server.status_addr, &arguments.status_addr),
    ];
    for (key, address, flag) in addresses {
        if arguments.any_port && !loaded.explicit_keys.contains(key) {
            *address = format!("{}:0", host_of(address));
        }
        // Remote clients cannot reach loopback, so listen on all interfaces.
        let has_remote_clients =
            arguments.advertise_host.as_ref().is_some_and(|host| !is_loopback(host));
        if has_remote_clients && !loaded.explicit_keys.contains(key) {
            *address = format!("0.0.0.0:{}", port_of(address));
        }
        apply_flag(address, flag.clone());
    }

    if let Some(host) = &arguments.advertise_host {
        let host = advertised_host(host)?;
        let with_host = |address: &str| format!("{host}:{}", port_of(address));
        config.scheduler.advertise_addr = with_host(&config.scheduler.addr);
        config.server.advertise_addr = with_host(&config.server.addr);
    }

    let data_dir = arguments.data_dir.as_ref().map(|directory| directory.display().to_string());
    apply_flag(&mut config.storage.data_dir, data_dir);
    arguments.etcd.apply(&mut config.server);

    // The default etcd port depends on the store's port, so it is resolved before the offset is applied.
    let mut config = validate_config(config)?;
    config.server.resolve_etcd_addr();
    let config = validate_config(shift_ports(config, arguments.port_offset)?)?;
    Ok((config, api_version.and_then(ApiVersion::from_number)))
}

/// Moves all ports by `offset`.
pub(super) fn shift_ports(mut config: Config, offset: u16) -> Result<Config> {
    let Config { scheduler, server, .. } = &mut config;
    let addresses = [
        &mut scheduler.addr,
        &mut scheduler.advertise_addr,
        &mut server.addr,
        &mut server.advertise_addr,
        &mut server.status_addr,
        &mut server.etcd_addr,
        &mut server.advertise_etcd_addr,
    ];
    let addresses = addresses.into_iter().chain(server.etcd_tenant_addrs.values_mut());
    for address in addresses.filter(|address| is_address(address)) {
        *address = shift_port(address, offset)?;
    }
    Ok(config)
}

/// Adds `offset` to the port. Port 0 stays 0.
fn shift_port(address: &str, offset: u16) -> Result<String> {
    let port = match port_of(address) {
        0 => 0,
        port => port
            .checked_add(offset)
            .ok_or_else(|| Error(format!("port {port} moved by {offset} would be beyond 65535")))?,
    };
    Ok(format!("{}:{port}", host_of(address)))
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(super) common: CommonFlags,
    /// How many stores; default 3, or as many as the data directory has. Each region has a replica on three of them,
    /// or on all if there are fewer
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=i64::from(STORES_MAX)))]
    pub(super) stores: Option<u16>,
    /// How many schedulers, on consecutive ports; default 1, or as many as the data directory has
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=5))]
    pub(super) schedulers: Option<u16>,
    /// Where the scheduler listens; in any address, port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) scheduler_addr: Option<String>,
    /// Where the first store serves clients; the others use the following ports
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) store_addr: Option<String>,
    /// Where the first store serves /metrics, /status and /config
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) status_addr: Option<String>,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Add this to every port
    #[arg(long, default_value_t = 0, value_name = "NUMBER")]
    pub(super) port_offset: u16,
    /// Pick free ports unless another flag sets them; the `Ready:` line shows which
    #[arg(long, conflicts_with = "port_offset")]
    pub(super) any_port: bool,
    /// Accept remote clients, which reach this machine by this name or address; `auto` detects the address
    #[arg(long, env = "SKERRY_ADVERTISE_HOST", value_name = "HOST")]
    pub(super) advertise_host: Option<String>,
    /// Keep data below this directory; default `./data`
    #[arg(long, value_name = "DIR", conflicts_with = "ephemeral")]
    pub(super) data_dir: Option<PathBuf>,
    /// Keep data in a temporary directory that is removed at the end
    #[arg(long)]
    pub(super) ephemeral: bool,
    /// Require TLS, with certificates that are created in `certs` below the data directory
    #[arg(long, conflicts_with_all = ["certs", "tls_ca", "tls_cert", "tls_key"])]
    pub(super) tls: bool,
    /// 1 or 2; fixed when the data directory is created
    #[arg(long, value_name = "VERSION")]
    pub(super) api_version: Option<u32>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    pub(super) ready_file: Option<PathBuf>,
}

/// The value of `--advertise-host` that stands for this machine's own address.
const AUTO: &str = "auto";

/// An address reserved for documentation. The route to it identifies the outbound interface.
const ROUTE_PROBE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// Resolves the value of `--advertise-host`. A container does not know its address in advance, so its image passes
/// `auto`.
fn advertised_host(argument: &str) -> Result<String> {
    if argument != AUTO {
        return Ok(argument.to_string());
    }

    let address = outbound_address().map_err(|error| {
        Error(format!(
            "--advertise-host auto: this machine has no address that others reach ({error}); name a host"
        ))
    })?;
    Ok(address.to_string())
}

/// Returns the address of the outbound interface. Sends no packets.
fn outbound_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(ROUTE_PROBE_ADDRESS)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn plan(words: &[&str], data: &Path) -> Result<Plan> {
        let words = std::iter::once("playground").chain(words.iter().copied());
        Plan::from_arguments(
            &Line::try_parse_from(words).expect("a command line").arguments,
            Some(data),
        )
    }

    fn addresses(words: &[&str]) -> Vec<String> {
        let plan = plan(words, Path::new("/nowhere")).expect("a plan");
        let scheduler = plan.first_store().scheduler.addr.clone();
        let stores = plan.stores.iter().map(|config| config.server.addr.clone());
        std::iter::once(scheduler).chain(stores).collect()
    }

    #[test]
    fn a_playground_needs_little_free_disk_space() {
        let storage =
            plan(&[], Path::new("/nowhere")).expect("a plan").first_store().storage.clone();
        assert_eq!(
            (storage.disk_free_min, storage.disk_reserve_size),
            (ByteSize::mib(512), ByteSize(0))
        );
    }

    #[test]
    fn one_offset_moves_every_port() {
        let config = shift_ports(Config::default(), 100).expect("ports have space");
        assert_eq!(config.scheduler.addr, "127.0.0.1:2479");
        assert_eq!(config.server.addr, "127.0.0.1:20260");
        assert_eq!(config.server.status_addr, "127.0.0.1:20280");
        let beyond = shift_ports(Config::default(), 60_000).expect_err("20160 + 60000 is no port");
        assert!(beyond.to_string().contains("moved by 60000"), "{beyond}");
    }

    #[test]
    fn the_etcd_port_is_fixed_only_beside_the_usual_ports() {
        for (words, expected) in [
            (&[][..], Some("127.0.0.1:20201")),
            (&["--port-offset", "100"], Some("127.0.0.1:20301")),
            (&["--advertise-host", "tikv"], Some("tikv:20201")),
            (&["--store-addr", "127.0.0.1:7000"], Some("127.0.0.1:0")),
            (&["--any-port", "--etcd-addr", "http://[::1]:7000"], Some("[::1]:7001")),
            (&["--advertise-etcd-addr", "nat:7000"], Some("nat:7001")),
            (&["--etcd-addr", "off"], None),
        ] {
            let plan = plan(words, Path::new("/nowhere")).expect("a plan");
            assert_eq!(plan.stores[1].server.advertised_etcd().as_deref(), expected, "{words:?}");
        }
    }

    #[test]
    fn automatic_ports_apply_to_every_listener_except_those_given_explicitly() {
        let any = ["127.0.0.1:0"; 3];
        assert_eq!(addresses(&["--any-port", "--stores", "2"]), any);
        let named = addresses(&["--any-port", "--stores", "2", "--scheduler-addr", "[::1]:2379"]);
        assert_eq!(named, ["[::1]:2379", any[1], any[2]]);
        let stores = addresses(&["--stores", "2", "--store-addr", "127.0.0.1:0"]);
        assert_eq!(stores, ["127.0.0.1:2379", any[1], any[2]]);
    }

    #[test]
    fn a_playground_on_every_interface_advertises_a_reachable_host() {
        let nowhere = Path::new("/nowhere");
        let every = ["--store-addr", "0.0.0.0:20160", "--scheduler-addr", "0.0.0.0:2379"];

        let refused = plan(&every, nowhere).err().expect("no client can reach 0.0.0.0").to_string();
        assert!(refused.contains("--advertise-host"), "{refused}");

        let words = [&every[..], &["--advertise-host", "tikv"]].concat();
        let plan = plan(&words, nowhere).expect("a plan");
        assert_eq!(plan.first_store().scheduler.advertise_addr, "tikv:2379");
        let advertised: Vec<&str> =
            plan.stores.iter().map(|store| store.server.advertised()).collect();
        assert_eq!(advertised, ["tikv:20160", "tikv:20161", "tikv:20162"]);

        let open = addresses(&["--advertise-host", "tikv", "--stores", "1"]);
        assert_eq!(open, ["0.0.0.0:2379", "0.0.0.0:20160"]);

        for host in ["localhost", "127.0.0.1", "::1", "[::1]"] {
            let closed = addresses(&["--advertise-host", host, "--stores", "1"]);
            assert_eq!(closed, ["127.0.0.1:2379", "127.0.0.1:20160"], "{host}");
        }
    }

    #[test]
    fn a_directory_keeps_the_number_of_its_stores() {
        let directory = tempfile::tempdir().expect("a directory");
        let count = |words: &[&str]| plan(words, directory.path()).map(|plan| plan.stores.len());
        assert_eq!(count(&[]).expect("a new one"), 3);
        for number in 1..=5 {
            let store = directory.path().join(store_directory(number));
            std::fs::create_dir(store).expect("a directory");
        }
        assert_eq!(count(&[]).expect("as many as there are"), 5);
        assert_eq!(count(&["--stores", "6"]).expect("one more"), 6);
        let refused = count(&["--stores", "3"]).expect_err("two would be left out").to_string();
        assert!(refused.contains("5 stores") && refused.contains("--stores 3"), "{refused}");
    }

    #[test]
    fn an_advertised_host_is_used_as_given_and_auto_finds_a_local_address() {
        assert_eq!(advertised_host("tikv").expect("a name"), "tikv");
        match advertised_host(AUTO) {
            Ok(own) => {
                let own: IpAddr = own.parse().expect("an address");
                assert!(!own.is_unspecified() && UdpSocket::bind((own, 0)).is_ok(), "{own}");
            }
            // A machine without any network.
            Err(error) => assert!(error.to_string().contains("name a host"), "{error}"),
        }
    }
}
