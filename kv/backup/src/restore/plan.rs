//! Runs a restore from start to end. Every check is made before anything is written.
//!
//! A *piece* is a key range of a backup, with the files that hold its data. A *gap* is a key range that cannot be
//! restored for some period, because of a range deletion. The [log](crate::log) holds the changes between backups, in
//! numbered files called *segments*.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;
use skerry_scheduler::state::backup::BackupPoint;

use super::etcd::EtcdRestore;
use super::grants::SourceRights;
use super::log::LogRestore;
use super::pieces::{CheckReport, KeyspaceSummary, PieceRestore, Targets};
use super::prepare::{
    become_successor, check_size_limits, is_cluster_empty, keyspace_client, plan_keyspace_ids,
    refuse_if_standby, restore_keyspace, restore_settings,
};
use super::request::{Destination, RestoreReport, RestoreRequest};
use super::source::{RestoreSource, select_source, with_log_advice};
use super::tracker::{RestoreProgress, RestoreTracker};
use crate::cluster::{Admin, CallFuture, wall_clock};
use crate::error::{Error, Result};
use crate::jobs::StoreWorkers;
use crate::log::DeletedRange;
use crate::manifest::{ClusterMetadata, Gap, KeyspaceSettings, Manifest, is_raw};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::pin::Pin;
use crate::range::{Keyspace, describe_range, keyspace_from_id};
use crate::repository::Repository;
use crate::target::Target;
use crate::text::{format_ts, join_truncated};

/// Writes what `request` selects from `repository` to `cluster`.
pub fn restore<'a>(
    cluster: &'a dyn Admin,
    repository: &'a Repository,
    workers: &'a StoreWorkers,
    request: &'a RestoreRequest,
    meter: &'a ProgressMeter<'_>,
) -> CallFuture<'a, RestoreReport> {
    Box::pin(async move {
        refuse_if_standby(cluster).await?;

        let mut source_name = repository.canonical_location().to_string();
        if let Some(tenant) = &request.tenant {
            let name = tenant.new_name.as_ref().unwrap_or(&tenant.name);
            source_name += &format!(" into the etcd tenant {name}");
        }
        let tracker = RestoreTracker::find(cluster, &source_name, &request.destination).await?;
        let source = select_source(repository, request, tracker.resumed).await?;
        let moment = Moment::new(repository, &source.manifest, source.backup_ts)?;

        let pin = Pin::new(repository, tracker.reader_name());
        pin.set(source.backup_ts).await;
        let plan = RestorePlan {
            cluster,
            workers,
            request,
            meter,
            tracker,
            source: &source,
            moment: &moment,
        };
        let result = pin.renew_during(cluster, source.backup_ts, Box::pin(plan.run())).await;

        // An interrupted restore keeps its pin, so that it can be resumed.
        if result.is_ok() || !plan.tracker.is_resumable() {
            pin.remove().await;
        }

        // Without its pin, a restore may have lost its files to an expiry. Resuming it would not help then.
        let number = source.manifest.number;
        if result.is_err() && repository.has_expired(number).await.unwrap_or(false) {
            return Err(Error::Expired { number });
        }
        result
    })
}

/// The name of a keyspace in the backup, and of the one that it is written to.
#[derive(Clone, Copy)]
struct KeyspaceNames<'a> {
    old: Option<&'a str>,
    new: Option<&'a str>,
}

/// A restore whose source has been selected.
struct RestorePlan<'a> {
    cluster: &'a dyn Admin,
    workers: &'a StoreWorkers,
    request: &'a RestoreRequest,
    meter: &'a ProgressMeter<'a>,
    tracker: RestoreTracker<'a>,
    source: &'a RestoreSource,
    moment: &'a Moment<'a>,
}

impl<'a> RestorePlan<'a> {
    async fn run(&self) -> Result<RestoreReport> {
        // An expiry may have begun before the backup was pinned.
        let number = self.source.manifest.number;
        if self.moment.repository.has_expired(number).await? {
            return Err(Error::Expired { number });
        }

        let mut report = self.initial_report().await?;
        if self.request.tenant.is_some() {
            Box::pin(self.restore_tenant(&mut report)).await?;
        } else {
            Box::pin(self.restore_keys(&mut report)).await?;
        }

        self.tracker.finish().await?;
        Ok(report)
    }

