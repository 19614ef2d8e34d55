//! The lifecycle of a registered store: labels, weights, limits and removal.
//!
//! ```text
//!   Up ── remove ──► Offline ── no replica left, by our count and its own ──► Tombstone ── forgotten on request
//!    ◄── restore ──────┘
//! ```
//!
//! A forgotten store is no longer listed. Its id is still rejected, in case its old directory is started again.
//!
//! A store whose disk was wiped comes back with its old address and a new id. It may take over the address once the old
//! store is disconnected and each of its regions has a majority elsewhere, or once an operator has declared the old
//! disk destroyed. Until then, the error says what it is waiting for.
//!
//! **Invariant.** No store becomes a tombstone before enough regions have reported, unless an operator declares it
//! lost: stale records may miss its replicas. Asserted in `bury_empty_store`.

use std::collections::BTreeMap;

use prost::Message as _;
use skerry_proto::metapb::{self, NodeState, StoreLabel, StoreState};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::StoreId;

use super::Placement;
use crate::cluster::{Decision, invalid, limits};
use crate::persist::Change;
use crate::planted::planted_bug;
use crate::schedule::checkers::CheckResult;
use crate::schedule::operator::limits::StoreLimitKind;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{
    Liveness, StoreRecord, StoreTuning, is_reserved_label, label_problem, merge_labels,
};
use crate::{Error, Result};

/// Regions sampled to explain why a store is not draining. Each is checked against all stores.
const SAMPLED_REGIONS_MAX: usize = 256;

/// The progress of emptying a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainProgress {
    /// The number of regions that still have a replica on the store.
    pub remaining: usize,
    /// The region count when this scheduler first saw the store offline.
    pub initial: usize,
    /// Sampled regions that cannot move now.
    pub stuck: usize,
    /// The number of stuck regions per reason.
    pub reasons: BTreeMap<String, usize>,
}

/// Formats as `37 of 412 regions left, 3 stuck: store 2 has a replica already, store 4 is down`.
impl std::fmt::Display for DrainProgress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} of {} regions left", self.remaining, self.initial)?;
        if self.stuck > 0 {
            let most_common = self.reasons.iter().max_by_key(|(_, count)| **count);
            let reason = most_common.map_or("", |(reason, _)| reason);
            write!(formatter, ", {} stuck: {reason}", self.stuck)?;
        }
        Ok(())
    }
}

impl Placement {
    /// Looks up a store that an operator wants to change. Fails for a tombstone.
    fn changeable_store(&self, id: StoreId) -> Result<&StoreRecord> {
        let record = self.store(id)?;
        if record.is_tombstone() { Err(Error::StoreTombstone(id.get())) } else { Ok(record) }
    }

    /// Starts emptying a store; `destroyed` also declares its disk lost. Returns a warning if too few stores would
    /// remain to finish.
    pub fn remove_store(
        &self,
        id: StoreId,
        destroyed: bool,
        now: Moment,
    ) -> Result<Decision<Option<String>>> {
        let record = self.changeable_store(id)?;
        if destroyed && self.view(now).is_reachable(id) {
            return Err(invalid(format!("{id} still sends heartbeats: its disk is not gone")));
        }

        let store = if destroyed { to_destroyed(&record.store) } else { to_offline(&record.store) };
        Ok(Decision {
            response: self.store_shortage(record, now),
            changes: store_changes(record, store),
        })
    }

    /// Turns a store into a tombstone at once, even if it has replicas, so that it can never come back.
    pub fn declare_lost(&self, id: StoreId, now: Moment) -> Result<Decision<()>> {
        let record = self.store(id)?;
        if !record.is_tombstone() && self.view(now).is_reachable(id) {
            let silence = record.heartbeat_age(now).as_secs();
            let timeout = self.disconnect_timeout.as_secs();
            return Err(invalid(format!(
                "{id} was heard from {silence} s ago; a store counts as lost after {timeout} s without a heartbeat"
            )));
        }

        let store = to_tombstone(&to_destroyed(&record.store));
        Ok(Decision { response: (), changes: store_changes(record, store) })
    }

    /// Describes the first rule that would have too few stores without `leaving`.
    fn store_shortage(&self, leaving: &StoreRecord, now: Moment) -> Option<String> {
        let view = self.view(now);
        for rule in self.rules.effective().filter(|rule| rule.matches_store(leaving)) {
            let others = self
                .stores
                .iter()
                .filter(|store| store.id() != leaving.id() && view.is_up(store.id()))
                .filter(|store| rule.matches_store(store))
                .count();
            let required = rule.count as usize;
            if others >= required {
                continue;
            }

            return Some(if self.rules.has_only_default_rule(KeyBounds::ALL) {
                format!(
                    "{required} replicas are required for every region, and {others} other stores are up"
                )
            } else {
                format!("{rule} requires {required} replicas, and has {others} other stores")
            });
        }
        None
    }

