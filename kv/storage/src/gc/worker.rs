//! One store's share of a GC round.
//!
//! 1. [`GcWorker::build_report`] builds the report for the scheduler, and [`GcWorker::on_response`] receives the next
//!    task. If a report may have been lost, the regions are checked for locks again ([`GcWorker::on_report_lost`]).
//! 2. [`GcWorker::run_pass`] visits the regions that the store leads, at the caller's pace: first for locks
//!    ([`super::resolve`]), then for old versions ([`super::collect`]). A region that fails (a split, an election, an
//!    unreachable store) is retried in the next pass, and the error is reported.
//! 3. A region is scanned when its replicas have counted enough changes, or a delete ([`garbage`]). Less garbage waits
//!    for a request, a disk that is short of space, or the region's daily scan. Other regions are neither read nor
//!    woken. The regions of etcd tenants are always skipped, because no transaction can lock their keys.
//! 4. Regions take turns across rounds, so each is collected however slow a round is.
//! 5. Between rounds, a pass does nothing unless a replica has changed its role or epoch.
//!
//! The worker has no clock and no connection. It is driven by a task (`skerry_server::tasks::gc`), or by
//! the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use skerry_base::time::{MonotonicTime, splitmix64};
use skerry_proto::backuppb::Space;
use skerry_proto::etcd::TenantId;
use skerry_proto::gcpb::{KeyRange, ReportRequest, ReportResponse};
use skerry_proto::metapb::{self, DiskUsage};
use skerry_proto::raft_serverpb::{GcScan, GcState};
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::region::garbage;
use skerry_raftstore::shared::replica_table::{AppliedState, ReplicaTable};

use super::collect::collect_region;
use super::resolve::{has_no_locks, resolve_region};
use crate::planted::planted_bug;
use crate::storage::{DiskSpace, RequestContext};
use crate::txn::TxnStore;

/// After this long, regions are checked and reported as free of locks again: a new scheduler leader may have missed the
/// first reports.
const REPORT_RESEND_INTERVAL: Duration = Duration::from_secs(60);

const DAY_MS: u64 = 24 * 3_600_000;

/// The most regions that are collected concurrently. Concurrent writes share disk syncs.
const CONCURRENT_REGIONS_MAX: usize = 4;
/// The most regions whose turn is kept although this store no longer leads them. They may return.
const FORMER_REGIONS_MAX: usize = 65_536;

/// The parts of the store that a [`GcWorker`] uses.
pub struct GcDeps {
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
    pub disk_space: Arc<DiskSpace>,
    /// Returns the regions that the store currently leads.
    pub led_regions: Box<dyn Fn() -> Vec<Arc<metapb::Region>> + Send + Sync>,
    /// Looks up the status of transactions at their primary keys.
    pub client: Arc<dyn TxnStatusClient>,
    /// Called when there is progress to report to the scheduler.
    pub on_progress: Box<dyn Fn() + Send + Sync>,
}

/// Does a store's GC work and tracks its progress. One per store.
pub struct GcWorker {
    deps: GcDeps,
    /// Never held across an await.
    progress: Mutex<Progress>,
}

/// The safe point reached, by region id and version. After a split, a region counts as new.
type SafePointByRegion = BTreeMap<RegionIdAndVersion, u64>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RegionIdAndVersion {
    id: u64,
    version: u64,
}

/// Identifies the transactional data of a region. Raw writes, elections and log truncations do not change it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct DataVersion {
    /// A merge adds data without a write.
    region_version: u64,
    last_write_index: u64,
}

impl DataVersion {
    fn of(applied: &AppliedState) -> DataVersion {
        DataVersion {
            region_version: applied.region.epoch().version,
            last_write_index: applied.written[Space::Transactional as usize],
        }
    }
}

/// The current task and how far it has come. Most of this is reported to the scheduler.
#[derive(Default)]
struct Progress {
    /// The value of `visit_count` at each region's last visit, by id. The lowest is collected first.
    visit_order: BTreeMap<u64, u64>,
    /// The number of attempts to collect a region so far.
    visit_count: u64,
    /// The scheduler's latest response.
    task: ReportResponse,
    /// When `resolved` was last cleared.
    cleared_at: MonotonicTime,
    /// How far each region's locks are resolved.
    resolved: SafePointByRegion,
    /// For each region, the last version of its data that had no locks at all.
    lock_free: BTreeMap<RegionIdAndVersion, DataVersion>,
    /// The value of [`ReplicaTable::role_changes`] before the last collection pass.
    role_changes: Option<u64>,
    /// Ranges that are free of locks up to `resolving_to` and not yet reported.
    lock_free_ranges: Vec<KeyRange>,
    /// The safe point up to which locks are being resolved.
    resolving_to: u64,
    /// The safe point for which resolving was attempted in all regions, successfully or not.
    resolve_attempted_to: u64,
    /// How far each region is collected.
    collected: SafePointByRegion,
    /// The safe point up to which versions are being collected.
    collecting_to: u64,
    /// The safe point of the latest request that collection has reached.
    requested_to: u64,
    /// The number of regions that the store led when the current collection pass began.
    regions: u64,
    /// The number of regions that this pass has yet to collect.
    regions_left: u64,
    records_dropped: u64,
    /// The last error of the latest pass; empty if it had none.
    last_error: String,
}

