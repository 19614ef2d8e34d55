//! The web UI at `/`, and the JSON under `/page` that it shares with `skerry ctl top`. See `docs/operate/web_ui.md`.
//!
//! | path | module | content |
//! | --- | --- | --- |
//! | `/`, `/data`, `/page/FILE` | `assets` | the static files, from `scheduler/page/` |
//! | `/page/overview` | `overview` | stores, machines, links, events, operators, balancers, GC, findings |
//! | `/page/activity` | `overview` | rates, slow requests and hot keys |
//! | `/page/history?span=day&store=ID` | `overview` | the rates of a day, or of one store |
//! | `/page/regions?from=N&count=N` | `regions` | a few numbers for each region or group of regions, in key order |
//! | `/page/region/ID` | `regions` | one region's replicas and explanation |
//!
//! The scheduler evaluates the cluster's health ([`crate::health`]) and builds the suggested commands (`commands`). The
//! web UI and `skerry ctl top` only display the results, so they cannot disagree.
//!
//! **Invariant.** No response contains a key unless the request has `?keys=show`.
//! Checked by `keys_are_sent_only_on_request`.
//!
//! These paths are read-only, and their JSON may change between versions. Scripts should use `/pd/api/v1`.

pub(crate) mod assets;
mod backups;
mod commands;
mod links;
mod overview;
mod regions;
pub mod responses;

use axum::Router;

use super::handler::Api;
use super::paths;
use crate::api::routing::get;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::WEB_UI_OVERVIEW, get(overview::overview))
        .route(paths::WEB_UI_ACTIVITY, get(overview::activity))
        .route("/page/history", get(overview::history))
        .route("/page/regions", get(regions::list))
        .route("/page/region/{id}", get(regions::show))
}
