//! The responses of the HTTP API: values, JSON, and the status of each error.

use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::json;
use skerry_client::{Error, ErrorKind};
use tonic::{Code, Status};

/// One client writes a value, and another's browser may open it with an admin's certificate.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "default-src 'none'; sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(super) const KEY_HINT: &str = "for one key, add /KEY or /?key=KEY, with the slash";

pub(super) type Result<T> = std::result::Result<T, Refusal>;

#[derive(Debug)]
pub(super) enum Refusal {
    /// The attempt has reached its limit, and has written nothing.
    ReadLimitExceeded,
    /// The path has only these methods.
    MethodNotAllowed(&'static str),
    /// The same, for a method that the path of a key has.
    MissingKey(&'static str),
    Other(StatusCode, String),
}

impl Refusal {
    pub(super) fn new(status: StatusCode, sentence: impl Into<String>) -> Refusal {
        Refusal::Other(status, sentence.into())
    }

    pub(super) fn malformed(sentence: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, sentence)
    }

    pub(super) fn unavailable(sentence: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, sentence)
    }

    pub(super) fn status_and_message(&self) -> (StatusCode, String) {
        match self {
            Refusal::ReadLimitExceeded => {
                let sentence =
                    "the request reads more than 16 MiB, or than storage.response-size-max";
                (StatusCode::PAYLOAD_TOO_LARGE, sentence.into())
            }
            Refusal::MethodNotAllowed(allowed) => {
                (StatusCode::METHOD_NOT_ALLOWED, format!("this path takes only {allowed}"))
            }
            Refusal::MissingKey(allowed) => (
                StatusCode::METHOD_NOT_ALLOWED,
                format!("this path takes only {allowed}; {KEY_HINT}"),
            ),
            Refusal::Other(status, sentence) => (*status, sentence.clone()),
        }
    }
}

/// Quotes the beginning of a caller's text, for an error.
pub(super) fn quote_truncated(text: &str) -> String {
    format!("'{}'", String::from_iter(text.chars().take(40)).escape_debug())
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        if error.is_response_too_large() {
            return Refusal::ReadLimitExceeded;
        }

        let status = match (&error, error.kind()) {
            // This comes first, because every other status promises that nothing was written.
            (Error::Unknown(_), _) => StatusCode::GATEWAY_TIMEOUT,
            (_, ErrorKind::QuotaExceeded(_) | ErrorKind::DiskFull) => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            (_, ErrorKind::ClusterReplaced) => StatusCode::FORBIDDEN,
            (Error::Invalid(_), _) => StatusCode::BAD_REQUEST,
            (Error::Conflict(_), _) => StatusCode::CONFLICT,
            (Error::Busy(_) | Error::TooOld(_) | Error::Open(_), _) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal::new(status, error.to_string())
    }
}

/// For the refusals of this port.
impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        let code = match status.code() {
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
            Code::OutOfRange => StatusCode::PAYLOAD_TOO_LARGE,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => return Refusal::malformed("the body is incomplete, or its chunks are malformed"),
        };
        Refusal::new(code, status.message())
    }
}

pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// Takes the place of `body`.
    pub(super) stream: Option<axum::body::Body>,
}

impl Reply {
    pub(super) fn empty(status: StatusCode) -> Reply {
        Reply { status, headers: HeaderMap::new(), body: Bytes::new(), stream: None }
    }

    pub(super) fn value(value: Vec<u8>) -> Reply {
        Reply::with_content_type("application/octet-stream", value.into_boxed_slice().into())
    }

    pub(super) fn json(text: impl Into<Bytes>) -> Reply {
        Reply::with_content_type("application/json", text.into())
    }

    pub(super) fn serialize(content: &impl Serialize) -> Reply {
        let mut text = serde_json::to_vec(content).expect("it is plain data");
        text.push(b'\n');
        Reply::json(text.into_boxed_slice())
    }

    pub(super) fn with_content_type(content_type: &str, body: Bytes) -> Reply {
        let reply = Reply::empty(StatusCode::OK).with_header(header::CONTENT_TYPE, content_type);
        let mut reply = Reply { body, ..reply };
        for (name, value) in SECURITY_HEADERS {
            reply.headers.insert(name, HeaderValue::from_static(value));
        }
        reply
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: &str) -> Reply {
        self.headers.insert(name, value.parse().expect("no caller chooses a header"));
        self
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        let (status, sentence) = refusal.status_and_message();
        let reply = Reply { status, ..Reply::serialize(&json!({ "error": sentence })) };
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
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        response
    }
}

/// A key or value in JSON. It takes at most twice its length, where escaped control characters would take six times.
pub struct JsonBytes(pub Vec<u8>);

impl Serialize for JsonBytes {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        let is_plain = |byte: &u8| *byte >= b' ' || b"\t\n\r".contains(byte);
        match std::str::from_utf8(&self.0) {
            Ok(text) if self.0.iter().all(is_plain) => to.serialize_str(text),
            _ => to.collect_map([("base64", STANDARD.encode(&self.0))]),
        }
    }
}
