//! Stores that are lost or corrupted. These paths are Skerry's own.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use slog::warn;

use super::input::{parsed, store_id};
use super::{Answer, Api, Json};
use crate::cluster::alarms::Alarm;
use crate::cluster::corruption::{Release, Request};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/store/{id}/lost", post(declare_lost))
        .route("/store/{id}/corruption", post(release))
        // The path that older stores use.
        .route("/store/{id}/damage", post(release))
        .route("/stores/corruption", get(corruptions))
        .route("/alarms", get(alarms).post(raise_alarm).delete(disarm))
}

async fn declare_lost(State(api): State<Api>, Path(id): Path<String>) -> Answer<String> {
    let id = store_id(&id)?;
    api.leader_state.decide(move |cluster, now| cluster.declare_lost(id, now)).await?;
    Ok(Json("The store is refused from now on.".to_string()))
}

/// A store asks to be released from corrupted replicas.
async fn release(State(api): State<Api>, Path(id): Path<String>, body: Bytes) -> Answer<Release> {
    let (id, request) = (store_id(&id)?, parsed::<Request>(&body)?);
    let what = request.what.clone();
    let release =
        api.leader_state.decide(move |cluster, now| cluster.release(id, &request, now)).await?;
    api.leader_state.wake_streams();
    if release == Release::Done {
        warn!(api.leader_state.logger, "a store has given up corrupted replicas"; "store" => id.get(), "corrupted" => what);
    }
    Ok(Json(release))
}

async fn corruptions(State(api): State<Api>) -> Json<Vec<String>> {
    Json(
        api.leader_state
            .cluster()
            .corruptions(api.leader_state.now())
            .map(ToString::to_string)
            .collect(),
    )
}

async fn alarms(State(api): State<Api>) -> Json<Vec<Alarm>> {
    Json(api.leader_state.cluster().alarms())
}

async fn raise_alarm(State(api): State<Api>, body: Bytes) -> Answer<()> {
    let alarm = parsed::<Alarm>(&body)?;
    warn!(api.leader_state.logger, "{}. {}", alarm.title, alarm.advice);
    Ok(Json(api.leader_state.decide(|cluster, _| Ok(cluster.raise_alarm(&alarm))).await?))
}

async fn disarm(State(api): State<Api>) -> Answer<Vec<Alarm>> {
    Ok(Json(api.leader_state.decide(|cluster, _| Ok(cluster.disarm())).await?))
}
