//! Decides which schedulers should not lead because of their network.
//!
//! A scheduler that shares a machine with stores is judged by those. They have labels, and their reports also reach the
//! leader across a broken link. Schedulers on machines of their own are judged by the links between the members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::LeaderState;
use crate::Result;
use crate::cluster::{Cluster, Decision};
use crate::members::SchedulerGroup;
use crate::state::links::{Diagnosis, GEOGRAPHIC_LABEL, LinkMonitor};
use crate::state::moment::Moment;
use crate::state::records::Record;

/// The state of the members' network, by member id.
#[derive(Default)]
pub(crate) struct MemberLinks {
    /// The members that should give up leadership.
    pub(crate) evicted: BTreeSet<u64>,
    /// The members that should not receive it.
    pub(crate) avoided: BTreeSet<u64>,
    /// The faults that no store shows.
    pub(crate) diagnosis: Diagnosis,
    /// What the members have measured of each other.
    pub(crate) monitor: LinkMonitor,
}

/// The ids of the stores on each member's machine, by member id.
type ColocatedStores = BTreeMap<u64, BTreeSet<u64>>;

/// A copy of what the cluster knows about the network, so that the members can be judged without its lock.
///
/// Evictions are taken from the saved faults: the leader leaves only for a fault that its successor will know.
struct KnownLinks {
    evicted_stores: BTreeSet<u64>,
    avoided_stores: BTreeSet<u64>,
    evicted_members: BTreeSet<u64>,
    is_multi_region: bool,
    is_eviction_enabled: bool,
}

impl KnownLinks {
    fn new(cluster: &Cluster, now: Moment) -> KnownLinks {
        let stores = cluster.placement.stores().into_iter().flatten();
        let sites: BTreeSet<_> = stores.filter_map(|store| store.label(GEOGRAPHIC_LABEL)).collect();
        KnownLinks {
            evicted_stores: cluster.records().store_link_faults.evicted(),
            avoided_stores: cluster.placement.links().avoided().clone(),
            evicted_members: cluster.records().member_link_faults.evicted(),
            is_multi_region: sites.len() > 1,
            is_eviction_enabled: cluster.placement.evicts_for_network(now),
        }
    }
}

/// Returns the members that share a machine with one of `stores`.
fn members_beside(colocated: &ColocatedStores, stores: &BTreeSet<u64>) -> BTreeSet<u64> {
    let members = colocated.iter().filter(|(_, own)| !own.is_disjoint(stores));
    members.map(|(id, _)| *id).collect()
}

/// Judges the members whose machines have no store, by the links between the members.
fn judge_by_own_links(
    colocated: &ColocatedStores,
    known: &KnownLinks,
    monitor: &LinkMonitor,
) -> MemberLinks {
    let is_alone = |id: &u64| colocated.get(id).is_some_and(BTreeSet::is_empty);

    let mut diagnosis = monitor.diagnosis().clone();
    diagnosis.bad_nodes.retain(|(id, _)| is_alone(id));
    diagnosis.other_links.retain(|(link, _)| link.ends.iter().any(is_alone));

    MemberLinks {
        evicted: known.evicted_members.iter().copied().filter(is_alone).collect(),
        avoided: monitor.avoided().iter().copied().filter(is_alone).collect(),
        diagnosis,
        monitor: monitor.clone(),
    }
}

impl LeaderState {
    /// Continues with the network faults that the previous leader has found.
    pub(super) fn inherit_link_faults(&self, group: &SchedulerGroup) {
        let saved = self.cluster().records().store_link_faults.clone();
        self.cluster().placement.inherit_link_faults(&saved, self.now());

        let saved = self.cluster().records().member_link_faults.clone();
        group.link_monitor().inherit(&saved, self.now());
    }

    /// In a group, saves the network faults for the next leader if they have changed.
    pub(super) async fn save_link_faults(self: &Arc<Self>) -> Result<()> {
        for record in self.unsaved_link_faults() {
            self.decide(move |_, _| Ok(Decision::from_record(record))).await?;
        }
        Ok(())
    }

    fn unsaved_link_faults(&self) -> Vec<Record> {
        let Some((group, _)) = self.group() else { return Vec::new() };
        let cluster = self.cluster();
        let stores = cluster.placement.links().unsaved_faults(&cluster.records().store_link_faults);
        let members = group.link_monitor().unsaved_faults(&cluster.records().member_link_faults);
        stores
            .map(Record::StoreLinkFaults)
            .into_iter()
            .chain(members.map(Record::MemberLinkFaults))
            .collect()
    }

    /// Evaluates the network of each member.
    pub(crate) fn member_links(&self) -> MemberLinks {
        let Some((group, _)) = self.group() else { return MemberLinks::default() };
        let now = self.now();
        let colocated = self.colocated_stores();
        let known = KnownLinks::new(&self.cluster(), now);

        let mut monitor = group.link_monitor();
        // The other members report in their hello messages. This one adds its own report here.
        monitor.record(group.member_id, group.link_stats(), now);
        // Schedulers have no labels, so any two may be as far apart as the stores are.
        monitor.update(|id| colocated.contains_key(&id), |_| known.is_multi_region, now);

        let mut links = judge_by_own_links(&colocated, &known, &monitor);
        links.evicted.extend(members_beside(&colocated, &known.evicted_stores));
        links.avoided.extend(members_beside(&colocated, &known.avoided_stores));
        // With eviction turned off, the faults are still reported, but leadership does not move.
        if !known.is_eviction_enabled {
            links.evicted.clear();
            links.avoided.clear();
        }
        links
    }

    fn colocated_stores(&self) -> ColocatedStores {
        let Some(clock) = &self.majority_clock else { return BTreeMap::new() };

        let cluster = self.cluster();
        let members = cluster.member_list().members.clone();
        let records = cluster.placement.registered_stores();
        let stores: Vec<_> =
            records.map(|record| (record.store.id, record.store.address.clone())).collect();
        // Comparing every member with every store takes the clock's lock many times, so release the cluster first.
        drop(cluster);

        let mut colocated = BTreeMap::new();
        for (id, member) in members {
            let own = stores
                .iter()
                .filter(|(_, address)| clock.is_same_machine(&member.address, address));
            colocated.insert(id, own.map(|(store, _)| *store).collect());
        }
        colocated
    }
}
