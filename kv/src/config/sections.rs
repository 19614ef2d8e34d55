//! The sections that belong to the binary: `[log]`, `[server]` and `[storage]`.
//!
//! The engine and scheduler sections are defined next to the code they configure.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check, Knob};

use super::address::{host_of, is_address, is_every_interface, listed, port_of};
use crate::raw::RawLimits;
use crate::storage::Permits;
use crate::txn::TxnLimits;

/// Whether responses are compressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AnswerCompression {
    #[default]
    None,
    /// With gzip, for clients that accept it.
    Gzip,
}

/// `[server]`: a store's gRPC and status servers, and its connection to the scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ServerConfig {
    /// The listen address for clients.
    pub addr: String,
    /// The address advertised to clients; empty means `addr`.
    pub advertise_addr: String,
    /// Where `/metrics`, `/status` and `/config` are answered.
    pub status_addr: String,
    /// The schedulers, separated by commas.
    pub scheduler_addr: String,
    /// Whether answers are compressed.
    pub answer_compression: AnswerCompression,
    /// The maximum size of a request.
    pub request_size_max: ByteSize,
    /// The memory budget for large requests that are arriving or being served.
    pub requests_in_flight_size_max: ByteSize,
    /// Requests that one connection may have open at a time.
    pub streams_per_connection_max: u32,
    /// Seconds without traffic after which the server asks whether a client is still there.
    pub keepalive_interval_s: u32,
    /// Seconds a client has to answer that.
    pub keepalive_timeout_s: u32,
    /// Threads that serve requests; 0 chooses by the number of cores.
    pub worker_threads: u32,
    /// How long a stop waits for requests that are being served.
    pub stop_timeout_ms: u32,
    /// How often the store tells the scheduler that it is alive.
    pub store_heartbeat_interval_ms: u32,
    /// How often the store tells the scheduler about each region, if nothing changed.
    pub region_heartbeat_interval_ms: u32,
    /// Requests that take this long are logged; 0 logs none.
    pub slow_request_ms: u32,
}

impl Default for ServerConfig {
    fn default() -> ServerConfig {
        ServerConfig {
            addr: "127.0.0.1:20160".to_string(),
            advertise_addr: String::new(),
            status_addr: "127.0.0.1:20180".to_string(),
            scheduler_addr: "127.0.0.1:2379".to_string(),
            answer_compression: AnswerCompression::None,
            request_size_max: ByteSize::mib(64),
            requests_in_flight_size_max: ByteSize::mib(256),
            streams_per_connection_max: 1_024,
            keepalive_interval_s: 60,
            keepalive_timeout_s: 20,
            worker_threads: 0,
            stop_timeout_ms: 5_000,
            store_heartbeat_interval_ms: 3_000,
            region_heartbeat_interval_ms: 10_000,
            slow_request_ms: 300,
        }
    }
}

impl ServerConfig {
    /// Returns the scheduler addresses.
    pub fn schedulers(&self) -> Vec<String> {
        listed(&self.scheduler_addr)
    }

    /// Returns the address advertised to clients.
    pub fn advertised(&self) -> &str {
        if self.advertise_addr.is_empty() { &self.addr } else { &self.advertise_addr }
    }

