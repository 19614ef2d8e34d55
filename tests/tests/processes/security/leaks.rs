//! Canaries in keys and values appear in no log line at `debug`, no error text and no status page.

use skerry_proto::kvrpcpb::*;
use skerry_tests::client::{self, Leader};
use skerry_tests::process::ctl;

use super::*;

const CANARY: &str = "canary";

/// Returns the forms of the canary that `text` contains: plain, hexadecimal, or as a list of numbers.
fn found_in(text: &str) -> Vec<&str> {
    let forms = [CANARY, "63616e617279", "99, 97, 110, 97, 114, 121"];
    let has_one = |line: &&str| forms.iter().any(|form| line.to_lowercase().contains(form));
    text.lines().filter(has_one).collect()
}

/// Sends every kind of request with keys in ways that fail. Returns the texts of the errors.
async fn provoke(scheduler: SocketAddr) -> Vec<String> {
    let leader = async || Leader::of(scheduler, b"canary-x", ApiVersion::V1).await.ok();
    let Leader { store, context, .. } = until_async("a leader", leader).await;
    let (key, other) = (|| bytes::Bytes::from("canary-x"), || bytes::Bytes::from("canary-y"));
    let mutations =
        |op: Op| vec![Mutation { op: op.into(), key: key(), value: key(), ..Default::default() }];
    let mut texts = Vec::new();
    macro_rules! send {
        ($method:ident($request:ident { $($field:ident: $value:expr),* })) => {
            #[allow(clippy::needless_update)]
            let request = $request { context: Some(context.clone()), $($field: $value,)* ..Default::default() };
            let response = format!("{:?}", store.clone().$method(request).await);
            // Fields of type bytes give the caller its own keys back; texts may end up in any log.
            let strings = response.replace("\\\"", "'");
            let strings = strings.split(": \"").skip(1).filter_map(|rest| rest.split('"').next());
            texts.extend(strings.filter(|text| !text.is_empty()).map(String::from));
        };
    }
    for (start, op) in [(10, Op::Put), (11, Op::Put), (10, Op::PessimisticLock)] {
        send!(kv_prewrite(PrewriteRequest {
            mutations: mutations(op),
            primary_lock: other(),
            start_version: start
        }));
    }
    send!(kv_get(GetRequest { key: key(), version: 12 }));
    send!(kv_check_txn_status(CheckTxnStatusRequest {
        primary_key: key(),
        lock_ts: 10,
        verify_is_primary: true
    }));
    send!(kv_commit(CommitRequest { keys: vec![other()], start_version: 10, commit_version: 13 }));
    send!(kv_commit(CommitRequest { keys: vec![key()], start_version: 10, commit_version: 13 }));
    send!(kv_batch_rollback(BatchRollbackRequest { keys: vec![key()], start_version: 10 }));
    for (start, op) in [(12, Op::Put), (14, Op::Insert)] {
        send!(kv_prewrite(PrewriteRequest {
            mutations: mutations(op),
            primary_lock: key(),
            start_version: start
        }));
    }
    send!(kv_pessimistic_lock(PessimisticLockRequest {
        mutations: mutations(Op::PessimisticLock),
        primary_lock: key(),
        start_version: 9,
        for_update_ts: 9
    }));
    send!(kv_txn_heart_beat(TxnHeartBeatRequest { primary_lock: key(), start_version: 99 }));
    send!(kv_delete_range(DeleteRangeRequest { start_key: other(), end_key: key() }));
    send!(raw_get(RawGetRequest { key: "a-canary-of-another-region".into() }));
    send!(raw_put(RawPutRequest { key: CANARY.repeat(9_000).into(), value: key() }));
    send!(raw_put(RawPutRequest { key: key(), value: CANARY.repeat(2 << 20).into() }));
    send!(raw_scan(RawScanRequest { start_key: "a-canary".into(), end_key: key(), limit: 1 }));
    send!(raw_delete_range(RawDeleteRangeRequest { start_key: "a-canary".into(), end_key: key() }));
    send!(split_region(SplitRegionRequest { split_key: "a-canary".into() }));
    send!(unsafe_destroy_range(UnsafeDestroyRangeRequest { start_key: other(), end_key: key() }));
    texts
}

/// Runs a cluster through writes, splits, snapshots, errors and a crash. Returns its logs, error texts and pages.
async fn everything_said(ground: &Ground, redact: &str) -> String {
    let certs = Certs::create(ground, "certs");
    let config = format!(
        "[log]\nlevel = 'debug'\nredact = {redact}\n[scheduler]\nleader-schedule-limit = 0\n\
         [security]\nmode = 'prefer'\nlimited-clients = [{{ name = 'a', start = 'canary' }}]\n"
    );
    let launch = certs.secure(ground.replicated_playground(), &config);
    let launch = launch.with("--data-dir", ground.path(redact));
    let (first, mut said) = (launch.clone().with("--stores", "1").start(), Vec::new());
    let skerry_tests::process::Addresses { scheduler, status, .. } = first.addresses();
    for words in ["raw put canary-key canary-value", "txn put canary-key canary-value"] {
        ctl(scheduler, words).assert_clean();
    }
    let hex = r#"{"split_keys": ["63616e617279"]}"#;
    assert_eq!(client::http_with_body(scheduler, "POST", "/pd/api/v1/regions/split", hex).0, 200);
    said.extend(provoke(scheduler).await);
    said.push(first.stderr());
    first.kill();

    // Two more stores get their replicas by snapshots.
    let second = launch.with("--stores", "3").start();
    ctl(scheduler, "raw put canary-key canary-again").assert_clean();
    said.extend(["/status", "/config", "/metrics"].map(|path| client::http(status, "GET", path).1));
    said.push(second.stop().stderr);
    said.join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canaries_are_found_only_when_asked_for_and_then_between_markers() {
    let ground = Ground::new();
    let hidden = everything_said(&ground, "true").await;
    println!("{} lines were searched", hidden.lines().count());
    assert!(
        hidden.contains("DEBG")
            && hidden.contains("audit: answered")
            && hidden.contains("write conflict")
    );
    assert_eq!(found_in(&hidden), [""; 0]);

    let marked = everything_said(&ground, "'marker'").await;
    assert!(found_in(&marked).len() > 5, "the search can find something");
    let outside = marked.split('‹').map(|part| part.split_once('›').map_or(part, |(_, rest)| rest));
    assert_eq!(found_in(&outside.collect::<String>()), [""; 0]);
}
