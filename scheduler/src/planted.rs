//! Bugs that a test plants, to show that the simulator would find them.
//!
//! [`skerry_raftstore::planted`] explains the mechanism. `docs/testing.md` lists which check catches which bug.

use std::cell::Cell;

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: Cell<Option<Planted>> = const { Cell::new(None) };
}

/// Marks the site of a [`Planted`] bug. Imported as `planted!`.
#[macro_export]
macro_rules! planted_in_scheduler {
    ($($site:tt)+) => {
        skerry_raftstore::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub use planted_in_scheduler as planted;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// A heartbeat is accepted despite a newer record of the region.
    StaleHeartbeat,
    /// A heartbeat with an unchanged region is accepted despite an old term.
    OldTermBelieved,
    /// A step that adds a replica counts as done before the replica has the data, and its vote is not held back.
    PromoteBeforeData,
    /// A learner that has never responded is promoted because the region lacks a voter.
    LearnerPromotedUnseen,
    /// A replica on a dead store is removed and not replaced.
    DeadReplicaDropped,
    /// Two voters are removed when there is one too many.
    TwoRemovals,
    /// An operator continues although something else has changed the peers.
    ForeignChangeIgnored,
    /// An operator that was cancelled goes on.
    CancelledGoesOn,
    /// An operator whose steps are all done never ends.
    DoneStays,
    /// A joint configuration without an operator is never left.
    JointNeverLeft,
    /// Stores are compared right after a restart.
    BalanceUnprepared,
    /// An offline store becomes a tombstone before it is empty.
    BuriedEarly,
    /// The bound of ids is not saved.
    IdBoundNotSaved,
    /// Timestamps are given beyond the saved limit.
    BeyondWindow,
    /// The saved timestamp limit is ignored after a restart.
    WindowForgotten,
    /// A member that leads again goes on with the state of its earlier term.
    TenureSurvives,
    /// Timestamps rely on a confirmation of leadership that is older than the request.
    ConfirmedFirst,
    /// A new leader reads the rows before it has applied an entry of its own term.
    OpenedEarly,
    /// A new leader issues timestamps under the limit that its predecessor saved.
    LimitOfOldTerm,
    /// A region's last known leader counts as a report to this scheduler.
    HintCountsAsReport,
    /// A wiped member gets its old id back.
    MemberIdReused,
    /// A member is promoted before it has the rows.
    VoteBeforeData,
    /// A cluster is founded although some schedulers have not answered.
    FoundedTwice,
    /// The leader trusts its own clock.
    WallClockBelieved,
    /// Regions are merged while a store cannot read the entries of a merge.
    FormatIgnored,
    /// A lost majority is recovered from the replica that is furthest behind.
    OldestReplicaChosen,
}

impl Planted {
    /// The bugs that need several members.
    pub const OF_MEMBERS: [Planted; 9] = [
        Planted::TenureSurvives,
        Planted::ConfirmedFirst,
        Planted::OpenedEarly,
        Planted::LimitOfOldTerm,
        Planted::HintCountsAsReport,
        Planted::MemberIdReused,
        Planted::VoteBeforeData,
        Planted::FoundedTwice,
        Planted::WallClockBelieved,
    ];

    /// The bugs of a single scheduler.
    pub const ALL: [Planted; 16] = [
        Planted::StaleHeartbeat,
        Planted::OldTermBelieved,
        Planted::PromoteBeforeData,
        Planted::LearnerPromotedUnseen,
        Planted::DeadReplicaDropped,
        Planted::TwoRemovals,
        Planted::ForeignChangeIgnored,
        Planted::CancelledGoesOn,
        Planted::DoneStays,
        Planted::JointNeverLeft,
        Planted::BalanceUnprepared,
        Planted::BuriedEarly,
        Planted::IdBoundNotSaved,
        Planted::BeyondWindow,
        Planted::WindowForgotten,
        Planted::FormatIgnored,
    ];
}
