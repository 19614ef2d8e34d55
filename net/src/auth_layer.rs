//! The layer in front of all handlers of a port: it checks each request against the [`access_table`] and keeps the audit log.
//!
//! Without TLS it passes everything on. With TLS, each request that needs an admin is logged when it begins and when
//! it is answered, so that a caller cannot avoid the log by hanging up.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{Request, Response, StatusCode, header};
use futures_util::future::{BoxFuture, Either, ready};
use futures_util::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use slog::{Logger, info, o};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::access_table::{self, Access};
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

/// Returns what to add to the refusal of a path, if anything.
type Advice = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// See the module docs.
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
        if let Some(sender) = request.extensions().get::<Peer>().cloned() {
            match self.security.impersonated_caller(&sender, request.headers_mut()) {
                Ok(Some(caller)) => drop(request.extensions_mut().insert(caller)),
                Ok(None) => {}
                Err(status) => {
                    return Either::Right(ready(Ok(refusal_response(status, &request))).boxed());
                }
            }
        }
        if self.security.tls_mode().is_none() {
            return Either::Left(self.inner.call(request));
        }
        let peer = request.extensions().get::<Peer>().expect("the acceptor names every peer");
        let path = request.uri().path();
        let target = request.uri().path_and_query().map_or(path, |target| target.as_str());
        let access = access_table::required_for_request(request.method().as_str(), target);
        let checked = if peer.has_certificate() { peer.check(access, path) } else { Ok(()) };
        let checked = checked.map_err(|status| self.add_advice(status, path));
        match checked {
            Err(status) => Either::Right(ready(Ok(refusal_response(status, &request))).boxed()),
            Ok(()) if access == Some(Access::Admin) => Either::Right(call_with_audit(
                &self.security.0.logger,
                peer.clone(),
                request,
                &mut self.inner,
            )),
            Ok(()) => Either::Left(self.inner.call(request)),
        }
    }
}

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
    info!(logger, "audit: asked");
    let seen = Arc::new(Mutex::new(Vec::new()));
    if AUDITED_BODY_PATHS.iter().any(|it| *it == path || it.ends_with('/') && path.starts_with(it))
    {
        request = request.map(|body| tee_body(body, seen.clone()));
    }
    let answer = inner.call(request);
    Box::pin(async move {
        let response = answer.await?;
        let outcome = match Status::from_header_map(response.headers()) {
            Some(status) => format!("{:?}", status.code()),
            None => response.status().to_string(),
        };
        let body = seen.lock().escape_ascii().to_string();
        info!(logger, "audit: answered"; "outcome" => outcome, "body" => body);
        Ok(response)
    })
}

/// Returns a body that copies its beginning to `seen` as it is read.
fn tee_body(body: Body, seen: Arc<Mutex<Vec<u8>>>) -> Body {
    let chunks = axum::body::Body::new(body).into_data_stream().inspect_ok(move |chunk| {
        let mut seen = seen.lock();
        let space = AUDITED_BYTES_MAX - seen.len();
        seen.extend(chunk.iter().take(space));
    });
    Body::new(axum::body::Body::from_stream(chunks))
}

pub(crate) fn refusal_response(status: Status, request: &Request<Body>) -> Response<Body> {
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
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
