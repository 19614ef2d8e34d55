//! The YAML file of [`Db::from_config`](super::Db::from_config): every key except `mode` has a default.
//!
//! ```yaml
//! mode: config              # default: the built-in values; config: those of this file
//! serversNum: 3             # 1, 3 or 5
//! address: 127.0.0.1        # where the servers listen, if there are several
//! port: 20160               # the first server's port; 0 picks free ports
//! insecure: false           # whether a new database may listen beyond loopback, where it has no TLS
//! persistPath: ./data       # the data directory; created if it does not exist
//! memoryBudget: 2GiB        # the memory of all servers together; by default, caches have small fixed sizes
//! debug: false              # whether every change of state is logged on stderr
//! gcLifeTime: 10m           # how long old versions stay readable, which limits the length of a transaction
//! trustClock: false         # whether to open with a clock that is behind the saved time
//! ```
//!
//! The whole file is rejected if it has invalid YAML, an unknown key or an invalid value.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use skerry_base::config::{ByteSize, ParseDurationError, ReadableDuration};
use skerry_scheduler::config::SchedulerConfig;
use skerry_server::config::BUDGET_MIN;
use skerry_server::config::address::normalize_address;

use super::{Error, ErrorDetails, ErrorKind, Result};

/// The allowed server counts. Three and five survive the loss of one and two servers.
pub const SERVERS: [u16; 3] = [1, 3, 5];

/// The longest lifetime of old versions: a year. Use 0 to keep them forever.
const LIFE_TIME_MS_MAX: u64 = 365 * 86_400_000;

/// Minimum interval between garbage collection rounds.
const INTERVAL_MS_MIN: u64 = 1_000;

/// Selects where the settings come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The built-in values ([`Settings::default`]), regardless of the file's other keys.
    Default,
    /// The values in the file.
    Config,
}

/// The settings of an embedded database, for example `Settings::at("./db").with_servers(3)`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settings {
    /// The number of servers. A single one is called directly, without sockets. With several, each has all data.
    pub servers: u16,
    /// The host that the servers listen on, if there are several.
    pub address: String,
    /// The first server's port. The other servers' ports follow, then the scheduler's, then each server's status port.
    /// 0 picks free ports.
    pub port: u16,
    /// Lets a new database listen beyond loopback. The servers have no TLS, so any machine that reaches them can read
    /// and destroy all data.
    pub insecure: bool,
    /// The data directory.
    pub path: PathBuf,
    /// The memory of all servers together, in bytes, from which their caches, buffers and queues are sized. Each server
    /// needs at least 512 MiB. With `None`, they have small fixed sizes.
    pub memory_budget: Option<u64>,
    /// Logs every change of state on stderr. Otherwise, records go to the application's logger for the `log` crate.
    pub debug: bool,
    /// How long old versions stay readable, which limits the length of a transaction. 0 means forever.
    pub gc_life_time: Duration,
    /// Opens the database even if the clock is behind the time at which it was last open. If that clock is wrong, keys
    /// written with a TTL expire early once it is corrected.
    pub trust_clock: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            servers: 1,
            address: "127.0.0.1".to_string(),
            port: 20_160,
            insecure: false,
            path: PathBuf::from("./data"),
            memory_budget: None,
            debug: false,
            gc_life_time: Duration::from_millis(SchedulerConfig::default().gc_life_time_ms),
            trust_clock: false,
        }
    }
}

/// Why settings are rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SettingsError {
    /// The parser's message, on one line.
    #[error("{0}")]
    Yaml(String),
    #[error("serversNum is {0}; it can be 1, 3 or 5")]
    ServerCount(u16),
    #[error("address is {0:?}; write for example 127.0.0.1")]
    Address(String),
    #[error("persistPath is empty")]
    EmptyPath,
    #[error("memoryBudget is {budget}; it must be at least {min} for each server", min = BUDGET_MIN)]
    MemoryBudget { budget: ByteSize },
    #[error(
        "port is {port}; it must be from 1 to {last}, because {ports} ports are used, or 0 for any"
    )]
    Port { port: u16, last: u16, ports: u16 },
    #[error("gcLifeTime is {0}; it must be at most a year")]
    GcLifeTimeTooLong(ReadableDuration),
    #[error("gcLifeTime: {0}")]
    GcLifeTimeMalformed(ParseDurationError),
}

