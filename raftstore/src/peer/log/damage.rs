//! Detects at startup that a replica's log has lost entries.
//!
//! The log and the data are in different engines, and the apply state in the data engine names entries that were
//! durable in the log. A replica that has lost them must not vote or acknowledge, so its store refuses to start.

use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::types::RegionId;

use crate::Result;
use crate::engine::log::LogEngine;
use crate::state::damaged;

/// Fails unless the stored log, which claims to end at `last_index`, has every entry that `applied` relies on.
pub(super) fn check(
    region_id: RegionId,
    log: &dyn LogEngine,
    applied: &RaftApplyState,
    has_state: bool,
    last_index: u64,
) -> Result<()> {
    let truncated = applied.truncated_state.unwrap_or_default();
    if applied.applied_index < truncated.index {
        return Err(damaged(
            region_id,
            "entries were truncated before they were applied".to_string(),
        ));
    }
    // The raft state may be missing only if no entry of the log has been applied.
    if !has_state && applied.applied_index != truncated.index {
        return Err(damaged(region_id, "its raft state is missing".to_string()));
    }
    // The log must reach the last entry known to be committed...
    let known = applied.commit_index.max(applied.applied_index);
    if last_index < known {
        let reason = format!("it ends with entry {last_index}, entry {known} was committed");
        return Err(damaged(region_id, reason));
    }
    // ...and hold that very entry, not one from another term.
    if applied.commit_index > truncated.index
        && let Some(entry) = log.entry(region_id.get(), applied.commit_index)?
        && entry.term != applied.commit_term
    {
        let (index, term) = (entry.index, applied.commit_term);
        let reason = format!(
            "entry {index} has term {}, but the committed entry has term {term}",
            entry.term
        );
        return Err(damaged(region_id, reason));
    }
    // The engine must really have the range that the states describe.
    let bounds = log.bounds(region_id.get())?;
    let (first, last) =
        bounds.map_or((u64::MAX, truncated.index), |bounds| (bounds.first, bounds.last));
    if first > truncated.index + 1 && last_index > truncated.index || last < last_index {
        let reason = format!(
            "entries {}..={last_index} are needed, {first}..={last} are present",
            truncated.index + 1
        );
        return Err(damaged(region_id, reason));
    }
    Ok(())
}
