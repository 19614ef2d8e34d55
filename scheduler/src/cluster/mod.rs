//! The scheduler's state machine, which owns all state except timestamps. It takes events with their time, and returns
//! responses and changes to persist. It uses no disk, clock, task or socket.
//!
//! # How
//!
//! ```text
//!              event, Moment               Decision { response, changes }
//!   server ───────────────────────► Cluster ─────────────────────────────► server
//!             install(changes) ▲                                             │
//!                              └────────── changes are on disk ◄─────────────┘
//! ```
//!
//! 1. Each event is one method. Queries take `&self`.
//! 2. *Heartbeats* ([`Cluster::store_heartbeat`], [`Cluster::region_heartbeat`], [`Cluster::report_split`]) update the
//!    state immediately. [`Cluster::take_region_changes`] returns the changed regions, to be written shortly after.
//! 3. *Decisions* ([`Cluster::bootstrap`], [`Cluster::put_store`], [`Cluster::put_meta`],
//!    [`Cluster::allocate_ids`], [`Cluster::ask_split`], [`Cluster::next_step`], [`Cluster::tick`], and those in
//!    [`gc`], [`control`], [`scatter`] and [`store_lifecycle`]) do not change durable state themselves (they take
//!    ids and start operators, but losing those is harmless). The caller persists `changes`, passes them to
//!    [`Cluster::install`], and only then responds. Each decision must be installed before the next is made.
//! 4. Each [`Change`] writes or deletes a *row* on disk. After a restart, [`Cluster::restore`] installs all rows.
//!
//! # A cluster of API version 2
//!
//! Bootstrap creates one region over all keys, whatever the API version. The first store splits it at the
//! boundaries that its version needs. The scheduler compares boundaries and never decodes them.
//!
//! **Invariants.**
//!
//! 1. A decision is on disk before its response is sent, so it survives a crash.
//!    Checked by `nothing_is_told_or_seen_before_a_loss_of_power_would_leave_it`.
//! 2. Before bootstrap there are no stores or regions, and queries about them fail. Checked by `bootstrap`.
//! 3. A region has a leader only if a heartbeat has named one since the process started, for it or for the region that
//!    it was split from. Until then, clients get no leader, or in a group the last one that was saved ([`failover`]).
//!    Checked by `replicas_restart`.
//!
//! [`steps`] turns the plans of [`crate::schedule::checkers`] and [`crate::schedule::balance`] into instructions for
//! leaders; [`explain`] gives the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use skerry_proto::etcd::TenantId;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::{self, NodeState, Region};
use skerry_proto::pdpb::{RegionHeartbeatRequest, SplitId, StoreStats};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, PeerId, RegionId, StoreId};
use skerry_raftstore::engine::format;

use self::etcd_keys::EtcdKeys;
use self::placement::{patrol, scatter};
use crate::config::effective::LayeredSettings;
use crate::config::{REPLICAS_LIMIT, SchedulerConfig};
use crate::gc::{GcCoordinator, GcSchedule};
use crate::persist::Change;
use crate::schedule::balance::Balancers;
use crate::schedule::budget::WorkBudget;
use crate::schedule::operator::OperatorController;
use crate::schedule::operator::limits::StoreLimits;
use crate::schedule::repair_queue::RepairQueue;
use crate::schedule::rules::Rules;
use crate::state::etcd_tenants::EtcdTenants;
use crate::state::events::EventLog;
use crate::state::ids::{ID_MAX, IdAllocator};
use crate::state::keyspace::{Keyspaces, default_keyspace};
use crate::state::member_list::MemberList;
use crate::state::moment::Moment;
use crate::state::records::{Record, Records};
use crate::state::region_tree::{RegionRecord, RegionTree, RouteTable, StoreTotals};
use crate::state::stores::{Liveness, StoreRecord, StoreTimeouts, Stores};
use crate::{Error, Result};

