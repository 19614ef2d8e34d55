//! Detects a data directory that was restored from an old copy, as when a virtual machine is rolled back. Such a
//! directory is consistent in itself, so the scheduler and the stores each remember the other's progress.
//!
//! * The scheduler's directory is stale if a store has seen a higher id or a later [`Watermark`], which bounds the ids
//!   and timestamps issued so far. The scheduler then skips all ids and timestamps that it may have issued, and raises
//!   an [alarm](super::alarms).
//! * A store's directory is stale if the store registers with a lower *generation* than it has reported. The generation
//!   is a counter that grows while the directory is in use. Such a store is rejected before it votes, and recovers as
//!   it would from [corruption](super::corruption).
//!
//! Raft has evidence of its own, which also covers the members of a group (`raftstore/src/peer/step.rs`).
//!
//! **Invariant.** Both sides report only what is durable, so a crash is never mistaken for an old copy.
//! Checked by `governed_seeds_hold`.
//!
//! Not detected: a copy made within the last few heartbeats, and copies of all directories at once.

use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::metapb::Store;
use skerry_proto::nodepb::{StoreReport, Watermark};
use skerry_proto::types::StoreId;

use super::alarms::Alarm;
use super::{Cluster, Decision};
use crate::persist::Change;
use crate::planted::planted_bug;
use crate::recovery::rebuild::{ID_MARGIN, assume_deleted_before, lost_keyspace};
use crate::state::ids::ID_MAX;
use crate::state::moment::{Moment, WALL_MS_MAX};
use crate::state::records::{LOST_MAJORITY, OLD_SCHEDULER};
use crate::{Error, Result};

/// Covers the timestamps that were issued in the few heartbeats after the last watermark that a store has saved.
const TIMESTAMP_MARGIN_MS: u64 = 10_000;

/// A store's generation is saved when it has grown by this much, which takes a minute.
const GENERATION_SAVE_STEP: u64 = 20;

impl Cluster {
    /// Returns the bounds on the ids and timestamps issued so far, which stores save and report back.
    pub fn watermark(&self) -> Watermark {
        let started_at = self.placement.started_at();
        let incarnation = started_at.wall_ms ^ started_at.monotonic.as_nanos() as u64;
        Watermark {
            incarnation,
            timestamp_limit_ms: self.watermark_ms.unwrap_or(self.timestamp_limit_ms),
            id_bound: self.placement.id_bound(),
        }
    }

    /// Returns the change that raises the watermark, or `None` until a store has reported. Otherwise a stale scheduler
    /// could raise its watermark past those of the stores, and would go undetected.
    pub fn watermark_change(&self, limit_ms: u64) -> Option<Change> {
        let has_store_reported =
            self.placement.store_records().iter().any(|store| store.heartbeat.is_some());
        has_store_reported.then_some(Change::Watermark(limit_ms))
    }

    /// Whether a store has seen more of this scheduler's state than the scheduler has.
    pub fn is_stale_copy(&self, report: &StoreReport) -> bool {
        planted_bug!(OldCopyBelieved, return false);
        let current = self.watermark();
        let reported = report.watermark.unwrap_or_default();

        // No scheduler has issued such values, and skipping past them would leave no ids or timestamps.
        if report.id_max.max(reported.id_bound) > ID_MAX
            || reported.timestamp_limit_ms > WALL_MS_MAX
        {
            return false;
        }

        // Compare with the current limit only if this leader issued the watermark: by now, that limit may have passed
        // the watermark of a forgotten leader.
        let incarnation_limit_ms = if reported.incarnation == current.incarnation {
            current.timestamp_limit_ms
        } else {
            0
        };
        report.id_max.max(reported.id_bound) > current.id_bound
            || reported.timestamp_limit_ms > self.inherited_watermark_ms.max(incarnation_limit_ms)
    }

    /// Returns the Unix millisecond above which a stale scheduler must resume issuing timestamps.
    pub fn timestamp_floor_ms(&self, report: &StoreReport) -> u64 {
        report.watermark.unwrap_or_default().timestamp_limit_ms + TIMESTAMP_MARGIN_MS
    }

