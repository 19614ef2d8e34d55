//! The store check: can a new caller connect to this store, and get a sizeable response that needs its disk?
//!
//! [Liveness](super::liveness) only shows that small packets pass on a connection that is already open. A store whose
//! reads hang, or whose certificate has expired, passes that test and serves no client.
//!
//! 1. A store asks one of its *checkers*, which are a few of its peers, to check it. Requests and results travel in
//!    liveness heartbeats, and the checker's [transport](crate::message::external::Transport) makes the call.
//! 2. After a failure it asks all its checkers, and keeps asking. If it fails repeatedly for most, it is *failing*.
//! 3. A failing store is *evicted* while most of its peers pass. It then gives up its leaders
//!    (`peer/leader_transfer.rs`). Its peers report that to the scheduler, which the store itself may not reach.
//!
//! A store that sees a peer come under suspicion has itself checked at once. A fault that they share therefore shows in
//! all stores before it is confirmed in any, and evicts none.
//!
//! **Invariant.** A store is evicted only while most of the stores that it reaches, counting itself, pass the check.
//! Checked by `a_fault_of_most_stores_moves_no_leader`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::raft_serverpb::{CheckState, RaftMessage, StoreCheck};
use skerry_proto::types::StoreId;
use slog::{Logger, info, warn};

use crate::message::external::CheckRequest;
use crate::planted::planted_bug;
use crate::shared::liveness::{STORES_MAX, liveness_in};

/// A store has at most this many checkers, so its cost does not grow with the cluster.
const CHECKERS_MAX: usize = 5;

/// The time between two checks of an idle store. They then make up less than a tenth of its traffic.
const IDLE_INTERVAL: Duration = Duration::from_secs(25);
/// The shortest time between two checks of a store that has clients, or has failed.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The bytes that the check of an idle store sends in each direction. They exceed an Ethernet frame.
const IDLE_CHECK_BYTES: u32 = 1_600;
/// The same for other checks. They exceed a jumbo frame.
pub const CHECK_BYTES: u32 = 10_000;

/// How many failures in a row confirm a fault.
const FAILURES_TO_CONFIRM: u32 = 3;
/// How many passed checks make up for one failure.
const PASSES_PER_FAILURE: u32 = 2;
/// How long a failure is reported to the scheduler. A store that keeps failing is checked more often than that.
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);
/// The longest description of a failure, because heartbeats must stay small.
const FAILURE_CHARS_MAX: usize = 200;

/// The recent results of the checks in one direction between two stores.
#[derive(Debug, Default)]
struct Results {
    /// How many checks must pass before the failures are forgotten.
    passes_needed: u32,
    /// Whether the failures were too many to be an accident. That holds until they are forgotten.
    is_confirmed: bool,
    last_failure: String,
    failed_at: MonotonicTime,
}

impl Results {
    fn record(&mut self, failure: Option<&str>, now: MonotonicTime) {
        let passes_needed_max = FAILURES_TO_CONFIRM * PASSES_PER_FAILURE;
        if let Some(failure) = failure {
            // Old failures may linger because no checks have followed them. They confirm nothing.
            if now >= self.failed_at + IDLE_INTERVAL {
                *self = Results::default();
            }
            self.passes_needed = passes_needed_max.min(self.passes_needed + PASSES_PER_FAILURE);
            self.is_confirmed |= self.passes_needed == passes_needed_max;
            self.last_failure = failure.chars().take(FAILURE_CHARS_MAX).collect();
            self.failed_at = now;
        } else {
            self.passes_needed = self.passes_needed.saturating_sub(1);
            self.is_confirmed &= self.passes_needed > 0;
        }
    }

    fn has_failures(&self) -> bool {
        self.passes_needed > 0
    }
}

/// The checks between this store and one other.
#[derive(Debug, Default)]
struct PeerChecks {
    /// The other store's latest heartbeat.
    received: StoreCheck,
    /// This store's open request, and its response to the other's.
    to_send: StoreCheck,
    requested_at: Option<MonotonicTime>,
    of_this_store: Results,
    of_peer: Results,
}

impl PeerChecks {
    /// Asks the peer for a check, unless it is still making one or has just made one.
    fn request(&mut self, bytes: u32, now: MonotonicTime) {
        let is_recent = self.requested_at.is_some_and(|at| now < at + ACTIVE_INTERVAL);
        if self.to_send.request == 0 && !is_recent {
            // Unlike a counter, the time differs from the numbers that this store used before a restart.
            self.to_send.request = 1 + now.as_millis() as u64;
            self.to_send.request_bytes = bytes;
            self.requested_at = Some(now);
        }
    }
}

