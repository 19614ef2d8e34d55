//! Provides what the clients of an etcd tenant need to connect: endpoints, a certificate, and the matching flags for
//! `etcdctl` and `kube-apiserver`.
//!
//! A *tenant* is one virtual etcd cluster inside Skerry, with its own keys, revisions and leases.

use serde_json::json;
use skerry_admin::etcd::EtcdAdmin;
use skerry_net::DialerExt as _;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_net::etcd_clients::NO_TENANT_REMEDY;
use skerry_proto::etcd::{certificate_uri, common_name, parse_tenant_host, tenant_host};
use skerry_proto::metapb::{Store, StoreState};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_server::config::address::{is_loopback, port_of};

use crate::cert::bare_host;
use crate::ctl::output::CommandOutput;
use crate::error::{Error, Result};
use crate::output::text::shell_quote;
use crate::security::dialer;

/// The most endpoints to print. A few are enough: any store serves any tenant, and a client connects to every endpoint
/// that it is given.
const ENDPOINTS_MAX: usize = 3;

/// A client certificate for a tenant. Its files need not exist yet.
pub(super) struct Certificate {
    directory: CertDirectory,
    /// The path of the certificate and its key within `directory`, without the extension.
    file_stem: String,
    tenant_name: String,
    tenant_id: u32,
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
            tenant_name: tenant.name.clone(),
            tenant_id: tenant.certificate_id(),
        }
    }

    /// Signs the certificate with the certificate authority in the directory, and writes its files.
    pub(super) fn issue(&self, days: u64) -> Result<()> {
        let Certificate { directory, file_stem, tenant_name, tenant_id } = self;
        let result = Authority::open(directory).and_then(|authority| {
            authority.issue(file_stem, &CertSubject::etcd_client(tenant_name, *tenant_id, days))
        });
        result.map_err(|error| {
            Error(format!(
                "no certificate was issued: {error}. Run `ctl etcd cert` where the authority is, or have your own \
                 sign one with the alternative name {}",
                certificate_uri(tenant_name, *tenant_id)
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
    stores.retain(|store| store.state() == StoreState::Up);

    // Rotate the stores by the tenant's id, so that the clients of different tenants use different stores.
    let first_index = tenant.id as usize % stores.len().max(1);
    stores.rotate_left(first_index);

    let scheme = if certificate.is_some() { "https" } else { "http" };
    let mut endpoints = Vec::new();
    let mut hosts_lines = String::new();
    for store in &stores {
        let Some(route) = route(store, tenant, certificate.is_some()).await else { continue };
        match route {
            Route::Address(address) => endpoints.push(format!("{scheme}://{address}")),
            Route::HostName(name) => {
                endpoints.push(format!("{scheme}://{name}:{}", port_of(&store.etcd_address)));
                let line = format!("  {} {name}\n", bare_host(&store.etcd_address));
                if !hosts_lines.contains(&line) {
                    hosts_lines += &line;
                }
            }
        }
        if endpoints.len() == ENDPOINTS_MAX {
            break;
        }
    }

    let mut json = json!(tenant);
    let endpoint_list = shell_quote(&endpoints.join(","));
    let mut etcdctl = format!("--endpoints={endpoint_list}");
    let mut apiserver = format!("--etcd-servers={endpoint_list}");
    if let Some(Certificate { directory, file_stem, tenant_name, tenant_id }) = certificate {
        let mut files = vec![("cacert", "cafile", directory.ca())];
        if tenant.admits_issued_certificates() {
            files.push(("cert", "certfile", directory.cert(&file_stem)));
            files.push(("key", "keyfile", directory.key(&file_stem)));
        }
        for (flag, apiserver_flag, path) in files {
            let quoted_path = shell_quote(&path.display().to_string());
            etcdctl += &format!(" --{flag}={quoted_path}");
            apiserver += &format!(" --etcd-{apiserver_flag}={quoted_path}");
            json[flag] = path.exists().then(|| path.display().to_string()).into();
        }
        json["common_name"] = common_name(&tenant_name, tenant_id).into();
        json["alternative_name"] = certificate_uri(&tenant_name, tenant_id).into();
    }

    if stores.iter().all(|store| store.etcd_address.is_empty()) && endpoints.is_empty() {
        text += "No store has an etcd port; start some with --etcd-addr.\n";
    } else if endpoints.is_empty() {
        text += &format!("No store has a name or a port for this tenant. {NO_TENANT_REMEDY}.\n");
    } else {
        text += &format!("  etcdctl {etcdctl} put hello world\n  kube-apiserver {apiserver}\n");
    }
    if tenant.settings.trusted_ca.is_some() {
        text +=
            "With TLS, clients may use any certificate from the tenant's own CA, with its key.\n";
    }
    if !hosts_lines.is_empty() {
        text +=
            "The host name chooses the tenant. If it does not resolve, add to DNS or /etc/hosts:\n";
    }
    json["endpoints"] = endpoints.into();
    Ok(CommandOutput { text: text + &hosts_lines, json })
}

/// How clients reach a tenant at one store.
enum Route {
    /// An address that needs no name for the tenant.
    Address(String),
    /// A host name that selects the tenant on the store's shared port.
    HostName(String),
}

/// Returns the route that works for all clients of `tenant`, if `store` has one.
async fn route(store: &Store, tenant: &EtcdTenantInfo, has_tls: bool) -> Option<Route> {
    if let Some(address) = store.etcd_tenant_addresses.get(&tenant.name) {
        return Some(Route::Address(address.clone()));
    }
    if store.etcd_address.is_empty() {
        return None;
    }

    let host = bare_host(&store.etcd_address);
    let usual_name = tenant_host(&tenant.name, &host);
    if !has_tls {
        return Some(match store.etcd_address_of(&tenant.name) {
            Some(address) => Route::Address(address.clone()),
            None if is_loopback(&host) => Route::HostName(format!("{}.localhost", tenant.name)),
            None => Route::HostName(usual_name),
        });
    }

    // A certificate that was issued for the tenant selects it. All other clients need a server name.
    let settings = &tenant.settings;
    let has_other_clients = settings.trusted_ca.is_some()
        || settings.allowed_names.iter().flatten().any(|name| !name.starts_with('@'));
    let has_password_clients = settings.client_cert_auth == Some(false);
    let needs_name = has_other_clients
        || (has_password_clients && store.etcd_address_of(&tenant.name).is_none());
    if !needs_name {
        return Some(Route::Address(store.etcd_address.clone()));
    }

    // The store's certificate must have that name. If it has several, prefer the one for this store.
    let Some(hosts) = dialer().server_hosts(&store.address).await else {
        return Some(Route::HostName(usual_name));
    };
    let names = hosts.iter().map(|host| host.replace('*', &tenant.name));
    let names = names.filter(|name| parse_tenant_host(name).as_ref() == Some(&tenant.name));
    names
        .min_by_key(|name| (*name != usual_name, name.ends_with(".localhost")))
        .map(Route::HostName)
}
