//! Tests of the cluster's garbage collection decisions, on an engine that can lose power.

use super::*;
use crate::gc::{Barrier, BarrierName, GcPhase};
use skerry_proto::gcpb::{KeyRange, ReportRequest, ReportResponse};
use skerry_proto::nodepb::StoreReport;
use skerry_proto::types::Ts;

const DAY_SECONDS: u64 = 24 * 3_600;

/// A cluster with stores 1 and 2.
struct World(Runner);

impl World {
    fn new() -> World {
        let mut world = World(Runner::new());
        let region = parse_region("r2 c1v1 [,) p3@s1");
        let now = world.0.now();
        let begun = world.0.cluster.bootstrap(Some(new_store(1, None, None)), Some(region), now);
        world.persist_and_install(begun);
        let known = world.0.cluster.put_store(Some(new_store(2, None, None)), now);
        world.persist_and_install(known);
        world
    }

    /// Persists and installs a decision, like the server.
    fn persist_and_install<T>(&mut self, decision: Result<Decision<T>>) -> T {
        let Decision { response, changes } = decision.expect("this is allowed");
        self.0.storage().write(&changes, Durability::Synced).expect("in memory");
        let now = self.0.now();
        self.0.cluster.install(changes, now);
        response
    }

    fn decide<T>(&mut self, event: impl FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>) -> T {
        let now = self.0.now();
        let decision = event(&mut self.0.cluster, now);
        self.persist_and_install(decision)
    }

    fn refused<T>(
        &mut self,
        event: impl FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    ) -> String {
        let now = self.0.now();
        match event(&mut self.0.cluster, now) {
            Ok(_) => panic!("this must be refused"),
            Err(error) => error.to_string(),
        }
    }

    /// Advances time and ticks.
    fn pass(&mut self, seconds: u64) {
        self.0.clock.advance_ms(seconds * 1_000);
        self.tick();
        self.tick();
    }

    fn tick(&mut self) {
        let now = self.0.now();
        let is_due = self.0.cluster.is_gc_due(now);
        let drawn = Ts::compose(now.wall_ms.max(self.0.cluster.timestamp_limit_ms), 0);
        let drawn = is_due.then_some(drawn);
        self.decide(|cluster, now| cluster.tick_gc(drawn, now));
    }

    fn report(&mut self, store: u64, report: ReportRequest) {
        self.decide(|cluster, now| cluster.record_gc_report(StoreId::new(store), report, now));
    }

    /// Both stores execute orders until there are none.
    fn collect(&mut self) {
        for _ in 0..4 {
            let order = self.order();
            let free = vec![KeyRange::default()];
            for store in [1, 2] {
                let report = ReportRequest {
                    enforced: order.safe_point,
                    resolved_to: order.resolve_to,
                    free_of_locks: free.clone(),
                    collecting_to: order.collect_to,
                    ..ReportRequest::default()
                };
                self.report(store, report);
            }
            self.tick();
        }
    }

    fn order(&self) -> ReportResponse {
        self.0.cluster.gc_instruction().expect("there is a cluster")
    }

    fn marks(&self) -> (u64, u64) {
        let marks = self.0.cluster.safe_points().expect("there is a cluster");
        (marks.txn(), marks.gc())
    }

    /// Ten minutes before now.
    fn ten_minutes_ago(&self) -> u64 {
        Ts::compose(self.0.now().wall_ms - 600_000, 0).get()
    }
}

#[test]
fn no_round_begins_until_a_rollback_of_the_scheduler_is_acknowledged() {
    let mut world = World::new();
    let from_later_state = StoreReport { id_max: 1_000_000, ..StoreReport::default() };
    world.decide(|cluster, _| cluster.recover_from_stale_copy(StoreId::new(1), &from_later_state));

    world.pass(3_600);
    assert_eq!(world.marks(), (0, 0));

    world.decide(|cluster, now| Ok(cluster.disarm_alarms(now)));
    world.pass(1);
    assert_eq!(world.marks().0, world.ten_minutes_ago());
}

