//! The gRPC service for repairs. It computes digests for the scrubbers of other stores, and lists and rebuilds replicas
//! for `skerry ctl recover`.

use std::sync::Arc;

use skerry_proto::repairpb::order::Kind;
use skerry_proto::repairpb::repair_server::Repair;
use skerry_proto::repairpb::{
    DigestRequest, DigestResponse, Inventory, Order, RebuildRequest, RebuildResponse,
    Receiver as StoreIdentity,
};
use skerry_raftstore::store::threads::StoreHandle;
use tonic::{Request, Response, Status};

use crate::scheduler_client::SchedulerClient;
use crate::tasks::scrub::hash;

/// Serves the `Repair` calls of one store.
pub struct RepairService {
    /// The ids of this store and its cluster, which every request must name.
    pub identity: StoreIdentity,
    pub store: StoreHandle,
    pub scheduler: Arc<SchedulerClient>,
}

impl RepairService {
    /// Runs `work`, which blocks on the disk, if the request is meant for this store.
    async fn run<T: Send + 'static>(
        &self,
        receiver: Option<StoreIdentity>,
        work: impl FnOnce(&StoreHandle) -> skerry_raftstore::Result<T> + Send + 'static,
    ) -> tonic::Result<Response<T>> {
        if receiver != Some(self.identity) {
            let StoreIdentity { cluster_id, store_id } = self.identity;
            return Err(Status::failed_precondition(format!(
                "this is store {store_id} of cluster {cluster_id}"
            )));
        }

        let store = self.store.clone();
        match tokio::task::spawn_blocking(move || work(&store)).await {
            Ok(Ok(response)) => Ok(Response::new(response)),
            Ok(Err(error)) => Err(Status::internal(error.to_string())),
            Err(_) => Err(Status::unavailable("the store is stopping")),
        }
    }

    /// Records a range deletion with the scheduler for each region that `orders` create. As after a real deletion, the
    /// new regions may lack commits that watches and backups have already seen.
    async fn record_range_deletions(&self, orders: &[Order]) -> tonic::Result<()> {
        for order in orders {
            let regions = match &order.kind {
                Some(Kind::Replace(replacement)) => &replacement.successors[..],
                Some(Kind::Create(region)) => std::slice::from_ref(region),
                Some(Kind::Bury(_)) | None => &[],
            };
            for region in regions {
                self.scheduler
                    .record_range_deletion(region.bounds())
                    .await
                    .map_err(|error| Status::unavailable(error.to_string()))?;
            }
        }
        Ok(())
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
            // Without the replica, the digest has applied index 0, which tells the caller not to compare it.
            Ok(hash::digest(&*store.stored_replicas(), &request)?.unwrap_or_default())
        };
        self.run(receiver, hash).await
    }

    async fn list_replicas(
        &self,
        request: Request<StoreIdentity>,
    ) -> tonic::Result<Response<Inventory>> {
        self.run(Some(request.into_inner()), StoreHandle::inventory).await
    }

    async fn rebuild(
        &self,
        request: Request<RebuildRequest>,
    ) -> tonic::Result<Response<RebuildResponse>> {
        let RebuildRequest { receiver, orders } = request.into_inner();

        // A request for another store must have no effect. `run` rejects it below.
        if receiver == Some(self.identity) {
            self.record_range_deletions(&orders).await?;
        }

        self.run(receiver, move |store| {
            for order in orders {
                store.rebuild(order)?;
            }
            Ok(RebuildResponse {})
        })
        .await
    }
}
