//! Decides which tenant a request on the etcd port belongs to, and admits it.
//!
//! | the connection has | its tenant |
//! | --- | --- |
//! | a tenant's certificate | that one |
//! | the certificate of a client of all keys | `default` |
//! | an admin's certificate, or no TLS | `NAME` for the host `NAME.etcd.ANYTHING` or `NAME.localhost`, else `default` |
//! | any other certificate | none |

use std::sync::Arc;

use axum::http::header::HOST;
use axum::http::request::Parts;
use parking_lot::Mutex;
use skerry_etcd::{Result, TenantId};
use skerry_net::Peer;
use skerry_net::access_table::Access;
use skerry_proto::etcd::DEFAULT_NAME;

use super::call::{EtcdCall, Session};
use super::{EtcdService, from_status};
use crate::config::address::host_of;

/// The client's end of one connection.
pub(super) struct Caller {
    service: Arc<EtcdService>,
    pub(super) peer: Peer,
    /// That of the last request. Only a proxy sends those of several tenants on one connection.
    session: Mutex<Option<Arc<Session>>>,
}

impl Caller {
    pub(super) fn new(service: Arc<EtcdService>, peer: Peer) -> Caller {
        Caller { service, peer, session: Mutex::default() }
    }

    pub(super) async fn open_call(&self, head: &Parts) -> Result<EtcdCall> {
        // Finding the tenant may take a call to the scheduler.
        let _unadmitted = self.peer.admission_client().pending_call_guard();
        let (tenant, authority) = self.resolve_tenant(head).await?;
        let mut last = self.session.lock();
        last.take_if(|it| (it.tenant, it.authority.as_deref()) != (tenant, authority));
        let new = || {
            let session = Session::relayed(&self.service, &self.peer, tenant);
            Arc::new(Session {
                authority: authority.map(String::from),
                is_relayed: false,
                ..session
            })
        };
        last.get_or_insert_with(new).clone().open_call(&self.service, head)
    }

    /// Also returns the request's authority, if that names the tenant.
    async fn resolve_tenant<'a>(&self, head: &'a Parts) -> Result<(TenantId, Option<&'a str>)> {
        let tenants = &self.service.tenants;
        if let Some((name, id)) = self.peer.etcd_tenant() {
            let record = tenants.find_by_certificate(name, id).await?;
            return Ok((TenantId(record.id), None));
        }
        self.peer.require(Access::UnlimitedClient).map_err(from_status)?;
        let host = || head.headers.get(HOST)?.to_str().ok();
        let authority = head.uri.authority().map(|it| it.as_str()).or_else(host);
        // The store's own name may happen to look like a tenant's.
        let authority = authority.filter(|_| {
            self.peer.has_access(Access::Admin) && authority != self.service.address.as_deref()
        });
        let name = authority.and_then(parse_tenant_name);
        let record = tenants.find_by_name(name.as_deref().unwrap_or(DEFAULT_NAME)).await?;
        Ok((TenantId(record.id), name.and(authority)))
    }
}

fn parse_tenant_name(authority: &str) -> Option<String> {
    let mut labels = host_of(authority).trim_end_matches('.').split('.');
    let name = labels.next()?;
    let second = labels.next()?;
    let marker = if labels.next().is_some() { "etcd" } else { "localhost" };
    second.eq_ignore_ascii_case(marker).then(|| name.to_ascii_lowercase())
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
