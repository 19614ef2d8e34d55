//! Routes requests.
#![allow(unused_variables)]

use std::sync::Arc;

use skerry_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::host::{Allowance, Host};
use crate::{Request, Response, Result, TenantId};

/// etcd's API on one store, for all tenants.
pub struct Etcd {
    pub host: Arc<Host>,
}

impl Etcd {
    pub fn new(host: Arc<Host>) -> Arc<Etcd> {
        Arc::new(Etcd { host })
    }

    /// Validates a client's request, serves or forwards it, and retries refusals. Fills the whole header.
    pub async fn execute(
        &self,
        tenant: TenantId,
        request: Request,
        allowance: Allowance,
    ) -> Result<Response> {
        unimplemented!()
    }

    /// Makes one attempt on this store, for a forwarded request.
    pub async fn execute_here(
        &self,
        tenant: TenantId,
        request: Request,
        allowance: Allowance,
    ) -> Result<Response> {
        unimplemented!()
    }

    /// Serves RangeStream, in chunks of about `batch_bytes`. Each is read when it is polled for, with a new allowance.
    pub fn range_stream(
        self: Arc<Self>,
        tenant: TenantId,
        request: RangeRequest,
        allowance: impl FnMut() -> Allowance + Send + 'static,
    ) -> futures_util::stream::BoxStream<'static, Result<RangeResponse>> {
        unimplemented!()
    }

    /// Call it after `Replicas::status` has begun or ceased to name this store as leader, has a new term, or the
    /// tenant's record has changed. The leader then expires leases, compacts, or removes the data of a deleted tenant.
    /// It does not block, and may be called on any thread.
    pub fn wake(&self, tenant: TenantId) {}
}
