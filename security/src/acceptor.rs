//! The accepting end of every port.
//!
//! 1. Each new socket gets a task with a time limit, so that a silent one holds up no other. If there are too many, the
//!    oldest of the address that has the most is dropped: a flood displaces itself.
//! 2. The first byte tells TLS from plain HTTP. The mode decides whether plain is allowed.
//! 3. The connection must fit the `limits`. Certified nodes are exempt, so that clients cannot lock replication out.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use rustls::pki_types::UnixTime;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::Security;
use crate::admission::Client;
use crate::config::Mode;
use crate::connection::{Accepted, Connection, Io};
use crate::counters::Reason;
use crate::credentials::{Credentials, Standing};
use crate::diagnosis::explained;
use crate::limits::Places;
use crate::protocol::Protocol;
use crate::roles::{Peer, PeerFacts, Roles};
use crate::trust::Shown;

/// Handshakes that one port has under way.
const HANDSHAKES_MAX: usize = 1_024;
/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// How long a refused peer has to read the reason. Closing with unread input would reset the connection instead.
const LINGER: Duration = Duration::from_secs(1);
/// The pause after a failure to accept, which means that the process is out of files or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

pub const NEEDS_TLS: &str = "this port needs TLS with a client certificate (skerry ctl: --certs)";

impl Security {
    /// Returns the connections of `listener` that are let in. Dropping the stream closes the port.
    pub fn accept(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_within(listener, self.0.places.clone())
    }

    /// Like [`Security::accept`], with limits of its own: etcd's clients cannot lock the other ports' clients out.
    pub fn accept_etcd(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.accept_within(listener, self.0.etcd_places.clone())
    }

    fn accept_within(
        &self,
        listener: TcpListener,
        places: Arc<Places>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.0.credentials.iter().for_each(Credentials::watch);
        let (tasks, waiting) = (JoinSet::new(), BTreeMap::new());
        let acceptor =
            Acceptor { security: self.clone(), places, listener, tasks, waiting, count: 0 };
        futures_util::stream::unfold(acceptor, |mut acceptor| async {
            Some((Ok(acceptor.next().await), acceptor))
        })
    }
}

struct Acceptor {
    security: Security,
    places: Arc<Places>,
    listener: TcpListener,
    tasks: JoinSet<(IpAddr, Option<Connection>)>,
    /// The tasks of each address, the oldest first.
    waiting: BTreeMap<IpAddr, VecDeque<AbortHandle>>,
    /// The number of tasks in `waiting`.
    count: usize,
}

impl Acceptor {
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next_with_id() => {
                    // An error means that the task was displaced.
                    let Ok((id, (address, connection))) = ended else { continue };
                    self.forget(address, id);
                    if let Some(connection) = connection {
                        return connection;
                    }
                }
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, address)) => self.begin(socket, address),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
            }
        }
    }

    fn begin(&mut self, socket: TcpStream, address: SocketAddr) {
        if self.count >= HANDSHAKES_MAX {
            self.displace();
        }
        let (security, places) = (self.security.clone(), self.places.clone());
        let task = self.tasks.spawn(async move {
            let limit = Duration::from_millis(security.0.config.handshake_timeout_ms.into());
            let admitted = timeout(limit, admit(&security, &places, socket, address)).await;
            let silent = |_| {
                security.0.counters.refuse(
                    Reason::Timeout,
                    address,
                    &"the handshake took too long",
                );
                None
            };
            (address.ip(), admitted.unwrap_or_else(silent))
        });
        self.waiting.entry(address.ip()).or_default().push_back(task);
        self.count += 1;
    }

    fn displace(&mut self) {
        let most = self.waiting.iter().max_by_key(|(_, tasks)| tasks.len());
        let Some((&address, tasks)) = most else { return };
        tasks[0].abort();
        self.forget(address, tasks[0].id());
        let counters = &self.security.0.counters;
        counters.refuse(Reason::TooMany, (address, 0).into(), &"too many handshakes at once");
    }

    fn forget(&mut self, address: IpAddr, id: tokio::task::Id) {
        let Some(tasks) = self.waiting.get_mut(&address) else { return };
        if let Some(index) = tasks.iter().position(|task| task.id() == id) {
            tasks.remove(index);
            self.count -= 1;
        }
        if tasks.is_empty() {
            self.waiting.remove(&address);
        }
    }
}

