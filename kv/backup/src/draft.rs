//! The manifest of a backup in the making.
//!
//! A draft begins as the previous backup, and each of its pieces is then brought up to the new timestamp. Every piece
//! knows how far it has come. So an interrupted backup resumes exactly as an incremental one begins, and a first backup
//! is a draft without pieces.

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
use crate::manifest::{
    ClusterMetadata, EtcdTenant, FORMAT_WITHOUT_ETCD, Gap, MANIFEST_FORMAT, Manifest, Piece, is_raw,
};
use crate::meter::ProgressMeter;
use crate::planted::planted;
use crate::repository::Repository;
use crate::verify::verify_incrementally;

/// A draft is saved whole after one increment for this many pieces, so that a save costs the same at any size.
const PIECES_PER_INCREMENT: usize = 256;

pub(crate) struct Draft {
    number: u64,
    cluster_id: u64,
    since: Option<u64>,
    is_full: bool,
    /// By space and start.
    pieces: BTreeMap<(Space, Bytes), Piece>,
    retired: Vec<Piece>,
    gaps: Vec<Gap>,
    etcd_tenants: BTreeMap<u32, EtcdTenant>,
    unread_tenants: BTreeMap<String, String>,
    corrupted: Vec<String>,
    verified_to: String,
    /// See [`Manifest::progress_ts`].
    pub(crate) progress_ts: u64,
    /// The pieces and gaps that were recorded since the last save.
    unsaved: Manifest,
    /// The saves of this run, and the number of the last whole one.
    save_count: u64,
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
        let since = Some(previous.ts).filter(|_| !previous.cluster.lacks_deletion_records);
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

    pub(crate) fn from_unfinished(unfinished: Manifest) -> Draft {
        let Manifest { number, cluster_id, since, is_full, pieces, retired, .. } = unfinished;
        let Manifest { gaps, corrupted, verified_to, progress_ts, .. } = unfinished;
        let mut draft = Draft {
            number,
            cluster_id,
            since,
            is_full,
            pieces: BTreeMap::new(),
            retired,
            gaps,
            etcd_tenants: unfinished.etcd_tenants.into_iter().map(|it| (it.id, it)).collect(),
            unread_tenants: BTreeMap::new(),
            corrupted,
            verified_to,
            progress_ts,
            unsaved: Manifest::default(),
            save_count: 0,
            last_full_save: None,
        };
        draft.insert(pieces);
        draft
    }

    /// Gives up the pieces that have a corrupted file, so that their ranges are read anew. See [`verify_incrementally`].
    pub(crate) async fn drop_corrupted(
        &mut self,
        repository: &Repository,
        previous: Option<&Manifest>,
        parts: u64,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        planted!(LostFileOverlooked, return Ok(()));
        let files = self.pieces.values().chain(&self.retired).flat_map(Piece::files);
        let files = files.chain(self.etcd_tenants.values().flat_map(EtcdTenant::files)).collect();
        let corrupted =
            verify_incrementally(repository, files, previous, parts, &mut self.verified_to, meter)
                .await?;
        self.pieces.retain(|_, piece| piece.files().all(|file| !corrupted.contains(&file.name)));
        self.etcd_tenants.retain(|_, it| it.files().all(|file| !corrupted.contains(&file.name)));
        self.since = self.since.filter(|_| corrupted.is_empty());
        self.corrupted.extend(corrupted);
        Ok(())
    }

    /// Returns the oldest timestamp after which versions are still to be read.
    pub(crate) fn needs_versions_since(&self) -> Option<u64> {
        self.pieces.values().filter(|it| !is_raw(it.space)).map(|piece| piece.until).min()
    }

    /// Returns for how long those versions have been kept without any progress.
    pub(crate) fn stalled_for(&self, now: Ts) -> Duration {
        let last = Ts::from(self.progress_ts.max(self.needs_versions_since().unwrap_or(0)));
        Duration::from_millis(now.physical_ms().saturating_sub(last.physical_ms()))
    }

    /// Gives up the transactional pieces, because those versions were collected.
    pub(crate) fn drop_transactional_pieces(&mut self) {
        self.pieces.retain(|(space, _), _| is_raw(*space));
        self.since = None;
    }

    /// Returns the work for one space. New ranges are divided at `boundaries`, so that they can be read in parallel.
    pub(crate) fn tasks(&self, space: Space, boundaries: &[Bytes]) -> Vec<ExportTask> {
        let mut tasks = Vec::new();
        let mut next = Some(Bytes::new());
        let read = |start: Bytes, end: Bytes| {
            let after_start = &boundaries[boundaries.partition_point(|it| *it <= start)..];
            let inside = after_start.iter().take_while(|it| is_before_end(it, &end)).cloned();
            let edges: Vec<Bytes> =
                [start].into_iter().chain(inside).chain([end.clone()]).collect();
            edges
                .windows(2)
                .map(|it| ExportTask::Read(space, it[0].clone(), it[1].clone()))
                .into_iter()
                .collect::<Vec<_>>()
        };
        for piece in self.pieces.values().filter(|piece| piece.space == space) {
            if let Some(gap) = next.filter(|next| *next < piece.start) {
                tasks.extend(read(gap, piece.start.clone()));
            }
            tasks.push(ExportTask::Update(piece.clone()));
            next = Some(piece.end.clone()).filter(|end| !end.is_empty());
        }
        tasks.extend(next.into_iter().flat_map(|rest| read(rest, Bytes::new())));
        tasks
    }

