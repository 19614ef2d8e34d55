//! `/operators`: lists, creates, cancels and explains operators. An operator is a sequence of steps that changes one
//! region, for example by moving a replica.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::types::{RegionId, StoreId};

use super::handler::{Api, ApiResult, Json, Refusal, to_sorted_json};
use super::input::{QueryParameters, bad_request, parse_body, parse_hex_keys, parse_region_id};
use super::paths;
use super::requests::OperatorRequest;
use super::responses::{Explanation, FinishedOperatorInfo, OperatorInfo};
use super::routing::get;
use crate::Error;
use crate::cluster::placement::control::AdminRequest;
use crate::leader_state::region_admin;
use crate::schedule::operator::{FinishedOperator, Operator, Step};
use crate::schedule::rules::Role;
use crate::state::moment::Moment;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::OPERATORS, get(operators).post(add).delete(cancel_all))
        .route(paths::OPERATOR_RECORDS, get(records))
        .route(paths::OPERATOR, get(operator).delete(cancel))
        .route(paths::OPERATOR_EXPLAIN, get(explain))
}

impl FinishedOperatorInfo {
    pub(super) fn new(finished: &FinishedOperator) -> FinishedOperatorInfo {
        let FinishedOperator { operator, status, finished_at } = finished;
        let operator = OperatorInfo::new(operator, *finished_at);
        FinishedOperatorInfo { operator, ending: status.to_string(), ended_ms: finished_at.wall_ms }
    }
}

impl OperatorInfo {
    pub(super) fn new(operator: &Operator, now: Moment) -> OperatorInfo {
        OperatorInfo {
            region_id: operator.region.get(),
            desc: operator.name.into(),
            why: operator_reason(operator.name).into(),
            kind: operator.kind.name().into(),
            steps: operator.steps.iter().map(Step::to_string).collect(),
            done: operator.steps_done,
            running_seconds: now.since(operator.created_at).as_secs(),
        }
    }
}

/// Lists running operators as strings, or as objects with `?object=true`. `?kind=` filters by kind.
async fn operators(State(api): State<Api>, uri: Uri) -> Result<Response, Refusal> {
    let parameters = QueryParameters::from_uri(&uri);
    let kinds: Vec<String> = parameters.values("kind").collect();
    let matches_kind = |operator: &&Operator| {
        kinds.is_empty() || kinds.iter().any(|kind| kind == operator.kind.name())
    };
    let running: Vec<Operator> =
        api.leader_state.cluster().placement.operators()?.filter(matches_kind).cloned().collect();

    if !parameters.is_enabled("object") {
        let descriptions: Vec<_> = running.iter().map(Operator::to_string).collect();
        return Ok(Json(descriptions).into_response());
    }

    let now = api.leader_state.now();
    let infos = running.iter().map(|operator| OperatorInfo::new(operator, now));
    Ok(Json(infos.collect::<Vec<_>>()).into_response())
}

/// Returns the reason why operators of this name are created, worded to follow "because".
fn operator_reason(name: &str) -> &'static str {
    match name {
        "make-up-replica" => "a replica is missing",
        "replace-down-replica" => "a store is down",
        "replace-full-replica" => "a store's disk is full",
        "replace-offline-replica" => "a store is being emptied",
        "move-to-better-place" => "replicas are too close together",
        "remove-extra-replica" | "remove-extra-learner" => "there is an extra replica",
        "remove-lost-learner" => "a new replica cannot catch up",
        "remove-starved-learner" => "a new replica never got its data",
        "promote-learner" => "a voter is missing and a learner is ready",
        "leave-joint" => "a membership change is half done",
        "add-by-rule" => "a placement rule lacks a replica",
        "move-by-rule" => "a placement rule wants the replica on another store",
        "change-role-by-rule" => "a placement rule wants another role on that store",
        "lead-by-rule" => "a placement rule wants another leader",
        "remove-by-rule" => "no placement rule needs the replica",
        "split-by-rule" => "its keys have different placement rules",
        "merge-region" => "the region is small, and so is its neighbour",
        "remove-corrupted-replica" => "its store has found it corrupted",
        "split-at-keys" => "a split was requested there",
        "scatter-region" => "a scatter was requested",
        "balance-region" => "data is unevenly spread",
        "balance-leader" => "leaders are unevenly spread",
        "move-hot-replica" => "one store is written more than others",
        "split-hot-region" => "no other store can take all its load",
        "balance-hot-region" | "move-hot-leader" => "one store leads more load than others",
        "evict-slow-store" => "a store is slow or has a bad network",
        "evict-leader" => "a store must not lead",
        "grant-leader" => "a store is set to lead",
        "shuffle-leader" | "shuffle-region" => "shuffling was turned on",
        _ => "it was requested manually",
    }
}

