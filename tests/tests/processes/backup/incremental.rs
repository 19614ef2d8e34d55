//! An incremental backup reads and adds only what has changed, and misses no change that bypasses the log of changes.

use skerry_proto::kvrpcpb::UnsafeDestroyRangeRequest;
use skerry_tests::client;
use skerry_tests::wait::until;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_backup_copies_only_changes() {
    let env = TestEnv::new();
    let (source, from) = start_cluster(&env, "source");
    let (_target, to) = start_cluster(&env, "target");
    let location = path_text(&env, "backups");
    let client = connect(from).await;
    fill_raw(&client, 5_000).await;
    fill_txn(&client, 1_000).await;
    let create = |address| {
        let made = ctl_json(address, &format!("backup create {location} --rate 0"));
        ["read_bytes", "new_bytes"].map(|name| made[name].as_u64().expect("a size"))
    };
    create(from);
    assert_eq!(create(from), [0, 0]);

    ctl_ok(from, "raw put key-03000 changed");
    ctl_ok(from, "raw put key-03000+ new");
    ctl_ok(from, "raw delete key-03001");
    ctl_ok(from, "txn put a-fill-0 changed");
    let [read, added] = create(from);
    assert!(read < 3 << 20 && added < 200, "{read} and {added} bytes");
    assert_eq!(create(from), [0, 0]);

    // A store that restarts has forgotten this write.
    ctl_ok(from, "raw put key-00001 changed");
    source.kill();
    let (_source, from) = start_cluster(&env, "source");
    assert!(create(from)[0] > 20_000_000);
    ctl_ok(to, &format!("backup restore {location}"));
    let client = connect(from).await;
    let restored = connect(to).await;
    assert!(raw_pairs(&restored).await == raw_pairs(&client).await, "the raw keys differ");
    assert!(txn_pairs(&restored).await == txn_pairs(&client).await, "the others differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_and_destroyed_pairs_leave_the_next_backup() {
    let env = TestEnv::new();
    let (process, at) = start_cluster(&env, "data");
    let location = path_text(&env, "backups");
    let pairs = || {
        let made = ctl_json(at, &format!("backup create {location}"));
        ["raw_pairs", "transactional_pairs"].map(|field| made[field].clone())
    };
    ctl_ok(at, "txn put b 1");
    connect(at).await.raw().put_with_ttl("session", "s", 2).await.expect("a put");
    pairs();
    until("it has expired", || (!ctl(at, "raw get session").status.success()).then_some(()));
    assert_eq!(pairs(), [0, 1]);

    let request =
        UnsafeDestroyRangeRequest { context: None, start_key: "a".into(), end_key: "c".into() };
    client::store(process.addresses().store).unsafe_destroy_range(request).await.expect("it runs");
    assert_eq!(pairs(), [0, 0]);
}
