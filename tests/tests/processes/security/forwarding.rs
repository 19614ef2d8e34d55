//! The rules for calls that one store forwards to another.

use futures_util::{StreamExt as _, stream};
use skerry_client_core::grpc::SchedulerClient;
use skerry_net::CALLER_HEADER;
use skerry_net::authority::CertSubject;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::batch_commands_request::{self, request::Cmd};
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use skerry_tests::process::Process;
use tonic::{Request, Streaming};

use super::*;

/// `target` has the only replicas, and `proxy` none.
struct Cluster {
    scheduler: Process,
    target: Process,
    proxy: Process,
    certs: Certs,
    context: Option<Context>,
}

impl Cluster {
    async fn start(env: &TestEnv) -> Cluster {
        let certs = Certs::create(env, "certs");
        certs.authority.issue("shop", &CertSubject::client("shop", 1)).expect("a certificate");

        let config = "server = { request-size-max = '9MiB', requests-in-flight-size-max = '16MiB' }\n\
            scheduler = { leader-schedule-limit = 0, region-schedule-limit = 0, replica-schedule-limit = 0 }\n\
            security = { limited-clients = [{ name = 'shop', start = 's', end = 't' }] }";
        let scheduler = certs.secure(env.scheduler(), config).start();
        let at = scheduler.addresses().scheduler;
        let [target, proxy] =
            ["a", "b"].map(|name| certs.secure(env.named_server(at, name), config).start());

        let client = SchedulerClient::connect_with(&[at.to_string()], certs.dialer("admin")).await;
        let client = client.expect("a scheduler");

        let context = until_async("the first region is split", async || {
            let found = client.region(b"").await.ok()?;
            let region = found.region.filter(|region| !region.end_key.is_empty())?;
            let region_id = region.id;
            let region_epoch = region.region_epoch;
            let peer = Some(found.leader?);
            Some(Context { region_id, region_epoch, peer, ..Default::default() })
        });

        Cluster { context: Some(context.await), scheduler, target, proxy, certs }
    }

    fn client(&self, holder: &str) -> TikvClient {
        TikvClient::new(channel(&self.certs.dialer(holder), self.proxy.addresses().store))
    }

    fn forwarded<T>(&self, message: T) -> Request<T> {
        to(self.target.addresses().store, message)
    }

    fn put(&self, key: &'static str, bytes: usize) -> RawPutRequest {
        let context = self.context.clone();
        let key = key.into();
        let value = vec![7; bytes].into();
        RawPutRequest { context, key, value, ..Default::default() }
    }

    /// Sends one put on a stream that stays open.
    async fn stream(&self, holder: &str, put: RawPutRequest) -> Streaming<BatchCommandsResponse> {
        let requests = vec![batch_commands_request::Request { cmd: Some(Cmd::RawPut(put.into())) }];
        let frame = BatchCommandsRequest { requests, request_ids: vec![1], ..Default::default() };
        let frames = self.forwarded(stream::iter([frame]).chain(stream::pending()));
        self.client(holder).batch_commands(frames).await.expect("a stream").into_inner()
    }
}

