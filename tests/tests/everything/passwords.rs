//! An etcd tenant with users and passwords, whose permissions must hold on every node and in every copy.
//!
//! `writer` may write the keys under `/app/`, and `reader` may read them. `root` keeps granting single keys to `guest`,
//! and revokes most of them again. Each grant has a new key, so a request that times out and takes effect later cannot
//! make a check fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, Permission, PutRequest, RangeRequest, permission,
};
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::wait::until_ok;
use tonic::{Code, Request, Response, Result, Status};

use crate::SETTINGS;
use crate::deployment::{Deployment, finish};
use crate::faults::LONG_LIVED;
use crate::record::{now, progress, record, sleep};

const TENANT: &str = "shop";
const RESTORED_TENANT: &str = "shop-restored";
const APP_START: &str = "/app/";
const APP_END: &str = "/app0";
const PAUSE_SECONDS: f64 = 0.5;
const TIMEOUT: Duration = Duration::from_secs(5);
/// How many writes there are for each change of permissions.
const WRITES_PER_GRANT: u64 = 5;

/// The changes that the tenant has acknowledged.
#[derive(Default)]
pub(crate) struct Acknowledged {
    written: Vec<String>,
    /// The keys that `guest` may use.
    granted: Vec<String>,
    /// The keys that `guest` may no longer use.
    revoked: Vec<String>,
}

/// Sends each request to a random node, with a token that another node may have issued.
struct Users {
    nodes: Vec<EtcdTestClient>,
    tokens: BTreeMap<String, String>,
    rng: Rng,
}

fn connect(cluster: &Deployment, address: SocketAddr, tenant: &str) -> EtcdTestClient {
    EtcdTestClient::with_dialer(address, cluster.nodes.dialer(&format!("etcd/{tenant}/client")))
}

fn password_of(user: &str) -> String {
    format!("password of {user}")
}

fn wait_for<T>(call: impl Future<Output = Result<Response<T>>>) -> Result<T> {
    let outcome = block_on(async { tokio::time::timeout(TIMEOUT, call).await });
    outcome.map_err(|_| Status::deadline_exceeded("no response"))?.map(Response::into_inner)
}

/// Returns a token.
fn log_in(node: &EtcdTestClient, user: &str, password: &str) -> Result<String> {
    let request = AuthenticateRequest { name: user.into(), password: password.into() };
    Ok(wait_for(AuthClient::new(node.channel()).authenticate(request))?.token)
}

fn grant_request(
    role: &str,
    kind: permission::Type,
    key: &str,
    range_end: &str,
) -> AuthRoleGrantPermissionRequest {
    let permission = Permission {
        perm_type: kind.into(),
        key: key.to_string().into(),
        range_end: range_end.to_string().into(),
    };
    AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission) }
}

/// Creates the tenant and its users. This needs a finished upgrade.
pub(crate) fn create_tenant(cluster: &Deployment) {
    finish(&cluster.ctl("etcd create").arg(TENANT));
    let node = connect(cluster, cluster.etcd_address(LONG_LIVED), TENANT);
    until_ok("the tenant serves", || node.get(APP_START));

    let mut auth = AuthClient::new(node.channel());
    for name in ["root", "writer", "reader", "guest"] {
        // A store learns of the new data format with its next heartbeat.
        until_ok("a role is added", || {
            block_on(auth.role_add(AuthRoleAddRequest { name: name.into() }))
        });
        let user = AuthUserAddRequest {
            name: name.into(),
            password: password_of(name),
            ..Default::default()
        };
        block_on(auth.user_add(user)).expect("the user is new");
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        block_on(auth.user_grant_role(grant)).expect("both exist");
    }
    for (role, kind) in [("writer", permission::Type::Write), ("reader", permission::Type::Read)] {
        let grant = grant_request(role, kind, APP_START, APP_END);
        block_on(auth.role_grant_permission(grant)).expect("the role exists");
    }
    block_on(auth.auth_enable(AuthEnableRequest {})).expect("there is a root user");
}

