//! What each role may do, also inside a stream and through a follower; limited clients; the audit log.

use futures_util::TryStreamExt;
use skerry_client::{Error, Scan};
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};
use skerry_proto::codec::encode_bytes;
use skerry_proto::gcpb::ListRangeDeletionsRequest;
use skerry_proto::gcpb::gc_client::GcClient;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::{BatchCommandsRequest, batch_commands_request};
use skerry_tests::client::RegionLeader;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_scheduler_enforces_roles_and_audits_admins() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let first = format!("127.0.0.1:{}", skerry_tests::process::free_ports(3));
    let launch = env.playground().flag("--schedulers", "3").flag("--scheduler-addr", &first);
    let process = certs.secure(launch, "[log]\nlevel = 'info'\n").start();

    let first: SocketAddr = first.parse().expect("an address");
    let members = [0, 1, 2].map(|number| SocketAddr::new(first.ip(), first.port() + number));
    let table = [
        ("GET /pd/api/v1/members", "node admin client metrics"),
        ("GET /pd/api/v1/stores", "node admin metrics"),
        ("DELETE /pd/api/v1/operators", "node admin"),
        ("/pdpb.PD/Tso", "node admin client"),
        ("/pdpb.PD/UpdateGCSafePoint", "node admin"),
        ("/memberpb.Members/Join", "node"),
        ("GET /pdpb.PD/AllocID", "node"),
    ];

    for member in members {
        for (request, allowed) in table {
            for holder in ["node", "admin", "client", "metrics"] {
                let dialer = certs.dialer(holder);
                let is_denied = if request.starts_with('/') {
                    call(&dialer, member, request).await == Some(Code::PermissionDenied)
                } else {
                    ask(&dialer, member, request).await.expect("a response").0 == 403
                };
                assert_eq!(is_denied, !allowed.contains(holder), "{holder}: {request} at {member}");
            }
        }

        let node = certs.dialer("node");
        assert_eq!(call(&node, member, "/pdpb.PD/New").await, Some(Code::Unimplemented));
        assert!(refusals(&node, member, "path").await > 0);

        certs.ctl(member, "config set max-replicas 5").assert_success();
    }

    let log = process.stop().stderr;
    let audit = log
        .lines()
        .filter(|line| line.contains("audit: answered") && line.contains("skerry-admin"));
    let changes = audit.filter(|line| line.contains("max-replicas") && line.contains("200 OK"));
    assert_eq!(changes.count(), 3, "{log}");
}

/// Sends commands in one frame. Returns their responses in the same order.
async fn send_batch(
    dialer: &Dialer,
    store: SocketAddr,
    commands: Vec<Cmd>,
) -> Vec<CommandResponse> {
    let request_ids: Vec<u64> = (0..commands.len() as u64).collect();
    let mut responses = vec![None; commands.len()];

    let requests =
        commands.into_iter().map(|cmd| batch_commands_request::Request { cmd: Some(cmd) });
    let frame =
        BatchCommandsRequest { requests: requests.collect(), request_ids, ..Default::default() };
    let stream =
        TikvClient::new(channel(dialer, store)).batch_commands(tokio_stream::once(frame)).await;
    let mut stream = stream.expect("a client may open it").into_inner();

    while let Some(frame) = stream.message().await.expect("the stream ends well") {
        for (id, response) in frame.request_ids.iter().zip(frame.responses) {
            responses[*id as usize] = response.cmd;
        }
    }

    responses.into_iter().map(|response| response.expect("each command has a response")).collect()
}

const LIMITS: &str = "[security]\nlimited-clients = [\
    { name = 'shop', start = 'shop/', end = 'shop0' }, { name = 'tenant', keyspace = 0 }, \
    { name = 'neighbour', keyspace = 1 }]\n";

pub(super) fn issue(certs: &Certs, name: &str) -> Dialer {
    let issue = Launcher::new("cert").arg("issue").arg(name).flag("--dir", certs.directory.path());
    issue.run_to_end().assert_success();
    certs.dialer(name)
}

async fn count(client: &Client, scan: &Scan) -> Result<usize, Error> {
    Ok(client.raw().stream(scan).try_collect::<Vec<_>>().await?.len())
}

