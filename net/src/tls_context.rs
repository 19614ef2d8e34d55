//! The TLS settings of both ends, built from one reading of the files. `credentials` replaces them as a whole.
//!
//! Sessions are never resumed, because resuming skips the check of the certificate.
//!
//! The file of authorities may be a company's whole bundle. Roots that have expired or cannot be parsed are left out,
//! except for the root of the process's own chain: the cluster's health check reports its expiry as a fault, but no
//! node is cut off.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, ResolvesServerCertUsingSni,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme,
};

use crate::certificates::{issuers_of, parse_certificate, parse_pem, validity_of};
use crate::config::SecurityConfig;
use crate::counters::RefusalReason;
use crate::diagnosis::{
    CertRefusal, chain_problem, date_problem, key_problem, leaf_problem, parse_key,
};
use crate::protocol::{ALPN_HTTP2, ALPN_IMPERSONATION, ALPN_RAFT, Protocol};
use crate::roles::{CertNames, Roles};
use crate::validity::ChainValidity;
use crate::{Error, Result, now_s};

/// The contents of the TLS files. A file that is not configured is empty.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
    crl: Vec<u8>,
}

impl TlsFiles {
    pub(crate) fn read(config: &SecurityConfig) -> Result<TlsFiles> {
        let read = |path: &String| {
            std::fs::read(path).map_err(|source| Error::Read { path: path.into(), source })
        };
        let read_if_set = |path: &String| if path.is_empty() { Ok(Vec::new()) } else { read(path) };
        Ok(TlsFiles {
            ca: read(&config.ca_path)?,
            cert: read_if_set(&config.cert_path)?,
            key: read_if_set(&config.key_path)?,
            crl: read_if_set(&config.crl_path)?,
        })
    }
}

/// An immutable set of certificates and roles, with the rustls settings that enforce them.
pub(crate) struct TlsContext {
    pub(crate) files: TlsFiles,
    pub(crate) server_config: Arc<ServerConfig>,
    /// The settings for dialling, to which [`TlsContext::client_config`] adds the protocol.
    client_config: ClientConfig,
    /// The settings, with the roles that this context grants.
    pub(crate) config: Arc<SecurityConfig>,
    /// The chain that the process presents. Empty for a client without a certificate.
    pub(crate) own_chain: Vec<CertificateDer<'static>>,
    /// The authorities that have signed `own_chain`, up to the root.
    issuers: Vec<CertificateDer<'static>>,
    /// The expiry of each root in the file.
    root_expiries: Vec<RootExpiry>,
    client_verifier: Arc<RoleVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
}

/// The expiry of a root certificate.
#[derive(Debug, PartialEq, Eq)]
struct RootExpiry {
    expiry_s: u64,
    /// Whether the root had expired when the context was built.
    had_expired: bool,
}

/// The certificates that a peer has presented, and the parameters with which they were verified.
pub(crate) struct PresentedChain {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// The name that was dialled, or `None` if the peer is the client.
    pub(crate) server_name: Option<ServerName<'static>>,
    pub(crate) verified_at: UnixTime,
}

