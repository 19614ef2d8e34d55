//! Users, roles and passwords, on every path to a tenant's keys.

use serde_json::json;
use skerry_client::Dialer;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::watch_client::WatchClient;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use skerry_proto::v3electionpb::LeaderRequest;
use skerry_proto::v3electionpb::election_client::ElectionClient;
use skerry_proto::v3lockpb::LockRequest;
use skerry_proto::v3lockpb::lock_client::LockClient;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::wait::until;
use tokio_stream::StreamExt as _;
use tonic::{Request, Result};

use super::{forwarding, tenants};

const DENIED: &str = "etcdserver: permission denied";
const PASSWORD: &str = "secret";

/// Returns a token.
pub(super) fn log_in(etcd: &EtcdTestClient, name: &str, password: &str) -> Result<String> {
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(block_on(AuthClient::new(etcd.channel()).authenticate(request))?.into_inner().token)
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is printable"));
    request
}

/// Returns the error message, which is empty after a success.
fn error_of<T>(result: Result<T>) -> String {
    result.err().map(|status| status.message().to_string()).unwrap_or_default()
}

fn new_user(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() }
}

/// Enables authentication, and returns a token of the user `root`.
fn enable(etcd: &EtcdTestClient) -> Result<String> {
    let mut auth = AuthClient::new(etcd.channel());
    block_on(auth.user_add(new_user("root")))?;
    block_on(
        auth.user_grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
    )?;
    block_on(auth.auth_enable(AuthEnableRequest {}))?;
    log_in(etcd, "root", PASSWORD)
}

/// Makes the calls with which Kamaji gives a control plane the prefix `/NAME/`. It depends on the errors' texts.
fn add_control_plane(etcd: &EtcdTestClient, root: &str, name: &str) -> Result<()> {
    let mut auth = AuthClient::new(etcd.channel());
    let get_user = || with_token(root, AuthUserGetRequest { name: name.into() });
    let get_role = || with_token(root, AuthRoleGetRequest { role: name.into() });
    let permission = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: format!("/{name}/").into(),
        range_end: format!("/{name}0").into(),
    };

    assert_eq!(error_of(block_on(auth.user_get(get_user()))), "etcdserver: user name not found");
    block_on(auth.user_add(with_token(root, new_user(name))))?;
    assert_eq!(error_of(block_on(auth.role_get(get_role()))), "etcdserver: role name not found");
    block_on(auth.role_add(with_token(root, AuthRoleAddRequest { name: name.into() })))?;

    let grant =
        AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission.clone()) };
    block_on(auth.role_grant_permission(with_token(root, grant)))?;
    let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
    block_on(auth.user_grant_role(with_token(root, grant)))?;

    assert_eq!(block_on(auth.role_get(get_role()))?.into_inner().perm, [permission]);
    assert_eq!(block_on(auth.user_get(get_user()))?.into_inner().roles, [name]);
    Ok(())
}

/// Uses `key` in every way, and checks that each call has the error `expected`, or none if that is empty.
fn check_all_paths(etcd: &EtcdTestClient, token: &str, key: &str, expected: &str) {
    let key = || key.to_string().into();
    let put = PutRequest { key: key(), ..Default::default() };
    assert_eq!(error_of(block_on(etcd.kv().put(with_token(token, put)))), expected);

    let range = || with_token(token, RangeRequest { key: key(), ..Default::default() });
    assert_eq!(error_of(block_on(etcd.kv().range(range()))), expected);
    let chunks = block_on(etcd.kv().range_stream(range()));
    assert_eq!(error_of(chunks.and_then(|mut chunks| next_response(chunks.get_mut()))), expected);

    let lock = with_token(token, LockRequest { name: key(), lease: 0 });
    assert_eq!(error_of(block_on(LockClient::new(etcd.channel()).lock(lock))), expected);
    let observe = with_token(token, LeaderRequest { name: key() });
    let leaders = block_on(ElectionClient::new(etcd.channel()).observe(observe));
    assert_eq!(
        error_of(leaders.and_then(|mut leaders| next_response(leaders.get_mut()))),
        expected
    );

    let create = WatchCreateRequest { key: key(), ..Default::default() };
    let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = with_token(token, tokio_stream::once(first).chain(tokio_stream::pending()));
    let mut watch = block_on(WatchClient::new(etcd.channel()).watch(requests)).expect("it opens");
    let created = next_response(watch.get_mut()).expect("a refusal does not end the stream");
    assert_eq!(created.canceled, !expected.is_empty());
    assert!(created.cancel_reason.ends_with(expected), "{created:?}");
}

