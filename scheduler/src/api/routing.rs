//! Replacements for the functions of `axum::routing` that erase the type of the handler.
//!
//! axum compiles several layers of services for each type of handler. The API has more than a hundred handlers, and
//! this way they share one copy (`docs/decisions/building.md`).

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{self, MethodRouter};
use futures_util::future::BoxFuture;

use super::handler::Api;

/// A handler behind a trait object, so that axum sees the same type for all handlers.
#[derive(Clone)]
struct ErasedHandler(Arc<dyn Fn(Request, Api) -> BoxFuture<'static, Response> + Send + Sync>);

impl ErasedHandler {
    fn new<T>(handler: impl Handler<T, Api>) -> ErasedHandler {
        ErasedHandler(Arc::new(move |request, api| Box::pin(handler.clone().call(request, api))))
    }
}

impl Handler<(), Api> for ErasedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, api: Api) -> Self::Future {
        self.0(request, api)
    }
}

pub(super) fn any<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::any(ErasedHandler::new(handler))
}

pub(super) fn delete<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::delete(ErasedHandler::new(handler))
}

pub(super) fn get<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::get(ErasedHandler::new(handler))
}

pub(super) fn patch<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::patch(ErasedHandler::new(handler))
}

pub(super) fn post<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::post(ErasedHandler::new(handler))
}

pub(super) fn put<T>(handler: impl Handler<T, Api>) -> MethodRouter<Api> {
    routing::put(ErasedHandler::new(handler))
}
