//! The cluster's garbage collection decisions: safe points, barriers and rounds ([`crate::gc`]).
//!
//! TiKV clients may drive collection themselves, and expect nothing to be collected beyond their target (JuiceFS keeps
//! three hours). So the target is remembered for a day, and automatic collection does not pass it
//! ([`Marks::driven_to`]). With PD only clients move the safe points, so a target below the current safe point is not
//! an error: the client gets the current value, which it can handle.

use std::time::Duration;

use bytes::Bytes;
use skerry_proto::types::{StoreId, Ts};

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::gc::marks::DRIVER;
use crate::gc::round::{Finished, StoreProgress};
use crate::gc::{
    Barrier, BarrierName, Collection, GcSchedule, Marks, Order, Phase, Points, Report, Scope,
};
use crate::persist::Change;
use crate::state::keyspace::is_living;
use crate::state::moment::Moment;

/// How far a safe point may be ahead of the clock. Timestamps can lead the clock after a restart or a small step back.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// How long after its last request a client counts as driving collection.
const DRIVES_SECONDS: i64 = 24 * 3_600;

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
    fn of(name: &BarrierName) -> BarrierOwner {
        let is_of_cluster = name.scope.is_none() && !name.is_global;
        if is_of_cluster && name.name.starts_with("scheduled-backup") {
            BarrierOwner::ScheduledBackup
        } else if is_of_cluster && name.name.starts_with("backup-") {
            BarrierOwner::ManualBackup
        } else {
            BarrierOwner::Client
        }
    }
}

/// A safe point before and after it was raised.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advance {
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
    pub marks: Marks,
    pub phase: Phase,
    /// The round's safe point.
    pub target: u64,
    /// Time since the round began.
    pub age: Duration,
    /// The last round finished since the scheduler started.
    pub last: Option<Finished>,
    /// Each store's latest report.
    pub stores: Vec<(StoreId, StoreProgress)>,
    /// The first key that may have locks in the way, while they are being resolved.
    pub unresolved: Option<Bytes>,
    /// A description of whatever blocks collection.
    pub obstacle: Option<String>,
    pub gc_schedule: GcSchedule,
}

impl Cluster {
    /// The safe points and their barriers.
    pub fn marks(&self) -> Result<&Marks> {
        self.settings()?;
        Ok(&self.collection.marks)
    }

    /// The safe points and barriers as seen from `scope`.
    pub fn marks_of(&self, scope: Scope) -> Result<Marks> {
        let keyspace = scope.map(|id| self.keyspace_by_id(id)).transpose()?;
        if let Some(over) = keyspace.filter(|keyspace| !is_living(keyspace.state())) {
            return Err(invalid(format!("keyspace {:?} is archived", over.name)));
        }
        Ok(self.marks()?.of(scope))
    }

    /// The safe points of the cluster, then those of each keyspace that is not archived, with its own barriers.
    pub fn all_marks(&self) -> Result<Vec<(Scope, Marks)>> {
        let marks = self.marks()?;
        let of_keyspaces = marks.by_keyspace(self.keyspaces.living());
        let mut all = vec![(None, marks.clone())];
        all.extend(of_keyspaces.into_iter().map(|(id, marks)| (Some(id), marks)));
        Ok(all)
    }

    /// The gc safe point. Versions below it may be gone.
    pub fn safe_point(&self) -> Result<u64> {
        Ok(self.marks()?.gc())
    }

    /// Raises both safe points towards `wanted`, as far as barriers allow, and returns the gc safe point. This is the
    /// legacy call, which cannot name the blocking barrier.
    pub fn raise_safe_point(
        &self,
        scope: Scope,
        wanted: u64,
        now: Moment,
    ) -> Result<Decision<u64>> {
        let marks = self.marks_of(scope)?;
        let known = marks.gc();
        // Only a rise is checked: a lower target changes no safe point.
        if wanted > known {
            self.check_not_future(wanted, now)?;
        }
        let lowest = marks.lowest(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);
        let answer = known.max(wanted.min(lowest));
        // Record the client's own target, not the one reached, so that collection may go on to it when a barrier ends.
        let mut changes = self.driven(scope, wanted, now);
        changes.extend((answer != known).then_some(raised_gc(scope, &marks, answer)));
        Ok(Decision { answer, changes })
    }

