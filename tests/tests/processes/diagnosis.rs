//! CPU profiles, memory by component and gRPC reflection.

use std::net::SocketAddr;
use std::process::Command;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use prost::Message;
use serde_json::Value;
use skerry_net::proxy::send_buffered;
use skerry_tests::client::{http, http_with_body};
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::report_skipped;
use skerry_tests::wait::until;
use tonic::transport::Endpoint;

/// The two kinds of reflection request that the test sends.
#[derive(Message)]
struct ReflectionRequest {
    #[prost(string, optional, tag = "4")]
    file_containing_symbol: Option<String>,
    #[prost(string, optional, tag = "7")]
    list_services: Option<String>,
}

/// Sends one request, and returns the undecoded response as text, in which names are readable.
async fn reflect(address: SocketAddr, version: &str, request: ReflectionRequest) -> String {
    let length = request.encoded_len() as u32;
    let frame = [&[0][..], &length.to_be_bytes(), &request.encode_to_vec()].concat();
    let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
    let request = Request::post(path)
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(Body::from(frame)))
        .expect("the request is valid");

    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a URL");
    let response = send_buffered(endpoint.connect_lazy(), request).await.expect("a response");
    let body = to_bytes(Body::new(response.into_body()), usize::MAX).await.expect("a body");
    String::from_utf8_lossy(&body).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_lists_and_describes_its_own_services() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let ports = [
        (process.addresses().scheduler, "pdpb.PD", "GetMembers"),
        (process.addresses().store, "tikvpb.Tikv", "RawGet"),
        (process.etcd_address(), "etcdserverpb.Lease", "LeaseGrant"),
    ];

    for (address, service, method) in ports {
        for version in ["v1", "v1alpha"] {
            let list =
                ReflectionRequest { list_services: Some(String::new()), ..Default::default() };
            let listed = reflect(address, version, list).await;
            for (_, name, _) in ports {
                assert_eq!(listed.contains(name), name == service, "{name} in {listed:?}");
            }

            let describe = ReflectionRequest {
                file_containing_symbol: Some(service.into()),
                ..Default::default()
            };
            assert!(reflect(address, version, describe).await.contains(method), "{service}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn go_opens_the_profile_of_a_busy_process() {
        if !cfg!(target_os = "linux") || Command::new("go").arg("version").output().is_err() {
            return report_skipped("CPU profiles", "they need Linux and Go");
        }

        let env = TestEnv::new();
        let process = env.playground().start();
        let addresses = process.addresses();
        let load = r#"{"action":"load","switch":"on"}"#;
        assert_eq!(http_with_body(addresses.scheduler, "POST", "/page/playground", load).0, 200);

        for address in [addresses.scheduler, addresses.status] {
            for seconds in ["0", "61", "x"] {
                assert_eq!(
                    http(address, "GET", &format!("/debug/pprof/profile?seconds={seconds}")).0,
                    400
                );
            }

            until("a profile names our functions", || {
                let url = format!("http://{address}/debug/pprof/profile?seconds=2");
                let output = Command::new("go")
                    .args(["tool", "pprof", "-top", &url])
                    .env("PPROF_TMPDIR", env.path("profiles"))
                    .output()
                    .expect("Go is installed");
                assert!(output.status.success(), "{output:?}");

                let functions = String::from_utf8_lossy(&output.stdout);
                assert!(!functions.contains("perf_signal_handler"), "{functions}");
                functions.contains("skerry_raftstore::").then_some(())
            });
        }
        process.stop().assert_success();
    }

    #[test]
    fn written_data_shows_as_the_memory_of_memtables() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let addresses = process.addresses();
        ctl(addresses.scheduler, &format!("raw put key {}", "v".repeat(100_000))).assert_success();

        until("the value is in a memtable", || {
            let status: Value =
                serde_json::from_str(&http(addresses.status, "GET", "/status").1).ok()?;
            status["memory"]["components"]["memtables"].as_u64().filter(|bytes| *bytes >= 100_000)
        });
        let (_, metrics) = http(addresses.status, "GET", "/metrics");
        assert!(metrics.contains(r#"skerry_memory_bytes{component="requests"}"#), "{metrics}");
    }
}
