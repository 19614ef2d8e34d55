//! Both ends over real sockets, without HTTP. `tests/tests/processes/security/mod.rs` has whole clusters.

mod audit;
mod channels;
mod etcd_port;
mod handshakes;
mod impersonation;
mod own_authority;
mod patterns;
mod rights;
mod role_reloads;

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{FutureExt, Stream, StreamExt};
use slog::{Discard, Logger, o};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::authority::{Authority, CertDirectory, CertSubject, NODE};
use crate::calls::Access;
use crate::roles::{CertNames, Roles};

struct TlsSetup {
    certs: CertDirectory,
    authority: Authority,
    config: SecurityConfig,
    _directory: tempfile::TempDir,
}

impl TlsSetup {
    fn new() -> TlsSetup {
        let directory = tempfile::tempdir().unwrap();
        let certs = CertDirectory::new(&directory.path().join("certs"));
        let authority = Authority::open_or_create(&certs).unwrap();
        authority.issue_roles(&[], 10).unwrap();
        // Tests reload by hand.
        let mut config = SecurityConfig { reload_interval_ms: u32::MAX, ..Default::default() };
        config.use_cert_directory(&certs, NODE.file_stem);
        TlsSetup { certs, authority, config, _directory: directory }
    }

    fn open(&self) -> Result<Security> {
        Security::open(&self.config, &[], Logger::root(Discard, o!()))
    }

    fn dialer(&self, holder: &str) -> Dialer {
        let TlsSetup { certs, .. } = self;
        Dialer::with_files(certs.ca(), certs.cert(holder), certs.key(holder)).unwrap()
    }

    async fn port(&self) -> Port {
        let security = self.open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        Port { incoming: Box::pin(security.accept(listener)), security, address }
    }
}

struct Port {
    security: Security,
    address: String,
    incoming: Pin<Box<dyn Stream<Item = io::Result<Connection>>>>,
}

impl Port {
    /// Returns the client's end and the server's.
    async fn pair(&mut self, dialer: &Dialer) -> (ClientConnection, Connection) {
        let dial = async {
            let mut client = dialer.connect_http(&self.address).await.unwrap();
            client.write_all(b"G").await.unwrap();
            client
        };
        let (client, server) = tokio::join!(dial, self.incoming.next());
        let mut server = server.unwrap().unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'G');
        (client, server)
    }

    /// Runs the acceptor, which must let nothing in, until `work` is done.
    async fn refusing<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            _ = self.incoming.next() => panic!("it was let in"),
        }
    }

    async fn assert_refuses(&mut self, dialer: &Dialer) {
        let address = self.address.clone();
        let response = self.refusing(async {
            let mut client = dialer.connect_http(&address).await?;
            client.write_all(b"G").await?;
            client.read_u8().await
        });
        assert!(response.await.is_err());
    }
}

fn reading(security: &Security, label: &str) -> u64 {
    crate::counters::metric_value(&security.metrics(), label)
}

fn reload(security: &Security) {
    security.0.credentials.as_ref().unwrap().reload();
}

