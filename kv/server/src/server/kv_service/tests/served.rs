//! Tests the service over a real port: message size limits for clients and stores, and shutdown.

use futures_util::FutureExt as _;
use skerry_base::config::ByteSize;
use skerry_net::Dialer;
use skerry_proto::metapb::Peer;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_storage::storage::{DiskSpace, Storage as _};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::codec::CompressionEncoding;

use super::*;
use crate::config::{ResponseCompression, ServerConfig};
use crate::fixtures::{
    CLUSTER_ID, PausedTime, bind_free_port, discard_logger, empty_store, unreachable_scheduler,
    wait_until,
};
use crate::metrics::Metrics;
use crate::server::Services;
use crate::server::deadlocks::DeadlockService;
use crate::server::repair::RepairService;
use crate::transport::RaftTransport;
use crate::transport::framing::{self, Ack};
use crate::transport::receiver::RaftReceiver;
use crate::transport::resolver::AddressResolver;

/// A server that was started, with its first client.
struct Served {
    address: String,
    client: TikvClient,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

async fn serve(service: KvService, config: ServerConfig) -> Served {
    let (listener, address) = bind_free_port().await;
    let (stop, mut stopped) = watch::channel(false);
    let deadlocks = DeadlockService::new(Arc::new(|| false), Default::default(), stop.subscribe());

    let serving = tokio::spawn(async move {
        let stopped = async move { drop(stopped.wait_for(|stop| *stop).await) };
        let directory = tempfile::tempdir().expect("a temporary directory");
        let store = empty_store(directory.path(), 0);
        let repair = RepairService {
            identity: Default::default(),
            store: store.handle(),
            scheduler: unreachable_scheduler(),
        };
        let resolver = Arc::new(AddressResolver::new(unreachable_scheduler()));
        resolver
            .set_address(StoreId::new(1), &listener.local_addr().expect("it is bound").to_string());
        let admission = crate::server::admission(&config);
        let services =
            Services { store: service, deadlocks, repair, resolver, admission, etcd: None };
        let security = Default::default();
        let metrics = Metrics::new(discard_logger());
        crate::server::serve(listener, &security, services, &config, metrics, stopped).await;
        store.stop();
    });

    let client = TikvClient::connect(format!("http://{address}")).await.expect("it serves");
    Served { address, client, stop, serving }
}

/// Whether the only write permit is taken.
fn is_permit_taken(world: &World) -> bool {
    world.storage.permits().acquire(1).now_or_never().is_none()
}

/// A raft message holds a client's whole write, plus overhead.
#[tokio::test]
async fn other_stores_may_send_more_at_once_than_clients() {
    let world = World::new();
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let store = empty_store(directory.path(), 0);
    let own = StoreId::new(1);
    let resolver = Arc::new(AddressResolver::new(unreachable_scheduler()));
    let (_end, stopping) = watch::channel(false);
    let handle = store.handle();
    let transport = RaftTransport::new(
        CLUSTER_ID,
        own,
        "a:1",
        resolver,
        Dialer::default(),
        DiskSpace::new(own),
        discard_logger(),
    );
    let receiver = RaftReceiver::new(&transport, handle, stopping);
    let service = world.service_in(|store| store.receiver = Some(receiver));
    let config = ServerConfig { request_size_max: ByteSize(1 << 10), ..ServerConfig::default() };
    let Served { address, mut client, stop: _stop, serving: _serving } =
        serve(service, config).await;

    let mut long = put("k", "").into_inner();
    long.value = vec![0; 2 << 10].into();
    let refused = client.raw_put(long).await.expect_err("the configuration says so");
    assert_eq!(refused.code(), Code::OutOfRange);

    let to_peer = Some(Peer { store_id: 2, ..Default::default() });
    let msgs =
        vec![RaftMessage { to_peer, message: vec![0; 5 << 20].into(), ..Default::default() }];
    let dialer = Dialer::default();
    let mut frame = Vec::new();
    framing::encode(&BatchRaftMessage { msgs, ..Default::default() }, &mut frame);
    let (mut connection, _) =
        framing::open(&dialer, &address, CLUSTER_ID, "").await.expect("it listens");
    connection.write_all(&frame).await.and(connection.flush().await).expect("it reads");
    let mut response = Some(Ack::Ok);
    while response == Some(Ack::Ok) {
        response = Ack::read(&mut connection).await;
    }
    assert_eq!(response, Some(Ack::Refused("this is store 1".to_string())), "it is looked at");
    store.stop();
}

#[tokio::test]
async fn a_stopping_server_completes_requests_in_flight() {
    let mut world = World::new();
    let Served { mut client, stop, serving, .. } =
        serve(world.service.clone(), ServerConfig::default()).await;
    let reply = tokio::spawn(async move { client.raw_put(put("k", "v")).await });
    wait_until("it has begun", || is_permit_taken(&world)).await;
    stop.send_replace(true);
    wait_until("it is written", || world.writer.flush()).await;
    let reply = reply.await.expect("no panic").expect("it was under way");
    assert_eq!(reply.into_inner(), RawPutResponse::default());
    serving.await.expect("no panic");
}

#[tokio::test]
async fn a_stopping_server_waits_only_seconds_for_requests_that_hang() {
    let world = World::new();
    let config = ServerConfig { stop_timeout_ms: 5_000, ..ServerConfig::default() };
    let Served { mut client, stop, serving, .. } = serve(world.service.clone(), config).await;
    let _reply = tokio::spawn(async move { client.raw_put(put("k", "v")).await });
    wait_until("it has begun", || is_permit_taken(&world)).await;
    let time = PausedTime::new();
    stop.send_replace(true);
    time.advance(Duration::from_secs(4)).await;
    assert!(!serving.is_finished(), "it may still be done");
    time.advance(Duration::from_secs(2)).await;
    wait_until("it has ended", || serving.is_finished()).await;
}

/// The HTTP/2 client preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[tokio::test]
async fn a_client_whose_machine_is_gone_keeps_its_connection_for_a_minute_or_two() {
    let world = World::new();
    let served = serve(world.service.clone(), ServerConfig::default()).await;
    let mut gone = TcpStream::connect(&served.address).await.expect("it listens");
    gone.write_all(PREFACE).await.expect("it is read");

    let is_closed = || {
        let mut buffer = [0; 1_000];
        loop {
            match gone.try_read(&mut buffer) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) => return error.kind() != std::io::ErrorKind::WouldBlock,
            }
        }
    };

    let time = PausedTime::new();
    time.advance(Duration::from_secs(30)).await;
    assert!(!is_closed(), "it has nothing to say");

    time.advance(Duration::from_secs(90)).await;
    wait_until("it is given up", is_closed).await;
}

