//! Derives the roles of a peer from the names in its certificate. `tls_context` does this during the handshake, and
//! `auth_layer` and the stores' handlers check the result.
//!
//! **Invariant.** A pattern never adds to the rights of a certificate that is listed by an exact name, or that has
//! another name with a weaker role. Checked by `a_second_name_that_matches_a_pattern_adds_no_rights`.

use std::collections::{BTreeMap, BTreeSet};

use skerry_base::key_scope::KeyScope;
use skerry_proto::codec::{KeyMode, keyspace_prefix};
use skerry_proto::etcd::{common_name, parse_certificate_uri, parse_common_name};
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

    /// Returns the URI among the alternative names, such as a SPIFFE id. Its issuer vouches for that name, and may
    /// have copied any common name from the request.
    pub(crate) fn uri(&self) -> Option<&String> {
        self.alternative.iter().find(|name| is_uri(name))
    }

    /// Whether one of the names equals `entry`. A certificate with a URI cannot claim another in its common name.
    pub(crate) fn matches_exactly(&self, entry: &str) -> bool {
        if is_uri(entry) && self.uri().is_some() {
            return self.alternative.iter().any(|name| name == entry);
        }
        self.all().any(|name| name == entry)
    }

    /// Returns the name and the id of the etcd tenant that an alternative name says the certificate was issued for.
    pub(crate) fn issued_tenant(&self) -> Option<(&str, u32)> {
        self.alternative.iter().find_map(|name| parse_certificate_uri(name))
    }

    /// Like [`CertNames::issued_tenant`], but a common name counts too.
    pub(crate) fn claimed_tenant(&self) -> Option<(&str, u32)> {
        self.issued_tenant().or_else(|| self.common.iter().find_map(|name| parse_common_name(name)))
    }

    /// Whether the certificate passes `cert-allowed-cn` or `cert-allowed-san`, if either is set.
    pub(crate) fn is_allowed(&self, config: &SecurityConfig) -> bool {
        let SecurityConfig { cert_allowed_cn, cert_allowed_san, .. } = config;
        (cert_allowed_cn.is_empty() && cert_allowed_san.is_empty())
            || any_matches(cert_allowed_cn, &self.common)
            || any_matches(cert_allowed_san, &self.alternative)
    }

    /// Whether the common name is all that the certificate says, as in those that 0.2.0 issued for etcd tenants.
    fn relies_on_common_name(&self, config: &SecurityConfig) -> bool {
        let without_alternatives =
            CertNames { common: self.common.clone(), alternative: Vec::new() };
        self.common.len() == 1 && self.uri().is_none() && without_alternatives.is_allowed(config)
    }

    /// The name for logs and errors. Escaped, because the peer chose it.
    pub(crate) fn display_name(&self) -> String {
        format!("{:?}", self.all().next().map_or("", String::as_str))
    }
}

fn is_uri(name: &str) -> bool {
    name.contains("://")
}

/// The certificates whose rights a connection has used: its peer's certificate, and the certificates of the callers
/// that the peer has impersonated. Open streams keep their rights, so the connection must be closed when one of these
/// changes its roles.
#[derive(Default)]
pub(crate) struct Identities {
    names: BTreeSet<CertNames>,
    /// The etcd tenants that the connection has used without a certificate.
    pub(crate) password_tenants: BTreeSet<String>,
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
        // A certificate without a role may still be the client of an etcd tenant, for as long as it is allowed.
        self.names.iter().any(|names| {
            Roles::from_names(names, old) != Roles::from_names(names, new)
                || names.is_allowed(old) != names.is_allowed(new)
        })
    }

    fn is_full(&self) -> bool {
        self.names.len() >= IDENTITIES_MAX
    }
}

/// The roles of a certificate. A node may do all that an admin may, and an admin all that the others may.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// The tenant that a connection to an etcd port has chosen.
    pub(crate) etcd_choice: TenantChoice,
    pub(crate) names: CertNames,
    pub(crate) origin: Origin,
}

/// The etcd tenant that a connection has chosen before its client was verified, and by what means.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TenantChoice {
    /// It has chosen none. A certificate of the cluster, or the host of a request, may select one.
    #[default]
    None,
    /// The store has declared a tenant for its shared port. It applies if nothing selects another.
    Default(String),
    /// The port belongs to one tenant.
    Port(String),
    /// The client has named the tenant in its TLS handshake.
    ServerName(String),
}

impl TenantChoice {
    pub fn tenant(&self) -> Option<&str> {
        match self {
            TenantChoice::Default(name) => Some(name),
            _ => self.bound_tenant(),
        }
    }

    /// Returns the tenant if the connection can reach no other.
    pub fn bound_tenant(&self) -> Option<&str> {
        match self {
            TenantChoice::None | TenantChoice::Default(_) => None,
            TenantChoice::Port(name) | TenantChoice::ServerName(name) => Some(name),
        }
    }
}

/// Who vouches for a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster: by its authority, or by allowing plain connections.
    #[default]
    Cluster,
    /// An etcd tenant: by its own authority, or by listing a name. `user` means something only inside that tenant.
    Tenant { user: Option<String> },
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
        etcd_choice: TenantChoice::None,
        names: CertNames { common: Vec::new(), alternative: Vec::new() },
        origin: Origin::Cluster,
    };

    /// Returns the roles of a client that an etcd tenant has admitted. The names in its certificate are replaced by the
    /// tenant's, so that they reach neither a role list, nor a limit, nor another node.
    pub(crate) fn for_tenant(tenant: &str, id: u32, origin: Origin) -> Roles {
        Roles {
            etcd_tenant: Some((tenant.to_string(), id)),
            names: CertNames { common: vec![common_name(tenant, id)], alternative: Vec::new() },
            origin,
            ..Roles::default()
        }
    }

    /// Returns the name that etcd's API takes as the user of a call without a token.
    pub(crate) fn etcd_user(&self) -> Option<&str> {
        match &self.origin {
            Origin::Cluster => self.names.uri().or(self.names.common.first()).map(String::as_str),
            Origin::Tenant { user } => user.as_deref(),
            Origin::Anonymous => None,
        }
    }

    pub(crate) fn with_choice(self, etcd_choice: TenantChoice) -> Roles {
        Roles { etcd_choice, ..self }
    }

    /// Returns the empty roles of a TLS client without a certificate.
    pub(crate) fn anonymous() -> Roles {
        Roles { origin: Origin::Anonymous, ..Roles::default() }
    }

    /// Returns the roles that `config` grants to a certificate, or `None` if it grants none.
    pub(crate) fn from_names(names: &CertNames, config: &SecurityConfig) -> Option<Roles> {
        if !names.is_allowed(config) {
            return None;
        }

        let exact = Roles::from_entries(names, config, |entry| names.matches_exactly(entry));
        let listed = exact.or_else(|| Roles::from_patterns(names, config));
        let Some((name, id)) = names.claimed_tenant() else { return listed };

        // A certificate that claims an etcd tenant never has another role. Whether the tenant admits it is decided on
        // the etcd port.
        let is_credible = names.issued_tenant().is_some()
            || (listed.is_none() && names.relies_on_common_name(config));
        is_credible.then(|| Roles::for_tenant(name, id, Origin::Cluster))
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
            names: names.clone(),
            ..Roles::default()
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
pub(crate) fn any_matches(entries: &[String], names: &[String]) -> bool {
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
