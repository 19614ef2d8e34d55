//! The learners that an operator has added. The checkers would otherwise remove them as surplus.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use crate::persist::Change;
use crate::schedule::operator::OperatorController;
use crate::state::records::{ManualLearner, Record};
use crate::state::region_tree::RegionRecord;

/// Manually added learners, until they are promoted or removed. The next tick persists any change.
#[derive(Debug, Default)]
pub(super) struct ManualLearners {
    by_region: BTreeMap<RegionId, BTreeSet<StoreId>>,
    saved: BTreeSet<ManualLearner>,
}

impl ManualLearners {
    pub(super) fn by_region(&self) -> &BTreeMap<RegionId, BTreeSet<StoreId>> {
        &self.by_region
    }

    pub(super) fn add(&mut self, region: RegionId, store: StoreId) {
        self.by_region.entry(region).or_default().insert(store);
    }

    pub(super) fn forget(&mut self, region: RegionId) {
        self.by_region.remove(&region);
    }

    /// Stops tracking the learners that were promoted or removed. Waits while the region has an operator.
    pub(super) fn prune(&mut self, record: &RegionRecord, operators: &OperatorController) {
        if operators.get(record.id()).is_some() {
            return;
        }

        let Some(stores) = self.by_region.get_mut(&record.id()) else { return };
        stores.retain(|store| record.region.peer_on_store(*store).is_some_and(Peer::is_learner));
        if stores.is_empty() {
            self.forget(record.id());
        }
    }

    /// Returns the change that saves the learners, if they have changed since the last save.
    pub(super) fn unsaved_change(&self) -> Option<Change> {
        let mut learners = BTreeSet::new();
        for (region, stores) in &self.by_region {
            for store in stores {
                learners.insert(ManualLearner { region_id: region.get(), store_id: store.get() });
            }
        }
        (learners != self.saved).then_some(Change::Record(Record::ManualLearners(learners)))
    }

    pub(super) fn install(&mut self, saved: BTreeSet<ManualLearner>) {
        self.saved = saved;
    }

    /// Resumes tracking the learners that were added under an earlier leader.
    pub(super) fn resume(&mut self) {
        for learner in self.saved.clone() {
            self.add(RegionId::new(learner.region_id), StoreId::new(learner.store_id));
        }
    }
}
