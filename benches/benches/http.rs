//! Compares puts over gRPC and over HTTP on three stores. It measures the servers' CPU time per put, and the latency of
//! concurrent timestamp requests. `SKERRY_PROGRAM` selects another build of the servers.
//!
//! The load has its own thread with the lowest priority, as a stand-in for another machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use skerry_benches::{load_runtime, value};
use skerry_client::Client;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{Addresses, TestEnv};
use skerry_tests::wait::Stopwatch;
use skerry_tests::{client, number_from_environment, text_from_environment};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::sleep;

const TURN: Duration = Duration::from_secs(2);
const WAYS: [(&str, Option<GrpcOptions>); 3] = [
    ("gRPC, one stream", Some(GrpcOptions::STREAM)),
    ("gRPC, calls", Some(GrpcOptions::UNARY)),
    ("HTTP", None),
];

/// Starts callers that put and count until the result is dropped. By HTTP, each has a connection of its own.
async fn load(
    address: SocketAddr,
    grpc: Option<GrpcOptions>,
    callers: usize,
    puts: Arc<AtomicU64>,
) -> JoinSet<()> {
    let scheduler = SchedulerClient::connect_with(&[address.to_string()], Default::default())
        .await
        .expect("it is ready");
    let client = Client::from_scheduler(scheduler.into(), grpc.unwrap_or(GrpcOptions::UNARY))
        .await
        .expect("it is ready");

    let caller = |_| {
        let client = client.clone();
        let puts = puts.clone();
        async move {
            let mut http = if grpc.is_none() {
                Some(HttpConnection::open_plaintext(address).await)
            } else {
                None
            };

            loop {
                let number = puts.fetch_add(1, Relaxed);
                let key = format!("key{:08}", number * 7_919 % 100_000);
                let value = value(number, 100);
                match &mut http {
                    Some(http) => {
                        drop(http.expect_status(204, &format!("PUT /kv/raw/{key}"), value).await)
                    }
                    None => client.raw().put(key, value).await.expect("a put"),
                }
            }
        }
    };

    (0..callers).map(caller).collect()
}

fn processor_s(status: SocketAddr) -> f64 {
    let (_, page) = client::http(status, "GET", "/metrics");
    let value =
        page.lines().find_map(|line| line.strip_prefix("process_cpu_seconds_total ")?.parse().ok());
    value.expect("the process reports its time")
}

/// Returns the median and the 99th percentile, in milliseconds.
async fn timestamps(client: &Client) -> [f64; 2] {
    let turn = Stopwatch::start();
    let mut times = Vec::new();
    while turn.elapsed() < TURN {
        sleep(Duration::from_millis(2)).await;
        let watch = Stopwatch::start();
        client.timestamp().await.expect("a timestamp");
        times.push(watch.elapsed());
    }
    times.sort();
    [50, 99].map(|percent| times[times.len() * percent / 100].as_secs_f64() * 1e3)
}

async fn compare(Addresses { scheduler, status, .. }: Addresses, other: &Runtime) {
    let client = Client::connect(&scheduler.to_string()).await.expect("it is ready");
    println!("timestamps without load, p50 and p99: {:.2?} ms\n", timestamps(&client).await);

    println!(
        "| callers | protocol | puts/s | CPU µs per put | ratio to first | timestamp p50, ms | p99 |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");

    for callers in [1, 64] {
        let mut turns = WAYS.map(|_| Vec::new());
        for _ in 0..number_from_environment("ROUNDS").unwrap_or(3) {
            for ((_, grpc), turns) in WAYS.iter().zip(&mut turns) {
                let puts = Arc::new(AtomicU64::new(0));
                let mut tasks = other
                    .spawn(load(scheduler, *grpc, callers, puts.clone()))
                    .await
                    .expect("it starts");
                let [p50, p99] = timestamps(&client).await;

                let before = (processor_s(status), puts.load(Relaxed));
                sleep(TURN).await;
                let used_s = processor_s(status) - before.0;
                let count = (puts.load(Relaxed) - before.1) as f64;

                assert!(tasks.try_join_next().is_none(), "a caller has failed");
                turns.push([count / TURN.as_secs_f64(), used_s * 1e6 / count, p50, p99]);
            }
        }

        let medians = turns.map(|mut turns| {
            [0, 1, 2, 3].map(|column| {
                turns.sort_by(|one, other| one[column].total_cmp(&other[column]));
                turns[turns.len() / 2][column]
            })
        });

        for ((name, _), [rate, cost, p50, p99]) in WAYS.iter().zip(medians) {
            let times = cost / medians[0][1];
            println!(
                "| {callers} | {name} | {rate:.0} | {cost:.0} | {times:.2} | {p50:.2} | {p99:.2} |"
            );
        }
    }
}

fn main() {
    let env = TestEnv::new();
    let mut launch = env.replicated_playground();
    if let Some(program) = text_from_environment("SKERRY_PROGRAM") {
        launch = launch.program(program.as_ref());
    }
    let process = launch.start();
    let own = Builder::new_current_thread().enable_all().build().expect("a runtime");
    own.block_on(compare(process.addresses(), &load_runtime()));
}
