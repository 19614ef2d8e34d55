//! The layer in front of all handlers of a port: it checks each request against the [`access_table`] and keeps the
//! audit log.
//!
//! Without TLS, every request is allowed. With TLS, each request that needs an admin is logged both when it begins and
//! when it completes, so that a caller cannot avoid the log by disconnecting.
//!
//! **Invariant.** Such a request is omitted only if it has a node's certificate, it is in [`ROUTINE_PATHS`] or
//! [`ROUTINE_CALLS`], and its handler has marked the response as [`Routine`]. Checked by
//! `only_routine_requests_of_nodes_are_not_audited` and `a_node_cannot_avoid_the_audit_log_by_disconnecting`.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderMap, Request, Response, StatusCode, header};
use futures_util::future::{BoxFuture, Either, ready};
use futures_util::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use skerry_proto::method::ClusterMethod;
use slog::{Logger, info, o};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::access_table;
use crate::calls::Access;
use crate::peer::Peer;
use crate::security::Security;

/// How much of a request's body is logged.
const AUDITED_BYTES_MAX: usize = 512;
/// The paths whose bodies cannot hold keys of users, and so are logged. A final slash stands for all paths below.
const AUDITED_BODY_PATHS: [&str; 9] = [
    "/pd/api/v1/etcd",
    "/pd/api/v1/etcd/",
    "/pd/api/v1/config",
    "/pd/api/v1/config/schedule",
    "/pd/api/v1/config/replicate",
    "/pd/api/v1/config/stores",
    "/pd/api/v1/store/",
    "/pd/api/v1/stores/",
    "/pd/api/v1/members/",
];

/// The HTTP paths that a continuous backup requests every few seconds.
const ROUTINE_PATHS: [&str; 3] =
    ["/pd/api/v1/backup", "/pd/api/v1/backup/owner", "/pd/api/v1/backup/settings"];
/// The calls that it makes as often.
const ROUTINE_CALLS: [ClusterMethod; 2] =
    [ClusterMethod::UpdateServiceGcSafePoint, ClusterMethod::BackupChanges];

/// A response extension: the request has succeeded, and has changed nothing but the progress of a backup. It keeps a
/// node's request out of the audit log, if a backup makes it regularly. Unlike a header, it cannot come from a peer.
#[derive(Clone, Copy, Debug)]
pub struct Routine;

/// Takes the path of a refused request, and returns a hint to append to the error message, if any.
type Advice = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Authorises and audits each request before `inner` sees it.
#[derive(Clone)]
pub struct AuthLayer<S> {
    security: Security,
    advice: Option<Advice>,
    inner: S,
}

impl Security {
    /// Returns the layer for a server whose connections come from [`Security::accept`].
    pub fn auth_layer(&self) -> AuthLayer<()> {
        AuthLayer { security: self.clone(), advice: None, inner: () }
    }
}

impl<S> AuthLayer<S> {
    /// Adds the text that `advice` returns for a path to each refusal of that path by role.
    pub fn with_advice(
        self,
        advice: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
    ) -> AuthLayer<S> {
        AuthLayer { advice: Some(Arc::new(advice)), ..self }
    }

    fn add_advice(&self, status: Status, path: &str) -> Status {
        match self.advice.as_ref().and_then(|advice| advice(path)) {
            Some(advice) => Status::new(status.code(), format!("{} ({advice})", status.message())),
            None => status,
        }
    }
}

impl<S> Layer<S> for AuthLayer<()> {
    type Service = AuthLayer<S>;

    fn layer(&self, inner: S) -> AuthLayer<S> {
        AuthLayer { security: self.security.clone(), advice: self.advice.clone(), inner }
    }
}

