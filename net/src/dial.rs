//! The dialling end of every connection, for nodes, the command line and the client library.
//!
//! With TLS, the server's certificate must name the host that was dialled. A node also requires the server to have the
//! role `node`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use skerry_proto::etcd::parse_tenant_host;
use skerry_proto::nodepb::EtcdTlsReport;
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::Service;

use crate::Result;
use crate::cert_directory::CertDirectory;
use crate::certificates::{hosts_of, parse_certificate, validity_of};
use crate::client_connection::ClientConnection;
use crate::config::SecurityConfig;
use crate::counters::{RefusalReason, SecurityCounters};
use crate::credentials::{Credentials, PeerTrust};
use crate::diagnosis::explain_tls_error;
use crate::isolation::{IsolationSwitch, with_switch};
use crate::protocol::Protocol;
use crate::tls_context::PresentedChain;
use crate::validity::ChainValidity;

/// How long a channel may take to connect, including DNS and TLS. `Endpoint::connect_timeout` would not do: its error
/// is no `ConnectError`, so a caller could not tell that its request was never sent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one of several addresses may take, so that a dead one leaves time for the others.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);
/// An HTTP/2 connection fails once the other machine has acknowledged no data for this long. Unlike the timeout of a
/// ping, this does not depend on how much data is queued, and causes no traffic on an idle connection.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(4);

/// Opens connections, by default without TLS. A dialer with TLS reloads its files when they change. Cheap to clone.
#[derive(Clone, Default)]
pub struct Dialer {
    /// `None` without TLS.
    pub(crate) credentials: Option<Arc<Credentials>>,
    /// `None` except in a playground's store.
    pub(crate) isolation: Option<IsolationSwitch>,
}

impl Dialer {
    /// Dials TLS with these PEM files: the authorities, the client's certificate, and its key.
    pub fn with_files(
        ca: impl AsRef<Path>,
        cert: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Dialer> {
        Dialer::from_config(&SecurityConfig {
            ca_path: ca.as_ref().display().to_string(),
            cert_path: cert.as_ref().display().to_string(),
            key_path: key.as_ref().display().to_string(),
            ..SecurityConfig::default()
        })
    }

    /// Dials TLS without a client certificate, trusting the authorities in this PEM file. Skerry's own ports refuse
    /// such a client; an etcd, or a proxy, may accept it.
    pub fn with_authority(ca: impl AsRef<Path>) -> Result<Dialer> {
        let ca_path = ca.as_ref().display().to_string();
        Dialer::from_config(&SecurityConfig { ca_path, ..SecurityConfig::default() })
    }

    /// Dials TLS with the `ca.crt` of a directory, and the first of `admin`, `client`, `metrics` and `tls` whose `.key`
    /// is there, with its `.crt`.
    pub fn with_directory(path: impl AsRef<Path>) -> Result<Dialer> {
        let mut config = SecurityConfig::default();
        config.use_client_cert_directory(&CertDirectory::new(path.as_ref()))?;
        Dialer::from_config(&config)
    }

    /// Whether this dialer opens TLS connections.
    pub fn is_tls(&self) -> bool {
        self.credentials.is_some()
    }

    /// Returns the service through which a tonic channel opens its connections. Each holds a reference to `counter`.
    fn connector(
        &self,
        counter: Weak<()>,
    ) -> impl Service<Uri, Response = TokioIo<ClientConnection>, Error = io::Error, Future: Send> + use<>
    {
        let dialer = self.clone();
        tower::service_fn(move |uri: Uri| {
            let dialer = dialer.clone();
            let counter = counter.clone();
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            async move {
                let opening = timeout(CONNECT_TIMEOUT, dialer.open(&address, Protocol::Http2));
                let mut connection = opening.await.or(Err(io::ErrorKind::TimedOut))??;
                connection.counter = counter.upgrade();
                Ok(TokioIo::new(connection))
            }
        })
    }

    /// Returns the validity of this dialer's certificate and of its authorities, or `None` without a certificate.
    pub fn validity(&self) -> Option<ChainValidity> {
        self.credentials.as_ref()?.current().validity()
    }

    /// Fails if every server would refuse this dialer's certificate now, because of its dates or its usage.
    pub fn check_certificate(&self) -> Result<()> {
        self.credentials
            .as_ref()
            .map_or(Ok(()), |credentials| credentials.current().check_as_client())
    }

    /// Returns the servers to which a connection has lately failed because of a certificate, each with the reason.
    /// With TLS 1.3 a server's refusal arrives after the handshake, so the failed call may not show it.
    pub fn recent_refusals(&self) -> BTreeMap<String, String> {
        self.credentials
            .as_ref()
            .map(|credentials| credentials.counters.dial_failures())
            .unwrap_or_default()
    }

    /// Returns why changed TLS files are not in use.
    pub fn reload_error(&self) -> Option<String> {
        self.credentials.as_ref()?.reload_error()
    }

    /// Returns advice on the `limited-clients` that are in use.
    pub fn limited_client_warning(&self) -> Option<String> {
        self.credentials.as_ref()?.current().config.limited_client_warning()
    }

    async fn server_certificate(&self, address: &str) -> Option<CertificateDer<'static>> {
        let credentials = self.credentials.as_ref()?;
        let config = credentials.current().client_config(Protocol::Http1);
        let (stream, _) =
            tls_handshake(config, address, Protocol::Http1, &credentials.counters).await.ok()?;

        let (_, session) = stream.get_ref();
        session.peer_certificates()?.first().cloned()
    }

