//! Brings one piece of a backup up to the backup's timestamp: reads its range from the stores, and writes its files.
//!
//! A *piece* is a key range of a backup, with the files that hold its data. A piece's first *layer* has its pairs, and
//! each further layer has later changes. A *gap* is a key range that cannot be restored for some period, because of a
//! range deletion. A *cut* is a consistent set of engine snapshots (*views*) of all regions.

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::backuppb::{ExportRequest, Space, Sum};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::{KeyBounds, is_before_end};

use crate::cluster::Cluster;
use crate::cursor::{ExportCursor, FILE_PAGES_MAX};
use crate::cut::Cut;
use crate::error::{Error, Result};
use crate::jobs::{Job, StoreWorkers};
use crate::manifest::{DataFile, Gap, Piece, is_raw};
use crate::meter::ProgressMeter;
use crate::range::keyspace_to_id;
use crate::repository::Repository;

/// A piece with more layers is rewritten, so that manifests and restores do not grow with the number of backups.
const LAYERS_MAX: usize = 64;

/// The work of a backup for one key range.
pub(crate) enum ExportTask {
    /// Reads a range that no piece covers yet, given by its start and end.
    Read(Space, Bytes, Bytes),
    /// Adds the changes to a piece of an earlier backup or attempt.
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

/// The result of an [`ExportTask`].
pub(crate) struct ExportOutput {
    /// The up-to-date pieces, which cover the task's range.
    pub(crate) pieces: Vec<Piece>,
    pub(crate) history: PieceHistory,
    pub(crate) gaps: Vec<Gap>,
}

/// How the moments before the backup's timestamp can be restored in a task's range.
pub(crate) enum PieceHistory {
    /// The new pieces reach as far back as the old ones did.
    Kept,
    /// Earlier moments need these replaced pieces.
    Retired(Vec<Piece>),
    /// Earlier moments cannot be restored, because their versions were garbage collected.
    Lost,
}

/// The result of adding a layer to a piece.
struct PieceUpdate {
    updated: Piece,
    /// `false` if the range has changed in a way that the new layer does not record.
    is_intact: bool,
}

/// Runs export tasks at the timestamp of one cut.
pub(crate) struct Exporter<'a> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) repository: &'a Repository,
    pub(crate) meter: &'a ProgressMeter<'a>,
    pub(crate) cut: &'a Cut,
    pub(crate) workers: &'a StoreWorkers,
}

