//! The regions of the cluster as their leaders report them, indexed by id and by key range.
//!
//! The tree is always slightly stale and may have holes. These epoch rules, applied to every incoming region, keep it
//! from going backwards:
//!
//! 1. A region is refused if any of its keys has had a higher version, even if it is in a hole now, or if the tree's
//!    own record of the same region has a higher version, configuration version or term.
//! 2. If two overlapping regions, or two ranges of one region, have the *same* version, one must be wrong. The known
//!    record wins if its leader has reported to this scheduler, and loses if it came only from disk or bootstrap.
//! 3. An accepted region replaces its own older record and every region it overlaps, in one step.
//!
//! A heartbeat that repeats the known range, epoch and peers, as nearly all do, costs only a few lookups.
//!
//! **Invariant.** Regions in the tree never overlap, all maps hold the same regions, and the totals of stores
//! ([`totals`]) match them. Checked by `every_key_has_at_most_one_region_and_its_version_never_falls`.
//!
//! The tree never invents a region to fill a hole, and it knows nothing about stores. The versions of holes
//! are not saved: after a restart a stale region may fill one, until the true owner reports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::pdpb::{PeerStats, RegionHeartbeatRequest, TimeInterval};
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::{PeerId, RegionId, StoreId};

use crate::planted::planted_bug;
use crate::state::moment::Moment;
use crate::{Error, Result};

mod batch_scan;
mod load;
mod routes;
pub(crate) mod totals;

pub(crate) use self::batch_scan::check_no_hole;
pub use self::load::Flow;
use self::load::Load;
pub use self::routes::RouteTable;
use self::totals::TotalsByStore;
pub use self::totals::{HOT_RATE, RegionSet, StoreTotals};

/// Caps the MiB and the keys that a leader reports, so that sums over regions cannot overflow.
const REPORTED_SIZE_MAX: u64 = 1 << 36;

/// A region and its leader's latest report. Shared and immutable: each heartbeat creates a new record.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionRecord {
    /// Range, epoch and peers.
    pub region: Region,
    /// The leader as of the last heartbeat; `None` if none has reported to this scheduler yet.
    pub leader: Option<Peer>,
    /// The leader that the previous scheduler knew. Good enough for clients, but not for decisions.
    pub last_leader: Option<Peer>,
    /// The leader's term; 0 if unknown.
    pub term: u64,
    /// Peers the leader has not heard from.
    pub down_peers: Vec<PeerStats>,
    /// Peers that lag behind.
    pub pending_peers: Vec<Peer>,
    /// When each of `pending_peers` was first reported as pending.
    pending_since: Vec<Moment>,
    /// Since when each peer that is down or pending has been one or the other.
    unhealthy_since: Vec<(PeerId, Moment)>,
    /// The approximate size, or 0 if unknown. A known size is at least 1, however small the region.
    pub size_mib: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// An upper bound on the region's size in bytes, if its leader has measured it.
    pub size_bound: Option<u64>,
    /// Whether the region has not been measured since it was split. Its leader assumes parts of equal size until then.
    pub is_size_assumed: bool,
    /// When the region last lost keys, or became known to this process.
    pub split_at: Moment,
    /// Reads and writes during the last heartbeat's interval.
    pub flow: Flow,
    /// The region's load, measured over the last few heartbeats.
    load: Load,
}

/// Returns the length of a heartbeat's interval, unless its start is unknown or it ends before it starts.
fn interval_duration(interval: TimeInterval) -> Option<Duration> {
    if interval.start_timestamp == 0 {
        return None;
    }
    interval.end_timestamp.checked_sub(interval.start_timestamp).map(Duration::from_secs)
}

impl RegionRecord {
    /// A record without a leader: from disk, from bootstrap, or the new half of a split.
    pub fn without_leader(region: Region) -> RegionRecord {
        RegionRecord { region, ..RegionRecord::default() }
    }

    /// A record without a leader, for a region that became known to this process at `now`.
    pub fn from_disk(region: Region, now: Moment) -> RegionRecord {
        RegionRecord { split_at: now, ..RegionRecord::without_leader(region) }
    }

