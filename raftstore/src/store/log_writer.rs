//! The log writer: one write and one fsync for the logs of all regions of all workers.
//!
//! 1. Merge all queued tasks into one batch, in order.
//! 2. Write the batch to the log engine, synced if any task requires it.
//! 3. Send the tasks' acknowledgements to their leaders, and report every task as persisted.
//!
//! It has no state of its own, and never waits for the data engine, which may be slow for unrelated reasons.
//!
//! **Invariant.** A task is acknowledged and reported only after it and all earlier tasks are as durable as they
//! require, because effects are dispatched only when the round is over. Checked by
//! `a_batch_is_synced_if_any_of_its_tasks_must_be` and
//! `a_follower_acknowledges_only_after_its_sync_and_then_applies_what_was_committed_meanwhile`.

use crate::Result;
use crate::engine::Durability;
use crate::message::effects::Effects;
use crate::message::{LogTask, Persisted};
use crate::planted::planted_bug;
use crate::shared::store_context::{StoreContext, StoreCounters};

/// Persists the tasks in one write.
pub(super) fn handle_batch(
    store_context: &StoreContext,
    tasks: Vec<LogTask>,
    effects: &mut Effects,
) -> Result<()> {
    let operation_count = tasks.iter().map(|task| task.operations.len()).sum();
    let mut operations = Vec::with_capacity(operation_count);
    effects.send.reserve(tasks.iter().map(|task| task.acknowledgements.len()).sum());

    let mut must_sync = false;
    // Hold the credits until the write completes.
    let mut credits = Vec::with_capacity(tasks.len());
    for task in tasks {
        must_sync |= task.must_sync;
        operations.extend(task.operations);
        credits.push(task.credit);

        // These effects are not dispatched until the write below has succeeded.
        effects.send.extend(task.acknowledgements);
        effects.persisted.push(Persisted {
            region_id: task.region_id,
            serial: task.serial,
            number: task.number,
        });
    }

    if !operations.is_empty() {
        planted_bug!(SkipFsync, let must_sync = false);
        let durability = if must_sync { Durability::Synced } else { Durability::Buffered };
        let StoreContext { clock, disk_health, counters, .. } = store_context;
        let started_at = clock.monotonic();
        let bytes = store_context.log.write(operations, durability)?;

        if must_sync {
            let latency = clock.monotonic() - started_at;
            disk_health.record_sync(latency);
            counters.latencies.log_sync.observe(latency.as_secs_f64());
        }
        StoreCounters::add(&counters.log_bytes, bytes);
        StoreCounters::add(&counters.log_writes, 1);
        StoreCounters::add(&counters.log_syncs, u64::from(must_sync));
    }

    drop(credits);
    Ok(())
}
