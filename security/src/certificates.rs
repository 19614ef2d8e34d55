//! Parses PEM files and certificates, for `authority`, `trust` and `dial`.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;

use crate::{Error, Result};

/// Returns all objects of one kind in a PEM file: at least one.
pub(crate) fn all_in<T: PemObject>(pem: &[u8], path: &str, kind: &str) -> Result<Vec<T>> {
    // The parser's errors quote the file, which may hold a key.
    let all = T::pem_slice_iter(pem).collect::<Result<Vec<T>, _>>().ok();
    all.filter(|all| !all.is_empty())
        .ok_or_else(|| Error(format!("{path} has no {kind} in PEM format, or is cut short")))
}

pub(crate) fn parsed<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

pub(crate) fn earliest_expiry_s(certificates: &[CertificateDer<'_>]) -> u64 {
    let ends = certificates.iter().filter_map(parsed).map(|it| it.validity().not_after.timestamp());
    ends.min().map_or(0, |end| end.try_into().unwrap_or(0))
}
