//! Fixed combinations of features, for planted bugs and for seeds that once failed. The kind `swarm` explores these
//! features with new seeds.

use skerry_sim::Settings;
use skerry_sim::trace::SECOND;
use skerry_tests::{number_from_environment, text_from_environment};

use crate::kind::{SeedKind, SettingsForSeed};
use crate::transactional;

pub(crate) fn zones(seed: u64) -> Settings {
    Settings {
        scheduler_driven: true,
        zones: true,
        merges: seed.is_multiple_of(5),
        full_disks: seed % 4 == 3,
        stores: 6,
        clients: 4,
        ..Settings::from_seed(seed)
    }
}

pub(crate) fn hostile(seed: u64) -> Settings {
    Settings { hostile: true, ..transactional(seed) }
}

/// One disk is full, or in odd seeds exhausted, and nothing else fails.
pub(crate) fn full_disks(seed: u64) -> Settings {
    Settings {
        full_disks: true,
        long_fault: true,
        fault_duration: 90 * SECOND,
        ..Settings::from_seed(seed)
    }
}

fn merges(seed: u64) -> Settings {
    Settings { merges: true, scheduler_driven: seed.is_multiple_of(4), ..Settings::from_seed(seed) }
}

/// The seeds that run with a preset. No number may occur twice.
const SEEDS: &[(u64, SettingsForSeed)] = &[
    // Swarm seeds draw these two scenarios too seldom.
    (1, full_disks),
    (2, full_disks),
    // A rule replaced a voter of a region that had too few.
    (11, zones),
    (7_900_032, zones),
    // A region was merged into one that lacked a voter.
    (7_900_230, zones),
    // A dismissed candidate hibernated without the last commit index.
    (8_100_009, hostile),
    // These seeds found:
    // * false alarms for a hang that a restart had ended, and for replicas absorbed or counted right after a restart;
    // * a target that, after a restart, applied its merge before the source had started;
    // * a false alarm when a merge lowered the share of reported regions;
    // * a region that lost its majority to learners that were added twice;
    // * a store that became a tombstone because of an outdated heartbeat;
    // * a late heartbeat that brought a merged region back.
    (64, merges),
    (427, merges),
    (1_227_256, merges),
    (17_985_966_770_011, merges),
    (17_986_554_230_208, merges),
    (17_986_554_230_388, merges),
    (17_987_424_590_004, merges),
    (17_987_424_590_292, merges),
];

const PINNED: SeedKind = SeedKind {
    name: "pinned",
    settings: |seed| {
        let (_, preset) =
            SEEDS.iter().find(|(pinned, _)| *pinned == seed).expect("this seed is not pinned");
        preset(seed)
    },
    seed_count: 0,
    regression_seeds: &[],
    has_low_coverage: |_| false,
    required_events: &["lasting: disk full", "lasting: disk exhausted"],
};

/// The quick tier runs only the first seed.
#[test]
fn pinned_seeds_hold() {
    if let Some(seed) = number_from_environment("SEED") {
        return PINNED.replay(seed);
    }

    let is_quick = text_from_environment("TIER").is_none_or(|tier| tier == "test");
    let count = if is_quick { 1 } else { SEEDS.len() };
    let summaries = PINNED.run_all(SEEDS[..count].iter().map(|(seed, _)| *seed));

    if !is_quick {
        for name in PINNED.required_events {
            let has_occurred = summaries.values().any(|summary| summary.counts.contains_key(name));
            assert!(has_occurred, "no pinned seed has the event `{name}`");
        }
    }
    println!("{count} pinned seeds passed");
}
