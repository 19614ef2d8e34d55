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
//! An apply worker knows nothing of raft, leaders or leases, and does not recover from engine errors.

use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::Entry;
use skerry_base::time::{MonotonicTime, splitmix64};
use skerry_proto::mergepb::step::Kind;
use skerry_proto::types::RegionId;
use skerry_proto::watchpb::{Cursor, Position};

use self::pending_replies::PendingReplies;
use self::range_deletions::{CostlyRanges, to_point_deletes};
use crate::Result;
use crate::engine::{ColumnFamily, Durability, Operation, WriteBatch, keys};
use crate::message::credits::Credit;
use crate::message::effects::Effects;
use crate::message::{
    AdminResult, Applier, ApplyMessage, ApplyResult, ApplyTask, PeerSerial, RegionChange,
    SnapshotBuildTask,
};
use crate::planted::planted_bug;
use crate::region::state::INITIAL_INDEX;
use crate::region_map::{RegionMap, sorted_ids};
use crate::shared::changes::ChangeLog;
use crate::shared::replica_table::{ApplyUpdate, LastWriteIndexes, RegionVersion, space_of};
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

/// A region's metadata, shared between the actors.
type Region = Arc<skerry_proto::metapb::Region>;

/// The size at which a batch is written without waiting for the end of the round.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// Applies the committed entries of a set of regions.
pub struct ApplyWorker {
    context: StoreContext,
    appliers: RegionMap<Applier>,
    /// The changes of all entries that were applied since the last flush.
    batch: WriteBatch,
    /// Whether the batch holds a change that the store will act on.
    must_sync: bool,
    costly_ranges: CostlyRanges,
    pending_replies: PendingReplies,
    /// Results not yet reported, one per region.
    applied: BTreeMap<RegionId, ApplyResult>,
    /// One update for each entry in the batch, to be published once the batch is written.
    updates: Vec<ApplyUpdate>,
    /// For each task in the batch: its credit, held until the batch is written, and when its entries were committed.
    tasks: Vec<(Credit, MonotonicTime)>,
}

