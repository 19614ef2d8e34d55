//! Section `[scheduler]` of the configuration file. Validated once, before anything is opened.

use std::collections::BTreeSet;
use std::time::Duration;

use skerry_base::config::TimeUnit::Milliseconds;
use skerry_base::config::{ByteSize, SectionValidator};

use self::settings::ScheduleSettings;
use crate::gc::GcSchedule;
use crate::state::host::host_name;
use crate::state::stores::StoreTimeouts;
use crate::{Error, Result};

pub(crate) mod effective;
pub mod names;
pub(crate) mod settings;

/// The highest `replicas-max`, in the file and at runtime, so that a typo cannot copy every region to every store.
pub(crate) const REPLICAS_LIMIT: u32 = 9;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

skerry_base::section! {
    /// The scheduler (placement driver), alone or inside a playground.
    pub struct SchedulerConfig in "scheduler" {
        /// Host and port to listen on, for both gRPC and HTTP. Port 0 selects any free port.
        stable addr: String = "127.0.0.1:2379".to_string(),
        /// Host and port advertised to clients and stores, if they cannot connect to `addr`. Required when `addr`
        /// listens on every interface.
        stable advertise_addr: String = String::new(),
        /// Host names, without a port, under which browsers may use this scheduler and the status pages of stores,
        /// besides IP addresses, `localhost` and the advertised name. Other clients may use any name.
        stable allowed_hosts: Vec<String> = Vec::new(),
        /// The name under which this scheduler joins. If empty, it is the host name without the domain, or
        /// `scheduler-N` on a loopback address or if that name is taken. Flag: `--name`.
        stable name: String = String::new(),
        /// Addresses of schedulers; the default port is 2379. A scheduler without data joins their cluster, or
        /// bootstraps one with them if none of them has data. If the list is empty, a scheduler bootstraps a cluster by
        /// itself, but a node refuses to start. Flag: `--join`.
        stable join: Vec<String> = Vec::new(),
        /// With several schedulers, confirm the leader by a round of messages for each batch of timestamps, instead of
        /// by its lease. Safe even if a virtual machine is frozen together with its clock.
        stable strict_timestamps: bool = false,
        /// Replicas that every region should have, if there are enough stores. Recorded at bootstrap.
        stable replicas_max: u32 = 3,
        /// The time without a heartbeat after which a store is shown as disconnected and gets no new replicas.
        advanced store_disconnected_ms as "store-disconnect-timeout": u64 = 20_000,
        /// The time without a heartbeat after which a store is shown as down, and its replicas are rebuilt on other
        /// stores. At least `store-disconnect-timeout`.
        stable store_down_ms as "max-store-down-time": u64 = 600_000,
        /// Store labels that describe location, from the largest unit to the smallest, such as `["zone", "host"]`.
        /// Replicas of a region are kept as far apart as they can be.
        stable location_labels: Vec<String> = Vec::new(),
        /// The label of `location-labels` whose value no two replicas of a region may share, even if a replica stays
        /// missing as a result. If empty, replicas share a location only while no other location has a usable store.
        stable isolation_level: String = String::new(),
        /// Maximum concurrent leader transfers for balancing.
        advanced leader_schedule_limit: u32 = 16,
        /// Maximum concurrent replica moves for balancing.
        advanced region_schedule_limit: u32 = 64,
        /// Maximum concurrent repairs (adding, replacing or removing replicas).
        advanced replica_schedule_limit: u32 = 64,
        /// Maximum concurrent moves and splits of hot regions.
        advanced hot_region_schedule_limit: u32 = 4,
        /// Snapshots that one store may send or receive at once before it is given no more.
        advanced max_snapshot_count: u32 = 16,
        /// Replicas without data that one store may have before it is given no more.
        advanced max_pending_peer_count: u32 = 16,
        /// Replicas of 20 MiB or more that may be added to, and removed from, a store per minute. Smaller ones count
        /// less.
        stable store_limit: u32 = 60,
        /// The used fraction of its disk above which a store gets fewer replicas than others.
        advanced high_space_ratio: f64 = 0.75,
        /// The used fraction of its disk above which a store is given no more replicas, however many are missing
        /// elsewhere. At least `high-space-ratio`.
        advanced low_space_ratio: f64 = 0.85,
        /// A region of at most this many MiB is merged into a neighbour; 0 merges none.
        advanced max_merge_region_size: u64 = 54,
        /// A region with more keys than this is not merged, however small they are.
        advanced max_merge_region_keys: u64 = 540_000,
        /// Maximum concurrent merges; 0 leaves merging to manual operators.
        advanced merge_schedule_limit: u32 = 8,
        /// How long a region is not merged after it was split, or after the scheduler has started. Regions that were
        /// split ahead of a load get this long to fill.
        advanced split_merge_interval_ms as "split-merge-interval": u64 = 3_600_000,
        /// How long a region must be hot before the scheduler moves its replicas, or splits it, to even out the load.
        /// If 0, only leaders are moved.
        advanced hot_region_seconds as "hot-region-delay": u64 = 300,
        /// How long old versions stay readable, which also limits the duration of a transaction. If 0, garbage is
        /// collected only at a client's request.
        stable gc_life_time_ms as "gc-life-time": u64 = 600_000,
        /// The time from one round of garbage collection to the next.
        stable gc_interval_ms as "gc-interval": u64 = 600_000,
    }
    without keys {
        /// Timestamps are allocated from memory up to a persisted limit, which is set this far ahead. After a crash,
        /// timestamps may run ahead of the clock by this much.
        tso_window_ms: u64 = 3_000,
        /// The number of region and peer ids that one disk write reserves. After a crash, the unused ones are skipped.
        id_batch: u64 = 1_000,
        /// The time between checks for repairs, balancing and operator timeouts.
        schedule_interval_ms: u64 = 100,
        /// The time between messages that only keep a store's heartbeat stream open.
        keepalive_interval_ms: u64 = 60_000,
        /// The time between writes of changed regions. Later heartbeats restore any changes lost in a crash.
        region_save_ms: u64 = 1_000,
        /// The maximum size of a request. The gRPC calls of clients have a lower limit.
        request_size_max: ByteSize = ByteSize::mib(64),
        /// Concurrent requests per connection; further ones fail with RESOURCE_EXHAUSTED.
        requests_per_connection_max: u32 = 16_384,
        /// The names of the settings in the file. Set by the binary, so that the log can point out runtime changes
        /// that override them.
        given: BTreeSet<String> = BTreeSet::new(),
        /// The schemes of the members' URLs. Set by the binary, from `[security]`.
        schemes: Option<&'static [&'static str]> = None,
    }
}

