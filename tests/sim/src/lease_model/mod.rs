//! A model of the lease protocol that is small enough to be checked exhaustively.
//!
//! Its stores run the state machines of [`skerry_raftstore::lease`]. Around them is as much of raft as decides
//! elections: terms, votes, and a log that has only membership changes. `tests/quick/tests/simulation/lease_model.rs`
//! explores it with Stateright. The transitions are in this library because tests are compiled without optimisation.
//!
//! * **One holder.** The model follows the leases of the first store, the *holder*. The others campaign and win, but
//!   ask for no promises. Any stale read needs only one leader with a lease.
//! * **Network.** A message stays in the network forever. It may arrive at any later time, repeatedly or never.
//! * **Clocks.** Time passes in steps of half the support's duration. The holder's clock is the slow one, which is the
//!   worst case: a fast one shortens its leases, and a supporter may always end an epoch late.
//! * **Elections.** There are no timers and no pre-votes, so only a promise keeps a replica from voting. A candidate
//!   counts as elected once a quorum has voted, whether or not it learns of that.
//!
//! Splits, merges, hibernation and the code that connects the state machines to raft are left to the simulator.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use skerry_base::planted::plant;
use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::types::{PeerId, StoreId};
use skerry_raftstore::lease::{
    Acknowledgement, Epoch, Grant, Heartbeat, Lease, Promise, RestartWait, Support,
};
use skerry_raftstore::planted::{Planted, SWITCH};
use skerry_raftstore::region::has_quorum;

mod transitions;

/// Stores are numbered from 0. The number is also the id of the store and of its replica.
const STORES: usize = 4;
const HOLDER: usize = 0;
const FIRST_TERM: u64 = 1;

const SUPPORT_DURATION: Duration = Duration::from_secs(1);
/// How far the clocks of all stores but the holder advance in a step.
const TIME_STEP: Duration = Duration::from_millis(500);

/// The role of each store in the region's successive configurations. Store 3 replaces store 1, so that the first and
/// the last configuration have disjoint majorities.
const CONFIGURATIONS: [[PeerRole; STORES]; 3] = {
    use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
    [
        [Voter, Voter, Voter, Learner],
        [Voter, DemotingVoter, Voter, IncomingVoter],
        [Voter, Learner, Voter, Voter],
    ]
};

/// How often each kind of event may occur. This makes the model finite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Budget {
    pub time_steps: u8,
    pub campaigns: u8,
    pub restarts: u8,
    /// Leader transfers and voluntary step-downs.
    pub handovers: u8,
}

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub budget: Budget,
    /// The stores that the holder's liveness heartbeats can reach.
    pub supporters: &'static [usize],
    /// Whether the holder replaces a voter, through a joint configuration.
    pub changes_members: bool,
    /// By how much the holder's clock is slower than the others.
    pub drift_percent: u32,
    pub planted: Option<Planted>,
}

/// A candidate's request for votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Candidacy {
    candidate: usize,
    term: u64,
    last_index: usize,
    /// The configuration in which the candidate counts its votes.
    applied: usize,
    is_transfer: bool,
}

/// A message between stores. It comes from the holder, unless it names another sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    Heartbeat(Heartbeat),
    Acknowledgement { from: usize, acknowledgement: Acknowledgement },
    PromiseRequest { to: usize, term: u64, epoch: Epoch },
    Promise { from: usize, term: u64, epoch: Epoch },
    Release { term: u64 },
    TimeoutNow { term: u64 },
    VoteRequest(Candidacy),
    Vote { from: usize, candidacy: Candidacy },
}

/// A step of the model. A `usize` is the number of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    PassTime,
    Deliver(usize, Message),
    /// A store ends its support for the holder, if that has run out.
    ExpireSupport(usize),
    Campaign(usize),
    Restart(usize),
    StepDown,
    Transfer,
    /// A store receives the holder's log.
    Replicate(usize),
    /// A store applies the next membership change, if that is committed.
    ApplyChange(usize),
}

/// A store with its replica of the region.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Replica {
    incarnation: u64,
    term: u64,
    /// The last term in which the replica has voted.
    voted_in: u64,
    /// The number of membership changes in its log.
    last_index: usize,
    /// The number of membership changes that it has applied, and so the index of its configuration.
    applied: usize,

    // A restart resets the fields below.
    clock: Duration,
    support: Support,
    promise: Promise,
    restart_wait: Option<RestartWait>,
}

/// The state of all stores and of the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    replicas: [Replica; STORES],
    /// What the holder knows about each store's support.
    grants: [Grant; STORES],
    /// `Some` while the holder believes that it leads.
    lease: Option<Lease>,
    /// All messages that were ever sent, sorted.
    network: Vec<Message>,
    /// The highest term that has had a leader.
    elected_term: u64,
    remaining: Budget,
}

impl State {
    /// Returns a hash of the state.
    #[inline(never)]
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    /// Whether the holder believes that it leads, although a later leader has been elected.
    pub fn has_former_leader(&self) -> bool {
        self.lease.is_some() && self.elected_term > self.replicas[HOLDER].term
    }

    /// Whether the remaining campaigns are enough for the holder to lead, and for another replica to succeed it.
    fn may_have_former_leader(&self) -> bool {
        let term = self.replicas[HOLDER].term;
        let mut has_campaigned = false;
        let mut has_rival = false;
        for message in &self.network {
            if let Message::VoteRequest(candidacy) = message {
                has_campaigned |= candidacy.candidate == HOLDER && candidacy.term == term;
                has_rival |= candidacy.term > term;
            }
        }

        let may_lead = self.lease.is_some() || (has_campaigned && !self.has_stepped_down(term));
        u8::from(!may_lead) + u8::from(!has_rival) <= self.remaining.campaigns
    }

