//! The leader lease protocol, as pure state machines. `docs/internals/store-liveness.md` explains the whole of it.
//!
//! 1. A store *supports* every store whose liveness heartbeats it receives ([`Support`]). Each uninterrupted period of
//!    support has its own [`Epoch`].
//! 2. It acknowledges the heartbeats, so that their sender knows a time before which that epoch cannot end ([`Grant`]).
//! 3. A follower *promises* its leader not to vote until the epoch ends ([`Promise`]).
//! 4. A leader has a *lease* while the promises of a quorum are certain to hold ([`Lease`]).
//!
//! **Invariant.** While a leader has a lease, no leader of a later term has been elected. Checked by
//! `raft_seeds_hold`.
//!
//! Nothing here reads a clock, takes a lock or sends a message, so a model checker can run the same code as a store.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;
use skerry_proto::types::{PeerId, StoreId};

use crate::planted::planted_bug;
use crate::region::has_quorum;

#[cfg(test)]
mod tests;

/// The share of a support's duration that a lease relies on. The rest allows for clock drift.
const LEASE_PERCENT: u32 = 90;
/// How much slower than another a store's clock may run.
const CLOCK_DRIFT_PERCENT_MAX: u32 = 10;
const _: () =
    assert!(LEASE_PERCENT + CLOCK_DRIFT_PERCENT_MAX <= 100, "a grant would outlast its epoch");

/// Returns how long a store may rely on support that lasts for `support` on the supporter's clock.
pub fn lease_duration(support: Duration) -> Duration {
    support / 100 * LEASE_PERCENT
}

/// Identifies one uninterrupted period in which one store supports another. The upper half is the supporter's
/// incarnation (its count of starts), so no epoch is used again after a restart. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

/// A store's request for support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Heartbeat {
    /// The sender's count of starts. Its clock readings are comparable only within one incarnation.
    pub incarnation: u64,
    /// The sender's clock before it sent the heartbeat.
    pub sent_at: MonotonicTime,
}

/// A supporter's statement that `epoch` lasts for at least `duration` from when it received `heartbeat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Acknowledgement {
    pub heartbeat: Heartbeat,
    pub epoch: Epoch,
    pub duration: Duration,
}

/// The support that this store gives to one other store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Support {
    /// The current epoch or, without support, the last one.
    epoch: Epoch,
    duration: Duration,
    /// The newest heartbeat of the current epoch, and when it arrived. `None` while there is no support.
    newest: Option<(Heartbeat, MonotonicTime)>,
    /// Whether heartbeats are ignored until the current epoch has ended.
    is_withdrawn: bool,
}

impl Support {
    /// Starts without support. `incarnation` is this store's, and each heartbeat earns support for `duration`.
    pub fn new(incarnation: u64, duration: Duration) -> Support {
        Support { epoch: Epoch(incarnation << 32), duration, newest: None, is_withdrawn: false }
    }

    /// Returns the current epoch, or `None` if the store is not supported.
    pub fn epoch(&self) -> Option<Epoch> {
        self.newest.map(|_| self.epoch)
    }

    /// Starts or extends the support. Returns `false` if the heartbeat is ignored.
    pub fn on_heartbeat(&mut self, heartbeat: Heartbeat, now: MonotonicTime) -> bool {
        // A reordered heartbeat may be from before a restart, and must not begin another epoch.
        if self.is_withdrawn || self.newest.is_some_and(|(newest, _)| heartbeat < newest) {
            return false;
        }

        // A restart has ended all of the sender's leases, so the old epoch need not run out.
        let former = self.epoch;
        let had_ended = self.newest.is_none();
        let continues_epoch =
            self.newest.is_some_and(|(newest, _)| newest.incarnation == heartbeat.incarnation);
        if !continues_epoch {
            self.epoch.0 += 1;
        }

        // The promises of an ended epoch would hold again, although their followers may have voted since.
        assert!(!had_ended || self.epoch > former, "an epoch that has ended must not resume");
        planted_bug!(EpochReused if had_ended && former.0 > 0, self.epoch = former);

        self.newest = Some((heartbeat, now));
        true
    }

