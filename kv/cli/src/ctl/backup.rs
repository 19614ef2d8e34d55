//! `skerry ctl backup`: makes, lists, checks and deletes backups, and sets their schedule. Only some of these commands
//! need a cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::parse_duration;
use serde_json::{Value, json};
use skerry_admin::{Connected, open_or_create_location};
use skerry_backup::cluster::Admin as _;
use skerry_backup::create::{Created, Options, create};
use skerry_backup::encryption::Key;
use skerry_backup::expire::{Expired, verify_and_expire};
use skerry_backup::manifest::Gap;
use skerry_backup::restore::refuse_if_standby;
use skerry_backup::service::set_schedule;
use skerry_backup::text::{some_of, time_of};
use skerry_backup::verify::verify;
use skerry_backup::{Manifest, Repository};
use skerry_base::size::size;
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::Schedule;

use self::place::{Place, keys_of, with_jobs};
use self::status::status;
use super::answer::{Answer, passed_through, titled};
use super::gauge::{MIB, with_gauge};
use crate::error::{Error, Result};
use crate::security::dialer;
use crate::text::table;

mod place;
mod restore;
mod standby;
mod status;

/// Each old file is verified once in this many backups by hand.
const VERIFIED_WITHIN: u64 = 7;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Back up all keys as of now, while clients work; reads only what the previous backup lacks
    Create {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        rate: Rate,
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
    Promote(standby::Promotion),
    /// List the backups, and the moments that each can restore
    List(Place),
    /// Show what one backup holds
    Describe {
        #[command(flatten)]
        place: Place,
        /// The backup's number; default: the newest
        number: Option<u64>,
    },
    /// Read all files, and name those that are corrupted
    Verify {
        #[command(flatten)]
        place: Place,
        /// The backup's number; default: all
        number: Option<u64>,
    },
    /// Verify the newest backup, and then delete old ones
    Expire {
        #[command(flatten)]
        place: Place,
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
        place: Place,
        #[command(flatten)]
        rate: Rate,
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
pub(super) struct Rate {
    /// Read at most this many MiB a second; 0 is no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    rate: u32,
}

impl Rate {
    fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate) * MIB
    }
}

pub(super) async fn run(command: Command, schedulers: &[String], is_json: bool) -> Result<Answer> {
    let cluster = async || Connected::to(schedulers, dialer()).await;
    match command {
        Command::Create { place, rate, next_within, full } => {
            let next_within = next_within.unwrap_or_default();
            let options = Options {
                is_full: full,
                next_within,
                is_scheduled: false,
                verified_within: VERIFIED_WITHIN,
            };
            make(&cluster().await?, place, rate, options, is_json).await
        }
        Command::Restore(arguments) => restore::run(*arguments, schedulers, is_json).await,
        Command::Promote(promotion) => {
            standby::promote(&cluster().await?, promotion, is_json).await
        }
        Command::List(place) => list(&place.open()?).await,
        Command::Describe { place, number } => Ok(described(&place.open()?.find(number).await?)),
        Command::Verify { place, number } => check(&place.open()?, number, is_json).await,
        Command::Expire { place, keep } => {
            let repository = place.open()?;
            let expired = with_gauge(is_json, async |meter| {
                verify_and_expire(&repository, keep, SystemClock.wall_ms(), &meter).await
            });
            let Expired { backups, files, oldest } = expired.await?;
            Ok(Answer {
                text: format!(
                    "deleted {backups} backups and {files} files; the oldest is now backup {oldest}\n"
                ),
                json: json!({ "deleted_backups": backups, "deleted_files": files, "oldest": oldest }),
            })
        }
        Command::Every { interval, place, rate, keep, log } => {
            let schedule = schedule_of(interval, place, &rate, keep, log)?;
            let cluster = cluster().await?;
            set_schedule(&cluster, schedule).await?;
            status(&cluster).await
        }
        Command::Keygen { file } => {
            let key = Key::create(&file)?;
            let (key, file) = (key.fingerprint(), file.display());
            let advice = "keep a copy elsewhere, because its backups are lost without it";
            Ok(passed_through(format!("wrote key {key} to {file}; {advice}").into()))
        }
        Command::Status => status(&cluster().await?).await,
        Command::Stop => {
            cluster().await?.change_backups(BackupChange::StopSchedule).await?;
            Ok(passed_through("the cluster makes no more backups".into()))
        }
        Command::ConfirmMove => confirm_move(&cluster().await?).await,
        Command::AllowWrites => allow_writes(&cluster().await?).await,
    }
}

async fn confirm_move(cluster: &Connected) -> Result<Answer> {
    if !cluster.change_backups(BackupChange::ConfirmMove).await? {
        return Err(Error("no backup of this cluster has noticed a move".to_string()));
    }
    Ok(passed_through(
        "the cluster goes on with its backups, unless another copy of it has done so first".into(),
    ))
}

