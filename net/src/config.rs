//! The `[security]` section of the configuration.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use skerry_proto::types::KeyspaceId;

use crate::cert_directory::{ADMIN, CLIENT, CertDirectory, METRICS, NODE};
use crate::patterns::Pattern;

/// How far a process with certificates has moved from plain connections to TLS. Neighbouring modes work together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Accepts plain and TLS connections, and dials plain ones.
    Accept,
    /// Accepts plain and TLS connections, and dials TLS.
    Prefer,
    /// Accepts and dials only TLS.
    #[default]
    Require,
}

/// How an entry of `limited-clients` refers to a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected the name of a keyspace, in quotes")]
pub enum KeyspaceRef {
    Name(String),
    /// The only form in 0.2.0. In another cluster, the same id may belong to another keyspace.
    Id(u32),
}

/// A client that may use only some keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitedClient {
    pub name: String,
    /// With API version 2: the keyspace, inside which `start` and `end` then lie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<KeyspaceRef>,
    #[serde(default)]
    pub start: String,
    /// The exclusive end of the key range. Empty means no end.
    #[serde(default)]
    pub end: String,
    /// Whether the client may split regions within its key range.
    #[serde(default)]
    pub split: bool,
}

skerry_base::section! {
    /// TLS, roles and limits on connections, for all ports of a process. See `docs/operate/security.md`.
    pub struct SecurityConfig in "security" {
        /// The trusted authorities, in PEM. With `cert-path` and `key-path` it turns TLS on. `--certs` sets all three,
        /// and `crl-path`.
        stable ca_path: String = String::new(),
        /// This node's certificate, then any intermediate ones. It must name the hosts by which the node is reached,
        /// and allow the usages serverAuth and clientAuth.
        stable cert_path: String = String::new(),
        /// The key of that certificate, without a password.
        stable key_path: String = String::new(),
        /// Revocation lists, in PEM. Empty means none.
        stable crl_path: String = String::new(),
        /// With certificates: `accept` takes plain connections and TLS, and dials plain; `prefer` takes both, and dials
        /// TLS; `require` takes only TLS. A plain connection may do everything. Flag: `--tls-mode`.
        stable mode: TlsMode = TlsMode::default(),
        /// Certificates of stores and schedulers, which may do everything. Here and below, a name is compared whole
        /// with the common name and with each alternative name (host, URI or mail address). It may also be a pattern,
        /// such as `*.db.example.com` or `spiffe://example.com/db/*`.
        stable node_names: Vec<String> = vec![NODE.common_name.to_string()],
        /// Certificates that may change the cluster, and do all that the next two roles may.
        stable admin_names: Vec<String> = vec![ADMIN.common_name.to_string()],
        /// Certificates that may read and write all keys.
        stable client_names: Vec<String> = vec![CLIENT.common_name.to_string()],
        /// Certificates that may read the HTTP pages.
        stable metrics_names: Vec<String> = vec![METRICS.common_name.to_string()],
        /// Clients of some keys only. Each entry has a `name`, and one or more of `keyspace` (a name), `start` and
        /// `end`. With `split = true` it may split regions there. A name may have several entries.
        stable limited_clients: Vec<LimitedClient> = Vec::new(),
        /// If this list or the next is not empty, a certificate needs a common name from this one or an alternative
        /// name from the next, besides a role.
        stable cert_allowed_cn: Vec<String> = Vec::new(),
        /// The alternative names that are allowed. See `cert-allowed-cn`.
        stable cert_allowed_san: Vec<String> = Vec::new(),
        /// Lets a new data directory be served beyond loopback without requiring TLS. Flag: `--insecure`.
        stable insecure: bool = false,
        /// Connections that the process accepts on all ports but etcd's, at most half of its limit of open files.
        /// Nodes with a certificate are always accepted.
        advanced connections_max: u32 = 16_384,
        /// Connections that the process accepts from one IP address, on all ports but etcd's.
        advanced connections_per_address_max: u32 = 4_096,
        /// Connections to the etcd port, of which one certificate, or without TLS one address, gets seven eighths of
        /// what the others leave. Lowered until an eighth of the limit of open files is left beside all connections.
        advanced etcd_connections_max: u32 = 65_536,
        /// How long a new connection may take for its handshake, and again to begin speaking HTTP.
        advanced handshake_timeout_ms as "handshake-timeout": u32 = 10_000,
        /// How long a peer may leave its responses unread before its connection is closed.
        stable write_timeout_ms as "write-timeout": u32 = 60_000,
    }
    without keys {
        /// How often the four files, and the names in this section, are read. Short, so that a revocation takes effect
        /// at once. Only tests change it.
        reload_interval_ms: u32 = 1_000,
        /// The ids of the keyspaces that `limited-clients` names. A name that is missing here grants nothing.
        keyspace_ids: BTreeMap<String, u32> = BTreeMap::new(),
        /// Whether the scheduler has been asked for those ids since this process started.
        has_keyspace_ids: bool = false,
    }
}

