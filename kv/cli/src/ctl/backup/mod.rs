//! `skerry ctl backup`: makes, lists, checks and deletes backups, and sets their schedule. Only some of these commands
//! need a cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::parse_duration;
use serde_json::{Value, json};
use skerry_admin::{AdminClient, open_or_create_location};
use skerry_backup::cluster::Admin as _;
use skerry_backup::create::{BackupOptions, BackupReport, create};
use skerry_backup::encryption::EncryptionKey;
use skerry_backup::expire::{ExpireReport, verify_and_expire};
use skerry_backup::manifest::Gap;
use skerry_backup::restore::refuse_if_standby;
use skerry_backup::service::set_schedule;
use skerry_backup::text::{format_ts, join_truncated};
use skerry_backup::verify::verify;
use skerry_backup::{Manifest, Repository};
use skerry_base::size::format_size;
use skerry_base::time::{Clock, SystemClock};
use skerry_client_core::ClientExt as _;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::BackupSchedule;

use self::location::{LocationFlags, describe_gap, with_job_stats};
use self::status::status;
use super::output::{CommandOutput, output_from_json, text_row};
use super::progress_display::{MIB, with_progress};
use crate::error::{Error, Result};
use crate::output::text::table;
use crate::security::dialer;

mod location;
mod restore;
mod standby;
mod status;

/// Each old file is verified once in this many backups by hand.
const VERIFY_CYCLE_BACKUPS: u64 = 7;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Back up all keys as of now, while clients work; reads only what the previous backup lacks
    Create {
        #[command(flatten)]
        place: LocationFlags,
        #[command(flatten)]
        rate: RateFlag,
        /// Keep old versions for this long, such as 2h, so that the next backup can restore any moment since this one
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        next_within: Option<Duration>,
        /// Share no file with earlier backups
        #[arg(long)]
        full: bool,
    },
    /// Write the keys of a backup, or of a moment between two, to this cluster
    Restore(Box<restore::Arguments>),
    /// Apply the rest of the log to this standby, and open it to clients; stop the other cluster first
    Promote(standby::PromoteArguments),
    /// List the backups, and the moments that each can restore
    List(LocationFlags),
    /// Show what one backup holds
    Describe {
        #[command(flatten)]
        place: LocationFlags,
        /// The backup's number; default: the newest
        number: Option<u64>,
    },
    /// Read all files, and name those that are corrupted
    Verify {
        #[command(flatten)]
        place: LocationFlags,
        /// The backup's number; default: all
        number: Option<u64>,
    },
    /// Verify the newest backup, and then delete old ones
    Expire {
        #[command(flatten)]
        place: LocationFlags,
        /// Keep the backups of this time before the newest, such as 7d
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        keep: Duration,
    },
    /// Have the cluster back itself up regularly; its schedulers need the folder or the credentials
    Every {
        /// The time between backups, such as 5m
        #[arg(value_parser = parse_duration)]
        interval: Duration,
        #[command(flatten)]
        place: LocationFlags,
        #[command(flatten)]
        rate: RateFlag,
        /// Delete backups that are older than this, such as 7d; default: none
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        keep: Option<Duration>,
        /// Also copy all changes every few seconds, so that a disaster loses only seconds
        #[arg(long)]
        log: bool,
    },
    /// Show the cluster's schedule, its last backup, its recovery point, and the lag of its log or of a standby
    Status,
    /// End the cluster's schedule; the backups stay
    Stop,
    /// Go on with backups after all stores were moved to other hosts or directories; never run this on a copy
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
    /// Read at most this many MiB a second; 0 is no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    rate: u32,
}

impl RateFlag {
    fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate) * MIB
    }
}

