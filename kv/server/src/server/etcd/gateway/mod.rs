//! etcd's JSON gateway, for the programs that do not speak gRPC.
//!
//! 1. `schema` maps the path to a gRPC method.
//! 2. `json` converts the request to protobuf. From there it is a gRPC call, with the same tenant, limits and memory.
//! 3. `printer` converts the response back. A stream has a line for each response, and one for its error.
//!
//! `health` serves the paths outside the API. The port has refused requests from foreign web sites already.
//!
//! What it does not do: WebSockets, CORS, and `/metrics`.

mod health;
mod json;
mod lines;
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
use tonic::Code;
use tonic::body::Body;

use self::printer::JsonPrinter;
use self::schema::SCHEMA;
use super::call::{EtcdCall, MessageStream, REQUIRE_LEADER_HEADER, single_message};
use super::caller::Caller;
use super::from_status;
use super::methods::unsupported_method;

const NOT_FOUND: Error = Error::new(Code::NotFound as i32, "Not Found");
const METHOD_NOT_ALLOWED: Error = Error::new(Code::Unimplemented as i32, "Method Not Allowed");
const MALFORMED: Error = Error::new(Code::Internal as i32, "skerry: the response is malformed");

pub(super) async fn serve(Extension(caller): Extension<Arc<Caller>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let served = match schema::grpc_path(head.uri.path()) {
        Some(path) => serve_call(&caller, path, head, Body::new(body)).await,
        None => health::serve(&caller, &head).await,
    };
    served.unwrap_or_else(|error| {
        // etcd has dropped `error` in 3.6, but clients that were written before need it.
        let body = json!({"code": error.code, "message": error.message, "error": error.message});
        json_response(http_status(&error), body.to_string())
    })
}

async fn serve_call(
    caller: &Caller,
    path: &'static str,
    mut head: Parts,
    body: Body,
) -> Result<Response> {
    if head.method != Method::POST {
        return Err(METHOD_NOT_ALLOWED);
    }
    let method = SCHEMA.methods.get(path).ok_or_else(|| unsupported_method(path))?;
    if let Some(value) = head.headers.remove("grpc-metadata-hasleader") {
        head.headers.insert(REQUIRE_LEADER_HEADER, value);
    }
    let mut uri = head.uri.into_parts();
    uri.path_and_query = Some(PathAndQuery::from_static(path));
    head.uri = Uri::from_parts(uri).map_err(invalid)?;
    let call = caller.open_call(&head).await?;
    let admitted = call.admitted.clone();
    let input = method.input_type();
    let requests = if method.client_streaming() {
        let texts = split_json_values(&admitted, &head.headers, body).await?;
        let call = call.clone();
        texts
            .and_then(move |text| Box::pin(convert_request(call.clone(), path, input, text)))
            .boxed()
    } else {
        let text = admitted.read_body(&head.headers, body).await.map_err(from_status)?;
        let request = admitted
            .time_slices()
            .run(pin!(convert_request(call.clone(), path, input, text)))
            .await?;
        stream::iter([Ok(request)]).boxed()
    };
    let responses = call.serve(path, requests).await;
    if !method.server_streaming() {
        return unary_response(admitted, method.output_type(), responses?).await;
    }
    let frames = stream::iter([responses]).try_flatten().boxed();
    let mut lines = lines::lines(admitted, method.output_type(), frames);
    let first = lines.next().await;
    let status = if let Some(Err(error)) = &first { http_status(error) } else { StatusCode::OK };
    let lines = stream::unfold(Some(stream::iter(first).chain(lines)), |mut lines| async {
        Some(match lines.as_mut()?.next().await? {
            Ok(line) => (Ok::<_, Infallible>(line), lines),
            Err(error) => (Ok(error_line(&error)), None),
        })
    });
    Ok(json_response(status, axum::body::Body::from_stream(lines)))
}

