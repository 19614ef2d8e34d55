//! The verdict is the same wherever it is shown, and can be had while a scheduler is out of reach.

use std::net::TcpListener;

use serde_json::Value;
use skerry_tests::chaos::{Cluster, get};
use skerry_tests::client::http;
use skerry_tests::members::Members;
use skerry_tests::process::{Ground, Launch, ctl};
use skerry_tests::wait::until;

use super::{Nodes, until_health};

#[test]
fn a_dead_store_gets_no_leader_and_shows_alike_everywhere() {
    let ground = Ground::new();
    let mut nodes = Nodes::start(&ground, 3, |_, launch| launch);
    nodes.lead_from(1);
    let (at, dead) = (nodes.at, nodes.store_id(3));
    nodes.kill(3);
    until_health(at, false, &format!("store {dead} is not responding"));
    nodes.run(&format!("scheduler add grant-leader {dead}"));
    let parsed =
        |text: &str| serde_json::from_str::<Value>(text).expect("it is JSON")["findings"].take();
    until("all agree", || {
        (parsed(&ctl(at, "--json health").stdout) == parsed(&http(at, "GET", "/page/overview").1))
            .then_some(())
    });
    let metrics = http(at, "GET", "/metrics").1;
    for line in ["skerry_scheduler_healthy 0", r#"skerry_scheduler_health_check{check="stores"} 2"#]
    {
        assert!(metrics.contains(line), "{metrics}");
    }
    for path in ["/operators", "/operators/records"] {
        assert!(!get(at, path).to_string().contains("grant-leader"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_that_reach_the_scheduler_but_not_each_other_are_not_healthy() {
    let cluster = Cluster::start_with_proxies(3, "").await;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        cluster.cut(from, to);
    }
    until_health(cluster.scheduler(), false, "no leader");
    cluster.repair();
    until_health(cluster.scheduler(), true, "healthy");
}

#[test]
fn a_query_passes_over_schedulers_that_hang_or_reach_no_leader() {
    let (ground, other, mut members) = (Ground::new(), Ground::new(), Members::default());
    members.add(&Members::schedulers(&other, 3));
    members.until_whole();
    let leader = members.leader();
    let (left, led_at) = (members.address((leader + 1) % 3), members.address(leader));
    ctl(left, "scheduler members").assert_clean();
    for number in [(leader + 2) % 3, leader] {
        members.take(number).kill();
    }
    ctl(left, "health").assert_failed(&[&format!(
        "{left} is not leader, and cannot reach the last leader, at {led_at}"
    )]);

    let (nodes, hung) = (
        Nodes::start(&ground, 1, |_, launch| launch),
        TcpListener::bind("127.0.0.1:0").expect("a port"),
    );
    let all = format!("{left},{},{}", hung.local_addr().expect("it is bound"), nodes.at);
    Launch::of("ctl").with("--scheduler-addr", all).argument("health").run_to_end().assert_clean();
}