    /// Cancels the removal of a store.
    pub fn cancel_store_removal(&self, id: StoreId) -> Result<Decision<()>> {
        let record = self.changeable_store(id)?;
        if record.store.physically_destroyed {
            return Err(invalid(format!("the disk of {id} was declared destroyed")));
        }

        let store = metapb::Store {
            state: StoreState::Up.into(),
            node_state: NodeState::Serving.into(),
            ..record.store.clone()
        };
        Ok(Decision { response: (), changes: store_changes(record, store) })
    }

    /// Refuses a registration that would add one store too many, or make a store's record too large.
    pub(in crate::cluster) fn check_store_limits(&self, store: &metapb::Store) -> Result<()> {
        limits::STORE_BYTES.check(store.encoded_len())?;
        let Some(existing) = self.stores.get(StoreId::new(store.id)) else {
            return limits::STORES.check(self.stores.iter().count() + 1);
        };

        // The labels of earlier registrations are kept, so they could pile up. A plain restart adds none.
        let mut merged = existing.store.clone();
        merged.labels =
            store.labels.iter().filter(|label| !is_reserved_label(&label.key)).cloned().collect();
        merge_labels(&mut merged.labels, &existing.store.labels);
        limits::STORE_BYTES.check_change(existing.store.encoded_len(), merged.encoded_len())
    }

    /// Sets the given labels and keeps the others. An empty value deletes a label.
    pub fn set_labels(&self, id: StoreId, labels: &[StoreLabel]) -> Result<Decision<()>> {
        let record = self.changeable_store(id)?;
        if let Some(reason) =
            labels.iter().find_map(|label| label_problem(&label.key, &label.value))
        {
            return Err(invalid(reason));
        }
        let mut changed =
            labels.iter().filter(|label| record.label(&label.key) != Some(&label.value));
        if let Some(StoreLabel { key, .. }) = changed.find(|label| is_reserved_label(&label.key)) {
            return Err(invalid(format!("label {key} is reserved: only the store sets it")));
        }

        let mut store = record.store.clone();
        store.labels.retain(|existing| !labels.iter().any(|new| new.key == existing.key));
        store.labels.extend(labels.iter().filter(|label| !label.value.is_empty()).cloned());
        limits::LABELS_BYTES.check_change(labels_bytes(&record.store), labels_bytes(&store))?;
        Ok(Decision { response: (), changes: store_changes(record, store) })
    }

    /// Sets the shares of leaders and of replicas that a store gets.
    pub fn set_weights(&self, id: StoreId, leader: f64, region: f64) -> Result<Decision<()>> {
        for weight in [leader, region] {
            if !(0.01..=100.0).contains(&weight) {
                return Err(invalid(format!("a weight is {weight}; it must be from 0.01 to 100")));
            }
        }
        self.update_tuning(id, |tuning| StoreTuning {
            leader_weight: leader,
            region_weight: region,
            ..tuning
        })
    }

    /// Sets how many replicas may be added to a store, or removed from it, per minute.
    pub fn set_limit(
        &self,
        id: StoreId,
        kinds: &[StoreLimitKind],
        rate: u32,
    ) -> Result<Decision<()>> {
        if rate == 0 || rate > 1_000_000 {
            return Err(invalid(format!("a limit is {rate}; it must be from 1 to 1000000")));
        }

        self.update_tuning(id, |mut tuning| {
            for kind in kinds {
                match kind {
                    StoreLimitKind::Add => tuning.add_limit = Some(rate),
                    StoreLimitKind::Remove => tuning.remove_limit = Some(rate),
                }
            }
            tuning
        })
    }

    /// Saves the result of applying `change` to the store's weights and limits.
    fn update_tuning(
        &self,
        id: StoreId,
        change: impl FnOnce(StoreTuning) -> StoreTuning,
    ) -> Result<Decision<()>> {
        let record = self.changeable_store(id)?;

        let tuning = change(record.tuning);
        let is_unchanged = tuning == record.tuning;
        let changes = if is_unchanged { vec![] } else { vec![Change::Tuning(id, tuning)] };
        Ok(Decision { response: (), changes })
    }

