//! The [verdict on health](crate::health), whose facts the page and `/metrics` share; alarms; and stores that are lost
//! or corrupted. These paths are Skerry's own.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use serde_json::Value;
use skerry_net::validity::DAY_S;
use skerry_proto::region::KeyBounds;
use slog::warn;

use super::handler::{Api, ApiResult, Json, build_blocking, to_sorted_json};
use super::input::{parse_body, parse_store_id};
use super::paths;
use super::responses::{HealthResponse, LagInfo, RecoveryPointInfo};
use super::routing::{get, post};
use crate::Result;
use crate::cluster::alarms::Alarm;
use crate::cluster::corruption::{ReleaseRequest, ReleaseResponse};
use crate::health::{HealthInputs, HealthReport, RegionClassifier, RegionCondition};
use crate::state::region_tree::RegionRecord;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::VERDICT, get(verdict))
        .route(paths::STORE_LOST, post(declare_lost))
        .route(paths::STORE_CORRUPTION, post(release))
        .route("/stores/corruption", get(corruptions))
        .route(paths::ALARMS, get(alarms).post(raise_alarm).delete(disarm))
}

async fn declare_lost(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    api.leader_state.decide(move |cluster, now| cluster.declare_lost(id, now)).await?;
    Ok(Json("The store is refused from now on.".to_string()))
}

/// A store asks to be released from corrupted replicas.
async fn release(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<ReleaseResponse> {
    let id = parse_store_id(&id)?;
    let request = parse_body::<ReleaseRequest>(&body)?;
    let what = request.what.clone();
    let release = api
        .leader_state
        .decide(move |cluster, now| cluster.release_corrupted_replicas(id, &request, now))
        .await?;
    api.leader_state.wake_streams();
    if release == ReleaseResponse::Done {
        warn!(api.leader_state.logger, "a store has given up corrupted replicas"; "store" => id.get(), "corrupted" => what);
    }
    Ok(Json(release))
}

async fn corruptions(State(api): State<Api>) -> Json<Vec<String>> {
    Json(
        api.leader_state
            .cluster()
            .corruptions(api.leader_state.now())
            .map(|it| it.to_string())
            .collect(),
    )
}

async fn alarms(State(api): State<Api>) -> Json<Vec<Alarm>> {
    let now = api.leader_state.now();
    Json(api.leader_state.cluster().alarms(now))
}

async fn raise_alarm(State(api): State<Api>, body: Bytes) -> ApiResult<()> {
    let alarm = parse_body::<Alarm>(&body)?;
    api.leader_state.decide(|cluster, _| cluster.report_alarm(&alarm)).await?;
    warn!(api.leader_state.logger, "{}. {}", alarm.title, alarm.advice);
    Ok(Json(()))
}

async fn disarm(State(api): State<Api>) -> ApiResult<Vec<Alarm>> {
    Ok(Json(api.leader_state.decide(|cluster, now| Ok(cluster.disarm_alarms(now))).await?))
}

async fn verdict(State(api): State<Api>) -> ApiResult<Value> {
    build_blocking(move || {
        let facts = api.health_inputs()?;
        let silent = facts.stores.iter().filter(|it| facts.is_silent(it));
        let HealthReport { healthy, findings } = facts.evaluate();
        let time_left_in = |unit_s: u64| {
            let certificates = facts.certificates().into_iter();
            let now_s = facts.now.wall_ms / 1_000;
            certificates
                .map(|(holder, validity)| {
                    (holder.to_string(), validity.seconds_left(now_s) / unit_s)
                })
                .collect()
        };
        Ok(to_sorted_json(HealthResponse {
            healthy,
            findings,
            silent_stores: silent.map(|it| it.record.store.id).collect(),
            leaderless_regions: facts.region_ids(RegionCondition::Leaderless).count(),
            certificate_days_left: time_left_in(DAY_S),
            certificate_seconds_left: time_left_in(1),
            recovery_point: RecoveryPointInfo::from_state(&facts.backups, facts.now.wall_ms),
            standby: LagInfo::for_standby(&facts.backups, facts.now.wall_ms),
        }))
    })
    .await
}

impl Api {
    /// Returns every region with its condition, in the order of keys; none before bootstrap.
    pub(super) fn region_conditions(&self) -> Result<Vec<(Arc<RegionRecord>, RegionCondition)>> {
        if !self.leader_state.cluster().is_bootstrapped() {
            return Ok(Vec::new());
        }
        let survey = RegionClassifier::new(&self.leader_state.cluster(), self.leader_state.now())?;
        Ok(survey.classify_all(self.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?))
    }

    /// Visits all regions, and so belongs on a blocking thread.
    pub(super) fn health_inputs(&self) -> Result<HealthInputs> {
        let leader_state = &self.leader_state;
        let regions = self.region_conditions()?;
        let members = leader_state.members(&self.address);
        let knows_time = leader_state.is_time_settled();
        let mut facts = HealthInputs::new(&leader_state.cluster(), regions, leader_state.now());
        facts.is_time_settled = knows_time;
        facts.clock_conflict = leader_state.clock_conflict();
        let clock = leader_state.majority_clock.as_ref();
        let mut nodes = Vec::new();
        for listed in members {
            let address = listed.address();
            let name = format!("{} at {address}", listed.member.name);
            if let Some(clock) = clock.filter(|_| listed.is_voter) {
                let stores = facts.stores.iter().map(|summary| &summary.record);
                let beside =
                    stores.filter(|record| clock.is_same_machine(address, &record.store.address));
                facts.colocated_stores.push(beside.map(|record| record.id()).collect());
            }
            match (listed.is_leader, listed.is_healthy) {
                (true, _) => nodes.push((name, clock.map(|it| it.own_report(&self.dialer)))),
                (false, true) => nodes.push((name, clock.and_then(|it| it.report_of(address)))),
                (false, false) => facts.silent_members.push(name),
            }
        }
        for store in
            facts.stores.iter().filter(|it| !facts.is_silent(it)).map(|it| &it.record.store)
        {
            let name = format!("store {} at {}", store.id, store.address);
            nodes.push((name, clock.and_then(|it| it.report_of(&store.address))));
        }
        facts.nodes =
            nodes.into_iter().filter_map(|(name, report)| Some((name, report?))).collect();
        Ok(facts)
    }
}
