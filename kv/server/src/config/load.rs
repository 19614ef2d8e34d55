//! Reads a configuration file and reports all its problems at once, with actionable messages.
//!
//! 1. Parse the TOML. A syntax error names the file and line.
//! 2. Resolve aliases. A setting may use a former name, or its `skerry ctl config` name, whose value is then converted
//!    (see [`skerry_scheduler::config::names`]).
//! 3. Report unknown keys, suggesting the closest known key.
//! 4. Report and remove values of the wrong type, until the rest deserializes.
//! 5. If there were problems, also run [`Config::problems`] on the rest. Otherwise the caller runs it later, after
//!    applying command-line flags.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names::ALIASES;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, ValueDeserializer};

use super::Config;
use super::suggest::{known_keys, suggestion};
use crate::error::{Error, Result};

/// Renamed keys, which files may still use: the section, the former name and the current one.
const FORMER_NAMES: [(&str, &str, &str); 9] = [
    ("server", "answer-compression", "response-compression"),
    ("server", "keepalive-interval-s", "keepalive-interval-seconds"),
    ("server", "keepalive-timeout-s", "keepalive-timeout-seconds"),
    ("storage", "reply-size-max", "response-size-max"),
    ("storage", "heal-damage", "heal-corruption"),
    ("storage", "scrub-interval-s", "scrub-interval-seconds"),
    ("raftstore", "feed-size-max", "catch-up-size-max"),
    ("gc", "io-rate", "io-bytes-per-second"),
    ("scheduler", "keep-alive-ms", "keepalive-interval-ms"),
];

/// A configuration and the keys that its file set.
#[derive(Debug, Default)]
pub struct LoadedConfig {
    /// Defaults, overridden by the file.
    pub config: Config,
    /// The keys set in the file, as `section.key`. Needed because some defaults depend on the command.
    pub explicit_keys: BTreeSet<String>,
}

/// Reads `path`, or returns the defaults if it is `None`.
pub fn read(path: Option<&Path>) -> Result<LoadedConfig> {
    let Some(path) = path else { return Ok(LoadedConfig::default()) };
    let (name, text) = read_file(path)?;
    let mut loaded = parse(&name, &text).map_err(|problems| Error::Startup(problems.join("; ")))?;
    let of_scheduler = |key: &String| Some(key.strip_prefix("scheduler.")?.to_string());
    loaded.config.scheduler.given = loaded.explicit_keys.iter().filter_map(of_scheduler).collect();
    Ok(loaded)
}

/// Returns all problems in the file at `path`, each with its location.
pub fn check(path: &Path) -> Result<Vec<String>> {
    let (name, text) = read_file(path)?;
    Ok(problems(&name, &text))
}

/// Returns all problems in `text`, the contents of the file `name`.
pub fn problems(name: &str, text: &str) -> Vec<String> {
    let mut reader = ConfigParser::new(name, text);
    let config = reader.read();
    reader.validate_values(&config);
    reader.problems()
}

fn read_file(path: &Path) -> Result<(String, String)> {
    let name = path.display().to_string();
    match std::fs::read_to_string(path) {
        Ok(text) => Ok((name, text)),
        Err(error) => Err(Error::Startup(format!("cannot read the configuration {name}: {error}"))),
    }
}

/// Parses `text`, the contents of the file `name`. On failure, returns all its problems.
pub fn parse(name: &str, text: &str) -> std::result::Result<LoadedConfig, Vec<String>> {
    let mut reader = ConfigParser::new(name, text);
    let config = reader.read();
    if !reader.problems.is_empty() {
        reader.validate_values(&config);
        return Err(reader.problems());
    }
    Ok(LoadedConfig { config, explicit_keys: reader.key_positions.into_keys().collect() })
}

/// Parser state for one file.
struct ConfigParser<'a> {
    name: &'a str,
    text: &'a str,
    /// The keys set in the file, as `section.key`, with their positions.
    key_positions: BTreeMap<String, usize>,
    /// Keys whose values could not be read.
    invalid_keys: BTreeSet<String>,
    /// Each with its position, if it has one.
    problems: Vec<(Option<usize>, String)>,
}

