//! `skerry ctl backup restore`: finds the moment, the keyspaces and their targets, and makes every check before the
//! first pair is written.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::json;
use skerry_backup::jobs::Workers;
use skerry_backup::log::{Erased, Replay};
use skerry_backup::manifest::{About, Gap, KeyspaceSettings, is_raw};
use skerry_backup::moment::backup_for;
use skerry_backup::range::{Keys, Keyspace, describe};
use skerry_backup::restore::{Checked, Contents, Restore};
use skerry_backup::target::Target;
use skerry_backup::{Manifest, Meter, Moment, Repository};
use skerry_base::time::{Clock, SystemClock};
use skerry_client::Client;
use skerry_proto::types::Ts;

use super::etcd::{EtcdRestore, EtcdSelection};
use super::log::{self, LogRestore};
use super::place::{Place, keys_of, some_of, with_jobs};
use super::prepare::{STATES, check_fit, restore_keyspace, succeed};
use super::standby;
use crate::backup::{Connected, time_of, ts_before};
use crate::ctl::answer::Answer;
use crate::ctl::checkpoint::{Run, Saved};
use crate::ctl::gauge::with_gauge;
use crate::ctl::selection::{Destination, Selection};
use crate::error::{Error, Result};
use crate::security::dialer;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    place: Place,
    /// The moment: a time in UTC such as 2026-12-25T22:30:00Z, or a timestamp; default: the newest
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with = "backup")]
    at: Option<At>,
    /// The number of a backup
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    etcd: EtcdSelection,
    /// Leave out the keys of missing and corrupt files, and list their ranges
    #[arg(long, aliases = ["skip-corrupt", "skip-damaged"])]
    skip_corrupted: bool,
    /// Leave out the keys that a range deletion has made unknown at that moment, and list their ranges
    #[arg(long)]
    skip_deleted: bool,
    /// Use only the backups, and not the log of a continuous backup
    #[arg(long)]
    skip_log: bool,
    /// Make this cluster a standby: apply the log as it grows, and refuse other clients until `backup promote`
    #[arg(long, conflicts_with_all = ["at", "backup", "keyspace", "prefix", "start", "end", "into_keyspace", "into_prefix", "overwrite", "etcd_tenant", "skip_corrupted", "skip_deleted", "skip_log"])]
    follow: bool,
}

/// What a restore has done.
#[derive(Default)]
struct Restored {
    pairs: u64,
    /// The puts and deletes from the log.
    changes: u64,
    left_out: Vec<String>,
    notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    Timestamp(u64),
    /// The first timestamp of a millisecond.
    Time(u64),
}

fn parse_moment(text: &str) -> std::result::Result<At, String> {
    if let Ok(ts) = text.parse() {
        return Ok(At::Timestamp(ts));
    }
    let time = humantime::parse_rfc3339_weak(text).map_err(|error| error.to_string())?;
    let wall_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    // Later times do not fit into a timestamp, and no backup has them.
    let wall_ms = u64::try_from(wall_ms).unwrap_or(u64::MAX).min(Ts::MAX.physical_ms());
    Ok(At::Time(ts_before(wall_ms, Duration::ZERO)))
}

