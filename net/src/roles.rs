//! Derives the roles of a peer from the names in its certificate. `tls_context` does this during the handshake, and
//! `auth_layer` and the stores' handlers check the result.
//!
//! **Invariant.** A pattern never adds to the rights of a certificate that is listed by an exact name, or that has
//! another name with a weaker role. Checked by `a_second_name_that_matches_a_pattern_adds_no_rights`.

use std::collections::{BTreeMap, BTreeSet};

use skerry_base::key_scope::KeyScope;
use skerry_proto::codec::{KeyMode, keyspace_prefix};
use skerry_proto::etcd::{common_name, parse_common_name};
use skerry_proto::types::KeyspaceId;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::calls::Access;
use crate::config::{KeyspaceRef, LimitedClient, SecurityConfig};
use crate::patterns::Pattern;

/// The most callers that [`Identities`] records for one connection.
const IDENTITIES_MAX: usize = 1_024;

/// The names in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CertNames {
    pub(crate) common: Vec<String>,
    /// Host names, URIs and mail addresses.
    pub(crate) alternative: Vec<String>,
}

impl CertNames {
    pub(crate) fn from_certificate(certificate: &X509Certificate<'_>) -> CertNames {
        let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let extension = certificate.subject_alternative_name().ok().flatten();
        let alternative = extension.iter().flat_map(|extension| &extension.value.general_names);
        let alternative = alternative.filter_map(|name| match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
                Some(name.to_string())
            }
            _ => None,
        });
        CertNames { common: common.map(String::from).collect(), alternative: alternative.collect() }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &String> {
        self.common.iter().chain(&self.alternative)
    }

    /// Whether one of the names equals `entry`. An issuer of SPIFFE ids may copy any common name from the request, so a
    /// certificate with such an id cannot claim another id in its common name.
    fn matches_exactly(&self, entry: &str) -> bool {
        let is_uri = |name: &str| name.contains("://");
        if is_uri(entry) && self.alternative.iter().any(|name| is_uri(name)) {
            return self.alternative.iter().any(|name| name == entry);
        }
        self.all().any(|name| name == entry)
    }

    /// The name for logs and errors. Escaped, because the peer chose it.
    pub(crate) fn display_name(&self) -> String {
        format!("{:?}", self.all().next().map_or("", String::as_str))
    }
}

/// The certificates whose rights a connection has used: its peer's certificate, and the certificates of the callers
/// that the peer has impersonated. Open streams keep their rights, so the connection must be closed when one of these
/// changes its roles.
#[derive(Default)]
pub(crate) struct Identities {
    names: BTreeSet<CertNames>,
}

impl Identities {
    pub(crate) fn add(&mut self, names: &CertNames) {
        if !self.is_full() {
            self.names.insert(names.clone());
        }
    }

    /// Whether any of these certificates may have other roles under `new` than under `old`.
    pub(crate) fn have_changed(&self, old: &SecurityConfig, new: &SecurityConfig) -> bool {
        if self.is_full() {
            // Some callers may not have been recorded.
            return true;
        }
        self.names
            .iter()
            .any(|names| Roles::from_names(names, old) != Roles::from_names(names, new))
    }

    fn is_full(&self) -> bool {
        self.names.len() >= IDENTITIES_MAX
    }
}

/// The roles of a certificate. A node may do all that an admin may, and an admin all that the others may.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Roles {
    pub(crate) is_node: bool,
    is_admin: bool,
    is_client: bool,
    can_read_metrics: bool,
    /// The keys of a [limited client](LimitedClient). `None` for all others.
    pub(crate) scope: Option<KeyScope>,
    /// The keys at which a limited client may split regions.
    pub(crate) split_scope: KeyScope,
    /// The names of the entries of `limited-clients` that apply.
    pub(crate) limited_names: Vec<String>,
    /// Whether one of those entries names a keyspace, and the process has yet to look up any.
    pub(crate) awaits_keyspace_ids: bool,
    /// The name and id of an etcd tenant. Its certificates have no other role.
    pub(crate) etcd_tenant: Option<(String, u32)>,
    pub(crate) names: CertNames,
    pub(crate) origin: Origin,
}

