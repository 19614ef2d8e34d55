//! Separate message size limits for clients and stores.
//!
//! Both call the same service, `tikvpb.Tikv`. The user sets the limit for clients (`server.request-size-max`), but
//! replication must work with any value. So snapshots are routed, by path, to a copy of the service with its
//! own limit.

use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::http::{Request, Response};
use skerry_proto::grpc::Responding;
use skerry_proto::tikvpb::tikv_server::TikvServer;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::admission::SNAPSHOT;

/// Routes each call to the service for clients or for stores.
#[derive(Clone)]
pub(super) struct BySender {
    pub(super) clients: TikvServer,
    pub(super) stores: TikvServer,
}

impl NamedService for BySender {
    const NAME: &'static str = TikvServer::NAME;
}

impl Service<Request<Body>> for BySender {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Responding;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Both are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match request.uri().path() == SNAPSHOT {
            true => self.stores.call(request),
            false => self.clients.call(request),
        }
    }
}
