//! The one definition of fault tolerance: could this region lose one more voter, and still commit?
//!
//! It can if the other *working* voters form a quorum, in both halves of a joint configuration. A voter works if its
//! store sends heartbeats, passes its check and has disk space, and its leader reports it as neither down nor pending.
//! Learners do not count, so the move of a replica changes nothing.
//!
//! A region that is configured with one or two voters cannot lose one. It is at risk only while one does not work.
//!
//! The [health report](crate::health) and the [restart lock](crate::cluster::restarts) use this module. Through the
//! report, so do `ctl health`, `ctl ready`, the alerts and the web UI.
//!
//! **Invariant.** While the cluster is healthy, no region has needed a stopped or lagging voter for its next quorum for
//! longer than it takes to report that. Checked by `governed_seeds_hold`.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;
use skerry_raftstore::region::has_quorum;

use super::Placement;
use crate::planted::planted_bug;
use crate::schedule::rules::Rules;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The fewest voters with which a region keeps its quorum when one of them stops.
pub const VOTERS_MIN: usize = 3;

/// For how long the health report excuses a replica that has just become down or pending. Every election and split
/// makes the followers pending until they respond, and a busy store may respond late.
pub const LAG_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Why a region might not commit after the loss of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    /// The region would need its voter on this other store, which does not work.
    VoterNotWorking(StoreId),
    /// No leader has reported to this scheduler, so any replica may be behind.
    Unreported,
    /// The region has too few voters, and is configured to have more.
    TooFewVoters,
}

/// A copy of the state that is needed to judge regions without holding the cluster's mutex.
#[derive(Clone, Debug)]
pub struct FaultTolerance {
    /// The stores that work, each with the first heartbeat of its process.
    working_stores: BTreeMap<StoreId, Moment>,
    rules: Rules,
    grace_period: Duration,
    now: Moment,
}

impl Placement {
    /// Copies the state that fault tolerance depends on. A replica may be down or pending for `grace_period`.
    pub fn fault_tolerance(&self, grace_period: Duration, now: Moment) -> FaultTolerance {
        let failed_checks = self.links().failed_checks();
        let working = self
            .registered_stores()
            .filter(|store| self.is_responding(store.id(), now) && !store.has_full_disk())
            .filter(|store| !failed_checks.contains_key(&store.store.id));
        FaultTolerance {
            working_stores: working.map(|store| (store.id(), store.running_since)).collect(),
            rules: self.rules.clone(),
            grace_period,
            now,
        }
    }
}

impl FaultTolerance {
    /// Returns why the region might not commit without the store `lost`, or `None` if it would or is not meant to.
    pub fn risk_of_losing(&self, record: &RegionRecord, lost: StoreId) -> Option<Risk> {
        let is_left = |peer: &Peer| peer.store() != lost;
        let is_working =
            |peer: &Peer| self.is_store_working(peer.store()) && !self.is_behind(record, peer);
        let has_reported = record.leader.is_some();
        if has_reported && has_quorum(&record.region, |peer| is_left(peer) && is_working(peer)) {
            return None;
        }

        match record.voters().find(|peer| is_left(peer) && !is_working(peer)) {
            Some(peer) => Some(Risk::VoterNotWorking(peer.store())),
            None if !has_reported => Some(Risk::Unreported),
            // All other voters work, so a half of the configuration has fewer than `VOTERS_MIN`.
            None => (self.configured_voters(record) >= VOTERS_MIN).then_some(Risk::TooFewVoters),
        }
    }

    /// Whether there is a store that the region could not lose.
    pub fn is_at_risk(&self, record: &RegionRecord) -> bool {
        record.voters().any(|voter| self.risk_of_losing(record, voter.store()).is_some())
    }

    /// Whether a store sends heartbeats, passes its check, and has disk space.
    pub fn is_store_working(&self, store: StoreId) -> bool {
        self.working_stores.contains_key(&store)
    }

    /// Whether the leader reports a replica as down or pending, and the grace period does not excuse that.
    pub fn is_behind(&self, record: &RegionRecord, peer: &Peer) -> bool {
        planted_bug!(LaggingReplicasIgnored, return record.is_peer_down(peer));
        let Some(since) = record.unhealthy_since(peer) else { return false };

        // A replica that fell behind before its store came back has missed an outage, however short.
        let running_since = self.working_stores.get(&peer.store());
        let has_missed_outage =
            running_since.is_none_or(|start| since.monotonic <= start.monotonic);
        has_missed_outage || self.now.since(since).max(record.down_time(peer)) >= self.grace_period
    }

    /// Whether `count` replicas are fewer than the region should have, and too few to lose one.
    pub(in crate::cluster) fn are_too_few(&self, record: &RegionRecord, count: usize) -> bool {
        count < VOTERS_MIN.min(self.configured_voters(record))
    }

    fn configured_voters(&self, record: &RegionRecord) -> usize {
        self.rules.voters_at(&record.region.start_key)
    }
}
