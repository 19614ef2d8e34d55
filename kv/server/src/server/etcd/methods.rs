//! Dispatches a call to the code for its method of etcd's API.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use skerry_etcd::concurrency::ConcurrencyService;
use skerry_etcd::{Error, Etcd, Request, Response, Result};
use skerry_net::admission::{ReceivedMessage, RequestReader};
use skerry_net::calls::{self, Cost, EtcdKind};
use skerry_proto::etcdserverpb::{HashResponse, RangeRequest, RangeStreamResponse};
use skerry_proto::method::EtcdMethod;
use tonic::Code;
use tonic::body::Body;

use super::call::{EtcdCall, UNEXPECTED_RESPONSE, unsupported_method};
use super::large_response::into_stream_chunk;
use super::messages::{MessageStream, decode, single_message, unary_request};
use super::{STOPPED, from_status, memory, to_status};
use crate::server::encoding::Encoding;

/// A message may exceed the limit of a request by this much before gRPC itself refuses it, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// How often a call that requires a leader checks whether one has been elected.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How many keep-alive requests of one stream are processed concurrently.
const KEEP_ALIVES_MAX: usize = 64;
/// The memory reserved for each keep-alive request in progress.
const KEEP_ALIVE_BYTES: usize = 4 << 10;

impl EtcdCall {
    /// Serves a call that has arrived over gRPC, from a client or from a relaying store.
    pub(super) async fn serve_grpc(
        self,
        method: Option<EtcdMethod>,
        head: &Parts,
        body: Body,
    ) -> Result<axum::http::Response<Body>> {
        let method = method.ok_or_else(|| unsupported_method(head.uri.path()))?;
        let reader = self.request_reader(method, &head.headers, body);
        let into_bytes = |result: tonic::Result<ReceivedMessage>| {
            result.map(|message| message.bytes).map_err(from_status)
        };
        let requests = if reader.is_stream() {
            reader.into_stream().map(into_bytes).boxed()
        } else {
            reader.read_unary().map(into_bytes).into_stream().boxed()
        };

        let responses = self.serve(method, requests).await?;
        Ok(Encoding::PLAIN.response(responses.map_err(to_status)))
    }

    /// Returns a reader for the request messages in `body`, which enforces etcd's size limit.
    pub(super) fn request_reader(
        &self,
        method: EtcdMethod,
        headers: &HeaderMap,
        body: Body,
    ) -> RequestReader {
        let shape = method.descriptor().shape;
        let bytes_max = self.service.host.config.request_bytes_max + GRPC_OVERHEAD_BYTES;
        RequestReader::new(&self.admitted, shape, headers, body).with_etcd_size_limit(bytes_max)
    }

    /// Serves `method`, and records the call in the metrics.
    pub(super) async fn serve(
        self,
        method: EtcdMethod,
        requests: MessageStream,
    ) -> Result<MessageStream> {
        let kind = calls::etcd_call(method).kind;
        let activity = &self.session.activity;
        let runtime = &self.service.host.runtime;
        let started_at = runtime.now();

        let serving = pin!(async {
            if self.requires_leader && self.service.is_leaderless(self.tenant) {
                Box::pin(self.wait_for_leader()).await?;
            }
            match kind {
                EtcdKind::Unary => self.serve_unary(method, unary_request(requests).await?).await,
                // Boxed, so that the futures of unary calls need no space for it.
                _ => Box::pin(self.open_stream(method, requests)).await,
            }
        });
        let responses = self.admitted.time_slices().run(serving).await;

        let code = responses.as_ref().map_or_else(|error| error.code, |_| Code::Ok as i32);
        activity.record_call(code);
        self.service.metrics.record_rpc(
            method.descriptor().name,
            &code.to_string(),
            runtime.now().saturating_sub(started_at),
        );

        match responses {
            responses if self.session.is_relayed => responses,
            Ok(responses) if kind != EtcdKind::Unary => {
                Ok(activity.metrics.clone().track_stream(method, responses))
            }
            responses => {
                activity.metrics.record_end(method, code);
                responses
            }
        }
    }