    /// Raises the txn safe point as far as barriers let it.
    pub fn advance_txn_safe_point(
        &self,
        scope: Scope,
        target: u64,
        now: Moment,
    ) -> Result<Decision<Advance>> {
        let marks = self.marks_of(scope)?;
        let old = marks.txn();
        self.check_not_future(target, now)?;
        let (new, blocker) = marks.reach(target, now.wall_ms);
        let blocker = blocker.map(|name| {
            let stands_at = marks.barrier(name, now.wall_ms).map_or(0, |barrier| barrier.ts);
            (name.clone(), stands_at)
        });
        let mut changes = self.driven(scope, target, now);
        changes.extend((new != old).then_some(raised_txn(scope, &marks, new)));
        Ok(Decision { answer: Advance { old, new, blocker }, changes })
    }

    /// Raises the gc safe point, at most to the txn safe point. Clients recognise this error, and those below, by PD's
    /// error name in the text.
    pub fn advance_gc_safe_point(&self, scope: Scope, target: u64) -> Result<Decision<Advance>> {
        let marks = self.marks_of(scope)?;
        let (old, txn) = (marks.gc(), marks.txn());
        if target > txn {
            return Err(invalid(format!(
                "ErrGCSafePointExceedsTxnSafePoint: gc safe point {target} is above the txn safe point, {txn}"
            )));
        }
        let new = target.max(old);
        let changes = if new == old { vec![] } else { vec![raised_gc(scope, &marks, new)] };
        Ok(Decision { answer: Advance { old, new, blocker: None }, changes })
    }

