//! The limited client `a` uses the timestamps of client `b`'s transactions, in a region that they share. It must not be
//! able to change, block or see those transactions, not even by misleading an unrestricted client.

use std::path::Path;

use skerry_client::{ErrorKind, Scan};
use skerry_proto::backuppb::{ExportRequest, Space};
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::types::Ts;
use skerry_tests::client::RegionLeader;
use skerry_tests::process::{Process, binary};
use skerry_tests::{report_skipped, text_from_environment};

use super::roles::issue;
use super::*;

const LIMITS: &str =
    "{ name = 'a', start = 'a/', end = 'a0' }, { name = 'b', start = 'b/', end = 'b0' }";

/// Sends a request with the given fields, and returns its response.
macro_rules! send {
    ($caller:expr, $method:ident, $request:ident { $($fields:tt)* }) => {{
        #[allow(clippy::needless_update)]
        let request = $request { context: Some($caller.context.clone()), $($fields)*, ..Default::default() };
        let response = $caller.store.clone().$method(request).await.expect("a response").into_inner();
        assert_eq!(response.region_error, None);
        response
    }};
}

struct Cluster {
    a: Caller,
    b: Caller,
    unlimited: Caller,
    client: Client,
    _process: Process,
    _env: TestEnv,
}

#[derive(Clone)]
struct Caller {
    store: TikvClient,
    context: Context,
}

impl Cluster {
    async fn start(limits: &str) -> Cluster {
        Cluster::start_program(&binary(), limits).await
    }

    async fn start_program(program: &Path, limits: &str) -> Cluster {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let dialers = [issue(&certs, "a"), issue(&certs, "b"), certs.dialer("client")];

        let config = format!(
            "storage.lock-wait-timeout = '50s'\n[security]\nmode = 'accept'\nlimited-clients = [{limits}]"
        );
        let process = certs.secure(env.playground().program(program), &config).start();

        let scheduler = process.addresses().scheduler;
        let store = process.addresses().store;

        let client = connect(scheduler, certs.dialer("client")).await;
        client.raw().put("ready", "").await.expect("the region has a leader");
        let context =
            RegionLeader::for_key(scheduler, b"a", ApiVersion::V1).await.expect("a leader").context;

        let [a, b, unlimited] = dialers.map(|dialer| Caller {
            store: TikvClient::new(channel(&dialer, store)),
            context: context.clone(),
        });
        Cluster { a, b, unlimited, client, _process: process, _env: env }
    }

    async fn now(&self) -> u64 {
        self.client.timestamp().await.expect("a timestamp").get()
    }

    /// Lets `b` commit the key `b/1` and leave `b/2` locked. Returns the start timestamp.
    async fn commit_half(&self) -> u64 {
        let start_version = self.now().await;
        self.b.prewrite(&["b/1", "b/2"], start_version).await;
        let keys = vec!["b/1".into()];
        let commit_version = self.now().await;
        assert_eq!(
            send!(self.b, kv_commit, CommitRequest { keys, start_version, commit_version }).error,
            None
        );
        start_version
    }

    async fn locks(&self) -> Vec<LockInfo> {
        send!(self.unlimited, kv_scan_lock, ScanLockRequest { max_version: self.now().await }).locks
    }
}

