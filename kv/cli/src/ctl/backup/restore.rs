//! `skerry ctl backup restore`: finds the moment, the keyspaces and their targets, and makes every check before the
//! first pair is written.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::json;
use skerry_backup::moment::backup_for;
use skerry_backup::restore::{Keyspace, Restore};
use skerry_backup::target::{Keys, Target};
use skerry_backup::{Manifest, Meter, Moment, Repository};
use skerry_proto::types::Ts;
use skerry_raftstore::time::{Clock, SystemClock};

use super::Place;
use crate::backup::{Connected, now_seconds, time_of, ts_before};
use crate::ctl::Answer;
use crate::ctl::gauge::with_gauge;
use crate::ctl::selection::{Destination, Selection};
use crate::error::{Error, Result};
use crate::security::dialer;

/// A scheduler's timestamps lead its clock by up to a window, which is 3 seconds by default.
const LEAD_MS_MAX: u64 = 5_000;

#[derive(Debug, Args)]
pub(in crate::ctl) struct Arguments {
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
    let Arguments { place, at, backup, selection, destination } = arguments;
    let repository = Repository::open(&place.url)?;
    let (manifest, ts) = match at {
        Some(at) => find(&repository, at).await?,
        None => {
            let manifest = repository.find(backup).await?;
            let ts = manifest.ts;
            (manifest, ts)
        }
    };
    let (moment, began) = (Moment::new(&repository, &manifest, ts)?, SystemClock.monotonic());
    let cluster = Connected::to(schedulers, dialer()).await?;
    let written = with_gauge(is_json, async |meter| {
        let meter = meter.limited(cluster.client.carrier(), selection.bytes_per_second());
        restore(&cluster, &moment, &selection, &destination, &meter).await
    });
    let (pairs, seconds) = (written.await?, (SystemClock.monotonic() - began).as_secs_f64());
    let mut text = format!("restored {pairs} pairs as of {} in {seconds:.1} s\n", time_of(ts));
    if manifest.earliest() < ts && ts < manifest.ts && manifest.pairs(true) > 0 {
        text += &format!(
            "Raw pairs have no history, and are as of {}.\n",
            time_of(manifest.earliest())
        );
    }
    Ok(Answer {
        text,
        json: json!({ "pairs": pairs, "ts": ts, "backup": manifest.number, "seconds": seconds }),
    })
}

/// Returns how many pairs it wrote.
async fn restore(
    cluster: &Connected,
    moment: &Moment<'_>,
    selection: &Selection,
    destination: &Destination,
    meter: &Meter<'_>,
) -> Result<u64> {
    let (manifest, keys) = (moment.manifest, selection.keys_into(destination));
    let names =
        target_names(manifest, selection, destination, cluster.client.keyspace().is_some())?;
    let is_whole = keys == Keys::default() && selection.keyspace.is_none();
    let keyspaces = Vec::from_iter(names.keys().copied());
    let restore = Restore::prepare(moment, (!is_whole).then_some(&keyspaces), &keys, meter).await?;
    let mut targets = BTreeMap::new();
    for (keyspace, name) in &names {
        let target = Target::new(&cluster.writing_to(name.as_deref()).await?, &keys, now_seconds);
        for are_raw in [false, true] {
            if restore.has(are_raw) && !destination.overwrite {
                target.check_empty(are_raw).await?;
            }
        }
        targets.insert(*keyspace, target);
    }
    if is_whole && cluster.id != manifest.cluster_id {
        succeed(cluster, manifest).await?;
    }
    match restore.run(&targets, meter).await {
        Err(error) => Err(Error(format!(
            "{error}; a part is restored, so run the same command again with --overwrite"
        ))),
        // Stores take any keyspace id that a client makes up.
        Ok((written, skipped @ 1..)) if is_whole => Err(Error(format!(
            "restored {written} pairs, but not {skipped} others: they belong to no keyspace that the old cluster knew"
        ))),
        Ok((written, _)) => Ok(written),
    }
}

/// Returns the backup that holds a moment, and the moment's timestamp.
async fn find(repository: &Repository, at: At) -> Result<(Manifest, u64)> {
    let (At::Timestamp(ts) | At::Time(ts)) = at;
    let Some(manifest) = backup_for(repository, ts).await? else {
        let newest = time_of(repository.find(None).await?.ts);
        return Err(Error(format!("{} is after the newest backup, of {newest}", time_of(ts))));
    };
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

/// Returns the keyspaces to restore, each with the name of the one that it is written to.
fn target_names(
    manifest: &Manifest,
    selection: &Selection,
    destination: &Destination,
    target_has_keyspaces: bool,
) -> Result<BTreeMap<Keyspace, Option<String>>> {
    let mut sources: Vec<(Keyspace, Option<String>)> = match manifest.has_keyspaces() {
        true => manifest
            .cluster
            .keyspaces
            .iter()
            .map(|(name, id)| ((*id).try_into().ok(), Some(name.clone())))
            .collect(),
        false => vec![(None, None)],
    };
    if let Some(wanted) = &selection.keyspace {
        sources.retain(|(_, name)| name.as_ref() == Some(wanted));
        if sources.is_empty() {
            return Err(Error(format!("backup {} has no keyspace {wanted}", manifest.number)));
        }
    }
    if sources.len() > 1 && (destination.into_keyspace.is_some() || !target_has_keyspaces) {
        return Err(Error("the backup has several keyspaces, and there is one place for them; choose one with --keyspace".to_string()));
    }
    let renamed = |name: Option<String>| {
        destination.into_keyspace.clone().or(name.filter(|_| target_has_keyspaces))
    };
    Ok(sources.into_iter().map(|(keyspace, name)| (keyspace, renamed(name))).collect())
}

/// Makes a cluster the successor of the one that was backed up: its timestamps go on above all that clients of the old
/// one can have seen, even after the backup.
async fn succeed(cluster: &Connected, manifest: &Manifest) -> Result<()> {
    let old_clock_ms = SystemClock.wall_ms() + manifest.cluster.clock_lead_ms + LEAD_MS_MAX;
    let floor = Ts::compose(old_clock_ms, 0).get().max(manifest.ts);
    let body = json!({ "tso": floor.to_string(), "force-use-larger": true });
    cluster.http.post("/admin/reset-ts", &body).await.map(drop)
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
