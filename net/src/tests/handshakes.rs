//! The conditions on certificates, at both ends. Each has a case in which it alone refuses.

use std::sync::atomic::Ordering;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ALL_VERSIONS, ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::authority::{ADMIN, CLIENT, DAY_S};
use crate::tls_context::{PresentedChain, TlsContext, TlsFiles};

impl TlsSetup {
    fn certificate(&self, holder: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(self.certs.cert(holder)).unwrap()
    }

    fn trust(&self) -> TlsContext {
        TlsContext::new(TlsFiles::read(&self.config).unwrap(), &self.config).unwrap()
    }

    /// Returns a client that may do what a [`Dialer`] does not: resume sessions, show no certificate, or show the
    /// certificate of one holder and sign with the key of another.
    fn client(
        &self,
        version: &'static SupportedProtocolVersion,
        holders: Option<(&str, &str)>,
    ) -> TlsConnector {
        let provider = self.trust().server_config.crypto_provider().clone();
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate("ca")).unwrap();
        let builder = ClientConfig::builder_with_provider(provider.clone());
        let builder = builder.with_protocol_versions(&[version]).unwrap();
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        if let Some((shown, signer)) = holders {
            let key = PrivateKeyDer::from_pem_file(self.certs.key(signer)).unwrap();
            let key = provider.key_provider.load_private_key(key).unwrap();
            let both = CertifiedKey::new(vec![self.certificate(shown)], key);
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(both));
        }
        Arc::new(config).into()
    }
}

/// Shakes hands, and reads a byte, before which any session tickets arrive.
async fn handshake(client: &TlsConnector, address: &str) -> io::Result<Option<HandshakeKind>> {
    let socket = TcpStream::connect(address).await?;
    let mut stream = client.connect("localhost".try_into().unwrap(), socket).await?;
    stream.read_u8().await?;
    Ok(stream.get_ref().1.handshake_kind())
}

#[tokio::test]
async fn a_certificate_with_one_flaw_is_refused_for_that_flaw() {
    let setup = TlsSetup::new();
    let other = TlsSetup::new();
    let good = CertSubject::client(CLIENT.common_name, 1);
    let tomorrow = now_s() + DAY_S;

    let flawed = [
        ("expired", CertSubject { valid_s: 1..2, ..good.clone() }),
        ("not-yet-valid", CertSubject { valid_s: tomorrow..tomorrow + 1, ..good.clone() }),
        ("usage", CertSubject { is_client: false, hosts: vec!["a".into()], ..good.clone() }),
        ("name", CertSubject { name: "stranger".into(), ..good.clone() }),
        ("revoked", good),
    ];
    for (reason, subject) in flawed.iter() {
        setup.authority.issue(reason, subject).unwrap();
    }
    setup.authority.revoke(&setup.certs.cert("revoked")).unwrap();

    let mut dialers = Vec::from(flawed.map(|(reason, _)| (reason, setup.dialer(reason))));
    let cert = other.certs.cert("client");
    let key = other.certs.key("client");
    dialers.push(("authority", Dialer::with_files(setup.certs.ca(), cert, key).unwrap()));

    let mut port = setup.port().await;
    for (reason, dialer) in dialers {
        port.assert_refuses(&dialer).await;
        assert_eq!(reading(&port.security, reason), 1, "{reason}");
    }

    port.pair(&setup.dialer("client")).await;
}

#[tokio::test]
async fn a_plain_connection_is_refused_if_tls_is_required() {
    let mut port = TlsSetup::new().port().await;
    let mut plain = TcpStream::connect(&port.address).await.unwrap();
    plain.write_all(b"GET").await.unwrap();
    let mut response = String::new();
    port.refusing(plain.read_to_string(&mut response)).await.unwrap();
    assert!(response.contains("needs TLS"), "{response}");
}

#[tokio::test]
async fn a_client_needs_a_certificate_and_its_key_in_each_version_of_tls() {
    let setup = TlsSetup::new();
    for version in ALL_VERSIONS {
        let mut port = setup.port().await;
        let address = port.address.clone();

        for (holders, reason) in
            [(None, "no-certificate"), (Some(("admin", "client")), "authority")]
        {
            assert!(
                port.refusing(handshake(&setup.client(version, holders), &address)).await.is_err()
            );
            assert_eq!(reading(&port.security, reason), 1, "{version:?}: {reason}");
        }
    }
}