#[test]
fn control_planes_that_share_a_tenant_reach_only_their_own_keys_on_every_store() {
    let cluster = forwarding::start();
    let etcd = forwarding::client(cluster.store(0));
    let root = enable(&etcd).unwrap();
    add_control_plane(&etcd, &root, "one").unwrap();
    add_control_plane(&etcd, &root, "two").unwrap();
    let one = log_in(&etcd, "one", PASSWORD).unwrap();
    let two = log_in(&etcd, "two", PASSWORD).unwrap();

    for (number, store) in cluster.stores().enumerate() {
        let etcd = forwarding::client(store);
        let key = format!("/one/{number}");
        check_all_paths(&etcd, &one, &key, "");
        check_all_paths(&etcd, &two, &key, DENIED);
        check_all_paths(&etcd, "", &key, "etcdserver: user name is empty");
    }

    // Kamaji removes a control plane in this order.
    let outsider = forwarding::client(cluster.store(forwarding::OUTSIDER));
    let mut auth = AuthClient::new(outsider.channel());
    block_on(auth.role_delete(with_token(&root, AuthRoleDeleteRequest { role: "one".into() })))
        .unwrap();
    check_all_paths(&outsider, &one, "/one/a", DENIED);
    block_on(auth.user_delete(with_token(&root, AuthUserDeleteRequest { name: "one".into() })))
        .unwrap();
    check_all_paths(&outsider, &one, "/one/a", "etcdserver: invalid auth token");
    check_all_paths(&outsider, &two, "/two/a", "");
}

#[test]
fn deleting_a_user_ends_its_streams_on_every_store() {
    let cluster = forwarding::start();
    let etcd = forwarding::client(cluster.store(0));
    let root = enable(&etcd).unwrap();
    add_control_plane(&etcd, &root, "one").unwrap();
    let one = log_in(&etcd, "one", PASSWORD).unwrap();
    let lock = || LockRequest { name: "/one/lock".into(), lease: 0 };
    block_on(LockClient::new(etcd.channel()).lock(with_token(&root, lock()))).unwrap();

    let mut streams = Vec::new();
    for store in cluster.stores() {
        let channel = forwarding::client(store).channel();
        let create = WatchCreateRequest { key: "/one/secret".into(), ..Default::default() };
        let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = with_token(&one, tokio_stream::once(first).chain(tokio_stream::pending()));
        let mut watch = block_on(WatchClient::new(channel.clone()).watch(requests)).unwrap();
        assert!(!next_response(watch.get_mut()).unwrap().canceled);

        let observe = with_token(&one, LeaderRequest { name: lock().name });
        let mut leaders = block_on(ElectionClient::new(channel.clone()).observe(observe)).unwrap();
        next_response(leaders.get_mut()).unwrap();

        let idle = with_token(&one, tokio_stream::pending::<LeaseKeepAliveRequest>());
        let renewals = block_on(LeaseClient::new(channel).lease_keep_alive(idle)).unwrap();
        streams.push((watch, leaders, renewals));
    }

    let delete = with_token(&root, AuthUserDeleteRequest { name: "one".into() });
    block_on(AuthClient::new(etcd.channel()).user_delete(delete)).unwrap();
    let secret = PutRequest { key: "/one/secret".into(), ..Default::default() };
    block_on(etcd.kv().put(with_token(&root, secret))).unwrap();

    let revoked = "etcdserver: invalid auth token";
    for (mut watch, mut leaders, mut renewals) in streams {
        assert_eq!(error_of(next_response(watch.get_mut())), revoked);
        assert_eq!(error_of(next_response(leaders.get_mut())), revoked);
        assert_eq!(error_of(next_response(renewals.get_mut())), revoked);
    }
}

