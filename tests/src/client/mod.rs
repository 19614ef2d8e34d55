//! A small client for tests: raw requests over gRPC, bare HTTP, and bytes that no client would send.
//!
//! [`RawClient`] does what a TiKV client does first: it asks the scheduler which region holds the keys and
//! which store leads it, then sends that region's epoch with every request. It never retries and it hides
//! nothing: tests want to see each response. Requests that it has no method for are made from its
//! [`RawClient::context`] and sent through its [`RawClient::store`]. A [`Router`] chooses the client for a key where
//! regions split and leaders move. A test that wants retries uses `skerry-client`, or a loop of its own.
//!
//! [`call_with_body`] sends a handmade gRPC body, and [`send_raw`] sends bytes that need not be HTTP.

mod router;

use std::fmt;
use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::pin::Pin;

use bytes::Bytes;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{
    GetMembersRequest, GetRegionByIdRequest, GetRegionRequest, GetStoreRequest, RequestHeader,
    SplitRegionsRequest,
};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::{errorpb, kvrpcpb, metapb};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request};
use tonic::codegen::{Body as _, Service as _};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub use self::router::{Route, Router};
use crate::process::ctl;
use crate::wait::WAIT_TIMEOUT;

/// The mode of a cluster, as fixed when it was bootstrapped.
pub use skerry_proto::kvrpcpb::ApiVersion;

/// What every raw key of the keyspace DEFAULT begins with on an API V2 cluster.
pub const DEFAULT_KEYSPACE: &[u8] = b"r\0\0\0";

/// Why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// A gRPC error, such as a failed connection or a timeout. The outcome of a write is unknown.
    Status(Status),
    /// The region has moved or changed. The request was not executed.
    Region(Box<errorpb::Error>),
    /// The store returned an error message. The request was not executed.
    Refused(String),
}

impl RequestError {
    /// Returns whether the request may have been executed.
    pub fn is_undetermined(&self) -> bool {
        let RequestError::Status(status) = self else { return false };

        // A refused connection has sent nothing.
        let causes =
            std::iter::successors(std::error::Error::source(status), |cause| cause.source());
        !causes
            .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
            .any(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RequestError::Status(status) => {
                write!(formatter, "{:?}: {}", status.code(), status.message())
            }
            RequestError::Region(error) => write!(formatter, "region error: {error:?}"),
            RequestError::Refused(reason) => write!(formatter, "refused: {reason}"),
        }
    }
}

impl std::error::Error for RequestError {}

impl From<Status> for RequestError {
    fn from(status: Status) -> RequestError {
        RequestError::Status(status)
    }
}

pub type RequestResult<T> = Result<T, RequestError>;

/// Returns a channel that connects lazily and reconnects when needed.
pub fn channel(address: impl fmt::Display) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("an address of the system makes a valid URI")
        .connect_timeout(WAIT_TIMEOUT)
        .timeout(WAIT_TIMEOUT)
        .connect_lazy()
}

/// Returns a gRPC client for the scheduler at `address`.
pub fn scheduler(address: SocketAddr) -> PdClient {
    PdClient::new(channel(address)).max_decoding_message_size(usize::MAX)
}

/// Returns a gRPC client for the store at `address`.
pub fn store(address: impl fmt::Display) -> TikvClient {
    TikvClient::new(channel(address)).max_decoding_message_size(usize::MAX)
}

/// Fetches the cluster id, which every other request to the scheduler carries.
pub async fn cluster_id(scheduler: &mut PdClient) -> RequestResult<u64> {
    let members = scheduler.get_members(GetMembersRequest::default()).await?.into_inner();
    Ok(members.header.unwrap_or_default().cluster_id)
}

/// The store that leads a key's region, and the context for requests to that region.
#[derive(Clone, Debug)]
pub struct RegionLeader {
    /// A gRPC client for the leader's store.
    pub store: TikvClient,
    /// The region as the scheduler knows it.
    pub context: kvrpcpb::Context,
}

impl RegionLeader {
    /// Asks the scheduler at `address` for the leader of `key`, encoded as for transactions and API V2 raw requests.
    pub async fn for_key(
        address: SocketAddr,
        key: &[u8],
        api_version: ApiVersion,
    ) -> RequestResult<RegionLeader> {
        let region_key = Bytes::from(skerry_proto::codec::encode_bytes(key));
        RegionLeader::for_region_key(address, region_key, api_version).await
    }

