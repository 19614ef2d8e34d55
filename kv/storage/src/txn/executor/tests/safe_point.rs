//! The safe point as requests see it: nothing is read or locked below it, and its lease expires.

use skerry_base::time::{Clock, ManualClock};

use super::*;

fn get_at(ts: u64) -> Get {
    Get { key: key("k"), rules: ReadRules::at(Ts::from(ts)) }
}

fn is_too_old<T>(answer: Option<Result<T>>) -> bool {
    matches!(answer, Some(Err(Error::TooOld { .. })))
}

#[test]
fn below_the_safe_point_nothing_is_read_and_no_old_transaction_locks_any_more() {
    let mut world = World::new();
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();
    world.write(commit("k", 10, 20)).unwrap();
    // Its client has hung up.
    drop(world.begin(put("slow", 30, CommitMode::TwoPhase)));
    world.store.safe_points().update(Ts::from(50), Duration::ZERO, None);
    assert_eq!(world.store.safe_points().enforced(), Ts::ZERO, "an old lock is still on its way");
    assert!(world.writer.flush());
    assert_eq!(world.store.safe_points().enforced(), Ts::from(50));

    let batch =
        |ts| BatchGet { keys: vec![key("k")], rules: get_at(ts).rules, response_bytes_max: 99 };
    for mut read in [
        world.begin_read(get_at(49)),
        world.begin_read(batch(49)),
        world.begin_read(scan_at(Ts::from(49))),
    ] {
        assert!(is_too_old(poll(&mut read)), "what it would have to see may be gone");
    }
    assert!(matches!(poll(&mut world.begin_read(batch(50))), Some(Ok(()))));
    for mut late in [
        without_output(world.begin(put("k", 50, CommitMode::TwoPhase))),
        without_output(world.begin_lock(lock("k", 50, 60), None)),
    ] {
        assert!(is_too_old(poll(&mut late)), "the record of its outcome may be gone");
    }
    world.write(commit("slow", 30, 40)).expect("what old ones have locked may be ended");
    world.write(put("k", 51, CommitMode::TwoPhase)).expect("it began later");
}

#[test]
fn reads_wait_for_an_update_when_the_safe_point_lease_has_expired() {
    let clock = ManualClock::default();
    let lease = Some(Duration::from_secs(60));
    let points = SafePoints::new(Arc::new(clock.clone()));
    points.update(Ts::from(5), clock.monotonic(), lease);
    let mut world = World::keeping(points.clone());
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();
    world.write(commit("k", 10, 20)).unwrap();
    clock.advance_ms(60_000);

    let mut read = world.begin_read(get_at(30));
    let mut old = world.begin_read(get_at(6));
    let mut write = world.begin(put("other", 31, CommitMode::TwoPhase));
    assert!(poll(&mut read).is_none() && poll(&mut old).is_none() && poll(&mut write).is_none());
    assert!(!world.writer.flush(), "the others may collect above it by now");
    world
        .write(Rollback { keys: vec![key("m")], start_ts: Ts::from(7) })
        .expect("it locks nothing");

    points.update(Ts::from(25), clock.monotonic(), lease);
    assert!(matches!(poll(&mut read), Some(Ok(()))));
    assert!(is_too_old(poll(&mut old)));
    world.finish(write).unwrap();
}
