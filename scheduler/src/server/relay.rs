//! The streams of timestamps and region queries. They belong to the gateway, not to a leader state: each batch of
//! requests goes to the current leader, so a client notices a change of leader only as a pause.

use std::sync::Arc;

use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::pd_server::Pd;
use skerry_proto::pdpb::{QueryRegionRequest, QueryRegionResponse, TsoRequest, TsoResponse};
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::leader::{FORWARDED_HEADER, Leader, LeaderTracker};
use super::pd_service::{prepare_lookups, query_lookups, query_regions, serve_tso_batch};
use super::reply::{BatchResult, Reply, to_status};
use super::streams::ResponseStream;

/// The most requests for timestamps that are served as one batch, which lowers their cost for a fast sender.
const TSO_BATCH_SIZE_MAX: usize = 128;

/// Implements the two streaming methods of `pdpb.PD` that every member accepts.
pub(super) struct Relay(pub(super) Arc<LeaderTracker>);

#[tonic::async_trait]
impl Pd for Relay {
    async fn tso(&self, request: Request<Streaming<TsoRequest>>) -> Reply<BoxStream<TsoResponse>> {
        self.relay(request, TSO_BATCH_SIZE_MAX, |leader, requests| async move {
            match leader {
                Leader::Local(leader_state, _) => serve_tso_batch(leader_state, requests).await,
                Leader::Remote(_, channel) => {
                    let count = requests.len();
                    let response = client(channel).tso(forwarded_request(requests)).await;
                    collect_responses(count, response).await
                }
            }
        })
    }

    async fn query_region(
        &self,
        request: Request<Streaming<QueryRegionRequest>>,
    ) -> Reply<BoxStream<QueryRegionResponse>> {
        // A query is a batch already, and its response can be large.
        let batch_size_max = 1;
        self.relay(request, batch_size_max, |leader, requests| async move {
            match leader {
                Leader::Local(leader_state, _) => {
                    let lookups = || requests.iter().flat_map(query_lookups).collect();
                    prepare_lookups(&leader_state, lookups).await?;
                    leader_state.confirm_leadership().await.map_err(|error| to_status(&error))?;
                    Ok(requests
                        .iter()
                        .map(|request| query_regions(&leader_state, request))
                        .collect())
                }
                Leader::Remote(_, channel) => {
                    let count = requests.len();
                    let response = client(channel).query_region(forwarded_request(requests)).await;
                    collect_responses(count, response).await
                }
            }
        })
    }
}

impl Relay {
    /// Serves a stream by calling `serve_batch` with the current leader for each batch of requests. A batch is retried
    /// if the leader changes.
    fn relay<Req, Resp, F>(
        &self,
        request: Request<Streaming<Req>>,
        batch_size_max: usize,
        serve_batch: fn(Leader, Vec<Req>) -> F,
    ) -> Reply<BoxStream<Resp>>
    where
        Req: Clone + Send + Sync + 'static,
        Resp: Unpin + Send + 'static,
        F: Future<Output = BatchResult<Resp>> + Send + 'static,
    {
        let tracker = Arc::clone(&self.0);
        let was_forwarded = request.metadata().contains_key(FORWARDED_HEADER);

        let responses = ResponseStream::new(
            self.0.stop.subscribe(),
            request.into_inner(),
            batch_size_max,
            move |requests| {
                let tracker = Arc::clone(&tracker);
                Box::pin(async move {
                    let is_repeatable = true;
                    let batch = tracker.call_leader(was_forwarded, is_repeatable, |leader| {
                        serve_batch(leader, requests.clone())
                    });
                    batch.await.unwrap_or_else(|status| vec![Err(status)])
                })
            },
        );
        Ok(Response::new(Box::pin(responses)))
    }
}

fn client(channel: Channel) -> PdClient {
    PdClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Wraps a batch in a stream of its own, marked so that the receiver does not forward it again.
fn forwarded_request<Req>(
    requests: Vec<Req>,
) -> Request<tokio_stream::Iter<std::vec::IntoIter<Req>>> {
    let mut request = Request::new(tokio_stream::iter(requests));
    request.metadata_mut().insert(FORWARDED_HEADER, 1.into());
    request
}

/// Reads the leader's `count` responses. If the leader rejects a request, that error ends the list. Any other early end
/// of the stream fails the whole batch, so that it is retried.
async fn collect_responses<Resp>(
    count: usize,
    response: Reply<Streaming<Resp>>,
) -> BatchResult<Resp> {
    let connection_lost = || {
        Status::unavailable(
            "this scheduler is not leader, and has lost the connection to the leader",
        )
    };
    let mut stream = response.map_err(|_| connection_lost())?.into_inner();

    let mut responses = Vec::new();
    loop {
        match stream.message().await {
            Ok(Some(response)) => responses.push(Ok(response)),
            Ok(None) if responses.len() == count => return Ok(responses),
            Err(status)
                if matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument) =>
            {
                responses.push(Err(status));
                return Ok(responses);
            }
            _ => return Err(connection_lost()),
        }
    }
}
