//! The responses of the HTTP API: values, JSON, and the status of each error.

use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::json;
use skerry_client::{Error, ErrorKind, Ts};
use skerry_client_core::ErrorExt as _;
use tonic::{Code, Status};

/// These headers stop browsers from executing or caching a value. One client may write a value that another opens in a
/// browser with an admin's certificate.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "default-src 'none'; sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Appended to an error if the caller probably meant to address a single key.
pub(super) const KEY_HINT: &str = "for one key, add /KEY or /?key=KEY, with the slash";

pub(super) type Result<T> = std::result::Result<T, Refusal>;

/// The reason why a request has failed.
#[derive(Debug)]
pub(super) enum Refusal {
    /// The attempt has exceeded its read limit and has written nothing, so it can be retried with a higher limit.
    ReadLimitExceeded,
    /// The path does not support the method. The field lists the allowed methods.
    MethodNotAllowed(&'static str),
    /// The method needs a key, but the path has none. The field lists the methods that are allowed without a key.
    MissingKey(&'static str),
    /// The transaction has lost against another one at `key`, which the caller has named or scanned.
    Conflict { message: String, key: Vec<u8> },
    /// Any other failure, with its HTTP status and message.
    Other(StatusCode, String),
}

impl Refusal {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Refusal {
        Refusal::Other(status, message.into())
    }

    pub(super) fn malformed(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn too_large(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(super) fn status_and_message(&self) -> (StatusCode, String) {
        match self {
            Refusal::ReadLimitExceeded => {
                let message =
                    "the request reads more than 16 MiB, or than storage.response-size-max";
                (StatusCode::PAYLOAD_TOO_LARGE, message.into())
            }
            Refusal::MethodNotAllowed(allowed) => {
                (StatusCode::METHOD_NOT_ALLOWED, format!("this path takes only {allowed}"))
            }
            Refusal::MissingKey(allowed) => (
                StatusCode::METHOD_NOT_ALLOWED,
                format!("this path takes only {allowed}; {KEY_HINT}"),
            ),
            Refusal::Conflict { message, .. } => (StatusCode::CONFLICT, message.clone()),
            Refusal::Other(status, message) => (*status, message.clone()),
        }
    }
}

/// Quotes the beginning of text from a request, for use in an error message.
pub(super) fn quote_truncated(text: &str) -> String {
    const CHARS_MAX: usize = 40;

    let prefix: String = text.chars().take(CHARS_MAX).collect();
    format!("'{}'", prefix.escape_debug())
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        if error.is_response_too_large() {
            return Refusal::ReadLimitExceeded;
        }

        // Only the caller sees this message, so the node's redaction of logs does not apply.
        let message = error.unredacted_message();
        if let (Error::Conflict(_), Some(key)) = (&error, error.key()) {
            return Refusal::Conflict { message, key: key.to_vec() };
        }

        let status = match (&error, error.kind()) {
            // This comes first, because every other status promises that nothing was written.
            (Error::Unknown(_), _) => StatusCode::GATEWAY_TIMEOUT,
            (_, ErrorKind::QuotaExceeded(_) | ErrorKind::DiskFull) => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            (_, ErrorKind::ClusterReplaced) => StatusCode::FORBIDDEN,
            (
                _,
                ErrorKind::KeyTooLarge | ErrorKind::ValueTooLarge | ErrorKind::TransactionTooLarge,
            ) => StatusCode::PAYLOAD_TOO_LARGE,
            (Error::Invalid(_), _) => StatusCode::BAD_REQUEST,
            (Error::Conflict(_), _) => StatusCode::CONFLICT,
            (Error::TooOld(_), _) => StatusCode::GONE,
            (Error::Busy(_) | Error::Open(_), _) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal::new(status, message)
    }
}

/// Converts the errors of this port's admission control and access checks.
impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        let code = match status.code() {
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
            Code::OutOfRange => StatusCode::PAYLOAD_TOO_LARGE,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable => return Refusal::unavailable(status.message()),
            _ => return Refusal::malformed("the body is incomplete, or its chunks are malformed"),
        };
        Refusal::new(code, status.message())
    }
}

/// An HTTP response whose body is still accessible for memory accounting.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// The event stream of a watch. If it is set, it is sent instead of `body`.
    pub(super) stream: Option<axum::body::Body>,
}

impl Reply {
    pub(super) fn empty(status: StatusCode) -> Reply {
        Reply { status, headers: HeaderMap::new(), body: Bytes::new(), stream: None }
    }

    /// Returns a stored value as a binary response.
    pub(super) fn value(value: Vec<u8>) -> Reply {
        Reply::with_content_type("application/octet-stream", value.into_boxed_slice().into())
    }

    pub(super) fn json(text: impl Into<Bytes>) -> Reply {
        Reply::with_content_type("application/json", text.into())
    }

    /// Returns `content` as JSON, followed by a newline.
    pub(super) fn serialize(content: &impl Serialize) -> Reply {
        let mut text = serde_json::to_vec(content).expect("responses serialize to JSON");
        text.push(b'\n');
        Reply::json(text.into_boxed_slice())
    }

    /// Returns a response with status 200 and the [`SECURITY_HEADERS`].
    pub(super) fn with_content_type(content_type: &str, body: Bytes) -> Reply {
        let reply = Reply::empty(StatusCode::OK).with_header(header::CONTENT_TYPE, content_type);
        let mut reply = Reply { body, ..reply };
        for (name, value) in SECURITY_HEADERS {
            reply.headers.insert(name, HeaderValue::from_static(value));
        }
        reply
    }

    /// Sets a header. Panics if `value` is invalid, so it must not come from a request.
    pub(super) fn with_header(mut self, name: HeaderName, value: &str) -> Reply {
        self.headers.insert(name, value.parse().expect("the server generates valid header values"));
        self
    }

    /// Sets the header `Skerry-Timestamp` to the snapshot of a read, or to the commit timestamp of a write.
    pub(super) fn with_timestamp(mut self, timestamp: Ts) -> Reply {
        self.headers.insert(HeaderName::from_static("skerry-timestamp"), timestamp.get().into());
        self
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        let (status, message) = refusal.status_and_message();
        let mut body = json!({ "error": message });
        if let Refusal::Conflict { key, .. } = &refusal {
            body["key"] = json!(JsonBytes(key.clone()));
        }

        let reply = Reply { status, ..Reply::serialize(&body) };
        match refusal {
            Refusal::MethodNotAllowed(allowed) | Refusal::MissingKey(allowed) => {
                reply.with_header(header::ALLOW, allowed)
            }
            _ => reply,
        }
    }
}

impl From<Reply> for Response {
    fn from(Reply { status, headers, body, stream }: Reply) -> Response {
        let mut response = Response::new(stream.unwrap_or_else(|| body.into()));
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }
}

/// A key or value that is serialized as a JSON string if it is plain text, and otherwise as `{"base64": ...}`.
///
/// The JSON is at most twice as long as the bytes. Escaping control characters would make it six times as long.
pub struct JsonBytes(pub Vec<u8>);

impl Serialize for JsonBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        let is_plain = |byte: &u8| *byte >= b' ' || b"\t\n\r".contains(byte);
        match std::str::from_utf8(&self.0) {
            Ok(text) if self.0.iter().all(is_plain) => serializer.serialize_str(text),
            _ => serializer.collect_map([("base64", STANDARD.encode(&self.0))]),
        }
    }
}