impl GcWorker {
    pub fn new(deps: GcDeps) -> GcWorker {
        GcWorker { deps, progress: Mutex::default() }
    }

    /// Builds the next report. The caller fills in the header.
    pub fn build_report(&self) -> ReportRequest {
        let mut progress = self.progress.lock();
        ReportRequest {
            header: None,
            store_id: self.deps.store_id.get(),
            enforced: self.enforced_safe_point(),
            resolved_to: progress.resolving_to,
            free_of_locks: std::mem::take(&mut progress.lock_free_ranges),
            collecting_to: progress.collecting_to,
            regions: progress.regions,
            regions_left: progress.regions_left,
            records_dropped: progress.records_dropped,
            obstacle: progress.last_error.clone(),
        }
    }

    /// Returns the enforced safe point: no transaction that began at or below it can still add a lock on this store.
    pub fn enforced_safe_point(&self) -> u64 {
        self.deps.txn.safe_points().enforced().get()
    }

    /// Accepts the scheduler's response to a report. Its safe point is trusted until `requested_at + lease`, or forever
    /// if `lease` is `None`. Returns whether the work to do has changed.
    pub fn on_response(
        &self,
        task: ReportResponse,
        requested_at: MonotonicTime,
        lease: Option<Duration>,
    ) -> bool {
        self.deps.txn.safe_points().update(Ts::from(task.safe_point), requested_at, lease);
        self.deps.txn.safe_points().raise_gc_safe_point(Ts::from(task.collect_to));

        let mut progress = self.progress.lock();
        if progress.task.resolve_to != task.resolve_to {
            // Progress counts for one task only. A restarted scheduler may request the same safe point again later,
            // and then needs every range reported again.
            progress.resolved.clear();
            progress.resolving_to = task.resolve_to;
            progress.lock_free_ranges = Vec::new();
            progress.resolve_attempted_to = 0;
            progress.cleared_at = requested_at;
        } else if requested_at > progress.cleared_at + REPORT_RESEND_INTERVAL {
            progress.resolved.clear();
            progress.cleared_at = requested_at;
        }

        let has_changed = progress.task.resolve_to != task.resolve_to
            || progress.task.collect_to != task.collect_to
            || progress.task.requested_to != task.requested_to;
        progress.task = task;
        has_changed
    }

    /// Called when a report may not have arrived. Forgets the resolved regions, which are cheap to check again.
    pub fn on_report_lost(&self) {
        let mut progress = self.progress.lock();
        progress.resolved.clear();
        progress.resolve_attempted_to = 0;
    }

    /// Carries out the current task, trying each region once. Returns the number of records removed. Awaits `pace`
    /// with the bytes read or written while collecting.
    pub async fn run_pass<F: Future<Output = ()>>(&self, pace: impl Fn(u64) -> F) -> u64 {
        let task = self.progress.lock().task.clone();
        let enforced = self.enforced_safe_point();
        let role_changes = self.replica_table().map(ReplicaTable::role_changes);
        let mut last_error = String::new();
        let mut records_dropped = 0;

        if task.requested_to <= task.collect_to {
            self.accept_request(task.requested_to);
        }

        // Neither phase may go beyond the safe point that this store already enforces. A target of 0 means that the
        // phase has no work.
        if task.resolve_to > 0 && task.resolve_to <= enforced {
            self.resolve(task.resolve_to, &mut last_error).await;
        }
        if task.collect_to > 0
            && task.collect_to <= enforced
            && !self.is_collected(task.collect_to, role_changes)
        {
            records_dropped = self.collect(task.collect_to, &mut last_error, pace).await;
            self.progress.lock().role_changes = role_changes;
        }

        self.progress.lock().last_error = last_error;
        records_dropped
    }

    /// Visits all regions again after a new request, even if a barrier has kept it from raising the safe point.
    fn accept_request(&self, requested_to: u64) {
        let mut progress = self.progress.lock();
        if requested_to > progress.requested_to {
            progress.requested_to = requested_to;
            progress.collected.clear();
            progress.role_changes = None;
        }
    }

