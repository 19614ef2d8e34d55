//! `skerry ctl quota`: what each keyspace and limited client stores, and may store.

use clap::Subcommand;
use skerry_base::config::ByteSize;
use skerry_base::size::size;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::Quota;
use skerry_scheduler::cluster::quotas::TenantUsage;

use super::answer::{Answer, passed_through, titled};
use crate::error::Result;
use crate::http::{Http, WithJson};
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

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    let (tenant, bytes) = match command {
        Command::List => return Ok(list(http.get(paths::QUOTAS).await?)),
        Command::Set { tenant, size } => (tenant, Some(size.bytes())),
        Command::Unset { tenant } => (tenant, None),
    };
    Ok(passed_through(http.post(paths::QUOTAS, &Quota { tenant, quota_bytes: bytes }).await?))
}

fn list(WithJson { shape: tenants, json }: WithJson<Vec<TenantUsage>>) -> Answer {
    let mut rows = vec![titled(&["tenant", "stored", "quota", "values"])];
    for it in &tenants {
        let (stored, quota) = (it.stored_bytes, it.quota_bytes);
        let is_refused = it.percent() >= Some(100) || it.raised_alarm.is_some();
        let values = if is_refused { "refused" } else { "accepted" };
        rows.push(vec![
            it.tenant.clone(),
            size(stored),
            quota.map_or("none".to_string(), size),
            values.to_string(),
        ]);
    }
    let text = if rows.len() > 1 {
        table(&rows)
    } else {
        "There are no keyspaces, limited clients or etcd tenants.\n".to_string()
    };
    Answer { text, json }
}