    /// Deletes all tombstones, keeping only their ids. Returns how many there were.
    pub fn remove_tombstones(&self) -> Result<Decision<usize>> {
        let tombstones: Vec<StoreId> =
            self.stores()?.filter(|record| record.is_tombstone()).map(StoreRecord::id).collect();
        let changes = tombstones.iter().flat_map(|id| {
            [Change::StoreRemoved(*id), Change::TuningRemoved(*id), Change::StoreIdRetired(*id)]
        });
        Ok(Decision { response: tombstones.len(), changes: changes.collect() })
    }

    /// Returns the progress of emptying a store, or `None` if it is not being emptied.
    pub fn drain_progress(&self, id: StoreId, now: Moment) -> Result<Option<DrainProgress>> {
        let record = self.store(id)?;
        if record.liveness(now, self.store_timeouts()) != Liveness::Offline {
            return Ok(None);
        }

        let regions = &self.regions.store_totals(id).replicas;
        let remaining = regions.len();
        let mut progress = DrainProgress {
            remaining,
            initial: self.drain_start_counts.get(&id).copied().unwrap_or(0).max(remaining),
            stuck: 0,
            reasons: BTreeMap::new(),
        };

        for region in regions.iter().take(SAMPLED_REGIONS_MAX) {
            let Some(record) = self.regions.get(region) else { continue };
            let reason = match (record.leader, self.operators.get(region)) {
                (_, Some(_)) => continue,
                (None, None) => "no leader has reported".to_string(),
                (Some(_), None) => match self.run_checkers(record, now) {
                    CheckResult::Blocked(blocked) => {
                        format!("no store is suitable: {}", blocked.reason())
                    }
                    CheckResult::Healthy | CheckResult::Schedule(_) => continue,
                },
            };
            progress.stuck += 1;
            *progress.reasons.entry(reason).or_default() += 1;
        }
        Ok(Some(progress))
    }

    /// Turns emptied offline stores into tombstones. Also tracks the initial region counts for [`DrainProgress`].
    pub(in crate::cluster) fn bury_empty_stores(&mut self, now: Moment) -> Vec<Change> {
        let timeouts = self.store_timeouts();
        let offline: Vec<StoreId> = self
            .stores
            .iter()
            .filter(|record| record.liveness(now, timeouts) == Liveness::Offline)
            .map(StoreRecord::id)
            .collect();

        self.drain_start_counts.retain(|id, _| offline.contains(id));
        for id in &offline {
            let remaining = self.regions.replica_count(*id);
            let initial = self.drain_start_counts.entry(*id).or_default();
            *initial = remaining.max(*initial);
        }

        // Until enough regions have reported, the records may miss replicas on the store.
        if !self.is_prepared {
            return Vec::new();
        }
        let empty = offline.into_iter().filter(|id| self.is_store_empty(*id, now));
        let records = empty.filter_map(|id| self.stores.get(id));
        records.map(|record| Change::Store(self.bury_empty_store(&record.store))).collect()
    }

    /// Returns the tombstone of a store that has no replicas by the scheduler's records.
    pub(crate) fn bury_empty_store(&self, store: &metapb::Store) -> metapb::Store {
        let is_buried =
            self.stores.get(StoreId::new(store.id)).is_some_and(StoreRecord::is_tombstone);
        assert!(self.is_prepared || is_buried, "store {} may have unreported replicas", store.id);
        to_tombstone(store)
    }

    /// Whether the store has no replicas, by the scheduler's count and, unless the store is lost, by its own.
    fn is_store_empty(&self, id: StoreId, now: Moment) -> bool {
        let Some(record) = self.stores.get(id) else { return false };
        let reported_count = record.stats().map(|stats| stats.region_count);
        let is_lost = record.store.physically_destroyed
            || record.heartbeat_age(now) > self.store_timeouts().down;
        planted_bug!(BuriedEarly, return true);

        // A running operator may be adding a replica that no heartbeat shows yet.
        self.regions.replica_count(id) == 0
            && self.operators.influence_on(id).regions <= 0
            && (reported_count == Some(0) || is_lost)
    }

