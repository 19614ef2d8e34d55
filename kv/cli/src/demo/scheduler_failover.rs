//! `skerry demo failover --scheduler`: the leader of three schedulers is killed while clients write.
//!
//! Raw writes are not affected. Transactions need timestamps, so the demo measures how long it takes to get one after
//! the kill, and checks that it is higher than the last timestamp from the old leader.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_client::Client;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::MemberInfo;

use super::balance::prepare_cluster;
use super::failover::{LOAD, REGIONS_PER_STORE, WRITE_DURATION, milliseconds};
use super::runner::{DemoRunner, StopReason};
use crate::error::Error;
use crate::http::{HttpClient, http_client, member_address, missing_members};
use crate::security::dialer;

pub(super) const SCHEDULERS: u16 = 3;

/// How often the scheduler group is checked for missing members.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of checks after which a missing member fails the demo.
const POLLS_MAX: u32 = 300;

/// Runs the demo and returns its summary.
pub(super) async fn run(runner: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    let schedulers = runner.cluster.addresses();
    let http = http_client(schedulers.clone());
    prepare_cluster(runner, stores, REGIONS_PER_STORE * stores).await?;
    wait_for_all_members(runner, &http).await?;

    let client = Client::connect_with(&schedulers[0], dialer()).await?;
    let victim = leader_address(&http).await?;
    runner.set_caption(format!("clients write; of three schedulers, the one at {victim} leads"));
    runner.start_clients(LOAD).await?;
    runner.run_for(WRITE_DURATION).await?;

    let ts_before = client.timestamp().await?;
    runner.kill(&victim)?;
    let killed_at = SystemClock.monotonic();
    let ts_after = client.timestamp().await?;
    let gap_ms = milliseconds(SystemClock.monotonic() - killed_at);
    if ts_after <= ts_before {
        return Err(Error(format!("timestamps went back from {ts_before} to {ts_after}")).into());
    }

    let new_leader = leader_address(&http).await?;
    runner.set_caption(format!(
        "the leader was killed; the scheduler at {new_leader} took over after {gap_ms} ms"
    ));
    runner.run_for(WRITE_DURATION).await?;

    runner.set_caption("the killed scheduler is started again and catches up");
    runner.restart(&victim)?;
    wait_for_all_members(runner, &http).await?;

    let verification = runner.stop_and_verify().await?;
    runner.record_result("gap_ms", gap_ms);
    Ok(format!(
        "The scheduler at {victim} was killed. {gap_ms} ms later the one at {new_leader} issued the next, higher \
         timestamp. {} keys read back, lost: {}",
        verification.keys, verification.lost
    ))
}

async fn leader_address(http: &HttpClient) -> Result<String, StopReason> {
    let leader: MemberInfo = http.get(paths::LEADER).await?;
    Ok(member_address(&leader.client_urls))
}

/// Displays the cluster until no member of the scheduler group is missing.
async fn wait_for_all_members(
    runner: &mut DemoRunner,
    http: &HttpClient,
) -> Result<(), StopReason> {
    let mut polls = 0;
    while let Some(missing) = missing_members(http, SCHEDULERS.into()).await {
        polls += 1;
        if polls > POLLS_MAX {
            return Err(Error(format!("timed out: {missing}")).into());
        }
        runner.run_for(POLL_INTERVAL).await?;
    }
    Ok(())
}