impl ApplyWorker {
    pub fn new(context: &StoreContext) -> ApplyWorker {
        ApplyWorker {
            context: context.clone(),
            appliers: RegionMap::default(),
            batch: WriteBatch::new(),
            must_sync: false,
            costly_ranges: CostlyRanges::default(),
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
        self.stage(messages, effects)?;
        self.flush(effects)
    }

    /// Handles messages, but may leave their changes in the batch. The round must end with a flush.
    pub(crate) fn stage(
        &mut self,
        messages: Vec<ApplyMessage>,
        effects: &mut Effects,
    ) -> Result<()> {
        for message in messages {
            match message {
                ApplyMessage::Register(applier) => self.register(*applier),
                ApplyMessage::Apply(task) => self.apply(*task, effects)?,
                ApplyMessage::Snapshot { region_id, serial } => {
                    // The snapshot's view must contain every entry up to the applied index.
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
                    // Nothing may be written for the region after its removal is confirmed.
                    self.flush(effects)?;
                    self.remove(region_id, serial, effects);
                }
            }
        }
        Ok(())
    }

    /// Takes over the applier of a replica that has started or installed a snapshot, replacing any earlier one.
    fn register(&mut self, applier: Applier) {
        let region_id = applier.region.region_id();
        let StoreContext { seed, incarnation, read_delegates, .. } = &self.context;
        let applied_index = applier.state.applied_index;

        // The change log starts empty, so it gets an id that tells it apart from the region's other change logs.
        let id_parts = [*seed, *incarnation, applier.peer.id, applied_index];
        let change_log_id = id_parts.into_iter().fold(0, |hash, part| splitmix64(hash ^ part));
        read_delegates.changes.register(region_id, change_log_id, applied_index);

        self.context.replicas.register(applier.region.clone(), &applier.state);
        self.appliers.insert(region_id, applier);
    }

    /// Adds a task's entries to the batch, and flushes the batch if it is full.
    fn apply(&mut self, task: ApplyTask, effects: &mut Effects) -> Result<()> {
        let region_id = task.region_id;
        let applier = self.appliers.get_mut(&region_id);
        let Some(applier) = applier.filter(|applier| applier.serial == task.serial) else {
            // The replica that sent the task has been removed.
            self.pending_replies.abandon(task.proposals);
            return Ok(());
        };

        applier.update_commit_index(&task);
        self.pending_replies.register(region_id, task.proposals);
        let report = self.applied.entry(region_id).or_insert_with(|| applier.empty_result());
        report.state = applier.state;

        for entry in &task.entries {
            self.apply_entry(region_id, entry, task.committed_at, effects)?;
        }
        planted_bug!(
            ApplyTwice,
            self.appliers[&region_id].apply_again(&task.entries[0], &mut self.batch)
        );

        self.tasks.push((task.credit, task.committed_at));
        if self.batch.byte_size() >= BATCH_BYTES_MAX {
            self.flush(effects)?;
        }
        Ok(())
    }

    /// Applies one entry, and queues its update, replies and report for the next flush.
    fn apply_entry(
        &mut self,
        region_id: RegionId,
        entry: &Entry,
        committed_at: MonotonicTime,
        effects: &mut Effects,
    ) -> Result<()> {
        // A large entry may be ingested directly into the engine, where it must not overtake the batch.
        let is_large = entry.data.len() >= self.context.config.ingest_size_min.as_usize();
        if is_large {
            self.flush_before_ingest(effects)?;
        }

        let applier = self.appliers.get_mut(&region_id).expect("the caller has found the applier");
        if applier.is_removed() {
            return Ok(());
        }

        // A large entry gets a separate batch, so that only its own writes are considered for ingestion.
        let report = self.applied.entry(region_id).or_insert_with(|| applier.empty_result());
        let mut ingest_batch = WriteBatch::new();
        let batch = if is_large { &mut ingest_batch } else { &mut self.batch };
        let first_operation = batch.operations().len();
        let result = applier.apply_entry(entry, &self.context, batch, report)?;

        // Record the entry's operations now, because ingestion consumes them.
        let operations = &batch.operations()[first_operation..];
        let changes = &self.context.read_delegates.changes;
        changes.record(region_id, entry.index, operations);
        let is_watched = self.context.replicas.is_watched(committed_at);
        let cached_bytes = is_watched.then_some(entry.data.len());
        let mut update = build_update(applier, operations, cached_bytes);

        if is_large {
            let remainder = ingest::ingest(&self.context, region_id, entry.index, ingest_batch)?;
            self.batch.append(remainder);
        }

        let outcome = match result {
            Ok(Some(change)) => {
                record_moved_keys(changes, &mut update, &change);
                // A log compaction needs no sync here: the background worker syncs before it deletes entries.
                self.must_sync |= !matches!(change, RegionChange::Compacted { .. });
                let reply = admin_result(&change, &applier.region);
                report.changes.push(change);
                Ok(Some(reply))
            }
            Ok(None) => Ok(None),
            Err(refusal) => Err(refusal),
        };
        self.updates.push(update);

        self.pending_replies.settle(region_id, entry, outcome, committed_at);
        report.state = applier.state;
        report.term = applier.term;
        Ok(())
    }

    fn flush_before_ingest(&mut self, effects: &mut Effects) -> Result<()> {
        planted_bug!(IngestOvertakesBatch, return Ok(()));
        self.flush(effects)
    }

    /// Writes the batch with each region's apply state, then replies to clients and reports to raft workers.
    fn flush(&mut self, effects: &mut Effects) -> Result<()> {
        ApplyWorker::flush_together(&mut [self], effects)
    }

    /// Flushes several workers with one write to the engine.
    pub(crate) fn flush_together(
        workers: &mut [impl DerefMut<Target = ApplyWorker>],
        effects: &mut Effects,
    ) -> Result<()> {
        let Some((first, others)) = workers.split_first_mut() else { return Ok(()) };
        first.add_apply_states();
        for other in others {
            other.add_apply_states();
            first.batch.append(std::mem::take(&mut other.batch));
            first.must_sync |= std::mem::take(&mut other.must_sync);
        }
        first.write_batch()?;

        for worker in workers {
            worker.finish_batch(effects);
        }
        Ok(())
    }

    /// Adds the apply states to the batch with the data, so that a crash keeps both or neither.
    fn add_apply_states(&mut self) {
        for (region_id, report) in &self.applied {
            let key = keys::apply_state(region_id.get());
            self.batch.put(ColumnFamily::Raft, key, report.state.encode_to_vec());
        }
    }

    fn write_batch(&mut self) -> Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }

