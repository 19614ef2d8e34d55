//! The leader's replica of a large etcd tenant is replaced, while a client of each store writes and reads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_proto::etcd::{QUOTA_BYTES_MAX, TenantId};
use skerry_proto::etcdserverpb::{PutRequest, RangeRequest};
use skerry_proto::pdpb::Region;
use skerry_tests::client::http_with_body;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::wait::{self, Stopwatch, WAIT_TIMEOUT};

use crate::is_full_size;

const NAME: &str = "large";
const VALUE_BYTES: usize = 256 << 10;

/// 6 GiB take as long at this rate as 32 GiB at the default.
const FULL: &str = "snapshot-bytes-per-second = \"19200KiB\"";
/// The clients write more than the log may keep while the snapshot is under way.
const SHORT: &str = "snapshot-bytes-per-second = \"16MiB\"\nlog-gc-count-max = 50";

/// Its value cannot be compressed.
fn pair(number: usize) -> PutRequest {
    let mut rng = Rng::new(number as u64);
    let mut value = vec![0; VALUE_BYTES];
    for word in value.chunks_mut(8) {
        word.copy_from_slice(&rng.next_u64().to_le_bytes());
    }
    PutRequest {
        key: format!("large/{number:08}").into(),
        value: value.into(),
        ..Default::default()
    }
}

fn tenant_region(cluster: &Cluster) -> Region {
    let mut regions = cluster.regions().expect("the scheduler answers").into_iter();
    regions
        .find(|route| route.region.as_ref().and_then(TenantId::from_region).is_some())
        .expect("it has one")
}

fn write_and_read(client: &EtcdTestClient, store: usize, should_continue: impl Fn() -> bool) {
    let pause = Duration::from_millis(if is_full_size() { 2 } else { 50 });
    let mut count = 0;
    let mut longest = Duration::ZERO;

    while should_continue() {
        let key = format!("client/{store}/{}", count % 1_000);
        let value = format!("{count:1024}");
        let watch = Stopwatch::start();
        client.put(&key, &value).expect("no write fails");
        assert_eq!(client.get(&key).expect("no read fails"), Some(value));
        (count, longest) = (count + 1, longest.max(watch.elapsed()));
        wait::sleep_for(pause);
    }

    println!(
        "drill: the client of store {store} wrote and read {count} times, the slowest in {longest:.2?}"
    );
}

mod slow {
    use super::*;

    #[test]
    fn a_replica_of_a_large_tenant_is_replaced_without_a_failed_request() {
        let (bytes, settings, timeout) = if is_full_size() {
            (6 << 30, FULL, Duration::from_secs(1_800))
        } else {
            (40 << 20, SHORT, 3 * WAIT_TIMEOUT)
        };

        let configuration =
            format!("[raftstore]\n{settings}\n[scheduler]\nregion-schedule-limit = 0\n");
        let mut cluster =
            Cluster::builder().separate_processes(1, 3).config(&configuration).start();
        let tenant =
            serde_json::json!({ "name": NAME, "quota_bytes": QUOTA_BYTES_MAX }).to_string();
        assert_eq!(http_with_body(cluster.address(), "POST", "/pd/api/v1/etcd", &tenant).0, 200);

        cluster.add_store().start();
        let clients = [0, 1, 2, 3]
            .map(|store| EtcdTestClient::new(cluster.store(store).etcd_address()).tenant(NAME));

        let values = bytes / VALUE_BYTES;
        for number in 0..values {
            block_on(clients[0].kv().put(pair(number))).expect("the tenant is filled");
        }

        let before = tenant_region(&cluster);
        let id = before.region.unwrap_or_default().id;
        let from = before.leader.unwrap_or_default().store_id;
        let to = cluster.store_id(3);

        cluster.ctl(&format!("operator add transfer-peer {id} {from} {to}")).assert_success();
        let watch = Stopwatch::start();
        let has_moved = AtomicBool::new(false);

        std::thread::scope(|scope| {
            let should_continue =
                || !has_moved.load(Ordering::Relaxed) && watch.elapsed() < timeout;
            for (store, client) in clients.iter().enumerate() {
                scope.spawn(move || write_and_read(client, store, should_continue));
            }
            while should_continue() {
                wait::sleep_for(Duration::from_millis(200));
                let peers = tenant_region(&cluster).region.unwrap_or_default().peers;
                has_moved.store(peers.iter().all(|peer| peer.store_id != from), Ordering::Relaxed);
            }
        });

        assert!(has_moved.into_inner(), "the replica has not moved");
        let memory =
            (0..4).map(|store| cluster.store(store).resident_bytes() >> 20).max().unwrap_or(0);
        println!(
            "drill: {} MiB moved in {:.0?}; the largest process has {memory} MiB",
            bytes >> 20,
            watch.elapsed()
        );

        assert_eq!(
            cluster.store(3).log().matches("snapshot installed").count(),
            1,
            "{}",
            cluster.store(3).log()
        );

        for PutRequest { key, value, .. } in (0..values).step_by(16).map(pair) {
            let found =
                clients[3].range(RangeRequest { key, serializable: true, ..Default::default() });
            assert!(found.expect("the new replica reads").kvs[0].value == value);
        }
        cluster.stop();
    }
}
