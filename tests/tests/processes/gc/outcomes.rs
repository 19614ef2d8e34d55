//! Clients that get the outcome of a transaction wrong, as TiKV's Rust clients can. The stores must not believe them.

use skerry_client_core::message::REQUEST_SOURCE;
use skerry_proto::kvrpcpb::{
    BatchRollbackRequest, CheckTxnStatusRequest, CheckTxnStatusResponse, CleanupRequest,
    CleanupResponse, ResolveLockRequest,
};
use tikv_client::transaction::ResolveLocksOptions;

use super::*;

impl LeaderClient {
    async fn cleanup(&mut self, key: &str, start_version: u64, current_ts: u64) -> CleanupResponse {
        let context = self.context();
        let key = key.to_string().into();
        let request = CleanupRequest { context, key, start_version, current_ts };
        self.0.store.kv_cleanup(request).await.expect("a response").into_inner()
    }

    /// Checks a primary key as TiKV's Java client does.
    async fn status(&mut self, key: &str, lock_ts: u64, current_ts: u64) -> CheckTxnStatusResponse {
        let request = CheckTxnStatusRequest {
            context: self.context(),
            primary_key: key.to_string().into(),
            lock_ts,
            current_ts,
            ..Default::default()
        };
        self.0.store.kv_check_txn_status(request).await.expect("a response").into_inner()
    }

    /// Returns whether the store has agreed.
    async fn roll_back(&mut self, keys: &[&str], start_version: u64, source: &str) -> bool {
        let context =
            self.context().map(|context| Context { request_source: source.into(), ..context });
        let keys = keys.iter().map(|key| key.to_string().into()).collect();
        let request = BatchRollbackRequest { context, keys, start_version };
        let response =
            self.0.store.kv_batch_rollback(request).await.expect("a response").into_inner();
        assert_eq!(response.region_error, None);
        response.error.is_none()
    }

    async fn resolve(&mut self, start_version: u64, commit_version: u64) {
        let context = self.context();
        let request =
            ResolveLockRequest { context, start_version, commit_version, ..Default::default() };
        let response =
            self.0.store.kv_resolve_lock(request).await.expect("a response").into_inner();
        assert_eq!(response, Default::default());
    }
}

/// Two regions, which meet at `m`.
struct Cluster {
    client: TransactionClient,
    left: LeaderClient,
    right: LeaderClient,
    process: Process,
    _env: TestEnv,
}

impl Cluster {
    async fn start() -> Cluster {
        let env = TestEnv::new();
        let process = launch(&env, BY_HAND).start();
        let address = process.addresses().scheduler;
        let client = transactions(&process).await;
        split_at_keys(address, &["m"]).await.expect("two regions");
        let left = leader(address, "a").await;
        let right = leader(address, "z").await;
        Cluster { client, left, right, process, _env: env }
    }

    /// Leaves async commits. Returns the primary key and start timestamp of each, and whether it has committed.
    async fn dead_clients(&mut self) -> Vec<(&'static str, u64, bool)> {
        let Cluster { client, left, right, .. } = self;
        let mut dead = Vec::new();

        for (primary, a, y) in [("z1", "a1", "y1"), ("z2", "a2", "y2"), ("z3", "a3", "y3")] {
            let start = now(client).await;
            right.prewrite_async(y, primary, start, &[]).await;
            match primary {
                "z1" => left.prewrite_async(a, primary, start, &[]).await,
                // This region has fallen back to two phases, so nothing was acknowledged.
                "z2" => left.prewrite(a, primary, start).await,
                // This one is never locked.
                _ => {}
            }

            // The read gives the primary lock the highest `min_commit_ts`.
            get(client, "zz", now(client).await).await;
            right.prewrite_async(primary, primary, start, &[a, y]).await;
            dead.push((primary, start, primary == "z1"));
        }

        let start = now(client).await;
        right.prewrite_async("z4", "z4", start, &[]).await;
        dead.push(("z4", start, true));

        dead
    }

    async fn locks(&mut self) -> (usize, usize) {
        let now = now(&self.client).await;
        (self.left.locks(now).await, self.right.locks(now).await)
    }

