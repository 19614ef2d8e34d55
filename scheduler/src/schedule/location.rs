//! Store topology, from labels, and how close together a region's replicas are.
//!
//! With the location labels zone and host, two stores of one host share both, two hosts of one zone share the
//! zone. A missing label counts as an empty value. [`Crowding`] counts the other replicas that share each level. Counts
//! are compared from the top level down, and lower is better.
//!
//! **Invariant.** Without location labels all stores are equivalent.
//! Checked by `without_location_labels_no_store_is_closer_than_another`.

use crate::config::settings::ScheduleSettings;
use crate::state::stores::StoreRecord;

/// The location labels of the settings or of a placement rule.
#[derive(Clone, Copy, Debug)]
pub struct Topology<'a> {
    /// From the largest unit to the smallest.
    pub labels: &'a [String],
    /// The label whose value no two replicas may share, or empty.
    pub isolation_level: &'a str,
}

impl<'a> From<&'a ScheduleSettings> for Topology<'a> {
    fn from(settings: &'a ScheduleSettings) -> Topology<'a> {
        Topology { labels: &settings.location_labels, isolation_level: &settings.isolation_level }
    }
}

/// How many of the other replicas share each unit with a store, from the largest unit down.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Crowding(Vec<usize>);

impl Crowding {
    /// The crowding of a replica on `store`, given replicas on `others`.
    pub fn new(store: &StoreRecord, others: &[&StoreRecord], places: Topology<'_>) -> Crowding {
        let labels = places.labels;
        let mut counts = vec![0; labels.len()];
        for other in others.iter().filter(|other| other.id() != store.id()) {
            let shared = labels.iter().take_while(|key| other.label(key) == store.label(key));
            for (count, _) in counts.iter_mut().zip(shared) {
                *count += 1;
            }
        }
        Crowding(counts)
    }

    /// The sum over replicas on all these stores.
    pub fn total(stores: &[&StoreRecord], places: Topology<'_>) -> Crowding {
        let mut sums = vec![0; places.labels.len()];
        for store in stores {
            let Crowding(counts) = Crowding::new(store, stores, places);
            for (sum, count) in sums.iter_mut().zip(counts) {
                *sum += count;
            }
        }
        Crowding(sums)
    }

    /// Whether no unit is shared.
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|count| *count == 0)
    }
}

/// Describes the conflict if a replica on `store` would violate the isolation level.
pub(crate) fn isolation_violation(
    store: &StoreRecord,
    others: &[&StoreRecord],
    places: Topology<'_>,
) -> Option<String> {
    let labels = places.labels;
    let level = labels.iter().position(|label| *label == places.isolation_level)?;
    let shares = |other: &&&StoreRecord| {
        other.id() != store.id()
            && labels[..=level].iter().all(|key| other.label(key) == store.label(key))
    };
    let other = others.iter().find(shares)?;
    let value = store.label(&labels[level]).unwrap_or("(none)");
    Some(format!("{} {value}, where {} is", labels[level], other.id()))
}