    /// Whether an earlier pass has collected all regions up to `up_to`, and the store still leads the same ones.
    fn is_collected(&self, up_to: u64, role_changes: Option<u64>) -> bool {
        let progress = self.progress.lock();
        let has_same_regions = role_changes.is_some() && progress.role_changes == role_changes;
        has_same_regions && progress.collecting_to == up_to && progress.regions_left == 0
    }

    /// Resolves old locks in the regions not yet known to be free of them.
    async fn resolve(&self, up_to: u64, last_error: &mut String) {
        for region in (self.deps.led_regions)() {
            let region_key = id_and_version(&region);
            if self.progress.lock().resolved.get(&region_key) == Some(&up_to) {
                continue;
            }

            let result = match TenantId::from_region(&region) {
                Some(_) => Ok(()),
                None => self.resolve_if_needed(&region, Ts::from(up_to)).await,
            };

            let mut progress = self.progress.lock();
            match result {
                Ok(()) => {
                    progress.resolved.insert(region_key, up_to);
                    // The task may have changed while the region was being resolved.
                    if progress.resolving_to == up_to {
                        progress.lock_free_ranges.push(KeyRange {
                            start_key: region.start_key.clone(),
                            end_key: region.end_key.clone(),
                        });
                        (self.deps.on_progress)();
                    }
                }
                Err(error) => *last_error = format!("locks of region {}: {error}", region.id),
            }
        }

        self.progress.lock().resolve_attempted_to = up_to;
    }

    /// Resolves a region's old locks, unless it had no locks in an earlier round and has not been written since.
    async fn resolve_if_needed(
        &self,
        region: &metapb::Region,
        up_to: Ts,
    ) -> crate::txn::Result<()> {
        let GcDeps { txn, client, .. } = &self.deps;
        let context = self.context(region);
        let region_key = id_and_version(region);

        // A deposed leader sees no new writes, so unchanged data proves nothing unless the replica is resolved.
        let applied = txn.resolved_ts().and_then(|resolved| resolved.applied_at(&context, up_to));
        // A lock in memory changes no data.
        let applied = applied.filter(|_| !txn.has_pessimistic_locks_in_memory(context.region_id));
        if let Some(data_version) = applied.as_ref().map(DataVersion::of) {
            let is_unchanged =
                self.progress.lock().lock_free.get(&region_key) == Some(&data_version);
            if is_unchanged || has_no_locks(txn, &context, up_to, Ts::MAX).await? {
                self.progress.lock().lock_free.insert(region_key, data_version);
                return Ok(());
            }
        }
        resolve_region(txn, &context, up_to, &**client).await
    }

    /// Collects the remaining regions, and returns the number of records removed. Stops early if a new task to resolve
    /// locks arrives.
    async fn collect<F: Future<Output = ()>>(
        &self,
        up_to: u64,
        last_error: &mut String,
        pace: impl Fn(u64) -> F,
    ) -> u64 {
        let dropped_before = self.progress.lock().records_dropped;
        let queue = Mutex::new(self.pending_regions(up_to).into_iter());
        let next_region = || queue.lock().next();

        // Several of these loops run concurrently on the same queue. Each returns its last failure.
        let drain_queue = || async {
            let mut failure = None;
            while let Some(region) = next_region() {
                let result = self.collect_if_needed(&region, Ts::from(up_to), &pace).await;

                let mut progress = self.progress.lock();
                progress.visit_count += 1;
                // Even a failed region goes to the back, so that it cannot starve the others.
                let visit = progress.visit_count;
                progress.visit_order.insert(region.id, visit);

                match result {
                    Ok(()) => {
                        progress.collected.insert(id_and_version(&region), up_to);
                        progress.regions_left -= 1;
                        if progress.regions_left == 0 {
                            (self.deps.on_progress)();
                        }
                    }
                    Err(error) => {
                        failure = Some(format!("garbage of region {}: {error}", region.id));
                    }
                }

                if progress.task.resolve_to > progress.resolve_attempted_to {
                    break;
                }
            }
            failure
        };

        let failures = join_all((0..CONCURRENT_REGIONS_MAX).map(|_| drain_queue())).await;
        if let Some(failure) = failures.into_iter().flatten().next() {
            *last_error = failure;
        }
        self.progress.lock().records_dropped - dropped_before
    }