/// Returns the JSON values in the body of a stream. If it has no length, each is served as soon as it has arrived.
async fn split_json_values(
    call: &AdmittedCall,
    headers: &HeaderMap,
    body: Body,
) -> Result<MessageStream> {
    let (rest, chunks) = match body.size_hint().exact() {
        Some(_) => {
            (call.read_body(headers, body).await.map_err(from_status)?, stream::empty().boxed())
        }
        None => (Bytes::new(), call.read_chunks(body).map_err(from_status).boxed()),
    };
    Ok(Box::pin(stream::try_unfold((rest, chunks), |(mut rest, mut chunks)| async {
        // A body may hold a million requests that have no response.
        tokio::task::consume_budget().await;
        loop {
            let mut values = serde_json::Deserializer::from_slice(&rest).into_iter::<IgnoredAny>();
            match (values.next(), values.byte_offset()) {
                (Some(Ok(_)), end) => return Ok(Some((rest.split_to(end), (rest, chunks)))),
                (Some(Err(error)), _) if !error.is_eof() => return Err(invalid(error)),
                (Some(Err(_)), _) if rest.len() > UNACCOUNTED_BYTES_MAX => {
                    return Err(invalid(format!(
                        "a request of a stream is incomplete after {UNACCOUNTED_BYTES_MAX} bytes"
                    )));
                }
                (Some(Err(_)), _) => {}
                (None, _) => rest = Bytes::new(),
            }
            match chunks.try_next().await? {
                Some(chunk) => rest = [rest, chunk].concat().into(),
                None if rest.is_empty() => return Ok(None),
                None => return Err(invalid("the body ends inside a request")),
            }
        }
    })))
}

async fn convert_request(call: EtcdCall, path: &str, name: &str, text: Bytes) -> Result<Bytes> {
    let message = json::parse(name, &text).map_err(invalid)?;
    let requests = call.requests(path, &HeaderMap::new(), Body::empty())?;
    Ok(requests.admit_converted(message, text).await.map_err(from_status)?.bytes)
}

/// Converts the response of a unary call, whose first piece has at least gRPC's header.
async fn unary_response(
    call: Arc<AdmittedCall>,
    name: &str,
    mut pieces: MessageStream,
) -> Result<Response> {
    let first = pieces.try_next().await?.ok_or(MALFORMED)?;
    let length = first.get(1..GRPC_HEADER_BYTES).ok_or(MALFORMED)?.get_u32() as usize;
    if first.len() == GRPC_HEADER_BYTES + length {
        let text = pin!(async { convert_response(&call, name, first) });
        return Ok(json_response(StatusCode::OK, call.time_slices().run(text).await?));
    }

    let mut text = Vec::new();
    let mut printer = JsonPrinter::new(name, length, &mut text);
    // The status is sent by then, so an error aborts the body. No client takes that for a whole response.
    let texts = single_message(first.slice(GRPC_HEADER_BYTES..)).chain(pieces).map(
        move |piece| -> Result<Bytes> {
            let piece = piece?;
            printer.print(&piece, &mut text).ok_or(MALFORMED)?;
            text.shrink_to_fit();
            // The text keeps its piece, so the next one is not read before it is sent. It cannot wait for memory then.
            let mut memory = call.response_memory();
            let _reserved = memory.try_resize(text.len());
            Ok(call.track_outgoing(std::mem::take(&mut text), (memory, piece)))
        },
    );
    Ok(json_response(StatusCode::OK, axum::body::Body::from_stream(texts)))
}

fn convert_response(call: &Arc<AdmittedCall>, name: &str, message: Bytes) -> Result<Bytes> {
    let mut text = Vec::new();
    message
        .get(GRPC_HEADER_BYTES..)
        .and_then(|it| printer::print(name, it, &mut text))
        .ok_or(MALFORMED)?;
    text.shrink_to_fit();
    // The command is done, so the text is sent in any case. Without memory of its own it keeps that of the message.
    let mut memory = call.response_memory();
    let kept = (!memory.try_resize(text.len())).then_some(message);
    Ok(call.track_outgoing(text, (memory, kept)))
}

/// Has the fields of etcd 3.4 too, which Patroni and APISIX read.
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
