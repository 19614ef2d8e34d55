//! `skerry ctl etcd`: creates and manages etcd tenants, and prints how their clients connect.
//!
//! A *tenant* is one virtual etcd cluster inside Skerry, with its own keys, revisions and leases.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::{format_duration, parse_duration};
use serde_json::json;
use skerry_admin::etcd::EtcdAdmin;
use skerry_base::config::ByteSize;
use skerry_base::size::format_size;
use skerry_net::authority::CertDirectory;
use skerry_net::tenant_ca::TenantCa;
use skerry_proto::etcd::{ALLOW_ISSUED, TenantId};
use skerry_proto::pdpb;
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use self::clients::Certificate;
use super::confirm::confirm;
use super::data;
use super::globals::Globals;
use super::output::{CommandOutput, text_row};
use crate::cert::DEFAULT_VALIDITY_DAYS;
use crate::duration_flags::parse_validity_days;
use crate::error::{Error, Result};
use crate::http::{HttpClient, connect_scheduler, decode_json};
use crate::output::text::{parse_tenant_name, table};

mod clients;
mod compaction;
mod import;
mod import_file;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a tenant, which looks like an etcd cluster to its clients, and print how to connect
    Create(TenantFlags),
    /// Read and write a tenant's keys
    Kv(data::EtcdArguments),
    /// List the tenants, with their sizes and settings
    List,
    /// Show a tenant and how to connect to it
    Show(TenantName),
    /// Set a tenant's storage quota, history included; over the quota it can still read, delete and compact
    Quota {
        #[command(flatten)]
        tenant: TenantName,
        /// The quota, at most 32GiB
        size: ByteSize,
    },
    /// Change a tenant's settings
    Set(TenantFlags),
    /// Renew the certificate of a tenant's clients, or issue an additional one
    Cert {
        #[command(flatten)]
        tenant: TenantName,
        /// Issue an additional certificate with this name, which can be revoked separately
        #[arg(long, value_name = "NAME", value_parser = parse_tenant_name)]
        holder: Option<String>,
        /// How long the certificate is valid, in days, such as 90d
        #[arg(long = "validity", default_value_t = DEFAULT_VALIDITY_DAYS)]
        #[arg(value_name = "TIME", value_parser = parse_validity_days)]
        days: u64,
    },
    /// Delete a tenant and all its keys; its certificates work for no later tenant, except one restored from it
    Delete {
        #[command(flatten)]
        tenant: TenantName,
        /// Do not ask for confirmation on a terminal
        #[arg(long)]
        yes: bool,
    },
    /// Create a tenant from a snapshot file of etcd, or as a copy of a running etcd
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
    /// The storage quota, history included: initially 8GiB, at most 32GiB
    #[arg(long, value_name = "SIZE")]
    quota: Option<ByteSize>,
    #[command(flatten)]
    compaction: compaction::Flags,
    /// The interval of progress notifications for idle watches that request them: initially 10m
    #[arg(long, value_name = "TIME", value_parser = parse_ms)]
    watch_progress_notify_interval: Option<u64>,
    /// The most operations in a transaction: initially 128
    #[arg(long, value_name = "COUNT")]
    max_txn_ops: Option<u32>,
    /// Admit all client certificates from the authorities in this file; another tenant that trusts them admits them too
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// Stop trusting the tenant's own authorities
    #[arg(long, conflicts_with = "trusted_ca_file")]
    no_trusted_ca: bool,
    /// The certificates of the cluster's CA to admit, by alternative name or pattern; @issued stands for those of
    /// `ctl etcd cert`: initially @issued, or none with --trusted-ca-file
    #[arg(long, value_name = "NAME,...")]
    allowed_names: Option<String>,
    /// Whether TLS clients need a certificate; if false, a user's password is enough: initially true
    #[arg(long, value_name = "BOOL")]
    client_cert_auth: Option<bool>,
}

/// Reads a tenant's CA file. It is validated here too, so that a private key never leaves this machine.
fn read_ca_file(path: &Path) -> Result<String> {
    let bytes = std::fs::read(path)
        .map_err(|error| Error(format!("cannot read {}: {error}", path.display())))?;
    let pem = String::from_utf8_lossy(&bytes).into_owned();
    TenantCa::parse(&pem).map_err(|error| Error(format!("{}: {error}", path.display())))?;
    Ok(pem)
}

