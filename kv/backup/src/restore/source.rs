//! Finds the backup that holds a moment, and the part of the log that leads from it to that moment.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{BackupPoint, VerifiedObjects};

use super::request::{RestorePoint, RestoreRequest, TenantSelection};
use super::tracker::RestoreProgress;
use crate::error::{Error, Result};
use crate::inspect::inspect;
use crate::log::{Replay, SegmentHeader, referenced_files};
use crate::manifest::{ClusterMetadata, Manifest};
use crate::moment::first_backup_since;
use crate::repository::Repository;
use crate::text::{format_ts, ts_before};

/// The backup and the part of the log that a restore reads.
pub(super) struct RestoreSource {
    pub(super) manifest: Manifest,
    /// The timestamp at which the backup is read.
    pub(super) backup_ts: u64,
    pub(super) replay: Option<Replay>,
}

impl RestoreSource {
    /// Returns a source that reads a backup at its own timestamp, and not at an earlier one.
    fn at_end_of(manifest: Manifest, replay: Option<Replay>) -> RestoreSource {
        RestoreSource { backup_ts: manifest.ts, manifest, replay }
    }

    /// Returns the timestamp to which transactional keys are restored.
    pub(super) fn ts(&self) -> u64 {
        self.replay.map_or(self.backup_ts, |replay| replay.ts)
    }
}

/// Selects the source for `request`, and checks that its parts are of one history. A resumed restore keeps the source
/// that it began with.
pub(super) async fn select_source(
    repository: &Repository,
    request: &RestoreRequest,
    resumed: Option<RestoreProgress>,
) -> Result<RestoreSource> {
    let mut source = match resumed {
        Some(saved) => select_resumed_source(repository, request, saved).await?,
        None => select_new_source(repository, request).await?,
    };

    // A backup that is selected by its number is self-contained, whatever else is in the location.
    if request.backup.is_none() {
        let result = repository.check_matches_owner(&source.manifest.origin()).await;
        result.map_err(|error| {
            error.with_advice("Nothing was written; choose a backup with --backup")
        })?;
    }

    if let Some(replay) = source.replay {
        let header = repository.segment_header(replay.last).await?;
        header.origin().check_same_history(&source.manifest.origin())?;
        merge_metadata(&mut source.manifest.cluster, header.cluster);
    }
    Ok(source)
}

/// Updates a backup's metadata from a `later` segment, because keyspaces and settings may have changed since.
fn merge_metadata(metadata: &mut ClusterMetadata, later: ClusterMetadata) {
    // A keyspace that was renamed keeps its id.
    metadata.keyspaces.retain(|_, id| !later.keyspaces.values().any(|later_id| later_id == id));
    metadata.keyspaces.extend(later.keyspaces);
    metadata.keyspace_settings.extend(later.keyspace_settings);
    metadata.clock_lead_ms = later.clock_lead_ms;
    metadata.online_settings = later.online_settings;
}

/// Returns the source of an interrupted restore. Fails if its backup is gone, or if the request names another moment.
async fn select_resumed_source(
    repository: &Repository,
    request: &RestoreRequest,
    saved: RestoreProgress,
) -> Result<RestoreSource> {
    let Some(BackupPoint { number, ts: backup_ts }) = saved.moment else {
        return select_new_source(repository, request).await;
    };

    let is_same_backup = |manifest: &Manifest| saved.backup_ts.is_none_or(|ts| ts == manifest.ts);
    let Some(manifest) = repository.manifest(number).await?.filter(is_same_backup) else {
        return Err(Error::Refused(format!(
            "backup {number}, which the interrupted restore began with, is gone. Another would be mixed with the keys \
             that are written already, so restore into a new cluster, keyspace or prefix"
        )));
    };
    let source = RestoreSource { manifest, backup_ts, replay: saved.replay };

    if request.at.is_some() || request.backup.is_some() {
        let requested = select_new_source(repository, request).await?;
        if requested.manifest.number != number || requested.ts() != source.ts() {
            return Err(Error::Refused(format!(
                "the interrupted restore is of backup {number} at timestamp {}; --resume cannot change that",
                source.ts()
            )));
        }
    }
    Ok(source)
}