/// A peer that has passed the handshake, if any.
struct Met {
    io: Box<dyn Io>,
    protocol: Protocol,
    name: Option<String>,
    roles: Roles,
    standing: Option<Arc<Standing>>,
}

async fn admit(
    security: &Security,
    places: &Arc<Places>,
    socket: TcpStream,
    address: SocketAddr,
) -> Option<Connection> {
    let crate::Shared { config, credentials, counters, .. } = &*security.0;
    socket.set_nodelay(true).ok()?;
    let mut first = [0; 2];
    // A peer that closes without a word only probes the port.
    socket.peek(&mut first).await.ok().filter(|count| *count > 0)?;
    let protocol = Protocol::of_plain(first);
    let Met { io, protocol, name, roles, standing } = match credentials {
        // Boxed, so that plain connections do not pay for the space of a handshake.
        Some(credentials) if first[0] == TLS_HANDSHAKE => {
            Box::pin(shake_hands(credentials, socket, address)).await?
        }
        Some(_) if config.mode == Mode::Require => {
            counters.refuse(Reason::Plain, address, &"the peer does not use TLS");
            dismiss(socket, &needs_tls(protocol)).await;
            return None;
        }
        _ => Met { io: Box::new(socket), protocol, name: None, roles: Roles::ALL, standing: None },
    };
    let place = places.take(address.ip(), name.as_deref(), name.is_some() && roles.node);
    let place = place.map_err(|limit| counters.refuse(Reason::TooMany, address, &limit)).ok()?;
    // All nodes have one name, and some pass the requests of clients on.
    let client = Client::new(name.as_deref().filter(|_| !roles.node));
    let (counters, via, callers) = (counters.clone(), None, Default::default());
    let identities = standing.as_ref().map(|standing| standing.identities.clone());
    let peer = Peer(Arc::new(PeerFacts {
        address,
        name,
        roles,
        client,
        counters,
        via,
        callers,
        identities,
    }));
    Some(Connection::new(io, protocol, standing, Some(Accepted::new(peer, place, config))))
}

async fn shake_hands(
    credentials: &Credentials,
    socket: TcpStream,
    address: SocketAddr,
) -> Option<Met> {
    let trust = credentials.current();
    match TlsAcceptor::from(trust.accepting.clone()).accept(socket).into_fallible().await {
        Ok(stream) => {
            let chain = stream.get_ref().1.peer_certificates()?.to_vec();
            let (name, roles) = trust.roles(chain.first()?).ok()?;
            let shown = Shown { chain, server: None, at: UnixTime::now() };
            let standing = Some(credentials.enrol(shown, address, &trust));
            let protocol = Protocol::of_tls(stream.get_ref().1.alpn_protocol());
            Some(Met { io: Box::new(stream), protocol, name: Some(name), roles, standing })
        }
        Err((error, socket)) => {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            let (reason, sentence) = cause.map_or((Reason::Protocol, error.to_string()), explained);
            credentials.counters.refuse(reason, address, &sentence);
            dismiss(socket, &[]).await;
            None
        }
    }
}

/// Sends `farewell`, and waits for the peer to close.
async fn dismiss(mut socket: TcpStream, farewell: &[u8]) {
    let closing = async {
        socket.write_all(farewell).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    // The peer is refused in any case.
    let _ = timeout(LINGER, closing).await;
}

/// Returns [`NEEDS_TLS`] in the peer's protocol.
fn needs_tls(protocol: Protocol) -> Vec<u8> {
    match protocol {
        Protocol::Http1 => {
            let head = "HTTP/1.0 403 Forbidden\r\nContent-Type: application/json";
            format!("{head}\r\n\r\n{{\"error\": \"{NEEDS_TLS}\"}}\n").into_bytes()
        }
        Protocol::Http2 => {
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let go_away = [0, 0, 8 + NEEDS_TLS.len() as u8, 7, 0, 0, 0, 0, 0];
            // No stream was served, and the code is INADEQUATE_SECURITY.
            let why = [0, 0, 0, 0, 0, 0, 0, 12];
            [&settings[..], &go_away, &why, NEEDS_TLS.as_bytes()].concat()
        }
        Protocol::Raft => format!("refused: {NEEDS_TLS}\n").into_bytes(),
    }
}
