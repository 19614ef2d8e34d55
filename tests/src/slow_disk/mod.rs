//! A disk whose syncs, reads or writes take as long as a test says, never return, or fail.
//!
//! A library (`shim.c`) is preloaded into the process, and looks at a control file before every such call. A call that
//! does not fail reaches the operating system as usual: nothing is lost, only delayed.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;

use crate::preload;

/// The library's source.
const SHIM: &str = include_str!("shim.c");
/// The control file has a word for each [`DiskCall`], and then the count of affected calls.
const CALLS: usize = 3;
const WORD_BYTES: usize = size_of::<i64>();

/// The calls that can have a fault, in the order of the library's `enum call`.
#[derive(Clone, Copy)]
pub enum DiskCall {
    Sync,
    /// A read of one of RocksDB's table files.
    TableRead,
    /// A write to any regular file.
    Write,
}

#[derive(Clone, Copy)]
pub enum DiskFault {
    Delay(Duration),
    Hang,
    Fail(Errno),
}

/// The disk of one process.
pub struct SlowDisk {
    library: PathBuf,
    /// Holds the library's `struct control`.
    control_file: PathBuf,
}

impl SlowDisk {
    /// Creates a disk with no fault, and its control file. Prints the reason and returns `None` if unsupported here.
    pub fn new(control_file: PathBuf) -> Option<SlowDisk> {
        let library = preload::compile("slow-disk", SHIM);
        let library =
            library.inspect_err(|reason| crate::report_skipped("slow disks", reason)).ok()?;

        std::fs::write(&control_file, [0; (CALLS + 1) * WORD_BYTES])
            .expect("the test's directory is writable");
        Some(SlowDisk { library, control_file })
    }

    /// Environment variables for the process.
    pub fn environment(&self) -> [(&'static str, OsString); 2] {
        [
            ("LD_PRELOAD", self.library.clone().into()),
            ("SKERRY_SLOW_DISK", self.control_file.clone().into()),
        ]
    }

    /// From now on every call of this kind has this fault.
    pub fn inject(&self, call: DiskCall, fault: DiskFault) {
        let word = match fault {
            DiskFault::Delay(time) => i64::try_from(time.as_millis()).expect("a delay is short"),
            DiskFault::Hang => i64::from(i32::MAX),
            DiskFault::Fail(error) => -i64::from(error.raw_os_error()),
        };
        self.write_control_file(call as usize * WORD_BYTES, &word.to_ne_bytes());
    }

    /// From now on every sync takes this much longer.
    pub fn set_sync_delay(&self, time: Duration) {
        self.inject(DiskCall::Sync, DiskFault::Delay(time));
    }

    /// From now on no sync returns.
    pub fn hang_syncs(&self) {
        self.inject(DiskCall::Sync, DiskFault::Hang);
    }

    /// Ends all faults. The calls that hang go on.
    pub fn repair(&self) {
        self.write_control_file(0, &[0; CALLS * WORD_BYTES]);
    }

    /// Returns how many calls have met a fault, including those that still hang.
    pub fn affected_calls(&self) -> u64 {
        let control = std::fs::read(&self.control_file).expect("it was created");
        u64::from_ne_bytes(*control.last_chunk().expect("the count comes last"))
    }

    fn write_control_file(&self, offset: usize, bytes: &[u8]) {
        let file = File::options().write(true).open(&self.control_file).expect("it was created");
        file.write_all_at(bytes, offset as u64).expect("it is written in place");
    }
}