pub mod alarms;
pub mod backups;
pub mod corruption;
pub(crate) mod etcd_compat;
pub(crate) mod etcd_keys;
pub mod etcd_tenants;
pub(crate) mod gc;
pub(crate) mod keyspaces;
pub(crate) mod limits;
pub mod overrides;
pub mod ownership;
pub mod placement;
pub mod quotas;
pub(crate) mod range_deletions;
pub mod restarts;
pub mod saved_time;
pub(crate) mod stale_copy;
pub(crate) mod upgrade;
pub(crate) mod watches;

pub use self::keyspaces::KeyspaceSource;
pub use self::placement::patrol::StuckRepairs;
pub use self::placement::steps::Instruction;

/// A gap between events must exceed this many ticks to count as a pause of the process. A gap of one tick is normal.
const PAUSE_TICKS_MIN: u32 = 2;

/// The most ids one request may take: plenty for a split or bootstrap, far too few to exhaust the sequence.
pub const IDS_PER_REQUEST_MAX: u64 = 1 << 20;

/// The result of an event: a response that may be sent once the changes, if any, are durable and installed.
#[derive(Debug, PartialEq)]
#[must_use]
pub struct Decision<T> {
    pub response: T,
    /// The rows to write, in one batch, before the response is sent.
    pub changes: Vec<Change>,
}

impl Decision<()> {
    /// Returns a decision that only writes `record`.
    pub(crate) fn from_record(record: Record) -> Decision<()> {
        Decision { response: (), changes: vec![Change::Record(record)] }
    }
}

/// The result of a store heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreHeartbeatReply {
    /// The lowest version among the stores.
    pub cluster_version: String,
    /// Whether the store is serving or being removed.
    pub state: NodeState,
    /// The data format that the cluster uses.
    pub format: u32,
    /// Whether the store was not up before. Regions may have been waiting for it.
    pub has_come_up: bool,
}

/// The state of the cluster as the scheduler sees it: stores, regions, operators, settings and safe points.
#[derive(Debug)]
pub struct Cluster {
    id: ClusterId,
    /// The replica count to record at bootstrap.
    replicas_max: u32,
    /// How long a store may go without a heartbeat before it counts as disconnected.
    disconnect_timeout: Duration,
    /// The cluster id and replica count. `None` until bootstrap.
    meta: Option<metapb::Cluster>,
    /// The data format in use ([`upgrade`]).
    format: u32,
    /// Settings that can be changed at runtime.
    schedule_settings: LayeredSettings,
    rules: Rules,
    ids: IdAllocator,
    stores: Stores,
    regions: RegionTree,
    operators: OperatorController,
    /// Repairs that wait for their turn.
    repair_queue: RepairQueue,
    store_limits: StoreLimits,
    balancers: Balancers,
    /// When this process started.
    started_at: Moment,
    /// The time of the last heartbeat or tick.
    last_event_at: Moment,
    /// The longest gap between events that does not count as a pause of this process.
    pause_threshold: Duration,
    /// Whether enough regions and stores have reported for stores to be compared.
    is_prepared: bool,
    patrol: patrol::Patrol,
    budget: WorkBudget,
    /// The region count of each offline store when it was first seen offline.
    drain_start_counts: BTreeMap<StoreId, usize>,
    /// Manually added learners, until they are promoted or removed. The next tick persists any change.
    manual_learners: BTreeMap<RegionId, BTreeSet<StoreId>>,
    /// Recent scatter groups. Not persisted.
    scatter_groups: scatter::ScatterGroups,
    /// Regions whose row on disk is out of date.
    dirty_regions: BTreeSet<RegionId>,
    /// The oracle's limit ([`crate::tso`]), in Unix milliseconds. All timestamps are below it. It is 0 in a new
    /// cluster.
    timestamp_limit_ms: u64,
    /// The timestamp limit that is sent to stores, if one has been saved. See [`stale_copy`].
    watermark_ms: Option<u64>,
    /// The highest timestamp limit that an earlier leader can have sent to stores.
    inherited_watermark_ms: u64,
    /// The start and end of the last period in which timestamps were ahead of the clock ([`saved_time`]).
    timestamp_lead: Option<[u64; 2]>,
    gc: GcCoordinator,
    gc_schedule: GcSchedule,
    /// The recorded range deletions, by timestamp.
    range_deletions: BTreeMap<u64, RangeDeletion>,
    keyspaces: Keyspaces,
    etcd_keys: EtcdKeys,
    records: Records,
    /// The timeline that this leader has begun ([`ownership`]). Not persisted.
    own_timeline: Option<u64>,
    etcd_tenants: EtcdTenants,
    /// Empty for a scheduler that has always been the only one.
    member_list: MemberList,
    /// Stores that have recently reported corrupted replicas. Not persisted.
    corruptions: BTreeMap<StoreId, corruption::CorruptionReport>,
}

