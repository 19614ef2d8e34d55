//! The dialling end of every connection, for nodes, the command line and the client library.
//!
//! With TLS, the server's certificate must name the host that was dialled. A node also demands the role `is_node` of it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::{ServerName, UnixTime};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::Service;

use crate::Result;
use crate::cert_directory::CertDirectory;
use crate::certificates::validity_of;
use crate::client_connection::ClientConnection;
use crate::config::SecurityConfig;
use crate::counters::SecurityCounters;
use crate::credentials::{Credentials, PeerTrust};
use crate::diagnosis::explain_tls_error;
use crate::protocol::{ALPN_IMPERSONATION, Protocol};
use crate::tls_context::PresentedChain;
use crate::validity::ChainValidity;

/// How long one of several addresses may take, so that a dead one leaves time for the others.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// Opens connections. The default opens plain ones. One with TLS notices when its files change. Cheap to clone.
#[derive(Clone, Default)]
pub struct Dialer(
    pub(crate) Option<Arc<Credentials>>,
    /// Whether the server must know `impersonation`.
    pub(crate) bool,
);

impl Dialer {
    /// Dials TLS with these PEM files: the authorities, the client's certificate, and its key.
    pub fn with_files(
        ca: impl AsRef<Path>,
        cert: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Dialer> {
        let [ca_path, cert_path, key_path] =
            [ca.as_ref(), cert.as_ref(), key.as_ref()].map(|path| path.display().to_string());
        Dialer::from_config(&SecurityConfig {
            ca_path,
            cert_path,
            key_path,
            ..SecurityConfig::default()
        })
    }

    /// Dials TLS without a client certificate, trusting the authorities in this PEM file. Skerry's own ports refuse
    /// such a client; an etcd, or a proxy, may accept it.
    pub fn with_authority(ca: impl AsRef<Path>) -> Result<Dialer> {
        let ca_path = ca.as_ref().display().to_string();
        Dialer::from_config(&SecurityConfig { ca_path, ..SecurityConfig::default() })
    }

    /// Dials TLS with the `ca.crt` of a folder, and the first of `admin`, `client`, `metrics` and `tls` whose `.key`
    /// is there, with its `.crt`.
    pub fn with_folder(path: impl AsRef<Path>) -> Result<Dialer> {
        let mut config = SecurityConfig::default();
        config.use_client_cert_directory(&CertDirectory::new(path.as_ref()))?;
        Dialer::from_config(&config)
    }

    pub fn is_tls(&self) -> bool {
        self.0.is_some()
    }

    fn connector(
        &self,
    ) -> impl Service<Uri, Response = TokioIo<ClientConnection>, Error = io::Error, Future: Send> + use<>
    {
        let dialer = self.clone();
        tower::service_fn(move |uri: Uri| {
            let dialer = dialer.clone();
            let address = uri.authority().map(ToString::to_string);
            async move {
                dialer.open(&address.unwrap_or_default(), Protocol::Http2).await.map(TokioIo::new)
            }
        })
    }

    /// Returns the validity of the own certificate and of its authorities, or `None` without a certificate.
    pub fn validity(&self) -> Option<ChainValidity> {
        self.0.as_ref()?.current().validity()
    }

    /// Fails if every server would refuse the own certificate now, for its dates or its usage.
    pub fn check_certificate(&self) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |credentials| credentials.current().check_as_client())
    }

    /// Returns the servers to which a connection has lately failed because of a certificate, each with the reason.
    /// With TLS 1.3 a server's refusal arrives after the handshake, so the failed call may not show it.
    pub fn recent_refusals(&self) -> BTreeMap<String, String> {
        self.0.as_ref().map(|credentials| credentials.counters.dial_failures()).unwrap_or_default()
    }

    /// Returns why changed TLS files are not in use.
    pub fn reload_error(&self) -> Option<String> {
        self.0.as_ref()?.reload_error()
    }

    async fn open(&self, address: &str, protocol: Protocol) -> io::Result<ClientConnection> {
        let Some(credentials) = &self.0 else {
            return Ok(ClientConnection::new(Box::new(connect(address).await?), protocol, None));
        };
        credentials.ensure_reload_task();
        let trust = credentials.current();
        let mut config = trust.client_config(protocol);
        if self.1 && protocol == Protocol::Http2 {
            Arc::make_mut(&mut config).alpn_protocols = vec![ALPN_IMPERSONATION.into()];
        }
        let (stream, name) = tls_handshake(config, address, &credentials.counters).await?;
        let (socket, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let shown = PresentedChain { chain, server_name: Some(name), verified_at: UnixTime::now() };

        let is_node = |leaf| trust.roles(leaf).is_ok_and(|(_, roles)| roles.is_node);
        let standing = if credentials.node_hosts.is_none() {
            // A client keeps its connections when its files change, so it does not enrol them.
            PeerTrust::new(shown, socket.peer_addr()?, credentials.counters.clone())
        } else if shown.chain.first().is_some_and(is_node) {
            credentials.register_connection(shown, socket.peer_addr()?, &trust)
        } else {
            let sentence = "the server's certificate lacks the role node";
            credentials.counters.record_dial_failure(address.to_string(), sentence.to_string());
            return Err(io::Error::other(sentence));
        };
        Ok(ClientConnection::new(Box::new(stream), protocol, Some(standing)))
    }
}

