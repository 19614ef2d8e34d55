//! What the clients of a tenant need: endpoints, a certificate, and the flags that name them.

use std::net::IpAddr;

use serde_json::json;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcd::{DEFAULT_NAME, common_name};
use skerry_proto::metapb::StoreState;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_server::config::address::{is_loopback, port_of};

use crate::cert::bare_host;
use crate::ctl::output::CommandOutput;
use crate::error::{Error, Result};
use crate::output::text::shell_quote;
use skerry_admin::etcd::EtcdAdmin;

/// Any store serves any tenant, and a client connects to all that it is given.
const ENDPOINTS_MAX: usize = 3;

pub(super) struct Certificate {
    folder: CertDirectory,
    file: String,
    common_name: String,
}

impl Certificate {
    pub(super) fn new(
        folder: CertDirectory,
        tenant: &EtcdTenantInfo,
        holder: Option<String>,
    ) -> Self {
        let file = format!("etcd/{}/{}", tenant.name, holder.as_deref().unwrap_or("client"));
        Certificate {
            folder,
            file,
            common_name: common_name(&tenant.name, tenant.certificate_id()),
        }
    }

    pub(super) fn issue(&self, days: u64) -> Result<()> {
        let Certificate { folder, file, common_name } = self;
        let issued = Authority::open(folder)
            .and_then(|it| it.issue(file, &CertSubject::client(common_name, days)));
        issued.map_err(|error| {
            Error(format!(
                "no certificate was issued: {error}. Run `ctl etcd cert` where the authority is, or have your own \
                 sign one with the common name {common_name}"
            ))
        })
    }
}

/// Appends to `text` how to reach the tenant.
pub(super) async fn describe(
    admin: &EtcdAdmin,
    tenant: &EtcdTenantInfo,
    certificate: Option<Certificate>,
    mut text: String,
) -> Result<CommandOutput> {
    let mut stores = admin.scheduler.stores().await?;
    stores.retain(|store| !store.etcd_address.is_empty() && store.state() == StoreState::Up);
    // Each tenant begins at another store.
    let chosen = stores.iter().cycle().skip(tenant.id as usize % stores.len().max(1));
    let mut endpoints = Vec::new();
    let mut hosts = String::new();
    for address in chosen.take(ENDPOINTS_MAX.min(stores.len())).map(|store| &store.etcd_address) {
        endpoints.push(match &certificate {
            Some(_) => format!("https://{address}"),
            None if tenant.name == DEFAULT_NAME => format!("http://{address}"),
            None => {
                let host = bare_host(address);
                let port = port_of(address);
                let name = host_name(&tenant.name, &host);
                let line = format!("  {host} {name}\n");
                hosts += if hosts.contains(&line) { "" } else { &line };
                format!("http://{name}:{port}")
            }
        });
    }
    let mut json = json!(tenant);
    let list = shell_quote(&endpoints.join(","));
    let mut etcdctl = format!("--endpoints={list}");
    let mut apiserver = format!("--etcd-servers={list}");
    if let Some(Certificate { folder, file, common_name }) = certificate {
        let files = [
            ("cacert", "cafile", folder.ca()),
            ("cert", "certfile", folder.cert(&file)),
            ("key", "keyfile", folder.key(&file)),
        ];
        for (flag, of_apiserver, path) in files {
            let shown = shell_quote(&path.display().to_string());
            etcdctl += &format!(" --{flag}={shown}");
            apiserver += &format!(" --etcd-{of_apiserver}={shown}");
            json[flag] = path.exists().then(|| path.display().to_string()).into();
        }
        json["common_name"] = common_name.into();
    }
    text += &if endpoints.is_empty() {
        "No store has an etcd port; start some with --etcd-addr.\n".to_string()
    } else {
        format!("  etcdctl {etcdctl} put hello world\n  kube-apiserver {apiserver}\n")
    };
    if !hosts.is_empty() {
        text += "Without TLS the host name chooses the tenant. If it does not resolve, add to DNS or /etc/hosts:\n";
    }
    json["endpoints"] = endpoints.into();
    Ok(CommandOutput { text: text + &hosts, json })
}

fn host_name(tenant: &str, host: &str) -> String {
    match host.parse::<IpAddr>() {
        _ if is_loopback(host) => format!("{tenant}.localhost"),
        Ok(_) => format!("{tenant}.etcd.{}.internal", host.replace(['.', ':'], "-")),
        Err(_) => format!("{tenant}.etcd.{host}"),
    }
}
