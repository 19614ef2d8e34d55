//! Reads a configuration file and reports all its problems at once, with actionable messages.
//!
//! 1. Parse the TOML. A syntax error names the file and line.
//! 2. Convert durations to the integers of their fields (see [`super::keys`]), and likewise settings that are written
//!    under PD's name (see [`skerry_scheduler::config::names`]).
//! 3. Report unknown keys, suggesting the closest known key.
//! 4. Report and remove values of the wrong type, until the rest deserializes.
//! 5. If there were problems, also run [`Config::problems`] on the rest. Otherwise the caller runs it later, after
//!    applying command-line flags.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use skerry_base::config::{DEFAULT_TICK_MS, Setting};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names::ALIASES;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, ValueDeserializer};

use super::Config;
use super::keys::{TICK_WIRE_KEY, suggestion, wire_key};
use crate::error::{Error, Result};

/// A configuration and the keys that its file set.
#[derive(Debug, Default)]
pub struct LoadedConfig {
    /// Defaults, overridden by the file.
    pub config: Config,
    /// The wire keys set in the file, as `section.key`. Needed because some defaults depend on the command.
    pub explicit_keys: BTreeSet<String>,
}

/// A configuration file that cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{}", format_problems(.problems).join("; "))]
pub struct ParseError {
    /// All problems, in the order of the file.
    pub problems: Vec<Problem>,
}

/// One mistake in a configuration file. It prints as `FILE:LINE: MESSAGE`.
#[derive(Debug)]
pub struct Problem {
    pub file: String,
    /// The line, counted from 1. `None` if the problem cannot be traced to one.
    pub line: Option<usize>,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(formatter, "{}:{line}: {}", self.file, self.message),
            None => write!(formatter, "{}: {}", self.file, self.message),
        }
    }
}

fn format_problems(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(Problem::to_string).collect()
}

/// Reads `path`, or returns the defaults if it is `None`.
pub fn read(path: Option<&Path>) -> Result<LoadedConfig> {
    let Some(path) = path else { return Ok(LoadedConfig::default()) };
    let (name, text) = read_file(path)?;
    let mut loaded = parse(&name, &text).map_err(|error| Error::Startup(error.to_string()))?;

    let scheduler_keys =
        loaded.explicit_keys.iter().filter_map(|key| key.strip_prefix("scheduler."));
    loaded.config.scheduler.given = scheduler_keys.map(str::to_string).collect();
    Ok(loaded)
}

/// Returns all problems in the file at `path`, each with its location.
pub fn check(path: &Path) -> Result<Vec<String>> {
    let (name, text) = read_file(path)?;
    Ok(problems(&name, &text))
}

/// Returns all problems in `text`, the contents of the file `name`.
pub fn problems(name: &str, text: &str) -> Vec<String> {
    let mut parser = ConfigParser::new(name, text);
    let config = parser.read();
    parser.validate_values(&config);
    format_problems(&parser.into_problems())
}

/// Returns the name of the file for messages, and its contents.
fn read_file(path: &Path) -> Result<(String, String)> {
    let name = path.display().to_string();
    match std::fs::read_to_string(path) {
        Ok(text) => Ok((name, text)),
        Err(source) => Err(Error::Io { action: format!("read the configuration {name}"), source }),
    }
}

/// Parses `text`, the contents of the file `name`. On failure, returns all its problems.
pub fn parse(name: &str, text: &str) -> std::result::Result<LoadedConfig, ParseError> {
    let mut parser = ConfigParser::new(name, text);
    let config = parser.read();
    if !parser.problems.is_empty() {
        parser.validate_values(&config);
        return Err(ParseError { problems: parser.into_problems() });
    }
    Ok(LoadedConfig { config, explicit_keys: parser.key_positions.into_keys().collect() })
}

/// Parser state for one file. A *position* is a byte offset into its text.
struct ConfigParser<'a> {
    name: &'a str,
    text: &'a str,
    /// The wire keys set in the file, as `section.key`, with their positions.
    key_positions: BTreeMap<String, usize>,
    /// Keys whose values could not be read.
    invalid_keys: BTreeSet<String>,
    /// The message of each problem so far, with its position if it has one.
    problems: Vec<(Option<usize>, String)>,
}

