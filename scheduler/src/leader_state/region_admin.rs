//! Split, scatter and operator status: what the gRPC service and the JSON interface share of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::etcd::TenantId;
use skerry_proto::pdpb::{GetOperatorResponse, OperatorStatus, ResponseHeader};
use skerry_proto::types::RegionId;

use super::LeaderState;
use crate::cluster::Cluster;
use crate::cluster::scatter::BatchOutcome;
use crate::schedule::operator::EndStatus;
use crate::{Error, Result};

/// The interval between polls for finished splits.
const SPLIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Bounds on the client's number of polls.
const SPLIT_POLLS_MIN: u64 = 10;
const SPLIT_POLLS_MAX: u64 = 100;

/// Who asks for a split.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Client,
    Admin,
}

/// Splits regions at `keys`, and waits up to a few seconds for the result.
pub(crate) async fn split(
    leader_state: &Arc<LeaderState>,
    keys: &[Bytes],
    looks: u64,
    caller: Caller,
) -> Result<BatchOutcome> {
    // The ids of the new regions wait for this too, and must not use up the polls.
    leader_state.wait_for_stores().await;
    let mut left = looks.clamp(SPLIT_POLLS_MIN, SPLIT_POLLS_MAX);
    loop {
        let split = |cluster: &mut Cluster, now| {
            if caller == Caller::Client {
                cluster.check_client_split(keys)?;
            }
            cluster.split_at(keys, now)
        };
        let several = leader_state.decide(split).await?;
        leader_state.wake_streams();
        left -= 1;
        if several.failed.is_empty() || left == 0 {
            return Ok(several);
        }
        tokio::time::sleep(SPLIT_POLL_INTERVAL).await;
    }
}

impl LeaderState {
    /// See [`Cluster::split_for_etcd_tenant`].
    pub(crate) fn split_for_etcd_tenant(&self, id: TenantId) -> bool {
        let is_split = self.cluster().split_for_etcd_tenant(id, self.now());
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
    let several = leader_state.decide(|cluster, now| cluster.scatter(group, regions, now)).await?;
    leader_state.wake_streams();
    Ok(several)
}

/// The region's running operator, or else its last finished one.
pub(crate) fn operator_status(
    cluster: &Cluster,
    region: RegionId,
    header: Option<ResponseHeader>,
) -> Result<GetOperatorResponse> {
    let running = cluster.operator(region)?.map(|it| (it.clone(), OperatorStatus::Running));
    let ended = || {
        let mut ended = cluster.finished_operators().ok()?;
        let last = ended.find(|ended| ended.operator.region == region)?;
        let status = match last.status {
            EndStatus::Done => OperatorStatus::Success,
            EndStatus::TimedOut(_) => OperatorStatus::Timeout,
            EndStatus::Cancelled(_) => OperatorStatus::Cancel,
            EndStatus::Replaced => OperatorStatus::Replace,
        };
        Some((last.operator.clone(), status))
    };
    let known = running.or_else(ended).ok_or(Error::NoOperator(region.get()))?;
    let (operator, status) = known;
    Ok(GetOperatorResponse {
        header,
        region_id: region.get(),
        desc: operator.name.into(),
        status: status.into(),
        kind: operator.kind.name().into(),
    })
}
