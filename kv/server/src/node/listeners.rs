//! Binds the ports of a store or a scheduler, before the server starts.

use skerry_net::{Security, TenantChoice};
use skerry_scheduler::config::SchedulerConfig;
use tokio::net::TcpListener;

use crate::config::address::{host_of, port_of};
use crate::config::sections::{AUTO, OFF};
use crate::config::{Config, ServerConfig};
use crate::error::Result;
use crate::server;

/// Ports of a store, bound and not yet served.
pub struct Listeners {
    /// The port for clients and other stores.
    pub store: TcpListener,
    /// The port for the status pages.
    pub status: TcpListener,
    /// The ports for the etcd API, each with the tenant that is declared for it.
    pub etcd: Vec<(TcpListener, TenantChoice)>,
    /// The security settings for all ports, and for connections to other nodes.
    pub security: Security,
}

/// The names of the port flags, for error messages. They differ between commands.
#[derive(Clone, Copy, Debug)]
pub struct PortFlags {
    pub store: &'static str,
    pub status: &'static str,
}

impl Listeners {
    /// Binds the configured addresses, and replaces port 0 in `config` with the assigned port.
    pub async fn bind(
        config: &mut Config,
        flags: PortFlags,
        security: &Security,
    ) -> Result<Listeners> {
        let is_etcd_automatic = config.server.etcd_addr == AUTO;
        config.server.resolve_etcd_addr();

        let ServerConfig { addr, advertise_addr, status_addr, etcd_addr, .. } = &mut config.server;
        let store = server::listen(addr, flags.store).await?;
        server::fill_in_port(advertise_addr, &store)?;
        let status = server::listen(status_addr, flags.status).await?;

        let mut etcd = None;
        if is_etcd_automatic && port_of(etcd_addr) == 0 {
            etcd = bind_stable_etcd_port(addr).await;
        }
        if let Some(listener) = &etcd {
            server::fill_in_port(etcd_addr, listener)?;
        } else if etcd_addr != OFF {
            etcd = Some(server::listen(etcd_addr, "--etcd-addr, or set that to off").await?);
        }

        let mut etcd: Vec<_> =
            etcd.into_iter().map(|shared| (shared, TenantChoice::None)).collect();
        for (tenant, address) in &mut config.server.etcd_tenant_addrs {
            if *address == config.server.etcd_addr {
                etcd[0].1 = TenantChoice::Default(tenant.clone());
            } else {
                let listener = server::listen(address, "--etcd-tenant-addr").await?;
                etcd.push((listener, TenantChoice::Port(tenant.clone())));
            }
        }
        Ok(Listeners { store, status, etcd, security: security.clone() })
    }

    /// Returns all bound ports.
    pub fn all(&self) -> impl Iterator<Item = &TcpListener> {
        [&self.store, &self.status]
            .into_iter()
            .chain(self.etcd.iter().map(|(listener, _)| listener))
    }
}

/// Binds a port that is derived from the store's port, so that etcd clients find it again after a restart. Returns
/// `None` if that port is taken.
async fn bind_stable_etcd_port(store_address: &str) -> Option<TcpListener> {
    // Choose an odd ephemeral port: other servers avoid that range, and Linux gives outgoing connections the even
    // ports first.
    let port = 40_001 + 2 * (port_of(store_address) % 10_000);
    TcpListener::bind(format!("{}:{port}", host_of(store_address))).await.ok()
}

/// Binds a scheduler's port, and replaces port 0 in `config` with the assigned port. `flag` is the address flag to name
/// in errors.
pub async fn bind_scheduler(config: &mut SchedulerConfig, flag: &str) -> Result<TcpListener> {
    let listener = server::listen(&mut config.addr, flag).await?;
    server::fill_in_port(&mut config.advertise_addr, &listener)?;
    Ok(listener)
}