    fn has_stepped_down(&self, term: u64) -> bool {
        self.network.contains(&Message::Release { term })
    }

    /// Whether the holder knows that some store supports it now.
    pub fn has_support(&self) -> bool {
        let mut ends = self.grants.iter().filter_map(|grant| grant.lasts_until(grant.epoch()?));
        ends.any(|end| self.replicas[HOLDER].clock < end)
    }

    pub fn has_restarted_store(&self) -> bool {
        self.replicas.iter().any(|replica| replica.incarnation > 1)
    }

    pub fn has_begun_transfer(&self) -> bool {
        self.network.iter().any(|message| matches!(message, Message::TimeoutNow { .. }))
    }

    pub fn is_holder_reelected(&self) -> bool {
        self.lease.is_some() && self.replicas[HOLDER].term > FIRST_TERM
    }

    pub fn has_replaced_voter(&self) -> bool {
        self.replicas[HOLDER].applied == CONFIGURATIONS.len() - 1
    }
}

/// The states and transitions of a [`Scenario`].
pub struct LeaseModel {
    pub scenario: Scenario,
    /// The region after each membership change.
    regions: Vec<Region>,
}

impl LeaseModel {
    pub fn new(scenario: Scenario) -> LeaseModel {
        let count = if scenario.changes_members { CONFIGURATIONS.len() } else { 1 };
        let mut regions = Vec::new();
        for roles in &CONFIGURATIONS[..count] {
            let peers =
                (0..).zip(roles).map(|(id, role)| Peer { id, store_id: id, role: (*role).into() });
            regions.push(Region { peers: peers.collect(), ..Region::default() });
        }
        LeaseModel { scenario, regions }
    }

    /// Returns the state in which the holder has just been elected, and has no support yet.
    pub fn initial_state(&self) -> State {
        let replica = Replica {
            incarnation: 1,
            term: FIRST_TERM,
            voted_in: FIRST_TERM,
            last_index: 0,
            applied: 0,
            clock: Duration::ZERO,
            support: Support::new(1, SUPPORT_DURATION),
            promise: Promise::default(),
            restart_wait: None,
        };
        let mut state = State {
            replicas: std::array::from_fn(|_| replica.clone()),
            grants: Default::default(),
            lease: Some(Lease::default()),
            network: Vec::new(),
            elected_term: FIRST_TERM,
            remaining: self.scenario.budget,
        };
        self.run_holder(&mut state);
        state
    }

    /// Appends the actions that may be possible in `state`.
    pub fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::PassTime, Action::StepDown, Action::Transfer]);

        // The learner matters only if it becomes a voter.
        let stores = if self.scenario.changes_members { STORES } else { STORES - 1 };
        for store in 0..stores {
            actions.push(Action::Campaign(store));
            // Any other store has nothing to forget.
            if store == HOLDER || self.scenario.supporters.contains(&store) {
                actions.extend([Action::ExpireSupport(store), Action::Restart(store)]);
            }
            if self.scenario.changes_members {
                actions.extend([Action::Replicate(store), Action::ApplyChange(store)]);
            }

            let incoming = state.network.iter().filter(|message| self.is_recipient(store, message));
            actions.extend(incoming.map(|message| Action::Deliver(store, *message)));
        }
    }

    /// Returns the state after `action`, unless the action is impossible, changes nothing, or rules out a stale lease.
    pub fn next_state(&self, state: &State, action: Action) -> Option<State> {
        // The switch belongs to a thread, and the checker has its own.
        let _planted = plant(&SWITCH, self.scenario.planted);

        let mut next = state.clone();
        self.perform(&mut next, action)?;
        if next == *state || !next.may_have_former_leader() {
            return None;
        }
        self.run_holder(&mut next);
        Some(next)
    }

    /// Whether the holder would serve a read without asking another replica.
    pub fn has_lease(&self, state: &State) -> bool {
        let _planted = plant(&SWITCH, self.scenario.planted);
        let Some(lease) = &state.lease else { return false };

        let holder = &state.replicas[HOLDER];
        let grant_of = |store: StoreId| state.grants[store.get() as usize];
        let expiry =
            lease.expires_at(&self.regions[holder.applied], PeerId::new(HOLDER as u64), grant_of);
        expiry.is_some_and(|expiry| holder.clock < expiry)
    }

    fn is_recipient(&self, store: usize, message: &Message) -> bool {
        match message {
            Message::Heartbeat(_) | Message::Release { .. } => {
                self.scenario.supporters.contains(&store)
            }
            Message::Acknowledgement { .. } | Message::Promise { .. } => store == HOLDER,
            Message::PromiseRequest { to, .. } => store == *to,
            Message::TimeoutNow { .. } => store != HOLDER,
            Message::VoteRequest(candidacy) => store != candidacy.candidate,
            // Votes are counted when they are cast.
            Message::Vote { .. } => false,
        }
    }

    /// Whether the stores that satisfy `condition` are a quorum of a configuration.
    fn is_quorum(&self, configuration: usize, condition: impl Fn(usize) -> bool) -> bool {
        has_quorum(&self.regions[configuration], |peer| condition(peer.id as usize))
    }
}
