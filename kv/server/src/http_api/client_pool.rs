//! The clients with which the HTTP API calls the cluster.
//!
//! Each caller has its own clients and store connections. Requests from all HTTP connections of one caller can
//! therefore be batched, and a caller that a store throttles delays no other caller.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::join_all;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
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

/// Beyond this many cached callers, new callers are distinguished only by certificate, and no longer by address.
const ADDRESSES_MAX: usize = 32;
/// A client that has been unused for this long is dropped when the next one is created.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a keyspace is assumed to stay enabled and to keep its name.
const KEYSPACE_CACHE_TTL: Duration = Duration::from_secs(2);

/// Creates and caches the clients of each caller.
pub(crate) struct ClientPool {
    /// The address of the scheduler in this process.
    address: String,
    dialer: Dialer,
    /// The scheduler client and the cluster's default keyspace, which the first request initializes.
    cluster: OnceCell<(Arc<SchedulerClient>, Option<KeyspaceId>)>,
    /// The streaming client and the unary client of each caller.
    clients: Mutex<CallerCache<[Client; 2]>>,
    /// The id of each keyspace by name, with the time at which it was looked up.
    keyspaces: Mutex<BTreeMap<String, (KeyspaceId, MonotonicTime)>>,
}

impl ClientPool {
    pub(super) fn new(config: &SchedulerConfig, security: &Security) -> ClientPool {
        let dialer = security.dialer();
        ClientPool {
            // With TLS, use the advertised address, because the certificate may not cover the loopback address.
            address: if dialer.is_tls() {
                config.advertised_address().into()
            } else {
                local_dial_address(&config.addr)
            },
            dialer,
            cluster: OnceCell::new(),
            clients: Mutex::new(CallerCache { entries: BTreeMap::new() }),
            keyspaces: Mutex::default(),
        }
    }

    /// Returns two clients with the permissions of `peer`: the first uses streams, and the second unary calls. They
    /// retry until their deadlines, which the caller must set.
    pub(super) async fn clients(&self, peer: &Peer, keyspace: Option<&str>) -> Result<[Client; 2]> {
        let (scheduler, default_keyspace) =
            self.cluster.get_or_try_init(|| Box::pin(self.connect())).await?;
        let keyspace = match (keyspace, default_keyspace) {
            (None, _) => *default_keyspace,
            (Some(name), Some(_)) => Some(Box::pin(self.keyspace(scheduler, name)).await?),
            (Some(_), None) => {
                let message = "only a cluster of API version 2 has keyspaces";
                return Err(Refusal::new(StatusCode::FORBIDDEN, message));
            }
        };

        let create_clients = |identity: AsciiMetadataValue| {
            [GrpcOptions::STREAM, GrpcOptions::UNARY].map(|grpc_options| {
                let transport = GrpcTransport::new(scheduler.clone(), grpc_options)
                    .on_behalf_of(identity.clone());
                let options = Options::default().with_timeout(Duration::MAX);
                Client::new(Arc::new(transport), None).with_options(options)
            })
        };

        let mut clients = self.clients.lock();
        let pair = clients.get(peer, peer.ip(), SystemClock.monotonic(), create_clients);
        Ok(pair.each_ref().map(|client| client.in_keyspace(keyspace)))
    }

    /// Closes the clients of all callers.
    pub(crate) async fn close(&self) {
        let pairs: Vec<_> = self.clients.lock().entries.values().cloned().collect();
        join_all(pairs.iter().flat_map(|(pair, _)| pair).map(Client::close)).await;
    }

    /// Connects to the scheduler, and looks up the default keyspace, which exists only with API version 2.
    async fn connect(&self) -> Result<(Arc<SchedulerClient>, Option<KeyspaceId>)> {
        let addresses = std::slice::from_ref(&self.address);
        let scheduler =
            Arc::new(SchedulerClient::connect_with(addresses, self.dialer.clone()).await?);
        let keyspace =
            Client::from_scheduler(scheduler.clone(), GrpcOptions::UNARY).await?.keyspace();
        Ok((scheduler, keyspace))
    }

    /// Returns the id of the enabled keyspace called `name`.
    async fn keyspace(&self, scheduler: &SchedulerClient, name: &str) -> Result<KeyspaceId> {
        let now = SystemClock.monotonic();
        if let Some((id, cached_at)) = self.keyspaces.lock().get(name)
            && now < *cached_at + KEYSPACE_CACHE_TTL
        {
            return Ok(*id);
        }

        let id = match scheduler.keyspace(name).await {
            Ok(keyspace) => keyspace.id.filter(|_| keyspace.state() == KeyspaceState::Enabled),
            Err(SchedulerError::Refused(_)) => None,
            Err(error) => return Err(Error::from(error).into()),
        };
        // The status is not 404, which a client would mistake for a missing key.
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

/// Caches a value for each caller.
struct CallerCache<T> {
    /// The value for each identity, with the time of its last use.
    entries: BTreeMap<AsciiMetadataValue, (T, MonotonicTime)>,
}

impl<T> CallerCache<T> {
    /// Returns the value for `peer` at `ip`. If there is none, evicts idle entries and creates it.
    fn get(
        &mut self,
        peer: &Peer,
        ip: IpAddr,
        now: MonotonicTime,
        create: impl FnOnce(AsciiMetadataValue) -> T,
    ) -> &T {
        let mut identity = peer.identity_with_address((ip, 0).into());
        if !self.entries.contains_key(&identity) {
            self.entries.retain(|_, (_, last_used)| now < *last_used + IDLE_TIMEOUT);
            if self.entries.len() >= ADDRESSES_MAX {
                identity = peer.identity_with_address((Ipv4Addr::UNSPECIFIED, 0).into());
            }
        }

        let (value, last_used) = self
            .entries
            .entry(identity)
            .or_insert_with_key(|identity| (create(identity.clone()), now));
        *last_used = now;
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
        let mut clients = CallerCache { entries: BTreeMap::new() };
        let mut get = |name, host, now| {
            let peer = Peer::from_name(name, &config).unwrap();
            clients.get(&peer, [10, 0, 0, host].into(), now, |identity| identity).clone()
        };

        for host in 0..100 {
            get("a", host, Duration::ZERO);
        }

        assert_eq!(get("a", 1, Duration::ZERO), "10.0.0.1:0 cn=61");
        assert_eq!(get("a", 99, Duration::ZERO), "0.0.0.0:0 cn=61");
        assert_eq!(get("b", 99, IDLE_TIMEOUT / 2), "0.0.0.0:0 cn=62");
        assert_eq!(get("a", 99, IDLE_TIMEOUT), "10.0.0.99:0 cn=61");
        assert_eq!(clients.entries.len(), 2);
    }
}
