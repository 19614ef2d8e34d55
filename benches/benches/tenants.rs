//! Measures a quiet client's latency beside each of five noisy clients, compared with its latency alone just before.
//!
//! The quiet one makes 200 small operations a second: puts, gets, short scans and timestamps. Each is timed from
//! when it was due. The noisy one has its own thread with the lowest priority, as a stand-in for another machine.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skerry_benches::{load_runtime, value};
use skerry_proto::kvrpcpb::{RawGetRequest, RawScanRequest};
use skerry_proto::pdpb::{RequestHeader, TsoRequest};
use skerry_proto::tikvpb::BatchCommandsRequest;
use skerry_proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_tests::client::{self, ApiVersion, RawClient};
use skerry_tests::process::{Addresses, TestEnv};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::IntervalStream;

const OPERATIONS: u64 = 1_200;
const PAIRS: u64 = 100_000;

#[derive(Clone, Copy, Debug)]
enum Noise {
    /// 32 at a time, of 100,000 pairs.
    UnboundedScans,
    /// 8 at a time, written and read.
    ValuesOf4MiB,
    /// Each with a get every second.
    TenThousandStreams,
    /// 1,000 values of 4 MiB.
    NeverReads,
    /// 262,143 at a time, on 64 streams.
    TimestampsInBulk,
}

fn key(number: u64) -> Bytes {
    skerry_benches::key(number).into()
}

async fn connect(scheduler: SocketAddr) -> RawClient {
    RawClient::connect(scheduler, ApiVersion::V1).await.expect("it is ready")
}

async fn timestamps(scheduler: SocketAddr, count: u32) -> TsoRequest {
    let cluster_id = client::cluster_id(&mut client::scheduler(scheduler)).await.expect("an id");
    TsoRequest { header: Some(RequestHeader { cluster_id, ..Default::default() }), count }
}

/// Returns the 99th percentile, and the number of failures.
async fn quiet(scheduler: SocketAddr) -> (Duration, usize) {
    let raw = connect(scheduler).await;
    let pd = client::scheduler(scheduler);
    let tso = timestamps(scheduler, 1).await;
    let mut ticks = interval(Duration::from_millis(5));
    let mut operations = JoinSet::new();

    for number in 0..OPERATIONS {
        let due = ticks.tick().await;
        let raw = raw.clone();
        let mut pd = pd.clone();
        let tso = tso.clone();
        operations.spawn(async move {
            let is_done = match number % 4 {
                0 => raw.put(key(number), value(number, 100)).await.is_ok(),
                1 => raw.get(key(number)).await.is_ok(),
                2 => raw.scan_with(scan(&raw, 10)).await.is_ok(),
                _ => async { pd.tso(tokio_stream::once(tso)).await?.get_mut().message().await }
                    .await
                    .is_ok(),
            };
            (due.elapsed(), is_done)
        });
    }

    let mut outcomes = operations.join_all().await;
    outcomes.sort();
    let (p99, _) = outcomes[outcomes.len() * 99 / 100];
    let failures = outcomes.iter().filter(|(_, succeeded)| !succeeded).count();
    (p99, failures)
}

fn scan(raw: &RawClient, limit: u32) -> RawScanRequest {
    RawScanRequest {
        context: raw.context(),
        start_key: key(0),
        end_key: key(PAIRS),
        limit,
        ..Default::default()
    }
}

async fn gets_on_a_stream(mut store: TikvClient, get: RawGetRequest, count: usize) {
    let requests = vec![Request { cmd: Some(Cmd::RawGet(Box::new(get))) }; count];
    let frame =
        BatchCommandsRequest { requests, request_ids: vec![1; count], ..Default::default() };
    let frames = IntervalStream::new(interval(Duration::from_secs(1))).map(move |_| frame.clone());
    let mut answers = store.batch_commands(frames).await.expect("a stream").into_inner();
    while count == 1 && answers.message().await.expect("an answer").is_some() {}
    std::future::pending().await
}

/// Starts the tasks of a noisy client. None of them ends.
async fn start(noise: Noise, Addresses { scheduler, store, .. }: Addresses) -> JoinSet<()> {
    let raw = connect(scheduler).await;
    let tso = timestamps(scheduler, 262_143).await;
    let pd = client::scheduler(scheduler);
    let stores = [(); 10].map(|()| client::store(store));

    let task = |number: usize| {
        let raw = raw.clone();
        let mut pd = pd.clone();
        let tso = tso.clone();
        let store = stores[number % 10].clone();
        let mut large = raw.store().max_decoding_message_size(usize::MAX);

        async move {
            let get = |key| RawGetRequest { context: raw.context(), key, ..Default::default() };
            sleep(Duration::from_micros(100 * number as u64)).await;
            match noise {
                Noise::UnboundedScans => loop {
                    large.raw_scan(scan(&raw, u32::MAX)).await.expect("a scan");
                },
                Noise::ValuesOf4MiB => loop {
                    let value =
                        large.raw_get(get(key(PAIRS))).await.expect("a get").into_inner().value;
                    raw.put(key(PAIRS), value).await.expect("a put");
                },
                Noise::TenThousandStreams => gets_on_a_stream(store, get(key(0)), 1).await,
                Noise::NeverReads => gets_on_a_stream(store, get(key(PAIRS)), 1_000).await,
                Noise::TimestampsInBulk => {
                    let requests = tokio_stream::iter(std::iter::repeat(tso));
                    let mut answers = pd.tso(requests).await.expect("a stream").into_inner();
                    while answers.message().await.expect("timestamps").is_some() {}
                }
            }
        }
    };

    (0..[32, 8, 10_000, 1, 64][noise as usize]).map(task).collect()
}

fn main() {
    use Noise::*;
    let own = Builder::new_current_thread().enable_all().build().expect("a runtime");

    println!("| beside | p99 alone | p99 | times | failures |\n| --- | --- | --- | --- | --- |");

    for noise in [UnboundedScans, ValuesOf4MiB, TenThousandStreams, NeverReads, TimestampsInBulk] {
        let env = TestEnv::new();
        // These clients do not follow splits.
        let config = env.write_file(
            "whole.toml",
            "[raftstore]\nregion-size-max = '64GiB'\nsplit-size = '32GiB'",
        );
        let process = env.playground().flag("--config", config).start();
        let addresses = process.addresses();

        let other = load_runtime();
        own.block_on(async {
            let raw = connect(addresses.scheduler).await;
            for first in (0..PAIRS).step_by(1_000) {
                raw.batch_put(
                    (first..first + 1_000).map(|number| (key(number), value(number, 100).into())),
                )
                .await
                .expect("puts");
            }
            raw.put(key(PAIRS), Bytes::from(vec![7; 4 << 20])).await.expect("a put");

            let (alone, _) = quiet(addresses.scheduler).await;

            let mut tasks = other.spawn(start(noise, addresses)).await.expect("it starts");
            sleep(Duration::from_secs(2)).await;
            let (beside, failures) = quiet(addresses.scheduler).await;

            assert!(tasks.try_join_next().is_none(), "the noisy client stopped early");
            let times = beside.div_duration_f64(alone);
            println!("| {noise:?} | {alone:.1?} | {beside:.1?} | {times:.1} | {failures} |");
        });
    }
}
