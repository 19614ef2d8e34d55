//! Planned restarts, as in an upgrade.

use std::time::Duration;

use skerry_tests::cluster::Cluster;
use skerry_tests::report_measurement;
use skerry_tests::wait::sleep_for;
use skerry_tests::workload::Workload;

use crate::is_full_size;

/// A store that has just started can neither lead nor vote for about a second.
const BETWEEN_STORES: Duration = Duration::from_secs(3);

mod slow {
    use super::*;

    #[test]
    fn stores_are_stopped_and_started_in_turn_and_no_client_notices() {
        let cluster = Cluster::builder().separate_processes(1, 3).start();
        let writers = Workload::builder(cluster.address()).value_size(1_000).start();
        sleep_for(BETWEEN_STORES);

        writers.reset_measurements();
        let rounds = if is_full_size() { 10 } else { 1 };
        for _ in 0..rounds {
            for store in 0..3 {
                cluster.store(store).stop();
                cluster.store(store).start();
                cluster.wait_until_replicated(3);
                sleep_for(BETWEEN_STORES);
            }
        }

        report_measurement(
            "p99.9 of writes during rolling restarts",
            &writers.latency(0.999),
            "goal: at most 200 ms",
        );
        report_measurement(
            "longest write during rolling restarts",
            &writers.latency(1.0),
            "goal: at most 1 s",
        );

        writers.finish();
        cluster.stop();
    }
}
