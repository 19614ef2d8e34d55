//! etcd as a target of the load generator: its members' command lines, and a minimal client with put, range,
//! transactions of puts or ranges, and finding the leader. Like Skerry's stores, the members sync every write.
//!
//! The messages are hand-written from the public v3 API (`etcdserverpb.KV` and `Maintenance`) and sent through the same
//! gRPC library as ours, so client overhead is comparable. The published client library needs `protoc` to build, which
//! this project avoids (`docs/decisions/building.md`).
//!
//! Requests go to the members round-robin, like those of many clients, and move to the next member on failure. When
//! failover is measured, attempts time out early: a put forwarded to the dead leader would return only after seven
//! seconds, long after the new leader accepts writes.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::servers::commands::PORTS;
use skerry_cli::bench::target::{ClientOptions, OtherClient, OtherSystem, ServerCommand, System};
use skerry_cli::bench::workload::BATCH_SIZE_MAX;
use skerry_cli::error::{Error, Result};
use skerry_cli::load_client::RpcMode;
use skerry_cli::supervisor::free_ports;
use skerry_net::DialerExt as _;
use skerry_proto::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use skerry_proto::etcdserverpb::response_op::Response::ResponseRange;
use skerry_proto::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// The fields that are used. `proto/` lacks this message, because Skerry has no such call.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TRANSACTION: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// etcd for measuring throughput and latency: a slow response is measured, not abandoned.
pub const FOR_LOAD: System = System::Other(&Etcd { attempt_timeout: Duration::MAX });
/// etcd for measuring failover, with attempts that time out early.
pub const FOR_FAILOVER: System =
    System::Other(&Etcd { attempt_timeout: Duration::from_millis(250) });

#[derive(Debug)]
struct Etcd {
    attempt_timeout: Duration,
}

#[tonic::async_trait]
impl OtherSystem for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn commands(&self, count: u16, directory: &Path) -> Result<Vec<ServerCommand>> {
        if let Err(error) = Command::new("etcd").arg("--version").output() {
            return Err(Error(format!(
                "`etcd` cannot be run ({error}): install it, on Debian and Ubuntu with `apt-get install etcd-server`"
            )));
        }

        let first_port = free_ports(PORTS, 2 * count, |_| false)?;
        let name = |number: u16| format!("member-{number}");
        let peer_url = |number: u16| format!("http://127.0.0.1:{}", first_port + count + number);
        let members: Vec<String> =
            (0..count).map(|number| format!("{}={}", name(number), peer_url(number))).collect();

        let command = |number: u16| {
            let address = format!("127.0.0.1:{}", first_port + number);
            let flags = [
                format!("--name={}", name(number)),
                format!("--initial-cluster={}", members.join(",")),
                format!("--listen-client-urls=http://{address}"),
                format!("--advertise-client-urls=http://{address}"),
                format!("--listen-peer-urls={}", peer_url(number)),
                format!("--initial-advertise-peer-urls={}", peer_url(number)),
                // With the default quota, etcd is full after two gigabytes.
                "--quota-backend-bytes=8589934592".to_string(),
                // Allow transactions as large as our batches; the default is 128.
                format!("--max-txn-ops={BATCH_SIZE_MAX}"),
                "--logger=zap".to_string(),
                "--log-level=error".to_string(),
            ];
            let mut args = flags.map(OsString::from).to_vec();
            args.extend(["--data-dir".into(), directory.join(name(number)).into_os_string()]);

            ServerCommand {
                name: name(number),
                program: "etcd".into(),
                args,
                address,
                ready_line: None,
                status_addresses: Vec::new(),
                etcd_address: None,
            }
        };
        Ok((0..count).map(command).collect())
    }

    async fn leader(&self, members: &[String]) -> Result<usize> {
        agreed_leader(members).await
    }

    fn connect(&self, members: &[String], options: ClientOptions) -> Result<Box<dyn OtherClient>> {
        if options.api == RpcMode::Batch {
            return Err(Error("etcd has no batch commands".to_string()));
        }

        let addresses = (0..options.connections).flat_map(|_| members);
        Ok(Box::new(Client {
            channels: addresses.map(|address| channel(address)).collect::<Result<_>>()?,
            next: AtomicUsize::new(0),
            timeout: options.timeout,
            attempt_timeout: self.attempt_timeout,
            repeated: AtomicU64::new(0),
        }))
    }
}

