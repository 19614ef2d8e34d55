//! `skerry ctl etcd`: creates and manages the tenants of etcd's API, and prints what their clients need.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::{format_duration, parse_duration};
use serde_json::json;
use skerry_base::config::ByteSize;
use skerry_base::size::format_size;
use skerry_client_core::grpc::SchedulerClient;
use skerry_net::authority::CertDirectory;
use skerry_proto::etcd::TenantId;
use skerry_proto::pdpb;
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use self::clients::Certificate;
use super::confirm::confirm;
use super::output::{CommandOutput, text_row};
use crate::cert::DEFAULT_VALIDITY_DAYS;
use crate::duration_flags::parse_validity_days;
use crate::error::{Error, Result};
use crate::http::{HttpClient, decode_json, http_client};
use crate::output::text::parse_tenant_name;
use crate::output::text::table;
use crate::security::dialer;
use skerry_admin::etcd::EtcdAdmin;

mod clients;
mod compaction;
mod import;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a tenant, which its clients take for an etcd cluster, and print how to reach it
    Create(TenantFlags),
    /// List the tenants, with their sizes and settings
    List,
    /// Print again how to reach a tenant
    Show(TenantName),
    /// Limit what a tenant stores, history included; beyond that it can still read, delete and compact
    Quota {
        #[command(flatten)]
        tenant: TenantName,
        /// At most 32GiB
        size: ByteSize,
    },
    /// Change a tenant's settings
    Set(TenantFlags),
    /// Renew the certificate of a tenant's clients, or issue a further one
    Cert {
        #[command(flatten)]
        tenant: TenantName,
        /// Names a further certificate, which can be revoked alone
        #[arg(long, value_name = "NAME", value_parser = parse_tenant_name)]
        holder: Option<String>,
        /// How long it is valid, in days, such as 90d
        #[arg(long = "validity", alias = "days", default_value_t = DEFAULT_VALIDITY_DAYS)]
        #[arg(value_name = "TIME", value_parser = parse_validity_days)]
        days: u64,
    },
    /// Delete a tenant with all its keys; its certificates open no later tenant, unless that is restored from it
    Delete {
        #[command(flatten)]
        tenant: TenantName,
        /// Do not ask for confirmation on a terminal
        #[arg(long)]
        yes: bool,
    },
    /// Create a tenant as a copy of a running etcd, with its leases
    Import {
        #[command(flatten)]
        settings: TenantFlags,
        #[command(flatten)]
        source: import::Arguments,
    },
}

#[derive(Debug, Args)]
pub(super) struct TenantName {
    /// The tenant: lowercase letters, digits and hyphens
    #[arg(value_parser = parse_tenant_name)]
    name: String,
}

#[derive(Debug, Args)]
pub(super) struct TenantFlags {
    #[command(flatten)]
    tenant: TenantName,
    /// What it may store, history included: at first 8GiB, at most 32GiB
    #[arg(long, value_name = "SIZE")]
    quota: Option<ByteSize>,
    #[command(flatten)]
    compaction: compaction::Flags,
    /// How often a quiet watch that asks for progress gets it: at first 10m
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    watch_progress_notify_interval: Option<u64>,
}

fn parse_ms(text: &str) -> std::result::Result<u64, humantime::DurationError> {
    Ok(parse_duration(text)?.as_millis().try_into().unwrap_or(u64::MAX))
}

impl TryFrom<TenantFlags> for NewEtcdTenant {
    type Error = Error;

    fn try_from(given: TenantFlags) -> Result<NewEtcdTenant> {
        let settings = EtcdSettings {
            quota_bytes: given.quota.map(|size| size.bytes()),
            progress_notify_interval_ms: given.watch_progress_notify_interval,
            ..given.compaction.settings()?
        };
        Ok(NewEtcdTenant { name: given.tenant.name, settings, ..NewEtcdTenant::default() })
    }
}

