//! `skerry ctl txn waits`: asks every store which transactions wait for locks.

use std::cmp::Reverse;

use clap::Args;
use futures_util::future::join_all;
use serde_json::json;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::DialerExt as _;
use skerry_proto::codec::keyspace_of;
use skerry_proto::deadlock::WaitForEntry;
use skerry_proto::kvrpcpb::{GetLockWaitHistoryRequest, GetLockWaitInfoRequest};
use skerry_proto::metapb::StoreState;
use skerry_proto::tikvpb::tikv_client::TikvClient;

use super::connection::Connection;
use super::output::{CommandOutput, text_row};
use super::probe::PROBE_TIMEOUT;
use crate::error::{Error, Result};
use crate::output::text::{bytes_to_json, escape_truncated, table};
use crate::security::dialer;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// List the waits that have recently ended, instead of the current ones
    #[arg(long)]
    history: bool,
}

pub(super) async fn run(
    arguments: Arguments,
    keyspace: Option<&str>,
    connection: &Connection,
) -> Result<CommandOutput> {
    let client = connection.in_keyspace(keyspace).await?.client;
    let mut stores = connection.scheduler.stores().await?;
    stores.retain(|store| store.state() != StoreState::Tombstone);
    let requests = stores.iter().map(|store| {
        tokio::time::timeout(PROBE_TIMEOUT, read_waits(&store.address, arguments.history))
    });

    let mut waits: Vec<(u64, WaitForEntry)> = Vec::new();
    let mut failures = Vec::new();
    for (store, result) in stores.iter().zip(join_all(requests).await) {
        match result {
            Ok(Ok(entries)) => waits.extend(entries.into_iter().map(|entry| (store.id, entry))),
            Ok(Err(error)) => failures.push(format!("store {}: {error}", store.id)),
            Err(_) => failures.push(format!("store {}: no response in time", store.id)),
        }
    }
    // A partial list is still useful, but an empty one would suggest that no transaction waits.
    if failures.len() == stores.len() {
        return Err(Error(format!("no store has listed its lock waits; {}", failures.join("; "))));
    }

    if keyspace.is_some() {
        waits.retain(|(_, wait)| keyspace_of(&wait.key) == client.keyspace());
    }
    waits.sort_by_key(|(_, wait)| Reverse(wait.wait_time));

    let mut output = format_waits(&waits, &client);
    for failure in &failures {
        output.text += &format!("WARNING: the list lacks {failure}\n");
    }
    output.json["failures"] = failures.into();
    Ok(output)
}

async fn read_waits(address: &str, is_history: bool) -> Result<Vec<WaitForEntry>> {
    let channel = dialer().connect_lazy(&endpoint(address)?);
    let mut store = TikvClient::new(channel).max_decoding_message_size(usize::MAX);
    let to_error = |status: tonic::Status| Error(describe_status(&status));

    let (entries, error) = if is_history {
        let result = store.get_lock_wait_history(GetLockWaitHistoryRequest::default()).await;
        let response = result.map_err(to_error)?.into_inner();
        (response.entries, response.error)
    } else {
        let result = store.get_lock_wait_info(GetLockWaitInfoRequest::default()).await;
        let response = result.map_err(to_error)?.into_inner();
        (response.entries, response.error)
    };
    if error.is_empty() { Ok(entries) } else { Err(Error(error)) }
}

/// Formats waits, each with the id of its store. Transactions are named by their start timestamps.
fn format_waits(waits: &[(u64, WaitForEntry)], client: &Client) -> CommandOutput {
    let mut rows = vec![text_row(&["waiter", "holder", "waited", "store", "keyspace id", "key"])];
    let mut entries = Vec::new();
    for (store_id, wait) in waits {
        // With API version 1 a key has no keyspace, whatever its first bytes look like.
        let keyspace = client.keyspace().and(keyspace_of(&wait.key));
        let keyspace_id = keyspace.map(|id| id.get());
        let key = client.in_keyspace(keyspace).txn_codec().to_user(&wait.key);
        rows.push(vec![
            wait.txn.to_string(),
            wait.wait_for_txn.to_string(),
            format!("{} ms", wait.wait_time),
            store_id.to_string(),
            keyspace_id.map_or_else(|| "-".to_string(), |id| id.to_string()),
            escape_truncated(&key),
        ]);
        entries.push(json!({
            "waiter_start_ts": wait.txn,
            "holder_start_ts": wait.wait_for_txn,
            "waited_ms": wait.wait_time,
            "store_id": store_id,
            "keyspace_id": keyspace_id,
            "key": bytes_to_json(&key),
        }));
    }

    let text =
        if waits.is_empty() { "there are no lock waits\n".to_string() } else { table(&rows) };
    CommandOutput { text, json: json!({ "waits": entries }) }
}
