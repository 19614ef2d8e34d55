//! Tests the rules for users, roles and tokens through whole requests.

use skerry_proto::etcdpb::auth_command::Login;
use skerry_proto::etcdpb::{AuthStore, ChangesRequest, Load, Role};
use skerry_proto::etcdserverpb::permission::Type;
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::*;

use super::{Action, TRUSTED, TokenExpiry, request};
use crate::host::Config;
use crate::snapshot::{self, SnapshotError};
use crate::tests::fixture::{Fixture, TENANT, put, unlimited};
use crate::{Credentials, Error, Request, Response};

const DENIED: Option<Error> = Some(Error::PERMISSION_DENIED);

fn grant(kind: Type, key: &'static str, range_end: &'static str) -> Request {
    let permission =
        Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() };
    request(Action::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: "app".into(),
        perm: Some(permission),
    }))
}

fn range(key: &'static str, range_end: &'static str) -> Request {
    Request::Range(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    })
}

/// Returns a tenant in which the user `app` may use `a` to `c`, read `c` to `e`, and write `w`.
fn guarded_tenant() -> Fixture {
    let fixture = Fixture::new();
    for name in ["root", "app"] {
        for action in [
            Action::UserAdd(AuthUserAddRequest { name: name.into(), ..Default::default() }),
            Action::RoleAdd(AuthRoleAddRequest { name: name.into() }),
            Action::UserGrantRole(AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            }),
        ] {
            fixture.execute(request(action)).unwrap();
        }
    }
    fixture.execute(grant(Type::Readwrite, "a", "c")).unwrap();
    fixture.execute(grant(Type::Read, "c", "e")).unwrap();
    fixture.execute(grant(Type::Write, "w", "")).unwrap();
    fixture.execute(request(Action::Enable(Default::default()))).unwrap();
    fixture
}

fn log_in(fixture: &Fixture) -> Credentials {
    let login = request(Action::Login(Login { name: "app".into(), now_ms: 0 }));
    let Ok(Response::Auth(reply)) = fixture.execute(login) else { panic!("the login has failed") };
    Credentials { token: reply.token.into(), ..Credentials::default() }
}

fn error_of(fixture: &Fixture, credentials: &Credentials, request: Request) -> Option<Error> {
    fixture.run(fixture.etcd.execute(TENANT, credentials, request, unlimited())).err()
}

#[test]
fn a_request_needs_permission_for_all_that_it_could_touch() {
    let fixture = guarded_tenant();
    let app = log_in(&fixture);
    let otherwise =
        |op| TxnRequest { failure: vec![RequestOp { request: Some(op) }], ..Default::default() };
    let nested_put = |key: &'static str| {
        Request::Txn(otherwise(Op::RequestTxn(otherwise(Op::RequestPut(put(key, ""))))))
    };
    let compare = vec![Compare { key: "w".into(), ..Default::default() }];
    let delete = |prev_kv| {
        Request::DeleteRange(DeleteRangeRequest { key: "w".into(), prev_kv, ..Default::default() })
    };
    let get_user = |name: &str| request(Action::UserGet(AuthUserGetRequest { name: name.into() }));

    for allowed in [
        range("a", "e"),
        Request::Put(put("w", "")),
        nested_put("b"),
        delete(false),
        get_user("app"),
    ] {
        assert_eq!(error_of(&fixture, &app, allowed.clone()), None, "{allowed:?}");
        assert_eq!(error_of(&fixture, &Credentials::default(), allowed), Some(Error::USER_EMPTY));
    }
    for denied in [
        range("a", "e\0"),
        range("a", "\0"),
        range("w", ""),
        Request::Put(put("c", "")),
        Request::Put(PutRequest { prev_kv: true, ..put("w", "") }),
        nested_put("d"),
        Request::Txn(TxnRequest { compare, ..Default::default() }),
        delete(true),
        get_user("root"),
        grant(Type::Read, "x", ""),
        Request::Compact(Default::default()),
        Request::HashKv(Default::default()),
    ] {
        assert_eq!(error_of(&fixture, &app, denied.clone()), DENIED, "{denied:?}");
    }

    let without_keys = Request::Txn(otherwise(Op::RequestTxn(TxnRequest::default())));
    assert_eq!(error_of(&fixture, &Credentials::default(), without_keys), None);
}

#[test]
fn one_foreign_key_protects_a_lease() {
    let fixture = guarded_tenant();
    let app = log_in(&fixture);
    let attach = |key: &'static str| Request::Put(PutRequest { lease: 1, ..put(key, "") });
    let uses = [
        attach("a"),
        Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 1 }),
        Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 1, keys: true }),
        Request::LeaseLeases(Default::default()),
    ];

    fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 30 })).unwrap();
    for request in uses.clone() {
        assert_eq!(error_of(&fixture, &app, request), None);
    }

    fixture.execute(attach("z")).unwrap();
    for request in uses.into_iter().chain([Request::LeaseRevoke(LeaseRevokeRequest { id: 1 })]) {
        assert_eq!(error_of(&fixture, &app, request), DENIED);
    }
}

