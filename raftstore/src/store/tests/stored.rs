//! Reads a replica from the engines while its region is written and split.

use prost::Message as _;
use skerry_proto::raft_serverpb::{RaftApplyState, RegionLocalState};

use super::*;
use crate::engine::keys;
use crate::store::stored::StoredReplicas as _;

#[test]
fn a_stored_replica_agrees_with_its_view() {
    let mut cluster = Cluster::with_leader(1, 1);
    let store_context = cluster.machine(1).store.store_context().clone();

    let check = || {
        let replica = store_context.replica(RegionId::new(1)).unwrap().unwrap();
        let get = |key: &[u8]| replica.view.data.get(ColumnFamily::Raft, key).unwrap().unwrap();
        let applied = RaftApplyState::decode(get(&keys::apply_state(1))).unwrap();
        let state = RegionLocalState::decode(get(&keys::region_state(1))).unwrap();
        assert_eq!(applied.applied_index, replica.applied_index);
        assert_eq!(state.region.as_ref(), Some(&*replica.view.region));
    };

    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..20_000 {
                check();
            }
        });
        for (key, new) in ["a", "b", "c", "d"].into_iter().zip(2..) {
            cluster.put_twenty("k");
            cluster.split(1, key, new);
            check();
        }
    });
}

/// A watch skips the scan of a region by it.
#[test]
fn the_newest_commit_survives_a_split_a_snapshot_and_a_restart() {
    let mut cluster = Cluster::with_leader(2, 1);

    let mut batch = WriteBatch::new();
    for ts in [70u64, 60] {
        batch.put(ColumnFamily::Write, [&b"za"[..], &(!ts).to_be_bytes()].concat(), "");
    }
    let (reply, answers) = cluster.reply();
    cluster.send(1, cluster.context(1), CommandKind::Write { batch, reply });
    done(cluster.wait(&answers));

    cluster.split(1, "m", 2);
    cluster.run(30);
    cluster.change(2, &[(ConfChangeType::AddLearnerNode, peer(99, 2))]);
    cluster.run(30);
    cluster.restart(2);
    cluster.run(1);

    let replica = cluster.machine(2).store.store_context().replicas.get(RegionId::new(2));
    assert_eq!(replica.unwrap().0.newest_commit, Some(70));
}

#[test]
fn a_store_knows_its_highest_id_and_its_leaders_after_a_split_and_a_restart() {
    let mut cluster = Cluster::with_leader(1, 1);
    cluster.split(1, "m", 7);
    for _ in 0..2 {
        let handle = cluster.machine(1).store.handle();
        assert_eq!(handle.id_max(), 71);
        assert_eq!(handle.led_region_ids(), [1, 7].map(RegionId::new));

        cluster.restart(1);
        cluster.run(40);
    }
}
