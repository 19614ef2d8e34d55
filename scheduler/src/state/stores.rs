//! Store metadata, heartbeats and liveness, and the rules for registration. Owned by the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_proto::metapb::{self, NodeState, StoreState};
use skerry_proto::nodepb::{StoreReport, Usage};
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::{RegionId, StoreId};

use crate::state::host::host_name;
use crate::state::links::{GEOGRAPHIC_LABEL, LinkMonitor};
use crate::state::moment::Moment;
use crate::{Error, Result};

/// The time that a region has, after its leader steps down, to elect a successor and report it.
const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// All that the scheduler knows about one store.
#[derive(Clone, Debug, Default)]
pub struct StoreRecord {
    /// The durable part: id, addresses, version, labels, state.
    pub store: metapb::Store,
    /// The last heartbeat since the scheduler started.
    pub heartbeat: Option<Heartbeat>,
    /// When this process learned of the store. Silence counts from here until the first heartbeat.
    pub known_since: Moment,
    /// When the first heartbeat of the store's current process arrived.
    pub running_since: Moment,
    /// When the store fell silent, in Unix milliseconds. Only a group saves this, for its next leader.
    pub silent_since_ms: Option<u64>,
    pub tuning: StoreTuning,
    /// How long the scheduler itself has been paused since the store's last heartbeat.
    pub scheduler_pause: Duration,
    pub arrivals: ReplicaArrivals,
    /// The highest resolved timestamp that the store has reported since the scheduler started, or 0 if none.
    pub resolved_ts: u64,
    /// The report in the last heartbeat, without its lists of led regions and links.
    pub report: StoreReport,
    /// The stored bytes of each quota scope, from the last heartbeat that included them.
    pub usage: Option<Arc<Usage>>,
    /// The store's settings, from the last heartbeat.
    pub settings: Option<Arc<skerry_proto::nodepb::Settings>>,
    /// The regions whose last report named this store as the leader, but which it no longer leads, and since when. They
    /// are derived from store heartbeats, because a leader does not report that it steps down.
    lost_leader_since: BTreeMap<RegionId, Moment>,
    /// The number of open region heartbeat streams from this store.
    open_streams: i32,
    /// Whether the store's last open stream has ended since its last heartbeat.
    has_closed_streams: bool,
}

/// The outcome of replicas recently added to a store. This is the only way to detect a store that sends heartbeats but
/// cannot receive snapshots, because its disk is full or hung or it expects another format.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaArrivals {
    /// MiB that have arrived since the store's last heartbeat, and are therefore missing from its reported disk usage.
    pub arrived_mib: u64,
    /// Consecutive replicas abandoned because their data never arrived.
    pub failures: u32,
    /// The time of the last failure.
    failed_at: Moment,
}

/// After this many consecutive failures, a store gets no replicas for a while.
const FAILURES_MAX: u32 = 2;

/// How long a failing store gets no replicas. Afterwards it gets one at a time until one succeeds.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1_800);

impl ReplicaArrivals {
    /// Whether the store should get no new replica, given `arriving` replicas in flight.
    pub fn is_backing_off(&self, now: Moment, arriving: u64) -> bool {
        self.failures >= FAILURES_MAX
            && (now.since(self.failed_at) < FAILURE_BACKOFF || arriving > 0)
    }
}

/// A store's configurable weights and limits. Durable.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct StoreTuning {
    /// The store's share of leaders, relative to stores of weight 1.
    pub leader_weight: f64,
    /// The store's share of replicas, relative to stores of weight 1.
    pub region_weight: f64,
    /// Replicas of typical size that may be added per minute; `None` uses the global limit.
    pub add_limit: Option<u32>,
    /// Replicas that may be removed per minute; `None` uses the global limit.
    pub remove_limit: Option<u32>,
}

impl Default for StoreTuning {
    fn default() -> StoreTuning {
        StoreTuning { leader_weight: 1.0, region_weight: 1.0, add_limit: None, remove_limit: None }
    }
}

/// The score at which a store counts as slow: 1 is healthy, 100 the worst, 0 unreported.
pub const SLOW_SCORE_MIN: u64 = 80;

