//! Bugs that a test plants, to show that the simulator would find them.
//!
//! Each is one `planted!` line where the real mistake would be made. **Skip those lines when reading**: the code around
//! them is complete and correct.
//!
//! The bugs and their switches are compiled only with the cargo feature `planted-bugs`, which the simulator asks for.
//! So a build of the whole workspace has them, and neither a release nor an application that uses the library does.
//! `make lint` checks that, and `packaging/dist` refuses a program that has them.
//!
//! ```text
//! planted!(CacheKept, return);                                        runs a statement
//! planted!(SkipFsync, let must_sync = false);                         shadows a variable
//! planted!(CommitForgotten if !must_sync, let hard_state = None);     either, under a condition
//! ```
//!
//! The stores, the scheduler, backups and the transaction executor each have a list of bugs and a thread-local switch,
//! which `plant` sets. That suffices because the simulator runs a seed on one thread; a store with its own threads
//! never sees a bug. The macros are exported because `tests/tests/interleavings.rs` compiles some sites in another
//! crate. `tests/tests/simulation/planted.rs` has the seed that finds each bug.

#[cfg(feature = "planted-bugs")]
pub use self::switch::{Guard, plant};

#[cfg(feature = "planted-bugs")]
mod switch;

/// The expansion of every crate's `planted!`.
#[cfg(feature = "planted-bugs")]
#[macro_export]
macro_rules! planted_site {
    ($switch:expr, $bugs:ty, $bug:ident $(if $condition:expr)?, let $name:ident = $wrong:expr) => {
        let is_on = $switch.get() == Some(<$bugs>::$bug) $(&& $condition)?;
        let $name = if is_on { $wrong } else { $name };
    };
    ($switch:expr, $bugs:ty, $bug:ident $(if $condition:expr)?, $mistake:expr) => {
        if $switch.get() == Some(<$bugs>::$bug) $(&& $condition)? {
            $mistake;
        }
    };
}

/// Without the feature, a site is nothing at all.
#[cfg(not(feature = "planted-bugs"))]
#[macro_export]
macro_rules! planted_site {
    ($($site:tt)+) => {};
}