impl Cluster {
    /// Rebuilds the cluster from persisted rows. If regions overlap, the higher version wins.
    pub fn restore(
        id: ClusterId,
        config: &SchedulerConfig,
        rows: Vec<Change>,
        now: Moment,
    ) -> Cluster {
        assert_ne!(id.get(), 0, "cluster id 0 is reserved for requests that name no cluster");

        let mut cluster = Cluster {
            id,
            replicas_max: config.replicas_max,
            disconnect_timeout: config.store_timeouts().disconnected,
            meta: None,
            format: format::UNMARKED,
            schedule_settings: LayeredSettings::new(config.settings()),
            rules: Rules::default(),
            ids: IdAllocator::new(config.id_batch),
            stores: Stores::default(),
            regions: RegionTree::default(),
            operators: OperatorController::default(),
            repair_queue: RepairQueue::default(),
            store_limits: StoreLimits::default(),
            balancers: Balancers::new(id.get()),
            started_at: now,
            last_event_at: now,
            pause_threshold: config
                .store_timeouts()
                .silent()
                .max(PAUSE_TICKS_MIN * Duration::from_millis(config.schedule_interval_ms)),
            is_prepared: false,
            patrol: patrol::Patrol::default(),
            budget: WorkBudget::default(),
            drain_start_counts: BTreeMap::new(),
            manual_learners: BTreeMap::new(),
            scatter_groups: scatter::ScatterGroups::default(),
            dirty_regions: BTreeSet::new(),
            timestamp_limit_ms: 0,
            watermark_ms: None,
            inherited_watermark_ms: 0,
            timestamp_lead: None,
            gc: GcCoordinator::new(now),
            gc_schedule: config.gc_schedule(),
            range_deletions: BTreeMap::new(),
            keyspaces: Keyspaces::default(),
            etcd_keys: EtcdKeys::default(),
            records: Records::default(),
            own_timeline: None,
            etcd_tenants: EtcdTenants::default(),
            member_list: MemberList::default(),
            corruptions: BTreeMap::new(),
        };
        cluster.install(rows, now);

        // The previous process may have issued any id up to the bound.
        cluster.ids.skip_to_bound();
        cluster.load_manual_learners();
        cluster.inherited_watermark_ms = cluster.watermark().timestamp_limit_ms;
        cluster
    }

    /// Replaces all regions, and returns the previous ones. This lets a large tree be built or freed without a lock.
    pub(crate) fn replace_regions(&mut self, regions: RegionTree) -> RegionTree {
        self.regions.replace(regions)
    }

    /// Returns a table in which regions can be looked up without access to the cluster.
    pub(crate) fn routes(&self) -> Arc<RwLock<RouteTable>> {
        Arc::clone(self.regions.routes())
    }

    /// Adds saved regions that a lookup needs before all of them are loaded.
    pub(crate) fn preload_regions(&mut self, records: Vec<RegionRecord>) {
        for record in records {
            // Fails only if a newer record exists, which should win.
            let _ = self.regions.accept(record);
        }
    }

    /// Applies changes that have been persisted.
    pub fn install(&mut self, changes: Vec<Change>, now: Moment) {
        for change in changes {
            self.install_change(change, now);
        }
        self.sync_default_rule();
    }