impl SecurityConfig {
    /// The keys that a running process reads again from its file. [`SecurityConfig::with_roles_from`] copies them.
    pub const RELOADABLE_KEYS: [&str; 7] = [
        "node-names",
        "admin-names",
        "client-names",
        "metrics-names",
        "limited-clients",
        "cert-allowed-cn",
        "cert-allowed-san",
    ];

    /// Returns these settings with the lists of names of `other`.
    pub fn with_roles_from(&self, other: SecurityConfig) -> SecurityConfig {
        SecurityConfig {
            node_names: other.node_names,
            admin_names: other.admin_names,
            client_names: other.client_names,
            metrics_names: other.metrics_names,
            limited_clients: other.limited_clients,
            cert_allowed_cn: other.cert_allowed_cn,
            cert_allowed_san: other.cert_allowed_san,
            ..self.clone()
        }
    }

    /// Returns the mode, or `None` if there are no certificates.
    pub fn tls_mode(&self) -> Option<TlsMode> {
        (!self.cert_path.is_empty()).then_some(self.mode)
    }

    /// Sets the TLS paths to the files named `file_stem` in `directory`, or else to its `tls.crt` and `tls.key`.
    pub fn use_cert_directory(&mut self, directory: &CertDirectory, file_stem: &str) {
        let file_stem = directory.find_file_stem(&[file_stem]).unwrap_or(file_stem);
        let text = |path: &Path| path.display().to_string();
        self.ca_path = text(&directory.ca());
        self.cert_path = text(&directory.cert(file_stem));
        self.key_path = text(&directory.key(file_stem));
        if directory.crl().exists() {
            self.crl_path = text(&directory.crl());
        }
    }

    /// Sets the TLS paths to the files of the most privileged client whose key is in `directory`.
    pub fn use_client_cert_directory(&mut self, directory: &CertDirectory) -> crate::Result<()> {
        let file_stem = directory
            .find_file_stem(&[ADMIN.file_stem, CLIENT.file_stem, METRICS.file_stem])
            .ok_or_else(|| crate::Error::NoClientKey { path: directory.path().to_path_buf() })?;
        self.use_cert_directory(directory, file_stem);
        Ok(())
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        let paths = [
            ("ca-path", &self.ca_path),
            ("cert-path", &self.cert_path),
            ("key-path", &self.key_path),
        ];
        // Each of these means that the operator expects TLS, which must not be silently disabled.
        let expects_tls = paths.iter().any(|(_, path)| !path.is_empty())
            || !self.crl_path.is_empty()
            || self.mode != TlsMode::default()
            || !self.limited_clients.is_empty()
            || !self.cert_allowed_cn.is_empty()
            || !self.cert_allowed_san.is_empty();
        for (name, _) in paths.iter().filter(|(_, path)| expects_tls && path.is_empty()) {
            problems.push(format!(
                "security.{name} is empty; TLS needs ca-path, cert-path and key-path"
            ));
        }

        let numbers = [
            ("connections-max", self.connections_max),
            ("connections-per-address-max", self.connections_per_address_max),
            ("etcd-connections-max", self.etcd_connections_max),
            ("handshake-timeout", self.handshake_timeout_ms),
            ("write-timeout", self.write_timeout_ms),
        ];
        for (name, _) in numbers.iter().filter(|(_, number)| *number == 0) {
            problems.push(format!("security.{name} is 0; it must be greater than 0"));
        }

        problems.extend(
            self.limited_clients.iter().filter_map(|client| self.limited_client_problem(client)),
        );
        problems.extend(self.pattern_problems());
        problems
    }

