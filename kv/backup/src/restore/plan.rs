//! Makes every check of a restore before the first pair is written, and then writes.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;

use super::etcd::EtcdRestore;
use super::log::LogRestore;
use super::pieces::{CheckReport, KeyspaceSummary, PieceRestore, Targets};
use super::prepare::{
    become_successor, check_size_limits, is_cluster_empty, keyspace_client, refuse_if_standby,
    restore_keyspace, restore_settings,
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
use crate::range::{Keyspace, describe_range};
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
            source_name += &format!(
                " into the etcd tenant {}",
                tenant.new_name.as_ref().unwrap_or(&tenant.name)
            );
        }
        let tracker = RestoreTracker::find(cluster, &source_name, &request.destination).await?;
        let source = select_source(repository, request, tracker.resumed).await?;
        let moment = Moment::new(repository, &source.manifest, source.backup_ts)?;

        let plan = RestorePlan {
            cluster,
            workers,
            request,
            meter,
            tracker,
            source: &source,
            moment: &moment,
        };
        let mut restored = plan.initial_report().await?;
        if request.tenant.is_some() {
            Box::pin(plan.restore_tenant(&mut restored)).await?;
        } else {
            Box::pin(plan.restore_keys(&mut restored)).await?;
        }
        plan.tracker.finish().await?;
        Ok(restored)
    })
}