#[tokio::test]
async fn compressed_requests_are_accepted() {
    let world = World::new();
    let served = serve(world.service.clone(), ServerConfig::default()).await;
    let mut client = served.client.send_compressed(CompressionEncoding::Gzip);
    let reply = client.raw_get(get("k")).await.expect("it is read").into_inner();
    assert!(reply.not_found && reply.region_error.is_none());
}

#[tokio::test]
async fn responses_are_compressed_if_both_ends_want_it() {
    let world = World::new();
    let config =
        ServerConfig { response_compression: ResponseCompression::Gzip, ..ServerConfig::default() };
    let packing = serve(world.service.clone(), config).await;
    let plain = serve(world.service.clone(), ServerConfig::default()).await;
    let accepting =
        |served: &Served| served.client.clone().accept_compressed(CompressionEncoding::Gzip);

    for (mut client, is_packed) in
        [(accepting(&packing), true), (packing.client.clone(), false), (accepting(&plain), false)]
    {
        let response = client.raw_get(get("k")).await.expect("it is read");
        assert!(response.get_ref().not_found);
        assert_eq!(response.metadata().contains_key("grpc-encoding"), is_packed);
    }
}

#[tokio::test]
async fn without_a_scheduler_calls_are_forwarded_to_the_stores_that_raft_knows() {
    let world = World::new();
    let mut served = serve(world.service.clone(), ServerConfig::default()).await;
    for (target, refusal) in
        [(&*served.address, None), ("127.0.0.1:1", Some(tonic::Code::InvalidArgument))]
    {
        let mut request = get("k");
        request.metadata_mut().insert("tikv-forwarded-host", target.parse().expect("text"));
        assert_eq!(served.client.raw_get(request).await.err().map(|status| status.code()), refusal);
    }
}

#[tokio::test]
async fn a_bulk_loader_is_refused_with_advice() {
    let served = serve(World::new().service.clone(), ServerConfig::default()).await;
    let channel =
        skerry_client_core::grpc::endpoint(&served.address).expect("an address").connect_lazy();
    let request = hyper::Request::post("/import_sstpb.ImportSST/RawWrite")
        .header("content-type", "application/grpc")
        .body(Default::default());
    let response = tower::ServiceExt::oneshot(channel, request.expect("a request")).await;
    let status =
        Status::from_header_map(response.expect("a response").headers()).expect("a status");
    assert!(status.code() == tonic::Code::Unimplemented && status.message().contains("batch puts"));
}
