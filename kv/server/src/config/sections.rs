//! The sections that belong to the binary: `[server]` and `[storage]`.
//!
//! The other sections are defined next to the code they configure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::config::TimeUnit::{Milliseconds, Seconds};
use skerry_base::config::{ByteSize, SectionValidator};
use skerry_scheduler::state::stores::{is_reserved_label, label_problem};
use skerry_storage::raw::RawLimits;
use skerry_storage::storage::Permits;
use skerry_storage::txn::TxnLimits;

use super::address::{host_of, is_address, is_loopback, is_wildcard, port_of, split_addresses};

/// The values of `etcd-addr` that are no address.
pub(crate) const AUTO: &str = "auto";
pub const OFF: &str = "off";

/// Whether responses are compressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ResponseCompression {
    #[default]
    None,
    /// With gzip, for clients that accept it.
    Gzip,
}

skerry_base::section! {
    /// The gRPC and status servers of a store, and how it talks to the scheduler.
    pub struct ServerConfig in "server" {
        /// Where the store answers clients, `HOST:PORT`. Port 0 is any free one. Flags: `--addr` of `skerry server`,
        /// `--store-addr` of `skerry playground`.
        stable addr: String = "127.0.0.1:20160".to_string(),
        /// The address advertised to clients, if it differs from `addr`: behind NAT, or when `addr` is `0.0.0.0`. Empty
        /// means `addr`. Flag: `--advertise-addr`.
        stable advertise_addr: String = String::new(),
        /// Where `/metrics`, `/status` and `/config` are served over HTTP; without it, a node or a server takes the
        /// host of `addr`, and the port 20 above. There or on `0.0.0.0`, the host of `advertise-addr` is advertised.
        /// Flag: `--status-addr`.
        stable status_addr: String = "127.0.0.1:20180".to_string(),
        /// Where etcd's API is served, `HOST:PORT` or `off`. With `auto` it is the host of `addr`, and port 20200 for a
        /// store on 20160, 20201 for 20161, and so on up to 20219; for any other store a free port above 40000,
        /// the same at each start. Flag: `--etcd-addr`.
        stable etcd_addr: String = AUTO.to_string(),
        /// That address in etcd's member list, if it differs. Empty derives it as for `status-addr`. Flag:
        /// `--advertise-etcd-addr`.
        stable advertise_etcd_addr: String = String::new(),
        /// The longest write in etcd's API: its `--max-request-bytes`. At most 16 MiB, and three sixteenths of
        /// `storage.entry-size-max`. Give all stores the same.
        stable etcd_request_size_max: ByteSize = ByteSize::kib(1_536),
        /// The most that a change of leader adds to an etcd lease of a minute or more, besides the election. A tenant
        /// with leases is written to this often. With 0 each new leader starts all leases anew, as etcd does by
        /// default; they may then never end while leaders are balanced.
        advanced etcd_lease_checkpoint_seconds as "etcd-lease-checkpoint-interval": u32 = 300,
        /// The schedulers, `HOST:PORT`, several separated by commas. A playground starts its own and listens on it.
        /// Flag: `--scheduler-addr`.
        stable scheduler_addr: String = "127.0.0.1:2379".to_string(),
        /// Labels that the store sets at every start, such as `{ zone = "a", host = "db1" }`. It keeps its others.
        /// Flag: `--labels`.
        stable labels: BTreeMap<String, String> = BTreeMap::new(),
        /// `gzip` compresses answers to clients that accept it, for slow networks. Requests may be compressed either
        /// way.
        advanced response_compression: ResponseCompression = ResponseCompression::None,
        /// The longest request; longer ones are refused before memory is reserved for them. Compressed requests must
        /// fit unpacked.
        stable request_size_max: ByteSize = ByteSize::mib(64),
        /// Memory for the bytes of requests, as much again for what they decode to, and again for responses; half as
        /// much for what waits in connections. Resource groups share it, and wait beyond their share. At least
        /// `request-size-max`; less than 16 MiB count as 16.
        advanced requests_in_flight_size_max: ByteSize = ByteSize::mib(256),
        /// Requests that one connection may have open at a time; further ones fail with RESOURCE_EXHAUSTED.
        advanced streams_per_connection_max: u32 = 16_384,
        /// The time without traffic on a connection after which the server pings the client.
        advanced keepalive_interval_seconds as "keepalive-interval": u32 = 60,
        /// How long a client has to answer a ping before its connection is closed.
        advanced keepalive_timeout_seconds as "keepalive-timeout": u32 = 20,
        /// Threads that serve requests. 0 means one for each core up to four, and then for every other core.
        advanced worker_threads: u32 = 0,
        /// How long shutdown waits for requests in flight; afterwards they are aborted.
        stable stop_timeout_ms as "stop-timeout": u32 = 5_000,
        /// How often the store sends a heartbeat to the scheduler. The scheduler considers it disconnected after 20
        /// seconds.
        advanced store_heartbeat_interval_ms as "store-heartbeat-interval": u32 = 3_000,
        /// How often the store reports each unchanged region to the scheduler; changes are reported at once. In a
        /// replicated store, this applies only to regions that are awake.
        advanced region_heartbeat_interval_ms as "region-heartbeat-interval": u32 = 10_000,
        /// A request that takes this long is logged at level `info`, with the time of each of its waits, and may appear
        /// on the scheduler's page. 0 turns both off.
        stable slow_request_ms as "slow-request-threshold": u32 = 300,
    }
}

