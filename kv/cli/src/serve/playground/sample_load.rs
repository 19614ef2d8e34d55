//! The sample load of a playground: a few clients that transfer money between accounts in many regions.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::json;
use skerry_base::hex::to_hex;
use skerry_base::random::Rng;
use skerry_base::time::entropy;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::controls::Status;
use crate::error::Result;
use crate::http::http_client;
use crate::load_client::{LoadClient, RpcMode};

const REGIONS: u64 = 32;
const ACCOUNTS_PER_REGION: u64 = 32;
const ACCOUNTS: u64 = REGIONS * ACCOUNTS_PER_REGION;
const INITIAL_BALANCE: i64 = 100;

const CLIENTS: usize = 4;
/// A client's pause between transfers, which keeps the load light enough for a laptop.
const PAUSE: Duration = Duration::from_millis(50);
/// Long enough for an election, so that a transfer fails only if its region has no majority.
const TIMEOUT: Duration = Duration::from_secs(10);
const SETUP_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
struct Account {
    balance: i64,
}

/// Runs the load until the future is dropped, and counts its transactions in `status`.
pub(super) async fn run(schedulers: Vec<String>, status: watch::Sender<Status>) {
    // The user may have stopped most of the stores.
    let client = loop {
        match set_up(&schedulers).await {
            Ok(client) => break client,
            Err(error) => record(&status, Err(error)),
        }
        sleep(SETUP_RETRY_DELAY).await;
    };

    join_all((0..CLIENTS).map(|_| keep_transferring(&client, &status))).await;
}

/// Creates the accounts that do not exist yet, and splits them into regions.
async fn set_up(schedulers: &[String]) -> Result<LoadClient> {
    let client = LoadClient::connect(schedulers, RpcMode::Batch, 1, TIMEOUT).await?;

    let keys: Vec<String> = (0..ACCOUNTS).map(account_key).collect();
    let mut txn = client.begin().await?;
    let existing = txn.get_many(keys.clone()).await?;
    for key in keys {
        if !existing.contains_key(key.as_bytes()) {
            txn.put(key, account_value(INITIAL_BALANCE))?;
        }
    }
    txn.commit().await?;

    http_client(schedulers.to_vec()).split_regions(split_keys(&client)).await?;
    Ok(client)
}

fn split_keys(client: &Client) -> Vec<String> {
    let codec = client.txn_codec();
    (1..REGIONS)
        .map(|region| account_key(region * ACCOUNTS_PER_REGION))
        .map(|key| to_hex(&codec.to_boundary(&codec.to_wire(key.as_bytes()))))
        .collect()
}

async fn keep_transferring(client: &Client, status: &watch::Sender<Status>) {
    let mut rng = Rng::new(entropy());
    loop {
        // The first accounts take part most often, so that the web UI has hot keys and regions to show.
        let popular = (rng.fraction().powi(4) * ACCOUNTS as f64) as u64;
        let other = (popular + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS;

        match transfer(client, [popular, other]).await {
            // Losing to another transfer says nothing about the cluster's health.
            Err(skerry_client::Error::Conflict(_)) => {}
            result => record(status, result.map_err(Into::into)),
        }
        sleep(PAUSE).await;
    }
}

/// Moves one unit of money from the richer of two accounts to the other, so that neither is ever overdrawn.
async fn transfer(client: &Client, accounts: [u64; 2]) -> skerry_client::Result<()> {
    let mut txn = client.begin().await?;
    let mut balances = Vec::new();
    for key in accounts.map(account_key) {
        let value = txn.get(&key).await?.unwrap_or_default();
        // The user may have deleted the account, or written anything to it.
        let balance =
            serde_json::from_slice::<Account>(&value).map_or(0, |account| account.balance);
        balances.push((balance, key));
    }

    balances.sort();
    for ((balance, key), change) in balances.into_iter().zip([1, -1]) {
        txn.put(key, account_value(balance.saturating_add(change)))?;
    }
    txn.commit().await.map(drop)
}

fn record(status: &watch::Sender<Status>, result: Result<()>) {
    status.send_modify(|status| {
        let Some(load) = &mut status.load else { return };
        if result.is_ok() {
            load.committed += 1;
        } else {
            load.failed += 1;
        }
        load.error = result.err().map(|error| error.to_string());
    });
}

fn account_key(number: u64) -> String {
    format!("sample/account/{number:04}")
}

fn account_value(balance: i64) -> String {
    json!({ "balance": balance }).to_string()
}
