//! The cluster's garbage collection decisions: safe points, barriers and rounds ([`crate::gc`]).
//!
//! TiKV clients may drive collection themselves, and expect nothing to be collected beyond their target (JuiceFS keeps
//! three hours). So the target is remembered for a day, and automatic collection does not pass it
//! ([`SafePoints::client_target_ts`]). With PD only clients move the safe points, so a target below the current safe point is not
//! an error: the client gets the current value, which it can handle.

use std::time::Duration;

use bytes::Bytes;
use skerry_proto::types::{StoreId, Ts};

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::gc::round::{FinishedRound, StoreProgress};
use crate::gc::safe_points::GC_WORKER_SERVICE;
use crate::gc::{
    Barrier, BarrierName, GcCoordinator, GcInstruction, GcPhase, GcReport, GcSchedule, GcScope,
    KeyspaceSafePoints, SafePoints,
};
use crate::persist::Change;
use crate::state::backup::{MANUAL_BARRIER_PREFIX, SCHEDULED_BARRIER_PREFIX};
use crate::state::keyspace::is_live;
use crate::state::moment::Moment;

/// How far a safe point may be ahead of the clock. Timestamps can lead the clock after a restart or a small step back.
const SAFE_POINT_LEAD_MAX: Duration = Duration::from_secs(60);

/// How long after its last request a client counts as driving collection.
const CLIENT_TARGET_TTL_SECONDS: i64 = 24 * 3_600;

/// The most barriers of one [`BarrierOwner`]. All are in memory, and many calls copy them.
pub(super) const BARRIERS_MAX: usize = 2_048;
const BARRIER_NAME_BYTES_MAX: usize = 256;

/// Each has its own limit, so that the barriers of clients cannot stop backups.
#[derive(PartialEq, Eq)]
enum BarrierOwner {
    ScheduledBackup,
    ManualBackup,
    Client,
}

impl BarrierOwner {
    fn from_name(name: &BarrierName) -> BarrierOwner {
        let is_of_cluster = name.scope.is_none() && !name.is_global;
        if is_of_cluster && name.name.starts_with(SCHEDULED_BARRIER_PREFIX) {
            BarrierOwner::ScheduledBackup
        } else if is_of_cluster && name.name.starts_with(MANUAL_BARRIER_PREFIX) {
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
    /// The barrier that holds it back, and that barrier's timestamp.
    pub blocker: Option<(BarrierName, u64)>,
}

/// The lowest barrier, for the legacy service safe point API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MinServiceSafePoint {
    /// The service.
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
    /// The first key that may have locks in the way, while they are being resolved.
    pub first_unresolved_key: Option<Bytes>,
    /// A description of whatever blocks collection.
    pub blocked_by: Option<String>,
    pub gc_schedule: GcSchedule,
}

impl Cluster {
    /// The safe points and their barriers.
    pub fn safe_points(&self) -> Result<&SafePoints> {
        self.meta()?;
        Ok(&self.gc.safe_points)
    }

    /// The safe points and barriers as seen from `scope`.
    pub fn safe_points_for(&self, scope: GcScope) -> Result<SafePoints> {
        let keyspace = scope.map(|id| self.keyspace_by_id(id)).transpose()?;
        if let Some(over) = keyspace.filter(|keyspace| !is_live(keyspace.state())) {
            return Err(invalid(format!("keyspace {:?} is archived", over.name)));
        }
        Ok(self.safe_points()?.for_scope(scope))
    }

    /// The safe points of the cluster, then those of each keyspace that is not archived, with its own barriers.
    pub fn all_safe_points(&self) -> Result<Vec<(GcScope, SafePoints)>> {
        let marks = self.safe_points()?;
        let of_keyspaces = marks.by_keyspace(self.keyspaces.live_ids());
        let mut all = vec![(None, marks.clone())];
        all.extend(of_keyspaces.into_iter().map(|(id, marks)| (Some(id), marks)));
        Ok(all)
    }

    /// The gc safe point. Versions below it may be gone.
    pub fn gc_safe_point(&self) -> Result<u64> {
        Ok(self.safe_points()?.gc())
    }

    /// Raises both safe points towards `wanted`, as far as barriers allow, and returns the gc safe point. This is the
    /// legacy call, which cannot name the blocking barrier.
    pub fn raise_safe_point(
        &self,
        scope: GcScope,
        wanted: u64,
        now: Moment,
    ) -> Result<Decision<u64>> {
        let marks = self.safe_points_for(scope)?;
        let known = marks.gc();
        // Only a rise is checked: a lower target changes no safe point.
        if wanted > known {
            self.check_not_future(wanted, now)?;
        }
        let lowest = marks.lowest_barrier(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);
        let response = known.max(wanted.min(lowest));
        // Record the client's own target, not the one reached, so that collection may go on to it when a barrier ends.
        let mut changes = self.record_client_target(scope, wanted, now);
        changes
            .extend((response != known).then_some(gc_safe_point_change(scope, &marks, response)));
        Ok(Decision { response, changes })
    }

