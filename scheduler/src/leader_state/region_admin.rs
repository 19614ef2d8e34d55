//! Splitting, scattering and operator status, shared by the gRPC service and the JSON interface.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::etcd::TenantId;
use skerry_proto::pdpb::{GetOperatorResponse, OperatorStatus};
use skerry_proto::types::RegionId;

use super::LeaderState;
use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::placement::scatter::BatchOutcome;
use crate::schedule::operator::EndStatus;

/// The interval between polls for finished splits.
const SPLIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Bounds on the client's number of polls.
const SPLIT_POLLS_MIN: u64 = 10;
const SPLIT_POLLS_MAX: u64 = 100;

/// Who requests a split. Only a client's request is subject to `Placement::check_client_split`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Client,
    Admin,
}

/// Splits regions at `keys`, and polls for the result about `retry_limit` times, which takes up to a few seconds.
pub(crate) async fn split(
    leader_state: &Arc<LeaderState>,
    keys: &[Bytes],
    retry_limit: u64,
    caller: Caller,
) -> Result<BatchOutcome> {
    // Allocating the ids of the new regions also waits for the stores. Wait first, so that this uses up no polls.
    leader_state.wait_for_stores().await;

    let mut polls_left = retry_limit.clamp(SPLIT_POLLS_MIN, SPLIT_POLLS_MAX);
    loop {
        let split = |cluster: &mut Cluster, now| {
            if caller == Caller::Client {
                cluster.placement.check_client_split(keys)?;
            }
            cluster.placement.split_at(keys, now)
        };
        let outcome = leader_state.decide(split).await?;
        leader_state.wake_streams();

        polls_left -= 1;
        if outcome.failed.is_empty() || polls_left == 0 {
            return Ok(outcome);
        }
        tokio::time::sleep(SPLIT_POLL_INTERVAL).await;
    }
}

impl LeaderState {
    /// Starts the split that gives a new etcd tenant its region. Returns whether that region exists.
    pub(crate) fn split_for_etcd_tenant(&self, id: TenantId) -> bool {
        let is_split = self.cluster().placement.split_for_etcd_tenant(id, self.now());
        self.wake_streams();
        is_split
    }
}

/// Starts scattering the regions of a group.
pub(crate) async fn scatter(
    leader_state: &Arc<LeaderState>,
    group: &str,
    regions: &[RegionId],
) -> Result<BatchOutcome> {
    let outcome =
        leader_state.decide(|cluster, now| cluster.placement.scatter(group, regions, now)).await?;
    leader_state.wake_streams();
    Ok(outcome)
}

/// Returns the status of the region's running operator, or else of its last finished one.
pub(crate) fn operator_status(cluster: &Cluster, region: RegionId) -> Result<GetOperatorResponse> {
    let (operator, status) = if let Some(running) = cluster.placement.operator(region)? {
        (running.clone(), OperatorStatus::Running)
    } else {
        let finished = cluster.placement.last_finished_operator(region)?;
        let status = match finished.status {
            EndStatus::Done => OperatorStatus::Success,
            EndStatus::TimedOut(_) => OperatorStatus::Timeout,
            EndStatus::Cancelled(_) => OperatorStatus::Cancel,
            EndStatus::Replaced => OperatorStatus::Replace,
        };
        (finished.operator.clone(), status)
    };

    Ok(GetOperatorResponse {
        header: None,
        region_id: region.get(),
        desc: operator.name.into(),
        status: status.into(),
        kind: operator.kind.name().into(),
    })
}
