//! Golden scripts of `src/tso/scripts`, and the invariants under random clocks, restarts and lost writes.

use std::error::Error;

use goldenscript::Context;
use proptest::prelude::*;
use skerry_base::time::ManualClock;

use super::*;

const WINDOW_MS: u64 = 3_000;

/// Script commands. Times are milliseconds.
#[derive(goldenscript::Command)]
enum Command {
    /// Asks for timestamps as a client does; with the tag `wait` saves the limit if it has to.
    Take { count: u32 },
    /// One tick of the task that saves the limit.
    Keep,
    /// Time passes.
    Advance { milliseconds: u64 },
    /// Sets the wall clock.
    Set { wall_ms: u64 },
    /// The process dies and comes back with the saved limit.
    Restart,
}

struct Runner {
    clock: ManualClock,
    saved_ms: u64,
    oracle: Oracle,
}

impl Runner {
    /// A first start at one second past 1970, so that numbers stay short.
    fn new() -> Runner {
        let clock = ManualClock::at(1_000);
        let oracle = Oracle::restore(0, WINDOW_MS, Moment::now(&clock));
        Runner { clock, saved_ms: 0, oracle }
    }

    fn now(&self) -> Moment {
        Moment::now(&self.clock)
    }

    /// Saves the limit if one is wanted.
    fn keep(&mut self) -> Option<u64> {
        let limit_ms = self.oracle.next_limit(self.now())?;
        self.saved_ms = limit_ms;
        self.oracle.on_limit_saved(limit_ms);
        Some(limit_ms)
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Take { count } => {
                let mut output = String::new();
                loop {
                    match self.oracle.allocate(*count, self.now()) {
                        Allocation::Granted(ts) => {
                            return Ok(format!("{output}{}.{}\n", ts.physical_ms(), ts.logical()));
                        }
                        Allocation::NeedsWindow if context.tags.contains("wait") => {
                            let limit_ms = self.keep().expect("a caller waits for it");
                            output = format!("limit {limit_ms}\n");
                        }
                        Allocation::NeedsWindow => return Ok("needs a window\n".to_string()),
                        Allocation::NeedsTime => return Ok("needs time\n".to_string()),
                    }
                }
            }
            Command::Keep => match self.keep() {
                Some(limit_ms) => return Ok(format!("limit {limit_ms}\n")),
                None => return Ok("nothing to do\n".to_string()),
            },
            Command::Advance { milliseconds } => self.clock.advance_ms(*milliseconds),
            Command::Set { wall_ms } => self.clock.set_wall_ms(*wall_ms),
            Command::Restart => {
                self.oracle = Oracle::restore(self.saved_ms, WINDOW_MS, self.now());
            }
        }
        Ok(String::new())
    }
}

#[test]
fn the_oracle_matches_the_golden_scripts() {
    let mut scripts: Vec<_> = std::fs::read_dir("src/tso/scripts")
        .expect("the directory is part of the crate")
        .map(|entry| entry.expect("readable").path())
        .collect();
    scripts.sort();
    assert!(scripts.len() >= 4, "some scripts are gone: {scripts:?}");
    for script in scripts {
        println!("{}", script.display());
        goldenscript::run(&mut Runner::new(), &script).expect("the script is as recorded");
    }
}

/// A caller that took all it could used up the window: others waited, and locks expired three seconds early.
#[test]
fn a_greedy_caller_neither_delays_a_modest_one_nor_hurries_time() {
    // After a restart, timestamps lead the clock anyway.
    for (count, forced_ms) in [(LOGICAL_MAX, 0), (1_000, 0), (LOGICAL_MAX, 2_000)] {
        let mut runner = Runner::new();
        runner.oracle = Oracle::restore(1_000 + forced_ms, WINDOW_MS, runner.now());
        runner.oracle.on_limit_saved(u64::MAX);
        let mut taken = 0;

        for _ in 0..1_000 {
            while let Allocation::Granted(_) = runner.oracle.allocate(count, runner.now()) {
                taken += u64::from(count);
            }

            let modest = runner.oracle.allocate(200, runner.now());
            let Allocation::Granted(ts) = modest else { panic!("beside {count}: {modest:?}") };
            assert!(ts.physical_ms() <= runner.now().wall_ms + forced_ms + 100, "{ts}");
            runner.clock.advance_ms(1);
        }

        assert!(taken > 100_000_000, "the greedy caller got only {taken} in a second");
    }
}

