//! Decides which TLS clients an etcd port admits, and for how long.
//!
//! 1. The connection chooses its tenant before anything is verified: by its TLS server name, or else by the port
//!    ([`TenantChoice`]). A signature does not identify its signer, so a chain never selects a tenant.
//! 2. The chain is verified against the cluster's authorities, and then against those of the chosen tenant only.
//! 3. The tenant's record decides whether it admits that client. A tenant's authority can sign any name, so the names
//!    in its certificates never give a role.
//! 4. When a record changes ([`TenantTrust::update`]), step 3 is repeated for the open connections.
//!
//! **Invariant.** A certificate from a tenant's authority gives access to that tenant only. Checked by
//! `an_admin_certificate_from_a_tenants_ca_gets_nothing_outside_the_tenant`.
//!
//! **Invariant.** A connection stays open only while its tenant admits it. Checked by
//! `tightening_admission_closes_the_connections_that_depended_on_it`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext, Revoked};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use skerry_proto::etcd::{ALLOW_COMMON_NAME, ALLOW_ISSUED, DEFAULT_NAME, parse_tenant_host};
use skerry_proto::etcdpb::Tenant;

use crate::calls::Access;
use crate::certificates::parse_certificate;
use crate::config::SecurityConfig;
use crate::counters::RefusalReason;
use crate::credentials::PeerTrust;
use crate::diagnosis::{CertRefusal, explain_tls_error, leaf_problem};
use crate::patterns::Pattern;
use crate::roles::{CertNames, Origin, Roles, TenantChoice, any_matches};
use crate::tenant_ca::TenantCa;
use crate::tls_context::TlsContext;

/// What the operator can do for the clients of a tenant's own authority that name no tenant.
pub const NO_TENANT_REMEDY: &str = "A client with a certificate from a tenant's own CA must connect to the host \
    NAME.etcd.DOMAIN, which the stores' certificates must name, or to a port that the stores declare with \
    --etcd-tenant-addr NAME=HOST:PORT";

/// Whether `entry` can be one of a tenant's allowed names.
pub fn is_valid_allowed_name(entry: &str) -> bool {
    [ALLOW_ISSUED, ALLOW_COMMON_NAME].contains(&entry)
        || (!entry.is_empty() && !entry.starts_with('@') && Pattern::parse(entry).is_some())
}

/// One listener for etcd's API.
pub struct EtcdPort {
    pub trust: Arc<TenantTrust>,
    /// The tenant of the connections that name none.
    pub declared: TenantChoice,
    /// The store's own hosts, which never name a tenant even if they look as if they did.
    pub own_hosts: Vec<String>,
    /// Waits until `trust` has the current records, or the scheduler has failed to respond.
    pub refresh: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

impl EtcdPort {
    /// Returns the tenant that a TLS server name, or the host of a request, names.
    pub fn tenant_of_host(&self, host: &str) -> Option<String> {
        let is_own = |own: &String| own.eq_ignore_ascii_case(host.trim_end_matches('.'));
        parse_tenant_host(host).filter(|_| !self.own_hosts.iter().any(is_own))
    }
}

/// What a client has proved in its handshake.
enum Proof {
    NoCertificate,
    /// It has a certificate from one of the cluster's authorities.
    Cluster {
        names: CertNames,
        config: Arc<SecurityConfig>,
    },
    /// It has a certificate from the chosen tenant's authority with this public key.
    TenantCa {
        names: CertNames,
        public_key: Vec<u8>,
    },
}

/// The rules of all tenants, and the open connections that depend on them.
#[derive(Default)]
pub struct TenantTrust {
    tenants: RwLock<Tenants>,
    /// Locked after `tenants`.
    connections: Mutex<Vec<OpenConnection>>,
}

struct OpenConnection {
    choice: TenantChoice,
    proof: Arc<Proof>,
    roles: Roles,
    peer_trust: Weak<PeerTrust>,
}

struct TrustedTenant {
    record: Arc<Tenant>,
    ca: Option<Arc<TenantCa>>,
}

#[derive(Default)]
struct Tenants {
    by_name: BTreeMap<String, TrustedTenant>,
    /// The names of the tenants that admit clients without a certificate.
    password_only: BTreeSet<String>,
}

fn refusal(reason: RefusalReason, message: impl Into<String>) -> CertRefusal {
    CertRefusal { reason, message: message.into() }
}

impl Tenants {
    /// Returns the roles with which a client is admitted. A tenant that does not exist refuses like any other.
    fn admit(&self, choice: &TenantChoice, proof: &Proof) -> Result<Roles, CertRefusal> {
        let (names, roles) = match proof {
            Proof::NoCertificate => {
                let is_admitted = match choice.bound_tenant() {
                    Some(name) => self.password_only.contains(name),
                    None => !self.password_only.is_empty(),
                };
                let roles = is_admitted.then(Roles::anonymous);
                return roles.ok_or_else(|| {
                    refusal(RefusalReason::NoCertificate, "there is no certificate")
                });
            }
            Proof::Cluster { names, config } => match Roles::from_names(names, config) {
                Some(roles) if roles.allows(Access::Admin) => return Ok(roles),
                _ if !names.is_allowed(config) => (names, None),
                roles => (names, self.admit_from_cluster(choice, names, roles)),
            },
            Proof::TenantCa { names, public_key } => {
                (names, self.admit_from_own_ca(choice, names, public_key))
            }
        };

        // Several common names would leave open who the user is.
        roles.filter(|_| names.common.len() <= 1).ok_or_else(|| {
            let tenant = choice.bound_tenant().or(names.claimed_tenant().map(|(name, _)| name));
            let tenant = tenant.or(choice.tenant()).unwrap_or(DEFAULT_NAME);
            let name = names.display_name();
            refusal(
                RefusalReason::Name,
                format!("no etcd tenant {tenant:?} admits the certificate {name}"),
            )
        })
    }