/// Parses a duration such as `10m` into milliseconds.
fn parse_ms(text: &str) -> Result<u64, humantime::DurationError> {
    Ok(parse_duration(text)?.as_millis().try_into().unwrap_or(u64::MAX))
}

impl TryFrom<TenantFlags> for NewEtcdTenant {
    type Error = Error;

    fn try_from(flags: TenantFlags) -> Result<NewEtcdTenant> {
        let trusted_ca = match &flags.trusted_ca_file {
            Some(path) => Some(read_ca_file(path)?),
            None => flags.no_trusted_ca.then(String::new),
        };
        let split_names =
            |names: &str| names.split_terminator(',').map(|name| name.trim().to_string()).collect();
        let settings = EtcdSettings {
            trusted_ca,
            allowed_names: flags.allowed_names.as_deref().map(split_names),
            client_cert_auth: flags.client_cert_auth,
            max_txn_ops: flags.max_txn_ops,
            quota_bytes: flags.quota.map(|size| size.bytes()),
            progress_notify_interval_ms: flags.watch_progress_notify_interval,
            ..flags.compaction.settings()?
        };
        Ok(NewEtcdTenant { name: flags.tenant.name, settings, ..NewEtcdTenant::default() })
    }
}

pub(super) async fn run(command: Command, globals: &Globals) -> Result<CommandOutput> {
    let Globals { schedulers, certs, is_json, http } = globals;
    let scheduler = connect_scheduler(schedulers).await?;
    let admin = &EtcdAdmin::new(Arc::new(scheduler), http.clone());
    let certificate_for = |tenant: &EtcdTenantInfo, holder: Option<String>| {
        certs
            .as_deref()
            .map(|directory| Certificate::new(CertDirectory::new(directory), tenant, holder))
    };

    match command {
        Command::Create(settings) => {
            let tenant = admin.create(settings.try_into()?).await?;
            let text = format!("Created the etcd tenant {}.\n", tenant.name);
            finish_creation(admin, &tenant, certificate_for(&tenant, None), text).await
        }
        Command::Import { settings, source } => {
            let (tenant, report) =
                import::run(admin, settings.try_into()?, source, *is_json).await?;
            let mut output =
                finish_creation(admin, &tenant, certificate_for(&tenant, None), report.text)
                    .await?;
            output.json["import"] = report.json;
            Ok(output)
        }
        Command::Kv(arguments) => data::run_etcd(arguments, globals).await,
        Command::List => {
            let tenants = admin.list().await?;
            Ok(CommandOutput { text: format_tenants(&tenants), json: json!(tenants) })
        }
        Command::Show(TenantName { name }) => {
            let tenant = admin.get(&name).await?;
            let text = format_tenants([&tenant]);
            clients::describe(admin, &tenant, certificate_for(&tenant, None), text).await
        }
        Command::Quota { tenant, size } => {
            let settings = EtcdSettings { quota_bytes: Some(size.bytes()), ..Default::default() };
            let tenant = update_settings(admin, &tenant.name, settings).await?;
            Ok(CommandOutput { text: format_tenants([&tenant]), json: json!(tenant) })
        }
        Command::Set(settings) => {
            let NewEtcdTenant { name, settings, .. } = settings.try_into()?;
            let tenant = update_settings(admin, &name, settings).await?;
            let text = format_tenants([&tenant]);
            clients::describe(admin, &tenant, certificate_for(&tenant, None), text).await
        }
        Command::Cert { tenant, holder, days } => {
            let mut tenant = admin.get(&tenant.name).await?;
            let Some(certificate) = certificate_for(&tenant, holder) else {
                return Err(Error("specify the certificate directory with --certs".to_string()));
            };
            certificate.issue(days)?;

            if !tenant.admits_issued_certificates() {
                let mut names = tenant.settings.allowed_names.unwrap_or_default();
                names.push(ALLOW_ISSUED.to_string());
                let settings = EtcdSettings { allowed_names: Some(names), ..Default::default() };
                tenant = update_settings(admin, &tenant.name, settings).await?;
            }

            let text = format!("Issued a certificate for {days} days. Earlier ones stay valid.\n");
            clients::describe(admin, &tenant, Some(certificate), text).await
        }
        Command::Delete { tenant, yes } => delete(admin, &tenant.name, yes).await,
    }
}

