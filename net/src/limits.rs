//! Counts and limits open connections. `acceptor` takes a [`ConnectionSlot`] for each, and the `connection` holds it.
//!
//! * When the slots run out, a newcomer gets one from the certificate or tenant that has the most. If that is its own,
//!   it gets one from the address or user that has the most. It is refused only if it has the most itself.
//! * A connection to the etcd port that has no identity yet waits in a small pool, until its first valid token moves
//!   it to its user's share. So does one whose certificate has no slot left, because users may share a certificate.
//!
//! **Invariant.** A connection without an identity never takes the slot of one that has an identity. Checked by
//! `strangers_displace_only_each_other`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use skerry_base::budget::{Eviction, Shortage};

use crate::admission::hash;
use crate::config::SecurityConfig;
use crate::counters::OpenConnections;

/// The most connections without an identity. Their pool is an eighth of the limit otherwise.
const UNAUTHENTICATED_MAX: usize = 1_024;

/// What the handshake has shown about a peer.
#[derive(Clone, Copy)]
pub(crate) enum Identity<'a> {
    Plain,
    /// TLS without a certificate.
    Anonymous,
    /// A certificate's name, and the etcd user that it stands for on an etcd port.
    Certificate {
        name: &'a str,
        etcd_user: Option<&'a str>,
    },
    /// A node's certificate. Its connections are counted, but never refused or closed.
    Node,
}

/// Who gets one fair share of the connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Address(IpAddr),
    /// The hash of a certificate's name.
    Certificate(u64),
    Tenant(u32),
}

/// The client whose share a connection counts against.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Owner {
    group: Group,
    /// Identifies a tenant's user, or else the address.
    member: u64,
}

/// Connections by their owners. Ids grow over time.
#[derive(Default)]
pub(crate) struct ConnectionTable {
    owners: BTreeMap<u64, Owner>,
    groups: BTreeMap<Group, GroupConnections>,
}

#[derive(Default)]
struct GroupConnections {
    count: usize,
    /// The connections of each member, by id. No member has none.
    members: BTreeMap<u64, BTreeMap<u64, Arc<Eviction>>>,
}

impl GroupConnections {
    fn count_of(&self, member: u64) -> usize {
        self.members.get(&member).map_or(0, BTreeMap::len)
    }

    fn largest_member(&self) -> Option<&BTreeMap<u64, Arc<Eviction>>> {
        self.members.values().max_by_key(|connections| connections.len())
    }
}

impl ConnectionTable {
    fn insert(&mut self, id: u64, owner: Owner, eviction: Arc<Eviction>) {
        self.owners.insert(id, owner);
        let group = self.groups.entry(owner.group).or_default();
        group.count += 1;
        group.members.entry(owner.member).or_default().insert(id, eviction);
    }

    /// Removes a connection, unless it is not in this table.
    pub(crate) fn remove(&mut self, id: u64) -> Option<Arc<Eviction>> {
        let owner = self.owners.remove(&id)?;
        let group = self.groups.get_mut(&owner.group)?;
        let connections = group.members.get_mut(&owner.member)?;
        let eviction = connections.remove(&id);

        group.count -= 1;
        if connections.is_empty() {
            group.members.remove(&owner.member);
        }
        if group.count == 0 {
            self.groups.remove(&owner.group);
        }
        eviction
    }

    fn evict(&mut self, id: u64) {
        let eviction = self.remove(id).expect("a victim is chosen from the table");
        eviction.request(Shortage::Connections);
    }

    /// Adds a connection that has no identity. Beyond `capacity`, the address with the most loses the oldest of its
    /// newer half. The older half stays, so that in a burst those that have waited longest can finish. The newer half
    /// turns over, so that a flood does not shut out the others at its address.
    pub(crate) fn insert_displacing(
        &mut self,
        id: u64,
        address: IpAddr,
        eviction: Arc<Eviction>,
        capacity: usize,
    ) {
        if self.owners.len() >= capacity {
            let addresses = self.groups.values().filter_map(GroupConnections::largest_member);
            let busiest = addresses.min_by_key(|ids| (Reverse(ids.len()), ids.keys().next()));
            if let Some(&victim) = busiest.and_then(|ids| ids.keys().nth(ids.len() / 2)) {
                self.evict(victim);
            }
        }
        self.insert(id, Owner { group: Group::Address(network_of(address)), member: 0 }, eviction);
    }

