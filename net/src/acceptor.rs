//! The accepting end of every port.
//!
//! 1. Each new socket gets a handshake task with a timeout, so that a silent peer delays no other. If there are too
//!    many handshakes, the address with the most loses its oldest one, so a flood only evicts itself.
//! 2. The first byte distinguishes TLS from plain HTTP. The TLS mode decides whether plain connections are allowed.
//! 3. The peer must have a role that may use the port.
//! 4. The connection must fit the `limits`. Nodes with a certificate are exempt, so that clients cannot lock
//!    replication out.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::Stream;
use rustls::pki_types::UnixTime;
use skerry_base::budget::Eviction;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::admission::AdmissionClient;
use crate::calls::Access;
use crate::certificates::parse_certificate;
use crate::client_connection::Io;
use crate::config::TlsMode;
use crate::connection::{Connection, ServerState};
use crate::counters::RefusalReason;
use crate::credentials::{Credentials, PeerTrust};
use crate::diagnosis::explain_tls_error;
use crate::isolation::with_switch;
use crate::limits::{ConnectionLimiter, ConnectionTable, Identity};
use crate::peer::{Peer, PeerInfo};
use crate::protocol::{Protocol, TLS_REQUIRED};
use crate::roles::{CertNames, Origin, Roles};
use crate::security::{Security, SecurityInner};
use crate::tenant_ca::{EtcdVerifier, TenantTrust};
use crate::tls_context::PresentedChain;

/// The most handshakes that one port has in progress.
const HANDSHAKES_MAX: usize = 1_024;
/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// How long a refused peer has to read the reason. Closing with unread input would reset the connection instead.
const LINGER: Duration = Duration::from_secs(1);
/// The pause after a failure to accept, which means that the process is out of files or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

impl Security {
    /// Returns the connections of `listener` that pass the handshake and limits. Dropping the stream closes the port.
    pub fn accept(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_on(listener, PortKind::Main, Arc::default())
    }

    /// Like [`Security::accept`], for a port that only the metrics role may use.
    pub fn accept_status(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_on(listener, PortKind::Status, Arc::default())
    }

    /// Like [`Security::accept`], with limits of its own: etcd's clients cannot lock the other ports' clients out.
    /// It also accepts the clients that `tenants` admit.
    pub fn accept_etcd(
        &self,
        listener: TcpListener,
        tenants: Arc<TenantTrust>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_on(listener, PortKind::Etcd, tenants)
    }

    fn accept_on(
        &self,
        listener: TcpListener,
        kind: PortKind,
        tenants: Arc<TenantTrust>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        if let Some(credentials) = &self.0.credentials {
            credentials.ensure_reload_task();
        }

        let acceptor = Acceptor {
            security: self.clone(),
            kind,
            tenants,
            listener,
            tasks: JoinSet::new(),
            handshakes: ConnectionTable::default(),
            next_id: 0,
        };
        futures_util::stream::unfold(acceptor, |mut acceptor| async {
            Some((Ok(acceptor.next().await), acceptor))
        })
    }
}

#[derive(Clone, Copy)]
enum PortKind {
    Main,
    Status,
    Etcd,
}

impl PortKind {
    /// Returns the access that a peer with `roles` lacks to make any request on such a port.
    fn missing_access(self, roles: &Roles) -> Option<Access> {
        let access = match self {
            PortKind::Main => Access::Any,
            PortKind::Status => Access::Metrics,
            // Tenants' clients have no role in the cluster.
            PortKind::Etcd if !roles.allows(Access::Any) => return None,
            PortKind::Etcd => Access::UnlimitedClient,
        };
        (!roles.allows(access)).then_some(access)
    }

    fn limiter(self, security: &Security) -> &Arc<ConnectionLimiter> {
        match self {
            PortKind::Main | PortKind::Status => &security.0.limiter,
            PortKind::Etcd => &security.0.etcd_limiter,
        }
    }
}

/// A listening socket and its handshakes in progress.
struct Acceptor {
    security: Security,
    kind: PortKind,
    /// Empty on all ports but the etcd port.
    tenants: Arc<TenantTrust>,
    listener: TcpListener,
    /// Each task returns its id in `handshakes`, and its connection unless that was refused.
    tasks: JoinSet<(u64, Option<Connection>)>,
    handshakes: ConnectionTable,
    next_id: u64,
}

