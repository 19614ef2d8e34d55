//! Both ends of every connection: TLS, certificates, roles and limits.
//!
//! A client needs only a [`Dialer`]. A server process has one [`Security`], which needs the feature `server`.
//!
//! 1. `credentials` reads the authorities, the process's certificate and the revocation lists, and reads them again
//!    when they change. `tls_context` turns them into the checks of both ends.
//! 2. [`Security::accept`] (`acceptor`) detects TLS by the first byte, runs each handshake in its own task, and
//!    limits the number of connections. Each `connection` carries its [`Peer`], whose names decide its `roles`.
//!    [`HttpServer`] serves the connections of every port, with one policy for `http2`.
//! 3. [`Security::auth_layer`] (`auth_layer`) looks every request up in the [`access_table`], and logs the changes that
//!    admins make.
//! 4. [`admission`] bounds the memory of requests and responses, and shares it between resource groups (certificates,
//!    connections or etcd tenants).
//! 5. [`Dialer`] (`dial`) opens connections. Both ends of HTTP/2 send many small writes as one (`write_coalescer`).
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | the errors of certificates, keys and roles |
//! | `protocol`, `write_coalescer` | the protocols of a port; many small writes as one |
//! | `frames` | the framing of HTTP/2 |
//! | `runtime` | timers and tasks on tokio |
//! | `patterns`, `validity` | patterns of names; when a certificate must be renewed |
//! | `request_keys` | the keys that a request to a store uses |
//! | `calls` | the table of gRPC calls: who may make each, and how it is treated |
//! | `certificates`, `access_table`, `counters` | parse certificates; the role that each path needs; count refusals |
//! | `diagnosis` | explains why a certificate cannot be used |
//! | `cert_directory` | the files in a directory of certificates |
//! | `authority` | issues and revokes certificates; needs the feature `authority` |
//! | `config` | the section `[security]` |
//! | `admission` | bounds the memory of messages |
//! | `limits` | bounds the number of connections, and shares them out |
//! | `roles` | what a peer may do |
//! | `peer` | the other end of an accepted connection |
//! | `tls_context` | the TLS settings of both ends |
//! | `role_file` | reads the roles from the configuration file again |
//! | `credentials` | reloads certificates and roles when their files change |
//! | `http2` | limits abusive frames, and paces a connection |
//! | `ping_monitor` | detects a server that stays silent after a ping |
//! | `client_connection` | the dialling end of a connection, plain or with TLS |
//! | `isolation` | cuts a playground's store off from the network |
//! | `connection` | the server's end of a connection |
//! | `dial` | opens connections |
//! | `tenant_ca` | the certificate authorities of etcd tenants |
//! | `etcd_clients` | which clients an etcd port admits |
//! | `security` | what all ports of a server share |
//! | `acceptor` | accepts connections |
//! | `pool` | the cache of connections to other servers |
//! | `proxy` | forwards calls without decoding them |
//! | `impersonation` | calls that a node makes on behalf of its caller |
//! | `auth_layer` | checks each request, and keeps the audit log |
//! | `admission_layer` | admission in front of a router |
//! | `reflection` | gRPC server reflection |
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
//! Not supported: passwords or tokens, which TiKV's clients cannot send; limits on request rates; closing a
//! connection because its certificate has expired since the handshake.

// The modules that both ends share have parts that only a server or the authority calls.
#![cfg_attr(not(feature = "authority"), allow(dead_code, unreachable_pub))]

pub mod access_table;
pub mod calls;
mod cert_directory;
mod certificates;
mod client_connection;
mod config;
mod counters;
mod credentials;
mod diagnosis;
mod dial;
mod error;
mod frames;
mod isolation;
mod patterns;
mod ping_monitor;
pub mod pool;
mod protocol;
pub mod request_keys;
mod role_file;
mod roles;
mod runtime;
mod tls_context;
pub mod validity;
mod write_coalescer;

#[cfg(feature = "server")]
mod acceptor;
#[cfg(feature = "server")]
pub mod admission;
#[cfg(feature = "server")]
mod admission_layer;
#[cfg(feature = "server")]
mod auth_layer;
#[cfg(feature = "authority")]
pub mod authority;
#[cfg(feature = "server")]
mod connection;
#[cfg(feature = "server")]
pub mod etcd_clients;
#[cfg(feature = "server")]
mod http2;
#[cfg(feature = "server")]
mod impersonation;
#[cfg(feature = "server")]
mod limits;
#[cfg(feature = "server")]
mod peer;
#[cfg(feature = "server")]
pub mod proxy;
#[cfg(feature = "server")]
mod reflection;
#[cfg(feature = "server")]
mod security;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
pub mod tenant_ca;

#[cfg(test)]
mod tests;

pub use self::client_connection::ClientConnection;
pub use self::config::{KeyspaceRef, LimitedClient, SecurityConfig, TlsMode};
pub use self::dial::{Dialer, DialerExt};
pub use self::error::{Error, Result, RoleFileError};
pub use self::protocol::{CALLER_HEADER, NOT_FORWARDED, Protocol, TLS_REQUIRED};
pub use self::role_file::ParseSection;
pub use self::runtime::TokioRuntime;

#[cfg(feature = "server")]
pub use self::admission_layer::AdmissionLayer;
#[cfg(feature = "server")]
pub use self::auth_layer::{AuthLayer, Routine, is_grpc};
#[cfg(feature = "server")]
pub use self::connection::Connection;
#[cfg(feature = "server")]
pub use self::isolation::IsolationSwitch;
#[cfg(feature = "server")]
pub use self::limits::network_of;
#[cfg(feature = "server")]
pub use self::peer::Peer;
#[cfg(feature = "server")]
pub use self::reflection::with_reflection;
#[cfg(feature = "server")]
pub use self::roles::TenantChoice;
#[cfg(feature = "server")]
pub use self::security::Security;
#[cfg(feature = "server")]
pub use self::server::HttpServer;

/// The wall clock in seconds, as rustls reads it to check certificates.
fn now_s() -> u64 {
    rustls::pki_types::UnixTime::now().as_secs()
}
