//! Streaming RPCs: request-response streams (Tso, QueryRegion) and region heartbeats.
//! Used by `relay.rs` and `placement.rs`.
//!
//! A store has one heartbeat stream for all the regions it leads. The scheduler sends four things on it: rejections of
//! heartbeats, instructions in response to heartbeats, pushed instructions, and keep-alives.
//!
//! An instruction may need a disk write first. A separate task waits for that, so that a slow scheduler disk does not
//! delay heartbeats.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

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

/// The answers to a batch of requests, in their order; after an error there are no more.
type BatchFuture<A> = Pin<Box<dyn Future<Output = Vec<Result<A, Status>>> + Send>>;

/// Answers each request of a stream, in order. Creating it does not wait, so the client gets the response headers
/// before its first request.
///
/// It answers all requests that have arrived before reading more, so a client that does not read gets backpressure.
pub(super) struct ResponseStream<Q, A> {
    /// `None` after the client's last request, or after an error.
    inbound: Option<Streaming<Q>>,
    /// Why `inbound` has ended, if its client has exceeded a limit.
    refusal: Option<Status>,
    /// The most requests that are served as one batch.
    batch_size_max: usize,
    handler: Box<dyn Fn(Vec<Q>) -> BatchFuture<A> + Send>,
    in_flight: Option<BatchFuture<A>>,
    ready: VecDeque<Result<A, Status>>,
    stop: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<Q, A> ResponseStream<Q, A> {
    /// Answers the requests of `inbound` by `handler`, until the server stops.
    pub(super) fn new(
        mut stop: watch::Receiver<bool>,
        inbound: Streaming<Q>,
        batch_size_max: usize,
        work: impl Fn(Vec<Q>) -> BatchFuture<A> + Send + 'static,
    ) -> ResponseStream<Q, A> {
        ResponseStream {
            inbound: Some(inbound),
            refusal: None,
            batch_size_max,
            handler: Box::new(work),
            in_flight: None,
            ready: VecDeque::new(),
            stop: Box::pin(async move {
                let _ = stop.wait_for(|stop| *stop).await;
            }),
        }
    }

    /// Takes the requests that have arrived. Empty at the end of the stream.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Vec<Q>> {
        let mut gathered = Vec::new();
        while let Some(inbound) = &mut self.inbound {
            match Pin::new(inbound).poll_next(context) {
                Poll::Ready(Some(Ok(request))) => gathered.push(request),
                Poll::Ready(Some(Err(status)))
                    if matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted) =>
                {
                    (self.inbound, self.refusal) = (None, Some(status));
                }
                // Treat a broken stream as ended.
                Poll::Ready(Some(Err(_)) | None) => self.inbound = None,
                Poll::Pending if gathered.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
            if gathered.len() == self.batch_size_max {
                break;
            }
        }
        Poll::Ready(gathered)
    }

    fn end(&mut self, with: Status) -> Poll<Option<Result<A, Status>>> {
        self.inbound = None;
        self.in_flight = None;
        self.ready.clear();
        Poll::Ready(Some(Err(with)))
    }
}

impl<Q, A: Unpin> Stream for ResponseStream<Q, A> {
    type Item = Result<A, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            match this.ready.pop_front() {
                Some(Ok(answer)) => return Poll::Ready(Some(Ok(answer))),
                Some(Err(status)) => return this.end(status),
                None if this.inbound.is_none() && this.in_flight.is_none() => {
                    return Poll::Ready(this.refusal.take().map(Err));
                }
                None => {}
            }
            if this.stop.as_mut().poll(context).is_ready() {
                return this.end(stopping_status());
            }
            if let Some(working) = &mut this.in_flight {
                this.ready.extend(ready!(working.as_mut().poll(context)));
                this.in_flight = None;
                continue;
            }
            let gathered = ready!(this.poll_batch(context));
            if !gathered.is_empty() {
                this.in_flight = Some((this.handler)(gathered));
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
        let count = |change| {
            store.into_iter().for_each(|id| leader_state.cluster().adjust_stream_count(id, change))
        };
        count(1);
        read_heartbeats(Arc::clone(&leader_state), inbound, sender).await;
        count(-1);
    });
    ReceiverStream::new(receiver)
}

/// An event that may produce a response on a heartbeat stream.
enum StreamEvent {
    Heartbeat(Box<RegionHeartbeatRequest>),
    KeepAlive,
    Stop,
}

