//! `skerry ctl ready`: checks whether the cluster serves clients. It is meant for scripts and container health checks.
//!
//! 1. The scheduler must know at least the initial regions, each with a leader and `--replicas` caught-up replicas. A
//!    new cluster starts with one replica, so losing that store would lose its data.
//! 2. From three replicas on, the scheduler must also find that every region could lose a voter, as for `ctl health`.
//! 3. One key is read, which succeeds only if the leader has a quorum.
//!
//! With `--wait` all are retried until they succeed or time runs out. Nothing is written.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::Client;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions};
use skerry_proto::pdpb;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::HealthResponse;
use skerry_scheduler::cluster::placement::fault_tolerance::VOTERS_MIN;
use skerry_storage::storage::ApiVersion;

use super::connection::REGIONS_MAX;
use super::output::CommandOutput;
use crate::duration_flags::parse_seconds;
use crate::error::{Error, Result};
use crate::http::{connect_scheduler, http_client};

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout of one attempt, so that a health check never hangs.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the read. It is shorter than [`ATTEMPT_TIMEOUT`], so that a failed read can report its own error.
const READ_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The key that is read. It need not exist.
const PROBE_KEY: &[u8] = b"ready";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Retry for up to this long, such as 30s
    #[arg(long, default_value = "0s", value_name = "TIME", value_parser = parse_seconds::<u32>)]
    wait: u32,
    /// Require this many up-to-date voters per region; 3 survive the loss of any store
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    replicas: usize,
}

pub(super) async fn run(arguments: Arguments, addresses: &[String]) -> Result<CommandOutput> {
    let deadline = SystemClock.monotonic() + Duration::from_secs(arguments.wait.into());
    loop {
        let attempt = check_ready(addresses, arguments.replicas);
        let failure = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await {
            Ok(Ok(ReadyCluster { regions, replicas })) => {
                let replica_text =
                    if replicas == 1 { "1 replica" } else { &format!("{replicas} replicas") };
                let text =
                    format!("ready: {regions} regions have a leader and at least {replica_text}\n");
                let json = json!({ "ready": true, "regions": regions, "replicas": replicas });
                return Ok(CommandOutput { text, json });
            }
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => format!("no response within {ATTEMPT_TIMEOUT:?}"),
        };

        if SystemClock.monotonic() >= deadline {
            return Err(Error(format!("not ready: {failure}")));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The size of a cluster that serves clients.
struct ReadyCluster {
    regions: usize,
    /// The lowest number of healthy replicas in any region.
    replicas: usize,
}

/// Fails with the reason if the cluster is not ready.
async fn check_ready(addresses: &[String], required_replicas: usize) -> Result<ReadyCluster> {
    let scheduler = connect_scheduler(addresses).await?;
    let regions = scheduler.scan_regions(b"", REGIONS_MAX).await?;

    // A new cluster splits into its initial regions just after bootstrap.
    let region_count = regions.len();
    let initial_count = ApiVersion::V1.initial_region_count();
    if region_count < initial_count {
        return Err(Error(format!("{region_count} of {initial_count} regions exist")));
    }

    let leaderless = regions.iter().filter(|region| !has_leader(region)).count();
    if leaderless > 0 {
        return Err(Error(format!("{leaderless} of {region_count} regions have no leader")));
    }

    let replicas = regions.iter().map(healthy_replica_count).min().unwrap_or(0);
    if replicas < required_replicas {
        let reason = format!("a region has {replicas} of {required_replicas} replicas");
        return Err(Error(reason));
    }
    if required_replicas >= VOTERS_MIN {
        check_fault_tolerance(addresses).await?;
    }

    let client = Client::from_scheduler(scheduler.into(), GrpcOptions::UNARY).await?;
    client.with_deadline(READ_TIMEOUT).raw().get(PROBE_KEY).await?;
    Ok(ReadyCluster { regions: region_count, replicas })
}

/// Fails if a region could not lose a voter. Its last report alone does not show a store that has just stopped.
async fn check_fault_tolerance(addresses: &[String]) -> Result<()> {
    match http_client(addresses.to_vec()).get::<HealthResponse>(paths::VERDICT).await {
        // The client role may list the regions, but not read the health report.
        Ok(HealthResponse { regions_at_risk: 0, .. }) | Err(skerry_admin::Error::Denied(_)) => {
            Ok(())
        }
        Ok(HealthResponse { regions_at_risk, .. }) => {
            Err(Error(format!("{regions_at_risk} regions would not survive the loss of a store")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Counts the voters that are neither down nor pending. A learner does not help a region survive the loss of a store.
fn healthy_replica_count(info: &pdpb::Region) -> usize {
    // A replica that has been down for a long time is in both lists.
    let down = info.down_peers.iter().filter_map(|down| down.peer.as_ref());
    let unhealthy: BTreeSet<u64> = down.chain(&info.pending_peers).map(|peer| peer.id).collect();
    let peers = info.region.iter().flat_map(|region| &region.peers);
    peers.filter(|peer| !peer.is_learner() && !unhealthy.contains(&peer.id)).count()
}

fn has_leader(region: &pdpb::Region) -> bool {
    region.leader.is_some_and(|leader| leader.id != 0)
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb;

    use super::*;

    #[test]
    fn a_replica_that_is_silent_and_lacks_data_is_missing_once() {
        let peer = |id| metapb::Peer { id, ..Default::default() };
        let info = pdpb::Region {
            region: Some(metapb::Region {
                peers: (1..=3).map(peer).collect(),
                ..Default::default()
            }),
            down_peers: vec![pdpb::PeerStats { peer: Some(peer(3)), down_seconds: 60 }],
            pending_peers: vec![peer(3)],
            ..Default::default()
        };
        assert_eq!(healthy_replica_count(&info), 2);
    }

    #[test]
    fn a_learner_does_not_count_as_a_ready_replica() {
        let voter = metapb::Peer { id: 1, ..Default::default() };
        let learner = metapb::Peer { id: 2, role: metapb::PeerRole::Learner.into(), ..voter };
        let region = metapb::Region { peers: vec![voter, learner], ..Default::default() };
        let info = pdpb::Region { region: Some(region), ..Default::default() };
        assert_eq!(healthy_replica_count(&info), 1);
    }
}
