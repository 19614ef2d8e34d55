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

use super::{Cluster, Decision, invalid, limits};
use crate::persist::Change;
use crate::planted::planted;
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
    /// Regions with a replica there.
    pub remaining: usize,
    /// The region count when this scheduler first saw the store offline.
    pub initial: usize,
    /// Sampled regions that cannot move now.
    pub stuck: usize,
    /// The number of stuck regions per reason.
    pub reasons: BTreeMap<String, usize>,
}

/// `37 of 412 regions left, 3 stuck: store 2 has a replica already, store 4 is down`.
impl std::fmt::Display for DrainProgress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} of {} regions left", self.remaining, self.initial)?;
        if self.stuck > 0 {
            let most = self.reasons.iter().max_by_key(|(_, count)| **count);
            let reason = most.map_or("", |(reason, _)| reason);
            write!(formatter, ", {} stuck: {reason}", self.stuck)?;
        }
        Ok(())
    }
}

impl Cluster {
    /// Starts emptying a store; `destroyed` also declares its disk lost. Returns a warning if too few stores would
    /// remain to finish.
    pub fn remove_store(
        &self,
        id: StoreId,
        destroyed: bool,
        now: Moment,
    ) -> Result<Decision<Option<String>>> {
        let record = self.store(id)?;
        if record.is_tombstone() {
            return Err(Error::StoreTombstone(id.get()));
        }
        if destroyed && self.view(now).is_reachable(id) {
            return Err(invalid(format!("{id} still sends heartbeats: its disk is not gone")));
        }
        let store = to_offline(&record.store, destroyed);
        Ok(Decision {
            response: self.store_shortage(record, now),
            changes: store_changes(record, store),
        })
    }

    /// Buries a store at once, with whatever it holds, so that it can never come back.
    pub fn declare_lost(&self, id: StoreId, now: Moment) -> Result<Decision<()>> {
        let record = self.store(id)?;
        if !record.is_tombstone() && self.view(now).is_reachable(id) {
            let silent = record.heartbeat_age(now).as_secs();
            let patience = self.disconnect_timeout.as_secs();
            return Err(invalid(format!(
                "{id} was heard from {silent} s ago; a store counts as lost after {patience} s without a heartbeat"
            )));
        }
        let store = to_tombstone(&to_offline(&record.store, true));
        Ok(Decision { response: (), changes: store_changes(record, store) })
    }

    /// Describes the first rule that would have too few stores without `leaving`.
    fn store_shortage(&self, leaving: &StoreRecord, now: Moment) -> Option<String> {
        let view = self.view(now);
        let stays = |store: &&StoreRecord| store.id() != leaving.id() && view.is_up(store.id());
        self.rules.effective().filter(|rule| rule.matches_store(leaving)).find_map(|rule| {
            let others = self.stores.iter().filter(stays).filter(|it| rule.matches_store(it)).count();
            let wanted = rule.count as usize;
            (others < wanted).then(|| if self.rules.has_only_default_rule(KeyBounds::ALL) { format!(
                    "{wanted} replicas are required for every region, and {others} other stores are up"
                ) } else { format!("{rule} wants {wanted} replicas, and has {others} other stores") })
        })
    }

    /// Cancels the removal of a store.
    pub fn cancel_store_removal(&self, id: StoreId) -> Result<Decision<()>> {
        let record = self.store(id)?;
        if record.is_tombstone() {
            return Err(Error::StoreTombstone(id.get()));
        }
        if record.store.physically_destroyed {
            return Err(invalid(format!("the disk of {id} was declared gone")));
        }
        let store = metapb::Store {
            state: StoreState::Up.into(),
            node_state: NodeState::Serving.into(),
            ..record.store.clone()
        };
        Ok(Decision { response: (), changes: store_changes(record, store) })
    }

    /// Refuses a registration that would add one store too many, or make a store's record too large.
    pub(super) fn check_store_limits(&self, store: &metapb::Store) -> Result<()> {
        limits::STORE_BYTES.check(store.encoded_len())?;
        let Some(known) = self.stores.get(StoreId::new(store.id)) else {
            return limits::STORES.check(self.stores.iter().count() + 1);
        };

        // The labels of earlier registrations are kept, so they could pile up. A plain restart adds none.
        let mut merged = known.store.clone();
        merged.labels =
            store.labels.iter().filter(|label| !is_reserved_label(&label.key)).cloned().collect();
        merge_labels(&mut merged.labels, &known.store.labels);
        limits::STORE_BYTES.check_change(known.store.encoded_len(), merged.encoded_len())
    }

