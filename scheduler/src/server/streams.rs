//! Streaming RPCs: request-response streams (Tso, QueryRegion) and region heartbeats.
//! Used by `relay.rs` and `pd_service.rs`.
//!
//! A store has one heartbeat stream for all the regions it leads. The scheduler sends four things on it: rejections of
//! heartbeats, instructions in response to heartbeats, pushed instructions, and keep-alives.
//!
//! An instruction may need a disk write first. A separate task waits for that, so that a slow scheduler disk does not
//! delay heartbeats.
//!
//! After a failover, every store reports all its regions. The streams therefore take turns, one short batch at a time,
//! so that timestamps, lookups and raft messages never queue behind more than one batch. A stream that waits for its
//! turn is not read, and HTTP/2 flow control slows its store down.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_proto::pdpb::{
    ChangePeerV2, Merge, RegionHeartbeatRequest, RegionHeartbeatResponse, SplitRegion,
    TransferLeader,
};
use skerry_proto::types::{RegionId, StoreId};
use slog::{debug, info, warn};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::reply::{check_cluster_id, header, reply, stopping_status};
use crate::Error;
use crate::cluster::Instruction;
use crate::leader_state::LeaderState;
use crate::schedule::operator::StepCommand;

/// The capacity of a store's outbound queue. Overflow is dropped: the next heartbeat gets the instruction again.
const HEARTBEAT_RESPONSES_MAX: usize = 64;

/// A stream's turn ends after this many heartbeats or after this time, whichever comes first.
const HEARTBEATS_PER_TURN_MAX: usize = 64;
const TURN_DURATION_MAX: Duration = Duration::from_micros(500);

/// Resolves to the responses to a batch of requests, in order. An error ends the list.
type BatchFuture<Resp> = Pin<Box<dyn Future<Output = Vec<Result<Resp, Status>>> + Send>>;

/// Responds to each request of a stream, in order. Creating it does not wait, so the client gets the response headers
/// before its first request.
///
/// It sends all responses of a batch before reading more requests, so a client that does not read gets backpressure.
pub(super) struct ResponseStream<Req, Resp> {
    /// `None` after the client's last request, or after an error.
    inbound: Option<Streaming<Req>>,
    /// Why `inbound` has ended, if its client has exceeded a limit.
    limit_error: Option<Status>,
    /// The most requests that are served as one batch.
    batch_size_max: usize,
    handler: Box<dyn Fn(Vec<Req>) -> BatchFuture<Resp> + Send>,
    /// The batch that `handler` is serving.
    in_flight: Option<BatchFuture<Resp>>,
    /// The responses of the last batch that have not been sent yet.
    ready: VecDeque<Result<Resp, Status>>,
    /// Resolves when the server begins to stop.
    stop: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<Req, Resp> ResponseStream<Req, Resp> {
    /// Serves the requests of `inbound` with `handler`, until the server stops.
    pub(super) fn new(
        mut stop: watch::Receiver<bool>,
        inbound: Streaming<Req>,
        batch_size_max: usize,
        handler: impl Fn(Vec<Req>) -> BatchFuture<Resp> + Send + 'static,
    ) -> ResponseStream<Req, Resp> {
        ResponseStream {
            inbound: Some(inbound),
            limit_error: None,
            batch_size_max,
            handler: Box::new(handler),
            in_flight: None,
            ready: VecDeque::new(),
            stop: Box::pin(async move {
                let _ = stop.wait_for(|stop| *stop).await;
            }),
        }
    }

    /// Takes the requests that have arrived, up to one batch. The batch is empty at the end of the stream.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Vec<Req>> {
        let mut batch = Vec::new();
        while let Some(inbound) = &mut self.inbound {
            match Pin::new(inbound).poll_next(context) {
                Poll::Ready(Some(Ok(request))) => batch.push(request),
                Poll::Ready(Some(Err(status)))
                    if matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted) =>
                {
                    self.inbound = None;
                    self.limit_error = Some(status);
                }
                // Treat a broken stream as ended.
                Poll::Ready(Some(Err(_)) | None) => self.inbound = None,
                Poll::Pending if batch.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
            if batch.len() == self.batch_size_max {
                break;
            }
        }
        Poll::Ready(batch)
    }

    /// Discards all pending work, and returns `status` as the stream's last item.
    fn end(&mut self, status: Status) -> Poll<Option<Result<Resp, Status>>> {
        self.inbound = None;
        self.in_flight = None;
        self.ready.clear();
        Poll::Ready(Some(Err(status)))
    }
}

impl<Req, Resp: Unpin> Stream for ResponseStream<Req, Resp> {
    type Item = Result<Resp, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            match this.ready.pop_front() {
                Some(Ok(response)) => return Poll::Ready(Some(Ok(response))),
                Some(Err(status)) => return this.end(status),
                None if this.inbound.is_none() && this.in_flight.is_none() => {
                    return Poll::Ready(this.limit_error.take().map(Err));
                }
                None => {}
            }