    fn install_change(&mut self, change: Change, now: Moment) {
        match change {
            Change::ClusterId(id) => assert_eq!(id, self.id, "rows of another cluster"),
            Change::Cluster(meta) => {
                self.meta = Some(meta);
                self.patrol.speed_up();
            }
            Change::Format(format) => {
                self.format = format;
                self.patrol.speed_up();
            }
            Change::Store(store) => {
                if self.stores.install(store, now) {
                    self.patrol.speed_up();
                }
            }
            Change::StoreRemoved(id) => self.stores.remove(id),
            Change::StoreIdRetired(id) => self.stores.retire_id(id),
            Change::Tuning(id, tuning) => {
                self.stores.set_tuning(id, tuning);
                self.patrol.speed_up();
            }
            Change::TuningRemoved(_) => {}
            Change::Settings(settings) => self.schedule_settings.install(settings),
            Change::Balancers(specs) => self.balancers.install(specs),
            Change::Rules(config) => {
                self.rules = Rules::new(config).expect("checked when it was edited or read");
                self.patrol.speed_up();
            }
            Change::Region(region) => {
                // Fails only if a newer record exists, which should win.
                let _ = self.regions.accept(RegionRecord::from_disk(region, now));
            }
            Change::RegionRemoved(id) => self.regions.remove(id),
            Change::RegionStart(..) => {}
            Change::IdBound(bound) => self.ids.on_bound_saved(bound),
            Change::TimestampLimit(limit_ms) => self.timestamp_limit_ms = limit_ms,
            Change::TimestampLead(period) => self.timestamp_lead = Some(period),
            Change::Watermark(limit_ms) => self.watermark_ms = Some(limit_ms),
            Change::GcSafePoint(gc) => self.gc.safe_points.install_gc(gc),
            Change::TxnSafePoint(txn) => self.gc.safe_points.install_txn(txn),
            Change::KeyspaceSafePoints(id, points) => {
                self.gc.safe_points.install_keyspace(id, points)
            }
            Change::Barrier(name, barrier) => {
                self.gc.safe_points.install_barrier(name, barrier);
            }
            Change::BarrierRemoved(name) => self.gc.safe_points.remove_barrier(&name),
            Change::RangeDeletion(deletion) => {
                self.range_deletions.insert(deletion.ts, deletion);
            }
            Change::RangeDeletionRemoved(ts) => {
                self.range_deletions.remove(&ts);
            }
            Change::Keyspace(keyspace) => self.keyspaces.install(keyspace),
            Change::Record(record) => self.records.install(record),
            Change::EtcdKey(pair) => self.etcd_keys.install(pair),
            Change::EtcdKeyRemoved(key) => self.etcd_keys.remove(&key),
            Change::EtcdRevision(revision) => self.etcd_keys.install_revision(revision),
            Change::EtcdTenant(tenant) => {
                self.etcd_tenants.install(TenantId(tenant.id), Some(tenant))
            }
            Change::EtcdTenantRemoved(id) => self.etcd_tenants.install(id, None),
            Change::EtcdTenantIdMax(id) => self.etcd_tenants.id_max = id,
            Change::MemberList(member_list) => self.member_list = member_list,
            Change::LastLeader(id, store) => self.regions.set_last_leader(id, store),
            Change::SilentSince(id, since_ms) => self.stores.set_silent_since(id, since_ms),
            Change::TemporarySettings(settings) => self.install_temporary_settings(settings, now),
        }
    }

    // ---- The cluster as a whole ---------------------------------------------------------------------

    /// Returns the cluster id, which every request must carry.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// When this process started.
    pub fn started_at(&self) -> Moment {
        self.started_at
    }

    pub(crate) fn event_log(&self) -> &EventLog {
        &self.records.events
    }

    /// Returns the times without a heartbeat after which a store counts as disconnected and as down.
    pub fn store_timeouts(&self) -> StoreTimeouts {
        let down = Duration::from_millis(self.schedule_settings.current().max_store_down_time_ms);
        StoreTimeouts {
            disconnected: self.disconnect_timeout,
            down: down.max(self.disconnect_timeout),
        }
    }

    /// Detects pauses of the scheduler itself. Ticks call this many times a second, so a long gap means that the
    /// process or its virtual machine was suspended. Such a gap does not count as silence of the stores.
    pub fn detect_pause(&mut self, now: Moment) {
        let pause = now.since(self.last_event_at);
        if pause > self.pause_threshold {
            self.stores.discount_pause(pause);
        }
        if !pause.is_zero() {
            self.last_event_at = now;
        }
    }

