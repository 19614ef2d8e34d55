//! The flags that several commands share, and how they override the configuration file.

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};
use skerry_base::time::cores;
use skerry_net::authority::{CertDirectory, NODE};
use skerry_net::{SecurityConfig, TlsMode};
use skerry_server::config::address::{is_address, normalize_scheduler_address};
use skerry_server::config::load::{self, LoadedConfig};
use skerry_server::config::{Config, ServerConfig, StorageConfig};
use skerry_server::logging::LogLevel;
use skerry_server::node::data_dir::{DataDir, DirLayout, ProcessKind};
use skerry_server::node::limits;
use slog::Logger;

use crate::error::{Error, Result};
use crate::tls_flags::TlsFiles;

pub(crate) const DEFAULT_SCHEDULER: &str = "127.0.0.1:2379";

/// The environment variable that supplies the default for `--scheduler-addr`.
pub(crate) const SCHEDULER_VARIABLE: &str = "SKERRY_SCHEDULER_ADDR";

/// Flags shared by all server commands.
#[derive(Debug, Args)]
pub(crate) struct CommonFlags {
    /// Read settings from this TOML file; flags override it
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The lowest level that is logged
    #[arg(long, value_enum, value_name = "LEVEL")]
    log_level: Option<LogLevelFlag>,
    #[command(flatten)]
    pub(crate) security: SecurityFlags,
}

impl CommonFlags {
    /// Loads the configuration, and records which keys were set explicitly.
    pub(crate) fn load(&self) -> Result<LoadedConfig> {
        let mut loaded = load::read(self.config.as_deref())?;
        print_warnings(&loaded);

        if let Some(level) = self.log_level {
            loaded.config.log.level = level.into();
            loaded.explicit_keys.insert("log.level".to_string());
        }
        self.security.apply(&mut loaded.config.security)?;
        Ok(loaded)
    }
}

/// Prints the warnings about a configuration file. They cannot be logged, because the logger is set up from that file.
pub(crate) fn print_warnings(loaded: &LoadedConfig) {
    for warning in &loaded.warnings {
        eprintln!("skerry: warning: {warning}");
    }
}

/// The values of `--log-level`. Separate from [`LogLevel`], so that the library does not depend on clap.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogLevelFlag {
    /// Needs an operator's attention.
    Error,
    /// Unexpected, but the process carried on.
    Warn,
    /// Changes of state.
    Info,
    /// Individual messages.
    Debug,
}

