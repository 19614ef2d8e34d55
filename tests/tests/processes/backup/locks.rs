//! No client stops backups or restores: not by its locks, its range deletions, or the size of its pairs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skerry_client::{Event, Ts, WatchOptions};
use skerry_client_core::WatchOptionsExt as _;
use skerry_proto::backuppb::Space;
use skerry_proto::kvrpcpb::{ApiVersion, Mutation, PrewriteRequest};
use skerry_tests::client::{RegionLeader, http, split_at_keys};
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{WAIT_TIMEOUT, until, until_async};

use super::range_deletions::delete;
use super::{connect, contents, ctl_ok, fill_txn, path_text, raw_pairs, txn_pairs};

const ENTRY_BYTES: usize = 1 << 20;

fn one_node() -> Cluster {
    Cluster::builder().nodes(1).start()
}

/// Returns a prewrite that cannot be pushed, and lives for an hour.
fn prewrite(key: &'static str, primary: &'static str, start_ts: u64) -> PrewriteRequest {
    PrewriteRequest {
        mutations: vec![Mutation { key: key.into(), value: "1".into(), ..Default::default() }],
        primary_lock: primary.into(),
        start_version: start_ts,
        lock_ttl: 3_600_000,
        ..Default::default()
    }
}

/// Returns `false` if the request is too large for an entry.
async fn send(address: SocketAddr, request: PrewriteRequest) -> bool {
    let key = &request.mutations[0].key;
    until_async("a leader takes the prewrite", async || {
        let RegionLeader { mut store, context, .. } =
            RegionLeader::for_key(address, key, ApiVersion::V1).await.ok()?;
        let request = PrewriteRequest { context: Some(context), ..request.clone() };
        let response = store.kv_prewrite(request).await.ok()?.into_inner();
        assert!(response.errors.is_empty(), "{:?}", response.errors);
        response.region_error.map_or(Some(true), |error| error.raft_entry_too_large.map(|_| false))
    })
    .await
}

/// Leaves one live transaction of each kind. Only that of the key `pushed` can be pushed.
async fn leave_locks(cluster: &Cluster) {
    split_at_keys(cluster.address(), &["m"]).await.expect("a split");
    let [stuck, orphan, pushed, complete] = [(); 4].map(|()| cluster.timestamp());

    for request in [
        prewrite("a-stuck", "z-stuck", stuck),
        prewrite("z-stuck", "z-stuck", stuck),
        prewrite("orphan", "missing", orphan),
        PrewriteRequest { min_commit_ts: pushed + 1, ..prewrite("pushed", "pushed", pushed) },
        prewrite("same-start", "same-start", pushed),
        PrewriteRequest {
            use_async_commit: true,
            secondaries: vec!["y".into()],
            ..prewrite("b", "b", complete)
        },
        PrewriteRequest { use_async_commit: true, ..prewrite("y", "b", complete) },
    ] {
        assert!(send(cluster.address(), request).await);
    }
}

fn locked_keys(cluster: &Cluster, flags: &str) -> Vec<String> {
    let listed = cluster.ctl_json(format!("txn locks {flags}").trim());
    let transactions = listed["transactions"].as_array().expect("a list");
    transactions
        .iter()
        .map(|found| found["first_key"].as_str().expect("text").to_string())
        .collect()
}

fn back_up_and_restore(source: &Cluster, target: &Cluster) {
    let location = path_text(source.env(), "backups");
    source.ctl_ok(&format!("backup create {location}"));
    target.ctl_ok(&format!("backup restore {location}"));
}

