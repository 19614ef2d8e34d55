//! The scheduler stays down while stores restart and connections break.

use std::time::Duration;

use skerry_proto::kvrpcpb::GetRequest;
use skerry_proto::types::Ts;
use skerry_tests::client::{ApiVersion, RegionLeader};
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::block_on;
use skerry_tests::report_measurement;
use skerry_tests::wait::{WAIT_TIMEOUT, sleep_for};
use skerry_tests::workload::{RequestMode, Workload};

const GOAL: &str = "goal: at most 3 s";
/// A restarted store has to hear from its leaders before the next one stops.
const BETWEEN_STORES: Duration = Duration::from_secs(3);
/// Long enough for connections to time out at both ends.
const SILENCE: Duration = Duration::from_secs(6);

mod slow {
    use super::*;

    #[test]
    fn writes_survive_restarts_and_partitions_without_a_scheduler() {
        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        let writer = Workload::builder(cluster.address())
            .writers(1)
            .requests(RequestMode::WithoutRetries { timeout: Duration::from_secs(3) })
            .start();
        writer.wait_for_writes(1);

        cluster.scheduler(0).kill();
        for store in 0..3 {
            writer.reset_measurements();
            cluster.store(store).kill();
            cluster.store(store).start();
            sleep_for(BETWEEN_STORES);
            let what = format!("pause of writes while store {store} restarts without a scheduler");
            report_measurement(&what, &writer.longest_pause(), GOAL);
        }

        for store in 0..3 {
            cluster.isolate(store);
        }
        sleep_for(SILENCE);
        cluster.heal_partitions();
        writer.reset_measurements();
        report_measurement(
            "pause of writes after a partition without a scheduler",
            &writer.longest_pause(),
            GOAL,
        );

        println!("drill: {} writes by one client, none lost", writer.finish());
        cluster.stop();
    }

    #[test]
    fn a_store_that_is_cut_off_redirects_a_read_that_waits_for_the_scheduler() {
        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        let leader_number = cluster.leader();
        let RegionLeader { mut store, context } =
            block_on(RegionLeader::for_key(cluster.address(), b"key", ApiVersion::V1))
                .expect("a leader");
        // The store must ask the scheduler whether it has issued a timestamp that is an hour ahead.
        let version = cluster.timestamp() + Ts::compose(3_600_000, 0).get();

        cluster.scheduler(0).kill();
        cluster.isolate(leader_number);

        let request =
            GetRequest { context: Some(context), key: "key".into(), version, ..Default::default() };
        let response =
            block_on(async { tokio::time::timeout(WAIT_TIMEOUT / 2, store.kv_get(request)).await })
                .expect("the store does not wait for the request's deadline")
                .expect("a response");
        assert!(response.into_inner().region_error.is_some());
    }
}