    async fn for_region_key(
        address: SocketAddr,
        region_key: Bytes,
        api_version: ApiVersion,
    ) -> RequestResult<RegionLeader> {
        let mut scheduler = scheduler(address);
        let cluster_id = cluster_id(&mut scheduler).await?;
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });

        let question = GetRegionRequest { header: header.clone(), region_key };
        let found = scheduler.get_region(question).await?.into_inner();
        let region = found.region.ok_or_else(|| refused("the scheduler knows no region"))?;
        let leader = found.leader.ok_or_else(|| refused("the region has no leader"))?;

        let question = GetStoreRequest { header, store_id: leader.store_id };
        let found = scheduler.get_store(question).await?.into_inner();
        let leader_store =
            found.store.ok_or_else(|| refused("the scheduler knows no such store"))?;

        let context = request_context(&region, leader, api_version);
        Ok(RegionLeader { store: store(leader_store.address), context })
    }

    pub fn store_id(&self) -> u64 {
        self.context.peer.map_or(0, |peer| peer.store_id)
    }
}

/// Splits regions at these keys, encoded as for transactions, and waits until it is done.
pub async fn split_at_keys(address: SocketAddr, keys: &[&str]) -> RequestResult<()> {
    let mut scheduler = scheduler(address);
    let cluster_id = cluster_id(&mut scheduler).await?;
    let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
    let encoded = |key: &&str| Bytes::from(skerry_proto::codec::encode_bytes(key.as_bytes()));
    let split_keys = keys.iter().map(encoded).collect();
    let request = SplitRegionsRequest { header, split_keys, retry_limit: 10 };
    let done = scheduler.split_regions(request).await?.into_inner();
    if done.finished_percentage == 100 { Ok(()) } else { Err(refused("the split is incomplete")) }
}

/// A client for the raw keys of one region, in an API V1 cluster or in the keyspace DEFAULT of an API V2 cluster.
#[derive(Clone, Debug)]
pub struct RawClient {
    store: TikvClient,
    context: kvrpcpb::Context,
    prefix: &'static [u8],
    for_cas: bool,
}

impl RawClient {
    /// Finds the region and its store through the scheduler at `address`.
    pub async fn connect(address: SocketAddr, api_version: ApiVersion) -> RequestResult<RawClient> {
        let prefix = if api_version == ApiVersion::V2 { DEFAULT_KEYSPACE } else { b"" };
        // V2 regions are split at encoded keys; the first region of V1 holds any key in use.
        let RegionLeader { store, context } =
            RegionLeader::for_key(address, prefix, api_version).await?;
        Ok(RawClient { store, context, prefix, for_cas: false })
    }

    /// Connects with API V1, once the first region is split and has a leader. A `skerry server` is ready before that.
    pub async fn connect_when_ready(address: SocketAddr) -> RawClient {
        let connect = async || {
            let client = RawClient::connect(address, ApiVersion::V1).await.ok()?;
            (client.context.region_epoch?.version > 1).then_some(client)
        };
        crate::wait::until_async("the first region has a leader", connect).await
    }

    /// Connects to the region that contains `key`, in an API V1 cluster that has been split.
    pub async fn for_key(address: SocketAddr, key: &Bytes) -> RequestResult<RawClient> {
        let RegionLeader { store, context } =
            RegionLeader::for_region_key(address, key.clone(), ApiVersion::V1).await?;
        Ok(RawClient { store, context, prefix: b"", for_cas: false })
    }

    /// Returns a client for replica reads of API V1 at `peer`, whose store listens at `address`.
    pub fn for_replica(
        address: SocketAddr,
        region: &metapb::Region,
        peer: metapb::Peer,
    ) -> RawClient {
        let mut context = request_context(region, peer, ApiVersion::V1);
        context.replica_read = true;
        RawClient { store: store(address), context, prefix: b"", for_cas: false }
    }

    /// Returns a clone whose puts and deletes cannot come between the read and the write of a compare-and-swap.
    pub fn atomic(&self) -> RawClient {
        RawClient { for_cas: true, ..self.clone() }
    }