pub(super) async fn run(
    arguments: Arguments,
    schedulers: &[String],
    is_json: bool,
) -> Result<Answer> {
    let repository = arguments.place.open()?;
    let cluster = Connected::to(schedulers, dialer()).await?;
    if arguments.follow {
        let (restart, rate) =
            (arguments.destination.restart, arguments.selection.bytes_per_second());
        return standby::follow(cluster, &arguments.place, restart, rate, is_json).await;
    }
    standby::refuse_if_standby(&cluster).await?;
    if arguments.etcd.etcd_tenant.is_some() {
        return restore_etcd_tenant(&cluster, &repository, &arguments, is_json).await;
    }
    let run =
        Run::find(&cluster, repository.location(), &arguments.selection, &arguments.destination)
            .await?;
    let (mut manifest, ts, replay) = choose(&repository, &arguments, run.resumed).await?;
    if let Some(replay) = replay {
        // Keyspaces may be younger than the backup.
        let (about, later) =
            (&mut manifest.cluster, repository.log_head(replay.last).await?.cluster);
        about.keyspaces.extend(later.keyspaces);
        about.keyspace_settings.extend(later.keyspace_settings);
        about.clock_lead_ms = later.clock_lead_ms;
    }
    let (moment, began) = (Moment::new(&repository, &manifest, ts)?, SystemClock.monotonic());
    let workers = cluster.workers(&repository).await?;
    let written = with_gauge(is_json, async |meter| {
        let meter =
            meter.limited(cluster.client.transport(), arguments.selection.bytes_per_second());
        restore(&run, &workers, &moment, replay, &arguments, &meter).await
    });
    let Restored { pairs, changes, left_out, notes } = written.await?;
    let seconds = (SystemClock.monotonic() - began).as_secs_f64();
    let mut text = format!("restored {pairs} keys as of {} in {seconds:.1} s\n", time_of(ts));
    let raw_backup = manifest.number - u64::from(ts < manifest.ts);
    let mut pieces = manifest.pieces.iter().chain(&manifest.retired);
    if manifest.earliest() < ts
        && ts < manifest.ts
        && pieces.any(|it| is_raw(it.space) && it.pairs > 0)
    {
        let time = time_of(manifest.earliest());
        text += &format!("Raw keys have no history, and are as of {time}, backup {raw_backup}.\n");
    }
    if let Some(Replay { ts, raw_last, .. }) = replay {
        let raw_ts = match raw_last {
            0 => manifest.ts,
            number => repository.log_head(number).await?.raw_ts,
        };
        let [time, raw_time] = [ts, raw_ts].map(time_of);
        text += &format!(
            "{changes} changes from the log bring them to {time}, and raw keys to {raw_time}.\n"
        );
    }
    let ts = replay.map_or(ts, |it| it.ts);
    text.extend(left_out.iter().map(|keys| format!("LEFT OUT: {keys}\n")));
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    let json = json!({
        "pairs": pairs, "ts": ts, "backup": manifest.number, "raw_backup": raw_backup, "seconds": seconds,
        "changes": changes, "left_out": left_out, "notes": notes,
    });
    Ok(with_jobs(Answer { text, json }, &workers))
}

async fn restore_etcd_tenant(
    cluster: &Connected,
    repository: &Repository,
    arguments: &Arguments,
    is_json: bool,
) -> Result<Answer> {
    let (manifest, ts, replay) = choose(repository, arguments, None).await?;
    let (moment, mut notes) = (Moment::new(repository, &manifest, ts)?, Vec::new());
    let written = with_gauge(is_json, async |meter| {
        let meter =
            meter.limited(cluster.client.transport(), arguments.selection.bytes_per_second());
        let etcd = check_etcd(cluster, &moment, replay, arguments, &mut Vec::new(), &meter).await?;
        etcd.run(cluster, repository, &mut notes, &meter).await
    });
    let pairs = written.await?;
    let text = format!("restored {pairs} keys\n{}\n", notes.concat());
    Ok(Answer { text, json: json!({ "pairs": pairs, "notes": notes }) })
}

/// Returns the etcd tenants that are selected and can be restored.
async fn check_etcd(
    cluster: &Connected,
    moment: &Moment<'_>,
    replay: Option<Replay>,
    arguments: &Arguments,
    left_out: &mut Vec<String>,
    meter: &Meter<'_>,
) -> Result<EtcdRestore> {
    let Arguments { selection, destination, .. } = arguments;
    let keyspace = selection.keyspace.as_ref().or(destination.into_keyspace.as_ref());
    if keyspace.is_some() || selection.keys_into(destination) != Keys::default() {
        return Ok(EtcdRestore::default());
    }
    let mut etcd = EtcdRestore::select(moment, replay, &arguments.etcd).await?;
    left_out.extend(etcd.check_names(cluster, destination).await?);
    left_out.extend(skipped(etcd.check_files(moment.repository, meter).await?, arguments)?);
    Ok(etcd)
}

/// Returns the backup, the timestamp in it, and the part of the log that follows. A restore that resumes keeps to those
/// that it began with.
async fn choose(
    repository: &Repository,
    arguments: &Arguments,
    resumed: Option<Saved>,
) -> Result<(Manifest, u64, Option<Replay>)> {
    let Some(Saved { moment: Some((number, ts)), replay, .. }) = resumed else {
        return choose_anew(repository, arguments).await;
    };
    let began = (number, replay.map_or(ts, |it| it.ts));
    if arguments.at.is_some() || arguments.backup.is_some() {
        let (manifest, ts, replay) = choose_anew(repository, arguments).await?;
        if began != (manifest.number, replay.map_or(ts, |it| it.ts)) {
            return Err(Error(format!(
                "the interrupted restore is of backup {number} at timestamp {}; --resume cannot change that",
                began.1
            )));
        }
    }
    Ok((repository.find(Some(number)).await?, ts, replay))
}