/// Follows the transactional keys as the log does, while `before` runs and for `time` more. Returns the committed keys.
async fn follow_log(
    address: SocketAddr,
    time: Duration,
    before: impl Future<Output = ()>,
) -> Vec<Vec<u8>> {
    let client = connect(address).await.with_deadline(2 * WAIT_TIMEOUT);
    let options = WatchOptions::prefix("").bulk(Space::Transactional);
    let mut watch = client.watch(options).await.expect("it opens");
    before.await;

    let end_ms =
        client.timestamp().await.expect("a timestamp").physical_ms() + time.as_millis() as u64;
    let mut keys = BTreeSet::new();
    loop {
        match watch.next().await.expect("the checkpoint advances") {
            Event::Checkpoint(ts) if ts.physical_ms() > end_ms => {
                return keys.into_iter().collect::<Vec<_>>();
            }
            Event::Commit { changes, .. } => {
                keys.extend(changes.into_iter().map(|change| change.key))
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_pairs_restore_with_the_same_settings() {
    let config = "[storage]\nentry-size-max = \"1MiB\"";
    let [source, target] = [(); 2].map(|()| Cluster::builder().nodes(1).config(config).start());
    let client = connect(source.address()).await;
    let mut length = ENTRY_BYTES - 128;
    while client.raw().put("raw", vec![7_u8; length]).await.is_err() {
        length -= 1;
    }

    // The smallest lock has a short primary key, and no TTL or other field.
    let start_ts = source.timestamp();
    let mut request = PrewriteRequest { lock_ttl: 0, ..prewrite("large", "p", start_ts) };
    request.mutations[0].value = Bytes::from(vec![7_u8; length]);
    while !send(source.address(), request.clone()).await {
        length -= 1;
        request.mutations[0].value.truncate(length);
    }
    let commit = PrewriteRequest { try_one_pc: true, ..prewrite("p", "p", start_ts) };
    assert!(send(source.address(), commit).await);

    // A batch that spans two regions repeats its long first key in every lock.
    let keys = (0..1_000).map(|number| format!("b{number}")).chain(["a".repeat(8_000)]);
    let pairs: Vec<_> = keys.map(|key| (key, vec![1_u8])).collect();
    client.transaction(async |txn| txn.put_many(pairs.clone())).await.expect("a commit");
    split_at_keys(target.address(), &["b5"]).await.expect("a split");

    back_up_and_restore(&source, &target);
    let restored = connect(target.address()).await;
    let transactional = txn_pairs(&restored).await;
    assert_eq!(transactional[&b"large"[..]].len(), length);
    assert!(transactional == txn_pairs(&client).await);
    assert!(raw_pairs(&restored).await == raw_pairs(&client).await);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_resolves_the_locks_that_it_cannot_push() {
        let source = one_node();
        let target = one_node();
        leave_locks(&source).await;

        back_up_and_restore(&source, &target);
        assert_eq!(contents(&connect(target.address()).await).await, "b=1 y=1 | ");
        assert_eq!(locked_keys(&source, ""), ["pushed"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_backup_log_resolves_the_locks_that_it_cannot_push() {
        let cluster = one_node();
        let committed = follow_log(cluster.address(), Duration::ZERO, leave_locks(&cluster)).await;
        assert_eq!(committed, [b"b", b"y"]);
        assert_eq!(locked_keys(&cluster, ""), ["pushed"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_operator_finds_and_aborts_an_old_lock() {
        let cluster = one_node();
        let now = cluster.timestamp();
        let old = now - Ts::compose(60_000, 0).get();
        for (key, start_ts) in [("a", now), ("b", now), ("secret", old)] {
            assert!(send(cluster.address(), prewrite(key, key, start_ts)).await);
        }

        until("health names the key", || {
            cluster.ctl("health").stdout.contains("secret").then_some(())
        });
        let (_, overview) = http(cluster.address(), "GET", "/page/overview");
        assert!(!overview.contains("secret"), "{overview}");
        assert_eq!(locked_keys(&cluster, "--limit 1"), ["secret"]);
        assert_eq!(locked_keys(&cluster, &format!("--after {old}")), ["a", "b"]);

        assert!(cluster.ctl_ok(&format!("txn locks --abort {old}")).contains("is rolled back"));
        cluster.ctl(&format!("txn locks --abort {now}")).assert_failed(&["--primary"]);
        cluster.ctl_ok(&format!("txn locks --abort {now} --primary a"));
        assert_eq!(locked_keys(&cluster, ""), ["b"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn constant_range_deletions_stop_neither_a_backup_nor_the_log() {
        let cluster = one_node();
        let address = cluster.address();
        fill_txn(&connect(address).await, 2_000).await;
        let deleters = [false, true].map(|is_unsafe| {
            tokio::spawn(async move {
                loop {
                    delete(address, "a/", "a0", is_unsafe).await;
                }
            })
        });

        ctl_ok(address, &format!("backup create {}", path_text(cluster.env(), "backups")));
        follow_log(address, Duration::from_secs(3), async {}).await;
        for deleter in deleters {
            assert!(!deleter.is_finished(), "a deletion has failed");
            deleter.abort();
        }
    }
}
