//! The accepting end of every port.
//!
//! 1. Each new socket gets a handshake task with a timeout, so that a silent peer delays no other. If there are too
//!    many handshakes, the address with the most loses one, so a flood only evicts itself.
//! 2. The first byte distinguishes TLS from plain HTTP. The TLS mode decides whether plain connections are allowed.
//! 3. The peer must have a role that may use the port.
//! 4. The connection must fit the `limits`. Nodes with a certificate are exempt, so that clients cannot lock
//!    replication out.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use rustls::pki_types::UnixTime;
use skerry_base::budget::Eviction;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use crate::admission::AdmissionClient;
use crate::calls::Access;
use crate::client_connection::Io;
use crate::config::TlsMode;
use crate::connection::{Connection, ServerState};
use crate::counters::RefusalReason;
use crate::credentials::{Credentials, PeerTrust};
use crate::diagnosis::explain_tls_error;
use crate::etcd_clients::{EtcdPort, EtcdVerifier};
use crate::isolation::with_switch;
use crate::limits::{ConnectionLimiter, ConnectionTable, Identity};
use crate::peer::{Peer, PeerInfo};
use crate::protocol::{Protocol, TLS_REQUIRED};
use crate::roles::{Origin, Roles};
use crate::security::{Security, SecurityInner};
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
        self.accept_on(listener, PortKind::Main)
    }

    /// Like [`Security::accept`], for a port that only the metrics role may use.
    pub fn accept_status(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_on(listener, PortKind::Status)
    }

    /// Like [`Security::accept`], with limits of its own: etcd's clients cannot lock the other ports' clients out.
    /// It accepts the clients that the tenants admit.
    pub fn accept_etcd(
        &self,
        listener: TcpListener,
        port: Arc<EtcdPort>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_on(listener, PortKind::Etcd(port))
    }

    fn accept_on(
        &self,
        listener: TcpListener,
        kind: PortKind,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        if let Some(credentials) = &self.0.credentials {
            credentials.ensure_reload_task();
        }

        let acceptor = Acceptor {
            security: self.clone(),
            kind,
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

#[derive(Clone)]
enum PortKind {
    Main,
    Status,
    Etcd(Arc<EtcdPort>),
}

impl PortKind {
    /// Returns the access that a peer with `roles` lacks to make any request on such a port.
    fn missing_access(&self, roles: &Roles) -> Option<Access> {
        let access = match self {
            PortKind::Main => Access::Any,
            PortKind::Status => Access::Metrics,
            // The handshake has already decided whom the tenants admit.
            PortKind::Etcd(_) => return None,
        };
        (!roles.allows(access)).then_some(access)
    }

    /// Returns whose share of the connections a peer uses. `name` is `None` without TLS.
    fn identify<'a>(&self, name: Option<&'a str>, roles: &'a Roles) -> Identity<'a> {
        match name {
            None => Identity::Plain,
            Some(_) if roles.origin == Origin::Anonymous => Identity::Anonymous,
            Some(_) if roles.is_node => Identity::Node,
            Some(name) => {
                let is_etcd = matches!(self, PortKind::Etcd(_));
                let etcd_user = is_etcd.then(|| roles.etcd_user().unwrap_or_default());
                Identity::Certificate { name, etcd_user }
            }
        }
    }

    fn limiter<'a>(&self, security: &'a Security) -> &'a Arc<ConnectionLimiter> {
        match self {
            PortKind::Main | PortKind::Status => &security.0.limiter,
            PortKind::Etcd(_) => &security.0.etcd_limiter,
        }
    }
}

/// A listening socket and its handshakes in progress.
struct Acceptor {
    security: Security,
    kind: PortKind,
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
        let kind = self.kind.clone();
        self.tasks.spawn(async move {
            let limit = Duration::from_millis(security.0.config.handshake_timeout_ms.into());
            let (reason, message) = tokio::select! {
                connection = admit(&security, &kind, socket, address) => return (id, connection),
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
    kind: &PortKind,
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

    let tenants = if let PortKind::Etcd(port) = kind { Some(port) } else { None };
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
            roles: Roles::ALL
                .with_choice(tenants.map(|port| port.declared.clone()).unwrap_or_default()),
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

    let identity = kind.identify(name.as_deref(), &roles);
    // Nodes are not grouped by name: they all have the same one, and some forward the requests of clients.
    let client = match identity {
        Identity::Certificate { name, .. } => AdmissionClient::new(Some(name)),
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
    tenants: Option<&Arc<EtcdPort>>,
    socket: TcpStream,
    address: SocketAddr,
) -> Option<HandshakeResult> {
    let record_failure = |error: io::Error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        let (reason, message) =
            cause.map_or((RefusalReason::Protocol, error.to_string()), explain_tls_error);
        credentials.counters.record_refusal(reason, address, &message);
    };

    // On an etcd port, the server name in the client's first message decides how the client is verified.
    let start =
        LazyConfigAcceptor::new(Default::default(), socket).await.map_err(record_failure).ok()?;
    let tls = credentials.current();
    let verifier = tenants.map(|port| {
        Arc::new(EtcdVerifier::new(tls.clone(), port.clone(), start.client_hello().server_name()))
    });
    let config = match &verifier {
        Some(verifier) => tls.server_config_with(verifier.clone()),
        None => tls.server_config.clone(),
    };

    let stream = match start.into_stream(config).into_fallible().await {
        Ok(stream) => stream,
        Err((error, socket)) => {
            record_failure(error);
            close_with_message(socket, &[]).await;
            return None;
        }
    };

    let (_, session) = stream.get_ref();
    let protocol = Protocol::from_alpn(session.alpn_protocol());
    let chain = session.peer_certificates().unwrap_or_default();
    let presented =
        PresentedChain { chain: chain.to_vec(), server_name: None, verified_at: UnixTime::now() };
    let peer_trust = if verifier.as_ref().is_none_or(|verifier| verifier.is_from_cluster()) {
        credentials.register_connection(presented, address, &tls)
    } else {
        PeerTrust::new(presented, address, credentials.counters.clone())
    };

    let roles = match &verifier {
        Some(verifier) => {
            let admitted = verifier.register(&peer_trust).await;
            admitted.map_err(|refusal| peer_trust.revoke(refusal.reason, &refusal.message)).ok()?
        }
        None => tls.roles(chain.first()?).ok()?.1,
    };
    // Limits apply by name, so each address without a certificate gets its own.
    let name = if chain.is_empty() {
        format!("none ({})", address.ip())
    } else {
        roles.names.display_name()
    };
    let peer_trust = Some(peer_trust);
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
