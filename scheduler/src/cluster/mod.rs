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
//! 2. A method that returns a [`Decision`] does not change durable state itself (it may take ids and start operators,
//!    but losing those is harmless). The caller persists `changes`, passes them to [`Cluster::install`], and only then
//!    responds. Each decision must be installed before the next is made.
//! 3. Each [`Change`] writes or deletes a *row* on disk. After a restart, [`Cluster::restore`] installs all rows.
//!
//! # Parts
//!
//! The fields of a part are private to its module. An event that concerns one part is a method of that part, and
//! [`Cluster`] has those that consult several.
//!
//! | part | state |
//! | --- | --- |
//! | [`placement`] | stores, regions, ids, rules and operators |
//! | [`backups`], [`ownership`] | the records of backups, restores and standbys; the cluster's history |
//! | [`etcd_tenants`], [`keyspaces`], [`quotas`] | the namespaces of clients, and how much each may store |
//!
//! # A cluster of API version 2
//!
//! Bootstrap creates one region over all keys, whatever the API version. The first store splits it at the
//! boundaries that its version needs. The scheduler compares boundaries and never decodes them.
//!
//! **Invariants.**
//!
//! 1. A decision is on disk before its response is sent, so it survives a crash.
//!    Checked by `no_decision_is_visible_before_it_is_durable`.
//! 2. Before bootstrap there are no stores or regions, and queries about them fail. Checked by `bootstrap`.

use std::collections::BTreeMap;

use skerry_proto::etcd::TenantId;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::{self, NodeState, Region};
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, StoreId};
use skerry_raftstore::engine::format;

use self::backups::Backups;
use self::etcd_keys::EtcdKeys;
use self::etcd_tenants::EtcdTenants;
use self::ownership::History;
use self::placement::{Placement, check_region};
use self::quotas::StorageQuotas;
use crate::config::SchedulerConfig;
use crate::gc::{GcSchedule, Round, SafePoints};
use crate::persist::Change;
use crate::state::keyspace::{Keyspaces, default_keyspace};
use crate::state::member_list::MemberList;
use crate::state::moment::Moment;
use crate::state::records::{Record, Records};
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

/// The result of an event: a response that may be sent once the changes, if any, are durable and installed.
#[derive(Debug, PartialEq)]
#[must_use]
pub struct Decision<T> {
    pub response: T,
    /// The rows to write, in one batch, before the response is sent.
    pub changes: Vec<Change>,
}

impl<T> Decision<T> {
    /// Returns a decision that writes nothing.
    pub(crate) fn unchanged(response: T) -> Decision<T> {
        Decision { response, changes: Vec::new() }
    }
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

/// The state of the cluster as the scheduler sees it.
#[derive(Debug)]
pub struct Cluster {
    id: ClusterId,
    /// The replica count to record at bootstrap.
    replicas_max: u32,
    /// The data format in use ([`upgrade`]).
    format: u32,
    /// Empty for a scheduler that has always been the only one.
    member_list: MemberList,

    pub placement: Placement,
    backups: Backups,
    history: History,
    etcd_tenants: EtcdTenants,
    keyspaces: Keyspaces,
    quotas: StorageQuotas,
    etcd_keys: EtcdKeys,
    records: Records,
    /// Stores that have recently reported corrupted replicas. Not persisted.
    corruptions: BTreeMap<StoreId, corruption::CorruptionReport>,

    safe_points: SafePoints,
    /// The progress of garbage collection. Not persisted.
    gc_round: Round,
    gc_schedule: GcSchedule,
    /// The recorded range deletions, by timestamp.
    range_deletions: BTreeMap<u64, RangeDeletion>,

