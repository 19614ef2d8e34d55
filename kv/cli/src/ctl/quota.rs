//! `skerry ctl quota`: shows the storage usage of keyspaces, limited clients and etcd tenants, and sets quotas.
//!
//! A *limited client* is a certificate that `security.limited-clients` restricts to some of the keys. An *etcd tenant*
//! is one virtual etcd cluster inside Skerry.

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
    /// Show the storage usage and the quota of each keyspace and limited client
    List,
    /// Set the storage quota of a keyspace or client; over the quota it can still read and delete
    Set {
        /// keyspace/NAME or client/NAME
        scope: String,
        /// The limit on the size of keys and values, counted for one replica, such as 10GiB
        size: ByteSize,
    },
    /// Remove a quota
    Unset {
        /// keyspace/NAME or client/NAME
        scope: String,
    },
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let request = match command {
        Command::List => return Ok(format_usages(http.get(paths::QUOTAS).await?)),
        Command::Set { scope, size } => QuotaRequest { scope, quota_bytes: Some(size.bytes()) },
        Command::Unset { scope } => QuotaRequest { scope, quota_bytes: None },
    };
    Ok(output_from_json(http.post(paths::QUOTAS, &request).await?))
}

fn format_usages(WithJson { decoded: usages, json }: WithJson<Vec<QuotaUsage>>) -> CommandOutput {
    let mut rows = vec![text_row(&["scope", "stored", "quota", "writes"])];
    for usage in &usages {
        let is_refused = usage.percent() >= Some(100) || usage.raised_alarm.is_some();
        let writes = if is_refused { "refused" } else { "accepted" };
        rows.push(vec![
            usage.scope.to_string(),
            format_size(usage.stored_bytes),
            usage.quota_bytes.map_or("none".to_string(), format_size),
            writes.to_string(),
        ]);
    }

    let text = if rows.len() > 1 {
        table(&rows)
    } else {
        "There are no keyspaces, limited clients or etcd tenants.\n".to_string()
    };
    CommandOutput { text, json }
}
