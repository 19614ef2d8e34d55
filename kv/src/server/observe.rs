//! Records metrics for every gRPC request: a count by method and status, and a duration.
//!
//! The status comes from the response header, where a failed unary call carries it; a stream that fails later counts as
//! a success. Unknown methods are counted as `other`, so that clients cannot create label values.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{Request, Response};
use skerry_raftstore::time::{Clock, SystemClock};
use tower::{Layer, Service};

use crate::metrics::Metrics;

/// The gRPC status code for an unknown method or service.
const UNIMPLEMENTED: &str = "12";

/// Wraps every service of a server in an [`ObserveService`].
#[derive(Clone)]
pub struct ObserveLayer {
    metrics: Arc<Metrics>,
}

impl ObserveLayer {
    pub fn new(metrics: Arc<Metrics>) -> ObserveLayer {
        ObserveLayer { metrics }
    }
}

impl<S> Layer<S> for ObserveLayer {
    type Service = ObserveService<S>;

    fn layer(&self, inner: S) -> ObserveService<S> {
        ObserveService { inner, metrics: Arc::clone(&self.metrics) }
    }
}

/// Records metrics for the responses of `inner`.
#[derive(Clone)]
pub struct ObserveService<S> {
    inner: S,
    metrics: Arc<Metrics>,
}

impl<S, A, B> Service<Request<A>> for ObserveService<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Future: Send + 'static,
    S::Error: 'static,
    B: 'static,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<B>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let begun = SystemClock.monotonic();
        // Cheap to clone: the path is a shared buffer. Only its last part, the method, is looked at.
        let uri = request.uri().clone();
        let metrics = Arc::clone(&self.metrics);
        let answer = self.inner.call(request);
        Box::pin(async move {
            let response = answer.await?;
            let code = code_of(&response);
            let method = uri.path().rsplit('/').next().unwrap_or_default();
            let method = if code == UNIMPLEMENTED { "other" } else { method };
            let duration = SystemClock.monotonic().saturating_sub(begun);
            metrics.rpc_answered(method, code, duration);
            Ok(response)
        })
    }
}

/// Returns the gRPC status code of a response, as text.
pub(super) fn code_of<B>(response: &Response<B>) -> &str {
    // Numbers only; anything else would be a bug of the server.
    response.headers().get("grpc-status").map_or("0", |value| value.to_str().unwrap_or("2"))
}