    /// Returns the advertised status address: `status-addr`, with a wildcard host replaced by the advertised host.
    pub fn advertised_status(&self) -> String {
        match is_every_interface(&self.status_addr) {
            true => format!("{}:{}", host_of(self.advertised()), port_of(&self.status_addr)),
            false => self.status_addr.clone(),
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of("server");
        address(&mut check, "addr", &self.addr);
        address(&mut check, "status-addr", &self.status_addr);
        if !self.advertise_addr.is_empty() {
            address(&mut check, "advertise-addr", &self.advertise_addr);
        }
        for one in self.schedulers() {
            address(&mut check, "scheduler-addr", &one);
            if one.ends_with(":0") {
                let reason = "no scheduler answers on port 0; its Ready: line shows its port";
                check.problems.push(format!("server.scheduler-addr is {one:?}: {reason}"));
            }
        }
        let advertised = self.advertised();
        if is_every_interface(advertised) {
            check.problems.push(format!(
                "server.advertise-addr: clients cannot connect to {advertised}; name the address by which they \
                 reach this machine (--advertise-addr, or for a playground --advertise-host)"
            ));
        }
        let request = self.request_size_max;
        check.within("request-size-max", request, ByteSize::mib(1)..=ByteSize::gib(1));
        let in_flight = self.requests_in_flight_size_max;
        let reason = "the value of request-size-max";
        let most = ByteSize::gib(1_024);
        check.at_least("requests-in-flight-size-max", in_flight, request..=most, reason);
        let streams = self.streams_per_connection_max;
        check.within("streams-per-connection-max", streams, 1..=100_000);
        check.within("keepalive-interval-s", self.keepalive_interval_s, 1..=86_400);
        check.within("keepalive-timeout-s", self.keepalive_timeout_s, 1..=86_400);
        check.within("worker-threads", self.worker_threads, 0..=1_024);
        check.within("stop-timeout-ms", self.stop_timeout_ms, 0..=600_000);
        // The scheduler considers a store disconnected after 20 s without a heartbeat.
        let store = self.store_heartbeat_interval_ms;
        check.within("store-heartbeat-interval-ms", store, 100..=10_000);
        let region = self.region_heartbeat_interval_ms;
        check.within("region-heartbeat-interval-ms", region, 100..=60_000);
        check.problems
    }

    /// Returns one reference entry per field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = ServerConfig::default();
        let knob =
            |name, default, description| Knob { section: "server", name, default, description };
        vec![
            knob("addr", quoted(&default.addr), ADDR),
            knob("advertise-addr", quoted(&default.advertise_addr), ADVERTISE_ADDR),
            knob("status-addr", quoted(&default.status_addr), STATUS_ADDR),
            knob("scheduler-addr", quoted(&default.scheduler_addr), SCHEDULER_ADDR),
            knob("answer-compression", quoted("none"), ANSWER_COMPRESSION),
            knob("request-size-max", quoted(default.request_size_max), REQUEST_SIZE),
            knob(
                "requests-in-flight-size-max",
                quoted(default.requests_in_flight_size_max),
                IN_FLIGHT,
            ),
            knob(
                "streams-per-connection-max",
                default.streams_per_connection_max.to_string(),
                STREAMS_PER_CONNECTION,
            ),
            knob(
                "keepalive-interval-s",
                default.keepalive_interval_s.to_string(),
                KEEPALIVE_INTERVAL,
            ),
            knob("keepalive-timeout-s", default.keepalive_timeout_s.to_string(), KEEPALIVE_TIMEOUT),
            knob("worker-threads", default.worker_threads.to_string(), WORKER_THREADS),
            knob("stop-timeout-ms", default.stop_timeout_ms.to_string(), STOP_TIMEOUT),
            knob(
                "store-heartbeat-interval-ms",
                default.store_heartbeat_interval_ms.to_string(),
                STORE_HEARTBEAT,
            ),
            knob(
                "region-heartbeat-interval-ms",
                default.region_heartbeat_interval_ms.to_string(),
                REGION_HEARTBEAT,
            ),
            knob("slow-request-ms", default.slow_request_ms.to_string(), SLOW_REQUEST),
        ]
    }
}

const ADDR: &str = "Where the store answers clients, `HOST:PORT`. Port 0 is any free one. Flags: `--addr` of `skerry server`, \
    `--store-addr` of `skerry playground`.";
const ADVERTISE_ADDR: &str = "The address advertised to clients, if it differs from `addr`: behind NAT, or when \
    `addr` is `0.0.0.0`. Empty means `addr`. Flag: `--advertise-addr`.";
const STATUS_ADDR: &str = "Where `/metrics`, `/status` and `/config` are served over HTTP; without it, `skerry \
    server` takes the port 20 above that of `addr`. If that is `0.0.0.0`, the host of `advertise-addr` is \
    advertised. Flag: `--status-addr`.";
const SCHEDULER_ADDR: &str = "The schedulers, `HOST:PORT`, several separated by commas. A playground \
    starts its own and listens on it. Flag: `--scheduler-addr`.";
