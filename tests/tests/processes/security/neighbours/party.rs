//! The clients of victims and attackers. Unlike other clients, they never reconnect and can choose their address.

use std::error::Error as _;
use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::Arc;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use skerry_net::authority::CertDirectory;
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::watch_client::WatchClient;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Result, Status, Streaming};

/// The password of every user.
pub(super) const PASSWORD: &str = "secret";

/// Somebody who connects to one port.
#[derive(Clone)]
pub(super) struct Party {
    pub(super) port: SocketAddr,
    /// The last byte of the loopback address that it connects from.
    pub(super) host: u8,
    pub(super) server_name: String,
    pub(super) tls: Arc<ClientConfig>,
    /// Its token for etcd's API, or empty.
    pub(super) token: String,
    pub(super) accepts_responses: bool,
}

/// Once this connection is closed, every call on it fails.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    pub(super) token: String,
    pub(super) _socket: Arc<ClosingSocket>,
}

/// Ends a connection when it is dropped. A channel would keep it for as long as a request is half sent.
pub(super) struct ClosingSocket(TcpStream);

impl Drop for ClosingSocket {
    fn drop(&mut self) {
        // The server may have closed it already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Returns settings that trust the `cluster`, and present the `certificate` of an issuer's holder.
pub(super) fn tls_config(
    cluster: &CertDirectory,
    certificate: Option<(&CertDirectory, &str)>,
) -> Arc<ClientConfig> {
    let read = |path| CertificateDer::from_pem_file(path).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(read(cluster.ca())).expect("an authority");

    #[allow(deprecated, reason = "the servers use the same provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("a version").with_root_certificates(roots);
    let mut config = match certificate {
        None => builder.with_no_client_auth(),
        Some((issuer, holder)) => {
            let key = PrivateKeyDer::from_pem_file(issuer.key(holder)).expect("a key");
            builder.with_client_auth_cert(vec![read(issuer.cert(holder))], key).expect("a pair")
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

/// Whether a call has failed in the transport, and not by the server's answer.
pub(super) fn is_disconnection(status: &Status) -> bool {
    status.source().is_some()
}

/// Waits for the next response of a stream that should not end.
pub(super) async fn next<T>(responses: &mut Streaming<T>) -> Result<T> {
    responses.message().await?.ok_or_else(|| Status::aborted("the stream has ended"))
}

impl Party {
    pub(super) fn at(&self, port: SocketAddr) -> Party {
        Party { port, ..self.clone() }
    }

    pub(super) async fn connect(&self) -> Result<Connection> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, self.host], 0).into())?;
        socket.set_nodelay(true)?;
        let socket = socket.connect(self.port).await?;
        let closing = ClosingSocket(socket.as_fd().try_clone_to_owned()?.into());
        let name = ServerName::try_from(self.server_name.clone()).expect("a host name");
        let stream = TlsConnector::from(self.tls.clone()).connect(name, socket).await?;

        // The channel gets this one stream, and an error when it tries to reconnect.
        let mut stream = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_| {
            std::future::ready(stream.take().ok_or(std::io::Error::from(ErrorKind::NotConnected)))
        });
        let endpoint = Endpoint::from_shared(format!("http://{}", self.server_name))
            .expect("a host name")
            .initial_stream_window_size((!self.accepts_responses).then_some(0));
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| Status::from_error(error.into()))?;
        Ok(Connection { channel, token: self.token.clone(), _socket: Arc::new(closing) })
    }
}

impl Connection {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if !self.token.is_empty() {
            request.metadata_mut().insert("token", self.token.parse().expect("it is printable"));
        }
        request
    }

    pub(super) fn kv(&self) -> KvClient {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn tikv(&self) -> TikvClient {
        TikvClient::new(self.channel.clone())
    }

    pub(super) fn pd(&self) -> PdClient {
        PdClient::new(self.channel.clone())
    }

    pub(super) fn auth(&self) -> AuthClient {
        AuthClient::new(self.channel.clone())
    }

    pub(super) fn leases(&self) -> LeaseClient {
        LeaseClient::new(self.channel.clone())
    }

    /// Returns a token.
    pub(super) async fn log_in(&self, user: &str, password: &str) -> Result<String> {
        let login = AuthenticateRequest { name: user.into(), password: password.into() };
        Ok(self.auth().authenticate(login).await?.into_inner().token)
    }

    pub(super) async fn put(&self, key: &str, value: Bytes, lease: i64) -> Result<()> {
        let put = PutRequest { key: key.to_string().into(), value, lease, ..Default::default() };
        self.kv().put(self.request(put)).await.map(drop)
    }

    /// Returns the keys that begin with `prefix`, each with its value and its lease.
    pub(super) async fn get(&self, prefix: &str) -> Result<Vec<(Bytes, Bytes, i64)>> {
        let (key, range_end) = prefix_range(prefix);
        let range = RangeRequest { key, range_end, ..Default::default() };
        let pairs = self.kv().range(self.request(range)).await?.into_inner().kvs;
        Ok(pairs.into_iter().map(|pair| (pair.key, pair.value, pair.lease)).collect())
    }

    /// Returns the id of a new lease.
    pub(super) async fn grant(&self, ttl: i64) -> Result<i64> {
        let grant = self.request(LeaseGrantRequest { ttl, id: 0 });
        Ok(self.leases().lease_grant(grant).await?.into_inner().id)
    }

    pub(super) async fn revoke(&self, id: i64) -> Result<()> {
        self.leases().lease_revoke(self.request(LeaseRevokeRequest { id })).await.map(drop)
    }

    /// Opens a stream with `count` watchers of `prefix`, and waits until they are created.
    pub(super) async fn watch(
        &self,
        prefix: &str,
        count: usize,
    ) -> Result<Streaming<WatchResponse>> {
        let (key, range_end) = prefix_range(prefix);
        let create = WatchCreateRequest { key, range_end, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter(vec![create; count]);
        let mut client = WatchClient::new(self.channel.clone());
        let mut responses = client.watch(self.request(requests)).await?.into_inner();

        for _ in 0..count {
            let created = next(&mut responses).await?;
            if created.canceled {
                return Err(Status::resource_exhausted(created.cancel_reason));
            }
        }
        Ok(responses)
    }
}

pub(super) fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    (prefix.to_string().into(), format!("{prefix}~").into())
}