pub(crate) fn run(cluster: &Deployment) -> Acknowledged {
    let machines: Vec<_> = (0..cluster.nodes.stores().count())
        .map(|node| connect(cluster, cluster.etcd_address(node), TENANT))
        .collect();
    let mut users = Users::new(machines.clone());
    let mut acknowledged = Acknowledged::default();

    let mut round = 0;
    while !record().are_loads_over {
        sleep(PAUSE_SECONDS);
        users.nodes = cluster.running().into_iter().map(|node| machines[node].clone()).collect();
        if users.nodes.is_empty() {
            continue;
        }
        round += 1;
        write_and_read(&mut users, &mut acknowledged, format!("{APP_START}{round}"));
        if round % WRITES_PER_GRANT == 0 {
            grant_and_revoke(&mut users, &mut acknowledged, format!("/shared/{round}"));
        }
    }
    acknowledged
}

fn write_and_read(users: &mut Users, acknowledged: &mut Acknowledged, key: String) {
    must_fail(&format!("reader puts {key}"), users.put("reader", &key));

    let began = now();
    let is_done =
        must_be_allowed(&format!("writer puts {key}"), users.put("writer", &key)).is_some();
    record().count("passwords", is_done, now() - began);
    if !is_done {
        return;
    }

    must_fail(&format!("writer gets {key}"), users.keys("writer", &key, ""));
    let found = must_be_allowed(&format!("reader gets {key}"), users.keys("reader", &key, ""));
    if found.is_some_and(|keys| !keys.contains(&key)) {
        record().judge("passwords", false, format!("{key} is missing"));
    }
    acknowledged.written.push(key);
}

/// Checks that a change of permissions applies at once, on any node.
fn grant_and_revoke(users: &mut Users, acknowledged: &mut Acknowledged, key: String) {
    if must_be_allowed(&format!("root grants {key}"), users.grant_to_guest(&key)).is_none() {
        return;
    }
    must_be_allowed(&format!("guest puts {key}"), users.put("guest", &key));

    if acknowledged.granted.is_empty() || users.rng.one_in(20) {
        acknowledged.granted.push(key);
    } else if must_be_allowed(&format!("root revokes {key}"), users.revoke_from_guest(&key))
        .is_some()
    {
        must_fail(&format!("guest gets the revoked {key}"), users.keys("guest", &key, ""));
        must_fail(&format!("guest puts the revoked {key}"), users.put("guest", &key));
        acknowledged.revoked.push(key);
    }
}

fn is_denied<T>(outcome: &Result<T>) -> bool {
    outcome.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied)
}

/// Under faults a request may fail, but not for lack of a permission that its user has.
fn must_be_allowed<T>(action: &str, outcome: Result<T>) -> Option<T> {
    if let Err(status) = &outcome
        && is_denied(&outcome)
    {
        record().judge("passwords", false, format!("{action}: {}", status.message()));
    }
    outcome.ok()
}

fn must_fail<T>(action: &str, outcome: Result<T>) {
    if outcome.is_ok() {
        record().judge("passwords", false, format!("{action}, and is not refused"));
    }
}

impl Acknowledged {
    /// Checks the tenant, the promoted standby, a restore under another name, and a restore in place.
    pub(crate) fn check_all_copies(&self, cluster: &Deployment, standby: SocketAddr) {
        progress("the tenant with passwords is checked and restored");
        let primary = cluster.etcd_address(LONG_LIVED);
        self.check("the tenant", connect(cluster, primary, TENANT));
        self.check("the standby", connect(cluster, standby, TENANT));

        let restore = cluster
            .ctl("backup restore")
            .arg(cluster.path("backups"))
            .flag("--etcd-tenant", TENANT);
        finish(&restore.clone().flag("--into-etcd-tenant", RESTORED_TENANT));
        finish(&cluster.ctl("etcd cert").arg(RESTORED_TENANT));
        self.check("the restored copy", connect(cluster, primary, RESTORED_TENANT));

        // The backups have stopped, so the restore must undo this grant.
        let revoked = self.revoked.first().expect("a permission was revoked");
        let mut users = Users::new(vec![connect(cluster, primary, TENANT)]);
        until_ok("the key is granted again", || users.grant_to_guest(revoked));
        finish(&restore.arg("--replace"));
        self.check("the replaced tenant", connect(cluster, primary, TENANT));

        let reason = format!(
            "{} writes, {} grants and {} revocations hold in the tenant, the standby and two restores",
            self.written.len(),
            self.granted.len(),
            self.revoked.len()
        );
        record().judge("passwords", !self.written.is_empty(), reason);
    }

