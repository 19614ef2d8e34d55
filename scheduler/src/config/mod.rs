//! Section `[scheduler]` of the configuration file, and its reference text. Validated once, before anything is opened.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check, Knob};

use self::names::PAIRS;
use self::settings::Settings;
use crate::gc::GcSchedule;
use crate::state::stores::StoreTimeouts;
use crate::{Error, Result};

pub mod durations;
pub mod effective;
pub mod names;
pub mod settings;

/// The highest `replicas-max`, in the file and at runtime, so that a typo cannot copy every region to every store.
pub(crate) const REPLICAS_LIMIT: u32 = 9;

/// `[scheduler]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct SchedulerConfig {
    /// Where to listen; the binary binds it and hands the listener to the server.
    pub addr: String,
    /// What clients and stores are told to connect to; empty: the address that is listened on.
    pub advertise_addr: String,
    /// Further host names under which browsers may use this scheduler.
    pub allowed_hosts: Vec<String>,
    /// Name of this member in member lists.
    pub name: String,
    /// The schedulers to found a group with, or to join.
    pub join: Vec<String>,
    /// Whether a group confirms its leader by a round of messages instead of a lease.
    pub strict_timestamps: bool,
    /// Replicas a region should have, as told to stores and clients.
    pub replicas_max: u32,
    /// How far ahead the limit of timestamps is saved.
    pub tso_window_ms: u64,
    /// Ids that one durable write reserves.
    pub id_batch: u64,
    /// Time without a heartbeat after which a store counts as disconnected.
    pub store_disconnected_ms: u64,
    /// Time without a heartbeat after which a store counts as down.
    pub store_down_ms: u64,
    /// Labels that say where a store stands, from the largest unit down.
    pub location_labels: Vec<String>,
    /// The label of which no two replicas may share a value.
    pub isolation_level: String,
    /// Transfers of leadership for balance at once.
    pub leader_schedule_limit: u32,
    /// Moves for balance at once.
    pub region_schedule_limit: u32,
    /// Repairs at once.
    pub replica_schedule_limit: u32,
    /// Transfers of hot leaders at once.
    pub hot_region_schedule_limit: u32,
    /// Snapshots of one store at once.
    pub max_snapshot_count: u32,
    /// Replicas without data on one store.
    pub max_pending_peer_count: u32,
    /// Replicas to or from a store in a minute.
    pub store_limit: u32,
    /// Used percent of a disk at which it counts as filling up.
    pub high_space_percent: u32,
    /// Used percent of a disk at which it counts as short of space.
    pub low_space_percent: u32,
    /// Difference between stores that is not worth a move.
    pub balance_tolerance_percent: u32,
    /// Size at which a region is asked to split.
    pub split_size_mib: u64,
    /// MiB up to which a region is merged into a neighbour.
    pub max_merge_region_size: u64,
    /// Keys up to which a region is merged into a neighbour.
    pub max_merge_region_keys: u64,
    /// Merges at once.
    pub merge_schedule_limit: u32,
    /// For how long a region is not merged after its split.
    pub split_merge_interval_ms: u64,
    /// For how long a region is hot before its replicas are moved or it is split.
    pub hot_region_seconds: u64,
    /// Interval between runs of the patrol and the balancers.
    pub schedule_interval_ms: u64,
    /// Versions younger than this are never collected; 0: nothing is collected without being asked.
    pub gc_life_time_ms: u64,
    /// From one round of garbage collection to the next.
    pub gc_interval_ms: u64,
    /// Period of the messages that keep a heartbeat stream from looking dead.
    pub keep_alive_ms: u64,
    /// Period in which changed regions are written to disk.
    pub region_save_ms: u64,
    /// Largest request.
    pub request_size_max: ByteSize,
    /// Requests of one connection that are worked on at the same time.
    pub requests_per_connection_max: u32,
    /// The keys present in the file. Set by the binary, so that the log can point out runtime changes that override
    /// them.
    #[serde(skip)]
    pub given: BTreeSet<String>,
    /// The schemes of the members' URLs. Set by the binary, from `[security]`.
    #[serde(skip)]
    pub schemes: Option<&'static [&'static str]>,
}