async fn choose_anew(
    repository: &Repository,
    Arguments { at, backup, etcd, destination, skip_log, .. }: &Arguments,
) -> Result<(Manifest, u64, Option<Replay>)> {
    let in_backup = match at {
        Some(at) => find(repository, *at).await,
        None => {
            let manifest = repository.find(*backup).await?;
            let ts = manifest.ts;
            Ok((manifest, ts))
        }
    };
    let is_backup = at.is_some() && in_backup.as_ref().is_ok_and(|(it, ts)| it.ts == *ts);
    let ts = at.map(|(At::Timestamp(ts) | At::Time(ts))| ts);
    let in_log = match etcd.etcd_tenant.as_ref().zip(etcd.revision) {
        Some((name, revision)) => {
            Some(log::find_revision(repository, name, revision, ts.unwrap_or(u64::MAX)).await?)
        }
        None if *skip_log || is_backup || backup.is_some() => None,
        None => log::find(repository, ts).await.map_err(log::advised)?,
    };
    let Some((manifest, replay)) = in_log else { return in_backup.map(|(it, ts)| (it, ts, None)) };
    if destination.overwrite {
        let reason = "the log also deletes keys, so it needs an empty place; leave out --overwrite, or add --skip-log";
        return Err(Error(reason.to_string()));
    }
    if let Some(At::Time(ts)) = at {
        let head = repository.log_head(replay.last).await?;
        let newest = repository.search_log(|_| false).await?[0].take().unwrap_or_default();
        check_time(*ts, head.closed_ts, [&head.cluster, &newest.cluster])?;
    }
    let ts = manifest.ts;
    Ok((manifest, ts, Some(replay)))
}

async fn restore(
    run: &Run<'_>,
    workers: &Workers,
    moment: &Moment<'_>,
    replay: Option<Replay>,
    arguments: &Arguments,
    meter: &Meter<'_>,
) -> Result<Restored> {
    let (Arguments { selection, destination, .. }, cluster) = (arguments, run.cluster);
    let (manifest, keys) = (moment.manifest, selection.keys_into(destination));
    let names =
        target_names(manifest, selection, destination, cluster.client.keyspace().is_some())?;
    let is_whole = keys == Keys::default() && selection.keyspace.is_none();
    let keyspaces = Vec::from_iter(names.keys().copied());
    let mut restore = Restore::new(moment, (!is_whole).then_some(&keyspaces), &keys);
    let mut restored = Restored::default();
    let (from, left_out, repository) =
        (run.checkpoint(), &mut restored.left_out, moment.repository);
    left_out.extend(check_gaps(&restore, moment, arguments)?);
    let mut checked = restore.check(from, workers, meter).await?;
    let log =
        replay.map(|replay| LogRestore { repository, replay, keyspaces: &keyspaces, keys: &keys });
    if let Some(log) = &log {
        let gaps = log.check(&mut checked.contents, is_whole, meter).await?;
        left_out.extend(check_log_gaps(&gaps, manifest, arguments)?);
    }
    left_out.extend(check_corrupted(&checked, &manifest.cluster, arguments)?);
    let etcd = check_etcd(cluster, moment, replay, arguments, left_out, meter).await?;
    let existing = check_places(cluster, &names, &checked.contents, &keys, destination).await?;

    // Up to here, nothing has changed.
    let is_successor = is_whole && cluster.id != manifest.cluster_id;
    if is_successor {
        succeed(cluster, replay.map_or(manifest.ts, |it| it.ts), manifest.cluster.clock_lead_ms)
            .await?;
    }
    let clients = restore_keyspaces(
        cluster,
        manifest,
        arguments,
        names,
        &existing,
        is_successor,
        &mut restored.notes,
    )
    .await?;
    let targets = clients
        .iter()
        .map(|(keyspace, client)| (*keyspace, Target::new(client, &keys, cluster.wall_clock())))
        .collect();
    run.begin(Some((manifest.number, moment.ts)), replay, destination).await?;
    // First, before a client's request creates an empty `default`.
    restored.pairs = etcd.run(cluster, moment.repository, &mut restored.notes, meter).await?;
    let again =
        replay.map_or(format!("--overwrite --at {}", moment.ts), |_| "an empty place".into());
    let interrupted = |error| run.interrupted(&error, &again);
    restored.pairs +=
        restore.run(&targets, run, from, workers, meter).await.map_err(interrupted)?;
    if let Some(log) = log {
        restored.changes =
            log.run(&targets, &checked.contents, meter).await.map_err(interrupted)?;
    }
    run.end().await?;
    Ok(restored)
}

