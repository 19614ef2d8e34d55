//! `skerry demo failover --scheduler`: the leader of three schedulers is killed while clients write.
//!
//! Raw writes do not notice. Transactions need timestamps, so the demo measures how long the next one takes, and checks
//! that it is higher than the last one of the dead leader.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_client::Client;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::shapes::MemberShape;

use super::balance::begin;
use super::director::{Director, Stop};
use super::failover::{LOAD, REGIONS_PER_STORE, WRITING, milliseconds};
use crate::error::Error;
use crate::http::{Http, address, http_client, missing_members};
use crate::security::dialer;

pub(super) const SCHEDULERS: usize = 3;

/// The group is checked this often, and at most this many times, until it is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS_MAX: u32 = 300;

pub(super) async fn play(director: &mut Director, stores: u16) -> Result<String, Stop> {
    let (stores, http) = (usize::from(stores), http_client(director.stage().schedulers()));
    begin(director, stores, REGIONS_PER_STORE * stores).await?;
    until_complete(director, &http).await?;
    let client =
        Client::connect_with(director.stage().scheduler(), dialer()).await.map_err(Error::from)?;
    let victim = address(&http.get::<MemberShape>(paths::LEADER).await?.client_urls);
    director.act(format!("clients write; of three schedulers, the one at {victim} leads"));
    director.start_clients(LOAD).await?;
    director.pass(WRITING).await?;

    let before = client.timestamp().await.map_err(Error::from)?;
    director.stage().kill(&victim);
    let killed_at = SystemClock.monotonic();
    let after = client.timestamp().await.map_err(Error::from)?;
    let gap_ms = milliseconds(SystemClock.monotonic() - killed_at);
    if after <= before {
        return Err(Error(format!("timestamps went back from {before} to {after}")).into());
    }
    let successor = address(&http.get::<MemberShape>(paths::LEADER).await?.client_urls);
    director.act(format!("it was killed; the one at {successor} took over after {gap_ms} ms"));
    director.pass(WRITING).await?;

    director.act("the killed scheduler is started again and catches up");
    director.stage().revive(&victim)?;
    until_complete(director, &http).await?;
    director.act("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.note("gap_ms", gap_ms);
    Ok(format!(
        "The scheduler at {victim} was killed. {gap_ms} ms later the one at {successor} issued the next, higher \
         timestamp. {} keys read back, lost: {}",
        check.keys, check.lost
    ))
}

async fn until_complete(director: &mut Director, http: &Http) -> Result<(), Stop> {
    let mut polls = 0;
    while let Some(missing) = missing_members(http, SCHEDULERS).await {
        polls += 1;
        if polls > POLLS_MAX {
            return Err(Error(format!("timed out: {missing}")).into());
        }
        director.pass(POLL_INTERVAL).await?;
    }
    Ok(())
}