async fn allow_writes(cluster: &Connected) -> Result<Answer> {
    if !cluster.change_backups(BackupChange::AllowWrites).await? {
        return Err(Error("no standby has replaced this cluster".to_string()));
    }
    Ok(passed_through("the stores accept writes again within seconds; the old location stays closed, so back up to a new one".into()))
}

async fn make(
    cluster: &Connected,
    place: Place,
    rate: Rate,
    options: Options,
    is_json: bool,
) -> Result<Answer> {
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
    let created = with_gauge(is_json, async |meter| {
        let meter = meter.limited(cluster.client.transport(), rate.bytes_per_second());
        create(cluster, &repository, &workers, options, &meter).await
    });
    let Created { manifest, is_resumed, read_bytes, new_bytes, raw_pause } = created.await?;
    manifest.check_has_all_tenants()?;
    let (seconds, pause_ms) =
        ((SystemClock.monotonic() - began).as_secs_f64(), raw_pause.as_secs_f64() * 1e3);
    let Answer { mut text, mut json } = described(&manifest);
    text += &format!(
        "{} {} in {seconds:.1} s. Raw writes waited for at most {pause_ms:.1} ms.\n",
        if is_resumed { "Resumed an interrupted backup, and added" } else { "Added" },
        size(new_bytes),
    );
    if !manifest.corrupted.is_empty() {
        text += &format!(
            "{} files of earlier backups are corrupted, so their keys were read anew. `backup list` shows which backups need them.\n",
            manifest.corrupted.len()
        );
    } else if manifest.cluster.lacks_deletion_records {
        text += "Moments between backups can be restored after `skerry ctl upgrade finish`.\n";
    } else if manifest.since.is_none() && manifest.number > 1 && !options.is_full {
        text += "The versions since the previous backup had been collected, or its manifest is corrupted, so \
                 transactional keys were read in full. --next-within keeps the versions.\n";
    }
    (json["new_bytes"], json["raw_pause_ms"]) = (new_bytes.into(), pause_ms.into());
    json["read_bytes"] = read_bytes.into();
    (json["seconds"], json["resumed"]) = (seconds.into(), is_resumed.into());
    Ok(with_jobs(Answer { text, json }, &workers))
}

fn stored_bytes(manifest: &Manifest) -> u64 {
    manifest.files().map(|file| file.stored_bytes).sum()
}

fn in_json(manifest: &Manifest) -> Value {
    let gaps = manifest.gaps.iter().map(|gap| json!({ "keys": keys_of(gap, manifest), "after_ts": gap.after, "before_ts": gap.before }));
    json!({
        "number": manifest.number,
        "cluster_id": manifest.cluster_id,
        "ts": manifest.ts,
        "time": time_of(manifest.ts),
        "earliest_ts": manifest.earliest(),
        "gaps": gaps.collect::<Value>(),
        "repaired_files": manifest.corrupted,
        "transactional_pairs": manifest.pairs(false),
        "raw_pairs": manifest.pairs(true),
        "etcd_keys": manifest.etcd_keys(),
        "files": manifest.files().count(),
        "stored_bytes": stored_bytes(manifest),
    })
}

fn restorable(manifest: &Manifest) -> String {
    let Some(since) = manifest.since.map(time_of) else { return "that moment only".to_string() };
    let gap =
        |gap: &Gap| format!("but not {} until {}", keys_of(gap, manifest), time_of(gap.before));
    some_of([format!("any moment since {since}")].into_iter().chain(manifest.gaps.iter().map(gap)))
}

fn described(manifest: &Manifest) -> Answer {
    let keyspaces = Vec::from_iter(manifest.cluster.keyspaces.keys().map(String::as_str));
    let (transactional, raw) = (manifest.pairs(false), manifest.pairs(true));
    let quotas = manifest.cluster.online_settings.quotas.iter();
    let tenants = || manifest.etcd_tenants.iter();
    let rows = [
        ("backup", format!("{} of cluster {}", manifest.number, manifest.cluster_id)),
        ("taken", format!("{}, timestamp {}", time_of(manifest.ts), manifest.ts)),
        ("restores", restorable(manifest)),
        ("keys", format!("{transactional} transactional, {raw} raw")),
        ("keyspaces", keyspaces.join(", ")),
        ("etcd", some_of(tenants().map(|it| format!("{} with {} keys", it.name, it.keys)))),
        (
            "NOT READ",
            some_of(manifest.unread_tenants.keys().map(|name| format!("the etcd tenant {name}"))),
        ),
        ("quotas", some_of(quotas.map(|(name, bytes)| format!("{name} {}", size(*bytes))))),
        ("files", format!("{}, {}", manifest.files().count(), size(stored_bytes(manifest)))),
    ];
    let rows = rows.into_iter().filter(|(_, is)| !is.is_empty());
    let mut json = in_json(manifest);
    json["etcd_tenants"] = tenants()
        .map(|it| json!({ "name": it.name, "revision": it.revision, "keys": it.keys }))
        .collect();
    json["keyspace_ids"] = json!(manifest.cluster.keyspaces);
    json["online_settings"] = json!(manifest.cluster.online_settings);
    (json["keyspaces"], json["settings"]) = (keyspaces.into(), manifest.cluster.settings.clone());
    Answer { text: table(&Vec::from_iter(rows.map(|(what, is)| vec![what.to_string(), is]))), json }
}

