//! Reads the credentials of a call, and serves the Auth methods. [`skerry_etcd::auth`] has the rules.
//!
//! A password never leaves the store that the client has called: it is hashed or compared here.

use std::task::Poll;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message as _;
use skerry_etcd::auth::{self, Action, TOKEN_BYTES_MAX, TRUSTED};
use skerry_etcd::host::Lane;
use skerry_etcd::{Credentials, Error, Response, Result};
use skerry_net::admission::Reservation;
use skerry_proto::etcdpb::AuthReply;
use skerry_proto::etcdpb::auth_command::{CheckRoot, Login};
use skerry_proto::etcdserverpb::{
    AuthEnableResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGetResponse, AuthUserListResponse,
    AuthenticateRequest, AuthenticateResponse,
};
use skerry_proto::method::EtcdMethod;

use super::call::{EtcdCall, Session, UNEXPECTED_RESPONSE, unsupported_method};
use super::messages::decode;
use crate::server::hooks::{begin_password_check, hash_password};

/// The header in which gRPC clients send their token. JSON clients use `authorization`.
pub(super) const TOKEN_HEADER: &str = "token";
/// The header that carries the client's credentials in a relayed call. It is ignored on the etcd port.
pub(super) const CREDENTIALS_HEADER: &str = "skerry-etcd-credentials";

/// Returns the token of a client's request, which is empty if it has none.
pub(super) fn token_of(headers: &HeaderMap) -> &[u8] {
    let header = headers.get(TOKEN_HEADER).or_else(|| headers.get(AUTHORIZATION));
    let token = header.map(|value| value.as_bytes()).unwrap_or_default();
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    // An oversized token stays invalid when it is cut, and then takes little memory.
    &token[..token.len().min(TOKEN_BYTES_MAX)]
}

impl Session {
    /// Returns the credentials of a request with these headers.
    pub(super) fn credentials(&self, headers: &HeaderMap) -> Result<Credentials> {
        // The certificate of a relaying store says nothing about its client.
        if self.is_relayed {
            let Some(encoded) = headers.get(CREDENTIALS_HEADER) else {
                return Ok(Credentials::default());
            };
            return decode(STANDARD.decode(encoded).or(Err(Error::INVALID_TOKEN))?.into());
        }

        let token = token_of(headers);
        Ok(Credentials {
            token: Bytes::copy_from_slice(token),
            is_token_expired: !self.logins.renew_token(token),
            common_name: self.common_name.clone(),
            requires_auth: self.requires_auth,
            // An admin can export and replace any tenant anyway, and must be able to reset a lost root password.
            is_trusted: self.is_admin && token.is_empty(),
        })
    }
}

impl EtcdCall {
    /// Returns the value of [`CREDENTIALS_HEADER`].
    pub(super) fn encoded_credentials(&self) -> String {
        STANDARD.encode(self.credentials.encode_to_vec())
    }

    /// Fails if authentication is enabled and the caller lacks the root role.
    pub(super) async fn require_root(&self) -> Result<()> {
        self.execute_auth(&self.credentials, Action::CheckRoot(CheckRoot {})).await.map(drop)
    }

    /// Serves a method of the Auth service.
    pub(super) async fn serve_auth(&self, method: EtcdMethod, request: Bytes) -> Result<Bytes> {
        let action = match method {
            EtcdMethod::Authenticate => return self.authenticate(decode(request)?).await,
            EtcdMethod::AuthEnable => Action::Enable(decode(request)?),
            EtcdMethod::AuthDisable => Action::Disable(decode(request)?),
            EtcdMethod::AuthStatus => Action::Status(decode(request)?),
            EtcdMethod::UserAdd => self.prepare_new_user(decode(request)?).await?,
            EtcdMethod::UserChangePassword => self.prepare_new_password(decode(request)?).await?,
            EtcdMethod::UserGet => Action::UserGet(decode(request)?),
            EtcdMethod::UserList => Action::UserList(decode(request)?),
            EtcdMethod::UserDelete => Action::UserDelete(decode(request)?),
            EtcdMethod::UserGrantRole => Action::UserGrantRole(decode(request)?),
            EtcdMethod::UserRevokeRole => Action::UserRevokeRole(decode(request)?),
            EtcdMethod::RoleAdd => Action::RoleAdd(decode(request)?),
            EtcdMethod::RoleGet => Action::RoleGet(decode(request)?),
            EtcdMethod::RoleList => Action::RoleList(decode(request)?),
            EtcdMethod::RoleDelete => Action::RoleDelete(decode(request)?),
            EtcdMethod::RoleGrantPermission => Action::RoleGrantPermission(decode(request)?),
            EtcdMethod::RoleRevokePermission => Action::RoleRevokePermission(decode(request)?),
            _ => return Err(unsupported_method(method.descriptor().path)),
        };

        let (reply, memory) = self.execute_auth(&self.credentials, action).await?;
        let AuthReply { header, is_enabled, revision, names, permissions, .. } = reply;
        Ok(match method {
            EtcdMethod::AuthStatus => {
                let status =
                    AuthStatusResponse { header, enabled: is_enabled, auth_revision: revision };
                self.encode(&status, memory)
            }
            EtcdMethod::UserGet => {
                self.encode(&AuthUserGetResponse { header, roles: names }, memory)
            }
            EtcdMethod::UserList => {
                self.encode(&AuthUserListResponse { header, users: names }, memory)
            }
            EtcdMethod::RoleGet => {
                self.encode(&AuthRoleGetResponse { header, perm: permissions }, memory)
            }
            EtcdMethod::RoleList => {
                self.encode(&AuthRoleListResponse { header, roles: names }, memory)
            }
            // All other responses have only a header, and so the same encoding.
            _ => self.encode(&AuthEnableResponse { header }, memory),
        })
    }

