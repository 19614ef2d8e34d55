//! Region splits: the leader proposes them, and every replica adopts the result.
//!
//! The apply worker creates the parts, in the entry's write batch. The replica then records all parts in the store's
//! meta atomically, and has the new replicas started. A leader's child campaigns at once, since the same entry will
//! create its peers.
//!
//! A replica has at most one split check pending. If a check finds the region too large but no split key, later checks
//! do not read it until its size has doubled or halved, or its range or the settings have changed. Meanwhile they only
//! look for other data after its first key ([`SplitCheckKind::AfterFirstKey`]).
//!
//! **Invariant.** From the commit of a split until it has applied it, a leader serves no lease reads, because a child
//! may have elected a leader on another store.
//! Checked by `a_leader_that_lags_behind_a_split_serves_no_key_of_the_new_region` and `raft_seeds_hold`.
//!
//! **Invariant.** Unless `raw-boundaries` allows it, no split makes keys unreadable for TiKV's transactional clients.
//! Checked by `a_leader_refuses_boundaries_that_clients_cannot_decode`.

use std::sync::Arc;

use skerry_proto::raft_cmdpb::{BatchSplitRequest, admin_request};
use skerry_proto::types::RegionId;
use skerry_proto::{boundary, metapb};
use slog::info;

use super::{Peer, epoch_not_match};
use crate::config::RaftConfig;
use crate::message::effects::{AskSplit, Effects};
use crate::message::reply::{Refusal, Reply};
use crate::message::{
    AdminResult, BackgroundTask, NewPeer, PeerOrigin, SplitCheckKind, Waiters, WorkerMessage,
};
use crate::region::size::{DataAmount, SizeEstimate};

/// What a replica remembers about its split checks.
#[derive(Debug, Default)]
pub(super) struct SplitCheckState {
    /// The data written since a check was last due.
    written: DataAmount,
    pending: Option<PendingCheck>,
    unsplittable: Option<Unsplittable>,
}

impl SplitCheckState {
    /// The data written since a check was last due.
    pub(super) fn written(&self) -> DataAmount {
        self.written
    }

    pub(super) fn record_written(&mut self, written: DataAmount) {
        self.written += written;
        if let Some(pending) = &mut self.pending {
            pending.written += written;
        }
    }
}

/// A split check whose result has not arrived yet.
#[derive(Debug, Default)]
struct PendingCheck {
    /// The data written since the request.
    written: DataAmount,
    /// Whether another check became due meanwhile.
    must_repeat: bool,
    /// Whether the settings have changed since the request.
    has_stale_config: bool,
}

/// The state of a region when a check found it too large, but found no split key.
#[derive(Debug)]
struct Unsplittable {
    /// The version of the region's epoch, which changes with its range.
    version: u64,
    bytes: u64,
}

impl Peer {
    /// Validates and proposes a split.
    pub(super) fn propose_split(
        &mut self,
        epoch: &metapb::RegionEpoch,
        request: BatchSplitRequest,
        reply: Reply<AdminResult>,
    ) {
        if let Err(refusal) = self.check_split(epoch, &request) {
            return reply.refuse(refusal);
        }

        // Propose the collected writes first: after the split, their epoch would be stale.
        self.propose_writes();
        self.write_out_locks();
        let data = self.encode_admin(admin_request::Command::Splits(request));
        if self.propose(data, Waiters::Admin(Some(reply))) {
            self.proposals.on_split_proposed(self.raft_group.raft.raft_log.last_index());
        }
    }

    fn check_split(
        &self,
        epoch: &metapb::RegionEpoch,
        request: &BatchSplitRequest,
    ) -> Result<(), Refusal> {
        let region = self.region();
        if *epoch != region.epoch() {
            return Err(epoch_not_match(region));
        }
        self.check_region_change_allowed()?;

        // This also protects a range that is not in use yet, which could otherwise never get its region.
        let policies = self.store_context.policies;
        if !request.requests.iter().all(|split| policies.allows_split_at(&split.split_key)) {
            return Err(Refusal::Admin("a reserved range is never split".to_string()));
        }

        // Every split passes here. The apply worker must not repeat this check, because settings differ among stores.
        let policy = self.store_context.config.raw_boundaries.into();
        for split in &request.requests {
            boundary::check(&split.split_key, region.bounds(), policy)
                .map_err(|error| Refusal::Admin(error.to_string()))?;
        }
        crate::region::check_split(region, request).map_err(Refusal::from)
    }

