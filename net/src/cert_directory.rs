//! The files in a directory of certificates. `authority` writes them, and clients and servers read them.

use std::path::{Path, PathBuf};

/// The name of the certificate and the key in a TLS Secret of Kubernetes.
const KUBERNETES_FILE: &str = "tls";

/// The holder of a role: the name of its files, and the name in its certificate.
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

/// The layout of a folder of certificates.
#[derive(Clone, Debug)]
pub struct CertDirectory(pub(crate) PathBuf);

impl CertDirectory {
    pub fn new(path: &Path) -> CertDirectory {
        // Absolute and without a final slash, so that the authority's folder can be named after it.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
        CertDirectory(path.components().collect())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn ca(&self) -> PathBuf {
        self.cert("ca")
    }

    pub fn crl(&self) -> PathBuf {
        self.0.join("revoked.crl")
    }

    pub fn cert(&self, holder: &str) -> PathBuf {
        self.0.join(format!("{holder}.crt"))
    }

    pub fn key(&self, holder: &str) -> PathBuf {
        self.0.join(format!("{holder}.key"))
    }

    /// Returns the name of the files to use: that of the first of `holders` whose key is here, or else `tls` if there
    /// is a `tls.key`.
    pub fn find_file_stem<'a>(&self, holders: &[&'a str]) -> Option<&'a str> {
        let mut candidates = holders.iter().copied().chain([KUBERNETES_FILE]);
        candidates.find(|holder| self.key(holder).exists())
    }
}
