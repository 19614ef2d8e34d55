//! One store's share of a GC round.
//!
//! 1. [`GcWorker::build_report`] builds the report for the scheduler, and [`GcWorker::on_response`] takes its orders. If a
//!    report may have been lost, the regions are checked for locks again ([`GcWorker::on_report_lost`]).
//! 2. [`GcWorker::run_pass`] visits the regions that the store leads, at the caller's pace: first for locks
//!    ([`super::resolve`]), then for old versions ([`super::collect`]). A region that fails (a split, an election, an
//!    unreachable store) is retried in the next pass, and the error is reported.
//! 3. Regions take turns across rounds, so each is collected however slow a round is. One that has applied nothing
//!    since its last search is neither read nor woken, until the safe point reaches a version that the search has seen.
//!    Nor is that of an etcd tenant, where no transaction can lock.
//!
//! What it does not do: it has no clock and no connection. It is driven by a task (`skerry_server::tasks::gc`), or by
//! the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use skerry_base::time::splitmix64;
use skerry_proto::etcd::TenantId;
use skerry_proto::gcpb::{KeyRange, ReportRequest, ReportResponse};
use skerry_proto::metapb;
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::{StoreId, Ts};

use super::collect::collect_region;
use super::resolve::resolve_region;
use crate::planted::planted;
use crate::storage::RequestContext;
use crate::txn::TxnStore;

/// After this long, regions are checked and reported as free of locks again: a new scheduler leader may have missed the
/// first reports.
const REPORT_RESEND_INTERVAL: Duration = Duration::from_secs(60);

/// The regions that are collected at once, so that their writes share syncs.
const CONCURRENT_REGIONS_MAX: usize = 4;
/// Regions that are no longer led here keep their turns, in case they return, up to this many.
const FORMER_REGIONS_MAX: usize = 65_536;

/// The parts of the store that a [`GcWorker`] uses.
pub struct GcDeps {
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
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
type SafePointByRegion = BTreeMap<(u64, u64), u64>;

/// What a store remembers about a region from round to round.
#[derive(Clone, Copy, Default)]
struct RegionGcState {
    /// The lowest goes first.
    visit_order: u64,
    /// The applied index before its last complete search, and the safe point below which that has left no garbage.
    last_clean_scan: Option<(u64, Ts)>,
}

#[derive(Default)]
struct Progress {
    /// By region id.
    region_states: BTreeMap<u64, RegionGcState>,
    visit_count: u64,
    /// The scheduler's latest response.
    task: ReportResponse,
    /// When `resolved` was last cleared.
    cleared_at: Duration,
    /// How far each region's locks are resolved.
    resolved: SafePointByRegion,
    /// Ranges that are free of locks up to `resolving_to` and not yet reported.
    lock_free_ranges: Vec<KeyRange>,
    resolving_to: u64,
    /// The safe point for which resolving was attempted in all regions, successfully or not.
    resolve_attempted_to: u64,
    /// How far each region is collected.
    collected: SafePointByRegion,
    collecting_to: u64,
    /// How many regions there are to collect, and how many of them are not done yet.
    regions: u64,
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

    /// Takes the scheduler's order. Its safe point is trusted until `asked_at + lease`; `None` means forever.
    /// Returns whether the work to do has changed.
    pub fn on_response(
        &self,
        order: ReportResponse,
        asked_at: Duration,
        lease: Option<Duration>,
    ) -> bool {
        self.deps.txn.safe_points().update(Ts::from(order.safe_point), asked_at, lease);
        self.deps.txn.safe_points().raise_gc_safe_point(Ts::from(order.collect_to));
        let mut progress = self.progress.lock();
        if progress.task.resolve_to != order.resolve_to {
            // Progress counts for one order only. A restarted scheduler may order the same safe point again later,
            // and then needs every range reported again.
            progress.resolved.clear();
            (progress.resolving_to, progress.lock_free_ranges) = (order.resolve_to, Vec::new());
            (progress.resolve_attempted_to, progress.cleared_at) = (0, asked_at);
        } else if asked_at > progress.cleared_at + REPORT_RESEND_INTERVAL {
            progress.resolved.clear();
            progress.cleared_at = asked_at;
        }
        let is_new = progress.task.resolve_to != order.resolve_to
            || progress.task.collect_to != order.collect_to;
        progress.task = order;
        is_new
    }

    /// Called when a report may not have arrived. Forgets the resolved regions, which are cheap to check again.
    pub fn on_report_lost(&self) {
        let mut progress = self.progress.lock();
        progress.resolved.clear();
        progress.resolve_attempted_to = 0;
    }

    /// Carries out the current order, trying each region once. Returns the number of records removed. Awaits `pace`
    /// with the bytes read or written while collecting.
    pub async fn run_pass<P, F>(&self, pace: P) -> u64
    where
        P: Fn(u64) -> F,
        F: Future<Output = ()>,
    {
        let order = self.progress.lock().task.clone();
        let enforced = self.enforced_safe_point();
        let mut obstacle = String::new();
        let mut dropped = 0;
        if order.resolve_to > 0 && order.resolve_to <= enforced {
            self.resolve(order.resolve_to, &mut obstacle).await;
        }
        if order.collect_to > 0 && order.collect_to <= enforced {
            dropped = self.collect(order.collect_to, &mut obstacle, pace).await;
        }
        self.progress.lock().last_error = obstacle;
        dropped
    }