            if this.stop.as_mut().poll(context).is_ready() {
                return this.end(stopping_status());
            }

            if let Some(in_flight) = &mut this.in_flight {
                this.ready.extend(ready!(in_flight.as_mut().poll(context)));
                this.in_flight = None;
                continue;
            }

            let batch = ready!(this.poll_batch(context));
            if !batch.is_empty() {
                this.in_flight = Some((this.handler)(batch));
            }
        }
    }
}

/// Spawns a task that reads a store's region heartbeats. Returns the response stream.
pub(super) fn serve_heartbeats(
    leader_state: Arc<LeaderState>,
    store: Option<StoreId>,
    inbound: Streaming<RegionHeartbeatRequest>,
) -> impl Stream<Item = Result<RegionHeartbeatResponse, Status>> {
    let (sender, receiver) = mpsc::channel(HEARTBEAT_RESPONSES_MAX);
    tokio::spawn(async move {
        if let Some(store) = store {
            leader_state.cluster().placement.adjust_stream_count(store, 1);
        }
        read_heartbeats(Arc::clone(&leader_state), inbound, sender).await;
        if let Some(store) = store {
            leader_state.cluster().placement.adjust_stream_count(store, -1);
        }
    });
    ReceiverStream::new(receiver)
}

/// An event that may produce a response on a heartbeat stream.
enum StreamEvent {
    Heartbeat(Box<RegionHeartbeatRequest>),
    KeepAlive,
    Stop,
}

/// Handles heartbeats and sends keep-alives, until either side ends the stream.
async fn read_heartbeats(
    leader_state: Arc<LeaderState>,
    mut inbound: Streaming<RegionHeartbeatRequest>,
    outbound: mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
) {
    let mut stop = leader_state.stop.subscribe();
    // The store at the other end, once a heartbeat has named it. A notification wakes the push task.
    let stream_store = watch::Sender::new(None);

    // Dropping the set aborts the task when this function returns.
    let mut push_task = JoinSet::new();
    push_task.spawn(push_instructions(
        Arc::clone(&leader_state),
        stream_store.subscribe(),
        outbound.clone(),
    ));

    let mut keep_alive =
        tokio::time::interval(Duration::from_millis(leader_state.config.keepalive_interval_ms));
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    keep_alive.reset();

    loop {
        let event = tokio::select! {
            heartbeat = inbound.message() => match heartbeat {
                Ok(Some(heartbeat)) => StreamEvent::Heartbeat(Box::new(heartbeat)),
                Ok(None) | Err(_) => return,
            },
            _ = keep_alive.tick() => StreamEvent::KeepAlive,
            _ = stop.wait_for(|stop| *stop) => StreamEvent::Stop,
            () = outbound.closed() => return,
        };

        let send = |response| send_response(&leader_state, &outbound, response);
        let is_open = match event {
            StreamEvent::Heartbeat(first) => {
                let handle = |heartbeat| {
                    on_heartbeat(&leader_state, heartbeat, &stream_store).is_none_or(send)
                };
                take_turn(&leader_state, *first, &mut inbound, handle).await
            }
            StreamEvent::KeepAlive => send(Ok(RegionHeartbeatResponse {
                header: header(&leader_state),
                ..RegionHeartbeatResponse::default()
            })),
            StreamEvent::Stop => send(Err(stopping_status())),
        };
        if !is_open {
            return;
        }
    }
}

/// Waits for the stream's turn, then handles `first` and a batch of the heartbeats that have arrived behind it. Like
/// `handle`, returns whether the stream is still open.
async fn take_turn(
    leader_state: &LeaderState,
    first: RegionHeartbeatRequest,
    inbound: &mut Streaming<RegionHeartbeatRequest>,
    handle: impl Fn(RegionHeartbeatRequest) -> bool,
) -> bool {
    let _permit =
        leader_state.heartbeat_permit.acquire().await.expect("the semaphore is never closed");
    let started_at = leader_state.now();

    let mut is_open = handle(first);
    for _ in 1..HEARTBEATS_PER_TURN_MAX {
        if !is_open || leader_state.now().since(started_at) >= TURN_DURATION_MAX {
            break;
        }
        is_open = match inbound.message().now_or_never() {
            Some(Ok(Some(heartbeat))) => handle(heartbeat),
            Some(Ok(None) | Err(_)) => false,
            None => break,
        };
    }

    // Yield with the permit, so that the runtime polls its sockets and runs other tasks before the next batch.
    tokio::task::yield_now().await;
    is_open
}

/// Queues a response for the store. Returns whether the stream is still open; an error ends it.
fn send_response(
    leader_state: &LeaderState,
    outbound: &mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
    response: Result<RegionHeartbeatResponse, Status>,
) -> bool {
    let is_last = response.is_err();
    match outbound.try_send(response) {
        Ok(()) => {}
        Err(TrySendError::Full(_)) => {
            warn!(
                leader_state.logger,
                "dropping a heartbeat response because the store is not reading its stream"
            );
        }
        Err(TrySendError::Closed(_)) => return false,
    }
    !is_last
}

