//! Executes the calls of the Auth service. Their callers have already been authorized.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use skerry_proto::etcdpb::{AuthCommand, AuthReply, AuthStore, Role, User};
use skerry_proto::etcdserverpb::permission::Type;
use skerry_proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthUserAddRequest, Permission};

use super::{Action, ROOT, has_role, storage, token};
use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::reader::{TenantReader, key_range};

/// Whether `command` only reads, so that any replica can execute it with [`query`].
pub(crate) fn is_query(command: &AuthCommand) -> bool {
    matches!(
        command.action,
        Some(
            Action::Login(_)
                | Action::CheckRoot(_)
                | Action::CheckUser(_)
                | Action::Status(_)
                | Action::UserGet(_)
                | Action::UserList(_)
                | Action::RoleGet(_)
                | Action::RoleList(_)
        )
    )
}

/// Executes a command that changes nothing.
pub(crate) fn query(
    host: &Host,
    reader: &TenantReader,
    command: &AuthCommand,
) -> Result<AuthReply> {
    let policy = storage::policy(host, reader)?;
    let store = &policy.store;
    let mut reply = AuthReply {
        is_enabled: store.is_enabled,
        revision: store.revision,
        ..AuthReply::default()
    };

    match &command.action {
        Some(Action::Login(login)) => {
            require(store.is_enabled, Error::AUTH_NOT_ENABLED)?;
            let user = policy.user(login.name.as_bytes()).ok_or(Error::AUTH_FAILED)?;
            require(may_have_password(user), Error::NO_PASSWORD_USER)?;
            // The password is not compared here. The store that the client has called does that, with this hash.
            reply.password_hash = user.password.clone();
            reply.token = token::issue(&policy, user, login.now_ms);
        }
        Some(Action::UserGet(request)) => {
            reply.names = store.users[user_index(store, &request.name)?].roles.clone();
        }
        Some(Action::UserList(_)) => {
            reply.names = store.users.iter().map(|user| user.name.clone()).collect();
        }
        Some(Action::RoleList(_)) => {
            reply.names = store.roles.iter().map(|role| role.name.clone()).collect();
        }
        Some(Action::RoleGet(request)) => {
            let role = &store.roles[role_index(store, &request.role)?];
            reply.permissions = if role.name == ROOT {
                let perm_type = Type::Readwrite.into();
                vec![Permission { perm_type, key: Bytes::new(), range_end: "\0".into() }]
            } else {
                role.key_permission.clone()
            };
        }
        _ => {}
    }
    Ok(reply)
}

/// Executes a command that changes users or roles, in the batch that `reader` belongs to.
pub(crate) fn change(host: &Host, reader: &mut TenantReader, command: &AuthCommand) -> Result<()> {
    let action = command.action.as_ref().ok_or(Error::INVALID_AUTH_CHANGE)?;
    let mut row = storage::read_row(reader)?;
    if is_redundant(&row.store, action) {
        return Ok(());
    }
    require(!(row.store.is_enabled && locks_out_root(action)), Error::INVALID_AUTH_CHANGE)?;

    apply(&mut row.store, action)?;

    // An earlier release may have stored more than fits. Passwords can then still be changed, and rights revoked.
    let adds_entry = matches!(
        action,
        Action::UserAdd(_)
            | Action::RoleAdd(_)
            | Action::UserGrantRole(_)
            | Action::RoleGrantPermission(_)
    );
    require(!adds_entry || storage::fits_in_memory(&row.store), Error::TOO_MANY_USERS)?;

    if !matches!(action, Action::Enable(_)) {
        row.store.revision = row.store.revision.saturating_add(1);
    }
    // A restore to a revision uses this to leave out later changes of users and roles.
    row.store.key_revision = reader.state.revision;
    storage::write_row(host, reader, row)
}

/// Whether `action` succeeds without a new auth revision, because it has been done before.
fn is_redundant(store: &AuthStore, action: &Action) -> bool {
    match action {
        Action::Enable(_) => store.is_enabled,
        Action::Disable(_) => !store.is_enabled,
        Action::UserGrantRole(request) => user_index(store, &request.user)
            .is_ok_and(|index| has_role(&store.users[index], &request.role)),
        _ => false,
    }
}

fn locks_out_root(action: &Action) -> bool {
    match action {
        Action::UserDelete(request) => request.name == ROOT,
        Action::UserRevokeRole(request) => request.name == ROOT && request.role == ROOT,
        Action::RoleDelete(request) => request.role == ROOT,
        _ => false,
    }
}

