//! The page at `/`, and the JSON under `/page` that it shares with `skerry ctl top`. See `docs/operate/page.md`.
//!
//! | path | module | holds |
//! | --- | --- | --- |
//! | `/`, `/page/FILE` | `files` | the page itself, from `scheduler/page/` |
//! | `/page/overview` | `overview` | stores, operators, balancers, members, collection, and the `findings` |
//! | `/page/regions` | `regions` | a few numbers for each region, in the order of keys |
//! | `/page/region/ID` | `regions` | one region's replicas and explanation |
//!
//! Every judgement is made by the scheduler ([`crate::health`]), and so is every `ctl` line (`commands`). The page and
//! the terminal only draw them, so they cannot disagree.
//!
//! **Invariant.** No response contains a key unless the request has `?keys=show`.
//! Checked by `keys_are_sent_only_on_request`.
//!
//! What it does not do: change anything, or keep its shapes stable between versions. Scripts should use `/pd/api/v1`.

mod commands;
pub(crate) mod files;
mod overview;
mod regions;

use axum::Router;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::Serialize;

use super::input::build_blocking;
use super::{Api, Json, Refusal};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/page/overview", get(overview::overview))
        .route("/page/regions", get(regions::all))
        .route("/page/region/{id}", get(regions::one))
}

/// Builds and serialises a response on the blocking thread pool, without indentation.
async fn compact<T: Serialize>(
    build: impl FnOnce() -> crate::Result<T> + Send + 'static,
) -> Result<Response, Refusal> {
    let serialised = move || Ok(serde_json::to_string(&build()?).expect("it is plain data"));
    let Json(text) = build_blocking(serialised).await?;
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, text).into_response())
}