    /// A record for a region that has not reported, assuming that its leader is on `leader_store`.
    pub fn with_assumed_leader(region: Region, leader_store: Option<StoreId>) -> RegionRecord {
        let leader = leader_store.and_then(|store| region.peer_on_store(store)).copied();
        RegionRecord { leader, ..RegionRecord::without_leader(region) }
    }

    /// Builds a record from a heartbeat and the previous record. A leader that does not know size and keys yet reports
    /// both as 0, and the old values are kept. The same goes for a term of 0.
    pub fn from_heartbeat(
        report: RegionHeartbeatRequest,
        previous: Option<&RegionRecord>,
        now: Moment,
    ) -> RegionRecord {
        let (size_mib, keys) = match (report.approximate_size, report.approximate_keys) {
            (0, 0) => previous.map_or((0, 0), |previous| (previous.size_mib, previous.keys)),
            (bytes, keys) => {
                // Do not round a small region down to 0, which means that the size is unknown.
                let size_mib = (bytes >> 20).clamp(u64::from(bytes > 0), REPORTED_SIZE_MAX);
                (size_mib, keys.min(REPORTED_SIZE_MAX))
            }
        };
        let term = match report.term {
            0 => previous.map_or(0, |previous| previous.term),
            term => term,
        };

        let flow = Flow {
            bytes_written: report.bytes_written,
            bytes_read: report.bytes_read,
            keys_written: report.keys_written,
            keys_read: report.keys_read,
        };
        let region = report.region.unwrap_or_default();
        let load = previous.map(|previous| previous.inherited_load(&region)).unwrap_or_default();
        let pending_since = report
            .pending_peers
            .iter()
            .map(|peer| previous.and_then(|previous| previous.pending_since(peer)).unwrap_or(now))
            .collect();

        let mut record = RegionRecord {
            load: load.with_heartbeat(flow, report.interval.and_then(interval_duration), now),
            flow,
            region,
            leader: report.leader,
            last_leader: None,
            term,
            down_peers: report.down_peers,
            pending_peers: report.pending_peers,
            pending_since,
            unhealthy_since: Vec::new(),
            size_mib,
            keys,
            size_bound: report.is_size_bound.then_some(report.approximate_size),
            is_size_assumed: !report.is_size_bound
                && previous.is_some_and(|previous| previous.is_size_assumed),
            split_at: now,
        };

        let since = |peer: &Peer| match previous {
            // The peer may have been unhealthy for any time before the first report to this scheduler.
            Some(previous) if previous.leader.is_none() => Moment::default(),
            Some(previous) => previous.unhealthy_since(peer).unwrap_or(now),
            None => now,
        };
        let unhealthy = record.region.peers.iter().filter(|peer| !record.is_peer_healthy(peer));
        record.unhealthy_since = unhealthy.map(|peer| (peer.peer_id(), since(peer))).collect();
        record
    }

    /// Since when this replica has been reported as down or pending without a break, if it is.
    pub fn unhealthy_since(&self, peer: &Peer) -> Option<Moment> {
        let entry = self.unhealthy_since.iter().find(|(id, _)| *id == peer.peer_id());
        entry.map(|(_, since)| *since)
    }

    /// The replica that clients should try first.
    pub fn likely_leader(&self) -> Option<Peer> {
        self.leader.or(self.last_leader)
    }

    /// A copy of this record with new region metadata.
    pub fn with_region(&self, region: Region) -> RegionRecord {
        RegionRecord { load: self.inherited_load(&region), region, ..self.clone() }
    }

    /// Returns the load that `region`, a newer state of this region, starts with.
    fn inherited_load(&self, region: &Region) -> Load {
        let is_split = region.epoch().version != self.region.epoch().version;
        if is_split { self.load.after_split() } else { self.load }
    }

    pub fn id(&self) -> RegionId {
        self.region.region_id()
    }

    /// Read and write load per second, weighted in bytes ([`Flow::weight`]).
    pub fn rate(&self) -> u64 {
        self.load.rates.weight()
    }

