//! Checks that the simulator finds every planted bug. Each row has a bug, a kind of run and the last seed to find it.
//!
//! Any change to the code changes what a seed does. So if the last known seed finds nothing, the first 200 are tried,
//! and the output names the seed to record here. `PLANTED=StaleLease` looks for a single bug.

use skerry_sim::Settings;
use skerry_tests::text_from_environment;

use self::Bug::{Backup, Client, Etcd, Executor, Scheduler, Store};
use crate::kind::{SettingsForSeed, run, show_planted_bug};
use crate::{
    BACKUP, DISASTER, ETCD, GOVERNED, LASTING, LEASE, MEMBER, RAFT, RECOVERY, SERIALIZABLE,
    TRANSACTIONAL, WATCH, presets,
};

/// Each bug must be found within this many seeds.
pub(crate) const SEEDS_MAX: u64 = 200;

/// A planted bug in any component.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bug {
    Store(skerry_raftstore::planted::Planted),
    Scheduler(skerry_scheduler::planted::Planted),
    Executor(skerry_storage::planted::Planted),
    Backup(skerry_backup::planted::Planted),
    Client(skerry_client_core::planted::Planted),
    Etcd(skerry_etcd::planted::Planted),
}

const RAFT_WITH_MERGES: SettingsForSeed = |seed| Settings { merges: true, ..(RAFT.settings)(seed) };
/// Only every third seed has stale reads. Additional clients produce more commits that a faulty read could miss.
const WITH_STALE_READS: SettingsForSeed =
    |seed| Settings { clients: 16, ..(WATCH.settings)(3 * seed) };
const STALE_READS_WITH_MERGES: SettingsForSeed =
    |seed| Settings { merges: true, ..(TRANSACTIONAL.settings)(3 * seed) };

impl Bug {
    pub(crate) fn planted_in(self, settings: Settings) -> Settings {
        match self {
            Store(bug) => Settings { planted: Some(bug), ..settings },
            Scheduler(bug) => Settings { planted_scheduler: Some(bug), ..settings },
            Backup(bug) => Settings { planted_backup: Some(bug), ..settings },
            Client(bug) => Settings { planted_client: Some(bug), ..settings },
            Etcd(bug) => Settings { planted_etcd: Some(bug), ..settings },
            Executor(bug) => Settings { planted_txn: Some(bug), ..settings },
        }
    }
}

