//! Transaction bugs that tests plant, to show that the simulator would find them.
//!
//! [`skerry_base::planted`] explains the mechanism.
//! `tests/quick/tests/simulation/planted.rs` has the seed that finds each bug.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug. Imported as `planted_bug!`.
#[macro_export]
macro_rules! planted_in_txn {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub use planted_in_txn as planted_bug;

/// A bug that can be planted. Each variant describes the faulty behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// A rollback removes the lock but leaves no record.
    RollbackForgotten,
    /// A rollback that another transaction relies on can be removed by a later one.
    RollbackUnprotected,
    /// A rollback leaves no record although the key has only older ones.
    OlderRecordTakenAsNewer,
    /// A status check leaves no rollback below a newer record, although the transaction may be pessimistic.
    LoserAssumedOptimistic,
    /// Reads do not raise `max_ts`.
    MaxTsNotRaised,
    /// Async and one-phase commits choose `max_ts` itself, instead of a timestamp above it.
    CommitAtRead,
    /// Timestamps that the scheduler has not issued are accepted.
    HorizonForgotten,
    /// Async and one-phase commits ignore the reads served by earlier leaders.
    MaxTsNotFresh,
    /// A one-phase commit ignores other transactions' locks.
    OnePhaseIgnoresLock,
    /// A one-phase commit accepts a read although its key has a newer version.
    CheckedReadsIgnoreVersions,
    /// A one-phase commit accepts a read although another transaction has prewritten its key.
    CheckedReadsIgnoreLocks,
    /// A one-phase commit checks its reads without their latches, and so misses the writes that are in flight.
    CheckedReadsNotLatched,
    /// A one-phase commit does not raise `max_ts` for its reads, so their keys can be written below it.
    CheckedReadsNotProtected,
    /// A one-phase commit with reads raises `max_ts` to a timestamp that the scheduler may not have issued.
    CheckedReadsRaiseTooFar,
    /// A duplicate of a one-phase commit fails on a read that has changed since the original committed.
    CheckedReadsHideCommit,
    /// Latches are released before the command's write completes. The latches of an in-memory lock are kept, because
    /// publishing a key twice would panic at once.
    LatchReleasedEarly,
    /// A write does not carry the term of the view that it was computed from.
    StaleTerm,
    /// Only the first waiter in each queue counts as an edge of the wait-for graph.
    DeadlockEdgeForgotten,
    /// The cluster's detector does not update an edge when the lock changes hands.
    DetectorEdgeForgotten,
    /// GC rolls back old locks without checking their transaction's status at the primary key.
    ResolveUnasked,
    /// Versions are dropped up to the newest read instead of the safe point.
    CollectAboveSafePoint,
    /// A delayed flush overwrites a later one.
    GenerationIgnored,
    /// The first holder to release a shared lock releases it for all holders.
    SharersForgotten,
    /// A resolved timestamp advances past the locks of its region.
    ResolvedPastLocks,
    /// A leader resolves a timestamp without a majority.
    ResolvedUnconfirmed,
    /// A follower adopts a resolved timestamp before it has applied the matching index.
    ResolvedUnapplied,
    /// A backup reads past the locks of transactions that may commit before it.
    ExportIgnoresLocks,
    /// A backup skips a version that the previous one has seen, but left out as too new.
    NewerVersionSkipped,
    /// A [cut](crate::raw::cut) takes views after it has released raw writes, even of regions that those writes have
    /// changed.
    CutTakesLateView,
    /// A region keeps its resolved timestamp when it absorbs a neighbour.
    ResolvedAcrossMerge,
    /// A lock that cannot commit at the timestamp of its primary key is never resolved.
    FaultyLockStays,
    /// A store with [limited clients](skerry_base::key_scope) trusts the outcome that a client claims for a
    /// transaction, without verifying it.
    OutcomeBelieved,
    /// A limited client may read a little ahead of the scheduler, as other clients may.
    ReadAheadAllowed,
    /// A scan counts as having removed the garbage above its safe point too.
    LaterGarbageOverlooked,
    /// A region whose keys a scan has counted is not scanned again after a write.
    WriteAfterSearchOverlooked,
    /// A follower keeps confirming a leader after it has voted in a later term.
    NewTermOverlooked,
    /// An incremental update of resolved timestamps omits the regions that the store no longer leads.
    RemovalForgotten,
    /// After a scan, a watch resumes one log entry too late.
    EntryAfterPageSkipped,
    /// A resolved timestamp passes a range deletion that is not applied yet.
    ResolvedPastDeletion,
    /// A range deletion removes the records that decide the locks outside its range.
    DeletionDropsOutcomes,
    /// A range deletion removes the locks of transactions that race with it.
    DeletionDropsLocks,
    /// A pessimistic lock is changed or released only in memory, although it is stored.
    StoredLockChangedInMemory,
    /// A prewrite whose pessimistic lock is lost does not look for newer versions.
    LostLockUnchecked,
}