impl Default for SchedulerConfig {
    fn default() -> SchedulerConfig {
        let settings = Settings::default();
        SchedulerConfig {
            addr: "127.0.0.1:2379".to_string(),
            advertise_addr: String::new(),
            allowed_hosts: Vec::new(),
            name: "scheduler-1".to_string(),
            join: Vec::new(),
            strict_timestamps: false,
            replicas_max: 3,
            tso_window_ms: 3_000,
            id_batch: 1_000,
            store_disconnected_ms: 20_000,
            store_down_ms: settings.max_store_down_time_ms,
            location_labels: Vec::new(),
            isolation_level: String::new(),
            leader_schedule_limit: settings.leader_schedule_limit,
            region_schedule_limit: settings.region_schedule_limit,
            replica_schedule_limit: settings.replica_schedule_limit,
            hot_region_schedule_limit: settings.hot_region_schedule_limit,
            max_snapshot_count: settings.max_snapshot_count,
            max_pending_peer_count: settings.max_pending_peer_count,
            store_limit: settings.store_limit,
            high_space_percent: 75,
            low_space_percent: 85,
            balance_tolerance_percent: settings.balance_tolerance_percent,
            split_size_mib: settings.split_size_mib,
            max_merge_region_size: settings.max_merge_region_size,
            max_merge_region_keys: settings.max_merge_region_keys,
            merge_schedule_limit: settings.merge_schedule_limit,
            split_merge_interval_ms: settings.split_merge_interval_ms,
            hot_region_seconds: settings.hot_region_seconds,
            schedule_interval_ms: 100,
            gc_life_time_ms: 600_000,
            gc_interval_ms: 600_000,
            keep_alive_ms: 60_000,
            region_save_ms: 1_000,
            request_size_max: ByteSize::mib(64),
            requests_per_connection_max: 256,
            given: BTreeSet::new(),
            schemes: None,
        }
    }
}

impl SchedulerConfig {
    /// The TOML table.
    pub const SECTION: &'static str = "scheduler";

    /// The address that clients and stores connect to.
    pub fn advertised(&self) -> &str {
        if self.advertise_addr.is_empty() { &self.addr } else { &self.advertise_addr }
    }

    /// Rejects invalid values, naming each key and its allowed range.
    pub fn validate(&self) -> Result<()> {
        let problems = self.problems();
        if problems.is_empty() { Ok(()) } else { Err(Error::Config(problems.join("; "))) }
    }

