//! Warns when the loss of one zone would stop regions or the schedulers. One of the checks of the [verdict](super).
//!
//! A *zone* is a value of the first location label in which the stores differ, so the hosts count as zones in a
//! cluster that is all in one. Only placement is judged: stores that are down already have findings of their own.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::types::StoreId;

use super::{Finding, FindingLevel, HealthInputs};
use crate::state::region_tree::RegionRecord;

/// The label that is checked if `location-labels` is empty, because that setting is easily forgotten.
const DEFAULT_LABEL: &str = "zone";

/// No placement lets fewer voters survive the loss of one, and no fewer zones the loss of a zone.
const REDUNDANCY_MIN: usize = 3;

/// The most zones that get a finding about regions.
const FINDINGS_MAX: usize = 5;

struct Zones<'a> {
    label: &'a str,
    /// Omits the stores without the label.
    by_store: BTreeMap<StoreId, &'a str>,
    count: usize,
}

pub(super) fn findings(facts: &HealthInputs) -> Vec<Finding> {
    let zones = if facts.location_labels.is_empty() {
        Zones::by_label(facts, DEFAULT_LABEL)
    } else {
        facts.location_labels.iter().find_map(|label| Zones::by_label(facts, label))
    };
    let Some(zones) = zones else { return Vec::new() };

    let mut findings = check_regions(facts, &zones);
    findings.extend(check_schedulers(facts, &zones));
    findings
}

fn check_regions(facts: &HealthInputs, zones: &Zones<'_>) -> Vec<Finding> {
    let mut exposed: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (record, _) in &facts.regions {
        for zone in zones.needed_by(record) {
            exposed.entry(zone).or_default().push(record.region.id);
        }
    }

    let label = zones.label;
    let remedy = if facts.location_labels.is_empty() {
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
        Finding::new(FindingLevel::Warning, title, advice).with_regions(zone, regions.into_iter())
    };
    exposed.into_iter().take(FINDINGS_MAX).map(finding).collect()
}

fn check_schedulers(facts: &HealthInputs, zones: &Zones<'_>) -> Vec<Finding> {
    // Schedulers have no labels. Each is in the zone of the stores on its machine, if those agree.
    let zone_of = |stores: &Vec<StoreId>| {
        let first = zones.zone_of(*stores.first()?);
        first.filter(|_| stores.iter().all(|store| zones.zone_of(*store) == first))
    };
    let members: Vec<_> = facts.colocated_stores.iter().map(zone_of).collect();

    let label = zones.label;
    let finding = |zone| {
        let title = format!("The loss of {label} {zone} would stop the schedulers");
        let advice = format!(
            "At least half of them are there, and transactions and repairs need a majority. Run three schedulers, \
             each in its own {label}."
        );
        Finding::new(FindingLevel::Warning, title, advice)
    };
    needed_for_majority(&members).into_iter().map(finding).collect()
}

impl<'a> Zones<'a> {
    /// Returns `None` unless the stores have several values of this label.
    fn by_label(facts: &'a HealthInputs, label: &'a str) -> Option<Zones<'a>> {
        let stores = facts.stores.iter().map(|summary| &summary.record);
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
    let known = || voters.iter().flatten().copied();
    known()
        .filter(|zone| 2 * known().filter(|other| other == zone).count() >= voters.len())
        .collect()
}