const ANSWER_COMPRESSION: &str = "`gzip` compresses answers to clients that accept it, for slow networks. \
    Requests may be compressed either way.";
const REQUEST_SIZE: &str = "The longest request; longer ones are refused before memory is reserved for \
    them. Compressed requests must fit unpacked.";
const IN_FLIGHT: &str = "Memory for the bytes of requests, as much again for what they decode to, and again for \
    responses; half as much for what waits in connections. Tenants share it, and wait beyond their share. \
    At least `request-size-max`; less than 16 MiB count as 16.";
const STREAMS_PER_CONNECTION: &str = "Requests that one connection may have open at a time; further ones \
    wait at the client.";
const KEEPALIVE_INTERVAL: &str =
    "Seconds without traffic on a connection after which the server pings the client.";
const KEEPALIVE_TIMEOUT: &str =
    "Seconds a client has to answer a ping before its connection is closed.";
const WORKER_THREADS: &str = "Threads that serve requests. 0 means one for each core up to four, and then for every other core.";
const STOP_TIMEOUT: &str = "How long shutdown waits for requests in flight, in milliseconds; afterwards they are \
    aborted.";
const STORE_HEARTBEAT: &str = "How often the store sends a heartbeat to the scheduler. The scheduler considers it \
    disconnected after 20 seconds.";
const SLOW_REQUEST: &str = "A request that takes this long is logged at level `info`, with the time of each of its \
    waits, and may appear on the scheduler's page. 0 turns both off.";
const REGION_HEARTBEAT: &str = "How often the store reports each unchanged region to the scheduler; changes are \
    reported at once. In a replicated store, this applies only to regions that are awake.";

/// `[storage]`: the data directory, and limits on client requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct StorageConfig {
    /// The directory under which every process has its own.
    pub data_dir: String,
    /// 1 or 2; fixed when the store is made.
    pub api_version: u32,
    /// The store's memory budget; 0 takes it from the machine.
    pub memory_usage_limit: ByteSize,
    /// The longest key.
    pub key_size_max: ByteSize,
    /// The maximum size of the keys and values in one write request.
    pub entry_size_max: ByteSize,
    /// The maximum size of the keys and values in one response.
    pub reply_size_max: ByteSize,
    /// Threads for large reads.
    pub read_threads: u32,
    /// Large reads that are accepted at a time.
    pub pending_reads_max: u32,
    /// Writes that are accepted at a time.
    pub pending_writes_max: u32,
    /// The maximum total size of those writes.
    pub pending_writes_size_max: ByteSize,
    /// How long a lock request waits for another transaction.
    pub lock_wait_ms: u32,
    /// How often resolved timestamps advance.
    pub resolved_ts_interval_ms: u32,
    /// The free disk space below which writes that add data are rejected.
    pub disk_free_min: ByteSize,
    /// Disk space set aside, to be released when the disk is full.
    pub disk_reserve_size: ByteSize,
    /// Whether a store gives up corrupted replicas and gets new ones, instead of exiting.
    pub heal_corruption: bool,
    /// How often all data is read and compared with the other replicas.
    pub scrub_interval_s: u32,
}

impl Default for StorageConfig {
    fn default() -> StorageConfig {
        StorageConfig {
            data_dir: "./data".to_string(),
            api_version: 1,
            memory_usage_limit: ByteSize(0),
            key_size_max: ByteSize::kib(8),
            entry_size_max: ByteSize::mib(8),
            reply_size_max: ByteSize::mib(64),
            read_threads: 2,
            pending_reads_max: 1_024,
            pending_writes_max: 4_096,
            pending_writes_size_max: ByteSize::mib(64),
            lock_wait_ms: 1_000,
            resolved_ts_interval_ms: 1_000,
            disk_free_min: ByteSize::gib(5),
            disk_reserve_size: ByteSize::gib(1),
            heal_corruption: true,
            scrub_interval_s: 7 * 86_400,
        }
    }
}

impl StorageConfig {
    /// Limits on pending writes.
    pub fn write_permits(&self) -> Arc<Permits> {
        Permits::for_writes(self.pending_writes_max as usize, self.pending_writes_size_max.length())
    }