    /// Write load per second; 0 unless the region is hot, so that moving cold regions changes no store's total.
    pub fn write_rate(&self) -> u64 {
        if self.load.hot_ms > 0 { self.load.rates.write_weight() } else { 0 }
    }

    /// The bytes and keys that are read and written per second.
    pub fn rates(&self) -> Flow {
        self.load.rates
    }

    /// How long the region has been hot, without a break and without a split.
    pub fn hot_duration(&self) -> Duration {
        Duration::from_millis(self.load.hot_ms)
    }

    /// The size used for balancing: at least 1, even if the region is empty or its size unknown.
    pub fn weight(&self) -> u64 {
        self.size_mib.max(1)
    }

    /// Whether the region has the range of an etcd tenant. Such a region is never split.
    pub fn is_etcd_tenant(&self) -> bool {
        TenantId::from_region(&self.region).is_some()
    }

    /// Whether the leader reports the region as nearly empty.
    pub fn is_nearly_empty(&self) -> bool {
        self.leader.is_some() && self.size_mib <= 1
    }

    /// Whether the leader reports this replica as neither down nor pending.
    pub fn is_peer_healthy(&self, peer: &Peer) -> bool {
        !self.is_peer_down(peer) && !self.pending_peers.iter().any(|pending| pending.id == peer.id)
    }

    /// Whether the leader has not heard from this replica for a while.
    pub fn is_peer_down(&self, peer: &Peer) -> bool {
        self.down_stats(peer).is_some()
    }

    /// When this replica became pending, if it is.
    pub fn pending_since(&self, peer: &Peer) -> Option<Moment> {
        let mut pending = self.pending_peers.iter().zip(&self.pending_since);
        pending.find(|(other, _)| other.id == peer.id).map(|(_, since)| *since)
    }

    /// How long this replica had been down at the leader's last report; zero if it was not down.
    pub fn down_time(&self, peer: &Peer) -> Duration {
        Duration::from_secs(self.down_stats(peer).map_or(0, |stats| stats.down_seconds))
    }

    fn down_stats(&self, peer: &Peer) -> Option<&PeerStats> {
        self.down_peers.iter().find(|stats| stats.peer.is_some_and(|down| down.id == peer.id))
    }

    /// Whether the leader is on this store.
    pub fn has_leader_on(&self, store: StoreId) -> bool {
        self.leader.is_some_and(|leader| leader.store() == store)
    }

    /// The peers that vote, or will when a joint configuration is left.
    pub fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.region.peers.iter().filter(|peer| !peer.is_learner())
    }

    fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Whether `other` contributes the same to the stores' totals.
    fn has_same_totals(&self, other: &RegionRecord) -> bool {
        let identity = |leader: Peer| (leader.id, leader.store_id);
        self.leader.map(identity) == other.leader.map(identity)
            && self.size_mib == other.size_mib
            && self.rate() == other.rate()
            && self.write_rate() == other.write_rate()
            && self.pending_peers == other.pending_peers
    }
}

/// All known regions.
#[derive(Debug, Default)]
pub struct RegionTree {
    by_id: BTreeMap<RegionId, Arc<RegionRecord>>,
    /// The same records, also indexed by key, and shared with the threads that serve lookups.
    routes: Arc<RwLock<RouteTable>>,
    /// The keys at which the index by key may differ from its copy on disk.
    unsaved_starts: BTreeSet<Bytes>,
    /// The latest version of every key: an entry covers the keys from its own up to the next entry's. Entries outlast
    /// the records, so that a late heartbeat cannot bring a merged region back into the hole left by a later split.
    versions: BTreeMap<Bytes, u64>,
    totals: TotalsByStore,
    /// The number of regions with a known leader.
    reported_count: usize,
}

