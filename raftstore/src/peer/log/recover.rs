//! Opens a replica's log at startup, and detects that it has lost entries.
//!
//! The region's data is in another engine than the log. With the data, every write stores the *apply state*: the
//! truncated, commit and applied indexes. [`ReplicaLog::open`] combines it with what the log engine has:
//!
//! | the replica is          | the log engine has       | so the log holds                              |
//! | ----------------------- | ------------------------ | --------------------------------------------- |
//! | restarted               | entries and a hard state | the entries after the last truncated one      |
//! | new, for a new region   | nothing yet              | nothing, after index 5 of term 5              |
//! | new, for an old region  | nothing                  | nothing, at index 0, until a snapshot arrives |
//!
//! A region made by a split starts with data that no entry contains, so a replica added later needs a snapshot. Any
//! truncated index above 0 forces that; 5 is TiKV's choice.
//!
//! The apply state names entries that were durable in the log. A replica that has lost them must not vote or
//! acknowledge, so its store refuses to start.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::HardState;
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::types::RegionId;

use super::{EntryCache, ReplicaLog};
use crate::Result;
use crate::engine::log::LogEngine;
use crate::region::state::{corrupted, hard_state};

impl ReplicaLog {
    /// Opens the log of a region. Fails if it has lost entries that the apply state relies on.
    ///
    /// `split_hard_state` is the hard state of a region that a split has just made. It is still being written.
    pub(in crate::peer) fn open(
        region_id: RegionId,
        engine: Arc<dyn LogEngine>,
        apply_state: &RaftApplyState,
        split_hard_state: Option<HardState>,
        cache: EntryCache,
    ) -> Result<ReplicaLog> {
        let stored = engine.state(region_id.get())?;
        let truncated = apply_state.truncated_state.unwrap_or_default();
        let (stored_state, last_index) = match &stored {
            Some(state) => (hard_state(region_id, state)?, state.last_index.max(truncated.index)),
            None => (HardState::default(), truncated.index),
        };
        check_complete(region_id, engine.as_ref(), apply_state, stored.is_some(), last_index)?;

        let mut state = split_hard_state.unwrap_or(stored_state);

        // A new commit index alone triggers no write, so the apply state may know a higher one.
        state.commit = state.commit.max(apply_state.commit_index).max(apply_state.applied_index);

        // The term is at least that of the last committed entry (invariant 2), if the replica has any data yet.
        if apply_state.applied_index > 0 {
            state.term = state.term.max(apply_state.commit_term);
        }

        let mut log = ReplicaLog {
            region_id,
            engine,
            hard_state: state,
            truncated,
            last_index,
            last_term: truncated.term,
            durable: last_index,
            pending_appends: VecDeque::new(),
            cache,
        };
        log.last_term = log.look_up_term(last_index)?;
        Ok(log)
    }
}

/// Fails unless the stored log, which claims to end at `last_index`, has every entry that `applied` relies on.
fn check_complete(
    region_id: RegionId,
    log: &dyn LogEngine,
    applied: &RaftApplyState,
    has_state: bool,
    last_index: u64,
) -> Result<()> {
    let truncated = applied.truncated_state.unwrap_or_default();
    if applied.applied_index < truncated.index {
        return Err(corrupted(region_id, "entries were truncated before they were applied"));
    }

    // The raft state may be missing only if no entry of the log has been applied.
    if !has_state && applied.applied_index != truncated.index {
        return Err(corrupted(region_id, "its raft state is missing"));
    }

    // The log must reach the last entry known to be committed...
    let committed = applied.commit_index.max(applied.applied_index);
    if last_index < committed {
        let reason = format!("it ends with entry {last_index}, entry {committed} was committed");
        return Err(corrupted(region_id, reason));
    }

    // ...and hold that very entry, not one from another term.
    if applied.commit_index > truncated.index
        && let Some(entry) = log.entry(region_id.get(), applied.commit_index)?
        && entry.term != applied.commit_term
    {
        let reason = format!(
            "entry {} has term {}, but the committed entry has term {}",
            entry.index, entry.term, applied.commit_term
        );
        return Err(corrupted(region_id, reason));
    }

    // The engine must really have the range that the states describe.
    let bounds = log.bounds(region_id.get())?;
    let (first, last) =
        bounds.map_or((u64::MAX, truncated.index), |bounds| (bounds.first, bounds.last));
    let lacks_start = first > truncated.index + 1 && last_index > truncated.index;
    let lacks_end = last < last_index;
    if lacks_start || lacks_end {
        let reason = format!(
            "entries {}..={last_index} are needed, {first}..={last} are present",
            truncated.index + 1
        );
        return Err(corrupted(region_id, reason));
    }
    Ok(())
}
