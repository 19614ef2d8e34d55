//! Scripted tests of pessimistic locks in a leader's memory: what they cost, who sees them, and when they are lost.

use bytes::Bytes;
use skerry_base::config::ByteSize;
use skerry_client::{Client, ErrorKind, Transaction, WatchOptions};
use skerry_client_core::LocksExt as _;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::planted::Planted;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::trace::SECOND;
use skerry_storage::mvcc::Key;

/// Runs a script with a client, on three stores.
fn run_in(setup: Setup, script: impl AsyncFn(&Lab, &Client)) {
    lab::run(&Setup { has_client: true, ..setup }, async |lab| {
        script(&lab, &lab.client()).await;
    });
}

fn run(script: impl AsyncFn(&Lab, &Client)) {
    run_in(Setup::new(3), script);
}

/// Locks and writes `key` over a version that is newer than the transaction, which so cannot commit without the lock.
async fn lock_over_newer_version(client: &Client, key: &str) -> Transaction {
    let mut txn = client.begin().await.expect("no faults are injected");
    client.put(key, "newer").await.expect("no faults are injected");
    txn.get_for_update(key).await.expect("no faults are injected");
    txn.put(key, "locked").expect("no faults are injected");
    txn
}

/// Returns the store that leads the region of `key`, the region's id, and the last index of its log.
async fn leader_of(lab: &Lab, key: &str) -> (usize, u64, u64) {
    let region_id = lab.region_of(key.as_bytes()).await.id;
    let (store, status) = lab.leader_of(region_id).expect("the region has a leader");
    (store, region_id, status.last_index)
}

async fn is_lock_stored(lab: &Lab, key: &str) -> bool {
    let (store, ..) = leader_of(lab, key).await;
    let key = Key::from_user_key(key.as_bytes());
    lab.engine(store)
        .get(ColumnFamily::Lock, key.as_bytes())
        .expect("in-memory reads succeed")
        .is_some()
}

async fn locked_keys(client: &Client) -> Vec<Bytes> {
    let (locks, _) =
        client.scan_locks(Bytes::new(), Bytes::new()).await.expect("no faults are injected");
    locks.into_iter().map(|lock| lock.key).collect()
}

#[test]
fn a_lock_its_heartbeats_and_its_release_take_no_raft_entry() {
    run(async |lab, client| {
        let mut txn = client.begin().await.unwrap();
        txn.get_for_update("a").await.unwrap();
        txn.get_for_update("b").await.unwrap();
        let before = leader_of(lab, "a").await;

        txn.get_for_update("c").await.unwrap();
        lab.sleep(2 * SECOND).await;
        assert_eq!(locked_keys(client).await, ["a", "b", "c"]);
        txn.rollback().await;

        assert_eq!(locked_keys(client).await, [""; 0]);
        assert_eq!(leader_of(lab, "a").await, before);
    });
}

#[test]
fn locks_beyond_the_limit_are_replicated_and_scans_see_both_kinds() {
    // A quarter of this holds two locks.
    let mut setup = Setup::new(3);
    setup.config.entry_caches_size_max = ByteSize(2_000);

    run_in(setup, async |lab, client| {
        let mut txn = client.begin().await.unwrap();
        for (key, is_stored) in [("b", false), ("d", false), ("a", true), ("c", true)] {
            txn.get_for_update(key).await.unwrap();
            assert_eq!(is_lock_stored(lab, key).await, is_stored, "{key}");
        }
        assert_eq!(locked_keys(client).await, ["a", "b", "c", "d"]);

        txn.rollback().await;
        assert_eq!(locked_keys(client).await, [""; 0]);

        let _txn = lock_over_newer_version(client, "e").await;
        assert!(!is_lock_stored(lab, "e").await, "the memory is free again");
    });
}

/// Makes each kind of planned move under two locks. The second lies in the target of the merge.
async fn move_under_locks(lab: &Lab, client: &Client) {
    for step in ["transfer", "split", "merge"] {
        let txns = [
            lock_over_newer_version(client, "a").await,
            lock_over_newer_version(client, "z").await,
        ];
        assert!(!is_lock_stored(lab, "a").await && !is_lock_stored(lab, "z").await, "{step}");

        let (leader, region_id, _) = leader_of(lab, "a").await;
        match step {
            "transfer" => lab.must_transfer_leader(region_id, leader % 3 + 1).await,
            "split" => lab.must_split("m").await,
            _ => lab.must_merge("a", "z").await,
        }

        for txn in txns {
            txn.commit().await.unwrap_or_else(|error| panic!("aborted by a {step}: {error}"));
        }
    }
}

#[test]
fn planned_moves_abort_no_transaction() {
    run(move_under_locks);
}

#[test]
#[should_panic = "aborted by a transfer"]
fn a_transfer_that_writes_no_locks_out_is_noticed() {
    run_in(Setup { planted: Some(Planted::LocksNotWrittenOut), ..Setup::new(3) }, move_under_locks);
}

#[test]
fn a_lost_lock_is_a_retryable_conflict_unless_its_key_is_unchanged() {
    run(async |lab, client| {
        let changed = lock_over_newer_version(client, "a").await;
        let mut unchanged = client.begin().await.unwrap();
        unchanged.get_for_update("b").await.unwrap();
        unchanged.put("b", "locked").unwrap();

        // The first prewrite gets no response, so the client must also find out that it has not committed.
        let (leader, ..) = leader_of(lab, "a").await;
        lab.power_off(leader);
        let error = changed.commit().await.unwrap_err();
        assert!(error.is_retryable() && error.kind() == ErrorKind::Aborted, "{error}");
        unchanged.commit().await.unwrap();

        assert_eq!(client.get("a").await.unwrap().unwrap(), b"newer");
        assert_eq!(client.get("b").await.unwrap().unwrap(), b"locked");
    });
}

#[test]
fn garbage_collection_finds_a_lock_in_a_region_without_stored_ones() {
    run(async |lab, client| {
        // A watch keeps the region resolved. Only then may garbage collection skip it.
        let mut watch = client.watch(WatchOptions::prefix("")).await.unwrap();
        lab.spawn(async move { while watch.next().await.is_ok() {} });

        let mut txn = client.begin().await.unwrap();
        txn.get_for_update("a").await.unwrap();
        lab.sleep(5 * SECOND).await;

        lab.schedule_gc(3 * SECOND);
        lab.sleep(3 * SECOND).await;
        assert_eq!(locked_keys(client).await, [""; 0]);
    });
}
