//! Decides whether a caller may make a request. A kind of request that has no rule here needs the root role.

use bytes::Bytes;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::{AuthCommand, Credentials, User};
use skerry_proto::etcdserverpb::alarm_request::AlarmAction;
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::{Action, ROOT, has_role, storage, token};
use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::policy::Policy;
use crate::reader::TenantReader;
use crate::rows::{STOP, UserId};

#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
}

/// Fails unless the users and roles that `reader` sees allow the caller to make `request`.
pub(crate) fn authorize(
    host: &Host,
    reader: &TenantReader,
    credentials: &Credentials,
    request: &Request,
) -> Result<()> {
    if credentials.is_trusted {
        return Ok(());
    }
    if !reader.state.is_auth_enabled {
        return require(!credentials.requires_auth, Error::CERTIFICATE_REQUIRED);
    }

    let policy = storage::policy(host, reader)?;
    let user = find_user(&policy, credentials)?;

    let is_anonymous = credentials.token.is_empty() && credentials.common_name.is_empty();
    let caller = Caller { policy: &policy, reader, user };
    match request {
        Request::Auth(AuthCommand { action: Some(Action::Status(_)) }) => Ok(()),
        Request::Auth(AuthCommand { action: Some(Action::Login(_)) }) => {
            Err(Error::PERMISSION_DENIED)
        }
        // As in etcd, a transaction that names no key needs no user.
        Request::Txn(txn) if is_anonymous => {
            Caller { user: None, ..caller }.check_txn(txn).or(Err(Error::USER_EMPTY))
        }
        _ if is_anonymous => Err(Error::USER_EMPTY),
        _ if user.is_some_and(|user| has_role(user, ROOT)) => Ok(()),
        _ => caller.check(request),
    }
}

/// Returns the user of a caller that has been authorized, and the number of the tenant's users. While authentication is
/// disabled, all callers are one user.
pub(crate) fn identify(
    host: &Host,
    reader: &TenantReader,
    credentials: &Credentials,
) -> Result<(UserId, usize)> {
    if !reader.state.is_auth_enabled {
        return Ok((UserId::default(), 1));
    }

    let policy = storage::policy(host, reader)?;
    let name = find_user(&policy, credentials)?.map_or("", |user| &user.name);
    Ok((crc32c::crc32c(name.as_bytes()), policy.store.users.len().max(1)))
}

fn find_user<'a>(policy: &'a Policy, credentials: &Credentials) -> Result<Option<&'a User>> {
    // A token takes precedence over a certificate, so an invalid token fails even if the certificate names a user.
    if credentials.token.is_empty() {
        return Ok(policy.user(&credentials.common_name));
    }
    require(!credentials.is_token_expired, Error::INVALID_TOKEN)?;
    token::verify(policy, &credentials.token).map(Some).ok_or(Error::INVALID_TOKEN)
}

/// A caller without the root role.
struct Caller<'a> {
    policy: &'a Policy,
    reader: &'a TenantReader,
    /// `None` if no user has the common name of the caller's certificate.
    user: Option<&'a User>,
}

