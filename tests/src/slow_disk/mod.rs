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
    control_file: PathBuf,
}

impl SlowDisk {
    /// Creates a disk with no delay, and its control file. Prints the reason and returns `None` if unsupported here.
    pub fn new(control_file: PathBuf) -> Option<SlowDisk> {
        match preload::compile("slow-disk", SHIM) {
            Ok(library) => {
                let disk = SlowDisk { library, control_file };
                disk.set_sync_delay(Duration::ZERO);
                Some(disk)
            }
            Err(reason) => {
                crate::report_skipped("slow disks", &reason);
                None
            }
        }
    }

    /// Environment variables for the process.
    pub fn environment(&self) -> [(&'static str, OsString); 2] {
        [
            ("LD_PRELOAD", self.library.clone().into()),
            ("SKERRY_SLOW_DISK", self.control_file.clone().into()),
        ]
    }

    /// From now on every sync takes this much longer.
    pub fn set_sync_delay(&self, time: Duration) {
        self.write_control_file(&time.as_millis().to_string());
    }

    /// From now on no sync returns.
    pub fn hang_syncs(&self) {
        self.write_control_file("-1");
    }

    /// From now on syncs work, and no read of a table file returns.
    pub fn hang_reads(&self) {
        self.write_control_file("-2");
    }

    /// Returns how many reads have begun to hang.
    pub fn hanging_reads(&self) -> u64 {
        std::fs::metadata(format!("{}.reads", self.control_file.display()))
            .map_or(0, |metadata| metadata.len())
    }

    fn write_control_file(&self, word: &str) {
        // Replaced as a whole: the process may read at any moment.
        let new = self.control_file.with_extension("new");
        std::fs::write(&new, word).expect("the test's directory is writable");
        std::fs::rename(new, &self.control_file).expect("both are in one directory");
    }
}