    /// The oracle's limit ([`crate::tso`]), in Unix milliseconds. All timestamps are below it. It is 0 in a new
    /// cluster.
    timestamp_limit_ms: u64,
    /// The timestamp limit that is sent to stores, if one has been saved. See [`stale_copy`].
    watermark_ms: Option<u64>,
    /// The highest timestamp limit that an earlier leader can have sent to stores.
    inherited_watermark_ms: u64,
    /// The start and end of the last period in which timestamps were ahead of the clock ([`saved_time`]).
    timestamp_lead: Option<[u64; 2]>,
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
            format: format::UNMARKED,
            member_list: MemberList::default(),
            placement: Placement::new(id, config, now),
            backups: Backups::default(),
            history: History::default(),
            etcd_tenants: EtcdTenants::default(),
            keyspaces: Keyspaces::default(),
            quotas: StorageQuotas::default(),
            etcd_keys: EtcdKeys::default(),
            records: Records::default(),
            corruptions: BTreeMap::new(),
            safe_points: SafePoints::default(),
            gc_round: Round::new(now),
            gc_schedule: config.gc_schedule(),
            range_deletions: BTreeMap::new(),
            timestamp_limit_ms: 0,
            watermark_ms: None,
            inherited_watermark_ms: 0,
            timestamp_lead: None,
        };
        cluster.install(rows, now);