impl TlsContext {
    /// Parses `files`, and fails if they cannot be used together.
    pub(crate) fn new(files: TlsFiles, config: &SecurityConfig) -> Result<TlsContext> {
        let config = Arc::new(config.clone());
        let provider = crypto_provider();
        let identity = own_identity(&files, &config, &provider)?;
        let own_chain = identity.as_ref().map(|identity| identity.cert.clone()).unwrap_or_default();
        let identity = identity.map(|identity| Arc::new(SingleCertAndKey::from(identity)));

        let mut roots: Vec<CertificateDer> = parse_pem(&files.ca, &config.ca_path, "certificate")?;
        let issuers = issuers_of(&own_chain, &roots);
        let mut root_expiries = Vec::new();
        roots.retain(|root| {
            let expiry_s = validity_of(root).expiry_s;
            let has_expired = expiry_s < now_s();
            root_expiries.push(RootExpiry { expiry_s, had_expired: has_expired });
            !has_expired || issuers.contains(root)
        });
        let (client_verifier, server_verifier) = verifiers(roots, &files.crl, &config, &provider)?;

        let server_identity: Arc<dyn ResolvesServerCert> = match &identity {
            Some(identity) => identity.clone(),
            // An empty resolver fails every handshake. Only clients have no certificate.
            None => Arc::new(ResolvesServerCertUsingSni::new()),
        };
        let server_config =
            server_config(provider.clone(), client_verifier.clone(), server_identity);

        let client_config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring has TLS 1.2 and 1.3")
            .with_webpki_verifier(server_verifier.clone());
        let mut client_config = match identity {
            Some(identity) => client_config.with_client_cert_resolver(identity),
            None => client_config.with_no_client_auth(),
        };
        client_config.resumption = Resumption::disabled();

        Ok(TlsContext {
            files,
            server_config: Arc::new(server_config),
            client_config,
            config,
            issuers,
            root_expiries,
            own_chain,
            client_verifier,
            server_verifier,
        })
    }

    /// Returns the verifier of the chains of the cluster's authorities, which ignores roles.
    pub(crate) fn chain_verifier(&self) -> &dyn ClientCertVerifier {
        &*self.client_verifier.chain_verifier
    }

    /// Returns the server's settings with another verifier of clients.
    pub(crate) fn server_config_with(
        &self,
        verifier: Arc<dyn ClientCertVerifier>,
    ) -> Arc<ServerConfig> {
        let provider = self.server_config.crypto_provider().clone();
        Arc::new(server_config(provider, verifier, self.server_config.cert_resolver.clone()))
    }

    /// Whether both contexts accept the same certificate chains, regardless of roles.
    pub(crate) fn has_same_authorities(&self, other: &TlsContext) -> bool {
        self.files.ca == other.files.ca
            && self.files.crl == other.files.crl
            && self.root_expiries == other.root_expiries
            && self.issuers.last() == other.issuers.last()
    }

    /// Whether the clock has crossed the expiry of a root since this context was built.
    pub(crate) fn is_outdated(&self, now_s: u64) -> bool {
        self.root_expiries.iter().any(|root| (root.expiry_s < now_s) != root.had_expired)
    }

    /// Returns the validity of the chain in use, or `None` for a client without a certificate.
    pub(crate) fn validity(&self) -> Option<ChainValidity> {
        let now_s = now_s();
        let authority =
            self.issuers.iter().map(validity_of).min_by_key(|issuer| issuer.urgency(now_s));
        Some(ChainValidity {
            own: validity_of(self.own_chain.first()?),
            authority: authority.unwrap_or_default(),
        })
    }

    /// Checks the usage and dates of a client's own certificate. The chain is not checked, because servers may trust
    /// other authorities than the client does.
    pub(crate) fn check_as_client(&self) -> Result<()> {
        let Some(leaf) = self.own_chain.first() else { return Ok(()) };
        let unusable = |reason: &str| Error::UnusableCertificate {
            path: self.config.cert_path.clone().into(),
            reason: reason.to_string(),
        };

        let certificate = parse_certificate(leaf).ok_or_else(|| unusable("it is malformed"))?;
        if certificate
            .extended_key_usage()
            .ok()
            .flatten()
            .is_some_and(|usage| !usage.value.client_auth)
        {
            return Err(unusable("its extended key usage lacks clientAuth"));
        }
        match date_problem(leaf, now_s()) {
            Some(problem) => Err(unusable(&problem)),
            None => Ok(()),
        }
    }

