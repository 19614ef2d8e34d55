//! Bugs that a test plants, to show that the simulator would find them.
//!
//! A `planted_bug!` marks each place where the real mistake would be made. A mistake that takes more than a line is a
//! function in a file `planted.rs`. **Skip both when reading**: the code around them is complete and correct. A bug
//! that the product tolerates is deleted, and never kept alive by disabling a second safeguard.
//!
//! Every site is type-checked, but becomes code only if [`ENABLED`] is true. That is so in development builds of this
//! repository (see `.cargo/rustc`), and neither in a release nor in an application that uses the library.
//! `packaging/dist` refuses a program that has the bugs.
//!
//! ```text
//! planted_bug!(CacheKept, return);                                        runs a statement
//! planted_bug!(SkipFsync, let must_sync = false);                         shadows a variable
//! planted_bug!(DeferredResultLost if !is_due, return false);              either, under a condition
//! ```
//!
//! The stores, the scheduler, backups and the transaction executor each have a list of bugs and a thread-local switch,
//! which `plant` sets. That suffices because the simulator runs a seed on one thread; a store with its own threads
//! never sees a bug. The macros are exported because `tests/quick/tests/interleavings/main.rs` compiles some sites in
//! another crate. `tests/quick/tests/simulation/planted.rs` has the seed that finds each bug.

use std::cell::Cell;
use std::thread::LocalKey;

/// Whether this build contains the planted bugs.
pub const ENABLED: bool = cfg!(planted_bugs);

/// The expansion of every crate's `planted_bug!`.
#[macro_export]
macro_rules! planted_site {
    ($switch:expr, $bugs:ty, $bug:ident $(if $condition:expr)?, let $name:ident = $wrong:expr) => {
        let is_on = $crate::planted::ENABLED && $switch.get() == Some(<$bugs>::$bug) $(&& $condition)?;
        let $name = if is_on { $wrong } else { $name };
    };
    ($switch:expr, $bugs:ty, $bug:ident $(if $condition:expr)?, $mistake:expr) => {
        if $crate::planted::ENABLED && $switch.get() == Some(<$bugs>::$bug) $(&& $condition)? {
            $mistake;
        }
    };
}

type Switch<Bug> = &'static LocalKey<Cell<Option<Bug>>>;

/// Marks every program that has the bugs, however it was optimised or stripped. `packaging/dist` looks for this text.
#[cfg(planted_bugs)]
#[used]
static MARK: &str = "this build of Skerry has planted bugs";

/// Sets this thread's `switch` until the guard is dropped. `None` suspends a bug.
pub fn plant<Bug: 'static>(switch: Switch<Bug>, bug: Option<Bug>) -> Guard<Bug> {
    assert!(ENABLED || bug.is_none(), "only development builds have planted bugs");
    Guard { switch, previous: switch.replace(bug) }
}

/// Restores a switch's previous value. Drop guards on their own thread, newest first.
#[must_use]
pub struct Guard<Bug: 'static> {
    switch: Switch<Bug>,
    previous: Option<Bug>,
}

impl<Bug: 'static> Drop for Guard<Bug> {
    fn drop(&mut self) {
        self.switch.set(self.previous.take());
    }
}