#[test]
fn a_gc_round_targets_ten_minutes_ago_and_survives_power_loss() {
    let mut world = World::new();
    world.pass(599);
    assert_eq!(world.marks(), (0, 0), "it is not time yet");

    world.pass(1);
    let safe_point = world.ten_minutes_ago();
    assert_eq!(world.marks(), (safe_point, 0));
    let order = world.order();
    assert_eq!((order.safe_point, order.resolve_to, order.collect_to), (safe_point, 0, 0));

    world.0.engine = Arc::new(world.0.engine.crash(0));
    world.0.cluster = restore(&world.0.engine, world.0.now());
    assert_eq!(world.marks(), (safe_point, 0));

    world.tick();
    world.collect();
    assert_eq!(world.marks(), (safe_point, safe_point));
    assert_eq!(world.order().collect_to, safe_point);

    let status = world.0.cluster.gc_status(world.0.now()).expect("there is a cluster");
    assert_eq!(
        (status.phase, status.last_round.expect("it ended").safe_point),
        (GcPhase::Idle, safe_point)
    );

    world.pass(599);
    assert_eq!(world.marks().0, safe_point);
    world.pass(1);
    assert_eq!(world.marks().0, world.ten_minutes_ago());
}

#[test]
fn a_barrier_holds_the_safe_point_back_until_it_expires() {
    let mut world = World::new();
    let needed = world.ten_minutes_ago() + 5;
    let backup = BarrierName::new("backup");
    world.decide(|cluster, now| cluster.set_barrier(backup.clone(), needed, 1_000, now));

    world.pass(700);
    world.collect();
    assert_eq!(world.marks(), (needed, needed));

    let obstacle = |world: &World| {
        let status = world.0.cluster.gc_status(world.0.now()).expect("there is a cluster");
        status.blocked_by
    };
    assert!(obstacle(&world).expect("it is held back").contains("backup"));

    let raised = world.decide(|cluster, now| cluster.raise_safe_point(None, needed + 7, now));
    assert_eq!(raised, needed, "no further than the barrier");
    world.tick();
    world.collect();
    assert_eq!(world.order().collect_to, needed, "what a client raises passes no barrier either");

    // The barrier and the client's target have both expired.
    world.pass(DAY_SECONDS + 1);
    world.collect();
    assert_eq!(world.marks().1, world.ten_minutes_ago());
    assert_eq!(obstacle(&world), None);

    let marks = world.0.cluster.safe_points().expect("there is a cluster");
    assert_eq!(marks.expired_barriers(u64::MAX).count(), 0, "its row is gone");
}

/// As JuiceFS does it: every hour, up to three hours back.
#[test]
fn a_client_that_drives_gc_keeps_the_versions_above_its_own_target() {
    type Ask = fn(&mut World, u64) -> u64;
    let ways: [Ask; 3] = [
        |world, target| world.decide(|cluster, now| cluster.raise_safe_point(None, target, now)),
        |world, target| {
            world.decide(|cluster, now| cluster.advance_txn_safe_point(None, target, now)).new
        },
        |world, target| {
            let ask = |cluster: &mut Cluster, now| {
                cluster.update_service_safe_point(None, "gc_worker", i64::MAX, target, now)
            };
            world.decide(ask).ts
        },
    ];
    for ask in ways {
        let mut world = World::new();
        world.pass(700);
        world.collect();
        let present = world.marks().0;
        let three_hours_ago =
            |world: &World| Ts::compose(world.0.now().wall_ms - 3 * 3_600_000, 0).get();
        let target = three_hours_ago(&world);
        assert_eq!(ask(&mut world, target), present, "that is gone already, and no error");
        world.0.cluster = restore(&world.0.engine, world.0.now());
        for _ in 0..2 {
            world.pass(3_600);
            world.collect();
            assert_eq!(world.marks().0, present, "the cluster goes no further by itself");
            let target = three_hours_ago(&world);
            ask(&mut world, target);
        }
        world.pass(3_600);
        let status = world.0.cluster.gc_status(world.0.now()).expect("there is a cluster");
        assert!(status.blocked_by.expect("it is held back").contains("a client"), "people see why");
        let target = three_hours_ago(&world);
        assert_eq!(ask(&mut world, target), target, "three hours have passed");
        world.tick();
        world.collect();
        assert_eq!(world.marks(), (target, target));

        world.pass(DAY_SECONDS + 1);
        assert_eq!(world.marks().0, world.ten_minutes_ago(), "it has not asked for a day");
    }
}

