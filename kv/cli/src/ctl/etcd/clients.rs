//! Provides what the clients of an etcd tenant need to connect: endpoints, a certificate, and the matching flags for
//! `etcdctl` and `kube-apiserver`.
//!
//! A *tenant* is one virtual etcd cluster inside Skerry, with its own keys, revisions and leases.

use std::net::IpAddr;

use serde_json::json;
use skerry_admin::etcd::EtcdAdmin;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcd::{DEFAULT_NAME, common_name};
use skerry_proto::metapb::StoreState;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_server::config::address::{is_loopback, port_of};

use crate::cert::bare_host;
use crate::ctl::output::CommandOutput;
use crate::error::{Error, Result};
use crate::output::text::shell_quote;

/// The most endpoints to print. A few are enough: any store serves any tenant, and a client connects to every endpoint
/// that it is given.
const ENDPOINTS_MAX: usize = 3;

/// A client certificate for a tenant. Its files need not exist yet.
pub(super) struct Certificate {
    directory: CertDirectory,
    /// The path of the certificate and its key within `directory`, without the extension.
    file_stem: String,
    common_name: String,
}

impl Certificate {
    pub(super) fn new(
        directory: CertDirectory,
        tenant: &EtcdTenantInfo,
        holder: Option<String>,
    ) -> Self {
        let file_stem = format!("etcd/{}/{}", tenant.name, holder.as_deref().unwrap_or("client"));
        Certificate {
            directory,
            file_stem,
            common_name: common_name(&tenant.name, tenant.certificate_id()),
        }
    }

    /// Signs the certificate with the certificate authority in the directory, and writes its files.
    pub(super) fn issue(&self, days: u64) -> Result<()> {
        let Certificate { directory, file_stem, common_name } = self;
        let result = Authority::open(directory).and_then(|authority| {
            authority.issue(file_stem, &CertSubject::client(common_name, days))
        });
        result.map_err(|error| {
            Error(format!(
                "no certificate was issued: {error}. Run `ctl etcd cert` where the authority is, or have your own \
                 sign one with the common name {common_name}"
            ))
        })
    }
}

/// Appends to `text` the instructions for connecting to the tenant. `certificate` is `None` without TLS.
pub(super) async fn describe(
    admin: &EtcdAdmin,
    tenant: &EtcdTenantInfo,
    certificate: Option<Certificate>,
    mut text: String,
) -> Result<CommandOutput> {
    let mut stores = admin.scheduler.stores().await?;
    stores.retain(|store| !store.etcd_address.is_empty() && store.state() == StoreState::Up);

    // Rotate the stores by the tenant's id, so that the clients of different tenants use different stores.
    let first_index = tenant.id as usize % stores.len().max(1);
    let endpoint_count = ENDPOINTS_MAX.min(stores.len());
    let mut endpoints = Vec::new();
    let mut hosts_lines = String::new();
    for store in stores.iter().cycle().skip(first_index).take(endpoint_count) {
        let address = &store.etcd_address;
        let endpoint = match &certificate {
            Some(_) => format!("https://{address}"),
            None if tenant.name == DEFAULT_NAME => format!("http://{address}"),
            None => {
                let host = bare_host(address);
                let port = port_of(address);
                let name = host_name(&tenant.name, &host);
                let line = format!("  {host} {name}\n");
                if !hosts_lines.contains(&line) {
                    hosts_lines += &line;
                }
                format!("http://{name}:{port}")
            }
        };
        endpoints.push(endpoint);
    }

    let mut json = json!(tenant);
    let endpoint_list = shell_quote(&endpoints.join(","));
    let mut etcdctl = format!("--endpoints={endpoint_list}");
    let mut apiserver = format!("--etcd-servers={endpoint_list}");
    if let Some(Certificate { directory, file_stem, common_name }) = certificate {
        let files = [
            ("cacert", "cafile", directory.ca()),
            ("cert", "certfile", directory.cert(&file_stem)),
            ("key", "keyfile", directory.key(&file_stem)),
        ];
        for (flag, apiserver_flag, path) in files {
            let quoted_path = shell_quote(&path.display().to_string());
            etcdctl += &format!(" --{flag}={quoted_path}");
            apiserver += &format!(" --etcd-{apiserver_flag}={quoted_path}");
            json[flag] = path.exists().then(|| path.display().to_string()).into();
        }
        json["common_name"] = common_name.into();
    }

    if endpoints.is_empty() {
        text += "No store has an etcd port; start some with --etcd-addr.\n";
    } else {
        text += &format!("  etcdctl {etcdctl} put hello world\n  kube-apiserver {apiserver}\n");
    }
    if tenant.settings.trusted_ca.is_some() {
        text += "With TLS, certificates from the tenant's own CA are accepted too.\n";
    }
    if !hosts_lines.is_empty() {
        text += "Without TLS the host name chooses the tenant. If it does not resolve, add to DNS or /etc/hosts:\n";
    }
    json["endpoints"] = endpoints.into();
    Ok(CommandOutput { text: text + &hosts_lines, json })
}

/// Returns a name for `host` that selects the tenant on connections without TLS.
fn host_name(tenant: &str, host: &str) -> String {
    if is_loopback(host) {
        format!("{tenant}.localhost")
    } else if host.parse::<IpAddr>().is_ok() {
        format!("{tenant}.etcd.{}.internal", host.replace(['.', ':'], "-"))
    } else {
        format!("{tenant}.etcd.{host}")
    }
}
