//! Manual control of placement: operators, balancers and settings.
//!
//! **Invariant.** A request is validated before anything changes, and the error names the region, store or rule at
//! fault. The limits on automatic scheduling do not apply to manual requests.
//! Checked by `an_invalid_operator_is_refused_with_its_reason`.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Map, Value};
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::etcd::is_reserved;
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::split_limits;
use skerry_proto::types::{RegionId, StoreId};

use super::Placement;
use super::scatter::TENANT_SPLIT_REFUSAL;
use crate::cluster::{Decision, invalid, limits};
use crate::config::effective::LayeredSettings;
use crate::persist::Change;
use crate::schedule::balance::{BalancerName, BalancerSpec, BalancerStatus};
use crate::schedule::checkers::merge;
use crate::schedule::filter::{
    check_leader_target, check_placement, check_placement_among, transferee_candidates,
};
use crate::schedule::operator::{
    EndStatus, FinishedOperator, Operator, OperatorKind, OperatorTask, Plan, Priority, Step,
    TargetPlacement,
};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::{Error, Result};

/// A manually requested change to a region.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminRequest {
    /// Transfer leadership to this store.
    TransferLeader(StoreId),
    /// Move a replica.
    TransferPeer { from: StoreId, to: StoreId },
    /// Move all replicas.
    TransferRegion {
        /// Exactly these stores have voters.
        voters: Vec<StoreId>,
        /// The voter that should lead; `None` for any.
        leader: Option<StoreId>,
    },
    /// Add a voter.
    AddPeer(StoreId),
    /// Add a learner. It stays a learner until it is promoted or removed manually.
    AddLearner(StoreId),
    /// Remove a replica.
    RemovePeer(StoreId),
    /// Merge the region into this neighbour, whatever their sizes.
    Merge(RegionId),
    /// Split the region.
    Split {
        /// How to find the split key.
        policy: CheckPolicy,
        /// The split keys, if the policy uses them.
        keys: Vec<Bytes>,
    },
}

impl AdminRequest {
    fn check_size(&self) -> Result<()> {
        match self {
            AdminRequest::TransferRegion { voters, .. } => {
                limits::OPERATOR_STORES.check(voters.len())
            }
            AdminRequest::Split { keys, .. } => split_limits::check_keys(keys).map_err(invalid),
            _ => Ok(()),
        }
    }

    /// Returns the name of the operator that carries out this request.
    fn name(&self) -> &'static str {
        match self {
            AdminRequest::TransferLeader(_) => "admin-transfer-leader",
            AdminRequest::TransferPeer { .. } => "admin-transfer-peer",
            AdminRequest::TransferRegion { .. } => "admin-transfer-region",
            AdminRequest::AddPeer(_) => "admin-add-peer",
            AdminRequest::AddLearner(_) => "admin-add-learner",
            AdminRequest::RemovePeer(_) => "admin-remove-peer",
            AdminRequest::Merge(_) => "admin-merge-region",
            AdminRequest::Split { .. } => "admin-split-region",
        }
    }
}

impl Placement {
    // ---- Operators ----------------------------------------------------------------------------------

    /// Starts an operator, replacing any of lower priority. Returns its description.
    pub fn add_operator(
        &mut self,
        region: RegionId,
        request: &AdminRequest,
        now: Moment,
    ) -> Result<Decision<String>> {
        self.check_bootstrapped()?;
        request.check_size()?;
        let record = self.regions.get(region).ok_or(Error::UnknownRegion(region.get()))?.clone();

        // Steps can only be built for a region that has a leader and is not in a joint configuration.
        if record.leader.is_none() {
            return Err(invalid(format!("{region} has no leader that has reported yet")));
        }
        if skerry_raftstore::region::is_joint(&record.region) {
            return Err(invalid(format!("{} is in a joint configuration", record.region)));
        }
        let running = self.operators.get(region);
        if let Some(running) = running.filter(|running| running.priority >= Priority::Admin) {
            return Err(invalid(format!("{region} has an operator already: {running}")));
        }

        let task = self.admin_task(&record, request, now)?;
        let name = request.name();
        let plan = Plan::new(region, name, OperatorKind::Admin, task);
        let changes = self.start_operator(plan, &record, now)?;

        // No operator starts if the placement is already reached or is unreachable. An earlier operator then keeps
        // running.
        let Some(operator) = self.operators.get(region).filter(|operator| operator.name == name)
        else {
            return Err(invalid(format!(
                "there is nothing to do, or no way to do it: {}",
                record.region
            )));
        };
        let response = operator.to_string();

        // Track the learner, or the checkers would remove it as surplus.
        if let AdminRequest::AddLearner(store) = request {
            self.manual_learners.add(region, *store);
        }
        Ok(Decision { response, changes })
    }

