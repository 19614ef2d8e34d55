//! Forwards commands to the store that leads their tenant. This is the server's implementation of [`Cluster`].
//!
//! 1. Memory for the reply is reserved before the command is sent, because a write cannot be undone. If the reply
//!    would exceed the reservation, the leader does nothing, and the command is sent again with a larger one.
//! 2. Small commands of all tenants share one stream to each store, and are batched into frames. A large command or
//!    reply gets its own stream on another connection, so that it does not delay small ones.
//! 3. A command stops waiting for its reply when the stream breaks, or soon after a new leader is known.
//!
//! **Invariant.** The result is [`Error::REFUSED`] only if the leader has certainly not begun the command. Checked by
//! `a_write_to_a_paused_leader_has_an_unknown_outcome_and_is_not_repeated`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use prost::Message as _;
use skerry_etcd::host::{Cluster, MemoryAllowance};
use skerry_etcd::{Credentials, Error, Request, Response, Result, TenantId};
use skerry_net::admission::UNACCOUNTED_BYTES_MAX;
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{Command, ForwardRequest, ForwardResponse, Reply, Tenant};
use skerry_proto::types::StoreId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::leaders::LeaderCache;
use super::stores::StoreClients;
use super::{STOPPED, from_status};
use crate::scheduler_client::etcd::EtcdTenants;

/// The largest command, and the largest reply, on the stream that all tenants share.
const SHARED_BYTES_MAX: usize = 32 << 10;
/// How many commands can be queued for a stream. Further commands wait for capacity, and count as not sent.
const QUEUE_LENGTH: usize = 256;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A stream that is open or being opened. It resolves to `None` if opening has failed.
type StreamFuture = Shared<BoxFuture<'static, Option<Arc<ForwardStream>>>>;

/// Which commands a stream carries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    /// The small commands of all tenants.
    Shared,
    /// One command that is large, or has a large reply.
    Dedicated,
}

/// Sends the commands that this store cannot execute itself to their leaders.
pub(super) struct CommandForwarder {
    tenants: Arc<EtcdTenants>,
    leaders: Arc<LeaderCache>,
    reply_bytes_max: usize,
    shared_streams: Mutex<BTreeMap<StoreId, StreamFuture>>,
}

impl Cluster for CommandForwarder {
    fn is_replaced(&self) -> bool {
        self.tenants.is_cluster_replaced()
    }

    fn tenant(&self, tenant: TenantId) -> Option<Arc<Tenant>> {
        self.tenants.get(tenant)
    }

    fn forward(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>> {
        let credentials = credentials.clone();
        Box::pin(async move {
            let mut reply_bytes = expected_reply_bytes(&request);
            let command = Bytes::from(Command { request: Some(request) }.encode_to_vec());

            // If the allowance refuses, the caller waits for memory and retries.
            while allowance(reply_bytes) {
                match self.attempt(tenant, &credentials, command.clone(), reply_bytes).await {
                    Err(error)
                        if error == Error::RESPONSE_TOO_LARGE
                            && reply_bytes < self.reply_bytes_max =>
                    {
                        // Grow fast, because each attempt runs the command again.
                        reply_bytes = (8 * reply_bytes).min(self.reply_bytes_max);
                    }
                    reply => {
                        return Reply::decode(reply?)
                            .ok()
                            .and_then(|reply| reply.response)
                            .ok_or(Error::TIMEOUT);
                    }
                }
            }
            Err(Error::RESPONSE_TOO_LARGE)
        })
    }
}

/// Returns the memory to reserve for the reply in the first attempt.
fn expected_reply_bytes(request: &Request) -> usize {
    match request {
        Request::Put(put) if !put.prev_kv => UNACCOUNTED_BYTES_MAX,
        Request::LeaseKeepAlive(_) => UNACCOUNTED_BYTES_MAX,
        _ => SHARED_BYTES_MAX,
    }
}

impl CommandForwarder {
    pub(super) fn new(
        tenants: Arc<EtcdTenants>,
        leaders: Arc<LeaderCache>,
        reply_bytes_max: usize,
    ) -> CommandForwarder {
        CommandForwarder { tenants, leaders, reply_bytes_max, shared_streams: Mutex::default() }
    }

    /// Sends the command once to the current leader, and returns the encoded reply of at most `reply_bytes`.
    async fn attempt(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        command: Bytes,
        reply_bytes: usize,
    ) -> Result<Bytes> {
        let leader = self.leaders.leader(tenant).await.ok_or(Error::REFUSED)?;
        let is_sent = AtomicBool::new(false);

        let exchange = async {
            let stream = if command.len().max(reply_bytes) <= SHARED_BYTES_MAX {
                self.shared_stream(leader).await
            } else {
                self.open(leader, StreamKind::Dedicated).await
            };
            let request = ForwardRequest {
                // `ForwardStream::call` assigns the id.
                id: 0,
                tenant_id: tenant.0,
                command,
                reply_bytes_max: reply_bytes as u64,
                credentials: Some(credentials.clone()),
            };
            stream.ok_or(Error::REFUSED)?.call(request, &is_sent).await
        };

        // A reply takes priority over a leader change, which leaves the outcome of a sent command unknown.
        let reply = tokio::select! {
            biased;
            reply = exchange => reply,
            () = self.leaders.wait_for_leader_change(tenant, leader) => {
                return Err(if is_sent.load(Relaxed) { Error::TIMEOUT } else { Error::REFUSED });
            }
        };

        if reply.as_ref().is_err_and(|error| [Error::REFUSED, Error::TIMEOUT].contains(error)) {
            self.leaders.invalidate(tenant);
        }
        reply
    }

