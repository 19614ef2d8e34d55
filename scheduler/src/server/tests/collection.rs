//! Garbage collection over the wire: the calls of clients that drive it, and the reports of stores.

use std::sync::Arc;

use serde_json::{Value, json};
use skerry_base::time::{Clock, ManualClock};
use skerry_proto::gcpb::gc_client::GcClient;
use skerry_proto::gcpb::{KeyRange, ReportRequest, ReportResponse};
use skerry_proto::pdpb::*;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::memory::MemoryEngine;
use tonic::Code;

use super::harness::Served;
use super::http::{call_api, get};
use crate::config::SchedulerConfig;

/// Sends a report as store 1 and returns the response.
async fn report(served: &Served, request: ReportRequest) -> ReportResponse {
    let mut client = GcClient::connect(served.url()).await.expect("connect");
    let request = ReportRequest { header: served.header(), store_id: 1, ..request };
    let response = client.report(request).await.expect("a response").into_inner();
    assert_eq!(response.header.as_ref().expect("always").error, None);
    response
}

/// Repeats a report until the scheduler, which ticks ten times a second, gives the expected response.
async fn report_until(
    served: &Served,
    request: ReportRequest,
    is_wanted: impl Fn(&ReportResponse) -> bool,
) -> ReportResponse {
    super::harness::with_timeout(async {
        loop {
            let response = report(served, request.clone()).await;
            if is_wanted(&response) {
                return response;
            }
            tokio::task::yield_now().await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_drive_gc_with_barriers_and_safe_point_advances() {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut client = served.client().await;
    let barrier = SetGcBarrierRequest {
        header: served.header(),
        barrier_id: "backup".to_string(),
        barrier_ts: 60,
        ttl_seconds: 100,
        ..SetGcBarrierRequest::default()
    };
    let set = client.set_gc_barrier(barrier.clone()).await.expect("set").into_inner();
    let info = set.new_barrier_info.expect("it stands");
    assert_eq!((&info.barrier_id[..], info.barrier_ts, info.ttl_seconds), ("backup", 60, 100));
    let global = SetGlobalGcBarrierRequest {
        header: served.header(),
        barrier_id: "all".to_string(),
        barrier_ts: 80,
        ttl_seconds: i64::MAX,
    };
    client.set_global_gc_barrier(global).await.expect("set");
    let advance = AdvanceTxnSafePointRequest {
        header: served.header(),
        target: 90,
        ..AdvanceTxnSafePointRequest::default()
    };
    let advanced = client.advance_txn_safe_point(advance).await.expect("advance").into_inner();
    assert_eq!((advanced.old_txn_safe_point, advanced.new_txn_safe_point), (0, 60));
    assert!(advanced.blocker_description.contains("backup"), "{advanced:?}");
    let advance = AdvanceGcSafePointRequest {
        header: served.header(),
        target: 50,
        ..AdvanceGcSafePointRequest::default()
    };
    let advanced = client.advance_gc_safe_point(advance).await.expect("advance").into_inner();
    assert_eq!(advanced.new_gc_safe_point, 50);
    let late = SetGcBarrierRequest { barrier_ts: 59, ..barrier };
    let refused = client.set_gc_barrier(late).await.expect("a response").into_inner();
    assert!(refused.header.expect("always").error.expect("too late").message.contains("60"));

    let ask = GetGcStateRequest {
        header: served.header(),
        include_global_gc_barriers: true,
        ..GetGcStateRequest::default()
    };
    let response = client.get_gc_state(ask).await.expect("ask").into_inner();
    let state = response.gc_state.expect("there is one");
    assert_eq!((state.txn_safe_point, state.gc_safe_point), (60, 50));
    assert_eq!(state.gc_barriers.len(), 1);
    assert_eq!(response.global_gc_barriers.expect("asked for").barriers.len(), 1);
    let ask = GetGcSafePointRequest { header: served.header() };
    assert_eq!(client.get_gc_safe_point(ask).await.expect("ask").into_inner().safe_point, 50);
    assert_keyspace_has_cluster_safe_points(&served).await;

    assert_gc_state_survives(served.lose_power().await).await;
}

async fn assert_keyspace_has_cluster_safe_points(served: &Served) {
    let mut client = served.client().await;
    let keyspace_id = Some(0);
    let ask = GetGcSafePointV2Request { header: served.header(), keyspace_id };
    assert_eq!(client.get_gc_safe_point_v2(ask).await.expect("ask").into_inner().safe_point, 50);
    let raise = UpdateGcSafePointV2Request { header: served.header(), keyspace_id, safe_point: 49 };
    let raised = client.update_gc_safe_point_v2(raise).await.expect("raise").into_inner();
    assert_eq!(raised.new_safe_point, 50, "it never falls");
    let hold = |ttl| UpdateServiceSafePointV2Request {
        header: served.header(),
        keyspace_id,
        service_id: "export".into(),
        safe_point: 60,
        ttl,
    };
    let held = client.update_service_safe_point_v2(hold(90)).await.expect("hold").into_inner();
    assert_eq!((held.min_safe_point, &held.service_id[..], held.ttl), (60, &b"backup"[..], 100));
    client.update_service_safe_point_v2(hold(0)).await.expect("let go");
}

async fn assert_gc_state_survives(served: Served) {
    let ask = GetAllKeyspacesGcStatesRequest {
        header: served.header(),
        ..GetAllKeyspacesGcStatesRequest::default()
    };
    let mut client = served.client().await;
    let response = client.get_all_keyspaces_gc_states(ask).await.expect("ask").into_inner();
    assert_eq!(response.gc_states[0].txn_safe_point, 60, "it survives");
    assert_eq!(response.gc_states[0].gc_barriers[0].barrier_id, "backup");

    let delete = DeleteGcBarrierRequest {
        header: served.header(),
        barrier_id: "backup".to_string(),
        ..DeleteGcBarrierRequest::default()
    };
    let deleted = client.delete_gc_barrier(delete.clone()).await.expect("delete").into_inner();
    assert!(deleted.deleted_barrier_info.is_some());
    let deleted = client.delete_gc_barrier(delete).await.expect("delete").into_inner();
    assert!(deleted.deleted_barrier_info.is_none());

    let global = SetGlobalGcBarrierRequest {
        header: served.header(),
        barrier_id: "copy".to_string(),
        barrier_ts: 80,
        ttl_seconds: 100,
    };
    client.set_global_gc_barrier(global).await.expect("set");
    for is_there in [true, false] {
        let header = served.header();
        let barrier_id = "copy".to_string();
        let delete = DeleteGlobalGcBarrierRequest { header, barrier_id };
        let deleted = client.delete_global_gc_barrier(delete).await.expect("delete").into_inner();
        assert_eq!(deleted.deleted_barrier_info.is_some(), is_there);
    }

    // One command deletes a barrier of any scope.
    for is_there in [true, false] {
        let (status, answer) = call_api(&served, "DELETE", "/gc/barrier/all", "").await;
        assert_eq!(status == 200, is_there, "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scheduler_leads_a_store_through_a_gc_round() {
    let served = Served::start().await;
    served.bootstrap().await;
    served.store_beat(1).await;
    let nothing = report(&served, ReportRequest::default()).await;
    assert_eq!((nothing.safe_point, nothing.resolve_to, nothing.collect_to), (0, 0, 0));
    assert!(nothing.lease_ms >= 60_000, "a store asks every few seconds, and may miss an answer");
    let raise = UpdateGcSafePointRequest { header: served.header(), safe_point: 77 };
    served.client().await.update_gc_safe_point(raise).await.expect("raise");

    let response = report(&served, ReportRequest::default()).await;
    assert_eq!((response.safe_point, response.resolve_to), (77, 0));
    let enforced = ReportRequest { enforced: 77, ..ReportRequest::default() };
    report_until(&served, enforced.clone(), |order| order.resolve_to == 77).await;
    let free = ReportRequest {
        resolved_to: 77,
        free_of_locks: vec![KeyRange::default()],
        ..enforced.clone()
    };
    let order = report(&served, free).await;
    assert_eq!((order.resolve_to, order.collect_to), (0, 77));
    let obstacle = "a region has no leader".to_string();
    let collecting_to = 77;
    let regions = 5;
    let regions_left = 3;
    let records_dropped = 9;
    let busy = ReportRequest {
        collecting_to,
        regions,
        regions_left,
        records_dropped,
        obstacle,
        ..enforced
    };
    report(&served, busy.clone()).await;
    let status = get(&served, "/gc/status").await;
    assert_eq!((&status["phase"], &status["last_round"]), (&json!("collecting"), &Value::Null));
    let reported = json!({
        "store_id": 1, "keeps": 77, "collecting_to": 77, "regions": 5, "regions_left": 3,
        "records_dropped": 9, "obstacle": "a region has no leader", "silent_ms": 0,
    });
    assert_eq!(status["stores"], json!([reported]));
    report(&served, ReportRequest { regions_left: 0, ..busy }).await;
    let status = get(&served, "/gc/status").await;
    assert_eq!(
        (&status["phase"], &status["last_round"]["safe_point"]),
        (&json!("idle"), &json!(77))
    );

    let without_header = ReportRequest { header: None, store_id: 1, ..ReportRequest::default() };
    let mut client = GcClient::connect(served.url()).await.expect("connect");
    let refused = client.report(without_header).await.expect_err("no header");
    assert_eq!(refused.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_advances_automatically_after_the_life_time() {
    let config = SchedulerConfig {
        gc_life_time_ms: 60_000,
        gc_interval_ms: 10_000,
        schedule_interval_ms: 10,
        ..SchedulerConfig::default()
    };
    let clock = ManualClock::at(1_700_000_000_000);
    let served = Served::with(config, Arc::new(MemoryEngine::new()), clock).await;
    served.bootstrap().await;
    served.store_beat(1).await;

    served.run_for_seconds(10);
    let order =
        report_until(&served, ReportRequest::default(), |response| response.safe_point > 0).await;

    let a_minute_ago = served.clock.wall_ms() - 60_000;
    assert_eq!(Ts::from(order.safe_point).physical_ms(), a_minute_ago);
}

/// Timestamps keep rising, and clients derive their safe points from them.
#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_set_back_refuses_no_safe_point_that_was_a_timestamp() {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut client = served.client().await;
    let drawn = client.get_min_ts(GetMinTsRequest { header: served.header() }).await;
    let drawn = drawn.expect("GetMinTS").into_inner().timestamp.expect("always");
    let safe_point = u64::try_from(drawn.physical << 18 | drawn.logical).expect("positive");
    served.clock.set_wall_ms(served.clock.wall_ms() - 3_600_000);
    let raise = UpdateGcSafePointRequest { header: served.header(), safe_point };
    let raised = client.update_gc_safe_point(raise).await.expect("raise").into_inner();
    assert_eq!(raised.new_safe_point, safe_point, "{raised:?}");
}