pub(super) async fn run(
    command: Command,
    schedulers: &[String],
    is_json: bool,
) -> Result<CommandOutput> {
    let cluster = async || AdminClient::connect(schedulers, dialer()).await;
    match command {
        Command::Create { place, rate, next_within, full } => {
            let next_within = next_within.unwrap_or_default();
            let options = BackupOptions {
                is_full: full,
                next_within,
                is_scheduled: false,
                verify_cycle_backups: VERIFY_CYCLE_BACKUPS,
            };
            create_backup(&cluster().await?, place, rate, options, is_json).await
        }
        Command::Restore(arguments) => restore::run(*arguments, schedulers, is_json).await,
        Command::Promote(promotion) => {
            standby::promote(&cluster().await?, promotion, is_json).await
        }
        Command::List(place) => list(&place.open()?).await,
        Command::Describe { place, number } => {
            Ok(describe_backup(&place.open()?.require_manifest(number).await?))
        }
        Command::Verify { place, number } => verify_backups(&place.open()?, number, is_json).await,
        Command::Expire { place, keep } => {
            let repository = place.open()?;
            let expired = with_progress(is_json, async |meter| {
                verify_and_expire(&repository, keep, SystemClock.wall_ms(), &meter).await
            });
            let ExpireReport { backups, files, oldest } = expired.await?;
            Ok(CommandOutput {
                text: format!(
                    "deleted {backups} backups and {files} files; the oldest is now backup {oldest}\n"
                ),
                json: json!({ "deleted_backups": backups, "deleted_files": files, "oldest": oldest }),
            })
        }
        Command::Every { interval, place, rate, keep, log } => {
            let schedule = build_schedule(interval, place, &rate, keep, log)?;
            let cluster = cluster().await?;
            set_schedule(&cluster, schedule).await?;
            status(&cluster).await
        }
        Command::Keygen { file } => {
            let key = EncryptionKey::create(&file)?;
            let key = key.fingerprint();
            let file = file.display();
            let advice = "keep a copy elsewhere, because its backups are lost without it";
            Ok(output_from_json(format!("wrote key {key} to {file}; {advice}").into()))
        }
        Command::Status => status(&cluster().await?).await,
        Command::Stop => {
            cluster().await?.change_backups(BackupChange::StopSchedule).await?;
            Ok(output_from_json("the cluster makes no more backups".into()))
        }
        Command::ConfirmMove => confirm_move(&cluster().await?).await,
        Command::AllowWrites => allow_writes(&cluster().await?).await,
    }
}

async fn confirm_move(cluster: &AdminClient) -> Result<CommandOutput> {
    if !cluster.change_backups(BackupChange::ConfirmMove).await? {
        return Err(Error("no backup of this cluster has noticed a move".to_string()));
    }
    Ok(output_from_json(
        "the cluster goes on with its backups, unless another copy of it has done so first".into(),
    ))
}

async fn allow_writes(cluster: &AdminClient) -> Result<CommandOutput> {
    if !cluster.change_backups(BackupChange::AllowWrites).await? {
        return Err(Error("no standby has replaced this cluster".to_string()));
    }
    Ok(output_from_json("the stores accept writes again within seconds; the old location stays closed, so back up to a new one".into()))
}

async fn create_backup(
    cluster: &AdminClient,
    place: LocationFlags,
    rate: RateFlag,
    options: BackupOptions,
    is_json: bool,
) -> Result<CommandOutput> {
    refuse_if_standby(cluster).await?;
    for restore in
        cluster.backup_state().await?.restores.values().filter(|restore| !restore.is_disarmed)
    {
        eprintln!(
            "warning: the {} has not ended, so this backup has only a part of its keys",
            restore.describe()
        );
    }

    let repository = open_or_create_location(&place.url, place.key_file.as_deref())?;
    let began = SystemClock.monotonic();
    let workers = cluster.workers(&repository).await?;
    let created = with_progress(is_json, async |meter| {
        let meter = meter.with_rate_limit(cluster.client.runtime(), rate.bytes_per_second());
        create(cluster, &repository, &workers, options, &meter).await
    });
    let BackupReport { manifest, is_resumed, read_bytes, new_bytes, raw_pause } = created.await?;
    manifest.check_has_all_tenants()?;
    let seconds = (SystemClock.monotonic() - began).as_secs_f64();
    let pause_ms = raw_pause.as_secs_f64() * 1e3;
    let CommandOutput { mut text, mut json } = describe_backup(&manifest);
    text += &format!(
        "{} {} in {seconds:.1} s. Raw writes waited for at most {pause_ms:.1} ms.\n",
        if is_resumed { "Resumed an interrupted backup, and added" } else { "Added" },
        format_size(new_bytes),
    );
    if !manifest.corrupted.is_empty() {
        text += &format!(
            "{} files of earlier backups are corrupted, so their keys were read anew. `backup list` shows which backups need them.\n",
            manifest.corrupted.len()
        );
    } else if manifest.since.is_none() && manifest.number > 1 && !options.is_full {
        text += "The versions since the previous backup had been collected, or its manifest is corrupted, so \
                 transactional keys were read in full. --next-within keeps the versions.\n";
    }
    (json["new_bytes"], json["raw_pause_ms"]) = (new_bytes.into(), pause_ms.into());
    json["read_bytes"] = read_bytes.into();
    (json["seconds"], json["resumed"]) = (seconds.into(), is_resumed.into());
    Ok(with_job_stats(CommandOutput { text, json }, &workers))
}

