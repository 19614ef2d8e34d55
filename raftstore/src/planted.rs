//! The bugs that a test can plant in a store. [`skerry_base::planted`] explains the mechanism.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug. Imported as `planted_bug!`.
#[macro_export]
macro_rules! planted_in_store {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub use planted_in_store as planted_bug;

/// A bug that a test can turn on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// The log writer writes and does not sync.
    SkipFsync,
    /// Entries are acknowledged before they are durable.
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
    /// A membership change increments `conf_ver` twice if it is applied in a batch with other entries.
    ConfChangeTwice,
    /// A replica created by a split forgets its predecessor's vote.
    ChildForgetsVote,
    /// A leader that steps down reports its pending proposals as failed.
    AnswersAtStepDown,
    /// The joint configuration is entered and left by the same entry.
    JointLeftEarly,
    /// A replica votes right after a restart.
    VoteAfterRestart,
    /// A leader serves lease reads before it has applied a read index that it gave to a follower.
    ReadFloorIgnored,
    /// A snapshot is acknowledged as soon as it is durable, before it is installed.
    AcknowledgeBeforeInstall,
    /// A store that has stopped sending messages goes unnoticed.
    SilenceOverheard,
    /// A store counts its support from when the acknowledgement arrived.
    SupportFromResponse,
    /// Support that has ended resumes in the same epoch.
    EpochReused,
    /// A leader counts every follower whose store gives support, whether or not it has promised.
    PromiseAssumed,
    /// A follower votes although its promise holds.
    PromiseIgnored,
    /// Followers stay bound to a leader that has stepped down.
    FollowersNotReleased,
    /// A leader keeps its lease when it lets another replica take over.
    LeaseSurvivesTransfer,
    /// The promise of any one member gives a lease, even a learner's or one in a joint configuration.
    LeaseIgnoresMembership,
    /// A leader serves lease reads of its whole range until it has applied a committed split.
    LeaseSurvivesSplit,
    /// A store sends liveness heartbeats while a raft worker or its disk hangs.
    HungStoreSupported,
    /// A store that fails the checks of its peers keeps its leaders.
    FailedCheckIgnored,
    /// A follower that has promised gets no raft heartbeats, even if it acknowledges nothing.
    LostAppendIgnored,
    /// A hibernating follower never checks whether it is still a member.
    RemovalUnnoticed,
    /// The commit index is not stored with later entries.
    CommitForgotten,
    /// A hung disk goes unnoticed.
    HangOverlooked,
    /// A write is refused if any voter's disk is full.
    OneFullDiskRefuses,
    /// The leader keeps sending all entries to a follower whose disk is full.
    FullFollowerReplicated,
    /// A leader on a full disk does not transfer its leadership.
    FullLeaderStays,
    /// The log's size limit is ignored while an absent store needs the entries.
    LogKept,
    /// Entries stay in memory as long as they are in the log.
    CacheKept,
    /// A result that no replica awaits is dropped instead of being kept for the next visit.
    DeferredResultLost,
    /// The target absorbs a source of which only a majority is frozen (tikv#12663, tikv#15649).
    AbsorbBeforeAll,
    /// The target absorbs a source although it has changed since the freeze.
    AbsorbAtAnyEpoch,
    /// The source thaws after a timeout, while the target may still absorb it (tikv#15682).
    ThawUnasked,
    /// A frozen replica is not frozen after a restart.
    FreezeForgotten,
    /// A frozen region accepts writes (tikv#6460).
    FrozenTakesWrites,
    /// A frozen region serves reads.
    FrozenServesReads,
    /// The merged region's version ignores that of the source.
    MergedVersionTooLow,
    /// A frozen replica deletes its data before the target on its store has absorbed it.
    SourceDroppedEarly,
    /// The snapshot of a merged region waits for the frozen source's range.
    MergedSnapshotRefused,
    /// The snapshot of a merged region is stored without the tombstone of the source.
    SourceSurvivesSnapshot,
    /// A range still counts as empty after a key was put there.
    PutInEmptyRange,
    /// A read at an old timestamp skips keys that were deleted later.
    EmptyRangeAtAnyTime,
    /// An entry is ingested before the entries ahead of it are written.
    IngestOvertakesBatch,
    /// The change log misses range deletions, so that a backup skips their keys.
    RangeDeletionNotLogged,
    /// A restart forgets that blobs were deleted.
    DeletedBlobsForgotten,
    /// A blob file stays for as long as one of its values lives.
    LiveBlobsNeverMoved,
    /// Tables are dropped whole, so that RocksDB never learns that their blobs are garbage.
    TableWithBlobsDropped,
    /// The blobs of an ingested table do not count towards any region's size.
    IngestedBlobsNotSized,
    /// The last entry of a batch is published with the next batch, after its client has received the reply.
    PublishedAfterAnswer,
    /// A lock table lacks the locks from before its creation.
    LockTableUnscanned,
    /// A merged region keeps the target's newest commit timestamp, and ignores the source's.
    NewestCommitLostInMerge,
    /// A replica that leads again still has the in-memory pessimistic locks of its earlier term.
    LocksSurviveTerm,
    /// A pessimistic lock stays in memory after a replicated write has replaced it.
    OverwrittenLockStays,
    /// In-memory pessimistic locks are dropped at a transfer, split or merge.
    LocksNotWrittenOut,
    /// A leader keeps new pessimistic locks in memory although a split or merge is in its log.
    LocksInMemoryDuringMove,
}