impl RegionTree {
    /// Builds a tree from records with distinct ids. This is much faster than accepting them one by one, because the
    /// indexes are built from sorted input. Where records overlap, the epoch rules decide.
    pub fn from_records(mut records: Vec<Arc<RegionRecord>>) -> RegionTree {
        records.sort_by_cached_key(|record| record.region.start_key.clone());

        let mut by_id: Vec<(RegionId, Arc<RegionRecord>)> = Vec::with_capacity(records.len());
        let mut by_start = Vec::with_capacity(records.len());
        let mut versions: Vec<(Bytes, u64)> = Vec::with_capacity(records.len() + 1);
        let mut overlapping = Vec::new();
        for record in records {
            let region = &record.region;
            if by_id.last().is_some_and(|(_, last)| last.region.contains_key(&region.start_key)) {
                overlapping.push(record);
                continue;
            }

            // The keys after a region have no version, unless the next region starts right there.
            versions.pop_if(|(key, _)| *key == region.start_key);
            versions.push((region.start_key.clone(), region.epoch().version));
            if !region.end_key.is_empty() {
                versions.push((region.end_key.clone(), 0));
            }
            by_start.push((region.start_key.clone(), record.id()));
            by_id.push((record.id(), record));
        }

        let routes = RouteTable {
            by_id: by_id.into_iter().collect(),
            by_start: by_start.into_iter().collect(),
        };
        let mut tree = RegionTree {
            by_id: routes.by_id.clone(),
            routes: Arc::new(RwLock::new(routes)),
            versions: versions.into_iter().collect(),
            ..RegionTree::default()
        };
        for record in tree.by_id.values() {
            tree.totals.add(record);
            tree.reported_count += usize::from(record.has_leader());
        }

        for record in overlapping {
            // Fails only if a newer record exists, which should win.
            let _ = tree.accept(Arc::unwrap_or_clone(record));
        }
        tree
    }

    /// Inserts `record` if the epoch rules allow. Returns the ids of other regions that it replaced.
    pub fn accept(&mut self, record: RegionRecord) -> Result<Vec<RegionId>> {
        if self.is_unchanged(&record) {
            self.update_in_place(record);
            return Ok(Vec::new());
        }

        // Check all overlaps before removing any, so that a refused record changes nothing.
        self.check_epoch(&record)?;

        let id = record.id();
        let record = Arc::new(record);
        let overlapping = self.scan(record.region.bounds(), usize::MAX);
        let replaced: Vec<RegionId> =
            overlapping.iter().map(|other| other.id()).filter(|other| *other != id).collect();
        // The region's own record goes too, even if its old range does not overlap the new one.
        let outdated = || replaced.iter().copied().chain([id]);

        // One lock covers the removals and the insertion, so that no lookup finds a hole between them.
        let mut routes = self.routes.write();
        for old_id in outdated() {
            routes.remove(old_id);
        }
        routes.insert(Arc::clone(&record));
        drop(routes);

        for old_id in outdated() {
            self.remove_record(old_id);
        }
        self.set_version(&record.region);
        self.totals.add(&record);
        self.reported_count += usize::from(record.has_leader());
        self.unsaved_starts.insert(Bytes::copy_from_slice(&record.region.start_key));
        self.by_id.insert(id, record);
        Ok(replaced)
    }

    /// Whether `record` has the known range, epoch and peers, and no older term. If so, it has already passed the epoch
    /// rules.
    fn is_unchanged(&self, record: &RegionRecord) -> bool {
        let Some(known) = self.by_id.get(&record.id()) else { return false };
        planted_bug!(OldTermBelieved, return known.region == record.region);
        known.region == record.region && (record.term == 0 || record.term >= known.term)
    }

    /// Replaces the record of a region whose range, epoch and peers have not changed.
    fn update_in_place(&mut self, record: RegionRecord) {
        let known = self.by_id.get_mut(&record.id()).expect("the region is known");
        self.reported_count += usize::from(record.has_leader());
        self.reported_count -= usize::from(known.has_leader());
        if !known.has_same_totals(&record) {
            self.totals.remove(known);
            self.totals.add(&record);
        }
        *known = Arc::new(record);
        self.routes.write().by_id.insert(known.id(), Arc::clone(known));
    }