/// Checks that the keys fit, and that their places are empty. Returns the cluster's keyspaces.
async fn check_places(
    cluster: &Connected,
    names: &BTreeMap<Keyspace, Names<'_>>,
    contents: &BTreeMap<Keyspace, Contents>,
    keys: &Keys,
    destination: &Destination,
) -> Result<About> {
    let existing = cluster.keyspaces().await?;
    for (keyspace, (_, name)) in names {
        let Some(contents) = contents.get(keyspace) else { continue };
        check_fit(cluster, contents).await?;
        if !destination.overwrite
            && !destination.resume
            && name.is_none_or(|name| existing.keyspaces.contains_key(name))
        {
            let target = Target::new(&cluster.writing_to(*name).await?, keys, cluster.wall_clock());
            for space in &contents.spaces {
                target.check_empty(is_raw(*space)).await?;
            }
        }
    }
    Ok(existing)
}

/// Returns a client for each keyspace whose keys are to be written.
async fn restore_keyspaces(
    cluster: &Connected,
    manifest: &Manifest,
    Arguments { selection, destination, .. }: &Arguments,
    names: BTreeMap<Keyspace, Names<'_>>,
    existing: &About,
    is_successor: bool,
    notes: &mut Vec<String>,
) -> Result<BTreeMap<Keyspace, Client>> {
    let mut clients = BTreeMap::new();
    for (keyspace, (source, name)) in names {
        let settings = source.and_then(|it| manifest.cluster.keyspace_settings.get(it));
        if let Some((name, settings)) = name.zip(settings) {
            // The user who names an archived keyspace wants its pairs, and could never enable it.
            let is_archived = !STATES[..2].contains(&&*settings.state);
            let is_revived =
                destination.into_keyspace.is_some() || is_archived && selection.keyspace.is_some();
            let state = if is_revived { STATES[0] } else { &settings.state };
            let wanted =
                KeyspaceSettings { state: state.to_string(), config: settings.config.clone() };
            let found = existing.keyspace_settings.get(name);
            notes.extend(restore_keyspace(cluster, name, wanted, found, is_successor).await?);
            if is_archived && !is_revived {
                notes.push(format!(
                    "Keyspace {name} was {state}, so only --keyspace restores its keys."
                ));
                continue;
            }
        }
        clients.insert(keyspace, cluster.writing_to(name).await?);
    }
    Ok(clients)
}

/// Checks that the backup knows all the selected keys at the moment, or returns those that may be skipped.
fn check_gaps(
    restore: &Restore<'_>,
    moment: &Moment<'_>,
    arguments: &Arguments,
) -> Result<Vec<String>> {
    let gaps = restore.gaps_at(moment.ts).cloned().collect();
    skipped_gaps(gaps, restore.nearest(), moment.manifest, arguments)
}

fn check_log_gaps(
    gaps: &[Erased],
    manifest: &Manifest,
    arguments: &Arguments,
) -> Result<Vec<String>> {
    let widen =
        |[earlier, later]: [u64; 2], it: &Erased| [earlier.min(it.known_ts), later.max(it.ts)];
    let nearest = gaps.iter().fold([u64::MAX, 0], widen);
    skipped_gaps(gaps.iter().map(Erased::gap).collect(), nearest, manifest, arguments)
}

fn skipped_gaps(
    gaps: Vec<Gap>,
    nearest: [u64; 2],
    manifest: &Manifest,
    arguments: &Arguments,
) -> Result<Vec<String>> {
    let deleted = gaps.iter().map(|gap| {
        let (keys, time) = (keys_of(gap, manifest), time_of(gap.before));
        format!("{keys}, which a range deletion may have removed by {time}")
    });
    if !gaps.is_empty() && !arguments.skip_deleted {
        let [earlier, later] = nearest.map(|ts| format!("--at {ts} ({})", time_of(ts)));
        return Err(Error(format!(
            "at that moment no backup has {}. The nearest moments are {earlier} and {later}; or add --skip-deleted",
            some_of(deleted)
        )));
    }
    Ok(deleted.collect())
}

/// Checks that all the selected keys can be read and have a keyspace, or returns those that may be skipped.
fn check_corrupted(
    Checked { contents, corrupted }: &Checked<'_>,
    about: &About,
    arguments: &Arguments,
) -> Result<Vec<String>> {
    let mut corrupted = Vec::from_iter(corrupted.iter().map(|(piece, error)| {
        format!("{}, because {error}", describe(piece.space, piece.bounds(), about))
    }));
    // Stores take any keyspace id that a client makes up.
    let unknown = contents
        .keys()
        .flatten()
        .map(|id| id.get())
        .filter(|id| !about.keyspaces.values().any(|it| it == id));
    corrupted.extend(unknown.map(|id| {
        format!("the keys of keyspace id {id}, because the old cluster had no such keyspace")
    }));
    skipped(corrupted, arguments)
}

