//! Quotas on stored bytes, from `ctl` to the client's error.

use skerry_proto::types::KeyspaceId;
use skerry_tests::client::http_with_body;
use skerry_tests::process::ctl;

use super::roles::issue;
use super::*;

const KIB: u64 = 1 << 10;

async fn commit(client: &Client, key: &str, value: Option<Vec<u8>>) -> skerry_client::Result<()> {
    let mut txn = client.begin().await?;
    match value {
        Some(value) => txn.put(key, value)?,
        None => txn.delete(key)?,
    }
    txn.commit().await.map(drop)
}

fn is_refused<T>(result: skerry_client::Result<T>) -> bool {
    result
        .map_err(|error| assert!(error.to_string().contains("over its quota"), "{error}"))
        .is_err()
}

/// Raw pairs and transactions can be led by different stores, which learn of a change one by one.
async fn until_refused(client: &Client, expected: bool) {
    until_async("the stores know", async || {
        let results =
            [client.raw().put("a/probe", "").await, commit(client, "a/probe", Some(vec![1])).await];
        (results.map(is_refused) == [expected; 2]).then_some(())
    })
    .await;
}

async fn until_stores(scheduler: SocketAddr, scope: &str, kib: u64) {
    until_async("it is measured", async || {
        let all: Vec<serde_json::Value> =
            serde_json::from_str(&ctl(scheduler, "--json quota list").stdout).ok()?;
        let stored = all.iter().find(|quota| quota["tenant"] == scope)?["stored_bytes"].as_u64()?;
        (stored.abs_diff(kib * KIB) < 100 * KIB).then_some(())
    })
    .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scope_over_its_quota_can_only_read_and_delete() {
        for (version, stores, scope) in [("1", "3", "client/a"), ("2", "1", "keyspace/shop")] {
            let env = TestEnv::new();
            let certs = Certs::create(&env, "certs");
            let config = "server.store-heartbeat-interval = '300ms'\nscheduler.leader-schedule-limit = 0\n\
            [security]\nmode = 'accept'\n\
            limited-clients = [{ name = 'a', start = 'a/', end = 'a0' }, { name = 'b', start = 'a/', end = 'c' }]";
            let launch = certs
                .secure(env.replicated_playground(), config)
                .flag("--api-version", version)
                .flag("--stores", stores);
            let dialers = ["a", "b"]
                .map(|name| if version == "1" { issue(&certs, name) } else { Dialer::default() });
            let keyspace = KeyspaceId::try_from(1).ok().filter(|_| version == "2");

            let process = launch.start();
            let scheduler = process.addresses().scheduler;
            if keyspace.is_some() {
                assert_eq!(
                    http_with_body(
                        scheduler,
                        "POST",
                        "/pd/api/v2/keyspaces",
                        r#"{"name": "shop"}"#
                    )
                    .0,
                    200
                );
            }

            let client = connect(scheduler, dialers[0].clone()).await.in_keyspace(keyspace);
            let other = connect(scheduler, dialers[1].clone()).await;
            let value = || vec![0; 1 << 20];
            other.raw().put("b/raw", value()).await.expect("a put");
            client.raw().put("a/raw", value()).await.expect("a put");
            commit(&client, "a/txn", Some(value())).await.expect("a commit");

            until_stores(scheduler, scope, 2_048).await;

            ctl(scheduler, "quota set client/typo 1MiB")
                .assert_failed(&["no quota scope", "quota list"]);
            ctl(scheduler, &format!("quota set {scope} 1500KiB")).assert_success();
            until_refused(&client, true).await;
            assert!(is_refused(client.raw().update("a/raw", "swapped").await));
            assert_eq!(client.raw().get("a/raw").await.expect("a get"), Some(value()));
            commit(&client, "a/probe", None).await.expect("a delete");
            other.raw().put("a/shared", "").await.expect("the quota is not its own");
            assert!(ctl(scheduler, "quota list").stdout.contains("refused"));
            assert!(
                ctl(scheduler, "health").stdout.contains(&format!("{scope} is over its quota"))
            );
            let series = format!("skerry_scheduler_tenant_quota_bytes{{tenant=\"{scope}\"}}");
            assert_eq!(metric(&Dialer::default(), scheduler, &series).await, 1_500 * KIB);

            client.raw().delete_range("a/r".."a/s").await.expect("a delete");
            until_refused(&client, false).await;

            ctl(scheduler, &format!("quota set {scope} 500KiB")).assert_success();

            drop((client, other));
            process.stop();
            let process = launch.start();
            let scheduler = process.addresses().scheduler;
            let client = connect(scheduler, dialers[0].clone()).await.in_keyspace(keyspace);
            until_refused(&client, true).await;

            ctl(scheduler, &format!("quota unset {scope}")).assert_success();
            until_refused(&client, false).await;
        }
    }
}