    /// Makes another replica the leader, and waits until the scheduler at `address` knows. This client does not follow.
    pub async fn transfer_leader(&self, address: SocketAddr) {
        let region_id = self.context.region_id;
        let mut scheduler = scheduler(address);
        let cluster_id = cluster_id(&mut scheduler).await.expect("the scheduler answers");
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });

        let mut look_up = async || {
            let question = GetRegionByIdRequest { header: header.clone(), region_id };
            scheduler.get_region_by_id(question).await.expect("the scheduler answers").into_inner()
        };

        let found = look_up().await;
        let mut peers = found.region.expect("the region is known").peers.into_iter();
        let target = peers.find(|peer| Some(*peer) != found.leader).expect("a follower").store_id;

        ctl(address, &format!("operator add transfer-leader {region_id} {target}"))
            .assert_success();
        let leads = async || (look_up().await.leader?.store_id == target).then_some(());
        crate::wait::until_async("the follower leads", leads).await;
    }

    /// The context for requests to the region.
    pub fn context(&self) -> Option<kvrpcpb::Context> {
        Some(self.context.clone())
    }

    /// Returns the underlying gRPC client, for handmade requests.
    pub fn store(&self) -> TikvClient {
        self.store.clone()
    }

    /// Returns the wire form of a key: with the keyspace prefix, if there is one.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Bytes {
        Bytes::from([self.prefix, key.as_ref()].concat())
    }

    /// The value of `key`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> RequestResult<Option<Bytes>> {
        let context = self.context();
        let key = self.key(key);
        let request = kvrpcpb::RawGetRequest { context, key, ..Default::default() };
        let response = self.store().raw_get(request).await?.into_inner();
        check_errors(response.region_error, response.error)?;
        Ok((!response.not_found).then_some(response.value))
    }

    /// Sets `key`.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> RequestResult<()> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Sets `key` for `ttl` seconds; zero means forever.
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: u64,
    ) -> RequestResult<()> {
        let context = self.context();
        let key = self.key(key);
        let value = value.into();
        let request = kvrpcpb::RawPutRequest {
            context,
            key,
            value,
            ttl,
            for_cas: self.for_cas,
            ..Default::default()
        };

        let response = self.store().raw_put(request).await?.into_inner();
        check_errors(response.region_error, response.error)
    }

    pub async fn delete(&self, key: impl AsRef<[u8]>) -> RequestResult<()> {
        let context = self.context();
        let key = self.key(key);
        let request =
            kvrpcpb::RawDeleteRequest { context, key, for_cas: self.for_cas, ..Default::default() };
        let response = self.store().raw_delete(request).await?.into_inner();
        check_errors(response.region_error, response.error)
    }

    /// Sets `key` if it has the `expected` value. Returns the value that it had.
    pub async fn compare_and_swap(
        &self,
        key: &[u8],
        expected: Option<Bytes>,
        value: Bytes,
    ) -> RequestResult<Option<Bytes>> {
        let request = kvrpcpb::RawCasRequest {
            context: self.context(),
            key: self.key(key),
            value,
            previous_not_exist: expected.is_none(),
            previous_value: expected.unwrap_or_default(),
            ..Default::default()
        };

        let response = self.store().raw_compare_and_swap(request).await?.into_inner();
        check_errors(response.region_error, response.error)?;
        Ok((!response.previous_not_exist).then_some(response.previous_value))
    }

    /// Sets several keys at once.
    pub async fn batch_put(
        &self,
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> RequestResult<()> {
        let pair =
            |(key, value)| kvrpcpb::KvPair { key: self.key(key), value, ..Default::default() };
        let context = self.context();
        let pairs = pairs.into_iter().map(pair).collect();
        let request = kvrpcpb::RawBatchPutRequest { context, pairs, ..Default::default() };
        let response = self.store().raw_batch_put(request).await?.into_inner();
        check_errors(response.region_error, response.error)
    }

    /// Returns the pairs of the keys that exist, in request order.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> RequestResult<Vec<(Bytes, Bytes)>> {
        let context = self.context();
        let keys = keys.into_iter().map(|key| self.key(key)).collect();
        let request = kvrpcpb::RawBatchGetRequest { context, keys, ..Default::default() };
        let response = self.store().raw_batch_get(request).await?.into_inner();
        check_errors(response.region_error, String::new())?;
        self.pairs(response.pairs)
    }

    /// Returns at most `limit` pairs in `start..end`, in ascending order. An empty `end` is unbounded.
    pub async fn scan(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        limit: u32,
    ) -> RequestResult<Vec<(Bytes, Bytes)>> {
        let end_key = if end.as_ref().is_empty() { Bytes::new() } else { self.key(end) };
        let context = self.context();
        let start_key = self.key(start);
        let scan =
            kvrpcpb::RawScanRequest { context, start_key, end_key, limit, ..Default::default() };
        self.scan_with(scan).await
    }

    /// Sends a scan made by hand.
    pub async fn scan_with(
        &self,
        scan: kvrpcpb::RawScanRequest,
    ) -> RequestResult<Vec<(Bytes, Bytes)>> {
        let response = self.store().raw_scan(scan).await?.into_inner();
        check_errors(response.region_error, String::new())?;
        self.pairs(response.kvs)
    }

    /// Strips the keyspace prefix from pairs. Scans and batches report an error in the first pair.
    fn pairs(&self, found: Vec<kvrpcpb::KvPair>) -> RequestResult<Vec<(Bytes, Bytes)>> {
        let plain = |pair: kvrpcpb::KvPair| match pair.error {
            Some(error) => Err(refused(&format!("{error:?}"))),
            None => Ok((pair.key.slice(self.prefix.len()..), pair.value)),
        };
        found.into_iter().map(plain).collect()
    }
}

