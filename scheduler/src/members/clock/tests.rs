//! A majority of wrong clocks. `members/tests.rs` has the cases with one.

use skerry_base::time::ManualClock;

use super::*;

const YEAR: u64 = 365 * 86_400_000;
const SAVED: u64 = 50 * YEAR;
const RIGHT: u64 = SAVED + 60_000;
const BEHIND: u64 = RIGHT - YEAR;
const AHEAD: u64 = RIGHT + YEAR;

const DISPUTED: Option<ClockConflict> = Some(ClockConflict::BehindSavedTime { saved_ms: SAVED });

fn leader(wall_ms: u64) -> (ManualClock, Arc<MajorityClock>) {
    let machine = ManualClock::at(wall_ms);
    let clock = MajorityClock::new(Arc::new(machine.clone()), "a:1", 1);
    clock.on_become_leader(SAVED);
    (machine, clock)
}

/// The report of a process that has started with this clock.
fn started(wall_ms: u64) -> NodeReport {
    NodeReport { process: wall_ms, wall_ms, steady_ms: wall_ms, ..NodeReport::default() }
}

/// The same, after it has learned the right time.
fn running(wall_ms: u64) -> NodeReport {
    NodeReport { cluster_ms: RIGHT, ..started(wall_ms) }
}

fn hear(clock: &MajorityClock, address: &str, report: NodeReport) {
    clock.on_report(address, report);
    clock.settle(&["b:1", "c:1"], SAVED);
}

fn hear_both(clock: &MajorityClock, report: NodeReport) {
    hear(clock, "b:1", report.clone());
    hear(clock, "c:1", report);
}

#[test]
fn clocks_behind_the_saved_time_are_disputed_until_they_are_set_or_confirmed() {
    for third in [BEHIND, RIGHT, AHEAD] {
        for is_confirmed in [false, true] {
            let (machine, clock) = leader(BEHIND);
            hear(&clock, "b:1", started(BEHIND));
            hear(&clock, "c:1", started(third));
            assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, DISPUTED));
            assert_eq!(clock.own_report(&Dialer::default()).cluster_ms, 0);

            if is_confirmed {
                assert_eq!(clock.confirm(), Some(BEHIND));
            } else {
                machine.set_wall_ms(RIGHT);
                hear(&clock, "b:1", NodeReport { wall_ms: RIGHT, ..started(BEHIND) });
            }
            let expected = if is_confirmed { BEHIND } else { RIGHT };
            assert_eq!((clock.wall_ms(), clock.conflict()), (expected, None));
        }
    }
}

#[test]
fn a_clock_that_is_ahead_does_not_win_because_the_other_is_behind() {
    let (machine, clock) = leader(AHEAD);
    hear(&clock, "b:1", started(BEHIND));
    machine.advance_ms(5_000);
    clock.settle(&["b:1", "c:1"], SAVED);
    assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, Some(ClockConflict::NoMajority)));
}

#[test]
fn a_single_machine_that_starts_behind_is_disputed() {
    let (_, clock) = leader(BEHIND);
    clock.on_report("a:2", started(BEHIND));
    clock.settle(&["a:2"], SAVED);
    assert_eq!((clock.wall_ms(), clock.conflict()), (SAVED, DISPUTED));
}

#[test]
fn a_node_that_has_kept_running_outweighs_a_restarted_majority() {
    for wrong in [BEHIND, AHEAD] {
        for third in [RIGHT, wrong] {
            let (_, clock) = leader(wrong);
            hear(&clock, "b:1", started(wrong));
            assert!(!clock.is_established());

            hear(&clock, "c:1", running(third));
            hear(&clock, "b:1", running(wrong));
            assert_eq!((clock.wall_ms(), clock.is_established()), (RIGHT, true));
        }
    }
}

#[test]
fn an_established_time_outlasts_the_restart_of_a_majority() {
    for wrong in [BEHIND, AHEAD] {
        let (_, clock) = leader(RIGHT);
        hear_both(&clock, running(RIGHT));
        hear_both(&clock, started(wrong));
        hear_both(&clock, running(wrong));
        assert_eq!(clock.wall_ms(), RIGHT);

        // The last reports from before the clocks were set are not mistaken for less delayed ones.
        hear_both(&clock, NodeReport { process: wrong, ..running(RIGHT) });
        assert_eq!(clock.wall_ms(), RIGHT);
    }
}

#[test]
fn a_long_downtime_needs_neither_all_nodes_nor_an_operator() {
    let (machine, clock) = leader(AHEAD);
    hear(&clock, "b:1", started(AHEAD));
    assert!(!clock.is_settled());

    machine.advance_ms(5_000);
    clock.settle(&["b:1", "c:1"], SAVED);
    assert_eq!((clock.wall_ms(), clock.is_established()), (AHEAD + 5_000, true));
}

#[test]
fn a_leader_whose_machine_was_frozen_is_corrected() {
    let (_, clock) = leader(RIGHT);
    hear_both(&clock, running(RIGHT));
    hear_both(&clock, NodeReport { process: RIGHT, ..running(RIGHT + 600_000) });
    assert_eq!(clock.wall_ms(), RIGHT + 600_000);
}

#[test]
fn a_step_of_most_clocks_can_be_confirmed_without_a_restart() {
    for stepped in [BEHIND, AHEAD] {
        let (machine, clock) = leader(RIGHT);
        machine.set_wall_ms(stepped);
        hear(&clock, "b:1", running(RIGHT));
        assert_eq!(clock.confirm(), None, "one against one");

        let report = NodeReport { wall_ms: stepped, ..running(RIGHT) };
        hear_both(&clock, report.clone());
        assert_eq!((clock.wall_ms(), clock.confirm()), (RIGHT, Some(stepped)));

        hear_both(&clock, report);
        hear_both(&clock, NodeReport { process: RIGHT, cluster_ms: stepped, ..started(stepped) });
        assert_eq!(clock.wall_ms(), stepped);
    }
}

#[test]
fn a_former_leader_takes_over_the_time_that_was_confirmed_meanwhile() {
    let (_, clock) = leader(RIGHT);
    hear(&clock, "b:1", running(RIGHT));

    let node = Some(NodeReport { cluster_ms: BEHIND, ..started(BEHIND) });
    clock.on_hello(&HelloMessage {
        address: "b:1".into(),
        leads: true,
        node,
        ..HelloMessage::default()
    });
    clock.on_become_leader(BEHIND);
    clock.settle(&["b:1"], BEHIND);
    assert_eq!(clock.wall_ms(), BEHIND);
}