    /// Returns the client's settings for a connection of this protocol.
    pub(crate) fn client_config(&self, protocol: Protocol) -> Arc<ClientConfig> {
        let mut config = self.client_config.clone();
        config.alpn_protocols = match protocol {
            Protocol::Http1 => Vec::new(),
            Protocol::Http2 => vec![ALPN_HTTP2.into()],
            Protocol::Raft => vec![ALPN_RAFT.into()],
        };
        Arc::new(config)
    }

    /// Checks that other nodes with the same files would accept this one, in both directions. They dial it at `hosts`.
    pub(crate) fn check_as_node(&self, path: &str, hosts: &[String]) -> Result<()> {
        let unusable =
            |reason: &str| Error::UnusableForNode { path: path.into(), reason: reason.to_string() };

        let certificate =
            parse_certificate(&self.own_chain[0]).ok_or_else(|| unusable("it is malformed"))?;
        let usage = certificate.extended_key_usage().ok().flatten();
        if usage.is_some_and(|usage| !usage.value.client_auth || !usage.value.server_auth) {
            return Err(unusable(
                "nodes both accept and dial, so it needs the usages serverAuth and clientAuth; public authorities \
                 no longer issue the second, but `skerry cert create` does",
            ));
        }

        // Verify the chain as a server would when this node dials it.
        let verification = self.client_verifier.chain_verifier.verify_client_cert(
            &self.own_chain[0],
            &self.own_chain[1..],
            UnixTime::now(),
        );
        let refused =
            |error| unusable(&chain_problem(&error, &self.own_chain, &self.issuers, now_s()));
        verification.map_err(refused)?;

        // Verify the host names as a client would when it dials this node.
        let leaf = ParsedCertificate::try_from(&self.own_chain[0])
            .map_err(|_| unusable("it is malformed"))?;
        let is_valid_for = |host: &str| {
            ServerName::try_from(host).is_ok_and(|name| verify_server_name(&leaf, &name).is_ok())
        };
        if let Some(host) = hosts.iter().find(|host| !is_valid_for(host)) {
            return Err(unusable(&format!(
                "it does not name this node's host {host} among its alternative names; issue it again with that \
                 name, as `skerry cert create {host}` does"
            )));
        }

        // Verify the chain as a server's too, because an intermediate authority may be restricted to clients.
        if let Some(name) = hosts.first().and_then(|host| ServerName::try_from(host.clone()).ok()) {
            let presented = PresentedChain {
                chain: self.own_chain.clone(),
                server_name: Some(name),
                verified_at: UnixTime::now(),
            };
            self.verify(&presented).map_err(refused)?;
        }

        match self.roles(&self.own_chain[0]) {
            Ok((_, roles)) if roles.is_node => Ok(()),
            Ok((name, _)) => Err(unusable(&format!(
                "one of its names has a weaker role; add the exact name {name} to security.node-names"
            ))),
            Err(_) => Err(unusable(&format!(
                "add its name {} to security.node-names, and to cert-allowed-cn if that is set",
                CertNames::from_certificate(&certificate).display_name()
            ))),
        }
    }

    /// Returns the name and the roles of a certificate, or an error if it has no role.
    pub(crate) fn roles(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<(String, Roles), rustls::Error> {
        self.client_verifier.roles(certificate)
    }

    /// Repeats the check of a handshake with these authorities and revocation lists.
    pub(crate) fn verify(&self, presented: &PresentedChain) -> Result<(), rustls::Error> {
        let PresentedChain { chain, server_name, verified_at } = presented;
        let (leaf, intermediates) =
            chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;

        if let Some(name) = server_name {
            self.server_verifier.verify_server_cert(
                leaf,
                intermediates,
                name,
                &[],
                *verified_at,
            )?;
        } else {
            let verifier = &self.client_verifier.chain_verifier;
            verifier.verify_client_cert(leaf, intermediates, *verified_at)?;
        }
        Ok(())
    }
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange; see docs/decisions/dependencies.md"
)]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn server_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
    identity: Arc<dyn ResolvesServerCert>,
) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring has TLS 1.2 and 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(identity);
    config.alpn_protocols =
        [ALPN_RAFT, ALPN_IMPERSONATION, ALPN_HTTP2, b"http/1.1", b"http/1.0"].map(Vec::from).into();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

