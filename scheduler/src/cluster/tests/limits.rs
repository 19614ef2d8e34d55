//! The limits on barriers and alarms.

use super::fixture::{Fixture, at};
use crate::cluster::alarms::{ALARMS_MAX, Alarm};
use crate::cluster::collection::BARRIERS_MAX;
use crate::gc::{Barrier, BarrierName};
use crate::persist::Change;

fn set_service(fixture: &mut Fixture, name: &str, ttl_seconds: i64) -> bool {
    fixture
        .decide(|cluster| cluster.update_service_safe_point(None, name, ttl_seconds, 5, at(0)))
        .is_ok()
}

#[test]
fn barriers_are_limited_and_clients_leave_room_for_backups() {
    let mut fixture = Fixture::new();
    assert!(!set_service(&mut fixture, &"x".repeat(257), 60));

    let barrier = Barrier { ts: 5, expires_ms: None };
    let names = (0..BARRIERS_MAX).map(|number| BarrierName::of(&number.to_string()));
    fixture.install(names.map(|name| Change::Barrier(name, barrier)).collect());
    assert!(!set_service(&mut fixture, "new", 60));
    for name in [BarrierName::global("new"), BarrierName::within(Some(0), "backup-1")] {
        assert!(fixture.cluster.set_barrier(name, 5, 60, at(0)).is_err());
    }
    for name in ["0", "backup-1", "scheduled-backup-log"] {
        assert!(set_service(&mut fixture, name, 60), "{name}");
    }

    assert!(set_service(&mut fixture, "0", 0));
    assert!(set_service(&mut fixture, "new", 60));
}

#[test]
fn reported_alarms_are_limited() {
    let mut fixture = Fixture::new();
    let mut report = |name: String| {
        let alarm = Alarm { name, title: String::new(), advice: String::new() };
        fixture.decide(|cluster| cluster.report_alarm(&alarm)).is_ok()
    };
    assert!(!report("x".repeat(10_000)));

    let accepted = (0..2 * ALARMS_MAX).filter(|number| report(number.to_string())).count();
    assert_eq!(accepted, ALARMS_MAX);
    assert!(report("0".to_string()), "it replaces the earlier one");
}