/// A store heartbeat, as the scheduler received it.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// Sizes and counters.
    pub stats: StoreStats,
    /// When it arrived.
    pub at: Moment,
}

/// A store's state, named as in the HTTP API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// The store sends heartbeats.
    Up,
    /// The store has been silent for longer than a few heartbeats.
    #[default]
    Disconnected,
    /// The store has been silent for so long that its replicas should be replaced.
    Down,
    /// The store is being emptied.
    Offline,
    /// The store was emptied and permanently removed.
    Tombstone,
}

impl std::fmt::Display for Liveness {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, formatter)
    }
}

/// How long a store may go without a heartbeat before its [`Liveness`] changes.
#[derive(Clone, Copy, Debug)]
pub struct StoreTimeouts {
    /// The time after which a store counts as disconnected.
    pub disconnected: Duration,
    /// The time after which a store counts as down.
    pub down: Duration,
}

impl StoreTimeouts {
    /// The time after which a store counts as [silent](StoreRecord::is_silent). It is half the disconnect timeout, so a
    /// store stops getting leaders and replicas before it is shown as disconnected.
    pub fn silent(self) -> Duration {
        self.disconnected / 2
    }
}

impl StoreRecord {
    pub fn liveness(&self, now: Moment, timeouts: StoreTimeouts) -> Liveness {
        match self.store.state() {
            StoreState::Tombstone => return Liveness::Tombstone,
            StoreState::Offline => return Liveness::Offline,
            StoreState::Up => {}
        }

        match self.heartbeat_age(now) {
            silence if silence > timeouts.down => Liveness::Down,
            silence if silence > timeouts.disconnected => Liveness::Disconnected,
            // A store that is known only from disk may be long dead, so it is not up before its first heartbeat.
            _ if self.heartbeat.is_none() => Liveness::Disconnected,
            _ => Liveness::Up,
        }
    }

    pub fn id(&self) -> StoreId {
        StoreId::new(self.store.id)
    }

    /// Time since the last heartbeat (or since `known_since`), excluding pauses of the scheduler.
    pub fn heartbeat_age(&self, now: Moment) -> Duration {
        let last_seen = self.last_seen();
        let age = now.since(last_seen).saturating_sub(self.scheduler_pause);

        // Add the time that earlier leaders saw, or every failover would restart the wait for a dead store.
        let inherited_ms = match self.silent_since_ms {
            Some(since_ms) if self.heartbeat.is_none() => {
                last_seen.wall_ms.saturating_sub(since_ms)
            }
            _ => 0,
        };
        age + Duration::from_millis(inherited_ms)
    }

    /// Returns the time of the last heartbeat, or `known_since` if there was none.
    fn last_seen(&self) -> Moment {
        self.heartbeat.as_ref().map_or(self.known_since, |heartbeat| heartbeat.at)
    }

    /// The statistics in the last heartbeat, if there was one.
    pub fn stats(&self) -> Option<&StoreStats> {
        self.heartbeat.as_ref().map(|heartbeat| &heartbeat.stats)
    }

    /// The slow score from the last heartbeat, or 0 before the first. See [`SLOW_SCORE_MIN`].
    pub fn slow_score(&self) -> u64 {
        self.stats().map_or(0, |stats| stats.slow_score)
    }

    /// Whether the store has reported that it takes no new data.
    pub fn has_full_disk(&self) -> bool {
        self.stats().is_some_and(|stats| stats.disk_usage() >= metapb::DiskUsage::Full)
    }

    /// Whether the last heartbeat announced a shutdown.
    pub fn has_stopped(&self) -> bool {
        self.stats().is_some_and(|stats| stats.is_stopping)
    }

    /// Whether the store announced its shutdown so recently that its leaders' successors may not have reported yet.
    pub fn is_transferring_leaders(&self, now: Moment) -> bool {
        self.has_stopped() && self.heartbeat_age(now) <= ELECTION_GRACE_PERIOD
    }

    /// Whether the store seems unresponsive. It gets neither leaders nor replicas then.
    pub fn is_silent(&self, now: Moment, timeouts: StoreTimeouts) -> bool {
        self.has_stopped() || self.has_closed_streams || self.heartbeat_age(now) > timeouts.silent()
    }