pub(super) async fn run(
    command: Command,
    schedulers: &[String],
    certs: Option<&Path>,
    is_json: bool,
) -> Result<CommandOutput> {
    let scheduler = SchedulerClient::connect_with(schedulers, dialer()).await?;
    let admin = &EtcdAdmin::new(Arc::new(scheduler), http_client(schedulers.to_vec()));
    let folder = certs.map(CertDirectory::new);
    let certificate = |tenant: &_, holder| Some(Certificate::new(folder.clone()?, tenant, holder));
    let created = async |tenant: EtcdTenantInfo, text: String| {
        let certificate = certificate(&tenant, None);
        // The authority may be another program, or on another machine.
        let note = certificate.as_ref().and_then(|it| it.issue(DEFAULT_VALIDITY_DAYS).err());
        let text = text + &note.map_or(String::new(), |reason| format!("WARNING: {reason}\n"));
        clients::describe(admin, &tenant, certificate, text).await
    };
    match command {
        Command::Create(settings) => {
            let tenant = admin.create(settings.try_into()?).await?;
            let text = format!("Created the etcd tenant {}.\n", tenant.name);
            created(tenant, text).await
        }
        Command::Import { settings, source } => {
            let (tenant, report) =
                import::run(admin, settings.try_into()?, source, is_json).await?;
            let mut answer = created(tenant, report.text).await?;
            answer.json["import"] = report.json;
            Ok(answer)
        }
        Command::List => {
            let all = admin.list().await?;
            Ok(CommandOutput { text: format_tenants(&all), json: json!(all) })
        }
        Command::Show(TenantName { name }) => {
            let tenant = admin.get(&name).await?;
            clients::describe(admin, &tenant, certificate(&tenant, None), format_tenants([&tenant]))
                .await
        }
        Command::Quota { tenant, size } => {
            let settings = EtcdSettings { quota_bytes: Some(size.bytes()), ..Default::default() };
            update_settings(admin, &tenant.name, settings).await
        }
        Command::Set(settings) => {
            let NewEtcdTenant { name, settings, .. } = settings.try_into()?;
            update_settings(admin, &name, settings).await
        }
        Command::Cert { tenant, holder, days } => {
            let tenant = admin.get(&tenant.name).await?;
            let certificate = certificate(&tenant, holder);
            let missing = || Error("name the folder of certificates with --certs".to_string());
            certificate.as_ref().ok_or_else(missing)?.issue(days)?;
            let text = format!("Issued a certificate for {days} days. Earlier ones stay valid.\n");
            clients::describe(admin, &tenant, certificate, text).await
        }
        Command::Delete { tenant: TenantName { name }, yes } => {
            if !yes {
                confirm(&format!("Delete the etcd tenant {name} with all its keys?"))?;
            }
            let tenant = admin.delete(&name).await?;
            let rest = if tenant.state == EtcdTenantState::Deleted {
                ""
            } else {
                " Its data is still to be removed."
            };
            Ok(CommandOutput {
                text: format!("Deleted the etcd tenant {name}.{rest}\n"),
                json: json!(tenant),
            })
        }
    }
}

/// Returns the names of the tenants among `regions`, if the caller may read them.
pub(super) async fn names_by_region(
    regions: &[pdpb::Region],
    http: &HttpClient,
) -> BTreeMap<u64, String> {
    if regions.iter().flat_map(|it| &it.region).all(|it| TenantId::from_region(it).is_none()) {
        return BTreeMap::new();
    }
    let tenants: Vec<EtcdTenantInfo> = http.get(paths::ETCD_TENANTS).await.unwrap_or_default();
    tenants.into_iter().filter_map(|it| Some((it.region_id?, it.name))).collect()
}

async fn update_settings(
    admin: &EtcdAdmin,
    name: &str,
    settings: EtcdSettings,
) -> Result<CommandOutput> {
    let json = admin.http.post(&paths::with_parameter(paths::ETCD_TENANT, name), &settings).await?;
    Ok(CommandOutput { text: format_tenants([&decode_json(json.clone())?]), json })
}

fn format_tenants<'a>(tenants: impl IntoIterator<Item = &'a EtcdTenantInfo>) -> String {
    let mut rows = vec![text_row(&[
        "tenant", "state", "stored", "quota", "revision", "history", "region", "leader",
    ])];
    for it in tenants {
        let history = match (it.settings.retention_ms, it.settings.retention_revisions) {
            (Some(ms @ 1..), _) => format_duration(Duration::from_millis(ms)).to_string(),
            (_, Some(count @ 1..)) => format!("{count} revisions"),
            _ => "until compacted".to_string(),
        };
        let cells = [
            Some(it.name.clone()),
            Some(it.state.to_string()),
            it.stored_bytes.map(format_size),
            it.settings.quota_bytes.map(format_size),
            it.revision.map(|revision| revision.to_string()),
            Some(history),
            it.region_id.map(|id| id.to_string()),
            it.leader_store_id.map(|id| format!("store {id}")),
        ];
        rows.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_string())).into());
    }
    if rows.len() > 1 { table(&rows) } else { "There are no etcd tenants.\n".to_string() }
}
