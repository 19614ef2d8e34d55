//! The accepting end of every port.
//!
//! 1. Each new socket gets a handshake task with a timeout, so that a silent peer delays no other. If there are too
//!    many handshakes, the address with the most loses its oldest one, so a flood only evicts itself.
//! 2. The first byte distinguishes TLS from plain HTTP. The TLS mode decides whether plain connections are allowed.
//! 3. The connection must fit the `limits`. Nodes with a certificate are exempt, so that clients cannot lock
//!    replication out.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::Stream;
use rustls::pki_types::UnixTime;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::admission::AdmissionClient;
use crate::certificates::parse_certificate;
use crate::client_connection::Io;
use crate::config::TlsMode;
use crate::connection::{Connection, ServerState};
use crate::counters::RefusalReason;
use crate::credentials::{Credentials, PeerTrust};
use crate::diagnosis::explain_tls_error;
use crate::isolation::with_switch;
use crate::limits::ConnectionLimiter;
use crate::peer::{Peer, PeerInfo};
use crate::protocol::{Protocol, TLS_REQUIRED};
use crate::roles::{CertNames, Roles};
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
        self.accept_with_limiter(listener, self.0.limiter.clone(), Arc::default())
    }

    /// Like [`Security::accept`], with limits of its own: etcd's clients cannot lock the other ports' clients out.
    /// It also accepts the clients that `tenants` admit.
    pub fn accept_etcd(
        &self,
        listener: TcpListener,
        tenants: Arc<TenantTrust>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_with_limiter(listener, self.0.etcd_limiter.clone(), tenants)
    }

    fn accept_with_limiter(
        &self,
        listener: TcpListener,
        limiter: Arc<ConnectionLimiter>,
        tenants: Arc<TenantTrust>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        if let Some(credentials) = &self.0.credentials {
            credentials.ensure_reload_task();
        }

        let acceptor = Acceptor {
            security: self.clone(),
            limiter,
            tenants,
            listener,
            tasks: JoinSet::new(),
            handshakes: BTreeMap::new(),
            handshake_count: 0,
        };
        futures_util::stream::unfold(acceptor, |mut acceptor| async {
            Some((Ok(acceptor.next().await), acceptor))
        })
    }
}

/// A listening socket and its handshakes in progress.
struct Acceptor {
    security: Security,
    limiter: Arc<ConnectionLimiter>,
    /// Empty on all ports but the etcd port.
    tenants: Arc<TenantTrust>,
    listener: TcpListener,
    /// Each task returns the peer's address, and its connection unless that was refused.
    tasks: JoinSet<(IpAddr, Option<Connection>)>,
    /// The tasks of each address, the oldest first.
    handshakes: BTreeMap<IpAddr, VecDeque<AbortHandle>>,
    /// The number of tasks in `handshakes`.
    handshake_count: usize,
}

impl Acceptor {
    /// Accepts sockets until one of them completes its handshake.
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                biased;
                Some(result) = self.tasks.join_next_with_id() => {
                    // An error means that the handshake was evicted.
                    let Ok((id, (address, connection))) = result else { continue };
                    self.remove_handshake(address, id);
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
        if self.handshake_count >= HANDSHAKES_MAX {
            self.evict_handshake();
        }

        let security = self.security.clone();
        let limiter = self.limiter.clone();
        let tenants = self.tenants.clone();
        let task = self.tasks.spawn(async move {
            let limit = Duration::from_millis(security.0.config.handshake_timeout_ms.into());
            let handshake = timeout(limit, admit(&security, &limiter, &tenants, socket, address));
            let Ok(connection) = handshake.await else {
                security.0.counters.record_refusal(
                    RefusalReason::Timeout,
                    address,
                    &"the handshake took too long",
                );
                return (address.ip(), None);
            };
            (address.ip(), connection)
        });

        self.handshakes.entry(address.ip()).or_default().push_back(task);
        self.handshake_count += 1;
    }

    /// Aborts the oldest handshake of the address that has the most.
    fn evict_handshake(&mut self) {
        let busiest = self.handshakes.iter().max_by_key(|(_, tasks)| tasks.len());
        let Some((&address, tasks)) = busiest else { return };
        tasks[0].abort();
        self.remove_handshake(address, tasks[0].id());

        // Handshakes are tracked by IP address only, so the log shows port 0.
        let counters = &self.security.0.counters;
        counters.record_refusal(
            RefusalReason::TooMany,
            (address, 0).into(),
            &"too many handshakes at once",
        );
    }

    fn remove_handshake(&mut self, address: IpAddr, id: tokio::task::Id) {
        let Some(tasks) = self.handshakes.get_mut(&address) else { return };
        if let Some(index) = tasks.iter().position(|task| task.id() == id) {
            tasks.remove(index);
            self.handshake_count -= 1;
        }
        if tasks.is_empty() {
            self.handshakes.remove(&address);
        }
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
    limiter: &Arc<ConnectionLimiter>,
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
            close_with_message(socket, &tls_required_response(protocol)).await;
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

    let is_certified_node = name.is_some() && roles.is_node;
    let slot = match limiter.try_acquire(address.ip(), name.as_deref(), is_certified_node) {
        Ok(slot) => slot,
        Err(limit) => {
            counters.record_refusal(RefusalReason::TooMany, address, &limit);
            return None;
        }
    };

    // Nodes are not grouped by name: they all have the same one, and some forward the requests of clients.
    let client = AdmissionClient::new(name.as_deref().filter(|_| !roles.is_node));
    let peer = Peer(Arc::new(PeerInfo {
        address,
        name,
        roles,
        client,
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
async fn close_with_message(mut socket: TcpStream, message: &[u8]) {
    let closing = async {
        socket.write_all(message).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    // The peer is refused in any case.
    let _ = timeout(LINGER, closing).await;
}

/// Returns [`TLS_REQUIRED`] in the peer's protocol.
fn tls_required_response(protocol: Protocol) -> Vec<u8> {
    match protocol {
        Protocol::Http1 => {
            let head = "HTTP/1.0 403 Forbidden\r\nContent-Type: application/json";
            format!("{head}\r\n\r\n{{\"error\": \"{TLS_REQUIRED}\"}}\n").into_bytes()
        }
        Protocol::Http2 => {
            // A server must begin with a SETTINGS frame. A GOAWAY frame then carries the message.
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let go_away_header = [0, 0, 8 + TLS_REQUIRED.len() as u8, 7, 0, 0, 0, 0, 0];
            // No stream was served, and the code is INADEQUATE_SECURITY.
            let go_away_fields = [0, 0, 0, 0, 0, 0, 0, 12];
            [&settings[..], &go_away_header, &go_away_fields, TLS_REQUIRED.as_bytes()].concat()
        }
        Protocol::Raft => format!("refused: {TLS_REQUIRED}\n").into_bytes(),
    }
}