impl<S> Service<Request<Body>> for AuthLayer<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Send + 'static>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Resolve impersonation first, so that the checks below apply to the original caller.
        if let Some(sender) = request.extensions().get::<Peer>().cloned() {
            match self.security.impersonated_caller(&sender, request.headers_mut()) {
                Ok(Some(caller)) => {
                    request.extensions_mut().insert(caller);
                }
                Ok(None) => {}
                Err(status) => {
                    return Either::Right(ready(Ok(refusal_response(status, &request))).boxed());
                }
            }
        }

        if self.security.tls_mode().is_none() {
            return Either::Left(self.inner.call(request));
        }

        let peer = request.extensions().get::<Peer>().expect("every accepted request has a peer");
        let path = request.uri().path();
        let target = request.uri().path_and_query().map_or(path, |target| target.as_str());
        let access = access_table::required_for_request(request.method().as_str(), target);
        if peer.has_certificate()
            && let Err(status) = peer.check(access, path)
        {
            let status = self.add_advice(status, path);
            return Either::Right(ready(Ok(refusal_response(status, &request))).boxed());
        }

        if access == Some(Access::Admin) {
            let logger = &self.security.0.logger;
            Either::Right(call_with_audit(logger, peer.clone(), request, &mut self.inner))
        } else {
            Either::Left(self.inner.call(request))
        }
    }
}

/// Calls `inner`, and writes the start and the outcome of the request to the audit log.
fn call_with_audit<S>(
    logger: &Logger,
    peer: Peer,
    mut request: Request<Body>,
    inner: &mut S,
) -> BoxFuture<'static, Result<Response<Body>, S::Error>>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    let path = request.uri().path();
    let logger = logger.new(o!("request" => format!("{} {path}", request.method()),
        "certificate" => peer.name().to_string(), "peer" => peer.0.address.to_string()));
    let logger = match peer.0.impersonated_by.clone() {
        Some(node) => logger.new(o!("via" => node)),
        None => logger,
    };

    // Only the response shows whether a request is routine, so the first line of a candidate must wait for it.
    // A plaintext peer has every role, and could be anyone.
    let is_node = peer.has_certificate() && peer.has_access(Access::Node);
    let may_be_routine = ROUTINE_PATHS.contains(&path)
        || ClusterMethod::from_path(path).is_some_and(|method| ROUTINE_CALLS.contains(&method));
    let deferred_start = if is_node && may_be_routine {
        Some(DeferredStart(Some(logger.clone())))
    } else {
        log_start(&logger);
        None
    };

    let body_prefix = Arc::new(Mutex::new(Vec::new()));
    let is_body_audited = AUDITED_BODY_PATHS
        .iter()
        .any(|entry| *entry == path || (entry.ends_with('/') && path.starts_with(entry)));
    if is_body_audited {
        request = request.map(|body| tee_body(body, body_prefix.clone()));
    }

    let call = inner.call(request);
    Box::pin(async move {
        let response = call.await?;
        if let Some(start) = deferred_start {
            if response.extensions().get::<Routine>().is_some() {
                start.cancel();
                return Ok(response);
            }
            drop(start);
        }

        let outcome = match Status::from_header_map(response.headers()) {
            Some(status) => format!("{:?}", status.code()),
            None => response.status().to_string(),
        };
        let body = body_prefix.lock().escape_ascii().to_string();
        info!(logger, "audit: answered"; "outcome" => outcome, "body" => body);
        Ok(response)
    })
}

fn log_start(logger: &Logger) {
    info!(logger, "audit: asked");
}

/// Logs the start of a request when it is dropped, which also happens if the caller disconnects.
struct DeferredStart(Option<Logger>);

impl DeferredStart {
    fn cancel(mut self) {
        self.0.take();
    }
}

impl Drop for DeferredStart {
    fn drop(&mut self) {
        if let Some(logger) = &self.0 {
            log_start(logger);
        }
    }
}

/// Returns a body that copies its beginning to `body_prefix` as it is read.
fn tee_body(body: Body, body_prefix: Arc<Mutex<Vec<u8>>>) -> Body {
    let chunks = axum::body::Body::new(body).into_data_stream().inspect_ok(move |chunk| {
        let mut body_prefix = body_prefix.lock();
        let space = AUDITED_BYTES_MAX - body_prefix.len();
        body_prefix.extend(chunk.iter().take(space));
    });
    Body::new(axum::body::Body::from_stream(chunks))
}

/// Whether the content type marks a request as gRPC. A web page cannot send that type to another site.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Turns `status` into a gRPC error or an HTTP error with a JSON body, whichever suits the request.
pub(crate) fn refusal_response(status: Status, request: &Request<Body>) -> Response<Body> {
    if is_grpc(request.headers()) {
        return status.into_http();
    }

    let code = match status.code() {
        Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::FORBIDDEN,
    };
    let error = std::collections::BTreeMap::from([("error", status.message())]);
    axum::response::IntoResponse::into_response((code, axum::Json(error))).map(Body::new)
}
