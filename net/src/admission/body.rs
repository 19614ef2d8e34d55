//! Replaces the body of a request with admitted messages, for handlers that do not drive admission themselves.

use std::sync::Arc;

use futures_util::{TryStreamExt as _, stream};
use hyper::Request;
use tonic::Status;
use tonic::body::Body;

use super::{Admission, AdmittedCall, ReceivedMessage, RequestReader, UNACCOUNTED_BYTES_MAX};

/// Takes the body of a gRPC call, and drops one that no handler reads.
pub(crate) fn take_body(
    call: &Arc<AdmittedCall>,
    request: &mut Request<Body>,
) -> Option<RequestReader> {
    let Some(shape) = Admission::shape_of(request.uri().path()) else {
        // All other methods of HTTP need an admin.
        if request.method().is_safe() {
            *request.body_mut() = Body::empty();
        }
        return None;
    };
    let body = std::mem::take(request.body_mut());
    Some(RequestReader::new(call, shape, request.headers(), body))
}

/// Gives the request a body of admitted messages. Returns that of a unary call.
pub(crate) async fn admit_body(
    requests: Option<RequestReader>,
    request: &mut Request<Body>,
) -> Result<Option<ReceivedMessage>, Status> {
    let Some(requests) = requests else { return Ok(None) };
    if requests.shape.is_stream {
        *request.body_mut() = streaming_body(requests);
        return Ok(None);
    }
    let message = requests.read_unary().await?;
    *request.body_mut() = message.body();
    Ok(Some(message))
}

/// Returns the body of a stream whose handler answers what has arrived before it reads on.
fn streaming_body(requests: RequestReader) -> Body {
    let next = async |(mut requests, last): (RequestReader, Option<ReceivedMessage>)| {
        if last
            .as_ref()
            .is_some_and(|it| it.bytes.len().max(it.decoded_bytes) > UNACCOUNTED_BYTES_MAX)
        {
            // The handler finds nothing more, and so is done with this message when it asks again.
            tokio::task::yield_now().await;
        }
        drop(last);
        let Some(message) = requests.next().await? else { return Ok(None) };
        requests.reserve_stream_buffer(message.bytes.len())?;
        Ok::<_, Status>(Some((stream::iter(message.framed()), (requests, Some(message)))))
    };
    Body::new(axum::body::Body::from_stream(
        stream::try_unfold((requests, None), next).try_flatten(),
    ))
}