    /// Records the store on which the previous scheduler knew a region's leader.
    pub fn set_last_leader(&mut self, id: RegionId, store: Option<StoreId>) {
        let Some(known) = self.by_id.get_mut(&id) else { return };

        // Without the table's reference, the record is changed in place rather than copied.
        let mut routes = self.routes.write();
        routes.by_id.remove(&id);
        let record = Arc::make_mut(known);
        record.last_leader = store.and_then(|store| record.region.peer_on_store(store)).copied();
        planted_bug!(HintCountsAsReport, record.leader = record.last_leader);
        routes.by_id.insert(id, Arc::clone(known));
    }

    /// Removes a region, if it is known.
    pub fn remove(&mut self, id: RegionId) {
        self.routes.write().remove(id);
        self.remove_record(id);
    }

    /// Removes a region from everything but the route table.
    fn remove_record(&mut self, id: RegionId) {
        if let Some(record) = self.by_id.remove(&id) {
            self.unsaved_starts.insert(Bytes::copy_from_slice(&record.region.start_key));
            self.totals.remove(&record);
            self.reported_count -= usize::from(record.has_leader());
        }
    }

    /// Marks the start keys at which the index on disk is wrong or incomplete, so that they are saved again.
    pub(crate) fn compare_with_saved_starts(&mut self, saved: &BTreeSet<(Bytes, RegionId)>) {
        let actual: BTreeSet<_> =
            self.routes.read().by_start.iter().map(|(key, id)| (key.clone(), *id)).collect();
        self.unsaved_starts =
            actual.symmetric_difference(saved).map(|(key, _)| key.clone()).collect();
    }

    /// Takes a key whose entry in the index on disk is out of date. Returns it with the region that starts there.
    pub(crate) fn take_unsaved_start(&mut self) -> Option<(Bytes, Option<RegionId>)> {
        let key = self.unsaved_starts.pop_first()?;
        let id = self.routes.read().by_start.get(&key).copied();
        Some((key, id))
    }

    /// The totals over all regions that have a replica on `store`.
    pub fn store_totals(&self, store: StoreId) -> &StoreTotals {
        self.totals.get(store)
    }

    /// How many regions have a replica on `store`.
    pub fn replica_count(&self, store: StoreId) -> usize {
        self.store_totals(store).replicas.len()
    }

    /// The regions that have a replica on `store`.
    pub fn on_store(&self, store: StoreId) -> impl Iterator<Item = &Arc<RegionRecord>> {
        self.store_totals(store).replicas.iter().filter_map(|id| self.get(id))
    }

    /// The number of regions with a known leader.
    pub fn reported_count(&self) -> usize {
        self.reported_count
    }

    /// Whether every key lies in a region with a known leader. This visits all regions.
    pub fn are_all_keys_reported(&self) -> bool {
        let mut key = &b""[..];
        while let Some(record) = self.by_key(key).filter(|record| record.leader.is_some()) {
            key = &record.region.end_key;
            if key.is_empty() {
                return true;
            }
        }
        false
    }

    /// Returns up to `limit` regions whose id is greater than `id`, in the order of their ids.
    pub fn iter_after(
        &self,
        id: RegionId,
        limit: usize,
    ) -> impl Iterator<Item = &Arc<RegionRecord>> {
        self.by_id.range((Excluded(id), Unbounded)).map(|(_, record)| record).take(limit)
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionRecord>> {
        self.by_id.get(&id)
    }

    /// Returns the table for lookups, which follows all later changes of this tree.
    pub(crate) fn routes(&self) -> &Arc<RwLock<RouteTable>> {
        &self.routes
    }

    /// Replaces all regions, and returns the previous ones. Holders of [`RegionTree::routes`] see the new ones.
    pub(crate) fn replace(&mut self, mut other: RegionTree) -> RegionTree {
        std::mem::swap(&mut *self.routes.write(), &mut *other.routes.write());
        std::mem::swap(&mut self.routes, &mut other.routes);
        std::mem::replace(self, other)
    }

    /// The region that contains `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionRecord>> {
        self.get(self.routes.read().by_key(key)?.id())
    }

