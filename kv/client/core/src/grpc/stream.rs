//! Shares one gRPC stream between many callers, so that concurrent requests travel in one message.
//!
//! 1. A caller queues its request and waits for its own response.
//! 2. One task owns the stream. It packs the queued requests into a message, and hands out the responses.
//! 3. When the stream breaks, the requests in flight fail, and the next request opens a new stream.

use std::collections::BTreeMap;

use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, ConnectError, Response, Status, Streaming};

use crate::transport::BoxFuture;
use crate::wire::describe_status;

/// How many requests may be queued for the task. Further callers wait for capacity.
const QUEUED_MAX: usize = 16_384;
/// A message takes no more requests once it has this many, or this many bytes.
const BATCH_REQUESTS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How many messages may be queued for the network.
const MESSAGES_MAX: usize = 2;

/// The messages of one kind of stream. Requests are numbered consecutively.
pub(super) trait StreamProtocol: Send + Sync + 'static {
    /// The request of one caller.
    type Request: Send;
    /// The response to one caller.
    type Response: Send;
    /// A message to the server, which carries several requests.
    type Outgoing: Send;
    /// A message from the server, which carries several responses.
    type Incoming: Send;

    /// Whether a message may be sent before the previous one has its response.
    const IS_PIPELINED: bool;

    /// Opens a stream that sends `messages`.
    fn open(&self, messages: ReceiverStream<Self::Outgoing>) -> OpenFuture<Self::Incoming>;

    /// Returns the number of bytes that a request adds to a message.
    fn size(request: &Self::Request) -> usize;

    /// Builds one message from requests whose ids count up from `first_id`.
    fn pack(&self, first_id: u64, requests: Vec<Self::Request>) -> Self::Outgoing;

    /// Hands each response to its caller.
    fn unpack(message: Self::Incoming, callers: &mut BTreeMap<u64, ResponseSender<Self::Response>>);
}

/// Resolves to the incoming half of a stream once the server has sent its headers.
pub(super) type OpenFuture<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// Delivers one response to its caller. Sending fails if the caller has given up, which is not an error.
pub(super) type ResponseSender<T> = oneshot::Sender<Result<T, Status>>;

type QueuedRequest<P> =
    (<P as StreamProtocol>::Request, ResponseSender<<P as StreamProtocol>::Response>);

/// The handle through which callers send requests over a stream.
pub(super) struct SharedStream<P: StreamProtocol> {
    queue: mpsc::Sender<QueuedRequest<P>>,
}

impl<P: StreamProtocol> SharedStream<P> {
    /// Starts the task that owns the stream. The task ends when the handle is dropped.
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
        SharedStream { queue: sender }
    }

    /// Queues a request and waits for its response.
    pub(super) async fn send(&self, request: P::Request) -> Result<P::Response, Status> {
        let (caller, response) = oneshot::channel();
        self.queue.send((request, caller)).await.map_err(|_| closed_status())?;
        response.await.map_err(|_| closed_status())?
    }
}

/// The task that owns the stream.
struct StreamTask<P: StreamProtocol> {
    protocol: P,
    queue: mpsc::Receiver<QueuedRequest<P>>,
    /// A request that was taken from the queue, but not sent yet.
    next_request: Option<QueuedRequest<P>>,
    /// The callers of the requests in flight, by request id.
    callers: BTreeMap<u64, ResponseSender<P::Response>>,
    next_id: u64,
}

impl<P: StreamProtocol> StreamTask<P> {
    /// Opens a stream whenever there is a request and no stream, until the handle is dropped.
    async fn run(mut self) {
        while let Some((request, caller)) = self.queue.recv().await {
            // Skip abandoned requests. Requests for a dead machine would pile up if each waited for a connection in
            // turn.
            if caller.is_closed() {
                continue;
            }

            self.next_request = Some((request, caller));
            let Err(mut status) = self.serve_stream().await else { return };

            // Other codes may promise that nothing was executed, but the status concerns only one message among many.
            if status.code() != Code::Unavailable {
                status = Status::unknown(describe_status(&status));
            }
            for caller in std::mem::take(&mut self.callers).into_values() {
                let _ = caller.send(Err(status.clone()));
            }

            // This request was never sent, so for its caller the connection has failed to open.
            if let Some((_, caller)) = self.next_request.take() {
                let error = ConnectError(describe_status(&status).into());
                let _ = caller.send(Err(Status::from_error(Box::new(error))));
            }
        }
    }

    /// Opens a stream and serves it. Returns an error when it breaks, and `Ok` when the handle is dropped.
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

    /// Moves as many queued requests as fit into one message, and registers their callers.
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

/// Waits for the server's next message. Never resolves if the stream is not open yet.
async fn next_message<T>(incoming: &mut Option<Streaming<T>>) -> Result<T, Status> {
    let Some(incoming) = incoming else { return std::future::pending().await };
    incoming.message().await?.ok_or_else(closed_status)
}

fn closed_status() -> Status {
    Status::unknown("the stream was closed")
}
