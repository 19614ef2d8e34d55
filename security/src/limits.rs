//! Counts and limits open connections. `acceptor` takes a [`Place`] for each, and the `connection` holds it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crate::config::SecurityConfig;
use crate::locked;

/// On the etcd port, one holder may have this many times the places that are still free.
const ETCD_SHARE: u64 = 7;

/// The open connections of a process: those of its etcd ports, or those of all its other ports.
pub(crate) struct Places {
    limits: Limits,
    taken: Mutex<Taken>,
}

#[derive(Clone, Copy)]
enum Limits {
    Fixed {
        in_all: u64,
        per_address: u64,
    },
    /// One machine may host hundreds of control planes with 63 connections each, so no fixed share would suit.
    Etcd {
        in_all: u64,
    },
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Address(IpAddr),
    Certificate(String),
}

#[derive(Default)]
struct Taken {
    /// Plain connections, and those with TLS.
    by_kind: [u64; 2],
    by_holder: BTreeMap<Holder, u64>,
}

/// Counts one connection until it is dropped.
pub(crate) struct Place {
    places: Arc<Places>,
    holder: Holder,
    is_tls: bool,
}

impl Places {
    pub(crate) fn new(config: &SecurityConfig) -> Arc<Places> {
        let limits = Limits::Fixed {
            in_all: config.connections_max.into(),
            per_address: config.connections_per_address_max.into(),
        };
        Arc::new(Places { limits, taken: Mutex::default() })
    }

    pub(crate) fn for_etcd(config: &SecurityConfig) -> Arc<Places> {
        let limits = Limits::Etcd { in_all: config.etcd_connections_max.into() };
        Arc::new(Places { limits, taken: Mutex::default() })
    }

    pub(crate) fn open(&self) -> [u64; 2] {
        locked(&self.taken).by_kind
    }

    /// Fails with the limit that is reached.
    pub(crate) fn take(
        self: &Arc<Self>,
        address: IpAddr,
        certificate: Option<&str>,
        is_exempt: bool,
    ) -> Result<Place, &'static str> {
        let holder = match (self.limits, certificate) {
            (Limits::Etcd { .. }, Some(name)) => Holder::Certificate(name.to_string()),
            _ => Holder::Address(address),
        };
        let mut taken = locked(&self.taken);
        let open: u64 = taken.by_kind.iter().sum();
        let held = taken.by_holder.get(&holder).copied().unwrap_or(0);
        match self.limits {
            _ if is_exempt => {}
            Limits::Fixed { in_all, .. } if open >= in_all => {
                return Err("security.connections-max is reached");
            }
            Limits::Fixed { per_address, .. } if held >= per_address => {
                return Err("security.connections-per-address-max is reached");
            }
            Limits::Etcd { in_all } if held >= ETCD_SHARE * in_all.saturating_sub(open) => {
                return Err("this client has its share of security.etcd-connections-max");
            }
            _ => {}
        }
        let is_tls = certificate.is_some();
        taken.by_holder.insert(holder.clone(), held + 1);
        taken.by_kind[usize::from(is_tls)] += 1;
        Ok(Place { places: self.clone(), holder, is_tls })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = locked(&self.places.taken);
        taken.by_kind[usize::from(self.is_tls)] -= 1;
        let held = taken.by_holder.get_mut(&self.holder).expect("this place is counted");
        *held -= 1;
        if *held == 0 {
            taken.by_holder.remove(&self.holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_certificate_leaves_places_of_the_etcd_port_for_the_next() {
        let config = SecurityConfig { etcd_connections_max: 64, ..SecurityConfig::default() };
        let places = Places::for_etcd(&config);
        let fill = |name| {
            let take = |host| places.take([10, 0, 0, host].into(), Some(name), false).ok();
            Vec::from_iter((0..100).map_while(take))
        };
        assert_eq!(["a", "b", "c", "d"].map(fill).map(|held| held.len()), [56, 7, 1, 0]);
        assert_eq!(fill("d").len(), 56, "all were given back");
    }
}