async fn read_heartbeats(
    leader_state: Arc<LeaderState>,
    mut inbound: Streaming<RegionHeartbeatRequest>,
    outbound: mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
) {
    let mut stop = leader_state.stop.subscribe();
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
            report = inbound.message() => match report {
                Ok(Some(report)) => StreamEvent::Heartbeat(Box::new(report)),
                Ok(None) | Err(_) => return,
            },
            _ = keep_alive.tick() => StreamEvent::KeepAlive,
            _ = stop.wait_for(|stop| *stop) => StreamEvent::Stop,
            () = outbound.closed() => return,
        };
        let answer = match event {
            StreamEvent::Heartbeat(report) => on_heartbeat(&leader_state, *report, &stream_store),
            StreamEvent::KeepAlive => Some(Ok(RegionHeartbeatResponse {
                header: header(&leader_state),
                ..RegionHeartbeatResponse::default()
            })),
            StreamEvent::Stop => Some(Err(stopping_status())),
        };
        let Some(answer) = answer else { continue };
        let last = answer.is_err();
        match outbound.try_send(answer) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                warn!(
                    leader_state.logger,
                    "a store does not read its heartbeat answers; one is dropped"
                );
            }
            Err(TrySendError::Closed(_)) => return,
        }
        if last {
            return;
        }
    }
}

/// Records one heartbeat, and queues an instruction if the leader needs one. Returns a response only on rejection.
fn on_heartbeat(
    leader_state: &LeaderState,
    report: RegionHeartbeatRequest,
    stream_store: &watch::Sender<Option<StoreId>>,
) -> Option<Result<RegionHeartbeatResponse, Status>> {
    if let Err(status) = check_cluster_id(leader_state, report.header.as_ref()) {
        return Some(Err(status));
    }
    let target_peer = report.leader;
    let region = report.region.as_ref().map(|region| region.region_id());
    let result = leader_state.cluster().region_heartbeat(report, leader_state.now());
    match &result {
        Ok(()) => {
            let store = target_peer.expect("none is accepted without").store();
            let region = region.expect("none is accepted without");
            let mut cluster = leader_state.cluster();
            let wants_step = cluster.needs_step(region, leader_state.now());
            if wants_step {
                cluster.queue_step(region, store);
            }
            drop(cluster);
            stream_store
                .send_if_modified(|known| known.replace(store) != Some(store) || wants_step);
            return None;
        }
        // Expected after every split and change of leader.
        Err(Error::StaleRegion(reason)) => {
            debug!(leader_state.logger, "heartbeat refused: {}", reason)
        }
        Err(error) => warn!(leader_state.logger, "heartbeat refused: {}", error),
    }
    let refusal = reply(leader_state, result, |header, _| RegionHeartbeatResponse {
        header,
        target_peer,
        ..RegionHeartbeatResponse::default()
    });
    Some(refusal.map(tonic::Response::into_inner))
}

/// Sends instructions to the stream's store, after heartbeats and after decisions. Those that do not fit in the
/// outbound queue are sent later.
async fn push_instructions(
    leader_state: Arc<LeaderState>,
    mut stream_store: watch::Receiver<Option<StoreId>>,
    outbound: mpsc::Sender<Result<RegionHeartbeatResponse, Status>>,
) {
    let mut news = leader_state.instructions_ready.subscribe();
    loop {
        tokio::select! {
            reported = stream_store.changed() => if reported.is_err() { return },
            // Its sender lives in `leader_state`.
            _ = news.changed() => {}
        }
        let Some(store) = *stream_store.borrow_and_update() else { continue };
        let regions = leader_state.cluster().take_queued_steps(store, outbound.capacity());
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
    if !leader_state.cluster().needs_step(region, leader_state.now()) {
        return None;
    }
    match leader_state.next_step(region, stream_store).await {
        Ok(instruction) => instruction.map(|instruction| to_wire(leader_state, instruction)),
        Err(Error::NotLeader | Error::OutcomeUnknown) => None,
        Err(error) => {
            warn!(leader_state.logger, "a region gets no instruction: {}", error; "region" => region.get());
            None
        }
    }
}

fn to_wire(leader_state: &LeaderState, instruction: Instruction) -> RegionHeartbeatResponse {
    let Instruction { region_id, epoch, leader, command } = instruction;
    info!(leader_state.logger, "a leader is told to {}", command; "region" => region_id.get(), "epoch" => %epoch,
        "leader" => %leader);
    let mut answer = RegionHeartbeatResponse {
        header: header(leader_state),
        region_id: region_id.get(),
        region_epoch: Some(epoch),
        target_peer: Some(leader),
        ..RegionHeartbeatResponse::default()
    };
    match command {
        StepCommand::ChangePeer(change) => answer.change_peer = Some(change),
        StepCommand::ChangePeerV2(changes) => {
            answer.change_peer_v2 = Some(ChangePeerV2 { changes })
        }
        StepCommand::TransferLeader(heir) => {
            answer.transfer_leader = Some(TransferLeader { peer: Some(heir), peers: Vec::new() });
        }
        StepCommand::Merge(target) => answer.merge = Some(Merge { target: Some(target) }),
        StepCommand::Split { policy, keys } => {
            answer.split_region = Some(SplitRegion { policy: policy.into(), keys });
        }
    }
    answer
}