async fn list(repository: &Repository) -> Result<Answer> {
    let (mut rows, mut all) = (Vec::new(), Vec::new());
    let (numbers, mut corrupted) = (repository.numbers().await?, BTreeSet::new());
    let listing = repository.data_files().await?;
    // The newest first: a backup names the corruption that it has found in earlier ones.
    for number in numbers.into_iter().rev() {
        let manifest = match repository.manifest(number).await {
            Err(error @ skerry_backup::Error::Corrupted { .. }) => {
                rows.push(titled(&[&number.to_string(), "CORRUPTED"]));
                all.push(json!({ "number": number, "error": error.to_string() }));
                continue;
            }
            other => other?,
        };
        let Some(manifest) = manifest else { continue };
        corrupted.extend(manifest.corrupted.iter().cloned());
        for file in manifest.files() {
            if !corrupted.contains(&file.name) && !repository.has(file, &listing).await? {
                corrupted.insert(file.name.clone());
            }
        }
        let lost = manifest.files().filter(|file| corrupted.contains(&file.name)).count();
        let error =
            (lost > 0).then(|| format!("CORRUPTED: {lost} of its files are missing or corrupt"));
        let mut json = in_json(&manifest);
        json["error"] = json!(error);
        rows.push(vec![
            number.to_string(),
            time_of(manifest.ts),
            (manifest.pairs(false) + manifest.pairs(true) + manifest.etcd_keys()).to_string(),
            size(stored_bytes(&manifest)),
            error.unwrap_or_else(|| restorable(&manifest)),
        ]);
        all.push(json);
    }
    rows.push(titled(&["backup", "taken", "keys", "size", "restores"]));
    rows.reverse();
    all.reverse();

    let whole = all.iter().filter(|backup| backup["error"].is_null());
    let timestamps: Vec<u64> = whole.filter_map(|backup| backup["ts"].as_u64()).collect();
    let mut text = table(&rows);
    for [first, last] in repository.log_periods(&timestamps).await? {
        text +=
            &format!("The log restores any moment from {} to {}.\n", time_of(first), time_of(last));
        all.push(json!({ "log": true, "earliest_ts": first, "ts": last }));
    }
    if let Ok(Some(promotion)) = repository.promotion().await {
        text += &format!(
            "The location is closed: its standby, cluster {}, was promoted.\n",
            promotion.new_cluster_id
        );
    }
    Ok(Answer { text, json: all.into() })
}

async fn check(repository: &Repository, number: Option<u64>, is_json: bool) -> Result<Answer> {
    let verified =
        with_gauge(is_json, async |meter| verify(repository, number, &meter).await).await?;
    if !verified.corrupted.is_empty() {
        let corrupted = Vec::from_iter(verified.corrupted.iter().map(ToString::to_string));
        return Err(Error(corrupted.join("; ")));
    }
    let (backups, files, bytes) = (verified.backups, verified.files, verified.stored_bytes);
    let segments = verified.segments;
    let log = if segments > 0 {
        format!(", nor in {segments} segments of the log")
    } else {
        String::new()
    };
    Ok(Answer {
        text: format!(
            "nothing is corrupted in {backups} backups with {files} files of {}{log}\n",
            size(bytes)
        ),
        json: json!({ "backups": backups, "files": files, "stored_bytes": bytes, "segments": segments }),
    })
}

fn schedule_of(
    interval: Duration,
    place: Place,
    rate: &Rate,
    keep: Option<Duration>,
    has_log: bool,
) -> Result<Schedule> {
    if interval.as_secs() == 0 {
        return Err(Error("the interval must be at least a second".to_string()));
    }
    let Place { url, key_file } = place.absolute()?;
    let (interval_seconds, keep_seconds) = (interval.as_secs(), keep.map(|keep| keep.as_secs()));
    Ok(Schedule {
        url,
        key_file,
        interval_seconds,
        keep_seconds,
        bytes_per_second: rate.bytes_per_second(),
        set_ms: 0,
        has_log,
    })
}
