//! Transactions of the crate `tikv-client`, unmodified: optimistic and pessimistic, in two phases, with async commit
//! and in one phase; several clients at a time, and one that dies between its two phases.

use skerry_proto::kvrpcpb::write_conflict::Reason;
use skerry_proto::kvrpcpb::{Mutation, PrewriteRequest};
use tikv_client::{CheckLevel, Snapshot, Transaction, TransactionOptions};

use super::*;

async fn client(cluster: &Cluster) -> TransactionClient {
    let config = config(cluster.api_version);
    let client = TransactionClient::new_with_config(endpoints(&cluster.process), config).await;
    client.expect("a ready cluster is found")
}

/// A snapshot at the current timestamp.
async fn snapshot(client: &TransactionClient) -> Snapshot {
    let now = client.current_timestamp().await.expect("a timestamp");
    client.snapshot(now, TransactionOptions::new_optimistic())
}

async fn get(client: &TransactionClient, name: &str) -> Option<Value> {
    snapshot(client).await.get(key(name)).await.expect("a get")
}

/// Returns the reason of a write conflict, or `None` for any other error.
fn conflict_reason(error: &tikv_client::Error) -> Option<Reason> {
    let conflict = key_error(error)?.conflict.as_ref()?;
    Reason::try_from(conflict.reason).ok()
}

