//! The network section of `/page/overview`: a matrix of round trips. Its size is bounded, because the stores of a large
//! cluster are grouped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::responses::{LinkCell, LinkRow, LinksSection};
use crate::health::HealthInputs;
use crate::state::links::{GEOGRAPHIC_LABEL, Link, LinkFault, NodeId, percentile};
use crate::state::stores::StoreRecord;

/// The maximum number of rows, and of columns.
const GROUPS_MAX: usize = 12;
/// The number of single links that are listed beside a matrix of groups.
const WORST_LINKS_MAX: usize = 10;

pub(super) fn section(inputs: &HealthInputs) -> LinksSection {
    let stores: Vec<&StoreRecord> = inputs.stores.iter().map(|summary| &summary.record).collect();
    let groups = group_stores(&stores, &inputs.location_labels);
    let mut group_of: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (index, (_, ids)) in groups.iter().enumerate() {
        group_of.extend(ids.iter().map(|id| (*id, index)));
    }

    let faults = inputs.links.diagnosis().faults();
    let with_fault = |link: Link| (link, faults.get(&link.ends).copied());
    let mut links: Vec<_> = inputs.links.matrix().links().into_iter().map(with_fault).collect();

    let mut cells = vec![vec![Vec::new(); groups.len()]; groups.len()];
    for &(link, fault) in &links {
        if let [Some(row), Some(column)] = link.ends.map(|id| group_of.get(&id).copied()) {
            // Each link is listed once, but the matrix is symmetric.
            cells[row][column].push((link.round_trip, fault));
            if row != column {
                cells[column][row].push((link.round_trip, fault));
            }
        }
    }

    // A cell of groups shows a median, which hides a single bad link. So the worst links are listed too.
    links.sort_by_key(|(link, fault)| Reverse((*fault, link.round_trip)));
    links.truncate(if groups.len() < stores.len() { WORST_LINKS_MAX } else { 0 });
    let link_row = |(link, fault): (Link, Option<LinkFault>)| LinkRow {
        stores: link.ends,
        cell: summarise(&[(link.round_trip, fault)]),
    };

    LinksSection {
        groups: groups.into_iter().map(|(name, _)| name).collect(),
        cells: cells.iter().map(|row| row.iter().map(|cell| summarise(cell)).collect()).collect(),
        worst: links.into_iter().map(link_row).collect(),
    }
}

/// Divides the stores into named groups: one for each store if they are few, else by location, else by id.
fn group_stores(stores: &[&StoreRecord], location_labels: &[String]) -> Vec<(String, Vec<NodeId>)> {
    if stores.len() > GROUPS_MAX {
        for label in location_labels.iter().map(String::as_str).chain([GEOGRAPHIC_LABEL, "zone"]) {
            let mut groups: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
            for record in stores {
                let name = format!("{label} {}", record.label(label).unwrap_or("unknown"));
                groups.entry(name).or_default().push(record.store.id);
            }
            // A label with one value says nothing, and one with too many does not fit.
            if (2..=GROUPS_MAX).contains(&groups.len()) {
                return groups.into_iter().collect();
            }
        }
    }

    let ids: Vec<NodeId> = stores.iter().map(|record| record.store.id).collect();
    let name = |ids: &[NodeId]| match ids {
        [first, .., last] => format!("Stores {first} to {last}"),
        _ => format!("Store {}", ids[0]),
    };
    ids.chunks(ids.len().div_ceil(GROUPS_MAX).max(1)).map(|ids| (name(ids), ids.to_vec())).collect()
}

/// Summarises links, each given by its round trip and its fault.
fn summarise(links: &[(Option<Duration>, Option<LinkFault>)]) -> LinkCell {
    let round_trips = links.iter().filter_map(|(round_trip, _)| *round_trip).collect();
    let faults = || links.iter().filter_map(|(_, fault)| *fault);
    LinkCell {
        count: links.len(),
        round_trip_us: percentile::<Duration>(round_trips, 50).map(|time| time.as_micros() as u64),
        bad_count: faults().count(),
        fault: faults().max().map(|fault| fault.name().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::{Store, StoreLabel};

    use super::*;
    use crate::state::moment::Moment;
    use crate::state::stores::Stores;

    #[test]
    fn many_stores_are_grouped_by_location_or_else_by_id() {
        for (count, zones, expected) in
            [(3, 3, (3, "Store 1")), (300, 3, (3, "zone 0")), (300, 1, (12, "Stores 1 to 25"))]
        {
            let mut stores = Stores::default();
            for id in 1..=count {
                let labels =
                    vec![StoreLabel { key: "zone".into(), value: format!("{}", id % zones) }];
                stores.install(Store { id, labels, ..Store::default() }, Moment::default());
            }
            let groups = group_stores(&stores.iter().collect::<Vec<_>>(), &[]);
            assert_eq!((groups.len(), groups[0].0.as_str()), expected);
        }
    }
}
