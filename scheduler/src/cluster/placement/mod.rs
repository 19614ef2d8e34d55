//! Knows the stores and regions, and decides where replicas and leaders go. It is the part of the
//! [`Cluster`](super::Cluster) that TinyKV's scheduler has too, and it uses none of the other parts.
//!
//! 1. *Heartbeats* update the state immediately. [`Placement::take_region_changes`] returns the changed regions, to be
//!    written shortly after.
//! 2. [`steps`] turns the plans of [`crate::schedule::checkers`] and [`crate::schedule::balance`] into instructions for
//!    leaders, and [`explain`] gives the reasons.
//! 3. [`control`], [`scatter`] and [`store_lifecycle`] serve the requests of operators and clients.
//!
//! **Invariant.** A region has a leader only if a heartbeat has named one since the process started, for it or for the
//! region that it was split from. Until then, clients get no leader, or in a group the last one that was saved
//! ([`failover`]). Checked by `replicas_restart`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use skerry_proto::metapb::{self, Region};
use skerry_proto::pdpb::{RegionHeartbeatRequest, SplitId, StoreStats};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, PeerId, RegionId, StoreId};

use self::manual_learners::ManualLearners;
use self::patrol::Patrol;
use self::scatter::ScatterGroups;
use super::{Decision, invalid};
use crate::config::effective::LayeredSettings;
use crate::config::{REPLICAS_LIMIT, SchedulerConfig};
use crate::persist::Change;
use crate::schedule::balance::Balancers;
use crate::schedule::budget::WorkBudget;
use crate::schedule::cluster_view::KnownTenants;
use crate::schedule::operator::OperatorController;
use crate::schedule::operator::limits::StoreLimits;
use crate::schedule::repair_queue::RepairQueue;
use crate::schedule::rules::Rules;
use crate::state::ids::{ID_MAX, IdAllocator};
use crate::state::keyspace::VERSION_LABEL;
use crate::state::moment::Moment;
use crate::state::records::Record;
use crate::state::region_tree::{RegionRecord, RegionTree, RouteTable, StoreTotals};
use crate::state::stores::{Liveness, StoreRecord, StoreTimeouts, Stores};
use crate::{Error, Result};

pub(crate) mod control;
pub(crate) mod explain;
mod failover;
pub mod fault_tolerance;
mod links;
mod manual_learners;
pub(super) mod patrol;
mod rules;
pub(crate) mod scatter;
pub(super) mod steps;
pub(crate) mod store_lifecycle;
pub(crate) mod summaries;

/// The most ids one request may take: plenty for a split or bootstrap, far too few to exhaust the sequence.
const IDS_PER_REQUEST_MAX: u64 = 1 << 20;

/// The stores and regions, with the settings, rules and operators that place their replicas.
#[derive(Debug)]
pub struct Placement {
    /// The cluster id and replica count. `None` until bootstrap.
    meta: Option<metapb::Cluster>,
    ids: IdAllocator,
    stores: Stores,
    regions: RegionTree,
    /// Regions whose row on disk is out of date.
    dirty_regions: BTreeSet<RegionId>,
    /// Whether this scheduler is a member of a replicated group.
    is_group: bool,

    /// Settings that can be changed at runtime.
    schedule_settings: LayeredSettings,
    rules: Rules,
    etcd_tenants: KnownTenants,
    manual_learners: ManualLearners,

    operators: OperatorController,
    /// Repairs that wait for their turn.
    repair_queue: RepairQueue,
    store_limits: StoreLimits,
    balancers: Balancers,
    patrol: Patrol,
    budget: WorkBudget,
    /// Recent scatter groups. Not persisted.
    scatter_groups: ScatterGroups,
    /// The region count of each offline store when it was first seen offline.
    drain_start_counts: BTreeMap<StoreId, usize>,

    /// Whether enough regions and stores have reported for stores to be compared.
    is_prepared: bool,
    /// When this process started.
    started_at: Moment,
    /// The time of the last heartbeat or tick.
    last_event_at: Moment,
    /// The longest gap between events that does not count as a pause of this process.
    pause_threshold: Duration,
    /// How long a store may go without a heartbeat before it counts as disconnected.
    disconnect_timeout: Duration,
}

impl Placement {
    pub(super) fn new(cluster_id: ClusterId, config: &SchedulerConfig, now: Moment) -> Placement {
        let timeouts = config.store_timeouts();
        let tick_interval = Duration::from_millis(config.schedule_interval_ms);
        Placement {
            meta: None,
            ids: IdAllocator::new(config.id_batch),
            stores: Stores::default(),
            regions: RegionTree::default(),
            dirty_regions: BTreeSet::new(),
            is_group: false,
            schedule_settings: LayeredSettings::new(config.settings()),
            rules: Rules::default(),
            etcd_tenants: KnownTenants::default(),
            manual_learners: ManualLearners::default(),
            operators: OperatorController::default(),
            repair_queue: RepairQueue::default(),
            store_limits: StoreLimits::default(),
            balancers: Balancers::new(cluster_id.get()),
            patrol: Patrol::default(),
            budget: WorkBudget::default(),
            scatter_groups: ScatterGroups::default(),
            drain_start_counts: BTreeMap::new(),
            is_prepared: false,
            started_at: now,
            last_event_at: now,
            // A gap of one tick between events is normal.
            pause_threshold: timeouts.silent().max(2 * tick_interval),
            disconnect_timeout: timeouts.disconnected,
        }
    }

