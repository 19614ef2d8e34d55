//! Checks each new operator against the zones of the stores, for [`super::scheduler`]. It shares no code with the
//! scheduler's own ranking of locations.

use std::collections::BTreeSet;

use skerry_proto::metapb::{DiskUsage, Peer, PeerRole};
use skerry_scheduler::cluster::Cluster;
use skerry_scheduler::schedule::operator::{Operator, OperatorKind};
use skerry_scheduler::state::region_tree::RegionRecord;
use skerry_scheduler::state::stores::{Liveness, StoreRecord};

use super::{InvariantViolation, VOTERS_STAY_APART, ensure};

/// The key of the store label that holds the zone.
pub(crate) const LABEL: &str = "zone";

/// Returns the zones of the voters among `peers`, as they will be after a joint configuration.
pub(crate) fn zones_of<'a>(cluster: &'a Cluster, peers: &[Peer]) -> BTreeSet<&'a str> {
    voters(peers)
        .filter_map(|peer| cluster.placement.store(peer.store()).ok()?.label(LABEL))
        .collect()
}

fn voters(peers: &[Peer]) -> impl Iterator<Item = &Peer> {
    peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter))
}

/// Checks that an operator that has just been created for `record` keeps the voters in as many zones as possible.
pub(super) fn check(
    cluster: &Cluster,
    record: &RegionRecord,
    operator: &Operator,
) -> Result<(), InvariantViolation> {
    let before = &record.region.peers;
    let evidence = || format!("{operator}, for {}", record.region);
    let is_optional = matches!(
        operator.kind,
        OperatorKind::Region | OperatorKind::HotRegion | OperatorKind::Merge
    );

    // An optional move never gives up a zone, not even between its steps.
    let mut peers = before.clone();
    for step in &operator.steps {
        peers = step.apply_to(&peers);
        let zones_min = zones_of(cluster, before).len().min(voters(&peers).count());
        let keeps_zones = zones_of(cluster, &peers).len() >= zones_min;
        ensure(!is_optional || keeps_zones, VOTERS_STAY_APART, evidence)?;
    }

    // A repair puts two voters in one zone only if no other zone has a usable store.
    let (remaining_voters, added_voters): (Vec<Peer>, Vec<Peer>) =
        voters(&peers).partition(|peer| record.voters().any(|voter| voter.id == peer.id));
    let occupied_zones = zones_of(cluster, &remaining_voters);
    if is_optional || zones_of(cluster, &added_voters).is_disjoint(&occupied_zones) {
        return Ok(());
    }

    let better_store =
        cluster.placement.stores().expect("the cluster is bootstrapped").find(|store| {
            store.label(LABEL).is_some_and(|zone| !occupied_zones.contains(zone))
                && is_usable(cluster, record, operator, store)
        });
    ensure(better_store.is_none(), VOTERS_STAY_APART, || {
        format!(
            "{}, although there is {}",
            evidence(),
            better_store.expect("the check failed").id()
        )
    })
}

/// Whether the store could have taken a voter, at once or after a wait.
fn is_usable(
    cluster: &Cluster,
    record: &RegionRecord,
    operator: &Operator,
    store: &StoreRecord,
) -> bool {
    let liveness = store.liveness(operator.created_at, cluster.placement.store_timeouts());
    let replica = record.region.peer_on_store(store.id());
    let can_become_voter =
        replica.is_none_or(|peer| peer.is_learner() && record.is_peer_healthy(peer));
    let heartbeat = store.heartbeat.as_ref();
    let has_space =
        heartbeat.is_none_or(|heartbeat| heartbeat.stats.disk_usage() == DiskUsage::Enough);

    matches!(liveness, Liveness::Up | Liveness::Disconnected)
        && can_become_voter
        && has_space
        && store.arrivals.failures == 0
}
