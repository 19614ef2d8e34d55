//! `grpc.health.v1`, for the scheduler and for stores. Clients watch it, or check it before using a failed store again.
//!
//! A process reports SERVING until shutdown starts, after which it only finishes pending requests. Watchers are
//! notified at once so that they can go elsewhere, and their streams close so that shutdown does not wait for them.

use futures_util::{StreamExt as _, stream};
use skerry_proto::health::health_check_response::ServingStatus;
use skerry_proto::health::health_server::Health;
use skerry_proto::health::{HealthCheckRequest, HealthCheckResponse};
use tokio::sync::watch;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

/// The health service.
pub struct HealthService {
    /// The names of the gRPC services that this process offers.
    services: &'static [&'static str],
    stopping: watch::Receiver<bool>,
}

impl HealthService {
    /// Reports SERVING for the process and its `services` until `stopping` is true.
    pub fn new(
        services: &'static [&'static str],
        stopping: watch::Receiver<bool>,
    ) -> HealthService {
        HealthService { services, stopping }
    }

    /// The empty name stands for the process as a whole.
    fn serves(&self, service: &str) -> bool {
        service.is_empty() || self.services.contains(&service)
    }
}

fn status(is_stopping: bool) -> ServingStatus {
    if is_stopping { ServingStatus::NotServing } else { ServingStatus::Serving }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !self.serves(&request.get_ref().service) {
            return Err(Status::not_found("unknown service"));
        }
        let status = status(*self.stopping.borrow()).into();
        Ok(Response::new(HealthCheckResponse { status }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<BoxStream<HealthCheckResponse>>, Status> {
        let mut stopping = self.stopping.clone();
        let initial_status = if self.serves(&request.get_ref().service) {
            status(*stopping.borrow())
        } else {
            ServingStatus::ServiceUnknown
        };

        let shutdown_notice = async move {
            // An error means the server is gone, which also counts as stopping.
            let _ = stopping.wait_for(|stopping| *stopping).await;
            (initial_status == ServingStatus::Serving).then_some(ServingStatus::NotServing)
        };
        let statuses = stream::iter([initial_status])
            .chain(stream::once(shutdown_notice).filter_map(std::future::ready));
        let responses = statuses.map(|status| Ok(HealthCheckResponse { status: status.into() }));
        Ok(Response::new(Box::pin(responses)))
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::health::health_client::HealthClient;
    use skerry_proto::health::health_server::HealthServer;
    use tokio::net::TcpListener;
    use tonic::Code;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    /// Starts a health service. The returned sender stops it.
    async fn start_server() -> (HealthClient, watch::Sender<bool>, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let (stop, mut stopped) = watch::channel(false);
        let service = HealthService::new(&["pdpb.PD"], stop.subscribe());
        let server = Server::builder().add_service(HealthServer::new(service));
        let serving = tokio::spawn(async move {
            let stopped = async move { drop(stopped.wait_for(|stop| *stop).await) };
            let incoming = TcpIncoming::from(listener);
            server.serve_with_incoming_shutdown(incoming, stopped).await.expect("it serves");
        });
        let client = HealthClient::connect(format!("http://{address}")).await.expect("it serves");
        (client, stop, serving)
    }

    fn request_for(service: &str) -> HealthCheckRequest {
        HealthCheckRequest { service: service.to_string() }
    }

    #[tokio::test]
    async fn a_watcher_gets_the_current_status_at_once_and_the_stop_later() {
        let (mut client, stop, serving) = start_server().await;

        let mut watches = Vec::new();
        for service in ["", "pdpb.PD"] {
            let response =
                client.check(request_for(service)).await.expect("an answer").into_inner();
            assert_eq!(response.status(), ServingStatus::Serving);
            let mut stream =
                client.watch(request_for(service)).await.expect("a stream").into_inner();
            let initial = stream.message().await.expect("it is open").expect("the present");
            assert_eq!(initial.status(), ServingStatus::Serving);
            watches.push(stream);
        }

        stop.send_replace(true);
        for mut stream in watches {
            let update = stream.message().await.expect("it is open").expect("a change");
            assert_eq!(update.status(), ServingStatus::NotServing);
            assert_eq!(stream.message().await.expect("it ends well"), None);
        }
        serving.await.expect("stopping does not wait for watchers");
    }

    #[tokio::test]
    async fn a_missing_service_is_unknown_to_a_watch_and_not_found_by_a_check() {
        let (mut client, stop, serving) = start_server().await;
        let status =
            client.check(request_for("no.such.Service")).await.expect_err("it is not here");
        assert_eq!(status.code(), Code::NotFound);
        let mut stream =
            client.watch(request_for("no.such.Service")).await.expect("a stream").into_inner();
        let initial = stream.message().await.expect("it is open").expect("the present");
        assert_eq!(initial.status(), ServingStatus::ServiceUnknown);
        stop.send_replace(true);
        assert_eq!(stream.message().await.expect("it ends well"), None, "that does not change");
        serving.await.expect("stopping does not wait for watchers");
    }
}
