//! Admission as a layer in front of tonic's and axum's routers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

use crate::admission::{Admission, admit, take_body};
use crate::guard;
use crate::roles::Peer;
use crate::table::{self, Access};

/// See the module docs.
#[derive(Clone)]
pub struct Admitting<S> {
    admission: Arc<Admission>,
    inner: S,
}

impl Admission {
    /// Returns the layer. It passes on what has no [`Peer`], because it comes from the same process.
    pub fn layer(self: Arc<Self>) -> Admitting<()> {
        Admitting { admission: self, inner: () }
    }
}

impl<S> Layer<S> for Admitting<()> {
    type Service = Admitting<S>;

    fn layer(&self, inner: S) -> Admitting<S> {
        Admitting { admission: self.admission.clone(), inner }
    }
}

impl<S> Service<Request<Body>> for Admitting<S>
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
        // The HTTP API for keys has budgets of its own, so that it cannot use up those for timestamps.
        let path = request.uri().path();
        let is_counted = !table::is_for_keys(path) && table::of_call(path) != Some(Access::Node);
        let peer = request.extensions().get::<Peer>().filter(|_| is_counted);
        let (call, inner) = (
            peer.map(|peer| self.admission.open(peer.client(), request.uri(), request.headers())),
            self.inner.clone(),
        );
        Box::pin(async move {
            let call = match call {
                None => return inner.oneshot(request).await,
                Some(Ok(call)) => call,
                Some(Err(status)) => return Ok(guard::refusal(status, &request)),
            };
            // Before any wait, so that the connection knows of an unread body.
            let requests = take_body(&call, &mut request);
            let serving = pin!(async {
                let _message = match admit(requests, &mut request).await {
                    Ok(message) => message,
                    Err(status) => return Ok(status.into_http()),
                };
                let (response, memory) = (inner.oneshot(request).await?, call.response_memory());
                Ok(call.clone().respond(response, memory))
            });
            call.time().run(serving).await
        })
    }
}