fn request_context(
    region: &metapb::Region,
    leader: metapb::Peer,
    api_version: ApiVersion,
) -> kvrpcpb::Context {
    kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(leader),
        api_version: api_version as i32,
        ..kvrpcpb::Context::default()
    }
}

fn refused(reason: &str) -> RequestError {
    RequestError::Refused(reason.to_string())
}

fn check_errors(region_error: Option<errorpb::Error>, error: String) -> RequestResult<()> {
    match region_error {
        Some(error) => Err(RequestError::Region(Box::new(error))),
        None if error.is_empty() => Ok(()),
        None => Err(RequestError::Refused(error)),
    }
}

/// Calls the gRPC method at `path` with a handmade body and returns the status code. The body is
/// text, which can hold the bytes from 0 to 127: enough for frames and fields that are cut short.
pub async fn call_with_body(address: SocketAddr, path: &str, body: &str) -> Code {
    let request = Request::builder()
        .method("POST")
        .uri(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(body.to_string()))
        .expect("a fixed request is well-formed");

    let mut channel = channel(address);
    let answered = async {
        poll_fn(|waker| channel.poll_ready(waker)).await?;
        channel.call(request).await
    };

    let Ok(response) = answered.await else { return Code::Unavailable };
    if let Some(code) = grpc_status_code(response.headers()) {
        return code;
    }

    let mut body = response.into_body();
    while let Some(frame) = poll_fn(|waker| Pin::new(&mut body).poll_frame(waker)).await {
        match frame.map(|frame| frame.into_trailers()) {
            Ok(Ok(trailers)) => return grpc_status_code(&trailers).unwrap_or(Code::Unknown),
            Ok(Err(_data)) => {}
            Err(status) => return status.code(),
        }
    }

    Code::Unknown
}

fn grpc_status_code(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

/// Sends raw bytes, half-closes the connection, and returns everything received until the server closes. Returns `None`
/// if it does not close in time, which means that it leaks the connections of broken clients.
pub fn send_raw(address: SocketAddr, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut stream = connect(address);
    // The server may hang up midway, which is a valid response.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    read_to_close(&mut stream)
}

/// Sends one plain HTTP/1.1 request, and returns the status code and the response body.
pub fn http(address: SocketAddr, method: &str, path: &str) -> (u16, String) {
    http_with_body(address, method, path, "")
}

/// Sends one plain HTTP/1.1 request with a body, and returns the status code and the response body.
pub fn http_with_body(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut stream = connect(address);
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).expect("a serving port takes a request");
    let received = read_to_close(&mut stream).expect("an asked server answers and closes");
    let received = String::from_utf8_lossy(&received).into_owned();
    let (head, body) = received.split_once("\r\n\r\n").unwrap_or((&received, ""));
    let code = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    (code.unwrap_or_else(|| panic!("invalid HTTP response: {head:?}")), body.to_string())
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("a serving port accepts connections");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("the limit is not zero");
    stream
}

fn read_to_close(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut received = Vec::new();
    match stream.read_to_end(&mut received) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => None,
        // A reset also counts as closed.
        _ => Some(received),
    }
}
