//! The health verdict is the same wherever it is shown, and is available while a scheduler is unreachable.

use std::net::TcpListener;

use serde_json::Value;
use skerry_tests::client::http;
use skerry_tests::cluster::{Cluster, get_pd_json};
use skerry_tests::process::{Launcher, ctl};
use skerry_tests::wait::until;

use super::{builder, start_paused, until_health};

mod slow {
    use super::*;

    #[test]
    fn a_dead_store_gets_no_leader_and_all_health_views_agree() {
        let cluster = start_paused(builder(3).build());
        cluster.transfer_all_leaders(0);
        let at = cluster.address();
        let dead = cluster.store_id(2);

        cluster.store(2).kill();
        until_health(at, false, &format!("store {dead} is not responding"));

        cluster.ctl_ok(&format!("scheduler add grant-leader {dead}"));

        let parsed = |text: &str| {
            serde_json::from_str::<Value>(text).expect("it is JSON")["findings"].take()
        };
        until("all agree", || {
            (parsed(&ctl(at, "--json health").stdout)
                == parsed(&http(at, "GET", "/page/overview").1))
            .then_some(())
        });
        let metrics = http(at, "GET", "/metrics").1;
        for line in
            ["skerry_scheduler_healthy 0", r#"skerry_scheduler_health_check{check="stores"} 2"#]
        {
            assert!(metrics.contains(line), "{metrics}");
        }

        for path in ["/operators", "/operators/records"] {
            assert!(!get_pd_json(at, path).to_string().contains("grant-leader"));
        }
    }

    #[test]
    fn stores_that_reach_the_scheduler_but_not_each_other_are_not_healthy() {
        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            cluster.block_link(from, to);
        }
        until_health(cluster.address(), false, "no leader");
        cluster.heal_partitions();
        until_health(cluster.address(), true, "healthy");
    }

    #[test]
    fn ctl_skips_schedulers_that_hang_or_reach_no_leader() {
        let cluster = Cluster::builder().separate_processes(3, 0).start();
        let leader = cluster.scheduler_leader();
        let left = cluster.scheduler((leader + 1) % 3).scheduler_address();
        let led_at = cluster.scheduler(leader).scheduler_address();
        ctl(left, "scheduler members").assert_success();
        for number in [(leader + 2) % 3, leader] {
            cluster.scheduler(number).kill();
        }
        ctl(left, "health").assert_failed(&[&format!(
            "{left} is not leader, and cannot reach the last leader, at {led_at}"
        )]);

        let other = start_paused(builder(1).build());
        let hung = TcpListener::bind("127.0.0.1:0").expect("a port");
        let all = format!("{left},{},{}", hung.local_addr().expect("it is bound"), other.address());
        Launcher::new("ctl")
            .flag("--scheduler-addr", all)
            .arg("health")
            .run_to_end()
            .assert_success();
    }
}