    /// Closes the newest connection of a larger holder than `owner`. Returns `false` if there is none. The holder must
    /// be larger by two, or both would take the same slot from each other forever.
    fn evict_for(&mut self, owner: Owner) -> bool {
        let no_connections = GroupConnections::default();
        let own_group = self.groups.get(&owner.group).unwrap_or(&no_connections);
        let largest_group = self.groups.values().max_by_key(|group| group.count);

        let victim = match largest_group.filter(|group| group.count > own_group.count + 1) {
            Some(group) => group.largest_member(),
            None => own_group
                .largest_member()
                .filter(|ids| ids.len() > own_group.count_of(owner.member) + 1),
        };
        let Some(&id) = victim.and_then(|ids| ids.keys().next_back()) else { return false };
        self.evict(id);
        true
    }

    /// Like [`ConnectionTable::evict_for`], but only among the connections from the owner's address.
    fn evict_at_address(&mut self, owner: Owner) -> bool {
        let own_count =
            self.groups.get(&owner.group).map_or(0, |group| group.count_of(owner.member));
        let at_address = self.groups.values().filter_map(|group| group.members.get(&owner.member));
        let victim = at_address.max_by_key(|ids| ids.len()).filter(|ids| ids.len() > own_count + 1);

        let Some(&id) = victim.and_then(|ids| ids.keys().next_back()) else { return false };
        self.evict(id);
        true
    }
}

/// Returns the part of an address that its holder cannot vary. One machine usually has a whole IPv6 /64.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// The open connections of either the etcd ports of a process, or all its other ports.
pub(crate) struct ConnectionLimiter {
    limits: Limits,
    state: Mutex<State>,
}

#[derive(Clone, Copy)]
enum Limits {
    Main {
        total: u64,
        per_address: usize,
    },
    /// One machine may host hundreds of Kubernetes control planes with 63 connections each, so no limit per address
    /// would suit.
    Etcd {
        authenticated: usize,
        unauthenticated: usize,
    },
}

#[derive(Default)]
struct State {
    next_id: u64,
    by_kind: OpenConnections,
    by_address: BTreeMap<IpAddr, usize>,
    /// The connections that may be closed for a smaller holder.
    shared: ConnectionTable,
    unauthenticated: ConnectionTable,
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
    id: u64,
    address: IpAddr,
    is_tls: bool,
    is_authenticated: AtomicBool,
}

impl ConnectionLimiter {
    pub(crate) fn new(config: &SecurityConfig) -> Arc<ConnectionLimiter> {
        let limits = Limits::Main {
            total: config.connections_max.into(),
            per_address: config.connections_per_address_max as usize,
        };
        Arc::new(ConnectionLimiter { limits, state: Mutex::default() })
    }

    pub(crate) fn for_etcd(config: &SecurityConfig) -> Arc<ConnectionLimiter> {
        let total = config.etcd_connections_max as usize;
        let unauthenticated = (total / 8).min(UNAUTHENTICATED_MAX);
        let limits = Limits::Etcd { authenticated: total - unauthenticated, unauthenticated };
        Arc::new(ConnectionLimiter { limits, state: Mutex::default() })
    }

    /// Returns the number of open plain connections, and the number of open TLS connections.
    pub(crate) fn open_counts(&self) -> OpenConnections {
        self.state.lock().by_kind
    }