#[derive(Debug, Default)]
struct Checks {
    state: CheckState,
    /// The stores that take part in checks. Those of release 0.2.0 do not, and count as passing.
    peers: BTreeMap<StoreId, PeerChecks>,
    /// Whether this store has served clients since its last check.
    has_clients: bool,
    /// Whether another store has come under suspicion since the last tick.
    has_new_suspect: bool,
}

impl Checks {
    fn state_of(&self, store: StoreId) -> CheckState {
        self.peers.get(&store).map_or(CheckState::Passing, |peer| peer.received.state())
    }

    /// Derives this store's state from the results that its `checkers` have sent.
    fn evaluate(&self, checkers: &[StoreId], reachable: &[StoreId]) -> CheckState {
        let holds_for_most = |test: fn(&Results) -> bool| {
            let count = checkers.iter().filter(|id| test(&self.peers[*id].of_this_store)).count();
            2 * count > checkers.len()
        };
        if !holds_for_most(Results::has_failures) {
            return CheckState::Passing;
        }
        if !holds_for_most(|results| results.is_confirmed) {
            return CheckState::Suspected;
        }

        let passing = reachable.iter().filter(|id| self.state_of(**id) == CheckState::Passing);
        let do_most_pass = 2 * passing.count() > reachable.len() + 1;
        if do_most_pass { CheckState::Evicted } else { CheckState::Failing }
    }

    /// Asks for the checks that are due.
    fn request_checks(&mut self, checkers: &[StoreId], now: MonotonicTime) {
        let is_checker = |(id, _): &(&StoreId, &mut PeerChecks)| checkers.contains(id);
        let mut checkers: Vec<&mut PeerChecks> =
            self.peers.iter_mut().filter(is_checker).map(|(_, peer)| peer).collect();

        // One failure may be the checker's fault. The others must decide.
        let has_failures = checkers.iter().any(|checker| checker.of_this_store.has_failures());
        if std::mem::take(&mut self.has_new_suspect) || has_failures {
            for checker in checkers {
                checker.request(CHECK_BYTES, now);
            }
            return;
        }

        // Otherwise the checkers take turns.
        let interval = if self.has_clients { ACTIVE_INTERVAL } else { IDLE_INTERVAL };
        let checked_at = checkers.iter().filter_map(|checker| checker.requested_at).max();
        checkers.retain(|checker| checker.to_send.request == 0);
        if checked_at.is_none_or(|at| now >= at + interval)
            && let Some(next) = checkers.into_iter().min_by_key(|checker| checker.requested_at)
        {
            next.request(if self.has_clients { CHECK_BYTES } else { IDLE_CHECK_BYTES }, now);
            self.has_clients = false;
        }
    }
}

/// A store's part in the checks: its own state, and what it knows of its peers.
#[derive(Debug)]
pub(crate) struct StoreChecks {
    store_id: StoreId,
    checks: Mutex<Checks>,
    /// A copy of the state, which replicas read at every tick.
    is_evicted: AtomicBool,
}

impl StoreChecks {
    pub(crate) fn new(store_id: StoreId) -> StoreChecks {
        StoreChecks { store_id, checks: Mutex::default(), is_evicted: AtomicBool::new(false) }
    }

    /// Whether this store must give up its leaders.
    pub(crate) fn is_evicted(&self) -> bool {
        planted_bug!(FailedCheckIgnored, return false);
        self.is_evicted.load(Ordering::Relaxed)
    }

    /// Returns the state that another store has last announced.
    pub(crate) fn state_of(&self, store: StoreId) -> CheckState {
        self.checks.lock().state_of(store)
    }

    /// Returns why `store` fails the checks that this store makes, if that is certain enough to report.
    pub(crate) fn failure_of(&self, store: StoreId, now: MonotonicTime) -> Option<String> {
        let checks = self.checks.lock();
        let results = &checks.peers.get(&store)?.of_peer;
        let is_current = results.has_failures() && now < results.failed_at + FAILURE_LIFETIME;
        // If this store fails and the other does not, the fault is here.
        let is_certain = checks.state_of(store) >= CheckState::Failing
            || (results.is_confirmed && checks.state == CheckState::Passing);
        (is_current && is_certain).then(|| results.last_failure.clone())
    }