    pub(crate) fn record(&mut self, ExportOutput { pieces, history, gaps }: ExportOutput) {
        self.unsaved.pieces.extend_from_slice(&pieces);
        self.unsaved.gaps.extend_from_slice(&gaps);
        // The first new piece has the start of the old one, and so replaces it.
        self.insert(pieces);
        self.gaps.extend(gaps);
        match history {
            PieceHistory::Kept => {}
            PieceHistory::Retired(pieces) => {
                self.unsaved.retired.extend_from_slice(&pieces);
                self.retired.extend(pieces);
            }
            PieceHistory::Lost => self.since = None,
        }
    }

    /// Keeps only the `listed` etcd tenants, and returns them with the parts that they have so far.
    pub(crate) fn etcd_tasks(&mut self, listed: Vec<EtcdTenant>) -> Vec<EtcdTenant> {
        self.unread_tenants.clear();
        let mut before = std::mem::take(&mut self.etcd_tenants);
        for EtcdTenant { id, name, settings, .. } in listed {
            let known = before.remove(&id).unwrap_or_default();
            self.etcd_tenants.insert(id, EtcdTenant { id, name, settings, ..known });
        }
        self.etcd_tenants.values().cloned().collect()
    }

    pub(crate) fn record_etcd(&mut self, id: u32, tenant: Option<EtcdTenant>) {
        self.etcd_tenants.remove(&id);
        self.etcd_tenants.extend(tenant.map(|tenant| (id, tenant)));
        // Increments have no tenants.
        self.last_full_save = None;
    }

    /// Keeps the tenant as an earlier backup has read it, if one has.
    pub(crate) fn record_unread_etcd(&mut self, tenant: &EtcdTenant, reason: String) {
        self.record_etcd(tenant.id, (tenant.revision > 0).then(|| tenant.clone()));
        self.unread_tenants.insert(tenant.name.clone(), reason);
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
        let increments_max = self.pieces.len().div_ceil(PIECES_PER_INCREMENT) as u64;
        let Manifest { pieces, retired, gaps, .. } = std::mem::take(&mut self.unsaved);
        // After a failure, the next save is a whole one.
        let whole = self.last_full_save.take().filter(|whole| saves - whole <= increments_max);
        let saved = match whole {
            None => self.to_manifest(),
            Some(_) => Manifest {
                format: FORMAT_WITHOUT_ETCD,
                since: self.since,
                progress_ts: self.progress_ts,
                pieces,
                retired,
                gaps,
                ..Manifest::default()
            },
        };
        let whole = whole.unwrap_or(saves);
        repository
            .save_unfinished(saves - whole, &Manifest { ts, saves, stamp: Some(stamp), ..saved })
            .await?;
        self.last_full_save = Some(whole);
        Ok(())
    }

    /// Returns the draft as it is, to be [resumed](Draft::resumed).
    pub(crate) fn to_manifest(&self) -> Manifest {
        Manifest {
            format: if self.etcd_tenants.is_empty() {
                FORMAT_WITHOUT_ETCD
            } else {
                MANIFEST_FORMAT
            },
            number: self.number,
            cluster_id: self.cluster_id,
            since: self.since,
            is_full: self.is_full,
            pieces: self.pieces.values().cloned().collect(),
            retired: self.retired.clone(),
            gaps: self.gaps.clone(),
            etcd_tenants: self.etcd_tenants.values().cloned().collect(),
            unread_tenants: self.unread_tenants.clone(),
            corrupted: self.corrupted.clone(),
            verified_to: self.verified_to.clone(),
            progress_ts: self.progress_ts,
            ..Manifest::default()
        }
    }

    /// Returns the manifest, once every piece has reached `ts`.
    pub(crate) fn finish(&self, ts: u64, cluster: ClusterMetadata) -> Manifest {
        let since = self.since.filter(|_| !cluster.lacks_deletion_records);
        let mut manifest = Manifest { ts, since, cluster, ..self.to_manifest() };
        assert!(manifest.pieces.iter().all(|piece| piece.until == ts), "a piece is behind");
        // Of earlier raw pieces, only those of the previous backup form a moment.
        let earliest = manifest.earliest_ts();
        manifest
            .retired
            .retain(|it| since.is_some_and(|since| !is_raw(it.space) || it.from <= since));
        // A range may be deleted many times, and one deletion is found piece by piece.
        let mut seen = BTreeSet::new();
        manifest.gaps.sort_by_key(|gap| Reverse(gap.before));
        manifest.gaps.retain(|it| {
            since.is_some() && seen.insert((it.after, it.start.clone(), it.end.clone()))
        });
        manifest.gaps.sort();
        manifest.gaps.dedup_by(|next, kept| {
            let joins = (kept.after, kept.before, &kept.end)
                == (next.after, next.before, &next.start)
                && !kept.end.is_empty();
            if joins {
                kept.end = next.end.clone();
            }
            joins
        });
        let empty = manifest.pieces.iter_mut().filter(|piece| piece.files().next().is_none());
        for piece in empty.chain(&mut manifest.retired) {
            piece.spans.clear();
        }
        // Join empty neighbours, or the pieces of deleted data would stay for ever.
        for piece in manifest.pieces.iter_mut() {
            piece.from = piece.from.max(earliest);
        }
        manifest.pieces.dedup_by(|next, kept| {
            let are_empty = kept.files().chain(next.files()).next().is_none();
            let joins = are_empty && (kept.space, kept.from) == (next.space, next.from);
            if joins {
                kept.end = next.end.clone();
            }
            joins
        });
        manifest
    }

    fn insert(&mut self, pieces: Vec<Piece>) {
        self.pieces.extend(pieces.into_iter().map(|it| ((it.space, it.start.clone()), it)));
    }
}
