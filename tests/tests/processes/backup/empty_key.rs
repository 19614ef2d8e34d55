//! Backups and restores treat the empty key like any other, although an empty key often stands for "no key".

use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::EMPTY_KEY;
use skerry_tests::wait::until_async;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_empty_key_is_backed_up_restored_exported_and_imported() {
    for version in ["1", "2"] {
        let env = TestEnv::new();
        let launch = |name| env.playground().flag("--data-dir", env.path(name));
        let [(_one, from), (_two, to), (_three, last)] = ["one", "two", "three"]
            .map(|name| start_with_address(launch(name).flag("--api-version", version)));
        let location = path_text(&env, "backups");
        let file = path_text(&env, "pairs.jsonl");

        for value in ["old", "new"] {
            for put in ["raw put", "txn put"] {
                ctl_launcher(from, put).arg("").arg(value).run_to_end().assert_success();
            }
            ctl_ok(from, &format!("backup create {location}"));
        }

        ctl_ok(to, &format!("backup restore {location}"));

        ctl_ok(to, &format!("export {file}"));
        ctl_ok(last, &format!("import {file}"));
        assert_eq!(contents(&connect(last).await).await, "=new | =new");

        ctl(last, &format!("import {file}")).assert_failed(&["target range already contains"]);
    }
}

/// The raw empty key is below the boundary `\0`, and the transactional one above it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_find_the_empty_key_beside_the_lowest_boundary() {
    let env = TestEnv::new();
    let (_process, at) = start_cluster(&env, "data");
    ctl_ok(at, "config set raw-boundaries allow");
    let scheduler = SchedulerClient::connect_with(&[at.to_string()], Default::default())
        .await
        .expect("a scheduler");
    let split = async || scheduler.split_regions(vec!["\0".into(), EMPTY_KEY.into()]).await;
    until_async("it is split", async || split().await.ok()?.then_some(())).await;
    let region = scheduler.region(EMPTY_KEY).await.expect("a response").region.expect("a region");
    assert_eq!(region.start_key, "\0", "no region starts at the encoded empty key");

    let client = connect(at).await;
    let pairs = [("", "0"), ("a", "1")];
    client.raw().put_many(pairs).await.expect("a put");
    let mut txn = client.begin().await.expect("a timestamp");
    assert_eq!(txn.get_for_update("").await, Ok(None));
    txn.put_many(pairs).expect("a put");
    txn.commit().await.expect("a commit");
    assert_eq!(contents(&client).await, "=0 a=1 | =0 a=1");
    let txn = client.begin().await.expect("a timestamp");
    let reverse = skerry_client::Scan::default().with_reverse(true);
    for found in [client.raw().stream(&reverse), txn.stream(&reverse)] {
        let keys: Vec<_> = found.map_ok(|(key, _)| key).try_collect().await.expect("a scan");
        assert_eq!(keys, [&b"a"[..], b""]);
    }
    client.raw().delete_range(.."a").await.expect("a deletion");
    assert_eq!(contents(&client).await, "=0 a=1 | a=1");
}
