//! Brings one piece of a backup up to the backup's timestamp: reads its range from the stores, and writes its files.

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::{KeyBounds, is_before_end};

use skerry_proto::backuppb::{ExportRequest, Space, Sum};

use crate::cluster::Cluster;
use crate::cursor::{ExportCursor, FILE_PAGES_MAX};
use crate::cut::Cut;
use crate::error::{Error, Result};
use crate::jobs::{Job, StoreWorkers};
use crate::manifest::{DataFile, Gap, Piece, is_raw};
use crate::meter::ProgressMeter;
use crate::range::keyspace_to_id;
use crate::repository::Repository;

/// A piece with more layers is read anew, so that manifests and restores do not grow with the number of backups.
const LAYERS_MAX: usize = 64;

/// A range that no backup has read yet, or a piece of an earlier one.
pub(crate) enum ExportTask {
    Read(Space, Bytes, Bytes),
    Update(Piece),
}

impl ExportTask {
    pub(crate) fn bounds(&self) -> KeyBounds<'_> {
        match self {
            ExportTask::Read(_, start, end) => KeyBounds::new(start, end),
            ExportTask::Update(piece) => piece.bounds(),
        }
    }
}

/// The result of a [`ExportTask`].
pub(crate) struct ExportOutput {
    /// They cover the task's range.
    pub(crate) pieces: Vec<Piece>,
    pub(crate) history: PieceHistory,
    pub(crate) gaps: Vec<Gap>,
}

/// How the moments before the backup's timestamp can be restored in a task's range.
pub(crate) enum PieceHistory {
    /// From the new pieces, as far back as before.
    Kept,
    Retired(Vec<Piece>),
    /// Not at all: their versions were collected.
    Lost,
}

pub(crate) struct Exporter<'a> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) repository: &'a Repository,
    pub(crate) meter: &'a ProgressMeter<'a>,
    pub(crate) cut: &'a Cut,
    pub(crate) workers: &'a StoreWorkers,
}

