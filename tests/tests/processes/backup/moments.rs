//! Restores of a point in time, a key range or a keyspace, and their effect on expiry times and timestamps.

use skerry_client_core::BackupExt as _;
use skerry_proto::kvrpcpb::{ApiVersion, DeleteRangeRequest};
use skerry_proto::types::Ts;
use skerry_tests::client::{self, RegionLeader};
use skerry_tests::wait::until;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_delete_is_undone_from_the_moment_before_it() {
    let env = TestEnv::new();
    let (_process, at) = start_cluster(&env, "data");
    let location = path_text(&env, "backups");
    let client = connect(at).await;
    ctl_ok(at, "txn put user/alice 70 user/bob 30 other 1");
    ctl_ok(at, "raw put user/session old");
    let first = ctl_json(at, &format!("backup create {location}"));
    ctl_ok(at, "txn put user/alice 60 user/bob 40");
    ctl_ok(at, "raw put user/session new");
    let before = ctl_json(at, "tso")["ts"].clone();
    ctl_ok(at, "txn delete user/alice user/bob");
    assert_eq!(ctl_json(at, &format!("backup create {location}"))["earliest_ts"], first["ts"]);

    let restore =
        |words: &str| ctl(at, &format!("backup restore {location} --prefix user/ {words}"));
    restore(&format!("--at {before}")).assert_failed(&["already contains raw keys", "--overwrite"]);
    let restored = restore(&format!("--at {before} --into-prefix then/"));
    assert!(restored.stdout.contains("Raw keys have no history"), "{restored:?}");
    let shown = first["time"].as_str().expect("a time");
    restore(&format!("--at {shown} --into-prefix first/")).assert_success();
    assert_eq!(
        contents(&client).await,
        "first/alice=70 first/bob=30 other=1 then/alice=60 then/bob=40 | first/session=old then/session=old \
         user/session=new"
    );
    restore("--at 2020-01-01T00:00:00Z").assert_failed(&["no backup holds 2020-01-01", shown]);
    restore("--at 2999-01-01T00:00:00Z").assert_failed(&["is after the newest backup"]);
    restore("--backup 9").assert_failed(&["has no backup 9"]);
    assert!(
        ctl_ok(at, &format!("backup list {location}"))
            .contains(&format!("any moment since {shown}"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_range_does_not_return_and_collected_versions_cost_only_their_moments() {
    let env = TestEnv::new();
    let quick =
        "[scheduler]\ngc-life-time = '1s'\ngc-interval = '200ms'\n[gc]\npoll-interval = '100ms'\n";
    let (_process, at) =
        start_with_address(env.playground().flag("--config", env.write_file("quick.toml", quick)));
    let location = path_text(&env, "backups");
    let create = |words: &str| ctl_json(at, &format!("backup create {location}{words}"));
    ctl_ok(at, "txn put a 1 b 2 c 3");
    let first = create(" --next-within 1h");
    let mut leader = RegionLeader::for_key(at, b"b", ApiVersion::V1).await.expect("a leader");
    let context = Some(leader.context.clone());
    let start_key = "b".into();
    let end_key = "c".into();
    let request = DeleteRangeRequest { context, start_key, end_key, ..Default::default() };
    leader.store.kv_delete_range(request).await.expect("it is deleted");
    let reached = |ts: &Value| {
        (ctl_json(at, "gc status")["txn_safe_point"].as_u64() >= ts.as_u64()).then_some(())
    };
    until("collection stops at the barrier", || reached(&first["ts"]));
    let second = create("");
    assert_eq!((&second["earliest_ts"], &second["transactional_pairs"]), (&first["ts"], &2.into()));

    ctl_ok(at, "txn put a 4");
    let later = ctl_json(at, "tso")["ts"].clone();
    until("collection has passed the second backup", || reached(&later));
    let third = ctl_ok(at, &format!("backup create {location}"));
    assert!(third.contains("that moment only") && third.contains("--next-within"), "{third}");
    let (_other, to) = start_cluster(&env, "other");
    for number in 1..=3 {
        ctl_ok(to, &format!("backup restore {location} --backup {number} --into-prefix {number}/"));
    }
    assert_eq!(contents(&connect(to).await).await, "1/a=1 1/b=2 1/c=3 2/a=1 2/c=3 3/a=4 3/c=3 | ");
    ctl(to, &format!("backup create {location}")).assert_failed(&["holds backups of cluster"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_keeps_ttls_and_column_families_and_issues_later_timestamps() {
    let env = TestEnv::new();
    let (_old, from) = start_cluster(&env, "old");
    let location = path_text(&env, "backups");
    let old = connect(from).await;
    old.raw().put_with_ttl("session", "s", 100_000).await.expect("a put");
    old.put_many_with_ttls("lock", [("named".into(), "n".into(), 0)]).await.expect("a put");
    let now_ms = old.timestamp().await.expect("a timestamp").physical_ms();
    let raise = |hours: u64| {
        let body = format!(r#"{{"tso": "{}"}}"#, Ts::compose(now_ms + hours * 3_600_000, 0).get());
        client::http_with_body(from, "POST", "/pd/api/v1/admin/reset-ts", &body).0
    };
    assert_eq!([raise(25), raise(1), raise(0)], [400, 200, 200]);
    ctl_ok(from, &format!("backup create {location}"));
    let seen = old.timestamp().await.expect("a timestamp");
    assert!(seen.physical_ms() > now_ms + 3_600_000, "its clock is an hour ahead");

    let launch = env.playground().flag("--data-dir", env.path("new"));
    let (process, to) = start_with_address(launch.clone());
    assert_eq!(ctl_json(to, &format!("backup restore {location}"))["pairs"], 2);
    process.kill();
    let _process = launch.start();
    let new = connect(to).await;
    assert!(new.timestamp().await.expect("a timestamp") > seen);
    let ttl = new.raw().ttl("session").await.expect("a read").expect("it is there");
    assert!((99_000..=100_001).contains(&ttl), "{ttl}");
    assert_eq!(contents(&new).await, " | session=s");
    assert_eq!(
        ctl_json(to, &format!("backup create {}", path_text(&env, "again")))["raw_pairs"],
        2
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_restored_by_name_or_one_under_another() {
    let env = TestEnv::new();
    let v2 = |name: &str| {
        start_with_address(
            env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name)),
        )
    };
    let add = |address, name: &str| {
        let body = format!(r#"{{"name": "{name}"}}"#);
        assert_eq!(client::http_with_body(address, "POST", "/pd/api/v2/keyspaces", &body).0, 200);
    };
    let inside = async |address, id: u32| connect(address).await.in_keyspace(id.try_into().ok());
    let (_old, from) = v2("old");
    let (_new, to) = v2("new");
    let location = path_text(&env, "backups");
    add(from, "shop");
    ctl_ok(from, "txn put a default");
    let shop = inside(from, 1).await;
    shop.raw().put("r", "shop").await.expect("a put");
    shop.transaction(async |txn| txn.put("a", "shop")).await.expect("a commit");
    assert_eq!(ctl_json(from, &format!("backup create {location}"))["keyspaces"][1], "shop");

    // The id of `shop` is taken here.
    add(to, "another");
    ctl_ok(to, &format!("backup restore {location}"));
    ctl_ok(to, &format!("backup restore {location} --keyspace shop --into-keyspace copy"));
    for (id, expected) in (0..).zip(["a=default | ", " | ", "a=shop | r=shop", "a=shop | r=shop"]) {
        assert_eq!(contents(&inside(to, id).await).await, expected, "keyspace {id}");
    }
    let (_plain, v1) = start_cluster(&env, "v1");
    ctl(v1, &format!("backup restore {location}"))
        .assert_failed(&["several keyspaces", "--keyspace"]);
    ctl_ok(v1, &format!("backup restore {location} --keyspace shop"));
    ctl_ok(v1, &format!("import tikv://{from} --txn --keyspace DEFAULT --into-prefix d/"));
    assert_eq!(contents(&connect(v1).await).await, "a=shop d/a=default | r=shop");
}
