//! Decides which tenant a request on the etcd port belongs to, and admits it.
//!
//! | the connection has | its tenant |
//! | --- | --- |
//! | a certificate that a tenant has admitted in the handshake | that tenant |
//! | the certificate of a client that may use all keys | `default` |
//! | an admin's certificate, or no TLS | the one named by its server name, its port or the request's host |
//! | TLS without a certificate | as for an admin, if that tenant allows it |
//!
//! If nothing names a tenant, it is the declared default of the port, or else `default`. A request whose host names
//! another tenant than that of its connection is refused.
//!
//! A call is charged to its tenant, and within that to its user: the one in its token, or else the name in its
//! certificate. A token can claim any name, so it is checked when the connection first presents it, and again after
//! a while. Logins, and the few calls that a client without a certificate may make before one, use memory that belongs
//! to no tenant.
//!
//! **Invariant.** Without a certificate or a valid token, a client gets no stream and no memory of a tenant. Checked
//! by `a_stranger_is_refused_before_it_holds_anything_of_a_tenant`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::HOST;
use axum::http::request::Parts;
use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_etcd::auth::{self, Action};
use skerry_etcd::{Error, Request, Result, TenantId};
use skerry_net::admission::AdmissionClient;
use skerry_net::etcd_clients::EtcdPort;
use skerry_net::{Peer, TenantChoice};
use skerry_proto::etcd::DEFAULT_NAME;
use skerry_proto::method::EtcdMethod;
use tokio::time::timeout;

use super::auth::token_of;
use super::call::{EtcdCall, Session};
use super::{EtcdService, from_status};
use crate::config::address::host_of;

/// Also the error for a tenant that does not exist, so that strangers cannot discover names.
const CERTIFICATE_REQUIRED: Error = Error::new(
    tonic::Code::PermissionDenied as i32,
    "skerry: this etcd tenant requires a client certificate",
);
/// The most sessions that a connection keeps. Only a proxy uses several tenants or tokens at once.
const SESSIONS_MAX: usize = 8;
/// How long a check of a token is relied on. Each command checks the token itself, so this only affects who pays.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the call of a client with a certificate waits to learn its user. It is then charged to the certificate.
const OPTIONAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

const ANOTHER_TENANT: Error = Error::new(
    tonic::Code::PermissionDenied as i32,
    "skerry: the request's host names another etcd tenant than that of this certificate or connection",
);

/// The client of one connection to the etcd port.
pub(super) struct Caller {
    service: Arc<EtcdService>,
    port: Arc<EtcdPort>,
    pub(super) peer: Peer,
    /// Pays for the calls that have no user.
    unauthenticated: Arc<AdmissionClient>,
    /// The latest sessions, the newest first.
    sessions: Mutex<VecDeque<CachedSession>>,
    /// Held while a token is checked. A burst of calls thus needs one check, and forged tokens cause little load.
    token_check: tokio::sync::Mutex<()>,
}

struct CachedSession {
    session: Arc<Session>,
    /// The token of the session's calls, which may be empty, and when it was last found valid.
    token: Vec<u8>,
    checked_at: MonotonicTime,
}

impl CachedSession {
    fn matches(&self, (tenant, authority): Target<'_>, token: &[u8]) -> bool {
        self.session.tenant == tenant
            && self.session.authority.as_deref() == authority
            && self.token == token
    }
}

/// A tenant, and the HTTP authority if that has selected it.
type Target<'a> = (TenantId, Option<&'a str>);

impl Caller {
    pub(super) fn new(service: Arc<EtcdService>, port: Arc<EtcdPort>, peer: Peer) -> Caller {
        Caller {
            service,
            port,
            unauthenticated: peer.admission_client().for_unauthenticated(),
            peer,
            sessions: Mutex::default(),
            token_check: tokio::sync::Mutex::default(),
        }
    }

    /// Determines the tenant and the user of a request, and admits the request as a call of theirs.
    pub(super) async fn open_call(
        &self,
        method: Option<EtcdMethod>,
        head: &Parts,
    ) -> Result<EtcdCall> {
        // Finding them may need a request to another node, so the call counts as pending until it is admitted.
        let _pending_call = self.peer.admission_client().pending_call_guard();
        let target = self.resolve_tenant(head).await?;

        let needs_no_user = match method {
            Some(EtcdMethod::Authenticate) => true,
            Some(EtcdMethod::AuthStatus) | None => self.peer.is_anonymous(),
            Some(_) => false,
        };
        let session = if needs_no_user {
            Arc::new(self.unauthenticated_session(target))
        } else if let Some(session) = self.cached_session(target, token_of(&head.headers)) {
            session
        } else {
            // Boxed, so that the futures of further calls need no space for it.
            Box::pin(self.identify(target, head)).await?
        };
        session.open_call(&self.service, method, head)
    }

