//! Separate message size limits for clients and stores.
//!
//! Both call the same service, `tikvpb.Tikv`. The user sets the limit for clients (`server.request-size-max`), but
//! replication must work with any value. So snapshots are routed, by path, to a copy of the service with its
//! own limit.

use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::http::Request;
use skerry_proto::tikvpb::tikv_server::TikvServer;
use tonic::server::NamedService;
use tower::Service;

use super::admission::SNAPSHOT;
use super::kv_service::KvService;

/// Routes each call to the service for clients or for stores.
#[derive(Clone)]
pub(super) struct BySender {
    pub(super) clients: TikvServer<KvService>,
    pub(super) stores: TikvServer<KvService>,
}

impl NamedService for BySender {
    const NAME: &'static str = <TikvServer<KvService> as NamedService>::NAME;
}

impl<B> Service<Request<B>> for BySender
where
    TikvServer<KvService>: Service<Request<B>, Error = Infallible>,
{
    type Response = <TikvServer<KvService> as Service<Request<B>>>::Response;
    type Error = Infallible;
    type Future = <TikvServer<KvService> as Service<Request<B>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Both are always ready.
        self.clients.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        match request.uri().path() == SNAPSHOT {
            true => self.stores.call(request),
            false => self.clients.call(request),
        }
    }
}
