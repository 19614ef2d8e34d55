//! `/stores` and `/store`: the status and administration of stores.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde_json::{Value, json};
use skerry_proto::metapb::{StoreLabel, StoreState};
use skerry_proto::types::StoreId;

use super::handler::{Api, ApiResult, Json, Refusal, build_blocking};
use super::input::{QueryParameters, bad_request, parse_body, parse_store_id};
use super::paths;
use super::requests::{StoreLimitRequest, WeightsRequest};
use super::responses::{StoreInfo, StoreLimitInfo, StoreList};
use super::routing::{delete, get, post};
use crate::cluster::{Cluster, Decision};
use crate::schedule::operator::limits::StoreLimitKind;
use crate::state::stores::{Liveness, is_reserved_label};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::STORES, get(stores))
        .route("/stores/check", get(check))
        .route("/stores/limit", get(limits).post(set_limits))
        .route(paths::REMOVE_TOMBSTONES, delete(remove_tombstones))
        .route(paths::STORE, get(store).delete(remove))
        .route(paths::STORE_STATE, post(set_state))
        .route(paths::STORE_LABEL, post(set_labels).delete(delete_label))
        .route("/labels", get(labels))
        .route("/labels/stores", get(by_label))
        .route(paths::STORE_WEIGHT, post(set_weights))
        .route(paths::STORE_LIMIT, post(set_limit))
}

// ---- Queries ----------------------------------------------------------------------------------------

/// Lists the stores that are in one of `states`.
async fn list_by_state(api: Api, states: Vec<Liveness>) -> ApiResult<StoreList> {
    build_blocking(move || {
        let summaries =
            api.leader_state.cluster().placement.store_summaries(api.leader_state.now())?;
        let matching = summaries.iter().filter(|summary| states.contains(&summary.liveness));
        let stores: Vec<_> = matching.map(StoreInfo::new).collect();
        Ok(StoreList { count: stores.len(), stores })
    })
    .await
}

/// Lists stores, filtered by PD's numeric states: `?state=0&state=1`. Tombstones are listed only on request.
async fn stores(State(api): State<Api>, uri: Uri) -> ApiResult<StoreList> {
    let up_states = [Liveness::Up, Liveness::Disconnected, Liveness::Down];
    let mut states = Vec::new();
    for text in QueryParameters::from_uri(&uri).values("state") {
        match &text[..] {
            "0" => states.extend(up_states),
            "1" => states.push(Liveness::Offline),
            "2" => states.push(Liveness::Tombstone),
            _ => {
                let reason =
                    format!("state is {text:?}; expected 0 (up), 1 (offline) or 2 (tombstone)");
                return Err(bad_request(reason));
            }
        }
    }
    if states.is_empty() {
        states = [&up_states[..], &[Liveness::Offline]].concat();
    }

    list_by_state(api, states).await
}

/// Lists stores, filtered by the name of their state: `?state=Down`.
async fn check(State(api): State<Api>, uri: Uri) -> ApiResult<StoreList> {
    let parameters = QueryParameters::from_uri(&uri);
    let states: Result<_, Refusal> =
        parameters.values("state").map(|text| parse_liveness(&text)).collect();
    list_by_state(api, states?).await
}

fn parse_liveness(text: &str) -> Result<Liveness, Refusal> {
    let states = [
        Liveness::Up,
        Liveness::Disconnected,
        Liveness::Down,
        Liveness::Offline,
        Liveness::Tombstone,
    ];
    states
        .into_iter()
        .find(|state| state.to_string().eq_ignore_ascii_case(text))
        .ok_or_else(|| bad_request(format!("unknown state {text:?}; expected one of {states:?}")))
}

