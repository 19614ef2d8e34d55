//! The TLS settings of both ends, built from one reading of the files. `credentials` replaces them as a whole.
//!
//! Sessions are never resumed, because resuming skips the check of the certificate.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    RootCertStore, ServerConfig, SignatureScheme,
};

use crate::certificates::{all_in, earliest_expiry_s, parsed};
use crate::config::SecurityConfig;
use crate::counters::Reason;
use crate::protocol::{ALPN_HTTP2, ALPN_IMPERSONATION, ALPN_RAFT, Protocol};
use crate::roles::{Names, Roles};
use crate::{Error, Result};

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Files {
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
    crl: Vec<u8>,
}

impl Files {
    pub(crate) fn read(config: &SecurityConfig) -> Result<Files> {
        let read = |path: &String| {
            std::fs::read(path).map_err(|error| Error(format!("cannot read {path}: {error}")))
        };
        Ok(Files {
            ca: read(&config.ca_path)?,
            cert: read(&config.cert_path)?,
            key: read(&config.key_path)?,
            crl: if config.crl_path.is_empty() { Vec::new() } else { read(&config.crl_path)? },
        })
    }

    /// Whether both accept the same peers.
    pub(crate) fn trust_the_same(&self, other: &Files) -> bool {
        self.ca == other.ca && self.crl == other.crl
    }
}

pub(crate) struct Trust {
    pub(crate) files: Files,
    pub(crate) accepting: Arc<ServerConfig>,
    /// Names no protocol: see [`Trust::dialing`].
    dialing: ClientConfig,
    pub(crate) own_expiry_s: u64,
    /// The earliest among the authorities.
    pub(crate) authority_expiry_s: u64,
    own: Vec<CertificateDer<'static>>,
    of_clients: Arc<NamedClients>,
    of_servers: Arc<WebPkiServerVerifier>,
}

/// The certificates that a peer showed, and how they were checked.
pub(crate) struct Shown {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// The name that was dialled, or `None` if the peer is the client.
    pub(crate) server: Option<ServerName<'static>>,
    pub(crate) at: UnixTime,
}

impl Trust {
    pub(crate) fn new(files: Files, config: &SecurityConfig) -> Result<Trust> {
        let SecurityConfig { ca_path, cert_path, key_path, .. } = config;
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange; see docs/decisions/dependencies.md"
        )]
        let provider = Arc::new(ring::default_provider());
        let authorities: Vec<CertificateDer> = all_in(&files.ca, ca_path, "certificate")?;
        let own: Vec<CertificateDer> = all_in(&files.cert, cert_path, "certificate")?;
        let key = all_in::<PrivateKeyDer>(&files.key, key_path, "unencrypted key")?.remove(0);
        let (of_clients, of_servers) = verifiers(&authorities, &files.crl, config, &provider)?;
        let mismatch =
            |error| Error(format!("{key_path} cannot be used as the key of {cert_path}: {error}"));
        let mut accepting = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect("ring has TLS 1.2 and 1.3")
            .with_client_cert_verifier(of_clients.clone())
            .with_single_cert(own.clone(), key.clone_key())
            .map_err(mismatch)?;
        accepting.alpn_protocols =
            [ALPN_RAFT, ALPN_IMPERSONATION, ALPN_HTTP2, b"http/1.1", b"http/1.0"]
                .map(Vec::from)
                .into();
        accepting.session_storage = Arc::new(NoServerSessionStorage {});
        accepting.send_tls13_tickets = 0;
        let mut dialing = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring has TLS 1.2 and 1.3")
            .with_webpki_verifier(of_servers.clone())
            .with_client_auth_cert(own.clone(), key)
            .map_err(mismatch)?;
        dialing.resumption = Resumption::disabled();
        Ok(Trust {
            files,
            accepting: Arc::new(accepting),
            dialing,
            own_expiry_s: earliest_expiry_s(&own),
            authority_expiry_s: earliest_expiry_s(&authorities),
            own,
            of_clients,
            of_servers,
        })
    }

    /// Returns the client's settings for a connection of this protocol.
    pub(crate) fn dialing(&self, protocol: Protocol) -> Arc<ClientConfig> {
        let mut config = self.dialing.clone();
        config.alpn_protocols = match protocol {
            Protocol::Http1 => Vec::new(),
            Protocol::Http2 => vec![ALPN_HTTP2.into()],
            Protocol::Raft => vec![ALPN_RAFT.into()],
        };
        Arc::new(config)
    }

    /// Checks that other nodes with the same files would accept this one, in both directions. They dial it at `hosts`.
    pub(crate) fn check_as_node(&self, path: &str, hosts: &[String]) -> Result<()> {
        let unusable = |reason: &str| Error(format!("{path} cannot be used for a node: {reason}"));
        let own = parsed(&self.own[0]).ok_or_else(|| unusable("it is malformed"))?;
        let usage = own.extended_key_usage().ok().flatten();
        if usage.is_some_and(|usage| !usage.value.client_auth || !usage.value.server_auth) {
            return Err(unusable(
                "nodes both accept and dial, so it needs the usages serverAuth and clientAuth; public authorities \
                 no longer issue the second, but `skerry cert create` does",
            ));
        }
        let checked = self.of_clients.chains.verify_client_cert(
            &self.own[0],
            &self.own[1..],
            UnixTime::now(),
        );
        checked.map_err(|error| unusable(&explained(&error).1))?;
        let leaf =
            ParsedCertificate::try_from(&self.own[0]).map_err(|_| unusable("it is malformed"))?;
        let names = |host: &str| {
            ServerName::try_from(host).is_ok_and(|name| verify_server_name(&leaf, &name).is_ok())
        };
        if let Some(host) = hosts.iter().find(|host| !names(host)) {
            return Err(unusable(&format!(
                "it does not name this node's host {host}; `skerry cert create {host}` adds it"
            )));
        }
        match self.roles(&self.own[0]) {
            Ok((_, roles)) if roles.node => Ok(()),
            _ => Err(unusable(&format!(
                "add its name {} to security.node-names, and to cert-allowed-cn if that is set",
                Names::of(&own).shown()
            ))),
        }
    }

    /// Returns the name and the roles of a certificate, or an error if it has no role.
    pub(crate) fn roles(&self, of: &CertificateDer<'_>) -> Result<(String, Roles), rustls::Error> {
        self.of_clients.roles(of)
    }

    /// Repeats the check of a handshake with these authorities and revocation lists.
    pub(crate) fn check(&self, Shown { chain, server, at }: &Shown) -> Result<(), rustls::Error> {
        let (leaf, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        match server {
            Some(name) => self.of_servers.verify_server_cert(leaf, rest, name, &[], *at).map(drop),
            None => self.of_clients.chains.verify_client_cert(leaf, rest, *at).map(drop),
        }
    }
}

