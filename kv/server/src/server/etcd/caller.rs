//! Decides which tenant a request on the etcd port belongs to, and admits it.
//!
//! | the connection has | its tenant |
//! | --- | --- |
//! | a tenant's certificate | that one |
//! | the certificate of a client of all keys | `default` |
//! | an admin's certificate, or no TLS | `NAME` for the host `NAME.etcd.ANYTHING` or `NAME.localhost`, else `default` |
//! | any other certificate | none |

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use axum::http::header::HOST;
use axum::http::request::Parts;
use skerry_etcd::{Error, Result, TenantId};
use skerry_proto::etcd::DEFAULT_NAME;
use skerry_proto::etcdpb;
use skerry_security::Peer;
use skerry_security::admission::{Client, Tenant};
use skerry_security::table::Access;
use tonic::Code;

use super::activity::Activity;
use super::call::Call;
use super::methods::Kind;
use super::{EtcdService, error_of, locked};
use crate::config::address::host_of;

pub(super) const LEADER_HEADER: &str = "hasleader";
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
    client: Arc<Client>,
    pub(super) activity: Arc<Activity>,
    pub(super) ip: IpAddr,
    /// The authority of the requests, if that has named the tenant.
    pub(super) authority: Option<String>,
    pub(super) is_relayed: bool,
}

impl Caller {
    pub(super) fn new(service: Arc<EtcdService>, peer: Peer) -> Caller {
        Caller { service, peer, session: Mutex::default() }
    }

    pub(super) async fn open(&self, head: &Parts) -> Result<Call> {
        // Finding the tenant may take a call to the scheduler.
        let _unadmitted = self.peer.client().await_admission();
        let (tenant, authority) = self.tenant(head).await?;
        let mut last = locked(&self.session);
        last.take_if(|it| (it.tenant, it.authority.as_deref()) != (tenant, authority));
        let new = || {
            let session = Session::relayed(&self.service, &self.peer, tenant);
            Arc::new(Session {
                authority: authority.map(String::from),
                is_relayed: false,
                ..session
            })
        };
        last.get_or_insert_with(new).clone().open(&self.service, head)
    }

    /// Also returns the request's authority, if that names the tenant.
    async fn tenant<'a>(&self, head: &'a Parts) -> Result<(TenantId, Option<&'a str>)> {
        let tenants = &self.service.tenants;
        if let Some((name, id)) = self.peer.etcd_tenant() {
            let record = tenants.find_certified(name, id).await?;
            return Ok((TenantId(record.id), None));
        }
        self.peer.require(Access::UnlimitedClient).map_err(error_of)?;
        let host = || head.headers.get(HOST)?.to_str().ok();
        let authority = head.uri.authority().map(|it| it.as_str()).or_else(host);
        // The store's own name may happen to look like a tenant's.
        let authority = authority.filter(|_| {
            self.peer.may(Access::Admin) && authority != self.service.address.as_deref()
        });
        let name = authority.and_then(name_in);
        let record = tenants.find_named(name.as_deref().unwrap_or(DEFAULT_NAME)).await?;
        Ok((TenantId(record.id), name.and(authority)))
    }
}

fn name_in(authority: &str) -> Option<String> {
    let mut labels = host_of(authority).trim_end_matches('.').split('.');
    let (name, second) = (labels.next()?, labels.next()?);
    let marker = if labels.next().is_some() { "etcd" } else { "localhost" };
    second.eq_ignore_ascii_case(marker).then(|| name.to_ascii_lowercase())
}

impl Session {
    pub(super) fn relayed(service: &EtcdService, peer: &Peer, tenant: TenantId) -> Session {
        let client = peer.client().for_tenant(Tenant::Etcd(tenant.0));
        let activity = service.activities.of(tenant);
        Session { tenant, client, activity, ip: peer.ip(), authority: None, is_relayed: true }
    }

    pub(super) fn open(self: Arc<Self>, service: &Arc<EtcdService>, head: &Parts) -> Result<Call> {
        let Parts { uri, headers, .. } = head;
        if headers.get(VERSION_HEADER).is_some_and(|it| str::from_utf8(it.as_bytes()).is_err()) {
            return Err(INVALID_VERSION);
        }
        let admitted = match Kind::of(uri.path()) {
            Some(Kind::Unary) => service.admission.open(&self.client, uri, headers),
            _ => service.admission.open_in(&service.streams, &self.client, uri, headers),
        };
        Ok(Call {
            admitted: admitted
                .or(Err(Error::TOO_MANY_REQUESTS))
                .inspect_err(|error| self.activity.count(error.code))?,
            needs_leader: headers.get(LEADER_HEADER).is_some_and(|it| it == "true"),
            service: service.clone(),
            tenant: self.tenant,
            session: self,
        })
    }
}

impl EtcdService {
    /// Fails if a tenant that this store has known is deleted.
    pub(super) fn record(&self, tenant: TenantId) -> Result<Arc<etcdpb::Tenant>> {
        self.tenants.get(tenant).filter(|it| !it.is_deleted).ok_or(Error::TENANT_DELETED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_forms_of_a_host_name_a_tenant() {
        for host in ["shop.localhost", "Shop.LOCALHOST.:1", "shop.etcd.a", "shop.etcd.a.b:20200"] {
            assert_eq!(name_in(host).as_deref(), Some("shop"), "{host}");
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
            assert_eq!(name_in(host), None, "{host}");
        }
    }
}
