//! Swarm testing: each seed draws its own subset of the features, raft settings, faults and workloads.
//!
//! This finds two sorts of bugs that fixed kinds of runs miss. Some need a combination of features that nobody has
//! thought of. Others need something *not* to happen: a restart repairs a stuck replica, and a write wakes a region.
//!
//! Each option is drawn from the seed and its own name. So adding an option, or overriding one to narrow down a
//! failure, leaves the unrelated ones as they were.

use std::collections::BTreeSet;
use std::fmt;

use skerry_base::random::Rng;

use self::options::{CONFIG_CHANGES, FEATURES, WORKLOADS, faults};
use crate::trace::SECOND;
use crate::{Settings, text_from_environment};

mod options;
#[cfg(test)]
mod tests;

const CONFIG_CHANGE_PERCENT: u64 = 15;

/// Returns the counters of all faults and workloads that a run can disable.
pub fn optional_events() -> impl Iterator<Item = &'static str> {
    faults().chain(WORKLOADS.iter().copied())
}

fn option_names() -> Vec<&'static str> {
    let features = FEATURES.iter().map(|feature| feature.name);
    features
        .chain(CONFIG_CHANGES.iter().map(|change| change.name))
        .chain(optional_events())
        .collect()
}

/// Options that are on or off whatever the seed draws.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    with: BTreeSet<&'static str>,
    without: BTreeSet<&'static str>,
}

impl Overrides {
    /// Reads the variables `WITH` and `WITHOUT`.
    pub fn from_environment() -> Overrides {
        let list = |variable| text_from_environment(variable).unwrap_or_default();
        Overrides::parse(&list("WITH"), &list("WITHOUT"))
    }

    /// Parses two lists of names that are separated by commas. Adds what the options in `with` require and exclude.
    /// Panics if a name is unknown, or if the options contradict each other.
    fn parse(with: &str, without: &str) -> Overrides {
        let mut with = parse_names(with);
        let mut without = parse_names(without);
        for change in CONFIG_CHANGES.iter().filter(|change| with.contains(change.name)) {
            without.extend(change.excluded.iter().copied());
        }
        for feature in FEATURES.iter().rev() {
            if with.contains(feature.name) {
                with.extend(feature.required);
                without.extend(feature.excluded.iter().copied());
            }
        }

        let conflicts: Vec<_> = with.intersection(&without).collect();
        assert!(
            conflicts.is_empty(),
            "these options would have to be both on and off: {conflicts:?}"
        );
        Overrides { with, without }
    }
}

fn parse_names(list: &str) -> BTreeSet<&'static str> {
    let known = option_names();
    let look_up = |name: &str| {
        let found = known.iter().copied().find(|option| *option == name);
        found.unwrap_or_else(|| panic!("`{name}` is none of the options: {}", known.join(", ")))
    };
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(look_up).collect()
}

/// The options that are on in one run.
#[derive(Clone, Debug)]
pub struct Selection {
    seed: u64,
    options: BTreeSet<&'static str>,
}

impl Selection {
    pub fn draw(seed: u64, overrides: &Overrides) -> Selection {
        let is_drawn = |name: &str, percent: u64| {
            let is_wanted =
                overrides.with.contains(name) || Rng::for_purpose(seed, name).percent(percent);
            is_wanted && !overrides.without.contains(name)
        };

        let mut selection = Selection { seed, options: BTreeSet::new() };
        for feature in FEATURES {
            if feature.required.is_none_or(|name| selection.has(name))
                && !selection.has_any(feature.excluded)
                && is_drawn(feature.name, feature.percent)
            {
                selection.options.insert(feature.name);
            }
        }
        for change in CONFIG_CHANGES {
            if !selection.has_any(change.excluded) && is_drawn(change.name, CONFIG_CHANGE_PERCENT) {
                selection.options.insert(change.name);
            }
        }

        // With a fixed chance, hardly any run would have very few faults, or nearly all.
        let mut rng = Rng::for_purpose(seed, "swarm");
        let fault_percent = rng.between(10, 90);
        let workload_percent = rng.between(40, 100);
        selection.options.extend(faults().filter(|name| is_drawn(name, fault_percent)));
        selection
            .options
            .extend(WORKLOADS.iter().copied().filter(|name| is_drawn(name, workload_percent)));
        selection
    }

    fn has(&self, name: &str) -> bool {
        self.options.contains(name)
    }

    fn has_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.has(name))
    }

    /// Returns the settings of the run, with a random size that suits its features.
    pub fn settings(&self) -> Settings {
        let mut settings = Settings::from_seed(self.seed);
        for feature in FEATURES {
            *(feature.switch)(&mut settings) = self.has(feature.name);
        }
        let changes = CONFIG_CHANGES.iter().filter(|change| self.has(change.name));
        settings.config_changes = changes.map(|change| change.apply).collect();
        settings.disabled = optional_events().filter(|name| !self.has(name)).collect();

        // Three stores must remain after some are lost or drained.
        let stores_min = if settings.majority_loss || settings.zones {
            6
        } else if settings.store_replacement || settings.long_fault {
            4
        } else {
            3
        };
        // The first clients have special roles.
        let clients_min = if settings.watches {
            8
        } else if settings.backups {
            4
        } else {
            2
        };

        let mut rng = Rng::for_purpose(self.seed, "swarm size");
        settings.stores = rng.between(stores_min, 6) as usize;
        settings.clients = clients_min + rng.index(6);
        settings.fault_duration = if settings.long_fault {
            150 * SECOND
        } else if settings.store_replacement {
            rng.between(40 * SECOND, 60 * SECOND)
        } else {
            rng.between(10 * SECOND, 50 * SECOND)
        };
        settings
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { stores, clients, fault_duration, .. } = self.settings();
        let seconds = fault_duration / SECOND;
        write!(
            formatter,
            "the seed drew {stores} stores, {clients} clients and {seconds} s of faults"
        )?;

        let groups: [(&str, Vec<&str>); 4] = [
            ("features", FEATURES.iter().map(|feature| feature.name).collect()),
            ("settings", CONFIG_CHANGES.iter().map(|change| change.name).collect()),
            ("faults", faults().collect()),
            ("workloads", WORKLOADS.to_vec()),
        ];
        for (title, mut names) in groups {
            names.retain(|name| self.has(name));
            write!(formatter, "\n  {title:9} [{}]", names.join(", "))?;
        }
        Ok(())
    }
}