    /// Takes a slot for a new connection, which `eviction` closes if a smaller holder needs the slot later.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        address: IpAddr,
        identity: Identity<'_>,
        eviction: &Arc<Eviction>,
    ) -> Result<ConnectionSlot, LimitReached> {
        let owner = match identity {
            // Addresses do not count here, because one user could spread its connections over many.
            Identity::Certificate { name, etcd_user: Some(user) } => {
                Owner { group: Group::Certificate(hash(name)), member: hash(user) }
            }
            Identity::Certificate { name, etcd_user: None } => {
                Owner { group: Group::Certificate(hash(name)), member: hash(address) }
            }
            _ => Owner { group: Group::Address(network_of(address)), member: hash(address) },
        };

        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;

        let mut is_authenticated = true;
        match (self.limits, identity) {
            (_, Identity::Node) => {}
            (Limits::Main { total, per_address }, _) => {
                state.make_space_on_main_port(address, owner, total, per_address)?;
                // A plain connection may be a node's, so it is never closed for another.
                if matches!(identity, Identity::Certificate { .. }) {
                    state.shared.insert(id, owner, eviction.clone());
                }
            }
            (Limits::Etcd { authenticated, unauthenticated }, _) => {
                is_authenticated = !matches!(identity, Identity::Anonymous)
                    && state.make_space_on_etcd_port(owner, authenticated);
                if is_authenticated {
                    state.shared.insert(id, owner, eviction.clone());
                } else {
                    state.unauthenticated.insert_displacing(
                        id,
                        address,
                        eviction.clone(),
                        unauthenticated,
                    );
                }
            }
        }

        let is_tls = !matches!(identity, Identity::Plain);
        *state.by_address.entry(address).or_default() += 1;
        *state.count_of_kind(is_tls) += 1;
        Ok(ConnectionSlot {
            limiter: self.clone(),
            id,
            address,
            is_tls,
            is_authenticated: is_authenticated.into(),
        })
    }
}

impl State {
    fn remove(&mut self, id: u64) -> Option<Arc<Eviction>> {
        self.shared.remove(id).or_else(|| self.unauthenticated.remove(id))
    }

    fn count_of_kind(&mut self, is_tls: bool) -> &mut u64 {
        if is_tls { &mut self.by_kind.tls } else { &mut self.by_kind.plain }
    }

    /// Evicts a connection if a limit is reached. It stays counted until its task has closed it, which is soon.
    fn make_space_on_main_port(
        &mut self,
        address: IpAddr,
        owner: Owner,
        total: u64,
        per_address: usize,
    ) -> Result<(), LimitReached> {
        let may_evict = matches!(owner.group, Group::Certificate(_));
        if self.by_address.get(&address).is_some_and(|count| *count >= per_address) {
            let has_evicted = may_evict && self.shared.evict_at_address(owner);
            return if has_evicted { Ok(()) } else { Err(LimitReached::PerAddress) };
        }

        let is_full = self.by_kind.plain + self.by_kind.tls >= total;
        if is_full && !(may_evict && self.shared.evict_for(owner)) {
            return Err(LimitReached::Total);
        }
        Ok(())
    }

    fn make_space_on_etcd_port(&mut self, owner: Owner, capacity: usize) -> bool {
        self.shared.owners.len() < capacity || self.shared.evict_for(owner)
    }
}