impl Caller {
    /// Writes locks that live as long as they may, and that readers can push. The first key is the primary.
    async fn prewrite(&self, keys: &[&'static str], start_version: u64) {
        let mutations = keys.iter().map(|key| mutation(Op::Put, key)).collect();
        let primary_lock = keys[0].into();
        let lock_ttl = u64::MAX;
        let min_commit_ts = start_version + 1;
        let response = send!(
            self,
            kv_prewrite,
            PrewriteRequest { mutations, primary_lock, start_version, lock_ttl, min_commit_ts }
        );
        assert_eq!(response.errors, []);
    }

    async fn lock(
        &self,
        key: &'static str,
        start_version: u64,
        wait_timeout: i64,
    ) -> Option<KeyError> {
        let mutations = vec![mutation(Op::PessimisticLock, key)];
        let primary_lock = key.into();
        let for_update_ts = start_version;
        let lock_ttl = u64::MAX;

        let mut response = send!(
            self,
            kv_pessimistic_lock,
            PessimisticLockRequest {
                mutations,
                primary_lock,
                start_version,
                for_update_ts,
                lock_ttl,
                wait_timeout
            }
        );
        response.errors.pop()
    }
}

fn mutation(op: Op, key: &'static str) -> Mutation {
    Mutation { op: op.into(), key: key.into(), value: "new".into(), ..Default::default() }
}

/// Stores with limited clients distrust the claim of a validation that its own locks can be ignored.
async fn assert_validation_works(client: &Client) -> skerry_client::Result<()> {
    // Readers can push the commit of the small transaction, but not that of the large one.
    for key_count in [3, 300] {
        let keys: Vec<String> = (0..key_count).map(|number| format!("c/{number}")).collect();
        client.transaction(async |txn| txn.put_many(keys.iter().map(|key| (key, "old")))).await?;

        for is_changed in [true, false] {
            let mut txn = client.begin().await?;
            txn.scan(Scan::prefix("c/"), 1_000).await?;
            txn.put_many([("c/0", "changed"), ("c/added", "new")])?;
            txn.delete("c/1")?;
            if is_changed {
                client.put("c/2", "other").await?;
            }

            let conflict = txn.commit().await.err().map(|error| error.kind());
            assert_eq!(conflict, is_changed.then_some(ErrorKind::ReadConflict), "{key_count} keys");
        }
    }

    // A store of this release checks such a read itself.
    for is_changed in [true, false] {
        let mut txn = client.begin().await?;
        txn.get("c/0").await?;
        txn.put("c/copy", "changed")?;
        if is_changed {
            client.put("c/0", "other").await?;
        }
        assert_eq!(txn.commit().await.is_err(), is_changed);
    }
    Ok(())
}

#[tokio::test]
async fn a_transaction_commits_writes_inside_a_range_that_it_has_scanned() {
    assert_validation_works(&Cluster::start(LIMITS).await.client).await.unwrap();
}

mod upgrades {
    use super::*;

    #[tokio::test]
    #[ignore = "nightly"]
    async fn transactions_are_serializable_on_the_stores_of_the_previous_release() {
        let Some(before) = text_from_environment("SKERRY_BEFORE") else {
            return report_skipped("an upgrade", "SKERRY_BEFORE does not name an older binary");
        };
        let cluster = Cluster::start_program(Path::new(&before), LIMITS).await;
        assert_validation_works(&cluster.client).await.unwrap();
    }
}

#[tokio::test]
async fn a_limited_client_resolves_only_its_own_async_commits() {
    let cluster = Cluster::start(LIMITS).await;
    let Cluster { a, b, unlimited, .. } = &cluster;
    let start_version = cluster.now().await;

    // That of `a` is complete. That of `b` is still locking its keys.
    for (caller, key, secondaries) in [(a, "a/1", vec![]), (b, "b/1", vec!["b/2".into()])] {
        let mutations = vec![mutation(Op::Put, key)];
        let primary_lock = key.into();
        let prewritten = send!(
            caller,
            kv_prewrite,
            PrewriteRequest {
                mutations,
                primary_lock,
                start_version,
                secondaries,
                use_async_commit: true
            }
        );
        assert_eq!(prewritten.errors, []);
    }

    let txn_infos = vec![TxnInfo { txn: start_version, status: 0 }];
    assert_eq!(send!(a, kv_resolve_lock, ResolveLockRequest { txn_infos }).error, None);
    let locked_keys: Vec<_> = cluster.locks().await.into_iter().map(|lock| lock.key).collect();
    assert_eq!(locked_keys, ["b/1"]);

    let key = "a/1".into();
    let version = cluster.now().await;
    assert_eq!(send!(unlimited, kv_get, GetRequest { key, version }).value, "new");
}

#[tokio::test]
async fn a_misled_client_resolves_each_lock_by_its_own_primary_key() {
    let cluster = Cluster::start(LIMITS).await;
    let Cluster { b, unlimited, .. } = &cluster;

    // The Go client remembers outcomes by start timestamp, so it is also misled when it names keys.
    for keys in [vec![], vec!["b/2".into()]] {
        let start_version = cluster.commit_half().await;
        send!(unlimited, kv_resolve_lock, ResolveLockRequest { start_version, keys });
        let key = "b/2".into();
        let version = cluster.now().await;
        let found = send!(b, kv_get, GetRequest { key, version, need_commit_ts: true });
        assert!(found.commit_ts > start_version, "half of a commit is lost: {found:?}");
    }

    let start_version = cluster.now().await;
    b.prewrite(&["b/3"], start_version).await;
    assert_eq!(b.lock("b/4", start_version, 1).await, None);

    for commit_version in [cluster.now().await, 0] {
        send!(unlimited, kv_resolve_lock, ResolveLockRequest { start_version, commit_version });
    }
    send!(
        unlimited,
        kv_pessimistic_rollback,
        PessimisticRollbackRequest { start_version, for_update_ts: u64::MAX }
    );
    assert_eq!(cluster.locks().await.len(), 2, "their transaction is alive");
}

#[tokio::test]
async fn a_misled_client_releases_no_pessimistic_lock_of_a_live_transaction() {
    let cluster = Cluster::start(LIMITS).await;
    let unlimited = &cluster.unlimited;
    let start_version = cluster.now().await;
    let release = async |key: &'static str, for_update_ts| {
        let keys = vec![key.into()];
        let response = send!(
            unlimited,
            kv_pessimistic_rollback,
            PessimisticRollbackRequest { keys, start_version, for_update_ts }
        );
        assert_eq!(response.errors, []);
    };
    assert_eq!(unlimited.lock("b/1", start_version, 1).await, None);
    send!(
        unlimited,
        kv_pessimistic_lock,
        PessimisticLockRequest {
            mutations: vec![mutation(Op::PessimisticLock, "b/2")],
            primary_lock: "b/1".into(),
            start_version,
            for_update_ts: start_version
        }
    );

