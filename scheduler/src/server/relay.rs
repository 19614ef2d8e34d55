//! The streams of timestamps and region queries. They belong to the gateway, not to a leader state: each batch of
//! requests goes to the current leader, so a client notices a change of leader only as a pause.

use std::sync::Arc;

use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::pd_server::Pd;
use skerry_proto::pdpb::{
    QueryRegionRequest, QueryRegionResponse, RegionResponse, TsoRequest, TsoResponse,
};
use skerry_proto::types::RegionId;
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::leader::{FORWARDED_HEADER, Leader, LeaderTracker};
use super::pd_service::timestamp_to_wire;
use super::reply::{BatchResult, Reply, check_cluster_id, header, reply};
use super::streams::ResponseStream;
use crate::Error;
use crate::leader_state::LeaderState;
use crate::leader_state::loading::Lookup;
use crate::state::region_tree::{RegionRecord, RouteTable};
use crate::tso::LOGICAL_MAX;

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
                    leader_state.prepare_lookups(lookups).await?;
                    leader_state.confirm_leadership().await?;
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

/// Serves a batch of timestamp requests. The first invalid one ends the stream.
async fn serve_tso_batch(
    leader_state: Arc<LeaderState>,
    requests: Vec<TsoRequest>,
) -> BatchResult<TsoResponse> {
    let check = |request: &TsoRequest| {
        check_cluster_id(&leader_state, request.header.as_ref())?;
        if !(1..=LOGICAL_MAX).contains(&request.count) {
            let reason = format!("count is {}; it must be from 1 to {LOGICAL_MAX}", request.count);
            return Err(Status::from(Error::Malformed(reason)));
        }
        Ok(())
    };

    let valid_requests = requests.iter().take_while(|request| check(request).is_ok());
    let counts: Vec<u32> = valid_requests.map(|request| request.count).collect();

    if !leader_state.is_time_settled() {
        leader_state.wait_for_time().await;
    }
    let timestamps = leader_state.allocate_timestamps(&counts).await?;

    let mut responses = Vec::with_capacity(requests.len());
    for (&count, largest) in counts.iter().zip(timestamps) {
        let timestamp = Some(timestamp_to_wire(largest));
        responses.push(Ok(TsoResponse { header: header(&leader_state), count, timestamp }));
    }
    if let Some(invalid_request) = requests.get(counts.len())
        && let Err(status) = check(invalid_request)
    {
        responses.push(Err(status));
    }
    Ok(responses)
}

/// Lists the lookups of a QueryRegion request.
fn query_lookups(request: &QueryRegionRequest) -> Vec<Lookup> {
    let keys = request.keys.iter().cloned().map(Lookup::Key);
    let previous = request.prev_keys.iter().cloned().map(Lookup::PreviousOf);
    let ids = request.ids.iter().map(|id| Lookup::Id(RegionId::new(*id)));
    keys.chain(previous).chain(ids).collect()
}

/// Serves one request of the QueryRegion stream.
pub(super) fn query_regions(
    leader_state: &LeaderState,
    request: &QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let result = leader_state.with_routes(|routes| find_regions(routes, request));
    let response = reply(leader_state, result, |header, response| QueryRegionResponse {
        header,
        ..response.unwrap_or_default()
    });
    response.map(Response::into_inner)
}

/// Runs all lookups of a QueryRegion request. Region id 0 means not found.
fn find_regions(routes: &RouteTable, request: &QueryRegionRequest) -> QueryRegionResponse {
    let mut response = QueryRegionResponse::default();
    let mut add_region = |record: Option<&Arc<RegionRecord>>| -> u64 {
        let Some(record) = record else { return 0 };
        let id = record.region.id;
        response.regions_by_id.entry(id).or_insert_with(|| RegionResponse {
            region: Some(record.region.clone()),
            leader: record.likely_leader(),
            down_peers: record.down_peers.clone(),
            pending_peers: record.pending_peers.clone(),
        });
        id
    };

    let key_id_map = request.keys.iter().map(|key| add_region(routes.by_key(key))).collect();
    let prev_key_id_map =
        request.prev_keys.iter().map(|key| add_region(routes.previous(key))).collect();
    for id in &request.ids {
        add_region(routes.get(RegionId::new(*id)));
    }

    QueryRegionResponse { key_id_map, prev_key_id_map, ..response }
}
