//! What a limited client can read of the scheduler's records, and what a web page can send to a gRPC port.

use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::encode_bytes;
use skerry_proto::etcdserverpb::RangeRequest;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::gcpb::ListRangeDeletionsRequest;
use skerry_proto::gcpb::gc_client::GcClient;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetAllKeyspacesGcStatesRequest, GetGcStateRequest, RequestHeader};

use super::roles::issue;
use super::*;

/// Returns all that the scheduler at the end of `channel` says about garbage collection, as text.
async fn gc_states(channel: Channel, header: Option<RequestHeader>) -> [String; 2] {
    let mut scheduler = PdClient::new(channel);
    let one = GetGcStateRequest { header: header.clone(), ..Default::default() };
    let one = scheduler.get_gc_state(one).await.expect("clients need the safe point");
    let all = GetAllKeyspacesGcStatesRequest { header, ..Default::default() };
    let all = scheduler.get_all_keyspaces_gc_states(all).await.expect("a response");
    [format!("{one:?}"), format!("{all:?}")]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_scheduler_shows_a_limited_client_the_records_of_others() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let shop = issue(&certs, "shop");
    let first = format!("127.0.0.1:{}", skerry_tests::process::free_ports(3));
    let launch = env.playground().flag("--schedulers", "3").flag("--scheduler-addr", &first);
    let config = "security.limited-clients = [{ name = 'shop', start = 's', end = 't' }]";
    let _process = certs.secure(launch, config).start();

    let admin = certs.dialer("admin");
    let scheduler = SchedulerClient::connect_with(std::slice::from_ref(&first), admin.clone());
    let scheduler = scheduler.await.expect("a scheduler");
    let now = scheduler.timestamp().await.expect("a timestamp");
    scheduler.set_barrier("private-backup", now.get(), 600).await.expect("a barrier");

    let first: SocketAddr = first.parse().expect("an address");
    for number in 0..3 {
        let member = SocketAddr::new(first.ip(), first.port() + number);
        assert_eq!(ask(&shop, member, "GET /pd/api/v1/backup/settings").await.unwrap().0, 403);

        for (key, range_end, is_served) in [
            ("/tidb/store/gcworker/saved_safe_point", "", true),
            ("/skerry/backup/schedule", "", false),
            ("/", "0", false),
        ] {
            let range =
                RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            let response = KvClient::new(channel(&shop, member)).range(range).await;
            assert_eq!(response.is_ok(), is_served, "{key} at {member}");
        }

        // The record of a range deletion has keys.
        for (start, expected) in [("s", Code::Ok), ("a", Code::PermissionDenied)] {
            let list = ListRangeDeletionsRequest {
                header: scheduler.header(),
                start_key: encode_bytes(start.as_bytes()).into(),
                end_key: encode_bytes(b"t").into(),
                after_ts: 0,
            };
            let response = GcClient::new(channel(&shop, member)).list_range_deletions(list).await;
            assert_eq!(response.map_or_else(|status| status.code(), |_| Code::Ok), expected);
        }

        for (dialer, sees_barriers) in [(&admin, true), (&shop, false)] {
            for text in gc_states(channel(dialer, member), scheduler.header()).await {
                assert_eq!(text.contains("private-backup"), sees_barriers, "{text}");
            }
        }
    }
}

#[tokio::test]
async fn a_call_needs_a_content_type_that_no_web_page_can_send() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let process = certs.secure(env.playground(), "").start();
    let addresses = process.addresses();

    for (address, path) in [
        (addresses.store, "/etcdpb.Etcd/Execute"),
        (addresses.store, "/tikvpb.Tikv/RawPut"),
        (addresses.store, "/etcdserverpb.KV/Put"),
        (addresses.scheduler, "/pdpb.PD/GetMembers"),
    ] {
        for (content_type, status) in [("text/plain", 415), ("application/grpc+proto", 200)] {
            let request = http::Request::post(path).header("content-type", content_type);
            let empty_message = axum::body::Body::from(vec![0; 5]);
            let request = request.body(tonic::body::Body::new(empty_message)).unwrap();
            let mut channel = channel(&certs.dialer("admin"), address);
            poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            assert_eq!(channel.call(request).await.unwrap().status(), status, "{path}");
        }
    }
}
