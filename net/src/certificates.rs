//! Parses PEM files and certificates, and finds the chain of a certificate, for `authority`, `tls_context` and `dial`.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::GeneralName;

use crate::validity::Validity;
use crate::{Error, Result};

/// The most authorities above a certificate that rustls accepts: six intermediate ones and a root.
const ISSUERS_MAX: usize = 7;

/// Returns all objects of one kind in a PEM file, or an error if there are none. `path` and `kind` are for that error.
pub(crate) fn parse_pem<T: PemObject>(pem: &[u8], path: &str, kind: &str) -> Result<Vec<T>> {
    match T::pem_slice_iter(pem).collect::<Result<Vec<T>, _>>() {
        Ok(objects) if !objects.is_empty() => Ok(objects),
        // The parser's error is discarded because it quotes the file, which may hold a key.
        _ => Err(Error::InvalidPem { path: path.into(), kind: kind.to_string() }),
    }
}

pub(crate) fn parse_certificate<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// Returns the host names and the IP addresses for which a server's certificate is valid.
pub(crate) fn hosts_of(certificate: &X509Certificate<'_>) -> Vec<String> {
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_string()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|extension| &extension.value.general_names);
    names.filter_map(host).collect()
}

/// Returns the validity period of a certificate. A malformed certificate counts as expired.
pub(crate) fn validity_of(certificate: &CertificateDer<'_>) -> Validity {
    let Some(certificate) = parse_certificate(certificate) else { return Validity::default() };
    let start_s = u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or(0);
    let expiry_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);

    // A lifetime of 0 would mean that it is unknown.
    Validity { expiry_s, lifetime_s: expiry_s.saturating_sub(start_s).max(1) }
}

/// Returns the authorities above the first certificate of `chain`, up to one of `roots`, or none if there is no such
/// path. An authority that was renewed or cross-signed gives several paths; this is the one that stays valid longest.
///
/// It checks neither dates nor constraints, so it does not show that the chain can be trusted.
pub(crate) fn issuers_of(
    chain: &[CertificateDer<'static>],
    roots: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let Some((leaf, intermediates)) = chain.split_first() else { return Vec::new() };

    let mut complete_paths = Vec::new();
    let mut partial_paths = vec![Vec::new()];
    while let Some(path) = partial_paths.pop() {
        let last = path.last().unwrap_or(leaf);
        let extended = |issuer| [&path[..], std::slice::from_ref(issuer)].concat();
        complete_paths.extend(roots.iter().filter(|root| has_signed(root, last)).map(extended));

        if path.len() + 1 < ISSUERS_MAX {
            let unused = intermediates.iter().filter(|issuer| !path.contains(issuer));
            partial_paths.extend(unused.filter(|issuer| has_signed(issuer, last)).map(extended));
        }
    }

    let longest_valid = complete_paths
        .into_iter()
        .max_by_key(|path| path.iter().map(|issuer| validity_of(issuer).expiry_s).min());
    longest_valid.unwrap_or_default()
}

/// Whether `issuer` has signed `certificate`. If the algorithm is unsupported, matching names are enough, so that an
/// error can name that issuer.
fn has_signed(issuer: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    let Some(issuer) = parse_certificate(issuer) else { return false };
    let Some(certificate) = parse_certificate(certificate) else { return false };
    if certificate.issuer().as_raw() != issuer.subject().as_raw() {
        return false;
    }
    let verified = certificate.verify_signature(Some(issuer.public_key()));
    matches!(verified, Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm))
}