    /// Validates the request against the region's current state and turns it into a task.
    fn admin_task(
        &self,
        record: &RegionRecord,
        request: &AdminRequest,
        now: Moment,
    ) -> Result<OperatorTask> {
        let placement = TargetPlacement::from_region(record);
        let placement = match request {
            AdminRequest::TransferLeader(to) => return self.transfer_leader_task(record, *to, now),
            AdminRequest::Split { policy, keys } => {
                return self.split_task(record, *policy, keys, now);
            }
            AdminRequest::Merge(target) => {
                let target = self.regions.get(*target).ok_or(Error::UnknownRegion(target.get()))?;
                let task = merge::build_task(&self.view(now), record, target);
                return task.map_err(|reason| {
                    invalid(format!("{} cannot be merged: {reason}", record.id()))
                });
            }
            AdminRequest::TransferPeer { from, to } => {
                self.check_has_replica(record, *from)?;
                self.check_target_store(record, *to, Some(*from), now)?;
                if self.view(now).has_only_default_rule(record) {
                    placement.without(*from).with_voter(*to)
                } else {
                    placement.with_move(*from, *to)
                }
            }
            AdminRequest::TransferRegion { voters: stores, leader } => {
                self.check_target_stores(record, stores, now)?;
                if stores.is_empty() {
                    return Err(invalid("a region needs a replica"));
                }
                TargetPlacement {
                    voters: stores.clone(),
                    leader: *leader,
                    ..TargetPlacement::default()
                }
            }
            AdminRequest::AddPeer(store) => {
                let peer = record.region.peer_on_store(*store);
                // An existing learner is only promoted, so its store needs no space for a new replica.
                if peer.is_none_or(|peer| !peer.is_learner()) {
                    self.check_target_store(record, *store, None, now)?;
                }
                placement.with_voter(*store)
            }
            AdminRequest::AddLearner(store) => {
                self.check_target_store(record, *store, None, now)?;
                let is_voter = false;
                placement.with_replica(*store, is_voter)
            }
            AdminRequest::RemovePeer(store) => {
                self.check_has_replica(record, *store)?;
                let placement = placement.without(*store);
                if placement.voters.is_empty() {
                    return Err(invalid(format!("{} would have no voter left", record.region)));
                }
                placement
            }
        };

        let transferees = transferee_candidates(&self.view(now), record);
        Ok(OperatorTask::Placement(placement.with_transferees(transferees)))
    }

    fn check_has_replica(&self, record: &RegionRecord, store: StoreId) -> Result<()> {
        match record.region.peer_on_store(store) {
            Some(_) => Ok(()),
            None => Err(invalid(format!("{store} has no replica of {}", record.region))),
        }
    }

    /// Checks that `store` may receive a replica of the region. For a move, `source` is the store that loses one.
    fn check_target_store(
        &self,
        record: &RegionRecord,
        store: StoreId,
        source: Option<StoreId>,
        now: Moment,
    ) -> Result<()> {
        let target = self.stores.get(store).ok_or(Error::NoSuchStore(store.get()))?;
        let eligibility = check_placement(&self.view(now), record, target, source);
        eligibility.map_err(|reason| invalid(format!("{store} {reason}: {}", record.region)))
    }

    /// Checks the new stores of a region that will have replicas on exactly `stores`.
    fn check_target_stores(
        &self,
        record: &RegionRecord,
        stores: &[StoreId],
        now: Moment,
    ) -> Result<()> {
        let view = self.view(now);
        let final_stores = || stores.iter().filter_map(|id| self.stores.get(*id)).collect();
        for store in stores.iter().filter(|id| record.region.peer_on_store(**id).is_none()) {
            let eligibility =
                check_placement_among(&view, record, self.store(*store)?, None, final_stores);
            eligibility
                .map_err(|reason| invalid(format!("{store} {reason}: {}", record.region)))?;
        }
        Ok(())
    }

