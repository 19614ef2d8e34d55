//! Continuous backups and standbys.

use skerry_client::{Event, Start, WatchOptions};
use skerry_client_core::ClientExt as _;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::client::http_with_body;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on};
use skerry_tests::s3::FakeS3;
use skerry_tests::wait::until;

use super::range_deletions::delete;
use super::*;

pub(super) fn now(at: SocketAddr) -> u64 {
    ctl_json(at, "tso")["ts"].as_u64().expect("a timestamp")
}

/// Waits until the `log` or the `standby` has all changes up to `ts`. Returns its status.
#[track_caller]
pub(super) fn reach(at: SocketAddr, copy: &str, ts: u64) -> Value {
    until(copy, || {
        skerry_tests::wait::sleep_for(std::time::Duration::from_millis(300));
        let status: Value = serde_json::from_str(&ctl(at, "--json backup status").stdout).ok()?;
        let backup_ts = status["status"]["last_backup"][1].as_u64();
        let is_usable = backup_ts >= status["log"]["since"].as_u64();
        Some(status[copy].clone())
            .filter(|progress| is_usable && progress["ts"].as_u64() >= backup_ts.max(Some(ts)))
    })
}

pub(super) fn follow(launch: Launcher) -> Process {
    launch.arg("--follow").start_until_logged("is a standby")
}

