//! Applies committed entries to the data engine. One apply worker serves many regions.
//!
//! In each round, an apply worker:
//!
//! 1. turns the entries of all regions into **one** write batch, which includes each region's applied index, so that a
//!    crash never separates the data from the index (but see [`ingest`]);
//! 2. writes the batch, and syncs it only if the store will act on it (a split, a merge or a membership change),
//!    because lost writes can be replayed from the log;
//! 3. publishes the entries and replies to the waiting clients, now that their writes are visible;
//! 4. reports to the raft workers.
//!
//! **Invariants.**
//!
//! 1. A region's entries are applied in order, without gaps, exactly once.
//! 2. An entry's effect depends only on the entry and the region's state, so all replicas apply or refuse it alike.
//! 3. A refused entry changes nothing but the applied index.
//!
//! Asserted in `apply_entry`. Checked by `raft_seeds_hold`.
//!
//! What it does not do: it knows nothing of raft, leaders or leases, and does not recover from engine errors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use raft::eraftpb::Entry;
use skerry_base::time::splitmix64;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::types::RegionId;
use skerry_proto::watchpb::{Cursor, Position};

use self::applier::Applier;
use self::pending_replies::PendingReplies;
use crate::Result;
use crate::engine::{ColumnFamily, Durability, Operation, WriteBatch, keys};
use crate::message::credits::Credit;
use crate::message::effects::Effects;
use crate::message::{
    AdminResult, ApplyMessage, ApplyRegistration, ApplyResult, ApplyTask, PeerSerial, RegionChange,
    SnapshotBuildTask,
};
use crate::planted::planted;
use crate::region::state::INITIAL_INDEX;
use crate::shared::changes::ChangeLog;
use crate::shared::replica_table::{ApplyUpdate, space_of};
use crate::shared::store_context::StoreContext;
use crate::snapshot::SnapshotId;

mod admin;
mod applier;
mod decode;
mod extract;
pub mod ingest;
mod merge;
mod pending_replies;
mod planted;
mod range_deletions;

pub(crate) use self::extract::extract_writes;

/// The size at which a batch is written without waiting for the end of the round.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// Applies the committed entries of a set of regions.
pub struct ApplyWorker {
    environment: StoreContext,
    appliers: BTreeMap<RegionId, Applier>,
    batch: WriteBatch,
    /// Whether the batch holds a change that the store will act on.
    must_sync: bool,
    costly_ranges: range_deletions::CostlyRanges,
    pending_replies: PendingReplies,
    /// Results not yet reported, one per region.
    applied: BTreeMap<RegionId, ApplyResult>,
    /// The entries in the batch.
    updates: Vec<ApplyUpdate>,
    /// For each task in the batch, its credit and when its entries were committed.
    tasks: Vec<(Credit, Duration)>,
}

impl ApplyWorker {
    pub fn new(environment: &StoreContext) -> ApplyWorker {
        ApplyWorker {
            environment: environment.clone(),
            appliers: BTreeMap::new(),
            batch: WriteBatch::new(),
            must_sync: false,
            costly_ranges: Default::default(),
            pending_replies: PendingReplies::default(),
            applied: BTreeMap::new(),
            updates: Vec::new(),
            tasks: Vec::new(),
        }
    }

    /// Handles one round of messages and writes the result.
    pub fn handle_batch(
        &mut self,
        messages: Vec<ApplyMessage>,
        effects: &mut Effects,
    ) -> Result<()> {
        for message in messages {
            match message {
                ApplyMessage::Register(registration) => self.register(*registration),
                ApplyMessage::Apply(task) => self.apply(*task, effects)?,
                ApplyMessage::Snapshot { region_id, serial } => {
                    self.flush(effects)?;
                    self.schedule_snapshot_build(region_id, serial, effects);
                }
                ApplyMessage::SyncDataThenLog { data, task } => {
                    self.flush(effects)?;
                    self.batch.append(data);
                    self.must_sync = true;
                    self.flush(effects)?;
                    effects.log.push(task);
                }
                ApplyMessage::Remove { region_id, serial } => {
                    self.flush(effects)?;
                    self.remove(region_id, serial, effects);
                }
            }
        }
        self.flush(effects)
    }

    fn register(&mut self, registration: ApplyRegistration) {
        let region_id = registration.region.region_id();
        let StoreContext { seed, incarnation, read_delegates, .. } = &self.environment;
        let index = registration.state.applied_index;
        let parts = [*seed, *incarnation, registration.peer.id, index];
        read_delegates.changes.register(
            region_id,
            parts.into_iter().fold(0, |id, part| splitmix64(id ^ part)),
            index,
        );
        self.environment.replicas.register(registration.region.clone(), &registration.state);
        self.appliers.insert(region_id, Applier::new(registration));
    }

