//! The methods of etcd's API by their paths, and the refusals of those that are left out.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use skerry_etcd::concurrency::ConcurrencyService;
use skerry_etcd::{Error, Etcd, Request, Response, Result};
use skerry_net::admission::Reservation;
use skerry_proto::etcdserverpb::{
    AuthDisableResponse, AuthStatusResponse, HashResponse, RangeRequest, RangeStreamResponse,
    ResponseHeader,
};
use skerry_proto::shape::Shape;
use tonic::Code;

use super::call::{EtcdCall, MessageStream, decode, single_message, unary_request};
use super::large_response::into_stream_chunk;

/// The keep-alives of one stream that are in progress at a time.
const KEEP_ALIVES_MAX: usize = 64;
/// The memory of one of them.
const KEEP_ALIVE_BYTES: usize = 4 << 10;
/// Only a faulty store responds to one command with the response of another.
const UNEXPECTED_RESPONSE: Error =
    Error::new(Code::Internal as i32, "skerry: the leader has sent another kind of response");

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MethodKind {
    Unary,
    Stream,
    /// Watches, or may wait as long as a stream. Only a store with a replica serves it.
    NeedsReplica,
}

impl MethodKind {
    /// Returns `None` if `path` is no method of this port.
    pub(super) fn from_path(path: &str) -> Option<MethodKind> {
        Shape::for_method(path).filter(|_| skerry_proto::etcd::is_etcd_call(path))?;
        Some(match path {
            "/etcdserverpb.KV/RangeStream" | "/etcdserverpb.Lease/LeaseKeepAlive" => {
                MethodKind::Stream
            }
            "/etcdserverpb.Watch/Watch" => MethodKind::NeedsReplica,
            _ if path.starts_with("/v3") => MethodKind::NeedsReplica,
            _ => MethodKind::Unary,
        })
    }
}

impl EtcdCall {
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

    pub(super) async fn header(&self) -> Result<Option<ResponseHeader>> {
        match self.execute(Request::Status(Default::default())).await?.0 {
            Response::Status(status) => Ok(status.header),
            _ => Err(UNEXPECTED_RESPONSE),
        }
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

    pub(super) fn encode_response(&self, response: &Response, memory: Reservation) -> Bytes {
        match response {
            Response::Range(it) => self.encode(it, memory),
            Response::Put(it) => self.encode(it, memory),
            Response::DeleteRange(it) => self.encode(it, memory),
            Response::Txn(it) => self.encode(it, memory),
            Response::Compact(it) => self.encode(it, memory),
            Response::LeaseGrant(it) => self.encode(it, memory),
            Response::LeaseRevoke(it) => self.encode(it, memory),
            Response::LeaseKeepAlive(it) => self.encode(it, memory),
            Response::LeaseTimeToLive(it) => self.encode(it, memory),
            Response::LeaseLeases(it) => self.encode(it, memory),
            Response::Alarm(it) => self.encode(it, memory),
            Response::Status(it) => self.encode(it, memory),
            Response::Defragment(it) => self.encode(it, memory),
            Response::HashKv(it) => self.encode(it, memory),
            Response::Load(it) => self.encode(it, memory),
        }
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
