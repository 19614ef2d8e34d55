//! The schedulers and stores with the latest reports of their processes, for the page's machines and for the events.

use skerry_proto::nodepb::NodeReport;

use super::handler::Api;
use crate::health::HealthInputs;
use crate::state::host::host_name;

pub(super) struct NodeStatus {
    /// `Store 4` or `Scheduler db1`.
    pub(super) name: String,
    pub(super) host: String,
    pub(super) is_responding: bool,
    /// `None` if it is not responding, or has not reported to this scheduler yet.
    pub(super) report: Option<NodeReport>,
}

impl Api {
    /// Lists the stores, and then the schedulers.
    pub(super) fn nodes(&self, facts: &HealthInputs) -> Vec<NodeStatus> {
        let node = |name, address: &str, is_responding| {
            let clock = self.leader_state.majority_clock.as_ref().filter(|_| is_responding);
            let report = clock.and_then(|clock| {
                if *address == *self.address {
                    Some(clock.own_report(&self.dialer))
                } else {
                    clock.report_of(address)
                }
            });
            NodeStatus {
                name,
                host: host_name(address).unwrap_or("localhost").into(),
                is_responding,
                report,
            }
        };
        let stores = facts.stores.iter().map(|it| {
            let store = &it.record.store;
            node(format!("Store {}", store.id), &store.address, !facts.is_silent(it))
        });
        let members =
            self.leader_state.members(&self.address).into_iter().map(|it| {
                node(format!("Scheduler {}", it.member.name), it.address(), it.is_healthy)
            });
        stores.chain(members).collect()
    }
}