/// The name of a keyspace in the backup, and of the one that it is written to.
#[derive(Clone, Copy)]
struct KeyspaceNames<'a> {
    old: Option<&'a str>,
    new: Option<&'a str>,
}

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
    /// Returns the report of a restore that has written nothing yet.
    async fn initial_report(&self) -> Result<RestoreReport> {
        let RestoreSource { ref manifest, backup_ts, replay } = *self.source;
        let repository = self.moment.repository;
        let is_between_backups = backup_ts < manifest.ts;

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

    async fn restore_tenant(&self, restored: &mut RestoreReport) -> Result<()> {
        let etcd = self.check_tenants(restored).await?;
        self.begin(false).await?;
        let written = self
            .tracker
            .track(etcd.run(self.cluster, self.moment.repository, restored, self.meter))
            .await;
        written.map_err(|error| self.tracker.with_resume_advice(error, "--restart"))
    }

    async fn restore_keys(&self, restored: &mut RestoreReport) -> Result<()> {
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
        restored.skipped.extend(self.skip_gaps(&gaps, pieces.nearest_restorable_ts())?);
        let mut checked = pieces.check(self.tracker.checkpoint(), workers, meter).await?;
        let log = (self.source.replay).map(|replay| LogRestore {
            repository,
            replay,
            keyspaces: &keyspaces,
            keys: &destination.keys,
        });
        if let Some(log) = &log {
            let gaps = log.check(&mut checked.contents, destination.selects_all(), meter).await;
            restored.skipped.extend(self.skip_log_gaps(&with_log_advice(repository, gaps).await?)?);
        }

        let existing = cluster.keyspaces().await?;
        let mut targets = self.check_readable(&checked, &existing, restored)?;
        let etcd = self.check_tenants(restored).await?;
        self.check_destinations(&names, &targets, &checked.contents, &existing).await?;
        let is_successor = self.is_successor().await?;

        // Up to here, nothing has changed.
        if is_successor {
            become_successor(
                cluster,
                self.source.ts().max(manifest.ts),
                manifest.cluster.clock_lead_ms,
            )
            .await?;
        }
        targets.extend(
            self.create_keyspaces(&names, &existing, is_successor, &mut restored.notes).await?,
        );
        self.begin(is_successor).await?;

        let write = async {
            etcd.run(cluster, repository, restored, meter).await?;
            restored.pairs += pieces
                .run(&targets, &self.tracker, self.tracker.checkpoint(), workers, meter)
                .await?;
            if let Some(log) = &log {
                restored.changes = Some(log.run(&targets, &checked.contents, meter).await?);
            }
            // Last, because a keyspace may hold more than its quota.
            if is_successor || self.request.with_settings {
                let settings = &manifest.cluster.online_settings;
                restored
                    .notes
                    .extend(restore_settings(cluster, settings, self.request.with_settings).await?);
            }
            Ok(())
        };
        let again = if log.is_some() {
            "an empty place".into()
        } else {
            format!("--overwrite --at {}", moment.ts)
        };
        self.tracker
            .track(write)
            .await
            .map_err(|error| self.tracker.with_resume_advice(error, &again))
    }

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

    async fn begin(&self, is_successor: bool) -> Result<()> {
        let RestoreSource { ref manifest, backup_ts, replay } = *self.source;
        let saved = RestoreProgress {
            moment: Some((manifest.number, backup_ts)),
            backup_ts: Some(manifest.ts),
            replay,
            was_empty: !self.request.destination.overwrite,
            is_successor,
            ..RestoreProgress::default()
        };
        self.tracker.begin(saved).await
    }

    /// Returns the etcd tenants that are selected and can be restored.
    async fn check_tenants(&self, restored: &mut RestoreReport) -> Result<EtcdRestore> {
        let RestoreRequest { destination, tenant, .. } = self.request;
        if !destination.selects_all() || destination.into_keyspace.is_some() {
            return Ok(EtcdRestore::default());
        }

        let mut etcd =
            EtcdRestore::select(self.moment, self.source.replay, tenant.as_ref()).await?;
        restored.skipped.append(&mut etcd.unread);
        restored.skipped.extend(etcd.check_names(self.cluster, destination).await?);
        let corrupted = etcd.check_files(self.moment.repository, self.meter).await?;
        restored.skipped.extend(self.skip_corrupted(corrupted)?);
        Ok(etcd)
    }

    /// Checks that all the selected keys can be read and have a keyspace, or notes those that may be skipped.
    ///
    /// Stores take any keyspace id that a client makes up. Returns the targets of such keys, which keep their id if no
    /// keyspace here has it or gets it.
    fn check_readable(
        &self,
        checked: &CheckReport<'_>,
        existing: &ClusterMetadata,
        restored: &mut RestoreReport,
    ) -> Result<Targets<'a>> {
        let about = &self.source.manifest.cluster;
        let destination = &self.request.destination;
        let mut problems = Vec::new();
        for (piece, error) in &checked.corrupted {
            problems.push(format!(
                "{}, because {error}",
                describe_range(piece.space, piece.bounds(), about)
            ));
        }

        let created =
            about.keyspaces.keys().filter(|name| !existing.keyspaces.contains_key(*name)).count();
        let last_id = existing.keyspaces.values().max().map(|id| id + created as u32);
        let mut targets = Targets::new();
        for id in checked.contents.keys().flatten() {
            if about.keyspaces.values().any(|known| *known == id.get()) {
                continue;
            }
            let keys = format!("the keys of keyspace id {}", id.get());
            if last_id.is_some_and(|last| last < id.get()) && destination.into_keyspace.is_none() {
                let client = self.cluster.client().in_keyspace(Some(*id));
                targets.insert(
                    Some(*id),
                    Target::new(&client, &destination.keys, wall_clock(self.cluster)),
                );
                restored.notes.push(format!("As in the old cluster, no keyspace has {keys}."));
            } else {
                problems.push(format!("{keys}, because the old cluster had no such keyspace"));
            }
        }

        restored.skipped.extend(self.skip_corrupted(problems)?);
        Ok(targets)
    }

    /// Checks that the keys fit, and that their places are empty.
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

        for (keyspace, contents) in contents {
            let client = match names.get(keyspace).map(|names| names.new) {
                Some(Some(name)) if !existing.keyspaces.contains_key(name) => continue,
                Some(name) => keyspace_client(self.cluster, name).await?,
                None if unnamed.contains_key(keyspace) => {
                    self.cluster.client().in_keyspace(*keyspace)
                }
                None => continue,
            };
            let target = Target::new(&client, &destination.keys, wall_clock(self.cluster));
            for space in &contents.spaces {
                target.check_empty(is_raw(*space)).await?;
            }
        }
        Ok(())
    }

    /// Returns a target for each keyspace whose keys are to be written.
    async fn create_keyspaces(
        &self,
        names: &BTreeMap<Keyspace, KeyspaceNames<'_>>,
        existing: &ClusterMetadata,
        is_successor: bool,
        notes: &mut Vec<String>,
    ) -> Result<Targets<'a>> {
        let destination = &self.request.destination;
        let mut targets = Targets::new();
        for (keyspace, names) in names {
            let settings =
                names.old.and_then(|old| self.source.manifest.cluster.keyspace_settings.get(old));
            if let Some((name, settings)) = names.new.zip(settings) {
                // The user who names an archived keyspace wants its pairs, and could never enable it.
                let mut wanted = settings.clone();
                if destination.into_keyspace.is_some()
                    || wanted.is_archived() && destination.keyspace.is_some()
                {
                    wanted.state = KeyspaceSettings::STATES[0].to_string();
                }

                let found = existing.keyspace_settings.get(name);
                notes.extend(
                    restore_keyspace(self.cluster, name, &wanted, found, is_successor).await?,
                );
                if wanted.is_archived() {
                    notes.push(format!(
                        "Keyspace {name} was {}, so only --keyspace restores its keys.",
                        wanted.state
                    ));
                    continue;
                }
            }
            let client = keyspace_client(self.cluster, names.new).await?;
            targets.insert(
                *keyspace,
                Target::new(&client, &destination.keys, wall_clock(self.cluster)),
            );
        }
        Ok(targets)
    }

    fn skip_log_gaps(&self, erased: &[DeletedRange]) -> Result<Vec<String>> {
        let earlier = erased.iter().map(|range| range.known_ts).min().unwrap_or_default();
        let later = erased.iter().map(|range| range.ts).max().unwrap_or_default();
        let gaps: Vec<Gap> = erased.iter().map(DeletedRange::gap).collect();
        self.skip_gaps(&gaps, [earlier, later])
    }

    /// Fails unless the keys that are unknown at the moment may be left out.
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

    /// Fails unless what is corrupted may be left out.
    fn skip_corrupted(&self, corrupted: Vec<String>) -> Result<Vec<String>> {
        if !corrupted.is_empty() && !self.request.skip_corrupted {
            let advice = match self.request.tenant {
                Some(_) => "--backup chooses another backup",
                None => "--skip-corrupted restores the rest",
            };
            return Err(Error::Refused(format!(
                "cannot restore {}. Nothing was written; {advice}",
                join_truncated(corrupted)
            )));
        }
        Ok(corrupted)
    }
}

/// Returns the keyspaces to restore.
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
    if let Some(wanted) = &destination.keyspace {
        sources.retain(|(_, name)| *name == Some(wanted));
        if sources.is_empty() {
            return Err(Error::Refused(format!(
                "backup {} has no keyspace {wanted}",
                manifest.number
            )));
        }
    }
    if sources.len() > 1 && (into.is_some() || !target_has_keyspaces) {
        return Err(Error::refused(
            "the backup has several keyspaces, and there is one place for them; choose one with --keyspace",
        ));
    }

    let names_of = |old: Option<&'a str>| KeyspaceNames {
        old,
        new: into.or(old.filter(|_| target_has_keyspaces)),
    };
    Ok(sources.into_iter().map(|(keyspace, old)| (keyspace, names_of(old))).collect())
}
