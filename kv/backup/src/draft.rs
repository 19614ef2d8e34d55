//! The manifest of a backup in progress.
//!
//! A *piece* is a key range of a backup, with the files that hold its data. A *retired* piece was replaced, and is kept
//! only to restore earlier times. A *gap* is a key range that cannot be restored for some period, because of a range
//! deletion. A *space* is one kind of keys: transactional keys, or the raw keys of one column family.
//!
//! A draft begins as a copy of the previous backup, and each of its pieces is then brought up to the new timestamp.
//! Every piece records the timestamp that it has reached. So an interrupted backup resumes exactly as an incremental
//! one begins, and a first backup is a draft without pieces.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::region::is_before_end;
use skerry_proto::types::Ts;
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::Result;
use crate::export::{ExportOutput, ExportTask, PieceHistory};
use crate::manifest::{ClusterMetadata, EtcdTenant, Gap, MANIFEST_FORMAT, Manifest, Piece, is_raw};
use crate::meter::ProgressMeter;
use crate::planted::planted_bug;
use crate::repository::Repository;
use crate::verify::verify_incrementally;

/// A backup in progress.
pub(crate) struct Draft {
    /// The manifest so far, without `pieces` and `etcd_tenants`, which need lookups and are kept in the maps below.
    pub(crate) manifest: Manifest,
    /// The current pieces, by space and start key.
    pieces: BTreeMap<(Space, Bytes), Piece>,
    etcd_tenants: BTreeMap<u32, EtcdTenant>,
    /// The pieces and gaps that were recorded since the last save.
    unsaved: Manifest,
    /// How many saves this run has attempted.
    save_count: u64,
    /// The value of `save_count` at the last full save, or `None` if the next save must be a full one.
    last_full_save: Option<u64>,
}

impl Draft {
    /// Returns the draft of backup `number`, with nothing to build on.
    pub(crate) fn empty(number: u64, cluster_id: u64, is_full: bool) -> Draft {
        Draft::from_unfinished(Manifest { number, cluster_id, is_full, ..Manifest::default() })
    }

    /// Returns the draft of the backup after `previous`.
    pub(crate) fn from_previous(previous: Manifest) -> Draft {
        let number = previous.number + 1;
        let since = if previous.cluster.lacks_deletion_records { None } else { Some(previous.ts) };
        let Manifest { cluster_id, pieces, etcd_tenants, verified_to, progress_ts, .. } = previous;
        Draft::from_unfinished(Manifest {
            number,
            cluster_id,
            since,
            pieces,
            etcd_tenants,
            verified_to,
            progress_ts,
            ..Manifest::default()
        })
    }

    /// Returns a draft that continues from the saved progress of an interrupted backup.
    pub(crate) fn from_unfinished(mut unfinished: Manifest) -> Draft {
        let pieces = std::mem::take(&mut unfinished.pieces);
        let tenants = std::mem::take(&mut unfinished.etcd_tenants);
        // These fields describe the run that was interrupted.
        let manifest = Manifest {
            ts: 0,
            saves: 0,
            stamp: None,
            unread_tenants: Default::default(),
            ..unfinished
        };

        let mut draft = Draft {
            manifest,
            pieces: BTreeMap::new(),
            etcd_tenants: tenants.into_iter().map(|tenant| (tenant.id, tenant)).collect(),
            unsaved: Manifest::default(),
            save_count: 0,
            last_full_save: None,
        };
        draft.insert(pieces);
        draft
    }

    /// Drops the pieces and tenants in which [`verify_incrementally`] finds a corrupted file, so that they are read
    /// again in full.
    pub(crate) async fn drop_corrupted(
        &mut self,
        repository: &Repository,
        previous: Option<&Manifest>,
        cycle_backups: u64,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        planted_bug!(LostFileOverlooked, return Ok(()));

        let files = self.pieces.values().chain(&self.manifest.retired).flat_map(Piece::files);
        let files = files.chain(self.etcd_tenants.values().flat_map(EtcdTenant::files)).collect();
        let verified_to = &mut self.manifest.verified_to;
        let corrupted =
            verify_incrementally(repository, files, previous, cycle_backups, verified_to, meter)
                .await?;

        self.pieces.retain(|_, piece| piece.files().all(|file| !corrupted.contains(&file.name)));
        self.etcd_tenants
            .retain(|_, tenant| tenant.files().all(|file| !corrupted.contains(&file.name)));
        if !corrupted.is_empty() {
            // Reading the data again does not bring back the moments since the previous backup.
            self.manifest.since = None;
        }
        self.manifest.corrupted.extend(corrupted);
        Ok(())
    }

    /// Returns the oldest timestamp after which versions are still to be read.
    pub(crate) fn needs_versions_since(&self) -> Option<u64> {
        self.pieces.values().filter(|piece| !is_raw(piece.space)).map(|piece| piece.until).min()
    }