    /// Adopts an applied split. Starts the children, except for those in `skipped_ids`, whose ranges are cleared.
    pub(super) fn on_split_applied(
        &mut self,
        region: Arc<metapb::Region>,
        children: &[Arc<metapb::Region>],
        skipped_ids: &[RegionId],
        effects: &mut Effects,
    ) {
        info!(self.store_context.logger, "region split"; "region" => region.id, "into" => children.len() + 1);

        let store = self.store_context.store_id;
        let mut parts = vec![(region.clone(), self.peer.peer_id())];
        let (skipped, created): (Vec<_>, Vec<_>) =
            children.iter().partition(|child| skipped_ids.contains(&child.region_id()));
        for child in &created {
            let peer = child.peer_on_store(store).expect("children have the parent's stores");
            parts.push(((*child).clone(), peer.peer_id()));
        }
        let parent_id = self.region().region_id();
        self.raft_group.mut_store().set_region(region);
        self.store_context.meta.lock().split(&parts, parent_id);

        let is_leader = self.is_active() && self.is_leader();
        let campaign = is_leader && self.apply.applied_term() == self.raft_group.raft.term;
        let region_size = self.size.estimate.region_size / parts.len() as u64;

        // Equal shares are a guess. It counts as known only on a leader, where a measurement soon corrects it.
        let size = SizeEstimate {
            region_size,
            is_upper_bound: false,
            is_known: self.size.estimate.is_known && is_leader,
        };

        for child in created {
            let peer = *child.peer_on_store(store).expect("children have the parent's stores");
            let new_peer = NewPeer::new(child.clone(), peer, PeerOrigin::Split { campaign, size });
            effects.workers.push(WorkerMessage::Create(Box::new(new_peer)));
        }
        for child in skipped {
            effects.background.push(BackgroundTask::CleanRange { range: child.bounds().into() });
        }

        self.size.estimate = size;
        self.size.split_check.written = DataAmount::default();
        if self.is_active() {
            self.check_split_if_large(effects);
            self.measure_if_assumed(effects);
            self.update_delegate();
            self.report(effects);
        }
    }

    /// Accounts for written data, and requests a split check once enough has accumulated.
    pub(super) fn record_written(
        &mut self,
        written: DataAmount,
        has_deletes: bool,
        effects: &mut Effects,
    ) {
        self.size.record_written(written, has_deletes);

        let Some(leader) = self.role.leader_mut() else { return };
        leader.reports.record_written(written);
        if self.size.split_check.written.bytes >= self.store_context.config.split_check_size.bytes()
        {
            self.request_split_check(effects);
        }
    }

    /// Requests a split check if the region is estimated to be too large. One check yields only a few parts, and a
    /// previous leader may not have completed its split.
    pub(super) fn check_split_if_large(&mut self, effects: &mut Effects) {
        if self.is_leader()
            && self.size.estimate.region_size.needs_split(&self.store_context.config)
        {
            self.request_split_check(effects);
        }
    }

    /// Adopts new settings, and checks whether the region is too large under them.
    pub fn reconfigure(&mut self, config: Arc<RaftConfig>, effects: &mut Effects) {
        self.store_context.config = config;

        // The new settings may allow a split key that the old ones did not.
        self.size.split_check.unsplittable = None;
        if let Some(pending) = &mut self.size.split_check.pending {
            pending.has_stale_config = true;
        }
        self.check_split_if_large(effects);
    }

    fn request_split_check(&mut self, effects: &mut Effects) {
        self.size.split_check.written = DataAmount::default();
        if self.policy().never_splits {
            // This makes the next periodic report measure the region instead.
            self.size.estimate.is_upper_bound = false;
            return;
        }

        if let Some(pending) = &mut self.size.split_check.pending {
            pending.must_repeat = true;
            return;
        }

        let kind = if self.is_still_unsplittable() {
            SplitCheckKind::AfterFirstKey
        } else {
            self.size.split_check.unsplittable = None;
            SplitCheckKind::BySize
        };
        self.size.split_check.pending = Some(PendingCheck::default());
        effects.background.push(BackgroundTask::CheckSplit {
            region: self.region().clone(),
            kind,
            size: self.size.estimate,
        });
    }

    /// Whether a check has found no split key, and the region's size has neither halved nor doubled since.
    fn is_still_unsplittable(&self) -> bool {
        let Some(Unsplittable { version, bytes }) = self.size.split_check.unsplittable else {
            return false;
        };
        let size = self.size.estimate.region_size;
        let similar_sizes = bytes / 2..bytes.saturating_mul(2);

        version == self.region().epoch().version
            && size.needs_split(&self.store_context.config)
            && similar_sizes.contains(&size.bytes)
    }

    /// Handles the result of a split check. If there are split keys, asks the scheduler for new ids.
    pub fn on_split_check_result(
        &mut self,
        kind: SplitCheckKind,
        epoch: metapb::RegionEpoch,
        keys: Vec<bytes::Bytes>,
        size: SizeEstimate,
        effects: &mut Effects,
    ) {
        // Even a stale result ends the pending check, or the region would never be checked again.
        let request = self.size.split_check.pending.take_if(|_| kind != SplitCheckKind::Halve);
        if !self.is_active() {
            return;
        }

        if epoch == self.region().epoch() {
            // A measurement may have arrived meanwhile, and the check may have missed data written while it ran.
            let has_new_size = kind != SplitCheckKind::AfterFirstKey;
            if has_new_size && (size.is_upper_bound || !self.size.estimate.is_upper_bound) {
                let written = request
                    .as_ref()
                    .map_or(self.size.split_check.written, |request| request.written);
                self.size.estimate =
                    SizeEstimate { region_size: size.region_size + written, ..size };
            }

            let is_conclusive = kind == SplitCheckKind::BySize
                && size.is_upper_bound
                && request.as_ref().is_some_and(|request| !request.has_stale_config);
            if is_conclusive
                && keys.is_empty()
                && size.region_size.needs_split(&self.store_context.config)
            {
                self.size.split_check.unsplittable =
                    Some(Unsplittable { version: epoch.version, bytes: size.region_size.bytes });
            }

            if self.is_leader() && !keys.is_empty() {
                effects.split_requests.push(AskSplit {
                    region: self.region().clone(),
                    peer: self.peer,
                    keys,
                });
            }
        }

        if self.is_leader() && request.is_some_and(|request| request.must_repeat) {
            self.request_split_check(effects);
        }
    }
}
