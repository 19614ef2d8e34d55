//! Warns when the loss of one zone would stop regions or the schedulers. One of the checks of the [verdict](super).
//!
//! A *zone* is a value of the first location label in which the stores differ. So if all stores share one availability
//! zone, their hosts count as zones. Only placement is judged: stores that are down have findings of their own.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::types::StoreId;

use super::{Finding, HealthInputs};
use crate::state::region_tree::RegionRecord;

/// The label that is checked if `location-labels` is empty, because that setting is easily forgotten.
const DEFAULT_LABEL: &str = "zone";

/// The smallest number of voters, and of zones, with which a region can survive the loss of one.
const REDUNDANCY_MIN: usize = 3;

/// The maximum number of zones that get a finding about regions.
const FINDINGS_MAX: usize = 5;

/// The division of the stores into zones by one label.
struct Zones<'a> {
    label: &'a str,
    /// The zone of each store. Stores without the label are omitted.
    by_store: BTreeMap<StoreId, &'a str>,
    /// The number of distinct zones.
    count: usize,
}

pub(super) fn findings(inputs: &HealthInputs) -> Vec<Finding> {
    let zones = if inputs.location_labels.is_empty() {
        Zones::by_label(inputs, DEFAULT_LABEL)
    } else {
        inputs.location_labels.iter().find_map(|label| Zones::by_label(inputs, label))
    };
    let Some(zones) = zones else { return Vec::new() };

    let mut findings = check_regions(inputs, &zones);
    findings.extend(check_schedulers(inputs, &zones));
    findings
}

/// Returns a warning for each zone whose loss would leave some regions without a majority.
fn check_regions(inputs: &HealthInputs, zones: &Zones<'_>) -> Vec<Finding> {
    let mut regions_at_risk: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (record, _) in &inputs.regions {
        for zone in zones.needed_by(record) {
            regions_at_risk.entry(zone).or_default().push(record.region.id);
        }
    }

    let label = zones.label;
    let remedy = if inputs.location_labels.is_empty() {
        "Set `location-labels`: without it, the scheduler ignores the labels of stores.".to_string()
    } else if zones.count < REDUNDANCY_MIN {
        format!("Add a store in a third {label}.")
    } else {
        format!(
            "The scheduler spreads them when it can. If this lasts, check the placement rules, and that each {label} \
             has a running store with free space."
        )
    };

    let finding = |(zone, regions): (&str, Vec<u64>)| {
        let noun = if regions.len() == 1 { "region" } else { "regions" };
        let title = format!("The loss of {label} {zone} would stop {} {noun}", regions.len());
        let advice = format!("At least half of their voters are there. {remedy}");
        Finding::warning(title, advice).with_regions(zone, regions)
    };
    regions_at_risk.into_iter().take(FINDINGS_MAX).map(finding).collect()
}

/// Returns a warning for each zone whose loss would leave the schedulers without a majority.
fn check_schedulers(inputs: &HealthInputs, zones: &Zones<'_>) -> Vec<Finding> {
    // Schedulers have no labels. Each is in the zone of the stores on its machine, if those agree.
    let zone_of = |stores: &Vec<StoreId>| {
        let zone = zones.zone_of(*stores.first()?)?;
        let all_agree = stores.iter().all(|store| zones.zone_of(*store) == Some(zone));
        all_agree.then_some(zone)
    };
    let member_zones: Vec<_> = inputs.colocated_stores.iter().map(zone_of).collect();

    let label = zones.label;
    let finding = |zone| {
        let title = format!("The loss of {label} {zone} would stop the schedulers");
        let advice = format!(
            "At least half of them are there, and transactions and repairs need a majority. Run three schedulers, \
             each in its own {label}."
        );
        Finding::warning(title, advice)
    };
    needed_for_majority(&member_zones).into_iter().map(finding).collect()
}

impl<'a> Zones<'a> {
    /// Groups the stores by `label`. Returns `None` unless they have several values of it.
    fn by_label(inputs: &'a HealthInputs, label: &'a str) -> Option<Zones<'a>> {
        let stores = inputs.stores.iter().map(|summary| &summary.record);
        let by_store: BTreeMap<_, _> =
            stores.filter_map(|store| Some((store.id(), store.label(label)?))).collect();
        let count = by_store.values().collect::<BTreeSet<_>>().len();
        (count > 1).then_some(Zones { label, by_store, count })
    }

    fn zone_of(&self, store: StoreId) -> Option<&'a str> {
        self.by_store.get(&store).copied()
    }

    /// Returns the zones without which the region has no quorum. A joint configuration is judged by its outcome.
    fn needed_by(&self, record: &RegionRecord) -> BTreeSet<&'a str> {
        let staying = record.voters().filter(|peer| peer.role() != PeerRole::DemotingVoter);
        let voters: Vec<_> = staying.map(Peer::store).map(|store| self.zone_of(store)).collect();
        if voters.len() < REDUNDANCY_MIN {
            return BTreeSet::new();
        }
        needed_for_majority(&voters)
    }
}

/// Given the zone of each voter, returns the zones that have at least half of the voters.
fn needed_for_majority<'a>(voters: &[Option<&'a str>]) -> BTreeSet<&'a str> {
    let voters_in = |zone: &str| voters.iter().filter(|voter| **voter == Some(zone)).count();
    voters.iter().flatten().copied().filter(|zone| 2 * voters_in(zone) >= voters.len()).collect()
}