    /// Returns how long the cluster has kept old versions for this draft without the draft making progress.
    pub(crate) fn stalled_for(&self, now: Ts) -> Duration {
        let last_progress =
            Ts::from(self.manifest.progress_ts.max(self.needs_versions_since().unwrap_or(0)));
        Duration::from_millis(now.physical_ms().saturating_sub(last_progress.physical_ms()))
    }

    /// Drops the transactional pieces, for when the versions that would update them are no longer kept.
    pub(crate) fn drop_transactional_pieces(&mut self) {
        self.pieces.retain(|(space, _), _| is_raw(*space));
        self.manifest.since = None;
    }

    /// Divides the pieces without files at `boundaries`, so that they can be read in parallel. Such a piece may cover
    /// thousands of regions, and its task would ask one after the other. [`Draft::finish`] merges them again.
    pub(crate) fn divide_empty_pieces(&mut self, boundaries: &[Bytes]) {
        let mut parts = Vec::new();
        for piece in self.pieces.values().filter(|piece| piece.files().next().is_none()) {
            let ranges = divide_range(piece.start.clone(), piece.end.clone(), boundaries);
            if ranges.len() > 1 {
                let part = |(start, end)| Piece { start, end, spans: Vec::new(), ..piece.clone() };
                parts.extend(ranges.into_iter().map(part));
            }
        }
        self.insert(parts);

        // An increment has only the parts that were updated, and they would overlap the piece that was saved.
        self.last_full_save = None;
    }

    /// Returns the work for one space. New ranges are divided at `boundaries`, so that they can be read in parallel.
    pub(crate) fn tasks(&self, space: Space, boundaries: &[Bytes]) -> Vec<ExportTask> {
        let mut tasks = Vec::new();
        // The first key that no task covers yet, or `None` after an unbounded piece.
        let mut next_start = Some(Bytes::new());
        for piece in self.pieces.values().filter(|piece| piece.space == space) {
            if let Some(start) = next_start
                && start < piece.start
            {
                tasks.extend(read_tasks(space, start, piece.start.clone(), boundaries));
            }
            tasks.push(ExportTask::Update(piece.clone()));
            next_start = if piece.end.is_empty() { None } else { Some(piece.end.clone()) };
        }

        if let Some(start) = next_start {
            tasks.extend(read_tasks(space, start, Bytes::new(), boundaries));
        }
        tasks
    }

    /// Adds the output of a finished task to the draft, and to the next increment.
    pub(crate) fn record(&mut self, ExportOutput { pieces, history, gaps }: ExportOutput) {
        self.unsaved.pieces.extend_from_slice(&pieces);
        self.unsaved.gaps.extend_from_slice(&gaps);

        // The first new piece has the start of the old one, and so replaces it.
        self.insert(pieces);
        self.manifest.gaps.extend(gaps);
        match history {
            PieceHistory::Kept => {}
            PieceHistory::Retired(pieces) => {
                self.unsaved.retired.extend_from_slice(&pieces);
                self.manifest.retired.extend(pieces);
            }
            PieceHistory::Lost => self.manifest.since = None,
        }
    }

    /// Replaces the draft's etcd tenants with `current_tenants`, and returns them with the parts already backed up.
    pub(crate) fn etcd_tasks(&mut self, current_tenants: Vec<EtcdTenant>) -> Vec<EtcdTenant> {
        self.manifest.unread_tenants.0.clear();
        let mut old_tenants = std::mem::take(&mut self.etcd_tenants);
        for EtcdTenant { id, name, settings, .. } in current_tenants {
            let old_tenant = old_tenants.remove(&id).unwrap_or_default();
            self.etcd_tenants.insert(id, EtcdTenant { id, name, settings, ..old_tenant });
        }
        self.etcd_tenants.values().cloned().collect()
    }

    /// Records the export of a tenant. `None` removes the tenant from the draft.
    pub(crate) fn record_etcd(&mut self, id: u32, tenant: Option<EtcdTenant>) {
        match tenant {
            Some(tenant) => self.etcd_tenants.insert(id, tenant),
            None => self.etcd_tenants.remove(&id),
        };

        // Increments do not contain tenants, so the next save must be a full one.
        self.last_full_save = None;
    }

    /// Saves the progress of the run that began at `ts`.
    pub(crate) async fn save(
        &mut self,
        repository: &Repository,
        ts: u64,
        stamp: HistoryStamp,
    ) -> Result<()> {
        self.save_count += 1;
        let saves = self.save_count;
        // More increments between the full saves of a larger draft keep the average cost of a save constant.
        let increments_max = self.pieces.len().div_ceil(256) as u64;
        let Manifest { pieces, retired, gaps, .. } = std::mem::take(&mut self.unsaved);

        // `last_full_save` stays empty until the write has succeeded, so a failed save is followed by a full one.
        let base_save =
            self.last_full_save.take().filter(|full_save| saves - full_save <= increments_max);
        let content = match base_save {
            None => self.to_manifest(),
            Some(_) => Manifest {
                format: MANIFEST_FORMAT,
                since: self.manifest.since,
                progress_ts: self.manifest.progress_ts,
                pieces,
                retired,
                gaps,
                ..Manifest::default()
            },
        };
        let manifest = Manifest { ts, saves, stamp: Some(stamp), ..content };

        let full_save = base_save.unwrap_or(saves);
        repository.save_unfinished(saves - full_save, &manifest).await?;
        self.last_full_save = Some(full_save);
        Ok(())
    }

