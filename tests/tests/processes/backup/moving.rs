//! Data migration: importing from a running cluster, and exporting to a plain file and importing it again.

use skerry_client_core::BackupExt as _;
use skerry_tests::client::http_with_body;
use skerry_tests::wait::until;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pairs_move_between_clusters_and_through_a_file() {
    let env = TestEnv::new();
    let [(_one, from), (_two, to), (_three, last)] =
        ["one", "two", "three"].map(|name| start_cluster(&env, name));
    let source = connect(from).await;
    fill_txn(&source, 2_500).await;
    source
        .raw()
        .put_many([(&b"\xff\x00"[..], &b"\xfe"[..]), (b"empty", b"")])
        .await
        .expect("a put");
    source.raw().put_with_ttl("session", "s", 100_000).await.expect("a put");

    ctl(to, &format!("import tikv://{from}")).assert_failed(&["--raw, --txn or both"]);
    assert_eq!(ctl_json(to, &format!("import tikv://{from} --raw --txn"))["pairs"], 2_503);
    ctl(to, &format!("import tikv://{from} --txn"))
        .assert_failed(&["target range already contains"]);
    let file = path_text(&env, "pairs.jsonl");
    assert_eq!(ctl_json(to, &format!("export {file}"))["pairs"], 2_503);
    ctl(to, &format!("export {file}")).assert_failed(&["already exists"]);
    let lines = std::fs::read_to_string(&file).expect("it is text");
    let broken = env.write_file("broken.jsonl", &format!("{lines}{{}}\n"));
    ctl(last, &format!("import {}", broken.display())).assert_failed(&["line 2504 of"]);
    ctl_ok(last, &format!("import {file}"));

    let copy = connect(last).await;
    assert!(txn_pairs(&copy).await == txn_pairs(&source).await, "the transactional keys differ");
    assert_eq!(raw_pairs(&copy).await, raw_pairs(&source).await);
    let ttl = copy.raw().ttl("session").await.expect("a read").expect("it is there");
    assert!((99_000..=100_005).contains(&ttl), "{ttl}");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_import_notices_that_its_source_was_written_meanwhile() {
        let env = TestEnv::new();
        let [(_one, from), (_two, to)] = ["one", "two"].map(|name| start_cluster(&env, name));
        let pairs = (0..5_000).map(|number| (format!("key-{number:04}"), vec![7; 1_000]));
        connect(from).await.raw().put_many(pairs).await.expect("a put");
        let import = ctl_launcher(to, &format!("import tikv://{from} --raw --no-ttl --rate 1"))
            .start_until_logged("");
        until("the first key is copied", || {
            ctl(to, "raw get key-0000").status.success().then_some(())
        });
        ctl_ok(from, "raw put key-0000 changed");
        import.wait_for_exit().assert_failed(&["not equal to its source", "key-0000"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_names_the_tenants_and_column_families_that_it_leaves_out() {
        let env = TestEnv::new();
        let [(_one, from), (_two, to)] = ["one", "two"].map(|name| start_cluster(&env, name));
        let export = format!("export {}", path_text(&env, "pairs.jsonl"));
        ctl_ok(from, "etcd create shop");
        ctl(from, &export).assert_failed(&["no keys to export", "the etcd tenant shop"]);

        ctl_ok(from, "raw put a 1");
        connect(from)
            .await
            .put_many_with_ttls("write", [(b"b".to_vec(), b"2".to_vec(), 0)])
            .await
            .unwrap();
        for report in [ctl_ok(from, &export), ctl_ok(to, &format!("import tikv://{from} --raw"))] {
            assert!(report.contains("LEFT OUT: the etcd tenant shop"), "{report}");
            assert!(
                report.contains("LEFT OUT: the raw keys in the column family write"),
                "{report}"
            );
        }
        assert!(!ctl_ok(from, &format!("{export}.part --prefix a")).contains("LEFT OUT"));
    }

    #[test]
    fn an_export_names_the_keyspaces_that_it_leaves_out() {
        let env = TestEnv::new();
        let (_cluster, at) = start_with_address(env.playground().flag("--api-version", "2"));
        assert_eq!(
            http_with_body(at, "POST", "/pd/api/v2/keyspaces", r#"{"name": "shop"}"#).0,
            200
        );
        ctl_ok(at, "txn put a 1");

        let report = ctl_ok(at, &format!("export {}", path_text(&env, "pairs.jsonl")));
        assert!(report.contains("LEFT OUT: the keyspace shop"), "{report}");
    }
}