/// Opens connections with a [`Dialer`]. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait DialerExt {
    /// Dials TLS with the files that `config` names.
    fn from_config(config: &SecurityConfig) -> Result<Dialer>;

    /// Returns how often the files have changed. A client that then reconnects at its leisure is not cut off when the
    /// servers stop trusting its old certificate.
    fn generation(&self) -> u64;

    /// Returns a channel that connects on first use. The scheme of `endpoint` is `connect_http` in either case.
    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel;

    /// Like [`DialerExt::connect_lazy`], but connects now.
    async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error>;

    /// Connects to `HOST:PORT` for HTTP/1.
    async fn connect_http(&self, address: &str) -> io::Result<ClientConnection>;

    /// Connects to `HOST:PORT` for raft messages.
    async fn connect_raft(&self, address: &str) -> io::Result<ClientConnection>;

    /// Returns when the certificate of the server at `address` expires.
    async fn server_expiry_s(&self, address: &str) -> Option<u64>;
}

impl DialerExt for Dialer {
    fn from_config(config: &SecurityConfig) -> Result<Dialer> {
        let counters = Arc::new(SecurityCounters::without_log());
        Ok(Dialer(Some(Credentials::open(config, None, counters)?), false))
    }

    fn generation(&self) -> u64 {
        self.0.as_ref().map_or(0, |it| it.counters.reloads.load(Ordering::Relaxed))
    }

    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector())
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        endpoint.connect_with_connector(self.connector()).await
    }

    async fn connect_http(&self, address: &str) -> io::Result<ClientConnection> {
        self.open(address, Protocol::Http1).await
    }

    async fn connect_raft(&self, address: &str) -> io::Result<ClientConnection> {
        self.open(address, Protocol::Raft).await
    }

    async fn server_expiry_s(&self, address: &str) -> Option<u64> {
        let credentials = self.0.as_ref()?;
        let config = credentials.current().client_config(Protocol::Http1);
        let stream = tls_handshake(config, address, &credentials.counters).await.ok()?.0;
        Some(validity_of(stream.get_ref().1.peer_certificates()?.first()?).expiry_s)
    }
}

/// Tries the addresses of a host in turn, and returns the last error if none accepts.
pub(crate) async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut addresses = lookup_host(address).await?.peekable();
    let mut connected = Err(io::Error::other("the host has no address"));
    while connected.is_err()
        && let Some(address) = addresses.next()
    {
        let limit = if addresses.peek().is_some() { ADDRESS_TIMEOUT } else { Duration::MAX };
        connected = timeout(limit, TcpStream::connect(address))
            .await
            .unwrap_or_else(|late| Err(late.into()));
    }
    connected.and_then(|socket| socket.set_nodelay(true).map(|()| socket))
}

async fn tls_handshake(
    config: Arc<rustls::ClientConfig>,
    address: &str,
    counters: &SecurityCounters,
) -> io::Result<(TlsStream<TcpStream>, ServerName<'static>)> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    let socket = connect(address).await?;
    let stream =
        TlsConnector::from(config).connect(name.clone(), socket).await.map_err(|error| {
            io::Error::other(match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(invalid @ rustls::Error::InvalidCertificate(_)) => {
                    let sentence =
                        format!("the server is not trusted: {}", explain_tls_error(invalid).1);
                    counters.record_dial_failure(address.to_string(), sentence.clone());
                    sentence
                }
                Some(rustls::Error::AlertReceived(
                    rustls::AlertDescription::NoApplicationProtocol,
                )) => "the server runs an older version; finish the upgrade".to_string(),
                _ => format!("no TLS handshake ({error}); does the server have certificates?"),
            })
        })?;
    Ok((stream, name))
}
