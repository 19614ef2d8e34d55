//! The arguments and the output of `skerry ctl backup restore`.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::json;
use skerry_backup::cluster::Admin as _;
use skerry_backup::restore::{
    RestorePoint, RestoreReport, RestoreRequest, TenantSelection, restore,
};
use skerry_backup::standby::FollowOptions;
use skerry_backup::text::{format_ts, ts_before};
use skerry_base::time::{Clock, SystemClock};
use skerry_client_core::ClientExt as _;
use skerry_proto::types::Ts;

use super::location::{LocationFlags, with_job_stats};
use super::standby;
use crate::ctl::globals::Globals;
use crate::ctl::output::CommandOutput;
use crate::ctl::progress_display::with_progress;
use crate::ctl::selection::{DestinationFlags, SelectionFlags};
use crate::error::Result;
use crate::output::text::parse_tenant_name;
use crate::security::dialer;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: LocationFlags,
    /// The point in time: a time in UTC such as 2026-12-25T22:30:00Z, or a timestamp; default: the newest
    #[arg(long, value_name = "TIME", value_parser = parse_restore_point, conflicts_with = "backup")]
    at: Option<RestorePoint>,
    /// Restore the backup with this number
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    selection: SelectionFlags,
    #[command(flatten)]
    destination: DestinationFlags,
    /// Restore only this etcd tenant
    #[arg(long, value_name = "NAME", conflicts_with_all = [
        "keyspace", "prefix", "start", "end", "into_keyspace", "into_prefix", "overwrite", "skip_corrupted",
    ])]
    etcd_tenant: Option<String>,
    /// Restore the tenant under this name
    #[arg(long, value_name = "NAME", requires = "etcd_tenant", value_parser = parse_tenant_name)]
    into_etcd_tenant: Option<String>,
    /// Roll the tenant back: load the backup next to it, then switch over, keeping its settings and certificates
    #[arg(long, requires = "etcd_tenant")]
    replace: bool,
    /// Restore the tenant as of this revision; needs a continuous backup
    #[arg(long, requires = "etcd_tenant", conflicts_with_all = ["backup", "skip_log"])]
    revision: Option<i64>,
    /// Skip the keys of missing and corrupted files, and list their ranges
    #[arg(long)]
    skip_corrupted: bool,
    /// Skip the keys whose values at that time are unknown because of a range deletion, and list their ranges
    #[arg(long)]
    skip_deleted: bool,
    /// Use only the backups, and not the log of a continuous backup
    #[arg(long)]
    skip_log: bool,
    /// Also apply the settings that were changed with `ctl config set` in the old cluster, and its quotas
    #[arg(long, conflicts_with_all = ["follow", "etcd_tenant"])]
    with_settings: bool,
    /// Make this cluster a standby: apply the log as it grows, and refuse other clients until `backup promote`
    #[arg(long, conflicts_with_all = [
        "at", "backup", "keyspace", "prefix", "start", "end", "into_keyspace", "into_prefix", "overwrite",
        "etcd_tenant", "skip_corrupted", "skip_deleted", "skip_log",
    ])]
    follow: bool,
    /// With --follow --restart: discard the standby's data even if the location lacks some of it
    #[arg(long, requires_all = ["follow", "restart"])]
    force: bool,
}

impl Arguments {
    fn request(&self) -> RestoreRequest {
        let tenant = self.etcd_tenant.clone().map(|name| TenantSelection {
            name,
            new_name: self.into_etcd_tenant.clone(),
            revision: self.revision,
            replace: self.replace,
        });

        RestoreRequest {
            at: self.at,
            backup: self.backup,
            destination: self.selection.to_destination(&self.destination),
            tenant,
            skip_corrupted: self.skip_corrupted,
            skip_deleted: self.skip_deleted,
            skip_log: self.skip_log,
            with_settings: self.with_settings,
        }
    }
}