impl<'a> ConfigParser<'a> {
    fn new(name: &'a str, text: &'a str) -> ConfigParser<'a> {
        let key_positions = BTreeMap::new();
        let invalid_keys = BTreeSet::new();
        ConfigParser { name, text, key_positions, invalid_keys, problems: Vec::new() }
    }

    /// Reads all valid settings. An invalid one keeps its default and is recorded as a problem.
    fn read(&mut self) -> Config {
        let table = match DeTable::parse(self.text) {
            Ok(table) => table,
            Err(error) => {
                let at = error.span().map(|span| span.start);
                self.problems.push((at, one_line(error.message())));
                return Config::default();
            }
        };
        let renamed = self.resolve_aliases(table.get_ref());
        let mut table = table;
        for name in &renamed {
            name.apply(table.get_mut());
        }
        self.replace_former_names(table.get_mut());
        self.collect_keys("", table.get_mut());
        self.deserialize_values(table)
    }

    /// Gives the keys in [`FORMER_NAMES`] their current names, keeping their source positions.
    fn replace_former_names(&mut self, table: &mut DeTable<'_>) {
        for (section, former, current) in FORMER_NAMES {
            let Some(DeValue::Table(keys)) = table.get_mut(section).map(Spanned::get_mut) else {
                continue;
            };
            let Some((key, value)) = keys.remove_entry(former) else { continue };
            if keys.contains_key(current) {
                let problem =
                    format!("{section}.{former} is an alias of {current}; set only one of the two");
                self.problems.push((Some(key.span().start), problem));
            } else {
                keys.insert(Spanned::new(key.span(), current.into()), value);
            }
        }
    }

    /// Finds scheduler settings written under their `skerry ctl config` alias.
    fn resolve_aliases(&mut self, table: &DeTable<'_>) -> Vec<AliasedSetting> {
        let section = table.get(SchedulerConfig::SECTION).and_then(|it| it.get_ref().as_table());
        let Some(section) = section else { return Vec::new() };
        let mut renamed = Vec::new();
        for pair in &ALIASES {
            let Some((key, value)) = section.get_key_value(pair.online) else { continue };
            let at = key.span().start;
            let converted = if section.contains_key(pair.file) {
                Err(format!("is an alias of {}; set only one of the two", pair.file))
            } else {
                pair.to_file(&to_json(value)).map_err(|error| error.to_string())
            };
            let text = match converted {
                Ok(value) => Some(value.to_string()),
                Err(reason) => {
                    let reason = reason.trim_start_matches(pair.online).trim_start();
                    self.problems.push((Some(at), format!("scheduler.{} {reason}", pair.online)));
                    self.invalid_keys.insert(format!("scheduler.{}", pair.file));
                    None
                }
            };
            renamed.push(AliasedSetting { alias: pair.online, canonical_key: pair.file, text });
        }
        renamed
    }

    /// Records the keys of a table, recursively. Reports and removes unknown keys.
    fn collect_keys(&mut self, section: &str, table: &mut DeTable<'_>) {
        let known = known_keys();
        let mut unknown = Vec::new();
        for (key, value) in table.iter_mut() {
            let position = key.span().start;
            let path = match section {
                "" => key.get_ref().to_string(),
                section => format!("{section}.{}", key.get_ref()),
            };
            let is_section = known.iter().any(|known| known.starts_with(&format!("{path}.")));
            match value.get_mut() {
                DeValue::Table(inner) if is_section => self.collect_keys(&path, inner),
                // A section that is not a table fails later, in deserialization.
                _ if is_section || known.contains(&path) => {
                    self.key_positions.insert(path, position);
                }
                _ => {
                    let what = format!("unknown key {path}{}", suggestion(&path));
                    self.problems.push((Some(position), what));
                    unknown.push(key.get_ref().to_string());
                }
            }
        }
        for key in unknown {
            table.remove(&key[..]);
        }
    }

    /// Deserializes the table, removing values of the wrong type one at a time.
    fn deserialize_values(&mut self, mut table: Spanned<DeTable<'_>>) -> Config {
        loop {
            let error = match Config::deserialize(Deserializer::from(table.clone())) {
                Ok(config) => return config.with_normalized_addresses(),
                Err(error) => error,
            };
            let at = error.span().map_or(0, |span| span.start);
            // The error belongs to the last key that starts before it.
            let before = self.key_positions.iter().filter(|(_, start)| **start <= at);
            let key = before.max_by_key(|(_, start)| **start).map(|(key, _)| key.clone());
            let Some(key) = key.filter(|key| remove_key(table.get_mut(), key)) else {
                self.problems.push((Some(at), one_line(error.message())));
                return Config::default();
            };
            self.problems.push((Some(at), format!("{key}: {}", one_line(error.message()))));
            self.key_positions.remove(&key);
            self.invalid_keys.insert(key);
        }
    }

    /// Validates the values. Skips problems that involve a key whose value could not be read.
    fn validate_values(&mut self, config: &Config) {
        for problem in config.problems() {
            let keys = keys_in(&problem);
            if keys.iter().any(|key| self.invalid_keys.contains(key)) {
                continue;
            }
            let at = keys.iter().find_map(|key| self.key_positions.get(key).copied());
            self.problems.push((at, problem));
        }
    }

    /// All problems in the order of the file, each with its line.
    fn problems(mut self) -> Vec<String> {
        self.problems.sort_by_key(|(at, _)| at.unwrap_or(usize::MAX));
        let name = self.name;
        let place = |at: Option<usize>| match at {
            Some(at) => format!("{name}:{}", line_of(self.text, at)),
            None => name.to_string(),
        };
        self.problems.iter().map(|(at, what)| format!("{}: {what}", place(*at))).collect()
    }
}