/// One thing that happens to an oracle.
#[derive(Clone, Debug)]
enum Event {
    Take(u32),
    Keep,
    /// A limit reaches the disk, but the process dies before the write returns.
    DieWhileSaving,
    Restart,
    Advance(u64),
    Forward(u64),
    Back(u64),
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (1..=LOGICAL_MAX).prop_map(Event::Take),
        6 => (1..100u32).prop_map(Event::Take),
        4 => Just(Event::Keep),
        1 => Just(Event::DieWhileSaving),
        1 => Just(Event::Restart),
        4 => (0..2_000u64).prop_map(Event::Advance),
        1 => (0..100_000u64).prop_map(Event::Forward),
        1 => (0..100_000u64).prop_map(Event::Back),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Timestamps ascend strictly and stay below the saved limit. Their lead over the wall clock is at most a window,
    /// plus the lead forced by restarts and clock steps.
    #[test]
    fn timestamps_only_ascend(events in prop::collection::vec(events(), 1..300)) {
        let mut runner = Runner { clock: ManualClock::at(1_000_000), ..Runner::new() };
        let mut newest = Ts::ZERO;
        // The lead that restarts and steps back may have caused by now.
        let mut forced_ms = 0;

        for event in events {
            match event {
                Event::Take(count) => {
                    if let Allocation::Granted(ts) = runner.oracle.allocate(count, runner.now()) {
                        // The smallest of the run is above all before it, in the same millisecond.
                        let smallest = ts.logical() + 1 - u64::from(count);
                        prop_assert!(smallest >= 1);
                        prop_assert!(Ts::compose(ts.physical_ms(), smallest) > newest);
                        prop_assert!(ts.physical_ms() < runner.saved_ms);
                        let lead_ms = ts.physical_ms().saturating_sub(runner.now().wall_ms);
                        prop_assert!(lead_ms <= WINDOW_MS + forced_ms, "{} > {}", lead_ms, forced_ms);
                        newest = ts;
                    }
                }
                Event::Keep => {
                    runner.keep();
                }
                Event::DieWhileSaving => {
                    if let Some(limit_ms) = runner.oracle.next_limit(runner.now()) {
                        runner.saved_ms = limit_ms;
                    }
                    runner.oracle = Oracle::restore(runner.saved_ms, WINDOW_MS, runner.now());
                    forced_ms += WINDOW_MS;
                }
                Event::Restart => {
                    runner.oracle = Oracle::restore(runner.saved_ms, WINDOW_MS, runner.now());
                    forced_ms += WINDOW_MS;
                }
                Event::Advance(milliseconds) => runner.clock.advance_ms(milliseconds),
                Event::Forward(milliseconds) => {
                    runner.clock.set_wall_ms(runner.now().wall_ms + milliseconds);
                }
                Event::Back(milliseconds) => {
                    runner.clock.set_wall_ms(runner.now().wall_ms.saturating_sub(milliseconds));
                    // Time that passed unseen before the step may count, up to a window.
                    forced_ms += milliseconds + WINDOW_MS;
                }
            }
        }
    }

    /// A caller that keeps retrying is eventually served, however far the clock was set back.
    #[test]
    fn no_timestamp_request_waits_for_ever(back_ms in 0..10_000_000u64, count in 1..=LOGICAL_MAX) {
        let mut runner = Runner { clock: ManualClock::at(20_000_000), ..Runner::new() };
        runner.keep();
        let first = runner.oracle.allocate(LOGICAL_MAX, runner.now());
        let Allocation::Granted(first) = first else { panic!("the window is open: {first:?}") };

        runner.clock.set_wall_ms(20_000_000 - back_ms);

        let mut served = None;
        for _ in 0..4 {
            match runner.oracle.allocate(count, runner.now()) {
                Allocation::Granted(ts) => { served = Some(ts); break }
                Allocation::NeedsWindow => { runner.keep(); }
                Allocation::NeedsTime => runner.clock.advance_ms(1),
            }
        }

        prop_assert!(served.is_some_and(|ts| ts > first));
    }
}
