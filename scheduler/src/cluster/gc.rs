//! The cluster's garbage collection decisions: safe points, barriers and rounds ([`crate::gc`]).
//!
//! TiKV clients may drive collection themselves, and expect nothing to be collected beyond their target (JuiceFS keeps
//! three hours). So the target is remembered for a day, and automatic collection does not pass it
//! ([`SafePoints::client_target_ts`]). With PD, only clients move the safe points. A target below the current safe
//! point is therefore not an error here: the client gets the current value, which it can handle.

use std::time::Duration;

use bytes::Bytes;
use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::types::{StoreId, Ts};

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::gc::round::{FinishedRound, StoreProgress};
use crate::gc::safe_points::GC_WORKER_SERVICE;
use crate::gc::{
    Barrier, BarrierName, GcPhase, GcSchedule, GcScope, KeyspaceSafePoints, SafePoints,
};
use crate::persist::Change;
use crate::state::backup::{MANUAL_BARRIER_PREFIX, SCHEDULED_BARRIER_PREFIX};
use crate::state::keyspace::is_live;
use crate::state::moment::Moment;

/// How far a safe point may be ahead of the clock. Timestamps can lead the clock after a restart or a small step back.
const SAFE_POINT_LEAD_MAX: Duration = Duration::from_secs(60);

/// How long after its last request a client counts as driving collection.
const CLIENT_TARGET_TTL_SECONDS: i64 = 24 * 3_600;

/// The maximum number of barriers of one [`BarrierOwner`]. All are in memory, and many calls copy them.
pub(super) const BARRIERS_MAX: usize = 2_048;
const BARRIER_NAME_BYTES_MAX: usize = 256;

/// Who has set a barrier. Each owner has its own limit, so that the barriers of clients cannot stop backups.
#[derive(PartialEq, Eq)]
enum BarrierOwner {
    ScheduledBackup,
    ManualBackup,
    Client,
}

impl BarrierOwner {
    fn from_name(name: &BarrierName) -> BarrierOwner {
        let is_cluster_scoped = name.scope.is_none() && !name.is_global;
        if is_cluster_scoped && name.name.starts_with(SCHEDULED_BARRIER_PREFIX) {
            BarrierOwner::ScheduledBackup
        } else if is_cluster_scoped && name.name.starts_with(MANUAL_BARRIER_PREFIX) {
            BarrierOwner::ManualBackup
        } else {
            BarrierOwner::Client
        }
    }
}

/// A safe point before and after it was raised.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePointAdvance {
    pub old: u64,
    pub new: u64,
    /// The barrier that holds the safe point back, and that barrier's timestamp.
    pub blocker: Option<(BarrierName, u64)>,
}

/// The lowest barrier, for the legacy service safe point API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MinServiceSafePoint {
    /// The name of the service that owns the barrier.
    pub name: String,
    /// The remaining lifetime.
    pub ttl_seconds: i64,
    pub ts: u64,
}

/// The state of garbage collection, for display.
#[derive(Clone, Debug)]
pub struct GcStatus {
    pub safe_points: SafePoints,
    pub phase: GcPhase,
    /// The round's safe point.
    pub target: u64,
    /// Time since the round began.
    pub age: Duration,
    /// The last round finished since the scheduler started.
    pub last_round: Option<FinishedRound>,
    /// Each store's latest report.
    pub stores: Vec<(StoreId, StoreProgress)>,
    /// While locks are being resolved, the first key that may still have unresolved locks.
    pub first_unresolved_key: Option<Bytes>,
    /// A description of whatever blocks collection.
    pub blocked_by: Option<String>,
    pub gc_schedule: GcSchedule,
}

impl Cluster {
    /// The safe points and their barriers.
    pub fn safe_points(&self) -> Result<&SafePoints> {
        self.check_bootstrapped()?;
        Ok(&self.safe_points)
    }

    /// The safe points and barriers as seen from `scope`.
    pub fn safe_points_for(&self, scope: GcScope) -> Result<SafePoints> {
        let keyspace = scope.map(|id| self.keyspace_by_id(id)).transpose()?;
        if let Some(archived) = keyspace.filter(|keyspace| !is_live(keyspace.state())) {
            return Err(invalid(format!("keyspace {:?} is archived", archived.name)));
        }
        Ok(self.safe_points()?.for_scope(scope))
    }