/// Lists recently finished operators, oldest first, as strings or, with `?object=true`, as objects. `?from=` gives the
/// earliest end time in Unix seconds.
async fn records(State(api): State<Api>, uri: Uri) -> Result<Response, Refusal> {
    let parameters = QueryParameters::from_uri(&uri);
    let from_seconds = match parameters.values("from").next().as_deref() {
        None | Some("") => 0,
        Some(text) => text
            .parse::<u64>()
            .map_err(|_| bad_request(format!("from is {text:?}; expected seconds since 1970")))?,
    };

    // The cluster lists the newest operator first.
    let is_recent =
        |finished: &&FinishedOperator| finished.finished_at.wall_ms / 1_000 >= from_seconds;
    let mut finished: Vec<FinishedOperator> = api
        .leader_state
        .cluster()
        .placement
        .finished_operators()?
        .take_while(is_recent)
        .cloned()
        .collect();
    finished.reverse();

    if parameters.is_enabled("object") {
        let infos: Vec<FinishedOperatorInfo> =
            finished.iter().map(FinishedOperatorInfo::new).collect();
        return Ok(Json(infos).into_response());
    }
    Ok(Json(finished.iter().map(describe_finished).collect::<Vec<_>>()).into_response())
}

fn describe_finished(finished: &FinishedOperator) -> String {
    format!("{}: {}", finished.operator, finished.status)
}

/// Describes a region's running operator, or else the one that finished last.
async fn operator(State(api): State<Api>, Path(region): Path<String>) -> ApiResult<String> {
    let region = parse_region_id(&region)?;
    let cluster = api.leader_state.cluster();
    if let Some(running) = cluster.placement.operator(region)? {
        return Ok(Json(running.to_string()));
    }

    Ok(Json(describe_finished(cluster.placement.last_finished_operator(region)?)))
}

async fn cancel(State(api): State<Api>, Path(region): Path<String>) -> ApiResult<String> {
    let region = parse_region_id(&region)?;
    let mut cluster = api.leader_state.cluster();
    if cluster.placement.operator(region)?.is_none() {
        return Err(Error::NoOperator(region.get()).into());
    }

    cluster.placement.cancel_operator(region, "by hand", api.leader_state.now())?;
    Ok(Json("The pending operator is canceled.".to_string()))
}

async fn cancel_all(State(api): State<Api>) -> ApiResult<String> {
    let mut cluster = api.leader_state.cluster();
    let regions: Vec<RegionId> =
        cluster.placement.operators()?.map(|operator| operator.region).collect();
    for region in &regions {
        cluster.placement.cancel_operator(*region, "by hand", api.leader_state.now())?;
    }
    Ok(Json(format!("{} operators are cancelled.", regions.len())))
}

/// Explains why a region is, or is not, being scheduled. This is a Skerry extension.
async fn explain(State(api): State<Api>, Path(region): Path<String>) -> ApiResult<Value> {
    let region = parse_region_id(&region)?;
    let lines = api.leader_state.cluster().placement.explain(region, api.leader_state.now())?;
    Ok(Json(to_sorted_json(Explanation { region_id: region.get(), lines })))
}

// ---- Manual operators -------------------------------------------------------------------------------

impl OperatorRequest {
    /// Unwraps `value`, or returns an error that names the missing `field`.
    fn required(&self, field: &str, value: Option<u64>) -> Result<u64, Refusal> {
        value.ok_or_else(|| bad_request(format!("{} needs {field}", self.name)))
    }

    fn required_store(&self, field: &str, value: Option<u64>) -> Result<StoreId, Refusal> {
        Ok(StoreId::new(self.required(field, value)?))
    }