    // There are three ways to meet the lock. The Go client repeats what the store has sent it.
    let later = cluster.now().await;
    let mut prewritten = send!(
        unlimited,
        kv_prewrite,
        PrewriteRequest {
            mutations: vec![mutation(Op::Put, "b/2")],
            primary_lock: "b/2".into(),
            start_version: later
        }
    );
    let reported = [
        prewritten.errors.remove(0).locked,
        unlimited.lock("b/2", later, 1).await.expect("it is blocked").locked,
        cluster.locks().await.pop(),
    ];
    let reported = reported.map(|lock| lock.expect("a lock").lock_for_update_ts);
    for for_update_ts in reported {
        release("b/2", for_update_ts).await;
        assert_eq!(cluster.locks().await.len(), 2, "their transaction is alive");
    }

    release("b/1", u64::MAX).await;
    assert_eq!(cluster.locks().await.len(), 1, "the owner releases its lock");
    send!(
        unlimited,
        kv_batch_rollback,
        BatchRollbackRequest { keys: vec!["b/1".into()], start_version }
    );
    release("b/2", reported[0]).await;
    assert_eq!(cluster.locks().await, [], "the transaction has ended");
}

#[tokio::test]
async fn a_forged_lock_hides_no_commit_from_reads_and_backups() {
    let cluster = Cluster::start(LIMITS).await;
    let start_ts = cluster.commit_half().await;
    cluster.a.prewrite(&["a/1", "a/2"], start_ts).await;
    let mut misled = cluster.unlimited.clone();
    let version = cluster.now().await;
    misled.context.resolved_locks = vec![start_ts];
    assert!(send!(misled, kv_get, GetRequest { key: "b/2".into(), version }).error.is_some());
    let scan = send!(misled, kv_scan, ScanRequest { start_key: "b/2".into(), version, limit: 9 });
    assert!(scan.pairs[0].error.is_some());
    let page =
        send!(misled, export, ExportRequest { ts: version, space: Space::Transactional.into() });
    assert!(page.locks.iter().any(|lock| lock.key == "b/2"));

    misled.context.committed_locks = std::mem::take(&mut misled.context.resolved_locks);
    assert_eq!(send!(misled, kv_get, GetRequest { key: "b/2".into(), version }).value, "new");
    assert!(send!(misled, kv_get, GetRequest { key: "a/2".into(), version }).error.is_some());

    let txn = cluster.client.begin().await.expect("a timestamp");
    assert_eq!(txn.get("a/2").await.expect("it pushes the lock"), None);
    assert_eq!(txn.get("b/2").await.expect("it resolves the lock"), Some(b"new".to_vec()));
}

