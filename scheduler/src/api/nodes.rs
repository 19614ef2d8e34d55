//! Lists the schedulers and stores with the latest reports of their processes. The web UI's table of machines and the
//! event log are built from this list.

use skerry_proto::nodepb::NodeReport;

use super::handler::Api;
use crate::health::HealthInputs;
use crate::state::host::host_name;

/// A scheduler or a store, as the leader sees it.
pub(super) struct NodeStatus {
    /// The display name, such as `Store 4` or `Scheduler db1`.
    pub(super) name: String,
    pub(super) host: String,
    pub(super) is_responding: bool,
    /// `None` if the node is not responding, or has not reported to this scheduler yet.
    pub(super) report: Option<NodeReport>,
    /// When a store last started, in Unix seconds by its own clock. 0 for a scheduler.
    pub(super) store_started_s: u64,
}

impl Api {
    /// Lists the stores, and then the schedulers.
    pub(super) fn nodes(&self, inputs: &HealthInputs) -> Vec<NodeStatus> {
        let members = self.leader_state.members(&self.address);

        let mut nodes = Vec::new();
        for summary in &inputs.stores {
            let store = &summary.record.store;
            let name = format!("Store {}", store.id);
            nodes.push(NodeStatus {
                store_started_s: u64::try_from(store.start_timestamp).unwrap_or(0),
                ..self.node_status(name, &store.address, !inputs.is_silent(summary))
            });
        }
        for status in members {
            let name = format!("Scheduler {}", status.member.name);
            nodes.push(self.node_status(name, status.address(), status.is_healthy));
        }
        nodes
    }

    fn node_status(&self, name: String, address: &str, is_responding: bool) -> NodeStatus {
        NodeStatus {
            name,
            host: host_name(address).unwrap_or("localhost").into(),
            is_responding,
            report: if is_responding { self.node_report(address) } else { None },
            store_started_s: 0,
        }
    }

    /// Returns the latest report of the node at `address`, which may be this scheduler.
    fn node_report(&self, address: &str) -> Option<NodeReport> {
        let clock = self.leader_state.majority_clock.as_ref()?;
        if *address == *self.address {
            Some(clock.own_report(&self.dialer))
        } else {
            clock.report_of(address)
        }
    }
}
