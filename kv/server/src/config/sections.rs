//! The sections that belong to the binary: `[server]` and `[storage]`.
//!
//! The other sections are defined next to the code they configure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::config::TimeUnit::{Milliseconds, Seconds};
use skerry_base::config::{ByteSize, SectionValidator};
use skerry_proto::etcd::check_name;
use skerry_proto::metapb::Store;
use skerry_scheduler::state::stores::{is_reserved_label, label_problem};
use skerry_storage::raw::RawLimits;
use skerry_storage::storage::Permits;
use skerry_storage::txn::TxnLimits;

use super::address::{host_of, is_address, is_loopback, is_wildcard, port_of, split_addresses};

/// The value of `etcd-addr` that derives the address from the store's own.
pub(crate) const AUTO: &str = "auto";
/// The value of `etcd-addr` that disables etcd's API.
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
        /// Where the store serves clients, `HOST:PORT`. Port 0 picks a free port. Flags: `--addr` of `skerry server`,
        /// `--store-addr` of `skerry playground`.
        stable addr: String = "127.0.0.1:20160".to_string(),
        /// The address advertised to clients, if it differs from `addr`: behind NAT, or when `addr` is `0.0.0.0`. Empty
        /// means `addr`. Flag: `--advertise-addr`.
        stable advertise_addr: String = String::new(),
        /// Where `/metrics`, `/status` and `/config` are served over HTTP. If unset, a node or a server uses the host
        /// of `addr` and its port plus 20. On that host or on `0.0.0.0`, the host of `advertise-addr` is advertised.
        /// Flag: `--status-addr`.
        stable status_addr: String = "127.0.0.1:20180".to_string(),
        /// Where etcd's API is served, `HOST:PORT` or `off`. With `auto` it is the host of `addr`, and port 20200 for a
        /// store on 20160, 20201 for 20161, and so on up to 20219; for any other store a free port above 40000,
        /// the same at each start. Flag: `--etcd-addr`.
        stable etcd_addr: String = AUTO.to_string(),
        /// The address shown in etcd's member list, if it differs from `etcd-addr`. If empty, it is derived in the same
        /// way as for `status-addr`. Flag: `--advertise-etcd-addr`.
        stable advertise_etcd_addr: String = String::new(),
        /// Ports for etcd clients that do not name their tenant, such as `{ shop = "0.0.0.0:20300" }`. A tenant with
        /// the address of `etcd-addr` becomes the default of that port. Flag: `--etcd-tenant-addr`.
        stable etcd_tenant_addrs: BTreeMap<String, String> = BTreeMap::new(),
        /// Maximum size of a write in etcd's API, like etcd's `--max-request-bytes`. At most 16 MiB, and at most three
        /// sixteenths of `storage.entry-size-max`. Use the same value on all stores.
        stable etcd_request_size_max: ByteSize = ByteSize::kib(1_536),
        /// How often the remaining time of etcd leases is saved. A leader's failure extends a lease of a minute or more
        /// by at most this much, plus the election. With 0, it restarts all leases, as in etcd by default.
        advanced etcd_lease_checkpoint_seconds as "etcd-lease-checkpoint-interval": u32 = 300,
        /// The schedulers, `HOST:PORT`, several separated by commas. A playground starts its own and listens on it.
        /// Flag: `--scheduler-addr`.
        stable scheduler_addr: String = "127.0.0.1:2379".to_string(),
        /// Labels that the store sets at every start, such as `{ zone = "a", host = "db1" }`. Its other labels are
        /// kept. Flag: `--labels`.
        stable labels: BTreeMap<String, String> = BTreeMap::new(),
        /// `gzip` compresses responses to clients that accept it, for slow networks. Requests may be compressed either
        /// way.
        advanced response_compression: ResponseCompression = ResponseCompression::None,
        /// Maximum size of a request, after decompression. Larger ones are refused before memory is reserved for them.
        stable request_size_max: ByteSize = ByteSize::mib(64),
        /// Memory for encoded requests. Decoded requests and responses each get the same amount, and data buffered in
        /// connections half of it. Resource groups share this memory, and wait when they exceed their share. At least
        /// `request-size-max`; values below 16 MiB count as 16 MiB.
        advanced requests_in_flight_size_max: ByteSize = ByteSize::mib(256),
        /// Threads that serve requests. 0 means one per core up to four, and then one per two cores.
        advanced worker_threads: u32 = 0,
        /// How long shutdown waits for requests in flight; afterwards they are aborted.
        stable stop_timeout_ms as "stop-timeout": u32 = 5_000,
        /// How often the store sends a heartbeat to the scheduler. The scheduler considers it disconnected after 20
        /// seconds. Regions that are awake report with every fourth heartbeat, and at once when they change.
        advanced store_heartbeat_interval_ms as "store-heartbeat-interval": u32 = 3_000,
        /// A request that takes this long is logged at level `info`, with the time of each of its waits, and may appear
        /// in the web UI. 0 turns both off.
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

    /// Returns the address at which others reach the status server.
    pub fn advertised_status(&self) -> String {
        self.derive_advertised_addr(&self.status_addr)
    }

    /// Returns the advertised address of etcd's API, or `None` if `etcd-addr` is `off` or still `auto`.
    pub fn advertised_etcd(&self) -> Option<String> {
        if !is_address(&self.etcd_addr) {
            None
        } else if self.advertise_etcd_addr.is_empty() {
            Some(self.derive_advertised_addr(&self.etcd_addr))
        } else {
            Some(self.advertise_etcd_addr.clone())
        }
    }

    /// Returns a store's record that has only the advertised addresses of etcd's API.
    pub fn etcd_addresses(&self) -> Store {
        let etcd_address = self.advertised_etcd().unwrap_or_default();
        let advertise = |(tenant, address): (&String, &String)| {
            let is_shared = *address == self.etcd_addr;
            let address =
                if is_shared { etcd_address.clone() } else { self.derive_advertised_addr(address) };
            (tenant.clone(), address)
        };
        let etcd_tenant_addresses = self.etcd_tenant_addrs.iter().map(advertise).collect();
        Store { etcd_address, etcd_tenant_addresses, ..Store::default() }
    }

    /// Replaces an `etcd-addr` of `auto` with an address. A store outside the usual port range gets port 0, because a
    /// port at a fixed offset from its own might be meant for another process.
    pub fn resolve_etcd_addr(&mut self) {
        if self.etcd_addr == AUTO {
            let port = match port_of(&self.addr) {
                store_port @ 20_160..20_180 => store_port + 40,
                _ => 0,
            };
            self.etcd_addr = format!("{}:{port}", host_of(&self.addr));
        }
    }

    /// Returns the address to advertise for another listener of this store. A listener on all interfaces, or on the
    /// store's non-loopback host, uses the store's advertised host.
    fn derive_advertised_addr(&self, address: &str) -> String {
        let host = host_of(address);
        let shares_store_host = host == host_of(&self.addr) && !is_loopback(host);
        if shares_store_host || is_wildcard(address) {
            format!("{}:{}", host_of(self.advertised()), port_of(address))
        } else {
            address.to_string()
        }
    }

    /// Validates the section. Returns one sentence per problem.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        self.check_addresses(&mut check);
        self.check_labels(&mut check);

        let advertised = self.advertised();
        if is_wildcard(advertised) {
            check.problems.push(format!(
                "server.advertise-addr: clients cannot connect to {advertised}; name the address by which they \
                 reach this machine (--advertise-addr, or for a playground --advertise-host)"
            ));
        }

        self.check_limits(&mut check);
        check.problems
    }

    fn check_addresses(&self, check: &mut SectionValidator) {
        check_address(check, "addr", &self.addr);
        check_address(check, "status-addr", &self.status_addr);
        if !self.advertise_addr.is_empty() {
            check_address(check, "advertise-addr", &self.advertise_addr);
        }
        if ![AUTO, OFF].contains(&self.etcd_addr.as_str()) {
            check_address(check, "etcd-addr", &self.etcd_addr);
        }
        if !self.advertise_etcd_addr.is_empty() {
            check_address(check, "advertise-etcd-addr", &self.advertise_etcd_addr);
        }

        let mut tenant_addresses = BTreeSet::new();
        for (tenant, address) in &self.etcd_tenant_addrs {
            check_address(check, "etcd-tenant-addrs", address);
            if let Err(error) = check_name(tenant) {
                check
                    .problems
                    .push(format!("server.etcd-tenant-addrs has {tenant:?}, but {error}"));
            }
            if port_of(address) != 0 && !tenant_addresses.insert(address) {
                check
                    .problems
                    .push(format!("server.etcd-tenant-addrs gives {address} to two tenants"));
            }
        }

        for address in self.schedulers() {
            check_address(check, "scheduler-addr", &address);
            if address.ends_with(":0") {
                let reason = "no scheduler listens on port 0; its Ready: line shows its port";
                check.problems.push(format!("server.scheduler-addr is {address:?}: {reason}"));
            }
        }
    }

    fn check_labels(&self, check: &mut SectionValidator) {
        for (key, value) in &self.labels {
            let problem = match label_problem(key, value) {
                Some(problem) => problem,
                None if value.is_empty() => format!("{key} has no value"),
                None if is_reserved_label(key) => format!("{key} is reserved"),
                None => continue,
            };
            check.problems.push(format!("server.labels: {problem}"));
        }
    }

    /// Checks that all sizes, counts and durations are in range.
    fn check_limits(&self, check: &mut SectionValidator) {
        check.within(
            "request-size-max",
            self.request_size_max,
            ByteSize::mib(1)..=ByteSize::gib(1),
        );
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
        check.at_least(
            "requests-in-flight-size-max",
            self.requests_in_flight_size_max,
            self.request_size_max..=ByteSize::gib(1_024),
            "the value of request-size-max",
        );

        check.within("worker-threads", self.worker_threads, 0..=1_024);
        check.duration_within("stop-timeout", self.stop_timeout_ms, 0..=600_000, Milliseconds);

        // The scheduler considers a store disconnected after 20 s without a heartbeat.
        check.duration_within(
            "store-heartbeat-interval",
            self.store_heartbeat_interval_ms,
            100..=10_000,
            Milliseconds,
        );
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
        /// The memory budget of a store. Caches, buffers and pools that the file does not set are sized from it and the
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
        /// How many writes are accepted at a time; further ones wait.
        advanced pending_writes_max: u32 = 4_096,
        /// The longest that a lock request waits for another transaction, even if its client asks for more. The client
        /// then checks whether the holder is alive, and retries at the region's current leader.
        advanced lock_wait_ms as "lock-wait-timeout": u32 = 1_000,
        /// How often the resolved timestamp advances; up to it, any replica serves reads without its leader. A watch
        /// makes it advance sooner. With 0 it advances only for watches, so stale reads have to contact the leader.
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
        /// A store that finds corrupted data has the affected replicas removed from their regions, deletes them and
        /// gets new ones. It exits instead if this is off, or if a region has no healthy majority without it.
        stable heal_corruption: bool = true,
        /// The time between background checks, which read all data of the store at 16 MiB/s and compare it with the
        /// other replicas. The first begins at most an hour after the start; 0 turns them off.
        stable scrub_interval_seconds as "scrub-interval": u32 = 7 * 86_400,
    }
    without keys {
        /// Threads for scans, checksums and large batches. Their number follows from the cores.
        read_threads: usize = 2,
        /// Maximum size of the keys and values in all accepted writes; further ones wait. It follows from the memory
        /// budget.
        pending_writes_size_max: ByteSize = ByteSize::mib(64),
    }
}