async fn delete(admin: &EtcdAdmin, name: &str, is_confirmed: bool) -> Result<CommandOutput> {
    if !is_confirmed {
        confirm(&format!("Delete the etcd tenant {name} with all its keys?"))?;
    }

    let tenant = admin.delete(name).await?;
    let is_removed = tenant.state == EtcdTenantState::Deleted;
    let note = if is_removed { "" } else { " Its data is still to be removed." };
    let text = format!("Deleted the etcd tenant {name}.{note}\n");
    Ok(CommandOutput { text, json: json!(tenant) })
}

/// Issues the first certificate of a new tenant if that admits it, and appends to `text` how to connect.
async fn finish_creation(
    admin: &EtcdAdmin,
    tenant: &EtcdTenantInfo,
    certificate: Option<Certificate>,
    mut text: String,
) -> Result<CommandOutput> {
    if let Some((stored, quota)) = tenant.stored_bytes.zip(tenant.settings.quota_bytes)
        && stored > quota
    {
        text += &format!(
            "WARNING: the tenant stores {}, which exceeds its quota of {}. Puts fail until you raise the quota or free \
             some space.\n",
            format_size(stored),
            format_size(quota)
        );
    }

    // A failure is only a warning, because the certificate authority may be external or on another machine.
    if let Some(certificate) = &certificate
        && tenant.admits_issued_certificates()
        && let Err(error) = certificate.issue(DEFAULT_VALIDITY_DAYS)
    {
        text += &format!("WARNING: {error}\n");
    }
    clients::describe(admin, tenant, certificate, text).await
}

/// Returns the tenants' names by region id. The result is empty if none of `regions` belongs to a tenant, or if this
/// client may not list the tenants.
pub(super) async fn names_by_region(
    regions: &[pdpb::Region],
    http: &HttpClient,
) -> BTreeMap<u64, String> {
    let has_tenant = regions
        .iter()
        .flat_map(|info| &info.region)
        .any(|region| TenantId::from_region(region).is_some());
    if !has_tenant {
        return BTreeMap::new();
    }

    let tenants: Vec<EtcdTenantInfo> = http.get(paths::ETCD_TENANTS).await.unwrap_or_default();
    tenants.into_iter().filter_map(|tenant| Some((tenant.region_id?, tenant.name))).collect()
}

async fn update_settings(
    admin: &EtcdAdmin,
    name: &str,
    settings: EtcdSettings,
) -> Result<EtcdTenantInfo> {
    let json = admin.http.post(&paths::with_parameter(paths::ETCD_TENANT, name), &settings).await?;
    Ok(decode_json(json)?)
}

fn format_tenants<'a>(tenants: impl IntoIterator<Item = &'a EtcdTenantInfo>) -> String {
    let mut rows = vec![text_row(&[
        "tenant", "state", "stored", "quota", "revision", "history", "region", "leader",
    ])];
    for tenant in tenants {
        let history = match (tenant.settings.retention_ms, tenant.settings.retention_revisions) {
            (Some(ms @ 1..), _) => format_duration(Duration::from_millis(ms)).to_string(),
            (_, Some(count @ 1..)) => format!("{count} revisions"),
            _ => "until compacted".to_string(),
        };
        let cells = [
            Some(tenant.name.clone()),
            Some(tenant.state.to_string()),
            tenant.stored_bytes.map(format_size),
            tenant.settings.quota_bytes.map(format_size),
            tenant.revision.map(|revision| revision.to_string()),
            Some(history),
            tenant.region_id.map(|id| id.to_string()),
            tenant.leader_store_id.map(|id| format!("store {id}")),
        ];
        rows.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_string())).into());
    }

    if rows.len() > 1 { table(&rows) } else { "There are no etcd tenants.\n".to_string() }
}