struct Client {
    /// Interleaved by member, so a retry goes to a different one.
    channels: Vec<Channel>,
    next: AtomicUsize,
    timeout: Duration,
    attempt_timeout: Duration,
    repeated: AtomicU64,
}

impl Client {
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
            let left =
                self.timeout.saturating_sub(clock.monotonic() - began).min(self.attempt_timeout);
            let status =
                match tokio::time::timeout(left, call(channel, path, request.clone())).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("no response in time"),
                };

            let is_final = matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted);
            if is_final || clock.monotonic() - began >= self.timeout {
                return Err(Error(format!("etcd: {}", status.message())));
            }

            self.repeated.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[tonic::async_trait]
impl OtherClient for Client {
    fn retries(&self) -> u64 {
        self.repeated.load(Ordering::Relaxed)
    }

    async fn put(&self, key: &[u8], value: Bytes) -> Result<()> {
        let request = PutRequest { key: Bytes::copy_from_slice(key), value, ..Default::default() };
        self.with_retries::<_, ()>(PUT, request).await.map(drop)
    }

    /// A linearizable read of one key.
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = Bytes::copy_from_slice(key);
        let request = RangeRequest { key, ..RangeRequest::default() };
        let response: RangeResponse = self.with_retries(RANGE, request).await?;
        Ok(response.kvs.into_iter().next().map(|pair| pair.value))
    }

    /// A linearizable read of up to `limit` pairs, starting at `key`.
    async fn scan(&self, key: &[u8], limit: u32) -> Result<usize> {
        let key = Bytes::copy_from_slice(key);
        let range_end = Bytes::from_static(&[0]);
        let request = RangeRequest { key, range_end, limit: limit.into(), ..Default::default() };
        let response: RangeResponse = self.with_retries(RANGE, request).await?;
        Ok(response.kvs.len())
    }

    /// Writes many pairs with one transaction.
    async fn put_many(&self, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        let put = |(key, value): (Vec<u8>, Bytes)| PutRequest {
            key: key.into(),
            value,
            ..Default::default()
        };
        let puts = pairs.into_iter().map(|pair| RequestOp { request: Some(RequestPut(put(pair))) });
        let request = TxnRequest { success: puts.collect(), ..Default::default() };
        self.with_retries::<_, ()>(TRANSACTION, request).await.map(drop)
    }

    /// A linearizable read of many keys in one transaction. Returns how many exist.
    async fn get_many(&self, keys: Vec<Vec<u8>>) -> Result<usize> {
        let range = |key: Vec<u8>| RangeRequest { key: key.into(), ..RangeRequest::default() };
        let ranges =
            keys.into_iter().map(|key| RequestOp { request: Some(RequestRange(range(key))) });
        let request = TxnRequest { success: ranges.collect(), ..Default::default() };
        let response: TxnResponse = self.with_retries(TRANSACTION, request).await?;
        let found =
            response.responses.into_iter().filter_map(|operation| match operation.response {
                Some(ResponseRange(range)) => Some(range),
                _ => None,
            });
        Ok(found.map(|found| found.kvs.len()).sum())
    }
}

fn channel(member: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{member}"))
        .map_err(|error| Error(format!("{member} is not a valid address: {error}")))?;
    // The same sockets as for Skerry, which gather their writes.
    Ok(skerry_net::Dialer::default().connect_lazy(&endpoint))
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
    let response =
        grpc.unary(Request::new(request), PathAndQuery::from_static(path), codec).await?;
    Ok(response.into_inner())
}

async fn agreed_leader(members: &[String]) -> Result<usize> {
    let mut ids = Vec::new();
    let mut named = Vec::new();

    for member in members {
        let response: std::result::Result<StatusResponse, Status> =
            call(channel(member)?, STATUS, ()).await;
        let response = response.map_err(|status| {
            Error(format!("etcd at {member} is not responding: {}", status.message()))
        })?;
        ids.push(response.header.unwrap_or_default().member_id);
        named.push(response.leader);
    }

    let is_agreed = named.iter().all(|leader| *leader == named[0]);
    let index = ids.iter().position(|id| *id == named[0]);
    index.filter(|_| is_agreed).ok_or_else(|| Error("etcd has no leader".to_string()))
}
