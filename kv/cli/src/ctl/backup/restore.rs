//! `skerry ctl backup restore`: finds the moment, the keyspaces and their targets, and makes every check before the
//! first pair is written.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::json;
use skerry_backup::jobs::Workers;
use skerry_backup::manifest::{About, Gap, KeyspaceSettings, is_raw};
use skerry_backup::moment::backup_for;
use skerry_backup::range::{Keys, Keyspace, describe};
use skerry_backup::restore::{Checked, Contents, PREFIX_BYTES, Restore};
use skerry_backup::target::{Checkpoint, Target};
use skerry_backup::{Manifest, Meter, Moment, Repository};
use skerry_base::time::{Clock, SystemClock};
use skerry_client::Client;
use skerry_proto::backuppb::Space;
use skerry_proto::types::{StoreId, Ts};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{KeyspaceConfig, NewKeyspace, NewState, ResetTs};

use super::etcd::{EtcdRestore, EtcdSelection};
use super::place::{Place, keys_of, some_of, with_jobs};
use crate::backup::{Connected, time_of, ts_before};
use crate::ctl::answer::Answer;
use crate::ctl::checkpoint::Run;
use crate::ctl::gauge::with_gauge;
use crate::ctl::selection::{Destination, Selection};
use crate::error::{Error, Result};
use crate::security::dialer;

/// The most that a log entry adds to a pair: its header, and the fields of a lock.
const ENTRY_OVERHEAD_BYTES: usize = 320;

/// A scheduler's timestamps lead its clock by up to a window, which is 3 seconds by default.
const LEAD_MS_MAX: u64 = 5_000;

/// The states that a keyspace goes through.
const STATES: [&str; 4] = ["ENABLED", "DISABLED", "ARCHIVED", "TOMBSTONE"];

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    place: Place,
    /// The moment: a time in UTC such as 2026-12-25T22:30:00Z, or a timestamp; default: the newest backup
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
}

/// What a restore has done.
#[derive(Default)]
struct Restored {
    pairs: u64,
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
    if arguments.etcd.etcd_tenant.is_some() {
        return restore_etcd_tenant(&cluster, &repository, &arguments, is_json).await;
    }
    let run =
        Run::find(&cluster, repository.location(), &arguments.selection, &arguments.destination)
            .await?;
    let (manifest, ts) =
        choose(&repository, &arguments, run.resumed.and_then(|it| it.moment)).await?;
    let (moment, began) = (Moment::new(&repository, &manifest, ts)?, SystemClock.monotonic());
    let workers = cluster.workers(&repository).await?;
    let written = with_gauge(is_json, async |meter| {
        let meter =
            meter.limited(cluster.client.transport(), arguments.selection.bytes_per_second());
        restore(&run, &workers, &moment, &arguments, &meter).await
    });
    let Restored { pairs, left_out, notes } = written.await?;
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
    text.extend(left_out.iter().map(|keys| format!("LEFT OUT: {keys}\n")));
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    let json = json!({
        "pairs": pairs, "ts": ts, "backup": manifest.number, "raw_backup": raw_backup, "seconds": seconds,
        "left_out": left_out, "notes": notes,
    });
    Ok(with_jobs(Answer { text, json }, &workers))
}