#[test]
fn a_json_client_logs_in_with_a_password() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    enable(&EtcdTestClient::new(cluster.etcd_address())).unwrap();
    let mut connection = block_on(HttpConnection::open_plaintext(cluster.etcd_address()));
    let mut send =
        |head: &str, body: &str| block_on(connection.request(head, body.as_bytes())).unwrap();

    let login = |password: &str| json!({"name": "root", "password": password}).to_string();
    assert!(
        send("POST /v3/auth/authenticate", &login("wrong"))
            .text()
            .contains("authentication failed")
    );
    let response = send("POST /v3/auth/authenticate", &login(PASSWORD)).json();
    let token = response["token"].as_str().unwrap();

    let list = "POST /v3/auth/user/list";
    assert_eq!(
        send(&format!("{list}\nAuthorization: {token}"), "{}").json()["users"],
        json!(["root"])
    );
    assert_eq!(send(&format!("{list}\nAuthorization: forged"), "{}").status, 401);
    // These are the credentials of a trusted caller, which only a relaying store may send.
    assert_eq!(send(&format!("{list}\nskerry-etcd-credentials: KAE="), "{}").status, 400);
    assert_eq!(send("GET /health", "").status, 200);
}

#[test]
fn a_restore_in_place_does_not_turn_authentication_off() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let scheduler = cluster.addresses().scheduler;
    let etcd = EtcdTestClient::new(cluster.etcd_address());
    let backups = env.path("backups").display().to_string();
    etcd.put("key", "value").unwrap();
    ctl(scheduler, &format!("backup create {backups}")).assert_success();

    let root = enable(&etcd).unwrap();
    let put = with_token(&root, PutRequest { key: "key".into(), ..Default::default() });
    let revision = block_on(etcd.kv().put(put)).unwrap().into_inner().header.unwrap().revision;
    until("the leader has reported", || {
        (tenants::json(scheduler, "etcd show default")["revision"] == revision).then_some(())
    });

    let replace = format!("backup restore {backups} --etcd-tenant default --replace");
    ctl(scheduler, &replace).assert_failed(&["has authentication enabled", "Nothing was written"]);
    assert_eq!(error_of(etcd.get("key")), "etcdserver: user name is empty");

    ctl(scheduler, &format!("backup create {backups}")).assert_success();
    ctl(scheduler, &replace).assert_success();
    until("the restored tenant serves", || log_in(&etcd, "root", PASSWORD).ok());
}

