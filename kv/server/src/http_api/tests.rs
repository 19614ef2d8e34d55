//! Tests the timeouts that take a minute to expire, with a paused clock. The other tests of the HTTP API are in
//! `tests/tests/processes/http_api/mod.rs`.

use axum::body::Body;
use futures_util::future::join_all;
use futures_util::stream;
use skerry_net::SecurityConfig;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_body_gets_408_if_it_does_not_arrive_and_429_if_there_is_no_memory_for_it() {
    let (_, stopping) = tokio::sync::watch::channel(false);
    let api = HttpApi::new(
        &SchedulerConfig::default(),
        ByteSize::mib(32),
        &Security::default(),
        stopping,
    );

    let put = async |_| {
        let peer = Peer::from_name("skerry-client", &SecurityConfig::default()).unwrap();
        let body = Body::from_stream(stream::pending::<std::io::Result<Bytes>>());
        let request = hyper::Request::put("/kv/raw/k").extension(peer).body(body).unwrap();
        api.handle(request).await.status().as_u16()
    };

    // A resource group may use two thirds of the budget, which holds five bodies of the maximum size. The second round
    // shows that their memory was released.
    for _ in 0..2 {
        assert_eq!(join_all((0..7).map(put)).await, [408, 408, 408, 408, 408, 429, 429]);
    }
}
