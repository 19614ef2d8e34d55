//! All messages between the actors of a store, as closed enums so that they can be read in one place.
//!
//! | from | to | message |
//! | --- | --- | --- |
//! | clients, scheduler, network, ticks | raft worker | [`WorkerMessage`] |
//! | raft worker | log writer | [`LogTask`] |
//! | log writer | raft worker | [`Persisted`] |
//! | raft worker | apply worker | [`ApplyMessage`] |
//! | apply worker | raft worker | [`ApplyResult`] |
//! | apply worker | log writer | [`LogTask`], passed on |
//! | raft worker | store worker | [`StoreMessage`] |
//! | raft worker, apply worker | background | [`BackgroundTask`] |
//!
//! **Invariant.** Asynchronous work carries the unique [`PeerSerial`] of the replica that requested it, so that a
//! result meant for an earlier replica of the region is recognised. Checked by
//! `results_for_a_former_replica_are_ignored_by_the_current_one`.

use std::sync::Arc;

use raft::eraftpb;
use skerry_base::time::MonotonicTime;
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::raft_serverpb::{RaftApplyState, RaftMessage};
use skerry_proto::types::{PeerId, RegionId, Term};
use skerry_proto::{mergepb, metapb, repairpb};

pub use self::context::RequestContext;
use self::credits::Credit;
use self::reply::{Refusal, Reply};
use crate::config::RaftConfig;
use crate::engine::log::LogOperation;
use crate::engine::{KeyRange, View, WriteBatch};
use crate::region::pessimistic_locks::PessimisticLocks;
use crate::region::size::{DataAmount, FlowCounter, SizeEstimate};
use crate::snapshot::{self, BuildError, SnapshotId};

pub(crate) mod context;
pub mod counts;
pub(crate) mod credits;
pub mod effects;
pub mod external;
pub mod reply;

/// Identifies one replica object within one run of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerSerial(pub u64);

/// A message to a raft worker. A message about one region goes to the worker that owns the region.
#[derive(Debug)]
pub enum WorkerMessage {
    /// One tick has passed, for every replica of the worker.
    Tick,
    /// Settings have changed.
    Reconfigure(Arc<RaftConfig>),
    /// Makes the worker's leaders report to the scheduler now.
    Report {
        /// Include hibernating leaders: the scheduler may be new and know no regions.
        include_hibernating: bool,
    },
    /// A message from a replica on another store.
    Raft(Box<RaftMessage>),
    /// Wakes a replica whose range blocks another, so that it checks its membership.
    Wake { region_id: RegionId },
    /// A request from a client or the scheduler.
    Command(Box<Command>),
    /// Results from the log writer.
    Persisted(Vec<Persisted>),
    /// Results from an apply worker.
    Applied(Vec<ApplyResult>),
    /// Creates a replica.
    Create(Box<NewPeer>),
    /// The result of a snapshot build.
    SnapshotBuilt {
        region_id: RegionId,
        serial: PeerSerial,
        built: Result<Box<eraftpb::Snapshot>, BuildError>,
    },
    /// The accepted snapshot is now in the data engine.
    SnapshotInstalled { region_id: RegionId, serial: PeerSerial },
    /// The result of a snapshot transfer.
    SnapshotSent {
        region_id: RegionId,
        to_peer: PeerId,
        /// Whether the complete snapshot arrived.
        delivered: bool,
    },
    /// Requests log compaction, because the region's old entries pin log files.
    ForceCompactLog { region_id: RegionId },
    /// A message could not be sent.
    Unreachable { region_id: RegionId, to_peer: PeerId },
    /// The result of a split check.
    SplitKeys {
        region_id: RegionId,
        kind: SplitCheckKind,
        /// The region's epoch at the time of the check.
        epoch: metapb::RegionEpoch,
        /// The split keys in order, without the data prefix. Empty if no split is needed.
        keys: Vec<bytes::Bytes>,
        size: SizeEstimate,
    },
    /// The region size that a [`BackgroundTask::Measure`] found.
    Measured { region: Arc<metapb::Region>, size: DataAmount },
    /// The source of a merge asks `target` to take over its range, or to decline.
    Merge { target: Box<metapb::Region>, step: mergepb::Step },
    /// Replaces a replica whose region has lost its majority.
    Replace(Box<repairpb::Replacement>),
}

