//! The streams of timestamps and region queries. They belong to the gateway, not to a leader state: each batch of
//! requests goes to the leader of the moment, so a client notices a change of leader only as a pause.

use std::sync::Arc;

use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::pd_server::Pd;
use skerry_proto::pdpb::{QueryRegionRequest, QueryRegionResponse, TsoRequest, TsoResponse};
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::leader::{FORWARDED_HEADER, Leader, LeaderTracker};
use super::pd_service::{query_regions, serve_tso_batch};
use super::reply::{BatchResult, Reply, to_status};
use super::streams::ResponseStream;

/// The most requests for timestamps that are served as one batch, which lowers their cost for a fast sender.
const TSO_BATCH_SIZE_MAX: usize = 128;

pub(super) struct Relay(pub(super) Arc<LeaderTracker>);

#[tonic::async_trait]
impl Pd for Relay {
    async fn tso(&self, request: Request<Streaming<TsoRequest>>) -> Reply<BoxStream<TsoResponse>> {
        self.relay(request, TSO_BATCH_SIZE_MAX, |leader, requests| async move {
            match leader {
                Leader::Local(leader_state, _) => serve_tso_batch(leader_state, requests).await,
                Leader::Remote(_, channel) => {
                    collect_responses(
                        requests.len(),
                        client(channel).tso(forwarded_request(requests)).await,
                    )
                    .await
                }
            }
        })
    }

    async fn query_region(
        &self,
        request: Request<Streaming<QueryRegionRequest>>,
    ) -> Reply<BoxStream<QueryRegionResponse>> {
        // A query is a batch already, and its response can be large.
        self.relay(request, 1, |leader, requests| async move {
            match leader {
                Leader::Local(leader_state, _) => {
                    leader_state.confirm_leadership().await.map_err(|error| to_status(&error))?;
                    Ok(requests
                        .iter()
                        .map(|request| query_regions(&leader_state, request))
                        .collect())
                }
                Leader::Remote(_, channel) => {
                    collect_responses(
                        requests.len(),
                        client(channel).query_region(forwarded_request(requests)).await,
                    )
                    .await
                }
            }
        })
    }
}

impl Relay {
    fn relay<Q, A, F>(
        &self,
        request: Request<Streaming<Q>>,
        gathered_max: usize,
        answer: fn(Leader, Vec<Q>) -> F,
    ) -> Reply<BoxStream<A>>
    where
        Q: Clone + Send + Sync + 'static,
        A: Unpin + Send + 'static,
        F: Future<Output = BatchResult<A>> + Send + 'static,
    {
        let tracker = Arc::clone(&self.0);
        let was_passed_on = request.metadata().contains_key(FORWARDED_HEADER);
        let answers = ResponseStream::new(
            self.0.stop.subscribe(),
            request.into_inner(),
            gathered_max,
            move |requests| {
                let tracker = Arc::clone(&tracker);
                Box::pin(async move {
                    let batch = tracker.call_leader(was_passed_on, true, |leader| {
                        answer(leader, requests.clone())
                    });
                    batch.await.unwrap_or_else(|status| vec![Err(status)])
                })
            },
        );
        Ok(Response::new(Box::pin(answers)))
    }
}

fn client(channel: Channel) -> PdClient {
    PdClient::new(channel).max_decoding_message_size(usize::MAX)
}

fn forwarded_request<Q>(requests: Vec<Q>) -> Request<tokio_stream::Iter<std::vec::IntoIter<Q>>> {
    let mut request = Request::new(tokio_stream::iter(requests));
    request.metadata_mut().insert(FORWARDED_HEADER, 1.into());
    request
}

/// Reads the leader's `count` answers, up to the end of the stream.
async fn collect_responses<A>(count: usize, response: Reply<Streaming<A>>) -> BatchResult<A> {
    let broken = || {
        Status::unavailable(
            "this scheduler is not leader, and has lost the connection to the leader",
        )
    };
    let mut stream = response.map_err(|_| broken())?.into_inner();
    let mut answers = Vec::new();
    loop {
        match stream.message().await {
            Ok(Some(answer)) => answers.push(Ok(answer)),
            Ok(None) if answers.len() == count => return Ok(answers),
            Err(refusal)
                if matches!(refusal.code(), Code::FailedPrecondition | Code::InvalidArgument) =>
            {
                answers.push(Err(refusal));
                return Ok(answers);
            }
            _ => return Err(broken()),
        }
    }
}
