//! Removes a region's old versions in small steps, at a pace set by the caller.
//!
//! 1. A scan on the read pool finds some keys with garbage ([`GcRegion`]).
//! 2. A command removes that garbage under the keys' latches and through raft, like any other write. It is repeated
//!    until none is left ([`GcKeys`](crate::txn::commands::gc::GcKeys)).
//! 3. After each step the caller gets the number of bytes read or written, and may pause.
//!
//! A split or leader change ends the run with an error. No work is lost: the current leader removes the rest.

use skerry_proto::types::Ts;

use crate::planted::planted_bug;
use crate::storage::RequestContext;
use crate::txn::TxnStore;
use crate::txn::commands::gc::GcRegion;
use crate::txn::error::Result;

/// The size of the write permit that each command acquires.
const STEP_BYTES: usize = 64 << 10;

/// Removes the versions that no read at or above `safe_point` can see, and returns the finished scan. Awaits `pace`
/// with the bytes and the removed records of each step.
pub(crate) async fn collect_region<F: Future<Output = ()>>(
    store: &TxnStore,
    context: &RequestContext,
    safe_point: Ts,
    pace: impl Fn(u64, u64) -> F,
) -> Result<GcRegion> {
    let enforced = store.safe_points().enforced();
    assert!(
        safe_point <= enforced,
        "collecting up to {safe_point} would break reads at {enforced}"
    );
    planted_bug!(CollectAboveSafePoint, let safe_point = safe_point.max(store.max_ts()));

    let mut scan = GcRegion::new(safe_point);
    loop {
        let (advanced_scan, command) = store.next_step(context, scan).await?;
        scan = advanced_scan;
        pace(scan.take_bytes(), 0).await;

        let Some(mut command) = command else { return Ok(scan) };
        if command.keys.is_empty() {
            continue;
        }

        // The garbage of these keys may not fit into one write.
        loop {
            let permit = store.permits().acquire(STEP_BYTES).await;
            let outcome = store.write(context, &command, permit).await?;
            pace(outcome.bytes as u64, outcome.records as u64).await;
            if outcome.resume_at.is_none() {
                break;
            }
            command.resume_at = outcome.resume_at;
        }
    }
}