    async fn open(&self, address: &str, protocol: Protocol) -> io::Result<ClientConnection> {
        let isolation = self.isolation.as_ref();
        if let Some(switch) = isolation {
            switch.check()?;
        }

        let Some(credentials) = &self.credentials else {
            let socket = connect(address, protocol).await?;
            return Ok(ClientConnection::new(
                with_switch(Box::new(socket), isolation),
                protocol,
                None,
            ));
        };

        credentials.ensure_reload_task();
        let tls = credentials.current();
        let config = tls.client_config(protocol);
        let (stream, name) =
            tls_handshake(config, address, protocol, &credentials.counters).await?;
        let (socket, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let presented =
            PresentedChain { chain, server_name: Some(name), verified_at: UnixTime::now() };

        let is_node = |leaf| tls.roles(leaf).is_ok_and(|(_, roles)| roles.is_node);
        let peer_trust = if credentials.node_hosts.is_none() {
            // A client keeps its connections when its files change, so it does not register them.
            PeerTrust::new(presented, socket.peer_addr()?, credentials.counters.clone())
        } else if presented.chain.first().is_some_and(is_node) {
            credentials.register_connection(presented, socket.peer_addr()?, &tls)
        } else {
            let message = "the server's certificate lacks the role node";
            credentials.counters.record_dial_failure(address.to_string(), message.to_string());
            return Err(io::Error::other(message));
        };
        Ok(ClientConnection::new(
            with_switch(Box::new(stream), isolation),
            protocol,
            Some(peer_trust),
        ))
    }
}

/// Opens connections with a [`Dialer`]. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait DialerExt {
    /// Dials TLS with the files that `config` names.
    fn from_config(config: &SecurityConfig) -> Result<Dialer>;

    /// Returns how many times the TLS files have changed; 0 without TLS. A client that then reconnects at its leisure
    /// is not cut off when the servers stop trusting its old certificate.
    fn generation(&self) -> u64;

    /// Returns a channel that connects on first use. The scheme of `endpoint` must be `http`, even with TLS.
    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel;

    /// Like [`DialerExt::connect_lazy`]. While the channel is connected, it holds a strong reference to `counter`.
    fn connect_lazy_counted(&self, endpoint: &Endpoint, counter: Weak<()>) -> Channel;

    /// Like [`DialerExt::connect_lazy`], but connects now.
    async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error>;

    /// Connects to `HOST:PORT` for HTTP/1.
    async fn connect_http(&self, address: &str) -> io::Result<ClientConnection>;

    /// Connects to `HOST:PORT` for raft messages.
    async fn connect_raft(&self, address: &str) -> io::Result<ClientConnection>;

    /// Returns when the certificate of the server at `address` expires.
    async fn server_expiry_s(&self, address: &str) -> Option<u64>;

    /// Returns the hosts that the certificate of the server at `address` names.
    async fn server_hosts(&self, address: &str) -> Option<Vec<String>>;

    /// Reports whether TLS clients can name their etcd tenant at this node. Returns `None` without TLS.
    fn etcd_tls_report(&self) -> Option<EtcdTlsReport>;
}

impl DialerExt for Dialer {
    fn from_config(config: &SecurityConfig) -> Result<Dialer> {
        let counters = Arc::new(SecurityCounters::without_log());
        let credentials = Credentials::open(config, None, counters)?;
        Ok(Dialer { credentials: Some(credentials), ..Dialer::default() })
    }