    /// Checks that no lock is left, and that exactly these keys exist.
    async fn ends_with(mut self, expected: &[&str]) {
        assert_eq!(self.locks().await, (0, 0));
        let mut after = snapshot(&self.client, now(&self.client).await);
        let keys = after.scan_keys("a".to_string().., 100).await.expect("a scan");
        let keys: Vec<_> = keys.map(|key| String::from_utf8(key.into()).expect("text")).collect();
        assert_eq!(keys, expected);
        self.process.stop().assert_success();
    }
}

/// Leaves the lock of a committed transaction on a store that cannot reach the primary key, and checks that `resolve`
/// commits it. That gets the scheduler's address and the start timestamp.
async fn across_a_broken_link(resolve: impl AsyncFnOnce(SocketAddr, u64)) {
    let cluster = skerry_tests::cluster::Cluster::builder()
        .separate_processes(1, 3)
        .config(BY_HAND)
        .proxies()
        .start();
    let address = cluster.address();
    split_at_keys(address, &["m"]).await.expect("two regions");
    cluster.wait_until_replicated(3);
    cluster.transfer_leader("a", 0);
    cluster.transfer_leader("z", 1);

    let client = TransactionClient::new(vec![address.to_string()]).await.expect("a cluster");
    let mut left = leader(address, "a").await;
    let mut right = leader(address, "z").await;

    let start_version = now(&client).await;
    left.prewrite("a", "z", start_version).await;
    right.prewrite("z", "z", start_version).await;
    right.commit("z", start_version, now(&client).await).await;

    cluster.block_link(0, 1);
    resolve(address, start_version).await;

    assert_eq!(leader(address, "a").await.locks(start_version).await, 0);
    assert_eq!(get(&client, "a", now(&client).await).await.as_deref(), Some("new"));
}

mod slow {
    use super::*;