    /// Makes it safe to continue from a stale copy, except for timestamps ([`Cluster::timestamp_floor_ms`]). Returns
    /// the alarm that it raises, or `None` if the scheduler has already recovered.
    pub fn recover_from_stale_copy(
        &mut self,
        store: StoreId,
        report: &StoreReport,
    ) -> Result<Decision<Option<Alarm>>> {
        // Several stores may bring the same evidence. Only the first has to be acted on.
        if !self.is_stale_copy(report) {
            return Ok(Decision::unchanged(None));
        }

        // Raise the watermark, or the store's next heartbeat would count as new evidence.
        let floor_ms = self.timestamp_floor_ms(report);
        self.inherited_watermark_ms = self.inherited_watermark_ms.max(floor_ms);

        let alarm = Alarm {
            name: OLD_SCHEDULER.to_string(),
            title: "The scheduler was started from an old copy of its data directory".to_string(),
            advice: format!(
                "Store {} has seen a later state. The stores keep their keys, and ids and timestamps go on above the \
                 old ones. \
                 Check settings, placement rules, removed stores and the backup schedule: changes since the copy are \
                 lost. Newer keyspaces are disabled, and named recovered-ID. A restore or import that was under way \
                 cannot be resumed. If no copy was put back, check its disk.",
                store.get()
            ),
        };

        // The records of range deletions since the copy are lost.
        let mut changes = vec![assume_deleted_before(floor_ms)];

        let id_max = report.id_max.max(report.watermark.unwrap_or_default().id_bound);
        changes.push(self.placement.skip_ids_to(id_max.saturating_add(ID_MARGIN)));

        // Stores may have collected versions up to their safe point.
        if report.safe_point > self.safe_points.txn() {
            changes.push(Change::TxnSafePoint(report.safe_point));
        }

        let backup_records = self.backups.recover_from_stale_copy(report.was_standby, floor_ms);
        changes.extend(backup_records.into_iter().map(Change::Record));
        changes.push(self.history.record_lost_stamps(floor_ms));
        changes.extend(self.raise_alarm(&alarm).changes);
        Ok(Decision { response: Some(alarm), changes })
    }

    /// Whether there may be keyspaces that this scheduler has forgotten.
    pub(super) fn may_lack_keyspaces(&self) -> bool {
        let is_raised = |name| self.records.alarms.contains_key(name);
        self.placement.has_keyspaces() && (is_raised(OLD_SCHEDULER) || is_raised(LOST_MAJORITY))
    }

    /// Returns the change that restores the next forgotten keyspace, if any. Such a keyspace is recognised by the
    /// region boundary that was made when it was created.
    pub(super) fn recover_lost_keyspace(&self, now: Moment) -> Option<Change> {
        if !self.may_lack_keyspaces() {
            return None;
        }

        let id = self.keyspaces.next_id().ok()?;
        let (_, end) = keyspace_bounds(KeyMode::Transactional, id.try_into().ok()?);
        let has_boundary = self.placement.region_tree().by_key(&end)?.region.start_key == end;
        has_boundary.then(|| Change::Keyspace(lost_keyspace(id, now.wall_ms)))
    }

    /// Refuses a store whose directory is an old copy.
    pub(super) fn check_generation(&self, store: &Store) -> Result<()> {
        let record = self.placement.registered_store(StoreId::new(store.id));
        let known =
            record.map_or(0, |record| record.store.generation.max(record.report.generation));

        // Generation 0 passes: it is how an operator accepts an old copy.
        if (1..known).contains(&store.generation) {
            Err(Error::StaleCopy { store: store.id, known, found: store.generation })
        } else {
            Ok(())
        }
    }

    /// Returns the rows of the stores whose generations are due to be saved.
    pub(super) fn generation_changes(&self) -> impl Iterator<Item = Change> {
        self.placement.store_records().iter().filter_map(|record| {
            let saved = record.store.generation;
            let generation = record.report.generation;
            let threshold = if saved == 0 { 0 } else { saved.saturating_add(GENERATION_SAVE_STEP) };
            let is_due = generation > threshold;
            is_due.then(|| Change::Store(Store { generation, ..record.store.clone() }))
        })
    }
}
