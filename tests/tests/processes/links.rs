//! Clusters on delayed, thin, lossy and broken links: no acknowledged write is lost, and leaders leave a bad node.

use skerry_tests::client::http;
use skerry_tests::cluster::Cluster;
use skerry_tests::link_shape::LinkShape;
use skerry_tests::wait::until;
use skerry_tests::workload::{KeyPattern, Ledger, Workload};

/// Logs are truncated without waiting for followers, so a store that was away needs a snapshot.
const SHORT_LOGS: &str = "[raftstore]\nlog-gc-count-max = 100\n";
const LARGE_VALUE_BYTES: usize = 1 << 20;

/// Starts writers of small values. No key is written twice, so no later write hides a loss.
fn small_writes(cluster: &Cluster, ledger: &Ledger) -> Workload {
    let builder = Workload::builder(cluster.address()).keys(KeyPattern::PerWriter(u64::MAX));
    builder.pause_ms(100).ledger(ledger).allow_failures().start()
}

/// Checks the writes at every replica, not only at the leaders.
fn assert_all_stores_have(cluster: &Cluster, ledger: &Ledger) {
    for store in 0..3 {
        until("the store has every write", || ledger.verify_at_store(cluster, store));
    }
    cluster.assert_alive();
}

/// Returns a cluster whose store 0 leads, and whose store 2 is down and will need a snapshot.
fn with_a_store_behind(ledger: &Ledger) -> Cluster {
    let cluster = Cluster::builder().separate_processes(1, 3).proxies().config(SHORT_LOGS).start();
    cluster.transfer_all_leaders(0);
    cluster.store(2).kill();
    ledger.write(cluster.address(), 0..400, 4_000);
    cluster
}

fn wait_for_snapshot(cluster: &Cluster) {
    until("a snapshot arrives", || {
        cluster.store(2).log().contains("snapshot installed").then_some(())
    });
}

/// Sends small writes, large writes and a snapshot over links of this shape, and then kills the leader.
fn assert_no_write_is_lost(shape: LinkShape) {
    let ledger = Ledger::default();
    let cluster = with_a_store_behind(&ledger);
    cluster.shape_all_links(shape);
    let small = small_writes(&cluster, &ledger);
    let large = Workload::builder(cluster.address())
        .writers(1)
        .value_size(LARGE_VALUE_BYTES)
        .pause_ms(2_000)
        .ledger(&ledger)
        .allow_failures()
        .start();
    small.wait_for_writes(20);

    cluster.store(2).start();
    wait_for_snapshot(&cluster);
    large.wait_for_writes(1);

    // From here on, every write needs the store that got the snapshot.
    cluster.store(0).kill();
    small.wait_for_writes(10);
    large.stop();
    small.finish();

    cluster.store(0).start();
    assert_all_stores_have(&cluster, &ledger);
}

/// Waits until the leading scheduler's response at `path` contains `text`.
#[track_caller]
fn until_reported(cluster: &Cluster, path: &str, text: &str) {
    until(text, || {
        // A follower serves its own metrics, not the cluster's.
        let leader = cluster.scheduler(cluster.scheduler_leader()).scheduler_address();
        http(leader, "GET", path).1.contains(text).then_some(())
    });
}

/// Waits until the leaders of the schedulers and of all regions are on these nodes.
#[track_caller]
fn until_all_leaders_on(cluster: &Cluster, nodes: &[usize]) {
    let stores: Vec<u64> = nodes.iter().map(|node| cluster.store_id(*node)).collect();
    until("the leaders have moved", || {
        let regions = cluster.regions().ok().filter(|regions| !regions.is_empty())?;
        let mut leaders = regions.iter().map(|region| region.leader.unwrap_or_default());
        let have_moved = leaders.all(|leader| stores.contains(&leader.store_id));
        (have_moved && nodes.contains(&cluster.scheduler_leader())).then_some(())
    });
}

#[test]
fn stores_report_the_delay_of_their_link() {
    let config = "server.store-heartbeat-interval = \"200ms\"";
    let cluster = Cluster::builder().separate_processes(1, 3).proxies().config(config).build();
    cluster.shape_all_links(LinkShape::default().round_trip_ms(20));
    cluster.start();

    let seconds = until("a round trip is reported", || {
        let (_, metrics) = http(cluster.address(), "GET", "/metrics");
        let name = "skerry_scheduler_store_round_trip_seconds";
        let line = metrics.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    });
    assert!(seconds >= 0.02, "{seconds}");
}

