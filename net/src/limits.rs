//! Counts and limits open connections. `acceptor` takes a [`ConnectionSlot`] for each, and the `connection` holds it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::config::SecurityConfig;
use crate::counters::OpenConnections;

/// The open connections of either the etcd ports of a process, or all its other ports.
pub(crate) struct ConnectionLimiter {
    limits: Limits,
    counts: Mutex<ConnectionCounts>,
}

#[derive(Clone, Copy)]
enum Limits {
    Fixed {
        total: u64,
        per_address: u64,
    },
    /// One machine may host hundreds of Kubernetes control planes with 63 connections each, so no fixed share would
    /// suit.
    Etcd {
        total: u64,
    },
}

/// The client whose limit a connection counts against.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SlotOwner {
    Address(IpAddr),
    Certificate(String),
}

#[derive(Default)]
struct ConnectionCounts {
    by_kind: OpenConnections,
    by_owner: BTreeMap<SlotOwner, u64>,
}

/// The limit that another connection would exceed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LimitReached {
    #[error("security.connections-max is reached")]
    Total,

    #[error("security.connections-per-address-max is reached")]
    PerAddress,

    #[error("this client has used up its share of security.etcd-connections-max")]
    EtcdShare,
}

/// Counts one connection until it is dropped.
pub(crate) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    owner: SlotOwner,
    is_tls: bool,
}

impl ConnectionLimiter {
    pub(crate) fn new(config: &SecurityConfig) -> Arc<ConnectionLimiter> {
        let limits = Limits::Fixed {
            total: config.connections_max.into(),
            per_address: config.connections_per_address_max.into(),
        };
        Arc::new(ConnectionLimiter { limits, counts: Mutex::default() })
    }

    pub(crate) fn for_etcd(config: &SecurityConfig) -> Arc<ConnectionLimiter> {
        let limits = Limits::Etcd { total: config.etcd_connections_max.into() };
        Arc::new(ConnectionLimiter { limits, counts: Mutex::default() })
    }

    /// Returns the number of open plain connections, and the number of open TLS connections.
    pub(crate) fn open_counts(&self) -> OpenConnections {
        self.counts.lock().by_kind
    }

    /// Takes a slot for a new connection. An exempt connection is counted, but never refused.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        address: IpAddr,
        certificate: Option<&str>,
        is_exempt: bool,
    ) -> Result<ConnectionSlot, LimitReached> {
        let owner = match (self.limits, certificate) {
            (Limits::Etcd { .. }, Some(name)) => SlotOwner::Certificate(name.to_string()),
            _ => SlotOwner::Address(address),
        };

        let mut counts = self.counts.lock();
        let open_count = counts.by_kind.plain + counts.by_kind.tls;
        let owner_count = counts.by_owner.get(&owner).copied().unwrap_or(0);
        match self.limits {
            _ if is_exempt => {}
            Limits::Fixed { total, .. } if open_count >= total => {
                return Err(LimitReached::Total);
            }
            Limits::Fixed { per_address, .. } if owner_count >= per_address => {
                return Err(LimitReached::PerAddress);
            }
            // Seven times the free slots is seven eighths of the slots that the other owners leave.
            Limits::Etcd { total } if owner_count >= 7 * total.saturating_sub(open_count) => {
                return Err(LimitReached::EtcdShare);
            }
            _ => {}
        }

        let is_tls = certificate.is_some();
        counts.by_owner.insert(owner.clone(), owner_count + 1);
        if is_tls {
            counts.by_kind.tls += 1;
        } else {
            counts.by_kind.plain += 1;
        }
        Ok(ConnectionSlot { limiter: self.clone(), owner, is_tls })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        if self.is_tls {
            counts.by_kind.tls -= 1;
        } else {
            counts.by_kind.plain -= 1;
        }

        let owner_count = counts.by_owner.get_mut(&self.owner).expect("every slot is counted");
        *owner_count -= 1;
        if *owner_count == 0 {
            counts.by_owner.remove(&self.owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_certificate_leaves_places_of_the_etcd_port_for_the_next() {
        let config = SecurityConfig { etcd_connections_max: 64, ..SecurityConfig::default() };
        let limiter = ConnectionLimiter::for_etcd(&config);
        let fill = |name| {
            let take = |host| limiter.try_acquire([10, 0, 0, host].into(), Some(name), false).ok();
            (0..100).map_while(take).collect::<Vec<_>>()
        };
        assert_eq!(["a", "b", "c", "d"].map(fill).map(|held| held.len()), [56, 7, 1, 0]);
        assert_eq!(fill("d").len(), 56, "all were given back");
    }
}