    /// The region that ends where the one containing `key` begins.
    pub fn previous(&self, key: &[u8]) -> Option<&Arc<RegionRecord>> {
        self.get(self.routes.read().previous(key)?.id())
    }

    /// The regions that overlap `range`, in the order of their keys, at most `limit`. Holes are skipped.
    pub fn scan(&self, range: KeyBounds<'_>, limit: usize) -> Vec<Arc<RegionRecord>> {
        self.routes.read().scan(range, limit)
    }

    /// Returns the version of the last region that contained `key`, or 0 if there was none.
    fn version_at(&self, key: &[u8]) -> u64 {
        let mut before = self.versions.range::<[u8], _>((Unbounded, Included(key)));
        before.next_back().map_or(0, |(_, version)| *version)
    }

    /// The entries of `versions` inside `range`, without one at its start.
    fn versions_inside(&self, range: KeyBounds<'_>) -> impl Iterator<Item = (&Bytes, &u64)> {
        let later = self.versions.range::<[u8], _>((Excluded(range.start), Unbounded));
        later.take_while(move |(start, _)| is_before_end(start, range.end))
    }

    /// Records that all keys of `region` now have its version.
    fn set_version(&mut self, region: &Region) {
        // The keys after the region keep their version, so read it before the entry that holds it is removed below.
        // Keys are copied, because those of a heartbeat would keep its whole network buffer alive.
        if !region.end_key.is_empty() {
            let version_after = self.version_at(&region.end_key);
            self.versions.insert(Bytes::copy_from_slice(&region.end_key), version_after);
        }

        let covered_keys: Vec<_> =
            self.versions_inside(region.bounds()).map(|(key, _)| key.clone()).collect();
        for key in covered_keys {
            self.versions.remove(&key);
        }
        self.versions.insert(Bytes::copy_from_slice(&region.start_key), region.epoch().version);
    }

    /// Refuses a record that is older than the tree's knowledge of its region or its keys, or that contradicts a
    /// leader's report of the same version. These are rules 1 and 2 of the module docs.
    fn check_epoch(&self, record: &RegionRecord) -> Result<()> {
        planted_bug!(StaleHeartbeat, return Ok(()));
        let id = record.id();
        let epoch = record.region.epoch();

        if let Some(known) = self.by_id.get(&id) {
            let known_epoch = known.region.epoch();
            // A deposed leader may report the current epoch. Only its term gives it away.
            if epoch.is_stale(&known_epoch) || (record.term > 0 && record.term < known.term) {
                return Err(stale_region_error(record, known));
            }
            // Every change of range raises the version, so one of the two records is wrong.
            let has_other_range = record.region.bounds() != known.region.bounds();
            if has_other_range && epoch.version == known_epoch.version && known.has_leader() {
                return Err(stale_region_error(record, known));
            }
        }

        // Versions of different regions are comparable where they overlap, because splits and merges raise them.
        for known in self.scan(record.region.bounds(), usize::MAX) {
            let version = known.region.epoch().version;
            let is_replaceable = version < epoch.version
                || (version == epoch.version && !known.has_leader())
                || known.id() == id;
            if !is_replaceable {
                return Err(stale_region_error(record, &known));
            }
        }

        // Keys that lie in a hole have no record to compare with, but their last version is remembered.
        let inside = self.versions_inside(record.region.bounds()).map(|(_, version)| *version);
        let newest = inside.fold(self.version_at(&record.region.start_key), u64::max);
        if epoch.version < newest {
            return Err(Error::StaleRegion(format!(
                "region is stale: reported {}, but its keys have had version {newest}",
                record.region
            )));
        }
        Ok(())
    }
}

fn stale_region_error(record: &RegionRecord, known: &RegionRecord) -> Error {
    let term = record.term;
    let known_term = known.term;
    Error::StaleRegion(format!(
        "region is stale or claims keys of another: reported {} at term {term}, known {} at term {known_term}",
        record.region, known.region
    ))
}

#[cfg(test)]
mod tests;
