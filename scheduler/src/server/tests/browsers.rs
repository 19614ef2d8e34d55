//! What a browser may and may not do on the scheduler's port (`cross_site.rs`).

use std::sync::Arc;

use skerry_base::time::ManualClock;
use skerry_raftstore::engine::memory::MemoryEngine;
use tonic::transport::Channel;

use super::harness::Served;
use super::http::{call_api, send};
use crate::config::SchedulerConfig;
use crate::server::{Gateway, Routes, Security};

const HALT: &str = r#"{"halt-scheduling":true}"#;

async fn start() -> Served {
    let config = SchedulerConfig {
        advertise_addr: "scheduler-1.internal:2379".to_string(),
        allowed_hosts: vec!["skerry.example".to_string()],
        ..SchedulerConfig::default()
    };
    let clock = ManualClock::at(1_700_000_000_000);
    let served = Served::with(config, Arc::new(MemoryEngine::new()), clock).await;
    served.bootstrap().await;
    served
}

/// Returns the status of a request for the settings, with these `;`-separated headers. A body makes it a POST.
async fn status(address: std::net::SocketAddr, headers: &str, body: &str) -> u16 {
    let method = if body.is_empty() { "GET" } else { "POST" };
    let length = body.len();
    let request = format!(
        "{method} /pd/api/v1/config HTTP/1.1\r\n{}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}",
        headers.replace("; ", "\r\n")
    );
    let response = String::from_utf8(send(address, request.into(), false).await).expect("text");
    response.split(' ').nth(1).expect("a status line").parse().expect("a number")
}

async fn is_halted(served: &Served) -> bool {
    let (_, settings) = call_api(served, "GET", "/config/schedule", "").await;
    settings["halt-scheduling"].to_string().contains("true")
}

#[tokio::test]
async fn a_foreign_site_can_change_nothing() {
    let served = start().await;

    for headers in [
        "Host: 127.0.0.1:2379; Origin: https://evil.example",
        "Host: 127.0.0.1:2379; Origin: null",
        "Host: localhost:2379; Origin: http://localhost:8080",
        "Host: evil.example:2379; Origin: http://evil.example:2379",
        "Host: 127.0.0.1:2379; Origin: https://skerry.example.evil.example",
        "Host: evil.example:2379; Origin: http://evil.example:2379; Skerry-Passed-On: 1",
    ] {
        assert_eq!(status(served.address, headers, HALT).await, 403, "{headers}");
    }
    assert!(!is_halted(&served).await);

    assert_eq!(status(served.address, "Host: evil.example:2379", HALT).await, 200, "a program");
    assert!(is_halted(&served).await);
}

#[tokio::test]
async fn a_browser_reads_only_under_names_that_cannot_be_rebound() {
    let served = start().await;

    for (expected, headers) in [
        (403, "Host: evil.example:2379; User-Agent: Mozilla/5.0"),
        (403, "Host: evil.example:2379; User-Agent: curl/8; Accept-Language:"),
        (403, "Host: 127.0.0.1.evil.example; Accept-Language: en"),
        (403, "Host: localhost:2379; Sec-Fetch-Site: cross-site; Sec-Fetch-Dest: script"),
        (200, "Host: localhost:2379; Sec-Fetch-Site: cross-site; Sec-Fetch-Dest: document"),
        (200, "Host: localhost:32768; Origin: http://localhost:32768"),
        (200, "Host: 10.0.0.7:2379; Accept-Language: en"),
        (200, "Host: [::1]:2379; Accept-Language: en"),
        (200, "Host: Scheduler-1.internal:2379; Accept-Language: en"),
        (200, "Host: skerry.example; Accept-Language: en"),
        (200, "Host: 127.0.0.1:2379; Origin: https://skerry.example"),
        (200, "Host: pd.default.svc:2379; User-Agent: Go-http-client/1.1; Accept-Encoding: gzip"),
    ] {
        assert_eq!(status(served.address, headers, "").await, expected, "{headers}");
    }
}

/// Starts a gateway that follows `served`, and returns it with its address.
pub(super) async fn follower_of(served: &Served) -> (Arc<Gateway>, std::net::SocketAddr) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("bound");
    let follower = Gateway::new(
        SchedulerConfig::default(),
        "scheduler-2.internal:2379".into(),
        Security::default(),
    );
    follower.follow(1, "leader", Channel::from_shared(served.url()).expect("a URL").connect_lazy());
    let serving = follower.clone();
    tokio::spawn(async move {
        serving
            .serve(Security::default().accept(listener), Routes::default(), std::future::pending())
            .await
    });
    (follower, address)
}

#[tokio::test]
async fn a_request_is_passed_on_only_once_and_only_to_the_leader() {
    let served = start().await;
    let (_, address) = follower_of(&served).await;
    assert_eq!(
        status(address, "Host: 127.0.0.1:1; Pd-Forwarded-Host: http://127.0.0.1:1", "").await,
        200
    );
    assert_eq!(status(address, "Host: 127.0.0.1:1; Skerry-Passed-On: 1", "").await, 421);
}

#[tokio::test]
async fn a_follower_checks_a_browser_and_the_leader_does_not_check_it_again() {
    let served = start().await;
    let (_, address) = follower_of(&served).await;
    let own = "Host: scheduler-2.internal:2379; Origin: http://scheduler-2.internal:2379; User-Agent: Mozilla/5.0";
    assert_eq!(status(address, own, "").await, 200);
    let foreign = "Host: 127.0.0.1:2379; Origin: https://evil.example";
    assert_eq!(status(address, foreign, HALT).await, 403);
}
