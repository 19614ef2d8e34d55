//! Both ends of every connection: TLS, certificates, roles and limits.
//!
//! A server process has one [`Security`]. A client needs only a [`Dialer`].
//!
//! 1. `credentials` reads the authorities, the own certificate and the revocation lists, and reads them again when they
//!    change. `tls_context` turns them into the checks of both ends.
//! 2. [`Security::accept`] (`acceptor`) tells TLS from plain by the first byte, shakes hands beside the accepting loop,
//!    and limits the number of connections. Each `connection` carries its [`Peer`], whose names decide its `roles`.
//!    [`HttpServer`] serves the connections of every port, with one policy for `http2`.
//! 3. [`Security::auth_layer`] (`auth_layer`) looks every request up in the [`access_table`], and logs the changes that
//!    admins make.
//! 4. [`admission`] bounds the memory of requests and responses, and shares it between resource groups.
//! 5. [`Dialer`] (`dial`) makes the other end. Both ends of HTTP/2 send many small writes as one (`write_coalescer`).
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | the errors of certificates, keys and roles |
//! | `protocol`, `write_coalescer` | the protocols of a port; many small writes as one |
//! | `runtime` | timers and tasks on tokio |
//! | `patterns`, `validity` | patterns of names; when a certificate must be renewed |
//! | `certificates`, `access_table`, `counters` | parse certificates; the role that each path needs; count refusals |
//! | `diagnosis` | explains why a certificate cannot be used |
//! | `authority` | issues and revokes certificates |
//! | `config` | the section `[security]` |
//! | `admission`, `limits` | bound the memory of messages, and the number of connections |
//! | `roles` | what a peer may do |
//! | `tls_context` | the TLS settings of both ends |
//! | `role_file` | reads the roles from the configuration file again |
//! | `credentials` | reloads them when their files change |
//! | `http2` | limits abusive frames, and paces a connection |
//! | `connection` | one connection, plain or with TLS |
//! | `acceptor`, `dial` | the two ends that make connections |
//! | `pool` | the cache of connections to other servers |
//! | `proxy` | forwards calls without decoding them |
//! | `impersonation` | calls that a node makes on behalf of its caller |
//! | `auth_layer` | checks each request, and keeps the audit log |
//! | `admission_layer` | admission in front of a router |
//! | `server` | the HTTP server of every port |
//!
//! **Invariant.** In the mode `require`, no request reaches a handler unless the table has its path and the peer has a
//! role that the table names. A connection for raft messages needs the role `node`. Checked by
//! `the_guard_passes_on_only_what_the_table_allows` and `commands_in_streams_and_raft_messages_need_their_roles`.
//!
//! **Invariant.** A connection stays open only while the current authorities and revocation lists accept its peer.
//! Checked by `revoking_cuts_open_connections_in_both_directions_and_no_others` and
//! `nothing_more_is_read_from_a_peer_whose_authority_is_removed`.
//!
//! **Invariant.** A connection stays open only while its peer, and each caller that the peer has impersonated, keep
//! their roles. Checked by `a_change_of_roles_cuts_the_connections_concerned_and_no_others` and
//! `a_forwarded_caller_does_not_keep_its_old_roles`.
//!
//! What it does not do: passwords or tokens, which TiKV's clients cannot send; limits on request rates; closing a
//! connection because its certificate has expired since the handshake.

mod acceptor;
pub mod access_table;
pub mod admission;
mod admission_layer;
mod auth_layer;
pub mod authority;
mod certificates;
mod config;
mod connection;
mod counters;
mod credentials;
mod diagnosis;
mod dial;
mod error;
mod http2;
mod impersonation;
mod limits;
mod patterns;
pub mod pool;
mod protocol;
pub mod proxy;
mod role_file;
mod roles;
mod runtime;
mod server;
#[cfg(test)]
mod tests;
mod tls_context;
pub mod validity;
mod write_coalescer;

use std::path::Path;
use std::sync::Arc;

use skerry_base::key_scope::KeyScopes;
use slog::{Discard, Logger, o};

