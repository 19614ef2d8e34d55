//! `/gc`: shows the safe points and the barriers that hold them back, in PD's format and in more detail. Also starts
//! rounds, and sets and deletes barriers.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use serde_json::{Value, json};
use skerry_proto::types::StoreId;

use super::handler::{Api, ApiResult, Json, to_sorted_json};
use super::input::parse_body;
use super::paths;
use super::requests::NewBarrier;
use super::responses::{GcBarrierStatus, GcRoundInfo, GcStatusResponse, GcStoreInfo};
use super::routing::{delete, get, post};
use super::text::to_hex;
use crate::Error;
use crate::cluster::Decision;
use crate::cluster::watches::named_watches;
use crate::gc::round::StoreProgress;
use crate::gc::{Barrier, BarrierName};
use crate::persist::Change;
use crate::state::moment::Moment;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/gc/safepoint", get(safe_point))
        .route("/gc/safepoint/{service}", delete(delete_barrier))
        .route(paths::GC_STATUS, get(status))
        .route(paths::GC_RUN, post(run))
        .route(paths::GC_BARRIER, post(set_barrier).delete(delete_barrier))
}

/// Returns the safe points in PD's format, in which barriers are called service safe points.
async fn safe_point(State(api): State<Api>) -> ApiResult<Value> {
    let now = api.leader_state.now();
    let safe_points = api.leader_state.cluster().safe_points()?.clone();

    let to_service_safe_point = |(name, barrier): (&BarrierName, &Barrier)| {
        let expired_at = barrier.expires_ms.map_or(i64::MAX.unsigned_abs(), |ms| ms / 1_000);
        let name = name.to_string();
        json!({ "service_id": name, "expired_at": expired_at, "safe_point": barrier.ts })
    };
    let lowest = safe_points
        .lowest_barrier(now.wall_ms)
        .map_or(safe_points.txn(), |(_, barrier)| barrier.ts);

    Ok(Json(json!({
        "service_gc_safe_points": safe_points.barriers(now.wall_ms).map(to_service_safe_point).collect::<Vec<_>>(),
        "min_service_gc_safe_point": lowest,
        "gc_safe_point": safe_points.gc(),
    })))
}

/// Returns the progress of garbage collection in detail.
async fn status(State(api): State<Api>) -> ApiResult<Value> {
    let now = api.leader_state.now();
    let gc = api.leader_state.cluster().gc_status(now)?;

    let barrier_status = |(name, barrier): (&BarrierName, &Barrier)| GcBarrierStatus {
        name: name.to_string(),
        global: name.is_global,
        ts: barrier.ts,
        seconds_left: barrier.expires_ms.map(|_| barrier.seconds_left(now.wall_ms)),
    };
    let last_round = gc.last_round.map(|round| GcRoundInfo {
        safe_point: round.safe_point,
        took_ms: round.duration.as_millis() as u64,
        ended_seconds_ago: now.wall_ms.saturating_sub(round.wall_ms) / 1_000,
    });
    let stores = gc.stores.iter().map(|(id, progress)| store_progress(*id, progress, now));

    Ok(Json(to_sorted_json(GcStatusResponse {
        phase: gc.phase.name().into(),
        round_safe_point: gc.target,
        round_age_ms: gc.age.as_millis() as u64,
        txn_safe_point: gc.safe_points.txn(),
        gc_safe_point: gc.safe_points.gc(),
        life_time_ms: gc.gc_schedule.life_time.as_millis() as u64,
        interval_ms: gc.gc_schedule.interval.as_millis() as u64,
        held_back_by: gc.blocked_by,
        first_unresolved_key: gc.first_unresolved_key.map(|key| to_hex(&key)),
        barriers: gc.safe_points.barriers(now.wall_ms).map(barrier_status).collect(),
        watches: named_watches(&gc.safe_points, now).collect(),
        last_round,
        stores: stores.collect(),
    })))
}

fn store_progress(id: StoreId, progress: &StoreProgress, now: Moment) -> GcStoreInfo {
    let report = &progress.report;
    GcStoreInfo {
        store_id: id.get(),
        keeps: report.enforced,
        collecting_to: report.collecting_to,
        regions: report.regions,
        regions_left: report.regions_left,
        records_dropped: report.records_dropped,
        obstacle: report.obstacle.clone(),
        silent_ms: now.since(progress.reported_at).as_millis() as u64,
    }
}

/// Begins a round as soon as none is under way, without waiting for the interval to pass.
async fn run(State(api): State<Api>) -> ApiResult<&'static str> {
    api.leader_state.cluster().request_gc()?;
    Ok(Json("a round of garbage collection was requested"))
}

/// Creates or updates a barrier, which keeps the versions at its timestamp from being collected.
async fn set_barrier(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> ApiResult<&'static str> {
    let NewBarrier { ts, ttl_seconds } = parse_body(&body)?;
    let name = BarrierName::new(&name);
    let ttl = ttl_seconds.unwrap_or(i64::MAX);

    api.leader_state.decide(|cluster, now| cluster.set_barrier(name, ts, ttl, now)).await?;
    Ok(Json("the barrier was set"))
}

/// Deletes a barrier by its listed name, whatever its scope.
async fn delete_barrier(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> ApiResult<&'static str> {
    let decision = api.leader_state.decide(|cluster, now| {
        let mut barriers = cluster.safe_points()?.barriers(now.wall_ms);
        let Some((barrier_name, _)) = barriers.find(|(other, _)| other.to_string() == name) else {
            return Err(Error::InvalidValue(format!("there is no barrier {name:?}")));
        };
        Ok(Decision { response: (), changes: vec![Change::BarrierRemoved(barrier_name.clone())] })
    });
    decision.await?;
    Ok(Json("the barrier was deleted"))
}