    /// Returns the regions that this store stopped leading so long ago that a successor should have reported by now.
    pub fn lost_leaders(&self) -> impl Iterator<Item = RegionId> {
        let last_seen = self.last_seen();
        self.lost_leader_since
            .iter()
            .filter(move |(_, since)| last_seen.since(**since) > ELECTION_GRACE_PERIOD)
            .map(|(id, _)| *id)
    }

    /// Returns the id and the host, for messages: `8 on db2`.
    pub fn display_name(&self) -> String {
        let metapb::Store { id, address, .. } = &self.store;
        host_name(address).map_or_else(|| id.to_string(), |host| format!("{id} on {host}"))
    }

    /// The value of a label, if the store has that label.
    pub fn label(&self, key: &str) -> Option<&str> {
        let label = self.store.labels.iter().find(|label| label.key == key);
        label.map(|label| &label.value[..])
    }

    /// Whether the store has API version 2, in which all keys belong to keyspaces.
    pub fn has_keyspaces(&self) -> bool {
        self.label(skerry_proto::VERSION_LABEL) == Some("2")
    }

    /// Returns the store as clients see it, with the time of its last heartbeat in Unix nanoseconds.
    pub fn to_wire(&self) -> metapb::Store {
        let mut store = self.store.clone();
        if let Some(heartbeat) = &self.heartbeat {
            let nanoseconds = heartbeat.at.wall_ms.saturating_mul(1_000_000);
            store.last_heartbeat = i64::try_from(nanoseconds).unwrap_or(i64::MAX);
        }
        store
    }

    /// Whether the store was emptied and permanently removed.
    pub fn is_tombstone(&self) -> bool {
        self.store.state() == StoreState::Tombstone
    }
}

/// All stores, by id.
///
/// **Invariant.** Addresses are unique, except for tombstones and destroyed stores.
/// Checked by `invalid_stores_cannot_register`.
#[derive(Clone, Debug, Default)]
pub struct Stores {
    records: BTreeMap<StoreId, StoreRecord>,
    /// Stores that were permanently removed and are no longer listed.
    retired_ids: BTreeSet<StoreId>,
    links: LinkMonitor,
}

impl Stores {
    pub fn get(&self, id: StoreId) -> Option<&StoreRecord> {
        self.records.get(&id)
    }

    /// All stores, by id.
    pub fn iter(&self) -> impl Iterator<Item = &StoreRecord> {
        self.records.values()
    }

    /// Looks up a store that may send heartbeats: one that is registered and not a tombstone.
    pub fn registered(&self, id: StoreId) -> Result<&StoreRecord> {
        self.check_not_retired(id)?;
        let record = self.records.get(&id).ok_or(Error::UnknownStore(id.get()))?;
        if record.is_tombstone() {
            return Err(Error::StoreTombstone(id.get()));
        }
        Ok(record)
    }

    /// Validates a registration and returns the record to persist. The scheduler owns the store's state, so the state
    /// in the request is ignored.
    pub fn validate_registration(&self, mut store: metapb::Store) -> Result<metapb::Store> {
        if store.id == 0 {
            return Err(Error::InvalidValue("a store needs an id other than 0".to_string()));
        }
        if store.address.is_empty() {
            return Err(Error::InvalidValue(format!("store {} has no address", store.id)));
        }

        let existing = self.records.get(&StoreId::new(store.id));
        if existing.is_some_and(StoreRecord::is_tombstone) {
            return Err(Error::StoreTombstone(store.id));
        }
        self.check_version(&store)?;
        self.check_addresses(&store)?;

        match existing {
            Some(record) => {
                // Otherwise a restart of the store would undo its removal.
                store.state = record.store.state;
                store.node_state = record.store.node_state;
                store.physically_destroyed = record.store.physically_destroyed;
                store.last_heartbeat = record.store.last_heartbeat;
                merge_labels(&mut store.labels, &record.store.labels);
            }
            None => {
                store.state = StoreState::Up.into();
                store.node_state = NodeState::Serving.into();
                store.physically_destroyed = false;
                store.last_heartbeat = 0;
            }
        }
        Ok(store)
    }

    pub fn set_silent_since(&mut self, id: StoreId, since_ms: Option<u64>) {
        if let Some(record) = self.records.get_mut(&id) {
            record.silent_since_ms = since_ms;
        }
    }