fn stored_bytes(manifest: &Manifest) -> u64 {
    manifest.files().map(|file| file.stored_bytes).sum()
}

fn manifest_json(manifest: &Manifest) -> Value {
    let gaps = manifest.gaps.iter().map(|gap| json!({ "keys": describe_gap(gap, manifest), "after_ts": gap.after, "before_ts": gap.before }));
    json!({
        "number": manifest.number,
        "cluster_id": manifest.cluster_id,
        "ts": manifest.ts,
        "time": format_ts(manifest.ts),
        "earliest_ts": manifest.earliest_ts(),
        "gaps": gaps.collect::<Value>(),
        "repaired_files": manifest.corrupted,
        "transactional_pairs": manifest.pair_count(false),
        "raw_pairs": manifest.pair_count(true),
        "etcd_keys": manifest.etcd_key_count(),
        "files": manifest.files().count(),
        "stored_bytes": stored_bytes(manifest),
    })
}

fn describe_restorable_period(manifest: &Manifest) -> String {
    let Some(since) = manifest.since.map(format_ts) else { return "that moment only".to_string() };
    let gap = |gap: &Gap| {
        format!("but not {} until {}", describe_gap(gap, manifest), format_ts(gap.before))
    };
    join_truncated(
        [format!("any moment since {since}")].into_iter().chain(manifest.gaps.iter().map(gap)),
    )
}

fn describe_backup(manifest: &Manifest) -> CommandOutput {
    let keyspaces: Vec<_> = manifest.cluster.keyspaces.keys().map(String::as_str).collect();
    let transactional = manifest.pair_count(false);
    let raw = manifest.pair_count(true);
    let quotas = manifest.cluster.online_settings.quotas.iter();
    let tenants = || manifest.etcd_tenants.iter();
    let rows = [
        ("backup", format!("{} of cluster {}", manifest.number, manifest.cluster_id)),
        ("taken", format!("{}, timestamp {}", format_ts(manifest.ts), manifest.ts)),
        ("restores", describe_restorable_period(manifest)),
        ("keys", format!("{transactional} transactional, {raw} raw")),
        ("keyspaces", keyspaces.join(", ")),
        ("etcd", join_truncated(tenants().map(|it| format!("{} with {} keys", it.name, it.keys)))),
        (
            "NOT READ",
            join_truncated(
                manifest.unread_tenants.keys().map(|name| format!("the etcd tenant {name}")),
            ),
        ),
        (
            "quotas",
            join_truncated(quotas.map(|(name, bytes)| format!("{name} {}", format_size(*bytes)))),
        ),
        ("files", format!("{}, {}", manifest.files().count(), format_size(stored_bytes(manifest)))),
    ];
    let rows = rows.into_iter().filter(|(_, is)| !is.is_empty());
    let mut json = manifest_json(manifest);
    json["etcd_tenants"] = tenants()
        .map(|it| json!({ "name": it.name, "revision": it.revision, "keys": it.keys }))
        .collect();
    json["keyspace_ids"] = json!(manifest.cluster.keyspaces);
    json["online_settings"] = json!(manifest.cluster.online_settings);
    (json["keyspaces"], json["settings"]) = (keyspaces.into(), manifest.cluster.settings.clone());
    CommandOutput {
        text: table(
            &rows.map(|(what, is)| vec![what.to_string(), is]).into_iter().collect::<Vec<_>>(),
        ),
        json,
    }
}

