//! The files in a directory of certificates. `authority` writes them, and clients and servers read them.

use std::path::{Path, PathBuf};

/// The name of the certificate and the key in a TLS Secret of Kubernetes.
const KUBERNETES_FILE: &str = "tls";

/// A role that gets a certificate by default: the name of its files, and the name in that certificate.
#[derive(Clone, Copy, Debug)]
pub struct BuiltinRole {
    pub file_stem: &'static str,
    pub common_name: &'static str,
}

pub const NODE: BuiltinRole = BuiltinRole { file_stem: "node", common_name: "skerry-node" };
pub const ADMIN: BuiltinRole = BuiltinRole { file_stem: "admin", common_name: "skerry-admin" };
pub const CLIENT: BuiltinRole = BuiltinRole { file_stem: "client", common_name: "skerry-client" };
pub const METRICS: BuiltinRole =
    BuiltinRole { file_stem: "metrics", common_name: "skerry-metrics" };

/// The layout of a directory of certificates.
#[derive(Clone, Debug)]
pub struct CertDirectory(pub(crate) PathBuf);

impl CertDirectory {
    pub fn new(path: &Path) -> CertDirectory {
        // Absolute and without a final slash, so that the authority's directory can be named after it.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
        CertDirectory(path.components().collect())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the trusted authorities' certificates.
    pub fn ca(&self) -> PathBuf {
        self.cert("ca")
    }

    /// Returns the path of the revocation list.
    pub fn crl(&self) -> PathBuf {
        self.0.join("revoked.crl")
    }

    pub fn cert(&self, file_stem: &str) -> PathBuf {
        self.0.join(format!("{file_stem}.crt"))
    }

    pub fn key(&self, file_stem: &str) -> PathBuf {
        self.0.join(format!("{file_stem}.key"))
    }

    /// Returns the first of `file_stems` whose key is in this directory, or else `tls` if there is a `tls.key`.
    pub fn find_file_stem<'a>(&self, file_stems: &[&'a str]) -> Option<&'a str> {
        let mut candidates = file_stems.iter().copied().chain([KUBERNETES_FILE]);
        candidates.find(|file_stem| self.key(file_stem).exists())
    }
}
