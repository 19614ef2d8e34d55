//! Waits until every region of a playground has its replicas and a leader.
//!
//! Polls the scheduler. During a long wait, a line on stderr says what is missing, and whether the disk is the cause: a
//! nearly full store gets no replicas.

use std::path::Path;
use std::time::Duration;

use skerry_raftstore::engine::disk::DiskStats;
use skerry_server::config::Config;
use skerry_server::node::Node;
use skerry_server::node::multi_store::not_ready_reason;
use skerry_server::scheduler_client::{SchedulerClient, retry_while_unreachable};
use skerry_storage::storage::ApiVersion;
use slog::Logger;

use super::plan::Plan;
use crate::error::Result;
use crate::http::{http_client, missing_members};
use crate::security::dialer;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of polls between messages on stderr, which gives one message every five seconds.
const POLLS_PER_MESSAGE: u32 = 1_000;

/// Waits until every region has a leader and the configured number of replicas, and every scheduler has joined.
pub(super) async fn wait_until_ready(
    plan: &Plan,
    nodes: &[Node],
    data: &Path,
    logger: &Logger,
) -> Result<()> {
    let config = plan.first_store();
    let replicas = plan.stores.len().min(config.scheduler.replicas_max as usize);

    let scheduler = SchedulerClient::with_dialer(&config.server.schedulers(), dialer())?;
    let cluster_id = retry_while_unreachable(logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let version = ApiVersion::from_number(config.storage.api_version).unwrap_or_default();

    let mut polls = 0;
    loop {
        let missing = match not_ready_reason(&scheduler, nodes, version, replicas).await {
            None if plan.schedulers.len() > 1 => {
                let http = http_client(config.server.schedulers());
                missing_members(&http, plan.schedulers.len()).await
            }
            missing => missing,
        };
        let Some(missing) = missing else { return Ok(()) };

        polls += 1;
        if polls % POLLS_PER_MESSAGE == 0 {
            let hint = full_disk_hint(data, config).unwrap_or_default();
            eprintln!("skerry: waiting, {missing}{hint}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a hint if the disk is nearly full.
fn full_disk_hint(data: &Path, config: &Config) -> Option<String> {
    let free = DiskStats::for_path(data).ok()?.free;
    if free >= config.storage.disk_free_min.bytes() {
        return None;
    }

    Some(format!(
        "; the disk of {} is nearly full ({} MiB are free), so its stores get no replicas: free disk space, or choose \
         another directory with --data-dir",
        data.display(),
        free >> 20,
    ))
}
