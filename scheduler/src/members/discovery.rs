//! Decides what a scheduler without data does. All machines start with the same command line, also after losing their
//! disk, so no flag can say "bootstrap a cluster".
//!
//! The process probes every address that it knows. If one of them has a cluster, it joins. Only if *all* of them
//! respond that they have none does the process with the lowest address bootstrap one.
//!
//! **Invariant.** Two processes whose lists overlap do not both bootstrap a cluster. Hello messages carry the lists in
//! both directions, so at least one of the two learns of the other and must probe it. Checked by `member_seeds_hold`.

use std::collections::{BTreeMap, BTreeSet};

use skerry_base::time::CLOCK_TOLERANCE_MS;
use skerry_proto::memberpb::HelloMessage;

use crate::planted::planted_bug;

/// What a scheduler without data does after a round of probes.
#[derive(Debug, PartialEq, Eq)]
pub enum DiscoveryDecision {
    /// Create a new cluster.
    Bootstrap,
    /// Join through the leader at this address.
    Join(String),
    /// Probe all addresses again. The text says why.
    Wait(String),
}

/// The addresses of all schedulers that a process has heard of.
#[derive(Debug, Default)]
pub struct KnownSchedulers {
    /// The addresses that this process was started with.
    configured: BTreeSet<String>,
    /// The latest list of each process that this one has exchanged hello messages with.
    peer_lists: BTreeMap<String, Vec<String>>,
}

impl KnownSchedulers {
    pub fn new(addresses: impl IntoIterator<Item = String>) -> KnownSchedulers {
        KnownSchedulers { configured: addresses.into_iter().collect(), peer_lists: BTreeMap::new() }
    }

    /// Returns the addresses to send in a hello message. Addresses known only from the lists of other processes are
    /// left out, or a mistyped address would keep circulating after its correction.
    pub fn direct_addresses(&self) -> Vec<String> {
        let addresses: BTreeSet<_> = self.configured.iter().chain(self.peer_lists.keys()).collect();
        addresses.into_iter().cloned().collect()
    }

    /// Returns every known address, including those from the lists of other processes.
    pub fn all(&self) -> BTreeSet<String> {
        self.peer_lists.values().flatten().cloned().chain(self.direct_addresses()).collect()
    }

    /// Learns the addresses in a request or a response.
    pub fn learn(&mut self, hello: &HelloMessage) {
        self.peer_lists.insert(hello.address.clone(), hello.known.clone());
    }

    /// Decides from the `responses` of one round of probes, keyed by the address that was dialled. After
    /// [`DiscoveryDecision::Bootstrap`], the caller must not respond to a hello message until the cluster exists.
    pub fn decide(
        &mut self,
        own_hello: &HelloMessage,
        responses: &BTreeMap<String, HelloMessage>,
    ) -> DiscoveryDecision {
        let own_address = &own_hello.address[..];

        // Two processes with one address could both believe that they have the lowest address.
        let is_address_shared = responses.values().any(|response| {
            response.address == own_address && response.process != own_hello.process
        });
        if is_address_shared {
            return DiscoveryDecision::Wait(format!(
                "another scheduler also advertises {own_address}"
            ));
        }

        // Learn first, so that an address that is new in this round must respond too.
        for response in responses.values() {
            self.learn(response);
        }

        if let Some((leader, _)) = responses.iter().find(|(_, response)| response.leads) {
            return DiscoveryDecision::Join(leader.clone());
        }
        // A cluster exists, so bootstrapping is ruled out even while it cannot be joined.
        if let Some(member) = responses.values().find(|response| response.identity.is_some()) {
            return DiscoveryDecision::Wait(format!(
                "the group of {} has no leader",
                member.address
            ));
        }

        let unresponsive = self
            .all()
            .into_iter()
            .find(|address| *address != own_address && !responses.contains_key(address));
        planted_bug!(FoundedTwice, let unresponsive = None);
        if let Some(unresponsive) = unresponsive {
            return DiscoveryDecision::Wait(format!(
                "{unresponsive} is not responding, and may have a cluster already; if that address was a mistake, \
                 stop all schedulers before starting them again"
            ));
        }

        // Do not bootstrap with a clock that is ahead. Two other machines would have outvoted it, but one cannot.
        let others = responses.values().filter(|response| response.address != own_address);
        let behind = others.clone().filter(|response| {
            own_hello.wall_ms.saturating_sub(response.wall_ms) > CLOCK_TOLERANCE_MS
        });
        if 2 * behind.count() > others.count() {
            return DiscoveryDecision::Wait(
                "this machine's clock is ahead of the others; set it, and restart".to_string(),
            );
        }

        // Compare advertised addresses: one process may have been dialled under several names.
        match responses.values().map(|response| response.address.as_str()).min() {
            Some(lowest) if lowest < own_address => {
                DiscoveryDecision::Wait(format!("{lowest} is about to bootstrap the cluster"))
            }
            _ => DiscoveryDecision::Bootstrap,
        }
    }
}
