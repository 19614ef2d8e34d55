//! Everything a user may set, in one TOML file with one struct: [`Config`].
//!
//! A setting goes through these steps:
//!
//! 1. [`load`] reads the file and reports, all at once, unknown keys (with file, line and the closest known key) and
//!    values of the wrong type. It ignores removed settings with a warning;
//! 2. command-line flags override the file, and `sizing` fits the remaining keys to the machine;
//! 3. [`Config::problems`] validates all values and the constraints between them, before anything is opened or bound;
//! 4. each component receives its part of the struct. Only the keys in [`online`] change afterwards.
//!
//! Each section is declared with [`skerry_base::section!`], which takes a setting's text from its doc comment.
//! `reference` prints these as `docs/reference/configuration.md`.
//!
//! This module does not inspect the machine (files, memory); that happens at startup.

use std::sync::LazyLock;

use serde::{Deserializer, Serialize};
use skerry_base::config::{ByteSize, ReadableDuration, Section, Setting};
use skerry_etcd::host::request_bytes_max_for_entry;
use skerry_net::SecurityConfig;
use skerry_raftstore::config::{RaftConfig, RaftEngineConfig, RocksConfig};
use skerry_scheduler::config::SchedulerConfig;
use skerry_storage::gc::GcConfig;

use crate::logging::LogConfig;

pub mod address;
pub mod keys;
pub mod load;
pub mod online;
pub mod reference;
pub mod sections;
mod sizing;
#[cfg(test)]
mod tests;

pub use sections::{ResponseCompression, ServerConfig, StorageConfig};
pub use sizing::BUDGET_MIN;

/// The configuration of one process. A playground uses all sections; a scheduler or a store uses only its own.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Config {
    pub log: LogConfig,
    pub server: ServerConfig,
    pub security: SecurityConfig,
    pub storage: StorageConfig,
    pub rocksdb: RocksConfig,
    pub raft_engine: RaftEngineConfig,
    pub raftstore: RaftConfig,
    pub gc: GcConfig,
    pub scheduler: SchedulerConfig,
}

/// The lowest snapshot rate that users may set. At this rate, sending a region takes about half an hour. The raftstore
/// itself accepts lower rates, which tests use to stall a transfer.
const SNAPSHOT_RATE_MIN: ByteSize = ByteSize::kib(64);

impl Config {
    /// Validates the values. Returns one sentence per problem, naming the key.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        problems.extend(self.server.problems());
        problems.extend(self.security.problems());
        problems.extend(self.storage.problems());

        let rate = self.raftstore.snapshot_bytes_per_second;
        if rate.bytes() > 0 && rate < SNAPSHOT_RATE_MIN {
            problems.push(format!(
                "raftstore.snapshot-bytes-per-second is {rate}; it must be 0 or at least {SNAPSHOT_RATE_MIN}"
            ));
        }