#[test]
fn a_barrier_below_the_safe_point_is_refused() {
    let mut world = World::new();
    world.decide(|cluster, now| cluster.raise_safe_point(None, 50, now));

    let late = BarrierName::new("late");
    assert!(
        world.refused(|cluster, now| cluster.set_barrier(late.clone(), 49, 10, now)).contains("50")
    );

    let barrier = world.decide(|cluster, now| cluster.set_barrier(late.clone(), 50, 10, now));
    let now = world.0.now().wall_ms;
    assert_eq!(barrier, Barrier { ts: 50, expires_ms: Some(now + 10_000) });

    assert_eq!(
        world.decide(|cluster, now| cluster.delete_barrier(late.clone(), now)),
        Some(barrier)
    );
    assert_eq!(world.decide(|cluster, now| cluster.delete_barrier(late.clone(), now)), None);
}

#[test]
fn update_service_safe_point_returns_the_lowest_of_all_services() {
    let mut world = World::new();
    let mut update = |name: &str, ttl, ts| {
        let lowest = world
            .decide(|cluster, now| cluster.update_service_safe_point(None, name, ttl, ts, now));
        (lowest.name, lowest.ts)
    };
    let lowest = |name: &str, ts| (name.to_string(), ts);

    assert_eq!(update("backup", 100, 30), lowest("gc_worker", 0), "nothing was collected yet");
    assert_eq!(update("gc_worker", i64::MAX, 20), lowest("gc_worker", 20));
    assert_eq!(update("feed", 100, 10), lowest("gc_worker", 20), "too late: it sees that");
    assert_eq!(update("gc_worker", i64::MAX, 90), lowest("backup", 30));
    assert_eq!(update("backup", 100, 60), lowest("gc_worker", 30));
    assert_eq!(update("backup", 0, 0), lowest("gc_worker", 30));
    assert_eq!(update("gc_worker", i64::MAX, 90), lowest("gc_worker", 90));

    assert_eq!(world.marks(), (90, 0));
}

/// Data exactly at the safe point is still there.
#[test]
fn a_service_may_need_everything_from_the_safe_point_on() {
    let mut world = World::new();
    let mut update = |name: &str, ttl, ts| {
        world.decide(|cluster, now| cluster.update_service_safe_point(None, name, ttl, ts, now)).ts
    };
    assert_eq!(update("gc_worker", i64::MAX, 20), 20);
    assert_eq!(update("backup", 100, 20), 20);
    assert_eq!(update("gc_worker", i64::MAX, 90), 20, "a backup relies on it");
    assert_eq!(world.marks().0, 20);
}

#[test]
fn a_store_that_was_removed_keeps_no_round_waiting() {
    let mut world = World::new();
    let gone = Store { state: metapb::StoreState::Tombstone.into(), ..new_store(2, None, None) };
    world.decide(|_, _| Ok(Decision { response: (), changes: vec![Change::Store(gone)] }));
    world.decide(|cluster, now| cluster.raise_safe_point(None, 50, now));
    world.tick();
    world.report(1, ReportRequest { enforced: 50, ..ReportRequest::default() });
    world.tick();
    assert_eq!(world.order().resolve_to, 50);
}

