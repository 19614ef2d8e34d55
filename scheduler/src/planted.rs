//! Bugs that a test plants, to show that the simulator would find them.
//!
//! [`skerry_base::planted`] explains the mechanism.
//! `tests/quick/tests/simulation/planted.rs` has the seed that finds each bug.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug. Imported as `planted_bug!`.
#[macro_export]
macro_rules! planted_in_scheduler {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub use planted_in_scheduler as planted_bug;

/// The bugs that can be planted in the scheduler. Each comment describes the wrong behavior.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// A heartbeat is accepted despite a newer record of the region.
    StaleHeartbeat,
    /// A heartbeat with an unchanged region is accepted despite an old term.
    OldTermBelieved,
    /// A step that adds a replica counts as done before the replica has the data, and its vote is not held back.
    PromoteBeforeData,
    /// A replica on a dead store is removed and not replaced.
    DeadReplicaDropped,
    /// A repair takes a store in a worse location, because the stores of the best one are throttled or briefly silent.
    ThrottledZoneSkipped,
    /// Two voters are removed when there is one too many.
    TwoRemovals,
    /// An operator continues although something else has changed the peers.
    ForeignChangeIgnored,
    /// An operator adds its learner again after something else has removed it.
    LearnerAddedTwice,
    /// An operator that was cancelled continues.
    CancelledGoesOn,
    /// An operator whose steps are all done never ends.
    DoneStays,
    /// A joint configuration without an operator is never left.
    JointNeverLeft,
    /// Balancing starts right after a restart, before enough reports have arrived.
    BalanceUnprepared,
    /// An offline store becomes a tombstone before it is empty.
    BuriedEarly,
    /// The bound of ids is not saved.
    IdBoundNotSaved,
    /// Timestamps are issued beyond the saved limit.
    BeyondWindow,
    /// The saved timestamp limit is ignored after a restart.
    WindowForgotten,
    /// A member that leads again continues with the state of its earlier term.
    LeaderStateSurvives,
    /// Timestamps rely on a confirmation of leadership that is older than the request.
    ConfirmedFirst,
    /// A deposed leader instructs regions until raft reports that it is no longer the leader.
    InstructionUnconfirmed,
    /// A new leader reads the rows before it has applied an entry of its own term.
    OpenedEarly,
    /// A new leader issues timestamps under the limit that its predecessor saved.
    LimitOfOldTerm,
    /// A region's last known leader counts as a report to this scheduler.
    HintCountsAsReport,
    /// A wiped member gets its old id back.
    MemberIdReused,
    /// A member is promoted before it has a copy of the scheduler's data.
    VoteBeforeData,
    /// A cluster is founded although some schedulers have not responded.
    FoundedTwice,
    /// The leader trusts its own clock.
    WallClockBelieved,
    /// A lost majority is recovered from the replica that is furthest behind.
    OldestReplicaChosen,
    /// A range deletion is not recorded.
    RangeDeletionForgotten,
    /// A scheduler continues from an old copy of its disk as if it were current.
    OldCopyBelieved,
    /// A region counts as led for as long as its last leader's store sends heartbeats.
    LostLeaderOverlooked,
    /// The health report counts on a replica that responds, however far behind it is.
    LaggingReplicasIgnored,
}