    /// Ends the epoch if its time has run out. Calling this late is safe: promises then hold for longer.
    pub fn expire(&mut self, now: MonotonicTime) {
        if self.newest.is_some_and(|(_, received_at)| now >= received_at + self.duration) {
            self.newest = None;
            self.is_withdrawn = false;
        }
    }

    /// Lets the current epoch run out although heartbeats still arrive.
    pub fn withdraw(&mut self) {
        self.is_withdrawn = self.newest.is_some();
    }

    /// Returns the acknowledgement of the newest heartbeat, or `None` if the store is not supported.
    pub fn acknowledgement(&self) -> Option<Acknowledgement> {
        let (heartbeat, _) = self.newest?;
        Some(Acknowledgement { heartbeat, epoch: self.epoch, duration: self.duration })
    }
}

/// What this store knows about the support that one other store gives to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Grant {
    newest: Option<Acknowledgement>,
}

impl Grant {
    /// Records an acknowledgement, and returns whether it is news. `incarnation` is this store's.
    pub fn on_acknowledgement(
        &mut self,
        acknowledgement: Acknowledgement,
        incarnation: u64,
        now: MonotonicTime,
    ) -> bool {
        // A heartbeat from before a restart has the time of another clock.
        let heartbeat = acknowledgement.heartbeat;
        if heartbeat.incarnation != incarnation || heartbeat.sent_at > now {
            return false;
        }

        planted_bug!(
            SupportFromResponse,
            let acknowledgement =
                Acknowledgement { heartbeat: Heartbeat { incarnation, sent_at: now }, ..acknowledgement }
        );
        let is_news = Some(acknowledgement) > self.newest;
        if is_news {
            self.newest = Some(acknowledgement);
        }
        is_news
    }

    /// Returns the newest known epoch, in which leaders ask for promises. It may have ended.
    pub fn epoch(&self) -> Option<Epoch> {
        self.newest.map(|newest| newest.epoch)
    }

    /// Returns a time on this store's clock before which `epoch` does not end, if one is known.
    pub fn lasts_until(&self, epoch: Epoch) -> Option<MonotonicTime> {
        let newest = self.newest.filter(|newest| newest.epoch == epoch)?;
        Some(newest.heartbeat.sent_at + lease_duration(newest.duration))
    }
}

/// The time after a start in which no replica votes or campaigns. Promises are not stored, so this keeps them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RestartWait {
    until: MonotonicTime,
}

impl RestartWait {
    /// `support` is the longest duration of any support that the store may have given before it started.
    pub fn new(started_at: MonotonicTime, support: Duration) -> RestartWait {
        RestartWait { until: started_at + support }
    }

    pub fn is_over(&self, now: MonotonicTime) -> bool {
        planted_bug!(VoteAfterRestart, return true);
        now >= self.until
    }
}

/// A follower's promise to the leader of one term: it neither votes nor campaigns while its store supports the
/// leader's store in one epoch.
///
/// [`Promise::on_request`] and [`Promise::release`] are its only transitions. A given promise also stops holding when
/// its epoch ends, which needs no transition because an epoch never resumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Promise {
    /// There is no promise, and none may be made for a term before `next_term`.
    Released { next_term: u64 },
    /// The promise to the leader of `term`, which is on `store`.
    Given { term: u64, store: StoreId, epoch: Epoch },
}

impl Default for Promise {
    fn default() -> Promise {
        Promise::Released { next_term: 0 }
    }
}

impl Promise {
    /// Handles a request from the leader of `term`, which must be the follower's own term. `supported` is the epoch in
    /// which the leader's `store` is supported now. A request for any other may be from before that store restarted.
    pub fn on_request(
        &mut self,
        term: u64,
        store: StoreId,
        requested: Epoch,
        supported: Option<Epoch>,
    ) {
        if term >= self.oldest_open_term() && supported == Some(requested) {
            *self = Promise::Given { term, store, epoch: requested };
        }
    }