/// Timestamps keep rising when the clock is set back, and collection follows them.
#[test]
fn a_clock_that_was_set_back_delays_no_gc_round() {
    let mut world = World::new();
    world.pass(700);
    world.collect();
    let ahead_ms = world.0.now().wall_ms + 3_600_000;
    world.decide(|_, _| {
        Ok(Decision { response: (), changes: vec![Change::TimestampLimit(ahead_ms)] })
    });
    world.pass(1);
    assert_eq!(world.marks().0, Ts::compose(ahead_ms - 600_000, 0).get());
}

/// Timestamps keep rising when the clock is set back, and so do safe points.
#[test]
fn a_clock_that_was_set_back_accepts_every_safe_point_that_has_passed() {
    let mut world = World::new();
    let limit_ms = world.0.now().wall_ms + 3_600_000;
    let until = |ms| Ts::compose(ms, 0).get();
    world.refused(|cluster, now| cluster.raise_safe_point(None, until(limit_ms), now));
    world.decide(|_, _| {
        Ok(Decision { response: (), changes: vec![Change::TimestampLimit(limit_ms)] })
    });
    world.refused(|cluster, now| cluster.raise_safe_point(None, until(limit_ms + 1), now));
    world.decide(|cluster, now| cluster.raise_safe_point(None, until(limit_ms), now));
    world.0.cluster = restore(&world.0.engine, world.0.now());
    world.decide(|cluster, now| cluster.advance_txn_safe_point(None, until(limit_ms), now));
}

#[test]
fn the_gc_safe_point_never_passes_the_txn_safe_point() {
    let mut world = World::new();
    world.decide(|cluster, now| cluster.set_barrier(BarrierName::new("b"), 60, i64::MAX, now));

    for far in [u64::MAX, Ts::compose(world.0.now().wall_ms + 61_000, 0).get()] {
        let refusals = [
            world.refused(|cluster, now| cluster.advance_txn_safe_point(None, far, now)),
            world.refused(|cluster, now| cluster.raise_safe_point(None, far, now)),
            world.refused(|cluster, now| {
                cluster.update_service_safe_point(None, "gc_worker", i64::MAX, far, now)
            }),
        ];
        assert!(refusals.iter().all(|words| words.contains("is in the future")), "{refusals:?}");
    }

    let advance = world.decide(|cluster, now| cluster.advance_txn_safe_point(None, 90, now));
    assert_eq!((advance.old, advance.new), (0, 60));
    assert_eq!(advance.blocker, Some((BarrierName::new("b"), 60)));

    let present = world.decide(|cluster, now| cluster.advance_txn_safe_point(None, 59, now));
    assert_eq!((present.old, present.new), (60, 60), "clients would not understand a refusal");
    assert!(world.refused(|cluster, _| cluster.advance_gc_safe_point(None, 61)).contains("60"));

    let advance = world.decide(|cluster, _| cluster.advance_gc_safe_point(None, 55));
    assert_eq!((advance.old, advance.new), (0, 55));
    assert_eq!(world.decide(|cluster, _| cluster.advance_gc_safe_point(None, 54)).new, 55);
    assert_eq!(world.marks(), (60, 55));
}

#[test]
fn a_cluster_without_a_life_time_collects_on_request() {
    let mut world = World::new();
    world.0.cluster.gc_schedule.life_time = Duration::ZERO;
    world.pass(100_000);
    assert_eq!(world.marks(), (0, 0));
    world.0.cluster.request_gc().expect("there is a cluster");
    world.pass(0);
    world.collect();
    let asked_at = Ts::compose(world.0.now().wall_ms, 0).get();
    assert_eq!(world.marks().1, asked_at);
    assert_eq!(world.order().requested_to, asked_at);
    world.pass(1_000);
    assert_eq!(world.marks().0, asked_at, "it was asked for once, and transactions go on");
}
