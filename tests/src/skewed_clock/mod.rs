//! A wall clock that a test sets, for the processes that preload `shim.c`. Their monotonic clock stays right.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::preload;
use crate::process::{Launcher, TestEnv};

pub struct SkewedClock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl SkewedClock {
    /// Creates a clock with no skew yet. Prints the reason and returns `None` if unsupported here.
    pub fn new(env: &TestEnv) -> Option<SkewedClock> {
        SkewedClock::named(env, "clock")
    }

    /// Like [`SkewedClock::new`], with a name that distinguishes several clocks of one test.
    pub fn named(env: &TestEnv, name: &str) -> Option<SkewedClock> {
        let library = preload::compile("wrong-clock", include_str!("shim.c"));
        let library =
            library.inspect_err(|reason| crate::report_skipped("wrong clocks", reason)).ok()?;
        Some(SkewedClock { library, offset_file: env.write_file(name, &"\0".repeat(8)) })
    }

    pub fn apply_to(&self, launch: Launcher) -> Launcher {
        launch
            .environment([("LD_PRELOAD", &self.library), ("SKERRY_WRONG_CLOCK", &self.offset_file)])
    }

    pub fn set_offset_hours(&self, hours: i64) {
        let file = File::options().write(true).open(&self.offset_file).expect("it was created");
        file.write_all_at(&(hours * 3_600).to_ne_bytes(), 0).expect("it is written in place");
    }
}