    fn generation(&self) -> u64 {
        self.credentials
            .as_ref()
            .map_or(0, |credentials| credentials.counters.reloads.load(Ordering::Relaxed))
    }

    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        self.connect_lazy_counted(endpoint, Weak::new())
    }

    fn connect_lazy_counted(&self, endpoint: &Endpoint, counter: Weak<()>) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector(counter))
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        endpoint.connect_with_connector(self.connector(Weak::new())).await
    }

    async fn connect_http(&self, address: &str) -> io::Result<ClientConnection> {
        self.open(address, Protocol::Http1).await
    }

    async fn connect_raft(&self, address: &str) -> io::Result<ClientConnection> {
        self.open(address, Protocol::Raft).await
    }

    async fn server_expiry_s(&self, address: &str) -> Option<u64> {
        Some(validity_of(&self.server_certificate(address).await?).expiry_s)
    }

    async fn server_hosts(&self, address: &str) -> Option<Vec<String>> {
        let certificate =
            timeout(CONNECT_TIMEOUT, self.server_certificate(address)).await.ok()??;
        Some(hosts_of(&parse_certificate(&certificate)?))
    }

    fn etcd_tls_report(&self) -> Option<EtcdTlsReport> {
        let credentials = self.credentials.as_ref()?;
        let hosts = hosts_of(&parse_certificate(credentials.current().own_chain.first()?)?);
        let tenants: BTreeSet<_> =
            hosts.iter().filter_map(|host| parse_tenant_host(host)).collect();
        Some(EtcdTlsReport {
            named_tenants: tenants.into_iter().collect(),
            has_refused_unnamed_client: credentials
                .counters
                .has_recent_refusal(RefusalReason::NoTenant),
        })
    }
}

/// Tries the addresses of a host in turn, and returns the last error if none accepts.
pub(crate) async fn connect(
    address: impl ToSocketAddrs,
    protocol: Protocol,
) -> io::Result<TcpStream> {
    let mut addresses = lookup_host(address).await?.peekable();
    let mut last_error = io::Error::other("the host has no address");

    while let Some(address) = addresses.next() {
        let limit = if addresses.peek().is_some() { ADDRESS_TIMEOUT } else { Duration::MAX };
        match timeout(limit, open_socket(address, protocol)).await {
            Ok(Ok(socket)) => {
                socket.set_nodelay(true)?;
                return Ok(socket);
            }
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = elapsed.into(),
        }
    }
    Err(last_error)
}

/// Connects to one address, with the socket options for `protocol`.
async fn open_socket(address: SocketAddr, protocol: Protocol) -> io::Result<TcpStream> {
    if protocol != Protocol::Http2 {
        return TcpStream::connect(address).await;
    }

    // tokio cannot set this option, but the connector that tonic uses by default can.
    let mut connector = HttpConnector::new();
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));

    let uri: Uri = format!("http://{address}").parse().map_err(io::Error::other)?;
    connector.call(uri).await.map(TokioIo::into_inner).map_err(|error| {
        // The operating system's error says more than the connector's wrapper.
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        match cause.and_then(io::Error::raw_os_error) {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::other(error),
        }
    })
}

/// Connects to `HOST:PORT` with TLS. Returns the stream, and the name for which the server was verified.
async fn tls_handshake(
    config: Arc<rustls::ClientConfig>,
    address: &str,
    protocol: Protocol,
    counters: &SecurityCounters,
) -> io::Result<(TlsStream<TcpStream>, ServerName<'static>)> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    // All names below `localhost` are the loopback (RFC 6761), but not every resolver knows that.
    let target = match host.strip_suffix("localhost") {
        Some(labels) if labels.ends_with('.') => address.strip_prefix(labels).unwrap_or(address),
        _ => address,
    };
    let socket = connect(target, protocol).await?;

    let error = match TlsConnector::from(config).connect(name.clone(), socket).await {
        Ok(stream) => return Ok((stream, name)),
        Err(error) => error,
    };

    let message = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(invalid @ rustls::Error::InvalidCertificate(_)) => {
            let (_, explanation) = explain_tls_error(invalid);
            let message = format!("the server is not trusted: {explanation}");
            counters.record_dial_failure(address.to_string(), message.clone());
            message
        }
        _ => format!("no TLS handshake ({error}); does the server have certificates?"),
    };
    Err(io::Error::other(message))
}