/// Who vouches for a peer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster: by its authority, or by allowing plain connections.
    #[default]
    Cluster,
    /// An etcd tenant's authority. The certificate's common name means something only inside that tenant.
    TenantCa { common_name: Option<String> },
    /// Nobody: this is a TLS client of the etcd port that has no certificate.
    Anonymous,
}

impl Roles {
    /// The roles of a plain connection, where the mode allows one. It has no name, and so no limits.
    pub(crate) const ALL: Roles = Roles {
        is_node: true,
        is_admin: true,
        is_client: true,
        can_read_metrics: true,
        scope: None,
        split_scope: KeyScope::new(Vec::new()),
        limited_names: Vec::new(),
        awaits_keyspace_ids: false,
        etcd_tenant: None,
        names: CertNames { common: Vec::new(), alternative: Vec::new() },
        origin: Origin::Cluster,
    };

    /// Returns the roles of a certificate from a tenant's own authority. Its `claimed` names are replaced by the
    /// tenant's, so that they reach neither a role list, nor a limit, nor another node.
    pub(crate) fn from_tenant_ca(tenant: &str, id: u32, claimed: CertNames) -> Roles {
        Roles {
            etcd_tenant: Some((tenant.to_string(), id)),
            names: CertNames { common: vec![common_name(tenant, id)], alternative: Vec::new() },
            origin: Origin::TenantCa { common_name: claimed.common.into_iter().next() },
            ..Roles::default()
        }
    }

    /// Returns the empty roles of a TLS client without a certificate.
    pub(crate) fn anonymous() -> Roles {
        Roles { origin: Origin::Anonymous, ..Roles::default() }
    }

    /// Returns the roles that `config` grants to a certificate, or `None` if it grants none.
    pub(crate) fn from_names(names: &CertNames, config: &SecurityConfig) -> Option<Roles> {
        let SecurityConfig { cert_allowed_cn, cert_allowed_san, .. } = config;
        let has_no_allow_list = cert_allowed_cn.is_empty() && cert_allowed_san.is_empty();
        let is_allowed = has_no_allow_list
            || any_matches(cert_allowed_cn, &names.common)
            || any_matches(cert_allowed_san, &names.alternative);
        if !is_allowed {
            return None;
        }

        if let Some((name, id)) = names.common.iter().find_map(|name| parse_common_name(name)) {
            let etcd_tenant = Some((name.to_string(), id));
            return Some(Roles { etcd_tenant, names: names.clone(), ..Roles::default() });
        }

        let exact = Roles::from_entries(names, config, |entry| names.matches_exactly(entry));
        exact.or_else(|| Roles::from_patterns(names, config))
    }

    /// Returns the roles of the weakest name that matches a pattern. An application's certificate often also names
    /// the machine that it runs on, which must not make it a node.
    fn from_patterns(names: &CertNames, config: &SecurityConfig) -> Option<Roles> {
        let roles_of_name = |name: &String| {
            Roles::from_entries(names, config, |entry| match Pattern::parse(entry) {
                // An issuer of SPIFFE ids vouches for the alternative name, and may copy any common name.
                Some(Pattern::Uri { .. }) if !names.alternative.contains(name) => false,
                Some(Pattern::Exact(_)) | None => false,
                Some(pattern) => pattern.matches(name),
            })
        };

        names.all().filter_map(roles_of_name).min_by_key(|roles| {
            (
                roles.is_node,
                roles.is_admin,
                roles.is_client,
                roles.scope.is_some(),
                roles.can_read_metrics,
            )
        })
    }