/// Selects the source of a new restore. The log is preferred, unless the request skips it or names exactly a backup.
async fn select_new_source(
    repository: &Repository,
    request: &RestoreRequest,
) -> Result<RestoreSource> {
    // The log may have a moment that no backup has, so this error can wait.
    let in_backup = match request.at {
        Some(at) => find_in_backups(repository, at).await,
        None => {
            Ok(RestoreSource::at_end_of(repository.require_manifest(request.backup).await?, None))
        }
    };
    let is_at_backup =
        in_backup.as_ref().is_ok_and(|source| source.manifest.ts == source.backup_ts);
    let names_a_backup = request.backup.is_some() || (request.at.is_some() && is_at_backup);

    let at_ts = request.at.map(RestorePoint::ts);
    let in_log = match &request.tenant {
        Some(TenantSelection { name, revision: Some(revision), .. }) => {
            Some(find_revision(repository, name, *revision, at_ts.unwrap_or(u64::MAX)).await?)
        }
        _ if request.skip_log || names_a_backup => None,
        _ => with_log_advice(repository, find_in_log(repository, at_ts).await).await?,
    };
    let Some((manifest, replay)) = in_log else { return in_backup };

    if request.destination.overwrite {
        return Err(Error::refused(
            "the log also deletes keys, so it needs an empty destination; leave out --overwrite, or add --skip-log",
        ));
    }

    if let Some(RestorePoint::Time(ts)) = request.at {
        let header = repository.segment_header(replay.last).await?;
        let newest = repository.last_intact_header().await?.unwrap_or_default();
        check_time(ts, header.closed_ts, [&header.cluster, &newest.cluster])?;
    }
    Ok(RestoreSource::at_end_of(manifest, Some(replay)))
}

/// Returns the backup whose history includes `at`, to be restored without the log.
async fn find_in_backups(repository: &Repository, at: RestorePoint) -> Result<RestoreSource> {
    let ts = at.ts();
    let Some(manifest) = first_backup_since(repository, ts).await? else {
        let newest = format_ts(repository.require_manifest(None).await?.ts);
        let log = match find_in_log(repository, None).await {
            Ok(Some((_, replay))) => format!("; its log ends at {}", format_ts(replay.ts)),
            _ => String::new(),
        };
        return Err(Error::Refused(format!(
            "{} is after the newest backup, of {newest}{log}",
            format_ts(ts)
        )));
    };

    if let RestorePoint::Time(_) = at {
        // A backup that was made while the clock was wrong has no record of that, but later backups do.
        let newest = repository.newest_intact_manifest(u64::MAX).await?.unwrap_or_default();
        check_time(ts, manifest.ts, [&manifest.cluster, &newest.cluster])?;
    }

    // Backups are listed with times in milliseconds. A time copied from that list means the exact timestamp behind it.
    let is_requested_time =
        |ts: &u64| at == RestorePoint::Time(ts_before(Ts::from(*ts).physical_ms(), Duration::ZERO));
    let backup_ts =
        [manifest.ts, manifest.earliest_ts()].into_iter().find(is_requested_time).unwrap_or(ts);
    if backup_ts < manifest.earliest_ts() {
        return Err(Error::Refused(format!(
            "no backup holds {}; the next moment that one does is {}",
            format_ts(backup_ts),
            format_ts(manifest.earliest_ts())
        )));
    }
    Ok(RestoreSource { manifest, backup_ts, replay: None })
}

/// Returns a backup and the replay from it to `at`, or by default to the end of the log, if the log covers that period.
async fn find_in_log(
    repository: &Repository,
    at: Option<u64>,
) -> Result<Option<(Manifest, Replay)>> {
    let backup = match at {
        Some(at) => {
            let later = first_backup_since(repository, at).await?;
            repository
                .newest_intact_manifest(later.map_or(u64::MAX, |later| later.number - 1))
                .await?
        }
        None => repository.newest_manifest().await?,
    };
    let Some(backup) = backup else { return Ok(None) };

    // A backup reads its tenants last, so they may be newer than `at` and contain the mistake that is to be undone. It
    // may also have failed to read some. In both cases, prefer an earlier backup if the log from there is complete.
    let are_tenants_too_new =
        at.is_some_and(|at| at < backup.progress_ts) && !backup.etcd_tenants.is_empty();
    let earlier_number =
        backup.last_with_all_tenants.or(are_tenants_too_new.then(|| backup.number - 1));
    if let Some(number) = earlier_number
        && let Some(earlier) = repository.newest_intact_manifest(number).await?
        && let Ok(Some(replay)) = Replay::from_backup(repository, &earlier, at).await
        && let Some(period) = repository.log_periods(&[earlier.ts]).await?.pop()
        && *period.end() >= replay.ts.max(backup.ts)
        && is_intact(repository, &earlier, replay).await?
    {
        return Ok(Some((earlier, replay)));
    }

    Ok(Replay::from_backup(repository, &backup, at).await?.map(|replay| (backup, replay)))
}