    /// Registers a new store at the address of an old one, if allowed. Returns `None` if this is not such a takeover.
    pub(in crate::cluster) fn take_over_address(
        &self,
        store: &metapb::Store,
        now: Moment,
    ) -> Result<Option<Vec<Change>>> {
        if self.stores.get(StoreId::new(store.id)).is_some() || store.address.is_empty() {
            return Ok(None);
        }

        let timeouts = self.store_timeouts();
        // At most one store at this address is not destroyed; prefer that one.
        let predecessor = self
            .stores
            .without_tombstones()
            .filter(|record| record.store.address == store.address)
            .min_by_key(|record| record.store.physically_destroyed);
        let Some(predecessor) = predecessor else { return Ok(None) };
        let silence = predecessor.heartbeat_age(now);
        let replica_count = self.regions.replica_count(predecessor.id());

        // The old store may still be running, or only restarting.
        if silence <= timeouts.disconnected {
            return Err(Error::AddressHeldByLiveStore {
                store: predecessor.store.id,
                address: store.address.clone(),
                silent_seconds: silence.as_secs(),
                timeout_seconds: timeouts.disconnected.as_secs(),
            });
        }

        // A takeover is final, so it must not cost a region its majority unless an operator accepts that.
        let regions = self.regions.on_store(predecessor.id());
        let dependent_regions =
            regions.filter(|record| self.depends_on_store(record, predecessor.id(), now)).count();
        if dependent_regions > 0 && !predecessor.store.physically_destroyed {
            return Err(Error::AddressHeldBySilentStore {
                store: predecessor.store.id,
                address: store.address.clone(),
                silent_seconds: silence.as_secs(),
                regions: dependent_regions,
            });
        }

        // A store with replicas stays offline until the checkers have replaced them.
        let retired = if replica_count == 0 && self.is_prepared {
            self.bury_empty_store(&predecessor.store)
        } else {
            to_destroyed(&predecessor.store)
        };

        // Validate against a copy in which the address is free: the real list may change only after the write.
        let mut stores = self.stores.clone();
        stores.install(retired.clone(), now);
        let mut changes = store_changes(predecessor, retired);
        changes.push(Change::Store(stores.validate_registration(store.clone())?));
        Ok(Some(changes))
    }

    /// Registers a new store with the labels, weights and limits of the destroyed one whose address it takes.
    /// Returns `None` if the store is not new, or has no such predecessor.
    pub(in crate::cluster) fn inherit_store_settings(
        &self,
        store: &metapb::Store,
    ) -> Option<Vec<Change>> {
        let id = StoreId::new(store.id);
        if self.stores.get(id).is_some() {
            return None;
        }
        let predecessor = self
            .stores
            .iter()
            .filter(|record| {
                record.store.physically_destroyed && record.store.address == store.address
            })
            .last()?;

        let mut store = store.clone();
        merge_labels(&mut store.labels, &predecessor.store.labels);
        let mut changes = vec![Change::Store(store)];
        if predecessor.tuning != StoreTuning::default() {
            changes.push(Change::Tuning(id, predecessor.tuning));
        }
        Some(changes)
    }

    /// Whether the store has sent a heartbeat to this leader, and shows no sign of having stopped since.
    pub(in crate::cluster) fn is_responding(&self, id: StoreId, now: Moment) -> bool {
        self.stores.get(id).is_some_and(|record| {
            record.heartbeat.is_some() && !record.is_silent(now, self.store_timeouts())
        })
    }

    /// Whether a region has no leader on another store, or no healthy majority without `store`.
    pub(in crate::cluster) fn depends_on_store(
        &self,
        record: &RegionRecord,
        store: StoreId,
        now: Moment,
    ) -> bool {
        // Stricter than `ClusterView::is_reachable`: a second store may have died since, and its regions would still
        // look healthy.
        let is_elsewhere =
            |peer: &metapb::Peer| peer.store() != store && self.is_responding(peer.store(), now);
        let healthy =
            record.voters().filter(|peer| is_elsewhere(peer) && record.is_peer_healthy(peer));
        !record.leader.as_ref().is_some_and(is_elsewhere)
            || 2 * healthy.count() <= record.voters().count()
    }
}

fn labels_bytes(store: &metapb::Store) -> usize {
    limits::pairs_bytes(store.labels.iter().map(|label| (&label.key, &label.value)))
}

/// Returns the change that saves `after`, or nothing if the store is unchanged.
pub(in crate::cluster) fn store_changes(before: &StoreRecord, after: metapb::Store) -> Vec<Change> {
    if before.store == after { vec![] } else { vec![Change::Store(after)] }
}

/// Returns a copy of `store` that is being removed. A disk that was declared destroyed stays so.
pub(in crate::cluster) fn to_offline(store: &metapb::Store) -> metapb::Store {
    metapb::Store {
        state: StoreState::Offline.into(),
        node_state: NodeState::Removing.into(),
        ..store.clone()
    }
}

/// Returns a copy of `store` that is being removed, with its disk declared destroyed.
pub(in crate::cluster) fn to_destroyed(store: &metapb::Store) -> metapb::Store {
    metapb::Store { physically_destroyed: true, ..to_offline(store) }
}

fn to_tombstone(store: &metapb::Store) -> metapb::Store {
    metapb::Store {
        state: StoreState::Tombstone.into(),
        node_state: NodeState::Removed.into(),
        ..store.clone()
    }
}