        problems.extend(self.gc.problems());
        problems.extend(self.cross_section_problems());
        problems.extend(self.rocksdb.problems());
        problems.extend(self.raft_engine.problems());
        problems.extend(self.raftstore.problems());
        problems.extend(self.scheduler.problems());
        problems
    }

    /// Sets the field of `setting`, and those that are derived from it. A duration takes the integer of its field.
    fn set<'de, D: Deserializer<'de>>(
        &mut self,
        setting: &Setting,
        value: D,
    ) -> Result<(), D::Error> {
        match setting.section {
            LogConfig::SECTION => self.log.set(setting, value)?,
            ServerConfig::SECTION => self.server.set(setting, value)?,
            SecurityConfig::SECTION => self.security.set(setting, value)?,
            StorageConfig::SECTION => self.storage.set(setting, value)?,
            RocksConfig::SECTION => {
                self.rocksdb.set(setting, value)?;
                self.rocksdb.derive_values();
            }
            RaftEngineConfig::SECTION => {
                self.raft_engine.set(setting, value)?;
                self.raft_engine.derive_values();
            }
            RaftConfig::SECTION => {
                self.raftstore.set(setting, value)?;
                self.raftstore.derive_values();
            }
            GcConfig::SECTION => self.gc.set(setting, value)?,
            SchedulerConfig::SECTION => self.scheduler.set(setting, value)?,
            section => unreachable!("[{section}] is not a section"),
        }
        Ok(())
    }

    /// Normalizes all addresses.
    pub fn with_normalized_addresses(mut self) -> Config {
        let server = &mut self.server;
        let scheduler = &mut self.scheduler;
        let addresses = [
            &mut server.addr,
            &mut server.advertise_addr,
            &mut server.status_addr,
            &mut server.etcd_addr,
            &mut server.advertise_etcd_addr,
            &mut scheduler.addr,
            &mut scheduler.advertise_addr,
        ];
        for address in addresses.into_iter().chain(server.etcd_tenant_addrs.values_mut()) {
            *address = address::normalize_address(address);
        }

        for address in &mut scheduler.join {
            *address = address::normalize_scheduler_address(address);
        }
        let schedulers: Vec<String> =
            server.scheduler_addr.split(',').map(address::normalize_scheduler_address).collect();
        server.scheduler_addr = schedulers.join(",");
        self
    }

    /// Checks constraints that span sections.
    fn cross_section_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        let entry = self.storage.entry_size_max;
        let request = self.server.request_size_max;
        if entry >= request {
            problems.push(format!(
                "storage.entry-size-max is {entry}; it must be smaller than server.request-size-max, \
                 {request}, or the largest write could not be sent"
            ));
        }

        // The default is exempt, because it is lowered automatically to fit smaller entries.
        let etcd = self.server.etcd_request_size_max;
        if etcd != ServerConfig::default().etcd_request_size_max
            && etcd.as_usize() > request_bytes_max_for_entry(entry.as_usize())
        {
            problems.push(format!(
                "server.etcd-request-size-max is {etcd}; it must be at most three sixteenths of \
                 storage.entry-size-max, {entry}, because a key is written up to four times"
            ));
        }

        let heartbeat_ms = u64::from(self.server.store_heartbeat_interval_ms);
        let disconnected_ms = self.scheduler.store_disconnected_ms;
        if disconnected_ms < 2 * heartbeat_ms {
            let disconnected = ReadableDuration::from_millis(disconnected_ms);
            let heartbeat = ReadableDuration::from_millis(heartbeat_ms);
            problems.push(format!(
                "scheduler.store-disconnect-timeout is {disconnected}; it must be at least twice \
                 server.store-heartbeat-interval, {heartbeat}, or one lost heartbeat makes a store \
                 look lost"
            ));
        }
        problems
    }

    /// Returns all settings, in the order of their declaration.
    pub fn settings() -> &'static [Setting] {
        static SETTINGS: LazyLock<Vec<Setting>> = LazyLock::new(|| {
            Config::sections().into_iter().flat_map(|section| section.settings).collect()
        });
        SETTINGS.as_slice()
    }

    /// Finds a setting by `section.name`.
    pub fn setting(key: &str) -> Option<&'static Setting> {
        Config::settings().iter().find(|setting| setting.key() == key)
    }

    /// Finds a setting by the key under which processes store and exchange its value.
    fn setting_by_wire_key(wire_key: &str) -> Option<&'static Setting> {
        Config::settings().iter().find(|setting| setting.wire_key() == wire_key)
    }

    /// Returns the reference of every section, in the order of the file.
    pub fn sections() -> Vec<Section> {
        vec![
            LogConfig::reference(),
            ServerConfig::reference(),
            SecurityConfig::reference(),
            StorageConfig::reference(),
            RocksConfig::reference(),
            RaftEngineConfig::reference(),
            RaftConfig::reference(),
            GcConfig::reference(),
            SchedulerConfig::reference(),
        ]
    }
}