    /// Sets the given labels and keeps the others. An empty value deletes a label.
    pub fn set_labels(&self, id: StoreId, labels: &[StoreLabel]) -> Result<Decision<()>> {
        let record = self.store(id)?;
        if record.is_tombstone() {
            return Err(Error::StoreTombstone(id.get()));
        }
        if let Some(reason) = labels.iter().find_map(|it| label_problem(&it.key, &it.value)) {
            return Err(invalid(reason));
        }
        let mut changed = labels.iter().filter(|it| record.label(&it.key) != Some(&it.value));
        if let Some(StoreLabel { key, .. }) = changed.find(|it| is_reserved_label(&it.key)) {
            return Err(invalid(format!("label {key} is reserved: only the store sets it")));
        }
        let mut store = record.store.clone();
        store.labels.retain(|known| !labels.iter().any(|new| new.key == known.key));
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

    /// Sets how many replicas may come to a store, or leave it, in a minute.
    pub fn set_limit(
        &self,
        id: StoreId,
        ways: &[StoreLimitKind],
        rate: u32,
    ) -> Result<Decision<()>> {
        if rate == 0 || rate > 1_000_000 {
            return Err(invalid(format!("a limit is {rate}; it must be from 1 to 1000000")));
        }
        self.update_tuning(id, |tuning| {
            ways.iter().fold(tuning, |tuning, way| match way {
                StoreLimitKind::Add => StoreTuning { add_limit: Some(rate), ..tuning },
                StoreLimitKind::Remove => StoreTuning { remove_limit: Some(rate), ..tuning },
            })
        })
    }

    fn update_tuning(
        &self,
        id: StoreId,
        change: impl FnOnce(StoreTuning) -> StoreTuning,
    ) -> Result<Decision<()>> {
        let record = self.store(id)?;
        if record.is_tombstone() {
            return Err(Error::StoreTombstone(id.get()));
        }
        let tuning = change(record.tuning);
        let unchanged = tuning == record.tuning;
        let changes = if unchanged { vec![] } else { vec![Change::Tuning(id, tuning)] };
        Ok(Decision { response: (), changes })
    }

    /// Deletes all tombstones, keeping only their ids. Returns how many there were.
    pub fn remove_tombstones(&self) -> Result<Decision<usize>> {
        let gone: Vec<StoreId> =
            self.stores()?.filter(|record| record.is_tombstone()).map(StoreRecord::id).collect();
        let changes = gone.iter().flat_map(|id| {
            [Change::StoreRemoved(*id), Change::TuningRemoved(*id), Change::StoreIdRetired(*id)]
        });
        Ok(Decision { response: gone.len(), changes: changes.collect() })
    }

    /// Returns `None` unless the store is being emptied.
    pub fn drain_progress(&self, id: StoreId, now: Moment) -> Result<Option<DrainProgress>> {
        let record = self.store(id)?;
        if record.liveness(now, self.store_timeouts()) != Liveness::Offline {
            return Ok(None);
        }
        let here = &self.regions.store_totals(id).replicas;
        let remaining = here.len();
        let mut leaving = DrainProgress {
            remaining,
            initial: self.drain_start_counts.get(&id).copied().unwrap_or(0).max(remaining),
            stuck: 0,
            reasons: BTreeMap::new(),
        };
        for region in here.iter().take(SAMPLED_REGIONS_MAX) {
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
            leaving.stuck += 1;
            *leaving.reasons.entry(reason).or_default() += 1;
        }
        Ok(Some(leaving))
    }

    /// Turns emptied offline stores into tombstones.
    pub(super) fn bury_empty_stores(&mut self, now: Moment) -> Vec<Change> {
        let patience = self.store_timeouts();
        let offline: Vec<StoreId> = self
            .stores
            .iter()
            .filter(|record| record.liveness(now, patience) == Liveness::Offline)
            .map(StoreRecord::id)
            .collect();
        self.drain_start_counts.retain(|id, _| offline.contains(id));
        for id in &offline {
            let left = self.regions.replica_count(*id);
            let at_first = self.drain_start_counts.entry(*id).or_default();
            *at_first = left.max(*at_first);
        }
        // Until enough regions have reported, the records may miss replicas on the store.
        let is_prepared = self.is_prepared;
        let empty =
            offline.into_iter().filter(|_| is_prepared).filter(|id| self.is_store_empty(*id, now));
        let records = empty.filter_map(|id| self.stores.get(id));
        records.map(|record| Change::Store(self.bury_empty_store(&record.store))).collect()
    }

    /// Returns the tombstone of a store that has no replicas by the scheduler's records.
    pub(super) fn bury_empty_store(&self, store: &metapb::Store) -> metapb::Store {
        let is_buried =
            self.stores.get(StoreId::new(store.id)).is_some_and(StoreRecord::is_tombstone);
        assert!(self.is_prepared || is_buried, "store {} may have unreported replicas", store.id);
        to_tombstone(store)
    }

    /// Whether the store has no replicas, by the scheduler's count and, unless the store is lost, by its own.
    fn is_store_empty(&self, id: StoreId, now: Moment) -> bool {
        let Some(record) = self.stores.get(id) else { return false };
        let by_itself = record.heartbeat.as_ref().map(|heartbeat| heartbeat.stats.region_count);
        let is_lost = record.store.physically_destroyed
            || record.heartbeat_age(now) > self.store_timeouts().down;
        planted!(BuriedEarly, return true);
        // A running operator may be adding a replica that no heartbeat shows yet.
        self.regions.replica_count(id) == 0
            && self.operators.influence_on(id).regions <= 0
            && (by_itself == Some(0) || is_lost)
    }

    /// Registers a new store at the address of an old one, if allowed. Returns `None` if this is not such a takeover.
    pub(super) fn take_over_address(
        &self,
        store: &metapb::Store,
        now: Moment,
    ) -> Result<Option<Vec<Change>>> {
        if self.stores.get(StoreId::new(store.id)).is_some() || store.address.is_empty() {
            return Ok(None);
        }
        let patience = self.store_timeouts();
        // At most one store at this address is not destroyed; prefer that one.
        let before = self
            .stores
            .iter()
            .filter(|record| !record.is_tombstone() && record.store.address == store.address)
            .min_by_key(|record| record.store.physically_destroyed);
        let Some(before) = before else { return Ok(None) };
        let silence = before.heartbeat_age(now);
        let regions = self.regions.replica_count(before.id());
        // The old store may still be running, or only restarting.
        if silence <= patience.disconnected {
            return Err(Error::AddressHeldByLiveStore {
                store: before.store.id,
                address: store.address.clone(),
                silent_seconds: silence.as_secs(),
                timeout_seconds: patience.disconnected.as_secs(),
            });
        }
        // A takeover is final, so it must not cost a region its majority unless an operator accepts that.
        let needed = self.count_dependent_regions(before.id(), now);
        if needed > 0 && !before.store.physically_destroyed {
            return Err(Error::AddressHeldBySilentStore {
                store: before.store.id,
                address: store.address.clone(),
                silent_seconds: silence.as_secs(),
                regions: needed,
            });
        }
        // A store with replicas stays offline until the checkers have replaced them.
        let old = if regions == 0 && self.is_prepared {
            self.bury_empty_store(&before.store)
        } else {
            to_offline(&before.store, true)
        };
        // Admit against a copy in which the address is free: the real list may change only after the write.
        let mut stores = self.stores.clone();
        stores.install(old.clone(), now);
        let mut changes = store_changes(before, old);
        changes.push(Change::Store(stores.validate_registration(store.clone())?));
        Ok(Some(changes))
    }

    /// Registers a new store with the labels, weights and limits of the destroyed one whose address it takes.
    pub(super) fn inherit_store_settings(&self, store: &metapb::Store) -> Option<Vec<Change>> {
        let id = StoreId::new(store.id);
        let is_before =
            |it: &&StoreRecord| it.store.physically_destroyed && it.store.address == store.address;
        let before = self
            .stores
            .iter()
            .filter(is_before)
            .last()
            .filter(|_| self.stores.get(id).is_none())?;
        let mut store = store.clone();
        merge_labels(&mut store.labels, &before.store.labels);
        let tuning =
            (before.tuning != StoreTuning::default()).then_some(Change::Tuning(id, before.tuning));
        Some([Change::Store(store)].into_iter().chain(tuning).collect())
    }

    fn count_dependent_regions(&self, store: StoreId, now: Moment) -> usize {
        let records =
            self.regions.store_totals(store).replicas.iter().filter_map(|id| self.regions.get(id));
        records.filter(|record| self.depends_on_store(record, store, now)).count()
    }

    /// Whether the store has sent a heartbeat to this leader, and shows no sign of having stopped since.
    pub(super) fn is_responding(&self, id: StoreId, now: Moment) -> bool {
        self.stores
            .get(id)
            .is_some_and(|it| it.heartbeat.is_some() && !it.is_silent(now, self.store_timeouts()))
    }

    /// Whether a region has no leader on another store, or no healthy majority without `store`.
    pub(super) fn depends_on_store(
        &self,
        record: &RegionRecord,
        store: StoreId,
        now: Moment,
    ) -> bool {
        // Stricter than *reachable*: a second store may have died since, and its regions would still look healthy.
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

pub(super) fn store_changes(before: &StoreRecord, after: metapb::Store) -> Vec<Change> {
    if before.store == after { vec![] } else { vec![Change::Store(after)] }
}

pub(super) fn to_offline(store: &metapb::Store, destroyed: bool) -> metapb::Store {
    metapb::Store {
        state: StoreState::Offline.into(),
        node_state: NodeState::Removing.into(),
        physically_destroyed: store.physically_destroyed || destroyed,
        ..store.clone()
    }
}

fn to_tombstone(store: &metapb::Store) -> metapb::Store {
    metapb::Store {
        state: StoreState::Tombstone.into(),
        node_state: NodeState::Removed.into(),
        ..store.clone()
    }
}