    /// Admits a certificate of the cluster's authorities. `roles` are those that the cluster gives it.
    fn admit_from_cluster(
        &self,
        choice: &TenantChoice,
        names: &CertNames,
        roles: Option<Roles>,
    ) -> Option<Roles> {
        let may_reach = |name: &str| choice.bound_tenant().is_none_or(|bound| bound == name);

        // A certificate that was issued for a tenant selects it, unless the connection is bound to another.
        if let Some((name, id)) = roles.as_ref().and_then(|roles| roles.etcd_tenant.as_ref())
            && let Some(TrustedTenant { record: tenant, .. }) = self.by_name.get(name)
        {
            let keyword =
                if names.issued_tenant().is_some() { ALLOW_ISSUED } else { ALLOW_COMMON_NAME };
            let is_allowed = tenant.allowed_names().iter().any(|entry| entry == keyword);
            if is_allowed && tenant.has_certificate_id(*id) && may_reach(name) {
                return roles;
            }
        }

        // The tenant has listed an alternative name, so that name is the user: the common name may be anything.
        if let Some(TrustedTenant { record: tenant, .. }) = self.chosen(choice, names) {
            let mut entries = tenant.allowed_names();
            entries.retain(|entry| !entry.starts_with('@'));
            let is_listed = |name: &&String| any_matches(&entries, std::slice::from_ref(*name));
            if let Some(name) = names.alternative.iter().find(is_listed) {
                return Some(client_of(tenant, Some(name)));
            }
        }

        roles.filter(|roles| roles.allows(Access::UnlimitedClient) && may_reach(DEFAULT_NAME))
    }

    fn admit_from_own_ca(
        &self,
        choice: &TenantChoice,
        names: &CertNames,
        public_key: &[u8],
    ) -> Option<Roles> {
        let TrustedTenant { record: tenant, ca } = self.chosen(choice, names)?;
        // As in etcd, the user is the common name, unless that claims the SPIFFE id of another.
        let user = names.common.first().filter(|name| names.matches_exactly(name));
        ca.as_ref()?.has_key(public_key).then(|| client_of(tenant, user))
    }

    /// Returns the chosen tenant, unless the certificate names another: its holder must not write here by mistake.
    fn chosen(&self, choice: &TenantChoice, names: &CertNames) -> Option<&TrustedTenant> {
        let name = choice.tenant()?;
        let is_for_another = names.claimed_tenant().is_some_and(|(claimed, _)| claimed != name);
        self.by_name.get(name).filter(|_| !is_for_another)
    }

