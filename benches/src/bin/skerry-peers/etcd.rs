//! A minimal etcd client for benchmarks: put, range, transactions of puts or ranges, and finding the leader.
//!
//! The messages are hand-written from the public v3 API (`etcdserverpb.KV` and `Maintenance`) and sent through the same
//! gRPC library as ours, so client overhead is comparable. The published client library needs `protoc` to build, which
//! this project avoids (`docs/decisions/building.md`).
//!
//! Requests go to the members round-robin, like those of many clients, and move to the next member on failure. When
//! failover is measured, attempts time out early: a put forwarded to the dead leader would return only after seven
//! seconds, long after the new leader accepts writes.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::{Clock, SystemClock};
use skerry_cli::peers::{Error, Peer, Result};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

/// Delay between attempts.
const PAUSE: Duration = Duration::from_millis(2);
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// A message whose fields are ignored. Responses declare only the fields that are used.
#[derive(Clone, PartialEq, prost::Message)]
struct Nothing {}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// Empty: only `key`. One zero byte: unbounded.
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<Pair>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// An atomic list of puts or ranges; a subset of the real message.
#[derive(Clone, PartialEq, prost::Message)]
struct TransactionRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<OneOperation>,
}

/// Exactly one field is set.
#[derive(Clone, PartialEq, prost::Message)]
struct OneOperation {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TransactionResponse {
    #[prost(message, repeated, tag = "3")]
    answers: Vec<OneAnswer>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct OneAnswer {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TRANSACTION: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

pub(super) struct Etcd {
    /// Interleaved by member, so a retry goes to a different one.
    channels: Vec<Channel>,
    next: AtomicUsize,
    patience: Duration,
    /// How long one attempt may take.
    attempt: Duration,
    repeated: AtomicU64,
}

impl Etcd {
    /// Creates a client with `connections` connections to each member.
    pub(super) fn connect(
        members: &[String],
        connections: usize,
        patience: Duration,
        attempt: Duration,
    ) -> Result<Etcd> {
        let all = (0..connections).flat_map(|_| members);
        let channels = all.map(|member| channel(member)).collect::<Result<Vec<_>>>()?;
        let (next, repeated) = (AtomicUsize::new(0), AtomicU64::new(0));
        Ok(Etcd { channels, next, patience, attempt, repeated })
    }

    /// Retries a call until a member responds or time runs out.
    async fn with_retries<Q, A>(&self, path: &'static str, request: Q) -> Result<A>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let clock = SystemClock;
        let began = clock.monotonic();
        loop {
            let turn = self.next.fetch_add(1, Ordering::Relaxed);
            let channel = self.channels[turn % self.channels.len()].clone();
            let left = self.patience.saturating_sub(clock.monotonic() - began).min(self.attempt);
            let status =
                match tokio::time::timeout(left, call(channel, path, request.clone())).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("no answer in time"),
                };
            let is_final = matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted);
            if is_final || clock.monotonic() - began >= self.patience {
                return Err(Error(format!("etcd: {}", status.message())));
            }
            self.repeated.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[tonic::async_trait]
impl Peer for Etcd {
    fn repeated(&self) -> u64 {
        self.repeated.load(Ordering::Relaxed)
    }

    async fn put(&self, _: usize, key: &[u8], value: Bytes) -> Result<()> {
        let request = PutRequest { key: Bytes::copy_from_slice(key), value };
        self.with_retries::<_, Nothing>(PUT, request).await.map(drop)
    }

    /// A linearizable read of one key.
    async fn get(&self, _: usize, key: &[u8]) -> Result<Option<Bytes>> {
        let key = Bytes::copy_from_slice(key);
        let request = RangeRequest { key, ..RangeRequest::default() };
        let answer: RangeResponse = self.with_retries(RANGE, request).await?;
        Ok(answer.pairs.into_iter().next().map(|pair| pair.value))
    }

    /// A linearizable read of up to `limit` pairs, starting at `key`.
    async fn scan(&self, key: &[u8], limit: u32) -> Result<usize> {
        let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::from_static(&[0]));
        let request = RangeRequest { key, range_end, limit: limit.into() };
        let answer: RangeResponse = self.with_retries(RANGE, request).await?;
        Ok(answer.pairs.len())
    }

    /// Writes many pairs with one transaction.
    async fn put_many(&self, _: usize, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        let put = |(key, value): (Vec<u8>, Bytes)| PutRequest { key: key.into(), value };
        let puts = pairs.into_iter().map(|pair| OneOperation { range: None, put: Some(put(pair)) });
        let request = TransactionRequest { success: puts.collect() };
        self.with_retries::<_, Nothing>(TRANSACTION, request).await.map(drop)
    }

    /// A linearizable read of many keys in one transaction. Returns how many exist.
    async fn get_many(&self, _: usize, keys: Vec<Vec<u8>>) -> Result<usize> {
        let range = |key: Vec<u8>| RangeRequest { key: key.into(), ..RangeRequest::default() };
        let ranges =
            keys.into_iter().map(|key| OneOperation { range: Some(range(key)), put: None });
        let request = TransactionRequest { success: ranges.collect() };
        let answer: TransactionResponse = self.with_retries(TRANSACTION, request).await?;
        let found = answer.answers.into_iter().filter_map(|answer| answer.range);
        Ok(found.map(|found| found.pairs.len()).sum())
    }
}

fn channel(member: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{member}"))
        .map_err(|error| Error(format!("{member} is not a valid address: {error}")))?;
    // The same sockets as for Skerry, which gather their writes.
    Ok(skerry_security::Dialer::default().lazy(&endpoint))
}

async fn call<Q, A>(
    channel: Channel,
    path: &'static str,
    request: Q,
) -> std::result::Result<A, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = ProstCodec::<Q, A>::default();
    let answer = grpc.unary(Request::new(request), PathAndQuery::from_static(path), codec).await?;
    Ok(answer.into_inner())
}

pub(super) async fn leader(members: &[String]) -> Result<usize> {
    let (mut ids, mut named) = (Vec::new(), Vec::new());
    for member in members {
        let answer: std::result::Result<StatusResponse, Status> =
            call(channel(member)?, STATUS, Nothing {}).await;
        let answer = answer.map_err(|status| {
            Error(format!("etcd at {member} is not responding: {}", status.message()))
        })?;
        ids.push(answer.header.unwrap_or_default().member_id);
        named.push(answer.leader);
    }
    let is_agreed = named.iter().all(|leader| *leader == named[0]);
    let place = ids.iter().position(|id| *id == named[0]);
    place.filter(|_| is_agreed).ok_or_else(|| Error("etcd has no leader".to_string()))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn messages_are_those_of_the_public_definition() {
        let key = || Bytes::from_static(b"k");
        let put = PutRequest { key: key(), value: Bytes::from_static(b"v") };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v");
        let range = RangeRequest { key: key(), range_end: Bytes::from_static(&[0]), limit: 7 };
        assert_eq!(range.encode_to_vec(), b"\x0a\x01k\x12\x01\x00\x18\x07");
        let puts =
            TransactionRequest { success: vec![OneOperation { range: None, put: Some(put) }] };
        assert_eq!(puts.encode_to_vec(), b"\x12\x08\x12\x06\x0a\x01k\x12\x01v");
        let range = RangeRequest { key: key(), ..RangeRequest::default() };
        let gets =
            TransactionRequest { success: vec![OneOperation { range: Some(range), put: None }] };
        assert_eq!(gets.encode_to_vec(), b"\x12\x05\x0a\x03\x0a\x01k");
        // A header, one pair with all its fields, and a count.
        let answer = b"\x0a\x02\x10\x05\x12\x0c\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v\x20\x01";
        let answer = RangeResponse::decode(&answer[..]).expect("well-formed");
        assert_eq!(answer.pairs, [Pair { key: key(), value: Bytes::from_static(b"v") }]);
        // A header, the `succeeded` flag, and one range response with one pair.
        let answer = b"\x0a\x02\x10\x05\x10\x01\x1a\x0a\x0a\x08\x12\x06\x0a\x01k\x2a\x01v";
        let answer = TransactionResponse::decode(&answer[..]).expect("well-formed");
        let found = answer.answers[0].range.as_ref().expect("a range").pairs.clone();
        assert_eq!(found, [Pair { key: key(), value: Bytes::from_static(b"v") }]);
    }
}
