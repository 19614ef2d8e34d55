//! The [health report](crate::health), alarms, and lost or corrupted stores. These paths are Skerry extensions.
//!
//! This module also gathers the inputs of the health checks, which the web UI and `/metrics` use too.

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
use crate::health::survey::RegionSurvey;
use crate::health::{HealthInputs, HealthReport, RegionClassifier, RegionCondition};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::VERDICT, get(verdict))
        .route(paths::STORE_LOST, post(declare_lost))
        .route(paths::STORE_CORRUPTION, post(release))
        .route("/stores/corruption", get(corruptions))
        .route(paths::ALARMS, get(alarms).post(raise_alarm).delete(disarm))
}

/// Declares a store lost, so that it can never rejoin the cluster.
async fn declare_lost(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    api.leader_state.decide(move |cluster, now| cluster.placement.declare_lost(id, now)).await?;
    Ok(Json("The store will be rejected from now on.".to_string()))
}

/// Handles a store's request for permission to drop its corrupted replicas.
async fn release(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<ReleaseResponse> {
    let id = parse_store_id(&id)?;
    let request = parse_body::<ReleaseRequest>(&body)?;
    let description = request.what.clone();

    let response = api
        .leader_state
        .decide(move |cluster, now| cluster.release_corrupted_replicas(id, &request, now))
        .await?;
    api.leader_state.wake_streams();

    if response == ReleaseResponse::Done {
        warn!(api.leader_state.logger, "a store has released corrupted replicas";
            "store" => id.get(), "corrupted" => description);
    }
    Ok(Json(response))
}

/// Describes each corruption that stores have reported.
async fn corruptions(State(api): State<Api>) -> Json<Vec<String>> {
    let cluster = api.leader_state.cluster();
    let corruptions = cluster.corruptions(api.leader_state.now());
    Json(corruptions.map(|corruption| corruption.to_string()).collect())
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

/// Disarms the alarms, and returns them.
async fn disarm(State(api): State<Api>) -> ApiResult<Vec<Alarm>> {
    Ok(Json(api.leader_state.decide(|cluster, now| Ok(cluster.disarm_alarms(now))).await?))
}

/// Runs all health checks.
async fn verdict(State(api): State<Api>) -> ApiResult<Value> {
    build_blocking(move || {
        let survey = api.survey()?;
        let inputs = api.health_inputs();
        let silent_stores = inputs.stores.iter().filter(|store| inputs.is_silent(store));
        let HealthReport { healthy, findings } = inputs.evaluate_with(&survey);
        let certificate_time_left = |unit_seconds: u64| {
            let certificates = inputs.certificates().into_iter();
            let now_seconds = inputs.now.wall_ms / 1_000;
            certificates
                .map(|(holder, validity)| {
                    (holder.to_string(), validity.seconds_left(now_seconds) / unit_seconds)
                })
                .collect()
        };

        Ok(to_sorted_json(HealthResponse {
            healthy,
            findings,
            silent_stores: silent_stores.map(|store| store.record.store.id).collect(),
            leaderless_regions: survey.condition_counts[RegionCondition::Leaderless as usize],
            regions_at_risk: survey.fault_counts.at_risk,
            certificate_days_left: certificate_time_left(DAY_S),
            certificate_seconds_left: certificate_time_left(1),
            recovery_point: RecoveryPointInfo::from_state(&inputs.backups, inputs.now.wall_ms),
            standby: LagInfo::for_standby(&inputs.backups, inputs.now.wall_ms),
        }))
    })
    .await
}

impl Api {
    /// Returns a recent survey of the regions. This may visit all of them, so call it on a blocking thread.
    pub(super) fn survey(&self) -> Result<Arc<RegionSurvey>> {
        let leader_state = &self.leader_state;
        leader_state.survey.get_or_take(leader_state.now(), |previous| {
            if !leader_state.cluster().is_bootstrapped() {
                return Ok(RegionSurvey::default());
            }

            // The cluster is locked only to copy its stores.
            let classifier = RegionClassifier::new(&leader_state.cluster(), leader_state.now())?;
            let regions = leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;
            let mut inputs = self.health_inputs();
            inputs.regions = classifier.classify_all(regions);
            inputs.catch_up_peaks.clone_from(&previous.catch_up_peaks);
            Ok(RegionSurvey::new(&inputs, &classifier.faults))
        })
    }

    /// Gathers the inputs of the health checks, except for the regions.
    pub(super) fn health_inputs(&self) -> HealthInputs {
        let leader_state = &self.leader_state;
        let members = leader_state.members(&self.address);
        let is_time_settled = leader_state.is_time_settled();

        let mut inputs = HealthInputs::new(&leader_state.cluster(), Vec::new(), leader_state.now());
        inputs.is_time_settled = is_time_settled;
        inputs.clock_conflict = leader_state.clock_conflict();
        let member_links = leader_state.member_links();
        inputs.member_links = member_links.diagnosis;
        inputs.member_monitor = member_links.monitor;

        // `MajorityClock` holds the latest report of each node. Collect the reports of the schedulers and stores that
        // respond.
        let clock = leader_state.majority_clock.as_ref();
        let mut nodes = Vec::new();
        for status in members {
            inputs.member_names.insert(status.member.member_id, status.member.name.clone());
            let address = status.address();
            let name = format!("{} at {address}", status.member.name);
            if let Some(clock) = clock
                && status.is_voter
            {
                let stores = inputs.stores.iter().map(|summary| &summary.record);
                let colocated =
                    stores.filter(|record| clock.is_same_machine(address, &record.store.address));
                inputs.colocated_stores.push(colocated.map(|record| record.id()).collect());
            }

            if status.is_leader {
                nodes.push((name, clock.map(|clock| clock.own_report(&self.dialer))));
            } else if status.is_healthy {
                nodes.push((name, clock.and_then(|clock| clock.report_of(address))));
            } else {
                inputs.silent_members.push(name);
            }
        }

        for summary in inputs.stores.iter().filter(|summary| !inputs.is_silent(summary)) {
            let store = &summary.record.store;
            let name = format!("store {} at {}", store.id, store.address);
            nodes.push((name, clock.and_then(|clock| clock.report_of(&store.address))));
        }

        inputs.nodes =
            nodes.into_iter().filter_map(|(name, report)| Some((name, report?))).collect();
        inputs
    }
}
