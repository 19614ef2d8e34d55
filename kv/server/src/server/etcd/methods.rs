//! The methods of etcd's API by their paths, and the refusals of those that are left out.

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
use skerry_proto::etcdserverpb::{
    AuthDisableResponse, AuthStatusResponse, HashResponse, RangeRequest, RangeStreamResponse,
};
use skerry_proto::shape::Shape;
use tonic::Code;
use tonic::body::Body;

use super::call::{
    EtcdCall, MessageStream, MethodKind, UNEXPECTED_RESPONSE, decode, single_message, unary_request,
};
use super::large_response::into_stream_chunk;
use super::watch::{OBSERVE_PATH, WATCH_PATH};
use super::{STOPPED, from_status, to_status};
use crate::server::encoding::Encoding;

/// A message may exceed the limit of a request by this much before gRPC itself refuses it, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// How often a call that requires a leader looks for one.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The keep-alives of one stream that are in progress at a time.
const KEEP_ALIVES_MAX: usize = 64;
/// The memory of one of them.
const KEEP_ALIVE_BYTES: usize = 4 << 10;

impl EtcdCall {
    pub(super) async fn serve_grpc(
        self,
        head: &Parts,
        body: Body,
    ) -> Result<axum::http::Response<Body>> {
        let path = head.uri.path();
        let requests = self.requests(path, &head.headers, body)?;
        let bare = |message: tonic::Result<ReceivedMessage>| {
            message.map(|it| it.bytes).map_err(from_status)
        };
        let requests = if requests.is_stream() {
            requests.into_stream().map(bare).boxed()
        } else {
            requests.read_unary().map(bare).into_stream().boxed()
        };
        Ok(Encoding::PLAIN.response(self.serve(path, requests).await?.map_err(to_status)))
    }