/// Returns the keys of a copy that had the key `lost` at `ts`, once its watch has caught up.
async fn keys_of_resumed_copy(at: SocketAddr, ts: u64) -> Vec<String> {
    let options = WatchOptions::prefix("").from(Start::After(ts.into()));
    let end = now(at);
    let mut watch = connect(at).await.watch(options).await.expect("it opens");
    let mut keys = std::collections::BTreeSet::from([b"lost".to_vec()]);

    loop {
        match watch.next().await.expect("it goes on") {
            Event::Checkpoint(ts) if ts.get() >= end => break,
            Event::Reload { start, end, pairs, .. } => {
                keys.retain(|key| *key < start || !end.is_empty() && *key >= end);
                keys.extend(pairs.into_iter().map(|pair| pair.key));
            }
            Event::Commit { changes, .. } => {
                keys.extend(changes.into_iter().map(|change| change.key))
            }
            _ => {}
        }
    }

    keys.into_iter().map(|key| String::from_utf8(key).expect("text")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_follows_through_kills_and_is_promoted() {
    let env = TestEnv::new();
    let s3 = FakeS3::start();
    let launch =
        |name| env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name));
    let (source, from) = start_with_address(launch("source").environment(s3.environment()));
    let target = launch("standby");
    let (standby, to) = start_with_address(target.clone());
    let with_s3 = |at, words| ctl_launcher(at, words).environment(s3.environment());
    let restore = |at| with_s3(at, "backup restore s3://bucket/skerry");
    let refused = |at, words| restore(at).arg("--follow").run_to_end().assert_failed(&[words]);
    ctl_ok(from, "txn put a 1 b 1");
    ctl_ok(from, "backup every 1h s3://bucket/skerry --log");
    reach(from, "log", 0);
    refused(from, "of itself");
    let follower = follow(restore(to));
    reach(to, "standby", 1);
    follower.kill();
    standby.kill();
    let _standby = target.start();
    for words in ["txn get a", "txn put a 0", "raw put a 0", "etcd create shop"] {
        ctl(to, words).assert_failed(&["is a standby"]);
    }

    // The new keyspace gets another id in the standby.
    for (at, name) in [(to, "other"), (from, "shop")] {
        let body = format!(r#"{{"name":"{name}"}}"#);
        assert_eq!(http_with_body(at, "POST", "/pd/api/v2/keyspaces", &body).0, 200);
    }
    let inside = async |at, id: u32| connect(at).await.in_keyspace(id.try_into().ok());
    let shop = inside(from, 1).await;
    shop.raw().put_many([("r", "1"), ("s", "1")]).await.unwrap();
    let follower = follow(restore(to));
    reach(to, "standby", now(from));
    follower.signal(rustix::process::Signal::STOP);
    let disable = r#"{"state":"disabled"}"#;
    let (_, refusal) = http_with_body(to, "PUT", "/pd/api/v2/keyspaces/shop/state", disable);
    assert!(refusal.contains("is a standby"), "{refusal}");
    shop.raw().delete_range("s"..).await.unwrap();
    ctl_ok(from, "txn delete b");
    reach(from, "log", now(from));
    let last_ts = now(from);
    source.kill();

    with_s3(to, "backup promote").run_to_end().assert_success();
    assert_eq!(contents(&connect(to).await).await, "a=1 | ");
    assert_eq!(contents(&inside(to, 2).await).await, " | r=1");
    assert!(now(to) > last_ts);
    ctl_ok(to, "txn put b 2");
    follower.signal(rustix::process::Signal::CONT);
    follower.wait_for_exit().assert_success();
    assert_eq!(contents(&connect(to).await).await, "a=1 b=2 | ");
    let late = connect(to).await.with_standby_writer(7).raw().put("r", "2").await;
    assert!(late.unwrap_err().to_string().contains("not the writer"));
    refused(to, "while it has keys");
    with_s3(to, "backup restore s3://bucket/skerry --keyspace shop --into-keyspace other")
        .run_to_end()
        .assert_success();
    assert_eq!(contents(&inside(to, 1).await).await, " | r=1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_replay_resumes_to_its_original_timestamp() {
    let env = TestEnv::new();
    let (_source, from) = start_cluster(&env, "source");
    let (_target, to) = start_cluster(&env, "target");
    let location = path_text(&env, "backups");
    let client = connect(from).await;

    ctl_ok(from, &format!("backup every 1h {location} --log"));
    reach(from, "log", 0);
    fill_raw(&client, 4_000).await;
    reach(from, "log", now(from));

    let restore = format!("backup restore {location}");
    let expected = raw_pairs(&client).await;

    let slow = ctl_launcher(to, &format!("{restore} --rate 1")).start_until_logged("");
    until("it writes", || ctl(to, "raw get key-00000").stdout.starts_with('0').then_some(()));
    slow.kill();

    // The log goes on, but the resumed restore still ends at the moment that it chose first.
    ctl_ok(from, "raw put later 1");
    reach(from, "log", now(from));

    ctl_ok(to, &format!("{restore} --resume"));
    assert!(raw_pairs(&connect(to).await).await == expected);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_watch_of_the_old_cluster_drops_lost_writes_after_a_restore_or_a_promotion() {
        let env = TestEnv::new();
        let [(_source, from), (_restored, restored), (_standby, standby)] =
            ["source", "restored", "standby"].map(|name| start_cluster(&env, name));
        let location = path_text(&env, "backups");

        ctl_ok(from, "txn put kept 1");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);

        let _follower = follow(ctl_launcher(standby, &format!("backup restore {location}")));
        reach(standby, "standby", 1);

        // This write comes after the log has stopped, so neither copy has it.
        ctl_ok(from, "backup stop");
        until("the barrier goes", || {
            (!ctl_ok(from, "gc status").contains("backup-log")).then_some(())
        });
        ctl_ok(from, "txn put lost 1");
        let token = now(from);

        ctl_ok(restored, &format!("backup restore {location}"));
        ctl_ok(standby, "backup promote");

        for at in [restored, standby] {
            assert_eq!(keys_of_resumed_copy(at, token).await, ["kept"]);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn backups_go_on_while_the_scheduler_cannot_reach_a_store() {
        let source = Cluster::builder().separate_processes(1, 3).proxies().start();
        let env = TestEnv::new();
        let from = source.address();
        let (_target, to) = start_cluster(&env, "target");

        source.transfer_leader("a", 1);
        ctl_ok(from, "txn put a 1");
        ctl_ok(from, "raw put b 2");

        source.block_external_traffic(1);
        let location = path_text(&env, "backups");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        reach(from, "log", now(from));

        ctl_ok(to, &format!("backup restore {location}"));
        assert_eq!([ctl_ok(to, "txn get a").trim(), ctl_ok(to, "raw get b").trim()], ["1", "2"]);
    }

    /// As if its file system were unmounted for a while.
    #[test]
    fn the_backup_log_waits_for_its_directory_and_restarts_only_on_request() {
        let env = TestEnv::new();
        let (_source, from) = start_cluster(&env, "source");
        let (_target, to) = start_cluster(&env, "target");
        let location = path_text(&env, "backups");
        let away = env.path("away");
        let every = format!("backup every 1h {location} --log");
        let lose_directory = || {
            std::fs::rename(&location, &away).unwrap();
            until("it is missed", || {
                ctl_ok(from, "backup status").contains("check that it is mounted").then_some(())
            });
        };
        ctl_ok(from, &every);
        let since = reach(from, "log", 0)["since"].clone();
        lose_directory();
        ctl_ok(from, "txn put a 1");
        // As a mount would, this hides what a write that was under way has left there.
        let _if_any = std::fs::remove_dir_all(&location);
        std::fs::rename(&away, &location).unwrap();
        assert_eq!(reach(from, "log", now(from))["since"], since);
        ctl_ok(to, &format!("backup verify {location}"));
        ctl_ok(to, &format!("backup restore {location}"));
        assert_eq!(ctl_ok(to, "txn get a").trim(), "1");

        lose_directory();
        ctl_ok(from, &every);
        assert_ne!(reach(from, "log", now(from))["since"], since);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn any_moment_is_restored_from_an_encrypted_log() {
        let env = TestEnv::new();
        let (source, from) = start_cluster(&env, "source");
        let (_target, to) = start_cluster(&env, "target");
        let location = path_text(&env, "backups");
        let key = path_text(&env, "key");
        let backup =
            |at, words: &str| ctl(at, &format!("backup {words} {location} --key-file {key}"));

        ctl_ok(from, &format!("backup keygen {key}"));
        ctl_ok(from, "txn put a/1 1 b/1 1");
        let client = connect(from).await;
        client.raw().put_many([("q", "1"), ("r", "1"), ("s", "1")]).await.unwrap();

        backup(from, "every 1h --log").assert_success();
        reach(from, "log", 0);

        ctl_ok(from, "txn put a/1 secret-value");
        let first = now(from);

        delete(from, "a/", "a0", false).await;
        ctl_ok(from, "txn put a/2 3");
        let second = now(from);

        delete(from, "b/", "b0", true).await;
        client.raw().delete_range("q".."r").await.unwrap();
        client.raw().put_with_ttl("r", "2", 1).await.unwrap();
        client.raw().put_with_ttl("s", "2", 9_000).await.unwrap();
        skerry_tests::wait::until_async("it expires", async || {
            client.raw().get("r").await.unwrap().is_none().then_some(())
        })
        .await;

        let last = reach(from, "log", now(from))["segment"].as_u64().unwrap();
        source.kill();

        backup(to, &format!("restore --at {first} --prefix a/ --into-prefix 1/")).assert_success();
        backup(to, &format!("restore --at {second} --prefix a/ --into-prefix 2/")).assert_success();
        backup(to, "restore --into-prefix 3/").assert_success();
        let copy = connect(to).await;
        assert_eq!(contents(&copy).await, "1/1=secret-value 2/2=3 3/a/2=3 | 3/s=2");
        assert!((8_000..=9_000).contains(&copy.raw().ttl("3/s").await.unwrap().unwrap()));

        backup(to, "restore --overwrite").assert_failed(&["needs an empty destination"]);
        backup(to, "restore --at 2100-01-01T00:00:00Z").assert_failed(&["its log ends at"]);

        assert!(backup(to, "list").stdout.contains("The log restores any moment"));
        assert!(backup(to, "verify").stdout.contains("segments of the log"));

        let path = |number: u64| format!("{location}/log/000000/{number:03}");
        for content in (1..=last).map(|number| std::fs::read(path(number)).unwrap()) {
            assert!(!String::from_utf8_lossy(&content).contains("secret"));
        }

        std::fs::write(path(last - 1), "garbage").unwrap();
        for words in ["verify", "restore --into-prefix 4/"] {
            backup(to, words).assert_failed(&[&path(last - 1)]);
        }
        backup(to, "restore --into-prefix 4/ --skip-log").assert_success();
    }

    /// With TLS, and with a standby whose clock is an hour behind the other's.
    #[test]
    fn a_half_restored_standby_opens_only_with_its_repository() {
        let env = TestEnv::new();
        let Some(clock) = skerry_tests::skewed_clock::SkewedClock::new(&env) else { return };
        clock.set_offset_hours(1);
        let [certs, location] = ["certs", "backups"].map(|name| path_text(&env, name));
        Launcher::new("cert").flag("--dir", &certs).arg("create").run_to_end().assert_success();
        let launch =
            |name| env.playground().flag("--certs", &certs).flag("--data-dir", env.path(name));
        let [(source, from), (_standby, to)] =
            [clock.apply_to(launch("source")), launch("standby")].map(start_with_address);
        let admin = |words: &str| format!("--certs {certs} {words}");
        let now = |at| ctl_json(at, &admin("tso"))["ts"].as_u64();
        ctl_ok(from, &admin("txn put a 1"));
        let written_ts = now(from);
        ctl_ok(from, &admin(&format!("backup every 1h {location} --log")));
        until("a backup is made", || {
            ctl_ok(from, &admin("backup status")).contains("taken").then_some(())
        });
        let after_backup_ts = now(from);
        until("the log has passed the backup", || {
            let log_ts = ctl_json(from, &admin("backup status"))["log"]["ts"].as_u64();
            (log_ts >= after_backup_ts).then_some(())
        });

        // A running source would notice the missing files, and replace them with a new backup.
        source.kill();

        // The follower waits for the backup's files.
        let rename = |old, new| std::fs::rename(env.path(old), env.path(new)).unwrap();
        rename("backups/data", "away");
        let _follower = ctl_launcher(to, &admin(&format!("backup restore {location} --follow")))
            .start_until_logged("[corruption=backup-file]");
        ctl(to, &admin("backup promote --as-is")).assert_failed(&["half a transaction"]);
        rename("away", "backups/data");
        ctl_ok(to, &admin("backup promote"));
        assert_eq!(ctl_ok(to, &admin("txn get a")).trim(), "1");
        assert!(now(to) > written_ts);
    }

    #[test]
    fn the_log_outlives_its_scheduler_and_starts_over_once_its_versions_are_gone() {
        let gc =
            "[scheduler]\ngc-life-time = '5s'\ngc-interval = '1s'\n[gc]\npoll-interval = '200ms'\n";
        let source = Cluster::builder().separate_processes(3, 1).config(gc).build();
        source.store(0).set_flag("--scheduler-addr", &source.endpoints());
        source.start();

        let env = source.env();
        source.ctl("ready --wait 60 --replicas 1").assert_success();
        let (_standby, to) = start_cluster(env, "standby");
        let location = path_text(env, "backups");
        let every = format!("backup every 1h {location} --log");
        let leader = source.scheduler_leader();
        let from = source.scheduler(leader).scheduler_address();

        ctl_ok(from, &every);
        let since = reach(from, "log", 0)["since"].clone();
        let restore = ctl_launcher(to, &format!("backup restore {location}"));
        let follower = follow(restore.clone());
        ctl_ok(from, "txn put a 1 b 1");

        // Another scheduler continues the same log.
        source.scheduler(leader).kill();
        let from = source.scheduler(source.scheduler_leader()).scheduler_address();
        assert_eq!(reach(to, "standby", now(from))["since"], since);
        source.scheduler(leader).start();

        ctl_ok(from, "backup stop");
        until("the barrier goes", || {
            (!ctl_ok(from, "gc status").contains("backup-log")).then_some(())
        });
        ctl_ok(from, "txn delete b");

        let barriers = ctl_ok(from, "gc status");
        for name in barriers.split_whitespace().filter(|word| word.starts_with("scheduled-backup"))
        {
            ctl_ok(from, &format!("gc barrier delete {name}"));
        }
        let ts = now(from);
        until("collection passes the log", || {
            (ctl_json(from, "gc status")["gc_safe_point"].as_u64() > Some(ts)).then_some(())
        });

        ctl_ok(from, &every);
        follower.wait_for_exit().assert_failed(&["lacks the changes", "--restart"]);

        let follower = follow(restore.arg("--restart"));
        reach(to, "standby", now(from));

        ctl_ok(from, "backup stop");
        until("the barrier goes", || {
            (!ctl_ok(from, "gc status").contains("backup-log")).then_some(())
        });
        let runs = ctl_json(to, &format!("backup list {location}"));
        let runs: Vec<_> =
            runs.as_array().unwrap().iter().filter(|run| run["log"] == true).collect();
        assert_eq!(runs.len(), 2);

        let segments = std::fs::read_dir(format!("{location}/log/000000")).unwrap();
        let last = segments
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u64>().ok())
            .max();
        until("it has all", || (reach(to, "standby", 0)["segment"].as_u64() == last).then_some(()));

        follower.kill();
        std::fs::rename(&location, env.path("gone")).unwrap();

        ctl(to, "backup promote").assert_failed(&["--as-is"]);
        ctl_ok(to, "backup promote --as-is");
        assert_eq!(block_on(async { contents(&connect(to).await).await }), "a=1 | ");
    }

    #[test]
    fn etcd_tenants_are_restored_to_a_revision_and_kept_by_a_standby() {
        let env = TestEnv::new();
        let launch = env.playground();
        let location = path_text(&env, "backups");
        let (source, from) = start_with_address(launch);
        let (standby, to) = start_cluster(&env, "standby");
        let [shop, late] =
            ["shop", "late"].map(|name| EtcdTestClient::new(source.etcd_address()).tenant(name));

        let kvs = |etcd: &EtcdTestClient| etcd.range(all_keys_request()).unwrap().kvs;
        let leases = |etcd: &EtcdTestClient| LeaseClient::new(etcd.channel());

        ctl_ok(from, "etcd create gone");
        ctl_ok(from, "etcd create shop");
        shop.put("a", "1").unwrap();

        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        let _follower = follow(ctl_launcher(to, &format!("backup restore {location}")));

        for words in ["delete gone", "create late", "quota shop 1GiB"] {
            ctl_ok(from, &format!("etcd {words}"));
        }
        for (lease, key) in [(7, "kept"), (8, "revoked")] {
            block_on(leases(&shop).lease_grant(LeaseGrantRequest { id: lease, ttl: 900 })).unwrap();
            block_on(shop.kv().put(PutRequest { key: key.into(), lease, ..Default::default() }))
                .unwrap();
        }
        let revision = shop.put("a", "2").unwrap();
        let then = kvs(&shop);

        block_on(leases(&shop).lease_revoke(LeaseRevokeRequest { id: 8 })).unwrap();
        let last = shop.put("a", "3").unwrap();

        // Together they take several loads, and their deletion is too large for a response.
        for number in 0..5 {
            late.put(&number.to_string().repeat(900_000), "").unwrap();
        }
        late.put("z", "1").unwrap();
        let digits = DeleteRangeRequest { key: "0".into(), range_end: "9".into(), prev_kv: false };
        block_on(late.kv().delete_range(digits)).unwrap();

        for (name, revision) in [("shop", last), ("late", 8)] {
            until("it is reported", || {
                (ctl_json(from, &format!("etcd show {name}"))["revision"] == revision).then_some(())
            });
        }
        reach(to, "standby", now(from));

        let copy = |name| EtcdTestClient::new(standby.etcd_address()).tenant(name);
        assert!(copy("shop").get("a").is_err());
        let restore =
            |words: &str| ctl(to, &format!("backup restore {location} --etcd-tenant {words}"));
        ctl(to, "etcd delete shop").assert_failed(&["is a standby"]);
        restore("shop").assert_failed(&["is a standby"]);

        for verb in ["create", "every 1h"] {
            let elsewhere = path_text(&env, "elsewhere");
            ctl(to, &format!("backup {verb} {elsewhere}")).assert_failed(&["is a standby"]);
        }
        let loading = r#"{"name":"early","needs_load":true}"#;
        assert!(http_with_body(to, "POST", "/pd/api/v1/etcd", loading).1.contains("is a standby"));

        ctl_ok(to, "backup promote --detach");
        assert_eq!([kvs(&copy("shop")), kvs(&copy("late"))], [kvs(&shop), kvs(&late)]);
        let listed = block_on(leases(&copy("shop")).lease_leases(LeaseLeasesRequest {})).unwrap();
        assert_eq!(listed.into_inner().leases, [LeaseStatus { id: 7 }]);
        assert!(copy("shop").put("a", "4").unwrap() > last);
        let first = &ctl_json(to, "etcd list")[0];
        assert!(first["id"] == 2 && first["quota_bytes"] == 1 << 30, "{first}");

        restore(&format!("shop --revision {revision} --into-etcd-tenant then")).assert_success();
        restore("late --into-etcd-tenant again").assert_success();
        assert_eq!([kvs(&copy("then")), kvs(&copy("again"))], [then, kvs(&late)]);
        restore("shop --revision 99 --into-etcd-tenant never")
            .assert_failed(&["lacks revision 99"]);
    }
}
