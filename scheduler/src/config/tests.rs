//! Unit tests of `config`.

use super::*;

/// The validation error for the default config with one change.
fn refusal(change: impl FnOnce(&mut SchedulerConfig)) -> String {
    let mut config = SchedulerConfig::default();
    change(&mut config);
    config.validate().expect_err("this must be refused").to_string()
}

#[test]
fn a_file_overrides_what_it_names_and_unknown_keys_are_refused() {
    let read: SchedulerConfig =
        serde_json::from_str(r#"{"tso-window-ms": 500}"#).expect("a known key");
    assert_eq!(read, SchedulerConfig { tso_window_ms: 500, ..SchedulerConfig::default() });
    let refused = serde_json::from_str::<SchedulerConfig>(r#"{"tso-windows-ms": 500}"#);
    assert!(refused.expect_err("a typo").to_string().contains("tso-windows-ms"));
}

#[test]
fn what_operators_may_change_begins_as_the_file_says_it() {
    let default = serde_json::to_value(SchedulerConfig::default()).expect("serialise");
    let mut file = default.as_object().expect("a table").clone();
    // Give every numeric setting a different value, so that a mix-up shows.
    let numbers = file.values_mut().filter(|value| value.is_number());
    for (value, number) in numbers.zip(1..) {
        *value = number.into();
    }
    file["location-labels"] = vec!["zone", "host"].into();
    file["isolation-level"] = "zone".into();
    let config: SchedulerConfig = serde_json::from_value(file.clone().into()).expect("a file");
    let settings = config.settings().to_map();
    let has_one_name = |name: &&String| file.contains_key(*name);
    assert!(settings.keys().filter(has_one_name).count() > 8);
    for name in settings.keys().filter(has_one_name) {
        assert_eq!(settings[name], file[name], "{name}");
    }
    for pair in ALIASES.iter().filter(|pair| settings.contains_key(pair.online)) {
        assert_eq!(settings[pair.online], pair.to_online(&file[pair.file]).expect(pair.file));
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
    config.validate().expect("others are told another address");
    let refused = refusal(|config| config.advertise_addr = "[::]:2379".to_string());
    assert!(refused.contains("cannot connect to [::]:2379"), "{refused}");
}
