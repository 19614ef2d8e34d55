//! Unit tests of `config`.

use super::*;

/// The validation error for the default config with one change.
fn refusal(change: impl FnOnce(&mut SchedulerConfig)) -> String {
    let mut config = SchedulerConfig::default();
    change(&mut config);
    config.validate().expect_err("this must be refused").to_string()
}

#[test]
fn what_operators_may_change_begins_as_the_file_says_it() {
    // Give every numeric setting a different value, so that a mix-up shows.
    let mut config = SchedulerConfig {
        location_labels: vec!["zone".to_string(), "host".to_string()],
        isolation_level: "zone".to_string(),
        ..SchedulerConfig::default()
    };
    let defaults = serde_json::json!(config);
    for (setting, number) in SchedulerConfig::reference().settings.iter().zip(1..) {
        if defaults[&setting.wire_name].is_number() {
            config.set(setting, serde_json::json!(number)).expect("it takes a number");
        }
    }

    let file = serde_json::json!(config).as_object().expect("a table").clone();
    let settings = config.settings().to_map();

    let has_one_name = |name: &&String| file.contains_key(*name);
    assert!(settings.keys().filter(has_one_name).count() > 8);
    for name in settings.keys().filter(has_one_name) {
        assert_eq!(settings[name], file[name], "{name}");
    }
    assert_eq!(settings["max-store-down-time-ms"], file["store-down-ms"]);
}

#[test]
fn refusals_name_the_key_and_what_is_allowed() {
    SchedulerConfig::default().validate().expect("the defaults are allowed");
    assert_eq!(
        refusal(|config| config.store_down_ms = 5_000),
        "configuration: scheduler.max-store-down-time is 5s; it must be from 20s (the value of \
             store-disconnect-timeout) to 30d"
    );
    assert_eq!(
        refusal(|config| config.addr = "localhost".to_string()),
        "configuration: scheduler.addr is \"localhost\"; expected a host and port such as 127.0.0.1:2379"
    );
    assert_eq!(
        refusal(|config| config.advertise_addr = "http://pd:2379".to_string()),
        "configuration: scheduler.advertise-addr is \"http://pd:2379\"; expected a host and port such as \
             127.0.0.1:2379"
    );
}

#[test]
fn an_address_that_clients_cannot_connect_to_is_not_advertised() {
    let refused = refusal(|config| config.addr = "0.0.0.0:2379".to_string());
    assert!(refused.contains("set scheduler.advertise-addr"), "{refused}");
    let config = SchedulerConfig {
        addr: "0.0.0.0:2379".to_string(),
        advertise_addr: "scheduler.local:2379".to_string(),
        ..SchedulerConfig::default()
    };
    config.validate().expect("another address is advertised");
    let refused = refusal(|config| config.advertise_addr = "[::]:2379".to_string());
    assert!(refused.contains("cannot connect to [::]:2379"), "{refused}");
}

#[test]
fn saved_overrides_of_removed_settings_are_ignored_and_can_be_cleared() {
    let to_map = |value: serde_json::Value| value.as_object().expect("an object").clone();
    let mut settings = effective::LayeredSettings::new(ScheduleSettings::default());

    // Release 0.2.0 saves these after `ctl config set split-size-mib 64` and `ctl config set hot-region-delay 2m`.
    settings
        .install(to_map(serde_json::json!({ "split-size-mib": 64, "hot-region-seconds": 120 })));
    assert_eq!(settings.conflict(), None);
    assert_eq!(settings.current().hot_region_seconds, 120);
    let warnings: Vec<_> =
        settings.removed_overrides().map(|removed| removed.to_string()).collect();
    assert_eq!(
        warnings,
        [
            "scheduler.split-size-mib was removed and has no effect; use raftstore.split-size instead"
        ]
    );

    let cleared = settings.overrides_with(&to_map(serde_json::json!({ "split-size-mib": null })));
    assert_eq!(
        cleared.expect("it is known"),
        to_map(serde_json::json!({ "hot-region-seconds": 120 }))
    );
}
