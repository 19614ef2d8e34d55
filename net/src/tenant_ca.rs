//! The file with an etcd tenant's own certificate authorities. `etcd_clients` decides when they are consulted.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, RootCertStore};

use crate::certificates::{issuers_of, parse_certificate, validity_of};
use crate::diagnosis::unsupported_key;
use crate::dial::Dialer;
use crate::tls_context::crypto_provider;

/// The largest file of authorities. Every store keeps those of all tenants.
const FILE_BYTES_MAX: usize = 8 << 10;
/// How many certificates after a client's own are examined. This bounds the work that a stranger can cause.
const INTERMEDIATES_MAX: usize = 3;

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

    /// Verifies a client's chain, and returns the public key of the authority that vouches for it.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Vec<u8>, rustls::Error> {
        let intermediates = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
        let unknown_issuer = rustls::Error::from(CertificateError::UnknownIssuer);

        let mut failure = None;
        for root in self.roots.iter().filter(|root| root.expiry_s >= now.as_secs()) {
            match root.verifier.verify_client_cert(leaf, intermediates, now) {
                Ok(_) => return Ok(root.public_key.clone()),
                Err(error) if error == unknown_issuer => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or(unknown_issuer))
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

    pub(crate) fn has_key(&self, public_key: &[u8]) -> bool {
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
            public_key: parsed.public_key().raw.to_vec(),
            expiry_s: validity_of(certificate).expiry_s,
            verifier,
        })
    }
}