/// Returns the process's certificates with their key, or `None` if it has none.
fn own_identity(
    files: &TlsFiles,
    config: &SecurityConfig,
    provider: &CryptoProvider,
) -> Result<Option<CertifiedKey>> {
    let SecurityConfig { cert_path, key_path, .. } = config;
    if cert_path.is_empty() && key_path.is_empty() {
        return Ok(None);
    }

    let chain: Vec<CertificateDer> = parse_pem(&files.cert, cert_path, "certificate")?;
    if let Some(problem) = leaf_problem(&chain[0]) {
        return Err(Error::UnusableCertificate { path: cert_path.into(), reason: problem });
    }

    let key = parse_key(&files.key, key_path)?;
    CertifiedKey::from_der(chain, key, provider).map(Some).map_err(|error| Error::UnusableKey {
        key: key_path.into(),
        certificate: cert_path.into(),
        reason: key_problem(&error),
        source: error.into(),
    })
}

/// Builds the verifiers of client and server certificates. An authority without a revocation list has revoked nothing,
/// and an outdated list still applies.
fn verifiers(
    authorities: Vec<CertificateDer<'static>>,
    crl: &[u8],
    config: &Arc<SecurityConfig>,
    provider: &Arc<CryptoProvider>,
) -> Result<(Arc<RoleVerifier>, Arc<WebPkiServerVerifier>)> {
    let SecurityConfig { ca_path, crl_path, .. } = &**config;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    if roots.is_empty() {
        return Err(Error::NoValidAuthority { path: ca_path.into() });
    }

    let lists: Vec<CertificateRevocationListDer> =
        if crl_path.is_empty() { Vec::new() } else { parse_pem(crl, crl_path, "revocation list")? };
    let roots = Arc::new(roots);
    let unusable = |error: rustls::server::VerifierBuilderError| Error::RevocationList {
        path: crl_path.into(),
        source: error.into(),
    };

    let chain_verifier =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(lists.clone())
            .allow_unknown_revocation_status()
            .build()
            .map_err(unusable)?;
    let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
        .with_crls(lists)
        .allow_unknown_revocation_status()
        .build()
        .map_err(unusable)?;
    Ok((Arc::new(RoleVerifier { chain_verifier, config: config.clone() }), server_verifier))
}

/// Accepts a client whose chain is valid and whose names have a role, so that no other client gets past the handshake.
#[derive(Debug)]
struct RoleVerifier {
    chain_verifier: Arc<dyn ClientCertVerifier>,
    config: Arc<SecurityConfig>,
}

impl RoleVerifier {
    fn roles(&self, certificate: &CertificateDer<'_>) -> Result<(String, Roles), rustls::Error> {
        let parsed = parse_certificate(certificate).ok_or(CertificateError::BadEncoding)?;
        let names = CertNames::from_certificate(&parsed);
        let Some(roles) = Roles::from_names(&names, &self.config) else {
            let message = format!("the certificate {} has no role", names.display_name());
            return Err(CertRefusal { reason: RefusalReason::Name, message }.into());
        };
        Ok((names.display_name(), roles))
    }
}

impl ClientCertVerifier for RoleVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.chain_verifier.verify_client_cert(leaf, intermediates, now) {
            Ok(verified) => {
                // A valid certificate without a role is refused too.
                self.roles(leaf).map(|_roles| verified)
            }
            Err(error) => {
                // Prefer an explanation that names the certificate and the remedy.
                let Some(message) = leaf_problem(leaf) else { return Err(error) };
                Err(CertRefusal { reason: RefusalReason::Authority, message }.into())
            }
        }
    }

    /// Sends no hints. Given hints, a Go client withholds a certificate of another authority, which hides the mistake.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}