    /// The safe points of the cluster, then those of each keyspace that is not archived, with its own barriers.
    pub fn all_safe_points(&self) -> Result<Vec<(GcScope, SafePoints)>> {
        let safe_points = self.safe_points()?;
        let by_keyspace = safe_points.by_keyspace(self.keyspaces.live_ids());
        let mut all = vec![(None, safe_points.clone())];
        all.extend(by_keyspace.into_iter().map(|(id, safe_points)| (Some(id), safe_points)));
        Ok(all)
    }

    /// The gc safe point. Versions below it may be gone.
    pub fn gc_safe_point(&self) -> Result<u64> {
        Ok(self.safe_points()?.gc())
    }

    /// Raises both safe points towards `target`, as far as barriers allow, and returns the gc safe point. This is the
    /// legacy call, which cannot name the blocking barrier.
    pub fn raise_safe_point(
        &self,
        scope: GcScope,
        target: u64,
        now: Moment,
    ) -> Result<Decision<u64>> {
        let safe_points = self.safe_points_for(scope)?;
        let old = safe_points.gc();
        // Only a rise is checked: a lower target changes no safe point.
        if target > old {
            self.check_not_future(target, now)?;
        }

        let barrier_ts =
            safe_points.lowest_barrier(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);
        let new = old.max(target.min(barrier_ts));

        // Record the client's own target, not the one reached, so that collection may go on to it when a barrier ends.
        let mut changes = self.record_client_target(scope, target, now);
        if new != old {
            changes.push(gc_safe_point_change(scope, &safe_points, new));
        }
        Ok(Decision { response: new, changes })
    }

    /// Raises the txn safe point towards `target`, as far as barriers allow.
    pub fn advance_txn_safe_point(
        &self,
        scope: GcScope,
        target: u64,
        now: Moment,
    ) -> Result<Decision<SafePointAdvance>> {
        let safe_points = self.safe_points_for(scope)?;
        let old = safe_points.txn();
        self.check_not_future(target, now)?;

        let (new, blocker) = safe_points.clamp_to_barriers(target, now.wall_ms);
        let blocker = blocker.map(|name| {
            let barrier_ts = safe_points.barrier(name, now.wall_ms).map_or(0, |barrier| barrier.ts);
            (name.clone(), barrier_ts)
        });

        let mut changes = self.record_client_target(scope, target, now);
        if new != old {
            changes.push(txn_safe_point_change(scope, &safe_points, new));
        }
        Ok(Decision { response: SafePointAdvance { old, new, blocker }, changes })
    }

    /// Raises the gc safe point to `target`, which must not be above the txn safe point.
    pub fn advance_gc_safe_point(
        &self,
        scope: GcScope,
        target: u64,
    ) -> Result<Decision<SafePointAdvance>> {
        let safe_points = self.safe_points_for(scope)?;
        let old = safe_points.gc();
        let txn = safe_points.txn();
        if target > txn {
            // Clients recognise this error by PD's error name in the text.
            return Err(invalid(format!(
                "ErrGCSafePointExceedsTxnSafePoint: gc safe point {target} is above the txn safe point, {txn}"
            )));
        }

        let new = target.max(old);
        let changes =
            if new == old { vec![] } else { vec![gc_safe_point_change(scope, &safe_points, new)] };
        Ok(Decision { response: SafePointAdvance { old, new, blocker: None }, changes })
    }

    /// Creates or moves a barrier. `ts` must not be below the txn safe point.
    pub fn set_barrier(
        &self,
        name: BarrierName,
        ts: u64,
        ttl_seconds: i64,
        now: Moment,
    ) -> Result<Decision<Barrier>> {
        let txn = self.safe_points_for(name.scope)?.txn();
        if name.name.is_empty() || name.name == GC_WORKER_SERVICE {
            return Err(invalid(format!("a barrier cannot be called {:?}", name.name)));
        }
        self.check_barrier_limits(&name, now)?;
        if ts < txn || ttl_seconds <= 0 {
            // Clients recognise a barrier behind the safe point by PD's error name in the text.
            let text = format!(
                "{}barrier {:?} at {ts} for {ttl_seconds} s: the txn safe point is {txn} already, and the time must \
                 not be 0",
                if ts < txn { "ErrGCBarrierTSBehindTxnSafePoint: " } else { "" },
                name.name
            );
            return Err(invalid(text));
        }

        let barrier = Barrier::with_ttl(ts, ttl_seconds, now.wall_ms);
        Ok(Decision { response: barrier, changes: vec![Change::Barrier(name, barrier)] })
    }