async fn restore_etcd_tenant(
    cluster: &Connected,
    repository: &Repository,
    arguments: &Arguments,
    is_json: bool,
) -> Result<Answer> {
    let (manifest, ts) = choose(repository, arguments, None).await?;
    let (moment, mut notes) = (Moment::new(repository, &manifest, ts)?, Vec::new());
    let written = with_gauge(is_json, async |meter| {
        let meter =
            meter.limited(cluster.client.transport(), arguments.selection.bytes_per_second());
        let etcd = check_etcd(cluster, &moment, arguments, &mut Vec::new(), &meter).await?;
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
    arguments: &Arguments,
    left_out: &mut Vec<String>,
    meter: &Meter<'_>,
) -> Result<EtcdRestore> {
    let Arguments { selection, destination, .. } = arguments;
    let keyspace = selection.keyspace.as_ref().or(destination.into_keyspace.as_ref());
    if keyspace.is_some() || selection.keys_into(destination) != Keys::default() {
        return Ok(EtcdRestore::default());
    }
    let mut etcd = EtcdRestore::select(moment, &arguments.etcd).await?;
    left_out.extend(etcd.check_names(cluster, destination).await?);
    left_out.extend(skipped(etcd.check_files(moment.repository, meter).await?, arguments)?);
    Ok(etcd)
}

/// Returns the backup and the timestamp to restore. A restore that resumes keeps to those that it began with.
async fn choose(
    repository: &Repository,
    arguments: &Arguments,
    resumed: Option<(u64, u64)>,
) -> Result<(Manifest, u64)> {
    let (manifest, ts) = match (arguments.at, arguments.backup, resumed) {
        (Some(at), ..) => find(repository, at).await?,
        (None, None, Some((number, ts))) => (repository.find(Some(number)).await?, ts),
        (None, number, _) => {
            let manifest = repository.find(number).await?;
            let ts = manifest.ts;
            (manifest, ts)
        }
    };
    match resumed.filter(|began| *began != (manifest.number, ts)) {
        Some((number, ts)) => Err(Error(format!(
            "the interrupted restore is of backup {number} at timestamp {ts}; --resume cannot change that"
        ))),
        None => Ok((manifest, ts)),
    }
}

async fn restore(
    run: &Run<'_>,
    workers: &Workers,
    moment: &Moment<'_>,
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
    let from = run.checkpoint();
    let contents =
        check_backup(&mut restore, from, workers, moment, arguments, &mut restored.left_out, meter)
            .await?;
    let etcd = check_etcd(cluster, moment, arguments, &mut restored.left_out, meter).await?;

    let existing = cluster.keyspaces().await?;
    for (keyspace, (_, name)) in &names {
        let Some(contents) = contents.get(keyspace) else { continue };
        check_fit(cluster, contents).await?;
        if !destination.overwrite
            && !destination.resume
            && name.is_none_or(|name| existing.keyspaces.contains_key(name))
        {
            let target =
                Target::new(&cluster.writing_to(*name).await?, &keys, cluster.wall_clock());
            for space in &contents.spaces {
                target.check_empty(is_raw(*space)).await?;
            }
        }
    }

    // Up to here, nothing has changed.
    let is_successor = is_whole && cluster.id != manifest.cluster_id;
    if is_successor {
        succeed(cluster, manifest).await?;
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
    run.begin(Some((manifest.number, moment.ts)), destination).await?;
    // First, before a client's request creates an empty `default`.
    restored.pairs = etcd.run(cluster, moment.repository, &mut restored.notes, meter).await?;
    let written = restore.run(&targets, run, from, workers, meter).await;
    restored.pairs += written
        .map_err(|error| run.interrupted(&error, &format!("--overwrite --at {}", moment.ts)))?;
    run.end().await?;
    Ok(restored)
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

/// Checks that the backup has all the selected keys, or lists in `left_out` those that may be skipped.
async fn check_backup(
    restore: &mut Restore<'_>,
    from: Checkpoint,
    workers: &Workers,
    moment: &Moment<'_>,
    arguments: &Arguments,
    left_out: &mut Vec<String>,
    meter: &Meter<'_>,
) -> Result<BTreeMap<Keyspace, Contents>> {
    let about = &moment.manifest.cluster;
    let deleted = |gap: &Gap| {
        format!(
            "{}, which a range deletion may have removed by {}",
            keys_of(gap, moment.manifest),
            time_of(gap.before)
        )
    };
    left_out.extend(restore.gaps_at(moment.ts).map(deleted));
    if !left_out.is_empty() && !arguments.skip_deleted {
        let [earlier, later] = restore.nearest().map(|ts| format!("--at {ts} ({})", time_of(ts)));
        return Err(Error(format!(
            "at that moment no backup has {}. The nearest moments are {earlier} and {later}; or add --skip-deleted",
            some_of(left_out.drain(..))
        )));
    }
    let Checked { contents, corrupted } = restore.check(from, workers, meter).await?;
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
    left_out.extend(skipped(corrupted, arguments)?);
    Ok(contents)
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

/// Checks that every store would take these keys.
async fn check_fit(cluster: &Connected, contents: &Contents) -> Result<()> {
    let has_keyspaces = cluster.client.keyspace().is_some();
    if has_keyspaces
        && [Space::RawLock, Space::RawWrite].iter().any(|it| contents.spaces.contains(it))
    {
        let reason = "the backup has raw keys in the column families lock or write, which only API version 1 has";
        return Err(Error(reason.to_string()));
    }
    let key_bytes = contents.key_bytes_max + if has_keyspaces { PREFIX_BYTES } else { 0 };
    for store in cluster.scheduler.stores().await? {
        let stats = cluster
            .scheduler
            .store_and_stats(StoreId::new(store.id))
            .await?
            .stats
            .unwrap_or_default();
        let limits = [
            ("key", key_bytes, stats.key_size_max),
            // A transaction writes the key for the value and for the lock, which also names a primary key.
            (
                "entry",
                contents.pair_bytes_max + 3 * key_bytes + ENTRY_OVERHEAD_BYTES,
                stats.entry_size_max,
            ),
        ];
        // A limit of 0 has not been reported.
        if let Some((name, bytes, limit)) =
            limits.into_iter().find(|(_, bytes, limit)| (1..*bytes as u64).contains(limit))
        {
            return Err(Error(format!(
                "the backup needs a storage.{name}-size-max of {bytes} bytes or more, and store {} has {limit}",
                store.id
            )));
        }
    }
    Ok(())
}

/// Creates a keyspace as it was. One that is `found` may be in use, so it keeps its state, and gets the old
/// configuration only in a successor. Returns a note if it then differs.
async fn restore_keyspace(
    cluster: &Connected,
    name: &str,
    wanted: KeyspaceSettings,
    found: Option<&KeyspaceSettings>,
    is_successor: bool,
) -> Result<Option<String>> {
    let (http, KeyspaceSettings { state, config }) = (&cluster.http, wanted);
    let Some(found) = found else {
        let new = NewKeyspace { name: name.into(), config: Some(config) };
        http.change_keyspace("POST", paths::KEYSPACES, &new).await?;
        for state in &STATES[..=STATES.iter().position(|it| *it == state).unwrap_or(0)] {
            let body = NewState { state: state.to_string() };
            http.change_keyspace("PUT", &paths::with(paths::KEYSPACE_STATE, name), &body).await?;
        }
        return Ok(None);
    };
    if is_successor {
        let config = config.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let path = paths::with(paths::KEYSPACE_CONFIG, name);
        http.change_keyspace("PATCH", &path, &KeyspaceConfig { config }).await?;
    }
    Ok((found.state != state)
        .then(|| format!("Keyspace {name} stays {}, and not {state}.", found.state)))
}

/// Returns the backup that holds a moment, and the moment's timestamp.
async fn find(repository: &Repository, at: At) -> Result<(Manifest, u64)> {
    let (At::Timestamp(ts) | At::Time(ts)) = at;
    let Some(manifest) = backup_for(repository, ts).await? else {
        let newest = time_of(repository.find(None).await?.ts);
        return Err(Error(format!("{} is after the newest backup, of {newest}", time_of(ts))));
    };
    if let At::Time(_) = at {
        // A backup that was made under the wrong clock does not know of it, but later ones do.
        let newest = repository.newest_whole(u64::MAX).await?.unwrap_or_default();
        let [wanted_ms, taken_ms] = [ts, manifest.ts].map(|ts| Ts::from(ts).physical_ms());
        let mut leads = [&manifest, &newest].into_iter().filter_map(|it| it.cluster.timestamp_lead);
        if leads.any(|[start, end]| start <= taken_ms && wanted_ms <= end) {
            return Err(Error(format!(
                "around {} the cluster's timestamps were ahead of its clock, so a time names no moment; give a \
                 timestamp, or --backup",
                time_of(ts)
            )));
        }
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

/// Makes a cluster the successor of the one that was backed up: its timestamps go on above all that clients of the old
/// one can have seen, even after the backup.
async fn succeed(cluster: &Connected, manifest: &Manifest) -> Result<()> {
    let old_clock_ms =
        (cluster.clock.wall_ms() + LEAD_MS_MAX).saturating_add(manifest.cluster.clock_lead_ms);
    if old_clock_ms > Ts::PHYSICAL_MS_MAX {
        return Err(Error(
            "the clock of this cluster or of the backup is beyond all timestamps".into(),
        ));
    }
    let floor = Ts::compose(old_clock_ms, 0).get().max(manifest.ts);
    let body = ResetTs { tso: floor.to_string(), force_use_larger: true };
    cluster.http.post(paths::RESET_TS, &body).await.map(drop)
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