/// Parses the value of `--at`: a cluster timestamp, or a time in UTC.
fn parse_restore_point(text: &str) -> Result<RestorePoint, humantime::TimestampError> {
    if let Ok(ts) = text.parse() {
        return Ok(RestorePoint::Timestamp(ts));
    }

    let time = humantime::parse_rfc3339_weak(text)?;
    let wall_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();

    // Clamp times that do not fit into a timestamp. No backup is that recent.
    let wall_ms = u64::try_from(wall_ms).unwrap_or(u64::MAX).min(Ts::MAX.physical_ms());
    Ok(RestorePoint::Time(ts_before(wall_ms, Duration::ZERO)))
}

pub(super) async fn run(arguments: Arguments, globals: &Globals) -> Result<CommandOutput> {
    let bytes_per_second = arguments.selection.bytes_per_second();
    if arguments.follow {
        let LocationFlags { url, key_file } = arguments.location.to_absolute()?;
        let options = FollowOptions {
            url,
            key_file,
            restart: arguments.destination.restart,
            force: arguments.force,
        };
        let cluster = globals.connect_admin().await?;
        return standby::follow(&cluster, &options, bytes_per_second, globals.is_json).await;
    }

    let repository = arguments.location.open()?;
    let cluster = globals.connect_admin().await?;
    let workers = cluster.workers(&repository).await?;

    let started_at = SystemClock.monotonic();
    let mut report = with_progress(globals.is_json, async |meter| {
        let meter = meter.with_rate_limit(cluster.client.runtime(), bytes_per_second);
        restore(&cluster, &repository, &workers, &arguments.request(), &meter).await
    })
    .await?;
    let seconds = (SystemClock.monotonic() - started_at).as_secs_f64();

    if dialer().is_tls() {
        for name in &report.renumbered_tenants {
            let note =
                format!("The clients of {name} need a new certificate, from `ctl etcd cert`.");
            report.notes.push(note);
        }
    }

    let mut text = match arguments.etcd_tenant {
        Some(_) => format!("restored {} keys\n", report.pairs),
        None => describe_restore(&report, seconds),
    };
    text.extend(report.skipped.iter().map(|keys| format!("LEFT OUT: {keys}\n")));
    text.extend(report.notes.iter().map(|note| format!("{note}\n")));

    let json = json!({
        "pairs": report.pairs,
        "ts": report.ts,
        "backup": report.backup,
        "raw_backup": report.raw_backup,
        "seconds": seconds,
        "changes": report.changes.unwrap_or(0),
        "left_out": report.skipped,
        "closed_etcd_tenants": report.failed_tenants.0.keys().collect::<Vec<_>>(),
        "notes": report.notes,
    });
    let output = with_job_stats(CommandOutput { text, json }, &workers);
    standby::fail_if_closed(output, &report.failed_tenants, repository.location(), globals.is_json)
}

/// Describes the points in time to which transactional and raw keys were restored, which may differ.
fn describe_restore(report: &RestoreReport, seconds: f64) -> String {
    let RestoreReport { pairs, ts, backup_ts, raw_backup, .. } = *report;
    let first_line =
        format!("restored {pairs} keys as of {} in {seconds:.1} s\n", format_ts(backup_ts));

    let second_line = match (report.changes, report.raw_ts) {
        (Some(changes), Some(raw_ts)) => {
            format!(
                "{changes} changes from the log bring them to {}, and raw keys to {}.\n",
                format_ts(ts),
                format_ts(raw_ts)
            )
        }
        (None, Some(raw_ts)) if raw_ts < ts => {
            format!(
                "Raw keys have no history, and are as of {}, backup {raw_backup}.\n",
                format_ts(raw_ts)
            )
        }
        _ => String::new(),
    };
    first_line + &second_line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_point_is_a_utc_time_or_a_timestamp() {
        assert_eq!(
            parse_restore_point("471396804077813761"),
            Ok(RestorePoint::Timestamp(471_396_804_077_813_761))
        );

        let ts = Ts::compose(1_798_237_800_123, 0).get();
        assert_eq!(format_ts(ts), "2026-12-25T22:30:00.123Z");
        for text in ["2026-12-25T22:30:00.123Z", "2026-12-25 22:30:00.123"] {
            assert_eq!(parse_restore_point(text), Ok(RestorePoint::Time(ts)));
        }

        assert!(
            parse_restore_point("2026-12-25T22:30:00+01:00").is_err(),
            "a time with an offset must not be read as UTC"
        );
    }
}
