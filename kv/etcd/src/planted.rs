//! Bugs that a test plants, to show that the simulator would find them.
//!
//! `base/src/planted.rs` explains the mechanism.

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

/// The bugs that can be planted in this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A batch is written without the term of its view.
    BatchWithoutTerm,
    /// The sequencer stops waiting for a slow batch, and goes on in the same term.
    SecondBatchInFlight,
    /// The response to a failed compare is sent before the batch whose rows the compare has seen is committed.
    FailedCompareAnsweredEarly,
    /// The sequencer adds requests to a batch after it has taken the batch's view.
    ViewOlderThanRequests,
    /// A put is sent again after its outcome was unknown.
    UnknownWriteRetried,
    /// A read sees the rows of a revision that is not finished.
    StateRowIgnored,
    /// The rest of a revision that spans several batches is dropped unless the leader has the resume key in memory.
    PendingStepsForgotten,
    /// Compaction removes the deletes of the compacted revision itself.
    DeleteAtCompactionRemoved,
    /// Compaction removes the head of a deleted key that was written again.
    NewerHeadRemoved,
    /// A keep-alive is acknowledged without confirming leadership.
    KeepAliveAtDeposedLeader,
    /// A replica that leads again revokes leases by the deadlines of its earlier term.
    DeadlinesSurviveTerm,
    /// A long lease starts again with each leader.
    LeaseDeadlineNotSaved,
    /// A keep-alive leaves the old deadline in a long lease's row.
    LongKeepAliveNotSaved,
    /// A put leaves its key attached to the old lease.
    KeyStaysAttached,
    /// A progress response is sent while a watcher of the stream still has unsent events.
    ProgressOvertakesEvents,
    /// A watcher that has caught up from the log continues one revision too late.
    WatcherRejoinsLate,
    /// A segment of the log's index claims the row after its last one too.
    SegmentEndsLate,
    /// A store keeps its cached permissions although another leader has changed them.
    PermissionsSurviveLeaderChange,
}
