//! Disaster recovery: backup locations that lose files, and restores under adverse conditions.

use std::time::Duration;

use skerry_tests::client::{http, http_with_body};
use skerry_tests::corruption::copy_directory;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::wait::{until, until_within};

use super::log::{follow, now, reach};
use super::*;

fn remove_segment(location: &str, number: u64) {
    std::fs::remove_file(format!("{location}/log/000000/{number:03}")).expect("it was written");
}

fn segment_with_all_writes(at: SocketAddr) -> u64 {
    reach(at, "log", now(at))["segment"].as_u64().expect("a number")
}

#[test]
fn a_new_cluster_takes_over_quotas_and_settings_although_its_etcd_port_was_probed() {
    let env = TestEnv::new();
    let location = path_text(&env, "backups");
    let start = |name| {
        start_with_address(
            env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name)),
        )
    };
    let (source, from) = start("source");
    let (target, to) = start("target");
    let (standby, beside) = start("standby");
    for probed in [&target, &standby] {
        assert_eq!(EtcdTestClient::new(probed.etcd_address()).get("k").unwrap(), None);
    }

    assert_eq!(http_with_body(from, "POST", "/pd/api/v2/keyspaces", r#"{"name":"old"}"#).0, 200);
    ctl_ok(from, &format!("backup every 1h {location} --log"));
    let _follower = follow(ctl_launcher(beside, &format!("backup restore {location}")));

    // Only the log has these.
    EtcdTestClient::new(source.etcd_address()).put("k", "v").unwrap();
    ctl_ok(from, "keyspace rename old shop");
    ctl_ok(from, "quota set keyspace/shop 7GiB");
    ctl_ok(from, "config set server.slow-request-threshold 777ms");
    until("it is reported", || {
        (ctl_json(from, "etcd show default")["revision"] == 2).then_some(())
    });
    reach(beside, "standby", now(from));
    source.kill();

    assert_eq!(ctl_json(to, &format!("backup restore {location} --with-settings"))["pairs"], 1);
    until("the store has the setting", || ctl_ok(to, "config show").contains("777").then_some(()));
    assert!(
        ctl_ok(beside, "backup promote --force")
            .contains("not applied: server.slow-request-ms 777")
    );
    for (process, at) in [(&target, to), (&standby, beside)] {
        let value = until("the tenant serves", || {
            EtcdTestClient::new(process.etcd_address()).get("k").ok()
        });
        assert_eq!(value.as_deref(), Some("v"));
        let quotas = ctl_json(at, "quota list");
        let shop =
            quotas.as_array().unwrap().iter().find(|usage| usage["tenant"] == "keyspace/shop");
        assert_eq!(shop.expect("it has the new name")["quota_bytes"], 7_u64 << 30);
        assert!(!quotas.to_string().contains("keyspace/old"), "{quotas}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_lost_segment_is_reported_and_a_new_backup_closes_the_gap() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (_source, from) = start_cluster(&env, "source");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let lost = segment_with_all_writes(from);
        ctl_ok(from, "txn put later 1");
        let written_ts = now(from);
        until("the log goes on", || (segment_with_all_writes(from) > lost + 1).then_some(()));
        remove_segment(&location, lost);

        until_health_reports(from, "are corrupted");
        let point = until("the new backup is inspected", || {
            Some(ctl_json(from, "backup status")["recovery_point"].take())
                .filter(|point| point["backup"] != 1)
        });
        assert!(point["ts"].as_u64() > Some(written_ts), "{point}");

        let (_target, to) = start_cluster(&env, "target");
        ctl_ok(to, &format!("backup restore {location} --at {}", point["ts"]));
        assert_eq!(ctl_ok(to, "txn get later"), "1");
    }

    #[test]
    fn restarting_a_standby_needs_a_verified_backup_that_is_at_least_as_new() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (source, from) = start_cluster(&env, "source");
        let (_standby, to) = start_cluster(&env, "standby");
        ctl_ok(from, "txn put a 1");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        let first = segment_with_all_writes(from);
        ctl_ok(from, "txn put b 2");
        reach(to, "standby", now(from));
        source.kill();
        follower.kill();

        let restart = |flags| ctl(to, &format!("backup restore {location} --follow {flags}"));
        std::fs::rename(env.path("backups/data"), env.path("away")).unwrap();
        restart("--restart --force")
            .assert_failed(&["[corruption=backup-file]", "promote --as-is"]);

        std::fs::rename(env.path("away"), env.path("backups/data")).unwrap();
        let last = std::fs::read_dir(env.path("backups/log/000000")).unwrap().count() as u64;
        for number in first + 1..=last {
            // The last file may be one that the kill has left half written, under another name.
            let _ = std::fs::remove_file(format!("{location}/log/000000/{number:03}"));
        }
        restart("--restart").assert_failed(&["has later changes", "Nothing was erased"]);

        std::fs::remove_dir_all(&location).unwrap();
        assert!(ctl_ok(to, "backup promote --as-is").contains("Make sure that it stays stopped"));
        assert_eq!(ctl_ok(to, "txn get a b"), "a\t1\nb\t2");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standby_that_is_killed_within_a_step_is_promoted_without_its_location() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (source, from) = start_cluster(&env, "source");
        let (_standby, to) = start_cluster(&env, "standby");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let slowly = ctl_launcher(to, &format!("backup restore {location} --rate 1"));
        let follower = follow(slowly.clone());
        reach(to, "standby", now(from));
        follower.kill();

        let client = connect(from).await;
        fill_raw(&client, 4_000).await;
        let expected = raw_pairs(&client).await;
        let written_ts = now(from);
        reach(from, "log", written_ts);
        source.kill();

        let follower = follow(slowly);
        until("it applies that step", || {
            let state: Value =
                serde_json::from_str(&http(to, "GET", "/pd/api/v1/backup").1).ok()?;
            state["standby"]["progress"]["pending"]["log"]["ts"]
                .as_u64()
                .filter(|ts| *ts >= written_ts)
        });
        follower.kill();
        std::fs::remove_dir_all(&location).unwrap();

        ctl_ok(to, "backup promote --as-is");
        assert!(raw_pairs(&connect(to).await).await == expected);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_interrupted_restore_is_an_alarm_until_it_is_resumed() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (_source, from) = start_cluster(&env, "source");
        let (_target, to) = start_cluster(&env, "target");
        fill_raw(&connect(from).await, 4_000).await;
        ctl_ok(from, &format!("backup create {location}"));

        let slow = ctl_launcher(to, &format!("backup restore {location} --rate 1")).spawn();
        until("it writes", || ctl(to, "raw get key-00000").stdout.starts_with('0').then_some(()));
        slow.kill();
        until_within(Duration::from_secs(90), "it is unhealthy", || {
            (!ctl(to, "health").status.success()).then_some(())
        });
        // A restart that is refused must not make the cluster forget.
        ctl(to, &format!("backup restore {location} --restart"))
            .assert_failed(&["target range already contains"]);
        assert!(ctl(to, "health").stdout.contains("was interrupted"));

        ctl_ok(to, &format!("backup restore {location} --resume"));
        ctl_ok(to, "health");
    }

    #[test]
    fn a_foreign_restore_leaves_the_history_of_a_cluster_in_use() {
        let env = TestEnv::new();
        let own = path_text(&env, "own");
        let foreign = path_text(&env, "foreign");
        let (_other, other) = start_cluster(&env, "other");
        let (_main, main) = start_with_address(env.playground().flag("--api-version", "2"));
        ctl_ok(other, "txn put guest 1");
        ctl_ok(other, &format!("backup create {foreign}"));
        ctl_ok(main, &format!("backup create {own} --next-within 1h"));
        ctl_ok(main, "txn put a good");
        let moment = now(main);

        ctl_ok(main, &format!("backup restore {foreign} --into-keyspace guest"));
        ctl_ok(main, &format!("backup create {own}"));
        ctl_ok(
            main,
            &format!("backup restore {own} --at {moment} --keyspace DEFAULT --into-prefix undo/"),
        );
        assert_eq!(ctl_ok(main, "txn get undo/a"), "good");
    }

    #[test]
    fn a_tenant_is_backed_up_across_a_broken_link() {
        let source =
            skerry_tests::cluster::Cluster::builder().separate_processes(1, 3).proxies().start();
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        source.wait_until_replicated(3);
        source.ctl_ok("etcd create shop");
        until("it serves", || {
            EtcdTestClient::new(source.store(0).etcd_address()).tenant("shop").put("k", "v").ok()
        });
        source.wait_until_replicated(3);
        source.transfer_all_leaders(1);
        source.block_external_traffic(1);

        source.ctl_ok(&format!("backup every 1h {location}"));
        let status = until_within(Duration::from_secs(120), "a backup ends", || {
            Some(source.ctl_json("backup status")["status"].take())
                .filter(|status| !status.is_null())
        });
        assert_eq!(status["error"], Value::Null);
        assert_eq!(source.ctl_json(&format!("backup describe {location}"))["etcd_keys"], 1);
    }

    #[test]
    fn a_standby_whose_store_is_rolled_back_copies_everything_again() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (source, from) = start_cluster(&env, "source");
        let standby = skerry_tests::cluster::Cluster::builder().separate_processes(1, 1).start();
        let store = standby.store(0);
        let to = standby.address();
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", 1);
        store.stop();
        copy_directory(&store.directory(), &env.path("snapshot"));
        store.start();
        ctl_ok(from, "txn put a 1");
        reach(to, "standby", now(from));
        follower.kill();
        source.kill();

        // Without this file, an operator accepts an old copy.
        std::fs::remove_file(env.path("snapshot/generation")).unwrap();
        store.wipe();
        copy_directory(&env.path("snapshot"), &store.directory());
        store.start();

        ctl(to, "backup promote --as-is --detach")
            .assert_failed(&["[corruption=", "is still a standby"]);
        ctl_ok(to, "backup promote --force");
        assert_eq!(ctl_ok(to, "txn get a"), "1");
    }

    #[test]
    fn a_standby_follows_keyspaces_that_swap_their_names() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let start = |name| {
            start_with_address(
                env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name)),
            )
        };
        let (_source, from) = start("source");
        let (_standby, to) = start("standby");

        let key_in = |keyspace| format!("/kv/txn/name?keyspace={keyspace}");
        for name in ["a", "b"] {
            assert_eq!(
                http_with_body(
                    from,
                    "POST",
                    "/pd/api/v2/keyspaces",
                    &format!(r#"{{"name":"{name}"}}"#)
                )
                .0,
                200
            );
            assert_eq!(http_with_body(from, "PUT", &key_in(name), name).0, 204);
        }

        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", 1);
        follower.kill();

        for names in ["a spare", "b a", "spare b"] {
            ctl_ok(from, &format!("keyspace rename {names}"));
        }

        reach(from, "log", now(from));
        ctl_ok(to, "backup promote --detach");
        assert_eq!(["a", "b"].map(|name| http(to, "GET", &key_in(name)).1), ["b", "a"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standby_copies_keys_outside_keyspaces_or_reports_its_failure() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let start = |name| {
            start_with_address(
                env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name)),
            )
        };
        let (_source, from) = start("source");
        let (_standby, to) = start("standby");
        let inside = async |at, id: u32| connect(at).await.in_keyspace(id.try_into().ok());
        assert_eq!(
            http_with_body(to, "POST", "/pd/api/v2/keyspaces", r#"{"name":"takes-id-1"}"#).0,
            200
        );

        for id in [1, 70] {
            inside(from, id).await.raw().put("key", "in the backup").await.expect("a put");
        }
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let _follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", 1);
        inside(from, 80).await.raw().put("key", "in the log").await.expect("a put");
        reach(to, "standby", now(from));

        let output = ctl_ok(to, "backup promote --detach");
        assert!(output.contains("missing here for these ids: 1."), "{output}");
        for (id, expected) in [(1, None), (70, Some("in the backup")), (80, Some("in the log"))] {
            let value = inside(to, id).await.raw().get("key").await.expect("a get");
            assert_eq!(value.as_deref(), expected.map(str::as_bytes), "keyspace id {id}");
        }
    }

    #[test]
    fn a_tenant_without_a_leader_keeps_no_other_key_from_being_backed_up() {
        let mut source = skerry_tests::cluster::Cluster::builder()
            .separate_processes(1, 1)
            .config("[scheduler]\nreplicas-max = 1\n")
            .start();
        let location = path_text(source.env(), "backups");
        let at = source.address();
        source.ctl_ok("config set region-schedule-limit 0");
        source.ctl_ok("etcd create shop");
        source.add_store().start();

        let far = source.store_id(1);
        let region = source.ctl_json("etcd show shop")["region_id"].take();
        let operator = serde_json::json!({ "name": "transfer-region", "region_id": region, "to_store_ids": [far] });
        until("the move begins", || {
            (http_with_body(at, "POST", "/pd/api/v1/operators", &operator.to_string()).0 == 200)
                .then_some(())
        });
        until("it has moved", || {
            (source.ctl_json("etcd show shop")["leader_store_id"] == far).then_some(())
        });
        source.ctl_ok(&format!("backup create {location}"));

        source.store(1).kill();
        source.ctl_ok("txn put a 1");
        // This fails if the backup ends within ten seconds.
        source.ctl(&format!("backup every 1h {location} --keep 1s"));
        until_within(Duration::from_secs(180), "the backup ends", || {
            source.ctl_ok("backup status").contains("these etcd tenants: shop").then_some(())
        });

        let newest = source.ctl_json(&format!("backup describe {location}"));
        assert_eq!(newest["transactional_pairs"], 1);
        assert_eq!(newest["etcd_tenants"][0]["name"], "shop", "it keeps the earlier copy");
        source.ctl_ok(&format!("backup verify {location} 1"));
    }
}
