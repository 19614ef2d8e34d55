//! A store's safe point: once it is in effect, no request reads or locks below it.

use std::sync::Arc;
use std::time::Duration;

use shuttle::future::block_on;
use shuttle::sync::atomic::{AtomicBool, Ordering};
use shuttle::thread;
use skerry_proto::types::Ts;

use crate::in_any_order;
use crate::kv::txn::timestamps::safe_points::SafePoints;
use crate::time::{Clock, ManualClock};

const LEASE_MS: u64 = 10;
const LEASE: Option<Duration> = Some(Duration::from_millis(LEASE_MS));

#[test]
fn a_read_is_admitted_only_if_gc_cannot_have_removed_its_versions() {
    in_any_order(|| {
        let clock = ManualClock::default();
        let points = SafePoints::new(Arc::new(clock.clone()));
        points.update(Ts::from(10), Duration::ZERO, LEASE);
        let is_complete = AtomicBool::new(true);

        thread::scope(|scope| {
            scope.spawn(|| {
                // After this much silence the scheduler stops waiting for the store, and the others collect.
                clock.advance_ms(LEASE_MS);
                is_complete.store(false, Ordering::SeqCst);
                points.update(Ts::from(50), clock.monotonic(), LEASE);
            });

            for _ in 0..2 {
                scope.spawn(|| {
                    let view = is_complete.load(Ordering::SeqCst);
                    let admitted = points.check_read(Ts::from(40));
                    assert!(view || !matches!(admitted, Ok(true)), "versions are missing");
                });
            }
        });
    });
}

#[test]
fn an_enforced_safe_point_admits_no_older_lock_or_read() {
    in_any_order(|| {
        let points = SafePoints::disabled();
        let is_kept = AtomicBool::new(false);

        thread::scope(|scope| {
            scope.spawn(|| {
                let admission = points.admit_lock(Ts::from(40));
                if admission.is_ok() {
                    assert!(!is_kept.load(Ordering::SeqCst), "all locks were looked at already");
                }
            });

            scope.spawn(|| {
                let has_all = !is_kept.load(Ordering::SeqCst);
                let admitted = points.check_read(Ts::from(40));
                assert!(has_all || !matches!(admitted, Ok(true)), "versions are missing");
            });

            scope.spawn(|| points.update(Ts::from(60), Duration::ZERO, LEASE));
            points.update(Ts::from(50), Duration::ZERO, LEASE);
            if points.enforced() >= Ts::from(50) {
                is_kept.store(true, Ordering::SeqCst);
            }
        });

        assert_eq!((points.announced(), points.enforced()), (Ts::from(60), Ts::from(60)));
    });
}

#[test]
fn a_safe_point_update_wakes_all_waiters() {
    in_any_order(|| {
        let points = SafePoints::new(Arc::new(ManualClock::default()));
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| block_on(points.wait_for_lease()));
            }
            points.update(Ts::from(50), Duration::ZERO, LEASE);
        });
    });
}