impl ServerConfig {
    /// Returns the scheduler addresses.
    pub fn schedulers(&self) -> Vec<String> {
        split_addresses(&self.scheduler_addr)
    }

    /// Returns the address advertised to clients.
    pub fn advertised(&self) -> &str {
        if self.advertise_addr.is_empty() { &self.addr } else { &self.advertise_addr }
    }

    /// Returns the advertised status address. Where the pages listen beside the store, they share its advertised host.
    pub fn advertised_status(&self) -> String {
        self.derive_advertised_addr(&self.status_addr)
    }

    /// Returns the advertised address of etcd's API, unless that is off or not settled yet.
    pub fn advertised_etcd(&self) -> Option<String> {
        is_address(&self.etcd_addr).then(|| {
            if self.advertise_etcd_addr.is_empty() {
                self.derive_advertised_addr(&self.etcd_addr)
            } else {
                self.advertise_etcd_addr.clone()
            }
        })
    }

    /// Replaces `auto` with an address. Next to an unusual port, a fixed one might be meant for another process.
    pub fn resolve_etcd_addr(&mut self) {
        if self.etcd_addr == AUTO {
            let port = match port_of(&self.addr) {
                usual @ 20_160..20_180 => usual + 40,
                _ => 0,
            };
            self.etcd_addr = format!("{}:{port}", host_of(&self.addr));
        }
    }