    /// Limits on raw requests.
    pub fn raw_limits(&self) -> RawLimits {
        RawLimits {
            key_bytes_max: self.key_size_max.length(),
            reply_bytes_max: self.reply_size_max.length(),
            read_threads: self.read_threads as usize,
            pending_reads_max: self.pending_reads_max as usize,
        }
    }

    /// Limits on transactional requests.
    pub fn txn_limits(&self) -> TxnLimits {
        TxnLimits {
            key_bytes_max: self.key_size_max.length(),
            reply_bytes_max: self.reply_size_max.length(),
            lock_wait: Duration::from_millis(self.lock_wait_ms.into()),
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of("storage");
        if self.data_dir.is_empty() {
            check.problems.push("storage.data-dir is empty; name a directory".to_string());
        }
        check.within("api-version", self.api_version, 1..=2);
        if self.memory_usage_limit.bytes() > 0 {
            check.within(
                "memory-usage-limit",
                self.memory_usage_limit,
                super::sizing::BUDGET_MIN..=ByteSize::gib(1 << 20),
            );
        }
        let key = ByteSize(64)..=ByteSize::kib(64);
        check.within("key-size-max", self.key_size_max, key);
        let entry = ByteSize::mib(1)..=ByteSize::mib(512);
        check.within("entry-size-max", self.entry_size_max, entry);
        let reply = ByteSize::mib(1)..=ByteSize::gib(1);
        check.within("reply-size-max", self.reply_size_max, reply);
        check.within("read-threads", self.read_threads, 1..=256);
        check.within("pending-reads-max", self.pending_reads_max, 1..=1_000_000);
        check.within("pending-writes-max", self.pending_writes_max, 1..=1_000_000);
        let pending = self.entry_size_max..=ByteSize::gib(64);
        let reason = "the value of entry-size-max";
        check.at_least("pending-writes-size-max", self.pending_writes_size_max, pending, reason);
        check.within("lock-wait-ms", self.lock_wait_ms, 1..=60_000);
        check.within("scrub-interval-s", self.scrub_interval_s, 0..=365 * 86_400);
        check.within("resolved-ts-interval-ms", self.resolved_ts_interval_ms, 0..=600_000);
        let part = ByteSize(0)..=ByteSize::gib(1_024);
        check.within("disk-free-min", self.disk_free_min, part.clone());
        check.within("disk-reserve-size", self.disk_reserve_size, part);
        check.problems
    }

    /// Returns one reference entry per field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = StorageConfig::default();
        let knob =
            |name, default, description| Knob { section: "storage", name, default, description };
        vec![
            knob("data-dir", quoted(&default.data_dir), DATA_DIR),
            knob("api-version", default.api_version.to_string(), API_VERSION),
            knob("memory-usage-limit", quoted(default.memory_usage_limit), MEMORY),
            knob("key-size-max", quoted(default.key_size_max), KEY_SIZE),
            knob("entry-size-max", quoted(default.entry_size_max), ENTRY_SIZE),
            knob("reply-size-max", quoted(default.reply_size_max), REPLY_SIZE),
            knob("read-threads", default.read_threads.to_string(), READ_THREADS),
            knob("pending-reads-max", default.pending_reads_max.to_string(), PENDING_READS),
            knob("pending-writes-max", default.pending_writes_max.to_string(), PENDING_WRITES),
            knob("pending-writes-size-max", quoted(default.pending_writes_size_max), PENDING_SIZE),
            knob("lock-wait-ms", default.lock_wait_ms.to_string(), LOCK_WAIT),
            knob(
                "resolved-ts-interval-ms",
                default.resolved_ts_interval_ms.to_string(),
                RESOLVED_TS,
            ),
            knob("disk-free-min", quoted(default.disk_free_min), DISK_FREE),
            knob("disk-reserve-size", quoted(default.disk_reserve_size), DISK_RESERVE),
            knob("heal-corruption", default.heal_corruption.to_string(), HEAL),
            knob("scrub-interval-s", default.scrub_interval_s.to_string(), SCRUB),
        ]
    }
}