    fn transfer_leader_task(
        &self,
        record: &RegionRecord,
        to: StoreId,
        now: Moment,
    ) -> Result<OperatorTask> {
        self.check_has_replica(record, to)?;
        let transferee = record.region.peer_on_store(to).expect("the store has a replica");
        if record.has_leader_on(to) {
            return Err(invalid(format!("{to} leads {} already", record.region)));
        }

        let eligibility = check_leader_target(&self.view(now), record, transferee);
        eligibility.map_err(|reason| invalid(format!("{to} {reason}: {}", record.region)))?;
        Ok(OperatorTask::Step(Step::TransferLeader(*transferee)))
    }

    /// Cancels the region's operator and records `reason` in the history.
    pub fn cancel_operator(&mut self, region: RegionId, reason: &str, now: Moment) -> Result<()> {
        self.check_bootstrapped()?;
        if self.operators.finish(region, EndStatus::Cancelled(reason.to_string()), now) {
            Ok(())
        } else {
            Err(invalid(format!("{region} has no operator")))
        }
    }

    /// Returns the running operators, ordered by region id.
    pub fn operators(&self) -> Result<impl Iterator<Item = &Operator>> {
        self.check_bootstrapped()?;
        Ok(self.operators.iter())
    }

    /// Returns the region's running operator, if any.
    pub fn operator(&self, region: RegionId) -> Result<Option<&Operator>> {
        self.check_bootstrapped()?;
        Ok(self.operators.get(region))
    }

    /// Returns the recently finished operators, newest first.
    pub fn finished_operators(&self) -> Result<impl Iterator<Item = &FinishedOperator>> {
        self.check_bootstrapped()?;
        Ok(self.operators.history())
    }

    /// Returns the region's operator that has finished last. Fails if none is remembered.
    pub(crate) fn last_finished_operator(&self, region: RegionId) -> Result<&FinishedOperator> {
        let mut history = self.finished_operators()?;
        history
            .find(|finished| finished.operator.region == region)
            .ok_or(Error::NoOperator(region.get()))
    }

    /// Returns the number of operators of a kind that succeeded, or that failed if `has_succeeded` is false.
    pub fn finished_operator_count(&self, kind: OperatorKind, has_succeeded: bool) -> u64 {
        self.operators.finished_count(kind, has_succeeded)
    }

    // ---- Balancers ----------------------------------------------------------------------------------

    /// Enables a balancer, or adds a store to an enabled one.
    pub fn add_balancer(&self, name: BalancerName, store: Option<StoreId>) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        let mut specs = self.balancers.specs();
        if name.has_stores() != store.is_some() {
            let problem = if name.has_stores() { "needs a store" } else { "takes no store" };
            return Err(invalid(format!("{} {problem}", name.as_str())));
        }
        let record = store.map(|store| self.store(store)).transpose()?;
        if let Some(tombstone) = record.filter(|record| record.is_tombstone()) {
            return Err(Error::NoSuchStore(tombstone.store.id));
        }