    /// Everything that is wrong with these values, each as a sentence that begins with the key.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of(Self::SECTION);
        check.problems.extend(self.address_problems());
        if self.name.is_empty() {
            check.problems.push("scheduler.name is empty".to_string());
        }
        check.within("replicas-max", self.replicas_max, 1..=REPLICAS_LIMIT);
        check.within("tso-window-ms", self.tso_window_ms, 100..=60_000);
        check.within("id-batch", self.id_batch, 1..=1_000_000);
        check.within("store-disconnected-ms", self.store_disconnected_ms, 1_000..=3_600_000);
        let down = self.store_disconnected_ms..=30 * 86_400_000;
        let reason = "the value of store-disconnected-ms";
        check.at_least("store-down-ms", self.store_down_ms, down, reason);
        let (high, low) = (self.high_space_percent, self.low_space_percent);
        check.at_most("high-space-percent", high, 0..=low, "the value of low-space-percent");
        check.within("low-space-percent", low, 1..=100);
        check.within("schedule-interval-ms", self.schedule_interval_ms, 10..=10_000);
        check.within("gc-life-time-ms", self.gc_life_time_ms, 0..=365 * 86_400_000);
        check.within("gc-interval-ms", self.gc_interval_ms, 100..=86_400_000);
        // Settings with a different name in the file were checked under that name.
        let is_checked = |problem: &String| PAIRS.iter().any(|pair| problem.starts_with(pair.live));
        let settings =
            self.settings().problems().into_iter().filter(|problem| !is_checked(problem));
        check.problems.extend(settings.map(|problem| format!("scheduler.{problem}")));
        check.within("keep-alive-ms", self.keep_alive_ms, 10..=3_600_000);
        check.within("region-save-ms", self.region_save_ms, 10..=60_000);
        let size = ByteSize::mib(1)..=ByteSize::gib(2);
        check.within("request-size-max", self.request_size_max, size);
        check.within("requests-per-connection-max", self.requests_per_connection_max, 8..=65_536);
        check.problems
    }

    fn address_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let own = [("addr", &self.addr), ("advertise-addr", &self.advertise_addr)];
        for (name, address) in
            own.into_iter().chain(self.join.iter().map(|address| ("join", address)))
        {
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
        let advertised = self.advertised();
        if host(advertised).is_some_and(|host| UNSPECIFIED.contains(&host)) {
            problems.push(format!(
                "others cannot connect to {advertised}; set scheduler.advertise-addr (for a playground, \
                 --advertise-host) to the address by which they reach this machine"
            ));
        }
        problems
    }

    /// When silent stores count as disconnected and down.
    pub fn patience(&self) -> StoreTimeouts {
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

    /// The subset that can be changed at runtime.
    pub fn settings(&self) -> Settings {
        Settings {
            leader_schedule_limit: self.leader_schedule_limit,
            region_schedule_limit: self.region_schedule_limit,
            replica_schedule_limit: self.replica_schedule_limit,
            hot_region_schedule_limit: self.hot_region_schedule_limit,
            max_snapshot_count: self.max_snapshot_count,
            max_pending_peer_count: self.max_pending_peer_count,
            store_limit: self.store_limit,
            max_store_down_time_ms: self.store_down_ms,
            high_space_ratio: f64::from(self.high_space_percent) / 100.0,
            low_space_ratio: f64::from(self.low_space_percent) / 100.0,
            balance_tolerance_percent: self.balance_tolerance_percent,
            split_size_mib: self.split_size_mib,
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

    /// One line for every field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = SchedulerConfig::default();
        let knob = |name, default, description| Knob {
            section: Self::SECTION,
            name,
            default,
            description,
        };
        vec![
            knob("addr", quoted(default.addr), ADDR),
            knob("advertise-addr", quoted(default.advertise_addr), ADVERTISE),
            knob("allowed-hosts", list(&default.allowed_hosts), ALLOWED_HOSTS),
            knob("name", quoted(default.name), NAME),
            knob("join", list(&default.join), JOIN),
            knob("strict-timestamps", default.strict_timestamps.to_string(), STRICT),
            knob("replicas-max", default.replicas_max.to_string(), REPLICAS),
            knob("tso-window-ms", default.tso_window_ms.to_string(), WINDOW),
            knob("id-batch", default.id_batch.to_string(), IDS),
            knob("store-disconnected-ms", default.store_disconnected_ms.to_string(), DISCONNECTED),
            knob("store-down-ms", default.store_down_ms.to_string(), DOWN),
            knob("location-labels", list(&default.location_labels), LOCATION),
            knob("isolation-level", quoted(default.isolation_level), ISOLATION),
            knob("leader-schedule-limit", default.leader_schedule_limit.to_string(), LEADERS),
            knob("region-schedule-limit", default.region_schedule_limit.to_string(), MOVES),
            knob("replica-schedule-limit", default.replica_schedule_limit.to_string(), REPAIRS),
            knob("hot-region-schedule-limit", default.hot_region_schedule_limit.to_string(), HOT),
            knob("max-snapshot-count", default.max_snapshot_count.to_string(), SNAPSHOTS),
            knob("max-pending-peer-count", default.max_pending_peer_count.to_string(), PENDING),
            knob("store-limit", default.store_limit.to_string(), LIMIT),
            knob("high-space-percent", default.high_space_percent.to_string(), HIGH),
            knob("low-space-percent", default.low_space_percent.to_string(), LOW),
            knob(
                "balance-tolerance-percent",
                default.balance_tolerance_percent.to_string(),
                TOLERANCE,
            ),
            knob("split-size-mib", default.split_size_mib.to_string(), SPLIT),
            knob("max-merge-region-size", default.max_merge_region_size.to_string(), MERGE_SIZE),
            knob("max-merge-region-keys", default.max_merge_region_keys.to_string(), MERGE_KEYS),
            knob("merge-schedule-limit", default.merge_schedule_limit.to_string(), MERGES),
            knob("split-merge-interval-ms", default.split_merge_interval_ms.to_string(), MERGE_AGE),
            knob("hot-region-seconds", default.hot_region_seconds.to_string(), HOT_TIME),
            knob("schedule-interval-ms", default.schedule_interval_ms.to_string(), INTERVAL),
            knob("gc-life-time-ms", default.gc_life_time_ms.to_string(), GC_LIFE_TIME),
            knob("gc-interval-ms", default.gc_interval_ms.to_string(), GC_INTERVAL),
            knob("keep-alive-ms", default.keep_alive_ms.to_string(), KEEP_ALIVE),
            knob("region-save-ms", default.region_save_ms.to_string(), SAVE),
            knob("request-size-max", quoted(default.request_size_max), REQUEST),
            knob(
                "requests-per-connection-max",
                default.requests_per_connection_max.to_string(),
                REQUESTS,
            ),
        ]
    }
}

const ADDR: &str = "Host and port to listen on, for gRPC and HTTP alike. Port 0 is any free one.";
const ADVERTISE: &str = "Host and port advertised to clients and stores, if they cannot use `addr` as it stands. \
    Required when `addr` means every interface.";
const ALLOWED_HOSTS: &str = "Host names, without a port, under which browsers may use this scheduler and the \
    status pages of stores, besides IP addresses, `localhost` and the advertised name. Other clients may use any name.";
const NAME: &str = "Name of this scheduler in lists of members.";
const JOIN: &str = "Addresses of schedulers. Without data, this one joins their cluster, or founds one with them \
    if none of them has data. Empty: it founds a cluster by itself.";
const STRICT: &str = "With several schedulers, confirm the leader by a round of messages for each batch of \
    timestamps, instead of by its lease. Safe even if a virtual machine is frozen together with \
    its clock.";
const REPLICAS: &str =
    "Replicas that every region should have, if there are enough stores. Recorded at bootstrap.";
const WINDOW: &str = "Timestamps are handed out from memory up to a limit on disk; this is how far \
    ahead the limit is put, in milliseconds. After a crash timestamps may run ahead of the clock by \
    as much.";
const IDS: &str = "Ids of regions and peers that one write to disk reserves. A crash wastes what is \
    left of them.";
const DISCONNECTED: &str = "Milliseconds without a heartbeat after which a store is shown as \
    disconnected and gets no new replicas.";
const DOWN: &str = "Milliseconds without a heartbeat after which a store is shown as down, and its replicas are \
    rebuilt on other stores. At least `store-disconnected-ms`.";
const LOCATION: &str = "Store labels that describe location, from the largest unit to the smallest, such as \
    `[\"zone\", \"host\"]`. Replicas of a region are kept as far apart as they can be.";
const ISOLATION: &str = "The label of `location-labels` whose value no two replicas of a region may share, even \
    if a replica stays missing as a result. If empty, spreading is best effort.";
const LEADERS: &str = "Maximum concurrent leader transfers for balancing.";
const MOVES: &str = "Maximum concurrent replica moves for balancing.";
const REPAIRS: &str = "Maximum concurrent repairs (adding, replacing or removing replicas).";
const HOT: &str = "Maximum concurrent moves and splits of hot regions.";
const SNAPSHOTS: &str =
    "Snapshots that one store may send or receive at once before it is given no more.";
const PENDING: &str = "Replicas without data that one store may have before it is given no more.";
const LIMIT: &str = "Replicas of 20 MiB or more that may be added to, and removed from, a store per minute. \
    Smaller ones count less.";
const HIGH: &str = "Disk usage in percent above which a store gets fewer replicas than others.";
const LOW: &str = "Disk usage in percent above which a store is given no more replicas, however many are missing \
    elsewhere. At least `high-space-percent`.";
const TOLERANCE: &str =
    "Difference between stores, in percent of their average, up to which nothing is moved.";
const SPLIT: &str = "Size in MiB at which the scheduler asks a store to split a region; 0 leaves it to the \
    stores, which have their own thresholds.";
const MERGE_SIZE: &str =
    "A region of at most this many MiB is merged into a neighbour; 0 merges none.";
const MERGE_KEYS: &str = "A region with more keys than this is not merged, however small they are.";
const MERGES: &str = "Maximum concurrent merges; 0 leaves merging to manual operators.";
const MERGE_AGE: &str = "Milliseconds for which a region is not merged after it was split, or after the scheduler has \
    started. Regions that were split ahead of a load get this long to fill.";
const HOT_TIME: &str = "Seconds for which a region is hot before the scheduler moves its replicas, or splits it, \
    to even out the load. 0: only leaders are moved.";
const INTERVAL: &str = "Milliseconds between checks for repairs, balancing and operator timeouts.";
const GC_LIFE_TIME: &str = "Milliseconds for which old versions can be read, and so the longest life of a transaction. \
    0: nothing is collected unless a client asks for it.";
const GC_INTERVAL: &str = "Milliseconds from one round of garbage collection to the next.";
const KEEP_ALIVE: &str =
    "Milliseconds between messages that only keep a store's heartbeat stream open.";
const SAVE: &str = "Milliseconds between writes of changed regions. Later heartbeats restore any changes lost in \
    a crash.";
const REQUEST: &str =
    "Largest request that is read. The gRPC calls of clients may have at most 4 MiB.";
const REQUESTS: &str = "Concurrent requests per connection; further ones wait.";

/// Hosts that mean every interface of the machine.
const UNSPECIFIED: [&str; 2] = ["0.0.0.0", "[::]"];

/// Returns the host of a valid `host:port` address.
fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_host = !host.is_empty() && !host.contains(['/', ',']);
    (is_host && port.parse::<u16>().is_ok()).then_some(host)
}