    fn apply(&mut self, task: ApplyTask, effects: &mut Effects) -> Result<()> {
        let region_id = task.region_id;
        let serial = task.serial;
        let Some(applier) = self.appliers.get_mut(&region_id).filter(|it| it.serial() == serial)
        else {
            self.pending_replies.abandon(task.proposals);
            return Ok(());
        };
        applier.update_commit_index(&task);
        self.pending_replies.register(region_id, task.proposals);
        self.applied.entry(region_id).or_insert_with(|| applier.empty_result()).state =
            applier.state().0;
        for entry in &task.entries {
            self.apply_entry(region_id, entry, task.committed_at, effects)?;
        }
        planted!(
            ApplyTwice,
            self.appliers[&region_id].apply_again(&task.entries[0], &mut self.batch)
        );
        self.tasks.push((task.credit, task.committed_at));
        if self.batch.byte_size() >= BATCH_BYTES_MAX { self.flush(effects) } else { Ok(()) }
    }

    fn apply_entry(
        &mut self,
        region_id: RegionId,
        entry: &Entry,
        committed_at: Duration,
        effects: &mut Effects,
    ) -> Result<()> {
        let is_large = entry.data.len() >= self.environment.config.ingest_size_min.as_usize();
        if is_large {
            self.flush_before_ingest(effects)?;
        }
        let applier = self.appliers.get_mut(&region_id).expect("its task has begun");
        if applier.is_removed() {
            return Ok(());
        }
        let report = self.applied.entry(region_id).or_insert_with(|| applier.empty_result());
        let mut alone = WriteBatch::new();
        let batch = if is_large { &mut alone } else { &mut self.batch };
        let changes = &self.environment.read_delegates.changes;
        let first = batch.operations().len();
        let result = applier.apply_entry(entry, &self.environment, batch, report)?;
        changes.record(region_id, entry.index, &batch.operations()[first..]);
        let cached_bytes =
            self.environment.replicas.is_watched(committed_at).then(|| entry.data.len());
        let mut update = build_update(applier, &batch.operations()[first..], cached_bytes);
        if is_large {
            self.batch.append(ingest::ingest(&self.environment, region_id, entry.index, alone)?);
        }
        let outcome = result.map(|change| {
            let change = change?;
            record_moved_keys(changes, &mut update, &change);
            self.must_sync |= !matches!(change, RegionChange::Compacted { .. });
            let done = admin_result(&change, applier.region());
            report.changes.push(change);
            Some(done)
        });
        self.updates.push(update);
        let proposed_at = self.pending_replies.settle(region_id, entry, outcome, committed_at);
        report.proposed_at = report.proposed_at.max(proposed_at);
        (report.state, report.term) = applier.state();
        Ok(())
    }

    fn flush_before_ingest(&mut self, effects: &mut Effects) -> Result<()> {
        planted!(IngestOvertakesBatch, return Ok(()));
        self.flush(effects)
    }

    /// Writes the batch with each region's apply state, then replies to clients and reports to raft workers.
    fn flush(&mut self, effects: &mut Effects) -> Result<()> {
        for (region_id, report) in &self.applied {
            let key = keys::apply_state(region_id.get());
            self.batch.put(ColumnFamily::Raft, key, report.state.encode_to_vec());
        }
        if !self.batch.is_empty() {
            let durability = if std::mem::take(&mut self.must_sync) {
                Durability::Synced
            } else {
                Durability::Buffered
            };
            let batch = std::mem::take(&mut self.batch);
            let batch = range_deletions::to_point_deletes(
                &*self.environment.engine,
                batch,
                &mut self.costly_ranges,
            );
            self.environment.engine.write(batch, durability)?;
        }
        let now = self.environment.clock.monotonic();
        for (_credit, committed_at) in self.tasks.drain(..) {
            let took = now.saturating_sub(committed_at);
            self.environment.counters.latencies.apply.observe(took.as_secs_f64());
        }
        for report in self.applied.values() {
            self.publish_applied(report);
        }
        let written = self.updates.len();
        planted!(PublishedAfterAnswer, let written = written.saturating_sub(1));
        self.environment.replicas.publish(self.updates.drain(..written));
        self.pending_replies.send();
        effects.applied.extend(std::mem::take(&mut self.applied).into_values());
        Ok(())
    }

    /// Announces the new applied index of a region whose policy publishes its replicas.
    fn publish_applied(&self, report: &ApplyResult) {
        let region = self.appliers[&report.region_id].region();
        let Some(range) = self.environment.policies.published_range(region) else { return };
        let index = report.state.applied_index;
        // Its read floor follows every commit. The read after a write must not wait for the raft worker.
        if let Some(delegate) = self.environment.read_delegates.get(report.region_id) {
            delegate.set_applied(index);
        }
        self.environment.published.applied(range, index, report.written.keys > 0);
    }

