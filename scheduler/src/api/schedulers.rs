//! `/schedulers`: lists, enables and disables balancers, which PD calls schedulers, and shows their latest decisions.
//!
//! `/scheduler-config`: the store lists of balancers that have one. Once such a balancer is enabled, PD's tools add
//! further stores here.

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use skerry_proto::types::StoreId;

use super::handler::{Api, ApiResult, Json, Refusal};
use super::input::{QueryParameters, bad_request, parse_body, parse_store_id};
use super::paths;
use super::requests::{NewBalancer, PauseRequest};
use super::responses::BalancerDiagnosis;
use super::routing::{delete, get, post};
use super::unsupported::{self, unsupported};
use crate::schedule::balance::{BalancerName, BalancerSpec, BalancerStatus};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::BALANCERS, get(schedulers).post(add))
        .route(paths::BALANCER_DIAGNOSTICS, get(diagnoses))
        .route("/schedulers/diagnostic/{name}", get(diagnosis))
        .route(paths::BALANCER, delete(remove).post(pause))
        .route("/scheduler-config", get(configurations))
        .route("/scheduler-config/{name}/list", get(configuration))
        .route("/scheduler-config/{name}/config", post(add_store))
        .route("/scheduler-config/{name}/delete/{store}", delete(remove_store))
}

/// The longest pause of a balancer: one day. To stop a balancer for longer, disable it.
const PAUSE_SECONDS_MAX: u64 = 86_400;

/// Parses a balancer's name. For a balancer that only PD has, the error says what to use instead.
fn parse_name(text: &str) -> Result<BalancerName, Refusal> {
    BalancerName::parse(text)
        .map_err(|error| unsupported::balancer_refusal(text).unwrap_or(error.into()))
}

/// Returns PD's name of a balancer, such as `balance-leader-scheduler`.
fn full_name(name: BalancerName) -> String {
    format!("{}-scheduler", name.as_str())
}

/// Lists the enabled balancers, or with `?status=paused` the paused ones.
async fn schedulers(State(api): State<Api>, uri: Uri) -> ApiResult<Vec<String>> {
    let only_paused = match QueryParameters::from_uri(&uri).values("status").next().as_deref() {
        None | Some("") => false,
        Some("paused") => true,
        // Disabled balancers are never listed.
        Some("disabled") => return Ok(Json(Vec::new())),
        Some(other) => {
            return Err(bad_request(format!("status is {other:?}; it must be paused or disabled")));
        }
    };

    let statuses = api.leader_state.cluster().placement.balancers(api.leader_state.now())?;
    let matching =
        statuses.iter().filter(|status| !only_paused || status.pause_remaining.is_some());
    Ok(Json(matching.map(|status| full_name(status.spec.name)).collect()))
}

impl BalancerDiagnosis {
    fn new(status: BalancerStatus) -> BalancerDiagnosis {
        let pause_remaining = status.pause_remaining.unwrap_or_default();
        BalancerDiagnosis {
            name: full_name(status.spec.name),
            status: if pause_remaining.is_zero() { "running" } else { "paused" }.into(),
            summary: status.report.summary,
            timestamp: status.report.at.wall_ms / 1_000,
            reasons: status.report.reasons,
            stores: status.spec.stores.into_iter().collect(),
            paused_seconds: pause_remaining.as_secs(),
        }
    }
}

async fn diagnoses(State(api): State<Api>) -> ApiResult<Vec<BalancerDiagnosis>> {
    let statuses = api.leader_state.cluster().placement.balancers(api.leader_state.now())?;
    Ok(Json(statuses.into_iter().map(BalancerDiagnosis::new).collect()))
}