/// Whether the files of `backup` and of `replay` seem intact. The next backup may have been made to repair them.
async fn is_intact(repository: &Repository, backup: &Manifest, replay: Replay) -> Result<bool> {
    let check = async {
        let listing = repository.data_files().await?;
        repository.check_present(backup.files().collect(), &listing).await?;
        for file in repository.changed_files(backup, &listing).await? {
            repository.read_verified(file).await?;
        }

        let mut segments = repository.segments(replay.from.first..=replay.last);
        while let Some((_, entries)) = segments.try_next().await? {
            for file in referenced_files(&entries)? {
                repository.read_verified(&file).await?;
            }
        }
        Ok(())
    };

    match check.await {
        Err(Error::Corrupted { .. }) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns a backup and the replay from it to `revision` of the tenant that was called `name` at the timestamp `at`.
/// The replay may end before that revision.
async fn find_revision(
    repository: &Repository,
    name: &str,
    revision: i64,
    at: u64,
) -> Result<(Manifest, Replay)> {
    let missing =
        || Error::Refused(format!("the log has no revision {revision} of an etcd tenant {name}"));
    let end = repository.search_log(|header| header.closed_ts > at).await?.last_early;
    let end = end.ok_or_else(missing)?;
    let (id, _) = end.tenants.iter().find(|(_, tenant)| tenant.name == name).ok_or_else(missing)?;

    // Users and roles can change until the next revision begins.
    let is_past_revision = |header: &SegmentHeader| {
        header.number >= end.number
            || header.tenants.get(id).is_some_and(|tenant| tenant.revision > revision)
    };
    let header = repository.search_log(is_past_revision).await?.first_late.ok_or_else(missing)?;

    // Search backwards for the newest backup that has not yet passed the revision.
    let later = first_backup_since(repository, header.closed_ts).await?;
    let mut number = later.map_or(u64::MAX, |later| later.number);
    while let Some(backup) = repository.newest_intact_manifest(number).await? {
        let tenant = backup.etcd_tenants.iter().find(|tenant| tenant.id == *id);
        if tenant.map_or(backup.ts < header.closed_ts, |tenant| tenant.revision <= revision)
            && !backup.unread_tenants.contains(name)
            && let Some(replay) = Replay::from_backup(repository, &backup, None).await?
        {
            return Ok((backup, Replay { etcd_last: replay.last.min(header.number), ..replay }));
        }
        number = backup.number - 1;
    }
    Err(missing())
}

/// Fails if the cluster's timestamps were ahead of its clock between the requested time `ts` and `source_ts`, when the
/// backup or segment was written. A wall-clock time cannot be converted to a timestamp then.
fn check_time(ts: u64, source_ts: u64, records: [&ClusterMetadata; 2]) -> Result<()> {
    let requested_ms = Ts::from(ts).physical_ms();
    let source_ms = Ts::from(source_ts).physical_ms();
    let mut leads = records.into_iter().filter_map(|metadata| metadata.timestamp_lead);
    if leads.any(|[start, end]| start <= source_ms && requested_ms <= end) {
        return Err(Error::Refused(format!(
            "around {} the cluster's timestamps were ahead of its clock, so a time names no moment; give a \
             timestamp, or --backup",
            format_ts(ts)
        )));
    }
    Ok(())
}

/// If `result` reports a damaged log, adds advice on what can still be restored.
pub(super) async fn with_log_advice<T>(repository: &Repository, result: Result<T>) -> Result<T> {
    let error = match result {
        Err(error) if error.is_damage() => error,
        other => return other,
    };

    let mut advice =
        "Nothing was written; choose another moment with --at, or add --skip-log".to_string();
    if let Ok(inspection) = inspect(repository, &VerifiedObjects::default()).await
        && let Some(point) = inspection.recovery_point
    {
        advice += &format!(
            ". The newest that can be restored is --at {} ({})",
            point.ts,
            format_ts(point.ts)
        );
    }
    Err(error.with_advice(advice))
}
