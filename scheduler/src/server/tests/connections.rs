//! Connection limits, and cleanup after a client disconnects.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::config::ByteSize;
use skerry_base::time::ManualClock;
use skerry_proto::gcpb::ReportRequest;
use skerry_proto::gcpb::gc_client::GcClient;
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::keyspacepb::GetAllKeyspacesRequest;
use skerry_proto::meta_storagepb::WatchRequest;
use skerry_proto::meta_storagepb::meta_storage_client::MetaStorageClient;
use skerry_proto::pdpb::*;
use skerry_raftstore::engine::memory::MemoryEngine;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;

use super::harness::{Served, with_timeout};
use crate::config::SchedulerConfig;

async fn served_with(config: SchedulerConfig) -> Served {
    let clock = ManualClock::at(1_700_000_000_000);
    let served = Served::with(config, Arc::new(MemoryEngine::new()), clock).await;
    served.bootstrap().await;
    served
}

/// A store that leads many regions sends large reports. Clients have a lower limit.
#[tokio::test(flavor = "multi_thread")]
async fn requests_may_be_as_large_as_the_configuration_says_and_no_larger() {
    // Above the default limit of gRPC libraries.
    let config =
        SchedulerConfig { request_size_max: ByteSize::mib(5), ..SchedulerConfig::default() };
    let served = served_with(config).await;
    let mut client = served.client().await;
    let mut keyspaces = served.keyspace_client().await;
    let mut gc = GcClient::connect(served.url()).await.expect("connect");

    for (bytes, is_read) in
        [(3 << 20, [true; 3]), (9 << 19, [false, false, true]), (5 << 20, [false; 3])]
    {
        let caller_id = "x".repeat(bytes);
        let header = Some(RequestHeader { caller_id, ..served.header().expect("always") });
        let ask = GetGcSafePointRequest { header: header.clone() };
        let list = GetAllKeyspacesRequest { header: header.clone(), ..Default::default() };
        let report = ReportRequest { header, store_id: 1, ..ReportRequest::default() };

        let responses = [
            client.get_gc_safe_point(ask).await.map(drop),
            keyspaces.get_all_keyspaces(list).await.map(drop),
            gc.report(report).await.map(drop),
        ];
        assert_eq!(
            responses.each_ref().map(|response| response.is_ok()),
            is_read,
            "{bytes}: {responses:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_requests_are_accepted() {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut client = served.client().await.send_compressed(CompressionEncoding::Gzip);
    client.get_gc_safe_point(GetGcSafePointRequest { header: served.header() }).await.expect("ask");
    let keyspaces = served.keyspace_client().await;
    let mut keyspaces = keyspaces.send_compressed(CompressionEncoding::Gzip);
    let list = GetAllKeyspacesRequest { header: served.header(), ..Default::default() };
    keyspaces.get_all_keyspaces(list).await.expect("ask");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_asks_for_too_much_at_once_gets_an_error_until_a_request_ends() {
    let config = SchedulerConfig { requests_per_connection_max: 8, ..SchedulerConfig::default() };
    let served = served_with(config).await;
    let client = served.client().await;
    let mut open = Vec::new();
    for _ in 0..8 {
        let (requests, receiver) = mpsc::channel::<TsoRequest>(1);
        let responses = client.clone().tso(ReceiverStream::new(receiver)).await.expect("a stream");
        open.push((requests, responses));
    }
    let ask = GetGcSafePointRequest { header: served.header() };
    let refusal = with_timeout(client.clone().get_gc_safe_point(ask.clone())).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
    assert!(refusal.message().contains("8 open requests, which is the limit"), "{refusal}");
    // Other connections are served meanwhile.
    served.region("any").await;

    open.pop();
    with_timeout(async { while client.clone().get_gc_safe_point(ask.clone()).await.is_err() {} })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_streams_of_a_disconnected_client_are_cleaned_up() {
    let served = Served::start().await;
    let mut client = served.client().await;
    client.get_members(GetMembersRequest::default()).await.expect("it serves");

    // Every stream task subscribes to the stop signal.
    let listening =
        || served.leader_state.stop.receiver_count() + served.gateway.tracker.stop.receiver_count();
    let becomes = |wanted| {
        with_timeout(async move {
            while listening() != wanted {
                tokio::task::yield_now().await;
            }
        })
    };

    let before = listening();
    let timestamps = served.timestamps().await;
    let heartbeats = served.heartbeats().await;
    let (queries, receiver) = mpsc::channel::<QueryRegionRequest>(1);
    let lookups = client.query_region(ReceiverStream::new(receiver)).await.expect("a stream");
    let mut health = HealthClient::connect(served.url()).await.expect("connect");
    let health = health.watch(HealthCheckRequest::default()).await.expect("a stream");
    let mut storage = MetaStorageClient::connect(served.url()).await.expect("connect");
    let storage = storage.watch(WatchRequest::default()).await.expect("a stream");

    becomes(before + 5).await;

    drop((timestamps, heartbeats, queries, lookups, health, storage));
    becomes(before).await;
}

/// The HTTP/2 preface with default settings.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A machine that loses power does not close its connections.
#[tokio::test(start_paused = true)]
async fn a_connection_whose_client_answers_no_ping_is_closed() {
    let served = Served::start().await;
    let mut client = TcpStream::connect(served.address).await.expect("connect");
    client.write_all(HELLO).await.expect("it is read");
    let minute = Duration::from_secs(60);
    let mut received = Vec::new();
    let closed = tokio::time::timeout(minute, client.read_to_end(&mut received)).await;
    // Any kind of close will do.
    drop(closed.expect("it would stay open for ever"));
}

/// Takes three seconds, the shutdown grace period.
#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_request_does_not_delay_a_stop() {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut client = TcpStream::connect(served.address).await.expect("connect");
    let half = b"POST /pd/api/v1/config HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{";
    client.write_all(half).await.expect("it is read");
    // After this round trip, the server is reading the unfinished request.
    served.region("any").await;
    served.stop().await;
}