async fn diagnosis(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> ApiResult<BalancerDiagnosis> {
    Ok(Json(BalancerDiagnosis::new(enabled_balancer(&api, &name)?)))
}

/// Returns the status of the balancer `name`, or an error if it is unknown or disabled.
fn enabled_balancer(api: &Api, name: &str) -> Result<BalancerStatus, Refusal> {
    let name = parse_name(name)?;
    let statuses = api.leader_state.cluster().placement.balancers(api.leader_state.now())?;
    statuses
        .into_iter()
        .find(|status| status.spec.name == name)
        .ok_or_else(|| bad_request(format!("{} is not enabled", name.as_str())))
}

/// Enables a balancer.
async fn add(State(api): State<Api>, body: Bytes) -> ApiResult<String> {
    // Check the name first: requests for PD-only balancers have fields that would fail to parse.
    let fields: Value = parse_body(&body)?;
    if let Some(name) = fields["name"].as_str() {
        parse_name(name)?;
    }

    let request: NewBalancer = parse_body(&body)?;
    let name = parse_name(&request.name)?;
    let store = request.store_id.map(StoreId::new);
    api.leader_state.decide(move |cluster, _| cluster.placement.add_balancer(name, store)).await?;
    Ok(Json("The scheduler is created.".to_string()))
}

/// Disables a balancer, or removes one store from it if the name ends in an id: `evict-leader-scheduler-4`.
async fn remove(State(api): State<Api>, Path(text): Path<String>) -> ApiResult<String> {
    let name_and_store =
        text.rsplit_once('-').and_then(|(name, store)| Some((name, store.parse().ok()?)));
    let (name, store) = match name_and_store {
        Some((name, store)) => (parse_name(name)?, Some(StoreId::new(store))),
        None => (parse_name(&text)?, None),
    };

    api.leader_state
        .decide(move |cluster, _| cluster.placement.remove_balancer(name, store))
        .await?;
    Ok(Json("The scheduler is removed.".to_string()))
}

/// Lists a balancer's stores in PD's format, each with the full key range. Empty if the balancer takes no stores.
fn store_ranges(spec: &BalancerSpec) -> Value {
    let full_range = json!([{ "start-key": "", "end-key": "" }]);
    let stores = spec.stores.iter().map(|store| (store.to_string(), full_range.clone()));
    if spec.name.has_stores() {
        json!({ "store-id-ranges": stores.collect::<Map<_, _>>() })
    } else {
        json!({})
    }
}

async fn configurations(State(api): State<Api>) -> ApiResult<Value> {
    let statuses = api.leader_state.cluster().placement.balancers(api.leader_state.now())?;
    let entries =
        statuses.iter().map(|status| (full_name(status.spec.name), store_ranges(&status.spec)));
    Ok(Json(entries.collect::<Map<_, _>>().into()))
}

async fn configuration(State(api): State<Api>, Path(name): Path<String>) -> ApiResult<Value> {
    Ok(Json(store_ranges(&enabled_balancer(&api, &name)?.spec)))
}

#[derive(Deserialize)]
struct AddStoreRequest {
    store_id: Option<u64>,
}

/// Adds a store to a balancer's list, which is the only configuration that a balancer has.
async fn add_store(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> ApiResult<String> {
    let AddStoreRequest { store_id } = parse_body(&body)?;
    let name = parse_name(&name)?;
    let store = store_id.map(StoreId::new);
    if store.is_none() {
        return Err(unsupported(
            "balancers have no settings of their own: their limits are in /config",
        ));
    }

    api.leader_state.decide(move |cluster, _| cluster.placement.add_balancer(name, store)).await?;
    Ok(Json("The scheduler has been applied to the store.".to_string()))
}

async fn remove_store(
    State(api): State<Api>,
    Path((name, store)): Path<(String, String)>,
) -> ApiResult<String> {
    let name = parse_name(&name)?;
    let store = Some(parse_store_id(&store)?);
    api.leader_state
        .decide(move |cluster, _| cluster.placement.remove_balancer(name, store))
        .await?;
    Ok(Json("The store is removed from the scheduler.".to_string()))
}

/// Pauses one balancer, or all of them if the name is `all`.
async fn pause(State(api): State<Api>, Path(name): Path<String>, body: Bytes) -> ApiResult<String> {
    let PauseRequest { delay } = parse_body(&body)?;
    if delay > PAUSE_SECONDS_MAX {
        return Err(bad_request(format!(
            "delay is {delay} s; it must be at most {PAUSE_SECONDS_MAX}"
        )));
    }
    let selected = if name == "all" { None } else { Some(parse_name(&name)?) };

    let decision = api.leader_state.decide(|cluster, now| {
        let statuses = cluster.placement.balancers(now)?;
        let names = match selected {
            Some(name) => vec![name],
            None => statuses.iter().map(|status| status.spec.name).collect(),
        };
        for name in names {
            cluster.placement.pause_balancer(name, Duration::from_secs(delay), now)?;
        }
        Ok(cluster.placement.save_temporary_settings(now))
    });
    decision.await?;
    Ok(Json("Pause or resume the scheduler successfully.".to_string()))
}
