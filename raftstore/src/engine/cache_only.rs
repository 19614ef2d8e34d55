//! Lets a thread read an engine without ever waiting for the disk.
//!
//! Inside [`run`], a read fails if it needs a block that is not in memory, or has to skip many tombstones. The caller
//! then repeats its work on a thread that may block. The mode is thread-local, so it covers every view and cursor that
//! the work uses, and no function in between passes it along.

use std::cell::Cell;

use crate::Error;

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Off,
    On,
    Missed,
}

thread_local!(static MODE: Cell<Mode> = const { Cell::new(Mode::Off) });

/// Returns `None` if one of the reads was incomplete, whatever `read` has made of that error.
pub fn run<T>(read: impl FnOnce() -> T) -> Option<T> {
    assert!(MODE.replace(Mode::On) == Mode::Off, "reads from the cache do not nest");
    let result = read();
    (MODE.replace(Mode::Off) == Mode::On).then_some(result)
}

/// For engines: whether this thread is inside [`run`].
pub fn is_enabled() -> bool {
    MODE.get() != Mode::Off
}

/// For engines: records that a read was incomplete, and returns its error.
pub fn record_miss() -> Error {
    assert!(MODE.replace(Mode::Missed) != Mode::Off, "this thread may read the disk");
    Error::Engine { operation: "a read from the cache", reason: "it needs the disk".to_string() }
}
