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
    /// A transaction does not record the keys that it has found missing.
    MissingKeysNotRecorded,
    /// A transaction does not record the pages of a scan that were empty.
    EmptyRangesNotRecorded,
    /// A validation stops after as many pairs as the transaction has read, and misses those added behind them.
    ValidationStopsAtLastPair,
    /// A validation reads past the locks of other transactions.
    ValidationIgnoresLocks,
    /// A validation waits for younger transactions too, so that two can wait for each other.
    ValidationWaitsForYounger,
    /// A validation reads at a timestamp from before the prewrite, and not at the commit timestamp.
    ValidationBeforeCommitTs,
    /// A validation ignores the locks of transactions that commit above its start, as the earlier reads do.
    ValidationPushesTooLittle,
    /// A transaction commits at a timestamp that it fetches after its validation.
    CommitTsAfterValidation,
    /// A commit that a reader has pushed is not validated again at its new timestamp.
    PushedCommitNotRevalidated,
    /// A validation always tells the stores to ignore its own locks, so those with limited clients push it for ever.
    ValidationPushesItself,
    /// A transaction with reads to validate uses async commit, so its prewrite alone commits it.
    AsyncCommitSkipsValidation,
    /// A transaction with reads to validate commits in one phase, although its prewrite does not check them.
    OnePhaseSkipsValidation,
    /// A one-phase commit that falls back to two phases does not validate the reads that the store was to check.
    FallbackSkipsValidation,
    /// A one-phase commit whose response was lost goes on in two phases without asking whether it has committed.
    LostCommitOverlooked,
    /// A lock accepts a newer version of a key that an open stream will still return as of the snapshot.
    LockIgnoresOpenStream,
    /// A transaction that continues from an earlier snapshot does not compare it with its own.
    EarlierReadsNotCompared,
    /// A transaction that continues from an earlier snapshot does not validate those reads at its commit.
    EarlierReadsNotKept,
    /// The client forgets that a store has failed, so each of its regions loses a request of its own.
    StoreFailureForgotten,
}
