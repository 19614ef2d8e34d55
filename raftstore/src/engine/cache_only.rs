//! Lets a thread read an engine without ever waiting for the disk.
//!
//! Inside [`run`], a read fails if it needs a block that is not in memory, or has to skip many tombstones. The caller
//! then repeats its work on a thread that may block. The mode is thread-local, so it covers every view and cursor that
//! the work uses, and no function in between passes it along.

use std::cell::Cell;

use crate::Error;

/// Whether the current thread may read from the disk.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    /// The thread is outside [`run`], so reads may block.
    Off,
    /// The thread is inside [`run`], and all reads so far were served from memory.
    On,
    /// The thread is inside [`run`], and at least one read was incomplete.
    Missed,
}

thread_local!(static MODE: Cell<Mode> = const { Cell::new(Mode::Off) });

/// Calls `read` with disk access disabled. Returns `None` if any engine read was incomplete, even if `read` has ignored
/// that error.
pub fn run<T>(read: impl FnOnce() -> T) -> Option<T> {
    let previous_mode = MODE.replace(Mode::On);
    assert!(previous_mode == Mode::Off, "cache-only reads must not be nested");

    let result = read();

    let is_complete = MODE.replace(Mode::Off) == Mode::On;
    is_complete.then_some(result)
}

/// Whether this thread is inside [`run`]. Engines check this before they read.
pub fn is_enabled() -> bool {
    MODE.get() != Mode::Off
}

/// Records that a read was incomplete, and returns the error for the engine to pass on.
pub fn record_miss() -> Error {
    let previous_mode = MODE.replace(Mode::Missed);
    assert!(previous_mode != Mode::Off, "a cache miss was recorded outside a cache-only read");

    Error::Engine { operation: "a cache-only read", reason: "the data is not cached".to_string() }
}