/// Records one heartbeat, and queues an instruction if the leader needs one. Returns a response only on rejection.
fn on_heartbeat(
    leader_state: &LeaderState,
    heartbeat: RegionHeartbeatRequest,
    stream_store: &watch::Sender<Option<StoreId>>,
) -> Option<Result<RegionHeartbeatResponse, Status>> {
    if let Err(status) = check_cluster_id(leader_state, heartbeat.header.as_ref()) {
        return Some(Err(status));
    }

    let target_peer = heartbeat.leader;
    let region = heartbeat.region.as_ref().map(|region| region.region_id());
    let result = leader_state.cluster().placement.region_heartbeat(heartbeat, leader_state.now());
    match &result {
        Ok(()) => {
            let store = target_peer.expect("an accepted heartbeat names its leader").store();
            let region = region.expect("an accepted heartbeat names its region");
            let mut cluster = leader_state.cluster();
            let needs_step = cluster.placement.needs_step(region, leader_state.now());
            if needs_step {
                cluster.placement.queue_step(region, store);
            }
            drop(cluster);

            stream_store.send_if_modified(|current| {
                let has_changed = current.replace(store) != Some(store);
                has_changed || needs_step
            });
            return None;
        }
        // Expected after every split and change of leader.
        Err(Error::StaleRegion(reason)) => {
            debug!(leader_state.logger, "heartbeat refused: {}", reason)
        }
        Err(error) => warn!(leader_state.logger, "heartbeat refused: {}", error),
    }

    let rejection = reply(leader_state, result, |header, _| RegionHeartbeatResponse {
        header,
        target_peer,
        ..RegionHeartbeatResponse::default()
    });
    Some(rejection.map(tonic::Response::into_inner))
}

/// Sends instructions to the stream's store, after heartbeats and after decisions. Instructions that do not fit in the
/// outbound queue are sent later.
async fn push_instructions(
    leader_state: Arc<LeaderState>,
    mut stream_store: watch::Receiver<Option<StoreId>>,
    outbound: mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
) {
    let mut instructions_ready = leader_state.instructions_ready.subscribe();
    loop {
        tokio::select! {
            result = stream_store.changed() => if result.is_err() { return },
            // This cannot fail, because `leader_state` owns the sender.
            _ = instructions_ready.changed() => {}
        }

        let Some(store) = *stream_store.borrow_and_update() else { continue };
        let regions =
            leader_state.cluster().placement.take_queued_steps(store, outbound.capacity());
        for region in regions {
            let Some(instruction) = next_step(&leader_state, region, store).await else { continue };
            if outbound.try_send(Ok(instruction)).is_err() {
                break;
            }
        }
    }
}

/// Returns the next instruction for the leader of `region` on this stream's store.
async fn next_step(
    leader_state: &Arc<LeaderState>,
    region: RegionId,
    stream_store: StoreId,
) -> Option<RegionHeartbeatResponse> {
    // The step may have become unnecessary; then avoid waiting for the write permit.
    if !leader_state.cluster().placement.needs_step(region, leader_state.now()) {
        return None;
    }

    match leader_state.next_step(region, stream_store).await {
        Ok(instruction) => instruction.map(|instruction| to_wire(leader_state, instruction)),
        Err(Error::NotLeader | Error::OutcomeUnknown) => None,
        Err(error) => {
            warn!(leader_state.logger, "cannot create an instruction: {}", error; "region" => region.get());
            None
        }
    }
}

/// Logs an instruction, and converts it to a heartbeat response.
fn to_wire(leader_state: &LeaderState, instruction: Instruction) -> RegionHeartbeatResponse {
    let Instruction { region_id, epoch, leader, command } = instruction;
    info!(leader_state.logger, "instructing a leader to {}", command; "region" => region_id.get(), "epoch" => %epoch,
        "leader" => %leader);

    let mut response = RegionHeartbeatResponse {
        header: header(leader_state),
        region_id: region_id.get(),
        region_epoch: Some(epoch),
        target_peer: Some(leader),
        ..RegionHeartbeatResponse::default()
    };
    match command {
        StepCommand::ChangePeer(change) => response.change_peer = Some(change),
        StepCommand::ChangePeerV2(changes) => {
            response.change_peer_v2 = Some(ChangePeerV2 { changes })
        }
        StepCommand::TransferLeader(transferee) => {
            response.transfer_leader =
                Some(TransferLeader { peer: Some(transferee), peers: Vec::new() });
        }
        StepCommand::Merge(target) => response.merge = Some(Merge { target: Some(target) }),
        StepCommand::Split { policy, keys } => {
            response.split_region = Some(SplitRegion { policy: policy.into(), keys });
        }
    }
    response
}