/// Fails unless what is corrupted may be left out.
fn skipped(corrupted: Vec<String>, arguments: &Arguments) -> Result<Vec<String>> {
    if !corrupted.is_empty() && !arguments.skip_corrupted {
        let corrupted = some_of(corrupted.into_iter());
        return Err(Error(format!(
            "cannot restore {corrupted}. Nothing was written; --skip-corrupted restores the rest"
        )));
    }
    Ok(corrupted)
}

/// Returns the backup that holds a moment, and the moment's timestamp.
async fn find(repository: &Repository, at: At) -> Result<(Manifest, u64)> {
    let (At::Timestamp(ts) | At::Time(ts)) = at;
    let Some(manifest) = backup_for(repository, ts).await? else {
        let newest = time_of(repository.find(None).await?.ts);
        let log = log::find(repository, None).await.ok().flatten();
        let log = log.map_or(String::new(), |it| format!("; its log ends at {}", time_of(it.1.ts)));
        return Err(Error(format!("{} is after the newest backup, of {newest}{log}", time_of(ts))));
    };
    if let At::Time(_) = at {
        // A backup that was made under the wrong clock does not know of it, but later ones do.
        let newest = repository.newest_whole(u64::MAX).await?.unwrap_or_default();
        check_time(ts, manifest.ts, [&manifest.cluster, &newest.cluster])?;
    }
    // Lists show times to the millisecond, and such a time means the moment that is shown.
    let is_shown =
        |it: &u64| at == At::Time(ts_before(Ts::from(*it).physical_ms(), Duration::ZERO));
    let ts = [manifest.ts, manifest.earliest()].into_iter().find(is_shown).unwrap_or(ts);
    if ts < manifest.earliest() {
        let (wanted, next) = (time_of(ts), time_of(manifest.earliest()));
        return Err(Error(format!(
            "no backup holds {wanted}; the next moment that one does is {next}"
        )));
    }
    Ok((manifest, ts))
}

/// Fails if timestamps were ahead of the clock between a time and the backup or segment that has it.
fn check_time(ts: u64, taken_ts: u64, records: [&About; 2]) -> Result<()> {
    let [wanted_ms, taken_ms] = [ts, taken_ts].map(|ts| Ts::from(ts).physical_ms());
    let mut leads = records.into_iter().filter_map(|it| it.timestamp_lead);
    if leads.any(|[start, end]| start <= taken_ms && wanted_ms <= end) {
        return Err(Error(format!(
            "around {} the cluster's timestamps were ahead of its clock, so a time names no moment; give a \
             timestamp, or --backup",
            time_of(ts)
        )));
    }
    Ok(())
}

/// The name of a keyspace in the backup, and of the one that it is written to.
type Names<'a> = (Option<&'a str>, Option<&'a str>);

/// Returns the keyspaces to restore.
fn target_names<'a>(
    manifest: &'a Manifest,
    selection: &Selection,
    destination: &'a Destination,
    target_has_keyspaces: bool,
) -> Result<BTreeMap<Keyspace, Names<'a>>> {
    if let Some(name) = destination.into_keyspace.as_ref().filter(|_| !target_has_keyspaces) {
        return Err(Error(format!("this cluster has API V1, and so no keyspace {name}")));
    }
    let mut sources = manifest.cluster.all_keyspaces();
    if let Some(wanted) = &selection.keyspace {
        sources.retain(|(_, name)| *name == Some(wanted));
        if sources.is_empty() {
            return Err(Error(format!("backup {} has no keyspace {wanted}", manifest.number)));
        }
    }
    if sources.len() > 1 && (destination.into_keyspace.is_some() || !target_has_keyspaces) {
        return Err(Error("the backup has several keyspaces, and there is one place for them; choose one with --keyspace".to_string()));
    }
    let renamed = |name: Option<&'a str>| {
        destination.into_keyspace.as_deref().or(name.filter(|_| target_has_keyspaces))
    };
    Ok(sources.into_iter().map(|(keyspace, name)| (keyspace, (name, renamed(name)))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_time_in_utc_or_a_timestamp() {
        assert_eq!(parse_moment("471396804077813761"), Ok(At::Timestamp(471_396_804_077_813_761)));
        let ts = Ts::compose(1_798_237_800_123, 0).get();
        assert_eq!(time_of(ts), "2026-12-25T22:30:00.123Z");
        for text in ["2026-12-25T22:30:00.123Z", "2026-12-25 22:30:00.123"] {
            assert_eq!(parse_moment(text), Ok(At::Time(ts)));
        }
        assert!(parse_moment("2026-12-25T22:30:00+01:00").is_err(), "it must not be taken for UTC");
    }
}