    pub(crate) fn on_client_activity(&self) {
        self.checks.lock().has_clients = true;
    }

    /// Handles the check's part of a liveness heartbeat. Returns the check that its sender asks for, if that is new.
    pub(crate) fn receive(
        &self,
        heartbeat: &RaftMessage,
        now: MonotonicTime,
    ) -> Option<CheckRequest> {
        let sender = heartbeat.from_peer?.store();
        let mut checks = self.checks.lock();
        let Some(message) = &liveness_in(heartbeat)?.check else {
            // The sender may have been rolled back to release 0.2.0.
            checks.peers.remove(&sender);
            return None;
        };
        if checks.peers.len() >= STORES_MAX && !checks.peers.contains_key(&sender) {
            return None;
        }

        checks.has_new_suspect |= checks.state_of(sender) == CheckState::Passing
            && message.state() != CheckState::Passing;

        let peer = checks.peers.entry(sender).or_default();
        if message.response != 0 && message.response == peer.to_send.request {
            peer.of_this_store.record(message.failure.as_deref(), now);
            peer.to_send.request = 0;
            peer.to_send.request_bytes = 0;
        }

        // Heartbeats may be lost, so each repeats the request until it is answered, and the response until then.
        let previous = std::mem::replace(&mut peer.received, message.clone());
        if message.request == previous.request {
            return None;
        }
        peer.to_send.response = 0;
        peer.to_send.failure = None;

        let bytes = message.request_bytes.min(CHECK_BYTES);
        (message.request != 0).then_some(CheckRequest {
            store_id: sender,
            number: message.request,
            bytes,
        })
    }

    /// Records the result of a check that this store has made.
    pub(crate) fn finish(&self, request: CheckRequest, failure: Option<&str>, now: MonotonicTime) {
        let mut checks = self.checks.lock();
        let Some(peer) = checks.peers.get_mut(&request.store_id) else { return };
        peer.of_peer.record(failure, now);

        if request.number != 0 && request.number == peer.received.request {
            peer.to_send.response = request.number;
            peer.to_send.failure = failure.map(|_| peer.of_peer.last_failure.clone());
        }
    }

    /// Updates this store's state, and asks for the checks that are due. `reachable` lists, in the order of their ids,
    /// the stores with which heartbeats pass in both directions.
    pub(crate) fn tick(&self, reachable: &[StoreId], now: MonotonicTime, logger: &Logger) {
        let mut checks = self.checks.lock();

        // The checkers are the stores that follow this one by id, which spreads the work evenly. An evicted store may
        // fail every check that it makes.
        let (lower, higher) =
            reachable.split_at(reachable.partition_point(|id| *id < self.store_id));
        let can_check = |id: &StoreId| {
            checks.peers.contains_key(id) && checks.state_of(*id) != CheckState::Evicted
        };
        let checkers: Vec<StoreId> =
            higher.iter().chain(lower).copied().filter(can_check).take(CHECKERS_MAX).collect();

        let state = checks.evaluate(&checkers, reachable);
        let previous = std::mem::replace(&mut checks.state, state);
        self.is_evicted.store(state == CheckState::Evicted, Ordering::Relaxed);

        if state >= CheckState::Failing && state != previous {
            let mut results = checkers.iter().map(|id| &checks.peers[id].of_this_store);
            let reason =
                results.find(|results| results.is_confirmed).map(|found| &found.last_failure);
            warn!(logger, "this node fails the checks that its peers make"; "reason" => reason,
                "gives_up_leaders" => state == CheckState::Evicted);
        } else if state < CheckState::Failing && previous >= CheckState::Failing {
            info!(logger, "this node no longer fails the checks that its peers make");
        }

        checks.request_checks(&checkers, now);
    }

    /// Adds the check's part to a liveness heartbeat.
    pub(crate) fn attach_to(&self, heartbeat: &mut RaftMessage) {
        let checks = self.checks.lock();
        let peer = checks.peers.get(&heartbeat.to_peer.unwrap_or_default().store());
        let to_send = peer.map(|peer| peer.to_send.clone()).unwrap_or_default();

        let liveness = heartbeat.extra_msg.as_mut().and_then(|extra| extra.liveness.as_mut());
        liveness.expect("this is a liveness heartbeat").check =
            Some(StoreCheck { state: checks.state.into(), ..to_send });
    }
}
