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
use crate::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show what each keyspace and limited client stores, and its quota
    List,
    /// Limit what a tenant stores; beyond that it can still read and delete
    Set {
        /// keyspace/NAME or client/NAME
        tenant: String,
        /// Of keys and values, in one replica, for example 10GiB
        size: ByteSize,
    },
    /// Remove a tenant's quota
    Unset {
        /// keyspace/NAME or client/NAME
        tenant: String,
    },
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let (tenant, bytes) = match command {
        Command::List => return Ok(list(http.get(paths::QUOTAS).await?)),
        Command::Set { tenant, size } => (tenant, Some(size.bytes())),
        Command::Unset { tenant } => (tenant, None),
    };
    Ok(output_from_json(
        http.post(paths::QUOTAS, &QuotaRequest { tenant, quota_bytes: bytes }).await?,
    ))
}

fn list(WithJson { shape: tenants, json }: WithJson<Vec<QuotaUsage>>) -> CommandOutput {
    let mut rows = vec![text_row(&["tenant", "stored", "quota", "values"])];
    for it in &tenants {
        let stored = it.stored_bytes;
        let quota = it.quota_bytes;
        let is_refused = it.percent() >= Some(100) || it.raised_alarm.is_some();
        let values = if is_refused { "refused" } else { "accepted" };
        rows.push(vec![
            it.tenant.clone(),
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