    /// Exchanges a password for a token. If the password changes meanwhile, the token is invalid from the start.
    async fn authenticate(&self, request: AuthenticateRequest) -> Result<Bytes> {
        let AuthenticateRequest { name, password } = request;
        let login =
            Action::Login(Login { name: name.clone(), now_ms: self.session.logins.now_ms() });
        // The caller has no token yet, so the store fetches the hash and the token on its own behalf. The token is
        // released only after the password has matched.
        let (reply, _) = self.execute_auth(&TRUSTED, login).await?;

        let AuthReply { header, password_hash, token, .. } = reply;
        self.run_bcrypt(name, begin_password_check(&password, &password_hash)?).await?;
        Ok(self.reserve_and_encode(&AuthenticateResponse { header, token }).await)
    }

    async fn prepare_new_user(&self, mut request: AuthUserAddRequest) -> Result<Action> {
        // The request goes on to the leader, so it must not keep the password, even one that is not used.
        let password = std::mem::take(&mut request.password);
        if !request.options.unwrap_or_default().no_password {
            request.hashed_password = self.hash_new_password(password).await?;
        }
        Ok(Action::UserAdd(request))
    }

    async fn prepare_new_password(
        &self,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<Action> {
        let password = std::mem::take(&mut request.password);
        // Without a password, the request keeps the hash that the client has computed itself.
        if !password.is_empty() {
            request.hashed_password = self.hash_new_password(password).await?;
        }
        Ok(Action::UserChangePassword(request))
    }

    /// Returns the hash in Base64. It spends no CPU time on a caller whose change would be refused.
    async fn hash_new_password(&self, password: String) -> Result<String> {
        self.require_root().await?;
        let hash = move || Poll::Ready(hash_password(&password));
        Ok(STANDARD.encode(self.run_bcrypt(String::new(), hash).await?))
    }

    /// Repeats `step` on a blocking thread until it is ready, each time in a new turn. `user` is the name with which
    /// the caller logs in, or empty.
    async fn run_bcrypt<T: Send + 'static>(
        &self,
        user: String,
        mut step: impl FnMut() -> Poll<Result<T>> + Send + 'static,
    ) -> Result<T> {
        let host = &self.service.host;
        let Session { logins, common_name, ip, .. } = &*self.session;
        let mut login = logins.begin_login(common_name.clone(), *ip, user);

        loop {
            let waiting = tokio::time::timeout(host.config.request_timeout, login.wait_for_turn());
            let permits = waiting.await.or(Err(Error::TOO_MANY_REQUESTS))?;

            // The step holds the permits, because it continues even if the client cancels the call.
            let run = move || {
                let _permits = permits;
                Ok((step(), step))
            };
            match host.read_blocking(self.tenant, Lane::Passwords, run).await? {
                (Poll::Ready(result), _) => return result,
                (Poll::Pending, unfinished) => step = unfinished,
            }
        }
    }

    async fn execute_auth(
        &self,
        credentials: &Credentials,
        action: Action,
    ) -> Result<(AuthReply, Reservation)> {
        match self.execute_as(credentials, auth::request(action)).await? {
            (Response::Auth(reply), memory) => Ok((reply, memory)),
            _ => Err(UNEXPECTED_RESPONSE),
        }
    }
}
