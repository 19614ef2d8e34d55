//! Drill: disks fill up. No process dies, every request is answered, and writes resume after data is deleted.
//!
//! Three stores have small disks of their own, one of them smaller than the others, and clients write until they are
//! refused: the smallest disk falls behind, and the next stops them. In `make test-all` the disks have a few hundred
//! megabytes; `DRILL_DISK_MIB=700` sets their size, `DRILL_ROUNDS=5` how often they are filled and emptied.
//!
//! In the other drills, another program uses up the space. One full disk out of three must not stop any client.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_client::Client;
use skerry_proto::kvrpcpb::UnsafeDestroyRangeRequest;
use skerry_proto::metapb::Peer;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::types::KeyspaceId;
use skerry_tests::client::{RequestError, Router};
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait::{self, Stopwatch};
use skerry_tests::workload::{AttemptedWrite, Ledger};
use skerry_tests::{number_from_environment, report_measurement, report_skipped};

/// The default size of the largest disk.
const DISK_MIB: u64 = 320;
/// Clients that write at the same time.
const WRITERS: u64 = 4;
const VALUE_BYTES: usize = 64 << 10;
/// Refusals in a row after which a client believes that the disk is full: old logs are still being cleared.
const REFUSALS: u32 = 16;
/// The pause after a refusal.
const PAUSE: Duration = Duration::from_millis(200);
/// Compactions have to run before deleted data frees space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    Done,
    /// A disk is full.
    Refused,
}

/// Repeats a write until it is acknowledged, or refused because a disk is full.
fn send(router: &mut Router, ledger: &Ledger, write: &AttemptedWrite) -> Written {
    wait::until_ok("a write is answered", || match write.send(router) {
        Ok(()) => {
            ledger.acknowledge(write);
            Ok(Written::Done)
        }
        Err(RequestError::Region(error)) if error.disk_full.is_some() => Ok(Written::Refused),
        Err(failure) => Err(failure),
    })
}

/// Begins a put of a new key, anywhere among those of its writer.
fn new_put(ledger: &Ledger, writer: u64) -> AttemptedWrite {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let position = splitmix64(NEXT.fetch_add(1, Ordering::Relaxed));
    ledger.begin_put(vec![Bytes::from(format!("{writer}{position:016x}"))], VALUE_BYTES)
}

/// Clients write until each is refused again and again.
fn fill(cluster: &Cluster, ledger: &Ledger) {
    let write_until_full = |writer| {
        let mut router = Router::new(cluster.address(), wait::WAIT_TIMEOUT);
        let mut refusals = 0;
        while refusals < REFUSALS {
            if send(&mut router, ledger, &new_put(ledger, writer)) == Written::Done {
                refusals = 0;
            } else {
                refusals += 1;
                wait::sleep_for(PAUSE);
            }
        }
    };

    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || write_until_full(writer));
        }
    });
    cluster.assert_alive();
}

/// Clients write until `health` reports refusals. A store may still be clearing old logs when they first give up,
/// and then rightly has space again.
fn fill_until_reported(cluster: &Cluster, ledger: &Ledger) {
    fill(cluster, ledger);
    wait::until_ok("a full disk is reported", || {
        let health = cluster.ctl("health");
        if health.stdout.contains("refuse") && !health.status.success() {
            return Ok(());
        }
        fill(cluster, ledger);
        Err(health.stdout)
    });
}

/// Deletes every fourth pair, so that no table loses all that it has, and waits until a put succeeds again.
fn free_space(cluster: &Cluster, ledger: &Ledger) {
    let mut router = Router::new(cluster.address(), wait::WAIT_TIMEOUT);
    for key in ledger.acknowledged_keys().into_iter().step_by(4) {
        let deleted = send(&mut router, ledger, &ledger.begin_delete(key));
        assert_eq!(deleted, Written::Done, "a delete is refused");
    }
    cluster.assert_alive();

    let watch = Stopwatch::start();
    let put = new_put(ledger, 0);
    wait::until_within(SPACE_TIMEOUT, "there is space again", || {
        wait::sleep_for(PAUSE);
        (send(&mut router, ledger, &put) == Written::Done).then_some(())
    });
    report_measurement(
        "time until deletes free a full disk",
        &watch.elapsed(),
        "goal: at most 60 s",
    );
}

