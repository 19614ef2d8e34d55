//! Compares the server's CPU time per etcd request with authentication off and on.
//!
//! The caller has a token and permission for one prefix. The server has one store and no TLS, which makes the share of
//! the checks as large as it gets. Two tenants take turns, so that a drift of the machine affects both.

use futures_util::future::join_all;
use skerry_base::metrics::process::cpu_seconds;
use skerry_benches::value;
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::process::{TestEnv, ctl};
use tonic::metadata::MetadataMap;
use tonic::{Request, Result};

const CALLERS: u64 = 32;
const REQUESTS_PER_CALLER: u64 = 50;
/// Many short turns spread noise and background work evenly over both tenants.
const ROUNDS: u64 = 60;
const PASSWORD: &str = "secret";

#[derive(Clone, Copy, Debug)]
enum Operation {
    Put,
    Get,
}

/// Enables authentication, and returns the metadata of a user who may use the keys under `/app/`.
async fn enable_auth(etcd: &EtcdTestClient) -> Result<MetadataMap> {
    let mut auth = AuthClient::new(etcd.channel());
    for name in ["root", "app"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        auth.user_add(user).await?;
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await?;
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(grant).await?;
    }

    let perm_type = permission::Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "/app/".into(), range_end: "/app0".into() });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "app".into(), perm }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;

    let login = AuthenticateRequest { name: "app".into(), password: PASSWORD.into() };
    let token = auth.authenticate(login).await?.into_inner().token;
    let mut metadata = MetadataMap::new();
    metadata.insert("token", token.parse().expect("a token is printable"));
    Ok(metadata)
}

fn request<T>(metadata: &MetadataMap, message: T) -> Request<T> {
    Request::from_parts(metadata.clone(), Default::default(), message)
}

async fn run_caller(
    etcd: &EtcdTestClient,
    metadata: &MetadataMap,
    operation: Operation,
    caller: u64,
) {
    let mut kv = etcd.kv();
    for number in 0..REQUESTS_PER_CALLER {
        let key = format!("/app/{caller}/{number}").into();

        match operation {
            Operation::Put => {
                let put =
                    PutRequest { key, value: value(number, 100).into(), ..Default::default() };
                kv.put(request(metadata, put)).await.expect("the put succeeds");
            }
            Operation::Get => {
                let range = RangeRequest { key, ..Default::default() };
                kv.range(request(metadata, range)).await.expect("the get succeeds");
            }
        }
    }
}

fn main() {
    let env = TestEnv::new();
    let server = env.playground().start();
    let [open, guarded] = ["open", "guarded"].map(|name| {
        ctl(server.addresses().scheduler, &format!("etcd create {name}")).assert_success();
        EtcdTestClient::new(server.etcd_address()).tenant(name)
    });
    let token = block_on(enable_auth(&guarded)).expect("the tenant is ready");

    println!("| request | CPU µs, auth off | auth on | change |");
    println!("| --- | --- | --- | --- |");
    for operation in [Operation::Put, Operation::Get] {
        let microseconds_per_request = |etcd: &EtcdTestClient, metadata: &MetadataMap| {
            let before = cpu_seconds(Some(server.id()));
            let callers = (0..CALLERS).map(|caller| run_caller(etcd, metadata, operation, caller));
            block_on(join_all(callers));
            (cpu_seconds(Some(server.id())) - before) * 1e6 / (CALLERS * REQUESTS_PER_CALLER) as f64
        };

        let mut off = 0.0;
        let mut on = 0.0;
        for _ in 0..ROUNDS {
            off += microseconds_per_request(&open, &MetadataMap::new()) / ROUNDS as f64;
            on += microseconds_per_request(&guarded, &token) / ROUNDS as f64;
        }
        println!("| {operation:?} | {off:.1} | {on:.1} | {:+.1}% |", (on / off - 1.0) * 100.0);
    }
}
