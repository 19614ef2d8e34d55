//! Checks that grants and revocations take effect at once, on every store and under every later leader.
//!
//! Each permission covers a key of its own, and is granted at most once, so a delayed request cannot bring it back.
//! Those keys never exist. Reading or deleting one therefore takes no revision, and the history need not know of it.

use bytes::Bytes;
use skerry_etcd::auth::{self, Action, TRUSTED};
use skerry_etcd::{Credentials, Error, Request, Response};
use skerry_proto::etcdpb::auth_command::Login;
use skerry_proto::etcdserverpb::permission::Type;
use skerry_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, DeleteRangeRequest, Permission, RangeRequest,
};

use super::clients::{Client, allowance};
use crate::invariants::{InvariantViolation, PERMISSIONS_HOLD, ensure};
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The name of the user whose access is checked, and of its role.
const APP: &str = "app";
/// Clients use only this many of the newest permissions, because a stale store is most likely to be wrong about those.
const RECENT_GRANTS: usize = 4;
const PAUSE_MAX: Moment = 300 * MILLISECOND;

/// What the clients know of one permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// A change is in flight, or has failed and may yet take effect.
    Unknown,
    Granted,
    Revoked,
}

impl Client {
    /// Grants, revokes and uses permissions until the run stops its clients.
    pub(super) async fn check_permissions(mut self) -> Result<(), InvariantViolation> {
        let mut login = None;
        while self.shared.has_active_clients.get() {
            self.sleep_up_to(PAUSE_MAX).await;
            let Some(credentials) = login.clone() else {
                login = self.set_up_and_log_in().await;
                continue;
            };

            let count = self.shared.grants.borrow().len();
            if count == 0 || self.rng.percent(15) {
                self.grant_permission().await;
                continue;
            }

            let number = count - 1 - self.rng.index(count.min(RECENT_GRANTS));
            if self.rng.percent(25) {
                self.revoke_permission(number).await;
            } else {
                self.use_permission(&credentials, number).await?;
            }
        }
        Ok(())
    }

    /// Creates the users and enables authentication. Every client does so, because each step is safe to repeat.
    async fn set_up_and_log_in(&self) -> Option<Credentials> {
        let mut actions = vec![Action::RoleAdd(AuthRoleAddRequest { name: APP.into() })];
        for name in ["root", APP] {
            actions.push(Action::UserAdd(AuthUserAddRequest {
                name: name.into(),
                ..Default::default()
            }));
            actions.push(Action::UserGrantRole(AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            }));
        }
        actions.push(Action::Enable(Default::default()));

        for action in actions {
            let result = self.execute_as(&TRUSTED, auth::request(action)).await;
            if result.is_err_and(|error| error != Error::USER_EXISTS && error != Error::ROLE_EXISTS)
            {
                return None;
            }
        }

        let login = Action::Login(Login { name: APP.into(), now_ms: 0 });
        let Ok(Response::Auth(reply)) = self.execute_as(&TRUSTED, auth::request(login)).await
        else {
            return None;
        };
        Some(Credentials { token: reply.token.into(), ..Credentials::default() })
    }

    async fn grant_permission(&self) {
        let number = self.shared.grants.borrow().len();
        self.shared.grants.borrow_mut().push(Grant::Unknown);

        let permission = Permission {
            perm_type: Type::Readwrite.into(),
            key: key(number),
            range_end: Bytes::new(),
        };
        let request = AuthRoleGrantPermissionRequest { name: APP.into(), perm: Some(permission) };
        self.change_permission(number, Action::RoleGrantPermission(request), Grant::Granted).await;
    }

    async fn revoke_permission(&self, number: usize) {
        if self.grant_state(number) != Grant::Granted {
            return;
        }
        self.shared.grants.borrow_mut()[number] = Grant::Unknown;

        let request = AuthRoleRevokePermissionRequest {
            role: APP.into(),
            key: key(number),
            range_end: Bytes::new(),
        };
        self.change_permission(number, Action::RoleRevokePermission(request), Grant::Revoked).await;
    }

    async fn change_permission(&self, number: usize, action: Action, new_state: Grant) {
        if self.execute_as(&TRUSTED, auth::request(action)).await.is_ok() {
            self.trace(|| format!("permission {number} is {new_state:?}"));
            self.shared.grants.borrow_mut()[number] = new_state;
        }
    }

    /// Reads or deletes the key of a permission. Checks the outcome if the permission has not changed meanwhile.
    async fn use_permission(
        &mut self,
        credentials: &Credentials,
        number: usize,
    ) -> Result<(), InvariantViolation> {
        let request = if self.rng.percent(50) {
            Request::Range(RangeRequest { key: key(number), ..Default::default() })
        } else {
            Request::DeleteRange(DeleteRangeRequest { key: key(number), ..Default::default() })
        };

        let state = self.grant_state(number);
        let error = self.execute_as(credentials, request).await.err();
        let is_undecided = error.as_ref().is_some_and(|error| !error.is_access_denied());
        if is_undecided || state == Grant::Unknown || state != self.grant_state(number) {
            return Ok(());
        }

        let (expected, event) = if state == Grant::Granted {
            (None, "etcd: permission used")
        } else {
            (Some(Error::PERMISSION_DENIED), "etcd: permission denied")
        };
        self.history().trace_events.push(event);
        ensure(error == expected, PERMISSIONS_HOLD, || {
            format!("permission {number} is {state:?}, but its use returns the error {error:?}")
        })
    }

    fn grant_state(&self, number: usize) -> Grant {
        self.shared.grants.borrow()[number]
    }

    async fn execute_as(
        &self,
        credentials: &Credentials,
        request: Request,
    ) -> Result<Response, Error> {
        let execution =
            self.service.etcd.execute(self.tenant, credentials, request, allowance(usize::MAX));
        self.with_timeout(SECOND, execution).await.unwrap_or(Err(Error::TIMEOUT))
    }
}

fn key(number: usize) -> Bytes {
    format!("guarded/{number}").into()
}