    fn derive_advertised_addr(&self, address: &str) -> String {
        let host = host_of(address);
        let is_beside = host == host_of(&self.addr) && !is_loopback(host);
        if is_beside || is_wildcard(address) {
            format!("{}:{}", host_of(self.advertised()), port_of(address))
        } else {
            address.to_string()
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        check_address(&mut check, "addr", &self.addr);
        check_address(&mut check, "status-addr", &self.status_addr);
        if !self.advertise_addr.is_empty() {
            check_address(&mut check, "advertise-addr", &self.advertise_addr);
        }
        if ![AUTO, OFF].contains(&self.etcd_addr.as_str()) {
            check_address(&mut check, "etcd-addr", &self.etcd_addr);
        }
        if !self.advertise_etcd_addr.is_empty() {
            check_address(&mut check, "advertise-etcd-addr", &self.advertise_etcd_addr);
        }
        for one in self.schedulers() {
            check_address(&mut check, "scheduler-addr", &one);
            if one.ends_with(":0") {
                let reason = "no scheduler answers on port 0; its Ready: line shows its port";
                check.problems.push(format!("server.scheduler-addr is {one:?}: {reason}"));
            }
        }
        for (key, value) in &self.labels {
            let problem = match label_problem(key, value) {
                Some(problem) => problem,
                None if value.is_empty() => format!("{key} has no value"),
                None if is_reserved_label(key) => format!("{key} is reserved"),
                None => continue,
            };
            check.problems.push(format!("server.labels: {problem}"));
        }
        let advertised = self.advertised();
        if is_wildcard(advertised) {
            check.problems.push(format!(
                "server.advertise-addr: clients cannot connect to {advertised}; name the address by which they \
                 reach this machine (--advertise-addr, or for a playground --advertise-host)"
            ));
        }
        let request = self.request_size_max;
        check.within("request-size-max", request, ByteSize::mib(1)..=ByteSize::gib(1));
        check.within(
            "etcd-request-size-max",
            self.etcd_request_size_max,
            ByteSize(256)..=ByteSize::mib(16),
        );
        check.duration_within(
            "etcd-lease-checkpoint-interval",
            self.etcd_lease_checkpoint_seconds,
            0..=300,
            Seconds,
        );
        let in_flight = self.requests_in_flight_size_max;
        let reason = "the value of request-size-max";
        let most = ByteSize::gib(1_024);
        check.at_least("requests-in-flight-size-max", in_flight, request..=most, reason);
        let streams = self.streams_per_connection_max;
        check.within("streams-per-connection-max", streams, 1..=100_000);
        check.duration_within(
            "keepalive-interval",
            self.keepalive_interval_seconds,
            1..=86_400,
            Seconds,
        );
        check.duration_within(
            "keepalive-timeout",
            self.keepalive_timeout_seconds,
            1..=86_400,
            Seconds,
        );
        check.within("worker-threads", self.worker_threads, 0..=1_024);
        check.duration_within("stop-timeout", self.stop_timeout_ms, 0..=600_000, Milliseconds);
        // The scheduler considers a store disconnected after 20 s without a heartbeat.
        let store = self.store_heartbeat_interval_ms;
        check.duration_within("store-heartbeat-interval", store, 100..=10_000, Milliseconds);
        let region = self.region_heartbeat_interval_ms;
        check.duration_within("region-heartbeat-interval", region, 100..=60_000, Milliseconds);
        check.problems
    }
}

skerry_base::section! {
    /// Where data is kept and what clients may store.
    pub struct StorageConfig in "storage" {
        /// The directory for all data. Flag: `--data-dir`; both find the same existing data. Several processes may
        /// share this setting, so a new one creates a subdirectory: `node-PORT`, `scheduler` or `store-1`.
        stable data_dir: String = "./data".to_string(),
        /// 1 (keys as clients send them) or 2 (keys begin with a keyspace). Fixed when the store is made: another value
        /// is refused later. Flag: `--api-version`.
        stable api_version: u32 = 1,
        /// The memory of a store. Caches, buffers and pools that the file does not set follow from it and from the
        /// cores (docs/operate/sizing.md). 0 is three quarters of the control group's or the machine's memory; a
        /// playground then keeps the small defaults that are listed here.
        stable memory_usage_limit: ByteSize = ByteSize(0),
        /// The longest key; longer ones are refused.
        advanced key_size_max: ByteSize = ByteSize::kib(8),
        /// Maximum size of the keys and values in one write request, and so the longest value; larger requests are
        /// refused.
        stable entry_size_max: ByteSize = ByteSize::mib(8),
        /// Maximum size of the keys and values in one response; a larger one is refused, never truncated.
        advanced response_size_max: ByteSize = ByteSize::mib(64),
        /// Threads for scans, checksums and large batches. Short reads that wait for the disk have up to 32 times as
        /// many, at most 256.
        advanced read_threads: u32 = 2,
        /// How many such reads are accepted at a time; further ones wait.
        advanced pending_reads_max: u32 = 1_024,
        /// How many writes are accepted at a time; further ones wait.
        advanced pending_writes_max: u32 = 4_096,
        /// Maximum size of the keys and values in all accepted writes; further ones wait. At least `entry-size-max`.
        advanced pending_writes_size_max: ByteSize = ByteSize::mib(64),
        /// The longest that a lock request waits for another transaction, even if its client asks for more. The client
        /// then checks whether the holder is alive, and retries at the region's current leader.
        advanced lock_wait_ms as "lock-wait-timeout": u32 = 1_000,
        /// How often the resolved timestamp advances; up to it, any replica serves reads without its leader. A watch
        /// makes it advance sooner. 0: only for watches, so that stale reads ask the leader.
        advanced resolved_ts_interval_ms as "resolved-ts-interval": u32 = 1_000,
        /// Disk space that must stay free, capped at a fifth of the disk. Below it, the store takes no new data. A
        /// region without a majority that has space refuses it with `DiskFull`; deletes, reads, commits and rollbacks
        /// continue. With 0 nothing is refused, and a full disk terminates the store.
        /// Playgrounds use 512 MiB, unless their file sets this key.
        stable disk_free_min: ByteSize = ByteSize::gib(5),
        /// Size of the file `reserve` in a data directory, capped at a tenth of the disk. It is removed when the disk
        /// is full, so that a store can still start and delete, and recreated when there is space. A scheduler keeps at
        /// most 64 MiB. 0 disables it, which is the default in playgrounds, whose stores share a disk.
        stable disk_reserve_size: ByteSize = ByteSize::gib(1),
        /// A store that meets corrupted data has the replicas concerned removed from their regions, deletes them and
        /// gets new ones. It exits instead if this is off, or if a region has no healthy majority without it.
        stable heal_corruption: bool = true,
        /// The time between background checks, which read all data of the store at 16 MiB/s and compare it with the
        /// other replicas. The first begins at most an hour after the start; 0 turns them off.
        stable scrub_interval_seconds as "scrub-interval": u32 = 7 * 86_400,
    }
}

impl StorageConfig {
    /// Limits on pending writes.
    pub fn write_permits(&self) -> Arc<Permits> {
        Permits::for_writes(
            self.pending_writes_max as usize,
            self.pending_writes_size_max.as_usize(),
        )
    }

