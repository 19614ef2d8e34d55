//! `skerry ctl backup`: creates, lists, verifies and deletes backups, and sets their schedule. The commands that only
//! work on a backup location need no running cluster.
//!
//! The *log* is the record of all changes that a continuous backup writes. A *standby* is a second cluster that keeps
//! applying this log, until it is *promoted* to serve clients.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::parse_duration;
use serde_json::{Value, json};
use skerry_admin::{AdminClient, open_or_create_location};
use skerry_backup::cluster::{Admin as _, CallFuture};
use skerry_backup::create::{BackupOptions, BackupReport, create};
use skerry_backup::encryption::EncryptionKey;
use skerry_backup::expire::{ExpireReport, verify_and_expire};
use skerry_backup::probe::check_shared;
use skerry_backup::repository::local_directory;
use skerry_backup::restore::refuse_if_standby;
use skerry_backup::service::set_schedule;
use skerry_backup::text::{format_ts, join_truncated};
use skerry_backup::verify::{VerifyReport, verify};
use skerry_backup::{Manifest, Repository};
use skerry_base::size::format_size;
use skerry_base::time::{Clock, SystemClock, entropy};
use skerry_client_core::ClientExt as _;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::MemberHealth;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::BackupSchedule;

use self::location::{LocationFlags, describe_gap, with_job_stats};
use self::status::status;
use super::globals::Globals;
use super::output::{CommandOutput, output_from_json, text_row};
use super::progress_display::{MIB, with_progress};
use crate::error::{Error, Result};
use crate::http::{HttpClient, http_client, member_address};
use crate::output::text::table;

mod location;
mod restore;
mod standby;
mod status;

/// A manual backup verifies some of the files of earlier backups, so that each is verified once in this many backups.
const VERIFY_CYCLE_BACKUPS: u64 = 7;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Take an online backup of all keys; reads only what the previous backup does not have
    Create {
        #[command(flatten)]
        location: LocationFlags,
        #[command(flatten)]
        rate: RateFlag,
        /// Keep old versions for this long, such as 2h, so that the next backup can restore any point in time since
        /// this one
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        next_within: Option<Duration>,
        /// Take a full backup, which shares no files with earlier ones
        #[arg(long)]
        full: bool,
    },
    /// Restore a backup, or a point in time between two backups, into this cluster
    Restore(Box<restore::Arguments>),
    /// Apply the rest of the log to this standby, and open it to clients; stop the other cluster first
    Promote(standby::PromoteArguments),
    /// List the backups, and the points in time that each can restore
    List(LocationFlags),
    /// Show the contents of a backup
    Describe {
        #[command(flatten)]
        location: LocationFlags,
        /// The backup's number; default: the newest
        number: Option<u64>,
    },
    /// Read all backup files, and report the corrupted ones
    Verify {
        #[command(flatten)]
        location: LocationFlags,
        /// The backup's number; default: all
        number: Option<u64>,
    },
    /// Verify the newest backup, and then delete old ones
    Expire {
        #[command(flatten)]
        location: LocationFlags,
        /// Keep the backups taken within this time before the newest one, such as 7d
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        keep: Duration,
    },
    /// Schedule regular backups; all schedulers need the same shared directory, or the credentials
    Every {
        /// The time between backups, such as 5m
        #[arg(value_parser = parse_duration)]
        interval: Duration,
        #[command(flatten)]
        location: LocationFlags,
        #[command(flatten)]
        rate: RateFlag,
        /// Delete backups that are older than this, such as 7d; default: none
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        keep: Option<Duration>,
        /// Also log all changes every few seconds (continuous backup), so that a disaster loses only seconds of writes
        #[arg(long)]
        log: bool,
    },
    /// Show the cluster's schedule, its last backup, its recovery point, and the lag of its log or of a standby
    Status,
    /// Stop scheduled backups; existing backups are kept
    Stop,
    /// Resume backups after all stores were moved to other hosts or directories; never run this on a copy
    ConfirmMove,
    /// Accept writes again although a standby of this cluster was promoted; stop that standby first
    AllowWrites,
    /// Create a key for encrypted backups
    Keygen {
        /// The file to create
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct RateFlag {
    /// Read at most this many MiB per second; 0 means no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    rate: u32,
}

impl RateFlag {
    fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate) * MIB
    }
}

