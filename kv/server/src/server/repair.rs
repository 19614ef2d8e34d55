//! The service for repairs: digests for the background checks of other stores, and the two calls of `ctl recover`.

use std::sync::Arc;

use skerry_proto::repairpb::order::Kind;
use skerry_proto::repairpb::repair_server::Repair;
use skerry_proto::repairpb::{
    DigestRequest, DigestResponse, Inventory, RebuildRequest, RebuildResponse, Receiver,
};
use skerry_raftstore::store::threads::StoreHandle;
use tonic::{Request, Response, Status};

use crate::scheduler_client::SchedulerClient;
use crate::tasks::scrub::hash;

pub struct RepairService {
    identity: Receiver,
    store: StoreHandle,
    scheduler: Arc<SchedulerClient>,
}

impl RepairService {
    pub fn new(
        identity: Receiver,
        store: StoreHandle,
        scheduler: Arc<SchedulerClient>,
    ) -> RepairService {
        RepairService { identity, store, scheduler }
    }

    /// Runs `work`, which blocks on the disk, if the request is meant for this store.
    async fn run<T: Send + 'static>(
        &self,
        receiver: Option<Receiver>,
        work: impl FnOnce(&StoreHandle) -> skerry_raftstore::Result<T> + Send + 'static,
    ) -> tonic::Result<Response<T>> {
        if receiver != Some(self.identity) {
            let Receiver { cluster_id, store_id } = self.identity;
            return Err(Status::failed_precondition(format!(
                "this is store {store_id} of cluster {cluster_id}"
            )));
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(move || work(&store)).await {
            Ok(done) => {
                done.map(Response::new).map_err(|error| Status::internal(error.to_string()))
            }
            Err(_) => Err(Status::unavailable("the store stops")),
        }
    }
}

#[tonic::async_trait]
impl Repair for RepairService {
    async fn digest(
        &self,
        request: Request<DigestRequest>,
    ) -> tonic::Result<Response<DigestResponse>> {
        let request = request.into_inner();
        let receiver = request.receiver;
        let hash = move |store: &StoreHandle| {
            Ok(hash::digest(&*store.stored_replicas(), &request)?.unwrap_or_default())
        };
        self.run(receiver, hash).await
    }

    async fn list_replicas(
        &self,
        request: Request<Receiver>,
    ) -> tonic::Result<Response<Inventory>> {
        self.run(Some(request.into_inner()), StoreHandle::inventory).await
    }

    async fn rebuild(
        &self,
        request: Request<RebuildRequest>,
    ) -> tonic::Result<Response<RebuildResponse>> {
        let RebuildRequest { receiver, orders } = request.into_inner();
        // The new regions may lack commits that watches and backups have seen, as after a range deletion.
        for order in orders.iter().filter(|_| receiver == Some(self.identity)) {
            let regions = match &order.kind {
                Some(Kind::Replace(replacement)) => &replacement.successors[..],
                Some(Kind::Create(region)) => std::slice::from_ref(region),
                Some(Kind::Bury(_)) | None => &[],
            };
            for region in regions {
                let recorded = self.scheduler.record_range_deletion(region.bounds()).await;
                recorded.map_err(|failure| Status::unavailable(failure.to_string()))?;
            }
        }
        let start = move |store: &StoreHandle| {
            orders
                .into_iter()
                .try_for_each(|order| store.rebuild(order))
                .map(|()| RebuildResponse {})
        };
        self.run(receiver, start).await
    }
}
