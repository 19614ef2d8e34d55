//! Range deletions between and during backups and exports: the result is a state that existed, or a refusal.

use std::net::SocketAddr;

use skerry_proto::kvrpcpb::{ApiVersion, DeleteRangeRequest, UnsafeDestroyRangeRequest};
use skerry_tests::client::RegionLeader;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::wait::until;

use super::{
    connect, contents, ctl_json, ctl_ok, fill_txn, json_output, path_text, start_cluster,
    start_with_address,
};

pub(super) async fn delete(
    at: SocketAddr,
    start: &'static str,
    end: &'static str,
    is_unsafe: bool,
) {
    let RegionLeader { mut store, context, .. } =
        RegionLeader::for_key(at, start.as_bytes(), ApiVersion::V1).await.expect("a leader");
    let context = Some(context);
    let start_key = start.into();
    let end_key = end.into();

    if is_unsafe {
        let request = UnsafeDestroyRangeRequest { context, start_key, end_key };
        assert_eq!(
            store.unsafe_destroy_range(request).await.expect("it runs").into_inner(),
            Default::default()
        );
    } else {
        let request = DeleteRangeRequest { context, start_key, end_key, ..Default::default() };
        assert_eq!(
            store.kv_delete_range(request).await.expect("it runs").into_inner(),
            Default::default()
        );
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_range_deletion_blocks_only_restores_of_its_keys_and_times() {
        // If all deleted keys are newer than the first backup, the stores' data shows nothing.
        for (is_unsafe, old_keys) in [(false, "a/1 100 b 100"), (true, "b 100")] {
            let env = TestEnv::new();
            let launch = env.playground();
            let location = path_text(&env, "backups");
            let (process, at) = start_with_address(launch.clone());
            ctl_ok(at, &format!("txn put {old_keys}"));
            let first = ctl_json(at, &format!("backup create {location}"))["ts"].to_string();
            ctl_ok(at, "txn put a/1 30 b 170");
            let before = ctl_json(at, "tso")["ts"].to_string();
            delete(at, "a/", "a0", is_unsafe).await;
            ctl_ok(at, "txn put a/2 1");
            let after = ctl_json(at, "tso")["ts"].to_string();
            ctl_ok(at, "txn put a/2 2");
            process.kill();
            let _process = launch.start();
            let range = r#"the transactional keys from "a/" before "a0""#;
            assert!(ctl_ok(at, &format!("backup create {location}")).contains(range));

            let (_other, to) = start_cluster(&env, "other");
            let restore = |ts: &str, words: &str| {
                ctl(to, &format!("backup restore {location} --at {ts} --into-prefix {words}"))
            };
            let refused = restore(&before, "0:");
            refused.assert_failed(&[range, &first]);
            let nearest = refused
                .stderr
                .rsplit("--at ")
                .next()
                .and_then(|line| line.split(' ').next())
                .expect("it is named");
            restore(&before, "1:b --prefix b").assert_success();
            assert!(restore(&before, "2: --skip-deleted").stdout.contains(range));
            restore(nearest, "3:").assert_success();
            restore(&after, "4:").assert_success();
            assert_eq!(
                contents(&connect(to).await).await,
                "1:b=170 2:b=170 3:b=170 4:a/2=1 4:b=170 | "
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_deletion_during_a_backup_moves_its_timestamp_and_fails_an_export() {
        let env = TestEnv::new();
        let (_process, at) = start_cluster(&env, "data");
        let file = path_text(&env, "pairs");
        fill_txn(&connect(at).await, 26 * 400).await;

        let slowly = |words: String| {
            tokio::task::spawn_blocking(move || ctl(at, &format!("--json {words} --rate 1")))
        };
        let has_barrier =
            |name| until("it has begun", || ctl_ok(at, "gc status").contains(name).then_some(()));

        let backup = slowly(format!("backup create {}", path_text(&env, "backups")));
        has_barrier("backup-");
        let export = slowly(format!("export {file}"));
        has_barrier("copy-");

        let before = ctl_json(at, "tso")["ts"].as_u64();
        delete(at, "b", "q", false).await;

        let backup = json_output(backup.await.expect("it ends"));
        assert!(
            backup["ts"].as_u64() > before && backup["transactional_pairs"] == 11 * 400,
            "{backup}"
        );

        export.await.expect("it ends").assert_failed(&[r#"from "b" before "q""#]);
        assert!(!env.path("pairs").exists());
    }
}