    /// Waits briefly for a leader. The balancer may transfer leadership at any time, and the short gap without a leader
    /// must not fail a call.
    async fn wait_for_leader(&self) -> Result<()> {
        let elected = async {
            while self.service.is_leaderless(self.tenant) {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        // The wait is meant to cover a leader transfer, not an election.
        let timeout = self.service.host.config.election_timeout / 2;
        tokio::time::timeout(timeout, elected).await.or(Err(Error::NO_LEADER))
    }

    /// Starts a streaming or long-waiting call, locally or through a relay. Its responses end with an error if the
    /// tenant is deleted, the store stops, or a required leader is lost.
    async fn open_stream(
        &self,
        method: EtcdMethod,
        requests: MessageStream,
    ) -> Result<MessageStream> {
        // Subscribe before checking the current state, because the subscription sees only later changes.
        let end = Box::pin(
            self.session
                .activity
                .wait_for_stream_end(self.requires_leader, method == EtcdMethod::Watch),
        );
        self.service.tenant_record(self.tenant)?;
        if *self.service.stopping.borrow() {
            return Err(STOPPED);
        }

        let row = calls::etcd_call(method);
        if row.cost == Cost::Watch {
            self.admitted.mark_as_watch();
        }
        let relay =
            if row.kind == EtcdKind::NeedsReplica { self.relay(method).await? } else { None };
        let responses = match relay {
            Some(relay) => relay.serve(requests),
            None => self.clone().serve_stream(method, requests)?,
        };

        // The end signal is polled first, so that a busy stream cannot delay it.
        let mut state = Some((end, responses));
        Ok(Box::pin(stream::poll_fn(move |context| {
            let Some((end, responses)) = &mut state else { return Poll::Ready(None) };
            let Poll::Ready(error) = end.poll_unpin(context) else {
                return responses.poll_next_unpin(context);
            };
            state = None;
            Poll::Ready(Some(Err(error)))
        })))
    }

    /// Serves a method of the kind [`EtcdKind::Unary`].
    async fn serve_unary(&self, method: EtcdMethod, request: Bytes) -> Result<MessageStream> {
        // Decode a clone, so that `request` keeps its memory reserved while the command runs.
        let bytes = request.clone();
        let command = match method {
            EtcdMethod::Range => Request::Range(decode(bytes)?),
            EtcdMethod::Put => Request::Put(decode(bytes)?),
            EtcdMethod::DeleteRange => Request::DeleteRange(decode(bytes)?),
            EtcdMethod::Txn => Request::Txn(decode(bytes)?),
            EtcdMethod::Compact => Request::Compact(decode(bytes)?),
            EtcdMethod::LeaseGrant => Request::LeaseGrant(decode(bytes)?),
            EtcdMethod::LeaseRevoke => Request::LeaseRevoke(decode(bytes)?),
            EtcdMethod::LeaseTimeToLive => Request::LeaseTimeToLive(decode(bytes)?),
            EtcdMethod::LeaseLeases => Request::LeaseLeases(decode(bytes)?),
            EtcdMethod::Alarm => Request::Alarm(decode(bytes)?),
            EtcdMethod::Status => Request::Status(decode(bytes)?),
            EtcdMethod::Defragment => Request::Defragment(decode(bytes)?),
            EtcdMethod::HashKv => Request::HashKv(decode(bytes)?),
            // Boxed, so that the futures of the frequent calls need no space for it.
            _ => return Box::pin(self.serve_rare_unary(method, bytes)).await.map(single_message),
        };

        // These commands may cover any number of keys.
        if matches!(
            command,
            Request::Range(_) | Request::Txn(_) | Request::DeleteRange(_) | Request::HashKv(_)
        ) {
            return self.serve_any_size(method, &request, command).await;
        }
        if matches!(&command, Request::LeaseTimeToLive(lease) if lease.keys) {
            let result = self.serve_any_size(method, &request, command).await;
            return result.map_err(|error| self.explain_timeout(error));
        }

        let (response, memory) = self.execute(command).await?;
        Ok(single_message(self.encode_response(&response, memory)))
    }

    /// Serves the unary methods that have no [`Request`] variant of their own.
    async fn serve_rare_unary(&self, method: EtcdMethod, request: Bytes) -> Result<Bytes> {
        Ok(match method {
            EtcdMethod::MemberList => {
                let response = self.member_list(decode(request)?).await?;
                self.reserve_and_encode(&response).await
            }
            EtcdMethod::MoveLeader => {
                let response = self.move_leader(decode(request)?).await?;
                self.reserve_and_encode(&response).await
            }
            EtcdMethod::Hash => {
                let (response, _) = self.execute(Request::HashKv(Default::default())).await?;
                let Response::HashKv(hash_kv) = response else { return Err(UNEXPECTED_RESPONSE) };
                let response = HashResponse { header: hash_kv.header, hash: hash_kv.hash };
                self.reserve_and_encode(&response).await
            }
            _ => self.serve_auth(method, request).await?,
        })
    }

    /// Serves a streaming or long-waiting method on this store. No request is read until the responses are polled,
    /// because a relaying store sends none until the call is accepted.
    fn serve_stream(self, method: EtcdMethod, requests: MessageStream) -> Result<MessageStream> {
        Ok(match method {
            EtcdMethod::RangeStream => self.range_stream(requests).try_flatten_stream().boxed(),
            EtcdMethod::LeaseKeepAlive => self.keep_alive(requests),
            EtcdMethod::Watch => self.watch(requests),
            EtcdMethod::Snapshot => self.snapshot(requests).try_flatten_stream().boxed(),
            EtcdMethod::Lock => self.serve_concurrency_method(requests, ConcurrencyService::lock),
            EtcdMethod::Unlock => {
                self.serve_concurrency_method(requests, ConcurrencyService::unlock)
            }
            EtcdMethod::Campaign => {
                self.serve_concurrency_method(requests, ConcurrencyService::campaign)
            }
            EtcdMethod::Proclaim => {
                self.serve_concurrency_method(requests, ConcurrencyService::proclaim)
            }
            EtcdMethod::Leader => {
                self.serve_concurrency_method(requests, ConcurrencyService::leader)
            }
            EtcdMethod::Resign => {
                self.serve_concurrency_method(requests, ConcurrencyService::resign)
            }
            EtcdMethod::Observe => self.observe(requests),
            _ => return Err(unsupported_method(method.descriptor().path)),
        })
    }

    /// Serves RangeStream, which returns a range as a sequence of messages.
    async fn range_stream(self, requests: MessageStream) -> Result<MessageStream> {
        let request = unary_request(requests).await?;
        let range = decode(request.clone())?;
        if Etcd::is_single_chunk(&range) {
            let command = Request::Range(range);
            let response = self.serve_any_size(EtcdMethod::Range, &request, command).await?;
            return into_stream_chunk(response).await;
        }

        let mut chunks = self.clone().range_chunks(range);

        // The first chunk counts the whole range, which may take longer than a forwarded command can.
        let first = chunks.next().await;
        if first == Some(Err(Error::TOO_MANY_KEYS))
            && let Some(relay) = self.relay(EtcdMethod::RangeStream).await?
        {
            return Ok(relay.serve(single_message(request)));
        }
        Ok(stream::iter(first).chain(chunks).boxed())
    }

    /// Reads a range chunk by chunk, and encodes each chunk as one message.
    fn range_chunks(self, request: RangeRequest) -> MessageStream {
        let account = self.service.response_account(self.admitted.holder());
        let allowance = memory::allowance(&account);
        let chunks = self.service.etcd.clone().range_stream(
            self.tenant,
            &self.credentials,
            request,
            move || allowance.clone(),
        );

        Box::pin(stream::try_unfold(
            (self, chunks, account),
            |(call, mut chunks, account)| async move {
                // Reading a chunk cannot be retried, so reserve for the worst case first:
                // its last key-value pair may be as large as a request.
                let config = call.service.host.config;
                account.reserve(2 * config.batch_bytes + config.request_bytes_max).await;

                let Some(chunk) = chunks.try_next().await? else { return Ok(None) };
                let response = RangeStreamResponse { range_response: Some(chunk) };
                let bytes = call.encode(&response, account.take_reservation());
                Ok(Some((bytes, (call, chunks, account))))
            },
        ))
    }

    /// Serves LeaseKeepAlive. Leases are renewed concurrently, and the responses keep the order of the requests.
    fn keep_alive(self, requests: MessageStream) -> MessageStream {
        self.admitted.mark_as_keep_alive();
        let etcd = self.service.etcd.clone();
        let mut revoked =
            etcd.wait_for_revocation(self.tenant, self.credentials.clone()).boxed().fuse();

        let admitted = self.admitted.clone();
        let requests = requests.and_then(move |request| {
            let memory = admitted.response_memory();
            async { Ok((decode(request)?, memory.resize(KEEP_ALIVE_BYTES).await)) }
        });

        let renewals = requests.map_ok(move |(request, memory)| {
            self.session.logins.renew_token(&self.credentials.token);
            let call = self.clone();
            // Boxed, because even an idle stream would otherwise hold the space for one such future.
            Box::pin(async move {
                let (response, _) = call.execute(Request::LeaseKeepAlive(request)).await?;
                let bytes = call.encode_response(&response, call.admitted.response_memory());
                Ok(call.admitted.track_outgoing(bytes, memory))
            })
        });

        let mut responses = renewals.try_buffered(KEEP_ALIVES_MAX).boxed();
        Box::pin(stream::poll_fn(move |context| match responses.poll_next_unpin(context) {
            Poll::Pending => revoked.poll_unpin(context).map(|error| Some(Err(error))),
            response => response,
        }))
    }
}