#[track_caller]
fn assert_outside<T: std::fmt::Debug>(result: Result<T, Error>) {
    assert!(
        matches!(&result, Err(Error::Invalid(details)) if details.message().contains("limited to other keys")),
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_client_stays_in_its_range_in_calls_and_in_streams() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let shop = issue(&certs, "shop");
    let process = certs.secure(env.playground(), LIMITS).start();

    let scheduler = [process.addresses().scheduler.to_string()];
    let scheduler =
        Arc::new(SchedulerClient::connect_with(&scheduler, shop.clone()).await.expect("a cluster"));
    let reversed = |prefix| Scan::prefix(prefix).with_reverse(true);

    for transport in [GrpcOptions::UNARY, GrpcOptions::STREAM] {
        let client = Client::from_scheduler(scheduler.clone(), transport).await.expect("a cluster");
        client.raw().put("shop/a", "1").await.expect("its own key");
        for key in ["shop", "shop0", "bank/a"] {
            assert_outside(client.raw().put(key, "1").await);
            assert_outside(client.raw().get(key).await);
        }

        for own in [Scan::prefix("shop/"), reversed("shop/")] {
            assert_eq!(count(&client, &own).await.expect("its own range"), 1);
        }
        for wider in [Scan::default(), Scan::prefix("shop"), reversed("shop")] {
            assert_outside(count(&client, &wider).await);
        }

        let mut txn = client.begin().await.expect("a timestamp");
        txn.put("shop/a", "1").expect("it is buffered");
        txn.commit().await.expect("its own key");
    }

    let mut gc = GcClient::new(channel(&shop, process.addresses().scheduler));
    for (start, code) in [("shop/", Code::Ok), ("bank/", Code::PermissionDenied)] {
        let [start_key, end_key] = [start, "shop0"].map(|key| encode_bytes(key.as_bytes()).into());
        let list = ListRangeDeletionsRequest {
            header: scheduler.header(),
            start_key,
            end_key,
            after_ts: 0,
        };
        assert_eq!(
            gc.list_range_deletions(list).await.map_or_else(|status| status.code(), |_| Code::Ok),
            code
        );
    }

    let mutations = vec![Mutation { key: "shop/a".into(), ..Default::default() }];
    let commands = vec![
        Cmd::RawGet(Box::new(RawGetRequest { key: "shop/a".into(), ..Default::default() })),
        Cmd::Gc(Box::default()),
        Cmd::Prewrite(Box::new(PrewriteRequest {
            mutations,
            primary_lock: "bank/a".into(),
            ..Default::default()
        })),
    ];
    let responses = send_batch(&shop, process.addresses().store, commands).await;

    let [
        CommandResponse::RawGet(get),
        CommandResponse::Gc(gc),
        CommandResponse::Prewrite(prewrite),
    ] = &responses[..]
    else {
        panic!("the responses do not match the commands: {responses:?}");
    };
    let [get_error, gc_error, prewrite_error] =
        [&get.region_error, &gc.region_error, &prewrite.region_error]
            .map(|error| error.as_ref().map_or("", |error| &error.message));
    assert!(!get_error.contains("certificate") && !get.error.contains("certificate"), "{get:?}");
    assert!(gc_error.contains("lacks the role admin"), "{gc:?}");
    assert!(prewrite_error.contains("limited to other keys"), "{prewrite:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_client_ends_no_transaction_at_a_foreign_primary_key() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let shop = issue(&certs, "shop");
    let process = certs.secure(env.playground(), &format!("{LIMITS}mode = 'accept'\n")).start();

    let leader = RegionLeader::for_key(process.addresses().scheduler, b"a", ApiVersion::V1).await;
    let RegionLeader { mut store, context, .. } = leader.expect("a leader");
    let context = Some(context);
    let start_version = 5;

    let mutations = ["bank/a", "shop/a"].map(|key| Mutation {
        key: key.into(),
        value: "v".into(),
        ..Default::default()
    });
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: mutations.into(),
        primary_lock: "bank/a".into(),
        start_version,
        ..Default::default()
    };
    store.kv_prewrite(prewrite).await.expect("two locks");

    let resolve =
        ResolveLockRequest { context: context.clone(), start_version, ..Default::default() };
    let mut limited = TikvClient::new(channel(&shop, process.addresses().store));
    limited.kv_resolve_lock(resolve).await.expect("it names no key");

    // It may end the lock at its own key, but the store does not go to the primary key for it.
    let keys = vec!["shop/a".into()];
    let rollback = BatchRollbackRequest { context: context.clone(), start_version, keys };
    limited.kv_batch_rollback(rollback).await.expect("the key is its own");

    let scan = ScanLockRequest { context, max_version: 9, ..Default::default() };
    let locks = store.kv_scan_lock(scan).await.expect("a scan").into_inner().locks;
    let locked_keys: Vec<_> = locks.into_iter().map(|lock| lock.key).collect();
    assert_eq!(locked_keys, ["bank/a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_limited_to_a_keyspace_reaches_all_of_it_and_no_other() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let tenant = issue(&certs, "tenant");
    let neighbour = issue(&certs, "neighbour");
    let process = certs.secure(env.playground().flag("--api-version", "2"), LIMITS).start();
    let scheduler = process.addresses().scheduler;
    start_load(scheduler, connect(scheduler, tenant.clone()).await).finish();

    let tenant = connect(scheduler, tenant).await;
    assert_eq!(count(&tenant, &Scan::default()).await.expect("its keyspace"), 2);

    let neighbour = connect(scheduler, neighbour).await;
    assert_outside(count(&neighbour, &Scan::default()).await);
}
