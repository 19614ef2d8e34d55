//! `skerry demo failover --scheduler`: the leader of three schedulers is killed while clients write.
//!
//! Raw writes do not notice. Transactions need timestamps, so the demo measures how long the next one takes, and checks
//! that it is higher than the last one of the dead leader.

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

pub(super) const SCHEDULERS: usize = 3;

/// The group is checked this often, and at most this many times, until it is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS_MAX: u32 = 300;

pub(super) async fn run(director: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    let http = http_client(director.cluster().schedulers());
    prepare_cluster(director, stores, REGIONS_PER_STORE * stores).await?;
    wait_for_all_members(director, &http).await?;
    let client = Client::connect_with(director.cluster().scheduler(), dialer())
        .await
        .map_err(Error::from)?;
    let victim = member_address(&http.get::<MemberInfo>(paths::LEADER).await?.client_urls);
    director.set_caption(format!("clients write; of three schedulers, the one at {victim} leads"));
    director.start_clients(LOAD).await?;
    director.run_for(WRITE_DURATION).await?;

    let before = client.timestamp().await.map_err(Error::from)?;
    director.cluster().kill(&victim);
    let killed_at = SystemClock.monotonic();
    let after = client.timestamp().await.map_err(Error::from)?;
    let gap_ms = milliseconds(SystemClock.monotonic() - killed_at);
    if after <= before {
        return Err(Error(format!("timestamps went back from {before} to {after}")).into());
    }
    let successor = member_address(&http.get::<MemberInfo>(paths::LEADER).await?.client_urls);
    director
        .set_caption(format!("it was killed; the one at {successor} took over after {gap_ms} ms"));
    director.run_for(WRITE_DURATION).await?;

    director.set_caption("the killed scheduler is started again and catches up");
    director.cluster().start_server(&victim)?;
    wait_for_all_members(director, &http).await?;
    director.set_caption("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.record_result("gap_ms", gap_ms);
    Ok(format!(
        "The scheduler at {victim} was killed. {gap_ms} ms later the one at {successor} issued the next, higher \
         timestamp. {} keys read back, lost: {}",
        check.keys, check.lost
    ))
}

async fn wait_for_all_members(
    director: &mut DemoRunner,
    http: &HttpClient,
) -> Result<(), StopReason> {
    let mut polls = 0;
    while let Some(missing) = missing_members(http, SCHEDULERS).await {
        polls += 1;
        if polls > POLLS_MAX {
            return Err(Error(format!("timed out: {missing}")).into());
        }
        director.run_for(POLL_INTERVAL).await?;
    }
    Ok(())
}