    /// Adds or replaces a durable record. Returns whether more than its generation has changed. The generation is a
    /// counter that grows while the store's data directory is in use.
    pub fn install(&mut self, store: metapb::Store, now: Moment) -> bool {
        match self.records.get_mut(&StoreId::new(store.id)) {
            Some(record) => {
                if store.generation == 0 {
                    // An operator has accepted an old copy, which counts from the start again.
                    record.report.generation = 0;
                }

                // Align the generation first, so that the comparison ignores it.
                record.store.generation = store.generation;
                let has_changed = record.store != store;
                record.store = store;
                has_changed
            }
            None => {
                let record = StoreRecord { store, known_since: now, ..StoreRecord::default() };
                self.records.insert(record.id(), record);
                true
            }
        }
    }

    /// Applies weights and limits, if the store still exists.
    pub fn set_tuning(&mut self, id: StoreId, tuning: StoreTuning) {
        if let Some(record) = self.records.get_mut(&id) {
            record.tuning = tuning;
        }
    }

    /// Corrects the last heartbeat of a store that was empty then, and has been given a replica since. If no further
    /// heartbeat came, the uncorrected one would allow the store to become a tombstone.
    pub fn mark_non_empty(&mut self, id: StoreId) {
        if let Some(record) = self.records.get_mut(&id)
            && let Some(heartbeat) = &mut record.heartbeat
        {
            heartbeat.stats.region_count = heartbeat.stats.region_count.max(1);
        }
    }

    /// Removes a store's record.
    pub fn remove(&mut self, id: StoreId) {
        self.records.remove(&id);
    }

    /// Refuses this id from now on.
    pub fn retire_id(&mut self, id: StoreId) {
        self.retired_ids.insert(id);
    }

    /// Returns an error for a store that was permanently removed and is no longer listed.
    pub fn check_not_retired(&self, id: StoreId) -> Result<()> {
        if self.retired_ids.contains(&id) { Err(Error::StoreTombstone(id.get())) } else { Ok(()) }
    }

    /// Raises a store's resolved timestamp. Lower values, which a store reports while a replica is new, are ignored.
    pub fn record_resolved_ts(&mut self, id: StoreId, ts: u64) -> Result<()> {
        self.registered(id)?;
        self.records.entry(id).and_modify(|record| record.resolved_ts = record.resolved_ts.max(ts));
        Ok(())
    }

    /// Records a heartbeat and returns the store. `leaders` are the regions that it is believed to lead.
    pub fn record_heartbeat(
        &mut self,
        mut stats: StoreStats,
        leaders: impl Iterator<Item = RegionId>,
        at: Moment,
    ) -> Result<&StoreRecord> {
        let id = StoreId::new(stats.store_id);
        self.registered(id)?;
        let record = self.records.get_mut(&id).expect("a registered store has a record");

        if let Some(mut report) = stats.report.take() {
            let led: BTreeSet<_> = std::mem::take(&mut report.led_regions).into_iter().collect();
            let no_longer_led = leaders.filter(|id| !led.contains(&id.get()));
            // Keep the time of the first such heartbeat: only a lasting absence means that no successor was elected.
            record.lost_leader_since = no_longer_led
                .map(|id| (id, *record.lost_leader_since.get(&id).unwrap_or(&at)))
                .collect();
            self.links.record(id.get(), std::mem::take(&mut report.links), at);
            record.report = report;
        }

        if record.stats().is_none_or(|previous| previous.start_time != stats.start_time) {
            record.running_since = at;
        }

        // Move these out of the statistics, which any client can read.
        record.usage = stats.usage.take().map(Arc::new).or(record.usage.take());
        record.settings = stats.settings.take().map(Arc::new);
        record.heartbeat = Some(Heartbeat { stats, at });
        record.has_closed_streams = false;
        record.scheduler_pause = Duration::ZERO;
        record.arrivals.arrived_mib = 0;
        Ok(record)
    }

    pub fn links(&self) -> &LinkMonitor {
        &self.links
    }

    pub fn links_mut(&mut self) -> &mut LinkMonitor {
        &mut self.links
    }