/// A setting written under its alias.
struct AliasedSetting {
    alias: &'static str,
    canonical_key: &'static str,
    /// The converted value as TOML, or `None` if the conversion failed.
    text: Option<String>,
}

impl AliasedSetting {
    /// Moves the setting to its canonical key, keeping its source position.
    fn apply<'t>(&'t self, table: &mut DeTable<'t>) {
        let section = table.get_mut(SchedulerConfig::SECTION).map(Spanned::get_mut);
        let Some(DeValue::Table(section)) = section else { return };
        let Some((key, old)) = section.remove_entry(self.alias) else { return };
        let new = self.text.as_deref().and_then(|text| DeValue::parse(text).ok());
        if let Some(new) = new {
            let key = Spanned::new(key.span(), self.canonical_key.into());
            section.insert(key, Spanned::new(old.span(), new.into_inner()));
        }
    }
}

/// Converts a value to JSON, the form that the alias table takes.
fn to_json(value: &Spanned<DeValue<'_>>) -> Value {
    Value::deserialize(ValueDeserializer::from(value.clone())).unwrap_or_default()
}

/// Removes `section.key`, or a whole section. Returns whether it was present.
fn remove_key(table: &mut DeTable<'_>, path: &str) -> bool {
    let Some((section, key)) = path.split_once('.') else { return table.remove(path).is_some() };
    match table.get_mut(section).map(Spanned::get_mut) {
        Some(DeValue::Table(section)) => section.remove(key).is_some(),
        _ => false,
    }
}

/// Returns the keys that a problem message may mention. A message starts with a full `section.key`, and names other
/// keys of that section without the prefix.
fn keys_in(problem: &str) -> Vec<String> {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || "-.".contains(letter);
    let words = problem.split(|letter| !is_word(letter)).filter(|word| !word.is_empty());
    let section = problem.split_once('.').map_or("", |(section, _)| section);
    words.flat_map(|word| [word.to_string(), format!("{section}.{word}")]).collect()
}

fn line_of(text: &str, position: usize) -> usize {
    1 + text.bytes().take(position).filter(|byte| *byte == b'\n').count()
}

/// Joins a parser message into one line, and removes Rust struct names, which mean nothing to users.
fn one_line(message: &str) -> String {
    let line = message.lines().map(str::trim).collect::<Vec<_>>().join(", ");
    match line.split_once("expected struct ") {
        Some((before, _)) => format!("{before}expected a table"),
        None => line,
    }
}