impl Acceptor {
    /// Accepts sockets until one of them completes its handshake.
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                biased;
                Some(Ok((id, connection))) = self.tasks.join_next() => {
                    self.handshakes.remove(id);
                    if let Some(connection) = connection {
                        return connection;
                    }
                }
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, address)) => self.start_handshake(socket, address),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
            }
        }
    }

    fn start_handshake(&mut self, socket: TcpStream, address: SocketAddr) {
        let id = self.next_id;
        self.next_id += 1;
        let eviction = Arc::<Eviction>::default();
        self.handshakes.insert_displacing(id, address.ip(), eviction.clone(), HANDSHAKES_MAX);

        let security = self.security.clone();
        let kind = self.kind;
        let tenants = self.tenants.clone();
        self.tasks.spawn(async move {
            let limit = Duration::from_millis(security.0.config.handshake_timeout_ms.into());
            let (reason, message) = tokio::select! {
                connection = admit(&security, kind, &tenants, socket, address) => return (id, connection),
                () = sleep(limit) => (RefusalReason::Timeout, "the handshake took too long"),
                _ = eviction.requested() => (RefusalReason::TooMany, "too many handshakes at once"),
            };
            security.0.counters.record_refusal(reason, address, &message);
            (id, None)
        });
    }
}

/// The stream and the identity of a peer after its TLS handshake, or of a plain peer, which has no name.
struct HandshakeResult {
    io: Box<dyn Io>,
    protocol: Protocol,
    name: Option<String>,
    roles: Roles,
    peer_trust: Option<Arc<PeerTrust>>,
}

/// Identifies the peer of a new socket, and applies the connection limits. Returns `None` if it is refused or has gone.
async fn admit(
    security: &Security,
    kind: PortKind,
    tenants: &Arc<TenantTrust>,
    socket: TcpStream,
    address: SocketAddr,
) -> Option<Connection> {
    let SecurityInner { config, credentials, counters, .. } = &*security.0;
    socket.set_nodelay(true).ok()?;

    let mut first_bytes = [0; 2];
    if socket.peek(&mut first_bytes).await.ok()? == 0 {
        // A peer that closes without sending anything is only probing the port.
        return None;
    }
    let protocol = Protocol::from_first_bytes(first_bytes);

    let HandshakeResult { io, protocol, name, roles, peer_trust } = match credentials {
        // Boxed, so that plain connections do not pay for the space of a handshake.
        Some(credentials) if first_bytes[0] == TLS_HANDSHAKE => {
            Box::pin(tls_handshake(credentials, tenants, socket, address)).await?
        }
        Some(_) if config.mode == TlsMode::Require => {
            counters.record_refusal(RefusalReason::Plain, address, &"the peer does not use TLS");
            close_with_message(socket, &forbidden_response(protocol, TLS_REQUIRED)).await;
            return None;
        }
        _ => HandshakeResult {
            io: Box::new(socket),
            protocol,
            name: None,
            roles: Roles::ALL,
            peer_trust: None,
        },
    };

    // The role is checked after the handshake and not inside it, because a TLS alert cannot say what is missing.
    if let (Some(name), Some(access)) = (&name, kind.missing_access(&roles)) {
        let message = format!("the certificate {name} lacks the role {}", access.role());
        counters.record_refusal(RefusalReason::Role, address, &message);
        close_with_message(io, &forbidden_response(protocol, &message)).await;
        return None;
    }

    let identity = match name.as_deref() {
        None => Identity::Plain,
        Some(_) if roles.origin == Origin::Anonymous => Identity::Anonymous,
        Some(_) if roles.is_node => Identity::Node,
        Some(name) => Identity::Certificate(name),
    };
    // Nodes are not grouped by name: they all have the same one, and some forward the requests of clients.
    let client = match identity {
        Identity::Certificate(name) => AdmissionClient::new(Some(name)),
        Identity::Node => AdmissionClient::new(None).for_caller(None, address),
        Identity::Plain | Identity::Anonymous => AdmissionClient::new(None),
    };

    let slot = match kind.limiter(security).try_acquire(address.ip(), identity, client.eviction()) {
        Ok(slot) => Arc::new(slot),
        Err(limit) => {
            counters.record_refusal(RefusalReason::TooMany, address, &limit);
            return None;
        }
    };

    let peer = Peer(Arc::new(PeerInfo {
        address,
        name,
        roles,
        client,
        slot: Arc::downgrade(&slot),
        counters: counters.clone(),
        impersonated_by: None,
        callers: Default::default(),
        identities: peer_trust.as_ref().map(|peer_trust| peer_trust.identities.clone()),
    }));
    let io = with_switch(io, security.0.isolation.as_ref());
    Some(Connection::new(io, protocol, peer_trust, ServerState::new(peer, slot, config)))
}

