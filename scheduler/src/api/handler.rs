//! The state that all handlers share, and their response and error types.

use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};
use skerry_net::Dialer;
use tokio::task::spawn_blocking;

use super::responses::ErrorResponse;
use crate::Error;
use crate::leader_state::LeaderState;

/// State shared by all handlers.
#[derive(Clone)]
pub(super) struct Api {
    pub(super) leader_state: Arc<LeaderState>,
    /// This scheduler's advertised address.
    pub(super) address: Arc<str>,
    /// Provides this node's certificates, whose expiry the health checks report.
    pub(super) dialer: Dialer,
}

/// A handler's result.
pub(super) type ApiResult<T> = Result<Json<T>, Refusal>;

/// A JSON response, indented to be readable with `curl`.
pub(super) struct Json<T>(pub(super) T);

impl<T: serde::Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_string_pretty(&self.0) {
            Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text + "\n").into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

/// An error status and its message, sent as JSON.
pub(super) struct Refusal(pub(super) StatusCode, pub(super) String);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Refusal(status, error) = self;
        (status, Json(ErrorResponse { error })).into_response()
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let status = match error {
            Error::NoSuchStore(_)
            | Error::UnknownRegion(_)
            | Error::NoOperator(_)
            | Error::UnknownEtcdTenant(_) => StatusCode::NOT_FOUND,
            Error::EtcdTenantsUnknown => StatusCode::SERVICE_UNAVAILABLE,
            Error::NotLeader => StatusCode::MISDIRECTED_REQUEST,
            Error::StoreTombstone(_) => StatusCode::GONE,
            Error::InvalidValue(_) | Error::Malformed(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal(status, error.to_string())
    }
}

/// Builds a large response on the blocking thread pool.
pub(super) async fn build_blocking<T: Serialize + Send + 'static>(
    build: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> ApiResult<T> {
    match spawn_blocking(build).await {
        Ok(result) => Ok(Json(result?)),
        Err(_) => Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, "stopping".to_string())),
    }
}

/// Builds and serialises a response on the blocking thread pool, without indentation.
pub(super) async fn compact_response<T: Serialize>(
    build: impl FnOnce() -> crate::Result<T> + Send + 'static,
) -> Result<Response, Refusal> {
    let Json(text) = build_blocking(move || {
        let response = build()?;
        Ok(serde_json::to_string(&response).expect("a response can be serialised as JSON"))
    })
    .await?;

    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, text).into_response())
}

/// Puts the fields of a response in alphabetical order, whatever their order in its type.
pub(super) fn to_sorted_json(response: impl Serialize) -> Value {
    json!(response)
}