impl<'a> ConfigParser<'a> {
    fn new(name: &'a str, text: &'a str) -> ConfigParser<'a> {
        ConfigParser {
            name,
            text,
            key_positions: BTreeMap::new(),
            invalid_keys: BTreeSet::new(),
            problems: Vec::new(),
        }
    }

    /// Reads all valid settings. An invalid one keeps its default and is recorded as a problem.
    fn read(&mut self) -> Config {
        let table = match DeTable::parse(self.text) {
            Ok(table) => table,
            Err(error) => {
                let position = error.span().map(|span| span.start);
                self.problems.push((position, one_line(error.message())));
                return Config::default();
            }
        };

        let mut aliases = self.resolve_aliases(table.get_ref());
        aliases.extend(self.convert_durations(table.get_ref()));

        // The table borrows the converted values. Binding it again makes it drop before `aliases`.
        let mut table = table;
        for alias in &aliases {
            alias.apply(table.get_mut());
        }

        self.collect_keys("", table.get_mut());
        self.deserialize_values(table)
    }

    /// Finds the durations that are written as text, and converts each to the unit of its field.
    fn convert_durations(&mut self, table: &DeTable<'_>) -> Vec<AliasedSetting> {
        let tick_ms = configured_tick_ms(table).unwrap_or(DEFAULT_TICK_MS);
        let mut aliases = Vec::new();
        for setting in Config::settings() {
            let Some(field) = setting.duration else { continue };
            let Some((position, value)) = find_value(table, setting.section, &setting.name) else {
                continue;
            };

            let mut aliased = AliasedSetting {
                section: setting.section,
                alias: &setting.name,
                canonical_key: &setting.wire_name,
                text: None,
            };
            if !self.reject_duplicate(table, &aliased, position) {
                match field.with_tick_ms(tick_ms).parse_json(&value) {
                    Ok(count) => aliased.text = Some(count.to_string()),
                    Err(error) => {
                        self.reject(&aliased, position, format!("{}: {error}", setting.key()))
                    }
                }
            }
            aliases.push(aliased);
        }
        aliases
    }

    /// Finds the scheduler settings that are written under PD's name.
    fn resolve_aliases(&mut self, table: &DeTable<'_>) -> Vec<AliasedSetting> {
        let section = SchedulerConfig::SECTION;
        let mut aliases = Vec::new();
        for names in &ALIASES {
            let Some((position, value)) = find_value(table, section, names.online) else {
                continue;
            };

            let mut aliased = AliasedSetting {
                section,
                alias: names.online,
                canonical_key: names.file,
                text: None,
            };
            if !self.reject_duplicate(table, &aliased, position) {
                match names.to_file(&value) {
                    Ok(value) => aliased.text = Some(value.to_string()),
                    Err(error) => self.reject(&aliased, position, format!("{section}.{error}")),
                }
            }
            aliases.push(aliased);
        }
        aliases
    }

    /// Records a problem if the file has both names of a setting. Returns whether it does.
    fn reject_duplicate(
        &mut self,
        table: &DeTable<'_>,
        setting: &AliasedSetting,
        position: usize,
    ) -> bool {
        let AliasedSetting { section, alias, canonical_key, .. } = setting;
        let is_duplicate = find_value(table, section, canonical_key).is_some();
        if is_duplicate {
            let problem = format!(
                "{section}.{alias} and {canonical_key} are the same setting; set only one of the two"
            );
            self.reject(setting, position, problem);
        }
        is_duplicate
    }

    /// Records a problem with an aliased setting, and excludes the setting from later validation.
    fn reject(&mut self, setting: &AliasedSetting, position: usize, problem: String) {
        self.problems.push((Some(position), problem));
        self.invalid_keys.insert(format!("{}.{}", setting.section, setting.canonical_key));
    }

    /// Records the keys of a table, recursively. Reports and removes unknown keys.
    fn collect_keys(&mut self, section: &str, table: &mut DeTable<'_>) {
        let known_keys: Vec<String> = Config::settings().iter().map(Setting::wire_key).collect();
        let mut unknown_keys = Vec::new();
        for (key, value) in table.iter_mut() {
            let position = key.span().start;
            let path = match section {
                "" => key.get_ref().to_string(),
                section => format!("{section}.{}", key.get_ref()),
            };
            let is_section =
                known_keys.iter().any(|known_key| known_key.starts_with(&format!("{path}.")));
            match value.get_mut() {
                DeValue::Table(inner) if is_section => self.collect_keys(&path, inner),
                // A section that is not a table fails later, in deserialization.
                _ if is_section || known_keys.contains(&path) => {
                    self.key_positions.insert(path, position);
                }
                _ => {
                    let message = format!("unknown key {path}{}", suggestion(&path));
                    self.problems.push((Some(position), message));
                    unknown_keys.push(key.get_ref().to_string());
                }
            }
        }

        for key in unknown_keys {
            table.remove(&key[..]);
        }
    }

    /// Deserializes the table. serde stops at its first error, so each value of the wrong type is reported and removed
    /// before the next attempt.
    fn deserialize_values(&mut self, mut table: Spanned<DeTable<'_>>) -> Config {
        loop {
            let error = match Config::deserialize(Deserializer::from(table.clone())) {
                Ok(config) => return config.with_normalized_addresses(),
                Err(error) => error,
            };

            let position = error.span().map_or(0, |span| span.start);
            // The error belongs to the last key that starts before it.
            let earlier_keys = self.key_positions.iter().filter(|(_, start)| **start <= position);
            let key = earlier_keys.max_by_key(|(_, start)| **start).map(|(key, _)| key.clone());
            let Some(key) = key.filter(|key| remove_key(table.get_mut(), key)) else {
                // Nothing could be removed, so another attempt would fail in the same way.
                self.problems.push((Some(position), one_line(error.message())));
                return Config::default();
            };

            self.problems.push((Some(position), format!("{key}: {}", one_line(error.message()))));
            self.key_positions.remove(&key);
            self.invalid_keys.insert(key);
        }
    }

    /// Validates the values. Skips problems that involve a key whose value could not be read.
    fn validate_values(&mut self, config: &Config) {
        for problem in config.problems() {
            let keys: Vec<String> = keys_in(&problem).iter().map(|key| wire_key(key)).collect();
            if keys.iter().any(|key| self.invalid_keys.contains(key)) {
                continue;
            }

            let position = keys.iter().find_map(|key| self.key_positions.get(key).copied());
            self.problems.push((position, problem));
        }
    }

    /// Returns all problems in the order of the file. Problems without a position come last.
    fn into_problems(mut self) -> Vec<Problem> {
        self.problems.sort_by_key(|(position, _)| position.unwrap_or(usize::MAX));
        self.problems
            .into_iter()
            .map(|(position, message)| Problem {
                file: self.name.to_string(),
                line: position.map(|position| line_of(self.text, position)),
                message,
            })
            .collect()
    }
}

