//! Compaction: when a tenant discards its history, and how the rows are removed.
//!
//! 1. A client's Compact, or the tenant's retention, raises `compacted` in the state row. Older reads fail at once.
//! 2. A moment later, when the watches of all replicas have passed that revision, the sequencer raises `removing`.
//! 3. It walks the log up to there, a little in each batch. Each row removes the put that it has replaced, and a
//!    delete removes itself. So the work is proportional to the changes, and nothing is left to defragment.
//!
//! **Invariant.** No read at `removing` or later needs a removed row, nor does a watch from there on. Checked by
//! `requests_match_the_golden_scripts`, and by the simulator's model.

use skerry_proto::etcdpb::Tenant;

use crate::error::Result;
use crate::planted::planted_bug;
use crate::reader::TenantReader;
use crate::rows::{KeyVersion, LogPosition, LogRow, RevisionSample, RowKind, TenantState, stop_if};
use crate::writer::BatchWriter;

/// Automatic compaction runs this many times per retention period, and so keeps at most one step more history than
/// required.
const STEPS_PER_RETENTION: u64 = 10;
/// The most that the removals for one log row add to a batch, besides its key.
const REMOVAL_BYTES: usize = 170;

/// Raises the compacted revision as far as the tenant's retention allows. Call it after the last change of each batch.
pub(crate) fn apply_retention(state: &mut TenantState, record: &Tenant) {
    // A retention of 0 is disabled. `target` stays 0 if there is nothing to compact.
    let mut target = 0;
    if record.retention_revisions > 0 {
        let step = (record.retention_revisions / STEPS_PER_RETENTION).max(1);
        let oldest_retained = (state.revision as u64).saturating_sub(record.retention_revisions);
        target = (oldest_retained / step * step) as i64;
    }

    if record.retention_ms == 0 {
        state.samples.clear();
    } else {
        take_sample(state, record.retention_ms.div_ceil(STEPS_PER_RETENTION));
    }
    while retention_due_ms(state, record).is_some_and(|due_ms| due_ms <= state.clock_ms) {
        target = target.max(state.samples.remove(0).revision);
    }

    if target > 0 {
        state.compact(target);
    }
}

/// Records the current revision for retention by time. A sample is dated up to `step_ms` ahead, and is updated with
/// each revision until then. So an idle tenant needs no further samples.
fn take_sample(state: &mut TenantState, step_ms: u64) {
    let sample = RevisionSample { clock_ms: state.clock_ms + step_ms, revision: state.revision };
    match state.samples.last_mut() {
        Some(last) if last.clock_ms > state.clock_ms => {
            // The retention may have been lowered.
            *last = RevisionSample { clock_ms: last.clock_ms.min(sample.clock_ms), ..sample };
        }
        Some(last) if last.revision == state.revision => {}
        _ if state.revision > state.compacted.max(1) => state.samples.push(sample),
        _ => {}
    }
}

/// Returns the time of the next automatic compaction, on the [tenant's clock](TenantState::clock_ms).
pub(crate) fn retention_due_ms(state: &TenantState, record: &Tenant) -> Option<u64> {
    Some(state.samples.first()?.clock_ms.saturating_add(record.retention_ms))
}

/// Continues the removal of compacted rows. Visits about `rows_max` log rows, and fills at most half of the batch.
pub(crate) fn remove_compacted_rows(writer: &mut BatchWriter, rows_max: usize) -> Result<()> {
    let mut free_bytes = writer.free_bytes().div_ceil(2);
    let reader = &mut writer.reader;
    let from =
        reader.state.next_to_remove.unwrap_or(LogPosition::revision_start(reader.state.removed));

    let mut visited_rows = Vec::new();
    let mut next_to_remove = None;
    reader.scan_log(from, reader.state.removing, |row: LogRow| {
        if free_bytes == 0 || (reader.rows.read_count.get() > rows_max && !visited_rows.is_empty())
        {
            next_to_remove = Some(row.version.position);
        } else {
            free_bytes = free_bytes.saturating_sub(row.key.len() + REMOVAL_BYTES);
            visited_rows.push(row);
        }
        stop_if(next_to_remove.is_some())
    })?;

    for row in &visited_rows {
        remove_superseded(reader, row)?;
    }
    reader.state.next_to_remove = next_to_remove;
    if next_to_remove.is_none() {
        reader.state.removed = reader.state.removing;
    }
    Ok(())
}

/// Removes the put that `row` has replaced. If `row` is a delete, also removes `row` itself, and the key's head unless
/// the key was written again.
fn remove_superseded(
    TenantReader { state, rows, last_head, .. }: &mut TenantReader,
    row: &LogRow,
) -> Result<()> {
    // The rows of the revision `removing` stay for watches. So the next removal visits them again, and must not
    // subtract the same put from the quota twice.
    let due_revisions = state.removed + 1..=state.removing;
    let position = row.version.position;
    if let Some(previous) = row.version.previous
        && row.previous_bytes > 0
        && due_revisions.contains(&position.revision.max(previous.revision + 1))
    {
        rows.delete(RowKind::Log, &previous.key());
        state.bytes = state.bytes.saturating_sub(row.previous_bytes);
    }

    let is_past = position.revision < state.removing;
    planted_bug!(DeleteAtCompactionRemoved, let is_past = true);
    if is_past && !row.version.is_put() {
        rows.delete(RowKind::Log, &position.key());
        let is_newest = rows.get::<KeyVersion>(RowKind::Head, &row.key)? == Some(row.version);
        planted_bug!(NewerHeadRemoved, let is_newest = true);
        if is_newest {
            rows.delete(RowKind::Head, &row.key);
            *last_head.get_mut() = None;
        }
    }
    Ok(())
}
