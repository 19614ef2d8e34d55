//! The arguments and the output of `ctl backup restore --follow` and `ctl backup promote`.
//!
//! A *standby* is a cluster that keeps applying the log of another cluster's continuous backup. *Promotion* ends this,
//! and opens the standby to clients.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use skerry_admin::{AdminClient, open_location};
use skerry_backup::isolation::TenantFailures;
use skerry_backup::standby::{self, FollowEvent, FollowOptions, PromoteOptions};
use skerry_backup::text::format_ts;
use skerry_client_core::ClientExt as _;

use crate::ctl::output::{CommandOutput, output_from_json};
use crate::ctl::progress_display::with_progress;
use crate::error::{Error, Result};

#[derive(Debug, Args)]
pub(crate) struct PromoteArguments {
    /// The encryption key of the backups; default: the file that was given to `restore --follow`
    #[arg(long, value_name = "FILE", env = "SKERRY_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Promote the standby as of its last complete step, if the rest of the log cannot be read
    #[arg(long)]
    as_is: bool,
    /// Promote even if the other cluster is running, which then becomes read-only; with --as-is, even if the copy is
    /// incomplete
    #[arg(long)]
    force: bool,
    /// Promote the standby as an independent copy, for example in a drill, and leave the other cluster running
    #[arg(long)]
    detach: bool,
    /// Also apply the settings that were changed with `ctl config set` in the other cluster
    #[arg(long)]
    with_settings: bool,
}

/// Makes the cluster a standby, and applies the log to it until another command takes over.
pub(super) async fn follow(
    cluster: &AdminClient,
    options: &FollowOptions,
    bytes_per_second: u64,
    is_json: bool,
) -> Result<CommandOutput> {
    let print_event = |event: FollowEvent<'_>| match event {
        FollowEvent::Following => eprintln!(
            "This cluster is a standby of {}. `skerry ctl backup promote` opens it.",
            options.url
        ),
        FollowEvent::Retrying(error) => eprintln!("trying again: {error}"),
    };

    with_progress(is_json, async |meter| {
        let meter = meter.with_rate_limit(cluster.client.runtime(), bytes_per_second);
        standby::follow(cluster, &open_location, options, &meter, &print_event).await
    })
    .await?;
    Ok(output_from_json("another command has taken over the standby".into()))
}

/// Opens the standby to clients, and reports what the operator still has to do.
pub(super) async fn promote(
    cluster: &AdminClient,
    arguments: PromoteArguments,
    is_json: bool,
) -> Result<CommandOutput> {
    let PromoteArguments { key_file, as_is, force, detach, with_settings } = arguments;
    let options = PromoteOptions { key_file, as_is, force, detach, with_settings };
    let report = with_progress(is_json, async |meter| {
        standby::promote(cluster, &open_location, &options, &meter).await
    })
    .await?;

    let mut text = match report.checkpoint {
        Some(ts) => format!("promoted, with all changes up to {}\n", format_ts(ts)),
        None => "promoted, but it may have only a part of the other cluster's data\n".to_string(),
    };
    if let Some(tenants) = &report.lagging_tenants {
        text += &format!(
            "These etcd tenants were behind that time, and lack their last changes: {tenants}.\n"
        );
    }
    for note in &report.notes {
        text += &format!("{note}\n");
    }
    if !report.has_closed_location && !detach {
        text += "WARNING: the promotion could not be recorded in the location, so the other cluster will not learn of \
                 it. Make sure that it stays stopped.\n";
    }
    text += "This cluster makes no backups yet. Give it a new location with `skerry ctl backup every`.\n";

    let json = json!({
        "ts": report.ts,
        "segment": report.segment,
        "closed_etcd_tenants": report.closed_tenants.0.keys().collect::<Vec<_>>(),
        "lagging_etcd_tenants": report.lagging_tenants,
        "closed_location": report.has_closed_location,
        "notes": report.notes,
    });
    fail_if_closed(CommandOutput { text, json }, &report.closed_tenants, &report.url, is_json)
}

/// Returns the output of a restore or a promotion from `url`. If it has left tenants closed, prints it and fails.
pub(super) fn fail_if_closed(
    output: CommandOutput,
    closed: &TenantFailures,
    url: &str,
    is_json: bool,
) -> Result<CommandOutput> {
    if closed.is_empty() {
        return Ok(output);
    }

    output.print(is_json);
    Err(Error(format!(
        "all other data is ready, but these etcd tenants stay closed: {closed}. Delete them, or restore each with \
         `skerry ctl backup restore {url} --etcd-tenant NAME --restart`. There, --backup chooses another backup, and \
         --into-etcd-tenant another name without the tenant's CA"
    )))
}