    /// Raises the txn safe point as far as barriers let it.
    pub fn advance_txn_safe_point(
        &self,
        scope: GcScope,
        target: u64,
        now: Moment,
    ) -> Result<Decision<SafePointAdvance>> {
        let marks = self.safe_points_for(scope)?;
        let old = marks.txn();
        self.check_not_future(target, now)?;
        let (new, blocker) = marks.clamp_to_barriers(target, now.wall_ms);
        let blocker = blocker.map(|name| {
            let stands_at = marks.barrier(name, now.wall_ms).map_or(0, |barrier| barrier.ts);
            (name.clone(), stands_at)
        });
        let mut changes = self.record_client_target(scope, target, now);
        changes.extend((new != old).then_some(txn_safe_point_change(scope, &marks, new)));
        Ok(Decision { response: SafePointAdvance { old, new, blocker }, changes })
    }

    /// Raises the gc safe point, at most to the txn safe point. Clients recognise this error, and those below, by PD's
    /// error name in the text.
    pub fn advance_gc_safe_point(
        &self,
        scope: GcScope,
        target: u64,
    ) -> Result<Decision<SafePointAdvance>> {
        let marks = self.safe_points_for(scope)?;
        let old = marks.gc();
        let txn = marks.txn();
        if target > txn {
            return Err(invalid(format!(
                "ErrGCSafePointExceedsTxnSafePoint: gc safe point {target} is above the txn safe point, {txn}"
            )));
        }
        let new = target.max(old);
        let changes =
            if new == old { vec![] } else { vec![gc_safe_point_change(scope, &marks, new)] };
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

    fn check_barrier_limits(&self, name: &BarrierName, now: Moment) -> Result<()> {
        // An existing barrier can always be moved, or it would hold back collection.
        let marks = &self.gc.safe_points;
        if marks.barrier(name, now.wall_ms).is_some() {
            return Ok(());
        }
        if name.name.len() > BARRIER_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "the name of a barrier or service has at most {BARRIER_NAME_BYTES_MAX} bytes"
            )));
        }

        let owner = BarrierOwner::from_name(name);
        let others = marks.barriers(now.wall_ms).filter(|(other, _)| {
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

    /// The legacy call for all of the above. A service sets a barrier at `ts`, or deletes it with a TTL of 0 or less;
    /// [`GC_WORKER_SERVICE`] instead raises the txn safe point towards `ts`. Returns the lowest service safe point. If `ts` is
    /// already below the txn safe point no barrier is set, which the service detects from the higher result.
    pub fn update_service_safe_point(
        &self,
        scope: GcScope,
        name: &str,
        ttl_seconds: i64,
        ts: u64,
        now: Moment,
    ) -> Result<Decision<MinServiceSafePoint>> {
        // Work on a copy: the response must show the effect of changes that are not installed yet.
        let mut marks = self.safe_points_for(scope)?;
        let mut changes = Vec::new();
        if name == GC_WORKER_SERVICE {
            if ttl_seconds != i64::MAX {
                return Err(invalid(format!(
                    "{GC_WORKER_SERVICE} has no time limit: its TTL is {}",
                    i64::MAX
                )));
            }
            self.check_not_future(ts, now)?;
            let (reached, _) = marks.clamp_to_barriers(ts, now.wall_ms);
            changes = self.record_client_target(scope, ts, now);
            changes.extend(
                (reached > marks.txn()).then_some(txn_safe_point_change(scope, &marks, reached)),
            );
            marks.install_txn(reached);
        } else if ttl_seconds <= 0 {
            let name = BarrierName::scoped(scope, name);
            marks.remove_barrier(&name);
            changes = self.delete_barrier(name, now)?.changes;
        } else if ts >= marks.txn() {
            let Decision { response, changes: put_up } =
                self.set_barrier(BarrierName::scoped(scope, name), ts, ttl_seconds, now)?;
            marks.install_barrier(BarrierName::scoped(scope, name), response);
            changes = put_up;
        }
        let driver = MinServiceSafePoint {
            name: GC_WORKER_SERVICE.to_string(),
            ttl_seconds: i64::MAX,
            ts: marks.txn(),
        };
        let response = match marks.lowest_barrier(now.wall_ms) {
            Some((name, barrier)) if barrier.ts <= driver.ts => MinServiceSafePoint {
                name: if name.scope == scope { name.name.clone() } else { name.to_string() },
                ttl_seconds: barrier.seconds_left(now.wall_ms),
                // A cluster barrier may be below a keyspace's safe point.
                ts: driver.ts,
            },
            _ => driver,
        };
        Ok(Decision { response, changes })
    }

    /// Records the target of a client that drives collection. A target of 0 is only a query.
    fn record_client_target(&self, scope: GcScope, target: u64, now: Moment) -> Vec<Change> {
        // A keyspace's target acts as a barrier for the cluster, so it must not be below the cluster's safe point.
        let floor = scope.map_or(0, |_| self.gc.safe_points.txn());
        let barrier = Barrier::with_ttl(target.max(floor), CLIENT_TARGET_TTL_SECONDS, now.wall_ms);
        let change = Change::Barrier(BarrierName::scoped(scope, GC_WORKER_SERVICE), barrier);
        if target == 0 { Vec::new() } else { vec![change] }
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

    /// Lets the next round begin at once.
    pub fn request_gc(&mut self) -> Result<()> {
        self.meta()?;
        self.gc.round.is_requested = true;
        Ok(())
    }

    /// Whether it appears to be time to raise the txn safe point. If so, the caller must allocate a timestamp.
    pub fn is_gc_due(&self, now: Moment) -> bool {
        let GcCoordinator { safe_points, round } = &self.gc;
        let GcSchedule { life_time, interval } = self.gc_schedule;
        if !self.is_bootstrapped() || !round.may_begin() {
            return false;
        }
        let reach_ms = self.auto_gc_target_ms(self.latest_ms(now), now);
        // The safe point itself shows when the last round began, so the interval also holds across restarts.
        let is_late = match safe_points.txn() {
            0 => now.since(self.started_at) >= interval,
            txn => reach_ms >= Ts::from(txn).physical_ms().saturating_add(milliseconds(interval)),
        };
        round.is_requested || (is_late && !life_time.is_zero())
    }

    /// Advances collection: raises the txn safe point when due, starts a round if it has risen for any reason, and
    /// checks the stores' acknowledgements.
    ///
    /// `drawn` is a timestamp allocated after [`Cluster::is_gc_due`] returned true. The clock is not safe to
    /// use: set back, it would stall collection; briefly ahead, it would irreversibly put the safe point above later
    /// timestamps.
    pub fn tick_gc(&mut self, drawn: Option<Ts>, now: Moment) -> Result<Decision<()>> {
        if !self.is_bootstrapped() {
            return Ok(Decision { response: (), changes: vec![] });
        }
        let members: Vec<StoreId> =
            self.stores.iter().filter(|it| !it.is_tombstone()).map(|it| it.id()).collect();
        // Check again: the cluster was unlocked while the timestamp was allocated.
        let wanted = drawn.filter(|_| self.is_gc_due(now)).map(|drawn| {
            let reach_ms = self.auto_gc_target_ms(drawn.physical_ms(), now);
            Ts::compose(reach_ms, 0).get()
        });
        let of_all_keyspaces = self.min_keyspace_safe_point(now);
        let GcCoordinator { safe_points, round } = &mut self.gc;
        let mut changes: Vec<Change> =
            safe_points.expired_barriers(now.wall_ms).map(Change::BarrierRemoved).collect();
        // A manual request stays pending until a tick has a timestamp to serve it with.
        round.is_requested &= wanted.is_none();
        if let Some(wanted) = wanted.max(of_all_keyspaces) {
            let (reached, _) = safe_points.clamp_to_barriers(wanted, now.wall_ms);
            changes.extend((reached > safe_points.txn()).then_some(Change::TxnSafePoint(reached)));
        }
        // A round needs a durable target, so a safe point that was raised above begins its round at a later tick.
        let lowest =
            safe_points.lowest_barrier(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);
        round.begin(safe_points.txn().min(lowest), now);
        round.tick(&members, now);
        Ok(Decision { response: (), changes })
    }

    /// The lowest txn safe point of all keyspaces, capped at the target of a client that drives the whole cluster.
    fn min_keyspace_safe_point(&self, now: Moment) -> Option<u64> {
        let marks = &self.gc.safe_points;
        let lowest = self.keyspaces.live_ids().map(|id| marks.for_keyspace(id).txn).min()?;
        self.has_keyspaces()
            .then(|| lowest.min(marks.client_target_ts(now.wall_ms).unwrap_or(u64::MAX)))
    }

    /// The target of automatic collection at time `latest_ms`, in Unix milliseconds.
    fn auto_gc_target_ms(&self, latest_ms: u64, now: Moment) -> u64 {
        let reach_ms = latest_ms.saturating_sub(milliseconds(self.gc_schedule.life_time));
        let driven = self.gc.safe_points.client_target_ts(now.wall_ms);
        driven.map_or(reach_ms, |driven| reach_ms.min(Ts::from(driven).physical_ms()))
    }

    /// An upper bound of the current time: the clock, or the timestamp limit if that is later.
    fn latest_ms(&self, now: Moment) -> u64 {
        now.wall_ms.max(self.timestamp_limit_ms)
    }

    /// Records a store's progress. Call [`Cluster::gc_instruction`] for the response once the changes are installed.
    pub fn record_gc_report(
        &mut self,
        store: StoreId,
        report: GcReport,
        now: Moment,
    ) -> Result<Decision<()>> {
        self.meta()?;
        self.stores.registered(store)?;
        let GcCoordinator { safe_points, round } = &mut self.gc;
        let resolved = round.record_report(store, report, now);
        // A client may have raised the gc safe point further already, and it must not fall.
        let news = resolved.filter(|resolved| *resolved > safe_points.gc());
        Ok(Decision { response: (), changes: news.map(Change::GcSafePoint).into_iter().collect() })
    }

    /// The current order for all stores.
    pub fn gc_instruction(&self) -> Result<GcInstruction> {
        let marks = self.safe_points()?;
        Ok(self.gc.round.instruction(marks.txn(), marks.gc()))
    }

    pub fn gc_status(&self, now: Moment) -> Result<GcStatus> {
        self.meta()?;
        let GcCoordinator { safe_points, round } = &self.gc;
        let is_resolving = round.phase() == GcPhase::Resolve;
        Ok(GcStatus {
            safe_points: safe_points.clone(),
            phase: round.phase(),
            target: round.target(),
            age: now.since(round.started_at()),
            last_round: round.last_finished(),
            stores: round.stores().map(|(id, standing)| (id, standing.clone())).collect(),
            first_unresolved_key: if is_resolving { round.first_unresolved_key() } else { None },
            blocked_by: self.gc_blocker(now),
            gc_schedule: self.gc_schedule,
        })
    }

    /// Describes the first thing that blocks collection.
    fn gc_blocker(&self, now: Moment) -> Option<String> {
        let GcCoordinator { safe_points, round } = &self.gc;
        let blocked = round.stores().find(|(_, standing)| !standing.report.blocked_by.is_empty());
        if let Some((id, standing)) = blocked {
            return Some(format!("store {}: {}", id.get(), standing.report.blocked_by));
        }
        if round.phase() == GcPhase::Announce {
            let has_acknowledged = |id: StoreId| {
                round
                    .stores()
                    .any(|(known, it)| known == id && it.report.enforced >= round.target())
            };
            let silent =
                self.stores.iter().find(|it| !it.is_tombstone() && !has_acknowledged(it.id()));
            return silent.map(|it| {
                let id = it.id().get();
                format!("store {id} has not yet acknowledged the safe point")
            });
        }
        let reach_ms = self.latest_ms(now).saturating_sub(milliseconds(self.gc_schedule.life_time));
        let (_, blocker) =
            safe_points.clamp_to_barriers(Ts::compose(reach_ms, 0).get(), now.wall_ms);
        match (blocker, safe_points.client_target_ts(now.wall_ms)) {
            (Some(name), _) => {
                Some(format!("barrier {:?} still needs older versions", name.to_string()))
            }
            (None, Some(driven)) if Ts::from(driven).physical_ms() < reach_ms => {
                let seconds = (self.latest_ms(now) - Ts::from(driven).physical_ms()) / 1_000;
                Some(format!("a client that runs its own GC has asked to keep {seconds} s"))
            }
            _ => None,
        }
    }

    /// Clients pick the timestamps of stale reads by these. Not persisted, because stores report every few seconds.
    pub fn report_resolved_ts(&mut self, store: StoreId, ts: u64) -> Result<()> {
        self.store(store)?;
        self.stores.record_resolved_ts(store, ts)
    }

    /// The minimum over stores that lead a region: together they cover all keys, and a dead store holds nothing back.
    pub fn resolved_ts(&self) -> Result<u64> {
        let leading =
            self.stores()?.filter(|it| !self.regions.store_totals(it.id()).leaders.is_empty());
        Ok(leading.map(|store| store.resolved_ts).min().unwrap_or(0))
    }
}

/// The row that raises the txn safe point of `scope`.
fn txn_safe_point_change(scope: GcScope, marks: &SafePoints, txn: u64) -> Change {
    let points = KeyspaceSafePoints { txn, gc: marks.gc() };
    scope.map_or(Change::TxnSafePoint(txn), |id| Change::KeyspaceSafePoints(id, points))
}

/// The row that raises the gc safe point of `scope`, and the txn safe point if that is lower.
fn gc_safe_point_change(scope: GcScope, marks: &SafePoints, gc: u64) -> Change {
    let points = KeyspaceSafePoints { txn: marks.txn().max(gc), gc };
    scope.map_or(Change::GcSafePoint(gc), |id| Change::KeyspaceSafePoints(id, points))
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
