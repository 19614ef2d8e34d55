//! Tests which configuration files are accepted, the error messages for the others, and that the reference is accurate.

use std::collections::BTreeSet;
use std::error::Error;

use skerry_base::config::RemovedSetting;

use super::*;

/// Parses one file per command.
struct Runner;

#[derive(goldenscript::Command)]
enum Command {
    /// Reads a file with these lines; shows what is wrong with it, or which settings it changes.
    File {
        #[arg(many)]
        lines: Vec<String>,
    },
    /// Shows everything that is wrong with a file with these lines.
    Check {
        #[arg(many)]
        lines: Vec<String>,
    },
    /// Overrides the defaults while a store runs, each as `section.key value`; shows what changes and what is refused.
    Override {
        #[arg(many)]
        lines: Vec<String>,
    },
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> std::result::Result<String, Box<dyn Error>> {
        let lines = match command {
            Command::File { lines } => lines,
            Command::Override { lines } => return Ok(overridden(lines)),
            Command::Check { lines } => {
                let problems = load::problems("skerry.toml", &lines.join("\n"));
                return Ok(problems.iter().map(|problem| format!("{problem}\n")).collect());
            }
        };

        let loaded = match load::parse("skerry.toml", &lines.join("\n")) {
            Ok(loaded) => loaded,
            Err(error) => {
                return Ok(error.problems.iter().map(|problem| format!("{problem}\n")).collect());
            }
        };

        let problems = loaded.config.problems();
        if !problems.is_empty() {
            return Ok(problems.join("\n") + "\n");
        }

        let defaults = settings(&Config::default());
        let settings = settings(&loaded.config);
        let changed = settings.difference(&defaults).map(|setting| format!("{setting}\n"));
        let given: Vec<String> = loaded.explicit_keys.into_iter().collect();
        let warnings = loaded.warnings.iter().map(|warning| format!("warning: {warning}\n"));
        Ok(format!("given: {}\n{}", given.join(", "), changed.chain(warnings).collect::<String>()))
    }
}

fn overridden(lines: &[String]) -> String {
    let pairs = lines.iter().map(|line| line.split_once(' ').expect("a key and a value"));
    let overrides = pairs.map(|(key, value)| (key.into(), value.into())).collect();
    let (config, refused) = Config::default().apply_overrides(&overrides);
    let changed = &settings(&config) - &settings(&Config::default());
    let refused = refused.iter().map(|(key, reason)| format!("refused {key}: {reason}"));
    changed.into_iter().chain(refused).map(|line| line + "\n").collect()
}

/// Every setting as `section.key = value`.
fn settings(config: &Config) -> BTreeSet<String> {
    let written = toml::Table::try_from(config).expect("a configuration is plain data");
    let settings = written.iter().flat_map(|(section, keys)| {
        let keys = keys.as_table().expect("a section is a table");
        keys.iter().map(move |(key, value)| format!("{section}.{key} = {value}"))
    });
    settings.collect()
}

#[test]
fn a_wildcard_status_address_is_not_advertised() {
    let advertised = |addr: &str, advertise_addr: &str, status_addr: &str| {
        let [addr, advertise_addr, status_addr] =
            [addr, advertise_addr, status_addr].map(str::to_string);
        let server = ServerConfig { addr, advertise_addr, status_addr, ..ServerConfig::default() };
        server.advertised_status()
    };
    assert_eq!(advertised("127.0.0.1:20160", "", "0.0.0.0:20180"), "127.0.0.1:20180");
    assert_eq!(advertised("0.0.0.0:20160", "store-1.example:7", "[::]:9"), "store-1.example:9");
    assert_eq!(advertised("0.0.0.0:20160", "store-1.example:7", "10.0.0.1:9"), "10.0.0.1:9");
}

#[test]
fn scripts() -> std::io::Result<()> {
    for script in [
        "unknown_keys",
        "wrong_values",
        "limits",
        "settings",
        "all_at_once",
        "other_names",
        "removed",
        "online",
    ] {
        goldenscript::run(&mut Runner, format!("src/config/scripts/{script}"))?;
    }
    Ok(())
}

#[test]
fn the_default_configuration_is_valid() {
    assert_eq!(Config::default().problems(), Vec::<String>::new());
}

#[test]
fn the_reference_covers_exactly_the_keys_that_are_read_with_their_defaults() {
    let lines = Config::sections().into_iter().flat_map(|section| {
        section.settings.into_iter().map(move |setting| {
            assert_eq!(setting.section, section.name, "{}", setting.name);
            let value = format!("value = {}", setting.default).parse::<toml::Table>();
            let value = value.expect("a default in the reference is a TOML value")["value"].clone();
            let value = match setting.duration {
                Some(field) => field.parse(value.as_str().unwrap()).unwrap().to_string(),
                None => value.to_string(),
            };
            format!("{} = {value}", setting.wire_key())
        })
    });
    let listed: Vec<String> = lines.collect();
    let distinct: BTreeSet<String> = listed.iter().cloned().collect();
    assert_eq!(distinct.len(), listed.len(), "a setting is listed twice");
    assert_eq!(distinct, settings(&Config::default()));
}