mod slow {
    use super::*;

    #[test]
    fn no_write_is_lost_on_delayed_links() {
        assert_no_write_is_lost(LinkShape::default().round_trip_ms(200));
    }

    #[test]
    fn no_write_is_lost_on_thin_links() {
        assert_no_write_is_lost(LinkShape::default().round_trip_ms(30).megabits_per_second(20));
    }

    #[test]
    fn no_write_is_lost_on_lossy_links() {
        assert_no_write_is_lost(LinkShape::default().round_trip_ms(10).loss_percent(5));
    }

    #[test]
    fn no_write_is_lost_while_links_break() {
        let ledger = Ledger::default();
        let cluster = with_a_store_behind(&ledger);
        cluster.shape_all_links(LinkShape::default().round_trip_ms(30).megabits_per_second(50));
        let small = small_writes(&cluster, &ledger);
        small.wait_for_writes(20);

        // The leader loses the returning store, first in one direction and then in both.
        cluster.store(2).start();
        for (number, from, to) in [(400, 0, 2), (401, 2, 0)] {
            cluster.block_link(from, to);
            ledger.write(cluster.address(), number..number + 1, LARGE_VALUE_BYTES);
            small.wait_for_writes(20);
        }

        // Now its successor can commit nothing before that store has caught up.
        cluster.isolate(0);
        wait_for_snapshot(&cluster);
        small.wait_for_writes(20);

        cluster.heal_partitions();
        small.finish();
        assert_all_stores_have(&cluster, &ledger);
    }

    #[test]
    fn a_node_with_a_slow_network_is_named_and_loses_its_leaders() {
        let cluster = Cluster::builder().proxies().start();
        let slow = cluster.scheduler_leader();
        let id = cluster.store_id(slow);
        cluster.transfer_all_leaders(slow);
        cluster.ctl_ok("scheduler pause evict-slow-store 0");
        let writes = small_writes(&cluster, &Ledger::default());

        cluster.shape_links_of(slow, LinkShape::default().round_trip_ms(150));
        until_all_leaders_on(&cluster, &[(slow + 1) % 3, (slow + 2) % 3]);

        // The new scheduler leader knows the fault before it has confirmed it itself.
        let leader = cluster.scheduler(cluster.scheduler_leader()).scheduler_address();
        let (_, verdict) = http(leader, "GET", "/pd/api/v1/verdict");
        assert!(verdict.contains(&format!("The network of store {id} is")), "{verdict}");

        until_reported(
            &cluster,
            "/pd/api/v1/verdict",
            &format!("The network of store {id} is slow"),
        );
        until_reported(&cluster, "/metrics", &format!("store_bad_network{{store=\"{id}\"}} 1"));
        until_reported(&cluster, "/page/overview", r#""fault":"slow""#);
        writes.finish();
    }

    #[test]
    fn leaders_leave_both_ends_of_a_broken_link() {
        let cluster = Cluster::builder().proxies().start();
        let leader = cluster.scheduler_leader();
        let other = (leader + 1) % 3;
        let writes = small_writes(&cluster, &Ledger::default());

        cluster.block_link(leader, other);
        cluster.block_link(other, leader);
        until_all_leaders_on(&cluster, &[(leader + 2) % 3]);
        until_reported(&cluster, "/pd/api/v1/verdict", "The link between store");
        until_reported(&cluster, "/metrics", r#"fault="broken""#);

        // Every replica hears from its leader again.
        let resolved_ts = || {
            let (_, body) = http(cluster.address(), "GET", "/pd/api/v1/min-resolved-ts");
            serde_json::from_str::<serde_json::Value>(&body).ok()?["min_resolved_ts"].as_u64()
        };
        let before = until("a timestamp is resolved", || resolved_ts().filter(|ts| *ts > 0));
        until("the resolved timestamp advances", || resolved_ts().filter(|ts| *ts > before));
        writes.wait_for_writes(10);
        writes.finish();
    }
}
