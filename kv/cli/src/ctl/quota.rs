//! `skerry ctl quota`: what each keyspace and limited client stores, and may store.

use clap::Subcommand;
use serde_json::{Value, json};
use skerry_base::config::ByteSize;

use super::gauge::size;
use super::http::Http;
use super::{Answer, passed_through, shown, table, titled};
use crate::error::Result;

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

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    let (tenant, bytes) = match command {
        Command::List => return Ok(list(http.get("/quotas").await?)),
        Command::Set { tenant, size } => (tenant, Some(size.bytes())),
        Command::Unset { tenant } => (tenant, None),
    };
    http.post("/quotas", &json!({ "tenant": tenant, "quota_bytes": bytes }))
        .await
        .map(passed_through)
}

fn list(tenants: Value) -> Answer {
    let mut rows = vec![titled(&["tenant", "stored", "quota", "values"])];
    for it in tenants.as_array().into_iter().flatten() {
        let (stored, quota) =
            (it["stored_bytes"].as_u64().unwrap_or(0), it["quota_bytes"].as_u64());
        let values =
            if quota.is_some_and(|quota| stored >= quota) { "refused" } else { "accepted" };
        rows.push(vec![
            shown(&it["tenant"]),
            size(stored),
            quota.map_or("none".to_string(), size),
            values.to_string(),
        ]);
    }
    let text = if rows.len() > 1 {
        table(&rows)
    } else {
        "There are no keyspaces or limited clients.\n".to_string()
    };
    Answer { text, json: tenants }
}
