//! Tests of what swarm seeds draw.

use super::*;

fn selections(overrides: &Overrides) -> Vec<Selection> {
    (1..=300).map(|seed| Selection::draw(seed, overrides)).collect()
}

#[test]
fn every_option_is_drawn_both_on_and_off() {
    let selections = selections(&Overrides::default());
    for name in option_names() {
        assert!(selections.iter().any(|selection| selection.has(name)), "`{name}` is never on");
        assert!(selections.iter().any(|selection| !selection.has(name)), "`{name}` is never off");
    }
}

#[test]
fn every_switch_of_the_settings_is_a_feature() {
    // These two select other simulators.
    let mut settings = Settings { members: true, disaster: true, ..Settings::from_seed(1) };
    for feature in FEATURES {
        *(feature.switch)(&mut settings) = true;
    }
    assert!(!format!("{settings:?}").contains("false"), "{settings:#?}");
}

#[test]
fn features_depend_only_on_earlier_ones() {
    let mut earlier = BTreeSet::new();
    for feature in FEATURES {
        for name in feature.excluded.iter().chain(&feature.required) {
            assert!(earlier.contains(name), "`{}` depends on `{name}`", feature.name);
        }
        earlier.insert(feature.name);
    }
    for change in CONFIG_CHANGES {
        assert!(change.excluded.iter().all(|name| earlier.contains(name)), "{}", change.name);
    }
}

#[test]
fn overrides_bring_their_requirements_and_leave_unrelated_options_alone() {
    for selection in selections(&Overrides::parse("zones, backup log", "fault: kill")) {
        let settings = selection.settings();
        assert!(settings.zones && settings.scheduler_driven);
        assert!(settings.backup_log && settings.backups && settings.transactions);

        let mut disabled =
            Selection::draw(selection.seed, &Overrides::default()).settings().disabled;
        disabled.insert("fault: kill");
        assert_eq!(settings.disabled, disabled);
    }
}

#[test]
#[should_panic(expected = "both on and off")]
fn contradictory_overrides_are_refused() {
    Overrides::parse("zones", "scheduling");
}
