//! Decides which tenant a request on the etcd port belongs to, and admits it.
//!
//! | the connection has | its tenant |
//! | --- | --- |
//! | a tenant's certificate, or one from a tenant's own CA | that tenant |
//! | the certificate of a client that may use all keys | `default` |
//! | an admin's certificate, or no TLS | `NAME` for the host `NAME.etcd.ANYTHING` or `NAME.localhost`, else `default` |
//! | TLS without a certificate | as for an admin, if that tenant allows it |
//! | any other certificate | none |

use std::sync::Arc;

use axum::http::header::HOST;
use axum::http::request::Parts;
use parking_lot::Mutex;
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::Peer;
use skerry_net::calls::Access;
use skerry_proto::etcd::DEFAULT_NAME;
use skerry_proto::method::EtcdMethod;

use super::call::{EtcdCall, Session};
use super::{EtcdService, from_status};
use crate::config::address::host_of;

/// Also the error for a tenant that does not exist, so that strangers cannot discover names.
const CERTIFICATE_REQUIRED: Error = Error::new(
    tonic::Code::PermissionDenied as i32,
    "skerry: this etcd tenant requires a client certificate",
);

/// The client of one connection to the etcd port.
pub(super) struct Caller {
    service: Arc<EtcdService>,
    pub(super) peer: Peer,
    /// The session of the previous request. One is enough, because only a proxy sends requests for several tenants on
    /// one connection.
    session: Mutex<Option<Arc<Session>>>,
}

impl Caller {
    pub(super) fn new(service: Arc<EtcdService>, peer: Peer) -> Caller {
        Caller { service, peer, session: Mutex::default() }
    }

    /// Determines the tenant of a request, and admits the request as a call of that tenant.
    pub(super) async fn open_call(
        &self,
        method: Option<EtcdMethod>,
        head: &Parts,
    ) -> Result<EtcdCall> {
        // Finding the tenant may need a request to the scheduler, so the call counts as pending until it is admitted.
        let _pending_call = self.peer.admission_client().pending_call_guard();
        let (tenant, authority) = self.resolve_tenant(head).await?;

        let mut cached_session = self.session.lock();
        let is_reusable = cached_session.as_ref().is_some_and(|session| {
            session.tenant == tenant && session.authority.as_deref() == authority
        });
        if !is_reusable {
            *cached_session = None;
        }
        let session = cached_session.get_or_insert_with(|| {
            Arc::new(Session::direct(&self.service, &self.peer, tenant, authority))
        });
        session.clone().open_call(&self.service, method, head)
    }

    /// Returns the tenant of a request, and also the request's authority if the authority selected the tenant.
    async fn resolve_tenant<'a>(&self, head: &'a Parts) -> Result<(TenantId, Option<&'a str>)> {
        let tenants = &self.service.tenants;
        if let Some((name, id)) = self.peer.etcd_tenant() {
            let record = tenants.find_by_certificate(name, id).await?;
            return Ok((TenantId(record.id), None));
        }

        let is_anonymous = self.peer.is_anonymous();
        if !is_anonymous {
            self.peer.require(Access::UnlimitedClient).map_err(from_status)?;
        }

        let host_header = || head.headers.get(HOST)?.to_str().ok();
        let authority =
            head.uri.authority().map(|authority| authority.as_str()).or_else(host_header);
        // The store's own address never selects a tenant, even if it happens to look like a tenant's host name.
        let may_select = is_anonymous || self.peer.has_access(Access::Admin);
        let authority =
            authority.filter(|_| may_select && authority != self.service.address.as_deref());

        let name = authority.and_then(parse_tenant_name);
        let selected = name.as_deref().unwrap_or(DEFAULT_NAME);
        let record = if is_anonymous {
            let record =
                tenants.get_by_name(selected).filter(|record| record.is_client_cert_optional);
            record.ok_or(CERTIFICATE_REQUIRED)?
        } else {
            tenants.find_by_name(selected).await?
        };
        Ok((TenantId(record.id), name.and(authority)))
    }
}

/// Extracts `NAME` from a host of the form `NAME.etcd.ANYTHING` or `NAME.localhost`.
fn parse_tenant_name(authority: &str) -> Option<String> {
    let mut labels = host_of(authority).trim_end_matches('.').split('.');
    let name = labels.next()?;
    let second_label = labels.next()?;
    let expected_label = if labels.next().is_some() { "etcd" } else { "localhost" };
    second_label.eq_ignore_ascii_case(expected_label).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_forms_of_a_host_name_a_tenant() {
        for host in ["shop.localhost", "Shop.LOCALHOST.:1", "shop.etcd.a", "shop.etcd.a.b:20200"] {
            assert_eq!(parse_tenant_name(host).as_deref(), Some("shop"), "{host}");
        }

        for host in [
            "",
            "localhost:1",
            "10.0.0.1:1",
            "[::1]:1",
            "db.example.org",
            "a.etcd",
            "a.b.localhost",
        ] {
            assert_eq!(parse_tenant_name(host), None, "{host}");
        }
    }
}
