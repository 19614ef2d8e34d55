//! Applies the [link monitor](crate::state::links) to the stores, and passes its decisions to the balancers.

use skerry_proto::types::StoreId;

use super::Placement;
use crate::state::links::{LinkMonitor, SavedFaults};
use crate::state::moment::Moment;

impl Placement {
    /// Returns the state of the links between stores.
    pub fn links(&self) -> &LinkMonitor {
        self.stores.links()
    }

    /// Whether leaders are moved off nodes with a bad network. An operator can turn that off.
    pub(crate) fn evicts_for_network(&self, now: Moment) -> bool {
        self.balancers.evicts_slow_stores(now)
    }

    /// Adopts the faults between stores that the previous leader has saved.
    pub(crate) fn inherit_link_faults(&mut self, saved: &SavedFaults, now: Moment) {
        self.stores.links_mut().inherit(saved, now);
    }

    /// Evaluates the links, after a store has reported them.
    pub(super) fn update_links(&mut self, now: Moment) {
        let timeouts = self.store_timeouts();
        self.stores.update_links(now, timeouts);

        let is_enabled = self.evicts_for_network(now);
        let avoided = self.stores.links().avoided().iter().filter(|_| is_enabled);
        self.balancers.set_badly_connected(avoided.copied().map(StoreId::new).collect());
    }
}