/// Checks that some seed detects each bug, trying the known seed first.
fn find_all(bugs: &[(Bug, SettingsForSeed, u64)]) {
    // Without `PLANTED`, the filter is empty and matches every bug.
    let filter =
        text_from_environment("PLANTED").map(|name| format!("({name})")).unwrap_or_default();
    assert!(
        include_str!("planted.rs").contains(&format!("{filter},")),
        "unknown planted bug {filter}"
    );

    let mut missed = Vec::new();
    for &(bug, settings, known_seed) in bugs {
        if !format!("{bug:?}").contains(&filter) {
            continue;
        }

        let other_seeds = (1..=SEEDS_MAX).filter(|seed| *seed != known_seed);
        let first_failure = std::iter::once(known_seed).chain(other_seeds).find_map(|seed| {
            // A store that panics can leave thread-local state behind, which would fail the following runs.
            let run_planted = || run(bug.planted_in(settings(seed))).err();
            let outcome = std::thread::scope(|scope| scope.spawn(run_planted).join());
            let failure = outcome.expect("`run` catches panics")?;
            Some((seed, failure))
        });
        let Some((seed, failure)) = first_failure else {
            missed.push(bug);
            continue;
        };

        // The failure counts only if the planted bug caused it.
        if let Err(failure) = run(settings(seed)) {
            panic!("seed {seed} also fails without {bug:?}: {failure}");
        }
        show_planted_bug(bug.planted_in(settings(seed)));
        if seed == known_seed {
            println!("{bug:?}: {failure}");
        } else {
            println!("{bug:?}: now found by seed {seed} instead of {known_seed}: {failure}");
        }
    }

    assert!(missed.is_empty(), "bugs not found in {SEEDS_MAX} seeds: {missed:?}");
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_stores_are_found() {
    use skerry_raftstore::planted::Planted::*;
    find_all(&[
        (Store(SkipFsync), RAFT.settings, 1),
        (Store(AcknowledgeBeforePersist), RAFT.settings, 1),
        (Store(VoteNotPersisted), RAFT.settings, 1),
        (Store(IgnoreEpochAtApply), RAFT.settings, 7),
        (Store(ReusedReadContext), RAFT.settings, 9),
        (Store(ApplyTwice), RAFT.settings, 1),
        (Store(TruncatePastDurable), RAFT.settings, 1),
        (Store(SnapshotOverRegion), RAFT.settings, 24),
        (Store(TombstoneForgotten), RAFT.settings, 1),
        (Store(ConfChangeTwice), RAFT.settings, 1),
        (Store(ChildForgetsVote), RAFT.settings, 1),
        (Store(AnswersAtStepDown), RAFT.settings, 5),
        (Store(JointLeftEarly), RAFT.settings, 4),
        (Store(ReadFloorIgnored), RAFT.settings, 6),
        (Store(AcknowledgeBeforeInstall), RAFT.settings, 1),
        (Store(SilenceOverheard), RAFT.settings, 1),
        (Store(CommitForgotten), RAFT.settings, 2),
        (Store(HangOverlooked), RAFT.settings, 39),
        (Store(DeferredResultLost), RAFT.settings, 1),
        (Store(PutInEmptyRange), TRANSACTIONAL.settings, 7),
        (Store(EmptyRangeAtAnyTime), TRANSACTIONAL.settings, 1),
        (Store(RangeDeletionNotLogged), BACKUP.settings, 7),
        (Store(IngestOvertakesBatch), RAFT.settings, 4),
        (Store(LogKept), LASTING.settings, 1),
        (Store(CacheKept), LASTING.settings, 1),
        (Store(HangOverlooked), LASTING.settings, 9),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_leases_are_found() {
    use skerry_raftstore::planted::Planted::*;
    find_all(&[
        (Store(SupportFromResponse), LEASE.settings, 1),
        (Store(EpochReused), LEASE.settings, 4),
        (Store(PromiseAssumed), LEASE.settings, 3),
        (Store(PromiseIgnored), LEASE.settings, 1),
        (Store(VoteAfterRestart), LEASE.settings, 22),
        (Store(FollowersNotReleased), LEASE.settings, 2),
        (Store(LeaseSurvivesTransfer), LEASE.settings, 3),
        (Store(LeaseIgnoresMembership), LEASE.settings, 13),
        (Store(LeaseSurvivesSplit), LEASE.settings, 12),
        (Store(StaleLease), LEASE.settings, 1),
        (Store(HungStoreSupported), LEASE.settings, 6),
        (Store(FailedCheckIgnored), LASTING.settings, 5),
        (Store(LostAppendIgnored), LEASE.settings, 2),
        (Store(RemovalUnnoticed), LEASE.settings, 2),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_the_handling_of_full_disks_are_found() {
    use skerry_raftstore::planted::Planted::*;
    find_all(&[
        (Store(OneFullDiskRefuses), presets::full_disks, 1),
        (Store(FullFollowerReplicated), presets::full_disks, 1),
        (Store(FullLeaderStays), presets::full_disks, 3),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_merges_and_recoveries_are_found() {
    use skerry_raftstore::planted::Planted::*;
    use skerry_scheduler::planted::Planted::*;

    find_all(&[
        (Store(AbsorbBeforeAll), RAFT_WITH_MERGES, 2),
        (Store(AbsorbAtAnyEpoch), RAFT_WITH_MERGES, 35),
        (Store(ThawUnasked), RAFT_WITH_MERGES, 6),
        (Store(FreezeForgotten), RAFT_WITH_MERGES, 5),
        (Store(FrozenTakesWrites), RAFT_WITH_MERGES, 18),
        (Store(FrozenServesReads), RAFT_WITH_MERGES, 2),
        (Store(MergedVersionTooLow), RAFT_WITH_MERGES, 1),
        (Store(SourceDroppedEarly), RAFT_WITH_MERGES, 3),
        (Store(MergedSnapshotRefused), RAFT_WITH_MERGES, 17),
        (Store(SourceSurvivesSnapshot), RAFT_WITH_MERGES, 13),
        (Scheduler(OldestReplicaChosen), RECOVERY.settings, 9),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_the_scheduler_are_found() {
    use skerry_scheduler::planted::Planted::*;
    find_all(&[
        (Scheduler(StaleHeartbeat), GOVERNED.settings, 1),
        (Scheduler(OldTermBelieved), GOVERNED.settings, 1),
        (Scheduler(PromoteBeforeData), GOVERNED.settings, 1),
        (Scheduler(DeadReplicaDropped), GOVERNED.settings, 2),
        (Scheduler(ThrottledZoneSkipped), presets::zones, 1),
        (Scheduler(TwoRemovals), GOVERNED.settings, 26),
        (Scheduler(ForeignChangeIgnored), GOVERNED.settings, 2),
        (Scheduler(LearnerAddedTwice), GOVERNED.settings, 5),
        (Scheduler(CancelledGoesOn), GOVERNED.settings, 1),
        (Scheduler(DoneStays), GOVERNED.settings, 1),
        (Scheduler(JointNeverLeft), GOVERNED.settings, 3),
        (Scheduler(BalanceUnprepared), GOVERNED.settings, 1),
        (Scheduler(BuriedEarly), GOVERNED.settings, 2),
        (Scheduler(IdBoundNotSaved), GOVERNED.settings, 1),
        (Scheduler(BeyondWindow), GOVERNED.settings, 7),
        (Scheduler(WindowForgotten), GOVERNED.settings, 1),
        (Scheduler(WallClockBelieved), GOVERNED.settings, 1),
        (Scheduler(OldCopyBelieved), GOVERNED.settings, 3),
        (Scheduler(LostLeaderOverlooked), LASTING.settings, 38),
        (Scheduler(LaggingReplicasIgnored), LASTING.settings, 1),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_backups_are_found() {
    use skerry_backup::planted::Planted::*;
    use skerry_scheduler::planted::Planted::*;

    find_all(&[
        (Scheduler(RangeDeletionForgotten), BACKUP.settings, 3),
        (Backup(BarrierBeforeSegment), BACKUP.settings, 3),
        (Backup(LostFileOverlooked), BACKUP.settings, 2),
        (Backup(OwnerUnchecked), DISASTER.settings, 1),
        (Backup(EraseBeforeVerify), DISASTER.settings, 5),
        (Backup(GapOverlooked), DISASTER.settings, 9),
        (Backup(JournalIgnored), DISASTER.settings, 5),
        (Backup(PromotionUnrecorded), DISASTER.settings, 1),
        (Backup(PromotionRecordIgnored), DISASTER.settings, 1),
        (Backup(TenantIdIgnored), DISASTER.settings, 65),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_watches_are_found() {
    use skerry_client_core::planted::Planted::*;
    use skerry_raftstore::planted::Planted::*;
    use skerry_storage::planted::Planted::*;

    find_all(&[
        (Store(PublishedAfterAnswer), WATCH.settings, 1),
        (Store(LockTableUnscanned), WATCH.settings, 1),
        (Store(NewestCommitLostInMerge), WATCH.settings, 9),
        (Executor(NewTermOverlooked), WITH_STALE_READS, 20),
        (Executor(RemovalForgotten), WATCH.settings, 3),
        (Executor(EntryAfterPageSkipped), WATCH.settings, 1),
        (Executor(ResolvedPastDeletion), WATCH.settings, 3),
        (Client(ScanEndsAtReadState), WATCH.settings, 1),
        (Client(SkippedDeletionOverlooked), WATCH.settings, 1),
        (Client(LossOfHistoryOverlooked), WATCH.settings, 1),
        (Client(SafePointCheckedOnce), WATCH.settings, 5),
        (Client(FrontierIgnoresGap), WATCH.settings, 1),
        (Client(OldLocksNotPushed), WATCH.settings, 1),
        (Client(LockDroppedOnAnswer), WATCH.settings, 1),
        (Client(LargeCommitPartlyReloaded), WATCH.settings, 23),
        (Client(SkippedBacklogNotReloaded), WATCH.settings, 6),
        (Client(DroppedCommitsNotReread), WATCH.settings, 1),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_members_are_found() {
    use skerry_scheduler::planted::Planted::*;
    find_all(&[
        (Scheduler(LeaderStateSurvives), MEMBER.settings, 1),
        (Scheduler(ConfirmedFirst), MEMBER.settings, 1),
        (Scheduler(InstructionUnconfirmed), MEMBER.settings, 2),
        (Scheduler(OpenedEarly), MEMBER.settings, 1),
        (Scheduler(LimitOfOldTerm), MEMBER.settings, 1),
        (Scheduler(HintCountsAsReport), MEMBER.settings, 1),
        (Scheduler(MemberIdReused), MEMBER.settings, 2),
        (Scheduler(VoteBeforeData), MEMBER.settings, 1),
        (Scheduler(FoundedTwice), MEMBER.settings, 4),
        (Scheduler(WallClockBelieved), MEMBER.settings, 1),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_pessimistic_locks_are_found() {
    use skerry_raftstore::planted::Planted::*;
    use skerry_storage::planted::Planted::*;

    find_all(&[
        (Store(LocksSurviveTerm), TRANSACTIONAL.settings, 2),
        (Store(OverwrittenLockStays), TRANSACTIONAL.settings, 1),
        (Store(LocksNotWrittenOut), TRANSACTIONAL.settings, 1),
        (Store(LocksInMemoryDuringMove), TRANSACTIONAL.settings, 3),
        (Executor(StoredLockChangedInMemory), TRANSACTIONAL.settings, 1),
        (Executor(LostLockUnchecked), TRANSACTIONAL.settings, 2),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_executors_are_found() {
    use skerry_client_core::planted::Planted::{LockIgnoresReads, StoreFailureForgotten};
    use skerry_storage::planted::Planted::*;

    find_all(&[
        (Client(LockIgnoresReads), TRANSACTIONAL.settings, 24),
        (Client(StoreFailureForgotten), TRANSACTIONAL.settings, 1),
        (Executor(RollbackForgotten), TRANSACTIONAL.settings, 1),
        (Executor(RollbackUnprotected), TRANSACTIONAL.settings, 1),
        (Executor(OlderRecordTakenAsNewer), TRANSACTIONAL.settings, 1),
        (Executor(LoserAssumedOptimistic), TRANSACTIONAL.settings, 1),
        (Executor(MaxTsNotRaised), TRANSACTIONAL.settings, 1),
        (Executor(CommitAtRead), TRANSACTIONAL.settings, 2),
        (Executor(HorizonForgotten), TRANSACTIONAL.settings, 1),
        (Executor(MaxTsNotFresh), TRANSACTIONAL.settings, 18),
        (Executor(OnePhaseIgnoresLock), TRANSACTIONAL.settings, 3),
        (Executor(LatchReleasedEarly), TRANSACTIONAL.settings, 2),
        (Executor(StaleTerm), TRANSACTIONAL.settings, 8),
        (Executor(DeadlockEdgeForgotten), TRANSACTIONAL.settings, 8),
        (Executor(DetectorEdgeForgotten), TRANSACTIONAL.settings, 4),
        (Executor(ResolveUnasked), TRANSACTIONAL.settings, 1),
        (Executor(CollectAboveSafePoint), TRANSACTIONAL.settings, 1),
        (Executor(LaterGarbageOverlooked), TRANSACTIONAL.settings, 1),
        (Executor(WriteAfterSearchOverlooked), TRANSACTIONAL.settings, 1),
        (Executor(GenerationIgnored), TRANSACTIONAL.settings, 3),
        (Executor(SharersForgotten), TRANSACTIONAL.settings, 3),
        (Executor(ResolvedPastLocks), WATCH.settings, 1),
        (Executor(ResolvedUnconfirmed), WITH_STALE_READS, 3),
        (Executor(ResolvedUnapplied), TRANSACTIONAL.settings, 3),
        (Executor(ExportIgnoresLocks), BACKUP.settings, 3),
        (Executor(DeletionDropsOutcomes), BACKUP.settings, 1),
        (Executor(DeletionDropsLocks), BACKUP.settings, 1),
        (Executor(NewerVersionSkipped), BACKUP.settings, 2),
        (Executor(CutTakesLateView), BACKUP.settings, 61),
        (Executor(ResolvedAcrossMerge), STALE_READS_WITH_MERGES, 4),
        (Executor(FaultyLockStays), presets::hostile, 3),
        (Executor(OutcomeBelieved), presets::hostile, 3),
        (Executor(ReadAheadAllowed), presets::hostile, 1),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_serializable_commits_are_found() {
    use skerry_client_core::planted::Planted::*;
    use skerry_storage::planted::Planted::*;

    find_all(&[
        (Client(MissingKeysNotRecorded), SERIALIZABLE.settings, 2),
        (Client(EmptyRangesNotRecorded), SERIALIZABLE.settings, 2),
        (Client(ValidationStopsAtLastPair), SERIALIZABLE.settings, 2),
        (Client(ValidationIgnoresLocks), SERIALIZABLE.settings, 4),
        (Client(ValidationWaitsForYounger), SERIALIZABLE.settings, 2),
        (Client(ValidationBeforeCommitTs), SERIALIZABLE.settings, 1),
        (Client(ValidationPushesTooLittle), SERIALIZABLE.settings, 43),
        (Client(CommitTsAfterValidation), SERIALIZABLE.settings, 3),
        (Client(PushedCommitNotRevalidated), SERIALIZABLE.settings, 2),
        (Client(ValidationPushesItself), SERIALIZABLE.settings, 1),
        (Client(AsyncCommitSkipsValidation), SERIALIZABLE.settings, 2),
        (Client(OnePhaseSkipsValidation), SERIALIZABLE.settings, 1),
        (Client(FallbackSkipsValidation), SERIALIZABLE.settings, 5),
        (Client(LostCommitOverlooked), SERIALIZABLE.settings, 5),
        (Client(LockIgnoresReads), SERIALIZABLE.settings, 2),
        (Client(LockIgnoresOpenStream), SERIALIZABLE.settings, 3),
        (Client(EarlierReadsNotCompared), SERIALIZABLE.settings, 2),
        (Client(EarlierReadsNotKept), SERIALIZABLE.settings, 4),
        (Executor(CheckedReadsIgnoreVersions), SERIALIZABLE.settings, 2),
        (Executor(CheckedReadsIgnoreLocks), SERIALIZABLE.settings, 8),
        (Executor(CheckedReadsNotLatched), SERIALIZABLE.settings, 6),
        (Executor(CheckedReadsNotProtected), SERIALIZABLE.settings, 2),
        (Executor(CheckedReadsRaiseTooFar), SERIALIZABLE.settings, 2),
        (Executor(CheckedReadsHideCommit), SERIALIZABLE.settings, 5),
        (Executor(MaxTsNotRaised), SERIALIZABLE.settings, 2),
    ]);
}

#[test]
#[ignore = "nightly"]
fn bugs_planted_in_etcd_are_found() {
    use skerry_etcd::planted::Planted::*;
    use skerry_raftstore::planted::Planted::*;

    find_all(&[
        (Etcd(BatchWithoutTerm), ETCD.settings, 1),
        (Etcd(SecondBatchInFlight), ETCD.settings, 1),
        (Etcd(ViewOlderThanRequests), ETCD.settings, 1),
        (Etcd(FailedCompareAnsweredEarly), ETCD.settings, 1),
        (Etcd(UnknownWriteRetried), ETCD.settings, 1),
        (Etcd(StateRowIgnored), ETCD.settings, 1),
        (Etcd(PendingStepsForgotten), ETCD.settings, 1),
        (Etcd(ProgressOvertakesEvents), ETCD.settings, 1),
        (Etcd(SegmentEndsLate), ETCD.settings, 1),
        (Etcd(WatcherRejoinsLate), ETCD.settings, 1),
        (Etcd(DeleteAtCompactionRemoved), ETCD.settings, 1),
        (Etcd(NewerHeadRemoved), ETCD.settings, 1),
        (Etcd(KeepAliveAtDeposedLeader), ETCD.settings, 6),
        (Etcd(DeadlinesSurviveTerm), ETCD.settings, 7),
        (Etcd(LeaseDeadlineNotSaved), ETCD.settings, 1),
        (Etcd(LongKeepAliveNotSaved), ETCD.settings, 1),
        (Etcd(PermissionsSurviveLeaderChange), ETCD.settings, 1),
        (Etcd(KeyStaysAttached), ETCD.settings, 1),
        (Store(ReadFloorIgnored), ETCD.settings, 5),
    ]);
}