impl From<LogLevelFlag> for LogLevel {
    fn from(flag: LogLevelFlag) -> LogLevel {
        match flag {
            LogLevelFlag::Error => LogLevel::Error,
            LogLevelFlag::Warn => LogLevel::Warn,
            LogLevelFlag::Info => LogLevel::Info,
            LogLevelFlag::Debug => LogLevel::Debug,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct SecurityFlags {
    /// Use TLS with the files in this directory: ca.crt, and either node.crt and node.key or tls.crt and tls.key
    #[arg(long, value_name = "DIR", help_heading = "TLS")]
    certs: Option<PathBuf>,
    #[command(flatten)]
    tls_files: TlsFiles,
    /// Whether plaintext connections still work when TLS is configured; default `require`
    #[arg(long, value_enum, value_name = "MODE", help_heading = "TLS")]
    tls_mode: Option<TlsModeFlag>,
    /// Allow a server with a new data directory to listen on the network without requiring TLS
    #[arg(long, env = "SKERRY_INSECURE", value_parser = BoolishValueParser::new(), help_heading = "TLS")]
    insecure: bool,
}

impl SecurityFlags {
    pub(crate) fn cert_directory(&self) -> Option<CertDirectory> {
        self.certs.as_deref().map(CertDirectory::new)
    }

    /// Overrides `config` with these flags. A flag for a single file takes precedence over `--certs`.
    pub(crate) fn apply(&self, config: &mut SecurityConfig) -> Result<()> {
        if let Some(directory) = self.cert_directory() {
            config.use_cert_directory(&directory, NODE.file_stem);
        }
        if !self.tls_files.is_empty() || self.tls_mode.is_some() {
            self.tls_files.apply(config)?;
        }

        let mode = self.tls_mode.map(|flag| match flag {
            TlsModeFlag::Accept => TlsMode::Accept,
            TlsModeFlag::Prefer => TlsMode::Prefer,
            TlsModeFlag::Require => TlsMode::Require,
        });
        apply_flag(&mut config.mode, mode);
        config.insecure |= self.insecure;
        Ok(())
    }
}

/// The values of `--tls-mode`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum TlsModeFlag {
    /// Accept plaintext and TLS; connect in plaintext.
    Accept,
    /// Accept plaintext and TLS; connect with TLS.
    Prefer,
    /// Accept and connect with TLS only.
    Require,
}

#[derive(Debug, Args)]
pub(crate) struct LabelFlag {
    /// The store's labels, such as zone=a,host=db1; added to those of the file
    #[arg(long, env = "SKERRY_LABELS", value_name = "KEY=VALUE,...", value_delimiter = ',')]
    labels: Vec<String>,
}

impl LabelFlag {
    /// Adds the labels to `config`. Skips empty values, which a template produces for a machine without a zone.
    pub(crate) fn apply(&self, config: &mut ServerConfig) -> Result<()> {
        for label in &self.labels {
            let label = label.trim();
            if label.is_empty() {
                continue;
            }

            let Some((key, value)) = label.split_once('=') else {
                return Err(Error(format!("invalid label {label:?} in --labels; write KEY=VALUE")));
            };
            if !value.is_empty() {
                config.labels.insert(key.to_string(), value.to_string());
            }
        }
        Ok(())
    }
}

/// Derives the defaults that depend on this machine's memory and CPU cores.
pub(crate) fn size_for_machine(loaded: &mut LoadedConfig) {
    loaded.size_for_machine(limits::memory_limit(), cores());
}

/// Returns the API version set by `flag` or in the file, or `None` if neither sets it.
pub(crate) fn requested_api_version(loaded: &mut LoadedConfig, flag: Option<u32>) -> Option<u32> {
    if flag.is_some() {
        loaded.explicit_keys.insert("storage.api-version".to_string());
    }
    apply_flag(&mut loaded.config.storage.api_version, flag);

    let is_explicit = loaded.explicit_keys.contains("storage.api-version");
    is_explicit.then_some(loaded.config.storage.api_version)
}

/// Validates the configuration, reporting all problems at once.
pub(crate) fn validate_config(config: Config) -> Result<Config> {
    let config = config.with_normalized_addresses();
    let problems = config.problems();
    if problems.is_empty() { Ok(config) } else { Err(Error(problems.join("; "))) }
}

/// Parses a list of scheduler addresses. A host without a port gets the default port.
pub(crate) fn parse_schedulers(addresses: &str) -> Result<Vec<String>> {
    let schedulers: Vec<_> = addresses.split(',').map(normalize_scheduler_address).collect();
    if let Some(invalid) = schedulers.iter().find(|address| !is_address(address)) {
        return Err(Error(format!("{invalid:?} is not a scheduler address; write HOST:PORT")));
    }
    Ok(schedulers)
}

/// Reads [`SCHEDULER_VARIABLE`], for a command whose other flags decide whether it applies.
#[allow(clippy::disallowed_methods)] // The variable only supplies the default of a flag.
pub(crate) fn schedulers_from_env() -> Option<String> {
    std::env::var(SCHEDULER_VARIABLE).ok().filter(|addresses| !addresses.is_empty())
}

/// Overrides a setting if the flag was given.
pub(crate) fn apply_flag<T>(setting: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *setting = value;
    }
}

/// Finds the data of a process in the directory that `flag` names, or else `storage.data-dir`.
pub(crate) fn locate_data(
    flag: Option<&Path>,
    storage: &StorageConfig,
    process: ProcessKind,
    logger: &Logger,
) -> DataDir {
    match flag {
        Some(root) => DataDir::locate(root, process, DirLayout::Direct, logger),
        None => DataDir::locate(Path::new(&storage.data_dir), process, DirLayout::Shared, logger),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheduler_address_without_a_port_gets_the_default_port() {
        let addresses = parse_schedulers("localhost, http://a:1/").expect("both are addresses");
        assert_eq!(addresses, ["localhost:2379", "a:1"]);
        assert!(parse_schedulers("localhost:").is_err() && parse_schedulers("").is_err());
    }
}