    /// Whether a connection would be admitted again, as the same client, to every tenant that it has used.
    fn still_admits(&self, connection: &OpenConnection, peer_trust: &PeerTrust) -> bool {
        let roles = self.admit(&connection.choice, &connection.proof);
        roles.is_ok_and(|roles| roles == connection.roles)
            && peer_trust.identities.lock().password_tenants.is_subset(&self.password_only)
    }
}

/// Returns the roles of a client that `tenant` itself vouches for.
fn client_of(tenant: &Tenant, user: Option<&String>) -> Roles {
    Roles::for_tenant(
        &tenant.name,
        tenant.id_in_certificates(),
        Origin::Tenant { user: user.cloned() },
    )
}

impl TenantTrust {
    /// Applies the records of the tenants that now have these names, or `None` if there is none. Closes the connections
    /// that are no longer admitted.
    pub fn update(&self, changes: impl IntoIterator<Item = (String, Option<Arc<Tenant>>)>) {
        let mut tenants = self.tenants.write();
        let mut replaced = BTreeSet::new();
        for (name, record) in changes {
            replaced.extend(tenants.by_name.remove_entry(&name).map(|(name, _)| name));
            tenants.password_only.remove(&name);

            let Some(record) = record else { continue };
            if record.is_client_cert_optional {
                tenants.password_only.insert(name.clone());
            }
            // The scheduler has validated the file, so parsing fails only if the tenant has none.
            let ca = TenantCa::parse(&record.trusted_ca).ok().map(Arc::new);
            tenants.by_name.insert(name, TrustedTenant { record, ca });
        }
        if replaced.is_empty() {
            return;
        }

        // `tenants` stays locked, so that no connection is registered under the old rules after this check.
        self.connections.lock().retain(|connection| {
            let Some(peer_trust) = connection.peer_trust.upgrade() else { return false };
            let tenant = connection.roles.etcd_tenant.as_ref();
            let is_unaffected = tenant.is_some_and(|(name, _)| !replaced.contains(name));
            let is_admitted = is_unaffected || tenants.still_admits(connection, &peer_trust);
            if !is_admitted {
                peer_trust
                    .revoke(RefusalReason::Role, "the etcd tenant no longer admits this client");
            }
            is_admitted
        });
    }
}

/// Verifies the client of one handshake on an etcd port.
pub(crate) struct EtcdVerifier {
    tls: Arc<TlsContext>,
    port: Arc<EtcdPort>,
    choice: TenantChoice,
    /// Unset if the client has presented no certificate.
    proof: OnceLock<Arc<Proof>>,
}

impl EtcdVerifier {
    pub(crate) fn new(
        tls: Arc<TlsContext>,
        port: Arc<EtcdPort>,
        server_name: Option<&str>,
    ) -> EtcdVerifier {
        let named = server_name.and_then(|host| port.tenant_of_host(host));
        let choice = named.map_or_else(|| port.declared.clone(), TenantChoice::ServerName);
        EtcdVerifier { tls, port, choice, proof: OnceLock::new() }
    }

    /// Whether the client has a certificate from an authority of the cluster, which can revoke it.
    pub(crate) fn is_from_cluster(&self) -> bool {
        self.proof.get().is_some_and(|proof| matches!(**proof, Proof::Cluster { .. }))
    }

    /// Admits the client of a completed handshake, and has its connection closed when it is no longer admitted.
    pub(crate) async fn register(&self, peer_trust: &Arc<PeerTrust>) -> Result<Roles, CertRefusal> {
        let proof = self.proof.get_or_init(|| Arc::new(Proof::NoCertificate)).clone();
        if self.admit(&proof).is_err() {
            (self.port.refresh)().await;
        }

        // The rules may have changed during the handshake, and must not change before the connection is listed.
        let tenants = self.port.trust.tenants.read();
        let roles = tenants.admit(&self.choice, &proof)?;
        let mut connections = self.port.trust.connections.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.peer_trust.strong_count() > 0);
        }
        connections.push(OpenConnection {
            choice: self.choice.clone(),
            proof,
            roles: roles.clone(),
            peer_trust: Arc::downgrade(peer_trust),
        });
        Ok(roles.with_choice(self.choice.clone()))
    }

    fn admit(&self, proof: &Proof) -> Result<Roles, CertRefusal> {
        self.port.trust.tenants.read().admit(&self.choice, proof)
    }

    /// Verifies a chain against the cluster's authorities, and then against those of the chosen tenant.
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Proof, rustls::Error> {
        let parsed = parse_certificate(leaf).ok_or(CertificateError::BadEncoding)?;
        let names = CertNames::from_certificate(&parsed);

        let cluster_error =
            match self.tls.chain_verifier().verify_client_cert(leaf, intermediates, now) {
                Ok(_) => return Ok(Proof::Cluster { names, config: self.tls.config.clone() }),
                // Anybody can make a key that validates a given signature, so a tenant's file gets no second opinion.
                Err(
                    error @ rustls::Error::InvalidCertificate(
                        Revoked
                        | Expired
                        | ExpiredContext { .. }
                        | NotValidYet
                        | NotValidYetContext { .. },
                    ),
                ) => return Err(error),
                Err(error) => error,
            };

        let ca = self
            .choice
            .tenant()
            .and_then(|name| self.port.trust.tenants.read().by_name.get(name)?.ca.clone());
        let error = match ca.map(|ca| ca.verify(leaf, intermediates, now)) {
            Some(Ok(public_key)) => return Ok(Proof::TenantCa { names, public_key }),
            Some(Err(error)) => error,
            None => cluster_error,
        };

        // Only the log tells the causes apart. The client always gets the same alert, which reveals no tenant.
        let (reason, message) = explain_tls_error(&error);
        let message = leaf_problem(leaf).unwrap_or(message);
        if reason == RefusalReason::Authority && self.choice.bound_tenant().is_none() {
            let message =
                format!("{message}, and the client names no etcd tenant. {NO_TENANT_REMEDY}");
            return Err(refusal(RefusalReason::NoTenant, message).into());
        }
        Err(refusal(reason, message).into())
    }
}

