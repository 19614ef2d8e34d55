//! Reads a configuration file and reports all its problems at once, with actionable messages.
//!
//! 1. Parse the TOML. A syntax error names the file and line.
//! 2. Set each key's field. Report unknown keys, suggesting the closest known key, and values of the wrong type.
//! 3. Ignore removed settings with a warning.
//! 4. If there were problems, also run [`Config::problems`] on the rest. Otherwise the caller runs it later, after
//!    applying command-line flags.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use skerry_base::config::{ParseDurationError, RemovedSetting, Setting};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names::file_name;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use super::Config;
use super::keys::suggestion;
use crate::error::{Error, Result};

/// The key of the setting on which the durations of `[raftstore]` depend.
const TICK_KEY: &str = "raftstore.tick-interval";

/// A configuration and the keys that its file set.
#[derive(Debug, Default)]
pub struct LoadedConfig {
    /// Defaults, overridden by the file.
    pub config: Config,
    /// The keys set in the file, as `section.key`. Needed because some defaults depend on the command.
    pub explicit_keys: BTreeSet<String>,
    /// One for each removed setting in the file.
    pub warnings: Vec<Problem>,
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
    let mut parser = ConfigParser { name, text, ..ConfigParser::default() };
    parser.read();
    parser.validate_values();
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
    let mut parser = ConfigParser { name, text, ..ConfigParser::default() };
    parser.read();
    if !parser.problems.is_empty() {
        parser.validate_values();
        return Err(ParseError { problems: parser.into_problems() });
    }

    if let Some(warning) = parser.config.security.limited_client_warning() {
        let position = parser.key_positions.get("security.limited-clients").copied();
        parser.warnings.push(parser.locate(position, warning));
    }

    let ConfigParser { config, key_positions, warnings, .. } = parser;
    Ok(LoadedConfig { config, explicit_keys: key_positions.into_keys().collect(), warnings })
}

/// Why the value of a setting cannot be read.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("{}", one_line(.0.message()))]
    Type(#[from] toml::de::Error),
    #[error(transparent)]
    Duration(#[from] ParseDurationError),
}

/// Parser state for one file. A *position* is a byte offset into its text.
#[derive(Default)]
struct ConfigParser<'a> {
    name: &'a str,
    text: &'a str,
    /// The defaults, overridden by the valid settings so far.
    config: Config,
    /// The keys set in the file, as `section.key`, with their positions.
    key_positions: BTreeMap<String, usize>,
    /// Keys whose values could not be read.
    invalid_keys: BTreeSet<String>,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
}

impl ConfigParser<'_> {
    /// Reads all valid settings. An invalid one keeps its default and is recorded as a problem.
    fn read(&mut self) {
        let sections = match DeTable::parse(self.text) {
            Ok(table) => table.into_inner(),
            Err(error) => {
                self.report(error.span().map(|span| span.start), one_line(error.message()));
                return;
            }
        };

        let mut entries = Vec::new();
        for (section, value) in sections {
            let position = Some(section.span().start);
            let section: &str = section.get_ref();
            if !Config::settings().iter().any(|setting| setting.section == section) {
                self.report(position, format!("unknown key {section}{}", suggestion(section)));
                continue;
            }
            let DeValue::Table(table) = value.into_inner() else {
                self.report(position, format!("{section}: expected a table"));
                continue;
            };

            for (name, value) in table {
                let position = name.span().start;
                let name: &str = name.get_ref();
                let name = if section == SchedulerConfig::SECTION { file_name(name) } else { name };
                entries.push((format!("{section}.{name}"), position, value));
            }
        }

        // The length of a tick comes first, because other durations are converted to ticks.
        entries.sort_by_key(|(key, position, _)| (key != TICK_KEY, *position));
        for (key, position, value) in entries {
            self.read_entry(key, position, value);
        }
        self.config = std::mem::take(&mut self.config).with_normalized_addresses();
    }

    fn read_entry(&mut self, key: String, position: usize, value: Spanned<DeValue<'_>>) {
        let Some(setting) = Config::setting(&key) else {
            match RemovedSetting::find(&key) {
                Some(removed) => {
                    self.warnings.push(self.locate(Some(position), removed.to_string()))
                }
                None => {
                    self.report(Some(position), format!("unknown key {key}{}", suggestion(&key)))
                }
            }
            return;
        };

        if self.key_positions.insert(key.clone(), position).is_some() {
            self.report(Some(position), format!("{key} is also set under PD's name for it"));
        }
        if let Err(error) = self.set(setting, value) {
            self.report(Some(position), format!("{key}: {error}"));
            self.invalid_keys.insert(key);
        }
    }

    /// Sets the field of `setting`, converting a duration to the unit of that field.
    fn set(
        &mut self,
        setting: &Setting,
        value: Spanned<DeValue<'_>>,
    ) -> std::result::Result<(), ValueError> {
        let value = ValueDeserializer::from(value);
        let Some(field) = setting.duration else { return Ok(self.config.set(setting, value)?) };

        let field = field.with_tick_ms(self.config.raftstore.tick_ms);
        let count = field.parse_json(&Value::deserialize(value)?)?;
        self.config.set(setting, Value::from(count)).expect("the count fits into its field");
        Ok(())
    }

    /// Validates the values. Skips problems that involve a key whose value could not be read.
    fn validate_values(&mut self) {
        for problem in self.config.problems() {
            let keys = keys_in(&problem);
            if keys.iter().any(|key| self.invalid_keys.contains(key)) {
                continue;
            }

            let position = keys.iter().find_map(|key| self.key_positions.get(key).copied());
            self.report(position, problem);
        }
    }

    fn report(&mut self, position: Option<usize>, message: String) {
        self.problems.push(self.locate(position, message));
    }

    /// Adds the name of the file and the line to `message`.
    fn locate(&self, position: Option<usize>, message: String) -> Problem {
        let line = position.map(|position| line_of(self.text, position));
        Problem { file: self.name.to_string(), line, message }
    }

    /// Returns all problems in the order of the file. Problems without a line come last.
    fn into_problems(mut self) -> Vec<Problem> {
        self.problems.sort_by_key(|problem| problem.line.unwrap_or(usize::MAX));
        self.problems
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