impl StorageConfig {
    /// Limits on pending writes.
    pub fn write_permits(&self) -> Arc<Permits> {
        // The largest write must fit.
        let size_max = self.pending_writes_size_max.max(self.entry_size_max);
        Permits::for_writes(self.pending_writes_max as usize, size_max.as_usize())
    }

    /// Limits on raw requests.
    pub fn raw_limits(&self) -> RawLimits {
        RawLimits {
            key_bytes_max: self.key_size_max.as_usize(),
            response_bytes_max: self.response_size_max.as_usize(),
            read_threads: self.read_threads,
            ..RawLimits::default()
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

        check.within("key-size-max", self.key_size_max, ByteSize(64)..=ByteSize::kib(64));
        check.within("entry-size-max", self.entry_size_max, ByteSize::mib(1)..=ByteSize::mib(512));
        check.within(
            "response-size-max",
            self.response_size_max,
            ByteSize::mib(1)..=ByteSize::gib(1),
        );

        check.within("pending-writes-max", self.pending_writes_max, 1..=1_000_000);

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

        let disk_range = ByteSize(0)..=ByteSize::gib(1_024);
        check.within("disk-free-min", self.disk_free_min, disk_range.clone());
        check.within("disk-reserve-size", self.disk_reserve_size, disk_range);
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
