//! Explains why a certificate or a key cannot be used, for `tls_context`, `acceptor` and `dial`. rustls decides what is
//! valid, but its errors name neither the certificate nor the remedy.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, OtherError};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521,
    OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

use crate::certificates::{parse_certificate, parse_pem};
use crate::counters::RefusalReason;
use crate::{Error, Result};

const SUPPORTED_KEYS: &str =
    "use ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
const RSA_BITS_MIN: usize = 2_048;

/// The refusal of a peer's certificate, on its way through rustls to [`explain_tls_error`].
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CertRefusal {
    pub(crate) reason: RefusalReason,
    pub(crate) message: String,
}

impl From<CertRefusal> for rustls::Error {
    fn from(refusal: CertRefusal) -> rustls::Error {
        CertificateError::Other(OtherError(std::sync::Arc::new(refusal))).into()
    }
}

/// Returns the first key in a PEM file.
pub(crate) fn parse_key(pem: &[u8], path: &str) -> Result<PrivateKeyDer<'static>> {
    let text = String::from_utf8_lossy(pem);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(Error::EncryptedKey { path: path.into() });
    }
    Ok(parse_pem::<PrivateKeyDer>(pem, path, "unencrypted key")?.remove(0))
}

/// Explains why rustls has refused to use a key with a well-formed certificate.
pub(crate) fn key_problem(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => {
            "it does not belong to the first certificate in that file".to_string()
        }
        rustls::Error::InvalidCertificate(_) => explain_tls_error(error).1,
        _ => format!("it is malformed or of an unsupported kind; {SUPPORTED_KEYS}"),
    }
}

/// Returns the reason why no peer would accept this as the certificate of a node or client, whoever has signed it.
pub(crate) fn leaf_problem(leaf: &CertificateDer<'_>) -> Option<String> {
    let Some(leaf) = parse_certificate(leaf) else {
        return Some("the certificate is malformed".to_string());
    };
    if leaf.version() != X509Version::V3 {
        return Some(format!(
            "{} is of X.509 version {}, and version 3 is needed; issue it again with an extension, such as \
             extendedKeyUsage",
            describe_certificate(&leaf),
            leaf.version().0.saturating_add(1)
        ));
    }
    unsupported_key(&leaf)
}

/// Returns the reason why a certificate is not valid at `now_s`.
pub(crate) fn date_problem(certificate: &CertificateDer<'_>, now_s: u64) -> Option<String> {
    let certificate = parse_certificate(certificate)?;
    let period = certificate.validity();
    let now_s = i64::try_from(now_s).ok()?;
    let title = describe_certificate(&certificate);

    if now_s < period.not_before.timestamp() {
        Some(format!("{title} is not valid yet, only from {}; check the clocks", period.not_before))
    } else if now_s > period.not_after.timestamp() {
        Some(format!("{title} has expired, on {}", period.not_after))
    } else {
        None
    }
}