    /// SurrealDB's client and the Python client resolve locks like this.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cleanup_does_not_roll_back_an_acknowledged_commit() {
        let mut cluster = Cluster::start().await;
        for (primary, start, is_committed) in cluster.dead_clients().await {
            let Cluster { client, left, right, .. } = &mut cluster;
            let alive = right.cleanup(primary, start, now(client).await).await;
            assert!(
                alive.error.is_some_and(|error| error.locked.is_some()),
                "{primary} has not expired"
            );

            let response = right.cleanup(primary, start, 0).await;
            assert!(response.error.is_none() && response.region_error.is_none(), "{response:?}");
            assert_eq!(response.commit_version > start, is_committed, "{primary}");
            assert_eq!(right.cleanup(primary, start, 0).await, response);
            left.resolve(start, response.commit_version).await;
            right.resolve(start, response.commit_version).await;
        }
        cluster.ends_with(&["a1", "y1", "z1", "z4"]).await;
    }

    /// The Java client does not check secondary keys, and waits for as long as the primary key is locked.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_store_decides_an_expired_async_commit_for_the_java_client() {
        let mut cluster = Cluster::start().await;
        for (primary, start, is_committed) in cluster.dead_clients().await {
            let Cluster { client, left, right, .. } = &mut cluster;
            let alive = right.status(primary, start, now(client).await).await;
            assert_ne!(alive.lock_ttl, 0, "{primary} has not expired");

            let response = right.status(primary, start, i64::MAX as u64).await;
            assert!(response.error.is_none() && response.region_error.is_none(), "{response:?}");
            assert_eq!(response.lock_ttl, 0, "{primary} has ended");
            assert_eq!(response.commit_version > start, is_committed, "{primary}");
            left.resolve(start, response.commit_version).await;
            right.resolve(start, response.commit_version).await;
        }
        cluster.ends_with(&["a1", "y1", "z1", "z4"]).await;
    }

    /// This client overlooks a missing secondary lock, and the `min_commit_ts` of the primary one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_rust_clients_collector_neither_loses_a_commit_nor_commits_a_part() {
        let mut cluster = Cluster::start().await;
        cluster.dead_clients().await;
        let safe_point = cluster.client.current_timestamp().await.expect("a timestamp");
        let cleaned = cluster.client.cleanup_locks(.., &safe_point, ResolveLocksOptions::default());
        cleaned.await.expect("all locks are resolved");
        cluster.ends_with(&["a1", "y1", "z1", "z4"]).await;
    }

    /// A Rust client that has checked a pessimistic lock takes its removal for the rollback of the whole transaction.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn locks_are_resolved_by_the_outcome_of_their_primary_keys() {
        let mut cluster = Cluster::start().await;
        let Cluster { client, left, right, .. } = &mut cluster;

        let start = now(client).await;
        left.reserve("abandoned", start).await;
        left.prewrite("a1", "z1", start).await;
        right.prewrite("z1", "z1", start).await;
        right.commit("z1", start, now(client).await).await;
        left.resolve(start, 0).await;

        // This one has not committed, so it must not commit later.
        let start = now(client).await;
        left.prewrite("a2", "z2", start).await;
        right.prewrite("z2", "z2", start).await;
        left.resolve(start, 0).await;

        cluster.ends_with(&["a1", "z1"]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lock_is_resolved_while_its_store_cannot_reach_that_of_the_primary_key() {
        across_a_broken_link(async |address, start_version| {
            wait::until_async("the lock is resolved", async || {
                let mut left = leader(address, "a").await;
                let context = left.context();
                let request = ResolveLockRequest { context, start_version, ..Default::default() };
                (left.0.store.kv_resolve_lock(request).await.ok()?.into_inner()
                    == Default::default())
                .then_some(())
            })
            .await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn garbage_is_collected_while_a_store_cannot_reach_a_primary_key() {
        across_a_broken_link(async |address, start| drop(collect(address, start + 1))).await;
    }

    /// SurrealDB rolls back after any error of a commit, even a timeout.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rollback_after_a_commit_of_unknown_outcome_undoes_all_or_nothing() {
        let mut cluster = Cluster::start().await;
        let Cluster { client, left, right, .. } = &mut cluster;

        for (a, z, is_async, is_committed) in [
            ("a1", "z1", false, true),
            ("a2", "z2", false, false),
            ("a3", "z3", true, true),
            ("a4", "z4", true, false),
        ] {
            let start = now(client).await;
            left.prewrite_as(a, z, start, is_async.then_some(&[])).await;
            right.prewrite_as(z, z, start, is_async.then_some(&[a])).await;
            match (is_committed, is_async) {
                (true, false) => right.commit(z, start, now(client).await).await,
                // A reader resolves one region only.
                (true, true) => left.resolve(start, 0).await,
                (false, _) => {}
            }

            assert_eq!(left.roll_back(&[a], start, "").await, !is_committed, "{a}");
            assert_eq!(right.locks(start).await, 0, "{z} has ended");
            left.resolve(start, 0).await;
        }

        // A faulty client has two primary keys, and only the second has committed.
        let start = now(client).await;
        left.prewrite("a5", "z5", start).await;
        left.prewrite("a6", "z6", start).await;
        right.prewrite("z6", "z6", start).await;
        right.commit("z6", start, now(client).await).await;

        assert!(!left.roll_back(&["a5", "a6"], start, "").await);
        left.resolve(start, 0).await;

        cluster.ends_with(&["a1", "a3", "a6", "z1", "z3", "z6"]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn skerrys_client_rolls_back_without_the_primary_key() {
        let mut cluster = Cluster::start().await;
        let start = now(&cluster.client).await;
        cluster.left.prewrite("a", "z", start).await;
        cluster.right.prewrite("z", "z", start).await;
        assert!(cluster.left.roll_back(&["a"], start, REQUEST_SOURCE).await);
        assert_eq!(cluster.locks().await, (0, 1));
    }

    /// For a key that it inserts and deletes, the client sends a check. It still lists the key, and commits it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_async_commit_may_have_a_key_that_is_only_checked() {
        let mut cluster = Cluster::start().await;
        let options = TransactionOptions::new_optimistic().use_async_commit();

        let mut txn =
            cluster.client.begin_with_options(options.clone()).await.expect("a transaction");
        for key in ["a1", "b1", "z1"] {
            txn.insert(key.to_string(), "new").await.expect("it is buffered");
        }
        txn.delete("b1".to_string()).await.expect("it is buffered");
        txn.commit().await.expect("there is no conflict");
        wait::until_async("the client has committed every lock", async || {
            (cluster.locks().await == (0, 0)).then_some(())
        })
        .await;

        let mut txn = cluster.client.begin_with_options(options).await.expect("a transaction");
        txn.insert("a1".to_string(), "again").await.expect("it is buffered");
        txn.delete("a1".to_string()).await.expect("it is buffered");
        assert!(txn.commit().await.is_err(), "the key exists");

        cluster.ends_with(&["a1", "z1"]).await;
    }
}
