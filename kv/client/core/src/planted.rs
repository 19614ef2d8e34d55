//! Bugs of the client that a test plants, to show that the simulator would find them.
//!
//! `base/src/planted.rs` explains the mechanism, and `watch/mod.rs` the terms of watches.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug.
macro_rules! planted_bug {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub(crate) use planted_bug;

/// A bug that a test can plant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A scan leaves out the versions above the resolved timestamp, although its position is beyond them.
    ScanEndsAtReadState,
    /// A recorded range deletion counts only if its range was scanned, and not if the scan was skipped.
    SkippedDeletionOverlooked,
    /// Checkpoints go on although a range deletion has removed versions before their scan.
    LossOfHistoryOverlooked,
    /// Only the start of a watch is compared with the safe point.
    SafePointCheckedOnce,
    /// The frontier passes keys that no store has claimed since a split or a change of leader.
    FrontierIgnoresGap,
    /// A watch waits for locks, however old they are.
    OldLocksNotPushed,
    /// A lock no longer counts once its transaction has ended, although its commit is not read yet.
    LockDroppedOnAnswer,
    /// The commits that a full buffer has dropped are not read again.
    DroppedCommitsNotReread,
    /// The reload that replaces a large transaction lacks the keys that arrive later.
    LargeCommitPartlyReloaded,
    /// A watch skips its backlog without a reload.
    SkippedBacklogNotReloaded,
    /// A lock accepts a newer version of a key that its transaction has read.
    LockIgnoresReads,
    /// The client forgets that a store has failed, so each of its regions loses a request of its own.
    StoreFailureForgotten,
}
