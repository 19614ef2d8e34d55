//! Bugs that a test plants, to show that the simulator would find them.
//!
//! `base/src/planted/mod.rs` explains the mechanism.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug.
macro_rules! planted {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub(crate) use planted;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A batch is written without the term of its view.
    BatchWithoutTerm,
    /// The sequencer stops waiting for a slow batch, and goes on in the same term.
    SecondBatchInFlight,
    /// A failed compare is answered before the batch whose rows it has seen is committed.
    FailedCompareAnsweredEarly,
    /// The sequencer takes further requests after its view.
    ViewOlderThanRequests,
    /// A put is sent again after its outcome was unknown.
    UnknownWriteRetried,
    /// A read sees the rows of a revision that is not finished.
    StateRowIgnored,
    /// The rest of a long revision is dropped unless the leader remembers where it goes on.
    PendingStepsForgotten,
    /// Compaction removes the deletes of the compacted revision itself.
    DeleteAtCompactionRemoved,
    /// Compaction removes the head of a deleted key that was written again.
    NewerHeadRemoved,
    /// A keep-alive is answered without confirming leadership.
    KeepAliveAtDeposedLeader,
    /// A replica that leads again revokes leases by the deadlines of its earlier term.
    DeadlinesSurviveTerm,
    /// A long lease starts anew with each leader.
    LeaseDeadlineNotSaved,
    /// A keep-alive leaves the old deadline in a long lease's row.
    LongKeepAliveNotSaved,
    /// A put leaves its key attached to the old lease.
    KeyStaysAttached,
    /// A progress request is answered while a watcher of the stream still lacks events.
    ProgressOvertakesEvents,
    /// A watcher that has read the log on its own goes on one revision too late.
    WatcherRejoinsLate,
    /// A segment of the log's index claims the row after its last one too.
    SegmentEndsLate,
}