#[tokio::test]
async fn a_limited_client_pushes_no_commit_into_the_future() {
    let cluster = Cluster::start(LIMITS).await;
    let Cluster { a, b, .. } = &cluster;

    for way in 0..6 {
        let key = "a/k".into();
        let ts = cluster.now().await + Ts::compose(900, 0).get();
        match way {
            0 => drop(send!(a, kv_get, GetRequest { key, version: ts })),
            1 => drop(send!(a, kv_batch_get, BatchGetRequest { keys: vec![key], version: ts })),
            2 => drop(send!(
                a,
                kv_scan,
                ScanRequest { start_key: key, end_key: "a0".into(), version: ts }
            )),
            3 => drop(send!(
                a,
                kv_scan_lock,
                ScanLockRequest { start_key: key, end_key: "a0".into(), max_version: ts }
            )),
            4 => drop(send!(
                a,
                kv_check_txn_status,
                CheckTxnStatusRequest { primary_key: key, current_ts: ts }
            )),
            _ => drop(a.lock("a/k", ts, 1).await),
        }

        let mutations = vec![mutation(Op::Put, "b/k")];
        let start_version = cluster.now().await;
        let done = send!(
            b,
            kv_prewrite,
            PrewriteRequest {
                mutations,
                primary_lock: "b/k".into(),
                start_version,
                try_one_pc: true
            }
        );
        assert!((1..=cluster.now().await).contains(&done.one_pc_commit_ts), "{way}: {done:?}");
    }
}

#[tokio::test]
async fn a_forged_lock_wait_causes_no_deadlock_but_a_real_one_does() {
    let cluster = Cluster::start(LIMITS).await;
    let Cluster { a, b, unlimited, .. } = &cluster;
    let holder = cluster.now().await;
    let waiter = cluster.now().await;

    for (caller, key, start_ts) in [(b, "b/secret", holder), (b, "b/k", waiter), (a, "a/k", waiter)]
    {
        assert_eq!(caller.lock(key, start_ts, 1).await, None);
    }

    let others = async {
        until_async("b waits", async || {
            let waits =
                unlimited.store.clone().get_lock_wait_info(GetLockWaitInfoRequest::default()).await;
            waits.expect("a response").into_inner().entries.pop()
        })
        .await;
        // Long enough for the cluster's detector to hear of both waits.
        let forged = a.lock("a/k", holder, 1_000).await.expect("the key is locked");
        assert_eq!(forged.deadlock, None);
        assert!(b.lock("b/k", holder, 1_000).await.is_some_and(|error| error.deadlock.is_some()));
    };

    tokio::select! {
        ended = b.lock("b/secret", waiter, 0) => panic!("its wait has ended: {ended:?}"),
        () = others => {}
    }
}

#[tokio::test]
async fn the_locks_of_a_limited_client_expire_within_minutes() {
    let cluster = Cluster::start(LIMITS).await;
    let a = &cluster.a;
    let start_version = cluster.now().await;

    a.prewrite(&["a/1", "a/2"], start_version).await;
    a.lock("a/3", start_version, 1).await;
    send!(
        a,
        kv_txn_heart_beat,
        TxnHeartBeatRequest {
            primary_lock: "a/1".into(),
            start_version,
            advise_lock_ttl: u64::MAX
        }
    );

    let locks = cluster.locks().await;
    assert_eq!(locks.iter().filter(|lock| lock.lock_ttl < 600_000).count(), 3, "{locks:?}");
}

#[tokio::test]
async fn a_split_needs_its_right_and_stored_bounds_are_no_longer_than_keys() {
    let limits = format!("{LIMITS}, {{ name = 'b', start = 'c/', end = 'c0', split = true }}");
    let cluster = Cluster::start(&limits).await;

    let long = format!("c/{:10000}", "");
    let start_key = "c/".into();
    let end_key = long.clone().into();
    let deleted = send!(cluster.b, kv_delete_range, DeleteRangeRequest { start_key, end_key });
    assert!(deleted.error.contains("over the limit"), "{deleted:?}");

    let split = async |key: &str| {
        send!(
            cluster.b,
            split_region,
            SplitRegionRequest { split_keys: vec![key.to_string().into()] }
        )
    };
    assert!(split("b/k").await.errors[0].abort.contains("split = true"));
    assert!(split(&long).await.errors[0].abort.contains("over the limit"));
    assert_eq!(split("c/k").await.regions.len(), 2);
}