    /// Whether there is a first region.
    pub fn is_bootstrapped(&self) -> bool {
        self.meta.is_some()
    }

    /// Fails if the cluster has not been bootstrapped.
    pub(crate) fn check_bootstrapped(&self) -> Result<()> {
        if self.is_bootstrapped() { Ok(()) } else { Err(Error::NotBootstrapped) }
    }

    /// Returns the cluster id and replica count. Fails before bootstrap.
    pub fn meta(&self) -> Result<metapb::Cluster> {
        self.meta.ok_or(Error::NotBootstrapped)
    }

    /// Registers the first store and region. If several stores try, the first wins.
    pub fn bootstrap(
        &self,
        store: Option<metapb::Store>,
        region: Option<Region>,
        now: Moment,
    ) -> Result<Decision<()>> {
        if self.is_bootstrapped() {
            return Err(Error::AlreadyBootstrapped);
        }

        let store = store.ok_or_else(|| invalid("bootstrap without a store"))?;
        let region = region.ok_or_else(|| invalid("bootstrap without a region"))?;
        self.check_store_limits(&store)?;
        let store = self.stores.validate_registration(store)?;

        check_region(&region)?;
        if region.bounds() != KeyBounds::ALL {
            return Err(invalid(format!(
                "the first region must cover all keys, not {}",
                region.bounds()
            )));
        }
        let [peer] = region.peers[..] else {
            return Err(invalid(format!("the first region must have one peer: {region}")));
        };
        if peer.store_id != store.id {
            return Err(invalid(format!(
                "the first region is not on store {}: {region}",
                store.id
            )));
        }

        let meta = metapb::Cluster { id: self.id.get(), max_peer_count: self.replicas_max };
        self.check_format(&store)?;
        let first_format = upgrade::first_format(&store);
        let changes = vec![
            Change::Cluster(meta),
            Change::Store(store),
            Change::Region(region),
            Change::Keyspace(default_keyspace(now.wall_ms)),
            Change::Format(first_format),
        ];
        Ok(Decision { response: (), changes })
    }

    /// Replaces the cluster metadata. Only the replica count may change.
    pub fn put_meta(&self, meta: Option<metapb::Cluster>) -> Result<Decision<()>> {
        let current = self.meta()?;
        let meta = meta.ok_or_else(|| invalid("the request has no cluster settings"))?;
        if meta.id != current.id {
            return Err(invalid(format!("the settings belong to another cluster, {}", meta.id)));
        }

        let count = meta.max_peer_count;
        if !(1..=REPLICAS_LIMIT).contains(&count) {
            let reason = format!("max-replicas is {count}; it must be from 1 to {REPLICAS_LIMIT}");
            return Err(invalid(reason));
        }

        let changes = if meta == current { vec![] } else { vec![Change::Cluster(meta)] };
        Ok(Decision { response: (), changes })
    }

    // ---- Ids ----------------------------------------------------------------------------------------

    /// Takes `count` consecutive ids (at least one) and returns the largest.
    pub fn allocate_ids(&mut self, count: u64) -> Result<Decision<u64>> {
        if count > IDS_PER_REQUEST_MAX {
            return Err(invalid(format!(
                "cannot allocate {count} ids at once; the limit is {IDS_PER_REQUEST_MAX}"
            )));
        }
        if self.ids.bound() > ID_MAX {
            return Err(invalid("all ids are in use"));
        }

        let allocation = self.ids.allocate(count.max(1));
        let changes = allocation.bound.map(Change::IdBound).into_iter().collect();
        Ok(Decision { response: allocation.last, changes })
    }

