//! One of three `skerry node` processes is killed or wiped. Recovery must take no more than restarting it with the
//! same command line.

use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{Stopwatch, until};
use skerry_tests::workload::SchedulerLoad;

use crate::is_full_size;

/// Makes the short form notice a lost store sooner.
const QUICK: &str =
    "server.store-heartbeat-interval = '500ms'\nscheduler.store-disconnect-timeout = '3s'";

fn until_healthy(cluster: &Cluster) {
    cluster.wait_until_schedulers_healthy();
    until("there are three stores, each with all regions", || {
        let stores = cluster.ctl("store list").stdout;
        let is_settled = stores.matches(" Up ").count() == 3 && !stores.contains("Offline");
        (is_settled
            && ["health", "ready --replicas 3"]
                .iter()
                .all(|check| cluster.ctl(check).status.success()))
        .then_some(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn three_nodes_recover_from_faults_without_an_operator() {
        let cluster = Cluster::builder().config(if is_full_size() { "" } else { QUICK }).start();
        until_healthy(&cluster);
        let load = SchedulerLoad::start(cluster.address());

        let report = |what: &str, cluster: &Cluster| {
            let healing = Stopwatch::start();
            until_healthy(cluster);
            println!(
                "drill: {what}: healthy after {:.1?}, timestamps paused {:.2?}",
                healing.elapsed(),
                load.wait_for_progress()
            );
        };

        for offset in 0..if is_full_size() { 2 } else { 1 } {
            let victim = |cluster: &Cluster| (cluster.scheduler_leader() + offset) % 3;
            let role = ["leader", "follower"][offset];
            let served = |what: &str| {
                let watch = Stopwatch::start();
                let pause = load.wait_for_progress();
                println!(
                    "drill: {role} {what}: commits after {:.2?}, timestamps paused {pause:.2?}",
                    watch.elapsed()
                );
            };

            let killed = victim(&cluster);
            cluster.store(killed).kill();
            served("killed");
            cluster.store(killed).spawn();
            report("started again", &cluster);

            let wiped = victim(&cluster);
            cluster.store(wiped).wipe();
            cluster.store(wiped).spawn();
            until("its new store runs", || {
                cluster.store(wiped).log().contains("store serves").then_some(())
            });
            report("wiped and replaced", &cluster);
        }

        for store in cluster.stores() {
            store.kill();
        }
        for store in cluster.stores() {
            store.spawn();
        }
        report("all killed", &cluster);

        for number in 0..3 {
            cluster.store(number).stop();
            cluster.store(number).spawn();
            report("rolling restart", &cluster);
        }

        println!("drill: {} commits, none lost", load.finish());
    }
}