pub(super) async fn run(command: Command, globals: &Globals) -> Result<CommandOutput> {
    let is_json = globals.is_json;
    let connect = || globals.connect_admin();

    match command {
        Command::Create { location, rate, next_within, full } => {
            let options = BackupOptions {
                is_full: full,
                next_within: next_within.unwrap_or_default(),
                is_scheduled: false,
                verify_cycle_backups: VERIFY_CYCLE_BACKUPS,
            };
            create_backup(&connect().await?, location, rate, options, is_json).await
        }
        Command::Restore(arguments) => restore::run(*arguments, globals).await,
        Command::Promote(promotion) => {
            standby::promote(&connect().await?, promotion, is_json).await
        }
        Command::List(location) => list(&location.open()?).await,
        Command::Describe { location, number } => {
            Ok(describe_backup(&location.open()?.require_manifest(number).await?))
        }
        Command::Verify { location, number } => {
            verify_backups(&location.open()?, number, is_json).await
        }
        Command::Expire { location, keep } => expire(&location.open()?, keep, is_json).await,
        Command::Every { interval, location, rate, keep, log } => {
            let schedule = build_schedule(interval, location, &rate, keep, log)?;
            let cluster = connect().await?;
            refuse_if_standby(&cluster).await?;
            probe_location(&globals.http, &schedule).await?;
            set_schedule(&cluster, BackupSchedule { is_probed: true, ..schedule }).await?;
            status(&cluster).await
        }
        Command::Keygen { file } => generate_key(&file),
        Command::Status => status(&connect().await?).await,
        Command::Stop => {
            connect().await?.change_backups(BackupChange::StopSchedule).await?;
            Ok(output_from_json("the cluster makes no more backups".into()))
        }
        Command::ConfirmMove => confirm_move(&connect().await?).await,
        Command::AllowWrites => allow_writes(&connect().await?).await,
    }
}

/// Fails unless all schedulers see the same location.
async fn probe_location(http: &HttpClient, schedule: &BackupSchedule) -> Result<()> {
    let members: Vec<MemberHealth> = http.get(paths::HEALTH).await?;
    let addresses: Vec<String> =
        members.iter().map(|member| member_address(&member.client_urls)).collect();

    let send = |address: &str, probe| -> CallFuture<'_, ()> {
        let member = http_client(vec![address.to_string()]);
        Box::pin(async move {
            member.post(paths::BACKUP_PROBE, &probe).await?;
            Ok(())
        })
    };
    check_shared(&addresses, schedule, entropy(), &send).await?;

    // With a single scheduler, no second machine can show that a directory is shared.
    if addresses.len() == 1 && local_directory(&schedule.url).is_some() {
        eprintln!(
            "warning: unless {} is a network share, these backups are lost with the scheduler's machine",
            schedule.url
        );
    }
    Ok(())
}

async fn expire(repository: &Repository, keep: Duration, is_json: bool) -> Result<CommandOutput> {
    let ExpireReport { backups, files, oldest, has_kept_pinned } =
        with_progress(is_json, async |meter| {
            verify_and_expire(repository, keep, SystemClock.wall_ms(), &meter).await
        })
        .await?;

    let mut text =
        format!("deleted {backups} backups and {files} files; the oldest is now backup {oldest}\n");
    if has_kept_pinned {
        text += "More backups remain than --keep asks for, because a restore or a standby is reading them.\n";
    }
    let json = json!({ "deleted_backups": backups, "deleted_files": files, "oldest": oldest });
    Ok(CommandOutput { text, json })
}

fn generate_key(file: &Path) -> Result<CommandOutput> {
    let key = EncryptionKey::create(file)?;
    let message = format!(
        "wrote key {} to {}; keep a copy elsewhere, because its backups are lost without it",
        key.fingerprint(),
        file.display()
    );
    Ok(output_from_json(message.into()))
}

async fn confirm_move(cluster: &AdminClient) -> Result<CommandOutput> {
    if !cluster.change_backups(BackupChange::ConfirmMove).await? {
        return Err(Error("no backup of this cluster has noticed a move".to_string()));
    }
    Ok(output_from_json(
        "the cluster resumes its backups, unless another copy of it has done so first".into(),
    ))
}

async fn allow_writes(cluster: &AdminClient) -> Result<CommandOutput> {
    if !cluster.change_backups(BackupChange::AllowWrites).await? {
        return Err(Error("no standby has replaced this cluster".to_string()));
    }

    let message = "the stores accept writes again within seconds; the old location stays closed, so back up to a \
                   new one";
    Ok(output_from_json(message.into()))
}

