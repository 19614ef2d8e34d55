//! Offline recovery of a scheduler: from one surviving member, or from the stores if there is none.

use std::collections::BTreeSet;
use std::path::Path;

use skerry_base::time::{Clock, SystemClock};
use skerry_raftstore::engine::directory::MANIFEST;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::members::group;
use skerry_scheduler::members::identity::{self, MemberRecovery};
use skerry_scheduler::persist::{Change, Storage};
use skerry_scheduler::recovery::rebuild::{self, StoreRecoveryInfo};
use skerry_scheduler::state::member_list::MemberList;
use slog::{Discard, Logger, o};

use super::open_data;
use super::replica::open_store;
use crate::error::{Error, Result};
use crate::node::ENGINE_CLOSE_TIMEOUT;

/// The result of [`from_survivor`].
pub struct SurvivorRecovery {
    pub plan: MemberRecovery,
    /// The last log index that the member has applied, or 0 if it has no replica of the scheduler's state.
    pub applied_index: u64,
}

/// Plans to make the scheduler group's member in `path` the cluster's only scheduler. Applies the plan if
/// `is_confirmed`.
///
/// Even an unconfirmed run writes to the directory: like a normal start, it finishes a pending snapshot and applies
/// committed entries. The plan must be based on the member's latest state.
pub fn from_survivor(path: &Path, is_confirmed: bool) -> Result<SurvivorRecovery> {
    let not_a_member = || {
        Error::Startup(format!("{} is not the directory of a member of a group", path.display()))
    };
    if !path.join(MANIFEST).exists() {
        return Err(not_a_member());
    }
    let (directory, engine) = open_data(path)?;
    let identity = identity::read(&*engine)?.ok_or_else(not_a_member)?;

    // Let the raftstore finish any snapshot, and apply the entries that it knows to be committed.
    let strict_timestamps = false;
    let silent_logger = Logger::root(Discard, o!());
    let mut store =
        open_store(&directory, engine.clone(), identity, strict_timestamps, silent_logger)?;
    // No threads run here, so queue a tick as the actors' first work, and run them until all are idle.
    store.tick();
    while let Some(actor) = (0..store.actor_count()).find(|actor| store.has_work(*actor)) {
        store.run_actor(actor)?;
    }
    let applied_index = store
        .handle()
        .stored_replicas()
        .replica(group::REGION)?
        .map_or(0, |replica| replica.applied_index);
    store.stop();

    let plan = MemberRecovery::plan(&*engine, identity, SystemClock.wall_ms())?;
    if is_confirmed {
        plan.apply(&*engine)?;
    }
    engine.close(ENGINE_CLOSE_TIMEOUT)?;
    Ok(SurvivorRecovery { plan, applied_index })
}

/// Rebuilds a lost scheduler's data from the stores' reports. `path` must be empty.
pub fn from_stores(
    stores: &[StoreRecoveryInfo],
    lost_store_ids: &BTreeSet<u64>,
    config: &SchedulerConfig,
    path: &Path,
) -> Result<()> {
    let mut rows =
        rebuild::build_rows(stores, lost_store_ids, config.replicas_max, SystemClock.wall_ms())?;
    rows.push(Change::MemberList(MemberList::recovered_at(SystemClock.wall_ms())));

    let (_directory_lock, engine) = open_data(path)?;
    if identity::read(&*engine)?.is_some() {
        return Err(Error::Startup(format!(
            "{} belongs to a member of a group; use --lost-majority",
            path.display()
        )));
    }
    rebuild::write(&Storage::new(engine.clone()), &rows)?;
    Ok(engine.close(ENGINE_CLOSE_TIMEOUT)?)
}