    /// Rejects a new barrier if its name is too long, or if its owner has too many.
    fn check_barrier_limits(&self, name: &BarrierName, now: Moment) -> Result<()> {
        // An existing barrier can always be moved, or it would hold back collection.
        let safe_points = &self.safe_points;
        if safe_points.barrier(name, now.wall_ms).is_some() {
            return Ok(());
        }
        if name.name.len() > BARRIER_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "the name of a barrier or service has at most {BARRIER_NAME_BYTES_MAX} bytes"
            )));
        }

        let owner = BarrierOwner::from_name(name);
        let others = safe_points.barriers(now.wall_ms).filter(|(other, _)| {
            other.name != GC_WORKER_SERVICE && BarrierOwner::from_name(other) == owner
        });
        if others.count() >= BARRIERS_MAX {
            return Err(invalid(format!(
                "there are {BARRIERS_MAX} barriers already; `skerry ctl gc status` lists them"
            )));
        }
        Ok(())
    }

    /// Deletes a barrier, and returns it if it was active.
    pub fn delete_barrier(
        &self,
        name: BarrierName,
        now: Moment,
    ) -> Result<Decision<Option<Barrier>>> {
        let response = self.safe_points_for(name.scope)?.barrier(&name, now.wall_ms);
        let changes = response.map(|_| Change::BarrierRemoved(name)).into_iter().collect();
        Ok(Decision { response, changes })
    }

    /// Serves PD's legacy service safe point call, and returns the lowest service safe point.
    ///
    /// A service sets a barrier at `ts`, or deletes it with a TTL of 0 or less. If `ts` is already below the txn safe
    /// point, no barrier is set, which the service detects from the higher result. [`GC_WORKER_SERVICE`] instead raises
    /// the txn safe point towards `ts`.
    pub fn update_service_safe_point(
        &self,
        scope: GcScope,
        name: &str,
        ttl_seconds: i64,
        ts: u64,
        now: Moment,
    ) -> Result<Decision<MinServiceSafePoint>> {
        // Work on a copy: the response must show the effect of changes that are not installed yet.
        let mut safe_points = self.safe_points_for(scope)?;
        let mut changes = Vec::new();
        if name == GC_WORKER_SERVICE {
            if ttl_seconds != i64::MAX {
                return Err(invalid(format!(
                    "{GC_WORKER_SERVICE} has no time limit: its TTL is {}",
                    i64::MAX
                )));
            }
            self.check_not_future(ts, now)?;
            let (new_txn, _) = safe_points.clamp_to_barriers(ts, now.wall_ms);
            changes = self.record_client_target(scope, ts, now);
            if new_txn > safe_points.txn() {
                changes.push(txn_safe_point_change(scope, &safe_points, new_txn));
            }
            safe_points.install_txn(new_txn);
        } else if ttl_seconds <= 0 {
            let name = BarrierName::scoped(scope, name);
            safe_points.remove_barrier(&name);
            changes = self.delete_barrier(name, now)?.changes;
        } else if ts >= safe_points.txn() {
            let name = BarrierName::scoped(scope, name);
            let decision = self.set_barrier(name.clone(), ts, ttl_seconds, now)?;
            safe_points.install_barrier(name, decision.response);
            changes = decision.changes;
        }

        let gc_worker = MinServiceSafePoint {
            name: GC_WORKER_SERVICE.to_string(),
            ttl_seconds: i64::MAX,
            ts: safe_points.txn(),
        };
        let response = match safe_points.lowest_barrier(now.wall_ms) {
            Some((name, barrier)) if barrier.ts <= gc_worker.ts => MinServiceSafePoint {
                name: if name.scope == scope { name.name.clone() } else { name.to_string() },
                ttl_seconds: barrier.seconds_left(now.wall_ms),
                // A cluster barrier may be below a keyspace's safe point.
                ts: gc_worker.ts,
            },
            _ => gc_worker,
        };
        Ok(Decision { response, changes })
    }

    /// Records the target of a client that drives collection. A target of 0 is only a query.
    fn record_client_target(&self, scope: GcScope, target: u64, now: Moment) -> Vec<Change> {
        if target == 0 {
            return Vec::new();
        }

        // A keyspace's target acts as a barrier for the cluster, so it must not be below the cluster's safe point.
        let floor = if scope.is_some() { self.safe_points.txn() } else { 0 };
        let barrier = Barrier::with_ttl(target.max(floor), CLIENT_TARGET_TTL_SECONDS, now.wall_ms);
        vec![Change::Barrier(BarrierName::scoped(scope, GC_WORKER_SERVICE), barrier)]
    }

    /// Rejects a safe point in the future: it could not be lowered, so all transactions would be too old until then.
    /// Timestamps may be ahead of the clock, for instance if it was set back, but never of the oracle's limit.
    fn check_not_future(&self, target: u64, now: Moment) -> Result<()> {
        let clock_ms = now.wall_ms.saturating_add(milliseconds(SAFE_POINT_LEAD_MAX));
        if Ts::from(target).physical_ms() <= clock_ms.max(self.timestamp_limit_ms) {
            return Ok(());
        }

        Err(invalid(format!(
            "safe point {target} is in the future: it is a timestamp, milliseconds since 1970 times {}, and now is {}",
            Ts::LOGICAL_COUNT,
            now.wall_ms
        )))
    }

    /// Lets the next round begin at once, and has it scan every region that may have garbage.
    pub fn request_gc(&mut self) -> Result<()> {
        self.check_bootstrapped()?;
        self.gc_round.is_requested = true;
        Ok(())
    }

    /// Whether it appears to be time to raise the txn safe point. If so, the caller must allocate a timestamp.
    pub fn is_gc_due(&self, now: Moment) -> bool {
        let Cluster { safe_points, gc_round: round, .. } = self;
        let GcSchedule { life_time, interval } = self.gc_schedule;
        if !self.is_bootstrapped() || !round.may_begin() {
            return false;
        }

        let target_ms = self.auto_gc_target_ms(self.latest_ms(now), now);
        // The safe point itself shows when the last round began, so the interval also holds across restarts.
        let has_interval_passed = match safe_points.txn() {
            0 => now.since(self.placement.started_at()) >= interval,
            txn => target_ms >= Ts::from(txn).physical_ms().saturating_add(milliseconds(interval)),
        };
        round.is_requested
            || (has_interval_passed && !life_time.is_zero() && !self.may_have_lost_state())
    }

    /// Advances collection: raises the txn safe point when due, starts a round if it has risen for any reason, and
    /// checks the stores' acknowledgements.
    ///
    /// `fresh_ts` is a timestamp allocated after [`Cluster::is_gc_due`] returned true. The clock is not safe to
    /// use: set back, it would stall collection; briefly ahead, it would irreversibly put the safe point above later
    /// timestamps.
    pub fn tick_gc(&mut self, fresh_ts: Option<Ts>, now: Moment) -> Result<Decision<()>> {
        if !self.is_bootstrapped() {
            return Ok(Decision::unchanged(()));
        }

        let store_ids: Vec<StoreId> =
            self.placement.registered_stores().map(|store| store.id()).collect();

        // Check again: the cluster was unlocked while the timestamp was allocated.
        let target = fresh_ts.filter(|_| self.is_gc_due(now)).map(|fresh_ts| {
            let target_ms = self.auto_gc_target_ms(fresh_ts.physical_ms(), now);
            Ts::compose(target_ms, 0).get()
        });
        let keyspace_target = self.min_keyspace_safe_point(now);

        let Cluster { safe_points, gc_round: round, .. } = self;
        let mut changes: Vec<Change> =
            safe_points.expired_barriers(now.wall_ms).map(Change::BarrierRemoved).collect();

        let barrier_ts =
            safe_points.lowest_barrier(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);

        // A manual request stays pending until a tick has a timestamp to serve it with.
        if let Some(target) = target
            && std::mem::take(&mut round.is_requested)
        {
            let (new_txn, _) = safe_points.clamp_to_barriers(target, now.wall_ms);
            round.requested_to = new_txn.min(barrier_ts);
        }
        if let Some(target) = target.max(keyspace_target) {
            let (new_txn, _) = safe_points.clamp_to_barriers(target, now.wall_ms);
            if new_txn > safe_points.txn() {
                changes.push(Change::TxnSafePoint(new_txn));
            }
        }

        // A round needs a durable target, so a safe point that was raised above begins its round at a later tick.
        round.begin(safe_points.txn().min(barrier_ts), now);
        round.tick(&store_ids, now);
        Ok(Decision { response: (), changes })
    }

    /// The lowest txn safe point of all keyspaces, capped at the target of a client that drives the whole cluster.
    fn min_keyspace_safe_point(&self, now: Moment) -> Option<u64> {
        if !self.placement.has_keyspaces() {
            return None;
        }

        let safe_points = &self.safe_points;
        let lowest = self.keyspaces.live_ids().map(|id| safe_points.for_keyspace(id).txn).min()?;
        let client_target = safe_points.client_target_ts(now.wall_ms).unwrap_or(u64::MAX);
        Some(lowest.min(client_target))
    }

    /// The target of automatic collection at time `latest_ms`, in Unix milliseconds.
    fn auto_gc_target_ms(&self, latest_ms: u64, now: Moment) -> u64 {
        let target_ms = latest_ms.saturating_sub(milliseconds(self.gc_schedule.life_time));
        let client_target = self.safe_points.client_target_ts(now.wall_ms);
        client_target
            .map_or(target_ms, |client_target| target_ms.min(Ts::from(client_target).physical_ms()))
    }

    /// An upper bound of the current time: the later of the clock and the timestamp limit.
    fn latest_ms(&self, now: Moment) -> u64 {
        now.wall_ms.max(self.timestamp_limit_ms)
    }

    /// Records a store's progress. Call [`Cluster::gc_instruction`] for the response once the changes are installed.
    pub fn record_gc_report(
        &mut self,
        store: StoreId,
        report: ReportRequest,
        now: Moment,
    ) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        // Reject the report of an unknown or removed store.
        self.placement.store_records().registered(store)?;

        let resolved = self.gc_round.record_report(store, report, now);
        // A client may have raised the gc safe point further already, and it must not fall.
        let new_gc = resolved.filter(|resolved| *resolved > self.safe_points.gc());
        Ok(Decision {
            response: (),
            changes: new_gc.map(Change::GcSafePoint).into_iter().collect(),
        })
    }

    /// Returns the current garbage collection instruction, which is the same for all stores.
    pub fn gc_instruction(&self) -> Result<ReportResponse> {
        let safe_points = self.safe_points()?;
        Ok(self.gc_round.instruction(safe_points.txn(), safe_points.gc()))
    }

    pub fn gc_status(&self, now: Moment) -> Result<GcStatus> {
        self.check_bootstrapped()?;
        let Cluster { safe_points, gc_round: round, .. } = self;
        let is_resolving = round.phase() == GcPhase::Resolve;
        Ok(GcStatus {
            safe_points: safe_points.clone(),
            phase: round.phase(),
            target: round.target(),
            age: now.since(round.started_at()),
            last_round: round.last_finished(),
            stores: round.stores().map(|(id, progress)| (id, progress.clone())).collect(),
            first_unresolved_key: if is_resolving { round.first_unresolved_key() } else { None },
            blocked_by: self.gc_blocker(now),
            gc_schedule: self.gc_schedule,
        })
    }

    /// Describes the first thing that blocks collection.
    fn gc_blocker(&self, now: Moment) -> Option<String> {
        let Cluster { safe_points, gc_round: round, .. } = self;
        let blocked = round.stores().find(|(_, progress)| !progress.report.obstacle.is_empty());
        if let Some((id, progress)) = blocked {
            return Some(format!("store {}: {}", id.get(), progress.report.obstacle));
        }

        if round.phase() == GcPhase::Announce {
            let has_acknowledged = |id: StoreId| {
                round.stores().any(|(store_id, progress)| {
                    store_id == id && progress.report.enforced >= round.target()
                })
            };
            let lagging_store =
                self.placement.registered_stores().find(|store| !has_acknowledged(store.id()));
            return lagging_store.map(|store| {
                let id = store.id().get();
                format!("store {id} has not yet acknowledged the safe point")
            });
        }

        let target_ms =
            self.latest_ms(now).saturating_sub(milliseconds(self.gc_schedule.life_time));
        let (_, blocker) =
            safe_points.clamp_to_barriers(Ts::compose(target_ms, 0).get(), now.wall_ms);
        match (blocker, safe_points.client_target_ts(now.wall_ms)) {
            (Some(name), _) => {
                Some(format!("barrier {:?} still needs older versions", name.to_string()))
            }
            (None, Some(client_target)) if Ts::from(client_target).physical_ms() < target_ms => {
                let seconds = (self.latest_ms(now) - Ts::from(client_target).physical_ms()) / 1_000;
                Some(format!("a client that runs its own GC has asked to keep {seconds} s"))
            }
            _ => None,
        }
    }
}

/// Returns the change that raises the txn safe point of `scope`.
fn txn_safe_point_change(scope: GcScope, safe_points: &SafePoints, txn: u64) -> Change {
    let points = KeyspaceSafePoints { txn, gc: safe_points.gc() };
    scope.map_or(Change::TxnSafePoint(txn), |id| Change::KeyspaceSafePoints(id, points))
}

/// Returns the change that raises the gc safe point of `scope`. A lower txn safe point rises with it.
fn gc_safe_point_change(scope: GcScope, safe_points: &SafePoints, gc: u64) -> Change {
    let points = KeyspaceSafePoints { txn: safe_points.txn().max(gc), gc };
    scope.map_or(Change::GcSafePoint(gc), |id| Change::KeyspaceSafePoints(id, points))
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