    /// Returns the report of a restore that has written nothing yet.
    async fn initial_report(&self) -> Result<RestoreReport> {
        let RestoreSource { ref manifest, backup_ts, replay } = *self.source;
        let repository = self.moment.repository;
        let is_between_backups = backup_ts < manifest.ts;

        // Raw keys have no history, so they are as of the end of a segment or of a backup.
        let mut pieces = manifest.pieces.iter().chain(&manifest.retired);
        let raw_ts = match replay {
            Some(replay) if replay.raw_last > 0 => {
                Some(repository.segment_header(replay.raw_last).await?.raw_ts)
            }
            None if !pieces.any(|piece| is_raw(piece.space) && piece.pairs > 0) => None,
            None if is_between_backups => Some(manifest.earliest_ts()),
            _ => Some(manifest.ts),
        };

        let mut notes = Vec::new();
        if let Ok(Some(promotion)) = repository.promotion().await {
            notes.push(format!(
                "A standby of this location was promoted. Later writes are only in cluster {}, and its backups.",
                promotion.new_cluster_id
            ));
        }

        Ok(RestoreReport {
            backup: manifest.number,
            backup_ts,
            ts: self.source.ts(),
            raw_ts,
            raw_backup: manifest.number - u64::from(is_between_backups),
            notes,
            ..RestoreReport::default()
        })
    }

    /// Restores the one etcd tenant that the request names.
    async fn restore_tenant(&self, report: &mut RestoreReport) -> Result<()> {
        let etcd = self.check_tenants(report).await?;
        etcd.check_files(self.moment.repository, self.meter).await?;
        let is_successor = false;
        self.begin(is_successor).await?;

        let write = etcd.run(self.cluster, self.moment.repository, report, self.meter);
        let mut result = self.tracker.track(write).await;
        if result.is_ok() && !report.failed_tenants.is_empty() {
            let message = format!("cannot restore the etcd tenant {}", report.failed_tenants);
            result = Err(Error::Refused(message));
        }
        if etcd.is_replacement() {
            // A replacement keeps nothing to resume, and --resume would tie the next attempt to this backup.
            return result.map_err(|error| error.with_advice("Add --restart to the next attempt"));
        }
        result.map_err(|error| self.tracker.with_resume_advice(error, "--restart"))
    }

    /// Restores the selected keys. A restore of all keys includes the etcd tenants.
    async fn restore_keys(&self, report: &mut RestoreReport) -> Result<()> {
        let RestorePlan { cluster, workers, meter, moment, .. } = *self;
        let Moment { repository, manifest, .. } = *moment;
        let destination = &self.request.destination;
        let names = target_names(manifest, destination, cluster.client().keyspace().is_some())?;
        let keyspaces: Vec<Keyspace> = names.keys().copied().collect();

        // Read everything once without writing.
        let mut pieces = PieceRestore::new(
            moment,
            (!destination.selects_all()).then_some(&keyspaces),
            &destination.keys,
        );
        let gaps: Vec<Gap> = pieces.gaps_at(moment.ts).cloned().collect();
        report.skipped.extend(self.skip_gaps(&gaps, pieces.nearest_restorable_ts())?);
        let mut checked = pieces.check(self.tracker.checkpoint(), workers, meter).await?;

        let log = self.source.replay.map(|replay| LogRestore {
            repository,
            replay,
            keyspaces: &keyspaces,
            keys: &destination.keys,
        });
        if let Some(log) = &log {
            let gaps = log.check(&mut checked.contents, destination.selects_all(), meter).await;
            let gaps = with_log_advice(repository, gaps).await?;
            report.skipped.extend(self.skip_log_gaps(&gaps)?);
        }

        let existing = cluster.metadata().await?;
        let mut targets = self.check_readable(&checked, &existing, report)?;
        let etcd = self.check_tenants(report).await?;
        self.check_destinations(&names, &targets, &checked.contents, &existing).await?;
        let planned = with_new_keyspaces(&existing, &names);
        self.check_grants(&names, &targets, &checked.contents, &planned)?;
        let is_successor = self.is_successor().await?;

        // All checks have passed. The cluster's data is changed only from here on.
        if is_successor {
            let newest_ts = self.source.ts().max(manifest.ts);
            become_successor(cluster, newest_ts, manifest.cluster.clock_lead_ms).await?;
        }
        targets.extend(
            self.create_keyspaces(&names, &existing, &planned, is_successor, &mut report.notes)
                .await?,
        );
        self.begin(is_successor).await?;

        let write = async {
            etcd.run(cluster, repository, report, meter).await?;
            report.pairs += pieces.run(&targets, &self.tracker, workers, meter).await?;
            if let Some(log) = &log {
                report.changes = Some(log.run(&targets, &checked.contents, meter).await?);
            }
            // Quotas are restored last, because a keyspace may hold more than its quota.
            if is_successor || self.request.with_settings {
                let settings = &manifest.cluster.online_settings;
                let note = restore_settings(cluster, settings, self.request.with_settings).await?;
                report.notes.extend(note);
            }
            Ok(())
        };

        let retry_with = if log.is_some() {
            "an empty destination".into()
        } else {
            format!("--overwrite --at {}", moment.ts)
        };
        self.tracker
            .track(write)
            .await
            .map_err(|error| self.tracker.with_resume_advice(error, &retry_with))
    }