#[test]
fn the_default_file_reads_as_the_defaults() {
    let loaded =
        load::parse("default.toml", &reference::default_toml()).expect("it is well formed");
    assert_eq!(loaded.config, Config::default());
    assert_eq!(
        loaded.explicit_keys.len(),
        settings(&Config::default()).len(),
        "every key stands in it"
    );
}

#[test]
fn the_default_file_of_the_oldest_release_loads_with_a_warning_for_each_removed_setting() {
    let text = include_str!("defaults-0.2.0.toml");
    let loaded = load::parse("old.toml", text).unwrap();
    assert_eq!(loaded.config, Config::default());

    let keys = text.lines().filter(|line| line.contains(" = ")).count();
    assert_eq!(loaded.explicit_keys.len() + loaded.warnings.len(), keys);
}

#[test]
fn no_setting_is_listed_as_removed() {
    for setting in Config::settings() {
        assert_eq!(RemovedSetting::find(&setting.key()), None);
        assert_eq!(RemovedSetting::find(&setting.wire_key()), None);
    }
}

#[test]
fn a_duration_needs_a_unit_and_is_refused_under_its_wire_name() {
    for setting in Config::settings() {
        let key = setting.key();
        assert!(!key.ends_with("-ms") && !key.ends_with("-seconds"), "{key} is a duration");
        let Some(field) = setting.duration else { continue };

        let loaded = load::parse("test", &format!("{key} = '{}'", field.format(17))).unwrap();
        assert!(settings(&loaded.config).contains(&format!("{} = 17", setting.wire_key())));

        let bare = load::problems("test", &format!("{key} = 17"));
        assert!(bare[0].contains(&format!("{key}: 17 has no unit")), "{bare:?}");
        let wire = load::problems("test", &format!("{} = 17", setting.wire_key()));
        assert!(wire[0].contains(&format!("set {key} to a duration")), "{wire:?}");
    }
}

#[test]
fn durations_are_converted_with_the_configured_tick() {
    let text = "[raftstore]\nreport-interval = '100ms'\ntick-interval = '40ms'";
    let config = load::parse("test", text).unwrap().config;
    assert_eq!(config.raftstore.report_ticks, 3);
    assert_eq!(keys::display_value("raftstore.report-interval", "3", &config.values()), "120ms");
}

#[test]
fn an_override_changes_the_values_that_follow_from_it_and_keeps_the_sizes_for_the_machine() {
    let mut loaded = load::LoadedConfig::default();
    loaded.size_for_machine(64 << 30, 16);
    let overrides = [("rocksdb.write-buffer-size".to_string(), "8MiB".to_string())];

    let (config, _) = loaded.config.apply_overrides(&overrides.into());
    assert_eq!(config.rocksdb.write_buffers_total_size, ByteSize::mib(32));
    assert_eq!(config.rocksdb.open_files_max, loaded.config.rocksdb.open_files_max);
    assert_eq!(config.raftstore, loaded.config.raftstore);
}

/// An interval of zero ticks would divide by zero, and an unbounded limit limits nothing.
#[test]
fn every_number_of_the_raftstore_has_limits_and_is_0_only_where_that_means_something() {
    let sections =
        [RocksConfig::reference(), RaftEngineConfig::reference(), RaftConfig::reference()];
    let mut may_be_zero = Vec::new();
    for setting in sections.iter().flat_map(|section| &section.settings) {
        let largest = match setting.default.trim_matches('"') {
            _ if setting.duration.is_some() => "'100000000d'",
            default if default.parse::<u64>().is_ok() => "9223372036854775807",
            default if default.parse::<ByteSize>().is_ok() => "'16777215TiB'",
            _ => continue,
        };

        let key = setting.key();
        let is_allowed = |value| load::problems("test", &format!("{key} = {value}")).is_empty();
        assert!(!is_allowed(largest), "{key} has no upper limit");
        if is_allowed("0") {
            may_be_zero.push(setting.name.as_str());
        }
    }
    assert_eq!(
        may_be_zero,
        ["workers", "hang-exit-timeout", "hibernate-after", "snapshot-bytes-per-second"]
    );
}

/// Like the golden scripts, the reference is regenerated when UPDATE_GOLDENFILES is 1.
#[test]
#[allow(clippy::disallowed_methods)] // The same variable as of golden scripts.
fn the_documented_reference_is_what_the_binary_prints() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        std::fs::write(path, reference::markdown()).expect("docs/ can be written");
    }
    let documented =
        std::fs::read_to_string(path).expect("docs/reference/configuration.md is there");
    assert!(
        documented == reference::markdown(),
        "docs/reference/configuration.md is not the output of `skerry config reference`: run `make golden`"
    );
}