    pub(super) fn requests(
        &self,
        path: &str,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<RequestReader> {
        let shape = Shape::for_method(path).ok_or_else(|| unsupported_method(path))?;
        let bytes_max = self.service.host.config.request_bytes_max + GRPC_OVERHEAD_BYTES;
        Ok(RequestReader::new(&self.admitted, shape, headers, body).with_etcd_size_limit(bytes_max))
    }

    /// Serves the gRPC method at `path`, and counts the call.
    pub(super) async fn serve(self, path: &str, requests: MessageStream) -> Result<MessageStream> {
        let kind = MethodKind::from_path(path).ok_or_else(|| unsupported_method(path))?;
        let activity = &self.session.activity;
        let runtime = &self.service.host.runtime;
        let began = runtime.now();
        let serving = pin!(async {
            if self.requires_leader && self.service.is_leaderless(self.tenant) {
                Box::pin(self.wait_for_leader()).await?;
            }
            match kind {
                MethodKind::Unary => self.serve_unary(path, unary_request(requests).await?).await,
                // Boxed, so that the futures of unary calls need no space for it.
                _ => Box::pin(self.open_stream(kind, path, requests)).await,
            }
        });
        let responses = self.admitted.time_slices().run(serving).await;
        let code = responses.as_ref().map_or_else(|error| error.code, |_| 0);
        activity.record_call(code);
        let method = path.rsplit('/').next().unwrap_or_default();
        self.service.metrics.record_rpc(
            method,
            &code.to_string(),
            runtime.now().saturating_sub(began),
        );
        responses
    }

    /// The balancer moves leaders at any time. The moment without one must not fail a call.
    async fn wait_for_leader(&self) -> Result<()> {
        let elected = async {
            while self.service.is_leaderless(self.tenant) {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        let patience = self.service.host.config.election_timeout / 2;
        tokio::time::timeout(patience, elected).await.or(Err(Error::NO_LEADER))
    }

    async fn open_stream(
        &self,
        kind: MethodKind,
        path: &str,
        requests: MessageStream,
    ) -> Result<MessageStream> {
        let end = Box::pin(self.session.activity.wait_for_stream_end(self.requires_leader));
        // `wait_for_stream_end` sees only later changes.
        self.service.tenant_record(self.tenant)?;
        if *self.service.stopping.borrow() {
            return Err(STOPPED);
        }
        if [WATCH_PATH, OBSERVE_PATH].contains(&path) {
            self.admitted.mark_as_watch();
        }
        let relay = if kind == MethodKind::NeedsReplica { self.relay(path).await? } else { None };
        let responses = match relay {
            Some(relay) => relay.serve(requests),
            None => self.clone().serve_stream(path, requests)?,
        };
        let mut open = Some((end, responses));
        Ok(Box::pin(stream::poll_fn(move |task| {
            let Some((end, responses)) = &mut open else { return Poll::Ready(None) };
            let Poll::Ready(error) = end.poll_unpin(task) else {
                return responses.poll_next_unpin(task);
            };
            open = None;
            Poll::Ready(Some(Err(error)))
        })))
    }

    pub(super) async fn serve_unary(&self, path: &str, request: Bytes) -> Result<MessageStream> {
        // The clone keeps the request's memory reserved.
        let bytes = request.clone();
        let command = match path {
            "/etcdserverpb.KV/Range" => Request::Range(decode(bytes)?),
            "/etcdserverpb.KV/Put" => Request::Put(decode(bytes)?),
            "/etcdserverpb.KV/DeleteRange" => Request::DeleteRange(decode(bytes)?),
            "/etcdserverpb.KV/Txn" => Request::Txn(decode(bytes)?),
            "/etcdserverpb.KV/Compact" => Request::Compact(decode(bytes)?),
            "/etcdserverpb.Lease/LeaseGrant" => Request::LeaseGrant(decode(bytes)?),
            "/etcdserverpb.Lease/LeaseRevoke" => Request::LeaseRevoke(decode(bytes)?),
            "/etcdserverpb.Lease/LeaseTimeToLive" => Request::LeaseTimeToLive(decode(bytes)?),
            "/etcdserverpb.Lease/LeaseLeases" => Request::LeaseLeases(decode(bytes)?),
            "/etcdserverpb.Maintenance/Alarm" => Request::Alarm(decode(bytes)?),
            "/etcdserverpb.Maintenance/Status" => Request::Status(decode(bytes)?),
            "/etcdserverpb.Maintenance/Defragment" => Request::Defragment(decode(bytes)?),
            "/etcdserverpb.Maintenance/HashKV" => Request::HashKv(decode(bytes)?),
            // Boxed, so that the futures of the frequent calls need no space for it.
            _ => return Box::pin(self.serve_rare_unary(path, bytes)).await.map(single_message),
        };
        if matches!(
            command,
            Request::Range(_) | Request::Txn(_) | Request::DeleteRange(_) | Request::HashKv(_)
        ) {
            return self.serve_any_size(path, &request, command).await;
        }
        if matches!(&command, Request::LeaseTimeToLive(lease) if lease.keys) {
            let served = self.serve_any_size(path, &request, command).await;
            return served.map_err(|error| self.explain_timeout(error));
        }
        let (response, memory) = self.execute(command).await?;
        Ok(single_message(self.encode_response(&response, memory)))
    }

    async fn serve_rare_unary(&self, path: &str, request: Bytes) -> Result<Bytes> {
        Ok(match path {
            "/etcdserverpb.Cluster/MemberList" => {
                self.reserve_and_encode(&self.member_list(decode(request)?).await?).await
            }
            "/etcdserverpb.Maintenance/MoveLeader" => {
                self.reserve_and_encode(&self.move_leader(decode(request)?).await?).await
            }
            "/etcdserverpb.Maintenance/Hash" => {
                let hashed = self.execute(Request::HashKv(Default::default())).await?.0;
                let Response::HashKv(hashed) = hashed else { return Err(UNEXPECTED_RESPONSE) };
                self.reserve_and_encode(&HashResponse { header: hashed.header, hash: hashed.hash })
                    .await
            }
            "/etcdserverpb.Auth/AuthDisable" => {
                self.reserve_and_encode(&AuthDisableResponse { header: self.header().await? }).await
            }
            "/etcdserverpb.Auth/AuthStatus" => {
                let header = self.header().await?;
                self.reserve_and_encode(&AuthStatusResponse {
                    header,
                    enabled: false,
                    auth_revision: 1,
                })
                .await
            }
            _ => return Err(unsupported_method(path)),
        })
    }

    /// Reads no request before the responses are polled: a store that relays sends none until the call is accepted.
    pub(super) fn serve_stream(self, path: &str, requests: MessageStream) -> Result<MessageStream> {
        Ok(match path {
            "/etcdserverpb.KV/RangeStream" => {
                self.range_stream(requests).try_flatten_stream().boxed()
            }
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.keep_alive(requests),
            "/etcdserverpb.Watch/Watch" => self.watch(requests),
            "/v3lockpb.Lock/Lock" => {
                self.serve_concurrency_method(requests, ConcurrencyService::lock)
            }
            "/v3lockpb.Lock/Unlock" => {
                self.serve_concurrency_method(requests, ConcurrencyService::unlock)
            }
            "/v3electionpb.Election/Campaign" => {
                self.serve_concurrency_method(requests, ConcurrencyService::campaign)
            }
            "/v3electionpb.Election/Proclaim" => {
                self.serve_concurrency_method(requests, ConcurrencyService::proclaim)
            }
            "/v3electionpb.Election/Leader" => {
                self.serve_concurrency_method(requests, ConcurrencyService::leader)
            }
            "/v3electionpb.Election/Resign" => {
                self.serve_concurrency_method(requests, ConcurrencyService::resign)
            }
            "/v3electionpb.Election/Observe" => self.observe(requests),
            _ => return Err(unsupported_method(path)),
        })
    }

    async fn range_stream(self, requests: MessageStream) -> Result<MessageStream> {
        let request = unary_request(requests).await?;
        let range = decode(request.clone())?;
        if Etcd::is_single_chunk(&range) {
            let command = Request::Range(range);
            let response = self.serve_any_size("/etcdserverpb.KV/Range", &request, command).await?;
            return into_stream_chunk(response).await;
        }
        let mut chunks = self.clone().range_chunks(range);

        // The first chunk counts the whole range, which may take longer than a forwarded command can.
        let first = chunks.next().await;
        if first == Some(Err(Error::TOO_MANY_KEYS))
            && let Some(relay) = self.relay("/etcdserverpb.KV/RangeStream").await?
        {
            return Ok(relay.serve(single_message(request)));
        }
        Ok(stream::iter(first).chain(chunks).boxed())
    }

    fn range_chunks(self, request: RangeRequest) -> MessageStream {
        let memory = self.service.response_memory(self.tenant);
        let allowance = memory.allowance();
        let chunks =
            self.service.etcd.clone().range_stream(self.tenant, request, move || allowance.clone());
        Box::pin(stream::try_unfold(
            (self, chunks, memory),
            |(call, mut chunks, memory)| async move {
                // A chunk is not read again, so it waits for its memory first. Its last key may be of the largest size.
                let config = call.service.host.config;
                memory.reserve(2 * config.batch_bytes + config.request_bytes_max).await;
                let Some(chunk) = chunks.try_next().await? else { return Ok(None) };
                let bytes = call
                    .encode(&RangeStreamResponse { range_response: Some(chunk) }, memory.take());
                Ok(Some((bytes, (call, chunks, memory))))
            },
        ))
    }

    fn keep_alive(self, requests: MessageStream) -> MessageStream {
        self.admitted.mark_as_keep_alive();
        let admitted = self.admitted.clone();
        let requests = requests.and_then(move |request| {
            let memory = admitted.response_memory();
            async { Ok((decode(request)?, memory.resize(KEEP_ALIVE_BYTES).await)) }
        });
        let renewals = requests.map_ok(move |(request, memory)| {
            let call = self.clone();
            // Boxed, because even an idle stream has the space for one.
            Box::pin(async move {
                let (response, _) = call.execute(Request::LeaseKeepAlive(request)).await?;
                let bytes = call.encode_response(&response, call.admitted.response_memory());
                Ok(call.admitted.track_outgoing(bytes, memory))
            })
        });
        renewals.try_buffered(KEEP_ALIVES_MAX).boxed()
    }
}

/// Returns the error for a method that is not served.
pub(super) fn unsupported_method(path: &str) -> Error {
    let sentence = match path.strip_prefix("/etcdserverpb.").and_then(|it| it.split_once('/')) {
        // A client with a password goes on without it, after exactly this error.
        Some(("Auth", "Authenticate")) => {
            return Error::new(
                Code::FailedPrecondition as i32,
                "etcdserver: authentication is not enabled",
            );
        }
        Some(("Auth", _)) => {
            "skerry: there are no users and roles; give each application a tenant and its certificate with \
             `skerry ctl etcd create`"
        }
        Some(("Cluster", _)) => {
            "skerry: the scheduler chooses the members; add a store with `skerry server`, or remove one with \
             `skerry ctl store`"
        }
        Some(("Maintenance", "Snapshot")) => {
            "skerry: there are no snapshot files; `skerry ctl backup` saves all tenants"
        }
        Some(("Maintenance", "Downgrade")) => {
            "skerry: versions belong to the whole cluster; see `skerry ctl upgrade`"
        }
        _ => {
            "skerry: etcd's API has no such method; TiKV's clients and `skerry ctl` use the scheduler's port"
        }
    };
    Error::new(Code::Unimplemented as i32, sentence)
}