async fn create_backup(
    cluster: &AdminClient,
    location: LocationFlags,
    rate: RateFlag,
    options: BackupOptions,
    is_json: bool,
) -> Result<CommandOutput> {
    refuse_if_standby(cluster).await?;
    let state = cluster.backup_state().await?;
    for restore in state.restores.values().filter(|restore| !restore.is_disarmed) {
        eprintln!(
            "warning: the {} has not ended, so this backup has only a part of its keys",
            restore.describe()
        );
    }

    let repository = open_or_create_location(&location.url, location.key_file.as_deref())?;
    let started_at = SystemClock.monotonic();
    let workers = cluster.workers(&repository).await?;
    let backup = with_progress(is_json, async |meter| {
        let meter = meter.with_rate_limit(cluster.client.runtime(), rate.bytes_per_second());
        create(cluster, &repository, &workers, options, &meter).await
    });
    let BackupReport { manifest, is_resumed, read_bytes, new_bytes, raw_pause } = backup.await?;
    manifest.check_has_all_tenants()?;

    let seconds = (SystemClock.monotonic() - started_at).as_secs_f64();
    let pause_ms = raw_pause.as_secs_f64() * 1e3;
    let CommandOutput { mut text, mut json } = describe_backup(&manifest);
    text += &format!(
        "{} {} in {seconds:.1} s. Raw writes waited for at most {pause_ms:.1} ms.\n",
        if is_resumed { "Resumed an interrupted backup, and added" } else { "Added" },
        format_size(new_bytes),
    );
    if !manifest.corrupted.is_empty() {
        text += &format!(
            "{} files of earlier backups are corrupted, so their keys were read again. `backup list` shows which \
             backups need them.\n",
            manifest.corrupted.len()
        );
    } else if manifest.since.is_none() && manifest.number > 1 && !options.is_full {
        text += "The versions since the previous backup had been collected, or its manifest is corrupted, so \
                 transactional keys were read in full. --next-within keeps the versions.\n";
    }

    json["new_bytes"] = new_bytes.into();
    json["raw_pause_ms"] = pause_ms.into();
    json["read_bytes"] = read_bytes.into();
    json["seconds"] = seconds.into();
    json["resumed"] = is_resumed.into();
    Ok(with_job_stats(CommandOutput { text, json }, &workers))
}

fn stored_bytes(manifest: &Manifest) -> u64 {
    manifest.files().map(|file| file.stored_bytes).sum()
}

/// Returns the JSON fields of a backup that `list` and `describe` have in common.
fn manifest_json(manifest: &Manifest) -> Value {
    let gaps = manifest.gaps.iter().map(|gap| {
        let keys = describe_gap(gap, manifest);
        json!({ "keys": keys, "after_ts": gap.after, "before_ts": gap.before })
    });

    json!({
        "number": manifest.number,
        "cluster_id": manifest.cluster_id,
        "ts": manifest.ts,
        "time": format_ts(manifest.ts),
        "earliest_ts": manifest.earliest_ts(),
        "gaps": gaps.collect::<Value>(),
        "repaired_files": manifest.corrupted,
        "transactional_pairs": manifest.transactional_pair_count(),
        "raw_pairs": manifest.raw_pair_count(),
        "etcd_keys": manifest.etcd_key_count(),
        "files": manifest.files().count(),
        "stored_bytes": stored_bytes(manifest),
    })
}

/// Describes the points in time that a backup can restore, and the key ranges that are exceptions.
fn describe_restorable_period(manifest: &Manifest) -> String {
    let Some(since) = manifest.since.map(format_ts) else { return "that moment only".to_string() };

    let period = format!("any moment since {since}");
    let exceptions = manifest.gaps.iter().map(|gap| {
        format!("but not {} until {}", describe_gap(gap, manifest), format_ts(gap.before))
    });
    join_truncated(std::iter::once(period).chain(exceptions))
}

fn describe_backup(manifest: &Manifest) -> CommandOutput {
    let keyspaces: Vec<_> = manifest.cluster.keyspaces.keys().map(String::as_str).collect();
    let transactional = manifest.transactional_pair_count();
    let raw = manifest.raw_pair_count();
    let quotas = &manifest.cluster.online_settings.quotas;
    let quota_sizes = quotas.iter().map(|(name, bytes)| format!("{name} {}", format_size(*bytes)));
    let tenants = &manifest.etcd_tenants;
    let tenant_sizes =
        tenants.iter().map(|tenant| format!("{} with {} keys", tenant.name, tenant.keys));
    let unread_tenants =
        manifest.unread_tenants.0.keys().map(|name| format!("the etcd tenant {name}"));

    let fields = [
        ("backup", format!("{} of cluster {}", manifest.number, manifest.cluster_id)),
        ("taken", format!("{}, timestamp {}", format_ts(manifest.ts), manifest.ts)),
        ("restores", describe_restorable_period(manifest)),
        ("keys", format!("{transactional} transactional, {raw} raw")),
        ("keyspaces", keyspaces.join(", ")),
        ("etcd", join_truncated(tenant_sizes)),
        ("NOT READ", join_truncated(unread_tenants)),
        ("quotas", join_truncated(quota_sizes)),
        ("files", format!("{}, {}", manifest.files().count(), format_size(stored_bytes(manifest)))),
    ];
    let rows: Vec<_> = fields
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| vec![name.to_string(), value])
        .collect();

    let mut json = manifest_json(manifest);
    let tenant_entries = tenants.iter().map(|tenant| {
        json!({
            "name": tenant.name,
            "revision": tenant.revision,
            "keys": tenant.keys,
        })
    });
    json["etcd_tenants"] = tenant_entries.collect();
    json["keyspace_ids"] = json!(manifest.cluster.keyspaces);
    json["online_settings"] = json!(manifest.cluster.online_settings);
    json["keyspaces"] = keyspaces.into();
    json["settings"] = manifest.cluster.settings.clone();
    CommandOutput { text: table(&rows), json }
}