        let must_sync = std::mem::take(&mut self.must_sync);
        let durability = if must_sync { Durability::Synced } else { Durability::Buffered };
        let engine = &*self.context.engine;
        let batch = std::mem::take(&mut self.batch);
        engine.write(to_point_deletes(engine, batch, &mut self.costly_ranges), durability)
    }

    /// Publishes the entries of a batch that has been written, replies to clients and reports to raft workers.
    fn finish_batch(&mut self, effects: &mut Effects) {
        // Dropping the credits lets the raft workers send more entries.
        let now = self.context.clock.monotonic();
        for (_credit, committed_at) in self.tasks.drain(..) {
            let latency = now.saturating_sub(committed_at);
            self.context.counters.latencies.apply.observe(latency.as_secs_f64());
        }

        // Publish before replying, so that a client's next request sees its own write.
        for report in self.applied.values() {
            self.publish_applied(report);
        }
        let update_count = self.updates.len();
        planted_bug!(PublishedAfterAnswer, let update_count = update_count.saturating_sub(1));
        self.context.replicas.publish(self.updates.drain(..update_count));

        self.pending_replies.send();
        effects.applied.extend(std::mem::take(&mut self.applied).into_values());
    }

    /// Announces the new applied index of a region whose [policy](crate::region::policy) publishes its replicas.
    fn publish_applied(&self, report: &ApplyResult) {
        let region = &self.appliers[&report.region_id].region;
        let Some(range) = self.context.policies.published_range(region) else { return };
        let index = report.state.applied_index;

        // The leader of such a region serves lease reads only once it has applied every commit. Update its
        // `ReadDelegate` here, so that a read that follows a write does not have to wait for the raft worker.
        if let Some(delegate) = self.context.read_delegates.get(report.region_id) {
            delegate.set_applied(index);
        }
        self.context.published.applied(range, index, report.written.keys > 0);
    }

    /// Passes a view of the region at its applied index to the snapshot builder. The batch must have been flushed.
    fn schedule_snapshot_build(
        &mut self,
        region_id: RegionId,
        serial: PeerSerial,
        effects: &mut Effects,
    ) {
        assert!(self.batch.is_empty(), "the snapshot of {region_id} would miss unwritten entries");
        let applier = self.appliers.get(&region_id);
        let Some(applier) = applier.filter(|applier| applier.serial == serial) else { return };

        let state = applier.state;
        effects.snapshot_builds.push(SnapshotBuildTask {
            serial,
            id: SnapshotId {
                region_id: region_id.get(),
                term: applier.term,
                index: state.applied_index,
            },
            region: applier.region.clone(),
            merge: applier.merge.clone(),
            state,
            view: self.context.engine.view(),
            progress: None,
        });
    }

    /// Removes a replica's applier, abandons its proposals, and confirms the removal to the raft worker.
    fn remove(&mut self, region_id: RegionId, serial: PeerSerial, effects: &mut Effects) {
        let mut report = ApplyResult { region_id, serial, ..ApplyResult::default() };
        if self.appliers.get(&region_id).is_some_and(|applier| applier.serial == serial) {
            let applier = self.appliers.remove(&region_id).expect("the applier was just found");
            self.context.read_delegates.changes.unregister(region_id);
            self.context.replicas.unregister(region_id);
            self.pending_replies.remove_region(region_id);
            report = applier.empty_result();
        }

        // Confirm even without an applier: a replica that is installing its first snapshot has none.
        effects.applied.push(ApplyResult { removed: true, ..report });
    }

    /// Replies *unknown* to all waiting proposals, because the store is stopping.
    pub fn stop(&mut self) {
        for region_id in sorted_ids(&self.appliers) {
            self.pending_replies.remove_region(region_id);
        }
    }
}

/// Builds the update to publish for the entry that `applier` has just turned into `operations`. `cached_bytes` is the
/// entry's size if the store has watches. Without watches, only the operations on locks are included.
fn build_update(
    applier: &Applier,
    operations: &[Operation],
    cached_bytes: Option<usize>,
) -> ApplyUpdate {
    let mut last_write_indexes = LastWriteIndexes::default();
    let mut published_operations = Vec::new();
    for operation in operations {
        let Some(space) = space_of(operation) else { continue };
        last_write_indexes[space as usize] = applier.state.applied_index;

        let (Operation::Put(family, ..)
        | Operation::Delete(family, _)
        | Operation::DeleteRange(family, _)) = operation;
        if cached_bytes.is_some() || *family == ColumnFamily::Lock {
            published_operations.push(operation.clone());
        }
    }

    ApplyUpdate {
        region: applier.region.clone(),
        state: applier.state,
        written: last_write_indexes,
        operations: published_operations,
        cached_bytes,
        children: Vec::new(),
        source: None,
    }
}

/// Records in the [change log](crate::shared::changes) and in `update` that a split or merge has moved keys between
/// regions.
fn record_moved_keys(changes: &ChangeLog, update: &mut ApplyUpdate, change: &RegionChange) {
    let region_id = update.region.region_id();
    match change {
        RegionChange::Split { children, skipped_children, .. } => {
            for child in children {
                if !skipped_children.contains(&child.region_id()) {
                    changes.inherit(region_id, child.region_id());
                }
                let start = Position::new(child, INITIAL_INDEX);
                update.children.push(Cursor::new(child.bounds(), Some(start)));
            }
        }
        RegionChange::Merge { step, .. } => {
            if step.kind() == Kind::Absorb
                && let Some(source) = &step.other
            {
                changes.inherit(source.region_id(), region_id);
                update.source =
                    Some(RegionVersion { region_id: source.id, version: source.epoch().version });
            }
        }
        RegionChange::Membership { .. } | RegionChange::Compacted { .. } => {}
    }
}

/// Builds the reply to the admin command that caused `change`: the updated `region` and any children, in key order.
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

/// Returns the region that a message is addressed to.
pub fn region_of(message: &ApplyMessage) -> RegionId {
    match message {
        ApplyMessage::Register(applier) => applier.region.region_id(),
        ApplyMessage::Apply(task) => task.region_id,
        ApplyMessage::SyncDataThenLog { task, .. } => task.region_id,
        ApplyMessage::Snapshot { region_id, .. } | ApplyMessage::Remove { region_id, .. } => {
            *region_id
        }
    }
}