/// What a split check looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitCheckKind {
    /// Keys that divide the region into equal parts, if it exceeds the limits.
    BySize,
    /// The middle key, however small the region is. The scheduler requests this, and not the replica.
    Halve,
    /// The boundary after the region's first key, if other data follows it. The region is not measured.
    AfterFirstKey,
}

/// A request to a region from a client or the scheduler.
#[derive(Debug)]
pub struct Command {
    pub context: RequestContext,
    pub kind: CommandKind,
}

/// The operation that a [`Command`] requests, with the callback for its outcome.
#[derive(Debug)]
pub enum CommandKind {
    /// Writes a batch atomically. Keys are data keys.
    Write {
        batch: WriteBatch,
        /// Called once the batch is applied on this store.
        reply: Reply<WriteReceipt>,
    },
    /// Takes a view of the region.
    Read { consistency: Consistency, reply: Reply<RegionView> },
    /// Changes the region itself.
    Admin {
        request: admin_request::Command,
        /// Called once the command is applied on this store or, for a leader transfer, once it has started.
        reply: Reply<AdminResult>,
    },
}

/// Which replicas may serve a read. All reads are linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Only the leader.
    Leader,
    /// Any replica, after it gets a read index from the leader.
    Replica,
    /// Like `Replica`, for a transaction that reads at this timestamp. The leader first ensures that the read cannot
    /// miss a commit at or below it ([`external::ReadGuard`]).
    ReplicaAt(u64),
}

/// The log position of an applied write, and when it passed each step, by the store's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteReceipt {
    pub index: u64,
    pub term: Term,
    pub proposed_at: MonotonicTime,
    pub committed_at: MonotonicTime,
}

/// The region or regions that result from an admin command.
#[derive(Clone, Debug, PartialEq)]
pub struct AdminResult {
    /// The regions in key order.
    pub regions: Vec<Arc<metapb::Region>>,
}

/// A consistent read view of a region.
#[derive(Clone)]
pub struct RegionView {
    /// Covers the whole engine; the reader must stay within the region.
    pub data: Arc<dyn View>,
    /// The region when the view was taken.
    pub region: Arc<metapb::Region>,
    /// The term in which the view was taken.
    pub term: Term,
    /// The reader adds its traffic here.
    pub reads: Arc<FlowCounter>,
    /// The locks in the leader's memory. Unlike `data` they keep changing, except for keys that the reader has latched.
    pub pessimistic_locks: Option<Arc<PessimisticLocks>>,
}

impl std::fmt::Debug for RegionView {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "view of {} in {}", self.region, self.term)
    }
}

/// A replica to create.
#[derive(Clone, Debug)]
pub struct NewPeer {
    /// The region; without peers if only its id is known.
    pub region: Arc<metapb::Region>,
    pub peer: metapb::Peer,
    pub origin: PeerOrigin,
    /// The merge step that is stored with the region.
    pub merge: Option<mergepb::Step>,
    /// Messages that arrived before the replica existed.
    pub messages: Vec<RaftMessage>,
}

impl NewPeer {
    /// A replica without a merge step or messages.
    pub fn new(region: Arc<metapb::Region>, peer: metapb::Peer, origin: PeerOrigin) -> NewPeer {
        NewPeer { region, peer, origin, merge: None, messages: Vec::new() }
    }
}

/// Where a new replica comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerOrigin {
    /// Loaded at startup.
    Disk,
    /// Created by a message from a leader or candidate.
    Message,
    /// Split off another region, or rebuilt from the data of a region that lost its majority.
    Split {
        /// The parent's replica here led the region when it applied the split.
        campaign: bool,
        /// The new region's share of the parent's size.
        size: SizeEstimate,
    },
}

impl PeerOrigin {
    /// The initial estimate of the region's size.
    pub fn size_estimate(self) -> SizeEstimate {
        match self {
            PeerOrigin::Split { size, .. } => size,
            PeerOrigin::Disk | PeerOrigin::Message => SizeEstimate::default(),
        }
    }
}

