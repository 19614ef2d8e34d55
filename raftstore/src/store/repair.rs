//! A store's side of two repairs that go beyond raft.
//!
//! * **A region has lost its majority.** A running store lists its replicas ([`StoreHandle::inventory`]) and carries
//!   out the orders that `scheduler/src/recovery/majority.rs` derives from the lists of all stores
//!   ([`StoreHandle::rebuild`]).
//! * **A replica is corrupted.** Once its region has removed it, the replica is discarded before its store starts
//!   ([`tombstone_replicas`]).
//!
//! **Invariant.** A replica that loses its data here leaves a tombstone, so it never votes under its old id again.
//! Checked by `the_background_check_finds_a_broken_table_and_only_its_replicas_are_replaced` and `swarm_seeds_hold`.

use std::sync::Arc;

use skerry_proto::mergepb::Step;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};
use skerry_proto::repairpb::replica::State;
use skerry_proto::repairpb::{Inventory, Order, Replica, order};
use skerry_proto::types::{RegionId, StoreId};
use slog::warn;

use super::handle::StoreHandle;
use super::recover::{region_states, stored_apply_state};
use crate::Result;
use crate::engine::{Durability, Engine, WriteBatch, keys};
use crate::message::effects::Effects;
use crate::message::{NewPeer, PeerOrigin, WorkerMessage};
use crate::region::has_sole_voter_on;
use crate::region::state::{put_region_state, region_gone_state, region_state, tombstone_state};
use crate::shared::store_context::StoreContext;

/// The progress of one call of [`StoreHandle::verify_log`].
pub struct VerifiedEntries {
    /// The index at which the next call continues.
    pub next_index: u64,
    /// The size of the entries that were read.
    pub bytes: u64,
}

impl StoreHandle {
    /// Lists all replicas and tombstones, as the engines have them. Blocks on the disk.
    pub fn inventory(&self) -> Result<Inventory> {
        let store_context = &self.router.store_context;
        let mut replicas = Vec::new();
        for state in region_states(&*store_context.engine)? {
            replicas.push(describe(store_context, state)?);
        }

        // Uninitialised replicas have no region state of their own on disk.
        let store_id = store_context.store_id.get();
        let meta = store_context.meta.lock();
        replicas.extend(meta.uninitialised().map(|(region_id, peer)| Replica {
            state: State::Empty.into(),
            region: Some(Region { id: region_id.get(), ..Region::default() }),
            peer: Some(Peer { id: peer.get(), store_id, ..Peer::default() }),
            ..Replica::default()
        }));
        Ok(Inventory { store_id, replicas })
    }

    /// Starts to carry out a recovery order. An order that no longer applies is ignored. Blocks on the disk.
    pub fn rebuild(&self, order: Order) -> Result<()> {
        let store_context = &self.router.store_context;
        let message = match order.kind {
            Some(order::Kind::Replace(order)) => Some(WorkerMessage::Replace(Box::new(order))),
            Some(order::Kind::Create(region)) => create_empty(store_context, Arc::new(region))?,
            Some(order::Kind::Bury(id)) => {
                return mark_region_gone(store_context, RegionId::new(id));
            }
            None => None,
        };

        let workers = message.into_iter().collect();
        self.router.dispatch(Effects { workers, ..Effects::default() });
        Ok(())
    }

    /// Reads about `bytes_max` of a region's log from index `first` on, so that the engine checks the entries. Returns
    /// `None` at the end of the log.
    pub fn verify_log(
        &self,
        region_id: RegionId,
        first: u64,
        bytes_max: u64,
    ) -> Result<Option<VerifiedEntries>> {
        let log = &self.router.store_context.log;
        let Some(bounds) = log.bounds(region_id.get())? else { return Ok(None) };
        if first > bounds.last {
            return Ok(None);
        }

        let mut index = first.max(bounds.first);
        let mut bytes = 0;
        while index <= bounds.last && bytes < bytes_max {
            // The log may be truncated meanwhile.
            bytes += log.entry(region_id.get(), index)?.map_or(0, |entry| entry.data.len() as u64);
            index += 1;
        }
        Ok(Some(VerifiedEntries { next_index: index, bytes }))
    }
}