async fn store(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<StoreInfo> {
    let id = parse_store_id(&id)?;
    build_blocking(move || {
        let summary =
            api.leader_state.cluster().placement.store_summary(id, api.leader_state.now())?;
        Ok(StoreInfo::new(&summary))
    })
    .await
}

/// Lists the distinct labels of all stores.
async fn labels(State(api): State<Api>) -> ApiResult<Vec<Value>> {
    let cluster = api.leader_state.cluster();
    let labels = cluster.placement.stores()?.flat_map(|record| &record.store.labels);
    let distinct: BTreeSet<_> = labels.map(|label| (&label.key, &label.value)).collect();
    Ok(Json(distinct.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect()))
}

/// Lists the stores with a label whose key contains `name` and whose value contains `value`, ignoring case.
async fn by_label(State(api): State<Api>, uri: Uri) -> ApiResult<StoreList> {
    let parameters = QueryParameters::from_uri(&uri);
    let name = parameters.values("name").next().unwrap_or_default().to_lowercase();
    let value = parameters.values("value").next().unwrap_or_default().to_lowercase();
    if [&name, &value].iter().any(|text| text.contains(['^', '*', '?', '|', '(', '[', '\\'])) {
        return Err(bad_request("labels are matched by substring, not by regular expressions"));
    }

    let matches = |label: &StoreLabel| {
        label.key.to_lowercase().contains(&name) && label.value.to_lowercase().contains(&value)
    };
    let summaries = api.leader_state.cluster().placement.store_summaries(api.leader_state.now())?;
    let matching =
        summaries.iter().filter(|summary| summary.record.store.labels.iter().any(matches));
    let stores: Vec<_> = matching.map(StoreInfo::new).collect();
    Ok(Json(StoreList { count: stores.len(), stores }))
}

/// Returns the limits of all stores except tombstones, by store id.
async fn limits(State(api): State<Api>) -> ApiResult<BTreeMap<u64, StoreLimitInfo>> {
    let summaries = api.leader_state.cluster().placement.store_summaries(api.leader_state.now())?;
    let alive = summaries.iter().filter(|summary| summary.liveness != Liveness::Tombstone);
    Ok(Json(alive.map(|summary| (summary.record.store.id, StoreLimitInfo::new(summary))).collect()))
}

// ---- Lifecycle --------------------------------------------------------------------------------------

/// Starts emptying a store. `?force=true` also declares its disk destroyed.
async fn remove(State(api): State<Api>, Path(id): Path<String>, uri: Uri) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    let is_destroyed = QueryParameters::from_uri(&uri).is_enabled("force");
    set_offline(&api, id, is_destroyed).await
}

/// Marks a store as offline. The response warns if its replicas cannot all be moved away.
async fn set_offline(api: &Api, id: StoreId, is_destroyed: bool) -> ApiResult<String> {
    let decision = api
        .leader_state
        .decide(|cluster, now| cluster.placement.remove_store(id, is_destroyed, now));
    let warning = decision.await?;
    api.leader_state.wake_streams();

    let message = "The store is set as Offline.";
    Ok(Json(match warning {
        Some(warning) => format!("{message} It will not become empty: {warning}."),
        None => message.to_string(),
    }))
}

/// Starts (`?state=Offline`) or cancels (`?state=Up`) the removal of a store.
async fn set_state(State(api): State<Api>, Path(id): Path<String>, uri: Uri) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    let state = QueryParameters::from_uri(&uri).values("state").next().unwrap_or_default();
    match StoreState::from_str_name(&state) {
        Some(StoreState::Up) => {
            api.leader_state
                .decide(|cluster, _| cluster.placement.cancel_store_removal(id))
                .await?;
            Ok(Json("The store's state is updated.".to_string()))
        }
        Some(StoreState::Offline) => {
            let is_destroyed = false;
            set_offline(&api, id, is_destroyed).await
        }
        Some(StoreState::Tombstone) => Err(bad_request(
            "a store becomes Tombstone by itself, when it is Offline and nothing is left on it",
        )),
        None => Err(bad_request(format!("state is {state:?}; it must be Up or Offline"))),
    }
}

async fn remove_tombstones(State(api): State<Api>) -> ApiResult<String> {
    let count = api.leader_state.decide(|cluster, _| cluster.placement.remove_tombstones()).await?;
    Ok(Json(format!("{count} tombstones are removed.")))
}

// ---- Labels, weights and limits ---------------------------------------------------------------------

