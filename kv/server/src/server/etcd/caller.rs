//! Decides which tenant a request on the etcd port belongs to, and admits it.
//!
//! | the connection has | its tenant |
//! | --- | --- |
//! | a tenant's certificate | that one |
//! | the certificate of a client of all keys | `default` |
//! | an admin's certificate, or no TLS | `NAME` for the host `NAME.etcd.ANYTHING` or `NAME.localhost`, else `default` |
//! | any other certificate | none |

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::HOST;
use axum::http::request::Parts;
use parking_lot::Mutex;
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::Peer;
use skerry_net::access_table::Access;
use skerry_net::admission::{AdmissionClient, ResourceGroup};
use skerry_proto::etcd::DEFAULT_NAME;
use skerry_proto::etcdpb;
use tonic::Code;

use super::activity::TenantActivity;
use super::call::EtcdCall;
use super::methods::MethodKind;
use super::{EtcdService, from_status};
use crate::config::address::host_of;

pub(super) const REQUIRE_LEADER_HEADER: &str = "hasleader";
const VERSION_HEADER: &str = "client-api-version";
const INVALID_VERSION: Error =
    Error::new(Code::InvalidArgument as i32, "etcdserver: invalid client api version");

/// The client's end of one connection.
pub(super) struct Caller {
    service: Arc<EtcdService>,
    pub(super) peer: Peer,
    /// That of the last request. Only a proxy sends those of several tenants on one connection.
    session: Mutex<Option<Arc<Session>>>,
}

/// What the calls of one tenant on one connection have in common.
pub(super) struct Session {
    tenant: TenantId,
    client: Arc<AdmissionClient>,
    pub(super) activity: Arc<TenantActivity>,
    pub(super) ip: IpAddr,
    /// The authority of the requests, if that has named the tenant.
    pub(super) authority: Option<String>,
    pub(super) is_relayed: bool,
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

impl Session {
    pub(super) fn relayed(service: &EtcdService, peer: &Peer, tenant: TenantId) -> Session {
        let client = peer.admission_client().for_resource_group(ResourceGroup::Etcd(tenant.0));
        let activity = service.activities.get_or_create(tenant);
        Session { tenant, client, activity, ip: peer.ip(), authority: None, is_relayed: true }
    }

    pub(super) fn open_call(
        self: Arc<Self>,
        service: &Arc<EtcdService>,
        head: &Parts,
    ) -> Result<EtcdCall> {
        let Parts { uri, headers, .. } = head;
        if headers.get(VERSION_HEADER).is_some_and(|it| str::from_utf8(it.as_bytes()).is_err()) {
            return Err(INVALID_VERSION);
        }
        let admitted = match MethodKind::from_path(uri.path()) {
            Some(MethodKind::Unary) => service.admission.admit(&self.client, uri, headers),
            _ => service.admission.admit_with_budget(
                &service.stream_budget,
                &self.client,
                uri,
                headers,
            ),
        };
        Ok(EtcdCall {
            admitted: admitted
                .or(Err(Error::TOO_MANY_REQUESTS))
                .inspect_err(|error| self.activity.record_call(error.code))?,
            requires_leader: headers.get(REQUIRE_LEADER_HEADER).is_some_and(|it| it == "true"),
            service: service.clone(),
            tenant: self.tenant,
            session: self,
        })
    }
}

impl EtcdService {
    /// Fails if a tenant that this store has known is deleted.
    pub(super) fn tenant_record(&self, tenant: TenantId) -> Result<Arc<etcdpb::Tenant>> {
        self.tenants.get(tenant).filter(|it| !it.is_deleted).ok_or(Error::TENANT_DELETED)
    }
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