    /// Applies a persisted change that concerns placement.
    pub(super) fn install(&mut self, change: Change, now: Moment) {
        match change {
            Change::Cluster(meta) => {
                self.meta = Some(meta);
                self.patrol.speed_up();
            }
            Change::Format(_) => self.patrol.speed_up(),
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
            Change::TuningRemoved(_) | Change::RegionStart(..) => {}
            Change::IdBound(bound) => self.ids.on_bound_saved(bound),
            Change::MemberList(list) => self.is_group = !list.members.is_empty(),
            Change::LastLeader(id, store) => self.regions.set_last_leader(id, store),
            Change::SilentSince(id, since_ms) => self.stores.set_silent_since(id, since_ms),
            Change::TemporarySettings(settings) => self.install_temporary_settings(settings, now),
            Change::Record(Record::ManualLearners(saved)) => self.manual_learners.install(saved),
            other => unreachable!("{other:?} belongs to another part of the cluster"),
        }
    }

    /// Continues the work of the previous process, once all its rows are installed.
    pub(super) fn resume(&mut self) {
        // The previous process may have issued any id up to the bound, which is already durable.
        self.ids.skip_to(self.ids.bound());
        self.manual_learners.resume();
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

    /// Lets the cluster report changes of the etcd tenants, whose regions the checkers split off and keep apart.
    pub(super) fn etcd_tenants_mut(&mut self) -> &mut KnownTenants {
        &mut self.etcd_tenants
    }

    // ---- The cluster as a whole ---------------------------------------------------------------------

    /// When this process started.
    pub fn started_at(&self) -> Moment {
        self.started_at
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
    pub(super) fn is_bootstrapped(&self) -> bool {
        self.meta.is_some()
    }

    /// Fails if the cluster has not been bootstrapped.
    pub(super) fn check_bootstrapped(&self) -> Result<()> {
        if self.is_bootstrapped() { Ok(()) } else { Err(Error::NotBootstrapped) }
    }

    /// Returns the cluster id and replica count. Fails before bootstrap.
    pub fn meta(&self) -> Result<metapb::Cluster> {
        self.meta.ok_or(Error::NotBootstrapped)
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

    /// Returns the bound that no id issued so far exceeds.
    pub(super) fn id_bound(&self) -> u64 {
        self.ids.bound()
    }

    /// Skips all ids up to `id`, and returns the change that saves the new bound.
    pub(super) fn skip_ids_to(&mut self, id: u64) -> Change {
        Change::IdBound(self.ids.skip_to(id))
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

    /// Returns the stores, even before bootstrap.
    pub(super) fn store_records(&self) -> &Stores {
        &self.stores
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

    /// All stores except tombstones, by id. There are none before bootstrap.
    pub fn registered_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores.without_tombstones()
    }

    /// Looks up a store that is not a tombstone.
    pub fn registered_store(&self, id: StoreId) -> Option<&StoreRecord> {
        self.stores.registered(id).ok()
    }

    /// Records a store's statistics. Returns whether the store has come up.
    pub(super) fn record_store_heartbeat(
        &mut self,
        stats: StoreStats,
        now: Moment,
    ) -> Result<bool> {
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
        let has_come_up = is_up && previous_liveness != Liveness::Up;
        if has_come_up {
            // Repairs may have been waiting for this store.
            self.patrol.speed_up();
        }
        self.update_prepared(now);
        self.update_links(now);
        Ok(has_come_up)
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

    /// Whether keys belong to keyspaces: all stores have API version 2.
    pub(crate) fn has_keyspaces(&self) -> bool {
        self.stores.without_tombstones().all(|store| {
            let mut labels = store.store.labels.iter();
            labels.any(|label| label.key == VERSION_LABEL && label.value == "2")
        })
    }

    /// Records a store's resolved timestamp, from which clients pick the timestamps of stale reads. It is not
    /// persisted, because stores report every few seconds.
    pub fn report_resolved_ts(&mut self, store: StoreId, ts: u64) -> Result<()> {
        // Fail before bootstrap, or if the store is unknown.
        self.store(store)?;
        self.stores.record_resolved_ts(store, ts)
    }

    /// Returns the lowest resolved timestamp of the stores that lead a region. Together they cover all keys, and a dead
    /// store holds nothing back. Returns 0 until all of those stores have reported, or if there are none.
    pub fn resolved_ts(&self) -> Result<u64> {
        let leading = self
            .stores()?
            .filter(|store| !self.regions.store_totals(store.id()).leaders.is_empty());
        Ok(leading.map(|store| store.resolved_ts).min().unwrap_or(0))
    }

    // ---- Regions ------------------------------------------------------------------------------------

    /// Returns the regions, even before bootstrap.
    pub(super) fn region_tree(&self) -> &RegionTree {
        &self.regions
    }

    /// Records a leader's report. [`Placement::next_step`] computes the response.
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
        self.manual_learners.prune(&record, &self.operators);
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

    /// Like [`Placement::take_region_changes`], for at most `limit` regions.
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
                && (!self.is_group || previous.likely_leader() == record.likely_leader())
        });
        let replaced = self.regions.accept(record)?;
        if !is_persisted {
            self.dirty_regions.insert(id);
            for peer in self.regions.get(id).iter().flat_map(|record| &record.region.peers) {
                self.stores.mark_non_empty(peer.store());
            }
        }

        for replaced_id in &replaced {
            self.manual_learners.forget(*replaced_id);
            self.operators.on_region_replaced(*replaced_id, id, now);
        }
        self.dirty_regions.extend(replaced);
        Ok(())
    }
}

/// Validates a region sent by a store.
pub(super) fn check_region(region: &Region) -> Result<()> {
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