        cluster.placement.resume();
        cluster.inherited_watermark_ms = cluster.watermark().timestamp_limit_ms;
        cluster
    }

    /// Applies changes that have been persisted.
    pub fn install(&mut self, changes: Vec<Change>, now: Moment) {
        for change in changes {
            self.install_change(change, now);
        }
        self.placement.sync_default_rule();
    }

    /// Passes `change` to the part that it concerns.
    fn install_change(&mut self, change: Change, now: Moment) {
        match change {
            Change::ClusterId(id) => assert_eq!(id, self.id, "rows of another cluster"),
            Change::Format(format) => {
                self.format = format;
                self.placement.install(change, now);
            }
            Change::MemberList(ref member_list) => {
                self.member_list = member_list.clone();
                self.placement.install(change, now);
            }
            Change::TimestampLimit(limit_ms) => self.timestamp_limit_ms = limit_ms,
            Change::TimestampLead(period) => self.timestamp_lead = Some(period),
            Change::Watermark(limit_ms) => self.watermark_ms = Some(limit_ms),
            Change::GcSafePoint(gc) => self.safe_points.install_gc(gc),
            Change::TxnSafePoint(txn) => self.safe_points.install_txn(txn),
            Change::KeyspaceSafePoints(id, points) => self.safe_points.install_keyspace(id, points),
            Change::Barrier(name, barrier) => {
                self.safe_points.install_barrier(name, barrier);
            }
            Change::BarrierRemoved(name) => self.safe_points.remove_barrier(&name),
            Change::RangeDeletion(deletion) => {
                self.range_deletions.insert(deletion.ts, deletion);
            }
            Change::RangeDeletionRemoved(ts) => {
                self.range_deletions.remove(&ts);
            }
            Change::Keyspace(keyspace) => self.keyspaces.install(keyspace),
            Change::Record(record) => self.install_record(record, now),
            Change::EtcdKey(pair) => self.etcd_keys.install(pair),
            Change::EtcdKeyRemoved(key) => self.etcd_keys.remove(&key),
            Change::EtcdRevision(revision) => self.etcd_keys.install_revision(revision),
            Change::EtcdTenant(tenant) => {
                let id = TenantId(tenant.id);
                self.etcd_tenants.install(id, Some(tenant));
                self.placement.etcd_tenants_mut().ids.insert(id);
            }
            Change::EtcdTenantRemoved(id) => {
                self.etcd_tenants.install(id, None);
                self.placement.etcd_tenants_mut().ids.remove(&id);
            }
            Change::EtcdTenantIdMax(id) => self.etcd_tenants.install_id_max(id),
            _ => self.placement.install(change, now),
        }
    }

    fn install_record(&mut self, record: Record, now: Moment) {
        let records = &mut self.records;
        match record {
            Record::Alarm(name, alarm) => insert_or_remove(&mut records.alarms, name, alarm),
            Record::Events(events) => records.events = events,
            Record::Overrides(overrides) => records.overrides = overrides,
            Record::RestartLock(lock) => records.restart_lock = lock,
            Record::ReadyStores(stores) => records.ready_stores = stores,
            Record::SavedTime(time_ms) => records.saved_time_ms = Some(time_ms),
            Record::StoreLinkFaults(faults) => records.store_link_faults = faults,
            Record::MemberLinkFaults(faults) => records.member_link_faults = faults,
            Record::Quotas(quotas) => self.quotas.install(quotas),
            Record::Timelines(timelines) => self.history.install_timelines(timelines),
            Record::Ownership(ownership) => self.history.install_ownership(ownership),
            Record::ManualLearners(_) => self.placement.install(Change::Record(record), now),
            _ => self.backups.install(record),
        }
    }

    /// Returns the cluster id, which every request must carry.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    pub(crate) fn records(&self) -> &Records {
        &self.records
    }

    pub fn member_list(&self) -> &MemberList {
        &self.member_list
    }

    /// Whether there is a first region.
    pub fn is_bootstrapped(&self) -> bool {
        self.placement.is_bootstrapped()
    }

    /// Fails if the cluster has not been bootstrapped.
    pub(crate) fn check_bootstrapped(&self) -> Result<()> {
        self.placement.check_bootstrapped()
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
        self.placement.check_store_limits(&store)?;
        let store = self.placement.store_records().validate_registration(store)?;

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
        // A new cluster uses the newest format that both its first store and the scheduler can read.
        let first_format = upgrade::newest_format(&store).min(format::NEWEST);
        let changes = vec![
            Change::Cluster(meta),
            Change::Store(store),
            Change::Region(region),
            Change::Keyspace(default_keyspace(now.wall_ms)),
            Change::Format(first_format),
        ];
        Ok(Decision { response: (), changes })
    }

    /// Registers a store, when it starts or its metadata changes.
    pub fn put_store(&self, store: Option<metapb::Store>, now: Moment) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        let store = store.ok_or_else(|| invalid("no store"))?;
        self.placement.store_records().check_not_retired(StoreId::new(store.id))?;
        self.placement.check_store_limits(&store)?;
        self.check_format(&store)?;
        self.check_generation(&store)?;

        // This must precede `validate_registration`, which would reject the address as in use.
        if let Some(changes) = self.placement.take_over_address(&store, now)? {
            return Ok(Decision { response: (), changes });
        }
        let store = self.placement.store_records().validate_registration(store)?;
        if let Some(changes) = self.placement.inherit_store_settings(&store) {
            return Ok(Decision { response: (), changes });
        }

        let existing = self.placement.store_records().get(StoreId::new(store.id));
        let is_unchanged = existing.is_some_and(|record| record.store == store);
        let replicas_max = self.placement.meta()?.max_peer_count;
        let mut changes = self.history.record_rolled_back_store(&store, replicas_max);
        if !is_unchanged {
            changes.push(Change::Store(store));
        }
        Ok(Decision { response: (), changes })
    }

    /// Records a store's statistics, and returns the cluster state that the store needs.
    pub fn store_heartbeat(
        &mut self,
        stats: StoreStats,
        now: Moment,
    ) -> Result<StoreHeartbeatReply> {
        let id = StoreId::new(stats.store_id);
        let has_come_up = self.placement.record_store_heartbeat(stats, now)?;
        Ok(StoreHeartbeatReply {
            cluster_version: self.placement.version()?,
            state: self.placement.store(id)?.store.node_state(),
            format: self.format,
            has_come_up,
        })
    }

    /// Runs periodic work. The response is whether there are instructions to push.
    pub fn tick(&mut self, now: Moment) -> Result<Decision<bool>> {
        if !self.is_bootstrapped() {
            return Ok(Decision::unchanged(false));
        }

        let Decision { response, mut changes } = self.placement.schedule(now)?;
        changes.extend(self.recover_lost_keyspace(now));
        // Both of these write store records. The tombstones come last, so that they are not overwritten.
        changes.extend(self.generation_changes());
        changes.extend(self.placement.bury_empty_stores(now));
        changes.extend(self.placement.unsaved_changes(now));
        Ok(Decision { response, changes })
    }
}

fn insert_or_remove<T>(map: &mut BTreeMap<String, T>, name: String, value: Option<T>) {
    match value {
        Some(value) => map.insert(name, value),
        None => map.remove(&name),
    };
}

fn invalid(reason: impl ToString) -> Error {
    Error::InvalidValue(reason.to_string())
}

#[cfg(test)]
mod tests;