    /// Collects a region if that is worth a scan, and reports the scan to its replicas.
    async fn collect_if_needed<F: Future<Output = ()>>(
        &self,
        region: &metapb::Region,
        up_to: Ts,
        pace: impl Fn(u64) -> F,
    ) -> crate::txn::Result<()> {
        let txn = &self.deps.txn;
        let context = self.context(region);

        // Read the index before the scan, so that a write during the scan does not count as seen.
        let replica = self.replica_table().and_then(|table| table.get(region.region_id()));
        let applied_index = replica.as_ref().map_or(0, |(applied, _)| applied.index);
        let state = replica.and_then(|(applied, _)| applied.gc);
        if state.is_some_and(|state| !self.needs_scan(region, &state, up_to)) {
            return Ok(());
        }

        let pace = |bytes, records: u64| {
            self.progress.lock().records_dropped += records;
            pace(bytes)
        };
        let finished = collect_region(txn, &context, up_to, pace).await?;
        let scan = GcScan {
            safe_point: up_to.get(),
            applied_index,
            keys: finished.live_keys,
            garbage_ts: finished.next_garbage_ts.get(),
        };
        planted_bug!(LaterGarbageOverlooked, let scan = GcScan { safe_point: u64::MAX - 1, ..scan });
        planted_bug!(LaterGarbageOverlooked, let scan = GcScan { garbage_ts: u64::MAX, ..scan });

        // The garbage is gone even if this write fails. The next round then scans the region again.
        let batch = garbage::encode_scan(region, &scan);
        let permit = txn.permits().acquire(batch.byte_size()).await;
        let _ = txn.storage().async_write(&context, batch, permit).await;
        Ok(())
    }

    /// Whether a region is worth a scan at the safe point `up_to`.
    fn needs_scan(&self, region: &metapb::Region, state: &GcState, up_to: Ts) -> bool {
        planted_bug!(WriteAfterSearchOverlooked if state.keys > 0, return false);

        // Each region's day begins at another time, so that the daily scans are spread out.
        let day = |ts: Ts| (ts.physical_ms() + splitmix64(region.id) % DAY_MS) / DAY_MS;
        let is_short_of_space =
            |peer: &metapb::Peer| self.deps.disk_space.usage_of(peer.store()) >= DiskUsage::Short;

        let garbage_ts = Ts::from(state.garbage_ts);
        Ts::from(state.first_due_ts) <= up_to
            || garbage_ts <= Ts::from(self.progress.lock().requested_to)
            || (garbage_ts <= up_to && region.peers.iter().any(is_short_of_space))
            || day(garbage_ts) < day(up_to)
    }

    /// Returns the regions still to be collected in the order of their turns, and updates the progress counters.
    fn pending_regions(&self, up_to: u64) -> Vec<Arc<metapb::Region>> {
        let mut regions = (self.deps.led_regions)();
        let led_versions: BTreeSet<RegionIdAndVersion> =
            regions.iter().map(|region| id_and_version(region)).collect();
        let mut progress = self.progress.lock();

        // Forget regions that have split or are now led by another store.
        progress.collected.retain(|region_key, _| led_versions.contains(region_key));
        progress.resolved.retain(|region_key, _| led_versions.contains(region_key));
        progress.lock_free.retain(|region_key, _| led_versions.contains(region_key));

        regions.retain(|region| progress.collected.get(&id_and_version(region)) != Some(&up_to));
        regions.retain(|region| TenantId::from_region(region).is_none());

        if progress.visit_order.len() > led_versions.len() + FORMER_REGIONS_MAX {
            let led_ids: BTreeSet<u64> = led_versions.iter().map(|region| region.id).collect();
            progress.visit_order.retain(|id, _| led_ids.contains(id));
        }

        // A new region goes last. After a restart all regions are new, so ties are broken by a hash: the order must not
        // be the same each time.
        let last_visit = progress.visit_count;
        for region in &regions {
            progress.visit_order.entry(region.id).or_insert(last_visit);
        }
        regions.sort_by_key(|region| {
            (progress.visit_order[&region.id], splitmix64(region.id ^ up_to))
        });

        let was_finished = progress.collecting_to == up_to && progress.regions_left == 0;
        progress.regions = led_versions.len() as u64;
        progress.collecting_to = up_to;
        progress.regions_left = regions.len() as u64;
        if regions.is_empty() && !was_finished {
            (self.deps.on_progress)();
        }
        regions
    }

    /// Returns the state of the store's replicas, or `None` if its storage is not replicated.
    fn replica_table(&self) -> Option<&ReplicaTable> {
        self.deps.txn.resolved_ts().map(|resolved| resolved.replicas().table())
    }

    fn context(&self, region: &metapb::Region) -> RequestContext {
        let GcDeps { store_id, txn, .. } = &self.deps;
        RequestContext::for_local_leader(region, *store_id, txn.key_codec().version)
    }
}

fn id_and_version(region: &metapb::Region) -> RegionIdAndVersion {
    RegionIdAndVersion { id: region.id, version: region.epoch().version }
}