impl SchedulerConfig {
    /// The address that clients and stores connect to.
    pub fn advertised_address(&self) -> &str {
        if self.advertise_addr.is_empty() { &self.addr } else { &self.advertise_addr }
    }

    /// The configured name of this scheduler, or else one derived from its advertised address.
    pub fn member_name(&self) -> &str {
        match &*self.name {
            "" => host_name(self.advertised_address()).unwrap_or("scheduler-1"),
            name => name,
        }
    }

    /// Rejects invalid values, naming each key and its allowed range.
    pub fn validate(&self) -> Result<()> {
        let problems = self.problems();
        if problems.is_empty() { Ok(()) } else { Err(Error::Config(problems.join("; "))) }
    }

    /// Returns a message for each invalid value. Each message begins with the key.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        check.problems.extend(self.address_problems());
        check.within("replicas-max", self.replicas_max, 1..=REPLICAS_LIMIT);

        check.duration_within(
            "store-disconnect-timeout",
            self.store_disconnected_ms,
            1_000..=HOUR_MS,
            Milliseconds,
        );
        let down_time = Milliseconds.duration(self.store_down_ms);
        let allowed =
            Milliseconds.duration(self.store_disconnected_ms)..=Milliseconds.duration(30 * DAY_MS);
        let reason = "the value of store-disconnect-timeout";
        check.at_least("max-store-down-time", down_time, allowed, reason);