impl ConnectionSlot {
    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::SeqCst)
    }

    /// Moves a connection of the etcd port to the share of a tenant's user.
    pub(crate) fn assign(&self, tenant: u32, user: u64) -> Result<(), LimitReached> {
        let Limits::Etcd { authenticated, .. } = self.limiter.limits else { return Ok(()) };
        let owner = Owner { group: Group::Tenant(tenant), member: user };

        let mut state = self.limiter.state.lock();
        let needs_slot = state.unauthenticated.owners.contains_key(&self.id);
        if needs_slot && !state.make_space_on_etcd_port(owner, authenticated) {
            return Err(LimitReached::EtcdShare);
        }

        // A connection that is in neither table is a node's, or has just been evicted.
        if let Some(eviction) = state.remove(self.id) {
            state.shared.insert(self.id, owner, eviction);
            self.is_authenticated.store(true, Ordering::SeqCst);
        }
        Ok(())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        state.remove(self.id);
        *state.count_of_kind(self.is_tls) -= 1;

        let count = state.by_address.get_mut(&self.address).expect("every slot is counted");
        *count -= 1;
        if *count == 0 {
            state.by_address.remove(&self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Open {
        slot: ConnectionSlot,
        eviction: Arc<Eviction>,
    }

    /// Opens up to `count` connections from the address that ends in `host`.
    fn open(
        limiter: &Arc<ConnectionLimiter>,
        host: u8,
        identity: Identity<'_>,
        count: usize,
    ) -> Vec<Open> {
        let open_one = |_| {
            let eviction = Arc::default();
            let slot = limiter.try_acquire([10, 0, 0, host].into(), identity, &eviction).ok()?;
            Some(Open { slot, eviction })
        };
        (0..count).map_while(open_one).collect()
    }

    fn certificate(name: &str) -> Identity<'_> {
        Identity::Certificate { name, etcd_user: None }
    }

    fn kept(connections: &[Open]) -> usize {
        connections.iter().filter(|open| !open.eviction.is_requested()).count()
    }

    /// Returns a limiter with 56 slots, and a pool of 8.
    fn etcd_limiter() -> Arc<ConnectionLimiter> {
        ConnectionLimiter::for_etcd(&SecurityConfig {
            etcd_connections_max: 64,
            ..Default::default()
        })
    }

    /// Logs a user in on up to `count` new connections.
    fn log_in(
        limiter: &Arc<ConnectionLimiter>,
        identity: Identity<'_>,
        tenant: u32,
        user: u64,
        count: usize,
    ) -> Vec<Open> {
        let log_in_once = |_| {
            open(limiter, 1, identity, 1)
                .pop()
                .filter(|open| open.slot.assign(tenant, user).is_ok())
        };
        (0..count).map_while(log_in_once).collect()
    }

    #[test]
    fn strangers_displace_only_each_other() {
        let limiter = etcd_limiter();
        let tenant = open(&limiter, 1, certificate("bank"), 56);
        let logging_in = open(&limiter, 2, Identity::Anonymous, 1);
        let strangers = [3, 4].map(|host| open(&limiter, host, Identity::Anonymous, 100));

        assert_eq!([kept(&tenant), kept(&logging_in)], [56, 1]);
        assert_eq!(kept(&strangers[0]) + kept(&strangers[1]), 7);
        assert!(!strangers[0][0].eviction.is_requested(), "the oldest may finish its login");
        assert!(!strangers[1][99].eviction.is_requested(), "the newest may begin it");
        assert!(!logging_in[0].slot.is_authenticated());

        logging_in[0].slot.assign(2, 0).unwrap();
        assert!(logging_in[0].slot.is_authenticated());
        assert_eq!(kept(&tenant), 55);
    }

    #[test]
    fn tenants_and_then_their_users_get_equal_shares() {
        let limiter = etcd_limiter();
        let shared_certificate = certificate("shop");
        let hostile_user = log_in(&limiter, shared_certificate, 1, 1, 100);
        assert_eq!(kept(&hostile_user), 56);

        let other_tenant = log_in(&limiter, Identity::Anonymous, 2, 1, 100);
        assert_eq!([kept(&hostile_user), kept(&other_tenant)], [28, 28]);
        assert!(!hostile_user[0].eviction.is_requested(), "the newest goes first");

        let other_user = log_in(&limiter, Identity::Anonymous, 1, 2, 100);
        assert_eq!(
            [&hostile_user, &other_user, &other_tenant].map(|open| kept(open)),
            [14, 14, 28]
        );

        drop((hostile_user, other_user, other_tenant));
        let state = limiter.state.lock();
        assert!(state.shared.groups.is_empty() && state.by_address.is_empty());
    }

    #[test]
    fn a_user_with_many_addresses_does_not_displace_the_unused_connections_of_another() {
        let limiter = etcd_limiter();
        let user = |user| Identity::Certificate { name: "shop", etcd_user: Some(user) };
        let unused = open(&limiter, 1, user("app"), 20);
        let _hostile: Vec<_> =
            (1..200).map(|host| open(&limiter, host, user("hostile"), 1)).collect();
        assert_eq!(kept(&unused), 20);
    }

    #[test]
    fn a_certificate_cannot_lock_another_out_of_a_main_port_even_from_the_same_address() {
        for (total, per_address, admins_host) in [(20, 100, 2), (100, 20, 1)] {
            let limiter = ConnectionLimiter::new(&SecurityConfig {
                connections_max: total,
                connections_per_address_max: per_address,
                ..Default::default()
            });
            let hostile = open(&limiter, 1, certificate("shop"), 100);
            assert_eq!(kept(&hostile), 20);
            assert_eq!(open(&limiter, admins_host, Identity::Plain, 1).len(), 0);

            let admin = open(&limiter, admins_host, certificate("admin"), 100);
            assert_eq!([kept(&hostile), kept(&admin)], [10, 10]);
        }
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_count_as_one() {
        let network = |address: &str| network_of(address.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_ne!(network("::ffff:10.0.0.1"), network("::ffff:10.0.0.2"));
    }
}
