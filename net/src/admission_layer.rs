//! [Admission control](crate::admission) as a layer in front of tonic's and axum's routers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::{Request, Response};
use skerry_proto::method::Method;
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

use crate::access_table;
use crate::admission::{Admission, admit_body, take_body};
use crate::auth_layer;
use crate::peer::Peer;

/// Admits each call and its messages before `inner` sees them, and reserves memory for the response.
#[derive(Clone)]
pub struct AdmissionLayer<S> {
    admission: Arc<Admission>,
    inner: S,
}

impl Admission {
    /// Returns the layer. Requests without a [`Peer`] bypass admission, because they come from the same process.
    pub fn layer(self: Arc<Self>) -> AdmissionLayer<()> {
        AdmissionLayer { admission: self, inner: () }
    }
}

impl<S> Layer<S> for AdmissionLayer<()> {
    type Service = AdmissionLayer<S>;

    fn layer(&self, inner: S) -> AdmissionLayer<S> {
        AdmissionLayer { admission: self.admission.clone(), inner }
    }
}

impl<S> Service<Request<Body>> for AdmissionLayer<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The HTTP API for keys has budgets of its own, so that it cannot use up the budgets of timestamp requests.
        let path = request.uri().path();
        let method = Method::from_path(path);
        let is_counted =
            !access_table::is_kv_api_path(path) && method.is_none_or(Admission::applies_to);
        let peer = request.extensions().get::<Peer>().filter(|_| is_counted);
        let call = peer.map(|peer| {
            self.admission.admit(peer.admission_client(), request.uri(), request.headers())
        });

        let inner = self.inner.clone();
        Box::pin(async move {
            let call = match call {
                None => return inner.oneshot(request).await,
                Some(Ok(call)) => call,
                Some(Err(status)) => return Ok(auth_layer::refusal_response(status, &request)),
            };

            // Take the body before any wait, so that it counts as backlog while it is unread.
            let reader = take_body(&call, method, &mut request);
            let serving = pin!(async {
                // The message holds the reservation for its decoded form while the handler runs.
                let _message = match admit_body(reader, &mut request).await {
                    Ok(message) => message,
                    Err(status) => return Ok(status.into_http()),
                };
                let response = inner.oneshot(request).await?;
                let memory = call.response_memory();
                Ok(call.clone().track_response(response, memory))
            });
            call.time_slices().run(serving).await
        })
    }
}
