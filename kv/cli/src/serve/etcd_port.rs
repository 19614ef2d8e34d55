//! The flags for the port of etcd's API, and how `playground`, `node` and `server` announce it.

use clap::Args;
use skerry_net::authority::{CLIENT, CertDirectory};
use skerry_server::config::{Config, ServerConfig};

use crate::cert::tls_flags;
use crate::flags::apply_flag;
use crate::security::scheme;

#[derive(Debug, Args)]
pub(crate) struct EtcdFlags {
    /// Where to serve etcd's API, or `off`; default: port 20200 for a store on 20160, and so on, otherwise a free port
    #[arg(long, value_name = "HOST:PORT")]
    etcd_addr: Option<String>,
    /// The address in etcd's member list, if it differs from --etcd-addr
    #[arg(long, value_name = "HOST:PORT")]
    advertise_etcd_addr: Option<String>,
    /// A port for the clients of one etcd tenant; with the address of --etcd-addr, that port's default; repeatable
    #[arg(long, value_name = "NAME=HOST:PORT", value_parser = parse_tenant_address)]
    etcd_tenant_addr: Vec<(String, String)>,
}

#[derive(Debug, thiserror::Error)]
#[error("write NAME=HOST:PORT")]
struct InvalidTenantAddress;

fn parse_tenant_address(text: &str) -> Result<(String, String), InvalidTenantAddress> {
    let (tenant, address) = text.split_once('=').ok_or(InvalidTenantAddress)?;
    Ok((tenant.to_string(), address.to_string()))
}

impl EtcdFlags {
    pub(crate) fn apply(&self, server: &mut ServerConfig) {
        apply_flag(&mut server.etcd_addr, self.etcd_addr.clone());
        apply_flag(&mut server.advertise_etcd_addr, self.advertise_etcd_addr.clone());
        server.etcd_tenant_addrs.extend(self.etcd_tenant_addr.clone());
    }
}

/// Returns the end of the `Ready:` line that names the etcd port, or an empty string if the port is off.
pub(crate) fn ready_line_suffix(config: &Config) -> String {
    config.server.advertised_etcd().map(|address| format!(", etcd {address}")).unwrap_or_default()
}

/// Returns an example `etcdctl` command, or an empty string if the port is off. `certs` is the directory with the
/// client certificate, if this machine has it.
pub(crate) fn etcdctl_example(config: &Config, certs: Option<&CertDirectory>) -> String {
    let Some(address) = config.server.advertised_etcd() else { return String::new() };

    let mut flags = format!("--endpoints {}://{address}", scheme(config));
    if config.security.tls_mode().is_some() {
        match certs {
            Some(directory) => flags += &format!(" {}", tls_flags(directory, CLIENT.file_stem)),
            None => flags += " --cacert ca.crt --cert client.crt --key client.key",
        }
    }
    format!("  etcdctl {flags} put hello world\n")
}
