//! The region of one of etcd's tenants, and how it differs from others.
//!
//! * Its voters are published in [`crate::shared::published`]. A learner is not: it may be gigabytes behind. Nor is a
//!   follower on a full disk, whose watches would stand still. Its store passes all calls to the leader.
//! * It never splits, and is merged only after the tenant was deleted.
//! * Every voter serves watches. So the leader announces each commit at once (`ready`), and serves no read that lacks
//!   an entry which a follower may have applied (`read`).
//! * A follower that lags refuses reads, which its store then forwards to the leader (`read`).
//! * It may have gigabytes. Its size is taken from the engine (`measure`), and its log may be longer (`log_gc`).

use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;

use super::Peer;
use crate::message::reply::Refusal;
use crate::shared::published::TenantReplica;
use crate::shared::store_context::StoreContext;

impl Peer {
    pub(super) fn tenant(&self) -> Option<TenantId> {
        TenantId::from_region(self.region())
    }

    /// Called last in a round, and so before its effects can replace or remove the data.
    pub fn publish_tenant(&mut self) {
        let is_voter =
            || self.region().peer_by_id(self.peer.peer_id()).is_some_and(|it| !it.is_learner());
        let tenant = self.tenant().filter(|_| {
            self.is_active() && !self.is_frozen() && is_voter() && !self.may_be_paused()
        });
        if let Some((former, _)) = self.published.take_if(|(former, _)| Some(*former) != tenant) {
            self.environment.tenants.remove(former);
        }
        let Some(tenant) = tenant else { return };
        let leader = self.leader().filter(|_| self.has_recent_leader()).map(|it| it.store());
        let term = Term::new(self.raft_group.raft.term);
        // From then on raft votes for a successor, which is a tick before `leader` is withdrawn.
        let has_timed_out =
            self.raft_group.raft.election_elapsed >= self.environment.config.election_ticks;
        let leaders_lost = self.published.as_ref().map_or(0, |(_, former)| {
            let is_lost = former.leader.is_some()
                && (leader.is_none() || has_timed_out)
                && former.term == term;
            former.leaders_lost + u64::from(is_lost)
        });
        let replica = TenantReplica {
            region: self.region().clone(),
            leader,
            term,
            leaders_lost,
            is_installing: self.installing.is_some(),
        };
        if self.published.as_ref().is_none_or(|(_, former)| *former != replica) {
            self.environment.tenants.set(tenant, &replica, self.applied.applied_index);
            self.published = Some((tenant, replica));
        }
    }

    /// A tenant stays deleted, so this holds until the merge is done.
    pub(super) fn check_no_live_tenant(&self, region: &Region) -> Result<(), Refusal> {
        let StoreContext { tenants, engine, .. } = &self.environment;
        match TenantId::from_region(region).filter(|it| !tenants.is_deleted(engine.view(), *it)) {
            Some(tenant) => Err(Refusal::Admin(format!("{tenant} needs a region of its own"))),
            None => Ok(()),
        }
    }
}
