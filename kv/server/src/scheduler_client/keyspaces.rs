//! Keeps the rights of limited clients current when the keyspaces that they are granted are created or renamed. Stores
//! and schedulers both run this.

use std::time::Duration;

use skerry_net::Security;

use super::{SchedulerClient, SchedulerError, SchedulerResult};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// With many keyspaces the interval grows by this much for each, which bounds the load on the scheduler.
const INTERVAL_PER_KEYSPACE: Duration = Duration::from_millis(10);

/// Polls the scheduler for ever. While it is unreachable, the last known ids stay in use.
pub(crate) async fn poll_keyspace_ids(security: &Security, scheduler: &SchedulerClient) {
    loop {
        // A failed round is simply repeated.
        let _ = security.update_keyspace_ids(|name| look_up(scheduler, name)).await;

        let count = security.current_config().keyspace_ids.len() as u32;
        tokio::time::sleep(POLL_INTERVAL.max(INTERVAL_PER_KEYSPACE * count)).await;
    }
}

async fn look_up(scheduler: &SchedulerClient, name: String) -> SchedulerResult<Option<u32>> {
    // A scheduler's client of its own port is created before there is a cluster.
    if scheduler.header().is_some_and(|header| header.cluster_id == 0) {
        scheduler.expect_cluster(scheduler.cluster_id().await?);
    }

    match scheduler.keyspace(&name).await {
        Ok(keyspace) => Ok(keyspace.id),
        Err(SchedulerError::Refused(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