impl Exporter<'_> {
    /// Carries out a task, unless a range deletion after the backup's timestamp may have taken some of its keys.
    pub(crate) async fn run(
        &self,
        task: ExportTask,
    ) -> Result<Result<ExportOutput, RangeDeletion>> {
        let (space, after) = match &task {
            ExportTask::Read(space, ..) => (*space, self.cut.ts),
            ExportTask::Update(piece) => (piece.space, piece.until),
        };
        let [start, end] = [task.bounds().start, task.bounds().end].map(Bytes::copy_from_slice);
        let read = async |history| {
            let pieces = self.read(space, start.clone(), end.clone(), self.cut.ts).await?;
            Ok(ExportOutput { pieces, history, gaps: Vec::new() })
        };
        let exported = match task {
            ExportTask::Read(..) => read(PieceHistory::Kept).await,
            ExportTask::Update(piece) if is_raw(space) => match self
                .add_layer(piece.clone())
                .await?
            {
                (raised, true) if !needs_rewrite(&raised) => Ok(ExportOutput {
                    pieces: vec![raised],
                    history: PieceHistory::Kept,
                    gaps: Vec::new(),
                }),
                _ => read(PieceHistory::Retired(vec![Piece { until: self.cut.ts, ..piece }])).await,
            },
            ExportTask::Update(piece) => match self.update(piece).await {
                Err(Error::Cluster(skerry_client::Error::TooOld(_))) => {
                    read(PieceHistory::Lost).await
                }
                updated => updated,
            },
        };
        if is_raw(space) {
            return exported.map(Ok);
        }
        // Only now, because a deletion may begin at any time during the read.
        let deletions = self.cluster.range_deletions(KeyBounds::new(&start, &end), after).await?;
        if let Some(later) = deletions.iter().find(|deletion| deletion.ts > self.cut.ts) {
            return Ok(Err(later.clone()));
        }
        let mut exported = exported?;
        if !deletions.is_empty() {
            let gap = |it: RangeDeletion| Gap {
                after,
                before: it.ts,
                start: it.start_key,
                end: it.end_key,
            };
            exported.gaps = deletions.into_iter().map(gap).collect();
        }
        Ok(Ok(exported))
    }

    /// Brings a transactional piece up to date. If keys have vanished from its past, all of it gets a gap.
    async fn update(&self, old: Piece) -> Result<ExportOutput> {
        let mut pieces = Vec::new();
        let mut retired = Vec::new();
        let mut gaps = Vec::new();
        let (raised, is_intact) = self.add_layer(old.clone()).await?;
        let mut raised = vec![raised];
        if !is_intact {
            // The old layers would bring deleted keys back. Later moments build on what the deletion has left of them.
            raised.clear();
            let start = old.start.clone();
            let end = old.end.clone();
            let from = old.until + 1;
            for left in self.read(old.space, start.clone(), end.clone(), old.until).await? {
                raised.push(self.add_layer(Piece { from, ..left }).await?.0);
            }
            gaps.push(Gap { after: old.until, before: self.cut.ts, start, end });
            retired.push(Piece { until: from, ..old });
        }
        for piece in raised {
            if needs_rewrite(&piece) {
                pieces.extend(
                    self.read(piece.space, piece.start.clone(), piece.end.clone(), self.cut.ts)
                        .await?,
                );
                retired.push(piece);
            } else {
                pieces.push(piece);
            }
        }
        Ok(ExportOutput { pieces, history: PieceHistory::Retired(retired), gaps })
    }

    /// Reads a range in full as of `ts`, into pieces of one file each.
    async fn read(&self, space: Space, start: Bytes, end: Bytes, ts: u64) -> Result<Vec<Piece>> {
        let mut pages = self.new_cursor(space, start, end);
        let mut pieces = Vec::new();
        pages.request.ts = ts;
        while !pages.is_done {
            let start = pages.request.start.clone();
            let file = self.next_file(&mut pages).await?;
            let Sum { pairs, hash } = std::mem::take(&mut pages.sum);
            let end = pages.request.start.clone();
            let from = ts;
            let until = ts;
            let layers = vec![Vec::from_iter(file)];
            let spans = std::mem::take(&mut pages.spans);
            pieces.push(Piece { space, start, end, from, until, pairs, hash, layers, spans });
        }
        Ok(pieces)
    }

    /// Adds the changes to a piece. Also returns whether its layers then hold the truth.
    async fn add_layer(&self, mut piece: Piece) -> Result<(Piece, bool)> {
        let mut pages = self
            .new_cursor(piece.space, piece.start.clone(), piece.end.clone())
            .incremental_from(&piece);
        let mut layer = Vec::new();
        while !pages.is_done {
            layer.extend(self.next_file(&mut pages).await?);
        }
        let is_intact = if is_raw(piece.space) {
            !pages.has_unknown_changes
        } else {
            // The past of a range changes only if keys were deleted together with their versions.
            pages.sum_since == piece.sum()
        };
        piece.spans = pages.spans;
        piece.layers.extend(Some(layer).filter(|layer| !layer.is_empty()));
        (piece.until, piece.pairs, piece.hash) = (self.cut.ts, pages.sum.pairs, pages.sum.hash);
        Ok((piece, is_intact))
    }

    fn new_cursor(&self, space: Space, start: Bytes, end: Bytes) -> ExportCursor {
        let space = space.into();
        let ts = self.cut.ts;
        let cut = self.cut.id;
        ExportCursor::new(ExportRequest { space, start, end, ts, cut, ..ExportRequest::default() })
    }

    async fn next_file(&self, pages: &mut ExportCursor) -> Result<Option<DataFile>> {
        let regions = self.cut.regions_from(&pages.request.start).iter().take(FILE_PAGES_MAX);
        let inside =
            regions.take_while(|(region, _)| is_before_end(&region.start_key, &pages.request.end));
        let holders: Vec<_> = inside
            .map(|(region, store)| (region.start_key.to_vec(), store.get()))
            .into_iter()
            .collect();
        let client = self.cluster.client();
        let store = self.cut.store_at(&pages.request.start);
        let job = || Job::WriteFile {
            pages: pages.encode_to_vec(),
            keyspace: keyspace_to_id(client.keyspace()),
            ts: self.cut.ts,
            holders: holders.clone(),
        };
        if let Some((advanced, file)) =
            self.workers.run::<(Vec<u8>, Option<DataFile>)>(store, job, self.meter).await
            && let Ok(advanced) = ExportCursor::decode(&advanced[..])
            && self.workers.has_written(store, file.as_ref(), self.repository).await
        {
            *pages = advanced;
            return Ok(file);
        }
        pages.next_file(client, self.repository, self.cut.ts, &holders, self.meter).await
    }
}

/// Whether reading the piece anew is cheaper than carrying its layers on.
fn needs_rewrite(piece: &Piece) -> bool {
    let first: u64 = piece.layers[0].iter().map(|file| file.bytes).sum();
    let all: u64 = piece.files().map(|file| file.bytes).sum();
    all > 2 * first || piece.layers.len() > LAYERS_MAX
}
