//! Decides what a scheduler without data does. All machines start with the same command line, also after losing their
//! disk, so no flag can say "found a cluster".
//!
//! The process probes every address that it knows. If one of them has a cluster, it joins. Only if *all* of them answer
//! that they have none does the lowest address found one.
//!
//! **Invariant.** Two processes whose lists overlap do not both found a cluster. Hello messages carry the lists in both
//! directions, so at least one of the two learns of the other and must ask it. Checked by `member_seeds_hold`.

use std::collections::{BTreeMap, BTreeSet};

use skerry_base::time::CLOCK_TOLERANCE_MS;
use skerry_proto::memberpb::HelloMessage;

use crate::planted::planted;

#[derive(Debug, PartialEq, Eq)]
pub enum DiscoveryDecision {
    Bootstrap,
    /// Join through the leader at this address.
    Join(String),
    /// Probe all addresses again. The text says why.
    Wait(String),
}

/// The addresses of all schedulers that a process has heard of.
#[derive(Debug, Default)]
pub struct KnownSchedulers {
    configured: BTreeSet<String>,
    /// The latest list of each process that this one has exchanged hello messages with.
    peer_lists: BTreeMap<String, Vec<String>>,
}

impl KnownSchedulers {
    pub fn new(listed: impl IntoIterator<Item = String>) -> KnownSchedulers {
        KnownSchedulers { configured: listed.into_iter().collect(), peer_lists: BTreeMap::new() }
    }

    /// The addresses to send in a hello message. Hearsay is not passed on, or a typo would outlive its correction.
    pub fn direct_addresses(&self) -> Vec<String> {
        self.configured
            .iter()
            .chain(self.peer_lists.keys())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .cloned()
            .collect()
    }

    pub fn all(&self) -> BTreeSet<String> {
        self.peer_lists.values().flatten().cloned().chain(self.direct_addresses()).collect()
    }

    /// Learns the addresses in a request or a response.
    pub fn learn(&mut self, hello: &HelloMessage) {
        self.peer_lists.insert(hello.address.clone(), hello.known.clone());
    }

    /// Judges one round of discovery, keyed by the address that was dialled. The caller must answer no hello message
    /// between [`DiscoveryDecision::Bootstrap`] and founding.
    pub fn decide(
        &mut self,
        own: &HelloMessage,
        answers: &BTreeMap<String, HelloMessage>,
    ) -> DiscoveryDecision {
        let own_address = &own.address[..];
        // Two processes with one address could both take themselves for the lowest.
        if answers
            .values()
            .any(|answer| answer.address == own_address && answer.process != own.process)
        {
            return DiscoveryDecision::Wait(format!(
                "another scheduler also advertises {own_address}"
            ));
        }
        // Learn first, so that an address from this round's answers must answer too.
        for answer in answers.values() {
            self.learn(answer);
        }
        if let Some((leader, _)) = answers.iter().find(|(_, answer)| answer.leads) {
            return DiscoveryDecision::Join(leader.clone());
        }
        // A cluster exists, so founding is ruled out even while it cannot be joined.
        if let Some(member) = answers.values().find(|answer| answer.identity.is_some()) {
            return DiscoveryDecision::Wait(format!(
                "the group of {} has no leader",
                member.address
            ));
        }
        let silent = self
            .all()
            .into_iter()
            .find(|address| *address != own_address && !answers.contains_key(address));
        planted!(FoundedTwice, let silent = None);
        if let Some(silent) = silent {
            return DiscoveryDecision::Wait(format!(
                "{silent} is not responding, and may have a cluster already; if that address was a mistake, \
                 stop all schedulers before starting them again"
            ));
        }
        // Two others would have outvoted this clock by now, but one cannot.
        let others = answers.values().filter(|answer| answer.address != own_address);
        let behind =
            others.clone().filter(|it| own.wall_ms.saturating_sub(it.wall_ms) > CLOCK_TOLERANCE_MS);
        if 2 * behind.count() > others.count() {
            return DiscoveryDecision::Wait(
                "this machine's clock is ahead of the others; set it, and restart".to_string(),
            );
        }
        // Compare advertised addresses: one process may have been dialled under several names.
        match answers
            .values()
            .map(|answer| &answer.address[..])
            .min()
            .filter(|lowest| *lowest < own_address)
        {
            Some(lowest) => {
                DiscoveryDecision::Wait(format!("{lowest} is about to found the cluster"))
            }
            None => DiscoveryDecision::Bootstrap,
        }
    }
}
