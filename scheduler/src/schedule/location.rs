//! Store topology, from labels, and how close together a region's replicas are.
//!
//! Each location label is one *level* of the topology. With the labels `zone` and `host`, two stores on one host share
//! both levels, and stores on two hosts of one zone share only the first. A missing label counts as an empty value.
//! [`Crowding`] counts the other replicas that share each level. Counts are compared from the top level down, and lower
//! is better.
//!
//! **Invariant.** Without location labels all stores are equivalent.
//! Checked by `without_location_labels_no_store_is_closer_than_another`.

use std::collections::BTreeSet;

use crate::config::settings::ScheduleSettings;
use crate::state::stores::{StoreRecord, Stores};

/// The location labels of the settings or of a placement rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Topology<'a> {
    /// The label keys from the top level down, such as `zone` and then `host`.
    pub labels: &'a [String],
    /// The label whose value no two replicas may share, or empty.
    pub isolation_level: &'a str,
}

impl<'a> From<&'a ScheduleSettings> for Topology<'a> {
    fn from(settings: &'a ScheduleSettings) -> Topology<'a> {
        Topology { labels: &settings.location_labels, isolation_level: &settings.isolation_level }
    }
}

/// How many of the other replicas share each level of the topology with a store, from the top level down.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crowding(Vec<usize>);

impl Crowding {
    /// The crowding of a replica on `store`, given replicas on `others`.
    pub(crate) fn new(
        store: &StoreRecord,
        others: &[&StoreRecord],
        topology: Topology<'_>,
    ) -> Crowding {
        let labels = topology.labels;
        let mut counts = vec![0; labels.len()];
        for other in others.iter().filter(|other| other.id() != store.id()) {
            // Stop at the first difference: hosts with the same name in different zones are different hosts.
            let shared_levels =
                labels.iter().take_while(|key| other.label(key) == store.label(key)).count();
            for count in &mut counts[..shared_levels] {
                *count += 1;
            }
        }
        Crowding(counts)
    }

    /// The crowding of a whole placement: the sum, level by level, over a replica on each of `stores`.
    pub(crate) fn total(stores: &[&StoreRecord], topology: Topology<'_>) -> Crowding {
        let mut sums = vec![0; topology.labels.len()];
        for store in stores {
            let Crowding(counts) = Crowding::new(store, stores, topology);
            for (sum, count) in sums.iter_mut().zip(counts) {
                *sum += count;
            }
        }
        Crowding(sums)
    }

    /// Whether no level is shared with another replica.
    pub(crate) fn is_zero(&self) -> bool {
        self.0.iter().all(|count| *count == 0)
    }
}

/// Returns how many different locations the stores have at each level of the topology.
pub(crate) fn count_locations(stores: &Stores, labels: &[String]) -> Vec<usize> {
    let count_at_level = |level: usize| {
        let locations: BTreeSet<Vec<_>> = stores
            .without_tombstones()
            .map(|store| labels[..=level].iter().map(|key| store.label(key)).collect())
            .collect();
        locations.len()
    };
    (0..labels.len()).map(count_at_level).collect()
}

/// Whether replicas on `stores` obey the isolation level, and are divided as evenly as possible among the locations of
/// every level. If so, no move can spread them better. `location_counts` is the result of [`count_locations`].
pub(crate) fn is_evenly_spread<'a>(
    stores: impl Iterator<Item = &'a StoreRecord> + Clone,
    Topology { labels, isolation_level }: Topology<'_>,
    location_counts: &[usize],
) -> bool {
    for (level, location_count) in (0..labels.len()).zip(location_counts) {
        let mut used_count = 0;
        let mut fewest = usize::MAX;
        let mut most = 0;
        for (index, store) in stores.clone().enumerate() {
            let is_near = |other: &StoreRecord| {
                labels[..=level].iter().all(|key| other.label(key) == store.label(key))
            };
            // Count each location once, at its first replica.
            if !stores.clone().take(index).any(is_near) {
                let later = stores.clone().skip(index + 1);
                let replica_count = 1 + later.filter(|other| is_near(other)).count();
                used_count += 1;
                fewest = fewest.min(replica_count);
                most = most.max(replica_count);
            }
        }

        // Replicas that share no location at this level share none below it either.
        if most <= 1 {
            return true;
        }
        if labels[level] == isolation_level || used_count < *location_count || most > fewest + 1 {
            return false;
        }
    }
    location_counts.len() == labels.len()
}

/// Describes the conflict if a replica on `store` would violate the isolation level.
pub(crate) fn isolation_violation(
    store: &StoreRecord,
    others: &[&StoreRecord],
    topology: Topology<'_>,
) -> Option<String> {
    let labels = topology.labels;
    let level = labels.iter().position(|label| *label == topology.isolation_level)?;
    let conflicting = others.iter().find(|other| {
        other.id() != store.id()
            && labels[..=level].iter().all(|key| other.label(key) == store.label(key))
    })?;

    let value = store.label(&labels[level]).unwrap_or("(none)");
    Some(format!("{} {value}, where {} is", labels[level], conflicting.id()))
}