fn to<T>(target: impl ToString, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("tikv-forwarded-host", target.to_string().parse().expect("text"));
    request
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, words: &str) {
    let status = result.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_forwarded_once_and_only_to_stores() {
    let env = TestEnv::new();
    let cluster = Cluster::start(&env).await;
    let mut client = cluster.client("client");
    let put = || cluster.put("k", 1);
    let here = client.raw_put(to("", put())).await.expect("a response").into_inner();
    assert!(here.region_error.expect("an error").store_not_match.is_some());
    client.raw_put(cluster.forwarded(cluster.put("k", 1 << 20))).await.expect("a put");
    let get =
        RawGetRequest { context: cluster.context.clone(), key: "k".into(), ..Default::default() };
    let got = client.raw_get(cluster.forwarded(get)).await.expect("a get").into_inner();
    assert_eq!((got.region_error, got.value.len()), (None, 1 << 20));

    // Both have a node's certificate.
    for other in [cluster.scheduler.addresses().scheduler, cluster.target.addresses().status] {
        assert_fails(client.raw_put(to(other, put())).await, Code::InvalidArgument, "no store");
    }
    let mut again = cluster.forwarded(put());
    let caller = "10.0.0.7:0 cn=73686F70";
    again.metadata_mut().insert(CALLER_HEADER, caller.parse().expect("text"));
    assert_fails(cluster.client("node").raw_put(again).await, Code::InvalidArgument, "only once");
    let admin = cluster.certs.dialer("admin");
    let status = cluster.proxy.addresses().status;
    for (result, count) in [("ok", 2), ("refused", 3), ("failed", 0)] {
        let series = format!("skerry_forwarded_calls_total{{result=\"{result}\"}}");
        assert_eq!(metric(&admin, status, &series).await, count);
    }

    let mut open = cluster.stream("client", put()).await;
    open.message().await.expect("a response");
    let mut late = cluster.client("client");
    let request = cluster.forwarded(put());
    cluster.target.kill();
    assert_fails(open.message().await, Code::Unknown, "the outcome is unknown");
    assert_fails(late.raw_put(request).await, Code::Unavailable, "cannot forward");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_call_has_the_rights_of_its_client_until_that_is_revoked() {
    let env = TestEnv::new();
    let cluster = Cluster::start(&env).await;
    let mut shop = cluster.client("shop");
    let put = |key| cluster.forwarded(cluster.put(key, 1));
    assert_eq!(shop.raw_put(put("s")).await.expect("a put").into_inner(), Default::default());
    for foreign in ["", "t"] {
        assert_fails(
            shop.raw_put(put(foreign)).await,
            Code::PermissionDenied,
            "\"shop\" is limited",
        );
    }
    let mut forged = put("t");
    forged.metadata_mut().insert(CALLER_HEADER, "10.0.0.7:1".parse().expect("text"));
    assert_fails(shop.raw_put(forged).await, Code::PermissionDenied, "role node");

    let destroy = || cluster.forwarded(UnsafeDestroyRangeRequest::default());
    assert_fails(shop.unsafe_destroy_range(destroy()).await, Code::PermissionDenied, "role admin");
    cluster.client("admin").unsafe_destroy_range(destroy()).await.expect("a response");
    let is_audit =
        |line: &str| ["audit", "skerry-admin", "via"].iter().all(|word| line.contains(word));
    until_async("it is audited", async || {
        cluster.target.stderr().lines().any(is_audit).then_some(())
    })
    .await;

    let mut open = cluster.stream("shop", cluster.put("t", 1)).await;
    let frame = open.message().await.expect("the stream is open").expect("a response");
    let Some(CommandResponse::RawPut(response)) = &frame.responses[0].cmd else {
        panic!("not the response to a put: {frame:?}");
    };
    let error = response.region_error.as_ref().expect("the put is refused");
    assert!(error.message.contains("limited to other keys"), "{error:?}");

    cluster.certs.authority.revoke(&cluster.certs.directory.cert("shop")).expect("a new list");
    let ended = tokio::time::timeout(WAIT_TIMEOUT, open.message()).await.expect("the stream ends");
    assert!(ended.is_err() && shop.raw_put(put("s")).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_keeps_to_the_limits_and_ends_with_the_store() {
    let env = TestEnv::new();
    let cluster = Cluster::start(&env).await;
    let mut large = cluster.stream("client", cluster.put("k", 10 << 20)).await;
    assert_fails(large.message().await, Code::OutOfRange, "request-size-max");

    let ask = || cluster.forwarded(GetHealthFeedbackRequest::default());
    let mut clients: Vec<_> = (0..64).map(|_| cluster.client("shop")).collect();
    let mut last = Ok(());
    for client in &mut clients {
        last = client.get_health_feedback(ask()).await.map(drop);
    }
    assert_fails(last, Code::ResourceExhausted, "a connection to another store");
    let mut of_another = cluster.stream("client", cluster.put("k", 1)).await;
    of_another.message().await.expect("a response");
    drop(clients);
    until_async("the memory is free", async || {
        cluster.client("shop").get_health_feedback(ask()).await.ok()
    })
    .await;

    cluster.proxy.request_stop();
    assert_fails(of_another.message().await, Code::Unavailable, "stopping");
}