#[test]
fn a_stranger_is_refused_before_it_holds_anything_of_a_tenant() {
    let env = TestEnv::new();
    let certs = CertDirectory::new(&env.path("certs"));
    Authority::open_or_create(&certs).unwrap().issue_roles(&[], 1).unwrap();
    let cluster = env.playground().flag("--certs", certs.path()).start();
    let create =
        format!("--certs {} etcd create shop --client-cert-auth false", certs.path().display());
    ctl(cluster.addresses().scheduler, &create).assert_success();

    let connect =
        |dialer| EtcdTestClient::with_dialer(cluster.etcd_address(), dialer).tenant("shop");
    let admin = Dialer::with_files(certs.ca(), certs.cert("admin"), certs.key("admin")).unwrap();
    let token = enable(&connect(admin)).unwrap();

    // The streams send no request, so only a check at their beginning can refuse them.
    let stranger = connect(Dialer::with_authority(certs.ca()).unwrap());
    let open_watch = |token| {
        let requests = with_token(token, tokio_stream::pending::<WatchRequest>());
        block_on(WatchClient::new(stranger.channel()).watch(requests))
    };
    let forged = format!("{}AAAA{}", &token[..20], &token[24..]);
    assert_eq!(error_of(open_watch("")), "etcdserver: user name is empty");
    assert_eq!(error_of(open_watch(&forged)), "etcdserver: invalid auth token");

    let oversized_login = log_in(&stranger, &"x".repeat(20_000), PASSWORD);
    assert_eq!(oversized_login.unwrap_err().code(), tonic::Code::OutOfRange);

    // The first call of a new connection may be far larger than what a stranger may send.
    let user = connect(Dialer::with_authority(certs.ca()).unwrap());
    let put =
        PutRequest { key: "key".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
    block_on(user.kv().put(with_token(&token, put.clone()))).unwrap();

    // If it is refused, the client can log in again on the same connection.
    let refused = block_on(stranger.kv().put(with_token(&forged, put)));
    assert_eq!(error_of(refused), "etcdserver: invalid auth token");
    log_in(&stranger, "root", PASSWORD).unwrap();
    open_watch(&token).unwrap();
}

#[test]
fn a_certificate_has_the_permissions_of_the_user_that_it_names() {
    let env = TestEnv::new();
    let certs = CertDirectory::new(&env.path("certs"));
    Authority::open_or_create(&certs).unwrap().issue_roles(&[], 1).unwrap();
    let own = CertDirectory::new(&env.path("own"));
    let authority = Authority::open_or_create(&own).unwrap();
    authority.issue_roles(&[], 1).unwrap();
    for name in ["root", "one"] {
        authority.issue(name, &CertSubject::client(name, 1)).unwrap();
    }

    let cluster = env.playground().flag("--certs", certs.path()).start();
    let create = format!(
        "--certs {} etcd create shop --client-cert-auth false --trusted-ca-file {}",
        certs.path().display(),
        own.ca().display()
    );
    ctl(cluster.addresses().scheduler, &create).assert_success();
    let connect =
        |dialer| EtcdTestClient::with_dialer(cluster.etcd_address(), dialer).server_name("shop");
    let holder = |issuer: &CertDirectory, name: &str| {
        connect(Dialer::with_files(certs.ca(), issuer.cert(name), issuer.key(name)).unwrap())
    };

    let admin = holder(&certs, "admin");
    enable(&admin).unwrap();
    add_control_plane(&holder(&own, "root"), "", "one").unwrap();
    check_all_paths(&holder(&own, "one"), "", "/one/a", "");
    check_all_paths(&holder(&own, "one"), "", "/two/a", DENIED);

    // Only the cluster's authority can make an admin.
    check_all_paths(&admin, "", "/two/a", "");
    check_all_paths(&holder(&own, "admin"), "", "/two/b", DENIED);

    let anonymous = connect(Dialer::with_authority(certs.ca()).unwrap());
    let token = log_in(&anonymous, "one", PASSWORD).unwrap();
    check_all_paths(&anonymous, &token, "/one/b", "");

    // A token overrides the certificate, even if it is invalid.
    check_all_paths(&admin, &token, "/two/b", DENIED);
    check_all_paths(&holder(&own, "root"), "forged", "/two/b", "etcdserver: invalid auth token");

    // Without authentication, a client that has no certificate loses all access.
    block_on(AuthClient::new(admin.channel()).auth_disable(AuthDisableRequest {})).unwrap();
    let range = RangeRequest { key: "/one/b".into(), ..Default::default() };
    assert!(block_on(anonymous.kv().range(with_token(&token, range))).is_err());
}

#[test]
fn auth_tokens_are_valid_on_stores_whose_clocks_differ() {
    let Some(cluster) = Cluster::builder().nodes(3).skewed_clocks().try_start() else { return };
    let clients: Vec<_> =
        cluster.stores().map(|store| EtcdTestClient::new(store.etcd_address())).collect();
    for etcd in &clients {
        until("the tenant is served", || etcd.status().ok());
    }
    enable(&clients[0]).unwrap();

    for hours in [1, -1] {
        cluster.store(1).clock().set_offset_hours(hours);
        for (issuer, verifier) in [(0, 1), (1, 0)] {
            let token = log_in(&clients[issuer], "root", PASSWORD).unwrap();
            let range =
                with_token(&token, RangeRequest { key: "key".into(), ..Default::default() });
            assert_eq!(error_of(block_on(clients[verifier].kv().range(range))), "");
        }
    }
}
