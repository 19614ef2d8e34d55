//! Skerry's own client against real processes that die.

use skerry_client::{Client, Error, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::SchedulerClient;
use skerry_kv::embedded::Db;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::TestEnv;
use skerry_tests::wait::{Stopwatch, WAIT_TIMEOUT};
use tikv_client::{Config, TransactionClient};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_survive_a_lost_leader_and_raw_pairs_also_a_lost_scheduler() {
    let cluster = Cluster::builder().separate_processes(1, 3).start();
    let address = cluster.address().to_string();
    let watch = Stopwatch::start();
    let client = Client::connect(&address).await.expect("a cluster");
    println!("skerry-client opens in {:?}", watch.elapsed());
    let client = client.with_options(Options::default().with_timeout(WAIT_TIMEOUT));
    let mut txn = client.begin().await.expect("a timestamp");
    assert_eq!(txn.get_for_update("low").await, Ok(None));
    let leader = cluster.leader();
    cluster.store(leader).kill();
    txn.put_many([(&b"low"[..], "1"), (&[0xFF; 12], "2")]).expect("valid keys");
    txn.commit().await.expect("the lock was replicated");
    cluster.store(leader).start();
    cluster.wait_until_replicated(3);

    let config = Config::default().with_timeout(WAIT_TIMEOUT);
    let watch = Stopwatch::start();
    let other = TransactionClient::new_with_config(vec![address], config).await.expect("a cluster");
    println!("tikv-client opens in {:?}", watch.elapsed());
    let mut seen = other.begin_optimistic().await.expect("a timestamp");
    assert_eq!(seen.get("low".to_string()).await.expect("a read"), Some(b"1".to_vec()));
    seen.rollback().await.expect("it wrote nothing");

    client.raw().put("k", "v").await.expect("a put");
    let leader = cluster.leader();
    cluster.scheduler(0).kill();
    cluster.store(leader).kill();
    assert_eq!(client.raw().get("k").await, Ok(Some(b"v".to_vec())));
}

mod slow {
    use super::*;

    #[test]
    fn a_connected_database_takes_large_transactions_and_knows_when_a_write_was_not_sent() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let address = process.addresses().scheduler.to_string();
        let db = Db::connect(&address).expect("a cluster");
        // More than a message, an entry of the log, or a response may have.
        db.transaction(|txn| txn.put_many((1..=80).map(|key| ([key], vec![key; 1 << 20]))))
            .expect("a commit");
        let txn = db.begin().expect("a timestamp");
        let barrier = db.keep(&txn, WAIT_TIMEOUT).expect("it has just begun");
        assert!(txn.iter(..).map(|pair| pair.expect("a pair").1[0]).eq(1..=80));
        assert!(matches!(db.raw().put("k", vec![0; 40 << 20]), Err(Error::Invalid(_))));
        drop(barrier);

        let unused = Db::connect(&address).expect("a cluster");
        unused
            .as_async()
            .region_cache()
            .insert(db.as_async().region_cache().find(b"k").expect("it is cached"));
        process.kill();
        let refused = unused.with_deadline(std::time::Duration::from_secs(2)).raw().put("k", "v");
        assert!(matches!(refused, Err(Error::Busy(_))), "{refused:?}");
        assert!(matches!(Db::connect(&address), Err(Error::Open(_))));
    }

    #[tokio::test]
    async fn calls_to_the_scheduler_can_be_repeated() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let addresses = [process.addresses().scheduler.to_string()];
        let scheduler =
            SchedulerClient::connect_with(&addresses, Default::default()).await.expect("it serves");

        let store = scheduler.stores().await.expect("it serves").remove(0);
        let region = scheduler.region(b"a").await.expect("it serves").region.expect("a region");
        let ts = scheduler.timestamp().await.expect("a timestamp").get();

        let mut ids = Vec::new();
        for _ in 0..2 {
            assert!(!scheduler.bootstrap(store.clone(), region.clone()).await.expect("a response"));
            scheduler.put_store(store.clone()).await.expect("it is the same store");
            assert!(scheduler.set_barrier("twice", ts, 60).await.expect("it is set") <= ts);
            ids.extend(scheduler.allocate_ids(2).await.expect("new ids"));
        }

        assert!(ids.is_sorted_by(|one, next| one < next), "{ids:?}");
        assert_eq!(scheduler.stores().await.expect("it serves").len(), 1);

        process.stop().assert_success();
    }
}
