//! Frees the space of deleted data within seconds while the disk of a single server is full.
//!
//! Old versions normally outlive a delete by ten to twenty minutes, because a scheduler cannot know which of them are
//! still read. A server without ports has only one client, which [does know](SnapshotPins). So this task raises the
//! safe point to the oldest snapshot in use. The store then collects as in any other round, and compacts at once
//! because its disk is full.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use skerry_client_core::SnapshotPins;
use skerry_proto::metapb::DiskUsage;
use skerry_scheduler::cluster::Decision;
use skerry_scheduler::gc::GcPhase;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::persist::Change;
use skerry_server::node::Node;
use slog::{Logger, warn};

/// How often the disk's state is checked, and how often the store asks the scheduler for work.
pub(super) const POLL_INTERVAL_MS: u64 = 1_000;

/// Starts a round of garbage collection whenever the disk is full and none is running, for as long as it is polled.
pub(super) async fn collect_while_full(
    node: &Node,
    leader_state: &Weak<LeaderState>,
    pins: &SnapshotPins,
    logger: &Logger,
) -> Infallible {
    loop {
        tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;

        // An exhausted disk refuses the writes of a round, and a failed write of the scheduler would end the process.
        if node.disk_usage() == DiskUsage::Full
            && let Some(leader_state) = leader_state.upgrade()
            && let Err(error) = raise_safe_point(&leader_state, pins).await
        {
            warn!(logger, "failed to start garbage collection on the full disk: {}", error);
        }
    }
}

/// Raises the txn safe point to the oldest snapshot that is pinned or has a barrier, which starts a round.
async fn raise_safe_point(
    leader_state: &Arc<LeaderState>,
    pins: &SnapshotPins,
) -> skerry_scheduler::Result<()> {
    let oldest_ts = pins.advance(leader_state.allocate_timestamps(&[1]).await?[0]);

    let decision = leader_state.decide(|cluster, now| {
        let status = cluster.gc_status(now)?;
        let (new_ts, _) = status.safe_points.clamp_to_barriers(oldest_ts.get(), now.wall_ms);

        // A lifetime of 0 asks to keep all versions. A new round would interrupt one that is collecting.
        let may_collect = !status.gc_schedule.life_time.is_zero() && status.phase == GcPhase::Idle;
        let is_due = may_collect && new_ts > status.safe_points.txn();
        let changes = if is_due { vec![Change::TxnSafePoint(new_ts)] } else { Vec::new() };
        Ok(Decision { response: (), changes })
    });
    decision.await
}