const DATA_DIR: &str = "The directory under which a scheduler keeps its data in `scheduler` and a store in \
    `store-1`. Flag: `--data-dir`, which for `skerry server` and `skerry scheduler` names that inner \
    directory itself.";
const API_VERSION: &str = "1 (keys as clients send them) or 2 (keys begin with a keyspace). Fixed when the \
    store is made: another value is refused later. Flag: `--api-version`.";
const MEMORY: &str = "The memory of a store. Caches, buffers and pools that the file does not set follow from it and \
    from the cores (docs/sizing.md). 0 is three quarters of the control group's or the machine's memory; a playground \
    then keeps the small defaults that are listed here.";
const KEY_SIZE: &str = "The longest key; longer ones are refused.";
const ENTRY_SIZE: &str = "Maximum size of the keys and values in one write request, and so the longest value; \
    larger requests are refused.";
const REPLY_SIZE: &str = "Maximum size of the keys and values in one response; a larger one is refused, never \
    truncated.";
const READ_THREADS: &str = "Threads for scans, checksums and large batches. Short reads that wait for the \
    disk have up to 32 times as many, at most 256.";
const PENDING_READS: &str = "How many such reads are accepted at a time; further ones wait.";
const PENDING_WRITES: &str = "How many writes are accepted at a time; further ones wait.";
const PENDING_SIZE: &str = "Maximum size of the keys and values in all accepted writes; further ones wait. At \
    least `entry-size-max`.";
const LOCK_WAIT: &str = "The longest that a lock request waits for another transaction, even if its client asks for \
    more. The client then checks whether the holder is alive, and retries at the region's current leader.";
const RESOLVED_TS: &str = "How often the resolved timestamp advances; up to it, any replica serves reads without its \
    leader. A store with hundreds of regions stretches the interval, up to 20 seconds. 0: never, and every stale \
    read asks the leader.";
const DISK_FREE: &str = "Disk space that must stay free, capped at a fifth of the disk. Below it, writes that add \
    data are refused with `DiskFull`; deletes, reads, commits and rollbacks continue. With 0 nothing is refused, and \
    a full disk terminates the store. Playgrounds use 512 MiB, unless their file sets this key.";
const HEAL: &str = "A store that meets corrupted data has the replicas concerned removed from their regions, deletes \
    them and gets new ones. It exits instead if this is off, or if a region has no healthy majority without it.";
const SCRUB: &str = "Seconds between background checks, which read all data of the store at 16 MiB/s and compare it \
    with the other replicas. The first begins at most an hour after the start; 0 turns them off.";
const DISK_RESERVE: &str = "Size of the file `reserve` in a data directory, capped at a tenth of the disk. It is \
    removed when the disk is full, so that a store can still start and delete, and recreated when there is space. A \
    scheduler keeps at most 64 MiB. 0 disables it, which is the default in playgrounds, whose stores share a disk.";

/// Returns one reference entry per field of `[log]`, in order.
pub fn log_reference() -> Vec<Knob> {
    let knob = |name, default, description| Knob { section: "log", name, default, description };
    vec![
        knob("level", quoted("info"), LEVEL),
        knob("format", quoted("text"), FORMAT),
        knob("redact", true.to_string(), REDACT),
    ]
}

const LEVEL: &str = "The minimum log level: `error`, `warn`, `info` or `debug`. A playground uses `warn` unless \
    this or `--log-level` is given.";
const FORMAT: &str = "`text` for people or `json` for machines, one object per line.";
const REDACT: &str = "Hides keys and values of users in the log, in error texts and in `/status`. `false` shows them, \
    and `\"marker\"` shows them between ‹ and ›, so that they can be removed before a log is passed on.";

/// Requires `HOST:PORT`. Does not resolve the host, whose name may only exist later.
fn address(check: &mut Check, name: &str, address: &str) {
    if !is_address(address) {
        check.problems.push(format!(
            "server.{name} is {address:?}; write HOST:PORT, for example \"127.0.0.1:20160\""
        ));
    }
}

/// Formats a TOML string. `value` must not need escaping.
fn quoted(value: impl Display) -> String {
    format!("\"{value}\"")
}