/// A setting written under another name than that of its field.
struct AliasedSetting {
    section: &'static str,
    /// The name that the file uses.
    alias: &'static str,
    /// The name under which the field is deserialized.
    canonical_key: &'static str,
    /// The converted value as TOML, or `None` if the conversion failed.
    text: Option<String>,
}

impl AliasedSetting {
    /// Moves the setting to its canonical key, keeping its source position.
    fn apply<'t>(&'t self, table: &mut DeTable<'t>) {
        let section = table.get_mut(self.section).map(Spanned::get_mut);
        let Some(DeValue::Table(section)) = section else { return };
        let Some((key, old_value)) = section.remove_entry(self.alias) else { return };

        if let Some(text) = &self.text
            && let Ok(new_value) = DeValue::parse(text)
        {
            let key = Spanned::new(key.span(), self.canonical_key.into());
            section.insert(key, Spanned::new(old_value.span(), new_value.into_inner()));
        }
    }
}

/// Returns the position of a key in the file, and its value as JSON.
fn find_value(table: &DeTable<'_>, section: &str, name: &str) -> Option<(usize, Value)> {
    let (key, value) = table.get(section)?.get_ref().as_table()?.get_key_value(name)?;
    let value = Value::deserialize(ValueDeserializer::from(value.clone())).unwrap_or_default();
    Some((key.span().start, value))
}

/// Returns the length of a tick, if the file sets it under either name.
fn configured_tick_ms(table: &DeTable<'_>) -> Option<u64> {
    let tick = Config::setting(TICK_WIRE_KEY)?;
    if let Some((_, text)) = find_value(table, tick.section, &tick.name) {
        return tick.duration?.parse_json(&text).ok();
    }
    let (_, count) = find_value(table, tick.section, &tick.wire_name)?;
    count.as_u64()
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