    /// Whether this cluster replaces the one that was backed up: it is empty, and receives all keys of another cluster.
    /// A cluster that is in use keeps its own history, whatever is restored into it.
    async fn is_successor(&self) -> Result<bool> {
        if let Some(saved) = self.tracker.resumed {
            return Ok(saved.is_successor);
        }

        let is_of_other_cluster = self.cluster.id() != self.source.manifest.cluster_id;
        Ok(self.request.destination.selects_all()
            && is_of_other_cluster
            && is_cluster_empty(self.cluster).await?)
    }

    /// Records the restore in the scheduler, so that it can be resumed.
    async fn begin(&self, is_successor: bool) -> Result<()> {
        let RestoreSource { ref manifest, backup_ts, replay } = *self.source;
        let progress = RestoreProgress {
            moment: Some(BackupPoint { number: manifest.number, ts: backup_ts }),
            backup_ts: Some(manifest.ts),
            replay,
            was_empty: !self.request.destination.overwrite,
            is_successor,
            ..RestoreProgress::default()
        };
        self.tracker.begin(progress).await
    }

    /// Returns the etcd tenants that are selected and can be restored.
    async fn check_tenants(&self, report: &mut RestoreReport) -> Result<EtcdRestore> {
        let RestoreRequest { destination, tenant, .. } = self.request;
        if !destination.selects_all() || destination.into_keyspace.is_some() {
            return Ok(EtcdRestore::default());
        }

        let mut etcd =
            EtcdRestore::select(self.moment, self.source.replay, tenant.as_ref()).await?;
        report.skipped.append(&mut etcd.unread);
        report
            .skipped
            .extend(etcd.check_names(self.cluster, destination, &mut report.failed_tenants).await?);
        Ok(etcd)
    }

    /// Checks that all selected keys can be read and belong to a keyspace, or reports those that may be skipped.
    ///
    /// Stores accept any keyspace id, so a backup may have keys without a keyspace. These keep their id if no keyspace
    /// of this cluster has it or is about to get it. Returns the targets for such keys.
    fn check_readable(
        &self,
        checked: &CheckReport<'_>,
        existing: &ClusterMetadata,
        report: &mut RestoreReport,
    ) -> Result<Targets<'a>> {
        let metadata = &self.source.manifest.cluster;
        let destination = &self.request.destination;
        let mut problems = Vec::new();
        for (piece, error) in &checked.corrupted {
            let keys = describe_range(piece.space, piece.bounds(), metadata);
            problems.push(format!("{keys}, because {error}"));
        }

        let new_keyspace_count = metadata
            .keyspaces
            .keys()
            .filter(|name| !existing.keyspaces.contains_key(*name))
            .count();
        let last_id = existing.keyspaces.values().max().map(|id| id + new_keyspace_count as u32);
        let mut targets = Targets::new();
        for id in checked.contents.keys().flatten() {
            if metadata.keyspaces.values().any(|known| *known == id.get()) {
                continue;
            }

            let keys = format!("the keys of keyspace id {}", id.get());
            if last_id.is_some_and(|last| last < id.get()) && destination.into_keyspace.is_none() {
                let client = self.cluster.client().in_keyspace(Some(*id));
                let target = Target::new(&client, &destination.keys, wall_clock(self.cluster));
                targets.insert(Some(*id), target);
                report.notes.push(format!("As in the old cluster, no keyspace has {keys}."));
            } else {
                problems.push(format!("{keys}, because the old cluster had no such keyspace"));
            }
        }