impl Exporter<'_> {
    /// Runs a task. If a range deletion after the backup's timestamp may have removed some of its keys before they were
    /// read, returns that deletion as the inner error.
    pub(crate) async fn run(
        &self,
        task: ExportTask,
    ) -> Result<Result<ExportOutput, RangeDeletion>> {
        let (space, after) = match &task {
            ExportTask::Read(space, ..) => (*space, self.cut.ts),
            ExportTask::Update(piece) => (piece.space, piece.until),
        };
        let start = Bytes::copy_from_slice(task.bounds().start);
        let end = Bytes::copy_from_slice(task.bounds().end);
        let read_in_full = async |history| {
            let pieces = self.read(space, start.clone(), end.clone(), self.cut.ts).await?;
            Ok(ExportOutput { pieces, history, gaps: Vec::new() })
        };

        let result = match task {
            ExportTask::Read(..) => read_in_full(PieceHistory::Kept).await,
            ExportTask::Update(piece) if is_raw(space) => {
                let PieceUpdate { updated, is_intact } = self.add_layer(piece.clone()).await?;
                if is_intact && !needs_rewrite(&updated) {
                    Ok(ExportOutput {
                        pieces: vec![updated],
                        history: PieceHistory::Kept,
                        gaps: Vec::new(),
                    })
                } else {
                    let retired = Piece { until: self.cut.ts, ..piece };
                    read_in_full(PieceHistory::Retired(vec![retired])).await
                }
            }
            ExportTask::Update(piece) => match self.update(piece).await {
                Err(Error::Cluster(skerry_client::Error::TooOld(_))) => {
                    read_in_full(PieceHistory::Lost).await
                }
                result => result,
            },
        };

        // Raw pairs come from the views of the cut, which later deletions do not affect.
        if is_raw(space) {
            return result.map(Ok);
        }

        // Look for range deletions only after the read, because one may begin at any time during it.
        let deletions = self.cluster.range_deletions(KeyBounds::new(&start, &end), after).await?;
        if let Some(deletion) = deletions.iter().find(|deletion| deletion.ts > self.cut.ts) {
            return Ok(Err(deletion.clone()));
        }

        // Recorded deletions are more precise than the gap over the whole piece that `update` assumes.
        let mut output = result?;
        if !deletions.is_empty() {
            output.gaps = deletions
                .into_iter()
                .map(|deletion| Gap {
                    after,
                    before: deletion.ts,
                    start: deletion.start_key,
                    end: deletion.end_key,
                })
                .collect();
        }
        Ok(Ok(output))
    }

    /// Brings a transactional piece up to date. If keys were deleted with their versions, its whole range gets a gap.
    async fn update(&self, old: Piece) -> Result<ExportOutput> {
        let mut updated_pieces = Vec::new();
        let mut retired = Vec::new();
        let mut gaps = Vec::new();

        let PieceUpdate { updated, is_intact } = self.add_layer(old.clone()).await?;
        if is_intact {
            updated_pieces.push(updated);
        } else {
            // The old layers would bring deleted keys back. So read the keys that survived, at the old timestamp, and
            // build the later moments on them.
            let start = old.start.clone();
            let end = old.end.clone();
            let from = old.until + 1;
            for base in self.read(old.space, start.clone(), end.clone(), old.until).await? {
                let PieceUpdate { updated, .. } = self.add_layer(Piece { from, ..base }).await?;
                updated_pieces.push(updated);
            }
            gaps.push(Gap { after: old.until, before: self.cut.ts, start, end });
            retired.push(Piece { until: from, ..old });
        }

        let mut pieces = Vec::new();
        for piece in updated_pieces {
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
        let mut cursor = self.new_cursor(space, start, end);
        cursor.request.ts = ts;

        let mut pieces = Vec::new();
        while !cursor.is_done {
            let start = cursor.request.start.clone();
            let file = self.next_file(&mut cursor).await?;
            let Sum { pairs, hash } = std::mem::take(&mut cursor.sum);
            pieces.push(Piece {
                space,
                start,
                end: cursor.request.start.clone(),
                from: ts,
                until: ts,
                pairs,
                hash,
                layers: vec![file.into_iter().collect()],
                spans: std::mem::take(&mut cursor.spans),
            });
        }
        Ok(pieces)
    }

    /// Adds a layer with the changes since the piece was last updated.
    async fn add_layer(&self, mut piece: Piece) -> Result<PieceUpdate> {
        let mut cursor = self
            .new_cursor(piece.space, piece.start.clone(), piece.end.clone())
            .incremental_from(&piece);
        let mut layer = Vec::new();
        while !cursor.is_done {
            layer.extend(self.next_file(&mut cursor).await?);
        }

        let is_intact = if is_raw(piece.space) {
            !cursor.has_unknown_changes
        } else {
            // The past of a range changes only if keys were deleted together with their versions.
            cursor.sum_since == piece.sum()
        };

        if !layer.is_empty() {
            piece.layers.push(layer);
        }
        piece.spans = cursor.spans;
        piece.until = self.cut.ts;
        piece.pairs = cursor.sum.pairs;
        piece.hash = cursor.sum.hash;
        Ok(PieceUpdate { updated: piece, is_intact })
    }

    fn new_cursor(&self, space: Space, start: Bytes, end: Bytes) -> ExportCursor {
        ExportCursor::new(ExportRequest {
            space: space.into(),
            start,
            end,
            ts: self.cut.ts,
            cut: self.cut.id,
            ..ExportRequest::default()
        })
    }

    /// Writes the next file of a range and advances `cursor`: on a store if possible, and otherwise in this process.
    async fn next_file(&self, cursor: &mut ExportCursor) -> Result<Option<DataFile>> {
        // A page ends with its region at the latest, so the page limit also bounds the regions of a file.
        let regions = self.cut.regions_from(&cursor.request.start).iter().take(FILE_PAGES_MAX);
        let holders: Vec<_> = regions
            .take_while(|(region, _)| is_before_end(&region.start_key, &cursor.request.end))
            .map(|(region, store)| (region.start_key.to_vec(), store.get()))
            .collect();

        let client = self.cluster.client();
        let store = self.cut.store_at(&cursor.request.start);
        let job = || Job::WriteFile {
            pages: cursor.encode_to_vec(),
            keyspace: keyspace_to_id(client.keyspace()),
            ts: self.cut.ts,
            holders: holders.clone(),
        };
        if let Some((advanced, file)) =
            self.workers.run::<(Vec<u8>, Option<DataFile>)>(store, job, self.meter).await
            && let Ok(advanced) = ExportCursor::decode(&advanced[..])
            && self.workers.has_written(store, file.as_ref(), self.repository).await
        {
            *cursor = advanced;
            return Ok(file);
        }

        cursor.next_file(client, self.repository, self.cut.ts, &holders, self.meter).await
    }
}

/// Whether reading the piece again in full is cheaper than keeping its layers.
fn needs_rewrite(piece: &Piece) -> bool {
    let base_bytes: u64 = piece.layers[0].iter().map(|file| file.bytes).sum();
    let total_bytes: u64 = piece.files().map(|file| file.bytes).sum();
    // Beyond twice the first layer, the changes outweigh that layer.
    total_bytes > 2 * base_bytes || piece.layers.len() > LAYERS_MAX
}