fn apply(store: &mut AuthStore, action: &Action) -> Result<()> {
    match action {
        Action::Enable(_) => {
            let root = user_mut(store, ROOT).or(Err(Error::ROOT_USER_MISSING))?;
            require(has_role(root, ROOT), Error::ROOT_ROLE_MISSING)?;
            store.is_enabled = true;
        }
        Action::Disable(_) => store.is_enabled = false,
        Action::UserAdd(request) => add_user(store, request)?,
        Action::UserDelete(request) => {
            let index = user_index(store, &request.name)?;
            store.users.remove(index);
        }
        Action::UserChangePassword(request) => {
            set_password(user_mut(store, &request.name)?, &request.hashed_password)?;
        }
        Action::UserGrantRole(request) => {
            // The root role can be granted without having been added.
            let is_known = request.role == ROOT || role_index(store, &request.role).is_ok();
            let user = user_mut(store, &request.user)?;
            require(is_known, Error::ROLE_NOT_FOUND)?;
            user.roles.push(request.role.clone());
            // `has_role` uses a binary search.
            user.roles.sort();
        }
        Action::UserRevokeRole(request) => {
            let user = user_mut(store, &request.name)?;
            require(has_role(user, &request.role), Error::ROLE_NOT_GRANTED)?;
            user.roles.retain(|role| *role != request.role);
        }
        Action::RoleAdd(request) => {
            require(!request.name.is_empty(), Error::ROLE_EMPTY)?;
            require(role_index(store, &request.name).is_err(), Error::ROLE_EXISTS)?;
            let index = store.roles.partition_point(|role| role.name < request.name);
            store.roles.insert(index, Role { name: request.name.clone(), ..Role::default() });
        }
        Action::RoleDelete(request) => {
            let index = role_index(store, &request.role)?;
            store.roles.remove(index);
            for user in &mut store.users {
                user.roles.retain(|role| *role != request.role);
            }
        }
        Action::RoleGrantPermission(request) => grant_permission(store, request)?,
        Action::RoleRevokePermission(request) => {
            let index = role_index(store, &request.role)?;
            let permissions = &mut store.roles[index].key_permission;
            let count_before = permissions.len();
            permissions.retain(|old| old.key != request.key || old.range_end != request.range_end);
            require(permissions.len() < count_before, Error::PERMISSION_NOT_GRANTED)?;
        }
        _ => unreachable!("a query does not go to the sequencer"),
    }
    Ok(())
}

fn add_user(store: &mut AuthStore, request: &AuthUserAddRequest) -> Result<()> {
    require(!request.name.is_empty(), Error::USER_EMPTY)?;
    require(request.name.len() <= token::NAME_BYTES_MAX, Error::REQUEST_TOO_LARGE)?;
    require(user_index(store, &request.name).is_err(), Error::USER_EXISTS)?;

    let options = Some(request.options.unwrap_or_default());
    let mut user = User { name: request.name.clone(), options, ..User::default() };
    set_password(&mut user, &request.hashed_password)?;

    let index = store.users.partition_point(|other| other.name < user.name);
    store.users.insert(index, user);
    Ok(())
}

fn set_password(user: &mut User, hash_in_base64: &str) -> Result<()> {
    if may_have_password(user) {
        user.password = STANDARD.decode(hash_in_base64).or(Err(Error::NO_PASSWORD_USER))?.into();
    }
    Ok(())
}

fn may_have_password(user: &User) -> bool {
    !user.options.unwrap_or_default().no_password
}

fn grant_permission(store: &mut AuthStore, request: &AuthRoleGrantPermissionRequest) -> Result<()> {
    let new = request.perm.as_ref().ok_or(Error::PERMISSION_NOT_GIVEN)?;
    let is_valid = !new.key.is_empty() && !key_range(&new.key, &new.range_end).is_empty();
    require(is_valid, Error::INVALID_AUTH_CHANGE)?;

    let index = role_index(store, &request.name)?;
    let permissions = &mut store.roles[index].key_permission;

    // As in etcd, only the first permission with this start key can be replaced.
    match permissions.iter_mut().find(|old| old.key == new.key) {
        Some(old) if old.range_end == new.range_end => old.perm_type = new.perm_type,
        _ => {
            let position = permissions.partition_point(|old| old.key <= new.key);
            permissions.insert(position, new.clone());
        }
    }
    Ok(())
}

fn user_mut<'a>(store: &'a mut AuthStore, name: &str) -> Result<&'a mut User> {
    let index = user_index(store, name)?;
    Ok(&mut store.users[index])
}

fn user_index(store: &AuthStore, name: &str) -> Result<usize> {
    store.users.binary_search_by(|user| user.name.as_str().cmp(name)).or(Err(Error::USER_NOT_FOUND))
}

fn role_index(store: &AuthStore, name: &str) -> Result<usize> {
    store.roles.binary_search_by(|role| role.name.as_str().cmp(name)).or(Err(Error::ROLE_NOT_FOUND))
}