#[tokio::test]
async fn a_server_resumes_no_session() {
    let setup = TlsSetup::new();
    let Port { mut incoming, address, .. } = setup.port().await;
    for version in ALL_VERSIONS {
        let client = setup.client(version, Some(("client", "client")));
        for _ in 0..2 {
            let serve =
                async { incoming.next().await.unwrap().unwrap().write_u8(0).await.unwrap() };
            let (kind, ()) = tokio::join!(handshake(&client, &address), serve);
            assert_eq!(kind.unwrap(), Some(HandshakeKind::Full), "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_dialer_resumes_no_session() {
    let trust = TlsSetup::new().trust();
    let mut willing = (*trust.server_config).clone();
    willing.session_storage = rustls::server::ServerSessionMemoryCache::new(16);
    willing.send_tls13_tickets = 1;

    let server = TlsAcceptor::from(Arc::new(willing));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let client = TlsConnector::from(trust.client_config(Protocol::Http1));

    for _ in 0..2 {
        let serve = async { server.accept(listener.accept().await?.0).await?.write_u8(0).await };
        let (kind, ()) = tokio::try_join!(handshake(&client, &address), serve).unwrap();
        assert_eq!(kind, Some(HandshakeKind::Full));
    }
}

#[tokio::test]
async fn a_node_neither_starts_as_an_admin_nor_dials_one() {
    let mut setup = TlsSetup::new();
    let node = setup.open().unwrap().dialer();

    let admin = CertSubject {
        hosts: vec!["127.0.0.1".into()],
        ..CertSubject::client(ADMIN.common_name, 1)
    };
    setup.authority.issue(NODE.file_stem, &admin).unwrap();
    assert!(setup.open().err().unwrap().to_string().contains("security.node-names"));

    setup.config.node_names.push(ADMIN.common_name.into());
    let Port { incoming, address, .. } = setup.port().await;
    let refusal = tokio::select! {
        dialled = node.connect_raft(&address) => dialled.err().unwrap().to_string(),
        _ = incoming.count() => unreachable!(),
    };
    assert!(refusal.contains("lacks the role node"), "{refusal}");
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_cannot_serve_its_host() {
    let setup = TlsSetup::new();
    let open =
        |host: &str| Security::open(&setup.config, &[host.into()], Logger::root(Discard, o!()));
    assert!(open("localhost").is_ok());
    assert!(open("elsewhere").err().unwrap().to_string().contains("host elsewhere"));
    setup.authority.issue(NODE.file_stem, &CertSubject::client(NODE.common_name, 1)).unwrap();
    assert!(setup.open().err().unwrap().to_string().contains("serverAuth"));
}

#[tokio::test]
async fn nothing_more_is_read_from_a_peer_whose_authority_is_removed() {
    let setup = TlsSetup::new();
    let old = TlsSetup::new();
    let authorities = [&setup, &old].map(|setup| std::fs::read(setup.certs.ca()).unwrap());
    std::fs::write(setup.certs.ca(), authorities.concat()).unwrap();
    std::fs::write(old.certs.ca(), authorities.concat()).unwrap();
    let mut port = setup.port().await;
    let (mut client, mut server) = port.pair(&old.dialer("client")).await;
    client.write_all(b"A").await.unwrap();
    std::fs::write(setup.certs.ca(), &authorities[0]).unwrap();
    reload(&port.security);
    assert!(server.read_u8().await.unwrap_err().to_string().contains("no longer trusted"));
}

#[test]
fn a_revocation_during_the_handshake_is_not_missed() {
    let setup = TlsSetup::new();
    let credentials = setup.open().unwrap().0.credentials.clone().unwrap();
    let used = credentials.current();

    setup.authority.revoke(&setup.certs.cert("client")).unwrap();
    credentials.reload();

    let is_lost = |holder| {
        let shown = PresentedChain {
            chain: vec![setup.certificate(holder)],
            server_name: None,
            verified_at: UnixTime::now(),
        };
        credentials
            .register_connection(shown, ([127, 0, 0, 1], 1).into(), &used)
            .is_revoked
            .load(Ordering::SeqCst)
    };

    assert_eq!(["client", "admin"].map(is_lost), [true, false]);
}