/// Starts three nodes on small disks. Also returns the number of the node that leads all regions and the schedulers.
fn nodes_with_one_leader() -> Option<(Cluster, usize)> {
    if !skerry_tests::root::enter_root_namespaces() {
        return None;
    }
    let short_logs = "[raftstore]\nlog-gc-count-max = 100\n";
    let cluster = Cluster::builder().config(short_logs).small_disks(&[200; 3]).try_start()?;
    let leader = cluster.scheduler_leader();
    assert_all_apis_write(&cluster, leader);
    cluster.wait_until_replicated(3);
    cluster.transfer_all_leaders(leader);
    cluster.ctl_ok("scheduler pause all 0");
    Some((cluster, leader))
}

/// Writes a raw and a transactional key, and then over the HTTP and etcd ports of `node`.
fn assert_all_apis_write(cluster: &Cluster, node: usize) {
    for words in ["raw put apple red", "txn put alice 70 bob 30"] {
        wait::until(words, || cluster.ctl(words).status.success().then_some(()));
    }

    let node = cluster.store(node);
    wait::until("HTTP takes a write", || {
        let response = block_on(async {
            HttpConnection::open_plaintext(node.scheduler_address())
                .await
                .request("PUT /kv/txn/carol", b"5")
                .await
        });
        (response.ok()?.status == 204).then_some(())
    });

    let etcd = EtcdTestClient::new(node.etcd_address());
    wait::until("etcd takes a write, and a watch sees it", || {
        let mut watch = etcd.watch("pear").ok()?;
        etcd.put("pear", "green").ok()?;
        next_response(&mut watch).ok()?.events.pop()
    });
}

fn until_health_says(cluster: &Cluster, text: &str) -> String {
    wait::until_ok(text, || {
        let health = cluster.ctl("health").stdout;
        if health.contains(text) { Ok(health) } else { Err(health) }
    })
}

/// Another program, not a client, takes all the free space, and the stores are killed.
#[test]
fn a_store_and_a_scheduler_start_on_disks_without_a_free_byte() {
    if !skerry_tests::root::enter_root_namespaces() {
        return;
    }

    let env = TestEnv::new();
    let disks =
        ["scheduler-disk", "store-disk"].map(|name| SmallDisk::mount(env.path(name), "96m"));
    let [Some(first), Some(second)] = disks else {
        report_skipped("starts on full disks", "mounting is not allowed");
        return;
    };

    let scheduler = env.scheduler().flag("--data-dir", first.path().join("data"));
    let running = scheduler.start();
    let address = running.addresses().scheduler;
    let store = env.server(address).flag("--data-dir", second.path().join("data"));
    let served = store.start();

    let reserves = [&first, &second].map(|disk| disk.path().join("data/reserve"));
    wait::until("both keep a reserve", || {
        reserves.iter().all(|reserve| reserve.exists()).then_some(())
    });
    ctl(address, "raw put apple red").assert_success();

    running.kill();
    served.kill();
    let others = [first.fill(), second.fill()];

    let running = scheduler.start();
    let served = store.start();
    assert_eq!(ctl(address, "raw get apple").stdout, "red");
    ctl(address, "tso").assert_success();
    ctl(address, "raw put pear green").assert_failed(&["out of disk space"]);
    ctl(address, "raw delete apple").assert_success();

    // Once the space is freed, the reserves are created again.
    for other in others.iter() {
        std::fs::remove_file(other).expect("it is there");
    }
    wait::until("both keep a reserve again", || {
        reserves.iter().all(|reserve| reserve.exists()).then_some(())
    });
    wait::until("there is space", || {
        ctl(address, "raw put pear green").status.success().then_some(())
    });

    served.stop().assert_success();
    running.stop().assert_success();
}

