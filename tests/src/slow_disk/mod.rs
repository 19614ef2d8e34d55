//! A disk whose syncs take as long as a test says, or never return.
//!
//! A library (`shim.c`) is preloaded into the process and reads the delay from a control file before every sync. Writes
//! reach the operating system as usual: nothing is lost, only delayed.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use crate::preload;

/// The library's source.
const SHIM: &str = include_str!("shim.c");

/// The disk of one process.
pub struct SlowDisk {
    library: PathBuf,
    /// Holds the sync delay in milliseconds, or -1 to hang.
    word: PathBuf,
}

impl SlowDisk {
    /// Creates a disk with no delay, and its control file. Prints the reason and returns `None` if unsupported here.
    pub fn new(word: PathBuf) -> Option<SlowDisk> {
        match preload::compiled("slow-disk", SHIM) {
            Ok(library) => {
                let disk = SlowDisk { library, word };
                disk.takes(Duration::ZERO);
                Some(disk)
            }
            Err(reason) => {
                crate::not_tested("slow disks", &reason);
                None
            }
        }
    }

    /// Environment variables for the process.
    pub fn environment(&self) -> [(&'static str, OsString); 2] {
        [
            ("LD_PRELOAD", self.library.clone().into()),
            ("SKERRY_SLOW_DISK", self.word.clone().into()),
        ]
    }

    /// From now on every sync takes this much longer.
    pub fn takes(&self, time: Duration) {
        self.say(&time.as_millis().to_string());
    }

    /// From now on no sync returns.
    pub fn hangs(&self) {
        self.say("-1");
    }

    /// From now on syncs work, and no read of a table file returns.
    pub fn hangs_in_reads(&self) {
        self.say("-2");
    }

    /// Returns how many reads have begun to hang.
    pub fn hanging_reads(&self) -> u64 {
        std::fs::metadata(format!("{}.reads", self.word.display())).map_or(0, |it| it.len())
    }

    fn say(&self, word: &str) {
        // Replaced as a whole: the process may read at any moment.
        let new = self.word.with_extension("new");
        std::fs::write(&new, word).expect("the test's folder is writable");
        std::fs::rename(new, &self.word).expect("both are in one folder");
    }
}
