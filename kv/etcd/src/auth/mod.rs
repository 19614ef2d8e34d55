//! Users, roles and permissions, with etcd's rules.
//!
//! 1. All users and roles of a tenant are in one row (`storage`), which the sequencer rewrites (`commands`).
//! 2. A request carries its caller's [`Credentials`] to the store that executes it.
//! 3. That store verifies the `token` and the `permissions`, against the view from which it serves the request.
//!
//! Passwords never get here. The store that a client calls hashes and compares them.

mod commands;
mod permissions;
mod storage;
#[cfg(test)]
mod tests;
mod token;

use bytes::Bytes;
pub use skerry_proto::etcdpb::auth_command::Action;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::{AuthCommand, Credentials, User};

pub(crate) use self::commands::{change, is_query, query};
pub(crate) use self::permissions::{authorize, identify};
pub use self::storage::fits_in_memory;
pub(crate) use self::storage::load;
pub use self::token::{TOKEN_BYTES_MAX, TokenExpiry, claimed_user};

/// The name of the role that may do everything, and of the user who must have it.
const ROOT: &str = "root";

/// The credentials of the cluster itself, which pass every check.
pub static TRUSTED: Credentials = Credentials {
    token: Bytes::new(),
    is_token_expired: false,
    common_name: Bytes::new(),
    requires_auth: false,
    is_trusted: true,
};

/// Returns the request that executes `action`.
pub fn request(action: Action) -> Request {
    Request::Auth(AuthCommand { action: Some(action) })
}

/// Returns a request that any user may make, and nobody else.
pub(crate) fn check_user() -> Request {
    request(Action::CheckUser(Default::default()))
}

fn has_role(user: &User, role: &str) -> bool {
    user.roles.binary_search_by(|name| name.as_str().cmp(role)).is_ok()
}