#[test]
fn a_token_ends_with_its_password_or_with_authentication() {
    let fixture = guarded_tenant();
    let read = |credentials: &Credentials| error_of(&fixture, credentials, range("a", ""));
    let first = log_in(&fixture);
    fixture.execute(grant(Type::Read, "x", "")).unwrap();
    fixture.elect();
    assert_eq!(read(&first), None);
    assert_eq!(
        read(&Credentials { is_token_expired: true, ..first.clone() }),
        Some(Error::INVALID_TOKEN)
    );

    let change = AuthUserChangePasswordRequest {
        name: "app".into(),
        hashed_password: "bmV3".into(),
        ..Default::default()
    };
    fixture.execute(request(Action::UserChangePassword(change))).unwrap();
    assert_eq!(read(&first), Some(Error::INVALID_TOKEN));

    let second = Credentials { requires_auth: true, ..log_in(&fixture) };
    assert_eq!(read(&second), None);
    fixture.execute(request(Action::Disable(Default::default()))).unwrap();
    assert_eq!(read(&second), Some(Error::CERTIFICATE_REQUIRED));
    fixture.execute(request(Action::Enable(Default::default()))).unwrap();
    assert_eq!(read(&second), Some(Error::INVALID_TOKEN));
}

#[test]
fn a_token_expires_only_when_it_is_idle() {
    let token = log_in(&guarded_tenant()).token;
    let mut expiry = TokenExpiry::default();
    let renewals = [4, 8, 12, 18, 19].map(|minutes| expiry.renew(&token, minutes * 60_000));
    assert_eq!(renewals, [true, true, true, false, false]);
}

#[test]
fn forged_tokens_do_not_end_a_token_that_is_in_use() {
    let token = log_in(&guarded_tenant()).token;
    let mut expiry = TokenExpiry::default();
    assert!(expiry.renew(&token, 4 * 60_000));

    for number in 0..super::token::UNVERIFIED_TOKENS_MAX {
        assert!(expiry.renew(format!("{number:024}").as_bytes(), 5 * 60_000));
    }
    assert!(expiry.renew(&token, 8 * 60_000));
    assert!(expiry.renew(&token, 12 * 60_000));
}

#[test]
fn forged_tokens_leave_space_for_a_verified_one() {
    let mut expiry = TokenExpiry::default();
    for number in 0..2 * super::token::UNVERIFIED_TOKENS_MAX {
        assert!(expiry.renew(format!("{number:024}").as_bytes(), 4 * 60_000));
    }

    let token = log_in(&guarded_tenant()).token;
    assert!(expiry.renew(&token, 4 * 60_000));
    expiry.confirm(&token, 4 * 60_000);
    assert!(expiry.renew(&token, 8 * 60_000));
}

#[test]
fn the_caller_is_checked_before_the_ttl_of_a_lease() {
    let fixture = guarded_tenant();
    let lease = || Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: i64::MAX });
    assert_eq!(error_of(&fixture, &Credentials::default(), lease()), Some(Error::USER_EMPTY));
    assert_eq!(error_of(&fixture, &TRUSTED, lease()), Some(Error::LEASE_TTL_TOO_LARGE));
}

#[test]
fn a_change_that_did_not_commit_grants_nothing() {
    let fixture = guarded_tenant();
    let app = log_in(&fixture);
    fixture.world().writes.push_back(Err(Error::TIMEOUT));
    assert_eq!(fixture.execute(grant(Type::Read, "x", "")), Err(Error::TIMEOUT));
    assert_eq!(error_of(&fixture, &app, range("x", "")), DENIED);
}

#[test]
fn a_copy_gets_the_newest_permissions_and_no_tokens() {
    let source = guarded_tenant();
    let changes = |auth_stamp| {
        let request = ChangesRequest { revision: 1, auth_stamp, ..Default::default() };
        source.reader().changes_after(&request, 1 << 20, |_| 1).unwrap()
    };
    let older = changes(0);
    assert_eq!(changes(older.auth_stamp).load, Some(Load::default()));
    assert!(changes(older.auth_stamp ^ 1).needs_export);
    source.execute(grant(Type::Read, "x", "")).unwrap();
    let newer = changes(older.auth_stamp);

    let copy = Fixture::new();
    copy.world().record.needs_load = true;
    for load in [newer.load.unwrap(), older.load.unwrap(), Load { revision: 9, ..Load::default() }]
    {
        copy.execute(Request::Load(load)).unwrap();
    }

    let by_certificate = Credentials { common_name: "app".into(), ..Credentials::default() };
    assert_eq!(error_of(&copy, &by_certificate, range("x", "")), None);
    assert_eq!(error_of(&copy, &by_certificate, range("y", "")), DENIED);
    assert_eq!(error_of(&copy, &log_in(&source), range("x", "")), Some(Error::INVALID_TOKEN));
}

#[test]
fn roles_that_exceed_their_memory_are_restored_but_cannot_grow_or_be_imported() {
    let fixture = Fixture::with(|config| Config { load_bytes_max: 60_000, ..config });
    let name = |number: usize| format!("{number:04}");
    let roles = (0..6_600).map(|number| Role { name: name(number), ..Role::default() }).collect();
    let auth = Some(AuthStore { roles, ..AuthStore::default() });
    fixture.world().record.needs_load = true;
    fixture.execute(Request::Load(Load { auth, ..Load::default() })).unwrap();
    fixture.execute(Request::Load(Load { revision: 9, ..Load::default() })).unwrap();

    assert!(matches!(
        snapshot::tests::read(&snapshot::tests::save(&fixture)),
        Err(SnapshotError::TooManyUsers)
    ));

    let add = || request(Action::RoleAdd(AuthRoleAddRequest { name: "new".into() }));
    assert_eq!(fixture.execute(add()), Err(Error::TOO_MANY_USERS));
    for number in 0..100 {
        let delete = AuthRoleDeleteRequest { role: name(number) };
        fixture.execute(request(Action::RoleDelete(delete))).unwrap();
    }
    fixture.execute(add()).unwrap();
}
