//! etcd's JSON gateway, for the programs that do not speak gRPC.
//!
//! 1. `schema` maps the path to a gRPC method.
//! 2. `json` converts the request to protobuf. From there it is a gRPC call, with the same tenant, limits and memory.
//! 3. `printer` converts the response back. For a stream, `lines` produces one line for each response. An error becomes
//!    the last line.
//!
//! `health` serves the paths outside the API. Cross-site requests have already been rejected by `port`.
//!
//! Not supported: WebSockets and CORS.

mod health;
mod json;
mod lines;
mod metrics_page;
mod printer;
mod schema;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::uri::{PathAndQuery, Uri};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::body::Body as _;
use serde::de::IgnoredAny;
use serde_json::json;
use skerry_etcd::{Error, Result};
use skerry_net::admission::{AdmittedCall, GRPC_HEADER_BYTES, UNACCOUNTED_BYTES_MAX};
use skerry_proto::method::EtcdMethod;
use tonic::Code;
use tonic::body::Body;

use self::printer::JsonPrinter;
use super::auth::TOKEN_HEADER;
use super::call::{EtcdCall, REQUIRE_LEADER_HEADER};
use super::caller::Caller;
use super::from_status;
use super::messages::{MessageStream, single_message};

const NOT_FOUND: Error = Error::new(Code::NotFound as i32, "Not Found");
/// The HTTP status follows from the gRPC code ([`http_status`]), so this error is sent as 501, not 405.
const METHOD_NOT_ALLOWED: Error = Error::new(Code::Unimplemented as i32, "Method Not Allowed");
const MALFORMED: Error = Error::new(Code::Internal as i32, "skerry: the response is malformed");

/// Serves a request on the etcd port that is not gRPC.
pub(super) async fn serve(Extension(caller): Extension<Arc<Caller>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let result = match schema::grpc_method(head.uri.path()) {
        Some(method) => serve_call(&caller, method, head, Body::new(body)).await,
        None => health::serve(&caller, &head).await,
    };

    result.unwrap_or_else(|error| {
        // etcd 3.6 removed the `error` field, but older clients need it.
        let body = json!({"code": error.code, "message": error.message, "error": error.message});
        json_response(http_status(&error), body.to_string())
    })
}

/// Serves a JSON request as a call of a gRPC method.
async fn serve_call(
    caller: &Caller,
    method: Result<EtcdMethod>,
    mut head: Parts,
    body: Body,
) -> Result<Response> {
    if head.method != Method::POST {
        return Err(METHOD_NOT_ALLOWED);
    }
    let method = method?;
    let descriptor = method.descriptor();

    // Rewrite the head as that of a gRPC request, so that admission treats both alike.
    if let Some(value) = head.headers.remove("grpc-metadata-hasleader") {
        head.headers.insert(REQUIRE_LEADER_HEADER, value);
    }
    if let Some(value) = head.headers.remove("grpc-metadata-token") {
        head.headers.insert(TOKEN_HEADER, value);
    }
    let mut uri = head.uri.into_parts();
    uri.path_and_query = Some(PathAndQuery::from_static(descriptor.path));
    head.uri = Uri::from_parts(uri).map_err(invalid)?;

    let call = caller.open_call(Some(method), &head).await?;
    let admitted = call.admitted.clone();
    let requests = if descriptor.shape.is_stream {
        let texts = split_json_values(&admitted, &head.headers, body).await?;
        let call = call.clone();
        texts.and_then(move |text| Box::pin(convert_request(call.clone(), method, text))).boxed()
    } else {
        let text = admitted.read_body(&head.headers, body).await.map_err(from_status)?;
        // Converting a large request takes CPU time, which counts against the tenant's time slices.
        let request =
            admitted.time_slices().run(pin!(convert_request(call.clone(), method, text))).await?;
        stream::iter([Ok(request)]).boxed()
    };

    let responses = call.serve(method, requests).await;
    if !descriptor.is_server_streaming {
        return unary_response(admitted, descriptor.output_type, responses?).await;
    }
    // Move a failure to open the call into the stream, so that it is sent in the format of a stream's errors.
    let responses = stream::iter([responses]).try_flatten().boxed();
    Ok(streaming_response(lines::lines(admitted, descriptor.output_type, responses)).await)
}

/// Builds the response of a streaming method. The first line determines the HTTP status, and an error becomes the last
/// line of the body.
async fn streaming_response(mut lines: MessageStream) -> Response {
    let first = lines.next().await;
    let status = if let Some(Err(error)) = &first { http_status(error) } else { StatusCode::OK };

    let body = stream::unfold(Some(stream::iter(first).chain(lines)), |mut lines| async {
        match lines.as_mut()?.next().await? {
            Ok(line) => Some((Ok::<_, Infallible>(line), lines)),
            Err(error) => Some((Ok(error_line(&error)), None)),
        }
    });
    json_response(status, axum::body::Body::from_stream(body))
}

