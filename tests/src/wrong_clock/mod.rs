//! A wall clock that a test sets, for the processes that preload `shim.c`. Their monotonic clock stays right.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::preload;
use crate::process::{Ground, Launch};

pub struct WrongClock {
    library: PathBuf,
    offset: PathBuf,
}

impl WrongClock {
    /// Returns a clock that is still right. Prints the reason and returns `None` if unsupported here.
    pub fn new(ground: &Ground) -> Option<WrongClock> {
        WrongClock::named(ground, "clock")
    }

    /// The same for one of several clocks.
    pub fn named(ground: &Ground, name: &str) -> Option<WrongClock> {
        let library = preload::compiled("wrong-clock", include_str!("shim.c"));
        let library =
            library.inspect_err(|reason| crate::not_tested("wrong clocks", reason)).ok()?;
        Some(WrongClock { library, offset: ground.file(name, &"\0".repeat(8)) })
    }

    pub fn given_to(&self, launch: Launch) -> Launch {
        launch.environment([("LD_PRELOAD", &self.library), ("SKERRY_WRONG_CLOCK", &self.offset)])
    }

    pub fn set_ahead(&self, hours: i64) {
        let file = File::options().write(true).open(&self.offset).expect("it was created");
        file.write_all_at(&(hours * 3_600).to_ne_bytes(), 0).expect("it is written in place");
    }
}