    /// Takes a view of a region at its applied index.
    fn schedule_snapshot_build(
        &mut self,
        region_id: RegionId,
        serial: PeerSerial,
        effects: &mut Effects,
    ) {
        let Some(applier) = self.appliers.get(&region_id).filter(|it| it.serial() == serial) else {
            return;
        };
        let (state, term) = applier.state();
        effects.snapshot_builds.push(SnapshotBuildTask {
            serial,
            id: SnapshotId { region_id: region_id.get(), term, index: state.applied_index },
            region: applier.region().clone(),
            merge: applier.merge.clone(),
            newest_commit: state.newest_commit,
            view: self.environment.engine.view(),
            progress: None,
        });
    }

    fn remove(&mut self, region_id: RegionId, serial: PeerSerial, effects: &mut Effects) {
        let mut report = ApplyResult::empty(region_id, serial);
        if self.appliers.get(&region_id).is_some_and(|it| it.serial() == serial) {
            let applier = self.appliers.remove(&region_id).expect("looked at above");
            self.environment.read_delegates.changes.unregister(region_id);
            self.environment.replicas.unregister(region_id);
            self.pending_replies.remove_region(region_id);
            report = applier.empty_result();
        }
        // Confirm even without an applier: a replica that is installing its first snapshot has none.
        effects.applied.push(ApplyResult { removed: true, ..report });
    }

    /// Returns each region's applied index, for invariant checks.
    pub fn applied(&self) -> impl Iterator<Item = (RegionId, u64)> {
        self.appliers.iter().map(|(id, applier)| (*id, applier.state().0.applied_index))
    }

    /// Replies *unknown* to all waiting proposals, because the store is stopping.
    pub fn stop(&mut self) {
        let regions: Vec<RegionId> = self.appliers.keys().copied().collect();
        for region_id in regions {
            self.pending_replies.remove_region(region_id);
        }
    }
}

/// Describes the entry that `applier` has just turned into `operations`.
fn build_update(
    applier: &Applier,
    operations: &[Operation],
    cached_bytes: Option<usize>,
) -> ApplyUpdate {
    let mut written = [0; 4];
    let mut kept = Vec::new();
    for operation in operations {
        let Some(space) = space_of(operation) else { continue };
        written[space as usize] = applier.state.applied_index;
        let (Operation::Put(family, ..)
        | Operation::Delete(family, _)
        | Operation::DeleteRange(family, _)) = operation;
        if cached_bytes.is_some() || *family == ColumnFamily::Lock {
            kept.push(operation.clone());
        }
    }
    let region = applier.region.clone();
    let state = applier.state;
    ApplyUpdate {
        region,
        state,
        written,
        operations: kept,
        cached_bytes,
        children: Vec::new(),
        source: None,
    }
}

fn record_moved_keys(changes: &ChangeLog, update: &mut ApplyUpdate, change: &RegionChange) {
    let region_id = update.region.region_id();
    match change {
        RegionChange::Split { children, skipped_children, .. } => {
            let started = children
                .iter()
                .map(|child| child.region_id())
                .filter(|id| !skipped_children.contains(id));
            for child in started {
                changes.inherit(region_id, child);
            }
            let start =
                |it: &Region| Cursor::new(it.bounds(), Some(Position::new(it, INITIAL_INDEX)));
            update.children = children.iter().map(start).collect();
        }
        RegionChange::Merge { step, .. } => {
            if let Some(source) = step.other.as_ref().filter(|_| step.kind() == Kind::Absorb) {
                changes.inherit(source.region_id(), region_id);
                update.source = Some((source.id, source.epoch().version));
            }
        }
        RegionChange::Membership { .. } | RegionChange::Compacted { .. } => {}
    }
}

/// Returns the reply to the command that made `change`, which left the replica with `region`.
fn admin_result(change: &RegionChange, region: &Region) -> AdminResult {
    let mut regions = vec![region.clone()];
    if let RegionChange::Split { children, .. } = change {
        regions.extend(children.iter().cloned());
        regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
    }
    AdminResult { regions }
}

/// Replies *unknown* to the proposals in a message that will never be handled.
pub fn abandon(message: ApplyMessage) {
    if let ApplyMessage::Apply(task) = message {
        for proposal in task.proposals {
            proposal.waiters.unknown("the store stopped before the command was applied");
        }
    }
}

/// Which region a message is for.
pub fn region_of(message: &ApplyMessage) -> RegionId {
    match message {
        ApplyMessage::Register(registration) => registration.region.region_id(),
        ApplyMessage::Apply(task) => task.region_id,
        ApplyMessage::SyncDataThenLog { task, .. } => task.region_id,
        ApplyMessage::Snapshot { region_id, .. } | ApplyMessage::Remove { region_id, .. } => {
            *region_id
        }
    }
}

type Region = Arc<skerry_proto::metapb::Region>;
