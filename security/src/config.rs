//! The `[security]` section. `kv/src/config/security.rs` describes its keys to users.

use std::path::Path;

use serde::{Deserialize, Serialize};
use skerry_proto::types::KeyspaceId;

use crate::authority::{ADMIN, CLIENT, Folder, METRICS, NODE};

/// How far a process with certificates has moved from plain connections to TLS. Neighbouring modes work together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Accepts both kinds, and dials plain.
    Accept,
    /// Accepts both kinds, and dials TLS.
    Prefer,
    /// Accepts and dials only TLS.
    #[default]
    Require,
}

/// A client that may use only some keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitedClient {
    pub name: String,
    /// With API version 2: the keyspace, inside which `start` and `end` then lie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<u32>,
    #[serde(default)]
    pub start: String,
    /// Exclusive; empty means no end.
    #[serde(default)]
    pub end: String,
    /// Whether it may split regions at these keys.
    #[serde(default)]
    pub split: bool,
}

/// `[security]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct SecurityConfig {
    pub ca_path: String,
    pub cert_path: String,
    pub key_path: String,
    pub crl_path: String,
    pub mode: Mode,
    pub node_names: Vec<String>,
    pub admin_names: Vec<String>,
    pub client_names: Vec<String>,
    pub metrics_names: Vec<String>,
    pub limited_clients: Vec<LimitedClient>,
    pub cert_allowed_cn: Vec<String>,
    pub cert_allowed_san: Vec<String>,
    pub reload_interval_ms: u32,
    pub insecure: bool,
    pub connections_max: u32,
    pub connections_per_address_max: u32,
    pub handshake_timeout_ms: u32,
    pub write_timeout_ms: u32,
}

impl Default for SecurityConfig {
    fn default() -> SecurityConfig {
        SecurityConfig {
            ca_path: String::new(),
            cert_path: String::new(),
            key_path: String::new(),
            crl_path: String::new(),
            mode: Mode::default(),
            node_names: vec![NODE.name.to_string()],
            admin_names: vec![ADMIN.name.to_string()],
            client_names: vec![CLIENT.name.to_string()],
            metrics_names: vec![METRICS.name.to_string()],
            limited_clients: Vec::new(),
            cert_allowed_cn: Vec::new(),
            cert_allowed_san: Vec::new(),
            reload_interval_ms: 1_000,
            insecure: false,
            connections_max: 16_384,
            connections_per_address_max: 4_096,
            handshake_timeout_ms: 10_000,
            write_timeout_ms: 60_000,
        }
    }
}

impl SecurityConfig {
    /// Returns the mode, or `None` if there are no certificates.
    pub fn tls(&self) -> Option<Mode> {
        (!self.cert_path.is_empty()).then_some(self.mode)
    }

    /// Names the files of `holder` in a folder that `skerry cert create` wrote.
    pub fn use_folder(&mut self, folder: &Folder, holder: &str) {
        let text = |path: &Path| path.display().to_string();
        self.ca_path = text(&folder.ca());
        self.cert_path = text(&folder.cert(holder));
        self.key_path = text(&folder.key(holder));
        if folder.crl().exists() {
            self.crl_path = text(&folder.crl());
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let paths = [
            ("ca-path", &self.ca_path),
            ("cert-path", &self.cert_path),
            ("key-path", &self.key_path),
        ];
        // Each of these means that the operator expects TLS, which must not be off without a word.
        let is_meant = paths.iter().any(|(_, path)| !path.is_empty())
            || !self.crl_path.is_empty()
            || self.mode != Mode::default()
            || !self.limited_clients.is_empty()
            || !self.cert_allowed_cn.is_empty()
            || !self.cert_allowed_san.is_empty();
        for (name, _) in paths.iter().filter(|(_, path)| is_meant && path.is_empty()) {
            problems.push(format!(
                "security.{name} is empty; TLS needs ca-path, cert-path and key-path"
            ));
        }
        let numbers = [
            ("reload-interval-ms", self.reload_interval_ms),
            ("connections-max", self.connections_max),
            ("connections-per-address-max", self.connections_per_address_max),
            ("handshake-timeout-ms", self.handshake_timeout_ms),
            ("write-timeout-ms", self.write_timeout_ms),
        ];
        for (name, _) in numbers.iter().filter(|(_, number)| *number == 0) {
            problems.push(format!("security.{name} is 0; it must be at least 1"));
        }
        problems.extend(self.limited_clients.iter().filter_map(|client| self.problem_of(client)));
        problems
    }

    fn problem_of(&self, client: &LimitedClient) -> Option<String> {
        let LimitedClient { name, keyspace, start, end, .. } = client;
        let unlimited = [&self.node_names, &self.admin_names, &self.client_names];
        let problem = if unlimited.iter().any(|names| names.contains(name)) {
            "also has a role without limits"
        } else if keyspace.is_none() && start.is_empty() && end.is_empty() {
            "has no keyspace, start or end"
        } else if keyspace.is_some_and(|id| KeyspaceId::try_from(id).is_err()) {
            "has a keyspace id of more than 24 bits"
        } else if !end.is_empty() && end <= start {
            "has an end that is not above its start"
        } else {
            return None;
        };
        Some(format!("security.limited-clients: {name:?} {problem}"))
    }
}