/// Changes of one replica that the log writer makes durable, together with those of others.
#[derive(Debug, Default)]
pub struct LogTask {
    pub region_id: RegionId,
    pub serial: PeerSerial,
    /// Identifies the task to its replica, which gets the number back in [`Persisted`].
    pub number: u64,
    pub operations: Vec<LogOperation>,
    pub must_sync: bool,
    /// Messages that the log writer sends when the task is done, so that the raft worker need not be woken.
    pub acknowledgements: Vec<RaftMessage>,
    /// Released when the task is done.
    pub credit: Credit,
}

impl LogTask {
    /// A synced task without acknowledgements or credit.
    pub fn new(
        region_id: RegionId,
        serial: PeerSerial,
        number: u64,
        operations: Vec<LogOperation>,
    ) -> LogTask {
        LogTask { region_id, serial, number, operations, must_sync: true, ..LogTask::default() }
    }

    /// An unsynced task that no replica waits for. Its number is 0, while replicas number their tasks from 1.
    pub fn untracked(
        region_id: RegionId,
        serial: PeerSerial,
        operations: Vec<LogOperation>,
    ) -> LogTask {
        LogTask { region_id, serial, operations, ..LogTask::default() }
    }
}

/// The log writer's confirmation that a [`LogTask`] is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Persisted {
    pub region_id: RegionId,
    pub serial: PeerSerial,
    /// The task's [`LogTask::number`].
    pub number: u64,
}

/// A message to the apply worker that owns the region.
#[derive(Debug)]
pub enum ApplyMessage {
    /// Starts applying for a replica from this state. Replaces any earlier registration of the region.
    Register(Box<Applier>),
    /// Applies committed entries.
    Apply(Box<ApplyTask>),
    /// Takes a view for a snapshot, after all earlier tasks are applied.
    Snapshot { region_id: RegionId, serial: PeerSerial },
    /// Syncs `data` to the data engine, then passes `task` to the log writer. If the log writer did both, a slow data
    /// engine would hold up the logs of all regions.
    SyncDataThenLog { data: WriteBatch, task: LogTask },
    /// Stops applying for a replica. Confirmed by [`ApplyResult::removed`].
    Remove { region_id: RegionId, serial: PeerSerial },
}

/// A replica's state as of its applied index. The replica creates it, and its apply worker advances it.
#[derive(Debug)]
pub struct Applier {
    pub serial: PeerSerial,
    pub peer: metapb::Peer,
    /// The region as of the applied index.
    pub region: Arc<metapb::Region>,
    /// The merge step that is stored with the region.
    pub merge: Option<mergepb::Step>,
    pub state: RaftApplyState,
    /// The term of the last applied entry.
    pub term: u64,
}

/// Committed entries of one replica.
#[derive(Debug)]
pub struct ApplyTask {
    pub region_id: RegionId,
    pub serial: PeerSerial,
    /// The entries in index order, contiguous with those of the previous task.
    pub entries: Vec<eraftpb::Entry>,
    /// The highest index that is committed and durable on this replica.
    pub commit_index: u64,
    /// The term of the entry at `commit_index`.
    pub commit_term: u64,
    /// When the replica learned that these entries are committed.
    pub committed_at: MonotonicTime,
    /// The proposals whose outcome these entries decide.
    pub proposals: Vec<Proposal>,
    /// Released when the entries are applied.
    pub credit: Credit,
}

/// A proposed entry and the callers that wait for it.
#[derive(Debug)]
pub struct Proposal {
    /// The entry's index, unless another leader overwrites it.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    pub proposed_at: MonotonicTime,
    pub waiters: Waiters,
}

/// The callers that wait for an entry.
#[derive(Debug)]
pub enum Waiters {
    /// Several writes share an entry.
    Write(Vec<Reply<WriteReceipt>>),
    /// One admin command; `None` if the store proposed it itself.
    Admin(Option<Reply<AdminResult>>),
}

impl Waiters {
    /// Replies to every caller that the command certainly had no effect.
    pub fn refuse(self, refusal: Refusal) {
        match self {
            Waiters::Write(replies) => {
                for reply in replies {
                    reply.refuse(refusal.clone());
                }
            }
            Waiters::Admin(Some(reply)) => reply.refuse(refusal),
            Waiters::Admin(None) => {}
        }
    }