    /// Resolves old locks in the regions not yet known to be free of them.
    async fn resolve(&self, up_to: u64, obstacle: &mut String) {
        let GcDeps { txn, client, .. } = &self.deps;
        for region in (self.deps.led_regions)() {
            let region_key = id_and_version(&region);
            if self.progress.lock().resolved.get(&region_key) == Some(&up_to) {
                continue;
            }
            let context = self.context(&region);
            let result = match TenantId::from_region(&region) {
                Some(_) => Ok(()),
                None => resolve_region(txn, &context, Ts::from(up_to), &**client).await,
            };
            let mut progress = self.progress.lock();
            match result {
                Ok(()) => {
                    progress.resolved.insert(region_key, up_to);
                    if progress.resolving_to == up_to {
                        let start_key = region.start_key.clone();
                        let end_key = region.end_key.clone();
                        progress.lock_free_ranges.push(KeyRange { start_key, end_key });
                        (self.deps.on_progress)();
                    }
                }
                Err(error) => *obstacle = format!("locks of region {}: {error}", region.id),
            }
        }
        self.progress.lock().resolve_attempted_to = up_to;
    }

    /// Collects the remaining regions. Stops early if a new order to resolve locks arrives.
    async fn collect<P, F>(&self, up_to: u64, obstacle: &mut String, pace: P) -> u64
    where
        P: Fn(u64) -> F,
        F: Future<Output = ()>,
    {
        let before = self.progress.lock().records_dropped;
        let queue = Mutex::new(self.pending_regions(up_to).into_iter());
        let next = || queue.lock().next();
        let work = |_| async {
            let mut failure = None;
            while let Some(region) = next() {
                let result = self.collect_if_needed(&region, Ts::from(up_to), &pace).await;
                let mut progress = self.progress.lock();
                progress.visit_count += 1;
                let visit = RegionGcState {
                    visit_order: progress.visit_count,
                    last_clean_scan: result.as_ref().ok().copied().flatten(),
                };
                progress.region_states.insert(region.id, visit);
                match result {
                    Ok(_) => {
                        progress.collected.insert(id_and_version(&region), up_to);
                        progress.regions_left -= 1;
                        if progress.regions_left == 0 {
                            (self.deps.on_progress)();
                        }
                    }
                    Err(error) => {
                        failure = Some(format!("garbage of region {}: {error}", region.id))
                    }
                }
                if progress.task.resolve_to > progress.resolve_attempted_to {
                    break;
                }
            }
            failure
        };
        if let Some(failure) =
            join_all((0..CONCURRENT_REGIONS_MAX).map(work)).await.into_iter().flatten().next()
        {
            *obstacle = failure;
        }
        self.progress.lock().records_dropped - before
    }

    /// Collects a region, unless it is known to have no garbage. Returns its new [`RegionGcState::last_clean_scan`].
    async fn collect_if_needed<F: Future<Output = ()>>(
        &self,
        region: &metapb::Region,
        up_to: Ts,
        pace: impl Fn(u64) -> F,
    ) -> crate::txn::Result<Option<(u64, Ts)>> {
        let txn = &self.deps.txn;
        let id = region.region_id();
        let applied = match txn.resolved_ts().map(|it| it.replicas().clone()) {
            Some(stored) => {
                txn.run_on_read_pool(move || Ok(stored.replica(id)?.map(|it| it.applied_index)))
                    .await?
            }
            None => None,
        };
        let clean = self.progress.lock().region_states[&region.id].last_clean_scan;
        if let Some((index, next_garbage)) = clean {
            planted!(LaterGarbageOverlooked, let next_garbage = Ts::MAX);
            planted!(WriteAfterSearchOverlooked, let applied = Some(index));
            if applied == Some(index) && up_to < next_garbage {
                return Ok(clean);
            }
        }
        let pace = |bytes, records: u64| {
            self.progress.lock().records_dropped += records;
            pace(bytes)
        };
        let next_garbage = collect_region(txn, &self.context(region), up_to, pace).await?;
        Ok(applied.map(|index| (index, next_garbage)))
    }

    /// Returns the regions still to be collected in the order of their turns, and updates the progress counters.
    fn pending_regions(&self, up_to: u64) -> Vec<Arc<metapb::Region>> {
        let mut led = (self.deps.led_regions)();
        let present: BTreeSet<(u64, u64)> =
            led.iter().map(|region| id_and_version(region)).collect();
        let mut progress = self.progress.lock();
        // Forget regions that have split or are now led by another store.
        progress.collected.retain(|region_key, _| present.contains(region_key));
        progress.resolved.retain(|region_key, _| present.contains(region_key));
        led.retain(|region| progress.collected.get(&id_and_version(region)) != Some(&up_to));
        led.retain(|region| TenantId::from_region(region).is_none());
        if progress.region_states.len() > present.len() + FORMER_REGIONS_MAX {
            progress
                .region_states
                .retain(|id, _| present.range((*id, 0)..=(*id, u64::MAX)).next().is_some());
        }
        // A new region goes last. After a start all are new, and their order must not be the same each time.
        let new = RegionGcState { visit_order: progress.visit_count, last_clean_scan: None };
        for region in led.iter() {
            progress.region_states.entry(region.id).or_insert(new);
        }
        led.sort_by_key(|region| {
            (progress.region_states[&region.id].visit_order, splitmix64(region.id ^ up_to))
        });
        let before = (progress.collecting_to, progress.regions_left);
        progress.regions = present.len() as u64;
        (progress.collecting_to, progress.regions_left) = (up_to, led.len() as u64);
        if led.is_empty() && before != (up_to, 0) {
            (self.deps.on_progress)();
        }
        led
    }

    fn context(&self, region: &metapb::Region) -> RequestContext {
        let GcDeps { store_id, txn, .. } = &self.deps;
        RequestContext::for_local_leader(region, *store_id, txn.key_codec().version)
    }
}

fn id_and_version(region: &metapb::Region) -> (u64, u64) {
    (region.id, region.epoch().version)
}
