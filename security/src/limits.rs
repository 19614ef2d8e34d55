//! Counts and limits open connections. `acceptor` takes a [`Place`] for each, and the `connection` holds it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crate::config::SecurityConfig;
use crate::locked;

/// The open connections of all ports of a process.
pub(crate) struct Places {
    in_all_max: u32,
    per_address_max: u32,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    /// Plain connections, and those with TLS.
    by_kind: [u64; 2],
    by_address: BTreeMap<IpAddr, u32>,
}

/// Counts one connection until it is dropped.
pub(crate) struct Place {
    places: Arc<Places>,
    address: IpAddr,
    is_tls: bool,
}

impl Places {
    pub(crate) fn new(config: &SecurityConfig) -> Arc<Places> {
        Arc::new(Places {
            in_all_max: config.connections_max,
            per_address_max: config.connections_per_address_max,
            taken: Mutex::default(),
        })
    }

    pub(crate) fn open(&self) -> [u64; 2] {
        locked(&self.taken).by_kind
    }

    /// Fails with the limit that is reached.
    pub(crate) fn take(
        self: &Arc<Self>,
        address: IpAddr,
        is_tls: bool,
        is_exempt: bool,
    ) -> Result<Place, &'static str> {
        let mut taken = locked(&self.taken);
        if !is_exempt && taken.by_kind.iter().sum::<u64>() >= self.in_all_max.into() {
            return Err("security.connections-max is reached");
        }
        let of_address = taken.by_address.entry(address).or_default();
        if !is_exempt && *of_address >= self.per_address_max {
            return Err("security.connections-per-address-max is reached");
        }
        *of_address += 1;
        taken.by_kind[usize::from(is_tls)] += 1;
        Ok(Place { places: self.clone(), address, is_tls })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = locked(&self.places.taken);
        taken.by_kind[usize::from(self.is_tls)] -= 1;
        let of_address = taken.by_address.get_mut(&self.address).expect("this place is counted");
        *of_address -= 1;
        if *of_address == 0 {
            taken.by_address.remove(&self.address);
        }
    }
}
