//! The log's part in `ctl backup restore`, `list` and `status`: which moments it has, and what it would write.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skerry_backup::log::{Erased, Head, MEMORY_BYTES, Replay, Write};
use skerry_backup::moment::backup_for;
use skerry_backup::range::{Keys, Keyspace, split_key};
use skerry_backup::restore::{Contents, Targets, apply};
use skerry_backup::{Manifest, Meter, Repository};
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_scheduler::api::calendar;
use skerry_scheduler::health::backup_log::LogStatus;

use crate::backup::time_of;
use crate::error::{Error, Result};

/// Returns a backup and the way from it to `at`, or to the newest moment, if the log has one.
pub(super) async fn find(
    repository: &Repository,
    at: Option<u64>,
) -> skerry_backup::Result<Option<(Manifest, Replay)>> {
    let backup = match at {
        Some(at) => backup_before(repository, at).await?,
        None => repository.newest().await?,
    };
    let Some(backup) = backup else { return Ok(None) };
    // Its tenants were read last, and may have the mistake that is to be undone.
    if at.is_some_and(|at| at < backup.progress_ts)
        && !backup.etcd_tenants.is_empty()
        && let Some(earlier) = repository.newest_whole(backup.number - 1).await?
        && let Ok(Some(replay)) = Replay::find(repository, earlier.ts, at).await
    {
        return Ok(Some((earlier, replay)));
    }
    Ok(Replay::find(repository, backup.ts, at).await?.map(|replay| (backup, replay)))
}

/// Like [`find`], for a revision of the tenant that had this name at `at`. The replay may end short of it.
pub(super) async fn find_revision(
    repository: &Repository,
    name: &str,
    revision: i64,
    at: u64,
) -> Result<(Manifest, Replay)> {
    let missing = || Error(format!("the log has no revision {revision} of an etcd tenant {name}"));
    let [end, _] = repository.search_log(|head| head.closed_ts > at).await?;
    let end = end.ok_or_else(missing)?;
    let (id, _) = end.tenants.iter().find(|(_, it)| it.name == name).ok_or_else(missing)?;
    let has_it = |head: &Head| {
        head.number >= end.number || head.tenants.get(id).is_some_and(|it| it.revision >= revision)
    };
    let head = repository.search_log(has_it).await?[1].take().ok_or_else(missing)?;
    let later = backup_for(repository, head.closed_ts).await?;
    let mut number = later.map_or(u64::MAX, |it| it.number);
    while let Some(backup) = repository.newest_whole(number).await? {
        let tenant = backup.etcd_tenants.iter().find(|it| it.id == *id);
        if tenant.map_or(backup.ts < head.closed_ts, |it| it.revision <= revision)
            && let Some(replay) = Replay::find(repository, backup.ts, None).await?
        {
            return Ok((backup, Replay { etcd_last: replay.last.min(head.number), ..replay }));
        }
        number = backup.number - 1;
    }
    Err(missing())
}

async fn backup_before(
    repository: &Repository,
    ts: u64,
) -> skerry_backup::Result<Option<Manifest>> {
    let later = backup_for(repository, ts).await?;
    repository.newest_whole(later.map_or(u64::MAX, |it| it.number - 1)).await
}

/// Adds to an error of the log how to do without it.
pub(super) fn advised(error: skerry_backup::Error) -> Error {
    match &error {
        skerry_backup::Error::Corrupted { file, .. } if file.contains("/log/") => Error(format!(
            "{error}. Nothing was written; choose an earlier moment with --at, or add --skip-log"
        )),
        _ => error.into(),
    }
}

/// The selected keys of a replay.
pub(super) struct LogRestore<'a> {
    pub(super) repository: &'a Repository,
    pub(super) replay: Replay,
    pub(super) keyspaces: &'a [Keyspace],
    pub(super) keys: &'a Keys,
}