/// Splits the body of a streaming request into JSON values. A body of known length is read whole. Otherwise, each value
/// is returned as soon as it has arrived.
async fn split_json_values(
    admitted: &AdmittedCall,
    headers: &HeaderMap,
    body: Body,
) -> Result<MessageStream> {
    let (buffer, chunks) = match body.size_hint().exact() {
        Some(_) => {
            (admitted.read_body(headers, body).await.map_err(from_status)?, stream::empty().boxed())
        }
        None => (Bytes::new(), admitted.read_chunks(body).map_err(from_status).boxed()),
    };

    Ok(Box::pin(stream::try_unfold((buffer, chunks), |(mut buffer, mut chunks)| async {
        // Yield to other tasks regularly: a body may hold a million requests that produce no response.
        tokio::task::consume_budget().await;

        loop {
            let mut values =
                serde_json::Deserializer::from_slice(&buffer).into_iter::<IgnoredAny>();
            match (values.next(), values.byte_offset()) {
                (Some(Ok(_)), end) => return Ok(Some((buffer.split_to(end), (buffer, chunks)))),
                (Some(Err(error)), _) if !error.is_eof() => return Err(invalid(error)),
                (Some(Err(_)), _) if buffer.len() > UNACCOUNTED_BYTES_MAX => {
                    return Err(invalid(format!(
                        "a request of a stream is incomplete after {UNACCOUNTED_BYTES_MAX} bytes"
                    )));
                }
                // The value continues in the next chunk.
                (Some(Err(_)), _) => {}
                // Only whitespace is left.
                (None, _) => buffer = Bytes::new(),
            }

            match chunks.try_next().await? {
                Some(chunk) => buffer = [buffer, chunk].concat().into(),
                None if buffer.is_empty() => return Ok(None),
                None => return Err(invalid("the body ends inside a request")),
            }
        }
    })))
}

/// Converts a JSON request to protobuf, and applies the limits and memory accounting of a gRPC request.
async fn convert_request(call: EtcdCall, method: EtcdMethod, text: Bytes) -> Result<Bytes> {
    let message = json::parse(method.descriptor().input_type, &text).map_err(invalid)?;
    // The message has already been read. The reader only applies the method's limits, so it needs no body.
    let reader = call.request_reader(method, &HeaderMap::new(), Body::empty());
    Ok(reader.admit_converted(message, text).await.map_err(from_status)?.bytes)
}

/// Converts the response of a unary call to JSON. The first chunk must contain the whole gRPC header.
async fn unary_response(
    admitted: Arc<AdmittedCall>,
    type_name: &str,
    mut chunks: MessageStream,
) -> Result<Response> {
    let first = chunks.try_next().await?.ok_or(MALFORMED)?;
    // The length follows the one-byte compression flag.
    let length = first.get(1..GRPC_HEADER_BYTES).ok_or(MALFORMED)?.get_u32() as usize;
    if first.len() == GRPC_HEADER_BYTES + length {
        // The conversion is wrapped in a future, so that its CPU time counts against the tenant's time slices.
        let text = pin!(async { convert_response(&admitted, type_name, first) });
        return Ok(json_response(StatusCode::OK, admitted.time_slices().run(text).await?));
    }

    let mut text = Vec::new();
    let mut printer = JsonPrinter::new(type_name, length, &mut text);
    // A large response is converted after the HTTP status is sent, so an error can only abort the body. No client
    // mistakes an aborted body for a complete response.
    let texts = single_message(first.slice(GRPC_HEADER_BYTES..)).chain(chunks).map(
        move |chunk| -> Result<Bytes> {
            let chunk = chunk?;
            printer.print(&chunk, &mut text).ok_or(MALFORMED)?;
            text.shrink_to_fit();

            // The text holds on to its chunk, so the next chunk is not read until the text is sent.
            // Waiting for memory while holding the chunk's reservation could deadlock. If no memory is free, the text
            // is therefore sent without a reservation of its own.
            let mut memory = admitted.response_memory();
            memory.resize_best_effort(text.len());
            Ok(admitted.track_outgoing(std::mem::take(&mut text), (memory, chunk)))
        },
    );
    Ok(json_response(StatusCode::OK, axum::body::Body::from_stream(texts)))
}

/// Converts a complete gRPC message, including its header, to JSON.
fn convert_response(
    admitted: &Arc<AdmittedCall>,
    type_name: &str,
    message: Bytes,
) -> Result<Bytes> {
    let payload = message.get(GRPC_HEADER_BYTES..).ok_or(MALFORMED)?;
    let mut text = Vec::new();
    printer::print(type_name, payload, &mut text).ok_or(MALFORMED)?;
    text.shrink_to_fit();

    // The command has already run, so the text is always sent. If no memory can be reserved for it, it holds on to the
    // message's reservation.
    let mut memory = admitted.response_memory();
    let retained_message = (!memory.try_resize(text.len())).then_some(message);
    Ok(admitted.track_outgoing(text, (memory, retained_message)))
}

/// Formats the error that ends a stream. It includes the fields of etcd 3.4, which Patroni and APISIX read.
fn error_line(error: &Error) -> Bytes {
    let Error { code, message } = error;
    let status = http_status(error).as_u16();
    let error = json!({"code": code, "message": message, "grpc_code": code, "http_code": status});
    format!("{{\"error\":{error}}}\n").into()
}

fn json_response(status: StatusCode, body: impl Into<axum::body::Body>) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], body.into()).into_response()
}

fn invalid(reason: impl ToString) -> Error {
    Error { code: Code::InvalidArgument.into(), message: reason.to_string().into() }
}

/// Maps the gRPC code of an error to an HTTP status.
fn http_status(error: &Error) -> StatusCode {
    match error.code.into() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