    /// Replies to every caller that the outcome is unknown.
    pub fn unknown(self, reason: &'static str) {
        match self {
            Waiters::Write(replies) => {
                for reply in replies {
                    reply.unknown(reason);
                }
            }
            Waiters::Admin(Some(reply)) => reply.unknown(reason),
            Waiters::Admin(None) => {}
        }
    }
}

/// An apply worker's result for one replica.
#[derive(Debug, Default)]
pub struct ApplyResult {
    pub region_id: RegionId,
    pub serial: PeerSerial,
    pub state: RaftApplyState,
    /// The term of the last applied entry.
    pub term: u64,
    /// Changes of the region, in order.
    pub changes: Vec<RegionChange>,
    pub written: DataAmount,
    /// Whether anything but locks was deleted, so that the region may have shrunk.
    pub has_deletes: bool,
    /// The worker has stopped for this replica and will not touch its data again.
    pub removed: bool,
}

impl ApplyResult {
    /// Whether the result does more than advance the applied index.
    pub fn is_significant(&self) -> bool {
        self.removed || !self.changes.is_empty()
    }
}

/// An applied region change that the replica must adopt.
#[derive(Clone, Debug)]
pub enum RegionChange {
    /// A membership change.
    Membership {
        /// The region after the change.
        region: Arc<metapb::Region>,
        /// The change to pass to raft.
        change: eraftpb::ConfChangeV2,
    },
    Split {
        /// The region that keeps the id.
        region: Arc<metapb::Region>,
        /// The new regions.
        children: Vec<Arc<metapb::Region>>,
        /// Children that must not be started here, because this store has already had a replica of them.
        skipped_children: Vec<RegionId>,
    },
    /// A step of a merge.
    Merge {
        /// The region after the step.
        region: Arc<metapb::Region>,
        step: mergepb::Step,
    },
    /// The log may be truncated.
    Compacted {
        /// The first index to keep.
        first: u64,
    },
}

/// A message to the store worker.
#[derive(Debug)]
pub enum StoreMessage {
    /// A message for a region that has no replica here.
    UnknownRegion(Box<RaftMessage>),
    /// Delivers or drops the messages that were parked for a region.
    Unpark(RegionId),
}

/// Slow work for the background worker.
#[derive(Debug)]
pub enum BackgroundTask {
    /// Retry deferred work.
    Tick,
    /// Restart the retention period of a snapshot that was just built.
    KeepSnapshot(SnapshotId),
    /// Remove the snapshots that were built of a region, up to this index.
    RemoveSnapshots { region_id: RegionId, index: u64 },
    /// Load an accepted snapshot into the data engine.
    InstallSnapshot {
        id: SnapshotId,
        region: Arc<metapb::Region>,
        serial: PeerSerial,
        /// See [`snapshot::install_step`].
        step: usize,
    },
    /// Remove data keys that belong to no region here any more.
    CleanRange {
        /// The keys to remove, without the data prefix.
        range: KeyRange,
    },
    /// Measure a region and find its split keys.
    CheckSplit {
        region: Arc<metapb::Region>,
        kind: SplitCheckKind,
        /// The current size estimate.
        size: SizeEstimate,
    },
    /// Use these settings from now on.
    Reconfigure(Arc<RaftConfig>),
    /// Measure a region's size, at low priority.
    Measure(Arc<metapb::Region>),
    /// Truncate the log, once the entries' effects are durable in the data engine.
    CompactLog {
        region_id: RegionId,
        serial: PeerSerial,
        /// The first index to keep.
        first: u64,
    },
}

/// A snapshot to be built.
pub struct SnapshotBuildTask {
    pub serial: PeerSerial,
    /// The applied index and term when the view was taken.
    pub id: SnapshotId,
    /// The region when the view was taken.
    pub region: Arc<metapb::Region>,
    /// The merge step that is stored with the region.
    pub merge: Option<mergepb::Step>,
    /// The apply state when the view was taken.
    pub state: RaftApplyState,
    pub view: Arc<dyn View>,
    /// Set once the build has begun.
    pub progress: Option<(snapshot::SnapshotBuild, snapshot::ActivityGuard)>,
}

impl std::fmt::Debug for SnapshotBuildTask {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "snapshot {:?} of {}", self.id, self.region)
    }
}
