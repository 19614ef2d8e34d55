//! Tests stores that receive their replicas late, catch up by snapshot, or have all their replicas removed.

use std::path::{Path, PathBuf};

use prost::Message as _;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb::Region;
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};
use skerry_raftstore::config::{RaftEngineConfig, RocksConfig};
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryPurpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine as _, KeyRange, keys};
use skerry_tests::client::http;
use skerry_tests::cluster::Cluster;
use skerry_tests::corruption::{Corruption, corrupt, files_with_extension};
use skerry_tests::wait::until;
use skerry_tests::workload::Ledger;

/// Regions split early, and logs are truncated without waiting for followers.
const SMALL: &str =
    "[raftstore]\nsplit-size = \"256KiB\"\nregion-size-max = \"384KiB\"\nlog-gc-count-max = 30\n";

/// A store misses the splits of its regions, and no replica still has the log that it needs.
#[test]
fn a_store_that_missed_two_splits_and_the_log_catches_up_by_snapshot() {
    let cluster = Cluster::builder().separate_processes(1, 3).config(SMALL).start();
    let ledger = Ledger::default();
    ledger.write(cluster.address(), 0..50, 1_000);
    let regions = cluster.regions().expect("the scheduler answers").len();

    cluster.store(2).kill();
    ledger.write(cluster.address(), 50..400, 4_000);
    until("the region was cut twice", || {
        (cluster.regions().ok()?.len() >= regions + 2).then_some(())
    });
    // The new regions' logs must be truncated too, or the store could catch up without snapshots.
    ledger.write(cluster.address(), 0..400, 100);

    cluster.store(2).start();
    cluster.wait_until_replicated(3);
    until("the store has everything", || ledger.verify_at_store(&cluster, 2));

    let installed = cluster.store(2).log().matches("snapshot installed").count();
    assert!(installed >= 2, "it was not by snapshots: {}", cluster.store(2).log());

    // Its replicas work: it forms a majority with either of the others, and may lead.
    for other in [0, 1] {
        cluster.store(other).kill();
        ledger.assert_no_lost_writes(cluster.address());
        ledger.write(cluster.address(), 0..20, 100);
        cluster.store(other).start();
        cluster.wait_until_replicated(3);
    }

    cluster.stop();
}

/// The contents of a stopped store's directory.
struct StoreContents {
    regions: usize,
    pairs: usize,
    logs: Vec<u64>,
    files: usize,
}

fn read_store_contents(directory: &Path) -> StoreContents {
    let config = RaftEngineConfig::default();
    let opened = DataDirectory::open(directory, DirectoryPurpose::replicated_store(&config));
    let opened = opened.expect("a stopped store's directory");
    let rocks = RocksConfig::default();
    let engine = RocksEngine::open(&opened.data_path(), &rocks, None).expect("its data");

    let view = engine.view();
    let mut regions = 0;
    let mut pairs = 0;

    for family in ColumnFamily::ALL {
        let mut cursor = view.cursor(family, &KeyRange::default()).expect("it reads");
        let mut standing = cursor.seek_to_first().expect("it reads");
        while standing {
            if keys::region_state_range().contains(cursor.key()) {
                let state = RegionLocalState::decode(cursor.value()).expect("a state");
                regions += usize::from(state.state() != PeerState::Tombstone);
            }
            pairs += usize::from(keys::region_key(cursor.key()).is_some());
            standing = cursor.next().expect("it reads");
        }
    }

    let log = opened.open_log(&config, &rocks).expect("its log");
    let logs = log.regions().expect("it reads");
    let files = std::fs::read_dir(directory.join("snapshots")).map_or(0, Iterator::count);
    StoreContents { regions, pairs, logs, files }
}

mod slow {
    use super::*;