    /// Returns the shared stream to `store`. Opens a new one if there is none, or if the previous one has failed.
    fn shared_stream(&self, store: StoreId) -> StreamFuture {
        let mut streams = self.shared_streams.lock();
        let is_usable = streams.get(&store).is_some_and(|opening| match opening.peek() {
            // The stream is still being opened.
            None => true,
            Some(None) => false,
            Some(Some(stream)) => stream.pending.lock().is_some(),
        });

        if !is_usable {
            streams.insert(store, self.open(store, StreamKind::Shared).shared());
        }
        streams[&store].clone()
    }

    /// Opens a stream within [`OPEN_TIMEOUT`]. A failure invalidates the store's cached address.
    fn open(
        &self,
        store: StoreId,
        kind: StreamKind,
    ) -> BoxFuture<'static, Option<Arc<ForwardStream>>> {
        let leaders = self.leaders.clone();
        Box::pin(async move {
            let opening = ForwardStream::open(&leaders.stores, store, kind);
            let stream = tokio::time::timeout(OPEN_TIMEOUT, opening).await.ok().flatten();
            if stream.is_none() {
                leaders.stores.invalidate(store);
            }
            stream.map(Arc::new)
        })
    }
}

/// The reply channels of the commands in flight, by command id. It is `None` once the stream has ended.
type PendingCommands = Mutex<Option<BTreeMap<u64, oneshot::Sender<Result<Bytes>>>>>;

/// A gRPC stream that carries commands to one store, and their replies back in any order.
struct ForwardStream {
    requests: mpsc::Sender<ForwardRequest>,
    pending: Arc<PendingCommands>,
    next_id: AtomicU64,
    /// The task that runs [`dispatch_responses`]. Dropping it closes the stream.
    _reader: JoinSet<()>,
}

impl ForwardStream {
    /// Returns once the store has accepted the stream, so a failure here has sent no command.
    async fn open(
        stores: &StoreClients,
        store: StoreId,
        kind: StreamKind,
    ) -> Option<ForwardStream> {
        let client = if kind == StreamKind::Shared {
            EtcdClient::new(stores.dial(store, |endpoint| endpoint).await?)
        } else {
            stores.client(store).await?
        };

        let (requests, queue) = mpsc::channel(QUEUE_LENGTH);
        let request = stores.request(store, ReceiverStream::new(queue));
        let responses = client.max_decoding_message_size(usize::MAX).forward(request).await.ok()?;

        let pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let mut reader = JoinSet::new();
        reader.spawn(dispatch_responses(responses.into_inner(), pending.clone()));
        Some(ForwardStream { requests, pending, next_id: AtomicU64::new(0), _reader: reader })
    }

    /// Sends a command and waits for its reply. Sets `is_sent` as soon as the command may reach the leader, so that a
    /// caller who cancels the wait knows whether a retry is safe.
    async fn call(&self, request: ForwardRequest, is_sent: &AtomicBool) -> Result<Bytes> {
        let permit = self.requests.reserve().await.or(Err(Error::REFUSED))?;
        let id = self.next_id.fetch_add(1, Relaxed);
        let (sender, reply) = oneshot::channel();
        self.pending.lock().as_mut().ok_or(Error::REFUSED)?.insert(id, sender);

        is_sent.store(true, Relaxed);
        permit.send(ForwardRequest { id, ..request });
        reply.await.unwrap_or(Err(Error::TIMEOUT))
    }
}

/// Passes each response to the command that waits for it. When the stream ends, fails all remaining commands.
async fn dispatch_responses(
    mut responses: Streaming<ForwardResponse>,
    pending: Arc<PendingCommands>,
) {
    let stream_error = loop {
        let ForwardResponse { id, code, message, reply } = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => break None,
            Err(status) => break Some(from_status(status)),
        };
        let result = if code == tonic::Code::Ok as i32 {
            Ok(reply)
        } else {
            Err(Error { code, message: message.into() })
        };
        if let Some(sender) = pending.lock().as_mut().and_then(|commands| commands.remove(&id)) {
            let _ = sender.send(result);
        }
    };

    // A stopping store responds to every command that it has begun before it sends `STOPPED`. The remaining commands
    // have therefore not run, and are safe to retry.
    let error = if stream_error == Some(STOPPED) { Error::REFUSED } else { Error::TIMEOUT };
    for (_, sender) in pending.lock().take().into_iter().flatten() {
        let _ = sender.send(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_waits_for_a_place_in_the_queue_is_not_sent() {
        let (requests, queue) = mpsc::channel(2);
        let pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let stream =
            ForwardStream { requests, pending, next_id: 0.into(), _reader: JoinSet::new() };
        let sent = [false; 3].map(AtomicBool::new);
        let mut calls =
            sent.each_ref().map(|is_sent| stream.call(ForwardRequest::default(), is_sent).boxed());
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(sent.each_ref().map(|is_sent| is_sent.load(Relaxed)), [true, true, false]);
        drop((queue, stream.pending.lock().take()));
        let errors = calls.map(|call| call.now_or_never().unwrap().unwrap_err());
        assert_eq!(errors, [Error::TIMEOUT, Error::TIMEOUT, Error::REFUSED]);
    }
}
