//! Counts the round trips of concurrent clients, in simulated time.

use std::time::Duration;

use futures_util::future::join_all;
use skerry_proto::etcdserverpb::RangeRequest;

use super::fixture::{Fixture, TENANT, put, unlimited};
use crate::Request;
use crate::auth::TRUSTED;

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns the median latency in round trips. Each client repeats `request`, with a pause of a different length.
fn median_round_trips(fixture: &Fixture, clients: u64, request: &Request) -> f64 {
    let runtime = &fixture.etcd.host.runtime;
    let run_client = |pause_ms| async move {
        let mut latencies = Vec::new();
        for _ in 0..10 {
            runtime.sleep(Duration::from_millis(pause_ms)).await;
            let started_at = runtime.now();
            fixture.etcd.execute(TENANT, &TRUSTED, request.clone(), unlimited()).await.unwrap();
            latencies.push(runtime.now() - started_at);
        }
        latencies
    };

    let mut latencies: Vec<Duration> =
        fixture.run(join_all((1..=clients).map(run_client))).concat();
    latencies.sort();
    latencies[latencies.len() / 2].div_duration_f64(ROUND_TRIP)
}

#[test]
fn concurrent_writers_share_a_round_trip_and_a_single_one_never_waits() {
    for (clients, limit) in [(1, 1.0), (16, 1.2)] {
        let fixture = Fixture::new();
        fixture.world().write_delay = Some(ROUND_TRIP);
        let round_trips = median_round_trips(&fixture, clients, &Request::Put(put("k", "v")));
        assert!(round_trips <= limit, "{clients} clients: {round_trips}");
    }
}

#[test]
fn concurrent_reads_at_a_follower_take_one_round_trip() {
    let fixture = Fixture::new();
    fixture.execute(Request::Put(put("k", "v"))).unwrap();
    fixture.world().is_follower = true;
    fixture.world().view_delay = Some(ROUND_TRIP);

    let read = Request::Range(RangeRequest { key: "k".into(), ..Default::default() });
    let round_trips = median_round_trips(&fixture, 16, &read);
    assert!(round_trips < 1.1, "{round_trips}");
}