        report.skipped.extend(self.skip_corrupted(problems)?);
        Ok(targets)
    }

    /// Checks that the keys are within the stores' size limits, and that their destinations are empty.
    async fn check_destinations(
        &self,
        names: &BTreeMap<Keyspace, KeyspaceNames<'_>>,
        unnamed: &Targets<'_>,
        contents: &BTreeMap<Keyspace, KeyspaceSummary>,
        existing: &ClusterMetadata,
    ) -> Result<()> {
        let destination = &self.request.destination;
        check_size_limits(self.cluster, contents).await?;
        if destination.overwrite || destination.resume {
            return Ok(());
        }

        for (keyspace, summary) in contents {
            let client = match names.get(keyspace).map(|names| names.new) {
                // The keyspace has yet to be created.
                Some(Some(name)) if !existing.keyspaces.contains_key(name) => continue,
                Some(name) => keyspace_client(self.cluster, name).await?,
                None if unnamed.contains_key(keyspace) => {
                    self.cluster.client().in_keyspace(*keyspace)
                }
                // These keys are skipped.
                None => continue,
            };

            let target = Target::new(&client, &destination.keys, wall_clock(self.cluster));
            for space in &summary.spaces {
                target.check_empty(is_raw(*space)).await?;
            }
        }
        Ok(())
    }

    /// Checks that no limited client gains access to keys, once the cluster has the `planned` keyspaces.
    fn check_grants(
        &self,
        names: &BTreeMap<Keyspace, KeyspaceNames<'_>>,
        unnamed: &Targets<'_>,
        contents: &BTreeMap<Keyspace, KeyspaceSummary>,
        planned: &ClusterMetadata,
    ) -> Result<()> {
        let mut keyspaces: Vec<_> = unnamed.keys().map(|id| (*id, *id)).collect();
        for (keyspace, names) in names.iter().filter(|(id, _)| contents.contains_key(*id)) {
            let target = match names.new {
                Some(name) => keyspace_from_id(planned.keyspaces.get(name).copied()),
                None => self.cluster.client().keyspace(),
            };
            keyspaces.push((*keyspace, target));
        }

        // In the backup's own cluster, a right that was granted since the backup counts too.
        let Manifest { cluster: source, cluster_id, .. } = &self.source.manifest;
        let mut grants: Vec<_> = source.online_settings.grants.iter().collect();
        if *cluster_id == self.cluster.id() {
            grants.extend(&planned.online_settings.grants);
        }
        let rights = SourceRights { grants, keyspace_ids: &source.keyspaces };
        rights.check_copy(planned, &keyspaces, &self.request.destination.keys)
    }

    /// Creates the missing keyspaces. Returns a target for each keyspace whose keys are to be written.
    async fn create_keyspaces(
        &self,
        names: &BTreeMap<Keyspace, KeyspaceNames<'_>>,
        existing: &ClusterMetadata,
        planned: &ClusterMetadata,
        is_successor: bool,
        notes: &mut Vec<String>,
    ) -> Result<Targets<'a>> {
        let destination = &self.request.destination;
        let planned_id = |names: &KeyspaceNames<'_>| planned.keyspaces.get(names.new?).copied();
        let mut names: Vec<_> = names.iter().collect();
        names.sort_by_key(|(_, names)| planned_id(names));

        let mut targets = Targets::new();
        for (keyspace, names) in names {
            let settings =
                names.old.and_then(|old| self.source.manifest.cluster.keyspace_settings.get(old));
            if let Some((name, settings)) = names.new.zip(settings) {
                // A user who names an archived keyspace wants its keys. It is created enabled, because an archived
                // keyspace can never be enabled again.
                let mut desired = settings.clone();
                if destination.into_keyspace.is_some()
                    || (desired.is_archived() && destination.keyspace.is_some())
                {
                    let [enabled, ..] = KeyspaceSettings::STATES;
                    desired.state = enabled.to_string();
                }

                let current = existing.keyspace_settings.get(name);
                notes.extend(
                    restore_keyspace(self.cluster, name, &desired, current, is_successor).await?,
                );
                if desired.is_archived() {
                    notes.push(format!(
                        "Keyspace {name} was {}, so only --keyspace restores its keys.",
                        desired.state
                    ));
                    continue;
                }
            }

            // The rights of clients were checked for the planned id.
            let client = keyspace_client(self.cluster, names.new).await?;
            if names.new.is_some() && client.keyspace() != keyspace_from_id(planned_id(names)) {
                return Err(Error::refused("someone else has changed the keyspaces; try again"));
            }
            let target = Target::new(&client, &destination.keys, wall_clock(self.cluster));
            targets.insert(*keyspace, target);
        }
        Ok(targets)
    }

    /// Applies [`Self::skip_gaps`] to the ranges that the log cannot restore.
    fn skip_log_gaps(&self, ranges: &[DeletedRange]) -> Result<Vec<String>> {
        let earlier = ranges.iter().map(|range| range.known_ts).min().unwrap_or_default();
        let later = ranges.iter().map(|range| range.ts).max().unwrap_or_default();
        let gaps: Vec<Gap> = ranges.iter().map(DeletedRange::gap).collect();
        self.skip_gaps(&gaps, [earlier, later])
    }

    /// Returns a message for each range whose contents are unknown at the restored timestamp.
    ///
    /// Fails unless the request allows skipping them. The error suggests the `nearest` timestamps without a gap.
    fn skip_gaps(&self, gaps: &[Gap], nearest: [u64; 2]) -> Result<Vec<String>> {
        let deleted = gaps.iter().map(|gap| {
            let keys =
                describe_range(Space::Transactional, gap.bounds(), &self.source.manifest.cluster);
            format!("{keys}, which a range deletion may have removed by {}", format_ts(gap.before))
        });

        if !gaps.is_empty() && !self.request.skip_deleted {
            let [earlier, later] = nearest.map(|ts| format!("--at {ts} ({})", format_ts(ts)));
            return Err(Error::Refused(format!(
                "at that moment no backup has {}. The nearest moments are {earlier} and {later}; or add --skip-deleted",
                join_truncated(deleted)
            )));
        }
        Ok(deleted.collect())
    }

    /// Passes on the descriptions of corrupted data if the request allows skipping it. Otherwise fails if there is any.
    fn skip_corrupted(&self, corrupted: Vec<String>) -> Result<Vec<String>> {
        if !corrupted.is_empty() && !self.request.skip_corrupted {
            return Err(Error::Refused(format!(
                "cannot restore {}. Nothing was written; --skip-corrupted restores the rest",
                join_truncated(corrupted)
            )));
        }
        Ok(corrupted)
    }
}