pub use self::acceptor::TLS_REQUIRED;
pub use self::admission_layer::AdmissionLayer;
pub use self::auth_layer::AuthLayer;
pub use self::config::{LimitedClient, SecurityConfig, TlsMode};
pub use self::connection::Connection;
use self::counters::{Reading, SecurityCounters};
use self::credentials::Credentials;
pub use self::dial::Dialer;
pub use self::error::{Error, Result, RoleFileError};
pub use self::impersonation::CALLER_HEADER;
use self::limits::ConnectionLimiter;
pub use self::protocol::Protocol;
pub use self::role_file::ParseSection;
use self::role_file::RoleFile;
pub use self::roles::Peer;
pub use self::runtime::TokioRuntime;
pub use self::server::HttpServer;

/// The security of all ports of a process. Clones share it. The default has no TLS.
#[derive(Clone)]
pub struct Security(Arc<SecurityInner>);

struct SecurityInner {
    /// As at the start. For the roles, see [`Security::current_config`].
    config: SecurityConfig,
    /// `None` without TLS.
    credentials: Option<Arc<Credentials>>,
    limiter: Arc<ConnectionLimiter>,
    etcd_limiter: Arc<ConnectionLimiter>,
    counters: Arc<SecurityCounters>,
}

impl Default for Security {
    fn default() -> Security {
        Security::open(&SecurityConfig::default(), &[], Logger::root(Discard, o!()))
            .expect("the default names no file")
    }
}

impl Security {
    /// Reads the files of `config`, and checks that other nodes would accept this one at `hosts`.
    pub fn open(config: &SecurityConfig, hosts: &[String], logger: Logger) -> Result<Security> {
        let counters = Arc::new(SecurityCounters::new(logger));
        let credentials = config
            .tls_mode()
            .map(|_| Credentials::open(config, Some(hosts.to_vec()), counters.clone()));
        Ok(Security(Arc::new(SecurityInner {
            config: config.clone(),
            credentials: credentials.transpose()?,
            limiter: ConnectionLimiter::new(config),
            etcd_limiter: ConnectionLimiter::for_etcd(config),
            counters,
        })))
    }

    /// Reloads the roles from the configuration file at `path` from now on. Does nothing without TLS.
    pub fn reload_roles_from(&self, path: &Path, parse: ParseSection) {
        if let Some(credentials) = &self.0.credentials {
            *credentials.role_file.lock() = Some(RoleFile::new(path.to_path_buf(), parse));
        }
    }

    /// Returns the settings with the roles that are in use now.
    pub fn current_config(&self) -> Arc<SecurityConfig> {
        match &self.0.credentials {
            Some(credentials) => credentials.current().config.clone(),
            None => Arc::new(self.0.config.clone()),
        }
    }

    /// Returns the mode, or `None` without TLS.
    pub fn tls_mode(&self) -> Option<TlsMode> {
        self.0.config.tls_mode()
    }

    /// Returns the keys of all limited clients.
    pub fn scopes(&self) -> KeyScopes {
        self.0
            .credentials
            .as_ref()
            .map(|credentials| credentials.scopes.clone())
            .unwrap_or_default()
    }

    /// Returns the schemes of this process's URLs. Clients that ignore schemes take the first.
    pub fn schemes(&self) -> &'static [&'static str] {
        match self.tls_mode() {
            None => &["http"],
            Some(TlsMode::Accept | TlsMode::Prefer) => &["http", "https"],
            Some(TlsMode::Require) => &["https"],
        }
    }

    /// Returns the dialer for connections to other nodes.
    pub fn dialer(&self) -> Dialer {
        Dialer(
            self.0.credentials.clone().filter(|_| self.tls_mode() != Some(TlsMode::Accept)),
            false,
        )
    }

    fn readings(&self) -> Vec<Reading> {
        let trust = self.0.credentials.as_ref().map(|credentials| credentials.current());
        let validity = trust.and_then(|trust| trust.validity());
        let etcd = self.0.etcd_limiter.open_counts();
        let others = self.0.limiter.open_counts();
        self.0.counters.readings([0, 1].map(|kind| etcd[kind] + others[kind]), validity)
    }

    /// Returns the connections, refusals and certificates of the process, as text for `/metrics`.
    pub fn metrics(&self) -> String {
        counters::render(&self.readings())
    }
}

/// The wall clock in seconds, as rustls reads it to check certificates.
fn now_s() -> u64 {
    rustls::pki_types::UnixTime::now().as_secs()
}