    /// Judges the links between the stores. A store that is dead, or whose disk hangs, falls silent without any fault
    /// of the network.
    pub fn update_links(&mut self, now: Moment, timeouts: StoreTimeouts) {
        let record = |id: u64| self.records.get(&StoreId::new(id));
        let is_working = |record: &StoreRecord| {
            !record.is_silent(now, timeouts) && record.slow_score() < SLOW_SCORE_MIN
        };
        let site = |id: u64| record(id).and_then(|record| record.label(GEOGRAPHIC_LABEL));

        self.links.update(
            |id| record(id).is_some_and(is_working),
            |[one, other]| site(one) != site(other),
            now,
        );
    }

    /// Records that a store has opened (`change` is 1) or closed (-1) a stream of region heartbeats.
    pub fn adjust_stream_count(&mut self, id: StoreId, change: i32) {
        if let Some(record) = self.records.get_mut(&id) {
            record.open_streams += change;
            record.has_closed_streams = record.open_streams <= 0;
        }
    }

    /// Excludes a pause of the scheduler from every store's silence.
    pub fn discount_pause(&mut self, pause: Duration) {
        for record in self.records.values_mut() {
            record.scheduler_pause += pause;
        }
    }

    /// Records that a replica on this store received its data.
    pub fn record_replica_arrival(&mut self, id: StoreId, size_mib: u64) {
        if let Some(record) = self.records.get_mut(&id) {
            record.arrivals.arrived_mib += size_mib;
            record.arrivals.failures = 0;
        }
    }

    /// Records that a replica on this store was abandoned because its data never arrived.
    pub fn record_replica_failure(&mut self, id: StoreId, now: Moment) {
        if let Some(record) = self.records.get_mut(&id) {
            record.arrivals.failures += 1;
            record.arrivals.failed_at = now;
        }
    }

    /// Whether more than half of the stores have sent a heartbeat since this process began.
    pub fn most_have_reported(&self) -> bool {
        let reported =
            self.without_tombstones().filter(|record| record.heartbeat.is_some()).count();
        reported > self.without_tombstones().count() / 2
    }

    /// The lowest version among the stores that are not tombstones.
    pub fn cluster_version(&self) -> Option<Version> {
        self.without_tombstones().filter_map(|record| Version::parse(&record.store.version)).min()
    }

    pub fn without_tombstones(&self) -> impl Iterator<Item = &StoreRecord> {
        self.records.values().filter(|record| !record.is_tombstone())
    }

    /// Checks that a store is newer than the cluster, or has the same major and minor version.
    fn check_version(&self, store: &metapb::Store) -> Result<()> {
        let cluster = self.cluster_version();
        let is_compatible = match (Version::parse(&store.version), cluster) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(version), Some(cluster)) => {
                version > cluster
                    || (version.major, version.minor) == (cluster.major, cluster.minor)
            }
        };
        if is_compatible {
            return Ok(());
        }

        Err(Error::IncompatibleVersion {
            store: store.id,
            version: store.version.clone(),
            cluster: cluster.map_or("(none yet)".to_string(), |version| version.to_string()),
        })
    }

    /// Checks that no other store uses either of this store's addresses.
    fn check_addresses(&self, store: &metapb::Store) -> Result<()> {
        // A removed or destroyed store no longer listens on its address.
        for other in self.without_tombstones() {
            if other.store.id == store.id || other.store.physically_destroyed {
                continue;
            }

            let addresses_in_use = [&other.store.address, &other.store.peer_address];
            for address in [&store.address, &store.peer_address] {
                if !address.is_empty() && addresses_in_use.contains(&address) {
                    return Err(Error::AddressInUse {
                        store: other.store.id,
                        address: address.clone(),
                    });
                }
            }
        }
        Ok(())
    }
}

/// Returns an error message if a label has an empty key or a forbidden character.
pub fn label_problem(key: &str, value: &str) -> Option<String> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_./$".contains(letter);
    if !key.is_empty() && key.chars().chain(value.chars()).all(is_allowed) {
        return None;
    }
    Some(format!("{key:?}={value:?} is not a valid label: use letters, digits and -_./$"))
}

/// Whether only the store itself may set this label. One such label, the API version, decides which stores may join.
pub fn is_reserved_label(key: &str) -> bool {
    key.starts_with("skerry.")
}