/// Explains the `error` with which the process's own `chain` was refused. `issuers` is its path to a root, if any.
pub(crate) fn chain_problem(
    error: &rustls::Error,
    chain: &[CertificateDer<'_>],
    issuers: &[CertificateDer<'_>],
    now_s: u64,
) -> String {
    let (reason, general_message) = explain_tls_error(error);
    let specific_message = match reason {
        RefusalReason::Expired | RefusalReason::NotYetValid => {
            let mut path = chain.iter().take(1).chain(issuers);
            path.find_map(|certificate| date_problem(certificate, now_s))
        }
        RefusalReason::Authority => authority_problem(chain, issuers),
        _ => None,
    };
    specific_message.unwrap_or(general_message)
}

/// Explains why no trusted authority vouches for `chain`, if the cause is a common mistake.
fn authority_problem(
    chain: &[CertificateDer<'_>],
    issuers: &[CertificateDer<'_>],
) -> Option<String> {
    if chain.first().and_then(parse_certificate).is_some_and(|leaf| leaf.is_ca()) {
        return Some(
            "it is the certificate of an authority; issue one without CA:true".to_string(),
        );
    }

    if issuers.is_empty() {
        let last = parse_certificate(chain.last()?)?;
        return Some(format!(
            "no trusted authority has signed {}. Its issuer is {:?}: if that is an intermediate authority, append \
             its certificate to this file; if it is a root, add it to the file of authorities",
            describe_certificate(&last),
            last.issuer().to_string()
        ));
    }

    issuers.iter().filter_map(parse_certificate).find_map(|issuer| unsupported_key(&issuer))
}

/// Returns an explanation if the certificate's public key is of an unsupported kind or size.
pub(crate) fn unsupported_key(certificate: &X509Certificate<'_>) -> Option<String> {
    let key = certificate.public_key();
    let algorithm = &key.algorithm.algorithm;
    let kind = if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        match key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok()) {
            Some(curve) if curve == OID_EC_P256 || curve == OID_NIST_EC_P384 => return None,
            Some(curve) if curve == OID_NIST_EC_P521 => "a P-521 key".to_string(),
            Some(curve) => format!("a key on the curve {curve}"),
            None => "a key with explicit curve parameters".to_string(),
        }
    } else if *algorithm == OID_PKCS1_RSAENCRYPTION {
        match key.parsed() {
            Ok(PublicKey::RSA(rsa)) if rsa.modulus.len() * 8 < RSA_BITS_MIN => {
                format!("an RSA key of {} bits", rsa.key_size())
            }
            _ => return None,
        }
    } else if *algorithm == OID_SIG_ED25519 {
        return None;
    } else {
        format!("a key of the algorithm {algorithm}")
    };

    Some(format!(
        "{} has {kind}, which is not supported; {SUPPORTED_KEYS}",
        describe_certificate(certificate)
    ))
}

/// Names a certificate in a message. The subject is escaped, because a peer may have chosen it.
fn describe_certificate(certificate: &X509Certificate<'_>) -> String {
    format!("the certificate {:?}", certificate.subject().to_string())
}

/// Returns the reason under which a failed handshake is counted, and a message for the operator.
pub(crate) fn explain_tls_error(error: &rustls::Error) -> (RefusalReason, String) {
    use CertificateError::*;
    let (reason, message) = match error {
        rustls::Error::NoCertificatesPresented => {
            (RefusalReason::NoCertificate, "there is no certificate")
        }
        rustls::Error::InvalidCertificate(invalid) => match invalid {
            Expired | ExpiredContext { .. } => {
                (RefusalReason::Expired, "the certificate has expired")
            }
            NotValidYet | NotValidYetContext { .. } => {
                (RefusalReason::NotYetValid, "the certificate is not valid yet; check the clocks")
            }
            Revoked => (RefusalReason::Revoked, "the certificate is revoked"),
            InvalidPurpose | InvalidPurposeContext { .. } => (
                RefusalReason::Usage,
                "the extended key usage of the certificate, or of an intermediate one, does not allow this",
            ),
            UnknownIssuer | BadSignature => (
                RefusalReason::Authority,
                "no trusted authority has signed the certificate, or an intermediate certificate is missing",
            ),
            UnsupportedSignatureAlgorithmContext { .. }
            | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => (
                RefusalReason::Authority,
                "the chain has a signature that is not supported, such as one with SHA-1, with a P-521 key, or with \
                 ECDSA and SHA-512",
            ),
            BadEncoding => (RefusalReason::Authority, "the certificate is malformed"),
            Other(OtherError(cause)) => {
                return match cause.downcast_ref::<CertRefusal>() {
                    Some(refusal) => (refusal.reason, refusal.message.clone()),
                    None => (
                        RefusalReason::Authority,
                        format!("the chain breaks a rule of X.509: {cause}"),
                    ),
                };
            }
            other => return (RefusalReason::Authority, other.to_string()),
        },
        other => return (RefusalReason::Protocol, other.to_string()),
    };
    (reason, message.to_string())
}

/// Returns why a server has refused this process's certificate, or `None` if `error` has another cause.
pub(crate) fn refusal_by_server(error: &std::io::Error) -> Option<&'static str> {
    let rustls::Error::AlertReceived(alert) = error.get_ref()?.downcast_ref()? else { return None };
    Some(match alert {
        AlertDescription::CertificateRequired => "none was given",
        AlertDescription::CertificateRevoked => "it is revoked",
        AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
        AlertDescription::UnknownCA => {
            "its authority is not trusted there, or an intermediate certificate is missing from its file"
        }
        AlertDescription::UnsupportedCertificate => "its extended key usage lacks clientAuth",
        AlertDescription::DecryptError => {
            "a signature in its chain is wrong or not supported, such as one with SHA-1 or a P-521 key"
        }
        AlertDescription::CertificateUnknown => "its name may have no role there",
        _ => return None,
    })
}
