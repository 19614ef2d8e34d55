//! The ports of a store, which a command binds before it starts the node.

use skerry_security::Security;
use tokio::net::TcpListener;

use crate::config::sections::OFF;
use crate::config::{Config, ServerConfig};
use crate::error::Result;
use crate::server;

/// Ports of a store, bound and not yet served.
pub struct Listeners {
    /// For clients.
    pub store: TcpListener,
    /// For the status pages.
    pub status: TcpListener,
    /// For etcd's API, unless that is off.
    pub etcd: Option<TcpListener>,
    /// For all ports, and for connections to other nodes.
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
        config.server.settle_etcd_addr();
        let ServerConfig { addr, advertise_addr, status_addr, etcd_addr, .. } = &mut config.server;
        let store = server::listen(addr, flags.store).await?;
        server::settle_port(advertise_addr, &store)?;
        let status = server::listen(status_addr, flags.status).await?;
        let etcd = match etcd_addr == OFF {
            true => None,
            false => Some(server::listen(etcd_addr, "--etcd-addr, or set that to off").await?),
        };
        Ok(Listeners { store, status, etcd, security: security.clone() })
    }

    pub fn all(&self) -> impl Iterator<Item = &TcpListener> {
        [&self.store, &self.status].into_iter().chain(&self.etcd)
    }
}