impl std::fmt::Debug for EtcdVerifier {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("EtcdVerifier").finish_non_exhaustive()
    }
}

impl ClientCertVerifier for EtcdVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.admit(&Proof::NoCertificate).is_err()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let proof = self.verify_chain(leaf, intermediates, now)?;

        // A certificate that was just issued may be ahead of this store's records. `register` waits for them.
        let may_be_early =
            matches!(&proof, Proof::Cluster { names, .. } if names.claimed_tenant().is_some());
        if !may_be_early {
            self.admit(&proof)?;
        }
        self.proof.get_or_init(|| Arc::new(proof));
        Ok(ClientCertVerified::assertion())
    }

    /// Sends no hints, as on the other ports.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls.chain_verifier().verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.tls.chain_verifier().verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.tls.chain_verifier().supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::etcdpb::AllowedNames;

    use super::*;

    /// Returns the user as which the tenant `bank` admits a certificate of the cluster's authority.
    fn user(
        allowed: Option<&str>,
        config: &SecurityConfig,
        common: &str,
        alternative: &str,
    ) -> Option<String> {
        let words = |text: &str| text.split_whitespace().map(String::from).collect::<Vec<_>>();
        let allowed_names = allowed.map(|entries| AllowedNames { entries: words(entries) });
        let record = Tenant { id: 1, name: "bank".into(), allowed_names, ..Tenant::default() };
        let trust = TenantTrust::default();
        trust.update([("bank".to_string(), Some(Arc::new(record)))]);

        let names = CertNames { common: words(common), alternative: words(alternative) };
        let proof = Proof::Cluster { names, config: Arc::new(config.clone()) };
        let roles =
            trust.tenants.read().admit(&TenantChoice::ServerName("bank".into()), &proof).ok()?;
        assert_eq!(roles.etcd_tenant, Some(("bank".to_string(), 1)));
        match roles.origin {
            Origin::Tenant { user } => user,
            _ => roles.names.common.first().cloned(),
        }
    }

    #[test]
    fn a_tenant_admits_only_the_names_that_it_lists() {
        let config = SecurityConfig::default();
        for (allowed, common, alternative, expected) in [
            ("@issued", "root", "skerry://etcd/bank/1", Some("etcd:bank:1")),
            ("@issued", "etcd:bank:1", "", None),
            ("@issued", "x", "skerry://etcd/bank/2", None),
            ("@issued", "root x", "skerry://etcd/bank/1", None),
            ("@issued", "x", "@issued", None),
            ("", "etcd:bank:1", "skerry://etcd/bank/1", None),
            ("spiffe://x/bank/*", "root", "spiffe://x/bank/app", Some("spiffe://x/bank/app")),
            ("spiffe://x/bank/*", "spiffe://x/bank/app", "", None),
            ("spiffe://x/bank/*", "etcd:shop:2", "spiffe://x/bank/app", None),
            ("app", "app", "", None),
        ] {
            let user = user(Some(allowed), &config, common, alternative);
            assert_eq!(user.as_deref(), expected, "{allowed}: {common}, {alternative}");
        }

        let strict = SecurityConfig { cert_allowed_san: vec!["other".into()], ..config };
        assert_eq!(user(Some("app"), &strict, "x", "app"), None);
    }

    #[test]
    fn a_tenant_of_0_2_0_admits_a_common_name_only_if_the_certificate_says_nothing_else() {
        let config =
            SecurityConfig { metrics_names: vec!["dashboard".into()], ..SecurityConfig::default() };
        assert!(user(None, &config, "etcd:bank:1", "").is_some());
        assert!(user(None, &config, "etcd:bank:1", "app.example").is_some());
        assert_eq!(user(None, &config, "etcd:bank:1", "spiffe://x/app"), None);
        assert_eq!(user(None, &config, "etcd:bank:1", "dashboard"), None);
        assert_eq!(user(None, &config, "root etcd:bank:1", ""), None);

        let config = SecurityConfig { cert_allowed_san: vec!["app.example".into()], ..config };
        assert_eq!(user(None, &config, "etcd:bank:1", "app.example"), None);
        let config = SecurityConfig { cert_allowed_cn: vec!["etcd:bank:1".into()], ..config };
        assert!(user(None, &config, "etcd:bank:1", "").is_some());
    }
}
