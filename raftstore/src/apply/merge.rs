//! Applies the steps of a merge. [`crate::peer`] decides when to propose them.
//!
//! **Invariants.** Every step raises the region's version, and is refused at any epoch but the one that it was proposed
//! at. An absorb writes the target's new range and the source's tombstone in one batch. It moves no data: the frozen
//! source on this store already has all of it. Checked by `a_merge_without_its_frozen_source_stops_the_store` and
//! `swarm_seeds_hold`.
//!
//! The *source* region is *frozen*, so that it serves nothing. Then either the *target* region *absorbs* its range, or
//! the source *thaws* and serves again.

use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::RaftRequestHeader;
use skerry_proto::raft_serverpb::PeerState;

use super::applier::EntryResult;
use crate::engine::WriteBatch;
use crate::message::reply::Refusal;
use crate::message::{Applier, RegionChange};
use crate::planted::planted_bug;
use crate::region::state::{
    apply_state, normal_state, put_region_state, region_gone_state, region_state,
};
use crate::shared::store_context::StoreContext;
use crate::{Result, region};

impl Applier {
    /// Applies one step of a merge to its source or target region.
    pub(super) fn apply_merge_step(
        &mut self,
        header: &RaftRequestHeader,
        step: Step,
        context: &StoreContext,
        batch: &mut WriteBatch,
    ) -> Result<EntryResult> {
        if header.region_epoch.unwrap_or_default() != self.region.epoch() {
            return Ok(Err(Refusal::EpochNotMatch(vec![self.region.clone()])));
        }

        // A frozen region can only thaw, and only a frozen region can thaw.
        let is_frozen = self.merge.as_ref().and_then(Step::target).is_some();
        let kind = step.kind();
        if is_frozen != (kind == Kind::Thaw) {
            return Err(self.corrupted(format!("the region cannot take the merge step {kind:?}")));
        }

        let new_region = match (kind, &step.other) {
            (Kind::Absorb, Some(source)) => self.absorb(source, context, batch)?,
            _ => region::next_version(&self.region),
        };
        let region = self.set_region(new_region);

        // `set_region` has cleared the previous step. Store this one with the region if it must survive a restart.
        if matches!(kind, Kind::Freeze | Kind::Absorb) {
            self.merge = Some(step.clone());
        }
        put_region_state(batch, &normal_state(&region, self.merge.clone()));
        Ok(Ok(Some(RegionChange::Merge { region, step })))
    }

    /// Adds the tombstone of `source` to `batch`, and returns this region extended by the source's range.
    fn absorb(
        &mut self,
        source: &metapb::Region,
        context: &StoreContext,
        batch: &mut WriteBatch,
    ) -> Result<metapb::Region> {
        self.check_local_source_frozen(source, context)?;

        let source_state = apply_state(&*context.engine, source.region_id())?;
        let [source_gc, target_gc] =
            [source_state.gc, self.state.gc].map(Option::unwrap_or_default);
        self.state.gc = Some(region::garbage::merge(source_gc, target_gc));

        // The merged region's newest commit timestamp is known only if both regions know theirs.
        let source_commit = source_state.newest_commit;
        planted_bug!(NewestCommitLostInMerge, let source_commit = Some(0));
        self.state.newest_commit = match (self.state.newest_commit, source_commit) {
            (Some(target_ts), Some(source_ts)) => Some(target_ts.max(source_ts)),
            _ => None,
        };

        put_region_state(batch, &region_gone_state(source));
        Ok(region::merge(source, &self.region))
    }

    /// Checks that this store has a replica of `source` that is frozen for a merge into this region. Otherwise the
    /// merged region would lack part of its data. That can happen if the store was started from an old copy of its
    /// directory.
    fn check_local_source_frozen(
        &self,
        source: &metapb::Region,
        context: &StoreContext,
    ) -> Result<()> {
        let state = region_state(&*context.engine, source.region_id())?.unwrap_or_default();
        let is_frozen = state.state() == PeerState::Normal
            && state.region.as_ref() == Some(source)
            && state.merge.as_ref().and_then(Step::target) == Some(&*self.region);
        if !is_frozen {
            return Err(self.corrupted(format!("it absorbs {source}, which is not frozen here")));
        }
        Ok(())
    }
}