/// A TOML list of strings.
fn list(values: &[String]) -> String {
    let values: Vec<String> = values.iter().map(quoted).collect();
    format!("[{}]", values.join(", "))
}

/// A TOML string.
fn quoted(value: impl Display) -> String {
    format!("\"{value}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The validation error for the default config with one change.
    fn refusal(change: impl FnOnce(&mut SchedulerConfig)) -> String {
        let mut config = SchedulerConfig::default();
        change(&mut config);
        config.validate().expect_err("this must be refused").to_string()
    }

    #[test]
    fn the_reference_names_every_knob_with_its_default() {
        let written = serde_json::to_value(SchedulerConfig::default()).expect("serialise");
        let fields = written.as_object().expect("a table");
        let knobs = SchedulerConfig::reference();
        assert_eq!(knobs.len(), fields.len());
        for knob in knobs {
            assert_eq!(knob.section, "scheduler");
            assert_eq!(fields[knob.name].to_string(), knob.default, "{}", knob.name);
        }
    }

    #[test]
    fn a_file_overrides_what_it_names_and_unknown_keys_are_refused() {
        let read: SchedulerConfig =
            serde_json::from_str(r#"{"tso-window-ms": 500}"#).expect("a known key");
        assert_eq!(read, SchedulerConfig { tso_window_ms: 500, ..SchedulerConfig::default() });
        let refused = serde_json::from_str::<SchedulerConfig>(r#"{"tso-windows-ms": 500}"#);
        assert!(refused.expect_err("a typo").to_string().contains("tso-windows-ms"));
    }

    #[test]
    fn what_operators_may_change_begins_as_the_file_says_it() {
        let default = serde_json::to_value(SchedulerConfig::default()).expect("serialise");
        let mut file = default.as_object().expect("a table").clone();
        // No two numbers are the same.
        let numbers = file.values_mut().filter(|value| value.is_number());
        numbers.zip(1..).for_each(|(value, number)| *value = number.into());
        file["location-labels"] = vec!["zone", "host"].into();
        file["isolation-level"] = "zone".into();
        let config: SchedulerConfig = serde_json::from_value(file.clone().into()).expect("a file");
        let settings = config.settings().by_name();
        let has_one_name = |name: &&String| file.contains_key(*name);
        assert!(settings.keys().filter(has_one_name).count() > 8);
        for name in settings.keys().filter(has_one_name) {
            assert_eq!(settings[name], file[name], "{name}");
        }
        for pair in PAIRS.iter().filter(|pair| settings.contains_key(pair.live)) {
            assert_eq!(settings[pair.live], pair.to_live(&file[pair.file]).expect(pair.file));
        }
        assert_eq!(settings["max-store-down-time-ms"], file["store-down-ms"]);
    }

    #[test]
    fn refusals_name_the_key_and_what_is_allowed() {
        SchedulerConfig::default().validate().expect("the defaults are allowed");
        assert_eq!(
            refusal(|config| config.store_down_ms = 5_000),
            "configuration: scheduler.store-down-ms is 5000; it must be from 20000 (the value of \
             store-disconnected-ms) to 2592000000"
        );
        assert_eq!(
            refusal(|config| config.addr = "localhost".to_string()),
            "configuration: scheduler.addr is \"localhost\"; expected a host and port such as 127.0.0.1:2379"
        );
        assert_eq!(
            refusal(|config| config.advertise_addr = "http://pd:2379".to_string()),
            "configuration: scheduler.advertise-addr is \"http://pd:2379\"; expected a host and port such as \
             127.0.0.1:2379"
        );
    }

    #[test]
    fn an_address_that_clients_cannot_connect_to_is_not_advertised() {
        let refused = refusal(|config| config.addr = "0.0.0.0:2379".to_string());
        assert!(refused.contains("set scheduler.advertise-addr"), "{refused}");
        let config = SchedulerConfig {
            addr: "0.0.0.0:2379".to_string(),
            advertise_addr: "scheduler.local:2379".to_string(),
            ..SchedulerConfig::default()
        };
        config.validate().expect("others are told another address");
        let refused = refusal(|config| config.advertise_addr = "[::]:2379".to_string());
        assert!(refused.contains("cannot connect to [::]:2379"), "{refused}");
    }
}