impl Caller<'_> {
    fn check(&self, request: &Request) -> Result<()> {
        match request {
            Request::Range(range) => self.check_range(Access::Read, &range.key, &range.range_end),
            Request::Put(put) => self.check_put(put),
            Request::DeleteRange(delete) => self.check_delete(delete),
            Request::Txn(txn) => self.check_txn(txn),
            // Unlike in etcd, a certificate whose user was deleted cannot use leases, not even those without keys.
            Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases(_)
                if self.user.is_none() =>
            {
                Err(Error::PERMISSION_DENIED)
            }
            Request::LeaseRevoke(lease) => self.check_lease(Access::Write, lease.id),
            Request::LeaseKeepAlive(lease) => self.check_lease(Access::Write, lease.id),
            Request::LeaseTimeToLive(lease) if lease.keys => {
                self.check_lease(Access::Read, lease.id)
            }
            Request::LeaseLeases(_) => {
                for lease in self.reader.lease_rows()? {
                    self.check_lease(Access::Read, lease.id)?;
                }
                Ok(())
            }
            Request::LeaseGrant(_) | Request::LeaseTimeToLive(_) | Request::Status(_) => Ok(()),
            Request::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => Ok(()),
            Request::Auth(command) if self.is_about_caller(command) => Ok(()),
            _ if self.user.is_none() => Err(Error::USER_NOT_FOUND),
            _ => Err(Error::PERMISSION_DENIED),
        }
    }

    /// Whether `command` reads the caller's own user, or one of its roles.
    fn is_about_caller(&self, command: &AuthCommand) -> bool {
        match (self.user, &command.action) {
            (Some(_), Some(Action::CheckUser(_))) => true,
            (Some(user), Some(Action::UserGet(request))) => request.name == user.name,
            (Some(user), Some(Action::RoleGet(request))) => has_role(user, &request.role),
            _ => false,
        }
    }

    fn check_put(&self, put: &PutRequest) -> Result<()> {
        self.check_range(Access::Write, &put.key, &[])?;
        if put.prev_kv {
            self.check_range(Access::Read, &put.key, &[])?;
        }

        // A foreign key on a lease would keep the lease's owner from renewing or revoking it.
        if put.lease != 0 {
            self.check_lease(Access::Write, put.lease)?;
        }
        Ok(())
    }

    fn check_delete(&self, delete: &DeleteRangeRequest) -> Result<()> {
        if delete.prev_kv {
            self.check_range(Access::Read, &delete.key, &delete.range_end)?;
        }
        self.check_range(Access::Write, &delete.key, &delete.range_end)
    }

    /// Checks all compares and both branches, whichever of them would run.
    fn check_txn(&self, txn: &TxnRequest) -> Result<()> {
        for compare in &txn.compare {
            self.check_range(Access::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request) {
            match op {
                Op::RequestRange(range) => {
                    self.check_range(Access::Read, &range.key, &range.range_end)?
                }
                Op::RequestPut(put) => self.check_put(put)?,
                Op::RequestDeleteRange(delete) => self.check_delete(delete)?,
                Op::RequestTxn(nested) => self.check_txn(nested)?,
            }
        }
        Ok(())
    }

    /// Checks all keys of a lease. It reads only the first key in each permitted range, because a lease may have
    /// thousands of keys, and each put that attaches one gets here.
    fn check_lease(&self, access: Access, lease: i64) -> Result<()> {
        let mut start: &[u8] = &[];
        loop {
            let mut permitted_end = None;
            self.reader.scan_lease_keys(lease, start, |key| {
                permitted_end = Some(self.permitted_end(access, key)?);
                STOP
            })?;

            // All keys below `end` are permitted too. An unbounded range, or no further key, ends the check.
            match permitted_end {
                Some(end) if !end.is_empty() => start = &end[..],
                _ => return Ok(()),
            }
        }
    }

    /// Checks etcd's `key` and `range_end`. Several permissions, also of different roles, may cover the range together.
    fn check_range(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<()> {
        let is_unbounded = range_end == [0];
        let mut end = self.permitted_end(access, key)?;
        // Each permitted range must be continued by another, until one reaches the end. A single key has an empty
        // `range_end`, and so needs only the first lookup.
        while !end.is_empty() && (is_unbounded || &end[..] < range_end) {
            end = self.permitted_end(access, end)?;
        }
        Ok(())
    }

    /// Returns the end of a permitted range that contains `key`, which is empty if the range is unbounded. Fails if
    /// there is no such range.
    fn permitted_end(&self, access: Access, key: &[u8]) -> Result<&Bytes> {
        for role in self.user.iter().flat_map(|user| &user.roles) {
            // Each lookup counts like a row, so that the limits on a request's work apply.
            self.reader.rows.count_read(role.len() + key.len())?;

            let Some(ranges) = self.policy.ranges.get(role) else { continue };
            let permitted = match access {
                Access::Read => &ranges.readable,
                Access::Write => &ranges.writable,
            };
            if let Some(range) = permitted.range_containing(key) {
                return Ok(&range.end);
            }
        }
        Err(Error::PERMISSION_DENIED)
    }
}
