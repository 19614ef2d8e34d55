//! `deadlock.Deadlock`: the detector's end of the streams on which stores report lock waits
//! ([`skerry_storage::txn::deadlock`]).
//!
//! Every store runs the service, but only the leader of the first region is the detector. Any other store rejects calls
//! and clears its wait-for graph; the waits are reported again to the new detector.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use skerry_base::key_scope::KeyScopes;
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::deadlock::deadlock_server::Deadlock;
use skerry_proto::deadlock::{
    DeadlockRequest, DeadlockResponse, WaitForEntriesRequest, WaitForEntriesResponse,
};
use skerry_storage::txn::deadlock::Detector;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Deadlock responses queued per stream.
const QUEUED_RESPONSES_MAX: usize = 1_024;

/// Whether this store is the detector now.
pub(crate) type IsDetector = Arc<dyn Fn() -> bool + Send + Sync>;

/// The gRPC service of the deadlock detector. Clones share one wait-for graph.
#[derive(Clone)]
pub struct DeadlockService {
    /// The wait-for graph. The lock is never held across an await.
    detector: Arc<Mutex<Detector>>,
    is_detector: IsDetector,
    /// True when this store stops.
    stopping: watch::Receiver<bool>,
}

impl DeadlockService {
    /// Starts with an empty graph, which keeps the waits in the `scopes` of limited clients apart. Streams close when
    /// `stopping` is true.
    pub fn new(
        is_detector: IsDetector,
        scopes: KeyScopes,
        stopping: watch::Receiver<bool>,
    ) -> DeadlockService {
        let detector = Arc::new(Mutex::new(Detector::new(scopes)));
        DeadlockService { detector, is_detector, stopping }
    }

    /// Locks the wait-for graph. If this store is not the detector, clears the graph and fails.
    fn detector(&self) -> Result<MutexGuard<'_, Detector>, Status> {
        let mut detector = self.detector.lock();
        if (self.is_detector)() {
            return Ok(detector);
        }

        detector.clear();
        Err(Status::failed_precondition("this store is not the deadlock detector"))
    }

    /// Handles one message and returns its response, if any.
    fn handle_request(&self, request: DeadlockRequest) -> Result<Option<DeadlockResponse>, Status> {
        Ok(self.detector()?.handle_request(request, SystemClock.monotonic()))
    }
}

#[tonic::async_trait]
impl Deadlock for DeadlockService {
    async fn get_wait_for_entries(
        &self,
        _: Request<WaitForEntriesRequest>,
    ) -> Result<Response<WaitForEntriesResponse>, Status> {
        let entries = self.detector()?.entries(SystemClock.monotonic());
        Ok(Response::new(WaitForEntriesResponse { entries }))
    }

    async fn detect(
        &self,
        request: Request<Streaming<DeadlockRequest>>,
    ) -> Result<Response<BoxStream<DeadlockResponse>>, Status> {
        // Fail at once if this store is not the detector.
        drop(self.detector()?);

        let service = self.clone();
        let mut requests = request.into_inner();
        let mut stopping = self.stopping.clone();
        let (responses, outgoing) = mpsc::channel(QUEUED_RESPONSES_MAX);
        tokio::spawn(async move {
            loop {
                let request = tokio::select! {
                    request = requests.message() => request,
                    // An error means that the node is gone.
                    _ = stopping.wait_for(|stopping| *stopping) => return,
                };
                let Ok(Some(request)) = request else { return };

                let Some(response) = service.handle_request(request).transpose() else { continue };
                let ends_stream = response.is_err();
                // If the queue is full, drop the response: the store reports the same waits again.
                let _ = responses.try_send(response);
                if ends_stream {
                    return;
                }
            }
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use skerry_proto::deadlock::WaitForEntry;
    use skerry_proto::deadlock::deadlock_client::DeadlockClient;
    use skerry_proto::deadlock::deadlock_server::DeadlockServer;
    use tonic::Code;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::fixtures::bind_free_port;

    /// Serves a store that is the detector while `leads` is true. Returns a client and the stop signal.
    async fn start_server(leads: &Arc<AtomicBool>) -> (DeadlockClient, watch::Sender<bool>) {
        let (listener, address) = bind_free_port().await;
        let (stop, stopping) = watch::channel(false);
        let leads = Arc::clone(leads);
        let is_detector = Arc::new(move || leads.load(Ordering::Relaxed));
        let service =
            DeadlockServer::new(DeadlockService::new(is_detector, KeyScopes::default(), stopping));
        let serving = Server::builder().add_service(service);
        tokio::spawn(serving.serve_with_incoming(TcpIncoming::from(listener)));
        let client = DeadlockClient::connect(format!("http://{address}")).await;
        (client.expect("it listens"), stop)
    }

    /// Returns the report that `txn` waits for `wait_for_txn`.
    fn wait(txn: u64, wait_for_txn: u64) -> DeadlockRequest {
        let entry = WaitForEntry { txn, wait_for_txn, key: "k".into(), ..Default::default() };
        DeadlockRequest { entry: Some(entry), ..Default::default() }
    }

    /// The graph is stale: all later changes went to the new detector.
    #[tokio::test]
    async fn a_former_deadlock_detector_refuses_requests_and_clears_its_graph() {
        let leads = Arc::new(AtomicBool::new(true));
        let (mut client, _stop) = start_server(&leads).await;
        let mut entries = client.clone();
        let mut entry_count = async || {
            let entries = entries.get_wait_for_entries(WaitForEntriesRequest {}).await;
            entries.map(|entries| entries.into_inner().entries.len())
        };
        let (requests, outgoing) = mpsc::channel(9);
        let mut responses =
            client.detect(ReceiverStream::new(outgoing)).await.expect("it is").into_inner();
        requests.try_send(wait(1, 2)).expect("there is space");
        requests.try_send(wait(2, 1)).expect("there is space");
        let cycle = responses.message().await.expect("it is open").expect("a cycle");
        assert_eq!(cycle.entry.map(|entry| entry.txn), Some(2));
        assert_eq!(entry_count().await.expect("it is the detector"), 1);

        leads.store(false, Ordering::Relaxed);
        requests.try_send(wait(3, 4)).expect("there is space");
        let refused = responses.message().await.expect_err("it cannot know");
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let again = client.detect(tokio_stream::empty()).await.expect_err("it is not");
        assert_eq!(again.code(), Code::FailedPrecondition);
        leads.store(true, Ordering::Relaxed);
        assert_eq!(entry_count().await.expect("it is again"), 0);
    }

    #[tokio::test]
    async fn a_stopping_store_does_not_wait_for_deadlock_detection_streams() {
        let (mut client, stop) = start_server(&Arc::new(AtomicBool::new(true))).await;
        let (_requests, outgoing) = mpsc::channel(1);
        let responses = client.detect(ReceiverStream::new(outgoing)).await;
        let mut responses = responses.expect("it is the detector").into_inner();
        stop.send_replace(true);
        let end = tokio::time::timeout(std::time::Duration::from_secs(10), responses.message());
        assert!(end.await.expect("it ends").expect("it ends well").is_none());
    }
}
