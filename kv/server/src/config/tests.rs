//! Tests which configuration files are accepted, the error messages for the others, and that the reference is accurate.

use std::collections::BTreeSet;
use std::error::Error;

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
        Ok(format!("given: {}\n{}", given.join(", "), changed.collect::<String>()))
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
        "online",
    ] {
        goldenscript::run(&mut Runner, format!("src/config/scripts/{script}"))?;
    }
    Ok(())
}

#[test]
fn the_defaults_can_be_used() {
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
fn every_setting_of_the_first_release_keeps_its_meaning() {
    let text = include_str!("defaults-0.1.0.toml");
    let config = load::parse("old.toml", text).unwrap().config;
    assert_eq!(config.problems(), [""; 0]);

    // The serialized form is also what processes of that release read.
    let serialized = settings(&config);
    for (section, values) in text.parse::<toml::Table>().unwrap() {
        for (name, value) in values.as_table().unwrap() {
            let line = format!("{section}.{name} = {value}");
            assert!(serialized.contains(&line), "{line}");
        }
    }
}

#[test]
fn every_duration_takes_one_of_its_two_spellings() {
    for setting in Config::settings() {
        let key = setting.key();
        assert!(!key.ends_with("-ms") && !key.ends_with("-seconds"), "{key} is a duration");
        let Some(field) = setting.duration else { continue };

        let as_text = format!("{key} = '{}'\n", field.format(17));
        let as_integer = format!("{} = 17\n", setting.wire_key());
        let config = load::parse("test", &as_text).unwrap().config;
        assert_ne!(config, Config::default());
        assert_eq!(config, load::parse("test", &as_integer).unwrap().config);

        let both = load::problems("test", &format!("{as_text}{as_integer}"));
        assert!(both[0].contains("set only one"), "{both:?}");
        let bare = load::problems("test", &format!("{key} = 17"));
        assert!(bare[0].contains(&format!("{key}: 17 has no unit")), "{bare:?}");
    }
}

#[test]
fn durations_are_converted_with_the_configured_tick() {
    for tick in ["tick-ms = 40", "tick-interval = '40ms'"] {
        let text = format!("[raftstore]\nreport-interval = '100ms'\n{tick}");
        let config = load::parse("test", &text).unwrap().config;
        assert_eq!(config.raftstore.report_ticks, 3);

        let file = config.values();
        assert_eq!(keys::display_value("raftstore.report-interval", "3", &file), "120ms");
        assert_eq!(keys::display_value("raftstore.report-ticks", "3", &file), "3");
    }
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