    fn check(&self, copy: &str, node: EtcdTestClient) {
        let mut users = Users::new(vec![node.clone()]);
        let stored =
            until_ok(&format!("{copy} serves"), || users.keys("reader", APP_START, APP_END));
        for key in &self.written {
            assert!(stored.contains(key), "{copy} lacks {key}");
        }

        let wrong_login =
            log_in(&node, "root", &password_of("guest")).map_err(|status| status.code());
        assert_eq!(wrong_login, Err(Code::InvalidArgument), "a wrong password at {copy}");
        assert!(is_denied(&node.get(APP_START)), "{copy} needs no password");
        assert!(is_denied(&users.put("reader", APP_START)), "{copy} lets the reader write");

        for (keys, is_granted) in [(&self.granted, true), (&self.revoked, false)] {
            for key in keys {
                let is_allowed = until_ok(&format!("{copy} responds"), || {
                    let outcome = users.keys("guest", key, "");
                    if is_denied(&outcome) { Ok(false) } else { outcome.map(|_| true) }
                });
                assert_eq!(is_allowed, is_granted, "the guest's access to {key} at {copy}");
            }
        }
    }
}

impl Users {
    fn new(nodes: Vec<EtcdTestClient>) -> Users {
        Users { nodes, tokens: BTreeMap::new(), rng: Rng::for_purpose(SETTINGS.seed, "passwords") }
    }

    /// Sends a request as `user`, who logs in first if necessary.
    fn call<M, T>(
        &mut self,
        user: &str,
        message: M,
        send: impl FnOnce(&EtcdTestClient, Request<M>) -> Result<T>,
    ) -> Result<T> {
        let node = &self.nodes[self.rng.index(self.nodes.len())];
        if !self.tokens.contains_key(user) {
            self.tokens.insert(user.into(), log_in(node, user, &password_of(user))?);
        }
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("token", self.tokens[user].parse().expect("a token is printable"));

        let outcome = send(node, request);
        // A node refuses an old token that it has not seen lately.
        if outcome.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated) {
            self.tokens.remove(user);
        }
        outcome
    }

    fn put(&mut self, user: &str, key: &str) -> Result<()> {
        let put = PutRequest { key: key.to_string().into(), ..Default::default() };
        self.call(user, put, |node, request| wait_for(node.kv().put(request)).map(drop))
    }

    /// Returns the keys in a range. An empty end selects a single key.
    fn keys(&mut self, user: &str, start: &str, end: &str) -> Result<BTreeSet<String>> {
        let range = RangeRequest {
            key: start.to_string().into(),
            range_end: end.to_string().into(),
            ..Default::default()
        };
        let response =
            self.call(user, range, |node, request| wait_for(node.kv().range(request)))?;
        Ok(response.kvs.iter().map(|pair| pair.key.escape_ascii().to_string()).collect())
    }

    fn grant_to_guest(&mut self, key: &str) -> Result<()> {
        let grant = grant_request("guest", permission::Type::Readwrite, key, "");
        self.call("root", grant, |node, request| {
            wait_for(AuthClient::new(node.channel()).role_grant_permission(request)).map(drop)
        })
    }

    fn revoke_from_guest(&mut self, key: &str) -> Result<()> {
        let revoke = AuthRoleRevokePermissionRequest {
            role: "guest".into(),
            key: key.to_string().into(),
            ..Default::default()
        };
        self.call("root", revoke, |node, request| {
            wait_for(AuthClient::new(node.channel()).role_revoke_permission(request)).map(drop)
        })
    }
}
