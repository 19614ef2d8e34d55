//! Backups when things go wrong: corrupted files, a tool or a store that is killed, a scheduler that dies.

use skerry_tests::client;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::until;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_in_any_file_is_named_and_nothing_is_restored() {
    let env = TestEnv::new();
    let (_source, from) = start_cluster(&env, "source");
    let (_target, to) = start_cluster(&env, "target");
    let location = path_text(&env, "backups");
    client::split_at_keys(from, &["m"]).await.expect("a split");
    fill_txn(&connect(from).await, 200).await;
    ctl_ok(from, "raw put key value");
    ctl_ok(from, &format!("backup create {location}"));
    ctl_ok(from, "txn put a-new 1");
    ctl_ok(from, &format!("backup create {location}"));
    assert_eq!(
        ctl_json(from, &format!("backup expire {location} --keep 0s"))["deleted_backups"],
        1
    );

    let files = ["backups", "data"]
        .map(|name| std::fs::read_dir(format!("{location}/{name}")).expect("it is there"));
    let files: Vec<_> =
        files.into_iter().flatten().map(|entry| entry.expect("a file").path()).collect();
    assert_eq!(files.len(), 5, "a manifest, two pieces, a layer and the raw key: {files:?}");
    for file in files {
        let whole = std::fs::read(&file).expect("it can be read");
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        std::fs::write(&file, flipped).expect("the path is writable");
        for verb in ["verify", "restore"] {
            let named = file.display().to_string();
            ctl(to, &format!("backup {verb} {location}"))
                .assert_failed(&[&named, "[corruption=backup-file]"]);
        }
        std::fs::write(&file, whole).expect("the path is writable");
    }
    assert_eq!(contents(&connect(to).await).await, " | ");
    assert_eq!(ctl_json(to, &format!("backup restore {location}"))["pairs"], 202);

    std::fs::write(format!("{location}/backups/000002"), "garbage").expect("the path is writable");
    assert!(ctl_ok(from, &format!("backup create {location}")).contains("read in full"));
    assert!(ctl_ok(from, &format!("backup list {location}")).contains("CORRUPTED"));
    ctl_ok(from, &format!("backup verify {location} 3"));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_killed_backup_is_resumed_and_survives_a_killed_store() {
        let source = Cluster::builder().separate_processes(1, 3).start();
        let from = source.address();
        let location = path_text(source.env(), "backups");
        let letters: Vec<_> = ('b'..='z').map(String::from).collect();
        client::split_at_keys(from, &letters.iter().map(String::as_str).collect::<Vec<_>>())
            .await
            .expect("the splits");
        let client = connect(from).await;
        fill_txn(&client, 8_000).await;
        let create = ctl_launcher(from, &format!("--json backup create {location} --rate 1"));
        let first = create.start_until_logged("");
        let unfinished = source.env().path("backups/unfinished");
        let has_files = || {
            std::fs::read_to_string(&unfinished).ok().filter(|text| text.contains("stored_bytes"))
        };
        until("it has saved its progress", has_files);
        first.kill();
        ctl(from, &format!("backup verify {location}")).assert_failed(&["has no backup"]);

        ctl_ok(from, "txn put a-fill-0 changed z-new 1");
        let second = create.start_until_logged("");
        let leader = source.leader();
        source.store(leader).kill();
        assert_eq!(json_output(second.wait_for_exit())["resumed"], true);
        assert!(!unfinished.exists());
        let (_target, to) = start_cluster(source.env(), "target");
        ctl_ok(to, &format!("backup restore {location}"));
        assert!(
            txn_pairs(&connect(to).await).await == txn_pairs(&client).await,
            "the pairs differ"
        );
    }

    #[test]
    fn a_mistyped_setting_of_an_object_store_does_not_end_the_scheduler() {
        let env = TestEnv::new();
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        // The first is checked in advance; on the second, the store's client panics.
        for (endpoint, reason) in [("minio:9000", "must begin with"), ("http://a b", "crashed")] {
            let launch = env.playground().flag("--data-dir", env.path(reason)).environment(keys);
            let (mut process, at) =
                start_with_address(launch.environment([("AWS_ENDPOINT", endpoint)]));
            ctl(at, "backup every 1h s3://bucket").assert_failed(&[reason, "was not set"]);
            assert!(process.is_running());
        }
    }

    #[test]
    fn the_schedule_outlives_its_scheduler_expires_backups_and_reports_failures() {
        let source = Cluster::builder().separate_processes(3, 1).build();
        source.store(0).set_flag("--scheduler-addr", &source.endpoints());
        source.start();
        let env = source.env();
        source.ctl("ready --wait 60 --replicas 1").assert_success();
        source.ctl("txn put a 1").assert_success();
        let location = path_text(env, "backups");
        source.ctl(&format!("backup every 1s {location} --keep 2s")).assert_success();
        let last = || {
            let status: Value =
                serde_json::from_str(&source.ctl("--json backup status").stdout).ok()?;
            status["status"]["last_backup"][0].as_u64()
        };
        let before = until("two backups are made", || last().filter(|number| *number >= 2));
        let old_leader = source.scheduler(source.scheduler_leader());
        old_leader.kill();
        until("the next leader goes on", || last().filter(|number| *number >= before + 4));
        source.ctl("backup stop").assert_success();
        let listed = json_output(source.ctl(&format!("--json backup list {location}")));
        assert!(listed[0]["number"].as_u64() > Some(1), "none has expired: {listed}");
        assert!(
            listed[0]["earliest_ts"].as_u64() < listed[0]["ts"].as_u64(),
            "none is incremental"
        );
        assert!(source.ctl("backup status").stdout.contains("makes no backups"));

        old_leader.start();
        let not_a_directory = env.write_file("no-directory", "");
        source
            .ctl(&format!("backup every 1h {}", not_a_directory.display()))
            .assert_failed(&["cannot create", "was not set"]);

        // This passes the probe, and fails only the backup.
        std::fs::create_dir(env.path("blocked")).expect("a directory");
        let blocked = env.write_file("blocked/data", "");
        let every = || source.ctl(&format!("backup every 1h {}", path_text(env, "blocked")));
        until("it fails while `ctl` waits", || {
            Some(every()).filter(|output| !output.status.success())
        })
        .assert_failed(&["the first backup failed"]);
        until("the failure is shown", || {
            source.ctl("backup status").stdout.contains("FAILED").then_some(())
        });
        let health = source.ctl("health").stdout;
        assert!(health.contains("the backup to") && health.contains("blocked/data"), "{health}");
        // The old failure does not count against the same command after a repair.
        std::fs::remove_file(&blocked).expect("the path is writable");
        every().assert_success();
    }
}