    /// Allocates ids for the new regions and peers of a split of `region` at `count` keys.
    pub fn ask_split(
        &mut self,
        region: Option<Region>,
        count: u32,
    ) -> Result<Decision<Vec<SplitId>>> {
        self.check_bootstrapped()?;
        let region = region.ok_or_else(|| invalid("no region to split"))?;
        check_region(&region)?;
        let record = self.regions.get(region.region_id()).ok_or(Error::UnknownRegion(region.id))?;
        if region.epoch().is_stale(&record.region.epoch()) {
            return Err(Error::StaleRegion(format!("{region} is older than {}", record.region)));
        }
        if count == 0 {
            return Err(invalid("a split needs at least one split key"));
        }

        // Each new region needs an id of its own, and one for each peer.
        let ids_per_region = 1 + region.peers.len() as u64;
        let id_count = ids_per_region * u64::from(count);
        let Decision { response: last_id, changes } = self.allocate_ids(id_count)?;

        let mut next_id = last_id + 1 - id_count;
        let mut ids = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let new_peer_ids = (next_id + 1..next_id + ids_per_region).collect();
            ids.push(SplitId { new_region_id: next_id, new_peer_ids });
            next_id += ids_per_region;
        }
        Ok(Decision { response: ids, changes })
    }

    // ---- Stores -------------------------------------------------------------------------------------

    /// Registers a store, when it starts or its metadata changes.
    pub fn put_store(&self, store: Option<metapb::Store>, now: Moment) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        let store = store.ok_or_else(|| invalid("no store"))?;
        self.stores.check_not_retired(StoreId::new(store.id))?;
        self.check_store_limits(&store)?;
        self.check_format(&store)?;
        self.check_generation(&store)?;

        // This must precede `validate_registration`, which would reject the address as in use.
        if let Some(changes) = self.take_over_address(&store, now)? {
            return Ok(Decision { response: (), changes });
        }
        let store = self.stores.validate_registration(store)?;
        if let Some(changes) = self.inherit_store_settings(&store) {
            return Ok(Decision { response: (), changes });
        }

        let existing = self.stores.get(StoreId::new(store.id));
        let is_unchanged = existing.is_some_and(|record| record.store == store);
        let mut changes = self.record_rolled_back_store(&store)?;
        if !is_unchanged {
            changes.push(Change::Store(store));
        }
        Ok(Decision { response: (), changes })
    }

    /// Looks up a store, including tombstones.
    pub fn store(&self, id: StoreId) -> Result<&StoreRecord> {
        self.check_bootstrapped()?;
        self.stores.get(id).ok_or(Error::NoSuchStore(id.get()))
    }

    /// All stores, by id.
    pub fn stores(&self) -> Result<impl Iterator<Item = &StoreRecord>> {
        self.check_bootstrapped()?;
        Ok(self.stores.iter())
    }

    /// Records a store's statistics, and returns the cluster state that the store needs.
    pub fn store_heartbeat(
        &mut self,
        stats: StoreStats,
        now: Moment,
    ) -> Result<StoreHeartbeatReply> {
        self.check_bootstrapped()?;
        self.detect_pause(now);

        let id = StoreId::new(stats.store_id);
        let timeouts = self.store_timeouts();
        let previous_liveness = self.stores.registered(id)?.liveness(now, timeouts);
        let record = self.stores.record_heartbeat(
            stats,
            self.regions.store_totals(id).leaders.iter(),
            now,
        )?;

        let is_up = record.liveness(now, timeouts) == Liveness::Up;
        let state = record.store.node_state();
        let has_come_up = is_up && previous_liveness != Liveness::Up;
        if has_come_up {
            // Repairs may have been waiting for this store.
            self.patrol.speed_up();
        }
        self.update_prepared(now);
        self.update_links(now);

        Ok(StoreHeartbeatReply {
            cluster_version: self.version()?,
            state,
            format: self.format,
            has_come_up,
        })
    }

    /// Counts a store's stream of region heartbeats as it opens (1) or ends (-1).
    pub fn adjust_stream_count(&mut self, store: StoreId, change: i32) {
        self.stores.adjust_stream_count(store, change);
    }

    /// The lowest version among the stores; empty if there is none.
    pub fn version(&self) -> Result<String> {
        self.check_bootstrapped()?;
        let version = self.stores.cluster_version();
        Ok(version.map(|version| version.to_string()).unwrap_or_default())
    }

    // ---- Regions ------------------------------------------------------------------------------------

    /// Records a leader's report. [`Cluster::next_step`] computes the response.
    pub fn region_heartbeat(&mut self, report: RegionHeartbeatRequest, now: Moment) -> Result<()> {
        self.check_bootstrapped()?;
        self.detect_pause(now);

        let region =
            report.region.as_ref().ok_or_else(|| invalid("a heartbeat without a region"))?;
        check_region(region)?;
        let leader = report.leader.ok_or_else(|| invalid("a heartbeat without a leader"))?;
        let leader_store = region.peer_by_id(PeerId::new(leader.id)).map(|peer| peer.store());
        if leader_store != Some(leader.store()) {
            return Err(invalid(format!("leader {leader} is not a peer of {region}")));
        }
        // Reject the heartbeat of an unknown or removed store.
        self.stores.registered(leader.store())?;

        let id = region.region_id();
        let previous = self.regions.get(region.region_id()).cloned();
        self.accept_region(RegionRecord::from_heartbeat(report, previous.as_deref(), now), now)?;
        self.update_prepared(now);
        let record = self.regions.get(id).expect("the region was just accepted").clone();
        if let Some(previous) = previous {
            self.record_arrivals(&previous, &record);
        }

        // Only an accepted report may advance an operator: a stale one would look like a foreign change of peers.
        self.operators.on_heartbeat(&record, now);
        self.prune_manual_learners(&record);
        Ok(())
    }

    /// Credits stores with the replicas that received their data between two reports of a region.
    fn record_arrivals(&mut self, before: &RegionRecord, after: &RegionRecord) {
        if before.pending_peers.is_empty() && before.region.peers == after.region.peers {
            return;
        }

        for peer in &after.region.peers {
            let is_new = before.region.peer_by_id(peer.peer_id()).is_none();
            let lacked_data =
                is_new || before.pending_peers.iter().any(|pending| pending.id == peer.id);
            if lacked_data && after.is_peer_healthy(peer) {
                self.stores.record_replica_arrival(peer.store(), after.weight());
            }
        }
    }

    /// Records a split into `regions`, given left to right. The region that keeps the old id keeps its leader. The
    /// others are assumed to be led from the same store until they report, because that store campaigns first: a client
    /// without a leader waits, while one with the wrong leader is redirected. Regions with a newer record are skipped.
    pub fn report_split(&mut self, regions: Vec<Region>, now: Moment) -> Result<()> {
        self.check_bootstrapped()?;
        for region in &regions {
            check_region(region)?;
        }
        if regions.windows(2).any(|pair| pair[0].end_key != pair[1].start_key) {
            return Err(invalid("the regions of a split are not next to each other"));
        }

        // Look up all records before accepting any region, because a new region may evict the parent's record.
        let previous_records: Vec<_> =
            regions.iter().map(|region| self.regions.get(region.region_id()).cloned()).collect();
        let parent_leader = previous_records.iter().flatten().find_map(|record| record.leader);

        for (region, previous) in regions.into_iter().zip(previous_records) {
            let mut record = match previous {
                Some(previous) => previous.with_region(region),
                None => RegionRecord::with_assumed_leader(
                    region,
                    parent_leader.map(|peer| peer.store()),
                ),
            };
            record.is_size_assumed = true;
            match self.accept_region(record, now) {
                Ok(()) | Err(Error::StaleRegion(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the region changes since the last call. Written as one batch, they make the rows match the tree.
    pub fn take_region_changes(&mut self) -> Vec<Change> {
        self.take_region_changes_up_to(usize::MAX)
    }

    /// The number of regions whose row is out of date.
    pub(crate) fn unsaved_region_count(&self) -> usize {
        self.dirty_regions.len()
    }

    /// Like [`Cluster::take_region_changes`], for at most `limit` regions.
    pub(crate) fn take_region_changes_up_to(&mut self, limit: usize) -> Vec<Change> {
        let mut changes = Vec::new();
        for _ in 0..limit {
            let Some(id) = self.dirty_regions.pop_first() else { break };
            changes.push(match self.regions.get(id) {
                Some(record) => Change::Region(record.region.clone()),
                None => Change::RegionRemoved(id),
            });
            changes.extend(self.last_leader_change(id));
        }
        changes
    }

    /// Returns up to `limit` changes that bring the index of start keys on disk up to date.
    pub(crate) fn take_index_changes(&mut self, limit: usize) -> Vec<Change> {
        let starts = std::iter::from_fn(|| self.regions.take_unsaved_start());
        starts.take(limit).map(|(key, id)| Change::RegionStart(key, id)).collect()
    }

    /// The region that contains `key`.
    pub fn region_by_key(&self, key: &[u8]) -> Result<Option<Arc<RegionRecord>>> {
        self.check_bootstrapped()?;
        Ok(self.regions.by_key(key).cloned())
    }

    /// The region before the one that contains `key`.
    pub fn region_before_key(&self, key: &[u8]) -> Result<Option<Arc<RegionRecord>>> {
        self.check_bootstrapped()?;
        Ok(self.regions.previous(key).cloned())
    }

    pub fn region_by_id(&self, id: RegionId) -> Result<Option<Arc<RegionRecord>>> {
        self.check_bootstrapped()?;
        Ok(self.regions.get(id).cloned())
    }

    /// A store's replica counts and sizes, as reported by leaders.
    pub fn store_totals(&self, store: StoreId) -> Result<&StoreTotals> {
        self.check_bootstrapped()?;
        Ok(self.regions.store_totals(store))
    }

    /// How many regions are known.
    pub fn region_count(&self) -> Result<usize> {
        self.check_bootstrapped()?;
        Ok(self.regions.len())
    }

    /// The regions of a range in the order of their keys, at most `limit`.
    pub fn scan(&self, range: KeyBounds<'_>, limit: usize) -> Result<Vec<Arc<RegionRecord>>> {
        self.check_bootstrapped()?;
        Ok(self.regions.scan(range, limit))
    }

    /// Inserts `record` into the region tree, and cleans up after the regions that it replaces. Fails if it is stale.
    fn accept_region(&mut self, mut record: RegionRecord, now: Moment) -> Result<()> {
        let id = record.id();
        let previous = self.regions.get(id);

        // A region that has lost no keys keeps its age, which the merge checker waits for.
        let unsplit =
            previous.filter(|previous| record.region.bounds().encloses(&previous.region.bounds()));
        record.split_at = unsplit.map_or(now, |previous| previous.split_at);

        // Most heartbeats change only statistics, which have no row.
        let is_persisted = previous.is_some_and(|previous| {
            previous.region == record.region
                && (!self.is_group() || previous.likely_leader() == record.likely_leader())
        });
        let replaced = self.regions.accept(record)?;
        if !is_persisted {
            self.dirty_regions.insert(id);
            for peer in self.regions.get(id).iter().flat_map(|record| &record.region.peers) {
                self.stores.mark_non_empty(peer.store());
            }
        }

        for replaced_id in &replaced {
            self.manual_learners.remove(replaced_id);
            self.operators.on_region_replaced(*replaced_id, id, now);
        }
        self.dirty_regions.extend(replaced);
        Ok(())
    }
}

/// Validates a region sent by a store.
fn check_region(region: &Region) -> Result<()> {
    if region.id == 0 {
        return Err(invalid("a region needs an id other than 0"));
    }

    let epoch = region.region_epoch.unwrap_or_default();
    if epoch.conf_ver == 0 || epoch.version == 0 {
        // Both start at 1, so zero means unset.
        return Err(invalid(format!("region {} has no epoch: {epoch}", region.id)));
    }
    if region.bounds().is_empty() {
        return Err(invalid(format!("region {} has no keys: {}", region.id, region.bounds())));
    }

    if region.peers.is_empty() {
        return Err(invalid(format!("region {} has no peers", region.id)));
    }
    if region.peers.iter().any(|peer| peer.id == 0 || peer.store_id == 0) {
        return Err(invalid(format!("a peer without an id or a store: {region}")));
    }
    let stores: BTreeSet<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
    if stores.len() < region.peers.len() {
        return Err(invalid(format!("two peers on one store: {region}")));
    }
    Ok(())
}

fn invalid(reason: impl ToString) -> Error {
    Error::InvalidValue(reason.to_string())
}

#[cfg(test)]
mod tests;