/// The YAML schema.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SettingsFile {
    mode: Mode,
    servers_num: Option<u16>,
    address: Option<String>,
    port: Option<u16>,
    insecure: Option<bool>,
    persist_path: Option<PathBuf>,
    memory_budget: Option<ByteSize>,
    debug: Option<bool>,
    gc_life_time: Option<String>,
    trust_clock: Option<bool>,
}

impl Settings {
    /// Returns the default settings, for one server, with the data in `path`.
    pub fn at(path: impl Into<PathBuf>) -> Settings {
        Settings { path: path.into(), ..Settings::default() }
    }

    /// Sets [`Settings::servers`].
    #[must_use]
    pub fn with_servers(self, servers: u16) -> Settings {
        Settings { servers, ..self }
    }

    /// Sets [`Settings::address`].
    #[must_use]
    pub fn with_address(self, address: impl Into<String>) -> Settings {
        Settings { address: address.into(), ..self }
    }

    /// Sets [`Settings::port`].
    #[must_use]
    pub fn with_port(self, port: u16) -> Settings {
        Settings { port, ..self }
    }

    /// Sets [`Settings::insecure`].
    #[must_use]
    pub fn with_insecure(self, insecure: bool) -> Settings {
        Settings { insecure, ..self }
    }

    /// Sets [`Settings::memory_budget`].
    #[must_use]
    pub fn with_memory_budget(self, bytes: u64) -> Settings {
        Settings { memory_budget: Some(bytes), ..self }
    }

    /// Sets [`Settings::debug`].
    #[must_use]
    pub fn with_debug(self, debug: bool) -> Settings {
        Settings { debug, ..self }
    }

    /// Sets [`Settings::gc_life_time`].
    #[must_use]
    pub fn with_gc_life_time(self, gc_life_time: Duration) -> Settings {
        Settings { gc_life_time, ..self }
    }

    /// Sets [`Settings::trust_clock`].
    #[must_use]
    pub fn with_trust_clock(self, trust_clock: bool) -> Settings {
        Settings { trust_clock, ..self }
    }

    /// Reads and validates a YAML file.
    pub fn read(file: &Path) -> Result<Settings> {
        let name = file.display();
        let text = std::fs::read_to_string(file).map_err(|error| {
            let message = format!("cannot read the configuration {name}: {error}");
            Error::Open(ErrorDetails::from(message).with_source(error))
        })?;
        Settings::parse(&text).map_err(|error| {
            Error::Open(ErrorDetails::from_source(ErrorKind::Other, error).with_context(name))
        })
    }

    fn parse(text: &str) -> Result<Settings, SettingsError> {
        let file: SettingsFile = serde_saphyr::from_str(text)
            .map_err(|error| SettingsError::Yaml(one_line(&error.without_snippet().to_string())))?;
        let gc_life_time = file.gc_life_time.map(|text| text.parse::<ReadableDuration>());
        let gc_life_time = gc_life_time.transpose().map_err(SettingsError::GcLifeTimeMalformed)?;

        let defaults = Settings::default();
        let settings = Settings {
            servers: file.servers_num.unwrap_or(defaults.servers),
            address: file.address.map_or(defaults.address, |address| normalize_address(&address)),
            port: file.port.unwrap_or(defaults.port),
            insecure: file.insecure.unwrap_or(defaults.insecure),
            path: file.persist_path.unwrap_or(defaults.path),
            memory_budget: file.memory_budget.map(|budget| budget.bytes()),
            debug: file.debug.unwrap_or(defaults.debug),
            gc_life_time: gc_life_time.map_or(defaults.gc_life_time, Duration::from),
            trust_clock: file.trust_clock.unwrap_or(defaults.trust_clock),
        };

        // Invalid values are rejected even if the mode ignores them.
        settings.check()?;
        Ok(match file.mode {
            Mode::Default => Settings::default(),
            Mode::Config => settings,
        })
    }