/// Returns the metadata that the cluster will have once the keyspaces of `names` are created.
fn with_new_keyspaces(
    existing: &ClusterMetadata,
    names: &BTreeMap<Keyspace, KeyspaceNames<'_>>,
) -> ClusterMetadata {
    let wanted = names.iter().filter_map(|(keyspace, names)| {
        Some((names.new?.to_string(), keyspace.map_or(0, |id| id.get())))
    });
    let keyspaces = plan_keyspace_ids(&existing.keyspaces, &wanted.collect());
    ClusterMetadata { keyspaces, ..existing.clone() }
}

/// Returns the old and new names of the keyspaces to restore, by their ids in the backup.
fn target_names<'a>(
    manifest: &'a Manifest,
    destination: &'a Destination,
    target_has_keyspaces: bool,
) -> Result<BTreeMap<Keyspace, KeyspaceNames<'a>>> {
    let into = destination.into_keyspace.as_deref();
    if let Some(name) = into.filter(|_| !target_has_keyspaces) {
        return Err(Error::Refused(format!("this cluster has API V1, and so no keyspace {name}")));
    }

    let mut sources = manifest.cluster.all_keyspaces();
    if let Some(selected) = &destination.keyspace {
        sources.retain(|(_, name)| *name == Some(selected));
        if sources.is_empty() {
            return Err(Error::Refused(format!(
                "backup {} has no keyspace {selected}",
                manifest.number
            )));
        }
    }
    if sources.len() > 1 && (into.is_some() || !target_has_keyspaces) {
        return Err(Error::refused(
            "the backup has several keyspaces, but there is only one destination; choose one with --keyspace",
        ));
    }

    let names_of = |old: Option<&'a str>| KeyspaceNames {
        old,
        new: into.or(old.filter(|_| target_has_keyspaces)),
    };
    Ok(sources.into_iter().map(|(keyspace, old)| (keyspace, names_of(old))).collect())
}
