//! The certificate authorities of etcd tenants, which only the etcd port trusts.
//!
//! 1. The store passes each tenant's settings to [`TenantTrust::update`].
//! 2. In a handshake, `EtcdVerifier` first tries the cluster's authorities, and then those of the tenants.
//! 3. A tenant's authority can sign any name, so the names in its certificates never select a role or a tenant. The
//!    peer is treated as if it had the certificate that the cluster issues for that tenant.
//!
//! **Invariant.** A certificate from a tenant's authority gives access to that tenant only. Checked by
//! `an_admin_certificate_from_a_tenants_ca_gets_nothing_outside_the_tenant`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use skerry_proto::etcdpb::Tenant;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use crate::certificates::{issuers_of, parse_certificate, validity_of};
use crate::counters::{RefusalReason, SecurityCounters};
use crate::credentials::PeerTrust;
use crate::diagnosis::{CertRefusal, unsupported_key};
use crate::dial::Dialer;
use crate::tls_context::{PresentedChain, crypto_provider};

/// The largest file of authorities. Every store keeps those of all tenants.
const FILE_BYTES_MAX: usize = 8 << 10;
/// How many certificates of a client's chain are examined.
const CHAIN_LENGTH_MAX: usize = 4;
/// The most authorities that one handshake tries. All of kubeadm's authorities have the same name, so without a limit
/// a stranger could make a store check a signature for each tenant.
const CANDIDATES_MAX: usize = 32;

/// Why a file cannot be used as the authority of a tenant.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TenantCaError {
    #[error(
        "the CA file is larger than {FILE_BYTES_MAX} bytes; include only this tenant's authorities"
    )]
    TooLarge,

    #[error("the CA file contains a private key; pass only the certificate")]
    PrivateKey,

    #[error("the CA file has no certificate in PEM format, or is damaged")]
    Malformed,

    #[error("the certificate {0:?} in the CA file is not that of an authority")]
    NotAnAuthority(String),

    #[error("{0}")]
    UnsupportedKey(String),

    #[error(
        "the cluster itself trusts this CA, so it could issue an admin's certificate; use a separate CA"
    )]
    TrustedByCluster,
}

/// The authorities in one tenant's CA file.
#[derive(Debug)]
pub struct TenantCa {
    roots: Vec<Root>,
}

#[derive(Debug)]
struct Root {
    certificate: CertificateDer<'static>,
    subject: Vec<u8>,
    /// Whether the certificate names another authority as its issuer.
    is_intermediate: bool,
    key_id: Option<Vec<u8>>,
    public_key: Vec<u8>,
    expiry_s: u64,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl TenantCa {
    /// Parses a file of one or more certificates in PEM format.
    pub fn parse(pem: &str) -> Result<TenantCa, TenantCaError> {
        if pem.len() > FILE_BYTES_MAX {
            return Err(TenantCaError::TooLarge);
        }
        if pem.contains("PRIVATE KEY") {
            return Err(TenantCaError::PrivateKey);
        }

        let mut roots = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            roots.push(Root::parse(&certificate.map_err(|_| TenantCaError::Malformed)?)?);
        }
        if roots.is_empty() {
            return Err(TenantCaError::Malformed);
        }
        Ok(TenantCa { roots })
    }

    /// Whether one certificate could be valid for both: they share a key, or one has signed the other.
    pub fn overlaps(&self, other: &TenantCa) -> bool {
        other.roots.iter().any(|root| self.has_key(&root.public_key))
            || self.has_signed(other)
            || other.has_signed(self)
    }

    fn has_signed(&self, other: &TenantCa) -> bool {
        let own: Vec<_> = self.roots.iter().map(|root| root.certificate.clone()).collect();
        // Skipping the others saves a signature check for each pair of kubeadm's authorities, which share a name.
        let mut intermediates = other.roots.iter().filter(|root| root.is_intermediate);
        intermediates
            .any(|root| !issuers_of(std::slice::from_ref(&root.certificate), &own).is_empty())
    }

    /// Fails if one of these authorities is trusted by `cluster`, or is signed by one that is.
    pub fn check_separate_from(&self, cluster: &Dialer) -> Result<(), TenantCaError> {
        let Some(credentials) = &cluster.credentials else { return Ok(()) };
        let context = credentials.current();
        let trusted: Vec<CertificateDer<'static>> =
            CertificateDer::pem_slice_iter(&context.files.ca).flatten().collect();

        // Compare keys, because an authority can have several certificates.
        let shares_key = trusted
            .iter()
            .filter_map(parse_certificate)
            .any(|root| self.has_key(root.public_key().raw));
        let is_signed = self
            .roots
            .iter()
            .any(|root| !issuers_of(std::slice::from_ref(&root.certificate), &trusted).is_empty());
        if shares_key || is_signed {
            return Err(TenantCaError::TrustedByCluster);
        }
        Ok(())
    }

