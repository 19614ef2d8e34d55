//! PD paths and balancers that Skerry does not support. Each gets status 412 and a sentence, which PD's tools print,
//! saying what to do instead. Where PD's response is usually empty, that empty response is returned.
//! `docs/reference/protocol.md` lists them all.

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::handler::{Api, ApiResult, Json, Refusal};
use super::input::parse_body;
use super::routing::{any, get, post};

/// Groups of names, each with the reason why it is unsupported.
type Reasons = &'static [(&'static [&'static str], &'static str)];

/// The unsupported paths under `/pd/api/v1`.
const PATHS: Reasons = &[
    (
        &["/config/region-label/{*rest}", "/region/id/{id}/labels", "/region/id/{id}/label/{key}"],
        "regions have no labels here",
    ),
    (&["/config/pd-server"], "the process is set up by the scheduler's configuration file alone"),
    (&["/admin/log"], "use `skerry ctl config set log.level info`"),
    (&["/admin/unsafe/remove-failed-stores"], "`skerry ctl recover --lost STORE,...` does that"),
    (&["/admin/unsafe/remove-failed-stores/abort"], "no recovery is in progress"),
    (
        &["/admin/base-alloc-id"],
        "ids advance automatically; after data loss: skerry scheduler --recover",
    ),
    (
        &["/admin/cache/{*rest}", "/admin/storage/{*rest}"],
        "regions cannot be removed manually: newer heartbeats replace them",
    ),
    (&["/admin/cluster/markers/{name}"], "there is no restore from snapshots of volumes"),
    (&["/admin/persist-file/{name}"], MAJORITY_MESSAGE),
    (&["/tso/allocator/transfer/{name}"], "the leader issues all timestamps"),
    (
        &["/checker/{name}"],
        "checkers do not pause; halt-scheduling = true stops all but manual operators",
    ),
    (&["/plugin"], "there are no plugins"),
    (
        &["/metric/{*rest}", "/trend", "/hotspot/regions/history"],
        "metrics are at /metrics, and no history is kept",
    ),
    (&["/service-middleware/{*rest}"], "there are no per-service limits"),
    (
        &["/regions/writequery", "/regions/readquery", "/regions/cpu"],
        "stores report bytes and keys of a region, not queries or CPU time",
    ),
    (&["/stores/limit/scene"], "a store has one limit, whatever the load"),
    (&["/stores/progress"], "a store that is being emptied shows its progress in its own entry"),
    (&["/scheduler-config/{name}/roles"], "replicas of all roles are shuffled"),
    (&["/scheduler-config/{name}/job"], RANGES_MESSAGE),
    (&["/debug/pprof/{name}"], "these profiles are specific to the Go runtime"),
];

/// The unsupported paths outside `/pd/api/v1`.
const OTHER_PATHS: Reasons = &[
    (
        // pd-ctl doubles the leading slash of this path.
        &["/pd/api/v2/ms/{*rest}", "//pd/api/v2/ms/{*rest}", "/pd/api/v2/tso/{*rest}"],
        "there are no microservices: one scheduler gives the timestamps of all keyspaces",
    ),
    (
        &["/pd/api/v2/affinity-groups", "/pd/api/v2/affinity-groups/{id}"],
        "there are no affinity groups: a placement rule keeps a range on chosen stores",
    ),
    (&["/autoscaling"], "stores are added manually or by an orchestrator"),
    (&["/dashboard/", "/swagger/"], "Skerry's own web UI is at the root path"),
    (&["/resource-manager/{*rest}"], "PD's resource manager is not supported"),
];

/// The unsupported balancers, named without the suffix `-scheduler`.
const BALANCERS: Reasons = &[
    (&["balance-range", "scatter-range"], RANGES_MESSAGE),
    (&["balance-witness", "transfer-witness-leader"], "there are no witnesses"),
    (&["evict-slow-trend"], "evict-slow-store-scheduler handles slow stores"),
    (&["evict-stopping-store"], "a stopping store transfers its leaders automatically"),
    (&["grant-hot-region", "label"], "placement rules decide where leaders and replicas go"),
    (&["random-merge"], "small regions are merged by their size: see max-merge-region-size"),
    (&["shuffle-hot-region"], "shuffle-region-scheduler moves hot regions like others"),
    (&["split-bucket"], "there are no buckets: balance-hot-region-scheduler splits hot regions"),
];

const RANGES_MESSAGE: &str = "ranges are not balanced separately: scatter their regions";
const MAJORITY_MESSAGE: &str = "the only mode of replication is majority";

/// Returns the error for a PD-only feature.
pub(super) fn unsupported(message: &str) -> Refusal {
    Refusal(StatusCode::PRECONDITION_FAILED, message.to_string())
}

/// Returns the error for a PD-only balancer.
pub(super) fn balancer_refusal(name: &str) -> Option<Refusal> {
    let short_name = name.strip_suffix("-scheduler").unwrap_or(name);
    BALANCERS
        .iter()
        .find(|(names, _)| names.contains(&short_name))
        .map(|(_, reason)| unsupported(reason))
}

/// Returns the routes under `/pd/api/v1`.
pub(super) fn router() -> Router<Api> {
    let recovery_status = get(async || Json(json!([{ "info": "No on-going operation" }])));
    let replication_mode =
        get(async || Json(json!({ "replication-mode": "majority" }))).post(set_mode);
    let accelerate = post(async || Json("scheduling needs no acceleration"));
    let set_label_property =
        async || unsupported("a placement rule with the role follower keeps leaders away");
    let set_cluster_version =
        async || unsupported("the version of the cluster is the lowest among its stores");

    refusal_router(PATHS)
        .route("/admin/unsafe/remove-failed-stores/show", recovery_status)
        .route("/config/label-property", get(async || Json(json!({}))).post(set_label_property))
        .route("/config/cluster-version", post(set_cluster_version))
        .route("/config/replication-mode", replication_mode)
        .route("/replication_mode/status", get(async || Json(json!({ "mode": "majority" }))))
        .route("/regions/accelerate-schedule", accelerate.clone())
        .route("/regions/accelerate-schedule/batch", accelerate)
}

/// Returns the routes outside `/pd/api/v1`.
pub(super) fn root_router() -> Router<Api> {
    refusal_router(OTHER_PATHS)
}

/// Builds a router that rejects every request to the given paths with the path's reason.
fn refusal_router(reasons: Reasons) -> Router<Api> {
    let mut router = Router::new();
    for &(paths, reason) in reasons {
        for path in paths {
            router = router.route(path, any(async move || unsupported(reason)));
        }
    }
    router
}

/// Accepts a request to set the replication mode only if it names `majority`, the sole mode.
async fn set_mode(body: Bytes) -> ApiResult<&'static str> {
    if parse_body::<Value>(&body)? == json!({ "replication-mode": "majority" }) {
        Ok(Json(MAJORITY_MESSAGE))
    } else {
        Err(unsupported(MAJORITY_MESSAGE))
    }
}