    /// Ends any promise for `term` or an earlier one. The caller must know that their leaders have no lease any more.
    pub fn release(&mut self, term: u64) {
        if term >= self.oldest_open_term() {
            *self = Promise::Released { next_term: term.saturating_add(1) };
        }
    }

    /// Requests and releases for earlier terms are late messages, and change nothing.
    fn oldest_open_term(&self) -> u64 {
        match *self {
            Promise::Released { next_term } => next_term,
            Promise::Given { term, .. } => term,
        }
    }

    /// Whether the follower is bound. `supported` returns the epoch in which a store is supported now.
    pub fn holds(&self, supported: impl FnOnce(StoreId) -> Option<Epoch>) -> bool {
        match *self {
            Promise::Given { store, epoch, .. } => supported(store) == Some(epoch),
            Promise::Released { .. } => false,
        }
    }

    /// Returns the epoch to confirm to the leader of `leader_term`, if it has the promise.
    pub fn epoch_in(&self, leader_term: u64) -> Option<Epoch> {
        match *self {
            Promise::Given { term, epoch, .. } if term == leader_term => Some(epoch),
            Promise::Given { .. } | Promise::Released { .. } => None,
        }
    }

    /// Returns the term of the promise, unless there is none or it was released.
    pub fn term(&self) -> Option<u64> {
        match *self {
            Promise::Given { term, .. } => Some(term),
            Promise::Released { .. } => None,
        }
    }
}

/// The promises that a leader has received in its term. Each term starts with a new `Lease`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lease {
    promises: BTreeMap<PeerId, Epoch>,
    is_revoked: bool,
}

impl Lease {
    /// Records a follower's promise for the leader's term.
    pub fn on_promise(&mut self, follower: PeerId, epoch: Epoch) {
        self.promises.insert(follower, epoch);
    }

    /// Returns the epoch of a follower's promise.
    pub fn promise_of(&self, follower: PeerId) -> Option<Epoch> {
        self.promises.get(&follower).copied()
    }

    /// Gives up the lease for the rest of the term. Must precede a leader transfer, which overrides all promises.
    pub fn revoke(&mut self) {
        planted_bug!(LeaseSurvivesTransfer, return);
        self.is_revoked = true;
    }

    pub fn is_revoked(&self) -> bool {
        self.is_revoked
    }

    /// Returns until when a quorum of `region` is bound to `leader`, which may be in the past. The lease of a sole
    /// voter ends at `Duration::MAX`. `region` must have the members that the leader has last applied.
    pub fn expires_at(
        &self,
        region: &metapb::Region,
        leader: PeerId,
        grant_of: impl Fn(StoreId) -> Grant,
    ) -> Option<MonotonicTime> {
        if self.is_revoked {
            return None;
        }

        let bound_until = |peer: &metapb::Peer| {
            if peer.peer_id() == leader {
                return Some(Duration::MAX);
            }
            let grant = grant_of(peer.store());
            planted_bug!(PromiseAssumed, return grant.lasts_until(grant.epoch()?));
            grant.lasts_until(self.promise_of(peer.peer_id())?)
        };
        let deadlines: Vec<(u64, MonotonicTime)> =
            region.peers.iter().filter_map(|peer| Some((peer.id, bound_until(peer)?))).collect();

        // The lease ends at the latest deadline until which a quorum is still bound.
        let is_quorum_bound = |time: &MonotonicTime| {
            planted_bug!(LeaseIgnoresMembership if *time < Duration::MAX, return true);
            has_quorum(region, |peer| {
                deadlines.iter().any(|(id, until)| *id == peer.id && until >= time)
            })
        };
        deadlines.iter().map(|(_, until)| *until).filter(is_quorum_bound).max()
    }
}