/// Builds the inventory entry for a stored region state. Only a replica with complete data reports its log position.
fn describe(store_context: &StoreContext, stored: RegionLocalState) -> Result<Replica> {
    let state = match stored.state() {
        PeerState::Normal => State::Whole,
        PeerState::Applying => State::Installing,
        PeerState::Tombstone if stored.is_region_gone => State::Gone,
        PeerState::Tombstone => State::Tombstone,
    };
    let region = stored.region.unwrap_or_default();
    let region_id = region.region_id();
    let peer = region.peer_on_store(store_context.store_id).copied();
    let replica = Replica {
        state: state.into(),
        region: Some(region),
        peer,
        merge: stored.merge,
        ..Replica::default()
    };
    if state != State::Whole {
        return Ok(replica);
    }

    let applied = match stored_apply_state(store_context, region_id) {
        Ok(applied) => applied,
        // The replica may have been destroyed since its region state was read.
        Err(error) => match region_state(&*store_context.engine, region_id)? {
            Some(current) if current.state() == PeerState::Tombstone => {
                return describe(store_context, current);
            }
            _ => return Err(error),
        },
    };

    let last_log_index =
        store_context.log.state(region_id.get())?.map_or(0, |state| state.last_index);
    let last_index = last_log_index.max(applied.state.applied_index);
    let last_entry = store_context.log.entry(region_id.get(), last_index)?;
    Ok(Replica {
        applied_index: applied.state.applied_index,
        last_index,
        last_term: last_entry.map_or(applied.term, |entry| entry.term),
        leads: store_context.read_delegates.get(region_id).is_some(),
        ..replica
    })
}

/// Writes a region without data, and returns the message that starts its replica. Returns `None` if the id or the
/// range is in use here, or if this store is not the region's only voter.
fn create_empty(
    store_context: &StoreContext,
    region: Arc<Region>,
) -> Result<Option<WorkerMessage>> {
    // Check and claim the range under one lock, so that no other replica takes it in between.
    let mut meta = store_context.meta.lock();
    let is_taken = meta.peer(region.region_id()).is_some()
        || meta.conflict(&region.bounds(), region.region_id()).is_some();
    if is_taken || !has_sole_voter_on(&region, store_context.store_id) {
        return Ok(None);
    }
    let peer = region.peers[0];
    meta.set_region(region.clone(), peer.peer_id());
    drop(meta);

    warn!(store_context.logger, "creating an empty region for keys that are lost"; "region" => region.id);

    // An earlier replica's data may not have been cleared yet.
    let mut batch = WriteBatch::new();
    for (family, range) in keys::all_data_ranges(&region.start_key, &region.end_key) {
        batch.delete_range(family, range);
    }
    super::bootstrap::write(&*store_context.engine, &*store_context.log, &region, batch)?;

    Ok(Some(WorkerMessage::Create(Box::new(NewPeer::new(region, peer, PeerOrigin::Disk)))))
}

/// Marks a tombstone's region as gone. If a lost store comes back, its replica is destroyed once it contacts this one.
fn mark_region_gone(store_context: &StoreContext, region_id: RegionId) -> Result<()> {
    let Some(state) = region_state(&*store_context.engine, region_id)? else { return Ok(()) };
    if state.state() != PeerState::Tombstone {
        return Ok(());
    }
    let Some(region) = state.region else { return Ok(()) };

    let mut batch = WriteBatch::new();
    put_region_state(&mut batch, &region_gone_state(&region));
    store_context.engine.write(batch, Durability::Synced)
}

/// Returns the regions whose replicas a stopped store must discard: the corrupted ones, and their merge targets. The
/// target of a frozen region is included because it may still need that region's data.
pub fn affected_regions(
    engine: &dyn Engine,
    is_corrupted: impl Fn(&Region) -> bool,
) -> Result<Vec<Region>> {
    let mut states = region_states(engine)?;
    states.retain(|state| state.state() != PeerState::Tombstone);

    let corrupted = states.iter().filter(|state| state.region.as_ref().is_some_and(&is_corrupted));
    let targets = corrupted.filter_map(|state| state.merge.as_ref().and_then(Step::target));
    let targets: Vec<u64> = targets.map(|target| target.id).collect();

    let regions = states.into_iter().filter_map(|state| state.region);
    Ok(regions.filter(|region| is_corrupted(region) || targets.contains(&region.id)).collect())
}

/// Turns the replicas of a stopped store into tombstones. Its next start deletes their logs and data.
pub fn tombstone_replicas(
    engine: &dyn Engine,
    store_id: StoreId,
    regions: &[Region],
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for region in regions {
        let peer = region.peer_on_store(store_id).copied().unwrap_or_default();
        put_region_state(&mut batch, &tombstone_state(region, peer));
    }
    engine.write(batch, Durability::Synced)
}