async fn list(repository: &Repository) -> Result<CommandOutput> {
    let mut rows = Vec::new();
    let mut all = Vec::new();
    let numbers = repository.backup_numbers().await?;
    let mut corrupted = BTreeSet::new();
    let listing = repository.data_files().await?;
    // The newest first: a backup names the corruption that it has found in earlier ones.
    for number in numbers.into_iter().rev() {
        let manifest = match repository.manifest(number).await {
            Err(error @ skerry_backup::Error::Corrupted { .. }) => {
                rows.push(text_row(&[&number.to_string(), "CORRUPTED"]));
                all.push(json!({ "number": number, "error": error.to_string() }));
                continue;
            }
            other => other?,
        };
        let Some(manifest) = manifest else { continue };
        corrupted.extend(manifest.corrupted.iter().cloned());
        for file in manifest.files() {
            if !corrupted.contains(&file.name) && !repository.has_data_file(file, &listing).await? {
                corrupted.insert(file.name.clone());
            }
        }
        let lost = manifest.files().filter(|file| corrupted.contains(&file.name)).count();
        let error =
            (lost > 0).then(|| format!("CORRUPTED: {lost} of its files are missing or corrupt"));
        let mut json = manifest_json(&manifest);
        json["error"] = json!(error);
        rows.push(vec![
            number.to_string(),
            format_ts(manifest.ts),
            (manifest.pair_count(false) + manifest.pair_count(true) + manifest.etcd_key_count())
                .to_string(),
            format_size(stored_bytes(&manifest)),
            error.unwrap_or_else(|| describe_restorable_period(&manifest)),
        ]);
        all.push(json);
    }
    rows.push(text_row(&["backup", "taken", "keys", "size", "restores"]));
    rows.reverse();
    all.reverse();

    let whole = all.iter().filter(|backup| backup["error"].is_null());
    let timestamps: Vec<u64> = whole.filter_map(|backup| backup["ts"].as_u64()).collect();
    let mut text = table(&rows);
    for [first, last] in repository.log_periods(&timestamps).await? {
        text += &format!(
            "The log restores any moment from {} to {}.\n",
            format_ts(first),
            format_ts(last)
        );
        all.push(json!({ "log": true, "earliest_ts": first, "ts": last }));
    }
    if let Ok(Some(promotion)) = repository.promotion().await {
        text += &format!(
            "The location is closed: its standby, cluster {}, was promoted.\n",
            promotion.new_cluster_id
        );
    }
    Ok(CommandOutput { text, json: all.into() })
}

async fn verify_backups(
    repository: &Repository,
    number: Option<u64>,
    is_json: bool,
) -> Result<CommandOutput> {
    let verified =
        with_progress(is_json, async |meter| verify(repository, number, &meter).await).await?;
    if !verified.corrupted.is_empty() {
        let corrupted: Vec<_> = verified.corrupted.iter().map(ToString::to_string).collect();
        return Err(Error(corrupted.join("; ")));
    }
    let backups = verified.backups;
    let files = verified.files;
    let bytes = verified.stored_bytes;
    let segments = verified.segments;
    let log = if segments > 0 {
        format!(", nor in {segments} segments of the log")
    } else {
        String::new()
    };
    Ok(CommandOutput {
        text: format!(
            "nothing is corrupted in {backups} backups with {files} files of {}{log}\n",
            format_size(bytes)
        ),
        json: json!({ "backups": backups, "files": files, "stored_bytes": bytes, "segments": segments }),
    })
}

fn build_schedule(
    interval: Duration,
    place: LocationFlags,
    rate: &RateFlag,
    keep: Option<Duration>,
    has_log: bool,
) -> Result<BackupSchedule> {
    if interval.as_secs() == 0 {
        return Err(Error("the interval must be at least a second".to_string()));
    }
    let LocationFlags { url, key_file } = place.to_absolute()?;
    let interval_seconds = interval.as_secs();
    let keep_seconds = keep.map(|keep| keep.as_secs());
    Ok(BackupSchedule {
        url,
        key_file,
        interval_seconds,
        keep_seconds,
        bytes_per_second: rate.bytes_per_second(),
        set_ms: 0,
        has_log,
    })
}
