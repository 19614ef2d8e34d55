//! Unit tests of `time`.

use super::*;

#[test]
fn the_system_clock_advances_and_shows_a_plausible_date() {
    let clock = SystemClock;
    let earlier = clock.monotonic();
    assert!(clock.monotonic() >= earlier);
    assert!(clock.wall_ms() > 1_700_000_000_000);
}

#[test]
fn a_manual_clock_moves_only_by_hand_and_its_clones_move_with_it() {
    let clock = ManualClock::at(1_000);
    let same = clock.clone();
    clock.advance_ms(5);
    assert_eq!((same.wall_ms(), same.monotonic()), (1_005, Duration::from_millis(5)));
    same.set_wall_ms(10);
    assert_eq!((clock.wall_ms(), clock.monotonic()), (10, Duration::from_millis(5)));
}

#[test]
fn run_in_parallel_runs_both_closures_at_the_same_time() {
    let (to_here, from_aside) = crossbeam_channel::bounded(0);
    let (to_aside, from_here) = crossbeam_channel::bounded(0);
    let results = run_in_parallel(
        "aside",
        || to_here.send(1).map(|()| from_here.recv()),
        || from_aside.recv().map(|number| to_aside.send(number + 1)),
    );
    assert_eq!(results, (Ok(Ok(2)), Ok(Ok(()))), "each waits for the other");
}

#[test]
fn splitmix_spreads_neighbours_over_all_buckets() {
    let mut buckets = [0; 8];
    for region in (0..8_000).step_by(4) {
        buckets[(splitmix64(region) % 8) as usize] += 1;
    }
    assert!(buckets.iter().all(|&count| count > 200), "{buckets:?}");
}

/// Stands in for RocksDB's exit handler, which waits for its threads' disk I/O.
struct ExitHandler;

impl Drop for ExitHandler {
    fn drop(&mut self) {
        eprintln!("an exit handler runs");
    }
}

thread_local!(static EXIT_HANDLER: ExitHandler = const { ExitHandler });

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn ends_its_process() {
    EXIT_HANDLER.with(|_| ());
    fatal("the disk is gone");
}

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn loses_a_thread() {
    // The thread is never joined, like an actor's.
    let (_stays, never) = crossbeam_channel::bounded::<()>(0);
    spawn("doomed", || assert!(cores() == 0, "an invariant is broken"));
    let _ = never.recv_timeout(Duration::from_secs(10));
}

/// The fatal error may be a hung disk.
#[test]
fn a_fatal_error_exits_without_running_exit_handlers() {
    let stderr = stderr_of_fatal_test("time::tests::ends_its_process");
    assert!(stderr.contains("skerry: fatal: the disk is gone"), "{stderr}");
    assert!(!stderr.contains("an exit handler runs"), "{stderr}");
}

/// A client that waits for a dead actor would wait for ever.
#[test]
fn a_thread_that_panics_takes_the_process_with_it() {
    let stderr = stderr_of_fatal_test("time::tests::loses_a_thread");
    assert!(stderr.contains("an invariant is broken"), "{stderr}");
    assert!(stderr.contains("skerry: fatal: thread doomed panicked"), "{stderr}");
}
