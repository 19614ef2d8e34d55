//! Lets a node make a call on behalf of its own caller, as Kubernetes' impersonation does.
//!
//! 1. The node sends [`Peer::identity`] in [`CALLER_HEADER`].
//! 2. The receiver replaces the call's [`Peer`] ([`Security::impersonated_caller`]), and looks up the caller's roles
//!    and key ranges in its own settings. Resource shares, quotas and the audit log then apply to the caller.
//!
//! The header has the caller's address, and the names in its certificate: `10.0.0.7:0 cn=73686F70`. A caller without a
//! certificate is known by its address and port, so each of its connections keeps a share of its own.
//!
//! **Invariant.** Only a node can name a caller, and the call then has that caller's rights.
//! Checked by `a_node_and_no_other_peer_may_call_with_the_rights_of_its_caller`.
//!
//! The receiver does not see the caller's certificate. The first node cuts the connection of a revoked
//! caller, so it must make calls only for requests that arrive on a connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use skerry_base::hex::{from_hex, to_hex};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::calls::Access;
use crate::config::TlsMode;
use crate::peer::{Peer, PeerInfo};
use crate::protocol::CALLER_HEADER;
use crate::roles::{CertNames, Roles};
use crate::security::Security;

/// The most callers that one connection caches.
const CACHED_CALLERS_MAX: usize = 64;
/// A caller with a longer header is not cached.
const CACHED_IDENTITY_BYTES_MAX: usize = 256;

impl Peer {
    /// Returns the value of [`CALLER_HEADER`] for this peer. Peers with equal values may share a stream.
    pub fn identity(&self) -> AsciiMetadataValue {
        let PeerInfo { address, roles, .. } = &*self.0;
        // All connections with a client's certificate form one resource group, so their ports are replaced by 0.
        let port = if roles.is_node { address.port() } else { 0 };
        self.identity_with_address(SocketAddr::new(address.ip(), port))
    }

    pub fn ip(&self) -> IpAddr {
        self.0.address.ip()
    }

    /// Like [`Peer::identity`], with an address that more peers have in common.
    pub fn identity_with_address(&self, address: SocketAddr) -> AsciiMetadataValue {
        let mut text = address.to_string();
        let names = &self.0.roles.names;
        for (kind, names) in [("cn", &names.common), ("san", &names.alternative)] {
            for name in names {
                text.push_str(&format!(" {kind}={}", to_hex(name.as_bytes())));
            }
        }
        text.try_into().expect("an address and hex digits are printable ASCII")
    }

    /// Whether a node makes the call on this peer's behalf.
    pub fn is_impersonated(&self) -> bool {
        self.0.impersonated_by.is_some()
    }
}

impl Security {
    /// Takes [`CALLER_HEADER`] out of a request from `sender`, and returns the peer that it names.
    pub fn impersonated_caller(
        &self,
        sender: &Peer,
        headers: &mut HeaderMap,
    ) -> Result<Option<Peer>, Status> {
        let Some(identity) = headers.remove(CALLER_HEADER) else { return Ok(None) };
        sender.check(Some(Access::Node), CALLER_HEADER)?;

        let mut cache = sender.0.callers.lock();
        if let Some(caller) = cache.get(identity.as_bytes()) {
            return Ok(Some(caller.clone()));
        }

        let caller = self.new_caller(sender, &identity)?;
        if cache.len() == CACHED_CALLERS_MAX {
            cache.clear();
        }
        if identity.len() <= CACHED_IDENTITY_BYTES_MAX {
            cache.insert(identity.as_bytes().to_vec(), caller.clone());
        }
        Ok(Some(caller))
    }

    /// Builds the peer that `identity` describes, with the roles that this node grants it.
    fn new_caller(&self, sender: &Peer, identity: &HeaderValue) -> Result<Peer, Status> {
        let Some((address, names)) = parse_identity(identity) else {
            return Err(Status::invalid_argument(format!("{CALLER_HEADER} is malformed")));
        };
        let name = names.all().next().map(|_| names.display_name());

        // Recorded before the roles are read, so that a concurrent reload cannot miss this caller.
        if let Some(identities) = &sender.0.identities {
            identities.lock().add(&names);
        }
        let roles = match &name {
            Some(name) => Roles::from_names(&names, &self.current_config()).ok_or_else(|| {
                Status::permission_denied(format!("the certificate {name} has no role"))
            })?,
            None if self.tls_mode() == Some(TlsMode::Require) => {
                return Err(Status::permission_denied(
                    "this node needs TLS with a client certificate",
                ));
            }
            None => Roles::ALL,
        };

        let group_name = if roles.is_node { None } else { name.as_deref() };
        Ok(Peer(Arc::new(PeerInfo {
            client: sender.admission_client().for_caller(group_name, address),
            slot: Default::default(),
            counters: sender.0.counters.clone(),
            impersonated_by: Some(format!("{} at {}", sender.name(), sender.0.address)),
            callers: Default::default(),
            identities: None,
            address,
            name,
            roles,
        })))
    }
}

/// Parses the value of [`CALLER_HEADER`]. Returns `None` if it is malformed.
fn parse_identity(identity: &HeaderValue) -> Option<(SocketAddr, CertNames)> {
    let mut words = identity.to_str().ok()?.split(' ');
    let address = words.next()?.parse().ok()?;

    let mut names = CertNames::default();
    for word in words {
        let (list, name) = match word.split_once('=')? {
            ("cn", name) => (&mut names.common, name),
            ("san", name) => (&mut names.alternative, name),
            _ => return None,
        };
        list.push(String::from_utf8(from_hex(name)?).ok()?);
    }
    Some((address, names))
}
