//! What PD has at these paths and Skerry has not. Each is answered with one sentence: its tools print that, and people
//! see what to do instead.

use axum::Json;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{any, get, post};
use serde_json::json;

use super::{Api, Refusal};

const ONE: &str = "there is one scheduler: no other could lead";

/// Paths, and why nothing is there.
const ABSENT: [(&str, &str); 13] = [
    ("/config/region-label/{*rest}", "regions have no labels here"),
    ("/admin/log", "the level is read at start: log.level in the scheduler's configuration file"),
    ("/admin/unsafe/remove-failed-stores", "regions without a majority cannot be brought back yet"),
    ("/admin/unsafe/remove-failed-stores/abort", "nothing is under way"),
    (
        "/admin/reset-ts",
        "timestamps go on by themselves; after a loss of the data: skerry scheduler --recover",
    ),
    ("/leader/resign", ONE),
    ("/leader/transfer/{name}", ONE),
    ("/members/{*rest}", ONE),
    ("/tso/allocator/transfer/{name}", ONE),
    (
        "/checker/{name}",
        "checkers do not pause; halt-scheduling = true stops all that is not asked for by hand",
    ),
    ("/plugin", "there are no plugins"),
    ("/metric/{*rest}", "metrics are at /metrics, and no past is kept"),
    ("/service-middleware/{*rest}", "there are no limits by service"),
];

pub(super) fn router() -> Router<Api> {
    let nothing = get(async || Json(json!([{ "info": "No on-going operation" }])));
    let mode = get(async || Json(json!({ "mode": "majority" })));
    let whole = Router::new()
        .route("/admin/unsafe/remove-failed-stores/show", nothing)
        .route("/config/label-property", get(async || Json(json!({}))).post(no_properties))
        .route("/config/replication-mode", mode.clone())
        .route("/replication_mode/status", mode)
        .route("/regions/accelerate-schedule", post(async || Json("nothing has to be hurried")));
    ABSENT.into_iter().fold(whole, |router, (path, sentence)| {
        let refuse = async move || Refusal(StatusCode::PRECONDITION_FAILED, sentence.to_string());
        router.route(path, any(refuse))
    })
}

async fn no_properties() -> Refusal {
    let sentence = "labels keep no leader away; `skerry ctl scheduler add evict-leader STORE` does";
    Refusal(StatusCode::PRECONDITION_FAILED, sentence.to_string())
}