    /// Returns the session for a call whose token, if any, has not been checked lately on this connection.
    async fn identify(&self, target: Target<'_>, head: &Parts) -> Result<Arc<Session>> {
        let token = token_of(&head.headers);
        let checking = async {
            let _only_check = self.token_check.lock().await;
            if let Some(session) = self.cached_session(target, token) {
                return Ok(session);
            }
            self.check_token(target, head).await?;
            self.accept_token(target, token)
        };

        if self.peer.is_anonymous() {
            let limit = self.service.host.config.request_timeout;
            return timeout(limit, checking).await.unwrap_or(Err(Error::TIMEOUT));
        }
        if !token.is_empty()
            && let Ok(Ok(session)) = timeout(OPTIONAL_CHECK_TIMEOUT, checking).await
        {
            return Ok(session);
        }

        // The certificate pays for the call, which reports an invalid token itself, in the form that etcd does.
        self.accept_token(target, &[])
    }

    /// Fails unless the tenant accepts the credentials of a request.
    async fn check_token(&self, target: Target<'_>, head: &Parts) -> Result<()> {
        let (tenant, _) = target;
        let credentials = self.unauthenticated_session(target).credentials(&head.headers)?;
        let execute = |request| {
            self.service.execute(self.unauthenticated.holder(), tenant, &credentials, request)
        };

        // Any replica answers the first request, but one that lags may not know a new user yet.
        match execute(Request::Status(Default::default())).await {
            Err(error) if error == Error::INVALID_TOKEN || error == Error::CERTIFICATE_REQUIRED => {
                if credentials.token.is_empty() {
                    return Err(error);
                }
                execute(auth::request(Action::Status(Default::default()))).await.map(drop)
            }
            result => result.map(drop),
        }
    }

    fn cached_session(&self, target: Target<'_>, token: &[u8]) -> Option<Arc<Session>> {
        let sessions = self.sessions.lock();
        let cached = sessions.iter().find(|cached| cached.matches(target, token))?;
        let is_current = token.is_empty()
            || self.service.host.runtime.now() < cached.checked_at + TOKEN_CHECK_INTERVAL;
        is_current.then(|| cached.session.clone())
    }

    /// Returns the session for a valid or empty `token`. A new one moves the connection to the share of its user.
    fn accept_token(&self, target: Target<'_>, token: &[u8]) -> Result<Arc<Session>> {
        let checked_at = self.service.host.runtime.now();
        let mut sessions = self.sessions.lock();
        if let Some(cached) = sessions.iter_mut().find(|cached| cached.matches(target, token)) {
            cached.checked_at = checked_at;
            return Ok(cached.session.clone());
        }

        let (tenant, authority) = target;
        let common_name = self.peer.etcd_user().unwrap_or_default();
        let user = auth::claimed_user(token, common_name.as_bytes()).into();
        self.peer.authenticate(tenant.0, user).map_err(from_status)?;

        let client = self.peer.admission_client().for_etcd_user(tenant.0, user);
        let session =
            Arc::new(Session::direct(&self.service, &self.peer, client, tenant, authority));
        sessions.truncate(SESSIONS_MAX - 1);
        sessions.push_front(CachedSession {
            session: session.clone(),
            token: token.to_vec(),
            checked_at,
        });
        Ok(session)
    }

    fn unauthenticated_session(&self, (tenant, authority): Target<'_>) -> Session {
        Session::direct(&self.service, &self.peer, self.unauthenticated.clone(), tenant, authority)
    }

    /// Returns the tenant of a request, and also the request's authority if a host name selected the tenant.
    async fn resolve_tenant<'a>(&self, head: &'a Parts) -> Result<Target<'a>> {
        let Caller { peer, port, .. } = self;
        let host_header = || head.headers.get(HOST)?.to_str().ok();
        let authority =
            head.uri.authority().map(|authority| authority.as_str()).or_else(host_header);
        let requested = authority.and_then(|authority| port.tenant_of_host(host_of(authority)));

        let choice = peer.etcd_choice();
        let bound = match peer.etcd_tenant() {
            Some((name, _)) => Some(name),
            None if peer.is_etcd_tenant_in_certificate() => Some(DEFAULT_NAME),
            None => choice.bound_tenant(),
        };
        let name = bound.or(requested.as_deref()).or(choice.tenant()).unwrap_or(DEFAULT_NAME);
        if requested.as_ref().is_some_and(|requested| requested != name) {
            return Err(ANOTHER_TENANT);
        }

        let tenants = &self.service.tenants;
        let record = if let Some((_, id)) = peer.etcd_tenant() {
            tenants.find_by_certificate(name, id).await?
        } else if peer.is_anonymous() {
            let find = || tenants.get_by_name(name).filter(|record| record.is_client_cert_optional);
            // Only a real tenant is recorded. It is then read again, because a change may just have missed that entry.
            find().ok_or(CERTIFICATE_REQUIRED)?;
            peer.record_password_tenant(name);
            find().ok_or(CERTIFICATE_REQUIRED)?
        } else {
            tenants.find_by_name(name).await?
        };

        let is_named = requested.is_some() || matches!(choice, TenantChoice::ServerName(_));
        Ok((TenantId(record.id), authority.filter(|_| is_named)))
    }
}
