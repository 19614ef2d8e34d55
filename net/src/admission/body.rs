//! Replaces the body of a request with admitted messages, for handlers that do not drive admission themselves.

use std::sync::Arc;

use futures_util::{TryStreamExt as _, stream};
use hyper::Request;
use skerry_proto::method::Method;
use tonic::Status;
use tonic::body::Body;

use super::{AdmittedCall, ReceivedMessage, RequestReader, UNACCOUNTED_BYTES_MAX};

/// Moves the body of a gRPC call into a reader. Returns `None` if the request has no messages to admit.
pub(crate) fn take_body(
    call: &Arc<AdmittedCall>,
    method: Option<Method>,
    request: &mut Request<Body>,
) -> Option<RequestReader> {
    let Some(method) = method else {
        // No handler reads the body of a safe method such as GET, so drop it. All other methods need an admin.
        if request.method().is_safe() {
            *request.body_mut() = Body::empty();
        }
        return None;
    };

    let body = std::mem::take(request.body_mut());
    Some(RequestReader::new(call, method.descriptor().shape, request.headers(), body))
}

/// Gives the request a body of admitted messages. For a unary call, it also returns the message, which the caller must
/// keep while the handler runs.
pub(crate) async fn admit_body(
    reader: Option<RequestReader>,
    request: &mut Request<Body>,
) -> Result<Option<ReceivedMessage>, Status> {
    let Some(reader) = reader else { return Ok(None) };
    if reader.shape.is_stream {
        *request.body_mut() = streaming_body(reader);
        return Ok(None);
    }

    let message = reader.read_unary().await?;
    *request.body_mut() = message.body();
    Ok(Some(message))
}

/// Returns the body of a stream whose handler responds to the messages that have arrived before it reads more.
fn streaming_body(reader: RequestReader) -> Body {
    let next_message = async |(mut reader, previous): (RequestReader, Option<ReceivedMessage>)| {
        let was_large = previous.as_ref().is_some_and(|message| {
            message.bytes.len().max(message.decoded_bytes) > UNACCOUNTED_BYTES_MAX
        });
        if was_large {
            // Yielding makes the stream look empty, so the handler finishes the previous message before it polls again.
            // Only then may that message's reservation be released.
            tokio::task::yield_now().await;
        }
        drop(previous);

        let Some(message) = reader.next().await? else { return Ok(None) };
        reader.reserve_stream_buffer(message.bytes.len())?;
        let chunks = stream::iter(message.framed());
        Ok::<_, Status>(Some((chunks, (reader, Some(message)))))
    };

    let chunks = stream::try_unfold((reader, None), next_message).try_flatten();
    Body::new(axum::body::Body::from_stream(chunks))
}
