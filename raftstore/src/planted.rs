//! Bugs that a test plants, to show that the simulator would find them.
//!
//! Each is placed where the real mistake would be made. A store is opened with at most one
//! ([`StoreParts::planted`](crate::store::StoreParts)), and only in tests; in production each costs one comparison.
//! `docs/testing.md` lists which check caught which bug.

/// A bug that a test can turn on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// The log writer writes and does not sync.
    SkipFsync,
    /// Votes and acknowledgements are sent before the state they promise is durable.
    AcknowledgeBeforePersist,
    /// A vote is not written at all.
    VoteNotPersisted,
    /// Writes are applied although the region has changed since they were proposed.
    IgnoreEpochAtApply,
    /// A leader uses its lease long after it has expired.
    StaleLease,
    /// All read rounds use the same context.
    ReusedReadContext,
    /// The first entry of a task is applied again after the last.
    ApplyTwice,
    /// The log is truncated before the data engine is synced.
    TruncatePastDurable,
    /// A snapshot is accepted although it overlaps another region.
    SnapshotOverRegion,
    /// Nothing is left of a destroyed replica, not even its tombstone.
    TombstoneForgotten,
    /// A change of peers is counted twice when other entries come with it.
    ConfChangeTwice,
    /// A replica created by a split forgets its predecessor's vote.
    ChildForgetsVote,
    /// A leader that steps down reports its pending proposals as failed.
    AnswersAtStepDown,
    /// The joint configuration is entered and left by the same entry.
    JointLeftEarly,
    /// Missed ticks are delivered later instead of being dropped.
    TicksMadeUp,
    /// A replica votes right after a restart.
    VoteAfterRestart,
    /// A leader serves lease reads before it has applied a read index that it gave to a follower.
    ReadFloorIgnored,
    /// The sizes and checksums of received snapshot files are not verified.
    SnapshotUnchecked,
    /// A replica wakes with its election timeout already elapsed.
    WokenImpatient,
    /// A silent store goes unnoticed.
    SilenceOverheard,
    /// The commit index is not stored with later entries.
    CommitForgotten,
    /// A hung disk goes unnoticed.
    HangOverlooked,
    /// The log's size limit is ignored while an absent store needs the entries.
    LogKept,
    /// Entries stay in memory as long as they are in the log.
    CacheKept,
}

impl Planted {
    pub const ALL: [Planted; 24] = [
        Planted::SkipFsync,
        Planted::AcknowledgeBeforePersist,
        Planted::VoteNotPersisted,
        Planted::IgnoreEpochAtApply,
        Planted::StaleLease,
        Planted::ReusedReadContext,
        Planted::ApplyTwice,
        Planted::TruncatePastDurable,
        Planted::SnapshotOverRegion,
        Planted::TombstoneForgotten,
        Planted::ConfChangeTwice,
        Planted::ChildForgetsVote,
        Planted::AnswersAtStepDown,
        Planted::JointLeftEarly,
        Planted::TicksMadeUp,
        Planted::VoteAfterRestart,
        Planted::ReadFloorIgnored,
        Planted::SnapshotUnchecked,
        Planted::WokenImpatient,
        Planted::SilenceOverheard,
        Planted::CommitForgotten,
        Planted::HangOverlooked,
        Planted::LogKept,
        Planted::CacheKept,
    ];
}