#[test]
fn the_keys_of_an_authority_and_of_its_holders_are_p256() {
    let setup = TlsSetup::new();
    for path in [setup.certs.authority().key("ca"), setup.certs.key(NODE.file_stem)] {
        let key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

#[test]
fn names_are_compared_whole_and_the_lists_of_tikv_only_narrow() {
    let may = |config: &SecurityConfig, common: &str, alternative: &str, access| {
        let names =
            CertNames { common: vec![common.into()], alternative: vec![alternative.into()] };
        Roles::from_names(&names, config).is_some_and(|roles| roles.allows(access))
    };

    let mut config = SecurityConfig::default();
    assert!(may(&config, "skerry-admin", "x", Access::Admin));
    assert!(may(&config, "x", "skerry-admin", Access::Client));
    assert!(!may(&config, "skerry-admin", "x", Access::Node));
    assert!(!may(&config, "skerry-metrics", "x", Access::Client));
    assert!(!may(&config, "skerry-client", "x", Access::Metrics));

    for near in ["not-skerry-admin", "skerry-admin2", "skerry", "Skerry-Admin", ""] {
        assert!(!may(&config, near, near, Access::Any), "{near}");
    }

    config.cert_allowed_cn = vec!["skerry-client".into(), "roleless".into()];
    assert!(may(&config, "skerry-client", "x", Access::Client));
    assert!(!may(&config, "skerry-admin", "skerry-client", Access::Any));
    assert!(!may(&config, "roleless", "x", Access::Any));
}

#[test]
fn an_incomplete_tls_configuration_is_refused() {
    assert_eq!(SecurityConfig::default().problems(), [""; 0]);
    let halves = [
        SecurityConfig { ca_path: "ca".into(), ..Default::default() },
        SecurityConfig { mode: TlsMode::Prefer, ..Default::default() },
        SecurityConfig { cert_allowed_cn: vec!["a".into()], ..Default::default() },
    ];
    for half in halves {
        assert!(half.problems().concat().contains("security.cert-path is empty"), "{half:?}");
    }
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_other_nodes_would_refuse() {
    let setup = TlsSetup::new();
    let good =
        CertSubject { hosts: vec!["localhost".into()], ..CertSubject::client(NODE.common_name, 1) };
    let cases = [
        (CertSubject { is_client: false, ..good.clone() }, "clientAuth"),
        (CertSubject { valid_s: 1..2, ..good.clone() }, "has expired"),
        (CertSubject { name: "tikv".into(), ..good.clone() }, "\"tikv\" to security.node-names"),
    ];

    for (subject, words) in cases {
        setup.authority.issue(NODE.file_stem, &subject).unwrap();
        let refusal = setup.open().err().unwrap().to_string();
        assert!(refusal.contains(words) && refusal.contains("node.crt"), "{refusal}");
    }

    setup.authority.issue(NODE.file_stem, &good).unwrap();
    assert!(setup.open().is_ok());
}

#[tokio::test]
async fn files_that_cannot_be_used_leave_the_old_ones_in_use() {
    let setup = TlsSetup::new();
    let mut port = setup.port().await;
    let before = reading(&port.security, "own");
    std::fs::copy(setup.certs.key("client"), setup.certs.key("node")).unwrap();
    reload(&port.security);
    assert_eq!(reading(&port.security, "failed"), 0, "the certificate may be about to follow");
    for _ in 0..3 {
        reload(&port.security);
    }
    assert_eq!(reading(&port.security, "failed"), 1);
    port.pair(&setup.dialer("client")).await;

    setup.authority.issue_roles(&[], 20).unwrap();
    reload(&port.security);
    let after = reading(&port.security, "own");
    assert!(after > before);
    let dialer = setup.dialer("client");
    let address = port.address.clone();
    let (shown, _) = tokio::join!(dialer.server_expiry_s(&address), port.incoming.next());
    assert_eq!(shown, Some(after));
}

#[tokio::test]
async fn revoking_cuts_open_connections_in_both_directions_and_no_others() {
    let setup = TlsSetup::new();
    let mut port = setup.port().await;
    let (_revoked, mut of_revoked) = port.pair(&setup.dialer("client")).await;
    let (mut admin, mut of_admin) = port.pair(&setup.dialer("admin")).await;
    setup.authority.revoke(&setup.certs.cert("client")).unwrap();
    // The reader waits already, and must be woken.
    let (read, ()) = tokio::join!(biased; of_revoked.read_u8(), async { reload(&port.security) });
    assert!(read.is_err() && of_revoked.write_all(b"secret").await.is_err());
    port.assert_refuses(&setup.dialer("client")).await;
    admin.write_all(b"A").await.unwrap();
    assert_eq!(of_admin.read_u8().await.unwrap(), b'A');

    // Another node has dialled this one, whose key is then stolen.
    let stolen = setup.certs.cert("stolen");
    std::fs::copy(setup.certs.cert("node"), &stolen).unwrap();
    setup.authority.issue_roles(&[], 10).unwrap();
    let other = setup.open().unwrap();
    let (mut outbound, _inbound) = port.pair(&other.dialer()).await;
    setup.authority.revoke(&stolen).unwrap();
    reload(&other);
    assert!(outbound.write_all(b"entries").await.is_err());
    port.assert_refuses(&other.dialer()).await;
}

#[tokio::test]
async fn a_dialer_verifies_the_host_and_a_node_requires_the_node_role() {
    let mut setup = TlsSetup::new();
    let other = TlsSetup::new();
    let node = setup.open().unwrap();
    setup.config.node_names = vec!["web".into()];
    setup.config.client_names.push(NODE.common_name.into());

    let web =
        |host: &str| CertSubject { hosts: vec![host.into()], ..CertSubject::client("web", 1) };
    let cases = [
        ("127.0.0.1", node.dialer(), "lacks the role node"),
        ("elsewhere", setup.dialer("client"), "not valid for name"),
        ("127.0.0.1", other.dialer("client"), "no trusted authority"),
    ];

    for (host, dialer, words) in cases {
        setup.authority.issue(NODE.file_stem, &web(host)).unwrap();
        let Port { incoming, address, .. } = setup.port().await;
        let refusal = tokio::select! {
            dialled = dialer.connect_http(&address) => dialled.err().unwrap().to_string(),
            _ = incoming.count() => unreachable!(),
        };
        assert!(refusal.contains(words), "{refusal}");
    }
}

#[tokio::test]
async fn a_full_port_still_takes_nodes_and_a_closed_connection_makes_space() {
    for (in_all, per_address) in [(2, 100), (100, 2)] {
        let mut setup = TlsSetup::new();
        setup.config.mode = TlsMode::Prefer;
        setup.config.connections_max = in_all;
        setup.config.connections_per_address_max = per_address;

        let mut port = setup.port().await;
        let plain = Dialer::default();

        let held = (port.pair(&plain).await, port.pair(&setup.dialer("client")).await);
        port.assert_refuses(&plain).await;
        port.assert_refuses(&setup.dialer("admin")).await;
        assert_eq!(reading(&port.security, "too-many"), 2);
        port.pair(&setup.dialer("node")).await;

        drop(held);
        port.pair(&plain).await;
    }
}

#[tokio::test]
async fn a_peer_that_does_not_send_or_does_not_read_is_disconnected() {
    let mut setup = TlsSetup::new();
    setup.config.mode = TlsMode::Accept;
    (setup.config.handshake_timeout_ms, setup.config.write_timeout_ms) = (2_000, 50);
    let mut port = setup.port().await;

    let mut mute = Vec::new();
    for dialer in [Dialer::default(), setup.dialer("client")] {
        let (_client, mut server) = port.pair(&dialer).await;
        let endless = tokio::io::copy(&mut tokio::io::repeat(0), &mut server).await;
        assert_eq!(endless.unwrap_err().kind(), io::ErrorKind::TimedOut);
        mute.push(port.pair(&dialer).await);
    }

    for (_, server) in &mut mute {
        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
    assert_eq!(["slow-reader", "timeout"].map(|reason| reading(&port.security, reason)), [2, 2]);
}

#[tokio::test]
async fn a_peer_is_cut_off_only_if_one_and_the_same_response_waits_for_long() {
    use tonic::transport::server::Connected as _;
    let mut setup = TlsSetup::new();
    setup.config.handshake_timeout_ms = u32::MAX;
    let mut port = setup.port().await;
    let (_client, mut server) = port.pair(&setup.dialer("client")).await;

    let admission = admission::Admission::new(1 << 10, 1 << 20, "a setting");
    let call = admission
        .admit(server.connect_info().admission_client(), &Default::default(), &Default::default())
        .unwrap();

    tokio::time::pause();
    let mut read = async |seconds| {
        tokio::time::timeout(std::time::Duration::from_secs(seconds), server.read_u8()).await
    };

    for _ in 0..5 {
        let _waiting = call.track_outgoing("response", ());
        assert!(read(50).await.is_err(), "the connection stays");
    }

    let _waiting = call.track_outgoing("response", ());
    assert_eq!(read(121).await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn a_role_that_may_not_use_a_port_is_told_so_and_gets_no_connection() {
    let setup = TlsSetup::new();
    let security = setup.open().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let incoming = Box::pin(security.accept_status(listener));
    let mut port = Port { incoming, security, address: address.clone() };

    let response = port.refusing(async {
        let mut client = setup.dialer("client").connect_http(&address).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    });
    let response = response.await;
    assert!(response.contains("403") && response.contains("lacks the role metrics"), "{response}");
    port.pair(&setup.dialer("metrics")).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_an_identity_is_read_only_a_little_and_not_for_long() {
    let config = SecurityConfig { handshake_timeout_ms: u32::MAX, ..Default::default() };
    let limiter = limits::ConnectionLimiter::for_etcd(&config);
    let open = || {
        let slot =
            limiter.try_acquire([10, 0, 0, 1].into(), limits::Identity::Anonymous, &Arc::default());
        let slot = Arc::new(slot.unwrap());
        let peer = Peer::from_name("skerry-client", &config).unwrap();
        let state = connection::ServerState::new(peer, slot.clone(), &config);
        let (client, server) = tokio::io::duplex(1 << 20);
        (client, Connection::new(Box::new(server), Protocol::Http1, None, state), slot)
    };

    let (_silent_client, mut server, _) = open();
    let mut read = async |seconds| {
        tokio::time::timeout(std::time::Duration::from_secs(seconds), server.read_u8()).await
    };
    assert!(read(29).await.is_err(), "the connection stays");
    assert_eq!(read(2).await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);

    // Reading goes on once the call that waits for its token check is refused, or the peer has logged in.
    for logs_in in [false, true] {
        let (mut client, mut server, slot) = open();
        let pending_call = server.peer().unwrap().admission_client().pending_call_guard();
        client.write_all(&[0; 100 << 10]).await.unwrap();
        server.read_exact(&mut [0; 32 << 10]).await.unwrap();
        let waiting = tokio::time::timeout(std::time::Duration::from_secs(5), server.read_u8());
        assert!(waiting.await.is_err());

        if logs_in {
            slot.assign(1, 0).unwrap();
        } else {
            drop(pending_call);
        }
        server.read_exact(&mut [0; 68 << 10]).await.unwrap();
    }
}

#[tokio::test]
async fn only_http2_connections_hold_their_writes_back() {
    for (protocol, is_held) in
        [(Protocol::Http2, true), (Protocol::Raft, false), (Protocol::Http1, false)]
    {
        let (near, mut far) = tokio::io::duplex(64);
        let mut connection = ClientConnection::new(Box::new(near), protocol, None);
        connection.write_all(b"x").await.unwrap();
        assert_eq!(far.read_u8().now_or_never().is_none(), is_held, "{protocol:?}");
    }
}

#[tokio::test]
async fn a_host_is_reached_at_its_second_address() {
    let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Bound, so that no other test takes the port, but not listening.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addresses = [closed.local_addr().unwrap(), open.local_addr().unwrap()];
    assert_eq!(
        dial::connect(&addresses[..], Protocol::Http2).await.unwrap().peer_addr().unwrap(),
        addresses[1]
    );
    assert!(dial::connect(&addresses[..1], Protocol::Http2).await.is_err());
}

#[test]
fn the_key_of_an_authority_is_never_overwritten() {
    let setup = TlsSetup::new();
    let authority_files = setup.certs.authority();
    let key = std::fs::read(authority_files.key("ca")).unwrap();
    std::fs::remove_file(authority_files.ca()).unwrap();
    std::fs::remove_file(setup.certs.ca()).unwrap();

    assert!(Authority::open_or_create(&setup.certs).is_err());
    assert_eq!(std::fs::read(authority_files.key("ca")).unwrap(), key);
}
