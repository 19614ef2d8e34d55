//! Checks `docs/reference/error_words.md` against a real cluster by provoking each error in its table.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::stream::{self, StreamExt};
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::*;
use skerry_proto::pdpb;
use skerry_proto::tikvpb::BatchCommandsRequest;
use skerry_proto::tikvpb::batch_commands_request::Request;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use skerry_tests::client::{self, ApiVersion, RegionLeader};
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::until_async;
use tonic::Status;

/// The text of each error, by its name in the table.
type ErrorTexts = BTreeMap<&'static str, String>;

const SAFE_POINT: u64 = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_have_the_words_that_clients_look_for() {
    let configuration = "[scheduler]\ngc-life-time = '0s'\n[gc]\npoll-interval = '100ms'\n";
    let cluster = Cluster::builder().separate_processes(1, 1).config(configuration).start();
    let leader =
        RegionLeader::for_key(cluster.address(), b"k", ApiVersion::V1).await.expect("a leader");

    let mut errors = write_errors(leader.clone()).await;
    errors.extend(scheduler_errors(cluster.address()).await);
    errors.extend(read_errors(leader, &cluster).await);

    let rows = include_str!("../../../docs/reference/error_words.md")
        .lines()
        .filter(|line| line.starts_with("| a"));
    let mut unlisted = errors.clone();
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let text = &errors[cells[1]];
        let has = cells[2];
        let words = cells[3];
        assert_eq!(text.contains(words), has == "always", "{row}\n{text}");
        unlisted.remove(cells[1]);
    }

    assert!(unlisted.is_empty(), "{unlisted:#?}");
}

async fn write_errors(RegionLeader { mut store, context }: RegionLeader) -> ErrorTexts {
    let prewrite = |start_version| PrewriteRequest {
        context: Some(context.clone()),
        mutations: vec![Mutation { key: "k".into(), value: "v".into(), ..Default::default() }],
        primary_lock: "k".into(),
        start_version,
        ..Default::default()
    };
    let commit = |start_version| CommitRequest {
        context: Some(context.clone()),
        keys: vec!["k".into()],
        start_version,
        commit_version: 20,
        ..Default::default()
    };

    store.kv_prewrite(prewrite(10)).await.expect("a response");
    store.kv_commit(commit(10)).await.expect("a response");

    let conflict = store.kv_prewrite(prewrite(11)).await.expect("a response").into_inner();
    let unlocked = store.kv_commit(commit(11)).await.expect("a response").into_inner();

    let pessimistic_actions = vec![PessimisticAction::DoPessimisticCheck.into()];
    let pessimistic = PrewriteRequest { for_update_ts: 12, pessimistic_actions, ..prewrite(12) };
    let lost = store.kv_prewrite(pessimistic).await.expect("a response").into_inner();

    let lock = Mutation { op: Op::PessimisticLock.into(), key: "k".into(), ..Default::default() };
    let after_commit = PessimisticLockRequest {
        context: Some(context.clone()),
        mutations: vec![lock],
        primary_lock: "k".into(),
        start_version: 10,
        for_update_ts: 21,
        ..Default::default()
    };
    let over = store.kv_pessimistic_lock(after_commit).await.expect("a response").into_inner();

    ErrorTexts::from([
        ("a prewrite meets a newer commit", conflict.errors[0].retryable.clone()),
        ("a commit finds no lock", unlocked.error.expect("an error").retryable),
        ("a prewrite finds no pessimistic lock", lost.errors[0].abort.clone()),
        ("a pessimistic lock comes after its transaction's end", over.errors[0].abort.clone()),
    ])
}

async fn scheduler_errors(address: SocketAddr) -> ErrorTexts {
    let mut scheduler = client::scheduler(address);
    let cluster_id = client::cluster_id(&mut scheduler).await.expect("an id");
    let header = || Some(pdpb::RequestHeader { cluster_id, ..Default::default() });

    let raise = pdpb::UpdateGcSafePointRequest { header: header(), safe_point: SAFE_POINT };
    scheduler.update_gc_safe_point(raise).await.expect("a response");

    let store = pdpb::GetStoreRequest { header: header(), store_id: 999 };
    let above = pdpb::AdvanceGcSafePointRequest {
        header: header(),
        target: SAFE_POINT + 1,
        ..Default::default()
    };
    let below = pdpb::SetGcBarrierRequest {
        header: header(),
        barrier_id: "late".into(),
        ttl_seconds: 60,
        ..Default::default()
    };

    let store = scheduler.get_store(store).await.map(|response| response.into_inner().header);
    let above =
        scheduler.advance_gc_safe_point(above).await.map(|response| response.into_inner().header);
    let below = scheduler.set_gc_barrier(below).await.map(|response| response.into_inner().header);
    let service = client::store(address).raw_get(RawGetRequest::default()).await;

    ErrorTexts::from([
        ("an unknown store", header_or_status_text(store)),
        ("a gc safe point above the txn safe point", header_or_status_text(above)),
        ("a barrier below the txn safe point", header_or_status_text(below)),
        ("an unknown service", status_text(&service.expect_err("a scheduler has no keys"))),
    ])
}

/// Returns the text of an error that is either in a response's header or a gRPC status.
fn header_or_status_text(result: Result<Option<pdpb::ResponseHeader>, Status>) -> String {
    match result {
        Ok(header) => header.and_then(|header| header.error).expect("an error").message,
        Err(status) => status_text(&status),
    }
}

/// Returns the text in which a Go client searches: the name of the code, and the message.
fn status_text(status: &Status) -> String {
    format!("code = {:?} desc = {}", status.code(), status.message())
}

async fn read_errors(
    RegionLeader { mut store, context }: RegionLeader,
    cluster: &Cluster,
) -> ErrorTexts {
    let get = |version, context| GetRequest {
        context: Some(context),
        key: "k".into(),
        version,
        ..Default::default()
    };

    let too_old = until_async("the store has learned the safe point", async || {
        store.kv_get(get(SAFE_POINT - 1, context.clone())).await.ok()?.into_inner().error
    })
    .await;
    let foreign = store.kv_get(get(SAFE_POINT, Context { cluster_id: 1, ..context.clone() })).await;

    // A read at a far future timestamp waits for the scheduler.
    cluster.scheduler(0).kill();
    let slow = get(u64::MAX / 4, Context { max_execution_duration_ms: 50, ..context });
    let requests = vec![Request { cmd: Some(Cmd::Get(Box::new(slow))) }];
    let frame = BatchCommandsRequest { requests, request_ids: vec![1], ..Default::default() };
    let responses = store.batch_commands(stream::iter([frame]).chain(stream::pending())).await;
    let frame = responses.expect("a stream").into_inner().message().await;
    let frame = frame.expect("the stream is open").expect("a response");
    let Some(CommandResponse::Get(late)) = &frame.responses[0].cmd else {
        panic!("not the response to a get: {frame:?}");
    };
    let busy = late.region_error.as_ref().and_then(|error| error.server_is_busy.as_ref());

    ErrorTexts::from([
        ("a read below the safe point", too_old.abort),
        ("a request for another cluster", foreign.expect_err("a refusal").to_string()),
        (
            "a read in a stream runs out of time",
            busy.expect("the store reports that it is busy").reason.clone(),
        ),
    ])
}
