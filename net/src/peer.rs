//! The other end of an accepted connection: who it is, and the checks of what it may do.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use skerry_base::key_scope::KeyScope;
use skerry_proto::method::Method;
use tonic::Status;

use crate::admission::AdmissionClient;
use crate::calls::{self, Access};
use crate::config::SecurityConfig;
use crate::counters::{RefusalReason, SecurityCounters};
use crate::limits::ConnectionSlot;
use crate::roles::{CertNames, Identities, Origin, Roles, TenantChoice};

/// The other end of an accepted connection. A request that passes [`crate::AuthLayer`] has it in its extensions.
/// Cheap to clone.
#[derive(Clone)]
pub struct Peer(pub(crate) Arc<PeerInfo>);

pub(crate) struct PeerInfo {
    pub(crate) address: SocketAddr,
    /// The certificate's name, quoted for messages. `None` on a plain connection.
    pub(crate) name: Option<String>,
    pub(crate) roles: Roles,
    pub(crate) client: Arc<AdmissionClient>,
    /// Dangles once the connection has closed, and for a peer without one of its own.
    pub(crate) slot: Weak<ConnectionSlot>,
    pub(crate) counters: Arc<SecurityCounters>,
    /// The node that calls on this peer's behalf.
    pub(crate) impersonated_by: Option<String>,
    /// The callers on whose behalf this peer has lately called, by their identities.
    pub(crate) callers: Mutex<BTreeMap<Vec<u8>, Peer>>,
    /// The certificates used on this connection, which are checked when the roles are reloaded. `None` without TLS.
    pub(crate) identities: Option<Arc<Mutex<Identities>>>,
}

impl Peer {
    /// Returns the peer that a certificate of this name would be, for handlers that are called without a connection.
    pub fn from_name(name: &str, config: &SecurityConfig) -> Option<Peer> {
        let names = CertNames { common: vec![name.to_string()], alternative: Vec::new() };
        Some(Peer(Arc::new(PeerInfo {
            address: SocketAddr::from(([0, 0, 0, 0], 0)),
            name: Some(names.display_name()),
            client: AdmissionClient::new(Some(name)),
            slot: Weak::new(),
            roles: Roles::from_names(&names, config)?,
            counters: Arc::new(SecurityCounters::without_log()),
            impersonated_by: None,
            callers: Mutex::default(),
            identities: None,
        })))
    }

    /// Whether the peer has presented a certificate, or is [anonymous](Peer::is_anonymous). Its roles then apply.
    pub fn has_certificate(&self) -> bool {
        self.0.name.is_some()
    }

    /// Returns the keys of a [limited client](crate::LimitedClient), or `None` for any other peer.
    pub fn scope(&self) -> Option<&KeyScope> {
        self.0.roles.scope.as_ref()
    }

    /// Returns the name and the id of the etcd tenant that has admitted the peer's certificate.
    pub fn etcd_tenant(&self) -> Option<(&str, u32)> {
        self.0.roles.etcd_tenant.as_ref().map(|(name, id)| (&name[..], *id))
    }

    /// Returns the tenant that the connection to an etcd port has chosen.
    pub fn etcd_choice(&self) -> &TenantChoice {
        &self.0.roles.etcd_choice
    }

    /// Whether the peer's certificate leads to its etcd tenant on every shared port, without a server name.
    pub fn is_etcd_tenant_in_certificate(&self) -> bool {
        self.0.roles.origin == Origin::Cluster && !self.has_access(Access::Admin)
    }

    /// Returns the name in the peer's certificate that etcd's API takes as the user of a call without a token.
    pub fn etcd_user(&self) -> Option<&str> {
        self.0.roles.etcd_user()
    }

    /// Has the connection closed as soon as this etcd tenant no longer admits clients without a certificate.
    pub fn record_password_tenant(&self, name: &str) {
        if let Some(identities) = &self.0.identities {
            identities.lock().password_tenants.insert(name.to_string());
        }
    }

    /// Whether the peer uses TLS without a certificate, which only the etcd port may allow. It has no role.
    pub fn is_anonymous(&self) -> bool {
        self.0.roles.origin == Origin::Anonymous
    }

    /// Returns the names of the entries of `limited-clients` that apply to this peer.
    pub fn limited_names(&self) -> &[String] {
        &self.0.roles.limited_names
    }

    /// Whether a client may split a region at `key`.
    pub fn may_split_at(&self, key: &[u8]) -> bool {
        self.scope().is_none() || self.0.roles.split_scope.contains_key(key)
    }

    /// Returns the admission state of this peer on its connection.
    pub fn admission_client(&self) -> &Arc<AdmissionClient> {
        &self.0.client
    }

    /// Counts the connection towards the share of an etcd tenant's `user` from now on, which also ends the limits on an
    /// unauthenticated connection. Fails, and counts the refusal, if that user has no connection left.
    pub fn authenticate(&self, tenant: u32, user: u64) -> Result<(), Status> {
        let Some(slot) = self.0.slot.upgrade() else { return Ok(()) };
        slot.assign(tenant, user).map_err(|limit| {
            self.0.counters.record_refusal(RefusalReason::TooMany, self.0.address, &limit);
            Status::resource_exhausted(format!("skerry: {limit}"))
        })
    }

    /// Fails, and counts the refusal, unless the peer may call `method`, alone or as a command inside a stream.
    pub fn check_call(&self, method: Method) -> Result<(), Status> {
        if self.0.roles.is_node { Ok(()) } else { self.require(calls::access(method)) }
    }

    /// Whether the peer has a role with this access. Unlike [`Peer::require`], it counts no refusal.
    pub fn has_access(&self, access: Access) -> bool {
        self.0.roles.allows(access)
    }

    /// Fails, and counts the refusal, unless the peer has a role with this access.
    pub fn require(&self, access: Access) -> Result<(), Status> {
        self.check(Some(access), "")
    }

    /// Counts a request for keys outside the scope, and returns its refusal.
    pub fn refuse_keys(&self) -> Status {
        // Clients do not retry a missing permission, and a restart must not fail them.
        if self.0.roles.awaits_keyspace_ids {
            return Status::unavailable("this node has not looked up the keyspaces yet");
        }

        let message = format!("the certificate {} is limited to other keys", self.name());
        self.0.counters.record_refusal(RefusalReason::Keys, self.0.address, &message);
        Status::permission_denied(message)
    }

    /// Fails, and counts the refusal, unless the peer has `access`. `None` means that `path` is not in the table.
    pub(crate) fn check(&self, access: Option<Access>, path: &str) -> Result<(), Status> {
        match access {
            Some(access) if self.0.roles.allows(access) => Ok(()),
            Some(access) => {
                let name = self.name();
                let role = access.role();
                let message = format!("the certificate {name} lacks the role {role}");
                self.0.counters.record_refusal(RefusalReason::Role, self.0.address, &message);
                Err(Status::permission_denied(message))
            }
            None => {
                // This is not logged: clients try the calls of newer servers, and fall back on `Unimplemented`.
                self.0.counters.count(RefusalReason::Path);
                Err(Status::unimplemented(format!("{path} does not exist here")))
            }
        }
    }

    /// Returns the certificate's name for logs and errors.
    pub(crate) fn name(&self) -> &str {
        self.0.name.as_deref().unwrap_or("none")
    }
}
