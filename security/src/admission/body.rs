//! Replaces the body of a request with admitted messages, for handlers that do not drive admission themselves.

use std::sync::Arc;

use futures_util::{TryStreamExt as _, stream};
use hyper::Request;
use tonic::Status;
use tonic::body::Body;

use super::{Admission, Admitted, FREE_BYTES, Received, Requests};

/// Takes the body of a gRPC call, and drops one that no handler reads.
pub(crate) fn take_body(call: &Arc<Admitted>, request: &mut Request<Body>) -> Option<Requests> {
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
pub(crate) async fn admit(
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
