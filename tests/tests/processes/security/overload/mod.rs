//! No request, and no client that stalls, takes much memory or keeps another resource group from being served.

mod frames;

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{bytes as field, uint64};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use skerry_net::calls::{self, Access};
use skerry_proto::etcdserverpb::{self, kv_client::KvClient};
use skerry_proto::kvrpcpb::*;
use skerry_proto::method::Method;
use skerry_proto::pdpb::{self, pd_client::PdClient};
use skerry_proto::shape::Shape;
use skerry_proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use skerry_proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest};
use skerry_tests::client::{self, RegionLeader};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::Process;
use skerry_tests::wait::sleep_for_async;
use tokio_stream::StreamExt as _;
use tonic::body::Body;

use super::*;

const MIB: usize = 1 << 20;

/// A scheduler and a store without TLS, so that each connection is a resource group. The key `big` has 4 MiB, in both
/// APIs.
struct Site {
    leader: RegionLeader,
    friend: Client,
    store: Process,
    scheduler: Process,
    _env: TestEnv,
}

impl Site {
    async fn start(config: &str) -> Site {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let store =
            env.server(address).flag("--config", env.write_file("store.toml", config)).start();

        let friend = connect(address, Dialer::default()).await;
        friend.raw().put("big", vec![7; 4 * MIB]).await.expect("a put");
        let mut txn = friend.begin().await.expect("a timestamp");
        txn.put("big", vec![7; 4 * MIB]).expect("a put");
        txn.commit().await.expect("a commit");

        let leader =
            RegionLeader::for_key(address, b"big", ApiVersion::V1).await.expect("it has served");
        Site { leader, friend, store, scheduler, _env: env }
    }

    fn context(&self) -> Option<Context> {
        Some(self.leader.context.clone())
    }

    async fn ts(&self) -> u64 {
        self.friend.timestamp().await.expect("a timestamp").get()
    }

    async fn assert_friend_is_served(&self) {
        self.friend.raw().put("friend", vec![1; 100 << 10]).await.expect("a friend's put");
        assert!(self.friend.raw().get("friend").await.expect("a friend's get").is_some());
        self.ts().await;
    }

    /// Connects to the store, and accepts no response.
    fn non_reading_channel(&self) -> Channel {
        let endpoint = endpoint(&self.store.addresses().store.to_string()).expect("an address");
        endpoint.initial_stream_window_size(0).connect_lazy()
    }
}

/// The most that a process has had resident.
fn peak_mib(process: &Process) -> usize {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", process.id())).expect("it runs");
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    kib.expect("it runs").trim().parse::<usize>().expect("a number") >> 10
}

fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

/// Sends `bytes` as a call's body, which stays open if it `stalls`. Returns the response unread.
async fn send(
    mut channel: Channel,
    path: String,
    bytes: Bytes,
    stalls: bool,
) -> Option<http::Response<Body>> {
    let chunks = tokio_stream::once(Ok::<_, Status>(bytes))
        .chain(tokio_stream::pending().take(stalls.into()));
    let request = http::Request::post(path).header("content-type", "application/grpc");
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    channel.call(request.body(Body::new(axum::body::Body::from_stream(chunks))).ok()?).await.ok()
}

fn at_store(method: &str) -> String {
    format!("/tikvpb.Tikv/{method}")
}

