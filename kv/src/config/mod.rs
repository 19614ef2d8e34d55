//! Everything a user may set, in one TOML file with one struct: [`Config`].
//!
//! A setting goes through these steps:
//!
//! 1. [`load`] reads the file and reports, all at once, unknown keys (with file, line and the closest known key) and
//!    values of the wrong type;
//! 2. command-line flags override the file, and `sizing` fits the remaining keys to the machine;
//! 3. [`Config::problems`] validates all values and the constraints between them, once, before anything is opened or
//!    bound; they are never checked again;
//! 4. each component receives its part of the struct, which never changes afterwards.
//!
//! Each section is a struct with defaults, validation and a list of [`Knob`]s. `reference` prints the lists as
//! `docs/reference/configuration.md`, and a test compares them with the keys that serde accepts.
//!
//! What it does not do: it does not inspect the machine (files, memory); that happens at startup.

use serde::{Deserialize, Serialize};
use skerry_base::config::Knob;
use skerry_raftstore::config::{RaftConfig, RaftEngineConfig, RocksConfig};
use skerry_scheduler::config::SchedulerConfig;
use skerry_security::SecurityConfig;

use crate::gc::GcConfig;
use crate::logging::LogConfig;

pub mod address;
pub mod load;
pub mod reference;
pub mod sections;
mod security;
mod sizing;
mod suggest;
#[cfg(test)]
mod tests;

pub use sections::{AnswerCompression, ServerConfig, StorageConfig};

/// The configuration of one process. A playground reads all of it, a scheduler or a server its part.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Config {
    /// Logs on stderr.
    pub log: LogConfig,
    /// A store's gRPC and status servers, and its connection to the scheduler.
    pub server: ServerConfig,
    /// TLS, roles and limits on connections, for all ports.
    pub security: SecurityConfig,
    /// The data directory, and limits on client requests.
    pub storage: StorageConfig,
    /// The data engine of a store.
    pub rocksdb: RocksConfig,
    /// The raft log of a store.
    pub raft_engine: RaftEngineConfig,
    /// Replication.
    pub raftstore: RaftConfig,
    /// A store's part in garbage collection.
    pub gc: GcConfig,
    /// The scheduler.
    pub scheduler: SchedulerConfig,
}

/// A section of the configuration reference.
pub struct Section {
    /// The TOML table.
    pub name: &'static str,
    /// A description in one or two sentences.
    pub about: &'static str,
    /// One knob per key, in field order.
    pub knobs: Vec<Knob>,
}

impl Config {
    /// Validates the values. Returns one sentence per problem, naming the key.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        problems.extend(self.server.problems());
        problems.extend(self.security.problems());
        problems.extend(self.storage.problems());
        problems.extend(self.gc.problems());
        problems.extend(self.relations());
        problems.extend(self.rocksdb.problems());
        problems.extend(self.raft_engine.problems());
        problems.extend(self.raftstore.problems());
        problems.extend(self.scheduler.problems());
        problems
    }

    /// Normalizes all addresses.
    pub fn with_plain_addresses(mut self) -> Config {
        let (server, scheduler) = (&mut self.server, &mut self.scheduler);
        let addresses = [
            &mut server.addr,
            &mut server.advertise_addr,
            &mut server.status_addr,
            &mut scheduler.addr,
            &mut scheduler.advertise_addr,
        ];
        for address in addresses {
            *address = address::plain(address);
        }
        server.scheduler_addr = address::listed(&server.scheduler_addr).join(",");
        self
    }

    /// Checks constraints that span sections.
    fn relations(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let (entry, request) = (self.storage.entry_size_max, self.server.request_size_max);
        if entry >= request {
            problems.push(format!(
                "storage.entry-size-max is {entry}; it must be smaller than server.request-size-max, \
                 {request}, or the largest write could not be sent"
            ));
        }
        let heartbeat_ms = u64::from(self.server.store_heartbeat_interval_ms);
        let disconnected_ms = self.scheduler.store_disconnected_ms;
        if disconnected_ms < 2 * heartbeat_ms {
            problems.push(format!(
                "scheduler.store-disconnected-ms is {disconnected_ms}; it must be at least twice \
                 server.store-heartbeat-interval-ms, {heartbeat_ms}, or one lost heartbeat makes a store \
                 look lost"
            ));
        }
        problems
    }

    /// Every section with its knobs, in the order of the file.
    pub fn sections() -> Vec<Section> {
        vec![
            Section { name: "log", about: LOG, knobs: sections::log_reference() },
            Section { name: "server", about: SERVER, knobs: ServerConfig::reference() },
            Section { name: "security", about: security::ABOUT, knobs: security::reference() },
            Section { name: "storage", about: STORAGE, knobs: StorageConfig::reference() },
            Section { name: RocksConfig::SECTION, about: ROCKS, knobs: RocksConfig::reference() },
            Section {
                name: RaftEngineConfig::SECTION,
                about: RAFT_ENGINE,
                knobs: RaftEngineConfig::reference(),
            },
            Section { name: RaftConfig::SECTION, about: RAFTSTORE, knobs: RaftConfig::reference() },
            Section { name: GcConfig::SECTION, about: GC, knobs: GcConfig::reference() },
            Section { name: "scheduler", about: SCHEDULER, knobs: SchedulerConfig::reference() },
        ]
    }
}

const LOG: &str = "Logs go to stderr, one line per event.";
const SERVER: &str = "The gRPC and status servers of a store, and how it talks to the scheduler.";
const STORAGE: &str = "Where data is kept and what clients may store.";
const ROCKS: &str = "The data engine of a store.";
const RAFT_ENGINE: &str = "The raft log of a store.";
const RAFTSTORE: &str = "Replication: raft groups, their logs, splits and snapshots.";
const GC: &str = "A store's part in collecting old versions of transactional data. The scheduler decides when to \
    collect and what to keep: see `gc-life-time-ms` and `gc-interval-ms` below.";
const SCHEDULER: &str = "The scheduler (placement driver), alone or inside a playground.";
