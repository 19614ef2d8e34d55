//! Bugs that a test plants, to show that the simulator would find them.
//!
//! `raftstore/src/planted.rs` explains the mechanism. This crate does not depend on that one, and so has its own macro.

#[cfg(feature = "planted-bugs")]
thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug.
macro_rules! planted {
    ($bug:ident, $mistake:expr) => {
        #[cfg(feature = "planted-bugs")]
        if $crate::planted::SWITCH.get() == Some($crate::planted::Planted::$bug) {
            $mistake;
        }
    };
}
pub(crate) use planted;

#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A backup takes over the files of the previous one without checking them.
    LostFileOverlooked,
}