    /// Returns the union of the roles of the entries for which `applies` is true.
    fn from_entries(
        names: &CertNames,
        config: &SecurityConfig,
        applies: impl Fn(&str) -> bool,
    ) -> Option<Roles> {
        let is_in = |list: &[String]| list.iter().any(|entry| applies(entry));
        let is_node = is_in(&config.node_names);
        let is_admin = is_node || is_in(&config.admin_names);
        let is_client = is_admin || is_in(&config.client_names);
        let can_read_metrics = is_admin || is_in(&config.metrics_names);

        let limits = config.limited_clients.iter().filter(|limit| applies(&limit.name));
        let ranges = |limit| ranges(limit, &config.keyspace_ids);
        let split_scope =
            KeyScope::new(limits.clone().filter(|limit| limit.split).flat_map(ranges).collect());
        let limited_names = limits.clone().map(|limit| limit.name.clone()).collect();

        // A client whose keyspace is unknown has no keys, but is still a limited client.
        let names_keyspace = limits.clone().any(|limit| limit.keyspace_name().is_some());
        let ranges: Vec<_> = limits.flat_map(ranges).collect();
        let is_limited = !is_client && (names_keyspace || !ranges.is_empty());
        let scope = is_limited.then_some(KeyScope::new(ranges));

        if !is_client && !can_read_metrics && scope.is_none() {
            return None;
        }
        Some(Roles {
            is_node,
            is_admin,
            is_client,
            can_read_metrics,
            scope,
            split_scope,
            limited_names,
            awaits_keyspace_ids: is_limited && names_keyspace && !config.has_keyspace_ids,
            etcd_tenant: None,
            names: names.clone(),
            origin: Origin::Cluster,
        })
    }

    pub(crate) fn allows(&self, access: Access) -> bool {
        match access {
            Access::Any => self.etcd_tenant.is_none() && self.origin == Origin::Cluster,
            Access::Client => self.is_client || self.scope.is_some(),
            Access::UnlimitedClient => self.is_client,
            Access::Metrics => self.can_read_metrics,
            Access::Admin => self.is_admin,
            Access::Node => self.is_node,
        }
    }
}

/// Whether any of `names` matches any of `entries`, exactly or as a pattern.
fn any_matches(entries: &[String], names: &[String]) -> bool {
    entries.iter().any(|entry| {
        let pattern = Pattern::parse(entry);
        names
            .iter()
            .any(|name| name == entry || pattern.is_some_and(|pattern| pattern.matches(name)))
    })
}

impl LimitedClient {
    /// Returns the keys that this entry grants in a cluster whose keyspaces have these ids.
    pub fn scope(&self, keyspace_ids: &BTreeMap<String, u32>) -> KeyScope {
        KeyScope::new(ranges(self, keyspace_ids))
    }

    pub(crate) fn keyspace_name(&self) -> Option<&String> {
        match self.keyspace.as_ref()? {
            KeyspaceRef::Name(name) => Some(name),
            KeyspaceRef::Id(_) => None,
        }
    }
}

impl SecurityConfig {
    /// Returns the client's name and keys for each entry of `limited-clients`.
    pub fn named_scopes(&self) -> impl Iterator<Item = (String, KeyScope)> {
        let limits = self.limited_clients.iter();
        limits.map(|limit| (limit.name.clone(), limit.scope(&self.keyspace_ids)))
    }
}

/// Returns the key ranges that an entry grants. In a keyspace there are two: one raw and one transactional.
fn ranges(limit: &LimitedClient, keyspace_ids: &BTreeMap<String, u32>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let start = limit.start.as_bytes();
    let end = limit.end.as_bytes();
    let id = match &limit.keyspace {
        None => return vec![(start.to_vec(), end.to_vec())],
        Some(KeyspaceRef::Name(name)) => keyspace_ids.get(name),
        Some(KeyspaceRef::Id(id)) => Some(id),
    };

    let Some(Ok(id)) = id.map(|id| KeyspaceId::try_from(*id)) else { return Vec::new() };
    let range_for = |mode| {
        let prefix = keyspace_prefix(mode, id);
        // Clients end a scan of a keyspace at the whole prefix of the next one.
        let next_prefix = (u32::from_be_bytes(prefix) + 1).to_be_bytes();
        let end = if end.is_empty() { next_prefix.to_vec() } else { [&prefix[..], end].concat() };
        ([&prefix[..], start].concat(), end)
    };
    vec![range_for(KeyMode::Raw), range_for(KeyMode::Transactional)]
}