    /// Limits on raw requests.
    pub fn raw_limits(&self) -> RawLimits {
        RawLimits {
            key_bytes_max: self.key_size_max.as_usize(),
            response_bytes_max: self.response_size_max.as_usize(),
            read_threads: self.read_threads as usize,
            pending_reads_max: self.pending_reads_max as usize,
        }
    }

    /// Limits on transactional requests.
    pub fn txn_limits(&self) -> TxnLimits {
        TxnLimits {
            key_bytes_max: self.key_size_max.as_usize(),
            response_bytes_max: self.response_size_max.as_usize(),
            lock_wait_timeout: Duration::from_millis(self.lock_wait_ms.into()),
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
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
        check.within("response-size-max", self.response_size_max, reply);
        check.within("read-threads", self.read_threads, 1..=256);
        check.within("pending-reads-max", self.pending_reads_max, 1..=1_000_000);
        check.within("pending-writes-max", self.pending_writes_max, 1..=1_000_000);
        let pending = self.entry_size_max..=ByteSize::gib(64);
        let reason = "the value of entry-size-max";
        check.at_least("pending-writes-size-max", self.pending_writes_size_max, pending, reason);
        check.duration_within("lock-wait-timeout", self.lock_wait_ms, 1..=60_000, Milliseconds);
        check.duration_within(
            "scrub-interval",
            self.scrub_interval_seconds,
            0..=365 * 86_400,
            Seconds,
        );
        check.duration_within(
            "resolved-ts-interval",
            self.resolved_ts_interval_ms,
            0..=600_000,
            Milliseconds,
        );
        let part = ByteSize(0)..=ByteSize::gib(1_024);
        check.within("disk-free-min", self.disk_free_min, part.clone());
        check.within("disk-reserve-size", self.disk_reserve_size, part);
        check.problems
    }
}

/// Requires `HOST:PORT`. Does not resolve the host, whose name may only exist later.
fn check_address(check: &mut SectionValidator, name: &str, address: &str) {
    if !is_address(address) {
        check.problems.push(format!(
            "server.{name} is {address:?}; write HOST:PORT, for example \"127.0.0.1:20160\""
        ));
    }
}
