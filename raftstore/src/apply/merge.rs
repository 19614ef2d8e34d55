//! Applies the steps of a merge. [`crate::peer`] decides when to propose them.
//!
//! **Invariants.** Every step raises the region's version, and is refused at any epoch but the one that it was proposed
//! at. An absorb writes the target's new range and the source's tombstone in one batch. It moves no data: the frozen
//! source on this store already has all of it. Checked by `a_merge_without_its_frozen_source_stops_the_store` and
//! `merge_seeds_hold`.

use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::RaftRequestHeader;
use skerry_proto::raft_serverpb::PeerState;

use super::applier::{Applier, EntryResult};
use crate::engine::WriteBatch;
use crate::message::RegionChange;
use crate::message::reply::Refusal;
use crate::planted::planted;
use crate::region::state::{
    newest_commit, normal_state, put_region_state, region_gone_state, region_state,
};
use crate::shared::store_context::StoreContext;
use crate::{Result, region};

pub(super) fn apply_step(
    applier: &mut Applier,
    header: &RaftRequestHeader,
    step: Step,
    environment: &StoreContext,
    batch: &mut WriteBatch,
) -> Result<EntryResult> {
    if header.region_epoch.unwrap_or_default() != applier.region.epoch() {
        return Ok(Err(Refusal::EpochNotMatch(vec![applier.region.clone()])));
    }
    let is_frozen = applier.merge.as_ref().and_then(Step::target).is_some();
    let kind = step.kind();
    if is_frozen != (kind == Kind::Thaw) {
        return Err(applier.corrupted(format!("the region cannot take the step {kind:?}")));
    }
    let after = match (kind, &step.other) {
        (Kind::Absorb, Some(source)) => {
            check_local_source_frozen(source, applier, environment)?;
            let of_source = newest_commit(&*environment.engine, source.region_id())?;
            planted!(NewestCommitLostInMerge, let of_source = Some(0));
            let newest = &mut applier.state.newest_commit;
            *newest = newest.zip(of_source).map(|(target, source)| target.max(source));
            put_region_state(batch, &region_gone_state(source));
            region::merge(source, &applier.region)
        }
        _ => region::next_version(&applier.region),
    };
    let region = applier.set_region(after);
    applier.merge = matches!(kind, Kind::Freeze | Kind::Absorb).then(|| step.clone());
    put_region_state(batch, &normal_state(&region, applier.merge.clone()));
    Ok(Ok(Some(RegionChange::Merge { region, step })))
}

/// Without the frozen source, this store would serve the merged region with a part of its data missing.
/// A store that was started from an old copy of its directory may lack it.
fn check_local_source_frozen(
    source: &metapb::Region,
    target: &Applier,
    environment: &StoreContext,
) -> Result<()> {
    let state = region_state(&*environment.engine, source.region_id())?.unwrap_or_default();
    let is_frozen = state.state() == PeerState::Normal
        && state.region.as_ref() == Some(source)
        && state.merge.as_ref().and_then(Step::target) == Some(&*target.region);
    if !is_frozen {
        return Err(target.corrupted(format!("it absorbs {source}, which is not frozen here")));
    }
    Ok(())
}