    /// A bit of a snapshot flips in transit: the snapshot is rejected, rebuilt and sent again.
    #[test]
    fn a_snapshot_with_a_flipped_bit_is_sent_again() {
        let mut cluster = Cluster::builder()
            .separate_processes(1, 2)
            .config("[raftstore]\nsnapshot-bytes-per-second = \"1MiB\"\n")
            .start();
        let ledger = Ledger::default();
        // Large enough to be caught in transit.
        ledger.write(cluster.address(), 0..600, 4_000);

        cluster.add_store().start();

        let sent = until("a snapshot is on its way", || {
            [0, 1].into_iter().find_map(|number| {
                let directory = cluster.store(number).directory().join("snapshots");
                let complete =
                    files_with_extension(&directory, "meta").into_iter().find_map(|list| {
                        let name = list.file_stem()?.to_str()?.to_string();
                        let tables = files_with_extension(&directory, "sst");
                        let size =
                            |path: &PathBuf| std::fs::metadata(path).map_or(0, |found| found.len());
                        tables.into_iter().find(|table| {
                            let is_part = table.to_str().is_some_and(|path| path.contains(&name));
                            is_part && size(table) > 1 << 20
                        })
                    });
                Some((number, complete?))
            })
        });

        let (sender, table) = sent;
        let _corrupted = corrupt(&table, Corruption::BitAtTheEnd);

        cluster.wait_until_replicated(3);
        until("the newcomer has everything", || ledger.verify_at_store(&cluster, 2));

        let log = cluster.store(sender).log();
        assert!(log.contains("a snapshot was not sent; raft will try again"), "{log}");
        assert!(log.contains("[corruption=file "), "{log}");

        ledger.assert_no_lost_writes(cluster.address());
        cluster.stop();
    }

    /// By orders that the test gives: a fourth store gets a replica of everything, and another gives all of its own up.
    #[test]
    fn replicas_move_to_a_new_store_and_leave_nothing_on_the_old_one() {
        // The director acts only on reports, and a sleeping leader reports only every five minutes.
        let awake = "hibernate-after = 0\nreport-interval = '1s'\n";
        let mut cluster = Cluster::builder()
            .separate_processes(1, 3)
            .config(&format!("{SMALL}{awake}"))
            .scheduler_proxy()
            .start();
        let ledger = Ledger::default();
        ledger.write(cluster.address(), 0..200, 4_000);

        cluster.add_store().start();
        let ids: Vec<u64> = (0..4).map(|number| cluster.store_id(number)).collect();

        // Remove the leader's store, so that a transfer is needed first.
        let leaver = cluster.leader();
        let stay: Vec<usize> = (0..4).filter(|number| *number != leaver).collect();
        cluster.scheduler_proxy().place_replicas(stay.iter().map(|number| ids[*number]));

        until("every region has moved", || {
            let regions = cluster.regions().ok()?;
            let stores = |region: &Region| -> Vec<u64> {
                let peers = region.region.iter().flat_map(|region| &region.peers);
                let voters = peers.filter(|peer| peer.role() == PeerRole::Voter);
                let mut stores: Vec<u64> = voters.map(|peer| peer.store_id).collect();
                stores.sort_unstable();
                stores
            };
            let mut wanted: Vec<u64> = stay.iter().map(|number| ids[*number]).collect();
            wanted.sort_unstable();
            regions.iter().all(|region| stores(region) == wanted).then_some(())
        });

        let orders = cluster.scheduler_proxy().instruction_counts();
        for order in ["add", "promote", "transfer", "remove"] {
            assert!(orders.contains_key(order), "never ordered: {order}; {orders:?}");
        }

        until("the fourth store has everything", || ledger.verify_at_store(&cluster, 3));

        until("the other holds no region", || {
            let (_, status) = http(cluster.store(leaver).addresses().status, "GET", "/status");
            let status: serde_json::Value = serde_json::from_str(&status).ok()?;
            status["regions"].as_array().is_some_and(Vec::is_empty).then_some(())
        });
        let snapshots = cluster.store(leaver).directory().join("snapshots");
        until("it has collected the snapshots that it sent", || {
            (std::fs::read_dir(&snapshots).ok()?.count() == 0).then_some(())
        });

        cluster.store(leaver).stop();
        let left = read_store_contents(&cluster.store(leaver).directory());
        assert_eq!((left.regions, left.pairs, left.files), (0, 0, 0), "something was left behind");
        assert_eq!(left.logs, Vec::<u64>::new(), "logs were left behind");

        ledger.assert_no_lost_writes(cluster.address());

        // Empty as it is, it starts again.
        cluster.store(leaver).start();
        cluster.stop();
    }
}
