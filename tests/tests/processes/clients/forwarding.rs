//! Request forwarding serves TiKV's clients while they cannot reach a leader. `security/forwarding.rs` tests its access
//! rules.

use std::process::Command;

use serde_json::Value;
use skerry_client::Error;
use skerry_client_core::Transport as _;
use skerry_client_core::grpc::{GrpcOptions, GrpcTransport, SchedulerClient};
use skerry_proto::kvrpcpb::RawGetRequest;
use skerry_tests::client::http;
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::wait::{until, until_async};
use skerry_tests::{go, report_skipped, snippets};

use super::java;

fn forwarded(store: &Process) -> bool {
    let (_, page) = http(store.addresses().status, "GET", "/metrics");
    let series = "skerry_forwarded_calls_total{result=\"ok\"} ";
    page.lines().find_map(|line| line.strip_prefix(series)).expect("a counter") != "0"
}

/// Calls `client` with the addresses of the scheduler, and of the store that leads its keys.
fn serve_around_the_leader(client: impl Fn(&str, &str)) {
    let env = TestEnv::new();
    let scheduler = env.scheduler().start();
    let at = scheduler.addresses().scheduler;
    let stores = ["a", "b", "c"].map(|name| env.named_server(at, name).start());
    ctl(at, "config set leader-schedule-limit 0").assert_success();

    let get = |path: &str| {
        serde_json::from_str::<Value>(&http(at, "GET", &format!("/pd/api/v1/{path}")).1).ok()
    };

    // After an election the client needs no forwarding, and runs again.
    until("a call is forwarded", || {
        let region = get("region/key/a")?;
        let voters = region["peers"].as_array()?.iter().filter(|peer| peer["role_name"] == "Voter");
        (voters.count() == 3 && region["end_key"] != "").then_some(())?;

        let store = get(&format!("store/{}", region["leader"]["store_id"]))?;
        client(&at.to_string(), store["store"]["address"].as_str()?);
        stores.iter().any(forwarded).then_some(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn java_is_served_without_the_leading_store() {
        let Some(java) = java::installed() else { return };
        serve_around_the_leader(|scheduler, store| {
            java::session(&java, &[scheduler, "1", store]);
        });
    }

    #[test]
    fn go_is_served_without_the_leading_store() {
        let program = match go::build_client() {
            Ok(program) => program,
            Err(reason) => return report_skipped("the Go client", &reason),
        };
        serve_around_the_leader(|scheduler, store| {
            snippets::checked_output(
                Command::new(&program).arg(scheduler).env("UNREACHABLE", store),
            );
        });
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_follows_a_proxy_and_a_store_that_move_and_retries_if_the_store_is_removed() {
        let env = TestEnv::new();
        let config = env.write_file("one.toml", "[scheduler]\nreplicas-max = 1\n");
        let scheduler = env.scheduler().flag("--config", config).start();
        let at = scheduler.addresses().scheduler;
        let running = ["a", "b"].map(|name| env.named_server(at, name).start());
        let client = SchedulerClient::connect_with(&[at.to_string()], Default::default())
            .await
            .expect("a scheduler");
        let transport = GrpcTransport::new(client.into(), GrpcOptions::UNARY);
        let stores: Vec<_> = transport.stores().await.expect("a list").into_iter().collect();
        let forward = || transport.forward(stores[0], stores[1], RawGetRequest::default().into());
        until_async("the store responds", async || forward().await.ok()).await;

        drop(running);
        let _moved = ["a", "b"].map(|name| env.named_server(at, name).start());
        until_async("both are found on their new ports", async || forward().await.ok()).await;

        // With any other error a node would give up its request, and keep the route that leads there.
        ctl(at, &format!("store offline {}", stores[1].get())).assert_success();
        let refusal =
            async || forward().await.err().filter(|error| error.to_string().contains("no store"));
        let error = until_async("the proxy refuses", refusal).await;
        assert!(matches!(error, Error::Busy(_)), "{error:?}");
    }
}
