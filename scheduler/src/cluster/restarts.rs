//! Rolling restarts by a supervisor that knows nothing about regions, such as Kubernetes: stores stop one at a time.
//!
//! 1. A store that is about to stop requests the *restart lock* ([`Cluster::prepare_stop`]). It gets the lock once no
//!    other store has it or is still starting, and all its regions
//!    [can lose it](super::placement::fault_tolerance).
//! 2. After its start, it asks whether a region still waits for it ([`Cluster::finish_start`]). If none does, the store
//!    is ready, and the lock is released.
//!
//! The lock is durable, so it outlives the leader. It names an address, because a store may return with a new disk
//! and id. It expires when its holder would count as down. A store that has crashed has no lock, so step 2 also
//! records its start time: a store that has since registered with a different start time is still starting.
//!
//! **Invariant.** If two stores with replicas ask at once, only one may stop. Checked by `restart_lock`.
//!
//! The lock is advisory: it cannot keep a store from stopping. `api/restarts.rs` checks the scheduler's members.

use std::time::Duration;

use skerry_proto::metapb::Store;
use skerry_proto::types::{RegionId, StoreId};

use super::placement::fault_tolerance::{FaultTolerance, Risk};
use super::{Cluster, Decision};
use crate::Result;
use crate::persist::Change;
use crate::state::moment::Moment;
use crate::state::records::{Record, RestartLock};
use crate::state::region_tree::RegionRecord;

/// The reason why the store must wait and retry, or `None` if it may proceed.
pub type WaitReason = Option<String>;

impl Cluster {
    /// Grants the restart lock to a store that is about to stop, or returns why it must wait. `is_member` is true if a
    /// member of the scheduler's group stops with the store. Safe to repeat.
    pub fn prepare_stop(
        &self,
        id: StoreId,
        is_member: bool,
        now: Moment,
    ) -> Result<Decision<WaitReason>> {
        let regions = self.placement.region_tree();
        if regions.replica_count(id) == 0 && !is_member {
            return Ok(Decision::unchanged(None));
        }

        let address = self.placement.store(id)?.store.address.clone();
        if let Some(other) = self.restarting_addresses(now).find(|other| *other != address) {
            return Ok(Decision::unchanged(Some(format!("the store at {other} is restarting"))));
        }

        // The store asks again in a second, so no replica needs a grace period.
        let tolerance = self.placement.fault_tolerance(Duration::ZERO, now);
        let mut records = regions.on_store(id);
        if let Some(reason) = records.find_map(|record| stop_blocker(&tolerance, record, id)) {
            return Ok(Decision::unchanged(Some(reason)));
        }

        let lock = RestartLock { address, since_ms: now.wall_ms };
        Ok(Decision {
            response: None,
            changes: vec![Change::Record(Record::RestartLock(Some(lock)))],
        })
    }

    /// Marks a restarted store as ready and releases its lock, or returns why it must wait. Ignores the health of other
    /// stores, so that the loss of one does not keep the rest unready.
    pub fn finish_start(&self, id: StoreId, now: Moment) -> Result<Decision<WaitReason>> {
        let stores = self.placement.store_records();
        let regions = self.placement.region_tree();
        let Store { address, start_timestamp, .. } = &stores.registered(id)?.store;
        if !self.placement.is_responding(id, now) {
            return Ok(Decision::unchanged(Some(
                "the scheduler has no heartbeat of this store".into(),
            )));
        }

        // Another store with this address is a predecessor whose disk was lost.
        let at_address = stores.iter().filter(|record| record.store.address == *address);
        let predecessors = at_address.filter(|record| record.id() != id);
        let lost_replicas: usize =
            predecessors.map(|record| regions.replica_count(record.id())).sum();
        if lost_replicas > 0 {
            return Ok(Decision::unchanged(Some(format!(
                "replicas of the lost disk to rebuild: {lost_replicas}"
            ))));
        }

        let tolerance = self.placement.fault_tolerance(Duration::ZERO, now);
        let mut records = regions.iter_after(RegionId::new(0), usize::MAX);
        if let Some(record) = records.find(|record| blocks_readiness(&tolerance, record, id)) {
            let reason = format!("region {} waits for its replica on this store", record.region.id);
            return Ok(Decision::unchanged(Some(reason)));
        }

        let mut ready = self.records.ready_stores.clone();
        ready.retain(|address, _| stores.iter().any(|record| record.store.address == *address));
        ready.insert(address.clone(), *start_timestamp);
        let mut changes = vec![Change::Record(Record::ReadyStores(ready))];
        let holds_lock =
            self.records.restart_lock.as_ref().is_some_and(|lock| lock.address == *address);
        if holds_lock {
            changes.push(Change::Record(Record::RestartLock(None)));
        }
        Ok(Decision { response: None, changes })
    }

    /// Returns the addresses of the lock's holder, and of the stores that are still starting.
    fn restarting_addresses(&self, now: Moment) -> impl Iterator<Item = String> {
        let ready = self.records.ready_stores.clone();
        let expiry_ms = self.placement.store_timeouts().down.as_millis();
        let running = self
            .placement
            .registered_stores()
            .filter(move |record| self.placement.is_responding(record.id(), now));

        // A store that is still starting is treated as if it had taken the lock at its start time.
        let starting = running.filter_map(move |record| {
            let Store { address, start_timestamp, .. } = &record.store;
            let since_ms = start_timestamp.unsigned_abs().saturating_mul(1_000);
            let is_starting = ready.get(address)? != start_timestamp;
            is_starting.then(|| RestartLock { address: address.clone(), since_ms })
        });

        let locks = self.records.restart_lock.clone().into_iter().chain(starting);
        locks
            .filter(move |lock| u128::from(now.wall_ms.abs_diff(lock.since_ms)) < expiry_ms)
            .map(|lock| lock.address)
    }
}

/// Returns why the region cannot tolerate a stop of store `id` now, or `None` if it can.
fn stop_blocker(tolerance: &FaultTolerance, record: &RegionRecord, id: StoreId) -> WaitReason {
    let problem = match tolerance.risk_of_losing(record, id)? {
        Risk::VoterNotWorking(store) => format!("has no healthy replica on store {}", store.get()),
        Risk::Unreported => "has not reported yet".to_string(),
        Risk::TooFewVoters => "lacks a replica".to_string(),
    };
    Some(format!("region {} {problem}", record.region.id))
}

/// Whether the region still needs store `id` to catch up or to receive a replica. A learner that only balances the
/// stores does not count, because a new store receives those for hours.
fn blocks_readiness(tolerance: &FaultTolerance, record: &RegionRecord, id: StoreId) -> bool {
    match record.region.peer_on_store(id) {
        Some(peer) if !tolerance.is_behind(record, peer) => false,
        Some(peer) => !peer.is_learner() || tolerance.are_too_few(record, record.voters().count()),
        None => tolerance.are_too_few(record, record.region.peers.len()),
    }
}