mod slow {
    use super::*;

    #[test]
    fn clients_fill_three_disks_and_no_store_exits() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let large = number_from_environment("DRILL_DISK_MIB").unwrap_or(DISK_MIB);
        let rounds = number_from_environment("DRILL_ROUNDS").unwrap_or(1);
        let builder =
            Cluster::builder().separate_processes(1, 3).small_disks(&[large, large * 3 / 4, large]);
        let Some(cluster) = builder.try_start() else { return };
        wait::until("the cluster is healthy", || {
            cluster.ctl("health").status.success().then_some(())
        });

        let ledger = Ledger::default();
        for _ in 0..rounds {
            fill_until_reported(&cluster, &ledger);
            let pairs = ledger.acknowledged_keys().len();
            assert!(
                pairs as u64 * VALUE_BYTES as u64 > large << 17,
                "full after only {pairs} pairs"
            );
            ledger.assert_no_lost_writes(cluster.address());
            free_space(&cluster, &ledger);
        }

        fill(&cluster, &ledger);
        for store in cluster.stores() {
            store.kill();
        }
        for store in cluster.stores() {
            store.start();
        }
        ledger.assert_no_lost_writes(cluster.address());
        free_space(&cluster, &ledger);

        // The smallest disk is still full of data whose deletion it has missed. It must recover without help.
        let mut router = Router::new(cluster.address(), wait::WAIT_TIMEOUT);
        for key in ledger.acknowledged_keys().into_iter().skip(10) {
            assert_eq!(send(&mut router, &ledger, &ledger.begin_delete(key)), Written::Done);
        }
        wait::until_within(SPACE_TIMEOUT, "the smallest store has caught up", || {
            wait::sleep_for(PAUSE);
            ledger.verify_at_store(&cluster, 1)
        });
        cluster.assert_alive();
    }

    #[test]
    fn one_full_disk_of_three_stops_no_write_and_its_store_catches_up() {
        let Some((cluster, full)) = nodes_with_one_leader() else { return };
        let full_id = cluster.store_id(full);
        let filler = cluster.store(full).small_disk().fill_leaving(10);
        let health = until_health_says(&cluster, "has a full disk");
        assert!(!health.contains("refuse"), "{health}");
        wait::until("its leaders have moved", || {
            let regions = cluster.regions().ok()?;
            let has_moved =
                |leader: Option<Peer>| leader.is_some_and(|peer| peer.store_id != full_id);
            regions.iter().all(|region| has_moved(region.leader)).then_some(())
        });

        // More than the free space of that disk.
        let before = cluster.store(full).disk_bytes();
        let ledger = Ledger::default();
        ledger.write(cluster.address(), 0..400, VALUE_BYTES);
        assert_all_apis_write(&cluster, full);
        let growth = cluster.store(full).disk_bytes().saturating_sub(before);
        assert!(growth < 4 << 20, "the full store has grown by {growth} bytes");

        // It applies the writes that it has missed after the destruction, so it has the leader delete them.
        cluster.ctl("raw put y1 missed");
        assert!(cluster.ctl("raw get y1").stdout.contains("missed"));
        let mut store =
            TikvClient::new(EtcdTestClient::new(cluster.store(full).addresses().store).channel());
        let destroy =
            UnsafeDestroyRangeRequest { context: None, start_key: "y".into(), end_key: "z".into() };
        let error = block_on(store.unsafe_destroy_range(destroy)).unwrap().into_inner().error;
        assert_eq!(error, "");
        assert!(!cluster.ctl("raw get y1").stdout.contains("missed"));

        std::fs::remove_file(filler).expect("it is there");
        wait::until("it has caught up", || ledger.verify_at_store(&cluster, full));
        cluster.wait_until_replicated(3);
        cluster.assert_alive();
    }

    #[test]
    fn a_full_and_a_dead_store_of_three_refuse_new_data_and_take_deletes() {
        let Some((cluster, full)) = nodes_with_one_leader() else { return };
        cluster.store(full).small_disk().fill_leaving(15);
        until_health_says(&cluster, "has a full disk");
        assert_all_apis_write(&cluster, full);

        let dead = (full + 1) % 3;
        let reason = format!(
            "out of disk space on store {}, and no response from store {}",
            cluster.store_id(full),
            cluster.store_id(dead)
        );
        cluster.store(dead).kill();
        until_health_says(&cluster, "regions refuse new data");
        wait::until_ok("a put is refused", || {
            let error = cluster.ctl("raw put apple green").stderr;
            if error.contains(&reason) { Ok(()) } else { Err(error) }
        });
        cluster.ctl_ok("raw delete apple");
        cluster.ctl_ok("txn delete alice");

        cluster.store(dead).start();
        assert_all_apis_write(&cluster, full);
    }

    /// The node restarts itself if it writes before it has released its reserve.
    #[test]
    fn writes_continue_when_the_leading_node_runs_out_of_disk() {
        let Some((cluster, full)) = nodes_with_one_leader() else { return };
        let other = (full + 1) % 3;
        let address = cluster.store(other).scheduler_address();
        let ledger = Ledger::default();

        let filler = cluster.store(full).small_disk().fill();
        ledger.write(address, 0..200, VALUE_BYTES);
        assert_all_apis_write(&cluster, other);

        std::fs::remove_file(filler).expect("it is there");
        wait::until("it has caught up", || {
            cluster.assert_alive();
            ledger.verify_at_store(&cluster, full)
        });
    }

    #[test]
    fn a_node_starts_on_a_disk_without_a_free_byte() {
        let Some((cluster, full)) = nodes_with_one_leader() else { return };
        cluster.store(full).kill();
        cluster.store(full).small_disk().fill();

        cluster.store(full).start();
        assert_all_apis_write(&cluster, full);
        cluster.assert_alive();
    }

    /// The transactional keys exceed the budget of one attempt. One follower is sent no entries, so it needs the
    /// leaders to delete the raw keys too, which lie in several keyspaces.
    #[test]
    fn a_range_of_several_keyspaces_is_destroyed_on_exhausted_disks() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let config = "[storage]\napi-version = 2\ndisk-reserve-size = '0B'\n";
        let builder =
            Cluster::builder().separate_processes(1, 3).config(config).small_disks(&[500; 3]);
        let Some(cluster) = builder.try_start() else { return };
        cluster.wait_until_replicated(3);

        let client = block_on(Client::connect(&cluster.address().to_string())).unwrap();
        let keyspaces =
            [0_u32, 7, 70_000].map(|id| client.in_keyspace(KeyspaceId::try_from(id).ok()));
        block_on(async {
            for keyspace in &keyspaces {
                keyspace.raw().put("apple", "red").await.unwrap();
                keyspace.raw().put("pear", "green").await.unwrap();
            }
            let mut txn = client.begin().await.unwrap();
            for number in 0..700 {
                txn.put(format!("{number:01000}"), "value").unwrap();
            }
            txn.commit().await.unwrap();
        });
        // The scan waits until all keys are committed.
        cluster.ctl_ok("txn count");

        for store in cluster.stores() {
            store.small_disk().fill_leaving(1);
        }
        wait::until("single deletes are refused", || block_on(client.raw().delete("plum")).err());

        for store in cluster.stores() {
            let mut store = TikvClient::new(EtcdTestClient::new(store.addresses().store).channel());
            let start_key = "r\0\0\0b".into();
            let request =
                UnsafeDestroyRangeRequest { context: None, start_key, end_key: "y".into() };
            assert_eq!(
                block_on(store.unsafe_destroy_range(request)).unwrap().into_inner().error,
                ""
            );
        }

        assert_eq!(cluster.ctl("txn count").stdout, "0");
        assert_eq!(cluster.ctl_ok("raw get apple"), "red");
        for keyspace in &keyspaces {
            assert_eq!(block_on(keyspace.raw().get("pear")).unwrap(), None);
        }
        cluster.assert_alive();
    }
}