/// Adds the `stored` labels whose keys are missing from `labels`. This keeps the labels that an operator has set
/// through the scheduler: a store that restarts sends only those of its own configuration, which take precedence.
pub(crate) fn merge_labels(labels: &mut Vec<metapb::StoreLabel>, stored: &[metapb::StoreLabel]) {
    for label in stored.iter().filter(|label| !is_reserved_label(&label.key)) {
        if !labels.iter().any(|existing| existing.key == label.key) {
            labels.push(label.clone());
        }
    }
}

/// The semantic version of a store. Versions are ordered by their numbers; a pre-release counts as its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    /// Parses `8.5.5`, `v8.5.5` or `8.5.5-rc.1`, and returns `None` for any other form. The empty string is 1.0.0,
    /// because a store that reports no version is taken to be the oldest.
    pub fn parse(text: &str) -> Option<Version> {
        if text.is_empty() {
            return Some(Version { major: 1, minor: 0, patch: 0 });
        }

        let text = text.strip_prefix('v').unwrap_or(text);
        let numbers = text.split_once(['-', '+']).map_or(text, |(numbers, _)| numbers);
        let mut parts = numbers.split('.').map(|part| part.parse::<u32>().ok());
        let major = parts.next()??;
        let minor = parts.next()??;
        let patch = parts.next()??;
        parts.next().is_none().then_some(Version { major, minor, patch })
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_read_like_those_of_real_stores() {
        let read = |text| Version::parse(text).map(|version| version.to_string());
        assert_eq!(read("v8.5.5").as_deref(), Some("8.5.5"));
        assert_eq!(read("8.5.5-rc.1").as_deref(), Some("8.5.5"));
        assert_eq!(read("6.0.0+build").as_deref(), Some("6.0.0"));
        assert_eq!(read("").as_deref(), Some("1.0.0"));
        for nonsense in ["8", "8.5", "8.5.5.5", "eight", "8.5.x", "-", "v"] {
            assert_eq!(read(nonsense), None, "{nonsense}");
        }
        assert!(Version::parse("8.10.0") > Version::parse("8.9.9"));
    }

    #[test]
    fn store_liveness_follows_the_age_of_its_last_heartbeat() {
        let timeouts = StoreTimeouts {
            disconnected: Duration::from_secs(20),
            down: Duration::from_secs(1_800),
        };
        let at = |seconds| Moment { monotonic: Duration::from_secs(seconds), wall_ms: 0 };
        let mut stores = Stores::default();
        let store = metapb::Store { id: 1, ..metapb::Store::default() };
        stores.install(store.clone(), at(90));

        let liveness = |stores: &Stores, seconds| {
            stores.get(StoreId::new(1)).expect("installed").liveness(at(seconds), timeouts)
        };

        assert_eq!(liveness(&stores, 90), Liveness::Disconnected);
        assert_eq!(liveness(&stores, 1_890), Liveness::Disconnected);
        assert_eq!(liveness(&stores, 1_891), Liveness::Down);

        let stats = StoreStats { store_id: 1, ..StoreStats::default() };
        stores.record_heartbeat(stats, std::iter::empty(), at(100)).expect("known");
        assert_eq!(liveness(&stores, 120), Liveness::Up);
        assert_eq!(liveness(&stores, 121), Liveness::Disconnected);
        assert_eq!(liveness(&stores, 1_901), Liveness::Down);

        // Registering again, as after a store restart, keeps the last heartbeat.
        stores.install(store, at(2_000));
        assert_eq!(liveness(&stores, 120), Liveness::Up);
    }

    #[test]
    fn a_registration_does_not_change_whether_a_store_is_destroyed() {
        let mut stores = Stores::default();
        let store = metapb::Store { id: 1, address: "a:1".to_string(), ..metapb::Store::default() };
        let destroyed = metapb::Store { physically_destroyed: true, ..store.clone() };
        stores.install(destroyed.clone(), Moment::default());
        assert!(stores.validate_registration(store).expect("admitted").physically_destroyed);
        assert!(
            !Stores::default()
                .validate_registration(destroyed)
                .expect("admitted")
                .physically_destroyed
        );
    }
}