        check.duration_within("gc-life-time", self.gc_life_time_ms, 0..=365 * DAY_MS, Milliseconds);
        check.duration_within("gc-interval", self.gc_interval_ms, 100..=DAY_MS, Milliseconds);

        // The down time was checked above, against a stricter limit.
        let is_checked = |problem: &String| problem.starts_with("max-store-down-time");
        let schedule_problems =
            self.settings().problems().into_iter().filter(|problem| !is_checked(problem));
        check.problems.extend(schedule_problems.map(|problem| format!("scheduler.{problem}")));

        check.problems
    }

    /// Returns a message for each invalid address or host name.
    fn address_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let own_addresses = [("addr", &self.addr), ("advertise-addr", &self.advertise_addr)];
        let join_addresses = self.join.iter().map(|address| ("join", address));
        for (name, address) in own_addresses.into_iter().chain(join_addresses) {
            let is_default = name == "advertise-addr" && address.is_empty();
            if !is_default && host(address).is_none() {
                let example = "a host and port such as 127.0.0.1:2379";
                problems.push(format!("scheduler.{name} is {address:?}; expected {example}"));
            }
        }

        for name in self.allowed_hosts.iter().filter(|name| name.contains([':', '/', '*'])) {
            let example = "a host name such as skerry.example.com";
            problems.push(format!("scheduler.allowed-hosts has {name:?}; expected {example}"));
        }

        let advertised = self.advertised_address();
        if host(advertised).is_some_and(|host| UNSPECIFIED_HOSTS.contains(&host)) {
            problems.push(format!(
                "others cannot connect to {advertised}; set scheduler.advertise-addr (for a playground, \
                 --advertise-host) to the address by which they reach this machine"
            ));
        }
        problems
    }

    /// The times without a heartbeat after which a store counts as disconnected, and as down.
    pub fn store_timeouts(&self) -> StoreTimeouts {
        StoreTimeouts {
            disconnected: Duration::from_millis(self.store_disconnected_ms),
            down: Duration::from_millis(self.store_down_ms),
        }
    }

    /// The schedule of automatic garbage collection.
    pub fn gc_schedule(&self) -> GcSchedule {
        GcSchedule {
            life_time: Duration::from_millis(self.gc_life_time_ms),
            interval: Duration::from_millis(self.gc_interval_ms),
        }
    }

    /// The settings that can be changed at runtime, with their values from this configuration.
    pub fn settings(&self) -> ScheduleSettings {
        ScheduleSettings {
            leader_schedule_limit: self.leader_schedule_limit,
            region_schedule_limit: self.region_schedule_limit,
            replica_schedule_limit: self.replica_schedule_limit,
            hot_region_schedule_limit: self.hot_region_schedule_limit,
            max_snapshot_count: self.max_snapshot_count,
            max_pending_peer_count: self.max_pending_peer_count,
            store_limit: self.store_limit,
            max_store_down_time_ms: self.store_down_ms,
            high_space_ratio: self.high_space_ratio,
            low_space_ratio: self.low_space_ratio,
            max_merge_region_size: self.max_merge_region_size,
            max_merge_region_keys: self.max_merge_region_keys,
            merge_schedule_limit: self.merge_schedule_limit,
            split_merge_interval_ms: self.split_merge_interval_ms,
            hot_region_seconds: self.hot_region_seconds,
            location_labels: self.location_labels.clone(),
            isolation_level: self.isolation_level.clone(),
            halt_scheduling: false,
        }
    }
}

/// Hosts that mean every interface of the machine.
const UNSPECIFIED_HOSTS: [&str; 2] = ["0.0.0.0", "[::]"];

/// Returns the host of a valid `host:port` address.
fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_host = !host.is_empty() && !host.contains(['/', ',']);
    (is_host && port.parse::<u16>().is_ok()).then_some(host)
}

#[cfg(test)]
mod tests;