impl LogRestore<'_> {
    /// Reads all without writing, and adds to `contents`. Returns the ranges that are unknown at the moment.
    pub(super) async fn check(
        &self,
        contents: &mut BTreeMap<Keyspace, Contents>,
        is_whole: bool,
        meter: &Meter<'_>,
    ) -> Result<Vec<Erased>> {
        let LogRestore { repository, replay, keyspaces, keys } = *self;
        let note = async |write| {
            match write {
                Write::Records(space, records) => {
                    for record in &records {
                        let (keyspace, key) = split_key(&record.key, keyspaces != [None]);
                        if is_whole || keys.contains(key) && keyspaces.contains(&keyspace) {
                            let bytes = key.len() + keys.new_prefix.len() - keys.old_prefix.len();
                            let contents = contents.entry(keyspace).or_default();
                            contents.add(space, bytes, bytes + record.value.len());
                        }
                    }
                }
                // The place must be empty too, or the restore would delete keys that it has not written.
                Write::Erase(space @ (Space::Raw | Space::Transactional), erased) => {
                    for keyspace in self.touched(space, &erased) {
                        contents.entry(keyspace).or_default().add(space, 0, 0);
                    }
                }
                Write::Erase(..) | Write::Tenant(_) => {}
            }
            Ok(())
        };
        meter.begin("checking the log", replay.segments());
        let mut gaps =
            replay.run(repository, MEMORY_BYTES, meter, note).await.map_err(advised)?.gaps;
        gaps.retain(|gap| self.touched(Space::Transactional, gap).next().is_some());
        Ok(gaps)
    }

    /// Returns the number of puts and deletes.
    pub(super) async fn run(
        &self,
        targets: &Targets<'_>,
        contents: &BTreeMap<Keyspace, Contents>,
        meter: &Meter<'_>,
    ) -> skerry_backup::Result<u64> {
        let mut count = 0;
        let has = |space| contents.values().any(|it| it.spaces.contains(&space));
        let write = async |write| {
            // The two rare spaces are reloaded although they are empty, and the cluster may not have them.
            if !matches!(write, Write::Erase(space, _) if !has(space)) {
                count += apply(write, targets, meter).await?;
            }
            Ok(())
        };
        meter.begin("replaying the log", self.replay.segments());
        self.replay.run(self.repository, MEMORY_BYTES, meter, write).await?;
        Ok(count)
    }

    fn touched(&self, space: Space, erased: &Erased) -> impl Iterator<Item = Keyspace> {
        let (range, all) = (KeyBounds::new(&erased.start, &erased.end), self.keyspaces.iter());
        all.copied().filter(move |it| self.keys.within(space, *it, range).is_some())
    }
}

/// Returns a line and an object for each run of the log that has a backup. `backups` are their timestamps, in order.
pub(super) async fn list(repository: &Repository, backups: &[u64]) -> Result<(String, Vec<Value>)> {
    let (mut text, mut runs, mut before) = (String::new(), Vec::new(), u64::MAX);
    while let [Some(last), _] = repository.search_log(|head| head.since >= before).await? {
        before = last.since;
        if let Some(&from) = backups.iter().find(|ts| (last.since..=last.ts).contains(ts)) {
            let [first, newest] = [from, last.ts].map(time_of);
            text.insert_str(0, &format!("The log restores any moment from {first} to {newest}.\n"));
            runs.insert(0, json!({ "log": true, "earliest_ts": from, "ts": last.ts }));
        }
    }
    Ok((text, runs))
}

/// Says how far a log or a standby has come.
pub(super) fn progress(log: &LogStatus, now_ms: u64) -> String {
    let error = log.error.as_ref().map_or(String::new(), |error| format!("; FAILED: {error}"));
    let (segment, lag) = (log.segment, log.lag(now_ms).as_secs());
    match log.ts {
        0 => format!("has no segment yet{error}"),
        _ => {
            format!("up to {}, {lag} s behind, segment {segment}{error}", calendar(log.reached_ms))
        }
    }
}