async fn put_all(client: &TransactionClient, options: TransactionOptions, pairs: &[(&str, &str)]) {
    let mut txn = client.begin_with_options(options).await.expect("a transaction");
    for (name, text) in pairs {
        txn.put(key(name), *text).await.expect("a put is kept");
    }
    txn.commit().await.expect("there is no conflict");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_of_two_conflicting_transactions_fails() {
    on_both_versions(async |cluster| {
        let client = client(cluster).await;

        let mut first = client.begin_optimistic().await.expect("a transaction");
        let mut second = client.begin_optimistic().await.expect("a transaction");
        for (txn, text) in [(&mut first, "one"), (&mut second, "two")] {
            assert_eq!(txn.get(key("k")).await.expect("a get"), None);
            txn.put(key("k"), text).await.expect("a put");
        }

        first.commit().await.expect("it is the first to commit");
        let error = second.commit().await.expect_err("it read what is no longer true");
        assert_eq!(conflict_reason(&error), Some(Reason::Optimistic), "{error:?}");

        second.rollback().await.expect("a rollback");
        assert_eq!(get(&client, "k").await, value("one"));
    })
    .await;
}

/// Adds one to a number under its lock, as often as it takes.
async fn add_one(client: &TransactionClient) {
    loop {
        let mut txn = client.begin_pessimistic().await.expect("a transaction");
        if add_one_in(&mut txn).await.is_ok() {
            return;
        }
        // Another transaction committed between this one's timestamp and its lock, or the wait timed out.
        txn.rollback().await.expect("a rollback");
    }
}

async fn add_one_in(txn: &mut Transaction) -> tikv_client::Result<()> {
    let text = txn.get_for_update(key("counter")).await?.unwrap_or_default();
    let number: u32 = String::from_utf8_lossy(&text).parse().unwrap_or(0);
    txn.put(key("counter"), (number + 1).to_string()).await?;
    txn.commit().await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_dies_between_its_phases_blocks_others_no_longer_than_its_locks_live() {
    let env = TestEnv::new();
    let cluster = Cluster::start(&env, ApiVersion::V1).await;
    let client = client(&cluster).await;
    put_all(&client, TransactionOptions::new_optimistic(), &[("a", "old"), ("b", "old")]).await;

    // The client commits its secondary key in the background.
    for name in ["a", "b"] {
        wait::until_async("its lock is gone", async || {
            snapshot(&client).await.get(key(name)).await.ok()
        })
        .await;
    }
    let start = client.current_timestamp().await.expect("a timestamp").version();
    let direct_client = cluster.direct_client().await;
    let put = |name: &str| Mutation {
        key: Bytes::from(name.to_string()),
        value: "lost".into(),
        ..Default::default()
    };
    let prewrite = PrewriteRequest {
        context: direct_client.context(),
        mutations: vec![put("a"), put("b")],
        primary_lock: "a".into(),
        start_version: start,
        lock_ttl: 300,
        ..Default::default()
    };
    let response =
        direct_client.store().kv_prewrite(prewrite).await.expect("a response").into_inner();
    assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");

    // Both hit the lock, check the primary key, and roll the dead transaction back once its TTL has expired.
    let read = wait::until_async("the lock is over", async || {
        snapshot(&client).await.get(key("b")).await.ok()
    });
    assert_eq!(read.await, value("old"));
    let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
    put_all(&client, options, &[("a", "new"), ("b", "new")]).await;
    assert_eq!(get(&client, "a").await, value("new"));
    cluster.process.stop().assert_success();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_become_visible_at_commit() {
        on_both_versions(async |cluster| {
            let client = client(cluster).await;
            let mut txn = client.begin_optimistic().await.expect("a transaction");
            txn.put(key("a"), "aa").await.expect("a put");
            txn.put(key("b"), "bb").await.expect("a put");
            txn.put(key("c"), vec![7; 10_000]).await.expect("a put");
            assert_eq!(
                txn.get(key("a")).await.expect("a get"),
                value("aa"),
                "it sees what it wrote"
            );
            assert_eq!(get(&client, "a").await, None, "other transactions do not");
            txn.commit().await.expect("a commit").expect("it has a timestamp");
            assert_eq!(get(&client, "a").await, value("aa"));
            assert_eq!(get(&client, "c").await, Some(vec![7; 10_000]));

            let before = snapshot(&client).await;
            let mut txn = client.begin_optimistic().await.expect("a transaction");
            txn.delete(key("a")).await.expect("a delete");
            txn.put(key("d"), "dd").await.expect("a put");
            let found = txn.scan(key("a")..key("z"), 10).await.expect("a scan");
            let found = found.map(|pair| pair.0).collect();
            assert_eq!(key_texts(found), ["b", "c", "d"], "its own changes are in its scan");
            txn.commit().await.expect("a commit");

            let mut before = before;
            assert_eq!(before.get(key("a")).await.expect("a get"), value("aa"), "the past stays");
            let found = before.scan_keys(key("a")..key("z"), 10).await.expect("a scan");
            assert_eq!(key_texts(found.collect()), ["a", "b", "c"]);
            let mut now = snapshot(&client).await;
            let found = now.scan(key("b")..key("c"), 10).await.expect("a scan");
            assert_eq!(texts(found.collect()), ["b=bb"]);
            let found = now.scan_keys_reverse(key("a")..key("z"), 2).await.expect("a scan");
            assert_eq!(key_texts(found.collect()), ["d", "c"]);
            let found = now.batch_get(["d", "a", "b"].map(key)).await.expect("a batch get");
            let mut found = texts(found.collect());
            found.sort();
            assert_eq!(found, ["b=bb", "d=dd"]);
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transactions_see_neither_rolled_back_writes_nor_raw_pairs() {
        on_both_versions(async |cluster| {
            let client = client(cluster).await;
            cluster.client.put(key("k"), "raw").await.expect("a raw put");

            for mut txn in [
                client.begin_optimistic().await.expect("a transaction"),
                client.begin_pessimistic().await.expect("a transaction"),
            ] {
                txn.put(key("k"), "never").await.expect("a put");
                txn.rollback().await.expect("a rollback");
                assert_eq!(get(&client, "k").await, None);
            }

            put_all(&client, TransactionOptions::new_optimistic(), &[("k", "txn")]).await;
            assert_eq!(cluster.client.get(key("k")).await.expect("a raw get"), value("raw"));
            assert_eq!(get(&client, "k").await, value("txn"));
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn async_and_one_phase_commits_write_all_their_keys() {
        on_both_versions(async |cluster| {
            let client = client(cluster).await;
            let ways = [
                TransactionOptions::new_optimistic().use_async_commit(),
                TransactionOptions::new_optimistic().try_one_pc(),
                TransactionOptions::new_pessimistic().use_async_commit(),
                TransactionOptions::new_pessimistic().try_one_pc(),
            ];

            for (round, way) in ways.into_iter().enumerate() {
                let text = format!("round {round}");
                put_all(&client, way, &[("a", &text), ("b", &text), ("c", &text)]).await;
                for name in ["a", "b", "c"] {
                    assert_eq!(get(&client, name).await, value(&text), "{name} in {text}");
                }
            }
        })
        .await;
    }

    /// This client uses async commit for any number of keys, and SurrealDB asks for it by default.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_async_commit_may_have_ten_thousand_keys() {
        on_both_versions(async |cluster| {
            let client = client(cluster).await;
            let names: Vec<_> = (0..10_000).map(|number| format!("record/{number:05}")).collect();
            let pairs: Vec<_> = names.iter().map(|name| (&name[..], "v")).collect();
            put_all(&client, TransactionOptions::new_optimistic().use_async_commit(), &pairs).await;
            let found =
                snapshot(&client).await.scan_keys(key("record/")..key("record0"), 10_001).await;
            assert_eq!(found.expect("a scan").count(), 10_000);
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_pessimistic_transaction_waits_for_a_locked_key() {
        on_both_versions(async |cluster| {
            let client = std::sync::Arc::new(client(cluster).await);
            put_all(&client, TransactionOptions::new_optimistic(), &[("k", "before")]).await;

            let mut first = client.begin_pessimistic().await.expect("a transaction");
            assert_eq!(first.get_for_update(key("k")).await.expect("a lock"), value("before"));

            let waits = std::sync::Arc::clone(&client);
            let second = tokio::spawn(async move {
                let mut txn = waits.begin_pessimistic().await.expect("a transaction");
                let mut locked = txn.get_for_update(key("k")).await;
                // A request that had to wait gets a retry error, as with TiKV.
                if locked.as_ref().err().and_then(conflict_reason) == Some(Reason::PessimisticRetry)
                {
                    txn.rollback().await.expect("a rollback");
                    txn = waits.begin_pessimistic().await.expect("a transaction");
                    locked = txn.get_for_update(key("k")).await;
                }

                let found = locked.expect("the lock is gone in time");
                txn.put(key("k"), "second").await.expect("a put");
                txn.commit().await.expect("it has the lock");
                found
            });

            first.rollback().await.expect("a rollback");
            assert_eq!(second.await.expect("a client does not panic"), value("before"));
            assert_eq!(get(&client, "k").await, value("second"));
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_pessimistic_transactions_lose_no_increment() {
        on_both_versions(async |cluster| {
            let client = std::sync::Arc::new(client(cluster).await);

            let counters: Vec<_> = (0..4)
                .map(|_| std::sync::Arc::clone(&client))
                .map(|client| {
                    tokio::spawn(async move {
                        for _ in 0..5 {
                            add_one(&client).await;
                        }
                    })
                })
                .collect();
            for counter in counters {
                counter.await.expect("a client does not panic");
            }

            assert_eq!(get(&client, "counter").await, value("20"));
        })
        .await;
    }
}