    /// Creates or moves a barrier. `ts` must not be below the txn safe point.
    pub fn set_barrier(
        &self,
        name: BarrierName,
        ts: u64,
        ttl_seconds: i64,
        now: Moment,
    ) -> Result<Decision<Barrier>> {
        let txn = self.marks_of(name.scope)?.txn();
        if name.name.is_empty() || name.name == DRIVER {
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
        let barrier = Barrier::standing(ts, ttl_seconds, now.wall_ms);
        Ok(Decision { answer: barrier, changes: vec![Change::Barrier(name, barrier)] })
    }

    fn check_barrier_limits(&self, name: &BarrierName, now: Moment) -> Result<()> {
        // An existing barrier can always be moved, or it would hold back collection.
        let marks = &self.collection.marks;
        if marks.barrier(name, now.wall_ms).is_some() {
            return Ok(());
        }
        if name.name.len() > BARRIER_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "the name of a barrier or service has at most {BARRIER_NAME_BYTES_MAX} bytes"
            )));
        }

        let owner = BarrierOwner::of(name);
        let others = marks
            .barriers(now.wall_ms)
            .filter(|(other, _)| other.name != DRIVER && BarrierOwner::of(other) == owner);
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
        let answer = self.marks_of(name.scope)?.barrier(&name, now.wall_ms);
        let changes = answer.map(|_| Change::BarrierGone(name)).into_iter().collect();
        Ok(Decision { answer, changes })
    }

    /// The legacy call for all of the above. A service sets a barrier at `ts`, or deletes it with a TTL of 0 or less;
    /// [`DRIVER`] instead raises the txn safe point towards `ts`. Returns the lowest service safe point. If `ts` is
    /// already below the txn safe point no barrier is set, which the service detects from the higher result.
    pub fn update_service_safe_point(
        &self,
        scope: Scope,
        name: &str,
        ttl_seconds: i64,
        ts: u64,
        now: Moment,
    ) -> Result<Decision<MinServiceSafePoint>> {
        // Work on a copy: the response must show the effect of changes that are not installed yet.
        let mut marks = self.marks_of(scope)?;
        let mut changes = Vec::new();
        if name == DRIVER {
            if ttl_seconds != i64::MAX {
                return Err(invalid(format!(
                    "{DRIVER} has no time limit: its TTL is {}",
                    i64::MAX
                )));
            }
            self.check_not_future(ts, now)?;
            let (reached, _) = marks.reach(ts, now.wall_ms);
            changes = self.driven(scope, ts, now);
            changes.extend((reached > marks.txn()).then_some(raised_txn(scope, &marks, reached)));
            marks.install_txn(reached);
        } else if ttl_seconds <= 0 {
            let name = BarrierName::within(scope, name);
            marks.remove_barrier(&name);
            changes = self.delete_barrier(name, now)?.changes;
        } else if ts >= marks.txn() {
            let Decision { answer, changes: put_up } =
                self.set_barrier(BarrierName::within(scope, name), ts, ttl_seconds, now)?;
            marks.install_barrier(BarrierName::within(scope, name), answer);
            changes = put_up;
        }
        let driver = MinServiceSafePoint {
            name: DRIVER.to_string(),
            ttl_seconds: i64::MAX,
            ts: marks.txn(),
        };
        let answer = match marks.lowest(now.wall_ms) {
            Some((name, barrier)) if barrier.ts <= driver.ts => MinServiceSafePoint {
                name: if name.scope == scope { name.name.clone() } else { name.to_string() },
                ttl_seconds: barrier.seconds_left(now.wall_ms),
                // A cluster barrier may be below a keyspace's safe point.
                ts: driver.ts,
            },
            _ => driver,
        };
        Ok(Decision { answer, changes })
    }

    /// Records the target of a client that drives collection. A target of 0 is only a query.
    fn driven(&self, scope: Scope, target: u64, now: Moment) -> Vec<Change> {
        // A keyspace's target acts as a barrier for the cluster, so it must not be below the cluster's safe point.
        let floor = scope.map_or(0, |_| self.collection.marks.txn());
        let barrier = Barrier::standing(target.max(floor), DRIVES_SECONDS, now.wall_ms);
        let change = Change::Barrier(BarrierName::within(scope, DRIVER), barrier);
        if target == 0 { Vec::new() } else { vec![change] }
    }

    /// Rejects a safe point in the future: it could not be lowered, so all transactions would be too old until then.
    /// Timestamps may be ahead of the clock, for instance if it was set back, but never of the oracle's limit.
    fn check_not_future(&self, target: u64, now: Moment) -> Result<()> {
        let clock_ms = now.wall_ms.saturating_add(milliseconds(AHEAD_MAX));
        if Ts::from(target).physical_ms() <= clock_ms.max(self.timestamps_ms) {
            return Ok(());
        }
        Err(invalid(format!(
            "safe point {target} is in the future: it is a timestamp, milliseconds since 1970 times {}, and now is {}",
            Ts::LOGICAL_COUNT,
            now.wall_ms
        )))
    }

    /// Lets the next round begin at once.
    pub fn want_collection(&mut self) -> Result<()> {
        self.settings()?;
        self.collection.round.is_wanted = true;
        Ok(())
    }

    /// Whether it appears to be time to raise the txn safe point. If so, the caller must allocate a timestamp.
    pub fn collection_is_due(&self, now: Moment) -> bool {
        let Collection { marks, round } = &self.collection;
        let GcSchedule { life_time, interval } = self.gc_schedule;
        if !self.is_bootstrapped() || !round.may_begin() {
            return false;
        }
        let reach_ms = self.own_reach_ms(self.latest_ms(now), now);
        // The safe point itself shows when the last round began, so the interval also holds across restarts.
        let is_late = match marks.txn() {
            0 => now.since(self.began) >= interval,
            txn => reach_ms >= Ts::from(txn).physical_ms().saturating_add(milliseconds(interval)),
        };
        round.is_wanted || (is_late && !life_time.is_zero())
    }

    /// Advances collection: raises the txn safe point when due, starts a round if it has risen for any reason, and
    /// checks the stores' acknowledgements.
    ///
    /// `drawn` is a timestamp allocated after [`Cluster::collection_is_due`] returned true. The clock is not safe to
    /// use: set back, it would stall collection; briefly ahead, it would irreversibly put the safe point above later
    /// timestamps.
    pub fn collection_tick(&mut self, drawn: Option<Ts>, now: Moment) -> Result<Decision<()>> {
        if !self.is_bootstrapped() {
            return Ok(Decision { answer: (), changes: vec![] });
        }
        let members: Vec<StoreId> =
            self.stores.iter().filter(|it| !it.is_tombstone()).map(|it| it.id()).collect();
        // Check again: the cluster was unlocked while the timestamp was allocated.
        let wanted = drawn.filter(|_| self.collection_is_due(now)).map(|drawn| {
            let reach_ms = self.own_reach_ms(drawn.physical_ms(), now);
            Ts::compose(reach_ms, 0).get()
        });
        let of_all_keyspaces = self.reach_of_keyspaces(now);
        let Collection { marks, round } = &mut self.collection;
        let mut changes: Vec<Change> =
            marks.expired(now.wall_ms).map(Change::BarrierGone).collect();
        // A manual request stays pending until a tick has a timestamp to serve it with.
        round.is_wanted &= wanted.is_none();
        if let Some(wanted) = wanted.max(of_all_keyspaces) {
            let (reached, _) = marks.reach(wanted, now.wall_ms);
            changes.extend((reached > marks.txn()).then_some(Change::TxnSafePoint(reached)));
        }
        // A round needs a durable target, so a safe point that was raised above begins its round at a later tick.
        let lowest = marks.lowest(now.wall_ms).map_or(u64::MAX, |(_, barrier)| barrier.ts);
        round.begin(marks.txn().min(lowest), now);
        round.tick(&members, now);
        Ok(Decision { answer: (), changes })
    }

    /// The lowest txn safe point of all keyspaces, capped at the target of a client that drives the whole cluster.
    fn reach_of_keyspaces(&self, now: Moment) -> Option<u64> {
        let marks = &self.collection.marks;
        let lowest = self.keyspaces.living().map(|id| marks.points(id).txn).min()?;
        self.has_keyspaces().then(|| lowest.min(marks.driven_to(now.wall_ms).unwrap_or(u64::MAX)))
    }

    /// The target of automatic collection at time `latest_ms`, in Unix milliseconds.
    fn own_reach_ms(&self, latest_ms: u64, now: Moment) -> u64 {
        let reach_ms = latest_ms.saturating_sub(milliseconds(self.gc_schedule.life_time));
        let driven = self.collection.marks.driven_to(now.wall_ms);
        driven.map_or(reach_ms, |driven| reach_ms.min(Ts::from(driven).physical_ms()))
    }

    /// An upper bound of the current time: the clock, or the timestamp limit if that is later.
    fn latest_ms(&self, now: Moment) -> u64 {
        now.wall_ms.max(self.timestamps_ms)
    }

    /// Records a store's progress. Call [`Cluster::collection_order`] for the response once the changes are installed.
    pub fn collection_report(
        &mut self,
        store: StoreId,
        report: Report,
        now: Moment,
    ) -> Result<Decision<()>> {
        self.settings()?;
        self.stores.registered(store)?;
        let Collection { marks, round } = &mut self.collection;
        let resolved = round.report(store, report, now);
        // A client may have raised the gc safe point further already, and it must not fall.
        let news = resolved.filter(|resolved| *resolved > marks.gc());
        Ok(Decision { answer: (), changes: news.map(Change::SafePoint).into_iter().collect() })
    }

    /// The current order for all stores.
    pub fn collection_order(&self) -> Result<Order> {
        let marks = self.marks()?;
        Ok(self.collection.round.order(marks.txn(), marks.gc()))
    }

    pub fn gc_status(&self, now: Moment) -> Result<GcStatus> {
        self.settings()?;
        let Collection { marks, round } = &self.collection;
        let is_resolving = round.phase() == Phase::Resolve;
        Ok(GcStatus {
            marks: marks.clone(),
            phase: round.phase(),
            target: round.target(),
            age: now.since(round.began()),
            last: round.last(),
            stores: round.stores().map(|(id, standing)| (id, standing.clone())).collect(),
            unresolved: if is_resolving { round.first_missing() } else { None },
            obstacle: self.obstacle(now),
            gc_schedule: self.gc_schedule,
        })
    }

    /// Describes the first thing that blocks collection.
    fn obstacle(&self, now: Moment) -> Option<String> {
        let Collection { marks, round } = &self.collection;
        let blocked = round.stores().find(|(_, standing)| !standing.report.obstacle.is_empty());
        if let Some((id, standing)) = blocked {
            return Some(format!("store {}: {}", id.get(), standing.report.obstacle));
        }
        if round.phase() == Phase::Announce {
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
        let (_, blocker) = marks.reach(Ts::compose(reach_ms, 0).get(), now.wall_ms);
        match (blocker, marks.driven_to(now.wall_ms)) {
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
        self.stores.resolved(store, ts)
    }

    /// The minimum over stores that lead a region: together they cover all keys, and a dead store holds nothing back.
    pub fn resolved_ts(&self) -> Result<u64> {
        let leading = self.stores()?.filter(|it| !self.regions.on(it.id()).leaders.is_empty());
        Ok(leading.map(|store| store.resolved_ts).min().unwrap_or(0))
    }
}

/// The row that raises the txn safe point of `scope`.
fn raised_txn(scope: Scope, marks: &Marks, txn: u64) -> Change {
    let points = Points { txn, gc: marks.gc() };
    scope.map_or(Change::TxnSafePoint(txn), |id| Change::KeyspacePoints(id, points))
}

/// The row that raises the gc safe point of `scope`, and the txn safe point if that is lower.
fn raised_gc(scope: Scope, marks: &Marks, gc: u64) -> Change {
    let points = Points { txn: marks.txn().max(gc), gc };
    scope.map_or(Change::SafePoint(gc), |id| Change::KeyspacePoints(id, points))
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
