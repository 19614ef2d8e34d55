//! Shows the progress of each store that is catching up, and names the snapshots that do not fit. Part of the check
//! `replicas`.

use std::collections::BTreeMap;

use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use super::{Finding, FindingLevel, HealthInputs, RegionCondition, count_phrase};
use crate::state::region_tree::RegionRecord;

/// Returns, for each store, the regions in which its replica is behind and `is_counted`. A store that is silent or full
/// has a finding of its own, and the last report of a leaderless region is out of date.
fn behind_by_store(
    inputs: &HealthInputs,
    is_counted: impl Fn(&Peer) -> bool,
) -> BTreeMap<StoreId, Vec<&RegionRecord>> {
    let mut stores = BTreeMap::<_, Vec<_>>::new();
    for (record, condition) in &inputs.regions {
        for peer in &record.region.peers {
            if inputs.tolerance.is_behind(record, peer)
                && inputs.tolerance.is_store_working(peer.store())
                && *condition != RegionCondition::Leaderless
                && is_counted(peer)
            {
                stores.entry(peer.store()).or_default().push(record.as_ref());
            }
        }
    }
    stores
}

/// Returns the most voters that have been behind on each store since it last had none.
pub(super) fn peaks(inputs: &HealthInputs) -> BTreeMap<StoreId, usize> {
    let earlier = |store| inputs.catch_up_peaks.get(&store).copied().unwrap_or(0);
    let stores = behind_by_store(inputs, |peer| !peer.is_learner()).into_iter();
    stores.map(|(store, regions)| (store, regions.len().max(earlier(store)))).collect()
}

pub(super) fn findings(inputs: &HealthInputs) -> Vec<Finding> {
    let mut findings = Vec::new();
    let without_space = inputs.peers_without_snapshot_space();
    for (store, regions) in behind_by_store(inputs, |peer| without_space.contains(&peer.id)) {
        let snapshots = count_phrase(regions.len(), "snapshot does", "snapshots do");
        let title = format!("{} not fit for store {}", snapshots.unwrap_or_default(), store.get());
        let advice = "Its replicas cannot catch up. A snapshot needs free space of the region's size on this store and \
            on the leader's, and some more for compactions. Free space, delete data, or add a store.";
        findings.push(finding(
            inputs,
            title,
            advice,
            &format!("snapshots-{}", store.get()),
            &regions,
        ));
    }

    // Learners are left out, because every move of a replica begins with one that is behind.
    for (store, regions) in behind_by_store(inputs, |peer| !peer.is_learner()) {
        let replicas = count_phrase(regions.len(), "replica is", "replicas are");
        let mut title = format!("{} behind on store {}", replicas.unwrap_or_default(), store.get());
        if let Some(peak) = inputs.catch_up_peaks.get(&store).filter(|peak| **peak > regions.len())
        {
            title += &format!(", down from {peak}");
        }
        let advice = "Stop no other store until it has caught up. If the number does not fall, check its disk and its \
            network.";
        findings.push(finding(inputs, title, advice, &format!("behind-{}", store.get()), &regions));
    }
    findings
}

/// Returns a fault if one of `regions` could not lose another voter, and otherwise a warning.
fn finding(
    inputs: &HealthInputs,
    title: String,
    advice: &str,
    subject: &str,
    regions: &[&RegionRecord],
) -> Finding {
    let is_at_risk = regions.iter().any(|record| inputs.tolerance.is_at_risk(record));
    let level = if is_at_risk { FindingLevel::Fault } else { FindingLevel::Warning };
    let ids = regions.iter().map(|record| record.region.id);
    Finding::new(level, title, advice).with_regions(subject, ids)
}