    fn has_key(&self, public_key: &[u8]) -> bool {
        self.roots.iter().any(|root| root.public_key == public_key)
    }
}

impl Root {
    fn parse(certificate: &CertificateDer<'static>) -> Result<Root, TenantCaError> {
        let parsed = parse_certificate(certificate).ok_or(TenantCaError::Malformed)?;
        // A root of X.509 version 1 has no extension that could mark it as an authority.
        if !parsed.is_ca() && !parsed.extensions().is_empty() {
            return Err(TenantCaError::NotAnAuthority(parsed.subject().to_string()));
        }
        if let Some(problem) = unsupported_key(&parsed) {
            return Err(TenantCaError::UnsupportedKey(problem));
        }

        let mut store = RootCertStore::empty();
        store.add(certificate.clone()).map_err(|_| TenantCaError::Malformed)?;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(store), crypto_provider())
                .build()
                .map_err(|_| TenantCaError::Malformed)?;

        Ok(Root {
            certificate: certificate.clone(),
            subject: parsed.subject().as_raw().to_vec(),
            is_intermediate: parsed.issuer().as_raw() != parsed.subject().as_raw(),
            key_id: subject_key_id(&parsed),
            public_key: parsed.public_key().raw.to_vec(),
            expiry_s: validity_of(certificate).expiry_s,
            verifier,
        })
    }
}

fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

fn issuer_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => {
            issuer.key_identifier.as_ref().map(|id| id.0.to_vec())
        }
        _ => None,
    })
}

/// The authority that has signed a client's certificate, and the tenant to which it belongs.
#[derive(Clone, Debug)]
pub(crate) struct TenantIssuer {
    pub(crate) tenant_name: String,
    /// The id in the certificates that the cluster issues for the tenant. A restore in place keeps it.
    pub(crate) certificate_id: u32,
    public_key: Vec<u8>,
}

/// The clients that tenants admit to the etcd port, in addition to those with a certificate of the cluster.
#[derive(Default)]
pub struct TenantTrust {
    tenants: RwLock<TrustedTenants>,
    /// The open connections that a tenant's authority has admitted. Locked after `tenants`.
    connections: Mutex<Vec<(TenantIssuer, Weak<PeerTrust>)>>,
}

#[derive(Default)]
struct TrustedTenants {
    /// The tenants that have an authority, by name.
    authorities: BTreeMap<String, (Arc<Tenant>, TenantCa)>,
    /// The names of the tenants that admit clients without a certificate.
    password_only: BTreeSet<String>,
}

impl TrustedTenants {
    /// Closes a connection unless its issuer still belongs to the same tenant. Returns whether it stays open.
    fn revalidate(&self, issuer: &TenantIssuer, connection: &PeerTrust) -> bool {
        let is_trusted = self.authorities.get(&issuer.tenant_name).is_some_and(|(tenant, ca)| {
            tenant.id_in_certificates() == issuer.certificate_id && ca.has_key(&issuer.public_key)
        });
        if !is_trusted {
            connection.revoke(
                RefusalReason::Authority,
                "the etcd tenant no longer trusts this authority",
            );
        }
        is_trusted
    }
}

impl TenantTrust {
    /// Applies the record of the tenant that now has `name`, or `None` if there is none. Closes the connections whose
    /// authority is no longer trusted.
    pub fn update(&self, name: &str, record: Option<Arc<Tenant>>) {
        let mut tenants = self.tenants.write();
        if record.as_ref().is_some_and(|record| record.is_client_cert_optional) {
            tenants.password_only.insert(name.to_string());
        } else {
            tenants.password_only.remove(name);
        }

        let previous = tenants.authorities.remove(name);
        // The scheduler has validated the file, so parsing fails only if the tenant has none.
        if let Some(record) = record
            && let Ok(ca) = TenantCa::parse(&record.trusted_ca)
        {
            tenants.authorities.insert(name.to_string(), (record, ca));
        }

        // Only an earlier authority can have admitted connections. `tenants` stays locked, so that none is registered
        // under that authority after this check.
        if previous.is_some() {
            self.connections.lock().retain(|(issuer, connection)| {
                issuer.tenant_name != name
                    || connection
                        .upgrade()
                        .is_some_and(|connection| tenants.revalidate(issuer, &connection))
            });
        }
    }

