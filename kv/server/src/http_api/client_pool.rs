//! The clients with which the HTTP API calls the cluster. Each caller has its own, with their connections. So the
//! requests of all of a caller's connections travel in batches, and one that a store holds back delays no other caller.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_client::{Client, Error, KeyspaceId, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::scheduler_client::SchedulerError;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, GrpcTransport, SchedulerClient};
use skerry_net::{Dialer, Peer, Security};
use skerry_proto::keyspacepb::KeyspaceState;
use skerry_scheduler::config::SchedulerConfig;
use tokio::sync::OnceCell;
use tonic::metadata::AsciiMetadataValue;

use super::reply::{Refusal, Result, quote_truncated};
use crate::config::address::local_dial_address;

/// Beyond this many clients, new callers are told apart only by their certificates, and no longer by their addresses.
const ADDRESSES_MAX: usize = 32;
/// A client that was unused for this long is dropped when the next one is made.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a keyspace is taken to stay enabled and to keep its name.
const KEYSPACE_CACHE_TTL: Duration = Duration::from_secs(2);

pub(super) struct ClientPool {
    /// Of the scheduler in this process.
    address: String,
    dialer: Dialer,
    /// With the default keyspace.
    cluster: OnceCell<(Arc<SchedulerClient>, Option<KeyspaceId>)>,
    clients: Mutex<CallerCache<[Client; 2]>>,
    /// With the time of the lookup.
    keyspaces: Mutex<BTreeMap<String, (KeyspaceId, Duration)>>,
}

impl ClientPool {
    pub(super) fn new(config: &SchedulerConfig, security: &Security) -> ClientPool {
        let dialer = security.impersonating_dialer();
        ClientPool {
            // A certificate need not name the loopback.
            address: if dialer.is_tls() {
                config.advertised_address().into()
            } else {
                local_dial_address(&config.addr)
            },
            dialer,
            cluster: OnceCell::new(),
            clients: Mutex::new(CallerCache(BTreeMap::new())),
            keyspaces: Mutex::default(),
        }
    }

    /// Returns two clients with the rights of `peer`: one uses streams, the other single calls. They retry until their
    /// deadlines, which the caller must set.
    pub(super) async fn clients(&self, peer: &Peer, keyspace: Option<&str>) -> Result<[Client; 2]> {
        let (scheduler, default) =
            self.cluster.get_or_try_init(|| Box::pin(self.connect())).await?;
        let keyspace = match (keyspace, default) {
            (None, _) => *default,
            (Some(name), Some(_)) => Some(Box::pin(self.keyspace(scheduler, name)).await?),
            (Some(_), None) => {
                let sentence = "only a cluster of API version 2 has keyspaces";
                return Err(Refusal::new(StatusCode::FORBIDDEN, sentence));
            }
        };
        let new = |identity: AsciiMetadataValue| {
            [GrpcOptions::STREAM, GrpcOptions::UNARY].map(|way| {
                let transport =
                    GrpcTransport::new(scheduler.clone(), way).on_behalf_of(identity.clone());
                let options = Options::default().with_timeout(Duration::MAX);
                Client::new(Arc::new(transport), None).with_options(options)
            })
        };
        let mut clients = self.clients.lock();
        let both = clients.get(peer, peer.ip(), SystemClock.monotonic(), new);
        Ok(both.each_ref().map(|client| client.in_keyspace(keyspace)))
    }

    async fn connect(&self) -> Result<(Arc<SchedulerClient>, Option<KeyspaceId>)> {
        let addresses = std::slice::from_ref(&self.address);
        let scheduler =
            Arc::new(SchedulerClient::connect_with(addresses, self.dialer.clone()).await?);
        let keyspace =
            Client::from_scheduler(scheduler.clone(), GrpcOptions::UNARY).await?.keyspace();
        Ok((scheduler, keyspace))
    }

    async fn keyspace(&self, scheduler: &SchedulerClient, name: &str) -> Result<KeyspaceId> {
        let now = SystemClock.monotonic();
        if let Some((id, _)) =
            self.keyspaces.lock().get(name).filter(|(_, at)| now < *at + KEYSPACE_CACHE_TTL)
        {
            return Ok(*id);
        }
        let id = match scheduler.keyspace(name).await {
            Ok(found) => found.id.filter(|_| found.state() == KeyspaceState::Enabled),
            Err(SchedulerError::Refused(_)) => None,
            Err(failure) => return Err(Error::from(failure).into()),
        };
        // Not 404, which would pass for a missing key.
        let id = id.and_then(|id| KeyspaceId::try_from(id).ok()).ok_or_else(|| {
            Refusal::new(
                StatusCode::FORBIDDEN,
                format!("no enabled keyspace is called {}", quote_truncated(name)),
            )
        })?;
        self.keyspaces.lock().insert(name.to_string(), (id, now));
        Ok(id)
    }
}

/// A value for each identity, with the time of its last use.
struct CallerCache<T>(BTreeMap<AsciiMetadataValue, (T, Duration)>);

impl<T> CallerCache<T> {
    fn get(
        &mut self,
        peer: &Peer,
        ip: IpAddr,
        now: Duration,
        new: impl FnOnce(AsciiMetadataValue) -> T,
    ) -> &T {
        let mut identity = peer.identity_with_address((ip, 0).into());
        if !self.0.contains_key(&identity) {
            self.0.retain(|_, (_, used)| now < *used + IDLE_TIMEOUT);
            if self.0.len() >= ADDRESSES_MAX {
                identity = peer.identity_with_address((Ipv4Addr::UNSPECIFIED, 0).into());
            }
        }
        let (value, used) = self.0.entry(identity).or_insert_with_key(|it| (new(it.clone()), now));
        *used = now;
        value
    }
}

#[cfg(test)]
mod tests {
    use skerry_net::SecurityConfig;

    use super::*;

    #[test]
    fn many_addresses_share_a_client_but_two_certificates_never_do() {
        let config =
            SecurityConfig { client_names: vec!["a".into(), "b".into()], ..Default::default() };
        let mut clients = CallerCache(BTreeMap::new());
        let mut get = |name, host, now| {
            let peer = Peer::from_name(name, &config).unwrap();
            clients.get(&peer, [10, 0, 0, host].into(), now, |it| it).clone()
        };
        (0..100).for_each(|host| drop(get("a", host, Duration::ZERO)));
        assert_eq!(get("a", 1, Duration::ZERO), "10.0.0.1:0 cn=61");
        assert_eq!(get("a", 99, Duration::ZERO), "0.0.0.0:0 cn=61");
        assert_eq!(get("b", 99, IDLE_TIMEOUT / 2), "0.0.0.0:0 cn=62");
        assert_eq!(get("a", 99, IDLE_TIMEOUT), "10.0.0.99:0 cn=61");
        assert_eq!(clients.0.len(), 2);
    }
}