    /// Returns advice on the first entry of `limited-clients` that may not grant what its author means.
    pub fn limited_client_warning(&self) -> Option<String> {
        self.limited_clients.iter().find_map(|LimitedClient { name, keyspace, .. }| {
            let warning = match keyspace.as_ref()? {
                KeyspaceRef::Id(id) => format!(
                    "has the keyspace id {id}, which a restore may not keep. Once all nodes run 0.3.0 or later, \
                     replace each id with the name that `skerry ctl keyspace list` shows, in quotes"
                ),
                KeyspaceRef::Name(keyspace)
                    if self.has_keyspace_ids && !self.keyspace_ids.contains_key(keyspace) =>
                {
                    format!("has the keyspace {keyspace:?}, which does not exist. Create it, or correct the name")
                }
                KeyspaceRef::Name(_) => return None,
            };
            Some(format!("security.limited-clients: {name:?} {warning}"))
        })
    }

    /// Reports malformed patterns, and patterns that cover an entry with fewer rights. Letting the narrower entry win
    /// would not be safe: removing it would then give its holder more rights.
    fn pattern_problems(&self) -> Vec<String> {
        let limited_names = self.limited_clients.iter().map(|client| client.name.clone()).collect();
        let node = ("node-names", &self.node_names);
        let admin = ("admin-names", &self.admin_names);
        let client = ("client-names", &self.client_names);
        let metrics = ("metrics-names", &self.metrics_names);
        let limited = ("limited-clients", &limited_names);
        let allowed_cn = ("cert-allowed-cn", &self.cert_allowed_cn);
        let allowed_san = ("cert-allowed-san", &self.cert_allowed_san);
        let lists_with_weaker_lists = [
            (node, vec![admin, client, metrics, limited]),
            (admin, vec![client, metrics, limited]),
            (client, vec![limited]),
            (metrics, vec![]),
            (limited, vec![]),
            (allowed_cn, vec![]),
            (allowed_san, vec![]),
        ];

        let mut problems = Vec::new();
        for ((key, entries), weaker_lists) in lists_with_weaker_lists {
            for entry in entries {
                let Some(pattern) = Pattern::parse(entry) else {
                    problems.push(format!(
                        "security.{key}: {entry:?} is not a valid pattern; write it like *.example.com, \
                         db-*.example.com or spiffe://example.com/path/*"
                    ));
                    continue;
                };
                let is_covered = |other: &&String| {
                    Pattern::parse(other).is_some_and(|other| pattern.covers(other))
                };
                for (weaker_key, weaker_entries) in &weaker_lists {
                    problems.extend(weaker_entries.iter().find(is_covered).map(|covered| {
                        format!(
                            "security.{key}: {entry:?} also matches {covered:?} of {weaker_key}, which is meant to \
                             have fewer rights; narrow the pattern"
                        )
                    }));
                }
            }
        }
        problems
    }

    /// Returns the first problem with an entry of `limited-clients`, if it has any.
    fn limited_client_problem(&self, client: &LimitedClient) -> Option<String> {
        let LimitedClient { name, keyspace, start, end, .. } = client;
        let unlimited = [&self.node_names, &self.admin_names, &self.client_names];
        let problem = if unlimited.iter().any(|names| names.contains(name)) {
            "also has a role without limits"
        } else if keyspace.is_none() && start.is_empty() && end.is_empty() {
            "has no keyspace, start or end"
        } else if matches!(keyspace, Some(KeyspaceRef::Id(id)) if KeyspaceId::try_from(*id).is_err())
        {
            "has a keyspace id of more than 24 bits"
        } else if !end.is_empty() && end <= start {
            "has an end that is not above its start"
        } else {
            return None;
        };
        Some(format!("security.limited-clients: {name:?} {problem}"))
    }
}