    /// Whether no tenant admits additional clients.
    pub(crate) fn is_empty(&self) -> bool {
        let tenants = self.tenants.read();
        tenants.authorities.is_empty() && tenants.password_only.is_empty()
    }

    /// Registers a connection, so that it is closed when its tenant stops trusting `issuer`.
    pub(crate) fn register_connection(
        &self,
        issuer: &TenantIssuer,
        presented: PresentedChain,
        address: SocketAddr,
        counters: Arc<SecurityCounters>,
    ) -> Arc<PeerTrust> {
        let peer_trust = PeerTrust::new(presented, address, counters);

        // The authority may have been removed during the handshake.
        let tenants = self.tenants.read();
        if tenants.revalidate(issuer, &peer_trust) {
            let mut connections = self.connections.lock();
            if connections.len() == connections.capacity() {
                connections.retain(|(_, connection)| connection.strong_count() > 0);
            }
            connections.push((issuer.clone(), Arc::downgrade(&peer_trust)));
        }
        peer_trust
    }

    /// Finds the authority that has signed a client's chain. Returns `None` if the chain names none of the tenants'
    /// authorities.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<Result<TenantIssuer, rustls::Error>> {
        let tenants = self.tenants.read();
        let mut candidates = Vec::new();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        // A tenant may trust an intermediate authority, so look for the issuer of each certificate in the chain.
        for depth in 0..CHAIN_LENGTH_MAX.min(intermediates.len() + 1) {
            let last = match intermediates[..depth].last() {
                Some(intermediate) => parse_certificate(intermediate)?,
                None => parse_certificate(leaf)?,
            };
            let key_id = issuer_key_id(&last);

            for (tenant, ca) in tenants.authorities.values() {
                for root in &ca.roots {
                    let may_be_issuer = root.subject == last.issuer().as_raw()
                        && (key_id.is_none() || root.key_id.is_none() || key_id == root.key_id);
                    if may_be_issuer && root.expiry_s >= now.as_secs() {
                        let count = counts.entry(tenant.name.as_str()).or_default();
                        *count += 1;
                        candidates.push((*count, depth, tenant.as_ref(), root));
                    }
                }
            }
        }
        // Authorities without a key identifier match by name alone, and must not displace an exact match. Tenants take
        // turns, so that a file full of lookalikes displaces no other tenant.
        candidates.sort_by_key(|(turn, _, _, root)| (root.key_id.is_none(), *turn));

        // Go on after a success, because a chain that is valid for two tenants must be refused.
        let mut failure = None;
        let mut signers: Vec<(&Tenant, &Root)> = Vec::new();
        for (_, depth, tenant, root) in candidates.into_iter().take(CANDIDATES_MAX) {
            if signers.iter().any(|(owner, _)| owner.name == tenant.name) {
                continue;
            }
            match root.verifier.verify_client_cert(leaf, &intermediates[..depth], now) {
                Ok(_) => signers.push((tenant, root)),
                Err(error) => failure = Some(Err(error)),
            }
        }
        select_issuer(&signers).or(failure)
    }
}

/// Selects the tenant of a chain that is valid for all of `signers`. Returns `None` if there is none.
///
/// A chain that is valid for two tenants is refused. Intermediate certificates are public, so a tenant could otherwise
/// put another's into its CA file, and receive the writes of that tenant's clients. The chain cannot show which tenant
/// is right: a certificate that borrows an intermediate's key looks like one from that intermediate's previous issuer.
fn select_issuer(signers: &[(&Tenant, &Root)]) -> Option<Result<TenantIssuer, rustls::Error>> {
    let (tenant, root) = *signers.first()?;
    if let Some((other, _)) = signers.iter().find(|(other, _)| other.name != tenant.name) {
        let message = format!(
            "the etcd tenants {} and {} both trust this certificate",
            tenant.name, other.name
        );
        return Some(Err(CertRefusal { reason: RefusalReason::Authority, message }.into()));
    }
    Some(Ok(TenantIssuer {
        tenant_name: tenant.name.clone(),
        certificate_id: tenant.id_in_certificates(),
        public_key: root.public_key.clone(),
    }))
}