    /// Validates the settings and returns the first problem.
    pub(super) fn check(&self) -> Result<(), SettingsError> {
        if !SERVERS.contains(&self.servers) {
            return Err(SettingsError::ServerCount(self.servers));
        }
        if self.address.is_empty() || self.address.contains(char::is_whitespace) {
            return Err(SettingsError::Address(self.address.clone()));
        }
        if self.path.as_os_str().is_empty() {
            return Err(SettingsError::EmptyPath);
        }

        if let Some(bytes) = self.memory_budget
            && bytes < u64::from(self.servers) * BUDGET_MIN.bytes()
        {
            return Err(SettingsError::MemoryBudget { budget: ByteSize(bytes) });
        }

        let ports = self.port_count();
        if self.port.checked_add(ports - 1).is_none() {
            return Err(SettingsError::Port { port: self.port, last: u16::MAX - ports + 1, ports });
        }

        if self.gc_life_time_ms() > LIFE_TIME_MS_MAX {
            let life_time = ReadableDuration::from_millis(self.gc_life_time_ms());
            return Err(SettingsError::GcLifeTimeTooLong(life_time));
        }
        Ok(())
    }

    /// Derives the scheduler's configuration.
    pub(super) fn scheduler_config(&self) -> SchedulerConfig {
        let default = SchedulerConfig::default();
        let gc_life_time_ms = self.gc_life_time_ms();
        // A short lifetime needs an equally short interval to take effect.
        let gc_interval_ms = gc_life_time_ms.clamp(INTERVAL_MS_MIN, default.gc_interval_ms);
        let replicas_max = u32::from(self.servers);
        SchedulerConfig { replicas_max, gc_life_time_ms, gc_interval_ms, ..default }
    }

    /// Returns the lifetime of old versions in milliseconds. Rounds up, because 0 means forever.
    fn gc_life_time_ms(&self) -> u64 {
        u64::try_from(self.gc_life_time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
    }

    /// Returns the number of consecutive ports in use: two per server, and one for the scheduler.
    fn port_count(&self) -> u16 {
        2 * self.servers + 1
    }
}

/// Joins the lines of a parser's message with commas.
fn one_line(message: &str) -> String {
    message.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_selects_the_values_of_the_file_or_the_defaults() {
        let text = "mode: config\nserversNum: 3\naddress: 10.0.0.1\nport: 4000\npersistPath: /d\ndebug: true\n\
            gcLifeTime: 5s\ntrustClock: true\n";
        let expected = Settings {
            insecure: false,
            servers: 3,
            address: "10.0.0.1".to_string(),
            port: 4_000,
            path: PathBuf::from("/d"),
            memory_budget: None,
            debug: true,
            gc_life_time: Duration::from_secs(5),
            trust_clock: true,
        };
        assert_eq!(Settings::parse(text), Ok(expected));
        let text = text.replace("mode: config", "mode: default");
        assert_eq!(Settings::parse(&text), Ok(Settings::default()));

        let short = Settings::parse("mode: config\npersistPath: here\n");
        assert_eq!(short, Ok(Settings::at("here")), "omitted keys have their defaults");
    }

    #[test]
    fn an_invalid_settings_file_is_refused_with_its_reason() {
        let cases = [
            ("mode: config\nserversNum: [3\n", "line"),
            ("mode: config\nservers: 3\n", "servers"),
            ("serversNum: 3\n", "mode"),
            ("mode: config\nserversNum: 3\nmemoryBudget: 1GiB\n", "512MiB for each"),
            ("mode: other\n", "other"),
            ("mode: config\nserversNum: 2\n", "1, 3 or 5"),
            ("mode: config\nserversNum: many\n", "line 2, column 13"),
            ("mode: config\nport: 70000\n", "line 2, column 7"),
            ("mode: config\nserversNum: 5\nport: 65530\n", "it must be from 1 to 65525"),
            ("mode: config\naddress: \"\"\n", "address"),
            ("mode: config\npersistPath: \"\"\n", "persistPath"),
            ("mode: default\nserversNum: 4\n", "1, 3 or 5"),
            ("mode: config\ngcLifeTime: 366d\n", "a year"),
            ("mode: config\ngcLifeTime: 600\n", "600 has no unit"),
            ("mode: config\ngcLifeTimeMs: 1000\n", "line 2"),
        ];

        for (text, word) in cases {
            let reason = Settings::parse(text).expect_err(text).to_string();
            assert!(reason.contains(word), "no {word:?} in {reason:?}");
            assert!(!reason.contains('\n'), "{reason:?}");
        }

        let missing = Settings::read(Path::new("/nowhere/config.yaml")).expect_err("no such file");
        assert!(missing.to_string().contains("/nowhere/config.yaml"), "{missing}");
    }
}
