//! Shares one gRPC stream between many callers, so that concurrent requests travel in one message.
//!
//! 1. A caller queues its request and waits for its own response.
//! 2. One task owns the stream. It packs the queued requests into a message, and hands out the responses.
//! 3. When the stream breaks, the requests in flight fail, and the next request opens a new stream.

use std::collections::BTreeMap;

use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use crate::transport::BoxFuture;
use crate::wire::describe_status;

/// Requests that wait for the task. Further callers wait for capacity.
const QUEUED_MAX: usize = 16_384;
/// A message takes no more requests once it has this many, or this many bytes.
const BATCH_REQUESTS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Messages that wait for the network.
const MESSAGES_MAX: usize = 2;

/// The messages of one kind of stream. Requests are numbered consecutively.
pub(super) trait StreamProtocol: Send + Sync + 'static {
    type Request: Send;
    type Response: Send;
    type Outgoing: Send;
    type Incoming: Send;

    /// Whether a message may be sent before the previous one has its response.
    const IS_PIPELINED: bool;

    fn open(&self, messages: ReceiverStream<Self::Outgoing>) -> OpenFuture<Self::Incoming>;

    fn size(request: &Self::Request) -> usize;

    fn pack(&self, first_id: u64, requests: Vec<Self::Request>) -> Self::Outgoing;

    /// Hands each response to its caller.
    fn unpack(message: Self::Incoming, callers: &mut BTreeMap<u64, ResponseSender<Self::Response>>);
}

pub(super) type OpenFuture<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// Receives one response. Sending fails if the caller has given up, which is no error.
pub(super) type ResponseSender<T> = oneshot::Sender<Result<T, Status>>;

type QueuedRequest<P> =
    (<P as StreamProtocol>::Request, ResponseSender<<P as StreamProtocol>::Response>);

pub(super) struct SharedStream<P: StreamProtocol>(mpsc::Sender<QueuedRequest<P>>);

impl<P: StreamProtocol> SharedStream<P> {
    /// Starts the task, which ends when this is dropped.
    pub(super) fn new(protocol: P) -> SharedStream<P> {
        let (sender, queue) = mpsc::channel(QUEUED_MAX);
        let task = StreamTask {
            protocol,
            queue,
            next_request: None,
            callers: BTreeMap::new(),
            next_id: 1,
        };
        tokio::spawn(task.run());
        SharedStream(sender)
    }

    pub(super) async fn send(&self, request: P::Request) -> Result<P::Response, Status> {
        let (caller, response) = oneshot::channel();
        self.0.send((request, caller)).await.map_err(|_| closed_status())?;
        response.await.map_err(|_| closed_status())?
    }
}

struct StreamTask<P: StreamProtocol> {
    protocol: P,
    queue: mpsc::Receiver<QueuedRequest<P>>,
    /// Taken from the queue and not sent yet.
    next_request: Option<QueuedRequest<P>>,
    /// The callers of the requests in flight.
    callers: BTreeMap<u64, ResponseSender<P::Response>>,
    next_id: u64,
}

impl<P: StreamProtocol> StreamTask<P> {
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            // Otherwise the requests for a dead machine would pile up: each would wait for a connection in turn.
            if first.1.is_closed() {
                continue;
            }
            self.next_request = Some(first);
            let Err(mut status) = self.serve_stream().await else { return };
            // Such a status would promise that nothing was executed, but it is about one message among many.
            if status.code() != Code::Unavailable {
                status = Status::unknown(describe_status(&status));
            }
            let held = self.next_request.take().map(|(_, caller)| caller);
            for caller in std::mem::take(&mut self.callers).into_values().chain(held) {
                let _ = caller.send(Err(status.clone()));
            }
        }
    }

    async fn serve_stream(&mut self) -> Result<(), Status> {
        let (outgoing, messages) = mpsc::channel(MESSAGES_MAX);
        let mut opening = self.protocol.open(ReceiverStream::new(messages));
        let mut incoming = None;
        loop {
            let may_send =
                self.next_request.is_some() && (P::IS_PIPELINED || self.callers.is_empty());
            // A server may send its headers only with its first response, so sending does not wait for them.
            tokio::select! {
                opened = &mut opening, if incoming.is_none() => incoming = Some(opened?.into_inner()),
                message = next_message(&mut incoming) => P::unpack(message?, &mut self.callers),
                queued = self.queue.recv(), if self.next_request.is_none() => match queued {
                    Some(queued) => self.next_request = Some(queued),
                    None => return Ok(()),
                },
                // If the stream is closed, one of the first two branches learns why.
                Ok(capacity) = outgoing.reserve(), if may_send => capacity.send(self.pack()),
            }
        }
    }

    fn pack(&mut self) -> P::Outgoing {
        let first_id = self.next_id;
        let mut requests = Vec::new();
        let mut bytes = 0;
        while requests.len() < BATCH_REQUESTS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some((request, caller)) =
                self.next_request.take().or_else(|| self.queue.try_recv().ok())
        {
            bytes += P::size(&request);
            requests.push(request);
            self.callers.insert(self.next_id, caller);
            self.next_id += 1;
        }
        self.protocol.pack(first_id, requests)
    }
}

async fn next_message<T>(incoming: &mut Option<Streaming<T>>) -> Result<T, Status> {
    let Some(incoming) = incoming else { return std::future::pending().await };
    incoming.message().await?.ok_or_else(closed_status)
}

fn closed_status() -> Status {
    Status::unknown("the stream was closed")
}