/// Verifies the client of one handshake on the etcd port.
pub(crate) struct EtcdVerifier {
    pub(crate) cluster: Arc<dyn ClientCertVerifier>,
    pub(crate) tenants: Arc<TenantTrust>,
    /// Set if a tenant's authority, and not the cluster's, has signed the certificate.
    pub(crate) issuer: OnceLock<TenantIssuer>,
}

impl std::fmt::Debug for EtcdVerifier {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("EtcdVerifier").finish_non_exhaustive()
    }
}

impl ClientCertVerifier for EtcdVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.tenants.tenants.read().password_only.is_empty()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let refusal = match self.cluster.verify_client_cert(leaf, intermediates, now) {
            Ok(verified) => return Ok(verified),
            Err(refusal) => refusal,
        };

        // If the chain names no tenant's authority, the cluster's reason for refusing it stands.
        let issuer = self.tenants.verify(leaf, intermediates, now).unwrap_or(Err(refusal))?;
        self.issuer.get_or_init(|| issuer);
        Ok(ClientCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.cluster.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.cluster.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn authority_params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn set_ca(trust: &TenantTrust, name: &str, trusted_ca: String) {
        let record = Tenant { name: name.into(), trusted_ca, ..Tenant::default() };
        trust.update(name, Some(Arc::new(record)));
    }

    fn new_authority(
        name: &str,
        parent: Option<&Issuer<'_, KeyPair>>,
    ) -> (Certificate, Issuer<'static, KeyPair>) {
        let params = authority_params(name);
        let key = KeyPair::generate().unwrap();
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, parent),
            None => params.self_signed(&key),
        };
        (certificate.unwrap(), Issuer::new(params, key))
    }

    #[test]
    fn a_tenant_cannot_capture_clients_with_the_intermediate_of_another() {
        let (root, root_issuer) = new_authority("root", None);
        let (namesake, _) = new_authority("root", None);
        let (intermediate, issuer) = new_authority("intermediate", Some(&root_issuer));
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::default().signed_by(&key, &issuer).unwrap();

        let parse = |certificate: &Certificate| TenantCa::parse(&certificate.pem()).unwrap();
        assert!(parse(&root).overlaps(&parse(&intermediate)));
        assert!(parse(&intermediate).overlaps(&parse(&root)));
        assert!(!parse(&namesake).overlaps(&parse(&intermediate)));

        let trust = TenantTrust::default();
        let add_tenant = |name: &str, ca: &Certificate| set_ca(&trust, name, ca.pem());
        let chain = [intermediate.der().clone(), root.der().clone()];
        let verify = || trust.verify(leaf.der(), &chain, UnixTime::now()).unwrap();

        add_tenant("bank", &root);
        add_tenant("shop", &namesake);
        assert_eq!(verify().unwrap().tenant_name, "bank");
        add_tenant("thief", &intermediate);
        assert!(verify().is_err());
    }

    #[test]
    fn lookalike_authorities_do_not_lock_another_tenant_out() {
        let (root, root_issuer) = new_authority("root", None);
        let (intermediate, issuer) = new_authority("intermediate", Some(&root_issuer));
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::default().signed_by(&key, &issuer).unwrap();

        let trust = TenantTrust::default();
        let chain = [intermediate.der().clone()];
        let verify = || trust.verify(leaf.der(), &chain, UnixTime::now()).unwrap();
        set_ca(&trust, "bank", root.pem());

        for name in ["a", "b", "c", "d"] {
            let (lookalike, _) = new_authority("intermediate", None);
            set_ca(&trust, name, lookalike.pem().repeat(CANDIDATES_MAX / 4));
        }
        assert_eq!(verify().unwrap().tenant_name, "bank");
    }

    #[test]
    fn a_tenant_cannot_take_the_clients_of_a_cross_signed_intermediate() {
        let (_, old_issuer) = new_authority("old root", None);
        let (new_root, new_issuer) = new_authority("new root", None);
        let (intermediate, issuer) = new_authority("intermediate", Some(&old_issuer));
        let cross_signed =
            authority_params("intermediate").signed_by(issuer.key(), &new_issuer).unwrap();
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::default().signed_by(&key, &issuer).unwrap();

        let trust = TenantTrust::default();
        let chain = [cross_signed.der().clone()];
        let verify = || trust.verify(leaf.der(), &chain, UnixTime::now()).unwrap();
        set_ca(&trust, "bank", intermediate.pem());
        assert_eq!(verify().unwrap().tenant_name, "bank");

        set_ca(&trust, "thief", new_root.pem());
        assert!(verify().is_err());
    }
}