        match specs.iter_mut().find(|spec| spec.name == name) {
            Some(spec) => spec.stores.extend(store.map(StoreId::get)),
            None => specs
                .push(BalancerSpec { name, stores: store.map(StoreId::get).into_iter().collect() }),
        }
        Ok(self.set_balancers(specs))
    }

    /// Disables a balancer, or removes one store from it. Removing the last store disables it.
    pub fn remove_balancer(
        &self,
        name: BalancerName,
        store: Option<StoreId>,
    ) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        let mut specs = self.balancers.specs();
        let spec = specs.iter_mut().find(|spec| spec.name == name);
        let spec = spec.ok_or_else(|| invalid(format!("{} is not enabled", name.as_str())))?;

        if let Some(store) = store {
            let was_enabled = spec.stores.remove(&store.get());
            if !was_enabled {
                return Err(invalid(format!("{} is not enabled for {store}", name.as_str())));
            }
        } else {
            spec.stores.clear();
        }

        specs.retain(|spec| spec.name != name || !spec.stores.is_empty());
        Ok(self.set_balancers(specs))
    }

    fn set_balancers(&self, specs: Vec<BalancerSpec>) -> Decision<()> {
        let is_unchanged = specs == self.balancers.specs();
        let changes = if is_unchanged { vec![] } else { vec![Change::Balancers(specs)] };
        Decision { response: (), changes }
    }

    /// Pauses a balancer for `duration`; zero resumes it. This call persists nothing.
    pub fn pause_balancer(
        &mut self,
        name: BalancerName,
        duration: Duration,
        now: Moment,
    ) -> Result<()> {
        self.check_bootstrapped()?;
        let until = Moment { monotonic: now.monotonic.saturating_add(duration), ..now };
        if self.balancers.pause(name, (!duration.is_zero()).then_some(until)) {
            Ok(())
        } else {
            Err(invalid(format!("{} is not enabled", name.as_str())))
        }
    }

    /// The status of all enabled balancers.
    pub fn balancers(&self, now: Moment) -> Result<Vec<BalancerStatus>> {
        self.check_bootstrapped()?;
        Ok(self.balancers.statuses(now))
    }

    // ---- Settings -----------------------------------------------------------------------------------

    /// The placement settings with their overrides.
    pub fn schedule_settings(&self) -> &LayeredSettings {
        &self.schedule_settings
    }

    /// Changes settings by name, all or nothing. Null resets a setting to the configuration file's value.
    pub fn change_settings(&self, change: &Map<String, Value>) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        limits::SETTINGS_BYTES.check(limits::json_bytes(change))?;

        let overrides = self.schedule_settings.overrides_with(change)?;
        let is_unchanged = overrides == *self.schedule_settings.overrides();
        let changes = if is_unchanged { vec![] } else { vec![Change::Settings(overrides)] };
        Ok(Decision { response: (), changes })
    }

    /// Overrides settings for `duration`; zero clears the overrides.
    pub fn change_settings_temporarily(
        &mut self,
        change: &Map<String, Value>,
        duration: Duration,
        now: Moment,
    ) -> Result<()> {
        self.check_bootstrapped()?;
        limits::SETTINGS_BYTES.check(limits::json_bytes(change))?;
        self.schedule_settings.set_temporary(change, duration, now)
    }

    /// Returns the stores' setting `raftstore.raw-boundaries`.
    pub(crate) fn raw_boundaries(&self, now: Moment) -> RawBoundaries {
        self.view(now).raw_boundaries()
    }

    /// Returns a formatter that shows keys as ASCII, with other bytes escaped. It does not redact them.
    pub(crate) fn key_formatter(&self) -> KeyFormatter {
        KeyFormatter {
            has_keyspaces: self.has_keyspaces(),
            escape: |key| key.escape_ascii().to_string(),
        }
    }

    /// Validates a manual split, and converts its keys to sorted region boundaries.
    fn split_task(
        &self,
        record: &RegionRecord,
        policy: CheckPolicy,
        keys: &[Bytes],
        now: Moment,
    ) -> Result<OperatorTask> {
        if record.is_etcd_tenant() || keys.iter().any(|key| is_reserved(key)) {
            return Err(invalid(TENANT_SPLIT_REFUSAL));
        }
        let view = self.view(now);
        if policy == CheckPolicy::Usekey && keys.is_empty() {
            return Err(invalid("no keys to split at"));
        }
        if policy != CheckPolicy::Usekey && view.is_indivisible(record) {
            return Err(invalid(format!(
                "{} has no split key that TiKV's transactional clients can decode; see raftstore.raw-boundaries",
                record.id()
            )));
        }

        // These errors go only to the administrator who sent the keys, so they are not redacted.
        let formatter = self.key_formatter();
        let raw_boundaries = view.raw_boundaries();
        let mut keys = keys
            .iter()
            .map(|key| self.boundary_for(key, raw_boundaries, formatter))
            .collect::<Result<Vec<_>>>()?;

        let range = record.region.bounds();
        if let Some(key) = keys.iter().find(|key| **key == range.start || !range.contains(key)) {
            let [key, start, end] =
                [&key[..], range.start, range.end].map(|key| formatter.boundary(key));
            let end = if end.is_empty() { "∞" } else { &end };
            return Err(invalid(format!(
                "key {key} does not split {} with [{start}, {end})",
                record.id()
            )));
        }

        keys.sort();
        keys.dedup();
        Ok(OperatorTask::Step(Step::Split { policy, keys }))
    }
}
