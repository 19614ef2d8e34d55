//! A small client of etcd's API for tests. It blocks, never retries and hides nothing.
//!
//! For a call that has no method here, make a generated client from [`EtcdTestClient::channel`], and wait with
//! [`block_on`].

use std::fmt::Display;

use bytes::Bytes;
use skerry_client::Dialer;
pub use skerry_client_core::blocking::block_on;
use skerry_client_core::blocking::runtime;
use skerry_net::DialerExt as _;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::watch_client::WatchClient;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Result, Streaming};

use crate::wait::WAIT_TIMEOUT;

/// One connection to an etcd port. It connects at its first call, and again when needed.
#[derive(Clone)]
pub struct EtcdTestClient {
    endpoint: Endpoint,
    dialer: Dialer,
    channel: Channel,
}

impl EtcdTestClient {
    /// A client of the tenant `default`, without TLS.
    pub fn new(address: impl Display) -> EtcdTestClient {
        EtcdTestClient::with_dialer(address, Dialer::default())
    }

    pub fn with_dialer(address: impl Display, dialer: Dialer) -> EtcdTestClient {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        EtcdTestClient::from_endpoint(endpoint.timeout(WAIT_TIMEOUT), dialer)
    }

    /// Returns a new connection, whose requests name a tenant in their authority.
    pub fn tenant(&self, name: &str) -> EtcdTestClient {
        let origin = format!("http://{name}.localhost").parse().expect("a name");
        EtcdTestClient::from_endpoint(self.endpoint.clone().origin(origin), self.dialer.clone())
    }

    /// Returns a new connection, which names a tenant in its TLS handshake and in its requests.
    pub fn server_name(&self, tenant: &str) -> EtcdTestClient {
        let port = self.endpoint.uri().port_u16().expect("the address has a port");
        EtcdTestClient::with_dialer(format!("{tenant}.etcd.localhost:{port}"), self.dialer.clone())
    }

    fn from_endpoint(endpoint: Endpoint, dialer: Dialer) -> EtcdTestClient {
        let _entered = runtime().enter();
        EtcdTestClient { channel: dialer.connect_lazy(&endpoint), endpoint, dialer }
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn kv(&self) -> KvClient {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    /// Sets a key, and returns the new revision.
    pub fn put(&self, key: &str, value: &str) -> Result<i64> {
        let request = PutRequest { key: bytes(key), value: bytes(value), ..Default::default() };
        Ok(block_on(self.kv().put(request))?.into_inner().header.unwrap_or_default().revision)
    }

    pub fn get(&self, key: &str) -> Result<Option<String>> {
        let found = self.range(RangeRequest { key: bytes(key), ..Default::default() })?;
        Ok(found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into()))
    }

    pub fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        Ok(block_on(self.kv().range(request))?.into_inner())
    }

    pub fn status(&self) -> Result<StatusResponse> {
        Ok(block_on(MaintenanceClient::new(self.channel()).status(StatusRequest {}))?.into_inner())
    }

    pub fn raise_alarm(&self, alarm: AlarmType) -> Result<()> {
        let action = alarm_request::AlarmAction::Activate.into();
        let request = AlarmRequest { action, member_id: 1, alarm: alarm.into() };
        block_on(MaintenanceClient::new(self.channel()).alarm(request)).map(drop)
    }

    /// Watches one key from now on, and asks for a leader as Kubernetes does. Returns the responses after `created`.
    pub fn watch(&self, key: &str) -> Result<Streaming<WatchResponse>> {
        let create = WatchCreateRequest { key: bytes(key), ..Default::default() };
        let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut request =
            tonic::Request::new(tokio_stream::once(first).chain(tokio_stream::pending()));
        request.metadata_mut().insert("hasleader", "true".parse().expect("it is printable"));
        let mut responses = block_on(WatchClient::new(self.channel()).watch(request))?.into_inner();
        assert!(next_response(&mut responses)?.created);
        Ok(responses)
    }
}

/// Returns the request for all keys.
pub fn all_keys_request() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Waits for the next response of a stream.
#[track_caller]
pub fn next_response<T>(responses: &mut Streaming<T>) -> Result<T> {
    let message = block_on(async { tokio::time::timeout(WAIT_TIMEOUT, responses.message()).await });
    Ok(message.expect("a response comes")?.expect("the stream goes on"))
}

fn bytes(text: &str) -> Bytes {
    text.to_string().into()
}