fn commands(command: Cmd, count: usize) -> BatchCommandsRequest {
    let requests = vec![Request { cmd: Some(command) }; count];
    BatchCommandsRequest { requests, request_ids: vec![1; count], ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_request_that_would_take_much_memory_is_refused_by_the_name_of_a_limit() {
    let site = Site::start("").await;
    let mut store = site.leader.store.clone();
    let ts = site.ts().await;

    let mutation =
        |op: Op, key: String| Mutation { op: op.into(), key: key.into(), ..Default::default() };
    let values = PessimisticLockRequest {
        context: site.context(),
        mutations: vec![mutation(Op::PessimisticLock, "big".into()); 200],
        primary_lock: "big".into(),
        start_version: ts,
        for_update_ts: ts,
        return_values: true,
        ..Default::default()
    };
    let errors = store.kv_pessimistic_lock(values).await.expect("a response").into_inner().errors;
    assert!(errors[0].abort.contains("storage.response-size-max"), "{errors:?}");

    let long = Bytes::from(vec![b'p'; 8_000]);
    for (keys, secondaries, words) in
        [(50_000, 0, "storage.response-size-max"), (1, 600, "without async commit")]
    {
        let prewrite = PrewriteRequest {
            context: site.context(),
            mutations: (0..keys).map(|key| mutation(Op::Put, format!("k{key}"))).collect(),
            primary_lock: long.clone(),
            start_version: ts,
            use_async_commit: secondaries > 0,
            secondaries: vec![long.clone(); secondaries],
            ..Default::default()
        };
        let errors = store.kv_prewrite(prewrite).await.expect("a response").into_inner().errors;
        assert!(errors[0].abort.contains(words), "{errors:?}");
    }

    for (address, path, item) in [
        (site.store.addresses().store, at_store("RawBatchPut"), b"\x12\0"),
        (site.scheduler.addresses().scheduler, "/pdpb.PD/BatchScanRegions".to_string(), b"\x1a\0"),
    ] {
        let response = send(client::channel(address), path, framed(&item.repeat(MIB)), false).await;
        let status =
            Status::from_header_map(response.expect("a response").headers()).expect("a refusal");
        assert!(
            status.code() == Code::OutOfRange && status.message().contains("fewer keys"),
            "{status}"
        );
    }

    let query =
        pdpb::QueryRegionRequest { keys: vec![Bytes::new(); 300_000], ..Default::default() };
    let mut scheduler = client::scheduler(site.scheduler.addresses().scheduler);
    let mut regions =
        scheduler.query_region(tokio_stream::once(query)).await.expect("a stream").into_inner();
    assert_eq!(regions.message().await.expect_err("a refusal").code(), Code::OutOfRange);

    site.assert_friend_is_served().await;
    assert!(peak_mib(&site.store) < 768, "{} MiB", peak_mib(&site.store));
}

/// Returns requests for `message`: a short one, one with the longest value, and for each list the longest that
/// admission accepts, with distinct keys and with the key `big` throughout. `first` is the context or header.
fn worst_requests(
    message: &DescriptorProto,
    shape: Shape,
    first: &[u8],
    ts: u64,
    is_store: bool,
) -> Vec<Vec<u8>> {
    let (length_max, decoded_max) =
        if is_store { (63 * MIB, 127 * MIB) } else { (4 * MIB - 999, 63 * MIB) };
    let (lists, singles): (Vec<_>, Vec<_>) =
        message.field.iter().partition(|descriptor| descriptor.label() == Label::Repeated);

    let mut short = Vec::new();
    for (tag, descriptor) in
        singles.iter().map(|descriptor| (descriptor.number() as u32, descriptor))
    {
        match (descriptor.name(), descriptor.r#type()) {
            ("context" | "header", _) => field::encode(tag, &first.to_vec(), &mut short),
            ("key" | "primary_lock" | "primary_key", Type::Bytes) => {
                field::encode(tag, &b"big".to_vec(), &mut short)
            }
            ("limit" | "each_limit" | "return_values" | "generation", _) => {
                uint64::encode(tag, &(1 << 30), &mut short)
            }
            ("commit_version", _) => uint64::encode(tag, &(ts + 1), &mut short),
            (
                "version" | "start_version" | "max_version" | "start_ts" | "for_update_ts",
                Type::Uint64,
            ) => uint64::encode(tag, &ts, &mut short),
            _ => {}
        }
    }

    let value = singles
        .iter()
        .rfind(|descriptor| descriptor.r#type() == Type::Bytes)
        .map_or(999, |descriptor| descriptor.number() as u32);
    let mut all = vec![short.clone(), short.clone()];
    field::encode(value, &vec![b'z'; length_max], &mut all[1]);

    for (list, is_distinct) in lists.iter().flat_map(|list| [(list, true), (list, false)]) {
        let item = |number: usize, request: &mut Vec<u8>| {
            let key =
                Bytes::from(if is_distinct { format!("k{number:07}") } else { "big".to_string() });
            let op = if message.name() == "PessimisticLockRequest" {
                Op::PessimisticLock
            } else {
                Op::Put
            };
            let content = match list.type_name().rsplit('.').next() {
                Some("Mutation") => {
                    Mutation { op: op.into(), key, ..Default::default() }.encode_to_vec()
                }
                Some("KvPair") => KvPair { key, ..Default::default() }.encode_to_vec(),
                _ if list.r#type() == Type::Message => Vec::new(),
                _ => key.to_vec(),
            };
            field::encode(list.number() as u32, &content, request);
        };

        let mut one = Vec::new();
        let mut request = short.clone();
        item(0, &mut one);
        let count = decoded_max / shape.decoded_bytes(&one, MIB).expect("it is well-formed");
        for number in 0..count.min(length_max / one.len()) {
            item(number, &mut request);
        }
        all.push(request);
    }

    all.dedup();
    all
}

/// Sends each call's worst requests on 64 connections at once, and reads no response. `CALL=Scan` selects calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly"]
async fn the_worst_requests_of_every_call_take_bounded_memory() {
    let files = FileDescriptorSet::decode(skerry_proto::FILE_DESCRIPTOR_SET)
        .expect("the descriptors are valid")
        .file;
    let messages = files.iter().flat_map(|file| {
        file.message_type
            .iter()
            .map(|message| (format!(".{}.{}", file.package(), message.name()), message))
    });
    let messages: std::collections::BTreeMap<_, _> = messages.collect();
    let services = files.iter().flat_map(|file| {
        file.service
            .iter()
            .map(|service| (format!("/{}.{}", file.package(), service.name()), service))
    });
    let methods = services.flat_map(|(name, service)| {
        service.method.iter().map(move |method| (format!("{name}/{}", method.name()), method))
    });

    let timeout = Duration::from_millis(
        skerry_tests::number_from_environment("OVERLOAD_MS").unwrap_or(4_000),
    );
    let only = skerry_tests::text_from_environment("CALL").unwrap_or_default();

    let is_selected = |path: &str| {
        let access = Method::from_path(path).map(calls::access);
        path.contains(&only) && !matches!(access, None | Some(Access::Node | Access::Admin))
    };

    let mut beyond = Vec::new();
    for (path, method) in methods.filter(|(path, _)| is_selected(path)) {
        let site = Site::start("").await;
        let is_store = path.starts_with("/tikvpb");
        let scheduler = site.scheduler.addresses().scheduler;
        let cluster_id = client::cluster_id(&mut PdClient::new(client::channel(scheduler)))
            .await
            .expect("an id");

        let (address, first) = if is_store {
            (site.store.addresses().store, site.leader.context.encode_to_vec())
        } else {
            (scheduler, pdpb::RequestHeader { cluster_id, ..Default::default() }.encode_to_vec())
        };
        let shape = Method::from_path(&path).expect("it is a call").descriptor().shape;
        for request in
            worst_requests(messages[method.input_type()], shape, &first, site.ts().await, is_store)
        {
            let request = framed(&request);
            let begin = |_| send(client::channel(address), path.clone(), request.clone(), false);
            let mut calls: JoinSet<_> = (0..64).map(begin).collect();
            let mut unread = Vec::new();
            let all = async {
                while let Some(response) = calls.join_next().await {
                    unread.push(response);
                }
            };
            tokio::select! {
                () = all => {}
                () = sleep_for_async(timeout) => {}
            }

            site.friend
                .raw()
                .put("friend", "served")
                .await
                .unwrap_or_else(|error| panic!("beside {path}: {error}"));
            site.ts().await;
        }

        let store = peak_mib(&site.store);
        let scheduler = peak_mib(&site.scheduler);
        println!("{path}: store {store} MiB, scheduler {scheduler} MiB");
        beyond.extend((store > 1_536 || scheduler > 512).then_some(path));
    }

    assert!(beyond.is_empty(), "{beyond:?}");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_that_accept_no_responses_take_only_their_shares_and_are_cut_off() {
        let site = Site::start("security.write-timeout = '5s'").await;
        let get =
            RawGetRequest { context: site.context(), key: "big".into(), ..Default::default() };
        let mut calls = JoinSet::new();
        let channel = site.non_reading_channel();
        for _ in 0..300 {
            calls.spawn(send(
                channel.clone(),
                at_store("RawGet"),
                framed(&get.encode_to_vec()),
                false,
            ));
        }
        let frame = commands(Cmd::RawGet(Box::new(get)), 300).encode_to_vec();
        calls.spawn(send(
            site.non_reading_channel(),
            at_store("BatchCommands"),
            framed(&frame),
            true,
        ));

        until_async("both are cut off", async || {
            site.assert_friend_is_served().await;
            assert!(peak_mib(&site.store) < 1_024, "{} MiB", peak_mib(&site.store));
            (refusals(&Dialer::default(), site.store.addresses().status, "slow-reader").await >= 2)
                .then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_that_never_arrive_or_never_end_hold_up_no_other_group() {
        let site = Site::start("").await;
        let mut calls = JoinSet::new();
        let channel = client::channel(site.store.addresses().store);

        let mut frame = commands(
            Cmd::Empty(Box::new(BatchCommandsEmptyRequest { test_id: 0, delay_time: 60_000 })),
            4_000,
        );
        frame.requests[1..].fill(Request { cmd: None });
        let frames = framed(&frame.encode_to_vec()).repeat(70).into();
        let sleepers = send(
            client::channel(site.store.addresses().store),
            at_store("BatchCommands"),
            frames,
            true,
        )
        .await;
        tokio::spawn(axum::body::to_bytes(
            axum::body::Body::new(sleepers.expect("a stream").into_body()),
            usize::MAX,
        ));

        for _ in 0..5 {
            // The header of a message of 64 MiB.
            calls.spawn(send(
                channel.clone(),
                at_store("RawPut"),
                Bytes::from_static(&[0, 4, 0, 0, 0]),
                true,
            ));
        }
        let refused =
            calls.join_next().await.expect("five").expect("no panic").expect("a response");
        assert!(refused.headers().contains_key(skerry_proto::grpc::RETRY_HEADER), "{refused:?}");

        site.assert_friend_is_served().await;

        let ping = tokio_stream::once(commands(Cmd::Empty(Box::default()), 1));
        let mut responses =
            site.leader.store.clone().batch_commands(ping).await.expect("a stream").into_inner();
        assert!(responses.message().await.expect("a response").is_some());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_client_that_exceeds_its_memory_share_is_served_gradually() {
        let site = Site::start(
            "server.request-size-max = '16MiB'\nserver.requests-in-flight-size-max = '16MiB'",
        )
        .await;

        let mut tasks = JoinSet::new();
        for number in 0..12 {
            let client = site.friend.clone();
            tasks.spawn(async move {
                client.raw().put(format!("k{number}"), vec![number; 2 * MIB]).await.expect("a put");
                assert_eq!(
                    client.raw().get("big").await.expect("a get").map(|value| value.len()),
                    Some(4 * MIB)
                );
            });
        }

        tasks.join_all().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn connections_whose_requests_wait_unread_are_closed_beyond_a_budget() {
        let site = Site::start(
            "server.request-size-max = '16MiB'\nserver.requests-in-flight-size-max = '16MiB'",
        )
        .await;

        let addresses = site.store.addresses();
        let half = framed(&vec![0; 8 * MIB]).slice(..4 * MIB);
        let begin =
            |_| send(client::channel(addresses.store), at_store("RawPut"), half.clone(), true);
        let _calls: JoinSet<_> = (0..90).map(begin).collect();

        until_async("some are closed", async || {
            (refusals(&Dialer::default(), addresses.status, "backlog").await > 5).then_some(())
        })
        .await;
        site.assert_friend_is_served().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unread_responses_do_not_cut_a_scheduler_from_its_leader() {
        let mut cluster = Cluster::builder().separate_processes(1, 0).start();
        let config = cluster.env().write_file("follower.toml", "security.write-timeout = '10m'");
        let follower = cluster.add_scheduler();
        follower.set_flag("--config", &config.to_string_lossy());
        follower.start();
        cluster.wait_until_schedulers_healthy();

        let mut friend = KvClient::new(client::channel(cluster.scheduler(1).scheduler_address()));
        let put = etcdserverpb::PutRequest {
            key: "/tidb/k".into(),
            value: vec![7; 60_000].into(),
            ..Default::default()
        };
        friend.put(put).await.expect("a put");

        let range = etcdserverpb::RangeRequest { key: "/tidb/k".into(), ..Default::default() };
        let non_reading_channel = endpoint(&cluster.scheduler(1).scheduler_address().to_string())
            .expect("an address")
            .initial_stream_window_size(0)
            .connect_lazy();

        let all = async {
            let mut unread = Vec::new();
            for _ in 0..200 {
                unread.push(
                    send(
                        non_reading_channel.clone(),
                        "/etcdserverpb.KV/Range".into(),
                        framed(&range.encode_to_vec()),
                        false,
                    )
                    .await,
                );
                friend.range(range.clone()).await.expect("a friend's read");
            }
        };

        tokio::time::timeout(WAIT_TIMEOUT, all).await.expect("the friend is served");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_range_with_huge_bounds_is_not_destroyed_and_blocks_no_write() {
        let site = Site::start("").await;

        for bytes in [MIB, 5 * MIB] {
            let end_key = vec![b'z'; bytes].into();
            let request =
                UnsafeDestroyRangeRequest { start_key: "a".into(), end_key, ..Default::default() };
            let mut store = site.leader.store.clone();
            let response =
                tokio::time::timeout(WAIT_TIMEOUT, store.unsafe_destroy_range(request)).await;
            let error = match response.expect("the request ends") {
                Ok(response) => response.into_inner().error,
                Err(status) => status.message().to_string(),
            };
            assert!(error.contains("the limit"), "{error:.300}");
        }

        let mut txn = site.friend.begin().await.expect("a timestamp");
        assert!(txn.get("big").await.expect("a get").is_some());
        txn.put("big", "small").expect("a put");
        txn.commit().await.expect("a commit");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn splits_and_scatters_by_clients_are_limited() {
        let site = Site::start("storage.key-size-max = '64KiB'").await;
        let address = site.scheduler.addresses().scheduler;

        // With keys as long as the first, a store may have 300 replicas.
        let keys = |count| {
            (0..count)
                .map(|index| {
                    Bytes::from(if index == 0 { "k".repeat(51_000) } else { format!("k{index}") })
                })
                .collect::<Vec<_>>()
        };

        let split = SplitRegionRequest {
            context: site.context(),
            split_keys: keys(300),
            ..Default::default()
        };
        let response = site.leader.store.clone().split_region(split).await.expect("a response");
        let error = &response.get_ref().errors.first().expect("the split is refused").abort;
        assert!(error.contains("the limit for clients"), "{error:.300}");

        let mut scheduler = client::scheduler(address);
        let cluster_id = client::cluster_id(&mut scheduler).await.expect("an id");
        let header = || Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
        let error_in = |header: Option<pdpb::ResponseHeader>| {
            header.and_then(|header| header.error).expect("the request is refused").message
        };
        for (count, words) in [(300, "the limit for clients"), (4_097, "too many to split at")] {
            let split = pdpb::SplitRegionsRequest {
                header: header(),
                split_keys: keys(count),
                retry_limit: 0,
            };
            let response = scheduler.split_regions(split).await.expect("a response");
            let error = error_in(response.into_inner().header);
            assert!(error.contains(words), "{error:.300}");
        }

        let scatter = pdpb::SplitAndScatterRegionsRequest {
            header: header(),
            split_keys: vec![skerry_proto::codec::encode_bytes(b"m").into()],
            group: "g".repeat(2_000),
            ..Default::default()
        };
        let response = scheduler.split_and_scatter_regions(scatter).await.expect("a response");
        let error = error_in(response.into_inner().header);
        assert!(error.contains("the name of a group"), "{error:.300}");

        let now = RegionLeader::for_key(address, b"big", ApiVersion::V1).await.expect("a leader");
        assert_eq!(now.context.region_epoch, site.leader.context.region_epoch, "nothing was split");
    }
}
