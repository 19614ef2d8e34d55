//! Admission as a layer in front of tonic's and axum's routers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt as _, stream};
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt as _};

use super::{Admission, Admitted, FREE_BYTES, Received, Requests};
use crate::table::{self, Access};
use crate::{Peer, guard};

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
        let is_counted = table::of_call(request.uri().path()) != Some(Access::Node);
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

/// Takes the body of a gRPC call, and drops one that no handler reads.
pub(super) fn take_body(call: &Arc<Admitted>, request: &mut Request<Body>) -> Option<Requests> {
    let Some(shape) = Admission::shape_of(request.uri().path()) else {
        // All other methods of HTTP need an admin.
        if request.method().is_safe() {
            *request.body_mut() = Body::empty();
        }
        return None;
    };
    let body = std::mem::take(request.body_mut());
    Some(Requests::new(call, shape, request.headers(), body))
}

/// Gives the request a body of admitted messages. Returns that of a unary call.
pub(super) async fn admit(
    requests: Option<Requests>,
    request: &mut Request<Body>,
) -> Result<Option<Received>, Status> {
    let Some(requests) = requests else { return Ok(None) };
    if requests.shape.is_stream {
        *request.body_mut() = streamed(requests);
        return Ok(None);
    }
    let message = requests.only().await?;
    *request.body_mut() = message.body();
    Ok(Some(message))
}

/// Returns the body of a stream whose handler answers what has arrived before it reads on.
fn streamed(requests: Requests) -> Body {
    let next = async |(mut requests, last): (Requests, Option<Received>)| {
        if last.as_ref().is_some_and(|it| it.bytes.len().max(it.decoded_bytes) > FREE_BYTES) {
            // The handler finds nothing more, and so is done with this message when it asks again.
            tokio::task::yield_now().await;
        }
        drop(last);
        let Some(message) = requests.next().await? else { return Ok(None) };
        requests.keep_buffer(message.bytes.len())?;
        Ok::<_, Status>(Some((stream::iter(message.framed()), (requests, Some(message)))))
    };
    Body::new(axum::body::Body::from_stream(
        stream::try_unfold((requests, None), next).try_flatten(),
    ))
}
