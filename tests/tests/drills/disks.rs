//! A disk that hangs for so long that its store exits.

use std::time::Duration;

use skerry_tests::cluster::Cluster;
use skerry_tests::report_measurement;
use skerry_tests::wait::{Stopwatch, sleep_for, until_within};
use skerry_tests::workload::{RequestMode, Workload};

use crate::is_full_size;

/// Three times the default of `hang-exit-timeout`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(180);

mod slow {
    use super::*;

    #[test]
    fn a_store_whose_disk_hangs_loses_leadership_and_exits() {
        // A minute at full size, less in the smoke test.
        let soon = if is_full_size() { "" } else { "[raftstore]\nhang-exit-timeout = '10s'\n" };
        let Some(cluster) =
            Cluster::builder().separate_processes(1, 3).config(soon).slow_disks().try_start()
        else {
            return;
        };

        let writer = Workload::builder(cluster.address())
            .writers(1)
            .requests(RequestMode::WithoutRetries { timeout: Duration::from_secs(3) })
            .start();
        writer.wait_for_writes(1);

        let leader = cluster.leader();
        writer.reset_measurements();
        let watch = Stopwatch::start();
        cluster.store(leader).slow_disk().hang_syncs();
        sleep_for(Duration::from_secs(1));
        report_measurement(
            "pause of writes when the leader's disk hangs",
            &writer.longest_pause(),
            "goal: at most 5 s",
        );
        if is_full_size() {
            // Otherwise the exit alone, a minute later, could have caused the election.
            assert!(
                cluster.store(leader).take_exit().is_none(),
                "writes resumed only after the exit"
            );
        }

        let output =
            until_within(EXIT_TIMEOUT, "the process exits", || cluster.store(leader).take_exit());
        output.assert_failed(&["hang-exit-timeout"]);
        report_measurement(
            "time until a store with a hanging disk exits",
            &watch.elapsed(),
            "goal: at most 90 s",
        );

        cluster.store(leader).slow_disk().set_sync_delay(Duration::ZERO);
        cluster.store(leader).start();
        cluster.wait_until_replicated(3);
        println!("drill: {} writes by one client, none lost", writer.finish());
        cluster.stop();
    }
}