/// Sets a store's labels. The body maps keys to values, and an empty value deletes a label. `?force=true` also deletes
/// all other labels except the `skerry.*` labels, which only the store sets.
async fn set_labels(
    State(api): State<Api>,
    Path(id): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    let new_labels = parse_body::<BTreeMap<String, String>>(&body)?;
    let deletes_others = QueryParameters::from_uri(&uri).is_enabled("force");

    let decision = api.leader_state.decide(move |cluster, _| {
        let mut labels: Vec<StoreLabel> = new_labels
            .iter()
            .map(|(key, value)| StoreLabel { key: key.clone(), value: value.clone() })
            .collect();
        for StoreLabel { key, .. } in &cluster.placement.store(id)?.store.labels {
            if deletes_others && !is_reserved_label(key) && !new_labels.contains_key(key) {
                labels.push(StoreLabel { key: key.clone(), value: String::new() });
            }
        }
        cluster.placement.set_labels(id, &labels)
    });
    decision.await?;
    Ok(Json("The store's label is updated.".to_string()))
}

/// Deletes one label of a store. The body is the label's key as a JSON string.
async fn delete_label(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<String> {
    let key =
        serde_json::from_slice(&body).map_err(|_| bad_request("the body is not a label key"))?;
    let id = parse_store_id(&id)?;

    let label = StoreLabel { key, value: String::new() };
    api.leader_state.decide(move |cluster, _| cluster.placement.set_labels(id, &[label])).await?;
    Ok(Json("The store's label is deleted.".to_string()))
}

async fn set_weights(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    let request: WeightsRequest = parse_body(&body)?;

    let decision = api.leader_state.decide(move |cluster, _| {
        let tuning = cluster.placement.store(id)?.tuning;
        let leader = request.leader.unwrap_or(tuning.leader_weight);
        let region = request.region.unwrap_or(tuning.region_weight);
        cluster.placement.set_weights(id, leader, region)
    });
    decision.await?;
    Ok(Json("The store's weight is updated.".to_string()))
}

impl StoreLimitRequest {
    /// Returns the limits that the request sets: for adding replicas, for removing them, or both.
    fn limit_kinds(&self) -> Result<Vec<StoreLimitKind>, Refusal> {
        match self.way.as_deref() {
            None | Some("") => Ok(vec![StoreLimitKind::Add, StoreLimitKind::Remove]),
            Some("add-peer") => Ok(vec![StoreLimitKind::Add]),
            Some("remove-peer") => Ok(vec![StoreLimitKind::Remove]),
            Some(other) => {
                Err(bad_request(format!("type is {other:?}; it must be add-peer or remove-peer")))
            }
        }
    }

    /// Returns the changes that set the limit on the `stores` that have all the requested labels.
    fn decide(
        &self,
        kinds: &[StoreLimitKind],
        stores: &[StoreId],
        cluster: &Cluster,
    ) -> crate::Result<Decision<()>> {
        let mut changes = Vec::new();
        for store in stores {
            let record = cluster.placement.store(*store)?;
            if self.labels.iter().all(|(key, value)| record.label(key) == Some(value)) {
                changes.extend(cluster.placement.set_limit(*store, kinds, self.rate)?.changes);
            }
        }
        Ok(Decision { response: (), changes })
    }
}

/// Sets the limit of one store.
async fn set_limit(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<String> {
    let id = parse_store_id(&id)?;
    let request: StoreLimitRequest = parse_body(&body)?;
    let kinds = request.limit_kinds()?;

    api.leader_state.decide(move |cluster, _| request.decide(&kinds, &[id], cluster)).await?;
    Ok(Json("The store's limit is updated.".to_string()))
}

/// Sets the limit of all stores except tombstones.
async fn set_limits(State(api): State<Api>, body: Bytes) -> ApiResult<String> {
    let request: StoreLimitRequest = parse_body(&body)?;
    let kinds = request.limit_kinds()?;

    let decision = api.leader_state.decide(move |cluster, _| {
        let alive = cluster.placement.stores()?.filter(|record| !record.is_tombstone());
        let stores: Vec<StoreId> = alive.map(|record| record.id()).collect();
        request.decide(&kinds, &stores, cluster)
    });
    decision.await?;
    Ok(Json("The limits of all stores are updated.".to_string()))
}