/// An authority without a revocation list has revoked nothing, and an old list still counts.
fn verifiers(
    authorities: &[CertificateDer<'static>],
    crl: &[u8],
    config: &SecurityConfig,
    provider: &Arc<CryptoProvider>,
) -> Result<(Arc<NamedClients>, Arc<WebPkiServerVerifier>)> {
    let SecurityConfig { ca_path, crl_path, .. } = config;
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone()).map_err(|error| Error(format!("{ca_path}: {error}")))?;
    }
    let lists: Vec<CertificateRevocationListDer> = match crl_path.is_empty() {
        true => Vec::new(),
        false => all_in(crl, crl_path, "revocation list")?,
    };
    let (roots, unusable) = (Arc::new(roots), |error| Error(format!("{crl_path}: {error}")));
    let chains = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
        .with_crls(lists.clone())
        .allow_unknown_revocation_status()
        .build()
        .map_err(unusable)?;
    let of_servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
        .with_crls(lists)
        .allow_unknown_revocation_status()
        .build()
        .map_err(unusable)?;
    Ok((Arc::new(NamedClients { chains, config: config.clone() }), of_servers))
}

/// Returns the reason to count a failed handshake under, and a sentence.
pub(crate) fn explained(error: &rustls::Error) -> (Reason, String) {
    use CertificateError::*;
    let (reason, sentence) = match error {
        rustls::Error::NoCertificatesPresented => {
            (Reason::NoCertificate, "there is no certificate")
        }
        rustls::Error::InvalidCertificate(invalid) => match invalid {
            Expired | ExpiredContext { .. } => (Reason::Expired, "the certificate has expired"),
            NotValidYet | NotValidYetContext { .. } => {
                (Reason::NotYetValid, "the certificate is not valid yet; check the clocks")
            }
            Revoked => (Reason::Revoked, "the certificate is revoked"),
            InvalidPurpose | InvalidPurposeContext { .. } => {
                (Reason::Usage, "the certificate's extended key usage does not allow this")
            }
            UnknownIssuer | BadSignature => {
                (Reason::Authority, "no trusted authority has signed the certificate")
            }
            Other(OtherError(cause)) if cause.is::<Error>() => {
                return (Reason::Name, cause.to_string());
            }
            other => return (Reason::Authority, other.to_string()),
        },
        other => return (Reason::Protocol, other.to_string()),
    };
    (reason, sentence.to_string())
}

/// Accepts a client whose chain is valid and whose names have a role, so that no other gets past the handshake.
#[derive(Debug)]
struct NamedClients {
    chains: Arc<dyn ClientCertVerifier>,
    config: SecurityConfig,
}

impl NamedClients {
    fn roles(&self, certificate: &CertificateDer<'_>) -> Result<(String, Roles), rustls::Error> {
        let names = Names::of(&parsed(certificate).ok_or(CertificateError::BadEncoding)?);
        let Some(roles) = Roles::of(&names, &self.config) else {
            let error = Error(format!("the certificate {} has no role", names.shown()));
            return Err(CertificateError::Other(OtherError(Arc::new(error))).into());
        };
        Ok((names.shown(), roles))
    }
}

impl ClientCertVerifier for NamedClients {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.chains.verify_client_cert(leaf, rest, now)?;
        self.roles(leaf).map(|_| verified)
    }

    /// No hints: given some, a Go client with a certificate of another authority sends none, which hides the mistake.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