/// Performs the server's side of a TLS handshake. A failure is counted and logged.
async fn tls_handshake(
    credentials: &Credentials,
    tenants: &Arc<TenantTrust>,
    socket: TcpStream,
    address: SocketAddr,
) -> Option<HandshakeResult> {
    let tls = credentials.current();
    let verifier = Arc::new(EtcdVerifier {
        cluster: tls.client_verifier(),
        tenants: tenants.clone(),
        issuer: OnceLock::new(),
    });
    let config = if tenants.is_empty() {
        tls.server_config.clone()
    } else {
        tls.server_config_with(verifier.clone())
    };

    let stream = match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(stream) => stream,
        Err((error, socket)) => {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            let (reason, message) =
                cause.map_or((RefusalReason::Protocol, error.to_string()), explain_tls_error);
            credentials.counters.record_refusal(reason, address, &message);
            close_with_message(socket, &[]).await;
            return None;
        }
    };

    let (_, session) = stream.get_ref();
    let protocol = Protocol::from_alpn(session.alpn_protocol());
    let chain = session.peer_certificates().unwrap_or_default();
    let presented =
        PresentedChain { chain: chain.to_vec(), server_name: None, verified_at: UnixTime::now() };

    let (name, roles, peer_trust) = match (chain.first(), verifier.issuer.get()) {
        (Some(leaf), Some(issuer)) => {
            let claimed = CertNames::from_certificate(&parse_certificate(leaf)?);
            let roles = Roles::from_tenant_ca(&issuer.tenant_name, issuer.certificate_id, claimed);
            let peer_trust = tenants.register_connection(
                issuer,
                presented,
                address,
                credentials.counters.clone(),
            );
            (roles.names.display_name(), roles, Some(peer_trust))
        }
        (Some(leaf), None) => {
            let (name, roles) = tls.roles(leaf).ok()?;
            (name, roles, Some(credentials.register_connection(presented, address, &tls)))
        }
        // Limits apply by name, so each address gets its own.
        (None, _) => (format!("none ({})", address.ip()), Roles::anonymous(), None),
    };
    Some(HandshakeResult { io: Box::new(stream), protocol, name: Some(name), roles, peer_trust })
}

/// Sends `message`, and waits briefly for the peer to close.
async fn close_with_message(mut socket: impl Io, message: &[u8]) {
    let closing = async {
        socket.write_all(message).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    // The peer is refused in any case.
    let _ = timeout(LINGER, closing).await;
}

/// Returns the refusal of a whole connection, with `message`, in the peer's protocol.
fn forbidden_response(protocol: Protocol, message: &str) -> Vec<u8> {
    match protocol {
        Protocol::Http1 => {
            let head = "HTTP/1.0 403 Forbidden\r\nContent-Type: application/json";
            format!("{head}\r\n\r\n{{\"error\": {message:?}}}\n").into_bytes()
        }
        Protocol::Http2 => {
            // A server must begin with a SETTINGS frame. A GOAWAY frame then carries the message.
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let [_, length @ ..] = (8 + message.len() as u32).to_be_bytes();
            let go_away_header = [7, 0, 0, 0, 0, 0];
            // No stream was served, and the code is INADEQUATE_SECURITY.
            let go_away_fields = [0, 0, 0, 0, 0, 0, 0, 12];
            [&settings[..], &length, &go_away_header, &go_away_fields, message.as_bytes()].concat()
        }
        Protocol::Raft => format!("refused: {message}\n").into_bytes(),
    }
}
