//! Large restores and imports split regions, ingest files and resume after an interruption. Also tests stores that
//! transfer backup files themselves.

use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::decode_bytes;
use skerry_tests::client::{self, http};
use skerry_tests::s3::{BUCKET, FakeS3};
use skerry_tests::wait::until;

use super::*;

fn ingested_tables(process: &Process) -> u64 {
    let metrics = http(process.addresses().status, "GET", "/metrics").1;
    let line = metrics.lines().find_map(|line| line.strip_prefix("skerry_ingested_tables_total "));
    line.expect("it is exported").parse().expect("a count")
}

/// Runs a command slowly, and kills it once it has saved some progress.
fn interrupt(at: SocketAddr, words: &str) {
    let process = ctl_launcher(at, &format!("{words} --rate 1")).start_until_logged("");
    until("it has a checkpoint", || {
        let state: Value = serde_json::from_str(&http(at, "GET", "/pd/api/v1/backup").1).ok()?;
        let has_progress = |restore: &Value| restore["checkpoint"]["done"].as_u64() > Some(0);
        state["restores"].as_object()?.values().any(has_progress).then_some(())
    });
    process.kill();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_and_an_import_split_regions_and_ingest_tables() {
        let env = TestEnv::new();
        let (_source, from) = start_cluster(&env, "source");
        let location = path_text(&env, "backups");
        let client = connect(from).await;

        fill_raw(&client, 20_000).await;
        fill_txn(&client, 3_000).await;
        ctl_ok(from, &format!("backup create {location} --rate 0"));
        let expected = (raw_pairs(&client).await, txn_pairs(&client).await);

        for (name, words) in [
            ("restored", format!("backup restore {location}")),
            ("imported", format!("import tikv://{from} --raw --txn --no-ttl")),
        ] {
            let (target, to) = start_cluster(&env, name);
            let regions = || ctl_json(to, "region list").as_array().expect("a list").len();
            let before = regions();

            ctl_ok(to, &words);
            assert!(ingested_tables(&target) >= 10, "{name}");
            assert_eq!(regions(), before + 1, "{name}");

            // Regression: it was split at a raw key, and TiKV's transactional clients failed in both parts.
            let scheduler =
                SchedulerClient::connect_with(&[to.to_string()], Default::default()).await.unwrap();
            for region in scheduler.scan_regions(b"", 100).await.unwrap() {
                let start = region.region.unwrap().start_key;
                assert!(start.is_empty() || decode_bytes(&start).is_ok(), "{name}: {start:?}");
            }

            // The ingested tables survive a kill.
            target.kill();
            let (_target, to) = start_cluster(&env, name);
            let copy = connect(to).await;
            assert!((raw_pairs(&copy).await, txn_pairs(&copy).await) == expected, "{name}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_with_small_entries_gets_small_batches() {
        let env = TestEnv::new();
        let config = env.write_file("small.toml", "[storage]\nentry-size-max = \"1MiB\"\n");
        let (_source, from) = start_cluster(&env, "source");
        let (_target, to) = start_with_address(env.playground().flag("--config", config));
        fill_txn(&connect(from).await, 2_000).await;
        fill_raw(&connect(from).await, 500).await;
        for (kind, pairs) in [("txn", 2_000), ("raw", 500)] {
            assert_eq!(
                ctl_json(to, &format!("import tikv://{from} --{kind} --no-ttl"))["pairs"],
                pairs
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_interrupted_restore_or_import_resumes_from_the_same_source() {
        let env = TestEnv::new();
        let (_source, from) = start_cluster(&env, "source");
        let (_target, to) = start_cluster(&env, "target");
        let location = path_text(&env, "backups");
        let keys: Vec<_> = (1..20).map(|number| format!("key-{:05}", 200 * number)).collect();
        client::split_at_keys(from, &keys.iter().map(String::as_str).collect::<Vec<_>>())
            .await
            .expect("the splits");
        fill_raw(&connect(from).await, 4_000).await;
        ctl_ok(from, &format!("backup create {location} --rate 0"));
        let mut expected = raw_pairs(&connect(from).await).await;
        let restore = format!("backup restore {location}");
        interrupt(to, &restore);
        ctl_ok(from, "raw put key-03999 newer");
        ctl_ok(from, &format!("backup create {location} --rate 0"));
        ctl_ok(to, "raw put key-00000 not-written-again");
        expected.insert("key-00000".into(), "not-written-again".into());

        ctl(to, &format!("{restore} --overwrite")).assert_failed(&["backup 1", "--resume"]);
        ctl(to, &format!("{restore} --resume --backup 2")).assert_failed(&["is of backup 1"]);
        assert_eq!(ctl_json(to, &format!("{restore} --resume"))["pairs"], 4_000);
        assert!(raw_pairs(&connect(to).await).await == expected, "the pairs differ");
        ctl(to, &format!("{restore} --resume")).assert_failed(&["leave out --resume"]);

        interrupt(to, &format!("{restore} --overwrite"));
        ctl(to, &format!("{restore} --restart")).assert_failed(&["target range already contains"]);
        // After a restart, even a refused one, nothing that the first run has written is skipped.
        ctl_ok(to, "raw delete key-00000");
        ctl_ok(to, &format!("{restore} --resume"));
        assert!(ctl_ok(to, "raw get key-00000").starts_with("00000"));

        let import = format!("import tikv://{from} --raw --no-ttl --into-prefix copy/");
        interrupt(to, &import);
        assert_eq!(ctl_json(to, &format!("{import} --resume"))["pairs"], 4_000);
        interrupt(to, &format!("{import} --overwrite"));
        ctl_ok(to, "raw put copy/key-00000 not-written-again");
        ctl(to, &format!("{import} --resume")).assert_failed(&["key-00000", "differs"]);

        let import = import.replace("copy/", "again/");
        interrupt(to, &import);
        ctl_ok(to, "raw put again/no-longer-in-the-source 1");
        ctl(to, &format!("{import} --resume")).assert_failed(&["the copy has 4001 keys"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stores_transfer_backup_files_and_do_not_retain_the_credentials() {
        const SECRET: &str = "a-secret-of-this-job";

        let env = TestEnv::new();
        let s3 = FakeS3::start();
        let launch =
            |name| env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name));
        let (process, at) =
            start_with_address(launch("data").environment([("NO_PROXY", "127.0.0.1")]));

        let key = path_text(&env, "key");
        ctl_ok(at, &format!("backup keygen {key}"));
        ctl_ok(at, "txn put a 1");
        ctl_ok(at, "raw put r 2");

        let with_s3 = |at, words: &str| {
            let launch = ctl_launcher(at, &format!("--json backup {words} --key-file {key}"))
                .environment(s3.environment());
            json_output(launch.environment([("AWS_SECRET_ACCESS_KEY", SECRET)]).run_to_end())
        };

        for verb in ["create", "restore --into-keyspace other --into-prefix old/"] {
            let done = with_s3(at, &format!("{verb} s3://{BUCKET}/one"));
            assert!(
                done["store_jobs"].as_u64() >= Some(4) && done["store_trouble"].is_null(),
                "{done}"
            );
        }
        assert_eq!(
            contents(&connect(at).await.in_keyspace(1_u32.try_into().ok())).await,
            "old/a=1 | old/r=2"
        );

        assert_eq!(
            with_s3(at, &format!("create {}", path_text(&env, "directory")))["store_jobs"],
            0
        );

        // The secret is neither in the log nor in the data directory.
        assert!(!process.stop().stderr.contains(SECRET));
        let found =
            std::process::Command::new("grep").args(["-rq", SECRET]).arg(env.path("data")).status();
        assert_eq!(found.expect("grep runs").code(), Some(1));

        // This store's requests lead to another server.
        let elsewhere = FakeS3::start();
        let [(_, proxy), ..] = elsewhere.environment();
        let (_process, at) = start_with_address(
            launch("misled").environment([("HTTP_PROXY", &*proxy), ("NO_PROXY", "none")]),
        );

        for words in [format!("restore s3://{BUCKET}/one"), format!("create s3://{BUCKET}/two")] {
            let done = with_s3(at, &words);
            assert!(
                done["store_trouble"].to_string().contains("[corruption=backup-file]"),
                "{done}"
            );
        }

        assert_eq!(contents(&connect(at).await).await, "a=1 | r=2");
        assert_eq!(with_s3(at, &format!("verify s3://{BUCKET}/two"))["files"], 2);
    }

    /// A store holds a few files in memory, where a pair takes far more than its bytes.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_file_has_a_limited_number_of_pairs() {
        let env = TestEnv::new();
        let (_source, at) = start_cluster(&env, "source");
        let location = path_text(&env, "backups");
        connect(at)
            .await
            .raw()
            .put_many((0..200_000).map(|number| (format!("k{number:08}"), "v")))
            .await
            .expect("a write");
        ctl_ok(at, &format!("backup create {location} --rate 0"));
        assert!(ctl_json(at, &format!("backup verify {location}"))["files"].as_u64() >= Some(2));
    }
}