    /// Returns the current state of the draft, from which [`Draft::from_unfinished`] can resume.
    pub(crate) fn to_manifest(&self) -> Manifest {
        Manifest {
            format: MANIFEST_FORMAT,
            pieces: self.pieces.values().cloned().collect(),
            etcd_tenants: self.etcd_tenants.values().cloned().collect(),
            ..self.manifest.clone()
        }
    }

    /// Returns the manifest, once every piece has reached `ts`.
    pub(crate) fn finish(&self, ts: u64, cluster: ClusterMetadata) -> Manifest {
        let since = if cluster.lacks_deletion_records { None } else { self.manifest.since };
        let mut manifest = Manifest { ts, since, cluster, ..self.to_manifest() };
        assert!(
            manifest.pieces.iter().all(|piece| piece.until == ts),
            "a piece has not reached the backup's timestamp"
        );

        if let Some(since) = since {
            // Of the retired raw pieces, only those of the previous backup form a consistent moment.
            manifest.retired.retain(|piece| !is_raw(piece.space) || piece.from <= since);
            merge_gaps(&mut manifest.gaps);
        } else {
            // Only `ts` itself can be restored, which involves neither retired pieces nor gaps.
            manifest.retired.clear();
            manifest.gaps.clear();
        }

        // Retired pieces are never updated again, and the ranges of empty pieces may change below.
        let empty_pieces =
            manifest.pieces.iter_mut().filter(|piece| piece.files().next().is_none());
        for piece in empty_pieces.chain(&mut manifest.retired) {
            piece.spans.clear();
        }

        // This comes before the merge, which needs neighbours to begin at the same timestamp.
        let earliest_ts = manifest.earliest_ts();
        for piece in &mut manifest.pieces {
            piece.from = piece.from.max(earliest_ts);
        }
        merge_empty_pieces(&mut manifest.pieces);
        manifest
    }

    fn insert(&mut self, pieces: Vec<Piece>) {
        self.pieces
            .extend(pieces.into_iter().map(|piece| ((piece.space, piece.start.clone()), piece)));
    }
}

/// Returns the tasks that read the range from `start` to `end`, divided at the sorted `boundaries`.
fn read_tasks(space: Space, start: Bytes, end: Bytes, boundaries: &[Bytes]) -> Vec<ExportTask> {
    let ranges = divide_range(start, end, boundaries);
    ranges.into_iter().map(|(start, end)| ExportTask::Read(space, start, end)).collect()
}

/// Divides the range from `start` to `end` at the sorted `boundaries`.
fn divide_range(mut start: Bytes, end: Bytes, boundaries: &[Bytes]) -> Vec<(Bytes, Bytes)> {
    let first_inside = boundaries.partition_point(|boundary| *boundary <= start);

    let mut ranges = Vec::new();
    for boundary in &boundaries[first_inside..] {
        if !is_before_end(boundary, &end) {
            break;
        }
        ranges.push((start, boundary.clone()));
        start = boundary.clone();
    }
    ranges.push((start, end));
    ranges
}

/// Sorts gaps, and merges those that are redundant or adjacent.
fn merge_gaps(gaps: &mut Vec<Gap>) {
    // A range may be deleted many times. The gap of its last deletion contains the others.
    let mut seen = BTreeSet::new();
    gaps.sort_by_key(|gap| Reverse(gap.before));
    gaps.retain(|gap| seen.insert((gap.after, gap.start.clone(), gap.end.clone())));

    // One deletion yields a gap for each piece that it overlaps.
    gaps.sort();
    gaps.dedup_by(|next, previous| {
        let is_same_period = previous.after == next.after && previous.before == next.before;
        let should_merge = is_same_period && !previous.end.is_empty() && previous.end == next.start;
        if should_merge {
            previous.end = next.end.clone();
        }
        should_merge
    });
}

/// Merges neighbouring pieces without files. Otherwise the pieces of deleted data would stay in all later manifests.
fn merge_empty_pieces(pieces: &mut Vec<Piece>) {
    pieces.dedup_by(|next, previous| {
        let are_empty = previous.files().chain(next.files()).next().is_none();
        let should_merge = are_empty && previous.space == next.space && previous.from == next.from;
        if should_merge {
            previous.end = next.end.clone();
        }
        should_merge
    });
}
