//! `skerry ctl quota`: what each keyspace and limited client stores, and may store.

use clap::Subcommand;
use skerry_base::config::ByteSize;
use skerry_base::size::format_size;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::QuotaRequest;
use skerry_scheduler::cluster::quotas::QuotaUsage;

use super::output::{CommandOutput, output_from_json, text_row};
use crate::error::Result;
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show what each keyspace and limited client stores, and its quota
    List,
    /// Limit what a keyspace or client stores; beyond that it can still read and delete
    Set {
        /// keyspace/NAME or client/NAME
        scope: String,
        /// Of keys and values, in one replica, for example 10GiB
        size: ByteSize,
    },
    /// Remove a quota
    Unset {
        /// keyspace/NAME or client/NAME
        scope: String,
    },
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let (scope, bytes) = match command {
        Command::List => return Ok(list(http.get(paths::QUOTAS).await?)),
        Command::Set { scope, size } => (scope, Some(size.bytes())),
        Command::Unset { scope } => (scope, None),
    };
    Ok(output_from_json(
        http.post(paths::QUOTAS, &QuotaRequest { scope, quota_bytes: bytes }).await?,
    ))
}

fn list(WithJson { shape: usages, json }: WithJson<Vec<QuotaUsage>>) -> CommandOutput {
    let mut rows = vec![text_row(&["tenant", "stored", "quota", "values"])];
    for it in &usages {
        let stored = it.stored_bytes;
        let quota = it.quota_bytes;
        let is_refused = it.percent() >= Some(100) || it.raised_alarm.is_some();
        let values = if is_refused { "refused" } else { "accepted" };
        rows.push(vec![
            it.scope.to_string(),
            format_size(stored),
            quota.map_or("none".to_string(), format_size),
            values.to_string(),
        ]);
    }
    let text = if rows.len() > 1 {
        table(&rows)
    } else {
        "There are no keyspaces, limited clients or etcd tenants.\n".to_string()
    };
    CommandOutput { text, json }
}