    /// Validates the fields that the named operator needs, and converts them to a request for the cluster.
    fn to_admin_request(&self) -> Result<AdminRequest, Refusal> {
        let to = || self.required_store("to_store_id", self.to_store_id);
        let store = || self.required_store("store_id", self.store_id);
        Ok(match &self.name[..] {
            "transfer-leader" => AdminRequest::TransferLeader(to()?),
            "transfer-peer" => AdminRequest::TransferPeer {
                from: self.required_store("from_store_id", self.from_store_id)?,
                to: to()?,
            },
            "transfer-region" => self.transfer_region()?,
            "add-peer" => AdminRequest::AddPeer(store()?),
            "add-learner" => AdminRequest::AddLearner(store()?),
            "remove-peer" => AdminRequest::RemovePeer(store()?),
            "split-region" => self.split()?,
            "merge-region" => AdminRequest::Merge(RegionId::new(
                self.required("target_region_id", self.target_region_id)?,
            )),
            other => {
                return Err(bad_request(format!(
                    "unknown operator {other:?}; expected transfer-leader, transfer-peer, \
                     transfer-region, add-peer, add-learner, remove-peer, split-region, merge-region or \
                     scatter-region"
                )));
            }
        })
    }

    /// Converts a `transfer-region` request, which lists the stores that are to hold the region's voters.
    fn transfer_region(&self) -> Result<AdminRequest, Refusal> {
        let voters: Vec<StoreId> = self.to_store_ids.iter().copied().map(StoreId::new).collect();
        let mut seen = std::collections::BTreeSet::new();
        if let Some(store) = voters.iter().find(|store| !seen.insert(**store)) {
            return Err(bad_request(format!(
                "{store} is named twice; a store has one replica of a region"
            )));
        }
        if self.peer_roles.iter().filter(|role| **role == Role::Leader).count() > 1 {
            return Err(bad_request("peer_roles has more than one leader"));
        }
        if !self.peer_roles.is_empty() && self.peer_roles.len() != voters.len() {
            return Err(bad_request("peer_roles must have one role for each of to_store_ids"));
        }
        if self.peer_roles.contains(&Role::Learner) {
            return Err(bad_request("transfer-region places voters: add-learner adds a learner"));
        }

        let first_with_role = |role: Role| {
            let index = self.peer_roles.iter().position(|other| *other == role)?;
            Some(voters[index])
        };
        let mut leader = first_with_role(Role::Leader);
        if leader.is_none() && self.peer_roles.contains(&Role::Follower) {
            // A follower must not lead, so choose a replica that may.
            leader = first_with_role(Role::Voter);
        }
        Ok(AdminRequest::TransferRegion { leader, voters })
    }

    /// Converts a `split-region` request.
    fn split(&self) -> Result<AdminRequest, Refusal> {
        let default_policy = if self.keys.is_empty() { "scan" } else { "usekey" };
        let policy = match self.policy.as_deref().unwrap_or(default_policy).to_lowercase().as_str()
        {
            "scan" => CheckPolicy::Scan,
            "approximate" => CheckPolicy::Approximate,
            "usekey" => CheckPolicy::Usekey,
            other => {
                let reason = format!("policy is {other:?}; expected scan, approximate or usekey");
                return Err(bad_request(reason));
            }
        };

        if policy != CheckPolicy::Usekey && !self.keys.is_empty() {
            return Err(bad_request("only the policy usekey takes keys"));
        }
        Ok(AdminRequest::Split { policy, keys: parse_hex_keys(&self.keys)? })
    }
}

/// Creates a manual operator.
async fn add(State(api): State<Api>, body: Bytes) -> ApiResult<String> {
    let request: OperatorRequest = parse_body(&body)?;
    let response = Json("The operator is created.".to_string());

    // Scattering may apply to several regions, whereas an `AdminRequest` applies to one.
    if matches!(request.name.as_str(), "scatter-region" | "scatter-regions") {
        let mut regions: Vec<RegionId> =
            request.region_ids.iter().copied().map(RegionId::new).collect();
        if regions.is_empty() {
            regions.push(RegionId::new(request.required("region_id", request.region_id)?));
        }

        let outcome = region_admin::scatter(&api.leader_state, "", &regions).await?;
        return match outcome.failed.into_values().next() {
            Some(reason) => Err(bad_request(reason)),
            None => Ok(response),
        };
    }

    let admin_request = request.to_admin_request()?;
    let region = RegionId::new(match admin_request {
        AdminRequest::Merge(_) => request.required("source_region_id", request.source_region_id)?,
        _ => request.required("region_id", request.region_id)?,
    });

    api.leader_state
        .decide(move |cluster, now| cluster.placement.add_operator(region, &admin_request, now))
        .await?;
    api.leader_state.wake_streams();
    Ok(response)
}