/// Lists the backups, oldest first, followed by the periods that the log of a continuous backup covers.
async fn list(repository: &Repository) -> Result<CommandOutput> {
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    let numbers = repository.backup_numbers().await?;
    let mut corrupted_files = BTreeSet::new();
    let data_files = repository.data_files().await?;

    // Go from the newest to the oldest, because a manifest records the corrupted files that were found in earlier
    // backups.
    for number in numbers.into_iter().rev() {
        let manifest = match repository.manifest(number).await {
            Err(error @ skerry_backup::Error::Corrupted { .. }) => {
                rows.push(text_row(&[&number.to_string(), "CORRUPTED"]));
                entries.push(json!({ "number": number, "error": error.to_string() }));
                continue;
            }
            other => other?,
        };
        let Some(manifest) = manifest else { continue };

        corrupted_files.extend(manifest.corrupted.iter().cloned());
        for file in manifest.files() {
            if !corrupted_files.contains(&file.name)
                && !repository.has_data_file(file, &data_files).await?
            {
                corrupted_files.insert(file.name.clone());
            }
        }

        let corrupted_count =
            manifest.files().filter(|file| corrupted_files.contains(&file.name)).count();
        let error = (corrupted_count > 0)
            .then(|| format!("CORRUPTED: {corrupted_count} of its files are missing or corrupt"));
        let mut json = manifest_json(&manifest);
        json["error"] = json!(error);
        let key_count = manifest.transactional_pair_count()
            + manifest.raw_pair_count()
            + manifest.etcd_key_count();
        rows.push(vec![
            number.to_string(),
            format_ts(manifest.ts),
            key_count.to_string(),
            format_size(stored_bytes(&manifest)),
            error.unwrap_or_else(|| describe_restorable_period(&manifest)),
        ]);
        entries.push(json);
    }

    rows.push(text_row(&["backup", "taken", "keys", "size", "restores"]));
    rows.reverse();
    entries.reverse();

    let intact_backups = entries.iter().filter(|backup| backup["error"].is_null());
    let timestamps: Vec<u64> = intact_backups.filter_map(|backup| backup["ts"].as_u64()).collect();
    let mut text = table(&rows);
    for period in repository.log_periods(&timestamps).await? {
        let (first, last) = period.into_inner();
        text += &format!(
            "The log restores any moment from {} to {}.\n",
            format_ts(first),
            format_ts(last)
        );
        entries.push(json!({ "log": true, "earliest_ts": first, "ts": last }));
    }

    if let Ok(Some(promotion)) = repository.promotion().await {
        text += &format!(
            "The location is closed: its standby, cluster {}, was promoted.\n",
            promotion.new_cluster_id
        );
    }
    Ok(CommandOutput { text, json: entries.into() })
}

async fn verify_backups(
    repository: &Repository,
    number: Option<u64>,
    is_json: bool,
) -> Result<CommandOutput> {
    let report =
        with_progress(is_json, async |meter| verify(repository, number, &meter).await).await?;
    if !report.corrupted.is_empty() {
        let corrupted: Vec<_> = report.corrupted.iter().map(ToString::to_string).collect();
        return Err(Error(corrupted.join("; ")));
    }

    let VerifyReport { backups, files, stored_bytes: bytes, segments, .. } = report;
    let log_note = if segments > 0 {
        format!(", nor in {segments} segments of the log")
    } else {
        String::new()
    };
    Ok(CommandOutput {
        text: format!(
            "nothing is corrupted in {backups} backups with {files} files of {}{log_note}\n",
            format_size(bytes)
        ),
        json: json!({ "backups": backups, "files": files, "stored_bytes": bytes, "segments": segments }),
    })
}

fn build_schedule(
    interval: Duration,
    location: LocationFlags,
    rate: &RateFlag,
    keep: Option<Duration>,
    has_log: bool,
) -> Result<BackupSchedule> {
    if interval.as_secs() == 0 {
        return Err(Error("the interval must be at least a second".to_string()));
    }

    // The schedulers take the backups, and they have their own working directories.
    let LocationFlags { url, key_file } = location.to_absolute()?;
    Ok(BackupSchedule {
        url,
        key_file,
        interval_seconds: interval.as_secs(),
        keep_seconds: keep.map(|keep| keep.as_secs()),
        bytes_per_second: rate.bytes_per_second(),
        // `set_schedule` fills in the current time.
        set_ms: 0,
        has_log,
        is_probed: false,
    })
}
